//! The demonstration's clients, which read and write without pause and record what they see.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use jangada::Bytes;
use jangada_sharded::{Command, Store, Written, get};
use jangada_shards::{Client, Error, Span};
use jangada_sim::history::{Action, Consistency, History, Outcome};
use tokio::task::JoinSet;

use super::check::found;
use crate::{Failure, SHARD};

/// The number of clients, each of which has one request in flight.
const CLIENTS: u32 = 24;

/// The number of keys, and of the neighbouring ones among them that get most of the requests.
const KEYS: u32 = 4000;
const HOT_KEYS: u32 = 400;
const HOT_PERCENT: u32 = 80;

/// What the clients share.
pub(super) struct Record {
    pub(super) history: History,
    pub(super) succeeded: u64,
    pub(super) failed: u64,
    pub(super) in_doubt: u64,
    /// The longest time that a request has taken.
    pub(super) longest_pause: Duration,
    /// The first hot key.
    pub(super) hot: u32,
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
            hot: KEYS / 5,
            is_over: false,
            began: Instant::now(),
        };
        Load { record: Arc::new(Mutex::new(record)), clients: JoinSet::new() }
    }

    pub(super) fn start(&mut self, client: &Client<Store>) {
        for number in 0..CLIENTS {
            self.clients.spawn(run_client(number, client.clone(), self.record.clone()));
        }
    }

    pub(super) fn record(&self) -> MutexGuard<'_, Record> {
        lock(&self.record)
    }

    pub(super) fn hot_keys(&self) -> Span {
        let first = self.record().hot;
        Span { start: key_name(first).into(), end: Some(key_name(first + HOT_KEYS).into()) }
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

async fn run_client(number: u32, client: Client<Store>, record: Arc<Mutex<Record>>) {
    let mut random = fastrand::Rng::with_seed(number.into());
    // After a read it may swap what it has read, as an application would.
    let mut last_read: Option<(String, Option<String>)> = None;
    for serial in 0_u64.. {
        let hot = lock(&record).hot;
        let keys = if random.u32(..100) < HOT_PERCENT { hot..hot + HOT_KEYS } else { 0..KEYS };
        let (key, expected) = last_read.take().filter(|_| random.u32(..4) == 0).unzip();
        let key = key.unwrap_or_else(|| key_name(random.u32(keys)));
        // The checker needs every value to be unique.
        let value = format!("{number:02}-{serial:029}");
        let (action, command) = choose(key.clone(), value, expected, &mut random);
        let (operation, since) = {
            let mut record = lock(&record);
            if record.is_over {
                return;
            }
            let now = record.now();
            (record.history.invoked(number, now, action), Instant::now())
        };
        let result = match command {
            Some(command) => write(&client, command).await,
            None => get(&client, SHARD, key.clone()).await.map(|value| {
                last_read = Some((key, value.clone()));
                Outcome::Read { revision: 0, found: vec![value.map(found)] }
            }),
        };
        let mut record = lock(&record);
        record.longest_pause = record.longest_pause.max(since.elapsed());
        let (now, outcome) = (record.now(), record.count(result));
        record.history.returned(operation, now, outcome);
    }
}

/// Chooses an operation. Returns it for the history, and its command unless it is a read.
fn choose(
    key: String,
    value: String,
    expected: Option<Option<String>>,
    random: &mut fastrand::Rng,
) -> (Action, Option<Command>) {
    let name = Bytes::from(key.clone());
    if let Some(expected) = expected {
        let action =
            Action::compare_and_set(name, expected.clone().map(Bytes::from), value.clone());
        return (action, Some(Command::Swap(key, expected, Some(value))));
    }
    match random.u32(..100) {
        0..55 => (Action::get(name, Consistency::Linearizable), None),
        55..95 => (Action::put(name, value.clone()), Some(Command::Set(key, Some(value)))),
        _ => (Action::delete(name), Some(Command::Set(key, None))),
    }
}

async fn write(client: &Client<Store>, command: Command) -> Result<Outcome, Error> {
    let deletes = matches!(command, Command::Set(_, None));
    let Written { succeeded, previous } = client.propose(SHARD, command).await?;
    Ok(Outcome::Written {
        revision: 0,
        succeeded,
        deleted: i64::from(deletes && previous.is_some()),
    })
}

impl Record {
    fn now(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }

    /// Counts the result of a request, and returns it for the history.
    fn count(&mut self, result: Result<Outcome, Error>) -> Outcome {
        let (count, outcome) = match result {
            Ok(outcome) => (&mut self.succeeded, outcome),
            Err(error) if error.is_in_doubt() => (&mut self.in_doubt, Outcome::Unknown),
            Err(_) => (&mut self.failed, Outcome::Refused),
        };
        *count += 1;
        outcome
    }
}
