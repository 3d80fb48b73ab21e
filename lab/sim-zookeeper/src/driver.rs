//! Connects the clients with the members' services, and the services with the simulated members.
//! The bytes between a client and its member take no time, but a client may leave at any moment.
//!
//! In some runs, memory and space are *scarce*. A few replies then use up a member's memory for
//! responses, which they keep until the next tick, and some proposals are refused for lack of
//! space.
//!
//! In other runs, the members *follow their modes*, and send their clients away when they cannot
//! serve. The first client is then *faithful*: it stays with its member for as long as that
//! answers, and then tries the next. It must keep its session while a healthy majority lasts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use jangada::driver::{Event, RequestId};
use jangada::raw::LeaderCall;
use jangada::{NodeId, Term};
use jangada_entry::{EntryBuilder, EntryType, HEADER_BYTES, ProposalId};
use jangada_listen::{Limiter, Limits, ResponseMemory, Share};
use jangada_net::LeaderCallRejection;
use jangada_raft::RoleKind;
use jangada_sim::clients::pending_requests::{PendingRequests, Response};
use jangada_sim::invariants::Violation;
use jangada_sim::run::scenario::Counts;
use jangada_sim::world::Happened;
use jangada_sim::world::timeline::Who;
use jangada_sim::{Clients, World};
use jangada_zookeeper::service::{
    self, ConnectionId, Health, Receipt, Refusal, Shared, TouchRound,
};
use jangada_zookeeper::wire::Reader;

use crate::Tree;
use crate::client::{Acknowledged, Client};
use crate::lifetimes::Lifetimes;

/// How often the clients act and the leader checks for expired sessions, in microseconds.
const TICK_US: u64 = 20_000;

/// What a new leader adds to the remainder of a session. The server adds an election timeout, which
/// would hide most mistakes in sessions as short as these.
const HANDOVER_GRACE: Duration = Duration::ZERO;

/// How often a leader sends the first tree, until the cluster has it.
const FIRST_TREE_INTERVAL_US: u64 = 500_000;

/// The chance per tick that a client sends requests, in parts of a million.
const BURST_PARTS: u32 = 400_000;
/// The chance per tick that a client drops its connection, even with requests in flight, in parts
/// of a million.
const MOVE_PARTS: u32 = 10_000;
/// The chance per tick that a client falls silent for up to twice its timeout, in parts of a
/// million.
const SILENCE_PARTS: u32 = 5_000;

/// How often a proposal finds the member's queue full, in parts of a million.
const BUSY_PARTS: u32 = 5_000;

/// How often a proposal is refused for lack of space if that is scarce, in parts of a million.
const NO_SPACE_PARTS: u32 = 50_000;

/// The memory for a member's clients if it is scarce. A quarter of it holds some ten replies.
const SCARCE_MEMORY_BYTES: usize = 8 << 10;

/// For how long after its start a member lets its clients wait for a leader.
const STARTING_US: u64 = 2_000_000;

/// The start of the driver's request numbers. The world numbers its own requests from 1, so the
/// driver's begin far above those.
const NUMBER_FIRST: u64 = 1 << 48;

/// One boot of a member, with its service.
struct Host {
    member: NodeId,
    service: Shared,
    limiter: Limiter,
    started_us: u64,
    /// Since when it is paused, if it is.
    paused_us: Option<u64>,
    /// The round of touches in flight.
    round: Option<(RequestId, TouchRound)>,
    /// The earliest time at which this process sends the first tree again.
    first_tree_due_us: u64,
    /// The leader that the service has last been told of.
    leader: Option<NodeId>,
    /// The clients' sessions that this process has seen alive.
    sessions: BTreeSet<i64>,
}

/// A client, with its connection.
struct User {
    client: Client,
    link: Option<Link>,
    /// The time until which the client does nothing, as if its process were paused.
    silent_until_us: u64,
    /// The process of its last connection.
    last_host: u64,
    /// When it last had to wait for a process that was paused.
    stranded_us: u64,
}

/// A client's connection to the service of one [`Host`].
struct Link {
    host: u64,
    id: ConnectionId,
    is_woken: Arc<Flag>,
    share: Share,
    input: Vec<Bytes>,
    /// The output that still takes memory, although the client has seen it.
    unsent: Bytes,
    /// When the member last sent something.
    heard_us: u64,
}

/// A waker that only records that it was woken.
#[derive(Default)]
struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Identifies a pending request to a member. The first field is the ID of the process that made it.
enum Token {
    Proposal(u64, ConnectionId, Receipt),
    Barrier(u64, ConnectionId),
    LeaderCall(u64, LeaderCall),
}

