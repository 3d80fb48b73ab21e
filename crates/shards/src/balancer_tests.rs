//! The balancer and the directory, with hosts that do at once what is planned.

use std::time::SystemTime;

use jangada::{Context, GroupId, Index, NodeId, StateMachine};

use super::{ShardSettings, first_hosts, loads, place_votes, plan};
use crate::directory::{Action, Change, Descriptor, Directory, HostReport, Load, ShardEntry};
use crate::key::Span;
use crate::range::{Header, ShardId};

const SETTINGS: ShardSettings = ShardSettings {
    round: std::time::Duration::from_secs(1),
    replicas: 3,
    range_bytes_max: 1000,
    range_requests_max: 500,
    threshold_percent: 10,
    down_after_rounds: 10,
    pause_rounds: 20,
    actions_per_host: 2,
};

fn group(number: u64) -> GroupId {
    GroupId(GroupId::DRAWN_MIN.0 + number)
}

fn ids(hosts: &[u64]) -> Vec<NodeId> {
    hosts.iter().copied().map(NodeId).collect()
}

fn place(hosts: &[u64], leader: u64) -> Action {
    Action::Place { hosts: ids(hosts), leader: NodeId(leader) }
}

struct Cluster {
    directory: Directory,
    up: Vec<u64>,
    full: Vec<u64>,
    /// The hosts on which the replica of the first range has failed.
    failed: Vec<u64>,
    /// A letter for the zone of each host.
    zones: &'static str,
    ranges: Vec<Descriptor>,
}

impl Cluster {
    /// Ranges with these numbers of requests, half of them writes, on hosts 1 to 3, which lead in
    /// turn. Their loads have been measured, and their pauses are over.
    fn new(hosts: u64, requests: &[u64]) -> Cluster {
        let range = |(number, requests): (u64, &u64)| {
            let [start, end] = [number, number + 1].map(|own| format!("{own:03}").into());
            let header = Header { span: Span { start, end: Some(end) }, ..Header::default() };
            Descriptor {
                applied: Index(1),
                load: Some(Load { requests: *requests, writes: requests / 2 }),
                ..Descriptor::new(
                    group(number + 1),
                    header,
                    ids(&[1, 2, 3]),
                    NodeId(number % 3 + 1),
                )
            }
        };
        let (up, ranges) = ((1..=hosts).collect(), (0..).zip(requests).map(range).collect());
        let (full, failed) = (Vec::new(), Vec::new());
        let mut cluster = Cluster {
            directory: Directory::default(),
            up,
            full,
            failed,
            zones: "aaaaaaaa",
            ranges,
        };
        let shard = ShardEntry { id: ShardId(0), is_deleting: false, ranges: [].into() };
        cluster.directory.shards.insert(String::new(), shard);
        cluster.idle(50);
        cluster
    }

    fn apply(&mut self, command: Change) {
        self.directory.apply(command, &Context::new(Index(1), SystemTime::UNIX_EPOCH));
    }

    fn report(&mut self) {
        for id in self.up.clone() {
            let host = HostReport {
                is_full: self.full.contains(&id),
                failed: self.failed.contains(&id).then_some(group(1)).into_iter().collect(),
                zone: self.zones[id as usize - 1..][..1].to_owned(),
                ..HostReport::default()
            };
            let ranges = self.ranges.iter().filter(|range| range.leader.0 == id).cloned().collect();
            self.apply(Change::Report(NodeId(id), host.into(), ranges));
        }
    }

    /// Lets rounds pass in which nothing is planned.
    fn idle(&mut self, rounds: u64) {
        for _ in 0..rounds {
            self.report();
            self.apply(Change::Plan {
                round: self.directory.round,
                actions: Vec::new(),
                removed: Vec::new(),
                renewed_in_min: 0,
            });
        }
    }

    /// Plans a round, and returns its actions without carrying them out.
    fn plan(&mut self) -> Vec<(GroupId, Action)> {
        self.report();
        let actions = plan(&self.directory, &SETTINGS);
        self.apply(Change::Plan {
            round: self.directory.round,
            actions: actions.clone(),
            removed: Vec::new(),
            renewed_in_min: 0,
        });
        actions
    }

    /// Plans rounds and carries out their moves. Returns the number of those.
    fn run(&mut self, rounds: u64) -> usize {
        let mut count = 0;
        for _ in 0..rounds {
            for (group, action) in self.plan() {
                let Action::Place { hosts, leader } = action else { panic!("{action:?}") };
                let range = &mut self.ranges[(group.0 - GroupId::DRAWN_MIN.0) as usize - 1];
                (range.hosts, range.leader) = (hosts, leader);
                count += 1;
            }
        }
        count
    }
}

