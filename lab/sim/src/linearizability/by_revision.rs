//! The first method: replays the history in the order of its revisions. For outcomes in doubt it
//! uses the store's own past revisions.
//!
//! The comments of [`Violation`] refer to these rules:
//! 1. Exactly one requested write created each revision. No write created two, and no rejected
//!    write created any.
//! 2. An operation that returned before another one was invoked precedes it. A serializable read
//!    may come earlier in the order than in real time, but never later.
//! 3. Every response equals that of the replay at its revision: values, versions, guards and
//!    counts.
//! 4. The final contents equal those of the replay.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

use crate::history::{Action, Change, Consistency, Found, History, Operation, Outcome};

/// Counts the operations of a linearizable history.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Summary {
    /// Acknowledged writes that changed a key.
    pub changes: usize,
    /// Acknowledged writes without effect: a guard failed, or there was no key to delete.
    pub idle_writes: usize,
    /// Linearizable reads.
    pub linearizable_reads: usize,
    /// Serializable reads.
    pub serializable_reads: usize,
    /// Writes whose outcome was in doubt, and which took effect.
    pub unknown_happened: usize,
    /// Writes whose outcome was in doubt, and which had no effect.
    pub unknown_vanished: usize,
    /// Rejected operations.
    pub refused: usize,
}

/// Why a history is not linearizable. Operations are positions in the history.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Violation {
    /// The history cannot be checked: two operations put the same value.
    #[error("operation {operation} puts a value that was put before; use each once")]
    ValueUsedTwice {
        /// The second operation that puts it.
        operation: usize,
    },
    /// The history cannot be checked: a response does not match the type of its request. Or the
    /// outcome of a deletion is in doubt, and its guards or several keys prevent recognising it by
    /// its effect.
    #[error("operation {operation} cannot be judged: see history.rs for the rules")]
    Unusable {
        /// The operation.
        operation: usize,
    },
    /// (1) Two acknowledged writes reported the same revision.
    #[error("operations {first} and {second} were both answered revision {revision}")]
    RevisionTakenTwice {
        /// The revision.
        revision: i64,
        /// The first.
        first: usize,
        /// The second.
        second: usize,
    },
    /// (1) The store has a revision that no operation can have created.
    #[error("no operation explains revision {revision}")]
    RevisionUnexplained {
        /// The revision.
        revision: i64,
    },
    /// (1) A write took effect again at a second revision.
    #[error("operation {operation} happened again at revision {revision}")]
    AppliedTwice {
        /// The operation.
        operation: usize,
        /// The second revision.
        revision: i64,
    },
    /// (1) A rejected write took effect.
    #[error("operation {operation} was answered as not done but happened at revision {revision}")]
    RefusedButApplied {
        /// The operation.
        operation: usize,
        /// The revision that it created.
        revision: i64,
    },
    /// (1) A response names a revision that the store never reached, or one before the first.
    #[error("operation {operation} names a revision that the store never had")]
    RevisionOutOfRange {
        /// The operation.
        operation: usize,
    },
    /// (2) `later` was invoked after `earlier` had returned, but precedes it in the order. This is
    /// a stale read, or a revision that decreased.
    #[error("operation {later} began after operation {earlier} had ended but does not see it")]
    OutOfOrder {
        /// The operation that returned first.
        earlier: usize,
        /// The operation that was invoked afterwards.
        later: usize,
    },
    /// (3) A read did not return the state at its revision.
    #[error("operation {operation} read {mismatch} at its revision")]
    WrongRead {
        /// The operation.
        operation: usize,
        /// The key with its expected and returned states.
        mismatch: Box<Mismatch>,
    },
    /// (3) The response reports failed guards although they held, or the reverse.
    #[error("operation {operation} was answered against its guards")]
    WrongGuards {
        /// The operation.
        operation: usize,
    },
    /// (3) The response reports a wrong number of deleted keys.
    #[error("operation {operation} was answered a wrong number of deleted keys")]
    WrongDeleted {
        /// The operation.
        operation: usize,
    },
    /// (3) The changes at a revision differ from the request of its writer.
    #[error("revision {revision} does not hold what its writer, operation {operation}, asked for")]
    WrongEffect {
        /// The operation.
        operation: usize,
        /// The revision.
        revision: i64,
    },
    /// (4) A key differs at the end.
    #[error("at the end the store has {mismatch}")]
    WrongEnd {
        /// The key with its expected and final states.
        mismatch: Box<Mismatch>,
    },
}

