//! Runs many seeds with membership changes and leadership transfers during other faults.

use jangada_sim::application::tally::TallyApplication;
use jangada_sim::clients::tally::TallyClients;
use jangada_sim::faults::{FAULTS, Fault};
use jangada_sim::{Choices, FaultCounts, FaultRates, WorldOptions, run};

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|value| value.parse().ok())
}

fn hold(first: u64, seeds: u64, allowed: &[Fault]) {
    let first = variable("JANGADA_SIM_SEED").unwrap_or(first);
    let seeds = variable("JANGADA_SIM_SEEDS").unwrap_or(seeds);
    let (mut faults, mut changes, mut transfers, mut acknowledged) =
        (FaultCounts::default(), 0, 0, 0);
    for seed in first..first + seeds {
        let mut choices = Choices::of_seed(seed);
        let rates = FaultRates::swarm(&mut choices, allowed)
            .with(Fault::MembersChanged, 60_000)
            .with(Fault::LeadershipMoved, 30_000);
        let lines_max = variable("JANGADA_SIM_LINES").unwrap_or(0) as usize;
        let options = WorldOptions { rates, lines_max, ..WorldOptions::default() };
        let mut clients = TallyClients::new(6);
        let result = run(TallyApplication, options, choices, 15_000_000, &mut clients);
        let report = result.unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        faults.add(&report.faults);
        changes += report.operator_actions.changes;
        transfers += report.operator_actions.transfers;
        acknowledged += clients.acknowledged();
    }
    println!(
        "{seeds} seeds, {changes} changes, {transfers} transfers, {acknowledged} answers; {faults}"
    );
    assert!(seeds < 10 || seeds < changes, "{changes} changes came about in {seeds} seeds");
    assert!(seeds < 10 || seeds / 2 < transfers, "{transfers} transfers came about");
}

#[test]
fn members_change_despite_random_faults() {
    hold(1_000, 40, &FAULTS);
}

mod nightly {
    use super::*;

    #[test]
    #[ignore = "too long for every change"]
    fn members_change_and_leaders_move_and_nothing_is_lost() {
        hold(0, 20, &[]);
    }
}
