//! Converts between protobuf messages and the store's requests and responses.
//!
//! Checks run in etcd's order, so that a request with two errors fails as it does in etcd.

use bytes::Bytes;
use jangada_kv as kv;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::errors::ApiError;
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb;

pub(crate) fn range(request: pb::RangeRequest) -> Result<kv::RangeRequest, ApiError> {
    let sort_order = pb::range_request::SortOrder::try_from(request.sort_order);
    let sort_target = pb::range_request::SortTarget::try_from(request.sort_target);
    let range = kv::RangeRequest {
        key: request.key,
        range_end: request.range_end,
        limit: request.limit,
        revision: request.revision,
        keys_only: request.keys_only,
        count_only: request.count_only,
        min_mod_revision: request.min_mod_revision,
        max_mod_revision: request.max_mod_revision,
        min_create_revision: request.min_create_revision,
        max_create_revision: request.max_create_revision,
        ..kv::RangeRequest::default()
    };
    kv::check_range(&range)?;
    let (Ok(order), Ok(target)) = (sort_order, sort_target) else {
        return Err(ApiError::InvalidSortOption);
    };
    let sort_order = match order {
        pb::range_request::SortOrder::None => kv::SortOrder::None,
        pb::range_request::SortOrder::Ascend => kv::SortOrder::Ascend,
        pb::range_request::SortOrder::Descend => kv::SortOrder::Descend,
    };
    let sort_target = match target {
        pb::range_request::SortTarget::Key => kv::SortTarget::Key,
        pb::range_request::SortTarget::Version => kv::SortTarget::Version,
        pb::range_request::SortTarget::Create => kv::SortTarget::Create,
        pb::range_request::SortTarget::Mod => kv::SortTarget::Mod,
        pb::range_request::SortTarget::Value => kv::SortTarget::Value,
    };
    Ok(kv::RangeRequest { sort_order, sort_target, ..range })
}

pub(crate) fn put(request: pb::PutRequest) -> Result<kv::PutRequest, ApiError> {
    let put = kv::PutRequest {
        key: request.key,
        value: request.value,
        lease: request.lease,
        prev_kv: request.prev_kv,
        ignore_value: request.ignore_value,
        ignore_lease: request.ignore_lease,
    };
    kv::check_put(&put)?;
    Ok(put)
}

pub(crate) fn delete(request: pb::DeleteRangeRequest) -> Result<kv::DeleteRangeRequest, ApiError> {
    let delete = kv::DeleteRangeRequest {
        key: request.key,
        range_end: request.range_end,
        prev_kv: request.prev_kv,
    };
    kv::check_delete(&delete)?;
    Ok(delete)
}

/// The largest transaction that is decoded without counting its operations first. Decoding can
/// expand a two-byte operation a hundredfold.
const TXN_UNCOUNTED_BYTES_MAX: usize = 64 << 10;

/// Rejects an encoded transaction with more than `max_ops` operations on one level, or too many in
/// all. The decoder finds all other errors.
pub(crate) fn check_encoded_txn(message: &[u8], max_ops: usize) -> Result<(), ApiError> {
    let left = &mut max_ops.saturating_mul(kv::TXN_OPS_FACTOR);
    if message.len() > TXN_UNCOUNTED_BYTES_MAX
        && has_more_ops(message, max_ops, TXN_DEPTH_MAX, left)
    {
        return Err(ApiError::TooManyOps);
    }
    Ok(())
}

/// Whether a level exceeds `max_ops`, or all levels together exceed `left`, which is counted down.
fn has_more_ops(message: &[u8], max_ops: usize, depth_max: usize, left: &mut usize) -> bool {
    let Some(depth_max) = depth_max.checked_sub(1) else { return false };
    let mut counts = [0; 3];
    for (field, content) in parts(message) {
        // The fields `compare`, `success` and `failure`.
        let Some(count) = counts.get_mut(field.wrapping_sub(1) as usize) else { continue };
        *count += 1;
        let Some(rest) = left.checked_sub(1) else { return true };
        *left = rest;
        let nested =
            |(field, txn)| field == NESTED_TXN && has_more_ops(txn, max_ops - 1, depth_max, left);
        if *count > max_ops || (field != 1 && parts(content).any(nested)) {
            return true;
        }
    }
    false
}

