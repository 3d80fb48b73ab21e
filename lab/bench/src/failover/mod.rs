//! Makes a leader fail while the clients of its followers write on a schedule, and reports what
//! they see. At the end, every acknowledged write must be there, with its value.
//!
//! Invariants:
//! 1. No key is written twice, so that each acknowledged write can be identified.
//! 2. Only a successful response counts as an acknowledgement. Any other outcome is unknown.
//! 3. A write's time counts from when it was due, and no write waits for an earlier one.

mod faults;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jangada_etcd_proto::etcdserverpb::{PutRequest, RangeRequest};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::connection::{self, Access};
use crate::error::BenchError;
use crate::open_loop::OpenLoop;
use crate::{process, runtime, status};
pub use faults::Fault;

/// The cluster has this long to adapt to a fault, before the median of its writes counts.
const ADAPTATION: Duration = Duration::from_secs(5);
/// Keys that one request reads back.
const PAGE: i64 = 1000;
/// Attempts to read one page back, over all endpoints in turn.
const READ_ATTEMPTS: usize = 50;
/// The pause between those attempts.
const READ_PAUSE: Duration = Duration::from_millis(100);
/// The time limit of one attempt.
const READ_DEADLINE: Duration = Duration::from_secs(5);

/// The parameters of a run. "The kill" is the moment of the fault, whichever that is.
#[derive(Clone, Debug)]
pub struct Options {
    /// `host:port` of each member.
    pub endpoints: Vec<String>,
    /// How to reach the members, and the credentials of the requests.
    pub access: Access,
    /// The leader's process.
    pub pid: u32,
    /// The other members' processes, if they are known.
    pub followers: Vec<u32>,
    /// What happens to the leader.
    pub fault: Fault,
    /// Writes per second.
    pub rate: u32,
    /// How long one write may take before its outcome counts as unknown.
    pub deadline: Duration,
    /// How long to write before the kill.
    pub before: Duration,
    /// How long to write after the kill, at least.
    pub after: Duration,
    /// How long the cluster may take to accept writes again.
    pub patience: Duration,
    /// Bytes of a value.
    pub value_bytes: usize,
}

/// The result of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The process that was killed.
    pub pid: u32,
    /// How it failed.
    pub fault: Fault,
    /// Writes per second.
    pub rate: u32,
    /// The deadline of one write, in milliseconds.
    pub deadline_ms: f64,
    /// The longest time that a write has taken which ended after the kill, whether or not it has
    /// failed, in milliseconds.
    pub slowest_ms: f64,
    /// The median time of the writes from five seconds after the kill on, or in a shorter run of
    /// its second half, in milliseconds.
    pub median_ms: f64,
    /// By how much the term has risen.
    pub elections: u64,
    /// The longest time without an acknowledged write that ends after the kill, in milliseconds.
    pub gap_ms: f64,
    /// From the kill to the first acknowledgement of a write that began after it, in milliseconds.
    pub first_write_ms: f64,
    /// The longest time without an acknowledged write before the kill, in milliseconds.
    pub gap_before_ms: f64,
    /// Writes acknowledged before the kill.
    pub acknowledged_before: u64,
    /// Writes acknowledged after the kill.
    pub acknowledged_after: u64,
    /// Writes with an unknown outcome: no response in time, or an error.
    pub unknown: u64,
    /// The errors of these writes.
    pub errors: BTreeMap<String, u64>,
    /// Acknowledged writes that were missing at the end, or had another value. Any of them is a
    /// bug.
    pub lost: Vec<String>,
}

/// Writes, kills, waits, and reads everything back.
///
/// # Errors
///
/// No endpoint responds, the process cannot be killed, or no write is acknowledged again.
pub fn run(options: &Options, tell: impl Fn(&str)) -> Result<Report, BenchError> {
    if options.rate == 0 || options.endpoints.len() < 2 {
        let problem = "there must be a rate above 0, and the endpoint of a follower".to_owned();
        return Err(BenchError::Option { problem });
    }
    if !process::runs(options.pid) {
        let problem = "there is no such process".to_owned();
        return Err(BenchError::Process { pid: options.pid, problem });
    }
    runtime::block_on(drive(options, tell))
}

