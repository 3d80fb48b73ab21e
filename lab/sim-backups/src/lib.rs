//! The simulator's world `backups`: each restored state is one that the cluster had, and is no
//! older than its members have reported.
//!
//! | part | responsible for |
//! |---|---|
//! | `bucket` | the objects, and the faults of their store |
//! | `cluster` | members with the shipped store and schedule, over a model of consensus |
//! | `drill` | restores, and what must hold for them |
//! | `operator` | outages, wrong clocks, rehearsals and disasters |

mod bucket;
mod cluster;
mod drill;
mod operator;

use jangada_sim::run::tasks::run_tasks;
use jangada_sim::{Failure, Held, Plan, Scenario};

/// How many times longer than planned a run lasts, so that it has several full backups.
const DURATION_TIMES: u64 = 20;

/// The scenario `backups`.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupsScenario;

impl Scenario for BackupsScenario {
    fn name(&self) -> &'static str {
        "backups"
    }

    fn about(&self) -> &'static str {
        "scheduled and continuous backups, and restores; runs twenty times as long"
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        let (size, until_us) = (plan.members, DURATION_TIMES * plan.duration_us);
        run_tasks(plan, |judge| operator::run(judge, size, until_us))
    }
}
