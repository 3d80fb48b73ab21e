//! Simulates a cluster that replicates your state machine. The production code runs on simulated
//! disks, a simulated network and a simulated clock, with injected faults.
//!
//! A seed determines the whole run ([`choices`]). Two runs of one seed produce the same trace hash
//! ([`trace`](world::trace)). The code under test is not modified for the simulator:
//!
//! - The log opens its files through [`jangada_wal::Disk`] ([`disk`]). A persistent state machine
//!   uses the same disk, and both suffer the same disk faults.
//! - The [`world`] steps members as a runtime steps them. Members exchange messages over the
//!   simulated network ([`network`](runtime::network)), after the production handshakes.
//! - Faults have names and counters ([`faults`]). The conditions that must hold are [`invariants`].
//!
//! A [`Plan`] describes one run: seed, members, duration and faults. A [`Scenario`] runs plans:
//! with your own state machine ([`Simulation`]), with a counter, or with the consensus module alone
//! ([`scenario`](run::scenario)). The package `jangada-sim-etcd` adds the scenarios of the server's
//! store.
//!
//! [`sweep()`] runs consecutive seeds on several threads. [`explore()`] also explains the first
//! failure: it prints a timeline ([`timeline`](world::timeline)), shrinks the run
//! ([`shrink`](run::shrink)) and returns a file that replays it ([`regression`](run::regression)).
//! Both build on [`run()`], one run of an [`Application`] and its [`Clients`]: first with faults,
//! then without, until all work has finished.
//!
//! Two more tools test the consensus module. The [`checker`] explores all its interleavings within
//! small bounds. The [`core_world`] runs it alone, which is fast enough for long runs. Both compare
//! each step with the [`specification`]. So does the [`sandbox`], in which a script steers the
//! production members.
//!
//! # Your own state machine
//!
//! ```
//! use jangada::{Context, StateMachine};
//! use jangada_sim::Simulation;
//!
//! #[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
//! struct Counter(u64);
//!
//! impl StateMachine for Counter {
//!     type Command = u64;
//!     type Reply = u64;
//!
//!     fn apply(&mut self, amount: u64, _: &Context) -> u64 {
//!         self.0 += amount;
//!         self.0
//!     }
//! }
//!
//! Simulation::new("counter", Counter::default, |choices, _number| choices.below(10))
//!     .check("no acknowledged command is lost", |counter, sent| {
//!         let acknowledged = sent.iter().filter(|sent| sent.reply.is_some());
//!         let sum: u64 = acknowledged.map(|sent| sent.command).sum();
//!         if counter.0 >= sum { Ok(()) } else { Err(format!("{} of {sum}", counter.0)) }
//!     })
//!     .seeds(0..1)
//!     .test();
//! ```
//!
//! [`Simulation::durable`] takes a state machine with its own storage. For one of the byte layer,
//! implement [`Application`] and [`Clients`].
//!
//! # Stability
//!
//! The stable API is [`Simulation`] and the other types on this page. All modules are **unstable**,
//! as is every item whose documentation begins with that word: any release may change them.

pub mod application;
pub mod bounds;
pub mod checker;
pub mod choices;
pub mod clients;
pub mod core_world;
pub mod disk;
pub mod failure;
pub mod fault_injector;
pub mod faults;
pub mod history;
pub mod invariants;
pub mod linearizability;
pub mod panics;
pub mod run;
pub mod runtime;
pub mod sandbox;
pub mod specification;
pub mod world;

mod exit_reason;

#[doc(inline)]
pub use application::calls::Calls;
#[doc(inline)]
pub use choices::Choices;
#[doc(inline)]
pub use clients::proposers::{ClientView, Sent};
#[doc(inline)]
pub use run::seed::Seed;
#[doc(inline)]
pub use run::simulation::{Simulation, TestFailure};

// Short paths into the unstable modules, for the other instruments.
#[doc(hidden)]
pub use self::{
    application::Application,
    bounds::Bounds,
    clients::Clients,
    disk::ledger::{CorruptionCounts, Ledger},
    disk::sectors::SECTOR_BYTES,
    disk::{DiskHandle, Moment, SimDisk, SimFile},
    failure::Failure,
    faults::{Fault, FaultCounts, FaultRates},
    run::explore::{Found, explore},
    run::plan::{FaultPlan, Plan},
    run::scenario::{Held, Scenario},
    run::sweep::{SweepOptions, sweep},
    run::{Report, Rest, run},
    world::operator::OperatorActions,
    world::topology::Topology,
    world::trace::Trace,
    world::{World, WorldOptions},
};
