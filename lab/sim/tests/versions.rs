//! Runs many seeds in which members with two program versions are upgraded and downgraded one by
//! one during other faults.

use jangada::raw::{FEATURE_LEVEL, Options};
use jangada_net::handshake::NEWEST_VERSION;
use jangada_net::wire::NEXT_VERSION;
use jangada_sim::application::tally::TallyApplication;
use jangada_sim::clients::tally::TallyClients;
use jangada_sim::faults::Fault;
use jangada_sim::run::sweep::survivable;
use jangada_sim::world::programs::Program;
use jangada_sim::{Choices, FaultRates, OperatorActions, Plan, Seed, WorldOptions, run};

const OLD: Program = Program { wire: NEWEST_VERSION, level: FEATURE_LEVEL };
const NEW_WIRE: Program = Program { wire: NEXT_VERSION, ..OLD };
const NEW: Program = Program { level: FEATURE_LEVEL + 1, ..NEW_WIRE };

#[test]
fn upgrades_and_downgrades_lose_no_write() {
    let mut operator_actions = OperatorActions::default();
    for seed in 0..40 {
        // In half of the runs the cluster version can rise, which rules out a downgrade.
        let programs = if seed % 2 == 0 { vec![OLD, NEW_WIRE] } else { vec![OLD, NEW, NEW] };
        operator_actions.add(run_programs(seed, programs, |_| {}));
    }
    let OperatorActions { upgrades, downgrades, too_old, .. } = operator_actions;
    assert!(upgrades > 40 && downgrades > 40, "{operator_actions:?}");
    assert!(too_old > 0, "the cluster's version rises in some runs: {operator_actions:?}");
}

/// These are the runs above in which the version rises otherwise.
#[test]
fn the_old_program_can_always_return_while_the_version_is_held() {
    let mut operator_actions = OperatorActions::default();
    for seed in (1..40).step_by(2) {
        let hold = |member: &mut Options| member.holds_version = true;
        operator_actions.add(run_programs(seed, vec![OLD, NEW, NEW], hold));
    }
    let OperatorActions { downgrades, too_old, .. } = operator_actions;
    assert!(downgrades > 20 && too_old == 0, "{operator_actions:?}");
}

/// Runs a seed in which each start of a member draws one of the programs.
fn run_programs(seed: u64, programs: Vec<Program>, change: fn(&mut Options)) -> OperatorActions {
    let mut choices = Choices::of_seed(seed);
    let rates = FaultRates::swarm(&mut choices, &survivable())
        .with(Fault::ProcessKilled, 30_000)
        .with(Fault::MembersChanged, 10_000);
    let mut member = Plan { seed: Seed::Number(seed), ..Plan::default() }.limits();
    change(&mut member);

    let options = WorldOptions { rates, programs, member, ..WorldOptions::default() };
    let result = run(TallyApplication, options, choices, 15_000_000, &mut TallyClients::new(6));
    result.unwrap_or_else(|failure| panic!("seed {seed}: {failure}")).operator_actions
}
