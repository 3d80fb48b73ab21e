//! One unsplit state for each shard, with which all replies and answers are compared.
//!
//! A command takes effect when the first replica applies it, which lies between its call and its
//! return. The model applies it at that moment too. A query must then give the answer of some
//! version that the model has had during the query. Together, that is linearizability, and it needs
//! no search for an order.

use std::sync::Arc;
use std::time::SystemTime;

use jangada::{Context, GroupId, Index};
use jangada_shards::{Error, Key, Span};
use jangada_sim::invariants::Violation;

use crate::application::{Application, Kind, Operation, Shown, State};
use crate::machine::Applied;

pub(crate) const AS_UNSPLIT: &str = "each reply is the one that an unsplit state gives";
const APPLIED_ONCE: &str = "a command is applied once, or never if its client is told so";
const EXISTS: &str = "a shard serves from its creation to its deletion, and only then";

/// The names of the shards. The first is never deleted.
pub(crate) const SHARDS: [&str; 3] = ["main", "tenant-1", "tenant-2"];

/// Whether a shard exists, as far as its owner has been told.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Existence {
    Absent,
    /// Its creation or its deletion is in progress.
    Unknown,
    Present,
}

/// What a client has received.
#[derive(Debug, PartialEq)]
pub(crate) enum Outcome {
    Reply((usize, u64)),
    /// An answer, and the end of the range that has given it.
    Answer(Shown, Option<Key>),
}

#[derive(Default)]
struct History {
    versions: Vec<(Existence, Box<dyn State>)>,
    /// For each shard that has had this name, the group from which all its ranges descend.
    origins: Vec<Option<GroupId>>,
}

struct Call {
    shard: usize,
    operation: Operation,
    /// The shard's version when the call began.
    version: usize,
    /// The digest of the reply, once the command is applied.
    applied: Option<u64>,
    is_refused: bool,
}

pub(crate) struct Model {
    application: Arc<Application>,
    shards: [History; SHARDS.len()],
    /// All requests, by their IDs.
    calls: Vec<Call>,
}

impl Model {
    pub(crate) fn new(application: Arc<Application>) -> Model {
        let mut model = Model { application, shards: Default::default(), calls: Vec::new() };
        (0..SHARDS.len()).for_each(|shard| model.set(shard, Existence::Absent));
        model
    }

    pub(crate) fn existence(&self, shard: usize) -> Existence {
        self.shards[shard].versions.last().map_or(Existence::Absent, |(existence, _)| *existence)
    }

    pub(crate) fn set(&mut self, shard: usize, existence: Existence) {
        let History { versions, origins } = &mut self.shards[shard];
        let state = match versions.last().filter(|_| existence != Existence::Absent) {
            Some((_, state)) => state.copy(),
            None => {
                origins.push(None);
                (self.application.empty)()
            }
        };
        versions.push((existence, state));
    }

    /// The requests so far, oldest first, each with its shard.
    pub(crate) fn operations(&self) -> impl ExactSizeIterator<Item = (usize, &Operation)> {
        self.calls.iter().map(|call| (call.shard, &call.operation))
    }

    /// Records the beginning of a request, and gives it its ID.
    pub(crate) fn begin(&mut self, shard: usize, operation: &mut Operation) {
        operation.id = self.calls.len();
        let (operation, version) = (operation.clone(), self.shards[shard].versions.len() - 1);
        self.calls.push(Call { shard, operation, version, applied: None, is_refused: false });
    }

    /// Follows an entry that no replica has applied before, in a range that descends from `origin`.
    pub(crate) fn apply(&mut self, applied: &Applied, origin: GroupId) -> Result<(), Violation> {
        let Applied { command, context, reply, .. } = applied;
        let call = &mut self.calls[command.id];
        let History { versions, origins } = &mut self.shards[call.shard];
        let (existence, last) = versions.last().expect("a shard has a version");
        let (existence, mut state) = (*existence, last.copy());
        let expected = state.apply(command, context);
        versions.push((existence, state));
        let (current, former) = origins.split_last_mut().expect("a shard has an origin");
        let is_current =
            !former.contains(&Some(origin)) && *current.get_or_insert(origin) == origin;
        if call.applied.replace(reply.digest).is_some() || call.is_refused {
            self.fail(command.id, APPLIED_ONCE, "is applied again, or after its refusal")
        } else if existence == Existence::Absent || !is_current {
            self.fail(command.id, EXISTS, "is applied by a shard that has been deleted")
        } else if *reply != expected {
            self.fail(
                command.id,
                AS_UNSPLIT,
                &format!("gives {}, not {}", reply.text, expected.text),
            )
        } else {
            Ok(())
        }
    }

    /// Checks what a client has received.
    pub(crate) fn end(
        &mut self,
        id: usize,
        result: &Result<Outcome, Error>,
    ) -> Result<(), Violation> {
        self.calls[id].is_refused = result.as_ref().is_err_and(|error| !error.is_in_doubt());
        let Call { shard, operation, version, applied, is_refused } = &self.calls[id];
        let mut versions = self.shards[*shard].versions[*version..].iter().rev();
        match result {
            Ok(Outcome::Reply(reply)) if applied.map(|digest| (id, digest)) != Some(*reply) => {
                self.fail(id, APPLIED_ONCE, "gets a reply that is not its own")
            }
            Ok(Outcome::Answer(answer, end)) => {
                let states = versions.filter(|(existence, _)| *existence != Existence::Absent);
                let mut expected = states.map(|(_, state)| expected(&**state, operation, end));
                match expected.next() {
                    Some(last) if last == *answer || expected.any(|other| other == *answer) => {
                        Ok(())
                    }
                    Some(last) => self.fail(
                        id,
                        AS_UNSPLIT,
                        &format!("gives {}, not {}", answer.text, last.text),
                    ),
                    None => self.fail(id, EXISTS, "is answered by a shard that has been deleted"),
                }
            }
            Err(error) if *is_refused && applied.is_some() => {
                self.fail(id, APPLIED_ONCE, &format!("is applied, but fails with {error:?}"))
            }
            Err(Error::NotFound(_)) if versions.all(|(own, _)| *own == Existence::Present) => {
                self.fail(id, EXISTS, "finds no shard")
            }
            Err(Error::Invalid(reason)) => self.fail(id, "each request is valid", reason),
            Ok(Outcome::Reply(_)) | Err(_) => Ok(()),
        }
    }

    fn fail(&self, id: usize, invariant: &'static str, what: &str) -> Result<(), Violation> {
        let Call { shard, operation, .. } = &self.calls[id];
        let (name, request) = (SHARDS[*shard], self.application.describe(operation));
        Err(Violation {
            invariant,
            seen: format!("request {id} to {name}, {request:.200}, {what}"),
        })
    }
}

fn expected(state: &dyn State, query: &Operation, end: &Option<Key>) -> Shown {
    if query.kind == Kind::Query {
        return state.query(query);
    }
    let mut part = state.copy();
    let span = Span { start: query.key.clone(), end: end.clone() };
    part.keep(span, &Context::new(Index(0), SystemTime::UNIX_EPOCH));
    part.query(query)
}
