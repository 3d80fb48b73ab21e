//! Clients of [`ExactlyOnce`]. Each has several commands in flight, repeats those without a reply,
//! and sometimes sends them twice or through different members, so that they overtake each other.
//!
//! They also check that a session ends neither early nor more than two seconds late.

use std::collections::BTreeMap;

use jangada::SessionId;
use jangada::replica::{SessionCommand, SessionRefusal, SessionReply};
use jangada_entry::HEADER_BYTES;
use jangada_raft::{NodeId, Term};

use crate::application::exactly_once::{ExactlyOnce, LIMITS};
use crate::clients::Clients;
use crate::clients::pending_requests::{PendingRequests, Response};
use crate::invariants::Violation;
use crate::world::World;
use crate::world::timeliness::{Served, least_us, most_us};

/// Delay between the last reply and the client's next commands, in microseconds.
const THINK_US: (u64, u64) = (0, 80_000);

/// Delay before a client repeats its requests, in microseconds.
const BACK_OFF_US: (u64, u64) = (1_000, 200_000);

const TIMEOUT_US: u64 = LIMITS.timeout.as_micros() as u64;

/// A pause during which the client's session may expire.
const NAP_US: (u64, u64) = (TIMEOUT_US / 2, TIMEOUT_US * 3);

/// How late an idle session may end while one leader lasts.
const LATE_US_MAX: u64 = 2_000_000;

/// For how long a request whose outcome is in doubt may still be applied.
const DOUBT_US: u64 = 10_000_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Request {
    Open,
    Add { session: SessionId, serial: u64, number: u64 },
}

/// A client works in rounds. It sends all its requests, waits until each has a reply or all
/// attempts have ended, and pauses.
#[derive(Clone, Debug, Default)]
struct Client {
    session: Option<SessionId>,
    serial_last: u64,
    /// The number in the session's last command.
    number_last: Option<u64>,
    /// The numbers without a reply, by serial number.
    unanswered: BTreeMap<u64, u64>,
    round: u64,
    /// The attempts of this round that have not ended.
    in_flight: u64,
    /// When the last attempt that is known to have used the session was sent.
    used: Moment,
    /// The attempts that may yet use the session, and the served time when the last one ended.
    unsettled: u64,
    idle_since: Served,
    /// The term in which the session has been idle for so long that it must have ended.
    ended_in: Option<Term>,
}

/// The simulated and the renewable time, in microseconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct Moment {
    now_us: u64,
    renewable_us: u64,
}

#[derive(Clone, Copy, Debug)]
struct Attempt {
    client: usize,
    round: u64,
    request: Request,
    sent: Moment,
}

/// What the clients know of a number that they have proposed.
#[derive(Clone, Copy, Debug)]
struct Proposed {
    /// The number in the command before it in its session.
    predecessor: Option<u64>,
    /// How many of its attempts may have been applied, or may yet be.
    unrefused: u64,
    /// Its position in the list, once that is acknowledged.
    place: Option<u64>,
}

/// All clients of a run.
#[derive(Debug)]
pub struct ExactlyOnceClients {
    clients: Vec<Client>,
    pending: PendingRequests<Attempt>,
    /// Every number so far. They count up from 0.
    proposed: Vec<Proposed>,
    /// Opening a session may evict another. These are the openings in flight, and the time until
    /// which the others may have been applied.
    openings: u64,
    opened_until_us: u64,
    expired: u64,
    ahead: u64,
    is_finished: bool,
}

impl ExactlyOnceClients {
    /// Creates this many clients.
    #[must_use]
    pub fn new(clients: u64) -> ExactlyOnceClients {
        ExactlyOnceClients {
            clients: vec![Client::default(); clients as usize],
            pending: PendingRequests::new(),
            proposed: Vec::new(),
            openings: 0,
            opened_until_us: 0,
            expired: 0,
            ahead: 0,
            is_finished: false,
        }
    }

    /// How many numbers were acknowledged.
    #[must_use]
    pub fn answered(&self) -> usize {
        self.proposed.iter().filter(|proposed| proposed.place.is_some()).count()
    }

