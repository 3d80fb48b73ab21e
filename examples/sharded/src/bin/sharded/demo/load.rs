//! The demonstration's clients, which read and write without pause and record what they see.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use jangada::Bytes;
use jangada_sharded::range::{Span, Written};
use jangada_sharded::router::Error;
use jangada_sim::history::{Action, Consistency, History, Outcome};
use serde::Deserialize;
use tokio::task::JoinSet;

use super::check::found;
use crate::Failure;
use crate::client::Client;
use crate::http::{Call, Nullable};

/// The number of clients, each of which has one request in flight.
const CLIENTS: u32 = 24;

/// The number of keys, and of the neighbouring ones among them that get most of the requests.
const KEYS: u32 = 4000;
const HOT_KEYS: u32 = 400;
const HOT_PERCENT: u32 = 80;

/// The pause after a failure, so that a dead host is not called in a tight loop.
const PAUSE: Duration = Duration::from_millis(5);

/// What the clients share.
pub(super) struct Record {
    pub(super) history: History,
    pub(super) succeeded: u64,
    pub(super) failed: u64,
    pub(super) in_doubt: u64,
    /// The longest time from a client's first request for a key to its first success.
    pub(super) longest_pause: Duration,
    /// The hosts that a client asks if it knows no better.
    pub(super) addresses: Vec<String>,
    /// The first hot key.
    pub(super) hot: u32,
    /// The host that has last served each key.
    served_by: BTreeMap<u32, String>,
    is_over: bool,
    began: Instant,
}

/// The running clients. Dropping this ends them.
pub(super) struct Load {
    record: Arc<Mutex<Record>>,
    clients: JoinSet<()>,
}

impl Load {
    pub(super) fn new() -> Load {
        let record = Record {
            history: History::new(0),
            succeeded: 0,
            failed: 0,
            in_doubt: 0,
            longest_pause: Duration::ZERO,
            addresses: Vec::new(),
            hot: KEYS / 5,
            served_by: BTreeMap::new(),
            is_over: false,
            began: Instant::now(),
        };
        Load { record: Arc::new(Mutex::new(record)), clients: JoinSet::new() }
    }

    pub(super) fn start(&mut self) {
        for number in 0..CLIENTS {
            self.clients.spawn(run_client(number, self.record.clone()));
        }
    }

    pub(super) fn record(&self) -> MutexGuard<'_, Record> {
        lock(&self.record)
    }

    pub(super) fn hot_keys(&self) -> Span {
        let first = self.record().hot;
        Span { start: key_name(first), end: Some(key_name(first + HOT_KEYS)) }
    }

    pub(super) fn move_hot_keys(&self) {
        self.record().hot += KEYS / 2;
    }

    /// Waits until the requests in flight have ended.
    pub(super) async fn stop(&mut self) -> Result<(), Failure> {
        self.record().is_over = true;
        while let Some(ended) = self.clients.join_next().await {
            ended?;
        }
        Ok(())
    }
}

fn lock(record: &Mutex<Record>) -> MutexGuard<'_, Record> {
    record.lock().expect("no client has panicked")
}

fn key_name(key: u32) -> String {
    format!("key-{key:04}")
}

async fn run_client(number: u32, record: Arc<Mutex<Record>>) {
    let (mut client, mut random) = (Client::default(), fastrand::Rng::with_seed(number.into()));
    // After a failure the client stays with its key, so that it sees how long that is unavailable.
    let mut unserved: Option<(u32, Instant)> = None;
    // After a read it may swap what it has read, as an application would.
    let mut last_read: Option<(u32, Option<String>)> = None;
    for serial in 0_u64.. {
        let swap = last_read.take().filter(|_| random.u32(..4) == 0);
        let (key, since) = unserved.take().unwrap_or_else(|| {
            let hot = lock(&record).hot;
            let keys = if random.u32(..100) < HOT_PERCENT { hot..hot + HOT_KEYS } else { 0..KEYS };
            (swap.as_ref().map_or(random.u32(keys), |(key, _)| *key), Instant::now())
        });
        // The checker needs every value to be unique.
        let (name, value) = (key_name(key), format!("{number:02}-{serial:029}"));
        let (action, call) = choose(name, value, swap.map(|(_, seen)| seen), &mut random);

        let (operation, mut address) = {
            let mut record = lock(&record);
            if record.is_over {
                return;
            }
            let any = &record.addresses[random.usize(..record.addresses.len())];
            let address = record.served_by.get(&key).unwrap_or(any).clone();
            let now = record.now();
            (record.history.invoked(number, now, action), address)
        };
        let result = send(&mut client, &mut address, &call).await;
        if let Ok(Outcome::Read { found, .. }) = &result {
            let seen =
                found[0].as_ref().map(|found| String::from_utf8_lossy(&found.value).into_owned());
            last_read = Some((key, seen));
        }
        unserved = result.is_err().then_some((key, since));
        {
            let mut record = lock(&record);
            record.longest_pause = record.longest_pause.max(since.elapsed());
            let (now, outcome) = (record.now(), record.count(key, address, result));
            record.history.returned(operation, now, outcome);
        }
        if unserved.is_some() {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Chooses an operation, and returns it for the history and for the host.
fn choose(
    key: String,
    value: String,
    expected: Option<Option<String>>,
    random: &mut fastrand::Rng,
) -> (Action, Call) {
    let name = Bytes::from(key.clone());
    if let Some(expected) = expected {
        let action =
            Action::compare_and_set(name, expected.clone().map(Bytes::from), value.clone());
        let (expected, value) = (Nullable(expected), Nullable(Some(value)));
        return (action, Call::Swap { key, expected, value });
    }
    match random.u32(..100) {
        0..55 => (Action::get(name, Consistency::Linearizable), Call::Get { key }),
        55..95 => (Action::put(name, value.clone()), Call::Put { key, value }),
        _ => (Action::delete(name), Call::Delete { key }),
    }
}

async fn send(client: &mut Client, address: &mut String, call: &Call) -> Result<Outcome, Error> {
    #[derive(Deserialize)]
    struct Read {
        value: Option<String>,
    }
    if let Call::Get { .. } = call {
        // A read changes nothing, so it is never in doubt.
        let read = client.call(address, call).await;
        let Read { value } = read.map_err(|error| Error::Unavailable(error.to_string()))?;
        return Ok(Outcome::Read { revision: 0, found: vec![value.map(found)] });
    }
    let Written { succeeded, previous } = client.call(address, call).await?;
    let deleted = i64::from(matches!(call, Call::Delete { .. }) && previous.is_some());
    Ok(Outcome::Written { revision: 0, succeeded, deleted })
}

impl Record {
    fn now(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }

    /// Counts the result of a request to `address`, and returns it for the history.
    fn count(&mut self, key: u32, address: String, result: Result<Outcome, Error>) -> Outcome {
        let error = match result {
            Ok(outcome) => {
                self.succeeded += 1;
                self.served_by.insert(key, address);
                return outcome;
            }
            Err(error) => error,
        };
        self.served_by.retain(|other, host| *other != key && *host != address);
        if let Error::InDoubt(_) = error {
            self.in_doubt += 1;
            return Outcome::Unknown;
        }
        self.failed += 1;
        Outcome::Refused
    }
}
