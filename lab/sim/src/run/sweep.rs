//! Runs many seeds on several threads. The result does not depend on the number of threads:
//!
//! 1. Results are merged in the order of the seeds.
//! 2. Seeds start in order. After a failure the sweep finishes the earlier seeds and reports the
//!    first failing seed.
//! 3. A stopped sweep returns the results so far. It still reports a seed in progress that fails.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::thread;

use crate::bounds::Bounds;
use crate::choices::mix;
use crate::disk::ledger::CorruptionCounts;
use crate::failure::Failure;
use crate::faults::{FAULTS, Fault, FaultCounts};
use crate::run::Rest;
use crate::run::plan::Plan;
use crate::run::scenario::{Counts, Held, SCENARIOS, Scenario};
use crate::world::operator::OperatorActions;

/// The options of a sweep.
#[derive(Clone)]
pub struct SweepOptions<'a> {
    /// The first run. The following ones increment its seed.
    pub plan: Plan,
    /// The most seeds to run.
    pub seeds_max: u64,
    /// The scenarios that each seed runs, one after the other.
    pub worlds: Vec<&'a dyn Scenario>,
    /// The number of threads, at least one.
    pub threads: usize,
}

impl std::fmt::Debug for SweepOptions<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SweepOptions")
            .field("plan", &self.plan)
            .field("seeds_max", &self.seeds_max)
            .field("threads", &self.threads)
            .finish_non_exhaustive()
    }
}

impl Default for SweepOptions<'_> {
    fn default() -> Self {
        SweepOptions {
            plan: Plan::default(),
            seeds_max: u64::MAX,
            worlds: SCENARIOS.to_vec(),
            threads: 1,
        }
    }
}

/// The progress of a sweep.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    /// Seeds without a violation.
    pub seeds: u64,
    /// Simulated time, in microseconds.
    pub simulated_us: u64,
    /// The number of events and effects.
    pub events: u64,
    /// Requests that received a response.
    pub requests: u64,
    /// How many times each fault happened.
    pub faults: FaultCounts,
    /// The corruptions of members' files, and their consequences.
    pub corruption: CorruptionCounts,
    /// The scenarios' own counts.
    pub counts: Counts,
    /// The highest size of each queue, window and buffer.
    pub bounds: Bounds,
    /// How the slowest run settled.
    pub rest: Rest,
    /// Counts the operators' actions, and the members' reactions to disk faults.
    pub operator_actions: OperatorActions,
    /// The hash over the events of all runs, in the order of the seeds.
    pub trace_hash: u64,
}

/// Whether a sweep continues.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Next {
    /// Run the next seed.
    Seed,
    /// Finish the seeds in progress and start no new ones.
    Stop,
}

/// A seed with a violation.
#[derive(Clone, Debug, thiserror::Error)]
#[error("seed {} failed in the world {world}: {}", .plan.seed, .failure.reason)]
pub struct FailedSeed {
    /// The name of the scenario that failed.
    pub world: String,
    /// The run that failed.
    pub plan: Plan,
    /// The violation.
    pub failure: Box<Failure>,
    /// The results of the seeds before it.
    pub before: Progress,
}

/// The faults that every member survives. The others corrupt data and can stop a member until its
/// peers repair it.
#[must_use]
pub fn survivable() -> Vec<Fault> {
    FAULTS.into_iter().filter(|fault| !fault.corrupts()).collect()
}

impl Progress {
    fn ran(&mut self, held: &Held) {
        let report = &held.report;
        self.simulated_us += report.simulated_us;
        self.events += report.events;
        self.requests += held.requests;
        self.faults.add(&report.faults);
        self.corruption.add(&report.corruption);
        for (name, count) in &held.counts {
            *self.counts.entry(*name).or_default() += count;
        }
        self.bounds.add(&report.bounds);
        self.rest = self.rest.and(report.rest);
        self.operator_actions.add(report.operator_actions);
        self.trace_hash = mix(self.trace_hash.wrapping_add(1) ^ report.trace_hash);
    }
}

/// The scenarios that succeeded, and the scenario that failed.
type Outcome<'a> = (Vec<Held>, Option<(&'a dyn Scenario, Box<Failure>)>);

