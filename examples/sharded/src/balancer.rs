//! Decides which ranges split and move. It is a pure function of the [`Directory`].
//!
//! A balancer that pursues two goals can undo for one what it did for the other, and then never
//! comes to rest. So there is only one measure, a host's *load*, and every move takes some of it
//! from a host above the mean to one that stays clearly below the first. Each move thus lowers the
//! sum of the squared loads, and only a real change of the requests can call for the way back.

use std::collections::BTreeMap;
use std::time::Duration;

use jangada::GroupId;

use super::directory::{Action, Directory, Entry, HostId};

/// What a replica, and again its leadership, adds to a host's load without any request. It makes
/// idle ranges spread too, and with them the data.
const IDLE_LOAD: u64 = 1;

/// A busy range is split only while it is more than this part of a host's mean load. Smaller ranges
/// are enough to even out the hosts.
const RANGES_PER_HOST_MIN: u64 = 4;

/// The limits and times of the balancer and the agents. All hosts should have the same.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Settings {
    /// The length of a round, in which each host reports once and the balancer plans once.
    pub round: Duration,
    /// The number of replicas of each range.
    pub replicas: usize,
    /// A range with more bytes of keys and values is split.
    pub range_bytes_max: u64,
    /// A range with more requests in a second may be split.
    pub range_requests_max: u64,
    /// How far the load of a host may be from the mean before anything moves, in per cent.
    pub threshold_percent: u64,
    /// After this many rounds without a report, the replicas of a host are replaced.
    pub down_after_rounds: u64,
    /// For this many rounds after an action, a range is neither split nor moved for its load.
    pub pause_rounds: u64,
    /// After this many rounds, an action that has not finished is given up.
    pub timeout_rounds: u32,
    /// Limits the actions in progress: this many for each host of the cluster.
    pub actions_per_host: usize,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            round: Duration::from_secs(1),
            replicas: 3,
            range_bytes_max: 64 << 20,
            range_requests_max: 500,
            threshold_percent: 10,
            down_after_rounds: 60,
            pause_rounds: 30,
            timeout_rounds: 120,
            actions_per_host: 2,
        }
    }
}

