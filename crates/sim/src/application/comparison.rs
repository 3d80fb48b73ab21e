//! Compares the replies and the whole states of all copies of a state machine, and describes a
//! difference in the application's own words.
//!
//! The world's own checks know a command only by its checksum and digest. They would miss a
//! difference that the digest does not cover, and could not name its likely cause.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use jangada::driver::{AppliedState, WholeState};
use jangada::raw::{ApplyResult, SnapshotSupport, StateMachine};
use jangada_entry::Entry;
use jangada_raft::{Index, LogId, Term};

use crate::invariants::Violation;

/// Formats a command.
pub(crate) type FormatCommand = dyn Fn(&[u8]) -> String + Send + Sync;

/// The names of the two invariants that a comparison checks.
const SAME_RESULT: &str = "a command has the same result on every member";
pub(crate) const SAME_STATE: &str = "the same commands lead to the same state";

/// How many of the commands before a difference are shown.
const COMMANDS_SHOWN_MAX: usize = 16;

/// Advice for two copies that differ although nothing has happened to either.
pub(crate) const NOT_DETERMINISTIC: &str = "Look for a clock, random numbers or iteration over a \
    hash map.\nIf only the bytes of `save` differ, implement `checksum`.";
/// Advice for a copy that differs after it has loaded a snapshot.
const NOT_SAVED: &str = "Check that a snapshot covers every field of the state.";
/// Advice for a copy that differs after a restart.
const NOT_ATOMIC: &str = "Check that the effects of a batch and its mark are stored in one \
    transaction.";

/// What all copies of a state machine have shown in one run.
#[derive(Clone)]
pub struct Comparison {
    words: Arc<FormatCommand>,
    /// Whole states are compared after the entries whose index is a multiple of this.
    stride: u64,
    seen: Arc<Mutex<Seen>>,
}

impl Debug for Comparison {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Comparison").finish_non_exhaustive()
    }
}

#[derive(Default)]
struct Seen {
    /// The first result seen for each command: the copy that produced it, the reply and the digest.
    results: BTreeMap<(Index, Term), (Arc<History>, String, u64)>,
    /// The first state seen after each entry: the copy that had it, and its hash.
    states: BTreeMap<(Index, Term), (Arc<History>, u64)>,
    /// The commands that a copy is applying. They stay here if it panics.
    applying: Option<(Arc<History>, Vec<Entry>)>,
    difference: Option<Violation>,
}

/// Names a copy, and what has happened to it that may explain a difference.
struct History {
    name: String,
    advice: Option<&'static str>,
}

/// Keeps a report readable if commands or replies are large.
fn shortened(text: &str) -> String {
    format!("{:.160}", text.trim_end())
}

/// A hash of the whole state: its checksum, or else the bytes that it saves.
pub(crate) fn state_of<M: StateMachine>(machine: &M) -> Option<u64> {
    machine.checksum(M::COMMAND_VERSION).or_else(|| {
        (machine.snapshots() == SnapshotSupport::Whole).then(|| {
            let mut hasher = DefaultHasher::new();
            WholeState::of(machine).into_bytes().hash(&mut hasher);
            hasher.finish()
        })
    })
}

impl Comparison {
    pub(crate) fn new(words: Arc<FormatCommand>, stride: u64) -> Comparison {
        Comparison { words, stride, seen: Arc::default() }
    }

    /// Follows a copy that has just been opened.
    pub(crate) fn follow<M: StateMachine>(&self, name: String, machine: &M) -> Replica {
        let history = Arc::new(History { name: name.clone(), advice: None });
        let mut replica =
            Replica { comparison: self.clone(), name, history, recent: VecDeque::new() };
        if let Some(Ok(state)) = machine.recovered().map(|bytes| AppliedState::decode(&bytes)) {
            let what = format!("restarted with the mark of #{}", state.applied.index);
            replica.happened(&what, NOT_ATOMIC);
            replica.compare_state(machine, state.applied);
        }
        replica
    }

    /// The first difference so far.
    pub(crate) fn difference(&self) -> Option<Violation> {
        self.lock().difference.clone()
    }

    /// Describes what a copy was applying when it panicked, if it was.
    pub(crate) fn interrupted(&self) -> Option<String> {
        let (history, commands) = self.lock().applying.clone()?;
        Some(format!("{} panics while it applies {}", history.name, self.list(&commands)))
    }

    fn list<'a>(&self, commands: impl IntoIterator<Item = &'a Entry>) -> String {
        let one = |command: &Entry| {
            format!("#{} ({})", command.log_id().index, shortened(&(self.words)(command.payload())))
        };
        commands.into_iter().take(COMMANDS_SHOWN_MAX).map(one).collect::<Vec<_>>().join(", ")
    }

    fn lock(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One copy of the state machine.
pub(crate) struct Replica {
    comparison: Comparison,
    name: String,
    history: Arc<History>,
    /// The last commands since its state was compared.
    recent: VecDeque<Entry>,
}

impl Debug for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replica").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Replica {
    pub(crate) fn applying(&self, commands: &[Entry]) {
        self.comparison.lock().applying = Some((self.history.clone(), commands.to_vec()));
    }

    /// Compares the results of a batch with the first ones seen for the same commands.
    pub(crate) fn applied<R: Debug>(&mut self, commands: &[Entry], results: &[ApplyResult<R>]) {
        self.comparison.lock().applying = None;
        for (command, result) in commands.iter().zip(results) {
            let LogId { index, term } = command.log_id();
            let own = (self.history.clone(), format!("{:?}", result.reply), result.digest);
            let first =
                self.comparison.lock().results.entry((index, term)).or_insert(own.clone()).clone();
            if (&first.1, first.2) != (&own.1, own.2) {
                let told = |(history, reply, digest): &(Arc<History>, String, u64)| {
                    format!("\n  {}: {} with digest {digest}", history.name, shortened(reply))
                };
                let command = self.comparison.list([command]);
                let seen = format!("the results of {command} are{}{}", told(&first), told(&own));
                self.differs(SAME_RESULT, &seen, &first.0);
            }
            if self.recent.len() == COMMANDS_SHOWN_MAX {
                self.recent.pop_front();
            }
            self.recent.push_back(command.clone());
        }
    }

    /// Compares the copy's state after the entry `applied` with the first state seen there.
    pub(crate) fn compare_state<M: StateMachine>(&mut self, machine: &M, applied: LogId) {
        let LogId { index, term } = applied;
        if !index.0.is_multiple_of(self.comparison.stride) {
            return;
        }
        let Some(state) = state_of(machine) else { return };
        let own = (self.history.clone(), state);
        let first = self.comparison.lock().states.entry((index, term)).or_insert(own).clone();
        if first.1 != state {
            let after = match self.recent.is_empty() {
                true => format!("#{index}"),
                false => self.comparison.list(&self.recent),
            };
            let (one, other) = (&first.0.name, &self.history.name);
            let seen =
                format!("after {after}, the states of these two differ:\n  {one}\n  {other}");
            self.differs(SAME_STATE, &seen, &first.0);
        }
        self.recent.clear();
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

    fn differs(&self, invariant: &'static str, seen: &str, other: &History) {
        let advice = self.history.advice.or(other.advice).unwrap_or(NOT_DETERMINISTIC);
        let seen = format!("{seen}\n{advice}");
        self.comparison.lock().difference.get_or_insert(Violation { invariant, seen });
    }
}
