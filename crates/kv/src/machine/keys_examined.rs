//! Counts how many keys a transaction examines, so that a member can check a limit before it
//! proposes.
//!
//! A request of a few bytes can name every key, and a transaction can do so thousands of times.
//! Meanwhile no other command is applied, and every member holds the result in memory.

use super::read_handle::ReadGuard;
use crate::data::api::{Compare, DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};
use crate::data::interval::Interval;
use crate::store::range::{has_filter, needs_sort};

/// A transaction may always examine this many keys: some hundred milliseconds of work.
const KEYS_EXAMINED_MIN: u64 = 1 << 20;

/// Keys per chunk, roughly. At the newest revision, whole chunks are counted at once.
const COUNTED_AT_ONCE: u64 = 128;

/// This many bytes of an older version count as much as a key, because the version is copied and
/// held until the transaction is complete.
const COPIED_BYTES: u64 = 2 << 10;

/// How much larger than the average the copied versions may be.
const SKEW: u64 = 64;

/// The largest size that counts for a version: what fits into a request.
const VERSION_BYTES_MAX: u64 = 2 << 20;

impl ReadGuard<'_> {
    /// How many keys a transaction examines, whichever branches it takes. Older versions that it
    /// reads count more. `None` if this is more than the store's number of keys, and more than a
    /// million.
    #[must_use]
    pub fn keys_examined(&self, txn: &TxnRequest) -> Option<u64> {
        let within = |most: u64| self.left_after(txn, most).map(|left| most - left);
        within(KEYS_EXAMINED_MIN)
            .or_else(|| within(KEYS_EXAMINED_MIN.max(self.store().keys().len())))
    }

    fn left_after(&self, txn: &TxnRequest, left: u64) -> Option<u64> {
        let compared = txn.compare.iter().try_fold(left, |left, compare| {
            let Compare { key, range_end, .. } = compare;
            left.checked_sub(self.keys_in(key, range_end))
        })?;
        let after = |branch: &[RequestOp]| {
            branch.iter().try_fold(compared, |left, op| match op {
                RequestOp::Put(_) => Some(left),
                RequestOp::Range(range) => left.checked_sub(self.keys_examined_by(range)),
                RequestOp::DeleteRange(DeleteRangeRequest { key, range_end, .. }) => {
                    left.checked_sub(self.keys_in(key, range_end))
                }
                RequestOp::Txn(txn) => self.left_after(txn, left),
            })
        };
        Some(after(&txn.success)?.min(after(&txn.failure)?))
    }

    /// How many keys a range examines, to return or to count them.
    #[must_use]
    pub fn keys_examined_by(&self, range: &RangeRequest) -> u64 {
        let keys = self.keys_in(&range.key, &range.range_end);
        let answered = match u64::try_from(range.limit) {
            _ if range.count_only => 0,
            Ok(limit) if 0 < limit && !has_filter(range) && !needs_sort(range) => keys.min(limit),
            _ => keys,
        };
        if range.revision <= 0 || self.revision() <= range.revision {
            return keys.min(answered + keys / COUNTED_AT_ONCE);
        }
        let in_use = self.size_in_use();
        let average = in_use / self.store().keys().len().max(1);
        let each = average.saturating_mul(SKEW).min(VERSION_BYTES_MAX);
        let copied = answered.saturating_mul(each).min(in_use);
        keys + answered.max(copied / COPIED_BYTES)
    }

    /// Includes deleted keys that are not compacted.
    fn keys_in(&self, key: &[u8], range_end: &[u8]) -> u64 {
        match Interval::new(key, range_end) {
            Interval::One(_) => 1,
            interval => interval.bounds().map_or(0, |bounds| self.store().keys().records(bounds)),
        }
    }
}
