//! Clients of a [`Tally`]. They check linearizability by the numbers in its replies: a request that
//! starts after a response must get a higher number. A read must show at least as many commands.

use std::collections::BTreeSet;

use jangada_raft::NodeId;

use crate::application::tally::{Tally, TallyApplication};
use crate::choices::mix;
use crate::clients::Clients;
use crate::clients::pending_requests::{PendingRequests, Response};
use crate::invariants::Violation;
use crate::world::{World, unique_payload};

/// Delay between a response and the client's next request, in microseconds.
const THINK_US: (u64, u64) = (0, 20_000);

/// Delay before a client tries another member, in microseconds.
const BACK_OFF_US: (u64, u64) = (1_000, 200_000);

/// A request in flight.
#[derive(Clone, Copy, Debug)]
struct SentRequest {
    client: u64,
    member: NodeId,
    /// The highest number that any client had received when this request started.
    floor: u64,
}

/// All clients of a run.
#[derive(Debug)]
pub struct TallyClients {
    clients: u64,
    pending: PendingRequests<SentRequest>,
    commands: u64,
    highest: u64,
    acknowledged: BTreeSet<u64>,
    reads: u64,
    finished: bool,
}

impl TallyClients {
    /// Creates this many clients, each with one request in flight at a time.
    #[must_use]
    pub fn new(clients: u64) -> TallyClients {
        TallyClients {
            clients,
            pending: PendingRequests::new(),
            commands: 0,
            highest: 0,
            acknowledged: BTreeSet::new(),
            reads: 0,
            finished: false,
        }
    }

    /// How many commands were acknowledged.
    #[must_use]
    pub fn acknowledged(&self) -> usize {
        self.acknowledged.len()
    }

    /// How many reads succeeded.
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.reads
    }

    fn send_request(&mut self, world: &mut World<TallyApplication>, client: u64) {
        if self.finished {
            return;
        }
        let members = world.members();
        let member = *world.choices().pick(&members);
        let sent_request = SentRequest { client, member, floor: self.highest };
        let is_read = world.choices().below(4) == 0;
        let taken = if is_read {
            world.read(member).map(|batch| self.pending.reads(member, batch, sent_request))
        } else {
            self.commands += 1;
            let bytes = if mix(self.commands).is_multiple_of(16) { 5_000 } else { 100 };
            let payload = unique_payload(self.commands, bytes);
            world.write_asked(member);
            world
                .propose(member, &payload, 1)
                .map(|origin| self.pending.proposed(origin, sent_request))
        };
        if taken.is_none() {
            self.pause(world, client, BACK_OFF_US);
        }
    }

    fn pause(&self, world: &mut World<TallyApplication>, client: u64, range: (u64, u64)) {
        let after = world.choices().between(range.0, range.1);
        world.set_timer(after, client);
    }

    fn answered(
        &mut self,
        world: &mut World<TallyApplication>,
        answer: Response<SentRequest, u64>,
    ) -> Result<(), Violation> {
        match answer {
            Response::Replied(sent_request, number) => {
                let fresh = self.acknowledged.insert(number);
                if !fresh || number <= sent_request.floor {
                    return Err(Violation {
                        invariant: "writes are linearizable",
                        seen: format!(
                            "a command became number {number} though {} was there when it was \
                             asked for (or {number} was given before)",
                            sent_request.floor
                        ),
                    });
                }
                self.highest = self.highest.max(number);
                world.write_succeeded(sent_request.member);
                self.pause(world, sent_request.client, THINK_US);
            }
            Response::ReadReady(sent_request, member) => {
                // The process may have exited in the same step that made the read ready.
                let Some(count) = world.machine(member).map(Tally::count) else {
                    self.pause(world, sent_request.client, BACK_OFF_US);
                    return Ok(());
                };
                if count < sent_request.floor {
                    return Err(Violation {
                        invariant: "reads are linearizable",
                        seen: format!("a read shows {count} of {} commands", sent_request.floor),
                    });
                }
                self.reads += 1;
                self.highest = self.highest.max(count);
                self.pause(world, sent_request.client, THINK_US);
            }
            Response::Refused(sent_request)
            | Response::Doubtful(sent_request)
            | Response::ReadFailed(sent_request) => {
                self.pause(world, sent_request.client, BACK_OFF_US);
            }
            Response::Timer(client) => self.send_request(world, client),
        }
        Ok(())
    }
}

impl Clients<TallyApplication> for TallyClients {
    fn begin(&mut self, world: &mut World<TallyApplication>) {
        for client in 0..self.clients {
            self.pause(world, client, BACK_OFF_US);
        }
    }

    fn turn(&mut self, world: &mut World<TallyApplication>) -> Result<(), Violation> {
        while let Some(happened) = world.happened() {
            for answer in self.pending.responses_to(happened) {
                self.answered(world, answer)?;
            }
        }
        Ok(())
    }

    fn requests(&self) -> u64 {
        self.acknowledged.len() as u64 + self.reads
    }

    fn finish(&mut self) {
        self.finished = true;
    }

    fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    fn judge(&mut self, world: &mut World<TallyApplication>) -> Result<(), Violation> {
        for member in world.expected_members() {
            let count = world.machine(member).map_or(0, Tally::count);
            if count != world.invariants().commands() as u64 || count < self.highest {
                return Err(Violation {
                    invariant: "no acknowledged write is lost",
                    seen: format!(
                        "member {member} holds {count} commands of {}, the highest acknowledged \
                         is {}",
                        world.invariants().commands(),
                        self.highest
                    ),
                });
            }
        }
        Ok(())
    }
}
