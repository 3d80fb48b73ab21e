//! **Unstable.** The model checker: explores all interleavings of the consensus module within small
//! bounds.
//!
//! Random runs rarely hit a bug that needs one exact order of several events. The checker visits
//! every reachable state of a small cluster instead, and prints the path to a violation. It checks
//! each step of a member (`member.rs`), each path against the cluster's history (`history.rs`) and
//! each state across all members (`judge.rs`). From a sample of the states, it also checks that the
//! cluster makes progress once faults stop (`liveness.rs`). A failed assertion of the module counts
//! as a violation.
//!
//! The code under test is [`jangada_raft::Raft`] itself, not a model. The network may lose, delay,
//! reorder and duplicate messages, but not alter them.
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
//! | a client reads at a follower | `follower_reads_max` |
//! | any number of a member's pending writes become durable at once, however late | |
//! | a member purges its log up to its applied index | `purges_max` |
//! | a requested snapshot arrives late, twice or never; it fails | `snapshot_failures_max` |
//! | a log loses its last entries to corruption, and its member recovers | `corruptions_max` |
//! | an image is taken of a disk | `images_max` |
//! | a disk is put back to its image, with older term, vote and log; it recovers | `rollbacks_max` |
//! | the same, but no member notices, which Raft does not survive | `unnoticed_rollbacks_max` |
//! | a running member begins to recover | `suspicions_max` |
//! | a process crashes: any prefix of its pending writes survives | `crashes_max` |
//! | the process restarts, at any later time | |
//! | an input arrives together with the next one, without a flush between them | `held_max` |
//! | the last member claims to be in another term, plausible or absurd | `lies_max` |
//!
//! Conflicts, heartbeat responses and rejections may leave before the term is durable, so their
//! sender may restart in the old term. The scopes "a new leader and a crash" and "reads and a
//! crash" cover this.
//!
//! # How
//!
//! - **Interning.** The module is stepped once per pair of member state and event (`tables.rs`).
//! - **Symmetry reduction.** States that differ only by a renaming of the members count as one
//!   (`expand.rs`).
//! - **Write renumbering.** Members that differ only in their past are equal
//!   (`Raft::renumber_writes`).
//! - **Breadth-first search.** A violation has a shortest path, which is printed as a scenario
//!   script.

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
pub use tables::DistinctCounts;
pub use violation::Violation;

use expand::State;
use member::{Numbering, Setup};

use search::{Ended, SearchOptions};
use stage::Cluster;
use tables::Tables;

/// What to check, and how thoroughly.
#[derive(Clone, Debug)]
pub struct Options {
    /// How many events of each type may happen.
    pub bounds: Bounds,
    /// Whether states that differ only by a renaming of the members count as one.
    pub symmetry: Symmetry,
    /// Whether to check against the specification. Bounds with rollbacks never are, because the
    /// specification lets no member forget its term.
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
    pub distinct: DistinctCounts,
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
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{violation}\nafter {events} events, {} states seen:\n\n{script}", .progress.states)]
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

/// Explores every event sequence within the bounds. `progress` may stop the search.
///
/// # Errors
/// The first violation found, or a bound is out of range ([`COUNT_MAX`], [`MEMBERS_MAX`]).
pub fn check(
    options: &Options,
    progress: impl FnMut(&Progress) -> Next,
) -> Result<Report, Box<Counterexample>> {
    let bounds = &options.bounds;
    if !bounds.is_in_range() {
        let ranges = format!(
            "use 1 to {MEMBERS_MAX} members, counts up to {COUNT_MAX}, and a window of at least 1"
        );
        let violation = Violation::new("the bounds are in range", ranges);
        let (script, progress) = (String::new(), Progress::default());
        return Err(Box::new(Counterexample { violation, script, events: 0, progress }));
    }
    let members = bounds.members();
    let refinement =
        if bounds.exceeds_specification() { Refinement::Unchecked } else { options.refinement };
    let setup = Setup::new(bounds, Numbering::Canonical, refinement);
    let permutations = match options.symmetry {
        Symmetry::Reduced => permutations::preserving(bounds),
        Symmetry::Ignored => permutations::identity(&members),
    };
    let mut cluster = Cluster::new(bounds, &setup);
    let opening = cluster.open(bounds.opening, &setup);
    let tables = Tables::new(bounds.clone(), setup, permutations);
    let mut packets = Vec::new();
    for ((from, to), messages) in &cluster.links {
        if bounds.connects(*from, *to) {
            packets.extend(messages.iter().map(|message| tables.packet(*from, *to, message)));
        }
    }
    packets.sort_unstable();
    let root = State {
        packets,
        members: cluster.members.into_values().map(|member| tables.member(member)).collect(),
        past: tables.past(cluster.history),
        ..State::default()
    };
    let reach = SearchOptions {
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
    Ok(Report { progress, distinct: tables.distinct(), coverage })
}
