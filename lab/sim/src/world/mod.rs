//! **Unstable.** The simulated world: processes of the [simulated runtime](crate::runtime), on
//! simulated disks and a simulated network. One thread steps them, one event at a time.
//!
//! | part | responsible for |
//! |---|---|
//! | `steps` | delivering events to members and carrying out their effects |
//! | `jobs`, `workers` | the work of their logs and state machines |
//! | `processes`, `node` | starting and ending their processes |
//! | `connections`, `addresses`, `handshakes` | their transports |
//! | `joining` | their servers' visits |
//! | `requests` | client requests |
//! | `chaos`, `gray_failures`, [`half_alive`], `copies` | fault injection |
//! | `operator`, `staff`, [`forced`], [`restored`] | the operator's actions |
//! | `checks`, `service`, `liveness` | checking the [`Invariants`] |
//! | [`timeliness`], [`cluster_time`] | checking that things happen on time |
//! | [`trace`], [`timeline`], [`observer`], `observed` | recording what happens |
//!
//! 1. Only the events of the queue and the transports' tasks change the world, in the order of
//!    their times.
//! 2. The trace contains every event that reaches a member and every effect of it.
//! 3. [`Choices`] makes every random decision.

pub mod clocks;
pub mod cluster_time;
pub mod forced;
pub mod half_alive;
pub mod observer;
pub mod programs;
pub mod queue;
pub mod restored;
pub mod timeline;
pub mod timeliness;
pub mod topology;
pub mod trace;

pub(crate) mod addresses;
pub(crate) mod chaos;
pub(crate) mod checks;
pub(crate) mod copies;
pub(crate) mod fingerprint;
pub(crate) mod gray_failures;
pub(crate) mod handshakes;
pub(crate) mod joining;
mod liveness;
pub(crate) mod node;
pub(crate) mod operator;
pub(crate) mod service;
pub(crate) mod staff;

mod connections;
mod jobs;
mod observed;
mod processes;
mod requests;
mod steps;
mod volumes;
mod workers;

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use jangada::raw::{Placement, StateMachine, Status};
use jangada_raft::{Index, NodeId};

use crate::application::Application;
use crate::application::joining::{DeclaredServers, Joining};
use crate::bounds::Bounds;
use crate::choices::Choices;
use crate::disk::SimDisk;
use crate::disk::ledger::{CorruptionCounts, Ledger};
use crate::fault_injector::{FaultInjector, Suppressed};
use crate::faults::{Fault, FaultCounts, FaultRates};
use crate::invariants::{AppliedCommand, Invariants, Violation};
use crate::runtime::Transports;
use crate::runtime::network::{Network, Timing};
use crate::world::checks::CHECK_PERIOD_US;
use crate::world::forced::Remains;
use crate::world::half_alive::HalfAlive;
use crate::world::liveness::{Calm, LeftOut};
use crate::world::node::MemberOrigin::Founds;
use crate::world::node::SimNode;
use crate::world::operator::Operator;
use crate::world::programs::Program;
use crate::world::queue::Queue;
use crate::world::service::Service;
use crate::world::timeline::{Timeline, Who};
use crate::world::timeliness::Timeliness;
use crate::world::trace::Trace;
pub use chaos::DRIFT;
pub(crate) use processes::Death;
pub use requests::{Happened, unique_payload};

/// The interval between two draws of faults, in microseconds.
pub const FAULT_PERIOD: u64 = 100_000;

/// The label of the random sequence that decides whether servers declare their members.
const JOINING_LABEL: u64 = 0x6a6f_696e;

/// The settings of a world.
#[derive(Clone, Debug)]
pub struct WorldOptions {
    /// The number of members, raised to 1.
    pub members: u64,
    /// The rate of each fault.
    pub rates: FaultRates,
    /// Occurrences of faults to suppress, which shrinks a failing run.
    pub suppressed: Suppressed,
    /// The members' limits and intervals.
    pub member: jangada::raw::Options,
    /// Each start of a process draws a leader priority up to this one. With 0, nothing is drawn.
    pub priority_max: u32,
    /// Where the state machines run; `None` for where they ask to.
    pub placement: Option<Placement>,
    /// The program versions of which each process gets one; empty for the current version only.
    pub programs: Vec<Program>,
    /// How many of the newest trace lines to keep as text.
    pub lines_max: usize,
}

impl Default for WorldOptions {
    fn default() -> WorldOptions {
        WorldOptions {
            members: 3,
            rates: FaultRates::none(),
            suppressed: Suppressed::new(),
            member: jangada::raw::Options::default(),
            priority_max: 0,
            placement: None,
            programs: Vec::new(),
            lines_max: 0,
        }
    }
}

