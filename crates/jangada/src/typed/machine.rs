//! The traits that an application implements.

use std::time::{Duration, SystemTime};
use std::{fmt, io};

use jangada_entry::Header;
use jangada_raft::{Index, Term};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::machine::snapshot::{DigestView, SnapshotView};
use crate::machine::{CHECKSUM_INTERVAL, Placement};
use crate::member::GroupId;
use crate::typed::digest::{digest, state_digest};
use crate::typed::encoding::{self, StateRules};
use crate::typed::sessions::SessionLimits;
use crate::typed::waiters::ChangedKeys;

/// The size of the buffer through which a state is written or read. Serde moves a few bytes at a
/// time, and 64 KiB makes the cost of the underlying reads and writes negligible.
pub(crate) const STREAM_BUFFER_BYTES: usize = 64 << 10;

/// A deterministic state machine (§2) that keeps its state in memory. For a state on disk,
/// implement [`DurableStateMachine`](crate::DurableStateMachine) instead.
///
/// Every member applies the same commands in the same order, and must reach the same state and the
/// same replies. So [`StateMachine::apply`] must not depend on a clock, on randomness, or on the
/// order in which a `HashMap` iterates. Take the time from the command's [`Context`] instead.
/// Members compare the [`digest`] of each reply, and from time to time their whole states. A member
/// that differs from the majority is quarantined until a snapshot has replaced its state.
///
/// After a crash, a member applies the commands since its last saved state again, with the build
/// that it then runs. If their replies differ, it [does not serve](crate::Status::is_diverged).
///
/// The library writes the state to snapshots, so that it can purge the log. To support snapshots,
/// derive `Clone`, `Serialize` and `Deserialize`, or implement [`Snapshot`].
///
/// # Encoding
///
/// Commands, stored replies and the state are encoded as MessagePack, with the names of fields and
/// variants. You may therefore reorder them, or add a field with `#[serde(default)]`, and still
/// read the logs and snapshots of earlier builds. You may not rename them. A stored field that
/// has a value and that nothing reads stops the member, unless it is
/// [dropped](StateMachine::DROPPED_FIELDS). Also note:
///
/// - A type must read what it writes. One with `skip_serializing_if` but without `default` does
///   not, nor does a 128-bit integer within an enum with `tag` or `untagged`, or within a flattened
///   field. Nor does an `untagged` enum of which an earlier variant fits a later one. Such a
///   command is refused. Such a state stops the member at its next snapshot, with the
///   field in the error, and the log is kept for a corrected build.
/// - In those same places, serde cannot give a variant of a plain enum its first field.
/// - `Some(None)` differs from `None`. If a field has a `deserialize_with` that does the same
///   for JSON, it needs the matching `serialize_with`, or that value is refused.
/// - Serde encodes a `Vec<u8>` number by number. For large values, `serde_bytes` or `bytes::Bytes`
///   is smaller and faster.
/// - Serde is recursive. A command with more than 256 levels of collections, structs and variants
///   is refused as [`Unencodable`](crate::ProposeError::Unencodable). A state must fit the stack of
///   the thread that loads it, so if clients decide how deep a tree grows, limit the depth in
///   `apply` or keep the nodes in a flat map.
/// - The size of a stored reply decides when sessions are evicted, so a reply must have the same
///   size in every build. Give a new field of a reply the type `Option` and
///   `#[serde(skip_serializing_if = "Option::is_none")]`, and fill it only for commands of a new
///   [version](StateMachine::COMMAND_VERSION).
pub trait StateMachine: Snapshot + Send + 'static {
    /// The type of the commands that clients propose. Every member applies a copy that it has
    /// decoded from the log, even the member that proposed the command.
    type Command: Serialize + DeserializeOwned + Send + 'static;

    /// The type of the replies that proposing clients receive. A session stores each reply, in case
    /// the client repeats the command.
    type Reply: Serialize + DeserializeOwned + Send + 'static;

    /// The newest version of commands that this build can apply, from 1 to 256. The build must
    /// still apply all earlier versions.
    ///
    /// During a rolling upgrade, an old member would stop at a command or a field that it does not
    /// know. So when you add a command or change its effect,
    /// raise this number, and return it from [`StateMachine::command_version`] for that command.
    /// The command is then refused until every member supports it. From then on, members can no
    /// longer be downgraded.
    ///
    /// For example, a new build adds the command `Remove` beside `Add`. It sets this constant to 2,
    /// and `command_version` returns 1 for `Add` and 2 for `Remove`. While members A and B run the
    /// new build and C runs the old one, `Add` works, and `Remove` fails with
    /// [`UnsupportedVersion`](crate::ProposeError::UnsupportedVersion). Once C is upgraded too, the
    /// cluster moves to version 2 and accepts `Remove`.
    const COMMAND_VERSION: u16 = 1;

    /// The limits on sessions and their stored replies. They must never change in a cluster.
    const SESSION_LIMITS: SessionLimits = SessionLimits::DEFAULT;

    /// The number of entries between calls of [`StateMachine::checksum`]. The interval must never
    /// change in a cluster, because all members must compute their checksums at the same entries.
    const CHECKSUM_INTERVAL: u64 = CHECKSUM_INTERVAL;

    /// The thread on which commands are applied and queries run. By default the state machine runs
    /// on a worker thread, so a slow call does not hold up Raft.
    const PLACEMENT: Placement = Placement::Worker;

    /// The names of fields that earlier builds have stored, in the state or in commands, and whose
    /// values this build gives up. Keep a name for as long as you may restore a backup with it.
    ///
    /// Raise [`StateMachine::COMMAND_VERSION`] with each new name. Earlier builds that lack the
    /// name then refuse this build's snapshots, in which the values are gone.
    const DROPPED_FIELDS: &'static [&'static str] = &[];

    /// Whether members compare their whole states, if those are `Serialize`. Each comparison clones
    /// the state, and they are spaced so as to cost a few per cent of the time at most.
    ///
    /// They ignore the order within collections, and fields that are `None`, zero, `false` or
    /// empty. They pause while the members have different [`StateMachine::COMMAND_VERSION`]s, so
    /// raise that with any other change of what the state serialises.
    const COMPARES_STATES: bool = true;

    /// Up to which encoded size a state is read back whole when it is saved, which takes the memory
    /// of another copy. By default there is no limit.
    ///
    /// Beyond it, large collections receive only their first elements, and nothing is compared. So
    /// the save shows that the state can be loaded, but not that it is the same.
    const READ_BACK_BYTES_MAX: u64 = u64::MAX;

    /// Applies a committed command.
    ///
    /// A panic stops the member, and every other member that applies the command. So report an
    /// invalid command in the reply.
    fn apply(&mut self, command: Self::Command, context: &Context) -> Self::Reply;

    /// The [`StateMachine::COMMAND_VERSION`] that a member needs to apply this command.
    fn command_version(_command: &Self::Command) -> u16 {
        1
    }

    /// Whether the leader must accept this command although its disk is nearly full, because the
    /// command frees space.
    fn is_essential(_command: &Self::Command) -> bool {
        false
    }

    /// The earliest timer: a cluster time, and the command that is applied once it has come.
    ///
    /// Every member applies that command at the same place in the log, with a [`Context::time`]
    /// that is not before the timer's. The reply is dropped. The command must remove or postpone
    /// the timer, or it fires again. A group without a due timer writes nothing.
    ///
    /// This is called after each batch, so keep the timers sorted. The result must depend only on
    /// the state and on `command_version`, which is the cluster's. To add or change timers later,
    /// raise [`StateMachine::COMMAND_VERSION`], and keep the old result while that is lower.
    fn next_timer(&self, _command_version: u16) -> Option<(SystemTime, Self::Command)> {
        None
    }

    /// Names the keys whose state a command may change, so that it makes only their
    /// [waiters](crate::Handle::wait_for_key) look again. By default it may change all.
    fn changed_keys(_command: &Self::Command, keys: &mut ChangedKeys) {
        keys.add_all();
    }

    /// A checksum of the whole state, which members compare every
    /// [`StateMachine::CHECKSUM_INTERVAL`] entries. Only a state with a [`Snapshot`] of its own
    /// needs one, since others are [compared anyway](StateMachine::COMPARES_STATES). The member
    /// applies nothing while it computes a checksum.
    ///
    /// Equal states must give equal checksums in every build. So list the fields, as in
    /// `jangada::digest(&(&self.stock, self.sum))`: `digest(self)` changes with each new one. To
    /// add or change a checksum later, raise [`StateMachine::COMMAND_VERSION`], and keep the old
    /// result while `command_version` is below the new version.
    fn checksum(&self, _command_version: u16) -> Option<u64> {
        None
    }
}

