//! The programs of the clients. Each is an `async fn` that waits only through its [`Io`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use jangada_sim::choices::Choices;
use jangada_sim::invariants::Violation;
use jangada_sim::world::timeliness::least_us;
use serde_json::{Value, json};

/// The TTL of the sessions. They last twice as long, which covers the drift of the members' clocks.
pub(super) const SESSION_TTL: Duration = Duration::from_secs(1);

const LOCKS: u64 = 2;

/// The lock-delays of the sessions, in milliseconds.
const LOCK_DELAYS_MS: [u64; 4] = [0, 0, 100, 1_000];

/// The folders that change. Each has a writer, a watcher of one key, and two of the whole folder,
/// whose equal queries share their answers.
const FOLDERS: u64 = 3;

/// The longest pauses: between the steps of a client, and between compactions.
const THINK_US: u64 = 300_000;
const COMPACT_US: u64 = 600_000;

/// What a client wants to do next.
pub(super) enum Wish {
    Sleep(u64),
    Compact,
    /// A request to any member; for a blocking query, with what the client has seen.
    Send(Box<http::Request<Bytes>>, Option<Listing>),
}

/// The response to a query of a key or a prefix.
#[derive(Clone, Debug)]
pub(super) struct Listing {
    pub(super) key: String,
    pub(super) is_prefix: bool,
    pub(super) index: i64,
    /// Each key with its `ModifyIndex`.
    pub(super) entries: Vec<(String, i64)>,
}

pub(super) struct Response {
    status: u16,
    index: i64,
    body: Value,
}

impl Response {
    pub(super) fn decode(bytes: &[u8]) -> Option<Response> {
        let (head, body) = super::fronts::decode(bytes)?.into_parts();
        let index = head.headers[super::fronts::INDEX_HEADER].to_str().ok()?.parse().ok()?;
        let body = serde_json::from_slice(&body).unwrap_or_default();
        Some(Response { status: head.status.as_u16(), index, body })
    }
}

/// What all clients know together.
pub(super) struct Shared {
    pub(super) now_us: u64,
    pub(super) renewable_us: u64,
    pub(super) choices: Choices,
    pub(super) is_finished: bool,
    pub(super) violation: Option<Violation>,
    /// For each lock, the sessions that may rely on holding it, and until which renewable time.
    claims: BTreeMap<String, BTreeMap<String, u64>>,
    /// For each lock, the earliest end of its last lock-delay.
    delays: BTreeMap<String, u64>,
    /// The sessions whose clients have vanished with no request in flight, and not been noted yet.
    pub(super) abandoned: Vec<String>,
    /// The session of each acquisition, by its key's `CreateIndex` and `LockIndex`.
    acquisitions: BTreeMap<(String, u64, u64), String>,
    /// For each watcher, its folder and the index of its last response.
    watchers: Vec<(u64, i64)>,
}

impl Default for Shared {
    fn default() -> Shared {
        Shared {
            now_us: 0,
            renewable_us: 0,
            delays: BTreeMap::new(),
            choices: Choices::of_seed(0),
            is_finished: false,
            violation: None,
            claims: BTreeMap::new(),
            abandoned: Vec::new(),
            acquisitions: BTreeMap::new(),
            watchers: Vec::new(),
        }
    }
}

impl Shared {
    /// Records that a session relies on a lock until this time, or no longer (0).
    fn claim(&mut self, key: &str, session: &str, until_us: u64) {
        let claims = self.claims.entry(key.to_owned()).or_default();
        claims.insert(session.to_owned(), until_us);
        claims.retain(|_, until_us| self.renewable_us < *until_us);
        if claims.len() > 1 {
            let seen = format!("{key} is held by {claims:?}");
            self.violation = Some(Violation { invariant: "a lock has one holder", seen });
        }
    }

    /// Records that a session is about to be destroyed, which starts the lock-delay if it is still
    /// certain to hold `key`.
    fn delay(&mut self, key: &str, session: &str, delay_ms: u64) {
        let claim = self.claims.get(key).and_then(|claims| claims.get(session));
        if claim.is_some_and(|until_us| self.renewable_us < *until_us) {
            self.delays.insert(key.to_owned(), self.now_us + least_us(1000 * delay_ms));
        }
    }

    /// `delayed_until_us` is what `delays` had for the lock when the request was sent.
    fn check_delay(&mut self, key: &str, delayed_until_us: Option<u64>) {
        if let Some(until_us) = delayed_until_us.filter(|until_us| self.now_us < *until_us) {
            let seen = format!("{key} is acquired {} us too early", until_us - self.now_us);
            self.violation = Some(Violation { invariant: "a lock-delay never ends early", seen });
        }
    }

