//! The faults and requests of a script.

use jangada_raft::NodeId;

/// What a person can do to the cluster. Members are numbered from 1 to
/// [`MEMBERS_MAX`](super::MEMBERS_MAX).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Ends the process. A sync in progress completes. Its peers notice, because its port refuses
    /// connections.
    Kill(NodeId),
    /// Cuts the host's power. It loses unsynced writes, and its peers notice nothing.
    PowerOff(NodeId),
    /// Cuts the host's power, zeroes the batches of its log and deletes its state machine. The
    /// log's last record, with term and vote, remains.
    LoseLog(NodeId),
    /// Starts the process from what its disk holds.
    Restart(NodeId),
    /// Stops the process until it is resumed. Messages wait for it.
    Pause(NodeId),
    /// Continues a paused process.
    Resume(NodeId),
    /// Makes the syncs that start from now on slow.
    SlowDisk(NodeId),
    /// Ends [`Action::SlowDisk`].
    FastDisk(NodeId),
    /// Fires the member's election timer now.
    Timeout(NodeId),
    /// Cuts the link from the first member to the second. A message on it is lost, and breaks its
    /// connection.
    Cut(NodeId, NodeId),
    /// Ends [`Action::Cut`].
    Connect(NodeId, NodeId),
    /// Cuts all links between these members and the others.
    Isolate(Vec<NodeId>),
    /// Restores all links.
    Heal,
    /// Loses the message in flight from the first member to the second that has this many older
    /// ones before it. That breaks its connection, whose other messages are lost as well.
    Lose(NodeId, NodeId, usize),
    /// Proposes a command to this member, or to the newest leader.
    Propose(Option<NodeId>),
    /// Requests a linearizable read from this member, or from the newest leader.
    Read(Option<NodeId>),
    /// Asks the newest leader to transfer leadership to this member.
    Transfer(NodeId),
    /// Asks the newest leader for these voters, and starts those that are new.
    Voters(Vec<NodeId>),
    /// From now on, election timers fire only by [`Action::Timeout`].
    ManualTimers,
    /// Ends [`Action::ManualTimers`].
    RandomTimers,
    /// Limits the number of entries in one append request, to at least 1. A process reads this
    /// limit when it starts, so the running members restart.
    Batch(u64),
}

impl Action {
    /// The members that must exist before the action.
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
