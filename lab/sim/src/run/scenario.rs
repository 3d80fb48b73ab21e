//! Scenarios: a state machine, its clients and their checks, as a plan runs them.

use std::collections::BTreeMap;

use crate::application::Application;
use crate::application::exactly_once::{ExactlyOnce, member_options};
use crate::application::tally::TallyApplication;
use crate::clients::Clients;
use crate::clients::exactly_once::ExactlyOnceClients;
use crate::clients::tally::TallyClients;
use crate::core_world::{self, CoreOptions};
use crate::failure::Failure;
use crate::faults::FaultRates;
use crate::run::plan::Plan;
use crate::run::{Report, run};
use crate::world::WorldOptions;

/// The default number of clients of the counter.
const TALLY_CLIENTS: u64 = 6;

/// The default number of clients with sessions. It exceeds the session limit, so that sessions are
/// evicted.
const SESSIONS_CLIENTS: u64 = 6;

/// Additional counts of a scenario. Each has a table, a row and a column, such as `["requests",
/// "put", "ok"]`.
pub type Counts = BTreeMap<[&'static str; 3], u64>;

/// The result of a run without a violation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Held {
    /// The report of the run.
    pub report: Report,
    /// How many requests received a response.
    pub requests: u64,
    /// The scenario's own counts.
    pub counts: Counts,
}

/// A type of simulation that runs plans.
pub trait Scenario: Sync {
    /// The scenario's name: one word, which also selects it on the command line.
    fn name(&self) -> &'static str;

    /// Describes the replicated state machine in a sentence.
    fn about(&self) -> &'static str;

    /// The rates at which this scenario injects the plan's faults. A plan that gives these rates,
    /// instead of letting the seed draw them, is the same run.
    fn rates(&self, plan: &Plan) -> FaultRates {
        plan.rates()
    }

    /// How many members a run of the plan has. A plan that asks for this number is the same run.
    fn members(&self, plan: &Plan) -> u64 {
        plan.members
    }

    /// Runs a plan.
    ///
    /// # Errors
    /// The first violation.
    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>>;
}

/// The counter, which persists nothing except its log.
#[derive(Clone, Copy, Debug, Default)]
pub struct TallyScenario;

/// The consensus module alone. Each step is compared with the specification.
#[derive(Clone, Copy, Debug, Default)]
pub struct CoreScenario;

/// The default scenarios of a sweep.
pub const SCENARIOS: [&dyn Scenario; 2] = [&TallyScenario, &CoreScenario];

/// How many members may join the core world. With three voters, a change may then replace a
/// majority of them.
const CORE_JOINERS: u64 = 2;

/// The rate of membership changes, which leaves most of them time to finish.
const CORE_CHANGES_PER_MINUTE: u64 = 30;

/// The rate of leadership transfers and step-downs.
const CORE_TRANSFERS_PER_MINUTE: u64 = 20;

impl Scenario for TallyScenario {
    fn name(&self) -> &'static str {
        "tally"
    }

    fn about(&self) -> &'static str {
        "a counter that keeps nothing but its log"
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        let clients = TallyClients::new(plan.clients.unwrap_or(TALLY_CLIENTS));
        held(TallyApplication, plan, clients)
    }
}

impl Scenario for CoreScenario {
    fn name(&self) -> &'static str {
        "core"
    }

    fn about(&self) -> &'static str {
        "the consensus module alone; each step is held to the specification"
    }

    /// A single source of proposals replaces the clients, so the plan's number of clients has no
    /// effect.
    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        // One half of the runs has membership changes, and the other half corrupted logs.
        let mut choices = plan.seed.choices();
        let changes = choices.below(2);
        let options = CoreOptions {
            members: plan.members,
            joiners: changes * CORE_JOINERS,
            changes_per_minute: changes * CORE_CHANGES_PER_MINUTE,
            transfers_per_minute: CORE_TRANSFERS_PER_MINUTE,
            rates: plan.rates(),
            suppressed: plan.suppressed.clone(),
            lines_max: plan.lines_max,
            ..CoreOptions::default()
        };
        let report = core_world::run(options, choices, plan.duration_us)?;
        Ok(Held {
            requests: report.acknowledged + report.reads,
            counts: Counts::new(),
            report: Report {
                trace_hash: report.trace_hash,
                events: report.events,
                simulated_us: report.simulated_us,
                commands: report.acknowledged as usize,
                faults: report.faults,
                ..Report::default()
            },
        })
    }
}

/// The scenario `sessions`.
#[derive(Clone, Copy, Debug, Default)]
pub struct SessionsScenario;

impl Scenario for SessionsScenario {
    fn name(&self) -> &'static str {
        "sessions"
    }

    fn about(&self) -> &'static str {
        "a list with sessions; each number stands there once, in its client's order"
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        let mut clients = ExactlyOnceClients::new(plan.clients.unwrap_or(SESSIONS_CLIENTS));
        let world = WorldOptions { member: member_options(), ..plan.world() };
        let choices = plan.seed.choices();
        let report = run(ExactlyOnce, world, choices, plan.duration_us, &mut clients)?;
        Ok(Held { report, requests: clients.requests(), counts: Counts::new() })
    }
}

/// Runs a plan with clients.
///
/// # Errors
/// The first violation.
pub fn held<A: Application>(
    application: A,
    plan: &Plan,
    mut clients: impl Clients<A>,
) -> Result<Held, Box<Failure>> {
    let (world, choices) = (plan.world(), plan.seed.choices());
    let report = run(application, world, choices, plan.duration_us, &mut clients)?;
    Ok(Held { report, requests: clients.requests(), counts: Counts::new() })
}
