//! The clients of the store, and their history, which must be linearizable.
//!
//! A request that waits for a dead leader takes seconds. Clients that waited for it would leave the
//! other ranges idle just while faults strike, so requests begin at random times instead.

use std::pin::Pin;
use std::rc::Rc;

use bytes::Bytes;
use jangada::{GroupId, NodeId, ProposeError};
use jangada_sharded::range::{Command, Condition, Page, Range, Reply, Span, Write, Written};
use jangada_sharded::router;
use jangada_sim::history::{Action, Consistency, Found, Guard, History, Operation, Outcome};
use jangada_sim::linearizability::{SEARCH_STEPS_MAX, search};

use crate::executor::Slot;
use crate::machine::ObservedRange;
use crate::world::{Event, Stopped, World};

/// The number of keys. It also limits the number of ranges.
pub(crate) const KEYS: u64 = 24;

/// The time between two requests of one client.
const THINK_US: (u64, u64) = (1_000, 250_000);

/// The time that a client needs to reach the host that it was referred to.
const HOP_US: (u64, u64) = (100, 800);

/// How many referrals a request follows. Hosts with old directories may name each other.
const HOPS_MAX: u32 = 4;

/// The most rows of a scan.
const SCAN_ROWS_MAX: usize = 3;

/// How many operations before and after the one that fits no order a report shows.
const REPORTED_OPERATIONS: usize = 8;

pub(crate) fn key(number: u64) -> String {
    format!("k{number:02}")
}

#[derive(Clone, Debug)]
pub(crate) enum Request {
    Get(String),
    /// Reads the first rows from this key on.
    Scan(String),
    Write(Write),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Answer {
    Value(Option<String>),
    Page(Page),
    Written(Written),
    /// The request was not carried out, and this host should be asked.
    Elsewhere(NodeId),
    /// The group that was asked does not have the key.
    WrongRange,
    NotApplied(String),
    InDoubt(String),
}

type Answering = Pin<Box<dyn Future<Output = Answer>>>;

/// What the clients have done.
pub(crate) struct Clients {
    history: History,
    /// Counts invocations and returns, which orders those within one microsecond.
    clock: u64,
    /// When each of those happened.
    times_us: Vec<u64>,
    /// Counts the values that were written, so that no two are equal.
    values: u64,
    /// The last value that a response has shown for each key, which a swap expects.
    last_seen: Vec<Option<String>>,
    /// The requests that received a result.
    pub(crate) answered: u64,
}

impl Clients {
    pub(crate) fn new() -> Clients {
        Clients {
            history: History::new(0),
            clock: 0,
            times_us: vec![0],
            values: 0,
            last_seen: vec![None; KEYS as usize],
            answered: 0,
        }
    }

    fn tick(&mut self, now_us: u64) -> u64 {
        self.times_us.push(now_us);
        self.clock += 1;
        self.clock
    }

    /// Records that a key had this value at some time between `invoked` and `returned`.
    fn record_read(&mut self, (invoked, returned): (u64, u64), key: &str, value: Option<&String>) {
        let action = Action::get(key.to_owned(), Consistency::Linearizable);
        let found = vec![value.map(|value| found(value))];
        let outcome = Outcome::Read { revision: returned as i64, found };
        self.history.operations.push(Operation { client: 0, invoked, returned, action, outcome });
        self.remember(key, value.cloned());
    }

    fn remember(&mut self, key: &str, value: Option<String>) {
        let number: usize = key[1..].parse().expect("a key ends in its number");
        self.last_seen[number] = value;
    }

    /// Records the result of the write that has this position in the history. The previous value
    /// says more than success alone, so a write counts as a swap of that value, and a swap that
    /// has failed counts as a read of it.
    fn record_write(&mut self, position: usize, returned: u64, write: &Write, answer: &Answer) {
        let operation = &mut self.history.operations[position];
        match answer {
            Answer::InDoubt(_) => {}
            Answer::Written(Written { succeeded: true, previous }) => {
                let deleted = i64::from(write.value.is_none() && previous.is_some());
                operation.returned = returned;
                operation.outcome =
                    Outcome::Written { revision: returned as i64, succeeded: true, deleted };
                if let Action::Write { guards, .. } = &mut operation.action {
                    guards.push(guard(&write.key, previous.as_ref()));
                }
                self.remember(&write.key, write.value.clone());
            }
            _ => {
                (operation.returned, operation.outcome) = (returned, Outcome::Refused);
                let invoked = operation.invoked;
                if let Answer::Written(Written { previous, .. }) = answer {
                    self.record_read((invoked, returned), &write.key, previous.as_ref());
                }
            }
        }
    }

