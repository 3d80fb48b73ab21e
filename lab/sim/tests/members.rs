//! Runs many seeds with members on simulated disks and a simulated network.

use jangada_raft::NodeId;
use jangada_sim::application::tally::TallyApplication;
use jangada_sim::clients::Clients;
use jangada_sim::clients::tally::TallyClients;
use jangada_sim::faults::FAULTS;
use jangada_sim::run::plan::Plan;
use jangada_sim::run::scenario::SCENARIOS;
use jangada_sim::run::sweep::survivable;
use jangada_sim::sandbox::{MEMBERS_MAX, Sandbox};
use jangada_sim::world::World;
use jangada_sim::{Choices, Failure, Fault, FaultCounts, FaultRates, Report, WorldOptions, run};

fn simulate(
    seed: u64,
    rates: impl FnOnce(&mut Choices) -> FaultRates,
    seconds: u64,
) -> (Result<Report, Box<Failure>>, TallyClients) {
    let mut choices = Choices::of_seed(seed);
    let lines_max = std::env::var("JANGADA_SIM_LINES").ok().and_then(|n| n.parse().ok());
    let options = WorldOptions {
        rates: rates(&mut choices),
        lines_max: lines_max.unwrap_or(0),
        ..WorldOptions::default()
    };
    let mut clients = TallyClients::new(6);
    let result = run(TallyApplication, options, choices, seconds * 1_000_000, &mut clients);
    (result, clients)
}

#[test]
fn without_faults_requests_are_fast() {
    let (result, clients) = simulate(1, |_| FaultRates::none(), 5);
    let report = result.unwrap_or_else(|failure| panic!("{failure}"));
    assert!(clients.acknowledged() > 1_000, "{} were acknowledged", clients.acknowledged());
    assert!(clients.reads() > 100);
    assert_eq!(report.faults.total(), 0);
}

#[test]
fn the_number_of_members_is_clamped() {
    let plan = |members| Plan { members, duration_us: 1_000_000, ..Plan::default() };
    for scenario in SCENARIOS {
        let hash = |members| scenario.run(&plan(members)).expect("it holds").report.trace_hash;
        assert_eq!(hash(0), hash(1));
    }
    assert!(Sandbox::new(0, 1).raft(NodeId(1)).is_some());
    assert!(Sandbox::new(u64::MAX, 1).raft(NodeId(MEMBERS_MAX)).is_some());
}

#[test]
fn every_seed_holds_with_random_faults() {
    let first = std::env::var("JANGADA_SIM_SEED").ok().and_then(|n| n.parse().ok()).unwrap_or(0);
    let seeds = std::env::var("JANGADA_SIM_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(80);
    let mut faults = FaultCounts::default();
    for seed in first..first + seeds {
        let (result, _) = simulate(seed, |choices| FaultRates::swarm(choices, &FAULTS), 10);
        let report = result.unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        faults.add(&report.faults);
    }
    if seeds < 80 {
        return;
    }
    for fault in FAULTS.into_iter().filter(|fault| !fault.needs_engine() && !fault.needs_api()) {
        assert!(faults.of(fault) > 0, "{} never happened: {faults}", fault.name());
    }
}

#[test]
fn every_seed_holds_with_random_leader_priorities() {
    for seed in 0..12 {
        let mut choices = Choices::of_seed(seed);
        let rates = FaultRates::swarm(&mut choices, &survivable());
        let options = WorldOptions { rates, priority_max: 3, ..WorldOptions::default() };
        let result = run(TallyApplication, options, choices, 15_000_000, &mut TallyClients::new(6));
        result.unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
    }
}

#[test]
fn priorities_move_leadership_at_most_once_under_load_without_faults() {
    let leaders = |seed| {
        let options = WorldOptions { priority_max: 1_000, ..WorldOptions::default() };
        let mut world = World::new(TallyApplication, options, Choices::of_seed(seed));
        let mut clients = TallyClients::new(6);
        clients.begin(&mut world);
        while world.advance(8_000_000).unwrap_or_else(|violation| panic!("{violation}")) {
            clients.turn(&mut world).unwrap_or_else(|violation| panic!("{violation}"));
        }
        world.status(NodeId(1)).expect("the member runs").leader_changes
    };
    assert_eq!((0..6).map(leaders).max(), Some(2));
}

/// Runs for 30 s with one fault. Returns how often it happened, and how many leaders there were.
fn leaders_despite(fault: Fault, seed: u64) -> (u64, u64) {
    let rates = FaultRates::none().with(fault, fault.rate_max());
    let options = WorldOptions { rates, ..WorldOptions::default() };
    let mut world = World::new(TallyApplication, options, Choices::of_seed(seed));
    let mut clients = TallyClients::new(6);
    clients.begin(&mut world);
    while world.advance(30_000_000).unwrap_or_else(|violation| panic!("seed {seed}: {violation}")) {
        clients.turn(&mut world).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    }
    assert!(clients.acknowledged() > 0 && clients.reads() > 0);
    let leaders = |member| world.status(member).expect("the member runs").leader_changes;
    (world.counts().of(fault), world.members().into_iter().map(leaders).max().unwrap_or(0))
}

/// A pause is what a slow call does to a member whose state machine runs inline.
#[test]
fn a_state_machine_that_takes_seconds_deposes_no_leader_but_a_pause_does() {
    for seed in 0..5 {
        let (slow, leaders) = leaders_despite(Fault::MachineSlow, seed);
        assert!(slow > 0 && leaders == 1, "seed {seed}: {slow} slow calls, {leaders} leaders");
    }
    assert!(leaders_despite(Fault::Paused, 0).1 > 1);
}

/// Seeds that once failed, with the bug that each revealed.
#[test]
fn seeds_that_once_failed_hold() {
    let found = [
        (0, "a leader read back entries that had not reached its log yet"),
        (4, "a full disk at the preparation of a segment counted as a broken one"),
        (183, "a segment switch that a power failure interrupted was taken for corruption"),
        (1202, "a refusal for an earlier process refused a proposal of the next one"),
        (2026, "all members, just restarted, counted as settled with nothing committed"),
    ];
    for (seed, what) in found {
        let (result, _) = simulate(seed, |choices| FaultRates::swarm(choices, &survivable()), 15);
        result.unwrap_or_else(|failure| panic!("seed {seed}, {what}: {failure}"));
    }
}

#[test]
fn same_seed_gives_same_trace() {
    for seed in 0..5 {
        let once = simulate(seed, |choices| FaultRates::swarm(choices, &survivable()), 5).0;
        let again = simulate(seed, |choices| FaultRates::swarm(choices, &survivable()), 5).0;
        let once = once.unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        assert_eq!(Some(once), again.ok());
    }
}
