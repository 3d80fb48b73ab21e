//! Notices a replay that gives other replies or another state than before.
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
//! A reply need not show a command's effect. So the mark also holds the digest from the last
//! comparison of states, and the replay first pauses at that entry for a digest of its own.
//!
//! Invariants:
//! 1. Until its replay has reached the mark, a member neither saves its state nor moves the mark.
//! 2. A member applies nothing after a mark that differs until its log has recorded that. A state
//!    machine on disk would otherwise be past the mark after the next crash.

use jangada_net::Subject;
use jangada_raft::Index;

use crate::machine::applied_state::AppliedState;
use crate::member::log::metadata::{ReplayMark, StateMark};

/// A member's mark, and how far it has checked it.
#[derive(Debug)]
pub(in crate::member) struct Replay {
    mark: Option<ReplayMark>,
    check: Check,
    state_check: StateCheck,
    /// A digest that the mark does not hold yet.
    unmarked: Option<StateMark>,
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

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StateCheck {
    /// The mark has no digest that this program's replay could be compared with.
    Skipped,
    Pending(StateMark),
    /// The view has been taken, and its digest is being computed.
    Running(StateMark),
    Same,
    Differs(Index),
}

/// What a replay has shown at the mark.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outcome {
    /// It is as before, as far as this subject shows.
    Same(Subject),
    /// At least one of these entries has had another reply, or another effect on the state.
    Differs { subject: Subject, first: Index, last: Index },
}

impl Replay {
    /// `state_level` is the encoded versions of this program, if it compares states.
    pub(in crate::member) fn new(
        mark: Option<ReplayMark>,
        started_at: Index,
        state_level: Option<u16>,
    ) -> Replay {
        let is_ahead = mark.is_some_and(|mark| started_at <= mark.log_id.index);
        let check = if is_ahead { Check::Pending } else { Check::Done };
        let state_check = match mark.and_then(|mark| mark.state) {
            Some(state) if started_at < state.index && Some(state.level) == state_level => {
                StateCheck::Pending(state)
            }
            _ => StateCheck::Skipped,
        };
        Replay { mark, check, state_check, unmarked: None, started_at, write_us: None }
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
        let mark = self.mark.filter(|_| self.check != Check::Done)?;
        Some(self.digest_at().unwrap_or(mark.log_id.index))
    }

    /// The entry after which the replay needs a digest of the state, until it has one.
    pub(super) fn digest_at(&self) -> Option<Index> {
        match self.state_check {
            StateCheck::Pending(state) | StateCheck::Running(state) => Some(state.index),
            StateCheck::Skipped | StateCheck::Same | StateCheck::Differs(_) => None,
        }
    }

    /// Returns whether a view of the state at `applied` must be taken now.
    pub(super) fn begin_digest(&mut self, applied: Index) -> bool {
        let StateCheck::Pending(state) = self.state_check else { return false };
        if state.index == applied {
            self.state_check = StateCheck::Running(state);
        }
        state.index == applied
    }

    /// Takes a computed digest. Returns whether the replay has asked for it.
    pub(super) fn finish_digest(&mut self, digest: u64) -> bool {
        let StateCheck::Running(state) = self.state_check else { return false };
        let is_same = state.digest == digest;
        self.state_check =
            if is_same { StateCheck::Same } else { StateCheck::Differs(state.index) };
        true
    }

    /// Keeps the digest of a comparison for the next mark, unless no command would be replayed.
    pub(super) fn remember(&mut self, state: StateMark, last_command: Index) {
        if self.started_at < last_command {
            self.unmarked = Some(state);
        }
    }

