//! One view of all hosts and shards, as data, as a table and as metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Write};

use jangada::{GroupId, GroupState, GroupStatus, Index, NodeId, Status, Term};
use serde::{Deserialize, Serialize};

use crate::balancer::{ShardSettings, shares};
use crate::directory::{Directory, Entry};
use crate::key::{Span, gaps};

/// Why a forced directory does not serve yet.
pub(crate) const FROZEN: &str =
    "the shard directory is in a forced recovery; call `force_ranges` until it succeeds";

/// With fewer zones than this, one of them always has half of the directory's voters.
const ZONES_MIN: usize = 3;

/// What one host says about itself.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Survey {
    /// Its member of the root group.
    pub(crate) root: Status,
    /// Its replicas, each with its log if it runs.
    pub(crate) replicas: BTreeMap<GroupId, (Option<Status>, GroupStatus)>,
}

/// The cluster, as its hosts have just described it. `Display` prints it as tables.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Health {
    /// What needs attention, in words. Empty in a healthy cluster.
    pub problems: Vec<String>,
    /// Whether the shard directory has a leader. Without one, the list of shards may be old.
    pub directory_has_leader: bool,
    /// How many more of its voters can fail before the shard directory stops.
    pub directory_spare_votes: u64,
    /// The hosts, ordered by ID.
    pub hosts: Vec<HostHealth>,
    /// The shards, ordered by name.
    pub shards: Vec<ShardHealth>,
}

/// One host.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostHealth {
    /// Its ID.
    pub id: NodeId,
    /// Its address for clients; empty until it has first reported.
    pub address: String,
    /// Its zone.
    pub zone: String,
    /// Whether it has answered at that address within a second.
    pub is_up: bool,
    /// Whether its member of the shard directory [can serve](Status::can_serve).
    pub can_serve: bool,
    /// By how many milliseconds its clock is ahead of the majority's, if it is more than a second
    /// off.
    pub stray_clock_ms: Option<i64>,
    /// Whether it votes for the shard directory.
    pub is_voter: bool,
    /// Whether its disk is too full for another replica.
    pub is_full: bool,
    /// Whether its replicas are to leave.
    pub is_draining: bool,
    /// The number of its replicas.
    pub replicas: u64,
    /// How many of them lead.
    pub leaders: u64,
    /// Its replicas of groups that the shard directory does not list: those that are being created,
    /// split off or removed.
    pub unlisted: u64,
    /// The requests that it serves and the commands that it applies in a second, plus one for each
    /// replica and each leader.
    pub load: u64,
}

/// One shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ShardHealth {
    /// Its name.
    pub name: String,
    /// Whether it is being deleted.
    pub is_deleting: bool,
    /// Its ranges, in the order of their keys.
    pub ranges: Vec<RangeHealth>,
}

/// One range of a shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RangeHealth {
    /// Its Raft group.
    pub group: GroupId,
    /// Its keys.
    pub span: Span,
    /// The host that leads it, if that has answered.
    pub leader: Option<NodeId>,
    /// The replicas that vote, ordered by host.
    pub replicas: Vec<ReplicaHealth>,
    /// Its [size](crate::Splittable::bytes); 0 for a shard that is never split.
    pub bytes: u64,
    /// Its commands and queries in a second.
    pub requests: u64,
    /// Whether it is being split or moved.
    pub is_changing: bool,
}

/// One replica of a range.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReplicaHealth {
    /// Its host.
    pub host: NodeId,
    /// `None` if the host has not answered, or lacks the replica.
    pub state: Option<GroupState>,
    /// Whether it runs, and [can serve](Status::can_serve).
    pub can_serve: bool,
    /// How many committed entries it has yet to apply, if it runs.
    pub lag: Option<u64>,
    /// The end of its log, if it runs. Of two replicas, the one with the higher pair has more.
    pub last: Option<(Term, Index)>,
}

