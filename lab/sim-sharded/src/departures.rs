//! Hosts that leave the cluster: one that is drained or removed, or several that are lost for good.
//!
//! The operator does what the guide says. After a loss, it forces the ranges, deletes the shards
//! that have lost keys, adds hosts if too few remain, and removes the lost ones. It repeats each
//! call until that succeeds, while the faults go on. One host stays, so that every client knows
//! one, unless a recovery demands that the operator give up that very host.

use std::collections::BTreeSet;
use std::time::Duration;

use jangada::driver::host_of;
use jangada::raw::Configuration;
use jangada::{GroupId, Index, NodeId};
use jangada_shards::{Client, Error, LostKeys};

use crate::executor::OUTSIDE;
use crate::journal::{Name, Subject};
use crate::machine::Observed;
use crate::model::{Existence, SHARDS};
use crate::network::address_of;
use crate::operator::{ABANDONED, REPLICAS};
use crate::process::Death;
use crate::world::{Event, World};

/// The pause before the operator repeats a call.
const PAUSE_US: (u64, u64) = (100_000, 500_000);

/// The timeouts of the operator's calls. With the first, it gives up in the middle of a recovery.
const TIMEOUTS_MS: [u64; 3] = [4_000, 30_000, 30_000];

/// How long after a creation the directory may be lost: up to a round, in which the hosts save
/// their copies.
const AFTER_CREATION_US: (u64, u64) = (0, 500_000);

/// The directory is lost after one creation in this many.
const CREATION_ONE_IN: u64 = 3;

/// How hosts leave in a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Departure {
    /// A host is drained, and stays in the cluster.
    Drain,
    /// A host is drained and removed, and stops on its own.
    Removal,
    /// Two hosts of one range are lost for good.
    Loss,
    /// The hosts of a zone are lost for good.
    ZoneLoss,
    /// A majority of the directory's voters is lost for good, and the others may lose power.
    DirectoryLoss,
    /// Hosts die one after the other, and the operator does nothing until the faults stop.
    Attrition,
}

impl Departure {
    pub(crate) const ALL: [Departure; 6] = [
        Departure::Drain,
        Departure::Removal,
        Departure::Loss,
        Departure::ZoneLoss,
        Departure::DirectoryLoss,
        Departure::Attrition,
    ];

    pub(crate) fn is_loss(self) -> bool {
        !matches!(self, Departure::Drain | Departure::Removal)
    }

    /// One of the operator's operations in this many is followed by a loss, if one is due.
    pub(crate) fn one_in(self) -> u64 {
        match self {
            Departure::Attrition => 3,
            Departure::DirectoryLoss => 36,
            _ => 12,
        }
    }
}

impl World {
    /// Begins to drain or to remove a host, unless this run has another departure.
    pub(crate) fn dismiss(&mut self, host: NodeId) {
        let is_due = !self.setup.departure.is_loss() && self.leaving.is_empty();
        if is_due && host != self.setup.survivor {
            self.leaving = vec![host];
            self.follow_common_version();
            self.depart();
        }
    }

    /// Gives a new shard a write, and may lose the directory before the hosts have saved it.
    pub(crate) fn shard_created(&mut self, shard: usize) {
        let is_due = self.setup.departure == Departure::DirectoryLoss && self.leaving.is_empty();
        if is_due && !self.is_calm && self.load.below(CREATION_ONE_IN) == 0 {
            for _ in 0..3 {
                let (client, operation) = (self.any_client(), self.random_operation());
                self.call(client, shard, operation);
            }
            self.schedule(AFTER_CREATION_US, Event::Lose(Vec::new()));
        }
    }

    /// Loses the hosts that this run's departure calls for, if it is due. `of_range` are the hosts
    /// of a range that is being changed.
    pub(crate) fn lose_some(&mut self, of_range: Vec<NodeId>) {
        let departure = self.setup.departure;
        let is_first = self.leaving.is_empty();
        if self.is_calm || !departure.is_loss() || !is_first && departure != Departure::Attrition {
            return;
        }
        let hosts = self.choose_victims(of_range);
        let joined = self.servers.iter().filter(|server| !self.has_yet_to_join(server.id));
        if hosts.is_empty() || joined.count() < REPLICAS + hosts.len() {
            return;
        }

        if departure == Departure::Attrition {
            if self.directory_outlasts(&hosts) {
                self.lose(&hosts);
            }
            return;
        }
        self.lose(&hosts);
        // The remaining hosts then know only what they have saved.
        if departure == Departure::DirectoryLoss && self.load.below(2) == 0 {
            self.servers.ids().into_iter().for_each(|host| self.end(host, Death::PowerLost));
        }
        self.depart();
    }

    fn choose_victims(&mut self, of_range: Vec<NodeId>) -> Vec<NodeId> {
        let any = *self.load.pick(&self.servers.ids());
        let voters = self.servers[self.setup.survivor].root_configuration.voters.clone();
        let (mut hosts, count) = match self.setup.departure {
            Departure::Drain | Departure::Removal => return Vec::new(),
            Departure::Loss => (of_range, 2),
            Departure::DirectoryLoss => (voters.clone(), voters.len() / 2 + 1),
            // The directory's voters are the hosts whose death matters most.
            Departure::Attrition => ([voters, vec![any]].concat(), 1),
            Departure::ZoneLoss => {
                let mut hosts = self.servers.ids();
                hosts.retain(|host| self.setup.zone_of(*host) == self.setup.zone_of(any));
                let count = hosts.len();
                (hosts, count)
            }
        };

        let may_be_lost = |host: NodeId| {
            host != self.setup.survivor
                && !self.has_yet_to_join(host)
                && !self.servers[host].is_gone
        };
        hosts.retain(|host| may_be_lost(*host));
        while hosts.len() > count {
            hosts.remove(self.load.below(hosts.len() as u64) as usize);
        }
        if hosts.len() == count { hosts } else { Vec::new() }
    }

