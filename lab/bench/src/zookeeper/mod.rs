//! Three members of ZooKeeper, or of Jangada's ZooKeeper front, under the same loads.
//!
//! Both programs read the same `zoo.cfg` and speak the same protocol, so one piece of code measures
//! either. It has a client of its own, because a usual client would take a large part of the cores
//! that it shares with the members.

pub(crate) mod client;
pub(crate) mod ensemble;
mod load;

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use crate::cluster::Workspace;
use crate::error::BenchError;
use crate::runtime::block_on;
use client::{ClientError, Connection, NodePath, Operation, Request};
use ensemble::Ensemble;

/// The most nodes that the timed loads read and write. The others are created afterwards, so that
/// the rates do not depend on `--nodes`.
const LOAD_NODES_MAX: u64 = 20_000;
/// The pause before a client tries a member again. ZooKeeper logs each connection that it refuses,
/// so more frequent attempts would slow its recovery.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
const MB: f64 = 1e6;

/// The timed loads, in the order in which they run.
const PHASES: [Phase; 4] = [
    Phase {
        operation: Operation::SetData,
        in_flight: 64,
        rate: "setData, 64 in flight, /s",
        cpu: "setData, 64 in flight, CPU us",
        p99: Some("setData, 64 in flight, p99 ms"),
    },
    Phase {
        operation: Operation::SetData,
        in_flight: 1000,
        rate: "setData, 1000 in flight, /s",
        cpu: "setData, 1000 in flight, CPU us",
        p99: Some("setData, 1000 in flight, p99 ms"),
    },
    Phase {
        operation: Operation::GetData,
        in_flight: 64,
        rate: "getData, 64 in flight, /s",
        cpu: "getData, 64 in flight, CPU us",
        p99: None,
    },
    Phase {
        operation: Operation::GetData,
        in_flight: 1000,
        rate: "getData, 1000 in flight, /s",
        cpu: "getData, 1000 in flight, CPU us",
        p99: None,
    },
];