/// The commands and replies of a state machine, wherever it keeps its state.
///
/// Every [`StateMachine`] implements this trait automatically, with its items of the same names.
/// Implement the trait yourself only for a [`DurableStateMachine`](crate::DurableStateMachine).
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a state machine",
    note = "for a state in memory, implement `jangada::StateMachine`",
    note = "for a state on disk, implement `jangada::Replicated` and `jangada::DurableStateMachine`"
)]
pub trait Replicated: Send + 'static {
    /// See [`StateMachine::Command`].
    type Command: Serialize + DeserializeOwned + Send + 'static;

    /// See [`StateMachine::Reply`].
    type Reply: Serialize + DeserializeOwned + Send + 'static;

    /// See [`StateMachine::COMMAND_VERSION`].
    const COMMAND_VERSION: u16 = 1;

    /// See [`StateMachine::SESSION_LIMITS`].
    const SESSION_LIMITS: SessionLimits = SessionLimits::DEFAULT;

    /// See [`StateMachine::CHECKSUM_INTERVAL`].
    const CHECKSUM_INTERVAL: u64 = CHECKSUM_INTERVAL;

    /// See [`StateMachine::DROPPED_FIELDS`]. Here it concerns only commands.
    const DROPPED_FIELDS: &'static [&'static str] = &[];

    // These two matter only in memory. They are here for a state machine that wraps either kind.
    #[doc(hidden)]
    const COMPARES_STATES: bool = true;
    #[doc(hidden)]
    const READ_BACK_BYTES_MAX: u64 = u64::MAX;

    /// See [`StateMachine::changed_keys`].
    fn changed_keys(_command: &Self::Command, keys: &mut ChangedKeys) {
        keys.add_all();
    }

    /// See [`StateMachine::command_version`].
    fn command_version(_command: &Self::Command) -> u16 {
        1
    }

    /// See [`StateMachine::is_essential`].
    fn is_essential(_command: &Self::Command) -> bool {
        false
    }
}

