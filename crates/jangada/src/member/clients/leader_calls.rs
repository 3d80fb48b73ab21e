//! Leader calls: requests of a member's application to the leader's application.
//!
//! They serve work that only the leader can do and that needs no log entry, such as renewing a
//! lease. Each call is sent to one leader, once. If that leader is lost, the caller does not learn
//! whether the call arrived, so calls must be safe to repeat.
//!
//! Invariant: an application receives calls only while its member leads, and with the term.

use bytes::Bytes;
use jangada_net::wire::LEADER_CALL_BYTES_MAX;
use jangada_net::{LeaderCallRejection, PeerMessage};
use jangada_raft::{NodeId, RoleKind, Term};

use super::requests::{LeaderRequests, Sent};
use crate::machine::StateMachine;
use crate::member::{Effect, Member, RequestId};

/// Limits a member's unanswered leader calls. An application can ask about many things in one call,
/// so it reaches this limit only if the leader does not respond.
pub(super) const LEADER_CALLS_MAX: usize = 1024;

/// Why a leader call has no response.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LeaderCallError {
    /// No leader was found in time. The call was not sent.
    #[error("no leader was found in time, and the call was not sent; try again")]
    NoLeader,
    /// Too many calls are in flight. This one was not delivered.
    #[error("too many leader calls in flight; retry with backoff")]
    Busy,
    /// The call or its response exceeds the size limit.
    #[error("the leader call is too large")]
    TooLarge,
    /// The leader changed or did not respond. Its application may have received the call.
    #[error("the leader changed or did not respond in time; repeat the call")]
    InDoubt,
    /// The member is stopping.
    #[error("the member is stopping")]
    Stopped,
}

impl From<LeaderCallRejection> for LeaderCallError {
    fn from(reason: LeaderCallRejection) -> LeaderCallError {
        match reason {
            LeaderCallRejection::NotLeader => LeaderCallError::NoLeader,
            LeaderCallRejection::Busy => LeaderCallError::Busy,
            LeaderCallRejection::Unanswered => LeaderCallError::InDoubt,
        }
    }
}

/// The sender of a leader call.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum LeaderCaller {
    /// This member's own application.
    Own(RequestId),
    /// Another member's application.
    Peer {
        /// The member.
        peer: NodeId,
        /// The boot ID of its process.
        boot_id: u64,
        /// Its number for the call.
        number: u64,
    },
}

/// A call to the leader's application.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaderCall {
    /// The caller.
    pub from: LeaderCaller,
    /// The term in which this member leads.
    pub term: Term,
    /// The payload.
    pub bytes: Bytes,
}

pub(in crate::member) type LeaderCalls = LeaderRequests<(RequestId, Bytes), Sent<()>>;

impl<M: StateMachine> Member<M> {
    pub(in crate::member) fn call_leader(&mut self, request_id: RequestId, bytes: Bytes) {
        if bytes.len() > LEADER_CALL_BYTES_MAX {
            return self.leader_responded(request_id, Err(LeaderCallError::TooLarge));
        }
        if self.leader_calls.len() >= LEADER_CALLS_MAX {
            return self.leader_responded(request_id, Err(LeaderCallError::Busy));
        }
        let expires_us = self.now.monotonic_us + self.options.leader_wait_us;
        self.leader_calls.waiting.push((request_id, bytes), expires_us);
    }

    pub(in crate::member) fn send_leader_calls(&mut self) {
        let Some(leader) = self.leader() else { return };
        for ((request_id, bytes), _) in self.leader_calls.waiting.take_all() {
            let in_doubt_us = self.now.monotonic_us + self.options.leader_wait_us;
            self.leader_calls.sent.insert(Sent { request_id, leader, request: () }, in_doubt_us);
            if leader == self.id {
                self.leader_called(LeaderCaller::Own(request_id), bytes);
            } else {
                let (boot_id, number) = (self.boot_id, request_id.0);
                self.send(leader, PeerMessage::LeaderCall { boot_id, number, bytes });
            }
        }
    }

    /// Passes a call to this member's application, if this member leads.
    pub(in crate::member) fn leader_called(&mut self, from: LeaderCaller, bytes: Bytes) {
        if self.raft.role() != RoleKind::Leader {
            return self.respond_to_call(from, Err(LeaderCallRejection::NotLeader));
        }
        let term = self.raft.soft_state().term;
        self.effects.push(Effect::LeaderCalled(LeaderCall { from, term, bytes }));
    }

    /// Returns the application's response to the caller. An oversized one counts as no response.
    pub(in crate::member) fn respond_to_call(
        &mut self,
        to: LeaderCaller,
        outcome: Result<Bytes, LeaderCallRejection>,
    ) {
        let outcome = match outcome {
            Ok(bytes) if bytes.len() > LEADER_CALL_BYTES_MAX => {
                Err(LeaderCallRejection::Unanswered)
            }
            outcome => outcome,
        };
        match to {
            LeaderCaller::Own(request_id) => self.leader_response_arrived(request_id, outcome),
            LeaderCaller::Peer { peer, boot_id, number } => {
                self.send(peer, PeerMessage::LeaderCallResponse { boot_id, number, outcome });
            }
        }
    }

    pub(in crate::member) fn leader_response_arrived(
        &mut self,
        request_id: RequestId,
        outcome: Result<Bytes, LeaderCallRejection>,
    ) {
        if self.leader_calls.sent.remove(request_id).is_some() {
            self.leader_responded(request_id, outcome.map_err(LeaderCallError::from));
        }
    }

    fn leader_responded(&mut self, request_id: RequestId, outcome: Result<Bytes, LeaderCallError>) {
        self.effects.push(Effect::LeaderResponded { request_id, outcome });
    }

    /// Fails calls to former leaders, so that they can be repeated at once.
    pub(in crate::member) fn mark_leader_calls_in_doubt(&mut self, leader: Option<NodeId>) {
        self.give_up_leader_calls(|sent| Some(sent.leader) != leader);
    }

    pub(super) fn leader_calls_lost(&mut self, peer: NodeId) {
        self.give_up_leader_calls(|sent| sent.leader == peer);
    }

    pub(in crate::member) fn expire_leader_calls(&mut self) {
        let now_us = self.now.monotonic_us;
        for (request_id, _) in self.leader_calls.waiting.take_expired(now_us) {
            self.leader_responded(request_id, Err(LeaderCallError::NoLeader));
        }
        for Sent { request_id, .. } in self.leader_calls.sent.take_expired(now_us) {
            self.leader_responded(request_id, Err(LeaderCallError::InDoubt));
        }
    }

    fn give_up_leader_calls(&mut self, is_lost: impl Fn(&Sent<()>) -> bool) {
        for Sent { request_id, .. } in self.leader_calls.sent.take(is_lost) {
            self.leader_responded(request_id, Err(LeaderCallError::InDoubt));
        }
    }
}