#[test]
fn new_hosts_come_close_to_the_mean_load_and_then_nothing_moves() {
    let mut cluster = Cluster::new(5, &[100; 90]);
    assert!(cluster.run(600) > 0);
    assert_eq!(cluster.run(50), 0);
    let loads = loads(&cluster.directory);
    let mean = loads.values().sum::<u64>() / 5;
    assert!(loads.values().all(|load| load.abs_diff(mean) * 100 <= mean * 15), "{loads:?}");
}

#[test]
fn every_round_with_moves_evens_out_the_loads_until_the_balancer_rests() {
    for seed in 0..20 {
        let mut random = fastrand::Rng::with_seed(seed);
        let requests: Vec<u64> = (0..random.u32(1..16)).map(|_| 1 << random.u32(..12)).collect();
        let mut cluster = Cluster::new(random.u64(3..8), &requests);
        let squares = |cluster: &Cluster| {
            loads(&cluster.directory).values().map(|load| load * load).sum::<u64>()
        };
        let mut quiet_rounds = 0;
        while quiet_rounds <= SETTINGS.pause_rounds + 1 {
            let before = squares(&cluster);
            let has_moved = cluster.run(1) > 0;
            assert!(!has_moved || squares(&cluster) < before, "seed {seed}");
            quiet_rounds = if has_moved { 0 } else { quiet_rounds + 1 };
        }
    }
}

/// Of four equal ranges on three hosts, one host must lead two. A balancer that only asks whether
/// a move narrows the gap passes the fourth around for ever (CockroachDB #104292).
#[test]
fn a_range_does_not_move_back_and_forth_when_its_load_wobbles() {
    let mut cluster = Cluster::new(3, &[400; 4]);
    for turn in 0..12 {
        for (number, range) in cluster.ranges.iter_mut().enumerate() {
            let requests = if number == turn % 4 { 440 } else { 380 };
            range.load = Some(Load { requests, writes: 200 });
        }
        assert_eq!(cluster.run(25), 0);
    }
}

/// Reports lag behind actions. A balancer that believes them sends ever more to the same host, and
/// must then take it back (CockroachDB PR 72296).
#[test]
fn actions_in_progress_count_as_done() {
    let mut cluster = Cluster::new(3, &[400; 3]);
    cluster.ranges.iter_mut().for_each(|range| range.leader = NodeId(1));
    let leader = |(_, action)| match action {
        Action::Place { hosts, leader } if hosts == ids(&[1, 2, 3]) => leader.0,
        other => panic!("{other:?} is no transfer"),
    };
    let mut leaders: Vec<u64> = (0..5).flat_map(|_| cluster.plan()).map(leader).collect();
    leaders.sort_unstable();
    assert_eq!(leaders, [2, 3]);
}

#[test]
fn a_range_is_left_alone_after_an_action() {
    let mut cluster = Cluster::new(3, &[400; 3]);
    cluster.ranges.iter_mut().for_each(|range| range.leader = NodeId(1));
    (1..=3).for_each(|number| cluster.apply(Change::Abandon(group(number))));
    assert_eq!(cluster.run(SETTINGS.pause_rounds), 0);
    assert_eq!(cluster.run(1), 2);
}

#[test]
fn a_host_that_is_down_is_replaced_by_one_with_space() {
    let mut cluster = Cluster::new(5, &[0]);
    (cluster.up, cluster.full) = (vec![1, 2, 4, 5], vec![4]);
    cluster.idle(5);
    assert_eq!(cluster.run(4), 0);
    assert_eq!(cluster.plan(), [(group(1), place(&[1, 2, 5], 1))]);
}

#[test]
fn without_a_spare_host_a_failed_replica_is_dropped_and_created_again() {
    let mut cluster = Cluster::new(3, &[0]);
    cluster.failed = vec![2];
    assert_eq!((cluster.run(1), &cluster.ranges[0].hosts[..]), (1, &ids(&[1, 3])[..]));
    cluster.failed.clear();
    assert_eq!((cluster.run(1), &cluster.ranges[0].hosts[..]), (1, &ids(&[1, 2, 3])[..]));
}

#[test]
fn a_new_host_takes_its_share_from_its_own_zone_only() {
    let mut cluster = Cluster::new(4, &[0; 60]);
    cluster.zones = "abca";
    cluster.run(600);
    let replicas = |id| cluster.ranges.iter().filter(|own| own.hosts.contains(&NodeId(id))).count();
    assert_eq!([2, 3].map(replicas), [60, 60]);
    assert!((20..=40).contains(&replicas(4)), "{}", replicas(4));
    for number in 0..20 {
        let hosts = first_hosts(&cluster.directory, group(number), ids(&[1, 2, 3, 4]), 3);
        assert!(hosts.contains(&NodeId(2)) && hosts.contains(&NodeId(3)), "{hosts:?}");
    }
}

