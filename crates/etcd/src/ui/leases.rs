//! Leases, locks and elections for the web page.
//!
//! A key `NAME/LEASE` attached to that lease marks `NAME` as a lock
//! (`docs/reference/locks-and-elections.md`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use jangada_kv::auth::{Access, AuthInfo};
use jangada_kv::{KeyValue, KvError, Lease, RangeRequest, ReadGuard, SortOrder, SortTarget};
use jangada_listen::Resource;
use jangada_store::MemberApi;
use memchr::memmem::Finder;
use serde_json::{Value, json};
use tonic::Status;

use super::access::{is_permitted, user};
use crate::auth::Credentials;
use crate::context::Context;
use crate::errors::ApiError;
use crate::grpc::{self, lease_id_text};
use crate::methods::Method;

/// The most leases or locks in a response. A search finds the others.
const LISTED_MAX: usize = 100;

/// The most keys shown of one lease or one queue.
const KEYS_MAX: usize = 8;

/// Only this much of a key is searched, and of a value shown.
const TEXT_BYTES_MAX: usize = 512;

/// How many leases and keys are examined before other requests run: some hundred microseconds.
const SLICE_ITEMS: usize = 1024;

/// How long to wait for the leader. After that, the response lacks the remaining times.
const LEADER_TIMEOUT: Duration = Duration::from_millis(500);

/// The leases whose ID or one of whose keys contains `filter`, as JSON.
///
/// A user that may not list leases sees those whose keys it may read. It must not see a lease
/// without keys, which every user may revoke.
pub(super) async fn leases<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    filter: &Finder<'_>,
) -> Result<String, Status> {
    let user = user(context, credentials, Method::LeaseLeases).await?;
    grpc::barrier(context).await?;
    let (mut listed, mut count, mut sees_all) = (Vec::new(), 0_u64, None);
    let scanned = scan(context, |store, lease| {
        let id = lease.uid.id;
        let sees_all = match sees_all {
            Some(sees_all) => sees_all,
            None => *sees_all.insert(is_permitted(store, &user, Access::Leases)?),
        };
        let keys = || store.lease_keys(id).into_iter().flatten();
        let key_count = store.lease_keys(id).map_or(0, |keys| keys.len());
        let is_visible =
            (sees_all || key_count > 0) && is_permitted(store, &user, Access::LeaseRead(id))?;
        // `jangada lease list` pads an ID with zeros, and the keys of locks do not.
        let names = || [lease_id_text(id), format!("{id:016x}")];
        let is_named = filter.needle().is_empty()
            || names().iter().any(|name| contains(name.as_bytes(), filter));
        let mut found = keys().filter(|key| is_named || contains(key, filter)).peekable();
        if !is_visible || !is_named && found.peek().is_none() {
            return Ok(());
        }
        count += 1;
        if listed.len() < LISTED_MAX {
            let keys: Vec<String> = found.take(KEYS_MAX).map(|key| encode_key(key)).collect();
            listed.push((lease, key_count, keys));
        }
        Ok(())
    });
    scanned.await?;
    let ids = listed.iter().map(|(lease, ..)| lease.uid.id).collect();
    let remaining = remaining(context, ids).await;
    let leases = listed.into_iter().map(|(Lease { uid, ttl, .. }, key_count, keys)| {
        json!({
            "id": lease_id_text(uid.id),
            "ttl_s": ttl,
            "remaining_s": remaining.get(&uid.id),
            "key_count": key_count,
            "keys": keys,
        })
    });
    Ok(json!({"count": count, "leases": leases.collect::<Value>()}).to_string())
}

/// The locks and elections whose name contains `filter`, and whose whole queue the user may read,
/// as JSON. The read is serializable, so it needs no leader.
pub(super) async fn locks<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    filter: &Finder<'_>,
) -> Result<String, Status> {
    let user = user(context, credentials, Method::Range).await?;
    grpc::before_read(context, true).await?;
    let mut names = BTreeSet::new();
    let scanned = scan(context, |store, lease| {
        let suffix = format!("/{}", lease_id_text(lease.uid.id));
        for key in store.lease_keys(lease.uid.id).into_iter().flatten() {
            let name = key.strip_suffix(suffix.as_bytes());
            let name = name.filter(|name| name.len() <= TEXT_BYTES_MAX && contains(name, filter));
            let Some(name) = name else { continue };
            let RangeRequest { key: first, range_end, .. } = queue_of(name);
            if is_permitted(store, &user, Access::Read(&first, &range_end))? {
                names.insert(key.slice(..name.len()));
            }
            // One more shows that the list is incomplete.
            if names.len() > LISTED_MAX + 1 {
                names.pop_last();
            }
        }
        Ok(())
    });
    scanned.await?;

    let queues: Vec<_> = names.iter().take(LISTED_MAX).map(|name| (name, queue_of(name))).collect();
    let store = context.api.store();
    let mut found = Vec::new();
    for (name, range) in queues {
        let access = Access::Read(&range.key, &range.range_end);
        store.read().permit(&user, access).map_err(ApiError::from)?;
        let queue = grpc::read_few(context, &range).await?.1;
        let store = store.read();
        let waiters = queue.kvs.iter().map(|kv| (kv.lease, waiter(&store, &user, kv)));
        found.push((name, queue.count, waiters.collect::<Vec<_>>()));
    }
    let mut leases = BTreeSet::<i64>::new();
    leases.extend(found.iter().flat_map(|(.., waiters)| waiters).map(|(lease, _)| *lease));
    let remaining = remaining(context, leases.into_iter().collect()).await;
    let locks = found.into_iter().filter(|(_, count, _)| *count > 0).map(|(name, count, queue)| {
        let queue = queue.into_iter().map(|(lease, mut waiter)| {
            waiter["remaining_s"] = json!(remaining.get(&lease));
            waiter
        });
        json!({"name": encode_truncated(name), "count": count, "queue": queue.collect::<Value>()})
    });
    Ok(json!({"more": names.len() > LISTED_MAX, "locks": locks.collect::<Value>()}).to_string())
}

