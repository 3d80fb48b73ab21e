//! What the typed layer costs: the same counters with serde's commands, and with bytes by hand.
//!
//! ```text
//! cargo bench-lab --bench layers -- [--clients 1024] [--dir DIRECTORY]
//! ```
//!
//! Three members run in this process, each with its state machine on a worker. They keep their logs
//! in memory, or on disk with TCP between them. Each client proposes one command at a time to the
//! leader. The subject `typed read` makes linearizable reads instead.

use std::future::Future;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use jangada::raw::{self, ApplyResult, Entry};
use jangada::{Context, Handle, IntoReplica, NodeId, StateMachine};
use jangada_bench::measure::{Arguments, Metric, Subject, Suite, cpu};
use jangada_entry::EntryBuilder;
use serde::{Deserialize, Serialize};

const MEMBERS: u64 = 3;
const LEADER: NodeId = NodeId(1);
const COUNTERS: usize = 32;
const CLIENT_THREADS: usize = 2;

/// Commands per second through the byte layer and through the typed layer.
#[derive(Parser)]
struct Options {
    /// How many clients propose at once
    #[arg(long, default_value_t = 1024)]
    clients: usize,
    /// Where the logs of the networked members are: on the disk to measure
    #[arg(long, default_value = env!("CARGO_TARGET_TMPDIR"))]
    dir: PathBuf,
    #[command(flatten)]
    arguments: Arguments,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counters([u64; COUNTERS]);

impl Counters {
    fn add(&mut self, counter: u8, amount: u64) -> u64 {
        let value = &mut self.0[usize::from(counter)];
        *value += amount;
        *value
    }
}

#[derive(Serialize, Deserialize)]
enum Command {
    Add { counter: u8, amount: u64 },
}

impl StateMachine for Counters {
    type Command = Command;
    type Reply = u64;

    fn apply(&mut self, Command::Add { counter, amount }: Command, _: &Context) -> u64 {
        self.add(counter, amount)
    }
}

/// The same counters in the byte layer. A command is the counter's number and the amount.
#[derive(Default)]
struct ByteCounters(Counters);

impl raw::StateMachine for ByteCounters {
    type Reply = u64;

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<u64>>) {
        results.extend(commands.iter().map(|command| {
            let (counter, amount) = command.payload().split_first().expect("nine bytes");
            let amount = u64::from_le_bytes(amount.try_into().expect("nine bytes"));
            let reply = self.0.add(*counter, amount);
            ApplyResult { reply, digest: reply }
        }));
    }

    // The typed layer has snapshots, so this one needs them too, or its log would only grow.

    fn snapshots(&self) -> raw::SnapshotSupport {
        raw::SnapshotSupport::Whole
    }

    fn view(&self) -> raw::SnapshotView {
        jangada::Snapshot::view(&self.0)
    }

    fn load(&mut self, input: &mut dyn std::io::Read) -> Result<(), raw::SnapshotError> {
        Ok(jangada::Snapshot::load(&mut self.0, input)?)
    }
}

/// A client of either layer.
trait Client: Clone + Send + 'static {
    /// Adds to a counter or reads it, and returns its value.
    fn request(&self, counter: u8) -> impl Future<Output = Option<u64>> + Send;
}

impl Client for raw::Handle<ByteCounters> {
    async fn request(&self, counter: u8) -> Option<u64> {
        let mut entry = EntryBuilder::buffer(9);
        entry.extend_from_slice(&[counter]);
        entry.extend_from_slice(&1_u64.to_le_bytes());
        self.propose_buffer(entry, 1).await.ok()
    }
}

impl Client for Handle<Counters> {
    async fn request(&self, counter: u8) -> Option<u64> {
        self.propose(Command::Add { counter, amount: 1 }).await.ok()
    }
}

#[derive(Clone)]
struct Reader(Handle<Counters>);

impl Client for Reader {
    async fn request(&self, counter: u8) -> Option<u64> {
        self.0.read(move |counters| counters.0[usize::from(counter)]).await.ok()
    }
}

