//! The traits that an application implements.

use std::time::SystemTime;

use jangada::{Index, Replicated, StateMachine};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::key::{Key, Span};

/// A [`StateMachine`] or a
/// [`DurableStateMachine`](jangada::DurableStateMachine) that clients in other processes can query.
pub trait Shard: Replicated + Sized {
    /// [`SingleRange`], or [`KeyRanges`] for a state machine that is [`Splittable`]. A service can
    /// go from the first to the second while all its hosts and clients are stopped, but never back.
    type Layout: ShardLayout<Self>;

    /// A question about the state. It is encoded as commands are.
    type Query: Serialize + DeserializeOwned + Send + 'static;

    /// The answer to a query. If your storage can fail, make it a `Result`.
    type Answer: Serialize + DeserializeOwned + Send + 'static;

    /// The newest version of queries that this build can answer. It must still answer all earlier
    /// versions.
    ///
    /// During an upgrade, an old host could not decode a new query, and would ignore a new field.
    /// So when you add a query or change its meaning, raise this number, and return it from
    /// [`Shard::query_version`] for that query. An old host then refuses the query, and the client
    /// asks another replica until it fails with
    /// [`UnsupportedVersion`](crate::Error::UnsupportedVersion).
    const QUERY_VERSION: u16 = 1;

    /// Answers a query. The replica applies no command meanwhile. A panic fails only the query.
    fn query(&self, query: Self::Query, context: &QueryContext) -> Self::Answer;

    /// The [`Shard::QUERY_VERSION`] that a host needs to answer this query.
    fn query_version(_query: &Self::Query) -> u16 {
        1
    }
}

/// Describes a query, and the state that it sees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct QueryContext {
    /// The last entry that the range has applied.
    pub applied: Index,
    /// The [time](jangada::Context::time) of that entry. No later command has an earlier time, so
    /// what has expired by this time has expired for all of them. It stands still while the range
    /// is not written to.
    pub time: SystemTime,
    /// What [`Shard::query_version`] returned in the client's build.
    pub version: u16,
}

impl QueryContext {
    /// A context with version 1, for calling [`Shard::query`] in a unit test.
    #[must_use]
    pub fn new(applied: Index, time: SystemTime) -> QueryContext {
        QueryContext { applied, time, version: 1 }
    }
}

/// Every [`Shard`] that is a [`StateMachine`]. The trait only names that bound.
pub trait MemoryShard:
    Shard + StateMachine<Command = <Self as Replicated>::Command, Reply = <Self as Replicated>::Reply>
{
}

impl<S> MemoryShard for S where
    S: Shard + StateMachine<Command = <S as Replicated>::Command, Reply = <S as Replicated>::Reply>
{
}

/// A shard whose state can be divided by keys. A command must read and change only the state of its
/// own key, so give data that changes together the same key.
///
/// The crate checks the borders: the state machine sees no command or query for another range.
pub trait Splittable: Shard<Layout = KeyRanges> {
    /// The key of a command, of at most [`KEY_BYTES_MAX`](crate::KEY_BYTES_MAX). Return `None` for
    /// the command of [`Splittable::keep`], so that clients cannot propose it.
    fn command_key(command: &Self::Command) -> Option<Key>;

    /// The key of a query. For a scan, that is its first key.
    fn query_key(query: &Self::Query) -> Key;

    /// Returns a command that drops the state of all keys outside `span`. Each half of a split
    /// applies it to its copy of the state. A new or restored range applies it too.
    fn keep(span: Span) -> Self::Command;

    /// An estimate of the state's size in bytes. A leader asks once in each round.
    fn bytes(&self) -> u64;

    /// The first key of the state's upper half; `None` if the state has fewer than two keys. It is
    /// asked only of a range that is too large.
    fn middle_key(&self) -> Option<Key>;
}

/// The layout of a shard that is never split.
#[derive(Debug)]
pub enum SingleRange {}

/// The layout of a shard that is split into ranges as it grows.
#[derive(Debug)]
pub enum KeyRanges {}

/// [`SingleRange`] or [`KeyRanges`]. The methods are those of [`Splittable`], and their defaults
/// treat a shard as a single key.
#[diagnostic::on_unimplemented(
    note = "use `SingleRange`, or `KeyRanges` and implement `Splittable`"
)]
pub trait ShardLayout<S: Shard> {
    /// See [`Splittable::command_key`].
    fn command_key(_command: &S::Command) -> Option<Key> {
        Some(Key::default())
    }

    /// See [`Splittable::query_key`].
    fn query_key(_query: &S::Query) -> Key {
        Key::default()
    }

    /// See [`Splittable::keep`].
    fn keep(_span: Span) -> Option<S::Command> {
        None
    }

    /// See [`Splittable::bytes`].
    fn bytes(_state: &S) -> u64 {
        0
    }

    /// See [`Splittable::middle_key`].
    fn middle_key(_state: &S) -> Option<Key> {
        None
    }
}

impl<S: Shard> ShardLayout<S> for SingleRange {}

impl<S: Splittable> ShardLayout<S> for KeyRanges {
    fn command_key(command: &S::Command) -> Option<Key> {
        S::command_key(command)
    }

    fn query_key(query: &S::Query) -> Key {
        S::query_key(query)
    }

    fn keep(span: Span) -> Option<S::Command> {
        Some(S::keep(span))
    }

    fn bytes(state: &S) -> u64 {
        state.bytes()
    }

    fn middle_key(state: &S) -> Option<Key> {
        state.middle_key()
    }
}