/// The deepest nesting of transactions that is counted. The decoder rejects more than a hundred
/// nested messages, and each level takes two.
const TXN_DEPTH_MAX: usize = 50;

/// The field number of a nested transaction in `RequestOp`.
const NESTED_TXN: u32 = 4;

/// The numbers and contents of a message's length-delimited fields, up to the first that is
/// malformed.
fn parts(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        loop {
            let (field, wire_type) = decode_key(&mut message).ok()?;
            if wire_type != WireType::LengthDelimited {
                skip_field(wire_type, field, &mut message, DecodeContext::default()).ok()?;
                continue;
            }
            let length = decode_varint(&mut message).ok()?;
            let (content, rest) = message.split_at_checked(usize::try_from(length).ok()?)?;
            message = rest;
            return Some((field, content));
        }
    })
}

pub(crate) fn txn(request: pb::TxnRequest, max_ops: usize) -> Result<kv::TxnRequest, ApiError> {
    let txn = txn_level(request, max_ops)?;
    kv::check_txn(&txn, max_ops)?;
    Ok(txn)
}

/// Converts one level of a transaction. Nested levels get what it leaves of `max_ops`, and the
/// decoder has bounded the recursion.
fn txn_level(request: pb::TxnRequest, max_ops: usize) -> Result<kv::TxnRequest, ApiError> {
    let ops = request.compare.len().max(request.success.len()).max(request.failure.len());
    let Some(max_ops) = max_ops.checked_sub(ops) else {
        return Err(ApiError::TooManyOps);
    };
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(ApiError::EmptyKey);
    }
    let compare = request.compare.into_iter().map(compare).collect();
    let branch = |ops: Vec<pb::RequestOp>| -> Result<Vec<kv::RequestOp>, ApiError> {
        ops.into_iter().map(|op| operation(op, max_ops)).collect()
    };
    Ok(kv::TxnRequest {
        compare,
        success: branch(request.success)?,
        failure: branch(request.failure)?,
    })
}

fn operation(op: pb::RequestOp, max_ops: usize) -> Result<kv::RequestOp, ApiError> {
    use pb::request_op::Request;
    Ok(match op.request {
        None => return Err(ApiError::KeyNotFound),
        Some(Request::RequestRange(request)) => kv::RequestOp::Range(range(request)?),
        Some(Request::RequestPut(request)) => kv::RequestOp::Put(put(request)?),
        Some(Request::RequestDeleteRange(request)) => kv::RequestOp::DeleteRange(delete(request)?),
        Some(Request::RequestTxn(request)) => kv::RequestOp::Txn(txn_level(request, max_ops)?),
    })
}

