//! Metrics of a networked member.
//!
//! A host may have thousands of groups, and a series for each would swamp a monitoring system. So
//! the metrics of Raft describe the root group, and the other groups appear only as sums.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use jangada_net::PeerStats;
use jangada_raft::{Index, NodeId, RoleKind, Term};
use serde::{Deserialize, Serialize};

use crate::handle::Handle;
use crate::handle::latency::LatencyMetrics;
use crate::host::SharedHost;
use crate::machine::StateMachine;
use crate::member::Status;
use crate::runtime::pool::Workers;

/// The counters that a running member updates. [`Metrics`] is a copy of them.
#[derive(Debug, Default)]
pub struct NodeMetrics {
    /// The bytes that the log retains.
    pub log_bytes: AtomicU64,
    /// Whether the log is short of space.
    pub log_full: AtomicBool,
    /// Whether the log has used up its reserve, so that a write waits.
    pub log_blocked: AtomicBool,
    /// Heartbeats and votes dropped because a peer's queue was full.
    pub control_queue_full: AtomicU64,
    pub(super) log_rewritten_bytes: AtomicU64,
    /// When the log's write in progress began.
    log_write: Mutex<Option<Instant>>,
    log_writes: Mutex<LogWriteMetrics>,
    peers: Mutex<Vec<PeerStats>>,
    workers: Option<Workers>,
    /// `None` on a host without groups.
    pub(super) groups: Option<Arc<SharedHost>>,
}

const NOT_POISONED: &str = "metrics are only copied under the lock";

impl NodeMetrics {
    pub(super) fn new(workers: Workers, groups: Option<Arc<SharedHost>>) -> NodeMetrics {
        NodeMetrics { workers: Some(workers), groups, ..NodeMetrics::default() }
    }

    /// The age of the write in progress, or zero.
    #[must_use]
    pub fn log_write_lasts(&self) -> Duration {
        let began = *self.log_write.lock().expect(NOT_POISONED);
        began.map_or(Duration::ZERO, |began| began.elapsed())
    }

    pub(super) fn set_log_write(&self, began: Option<Instant>) {
        *self.log_write.lock().expect(NOT_POISONED) = began;
    }

    pub(super) fn count_log_write(&self, took: Duration, bytes: u64) {
        let mut writes = self.log_writes.lock().expect(NOT_POISONED);
        writes.count += 1;
        writes.time += took;
        writes.bytes += bytes;
        if let Some(bucket) = LogWriteMetrics::BOUNDS.iter().position(|bound| took <= *bound) {
            writes.buckets[bucket..].iter_mut().for_each(|count| *count += 1);
        }
    }

    /// Each peer's counters, about a second old.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerStats> {
        self.peers.lock().expect(NOT_POISONED).clone()
    }

    pub(super) fn set_peers(&self, peers: Vec<PeerStats>) {
        *self.peers.lock().expect(NOT_POISONED) = peers;
    }
}

/// The batches written and synced since the start.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LogWriteMetrics {
    /// Their number.
    pub count: u64,
    /// Their total time.
    pub time: Duration,
    /// The bytes of their entries.
    pub bytes: u64,
    /// For each of [`LogWriteMetrics::BOUNDS`], how many took at most that long.
    pub buckets: [u64; 8],
}

impl LogWriteMetrics {
    /// The upper bounds of the buckets, from a disk with a protected cache to one that costs a
    /// leader its role.
    pub const BOUNDS: [Duration; 8] = LatencyMetrics::BOUNDS;
}

