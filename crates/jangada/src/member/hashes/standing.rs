//! Whether a member's own state counts, and how a ruling changes that.
//!
//! | the member's hash | the ruling | the member |
//! |---|---|---|
//! | any | no majority | *diverges*: it serves nothing, but still votes, leads and applies |
//! | the same | a majority's, or the trusted one | serves again |
//! | another | a majority's | is *quarantined* until a snapshot replaces its state |
//! | another | the trusted one | stays diverged until a snapshot replaces its state |
//!
//! A quarantined member does not vote, so only a minority may ever be quarantined. That is why the
//! members that an operator overrules stay diverged instead.

use jangada_net::{Ruling, Subject};
use jangada_raft::{Index, NodeId};

use crate::machine::applied_state::mix;
use crate::member::log::metadata::{Divergence, DivergenceCause, Quarantine};

#[derive(Debug, Default)]
pub(super) struct Standing {
    pub(super) quarantine: Option<Quarantine>,
    pub(super) divergence: Option<Divergence>,
    /// The subject on which the operator has chosen this member's state, until a majority agrees.
    pub(super) trust: Option<Subject>,
}

/// How a ruling has changed a member's standing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Change {
    Quarantined(Quarantine),
    Diverged(Divergence),
    /// It has diverged, and needs the trusted member's state.
    Overruled,
    /// Its divergence has ended.
    Confirmed(Divergence),
}

impl Standing {
    /// The subject on which this member needs a ruling.
    pub(super) fn awaited(&self) -> Option<Subject> {
        match self.divergence?.cause {
            DivergenceCause::Replay | DivergenceCause::Replies => Some(Subject::Replies),
            DivergenceCause::States | DivergenceCause::ReplayedState => Some(Subject::State),
        }
    }

    pub(super) fn has_differing_replay(&self) -> bool {
        self.divergence.is_some_and(|divergence| divergence.cause.is_replay())
    }

    /// What the member `id` reports for its `hash`. Members whose replays have differed all have
    /// the same new hash, and would outvote the one that still has the acknowledged state. So each
    /// of them reports a value that agrees with no other.
    pub(super) fn reported(&self, id: NodeId, hash: u64) -> u64 {
        let abstains = self.has_differing_replay() && self.trust.is_none();
        if abstains { mix(hash, id.0) } else { hash }
    }

    /// Applies a ruling at `index`, where this member has the hash `own`, if it still knows that.
    pub(super) fn ruled(
        &mut self,
        (subject, index): (Subject, Index),
        ruling: Ruling,
        own: Option<u64>,
    ) -> Option<Change> {
        if self.quarantine.is_some() {
            return None;
        }
        let (Ruling::Majority(right) | Ruling::Trusted(right)) = ruling else {
            return self.diverge(subject, index).map(Change::Diverged);
        };
        let own = own?;

        // A ruling from before the difference, or on less than what differs, says nothing about it.
        if own == right {
            let is_majority = ruling == Ruling::Majority(right);
            let is_later = self.divergence.is_none_or(|divergence| divergence.index <= index);
            self.trust.take_if(|trust| is_majority && is_later && *trust <= subject);
            let is_settled = is_later && self.awaited()? <= subject;
            return self.divergence.take_if(|_| is_settled).map(Change::Confirmed);
        }

        self.trust = None;
        if ruling == Ruling::Trusted(right) {
            self.diverge(subject, index);
            return Some(Change::Overruled);
        }
        Some(Change::Quarantined(*self.quarantine.insert(Quarantine { index, own, others: right })))
    }

    /// Returns the divergence, if it is new.
    fn diverge(&mut self, subject: Subject, index: Index) -> Option<Divergence> {
        if self.divergence.is_some() {
            return None;
        }
        let cause = match subject {
            Subject::Replies => DivergenceCause::Replies,
            Subject::State => DivergenceCause::States,
        };
        Some(*self.divergence.insert(Divergence { index, cause }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn diverged_on_state_at_5() -> Standing {
        let mut standing = Standing::default();
        assert!(standing.ruled((Subject::State, Index(5)), Ruling::NoMajority, None).is_some());
        standing
    }

    #[test]
    fn a_divergence_ends_only_with_a_later_ruling_on_its_subject() {
        let mut standing = diverged_on_state_at_5();
        for at in [(Subject::Replies, Index(6)), (Subject::State, Index(4))] {
            assert_eq!(standing.ruled(at, Ruling::Majority(1), Some(1)), None);
        }
        let change = standing.ruled((Subject::State, Index(5)), Ruling::Majority(1), Some(1));
        assert!(matches!(change, Some(Change::Confirmed(_))) && standing.divergence.is_none());
    }

    #[test]
    fn a_majority_quarantines_even_a_trusted_member_but_an_operator_quarantines_none() {
        let (mut standing, at) = (diverged_on_state_at_5(), (Subject::State, Index(5)));
        assert_eq!(standing.ruled(at, Ruling::Trusted(1), Some(2)), Some(Change::Overruled));
        assert_eq!(standing.quarantine, None);

        standing.trust = Some(Subject::State);
        standing.ruled(at, Ruling::Majority(1), Some(2));
        assert!(standing.quarantine.is_some() && standing.trust.is_none());
    }
}