    /// How often a client found its session expired.
    #[must_use]
    pub fn expired(&self) -> u64 {
        self.expired
    }

    /// How many attempts were ignored because an earlier command of their session was missing.
    #[must_use]
    pub fn ahead(&self) -> u64 {
        self.ahead
    }

    fn is_in_doubt(&self, client: &Client) -> bool {
        client.unanswered.values().any(|number| self.proposed[*number as usize].unrefused > 0)
    }

    fn begin_round(&mut self, world: &mut World<ExactlyOnce>, client: usize) {
        // After the run, clients repeat their commands only while one is in doubt.
        if self.is_finished && !self.is_in_doubt(&self.clients[client]) {
            return;
        }
        if !self.is_finished {
            self.add_commands(world, client);
        }
        self.clients[client].note_idleness(world.served());
        let Client { session, unanswered, .. } = &self.clients[client];
        let requests = match *session {
            None => vec![Request::Open],
            Some(session) => {
                let add = |(&serial, &number)| Request::Add { session, serial, number };
                unanswered.iter().map(add).collect()
            }
        };
        // At the end of a run some members stay unreachable.
        let members = if self.is_finished { world.expected_members() } else { world.members() };
        let usual = *world.choices().pick(&members);
        for request in requests {
            // One request in eight is sent twice, and one in sixteen through another member only.
            let other = *world.choices().pick(&members);
            let targets = match world.choices().below(16) {
                0 => vec![other],
                1 | 2 => vec![usual, other],
                _ => vec![usual],
            };
            targets.into_iter().for_each(|member| self.send(world, client, request, member));
        }
        if self.clients[client].in_flight == 0 {
            self.end_round(world, client, BACK_OFF_US);
        }
    }

    /// Numbers some new commands, as far as the session's window allows.
    fn add_commands(&mut self, world: &mut World<ExactlyOnce>, client: usize) {
        let client = &mut self.clients[client];
        if client.session.is_none() {
            return;
        }
        let window = LIMITS.in_flight_max as u64;
        let serial_max = client.answered_up_to() + 1 + world.choices().below(window);
        while client.serial_last < serial_max {
            let number = self.proposed.len() as u64;
            let predecessor = client.number_last.replace(number);
            self.proposed.push(Proposed { predecessor, unrefused: 0, place: None });
            client.serial_last += 1;
            client.unanswered.insert(client.serial_last, number);
        }
    }

    fn send(
        &mut self,
        world: &mut World<ExactlyOnce>,
        client: usize,
        request: Request,
        to: NodeId,
    ) {
        let entry = match request {
            Request::Open => SessionCommand::Open.encode(),
            Request::Add { session, serial, number } => {
                let command = &rmp_serde::to_vec(&number).expect("a number can be encoded");
                let answered_up_to = self.clients[client].answered_up_to();
                SessionCommand::Propose { session, serial, answered_up_to, command }.encode()
            }
        };
        // The world builds the entry itself, so only the payload is needed here.
        let Some(proposal_id) = world.propose(to, &entry[HEADER_BYTES..], 1) else { return };
        let round = self.clients[client].round;
        let sent = Moment { now_us: world.now_us(), renewable_us: world.renewable_us() };
        self.pending.proposed(proposal_id, Attempt { client, round, request, sent });
        self.clients[client].in_flight += 1;
        match request {
            Request::Open => self.openings += 1,
            Request::Add { number, .. } => {
                self.proposed[number as usize].unrefused += 1;
                self.clients[client].unsettled += 1;
            }
        }
    }

    fn end_round(&mut self, world: &mut World<ExactlyOnce>, client: usize, pause_us: (u64, u64)) {
        self.clients[client].round += 1;
        self.clients[client].in_flight = 0;
        let after = world.choices().between(pause_us.0, pause_us.1);
        world.set_timer(after, client as u64);
    }

