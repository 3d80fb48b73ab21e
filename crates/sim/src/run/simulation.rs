//! Simulates your own state machine in a few lines.
//!
//! A [`Simulation`] supplies an [`Application`] and clients. It is a [`Scenario`], so sweeps run
//! it, print a timeline of each failure, and shrink the failing run.
//!
//! Each command must have the same position, reply and effect on every member, across restarts, and
//! the members' whole states must be equal. All work must finish once faults stop.
//! [`Simulation::check`] and [`Simulation::reads`] add the state machine's own invariants.
//!
//! Before its first run, a simulation checks the state machine alone, which takes a second. That
//! finds most states that depend on a clock, on randomness or on a field that is not saved.

use std::fmt::Debug;
use std::io;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use jangada::raw::StateMachine;
use jangada_raft::NodeId;

use crate::application::Application;
use crate::application::comparison::{Comparison, FormatCommand, SAME_STATE, state_of};
use crate::choices::Choices;
use crate::clients::Clients;
use crate::clients::pending_requests::{PendingRequests, Response};
use crate::disk::DiskHandle;
use crate::failure::Failure;
use crate::invariants::Violation;
use crate::run::determinism::{self, Make, Open};
use crate::run::plan::Plan;
use crate::run::scenario::{Held, Scenario, held};
use crate::world::World;
use crate::world::panics::caught;
use crate::world::timeline::Who;

/// The number of clients, unless the plan gives one.
const CLIENTS: u64 = 4;

/// Delay between a response and the client's next request, in microseconds.
const THINK_US: (u64, u64) = (0, 40_000);

/// Delay before a client tries another member, in microseconds.
const BACK_OFF_US: (u64, u64) = (1_000, 200_000);

/// The members' whole states are compared once in this many entries, since that reads all of them.
const STATE_STRIDE: u64 = 16;

/// The outcomes of the clients' commands so far.
#[derive(Clone, Debug, Default)]
pub struct Sent {
    /// The acknowledged commands, in the order of their responses.
    pub acknowledged: Vec<Bytes>,
    /// The commands whose outcome is in doubt. With [`Simulation::retrying`] there are none at the
    /// end.
    pub in_doubt: Vec<Bytes>,
}

type Check<M> = dyn Fn(&M, &Sent) -> Result<(), String> + Send + Sync;
type ReadCheck<M> = dyn Fn(&M, &[Bytes]) -> Result<(), String> + Send + Sync;

/// A state machine and the behaviour of its clients.
pub struct Simulation<M> {
    name: &'static str,
    open: Arc<Open<M>>,
    commands: Arc<Make>,
    checks: Vec<(&'static str, Arc<Check<M>>)>,
    reads: Option<(&'static str, Arc<ReadCheck<M>>)>,
    words: Arc<FormatCommand>,
    retries: bool,
    /// The result of checking the state machine alone.
    alone: Arc<OnceLock<Result<(), Box<Failure>>>>,
    /// Set during a run.
    comparison: Option<Comparison>,
}

impl<M> std::fmt::Debug for Simulation<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Simulation").field("name", &self.name).finish_non_exhaustive()
    }
}

impl<M> Clone for Simulation<M> {
    fn clone(&self) -> Self {
        Simulation {
            name: self.name,
            open: Arc::clone(&self.open),
            commands: Arc::clone(&self.commands),
            checks: self.checks.clone(),
            reads: self.reads.clone(),
            words: self.words.clone(),
            retries: self.retries,
            alone: Arc::clone(&self.alone),
            comparison: self.comparison.clone(),
        }
    }
}

impl<M: StateMachine<Reply: Debug>> Simulation<M> {
    /// Simulates an in-memory state machine. Each start creates a new one and replays the log.
    /// `commands` returns the command with this number, from 1.
    pub fn new(
        name: &'static str,
        machine: impl Fn() -> M + Send + Sync + 'static,
        commands: impl Fn(&mut Choices, u64) -> Vec<u8> + Send + Sync + 'static,
    ) -> Simulation<M> {
        Simulation::durable(name, move |_, _| Ok(machine()), commands)
    }

    /// Simulates a state machine that persists its state. Each start of a member calls `open` with
    /// the member's disk. A power failure discards data that was not synced. For a
    /// [`jangada::raw::DurableStateMachine`], pass that disk to [`open_durable`](crate::open_durable).
    pub fn durable(
        name: &'static str,
        open: impl Fn(&DiskHandle, NodeId) -> io::Result<M> + Send + Sync + 'static,
        commands: impl Fn(&mut Choices, u64) -> Vec<u8> + Send + Sync + 'static,
    ) -> Simulation<M> {
        Simulation {
            name,
            open: Arc::new(open),
            commands: Arc::new(commands),
            checks: Vec::new(),
            reads: None,
            words: Arc::new(|command| format!("\"{}\"", command.escape_ascii())),
            retries: false,
            alone: Arc::default(),
            comparison: None,
        }
    }