/// An event in the queue. One with a `boot` is dropped if that process has ended meanwhile.
#[derive(Debug)]
pub(crate) enum ScheduledEvent {
    Step {
        member: NodeId,
        boot: u64,
        at_us: u64,
    },
    LogDone {
        member: NodeId,
        boot: u64,
    },
    TaskDone {
        member: NodeId,
        boot: u64,
    },
    Prepared {
        member: NodeId,
        boot: u64,
    },
    Work {
        member: NodeId,
        boot: u64,
        at_us: u64,
    },
    MachineWorked {
        member: NodeId,
        boot: u64,
    },
    Start(NodeId),
    /// Draws the faults of the next period.
    Chaos,
    /// Runs the periodic checks.
    Check,
    Heal,
    Supervisor {
        member: NodeId,
        boot: u64,
    },
    Restart {
        member: NodeId,
        boot: u64,
    },
    /// A full disk has space again.
    Freed(NodeId),
    /// The operator removes a clone.
    Retire(NodeId),
    Timer(u64),
}

/// The simulated world.
pub struct World<A: Application> {
    pub(crate) application: A,
    pub(crate) options: WorldOptions,
    pub(crate) choices: Choices,
    pub(crate) injector: FaultInjector,
    /// The faults that have taken effect.
    pub(crate) counts: FaultCounts,
    pub(crate) queue: Queue<ScheduledEvent>,
    pub(crate) network: Rc<Network>,
    pub(crate) transports: Transports,
    /// `None` if the servers declare nothing.
    joining: Option<Joining<A::StateMachine>>,
    declared: DeclaredServers,
    /// All hosts that ever existed, by host ID.
    pub(crate) nodes: BTreeMap<NodeId, SimNode<A>>,
    pub(crate) invariants: Invariants,
    pub(crate) bounds: Bounds,
    /// The state of the calm phase, which follows the last fault.
    pub(crate) calm: Calm,
    pub(crate) trace: Trace,
    pub(crate) timeline: Timeline,
    pub(crate) ledger: Ledger,
    pub(crate) operator: Operator,
    pub(crate) service: Service,
    half_alive: HalfAlive,
    timeliness: Timeliness,
    /// The observations of the cluster that the operator has given up.
    pub(crate) past: Invariants,
    /// Whether the current event belongs to that cluster.
    pub(crate) is_past: bool,
    /// What the last forced or restored cluster has kept of the old one.
    remains: Option<Remains>,
    /// The members that were lost with the quorum, until the survivor has started alone.
    lost: Vec<NodeId>,
    /// Events that the clients have not taken yet.
    happened: VecDeque<Happened<<A::StateMachine as StateMachine>::Reply>>,
    /// The commands that a member has applied first, if the clients read them.
    new_commands: Option<VecDeque<AppliedCommand>>,
    /// The highest index of a command that any member has applied.
    applied_max: Index,
}

impl<A: Application> std::fmt::Debug for World<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("World").field("options", &self.options).finish_non_exhaustive()
    }
}

impl<A: Application> World<A> {
    /// Members start shortly after time 0.
    #[must_use]
    pub fn new(application: A, mut options: WorldOptions, choices: Choices) -> World<A> {
        options.members = options.members.max(1);
        let ids: Vec<NodeId> = (1..=options.members).map(NodeId).collect();
        let held_bytes_max = options.member.held_bytes_max;
        let ledger = Ledger::new(&ids);
        let network = Network::new(Timing::BRISK);
        let mut world = World {
            transports: Transports::new(&network, &choices),
            joining: application.joining(&mut choices.apart(JOINING_LABEL)),
            declared: DeclaredServers::default(),
            application,
            trace: Trace::new(options.lines_max),
            timeline: Timeline::new(options.lines_max > 0),
            injector: FaultInjector::new(
                options.rates.clone(),
                options.suppressed.clone(),
                &choices,
            ),
            options,
            choices,
            counts: FaultCounts::default(),
            queue: Queue::new(),
            network,
            nodes: ids.iter().map(|id| (*id, SimNode::new(*id, Founds))).collect(),
            invariants: Invariants::of(&ids),
            bounds: Bounds::of_members(held_bytes_max),
            calm: Calm::default(),
            ledger,
            operator: Operator::default(),
            service: Service::default(),
            half_alive: HalfAlive::default(),
            timeliness: Timeliness::default(),
            past: Invariants::default(),
            is_past: false,
            remains: None,
            lost: Vec::new(),
            happened: VecDeque::new(),
            new_commands: None,
            applied_max: Index(0),
        };
        let given = world.addresses();
        for id in ids {
            world.nodes.get_mut(&id).expect("the node exists").given.clone_from(&given);
            let at = world.choices.between(0, 50_000);
            world.queue.push(at, ScheduledEvent::Start(id));
        }
        world.queue.push(FAULT_PERIOD, ScheduledEvent::Chaos);
        world.queue.push(CHECK_PERIOD_US, ScheduledEvent::Check);
        world
    }