    fn respond(
        &mut self,
        world: &mut World<ExactlyOnce>,
        response: Response<Attempt, SessionReply<u64>>,
    ) -> Result<(), Violation> {
        let attempt = match response {
            Response::Timer(client) => {
                self.begin_round(world, client as usize);
                return Ok(());
            }
            Response::Replied(attempt, reply) => {
                self.check_lifetime(world, attempt, &reply)?;
                self.settle(world, attempt);
                self.replied(attempt, &reply)?;
                attempt
            }
            Response::Refused(attempt) => {
                self.settle(world, attempt);
                self.refused(attempt.request);
                attempt
            }
            Response::Doubtful(attempt) => {
                if attempt.request == Request::Open {
                    self.openings -= 1;
                    self.opened_until_us = world.now_us() + DOUBT_US;
                }
                attempt
            }
            Response::ReadReady(..) | Response::ReadFailed(_) => return Ok(()),
        };
        let client = &mut self.clients[attempt.client];
        if attempt.round != client.round {
            return Ok(());
        }
        client.in_flight -= 1;
        let is_done = match attempt.request {
            Request::Open => client.session.is_some(),
            Request::Add { .. } => client.unanswered.is_empty(),
        };
        if is_done {
            let naps = world.choices().below(100) == 0;
            self.end_round(world, attempt.client, if naps { NAP_US } else { THINK_US });
        } else if client.in_flight == 0 {
            self.end_round(world, attempt.client, BACK_OFF_US);
        }
        Ok(())
    }

    /// Records that an attempt has no further effect.
    fn settle(&mut self, world: &World<ExactlyOnce>, attempt: Attempt) {
        let client = &mut self.clients[attempt.client];
        client.idle_since = world.served();
        match attempt.request {
            Request::Open => {
                self.openings -= 1;
                self.opened_until_us = self.opened_until_us.max(world.now_us());
            }
            Request::Add { session, .. } if client.session == Some(session) => {
                client.unsettled -= 1;
            }
            Request::Add { .. } => {}
        }
    }

    /// Fails if a reply shows that the client's session has ended early, or that it ends late.
    fn check_lifetime(
        &mut self,
        world: &World<ExactlyOnce>,
        attempt: Attempt,
        reply: &SessionReply<u64>,
    ) -> Result<(), Violation> {
        let client = &mut self.clients[attempt.client];
        let Request::Add { session, .. } = attempt.request else { return Ok(()) };
        if client.session != Some(session) {
            return Ok(());
        }
        let idle_us = world.renewable_us() - client.used.renewable_us;
        let may_be_evicted = self.openings > 0 || client.used.now_us <= self.opened_until_us;
        let invariant = match reply {
            SessionReply::Applied(_) if client.ended_in == Some(world.served().term) => {
                "an idle session ends on time"
            }
            SessionReply::Applied(_) => {
                (client.used, client.ended_in) = (client.used.max(attempt.sent), None);
                return Ok(());
            }
            SessionReply::Refused(SessionRefusal::Unknown)
                if !may_be_evicted && idle_us < least_us(TIMEOUT_US) =>
            {
                "a session never ends early"
            }
            _ => return Ok(()),
        };
        let seen = format!("{session:?} gets {reply:?}, {idle_us} us after its last use");
        Err(Violation { invariant, seen })
    }

    fn refused(&mut self, request: Request) {
        if let Request::Add { number, .. } = request {
            self.proposed[number as usize].unrefused -= 1;
        }
    }

