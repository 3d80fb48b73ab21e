//! Tests your own state machine in a few lines.
//!
//! [`Simulation::test`] has three parts, and only the second depends on seeds:
//!
//! 1. Copies of the state machine apply the same commands without a cluster. They crash within
//!    `apply`, exchange snapshots and run at different times. That finds most bugs, and their
//!    causes.
//! 2. Clusters run under the faults that their seeds draw.
//! 3. A scripted cluster sends a snapshot to a member that was down, and then restarts all members.
//!
//! Each command must have the same position, reply and effect on every member, across restarts, and
//! the members' whole states must be equal. All work must finish once faults stop.
//! [`Simulation::check`] and [`Simulation::reads`] add the state machine's own invariants.

use std::fmt::{self, Debug};
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use jangada::{Durable, DurableStateMachine, IntoReplica, Replicated, StateMachine, StorageError};

use crate::application::calls::{self, CallCounter, Calls};
use crate::application::comparison::Comparison;
use crate::application::subject::{Observe, Source, describe};
use crate::choices::Choices;
use crate::clients::Clients;
use crate::clients::proposers::{Check, ClientView, Proposers, Run, Sent, Workload};
use crate::clients::script::{self, Script};
use crate::failure::Failure;
use crate::faults::Fault;
use crate::invariants::Violation;
use crate::panics::caught;
use crate::run::determinism;
use crate::run::explore::{FailureReport, explain_and_shrink};
use crate::run::plan::{FaultPlan, Plan};
use crate::run::run;
use crate::run::scenario::{Counts, Held, Scenario};
use crate::run::seed::Seed;
use crate::run::sweep::{FailedSeed, Next, SweepOptions, sweep};
use crate::run::upgrade::{self, Build};
use crate::world::WorldOptions;

/// The number of clients, unless the plan gives one.
const CLIENTS: u64 = 4;

/// The seeds of a test, and the simulated microseconds of faults in each. They are few, so that the
/// test can run with every build.
const SEEDS: Range<u64> = 0..5;
const DURATION_US: u64 = 5_000_000;

/// How often a test kills a member, in parts per million of each tenth of a second: about once a
/// second in a cluster of three. Other faults matter less to a state machine, so seeds draw those.
const KILL_RATE: u32 = 30_000;

/// The smallest chunk of a snapshot. The files of a storage engine have megabytes even when they
/// are nearly empty, and would not arrive within a run in the smallest chunks that seeds draw.
const CHUNK_BYTES_MIN: usize = 64 << 10;

/// The members' whole states are compared once in this many entries, since that reads all of them.
const STATE_STRIDE: u64 = 16;

/// How many runs a test may spend on shrinking a failure. A run on real files is slow.
const SHRINK_RUNS_MAX: u32 = 100;

/// The variables of the environment that select the first seed and the number of seeds.
const SEED_VARIABLE: &str = "JANGADA_SIM_SEED";
const SEEDS_VARIABLE: &str = "JANGADA_SIM_SEEDS";

/// The table of a scenario's [`Counts`] that holds the calls.
const CALLS: &str = "calls";

/// A state machine, the commands of its clients, and what must hold. Call [`Simulation::test`] in a
/// `#[test]`. A simulation is also a [`Scenario`], which [`explore`](crate::explore()) can run.
///
/// Replies, and states in memory, are compared by what their `Debug` prints, in which the order of
/// a set or a map does not count. Replies are also compared by their [`digest`](jangada::digest).
/// States are also compared by their `checksum`, or else by their digest if they are `Serialize`,
/// or else by the bytes that their view writes.
pub struct Simulation<S: Replicated> {
    name: &'static str,
    workload: Workload<S>,
    plan: Plan,
    seeds: Range<u64>,
    ignored: Vec<&'static str>,
    upgrades: Vec<Box<Upgrade<S>>>,
    /// The result of checking the state machine alone.
    alone: OnceLock<Result<(), Box<Failure>>>,
}

/// Checks the way from this build to a later one.
type Upgrade<S> = dyn Fn(&Workload<S>) -> Result<(), Violation> + Send + Sync;

/// Why a test has failed. Its `Display` is the whole report.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{report}")]
#[non_exhaustive]
pub struct TestFailure {
    /// The violated invariant. For a panic, its source location.
    pub invariant: String,
    /// What was observed, and what to look for.
    pub reason: String,
    /// The failing seed; `None` if the failure depends on none.
    pub seed: Option<Seed>,
    report: String,
}

impl<S: Replicated> Debug for Simulation<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation").field("name", &self.name).finish_non_exhaustive()
    }
}

