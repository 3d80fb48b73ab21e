//! Enforces the quotas for prefixes (`data/prefix_quota.rs`), and counts their usage.
//!
//! Only puts are checked. Deletions always pass, although they count as history until a compaction.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;

use super::effects::Batch;
use super::{Changes, Store};
use crate::data::api::{KvError, PutRequest, RequestOp};
use crate::data::interval::Interval;
use crate::data::prefix_quota::{
    PrefixQuota, QUOTA_PREFIX_BYTES_MAX, QUOTAS_MAX, QuotaChange, QuotaCommand, QuotaLimits,
    Quotas, Written, version_bytes,
};
use crate::data::reply::CommandResponse;
use crate::index::key_index::KeyIndex;

/// The store's quotas. Each of their changes is also in the open batch.
#[derive(Default)]
pub(crate) struct QuotaTable {
    quotas: Quotas,
    /// See [`Quotas::innermost`].
    hint: usize,
}

impl QuotaTable {
    pub(super) fn is_empty(&self) -> bool {
        self.quotas.all().is_empty()
    }

    /// Counts a change of `key` by the running command.
    #[inline]
    pub(super) fn count(
        &mut self,
        open: &mut Batch,
        changes: &mut Changes,
        key: &[u8],
        written: impl FnOnce() -> Written,
    ) {
        if !self.is_empty()
            && let Some(place) = self.innermost(key)
        {
            self.change(open, QuotaChange::Written(place, changes.main, written()));
            changes.digest.mix(self.quotas.get(place).bytes());
        }
    }

    pub(super) fn compact(&mut self, open: &mut Batch, revision: i64) {
        if !self.is_empty() {
            self.change(open, QuotaChange::Compacted(revision));
        }
    }

    fn change(&mut self, open: &mut Batch, change: QuotaChange) {
        self.quotas.apply(&change);
        // The deletion of a prefix would otherwise add a change for each key.
        if let QuotaChange::Written(place, revision, written) = change
            && let Some(QuotaChange::Written(same_place, same_revision, sum)) =
                open.quota_changes.last_mut()
            && (place, revision) == (*same_place, *same_revision)
        {
            return sum.add(written);
        }
        open.quota_changes.push(change);
    }

    fn innermost(&mut self, key: &[u8]) -> Option<u32> {
        self.quotas.innermost(key, &mut self.hint)
    }
}

/// What a command would add to a prefix.
#[derive(Clone, Copy, Default)]
struct Growth {
    bytes: u64,
    keys: u64,
}

impl Growth {
    fn exceeds_bytes(self, quota: &PrefixQuota) -> bool {
        quota.limits.bytes > 0 && quota.bytes() + self.bytes > quota.limits.bytes
    }

    /// How many of the new keys are beyond the limit.
    fn excess_keys(self, quota: &PrefixQuota) -> u64 {
        match quota.limits.keys {
            0 => 0,
            limit => self.keys.saturating_sub(limit.saturating_sub(quota.keys())),
        }
    }
}

impl Store {
    pub(crate) fn quotas(&self) -> &Quotas {
        &self.quota_table.quotas
    }

    pub(super) fn apply_quota(
        &mut self,
        changes: &mut Changes,
        command: QuotaCommand,
    ) -> Result<CommandResponse, KvError> {
        let change = match command {
            QuotaCommand::Set(prefix, limits) => {
                let quota = self.quota_with(prefix, limits)?;
                for word in [quota.id().into(), limits.bytes, limits.keys, quota.bytes()] {
                    changes.digest.mix(word);
                }
                QuotaChange::Set(Box::new(quota))
            }
            QuotaCommand::Delete(prefix) => {
                let place = self.quotas().place_of(&prefix).map_err(|_| KvError::QuotaNotFound)?;
                changes.digest.mix(place as u64);
                QuotaChange::Deleted(place as u32)
            }
        };
        self.quota_table.change(&mut self.open, change);
        Ok(CommandResponse::Quota)
    }

    /// Takes over the quotas of a stored state, and counts those that were imported.
    pub(super) fn restore_quotas(&mut self, quotas: &Quotas) {
        self.quota_table.quotas = quotas.clone();
        for imported in quotas.all().iter().filter(|quota| !quota.is_counted) {
            let change = QuotaChange::Set(Box::new(self.counted(imported.clone())));
            self.quota_table.change(&mut self.open, change);
        }
    }

    /// The prefix's quota with new limits, or a new one.
    fn quota_with(&self, prefix: Bytes, limits: QuotaLimits) -> Result<PrefixQuota, KvError> {
        if prefix.is_empty() || prefix.len() > QUOTA_PREFIX_BYTES_MAX {
            return Err(KvError::QuotaPrefixInvalid);
        }
        if let Ok(place) = self.quotas().place_of(&prefix) {
            let mut quota = self.quotas().all()[place].clone();
            quota.limits = limits;
            return Ok(quota);
        }
        if self.quotas().all().len() >= QUOTAS_MAX {
            return Err(KvError::TooManyQuotas);
        }
        Ok(self.counted(PrefixQuota::new(prefix, limits)))
    }