    fn acquire(&mut self, key: &str, session: &str, entry: &Value) {
        let number = |name: &str| entry[name].as_u64().unwrap_or_default();
        let acquisition = (key.to_owned(), number("CreateIndex"), number("LockIndex"));
        let first = self.acquisitions.entry(acquisition).or_insert_with(|| session.to_owned());
        if first != session {
            let seen = format!("{first} and {session} have both got {entry}");
            self.violation = Some(Violation { invariant: "a lock has one holder", seen });
        }
    }
}

#[derive(Default)]
struct Mailbox {
    wish: Option<Wish>,
    response: Option<Response>,
}

/// One client's connection to the world.
#[derive(Clone)]
pub(super) struct Io {
    shared: Rc<RefCell<Shared>>,
    mailbox: Rc<RefCell<Mailbox>>,
}

impl Io {
    pub(super) fn take_wish(&self) -> Wish {
        self.mailbox.borrow_mut().wish.take().expect("a client waits only for its wishes")
    }

    pub(super) fn deliver(&self, response: Option<Response>) {
        self.mailbox.borrow_mut().response = response;
    }

    async fn wish(&self, wish: Wish) -> Option<Response> {
        self.mailbox.borrow_mut().wish = Some(wish);
        poll_fn(|_| match &mut *self.mailbox.borrow_mut() {
            Mailbox { wish: Some(_), .. } => Poll::Pending,
            Mailbox { response, .. } => Poll::Ready(response.take()),
        })
        .await
    }

    /// `None` if the request has failed, and may still take effect.
    async fn send(
        &self,
        method: &str,
        path: &str,
        body: String,
        seen: Option<Listing>,
    ) -> Option<Response> {
        let request = http::Request::builder().method(method).uri(format!("/v1/{path}"));
        let request = request.body(body.into()).expect("the request is well formed");
        self.wish(Wish::Send(Box::new(request), seen)).await.filter(|answer| answer.status < 429)
    }

    async fn put(&self, path: &str, body: Value) -> Option<Response> {
        self.send("PUT", path, body.to_string(), None).await
    }

    /// Pauses for a random time. Returns whether the client should go on.
    async fn pause(&self, us_max: u64) -> bool {
        self.wish(Wish::Sleep(self.below(us_max))).await;
        !self.shared.borrow().is_finished
    }

    fn below(&self, bound: u64) -> u64 {
        self.shared.borrow_mut().choices.below(bound)
    }

    /// Until when a session is certain to last, if a request that is sent now creates or renews it.
    fn session_end_us(&self) -> u64 {
        self.shared.borrow().renewable_us + SESSION_TTL.as_micros() as u64
    }
}

type Program = Pin<Box<dyn Future<Output = ()>>>;

/// All clients, with `lockers` that compete for locks.
pub(super) fn all(shared: &Rc<RefCell<Shared>>, lockers: u64) -> Vec<(Io, Program)> {
    let mut clients = Vec::new();
    let mut add = |program: &dyn Fn(Io) -> Program| {
        let io = Io { shared: Rc::clone(shared), mailbox: Rc::default() };
        clients.push((io.clone(), program(io)));
    };
    add(&|io| Box::pin(compact(io)));
    (0..lockers).for_each(|_| add(&|io| Box::pin(take_locks(io))));
    add(&|io| Box::pin(watch(io, "locks/".to_owned(), None)));
    for folder in 0..FOLDERS {
        add(&|io| Box::pin(write(io, folder)));
        for rest in ["", "", "0"] {
            add(&|io| {
                Box::pin(watch(
                    io,
                    format!("{folder}/keys/{rest}"),
                    rest.is_empty().then_some(folder),
                ))
            });
        }
    }
    clients
}

async fn compact(io: Io) {
    while io.pause(COMPACT_US).await {
        io.wish(Wish::Compact).await;
    }
}

async fn take_locks(io: Io) {
    while io.pause(THINK_US).await {
        use_session(&io).await;
    }
}

