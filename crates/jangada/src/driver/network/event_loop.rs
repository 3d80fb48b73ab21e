//! The event thread, which runs the member's loop and the transport. The log, snapshots and by
//! default the state machine have threads of their own, so that the loop never waits for a disk.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::task::Poll;
use std::time::{Duration, Instant};

use jangada_net::handshake::Advertised;
use jangada_net::{
    ConnectionClass, ForwardRefusal, PeerMessage, Proposal, SendError, TransportEvent,
};
use jangada_raft::{Index, NodeId, SoftState};

use super::abort::abort_stalled;
use super::error::NodeError;
use super::log_thread::{self, Job};
use super::metrics::NodeMetrics;
use super::open::Opened;
use super::snapshot_thread::{self, SnapshotJob};
use super::transport::Transport;
use crate::driver::Io;
use crate::driver::clock::Clock;
use crate::driver::serving::ServingDriver;
use crate::handle::{Inbox, Shared};
use crate::host::addresses::{Move, Moves, correct_list};
use crate::host::peers::Directory;
use crate::machine::StateMachine;
use crate::machine::saved::jobs::StateJob;
use crate::member::metadata::Quarantine;
use crate::member::{
    Event, LogBatch, LogPurge, LogRead, Member, PeerRejection, Peers, RecoveryReport,
    RepairCommand, SnapshotWork, Status, StopReason,
};

