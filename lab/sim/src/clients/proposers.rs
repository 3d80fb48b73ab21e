//! The clients of a [`Simulation`](crate::Simulation): they propose the application's commands,
//! read, and check the final state.
//!
//! Every other client proposes through sessions, because a durable state machine stores those among
//! its records.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use jangada::replica::{SessionCommand, SessionRefusal, SessionReply};
use jangada::{Replicated, SessionId};
use jangada_entry::{EntryBuilder, EntryType, ProposalId};
use jangada_raft::NodeId;

use crate::application::Application;
use crate::application::calls::{CallCounter, SNAPSHOTS_INSTALLED};
use crate::application::comparison::{Comparison, SAME_STATE};
use crate::application::subject::{Source, Start, Subject, describe, encode};
use crate::choices::Choices;
use crate::clients::Clients;
use crate::clients::pending_requests::{PendingRequests, Response};
use crate::clients::script::Script;
use crate::disk::DiskHandle;
use crate::invariants::Violation;
use crate::world::World;
use crate::world::clocks::Clocks;
use crate::world::timeline::Who;

/// Delay between a response and the client's next request, in microseconds.
const THINK_US: (u64, u64) = (0, 40_000);

/// Delay before a client tries another member, in microseconds.
const BACK_OFF_US: (u64, u64) = (1_000, 200_000);

/// A client closes its session after this many commands, so that records are deleted too.
const SESSION_COMMANDS: u64 = 16;

/// The bytes of applied entries after which a durable state machine syncs. It is low enough for
/// runs of a few seconds to purge their logs.
const SYNC_AFTER_BYTES: u64 = 8 << 10;

/// A command that a client has proposed, and its outcome. Commands that were refused, and so had no
/// effect, are not listed.
#[non_exhaustive]
pub struct Sent<S: Replicated> {
    /// The command.
    pub command: S::Command,
    /// Its reply. `None` if the outcome is in doubt: the command may or may not have been applied.
    pub reply: Option<S::Reply>,
}

impl<S: Replicated<Command: Debug, Reply: Debug>> Debug for Sent<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sent").field("command", &self.command).field("reply", &self.reply).finish()
    }
}

/// What a simulated client knows when it chooses its next command. See
/// [`Simulation::clients`](crate::Simulation::clients).
#[non_exhaustive]
pub struct ClientView<'a, S: Replicated> {
    /// Which client this is, from 0.
    pub client: usize,
    /// The number of the command among those of all clients, from 1.
    pub number: u64,
    /// What the client's clock shows, which is right. The cluster time may differ.
    pub time: SystemTime,
    /// The client's own commands that have a reply, oldest first.
    pub answered: Vec<&'a Sent<S>>,
}

impl<S: Replicated> Debug for ClientView<'_, S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClientView").field("client", &self.client).finish_non_exhaustive()
    }
}

/// Returns a client's next command, if it has one now.
pub(crate) type Decide<S> =
    dyn Fn(&mut Choices, &ClientView<'_, S>) -> Option<<S as Replicated>::Command> + Send + Sync;

/// Returns the command with a number.
pub(crate) type Generate<S> = dyn Fn(&mut Choices, u64) -> <S as Replicated>::Command + Send + Sync;

type Holds<S> = dyn Fn(&S, &[Sent<S>]) -> Result<(), String> + Send + Sync;

/// An invariant of the application.
pub(crate) struct Check<S: Replicated> {
    pub(crate) invariant: &'static str,
    pub(crate) holds: Box<Holds<S>>,
}

impl<S: Replicated> Check<S> {
    fn run(&self, member: NodeId, machine: &S, sent: &[Sent<S>]) -> Result<(), Violation> {
        (self.holds)(machine, sent).map_err(|seen| violated(self.invariant, member, &seen))
    }
}

fn violated(invariant: &'static str, member: NodeId, seen: &str) -> Violation {
    Violation { invariant, seen: format!("member {member}: {seen}") }
}

/// A state machine and the behaviour of its clients.
pub(crate) struct Workload<S: Replicated> {
    pub(crate) source: Source<S>,
    pub(crate) generate: Box<Generate<S>>,
    /// Takes the place of `generate` in a cluster.
    pub(crate) decide: Option<Box<Decide<S>>>,
    pub(crate) checks: Vec<Check<S>>,
    pub(crate) reads: Option<Check<S>>,
    /// Whether clients repeat commands that are in doubt, without sessions.
    pub(crate) retries: bool,
}

/// A workload within one run, as the application of a world.
pub(crate) struct Run<'a, S: Replicated> {
    pub(crate) workload: &'a Workload<S>,
    pub(crate) comparison: &'a Comparison,
    pub(crate) calls: &'a CallCounter,
}

