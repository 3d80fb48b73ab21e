//! Connects the members of a split's old and new group on one host.
//!
//! The old group must not drop the new group's half of the state until a quorum of the new group
//! holds that half. So a member of the old group that has applied a split entry waits until the new
//! group is *established*, which means that the new group has committed an entry. The host creates
//! the new group's member, passes it the *seed*, which is the old member's snapshot at the split
//! entry, and ends the wait.
//!
//! For example, the group A on the hosts 1, 2 and 3 splits off the group B at index 50. On each of
//! the three hosts:
//!
//! 1. A's member applies entry 50 and waits. The host creates an empty member of B, with the same
//!    member ID.
//! 2. A's member sends the seed to its own ID, and the host redirects it to B's member. The
//!    responses travel back the same way.
//! 3. B elects a leader, which commits entry 51. To save an election timeout, B's member campaigns
//!    early on the host that leads A.
//! 4. The host sees that B's commit index has passed 50, and tells A's member to continue.
//!
//! The two members may be on different event threads, so they communicate through notes. The old
//! member's thread repeats its note in each heartbeat interval, so the host need not store anything
//! to survive a crash.
//!
//! The wait ends once the host knows any of these facts, each of which implies a commit in the new
//! group:
//!
//! - the new group's member on this host has committed an entry after the split;
//! - the new group has removed its member on this host, or was deleted;
//! - a peer in the old group has applied an entry after the split. A peer that was removed before
//!   the split does not count: the leader may still send it entries, and it waits for nothing.
//!
//! # Splits after a loss
//!
//! A host whose log may have lost members starts each new member as recovering, because that member
//! may have existed and voted before. If a majority of a group's hosts had ever lost something, the
//! new group of a later split could then never elect a leader. But the old member can prove that
//! the new member never existed. Suppose that the disk of host 2 was rolled back, and that A's
//! member there finished its recovery when its log ended at index 40. The split at index 50 then
//! came after the loss, so B's member starts as an ordinary voter.

use jangada_net::{PeerMessage, SnapshotMessage};
use jangada_raft::{Index, NodeId};

use super::lifecycle::Creation;
use super::mailbox::Note;
use super::members::Members;
use super::table::{Key, Stage};
use crate::member::{AwaitedSplit, Event, GroupEvent, GroupId, Place};

/// The link from a member of a split's new group to the old group's member on this host.
#[derive(Clone, Copy, Debug)]
pub(super) struct Parent {
    /// The old group.
    group: GroupId,
    /// The index of the split entry, while the old member waits.
    awaited: Option<Index>,
    /// Whether the new member has received `CampaignSoon`, which is sent only once.
    is_told_to_campaign: bool,
}

/// A note between the event threads of a split's old and new group.
pub(super) enum SplitNote {
    /// To the new group: the member of the group `old` waits for the new group to be established.
    Awaited { old: GroupId, split: AwaitedSplit, creation: Creation },
    /// To the old group: a peer has asked this host to create the new group's member. The old
    /// member is to check whether that member can have existed before.
    Inquiry { old: GroupId, index: Index, creation: Creation },
    /// To the new group: the answer to an `Inquiry`.
    Create(Creation),
    /// To the new group: an offer or a chunk of the seed.
    Seed { old: GroupId, new: Place, message: SnapshotMessage },
}

/// The side of the old group.
impl Members {
    /// Updates the set of waiting members after a member has begun or ended its wait for a split.
    pub(super) fn awaited_split_changed(&mut self, key: Key) {
        self.splitting.remove(&key);
        if self.announce_wait(key) {
            self.splitting.insert(key);
        }
    }

    /// Repeats the note of each waiting member, and asks its peers how far they have applied.
    pub(super) fn retry_awaited_splits(&mut self) {
        for key in self.splitting.clone() {
            self.announce_wait(key);
            self.probe(key);
        }
    }

    /// Tells the new group's thread that the member at `key` waits for that group. Returns `false`,
    /// and posts nothing, if the member is not waiting.
    fn announce_wait(&mut self, key: Key) -> bool {
        let slot = &self.table[key];
        let Some(split) = slot.running().and_then(|running| running.awaited_split) else {
            return false;
        };
        let creation = Creation {
            place: Place { group: split.new_group, ..slot.place },
            term: split.term,
            contact: None,
            new_as_of_rollbacks: self.prove_member_is_new(key, split.index),
        };
        let note = SplitNote::Awaited { old: slot.place.group, split, creation };
        self.post_split(split.new_group, note);
        true
    }

    /// Checks whether the old member at `key` proves that the split at `index` came after every
    /// loss of the disk, so that the new member cannot have existed before.
    ///
    /// If so, returns the number of rollbacks that the old member has seen. The proof does not
    /// cover a later rollback, so `create` compares this number with the current count.
    fn prove_member_is_new(&self, key: Key, index: Index) -> Option<u32> {
        let running = self.table[key].running()?;
        running.member.is_intact_since(index).then_some(running.rollbacks_seen)
    }

