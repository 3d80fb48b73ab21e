//! Decides which ranges split and move. It is a pure function of the [`Directory`].
//!
//! A balancer that pursues two goals can undo for one what it did for the other, and then never
//! comes to rest. So there is only one measure, a host's *load*, and every move takes some of it
//! from one host to another one that stays clearly below the first. Each move thus lowers the
//! sum of the squared loads, and only a real change of the requests can call for the way back.
//! Zones come before load: no move crowds more of a range's replicas into one zone.

use std::collections::BTreeMap;
use std::time::Duration;

use jangada::{GroupId, NodeId};

use crate::directory::{Action, Directory, Entry};

/// What a replica, and again its leadership, adds to a host's load without any request. It makes
/// idle ranges spread too, and with them the data.
const IDLE_LOAD: u64 = 1;

/// A busy range is split only while it is more than this part of a host's mean load. Smaller ranges
/// are enough to even out the hosts.
const RANGES_PER_HOST_MIN: u64 = 4;

/// The directory has at least this many voters, so that it outlasts the loss of one.
const VOTERS_MIN: usize = 3;

/// How shards are placed and split. All hosts should have the same settings, which may change at
/// any restart. Begin with the default, as in `ShardSettings::default().with_replicas(5)`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ShardSettings {
    /// The length of a round, in which each host reports and the balancer plans: from 10 ms to a
    /// minute. By default a second.
    pub round: Duration,
    /// The number of replicas of each range, from 1 to 9. By default 3. The shard directory has as
    /// many voters, but at least three.
    pub replicas: usize,
    /// A range with more [bytes](crate::Splittable::bytes) is split. By default 64 MiB.
    pub range_bytes_max: u64,
    /// A range with more requests in a second may be split. By default 500.
    pub range_requests_max: u64,
    /// How far the load of a host may be from the mean before anything moves. By default 10 %.
    pub threshold_percent: u64,
    /// After this many rounds without a report, the replicas of a host are replaced. At least 4,
    /// and by default 60.
    pub down_after_rounds: u64,
    /// For this many rounds after an action, a range is neither split nor moved for its load. By
    /// default 30.
    pub pause_rounds: u64,
    /// Limits the splits and moves in progress: this many for each host. By default 4.
    pub actions_per_host: usize,
}

impl Default for ShardSettings {
    fn default() -> ShardSettings {
        ShardSettings {
            round: Duration::from_secs(1),
            replicas: 3,
            range_bytes_max: 64 << 20,
            range_requests_max: 500,
            threshold_percent: 10,
            down_after_rounds: 60,
            pause_rounds: 30,
            actions_per_host: 4,
        }
    }
}

impl ShardSettings {
    /// Sets [`Self::round`].
    #[must_use]
    pub fn with_round(self, round: Duration) -> Self {
        ShardSettings { round, ..self }
    }

    /// Sets [`Self::replicas`].
    #[must_use]
    pub fn with_replicas(self, replicas: usize) -> Self {
        ShardSettings { replicas, ..self }
    }

    /// Sets [`Self::range_bytes_max`].
    #[must_use]
    pub fn with_range_bytes_max(self, range_bytes_max: u64) -> Self {
        ShardSettings { range_bytes_max, ..self }
    }

    /// Sets [`Self::range_requests_max`].
    #[must_use]
    pub fn with_range_requests_max(self, range_requests_max: u64) -> Self {
        ShardSettings { range_requests_max, ..self }
    }

    /// Sets [`Self::threshold_percent`].
    #[must_use]
    pub fn with_threshold_percent(self, threshold_percent: u64) -> Self {
        ShardSettings { threshold_percent, ..self }
    }

    /// Sets [`Self::down_after_rounds`].
    #[must_use]
    pub fn with_down_after_rounds(self, down_after_rounds: u64) -> Self {
        ShardSettings { down_after_rounds, ..self }
    }

    /// Sets [`Self::pause_rounds`].
    #[must_use]
    pub fn with_pause_rounds(self, pause_rounds: u64) -> Self {
        ShardSettings { pause_rounds, ..self }
    }

    /// Sets [`Self::actions_per_host`].
    #[must_use]
    pub fn with_actions_per_host(self, actions_per_host: usize) -> Self {
        ShardSettings { actions_per_host, ..self }
    }

