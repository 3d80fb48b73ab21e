//! The state machine, which the cluster replicates: its traits, its snapshots, what the member
//! stores with it, and the wrappers for durable storage and for sessions.

pub(crate) mod applied_state;
pub(crate) mod group_history;
pub(crate) mod saved;
pub(crate) mod snapshot;
pub(crate) mod versions;

use std::any::Any;
use std::io;
use std::task::{Poll, Waker};

use bytes::Bytes;
use jangada_entry::{Entry, EntryType, ProposalId};
use jangada_raft::Index;

use crate::machine::snapshot::{
    DigestView, SnapshotError, SnapshotReader, SnapshotStage, SnapshotSupport, SnapshotView,
};
use crate::machine::versions::Versions;

/// The message of a state machine's panic, if it has one.
pub(crate) fn panic_text(panic: &(dyn Any + Send)) -> Option<&str> {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied())
}

/// The result of one applied command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApplyResult<R> {
    /// The reply for the client.
    pub reply: R,
    /// A digest of the command's *effects*: what it wrote, removed and replied. The member chains
    /// it into the running hash, which reveals members whose states differ.
    pub digest: u64,
}

/// What a persistent state machine stores together with the effects of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BatchEnd {
    /// The batch's last entry, which need not be a command.
    pub applied: Index,
    /// The member's encoded applied state as of that entry.
    pub applied_state: Bytes,
}

/// The next timer of a state machine: see [`StateMachine::next_timer`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NextTimer {
    /// The cluster time from which it is due, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The command version that the cluster needs for it.
    pub version: u16,
    /// Tells it from other timers with the same time.
    pub id: u64,
}

