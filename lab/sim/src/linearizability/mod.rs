//! **Unstable.** Checks whether a history is linearizable. [`check`] requires two independent
//! methods to succeed:
//!
//! * [`by_revision`] replays the writes in the order of their revisions and compares that with real
//!   time. It checks versions and serializable reads, and takes linear time except for sorting.
//!   [`online`] runs it during a simulation.
//! * [`search`] does not trust revisions, and searches for any order that explains the values (Wing
//!   and Gong, with Lowe's memoisation and just-in-time linearization). Its worst case is
//!   exponential, so it has a step limit.

pub mod by_revision;
pub mod online;
pub mod search;

#[cfg(test)]
mod agreement_tests;
#[cfg(test)]
mod tests;

use crate::history::History;
use by_revision::{Summary, Violation};
use search::Verdict;

/// The step limit of the search for each group of keys: a few seconds of work, and a thousand times
/// what a linearizable history needs.
pub const SEARCH_STEPS_MAX: u64 = 10_000_000;

/// The result for a linearizable history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Approval {
    /// The counts of the first method.
    pub summary: Summary,
    /// Groups of keys for which the search found an order.
    pub groups: usize,
    /// Groups of keys for which the search reached its limit.
    pub undecided: usize,
}

/// The reason why a history is not linearizable.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Fault {
    /// The order of revisions contradicts it.
    #[error("{0}")]
    ByRevision(Violation),
    /// The search found no order that explains the responses.
    #[error(
        "no order of the {} operations on one group of keys explains their answers; the longest \
         one cannot go past operation {stuck_at}",
        .operations.len()
    )]
    BySearch {
        /// The operations of the group, as positions in the history.
        operations: Vec<usize>,
        /// An operation that does not fit into the longest partial order.
        stuck_at: usize,
    },
}

/// Checks `history` with both methods.
pub fn check(history: &History) -> Result<Approval, Fault> {
    let summary = by_revision::check(history).map_err(Fault::ByRevision)?;
    let (mut groups, mut undecided) = (0, 0);
    for (operations, verdict) in search::check(history, SEARCH_STEPS_MAX) {
        match verdict {
            Verdict::Linearizable => groups += 1,
            Verdict::Undecided => undecided += 1,
            Verdict::NotLinearizable { stuck_at } => {
                return Err(Fault::BySearch { operations, stuck_at });
            }
        }
    }
    Ok(Approval { summary, groups, undecided })
}
