//! What a member reports about itself.

use std::collections::BTreeMap;
use std::sync::Arc;

use jangada_net::handshake::Claim;
use jangada_raft::{Configuration, Index, LogId, NodeId, SoftState, Term};

use super::time::clocks::is_stray;
use super::{Election, FirstStartWait, Member, PeerSnapshots};
use crate::machine::StateMachine;
use crate::machine::applied_state::AppliedState;
use crate::machine::snapshot::SnapshotSupport;
use crate::member::log::metadata::{Divergence, Quarantine};

/// A problem that does not prevent the start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum StartupWarning {
    /// The state machine persists its state and supports no snapshots, so the log is never purged.
    NoSnapshots,
    /// The log has lost its first entries, and new members cannot catch up.
    NewMembersCannotCatchUp {
        /// The log begins after this entry.
        begins: Index,
    },
}

impl std::fmt::Display for StartupWarning {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            StartupWarning::NoSnapshots => write!(
                f,
                "the state machine persists its state and offers no snapshots: the log is never \
                 purged, and if it loses its first entries, new members cannot catch up; let the \
                 state machine offer snapshots (StateMachine::snapshots)"
            ),
            StartupWarning::NewMembersCannotCatchUp { begins } => write!(
                f,
                "the log begins after entry {begins} and the state machine offers no snapshots: \
                 while this member leads, members that need earlier entries cannot catch up; \
                 transfer leadership, or let the state machine offer snapshots \
                 (StateMachine::snapshots)"
            ),
        }
    }
}

/// The status of a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// The member's ID.
    pub id: NodeId,
    /// Role, term and leader.
    pub soft_state: SoftState,
    /// The highest index known to be committed.
    pub commit: Index,
    /// The last applied entry, and the cluster's state as of it.
    pub applied_state: AppliedState,
    /// The latest configuration, which may not be committed.
    pub configuration: Arc<Configuration>,
    /// The member's monotonic clock at its last step, in microseconds.
    pub now_us: u64,
    /// The connected peers, and since when on the clock of `now_us`. A leader counts only peers
    /// that responded within the last election timeout.
    pub connected: Arc<BTreeMap<NodeId, u64>>,
    /// On a leader: when each peer's last message arrived, up to 20 ms too early. Empty in a hosted
    /// group.
    pub heard_us: Arc<BTreeMap<NodeId, u64>>,
    /// When the leader's last heartbeat or entries arrived. On a leader: when a quorum last
    /// responded. `None` before a leader is known.
    pub leader_contact_us: Option<u64>,
    /// Whether requests to this member can be expected to succeed: it exchanges messages of all
    /// kinds with a leader, or as the leader with a quorum, and applies entries in time. It stays
    /// true through an ordinary election, and turns false about four election timeouts after the
    /// last contact.
    pub can_serve: bool,
    /// On a leader: the time of this term in which it could take requests, in microseconds. It
    /// leaves out pauses, and times without a quorum or without progress. Count leases by it. 0 on
    /// other members.
    pub lease_time_us: u64,
    /// This member's estimate of the cluster time, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// By how many milliseconds this machine's wall clock is ahead of the time on which a majority
    /// of the voters agrees. If the voters disagree, it is the largest difference to any of them.
    /// 0 if too few of them answer, and in a hosted group.
    pub clock_offset_ms: i64,
    /// The log's last entry.
    pub last: Index,
    /// The term of that entry.
    pub last_term: Term,
    /// The term of the last entry that this member's own log holds durably.
    pub durable_term: Term,
    /// The log ID before the first retained entry.
    pub last_purged: LogId,
    /// The last index that the state machine has persisted.
    pub machine_durable: Index,
    /// Leader changes seen since the start.
    pub leader_changes: u64,
    /// Snapshots sent completely since the start.
    pub snapshots_sent: u64,
    /// The latest election that this member has begun.
    pub last_election: Option<Election>,
    /// Whether this member [holds](super::Options::holds_version) the cluster version.
    pub holds_version: bool,
    /// Snapshots installed since the start.
    pub snapshots_installed: u64,
    /// Snapshot counts by peer, and the transfers in progress.
    pub snapshots_by_peer: Arc<BTreeMap<NodeId, PeerSnapshots>>,
    /// Whether the member serves nothing until it has installed a snapshot.
    pub needs_snapshot: bool,
    /// Whether the member may have lost entries or votes, to corruption or with an older image of
    /// its disk. It does not vote until it has recovered from a leader.
    pub is_recovering: bool,
    /// What keeps this member from beginning a cluster; `None` once it has entries.
    pub first_start: Option<FirstStartWait>,
    /// A recent claim of another cluster to the address of this member, which has no peers or no
    /// entries.
    pub claim: Option<Claim>,
    /// Whether the log is short of space.
    pub log_full: bool,
    /// The age of the log's oldest incomplete write, in microseconds.
    pub log_stalled_us: u64,
    /// Why this member is quarantined.
    pub quarantine: Option<Quarantine>,
    /// Why this member has diverged.
    pub divergence: Option<Divergence>,
    /// The index of the divergence. Below cluster version 3, no member diverges, and a leader shows
    /// here where the members' hashes differ and none has a majority.
    pub hashes_differ: Option<Index>,
    /// Whether one call of the state machine has lasted for two election timeouts.
    pub is_blocked: bool,
    /// Whether the member has had no contact with a leader, or as the leader with a quorum, for
    /// about four election timeouts.
    pub has_lost_contact: bool,
    /// On a leader: how many committed entries each follower lacked at the last heartbeat.
    pub lags: Arc<BTreeMap<NodeId, u64>>,
    /// Roughly how large a state in memory was when it was last compared or saved; else 0.
    pub state_bytes: u64,
    /// See [`StateMachine::open_sessions`].
    pub open_sessions: u64,
}

