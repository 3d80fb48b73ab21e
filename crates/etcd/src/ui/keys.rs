//! Keys for the web page: a search, a key's versions, and Kubernetes' objects.
//!
//! A search walks over the index of keys. Like a serializable read, it needs no quorum.

use std::ops::ControlFlow;

use base64::prelude::{BASE64_STANDARD, Engine};
use jangada_kv::auth::{Access, AuthInfo};
use jangada_kv::{KeyOutline, KvError, RangeRequest, ReadGuard, ReadHandle};
use jangada_store::MemberApi;
use memchr::memmem::Finder;
use serde_json::json;
use tonic::Status;

use super::access::{is_permitted, reader};
use crate::auth::Credentials;
use crate::context::Context;
use crate::errors::ApiError;
use crate::{grpc, kubernetes};

/// How many keys are visited before commands can be applied again: about 100 microseconds.
const SLICE_KEYS: usize = 1024;

/// The most keys that a search returns, and their most bytes together.
const MATCHES_MAX: usize = 200;
const MATCH_BYTES_MAX: usize = 256 << 10;

/// The most versions of a key that are listed. They are read under the store's lock.
const VERSIONS_MAX: i64 = 2560;

/// Visits the keys with `prefix` that `user` may read, in order. It releases the store's lock after
/// each slice, so a key that changes meanwhile may be seen in either state.
fn walk(
    store: &ReadHandle,
    user: &AuthInfo,
    prefix: &[u8],
    mut visit: impl FnMut(KeyOutline<'_>) -> ControlFlow<()>,
) -> Result<(), KvError> {
    let (mut next, mut has_ended) = (Some(prefix.to_vec()), false);
    while let Some(first) = next.filter(|_| !has_ended) {
        next = visit_slice(&store.read(), user, (prefix, &first), |outline| {
            let flow = visit(outline);
            has_ended = flow.is_break();
            flow
        })?;
    }
    Ok(())
}

/// Visits some keys from `first` on, until `visit` breaks. Returns the key that follows them.
pub(super) fn visit_slice(
    store: &ReadGuard<'_>,
    user: &AuthInfo,
    (prefix, first): (&[u8], &[u8]),
    mut visit: impl FnMut(KeyOutline<'_>) -> ControlFlow<()>,
) -> Result<Option<Vec<u8>>, KvError> {
    let reads_all = is_permitted(store, user, Access::Read(&[0], &[0]))?;
    let mut outlines =
        store.outlines(first).take_while(|outline| outline.key().starts_with(prefix));
    for outline in outlines.by_ref().take(SLICE_KEYS) {
        let is_readable = reads_all || is_permitted(store, user, Access::Read(outline.key(), &[]))?;
        if is_readable && visit(outline).is_break() {
            break;
        }
    }
    Ok(outlines.next().map(|outline| outline.key().to_vec()))
}

/// The keys that contain `text`, whatever the case of its ASCII letters, as JSON. Those that begin
/// with it come first.
pub(super) async fn search<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    text: &[u8],
) -> Result<String, Status> {
    let user = reader(context, credentials).await?;
    let (store, text) = (context.api.store().clone(), text.to_vec());
    let found = context.compute(move || {
        let finder = Finder::new(&text.to_ascii_lowercase()).into_owned();
        let (mut keys, mut bytes, mut examined, mut more) = (Vec::new(), 0, 0_u64, false);
        let mut lower = Vec::new();
        for (prefix, is_second) in [(&text[..], false), (&[], true)] {
            walk(&store, &user, prefix, |outline| {
                let key = outline.key();
                if outline.value_bytes().is_none() || is_second && key.starts_with(&text) {
                    return ControlFlow::Continue(());
                }
                examined += 1;
                key.clone_into(&mut lower);
                lower.make_ascii_lowercase();
                if finder.find(&lower).is_some() {
                    more |= keys.len() == MATCHES_MAX || bytes > MATCH_BYTES_MAX;
                    keys.extend((!more).then(|| BASE64_STANDARD.encode(key)));
                    bytes += key.len();
                }
                if more { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
        }
        Ok::<_, KvError>(json!({"keys": keys, "examined": examined, "more": more}).to_string())
    });
    Ok(found.await.map_err(ApiError::from)?)
}

/// The latest `count` puts and deletions of `key` that are not compacted, the newest first, as
/// JSON.
pub(super) async fn versions<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    key: &[u8],
    count: i64,
) -> Result<String, Status> {
    let user = reader(context, credentials).await?;
    let store = context.api.store().read();
    store.permit(&user, Access::Read(key, &[])).map_err(ApiError::from)?;

    let (compacted, count) = (store.compact_revision(), count.clamp(1, VERSIONS_MAX) as usize);
    let outline = store.outlines(key).next().filter(|outline| outline.key() == key);
    let (mut listed, mut more, mut is_compacted) = (Vec::new(), false, false);
    for (revision, is_deletion) in outline.into_iter().flat_map(KeyOutline::versions) {
        // The version that was current at the compacted revision is the last that is kept.
        more = listed.len() == count;
        is_compacted = revision <= compacted;
        if !more && !(is_compacted && is_deletion) {
            listed.push(json!({"revision": revision, "is_deletion": is_deletion}));
        }
        if more || is_compacted {
            break;
        }
    }
    let summary = json!({"versions": listed, "more": more, "compacted": compacted, "is_compacted": is_compacted});
    Ok(summary.to_string())
}

/// The object of Kubernetes that `key` held at `revision`, as JSON; `null` if it held none.
pub(super) async fn object<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    key: &[u8],
    revision: i64,
) -> Result<String, Status> {
    let user = reader(context, credentials).await?;
    context.api.store().read().permit(&user, Access::Read(key, &[])).map_err(ApiError::from)?;
    let range = RangeRequest { key: key.to_vec().into(), revision, ..RangeRequest::default() };
    let found = grpc::read_few(context, &range).await?.1.kvs.pop();
    let text = context.compute(move || kubernetes::to_json(&found?.value)).await;
    Ok(text.unwrap_or_else(|| "null".to_owned()))
}
