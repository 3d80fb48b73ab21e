//! Tests your own sharded service in a few lines.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jangada::{Context, Index, Replicated};
use jangada_shards::{MemoryShard, QueryContext, Shard, Span};
use jangada_sim::invariants::Violation;
use jangada_sim::run::scenario::Counts;
use jangada_sim::run::simulation::test_seeds;
use jangada_sim::{Choices, Failure, FaultRates, Held, Plan, Scenario, TestFailure};

use crate::application::{Application, Kind, Operation, Request, Shown, State, Typed};
use crate::model::AS_UNSPLIT;
use crate::setup::{self, Setup};
use crate::world::World;

/// How many times longer than planned a run has faults. The balancer needs several seconds to split
/// a shard and to spread its ranges.
const DURATION_TIMES: u64 = 3;

/// The seeds of a test, and its planned duration. They suit a test that runs with every build.
const SEEDS: Range<u64> = 0..2;
const DURATION_US: u64 = 5_000_000;

/// How many runs a test may spend on shrinking a failure.
const SHRINK_RUNS_MAX: u32 = 10;

/// The requests that fill a state before it is split without a cluster, about as many as a shard
/// gets in a run, and the most keys at which it is split.
const SAMPLE_REQUESTS: u64 = 200;
const BORDERS_MAX: usize = 32;

/// Into about how many ranges the balancer splits that state.
const RANGES: u64 = 5;

/// Runs a [`Shard`] on five to seven simulated hosts, with the shipped shard directory, router and
/// client. Shards are created, split, moved, backed up, restored and deleted, while the network
/// fails, and hosts crash, leave or are lost for good.
///
/// It needs no checks of yours. Each reply and each answer must be the one that a single, unsplit
/// state gives, each command must be applied once, and no replica may be left over. Replies are
/// compared by what their `Debug` prints, in which the order of a set or a map does not count.
#[derive(Clone, Debug)]
pub struct ShardSimulation {
    name: &'static str,
    application: Arc<Application>,
    plan: Plan,
    seeds: Range<u64>,
}

impl ShardSimulation {
    /// `machine` returns the empty state. `requests` returns the request with this number, from 1,
    /// and must take all its randomness from the [`Choices`]. Use a few dozen keys, so that
    /// requests meet what earlier ones have written.
    pub fn new<S>(
        name: &'static str,
        machine: impl Fn() -> S + Send + Sync + 'static,
        requests: impl Fn(&mut Choices, u64) -> Request<<S as Replicated>::Command, S::Query>
        + Send
        + Sync
        + 'static,
    ) -> ShardSimulation
    where
        S: MemoryShard + Clone,
        S: Replicated<Command: Debug, Reply: Debug> + Shard<Query: Debug, Answer: Debug>,
    {
        let application = Application {
            empty: Box::new(move || Box::new(Typed(machine()))),
            generate: Box::new(move |choices, number| {
                Operation::of::<S>(&requests(choices, number))
            }),
        };
        let plan = Plan { duration_us: DURATION_US, ..Plan::default() };
        ShardSimulation { name, application: Arc::new(application), plan, seeds: SEEDS }
    }

    /// Sets the seeds, by default `0..2`. `JANGADA_SIM_SEEDS=100` in the environment runs that
    /// many, and `JANGADA_SIM_SEED=7` replays one.
    #[must_use]
    pub fn seeds(self, seeds: Range<u64>) -> ShardSimulation {
        ShardSimulation { seeds, ..self }
    }

    /// **Unstable.** Sets the hosts, clients, faults and duration. A run lasts three times the
    /// plan's duration.
    #[must_use]
    pub fn plan(self, plan: Plan) -> ShardSimulation {
        ShardSimulation { plan, ..self }
    }

    /// Tests the service, and prints what has happened to it.
    ///
    /// # Panics
    /// With the report, if [`ShardSimulation::try_test`] fails.
    #[track_caller]
    pub fn test(&self) {
        let counts = match self.try_test() {
            Ok(counts) => counts,
            Err(failure) => panic!("the simulation of {} has failed\n{failure}", self.name),
        };
        println!("the simulation of {} has passed", self.name);
        counts.iter().for_each(|([_, what, _], count)| println!("{count:>8} {what}"));
    }

