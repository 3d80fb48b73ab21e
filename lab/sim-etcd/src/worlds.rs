//! The scenarios of the server's store, and all scenarios by name.

use jangada_sim::clients::Clients;
use jangada_sim::failure::Failure;
use jangada_sim::faults::{FAULTS, Fault, FaultRates, OPERATIONS};
use jangada_sim::run::run;
use jangada_sim::run::scenario::{CoreScenario, Counts, Held, Scenario, TallyScenario, held};
use jangada_sim::{Plan, WorldOptions};

use crate::consul::{ConsulClients, HealthClients};
use crate::store::StoreApplication;
use crate::store_clients::{StoreClients, StoreLoad};
use crate::workload::operations::Operations;
use crate::workload::{Workload, WorkloadOptions};

/// The production store with the server's request handling. A model checks every response.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreScenario;

/// The production store without the API. The checkers verify every history by its revisions.
#[derive(Clone, Copy, Debug, Default)]
pub struct HistoryScenario;

/// The production store while an operator works on its servers.
#[derive(Clone, Copy, Debug, Default)]
pub struct OperatorScenario;

/// The production store with Consul's front.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConsulScenario;

/// The same with hosts, their agents and health checks.
#[derive(Clone, Copy, Debug, Default)]
pub struct HealthScenario;

/// All scenarios, including those of [`jangada_sim`].
pub const WORLDS: [&dyn Scenario; 7] = [
    &StoreScenario,
    &HistoryScenario,
    &TallyScenario,
    &CoreScenario,
    &OperatorScenario,
    &ConsulScenario,
    &HealthScenario,
];

/// How many times longer than planned the operator's scenario runs. It needs the time, because the
/// rule of service lets writes fail for ten seconds.
const OPERATOR_TIMES: u64 = 6;

/// Keeps the operator's decisions separate from those about failures.
const OPERATIONS_LABEL: u64 = 0x6f70_7320_7261_7465;

/// The default number of clients that compete for Consul's locks.
const LOCKERS: u64 = 5;

/// The scenario with this name.
#[must_use]
pub fn scenario(name: &str) -> Option<&'static dyn Scenario> {
    WORLDS.into_iter().find(|scenario| scenario.name() == name)
}

impl Scenario for StoreScenario {
    fn name(&self) -> &'static str {
        "store"
    }

    fn about(&self) -> &'static str {
        "the key-value store with its engine and API; a model judges every answer"
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        let options = WorkloadOptions::default();
        let clients = plan.clients.unwrap_or(options.clients);
        let mut workload = Workload::new(WorkloadOptions { clients, ..options });
        let (world, choices) = (plan.world(), plan.seed.choices());
        let report = run(StoreApplication, world, choices, plan.duration_us, &mut workload)?;
        let (requests, counts) = (workload.requests(), workload.coverage().counts());
        Ok(Held { report, requests, counts })
    }
}

impl Scenario for HistoryScenario {
    fn name(&self) -> &'static str {
        "history"
    }

    fn about(&self) -> &'static str {
        "the key-value store without its API; every history is judged by its revisions"
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        let load = StoreLoad::default();
        let load = StoreLoad { clients: plan.clients.unwrap_or(load.clients), ..load };
        held(StoreApplication, plan, StoreClients::new(load))
    }
}

impl Scenario for OperatorScenario {
    fn name(&self) -> &'static str {
        "operator"
    }

    fn about(&self) -> &'static str {
        "the key-value store while an operator works on its servers; runs six times as long"
    }

    /// Draws the operator's actions twice, so that most runs have some.
    fn rates(&self, plan: &Plan) -> FaultRates {
        let mut choices = plan.seed.choices().apart(OPERATIONS_LABEL);
        let operations = |fault: &Fault| OPERATIONS.contains(fault);
        let drawn: Vec<Fault> = plan.faults.drawn.iter().copied().filter(operations).collect();
        let mut rates = plan.rates().or(&FaultRates::swarm(&mut choices, &drawn));
        // Here the operator changes the membership only through the API, which checks each request.
        // The API cannot detect corruption.
        let others = |fault: &Fault| {
            let is_internal = matches!(fault, Fault::MembersChanged | Fault::MachineErred);
            is_internal || fault.corrupts()
        };
        for fault in FAULTS.into_iter().filter(others) {
            rates = rates.with(fault, 0);
        }
        rates
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        let world = WorldOptions { rates: self.rates(plan), ..plan.world() };
        operate(plan, world, Operations::default())
    }
}

impl Scenario for HealthScenario {
    fn name(&self) -> &'static str {
        "health"
    }

    fn about(&self) -> &'static str {
        "agents and checks; in the end, DNS names exactly the living instances"
    }

    fn rates(&self, plan: &Plan) -> FaultRates {
        ConsulScenario.rates(plan)
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        let world = WorldOptions { rates: self.rates(plan), ..plan.world() };
        let (mut clients, choices) = (HealthClients::default(), plan.seed.choices());
        let report = run(StoreApplication, world, choices, plan.duration_us, &mut clients)?;
        Ok(Held { report, requests: clients.requests(), counts: Counts::new() })
    }
}

impl Scenario for ConsulScenario {
    fn name(&self) -> &'static str {
        "consul"
    }

    fn about(&self) -> &'static str {
        "Consul's API on the store; a lock never has two holders, and no wake-up is lost"
    }

    /// Without the faults that make a member's state wrong, which no client could tell.
    fn rates(&self, plan: &Plan) -> FaultRates {
        let spoils = |fault: &Fault| *fault == Fault::MachineErred || fault.corrupts();
        FAULTS.into_iter().filter(spoils).fold(plan.rates(), |rates, fault| rates.with(fault, 0))
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        let world = WorldOptions { rates: self.rates(plan), ..plan.world() };
        let mut clients = ConsulClients::new(plan.clients.unwrap_or(LOCKERS));
        let choices = plan.seed.choices();
        let report = run(StoreApplication, world, choices, plan.duration_us, &mut clients)?;
        Ok(Held { report, requests: clients.requests(), counts: Counts::new() })
    }
}

fn operate(
    plan: &Plan,
    mut world: WorldOptions,
    mut clients: Operations,
) -> Result<Held, Box<Failure>> {
    if world.rates.of(Fault::BulkLoaded) > 0 {
        // A seed may draw a queue that is too short for the load.
        world.member.held_bytes_max = jangada::raw::Options::default().held_bytes_max;
    }
    let duration_us = OPERATOR_TIMES * plan.duration_us;
    let report = run(StoreApplication, world, plan.seed.choices(), duration_us, &mut clients)?;
    Ok(Held { report, requests: clients.requests(), counts: Counts::new() })
}