/// The figures of one run, each with its name and unit.
type Figures = Vec<(&'static str, f64)>;

/// A timed load, and the names of its figures.
struct Phase {
    operation: Operation,
    in_flight: usize,
    rate: &'static str,
    cpu: &'static str,
    p99: Option<&'static str>,
}

/// What runs the members.
#[derive(Clone, Copy)]
pub(crate) enum Program<'a> {
    /// This program, as `jangada zookeeper`.
    Jangada,
    /// A `zkServer.sh`. It must replace itself with the JVM, as ZooKeeper's does, because only the
    /// started process is measured and killed.
    ZooKeeper(&'a Path),
}

/// The settings of one run.
pub(crate) struct Settings {
    /// The size of the tree for the memory and the restart, not counting the nodes' parents.
    pub(crate) nodes: u64,
    /// How long each load is measured.
    pub(crate) window: Duration,
    /// How long all loads together run before the first is measured.
    pub(crate) warm_up: Duration,
    /// The time limit of a start, of an election, and of each wait for a reply.
    pub(crate) patience: Duration,
    /// The first of nine consecutive ports.
    pub(crate) base_port: u16,
}

/// Starts an ensemble in a new folder within `parent`, and measures all figures on it.
pub(crate) fn measure(
    program: Program<'_>,
    settings: &Settings,
    parent: &Path,
) -> Result<Figures, BenchError> {
    let folder = Workspace::make(parent)?;
    let mut ensemble = Ensemble::start(program, settings, &folder.path)?;
    block_on(async {
        ensemble.leader().await?;
        let empty_bytes = ensemble.largest(|usage| usage.resident_bytes)?;

        let load_nodes = settings.nodes.min(LOAD_NODES_MAX);
        load::create_parents(&ensemble, settings.nodes).await?;
        load::create_nodes(&ensemble, 0..load_nodes).await?;
        let mut figures = timed_loads(&ensemble, settings, load_nodes).await?;
        // The kernel frees a killed process's memory before it closes the sockets. With the whole
        // tree, that delay would count as part of the election.
        let failover = failover(&mut ensemble).await?;

        tell!("  creating {} nodes", settings.nodes);
        load::create_nodes(&ensemble, load_nodes..settings.nodes).await?;
        let full_bytes = ensemble.largest(|usage| usage.resident_bytes)?;
        let peak_bytes = ensemble.largest(|usage| usage.resident_peak_bytes)?;
        figures.extend([
            ("memory when empty, MB", empty_bytes as f64 / MB),
            ("memory with all nodes, MB", full_bytes as f64 / MB),
            ("memory at its peak, MB", peak_bytes as f64 / MB),
        ]);
        figures.extend(restart(&mut ensemble, settings.nodes - 1).await?);
        figures.extend(failover);
        Ok(figures)
    })
}

async fn timed_loads(
    ensemble: &Ensemble<'_>,
    settings: &Settings,
    nodes: u64,
) -> Result<Figures, BenchError> {
    tell!("  warming up");
    for phase in &PHASES {
        let share = settings.warm_up / PHASES.len() as u32;
        load::timed(ensemble, phase.operation, phase.in_flight, nodes, share).await?;
    }
    tell!("  measuring setData and getData");
    let mut figures = Vec::new();
    for phase in &PHASES {
        let report =
            load::timed(ensemble, phase.operation, phase.in_flight, nodes, settings.window).await?;
        let requests = report.latency.count.max(1) as f64;
        figures.push((phase.rate, requests / report.elapsed.as_secs_f64()));
        figures.push((phase.cpu, report.cpu.as_secs_f64() * 1e6 / requests));
        figures.extend(phase.p99.map(|name| (name, report.latency.p99_us as f64 / 1e3)));
    }
    Ok(figures)
}

/// Kills the leader, and at once writes on a connection to each follower. Afterwards it starts the
/// killed member again.
async fn failover(ensemble: &mut Ensemble<'_>) -> Result<Figures, BenchError> {
    tell!("  killing the leader");
    let leader = ensemble.leader().await?;
    let [one, other] = ensemble.followers(leader);
    let (one, other) = (ensemble.connect(one).await?, ensemble.connect(other).await?);
    let dropped = Cell::new(0_u32);
    let killed_at = Instant::now();
    ensemble.kill(leader);
    let writes =
        async { tokio::try_join!(write_again(one, &dropped), write_again(other, &dropped)) };
    let (one_at, other_at) = timeout(ensemble.patience, writes)
        .await
        .map_err(|_| ensemble.failed("no write succeeds after the leader was killed"))?
        .map_err(|error| ensemble.failed(error))?;
    ensemble.restart(leader)?;
    ensemble.leader().await?;
    Ok(vec![
        ("leader killed, dropped of 2 connections", f64::from(dropped.get())),
        ("leader killed, writes resume, ms", milliseconds(one_at.max(other_at) - killed_at)),
    ])
}

/// Repeats a write until it succeeds, and returns when that was. If the member drops the
/// connection, this counts it once and resumes the session there. The caller limits the time.
async fn write_again(
    mut connection: Connection,
    dropped: &Cell<u32>,
) -> Result<Instant, ClientError> {
    let write = Request { operation: Operation::SetData, path: NodePath::Node(0) };
    let mut result = connection.call(write).await;
    if matches!(result, Err(ClientError::Disconnected(_))) {
        dropped.set(dropped.get() + 1);
    }
    while let Err(ClientError::Disconnected(_)) = result {
        sleep(RETRY_PAUSE).await;
        result = async { connection.resume().await?.call(write).await }.await;
    }
    result.map(|()| Instant::now())
}

/// Kills a follower, and measures its start until it serves this node to a new session.
async fn restart(ensemble: &mut Ensemble<'_>, last_node: u64) -> Result<Figures, BenchError> {
    tell!("  restarting a follower");
    let [follower, _] = ensemble.followers(ensemble.leader().await?);
    let started_at = ensemble.restart(follower)?;
    let read = Request { operation: Operation::GetData, path: NodePath::Node(last_node) };
    let served = async {
        loop {
            ensemble.check_running()?;
            let opened = Connection::open(ensemble.address(follower), ensemble.patience);
            match async { opened.await?.call(read).await }.await {
                Ok(()) => return Ok(()),
                Err(ClientError::Disconnected(_) | ClientError::Code(client::NO_NODE)) => {}
                Err(error) => return Err(ensemble.failed(error)),
            }
            sleep(RETRY_PAUSE).await;
        }
    };
    timeout(ensemble.patience, served)
        .await
        .map_err(|_| ensemble.failed("the restarted member does not serve the last node"))??;
    Ok(vec![
        ("restart, ms", milliseconds(started_at.elapsed())),
        ("restart, CPU ms", milliseconds(ensemble.usage(follower)?.cpu)),
    ])
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
