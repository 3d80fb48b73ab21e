//! Estimates a transaction's cost before it is proposed.
//!
//! A tiny request can name every key thousands of times, and would stall every member.

use std::cell::Cell;

use super::read_handle::ReadGuard;
use crate::data::api::{
    Compare, CompareTarget, DeleteRangeRequest, RangeRequest, RequestOp, SortTarget, TxnRequest,
};
use crate::data::interval::Interval;
use crate::index::key_index::KeyIndex;
use crate::store::range::{Direction, direction, has_filter, needs_sort, needs_values};

/// A transaction may always examine this many keys, which is some hundred milliseconds of work.
const KEYS_EXAMINED_MIN: u64 = 1 << 20;

/// This many keys cost as much as one if they are only counted. At the newest revision, the index
/// counts whole chunks, which have roughly this size.
const COUNTED_AT_ONCE: u64 = 128;

/// This many bytes count as much as one key, because they are copied or compared.
const COPIED_BYTES: u64 = 2 << 10;

/// Outside a transaction, the sizes of at most this many keys are added up. A longer range is
/// expensive whatever its sizes are.
const WEIGHED_KEYS_MAX: u64 = 4096;

/// The sizes of older versions are not in memory. Each is assumed to have at most this many times
/// the average size.
const SKEW: u64 = 64;

/// The largest size that counts for a version: what fits into a request.
const VERSION_BYTES_MAX: u64 = 2 << 20;

/// Calls `visit` with the operations of all branches.
fn for_each_op<'a>(txn: &'a TxnRequest, visit: &mut impl FnMut(&'a RequestOp)) {
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            RequestOp::Txn(nested) => for_each_op(nested, visit),
            op => visit(op),
        }
    }
}

/// The start of an interval of keys and its exclusive end; `None` means no end.
type Span<'a> = (&'a [u8], Option<&'a [u8]>);

