//! Checks each message from a peer, and passes it to the part that it concerns.

use jangada_net::PeerMessage;
use jangada_raft::{
    AppendOutcome, AppendRequest, AppendResponse, Index, Input, Message, NodeId, Term,
};

use super::clients::admin::AdminCaller;
use super::clients::leader_calls::LeaderCaller;
use super::leadership::causes::Cause;
use super::peers::identities::DEFERRED_MESSAGES_MAX;
use super::{Member, RequestId, StopReason};
use crate::machine::StateMachine;

impl<M: StateMachine> Member<M> {
    /// Checks a peer's message and passes it to the part that it concerns.
    pub(super) fn received(&mut self, from: NodeId, message: PeerMessage) {
        let counts = match self.hosted {
            // The seed of a split is the only message that a member sends to itself.
            Some(_) => from != self.id || matches!(message, PeerMessage::Snapshot(_)),
            None => self.identities.is_verified(from),
        };
        if !counts || self.has_given_up(from) || self.is_from_earlier_history(from, &message) {
            return;
        }
        // A peer sends pings even if it does not hear this member, or follows another leader.
        let is_ping = matches!(
            message,
            PeerMessage::Ping { .. }
                | PeerMessage::Pong(_)
                | PeerMessage::Padding
                | PeerMessage::Pulse { .. }
        );
        if !is_ping {
            self.connections.heard(from, self.now.monotonic_us);
        }
        if !self.is_hosted() {
            self.pings.results().count_traffic(from, &message);
        }
        if let Some(kept) = self.identities.deferred.get_mut(&from) {
            if kept.len() < DEFERRED_MESSAGES_MAX {
                kept.push(message);
            }
            return;
        }
        if self.rejects_other_backup(from, &message) {
            return;
        }
        if self.shows_rollback(from, &message) {
            self.rolled_back(from);
        }
        if let Some(stop_reason) = self.entries_lost_by_leader(from, &message) {
            self.stop_with(stop_reason);
        }
        if let Some(StopReason::ClonedDirectory { .. } | StopReason::EntriesLost { .. }) =
            self.members.stop_reason
        {
            return;
        }
        if self.requires_leader_eligibility(&message) && !self.may_lead() {
            return;
        }
        if let PeerMessage::Raft(Message::Heartbeat(_)) | PeerMessage::Append { .. } = message {
            self.note_leader_for_repair(from);
            if self.leader() == Some(from) {
                self.connections.leader_contact_us = Some(self.now.monotonic_us);
                if self.claims.is_due(self.now.monotonic_us) {
                    self.claim_leadership(from);
                }
                self.compare_with_leader(from);
            }
        }
        match message {
            // Only root members exchange pings.
            _ if is_ping && self.is_hosted() => {}
            PeerMessage::Ping { sent_us, wants_ping } => {
                self.ping_received(from, sent_us, wants_ping);
            }
            PeerMessage::Pong(pong) => self.pong_received(from, pong),
            PeerMessage::Padding => self.padding_received(from),
            PeerMessage::Pulse { interval_us } => self.pulse_received(from, interval_us),
            PeerMessage::SlowLeader { term, leader_us, quorum_us } => {
                let (leader_us, quorum_us) = (leader_us.into(), quorum_us.into());
                self.reported_as_slow(from, term, Cause::SlowAnswers { leader_us, quorum_us });
            }
            PeerMessage::HashRequest { index } => self.hash_requested(from, index),
            PeerMessage::HashResponse { index, hash } => self.hash_answered(from, index, hash),
            PeerMessage::HashDiffers { index, hash } => self.hash_differs(from, index, hash),
            PeerMessage::Comparison(message) => self.comparison_received(from, message),
            PeerMessage::LeadershipClaim { term, priority, applied } => {
                self.claim_received(from, term, priority, applied);
            }
            PeerMessage::ClaimDeclined { term } => self.claim_declined(term),
            PeerMessage::Raft(message @ Message::TimeoutNow(_)) => {
                self.transfers.asked_to_campaign(message.term());
                self.claims.begin_tenure(from, &self.connections, self.now.monotonic_us);
                self.input(Input::Receive { from, message });
            }
            PeerMessage::Raft(message) => {
                self.election_message_received(&message);
                self.raft_message_received(from, message);
            }
            PeerMessage::Append { request, entries } => {
                self.log.incoming = entries;
                self.input(Input::Receive { from, message: Message::AppendRequest(request) });
                self.log.incoming.clear();
            }
            PeerMessage::Forward { term, proposals } => self.forwarded(from, term, proposals),
            // This refusal is for an earlier process, which used the same sequence numbers.
            PeerMessage::ForwardRefused { boot_id, .. } if boot_id != self.boot_id => {}
            PeerMessage::ForwardRefused { term, sequences, reason, .. } => {
                self.forward_refused(term, sequences, reason);
            }
            PeerMessage::ReadIndexRequest { number, confirmation } => {
                self.read_index_requested(from, number, confirmation);
            }
            PeerMessage::ReadIndexResponse { number, index } => {
                self.reads.answered(number, index);
            }
            PeerMessage::Snapshot(message) => self.snapshot_message(from, message),
            PeerMessage::EntriesRequest { first, last } => {
                self.repair_entries_requested(from, first, last)
            }
            PeerMessage::EntriesResponse { first, begins, entries } => {
                self.repair_entries_received(from, first, begins, entries);
            }
            PeerMessage::AdminRequest { boot_id, number, request } => {
                self.admin_request_arrived(
                    AdminCaller::Peer { peer: from, boot_id, number },
                    request,
                );
            }
            PeerMessage::AdminResponse { boot_id, .. } if boot_id != self.boot_id => {}
            PeerMessage::AdminResponse { number, response, .. } => {
                self.admin_response_arrived(RequestId(number), response);
            }
            PeerMessage::LeaderCall { boot_id, number, bytes } => {
                self.leader_called(LeaderCaller::Peer { peer: from, boot_id, number }, bytes);
            }
            PeerMessage::LeaderCallResponse { boot_id, .. } if boot_id != self.boot_id => {}
            PeerMessage::LeaderCallResponse { number, outcome, .. } => {
                self.leader_response_arrived(RequestId(number), outcome);
            }
            // The transport has taken it, if it counts starts.
            PeerMessage::BootCount(_) => {}
            // These are for the host. One without groups has nothing to answer.
            PeerMessage::Host(_) => {}
        }
    }

