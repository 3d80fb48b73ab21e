//! Checks whether a request is invalid for any store. The errors and their order follow etcd, and
//! no code is shared with the server.

use bytes::Bytes;
use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::etcdserverpb as pb;
use pb::request_op::Request as Op;

use super::request::{Request, is_read_only};

/// etcd's default of `--max-txn-ops`.
pub const TXN_OPS_MAX: usize = 128;

/// etcd's default of `--max-request-bytes`.
pub const REQUEST_BYTES_MAX: usize = 3 << 19;

/// The longest TTL of a lease in seconds, as in etcd.
pub const LEASE_TTL_MAX: i64 = 9_000_000_000;

/// Checks a request without the store's state.
///
/// # Errors
/// The API's error if the request is invalid.
pub fn check(request: &Request) -> Result<(), ApiError> {
    match request {
        Request::Range(range) => check_range(range),
        Request::Put(put) => check_put(put).and_then(|()| check_size(request)),
        Request::DeleteRange(delete) => check_key(&delete.key).and_then(|()| check_size(request)),
        Request::Txn(txn) => {
            check_operations(txn, TXN_OPS_MAX)?;
            for branch in [&txn.success, &txn.failure] {
                written_by(branch)?;
            }
            if is_read_only(txn) { Ok(()) } else { check_size(request) }
        }
        Request::LeaseGrant(grant) if grant.ttl > LEASE_TTL_MAX => Err(ApiError::LeaseTtlTooLarge),
        Request::LeaseGrant(_)
        | Request::LeaseRevoke(_)
        | Request::LeaseLeases
        | Request::Auth(_)
        | Request::AuthRead(_)
        | Request::Login(..)
        | Request::Compact(_)
        | Request::MemberList(_)
        | Request::Alarm(_)
        | Request::Status
        | Request::Unserved(_)
        | Request::Garbage(_) => Ok(()),
    }
}

fn check_key(key: &Bytes) -> Result<(), ApiError> {
    if key.is_empty() { Err(ApiError::EmptyKey) } else { Ok(()) }
}

fn check_range(range: &pb::RangeRequest) -> Result<(), ApiError> {
    check_key(&range.key)?;
    let known = (0..=2).contains(&range.sort_order) && (0..=4).contains(&range.sort_target);
    if known { Ok(()) } else { Err(ApiError::InvalidSortOption) }
}

fn check_put(put: &pb::PutRequest) -> Result<(), ApiError> {
    check_key(&put.key)?;
    if put.ignore_value && !put.value.is_empty() {
        return Err(ApiError::ValueProvided);
    }
    if put.ignore_lease && put.lease != 0 {
        return Err(ApiError::LeaseProvided);
    }
    Ok(())
}

/// Checks the size of a request as etcd does, which measures the log entry that it would create.
/// The entry's header consists of a two-byte tag, a one-byte length and a ten-byte ID. The request
/// follows with its own tag and length.
fn check_size(request: &Request) -> Result<(), ApiError> {
    let bytes = request.encoded_bytes();
    let length_bytes = (1..).find(|count| bytes >> (7 * count) == 0).unwrap_or(10);
    let logged = 13 + 1 + length_bytes + bytes;
    if logged > REQUEST_BYTES_MAX { Err(ApiError::RequestTooLarge) } else { Ok(()) }
}

/// `budget` is the number of operations that this level may have. Nested levels share the remaining
/// ones.
fn check_operations(txn: &pb::TxnRequest, budget: usize) -> Result<(), ApiError> {
    let count = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    if count > budget {
        return Err(ApiError::TooManyOps);
    }
    txn.compare.iter().try_for_each(|compare| check_key(&compare.key))?;
    txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
        None => Err(ApiError::KeyNotFound),
        Some(Op::RequestRange(range)) => check_range(range),
        Some(Op::RequestPut(put)) => check_put(put),
        Some(Op::RequestDeleteRange(delete)) => check_key(&delete.key),
        Some(Op::RequestTxn(txn)) => check_operations(txn, budget - count),
    })
}

/// As in etcd, an interval is empty unless its end is above its start. This includes the marker for
/// no end.
fn deletes(interval: &(Bytes, Bytes), key: &Bytes) -> bool {
    let (start, end) = interval;
    if end.is_empty() { key == start } else { start <= key && key < end }
}

/// The keys that a branch may put, and the intervals that it may delete.
type Written = (Vec<Bytes>, Vec<(Bytes, Bytes)>);

/// Checks that a branch writes no key twice. Its own deletions count first, then each nested
/// transaction, then its own puts. The two branches of a nested transaction exclude each other, so
/// both may put the same keys. Its deletions apply to everything after it.
fn written_by(branch: &[pb::RequestOp]) -> Result<Written, ApiError> {
    fn put(written: &mut Written, key: &Bytes) -> Result<(), ApiError> {
        if written.0.contains(key) || written.1.iter().any(|interval| deletes(interval, key)) {
            return Err(ApiError::DuplicateKey);
        }
        written.0.push(key.clone());
        Ok(())
    }
    let mut written = Written::default();
    for op in branch {
        if let Some(Op::RequestDeleteRange(delete)) = &op.request {
            written.1.push((delete.key.clone(), delete.range_end.clone()));
        }
    }
    for op in branch {
        let Some(Op::RequestTxn(txn)) = &op.request else { continue };
        let (mut keys, mut intervals) = written_by(&txn.success)?;
        let (failure_keys, failure_intervals) = written_by(&txn.failure)?;
        keys.extend(failure_keys);
        keys.sort();
        keys.dedup();
        intervals.extend(failure_intervals);
        keys.iter().try_for_each(|key| put(&mut written, key))?;
        written.1.extend(intervals);
    }
    for op in branch {
        if let Some(Op::RequestPut(request)) = &op.request {
            put(&mut written, &request.key)?;
        }
    }
    Ok(written)
}
