//! The simulator's world `sharded`: hosts with many Raft groups, which split and move under faults.
//!
//! Each host runs the shipped [`Host`](jangada::host::Host) and the shipped log, on the simulated
//! disks, network and clocks of [`jangada_sim`]. Its groups are the ranges of the store in
//! `examples/sharded`, whose router, agent and balancer run here too.
//!
//! | part | responsible for |
//! |---|---|
//! | `setup` | what a seed decides before a run: hosts, threads, limits and fault rates |
//! | `world` | the queue of events, which alone changes the world |
//! | `process`, `threads`, `background`, `network` | what a runtime does for a host |
//! | `joining` | a host that joins during the run |
//! | `machine` | the state machine of a range, which reports what it applies |
//! | `executor`, `clients`, `operator` | requests and operations, as futures of the real handles |
//! | `chaos`, `upgrades` | faults; other programs on the hosts |
//! | `checker`, `rest` | what must hold at every step, and once the faults have stopped |
//! | `journal`, `report` | the timeline, the counts and the result of a run |
//! | [`histories`] | scripted runs, each of which repeats a failure of another system |

pub mod histories;

mod background;
mod chaos;
mod checker;
mod clients;
mod executor;
mod joining;
mod journal;
mod machine;
mod network;
mod operator;
mod process;
mod report;
mod rest;
mod setup;
mod threads;
mod upgrades;
mod world;

use jangada_sim::{Failure, FaultRates, Held, Plan, Scenario};

use crate::setup::Setup;
use crate::world::World;

/// The table of a run's [`Counts`](jangada_sim::run::scenario::Counts) that says how often groups
/// were split, members removed, and so on.
pub const HAPPENED: &str = "happened";

/// How many times longer than planned a run has faults. The balancer needs several seconds to split
/// the first range and to spread its parts.
const DURATION_TIMES: u64 = 3;

/// The scenario `sharded`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ShardedScenario;

impl Scenario for ShardedScenario {
    fn name(&self) -> &'static str {
        "sharded"
    }

    fn about(&self) -> &'static str {
        "many groups that split and move between five to seven hosts; runs three times as long"
    }

    fn rates(&self, plan: &Plan) -> FaultRates {
        setup::rates(plan)
    }

    fn members(&self, plan: &Plan) -> u64 {
        Setup::of(plan).hosts
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        World::run(Setup::of(plan), |world| {
            world.start_load();
            world.run_for(DURATION_TIMES * plan.duration_us)
        })
    }
}