    pub(crate) fn check(&self) -> Result<(), &'static str> {
        let rounds = Duration::from_millis(10)..=Duration::from_secs(60);
        let rules = [
            (rounds.contains(&self.round), "`round` must be from 10 ms to a minute"),
            ((1..=9).contains(&self.replicas), "`replicas` must be from 1 to 9"),
            (self.threshold_percent <= 1000, "`threshold_percent` must be at most 1,000"),
            (self.down_after_rounds >= 4, "`down_after_rounds` must be at least 4"),
            ((1..=1000).contains(&self.actions_per_host), "`actions_per_host` must be 1 to 1,000"),
        ];
        rules.into_iter().try_for_each(|(holds, rule)| if holds { Ok(()) } else { Err(rule) })
    }
}

/// Chooses up to `count` of the `usable` hosts for a new range, its leader first.
///
/// Many ranges may be created before the next report, and all would choose the same least loaded
/// hosts. So the choice is by a hash of the group, and the balancer corrects it later.
pub(crate) fn first_hosts(
    directory: &Directory,
    group: GroupId,
    mut usable: Vec<NodeId>,
    count: usize,
) -> Vec<NodeId> {
    usable.sort_by_key(|host| jangada::digest(&(group, host)));
    let mut hosts = Vec::new();
    while hosts.len() < count
        && let Some(&best) = usable.iter().min_by_key(|host| crowding(directory, &hosts, **host))
    {
        usable.retain(|host| *host != best);
        hosts.push(best);
    }
    hosts
}

/// How many others among `hosts` are in the zone of `host`.
fn crowding(directory: &Directory, hosts: &[NodeId], host: NodeId) -> usize {
    let zone = |host: NodeId| directory.report_of(host).map(|report| &report.zone);
    hosts.iter().filter(|other| **other != host && zone(**other) == zone(host)).count()
}

fn without(hosts: &[NodeId], host: NodeId) -> Vec<NodeId> {
    hosts.iter().copied().filter(|other| *other != host).collect()
}

/// Returns the actions to begin in this round, at most one for each range. In this order, it
/// replaces lost replicas, splits ranges, transfers leadership and moves replicas.
pub fn plan(directory: &Directory, settings: &ShardSettings) -> Vec<(GroupId, Action)> {
    let mut planner = Planner { directory, settings, loads: loads(directory), actions: Vec::new() };
    let reported = directory.ranges.values().filter(|Entry { range, .. }| {
        directory.is_led(range) && !directory.is_deleting(&range.header)
    });
    let (mut free, busy): (Vec<&Entry>, Vec<_>) =
        reported.partition(|entry| entry.action.is_none());
    let room = (settings.actions_per_host * planner.loads.len()).saturating_sub(busy.len());

    for rule in [Planner::repair, Planner::split] {
        free.retain(|entry| {
            let action = if planner.actions.len() < room { rule(&planner, entry) } else { None };
            action.map(|action| planner.begin(entry, action)).is_none()
        });
    }
    free.retain(|entry| entry.range.hosts.iter().all(|host| planner.loads.contains_key(host)));
    while planner.actions.len() < room
        && let Some((entry, action)) = planner.rebalance(&free)
    {
        free.retain(|other| other.range.group != entry.range.group);
        planner.begin(entry, action);
    }
    planner.actions
}

/// Returns the hosts that should vote for the directory next, in ascending order. They are chosen
/// as the replicas of a range are, and differ from `voters` in at most one vote.
#[must_use]
pub fn place_votes(
    directory: &Directory,
    settings: &ShardSettings,
    voters: &[NodeId],
    leader: NodeId,
) -> Vec<NodeId> {
    let planner = Planner { directory, settings, loads: loads(directory), actions: Vec::new() };
    let wanted = settings.replicas.max(VOTERS_MIN);
    planner.next_hosts(&Placement { hosts: voters, leader, wanted, failed: &[], avoided: None })
}

/// The load of each host that reports and is not draining: the requests that it serves and the
/// writes that it applies in a second. Actions in progress count as done, or the same gap would be
/// closed several times.
fn loads(directory: &Directory) -> BTreeMap<NodeId, u64> {
    let hosts = directory.hosts.keys().copied();
    let hosts = hosts.filter(|host| !directory.is_silent(*host) && !directory.is_draining(*host));
    let mut loads: BTreeMap<NodeId, u64> = hosts.map(|host| (host, 0)).collect();
    for entry in directory.ranges.values() {
        for (host, share) in shares(entry, entry.action.as_ref()) {
            loads.entry(host).and_modify(|load| *load += share);
        }
    }
    loads
}

