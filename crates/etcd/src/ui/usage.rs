//! What fills the store, and what changes most, by prefix: for the web page and `jangada du`.
//!
//! Nothing is counted while clients write. The index holds each key's size and the revisions of its
//! changes anyway, so a request walks over it. Only the sizes of older versions come from the
//! engine. Like a serializable read, this needs no quorum.

use std::cmp::Reverse;
use std::ops::ControlFlow;

use base64::prelude::{BASE64_STANDARD, Engine};
use jangada_kv::auth::AuthInfo;
use jangada_kv::{KeyOutline, KvError, ReadHandle, Revision};
use jangada_store::MemberApi;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::access::reader;
use super::keys::visit_slice;
use crate::auth::Credentials;
use crate::context::Context;
use crate::errors::ApiError;

/// How many prefixes each ranking has.
const RANKED_MAX: usize = 25;

/// Changes are counted within this many of the latest revisions: some minutes of a busy cluster.
const RECENT_REVISIONS: i64 = 100_000;

/// The sizes of this many older versions of a prefix are all looked up. Of as many more, every
/// second is, then every third, and so on. A million versions so take 30,000 lookups.
const EXACT_VERSIONS: usize = 5000;

/// A slice ends once it has this many versions to look up.
const SLICE_LOOKUPS: usize = 512;

/// What fills the store below one prefix.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// The figures of all keys with the prefix.
    pub total: Figures,
    /// How many of the latest revisions count for [`Figures::changes`].
    pub revisions: i64,
    /// The longer prefixes, in base64, that take the most bytes with their history.
    pub largest: Vec<(String, Figures)>,
    /// Those with the most changes.
    pub busiest: Vec<(String, Figures)>,
}

/// The figures of some keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Figures {
    /// The keys that exist.
    pub keys: usize,
    /// Their size with their values.
    pub bytes: usize,
    /// The versions that a compaction would remove, also those of deleted keys.
    pub older_versions: usize,
    /// Their size. For very many versions, it follows from a sample.
    pub older_bytes: usize,
    /// Puts and deletions within the recent revisions.
    pub changes: usize,
}

impl Figures {
    fn add(&mut self, other: Figures) {
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.older_versions += other.older_versions;
        self.older_bytes += other.older_bytes;
        self.changes += other.changes;
    }
}

/// Adjacent keys with one prefix.
#[derive(Clone, Default)]
struct Group {
    prefix: Vec<u8>,
    figures: Figures,
}

/// Measures the keys below a prefix. A group is ranked when it ends, so the memory does not depend
/// on the number of groups.
#[derive(Default)]
struct Survey {
    prefix: Vec<u8>,
    /// The groups of the present slice. The first may have begun in an earlier one.
    groups: Vec<Group>,
    /// The older versions of this slice whose sizes are looked up.
    sampled: Vec<Revision>,
    /// For each of those, the place of its group, and for how many versions it stands.
    weights: Vec<(usize, usize)>,
    /// The older versions of the last group so far, and how many are skipped before the next
    /// lookup.
    older_puts: usize,
    skipped: usize,
    usage: Usage,
}

impl Survey {
    fn run(mut self, store: &ReadHandle, user: &AuthInfo) -> Result<Usage, KvError> {
        let since = {
            let store = store.read();
            let since = (store.revision() - RECENT_REVISIONS).max(store.compact_revision()).max(1);
            self.usage.revisions = store.revision() - since;
            since
        };

        let prefix = self.prefix.clone();
        let mut next = Some(prefix.clone());
        while let Some(first) = next {
            let guard = store.read();
            let compacted = guard.compact_revision();
            let visit = |outline: KeyOutline<'_>| self.add(outline, since, compacted);
            next = visit_slice(&guard, user, (&prefix, &first), visit)?;
            let lengths = guard.value_lengths(&std::mem::take(&mut self.sampled))?;
            drop(guard);

            for (length, (place, weight)) in lengths.read(store)?.iter().zip(self.weights.drain(..))
            {
                self.groups[place].figures.older_bytes += length * weight;
            }
            let open = self.groups.pop_if(|_| next.is_some());
            std::mem::replace(&mut self.groups, Vec::from_iter(open))
                .iter()
                .for_each(|group| self.rank(group));
        }
        Ok(self.usage)
    }