/// Returns the actions to begin in this round, at most one for each range. In this order, it
/// replaces lost replicas, splits ranges, transfers leadership and moves replicas.
pub fn plan(directory: &Directory, settings: &Settings) -> Vec<(GroupId, Action)> {
    let mut planner = Planner { directory, settings, loads: loads(directory), actions: Vec::new() };
    let reported = directory.ranges.values().filter(|entry| directory.is_recent(entry.reported_in));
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

/// The load of each host that reports: the requests that it serves and the writes that it applies
/// in a second. Actions in progress count as done, or the same gap would be closed several times.
pub fn loads(directory: &Directory) -> BTreeMap<HostId, u64> {
    let hosts = directory.hosts.iter().filter(|(_, host)| directory.is_recent(host.reported_in));
    let mut loads: BTreeMap<HostId, u64> = hosts.map(|(id, _)| (*id, 0)).collect();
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
fn shares(entry: &Entry, action: Option<&Action>) -> Vec<(HostId, u64)> {
    let (hosts, leader) = match action {
        Some(Action::Place { hosts, leader }) => (hosts, *leader),
        Some(Action::Split { .. }) | None => (&entry.range.hosts, entry.range.leader),
    };
    let replicas = hosts.iter().map(|host| (*host, replica_load(entry)));
    replicas.chain([(leader, leadership_load(entry))]).collect()
}

/// One round of planning.
struct Planner<'a> {
    directory: &'a Directory,
    settings: &'a Settings,
    /// The loads once all actions are done, including those of this round.
    loads: BTreeMap<HostId, u64>,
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

    /// Replaces a lost replica, corrects the number of replicas, or withdraws an abandoned move.
    ///
    /// Without a spare host, a failed replica is dropped, and a later round gives its host a new
    /// one. A host that is down keeps its replica then, because it may return with its data.
    fn repair(&self, entry: &Entry) -> Option<Action> {
        let range = &entry.range;
        let mut hosts = range.hosts.clone();
        let spares = self.targets().filter(|(host, _)| !hosts.contains(host));
        let spare = spares.min_by_key(|(_, load)| *load).map(|(host, _)| host);
        let failed = hosts.iter().position(|host| self.directory.has_failed(*host, range.group));
        let lost = failed.or(hosts.iter().position(|host| self.is_down(*host)));
        if hosts.len() > self.settings.replicas {
            hosts.remove(lost.or(hosts.iter().position(|host| *host != range.leader))?);
        } else if let (Some(lost), Some(spare)) = (lost, spare) {
            hosts[lost] = spare;
        } else if let Some(failed) = failed {
            hosts.remove(failed);
        } else if hosts.len() < self.settings.replicas {
            hosts.extend(spare);
        }
        hosts.sort_unstable();
        let is_needed = hosts != range.hosts || range.is_moving;
        (is_needed && hosts.contains(&range.leader))
            .then_some(Action::Place { hosts, leader: range.leader })
    }

    /// Splits a range that is too large or too busy.
    fn split(&self, entry: &Entry) -> Option<Action> {
        let is_large = entry.range.bytes > self.settings.range_bytes_max;
        let is_busy = entry.load.requests > self.settings.range_requests_max
            && replica_load(entry) + leadership_load(entry) > self.mean() / RANGES_PER_HOST_MIN;
        let key = entry.range.split_key.as_ref()?;
        (is_large || is_busy && !self.is_paused(entry))
            .then(|| Action::Split { span: entry.range.span.clone(), key: key.clone() })
    }

    /// Relieves the busiest host that can be relieved.
    fn rebalance<'e>(&self, free: &[&'e Entry]) -> Option<(&'e Entry, Action)> {
        let mean = self.mean();
        let mut sources: Vec<_> = self.loads.iter().filter(|(_, load)| **load > mean).collect();
        sources.sort_by_key(|(_, load)| std::cmp::Reverse(**load));
        let mut best = sources.into_iter().filter_map(|(source, _)| self.best_move(*source, free));
        // A host whose best move is paused waits for it. Otherwise it would send away many idle
        // ranges in the meantime, for little gain.
        best.find(|(entry, _)| !self.is_paused(entry))
    }

    /// The move away from `source` that evens out the loads most. Any transfer of leadership is
    /// preferred to a move of a replica, because it copies no data.
    fn best_move<'e>(&self, source: HostId, free: &[&'e Entry]) -> Option<(&'e Entry, Action)> {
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
                if moved > 0 && low + moved + margin < high {
                    moves.push(((is_transfer, moved * (high - low - moved)), *entry, target));
                }
            }
        }
        let ((is_transfer, _), entry, target) = moves.into_iter().max_by_key(|(rank, ..)| *rank)?;
        let replace = |host: HostId| if host == source { target } else { host };
        let mut hosts = entry.range.hosts.clone();
        if !is_transfer {
            hosts = hosts.into_iter().map(replace).collect();
            hosts.sort_unstable();
        }
        Some((entry, Action::Place { hosts, leader: replace(entry.range.leader) }))
    }

    /// The hosts that may receive a replica or a leadership, with their loads.
    fn targets(&self) -> impl Iterator<Item = (HostId, u64)> {
        let hosts = self.loads.iter().map(|(host, load)| (*host, *load));
        hosts.filter(|(host, _)| !self.directory.hosts[host].is_full)
    }

    fn is_down(&self, host: HostId) -> bool {
        let reported_in = self.directory.hosts.get(&host).map_or(0, |host| host.reported_in);
        self.directory.round - reported_in >= self.settings.down_after_rounds
    }

    fn is_paused(&self, entry: &Entry) -> bool {
        self.directory.round - entry.changed_in < self.settings.pause_rounds
    }

    fn mean(&self) -> u64 {
        self.loads.values().sum::<u64>() / self.loads.len().max(1) as u64
    }
}
