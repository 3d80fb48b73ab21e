//! The model checker: explores all interleavings of the production consensus module within small
//! bounds.
//!
//! It visits every reachable state of a small cluster, checks each one, and prints the path to a
//! violation. The code under test is [`jangada_raft::Raft`] itself, not a model of it. A minimal
//! driver follows the module's contract (`member.rs`). The simulated network may lose, delay,
//! reorder and duplicate messages, but does not alter them.
//!
//! # What can happen
//!
//! | event | bounded by |
//! |---|---|
//! | a message in flight arrives, in any order | |
//! | a message is lost; arrives and stays in flight | `losses_max`; `duplicates_max` |
//! | a connection breaks: its messages are lost, and the sender learns of it | `disconnects_max` |
//! | each timer fires, where it has a meaning | one bound for each |
//! | a member learns that a peer seems down, or is back | `peer_downs_max`, `peer_ups_max` |
//! | a client proposes a command to a leader, or reads | `proposals_max`, `reads_max` |
//! | any number of a member's pending writes become durable at once, however late | |
//! | a member purges its log up to its applied index | `purges_max` |
//! | a requested snapshot arrives late, twice or never; it fails | `snapshot_failures_max` |
//! | a log loses its last entries to corruption, and its member recovers | `corruptions_max` |
//! | a disk is restored from an older image, which Raft does not survive | `rollbacks_max` |
//! | a process crashes: any prefix of its pending writes survives | `crashes_max` |
//! | the process restarts, at any later time | |
//! | an input arrives together with the next one, without a flush between them | `held_max` |
//! | the last member claims to be in another term, plausible or absurd | `lies_max` |
//!
//! The contract requires writes to complete in order. Messages that depend on a write leave when it
//! completes. A crash may happen at any point, while earlier messages are still in flight.
//!
//! That matters for messages that may leave before the term is durable (`election.rs` of the
//! module): conflicts, heartbeat responses and rejections. Suppose a follower learns of a new
//! leader from an append or a heartbeat, and responds at once. It may then crash before its term is
//! durable, restart in the old term, and vote or follow there. Its response may arrive at any time
//! before or after that. Two scopes cover these interleavings. In "a new leader and a crash" the
//! new leader holds an entry that others lack, which causes conflicts. In "reads and a crash" the
//! responses confirm a read round.
//!
//! # What is checked
//!
//! - Each step is checked for one member alone (`member.rs`).
//! - Each path is checked against the cluster's history (`history.rs`).
//! - Each state is checked across all members (`judge.rs`).
//! - From a sample of the states the checker stops all faults. The members must then elect a leader
//!   and finish all work (`liveness.rs`).
//!
//! A failed assertion of the module counts as a violation.
//!
//! # How
//!
//! - **Interning.** Member states, messages and histories have numbers, and a cluster state is a
//!   short list of these. The checker steps the module once for each pair of member state and
//!   event, and caches the result (`tables.rs`).
//! - **Symmetry reduction.** A state's fingerprint is the minimum over all renamings that preserve
//!   the configuration (`expand.rs`).
//! - **Writes are numbered from the newest durable one.** Two members that differ only in their
//!   past are then equal (`Raft::renumber_writes`).
//! - **Breadth-first search**, layer by layer, on several threads (`search.rs`). The first
//!   violation found has a shortest path. The checker prints it as a scenario script (`script.rs`).
//!
//! The tests compare this search with a naive one, state for state.

mod bounds;
mod presets;

mod expand;
mod search;
mod tables;

mod acts;
mod history;
mod judge;
mod liveness;
mod member;
mod message;
mod violation;

mod script;
mod stage;

mod fingerprint;
mod permutations;

#[cfg(test)]
mod tests;

use jangada_raft::invariants::ClusterInvariant;

pub use bounds::{Bounds, COUNT_MAX, MEMBERS_MAX, Opening};
pub use member::Refinement;
pub use presets::{Preset, Scope, UNCOVERED};
pub use search::{Next, Progress};
pub use tables::Met;
pub use violation::Violation;

use expand::State;
use member::{Ground, Numbering};

use search::{Ended, Reach};
use stage::Stage;
use tables::Tables;