/// Converts a comparison, which may be malformed and then has a constant result. A constant
/// comparison still names its keys, because the user needs permission to read them.
///
/// An operand of the wrong type counts as zero or empty. As in etcd, an unknown relation is always
/// true (for values, only if the key exists), and an unknown target equals its operand.
fn compare(compare: pb::Compare) -> kv::Compare {
    use pb::compare::{CompareResult as Result, CompareTarget as Target, TargetUnion as Operand};
    let result = match Result::try_from(compare.result) {
        Ok(Result::Equal) => kv::CompareResult::Equal,
        Ok(Result::Greater) => kv::CompareResult::Greater,
        Ok(Result::Less) => kv::CompareResult::Less,
        Ok(Result::NotEqual) => kv::CompareResult::NotEqual,
        // No value comparison holds for a missing key, not even this one.
        Err(_) if compare.target == i32::from(Target::Value) => {
            return kv::Compare {
                result: kv::CompareResult::Greater,
                target: kv::CompareTarget::Version(0),
                key: compare.key,
                range_end: compare.range_end,
            };
        }
        Err(_) => return always_true(compare.key, compare.range_end),
    };
    let target = match (Target::try_from(compare.target), compare.target_union) {
        (Ok(Target::Version), Some(Operand::Version(n))) => kv::CompareTarget::Version(n),
        (Ok(Target::Version), _) => kv::CompareTarget::Version(0),
        (Ok(Target::Create), Some(Operand::CreateRevision(n))) => kv::CompareTarget::Create(n),
        (Ok(Target::Create), _) => kv::CompareTarget::Create(0),
        (Ok(Target::Mod), Some(Operand::ModRevision(n))) => kv::CompareTarget::Mod(n),
        (Ok(Target::Mod), _) => kv::CompareTarget::Mod(0),
        (Ok(Target::Value), Some(Operand::Value(value))) => kv::CompareTarget::Value(value),
        (Ok(Target::Value), _) => kv::CompareTarget::Value(Default::default()),
        (Ok(Target::Lease), Some(Operand::Lease(n))) => kv::CompareTarget::Lease(n),
        (Ok(Target::Lease), _) => kv::CompareTarget::Lease(0),
        (Err(_), _) if result == kv::CompareResult::Equal => {
            return always_true(compare.key, compare.range_end);
        }
        // Always false: no version is below zero.
        (Err(_), _) => {
            return kv::Compare {
                result: kv::CompareResult::Less,
                target: kv::CompareTarget::Version(0),
                key: compare.key,
                range_end: compare.range_end,
            };
        }
    };
    kv::Compare { result, target, key: compare.key, range_end: compare.range_end }
}

/// A comparison that is always true: no version is below zero.
fn always_true(key: Bytes, range_end: Bytes) -> kv::Compare {
    let (result, target) = (kv::CompareResult::NotEqual, kv::CompareTarget::Version(-1));
    kv::Compare { result, target, key, range_end }
}

/// Whether all operations are serializable reads, so that no read index is needed. False for
/// comparisons alone.
pub(crate) fn is_serializable(txn: &pb::TxnRequest) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure).peekable();
    operations.peek().is_some()
        && operations.all(|op| match &op.request {
            Some(pb::request_op::Request::RequestRange(range)) => range.serializable,
            _ => false,
        })
}

pub(crate) fn key_value(kv: kv::KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        value: kv.value,
        lease: kv.lease,
    }
}

pub(crate) fn range_response(
    response: kv::RangeResponse,
    header: pb::ResponseHeader,
) -> pb::RangeResponse {
    pb::RangeResponse {
        header: Some(header),
        kvs: response.kvs.into_iter().map(key_value).collect(),
        more: response.more,
        count: response.count,
    }
}

pub(crate) fn put_response(
    response: kv::PutResponse,
    header: pb::ResponseHeader,
) -> pb::PutResponse {
    pb::PutResponse { header: Some(header), prev_kv: response.prev_kv.map(key_value) }
}

pub(crate) fn delete_response(
    response: kv::DeleteRangeResponse,
    header: pb::ResponseHeader,
) -> pb::DeleteRangeResponse {
    pb::DeleteRangeResponse {
        header: Some(header),
        deleted: response.deleted,
        prev_kvs: response.prev_kvs.into_iter().map(key_value).collect(),
    }
}

/// Converts a transaction's response. As in etcd, a nested response's header has only the revision
/// at which that operation ran.
pub(crate) fn txn_response(
    response: kv::TxnResponse,
    header: pb::ResponseHeader,
) -> pb::TxnResponse {
    let mut revision = header.revision - i64::from(changes(&response));
    txn_response_at(response, header, header.revision, &mut revision)
}