    /// The simulated time in microseconds.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        self.queue.now_us()
    }

    /// The trace: a hash over all events, and the newest lines.
    #[must_use]
    pub fn trace(&self) -> &Trace {
        &self.trace
    }

    /// The timeline. Empty unless the options keep lines.
    #[must_use]
    pub fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    /// Adds a line to the timeline.
    pub fn record(&mut self, who: Who, what: std::fmt::Arguments<'_>) {
        self.timeline.record(self.queue.now_us(), who, what);
    }

    /// Formats a command.
    #[must_use]
    pub fn describe_command(&self, command: &[u8]) -> String {
        self.application.describe(command)
    }

    /// How many times each fault happened.
    #[must_use]
    pub fn counts(&self) -> &FaultCounts {
        &self.counts
    }

    /// How many occurrences of each fault were drawn, including suppressed ones.
    #[must_use]
    pub fn struck(&self) -> &FaultCounts {
        self.injector.struck()
    }

    /// The highest size of each queue, window and buffer.
    #[must_use]
    pub fn bounds(&self) -> &Bounds {
        &self.bounds
    }

    /// The corruptions of members' files, and their consequences.
    #[must_use]
    pub fn corruption(&self) -> CorruptionCounts {
        self.ledger.counts()
    }

    /// The corruptions of the members' disks.
    #[must_use]
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Announces that a workload asks for the removal of `member`. From now on, corruption affects
    /// at most a minority of the voters that would remain.
    pub fn expect_removal(&mut self, member: NodeId) {
        self.ledger.expect_removal(member);
    }

    /// The invariants, with all observations so far.
    #[must_use]
    pub fn invariants(&self) -> &Invariants {
        &self.invariants
    }

    /// The source of random decisions. Clients use it as well, so that the seed determines the
    /// whole run.
    pub fn choices(&mut self) -> &mut Choices {
        &mut self.choices
    }

    /// All members, including those that are joining and those that were removed and still run.
    #[must_use]
    pub fn members(&self) -> Vec<NodeId> {
        let present = self.nodes.values().filter(|node| !node.gone && node.is_known_to_clients());
        present.map(|node| node.id).collect()
    }

    pub(crate) fn founders(&self) -> Vec<NodeId> {
        (1..=self.options.members).map(NodeId).collect()
    }

    /// The members that must be up to date at the end. Excludes those that rejected a corrupted log
    /// and those that the calm phase leaves out.
    #[must_use]
    pub fn expected_members(&self) -> Vec<NodeId> {
        self.nodes.values().filter(|node| self.must_settle(node)).map(|node| node.id).collect()
    }

    /// A member's disk.
    #[must_use]
    pub fn disk(&self, member: NodeId) -> &SimDisk {
        &self.nodes[&member].disk
    }

    /// The state machine of a running member. `None` if its state has diverged, because its
    /// contents then have no meaning.
    #[must_use]
    pub fn machine(&self, member: NodeId) -> Option<&A::StateMachine> {
        if self.has_diverged(member) { None } else { self.machine_itself(member) }
    }

    /// The state machine of a running member, even if its state has diverged.
    #[must_use]
    pub fn machine_itself(&self, member: NodeId) -> Option<&A::StateMachine> {
        let running = self.nodes[&member].running.as_ref()?;
        Some(running.machine())
    }

    /// The status of a running member.
    #[must_use]
    pub fn status(&self, member: NodeId) -> Option<Status> {
        Some(self.nodes[&member].running.as_ref()?.process.member().status())
    }

    /// Whether two members run and can reach each other.
    #[must_use]
    pub fn are_connected(&self, one: NodeId, other: NodeId) -> bool {
        let is_running = |member: NodeId| self.process(member).is_some();
        is_running(one) && is_running(other) && self.network.reaches(one, other)
    }

    /// The members whose disk is full, or was within the last `within_us` microseconds.
    #[must_use]
    pub fn full_disks(&self, within_us: u64) -> Vec<NodeId> {
        let was = |until_us: u64| self.now_us() <= until_us.saturating_add(within_us);
        // The world learns of a short write only when it next counts the disk's faults.
        let full = self.nodes.values().filter(|node| {
            node.full_until_us.is_some_and(was) || node.disk.has_injected(Fault::WriteShort)
        });
        full.map(|node| node.id).collect()
    }

    /// Whether a member's process is paused.
    #[must_use]
    pub fn is_paused(&self, member: NodeId) -> bool {
        self.now_us() < self.nodes[&member].paused_until_us
    }

    /// A member's monotonic clock, in microseconds. It has its own rate and offset, and never
    /// decreases while a process runs.
    #[must_use]
    pub fn own_clock_us(&self, member: NodeId) -> u64 {
        self.nodes[&member].clocks.now(self.now_us()).monotonic_us
    }

    /// The simulated time at which a member's monotonic clock will show this, at its current rate.
    #[must_use]
    pub fn when_own_clock(&self, member: NodeId, own_us: u64) -> u64 {
        self.nodes[&member].clocks.when(own_us, self.now_us())
    }

    /// Processes the next event if it is due by `end_us`. Returns false if none is.
    ///
    /// # Errors
    /// The first violated invariant.
    pub fn advance(&mut self, end_us: u64) -> Result<bool, Violation> {
        loop {
            let due_us = self.transports.next_us().filter(|due_us| *due_us <= end_us);
            match (self.queue.pop_until(due_us.unwrap_or(end_us)), due_us) {
                (Some(event), _) => self.carry_out_event(event)?,
                (None, Some(_)) if self.run_transports()? => {}
                (None, Some(_)) => continue,
                (None, None) => return Ok(false),
            }
            self.timeline.record_faults(self.queue.now_us(), &self.counts);
            self.observe_conditions();
            return Ok(true);
        }
    }

    fn carry_out_event(&mut self, event: ScheduledEvent) -> Result<(), Violation> {
        match event {
            ScheduledEvent::Step { member, boot, at_us } => {
                self.in_its_cluster(member, |world| world.step(member, boot, at_us))?;
            }
            ScheduledEvent::LogDone { member, boot } => {
                self.in_its_cluster(member, |world| world.log_done(member, boot))?;
            }
            ScheduledEvent::TaskDone { member, boot } => {
                self.in_its_cluster(member, |world| world.task_done(member, boot))?;
            }
            ScheduledEvent::Prepared { member, boot } => {
                self.in_its_cluster(member, |world| world.prepared(member, boot))?;
            }
            ScheduledEvent::Work { member, boot, at_us } => {
                self.in_its_cluster(member, |world| world.work(member, boot, at_us))?;
            }
            ScheduledEvent::MachineWorked { member, boot } => {
                self.in_its_cluster(member, |world| world.machine_worked(member, boot))?;
            }
            ScheduledEvent::Start(member) => {
                self.in_its_cluster(member, |world| world.start(member))?
            }
            ScheduledEvent::Chaos => self.run_fault_period(),
            ScheduledEvent::Check => self.run_periodic_checks()?,
            ScheduledEvent::Heal => self.heal(),
            ScheduledEvent::Supervisor { member, boot } => self.kill_if_hung(member, boot),
            ScheduledEvent::Restart { member, boot } => {
                if self.nodes[&member].boot == boot {
                    self.end(member, Death::Killed);
                }
            }
            ScheduledEvent::Freed(member) => self.nodes[&member].disk.set_capacity(None),
            ScheduledEvent::Retire(clone) => self.retire(clone),
            ScheduledEvent::Timer(token) => self.happened.push_back(Happened::Timer(token)),
        }
        Ok(())
    }

    /// Whether copies of members, which may have forgotten their promises, have elected a leader.
    /// The operator's mistake then explains every later violation.
    pub(crate) fn is_led_by_copies(&mut self) -> bool {
        let is = self.invariants.led_by_copies().is_some();
        self.operator.actions.copies_unrecognised = u64::from(is);
        is
    }

    /// Describes the state of every member, for a report.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut lines = String::new();
        for (member, node) in &self.nodes {
            let state = match &node.running {
                Some(running) => {
                    format!(
                        "{:?}, busy: {}",
                        running.process.member().status(),
                        running.process.is_busy()
                    )
                }
                None if self.calm.leaves_out(*member) == Some(LeftOut::Down) => {
                    "down, and left so".to_owned()
                }
                None if node.refused => "down for good: its log is corrupt".to_owned(),
                None => "down".to_owned(),
            };
            lines.push_str(&format!("  member {member}: {state}\n"));
        }
        lines
    }

    /// Corruption may affect at most a minority of the voters, now and after a requested change. A
    /// future voter is exempt until it has caught up, because a change must not wait for a member
    /// that stays down.
    pub(crate) fn may_corrupt(&self, member: NodeId) -> bool {
        let decides = self.invariants.configuration().is_none_or(|members| {
            members.voters.contains(&member) || members.outgoing.contains(&member)
        });
        let may = decides || !self.ledger.may_be_voter(member) || self.ledger.is_affected(member);
        // A survivor that has yet to force its cluster is already the only voter.
        may && !self.nodes[&member].forces_new_cluster && self.ledger.may_corrupt(member)
    }

    /// Adds an event to the trace. Its text is part of the trace hash.
    pub(crate) fn note(&mut self, event: std::fmt::Arguments<'_>) {
        let now_us = self.queue.now_us();
        self.trace.note(format_args!("{now_us} {event}"));
    }
}

#[cfg(test)]
mod tests;
