//! Clients that write and read all the time, and check every response.
//!
//! Invariants:
//! 1. No acknowledged write is lost. Each writer owns one key, and compares it with the last
//!    acknowledged value.
//! 2. Revisions never decrease: across members for writes and linearizable reads, and per member
//!    for serializable reads and `Status`.
//! 3. A member serves or rejects a serializable read, even without a quorum.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use bytes::Bytes;
use fastrand::Rng;
use jangada_etcd::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use jangada_etcd::proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest, TxnResponse,
    request_op,
};
use tokio::sync::{OwnedRwLockWriteGuard, RwLock};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::support::client::Client;

const ROAMING: u32 = 3;

const IN_DOUBT: Duration = Duration::from_secs(5);

/// Twice the server's own limit, and less than the client's.
const HANGS: Duration = Duration::from_secs(14);

const PAUSE: Duration = Duration::from_millis(20);

struct Known {
    url: String,
    /// When the last acknowledged write was sent.
    acknowledged: Option<Instant>,
    revision: i64,
    /// Counts replacements of its data, which may lower its revision.
    data: u32,
}

struct Shared {
    members: Mutex<BTreeMap<usize, Known>>,
    /// Writers hold it while they wait for a response.
    writing: Arc<RwLock<()>>,
    revision: AtomicI64,
    fault: Mutex<Option<String>>,
}

impl Shared {
    fn members(&self) -> MutexGuard<'_, BTreeMap<usize, Known>> {
        self.members.lock().expect("no client panics while it holds this")
    }

    /// Returns whether the revision belongs to the member's present data.
    fn record_revision(&self, member: usize, data: u32, revision: i64) -> bool {
        let mut members = self.members();
        let known = members.get_mut(&member).filter(|known| known.data == data);
        known.map(|known| known.revision = known.revision.max(revision)).is_some()
    }

    fn fault(&self, text: String) {
        self.fault.lock().expect("no client panics while it holds this").get_or_insert(text);
    }
}

pub(crate) struct Clients {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
    rng: Rng,
    writers: u32,
}

impl Clients {
    pub(crate) fn new(rng: Rng) -> Clients {
        let shared = Arc::new(Shared {
            members: Mutex::default(),
            writing: Arc::default(),
            revision: AtomicI64::new(0),
            fault: Mutex::default(),
        });
        let mut clients = Clients { shared, tasks: JoinSet::new(), rng, writers: 0 };
        for _ in 0..ROAMING {
            clients.write(None);
        }
        clients
    }

    fn write(&mut self, pinned: Option<usize>) {
        let (rng, key) = (self.rng.fork(), format!("writer {}", self.writers));
        self.writers += 1;
        let shared = self.shared.clone();
        let writer = Writer { shared, key, pinned, rng, client: None, acknowledged: None, last: 0 };
        self.tasks.spawn(writer.work());
    }

    pub(crate) fn ask(&mut self, member: usize, url: &str) {
        let url = url.to_owned();
        if let Some(known) = self.shared.members().get_mut(&member) {
            known.url = url;
            return;
        }
        let known = Known { url, acknowledged: None, revision: 0, data: 0 };
        self.shared.members().insert(member, known);
        self.write(Some(member));
        self.tasks.spawn(read(self.shared.clone(), member));
    }

    pub(crate) fn forget(&mut self, member: usize) {
        self.shared.members().remove(&member);
    }

    pub(crate) fn data_replaced(&mut self, member: usize) {
        if let Some(known) = self.shared.members().get_mut(&member) {
            (known.revision, known.data) = (0, known.data + 1);
        }
    }

    pub(crate) fn has_served(&self, member: usize, since: Instant) -> bool {
        let members = self.shared.members();
        members
            .get(&member)
            .is_some_and(|known| known.acknowledged.is_some_and(|asked| since <= asked))
    }

    pub(crate) async fn quiet(&self) -> OwnedRwLockWriteGuard<()> {
        self.shared.writing.clone().write_owned().await
    }

    pub(crate) fn fault(&self) -> Option<String> {
        self.shared.fault.lock().expect("no client panics while it holds this").clone()
    }
}

struct Writer {
    shared: Arc<Shared>,
    key: String,
    pinned: Option<usize>,
    rng: Rng,
    client: Option<(String, Client)>,
    /// The last acknowledged number; `None` before the key exists.
    acknowledged: Option<u64>,
    last: u64,
}

fn value(number: u64) -> Bytes {
    format!("{number:016}").into()
}