impl<S: Replicated<Command: Debug, Reply: Debug>> Simulation<S> {
    /// Simulates a state machine in memory. Each start of a member calls `machine`.
    ///
    /// `commands` returns the command with this number, from 1. It must take all its randomness
    /// from the [`Choices`], so that a seed can be replayed.
    pub fn new(
        name: &'static str,
        machine: impl Fn() -> S + Send + Sync + 'static,
        commands: impl Fn(&mut Choices, u64) -> <S as Replicated>::Command + Send + Sync + 'static,
    ) -> Simulation<S>
    where
        S: StateMachine + Debug,
    {
        let create = Box::new(move || machine().into_replica());
        Simulation::of(
            name,
            Source::Memory(create, S::view, |state| format!("{state:?}")),
            commands,
        )
    }

    /// Simulates a durable state machine on real files, in temporary directories. `open` is what
    /// [`Durable::new`] takes, and `commands` is as in [`Simulation::new`].
    ///
    /// After a simulated crash, a member finds its files as they were at its last sync, or at a
    /// later moment, also within `apply`. The end of an append to a file may be missing. Implement
    /// `checksum`, or only replies are compared.
    pub fn durable(
        name: &'static str,
        open: impl Fn(&Path) -> Result<S, StorageError> + Send + Sync + 'static,
        commands: impl Fn(&mut Choices, u64) -> S::Command + Send + Sync + 'static,
    ) -> Simulation<S>
    where
        S: DurableStateMachine,
    {
        let open = Arc::new(open);
        let source = move |root: &Path, sync_after_bytes: u64, observe: Observe| {
            let open = Arc::clone(&open);
            let durable = Durable::new(root, move |directory: &Path| open(directory));
            durable.sync_after_bytes(sync_after_bytes).observe(observe).into_replica()
        };
        Simulation::of(name, Source::Durable(Box::new(source)), commands)
    }

    fn of(
        name: &'static str,
        source: Source<S>,
        commands: impl Fn(&mut Choices, u64) -> S::Command + Send + Sync + 'static,
    ) -> Simulation<S> {
        let generate = Box::new(commands);
        let faults =
            FaultPlan { given: vec![(Fault::ProcessKilled, KILL_RATE)], ..FaultPlan::all() };
        Simulation {
            name,
            workload: Workload {
                source,
                generate,
                decide: None,
                checks: vec![],
                reads: None,
                retries: false,
            },
            plan: Plan { faults, duration_us: DURATION_US, ..Plan::default() },
            seeds: SEEDS,
            ignored: Vec::new(),
            upgrades: Vec::new(),
            alone: OnceLock::new(),
        }
    }

    /// Adds an invariant that every member's state machine must satisfy at the end of a run.
    /// `holds` also receives the acknowledged commands, in the order of their responses, followed
    /// by those whose outcome is in doubt.
    #[must_use]
    pub fn check(
        mut self,
        invariant: &'static str,
        holds: impl Fn(&S, &[Sent<S>]) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        self.workload.checks.push(Check { invariant, holds: Box::new(holds) });
        self
    }

    /// Turns one request in four into a linearizable read. `holds` receives the state machine that
    /// serves the read, and the commands acknowledged before the read began. The state machine must
    /// reflect all of them.
    #[must_use]
    pub fn reads(
        mut self,
        invariant: &'static str,
        holds: impl Fn(&S, &[Sent<S>]) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        self.workload.reads = Some(Check { invariant, holds: Box::new(holds) });
        self
    }