    /// Whether the directory keeps its quorum without these hosts, in every configuration that any
    /// host has been seen with.
    pub(crate) fn directory_outlasts(&self, hosts: &[NodeId]) -> bool {
        let remains = |host: NodeId| !hosts.contains(&host) && !self.servers[host].is_gone;
        let mut known = self.servers.iter().map(|server| &server.root_configuration);
        known.all(|own| {
            let pending = Configuration::of_voters(own.pending_voters.iter().copied());
            [own, &pending].iter().all(|own| own.voters.is_empty() || own.is_quorum(remains))
        })
    }

    /// Ends these hosts for good.
    pub(crate) fn lose(&mut self, hosts: &[NodeId]) {
        self.journal.note(Subject::default(), format_args!("the hosts {hosts:?} are lost"));
        self.journal.add("hosts lost", hosts.len() as u64);
        self.leaving.extend(hosts);
        self.checker.lost.extend(hosts);
        self.has_recovered = false;
        self.follow_common_version();
        if !self.directory_outlasts(hosts) {
            self.checker.is_directory_lost = true;
            self.excuse_shards_at_risk();
        }
        for host in hosts {
            let death = self.random_death();
            self.retire(*host, death);
        }
    }

    /// Excuses the shards of which the forced directory may be wrong. A shard is safe if a range
    /// of it that has applied a command keeps its majority, or if a remaining host has saved it.
    fn excuse_shards_at_risk(&mut self) {
        let remains = |host: NodeId| !self.checker.lost.contains(&host);
        let remaining = || self.servers.iter().filter(|server| remains(server.id));
        let saved = remaining().flat_map(|server| server.saved.ranges.keys().copied());
        let with_majority = self.checker.ranges().filter(|(_, voters)| {
            let is_held = |member: &&NodeId| remains(host_of(**member));
            2 * voters.iter().filter(is_held).count() > voters.len()
        });
        let known = saved.chain(with_majority.map(|(group, _)| group));
        let known: BTreeSet<GroupId> = known.map(|group| self.checker.origin(group)).collect();

        for (shard, name) in SHARDS.into_iter().enumerate() {
            let is_known = self.model.origins(shard).iter().any(|origin| known.contains(origin));
            if self.model.existence(shard) != Existence::Present || !is_known {
                self.journal.note(Subject::default(), format_args!("{name} is excused"));
                self.model.set_excused(shard, true);
            }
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
        if !self.setup.departure.is_loss() {
            return self.remove_leaving_hosts(true);
        }
        let (client, hosts, changes) =
            (self.operators_client(), self.leaving.clone(), self.changes);
        let remaining = self.remaining_hosts();
        let forcing = async move { client.force_ranges_with(&hosts, &remaining).await };
        self.spawn(OUTSIDE, forcing, move |world, forced| {
            world.journal.note(Subject::default(), format_args!("ranges are forced: {forced:?}"));
            match forced {
                Ok(lost) => world.clean_up_after_force(&lost, changes),
                Err(error) => world.repeat_departure(Some(error)),
            }
        });
    }

    /// The hosts that the operator has added and not lost, with their addresses for clients.
    pub(crate) fn remaining_hosts(&self) -> Vec<(NodeId, String)> {
        let is_member = |host| {
            self.servers.iter().any(|it| !it.is_gone && it.root_configuration.is_member(host))
        };
        let remaining = self.servers.iter().filter(|it| !it.is_gone && is_member(it.id));
        remaining.map(|server| (server.id, server.id.to_string())).collect()
    }

    /// Deletes the shards that have lost keys or are excused, and then removes the lost hosts.
    /// `changes` are the shards' changes from before the force.
    fn clean_up_after_force(&mut self, lost: &[LostKeys], changes: [u64; SHARDS.len()]) {
        self.has_recovered = true;
        for (shard, name) in SHARDS.into_iter().enumerate() {
            let existence = self.model.existence(shard);
            if self.model.is_excused(shard) {
                if existence != Existence::Unknown {
                    self.change_shard(shard, Existence::Absent);
                }
                continue;
            }

            // A shard that has changed meanwhile is judged after the next call.
            let is_same = self.changes[shard] == changes[shard] && existence == Existence::Present;
            if let Some(keys) = lost.iter().find(|keys| keys.shard == name).filter(|_| is_same) {
                self.check_loss(keys);
                self.journal.count("shards that lost keys");
                self.change_shard(shard, Existence::Absent);
            }
        }

        if lost.iter().any(|keys| keys.shard == ABANDONED) {
            let client = self.operators_client();
            self.spawn(OUTSIDE, async move { client.delete(ABANDONED).await }, |_, _| {});
        }
        self.remove_leaving_hosts(lost.is_empty());
    }

    /// `is_last` says that nothing else is left to do.
    fn remove_leaving_hosts(&mut self, is_last: bool) {
        let (client, hosts) = (self.operators_client(), self.leaving.clone());
        let stays = self.setup.departure == Departure::Drain;
        let replacements = self.start_replacements();
        let removing = async move {
            for host in replacements {
                client.add_host(host, &address_of(host)).await?;
            }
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
