//! Shrinks a failing run: finds a smaller plan that violates the same invariant.
//!
//! A failing seed has many faults, of which only a few cause the failure. Without shrinking, a
//! reader would have to find those in the timeline.
//!
//! The search is greedy, starts with the steps that save most, and stops after a round without
//! progress.
//!
//! 1. Each plan that it returns has failed with the same invariant.
//! 2. No part of such a plan is larger than in the original one.

use crate::failure::Failure;
use crate::faults::{FAULTS, Fault};
use crate::run::plan::{FaultPlan, Plan};
use crate::run::scenario::Scenario;
use crate::run::seed::Seed;
use crate::run::sweep::Next;

/// How many occurrences of each fault the shrinker tries to suppress. Later ones go only if the
/// whole fault is turned off.
const OCCURRENCES_MAX: u64 = 256;

/// The shortest run that the shrinker tries: one fault period.
const DURATION_MIN_US: u64 = 100_000;

/// The progress of the shrinker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Attempts {
    /// How many runs were tried.
    pub runs: u32,
    /// How many of them were smaller and failed in the same way.
    pub smaller: u32,
    /// The smallest failing plan so far.
    pub plan: Plan,
}

/// The smallest failing run found.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// The run.
    pub plan: Plan,
    /// The failure.
    pub failure: Box<Failure>,
    /// How many runs were tried.
    pub runs: u32,
}

struct Shrinker<'a> {
    world: &'a dyn Scenario,
    runs_max: u32,
    attempts: Attempts,
    failure: Box<Failure>,
    progress: &'a mut dyn FnMut(&Attempts) -> Next,
    has_enough: bool,
}

/// Shrinks a failing run in at most `runs_max` runs. Calls `progress` after each, which decides
/// whether to continue.
pub fn shrink(
    world: &dyn Scenario,
    plan: &Plan,
    failure: &Failure,
    runs_max: u32,
    mut progress: impl FnMut(&Attempts) -> Next,
) -> Shrunk {
    let attempts = Attempts { runs: 0, smaller: 0, plan: plan.clone() };
    let failure = Box::new(failure.clone());
    let progress = &mut progress;
    let mut shrinker =
        Shrinker { world, runs_max, attempts, failure, progress, has_enough: runs_max == 0 };
    shrinker.fix_rates();
    while !shrinker.has_enough && shrinker.round() {}
    let Shrinker { attempts: Attempts { plan, runs, .. }, failure, .. } = shrinker;
    Shrunk { plan, failure, runs }
}

