//! **Unstable.** Runs one seed: the world with its clients, the calm phase at the end, and the
//! report.

mod determinism;
pub mod explore;
pub mod plan;
mod real_clock;
pub mod regression;
pub mod scenario;
pub mod seed;
pub mod shrink;
pub mod simulation;
pub mod sweep;
pub mod tasks;
mod upgrade;

use crate::application::Application;
use crate::bounds::Bounds;
use crate::choices::Choices;
use crate::clients::Clients;
use crate::disk::ledger::CorruptionCounts;
use crate::failure::Failure;
use crate::faults::FaultCounts;
use crate::invariants::Violation;
use crate::panics::caught;
use crate::world::operator::OperatorActions;
use crate::world::{World, WorldOptions};

/// The time for all work to finish once faults stop. It covers the restart of all members, ten
/// election timeouts for a leader, and as much again to replay the logs.
const SETTLE_US: u64 = 30_000_000;

/// The result of a run without a violation.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// The hash over all events of the run.
    pub trace_hash: u64,
    /// The number of events and effects.
    pub events: u64,
    /// The simulated time, in microseconds.
    pub simulated_us: u64,
    /// How many commands were applied.
    pub commands: usize,
    /// How many times each fault happened.
    pub faults: FaultCounts,
    /// The corruptions of members' files, and their consequences.
    pub corruption: CorruptionCounts,
    /// The highest size of each queue, window and buffer.
    pub bounds: Bounds,
    /// How the run settled after the faults.
    pub rest: Rest,
    /// Counts the operator's actions, and the members' reactions to disk faults.
    pub operator_actions: OperatorActions,
}

/// How the members settled once faults had stopped. The slowest member counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Rest {
    /// How many members stayed disconnected or down.
    pub left_out: usize,
    /// The time until the members had a leader, in microseconds.
    pub leader_after_us: u64,
    /// The time until all pending work was finished and the members were equal, in microseconds.
    pub settled_after_us: u64,
}

impl std::fmt::Display for Rest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let timeout_us = jangada::raw::Options::default().election_timeout_us as f64;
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
    /// The slower of two, with the sum of the excluded members.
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

/// Runs a world with faults for a while, then without faults until it has settled. The faults go on
/// beyond `duration_us` until one that leaves a member [half alive](crate::world::half_alive) is
/// over.
///
/// # Errors
/// The first violation. A panic of the code under test counts as one.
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
        // Copied disks have elected a leader. No guarantee holds after that, so this is no
        // violation.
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
        operator_actions: world.operator_actions(),
    }
}

/// Runs the phase with faults, then the calm phase, and finally the clients' own checks.
fn drive<A: Application>(
    world: &mut World<A>,
    duration_us: u64,
    clients: &mut impl Clients<A>,
) -> Result<Rest, Violation> {
    clients.begin(world);
    while !clients.have_enough() && world.advance(duration_us)? {
        clients.turn(world)?;
    }
    let over_us = world.close_impairments();
    while duration_us < over_us && !clients.have_enough() && world.advance(over_us)? {
        clients.turn(world)?;
    }
    world.stop_faults();
    clients.finish();
    let calm_us = world.now_us();
    let end_us = calm_us + SETTLE_US;
    while world.advance(end_us)? {
        clients.turn(world)?;
        world.check_leader_elected()?;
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
