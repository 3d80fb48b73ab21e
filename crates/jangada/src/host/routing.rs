//! Delivers each message to its member, and answers on behalf of members that are not on this host.
//!
//! A message names a group, and the generations of its sender and its receiver. If the host lacks
//! the receiver, the group may have just added that member, or may have removed it long ago. A Raft
//! message does not tell which, because the message may be old, or may come from a leader whose
//! configuration will never be committed. So the host never creates a member for a Raft message. It
//! answers [`HostMessage::Unknown`], and the sender's host asks for the creation only if the
//! sender's applied membership lists the missing member.
//!
//! For example, the group G is led from host 1, and adds a member of generation 3 on host 4:
//!
//! ```text
//! host 1 -> host 4   Heartbeat   Host 4 has neither a member nor a tombstone of G.
//! host 4 -> host 1   Unknown     Host 1 finds the member in its applied membership.
//! host 1 -> host 4   Create      Host 4 opens an empty member of generation 3.
//! host 4 -> host 1   Present     The member runs, and the leader begins to catch it up.
//! ```
//!
//! If host 1 has not applied the new configuration yet, it ignores `Unknown`, and its next
//! heartbeat starts the exchange again.
//!
//! A host handles a message for the generation `g` by the first row that applies:
//!
//! | the host has | the host |
//! |---|---|
//! | the tombstone of a deleted group | answers `Deleted` |
//! | a member whose membership has removed the sender | answers `Removed` |
//! | the member `g` | delivers it; keeps a few while `g` opens; drops it if `g` has stopped |
//! | a later member, or a tombstone of `g` or later | drops the message |
//! | anything else | answers `Unknown`, or creates the member if the message is `Create` |
//!
//! Invariants:
//! 1. A member receives only messages for its own generation, from hosts whose incarnation ID the
//!    root member has durably recorded.
//! 2. `Removed` and `Deleted` are based on committed entries or on `force_delete`, so a single such
//!    answer is enough to remove a member. But a forced member outlasts a removal by the history
//!    that it has given up.

use std::sync::atomic::Ordering;

use jangada_net::{HostMessage, PeerMessage, Route};
use jangada_raft::{Message, NodeId};

use super::contract::HostIo;
use super::mailbox::Note;
use super::members::Members;
use super::output::Envelope;
use super::table::{AfterClosing, Key, Stage};
use crate::member::{Event, GroupId, HOST_ID_MAX, Place, generation_of, member_id};

/// Limits the messages that the host keeps for a member while the member opens. Keeping the first
/// few saves an election or a heartbeat interval, and Raft repeats any that are dropped.
const KEPT_MESSAGES_MAX: usize = 8;

impl Members {
    /// On the first thread: checks the sender of a message (invariant 1), and passes the message to
    /// the thread of its group.
    pub(super) fn received(&mut self, envelope: Envelope, io: &mut dyn HostIo) {
        let is_trusted = self.trusted.binary_search_by_key(&envelope.host, |known| known.0).is_ok();
        if !is_trusted || envelope.host > HOST_ID_MAX {
            return;
        }
        self.ping_results.count_traffic(envelope.host, &envelope.message);
        match self.shared.mailbox.thread_of(GroupId(envelope.route.group)) {
            0 => self.route(envelope, io),
            thread => self.out.post_to(thread, Note::Arrived(envelope)),
        }
    }

