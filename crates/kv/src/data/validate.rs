//! Stateless checks of requests.
//!
//! They run in etcd's order, so that a request with two errors gets the same response.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;

use super::api::{
    Compare, DeleteRangeRequest, KvError, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use super::command::Command;
use super::lease::{LEASE_BYTES, LeaseCommand};
use super::standby::{KeyChange, StandbyCommand};

/// The deepest nesting of transactions, which bounds recursion.
pub const TXN_DEPTH_MAX: usize = 128;

/// All levels of a transaction together may have this many times the operations allowed at one
/// level. etcd limits only each level, so nesting alone would allow almost any number.
pub const TXN_OPS_FACTOR: usize = 64;

/// What a put counts towards the quota in addition to its key and value, as in etcd.
const PUT_COST_BYTES: u64 = 256;

/// Checks a read.
///
/// # Errors
/// [`KvError::EmptyKey`].
pub fn check_range(range: &RangeRequest) -> Result<(), KvError> {
    check_key(&range.key)
}

/// Checks a write.
///
/// # Errors
/// [`KvError::EmptyKey`], [`KvError::ValueProvided`], [`KvError::LeaseProvided`].
pub fn check_put(put: &PutRequest) -> Result<(), KvError> {
    check_key(&put.key)?;
    if put.ignore_value && !put.value.is_empty() {
        return Err(KvError::ValueProvided);
    }
    if put.ignore_lease && put.lease != 0 {
        return Err(KvError::LeaseProvided);
    }
    Ok(())
}

/// Checks a deletion.
///
/// # Errors
/// [`KvError::EmptyKey`].
pub fn check_delete(delete: &DeleteRangeRequest) -> Result<(), KvError> {
    check_key(&delete.key)
}

/// Checks a transaction: the number of operations, then each operation, then that no key is written
/// twice. `max_ops` is the limit for one level.
///
/// # Errors
/// [`KvError::TooManyOps`], the errors of the operations, [`KvError::DuplicateKey`].
pub fn check_txn(txn: &TxnRequest, max_ops: usize) -> Result<(), KvError> {
    check_ops(txn, max_ops, 1)?;
    if count_ops(txn) > max_ops.saturating_mul(TXN_OPS_FACTOR) {
        return Err(KvError::TooManyOps);
    }
    for branch in [&txn.success, &txn.failure] {
        Written::of(branch)?;
    }
    Ok(())
}

/// Whether the transaction needs no log entry, because both branches contain only ranges. A nested
/// transaction counts as a write, as in etcd.
#[must_use]
pub fn is_read_only(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| matches!(op, RequestOp::Range(_)))
}

/// The bytes that a command counts towards the quota before it is proposed, as in etcd.
#[must_use]
pub fn cost(command: &Command) -> u64 {
    match command {
        Command::Put(put) => put_cost(&put.key, &put.value),
        Command::Txn(txn) => txn_cost(txn),
        Command::DeleteRange(_)
        | Command::Compact { .. }
        | Command::BumpRevision { .. }
        | Command::Alarm { .. }
        | Command::Member(_)
        | Command::RemoveMemberAttributes(_)
        | Command::Lineage { .. }
        | Command::Quota(_)
        | Command::Auth(_) => 0,
        Command::Lease(LeaseCommand::Grant { .. }) => LEASE_BYTES,
        Command::Standby(StandbyCommand::Replay { revisions, .. }) => replay_cost(revisions),
        Command::Lease(_) | Command::Standby(_) => 0,
        Command::Reserved(command) | Command::Authenticated(_, command) => cost(command),
    }
}

/// Whether a transaction contains a put, at any depth.
pub(crate) fn contains_put(txn: &TxnRequest) -> bool {
    txn_cost(txn) > 0
}

/// The [`cost`] of a put.
#[must_use]
pub fn put_cost(key: &[u8], value: &[u8]) -> u64 {
    PUT_COST_BYTES + key.len() as u64 + value.len() as u64
}

#[cold]
fn replay_cost(revisions: &[Vec<KeyChange>]) -> u64 {
    let cost = |change: &KeyChange| match change {
        KeyChange::Put { key, value, .. } => put_cost(key, value),
        KeyChange::PutSameValue { key, .. } => put_cost(key, &[]),
        KeyChange::Delete { .. } | KeyChange::Revoke { .. } => 0,
    };
    revisions.iter().flatten().map(cost).sum()
}

/// The cost of the more expensive branch.
fn txn_cost(txn: &TxnRequest) -> u64 {
    let branch_cost = |branch: &[RequestOp]| -> u64 {
        branch
            .iter()
            .map(|op| match op {
                RequestOp::Put(put) => put_cost(&put.key, &put.value),
                RequestOp::Txn(txn) => txn_cost(txn),
                RequestOp::Range(_) | RequestOp::DeleteRange(_) => 0,
            })
            .sum()
    };
    branch_cost(&txn.success).max(branch_cost(&txn.failure))
}