    /// Counts the usage of a new quota.
    ///
    /// The index does not know the size of older versions, so each counts as much as the key's
    /// newest. Versions that the last compaction removes do not count, because some members have
    /// removed them already.
    fn counted(&self, mut quota: PrefixQuota) -> PrefixQuota {
        let mut usage = Written::default();
        let from_prefix = self.keys.range((Bound::Included(&quota.prefix), Bound::Unbounded));
        for record in from_prefix.take_while(|record| record.key().starts_with(&quota.prefix)) {
            let (key, value_bytes) = (record.key(), record.value_bytes());
            if record.is_live() {
                usage.add(Written::put(key, value_bytes, None));
            }
            let mut was_live = false;
            for version_id in record.version_ids() {
                if version_id.revision.main > self.compact_revision {
                    usage.history_bytes += u64::from(was_live) * version_bytes(key, value_bytes);
                    usage.history_bytes += u64::from(version_id.tombstone) * version_bytes(key, 0);
                }
                was_live = !version_id.tombstone;
            }
        }
        quota.count(self.revision, usage);
        quota.is_counted = true;
        quota
    }

    /// Fails if a put would exceed a quota. A `value` of `None` keeps the key's value.
    #[inline]
    pub(super) fn check_quotas(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), KvError> {
        if self.quota_table.is_empty() {
            return Ok(());
        }
        let Some(innermost) = self.quota_table.innermost(key) else { return Ok(()) };
        let refusing = |growth: Growth| {
            let mut around = self.quotas().around(innermost).map(|place| self.quotas().get(place));
            around.find(|quota| growth.exceeds_bytes(quota) || growth.excess_keys(quota) > 0)
        };

        // Most puts fit even as a new key, which spares them a search of the index.
        let as_new = value.map(|value| Growth { bytes: version_bytes(key, value.len()), keys: 1 });
        if as_new.is_some_and(|growth| refusing(growth).is_none()) {
            return Ok(());
        }
        refusing(self.growth(key, value)).map_or(Ok(()), |full| Err(KvError::PrefixFull(full.id())))
    }

    /// Fails if the operations of a transaction would exceed a quota together.
    pub(super) fn check_quotas_of(&mut self, operations: &[&RequestOp]) -> Result<(), KvError> {
        let mut growths: BTreeMap<u32, Growth> = BTreeMap::new();
        for put in puts(operations) {
            let Some(innermost) = self.quota_table.innermost(&put.key) else { continue };
            let growth = self.growth(&put.key, (!put.ignore_value).then_some(&put.value));
            for place in self.quotas().around(innermost) {
                let sum = growths.entry(place).or_default();
                sum.bytes += growth.bytes;
                sum.keys += growth.keys;
            }
        }

        for (place, growth) in growths.into_iter().rev() {
            let quota = self.quotas().get(place);
            let excess_keys = growth.excess_keys(quota);
            if growth.exceeds_bytes(quota) || !self.deletes(operations, quota, excess_keys) {
                return Err(KvError::PrefixFull(quota.id()));
            }
        }
        Ok(())
    }

    fn growth(&self, key: &[u8], value: Option<&[u8]>) -> Growth {
        let old = self.keys.get(key).filter(|record| record.is_live());
        let value_bytes = value.map_or_else(|| old.map_or(0, KeyIndex::value_bytes), <[u8]>::len);
        Growth { bytes: version_bytes(key, value_bytes), keys: old.is_none().into() }
    }

    /// Whether the operations remove at least `wanted` keys of the prefix, as a renaming does.
    fn deletes(&self, operations: &[&RequestOp], quota: &PrefixQuota, wanted: u64) -> bool {
        if wanted == 0 {
            return true;
        }
        let written: BTreeSet<&[u8]> = puts(operations).map(|put| &put.key[..]).collect();
        let ranges = operations.iter().filter_map(|operation| match operation {
            RequestOp::DeleteRange(delete) => {
                Interval::new(&delete.key, &delete.range_end).bounds()
            }
            _ => None,
        });
        let records = ranges.flat_map(|bounds| self.keys.range(bounds));

        // The ranges may overlap.
        let mut removed = BTreeSet::new();
        for key in records.filter(|record| record.is_live()).map(KeyIndex::key) {
            if key.starts_with(&quota.prefix) && !written.contains(key) {
                removed.insert(key);
            }
            if removed.len() as u64 == wanted {
                return true;
            }
        }
        false
    }
}

fn puts<'a>(operations: &[&'a RequestOp]) -> impl Iterator<Item = &'a PutRequest> {
    operations.iter().filter_map(|operation| match operation {
        RequestOp::Put(put) => Some(put),
        _ => None,
    })
}
