//! Gives the log of a restored group small indexes.
//!
//! A restored group's log begins at a multiple of 10^12, and the [`Invariants`] keep a list with a
//! place for each index. So the checker shows them such a log as one whose entry 1 is the backup.
//!
//! [`Invariants`]: jangada_sim::invariants::Invariants

use jangada::{Index, LogId};
use jangada_raft::{AppendOutcome, LogIdRange, Message};
use jangada_sim::invariants::Written;

/// No log of a run gets this long, and each restored log begins at a multiple of it.
const STEP: u64 = 1_000_000_000;

/// The index as the invariants see it.
pub(crate) fn small(index: Index) -> Index {
    if index.0 < STEP { index } else { Index(index.0 % STEP + 1) }
}

/// The real index that `index` stands for, in a log that ends at `last`.
pub(crate) fn real(index: Index, last: Index) -> Index {
    if index == Index(0) { index } else { Index(last.0 - small(last).0 + index.0) }
}

pub(crate) fn small_batch(mut batch: Written) -> Written {
    batch.durable.last.index = small(batch.durable.last.index);
    Written { after: small(batch.after), reset: batch.reset.map(small), ..batch }
}

pub(crate) fn small_log(log: &LogIdRange) -> LogIdRange {
    let mut log = log.clone();
    log.term_starts.iter_mut().for_each(|start| start.first = small(start.first));
    let prev = LogId { index: small(log.prev.index), ..log.prev };
    LogIdRange { prev, last: small(log.last), ..log }
}

/// Changes only the index that the invariants read.
pub(crate) fn small_message(message: &Message) -> Message {
    let mut message = message.clone();
    if let Message::AppendResponse(response) = &mut message
        && let AppendOutcome::Match(index) = &mut response.outcome
    {
        *index = small(*index);
    }
    message
}
