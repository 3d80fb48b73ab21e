//! What all worlds have in common.

use jangada_sim::run::plan::FaultPlan;
use jangada_sim::{Plan, Seed};
use jangada_sim_etcd::WORLDS;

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
