//! How a five-second query or command on the leader affects three networked members.
//!
//! ```text
//! cargo bench-lab --bench slow_machine -- --runs 3
//! ```
//!
//! The baselines are the time before the slow call, and an inline state machine. The slow call
//! sleeps, so the results show blocking and not CPU contention.

use std::net::TcpListener;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::Parser;
use jangada::raw::{ApplyResult, Config, Entry, Handle, Node, Placement, StateMachine};
use jangada::{NodeId, ReadLevel, ReaderKind};
use jangada_bench::measure::{Arguments, Metric, Subject, Suite};

const SLOW: Duration = Duration::from_secs(5);
const SLOW_COMMAND: &[u8] = b"slow";
const LEADER: NodeId = NodeId(1);
const CLIENTS: usize = 4;

/// Leader changes, gaps between heartbeats and write latency while the leader's state machine is
/// busy for five seconds.
#[derive(Parser)]
struct Options {
    #[command(flatten)]
    arguments: Arguments,
}

#[derive(Clone, Copy)]
enum SlowCall {
    Query,
    QueryOnReader,
    Apply,
}

struct Counter {
    id: NodeId,
    placement: Placement,
    count: u64,
}

impl StateMachine for Counter {
    type Reply = u64;

    fn placement(&self) -> Placement {
        self.placement
    }

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<u64>>) {
        for command in commands {
            if self.id == LEADER && command.payload() == SLOW_COMMAND {
                sleep(SLOW);
            }
            self.count += 1;
            results.push(ApplyResult { reply: self.count, digest: self.count });
        }
    }
}

fn main() {
    use {Placement::*, SlowCall::*};
    let Options { arguments } = Options::parse();
    let mut suite = Suite::new("slow_machine", &arguments);
    for (name, clients_at) in [("the leader", 0), ("a follower", 1)] {
        let subject = |name, placement, call| {
            Subject::new(name, move |before| run(placement, call, clients_at, before))
        };
        let queries = vec![
            subject("worker, on a reader", Worker, QueryOnReader),
            subject("worker", Worker, Query),
            subject("baseline: inline", Inline, Query),
        ];
        suite.scenario(&format!("query, clients of {name}"), queries);
        let commands =
            vec![subject("worker", Worker, Apply), subject("baseline: inline", Inline, Apply)];
        suite.scenario(&format!("apply, clients of {name}"), commands);
    }
    suite.finish();
}

fn run(placement: Placement, call: SlowCall, clients_at: usize, before: Duration) -> Vec<Metric> {
    let directory = tempfile::tempdir().expect("a folder for the logs");
    let nodes = start(placement, directory.path());
    let handles: Vec<_> = nodes.iter().map(Node::handle).collect();
    while handles[0].transfer_leadership(Some(LEADER)).wait().is_err() {}
    handles.iter().for_each(|handle| handle.read_barrier().wait().expect("there is a leader"));
    let changes_before = handles[2].status().leader_changes;

    let is_over = &AtomicBool::new(false);
    let (began, writes, gap_us) = std::thread::scope(|scope| {
        let clients: Vec<_> =
            (0..CLIENTS).map(|_| scope.spawn(|| write(handles[clients_at], is_over))).collect();
        sleep(before);
        let observer = scope.spawn(|| longest_gap_us(&handles[1..], is_over));
        let began = Instant::now();
        make_slow_call(handles[0], call);
        // An inline leader is deposed, and may fail the call early.
        sleep(SLOW.saturating_sub(began.elapsed()));
        is_over.store(true, Ordering::Relaxed);
        let writes = clients.into_iter().flat_map(|client| client.join().expect("no panic"));
        (began, writes.collect::<Vec<_>>(), observer.join().expect("no panic"))
    });
    let (early, during) = writes.iter().partition::<Vec<_>, _>(|write| write.ended < began);
    let failed = writes.iter().filter(|write| write.has_failed).count();
    let changes = handles[2].status().leader_changes - changes_before;
    vec![
        Metric::new("new leaders", "count", changes as f64),
        Metric::new("longest gap", "ms", gap_us as f64 / 1e3),
        Metric::new("p99 before", "ms", p99_ms(early)),
        Metric::new("p99 during", "ms", p99_ms(during)),
        Metric::new("failed", "writes", failed as f64),
    ]
}

fn start(placement: Placement, directory: &std::path::Path) -> Vec<Node<Counter>> {
    let listeners = [1, 2, 3].map(|id| (id, TcpListener::bind("127.0.0.1:0").expect("a port")));
    let members = listeners
        .map(|(id, listener)| (NodeId(id), listener.local_addr().expect("bound").to_string()));
    let start = |(id, _): &(NodeId, String)| {
        let config = Config::new(*id, members.clone(), directory.join(id.to_string()));
        Node::start(config, Counter { id: *id, placement, count: 0 })
            .wait()
            .expect("the member starts")
    };
    members.iter().map(start).collect()
}

fn make_slow_call(leader: &Handle<Counter>, call: SlowCall) {
    match call {
        SlowCall::Query => leader.read(|_| sleep(SLOW)).wait().expect("it leads"),
        SlowCall::QueryOnReader => {
            let readers =
                leader.readers(ReaderKind::PointInTime, NonZeroUsize::MIN, |counter| counter.count);
            let readers = readers.expect("a thread");
            readers.read_at(ReadLevel::Linearizable, |_, _| sleep(SLOW)).wait().expect("it leads");
        }
        SlowCall::Apply => drop(leader.propose(SLOW_COMMAND).wait()),
    }
}

struct Write {
    ended: Instant,
    took: Duration,
    has_failed: bool,
}

fn write(handle: &Handle<Counter>, is_over: &AtomicBool) -> Vec<Write> {
    let mut writes = Vec::new();
    while !is_over.load(Ordering::Relaxed) {
        let began = Instant::now();
        let has_failed = handle.propose(b"increment").wait().is_err();
        writes.push(Write { ended: Instant::now(), took: began.elapsed(), has_failed });
    }
    writes
}

/// The longest time without leader contact, by the followers' clocks. Polling can only overestimate
/// it.
fn longest_gap_us(followers: &[&Handle<Counter>], is_over: &AtomicBool) -> u64 {
    let contact_us = |handle: &&Handle<Counter>| {
        handle.with_status(|status| status.leader_contact_us).expect("it knows a leader")
    };
    let mut last_us: Vec<u64> = followers.iter().map(contact_us).collect();
    let mut longest_us = 0;
    while !is_over.load(Ordering::Relaxed) {
        sleep(Duration::from_millis(2));
        for (last_us, now_us) in last_us.iter_mut().zip(followers.iter().map(contact_us)) {
            longest_us = longest_us.max(now_us - std::mem::replace(last_us, now_us));
        }
    }
    longest_us
}

fn p99_ms(mut writes: Vec<&Write>) -> f64 {
    writes.sort_by_key(|write| write.took);
    writes.get(writes.len() * 99 / 100).map_or(f64::NAN, |write| write.took.as_secs_f64() * 1e3)
}
