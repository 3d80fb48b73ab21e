//! Loads that keep a fixed number of requests in flight, on connections to all members.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::client::{NODES_PER_PARENT, NodePath, Operation, Request};
use super::ensemble::{Ensemble, MEMBERS};
use crate::error::BenchError;
use crate::latency::{Latency, Recorder};

/// The connections of a load. Each member has two, so it does not matter which member leads.
const CONNECTIONS: usize = 2 * MEMBERS;
/// The requests in flight while nodes are created: ZooKeeper's default `globalOutstandingLimit`.
const CREATES_IN_FLIGHT: usize = 1000;

/// What a load has measured, from its first request to its last reply.
pub(super) struct Report {
    pub(super) latency: Latency,
    pub(super) elapsed: Duration,
    /// The user and system time of all members together.
    pub(super) cpu: Duration,
}

/// Sends requests for random ones of the first `nodes` nodes, for the time `window`.
pub(super) async fn timed(
    ensemble: &Ensemble<'_>,
    operation: Operation,
    in_flight: usize,
    nodes: u64,
    window: Duration,
) -> Result<Report, BenchError> {
    let mut random = fastrand::Rng::with_seed(0);
    run(ensemble, in_flight, move |elapsed| {
        let path = NodePath::Node(random.u64(..nodes));
        (elapsed < window).then_some(Request { operation, path })
    })
    .await
}

/// Creates the parents that this many nodes need.
pub(super) async fn create_parents(ensemble: &Ensemble<'_>, nodes: u64) -> Result<(), BenchError> {
    create(ensemble, (0..nodes.div_ceil(NODES_PER_PARENT)).map(NodePath::Parent)).await
}

pub(super) async fn create_nodes(
    ensemble: &Ensemble<'_>,
    nodes: Range<u64>,
) -> Result<(), BenchError> {
    create(ensemble, nodes.map(NodePath::Node)).await
}

async fn create(
    ensemble: &Ensemble<'_>,
    paths: impl Iterator<Item = NodePath> + 'static,
) -> Result<(), BenchError> {
    let mut requests = paths.map(|path| Request { operation: Operation::Create, path });
    run(ensemble, CREATES_IN_FLIGHT, move |_| requests.next()).await.map(drop)
}

/// Sends the requests of `next`, which receives the time since the first one. Fails as soon as one
/// request does.
async fn run(
    ensemble: &Ensemble<'_>,
    in_flight: usize,
    next: impl FnMut(Duration) -> Option<Request> + 'static,
) -> Result<Report, BenchError> {
    let mut connections = Vec::new();
    for place in 0..CONNECTIONS {
        connections.push(ensemble.connect(place % MEMBERS).await?);
    }
    let next = Rc::new(RefCell::new(next));
    let recorder = Rc::new(RefCell::new(Recorder::default()));
    let cpu_before = ensemble.cpu()?;
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for (place, mut connection) in connections.into_iter().enumerate() {
        let share = in_flight / CONNECTIONS + usize::from(place < in_flight % CONNECTIONS);
        let (next, recorder) = (Rc::clone(&next), Rc::clone(&recorder));
        tasks.spawn_local(async move {
            let next = |now| next.borrow_mut()(now - began);
            connection.pipeline(share, next, |time| recorder.borrow_mut().record(time)).await
        });
    }
    while let Some(ended) = tasks.join_next().await {
        ended.expect("the tasks do not panic").map_err(|error| ensemble.failed(error))?;
    }
    let elapsed = began.elapsed();
    let cpu = ensemble.cpu()? - cpu_before;
    let latency = recorder.borrow().latency();
    Ok(Report { latency, elapsed, cpu })
}