impl<M: StateMachine> Opened<M> {
    /// Runs the member until [`Handle::stop`](crate::raw::Handle::stop), or until it stops by itself.
    /// Needs a `LocalSet` on a current-thread tokio runtime with I/O and time enabled.
    ///
    /// # Errors
    /// If the operating system refuses a thread or a socket. [`NodeError::Ended`] if the member
    /// stops by itself.
    pub async fn run(self) -> Result<(), NodeError> {
        let Opened { mut driver, handle, clock, log, disk, record, metrics, .. } = self;
        let stall_abort_us = driver.member().options().stall_abort_us;
        let shared = handle.shared().clone();
        let worker_thread = driver.start_worker().map_err(NodeError::System)?;
        let snapshot_disk = disk.clone();
        let (jobs, log_thread) =
            log_thread::start(log, disk, shared.clone(), self.sync_observer, metrics.clone())?;
        let (snapshots, snapshot_thread) =
            snapshot_thread::start(snapshot_disk, record.clone(), shared.clone())
                .map_err(NodeError::System)?;
        let events: Rc<RefCell<Vec<Event>>> = Rc::default();
        let own = driver.member().id();
        let moves = Rc::new(Moves::new(own));
        let sink = {
            let (shared, moves) = (shared.clone(), moves.clone());
            Rc::new(move |event| transport_event(&shared, &moves, event))
        };
        let (options, met) = (driver.member().options(), &self.peer_incarnations);
        let spent_seeds = record.state().spent_seeds;
        let fresh_seeds = Some(self.transport.seeds.clone()).filter(|seeds| *seeds != spent_seeds);
        let boots = driver.member().peer_boots();
        let transport = Transport::start(self.transport, self.carrier, options, met, boots, sink)
            .map_err(NodeError::System)?;
        transport.set_spent_seeds(spent_seeds);
        let corrector = {
            let (handle, moves) = (handle.clone(), moves.clone());
            tokio::task::spawn_local(async move { correct_list(handle, &moves).await })
        };
        let mut io = Network {
            transport,
            jobs: jobs.clone(),
            snapshots,
            events,
            directory: self.directory,
            moves,
            fresh_seeds,
            metrics: metrics.clone(),
        };
        io.peers(driver.member().peers());
        let patience = Duration::from_micros(stall_abort_us);
        // The other threads must release the directory even after a panic, so it resumes later.
        let served = catch_panic(async {
            // Moved here, so that a panic drops the state machine while it unwinds.
            let mut driver = driver;
            let stop_reason = run_loop(&mut driver, &clock, io, &metrics).await;
            corrector.abort();
            if let Some(member) = driver.close() {
                let flushed = flush_log(member, &shared, &jobs, &metrics);
                tokio::time::timeout(patience, flushed)
                    .await
                    .unwrap_or_else(|_| abort_stalled(patience));
            }
            stop_reason
        })
        .await;
        drop(jobs);
        // Their last jobs may take long, and other tasks share this thread.
        let saved = tokio::task::spawn_blocking(|| snapshot_thread.join()).await;
        let logged = tokio::task::spawn_blocking(|| log_thread.join());
        let Ok(logged) = tokio::time::timeout(patience, logged).await else {
            abort_stalled(patience)
        };
        // The state machine's files must be closed before the caller opens them again.
        if let Some(thread) = worker_thread
            && let Ok(Err(panic)) = tokio::task::spawn_blocking(|| thread.join()).await
        {
            std::panic::resume_unwind(panic);
        }
        let stop_reason = served.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        if !matches!((saved, logged), (Ok(Ok(())), Ok(Ok(())))) {
            let panicked = "the thread for the log or for snapshots has panicked";
            return Err(NodeError::System(std::io::Error::other(panicked)));
        }
        if let (Some(StopReason::ClonedDirectory { witness, .. }), Some(boots)) =
            (stop_reason, self.boots)
        {
            // If it fails, the peers recognise the copy again.
            let _ = boots.mark_copy(&record, witness);
        }
        stop_reason.map_or(Ok(()), |stop_reason| Err(NodeError::Ended(stop_reason)))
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

/// Steps the member whenever it has events or a deadline passes. Returns why the member stopped by
/// itself, if it did. Other tasks run between iterations, so batches form under load.
async fn run_loop<M: StateMachine>(
    driver: &mut ServingDriver<M>,
    clock: &Clock,
    mut io: Network,
    metrics: &NodeMetrics,
) -> Option<StopReason> {
    let mut armed = clock.instant(driver.member().next_step_us());
    let mut alarm = pin!(tokio::time::sleep_until(armed.into()));
    let mut metrics_due_us = clock.monotonic_us() + METRICS_INTERVAL_US;
    loop {
        io.transport.set_accepted_term_max(driver.member().raft().accepted_term_max());
        // Most iterations postpone the deadline, so the alarm is only moved earlier.
        let deadline = clock.instant(driver.member().next_step_us());
        if armed > deadline {
            armed = deadline;
            alarm.as_mut().reset(armed.into());
        }
        let inbox = poll_fn(|context| match driver.collect(context.waker()) {
            Inbox::Empty if driver.has_events() => Poll::Ready(Inbox::Filled),
            Inbox::Empty => alarm.as_mut().poll(context).map(|()| Inbox::Empty),
            found => Poll::Ready(found),
        })
        .await;
        if inbox == Inbox::Stopping {
            return None;
        }
        if inbox == Inbox::Empty {
            let deadline = clock.instant(driver.member().next_step_us());
            armed = deadline;
            alarm.as_mut().reset(armed.into());
            if Instant::now() < deadline {
                continue;
            }
        }
        let now = clock.now();
        if driver.step(now, &mut io) {
            yield_to_ready_tasks().await;
        }
        io.transport.flush();
        if let Some(keys) = io.transport.changed_keys() {
            io.snapshots.send(SnapshotJob::SaveKeys(keys)).expect(SNAPSHOT_THREAD_LIVES);
        }
        if let Some(seeds) = io.fresh_seeds.take_if(|_| knows_members(&driver.member().status())) {
            io.transport.set_spent_seeds(seeds.clone());
            io.snapshots.send(SnapshotJob::SaveSpentSeeds(seeds)).expect(SNAPSHOT_THREAD_LIVES);
        }
        if let Some(stop_reason) = driver.ended() {
            tracing::error!("{stop_reason}");
            if let StopReason::ClonedDirectory { .. } = stop_reason {
                // Only one peer may have recognised the clone, and the others should log it too.
                io.transport.end(stop_reason.to_string());
                tokio::time::sleep(STOP_LINGER).await;
            }
            return Some(stop_reason);
        }
        io.events.borrow_mut().drain(..).for_each(|event| driver.push(event));
        if metrics_due_us <= now.monotonic_us {
            metrics_due_us = now.monotonic_us + METRICS_INTERVAL_US;
            metrics.set_peers(io.transport.stats());
        }
    }
}

/// Lets the state machine persist everything that it has applied, unless the log's disk is full.
async fn flush_log<M: StateMachine>(
    mut member: Member<M>,
    shared: &Shared<M>,
    jobs: &mpsc::Sender<Job>,
    metrics: &NodeMetrics,
) {
    while member.needs_flush() && !metrics.log_blocked.load(Ordering::Relaxed) {
        tokio::time::sleep(FLUSH_POLL).await;
        if let Some(batch) = shared.take_log_written().and_then(|it| member.flush_log(it)) {
            jobs.send(Job::Write(batch)).expect(LOG_THREAD_LIVES);
        }
    }
}

/// How often a stopping member checks whether the log has completed its last write.
const FLUSH_POLL: Duration = Duration::from_millis(1);

/// Whether the member has applied all entries of earlier terms, and its leader is a known member.
fn knows_members(Status { soft_state, applied_state, .. }: &Status) -> bool {
    let configuration = applied_state.membership.configuration();
    applied_state.applied.term == soft_state.term
        && soft_state.leader.is_some_and(|leader| configuration.is_member(leader))
}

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

/// Logs an event of the transport, and passes it on to the member.
fn transport_event<M: StateMachine>(shared: &Shared<M>, moves: &Moves, event: TransportEvent) {
    match event {
        TransportEvent::Moved { peer, advertised: Advertised { addresses, replaces } } => {
            moves.insert(peer, Move { addresses, replaces });
        }
        TransportEvent::Received { from, message } => {
            shared.push(Event::Received { from, message });
        }
        TransportEvent::Started { peer, boot } => shared.push(Event::PeerStarted { peer, boot }),
        TransportEvent::Rejected { by, code } => {
            if let Some(reason) = PeerRejection::of(code) {
                shared.push(Event::Rejected { by, reason });
            }
        }
        TransportEvent::Up { peer, incarnation, level } => {
            tracing::info!(peer = %peer, "peer became active");
            shared.push(Event::HandshakeCompleted { peer, incarnation, level });
            shared.push(Event::PeerUp(peer));
        }
        TransportEvent::Down { peer, reason } => {
            tracing::warn!(peer = %peer, reason = %reason, "peer became inactive");
            shared.push(Event::PeerDown(peer));
        }
        TransportEvent::ConnectionLost { peer, class: ConnectionClass::Entries } => {
            shared.push(Event::ConnectionLost(peer));
        }
        TransportEvent::ConnectionUp { peer, class: ConnectionClass::Entries } => {
            shared.push(Event::ConnectionUp(peer))
        }
        TransportEvent::ConnectionLost { peer, class: ConnectionClass::Snapshots } => {
            shared.push(Event::SnapshotsLost(peer));
        }
        TransportEvent::ConnectionUp { peer, class: ConnectionClass::Control } => {
            // etcd's text, for which the start scripts of container images wait.
            tracing::info!(peer = %peer, "established TCP streaming connection with remote peer");
        }
        TransportEvent::ConnectionLost { class: ConnectionClass::Control, .. }
        | TransportEvent::ConnectionUp { class: ConnectionClass::Snapshots, .. } => {}
        // Members stay connected to a removed peer for a moment, and its address may already belong
        // to its successor.
        TransportEvent::Refused { peer: Some(peer), is_outgoing: true, .. }
            if shared.has_removed(peer) => {}
        TransportEvent::Refused { peer, sentence, .. } => {
            let peer = peer.map(|peer| peer.to_string()).unwrap_or_default();
            tracing::warn!(peer, "{sentence}");
        }
    }
}

/// Carries out a member's effects with the transport and the threads for the log and snapshots.
struct Network {
    transport: Transport,
    /// The queue of the log thread.
    jobs: mpsc::Sender<Job>,
    /// The queue of the snapshot thread.
    snapshots: mpsc::Sender<SnapshotJob>,
    /// Failures to send, which the member learns in its next step.
    events: Rc<RefCell<Vec<Event>>>,
    directory: Directory,
    moves: Rc<Moves>,
    /// The seed addresses at which an unknown key is still trusted. They are saved as spent once
    /// the member knows the current members (`docs/adr/008-peer-keys.md`).
    fresh_seeds: Option<Vec<String>>,
    metrics: Arc<NodeMetrics>,
}

const SNAPSHOT_THREAD_LIVES: &str = "the thread for snapshots outlives the loop";

const LOG_THREAD_LIVES: &str = "the log thread outlives the loop";

impl Io for Network {
    fn write(&mut self, batch: LogBatch) {
        // Messages go first, so that the followers' disks write in parallel.
        self.transport.flush();
        self.jobs.send(Job::Write(batch)).expect(LOG_THREAD_LIVES);
    }

    fn read(&mut self, read: LogRead) {
        self.jobs.send(Job::Read(read)).expect(LOG_THREAD_LIVES);
    }

    fn purge(&mut self, purge: LogPurge) {
        self.jobs.send(Job::Purge(purge)).expect(LOG_THREAD_LIVES);
    }

    fn repair(&mut self, command: RepairCommand) {
        self.jobs.send(Job::Repair(command)).expect(LOG_THREAD_LIVES);
    }

    fn work(&mut self, work: SnapshotWork) {
        self.snapshots.send(SnapshotJob::Work(work)).expect(SNAPSHOT_THREAD_LIVES);
    }

    fn state_job(&mut self, job: StateJob) {
        self.snapshots.send(SnapshotJob::State(job)).expect(SNAPSHOT_THREAD_LIVES);
    }

    fn send(&mut self, to: NodeId, message: PeerMessage) {
        let Err(error) = self.transport.send(to, &message) else { return };
        let class = message.class();
        match message {
            PeerMessage::Forward(proposals) => {
                self.events.borrow_mut().push(not_sent(to, proposals, error));
            }
            _ if class == ConnectionClass::Snapshots => {
                self.events.borrow_mut().push(Event::SnapshotsLost(to));
            }
            _ if class == ConnectionClass::Entries => {
                self.events.borrow_mut().push(Event::ConnectionLost(to))
            }
            // The protocol repeats a dropped control message.
            _ if error == SendError::Full => {
                self.metrics.control_queue_full.fetch_add(1, Ordering::Relaxed);
            }
            _ => {}
        }
    }

    fn flush(&mut self) {
        self.transport.flush();
    }

    fn changed(&mut self, soft_state: SoftState) {
        let leader = soft_state.leader.map(|leader| leader.to_string()).unwrap_or_default();
        tracing::info!(term = soft_state.term.0, role = ?soft_state.role, leader, "raft state changed");
    }

    fn incarnation_mismatch(&mut self, peer: NodeId, met: u64, shown: u64) {
        tracing::warn!(
            peer = %peer,
            met = format!("{met:x}"),
            shown = format!("{shown:x}"),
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
            RecoveryReport::RolledBack { witness } => tracing::warn!(%witness, "{report}"),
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
             and replace the other members"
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

/// The event for commands that could not be forwarded. They never left, so they are not in doubt:
/// they wait for the connection, or fail as if the leader had rejected them.
fn not_sent(leader: NodeId, proposals: Vec<Proposal>, error: SendError) -> Event {
    let reason = match error {
        SendError::UnknownPeer | SendError::NotConnected => {
            return Event::NotForwarded { leader, proposals };
        }
        SendError::Full => ForwardRefusal::Busy,
        SendError::Message(_) => ForwardRefusal::NotLeader,
    };
    let boot_id = proposals.first().map_or(0, |proposal| proposal.proposal_id.boot_id);
    let sequences = proposals.iter().map(|proposal| proposal.proposal_id.sequence).collect();
    let message = PeerMessage::ForwardRefused { boot_id, sequences, reason };
    Event::Received { from: leader, message }
}