#[diagnostic::do_not_recommend]
impl<S: StateMachine> Replicated for S {
    type Command = <S as StateMachine>::Command;
    type Reply = <S as StateMachine>::Reply;

    const COMMAND_VERSION: u16 = <S as StateMachine>::COMMAND_VERSION;
    const SESSION_LIMITS: SessionLimits = <S as StateMachine>::SESSION_LIMITS;
    const CHECKSUM_INTERVAL: u64 = <S as StateMachine>::CHECKSUM_INTERVAL;
    const DROPPED_FIELDS: &'static [&'static str] = <S as StateMachine>::DROPPED_FIELDS;
    const COMPARES_STATES: bool = <S as StateMachine>::COMPARES_STATES;
    const READ_BACK_BYTES_MAX: u64 = <S as StateMachine>::READ_BACK_BYTES_MAX;

    fn changed_keys(command: &Self::Command, keys: &mut ChangedKeys) {
        <S as StateMachine>::changed_keys(command, keys);
    }

    fn command_version(command: &Self::Command) -> u16 {
        <S as StateMachine>::command_version(command)
    }

    fn is_essential(command: &Self::Command) -> bool {
        <S as StateMachine>::is_essential(command)
    }
}

/// The position, time and version of a command in the log. The context is the same on every member,
/// so `apply` may depend on it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Context {
    /// The index of the command's entry. It rises with every command of one group, but can repeat
    /// after a forced recovery, and in the other half of a split. So prefer [`Context::command_id`]
    /// and [`Context::fencing_token`].
    pub index: Index,
    /// The term of the leader that appended the entry.
    pub term: Term,
    /// The cluster time, in whole milliseconds: the time at which the leader appended the entry, by
    /// the clocks of a majority of the voters.
    ///
    /// It never falls, may jump forward, and includes the time in which the group was quiet or
    /// down. While a majority has right clocks and answers the leader, it is within two seconds of
    /// the true time, whatever the other clocks show. If no majority agrees, it advances at the
    /// pace of the leader's monotonic clock, and so misses an outage of all members.
    ///
    /// A majority that agrees on a time in the future moves it there for good, and a single member
    /// is such a majority. From there it advances at 7/8 of the pace until the clocks have caught
    /// up.
    pub time: SystemTime,
    /// What [`StateMachine::command_version`] returned in the build that proposed the command.
    pub version: u16,
    /// The group whose log holds the entry.
    pub group: GroupId,
    /// The first part of the [fencing token](Context::fencing_token). It rises wherever the index
    /// may fall. A state machine that wraps another may pass on an epoch of its own.
    pub epoch: u64,
}

/// A value that proves to an outside resource which of two holders of a lock is the later one. See
/// [`Context::fencing_token`].
///
/// Tokens compare by `epoch`, and then by `index`. The conversion to `u128`, and the 32 hexadecimal
/// digits of `Display`, keep that order.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct FencingToken {
    /// See [`Context::epoch`].
    pub epoch: u64,
    /// See [`Context::index`].
    pub index: Index,
}

impl From<FencingToken> for u128 {
    fn from(token: FencingToken) -> u128 {
        u128::from(token.epoch) << 64 | u128::from(token.index.0)
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from(*self))
    }
}

/// Identifies a command by its entry. See [`Context::command_id`].
///
/// `Display` writes 64 hexadecimal digits, which sort as the IDs do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct CommandId {
    index: Index,
    term: Term,
    group: GroupId,
    /// Two replicas that are forced one after the other may continue in the same term.
    epoch: u64,
}

impl fmt::Display for CommandId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CommandId { index, term, group, epoch } = self;
        write!(f, "{:016x}{:016x}{:016x}{epoch:016x}", index.0, term.0, group.0)
    }
}

