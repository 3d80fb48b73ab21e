//! Notices a replay that gives other replies than before.
//!
//! After a crash, a member applies the entries after its saved state again. If its program has
//! changed meanwhile, they may have another effect, and on all members the same. No comparison
//! between members would show that. So each member also compares with its own past:
//!
//! ```text
//! entry        41 42 43 44        saved state at 40
//! first run     .  .  h  .        the log stores the mark (43, h), and the member crashes
//! second run    .  .  h'          applying pauses at 43; h' is not h, so the member diverges
//! ```
//!
//! The mark rides on the next write to the log. If there is none, it gets its own a moment later,
//! so only the commands of the last heartbeat interval before a crash go unchecked.
//!
//! Invariants:
//! 1. Until its replay has reached the mark, a member neither saves its state nor moves the mark.
//! 2. A member applies nothing after a mark that differs until its log has recorded that. A state
//!    machine on disk would otherwise be past the mark after the next crash.

use jangada_raft::Index;

use crate::machine::applied_state::AppliedState;
use crate::member::log::metadata::ReplayMark;

/// A member's mark, and how far it has checked it.
#[derive(Debug)]
pub(in crate::member) struct Replay {
    mark: Option<ReplayMark>,
    check: Check,
    /// The last entry of the state with which the member has started.
    started_at: Index,
    /// When the mark gets a write of its own, in monotonic microseconds.
    write_us: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Check {
    /// The replay has not reached the mark.
    Pending,
    /// The replay has differed, and the log has yet to record that.
    Recording,
    Done,
}

/// What a replay has shown at the mark.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    Same,
    /// At least one of these entries has had another reply than before.
    Differs {
        first: Index,
        last: Index,
    },
}

impl Replay {
    pub(in crate::member) fn new(mark: Option<ReplayMark>, started_at: Index) -> Replay {
        let is_ahead = mark.is_some_and(|mark| started_at <= mark.log_id.index);
        let check = if is_ahead { Check::Pending } else { Check::Done };
        Replay { mark, check, started_at, write_us: None }
    }

    pub(in crate::member) fn mark(&self) -> Option<ReplayMark> {
        self.mark
    }

    /// The last entry that is known to have had its earlier effect, while the check is not done.
    pub(in crate::member) fn checked_up_to(&self) -> Option<Index> {
        (self.check != Check::Done).then_some(self.started_at)
    }

    /// The entry after which nothing may be applied for now.
    pub(super) fn pauses_at(&self) -> Option<Index> {
        Some(self.mark.filter(|_| self.check != Check::Done)?.log_id.index)
    }

    /// Compares with the mark, if the state has just reached it. Call it after each batch.
    pub(super) fn check(&mut self, state: &AppliedState) -> Option<Outcome> {
        let mark = self.mark.filter(|_| self.check == Check::Pending)?;
        if state.applied.index < mark.log_id.index && state.applied.term <= mark.log_id.term {
            return None;
        }

        // After a forced recovery, the log may have other entries in place of the marked one.
        self.check = Check::Done;
        if state.applied != mark.log_id {
            self.mark = None;
            return None;
        }
        if state.hash == mark.hash {
            return Some(Outcome::Same);
        }
        self.check = Check::Recording;
        let last = mark.log_id.index;
        Some(Outcome::Differs { first: self.started_at.next().min(last), last })
    }

    /// Notes that all metadata is durable.
    pub(in crate::member) fn recorded(&mut self) {
        if self.check == Check::Recording {
            self.check = Check::Done;
        }
    }

    /// Forgets the mark, because another state counts from now on.
    pub(super) fn forget(&mut self) {
        self.mark = None;
        self.check = Check::Done;
    }

    /// Moves the mark to `state` if commands were applied since, and the log is written anyway or
    /// the mark has waited until `latest_us`. Returns whether the mark must be written.
    pub(super) fn advance(
        &mut self,
        state: &AppliedState,
        last_command: Index,
        writing: Writing,
    ) -> bool {
        let marked = self.mark.map_or(self.started_at, |mark| mark.log_id.index);
        if self.check != Check::Done || last_command <= marked.max(self.started_at) {
            self.write_us = None;
            return false;
        }
        if let Writing::Idle { now_us, latest_us } = writing
            && now_us < *self.write_us.get_or_insert(latest_us)
        {
            return false;
        }
        self.mark = Some(ReplayMark { log_id: state.applied, hash: state.hash });
        self.write_us = None;
        true
    }

    /// Cancels the write that the mark waits for.
    pub(super) fn postpone(&mut self) {
        self.write_us = None;
    }

    pub(in crate::member) fn next_us(&self) -> Option<u64> {
        self.write_us
    }
}

/// Whether the log is about to be written.
#[derive(Clone, Copy, Debug)]
pub(super) enum Writing {
    Due,
    /// It is not. A mark that begins to wait now waits until `latest_us`.
    Idle {
        now_us: u64,
        latest_us: u64,
    },
}

#[cfg(test)]
mod tests {
    use jangada_raft::{LogId, Term};

    use super::*;

    fn state(index: u64, term: u64, hash: u64) -> AppliedState {
        let applied = LogId { index: Index(index), term: Term(term) };
        AppliedState { applied, hash, ..AppliedState::default() }
    }

    fn restarted_at_40() -> Replay {
        Replay::new(Some(ReplayMark { log_id: state(43, 2, 0).applied, hash: 7 }), Index(40))
    }

    #[test]
    fn a_replay_that_differs_names_its_entries_and_pauses_until_that_is_recorded() {
        let mut replay = restarted_at_40();
        assert_eq!(replay.check(&state(42, 2, 1)), None);
        assert!(!replay.advance(&state(42, 2, 1), Index(42), Writing::Due));
        let differs = Outcome::Differs { first: Index(41), last: Index(43) };
        assert_eq!(replay.check(&state(43, 2, 8)), Some(differs));
        assert_eq!(replay.pauses_at(), Some(Index(43)));
        replay.recorded();
        assert_eq!(replay.pauses_at(), None);
    }

    #[test]
    fn a_mark_whose_entry_was_replaced_is_dropped() {
        for replaced in [state(42, 3, 1), state(43, 3, 1)] {
            let mut replay = restarted_at_40();
            assert_eq!((replay.check(&replaced), replay.pauses_at()), (None, None));
        }
    }

    #[test]
    fn the_mark_waits_for_a_write_but_not_for_long() {
        let mut replay = restarted_at_40();
        assert_eq!(replay.check(&state(43, 2, 7)), Some(Outcome::Same));
        assert!(!replay.advance(&state(44, 3, 9), Index(43), Writing::Due), "44 is no command");
        let idle = |now_us| Writing::Idle { now_us, latest_us: now_us + 100 };
        let written = [0, 99, 100].map(|at| replay.advance(&state(45, 3, 1), Index(45), idle(at)));
        assert_eq!(written, [false, false, true]);
    }
}
