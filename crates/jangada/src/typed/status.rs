//! What a member tells an application about itself.

use std::time::Duration;

use jangada_raft::{Index, NodeId, RoleKind, Term};
use serde::{Deserialize, Serialize};

use crate::handle::naming::Naming;
use crate::handle::queries::ReadContext;
use crate::member;

/// The state of one member, after its last step. The handle of the lower layer
/// ([`Handle::raw`](crate::Handle::raw)) has a more detailed status.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Status {
    /// The member's current term.
    pub term: Term,
    /// The leader of the current term, if this member knows it. In a hosted group, this is the ID
    /// of the leader's host.
    pub leader: Option<NodeId>,
    /// Whether this member is the leader. A leader may have been deposed without knowing it.
    pub is_leader: bool,
    /// The time since this member last heard from a leader. On a leader: since a quorum last
    /// responded. `None` before any leader is known.
    pub leader_contact_age: Option<Duration>,
    /// Whether requests to this member can be expected to succeed, so use it for a readiness
    /// probe. The member exchanges messages of all kinds with a leader, or as the leader with a
    /// quorum, and applies entries in time. This stays true through an ordinary election, and turns
    /// false about four election timeouts after the last contact.
    pub can_serve: bool,
    /// By how many milliseconds this machine's wall clock is ahead of the majority's, if it is more
    /// than a second off. Such a clock does not count for [`Context::time`](crate::Context::time).
    /// Always `None` in a hosted group, because the root group reports its host's clock.
    pub stray_clock_ms: Option<i64>,
    /// The index of the last entry in the member's log, which may not be committed.
    pub last: Index,
    /// The term of the last entry. Of two logs, the one with the higher `last_term` is more up to
    /// date, and `last` decides between equal terms (Raft paper §5.4.1).
    pub last_term: Term,
    /// The highest index that the member knows to be committed.
    pub commit: Index,
    /// The index of the last entry that the member has applied.
    pub applied: Index,
    /// The index of the last entry that the member's saved state covers, so that no restart applies
    /// it again. A command may be deleted from the program once this has passed its last use on
    /// every member.
    #[serde(default)]
    pub saved: Index,
    /// The index of the last entry that the member has purged from its log.
    pub purged: Index,
    /// The highest [command version](crate::StateMachine::COMMAND_VERSION) that all members
    /// support.
    pub command_version: u16,
    /// How many snapshots the member has sent since it started.
    pub snapshots_sent: u64,
    /// How many snapshots the member has installed since it started.
    pub snapshots_installed: u64,
    /// Whether the member refuses requests, because its state differs from the majority's.
    pub is_quarantined: bool,
    /// Whether the member refuses requests, because it cannot tell that its state is right: the
    /// members' states differ and none has a majority, or a replay has given other replies than
    /// before. The log says which. A majority that agrees repairs it, and otherwise
    /// [`Handle::trust_state`](crate::Handle::trust_state) decides.
    pub is_diverged: bool,
    /// Whether one call of the state machine has lasted for two election timeouts.
    pub is_blocked: bool,
    /// Whether the disk of the member's log is short of space.
    pub is_disk_full: bool,
}

impl Status {
    /// Summarises the lower layer's status. `naming` turns the member IDs of a hosted group into
    /// the IDs of their hosts.
    pub(crate) fn of(status: &member::Status, naming: Naming) -> Status {
        Status {
            term: status.soft_state.term,
            leader: status.soft_state.leader.map(|id| naming.show(id)),
            is_leader: status.soft_state.role == RoleKind::Leader,
            leader_contact_age: ReadContext::of(status).leader_contact_age,
            can_serve: status.can_serve,
            stray_clock_ms: status.is_clock_stray().then_some(status.clock_offset_ms),
            last: status.last,
            last_term: status.last_term,
            commit: status.commit,
            applied: status.applied_state.applied.index,
            saved: status.machine_durable,
            purged: status.last_purged.index,
            command_version: status.applied_state.versions().commands,
            snapshots_sent: status.snapshots_sent,
            snapshots_installed: status.snapshots_installed,
            is_quarantined: status.quarantine.is_some(),
            is_diverged: status.hashes_differ.is_some(),
            is_blocked: status.is_blocked,
            is_disk_full: status.log_full,
        }
    }
}