fn replica_load(entry: &Entry) -> u64 {
    IDLE_LOAD + entry.load.writes
}

fn leadership_load(entry: &Entry) -> u64 {
    IDLE_LOAD + entry.load.requests
}

/// What a range adds to the load of each of its hosts, once `action` is done.
pub(crate) fn shares(entry: &Entry, action: Option<&Action>) -> Vec<(NodeId, u64)> {
    let (hosts, leader) = match action {
        Some(Action::Place { hosts, leader }) => (hosts, *leader),
        Some(Action::Split { .. }) | None => (&entry.range.hosts, entry.range.leader),
    };
    let replicas = hosts.iter().map(|host| (*host, replica_load(entry)));
    replicas.chain([(leader, leadership_load(entry))]).collect()
}

/// Where the voters of a group are.
struct Placement<'a> {
    hosts: &'a [NodeId],
    leader: NodeId,
    /// How many voters the group should have.
    wanted: usize,
    /// The hosts on which its replica has failed.
    failed: &'a [NodeId],
    /// A host to which a move has just failed.
    avoided: Option<NodeId>,
}

/// One round of planning.
struct Planner<'a> {
    directory: &'a Directory,
    settings: &'a ShardSettings,
    /// The loads once all actions are done, including those of this round.
    loads: BTreeMap<NodeId, u64>,
    actions: Vec<(GroupId, Action)>,
}

