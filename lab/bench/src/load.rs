//! Load from a number of clients, each with one request in flight. They send the next request as
//! soon as a response arrives (closed loop), or at a given rate (open loop).
//!
//! Invariants:
//! 1. A request is counted once, as done or as an error.
//! 2. No more requests begin than were asked for.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::mpsc::{self, TryRecvError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::Serialize;
use tokio::task::JoinSet;
use tonic::Status;

use crate::channel::Channel;
use crate::compaction;
use crate::connection::Access;
pub use crate::disk::BytesPerPut;
use crate::disk::Written;
use crate::error::BenchError;
use crate::kubernetes::{self, Objects};
use crate::latency::{Latency, Recorder};
use crate::open_loop::OpenLoop;
use crate::operation::Effect;
pub use crate::operation::{KeyOrder, Operation};
use crate::process::{self, Usage};
use crate::renewal;
use crate::runtime;

/// The default number of connections, as in most published benchmarks.
pub(crate) const CONNECTIONS: usize = 16;
/// The default time without a response after which a load is given up.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The default length of a run.
pub(crate) const DURATION: Duration = Duration::from_secs(10);
/// The time between compactions on temporary clusters. A store then has up to twice this much
/// history: 0.6 GB at 15,000 puts of 4 KiB a second, which leaves room for 100,000 such keys within
/// the default quota of 2 GiB.
pub(crate) const COMPACT_INTERVAL: Duration = Duration::from_secs(5);
/// How often progress is reported and a stall is looked for.
const TICK: Duration = Duration::from_millis(200);
/// The pause before a reconnect, which keeps a client from calling a dead server in a busy loop.
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);
/// The text of etcd's error `ErrTooManyRequests`.
pub(crate) const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests";
/// The pause before a request is repeated that a server has rejected as busy. It lets the server
/// work through a part of its queue.
const BUSY_PAUSE: Duration = Duration::from_millis(20);
/// The highest accepted rate, in requests per second. It is far above what one thread can send.
const RATE_MAX: f64 = 1e7;
/// The most error texts that are counted separately. Further ones count as "other", because each
/// text might be different.
const ERROR_KINDS_MAX: usize = 32;

/// What happens to a request that a server rejects as busy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Busy {
    /// It has failed.
    Fails,
    /// It is repeated after a pause, as often as necessary. The rejections are counted separately.
    Retried,
}

/// When a run stops.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stop {
    /// After this many requests.
    Total(u64),
    /// After this time. Requests in flight may still complete.
    Duration(Duration),
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// `host:port` of each member; connections take them in turn.
    pub endpoints: Vec<String>,
    /// How to reach the members, and the credentials of the requests.
    pub access: Access,
    /// What each request does.
    pub operation: Operation,
    /// Clients, each with one request in flight.
    pub clients: usize,
    /// Connections that the clients share.
    pub connections: usize,
    /// When to stop.
    pub stop: Stop,
    /// Requests per second; `None` to send the next one as soon as a response arrives. If all
    /// clients wait for responses when a request is due, it begins late, and its latency counts
    /// from when it was due.
    pub rate: Option<f64>,
    /// The number of different keys.
    pub key_space: u64,
    /// The order in which they are used.
    pub key_order: KeyOrder,
    /// Bytes of a value.
    pub value_bytes: usize,
    /// The time between two compactions of the whole store, each up to the revision of one interval
    /// ago; `None` for no compactions.
    pub compact_interval: Option<Duration>,
    /// What happens to a request that is rejected as busy.
    pub busy: Busy,
    /// After this time without a response, the run ends, and requests in flight count as errors.
    pub stall: Duration,
    /// The servers' processes, to report the resources that they use.
    pub pids: Vec<u32>,
    /// A directory on the servers' disk, to report how much the whole host has written to that
    /// disk.
    pub disk: Option<PathBuf>,
    /// The seed for keys and values.
    pub seed: u64,
}

impl Options {
    /// One client that puts values of 256 bytes to 100,000 random keys for ten seconds. Callers
    /// change the fields that differ in their load.
    #[must_use]
    pub fn puts(endpoints: Vec<String>, access: Access) -> Options {
        Options {
            endpoints,
            access,
            operation: Operation::Put,
            clients: 1,
            connections: 1,
            stop: Stop::Duration(DURATION),
            rate: None,
            key_space: 100_000,
            key_order: KeyOrder::Random,
            value_bytes: 256,
            compact_interval: None,
            busy: Busy::Fails,
            stall: STALL_TIMEOUT,
            pids: Vec::new(),
            disk: None,
            seed: 1,
        }
    }
}