impl Health {
    pub(crate) fn of(
        directory: &Directory,
        directory_has_leader: bool,
        votes: &BTreeMap<NodeId, bool>,
        surveys: &BTreeMap<NodeId, Survey>,
        settings: &ShardSettings,
    ) -> Health {
        let range = |group| RangeHealth::of(&directory.ranges[group], surveys);
        let shards = directory.shards.iter().map(|(name, shard)| ShardHealth {
            name: name.clone(),
            is_deleting: shard.is_deleting,
            ranges: shard.ranges.values().map(range).collect(),
        });
        let shards: Vec<ShardHealth> = shards.collect();
        let mut loads = BTreeMap::<NodeId, u64>::new();
        for (host, share) in directory.ranges.values().flat_map(|entry| shares(entry, None)) {
            *loads.entry(host).or_default() += share;
        }
        let ranges = || shards.iter().flat_map(|shard| &shard.ranges);
        let hosts = votes.iter().map(|(&id, &is_voter)| {
            let report = directory.report_of(id).cloned().unwrap_or_default();
            let root = surveys.get(&id).map(|survey| survey.root);
            let groups = surveys.get(&id).into_iter().flat_map(|survey| survey.replicas.keys());
            let replicas = ranges().flat_map(|range| &range.replicas);
            HostHealth {
                id,
                address: report.address,
                zone: report.zone,
                is_up: root.is_some(),
                can_serve: root.is_some_and(|root| root.can_serve),
                stray_clock_ms: root.and_then(|root| root.stray_clock_ms),
                is_voter,
                is_full: report.is_full,
                is_draining: directory.is_draining(id),
                replicas: replicas.filter(|replica| replica.host == id).count() as u64,
                leaders: ranges().filter(|range| range.leader == Some(id)).count() as u64,
                unlisted: groups.filter(|id| !directory.ranges.contains_key(id)).count() as u64,
                load: loads.get(&id).copied().unwrap_or(0),
            }
        });
        let hosts: Vec<HostHealth> = hosts.collect();
        let directory_spare_votes = spare_votes(&hosts, |_| false).unwrap_or(0);
        let mut health = Health {
            problems: Vec::new(),
            directory_has_leader,
            directory_spare_votes,
            hosts,
            shards,
        };

        let is_frozen = surveys.values().any(|own| directory.history < own.root.term.history());
        health.problems.extend(health.directory_problem(is_frozen, settings.replicas));
        health.problems.extend(health.find_problems(settings.replicas));
        health
    }

    /// The shard with this name.
    #[must_use]
    pub fn shard(&self, name: &str) -> Option<&ShardHealth> {
        self.shards.iter().find(|shard| shard.name == name)
    }

    /// The ranges of all shards.
    pub fn ranges(&self) -> impl Iterator<Item = &RangeHealth> {
        self.shards.iter().flat_map(|shard| &shard.ranges)
    }

    /// What stops the directory, or which single further loss would.
    fn directory_problem(&self, is_frozen: bool, replicas: usize) -> Option<String> {
        if !self.directory_has_leader {
            let remedy = "start a majority of its voters, or call `force_ranges` if they are lost";
            return Some(format!("the shard directory has no leader; {remedy}"));
        }
        if is_frozen {
            return Some(FROZEN.to_owned());
        }

        // Whoever asks for fewer than three replicas expects to outlast no loss.
        if replicas < 3 {
            return None;
        }
        if self.directory_spare_votes == 0 {
            let remedy = "add hosts, or start those that are listed as down";
            return Some(format!(
                "the loss of one more host would stop the shard directory; {remedy}"
            ));
        }

        let zones: BTreeSet<&String> = self.hosts.iter().map(|host| &host.zone).collect();
        let is_vital =
            |zone: &&&String| spare_votes(&self.hosts, |own| own.zone == ***zone).is_none();
        let vital = zones.iter().find(is_vital).filter(|_| zones.len() >= ZONES_MIN)?;
        Some(format!(
            "the loss of the zone {vital:?} would stop the shard directory; run hosts in three \
             zones"
        ))
    }