impl Writer {
    async fn work(mut self) {
        let writing = self.shared.writing.clone();
        loop {
            sleep(PAUSE).await;
            let quiet = writing.read().await;
            let Some((member, url, data)) = self.choose() else {
                match self.pinned {
                    Some(_) => return,
                    None => continue,
                }
            };
            if self.client.as_ref().is_none_or(|(connected, _)| *connected != url) {
                self.client = Some((url.clone(), Client::new(&url)));
            }
            let (_, client) = self.client.as_mut().expect("set above");
            let mut client = client.clone();
            let floor = self.shared.revision.load(Ordering::SeqCst);
            let asked = Instant::now();
            let request = self.next();
            let answer = timeout(IN_DOUBT, client.txn(request)).await;
            drop(quiet);
            match answer {
                Ok(Ok(answer)) => {
                    self.shared.record_revision(member, data, revision(&answer.header));
                    self.judge(member, asked, floor, answer);
                }
                Ok(Err(status)) => judge_refusal(&self.shared, member, &status),
                Err(_) => {}
            }
        }
    }

    /// Returns a member, its URL and its `data` count.
    fn choose(&mut self) -> Option<(usize, String, u32)> {
        let members = self.shared.members();
        let member = match self.pinned {
            Some(member) => member,
            None => self.rng.choice(members.keys().copied())?,
        };
        let known = members.get(&member)?;
        Some((member, known.url.clone(), known.data))
    }

    /// The compares make a write that arrives late change nothing.
    fn next(&mut self) -> TxnRequest {
        let key = Bytes::from(self.key.clone());
        let compare = |result: CompareResult, target, union| Compare {
            result: result.into(),
            target: i32::from(target),
            key: key.clone(),
            target_union: Some(union),
            range_end: Bytes::new(),
        };
        let by_value = |result, number| {
            compare(result, CompareTarget::Value, TargetUnion::Value(value(number)))
        };
        let guards = match self.acknowledged {
            None => {
                let absent = TargetUnion::Version(0);
                vec![compare(CompareResult::Equal, CompareTarget::Version, absent)]
            }
            Some(acknowledged) => {
                self.last += 1;
                let mut guards = vec![by_value(CompareResult::Less, self.last)];
                let below = acknowledged.checked_sub(1);
                guards.extend(below.map(|below| by_value(CompareResult::Greater, below)));
                guards
            }
        };
        let put = PutRequest { key: key.clone(), value: value(self.last), ..Default::default() };
        let get = RangeRequest { key, ..Default::default() };
        let operation = |request| vec![RequestOp { request: Some(request) }];
        TxnRequest {
            compare: guards,
            success: operation(request_op::Request::RequestPut(put)),
            failure: operation(request_op::Request::RequestRange(get)),
        }
    }

    fn judge(&mut self, member: usize, asked: Instant, floor: i64, answer: TxnResponse) {
        let actual = revision(&answer.header);
        if let Some(acknowledged) = self.acknowledged
            && !answer.succeeded
        {
            let Writer { key, last, .. } = self;
            return self.shared.fault(format!(
                "{key:?}: {acknowledged} was acknowledged, {last} is refused by member {member}: \
                 {answer:?}"
            ));
        }
        if actual < floor || answer.succeeded && actual == floor {
            return self.shared.fault(format!(
                "member {member} answers a write with revision {actual} after revision {floor}"
            ));
        }
        self.acknowledged = Some(self.last);
        self.shared.revision.fetch_max(actual, Ordering::SeqCst);
        if let Some(known) = self.shared.members().get_mut(&member) {
            known.acknowledged = Some(asked);
        }
    }
}

fn revision(header: &Option<ResponseHeader>) -> i64 {
    header.as_ref().expect("every answer has a header").revision
}

fn judge_refusal(shared: &Shared, member: usize, status: &Status) {
    let is_expected = !matches!(status.code(), Code::Internal | Code::DataLoss | Code::Unimplemented)
        // This error comes from a connection that has ended.
        || std::error::Error::source(status).is_some();
    if status.message().is_empty() || !is_expected {
        shared.fault(format!("member {member} refuses a request with {status:?}"));
    }
}

async fn read(shared: Arc<Shared>, member: usize) {
    let mut connected: Option<(String, Client)> = None;
    for turn in 0_u64.. {
        sleep(PAUSE).await;
        let known = shared
            .members()
            .get(&member)
            .map(|known| (known.url.clone(), known.revision, known.data));
        let Some((url, floor, data)) = known else { return };
        let client = match connected.take() {
            Some((of, client)) if of == url => client,
            _ => Client::new(&url),
        };
        let (_, client) = connected.insert((url, client));
        let local = async {
            if turn.is_multiple_of(2) {
                return client.status().await.map(|answer| revision(&answer.header));
            }
            let key = "writer 0".into();
            let request = RangeRequest { key, serializable: true, ..Default::default() };
            client.range(request).await.map(|answer| revision(&answer.header))
        };
        match timeout(HANGS, local).await {
            Ok(Ok(actual)) if shared.record_revision(member, data, actual) && actual < floor => {
                shared.fault(format!("member {member} shows revision {actual} after {floor}"));
            }
            Ok(Ok(_)) => {}
            Ok(Err(status)) => judge_refusal(&shared, member, &status),
            Err(_) => shared.fault(format!("member {member} does not answer within {HANGS:?}")),
        }
    }
}
