//! Makes a new shard directory after a forced recovery of the root group, which holds that
//! directory. The result is a pure function of what the remaining hosts know.
//!
//! Hosts delete the groups that the directory does not list. But a forced root group may lack the
//! last creations, and it applies entries that the lost hosts had overwritten, such as a deletion
//! that never took place. So its own state is of no use. The new directory begins as the newest
//! *valid* copy that any remaining host has, in which everything is true, and adopts the shards
//! that this copy lacks.
//!
//! For example, the hosts 1 and 2 create "acme" on the hosts 1, 3 and 4, and a client writes to it.
//! They are lost before another host has applied that creation:
//!
//! ```text
//! the newest copy     has no "acme", and has not given out its ID
//! hosts 3 and 4       have a published range of "acme"
//! the new directory   lists "acme" with that range, and gives out only higher IDs
//! ```
//!
//! A group that was never [published](crate::range) has served nobody, so a shard without a
//! published range is the remains of a creation. The new halves of splits need no adoption, because
//! their leaders report them as usual.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use jangada::NodeId;

use crate::directory::{Descriptor, Directory, HostEntry, HostReport, ShardEntry};
use crate::range::{Header, ShardId};

/// Returns the directory for `history`. `copy` is the newest valid one, `hosts` are all that
/// remain, and `ranges` are all groups that have a leader on them.
pub(crate) fn adopt(
    mut copy: Directory,
    history: u64,
    hosts: BTreeMap<NodeId, HostReport>,
    ranges: Vec<Descriptor>,
) -> Directory {
    let mut missed: BTreeMap<ShardId, Vec<Descriptor>> = BTreeMap::new();
    for range in ranges {
        copy.raise_epoch(range.header.epoch);
        if is_missed(&copy, &range) {
            missed.entry(range.header.shard).or_default().push(range);
        }
    }

    // IDs rise, so of two shards with one name, the later one replaces the one that was deleted.
    for ranges in missed.into_values() {
        adopt_shard(&mut copy, ranges);
    }

    // Only the remaining hosts are listed, each as if it had just reported.
    let mut remaining = BTreeMap::new();
    for (id, report) in hosts {
        let is_draining = copy.is_draining(id);
        remaining.insert(id, HostEntry { report, reported_in: copy.round, is_draining });
    }
    copy.hosts = remaining;

    // A planned split or move may involve a lost host, so the balancer plans anew.
    for entry in copy.ranges.values_mut() {
        entry.action = None;
    }

    copy.begin_history(history);
    copy
}

/// Whether a range belongs to a shard of which `copy` knows neither the creation nor the end.
fn is_missed(copy: &Directory, Descriptor { group, header, .. }: &Descriptor) -> bool {
    // The group is being restored, and still has the header of the group that was backed up.
    if !header.belongs_to(*group) {
        return false;
    }

    // The copy lists the shard already.
    if copy.shard_of(header).is_some() {
        return false;
    }

    // The copy may know that the group is left over, such as from a deleted shard.
    !copy.is_garbage(*group, Some(header))
}

/// Lists the shard to which `ranges` belong, unless its creation was never finished. There is at
/// least one range, and several may claim the same keys.
fn adopt_shard(directory: &mut Directory, mut ranges: Vec<Descriptor>) {
    // Of several ranges with the same first key, the directory keeps the one that is inserted
    // first. So published ranges come first, then those that are not suspended, and then those with
    // more replicas.
    ranges.sort_by_key(|Descriptor { header, hosts, group, .. }| {
        (!header.is_published, header.is_suspended, Reverse(hosts.len()), *group)
    });

    // If not even the first range is published, the shard has never served anybody.
    let Header { name, shard: id, is_published, .. } = ranges[0].header.clone();
    if !is_published {
        return;
    }

    // Only a deletion seals a range, so a deletion that has begun goes on.
    let is_deleting = ranges.iter().any(|range| range.header.is_sealed);
    let shard = ShardEntry { id, is_deleting, ranges: BTreeMap::new() };

    // An earlier shard with this name must have been deleted, or the name would not have been free.
    let earlier = directory.shards.insert(name.clone(), shard);
    if let Some(deleted) = earlier {
        directory.ranges.retain(|_, entry| entry.range.header.shard != deleted.id);
    }

    for range in ranges {
        if !is_spare(&range.header, &directory.shards[&name]) {
            directory.insert(range);
        }
    }
}

/// Whether a range is a spare one from a restore, given the ranges that `shard` lists so far.
///
/// A restore may have made several groups for the same keys, and published one of them. If that one
/// has split since, the others would serve the keys of its halves.
fn is_spare(header: &Header, shard: &ShardEntry) -> bool {
    if header.is_published {
        return false;
    }

    // A suspended range gives up the keys of other ranges when it resumes.
    if header.is_suspended {
        return false;
    }

    shard.ranges.keys().any(|first_key| header.span.has(first_key))
}

#[cfg(test)]
#[path = "adoption_tests.rs"]
mod tests;