fn check_key(key: &[u8]) -> Result<(), KvError> {
    if key.is_empty() { Err(KvError::EmptyKey) } else { Ok(()) }
}

/// Checks one level and those below it. As in etcd, a nested level gets what its parent leaves of
/// `max_ops`.
fn check_ops(txn: &TxnRequest, max_ops: usize, depth: usize) -> Result<(), KvError> {
    let ops = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    if ops > max_ops || depth > TXN_DEPTH_MAX {
        return Err(KvError::TooManyOps);
    }
    for Compare { key, .. } in &txn.compare {
        check_key(key)?;
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            RequestOp::Range(range) => check_range(range)?,
            RequestOp::Put(put) => check_put(put)?,
            RequestOp::DeleteRange(delete) => check_delete(delete)?,
            RequestOp::Txn(txn) => check_ops(txn, max_ops - ops, depth + 1)?,
        }
    }
    Ok(())
}

fn count_ops(txn: &TxnRequest) -> usize {
    let each = txn.success.iter().chain(&txn.failure).map(|op| match op {
        RequestOp::Txn(txn) => 1 + count_ops(txn),
        _ => 1,
    });
    txn.compare.len() + each.sum::<usize>()
}

/// The keys that a branch may put, and the intervals that it may delete.
///
/// A put must not overlap another put or a deletion. As in etcd:
/// - Both branches of a nested transaction may put the same key.
/// - A later nested sibling may delete what an earlier one puts.
/// - An interval whose end is not after its start is empty, even if the end means "no end".
#[derive(Default)]
struct Written<'a> {
    puts: BTreeSet<&'a Bytes>,
    deletes: Intervals<'a>,
}

impl<'a> Written<'a> {
    fn of(branch: &'a [RequestOp]) -> Result<Written<'a>, KvError> {
        let mut written = Written::default();
        for op in branch {
            if let RequestOp::DeleteRange(delete) = op {
                written.deletes.insert(&delete.key, &delete.range_end);
            }
        }
        for op in branch {
            if let RequestOp::Txn(txn) = op {
                written.absorb(txn)?;
            }
        }
        for op in branch {
            if let RequestOp::Put(put) = op {
                written.put(&put.key)?;
            }
        }
        Ok(written)
    }

    fn absorb(&mut self, txn: &'a TxnRequest) -> Result<(), KvError> {
        let success = Written::of(&txn.success)?;
        let failure = Written::of(&txn.failure)?;
        for &key in success.puts.union(&failure.puts) {
            self.put(key)?;
        }
        self.deletes.absorb(success.deletes);
        self.deletes.absorb(failure.deletes);
        Ok(())
    }

    fn put(&mut self, key: &'a Bytes) -> Result<(), KvError> {
        if self.deletes.contain(key) || !self.puts.insert(key) {
            return Err(KvError::DuplicateKey);
        }
        Ok(())
    }
}

/// A union of key intervals, none of which overlap.
#[derive(Default)]
struct Intervals<'a> {
    /// Maps the first key of each interval to its end.
    ends: BTreeMap<&'a [u8], IntervalEnd<'a>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum IntervalEnd<'a> {
    Before(&'a [u8]),
    /// After the interval's only key.
    Point,
}

impl<'a> Intervals<'a> {
    /// Adds an interval, and merges it with those that it touches. An empty `end` names one key.
    fn insert(&mut self, start: &'a [u8], end: &'a [u8]) {
        if end.is_empty() {
            if !self.contain(start) {
                self.ends.insert(start, IntervalEnd::Point);
            }
            return;
        }
        if end <= start {
            return;
        }
        let (mut first, mut last) = (start, end);
        if let Some((&before, &IntervalEnd::Before(before_end))) =
            self.ends.range::<[u8], _>((Unbounded, Included(start))).next_back()
            && start <= before_end
        {
            first = before;
            last = last.max(before_end);
        }
        let inside: Vec<&[u8]> = self
            .ends
            .range::<[u8], _>((Included(first), Included(last)))
            .map(|(&key, _)| key)
            .collect();
        for key in inside {
            match self.ends[key] {
                IntervalEnd::Point if last <= key => {}
                IntervalEnd::Point => {
                    self.ends.remove(key);
                }
                IntervalEnd::Before(key_end) => {
                    last = last.max(key_end);
                    self.ends.remove(key);
                }
            }
        }
        self.ends.insert(first, IntervalEnd::Before(last));
    }

    fn absorb(&mut self, other: Intervals<'a>) {
        for (start, end) in other.ends {
            match end {
                IntervalEnd::Point => self.insert(start, &[]),
                IntervalEnd::Before(end) => self.insert(start, end),
            }
        }
    }

    fn contain(&self, key: &[u8]) -> bool {
        match self.ends.range::<[u8], _>((Unbounded, Included(key))).next_back() {
            None => false,
            Some((&start, IntervalEnd::Point)) => start == key,
            Some((_, IntervalEnd::Before(end))) => key < *end,
        }
    }
}