/// What to check, and how thoroughly.
#[derive(Clone, Debug)]
pub struct Options {
    /// How many events of each type may happen.
    pub bounds: Bounds,
    /// Whether states that differ only by a renaming of the members count as one.
    pub symmetry: Symmetry,
    /// Whether to compare each step with the specification.
    pub refinement: Refinement,
    /// The number of search threads, up to 8. With one thread every run finds the same
    /// counterexample.
    pub threads: usize,
    /// Stops the search after this many states. Each takes 30 to 50 bytes, and more while it is in
    /// the newest two layers.
    pub states_max: u64,
    /// The most states to check for liveness.
    pub liveness_max: u64,
    /// Checks one state in this many for liveness, chosen by fingerprint.
    pub liveness_one_in: u64,
    /// Cluster invariants to check in addition to the module's own.
    pub also: &'static [ClusterInvariant],
}

/// Whether states that differ only by a renaming of the members count as one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Symmetry {
    /// They count as one.
    Reduced,
    /// They count as different. Tests compare this with the reduced search.
    Ignored,
}

/// The result of a search without a violation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Report {
    /// The final progress.
    pub progress: Progress,
    /// The number of distinct member states, messages and histories.
    pub met: Met,
    /// Whether the search was exhaustive.
    pub coverage: Coverage,
}

/// Whether a search has visited every state within its bounds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Coverage {
    /// It has.
    Exhausted,
    /// `states_max` or the caller stopped it.
    Stopped,
}

/// A violation and the path to it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Counterexample {
    /// The violated invariant.
    pub violation: Violation,
    /// The path as a scenario script; see `crates/raft/tests/scripts.rs`.
    pub script: String,
    /// The length of the path, without the opening.
    pub events: u64,
    /// The progress when the violation was found.
    pub progress: Progress,
}

impl Options {
    /// An exhaustive search within these bounds, on one thread.
    #[must_use]
    pub fn new(bounds: Bounds) -> Options {
        Options {
            bounds,
            symmetry: Symmetry::Reduced,
            refinement: Refinement::Checked,
            threads: 1,
            states_max: u64::MAX,
            liveness_max: 200,
            liveness_one_in: 97,
            also: &[],
        }
    }
}

impl std::fmt::Display for Counterexample {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Counterexample { violation, script, events, progress } = self;
        writeln!(f, "{violation}")?;
        writeln!(f, "after {events} events, {} states seen:\n", progress.states)?;
        write!(f, "{script}")
    }
}

impl std::error::Error for Counterexample {}

/// Explores every event sequence within the bounds, and returns the first violation.
///
/// Calls `progress` every few milliseconds, which decides whether to go on.
///
/// # Errors
/// The first violation found, with a script that reproduces it.
///
/// # Panics
/// If a bound is out of range; see [`COUNT_MAX`] and [`MEMBERS_MAX`].
pub fn check(
    options: &Options,
    progress: impl FnMut(&Progress) -> Next,
) -> Result<Report, Box<Counterexample>> {
    let bounds = &options.bounds;
    let members = bounds.members();
    let ground = Ground::new(bounds, Numbering::Canonical, options.refinement);
    let permutations = match options.symmetry {
        Symmetry::Reduced => permutations::keeping(bounds),
        Symmetry::Ignored => permutations::identity(&members),
    };
    let mut stage = Stage::new(bounds, &ground);
    let opening = stage.open(bounds.opening, &ground);
    let tables = Tables::new(bounds.clone(), ground, permutations);
    let root = State {
        members: stage.members.into_values().map(|member| tables.member(member)).collect(),
        past: tables.past(stage.history),
        ..State::default()
    };
    let reach = Reach {
        threads: options.threads.clamp(1, search::THREADS_MAX),
        states_max: options.states_max,
        liveness_max: options.liveness_max,
        liveness_one_in: options.liveness_one_in.max(1),
        also: options.also,
    };
    let (progress, coverage) = match search::search(&tables, &reach, &root, progress) {
        Ended::Exhausted(progress) => (progress, Coverage::Exhausted),
        Ended::Stopped(progress) => (progress, Coverage::Stopped),
        Ended::Broken { progress, transitions, violation } => {
            let events = transitions.len() as u64;
            let script = script::write_script(bounds, &opening, &transitions, &violation);
            return Err(Box::new(Counterexample { violation, script, events, progress }));
        }
    };
    Ok(Report { progress, met: tables.met(), coverage })
}