    /// Lets a client repeat a command whose outcome is in doubt until it receives a response. By
    /// default it moves on to another command.
    #[must_use]
    pub fn retrying(mut self) -> Self {
        self.retries = true;
        self
    }

    /// Formats a command for timelines and reports. By default they show its bytes.
    #[must_use]
    pub fn describe(mut self, words: impl Fn(&[u8]) -> String + Send + Sync + 'static) -> Self {
        self.words = Arc::new(words);
        self.alone = Arc::default();
        self
    }

    /// Adds an invariant that every member's state machine must satisfy once all work is done.
    #[must_use]
    pub fn check(
        mut self,
        invariant: &'static str,
        holds: impl Fn(&M, &Sent) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        self.checks.push((invariant, Arc::new(holds)));
        self
    }

    /// Turns one request in four into a linearizable read. `holds` receives the state machine that
    /// serves the read, and the commands acknowledged before the read began. The state machine must
    /// reflect all of them.
    #[must_use]
    pub fn reads(
        mut self,
        invariant: &'static str,
        holds: impl Fn(&M, &[Bytes]) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        self.reads = Some((invariant, Arc::new(holds)));
        self
    }
}

impl<M: StateMachine<Reply: Debug>> Scenario for Simulation<M> {
    fn name(&self) -> &'static str {
        self.name
    }

    fn about(&self) -> &'static str {
        "a state machine of your own"
    }

    fn run(&self, plan: &Plan) -> Result<Held, Box<Failure>> {
        self.alone.get_or_init(|| self.check_alone()).clone()?;
        let comparison = Comparison::new(self.words.clone(), STATE_STRIDE);
        let simulation = Simulation { comparison: Some(comparison.clone()), ..self.clone() };
        let clients = Proposers::new(simulation.clone(), plan.clients.unwrap_or(CLIENTS));
        held(simulation, plan, clients).map_err(|failure| explained(*failure, &comparison))
    }
}

impl<M: StateMachine<Reply: Debug>> Simulation<M> {
    fn check_alone(&self) -> Result<(), Box<Failure>> {
        let comparison = Comparison::new(self.words.clone(), 1);
        let checked = caught(|| determinism::check(&*self.open, &*self.commands, &comparison));
        let (invariant, reason) = match checked {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(violation)) => (violation.invariant.to_owned(), violation.to_string()),
            Err(panic) => panic.into_failure(),
        };
        Err(explained(Failure { invariant, reason, ..Failure::default() }, &comparison))
    }
}

/// Prefers the application's own words. The world's checks know commands only by their checksums.
fn explained(mut failure: Failure, comparison: &Comparison) -> Box<Failure> {
    if let Some(difference) = comparison.difference() {
        (failure.invariant, failure.reason) =
            (difference.invariant.to_owned(), difference.to_string());
    } else if let Some(interrupted) = comparison.interrupted() {
        failure.reason = format!("{interrupted}: {}", failure.reason);
    }
    Box::new(failure)
}

impl<M: StateMachine<Reply: Debug>> Application for Simulation<M> {
    type StateMachine = M;
    type Worker = ();

    fn open(&self, disk: &DiskHandle, member: NodeId) -> io::Result<(M, ())> {
        Ok(((self.open)(disk, member)?, ()))
    }

    fn describe(&self, command: &[u8]) -> String {
        (self.words)(command)
    }

    fn comparison(&self) -> Option<&Comparison> {
        self.comparison.as_ref()
    }

    fn work(&self, (): &mut (), _: u64) -> io::Result<Option<u64>> {
        Ok(None)
    }
}

/// A request in flight.
#[derive(Clone, Debug)]
enum SentRequest {
    Command { client: usize, command: Bytes },
    Read { client: usize, acknowledged: usize },
}

/// The clients of a [`Simulation`].
struct Proposers<M> {
    simulation: Simulation<M>,
    pending: PendingRequests<SentRequest>,
    /// For each client, the command that it has to send again.
    again: Vec<Option<Bytes>>,
    numbered: u64,
    reads: u64,
    sent: Sent,
    is_finished: bool,
}

fn violated(invariant: &'static str, member: NodeId, seen: String) -> Violation {
    Violation { invariant, seen: format!("member {member}: {seen}") }
}

impl<M: StateMachine<Reply: Debug>> Proposers<M> {
    fn new(simulation: Simulation<M>, clients: u64) -> Proposers<M> {
        Proposers {
            simulation,
            pending: PendingRequests::new(),
            again: vec![None; clients as usize],
            numbered: 0,
            reads: 0,
            sent: Sent::default(),
            is_finished: false,
        }
    }

    fn pause(&self, world: &mut World<Simulation<M>>, client: usize, range: (u64, u64)) {
        let after = world.choices().between(range.0, range.1);
        world.set_timer(after, client as u64);
    }