/// The progress of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// Requests answered or failed.
    pub done: u64,
    /// Requests failed.
    pub errors: u64,
    /// The time since the run began.
    pub elapsed: Duration,
}

/// The result of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// What each request did.
    pub operation: String,
    /// Clients.
    pub clients: usize,
    /// Connections.
    pub connections: usize,
    /// Bytes of a value.
    pub value_bytes: usize,
    /// How many different keys there were, or leases.
    pub key_space: u64,
    /// From the first request to the last response.
    pub seconds: f64,
    /// Responses per second.
    pub rate: f64,
    /// The requested rate, if there was one.
    pub rate_asked: Option<f64>,
    /// The latency of successful requests.
    pub latency: Latency,
    /// Failed requests by kind.
    pub errors: BTreeMap<String, u64>,
    /// How often a request was rejected as busy and repeated.
    pub busy: u64,
    /// The successful requests that have written a key.
    pub puts: u64,
    /// The successful compactions.
    pub compactions: u64,
    /// The events that the load's watches received, if it has any.
    pub watch_events: Option<u64>,
    /// CPU time of this process per request, in microseconds.
    pub client_cpu_us_per_request: f64,
    /// The resources that the servers used, if their processes are known.
    pub servers: Option<ServerReport>,
    /// CPU time of each server's [main thread](process::main_thread_cpu) per request, in
    /// microseconds, in the order of [`Options::pids`]. It is empty if the processes are unknown.
    /// More cores do not speed up one thread, so for Jangada the highest value bounds the rate.
    pub main_thread_cpu_us_per_request: Vec<f64>,
    /// Bytes written to the disk per request, if the disk is known and the system reports them.
    pub disk_bytes_per_request: Option<f64>,
    /// The same bytes for each put, and where they go; also `None` if there were no puts.
    pub disk_bytes_per_put: Option<BytesPerPut>,
}

/// The resources that all servers together used during a run.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct ServerReport {
    /// CPU time per request, in microseconds.
    pub cpu_us_per_request: f64,
    /// Memory in use at the end, in bytes.
    pub resident_bytes: u64,
    /// The highest memory usage of each server since it started, in bytes, summed.
    pub resident_peak_bytes: u64,
    /// The highest [anonymous memory](Usage::anonymous_bytes) of all servers together, in bytes. A
    /// load samples it five times a second, other runs only at their start and end.
    pub anonymous_peak_bytes: u64,
}

impl ServerReport {
    pub(crate) fn between(before: Usage, after: Usage, requests: u64) -> ServerReport {
        let requests = requests.max(1) as f64;
        ServerReport {
            cpu_us_per_request: (after.cpu.saturating_sub(before.cpu)).as_secs_f64() * 1e6
                / requests,
            resident_bytes: after.resident_bytes,
            resident_peak_bytes: after.resident_peak_bytes,
            anonymous_peak_bytes: before.anonymous_bytes.max(after.anonymous_bytes),
        }
    }
}

impl Report {
    /// The number of failed requests.
    #[must_use]
    pub fn error_count(&self) -> u64 {
        self.errors.values().sum()
    }

    /// The failed requests as text: how many of each kind, the most frequent first.
    #[must_use]
    pub fn errors_text(&self) -> String {
        let mut kinds: Vec<_> = self.errors.iter().collect();
        kinds.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
        let texts: Vec<_> = kinds.iter().map(|(kind, count)| format!("{count} x {kind}")).collect();
        texts.join(", ")
    }
}

/// Generates the load and measures it, on its own runtime with one thread.
///
/// # Errors
///
/// An option is invalid, or no endpoint responds. Failed requests are part of the report.
pub fn run(options: &Options, progress: &dyn Fn(Progress)) -> Result<Report, BenchError> {
    check(options)?;
    runtime::block_on(drive(options, progress, &|| false))
}

