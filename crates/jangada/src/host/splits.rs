//! Connects the two groups of a split on one host.
//!
//! A member of the old group that has applied a split entry waits until the new group is
//! *established*: that group has committed an entry, so a quorum holds its half of the state. The
//! host creates the new group's member, carries the snapshot that seeds it, and ends the wait. The
//! two members may be on different event threads, so all of that is done with notes. The waiting
//! side repeats its note in each heartbeat interval, and so nothing needs to survive a crash.
//!
//! The wait ends once any of these is known, each of which needs a commit in the new group:
//!
//! - its member here has committed an entry after the split;
//! - it has removed its member here, or was deleted;
//! - a peer in the old group has applied an entry after the split.
//!
//! A host whose log may have lost members starts each new member as recovering, because that member
//! may have voted before. If a majority of a group's hosts had once lost something, no later split
//! could then elect a leader. But the old member can show that the new one never existed: if it has
//! recovered since the loss, and its log then ended before the split entry, the split came later.

use jangada_net::{PeerMessage, SnapshotMessage};
use jangada_raft::Index;

use super::lifecycle::Creation;
use super::mailbox::Note;
use super::members::Members;
use super::table::{Key, Life};
use crate::member::{AwaitedSplit, Event, GroupEvent, GroupId, Place};

/// What the new group's member knows about the old group's member on this host.
#[derive(Clone, Copy, Debug)]
pub(super) struct Parent {
    group: GroupId,
    /// The index of the split entry, while the old member waits.
    awaited: Option<Index>,
    /// Whether the new member was told to campaign soon.
    is_hurried: bool,
}

/// What the threads of the two groups tell one another.
pub(super) enum SplitNote {
    /// To the new group: the member of the group `old` waits for it.
    Awaited { old: GroupId, split: AwaitedSplit, creation: Creation },
    /// To the old group: a peer asks for the new member. Can it have existed before?
    Inquiry { old: GroupId, index: Index, creation: Creation },
    /// To the new group: the answer.
    Create(Creation),
    /// To the new group: an offer or a chunk of the seed.
    Seed { old: GroupId, new: Place, message: SnapshotMessage },
}

/// The side of the old group.
impl Members {
    pub(super) fn awaited_split_changed(&mut self, key: Key) {
        self.splitting.remove(&key);
        if self.announce_wait(key) {
            self.splitting.insert(key);
        }
    }

    /// Repeats the note of each waiting member, and asks its peers how far they have applied.
    pub(super) fn pursue_splits(&mut self) {
        for key in self.splitting.clone() {
            self.announce_wait(key);
            self.probe(key);
        }
    }

    /// Tells the new group that this member waits for it. Returns whether it does.
    fn announce_wait(&mut self, key: Key) -> bool {
        let slot = &self.table[key];
        let Some(split) = slot.running().and_then(|running| running.awaited_split) else {
            return false;
        };
        let creation = Creation {
            place: Place { group: split.new_group, ..slot.place },
            term: split.term,
            contact: None,
            is_new_as_of: self.vouch(key, split.index),
        };
        let note = SplitNote::Awaited { old: slot.place.group, split, creation };
        self.post_split(split.new_group, note);
        true
    }

    /// If the old member shows that a split at `index` came after all that the disk has lost: the
    /// rollbacks that it knows of. A later one, which it has not seen yet, voids its word.
    fn vouch(&self, key: Key, index: Index) -> Option<u32> {
        let running = self.table[key].running()?;
        running.member.is_intact_since(index).then_some(running.rollbacks_seen)
    }

    /// Ends the member's wait if a peer has applied an entry after the split.
    pub(super) fn old_peer_applied(&mut self, key: Key, applied: Index) {
        let awaited = self.table[key].running().and_then(|running| running.awaited_split);
        if let Some(split) = awaited.filter(|split| applied > split.index) {
            self.push(key, Event::Group(GroupEvent::SplitEstablished(split.new_group)));
        }
    }

    /// Takes a message that a member has addressed to its own ID to the other group. A member can
    /// be on both sides at once, of two splits, so the kind of the message decides.
    pub(super) fn pass_on_seed(&mut self, key: Key, message: SnapshotMessage) {
        let slot = &self.table[key];
        let (Some(running), Place { group, member }) = (slot.running(), slot.place) else { return };
        if let SnapshotMessage::Offer { .. } | SnapshotMessage::Chunk(_) = message {
            let Some(split) = running.member.applied_state().last_split() else { return };
            let new = Place { group: GroupId(split.new_group), member };
            self.post_split(new.group, SplitNote::Seed { old: group, new, message });
        } else if let Some(parent) = slot.parent {
            let event = Event::Received { from: member, message: PeerMessage::Snapshot(message) };
            self.out.post_event(Place { group: parent.group, member }, event);
        }
    }

    pub(super) fn split_note(&mut self, note: SplitNote) {
        match note {
            SplitNote::Awaited { old, split, creation } => self.awaited(old, split, creation),
            SplitNote::Inquiry { old, index, creation } => {
                let key = self.table.key_at(Place { group: old, ..creation.place });
                let is_new_as_of = key.and_then(|key| self.vouch(key, index));
                let answer = SplitNote::Create(Creation { is_new_as_of, ..creation });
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

    fn awaited(&mut self, old: GroupId, split: AwaitedSplit, creation: Creation) {
        let place = creation.place;
        self.create(creation);
        let Some(key) = self.table.key_at(place) else {
            // The member is not unknown either, so it has a tombstone or a successor.
            if !self.is_unknown(place) {
                self.report_established(old, place);
            }
            return;
        };
        let parent = self.parent(key, old);
        parent.awaited = Some(split.index);
        if split.leads && !std::mem::replace(&mut parent.is_hurried, true) {
            let event = Event::Group(GroupEvent::CampaignSoon);
            match &mut self.table[key].life {
                Life::Opening(opening) => opening.events.push(event),
                _ => self.push(key, event),
            }
        }
        self.report_if_established(key);
    }

    fn parent(&mut self, key: Key, old: GroupId) -> &mut Parent {
        let parent = Parent { group: old, awaited: None, is_hurried: false };
        self.table[key].parent.get_or_insert(parent)
    }

    /// Has the old member repeat its offer at once, which was dropped while this member opened.
    pub(super) fn new_member_started(&mut self, key: Key) {
        let slot = &self.table[key];
        if let Some(parent) = slot.parent {
            let old = Place { group: parent.group, ..slot.place };
            self.out.post_event(old, Event::SnapshotsLost(old.member));
        }
    }

    pub(super) fn report_if_established(&mut self, key: Key) {
        let slot = &mut self.table[key];
        let (Life::Running(running), Some(parent)) = (&slot.life, &mut slot.parent) else { return };
        if parent.awaited.take_if(|index| running.member.raft().commit_index() > *index).is_some() {
            let (old, place) = (parent.group, slot.place);
            self.report_established(old, place);
        }
    }

    fn report_established(&mut self, old: GroupId, new: Place) {
        let event = Event::Group(GroupEvent::SplitEstablished(new.group));
        self.out.post_event(Place { group: old, ..new }, event);
    }
}