/// A key that differs from the replay.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mismatch {
    /// The key.
    pub key: Bytes,
    /// The state in the replay.
    pub expected: Option<Found>,
    /// The state that the store returned or holds.
    pub found: Option<Found>,
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Mismatch { key, expected, found } = self;
        write!(f, "{key:?} as {found:?} where the acknowledged writes give {expected:?}")
    }
}

/// An operation's position in the order: the write that created a revision, or any operation after
/// it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Position {
    Write(i64),
    After(i64),
}

impl Position {
    /// Compares revisions first: an operation after a revision precedes the next revision.
    fn order(self) -> (i64, u8) {
        match self {
            Position::Write(revision) => (revision, 0),
            Position::After(revision) => (revision, 1),
        }
    }
}

/// Checks `history`.
pub fn check(history: &History) -> Result<Summary, Violation> {
    let mut check = Check::new(history)?;
    check.place_acknowledged()?;
    check.find_floors();
    check.place_unknown()?;
    check.check_real_time()?;
    check.replay()?;
    Ok(check.summarize())
}

struct Check<'a> {
    history: &'a History,
    writers: BTreeMap<(&'a Bytes, &'a Bytes), usize>,
    places: Vec<Option<Position>>,
    made_by: BTreeMap<i64, usize>,
    /// For each operation, the last one in the order that had returned when it was invoked.
    floors: Vec<Option<usize>>,
}

impl<'a> Check<'a> {
    fn new(history: &'a History) -> Result<Check<'a>, Violation> {
        let mut writers = BTreeMap::new();
        for (id, operation) in history.operations.iter().enumerate() {
            if !is_usable(operation) {
                return Err(Violation::Unusable { operation: id });
            }
            let Action::Write { puts, .. } = &operation.action else { continue };
            for (key, value) in puts {
                if writers.insert((key, value), id).is_some() {
                    return Err(Violation::ValueUsedTwice { operation: id });
                }
            }
        }
        let places = vec![None; history.operations.len()];
        Ok(Check { history, writers, places, made_by: BTreeMap::new(), floors: Vec::new() })
    }

    fn operation(&self, id: usize) -> &'a Operation {
        &self.history.operations[id]
    }

    fn place_acknowledged(&mut self) -> Result<(), Violation> {
        for (id, operation) in self.history.operations.iter().enumerate() {
            let place = match operation.outcome {
                Outcome::Refused | Outcome::Unknown => continue,
                Outcome::Read { revision, .. } => Position::After(revision),
                Outcome::Written { revision, .. } => match operation.changed_at() {
                    Some(revision) => Position::Write(revision),
                    None => Position::After(revision),
                },
            };
            let (revision, _) = place.order();
            let lowest =
                self.history.first_revision + i64::from(matches!(place, Position::Write(_)));
            if revision < lowest || self.history.contents.revision < revision {
                return Err(Violation::RevisionOutOfRange { operation: id });
            }
            self.places[id] = Some(place);
            if let Position::Write(revision) = place
                && let Some(first) = self.made_by.insert(revision, id)
            {
                return Err(Violation::RevisionTakenTwice { revision, first, second: id });
            }
        }
        Ok(())
    }

    /// Operations in doubt never return, so this scan needs none of them.
    fn find_floors(&mut self) {
        let operations = &self.history.operations;
        let mut invoked: Vec<usize> = (0..operations.len()).collect();
        invoked.sort_by_key(|id| operations[*id].invoked);
        let mut returned: Vec<usize> =
            (0..operations.len()).filter(|id| self.places[*id].is_some()).collect();
        returned.sort_by_key(|id| operations[*id].returned);
        self.floors = vec![None; operations.len()];
        let (mut next, mut furthest) = (0, None::<usize>);
        for id in invoked {
            while next < returned.len()
                && operations[returned[next]].returned < operations[id].invoked
            {
                let candidate = returned[next];
                let order = |id: usize| self.places[id].map(Position::order);
                if furthest.is_none_or(|best| order(best) < order(candidate)) {
                    furthest = Some(candidate);
                }
                next += 1;
            }
            self.floors[id] = furthest;
        }
    }