    fn add(&mut self, outline: KeyOutline<'_>, since: i64, compacted: i64) -> ControlFlow<()> {
        let (key, group) = (outline.key(), group_of(outline.key(), &self.prefix));
        if self.groups.last().is_none_or(|last| last.prefix != group) {
            self.groups.push(Group { prefix: group.to_vec(), figures: Figures::default() });
            (self.older_puts, self.skipped) = (0, 0);
        }
        let place = self.groups.len() - 1;

        // A deletion is a version too, with only the key.
        let older_versions = outline.older_versions();
        let is_deleted = outline.value_bytes().is_none();
        self.groups[place].figures.add(Figures {
            keys: usize::from(!is_deleted),
            bytes: outline.value_bytes().map_or(0, |bytes| key.len() + bytes),
            older_versions,
            older_bytes: (older_versions + usize::from(is_deleted)) * key.len(),
            changes: outline.changes_after(since),
        });

        for revision in outline.older_puts(compacted) {
            if self.skipped == 0 {
                self.skipped = 1 + self.older_puts / EXACT_VERSIONS;
                self.sampled.push(revision);
                self.weights.push((place, self.skipped));
            }
            self.skipped -= 1;
            self.older_puts += 1;
        }
        if self.sampled.len() < SLICE_LOOKUPS {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    }

    fn rank(&mut self, Group { prefix, figures }: &Group) {
        let Usage { total, largest, busiest, .. } = &mut self.usage;
        total.add(*figures);
        let weights: [fn(&Figures) -> usize; 2] =
            [|figures| figures.bytes + figures.older_bytes, |figures| figures.changes];
        for (ranking, weight) in [largest, busiest].into_iter().zip(weights) {
            let own = weight(figures);
            let place =
                ranking.partition_point(|(_, other)| Reverse(weight(other)) <= Reverse(own));
            if own > 0 && place < RANKED_MAX {
                ranking.truncate(RANKED_MAX - 1);
                ranking.insert(place, (BASE64_STANDARD.encode(prefix), *figures));
            }
        }
    }
}

/// The part of `key` up to the next `/` after `prefix`. A `/` that directly follows the prefix ends
/// no group, so that `/registry/pods/` is two steps from the top, and not three.
fn group_of<'a>(key: &'a [u8], prefix: &[u8]) -> &'a [u8] {
    let from = prefix.len() + 1;
    let slash = key.get(from..).and_then(|rest| memchr::memchr(b'/', rest));
    &key[..slash.map_or(key.len(), |at| from + at + 1).min(super::KEY_BYTES_MAX)]
}

/// The [`Usage`] below `prefix`, as JSON.
pub(super) async fn usage<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    prefix: &[u8],
) -> Result<String, Status> {
    let user = reader(context, credentials).await?;
    let survey = Survey { prefix: prefix.to_vec(), ..Survey::default() };
    let usage = context.read_from_disk(move |store| survey.run(store, &user)).await;
    Ok(super::to_json(&usage.map_err(ApiError::from)?))
}

#[cfg(test)]
mod tests {
    use jangada_kv::{
        Command, CommittedCommand, DeleteRangeRequest, Options, PutRequest, WriteHandle,
    };

    use super::*;

    #[test]
    fn deleted_and_replaced_values_count_with_their_own_sizes() {
        let put = |key: &str, bytes: usize| {
            let (key, value) = (key.to_owned().into(), vec![0; bytes].into());
            Command::Put(PutRequest { key, value, ..PutRequest::default() })
        };
        let delete = |key: &str| {
            Command::DeleteRange(DeleteRangeRequest {
                key: key.to_owned().into(),
                ..Default::default()
            })
        };
        let mut commands = vec![put("/config/a", 5000), put("/config/a", 1000)];
        for job in 0..20_000 {
            let key = format!("/jobs/{job:05}");
            commands.extend([put(&key, 100), delete(&key)]);
        }
        let mut store = WriteHandle::open(None, Options::DEFAULT).unwrap();
        for (index, command) in (1..).zip(commands) {
            let (mut payload, version) = (bytes::BytesMut::new(), command.version());
            command.encode_into(&mut payload);
            store
                .apply_one(CommittedCommand {
                    index,
                    term: 1,
                    time_ms: 0,
                    version,
                    payload: &payload,
                })
                .unwrap();
        }

        let usage = Survey::default().run(&store.reader(), &AuthInfo::anonymous()).unwrap();
        let [(first, jobs), (_, config)] = &*usage.largest else { panic!("{usage:?}") };
        assert_eq!(BASE64_STANDARD.decode(first).unwrap(), b"/jobs/");
        assert_eq!((jobs.keys, jobs.bytes, jobs.older_versions), (0, 0, 20_000));
        assert!(jobs.older_bytes.abs_diff(20_000 * (100 + 2 * 11)) < 1000, "{jobs:?}");
        assert_eq!((config.keys, config.bytes, config.older_bytes), (1, 1009, 5009));
    }
}