/// Runs the benchmark on another thread until `work` returns, ignoring [`Options::stop`].
///
/// # Errors
///
/// As for [`run`].
pub fn run_during<T>(
    options: &Options,
    work: impl FnOnce() -> T,
) -> Result<(Report, T), BenchError> {
    let options = &Options { stop: Stop::Total(u64::MAX), ..options.clone() };
    check(options)?;
    let (report, result) = std::thread::scope(|scope| {
        let (working, ended) = mpsc::channel::<()>();
        let load = scope.spawn(move || {
            let stopped = || ended.try_recv() == Err(TryRecvError::Disconnected);
            runtime::block_on(drive(options, &|_| {}, &stopped))
        });
        let result = work();
        drop(working);
        (load.join().expect("a load does not panic"), result)
    });
    Ok((report?, result))
}

fn check(options: &Options) -> Result<(), BenchError> {
    let problem = if options.clients == 0 || options.connections == 0 {
        "there must be at least one client and one connection"
    } else if options.clients < options.connections {
        "more connections than clients would stay idle; lower --connections"
    } else if options.endpoints.is_empty() {
        "there is no endpoint; name one with --endpoints"
    } else if options.key_space == 0 {
        "the key space must hold at least one key"
    } else if options.stop == Stop::Total(0) {
        "there must be at least one request"
    } else if options.rate.is_some_and(|rate| !(rate > 0.0 && rate <= RATE_MAX)) {
        "the rate must be above zero and at most ten million requests a second"
    } else {
        return Ok(());
    };
    Err(BenchError::Option { problem: problem.to_owned() })
}

/// Connects, prepares what the operation needs, runs the clients and builds the report.
async fn drive(
    options: &Options,
    progress: &dyn Fn(Progress),
    stopped: &dyn Fn() -> bool,
) -> Result<Report, BenchError> {
    let mut links = Vec::new();
    for number in 0..options.connections {
        links.push(Rc::new(Link::open(&options.endpoints, &options.access, number).await?));
    }
    let mut objects = None;
    let mut background = JoinSet::new();
    if options.operation == Operation::Kubernetes {
        let started = start_kubernetes(options, links[0].channel()).await;
        let started = started.map_err(|status| unprepared(options, &status))?;
        (objects, background) = (Some(started.0), started.1);
    }
    let renews = options.operation == Operation::KeepAlive;
    let subjects = if renews { renewal::ids(options.clients as u64) } else { 0..options.key_space };
    if renews {
        let granted = renewal::grant(&links[0].channel(), subjects.clone()).await;
        granted.map_err(|status| unprepared(options, &status))?;
    }
    let disk =
        async || Written::read(options.disk.as_deref()?, &options.endpoints, &options.access).await;
    // This may take a while, so it comes before the run's time begins.
    let disk_before = disk().await;
    let run = Rc::new(Run::new(options, subjects, objects));
    if let Some(interval) = options.compact_interval {
        let (run, channel) = (Rc::clone(&run), links[0].channel());
        background.spawn_local(async move {
            compaction::run(&channel, interval, &run.compactions).await
        });
    }
    let before = process::usage_of_all(&options.pids);
    let main_threads = || -> Option<Vec<Duration>> {
        options.pids.iter().copied().map(process::main_thread_cpu).collect()
    };
    let main_threads_before = main_threads().unwrap_or_default();
    let own_before = process::usage(std::process::id()).unwrap_or_default();
    let begin = Instant::now();
    let mut clients = JoinSet::new();
    for number in 0..options.clients {
        let link = Rc::clone(&links[number % links.len()]);
        clients.spawn_local(client(Rc::clone(&run), link, options.seed + number as u64));
    }
    let anonymous_peak = wait(options, &run, &mut clients, begin, progress, stopped).await;
    while let Some(ended) = background.try_join_next() {
        run.fail_with(&ended.expect("a task does not panic"));
    }
    background.abort_all();
    let seconds = run.last_answer.get().duration_since(begin).as_secs_f64();
    let own_after = process::usage(std::process::id()).unwrap_or_default();
    let after = process::usage_of_all(&options.pids)
        .map(|after| Usage { anonymous_bytes: after.anonymous_bytes.max(anonymous_peak), ..after });
    let servers = before.zip(after);
    let main_threads = main_threads_before.into_iter().zip(main_threads().unwrap_or_default());
    let written = disk_before.zip(disk().await);
    if renews {
        // Leases that remain will expire.
        let _ = renewal::revoke(&links[0].channel(), run.subjects.clone()).await;
    }
    let latency = run.recorder.borrow().latency();
    let per_request = |cpu: Duration| cpu.as_secs_f64() * 1e6 / latency.count.max(1) as f64;
    Ok(Report {
        operation: options.operation.name(),
        clients: options.clients,
        connections: options.connections,
        value_bytes: options.value_bytes,
        key_space: run.subjects.end - run.subjects.start,
        seconds,
        rate: if seconds == 0.0 { 0.0 } else { latency.count as f64 / seconds },
        rate_asked: options.rate,
        latency,
        errors: run.errors.take(),
        busy: run.busy_count.get(),
        puts: run.puts.get(),
        compactions: run.compactions.get(),
        watch_events: run.objects.as_ref().map(|objects| objects.watch_events()),
        client_cpu_us_per_request: per_request(own_after.cpu.saturating_sub(own_before.cpu)),
        main_thread_cpu_us_per_request: main_threads
            .map(|(before, after)| per_request(after.saturating_sub(before)))
            .collect(),
        disk_bytes_per_request: written
            .as_ref()
            .map(|(before, after)| after.since(before) as f64 / latency.count.max(1) as f64),
        disk_bytes_per_put: written
            .and_then(|(before, after)| after.per_put(&before, run.puts.get())),
        servers: servers.map(|(before, after)| ServerReport::between(before, after, latency.count)),
    })
}