/// Creates a session, and takes and releases a lock with it for a while. After a failed request the
/// client gives up its session, as if it had crashed, because that request may still take effect.
async fn use_session(io: &Io) -> Option<()> {
    let mut until_us = io.session_end_us();
    let delay_ms = *io.shared.borrow_mut().choices.pick(&LOCK_DELAYS_MS);
    let definition = json!({
        "TTL": format!("{SESSION_TTL:?}"),
        "LockDelay": format!("{delay_ms}ms"),
        "Behavior": if io.below(4) == 0 { "delete" } else { "release" },
    });
    let id = io.put("session/create", definition).await?.body["ID"].as_str()?.to_owned();
    let (key, mut holds) = (format!("locks/{}", io.below(LOCKS)), false);
    let claim = |until_us| io.shared.borrow_mut().claim(&key, &id, until_us);
    while io.pause(THINK_US).await {
        match io.below(16) {
            0 => {
                io.shared.borrow_mut().abandoned.push(id);
                return None;
            }
            1 => break,
            2..=6 if holds => {
                claim(0);
                holds = false;
                io.put(&format!("kv/{key}?release={id}"), Value::Null).await?;
            }
            2..=10 => {
                let lock = json!([{"KV": {"Verb": "lock", "Key": key, "Session": id}}]);
                let delayed_until_us = io.shared.borrow().delays.get(&key).copied();
                let response = io.put("txn", lock).await?;
                if response.status == 200 {
                    io.shared.borrow_mut().check_delay(&key, delayed_until_us);
                    io.shared.borrow_mut().acquire(&key, &id, &response.body["Results"][0]["KV"]);
                    holds = true;
                }
            }
            _ => {
                let renewed_us = io.session_end_us();
                io.put(&format!("session/renew/{id}"), Value::Null)
                    .await
                    .filter(|answer| answer.status == 200)?;
                until_us = renewed_us;
            }
        }
        claim(if holds { until_us } else { 0 });
    }
    io.shared.borrow_mut().delay(&key, &id, delay_ms);
    claim(0);
    io.put(&format!("session/destroy/{id}"), Value::Null).await.map(drop)
}

/// Changes a folder. A later change would hide a lost wake-up, so after each one the writer waits
/// until the folder's watchers have had a response.
async fn write(io: Io, folder: u64) {
    let indexes = || -> Vec<i64> {
        let watchers = &io.shared.borrow().watchers;
        watchers.iter().filter(|(of, _)| *of == folder).map(|(_, index)| *index).collect()
    };
    let mut exists = [false; 2];
    for number in 0_u64.. {
        let (before, key) = (indexes(), io.below(2) as usize);
        let path = format!("kv/{folder}/keys/{key}");
        let response = match io.below(3) {
            0 if exists[key] => {
                exists[key] = false;
                io.send("DELETE", &path, String::new(), None).await
            }
            1 if exists[key] => {
                exists = [false; 2];
                io.send("DELETE", &format!("kv/{folder}/?recurse"), String::new(), None).await
            }
            _ => {
                exists[key] = true;
                io.put(&path, number.into()).await
            }
        };
        if response.is_none() {
            // The next change is a put, which is certain to change something.
            exists = [false; 2];
        }
        loop {
            if !io.pause(THINK_US).await {
                return;
            }
            if response.is_none()
                || indexes().iter().zip(&before).all(|(now, before)| now != before)
            {
                break;
            }
        }
    }
}

/// Follows a key, or a prefix that ends in a slash, with blocking queries. The writer of `folder`
/// waits for this watcher.
async fn watch(io: Io, key: String, folder: Option<u64>) {
    let place = folder.map(|folder| {
        let watchers = &mut io.shared.borrow_mut().watchers;
        watchers.push((folder, 0));
        watchers.len() - 1
    });
    let (is_prefix, mut seen) = (key.ends_with('/'), None::<Listing>);
    // The pause lets a deletion and a compaction come between two queries.
    while io.pause(THINK_US << (2 * io.below(2))).await {
        let index = seen.as_ref().map_or(0, |seen| seen.index);
        let (recurse, stale) =
            (if is_prefix { "&recurse" } else { "" }, ["", "&stale"][io.below(2) as usize]);
        let path = format!("kv/{key}?index={index}&wait=10m{recurse}{stale}");
        let Some(Response { index, body, .. }) =
            io.send("GET", &path, String::new(), seen.clone()).await
        else {
            continue;
        };
        let entry =
            |pair: &Value| Some((pair["Key"].as_str()?.to_owned(), pair["ModifyIndex"].as_i64()?));
        let entries = body.as_array().into_iter().flatten().filter_map(entry).collect();
        // A stale read may come from a member that lags.
        if stale.is_empty()
            && let Some(last) = seen.filter(|last| index < last.index)
        {
            let seen = format!("{key} had the index {}, and has {index}", last.index);
            io.shared.borrow_mut().violation =
                Some(Violation { invariant: "an index never falls", seen });
        }
        seen = Some(Listing { key: key.clone(), is_prefix, index, entries });
        place.inspect(|place| io.shared.borrow_mut().watchers[*place].1 = index);
    }
}