async fn drive(options: &Options, tell: impl Fn(&str)) -> Result<Report, BenchError> {
    let leader = status::leader(&options.endpoints, &options.access).await?;
    let endpoints = options.endpoints.iter().filter(|endpoint| **endpoint != leader).cloned();
    let options = &Options { endpoints: endpoints.collect(), ..options.clone() };
    let mut injected = options.fault.prepare(&options.followers)?;

    let (run, started_at) = (Rc::new(Run::new(options)), Instant::now());
    let writing = tokio::task::spawn_local(write_on_schedule(Rc::clone(&run), options.clone()));
    tell(&format!("writing for {:?} before the fault", options.before));
    tokio::time::sleep(options.before).await;
    if tokio::time::timeout(options.patience, run.first_after(started_at)).await.is_err() {
        return Err(BenchError::NothingAcknowledged);
    }

    let term = async || {
        let status = status::member_status(&options.endpoints[0], &options.access).await?;
        Ok::<_, BenchError>(status.term)
    };
    let first_term = term().await?;
    let killed_at = Instant::now();
    tell(&format!("process {} is {}", options.pid, options.fault.outcome()));
    let observing = async {
        let back = tokio::time::timeout(options.patience, run.first_after(killed_at)).await;
        back.map_err(|_| BenchError::NotBack { seconds: options.patience.as_secs() })?;
        tokio::time::sleep_until((killed_at + options.after).into()).await;
        run.stop.set(true);
        writing.await.expect("the writes do not panic")?;
        term().await
    };
    let last_term = tokio::select! {
        Err(error) = options.fault.inject(options.pid, &mut injected) => return Err(error),
        last_term = observing => last_term,
    };
    // It may have been killed already.
    let _ = process::kill(options.pid);
    drop(injected);

    let elections = last_term? - first_term;
    tell("reading every acknowledged write back");
    let lost = run.missing(&read_back(options, &run.prefix).await?);
    Ok(Report { elections, ..run.report(options, killed_at, lost) })
}

struct Acknowledged {
    key: Bytes,
    begun: Instant,
    answered: Instant,
}

/// The state that the writes share. They all run on one thread, so nothing is locked.
struct Run {
    prefix: String,
    value: Bytes,
    stop: Cell<bool>,
    acknowledged: RefCell<Vec<Acknowledged>>,
    /// When each write was due and when it ended, including those that have failed.
    times: RefCell<Vec<(Instant, Instant)>>,
    unknown: Cell<u64>,
    errors: RefCell<BTreeMap<String, u64>>,
    /// Notified after each acknowledged write.
    acknowledgement: tokio::sync::Notify,
}

impl Run {
    fn new(options: &Options) -> Run {
        Run {
            prefix: format!("bench-failover/{:016x}/", fastrand::u64(..)),
            value: Bytes::from(vec![b'v'; options.value_bytes]),
            stop: Cell::new(false),
            acknowledged: RefCell::new(Vec::new()),
            times: RefCell::new(Vec::new()),
            unknown: Cell::new(0),
            errors: RefCell::new(BTreeMap::new()),
            acknowledgement: tokio::sync::Notify::new(),
        }
    }

    /// Waits for the acknowledgement of a write that began after the kill.
    async fn first_after(&self, killed_at: Instant) {
        loop {
            let acknowledgement = self.acknowledgement.notified();
            if self.acknowledged.borrow().last().is_some_and(|write| write.begun > killed_at) {
                return;
            }
            acknowledgement.await;
        }
    }

    fn acknowledge(&self, key: Bytes, begun: Instant) {
        let answered = Instant::now();
        self.acknowledged.borrow_mut().push(Acknowledged { key, begun, answered });
        self.acknowledgement.notify_waiters();
    }

