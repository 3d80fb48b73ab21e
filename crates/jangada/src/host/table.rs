//! The hosted members of one event thread, and what the host keeps about each.
//!
//! Every message needs a lookup by group, so the index is a hash table. Nothing iterates over it,
//! because its order would make a simulation unrepeatable: the slots are in a vector.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;
use std::task::Waker;

use jangada_net::PeerMessage;
use jangada_raft::NodeId;

use super::erased::{AnyHandle, HostedMember};
use super::factory::OpenedMachine;
use super::jobs::Lease;
use super::shared::MemberState;
use super::splits::Parent;
use crate::log::requests::Origin;
use crate::machine::saved::jobs::StateJob;
use crate::member::{AwaitedSplit, Event, GroupId, Place};

/// The position of a slot. It may be reused once the slot is gone.
pub(super) type Key = usize;

/// A hosted member, from its opening until its tombstone is durable.
pub(super) struct Slot {
    pub(super) place: Place,
    pub(super) life: Life,
    /// The IDs of its peers, as it last reported them.
    pub(super) peers: Vec<NodeId>,
    /// The member that last sent a heartbeat or entries, or that has had this one created. An empty
    /// member knows no other.
    pub(super) contact: Option<NodeId>,
    /// When it last led, or heard from a leader, in monotonic microseconds.
    pub(super) led_us: u64,
    /// Set if a member on this host waits for this one's group, or has sent it a seed.
    pub(super) parent: Option<Parent>,
}

/// The stage of a member's life: see `lifecycle`.
pub(super) enum Life {
    Opening(Box<Opening>),
    Running(Running),
    /// Its jobs are ending.
    Closing(AfterClosing),
    Failed(Arc<str>),
    /// The log is writing its tombstone.
    Removing {
        is_deleted: bool,
    },
}

/// A member that does not run yet.
pub(super) struct Opening {
    pub(super) lease: Arc<Lease>,
    pub(super) origin: Origin,
    /// The state machine, while the log is being opened.
    pub(super) machine: Option<Box<dyn OpenedMachine>>,
    /// Whether the log has responded. Its earlier events are for a predecessor in this place.
    pub(super) has_log: bool,
    /// The events for the first step.
    pub(super) events: Vec<Event>,
    /// The first messages, with their senders.
    pub(super) messages: Vec<(NodeId, PeerMessage)>,
}

/// A member that is being stepped.
pub(super) struct Running {
    pub(super) member: Box<dyn HostedMember>,
    pub(super) handle: Arc<dyn AnyHandle>,
    pub(super) lease: Arc<Lease>,
    /// What its handles wake.
    pub(super) waker: Waker,
    /// Whether its handles have something for it.
    pub(super) is_woken: bool,
    pub(super) leads: bool,
    pub(super) awaited_split: Option<AwaitedSplit>,
    /// The host's count of rollbacks at the member's last full step.
    pub(super) rollbacks_seen: u32,
    /// How many reviews have passed since that step.
    pub(super) idle_reviews: u8,
    /// When its leadership was last transferred, in monotonic microseconds.
    pub(super) transferred_us: Option<u64>,
    /// The jobs on saved states that wait for the running one; `None` if none runs.
    pub(super) state_jobs: Option<VecDeque<StateJob>>,
}

/// What follows once a member's jobs have ended.
pub(super) enum AfterClosing {
    Fail(Arc<str>),
    Remove { is_deleted: bool },
    Force,
}

impl Slot {
    pub(super) fn running(&self) -> Option<&Running> {
        match &self.life {
            Life::Running(running) => Some(running),
            _ => None,
        }
    }

    pub(super) fn running_mut(&mut self) -> Option<&mut Running> {
        match &mut self.life {
            Life::Running(running) => Some(running),
            _ => None,
        }
    }

    /// Whether the member is on its way out, and if so, whether that is because of a deletion.
    pub(super) fn leaving(&self) -> Option<bool> {
        match self.life {
            Life::Closing(AfterClosing::Remove { is_deleted }) | Life::Removing { is_deleted } => {
                Some(is_deleted)
            }
            _ => None,
        }
    }

    pub(super) fn state(&self) -> MemberState {
        match &self.life {
            Life::Opening(_) | Life::Closing(AfterClosing::Force) => MemberState::Opening,
            Life::Running(_) => MemberState::Running,
            Life::Failed(sentence) | Life::Closing(AfterClosing::Fail(sentence)) => {
                MemberState::Failed(sentence.clone())
            }
            Life::Closing(AfterClosing::Remove { .. }) | Life::Removing { .. } => {
                MemberState::Closing
            }
        }
    }
}

/// The slots, at most one for each group.
#[derive(Default)]
pub(super) struct Table {
    slots: Vec<Option<Slot>>,
    free: Vec<Key>,
    keys: HashMap<GroupId, Key, BuildHasherDefault<GroupHasher>>,
}

impl Table {
    pub(super) fn insert(&mut self, slot: Slot) -> Key {
        let key = self.free.pop().unwrap_or(self.slots.len());
        let earlier = self.keys.insert(slot.place.group, key);
        assert!(earlier.is_none(), "a host has one member of a group at most");
        if key == self.slots.len() {
            self.slots.push(None);
        }
        self.slots[key] = Some(slot);
        key
    }

    pub(super) fn remove(&mut self, key: Key) {
        let slot = self.slots[key].take().expect("the key belongs to a slot");
        self.keys.remove(&slot.place.group);
        self.free.push(key);
    }

    pub(super) fn key_of(&self, group: GroupId) -> Option<Key> {
        self.keys.get(&group).copied()
    }

    /// The key of exactly this member, and not of another generation.
    pub(super) fn key_at(&self, place: Place) -> Option<Key> {
        self.key_of(place.group).filter(|key| self[*key].place == place)
    }

    pub(super) fn find(&self, group: GroupId) -> Option<&Slot> {
        self.key_of(group).map(|key| &self[key])
    }

    pub(super) fn get_mut(&mut self, key: Key) -> Option<&mut Slot> {
        self.slots[key].as_mut()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Key, &Slot)> {
        self.slots.iter().enumerate().filter_map(|(key, slot)| Some((key, slot.as_ref()?)))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (Key, &mut Slot)> {
        self.slots.iter_mut().enumerate().filter_map(|(key, slot)| Some((key, slot.as_mut()?)))
    }
}

impl std::ops::Index<Key> for Table {
    type Output = Slot;

    fn index(&self, key: Key) -> &Slot {
        self.slots[key].as_ref().expect("the key belongs to a slot")
    }
}

impl std::ops::IndexMut<Key> for Table {
    fn index_mut(&mut self, key: Key) -> &mut Slot {
        self.slots[key].as_mut().expect("the key belongs to a slot")
    }
}

/// Group IDs are random already. They are only folded, because those of one thread share their
/// remainder.
#[derive(Default)]
struct GroupHasher(u64);

impl Hasher for GroupHasher {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    fn write_u64(&mut self, word: u64) {
        self.0 = crate::machine::applied_state::mix(self.0, word);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
