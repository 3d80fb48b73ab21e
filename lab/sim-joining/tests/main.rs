//! The worlds `joining`, `ensemble` and `move`: a few seeds of each.

use jangada_sim::run::sweep::Next;
use jangada_sim::run::tasks::HAPPENED;
use jangada_sim::{Plan, Scenario, Seed, SweepOptions, sweep};
use jangada_sim_joining::{
    EnsembleScenario, FirstStartScenario, JoiningScenario, MoveScenario, histories,
};

const WORLDS: [&dyn Scenario; 4] =
    [&JoiningScenario, &FirstStartScenario, &EnsembleScenario, &MoveScenario];

/// Checks that the first seeds hold, and that each of the `events` happens in them.
fn holds(world: &'static dyn Scenario, seeds_max: u64, events: &[&'static str]) {
    let options =
        SweepOptions { plan: Plan::default(), seeds_max, worlds: vec![world], threads: 1 };
    let progress = sweep(&options, |_| Next::Seed).unwrap_or_else(|failed| panic!("{failed}"));
    assert!(progress.requests > 0);
    for what in events {
        let counts = &progress.counts;
        assert!(counts.contains_key(&[HAPPENED, what, "all"]), "no {what} in {counts:?}");
    }
}

#[test]
fn there_is_one_cluster_whatever_the_operator_does() {
    let events =
        ["declares", "wipes", "returns images", "starts copies", "set aside", "last reads"];
    holds(&JoiningScenario, 12, &events);
    holds(&EnsembleScenario, 12, &events);
}

#[test]
fn no_empty_cluster_begins_where_a_witness_knows_better() {
    let events = ["loses volumes", "silences the dialers", "loses the first member out of reach"];
    holds(&FirstStartScenario, 24, &events);
}

#[test]
fn an_image_of_a_running_member_is_noticed() {
    for seed in 0..3 {
        let plan = Plan { seed: Seed::Number(seed), ..Plan::default() };
        let run = histories::image_of_a_running_member(&plan);
        run.unwrap_or_else(|failure| panic!("{seed}: {}", failure.reason));
    }
}

#[test]
fn no_write_is_lost_on_the_way_from_zookeeper_and_back() {
    let events = [
        "gives damaged files up",
        "loses a sender",
        "crashes in a directory",
        "directories handed back",
    ];
    holds(&MoveScenario, 20, &events);
}

#[test]
fn a_new_member_that_restarts_without_entries_accepts_its_leader() {
    // With some seeds, the first entries arrive together with the term.
    let holds = |seed: &u64| {
        let plan = Plan { seed: Seed::Number(*seed), ..Plan::default() };
        let Err(failure) = histories::power_loss_after_admission(&plan) else { return true };
        let reason = failure.reason.to_string();
        assert!(reason.starts_with("the new member has no entry yet"), "{reason}");
        false
    };
    assert_eq!((0..20).filter(holds).take(3).count(), 3);
}

#[test]
fn the_servers_bootstrap_again_if_the_initial_member_is_lost_before_a_second_votes() {
    for (seed, has_entries) in [(0, false), (1, false), (0, true), (1, true)] {
        let plan = Plan { seed: Seed::Number(seed), ..Plan::default() };
        let run = histories::initial_member_is_lost(&plan, has_entries);
        run.unwrap_or_else(|failure| panic!("{seed}, {has_entries}: {}", failure.reason));
    }
}

#[test]
fn a_run_is_the_same_with_a_timeline() {
    for world in WORLDS {
        let plan = Plan { seed: Seed::Number(4), duration_us: 3_000_000, ..Plan::default() };
        let run = |plan| world.run(&plan).unwrap_or_else(|failure| panic!("{}", failure.reason));
        assert_eq!(run(Plan { lines_max: 1, ..plan.clone() }), run(plan));
    }
}