    fn find_problems(&self, replicas: usize) -> Vec<String> {
        let mut problems = Vec::new();
        let can_any_serve = self.hosts.iter().any(|host| host.can_serve);
        for host @ HostHealth { id: NodeId(id), is_up, is_full, .. } in &self.hosts {
            problems.extend((!is_up).then(|| format!("host {id} does not answer")));
            if *is_up && !host.can_serve && can_any_serve {
                problems
                    .push(format!("host {id} cannot serve the shard directory; its log says why"));
            }
            if let Some(offset_ms) = host.stray_clock_ms {
                let seconds = offset_ms / 1000;
                problems.push(format!("the clock of host {id} is {seconds:+} s off"));
            }
            problems.extend(is_full.then(|| format!("the disk of host {id} is full")));
        }
        let is_up = |id| self.hosts.iter().any(|host| host.id == id && host.is_up);
        for ShardHealth { name, ranges, .. } in &self.shards {
            for span in gaps(ranges.iter().map(|range| &range.span)) {
                problems.push(format!("no range is listed for the keys {span:?} of {name:?}"));
            }
            for range in ranges {
                let mut add =
                    |what| problems.push(format!("range {} of {name:?} {what}", range.group));
                if range.replicas.iter().all(|replica| replica.state.is_none()) {
                    add(format!(
                        "has no replica on any host that answers; if its hosts are lost, so are \
                         the keys {:?}, and the shard must be restored from a backup",
                        range.span
                    ));
                } else if range.leader.is_none() {
                    add("has no leader".to_owned());
                }
                if range.replicas.len() < replicas {
                    add(format!("has only {} of {replicas} replicas", range.replicas.len()));
                }
                for replica in range.replicas.iter().filter(|replica| is_up(replica.host)) {
                    match &replica.state {
                        Some(GroupState::Running) if replica.can_serve => {}
                        Some(GroupState::Running) if range.leader.is_none() => {}
                        Some(GroupState::Running) => {
                            add(format!("cannot serve on host {}", replica.host.0));
                        }
                        Some(state) => add(format!("is {state:?} on host {}", replica.host.0)),
                        None => add(format!("is missing on host {}", replica.host.0)),
                    }
                }
            }
        }
        problems
    }

    /// The health in the Prometheus text format 0.0.4, with a few series for each host and for each
    /// shard. All names begin with `jangada_shards_`.
    #[must_use]
    pub fn to_prometheus(&self) -> String {
        let mut text = String::new();
        for (name, help, value) in [
            ("problems", "Problems that need attention.", self.problems.len() as u64),
            ("directory_has_leader", "Whether it has one.", self.directory_has_leader.into()),
            ("directory_spare_votes", "Voters that may yet fail.", self.directory_spare_votes),
        ] {
            expose(&mut text, name, help, [(String::new(), value)]);
        }
        for (name, help, value) in HOST_METRICS {
            let series = |host: &HostHealth| (format!("{{host=\"{}\"}}", host.id.0), value(host));
            expose(&mut text, name, help, self.hosts.iter().map(series));
        }
        for (name, help, value) in SHARD_METRICS {
            let series = |shard: &ShardHealth| {
                let label = shard.name.replace('\\', "\\\\").replace('"', "\\\"");
                (format!("{{shard=\"{label}\"}}"), shard.ranges.iter().map(value).sum())
            };
            expose(&mut text, name, help, self.shards.iter().map(series));
        }
        text
    }
}

/// How many votes beyond a majority the directory has without the hosts that are down, and without
/// those for which `is_lost` holds. `None` if it has no majority then.
fn spare_votes(hosts: &[HostHealth], is_lost: impl Fn(&HostHealth) -> bool) -> Option<u64> {
    let voters = || hosts.iter().filter(|host| host.is_voter);
    let left = voters().filter(|host| host.is_up && !is_lost(host)).count();
    left.checked_sub(voters().count() / 2 + 1).map(|spare| spare as u64)
}

/// A metric's name, its help text and its value.
type Metric<T> = (&'static str, &'static str, fn(&T) -> u64);

const HOST_METRICS: [Metric<HostHealth>; 8] = [
    ("host_up", "Whether the host answers.", |host| host.is_up.into()),
    ("host_can_serve", "Whether it can serve the shard directory.", |host| host.can_serve.into()),
    ("host_clock_stray", "Whether its clock is off.", |host| host.stray_clock_ms.is_some().into()),
    ("host_full", "Whether its disk is full.", |host| host.is_full.into()),
    ("host_draining", "Whether its replicas are to leave.", |host| host.is_draining.into()),
    ("host_replicas", "Its replicas.", |host| host.replicas),
    ("host_leaders", "Its replicas that lead.", |host| host.leaders),
    ("host_load", "What it serves and applies in a second.", |host| host.load),
];