impl Status {
    /// Whether the member is quarantined or has diverged, so that it serves no clients.
    #[must_use]
    pub fn refuses_requests(&self) -> bool {
        self.quarantine.is_some() || self.divergence.is_some()
    }

    /// Whether this machine's wall clock is more than a second off, so that it does not count.
    #[must_use]
    pub fn is_clock_stray(&self) -> bool {
        is_stray(self.clock_offset_ms)
    }

    /// Whether the member has applied all entries of earlier terms, and its leader is a known
    /// member.
    #[must_use]
    pub fn knows_members(&self) -> bool {
        let Status { soft_state, applied_state, .. } = self;
        let configuration = applied_state.membership.configuration();
        applied_state.applied.term == soft_state.term
            && soft_state.leader.is_some_and(|leader| configuration.is_member(leader))
    }
}

impl<M: StateMachine> Member<M> {
    /// A problem to report at the start.
    #[must_use]
    pub fn startup_warning(&self) -> Option<StartupWarning> {
        if self.applier.offers() != SnapshotSupport::None {
            return None;
        }
        if self.log.last_purged.index > Index(0) {
            return Some(StartupWarning::NewMembersCannotCatchUp {
                begins: self.log.last_purged.index,
            });
        }
        (self.applier.durable_index() > Index(0)).then_some(StartupWarning::NoSnapshots)
    }

    /// The current status.
    #[must_use]
    pub fn status(&self) -> Status {
        Status {
            id: self.id,
            soft_state: self.raft.soft_state(),
            commit: self.raft.commit_index(),
            applied_state: self.applier.state().clone(),
            configuration: self.members.configuration.clone(),
            now_us: self.now.monotonic_us,
            connected: self.connections.connected(),
            heard_us: Arc::clone(&self.connections.heard_us),
            leader_contact_us: self.connections.leader_contact_us,
            can_serve: self.availability.can_serve,
            lease_time_us: self.availability.lease_time_us,
            time_ms: self.time.estimate_ms(self.now),
            clock_offset_ms: self.time.offset_ms(),
            last: self.raft.last_index(),
            last_term: self.raft.last_log_id().term,
            durable_term: self.raft.term_at(self.raft.durable_index()).unwrap_or_default(),
            last_purged: self.log.last_purged,
            machine_durable: self.machine_durable(),
            leader_changes: self.leader_changes,
            snapshots_sent: self.snapshots.sent,
            last_election: self.last_election,
            holds_version: self.options.holds_version,
            snapshots_installed: self.snapshots.installed,
            snapshots_by_peer: self.snapshots.by_peer.clone(),
            needs_snapshot: self.needs_snapshot(),
            is_recovering: self.raft.recovering().is_some(),
            first_start: self.first_start_wait(),
            claim: self.claim(),
            log_full: self.disk.is_full(),
            log_stalled_us: self.disk.stalled_us(),
            quarantine: self.hashes.quarantine(),
            divergence: self.hashes.divergence(),
            hashes_differ: self.hashes.split(),
            is_blocked: self.is_blocked(),
            has_lost_contact: self.has_lost_contact(),
            lags: Arc::clone(&self.replication.lags),
            state_bytes: self.hashes.state_bytes().unwrap_or(self.snapshots.saver.state_bytes),
            open_sessions: self.applier.progress().open_sessions,
        }
    }
}
