//! Predicts which rows commands will read from the engine.
//!
//! A prediction sees the state before the batch. So a command whose reads depend on earlier ones
//! must begin a batch. A condition that needs the disk hides its branches until its rows are read.
//!
//! Invariants:
//! 1. A prediction scans only what its command may scan, which admission control has charged.
//! 2. A command without permission reads nothing.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Store;
use super::apply::Branch;
use super::history::Lookup;
use super::sweep::VersionSet;
use crate::data::api::{
    Compare, CompareTarget, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use crate::data::command::Command;
use crate::data::interval::Interval;
use crate::data::row::Revision;
use crate::index::key_index::KeyIndex;

/// A part of a command that needs values.
#[derive(Clone, Copy)]
enum ValueRead<'a> {
    /// The newest values of an interval: its key and its end.
    Newest(&'a Bytes, &'a [u8]),
    Range(&'a RangeRequest),
}

/// What a transaction has written before one of its reads.
#[derive(Default)]
struct Written<'a> {
    puts: BTreeSet<&'a [u8]>,
    /// Invariant 1: they are scanned once, and only if a range follows.
    deletions: Vec<Interval<'a>>,
    /// The newest rows of the keys in the deletions that were scanned.
    deleted: VersionSet,
}

/// Which values a transaction may read, in either branch.
enum ValueReads {
    None,
    /// Earlier commands can only bring them into memory.
    Independent,
    /// Earlier commands may change which are read.
    Dependent,
}

impl ValueReads {
    fn of(txn: &TxnRequest) -> ValueReads {
        let ops = txn.success.iter().chain(&txn.failure);
        if ops.clone().any(|op| matches!(op, RequestOp::Txn(_))) {
            return ValueReads::Dependent;
        }
        let compared = txn.compare.iter().filter_map(ValueRead::of_compare);
        let mut reads = compared.chain(ops.filter_map(ValueRead::of_op)).peekable();
        // As with Kubernetes: a write that changes the condition leaves the value in memory.
        let is_only_one_compared =
            |key| txn.compare.iter().all(|it| it.key == key && it.range_end.is_empty());
        if reads.peek().is_none() {
            ValueReads::None
        } else if reads.all(|read| read.newest_of_one_key().is_some_and(is_only_one_compared)) {
            ValueReads::Independent
        } else {
            ValueReads::Dependent
        }
    }
}