    /// Compares with the mark, if the state has just reached it. Call it after each batch.
    pub(super) fn check(&mut self, state: &AppliedState) -> Option<Outcome> {
        let mark = self.mark.filter(|_| self.check == Check::Pending)?;
        let is_before =
            state.applied.index < mark.log_id.index && state.applied.term <= mark.log_id.term;
        let awaits_digest = self.digest_at() == Some(state.applied.index);
        if is_before || awaits_digest {
            return None;
        }

        // After a forced recovery, the log may have other entries in place of the marked one.
        if state.applied != mark.log_id {
            self.forget();
            return None;
        }

        let differs = |subject, last: Index| {
            let first = self.started_at.next().min(last);
            (Check::Recording, Outcome::Differs { subject, first, last })
        };
        let (check, outcome) = match self.state_check {
            _ if state.hash != mark.hash => differs(Subject::Replies, mark.log_id.index),
            StateCheck::Differs(index) => differs(Subject::State, index),
            StateCheck::Same => (Check::Done, Outcome::Same(Subject::State)),
            _ => (Check::Done, Outcome::Same(Subject::Replies)),
        };
        self.check = check;
        Some(outcome)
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
        self.state_check = StateCheck::Skipped;
        self.unmarked = None;
    }

    /// Moves the mark to `state` if there are new commands or a new digest, and the log is written
    /// anyway or the mark has waited until `latest_us`. Returns whether the mark must be written.
    pub(super) fn advance(
        &mut self,
        state: &AppliedState,
        last_command: Index,
        writing: Writing,
    ) -> bool {
        let marked = self.mark.map_or(self.started_at, |mark| mark.log_id.index);
        let has_news = marked.max(self.started_at) < last_command || self.unmarked.is_some();
        if self.check != Check::Done || !has_news {
            self.write_us = None;
            return false;
        }
        if let Writing::Idle { now_us, latest_us } = writing
            && now_us < *self.write_us.get_or_insert(latest_us)
        {
            return false;
        }
        let digest = self.unmarked.take().or(self.mark.and_then(|mark| mark.state));
        self.mark = Some(ReplayMark { log_id: state.applied, hash: state.hash, state: digest });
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
        restarted_with(None)
    }

    /// The mark has a digest from level 3 at entry 42.
    fn restarted_with(state_level: Option<u16>) -> Replay {
        let digest = Some(StateMark { index: Index(42), digest: 5, level: 3 });
        let mark = ReplayMark { log_id: state(43, 2, 0).applied, hash: 7, state: digest };
        Replay::new(Some(mark), Index(40), state_level)
    }

    #[test]
    fn a_replay_with_the_same_replies_still_differs_by_its_digest() {
        let differs =
            Outcome::Differs { subject: Subject::State, first: Index(41), last: Index(42) };
        for (digest, outcome) in [(5, Outcome::Same(Subject::State)), (6, differs)] {
            let mut replay = restarted_with(Some(3));
            assert_eq!(replay.pauses_at(), Some(Index(42)));
            assert!(!replay.begin_digest(Index(41)) && replay.begin_digest(Index(42)));
            assert!(replay.finish_digest(digest));
            assert_eq!(replay.check(&state(43, 2, 7)), Some(outcome));
        }
        assert_eq!(restarted_with(Some(4)).pauses_at(), Some(Index(43)));
    }

    #[test]
    fn a_replay_that_differs_names_its_entries_and_pauses_until_that_is_recorded() {
        let mut replay = restarted_at_40();
        assert_eq!(replay.check(&state(42, 2, 1)), None);
        assert!(!replay.advance(&state(42, 2, 1), Index(42), Writing::Due));
        let differs =
            Outcome::Differs { subject: Subject::Replies, first: Index(41), last: Index(43) };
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
        assert_eq!(replay.check(&state(43, 2, 7)), Some(Outcome::Same(Subject::Replies)));
        assert!(!replay.advance(&state(44, 3, 9), Index(43), Writing::Due), "44 is no command");
        let idle = |now_us| Writing::Idle { now_us, latest_us: now_us + 100 };
        let written = [0, 99, 100].map(|at| replay.advance(&state(45, 3, 1), Index(45), idle(at)));
        assert_eq!(written, [false, false, true]);
    }
}