impl<S: Replicated> Clone for Run<'_, S> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<S: Replicated> Copy for Run<'_, S> {}

impl<S: Replicated<Command: Debug, Reply: Debug>> Application for Run<'_, S> {
    type StateMachine = Subject<S>;
    type Worker = ();

    fn open(&self, disk: &DiskHandle, member: NodeId) -> io::Result<(Subject<S>, ())> {
        let start = Start {
            name: format!("member {member}"),
            image: disk.directory_image(),
            sync_after_bytes: SYNC_AFTER_BYTES,
            disk: Some(disk.clone()),
        };
        match Subject::open(&self.workload.source, start, self.comparison, self.calls) {
            Ok(subject) => Ok((subject, ())),
            Err(violation) => {
                self.comparison.report(violation.clone());
                Err(io::Error::other(violation))
            }
        }
    }

    fn describe(&self, command: &[u8]) -> String {
        describe::<S>(command)
    }

    fn work(&self, (): &mut (), _: u64) -> io::Result<Option<u64>> {
        Ok(None)
    }
}

/// One client, which has one request in flight at a time.
struct Client<S: Replicated> {
    uses_sessions: bool,
    /// Its open session, and the serial number of its present or next command.
    session: Option<(SessionId, u64)>,
    /// The command that it has yet to get an answer to.
    proposal: Option<Proposal<S>>,
    /// Whether it has a request in flight.
    is_waiting: bool,
    /// The positions of its commands among the acknowledged ones.
    answered: Vec<usize>,
}

struct Proposal<S: Replicated> {
    command: S::Command,
    encoded: Bytes,
    version: u16,
    /// Whether an earlier attempt may have taken effect.
    is_in_doubt: bool,
}

/// What a request in flight asks for.
#[derive(Clone, Copy, Debug)]
enum Request {
    /// The client's [`Proposal`].
    Command,
    /// To open or to close a session.
    Session,
    /// A read that began when so many commands were acknowledged.
    Read { acknowledged: usize },
}

/// The clients of one run.
pub(crate) struct Proposers<'a, S: Replicated> {
    run: Run<'a, S>,
    clients: Vec<Client<S>>,
    /// The requests in flight, each with the number of its client.
    pending: PendingRequests<(usize, Request)>,
    script: Option<Script>,
    numbered: u64,
    reads: u64,
    /// The acknowledged commands, in the order of their responses.
    acknowledged: Vec<Sent<S>>,
    in_doubt: Vec<Sent<S>>,
    /// How many snapshots each process was last seen to have installed.
    installed: BTreeMap<u64, u64>,
    is_finished: bool,
}

