//! What a member reports about itself.

use std::collections::BTreeMap;
use std::sync::Arc;

use jangada_raft::{Configuration, Index, LogId, NodeId, SoftState};

use super::{Member, PeerSnapshots};
use crate::applied_state::AppliedState;
use crate::machine::StateMachine;
use crate::metadata::Quarantine;
use crate::snapshot::SnapshotSupport;

/// A problem that does not prevent the start, but should be reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum StartupWarning {
    /// The state machine persists its state and supports no snapshots, so the log is never purged.
    /// If the log ever loses its first entries, no new member can catch up.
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
    /// Role, term and leader.
    pub soft_state: SoftState,
    /// The highest index known to be committed.
    pub commit: Index,
    /// The last applied entry, with the cluster time, the running hash, the membership and the
    /// cluster version as of it.
    pub applied_state: AppliedState,
    /// The configuration in force here, which may not be committed.
    pub configuration: Arc<Configuration>,
    /// The member's monotonic clock at its last step, in microseconds.
    pub now_us: u64,
    /// The connected peers, and since when on that clock. A leader counts only peers that have
    /// answered it within the last election timeout.
    pub connected: Arc<BTreeMap<NodeId, u64>>,
    /// On a leader: when it last received a message from each peer, on that clock. The time may be
    /// up to 20 ms too early.
    pub heard_us: Arc<BTreeMap<NodeId, u64>>,
    /// When this member last received a heartbeat or entries from its leader, on that clock. On a
    /// leader: when a quorum last responded, as of its last heartbeat. `None` before the first
    /// leader is known.
    pub leader_contact_us: Option<u64>,
    /// The log's last entry.
    pub last: Index,
    /// The log ID before the first entry that the log retains.
    pub last_purged: LogId,
    /// The last index that the state machine has persisted.
    pub machine_durable: Index,
    /// How many leader changes the member has seen since it started.
    pub leader_changes: u64,
    /// How many snapshots this member has sent completely since it started.
    pub snapshots_sent: u64,
    /// How many snapshots it has installed since it started.
    pub snapshots_installed: u64,
    /// The same by peer, and the transfers in progress.
    pub snapshots_by_peer: Arc<BTreeMap<NodeId, PeerSnapshots>>,
    /// Whether the state machine needs entries that no longer are in the log. The member serves
    /// nothing until it has installed a snapshot.
    pub needs_snapshot: bool,
    /// Whether the log may have lost entries to corruption. The member does not vote until a leader
    /// has replaced them.
    pub is_recovering: bool,
    /// Whether the log is short of space.
    pub log_full: bool,
    /// How long the log's oldest incomplete write has taken, in microseconds.
    pub log_stalled_us: u64,
    /// Why this member is quarantined, if it is.
    pub quarantine: Option<Quarantine>,
    /// On the leader: where the members' states differ without a majority for one of them.
    pub hashes_differ: Option<Index>,
}

impl<M: StateMachine> Member<M> {
    /// A problem that the program should report when it starts this member.
    #[must_use]
    pub fn startup_warning(&self) -> Option<StartupWarning> {
        if self.applier.offers() != SnapshotSupport::None {
            return None;
        }
        if Index(0) < self.log.last_purged.index {
            return Some(StartupWarning::NewMembersCannotCatchUp {
                begins: self.log.last_purged.index,
            });
        }
        (Index(0) < self.applier.durable_index()).then_some(StartupWarning::NoSnapshots)
    }

    /// The member's present status.
    #[must_use]
    pub fn status(&self) -> Status {
        Status {
            soft_state: self.raft.soft_state(),
            commit: self.raft.commit_index(),
            applied_state: self.applier.state().clone(),
            configuration: self.members.configuration.clone(),
            now_us: self.now.monotonic_us,
            connected: self.connections.connected(),
            heard_us: Arc::clone(&self.connections.heard_us),
            leader_contact_us: self.connections.leader_contact_us,
            last: self.raft.last_index(),
            last_purged: self.log.last_purged,
            machine_durable: self.machine_durable(),
            leader_changes: self.leader_changes,
            snapshots_sent: self.snapshots.sent,
            snapshots_installed: self.snapshots.installed,
            snapshots_by_peer: self.snapshots.by_peer.clone(),
            needs_snapshot: self.needs_snapshot(),
            is_recovering: self.raft.recovering().is_some(),
            log_full: self.disk.is_full(),
            log_stalled_us: self.disk.stalled_us(),
            quarantine: self.hashes.quarantine(),
            hashes_differ: self.hashes.split(),
        }
    }
}
