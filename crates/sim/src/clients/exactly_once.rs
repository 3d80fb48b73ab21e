//! Clients of [`ExactlyOnce`]. They repeat requests whose outcome is in doubt, and sometimes
//! others.

use std::collections::{BTreeMap, BTreeSet};

use jangada::SessionId;
use jangada::raw::{SessionCommand, SessionRefusal, SessionReply};

use crate::application::exactly_once::{ExactlyOnce, LIMITS};
use crate::clients::Clients;
use crate::clients::pending_requests::{PendingRequests, Response};
use crate::invariants::Violation;
use crate::world::World;

/// Delay between a response and the client's next request, in microseconds.
const THINK_US: (u64, u64) = (0, 40_000);

/// Delay before a client tries another member, in microseconds.
const BACK_OFF_US: (u64, u64) = (1_000, 200_000);

/// A pause during which the client's session may expire.
const NAP_US: (u64, u64) = (LIMITS.timeout_ms * 500, LIMITS.timeout_ms * 2_000);

/// The request that a client repeats until it has a response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wants {
    Session,
    Number { session: SessionId, serial: u64, number: u64 },
}

#[derive(Clone, Copy, Debug)]
struct Client {
    wants: Wants,
    /// Whether an earlier attempt may still take effect.
    in_doubt: bool,
    in_flight: u64,
}

#[derive(Clone, Copy, Debug)]
struct SentRequest {
    client: usize,
    wants: Wants,
}

/// All clients of a run.
#[derive(Debug)]
pub struct ExactlyOnceClients {
    clients: Vec<Client>,
    pending: PendingRequests<SentRequest>,
    numbered: u64,
    /// The acknowledged numbers, with their positions in the list.
    answered: BTreeMap<u64, u64>,
    /// The numbers that were in doubt when their session expired.
    lost: BTreeSet<u64>,
    /// How many requests found their session expired.
    expired: u64,
    is_finished: bool,
}

impl ExactlyOnceClients {
    /// Creates this many clients.
    #[must_use]
    pub fn new(clients: u64) -> ExactlyOnceClients {
        let client = Client { wants: Wants::Session, in_doubt: false, in_flight: 0 };
        ExactlyOnceClients {
            clients: vec![client; clients as usize],
            pending: PendingRequests::new(),
            numbered: 0,
            answered: BTreeMap::new(),
            lost: BTreeSet::new(),
            expired: 0,
            is_finished: false,
        }
    }

    /// How many numbers were acknowledged.
    #[must_use]
    pub fn answered(&self) -> usize {
        self.answered.len()
    }

    /// How many requests found their session expired.
    #[must_use]
    pub fn expired(&self) -> u64 {
        self.expired
    }

    fn pause(&self, world: &mut World<ExactlyOnce>, client: usize, range: (u64, u64)) {
        let after = world.choices().between(range.0, range.1);
        world.set_timer(after, client as u64);
    }

    /// Sends a client's current request to a random member, and one time in eight sends it twice.
    fn send_request(&mut self, world: &mut World<ExactlyOnce>, client: usize) {
        let wants = self.clients[client].wants;
        // After the run, clients repeat a request only while its outcome is in doubt.
        if self.is_finished && !(self.clients[client].in_doubt && wants != Wants::Session) {
            return;
        }
        let number;
        let command = match wants {
            Wants::Session => SessionCommand::Open,
            Wants::Number { session, serial, number: wanted } => {
                number = wanted.to_le_bytes();
                let answered_up_to = serial - 1;
                SessionCommand::Propose { session, serial, answered_up_to, command: &number }
            }
        };
        // The world builds the entry itself, so only the payload is needed here.
        let frame = jangada_entry::EntryBuilder::new(
            command.encode(),
            jangada_entry::EntryType::Command,
            1,
            0,
            jangada_entry::ProposalId::default(),
        );
        let times = if world.choices().below(8) == 0 { 2 } else { 1 };
        for _ in 0..times {
            // At the end of a run some members stay unreachable.
            let members = match self.is_finished {
                true => world.standing_members(),
                false => world.members(),
            };
            let member = *world.choices().pick(&members);
            if let Some(proposal_id) = world.propose(member, frame.payload(), 1) {
                self.pending.proposed(proposal_id, SentRequest { client, wants });
                self.clients[client].in_flight += 1;
            }
        }
        if self.clients[client].in_flight == 0 {
            self.pause(world, client, BACK_OFF_US);
        }
    }

    fn set_next_request(&mut self, world: &mut World<ExactlyOnce>, client: usize, wants: Wants) {
        self.clients[client] = Client { wants, in_doubt: false, in_flight: 0 };
        let naps = world.choices().below(100) == 0;
        self.pause(world, client, if naps { NAP_US } else { THINK_US });
    }

    fn next_number(&mut self, session: SessionId, serial: u64) -> Wants {
        self.numbered += 1;
        Wants::Number { session, serial, number: self.numbered }
    }

