//! Compares the replies and the whole states of all copies of a state machine, and describes a
//! difference in the application's own words.
//!
//! The world's own checks know a command only by its checksum and digest. They would miss a
//! difference that the digest does not cover, and could not name its likely cause.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use jangada::SessionId;
use jangada::raw::ApplyResult;
use jangada::replica::{SessionCommand, SessionReply};
use jangada_entry::Entry;
use jangada_raft::{Index, LogId, Term};

use crate::application::outline::{Difference, Outline};
use crate::invariants::Violation;

/// The names of the two invariants that a comparison checks.
const SAME_RESULT: &str = "a command has the same result on every member";
pub(crate) const SAME_STATE: &str = "the same commands lead to the same state";

/// How many of the commands before a difference are shown.
const REPORTED_COMMANDS_MAX: usize = 16;

/// Advice for two copies that differ although nothing has happened to either.
pub(crate) const NOT_DETERMINISTIC: &str = "Look for a clock, random numbers or iteration over a \
    hash map.\nTake the time from `Context::time`.";
/// Advice for two lists with the same elements.
const NOT_SORTED: &str = "Only the order differs. If the list comes from a hash map or a hash \
    set,\nsort it, or use a `BTreeMap` or a `BTreeSet`.";
/// What is said if only the hashes differ.
const NOT_PRINTED: &str = "`Debug` shows no field that differs. If only the bytes that `view` \
    writes differ,\nimplement `checksum`.";
/// Advice for a copy that differs after it has loaded a snapshot.
const NOT_SAVED: &str = "Check that a snapshot covers every field of the state, and that loading \
    it\nkeeps nothing of the earlier state. If a field is only a cache, call `ignore_field`.";
/// Advice for a copy that has loaded the state of another moment.
const NOT_CURRENT: &str = "Check that `view` captures every field as it is at the call: not an \
    earlier copy,\nand nothing that later commands still change.";
/// Advice for a copy that differs after a restart.
pub(crate) const NOT_ATOMIC: &str = "Check that `apply` stores the effects of a batch and all its \
    records\nin one transaction.";

