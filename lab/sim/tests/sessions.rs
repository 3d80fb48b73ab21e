//! Tests that sessions apply every number once and in order, despite crashes, leader changes, lost
//! responses and repeated requests.

use jangada_sim::application::exactly_once::{ExactlyOnce, member_options};
use jangada_sim::clients::exactly_once::ExactlyOnceClients;
use jangada_sim::faults::FAULTS;
use jangada_sim::{Choices, Fault, FaultCounts, FaultRates, WorldOptions, run};

#[test]
fn the_counter_is_exact_with_random_faults() {
    let first = std::env::var("JANGADA_SIM_SEED").ok().and_then(|n| n.parse().ok()).unwrap_or(0);
    let seeds = std::env::var("JANGADA_SIM_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(40);
    let (mut faults, mut answered, mut expired, mut ahead) = (FaultCounts::default(), 0, 0, 0);
    for seed in first..first + seeds {
        let mut choices = Choices::of_seed(seed);
        let rates = FaultRates::swarm(&mut choices, &FAULTS);
        let options = WorldOptions { rates, member: member_options(), ..WorldOptions::default() };
        // Three clients seldom evict each other, so that only the time ends their sessions.
        let mut clients = ExactlyOnceClients::new(if seed % 2 == 0 { 6 } else { 3 });
        let report = run(ExactlyOnce, options, choices, 10_000_000, &mut clients)
            .unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        faults.add(&report.faults);
        answered += clients.answered();
        expired += clients.expired();
        ahead += clients.ahead();
    }
    if seeds < 40 {
        return;
    }
    assert!(answered > 1_000, "{answered} numbers were answered");
    assert!(expired > 20, "{expired} sessions expired");
    assert!(ahead > 20, "{ahead} commands overtook an earlier one");
    for fault in [Fault::ProcessKilled, Fault::PowerLost, Fault::MessageLost, Fault::Partition] {
        assert!(faults.of(fault) > 0, "{} never happened: {faults}", fault.name());
    }
}

/// Saving and loading take seconds while members crash, lag and elect leaders.
#[test]
fn the_counter_is_exact_with_slow_snapshots() {
    let first = std::env::var("JANGADA_SIM_SEED").ok().and_then(|n| n.parse().ok()).unwrap_or(0);
    let seeds = std::env::var("JANGADA_SIM_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(12);
    let (mut slow, mut snapshots) = (0, 0);
    for seed in first..first + seeds {
        let rates = FaultRates::none()
            .with(Fault::MachineSlow, 200)
            .with(Fault::PowerLost, 5_000)
            .with(Fault::Partition, 20_000)
            .with(Fault::LeadershipMoved, 20_000);
        let options = WorldOptions { rates, member: member_options(), ..WorldOptions::default() };
        let mut clients = ExactlyOnceClients::new(6);
        let report = run(ExactlyOnce, options, Choices::of_seed(seed), 30_000_000, &mut clients)
            .unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        slow += report.faults.of(Fault::MachineSlow);
        snapshots += report.operator_actions.snapshots;
    }
    println!("{slow} slow calls, {snapshots} snapshots");
    assert!(slow > 0 && snapshots > 0);
}
