//! Leadership transfer (thesis §3.10), and the driver's requests to forget a leader or to step
//! down.
//!
//! ```text
//!   1 (leader, term 4)                       2
//!   TransferLeadership{2}
//!     rejects proposals and membership changes from now on; the last entry is 7
//!     -- AppendRequest 6 7 ----------------> writes them
//!     <- AppendResponse match 7 ------------
//!     -- TimeoutNow 4 ---------------------> campaigns at once for term 5, without pre-vote:
//!     <- VoteRequest 5, on transfer --------   no log is longer than its own
//!   follower, term 5: votes for 2            leader, term 5
//! ```
//!
//! The leader repeats `TimeoutNow` with each heartbeat, because it may be lost. A late duplicate
//! has an older term and is ignored. If the target does not take over within an election timeout,
//! the leader resumes.
//!
//! Invariants:
//!
//! 1. A member that is asked to campaign durably holds its leader's whole log.
//! 2. During a transfer, the leader accepts nothing new. Otherwise the target might never catch up.
//! 3. A transfer ends: by an election, by its timer, or when the leader steps down.

use crate::contract::{
    Message, NodeId, Output, RejectReason, RoleKind, TimeoutNow, Timer, TransferAborted,
};
use crate::raft::Raft;
use crate::role::{Leader, Role, Stickiness};

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Transfer {
    pub(crate) to: NodeId,
    pub(crate) timeout_now: TimeoutNowState,
}

/// Whether the target of a transfer was asked to campaign.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum TimeoutNowState {
    Due,
    /// The leader has asked it since the last heartbeat.
    Sent,
}

impl Raft {
    /// Leader: the target of the leadership transfer in progress.
    #[must_use]
    pub fn transfer_target(&self) -> Option<NodeId> {
        let Role::Leader(leader) = &self.role else { return None };
        leader.transfer.map(|transfer| transfer.to)
    }

    pub(crate) fn transfer_leadership(&mut self, to: Option<NodeId>, out: &mut Vec<Output>) {
        let believed = self.leader();
        let Role::Leader(leader) = &self.role else {
            return out.push(Output::TransferAborted(TransferAborted::NotLeader(believed)));
        };
        let in_flight = leader.transfer.map(|transfer| transfer.to);
        if to == Some(self.id) || (in_flight.is_some() && (to.is_none() || to == in_flight)) {
            return mark!(redundant_transfer_ignored);
        }
        let Some(to) = to.or_else(|| self.best_successor()).filter(|to| self.may_succeed(*to))
        else {
            return out.push(Output::TransferAborted(TransferAborted::BadTransferee));
        };
        if in_flight.is_some() {
            out.push(Output::TransferAborted(TransferAborted::Replaced));
        }
        self.begin_transfer(to, out);
    }

    /// A leader that a committed configuration has removed from the voters transfers leadership. If
    /// the target does not take over in time, the leader steps down, and the others wait for their
    /// election timers.
    pub(crate) fn transfer_after_removal(&mut self, out: &mut Vec<Output>) {
        let Role::Leader(leader) = &self.role else { return };
        if leader.transfer.is_some() {
            return;
        }
        match self.best_successor() {
            Some(to) => {
                mark!(removed_leader_transfers_leadership);
                self.begin_transfer(to, out);
            }
            None => unreachable!("a configuration in force has a voter"),
        }
    }

    /// The transfer has lasted for an election timeout.
    pub(crate) fn abort_transfer(&mut self, out: &mut Vec<Output>) {
        let is_voter = self.configuration().is_voter(self.id);
        let is_committed = self.is_configuration_committed();
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.transfer.take().is_none() {
            return;
        }
        mark!(transfer_aborted);
        out.push(Output::TransferAborted(TransferAborted::TimedOut));
        if !is_voter && is_committed {
            self.become_follower(self.term(), None, out);
        }
    }