impl<'a, S: Replicated<Command: Debug, Reply: Debug>> Proposers<'a, S> {
    /// With a `script`, the run ends when that does.
    pub(crate) fn new(run: Run<'a, S>, clients: u64, script: Option<Script>) -> Proposers<'a, S> {
        let client = |number: u64| Client {
            uses_sessions: !run.workload.retries && !number.is_multiple_of(2),
            session: None,
            proposal: None,
            is_waiting: false,
            answered: Vec::new(),
        };
        Proposers {
            run,
            clients: (0..clients).map(client).collect(),
            pending: PendingRequests::new(),
            script,
            numbered: 0,
            reads: 0,
            acknowledged: Vec::new(),
            in_doubt: Vec::new(),
            installed: BTreeMap::new(),
            is_finished: false,
        }
    }

    /// Ends a client's request, and schedules its next one.
    fn pause(&mut self, world: &mut World<Run<'a, S>>, client: usize, range: (u64, u64)) {
        self.clients[client].is_waiting = false;
        let after = world.choices().between(range.0, range.1);
        world.set_timer(after, client as u64);
    }

    fn send_request(&mut self, world: &mut World<Run<'a, S>>, client: usize) {
        let is_free = self.clients[client].proposal.is_none();
        if self.is_finished && is_free {
            return;
        }
        // A removed member may never learn of it. Each request to it takes seconds to fail.
        let expected = self.is_finished.then(|| world.expected_members());
        let members =
            expected.filter(|members| !members.is_empty()).unwrap_or_else(|| world.members());
        let member = *world.choices().pick(&members);
        self.clients[client].is_waiting = true;
        if is_free && self.run.workload.reads.is_some() && world.choices().below(4) == 0 {
            let request = Request::Read { acknowledged: self.acknowledged.len() };
            match world.read(member) {
                Some(batch) => self.pending.reads(member, batch, (client, request)),
                None => self.pause(world, client, BACK_OFF_US),
            }
            return;
        }
        let Some((request, payload, version)) = self.next_proposal(world, client) else {
            return self.pause(world, client, BACK_OFF_US);
        };
        match world.propose(member, &payload, version) {
            Some(proposal_id) => self.pending.proposed(proposal_id, (client, request)),
            None => self.pause(world, client, BACK_OFF_US),
        }
    }

    /// What a client proposes next, with its payload and version.
    fn next_proposal(
        &mut self,
        world: &mut World<Run<'a, S>>,
        number: usize,
    ) -> Option<(Request, Vec<u8>, u16)> {
        let client = &mut self.clients[number];
        match client.session {
            None if client.uses_sessions => {
                return Some((Request::Session, payload(SessionCommand::Open), 1));
            }
            Some((session, serial)) if serial > SESSION_COMMANDS => {
                client.session = None;
                return Some((Request::Session, payload(SessionCommand::Close(session)), 1));
            }
            _ => {}
        }
        if client.proposal.is_none() {
            let command = self.next_command(world, number)?;
            let (encoded, version) = encode::<S>(&command);
            self.numbered += 1;
            self.clients[number].proposal =
                Some(Proposal { command, encoded, version, is_in_doubt: false });
        }
        let client = &self.clients[number];
        let proposal = client.proposal.as_ref()?;
        let command = &proposal.encoded[..];
        let envelope = match client.session {
            None => SessionCommand::Plain(command),
            Some((session, serial)) => {
                SessionCommand::Propose { session, serial, answered_up_to: serial - 1, command }
            }
        };
        Some((Request::Command, payload(envelope), proposal.version))
    }

    fn next_command(&self, world: &mut World<Run<'a, S>>, client: usize) -> Option<S::Command> {
        let (Workload { generate, decide, .. }, number) = (self.run.workload, self.numbered + 1);
        let Some(decide) = decide else { return Some(generate(world.choices(), number)) };
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(Clocks::true_ms(world.now_us()));
        let answered = self.clients[client].answered.iter().map(|at| &self.acknowledged[*at]);
        decide(world.choices(), &ClientView { client, number, time, answered: answered.collect() })
    }

    fn receive(
        &mut self,
        world: &mut World<Run<'a, S>>,
        response: Response<(usize, Request), SessionReply<S::Reply>>,
    ) -> Result<(), Violation> {
        match response {
            Response::Timer(client) => self.send_request(world, client as usize),
            Response::Replied((client, request), reply) => {
                self.receive_reply(client, request, reply)?;
                self.pause(world, client, THINK_US);
            }
            Response::ReadReady((client, Request::Read { acknowledged }), member) => {
                if let Some((check, subject)) =
                    self.run.workload.reads.as_ref().zip(world.machine(member))
                {
                    check.run(member, subject.machine(), &self.acknowledged[..acknowledged])?;
                    self.reads += 1;
                }
                self.pause(world, client, THINK_US);
            }
            Response::Doubtful((client, Request::Command)) => {
                self.doubt(world, client);
                self.pause(world, client, BACK_OFF_US);
            }
            Response::Refused((client, _))
            | Response::Doubtful((client, _))
            | Response::ReadReady((client, _), _)
            | Response::ReadFailed((client, _)) => self.pause(world, client, BACK_OFF_US),
        }
        Ok(())
    }

    fn receive_reply(
        &mut self,
        client: usize,
        request: Request,
        reply: SessionReply<S::Reply>,
    ) -> Result<(), Violation> {
        let client = &mut self.clients[client];
        if !matches!(request, Request::Command) {
            if let SessionReply::Opened(session) = reply {
                client.session = Some((session, 1));
            }
            return Ok(());
        }
        let Proposal { command, is_in_doubt, .. } =
            client.proposal.take().expect("a proposal is kept while it is in flight");
        match reply {
            SessionReply::Applied(reply) => {
                client.session = client.session.map(|(session, serial)| (session, serial + 1));
                client.answered.push(self.acknowledged.len());
                self.acknowledged.push(Sent { command, reply: Some(reply) });
            }
            // The application's limits on sessions may be low.
            SessionReply::Refused(SessionRefusal::Unknown | SessionRefusal::NotKept) => {
                client.session = None;
                self.in_doubt.extend(is_in_doubt.then_some(Sent { command, reply: None }));
            }
            other => {
                return Err(Violation {
                    invariant: "a session applies its commands in order",
                    seen: format!("the reply to {command:?} is {other:?}"),
                });
            }
        }
        Ok(())
    }

    /// Handles a command whose outcome is in doubt: the client repeats it, or moves on.
    fn doubt(&mut self, world: &mut World<Run<'a, S>>, number: usize) {
        let client = &mut self.clients[number];
        let proposal = client.proposal.as_mut().expect("a proposal is kept while it is in flight");
        proposal.is_in_doubt = true;
        if !self.run.workload.retries && !client.uses_sessions {
            self.abandon(number);
            return;
        }
        let command = &proposal.command;
        let what = format_args!("client {number} does not know of {command:?}; it retries");
        world.record(Who::World, what);
    }

    /// Gives up a client's command. If it was only ever refused, it never takes effect.
    fn abandon(&mut self, client: usize) {
        if let Some(Proposal { command, is_in_doubt: true, .. }) =
            self.clients[client].proposal.take()
        {
            self.in_doubt.push(Sent { command, reply: None });
        }
    }

    /// Counts the snapshots that members have installed since the last call. The state machine
    /// cannot tell them from the saved state that it loads at a start.
    fn count_snapshots(&mut self, world: &World<Run<'a, S>>) {
        for member in world.members() {
            let Some((process, status)) = world.process(member).zip(world.status(member)) else {
                continue;
            };
            let before = self.installed.insert(process, status.snapshots_installed).unwrap_or(0);
            self.run.calls.add(SNAPSHOTS_INSTALLED, status.snapshots_installed - before);
        }
    }
}

/// The bytes of a command, without the room for an entry's header.
fn payload(command: SessionCommand<'_>) -> Vec<u8> {
    let entry =
        EntryBuilder::new(command.encode(), EntryType::Command, 1, 0, ProposalId::default());
    entry.payload().to_vec()
}

impl<'a, S: Replicated<Command: Debug, Reply: Debug>> Clients<Run<'a, S>> for Proposers<'a, S> {
    fn begin(&mut self, world: &mut World<Run<'a, S>>) {
        for client in 0..self.clients.len() {
            self.pause(world, client, BACK_OFF_US);
        }
    }