    fn record_unknown(&self, kind: String) {
        self.unknown.set(self.unknown.get() + 1);
        *self.errors.borrow_mut().entry(kind).or_default() += 1;
    }

    fn missing(&self, found: &BTreeMap<Bytes, Bytes>) -> Vec<String> {
        let acknowledged = self.acknowledged.borrow();
        let lost = acknowledged.iter().filter(|write| found.get(&write.key) != Some(&self.value));
        lost.map(|write| String::from_utf8_lossy(&write.key).into_owned()).collect()
    }

    fn report(&self, options: &Options, killed_at: Instant, lost: Vec<String>) -> Report {
        let acknowledged = self.acknowledged.borrow();
        let times: Vec<Instant> = acknowledged.iter().map(|write| write.answered).collect();
        let (before, after) = gaps(&times, killed_at);
        let first = acknowledged
            .iter()
            .filter(|write| write.begun > killed_at)
            .map(|write| write.answered - killed_at)
            .min()
            .expect("the run goes on only after such a write");
        let acknowledged_before = times.iter().filter(|time| **time <= killed_at).count() as u64;

        let all = self.times.borrow();
        let took = |(due, ended): &(Instant, Instant)| *ended - *due;
        let slowest = all.iter().filter(|(_, ended)| killed_at < *ended).map(took).max();
        let adapted_at = killed_at + ADAPTATION.min(options.after / 2);
        let mut late: Vec<_> = all.iter().filter(|(due, _)| adapted_at <= *due).map(took).collect();
        late.sort_unstable();
        Report {
            slowest_ms: milliseconds(slowest.unwrap_or_default()),
            median_ms: milliseconds(late.get(late.len() / 2).copied().unwrap_or_default()),
            elections: 0,
            pid: options.pid,
            fault: options.fault,
            rate: options.rate,
            deadline_ms: milliseconds(options.deadline),
            gap_ms: milliseconds(after),
            first_write_ms: milliseconds(first),
            gap_before_ms: milliseconds(before),
            acknowledged_before,
            acknowledged_after: times.len() as u64 - acknowledged_before,
            unknown: self.unknown.get(),
            errors: self.errors.take(),
            lost,
        }
    }
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// The longest times between acknowledgements that end before the kill and after it. The times
/// are in order.
fn gaps(times: &[Instant], killed_at: Instant) -> (Duration, Duration) {
    let mut before = Duration::ZERO;
    let mut after = Duration::ZERO;
    for pair in times.windows(2) {
        let gap = pair[1] - pair[0];
        let side = if pair[1] <= killed_at { &mut before } else { &mut after };
        *side = gap.max(*side);
    }
    (before, after)
}

/// Starts writes of new keys at the members in turn until the run stops, and waits for them all.
async fn write_on_schedule(run: Rc<Run>, options: Options) -> Result<(), BenchError> {
    let mut clients = Vec::new();
    for endpoint in &options.endpoints {
        let connected = connection::connect(endpoint, &options.access).await;
        let unreachable = |problem| BenchError::Unreachable { endpoint: endpoint.clone(), problem };
        clients.push(connected.map_err(unreachable)?.1);
    }

    let (schedule, mut writes) = (OpenLoop::start(options.rate.into()), JoinSet::new());
    for (number, mut client) in (0..).zip(clients.into_iter().cycle()) {
        if !schedule.wait().await || run.stop.get() {
            break;
        }
        let (run, due, deadline) = (Rc::clone(&run), schedule.due(number), options.deadline);
        writes.spawn_local(async move {
            let key = Bytes::from(format!("{}{number:012}", run.prefix));
            let request =
                PutRequest { key: key.clone(), value: run.value.clone(), ..PutRequest::default() };
            match tokio::time::timeout(deadline, client.put(request)).await {
                Ok(Ok(_)) => run.acknowledge(key, due),
                Ok(Err(status)) => {
                    run.record_unknown(format!("{:?}: {}", status.code(), status.message()));
                }
                Err(_) => run.record_unknown(format!("no answer within {deadline:?}")),
            }
            run.times.borrow_mut().push((due, Instant::now()));
        });
    }
    writes.join_all().await;
    Ok(())
}

/// Reads all keys of the run, page by page.
async fn read_back(options: &Options, prefix: &str) -> Result<BTreeMap<Bytes, Bytes>, BenchError> {
    let mut found = BTreeMap::new();
    let range_end = Bytes::from(format!("{}0", prefix.trim_end_matches('/')));
    let mut next = Bytes::from(prefix.to_owned());
    loop {
        let request = RangeRequest {
            key: next,
            range_end: range_end.clone(),
            limit: PAGE,
            ..RangeRequest::default()
        };
        let (page, more) = read_page(options, request).await?;
        let Some((last, _)) = page.last() else { return Ok(found) };
        let mut after = last.to_vec();
        after.push(0);
        next = Bytes::from(after);
        found.extend(page);
        if !more {
            return Ok(found);
        }
    }
}

type Page = (Vec<(Bytes, Bytes)>, bool);

async fn read_page(options: &Options, request: RangeRequest) -> Result<Page, BenchError> {
    let mut failure = (String::new(), String::new());
    for attempt in 0..READ_ATTEMPTS {
        let endpoint = &options.endpoints[attempt % options.endpoints.len()];
        match try_read(endpoint, &options.access, request.clone()).await {
            Ok(page) => return Ok(page),
            Err(problem) => failure = (endpoint.clone(), problem),
        }
        tokio::time::sleep(READ_PAUSE).await;
    }
    let (endpoint, problem) = failure;
    Err(BenchError::Unreachable { endpoint, problem })
}

async fn try_read(endpoint: &str, access: &Access, request: RangeRequest) -> Result<Page, String> {
    let (_, mut client) = connection::connect(endpoint, access).await?;
    let response = tokio::time::timeout(READ_DEADLINE, client.range(request))
        .await
        .map_err(|_| format!("no answer within {READ_DEADLINE:?}"))?
        .map_err(|status| status.message().to_owned())?
        .into_inner();
    Ok((response.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect(), response.more))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options() -> Options {
        Options {
            endpoints: vec!["127.0.0.1:1".to_owned(); 2],
            access: Access::default(),
            pid: u32::MAX,
            fault: Fault::Kill,
            followers: Vec::new(),
            rate: 1,
            deadline: Duration::from_millis(1),
            before: Duration::ZERO,
            after: Duration::ZERO,
            patience: Duration::from_secs(1),
            value_bytes: 1,
        }
    }

    #[test]
    fn the_gap_is_the_longest_pause_that_ends_after_the_kill() {
        let begin = Instant::now();
        let at = |milliseconds| begin + Duration::from_millis(milliseconds);
        let times = [at(0), at(7), at(10), at(100), at(105)];
        let (before, after) = gaps(&times, at(11));
        assert_eq!(before, Duration::from_millis(7));
        assert_eq!(after, Duration::from_millis(90));
    }

    #[test]
    fn an_acknowledged_write_that_is_gone_or_changed_is_lost() {
        let run = Run::new(&options());
        for key in ["a", "b", "c"] {
            run.acknowledge(Bytes::from(key), Instant::now());
        }
        let found = BTreeMap::from([
            (Bytes::from("a"), Bytes::from("v")),
            (Bytes::from("b"), Bytes::from("other")),
        ]);
        assert_eq!(run.missing(&found), ["b", "c"]);
    }

    #[test]
    fn nothing_is_written_when_there_is_nothing_to_kill() {
        let error = super::run(&options(), |_| {}).expect_err("no such process").to_string();
        assert!(error.contains("there is no such process"), "{error}");
    }
}