impl Context {
    /// A context in term 1 and with version 1, for calling `apply` in a unit test.
    #[must_use]
    pub fn new(index: Index, time: SystemTime) -> Context {
        Context { index, term: Term(1), time, version: 1, group: GroupId::ROOT, epoch: 0 }
    }

    /// A token that is higher than that of every earlier command, also of one that a forced
    /// recovery or a restore has given up. Hand it out with a lock or a lease, so that a resource
    /// can refuse a former holder.
    ///
    /// That holds for the commands of one group. In a shard it holds for those of one key, also
    /// across splits, and two keys may get the same token. If a backup is restored twice, or a
    /// second member is forced that took no part in the first one's recovery, only the clocks can
    /// order the two. The promise then needs clocks that are right.
    #[must_use]
    pub fn fencing_token(&self) -> FencingToken {
        FencingToken { epoch: self.epoch, index: self.index }
    }

    /// An ID that no other command of the group has. In a shard, no other command of the whole
    /// shard has it, across splits, forced recoveries and restores. Use it to name what a command
    /// creates.
    ///
    /// Within one key, it is higher than the IDs in the state, so those sort by age. But it may be
    /// lower than an ID that a recovery has given up, so it is no fencing token.
    #[must_use]
    pub fn command_id(&self) -> CommandId {
        CommandId { index: self.index, term: self.term, group: self.group, epoch: self.epoch }
    }

    /// The context of the command whose entry has this header.
    #[inline]
    pub(crate) fn of(header: &Header) -> Context {
        Context {
            index: header.log_id.index,
            term: header.log_id.term,
            time: SystemTime::UNIX_EPOCH + Duration::from_millis(header.time_ms),
            version: header.version,
            group: GroupId(header.group),
            epoch: header.log_id.term.history(),
        }
    }
}

/// How the state of a [`StateMachine`] gets into a snapshot (§7) and back.
///
/// Every type that is `Clone`, `Serialize` and `Deserialize` implements this trait automatically.
/// The view of such a state is a clone, which another thread serialises while commands are applied
/// to the original. Note:
///
/// - Nothing is applied during the clone, and the clone stays in memory until it is written. A
///   large state should therefore be copy-on-write: a persistent collection, or shards in `Arc`s
///   that you change with `Arc::make_mut`.
/// - The state is read back while it is written, to check that it can be loaded, and that it then
///   has the same [`digest`]. So a field that is written must also be read. That takes the memory
///   of another copy, unless you [limit](StateMachine::READ_BACK_BYTES_MAX) it.
/// - A clone must not change with its original, as one that shares an `Arc<Mutex<_>>` does.
/// - Loading replaces the whole value, so fields with `#[serde(skip)]` return to their defaults. If
///   the state holds a channel or a setting of this process, implement the trait yourself, on a
///   type that is not `Serialize`.
#[diagnostic::on_unimplemented(
    message = "the state `{Self}` cannot be written to a snapshot",
    label = "needs `Clone`, `Serialize` and `Deserialize`",
    note = "add `#[derive(Clone, serde::Serialize, serde::Deserialize)]` to `{Self}`, or \
            implement `jangada::Snapshot` for it"
)]
pub trait Snapshot {
    /// Captures the present state in a view, which another thread writes later. Nothing is applied
    /// until this method returns, so keep it cheap.
    fn view(&self) -> SnapshotView;

    /// Replaces the state with what a view has written, on any member and in any earlier build.
    /// `input` is buffered, and ends where the view's output ended.
    ///
    /// # Errors
    /// If the input fails or is invalid. The previous state must then remain.
    fn load(&mut self, input: &mut dyn io::Read) -> io::Result<()>;

    /// A digest of the whole state, by which the simulator compares members.
    #[doc(hidden)]
    fn state_digest(&self) -> Option<u64> {
        None
    }

    /// Captures the present state for a [comparison](StateMachine::COMPARES_STATES).
    #[doc(hidden)]
    fn state_digest_view(&self) -> Option<DigestView> {
        None
    }
}

#[diagnostic::do_not_recommend]
impl<T: Clone + Serialize + DeserializeOwned + Send + 'static> Snapshot for T {
    fn view(&self) -> SnapshotView {
        let (state, bytes_max) = (self.clone(), StateRules::current().read_back_bytes_max);
        SnapshotView::new(move |output| encoding::write_state(bytes_max, &state, output))
    }

    fn load(&mut self, input: &mut dyn io::Read) -> io::Result<()> {
        *self = encoding::read_state(input, StateRules::current())?;
        Ok(())
    }

    fn state_digest(&self) -> Option<u64> {
        Some(digest(self))
    }

    fn state_digest_view(&self) -> Option<DigestView> {
        let state = self.clone();
        Some(DigestView::new(move || state_digest(&state)))
    }
}
