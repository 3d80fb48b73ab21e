//! The watchers of one stream, in groups that wait for the same revision.
//!
//! A group reads the history once for all its watchers. They are indexed by their keys, so that an
//! event is not compared with each of them.
//!
//! Invariant: each watcher is in exactly one group, and no group is empty.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::RangeBounds;

use super::interval_tree::{IntervalTrees, Slot};
use super::watched::Watched;

/// About what an entry takes in one of the B-trees here, whose nodes are half full.
const ENTRY_BYTES: usize = 40;

/// What the allocation for a watcher's keys takes beside them.
const KEY_OVERHEAD_BYTES: usize = 32;

/// What a watcher has asked for.
pub(super) struct Watcher {
    pub(super) id: i64,
    /// As in the request, so it may be 0.
    pub(super) start_revision: i64,
    /// The first revision whose events include the previous value; `i64::MAX` if it wants none.
    pub(super) prev_kv_from: i64,
    pub(super) fragments: bool,
    pub(super) no_put: bool,
    pub(super) no_delete: bool,
    /// `None` if it wants no periodic progress reports.
    pub(super) progress: Option<ProgressState>,
}

/// What a watcher has received since progress was last due.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ProgressState {
    Nothing,
    /// Nothing for a whole interval, so progress must be reported.
    Due,
    Events,
}

/// Watchers that wait for the same revision.
#[derive(Clone, Copy)]
pub(super) struct Group {
    /// Identifies the group, so that its watchers need not change when it advances.
    id: u64,
    root: Slot,
    len: u32,
}

impl Group {
    pub(super) fn len(self) -> usize {
        self.len as usize
    }
}

struct Member {
    watcher: Watcher,
    /// The ID of its group.
    group: u64,
}

/// All watchers of a stream. Each has a slot, which may be used again once it has ended.
#[derive(Default)]
pub(super) struct Watchers {
    trees: IntervalTrees<Member>,
    /// The slots, by the watchers' IDs.
    ids: BTreeMap<i64, Slot>,
    /// The groups, by the revision that they wait for.
    groups: BTreeMap<i64, Group>,
    /// The revision that each group waits for, by the group's ID.
    revisions: BTreeMap<u64, i64>,
    last_group_id: u64,
    /// How many watchers have each start revision.
    starts: BTreeMap<i64, u32>,
    /// The bytes of all keys and range ends.
    key_bytes: usize,
}

impl Watchers {
    pub(super) fn len(&self) -> usize {
        self.ids.len()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let entries = self.ids.len() + self.groups.len() + self.revisions.len() + self.starts.len();
        let keys = self.key_bytes + self.ids.len() * KEY_OVERHEAD_BYTES;
        self.trees.table_bytes() + entries * ENTRY_BYTES + keys
    }

    /// The length of all keys and range ends.
    pub(super) fn key_bytes(&self) -> usize {
        self.key_bytes
    }

    /// Adds a watcher that waits for the revision `next`.
    pub(super) fn add(&mut self, watched: Watched, watcher: Watcher, next: i64) {
        let id = watcher.id;
        self.key_bytes += watched.bytes();
        *self.starts.entry(watcher.start_revision).or_default() += 1;
        let slot = self.trees.add(watched, Member { watcher, group: 0 });
        self.ids.insert(id, slot);
        self.join(slot, next);
    }

    pub(super) fn remove(&mut self, slot: Slot) -> (Watched, Watcher) {
        self.leave(slot);
        let (watched, Member { watcher, .. }) = self.trees.remove(slot);
        self.ids.remove(&watcher.id);
        self.key_bytes -= watched.bytes();
        if let Entry::Occupied(mut count) = self.starts.entry(watcher.start_revision) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        if self.ids.is_empty() {
            *self = Watchers::default();
        }
        (watched, watcher)
    }

    pub(super) fn slot_of(&self, id: i64) -> Option<Slot> {
        self.ids.get(&id).copied()
    }

