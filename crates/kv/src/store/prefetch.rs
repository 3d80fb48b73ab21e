//! Predicts which rows commands will read from the engine.
//!
//! A prediction sees the state before the batch, so it may be wrong. The command then reads the
//! engine itself.
//!
//! Invariants:
//! 1. A prediction scans only what its command may scan, which admission control has charged.
//! 2. A command without permission reads nothing.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Store;
use super::apply::Branch;
use super::history::Lookup;
use super::range::Plan;
use crate::data::api::{
    CompareTarget, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::data::command::Command;
use crate::data::interval::Interval;
use crate::data::row::Revision;
use crate::index::key_index::KeyIndex;

/// The single keys that a transaction reads for branches that may not run.
const SPECULATIVE_READS_MAX: usize = 16;

/// A part of a command that needs values.
#[derive(Clone, Copy)]
enum ValueRead<'a> {
    /// The newest values of an interval: its key and its end.
    Newest(&'a Bytes, &'a [u8]),
    Range(&'a RangeRequest),
}

/// Whether a branch will run.
#[derive(Clone, Copy)]
enum Certainty {
    Expected,
    Speculative,
}

impl<'a> ValueRead<'a> {
    fn is_single_key(self) -> bool {
        match self {
            ValueRead::Newest(_, end) => end.is_empty(),
            ValueRead::Range(range) => range.range_end.is_empty(),
        }
    }

    fn of_put(put: &'a PutRequest) -> Option<ValueRead<'a>> {
        (put.prev_kv || put.ignore_value).then_some(ValueRead::Newest(&put.key, &[]))
    }

    fn of_delete(delete: &'a DeleteRangeRequest) -> Option<ValueRead<'a>> {
        delete.prev_kv.then_some(ValueRead::Newest(&delete.key, &delete.range_end))
    }
}

impl Store {
    /// Neither scans intervals nor waits for the disk.
    pub(crate) fn evicted_keys(&self, txn: &TxnRequest, keys: &mut Vec<Bytes>) {
        self.visit_value_reads(txn, &mut |read| {
            let key = match read {
                ValueRead::Range(range) if range.keys_only || range.count_only => return,
                ValueRead::Range(RangeRequest { key, .. }) | ValueRead::Newest(key, _) => key,
            };
            if self.keys.get(key).is_some_and(KeyIndex::is_evicted) {
                keys.push(key.clone());
            }
        });
    }

    /// Adds the rows that `command` would read from the engine now.
    pub(crate) fn cold_rows(&self, command: &Command, rows: &mut BTreeSet<Revision>) {
        let (auth_info, command) = match command {
            Command::Authenticated(auth_info, command) => (Some(auth_info), &**command),
            command => (None, command),
        };
        // Invariant 2.
        if self.auth.is_enabled()
            && self.access_control().permit_command(auth_info, command).is_err()
        {
            return;
        }
        let mut add = |read: ValueRead<'_>| match read {
            ValueRead::Newest(key, end) => rows.extend(self.cold_rows_in(key, end)),
            // The command reports an invalid range.
            ValueRead::Range(range) => {
                rows.extend(self.plan(range, self.revision, None).iter().flat_map(Plan::cold_rows));
            }
        };
        match command {
            Command::Put(put) => ValueRead::of_put(put).into_iter().for_each(add),
            Command::DeleteRange(delete) => ValueRead::of_delete(delete).into_iter().for_each(add),
            Command::Txn(txn) => self.visit_value_reads(txn, &mut add),
            _ => {}
        }
    }

    /// The newest rows of an interval that only the engine has.
    pub(crate) fn cold_rows_in<'a>(
        &'a self,
        key: &'a [u8],
        end: &'a [u8],
    ) -> impl Iterator<Item = Revision> {
        let records = Interval::new(key, end).bounds().map(|bounds| self.keys.range(bounds));
        let evicted = records.into_iter().flatten().filter(|record| record.is_evicted());
        let revisions = evicted.map(|record| record.newest().revision);
        revisions.filter(|revision| matches!(self.lookup(*revision), Lookup::Engine))
    }

    /// Invariant 1.
    fn visit_value_reads(&self, txn: &TxnRequest, visit: &mut dyn FnMut(ValueRead<'_>)) {
        let mut left = SPECULATIVE_READS_MAX;
        self.visit_txn(txn, Certainty::Expected, &mut |read, certainty| match certainty {
            Certainty::Expected => visit(read),
            Certainty::Speculative if 0 < left && read.is_single_key() => {
                left -= 1;
                visit(read);
            }
            Certainty::Speculative => {}
        });
    }

    /// Visits both branches if the condition needs a scan or the disk.
    fn visit_txn(
        &self,
        txn: &TxnRequest,
        outer: Certainty,
        visit: &mut dyn FnMut(ValueRead<'_>, Certainty),
    ) {
        let (mut branches, mut certainty) = (&[Branch::Success][..], outer);
        for compare in &txn.compare {
            if !compare.range_end.is_empty() || self.compares_evicted(compare) {
                (branches, certainty) =
                    (&[Branch::Success, Branch::Failure], Certainty::Speculative);
                if let CompareTarget::Value(_) = compare.target {
                    visit(ValueRead::Newest(&compare.key, &compare.range_end), outer);
                }
            } else if self.holds(compare) != Ok(true) {
                (branches, certainty) = (&[Branch::Failure], outer);
                break;
            }
        }
        for op in branches.iter().flat_map(|branch| branch.of(txn)) {
            let read = match op {
                RequestOp::Put(put) => ValueRead::of_put(put),
                RequestOp::DeleteRange(delete) => ValueRead::of_delete(delete),
                RequestOp::Range(range) => Some(ValueRead::Range(range)),
                RequestOp::Txn(nested) => {
                    self.visit_txn(nested, certainty, visit);
                    None
                }
            };
            read.into_iter().for_each(|read| visit(read, certainty));
        }
    }
}