    /// Assigns each remaining revision to a write whose outcome is in doubt. The value identifies a
    /// put, and the key a deletion.
    fn place_unknown(&mut self) -> Result<(), Violation> {
        let first = self.history.first_revision + 1;
        for revision in first..=self.history.contents.revision {
            if self.made_by.contains_key(&revision) {
                continue;
            }
            let changes = self
                .history
                .observed
                .get(&revision)
                .ok_or(Violation::RevisionUnexplained { revision })?;
            let id = self
                .writer_of(revision, changes)
                .ok_or(Violation::RevisionUnexplained { revision })?;
            match self.operation(id).outcome {
                Outcome::Unknown if self.places[id].is_none() => {}
                Outcome::Refused | Outcome::Written { succeeded: false, .. } => {
                    return Err(Violation::RefusedButApplied { operation: id, revision });
                }
                _ => return Err(Violation::AppliedTwice { operation: id, revision }),
            }
            self.places[id] = Some(Position::Write(revision));
            self.made_by.insert(revision, id);
        }
        Ok(())
    }

    /// Any possible deletion will do. The caller visits revisions in ascending order, and a
    /// deletion that is possible for one revision is possible for all later ones.
    fn writer_of(&self, revision: i64, changes: &[Change]) -> Option<usize> {
        let put = changes.iter().find_map(|change| Some((&change.key, change.value.as_ref()?)));
        if let Some(put) = put {
            return self.writers.get(&put).copied();
        }
        let [Change { key, value: None }] = changes else { return None };
        (0..self.history.operations.len()).find(|id| {
            let operation = self.operation(*id);
            let deletes = matches!(&operation.action, Action::Write { puts, deletes, .. }
                if puts.is_empty() && deletes.contains(key));
            let floor = self.floors[*id].and_then(|floor| self.places[floor]);
            operation.outcome == Outcome::Unknown
                && self.places[*id].is_none()
                && deletes
                && floor.is_none_or(|floor| floor.order() < (revision, 0))
        })
    }

    fn check_real_time(&self) -> Result<(), Violation> {
        for (later, place) in self.places.iter().enumerate() {
            let (Some(place), Some(earlier)) = (place, self.floors[later]) else { continue };
            if is_serializable(self.operation(later)) {
                continue;
            }
            let floor = self.places[earlier].expect("only placed operations are floors");
            if place.order() < floor.order() {
                return Err(Violation::OutOfOrder { earlier, later });
            }
        }
        Ok(())
    }

    fn replay(&self) -> Result<(), Violation> {
        let mut ordered: Vec<(Position, usize)> = self
            .places
            .iter()
            .enumerate()
            .filter_map(|(id, place)| Some(((*place)?, id)))
            .collect();
        ordered.sort_by_key(|(place, id)| (place.order(), *id));
        let mut state = BTreeMap::new();
        for (place, id) in ordered {
            match place {
                Position::Write(revision) => self.replay_change(&mut state, revision, id)?,
                Position::After(_) => self.compare_answer(&state, id)?,
            }
        }
        let end = &self.history.contents.keys;
        for key in state.keys().chain(end.keys()) {
            if let Some(mismatch) = compare(key, state.get(key), end.get(key)) {
                return Err(Violation::WrongEnd { mismatch });
            }
        }
        Ok(())
    }