    /// Lets each client in a simulated cluster choose its next command by its earlier replies and
    /// by the time, as a worker does that finishes the job which it has taken. With `None`, it is
    /// asked again within a fifth of a second. All randomness must come from the [`Choices`].
    ///
    /// The checks without a cluster still take the `commands` of the constructor.
    #[must_use]
    pub fn clients(
        mut self,
        next: impl Fn(&mut Choices, &ClientView<'_, S>) -> Option<S::Command> + Send + Sync + 'static,
    ) -> Self {
        self.workload.decide = Some(Box::new(next));
        self
    }

    /// Also checks an upgrade to a later build of a state machine in memory, and the rollback.
    /// `machine` and `commands` are as in [`Simulation::new`].
    ///
    /// Both builds apply the commands of both, except those of a newer version, and load each
    /// other's snapshots. Their replies, checksums and timers must agree, and so must their states
    /// if they have the same `COMMAND_VERSION`. This runs without a cluster. Test the later build
    /// under faults in a simulation of its own.
    #[must_use]
    pub fn upgrade_to<New: StateMachine<Command: Debug, Reply: Debug>>(
        mut self,
        machine: impl Fn() -> New + Send + Sync + 'static,
        commands: impl Fn(&mut Choices, u64) -> <New as StateMachine>::Command + Send + Sync + 'static,
    ) -> Self {
        self.upgrades.push(Box::new(move |Workload { source, generate, .. }| {
            let Source::Memory(create, ..) = source else {
                panic!("`upgrade_to` takes only state machines in memory")
            };
            let open = || create().expect("the check of this build alone has opened it");
            let new = Build { open: &|| upgrade::open(machine()), generate: &commands };
            upgrade::check(&Build { open: &open, generate: &**generate }, &new)
        }));
        Simulation { alone: OnceLock::new(), ..self }
    }

    /// Lets `Debug` print anything for the fields with this name, in any struct of a state or a
    /// reply. Use it for a cache that snapshots skip, or a list whose order means nothing. Digests
    /// and checksums must still be equal.
    #[must_use]
    pub fn ignore_field(mut self, name: &'static str) -> Self {
        self.ignored.push(name);
        Simulation { alone: OnceLock::new(), ..self }
    }

    /// Has every client repeat a command whose outcome is in doubt, without a session, until it
    /// receives a reply. The state machine must then recognise repeated commands itself.
    ///
    /// By default, half of the clients use sessions, and the others never repeat a command.
    #[must_use]
    pub fn retrying(mut self) -> Self {
        self.workload.retries = true;
        self
    }

    /// Sets the seeds of [`Simulation::test`]. By default they are `0..5`.
    ///
    /// The environment overrides them: `JANGADA_SIM_SEEDS=1000` runs that many, and
    /// `JANGADA_SIM_SEED=7` replays one seed, or begins there if both are set.
    #[must_use]
    pub fn seeds(self, seeds: Range<u64>) -> Self {
        Simulation { seeds, ..self }
    }

    /// **Unstable.** Sets the members, clients, duration and faults of [`Simulation::test`]. The
    /// plan's seed is ignored. By default three members suffer five seconds of all faults, with
    /// frequent crashes.
    #[must_use]
    pub fn plan(self, plan: Plan) -> Self {
        Simulation { plan, ..self }
    }

    /// Tests the state machine, and prints how often each of its methods was called.
    ///
    /// # Panics
    /// With the report, if [`Simulation::try_test`] fails.
    #[track_caller]
    pub fn test(&self) -> Calls {
        match self.try_test() {
            Ok(calls) => {
                println!("the simulation of {} has passed\n{calls}", self.name);
                calls
            }
            Err(failure) => panic!("the simulation of {} has failed\n{failure}", self.name),
        }
    }

    /// Tests the state machine, and returns how often each of its methods was called.
    ///
    /// # Errors
    /// At the first violation, or if a method was never called.
    ///
    /// # Panics
    /// If a variable that selects [seeds](Simulation::seeds) is not a number.
    pub fn try_test(&self) -> Result<Calls, TestFailure> {
        self.check_alone().map_err(|failure| without_seed(&failure, failure.reason.clone()))?;
        // Seeds come first, because their failures can be shrunk and replayed.
        let swept = test_seeds(self, &self.plan, &self.seeds, SHRINK_RUNS_MAX)?;
        let scripted = self.run_script()?;
        let mut calls = Calls::none(match self.workload.source {
            Source::Memory(..) => calls::IN_MEMORY,
            Source::Durable(_) => calls::DURABLE,
        });
        for ([_, name, _], count) in scripted.into_iter().chain(swept) {
            calls.add(name, count);
        }
        calls.check_coverage().map_err(|violation| {
            let failure = failure_of(&violation);
            without_seed(&failure, format!("{}\n{calls}", failure.reason))
        })?;
        Ok(calls)
    }

    fn check_alone(&self) -> Result<(), Box<Failure>> {
        let check = || {
            let Workload { source, generate, .. } = &self.workload;
            let comparison = Comparison::new(describe::<S>, 1, &self.ignored);
            let check = || {
                determinism::check(source, &**generate, &comparison)?;
                self.upgrades.iter().try_for_each(|check| check(&self.workload))
            };
            match caught(check) {
                Ok(checked) => checked.map_err(|violation| Box::new(failure_of(&violation))),
                Err(panic) => {
                    let (invariant, reason) = panic.into_failure();
                    Err(explained(Failure { invariant, reason, ..Failure::default() }, &comparison))
                }
            }
        };
        self.alone.get_or_init(check).clone()
    }

    fn run_script(&self) -> Result<Counts, TestFailure> {
        let plan = Plan {
            members: self.plan.members,
            clients: self.plan.clients,
            duration_us: script::DURATION_MAX_US,
            faults: FaultPlan::none(),
            // Any number gives the run a timeline.
            lines_max: 1,
            ..Plan::default()
        };
        let world = WorldOptions { member: Script::limits(), ..plan.world() };
        let held = self.run_cluster(&plan, world, Some(Script::default())).map_err(|failure| {
            let (world, rates) = (self.name.to_owned(), plan.rates());
            let report = FailureReport { world, plan, rates, failure };
            let story = report.story();
            without_seed(&report.failure, format!("a run without random faults fails:\n{story}"))
        })?;
        Ok(held.counts)
    }

    fn run_cluster(
        &self,
        plan: &Plan,
        world: WorldOptions,
        script: Option<Script>,
    ) -> Result<Held, Box<Failure>> {
        let comparison = Comparison::new(describe::<S>, STATE_STRIDE, &self.ignored);
        let calls = CallCounter::default();
        let application = Run { workload: &self.workload, comparison: &comparison, calls: &calls };
        let mut clients = Proposers::new(application, plan.clients.unwrap_or(CLIENTS), script);
        let report = run(application, world, plan.seed.choices(), plan.duration_us, &mut clients)
            .map_err(|failure| explained(*failure, &comparison))?;
        let counts = calls.counts().into_iter().map(|(name, count)| ([CALLS, name, "all"], count));
        Ok(Held { report, requests: clients.requests(), counts: counts.collect() })
    }
}

/// **Unstable.** For the simulator's command line and searches.
impl<S: Replicated<Command: Debug, Reply: Debug>> Scenario for Simulation<S> {
    fn name(&self) -> &'static str {
        self.name
    }