    /// Checks the response to a client's current request, and chooses its next one.
    fn replied(
        &mut self,
        world: &mut World<ExactlyOnce>,
        sent_request: SentRequest,
        reply: &SessionReply<u64>,
    ) -> Result<(), Violation> {
        let SentRequest { client, wants } = sent_request;
        match (wants, reply) {
            (Wants::Session, SessionReply::Opened(session)) => {
                let wants = self.next_number(*session, 1);
                self.set_next_request(world, client, wants);
            }
            (Wants::Number { session, serial, number }, SessionReply::Applied(place)) => {
                self.answered.insert(number, *place);
                let wants = self.next_number(session, serial + 1);
                self.set_next_request(world, client, wants);
            }
            (Wants::Number { number, .. }, SessionReply::Refused(SessionRefusal::Unknown)) => {
                self.expired += 1;
                if self.clients[client].in_doubt || self.clients[client].in_flight > 0 {
                    self.lost.insert(number);
                }
                self.set_next_request(world, client, Wants::Session);
            }
            _ => {
                return Err(Violation {
                    invariant: "a session answers what it was asked",
                    seen: format!("{wants:?} is answered by {reply:?}"),
                });
            }
        }
        Ok(())
    }

    fn answer(
        &mut self,
        world: &mut World<ExactlyOnce>,
        answer: Response<SentRequest, SessionReply<u64>>,
    ) -> Result<(), Violation> {
        let (sent_request, reply, doubtful) = match answer {
            Response::Timer(client) => {
                self.send_request(world, client as usize);
                return Ok(());
            }
            Response::Replied(sent_request, reply) => (sent_request, Some(reply), false),
            Response::Refused(sent_request) => (sent_request, None, false),
            Response::Doubtful(sent_request) => (sent_request, None, true),
            Response::ReadReady(..) | Response::ReadFailed(_) => return Ok(()),
        };
        let client = &mut self.clients[sent_request.client];
        if client.wants != sent_request.wants {
            return self.check_late_reply(sent_request, reply);
        }
        client.in_flight = client.in_flight.saturating_sub(1);
        client.in_doubt |= doubtful;
        if let Some(reply) = reply {
            return self.replied(world, sent_request, &reply);
        }
        if client.in_flight == 0 {
            self.pause(world, sent_request.client, BACK_OFF_US);
        }
        Ok(())
    }

    /// A second response to a request must equal the first, unless it reports an error.
    fn check_late_reply(
        &self,
        sent_request: SentRequest,
        reply: Option<SessionReply<u64>>,
    ) -> Result<(), Violation> {
        let (Wants::Number { number, .. }, Some(SessionReply::Applied(place))) =
            (sent_request.wants, reply)
        else {
            return Ok(());
        };
        match self.answered.get(&number) {
            Some(first) if *first != place => Err(Violation {
                invariant: "a duplicate gets the stored reply",
                seen: format!("number {number} was place {first} first and then {place}"),
            }),
            _ => Ok(()),
        }
    }
}

impl Clients<ExactlyOnce> for ExactlyOnceClients {
    fn begin(&mut self, world: &mut World<ExactlyOnce>) {
        for client in 0..self.clients.len() {
            self.pause(world, client, BACK_OFF_US);
        }
    }

    fn turn(&mut self, world: &mut World<ExactlyOnce>) -> Result<(), Violation> {
        while let Some(happened) = world.happened() {
            for answer in self.pending.responses_to(happened) {
                self.answer(world, answer)?;
            }
        }
        Ok(())
    }

    fn finish(&mut self) {
        self.is_finished = true;
    }

    fn is_idle(&self) -> bool {
        let knows = |client: &Client| !client.in_doubt || client.wants == Wants::Session;
        self.pending.is_empty() && self.clients.iter().all(knows)
    }

    fn judge(&mut self, world: &mut World<ExactlyOnce>) -> Result<(), Violation> {
        for member in world.standing_members() {
            let Some(sessions) = world.machine(member) else { continue };
            let mut listed = BTreeMap::new();
            for (at, number) in sessions.machine().numbers().iter().enumerate() {
                if let Some(before) = listed.insert(*number, at as u64 + 1) {
                    return Err(Violation {
                        invariant: "a command of a session is applied once",
                        seen: format!(
                            "member {member} has number {number} in places {before} and {}",
                            at + 1
                        ),
                    });
                }
            }
            for (number, place) in &self.answered {
                if listed.remove(number) != Some(*place) {
                    return Err(Violation {
                        invariant: "no acknowledged write is lost",
                        seen: format!("member {member} has not number {number} in place {place}"),
                    });
                }
            }
            // All remaining numbers were in doubt when their session expired.
            if let Some((number, _)) = listed.iter().find(|(number, _)| !self.lost.contains(number))
            {
                return Err(Violation {
                    invariant: "what was refused never happens",
                    seen: format!("member {member} has number {number}, never acknowledged"),
                });
            }
        }
        Ok(())
    }

    fn requests(&self) -> u64 {
        self.answered.len() as u64
    }
}
