//! Starts leadership transfers (thesis §3.10), for an operator or before a shutdown, and reports
//! their results.

use jangada_net::{AdminError, AdminRequest, AdminResponse};
use jangada_raft::{NodeId, Term, TransferAborted};

use super::causes::Cause;
use crate::machine::StateMachine;
use crate::member::clients::admin::AdminCaller;
use crate::member::{Effect, Member};

/// A former leader *lingers* for this part of an election timeout, by default one heartbeat.
/// Its application passes on what remains of leases meanwhile. Below cluster version 3, followers
/// also need its refusals, without which their forwarded commands would be in doubt.
const LINGER_DIVISOR: u64 = 10;

/// A transfer that has begun, and whose caller waits for the result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct PendingTransfer {
    caller: AdminCaller,
    to: Option<NodeId>,
    in_doubt_us: u64,
}

/// The transfers in progress on a leader.
#[derive(Debug, Default)]
pub(in crate::member) struct Transfers {
    pending: Vec<PendingTransfer>,
    /// The aborts that the consensus module has reported, and that are not handled yet.
    pub(in crate::member) aborted: Vec<TransferAborted>,
    /// Until when a member that is about to stop tries to transfer leadership, or lingers.
    leaving_leadership_us: Option<u64>,
    /// Until when a former leader should keep running.
    linger_until_us: u64,
    /// Why this leader transfers leadership. The consensus module begins a transfer by itself only
    /// after the leader's removal.
    cause: Option<Cause>,
    /// The target for which that cause has been logged.
    reported: Option<NodeId>,
    /// The term in which this member's leader has last asked it to campaign.
    asked_in: Option<Term>,
}

impl Transfers {
    /// Forgets the cause of a transfer that has ended.
    pub(in crate::member) fn ended(&mut self) {
        self.cause = None;
        self.reported = None;
    }

    pub(super) fn set_cause(&mut self, cause: Cause) {
        self.cause = Some(cause);
    }

    /// The cause of the transfer to `to`, unless it has been taken already.
    pub(super) fn take_cause(&mut self, to: NodeId) -> Option<Cause> {
        let is_news = self.reported.replace(to) != Some(to);
        is_news.then(|| self.cause.unwrap_or(Cause::Removed))
    }

    pub(in crate::member) fn asked_to_campaign(&mut self, in_term: Term) {
        self.asked_in = Some(in_term);
    }

    pub(super) fn was_asked_for(&self, term: Term) -> bool {
        self.asked_in.is_some_and(|asked_in| asked_in.0 + 1 == term.0)
    }

    pub(in crate::member) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(in crate::member) fn next_us(&self) -> Option<u64> {
        let in_doubt = self.pending.iter().map(|pending| pending.in_doubt_us);
        in_doubt.chain(self.leaving_leadership_us).min()
    }
}

impl<M: StateMachine> Member<M> {
    /// Starts a transfer as the leader. It may replace an earlier one, whose callers are then told.
    pub(in crate::member) fn transfer_leadership(
        &mut self,
        caller: AdminCaller,
        to: Option<NodeId>,
    ) {
        // One election timeout for the transfer, and one for the next leader's heartbeat.
        let in_doubt_us = self.now.monotonic_us + 2 * self.options.election_timeout_us;
        let pending = PendingTransfer { caller, to, in_doubt_us };
        if to == Some(self.id) {
            self.answer_transfer(pending, AdminResponse::Transferred(self.id));
            return;
        }
        let by = match caller {
            AdminCaller::Own(_) => self.id,
            AdminCaller::Peer { peer, .. } => peer,
        };
        self.hand_over(to, Cause::Requested { by });
        let aborted = std::mem::take(&mut self.transfers.aborted);
        if aborted.contains(&TransferAborted::Replaced) {
            for before in std::mem::take(&mut self.transfers.pending) {
                self.answer_transfer(before, AdminResponse::Refused(AdminError::Replaced));
            }
        }
        match aborted.iter().find(|aborted| **aborted != TransferAborted::Replaced) {
            Some(aborted) => {
                self.answer_transfer(pending, AdminResponse::Refused(refusal(*aborted)))
            }
            None => self.transfers.pending.push(pending),
        }
    }

