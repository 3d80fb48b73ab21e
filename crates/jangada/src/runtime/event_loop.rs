//! The first event thread, which runs the host's loop and the transport. The log, snapshots and by
//! default the state machines have other threads, so that the loop never waits for a disk.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::task::Poll;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use jangada_net::handshake::Advertised;
use jangada_net::{ConnectionClass, PeerMessage, Route, SendError, TransportEvent};
use jangada_raft::{Index, NodeId, SoftState};

use super::abort::abort_stalled;
use super::error::NodeError;
use super::event_threads::{self, Offline};
use super::log_thread;
use super::metrics::NodeMetrics;
use super::open::{Opened, OpenedHost};
use super::peer_log;
use super::snapshot_thread::{self, SnapshotJob};
use super::transport::Transport;
use crate::driver::job::Job;
use crate::handle::member_list::KnownKeys;
use crate::host::{Host, HostEvent, HostIo, Readiness};
use crate::identity::addresses::{Move, Moves, correct_list};
use crate::identity::peers::Directory;
use crate::log::requests::LogRequest;
use crate::machine::StateMachine;
use crate::machine::saved::jobs::StateJob;
use crate::member::log::metadata::Quarantine;
use crate::member::{GroupId, Peers, RecoveryReport, SnapshotWork, StopReason};
use crate::runtime::clock::Clock;
use crate::runtime::pool::Pool;

impl<M: StateMachine> Opened<M> {
    /// Runs the member until [`Handle::stop`](crate::raw::Handle::stop), or until it stops by
    /// itself. Needs a `LocalSet` on a current-thread tokio runtime with I/O and time enabled.
    ///
    /// # Errors
    /// If the operating system refuses a thread or a socket. [`NodeError::Ended`] if the member
    /// stops on its own.
    pub async fn run(self) -> Result<(), NodeError> {
        let Opened { handle, host } = self;
        let moves = Rc::new(Moves::new(host.transport.member));
        let shared = handle.shared().clone();
        let root = RootHandle {
            moves: moves.clone(),
            keys: KnownKeys::shared_with(&handle),
            has_removed: Box::new(move |peer| shared.has_removed(peer)),
            corrector: Box::pin(async move { correct_list(handle, &moves).await }),
        };
        host.run(root).await
    }
}

/// What the loop does with a handle to the root member, whose type it does not know.
struct RootHandle {
    moves: Rc<Moves>,
    keys: KnownKeys,
    has_removed: Box<dyn Fn(NodeId) -> bool>,
    /// Corrects the member list for the `moves`.
    corrector: Pin<Box<dyn Future<Output = ()>>>,
}

impl OpenedHost {
    async fn run(self, root: RootHandle) -> Result<(), NodeError> {
        let OpenedHost { first, mailbox, clock, disk, record, options, pool, metrics, .. } = self;
        let RootHandle { moves, keys, has_removed, corrector } = root;
        if self.needs_workers {
            pool.start().map_err(NodeError::System)?;
        }
        let (log, log_thread) = log_thread::start(
            self.log,
            disk.clone(),
            GroupId(self.transport.group),
            mailbox.clone(),
            self.sync_observer,
            metrics.clone(),
        )?;
        let (snapshots, snapshot_thread) =
            snapshot_thread::start(disk, record.clone(), mailbox.clone())
                .map_err(NodeError::System)?;
        let sink = {
            let moves = moves.clone();
            Rc::new(move |event| {
                peer_log::log(&event, &has_removed);
                transport_event(event, &moves, |event| mailbox.push(event));
            })
        };
        let spent_seeds = record.state().spent_seeds;
        let fresh_seeds = Some(self.transport.seeds.clone()).filter(|seeds| *seeds != spent_seeds);
        let (incarnations, boots) = (&self.peer_incarnations, &self.peer_boots);
        let transport =
            Transport::start(self.transport, self.carrier, &options, incarnations, boots, sink)
                .map_err(NodeError::System)?;
        transport.set_spent_seeds(spent_seeds);
        keys.set(transport.keys());
        let offline = Offline { log, workers: pool.workers(), snapshots: None };
        let others =
            self.others.into_iter().map(|host| event_threads::start(host, clock, offline.clone()));
        let others = others.collect::<Result<Vec<_>, _>>().map_err(NodeError::System)?;
        let corrector = tokio::task::spawn_local(corrector);
        let offline = Offline { snapshots: Some(snapshots.clone()), ..offline };
        let mut io = Network {
            transport,
            offline: offline.clone(),
            snapshots,
            directory: self.directory,
            moves,
            keys,
            fresh_seeds,
            metrics: metrics.clone(),
        };
        io.peers(first.root_peers().expect(ROOT_RUNS));
        let (patience, has_groups) =
            (Duration::from_micros(options.stall_abort_us), self.has_groups);
        // The other threads must release the directory even after a panic, so it resumes later.
        let served = catch_panic(async {
            // Moved here, so that a panic drops the state machines while it unwinds.
            let (mut host, mut offline) = (first, offline);
            let stop_reason = run_loop(&mut host, &clock, io, has_groups).await;
            corrector.abort();
            host.close(clock.now(), &mut offline);
            let time = patience.saturating_add(Duration::from_micros(options.final_save_us));
            tokio::time::timeout(time, finish_closing(host, &clock, offline, &metrics))
                .await
                .unwrap_or_else(|_| abort_stalled(patience));
            stop_reason
        })
        .await;
        let threads = Threads { events: others, snapshot: snapshot_thread, log: log_thread, pool };
        let joined = threads.join(patience).await;
        let stop_reason = served.unwrap_or_else(|panic| resume_unwind(panic));
        joined?;
        if let (Some(StopReason::ClonedDirectory { reporter, .. }), Some(boots)) =
            (stop_reason, self.boots)
        {
            // If it fails, the peers recognise the copy again.
            let _ = boots.mark_copy(&record, reporter);
        }
        stop_reason.map_or(Ok(()), |stop_reason| Err(NodeError::Ended(stop_reason)))
    }
}

