//! Routes admin requests (membership changes and leadership transfers) to the leader.
//!
//! Any member accepts such a request. A repeated one could undo a later change, so the member sends
//! it to one leader, once, and reports it as in doubt if no response comes. The modules
//! `membership` and `transfer` carry the requests out.

use jangada_net::{AdminError, AdminRequest, AdminResponse, PeerMessage};
use jangada_raft::{Configuration, Index, NodeId};
use serde::{Deserialize, Serialize};

use super::requests::{LeaderRequests, Sent};
use crate::machine::StateMachine;
use crate::member::{Effect, Member, RequestId};

/// Limits this member's unanswered admin requests, together with those of other members that a new
/// leader holds until its no-op is committed. This is far more than operators send by hand.
pub(super) const ADMIN_REQUESTS_MAX: usize = 64;

/// Why a membership change failed. Nothing was changed, unless the variant says otherwise.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ChangeError {
    /// No leader was found in time.
    #[error("no leader was found in time; membership unchanged")]
    NoLeader,
    /// An earlier change is not complete.
    #[error("an earlier membership change is in progress; retry once it is complete")]
    InProgress,
    /// A leadership transfer is in progress.
    #[error("a leadership transfer is in progress; retry once there is a leader")]
    TransferInProgress,
    /// The change lists no voter, a member twice, or too many members or addresses.
    #[error(
        "invalid membership: it needs at least one voter, must list no member twice, and may have \
         at most 32 voters and 64 members, with short addresses"
    )]
    InvalidMembership,
    /// A requested member was removed before, and IDs are never reused.
    #[error(
        "a requested member was removed before; add it under a new ID, with an empty data \
         directory"
    )]
    RemovedBefore,
    /// The membership has changed since the request was prepared.
    #[error("membership changed concurrently; reload the member list and retry")]
    Conflict,
    /// Too many of the requested voters are recovering lost parts of their logs.
    #[error(
        "too many of the requested voters have lost a part of their logs and are recovering, and \
         without them there is no majority; wait until they have recovered, or request voters \
         with an intact log"
    )]
    Recovering,
    /// Too many requests are in flight.
    #[error("too many membership changes in flight; retry with backoff")]
    Busy,
    /// The leader changed or did not respond. The change may or may not happen.
    #[error(
        "the leader changed or did not respond during the membership change, which may or may not \
         take effect; check the member list before you retry"
    )]
    InDoubt,
    /// The member is stopping. The change may or may not happen.
    #[error("the member is stopping; the membership change may or may not take effect")]
    Stopped,
    /// The handle belongs to a hosted group, whose members follow from its hosts.
    #[error("this is a hosted group; change its hosts with `Groups::set_hosts`")]
    HostedGroup,
}

impl ChangeError {
    /// Whether it is safe to repeat the call, and that may succeed, later or on another member.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::NoLeader
                | Self::InProgress
                | Self::TransferInProgress
                | Self::Recovering
                | Self::Busy
        )
    }

    /// Whether the call may have taken effect, or may yet do so.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        matches!(self, Self::InDoubt | Self::Stopped)
    }
}

/// Why leadership was not transferred.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum TransferError {
    /// No leader was found in time.
    #[error("no leader was found in time; try again")]
    NoLeader,
    /// The requested member is no voter, or there is no other voter.
    #[error(
        "leadership can be transferred to another voter only; name one, or promote the member \
         first"
    )]
    BadTransferee,
    /// The requested member did not take over within an election timeout.
    #[error(
        "the requested member did not take over in time, and the leader keeps its role; check \
         that the member runs and has caught up"
    )]
    TimedOut,
    /// A later transfer replaced this one.
    #[error("a later leadership transfer replaced this one")]
    Replaced,
    /// Too many requests are in flight.
    #[error("too many leadership transfers in flight; retry with backoff")]
    Busy,
    /// The leader changed or did not respond. The outcome is unknown.
    #[error("the leader changed or did not respond during the transfer; check which member leads")]
    InDoubt,
    /// The member is stopping.
    #[error("the member is stopping")]
    Stopped,
}

