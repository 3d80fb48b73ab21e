//! The first method, online: checks each response on arrival against a model that applies the log.
//!
//! The work per operation is constant except for key lookups. Memory holds the open operations and
//! the last [`WINDOW`] revisions. Unlike [`search`](super::search), it trusts the log and the
//! revisions.
//!
//! The caller reports events in order:
//! 1. An operation is invoked before its command is applied, and returns after that.
//! 2. Commands are applied in log order, each once.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::history::{Action, Consistency, Contents, Found, Outcome};

/// For how many revisions versions are kept. A serializable read on a paused member may be
/// thousands of revisions old. Reads before the window are counted and not checked.
pub const WINDOW: i64 = 10_000;

/// A position in the order: (revision, 0) for the write that created it, (revision, 1) for any
/// operation after that.
type Position = (i64, u8);

/// An operation that has not returned, or one in doubt that may still take effect.
#[derive(Clone, Debug)]
struct Open {
    action: Action,
    /// The highest position of all operations that had returned when this one was invoked.
    floor: Position,
    /// The expected response and the position, once the command is applied.
    done: Option<(Outcome, Position)>,
    given_up: bool,
}

/// A revision and the key's state; `None` after a deletion.
type Version = (i64, Option<Found>);

/// Counts of the checked operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OnlineSummary {
    /// Correct responses.
    pub answers: u64,
    /// Operations in doubt that took effect.
    pub unknown_happened: u64,
    /// Reads older than the window.
    pub too_old: u64,
    /// The most operations that were open at the same time.
    pub open_max: usize,
    /// The most versions that were kept at the same time.
    pub versions_max: usize,
}

/// Why a history is not linearizable. Operations have the numbers under which they were invoked.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Violation {
    /// A command was applied that matches no open operation: it was applied before, or rejected, or
    /// never requested.
    #[error("operation {operation} is applied and no client waits for it")]
    Unexpected {
        /// The operation.
        operation: u64,
    },
    /// A write was acknowledged without having been applied.
    #[error("operation {operation} is acknowledged and was applied nowhere")]
    NotApplied {
        /// The operation.
        operation: u64,
    },
    /// A rejected write was applied.
    #[error("operation {operation} was answered as not done but was applied")]
    RefusedButApplied {
        /// The operation.
        operation: u64,
    },
    /// A response does not match the type of its request.
    #[error("operation {operation} was answered what it did not ask")]
    Unusable {
        /// The operation.
        operation: u64,
    },
    /// A response names a revision that the store has not reached, or one before its first.
    #[error("operation {operation} names a revision that the store never had")]
    OutOfRange {
        /// The operation.
        operation: u64,
    },
    /// An operation precedes an operation that had returned before it was invoked.
    #[error(
        "operation {operation} began after revision {seen} had been answered but stands \
         before it"
    )]
    OutOfOrder {
        /// The operation.
        operation: u64,
        /// The revision that the other operation returned.
        seen: i64,
    },
    /// A response differs from the expected one.
    #[error(
        "operation {operation} was answered {found:?} where the log's order gives \
         {expected:?}"
    )]
    WrongAnswer {
        /// The operation.
        operation: u64,
        /// The expected response.
        expected: Box<Outcome>,
        /// The actual response.
        found: Box<Outcome>,
    },
    /// The final contents differ from the expected ones.
    #[error("at the end the store holds {found:?}, the log's order gives {expected:?}")]
    WrongEnd {
        /// The expected contents.
        expected: Box<Contents>,
        /// The store's contents.
        found: Box<Contents>,
    },
}

/// Checks a history while it is recorded.
#[derive(Clone, Debug)]
pub struct Online {
    first_revision: i64,
    revision: i64,
    versions: BTreeMap<Bytes, VecDeque<Version>>,
    /// The keys that changed at each revision within the window.
    changed: VecDeque<(i64, Bytes)>,
    open: BTreeMap<u64, Open>,
    answered: Position,
    summary: OnlineSummary,
}

impl Online {
    /// An empty store at this revision.
    #[must_use]
    pub fn new(first_revision: i64) -> Online {
        Online {
            first_revision,
            revision: first_revision,
            versions: BTreeMap::new(),
            changed: VecDeque::new(),
            open: BTreeMap::new(),
            answered: (first_revision, 0),
            summary: OnlineSummary::default(),
        }
    }

    /// The counts so far.
    #[must_use]
    pub fn summary(&self) -> OnlineSummary {
        self.summary
    }

    /// Records that a client sends a request.
    ///
    /// # Panics
    /// If an operation with this number is open.
    pub fn invoked(&mut self, operation: u64, action: Action) {
        let open = Open { action, floor: self.answered, done: None, given_up: false };
        assert!(self.open.insert(operation, open).is_none(), "a number names one operation");
        self.summary.open_max = self.summary.open_max.max(self.open.len());
    }