impl<'a> ValueRead<'a> {
    fn newest_of_one_key(self) -> Option<&'a Bytes> {
        match self {
            ValueRead::Newest(key, end) => end.is_empty().then_some(key),
            ValueRead::Range(range) => {
                (range.range_end.is_empty() && range.revision == 0).then_some(&range.key)
            }
        }
    }

    fn of_compare(compare: &'a Compare) -> Option<ValueRead<'a>> {
        let is_of_values = matches!(compare.target, CompareTarget::Value(_));
        is_of_values.then_some(ValueRead::Newest(&compare.key, &compare.range_end))
    }

    fn of_op(op: &'a RequestOp) -> Option<ValueRead<'a>> {
        match op {
            RequestOp::Put(put) => ValueRead::of_put(put),
            RequestOp::DeleteRange(delete) => ValueRead::of_delete(delete),
            RequestOp::Range(range) => Some(ValueRead::Range(range)),
            RequestOp::Txn(_) => None,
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
        let is_open = |it: &Compare| !it.range_end.is_empty() || self.compares_evicted(it);
        self.visit_value_reads(txn, &is_open, &mut Written::default(), &mut |read, _| {
            let key = match read {
                ValueRead::Range(range) if range.keys_only || range.count_only => return,
                ValueRead::Range(RangeRequest { key, .. }) | ValueRead::Newest(key, _) => key,
            };
            if self.keys.get(key).is_some_and(KeyIndex::is_evicted) {
                keys.push(key.clone());
            }
        });
    }

    /// The rows that `command` would read from the engine now. `None` if it must begin a batch.
    pub(crate) fn cold_rows(
        &self,
        command: &Command,
        is_first: bool,
    ) -> Option<BTreeSet<Revision>> {
        let mut rows = BTreeSet::new();
        let (auth_info, command) = match command {
            Command::Authenticated(auth_info, command) => (Some(auth_info), &**command),
            command => (None, command),
        };
        // Invariant 2. An earlier command may grant the permission.
        if self.auth.is_enabled()
            && self.access_control().permit_command(auth_info, command).is_err()
        {
            return is_first.then_some(rows);
        }
        let mut add = |read: ValueRead<'_>, written: &mut Written<'_>| match read {
            ValueRead::Newest(key, end) => rows.extend(self.cold_rows_in(key, end)),
            ValueRead::Range(range) => self.add_cold_rows_of(range, written, &mut rows),
        };
        let written = &mut Written::default();
        match command {
            Command::Put(put) => ValueRead::of_put(put).into_iter().for_each(|it| add(it, written)),
            // Invariant 1: the prefetch of each earlier command would scan it again.
            Command::DeleteRange(it) if it.prev_kv && !it.range_end.is_empty() && !is_first => {
                return None;
            }
            Command::DeleteRange(delete) => {
                ValueRead::of_delete(delete).into_iter().for_each(|it| add(it, written))
            }
            Command::Txn(txn) => match ValueReads::of(txn) {
                ValueReads::None => {}
                ValueReads::Dependent if !is_first => return None,
                _ => self.visit_value_reads(
                    txn,
                    &|it| self.compares_cold_rows(it),
                    written,
                    &mut add,
                ),
            },
            _ => {}
        }
        Some(rows)
    }

    fn add_cold_rows_of(
        &self,
        range: &RangeRequest,
        Written { puts, deletions, deleted }: &mut Written<'_>,
        rows: &mut BTreeSet<Revision>,
    ) {
        for bounds in deletions.drain(..).filter_map(Interval::bounds) {
            self.keys.range(bounds).for_each(|record| deleted.insert(record.newest()));
        }
        let is_old = 0 < range.revision;
        // Deleted keys leave their place within a limit to later ones.
        let is_visible = |record: &KeyIndex| is_old || !deleted.contains(record.newest());
        // The command reports an invalid range.
        let Ok(plan) = self.plan_among(range, self.revision, None, is_visible) else { return };
        rows.extend(plan.cold_rows());
        // A write takes the value that it replaces out of memory.
        for record in plan.keys().take_while(|_| is_old).filter_map(|key| self.keys.get(key)) {
            let newest = record.newest();
            if (puts.contains(record.key()) || deleted.contains(newest))
                && newest.revision.main <= range.revision
                && matches!(self.lookup(newest.revision), Lookup::Engine)
            {
                rows.insert(newest.revision);
            }
        }
    }

    fn compares_cold_rows(&self, compare: &Compare) -> bool {
        ValueRead::of_compare(compare).is_some()
            && self.cold_rows_in(&compare.key, &compare.range_end).next().is_some()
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

    /// Visits no branch while the condition `is_open` (invariant 1).
    fn visit_value_reads<'a>(
        &self,
        txn: &'a TxnRequest,
        is_open: &dyn Fn(&Compare) -> bool,
        written: &mut Written<'a>,
        visit: &mut dyn FnMut(ValueRead<'_>, &mut Written<'_>),
    ) {
        let mut branch = Some(Branch::Success);
        for compare in &txn.compare {
            if is_open(compare) {
                branch = None;
                ValueRead::of_compare(compare).into_iter().for_each(|read| visit(read, written));
            } else if self.holds(compare) != Ok(true) {
                branch = Some(Branch::Failure);
                break;
            }
        }
        for op in branch.into_iter().flat_map(|branch| branch.of(txn)) {
            ValueRead::of_op(op).into_iter().for_each(|read| visit(read, written));
            match op {
                RequestOp::Txn(nested) => self.visit_value_reads(nested, is_open, written, visit),
                RequestOp::Put(put) => _ = written.puts.insert(&put.key),
                RequestOp::DeleteRange(DeleteRangeRequest { key, range_end, .. }) => {
                    written.deletions.push(Interval::new(key, range_end));
                }
                RequestOp::Range(_) => {}
            }
        }
    }
}