/// What all copies of a state machine have shown in one run.
#[derive(Clone)]
pub(crate) struct Comparison {
    /// Formats the payload of an entry.
    words: fn(&[u8]) -> String,
    /// Whole states are compared after the entries whose index is a multiple of this.
    stride: u64,
    /// The names of the fields that may differ.
    ignored: Arc<[&'static str]>,
    seen: Arc<Mutex<Seen>>,
}

#[derive(Default)]
struct Seen {
    /// The first result seen for each command.
    results: BTreeMap<(Index, Term), SeenResult>,
    /// The first state seen after each entry: the copy that had it, and what it was.
    states: BTreeMap<(Index, Term), (Arc<History>, Observed)>,
    /// The entry that has applied each serial number of a session. Later ones only repeat it.
    serials: BTreeMap<(SessionId, u64), Index>,
    /// The commands that a copy is applying. They stay here if it panics.
    applying: Option<(Arc<History>, Vec<Entry>)>,
    violation: Option<Violation>,
}

#[derive(Clone)]
struct SeenResult {
    copy: Arc<History>,
    reply: Observed,
}

/// A reply or a state.
#[derive(Clone)]
pub(crate) struct Observed {
    pub(crate) hash: u64,
    /// What `Debug` prints; empty for a durable state.
    pub(crate) text: Arc<str>,
}

/// Names a copy, and what has happened to it that may explain a difference.
struct History {
    name: String,
    advice: Option<&'static str>,
}

/// Names the field that differs within a reply or a state, and says what to look for.
fn explain(name: &str, difference: Option<&Difference>, advice: &str) -> String {
    let Some(difference) = difference else { return advice.to_owned() };
    let advice = if difference.is_only_order { NOT_SORTED } else { advice };
    format!("{}\n{advice}", difference.describe(name))
}

/// Keeps a report readable if commands or replies are large.
fn shortened(text: &str) -> String {
    format!("{:.160}", text.trim_end())
}

impl Comparison {
    pub(crate) fn new(
        words: fn(&[u8]) -> String,
        stride: u64,
        ignored: &[&'static str],
    ) -> Comparison {
        Comparison { words, stride, ignored: ignored.into(), seen: Arc::default() }
    }

    /// Forgets all that was seen.
    pub(crate) fn reset(&self) {
        *self.lock() = Seen::default();
    }

    /// Adds up the hashes of all printed replies and states.
    pub(crate) fn sum_of_texts(&self, hash: &dyn Fn(&str) -> u64) -> u64 {
        let seen = self.lock();
        let replies = seen.results.values().map(|result| &result.reply);
        let all = replies.chain(seen.states.values().map(|(_, state)| state));
        all.map(|observed| hash(&observed.text)).fold(0, u64::wrapping_add)
    }

    pub(crate) fn last_state(&self) -> Option<Outline> {
        let (_, state) = self.lock().states.values().next_back()?.clone();
        Some(Outline::parse(&state.text, &self.ignored))
    }

    /// Fails if the two differ, with the place if their texts show it.
    fn compare(&self, first: &Observed, second: &Observed) -> Result<(), Option<Difference>> {
        let outline = |observed: &Observed| Outline::parse(&observed.text, &self.ignored);
        let printed =
            (first.text != second.text).then(|| outline(first).difference(&outline(second)));
        match printed.flatten() {
            None if first.hash == second.hash => Ok(()),
            difference => Err(difference),
        }
    }

    /// Follows a copy that has just been opened.
    pub(crate) fn track(&self, name: String) -> Tracker {
        let history = Arc::new(History { name: name.clone(), advice: None });
        Tracker { comparison: self.clone(), name, history, recent: VecDeque::new() }
    }

    /// Fails with the first violation so far.
    pub(crate) fn check(&self) -> Result<(), Violation> {
        self.lock().violation.clone().map_or(Ok(()), Err)
    }

    /// Keeps a violation for [`Comparison::check`], unless there was an earlier one.
    pub(crate) fn report(&self, violation: Violation) {
        self.lock().violation.get_or_insert(violation);
    }

    /// Describes what a copy was applying when it panicked, if it was.
    pub(crate) fn interrupted(&self) -> Option<String> {
        let (history, commands) = self.lock().applying.clone()?;
        let commands = match commands.is_empty() {
            true => "a batch without commands".to_owned(),
            false => self.list(&commands),
        };
        Some(format!("{} panics while it applies {commands}", history.name))
    }

    /// Formats commands with their indexes.
    pub(crate) fn list<'a>(&self, commands: impl IntoIterator<Item = &'a Entry>) -> String {
        let one = |command: &Entry| {
            format!("#{} ({})", command.log_id().index, shortened(&(self.words)(command.payload())))
        };
        commands.into_iter().take(REPORTED_COMMANDS_MAX).map(one).collect::<Vec<_>>().join(", ")
    }

