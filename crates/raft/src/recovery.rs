//! The *recovering* state: a member that may have lost entries that it had acknowledged.
//!
//! The log detects a loss when the member starts
//! ([`InitialState::recovering`](crate::InitialState::recovering)).
//!
//! The paper assumes stable storage (§5.1), but disks corrupt data. The majority that holds a
//! committed entry and the majority that elects a leader may share only the member that lost it.
//!
//! ```text
//!   index   1  2  3
//!   1       1  1  1     commits 3 with the acknowledgement of 2, and is partitioned
//!   2       1  1        had 3, and lost it
//!   3       1  1        campaigns: 2 must not vote for it, though its log looks up to date
//! ```
//!
//! So the member neither votes nor campaigns, and reports in each response that it is recovering.
//! It has recovered once it durably holds *all entries of a leader at an instant after this start
//! at which that leader certainly led*. That leader holds everything that the member helped to
//! commit (Leader Completeness, §5.4.3). A read round confirms the instant (thesis §6.4):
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
//! Recovery needs a quorum without the member, so it stalls in a cluster of two, or of three with
//! another member down. The leader rejects voter changes that would cause this
//! ([`Raft::can_confirm_with`]). If the other member is gone for good, an operator must step in
//! (`docs/operations.md`).
//!
//! Each start draws a new nonce, so that a delayed response to an earlier recovery cannot end this
//! one.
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

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Recovery {
    pub(crate) nonce: RecoveryNonce,
    /// The leader's last entry when it learned of the recovery.
    pub(crate) last: Index,
    /// The first round that was opened after that.
    pub(crate) round: ReadRound,
}

impl Recovery {
    /// `None` until a quorum has confirmed the recovery's round.
    pub(crate) fn answer(&self, confirmed: ReadRound) -> Option<RecoverTo> {
        (self.round <= confirmed).then_some(RecoverTo { nonce: self.nonce, last: self.last })
    }
}

impl Raft {
    /// Whether the voters of `next` have a quorum without the recovering ones, which could
    /// otherwise never recover.
    pub(crate) fn can_confirm_with(&self, next: &Configuration) -> bool {
        let Role::Leader(leader) = &self.role else { return true };
        let recovers = |id| leader.peers.get(&id).is_some_and(|peer| peer.recovery().is_some());
        let voters = Configuration::of_voters(next.voters.iter().copied());
        voters.is_quorum(|id| !recovers(id))
    }

    /// Records whether a peer is recovering. Returns false for a response from before its restart,
    /// which must be ignored.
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
            // The peer has recovered, or sent this before its restart. The latter is harmless: it
            // grants no vote yet, and its next response restarts the recovery.
            (Some(known), None) if known.answer(confirmed).is_some() => {
                progress.end_recovery();
                true
            }
            (Some(_), None) => false,
        }
    }
}

impl Raft {
    pub(crate) fn is_recovering(&self) -> bool {
        self.recovering.is_some()
    }

    pub(crate) fn note_recover_to(&mut self, recover_to: Option<RecoverTo>) {
        let Some(RecoverTo { nonce, last }) = recover_to else { return };
        if self.recovering != Some(nonce) {
            mark!(answer_to_another_recovery_ignored);
            return;
        }
        let Role::Follower(follower) = &mut self.role else { return };
        follower.recover_to = Some(last);
    }

    /// The entries that the leader named must be verified and durable, and the term must be durable
    /// too.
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
        follower.pending_ack = PendingAck::Due;
        self.recovering = None;
        out.push(Output::Recovered);
    }
}