/// A member's metrics at one moment. Counters begin at 0 with each start.
///
/// On a host with groups, roles, terms, indexes and snapshots are those of the root group. The log,
/// the peers and the workers serve all groups.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Metrics {
    /// The member's role.
    pub role: RaftRole,
    /// Its current term.
    pub term: Term,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// Whether the member [can serve](crate::Status::can_serve).
    pub can_serve: bool,
    /// By how many milliseconds this machine's wall clock is ahead of the majority's.
    pub clock_offset_ms: i64,
    /// Leader changes seen.
    pub leader_changes: u64,
    /// The number of voters.
    pub voters: usize,
    /// The last entry of the log.
    pub last_index: Index,
    /// The highest index known to be committed.
    pub commit_index: Index,
    /// The last applied entry. Its distance from `commit_index` is the state machine's backlog.
    pub applied_index: Index,
    /// The last entry whose effects are durable.
    pub persisted_index: Index,
    /// The last purged entry.
    pub purged_index: Index,
    /// The bytes that the log retains.
    pub log_bytes: u64,
    /// Whether the log is short of space.
    pub log_full: bool,
    /// The age of the log's write in progress, or zero.
    pub log_write_in_progress: Duration,
    /// The log's completed writes.
    pub log_writes: LogWriteMetrics,
    /// The bytes that the log has written again in order to release old segments. Only a host with
    /// groups does that.
    pub log_rewritten_bytes: u64,
    /// Snapshots sent completely.
    pub snapshots_sent: u64,
    /// Snapshots installed.
    pub snapshots_installed: u64,
    /// Whether its state differs from the majority's, so that it serves no requests.
    pub quarantined: bool,
    /// Whether it has [diverged](crate::Status::is_diverged), so that it serves no requests.
    pub diverged: bool,
    /// Whether one call of the state machine has lasted for two election timeouts.
    pub blocked: bool,
    /// Each peer's counters, about a second old.
    pub peers: Vec<PeerMetrics>,
    /// The members of hosted groups on this host.
    pub hosted_members: u64,
    /// How many of them lead their group.
    pub hosted_leaders: u64,
    /// How many of them have failed, and serve nothing until the host starts again.
    pub hosted_failed: u64,
    /// How many of them are quarantined.
    pub hosted_quarantined: u64,
    /// How many of them are in groups in which no majority agrees on the state.
    pub hosted_diverged: u64,
    /// How many of them have a blocked state machine.
    pub hosted_blocked: u64,
    /// How many of them are in groups of which no majority is connected.
    pub hosted_without_quorum: u64,
    /// The threads that run state machines and other work that may block.
    pub workers: usize,
    /// The highest command version that all members support.
    #[serde(default)]
    pub command_version: u16,
    /// The open sessions.
    #[serde(default)]
    pub sessions: u64,
    /// The time from a proposal on this member to its reply.
    #[serde(default)]
    pub proposals: LatencyMetrics,
    /// Roughly how many bytes a state in memory had when it was last compared or saved; else 0.
    #[serde(default)]
    pub state_bytes: u64,
    /// On the leader: how many committed entries each follower lacked at the last heartbeat.
    #[serde(default)]
    pub follower_lags: BTreeMap<NodeId, u64>,
}

impl Metrics {
    /// The metrics of a handle's member. Only the root group's include those of the node.
    pub(crate) fn of<M: StateMachine>(handle: &Handle<M>) -> Metrics {
        let counters = handle.shared().node_metrics.get().and_then(Weak::upgrade);
        let counters = counters.and_then(|counters| counters.downcast().ok()).unwrap_or_default();
        let (metrics, naming) = (Metrics::new(&handle.status(), &counters), handle.naming());
        let lags = metrics.follower_lags.iter().map(|(peer, lag)| (naming.show(*peer), *lag));
        Metrics {
            leader: metrics.leader.map(|leader| naming.show(leader)),
            proposals: handle.proposal_latencies(),
            follower_lags: lags.collect(),
            ..metrics
        }
    }

    /// **Unstable.** The metrics of a member on your own event loop, from
    /// [`Handle::status`](crate::raw::Handle::status) and
    /// [`Opened::metrics`](crate::raw::Opened::metrics). They lack the proposals.
    #[must_use]
    pub fn new(status: &Status, counters: &NodeMetrics) -> Metrics {
        let hosted = counters.groups.as_ref().map(|groups| groups.counts()).unwrap_or_default();
        Metrics {
            role: RaftRole::of(status.soft_state.role),
            term: status.soft_state.term,
            leader: status.soft_state.leader,
            can_serve: status.can_serve,
            clock_offset_ms: status.clock_offset_ms,
            leader_changes: status.leader_changes,
            voters: status.configuration.voters.len(),
            last_index: status.last,
            commit_index: status.commit,
            applied_index: status.applied_state.applied.index,
            persisted_index: status.machine_durable,
            purged_index: status.last_purged.index,
            log_bytes: counters.log_bytes.load(Ordering::Relaxed),
            log_full: status.log_full,
            log_write_in_progress: counters.log_write_lasts(),
            log_writes: *counters.log_writes.lock().expect(NOT_POISONED),
            log_rewritten_bytes: counters.log_rewritten_bytes.load(Ordering::Relaxed),
            snapshots_sent: status.snapshots_sent,
            snapshots_installed: status.snapshots_installed,
            quarantined: status.quarantine.is_some(),
            diverged: status.hashes_differ.is_some(),
            blocked: status.is_blocked,
            peers: counters.peers().into_iter().map(PeerMetrics::of).collect(),
            hosted_members: hosted.members,
            hosted_leaders: hosted.leaders,
            hosted_failed: hosted.failed,
            hosted_quarantined: hosted.quarantined,
            hosted_diverged: hosted.diverged,
            hosted_blocked: hosted.blocked,
            hosted_without_quorum: hosted.without_quorum,
            workers: counters.workers.as_ref().map_or(0, Workers::count),
            command_version: status.applied_state.versions().commands,
            sessions: status.open_sessions,
            proposals: LatencyMetrics::default(),
            state_bytes: status.state_bytes,
            follower_lags: (*status.lags).clone(),
        }
    }