    /// A configuration is in force in which the target cannot lead.
    pub(crate) fn check_transfer_target(&mut self, out: &mut Vec<Output>) {
        let current = self.membership.current();
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.transfer.is_some_and(|transfer| !current.voters.contains(&transfer.to)) {
            leader.transfer = None;
            out.push(Output::TransferAborted(TransferAborted::BadTransferee));
        }
    }

    /// Asks the target to campaign if that is due and it has the whole log. This happens on a flush
    /// and after the send credits, so that the target knows the commit index first.
    pub(crate) fn flush_transfer(&mut self, out: &mut Vec<Output>) {
        let last = self.log.last_index();
        let term = self.term();
        let Role::Leader(Leader { transfer: Some(transfer), peers, .. }) = &mut self.role else {
            return;
        };
        let holds = peers.get(&transfer.to).is_some_and(|peer| peer.match_index() == last);
        if transfer.timeout_now == TimeoutNowState::Sent || !holds {
            return;
        }
        transfer.timeout_now = TimeoutNowState::Sent;
        let message = Message::TimeoutNow(TimeoutNow { term });
        out.push(Output::Send { to: transfer.to, message });
    }

    /// The heartbeat timer has fired. `TimeoutNow` may have been lost, so it is sent again.
    pub(crate) fn repeat_timeout_now(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(transfer) = &mut leader.transfer {
            transfer.timeout_now = TimeoutNowState::Due;
        }
    }

    pub(crate) fn handle_timeout_now(&mut self, from: NodeId, out: &mut Vec<Output>) {
        if !self.may_campaign() {
            // This member was removed meanwhile, or is recovering.
            return mark!(timeout_now_to_non_voter_ignored);
        }
        assert!(self.leader().is_none_or(|leader| leader == from), "election safety");
        mark!(timeout_now_handled);
        self.campaign_at_once(out);
    }

    pub(crate) fn forget_leader(&mut self, out: &mut Vec<Output>) {
        let Role::Follower(follower) = &mut self.role else { return };
        follower.leader = None;
        follower.stickiness = Stickiness::Free;
        follower.fast_election = None;
        self.announce(out);
    }

    /// The driver requests that a leader steps down and stops sending.
    pub(crate) fn step_down(&mut self, out: &mut Vec<Output>) {
        if self.role() == RoleKind::Leader {
            self.become_follower(self.term(), None, out);
        }
    }

    /// Why the leader rejects proposals at the moment, if it does.
    pub(crate) fn rejects_proposals(&self) -> Option<RejectReason> {
        self.transfer_target().map(|_| RejectReason::TransferInProgress)
    }

    fn begin_transfer(&mut self, to: NodeId, out: &mut Vec<Output>) {
        assert!(to != self.id && self.may_succeed(to), "leadership goes to another voter");
        let (start, last) = (self.log.start().index, self.log.last_index());
        let Role::Leader(leader) = &mut self.role else {
            unreachable!("only a leader transfers leadership");
        };
        leader.transfer = Some(Transfer { to, timeout_now: TimeoutNowState::Due });
        if let Some(progress) = leader.peers.get_mut(&to) {
            progress.resume(start, last);
        }
        self.reset_timer(Timer::Transfer, out);
    }

    /// Whether the member is a voter that remains one. A departing voter would have to transfer
    /// leadership again.
    fn may_succeed(&self, to: NodeId) -> bool {
        to != self.id && self.configuration().voters.contains(&to)
    }

    /// The other voter that holds most of the log. A tie goes to a voter that has responded since
    /// the last quorum check.
    fn best_successor(&self) -> Option<NodeId> {
        let Role::Leader(leader) = &self.role else { return None };
        let others = self.configuration().voters.iter().filter(|id| **id != self.id);
        let rank = |id: &&NodeId| {
            let peer = leader.peers.get(id);
            peer.map(|peer| {
                (peer.match_index(), peer.is_recently_active(), std::cmp::Reverse(**id))
            })
        };
        others.max_by_key(rank).copied()
    }
}