/// Runs consecutive seeds. Calls `progress` after each seed, in order and on the caller's thread,
/// which decides whether to continue.
///
/// # Errors
/// The first seed with a violation.
pub fn sweep(
    options: &SweepOptions<'_>,
    mut progress: impl FnMut(&Progress) -> Next,
) -> Result<Progress, Box<FailedSeed>> {
    let next = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let mut done = Progress::default();
    thread::scope(|scope| {
        let (sender, results) = mpsc::channel();
        for _ in 0..options.threads.max(1) {
            let (sender, next, stop) = (sender.clone(), &next, &stop);
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let place = next.fetch_add(1, Ordering::Relaxed);
                    let Some(plan) = plan_of(options, place) else { return };
                    let outcome = run_seed(options, &plan);
                    if outcome.1.is_some() {
                        stop.store(true, Ordering::Relaxed);
                    }
                    if sender.send((place, plan, outcome)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        let (mut place_next, mut enough) = (0, false);
        let mut early: BTreeMap<u64, (Plan, Outcome<'_>)> = BTreeMap::new();
        for (place, plan, outcome) in results {
            early.insert(place, (plan, outcome));
            while let Some((plan, (held, failed))) = early.remove(&place_next) {
                if let Some((world, failure)) = failed {
                    stop.store(true, Ordering::Relaxed);
                    let world = world.name().to_owned();
                    return Err(Box::new(FailedSeed { world, plan, failure, before: done }));
                }
                place_next += 1;
                if enough {
                    continue;
                }
                held.iter().for_each(|held| done.ran(held));
                done.seeds += 1;
                if progress(&done) == Next::Stop {
                    enough = true;
                    stop.store(true, Ordering::Relaxed);
                }
            }
        }
        Ok(done)
    })
}

fn plan_of(options: &SweepOptions<'_>, place: u64) -> Option<Plan> {
    if place >= options.seeds_max {
        return None;
    }
    // Formatting the trace costs more than the simulation, so only failed runs are repeated with
    // text.
    let seed = options.plan.seed.after(place)?;
    Some(Plan { seed, lines_max: 0, ..options.plan.clone() })
}

fn run_seed<'a>(options: &SweepOptions<'a>, plan: &Plan) -> Outcome<'a> {
    let mut all = Vec::new();
    for world in options.worlds.iter().copied() {
        match world.run(plan) {
            Ok(held) => all.push(held),
            Err(failure) => return (all, Some((world, failure))),
        }
    }
    (all, None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Seed;

    /// Succeeds or fails by the seed alone, and takes longer for lower seeds.
    struct Scripted {
        fails: Vec<u64>,
    }

    impl Scenario for Scripted {
        fn name(&self) -> &'static str {
            "scripted"
        }

        fn about(&self) -> &'static str {
            "nothing"
        }

        fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
            let Seed::Number(number) = plan.seed else { panic!("numbers only") };
            let spun = (0..200_000 / (number + 1)).fold(number, |sum, next| mix(sum ^ next));
            assert_ne!(spun, 1, "the work is not left out");
            if self.fails.contains(&number) {
                return Err(Box::new(Failure {
                    reason: format!("{number}"),
                    ..Failure::default()
                }));
            }
            let report = crate::Report {
                trace_hash: mix(number),
                events: 1,
                simulated_us: 1,
                ..crate::Report::default()
            };
            Ok(Held { report, requests: 2, counts: Counts::new() })
        }
    }

    fn swept(fails: &[u64], threads: usize, stop_at: u64) -> Result<Progress, Box<FailedSeed>> {
        let scripted = Scripted { fails: fails.to_vec() };
        let options = SweepOptions {
            seeds_max: 40,
            worlds: vec![&scripted],
            threads,
            ..SweepOptions::default()
        };
        sweep(&options, |progress| match progress.seeds < stop_at {
            true => Next::Seed,
            false => Next::Stop,
        })
    }

    #[test]
    fn the_number_of_threads_changes_nothing() {
        let one = swept(&[], 1, 100).expect("all hold");
        assert_eq!((one.seeds, one.events, one.requests), (40, 40, 80));
        for threads in [2, 5, 64] {
            assert_eq!(swept(&[], threads, 100).expect("all hold"), one);
        }
    }

    #[test]
    fn the_first_failing_seed_is_reported_with_the_earlier_results() {
        let one = swept(&[7, 9, 30], 1, 100).expect_err("a seed fails");
        assert_eq!((&one.plan.seed, one.before.seeds), (&Seed::Number(7), 7));
        for threads in [2, 3, 8] {
            let many = swept(&[7, 9, 30], threads, 100).expect_err("a seed fails");
            assert_eq!((&many.plan, &many.before), (&one.plan, &one.before));
        }
    }

    #[test]
    fn a_stopped_sweep_returns_the_finished_results() {
        for threads in [1, 4] {
            assert_eq!(swept(&[], threads, 3).expect("all hold").seeds, 3);
        }
    }
}