/// Whether a leader has appended this entry for a [timer](StateMachine::next_timer). Such an entry
/// is a command without a payload and without a client.
#[must_use]
#[inline]
pub fn is_timer(entry: &Entry) -> bool {
    entry.payload().is_empty()
        && entry.kind() == EntryType::Command
        && entry.header().proposal_id == ProposalId::default()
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
///   [`StateMachine::view`] and [`StateMachine::load`] convert the state.
/// - On disk: implement [`DurableStateMachine`](crate::DurableStateMachine) instead. The other
///   methods here are for storage engines that commit in the background.
///
/// Use no clock, randomness or hash order. Time comes from the log:
/// [`jangada_entry::Header::time_ms`]. A panic stops the member, and
/// [`Node::stopped`](crate::raw::Node::stopped) reports its message.
pub trait StateMachine: Send + 'static {
    /// The reply to a command.
    type Reply: Send + 'static;

    /// The newest command encoding that [`StateMachine::apply`] understands, from 1 to
    /// [`COMMAND_VERSION_MAX`](crate::raw::COMMAND_VERSION_MAX). It must understand all earlier
    /// ones, too ([`jangada_entry::Header::version`]).
    ///
    /// Newer commands are rejected until all members support them. Then the [cluster's command
    /// version](crate::raw::Handle::command_version) rises, and members can no longer be
    /// downgraded.
    const COMMAND_VERSION: u16 = 1;

    /// The number of entries between calls of [`StateMachine::checksum`]. It must never change in a
    /// cluster.
    const CHECKSUM_INTERVAL: u64 = CHECKSUM_INTERVAL;

    /// Whether another build might apply old entries differently. The member then saves the state
    /// when it stops, checks each replay against the running hash that it had before, and gives new
    /// members a snapshot in place of entries that it no longer applies itself.
    ///
    /// A state machine that wraps another must pass this on.
    const GUARDS_REPLAY: bool = false;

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

    /// Tells that committed entries may be lost, because the next batch is the first after a
    /// restore or a forced recovery. A state machine that gives out rising numbers must skip those
    /// that the lost entries may have used. All members get the call at the same entry, and its
    /// effect belongs to that batch.
    ///
    /// `date_ms` is the [date](jangada_raft::Term::date_ms) of the new history. A state machine
    /// that wraps another must pass this call on.
    fn begin_history(&mut self, _date_ms: u64) {}

    /// Applies a batch and ends it. The member calls only this method, which by default calls
    /// [`StateMachine::apply`] and then [`StateMachine::end_batch`].
    ///
    /// The applied state contains the running hash, so it is known only once the commands have run.
    /// A transaction that borrows its database cannot be kept from one call to the next, however.
    /// Such a state machine overrides this method: it pushes one result for each command, calls
    /// `finish`, which takes the results, and stores what that returns. No reply leaves the member
    /// before this method has returned.
    ///
    /// A state machine that wraps another must pass this call on.
    fn apply_batch(
        &mut self,
        commands: &[Entry],
        results: &mut Vec<ApplyResult<Self::Reply>>,
        finish: impl FnOnce(&mut Vec<ApplyResult<Self::Reply>>) -> BatchEnd,
    ) {
        self.apply(commands, results);
        let BatchEnd { applied, applied_state } = finish(results);
        self.end_batch(applied, applied_state);
    }

    /// Whether the state machine persists each batch without waiting for
    /// [`StateMachine::log_durable`]. Entries are then applied only once this member's log holds
    /// them durably. Asked once, at the start.
    fn commits_each_batch(&self) -> bool {
        false
    }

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

    /// Whether an [inline](Placement::Inline) state machine may need a good part of an election
    /// timeout for this batch. Members then allow for each other's silence. `entries` may include
    /// entries that are no commands. A state machine that wraps another must pass this call on.
    fn is_long(&self, _entries: &[Entry]) -> bool {
        false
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

    /// Whether members compare their states with [`StateMachine::digest_view`]. Asked once, at the
    /// start. It needs [`SnapshotSupport::Whole`].
    fn compares_states(&self) -> bool {
        false
    }

    /// A view of the whole present state, whose digest another thread computes. Only members with
    /// the same [`StateMachine::COMMAND_VERSION`] compare these digests, outside the running hash.
    fn digest_view(&self) -> Option<DigestView> {
        None
    }

    /// The earliest timer. Asked after each batch, with the cluster's command version.
    ///
    /// Once the timer is due, the leader appends [an entry](is_timer) of that version, which begins
    /// a batch. By then the timer may be gone, so [`StateMachine::apply`] must look again.
    fn next_timer(&self, _command_version: u16) -> Option<NextTimer> {
        None
    }

    /// The number of clients' sessions, for the metrics. Asked after each batch.
    fn open_sessions(&self) -> u64 {
        0
    }

    /// Tells the versions that all members support, at the start and after each change. A
    /// [view](StateMachine::view) must be in a format that all of them can load.
    fn versions_changed(&mut self, _versions: Versions) {}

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
    /// After [`Handle::stop`](crate::raw::Handle::stop), an [inline](Placement::Inline) state
    /// machine still gets this call for all that it has applied, unless the log's disk is full.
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

    /// Asks a state machine with [`SnapshotSupport::Streamed`] to persist all that
    /// [`StateMachine::log_durable`] allows, and to raise its [`StateMachine::durable_index`].
    ///
    /// On a host with several groups, the entries of an idle group would otherwise keep old
    /// segments of the shared log alive. A state machine that persists every batch within moments
    /// need do nothing. One that wraps another must pass this call on.
    fn persist(&mut self) {}

    /// Which snapshots the state machine supports. The value must never change.
    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::None
    }

    /// A view of the whole present state, for [`SnapshotSupport::Whole`]. Another thread writes it
    /// to a file later, while applying continues.
    ///
    /// The member asks for one after every [`Options::save_after_bytes`](crate::raw::Options) of
    /// entries, or after as many bytes as the last saved state has, if that is more. It also asks
    /// if a backup or a follower needs a state that is newer than the saved one.
    fn view(&self) -> SnapshotView {
        SnapshotView::new(|_| Err(io::Error::other("the state machine does not implement `view`")))
    }

    /// Replaces the whole state with what a [view](StateMachine::view) has written on any member.
    /// Called at the start, and for each received snapshot. `input` is buffered, has passed its
    /// checksum, and ends where the state ends.
    ///
    /// # Errors
    /// [`SnapshotError::Invalid`] for invalid bytes. The previous state must then remain.
    fn load(&mut self, _input: &mut dyn io::Read) -> Result<(), SnapshotError> {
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
