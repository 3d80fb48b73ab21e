//! The state machine, which the cluster replicates: its traits, its snapshots, what the member
//! stores with it, and the wrappers for durable storage and for sessions.

pub(crate) mod applied_state;
pub(crate) mod durable;
pub(crate) mod saved;
pub(crate) mod sessions;
pub(crate) mod snapshot;
pub(crate) mod versions;

use std::task::{Poll, Waker};

use bytes::Bytes;
use jangada_entry::Entry;
use jangada_raft::Index;

use crate::machine::snapshot::{
    SnapshotError, SnapshotReader, SnapshotStage, SnapshotSupport, StateView,
};

/// The result of one applied command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApplyResult<R> {
    /// The reply for the client.
    pub reply: R,
    /// A digest of the command's *effects*: what it wrote, removed and replied. The member chains
    /// it into the running hash, which reveals members whose states differ.
    pub digest: u64,
}

/// Where a state machine and its queries run.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
#[non_exhaustive]
pub enum Placement {
    /// On its own thread. Batches, queries and snapshots may take any time, and the member still
    /// sends heartbeats, votes and replicates. Each batch costs two thread switches.
    #[default]
    Worker,
    /// On the member's thread. Only for calls that take microseconds: a call that takes an election
    /// timeout deposes a leader.
    Inline,
}

/// The default of [`StateMachine::CHECKSUM_INTERVAL`]. A checksum of some megabytes then costs less
/// than the commands in between.
pub(crate) const CHECKSUM_INTERVAL: u64 = 1 << 16;

