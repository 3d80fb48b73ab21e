//! The status of groups and hosts, as a host reports it to applications.

use jangada_net::Trouble;
use jangada_raft::{Index, NodeId};
use serde::{Deserialize, Serialize};

use crate::member::GroupId;

/// A group, as far as its member on this host knows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupStatus {
    /// The group.
    pub id: GroupId,
    /// Whether the member on this host serves.
    pub state: GroupState,
    /// The hosts that vote, ordered by ID, as of the last applied entry. During a move these may be
    /// the old and the new ones. Empty until a new member has received the configuration.
    pub hosts: Vec<NodeId>,
    /// The hosts whose members are catching up, and will vote once they have caught up.
    pub joining: Vec<NodeId>,
    /// The host of the leader, if this member knows it.
    pub leader: Option<NodeId>,
    /// The last entry that this member has applied.
    pub applied: Index,
    /// The hosts that are up but whose members cannot serve, this one included, ordered by ID. The
    /// list may be a few seconds old.
    #[serde(rename = "troubles")]
    pub problems: Vec<(NodeId, MemberProblem)>,
}

/// Why a member of a group cannot serve, although its host is up.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum MemberProblem {
    /// The member has stopped with an error, which [`GroupState::Failed`] shows on its own host.
    Failed,
    /// The member's state differs from that of a majority, so it waits for a snapshot.
    Quarantined,
    /// The member leads, and has found that the states differ and no majority agrees on one.
    Diverged,
    /// One call of the state machine has lasted for two election timeouts, or waits for a worker.
    Blocked,
}

impl MemberProblem {
    /// The problem that a host has reported to its peers.
    pub(crate) fn of(trouble: Trouble) -> MemberProblem {
        match trouble {
            Trouble::Failed => MemberProblem::Failed,
            Trouble::Quarantined => MemberProblem::Quarantined,
            Trouble::Diverged => MemberProblem::Diverged,
            Trouble::Blocked => MemberProblem::Blocked,
        }
    }
}

/// Whether the member of a group on this host serves.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum GroupState {
    /// The member's state machine and log are being opened.
    Opening,
    /// The member runs, and has a handle.
    Running,
    /// The member's state differs from that of a majority. Its handle refuses requests until a
    /// snapshot has replaced the state.
    Quarantined,
    /// The members' states differ, and no majority agrees on one. They keep serving, so replies
    /// depend on the member that is asked.
    Diverged,
    /// One call of the state machine has lasted for two election timeouts, or waits for a worker.
    /// Requests to this member wait for it.
    Blocked,
    /// The member has stopped with this error. The next start of the host tries to open it again.
    Failed(String),
}

/// A host of the cluster, as far as this host knows it. Hosts report their figures once a second.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostStatus {
    /// The host's member ID in the root group.
    pub id: NodeId,
    /// Whether the host is connected to this host, and runs groups.
    pub is_up: bool,
    /// Whether the disk of the host's log is short of space, so that the host takes no new members.
    pub is_full: bool,
    /// The number of hosted groups that have a member on the host.
    pub members: u32,
    /// How many of those members lead.
    pub leaders: u32,
}
