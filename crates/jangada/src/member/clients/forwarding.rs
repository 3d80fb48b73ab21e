//! Carries commands from a follower to its leader, and to the next leader if that one has lost them
//! (`unresolved.rs`).

use std::collections::BTreeMap;

use jangada_entry::{EntryBuilder, EntryType, Header};
use jangada_net::{ForwardRefusal, PeerMessage, Proposal};
use jangada_raft::{NodeId, RoleKind, SoftState, Term};

use super::proposals::{Proposals, Submission, entry_builder};
use crate::machine::StateMachine;
use crate::member::{Effect, Member, ProposeError};

/// Limits the commands in one forwarding or rejecting message, to what the codec accepts.
const FORWARD_PROPOSALS_MAX: usize = 4096;
const _: () = assert!(FORWARD_PROPOSALS_MAX <= jangada_net::wire::PROPOSALS_MAX);

/// Limits the payloads in one forwarding message. A full connection rejects the whole message, so
/// it must be small compared with the connection's buffer. A single command may exceed this.
const FORWARD_BYTES_MAX: u64 = 1 << 20;

/// The sequence numbers of refused commands, by their member, its boot ID and the term they name.
pub(super) type Refusals = BTreeMap<(NodeId, u64, Option<Term>), Vec<u64>>;

pub(super) fn proposal_of(builder: EntryBuilder) -> Proposal {
    let (kind, version, proposal_id) = (builder.kind(), builder.version(), builder.proposal_id());
    Proposal { kind, version, proposal_id, payload: builder.into_payload() }
}

fn builder_of(group: u64, proposal: Proposal) -> EntryBuilder {
    let Proposal { kind, version, proposal_id, payload } = proposal;
    entry_builder(group, kind, version, proposal_id, &payload)
}

impl<M: StateMachine> Member<M> {
    /// Forwards commands for the present term, and keeps copies to send them again. Changes of a
    /// group need none, and beyond `held_bytes_max` there is no room for any.
    pub(super) fn forward_and_track(&mut self, leader: NodeId, proposals: Vec<Proposal>) {
        let has_room = self.proposals.unresolved.bytes() < self.options.held_bytes_max;
        if !self.has_quick_elections() || !has_room {
            return self.forward(leader, None, proposals);
        }

        let term = self.raft.term();
        let is_command = |proposal: &Proposal| proposal.kind == EntryType::Command;
        for run in proposals.chunk_by(|one, next| is_command(one) == is_command(next)) {
            for command in run.iter().filter(|proposal| is_command(proposal)) {
                self.proposals.unresolved.track(term, command.clone());
            }
            self.forward(leader, is_command(&run[0]).then_some(term), run.to_vec());
        }
    }

    /// Sends commands to the leader, in messages of limited size.
    fn forward(&mut self, leader: NodeId, term: Option<Term>, proposals: Vec<Proposal>) {
        let mut part = Vec::new();
        let mut bytes = 0;
        for proposal in proposals {
            let more = proposal.payload.len() as u64;
            let full = part.len() >= FORWARD_PROPOSALS_MAX || bytes + more > FORWARD_BYTES_MAX;
            if full && !part.is_empty() {
                self.send(
                    leader,
                    PeerMessage::Forward { term, proposals: std::mem::take(&mut part) },
                );
                bytes = 0;
            }
            bytes += more;
            part.push(proposal);
        }
        if !part.is_empty() {
            self.send(leader, PeerMessage::Forward { term, proposals: part });
        }
    }

    pub(in crate::member) fn forwarded(
        &mut self,
        from: NodeId,
        term: Option<Term>,
        proposals: Vec<Proposal>,
    ) {
        for proposal in proposals {
            // The leader itself creates all entries but commands and changes of a hosted group.
            let Proposal { kind, payload, .. } = &proposal;
            if *kind != EntryType::Command && !self.accepts_change(*kind, payload) {
                continue;
            }
            let builder = builder_of(self.group, proposal);
            self.proposals.submissions.push(Submission { builder, from: Some(from), term });
        }
    }

    pub(super) fn send_refusals(&mut self, refused_to: Refusals, reason: ForwardRefusal) {
        for ((peer, boot_id, term), sequences) in refused_to {
            for sequences in sequences.chunks(FORWARD_PROPOSALS_MAX) {
                let sequences = sequences.to_vec();
                self.send(peer, PeerMessage::ForwardRefused { term, boot_id, sequences, reason });
            }
        }
    }

