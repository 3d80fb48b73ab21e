//! A script's faults and requests.

use jangada_raft::NodeId;

/// An action on the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Ends the process. Its peers notice, and a sync in progress completes.
    Kill(NodeId),
    /// Cuts the power. Unsynced writes are lost, and peers notice nothing.
    PowerOff(NodeId),
    /// Cuts the power and destroys the log and state machine. Term and vote remain.
    LoseLog(NodeId),
    /// Restarts from the disk.
    Restart(NodeId),
    /// Pauses the process. Messages wait.
    Pause(NodeId),
    /// Continues a paused process.
    Resume(NodeId),
    /// Slows later syncs.
    SlowDisk(NodeId),
    /// Ends [`Action::SlowDisk`].
    FastDisk(NodeId),
    /// Fires the election timer.
    Timeout(NodeId),
    /// Cuts the link from the first member to the second.
    Cut(NodeId, NodeId),
    /// Ends [`Action::Cut`].
    Connect(NodeId, NodeId),
    /// Cuts these members off from the others.
    Isolate(Vec<NodeId>),
    /// Restores all links.
    Heal,
    /// Loses the message at this position on the link, counted from 0, and breaks its connection.
    Lose(NodeId, NodeId, usize),
    /// Proposes a command to this member or the newest leader.
    Propose(Option<NodeId>),
    /// Requests a linearizable read from this member or the newest leader.
    Read(Option<NodeId>),
    /// Transfers leadership to this member.
    Transfer(NodeId),
    /// Changes the voters, and starts new ones.
    Voters(Vec<NodeId>),
    /// Election timers then fire only by [`Action::Timeout`].
    ManualTimers,
    /// Ends [`Action::ManualTimers`].
    RandomTimers,
    /// Limits the entries per append request. Restarts the running members.
    Batch(u64),
}

impl Action {
    pub(super) fn members(&self) -> Vec<NodeId> {
        match *self {
            Action::Kill(id)
            | Action::PowerOff(id)
            | Action::LoseLog(id)
            | Action::Restart(id)
            | Action::Pause(id)
            | Action::Resume(id)
            | Action::SlowDisk(id)
            | Action::FastDisk(id)
            | Action::Timeout(id)
            | Action::Transfer(id) => vec![id],
            Action::Cut(from, to) | Action::Connect(from, to) | Action::Lose(from, to, _) => {
                vec![from, to]
            }
            Action::Isolate(ref side) => side.clone(),
            Action::Propose(id) | Action::Read(id) => id.into_iter().collect(),
            Action::Heal
            | Action::Voters(_)
            | Action::ManualTimers
            | Action::RandomTimers
            | Action::Batch(_) => Vec::new(),
        }
    }
}
