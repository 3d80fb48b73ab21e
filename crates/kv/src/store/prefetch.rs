//! Predicts which rows commands will read from the engine.
//!
//! Applying needs a stored value only to compare it, or to write it again for `ignore_value`.
//! Values that a command returns are read later (`data/deferred.rs`).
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
use crate::data::api::{Compare, CompareTarget, PutRequest, RequestOp, TxnRequest};
use crate::data::command::Command;
use crate::data::interval::Interval;
use crate::data::row::Revision;

/// The most rows that are predicted for one command, so that their list takes about 2 MB. The
/// command reads any further ones itself.
pub(crate) const PREDICTED_ROWS_MAX: usize = 1 << 16;

/// A part of a command that needs the newest values of an interval.
#[derive(Clone, Copy)]
struct ValueRead<'a> {
    key: &'a Bytes,
    range_end: &'a [u8],
}

impl<'a> ValueRead<'a> {
    fn of_compare(compare: &'a Compare) -> Option<ValueRead<'a>> {
        let is_of_values = matches!(compare.target, CompareTarget::Value(_));
        is_of_values.then_some(ValueRead { key: &compare.key, range_end: &compare.range_end })
    }

    fn of_op(op: &'a RequestOp) -> Option<ValueRead<'a>> {
        match op {
            RequestOp::Put(put) => ValueRead::of_put(put),
            RequestOp::Range(_) | RequestOp::DeleteRange(_) | RequestOp::Txn(_) => None,
        }
    }

    fn of_put(put: &'a PutRequest) -> Option<ValueRead<'a>> {
        put.ignore_value.then_some(ValueRead { key: &put.key, range_end: &[] })
    }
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
        // If the key that is read is also the only one compared, a write that changes the
        // condition leaves the value in memory.
        let is_only_one_compared = |read: ValueRead<'_>| {
            let is_of_key =
                |compare: &Compare| compare.key == read.key && compare.range_end.is_empty();
            read.range_end.is_empty() && txn.compare.iter().all(is_of_key)
        };
        if reads.peek().is_none() {
            ValueReads::None
        } else if reads.all(is_only_one_compared) {
            ValueReads::Independent
        } else {
            ValueReads::Dependent
        }
    }
}

impl Store {
    /// Adds the keys whose values a transaction would read from the engine if it ran now. It
    /// neither scans intervals nor waits for the disk.
    pub(crate) fn cold_keys(&self, txn: &TxnRequest, keys: &mut Vec<Bytes>) {
        let is_open =
            |compare: &Compare| !compare.range_end.is_empty() || self.compares_cold_rows(compare);
        self.visit_value_reads(txn, &is_open, &mut |ValueRead { key, .. }| {
            if self.cold_rows_in(key, &[]).next().is_some() {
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
        let mut add = |ValueRead { key, range_end }: ValueRead<'_>| {
            let room = PREDICTED_ROWS_MAX - rows.len();
            rows.extend(self.cold_rows_in(key, range_end).take(room));
        };
        let command = if let Command::Reserved(command) = command { command } else { command };
        match command {
            Command::Put(put) => ValueRead::of_put(put).into_iter().for_each(add),
            Command::Txn(txn) => match ValueReads::of(txn) {
                ValueReads::None => {}
                ValueReads::Dependent if !is_first => return None,
                _ => self.visit_value_reads(
                    txn,
                    &|compare| self.compares_cold_rows(compare),
                    &mut add,
                ),
            },
            _ => {}
        }
        Some(rows)
    }

    /// The newest rows of an interval that only the engine has.
    pub(crate) fn cold_rows_in<'a>(
        &'a self,
        key: &'a [u8],
        end: &'a [u8],
    ) -> impl Iterator<Item = Revision> {
        let records = Interval::new(key, end).bounds().map(|bounds| self.keys.range(bounds));
        let out_of_line = records.into_iter().flatten().filter(|record| record.is_out_of_line());
        let revisions = out_of_line.map(|record| record.newest().revision);
        revisions.filter(|revision| self.is_cold(*revision))
    }

    /// Visits the reads of a transaction's conditions, and of the branch that they choose.
    /// `is_open` tells which conditions cannot be evaluated yet; no branch is visited behind them
    /// (invariant 1).
    fn visit_value_reads(
        &self,
        txn: &TxnRequest,
        is_open: &dyn Fn(&Compare) -> bool,
        visit: &mut dyn FnMut(ValueRead<'_>),
    ) {
        let mut branch = Some(Branch::Success);
        for compare in &txn.compare {
            if is_open(compare) {
                branch = None;
                ValueRead::of_compare(compare).into_iter().for_each(&mut *visit);
            } else if self.holds(compare) != Ok(true) {
                branch = Some(Branch::Failure);
                break;
            }
        }
        for op in branch.into_iter().flat_map(|branch| branch.of(txn)) {
            match op {
                RequestOp::Txn(nested) => self.visit_value_reads(nested, is_open, visit),
                op => ValueRead::of_op(op).into_iter().for_each(&mut *visit),
            }
        }
    }
}