    /// Whether an entry with a reply of the state machine has reached it, or has had a stored one.
    fn is_executed(&self, entry: &Entry) -> bool {
        let index = entry.log_id().index;
        match SessionCommand::decode(entry.payload()) {
            Some(SessionCommand::Propose { session, serial, .. }) => {
                *self.lock().serials.entry((session, serial)).or_insert(index) == index
            }
            _ => true,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Compares one copy of the state machine with the others.
pub(crate) struct Tracker {
    comparison: Comparison,
    name: String,
    history: Arc<History>,
    /// The last commands since its state was compared.
    recent: VecDeque<Entry>,
}

impl Tracker {
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn comparison(&self) -> &Comparison {
        &self.comparison
    }

    pub(crate) fn begin_batch(&self, commands: &[Entry]) {
        self.comparison.lock().applying = Some((self.history.clone(), commands.to_vec()));
    }

    pub(crate) fn end_batch(&self) {
        self.comparison.lock().applying = None;
    }

    /// Compares the results of a batch with the first ones seen for the same commands. Returns how
    /// many of the commands have reached the application.
    pub(crate) fn compare_results<R: Debug>(
        &mut self,
        commands: &[Entry],
        results: &[ApplyResult<SessionReply<R>>],
    ) -> u64 {
        let mut executed = 0;
        for (command, result) in commands.iter().zip(results) {
            let reply = match &result.reply {
                SessionReply::Applied(reply) => {
                    executed += u64::from(self.comparison.is_executed(command));
                    format!("{reply:?}")
                }
                other => format!("{other:?}"),
            };
            let reply = Observed { hash: result.digest, text: reply.into() };
            self.compare_result(command, &SeenResult { copy: self.history.clone(), reply });
            if self.recent.len() == REPORTED_COMMANDS_MAX {
                self.recent.pop_front();
            }
            self.recent.push_back(command.clone());
        }
        executed
    }

    fn compare_result(&self, command: &Entry, own: &SeenResult) {
        let LogId { index, term } = command.log_id();
        let mut seen = self.comparison.lock();
        let first = seen.results.entry((index, term)).or_insert_with(|| own.clone()).clone();
        drop(seen);
        let Err(difference) = self.comparison.compare(&first.reply, &own.reply) else { return };
        let told = |result: &SeenResult| {
            format!("\n  {}: {}", result.copy.name, shortened(&result.reply.text))
        };
        let command = self.comparison.list([command]);
        let advice = explain("reply", difference.as_ref(), self.advice(&first.copy));
        let seen = format!("the replies to {command} are{}{}\n{advice}", told(&first), told(own));
        self.comparison.report(Violation { invariant: SAME_RESULT, seen });
    }

    /// Compares the copy's state after the entry `applied` with the first state seen there. `state`
    /// observes it, if it can be observed.
    pub(crate) fn compare_state(
        &mut self,
        applied: LogId,
        state: impl FnOnce() -> Option<Observed>,
    ) {
        let LogId { index, term } = applied;
        if !index.0.is_multiple_of(self.comparison.stride) {
            return;
        }
        let Some(state) = state() else { return };
        let own = (self.history.clone(), state.clone());
        let (other, expected) =
            self.comparison.lock().states.entry((index, term)).or_insert(own).clone();
        if let Err(difference) = self.comparison.compare(&expected, &state) {
            let after = match self.recent.is_empty() {
                true => format!("#{index}"),
                false => self.comparison.list(&self.recent),
            };
            let advice = match self
                .loaded_moment(state.hash)
                .filter(|_| state.hash != expected.hash)
            {
                Some(index) => format!("The second has the state after #{index}.\n{NOT_CURRENT}"),
                None => self.advice(&other).to_owned(),
            };
            let advice = match difference {
                None if !state.text.is_empty() => format!("{NOT_PRINTED}\n{advice}"),
                difference => explain("state", difference.as_ref(), &advice),
            };
            let (other, own) = (&other.name, &self.history.name);
            let seen = format!(
                "after {after}, the states of these two differ:\n  {other}\n  {own}\n{advice}"
            );
            self.comparison.report(Violation { invariant: SAME_STATE, seen });
        }
        self.recent.clear();
    }

    /// For a copy that has loaded a snapshot: an entry after which another copy had this state.
    fn loaded_moment(&self, state: u64) -> Option<Index> {
        if self.history.advice != Some(NOT_SAVED) {
            return None;
        }
        let seen = self.comparison.lock();
        seen.states.iter().find(|(_, (_, other))| other.hash == state).map(|((index, _), _)| *index)
    }

    pub(crate) fn loaded_snapshot(&mut self) {
        self.happened("restored from a snapshot", NOT_SAVED);
        self.recent.clear();
    }

    /// Records an event that may explain a later difference, and the advice to print in that case.
    pub(crate) fn happened(&mut self, what: &str, advice: &'static str) {
        let name = format!("{}, {what}", self.name);
        self.history = Arc::new(History { name, advice: Some(advice) });
    }

    fn advice(&self, other: &History) -> &'static str {
        self.history.advice.or(other.advice).unwrap_or(NOT_DETERMINISTIC)
    }
}
