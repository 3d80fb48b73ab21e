//! The balancer and the directory, with hosts that do at once what is planned.

use std::time::SystemTime;

use jangada::{Context, GroupId, Index, StateMachine};
use jangada_sharded::balancer::{Settings, loads, plan};
use jangada_sharded::directory::{Action, Command, Descriptor, Directory, Host, HostId, Load};
use jangada_sharded::range::Span;

const SETTINGS: Settings = Settings {
    round: std::time::Duration::from_secs(1),
    replicas: 3,
    range_bytes_max: 1000,
    range_requests_max: 500,
    threshold_percent: 10,
    down_after_rounds: 10,
    pause_rounds: 20,
    timeout_rounds: 100,
    actions_per_host: 2,
};

struct Cluster {
    directory: Directory,
    up: Vec<HostId>,
    full: Vec<HostId>,
    /// The hosts on which the replica of the first range has failed.
    failed: Vec<HostId>,
    ranges: Vec<Descriptor>,
}

impl Cluster {
    /// Ranges with these numbers of requests, half of them writes, on hosts 1 to 3, which lead in
    /// turn. Their loads have been measured, and their pauses are over.
    fn new(hosts: HostId, requests: &[u64]) -> Cluster {
        let range = |(number, requests): (u64, &u64)| Descriptor {
            group: GroupId(number + 1),
            applied: 1,
            span: Span { start: format!("{number:03}"), end: Some(format!("{:03}", number + 1)) },
            hosts: vec![1, 2, 3],
            is_moving: false,
            leader: number % 3 + 1,
            bytes: 0,
            load: Some(Load { requests: *requests, writes: requests / 2 }),
            split_key: None,
        };
        let (up, ranges) = ((1..=hosts).collect(), (0..).zip(requests).map(range).collect());
        let (full, failed) = (Vec::new(), Vec::new());
        let mut cluster = Cluster { directory: Directory::default(), up, full, failed, ranges };
        cluster.idle(50);
        cluster
    }

    fn apply(&mut self, command: Command) {
        self.directory.apply(command, &Context::new(Index(1), SystemTime::UNIX_EPOCH));
    }

    fn report(&mut self) {
        for id in self.up.clone() {
            let failed = Vec::from_iter(self.failed.contains(&id).then_some(GroupId(1)));
            let host = Host { is_full: self.full.contains(&id), failed, ..Host::default() };
            let ranges = self.ranges.iter().filter(|range| range.leader == id).cloned().collect();
            self.apply(Command::Report { id, host, ranges });
        }
    }

    /// Lets rounds pass in which nothing is planned.
    fn idle(&mut self, rounds: u64) {
        for _ in 0..rounds {
            self.report();
            self.apply(Command::Plan { round: self.directory.round, actions: Vec::new() });
        }
    }

    /// Plans a round, and returns its actions without carrying them out.
    fn plan(&mut self) -> Vec<(GroupId, Action)> {
        self.report();
        let actions = plan(&self.directory, &SETTINGS);
        self.apply(Command::Plan { round: self.directory.round, actions: actions.clone() });
        actions
    }

    /// Plans rounds and carries out their moves. Returns the number of those.
    fn run(&mut self, rounds: u64) -> usize {
        let mut count = 0;
        for _ in 0..rounds {
            for (group, action) in self.plan() {
                let Action::Place { hosts, leader } = action else { panic!("{action:?}") };
                let range = &mut self.ranges[group.0 as usize - 1];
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
    cluster.ranges.iter_mut().for_each(|range| range.leader = 1);
    let leader = |(_, action)| match action {
        Action::Place { hosts, leader } if hosts == [1, 2, 3] => leader,
        other => panic!("{other:?} is no transfer"),
    };
    let mut leaders: Vec<HostId> = (0..5).flat_map(|_| cluster.plan()).map(leader).collect();
    leaders.sort_unstable();
    assert_eq!(leaders, [2, 3]);
}

#[test]
fn a_range_is_left_alone_after_an_action() {
    let mut cluster = Cluster::new(3, &[400; 3]);
    cluster.ranges.iter_mut().for_each(|range| range.leader = 1);
    (1..=3).for_each(|group| cluster.apply(Command::Abandon(GroupId(group))));
    assert_eq!(cluster.run(SETTINGS.pause_rounds), 0);
    assert_eq!(cluster.run(1), 2);
}

#[test]
fn a_host_that_is_down_is_replaced_by_one_with_space() {
    let mut cluster = Cluster::new(5, &[0]);
    (cluster.up, cluster.full) = (vec![1, 2, 4, 5], vec![4]);
    cluster.idle(5);
    assert_eq!(cluster.run(4), 0);
    assert_eq!(cluster.plan(), [(GroupId(1), Action::Place { hosts: vec![1, 2, 5], leader: 1 })]);
}

#[test]
fn without_a_spare_host_a_failed_replica_is_dropped_and_created_again() {
    let mut cluster = Cluster::new(3, &[0]);
    cluster.failed = vec![2];
    assert_eq!((cluster.run(1), &cluster.ranges[0].hosts[..]), (1, &[1, 3][..]));
    cluster.failed.clear();
    assert_eq!((cluster.run(1), &cluster.ranges[0].hosts[..]), (1, &[1, 2, 3][..]));
}

#[test]
fn a_late_report_does_not_bring_a_removed_host_back() {
    let mut cluster = Cluster::new(4, &[0]);
    cluster.apply(Command::Forget(4));
    cluster.report();
    assert!(!cluster.directory.hosts.contains_key(&4));
}

#[test]
fn an_abandoned_move_is_withdrawn() {
    let mut cluster = Cluster::new(3, &[0]);
    cluster.ranges[0].is_moving = true;
    assert_eq!(cluster.plan(), [(GroupId(1), Action::Place { hosts: vec![1, 2, 3], leader: 1 })]);
}

#[test]
fn a_range_splits_if_it_is_large_or_if_it_is_busy_and_has_a_key_for_that() {
    let mut cluster = Cluster::new(3, &[2000, 2000, 2000, 0, 0, 0]);
    for number in [0, 3, 4] {
        cluster.ranges[number].split_key = Some(format!("{number:03}m"));
    }
    cluster.ranges[3].bytes = SETTINGS.range_bytes_max + 1;
    let split = |range: &Descriptor| {
        let (span, key) = (range.span.clone(), range.split_key.clone().unwrap());
        (range.group, Action::Split { span, key })
    };
    let expected = [split(&cluster.ranges[0]), split(&cluster.ranges[3])];
    assert_eq!(cluster.plan(), expected);
    assert_eq!(cluster.plan(), []);
}

#[test]
fn the_directory_keeps_the_first_nomination_and_ignores_what_is_out_of_date() {
    let mut cluster = Cluster::new(3, &[0]);
    cluster.apply(Command::Nominate(GroupId(7)));
    cluster.apply(Command::Nominate(GroupId(8)));
    assert_eq!(cluster.directory.first, Some(GroupId(7)));

    let before = cluster.directory.ranges.clone();
    (cluster.ranges[0].applied, cluster.ranges[0].leader) = (0, 2);
    cluster.report();
    let actions = vec![(GroupId(1), Action::Place { hosts: vec![1, 2, 3], leader: 3 })];
    cluster.apply(Command::Plan { round: cluster.directory.round - 1, actions });
    assert_eq!(cluster.directory.ranges, before);
}
