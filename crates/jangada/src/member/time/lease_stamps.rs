//! The lease time that a leader writes into its commands, by which the library's sessions end.
//!
//! A leader's own [lease time](crate::member::leadership::availability) starts at 0 in its term.
//! If the stamps did too, frequent elections would keep a dead client's session for ever. So they
//! go on from the last command in the log:
//!
//! ```text
//! term 4   The last command has the stamp 50 s.
//! term 5   The next leader has counted 2 s, and stamps 52 s.
//! ```
//!
//! Invariant: the stamps of a term begin at that of the command before, or else at 0. So no stamp
//! exceeds an earlier one by more than the lease time in between.

use jangada_entry::{EntryType, Header};
use jangada_raft::{Index, Term};

#[derive(Debug, Default)]
pub(in crate::member) struct LeaseStamps {
    /// The index and the stamp of the last command in the log, if this process has written it.
    last: Option<(Index, u64)>,
    /// The term in which this member has last stamped, and where the stamps began.
    base: (Term, u64),
}

impl LeaseStamps {
    pub(in crate::member) fn log_truncated(&mut self, after: Index) {
        self.last.take_if(|(index, _)| after < *index);
    }

    pub(in crate::member) fn log_replaced(&mut self) {
        self.last = None;
    }

    pub(in crate::member) fn appended(&mut self, header: &Header) {
        if header.kind == EntryType::Command {
            self.last = Some((header.log_id.index, header.lease_time_ms));
        }
    }

    /// The stamp of the leader of `term`. Unless all members allow that it `goes_on`, it starts at
    /// 0 in each term.
    pub(in crate::member) fn next(&mut self, term: Term, lease_time_ms: u64, goes_on: bool) -> u64 {
        if self.base.0 != term {
            self.base = (term, self.last.filter(|_| goes_on).map_or(0, |(_, stamp_ms)| stamp_ms));
        }
        self.base.1 + lease_time_ms
    }
}