/// Creates the objects, and starts the tasks next to the clients. Each ends only with an error.
async fn start_kubernetes(
    options: &Options,
    channel: Channel,
) -> Result<(Rc<Objects>, JoinSet<Status>), Status> {
    let objects = Objects::prepare(&channel, options.key_space).await?;
    let mut tasks = JoinSet::new();
    for endpoint in &options.endpoints {
        let stream = kubernetes::open_watch(endpoint, &options.access).await?;
        let objects = Rc::clone(&objects);
        tasks.spawn_local(async move { objects.watch(stream).await });
    }
    // A list would delay the other responses on a shared connection.
    let channel = Channel::open(&options.endpoints[0], &options.access).await;
    let (shared, channel) = (Rc::clone(&objects), channel.map_err(Status::unavailable)?);
    tasks.spawn_local(async move { shared.list(&channel).await });
    Ok((objects, tasks))
}

fn unprepared(options: &Options, status: &Status) -> BenchError {
    BenchError::Unreachable {
        endpoint: options.endpoints[0].clone(),
        problem: status.message().to_owned(),
    }
}

/// Waits for the clients and reports progress, or aborts them if the servers stall. Returns the
/// highest anonymous memory of the servers meanwhile, in bytes.
async fn wait(
    options: &Options,
    run: &Run,
    clients: &mut JoinSet<()>,
    begin: Instant,
    progress: &dyn Fn(Progress),
    stopped: &dyn Fn() -> bool,
) -> u64 {
    let mut anonymous_peak = 0;
    let mut done_before = 0;
    let mut alive = Instant::now();
    loop {
        match tokio::time::timeout(TICK, clients.join_next()).await {
            Ok(None) => break,
            Ok(Some(_)) if !clients.is_empty() => continue,
            Ok(Some(_)) => break,
            Err(_) => {}
        }
        if stopped() {
            run.end.get_or_init(Instant::now);
        }
        let usage = process::usage_of_all(&options.pids).unwrap_or_default();
        anonymous_peak = usage.anonymous_bytes.max(anonymous_peak);
        let answered = run.answered.get();
        let errors = run.failed.get();
        progress(Progress { done: answered + errors, errors, elapsed: begin.elapsed() });
        if answered != done_before {
            done_before = answered;
            alive = Instant::now();
        }
        if alive.elapsed() >= options.stall {
            let stuck = clients.len() as u64;
            clients.abort_all();
            for _ in 0..stuck {
                run.fail(format!("no answer within {:?}", options.stall));
            }
            break;
        }
    }
    let errors = run.failed.get();
    progress(Progress { done: run.answered.get() + errors, errors, elapsed: begin.elapsed() });
    anonymous_peak
}

/// The state that the clients share. They all run on one thread, so nothing is locked.
struct Run {
    operation: Operation,
    begun: Cell<u64>,
    total: u64,
    end: OnceCell<Instant>,
    schedule: Option<OpenLoop>,
    /// The numbers of the keys, or of the leases, that requests use.
    subjects: Range<u64>,
    key_order: KeyOrder,
    value: Bytes,
    objects: Option<Rc<Objects>>,
    busy: Busy,
    busy_count: Cell<u64>,
    answered: Cell<u64>,
    puts: Cell<u64>,
    compactions: Cell<u64>,
    failed: Cell<u64>,
    last_answer: Cell<Instant>,
    recorder: RefCell<Recorder>,
    errors: RefCell<BTreeMap<String, u64>>,
}