pub(crate) struct Driver {
    /// The running members, by the ID of their process.
    hosts: BTreeMap<u64, Host>,
    users: Vec<User>,
    pending: PendingRequests<Token>,
    acknowledged: Acknowledged,
    lifetimes: Lifetimes,
    /// The process that has made each leader call, and when.
    calls: BTreeMap<Bytes, (u64, u64)>,
    follows_modes: bool,
    has_linearizable_reads: bool,
    is_scarce: bool,
    is_finished: bool,
    is_idle: bool,
    /// The number of the last leader call or expiry.
    number_last: u64,
    pub(crate) counts: Counts,
}

impl Driver {
    pub(crate) fn new(clients: u64, has_linearizable_reads: bool, is_scarce: bool) -> Driver {
        let user = |number| User {
            client: Client::new(number, is_scarce),
            link: None,
            silent_until_us: 0,
            last_host: 0,
            stranded_us: 0,
        };
        Driver {
            hosts: BTreeMap::new(),
            users: (0..clients).map(user).collect(),
            pending: PendingRequests::new(),
            acknowledged: Acknowledged::new(),
            lifetimes: Lifetimes::default(),
            calls: BTreeMap::new(),
            follows_modes: false,
            has_linearizable_reads,
            is_scarce,
            is_finished: false,
            is_idle: false,
            number_last: NUMBER_FIRST,
            counts: Counts::new(),
        }
    }

    /// Lets the members follow their modes, and makes the first client faithful.
    pub(crate) fn follow_modes(&mut self) {
        self.follows_modes = true;
        self.users.iter_mut().take(1).for_each(|user| user.client.is_faithful = true);
    }

    /// Handles one event of the world: the start or end of a process, a leader call or its
    /// response, the result of a request, or the timer.
    fn take(&mut self, world: &mut World<Tree>, happened: Happened<()>) {
        match &happened {
            Happened::Started { member } => {
                if let Some((process, machine)) =
                    world.process(*member).zip(world.machine_itself(*member))
                {
                    let member = *member;
                    let service = machine.service().clone();
                    let scarce = Limits {
                        memory_bytes: SCARCE_MEMORY_BYTES,
                        connection_bytes: 256,
                        ..Limits::least()
                    };
                    let host = Host {
                        member,
                        service,
                        limiter: Limiter::new(&if self.is_scarce {
                            scarce
                        } else {
                            Limits::least()
                        }),
                        started_us: world.now_us(),
                        paused_us: None,
                        round: None,
                        first_tree_due_us: 0,
                        leader: None,
                        sessions: BTreeSet::new(),
                    };
                    self.hosts.entry(process).or_insert(host);
                }
            }
            Happened::Ended { boot_id, .. } => drop(self.hosts.remove(boot_id)),
            Happened::LeaderCalled { boot_id, call } => {
                if let Some(Host { member, .. }) = self.hosts.get(boot_id)
                    && let Some(batch) = world.read(*member)
                {
                    self.pending.reads(*member, batch, Token::LeaderCall(*boot_id, call.clone()));
                }
            }
            Happened::LeaderResponded { boot_id, request_id, outcome } => {
                if let Some(host) = self.hosts.get_mut(boot_id)
                    && let Some((_, round)) = host.round.take_if(|(id, _)| id == request_id)
                {
                    let response = outcome.as_deref().ok();
                    let now = clock(world, host.member);
                    host.service.with(|service| service.touched(round, response, now));
                }
            }
            _ => {}
        }
        for response in self.pending.responses_to(happened) {
            match response {
                Response::Replied(token, ()) | Response::ReadReady(token, _) => {
                    self.report(world, token, true)
                }
                Response::Refused(token)
                | Response::Doubtful(token)
                | Response::ReadFailed(token) => {
                    self.report(world, token, false);
                }
                Response::Timer(_) => self.tick(world),
            }
        }
    }

