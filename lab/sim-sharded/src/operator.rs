//! An operator who never leaves the groups alone.
//!
//! The balancer comes to rest after a while, and never begins two actions on one range. So this
//! operator moves members away and back, splits ranges during their moves, dismisses a host, and
//! gives up creations. Any operation may fail; the checks say what must hold all the same.

use std::fmt::Debug;
use std::time::Duration;

use jangada::{GroupError, GroupId, GroupState, GroupStatus, NodeId, ResponseFuture};
use jangada_shards::driver::RangeCommand;
use jangada_shards::{Key, Span};

use crate::departures::Departure;
use crate::executor::OUTSIDE;
use crate::journal::Subject;
use crate::world::{Event, World};

/// The time between two operations.
const PAUSE_US: (u64, u64) = (100_000, 1_200_000);

/// How long after the beginning of a move its range is split: from before the first change of the
/// configuration to after the last.
const SPLIT_AFTER_US: (u64, u64) = (0, 40_000);

/// How long after an operation a loss strikes.
const LOSS_AFTER_US: (u64, u64) = (0, 20_000);

/// The name of a shard whose creations are given up, after up to this many milliseconds.
pub(crate) const ABANDONED: &str = "abandoned";
const ABANDON_MS_MAX: u64 = 40;

/// The number of hosts of each group.
pub(crate) const REPLICAS: usize = 3;

impl World {
    pub(crate) fn operate(&mut self) {
        if self.is_calm {
            return;
        }
        let pause_us = self.load.between(PAUSE_US.0, PAUSE_US.1);
        self.queue.push(self.now_us() + pause_us, Event::Operate);
        let host = NodeId(self.load.between(1, self.setup.hosts));
        let Some(process) = &self.servers[host].process else { return };
        let (mut ranges, directory) = (process.groups.list(), process.router.directory());
        ranges.retain(|range| {
            range.state == GroupState::Running
                && !self.checker.is_suspended(range.id)
                && range.hosts.len() == REPLICAS
                && directory.ranges.contains_key(&range.id)
        });
        let kind = self.load.below(10);
        if kind == 0 {
            return match self.load.below(4) {
                0 => self.dismiss(host),
                _ => self.abandon_creation(),
            };
        }
        if ranges.is_empty() {
            return;
        }
        let range = self.load.pick(&ranges).clone();
        // A loss is hardest to recover from while one of the ranges changes.
        if self.load.below(self.setup.departure.one_in()) == 0 {
            self.schedule(LOSS_AFTER_US, Event::Lose(range.hosts.clone()));
        }
        match kind {
            1 => self.transfer(host, &range),
            2..=4 => self.move_member(host, &range),
            5 | 6 => self.split_anywhere(host, range.id),
            7 => {
                self.split_anywhere(host, range.id);
                self.move_member(host, &range);
            }
            _ => {
                self.move_member(host, &range);
                self.schedule(SPLIT_AFTER_US, Event::Split { host, group: range.id });
            }
        }
    }

    /// Splits a range within its keys, or at its end. The new side is then empty, and its agent
    /// deletes it, possibly before a slow host has applied the split. That keeps splits coming
    /// without adding ranges.
    pub(crate) fn split_anywhere(&mut self, host: NodeId, group: GroupId) {
        let Some(process) = &self.servers[host].process else { return };
        // An agent never splits a suspended range, so this operator must not either. After a loss,
        // a range without a leader may be just about to be suspended.
        let is_led = process.groups.status(group).is_ok_and(|status| status.leader.is_some());
        if !self.checker.lost.is_empty() && (!is_led || self.checker.is_suspended(group)) {
            return;
        }
        let directory = process.router.directory();
        let Some(entry) = directory.ranges.get(&group) else { return };
        let span = &entry.range.header.span;
        let keys = self.model.operations().map(|(_, operation)| &operation.key);
        let keys: Vec<&Key> = keys.filter(|key| **key > span.start && span.contains(key)).collect();
        let at = match (self.load.below(3), &span.end) {
            (1.., Some(end)) => end.clone(),
            _ if keys.is_empty() => return,
            _ => (*self.load.pick(&keys)).clone(),
        };
        let [left, right] = Span::sides_of(&at).map(RangeCommand::Narrow);
        let split = process.groups.split(group, left, right);
        self.follow((host, group).into(), format!("split at {at:?}"), split, |_, _| {});
    }

    /// Replaces one host of a range by another. Half of the moves are undone at once, so that a new
    /// member arrives where the old one may not be gone yet.
    fn move_member(&mut self, host: NodeId, range: &GroupStatus) {
        let (group, former) = (range.id, range.hosts.clone());
        let mut others = self.servers.ids();
        others.retain(|other| !former.contains(other));
        if others.is_empty() {
            return;
        }
        let (mut hosts, leaves) = (former.clone(), self.load.below(REPLICAS as u64) as usize);
        hosts[leaves] = *self.load.pick(&others);
        let (stays, returns) = (hosts[(leaves + 1) % REPLICAS], self.load.below(2) == 0);
        self.set_hosts(host, group, &hosts, move |world| {
            if returns && !world.is_calm {
                world.set_hosts(stays, group, &former, |_| {});
            }
        });
    }

    fn set_hosts(
        &mut self,
        host: NodeId,
        group: GroupId,
        hosts: &[NodeId],
        then: impl FnOnce(&mut World) + 'static,
    ) {
        // The guide to groups forbids a move to a host that is being removed. The shard directory
        // has not planned this move, so the host's drain could not wait for it.
        let has_leaving_host = hosts.iter().any(|host| self.leaving.contains(host));
        if has_leaving_host && self.setup.departure == Departure::Removal {
            return;
        }

        let Some(process) = &self.servers[host].process else { return };
        let (what, moved) = (format!("move to {hosts:?}"), process.groups.set_hosts(group, hosts));
        self.follow((host, group).into(), what, moved, |world, ()| then(world));
    }

    fn transfer(&mut self, host: NodeId, range: &GroupStatus) {
        let to = *self.load.pick(&range.hosts);
        let transfer = self.servers[host].running().groups.transfer_leadership(range.id, to);
        self.follow((host, range.id).into(), format!("transfer to {to}"), transfer, |world, ()| {
            world.journal.count("transfers by the operator");
        });
    }

    /// Gives a creation too little time. If the shard exists all the same, it is deleted.
    fn abandon_creation(&mut self) {
        let client = self.any_client();
        let hasty = client.with_timeout(Duration::from_millis(self.load.below(ABANDON_MS_MAX)));
        let creating = async move {
            hasty.create(ABANDONED).await?;
            client.delete(ABANDONED).await
        };
        self.spawn(OUTSIDE, creating, |world, result| {
            world.journal.add("creations and deletions given up", result.is_err().into());
        });
    }

    /// Notes an operation and its result, and calls `then` if it succeeds.
    fn follow<T: Debug + Send + 'static>(
        &mut self,
        subject: Subject,
        what: String,
        operation: ResponseFuture<Result<T, GroupError>>,
        then: impl FnOnce(&mut World, T) + 'static,
    ) {
        self.journal.note(subject, format_args!("is asked to {what}"));
        let host = subject.host.expect("an operation is given to a host");
        self.spawn(host, operation, move |world, result| {
            world.journal.note(subject, format_args!("was asked to {what}: {result:x?}"));
            match result {
                Ok(output) => then(world, output),
                Err(_) => world.journal.count("operations that failed"),
            }
        });
    }
}
