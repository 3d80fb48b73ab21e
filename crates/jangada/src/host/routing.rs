//! Takes each message to its member, and answers for members that are not here.
//!
//! A message names a group and the generations of its sender and its receiver. A member that the
//! host lacks may be one that its group has just added, or one that was removed long ago. A message
//! of Raft cannot tell these apart, since it may be old, or come from a leader whose configuration
//! will never be committed. So the host answers [`HostMessage::Unknown`], and creates the member
//! only for a peer that finds it in its applied membership.
//!
//! | the host has | it does this with a message for the generation `g` |
//! |---|---|
//! | a deleted group | answers `Deleted` |
//! | a member whose membership has removed the sender | answers `Removed` |
//! | the member `g` | delivers it, keeps a few while the member opens, or drops it |
//! | a later member, or a tombstone of `g` or later | drops it |
//! | anything else | answers `Unknown`, or creates the member for `Create` |
//!
//! Invariants:
//! 1. A member receives only messages for its own generation, from hosts whose incarnation ID the
//!    root member has durably recorded.
//! 2. `Removed` and `Deleted` rest on committed entries, so one of them is proof.

use std::sync::atomic::Ordering;

use jangada_net::{HostMessage, PeerMessage, Route};
use jangada_raft::{Message, NodeId};

use super::contract::HostIo;
use super::mailbox::Note;
use super::members::Members;
use super::output::Envelope;
use super::table::{AfterClosing, Key, Life};
use crate::member::{Event, GroupId, HOST_ID_MAX, Place, generation_of, member_id};

/// Limits the messages that are kept for a member that opens. The first few spare an election or a
/// heartbeat interval, and the protocol repeats the others.
const KEPT_MESSAGES_MAX: usize = 8;

impl Members {
    /// On the first thread: checks the sender of a message (invariant 1), and passes the message to
    /// the thread of its group.
    pub(super) fn received(&mut self, envelope: Envelope, io: &mut dyn HostIo) {
        let is_trusted = self.trusted.binary_search_by_key(&envelope.host, |it| it.0).is_ok();
        if !is_trusted || envelope.host > HOST_ID_MAX {
            return;
        }
        match self.shared.mailbox.thread_of(GroupId(envelope.route.group)) {
            0 => self.route(envelope, io),
            thread => self.out.post_to(thread, Note::Arrived(envelope)),
        }
    }

    /// Acts on a message for a group of this thread, as the table above says.
    pub(super) fn route(&mut self, envelope: Envelope, io: &mut dyn HostIo) {
        let Envelope { host, route, message } = envelope;
        let member = member_id(route.to_generation, self.shared.host_id());
        let to = Place { group: GroupId(route.group), member };
        let from = member_id(route.from_generation, host);
        let key = self.table.key_of(to.group);
        let own_key = key.filter(|key| self.table[*key].place == to);
        // Answers get no answer, or two hosts could keep each other busy for ever.
        if let PeerMessage::Host(
            answer @ (HostMessage::Present { .. } | HostMessage::Removed | HostMessage::Deleted),
        ) = message
        {
            return own_key.into_iter().for_each(|key| self.answer_arrived(key, from, answer));
        }
        if route.from_generation == 0 {
            return;
        }
        if let Some(verdict) = self.verdict(to.group, key, from, &message) {
            return self.answer(host, route, verdict);
        }
        match (message, own_key) {
            (PeerMessage::Host(HostMessage::Probe), _) => {
                if let Some(running) = key.and_then(|key| self.table[key].running()) {
                    let applied = running.member.applied_state().applied.index;
                    self.answer(host, route, HostMessage::Present { applied });
                }
            }
            (PeerMessage::Host(HostMessage::Unknown), Some(key)) => self.offer_creation(key, from),
            (PeerMessage::Host(HostMessage::Create { term, split }), None) => {
                self.creation_requested(to, from, term, split);
            }
            (PeerMessage::Host(_), _) => {}
            (message, Some(key)) => self.deliver(key, from, message, io),
            (message, None) => {
                if expects_member(&message) && self.is_unknown(to) {
                    self.answer(host, route, HostMessage::Unknown);
                }
            }
        }
    }

