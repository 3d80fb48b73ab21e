//! Runs the service of [`jangada_zookeeper`] in the simulated world of [`jangada_sim`].
//!
//! The tree, the sessions, the pipelines, the watches and the countdown are the shipped code. This
//! crate takes the place of the sockets and the tasks (`driver.rs`), and has clients that check
//! what ZooKeeper promises them (`client.rs`, `lifetimes.rs`). Its members also visit each other,
//! and admit servers without data. The world `ensemble` has the bootstrap and `reconfig`.

mod client;
mod driver;
mod lifetimes;

use std::io;

use jangada::NodeId;
use jangada_sim::application::joining::Joining;
use jangada_sim::run::scenario::{Held, Scenario};
use jangada_sim::{Application, Choices, Clients, DiskHandle, Failure, Plan, WorldOptions};
use jangada_zookeeper::Machine;
use jangada_zookeeper::service::{Mode, Settings, Shared};

/// The default number of clients.
const CLIENTS: u64 = 4;

/// The label of the separate random stream that decides whether reads are linearizable, so that
/// this choice does not shift the run's other decisions.
const READ_MODE_LABEL: u64 = 0x7a6b_2072_6561_6473;

/// The label of the stream that decides whether memory and space are scarce.
const SCARCITY_LABEL: u64 = 0x7a6b_2073_6361_7263;

/// The label of the stream that decides whether members send their clients away.
const MODES_LABEL: u64 = 0x7a6b_206d_6f64_6573;

/// The scenario `zookeeper`.
#[derive(Clone, Copy, Debug, Default)]
pub struct ZooKeeperScenario;

impl Scenario for ZooKeeperScenario {
    fn name(&self) -> &'static str {
        "zookeeper"
    }

    fn about(&self) -> &'static str {
        "ZooKeeper's tree; clients check the order of their pipelines, their watches, and expiry"
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        let choices = plan.seed.choices();
        let has_linearizable_reads = choices.apart(READ_MODE_LABEL).below(4) == 0;
        let is_scarce = choices.apart(SCARCITY_LABEL).below(4) == 0;
        let clients = plan.clients.unwrap_or(CLIENTS);
        let mut driver = driver::Driver::new(clients, has_linearizable_reads, is_scarce);
        if !is_scarce && choices.apart(MODES_LABEL).below(2) == 0 {
            driver.follow_modes();
        }
        let application = Tree { has_linearizable_reads };
        let world = WorldOptions { placement: None, ..plan.world() };
        let report = jangada_sim::run(application, world, choices, plan.duration_us, &mut driver)?;
        Ok(Held { report, requests: driver.requests(), counts: driver.counts })
    }
}

/// The simulated application. Unless its driver follows the modes, the service keeps its clients
/// even when it has no leader. The leases alone must then keep a client from relying on an expired
/// session.
struct Tree {
    has_linearizable_reads: bool,
}

impl Application for Tree {
    type StateMachine = Machine;
    type Worker = ();

    fn open(&self, disk: &DiskHandle, member: NodeId) -> io::Result<(Machine, ())> {
        self.open_with_seed(disk, member, member.0)
    }

    fn open_with_seed(&self, _: &DiskHandle, _: NodeId, seed: u64) -> io::Result<(Machine, ())> {
        let mut settings = Settings::default();
        settings.session_timeout_ms = 1..=i32::MAX;
        settings.has_linearizable_reads = self.has_linearizable_reads;
        let service = Shared::new(settings, jangada_sim::choices::mix(seed));
        service.with(|service| service.set_mode(Mode::Serving));
        Ok((Machine::new(service), ()))
    }

    fn joining(&self, _: &mut Choices) -> Option<Joining<Machine>> {
        Some(jangada_sim_joining::joining())
    }

    fn work(&self, (): &mut (), _: u64) -> io::Result<Option<u64>> {
        Ok(None)
    }
}