    fn send_request(&mut self, world: &mut World<Simulation<M>>, client: usize) {
        if self.is_finished && self.again[client].is_none() {
            return;
        }
        // A removed member may never learn of it. Each request to it takes seconds to fail.
        let standing = self.is_finished.then(|| world.standing_members());
        let members = standing.filter(|it| !it.is_empty()).unwrap_or_else(|| world.members());
        let member = *world.choices().pick(&members);
        let reads = self.again[client].is_none() && self.simulation.reads.is_some();
        if reads && world.choices().below(4) == 0 {
            let sent_request =
                SentRequest::Read { client, acknowledged: self.sent.acknowledged.len() };
            match world.read(member) {
                Some(batch) => self.pending.reads(member, batch, sent_request),
                None => self.pause(world, client, BACK_OFF_US),
            }
            return;
        }
        let command = self.again[client].take().unwrap_or_else(|| {
            self.numbered += 1;
            (self.simulation.commands)(world.choices(), self.numbered).into()
        });
        match world.propose(member, &command, M::COMMAND_VERSION) {
            Some(origin) => self.pending.proposed(origin, SentRequest::Command { client, command }),
            None => {
                self.again[client] = Some(command);
                self.pause(world, client, BACK_OFF_US);
            }
        }
    }

    fn answered(
        &mut self,
        world: &mut World<Simulation<M>>,
        answer: Response<SentRequest, M::Reply>,
    ) -> Result<(), Violation> {
        match answer {
            Response::Replied(SentRequest::Command { client, command }, _) => {
                self.sent.acknowledged.push(command);
                self.pause(world, client, THINK_US);
            }
            Response::ReadReady(SentRequest::Read { client, acknowledged }, member) => {
                let shown = self.simulation.reads.as_ref().zip(world.machine(member));
                if let Some(((invariant, holds), machine)) = shown {
                    holds(machine, &self.sent.acknowledged[..acknowledged])
                        .map_err(|seen| violated(invariant, member, seen))?;
                    self.reads += 1;
                }
                self.pause(world, client, THINK_US);
            }
            Response::Refused(SentRequest::Command { client, command }) => {
                self.again[client] = Some(command);
                self.pause(world, client, BACK_OFF_US);
            }
            Response::Doubtful(SentRequest::Command { client, command }) => {
                if self.simulation.retries {
                    let words = world.describe_command(&command);
                    let what = format_args!("client {client} does not know of {words}; it retries");
                    world.record(Who::World, what);
                    self.again[client] = Some(command);
                } else {
                    self.sent.in_doubt.push(command);
                }
                self.pause(world, client, BACK_OFF_US);
            }
            Response::Timer(client) => self.send_request(world, client as usize),
            Response::ReadFailed(SentRequest::Read { client, .. })
            | Response::Refused(SentRequest::Read { client, .. })
            | Response::Doubtful(SentRequest::Read { client, .. })
            | Response::Replied(SentRequest::Read { client, .. }, _)
            | Response::ReadReady(SentRequest::Command { client, .. }, _)
            | Response::ReadFailed(SentRequest::Command { client, .. }) => {
                self.pause(world, client, BACK_OFF_US);
            }
        }
        Ok(())
    }
}

impl<M: StateMachine<Reply: Debug>> Clients<Simulation<M>> for Proposers<M> {
    fn begin(&mut self, world: &mut World<Simulation<M>>) {
        for client in 0..self.again.len() {
            self.pause(world, client, BACK_OFF_US);
        }
    }

    fn turn(&mut self, world: &mut World<Simulation<M>>) -> Result<(), Violation> {
        while let Some(happened) = world.happened() {
            for answer in self.pending.responses_to(happened) {
                self.answered(world, answer)?;
            }
        }
        self.simulation.comparison.as_ref().and_then(Comparison::difference).map_or(Ok(()), Err)
    }

    fn finish(&mut self) {
        self.is_finished = true;
        if !self.simulation.retries {
            // A rejected command never takes effect, and its client need not repeat it.
            self.again.fill(None);
        }
    }

    fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.again.iter().all(Option::is_none)
    }

    fn judge(&mut self, world: &mut World<Simulation<M>>) -> Result<(), Violation> {
        let mut first = None;
        for member in world.standing_members() {
            let Some(machine) = world.machine(member) else { continue };
            let state = state_of(machine);
            let (other, expected) = *first.get_or_insert((member, state));
            if state != expected {
                let seen = format!("at the end, its state differs from that of member {other}");
                return Err(violated(SAME_STATE, member, seen));
            }
            for (invariant, holds) in &self.simulation.checks {
                holds(machine, &self.sent).map_err(|seen| violated(invariant, member, seen))?;
            }
        }
        Ok(())
    }

    fn requests(&self) -> u64 {
        self.sent.acknowledged.len() as u64 + self.reads
    }
}
