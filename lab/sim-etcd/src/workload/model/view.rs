//! The model's store at one moment.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_etcd::proto::mvccpb::KeyValue;
use pb::request_op::Request as Op;

use super::{Version, header};
use crate::workload::key_range::contains;

/// Read access to the model as it was at one revision.
#[derive(Clone, Copy)]
pub(super) struct View<'a> {
    pub(super) keys: &'a BTreeMap<Bytes, Vec<Version>>,
    pub(super) revision: i64,
    pub(super) compacted: i64,
    pub(super) leases: &'a BTreeSet<i64>,
}

impl<'a> View<'a> {
    pub(super) fn get(self, key: &Bytes, revision: i64) -> Option<&'a KeyValue> {
        let versions = self.keys.get(key)?;
        let newer = versions.partition_point(|version| version.revision <= revision);
        versions[..newer].last()?.kept.as_ref()
    }

    pub(super) fn interval(self, start: &Bytes, end: &Bytes, revision: i64) -> Vec<&'a KeyValue> {
        if end.is_empty() {
            return self.get(start, revision).into_iter().collect();
        }
        let from_start = self.keys.range(start.clone()..).map(|(key, _)| key);
        let inside = from_start.take_while(|key| contains(start, end, key));
        inside.filter_map(|key| self.get(key, revision)).collect()
    }

    pub(super) fn keys_with(self, lease: i64) -> Vec<Bytes> {
        let all = Bytes::from_static(b"\0");
        let found = self.interval(&all, &all, self.revision).into_iter();
        found.filter(|kv| kv.lease == lease).map(|kv| kv.key.clone()).collect()
    }

    /// The response to a range request, with etcd's order of limit, filters and sorting.
    pub(super) fn range(self, range: &pb::RangeRequest) -> Result<pb::RangeResponse, ApiError> {
        let revision = if range.revision <= 0 { self.revision } else { range.revision };
        if self.revision < revision {
            return Err(ApiError::FutureRevision);
        }
        if revision < self.compacted {
            return Err(ApiError::Compacted);
        }
        let mut kvs = self.interval(&range.key, &range.range_end, revision);
        let count = kvs.len() as i64;
        let header = header(self.revision);
        if range.count_only {
            return Ok(pb::RangeResponse { header, count, ..pb::RangeResponse::default() });
        }
        let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0);
        let bounds = [
            (range.min_mod_revision, range.max_mod_revision),
            (range.min_create_revision, range.max_create_revision),
        ];
        let filtered = bounds != [(0, 0); 2];
        // Without filters and a sort order etcd fetches only one key more than the limit. A sort
        // target without an order then sorts only those.
        if let Some(limit) = limit
            && range.sort_order == 0
            && !filtered
        {
            kvs.truncate(limit.saturating_add(1));
        }
        for (number, (min, max)) in [
            (KeyValue::mod_revision_of as fn(&KeyValue) -> i64, bounds[0]),
            (KeyValue::create_revision_of, bounds[1]),
        ] {
            kvs.retain(|kv| (min == 0 || min <= number(kv)) && (max == 0 || number(kv) <= max));
        }
        sort(range, &mut kvs);
        let more = limit.is_some_and(|limit| kvs.len() > limit);
        kvs.truncate(limit.unwrap_or(usize::MAX));
        let mut kvs: Vec<KeyValue> = kvs.into_iter().cloned().collect();
        if range.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        Ok(pb::RangeResponse { header, kvs, more, count })
    }

    /// A condition must hold for every key of its interval. An empty interval counts as one absent
    /// key.
    fn holds(self, compare: &pb::Compare) -> bool {
        let kvs = self.interval(&compare.key, &compare.range_end, self.revision);
        if kvs.is_empty() {
            let is_value = compare.target == i32::from(pb::compare::CompareTarget::Value);
            return !is_value && relation(compare, &KeyValue::default());
        }
        kvs.into_iter().all(|kv| relation(compare, kv))
    }

    pub(super) fn all_hold(self, txn: &pb::TxnRequest) -> bool {
        txn.compare.iter().all(|compare| self.holds(compare))
    }

    pub(super) fn branch(self, txn: &pb::TxnRequest) -> &[pb::RequestOp] {
        if self.all_hold(txn) { &txn.success } else { &txn.failure }
    }

    /// Checks that the keys and leases exist that the puts of the chosen branch rely on.
    pub(super) fn check_puts(self, txn: &pb::TxnRequest) -> Result<(), ApiError> {
        self.branch(txn).iter().try_for_each(|op| match &op.request {
            Some(Op::RequestPut(put)) => {
                let keeps = put.ignore_value || put.ignore_lease;
                if keeps && self.get(&put.key, self.revision).is_none() {
                    return Err(ApiError::KeyNotFound);
                }
                self.check_lease(put)
            }
            Some(Op::RequestTxn(txn)) => self.check_puts(txn),
            _ => Ok(()),
        })
    }

    pub(super) fn check_lease(self, put: &pb::PutRequest) -> Result<(), ApiError> {
        let known = put.lease == 0 || self.leases.contains(&put.lease);
        if known { Ok(()) } else { Err(ApiError::LeaseNotFound) }
    }

    pub(super) fn check_ranges(self, txn: &pb::TxnRequest) -> Result<(), ApiError> {
        self.branch(txn).iter().try_for_each(|op| match &op.request {
            Some(Op::RequestRange(range)) if range.revision != 0 => {
                if self.revision < range.revision {
                    return Err(ApiError::FutureRevision);
                }
                if range.revision < self.compacted { Err(ApiError::Compacted) } else { Ok(()) }
            }
            Some(Op::RequestTxn(txn)) => self.check_ranges(txn),
            _ => Ok(()),
        })
    }
}