    fn about(&self) -> &'static str {
        "a state machine of your own"
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        self.check_alone()?;
        let mut world = plan.world();
        world.member.snapshot_chunk_bytes = world.member.snapshot_chunk_bytes.max(CHUNK_BYTES_MIN);
        self.run_cluster(plan, world, None)
    }
}

/// Runs these seeds of a scenario, or those that the [environment](Simulation::seeds) names, and
/// returns their counts.
///
/// # Errors
/// The first failure, which is shrunk in at most `shrink_runs_max` runs.
pub fn test_seeds(
    scenario: &dyn Scenario,
    plan: &Plan,
    seeds: &Range<u64>,
    shrink_runs_max: u32,
) -> Result<Counts, TestFailure> {
    let first = variable(SEED_VARIABLE);
    let count = seeds.end.saturating_sub(seeds.start);
    let seed = Seed::Number(first.unwrap_or(seeds.start));
    let options = SweepOptions {
        plan: Plan { seed, ..plan.clone() },
        seeds_max: variable(SEEDS_VARIABLE).unwrap_or(if first.is_some() { 1 } else { count }),
        worlds: vec![scenario],
        threads: std::thread::available_parallelism().map_or(1, usize::from),
    };
    let progress = sweep(&options, |_| Next::Seed).map_err(|failed| {
        let FailedSeed { plan, failure, .. } = *failed;
        let found = explain_and_shrink(scenario, &plan, &failure, shrink_runs_max, |_| Next::Seed);
        let Failure { invariant, reason, .. } = *found.first.failure;
        let (seed, smallest) = (plan.seed, found.smallest);
        let report = format!(
            "seed {seed} fails: {reason}\n\nThe smallest run found that fails in the same \
             way:\n{smallest}\n\nTo replay the seed, set {SEED_VARIABLE}={seed}."
        );
        TestFailure { invariant, reason, seed: Some(seed), report }
    })?;
    Ok(progress.counts)
}

impl From<Violation> for TestFailure {
    fn from(violation: Violation) -> TestFailure {
        without_seed(&failure_of(&violation), violation.to_string())
    }
}

/// Prefers the application's own words. The world's checks know commands only by their checksums.
fn explained(mut failure: Failure, comparison: &Comparison) -> Box<Failure> {
    if let Err(violation) = comparison.check() {
        let Failure { invariant, reason, .. } = failure_of(&violation);
        (failure.invariant, failure.reason) = (invariant, reason);
    } else if let Some(interrupted) = comparison.interrupted() {
        failure.reason = format!("{interrupted}: {}", failure.reason);
    }
    Box::new(failure)
}

fn failure_of(violation: &Violation) -> Failure {
    let (invariant, reason) = (violation.invariant.to_owned(), violation.to_string());
    Failure { invariant, reason, ..Failure::default() }
}

fn without_seed(failure: &Failure, report: String) -> TestFailure {
    let (invariant, reason) = (failure.invariant.clone(), failure.reason.clone());
    TestFailure { invariant, reason, seed: None, report }
}

fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is {text:?}; set it to a number")))
}