    /// Whether a server that is no member speaks in a [history](Term::history) before this one. A
    /// response would tell it the term. With others that a forced recovery has given up, it could
    /// then elect a leader above that term, whose log lacks the forced entry.
    fn is_from_earlier_history(&self, from: NodeId, message: &PeerMessage) -> bool {
        let term = message.term();
        let is_earlier = term != Term(0) && term.history() < self.raft.term().history();
        is_earlier && !self.raft.configuration().is_member(from)
    }

    /// Whether the request proves that its sender's log differs from this member's at or before
    /// `index`.
    pub(super) fn conflicts_up_to(
        &self,
        index: Index,
        AppendRequest { range, .. }: &AppendRequest,
    ) -> bool {
        let index = index.min(range.last);
        // Terms never fall along a log.
        let differs = |own| range.term_at(index).map_or(range.prev.term < own, |term| term != own);
        self.raft.term_at(index).is_some_and(differs)
    }

    /// Detects a leader that lacks committed entries, which means that a majority has lost data.
    /// The consensus module would only fail an assertion, which gives the operator no advice.
    fn entries_lost_by_leader(&self, from: NodeId, message: &PeerMessage) -> Option<StopReason> {
        let raft = &self.raft;
        match message {
            PeerMessage::Append { request: request @ AppendRequest { term, .. }, .. }
                if raft.term() <= *term && !self.recovery.is_corrupted && !self.is_repairing() =>
            {
                let differs = self.conflicts_up_to(raft.commit_index(), request);
                differs.then_some(StopReason::EntriesLost { holder: self.id, leader: from })
            }
            PeerMessage::Raft(Message::AppendResponse(AppendResponse {
                term,
                outcome: AppendOutcome::Match(index),
                recovering: None,
            })) if raft.last_index() < *index && *term == raft.term() && self.leads() => {
                Some(StopReason::EntriesLost { holder: from, leader: self.id })
            }
            _ => None,
        }
    }

    /// Whether this member must ignore the message unless it may lead. That holds for a request to
    /// campaign, and for vote requests while the member is quarantined.
    fn requires_leader_eligibility(&self, message: &PeerMessage) -> bool {
        match message {
            PeerMessage::Raft(Message::TimeoutNow(_)) => true,
            PeerMessage::Raft(Message::VoteRequest(_) | Message::PreVoteRequest(_)) => {
                self.is_quarantined()
            }
            _ => false,
        }
    }
}
