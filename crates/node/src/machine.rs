//! The state machine, which the cluster replicates.

use bytes::Bytes;
use jangada_entry::Entry;
use jangada_raft::Index;

use crate::snapshot::{SnapshotError, SnapshotReader, SnapshotStage, SnapshotSupport, StateView};

/// The result of one applied command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApplyResult<R> {
    /// The reply for the client, on the member that it asked.
    pub reply: R,
    /// A digest of the command's *effects*: what it wrote, removed and replied. The node chains it
    /// into the running hash, which reveals members whose states differ.
    pub digest: u64,
}

/// Where a state machine and its queries run: see [`StateMachine::placement`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Placement {
    /// On a thread of its own. Batches, queries and snapshots may take any time, and the member
    /// still sends heartbeats, votes and replicates. Each batch costs two thread switches.
    #[default]
    Worker,
    /// On the member's thread, which does nothing else in the meantime. A call that takes an
    /// election timeout deposes a leader. Only for state machines and queries that take
    /// microseconds.
    Inline,
}

/// The default of [`StateMachine::CHECKSUM_INTERVAL`]. A checksum of some megabytes then costs less
/// than the commands in between.
pub(crate) const CHECKSUM_INTERVAL: u64 = 1 << 16;

/// A deterministic state machine (§2): the same commands in the same order lead to the same state
/// and the same results on every member.
///
/// Which methods it needs depends on where it keeps its state:
///
/// - In memory, without snapshots: [`StateMachine::apply`] alone. The log is then never purged,
///   except in a cluster within one process.
/// - In memory, with snapshots: [`StateMachine::snapshots`] returns [`SnapshotSupport::Whole`], and
///   [`StateMachine::save`] and [`StateMachine::load`] convert the state. The node keeps snapshot
///   files and purges the log up to them.
/// - On disk: implement [`DurableStateMachine`](crate::DurableStateMachine) instead. The other
///   methods here are for storage engines that commit in the background and stream their own
///   snapshots.
///
/// Use no clock, no randomness and no iteration in hash order. Time comes from the log:
/// [`jangada_entry::Header::time_ms`]. A panic means a broken invariant. It stops the member, fails
/// the requests of its clients, and resumes in the caller of [`Node::wait`](crate::Node::wait).
pub trait StateMachine: Send + 'static {
    /// The reply to a command.
    type Reply: Send + 'static;

    /// The newest encoding of commands that [`StateMachine::apply`] understands, from 1 to
    /// [`COMMAND_VERSION_MAX`](crate::COMMAND_VERSION_MAX). It must understand all earlier ones,
    /// too: [`jangada_entry::Header::version`] tells them apart.
    ///
    /// The [cluster's command version](crate::Handle::command_version) rises once all members
    /// support a higher one. Until then, newer commands are rejected, and members can be
    /// downgraded. Afterwards, older programs do not run in this cluster.
    const COMMAND_VERSION: u16 = 1;

    /// The number of log entries from one [`StateMachine::checksum`] to the next. It must be the
    /// same in all programs that ever apply this cluster's log.
    const CHECKSUM_INTERVAL: u64 = CHECKSUM_INTERVAL;

    /// Whether the state machine persists each batch in [`StateMachine::end_batch`], without
    /// waiting for [`StateMachine::log_durable`]. It then receives an entry only once this member's
    /// own log holds it durably.
    const COMMITS_EACH_BATCH: bool = false;

    /// The lowest cluster version at which every member understands commands of this encoding: see
    /// [`Handle::supports_version`](crate::Handle::supports_version). Earlier proposals are
    /// rejected. The cluster version is this library's own
    /// ([`FEATURE_LEVEL`](crate::FEATURE_LEVEL)). For your own encodings, see
    /// [`StateMachine::COMMAND_VERSION`].
    #[must_use]
    fn required_cluster_version(_version: u16) -> u16
    where
        Self: Sized,
    {
        0
    }

    /// Where the state machine runs. Asked once, at the start.
    ///
    /// Its methods are never called concurrently. Even with a worker, these run on the member's
    /// thread and must return at once: [`StateMachine::is_essential`],
    /// [`StateMachine::is_write_stalled`] and [`StateMachine::durable_index`].
    fn placement(&self) -> Placement {
        Placement::Worker
    }

    /// Applies committed commands in order and pushes one result for each.
    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<Self::Reply>>);

    /// A checksum of the whole state, or `None` if there is none. Every member computes it between
    /// the same two entries, every [`StateMachine::CHECKSUM_INTERVAL`] entries, and chains it into
    /// its running hash. This reveals differences that no [digest](ApplyResult::digest) shows. A
    /// member that differs from the majority is quarantined until a snapshot replaces its state.
    ///
    /// All programs in a cluster must return the same for equal states. To add or change a checksum
    /// later, raise [`StateMachine::COMMAND_VERSION`], and keep the old result while the cluster's
    /// `command_version` is lower.
    fn checksum(&self, _command_version: u16) -> Option<u64> {
        None
    }

    /// The node's applied state as of the last batch that was durable when the state machine was
    /// opened, or `None` if it starts empty. A state machine that persists nothing always starts
    /// empty, and the node applies the whole log to it again.
    fn recovered(&self) -> Option<Bytes> {
        None
    }

    /// Whether the leader must accept this command although the log's disk is nearly full, because
    /// it frees space or reports the lack of it. The leader asks before the command is in the log,
    /// and only while space is short.
    fn is_essential(&self, _version: u16, _command: &[u8]) -> bool {
        false
    }

    /// Ends a batch. `applied` is the last index that the batch covers, and `applied_state`
    /// the node's encoded [`AppliedState`](crate::AppliedState) as of that index. A state machine
    /// that persists its state stores the batch's effects and these opaque bytes in one
    /// transaction, but not before [`StateMachine::log_durable`] has reached `applied`.
    fn end_batch(&mut self, _applied: Index, _applied_state: Bytes) {}

    /// This member's own log has persisted the entries up to `index`. They are also committed, so
    /// they will not be replaced.
    fn log_durable(&mut self, _index: Index) {}

    /// Whether writes are stalled: the state machine's disk lags, and the backlog fills memory.
    /// While this is true, the node begins no batch, and the log keeps new entries.
    fn is_write_stalled(&self) -> bool {
        false
    }

    /// The last index whose batch the state machine has persisted. The log is purged at most up to
    /// it.
    fn durable_index(&self) -> Index {
        Index(0)
    }

    /// Which snapshots the state machine supports. The value must never change.
    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::None
    }

    /// Writes the whole state to `out`, for [`SnapshotSupport::Whole`].
    ///
    /// Until it returns, the member applies nothing and runs no query. An
    /// [inline](Placement::Inline) state machine also delays heartbeats. That suits states which
    /// are written in a few milliseconds, which means some megabytes. For larger states, implement
    /// [`StateMachine::view`] as well. The node calls this for each follower that needs a snapshot,
    /// and otherwise after [`Options::save_after_bytes`](crate::Options) of commands at the
    /// earliest.
    ///
    /// # Panics
    /// If the state machine implements neither this method nor `view`: an empty snapshot would lose
    /// the state.
    fn save(&self, out: &mut Vec<u8>) {
        let write = self.view().expect("a machine with whole snapshots has `save` or `view`");
        write(out);
    }

    /// Returns a view of the whole present state, for [`SnapshotSupport::Whole`]. The view writes
    /// what [`StateMachine::save`] would write, but later and on another thread. It replaces
    /// `save`.
    ///
    /// Only creating the view delays applying, so it should be cheap compared with writing the
    /// state. Clone a persistent collection, or an `Arc` of each large part that is copied on the
    /// next write. The view's memory stays in use until it is written, which takes as long as the
    /// disk needs.
    fn view(&self) -> Option<StateView> {
        None
    }

    /// Replaces the whole state with a state that [`StateMachine::save`] has written, on this or
    /// another member, for [`SnapshotSupport::Whole`]. The node calls it at the start, and on a
    /// follower that has received a snapshot. That follower neither applies entries nor runs
    /// queries until this returns.
    ///
    /// # Errors
    /// [`SnapshotError::Invalid`] if the bytes are not a state. The previous state must then
    /// remain.
    fn load(&mut self, _state: &[u8]) -> Result<(), SnapshotError> {
        Err(SnapshotError::Invalid("it does not implement `load`".to_owned()))
    }

    /// Returns a view of a state that is at least as new as [`StateMachine::durable_index`], for
    /// [`SnapshotSupport::Streamed`]. `resume` is the token of the last chunk that the receiver has
    /// staged, perhaps from an older view or from another member. The view continues after that
    /// chunk if the state machine can do so.
    ///
    /// # Errors
    /// If there is no view at present.
    fn snapshot(
        &mut self,
        _resume: Option<&[u8]>,
    ) -> Result<Box<dyn SnapshotReader>, SnapshotError> {
        Err(SnapshotError::Unavailable)
    }

    /// Opens an empty stage for another member's snapshot, for [`SnapshotSupport::Streamed`]. This
    /// discards what an earlier stage has received.
    ///
    /// # Errors
    /// If there is no stage at present.
    fn stage(&mut self) -> Result<Box<dyn SnapshotStage>, SnapshotError> {
        Err(SnapshotError::Unavailable)
    }

    /// The last opened stage has finished. From now on, the state machine's state is the staged
    /// one, including [`StateMachine::durable_index`]. Lengthy work belongs to the stage, above
    /// all if the state machine runs [inline](Placement::Inline).
    fn installed(&mut self) {}
}