fn main() {
    let Options { clients, dir, arguments } = Options::parse();
    std::fs::create_dir_all(&dir).expect("a folder for the logs");
    let mut suite = Suite::new("layers", &arguments);
    let replica = || Counters::default().into_replica().expect("the default limits are valid");
    for (scenario, logs) in [("in process", None), ("networked, logs on disk", Some(&*dir))] {
        let subjects = vec![
            Subject::new("bytes", move |time| {
                with_cluster(logs, ByteCounters::default, |leader| drive(leader, clients, time))
            }),
            Subject::new("typed", move |time| {
                with_cluster(logs, replica, |leader| drive(Handle::from(leader), clients, time))
            }),
            Subject::new("typed read", move |time| {
                with_cluster(logs, replica, |leader| drive(Reader(leader.into()), clients, time))
            }),
        ];
        suite.scenario(&format!("{scenario}, {clients} clients"), subjects);
    }
    suite.finish();
}

/// Starts a cluster, which is networked if there is a folder for `logs`, and measures its leader.
fn with_cluster<M: raw::StateMachine>(
    logs: Option<&Path>,
    machine: impl Fn() -> M,
    measure: impl FnOnce(raw::Handle<M>) -> Vec<Metric>,
) -> Vec<Metric> {
    let lead_and_measure = |first: &raw::Handle<M>| {
        while first.transfer_leadership(Some(LEADER)).wait().is_err() {
            std::thread::sleep(Duration::from_millis(10));
        }
        measure(first.clone())
    };
    let Some(logs) = logs else {
        let cluster = raw::LocalCluster::start(MEMBERS, raw::Options::default(), |_| machine());
        return lead_and_measure(&cluster.expect("empty members start").handles()[0]);
    };
    let folder = tempfile::tempdir_in(logs).expect("a folder for the logs");
    let listeners: Vec<_> =
        (1..=MEMBERS).map(|id| (id, TcpListener::bind("127.0.0.1:0").expect("a port"))).collect();
    let members: Vec<_> = (listeners.into_iter())
        .map(|(id, listener)| (NodeId(id), listener.local_addr().expect("bound").to_string()))
        .collect();
    let start = |(id, _): &(NodeId, String)| {
        let config = raw::Config::new(*id, members.clone(), folder.path().join(id.to_string()));
        raw::Node::start(config, machine()).wait().expect("the member starts")
    };
    let nodes: Vec<_> = members.iter().map(start).collect();
    lead_and_measure(nodes[0].handle())
}

/// Runs the clients, and counts the commands that they complete in `time`, after a warm-up.
fn drive(client: impl Client, clients: usize, time: Duration) -> Vec<Metric> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(CLIENT_THREADS).build().expect("threads for the clients");
    let is_over = Arc::new(AtomicBool::new(false));
    let start = |number: usize| {
        let (client, is_over) = (client.clone(), is_over.clone());
        let completed = Arc::new(AtomicU64::new(0));
        let count = completed.clone();
        let task = runtime.spawn(async move {
            while !is_over.load(Ordering::Relaxed) {
                client.request((number % COUNTERS) as u8).await.expect("the leader stays");
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        (task, completed)
    };
    let (tasks, counts): (Vec<_>, Vec<_>) = (0..clients).map(start).unzip();
    let completed = || counts.iter().map(|count| count.load(Ordering::Relaxed)).sum::<u64>();

    std::thread::sleep(time / 4);
    let (began, cpu_before, completed_before) = (Instant::now(), cpu::process(), completed());
    std::thread::sleep(time);
    let commands = (completed() - completed_before) as f64;
    let (elapsed, used) = (began.elapsed(), cpu::process() - cpu_before);
    is_over.store(true, Ordering::Relaxed);
    for task in tasks {
        runtime.block_on(task).expect("no client panics");
    }
    vec![
        Metric::new("commands", "/s", commands / elapsed.as_secs_f64()),
        Metric::new("CPU", "us/command", used.as_secs_f64() * 1e6 / commands),
    ]
}