    /// Passes the result of a proposal or a read barrier to the service that asked for it. If the
    /// barrier was for a leader call with touches, answers that call.
    fn report(&mut self, world: &mut World<Tree>, token: Token, has_succeeded: bool) {
        let (Token::Proposal(process, ..)
        | Token::Barrier(process, _)
        | Token::LeaderCall(process, _)) = token;
        let Some(Host { member, service, .. }) = self.hosts.get(&process) else { return };
        let id = match token {
            Token::Proposal(_, id, receipt) => {
                service.with(|service| service.settled(id, receipt, None));
                id
            }
            Token::Barrier(_, id) => {
                service.with(|service| service.waited(id, has_succeeded));
                id
            }
            Token::LeaderCall(_, call) => {
                let term = leads_in(world, *member).filter(|_| has_succeeded);
                let now = lease_time(world, *member);
                if let Some((caller, sent_us)) = self.calls.remove(&call.bytes) {
                    self.lifetimes.delayed(caller, world.now_us() - sent_us);
                }
                let response = service.with(|service| match call.bytes.first() {
                    Some(&service::TAG_TOUCHES) => {
                        Some(service.accept_touches(&call.bytes, term?, now))
                    }
                    _ => service.take_over(&call.bytes, term?, now, HANDOVER_GRACE),
                });
                let outcome = response.ok_or(LeaderCallRejection::NotLeader);
                return world.submit(*member, Event::RespondToCall { to: call.from, outcome });
            }
        };
        // After a failure, the connection's step waits for the next tick. The delay stands for the
        // real server's pause before it retries.
        let own =
            self.users.iter().filter_map(|user| user.link.as_ref()).find(|link| link.id == id);
        own.filter(|_| has_succeeded).inspect(|link| Arc::clone(&link.is_woken).wake());
        *self.counts.entry(["zookeeper", "proposals and barriers", "failed"]).or_default() +=
            u64::from(!has_succeeded);
    }

    /// Does the periodic work of the server's tasks on each running member: reports new leaders,
    /// expires sessions, and sends the first tree. Then lets each client act.
    fn tick(&mut self, world: &mut World<Tree>) {
        world.set_timer(TICK_US, 0);
        for (&boot_id, host) in &mut self.hosts {
            if world.is_paused(host.member) {
                // A suspended member cannot know how old its touches are.
                let since_us = *host.paused_us.get_or_insert(world.now_us());
                self.lifetimes.delayed(boot_id, world.now_us() - since_us);
                continue;
            }
            host.paused_us = None;
            let Some(status) = world.status(host.member) else { continue };
            let (member, leader) = (host.member, status.soft_state.leader);
            if self.follows_modes {
                let health = Health {
                    can_serve: status.can_serve,
                    knows_leader: leader.is_some(),
                    is_starting: !status.can_serve
                        && world.now_us() < host.started_us + STARTING_US,
                    allows_read_only: false,
                };
                host.service.with(|service| service.set_mode(service.mode().next(health)));
            }
            let (term, now) = (leads_in(world, member), lease_time(world, member));
            if std::mem::replace(&mut host.leader, leader) != leader && leader.is_some() {
                host.service.with(|service| service.leader_changed());
            }
            let handover = host.service.with(|service| service.hand_over(term));
            for bytes in handover.iter().flat_map(|handover| handover.calls()) {
                self.number_last += 1;
                let request_id = RequestId(self.number_last);
                world.submit(member, Event::CallLeader { request_id, bytes });
            }
            for command in host.service.with(|service| service.expire(term, now)) {
                self.number_last += 1;
                let id = ProposalId { boot_id, sequence: self.number_last };
                let builder = EntryBuilder::new(command, EntryType::Command, 1, 0, id);
                world.submit(
                    member,
                    Event::ProposeInTerm { builder, term: Term(term.unwrap_or(0)) },
                );
            }
            if term.is_some()
                && host.first_tree_due_us <= world.now_us()
                && !host.service.with(|service| service.is_open())
            {
                host.first_tree_due_us = world.now_us() + FIRST_TREE_INTERVAL_US;
                for command in service::empty_tree(world.choices().bits()) {
                    world.propose(member, &command[HEADER_BYTES..], 1);
                }
            }
        }
        for number in 0..self.users.len() {
            self.act(world, number);
        }
        let standing = world.expected_members();
        let has_sessions =
            |host: &Host| standing.contains(&host.member) && !host.sessions.is_empty();
        self.is_idle = self.is_finished && !self.hosts.values().any(has_sessions);
    }