    /// Ends the member's wait if `peer` has waited too, or has joined later, and is past the split.
    pub(super) fn old_peer_applied(&mut self, key: Key, peer: NodeId, applied: Index) {
        let Some(running) = self.table[key].running() else { return };
        if let Some(split) = running.awaited_split
            && applied > split.index
            && !running.member.applied_state().membership.has_removed(peer)
        {
            self.push(key, Event::Group(GroupEvent::SplitEstablished(split.new_group)));
        }
    }

    /// Redirects a snapshot message that a member has addressed to its own ID to the other group of
    /// the split. A member can be the new member of one split and the old member of the next at the
    /// same time, so the kind of the message decides: offers and chunks go to the new group, and
    /// all other messages go to the old group.
    pub(super) fn forward_seed(&mut self, key: Key, message: SnapshotMessage) {
        let slot = &self.table[key];
        let Some(running) = slot.running() else { return };
        let Place { group, member } = slot.place;
        if let SnapshotMessage::Offer { .. } | SnapshotMessage::Chunk(_) = message {
            let Some(split) = running.member.applied_state().last_split() else { return };
            let new = Place { group: GroupId(split.new_group), member };
            self.post_split(new.group, SplitNote::Seed { old: group, new, message });
        } else if let Some(parent) = slot.parent {
            let event = Event::Received { from: member, message: PeerMessage::Snapshot(message) };
            self.out.post_event(Place { group: parent.group, member }, event);
        }
    }

    /// Handles a note about a split, on the thread of the group to which the note is addressed.
    pub(super) fn split_note(&mut self, note: SplitNote) {
        match note {
            SplitNote::Awaited { old, split, creation } => self.awaited(old, split, creation),
            SplitNote::Inquiry { old, index, creation } => {
                let key = self.table.key_at(Place { group: old, ..creation.place });
                let new_as_of_rollbacks = key.and_then(|key| self.prove_member_is_new(key, index));
                let answer = SplitNote::Create(Creation { new_as_of_rollbacks, ..creation });
                self.post_split(creation.place.group, answer);
            }
            SplitNote::Create(creation) => self.create(creation),
            SplitNote::Seed { old, new, message } => {
                let Some(key) = self.table.key_at(new) else { return };
                self.parent(key, old);
                let message = PeerMessage::Snapshot(message);
                self.push(key, Event::Received { from: new.member, message });
            }
        }
    }

    fn post_split(&mut self, group: GroupId, note: SplitNote) {
        self.out.post(group, Note::Split(Box::new(note)));
    }
}

/// The side of the new group.
impl Members {
    /// Has the old group's member decide whether a member that a peer asks for must recover.
    pub(super) fn ask_old_member(&mut self, old: GroupId, index: Index, creation: Creation) {
        self.post_split(old, SplitNote::Inquiry { old, index, creation });
    }

    /// Handles [`SplitNote::Awaited`]: creates the new member if necessary, links it to the old
    /// member, and ends the old member's wait if the new group is established.
    fn awaited(&mut self, old: GroupId, split: AwaitedSplit, creation: Creation) {
        let place = creation.place;
        self.create(creation);
        let Some(key) = self.table.key_at(place) else {
            // The member has no slot. If it is still unknown, its creation must wait for the next
            // note. Otherwise it has a tombstone or a successor, so the new group has committed an
            // entry.
            if !self.is_unknown(place) {
                self.report_established(old, place);
            }
            return;
        };
        let parent = self.parent(key, old);
        parent.awaited = Some(split.index);
        if split.leads && !std::mem::replace(&mut parent.is_told_to_campaign, true) {
            let event = Event::Group(GroupEvent::CampaignSoon);
            match &mut self.table[key].stage {
                Stage::Opening(opening) => opening.events.push(event),
                _ => self.push(key, event),
            }
        }
        self.report_if_established(key);
    }

    /// Returns the member's link to the old group, and creates the link if there is none.
    fn parent(&mut self, key: Key, old: GroupId) -> &mut Parent {
        let parent = Parent { group: old, awaited: None, is_told_to_campaign: false };
        self.table[key].parent.get_or_insert(parent)
    }

    /// Makes the old member offer the seed again at once, because an offer that arrived while the
    /// new member was opening has been dropped.
    pub(super) fn new_member_started(&mut self, key: Key) {
        let slot = &self.table[key];
        if let Some(parent) = slot.parent {
            let old = Place { group: parent.group, ..slot.place };
            self.out.post_event(old, Event::SnapshotsLost(old.member));
        }
    }

    /// Ends the old member's wait if the new member at `key` has committed an entry after the
    /// split.
    pub(super) fn report_if_established(&mut self, key: Key) {
        let slot = &mut self.table[key];
        let Stage::Running(running) = &slot.stage else { return };
        let Some(parent) = &mut slot.parent else { return };
        if parent.awaited.take_if(|index| running.member.raft().commit_index() > *index).is_some() {
            let old = parent.group;
            let place = slot.place;
            self.report_established(old, place);
        }
    }

    fn report_established(&mut self, old: GroupId, new: Place) {
        let event = Event::Group(GroupEvent::SplitEstablished(new.group));
        self.out.post_event(Place { group: old, ..new }, event);
    }
}