trait Numbers {
    fn mod_revision_of(kv: &KeyValue) -> i64;
    fn create_revision_of(kv: &KeyValue) -> i64;
}

impl Numbers for KeyValue {
    fn mod_revision_of(kv: &KeyValue) -> i64 {
        kv.mod_revision
    }

    fn create_revision_of(kv: &KeyValue) -> i64 {
        kv.create_revision
    }
}

/// Keys that are equal according to the sort target keep their order.
fn sort(range: &pb::RangeRequest, kvs: &mut [&KeyValue]) {
    use pb::range_request::{SortOrder, SortTarget};
    match range.sort_target() {
        SortTarget::Key => kvs.sort_by(|a, b| a.key.cmp(&b.key)),
        SortTarget::Version => kvs.sort_by_key(|kv| kv.version),
        SortTarget::Create => kvs.sort_by_key(|kv| kv.create_revision),
        SortTarget::Mod => kvs.sort_by_key(|kv| kv.mod_revision),
        SortTarget::Value => kvs.sort_by(|a, b| a.value.cmp(&b.value)),
    }
    if range.sort_order() != SortOrder::Descend {
        return;
    }
    match range.sort_target() {
        SortTarget::Key => kvs.sort_by(|a, b| b.key.cmp(&a.key)),
        SortTarget::Version => kvs.sort_by_key(|kv| std::cmp::Reverse(kv.version)),
        SortTarget::Create => kvs.sort_by_key(|kv| std::cmp::Reverse(kv.create_revision)),
        SortTarget::Mod => kvs.sort_by_key(|kv| std::cmp::Reverse(kv.mod_revision)),
        SortTarget::Value => kvs.sort_by(|a, b| b.value.cmp(&a.value)),
    }
}

/// An operand of another type than the target counts as zero or empty. An unknown target equals
/// every operand, and an unknown relation always holds.
fn relation(compare: &pb::Compare, kv: &KeyValue) -> bool {
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};
    let operand = compare.target_union.as_ref();
    let number = |number: i64, same: fn(&TargetUnion) -> Option<i64>| {
        number.cmp(&operand.and_then(same).unwrap_or(0))
    };
    let order = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => number(kv.version, |operand| match operand {
            TargetUnion::Version(number) => Some(*number),
            _ => None,
        }),
        Ok(CompareTarget::Create) => number(kv.create_revision, |operand| match operand {
            TargetUnion::CreateRevision(number) => Some(*number),
            _ => None,
        }),
        Ok(CompareTarget::Mod) => number(kv.mod_revision, |operand| match operand {
            TargetUnion::ModRevision(number) => Some(*number),
            _ => None,
        }),
        Ok(CompareTarget::Lease) => number(kv.lease, |operand| match operand {
            TargetUnion::Lease(number) => Some(*number),
            _ => None,
        }),
        Ok(CompareTarget::Value) => match operand {
            Some(TargetUnion::Value(value)) => kv.value.cmp(value),
            _ => kv.value.cmp(&Bytes::new()),
        },
        Err(_) => std::cmp::Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Err(_) => true,
    }
}