    /// The IDs from `from` on in ascending order, each with its slot.
    pub(super) fn ids_from(&self, from: i64) -> impl Iterator<Item = (i64, Slot)> {
        self.ids.range(from..).map(|(id, slot)| (*id, *slot))
    }

    pub(super) fn watched(&self, slot: Slot) -> &Watched {
        self.trees.watched(slot)
    }

    pub(super) fn get(&self, slot: Slot) -> &Watcher {
        &self.trees.value(slot).watcher
    }

    pub(super) fn get_mut(&mut self, slot: Slot) -> &mut Watcher {
        &mut self.trees.value_mut(slot).watcher
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Watcher> {
        self.trees.values_mut().map(|member| &mut member.watcher)
    }

    /// The highest start revision, unless there are no watchers.
    pub(super) fn latest_start(&self) -> Option<i64> {
        self.starts.last_key_value().map(|(start, _)| *start)
    }

    /// The group that waits for the revision `next`.
    pub(super) fn group(&self, next: i64) -> Option<Group> {
        self.groups.get(&next).copied()
    }

    /// The groups that wait for one of these revisions, each with its revision, in ascending order.
    pub(super) fn groups(
        &self,
        revisions: impl RangeBounds<i64>,
    ) -> impl DoubleEndedIterator<Item = (i64, Group)> {
        self.groups.range(revisions).map(|(next, group)| (*next, *group))
    }

    /// The lowest revision that a watcher waits for; `i64::MAX` without watchers.
    pub(super) fn oldest(&self) -> i64 {
        self.groups.first_key_value().map_or(i64::MAX, |(next, _)| *next)
    }

    pub(super) fn members(&self, group: Group) -> impl Iterator<Item = Slot> {
        self.trees.members(group.root)
    }

    /// Calls `hit` with each of the group's watchers of the key, for as long as it returns true.
    pub(super) fn find(
        &self,
        group: Group,
        key: &[u8],
        mut hit: impl FnMut(Slot, &Watcher) -> bool,
    ) {
        self.trees.find(group.root, key, &mut |slot, member: &Member| hit(slot, &member.watcher));
    }

    /// Lets the group at the revision `from` wait for `to`. If another group waits there, the
    /// smaller one joins the larger, so that a watcher changes groups only a few times.
    pub(super) fn advance(&mut self, from: i64, to: i64) {
        let mut group = self.groups.remove(&from).expect("group: the group exists");
        let mut smaller = self.groups.remove(&to);
        if let Some(other) = smaller.as_mut().filter(|other| other.len > group.len) {
            std::mem::swap(other, &mut group);
        }
        self.revisions.insert(group.id, to);
        self.groups.insert(to, group);
        if let Some(smaller) = smaller {
            self.revisions.remove(&smaller.id);
            for slot in self.members(smaller).collect::<Vec<_>>() {
                self.join(slot, to);
            }
        }
    }

    /// Lets one watcher wait for the revision `next` again.
    pub(super) fn rewind(&mut self, slot: Slot, next: i64) {
        self.leave(slot);
        self.join(slot, next);
    }

    fn join(&mut self, slot: Slot, next: i64) {
        let present = self.group(next);
        let root = self.trees.attach(present.map(|group| group.root), slot);
        let group = match present {
            Some(group) => Group { root, len: group.len + 1, ..group },
            None => {
                self.last_group_id += 1;
                self.revisions.insert(self.last_group_id, next);
                Group { id: self.last_group_id, root, len: 1 }
            }
        };
        self.trees.value_mut(slot).group = group.id;
        self.groups.insert(next, group);
    }

    fn leave(&mut self, slot: Slot) {
        let next = self.revisions[&self.trees.value(slot).group];
        let group = self.groups[&next];
        if let Some(root) = self.trees.detach(group.root, slot) {
            self.groups.insert(next, Group { root, len: group.len - 1, ..group });
        } else {
            self.groups.remove(&next);
            self.revisions.remove(&group.id);
        }
    }
}