const ROOT_RUNS: &str = "the first event thread has the root member until it closes";

/// The threads that must end before the host reports that it has stopped.
struct Threads {
    events: Vec<JoinHandle<()>>,
    snapshot: JoinHandle<()>,
    log: JoinHandle<()>,
    pool: Pool,
}

impl Threads {
    /// Waits for all of them, and then resumes a panic of an event thread or of the root group's
    /// state machine. Their last jobs may take long, so the waiting does not block this thread,
    /// which other tasks share.
    async fn join(self, patience: Duration) -> Result<(), NodeError> {
        let Threads { events, snapshot, log, pool } = self;
        // The event threads go first, because they give work to the log and to the workers.
        let first = tokio::task::spawn_blocking(|| {
            let stepped = events.into_iter().map(JoinHandle::join).fold(Ok(()), Result::and);
            (stepped, snapshot.join())
        });
        let first = first.await;
        let logged = tokio::task::spawn_blocking(|| log.join());
        let Ok(logged) = tokio::time::timeout(patience, logged).await else {
            abort_stalled(patience)
        };
        // The state machines' files must be closed before the caller opens them again.
        if let Ok(Err(panic)) = tokio::task::spawn_blocking(|| pool.join()).await {
            resume_unwind(panic);
        }
        match (first, logged) {
            (Ok((Err(panic), _)), _) => resume_unwind(panic),
            (Ok((Ok(()), Ok(()))), Ok(Ok(()))) => Ok(()),
            _ => {
                let panicked = "the thread for the log or for snapshots has panicked";
                Err(NodeError::System(std::io::Error::other(panicked)))
            }
        }
    }
}

/// Awaits a future, and returns its panic instead of unwinding further.
async fn catch_panic<T>(future: impl Future<Output = T>) -> std::thread::Result<T> {
    let mut future = pin!(future);
    poll_fn(|context| match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(context))) {
        Ok(poll) => poll.map(Ok),
        Err(panic) => Poll::Ready(Err(panic)),
    })
    .await
}