    /// Rejects the commands that their receiver has refused, unless they wait for the next leader.
    pub(in crate::member) fn forward_refused(
        &mut self,
        term: Option<Term>,
        sequences: Vec<u64>,
        refusal: ForwardRefusal,
    ) {
        let reason = match refusal {
            ForwardRefusal::NotLeader => ProposeError::NoLeader,
            ForwardRefusal::Busy => ProposeError::Busy,
            ForwardRefusal::NoSpace => ProposeError::NoSpace,
        };
        let unresolved = &mut self.proposals.unresolved;
        for sequence in sequences {
            if let (Some(term), ForwardRefusal::NotLeader) = (term, refusal) {
                unresolved.refused(term, sequence);
                continue;
            }
            let is_current = term.is_none_or(|term| unresolved.withdraw(term, sequence));
            if is_current {
                self.effects.push(Effect::Reject { sequence, reason });
            }
        }
    }

    /// Holds commands that could not be forwarded until the connection to the leader is open. This
    /// is safe because they never left this member.
    pub(in crate::member) fn not_forwarded(
        &mut self,
        leader: NodeId,
        term: Option<Term>,
        proposals: Vec<Proposal>,
    ) {
        self.proposals.connection_awaited = Some(leader);
        let mut refused = Vec::new();
        for proposal in proposals {
            let (unresolved, sequence) =
                (&mut self.proposals.unresolved, proposal.proposal_id.sequence);
            let is_current = term.is_none_or(|term| unresolved.withdraw(term, sequence));
            if is_current {
                refused.extend(self.hold(Submission::own(builder_of(self.group, proposal))));
            }
        }
        self.refuse_all(refused, ProposeError::Busy, ForwardRefusal::Busy);
    }

    pub(super) fn can_forward(&self) -> bool {
        let is_connected = |leader| self.proposals.connection_awaited != Some(leader);
        self.leader().is_some_and(is_connected) && !self.awaits_earlier_commands()
    }

    pub(super) fn awaits_earlier_commands(&self) -> bool {
        self.proposals.unresolved.precedes(self.raft.term())
    }

    /// Submits the commands that a change of leader has lost, ahead of all newer ones.
    pub(super) fn submit_lost(&mut self) {
        if !self.proposals.unresolved.has_lost() {
            return;
        }
        let mut submissions = Vec::new();
        for proposal in self.proposals.unresolved.take_lost() {
            let sequence = proposal.proposal_id.sequence;
            if self.proposals.unresolved.is_bound(sequence) {
                self.effects.push(Effect::Reject { sequence, reason: ProposeError::TermEnded });
            } else {
                submissions.push(Submission::own(builder_of(self.group, proposal)));
            }
        }
        submissions.extend(self.proposals.take_held());
        self.proposals.submissions.splice(0..0, submissions);
    }

    /// Follows the commands in flight through a change of role, term or leader.
    pub(in crate::member) fn follow_commands(&mut self, soft_state: SoftState) {
        let leads_in = (soft_state.role == RoleKind::Leader).then_some(soft_state.term);
        let led_in = std::mem::replace(&mut self.proposals.unresolved.leads_in, leads_in);
        if !self.has_quick_elections() {
            return self.mark_in_doubt();
        }
        if let Some(term) = led_in.filter(|_| !self.refuses_requests()) {
            self.track_appended(term);
        }
    }

    /// Copies the commands of its own clients from the log of a deposed leader, before its
    /// successor overwrites them. A leader thus pays nothing for them while it leads.
    fn track_appended(&mut self, term: Term) {
        let cache = &self.log.entry_cache;
        let first = self.applier.applied().max(cache.before().index).next();
        if !cache.holds(first) {
            return;
        }
        for entry in cache.read(first, cache.last().index, u64::MAX) {
            let Header { kind, version, proposal_id, log_id, .. } = entry.header();
            let is_own = kind == EntryType::Command && proposal_id.boot_id == self.boot_id;
            if is_own && log_id.term == term {
                let proposal =
                    Proposal { kind, version, proposal_id, payload: entry.payload_bytes() };
                self.proposals.unresolved.track(term, proposal);
            }
        }
    }

    pub(in crate::member) fn mark_in_doubt_if_leader(&mut self, peer: NodeId) {
        if self.leader() != Some(peer) {
            return;
        }
        self.mark_admin_requests_in_doubt();
        self.leader_calls_lost(peer);
        if !self.has_quick_elections() {
            return self.mark_in_doubt();
        }

        let Proposals { disconnected, sequence_last, .. } = &mut self.proposals;
        let sent = (self.raft.term(), *sequence_last);
        if *sequence_last > 0 && disconnected.last_mut().is_none_or(|(last, _)| *last != sent) {
            disconnected.push(sent, self.now.monotonic_us + self.options.election_timeout_us);
        }
    }
}
