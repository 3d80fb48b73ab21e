//! Hosts that leave the cluster: one that is drained or removed, or several that are lost for good.
//!
//! The operator does what the guide says. After a loss, it forces the ranges, deletes the shards
//! that have lost keys, and removes the lost hosts. It repeats each call until that succeeds, while
//! the faults go on. The first host never leaves, so that every client knows one that stays.

use std::time::Duration;

use jangada::{GroupId, Index, NodeId};
use jangada_shards::{Client, Error, LostKeys};

use crate::executor::OUTSIDE;
use crate::journal::{Name, Subject};
use crate::machine::Observed;
use crate::model::{Existence, SHARDS};
use crate::process::Death;
use crate::world::{Event, World};

/// The host that never leaves.
pub(crate) const FIRST: NodeId = NodeId(1);

/// The pause before the operator repeats a call.
const PAUSE_US: (u64, u64) = (100_000, 500_000);

/// The timeouts of the operator's calls. With the first, it gives up in the middle of a recovery.
const TIMEOUTS_MS: [u64; 3] = [4_000, 30_000, 30_000];

/// How hosts leave in a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Departure {
    /// A host is drained, and stays in the cluster.
    Drain,
    /// A host is drained and removed, and stops by itself.
    Removal,
    /// Two hosts of one range are lost for good.
    Loss,
}

impl World {
    /// Begins to drain or to remove a host, unless this run has another departure.
    pub(crate) fn dismiss(&mut self, host: NodeId) {
        if self.setup.departure != Departure::Loss && self.leaving.is_empty() && host != FIRST {
            self.leaving = vec![host];
            self.follow_common_version();
            self.depart();
        }
    }

    /// Loses two of these hosts for good, if this run has a loss and the directory survives it.
    pub(crate) fn lose_two_of(&mut self, mut hosts: Vec<NodeId>) {
        hosts.retain(|host| *host != FIRST && !self.has_yet_to_join(*host));
        if hosts.len() > 2 {
            hosts.remove(self.load.below(hosts.len() as u64) as usize);
        }
        let is_due = self.setup.departure == Departure::Loss && self.leaving.is_empty();
        if is_due && !self.is_calm && hosts.len() == 2 && self.setup.directory_outlasts(&hosts) {
            self.lose(&hosts);
            self.depart();
        }
    }

    /// Ends these hosts for good.
    pub(crate) fn lose(&mut self, hosts: &[NodeId]) {
        self.journal.note(Subject::default(), format_args!("the hosts {hosts:?} are lost"));
        self.journal.add("hosts lost", hosts.len() as u64);
        self.leaving = hosts.to_vec();
        self.checker.lost = hosts.to_vec();
        self.follow_common_version();
        for host in hosts {
            let death = self.random_death();
            self.retire(*host, death);
        }
    }

    /// Ends a host's process, and never starts another.
    pub(crate) fn retire(&mut self, host: NodeId, death: Death) {
        self.servers[host].is_gone = true;
        self.end(host, death);
    }

    /// Whether the operator has set out to remove this host.
    pub(crate) fn is_to_be_removed(&self, host: NodeId) -> bool {
        self.setup.departure != Departure::Drain && self.leaving.contains(&host)
    }

    /// Makes the operator's calls once, and schedules a repetition unless all have succeeded.
    pub(crate) fn depart(&mut self) {
        self.is_departing = true;
        if self.setup.departure != Departure::Loss {
            return self.remove_leaving_hosts(true);
        }
        let (client, hosts, changes) =
            (self.operators_client(), self.leaving.clone(), self.changes);
        let forcing = async move { client.force_ranges(&hosts).await };
        self.spawn(OUTSIDE, forcing, move |world, forced| {
            world.journal.note(Subject::default(), format_args!("ranges are forced: {forced:?}"));
            let Ok(lost) = forced else { return world.repeat_departure(forced.err()) };
            for keys in &lost {
                let shard = SHARDS.iter().position(|name| *name == keys.shard);
                // A shard that has changed meanwhile is judged after the next call.
                let is_same = |shard: &usize| {
                    world.changes[*shard] == changes[*shard]
                        && world.model.existence(*shard) == Existence::Present
                };
                if let Some(shard) = shard.filter(is_same) {
                    world.check_loss(keys);
                    world.journal.count("shards that lost keys");
                    world.change_shard(shard, Existence::Absent);
                }
            }
            world.remove_leaving_hosts(lost.is_empty());
        });
    }

    /// `is_last` says that nothing else is left to do.
    fn remove_leaving_hosts(&mut self, is_last: bool) {
        let (client, hosts) = (self.operators_client(), self.leaving.clone());
        let stays = self.setup.departure == Departure::Drain;
        let removing = async move {
            for host in hosts {
                if stays { client.drain(host).await? } else { client.remove_host(host).await? }
            }
            Ok(())
        };
        self.spawn(OUTSIDE, removing, move |world, result: Result<(), Error>| {
            let (what, hosts) =
                (if stays { "hosts drained" } else { "hosts removed" }, world.leaving.clone());
            world.journal.note(Subject::default(), format_args!("{what}: {hosts:?}, {result:?}"));
            if result.is_err() || !is_last {
                return world.repeat_departure(result.err());
            }
            world.is_departing = false;
            world.journal.add(what, hosts.len() as u64);
            for host in hosts.into_iter().filter(|_| !stays) {
                // A host that was down or cut off has not learned of its removal.
                world.retire(host, Death::Killed);
            }
        });
    }

    fn operators_client(&mut self) -> Client<Observed> {
        self.new_client().with_timeout(Duration::from_millis(*self.load.pick(&TIMEOUTS_MS)))
    }

    fn repeat_departure(&mut self, error: Option<Error>) {
        self.last_refusal = error;
        self.schedule(PAUSE_US, Event::Depart);
    }

    /// Checks that no remaining replica of the shard has a state with the first of the lost keys.
    fn check_loss(&mut self, keys: &LostKeys) {
        let directory = self.directory();
        let listed = directory.shards.get(&keys.shard).into_iter().flat_map(|own| &own.ranges);
        let origins: Vec<GroupId> = listed.map(|(_, group)| self.checker.origin(*group)).collect();
        let mut members = self.servers.iter().flat_map(|server| server.members());
        let holder = members.find(|(place, _, status)| {
            status.as_ref().is_some_and(|status| status.applied_state.applied.index > Index(0))
                && origins.contains(&self.checker.origin(place.group))
                && self.checker.span(place.group).is_some_and(|own| own.contains(&keys.span.start))
        });
        drop(members);
        if let Some((place, ..)) = holder {
            let seen = format!("{keys:?} are in {}", Name(place.group));
            self.checker.fail(
                Some(place.group),
                "keys are lost only with all their replicas",
                seen,
            );
        }
    }
}