    /// The answer for a sender that is no member any more (invariant 2).
    fn verdict(
        &self,
        group: GroupId,
        key: Option<Key>,
        from: NodeId,
        message: &PeerMessage,
    ) -> Option<HostMessage> {
        let Some(slot) = key.map(|key| &self.table[key]) else {
            return self.tombstones.get(&group)?.is_deleted.then_some(HostMessage::Deleted);
        };
        let Some(running) = slot.running() else {
            return slot.leaving()?.then_some(HostMessage::Deleted);
        };
        // A removed member stays a peer for a moment, in which a former leader hands over.
        let is_probe = matches!(message, PeerMessage::Host(HostMessage::Probe));
        if !is_probe && slot.peers.contains(&from) {
            return None;
        }
        running.member.applied_state().membership.has_removed(from).then_some(HostMessage::Removed)
    }

    /// Whether this member has never been here, as far as the host knows, and no later one either.
    pub(super) fn is_unknown(&self, place: Place) -> bool {
        let is_earlier = |known: Place| generation_of(known.member) < generation_of(place.member);
        let tombstone = self.tombstones.get(&place.group);
        generation_of(place.member) > 0
            && self.table.find(place.group).is_none_or(|slot| is_earlier(slot.place))
            && tombstone.is_none_or(|it| !it.is_deleted && is_earlier(it.place))
    }

    fn answer(&mut self, host: NodeId, route: Route, answer: HostMessage) {
        self.out.tell_host(host, route.reversed(), answer);
    }

    /// Tells a host to create the member `missing`, if the applied membership lists it.
    fn offer_creation(&mut self, key: Key, missing: NodeId) {
        let slot = &self.table[key];
        let Some(running) = slot.running() else { return };
        if running.member.applied_state().membership.lists(missing) {
            let term = running.member.raft().term();
            let split = running.member.pending_origin().map(|(old, index)| (old.0, index));
            self.out.tell(slot.place, missing, HostMessage::Create { term, split });
        }
    }

    fn answer_arrived(&mut self, key: Key, from: NodeId, answer: HostMessage) {
        let HostMessage::Present { applied } = answer else {
            let is_deleted = answer == HostMessage::Deleted;
            return self.close_member(key, AfterClosing::Remove { is_deleted });
        };
        self.old_peer_applied(key, applied);
        // A member that has just opened says so. Its leader then need not wait for a heartbeat.
        let slot = &self.table[key];
        if slot.running().is_some_and(|running| running.leads) && slot.peers.contains(&from) {
            self.push(key, Event::ConnectionUp(from));
        }
    }

    /// Gives a message to its member, on the fast path if possible.
    pub(super) fn deliver(
        &mut self,
        key: Key,
        from: NodeId,
        message: PeerMessage,
        io: &mut dyn HostIo,
    ) {
        let (slot, now_us) = (&mut self.table[key], self.now.monotonic_us);
        if let PeerMessage::Raft(Message::Heartbeat(_)) | PeerMessage::Append { .. } = message {
            (slot.contact, slot.led_us) = (Some(from), now_us);
        }
        let running = match &mut slot.life {
            Life::Running(running) => running,
            Life::Opening(opening) if opening.messages.len() < KEPT_MESSAGES_MAX => {
                return opening.messages.push((from, message));
            }
            _ => return,
        };
        // The transport checks this for the root group only, since it knows no other term.
        if message.term() > running.member.raft().accepted_term_max() {
            self.shared.dropped_messages.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(group = %slot.place.group, "dropped a message with too high a term");
            return;
        }
        if let PeerMessage::Raft(Message::TimeoutNow(_)) = message {
            running.transferred_us = Some(now_us);
        }
        match message {
            PeerMessage::Raft(beat @ (Message::Heartbeat(_) | Message::HeartbeatResponse(_)))
                if self.may_step_quietly(key) =>
            {
                self.step_quietly(key, Some((from, beat)), io);
            }
            message => self.push(key, Event::Received { from, message }),
        }
    }
}

/// Whether the sender takes the receiver for a member of its group, and keeps trying to reach it.
fn expects_member(message: &PeerMessage) -> bool {
    matches!(
        message,
        PeerMessage::Append { .. }
            | PeerMessage::Raft(
                Message::Heartbeat(_) | Message::VoteRequest(_) | Message::PreVoteRequest(_)
            )
    )
}