    fn turn(&mut self, world: &mut World<Run<'a, S>>) -> Result<(), Violation> {
        let acknowledged = self.acknowledged.len();
        while let Some(happened) = world.happened() {
            for response in self.pending.responses_to(happened) {
                self.receive(world, response)?;
            }
        }
        if self.acknowledged.len() > acknowledged {
            self.count_snapshots(world);
            if let Some(script) = &mut self.script {
                script.advance(world, self.acknowledged.len());
            }
        }
        self.run.comparison.check()
    }

    fn have_enough(&self) -> bool {
        self.script.as_ref().is_some_and(Script::is_done)
    }

    fn finish(&mut self) {
        (self.is_finished, self.script) = (true, None);
        for client in 0..self.clients.len() {
            if !self.run.workload.retries && !self.clients[client].is_waiting {
                self.abandon(client);
            }
        }
    }

    fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.clients.iter().all(|client| client.proposal.is_none())
    }

    fn judge(&mut self, world: &mut World<Run<'a, S>>) -> Result<(), Violation> {
        self.count_snapshots(world);
        let acknowledged = self.acknowledged.len();
        self.acknowledged.append(&mut self.in_doubt);
        let mut first = None;
        for member in world.expected_members() {
            let Some(subject) = world.machine(member) else { continue };
            let state = subject.state();
            let (other, expected) = *first.get_or_insert((member, state));
            if state != expected {
                let seen = format!("at the end, its state differs from that of member {other}");
                return Err(violated(SAME_STATE, member, &seen));
            }
            for check in &self.run.workload.checks {
                check.run(member, subject.machine(), &self.acknowledged)?;
            }
        }
        self.acknowledged.truncate(acknowledged);
        Ok(())
    }

    fn requests(&self) -> u64 {
        self.acknowledged.len() as u64 + self.reads
    }
}