    /// Records a page as a read of each key that it covers, present or not.
    fn record_page(&mut self, interval: (u64, u64), start: &str, page: &Page) {
        let covered = Span { start: start.to_owned(), end: page.next.clone() };
        for key in (0..KEYS).map(key).filter(|key| covered.contains(key)) {
            let row = page.rows.iter().find(|(found, _)| *found == key);
            self.record_read(interval, &key, row.map(|(_, value)| value));
        }
    }

    fn describe(&self, position: usize) -> String {
        let Operation { invoked, returned, action, outcome, .. } =
            &self.history.operations[position];
        let seconds = |tick: u64| self.times_us.get(tick as usize).map(|us| *us as f64 / 1e6);
        let text = format!("{action:?}: {outcome:?}").replace('.', "");
        format!("\n  from {:?} to {:?} s: {text}", seconds(*invoked), seconds(*returned))
    }
}

impl World {
    pub(crate) fn begin_random_request(&mut self) {
        if self.is_calm {
            return;
        }
        let think_us = self.load.between(THINK_US.0, THINK_US.1) / self.setup.clients;
        self.queue.push(self.now_us() + think_us.max(1), Event::Request);
        let number = self.load.below(KEYS);
        let request = match self.load.below(10) {
            0..=2 => Request::Get(key(number)),
            3 => Request::Scan(key(number)),
            4 => Request::Write(Write { value: None, ..self.put(number) }),
            5 | 6 => {
                let expected = self.clients.last_seen[number as usize].clone();
                Request::Write(Write { condition: Condition::Holds(expected), ..self.put(number) })
            }
            _ => Request::Write(self.put(number)),
        };
        let host = NodeId(self.load.between(1, self.setup.hosts));
        // Some clients skip the router, and ask a group that has or once had the key. That is what
        // a router does whose directory is out of date, but it happens far more often.
        match self.load.below(4) {
            0 => self.ask_any_group(host, request),
            _ => self.route(host, request, 0),
        }
    }

    /// A write of a value that no other write has.
    pub(crate) fn put(&mut self, number: u64) -> Write {
        self.clients.values += 1;
        let value = format!("{:.<1$}", self.clients.values, self.setup.value_bytes);
        Write { key: key(number), value: Some(value), condition: Condition::Always }
    }

    /// Gives a request to a host's router. It is lost if the host is down.
    pub(crate) fn route(&mut self, host: NodeId, request: Request, hops: u32) {
        let Some(process) = &self.servers[host].process else { return };
        let (router, sent) = (process.agent.router().clone(), request.clone());
        let answering = async move {
            let answer = match sent {
                Request::Get(key) => router.get(&key).await.map(Answer::Value),
                Request::Scan(start) => {
                    router.scan(&Span { start, end: None }, SCAN_ROWS_MAX).await.map(Answer::Page)
                }
                Request::Write(write) => router.write(write).await.map(Answer::Written),
            };
            answer.unwrap_or_else(|error| match error {
                router::Error::Elsewhere(host) => Answer::Elsewhere(NodeId(host)),
                router::Error::InDoubt(reason) => Answer::InDoubt(reason),
                other => Answer::NotApplied(other.to_string()),
            })
        };
        self.call(host, request, hops, Box::pin(answering));
    }

    /// Gives a request to a group's member on a host, whatever keys the group has.
    pub(crate) fn ask(&mut self, host: NodeId, group: GroupId, request: Request) -> Slot<Answer> {
        let (handle, sent) = (self.servers[host].running().groups.get(group), request.clone());
        let answering = async move {
            match handle {
                Ok(handle) => ask_member(handle, sent).await,
                Err(error) => Answer::NotApplied(error.to_string()),
            }
        };
        self.call(host, request, HOPS_MAX, Box::pin(answering))
    }

    fn ask_any_group(&mut self, host: NodeId, request: Request) {
        let Some(process) = &self.servers[host].process else { return };
        let (Request::Get(key) | Request::Scan(key) | Request::Write(Write { key, .. })) = &request;
        let owner = self.checker.ranges().filter(|(_, span)| span.contains(key)).last();
        let Some((owner, _)) = owner else { return };
        let mut groups = process.groups.list();
        groups.retain(|group| self.checker.are_related(group.id, owner));
        if !groups.is_empty() {
            let group = self.load.pick(&groups).id;
            self.ask(host, group, request);
        }
    }

    /// Records a request, and its answer once it arrives. Until then, a write is in doubt.
    fn call(
        &mut self,
        host: NodeId,
        request: Request,
        hops: u32,
        answer: Answering,
    ) -> Slot<Answer> {
        let invoked = self.clients.tick(self.queue.now_us());
        let position = self.clients.history.operations.len();
        if let Request::Write(write) = &request {
            self.clients.history.invoked(0, invoked, action_of(write));
        }
        let slot = Slot::default();
        let filled = Rc::clone(&slot);
        self.spawn(host, answer, move |world, answer| {
            let text = format_args!("answers {request:?} with {answer:?}");
            world.journal.detail(host, text);
            world.record_answer(&request, (invoked, position), &answer);
            if let Answer::Elsewhere(host) = answer
                && hops < HOPS_MAX
            {
                world.schedule(HOP_US, Event::Redirected { host, request, hops: hops + 1 });
            }
            *filled.borrow_mut() = Some(answer);
        });
        slot
    }