/// Each is summed over the ranges of a shard.
const SHARD_METRICS: [Metric<RangeHealth>; 6] = [
    ("ranges", "The shard's ranges.", |_| 1),
    ("leaderless_ranges", "Those without a leader.", |range| range.leader.is_none().into()),
    ("troubled_replicas", "Replicas that do not serve.", |range| {
        let serves = |own: &&ReplicaHealth| own.can_serve && own.state == Some(GroupState::Running);
        (range.replicas.len() - range.replicas.iter().filter(serves).count()) as u64
    }),
    ("lag_entries", "What the slowest replicas have yet to apply.", RangeHealth::lag),
    ("bytes", "The shard's size.", |range| range.bytes),
    ("requests_per_second", "Its commands and queries.", |range| range.requests),
];

/// Appends a metric with its series, each of which has its labels and its value.
pub(crate) fn expose(
    text: &mut String,
    name: &str,
    help: &str,
    series: impl IntoIterator<Item = (String, u64)>,
) {
    let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
    let name = format!("jangada_shards_{name}");
    let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
    for (labels, value) in series {
        let _ = writeln!(text, "{name}{labels} {value}");
    }
}

impl RangeHealth {
    fn of(Entry { range, action, load, .. }: &Entry, surveys: &BTreeMap<NodeId, Survey>) -> Self {
        let seen = || surveys.values().filter_map(|survey| survey.replicas.get(&range.group));
        let logs = || seen().filter_map(|(log, _)| log.as_ref());
        let leader = logs().filter(|log| log.is_leader).max_by_key(|log| log.term);
        let commit = logs().map(|log| log.commit).max().unwrap_or_default();
        let newest = seen().map(|(_, status)| status).max_by_key(|status| status.applied);
        let newest = newest.filter(|own| own.applied >= range.applied && !own.hosts.is_empty());
        let replicas = newest.map_or(&range.hosts, |status| &status.hosts).iter().map(|&host| {
            let own = surveys.get(&host).and_then(|survey| survey.replicas.get(&range.group));
            let log = own.and_then(|(log, _)| *log);
            ReplicaHealth {
                host,
                state: own.map(|(_, status)| status.state.clone()),
                can_serve: log.is_some_and(|log| log.can_serve),
                lag: log.map(|log| commit.0.saturating_sub(log.applied.0)),
                last: log.map(|log| (log.last_term, log.last)),
            }
        });
        RangeHealth {
            group: range.group,
            span: range.header.span.clone(),
            leader: leader.and_then(|log| log.leader),
            replicas: replicas.collect(),
            bytes: range.bytes,
            requests: load.requests,
            is_changing: action.is_some(),
        }
    }

    /// The hosts of its replicas.
    #[must_use]
    pub fn hosts(&self) -> Vec<NodeId> {
        self.replicas.iter().map(|replica| replica.host).collect()
    }

    /// The lag of the slowest replica that runs, in entries.
    #[must_use]
    pub fn lag(&self) -> u64 {
        self.replicas.iter().filter_map(|replica| replica.lag).max().unwrap_or(0)
    }
}

impl Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "host  address                zone        state     votes  replicas  leaders")?;
        for host @ HostHealth { id, address, zone, replicas, leaders, .. } in &self.hosts {
            let state = match (host.is_up, host.is_draining) {
                (false, _) => "down",
                (true, true) => "draining",
                (true, false) => "up",
            };
            let votes = if host.is_voter { "yes" } else { "no" };
            write!(f, "{:<5} {address:<22} {zone:<11} {state:<9} ", id.0)?;
            writeln!(f, "{votes:<6} {replicas:<9} {leaders}")?;
        }
        write!(f, "\nshard            range             hosts      leader  lag   keys")?;
        for ShardHealth { name, ranges, .. } in &self.shards {
            for range @ RangeHealth { group, span, .. } in ranges {
                let hosts =
                    Vec::from_iter(range.hosts().iter().map(|host| host.0.to_string())).join(",");
                let leader = range.leader.map_or("-".to_owned(), |leader| leader.0.to_string());
                let lag = range.lag();
                write!(f, "\n{name:<16} {group}  {hosts:<10} {leader:<7} {lag:<5} {span:?}")?;
            }
        }
        self.problems.iter().try_for_each(|problem| write!(f, "\nproblem: {problem}"))
    }
}