/// Sorts spans, and joins those that overlap.
fn merged(mut spans: Vec<Span<'_>>) -> Vec<Span<'_>> {
    spans.sort_unstable();
    spans.dedup_by(|(start, end), (_, kept_end)| {
        let overlaps = kept_end.is_none_or(|kept_end| *start <= kept_end);
        if overlaps {
            *kept_end = kept_end.zip(*end).map(|(kept_end, end)| kept_end.max(end));
        }
        overlaps
    });
    spans
}

/// The shortest span that has all keys of `span` which lie in one of the `merged` spans.
fn overlap<'a>((start, end): Span<'a>, merged: &[Span<'a>]) -> Option<Span<'a>> {
    let from = merged.partition_point(|(_, other)| other.is_some_and(|other| other <= start));
    let to = merged.partition_point(|(other, _)| end.is_none_or(|end| *other < end));
    let overlapping = merged.get(from..to)?;
    let (first, last) = (overlapping.first()?, overlapping.last()?);
    Some((start.max(first.0), end.into_iter().chain(last.1).min()))
}

impl ReadGuard<'_> {
    /// The keys examined in the worst case, weighted by size. `None` if this exceeds both the whole
    /// store and a million.
    #[must_use]
    pub fn keys_examined(&self, txn: &TxnRequest) -> Option<u64> {
        let passed = self.deleted_keys_passed(txn);
        let within = |most: u64| {
            Some(most - self.left_after(txn, most.checked_sub(passed)?, &Cell::new(2 * most))?)
        };
        let whole = || self.store().keys().len() + self.size_in_use() / COPIED_BYTES;
        within(KEYS_EXAMINED_MIN).or_else(|| within(KEYS_EXAMINED_MIN.max(whole())))
    }

    /// The ranges of a transaction are read from the history, after it has been applied. So even
    /// one with a limit passes those of its keys that the transaction deletes. The deletions pay
    /// for one pass.
    fn deleted_keys_passed(&self, txn: &TxnRequest) -> u64 {
        let (mut deletions, mut ranges) = (Vec::new(), Vec::new());
        for_each_op(txn, &mut |op| {
            let (spans, interval) = match op {
                RequestOp::DeleteRange(DeleteRangeRequest { key, range_end, .. }) => {
                    (&mut deletions, Interval::new(key, range_end))
                }
                RequestOp::Range(range) if range.limit > 0 || range.count_only => {
                    (&mut ranges, Interval::new(&range.key, &range.range_end))
                }
                _ => return,
            };
            if let Interval::Span(start, end) = interval {
                spans.push((start, end));
            }
        });
        if ranges.is_empty() {
            return 0;
        }
        let keys_in = |(start, end): Span<'_>| self.keys_in(start, end.unwrap_or(&[0]));
        let deletions = merged(deletions);
        let deleted: u64 = deletions.iter().copied().map(keys_in).sum();
        let overlaps = ranges.into_iter().filter_map(|range| overlap(range, &deletions));
        let passed: u64 = overlaps.map(|span| keys_in(span).min(deleted)).sum();
        passed.saturating_sub(deleted)
    }

    /// What remains of the allowance `left` after the transaction's more expensive branch; `None`
    /// if it is exceeded. `visits` limits the keys that the estimate itself visits, in all branches
    /// together.
    fn left_after(&self, txn: &TxnRequest, left: u64, visits: &Cell<u64>) -> Option<u64> {
        let visit = |keys: u64| visits.get().checked_sub(keys).map(|rest| visits.set(rest));
        let compared = txn.compare.iter().try_fold(left, |left, compare| {
            let Compare { key, range_end, target, .. } = compare;
            let keys = self.keys_in(key, range_end);
            let left = left.checked_sub(keys)?;
            let CompareTarget::Value(_) = target else { return Some(left) };
            let Some(bounds) = Interval::new(key, range_end).bounds() else { return Some(left) };
            visit(keys)?;
            left.checked_sub(weigh(self.store().keys().range(bounds), true))
        })?;
        let after = |branch: &[RequestOp]| {
            branch.iter().try_fold(compared, |left, op| match op {
                RequestOp::Put(_) => Some(left),
                RequestOp::Range(range) => {
                    let examined = self.examined(range, left);
                    visit(examined).and(left.checked_sub(examined))
                }
                RequestOp::DeleteRange(DeleteRangeRequest { key, range_end, .. }) => {
                    left.checked_sub(self.keys_in(key, range_end))
                }
                RequestOp::Txn(txn) => self.left_after(txn, left, visits),
            })
        };
        Some(after(&txn.success)?.min(after(&txn.failure)?))
    }

    /// The keys that a range examines, weighted by size.
    #[must_use]
    pub fn keys_examined_by(&self, range: &RangeRequest) -> u64 {
        self.examined(range, WEIGHED_KEYS_MAX)
    }

    /// The cost of a range, in keys. Sizes are ignored above `weighed_max` keys, since each key
    /// must be visited to learn its size.
    fn examined(&self, range: &RangeRequest, weighed_max: u64) -> u64 {
        let keys = self.keys_in(&range.key, &range.range_end);
        let answered = match u64::try_from(range.limit) {
            _ if range.count_only => 0,
            Ok(limit) if limit > 0 && !has_filter(range) && !needs_sort(range) => keys.min(limit),
            _ => keys,
        };
        let is_by_value = range.sort_target == SortTarget::Value;
        let passes = if is_by_value { 1 + u64::from(keys.max(1).ilog2()) } else { 1 };
        if range.revision <= 0 || self.revision() <= range.revision {
            let weight = if answered <= weighed_max { self.weight(range, answered) } else { 0 };
            return keys.min(answered + keys / COUNTED_AT_ONCE) + passes * weight;
        }
        let in_use = self.size_in_use();
        let average = in_use / self.store().keys().len().max(1);
        let each = if is_by_value { u64::MAX } else { average.saturating_mul(SKEW) };
        let copied = answered.saturating_mul(each.min(VERSION_BYTES_MAX)).min(in_use);
        keys + answered.max((passes * copied).min(in_use) / COPIED_BYTES)
    }

    /// What the sizes of a range's first `count` keys add to its cost.
    fn weight(&self, range: &RangeRequest, count: u64) -> u64 {
        let (keys, with_values) = (self.store().keys(), needs_values(range));
        let bounds = match Interval::new(&range.key, &range.range_end) {
            Interval::One(key) => return weigh(keys.get(key).into_iter(), with_values),
            interval => interval.bounds(),
        };
        let Some(bounds) = bounds else { return 0 };
        let (records, count) = (keys.range(bounds), usize::try_from(count).unwrap_or(usize::MAX));
        match direction(range) {
            Direction::Forward => weigh(records.take(count), with_values),
            Direction::Backward => weigh(records.rev().take(count), with_values),
        }
    }

    /// The count and bytes of the values that `ignore_value` rewrites, in both branches.
    #[must_use]
    pub fn values_kept(&self, txn: &TxnRequest) -> (usize, u64) {
        let each = txn.success.iter().chain(&txn.failure).map(|op| match op {
            RequestOp::Put(put) if put.ignore_value => (1, self.value_bytes(&put.key)),
            RequestOp::Txn(txn) => self.values_kept(txn),
            _ => (0, 0),
        });
        each.fold((0, 0), |sum, (count, bytes)| (sum.0 + count, sum.1 + bytes))
    }

    /// The length of a key's newest value, or 0.
    #[must_use]
    pub fn value_bytes(&self, key: &[u8]) -> u64 {
        self.store().keys().get(key).map_or(0, |record| record.value_bytes() as u64)
    }

    /// The number of keys in an interval, including deleted ones that are not compacted.
    pub(super) fn keys_in(&self, key: &[u8], range_end: &[u8]) -> u64 {
        match Interval::new(key, range_end) {
            Interval::One(_) => 1,
            interval => interval.bounds().map_or(0, |bounds| self.store().keys().records(bounds)),
        }
    }
}

fn weigh<'a>(records: impl Iterator<Item = &'a KeyIndex>, with_values: bool) -> u64 {
    let bytes =
        |index: &KeyIndex| index.key().len() + if with_values { index.value_bytes() } else { 0 };
    records.map(|record| bytes(record) as u64 / COPIED_BYTES).sum()
}
