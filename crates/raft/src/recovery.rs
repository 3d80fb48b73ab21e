//! The *recovering* state: a member that may have lost entries that it had acknowledged.
//!
//! This file decides what such a member must not do, when it has recovered, and what its leader
//! does not count meanwhile. The log detects a loss when the member starts
//! ([`InitialState::recovering`](crate::InitialState::recovering)).
//!
//! The paper assumes that written data stays (§5.1, "stable storage"), but disks corrupt data. A
//! member that restarts with fewer entries than it had acknowledged would break the argument that
//! protects committed entries. The majority that holds an entry and the majority that elects a
//! leader share a member, and that member would have lost the entry.
//!
//! ```text
//!   index   1  2  3
//!   1       1  1  1     commits 3 with the acknowledgement of 2, and is partitioned
//!   2       1  1        had 3, and lost it
//!   3       1  1        campaigns: 2 must not vote for it, though its log looks up to date
//! ```
//!
//! So the member grants no vote and no pre-vote, does not campaign, and reports in each response
//! that it is recovering. It has recovered once it durably holds *all entries of a leader at an
//! instant after this start at which that leader certainly led*. The member had acknowledged
//! everything that it can have helped to commit, so that leader holds it (Leader Completeness,
//! §5.4.3). A round of the read index confirms the instant (thesis §6.4):
//!
//! ```text
//!   member                               leader
//!   starts, draws nonce 8
//!   -- responses, recovering 8 -------->  records its last entry, 5, and waits for the next round
//!                                        round 3 opens; a quorum without the member confirms it
//!   <- Heartbeat, recovery 8 to 5 -----
//!   holds 5, verified and durable
//!   -- normal responses ---------------->  counts it again
//! ```
//!
//! A deposed leader that does not know of its successor cannot confirm a round. The successor was
//! elected without this member, or with a vote that it gave before.
//!
//! The price is a quorum that may not count the member. In a cluster of two, or of three with
//! another member down, it does not recover. The leader therefore rejects voter changes that would
//! lead there ([`Raft::can_confirm_with`]): with 2 recovering, neither `{1 2 3}` to `{1 2}` nor
//! `{1}` to `{1 2}`. If it happens all the same, only an operator can know that the other member is
//! gone for good (`docs/operations.md`).
//!
//! Each start draws a new nonce. Otherwise a delayed response to an earlier recovery could pass for
//! one to this recovery, which may have more to regain.
//!
//! Only *entries* may be lost. Term and vote must be the newest durable ones: no leader can tell
//! for whom the member has voted.
//!
//! Invariants:
//!
//! 1. A recovering member is a follower, and grants no vote.
//! 2. While a member is recovering, its leader does not count it for commits, reads or the quorum
//!    check.
//! 3. Once the leader knows of the recovery, it ignores responses from before the restart, unless
//!    it also knows that the member can have recovered.

use crate::contract::{Configuration, Index, NodeId, Output, ReadRound, RecoverTo, RecoveryNonce};
use crate::raft::Raft;
use crate::role::{PendingAck, Role};

/// A peer's recovery, from its leader's point of view.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Recovery {
    pub(crate) nonce: RecoveryNonce,
    /// The leader's last entry when it learned of the recovery.
    pub(crate) last: Index,
    /// The first round that was opened after that.
    pub(crate) round: ReadRound,
}

impl Recovery {
    /// What the leader may send the peer, once others have confirmed the rounds up to `confirmed`.
    pub(crate) fn answer(&self, confirmed: ReadRound) -> Option<RecoverTo> {
        (self.round <= confirmed).then_some(RecoverTo { nonce: self.nonce, last: self.last })
    }
}

/// The leader's side.
impl Raft {
    /// Whether a leader could confirm its leadership among the new voters of `next` without those
    /// known to be recovering. If not, they would never recover.
    pub(crate) fn can_confirm_with(&self, next: &Configuration) -> bool {
        let Role::Leader(leader) = &self.role else { return true };
        let recovers = |id| leader.peers.get(&id).is_some_and(|peer| peer.recovery().is_some());
        let voters = Configuration::of_voters(next.voters.iter().copied());
        voters.is_quorum(|id| !recovers(id))
    }

    /// Records whether a peer reports that it is recovering. Returns false for a response from
    /// before the peer's restart, which must be ignored.
    pub(crate) fn is_from_current_boot(
        &mut self,
        from: NodeId,
        recovering: Option<RecoveryNonce>,
    ) -> bool {
        let confirmed = self.confirmed_round();
        let last = self.log.last_index();
        let Role::Leader(leader) = &mut self.role else { return true };
        let Some(progress) = leader.peers.get_mut(&from) else { return true };
        match (progress.recovery(), recovering) {
            (None, None) => true,
            (Some(known), Some(nonce)) if known.nonce == nonce => true,
            (_, Some(nonce)) => {
                mark!(recovery_begun);
                let round = leader.reads.wait();
                progress.begin_recovery(Recovery { nonce, last, round }, last);
                true
            }
            // The peer knows what it must hold, and holds it. Or it sent this before its restart,
            // which does no harm: it grants no vote before it has recovered, and its next response,
            // which has the nonce, starts the recovery again.
            (Some(known), None) if known.answer(confirmed).is_some() => {
                progress.end_recovery();
                true
            }
            (Some(_), None) => false,
        }
    }
}

/// The member's side.
impl Raft {
    /// Whether this member is recovering: it then neither votes, grants pre-votes nor campaigns.
    pub(crate) fn is_recovering(&self) -> bool {
        self.recovering.is_some()
    }

    /// The leader of this term says which entries a recovering member must hold.
    pub(crate) fn note_recover_to(&mut self, recover_to: Option<RecoverTo>) {
        let Some(RecoverTo { nonce, last }) = recover_to else { return };
        if self.recovering != Some(nonce) {
            mark!(answer_to_another_recovery_ignored);
            return;
        }
        let Role::Follower(follower) = &mut self.role else { return };
        follower.recover_to = Some(last);
    }

    /// Ends the recovery once this member holds the entries that the current leader has named. They
    /// must be durable and verified, and the term must be durable as well.
    pub(crate) fn finish_recovery(&mut self, out: &mut Vec<Output>) {
        if self.recovering.is_none() {
            return;
        }
        let durable = self.stable.durable_index();
        let term_is_durable = self.stable.is_hard_state_durable();
        let Role::Follower(follower) = &mut self.role else {
            unreachable!("recovery invariant 1: a recovering member is a follower");
        };
        let held = follower.verified.min(durable);
        if !term_is_durable || follower.recover_to.is_none_or(|last| held < last) {
            return;
        }
        mark!(recovered);
        follower.recover_to = None;
        // The leader counts this member after its next response.
        follower.pending_ack = PendingAck::Due;
        self.recovering = None;
        out.push(Output::Recovered);
    }
}