#[test]
fn a_range_leaves_a_crowded_zone_and_a_drained_host() {
    let mut cluster = Cluster::new(5, &[0]);
    cluster.zones = "aabbc";
    assert_eq!((cluster.run(1), &cluster.ranges[0].hosts), (1, &ids(&[1, 3, 5])));
    cluster.apply(Change::Drain(NodeId(1), 3));
    assert_eq!(cluster.plan(), [(group(1), place(&[2, 3, 5], 5))]);
}

#[test]
fn a_repair_that_has_failed_tries_another_host() {
    let mut cluster = Cluster::new(5, &[0]);
    cluster.failed = vec![2];
    assert_eq!(cluster.plan(), [(group(1), place(&[1, 3, 4], 1))]);
    cluster.apply(Change::Abandon(group(1)));
    assert_eq!(cluster.plan(), [(group(1), place(&[1, 3, 5], 1))]);
}

#[test]
fn a_range_that_was_forced_back_is_repaired_and_does_not_regain_its_neighbours_keys() {
    let mut cluster = Cluster::new(5, &[0, 0]);
    cluster.up = vec![3, 4, 5];
    let forced = &mut cluster.ranges[0];
    let end = forced.header.span.end.take();
    (forced.applied, forced.hosts, forced.leader) = (Index(0), ids(&[3]), NodeId(3));
    cluster.idle(5);
    assert_eq!(cluster.plan(), [(group(1), place(&[3, 4], 3))]);
    assert_eq!(cluster.directory.ranges[&group(1)].range.header.span.end, end);
}

#[test]
fn a_report_from_before_a_split_does_not_cause_that_split_again() {
    let mut cluster = Cluster::new(3, &[0, 0]);
    let old = &mut cluster.ranges[0];
    (old.bytes, old.split_key) = (SETTINGS.range_bytes_max + 1, old.header.span.end.take());
    assert_eq!(cluster.plan(), []);
}

#[test]
fn an_abandoned_move_is_withdrawn() {
    let mut cluster = Cluster::new(3, &[0]);
    cluster.ranges[0].is_moving = true;
    assert_eq!(cluster.plan(), [(group(1), place(&[1, 2, 3], 1))]);
}

#[test]
fn a_range_splits_if_it_is_large_or_if_it_is_busy_and_has_a_key_for_that() {
    let mut cluster = Cluster::new(3, &[2000, 2000, 2000, 0, 0, 0]);
    for number in [0, 3, 4] {
        cluster.ranges[number].split_key = Some(format!("{number:03}m").into());
    }
    cluster.ranges[3].bytes = SETTINGS.range_bytes_max + 1;
    let split = |range: &Descriptor| {
        let (span, key) = (range.header.span.clone(), range.split_key.clone().unwrap());
        (range.group, Action::Split { span, key })
    };
    let expected = [split(&cluster.ranges[0]), split(&cluster.ranges[3])];
    assert_eq!(cluster.plan(), expected);
    assert_eq!(cluster.plan(), []);
}

#[test]
fn the_directory_ignores_what_is_out_of_date() {
    let mut cluster = Cluster::new(3, &[0]);
    let before = cluster.directory.ranges.clone();
    (cluster.ranges[0].applied, cluster.ranges[0].leader) = (Index(0), NodeId(2));
    cluster.report();
    let actions = vec![(group(1), place(&[1, 2, 3], 3))];
    cluster.apply(Change::Plan {
        round: cluster.directory.round - 1,
        actions,
        removed: Vec::new(),
        renewed_in_min: 0,
    });
    assert_eq!(cluster.directory.ranges, before);
}

#[test]
fn votes_spread_over_the_zones_and_leave_a_dead_host() {
    let settled = |cluster: &Cluster, mut voters: Vec<NodeId>| {
        for _ in 0..10 {
            voters = place_votes(&cluster.directory, &SETTINGS, &voters, NodeId(1));
        }
        voters
    };
    let mut cluster = Cluster::new(6, &[]);
    (cluster.zones, cluster.up) = ("aaabcc", vec![1, 2, 3, 4, 5]);
    cluster.idle(50);
    let voters = settled(&cluster, ids(&[1, 2, 3]));
    assert_eq!(voters, ids(&[1, 4, 5]));

    cluster.up = vec![1, 2, 3, 4, 6];
    cluster.idle(SETTINGS.down_after_rounds / 2);
    assert_eq!(settled(&cluster, voters.clone()), voters, "the host may only be restarting");
    cluster.idle(SETTINGS.down_after_rounds);
    assert_eq!(settled(&cluster, voters), ids(&[1, 4, 6]));
}