    /// Lets a client connect, send or give up.
    fn act(&mut self, world: &mut World<Tree>, number: usize) {
        let now_us = world.now_us();
        let clients = self.users.len() as u64;
        let User { client, link, silent_until_us, last_host, stranded_us } =
            &mut self.users[number];
        let timeout_us = client.timeout_us();
        link.iter_mut().for_each(|own| own.unsent = Bytes::new());
        if now_us < *silent_until_us && !self.is_finished {
            return;
        }
        let Some(own) = link else {
            let hosts: Vec<u64> = self.hosts.keys().copied().collect();
            if !self.is_finished && !hosts.is_empty() {
                let next = *hosts.iter().find(|host| **host > *last_host).unwrap_or(&hosts[0]);
                let host = if client.is_faithful { next } else { *world.choices().pick(&hosts) };
                *last_host = host;
                self.lifetimes.connecting(client.session);
                let is_woken = Arc::<Flag>::default();
                let entropy = [u128::from(world.choices().bits()).to_le_bytes(); 2];
                let address = ([127, 0, 0, 1], 1).into();
                let waker = Arc::clone(&is_woken).into();
                let share = self.hosts[&host].limiter.share_of(address);
                let new = service::Client {
                    address,
                    subject: None,
                    entropy,
                    waker,
                    time_ms: 0,
                    share: share.clone(),
                };
                let id = self.hosts[&host].service.with(|service| service.connect(new));
                *link = Some(Link {
                    host,
                    id,
                    is_woken,
                    share,
                    input: vec![client.connect(world.choices())],
                    unsent: Bytes::new(),
                    heard_us: now_us,
                });
            }
            return;
        };
        Arc::clone(&own.is_woken).wake();
        if self.hosts.get(&own.host).is_some_and(|host| host.paused_us.is_some()) {
            *stranded_us = now_us;
        }
        // ZooKeeper's client divides its timeout among the servers while it connects.
        let is_hasty = client.is_faithful && !client.is_open();
        let is_unanswered = now_us > own.heard_us + timeout_us * if is_hasty { 1 } else { 2 } / 3;
        let whim = |parts| if client.is_faithful { 0 } else { parts };
        if self.is_finished
            || is_unanswered
            || !self.hosts.contains_key(&own.host)
            || world.choices().chance(whim(MOVE_PARTS))
        {
            self.disconnect(number);
        } else if world.choices().chance(whim(SILENCE_PARTS)) {
            *silent_until_us = now_us + world.choices().below(2 * timeout_us);
            // A process that was paused may send before it looks at its clock.
            if world.choices().below(2) == 0 {
                own.heard_us = *silent_until_us;
            }
        } else if client.is_open() && world.choices().chance(BURST_PARTS) {
            own.input.extend(client.burst(
                world.choices(),
                clients,
                &self.acknowledged,
                self.has_linearizable_reads,
            ));
        }
    }

    fn disconnect(&mut self, number: usize) {
        if let Some(Link { host, id, .. }) = self.users[number].link.take() {
            self.hosts
                .get(&host)
                .inspect(|host| host.service.with(|service| service.disconnect(id)));
        }
    }

    /// Takes a step of a client's connection, if it needs one.
    fn step(&mut self, world: &mut World<Tree>, number: usize) -> Result<(), Violation> {
        let User { client, link: Some(link), .. } = &mut self.users[number] else { return Ok(()) };
        let Some(Host { member, service, .. }) = self.hosts.get(&link.host) else { return Ok(()) };
        if world.is_paused(*member)
            || !link.is_woken.0.swap(false, Ordering::Relaxed) && link.input.is_empty()
        {
            return Ok(());
        }
        let now = clock(world, *member);
        let (was_open, has_input) = (client.is_open(), !link.input.is_empty());
        let (input, can_send) = (link.input.drain(..), link.unsent.is_empty());
        let step = service.with(|service| service.step(link.id, input, can_send, now));
        if self.is_scarce && !step.output.is_empty() {
            link.unsent = step.output.clone();
        }
        if step.wanted_bytes > 0 {
            *self.counts.entry(["zookeeper", "waits for memory", "failed"]).or_default() += 1;
            // The limiter's queue grants the memory sooner or later.
            if world.choices().below(2) == 0 {
                let mut memory = ResponseMemory::new(&link.share);
                memory.settle(step.wanted_bytes);
                service.with(|service| service.granted(link.id, memory));
            }
        }
        let last = step.proposals.len().saturating_sub(1);
        for (place, (receipt, command)) in step.proposals.into_iter().enumerate() {
            let lacks_space = self.is_scarce && world.choices().chance(NO_SPACE_PARTS);
            let refusal = lacks_space.then_some(Refusal::NoSpace);
            let is_taken = self.is_finished || !lacks_space && !world.choices().chance(BUSY_PARTS);
            match is_taken.then(|| world.propose(*member, &command[HEADER_BYTES..], 1)).flatten() {
                _ if place != 0 && place != last => {}
                Some(proposal) => {
                    self.pending.proposed(proposal, Token::Proposal(link.host, link.id, receipt));
                }
                None => service.with(|service| service.settled(link.id, receipt, refusal)),
            }
        }
        if let Some(batch) = step.wait.and_then(|_| world.read(*member)) {
            self.pending.reads(*member, batch, Token::Barrier(link.host, link.id));
        }
        let mut frames = Reader(&step.output);
        while let Ok(Some(frame)) = frames.buffer() {
            let (meaning, requests) = client.receive(frame, &mut self.acknowledged)?;
            *self.counts.entry(["zookeeper", meaning, "ok"]).or_default() += 1;
            link.input.extend(requests);
            link.heard_us = world.now_us();
        }
        if client.is_open() && (has_input || !was_open) {
            let served = world.served();
            self.lifetimes.requested(client.session, link.host, client.timeout_us(), served);
        }
        if step.is_closed {
            world.record(
                Who::Member(*member),
                format_args!("closes the connection of client {number}"),
            );
            self.disconnect(number);
        } else if !step.output.is_empty() {
            self.lifetimes.answered(client.session, client.timeout_us(), world);
        }
        Ok(())
    }

