//! **Unstable.** The operations of a store's clients and their results, for
//! [`crate::linearizability`].
//!
//! Clients may be simulated or real. They share one monotonic clock with any unit.
//!
//! Invariants:
//! 1. An operation returns after it was invoked.
//! 2. No value is put twice in a history, so a value identifies its writer.

use std::collections::BTreeMap;

use bytes::Bytes;

/// The guarantee that a read asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Consistency {
    /// It reflects every write that was acknowledged before the read began (§8).
    Linearizable,
    /// It reflects one consistent state, possibly an old one.
    Serializable,
}

/// A condition of a write: the key has this value, or is absent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Guard {
    /// The key to compare.
    pub key: Bytes,
    /// The expected value; `None` if the key must be absent.
    pub expected: Option<Bytes>,
}

/// A client's request. It reads or writes all its keys atomically.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Reads keys.
    Read {
        /// The keys, without duplicates.
        keys: Vec<Bytes>,
        /// The guarantee that the read asks for.
        consistency: Consistency,
    },
    /// Applies the puts and deletes if all guards hold. Otherwise does nothing.
    Write {
        /// The conditions. An empty list holds.
        guards: Vec<Guard>,
        /// Keys and their new values. No key occurs twice, or also in `deletes`.
        puts: Vec<(Bytes, Bytes)>,
        /// Keys to delete.
        deletes: Vec<Bytes>,
    },
}

impl Action {
    /// A read of one key.
    pub fn get(key: impl Into<Bytes>, consistency: Consistency) -> Action {
        Action::Read { keys: vec![key.into()], consistency }
    }

    /// An unconditional write of one key.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Action {
        let puts = vec![(key.into(), value.into())];
        Action::Write { guards: Vec::new(), puts, deletes: Vec::new() }
    }

    /// An unconditional deletion of one key.
    pub fn delete(key: impl Into<Bytes>) -> Action {
        Action::Write { guards: Vec::new(), puts: Vec::new(), deletes: vec![key.into()] }
    }

    /// Writes one key if it still has the value `expected`.
    pub fn compare_and_set(
        key: impl Into<Bytes>,
        expected: Option<Bytes>,
        value: impl Into<Bytes>,
    ) -> Action {
        let key = key.into();
        let guards = vec![Guard { key: key.clone(), expected }];
        Action::Write { guards, puts: vec![(key, value.into())], deletes: Vec::new() }
    }

    /// Every key the action reads, compares or writes.
    pub fn keys(&self) -> Vec<&Bytes> {
        match self {
            Action::Read { keys, .. } => keys.iter().collect(),
            Action::Write { guards, puts, deletes } => {
                let guards = guards.iter().map(|guard| &guard.key);
                guards.chain(puts.iter().map(|(key, _)| key)).chain(deletes).collect()
            }
        }
    }
}

/// A key in the response to a read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Found {
    /// The value.
    pub value: Bytes,
    /// The revision at which the key was created after its last deletion.
    pub create_revision: i64,
    /// The revision of the last change.
    pub mod_revision: i64,
    /// The number of puts since the key's creation.
    pub version: i64,
}

/// The result that a client received.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The response to a read.
    Read {
        /// The store's revision at the time of the read.
        revision: i64,
        /// One item for each requested key, in that order.
        found: Vec<Option<Found>>,
    },
    /// The response to a write.
    Written {
        /// The write's revision, or the store's if nothing changed.
        revision: i64,
        /// Whether the guards held.
        succeeded: bool,
        /// How many of the keys to delete existed.
        deleted: i64,
    },
    /// The store reported that the request had no effect.
    Refused,
    /// The outcome is in doubt: the write may have happened, or may still happen.
    Unknown,
}

/// One operation of one client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// The client. Its operations do not overlap.
    pub client: u32,
    /// When the client sent the request.
    pub invoked: u64,
    /// When the client received the response; [`u64::MAX`] if the outcome is in doubt.
    pub returned: u64,
    /// The request.
    pub action: Action,
    /// The result.
    pub outcome: Outcome,
}

/// A change that the store reports when its past revisions are read after a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The new value; `None` for a deletion.
    pub value: Option<Bytes>,
}

/// The store's contents at the end of a run.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Contents {
    /// The store's revision.
    pub revision: i64,
    /// All keys.
    pub keys: BTreeMap<Bytes, Found>,
}

/// All operations of a run on a store that was empty at first.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct History {
    /// The store's revision before the first operation.
    pub first_revision: i64,
    /// The operations, in the order of invocation.
    pub operations: Vec<Operation>,
    /// The changes at revisions that no acknowledged write reported: those of writes whose outcome
    /// is in doubt. Other revisions may be included, and are then compared with the request of
    /// their writer.
    pub observed: BTreeMap<i64, Vec<Change>>,
    /// The contents at the end of the run.
    pub contents: Contents,
}

/// Identifies an operation in its history.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct OperationId(usize);

impl OperationId {
    /// The operation's position in its history.
    #[must_use]
    pub fn position(self) -> usize {
        self.0
    }
}

impl History {
    /// A history of an empty store at `first_revision`.
    pub fn new(first_revision: i64) -> History {
        let contents = Contents { revision: first_revision, keys: BTreeMap::new() };
        History { first_revision, operations: Vec::new(), observed: BTreeMap::new(), contents }
    }

    /// Records that `client` sends `action`. The outcome is in doubt until [`History::returned`]
    /// records another.
    pub fn invoked(&mut self, client: u32, now: u64, action: Action) -> OperationId {
        let outcome = Outcome::Unknown;
        let operation = Operation { client, invoked: now, returned: u64::MAX, action, outcome };
        self.operations.push(operation);
        OperationId(self.operations.len() - 1)
    }

    /// Records the result of an operation. An operation whose outcome is in doubt stays open.
    pub fn returned(&mut self, id: OperationId, now: u64, outcome: Outcome) {
        let operation = &mut self.operations[id.0];
        assert!(operation.invoked <= now, "history invariant 1");
        assert!(operation.outcome == Outcome::Unknown, "an operation returns once");
        operation.returned = if outcome == Outcome::Unknown { u64::MAX } else { now };
        operation.outcome = outcome;
    }

    /// The revisions after the first that no acknowledged write reported. To complete a history,
    /// read the store at each of them and add the changes to [`History::observed`].
    pub fn unclaimed_revisions(&self) -> Vec<i64> {
        let claimed: std::collections::BTreeSet<i64> =
            self.operations.iter().filter_map(Operation::changed_at).collect();
        let all = self.first_revision + 1..=self.contents.revision;
        all.filter(|revision| !claimed.contains(revision)).collect()
    }
}

impl Operation {
    /// The revision that this operation is known to have created.
    pub fn changed_at(&self) -> Option<i64> {
        let Action::Write { puts, .. } = &self.action else { return None };
        match self.outcome {
            Outcome::Written { revision, succeeded: true, deleted }
                if !puts.is_empty() || deleted > 0 =>
            {
                Some(revision)
            }
            _ => None,
        }
    }
}
