//! Explains a failing seed: repeats the run with a timeline, shrinks it, and writes the file that
//! replays it.

use std::fmt::{self, Write};

use crate::failure::Failure;
use crate::faults::FaultRates;
use crate::run::plan::Plan;
use crate::run::regression::Regression;
use crate::run::scenario::Scenario;
use crate::run::shrink::{Attempts, shrink};
use crate::run::sweep::{FailedSeed, Next, Progress, SweepOptions, sweep};

/// How many raw events of a failed run to keep.
pub const EVENTS_MAX: usize = 10_000;

/// How many lines of a timeline to show: two screens.
pub const TIMELINE_LINES_MAX: usize = 80;

/// How many runs the shrinker may try.
pub const SHRINK_RUNS_MAX: u32 = 400;

/// A failing run with all details.
#[derive(Clone, Debug)]
pub struct FailureReport {
    /// The name of the scenario.
    pub world: String,
    /// The run.
    pub plan: Plan,
    /// The rates at which the world injected its faults.
    pub rates: FaultRates,
    /// The failure, with its timeline and its last events.
    pub failure: Box<Failure>,
}

/// A failing seed, and the smallest run found that fails in the same way.
#[derive(Clone, Debug)]
pub struct Found {
    /// The original run.
    pub first: FailureReport,
    /// The smallest run that was found.
    pub smallest: FailureReport,
    /// How many runs the shrinker has tried.
    pub runs: u32,
}

/// Repeats a failing run with its timeline. If it does not fail in the same way, the report says
/// that it depends on something other than its seed.
#[must_use]
pub fn replay_with_timeline(world: &dyn Scenario, plan: &Plan, failure: &Failure) -> FailureReport {
    let short_plan = Plan { lines_max: EVENTS_MAX, ..plan.clone() };
    let failure = match world.run(&short_plan) {
        Err(again) if again.invariant == failure.invariant => again,
        other => {
            let again = match other {
                Ok(_) => "holds".to_owned(),
                Err(again) => format!("fails otherwise: {}", again.reason),
            };
            let invariant = "the same seed does the same twice".to_owned();
            let reason = format!(
                "{invariant} is violated: run again, the seed {again}. Something in it is not \
                 decided by the seed. The first time it was: {}",
                failure.reason
            );
            Box::new(Failure { invariant, reason, ..failure.clone() })
        }
    };
    FailureReport {
        world: world.name().to_owned(),
        plan: Plan { members: world.members(plan), ..plan.clone() },
        rates: world.rates(plan),
        failure,
    }
}

/// Explains and shrinks a failing run.
pub fn explain_and_shrink(
    world: &dyn Scenario,
    plan: &Plan,
    failure: &Failure,
    runs_max: u32,
    progress: impl FnMut(&Attempts) -> Next,
) -> Found {
    let first = replay_with_timeline(world, plan, failure);
    let small = shrink(world, plan, &first.failure, runs_max, progress);
    let smallest = replay_with_timeline(world, &small.plan, &small.failure);
    Found { first, smallest, runs: small.runs }
}

/// Runs consecutive seeds. Explains and shrinks the first failure.
///
/// # Errors
/// The first failing seed.
pub fn explore(options: &SweepOptions<'_>) -> Result<Progress, Box<Found>> {
    sweep(options, |_| Next::Seed).map_err(|failed| {
        let FailedSeed { world, plan, failure, .. } = *failed;
        let world = options.worlds.iter().copied().find(|known| known.name() == world);
        let world = world.expect("a seed fails in one of the worlds");
        Box::new(explain_and_shrink(world, &plan, &failure, SHRINK_RUNS_MAX, |_| Next::Seed))
    })
}

impl FailureReport {
    /// The file that replays the run.
    #[must_use]
    pub fn regression(&self) -> Regression {
        let name = format!("{}-{}", self.world, short(&self.plan.seed.to_string()));
        Regression::new(name, &self.world, &self.plan, &self.rates, &self.failure.invariant)
    }

    /// The newest lines of the timeline, and the violation.
    #[must_use]
    pub fn story(&self) -> String {
        let failure = &self.failure;
        let mut text = String::new();
        // The core world has no timeline, and its raw events are few.
        let lines: Vec<String> = match failure.timeline.is_empty() {
            false => failure.timeline.iter().map(ToString::to_string).collect(),
            true => failure.lines.clone(),
        };
        let hidden = lines.len().saturating_sub(TIMELINE_LINES_MAX);
        if hidden > 0 {
            writeln!(text, "  ... {hidden} lines before").expect("text grows");
        }
        for line in &lines[hidden..] {
            writeln!(text, "{line}").expect("text grows");
        }
        let seconds = failure.simulated_us as f64 / 1e6;
        write!(text, "{seconds:>10.6} s  {}", failure.reason).expect("text grows");
        text
    }
}

impl fmt::Display for FailureReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FailureReport { world, plan, .. } = self;
        let seconds = plan.duration_us as f64 / 1e6;
        writeln!(f, "world {world}, seed {}, {} members, {seconds} s", plan.seed, plan.members)?;
        writeln!(f, "{}", self.story())?;
        write!(f, "faults: {}", self.failure.faults)
    }
}

impl fmt::Display for Found {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (first, small) = (&self.first.failure, &self.smallest.failure);
        writeln!(f, "seed {} fails: {}", self.first.plan.seed, first.reason)?;
        let (before, after) = (first.faults.total(), small.faults.total());
        writeln!(f, "made smaller in {} runs, from {before} faults to {after}:", self.runs)?;
        writeln!(f, "\n{}\n", self.smallest)?;
        write!(f, "the run as a file:\n{}", self.smallest.regression())
    }
}

impl std::error::Error for Found {}

fn short(text: &str) -> &str {
    &text[..text.len().min(20)]
}