    /// The metrics in the Prometheus text format 0.0.4. All names begin with `jangada_raft_`.
    #[must_use]
    pub fn to_prometheus(&self) -> String {
        Prometheus(self).to_string()
    }
}

/// A member's role in its current term (figure 4 of the Raft paper).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RaftRole {
    /// Responds to leaders and candidates. A learner has this role too.
    Follower,
    /// Asks whether it could win an election, without raising its term (thesis §9.6).
    PreCandidate,
    /// Requests votes.
    Candidate,
    /// Orders the commands, and replicates the log.
    Leader,
}

impl RaftRole {
    fn of(role: RoleKind) -> RaftRole {
        match role {
            RoleKind::Follower => RaftRole::Follower,
            RoleKind::PreCandidate => RaftRole::PreCandidate,
            RoleKind::Candidate => RaftRole::Candidate,
            RoleKind::Leader => RaftRole::Leader,
        }
    }
}

/// A member's connections to one peer, and their traffic since the member's start.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PeerMetrics {
    /// The peer.
    pub peer: NodeId,
    /// Whether the control connection to the peer is open, or is being reopened before the peer
    /// counts as down.
    pub up: bool,
    /// The incarnation of its data directory, if this member has met it over TCP.
    pub incarnation: Option<u64>,
    /// The number of open connections to the peer.
    pub connections_open: usize,
    /// The number of open connections from the peer.
    pub incoming_open: usize,
    /// Messages queued for sending.
    pub sent_messages: u64,
    /// Bytes written to sockets, messages only.
    pub sent_bytes: u64,
    /// Messages delivered.
    pub received_messages: u64,
    /// Bytes of the delivered messages.
    pub received_bytes: u64,
    /// Bytes in the send queues.
    pub queued_bytes: usize,
    /// Messages not queued, because the connection was not open or its queue was full.
    pub send_failures: u64,
    /// Invalid messages. One of the root group ends its connection, and those of other groups are
    /// dropped.
    pub receive_failures: u64,
    /// Connections that broke.
    pub connections_lost: u64,
    /// Failed connection attempts.
    pub dial_failures: u64,
    /// Rejected handshakes, on either side.
    pub refusals: u64,
    /// The report about the last clone of the peer.
    pub copy_seen: Option<String>,
}

impl PeerMetrics {
    fn of(stats: PeerStats) -> PeerMetrics {
        PeerMetrics {
            peer: stats.peer,
            up: stats.up,
            incarnation: stats.incarnation,
            connections_open: stats.connections_open,
            incoming_open: stats.incoming_open,
            sent_messages: stats.sent_messages,
            sent_bytes: stats.sent_bytes,
            received_messages: stats.received_messages,
            received_bytes: stats.received_bytes,
            queued_bytes: stats.queued_bytes,
            send_failures: stats.send_failures,
            receive_failures: stats.receive_failures,
            connections_lost: stats.connections_lost,
            dial_failures: stats.dial_failures,
            refusals: stats.refusals,
            copy_seen: stats.copy_seen,
        }
    }
}

struct Prometheus<'a>(&'a Metrics);

type PeerValue = fn(&PeerMetrics) -> u64;

/// The name, help text and value of each metric that has a `peer` label.
const PEER_METRICS: [(&str, &str, PeerValue); 5] = [
    ("peer_up", "Whether the peer is connected.", |peer| peer.up.into()),
    ("peer_sent_bytes_total", "Bytes sent to the peer.", |peer| peer.sent_bytes),
    ("peer_received_bytes_total", "Bytes received from the peer.", |peer| peer.received_bytes),
    ("peer_send_failures_total", "Messages that were not queued.", |peer| peer.send_failures),
    ("peer_connections_lost_total", "Connections that broke.", |peer| peer.connections_lost),
];