impl TransferError {
    /// Whether it is safe to repeat the call, and that may succeed, later or on another member.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        !matches!(self, Self::BadTransferee | Self::Replaced)
    }

    /// Whether the call may have taken effect, or may yet do so.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        matches!(self, Self::InDoubt | Self::Stopped)
    }
}

impl From<AdminError> for ChangeError {
    fn from(reason: AdminError) -> ChangeError {
        match reason {
            AdminError::NotLeader | AdminError::NoOpNotCommitted => ChangeError::NoLeader,
            AdminError::InProgress => ChangeError::InProgress,
            AdminError::TransferInProgress => ChangeError::TransferInProgress,
            AdminError::RemovedBefore => ChangeError::RemovedBefore,
            AdminError::Conflict => ChangeError::Conflict,
            AdminError::Recovering => ChangeError::Recovering,
            AdminError::Busy => ChangeError::Busy,
            AdminError::InDoubt => ChangeError::InDoubt,
            // The last three belong to leadership transfers.
            AdminError::InvalidMembership
            | AdminError::BadTransferee
            | AdminError::TimedOut
            | AdminError::Replaced => ChangeError::InvalidMembership,
        }
    }
}

#[doc(hidden)]
impl From<AdminError> for TransferError {
    fn from(reason: AdminError) -> TransferError {
        match reason {
            AdminError::NotLeader | AdminError::NoOpNotCommitted => TransferError::NoLeader,
            AdminError::TimedOut => TransferError::TimedOut,
            AdminError::Replaced | AdminError::TransferInProgress => TransferError::Replaced,
            AdminError::Busy => TransferError::Busy,
            AdminError::InDoubt => TransferError::InDoubt,
            // All but the first belong to membership changes.
            AdminError::BadTransferee
            | AdminError::InProgress
            | AdminError::InvalidMembership
            | AdminError::Conflict
            | AdminError::Recovering
            | AdminError::RemovedBefore => TransferError::BadTransferee,
        }
    }
}

/// Who waits for the response to an admin request: this member's application, or another member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::member) enum AdminCaller {
    Own(RequestId),
    Peer { peer: NodeId, boot_id: u64, number: u64 },
}

/// An admin request that no leader has accepted yet.
#[derive(Debug)]
pub(in crate::member) struct Arrived {
    pub(in crate::member) caller: AdminCaller,
    pub(in crate::member) request: AdminRequest,
    /// When it fails for lack of a leader, in monotonic microseconds.
    expires_us: u64,
}

/// An admin request of this member that was passed to a leader, which may be this member.
#[derive(Debug)]
pub(in crate::member) struct SentAdminRequest {
    request: AdminRequest,
    /// The leader's response, held until its entry is applied here.
    done: Option<(Index, Configuration)>,
}

pub(in crate::member) type AdminRequests = LeaderRequests<Arrived, Sent<SentAdminRequest>>;

impl<M: StateMachine> Member<M> {
    /// Accepts a request of this member's application, unless it is too large for a peer message.
    pub(in crate::member) fn admin_request(
        &mut self,
        request_id: RequestId,
        request: AdminRequest,
    ) {
        if let AdminRequest::ChangeMembers { change, .. } = &request
            && !jangada_net::wire::fits(change)
        {
            self.respond_to_admin(
                AdminCaller::Own(request_id),
                &request,
                AdminResponse::Refused(AdminError::InvalidMembership),
            );
            return;
        }
        self.admin_request_arrived(AdminCaller::Own(request_id), request);
    }

    /// Queues a request of either origin, or rejects it as busy.
    pub(in crate::member) fn admin_request_arrived(
        &mut self,
        caller: AdminCaller,
        request: AdminRequest,
    ) {
        if self.admin_requests.len() + self.transfers.len() >= ADMIN_REQUESTS_MAX {
            self.respond_to_admin(caller, &request, AdminResponse::Refused(AdminError::Busy));
            return;
        }
        let expires_us = self.now.monotonic_us + self.options.leader_wait_us;
        self.admin_requests.waiting.push(Arrived { caller, request, expires_us }, expires_us);
    }

