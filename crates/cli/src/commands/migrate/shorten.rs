//! Describes a large revision as briefly as the request that made it (`docs/adr/010-migration.md`).
//!
//! The target must apply a revision in one request, or its watchers and readers would see a part of
//! it. But the source's watch lists every changed key with its value, and that can exceed any limit
//! on requests. Only three operations make a revision larger than its request: the end of a lease,
//! the deletion of a range, and a put with `ignore_value`. This module recognises their effects by
//! reading the target, which has the state before the revision, and names the operation again.
//!
//! Invariant: the shortened changes make the same events in the same order as the original ones.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_etcd::proto::jangadapb::{Change, Revision, change::Kind};

use super::side::{REQUESTS_MAX, Side};
use super::start_again;
use super::target::Target;
use crate::failure::Failure;

/// Keys read at once. With keys of the usual 100 bytes, a page has 1 MB.
const PAGE_KEYS: usize = 8192;

/// Rewrites the changes of a revision in their shortest form. `before` is the number of the
/// previous revision.
pub(super) async fn shorten(
    target: &Target<'_>,
    before: i64,
    revision: &mut Revision,
) -> Result<(), Failure> {
    let changes = &mut revision.changes;
    // A single value has fitted into a request once.
    if changes.len() < 2 {
        return Ok(());
    }
    if let Some(lease) = ended_lease(target, before, changes).await? {
        *changes = vec![Change { kind: Kind::Revoke.into(), lease, ..Change::default() }];
        return Ok(());
    }
    *changes = join_deletions(target.side, before, changes).await?;
    omit_same_values(target.side, before, changes).await
}

/// The lease whose keys the changes delete, if they delete all of them in order and do no more.
async fn ended_lease(
    target: &Target<'_>,
    before: i64,
    changes: &[Change],
) -> Result<Option<i64>, Failure> {
    if changes.iter().any(|change| change.kind() != Kind::Delete) {
        return Ok(None);
    }
    let lease = target.side.get(&changes[0].key, before).await?.map_or(0, |kv| kv.lease);
    if lease == 0 {
        return Ok(None);
    }
    let keys = target.lease_keys(lease).await?;
    Ok(keys.iter().eq(changes.iter().map(|change| &change.key)).then_some(lease))
}

/// Replaces consecutive deletions of neighbouring keys by the deletion of their range.
///
/// No range contains a key that the revision puts: it might delete that key by mistake, and etcd
/// refuses such a transaction.
async fn join_deletions(
    target: &Side,
    before: i64,
    changes: &[Change],
) -> Result<Vec<Change>, Failure> {
    let puts = changes.iter().filter(|change| change.kind() == Kind::Put);
    let mut puts: Vec<&Bytes> = puts.map(|change| &change.key).collect();
    puts.sort_unstable();
    let may_join = |one: &Change, next: &Change| {
        let following_put = puts.get(puts.partition_point(|key| **key < one.key));
        (one.kind(), next.kind()) == (Kind::Delete, Kind::Delete)
            && one.key < next.key
            && following_put.is_none_or(|key| next.key < **key)
    };
    let mut joined: Vec<Change> = Vec::new();
    for run in changes.chunk_by(may_join) {
        joined.push(run[0].clone());
        // Pages overlap in one key, so that every pair of deletions is within a page.
        let mut first = 0;
        while first + 1 < run.len() {
            let part = &run[first..run.len().min(first + PAGE_KEYS)];
            let page = keys_between(target, before, part).await?;
            let mut position = 0;
            for pair in part.windows(2) {
                position += page[position..].partition_point(|key| *key <= pair[0].key);
                // Keys that stay may have filled the page.
                let Some(successor) = page.get(position) else { break };
                match joined.last_mut().filter(|_| *successor == pair[1].key) {
                    Some(range) => range.range_end = after(successor),
                    None => joined.push(pair[1].clone()),
                }
                first += 1;
            }
            if page.is_empty() {
                return Err(start_again("the target lacks a key that the source has deleted"));
            }
        }
    }
    Ok(joined)
}

/// The target's first keys after the first of the changes, up to the last of them.
async fn keys_between(
    target: &Side,
    revision: i64,
    part: &[Change],
) -> Result<Vec<Bytes>, Failure> {
    let request = pb::RangeRequest {
        key: after(&part[0].key),
        range_end: after(&part[part.len() - 1].key),
        revision,
        limit: PAGE_KEYS as i64,
        keys_only: true,
        ..pb::RangeRequest::default()
    };
    Ok(target.range(request).await?.kvs.into_iter().map(|kv| kv.key).collect())
}

/// The least key that is greater than `key`.
fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Leaves out each value that its key has already, unless the revision changes that key twice.
async fn omit_same_values(
    target: &Side,
    before: i64,
    changes: &mut [Change],
) -> Result<(), Failure> {
    let mut counts = BTreeMap::<Bytes, usize>::new();
    for change in &*changes {
        *counts.entry(change.key.clone()).or_default() += 1;
    }
    let puts =
        changes.iter_mut().filter(|change| change.kind() == Kind::Put && counts[&change.key] == 1);
    let omit = async |change: &mut Change| {
        if target.get(&change.key, before).await?.is_some_and(|kv| kv.value == change.value) {
            change.set_kind(Kind::PutSameValue);
            change.value = Bytes::new();
        }
        Ok(())
    };
    stream::iter(puts).map(omit).buffer_unordered(REQUESTS_MAX).try_collect().await
}