impl Planner<'_> {
    fn begin(&mut self, entry: &Entry, action: Action) {
        for (host, share) in shares(entry, None) {
            self.loads.entry(host).and_modify(|load| *load -= share);
        }
        for (host, share) in shares(entry, Some(&action)) {
            self.loads.entry(host).and_modify(|load| *load += share);
        }
        self.actions.push((entry.range.group, action));
    }

    /// Corrects the placement of a range, or withdraws an abandoned move.
    fn repair(&self, entry: &Entry) -> Option<Action> {
        let range = &entry.range;
        let mut failed = range.hosts.clone();
        failed.retain(|host| {
            self.directory.report_of(*host).is_some_and(|own| own.failed.contains(&range.group))
        });
        let hosts = self.next_hosts(&Placement {
            hosts: &range.hosts,
            leader: range.leader,
            wanted: self.settings.replicas,
            failed: &failed,
            avoided: entry.avoided.filter(|_| self.is_paused(entry)),
        });

        let fitness = |host: &&NodeId| (**host == range.leader, self.loads.contains_key(host));
        let leader = *hosts.iter().max_by_key(fitness)?;
        (hosts != range.hosts || range.is_moving).then_some(Action::Place { hosts, leader })
    }

    /// Replaces one voter that is lost, must leave its host or crowds a zone, or corrects the
    /// number of voters by one. Returns the hosts in ascending order.
    ///
    /// Without a spare host, a failed replica is dropped, and a later round gives its host a new
    /// one. A host that is down keeps its replica then, because it may return with its data.
    fn next_hosts(&self, placement: &Placement<'_>) -> Vec<NodeId> {
        let (directory, current) = (self.directory, placement.hosts);
        let needs = |host: NodeId| {
            [placement.failed.contains(&host), self.is_down(host), directory.is_draining(host)]
        };
        let rank = |host: &&NodeId| {
            let is_absent = !self.loads.contains_key(host);
            let crowded = crowding(directory, current, **host);
            (needs(**host), is_absent, crowded, **host != placement.leader)
        };
        let Some(&worst) = current.iter().max_by_key(rank) else { return Vec::new() };

        let must_leave = needs(worst).contains(&true);
        let crowded = crowding(directory, current, worst);
        let mut hosts = without(current, worst);
        match self.spare_for(placement, &hosts) {
            _ if hosts.len() >= placement.wanted => {}
            Some(spare) if must_leave || crowding(directory, &hosts, spare) < crowded => {
                hosts.push(spare);
            }
            None if placement.failed.contains(&worst) => {}
            _ => hosts.push(worst),
        }
        hosts.sort_unstable();

        if hosts == current && hosts.len() < placement.wanted {
            hosts.extend(self.spare_for(placement, &hosts));
            hosts.sort_unstable();
        }
        hosts
    }

    /// The best host to join `hosts`, among those that have no voter of the group yet.
    fn spare_for(&self, placement: &Placement<'_>, hosts: &[NodeId]) -> Option<NodeId> {
        let spares = self.targets().filter(|(host, _)| !placement.hosts.contains(host));
        // A host that cannot take replicas has the lowest load, and would be chosen for ever.
        let best = spares.min_by_key(|&(host, load)| {
            (placement.avoided == Some(host), crowding(self.directory, hosts, host), load, host)
        });
        best.map(|(host, _)| host)
    }

    /// Splits a range that is too large or too busy.
    fn split(&self, entry: &Entry) -> Option<Action> {
        let is_large = entry.range.bytes > self.settings.range_bytes_max;
        let is_busy = entry.load.requests > self.settings.range_requests_max
            && replica_load(entry) + leadership_load(entry) > self.mean() / RANGES_PER_HOST_MIN;
        let key = entry.range.split_key.as_ref()?;
        (is_large || is_busy && !self.is_paused(entry))
            .then(|| Action::Split { span: entry.range.header.span.clone(), key: key.clone() })
    }

    /// Relieves the busiest host that can be relieved.
    fn rebalance<'e>(&self, free: &[&'e Entry]) -> Option<(&'e Entry, Action)> {
        // A new host can take replicas only within its zone, whose hosts may be below the mean.
        let mut sources: Vec<_> = self.loads.iter().collect();
        sources.sort_by_key(|(_, load)| std::cmp::Reverse(**load));
        let mut best = sources.into_iter().filter_map(|(source, _)| self.best_move(*source, free));
        // A host whose best move is paused waits for it. Otherwise it would send away many idle
        // ranges in the meantime, for little gain.
        best.find(|(entry, _)| !self.is_paused(entry))
    }

    /// The move away from `source` that evens out the loads most. Any transfer of leadership is
    /// preferred to a move of a replica, because it copies no data.
    fn best_move<'e>(&self, source: NodeId, free: &[&'e Entry]) -> Option<(&'e Entry, Action)> {
        let (mean, high) = (self.mean(), self.loads[&source]);
        let margin = mean * self.settings.threshold_percent / 100;
        let is_worthwhile = |low: u64| low < mean && (high > mean + margin || low + margin < mean);
        let mut moves = Vec::new();
        for (target, low) in self.targets().filter(|(_, low)| is_worthwhile(*low)) {
            for entry in free.iter().filter(|entry| entry.range.hosts.contains(&source)) {
                let is_transfer = entry.range.hosts.contains(&target);
                let moved = u64::from(entry.range.leader == source) * leadership_load(entry)
                    + u64::from(!is_transfer) * replica_load(entry);
                // Without the margin, two hosts that differ by about one range would swap roles
                // whenever the measurements wobble.
                if moved > 0
                    && low + moved + margin < high
                    && (is_transfer || self.keeps_zones(entry, source, target))
                {
                    moves.push(((is_transfer, moved * (high - low - moved)), *entry, target));
                }
            }
        }
        let ((is_transfer, _), entry, target) = moves.into_iter().max_by_key(|(rank, ..)| *rank)?;
        let replace = |host: NodeId| if host == source { target } else { host };
        let mut hosts = entry.range.hosts.clone();
        if !is_transfer {
            hosts = hosts.into_iter().map(replace).collect();
            hosts.sort_unstable();
        }
        Some((entry, Action::Place { hosts, leader: replace(entry.range.leader) }))
    }

    fn keeps_zones(&self, entry: &Entry, source: NodeId, target: NodeId) -> bool {
        let others = without(&entry.range.hosts, source);
        crowding(self.directory, &others, target) <= crowding(self.directory, &others, source)
    }

    /// The hosts that may receive a replica or a leadership, with their loads.
    fn targets(&self) -> impl Iterator<Item = (NodeId, u64)> {
        let hosts = self.loads.iter().map(|(host, load)| (*host, *load));
        hosts.filter(|(host, _)| !self.directory.hosts[host].report.is_full)
    }

    fn is_down(&self, host: NodeId) -> bool {
        self.directory.silent_rounds(host) >= self.settings.down_after_rounds
    }

    fn is_paused(&self, entry: &Entry) -> bool {
        self.directory.round - entry.changed_in < self.settings.pause_rounds
    }

    fn mean(&self) -> u64 {
        self.loads.values().sum::<u64>() / self.loads.len().max(1) as u64
    }
}

#[cfg(test)]
#[path = "balancer_tests.rs"]
mod tests;