impl Shrinker<'_> {
    fn plan(&self) -> &Plan {
        &self.attempts.plan
    }

    /// Runs a plan. Accepts it if it fails in the same way.
    fn try_plan(&mut self, plan: Plan) -> bool {
        if self.has_enough || plan == *self.plan() {
            return false;
        }
        self.attempts.runs += 1;
        let failure = self.world.run(&plan).err();
        let same = failure.filter(|failure| failure.invariant == self.failure.invariant);
        let taken = same.is_some();
        if let Some(failure) = same {
            self.attempts.smaller += 1;
            self.attempts.plan = plan;
            self.failure = failure;
        }
        let wants_more = (self.progress)(&self.attempts) == Next::Seed;
        self.has_enough = !wants_more || self.attempts.runs >= self.runs_max;
        taken
    }

    /// Replaces drawn rates with given ones, so that each can be turned off.
    fn fix_rates(&mut self) {
        let faults = FaultPlan::of_rates(&self.world.rates(self.plan()));
        self.try_plan(Plan { faults, ..self.plan().clone() });
    }

    /// Returns whether the plan has become smaller.
    fn round(&mut self) -> bool {
        let before = self.attempts.smaller;
        self.shorten();
        self.reduce_members();
        self.reduce_clients();
        self.drop_faults();
        self.leave_out_occurrences();
        self.shrink_bytes();
        self.shorten();
        before < self.attempts.smaller
    }

    /// Shortens the run. It first tries the time of the failure, which gives the same run.
    fn shorten(&mut self) {
        if self.failure.simulated_us < self.plan().duration_us {
            let duration_us = self.failure.simulated_us.max(DURATION_MIN_US);
            self.try_plan(Plan { duration_us, ..self.plan().clone() });
        }
        let mut step_us = self.plan().duration_us / 2;
        while step_us >= DURATION_MIN_US / 2 && !self.has_enough {
            let duration_us = self.plan().duration_us.saturating_sub(step_us);
            let plan = Plan { duration_us, ..self.plan().clone() };
            if duration_us < DURATION_MIN_US || !self.try_plan(plan) {
                step_us /= 2;
            }
        }
    }

    fn reduce_members(&mut self) {
        for members in 1..self.plan().members {
            if self.try_plan(Plan { members, ..self.plan().clone() }) {
                return;
            }
        }
    }

    fn reduce_clients(&mut self) {
        for clients in [1, 2, 3] {
            let fewer = self.plan().clients.is_none_or(|present| clients < present);
            if fewer && self.try_plan(Plan { clients: Some(clients), ..self.plan().clone() }) {
                return;
            }
        }
    }

    /// Turns off whole faults, first in large groups and then one by one.
    fn drop_faults(&mut self) {
        let mut size = self.plan().faults.given.len();
        while size > 0 && !self.has_enough {
            let mut place = 0;
            while place < self.plan().faults.given.len() {
                let mut plan = self.plan().clone();
                let end = (place + size).min(plan.faults.given.len());
                plan.faults.given.drain(place..end);
                let on: Vec<Fault> = plan.faults.given.iter().map(|(fault, _)| *fault).collect();
                plan.suppressed.retain(|(fault, _)| on.contains(fault));
                if !self.try_plan(plan) {
                    place += size;
                }
            }
            size /= 2;
        }
    }

    /// Suppresses single occurrences of each fault, first in large groups and then one by one.
    fn leave_out_occurrences(&mut self) {
        for fault in FAULTS {
            let struck = self.failure.struck.of(fault).min(OCCURRENCES_MAX);
            let left = |number: &u64| !self.plan().suppressed.contains(&(fault, *number));
            let mut numbers: Vec<u64> = (1..=struck).filter(left).collect();
            let mut size = numbers.len();
            while size > 0 && !self.has_enough {
                let mut place = 0;
                while place < numbers.len() {
                    let end = (place + size).min(numbers.len());
                    let mut plan = self.plan().clone();
                    plan.suppressed.extend(numbers[place..end].iter().map(|n| (fault, *n)));
                    if self.try_plan(plan) {
                        numbers.drain(place..end);
                    } else {
                        place += size;
                    }
                }
                size /= 2;
            }
        }
    }

    /// Removes parts of a byte seed, and then sets parts of it to zero.
    fn shrink_bytes(&mut self) {
        for change in [remove as fn(&mut Vec<u8>, usize, usize), clear] {
            let Seed::Bytes(bytes) = &self.plan().seed else { return };
            let mut size = bytes.len().div_ceil(2);
            while size > 0 && !self.has_enough {
                let Seed::Bytes(bytes) = &self.plan().seed else { return };
                let mut end = bytes.len();
                while end > 0 && !self.has_enough {
                    let begin = end.saturating_sub(size);
                    let Seed::Bytes(bytes) = &self.plan().seed else { return };
                    let mut changed = bytes.clone();
                    change(&mut changed, begin, end);
                    self.try_plan(Plan { seed: Seed::Bytes(changed), ..self.plan().clone() });
                    end = begin;
                }
                size /= 2;
            }
        }
    }
}

fn remove(bytes: &mut Vec<u8>, begin: usize, end: usize) {
    bytes.drain(begin..end);
}

#[expect(clippy::ptr_arg, reason = "of one type with `remove`")]
fn clear(bytes: &mut Vec<u8>, begin: usize, end: usize) {
    bytes[begin..end].fill(0);
}

#[cfg(test)]
#[path = "shrink_tests.rs"]
mod tests;
