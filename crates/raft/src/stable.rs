//! Which of this member's state is durable (figure 2, "persistent state").
//!
//! Storage is asynchronous: writes complete later and in order. By then the log may have changed
//! again, which is an ABA problem:
//!
//! ```text
//! write 1   appends  5 6 7 of term 2
//! write 2   replaces them by 5 of term 3
//! write 3   replaces that by 5 of term 2 and 6 of term 4
//! "write 1 is durable, and the log ended in (7, term 2)"
//! ```
//!
//! Neither 7 nor even 5 may count as durable: a crash right after write 2 leaves 5 of term 3 on
//! disk. A completion therefore counts only up to the last entry that no later write overwrites.
//!
//! A reset after a snapshot (§7) replaces all entries. Until it is written, the disk holds the old
//! log, and earlier completions make no entry of the new log durable.
//!
//! Invariants:
//!
//! 1. `durable <= newest`; `holding <= newest`.
//! 2. The entries up to `durable_index` are on disk, whichever of the pending writes are complete.

use crate::contract::{HardState, Index, LogId, WriteNumber};
use crate::log::Log;

/// The writes of one run of the process, and what they have made durable.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Stable {
    newest: WriteNumber,
    /// The last write that is known to be durable.
    durable: WriteNumber,
    hard_state: HardState,
    /// The first write that held `hard_state`.
    holding: WriteNumber,
    /// The last entry that is durable and not overwritten.
    durable_index: Index,
    /// The newest pending write that dropped entries, and the last entry that no such pending write
    /// has dropped.
    overwritten: Option<(WriteNumber, Index)>,
}

impl Stable {
    /// The state after a restart: everything read from disk is durable.
    pub(crate) fn new(hard_state: HardState, last: Index) -> Stable {
        let none = WriteNumber(0);
        Stable {
            newest: none,
            durable: none,
            hard_state,
            holding: none,
            durable_index: last,
            overwritten: None,
        }
    }

    /// Records a write: its term and vote and, if it changes the log, how. Returns its number.
    pub(crate) fn write(&mut self, hard_state: HardState, spliced: Option<Splice>) -> WriteNumber {
        self.newest = WriteNumber(self.newest.0 + 1);
        if self.hard_state != hard_state {
            self.hard_state = hard_state;
            self.holding = self.newest;
        }
        if let Some(splice) = spliced.filter(|splice| splice.after < splice.last_before) {
            let kept = self.overwritten.map_or(splice.after, |(_, kept)| kept.min(splice.after));
            self.overwritten = Some((self.newest, kept));
            self.durable_index = self.durable_index.min(splice.after);
        }
        self.newest
    }

    /// Records a write that resets the log to start after `last`. Returns its number.
    pub(crate) fn write_reset(&mut self, hard_state: HardState, last: Index) -> WriteNumber {
        let number = self.write(hard_state, None);
        self.durable_index = self.durable_index.min(last.previous());
        self.overwritten = Some((number, self.durable_index));
        number
    }

    /// Every write up to `write` is durable, and the log then ended in `last`.
    pub(crate) fn persisted(&mut self, write: WriteNumber, last: LogId, log: &Log) {
        if write <= self.durable {
            mark!(late_completion_ignored);
            return;
        }
        assert!(write <= self.newest, "stable invariant 1: a completed write was requested");
        self.durable = write;
        let index = match self.overwritten {
            Some((number, kept)) if write < number && kept < last.index => {
                mark!(aba_persisted_after_overwrite);
                kept
            }
            _ => last.index,
        };
        if self.overwritten.is_some_and(|(number, _)| number <= write) {
            self.overwritten = None;
        }
        if index <= self.durable_index {
            return;
        }
        let is_purged = last.index < log.start().index;
        let is_held = index < last.index || is_purged || log.holds(last);
        assert!(is_held, "stable invariant 2: what became durable is in the log");
        self.durable_index = index;
    }

    pub(crate) fn durable_index(&self) -> Index {
        self.durable_index
    }

    pub(crate) fn hard_state(&self) -> HardState {
        self.hard_state
    }

    pub(crate) fn newest(&self) -> WriteNumber {
        self.newest
    }

    /// The write that must be durable before a message may rely on the term and vote.
    pub(crate) fn holding(&self) -> WriteNumber {
        self.holding
    }

    pub(crate) fn is_hard_state_durable(&self) -> bool {
        self.holding <= self.durable
    }

    /// The same writes, but the newest holds `hard_state`.
    pub(crate) fn with_hard_state(&self, hard_state: HardState) -> Stable {
        Stable { hard_state, ..self.clone() }
    }

    /// Lowers all numbers so that the newest durable write becomes number 0, and returns by how
    /// much. State from earlier writes is durable as well, so it may also belong to number 0.
    pub(crate) fn renumber(&mut self) -> u64 {
        let shift = self.durable.0;
        let lower = |number: WriteNumber| WriteNumber(number.0.saturating_sub(shift));
        self.newest = lower(self.newest);
        self.durable = lower(self.durable);
        self.holding = lower(self.holding);
        self.overwritten = self.overwritten.map(|(number, kept)| (lower(number), kept));
        shift
    }

    /// Whether the invariants above hold, as far as this type can tell.
    pub(crate) fn is_well_formed(&self, last: Index) -> bool {
        self.durable <= self.newest && self.holding <= self.newest && self.durable_index <= last
    }
}

/// How a write changes the log: it drops the entries after `after` and appends there.
#[derive(Clone, Copy)]
pub(crate) struct Splice {
    pub(crate) after: Index,
    pub(crate) last_before: Index,
}

#[cfg(test)]
#[path = "stable_tests.rs"]
mod tests;