    /// Sends the due touches of each running member that has no round in flight.
    fn send_touches(&mut self, world: &mut World<Tree>) {
        for (boot_id, host) in self.hosts.iter_mut().filter(|(_, host)| host.round.is_none()) {
            let now = clock(world, host.member);
            if !world.is_paused(host.member)
                && let Ok(round) =
                    host.service.with(|service| service.next_touches(now, Waker::noop()))
            {
                self.number_last += 1;
                let request_id = RequestId(self.number_last);
                let bytes = round.call();
                self.calls.entry(bytes.clone()).or_insert((*boot_id, world.now_us()));
                host.round = Some((request_id, round));
                world.submit(host.member, Event::CallLeader { request_id, bytes });
            }
        }
    }

    /// Notes the sessions that have ended on any member, and checks that none did so too early.
    fn check_sessions(&mut self, world: &World<Tree>) -> Result<(), Violation> {
        let faithful = self.users.iter().find(|user| user.client.is_faithful);
        let faithful = faithful.filter(|user| !self.lifetimes.has_ended(user.client.session));
        for Host { service, sessions, .. } in self.hosts.values_mut() {
            service.with(|service| {
                let ended = sessions.iter().filter(|session| !service.has_session(**session));
                ended.for_each(|session| self.lifetimes.ended(*session));
                sessions.retain(|session| service.has_session(*session));
                let own = self.users.iter().map(|user| user.client.session);
                sessions.extend(own.filter(|session| service.has_session(*session)));
            });
        }

        if let Some(User { client, stranded_us, .. }) = faithful
            && self.lifetimes.has_ended(client.session)
            && client.timeout_us() < world.majority_lasted_us().min(world.now_us() - stranded_us)
        {
            return Err(Violation {
                invariant: "a living client keeps its session while a healthy majority lasts",
                seen: format!("{:#x} has ended; members:\n{}", client.session, world.describe()),
            });
        }
        self.lifetimes.check(world)
    }
}

impl Clients<Tree> for Driver {
    fn begin(&mut self, world: &mut World<Tree>) {
        world.set_timer(TICK_US, 0);
    }

    fn turn(&mut self, world: &mut World<Tree>) -> Result<(), Violation> {
        while let Some(happened) = world.happened() {
            self.take(world, happened);
        }
        (0..self.users.len()).try_for_each(|number| self.step(world, number))?;
        self.send_touches(world);
        self.check_sessions(world)
    }

    /// Makes all clients vanish, after which all their sessions must expire.
    fn finish(&mut self) {
        self.is_finished = true;
    }

    fn is_idle(&self) -> bool {
        self.is_idle
    }

    fn wait_for(&self) -> String {
        "the expiry of the sessions whose clients have vanished".to_owned()
    }

    fn judge(&mut self, _: &mut World<Tree>) -> Result<(), Violation> {
        Ok(())
    }

    fn requests(&self) -> u64 {
        self.counts
            .iter()
            .filter(|([_, _, column], _)| *column == "ok")
            .map(|(_, count)| count)
            .sum()
    }
}

/// Returns the time on a member's own clock, which drifts.
fn clock(world: &World<Tree>, member: NodeId) -> Duration {
    Duration::from_micros(world.own_clock_us(member))
}

/// Returns the time by which a leader ends sessions.
fn lease_time(world: &World<Tree>, member: NodeId) -> Duration {
    Duration::from_micros(world.status(member).map_or(0, |status| status.lease_time_us))
}

/// Returns the member's term, if the member leads and has applied an entry of that term.
fn leads_in(world: &World<Tree>, member: NodeId) -> Option<u64> {
    let status = world.status(member)?;
    let role = status.soft_state.role;
    let term = status.soft_state.term;
    (role == RoleKind::Leader && status.applied_state.applied.term == term).then_some(term.0)
}
