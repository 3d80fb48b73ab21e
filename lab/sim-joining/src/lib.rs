//! The worlds `joining`, `first-start`, `ensemble` and `move`: one cluster, whatever happens.
//!
//! Each server runs the shipped host, log, peer table, handshake and joining. `joining` has the
//! policy and the reconciler of `jangada server`, and `ensemble` those of `jangada zookeeper`.
//! `move` adds ZooKeeper's files and the shipped tree.
//!
//! | part | responsible for |
//! |---|---|
//! | `member` | the threads of a member, on the [simulated runtime](jangada_sim::runtime) |
//! | `ledger` | the state machine: a list of writes |
//! | `world` | the machines with their files and volumes, and the faults |
//! | `process` | what both kinds of server do with a member |
//! | `volume` | a server's data directory, whose files the shipped life cycle moves |
//! | `declared`, `listed`, `ensemble` | what each kind of server does in that life cycle |
//! | `operator`, `losses` | the operator's steps and mistakes; `losses` for `listed` |
//! | `checks` | what must hold, and the mistakes that excuse a loss |
//! | `folders`, `seat` | ZooKeeper's files in memory, and the other state of `move` |
//! | `moving` | the servers, the operator and the checks of `move` |
//! | [`histories`] | scripted runs |
//! | `report` | a run, and the state of its servers at a failure |
//! | `watch` | visits, and the part of [`joining`] that the servers of the other worlds run |

pub mod histories;

mod checks;
mod declared;
mod ensemble;
mod folders;
mod ledger;
mod listed;
mod losses;
mod member;
mod moving;
mod operator;
mod process;
mod report;
mod seat;
mod volume;
mod watch;
mod world;

use jangada_sim::{Failure, Held, Plan, Scenario};

pub use crate::watch::joining;
use crate::world::Kind;

/// The scenario `joining`.
#[derive(Clone, Copy, Debug, Default)]
pub struct JoiningScenario;

/// The scenario `first-start`.
#[derive(Clone, Copy, Debug, Default)]
pub struct FirstStartScenario;

/// The scenario `ensemble`.
#[derive(Clone, Copy, Debug, Default)]
pub struct EnsembleScenario;

/// The scenario `move`.
#[derive(Clone, Copy, Debug, Default)]
pub struct MoveScenario;

impl Scenario for JoiningScenario {
    fn name(&self) -> &'static str {
        "joining"
    }

    fn about(&self) -> &'static str {
        "servers that join automatically, and an operator's mistakes; runs twelve times as long"
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        report::run(plan, Kind::Declared)
    }
}

impl Scenario for FirstStartScenario {
    fn name(&self) -> &'static str {
        "first-start"
    }

    fn about(&self) -> &'static str {
        "servers with etcd's flags that lose any set of volumes; runs twelve times as long"
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        report::run(plan, Kind::Listed)
    }
}

impl Scenario for EnsembleScenario {
    fn name(&self) -> &'static str {
        "ensemble"
    }

    fn about(&self) -> &'static str {
        "ZooKeeper's servers, and an operator's mistakes; runs twelve times as long"
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        report::run(plan, Kind::Ensemble)
    }
}

impl Scenario for MoveScenario {
    fn name(&self) -> &'static str {
        "move"
    }

    fn about(&self) -> &'static str {
        "the move from ZooKeeper's files, and the way back; runs until both are done"
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        report::run(plan, Kind::Move)
    }
}