impl Run {
    fn new(options: &Options, subjects: Range<u64>, objects: Option<Rc<Objects>>) -> Run {
        let mut random = fastrand::Rng::with_seed(options.seed);
        let value: Vec<u8> = (0..options.value_bytes).map(|_| random.u8(..)).collect();
        let now = Instant::now();
        let (total, end) = match options.stop {
            Stop::Total(total) => (total, OnceCell::new()),
            Stop::Duration(duration) => (u64::MAX, OnceCell::from(now + duration)),
        };
        Run {
            operation: options.operation,
            begun: Cell::new(0),
            total,
            end,
            schedule: options.rate.map(OpenLoop::start),
            subjects,
            key_order: options.key_order,
            value: Bytes::from(value),
            objects,
            busy: options.busy,
            busy_count: Cell::new(0),
            answered: Cell::new(0),
            puts: Cell::new(0),
            compactions: Cell::new(0),
            failed: Cell::new(0),
            last_answer: Cell::new(now),
            recorder: RefCell::new(Recorder::default()),
            errors: RefCell::new(BTreeMap::new()),
        }
    }

    /// Waits until the next request is due. Returns its number and the time from which its latency
    /// counts; `None` if no more may begin.
    async fn begin(&self) -> Option<(u64, Instant)> {
        if let Some(schedule) = &self.schedule
            && !schedule.wait().await
        {
            return None;
        }
        let (number, now) = (self.begun.get(), Instant::now());
        let begin = self.schedule.as_ref().map_or(now, |schedule| schedule.due(number));
        if number >= self.total || self.end.get().is_some_and(|end| *end <= begin) {
            if let Some(schedule) = &self.schedule {
                schedule.end();
            }
            return None;
        }
        self.begun.set(number + 1);
        Some((number, begin))
    }

    fn answer(&self, effect: Effect, begin: Instant, end: Instant) {
        self.puts.set(self.puts.get() + u64::from(effect == Effect::Put));
        self.answered.set(self.answered.get() + 1);
        self.last_answer.set(end);
        self.recorder.borrow_mut().record(end - begin);
    }

    /// Whether a request with this status must be repeated; counts it.
    fn should_retry(&self, status: &Status) -> bool {
        let again = self.busy == Busy::Retried && status.message() == TOO_MANY_REQUESTS;
        self.busy_count.set(self.busy_count.get() + u64::from(again));
        again
    }

    fn fail_with(&self, status: &Status) {
        self.fail(format!("{:?}: {}", status.code(), status.message()));
    }

    fn fail(&self, kind: String) {
        self.failed.set(self.failed.get() + 1);
        let mut errors = self.errors.borrow_mut();
        let kind = if errors.len() < ERROR_KINDS_MAX || errors.contains_key(&kind) {
            kind
        } else {
            "other".to_owned()
        };
        *errors.entry(kind).or_default() += 1;
    }
}

/// A connection that many clients share. It is opened again if it breaks.
struct Link {
    endpoints: Vec<String>,
    access: Access,
    number: usize,
    current: RefCell<Channel>,
    reopening: tokio::sync::Mutex<()>,
}

impl Link {
    /// Connects to the endpoint that `number` selects or, failing that, to the next that answers.
    async fn open(
        endpoints: &[String],
        access: &Access,
        number: usize,
    ) -> Result<Link, BenchError> {
        let current = open_any(endpoints, access, number).await?;
        Ok(Link {
            endpoints: endpoints.to_vec(),
            access: access.clone(),
            number,
            current: RefCell::new(current),
            reopening: tokio::sync::Mutex::new(()),
        })
    }

    fn channel(&self) -> Channel {
        self.current.borrow().clone()
    }

    /// Replaces a closed connection. The first client to get here does that for all.
    async fn reopen(&self) {
        let _guard = self.reopening.lock().await;
        if !self.current.borrow().is_closed() {
            return;
        }
        tokio::time::sleep(RECONNECT_PAUSE).await;
        if let Ok(current) = open_any(&self.endpoints, &self.access, self.number).await {
            self.current.replace(current);
        }
    }
}

