//! Compares replication libraries, with three in-memory nodes in one process.
//!
//! ```text
//! cargo run --release --manifest-path lab/bench/library/Cargo.toml -- [--runs N] [--only TEXT]
//! ```
//!
//! Each library is used as documented, without serialization or log compaction. All share the same
//! state machine, clients, allocator and runtime.

mod clients;
mod peers;
mod stock;
mod store;

use std::future::Future;
use std::time::Duration;

use clap::Parser;
use jangada::raw::Placement;
use jangada_bench::measure::{Arguments, Metric, Subject, Suite};
use mimalloc::MiMalloc;

use clients::{Cluster, drive};
use peers::{
    baseline::Baseline, jangada::Jangada, omnipaxos::OmniPaxos, openraft::OpenRaft, raft_rs::RaftRs,
};

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

pub const MEMBERS: u64 = 3;
const WORKERS: usize = 2;

/// Three nodes in memory: puts per second, and what they cost.
#[derive(Parser)]
struct Options {
    /// How many clients put at the same time
    #[arg(long, value_delimiter = ',', default_values_t = [1, 64, 256, 1024, 4096])]
    proposers: Vec<usize>,
    /// Only the subject of this name, or else those whose name contains it
    #[arg(long)]
    subject: Option<String>,
    #[command(flatten)]
    arguments: Arguments,
}

fn main() {
    let Options { proposers, subject, arguments } = Options::parse();
    let mut suite = Suite::new("library", &arguments);
    for proposers in proposers {
        let mut subjects = vec![
            Subject::new("jangada, as a task", move |time| {
                run(Jangada::as_task(Placement::Inline), proposers, time)
            }),
            Subject::new("jangada, own thread", move |time| {
                run(Jangada::on_thread(Placement::Inline), proposers, time)
            }),
            Subject::new("jangada, as a task, workers", move |time| {
                run(Jangada::as_task(Placement::Worker), proposers, time)
            }),
            Subject::new("jangada, own thread, workers", move |time| {
                run(Jangada::on_thread(Placement::Worker), proposers, time)
            }),
            Subject::new("openraft 0.10", move |time| run(OpenRaft::start(), proposers, time)),
            Subject::new("raft-rs 0.7", move |time| run(RaftRs::start(), proposers, time)),
            Subject::new("omnipaxos 0.2", move |time| run(OmniPaxos::start(), proposers, time)),
            Subject::new("baseline: one task", move |time| run(Baseline::start(), proposers, time)),
        ];
        if let Some(wanted) = &subject {
            let is_whole = subjects.iter().any(|subject| subject.name() == wanted);
            subjects.retain(|subject| {
                subject.name() == wanted || !is_whole && subject.name().contains(wanted)
            });
        }
        suite.scenario(&format!("{proposers} proposers"), subjects);
    }
    suite.finish();
}

fn run<C: Cluster>(
    start: impl Future<Output = C>,
    proposers: usize,
    time: Duration,
) -> Vec<Metric> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKERS)
        .enable_time()
        .build()
        .expect("the machine can start threads");
    let results = runtime.block_on(async move {
        let cluster = start.await;
        drive(cluster, proposers, time).await
    });
    runtime.shutdown_timeout(Duration::from_secs(5));
    results
}