    /// Handles a message for a group of this thread, following the table in the module's comment.
    pub(super) fn route(&mut self, envelope: Envelope, io: &mut dyn HostIo) {
        let Envelope { host, route, message } = envelope;
        let member = member_id(route.to_generation, self.shared.host_id());
        let to = Place { group: GroupId(route.group), member };
        let from = member_id(route.from_generation, host);
        let key = self.table.key_of(to.group);
        let own_key = key.filter(|key| self.table[*key].place == to);
        // `Present`, `Removed` and `Deleted` are answers. The host never replies to them, because
        // two hosts could then exchange answers for ever.
        if let PeerMessage::Host(
            answer @ (HostMessage::Present { .. }
            | HostMessage::Removed { .. }
            | HostMessage::Deleted),
        ) = message
        {
            return own_key.into_iter().for_each(|key| self.answer_arrived(key, from, answer));
        }
        // Generations start at 1, so no hosted member has sent this message.
        if route.from_generation == 0 {
            return;
        }
        if let Some(answer) = self.removal_answer(to.group, key, from, &message) {
            return self.answer(host, route, answer);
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
            (PeerMessage::Host(HostMessage::Troubled { member, trouble }), Some(key)) => {
                self.trouble_reported(key, from, member, trouble);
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

    /// Returns `Deleted` if the group was deleted, or `Removed` if the group has removed the sender
    /// `from` (invariant 2). Returns `None` if the host knows of neither.
    fn removal_answer(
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
        // A removed member stays in `peers` for a moment, so that a removed leader can hand over
        // its leadership. Its messages are still delivered during that time, except for probes.
        let is_probe = matches!(message, PeerMessage::Host(HostMessage::Probe));
        if !is_probe && slot.peers.contains(&from) {
            return None;
        }
        let state = running.member.applied_state();
        let removed = HostMessage::Removed { term: state.applied.term };
        state.membership.has_removed(from).then_some(removed)
    }

    /// Whether the member at `place` would be new to this host: the host has no member or tombstone
    /// of the same or a later generation, and does not know the group as deleted.
    pub(super) fn is_unknown(&self, place: Place) -> bool {
        let is_earlier = |known: Place| generation_of(known.member) < generation_of(place.member);
        let tombstone = self.tombstones.get(&place.group);
        generation_of(place.member) > 0
            && self.table.find(place.group).is_none_or(|slot| is_earlier(slot.place))
            && tombstone.is_none_or(|removed| !removed.is_deleted && is_earlier(removed.place))
    }

    fn answer(&mut self, host: NodeId, route: Route, answer: HostMessage) {
        self.out.tell_host(host, route.reversed(), answer);
    }

    /// Handles [`HostMessage::Unknown`]: asks the peer's host to create the member `missing`,
    /// provided that the applied membership of the member at `key` lists it.
    fn offer_creation(&mut self, key: Key, missing: NodeId) {
        let slot = &self.table[key];
        let Some(running) = slot.running() else { return };
        if running.member.applied_state().membership.lists(missing) {
            let term = running.member.raft().term();
            let split = running.member.pending_origin().map(|(old, index)| (old.0, index));
            self.out.tell(slot.place, missing, HostMessage::Create { term, split });
        }
    }

    /// Handles an answer to the member at `key`. `Removed` and `Deleted` remove the member, and
    /// `Present` says how far the peer `from` has applied.
    fn answer_arrived(&mut self, key: Key, from: NodeId, answer: HostMessage) {
        let applied = match answer {
            HostMessage::Present { applied } => applied,
            HostMessage::Removed { term } => return self.removed_in(key, term),
            _ => return self.close_member(key, AfterClosing::Remove { is_deleted: true }),
        };
        self.old_peer_applied(key, from, applied);
        let slot = &self.table[key];
        // A newly created member sends `Present` as soon as it runs. `ConnectionUp` makes the
        // leader contact that member at once, instead of at the next heartbeat.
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
        let slot = &mut self.table[key];
        let now_us = self.now.monotonic_us;
        if let PeerMessage::Raft(Message::Heartbeat(_)) | PeerMessage::Append { .. } = message {
            slot.contact = Some(from);
            slot.leader_seen_us = now_us;
        }
        let running = match &mut slot.stage {
            Stage::Running(running) => running,
            Stage::Opening(opening) if opening.messages.len() < KEPT_MESSAGES_MAX => {
                return opening.messages.push((from, message));
            }
            _ => return,
        };
        // The transport rejects excessive terms only for the root group, because it does not know
        // the terms of the hosted groups.
        if message.term() > running.member.raft().accepted_term_max() {
            self.shared.dropped_messages.fetch_add(1, Ordering::Relaxed);
            tracing::debug!(group = %slot.place.group, "dropped a message with too high a term");
            return;
        }
        if let PeerMessage::Raft(Message::TimeoutNow(_)) = message {
            running.transferred_us = Some(now_us);
        }
        match message {
            PeerMessage::Raft(
                heartbeat @ (Message::Heartbeat(_) | Message::HeartbeatResponse(_)),
            ) if self.may_step_quietly(key) => {
                self.step_quietly(key, Some((from, heartbeat)), io);
            }
            message => self.push(key, Event::Received { from, message }),
        }
    }
}

/// Whether the sender of this message regards the receiver as a member of its group, and will keep
/// trying to reach it. Only such messages are answered with `Unknown`.
fn expects_member(message: &PeerMessage) -> bool {
    matches!(
        message,
        PeerMessage::Append { .. }
            | PeerMessage::Raft(
                Message::Heartbeat(_) | Message::VoteRequest(_) | Message::PreVoteRequest(_)
            )
    )
}