    /// Carries out the waiting requests if this member leads, and otherwise forwards its own.
    pub(in crate::member) fn send_admin_requests(&mut self) {
        for (arrived, _) in self.admin_requests.waiting.take_all() {
            let Some(leader) = self.leader() else {
                self.requeue_or_reject(arrived, AdminError::NotLeader);
                continue;
            };
            match arrived.caller {
                _ if leader == self.id => self.handle_admin_request(arrived),
                AdminCaller::Own(request_id) => {
                    let (boot_id, number, request) =
                        (self.boot_id, request_id.0, arrived.request.clone());
                    self.send(leader, PeerMessage::AdminRequest { boot_id, number, request });
                    self.await_admin_response(request_id, arrived.request, leader);
                }
                // Forwarded once already (requests invariant 1).
                AdminCaller::Peer { .. } => self.requeue_or_reject(arrived, AdminError::NotLeader),
            }
        }
    }

    /// Carries out a request as the leader.
    fn handle_admin_request(&mut self, arrived: Arrived) {
        let Arrived { caller, request, .. } = &arrived;
        let (change, tag) = match request {
            AdminRequest::ChangeMembers { change, tag } => (change, *tag),
            AdminRequest::TransferLeadership(to) => {
                let (caller, to) = (*caller, *to);
                if let AdminCaller::Own(request_id) = caller {
                    self.await_admin_response(request_id, arrived.request, self.id);
                }
                self.transfer_leadership(caller, to);
                return;
            }
        };
        match (self.change_members(*caller, change, tag), *caller) {
            (Ok(()), AdminCaller::Own(request_id)) => {
                self.await_admin_response(request_id, arrived.request, self.id)
            }
            (Ok(()), AdminCaller::Peer { .. }) => {}
            (Err(reason), _) => self.requeue_or_reject(arrived, reason),
        }
        self.settle_admin_requests();
    }

    /// Queues a request again if waiting can help, and otherwise rejects it. Waiting helps while a
    /// new leader has not committed its no-op, and while this member's own request has no leader.
    fn requeue_or_reject(&mut self, arrived: Arrived, reason: AdminError) {
        let is_own = matches!(arrived.caller, AdminCaller::Own(_));
        if reason == AdminError::NoOpNotCommitted || reason == AdminError::NotLeader && is_own {
            let expires_us = arrived.expires_us;
            return self.admin_requests.waiting.push(arrived, expires_us);
        }
        self.respond_to_admin(arrived.caller, &arrived.request, AdminResponse::Refused(reason));
    }

    fn await_admin_response(
        &mut self,
        request_id: RequestId,
        request: AdminRequest,
        leader: NodeId,
    ) {
        let in_doubt_us = self.now.monotonic_us + self.options.leader_wait_us;
        let request = SentAdminRequest { request, done: None };
        self.admin_requests.sent.insert(Sent { request_id, leader, request }, in_doubt_us);
    }

    /// Handles the leader's response. A successful change is reported only once this member has
    /// applied it, so that the caller then sees the new membership here.
    pub(in crate::member) fn admin_response_arrived(
        &mut self,
        request_id: RequestId,
        response: AdminResponse,
    ) {
        if let AdminResponse::Changed { index, configuration } = response {
            if let Some(sent) = self.admin_requests.sent.get_mut(request_id) {
                sent.done = Some((index, configuration));
                self.settle_admin_requests();
            }
        } else if let Some(sent) = self.admin_requests.sent.remove(request_id) {
            self.respond_to_admin(AdminCaller::Own(request_id), &sent.request, response);
        }
    }