/// A deterministic state machine (§2).
///
/// Which methods it needs depends on where it keeps its state:
///
/// - In memory, without snapshots: [`StateMachine::apply`] alone. A networked member then never
///   purges its log.
/// - In memory, with snapshots: [`StateMachine::snapshots`] returns [`SnapshotSupport::Whole`], and
///   [`StateMachine::save`] and [`StateMachine::load`] convert the state.
/// - On disk: implement [`DurableStateMachine`](crate::raw::DurableStateMachine) instead. The other
///   methods here are for storage engines that commit in the background.
///
/// Use no clock, randomness or hash order. Time comes from the log:
/// [`jangada_entry::Header::time_ms`]. A panic stops the member, and resumes in
/// [`Node::wait`](crate::raw::Node::wait).
pub trait StateMachine: Send + 'static {
    /// The reply to a command.
    type Reply: Send + 'static;

    /// The newest command encoding that [`StateMachine::apply`] understands, from 1 to
    /// [`COMMAND_VERSION_MAX`](crate::raw::COMMAND_VERSION_MAX). It must understand all earlier ones,
    /// too ([`jangada_entry::Header::version`]).
    ///
    /// Newer commands are rejected until all members support them. Then the [cluster's command
    /// version](crate::raw::Handle::command_version) rises, and members can no longer be downgraded.
    const COMMAND_VERSION: u16 = 1;

    /// The number of entries between calls of [`StateMachine::checksum`]. It must never change in a
    /// cluster.
    const CHECKSUM_INTERVAL: u64 = CHECKSUM_INTERVAL;

    /// Whether [`StateMachine::end_batch`] persists each batch without waiting for
    /// [`StateMachine::log_durable`]. Entries are then applied only once this member's log holds
    /// them durably.
    const COMMITS_EACH_BATCH: bool = false;

    /// The lowest cluster version ([`FEATURE_LEVEL`](crate::raw::FEATURE_LEVEL)) at which commands of
    /// this encoding may be proposed. For your own encodings, see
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
    /// Methods are never called concurrently. [`StateMachine::is_essential`],
    /// [`StateMachine::is_write_delayed`], [`StateMachine::is_write_stalled`] and
    /// [`StateMachine::durable_index`] always run on the member's thread, and must return at once.
    fn placement(&self) -> Placement {
        Placement::Worker
    }

    /// Applies committed commands in order and pushes one result for each.
    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<Self::Reply>>);

    /// Lets an [inline](Placement::Inline) state machine read what the next batch needs on another
    /// thread. `entries` may include entries that are no commands. No result may depend on it.
    ///
    /// Returns how many of the entries are ready, at least one. The member applies these as a
    /// batch, and then asks about the rest.
    ///
    /// After [`Poll::Pending`], the member goes on with all but applying. It asks again when
    /// `waker` wakes, or earlier. A leader transfers leadership once it has waited for
    /// [`Options::leader_wait_us`](crate::raw::Options). Sessions do not pass this call on.
    fn poll_prefetch(&mut self, entries: &[Entry], _waker: &Waker) -> Poll<usize> {
        Poll::Ready(entries.len())
    }

    /// A checksum of the whole state, computed every [`StateMachine::CHECKSUM_INTERVAL`] entries.
    /// It reveals differences that no [digest](ApplyResult::digest) shows. A member that differs
    /// from the majority is quarantined until a snapshot replaces its state.
    ///
    /// Equal states must give equal checksums in every build. To add or change one later, raise
    /// [`StateMachine::COMMAND_VERSION`], and keep the old result while `command_version` is lower.
    fn checksum(&self, _command_version: u16) -> Option<u64> {
        None
    }

    /// The applied state that [`StateMachine::end_batch`] received with the last batch that was
    /// durable when the state machine was opened. `None` if it starts empty; the member then
    /// applies the log to it again.
    fn recovered(&self) -> Option<Bytes> {
        None
    }

    /// Whether the leader must accept this command although its disk is nearly full, because it
    /// frees space or reports the lack of it. The leader asks before the command is in the log, and
    /// only while space is short.
    fn is_essential(&self, _version: u16, _command: &[u8]) -> bool {
        false
    }

    /// Ends the batch up to `applied`. A persistent state machine stores its effects and the opaque
    /// `applied_state` in one transaction, once [`StateMachine::log_durable`] has reached
    /// `applied`.
    fn end_batch(&mut self, _applied: Index, _applied_state: Bytes) {}

    /// The entries up to `index` are committed, and durable in this member's log.
    ///
    /// After [`Handle::stop`](crate::raw::Handle::stop), an [inline](Placement::Inline) state machine
    /// still gets this call for all that it has applied, unless the log's disk is full.
    fn log_durable(&mut self, _index: Index) {}

    /// Whether a write stall is near. A leader then holds new commands back, but applies those in
    /// its log, so that reads go on. It transfers leadership if the
    /// [durable index](StateMachine::durable_index) stands still for an election timeout meanwhile.
    fn is_write_delayed(&self) -> bool {
        false
    }

    /// Whether the state machine's disk lags too far. The member then begins no batch, so
    /// linearizable reads may wait as well as commands.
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
    /// Nothing is applied or queried meanwhile, so for more than a few megabytes implement
    /// [`StateMachine::view`]. The member calls this for each follower that needs a snapshot, and
    /// otherwise at most once per [`Options::save_after_bytes`](crate::raw::Options).
    ///
    /// # Panics
    /// If neither this method nor `view` is implemented.
    fn save(&self, out: &mut Vec<u8>) {
        let write = self.view().expect("a machine with whole snapshots has `save` or `view`");
        write(out);
    }

    /// For [`SnapshotSupport::Whole`]: replaces [`StateMachine::save`] with a view of the present
    /// state, which another thread writes later.
    ///
    /// Creating it delays applying, so keep it cheap: clone a persistent collection, or
    /// copy-on-write `Arc`s.
    fn view(&self) -> Option<StateView> {
        None
    }

    /// Replaces the whole state with what [`StateMachine::save`] has written on any member. Called
    /// at the start, and for each received snapshot.
    ///
    /// # Errors
    /// [`SnapshotError::Invalid`] for invalid bytes. The previous state must then remain.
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

    /// Opens an empty stage for another member's snapshot, for [`SnapshotSupport::Streamed`], and
    /// discards any earlier one.
    ///
    /// # Errors
    /// If there is no stage at present.
    fn stage(&mut self) -> Result<Box<dyn SnapshotStage>, SnapshotError> {
        Err(SnapshotError::Unavailable)
    }

    /// Switches to the state of the finished stage, including [`StateMachine::durable_index`].
    /// Lengthy work belongs in the stage.
    fn installed(&mut self) {}
}