/// Steps the host whenever it has events or a deadline passes. Returns why the root member stopped
/// by itself, if it did. Other tasks run between iterations, so batches form under load.
async fn run_loop(
    host: &mut Host,
    clock: &Clock,
    mut io: Network,
    has_groups: bool,
) -> Option<StopReason> {
    let mut armed = clock.instant(host.next_step_us());
    let mut alarm = pin!(tokio::time::sleep_until(armed.into()));
    let mut metrics_due_us = clock.monotonic_us() + METRICS_INTERVAL_US;
    io.transport.set_accepted_term_max(host.root_raft().expect(ROOT_RUNS).accepted_term_max());
    loop {
        let readiness = poll_fn(|context| match host.poll(context.waker()) {
            Readiness::Idle => {
                // Most iterations postpone the deadline, so the alarm is only moved earlier.
                let deadline = clock.instant(host.next_step_us());
                if armed > deadline {
                    armed = deadline;
                    alarm.as_mut().reset(armed.into());
                }
                alarm.as_mut().poll(context).map(|()| Readiness::Idle)
            }
            found => Poll::Ready(found),
        })
        .await;
        if readiness == Readiness::Stopping {
            return None;
        }
        if readiness == Readiness::Idle {
            armed = clock.instant(host.next_step_us());
            alarm.as_mut().reset(armed.into());
            if Instant::now() < armed {
                continue;
            }
        }
        let now = clock.now();
        if host.step(now, &mut io) && !has_groups {
            yield_to_ready_tasks().await;
        }
        io.transport.flush();
        if let Some(keys) = io.transport.changed_keys() {
            io.keys.set(io.transport.keys());
            io.snapshots.send(SnapshotJob::SaveKeys(keys)).expect(SNAPSHOT_THREAD_LIVES);
        }
        let is_known = |_: &mut _| host.root_status().is_some_and(|status| status.knows_members());
        if let Some(seeds) = io.fresh_seeds.take_if(is_known) {
            io.transport.set_spent_seeds(seeds.clone());
            io.snapshots.send(SnapshotJob::SaveSpentSeeds(seeds)).expect(SNAPSHOT_THREAD_LIVES);
        }
        if let Some(stop_reason) = host.stop_reason() {
            match stop_reason {
                StopReason::Removed(_) => tracing::info!("{stop_reason}"),
                _ => tracing::error!("{stop_reason}"),
            }
            if let StopReason::ClonedDirectory { .. } = stop_reason {
                // Only one peer may have recognised the clone, and the others should log it too.
                io.transport.end(stop_reason.to_string());
                tokio::time::sleep(STOP_LINGER).await;
            }
            return Some(stop_reason);
        }
        io.transport.set_accepted_term_max(host.root_raft().expect(ROOT_RUNS).accepted_term_max());
        if metrics_due_us <= now.monotonic_us {
            metrics_due_us = now.monotonic_us + METRICS_INTERVAL_US;
            io.metrics.set_peers(io.transport.stats());
        }
        if has_groups {
            // Among many members, some may always have work. The sockets would then never be read,
            // unless the loop lets the runtime look for new I/O.
            tokio::task::yield_now().await;
        }
    }
}

/// Steps a closing host until its members have written their logs and states, or until the log
/// waits for space.
async fn finish_closing(mut host: Host, clock: &Clock, mut io: Offline, metrics: &NodeMetrics) {
    while !host.is_closed() && !metrics.log_blocked.load(Ordering::Relaxed) {
        let ready = poll_fn(|context| match host.poll(context.waker()) {
            Readiness::Idle => Poll::Pending,
            Readiness::Ready | Readiness::Stopping => Poll::Ready(()),
        });
        let _ = tokio::time::timeout(CLOSING_POLL, ready).await;
        host.step(clock.now(), &mut io);
    }
}

/// How often a closing host checks its deadlines, and whether the log waits for space.
const CLOSING_POLL: Duration = Duration::from_millis(1);

/// Lets the other ready tasks run. Unlike `tokio::task::yield_now`, this does not look for new I/O.
async fn yield_to_ready_tasks() {
    let mut waits = true;
    poll_fn(|context| match std::mem::take(&mut waits) {
        true => {
            context.waker().wake_by_ref();
            Poll::Pending
        }
        false => Poll::Ready(()),
    })
    .await;
}

/// How long a stopping member stays to tell its peers the reason. They redial at once, so a few
/// round trips suffice.
const STOP_LINGER: Duration = Duration::from_millis(500);

/// How often the transport's counters are copied into the metrics.
const METRICS_INTERVAL_US: u64 = 1_000_000;

/// Passes an event of the transport on to the host.
fn transport_event(event: TransportEvent, moves: &Moves, push: impl Fn(HostEvent)) {
    if let TransportEvent::Moved { peer, advertised } = &event {
        let Advertised { addresses, replaces } = advertised.clone();
        moves.insert(*peer, Move { addresses, replaces });
    }
    HostEvent::of_transport(event, push);
}