    fn replay_change(
        &self,
        state: &mut BTreeMap<Bytes, Found>,
        revision: i64,
        id: usize,
    ) -> Result<(), Violation> {
        let operation = self.operation(id);
        let Action::Write { puts, deletes, .. } = &operation.action else {
            return Err(Violation::Unusable { operation: id });
        };
        if !guards_hold(&operation.action, state) {
            return Err(Violation::WrongGuards { operation: id });
        }
        let mut changes = Vec::new();
        for key in deletes {
            if state.remove(key).is_some() {
                changes.push(Change { key: key.clone(), value: None });
            }
        }
        if let Outcome::Written { deleted, .. } = operation.outcome
            && usize::try_from(deleted) != Ok(changes.len())
        {
            return Err(Violation::WrongDeleted { operation: id });
        }
        for (key, value) in puts {
            let (create_revision, version) = match state.get(key) {
                Some(before) => (before.create_revision, before.version + 1),
                None => (revision, 1),
            };
            let found =
                Found { value: value.clone(), create_revision, mod_revision: revision, version };
            state.insert(key.clone(), found);
            changes.push(Change { key: key.clone(), value: Some(value.clone()) });
        }
        if let Some(observed) = self.history.observed.get(&revision) {
            let mut observed = observed.clone();
            observed.sort_by(|a, b| a.key.cmp(&b.key));
            changes.sort_by(|a, b| a.key.cmp(&b.key));
            if observed != changes {
                return Err(Violation::WrongEffect { operation: id, revision });
            }
        }
        Ok(())
    }

    fn compare_answer(&self, state: &BTreeMap<Bytes, Found>, id: usize) -> Result<(), Violation> {
        let operation = self.operation(id);
        match (&operation.action, &operation.outcome) {
            (Action::Read { keys, .. }, Outcome::Read { found, .. }) => {
                for (key, found) in keys.iter().zip(found) {
                    if let Some(mismatch) = compare(key, state.get(key), found.as_ref()) {
                        return Err(Violation::WrongRead { operation: id, mismatch });
                    }
                }
                Ok(())
            }
            (Action::Write { deletes, .. }, Outcome::Written { succeeded, .. }) => {
                if guards_hold(&operation.action, state) != *succeeded {
                    return Err(Violation::WrongGuards { operation: id });
                }
                if *succeeded && deletes.iter().any(|key| state.contains_key(key)) {
                    return Err(Violation::WrongDeleted { operation: id });
                }
                Ok(())
            }
            _ => Err(Violation::Unusable { operation: id }),
        }
    }

    fn summarize(&self) -> Summary {
        let mut summary = Summary::default();
        for (id, operation) in self.history.operations.iter().enumerate() {
            let count = match (&operation.outcome, self.places[id]) {
                (Outcome::Refused, _) => &mut summary.refused,
                (Outcome::Unknown, Some(_)) => &mut summary.unknown_happened,
                (Outcome::Unknown, None) => &mut summary.unknown_vanished,
                (Outcome::Read { .. }, _) if is_serializable(operation) => {
                    &mut summary.serializable_reads
                }
                (Outcome::Read { .. }, _) => &mut summary.linearizable_reads,
                (Outcome::Written { .. }, Some(Position::Write(_))) => &mut summary.changes,
                (Outcome::Written { .. }, _) => &mut summary.idle_writes,
            };
            *count += 1;
        }
        summary
    }
}

fn is_serializable(operation: &Operation) -> bool {
    matches!(operation.action, Action::Read { consistency: Consistency::Serializable, .. })
}

fn is_usable(operation: &Operation) -> bool {
    match (&operation.action, &operation.outcome) {
        (Action::Read { keys, .. }, Outcome::Read { found, .. }) => keys.len() == found.len(),
        (Action::Read { .. }, outcome) => !matches!(outcome, Outcome::Written { .. }),
        (Action::Write { .. }, Outcome::Read { .. }) => false,
        (Action::Write { guards, puts, deletes }, Outcome::Unknown) => {
            !puts.is_empty() || (guards.is_empty() && deletes.len() == 1)
        }
        (Action::Write { .. }, _) => true,
    }
}

fn guards_hold(action: &Action, state: &BTreeMap<Bytes, Found>) -> bool {
    let Action::Write { guards, .. } = action else { return true };
    guards
        .iter()
        .all(|guard| state.get(&guard.key).map(|found| &found.value) == guard.expected.as_ref())
}

fn compare(key: &Bytes, expected: Option<&Found>, found: Option<&Found>) -> Option<Box<Mismatch>> {
    (expected != found).then(|| {
        let (expected, found) = (expected.cloned(), found.cloned());
        Box::new(Mismatch { key: key.clone(), expected, found })
    })
}