    /// Records that the next command in the log belongs to this write.
    ///
    /// # Errors
    /// If no open write has this number.
    pub fn applied(&mut self, operation: u64) -> Result<(), Violation> {
        let unexpected = Violation::Unexpected { operation };
        let open = self.open.get(&operation).ok_or_else(|| unexpected.clone())?;
        let Action::Write { guards, puts, deletes } = open.action.clone() else {
            return Err(unexpected);
        };
        if open.done.is_some() {
            return Err(unexpected);
        }
        let value = |key: &Bytes| self.newest(key).map(|found| &found.value);
        let succeeded = guards.iter().all(|guard| value(&guard.key) == guard.expected.as_ref());
        let gone: Vec<Bytes> =
            deletes.into_iter().filter(|key| self.newest(key).is_some()).collect();
        let (gone, puts) = if succeeded { (gone, puts) } else { Default::default() };
        let changes = !gone.is_empty() || !puts.is_empty();
        let deleted = gone.len() as i64;
        if changes {
            self.revision += 1;
            gone.into_iter().for_each(|key| self.change(key, None));
            puts.into_iter().for_each(|(key, value)| self.change(key, Some(value)));
            self.forget();
        }
        let revision = self.revision;
        let place = (revision, u8::from(!changes));
        let answer = Outcome::Written { revision, succeeded, deleted };
        let open = self.open.get_mut(&operation).ok_or(unexpected)?;
        open.done = Some((answer, place));
        if open.given_up {
            self.open.remove(&operation);
            self.summary.unknown_happened += 1;
        }
        Ok(())
    }

    /// Records that a client has received its response, or has given up.
    ///
    /// # Errors
    /// If the response is wrong.
    pub fn returned(&mut self, operation: u64, outcome: &Outcome) -> Result<(), Violation> {
        let Some(mut open) = self.open.remove(&operation) else {
            return Err(Violation::Unusable { operation });
        };
        let place = match (&open.action, outcome) {
            (Action::Read { .. }, Outcome::Unknown | Outcome::Refused) => return Ok(()),
            (Action::Write { .. }, Outcome::Unknown) => {
                self.summary.unknown_happened += u64::from(open.done.is_some());
                if open.done.is_none() {
                    open.given_up = true;
                    self.open.insert(operation, open);
                }
                return Ok(());
            }
            (Action::Write { .. }, Outcome::Refused) => match open.done {
                Some(_) => return Err(Violation::RefusedButApplied { operation }),
                None => return Ok(()),
            },
            (Action::Write { .. }, Outcome::Written { .. }) => {
                let (expected, place) = open.done.ok_or(Violation::NotApplied { operation })?;
                agree(operation, expected, outcome)?;
                place
            }
            (Action::Read { keys, .. }, Outcome::Read { revision, found })
                if keys.len() == found.len() =>
            {
                self.judge_read(operation, keys, *revision, outcome)?;
                (*revision, 1)
            }
            _ => return Err(Violation::Unusable { operation }),
        };
        let may_be_old =
            matches!(open.action, Action::Read { consistency: Consistency::Serializable, .. });
        if place < open.floor && !may_be_old {
            return Err(Violation::OutOfOrder { operation, seen: open.floor.0 });
        }
        self.answered = self.answered.max(place);
        self.summary.answers += 1;
        Ok(())
    }

    /// Checks the store's contents at the end of the run.
    ///
    /// # Errors
    /// If they differ from the expected ones.
    pub fn ends(&self, contents: &Contents) -> Result<(), Violation> {
        let keys =
            self.versions.keys().filter_map(|key| Some((key.clone(), self.newest(key)?.clone())));
        let expected = Contents { revision: self.revision, keys: keys.collect() };
        if expected == *contents {
            return Ok(());
        }
        Err(Violation::WrongEnd { expected: Box::new(expected), found: Box::new(contents.clone()) })
    }

    fn judge_read(
        &mut self,
        operation: u64,
        keys: &[Bytes],
        revision: i64,
        outcome: &Outcome,
    ) -> Result<(), Violation> {
        if revision < self.first_revision || self.revision < revision {
            return Err(Violation::OutOfRange { operation });
        }
        if revision < self.revision - WINDOW {
            self.summary.too_old += 1;
            return Ok(());
        }
        let found = keys.iter().map(|key| self.at(key, revision).cloned()).collect();
        agree(operation, Outcome::Read { revision, found }, outcome)
    }

    fn newest(&self, key: &Bytes) -> Option<&Found> {
        self.versions.get(key)?.back()?.1.as_ref()
    }

    fn at(&self, key: &Bytes, revision: i64) -> Option<&Found> {
        let versions = self.versions.get(key)?;
        let behind = versions.partition_point(|(made_at, _)| *made_at <= revision);
        versions.get(behind.checked_sub(1)?)?.1.as_ref()
    }

    fn change(&mut self, key: Bytes, value: Option<Bytes>) {
        let mod_revision = self.revision;
        let before = self.newest(&key);
        let create_revision = before.map_or(mod_revision, |found| found.create_revision);
        let version = before.map_or(0, |found| found.version) + 1;
        let found = value.map(|value| Found { value, create_revision, mod_revision, version });
        self.changed.push_back((mod_revision, key.clone()));
        self.versions.entry(key).or_default().push_back((mod_revision, found));
        self.summary.versions_max = self.summary.versions_max.max(self.changed.len());
    }

    /// Drops versions that were replaced before the window.
    fn forget(&mut self) {
        let begins = self.revision - WINDOW;
        while self.changed.front().is_some_and(|(revision, _)| *revision <= begins) {
            let Some((_, key)) = self.changed.pop_front() else { return };
            let Some(versions) = self.versions.get_mut(&key) else { continue };
            while versions.get(1).is_some_and(|(revision, _)| *revision <= begins) {
                versions.pop_front();
            }
            if versions.len() == 1 && versions[0].1.is_none() && versions[0].0 <= begins {
                self.versions.remove(&key);
            }
        }
    }
}

fn agree(operation: u64, expected: Outcome, found: &Outcome) -> Result<(), Violation> {
    if expected == *found {
        return Ok(());
    }
    let (expected, found) = (Box::new(expected), Box::new(found.clone()));
    Err(Violation::WrongAnswer { operation, expected, found })
}