    /// Responds to the requests whose changes are complete and applied here.
    pub(in crate::member) fn settle_admin_requests(&mut self) {
        self.settle_change();
        let applied = self.applier.applied();
        let is_applied = |(at, _): &(Index, Configuration)| *at <= applied;
        let settled = self
            .admin_requests
            .sent
            .take(|sent| sent.request.done.as_ref().is_some_and(is_applied));
        for Sent { request_id, request: SentAdminRequest { request, done }, .. } in settled {
            let (index, configuration) = done.expect("a settled request has a response");
            self.respond_to_admin(
                AdminCaller::Own(request_id),
                &request,
                AdminResponse::Changed { index, configuration },
            );
        }
    }

    /// Sends the response to the caller. The request must already be out of the table, so that it
    /// is answered only once (requests invariant 2).
    pub(in crate::member) fn respond_to_admin(
        &mut self,
        caller: AdminCaller,
        request: &AdminRequest,
        response: AdminResponse,
    ) {
        let request_id = match caller {
            AdminCaller::Own(request_id) => request_id,
            AdminCaller::Peer { peer, boot_id, number } => {
                self.send(peer, PeerMessage::AdminResponse { boot_id, number, response });
                return;
            }
        };
        self.effects.push(match (request, response) {
            (AdminRequest::ChangeMembers { .. }, AdminResponse::Changed { configuration, .. }) => {
                Effect::ChangeAnswered { request_id, outcome: Ok(configuration) }
            }
            (AdminRequest::ChangeMembers { .. }, AdminResponse::Refused(reason)) => {
                Effect::ChangeAnswered { request_id, outcome: Err(reason.into()) }
            }
            (AdminRequest::TransferLeadership(_), AdminResponse::Transferred(leader)) => {
                Effect::TransferAnswered { request_id, outcome: Ok(leader) }
            }
            (AdminRequest::TransferLeadership(_), AdminResponse::Refused(reason)) => {
                Effect::TransferAnswered { request_id, outcome: Err(reason.into()) }
            }
            (AdminRequest::ChangeMembers { .. }, AdminResponse::Transferred(_)) => {
                Effect::ChangeAnswered { request_id, outcome: Err(ChangeError::InDoubt) }
            }
            (AdminRequest::TransferLeadership(_), AdminResponse::Changed { .. }) => {
                Effect::TransferAnswered { request_id, outcome: Err(TransferError::InDoubt) }
            }
        });
    }

    /// Shortens the wait for sent requests to one election timeout, because the leader may be lost.
    pub(in crate::member) fn mark_admin_requests_in_doubt(&mut self) {
        let at = self.now.monotonic_us + self.options.election_timeout_us;
        self.admin_requests.sent.shorten_deadlines(at);
    }

    /// Completes the transfer requests that this new leader fulfils.
    pub(in crate::member) fn complete_transfer_requests(&mut self, leader: NodeId) {
        let done = self.admin_requests.sent.take(|sent| match sent.request.request {
            AdminRequest::TransferLeadership(Some(to)) => to == leader,
            AdminRequest::TransferLeadership(None) => leader != sent.leader,
            AdminRequest::ChangeMembers { .. } => false,
        });
        for Sent { request_id, request: SentAdminRequest { request, .. }, .. } in done {
            self.respond_to_admin(
                AdminCaller::Own(request_id),
                &request,
                AdminResponse::Transferred(leader),
            );
        }
    }

    /// Fails overdue requests: unsent ones for lack of a leader, and sent ones as in doubt.
    pub(in crate::member) fn expire_admin_requests(&mut self) {
        let now_us = self.now.monotonic_us;
        for Arrived { caller, request, .. } in self.admin_requests.waiting.take_expired(now_us) {
            self.respond_to_admin(caller, &request, AdminResponse::Refused(AdminError::NotLeader));
        }
        for Sent { request_id, request: sent, .. } in self.admin_requests.sent.take_expired(now_us)
        {
            let response = AdminResponse::Refused(AdminError::InDoubt);
            self.respond_to_admin(AdminCaller::Own(request_id), &sent.request, response);
        }
    }
}