/// Carries out a host's effects with the transport and the other threads.
struct Network {
    transport: Transport,
    offline: Offline,
    /// The queue of the snapshot thread.
    snapshots: mpsc::Sender<SnapshotJob>,
    directory: Directory,
    moves: Rc<Moves>,
    keys: KnownKeys,
    /// The seed addresses at which an unknown key is still trusted. They are saved as spent once
    /// the member knows the current members (`docs/adr/008-peer-keys.md`).
    fresh_seeds: Option<Vec<String>>,
    metrics: Arc<NodeMetrics>,
}

const SNAPSHOT_THREAD_LIVES: &str = "the thread for snapshots outlives the loop";

impl HostIo for Network {
    fn send(&mut self, to: NodeId, route: Route, message: &PeerMessage) -> Result<(), SendError> {
        let sent = self.transport.send(to, route, message);
        // The protocol repeats a dropped control message, so only the metrics show it.
        if matches!(sent, Err(SendError::Full)) && message.class() == ConnectionClass::Control {
            self.metrics.control_queue_full.fetch_add(1, Ordering::Relaxed);
        }
        sent
    }

    fn flush(&mut self) {
        self.transport.flush();
    }

    fn log(&mut self, request: LogRequest) {
        self.offline.log(request);
    }

    fn run(&mut self, job: Job) {
        self.offline.run(job);
    }

    fn work(&mut self, work: SnapshotWork) {
        self.snapshots.send(SnapshotJob::Work(work)).expect(SNAPSHOT_THREAD_LIVES);
    }

    fn state_job(&mut self, job: StateJob) {
        self.snapshots.send(SnapshotJob::State(job)).expect(SNAPSHOT_THREAD_LIVES);
    }

    fn changed(&mut self, soft_state: SoftState) {
        let leader = soft_state.leader.map(|leader| leader.to_string()).unwrap_or_default();
        tracing::info!(term = soft_state.term.0, role = ?soft_state.role, leader, "raft state changed");
    }

    fn incarnation_mismatch(&mut self, peer: NodeId, expected: u64, actual: u64) {
        tracing::warn!(
            peer = %peer,
            met = format!("{expected:x}"),
            shown = format!("{actual:x}"),
            "the peer's data directory is not the one this member has met before; the peer's \
             messages are ignored until it is removed and added as a new member"
        );
    }

    fn peers(&mut self, peers: Peers) {
        let mut contacts = self.directory.follow(&peers);
        self.moves.follow(&peers, self.directory.own_move());
        let unsaved = contacts.unsaved.take();
        self.transport.set_contacts(contacts);
        if let Some(addresses) = unsaved {
            let job = SnapshotJob::SaveAddresses(addresses);
            self.snapshots.send(job).expect(SNAPSHOT_THREAD_LIVES);
        }
    }

    fn abort(&mut self, stalled_us: u64) {
        abort_stalled(Duration::from_micros(stalled_us))
    }

    fn raise_boot_count(&mut self, boots: u32) {
        self.transport.raise_boot_count(boots);
    }

    fn recovery(&mut self, report: RecoveryReport) {
        match report {
            RecoveryReport::RolledBack { reporter } => tracing::warn!(%reporter, "{report}"),
            RecoveryReport::Waiting { last } => {
                tracing::error!(last_term = last.term.0, last_index = last.index.0, "{report}");
            }
            RecoveryReport::Recovered => tracing::info!("{report}"),
        }
    }

    fn quarantined(&mut self, quarantine: Quarantine) {
        log_quarantine(quarantine);
    }

    fn hashes_differ(&mut self, index: Index, hashes: BTreeMap<NodeId, u64>) {
        let hashes: Vec<_> = hashes.iter().map(|(id, hash)| format!("{id}: {hash:x}")).collect();
        tracing::error!(
            index = index.0,
            hashes = hashes.join(", "),
            "the members' states differ, and no majority agrees on one: find out which is right, \
             and make that member's state count"
        );
    }
}

pub(super) fn log_quarantine(Quarantine { index, own, others }: Quarantine) {
    tracing::error!(
        index = index.0,
        own = format!("{own:x}"),
        others = format!("{others:x}"),
        "this member is quarantined because its state differs from that of a majority: it serves \
         no requests until a snapshot of another member replaces its state"
    );
}
