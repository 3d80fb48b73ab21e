//! Tests a sharded service in a simulated cluster: see [`ShardSimulation`].
//!
//! Each host runs the shipped [`Host`](jangada::host::Host) and log, and the shard directory,
//! router and agent of [`jangada_shards`], on the simulated disks, network and clocks of
//! [`jangada_sim`].
//!
//! | part | responsible for |
//! |---|---|
//! | `setup` | what a seed decides before a run: hosts, threads, limits and fault rates |
//! | `world` | the queue of events, which alone changes the world |
//! | `process`, `threads`, `background`, `network` | what a runtime does for a host |
//! | `joining`, `departures` | hosts that join during the run, and those that are removed or lost |
//! | `backups`, `restored` | backups of the shards, and the logs of groups that are restored |
//! | `simulation`, `application`, `machine` | the user's service, and how the hosts run it |
//! | `store` | the service of the world `sharded` |
//! | `executor`, `calls`, `clients`, `operator` | requests, as futures of real clients and handles
//! | `executor`, `calls`, `clients`, `operator` | requests: futures of real clients and handles |
//! | `model` | an unsplit state, with which all replies are compared |
//! | `chaos`, `upgrades` | faults; other programs on the hosts |
//! | `checker`, `rest` | what must hold at every step, and once the faults have stopped |
//! | `journal`, `report` | the timeline, the counts and the result of a run |
//! | [`histories`] | scripted runs, each of which repeats a failure of another system |

pub mod histories;

mod application;
mod background;
mod backups;
mod calls;
mod chaos;
mod checker;
mod clients;
mod departures;
mod executor;
mod joining;
mod journal;
mod machine;
mod model;
mod network;
mod operator;
mod process;
mod report;
mod rest;
mod restored;
mod setup;
mod simulation;
mod store;
mod threads;
mod timeliness;
mod upgrades;
mod world;

pub use application::Request;
#[doc(hidden)]
pub use jangada_sim::Plan;
#[doc(inline)]
pub use jangada_sim::{Choices, TestFailure};
pub use simulation::ShardSimulation;
#[doc(hidden)]
pub use store::ShardedScenario;

/// **Unstable.** The table of a run's [`Counts`](jangada_sim::run::scenario::Counts) that says how
/// often groups were split, members removed, and so on.
pub const HAPPENED: &str = "happened";
