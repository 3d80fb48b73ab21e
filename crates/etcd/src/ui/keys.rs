//! Keys for the web page: a search, their sizes and changes by prefix, and Kubernetes' objects.
//!
//! Nothing is counted while clients write. The index holds each key's size and the revisions of its
//! changes anyway, so a request walks over it, and only an open page costs anything. Like a
//! serializable read, this needs no quorum.

use std::cmp::Reverse;
use std::ops::ControlFlow;

use base64::prelude::{BASE64_STANDARD, Engine};
use jangada_kv::auth::{Access, AuthInfo};
use jangada_kv::{KeyOutline, KvError, RangeRequest, ReadHandle};
use jangada_store::MemberApi;
use memchr::memmem::Finder;
use serde::Serialize;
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

/// How many prefixes each ranking has.
const RANKED_MAX: usize = 25;

/// A longer prefix is cut, and then stands for all keys that begin with it.
const PREFIX_BYTES_MAX: usize = 1024;

/// Changes are counted within this many of the latest revisions: some minutes of a busy cluster.
const RECENT_REVISIONS: i64 = 100_000;

/// Visits the keys with `prefix` that `user` may read, in order. It releases the store's lock after
/// each slice, so a key that changes meanwhile may be seen in either state.
fn walk(
    store: &ReadHandle,
    user: &AuthInfo,
    prefix: &[u8],
    mut visit: impl FnMut(KeyOutline<'_>) -> ControlFlow<()>,
) -> Result<(), KvError> {
    let mut next = Some(prefix.to_vec());
    while let Some(first) = next.take() {
        let store = store.read();
        let reads_all = is_permitted(&store, user, Access::Read(&[0], &[0]))?;
        let mut outlines =
            store.outlines(&first).take_while(|outline| outline.key().starts_with(prefix));
        for outline in outlines.by_ref().take(SLICE_KEYS) {
            let is_readable =
                reads_all || is_permitted(&store, user, Access::Read(outline.key(), &[]))?;
            if is_readable && visit(outline).is_break() {
                return Ok(());
            }
        }
        next = outlines.next().map(|outline| outline.key().to_vec());
    }
    Ok(())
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

/// The figures of some keys.
#[derive(Clone, Copy, Default, Serialize)]
struct Figures {
    /// The keys that exist, and their size with their values.
    keys: usize,
    bytes: usize,
    /// The versions that a compaction would remove.
    older_versions: usize,
    /// Their size, if each is as large as the newest version of its key. Memory has no more.
    older_bytes: usize,
    /// Puts and deletions within the recent revisions.
    changes: usize,
}

impl Figures {
    fn add(&mut self, outline: KeyOutline<'_>, changes: usize) {
        let bytes = outline.key().len() + outline.value_bytes().unwrap_or(0);
        if outline.value_bytes().is_some() {
            self.keys += 1;
            self.bytes += bytes;
        }
        self.older_versions += outline.older_versions();
        self.older_bytes += outline.older_versions() * bytes;
        self.changes += changes;
    }
}

/// The largest and the busiest groups of keys. A group's keys are adjacent, so it is ranked when it
/// ends, and the memory does not depend on the number of groups.
#[derive(Default)]
struct Rankings {
    group: (Vec<u8>, Figures),
    largest: Vec<(Vec<u8>, Figures)>,
    busiest: Vec<(Vec<u8>, Figures)>,
}

impl Rankings {
    fn end_group(&mut self) {
        let weights: [fn(&Figures) -> usize; 2] =
            [|figures| figures.bytes + figures.older_bytes, |figures| figures.changes];
        for (ranking, weight) in [&mut self.largest, &mut self.busiest].into_iter().zip(weights) {
            let own = weight(&self.group.1);
            let place =
                ranking.partition_point(|(_, figures)| Reverse(weight(figures)) <= Reverse(own));
            if own > 0 && place < RANKED_MAX {
                ranking.truncate(RANKED_MAX - 1);
                ranking.insert(place, self.group.clone());
            }
        }
    }
}

/// The part of `key` up to the next `/` after `prefix`. A `/` that directly follows the prefix ends
/// no group, so that `/registry/pods/` is two steps from the top, and not three.
fn group_of<'a>(key: &'a [u8], prefix: &[u8]) -> &'a [u8] {
    let from = prefix.len() + 1;
    let slash = key.get(from..).and_then(|rest| memchr::memchr(b'/', rest));
    &key[..slash.map_or(key.len(), |at| from + at + 1).min(PREFIX_BYTES_MAX)]
}

/// What fills the store below `prefix`, and what changes most there, as JSON.
pub(super) async fn usage<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    prefix: &[u8],
) -> Result<String, Status> {
    let user = reader(context, credentials).await?;
    let (store, prefix) = (context.api.store().clone(), prefix.to_vec());
    let summary = context.compute(move || {
        let (revision, compacted) = {
            let store = store.read();
            (store.revision(), store.compact_revision())
        };
        let since = (revision - RECENT_REVISIONS).max(compacted).max(1);
        let (mut total, mut rankings) = (Figures::default(), Rankings::default());
        walk(&store, &user, &prefix, |outline| {
            let (group, changes) = (group_of(outline.key(), &prefix), outline.changes_after(since));
            if group != rankings.group.0 {
                rankings.end_group();
                group.clone_into(&mut rankings.group.0);
                rankings.group.1 = Figures::default();
            }
            rankings.group.1.add(outline, changes);
            total.add(outline, changes);
            ControlFlow::Continue(())
        })?;
        rankings.end_group();
        let [largest, busiest] = [rankings.largest, rankings.busiest].map(|ranking| {
            let row = |(prefix, figures)| (BASE64_STANDARD.encode(prefix), figures);
            ranking.into_iter().map(row).collect::<Vec<_>>()
        });
        let revisions = revision - since;
        let summary =
            json!({"total": total, "revisions": revisions, "largest": largest, "busiest": busiest});
        Ok::<_, KvError>(summary.to_string())
    });
    Ok(summary.await.map_err(ApiError::from)?)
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
