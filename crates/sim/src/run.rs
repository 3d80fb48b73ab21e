//! Runs one seed.

mod determinism;
pub mod explore;
pub mod plan;
pub mod regression;
pub mod scenario;
pub mod seed;
pub mod shrink;
pub mod simulation;
pub mod sweep;

use crate::application::Application;
use crate::bounds::Bounds;
use crate::choices::Choices;
use crate::clients::Clients;
use crate::disk::ledger::CorruptionCounts;
use crate::failure::Failure;
use crate::faults::FaultCounts;
use crate::invariants::Violation;
use crate::world::operator::OperatorActions;
use crate::world::panics::caught;
use crate::world::{World, WorldOptions};

/// Covers restarts, an election and the replay of the logs.
const SETTLE_US: u64 = 30_000_000;

/// The result of a run without a violation.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// The hash of all events.
    pub trace_hash: u64,
    /// The number of events and effects.
    pub events: u64,
    /// The simulated time.
    pub simulated_us: u64,
    /// Commands applied.
    pub commands: usize,
    /// The faults that happened.
    pub faults: FaultCounts,
    /// Corruptions and their outcomes.
    pub corruption: CorruptionCounts,
    /// The peak size of each queue.
    pub bounds: Bounds,
    /// How the run settled.
    pub rest: Rest,
    /// Operator actions and reactions to disk faults.
    pub deeds: OperatorActions,
}

/// How the slowest member settled once faults had stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rest {
    /// Members that stayed disconnected or down.
    pub left_out: usize,
    /// The time to elect a leader.
    pub leader_after_us: u64,
    /// The time to finish all work.
    pub settled_after_us: u64,
}

impl std::fmt::Display for Rest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let timeout_us = jangada::Options::default().election_timeout_us as f64;
        let (leader, settled) = (self.leader_after_us as f64, self.settled_after_us as f64);
        write!(
            f,
            "a leader within {:.1} election timeouts, all work done within {:.1}; {} members stayed \
             disconnected or down",
            leader / timeout_us,
            settled / timeout_us,
            self.left_out
        )
    }
}

impl Rest {
    /// Takes the longer times and sums `left_out`.
    #[must_use]
    pub fn and(self, other: Rest) -> Rest {
        Rest {
            left_out: self.left_out + other.left_out,
            leader_after_us: self.leader_after_us.max(other.leader_after_us),
            settled_after_us: self.settled_after_us.max(other.settled_after_us),
        }
    }
}

fn seen(invariant: &'static str, seen: String) -> Violation {
    Violation { invariant, seen }
}

/// Runs a world with faults, then without until it settles.
///
/// # Errors
/// The first violation or panic.
pub fn run<A: Application>(
    application: A,
    options: WorldOptions,
    choices: Choices,
    duration_us: u64,
    clients: &mut impl Clients<A>,
) -> Result<Report, Box<Failure>> {
    let mut world = World::new(application, options, choices);
    let result = caught(|| drive(&mut world, duration_us, clients));
    let (invariant, reason) = match result {
        Ok(Ok(rest)) => return Ok(report(&world, rest)),
        // No guarantee holds once copied disks have elected a leader.
        Ok(Err(_)) | Err(_) if world.is_led_by_copies() => {
            return Ok(report(&world, Rest::default()));
        }
        Ok(Err(violation)) => (violation.invariant.to_owned(), violation.to_string()),
        Err(panic) => panic.into_failure(),
    };
    Err(Box::new(Failure {
        invariant,
        reason,
        simulated_us: world.now_us(),
        members: world.describe(),
        timeline: world.timeline().lines(),
        lines: world.trace().lines(),
        faults: world.counts().clone(),
        struck: world.struck().clone(),
    }))
}

fn report<A: Application>(world: &World<A>, rest: Rest) -> Report {
    Report {
        trace_hash: world.trace().hash(),
        events: world.trace().events(),
        simulated_us: world.now_us(),
        commands: world.invariants().commands(),
        faults: world.counts().clone(),
        corruption: world.corruption(),
        bounds: world.bounds().clone(),
        rest,
        deeds: world.deeds(),
    }
}

fn drive<A: Application>(
    world: &mut World<A>,
    duration_us: u64,
    clients: &mut impl Clients<A>,
) -> Result<Rest, Violation> {
    clients.begin(world);
    while !clients.have_enough() && world.advance(duration_us)? {
        clients.turn(world)?;
    }
    world.calm();
    clients.finish();
    let calm_us = world.now_us();
    let end_us = calm_us + SETTLE_US;
    while world.advance(end_us)? {
        clients.turn(world)?;
        world.look_for_leader()?;
        let Some(leader_after_us) = world.leader_after_us() else { continue };
        if clients.is_idle() && world.has_settled() {
            clients.judge(world)?;
            let settled_after_us = world.now_us() - calm_us;
            return Ok(Rest { left_out: world.left_out(), leader_after_us, settled_after_us });
        }
    }
    let wait_for = if clients.is_idle() { "nothing".to_owned() } else { clients.wait_for() };
    Err(seen(
        "once faults stop, all pending work finishes",
        format!(
            "after {SETTLE_US} us without faults; clients wait for {wait_for}; members:\n{}",
            world.describe()
        ),
    ))
}
