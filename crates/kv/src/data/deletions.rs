//! Remembers roughly where keys were deleted, after a compaction has removed their tombstones.
//!
//! Consul's clients ask when a range has last changed. Without this summary, each compaction would
//! have to count as a change of every range. It has a bounded number of prefixes, each with the
//! newest deletion below it. When there are too many, those that have the most in common are
//! merged: `session/1a`, `session/2f` and so on become `session/`, and `kv/config/` stays
//! untouched.
//!
//! Invariants:
//! 1. The prefixes are sorted, and none begins with another.
//! 2. [`Deletions::compacted_in`] is at least the revision of each compacted deletion in the range,
//!    and at most the compacted revision. It never falls.
//! 3. The summary depends only on the log, so it is the same on all members.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};

/// Only deletions below this prefix are summarised, so that others cost nothing.
const ROOT: &[u8] = b"/consul/";

/// The most prefixes. Each commit writes them all, which is usually some kilobytes.
const PREFIXES_MAX: usize = 256;

/// Longer keys are cut to this many bytes after [`ROOT`].
const PREFIX_BYTES_MAX: usize = 96;

/// The summary. A clone shares its memory.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Deletions {
    /// Up to this revision any key may have been deleted, because the history was imported or lost.
    unknown_until: i64,
    /// Rises whenever a result of [`Deletions::compacted_in`] may.
    pub(crate) generation: u64,
    prefixes: Arc<Vec<Prefix>>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Prefix {
    /// The bytes after [`ROOT`].
    path: Bytes,
    /// The revision of the newest deletion below the prefix.
    newest: i64,
    /// No deletion that is compacted is newer than this.
    compacted: i64,
    /// How many bytes the path has in common with the one before it.
    shared: usize,
}

impl Deletions {
    /// Returns the summary of a store whose history is not known up to `revision`.
    pub(crate) fn unknown_until(&self, revision: i64) -> Deletions {
        Deletions { unknown_until: revision, generation: self.generation, ..Deletions::default() }
    }

    /// Records that `key` was deleted at `revision`.
    pub(crate) fn record(&mut self, key: &[u8], revision: i64) {
        let Some(path) = key.strip_prefix(ROOT) else { return };
        let path = &path[..path.len().min(PREFIX_BYTES_MAX)];
        let at = self.first_from(path);
        if self.prefixes.get(at).is_some_and(|prefix| path.starts_with(&prefix.path)) {
            Arc::make_mut(&mut self.prefixes)[at].newest = revision;
            return;
        }
        self.insert(Bytes::copy_from_slice(path), revision);
        if self.prefixes.len() > PREFIXES_MAX {
            self.insert(self.most_repeated(), 0);
        }
    }

    /// Records a compaction up to `revision`.
    pub(crate) fn compact(&mut self, revision: i64) {
        self.generation += 1;
        for prefix in Arc::make_mut(&mut self.prefixes) {
            prefix.compacted = prefix.newest.min(revision);
        }
    }

    /// Returns the bound of invariant 2 for the keys from `start` up to, but not including, `end`.
    pub(crate) fn compacted_in(&self, start: &[u8], end: &[u8], compact_revision: i64) -> i64 {
        let Some((start, end)) = start.strip_prefix(ROOT).zip(end.strip_prefix(ROOT)) else {
            return compact_revision;
        };
        let later = self.prefixes[self.first_from(start)..].iter();
        let overlapping = later.take_while(|prefix| *prefix.path < *end);
        overlapping.map(|prefix| prefix.compacted).fold(self.floor(compact_revision), i64::max)
    }

    /// Returns the part of that bound which holds for all keys.
    pub(crate) fn floor(&self, compact_revision: i64) -> i64 {
        self.unknown_until.min(compact_revision)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.put_i64_le(self.unknown_until);
        bytes.put_u64_le(self.generation);
        for Prefix { path, newest, compacted, .. } in &*self.prefixes {
            bytes.put_u8(path.len() as u8);
            bytes.put_slice(path);
            bytes.put_i64_le(*newest);
            bytes.put_i64_le(*compacted);
        }
        bytes
    }