impl Display for Prometheus<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Prometheus(all) = self;
        let values = [
            ("term", "The current term.", all.term.0),
            ("has_leader", "Whether a leader is known.", all.leader.is_some().into()),
            ("can_serve", "Whether requests can be expected to succeed.", all.can_serve.into()),
            ("is_leader", "Whether this member leads.", (all.role == RaftRole::Leader).into()),
            ("leader_changes_total", "Leader changes seen.", all.leader_changes),
            ("voters", "Voters in the configuration.", all.voters as u64),
            ("last_index", "The last entry of the log.", all.last_index.0),
            ("commit_index", "The last entry known to be committed.", all.commit_index.0),
            ("applied_index", "The last applied entry.", all.applied_index.0),
            ("persisted_index", "The last entry of the durable state.", all.persisted_index.0),
            ("purged_index", "The last entry purged from the log.", all.purged_index.0),
            ("log_bytes", "Bytes that the log retains.", all.log_bytes),
            ("log_full", "Whether the log is short of space.", all.log_full.into()),
            ("log_written_bytes_total", "Bytes of entries written.", all.log_writes.bytes),
            ("log_rewritten_bytes_total", "Bytes written again.", all.log_rewritten_bytes),
            ("hosted_members", "Members of hosted groups.", all.hosted_members),
            ("hosted_leaders", "Hosted members that lead.", all.hosted_leaders),
            ("hosted_failed", "Hosted members that have failed.", all.hosted_failed),
            ("hosted_quarantined", "Quarantined hosted members.", all.hosted_quarantined),
            ("hosted_diverged", "Members of diverged groups.", all.hosted_diverged),
            ("hosted_blocked", "Blocked hosted members.", all.hosted_blocked),
            ("hosted_without_quorum", "Members without a quorum.", all.hosted_without_quorum),
            ("workers", "Threads for work that may block.", all.workers as u64),
            ("command_version", "What all members support.", all.command_version.into()),
            ("sessions", "Open sessions.", all.sessions),
            ("state_bytes", "The size of a state in memory.", all.state_bytes),
            ("snapshots_sent_total", "Snapshots sent completely.", all.snapshots_sent),
            ("snapshots_installed_total", "Snapshots installed.", all.snapshots_installed),
            ("diverged", "Whether no majority agrees on the state.", all.diverged.into()),
            ("blocked", "Whether the state machine is blocked.", all.blocked.into()),
            (
                "quarantined",
                "Whether the state differs from the majority's.",
                all.quarantined.into(),
            ),
        ];
        for (name, help, value) in values {
            describe(f, name, kind_of(name), help)?;
            writeln!(f, "jangada_raft_{name} {value}")?;
        }
        let name = "clock_offset_seconds";
        describe(f, name, "gauge", "How far the wall clock is ahead of the majority's.")?;
        writeln!(f, "jangada_raft_{name} {}", all.clock_offset_ms as f64 / 1e3)?;

        let name = "log_write_in_progress_seconds";
        describe(f, name, "gauge", "The age of the log's unfinished write.")?;
        writeln!(f, "jangada_raft_{name} {}", all.log_write_in_progress.as_secs_f64())?;

        let LogWriteMetrics { count, time, buckets, .. } = all.log_writes;
        let help = "The time to write and sync a batch of the log.";
        histogram(f, "log_write_seconds", help, LatencyMetrics { count, time, buckets })?;
        histogram(f, "proposal_seconds", "The time from a proposal to its reply.", all.proposals)?;

        let name = "follower_lag_entries";
        describe(f, name, "gauge", "On the leader: committed entries that the follower lacks.")?;
        for (peer, lag) in &all.follower_lags {
            writeln!(f, "jangada_raft_{name}{{peer=\"{peer}\"}} {lag}")?;
        }

        for (name, help, value) in PEER_METRICS {
            describe(f, name, kind_of(name), help)?;
            for peer in &all.peers {
                writeln!(f, "jangada_raft_{name}{{peer=\"{}\"}} {}", peer.peer, value(peer))?;
            }
        }
        Ok(())
    }
}

fn histogram(f: &mut Formatter<'_>, name: &str, help: &str, values: LatencyMetrics) -> fmt::Result {
    describe(f, name, "histogram", help)?;
    for (bound, count) in LatencyMetrics::BOUNDS.iter().zip(values.buckets) {
        let bound = bound.as_micros() as f64 / 1e6;
        writeln!(f, "jangada_raft_{name}_bucket{{le=\"{bound}\"}} {count}")?;
    }
    writeln!(f, "jangada_raft_{name}_bucket{{le=\"+Inf\"}} {}", values.count)?;
    writeln!(f, "jangada_raft_{name}_sum {}", values.time.as_secs_f64())?;
    writeln!(f, "jangada_raft_{name}_count {}", values.count)
}

fn kind_of(name: &str) -> &'static str {
    if name.ends_with("_total") { "counter" } else { "gauge" }
}

fn describe(f: &mut Formatter<'_>, name: &str, kind: &str, help: &str) -> fmt::Result {
    writeln!(f, "# HELP jangada_raft_{name} {help}\n# TYPE jangada_raft_{name} {kind}")
}