    /// **Unstable.** Splits the state at many keys without a cluster, and then runs the seeds.
    /// Returns how often ranges were split, moved and so on.
    ///
    /// # Errors
    /// At the first violation.
    pub fn try_test(&self) -> Result<Counts, TestFailure> {
        self.split_alone()?;
        test_seeds(self, &self.plan, &self.seeds, SHRINK_RUNS_MAX)
    }

    pub(crate) fn setup(&self, plan: &Plan) -> Setup {
        Setup::of(plan, self.application.clone(), self.sample().0.bytes() / RANGES)
    }

    /// A filled state, and the requests that have filled it.
    fn sample(&self) -> (Box<dyn State>, Vec<Operation>) {
        let (mut state, mut choices) = ((self.application.empty)(), Choices::of_seed(0));
        let numbers = 1..=SAMPLE_REQUESTS;
        let requests = numbers.map(|number| (self.application.generate)(&mut choices, number));
        let requests = Vec::from_iter(requests.filter(|request| request.kind != Kind::Scan));
        (1..).zip(&requests).for_each(|(number, request)| drop(ask(&mut *state, request, number)));
        (state, requests)
    }

    /// Most bugs of a split need no fault, and are easier to read without one.
    fn split_alone(&self) -> Result<(), Violation> {
        let (filled, mut requests) = self.sample();
        // Queries come first, because a command may overwrite what the split has lost.
        let mut queries = requests.clone();
        queries.retain(|request| request.kind == Kind::Query);
        requests.splice(..0, queries);
        let keys: BTreeSet<_> = requests.iter().map(|request| request.key.clone()).collect();
        let borders = keys.iter().cloned().step_by(keys.len().div_ceil(BORDERS_MAX).max(1));
        for border in filled.middle_key().into_iter().chain(borders) {
            let mut whole = filled.copy();
            let mut halves = Span::sides_of(&border).map(|span| {
                let mut half = filled.copy();
                half.keep(span, &context(SAMPLE_REQUESTS + 1));
                half
            });
            let has_shrunk = halves.iter().all(|half| half.bytes() < filled.bytes());
            if filled.middle_key().as_ref() == Some(&border) && !has_shrunk {
                let seen =
                    format!("at {border:?} it does not; check `keep`, `bytes` and `middle_key`");
                return Err(Violation { invariant: "a split makes both halves smaller", seen });
            }
            for (number, request) in (SAMPLE_REQUESTS + 2..).zip(&requests) {
                let half = &mut *halves[usize::from(request.key >= border)];
                let (got, expected) =
                    (ask(half, request, number), ask(&mut *whole, request, number));
                if got != expected {
                    let seen = format!(
                        "after a split at {border:?}, {} gives {}, and without the split {}; check \
                         that `keep` drops exactly the other keys, and that each request uses only \
                         the state of the key from `command_key` or `query_key`",
                        whole.describe(request),
                        got.text,
                        expected.text
                    );
                    return Err(Violation { invariant: AS_UNSPLIT, seen });
                }
            }
        }
        Ok(())
    }
}

fn context(number: u64) -> Context {
    Context::new(
        Index(number),
        SystemTime::UNIX_EPOCH + Duration::from_millis(number << 4 | 1 << 40),
    )
}

fn ask(state: &mut dyn State, request: &Operation, number: u64) -> Shown {
    match request.kind {
        Kind::Propose => state.apply(request, &context(number)),
        Kind::Query | Kind::Scan => {
            state.query(request, &QueryContext::new(Index(number), context(number).time))
        }
    }
}

/// **Unstable.** For the simulator's command line and searches.
impl Scenario for ShardSimulation {
    fn name(&self) -> &'static str {
        self.name
    }

    fn about(&self) -> &'static str {
        "shards that split and move between five to seven hosts; runs three times as long"
    }

    fn rates(&self, plan: &Plan) -> FaultRates {
        setup::rates(plan)
    }

    fn members(&self, plan: &Plan) -> u64 {
        self.setup(plan).hosts
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        World::run(self.setup(plan), |world| {
            world.start_load();
            world.run_for(DURATION_TIMES * plan.duration_us)
        })
    }
}