    /// Checks and records a reply, which may belong to an earlier round or an earlier session.
    fn replied(&mut self, attempt: Attempt, reply: &SessionReply<u64>) -> Result<(), Violation> {
        let client = &mut self.clients[attempt.client];
        match (attempt.request, reply) {
            (Request::Open, SessionReply::Opened(session)) => {
                if attempt.round == client.round {
                    (client.session, client.used) = (Some(*session), attempt.sent);
                }
            }
            (Request::Add { session, serial, number }, SessionReply::Applied(place)) => {
                if client.session == Some(session) {
                    client.unanswered.remove(&serial);
                }
                let first = *self.proposed[number as usize].place.get_or_insert(*place);
                if first != *place {
                    return Err(Violation {
                        invariant: "a duplicate gets the stored reply",
                        seen: format!("number {number} was place {first} first and then {place}"),
                    });
                }
            }
            (Request::Add { session, .. }, SessionReply::Refused(SessionRefusal::Unknown)) => {
                if client.session == Some(session) {
                    let Client { round, in_flight, .. } = *client;
                    *client = Client { round, in_flight, ..Client::default() };
                    self.expired += 1;
                }
                self.refused(attempt.request);
            }
            (Request::Add { .. }, SessionReply::Refused(SessionRefusal::Ahead)) => {
                self.ahead += 1;
                self.refused(attempt.request);
            }
            (Request::Add { number, .. }, SessionReply::Refused(SessionRefusal::Answered))
                if self.proposed[number as usize].place.is_some() => {}
            (request, _) => {
                return Err(Violation {
                    invariant: "a session answers what it was asked",
                    seen: format!("{request:?} is answered by {reply:?}"),
                });
            }
        }
        Ok(())
    }

    /// Compares a member's list with what the clients were told.
    fn judge_list(&self, member: NodeId, numbers: &[u64]) -> Result<(), Violation> {
        let violation = |invariant, seen: String| {
            Err(Violation { invariant, seen: format!("member {member} {seen}") })
        };
        let mut places = BTreeMap::new();
        for (place, &number) in (1..).zip(numbers) {
            if let Some(before) = places.insert(number, place) {
                let seen = format!("has number {number} in places {before} and {place}");
                return violation("a command of a session is applied once", seen);
            }
            let Proposed { predecessor, unrefused, .. } = self.proposed[number as usize];
            if let Some(missing) = predecessor.filter(|earlier| !places.contains_key(earlier)) {
                let seen = format!("has number {number} in place {place} without {missing} before");
                return violation(
                    "a command is applied after all earlier ones of its session",
                    seen,
                );
            }
            if unrefused == 0 {
                let seen = format!("has number {number}, of which every attempt was refused");
                return violation("what was refused never happens", seen);
            }
        }
        for (number, proposed) in (0..).zip(&self.proposed) {
            if let Some(place) = proposed.place.filter(|place| places.get(&number) != Some(place)) {
                let seen = format!("lacks number {number} in place {place}");
                return violation("no acknowledged write is lost", seen);
            }
        }
        Ok(())
    }
}

impl Client {
    fn note_idleness(&mut self, served: Served) {
        let is_overdue = served.since(self.idle_since) > most_us(TIMEOUT_US) + LATE_US_MAX;
        if self.session.is_some() && self.unsettled == 0 && is_overdue {
            self.ended_in = Some(served.term);
        }
    }

    fn answered_up_to(&self) -> u64 {
        self.unanswered.first_key_value().map_or(self.serial_last, |(serial, _)| serial - 1)
    }
}

impl Clients<ExactlyOnce> for ExactlyOnceClients {
    fn begin(&mut self, world: &mut World<ExactlyOnce>) {
        for client in 0..self.clients.len() {
            self.end_round(world, client, BACK_OFF_US);
        }
    }

    fn turn(&mut self, world: &mut World<ExactlyOnce>) -> Result<(), Violation> {
        while let Some(happened) = world.happened() {
            for response in self.pending.responses_to(happened) {
                self.respond(world, response)?;
            }
        }
        Ok(())
    }

    fn finish(&mut self) {
        self.is_finished = true;
    }

    fn is_idle(&self) -> bool {
        self.pending.is_empty() && !self.clients.iter().any(|client| self.is_in_doubt(client))
    }

    fn judge(&mut self, world: &mut World<ExactlyOnce>) -> Result<(), Violation> {
        for member in world.expected_members() {
            if let Some(replica) = world.machine(member) {
                self.judge_list(member, replica.machine().numbers())?;
            }
        }
        Ok(())
    }

    fn requests(&self) -> u64 {
        self.answered() as u64
    }
}