async fn open_any(
    endpoints: &[String],
    access: &Access,
    number: usize,
) -> Result<Channel, BenchError> {
    let mut failure = BenchError::NoLeader;
    for offset in 0..endpoints.len() {
        let endpoint = &endpoints[(number + offset) % endpoints.len()];
        match Channel::open(endpoint, access).await {
            Ok(current) => return Ok(current),
            Err(problem) => {
                failure = BenchError::Unreachable { endpoint: endpoint.clone(), problem };
            }
        }
    }
    Err(failure)
}

/// Runs one client, which sends one request at a time until the run ends.
async fn client(run: Rc<Run>, link: Rc<Link>, seed: u64) {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut channel = link.channel();
    while let Some((number, begin)) = run.begin().await {
        let Range { start, end } = run.subjects;
        let subject = start + run.key_order.pick(number, end - start, &mut random);
        let answer = loop {
            let answer = match &run.objects {
                Some(objects) => objects.request(&channel, subject, &mut random).await,
                None => run.operation.request(&channel, subject, &run.value, &mut random).await,
            };
            match answer {
                Err(status) if run.should_retry(&status) => tokio::time::sleep(BUSY_PAUSE).await,
                answer => break answer,
            }
        };
        match answer {
            Ok(effect) => run.answer(effect, begin, Instant::now()),
            Err(status) => {
                run.fail_with(&status);
                link.reopen().await;
                channel = link.channel();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options() -> Options {
        Options {
            endpoints: vec!["127.0.0.1:1".to_owned()],
            access: Access::default(),
            operation: Operation::Put,
            clients: 2,
            connections: 1,
            stop: Stop::Total(10),
            rate: None,
            key_space: 100,
            key_order: KeyOrder::Sequential,
            value_bytes: 16,
            compact_interval: None,
            busy: Busy::Fails,
            stall: Duration::from_secs(1),
            pids: Vec::new(),
            disk: None,
            seed: 1,
        }
    }

    #[test]
    fn invalid_options_are_refused() {
        let check = |change: fn(&mut Options), expect: &str| {
            let mut options = options();
            change(&mut options);
            let error = run(&options, &|_| {}).expect_err("the options are bad").to_string();
            assert!(error.contains(expect), "{error}");
        };
        check(|o| o.clients = 0, "at least one client");
        check(|o| o.connections = 3, "would stay idle");
        check(|o| o.endpoints.clear(), "there is no endpoint");
        check(|o| o.key_space = 0, "at least one key");
        check(|o| o.stop = Stop::Total(0), "at least one request");
        check(|o| o.rate = Some(0.0), "the rate must");
        check(|o| o.endpoints = vec!["https://a:1".to_owned()], "TLS");
        check(|_| {}, "no endpoint responds");
    }

    #[test]
    fn no_more_requests_begin_than_were_asked_for() {
        let begun = |stop| {
            let run = Run::new(&Options { stop, ..options() }, 0..100, None);
            crate::runtime::block_on(async {
                let mut begun = 0;
                while run.begin().await.is_some() {
                    begun += 1;
                }
                begun
            })
        };
        assert_eq!(begun(Stop::Total(10)), 10, "load invariant 2");
        assert_eq!(begun(Stop::Duration(Duration::ZERO)), 0);
    }

    #[test]
    fn errors_are_counted_by_kind_up_to_a_limit() {
        let run = Run::new(&options(), 0..100, None);
        for number in 0..2 * ERROR_KINDS_MAX {
            run.fail(format!("kind {number}"));
        }
        let errors = run.errors.take();
        assert_eq!(errors.values().sum::<u64>(), 2 * ERROR_KINDS_MAX as u64);
        assert_eq!(errors["other"], ERROR_KINDS_MAX as u64);
    }

    #[test]
    fn busy_responses_are_retried_only_if_configured() {
        let status = |text: &str| Status::unknown(text);
        for (busy, text, again) in [
            (Busy::Retried, TOO_MANY_REQUESTS, true),
            (Busy::Retried, "etcdserver: request timed out", false),
            (Busy::Fails, TOO_MANY_REQUESTS, false),
        ] {
            let run = Run::new(&Options { busy, ..options() }, 0..100, None);
            assert_eq!(run.should_retry(&status(text)), again, "{busy:?}: {text}");
            assert_eq!(run.busy_count.get(), u64::from(again));
        }
    }
}