/// Converts one level of a response. `revision` is the store's before the next operation, and
/// becomes `after` with the first change.
fn txn_response_at(
    response: kv::TxnResponse,
    header: pb::ResponseHeader,
    after: i64,
    revision: &mut i64,
) -> pb::TxnResponse {
    use pb::response_op::Response;
    let at = |revision| pb::ResponseHeader { revision, ..Default::default() };
    let mut responses = Vec::with_capacity(response.responses.len());
    for response in response.responses {
        if is_change(&response) {
            *revision = after;
        }
        let response = match response {
            kv::ResponseOp::Range(range) => {
                Response::ResponseRange(range_response(range, at(*revision)))
            }
            kv::ResponseOp::Put(put) => Response::ResponsePut(put_response(put, at(*revision))),
            kv::ResponseOp::DeleteRange(delete) => {
                Response::ResponseDeleteRange(delete_response(delete, at(*revision)))
            }
            kv::ResponseOp::Txn(txn) => {
                Response::ResponseTxn(txn_response_at(txn, at(0), after, revision))
            }
        };
        responses.push(pb::ResponseOp { response: Some(response) });
    }
    pb::TxnResponse { header: Some(header), succeeded: response.succeeded, responses }
}

/// Whether the transaction changed any key, and so raised the revision.
fn changes(response: &kv::TxnResponse) -> bool {
    response.responses.iter().any(|response| match response {
        kv::ResponseOp::Txn(txn) => changes(txn),
        other => is_change(other),
    })
}

fn is_change(response: &kv::ResponseOp) -> bool {
    match response {
        kv::ResponseOp::Put(_) => true,
        kv::ResponseOp::DeleteRange(delete) => delete.deleted > 0,
        kv::ResponseOp::Range(_) | kv::ResponseOp::Txn(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use pb::request_op::Request;
    use prost::Message;

    use super::*;

    #[test]
    fn operations_are_counted_without_being_decoded() {
        let txn = |success| pb::TxnRequest { success, ..Default::default() };
        let op = |request| pb::RequestOp { request };
        let nested = |ops| op(Some(Request::RequestTxn(txn(ops))));
        let many = vec![op(None); 100_000];
        let compare = vec![pb::Compare::default(); 100_000];
        for (request, has_too_many) in [
            (txn(vec![op(None); 3]), false),
            (txn(vec![op(None); 4]), true),
            (txn(vec![nested(vec![op(None); 2])]), false),
            (txn(vec![nested(many.clone())]), true),
            (pb::TxnRequest { failure: many, ..Default::default() }, true),
            (pb::TxnRequest { compare, ..Default::default() }, true),
        ] {
            let message = request.encode_to_vec();
            assert_eq!(has_more_ops(&message, 3, TXN_DEPTH_MAX, &mut 100), has_too_many);
            if has_too_many {
                assert_eq!(txn_level(request, 3).err(), Some(ApiError::TooManyOps));
                let refused = check_encoded_txn(&message, 3).is_err();
                assert_eq!(refused, message.len() > TXN_UNCOUNTED_BYTES_MAX);
            }
        }
        let put = pb::PutRequest { value: vec![0x12; 100_000].into(), ..Default::default() };
        let message = txn(vec![op(Some(Request::RequestPut(put)))]).encode_to_vec();
        assert_eq!(check_encoded_txn(&message, 3), Ok(()), "a value is no operation");
        let malformed = has_more_ops(&[0xff; 30], 0, TXN_DEPTH_MAX, &mut 0);
        assert!(!malformed, "the decoder says what is wrong");
    }

    #[test]
    fn nested_transactions_have_a_limit_for_all_levels_together() {
        let level =
            |op: pb::RequestOp| pb::TxnRequest { success: vec![op; 40], ..Default::default() };
        let nested = |txn| pb::RequestOp { request: Some(Request::RequestTxn(txn)) };
        let two = level(nested(level(nested(pb::TxnRequest::default()))));
        let three = level(nested(two.clone()));
        assert!(txn(two, 128).is_ok());
        assert_eq!(check_encoded_txn(&three.encode_to_vec(), 128), Err(ApiError::TooManyOps));
        assert_eq!(txn(three, 128).err(), Some(ApiError::TooManyOps));
    }
}
