//! The *recovering* state: a member that may have forgotten what it had promised.
//!
//! The paper assumes stable storage (§5.1). But a corrupted log loses acknowledged entries, and a
//! disk that is put back to an older image loses votes and terms as well. The driver reports either
//! at the start ([`InitialState::recovering`](crate::InitialState::recovering)) or when it learns
//! of it ([`Input::StartRecovery`](crate::Input::StartRecovery)).
//!
//! **Forgotten entries.** The majority that holds a committed entry and the majority that elects a
//! leader may share only the member that lost it:
//!
//! ```text
//!   index   1  2  3
//!   1       1  1  1     commits 3 with the acknowledgement of 2, and is partitioned
//!   2       1  1        had 3, and lost it
//!   3       1  1        campaigns: 2 must not vote for it, though its log looks up to date
//! ```
//!
//! **Forgotten votes.** A vote promises to vote for no other member in that term, and to
//! acknowledge nothing in an earlier one. The candidate may count it long after it was forgotten:
//!
//! ```text
//!   1   leads term 1
//!   2   voted for 5 in term 2, and is back in term 1
//!   3   follows 1       if 2 counted, then 1, 2 and 3 would commit an entry ...
//!   4   is slow
//!   5   campaigns       ... which 5 lacks when it wins with its own vote, that of 2, and that of 4
//! ```
//!
//! So the member neither votes nor campaigns, and reports in each response that it is recovering.
//! It has recovered once it durably holds *an entry that was appended after the loss, and committed
//! without it*. The leader appends a no-op for that purpose:
//!
//! ```text
//!   member                               leader
//!   starts, draws nonce 8
//!   -- responses, recovering 8 -------->  stops counting the member, and appends no-op 5
//!                                         a quorum without the member commits 5
//!   <- Heartbeat, recovery 8 to 5 ------
//!   holds 5, verified and durable
//!   -- normal responses --------------->  counts it again
//! ```
//!
//! That commit makes everything harmless that the member may have forgotten:
//!
//! - No later term had a leader before the loss, or that leader's voters would have kept a quorum
//!   from accepting the no-op. So the log up to the no-op holds every entry that the member helped
//!   to commit (Leader Completeness, §5.4.3).
//! - A campaign for a later term that began before the loss cannot win any more, because its log
//!   lacks the no-op (§5.4.1). A forgotten vote in such a term therefore elects no leader. If the
//!   candidate has forgotten its campaign and repeats the term, it does not count the old votes
//!   ([`VoteResponse::last`](crate::VoteResponse::last)).
//! - The member cannot vote again in the leader's own term: it now holds an entry of that term,
//!   which the term's other candidates lacked when they asked.
//!
//! Recovery needs a quorum without the member, so it stalls in a cluster of two, or of three with
//! another member down or recovering. The leader rejects voter changes that would cause this
//! ([`Raft::can_confirm_with`]). If the others are gone for good, an operator must step in
//! (`docs/operating/recovery.md`).
//!
//! Each recovery has a new nonce, so that a delayed response to an earlier one cannot end it.
//!
//! Invariants:
//!
//! 1. A recovering member is a follower, and grants no vote.
//! 2. While a member is recovering, its leader does not count it for commits, reads or the quorum
//!    check.
//! 3. Once the leader knows of the recovery, it ignores responses from before the loss, unless it
//!    also knows that the member can have recovered.

use crate::contract::{Configuration, Index, NodeId, Output, RecoverTo, RecoveryNonce};
use crate::raft::Raft;
use crate::role::{PendingAck, Role};

/// What a leader knows about a peer's recovery.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Recovery {
    pub(crate) nonce: RecoveryNonce,
    /// The no-op that the leader appended when it learned of the recovery.
    pub(crate) no_op: Index,
}

impl Recovery {
    /// What the peer must hold; `None` until the no-op is committed.
    pub(crate) fn answer(&self, commit: Index) -> Option<RecoverTo> {
        (self.no_op <= commit).then_some(RecoverTo { nonce: self.nonce, last: self.no_op })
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
        out: &mut Vec<Output>,
    ) -> bool {
        let (commit, last) = (self.commit_index, self.log.last_index());
        let Role::Leader(leader) = &mut self.role else { return true };
        let Some(progress) = leader.peers.get_mut(&from) else { return true };
        match (progress.recovery(), recovering) {
            (None, None) => true,
            (Some(known), Some(nonce)) if known.nonce == nonce => true,
            (_, Some(nonce)) => {
                mark!(recovery_begun);
                progress.begin_recovery(Recovery { nonce, no_op: last.next() }, last);
                self.append_no_op(out);
                true
            }
            // The peer has recovered, or sent this before its restart. The latter is harmless: it
            // grants no vote yet, and its next response restarts the recovery.
            (Some(known), None) if known.answer(commit).is_some() => {
                progress.end_recovery(last);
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

    /// Ends a campaign or a leadership, which may rest on what was forgotten.
    pub(crate) fn start_recovery(&mut self, nonce: RecoveryNonce, out: &mut Vec<Output>) {
        let leader = self.leader().filter(|leader| *leader != self.id);
        self.become_follower(self.term(), leader, out);
        self.recovering = Some(nonce);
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