    pub(in crate::member) fn leave_leadership(&mut self) {
        self.withdraw_claims();
        let deadline_us = self.now.monotonic_us + self.options.election_timeout_us;
        self.transfers.leaving_leadership_us.get_or_insert(deadline_us);
        if self.leads() {
            self.hand_over(None, Cause::Stopping);
        }
    }

    /// Notes that this member has learnt of the leader that follows it.
    pub(in crate::member) fn begin_lingering(&mut self) {
        let linger_us = self.options.election_timeout_us / LINGER_DIVISOR;
        self.transfers.linger_until_us = self.now.monotonic_us + linger_us;
    }

    /// Responds to the callers of transfers that have ended. Until another member leads, the
    /// outcome stays open, but no longer than its deadline.
    pub(in crate::member) fn settle_transfers(&mut self) {
        let is_idle =
            self.transfers.pending.is_empty() && self.transfers.leaving_leadership_us.is_none();
        if is_idle && self.transfers.aborted.is_empty() {
            return;
        }
        let aborted = std::mem::take(&mut self.transfers.aborted);
        let now_us = self.now.monotonic_us;
        self.leave_by(u64::MAX);
        if self.leads() && aborted.is_empty() {
            // A member that steps down during a transfer may win the next election itself. The
            // consensus module has then forgotten the transfer, and reports no abort.
            let is_overdue = |pending: &mut PendingTransfer| pending.in_doubt_us <= now_us;
            let overdue: Vec<_> = self.transfers.pending.extract_if(.., is_overdue).collect();
            for pending in overdue {
                self.answer_transfer(pending, AdminResponse::Refused(AdminError::TimedOut));
            }
            return;
        }
        let leader = self.leader();
        if leader.is_some() || aborted.iter().any(|e| *e != TransferAborted::Replaced) {
            self.leave_by(self.transfers.linger_until_us);
        }
        for pending in std::mem::take(&mut self.transfers.pending) {
            let response = match (aborted.last(), leader) {
                (Some(aborted), _) => AdminResponse::Refused(refusal(*aborted)),
                (None, Some(leader)) => AdminResponse::Transferred(leader),
                (None, None) if pending.in_doubt_us <= now_us => {
                    AdminResponse::Refused(AdminError::InDoubt)
                }
                (None, None) => {
                    self.transfers.pending.push(pending);
                    continue;
                }
            };
            self.answer_transfer(pending, response);
        }
    }

    /// If this member is about to stop, brings its deadline forward to `latest_us`. Reports that it
    /// may stop once the deadline has passed.
    fn leave_by(&mut self, latest_us: u64) {
        let Some(deadline_us) = &mut self.transfers.leaving_leadership_us else { return };
        *deadline_us = latest_us.min(*deadline_us);
        if *deadline_us <= self.now.monotonic_us {
            self.transfers.leaving_leadership_us = None;
            self.effects.push(Effect::LeftLeadership);
        }
    }

    fn answer_transfer(&mut self, pending: PendingTransfer, response: AdminResponse) {
        let PendingTransfer { caller, to, .. } = pending;
        match caller {
            AdminCaller::Own(request_id) => self.admin_response_arrived(request_id, response),
            AdminCaller::Peer { .. } => {
                self.respond_to_admin(caller, &AdminRequest::TransferLeadership(to), response)
            }
        }
    }
}

fn refusal(aborted: TransferAborted) -> AdminError {
    match aborted {
        TransferAborted::NotLeader(_) => AdminError::NotLeader,
        TransferAborted::BadTransferee => AdminError::BadTransferee,
        TransferAborted::TimedOut => AdminError::TimedOut,
        TransferAborted::Replaced => AdminError::Replaced,
    }
}