    /// Returns `None` if the bytes are cut short.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Deletions> {
        let unknown_until = bytes.try_get_i64_le().ok()?;
        let generation = bytes.try_get_u64_le().ok()?;
        let mut prefixes = Vec::new();
        while let Ok(length) = bytes.try_get_u8() {
            let path = Bytes::copy_from_slice(bytes.split_off(..usize::from(length))?);
            let (newest, compacted) = (bytes.try_get_i64_le().ok()?, bytes.try_get_i64_le().ok()?);
            prefixes.push(Prefix { path, newest, compacted, shared: 0 });
            let last = prefixes.len() - 1;
            compare_with_previous(&mut prefixes, last);
        }
        Some(Deletions { unknown_until, generation, prefixes: prefixes.into() })
    }

    /// Returns the place of the first prefix that covers `path` or comes after it.
    fn first_from(&self, path: &[u8]) -> usize {
        self.prefixes.partition_point(|own| *own.path < *path && !path.starts_with(&own.path))
    }

    /// Adds a prefix in place of those that begin with it (invariant 1).
    fn insert(&mut self, path: Bytes, newest: i64) {
        let at = self.first_from(&path);
        let prefixes = Arc::make_mut(&mut self.prefixes);
        let end = at + prefixes[at..].partition_point(|own| own.path.starts_with(&path));
        let newest = prefixes[at..end].iter().map(|own| own.newest).fold(newest, i64::max);
        let compacted = prefixes[at..end].iter().map(|own| own.compacted).fold(0, i64::max);
        self.generation += u64::from(compacted > 0);
        prefixes.splice(at..end, [Prefix { path, newest, compacted, shared: 0 }]);
        compare_with_previous(prefixes, at);
        compare_with_previous(prefixes, at + 1);
    }

    /// Returns the common start of neighbours that is repeated for the most bytes, and of several
    /// such the last in byte order. It may run for each deleted key, so it takes one pass.
    fn most_repeated(&self) -> Bytes {
        // The common starts that may still be repeated, each longer than the one before it, after
        // the bytes for which they are repeated so far.
        let mut open: Vec<(usize, &[u8])> = Vec::new();
        let mut most: (usize, &[u8]) = (0, &[]);
        for prefix in self.prefixes.iter() {
            while let Some(ended) = open.pop_if(|(_, start)| start.len() > prefix.shared) {
                most = most.max(ended);
            }
            match open.last_mut() {
                Some((bytes, start)) if start.len() == prefix.shared => *bytes += prefix.shared,
                _ => open.push((prefix.shared, &prefix.path[..prefix.shared])),
            }
        }
        Bytes::copy_from_slice(open.into_iter().fold(most, Ord::max).1)
    }
}

/// Sets [`Prefix::shared`] of the prefix at this place, if it exists and has a predecessor.
fn compare_with_previous(prefixes: &mut [Prefix], at: usize) {
    if let Some([.., previous, prefix]) = prefixes.get_mut(..=at) {
        prefix.shared = previous.path.iter().zip(&prefix.path).take_while(|(a, b)| a == b).count();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Members of all releases must merge the same prefixes (invariant 3).
        #[test]
        fn the_most_repeated_start_is_that_of_the_definition(
            paths in prop::collection::vec("[ab/]{1,7}", 2..60),
        ) {
            let mut deletions = Deletions::default();
            paths.iter().for_each(|path| deletions.record(format!("/consul/{path}").as_bytes(), 1));
            let mut repeated = BTreeMap::from([(&b""[..], 0)]);
            for pair in deletions.prefixes.windows(2) {
                let common = pair[0].path.iter().zip(&pair[1].path).take_while(|(a, b)| a == b);
                let start = &pair[0].path[..common.count()];
                *repeated.entry(start).or_default() += start.len();
            }
            let most = repeated.into_iter().max_by_key(|(_, bytes)| *bytes).unwrap();
            prop_assert_eq!(deletions.most_repeated(), most.0);
        }
    }

    #[test]
    fn no_deletion_is_forgotten_and_a_quiet_folder_keeps_its_revision() {
        let mut deletions = Deletions::default();
        deletions.record(b"/consul/kv/config/shop/old", 1);
        let key_of = |revision: i64| {
            let folder = ["session/", "held/", "kv/jobs/", "kv/junk"][revision as usize % 4];
            format!("/consul/{folder}{:x}", crc32c::crc32c(&revision.to_le_bytes()))
        };
        (2..5000).for_each(|revision| deletions.record(key_of(revision).as_bytes(), revision));
        deletions.compact(4000);
        assert!(deletions.prefixes.len() <= PREFIXES_MAX);
        assert_eq!(Deletions::decode(&deletions.encode()).as_ref(), Some(&deletions));
        let below = |prefix: &str| {
            deletions.compacted_in(prefix.as_bytes(), format!("{prefix}~").as_bytes(), 4000)
        };
        assert!((2..=4000).all(|revision| (revision..=4000).contains(&below(&key_of(revision)))));
        let folders = ["/consul/kv/config/", "/consul/kv/config/web/", "/registry/"];
        assert_eq!(folders.map(below), [1, 0, 4000]);
    }
}