/// A request for the first keys of a queue. Every key with the prefix counts, as it does for the
/// lock's clients.
fn queue_of(name: &[u8]) -> RangeRequest {
    RangeRequest {
        key: [name, b"/"].concat().into(),
        range_end: [name, b"0"].concat().into(),
        limit: KEYS_MAX as i64,
        sort_order: SortOrder::Ascend,
        sort_target: SortTarget::Create,
        ..RangeRequest::default()
    }
}

/// Describes one key of a queue. A lock's key does not name its client, so this adds another key of
/// the same lease, which often does.
fn waiter(store: &ReadGuard<'_>, user: &AuthInfo, kv: &KeyValue) -> Value {
    let suffix = format!("/{}", lease_id_text(kv.lease));
    let is_visible = |key: &&Bytes| {
        **key != kv.key
            && !key.ends_with(suffix.as_bytes())
            && store.permit(user, Access::Read(key, &[])).is_ok()
    };
    let mut others = store.lease_keys(kv.lease).into_iter().flatten().take(KEYS_MAX);
    json!({
        "key": encode_key(&kv.key),
        "value": encode_truncated(&kv.value),
        "create_revision": kv.create_revision,
        "lease": (kv.lease != 0).then(|| lease_id_text(kv.lease)),
        "other_key": others.find(is_visible).map(|key| encode_key(key)),
    })
}

/// Visits all leases, and releases the store's lock in between.
async fn scan<B: MemberApi>(
    context: &Context<B>,
    mut visit: impl FnMut(&ReadGuard<'_>, Lease) -> Result<(), KvError>,
) -> Result<(), ApiError> {
    let store = context.api.store();
    let leases = store.leases_in_steps();
    let _copy = context.share.charge(Resource::Responses, size_of_val(&leases[..]));
    let mut leases = leases.into_iter();
    while leases.len() > 0 {
        tokio::task::yield_now().await;
        let (store, mut examined) = (store.read(), 0);
        while examined < SLICE_ITEMS
            && let Some(lease) = leases.next()
        {
            examined += 1 + store.lease_keys(lease.uid.id).map_or(0, |keys| keys.len());
            visit(&store, lease)?;
        }
    }
    Ok(())
}

/// The remaining seconds of leases, as the leader counts them. The result is empty without a
/// leader, and on a learner or a standby, which refuse `LeaseTimeToLive` too.
async fn remaining<B: MemberApi>(context: &Context<B>, ids: Vec<i64>) -> BTreeMap<i64, i64> {
    let (api, mut remaining) = (&context.api, BTreeMap::new());
    let (status, is_standby) = (api.status(), api.store().read().standby_epoch().is_some());
    if ids.is_empty() || !status.has_leader() || status.is_learner || is_standby {
        return remaining;
    }
    let seconds = tokio::select! {
        seconds = api.leases_remaining(ids.clone()) => seconds.unwrap_or_default(),
        () = api.pause(LEADER_TIMEOUT) => Vec::new(),
    };
    remaining.extend(ids.into_iter().zip(seconds).filter_map(|(id, seconds)| Some((id, seconds?))));
    remaining
}

fn truncated(text: &[u8]) -> &[u8] {
    &text[..text.len().min(TEXT_BYTES_MAX)]
}

fn contains(text: &[u8], part: &Finder<'_>) -> bool {
    part.find(truncated(text)).is_some()
}

/// The beginning of a key or value in base64, as the gateway encodes bytes.
fn encode_truncated(text: &[u8]) -> String {
    BASE64_STANDARD.encode(truncated(text))
}

/// As [`encode_truncated`], for a key to which the page links.
fn encode_key(key: &[u8]) -> String {
    BASE64_STANDARD.encode(&key[..key.len().min(super::KEY_BYTES_MAX)])
}