    fn record_answer(
        &mut self,
        request: &Request,
        (invoked, position): (u64, usize),
        answer: &Answer,
    ) {
        let clients = &mut self.clients;
        let returned = clients.tick(self.queue.now_us());
        match (request, answer) {
            (Request::Write(write), _) => clients.record_write(position, returned, write, answer),
            (Request::Get(key), Answer::Value(value)) => {
                clients.record_read((invoked, returned), key, value.as_ref());
            }
            (Request::Scan(start), Answer::Page(page)) => {
                clients.record_page((invoked, returned), start, page);
            }
            _ => {}
        }
        match answer {
            Answer::Value(_) | Answer::Page(_) | Answer::Written(_) => clients.answered += 1,
            Answer::InDoubt(_) => self.journal.count("writes in doubt"),
            Answer::Elsewhere(_) | Answer::WrongRange | Answer::NotApplied(_) => {}
        }
    }

    /// Searches for an order of each key's operations that explains all responses. `contents` has
    /// the values of the keys at the end.
    pub(crate) fn check_history(&mut self, contents: &[(String, String)]) -> Result<(), Stopped> {
        let history = &mut self.clients.history;
        let rows = contents.iter().map(|(key, value)| (Bytes::from(key.clone()), found(value)));
        history.contents.keys = rows.collect();
        for (positions, verdict) in search::check(history, SEARCH_STEPS_MAX) {
            let stuck_at = match verdict {
                search::Verdict::Linearizable => continue,
                search::Verdict::Undecided => {
                    self.journal.count("histories too hard to decide");
                    continue;
                }
                search::Verdict::NotLinearizable { stuck_at } => stuck_at,
            };
            let middle = positions
                .iter()
                .position(|position| *position == stuck_at)
                .unwrap_or(positions.len());
            let reported = positions.iter().skip(middle.saturating_sub(REPORTED_OPERATIONS));
            let mut seen = "no order of a key's operations gets past the one marked:".to_owned();
            for position in reported.take(2 * REPORTED_OPERATIONS) {
                seen += &self.clients.describe(*position);
                seen += if *position == stuck_at { "  <--" } else { "" };
            }
            return Err(self.checker.fail(None, "each key's history is linearizable", seen));
        }
        Ok(())
    }
}

async fn ask_member(handle: jangada::Handle<ObservedRange>, request: Request) -> Answer {
    let (wanted, key) = match request {
        Request::Write(write) => {
            return match handle.propose(Command::Write(write)).await {
                Ok(Reply::Written(written)) => Answer::Written(written),
                Ok(_) => Answer::WrongRange,
                Err(error @ (ProposeError::InDoubt | ProposeError::Stopped)) => {
                    Answer::InDoubt(error.to_string())
                }
                Err(error) => Answer::NotApplied(error.to_string()),
            };
        }
        Request::Scan(start) => (Span { start, end: None }, None),
        Request::Get(key) => (Span { start: key.clone(), end: None }, Some(key)),
    };
    let scan =
        move |range: &ObservedRange| range.scan(&wanted, SCAN_ROWS_MAX).expect("a map cannot fail");
    match (handle.read(scan).await, key) {
        (Ok(Some(page)), None) => Answer::Page(page),
        (Ok(Some(page)), Some(key)) => {
            Answer::Value(page.rows.into_iter().find(|(found, _)| *found == key).map(|row| row.1))
        }
        (Ok(None), _) => Answer::WrongRange,
        (Err(error), _) => Answer::NotApplied(error.to_string()),
    }
}

fn action_of(Write { key, value, condition }: &Write) -> Action {
    let guards = match condition {
        Condition::Always => Vec::new(),
        Condition::Holds(expected) => vec![guard(key, expected.as_ref())],
    };
    let key = Bytes::from(key.clone());
    match value {
        Some(value) => Action::Write { guards, puts: vec![(key, bytes(value))], deletes: vec![] },
        None => Action::Write { guards, puts: vec![], deletes: vec![key] },
    }
}

fn guard(key: &str, expected: Option<&String>) -> Guard {
    Guard { key: bytes(key), expected: expected.map(|value| bytes(value)) }
}

/// The search looks only at values, and this store has no revisions.
fn found(value: &str) -> Found {
    Found { value: bytes(value), create_revision: 0, mod_revision: 0, version: 0 }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}
