//! Runs many seeds in which members with two program versions are upgraded and downgraded one by
//! one during other faults.

use jangada::raw::FEATURE_LEVEL;
use jangada_net::handshake::NEWEST_VERSION;
use jangada_net::wire::NEXT_VERSION;
use jangada_sim::application::tally::TallyApplication;
use jangada_sim::clients::tally::TallyClients;
use jangada_sim::faults::Fault;
use jangada_sim::run::sweep::survivable;
use jangada_sim::world::programs::Program;
use jangada_sim::{Choices, FaultRates, OperatorActions, Plan, Seed, WorldOptions, run};

#[test]
fn upgrades_and_downgrades_lose_no_write() {
    let old = Program { wire: NEWEST_VERSION, level: FEATURE_LEVEL };
    let wire = Program { wire: NEXT_VERSION, ..old };
    let new = Program { level: FEATURE_LEVEL + 1, ..wire };
    let (mut operator_actions, mut acknowledged) = (OperatorActions::default(), 0);
    for seed in 0..40 {
        // In half of the runs the cluster version can rise, which rules out a downgrade.
        let programs = if seed % 2 == 0 { vec![old, wire] } else { vec![old, new, new] };
        let mut choices = Choices::of_seed(seed);
        let rates = FaultRates::swarm(&mut choices, &survivable())
            .with(Fault::ProcessKilled, 30_000)
            .with(Fault::MembersChanged, 10_000);
        let member = Plan { seed: Seed::Number(seed), ..Plan::default() }.limits();
        let options = WorldOptions { rates, programs, member, ..WorldOptions::default() };
        let mut clients = TallyClients::new(6);
        let result = run(TallyApplication, options, choices, 15_000_000, &mut clients);
        let report = result.unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        operator_actions.add(report.operator_actions);
        acknowledged += clients.acknowledged();
    }
    let OperatorActions { upgrades, downgrades, too_old, .. } = operator_actions;
    println!("{upgrades} upgrades, {downgrades} back, {too_old} too old; {acknowledged} answers");
    assert!(upgrades > 40 && downgrades > 40, "{operator_actions:?}");
    assert!(too_old > 0, "the cluster's version rises in some runs: {operator_actions:?}");
}
