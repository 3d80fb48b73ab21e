//! What all worlds have in common.

use jangada_sim::run::plan::FaultPlan;
use jangada_sim::{Plan, Seed};
use jangada_sim_etcd::{WORLDS, scenario};

#[test]
fn a_plan_with_the_rates_of_its_world_is_the_same_run() {
    for world in WORLDS {
        for seed in 0..3 {
            let drawn = Plan { seed: Seed::Number(seed), duration_us: 500_000, ..Plan::default() };
            let faults = FaultPlan::of_rates(&world.rates(&drawn));
            let given = Plan { faults, ..drawn.clone() };
            let [drawn, given] = [drawn, given].map(|plan| world.run(&plan).expect("it holds"));
            assert_eq!(drawn, given, "world {}, seed {seed}", world.name());
        }
    }
}

#[test]
fn leaders_admit_servers_without_data_beside_each_front() {
    let faults: FaultPlan = "members-changed=0.1,power-lost=0.005".parse().expect("known faults");
    for name in ["store", "history", "consul"] {
        let admits = |seed| {
            let (seed, faults) = (Seed::Number(seed), faults.clone());
            let plan = Plan { seed, faults, duration_us: 4_000_000, ..Plan::default() };
            let held = scenario(name).expect("there is such a world").run(&plan);
            held.unwrap_or_else(|failure| panic!("{failure}")).report.operator_actions.admitted > 0
        };
        assert!((0..30).any(admits), "world {name}");
    }
}
