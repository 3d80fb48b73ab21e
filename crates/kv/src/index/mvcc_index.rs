//! The ordered map from keys to their versions.
//!
//! Keys are stored in chunks: sorted vectors, which waste less memory than a tree.
//!
//! Invariants:
//! 1. Keys ascend within a chunk and from chunk to chunk. No chunk is empty or above its maximum.
//! 2. A chunk's separator is not above its keys, and above those of the previous chunk. The
//!    separator of the first chunk is not used.
//! 3. The hints of a chunk match its keys, and the separators' hints match the separators.
//! 4. `live` is the number of the chunk's keys that exist. No key of a chunk has changed after the
//!    revision `changed`, and none was created or deleted after `live_changed`.
//! 5. A chunk that is still encoded has no key with a lease.
//! 7. Once all chunks are decoded, the index's footprint is the sum of its records' footprints.

use std::collections::BinaryHeap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;

use super::block::{Block, Summary};
use super::hints::Hints;
use super::key_index::{KeyIndex, Remainder};
use super::lazy_keys::LazyKeys;
use super::visits;
use crate::data::interval::Bounds;
use crate::data::row::Revision;

/// The most keys in a chunk. Larger chunks make counting faster, because an unchanged chunk is
/// counted without visiting its keys. They make inserting slower, because it moves half a chunk.
const CHUNK_KEYS: usize = 256;

/// One part of a count visits the records of this many full chunks, in about 0.1 ms.
const COUNT_CHUNKS: usize = 32;

/// A full vector grows by a chunk's maximum divided by this number. Doubling would leave much of
/// the memory unused.
const GROWTH: usize = 8;

/// All keys in order, including deleted ones that are not compacted yet. `MAX` is the most keys in
/// a chunk, which tests lower.
pub(crate) struct MvccIndex<const MAX: usize = CHUNK_KEYS> {
    chunks: Vec<Chunk>,
    /// The lower bound of each chunk's keys (invariant 2).
    separators: Vec<Box<[u8]>>,
    /// Hints for all separators but the first, which may be out of order.
    separator_hints: Hints,
    footprint: Footprint,
}

/// The running sum of the records' memory, in bytes (invariant 7).
#[derive(Default)]
struct Footprint {
    /// An encoded chunk counts with an estimate of what it will take, so that a start knows at once
    /// whether the index fits.
    counted: i64,
    /// The error of those estimates. It is shared, because readers decode chunks too.
    correction: Arc<AtomicI64>,
}

impl Footprint {
    fn add(&mut self, record: &KeyIndex) {
        self.counted += record.footprint() as i64;
    }

    fn remove(&mut self, record: &KeyIndex) {
        self.counted -= record.footprint() as i64;
    }

    /// Changes a record, and counts by how much it grows or shrinks.
    fn track<T>(&mut self, record: &mut KeyIndex, change: impl FnOnce(&mut KeyIndex) -> T) -> T {
        self.remove(record);
        let result = change(record);
        self.add(record);
        result
    }
}

struct Chunk {
    keys: LazyKeys,
    /// The number of keys that exist at the newest revision.
    live: u64,
    /// No key has changed after this revision.
    changed: i64,
    /// No key was created or deleted after this revision, so `live` holds for all later ones.
    live_changed: i64,
}

/// A position in the index: at, or just before, this record of this chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Cursor {
    chunk: usize,
    record: usize,
}

impl<const MAX: usize> MvccIndex<MAX> {
    pub(crate) fn new() -> MvccIndex<MAX> {
        MvccIndex::of_blocks(Vec::new())
    }

    /// An index of a checkpoint's blocks, which must ascend.
    pub(crate) fn of_blocks(blocks: Vec<Block>) -> MvccIndex<MAX> {
        let separators: Vec<Box<[u8]>> =
            blocks.iter().map(|block| block.first_key[..].into()).collect();
        let separator_hints = Hints::of(separators.iter().skip(1).map(|separator| &**separator));
        let counted = blocks.iter().map(|block| block.summary.footprint as i64).sum();
        let footprint = Footprint { counted, correction: Arc::default() };
        let chunks = blocks.into_iter().map(|block| Chunk::encoded(block, &footprint)).collect();
        MvccIndex { chunks, separators, separator_hints, footprint }
    }

    /// About how much memory the index takes once all its chunks are decoded, in bytes.
    pub(crate) fn footprint(&self) -> u64 {
        let Footprint { counted, correction } = &self.footprint;
        u64::try_from(counted + correction.load(Ordering::Relaxed)).expect("keys invariant 7")
    }

    /// Adds the next row after a checkpoint, if possible without decoding its chunk.
    pub(crate) fn replay(&mut self, row: KeyIndex) {
        let at = self.chunk_of(row.key());
        if let Some(chunk) = self.chunks.get_mut(at)
            && chunk.keys.if_decoded().is_none()
            && chunk.keys.len_max() < MAX
            && row.lease() == 0
        {
            chunk.record_change(row.version() != 1, row.is_live(), row.newest().revision.main);
            self.footprint.add(&row);
            return chunk.keys.defer(row);
        }
        match self.find(row.key()) {
            Ok(cursor) => self.change(cursor, |record| record.append(row)),
            Err(cursor) => self.insert(cursor, row),
        }
    }

    /// Decodes the chunk at this position. Returns whether there is one.
    pub(crate) fn decode(&self, chunk: usize) -> bool {
        self.chunks.get(chunk).map(|chunk| chunk.keys.force()).is_some()
    }

    /// The records of all decoded chunks. They include every key with a lease (invariant 5).
    pub(crate) fn decoded(&self) -> impl Iterator<Item = &KeyIndex> {
        self.chunks
            .iter()
            .filter_map(|chunk| chunk.keys.if_decoded())
            .flat_map(|keys| &keys.records)
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&KeyIndex> {
        let cursor = self.find(key).ok()?;
        Some(&self.chunks[cursor.chunk].keys.records[cursor.record])
    }

    /// Changes the record at a position where it was found, and updates its chunk's counts.
    pub(crate) fn change<T>(
        &mut self,
        cursor: Cursor,
        change: impl FnOnce(&mut KeyIndex) -> T,
    ) -> T {
        let chunk = &mut self.chunks[cursor.chunk];
        let record = &mut chunk.keys.records[cursor.record];
        let was_live = record.is_live();
        let result = self.footprint.track(record, change);
        let (is_live, main) = (record.is_live(), record.newest().revision.main);
        chunk.record_change(was_live, is_live, main);
        result
    }

    /// Inserts a record at the position where [`MvccIndex::find`] did not find its key.
    pub(crate) fn insert(&mut self, mut cursor: Cursor, record: KeyIndex) {
        if self.chunks.is_empty() {
            self.add_chunk(0, record.key(), Vec::new());
        } else if self.chunks[cursor.chunk].keys.records.len() == MAX {
            cursor = self.split(cursor, record.key());
        }
        let chunk = &mut self.chunks[cursor.chunk];
        if chunk.keys.records.len() == chunk.keys.records.capacity() {
            chunk.keys.records.reserve_exact((MAX / GROWTH).max(1));
        }
        chunk.record_change(false, record.is_live(), record.newest().revision.main);
        self.footprint.add(&record);
        let hinted = chunk.keys.hints.insert(cursor.record, record.key());
        chunk.keys.records.insert(cursor.record, record);
        if !hinted {
            chunk.rebuild_hints();
        }
    }

    /// Merges records into the index in one walk. Their keys must ascend, and their versions must
    /// be newer than the existing ones.
    pub(crate) fn merge(&mut self, records: Vec<KeyIndex>) {
        let mut incoming = records.into_iter();
        let mut chunks = std::mem::take(&mut self.chunks);
        let mut separators = std::mem::take(&mut self.separators);
        if chunks.is_empty() && !incoming.as_slice().is_empty() {
            chunks.push(Chunk::of(Vec::new()));
            separators.push(Box::default());
        }
        let mut ends = separators.iter().skip(1);
        for (mut chunk, separator) in chunks.into_iter().zip(&separators) {
            let end = ends.next();
            let belongs = |record: &&KeyIndex| end.is_none_or(|end| *record.key() < **end);
            let ours = incoming.as_slice().iter().take_while(belongs);
            let places: Vec<_> = ours.map(|record| chunk.find(record.key())).collect();
            if places.is_empty() {
                self.chunks.push(chunk);
                self.separators.push(separator.clone());
                continue;
            }
            let mut merged = Vec::with_capacity(chunk.keys.records.len() + places.len());
            let mut here = std::mem::take(&mut chunk.keys.records).into_iter();
            let length = here.len();
            for (place, record) in places.into_iter().zip(incoming.by_ref()) {
                let (Ok(at) | Err(at)) = place;
                let done = length - here.len();
                merged.extend(here.by_ref().take(at - done));
                if place.is_err() {
                    self.footprint.add(&record);
                    merged.push(record);
                } else if let Some(mut older) = here.next() {
                    self.footprint.track(&mut older, |older| older.append(record));
                    merged.push(older);
                }
            }
            merged.extend(here);
            self.push_merged(merged, separator);
        }
        let hinted = self.separators.iter().skip(1);
        self.separator_hints = Hints::of(hinted.map(|separator| &**separator));
    }

    /// Appends records after all others: as one chunk or, if there are too many, as several that
    /// are about three quarters full.
    fn push_merged(&mut self, records: Vec<KeyIndex>, separator: &[u8]) {
        let pieces = if records.len() <= MAX { 1 } else { records.len().div_ceil(MAX * 3 / 4) };
        let length = records.len().div_ceil(pieces);
        let mut rest = records.into_iter();
        let mut separator: Box<[u8]> = separator.into();
        loop {
            let mut piece = Vec::with_capacity(length.min(rest.len()));
            piece.extend(rest.by_ref().take(length));
            self.chunks.push(Chunk::of(piece));
            self.separators.push(separator);
            match rest.as_slice().first() {
                Some(next) => separator = next.key().into(),
                None => return,
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn assert_invariants(&self) {
        let mut last: Option<&[u8]> = None;
        for (at, chunk) in self.chunks.iter().enumerate() {
            assert!((1..=MAX).contains(&chunk.keys.records.len()), "keys invariant 1");
            let live = chunk.keys.records.iter().filter(|record| record.is_live()).count() as u64;
            assert_eq!(chunk.live, live, "keys invariant 4");
            assert_eq!(chunk.keys.hints.len(), chunk.keys.records.len(), "keys invariant 3");
            for record in &chunk.keys.records {
                let key = record.key();
                assert!(last.is_none_or(|last| last < key), "keys invariant 1");
                assert!(at == 0 || *self.separators[at] <= *key, "keys invariant 2");
                assert!(record.newest().revision.main <= chunk.changed, "keys invariant 4");
                last = Some(key);
            }
        }
        assert_eq!(self.separators.len(), self.chunks.len());
        let recounted: u64 = self.iter().map(KeyIndex::footprint).sum();
        assert_eq!(self.footprint(), recounted, "keys invariant 7");
    }

    pub(crate) fn range(&self, bounds: Bounds<'_>) -> impl DoubleEndedIterator<Item = &KeyIndex> {
        let (start, end) = self.cursors(bounds);
        let chunks = self.chunks.get(start.chunk..=end.chunk).unwrap_or_default();
        let chunks = chunks.iter().enumerate();
        chunks.flat_map(move |(at, chunk)| chunk.part(at + start.chunk, start, end))
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &KeyIndex> {
        self.range((Bound::Unbounded, Bound::Unbounded))
    }

    /// Counts the first keys in a range that existed after the change `revision`. Also returns the
    /// key from which the rest must be counted, unless the count is complete.
    pub(crate) fn count(&self, bounds: Bounds<'_>, revision: Revision) -> (u64, Option<&[u8]>) {
        let (start, end) = self.cursors(bounds);
        let chunks = self.chunks.get(start.chunk..=end.chunk).unwrap_or_default();
        let (mut count, mut visited) = (0, 0);
        for (at, chunk) in (start.chunk..).zip(chunks) {
            let length = chunk.keys.len_max();
            let is_whole = bounds_in_chunk(length, at, start, end) == (0, length);
            if is_whole && Revision::end_of(chunk.live_changed) <= revision {
                count += chunk.live;
                continue;
            }

            let part = chunk.part(at, start, end);
            if let Some(next) = part.first().filter(|_| visited >= COUNT_CHUNKS * MAX) {
                return (count, Some(next.key()));
            }
            visited += part.len();
            count += part.iter().filter(|record| record.find(revision).is_some()).count() as u64;
        }
        (count, None)
    }

    /// The newest revision that has put or deleted a key in a range, or `floor` if that is higher.
    ///
    /// A chunk's `changed` is only an upper bound, so the chunks are visited from the highest bound
    /// down, until none can beat the best record. That is usually after one chunk.
    pub(crate) fn last_change(&self, bounds: Bounds<'_>, floor: i64) -> i64 {
        let (start, end) = self.cursors(bounds);
        let chunks = self.chunks.get(start.chunk..=end.chunk).unwrap_or_default();
        let limits = (start.chunk..).zip(chunks).map(|(at, chunk)| (chunk.changed, at));
        let mut candidates: BinaryHeap<_> = limits.filter(|(limit, _)| *limit > floor).collect();
        let mut newest = floor;
        while let Some((_, at)) = candidates.pop().filter(|(limit, _)| *limit > newest) {
            let records = self.chunks[at].part(at, start, end).iter();
            newest = records.map(|record| record.newest().revision.main).fold(newest, i64::max);
        }
        newest
    }

    /// The records in a range that were put or deleted after `revision`.
    pub(crate) fn changed_after(
        &self,
        bounds: Bounds<'_>,
        revision: i64,
    ) -> impl Iterator<Item = &KeyIndex> {
        let (start, end) = self.cursors(bounds);
        let chunks =
            (start.chunk..).zip(self.chunks.get(start.chunk..=end.chunk).unwrap_or_default());
        let changed = chunks.filter(move |(_, chunk)| chunk.changed > revision);
        let records = changed.flat_map(move |(at, chunk)| chunk.part(at, start, end));
        records.filter(move |record| record.newest().revision.main > revision)
    }

    /// The number of records in a range, including deleted keys. It may be too high while chunks
    /// are encoded.
    pub(crate) fn records(&self, bounds: Bounds<'_>) -> u64 {
        let (start, end) = self.cursors(bounds);
        let chunks = self.chunks.get(start.chunk..=end.chunk).unwrap_or_default();
        let parts = (start.chunk..)
            .zip(chunks)
            .map(|(at, chunk)| bounds_in_chunk(chunk.keys.len_max(), at, start, end));
        parts.map(|(from, to)| (to - from) as u64).sum()
    }

    /// The number of records, including deleted keys. It may be too high while chunks are encoded.
    pub(crate) fn len(&self) -> u64 {
        self.chunks.iter().map(|chunk| chunk.keys.len_max() as u64).sum()
    }

    /// The number of keys that exist at the newest revision.
    pub(crate) fn live(&self) -> u64 {
        self.chunks.iter().map(|chunk| chunk.live).sum()
    }

    pub(crate) fn for_each(&mut self, bounds: Bounds<'_>, mut change: impl FnMut(&mut KeyIndex)) {
        let (start, end) = self.cursors(bounds);
        let chunks = self.chunks.get_mut(start.chunk..=end.chunk).unwrap_or_default();
        for (at, chunk) in chunks.iter_mut().enumerate() {
            let (from, to) =
                bounds_in_chunk(chunk.keys.records.len(), at + start.chunk, start, end);
            visits::count(to - from);
            for position in from..to {
                let record = &mut chunk.keys.records[position];
                let was_live = record.is_live();
                self.footprint.track(record, &mut change);
                let (is_live, main) = (record.is_live(), record.newest().revision.main);
                chunk.record_change(was_live, is_live, main);
            }
        }
    }

    /// Calls `keep` on the keys of whole chunks from `start` on, and removes those of which it
    /// leaves nothing. Stops once it has seen `keys` keys, or a key has more versions to remove.
    /// Returns the key to continue from, or `None` at the end.
    pub(crate) fn sweep(
        &mut self,
        start: Option<&[u8]>,
        keys: usize,
        mut keep: impl FnMut(&mut KeyIndex) -> Remainder,
    ) -> Option<Bytes> {
        let first = start.map_or(0, |key| self.chunk_of(key));
        let (mut seen, mut end, mut again) = (0, first, false);
        for chunk in self.chunks.iter_mut().skip(first) {
            seen += chunk.keys.records.len();
            end += 1;
            chunk.keys.records.retain_mut(|record| {
                let remainder = self.footprint.track(record, &mut keep);
                if remainder == Remainder::Nothing {
                    self.footprint.remove(record);
                }
                again |= remainder == Remainder::More;
                remainder != Remainder::Nothing
            });
            if chunk.keys.records.len() < chunk.keys.hints.len() {
                chunk.keys.records.shrink_to_fit();
                chunk.rebuild_hints();
            }
            chunk.live = chunk.keys.records.iter().filter(|record| record.is_live()).count() as u64;
            if seen >= keys || again {
                break;
            }
        }
        let next = self
            .chunks
            .get(end - usize::from(again))
            .map(|chunk| Bytes::copy_from_slice(chunk.keys.records[0].key()));
        self.join(first, end);
        next
    }

    /// Among the chunks `first..end`, removes empty ones and merges small ones into their
    /// predecessors.
    fn join(&mut self, first: usize, end: usize) {
        for at in (first..end).rev() {
            let length = self.chunks[at].keys.records.len();
            let before = at.checked_sub(1).map(|before| self.chunks[before].keys.records.len());
            if length > 0 && before.is_none_or(|before| length + before > MAX / 2) {
                continue;
            }
            let mut chunk = self.chunks.remove(at);
            self.separators.remove(at);
            // The first chunk's separator has no hint.
            if self.separator_hints.len() > 0 {
                self.separator_hints.remove(at.saturating_sub(1));
            }
            if length > 0 {
                let into = &mut self.chunks[at - 1];
                into.keys.records.reserve_exact(length);
                into.keys.records.append(&mut chunk.keys.records);
                into.rebuild_hints();
                into.live += chunk.live;
                into.changed = into.changed.max(chunk.changed);
                into.live_changed = into.live_changed.max(chunk.live_changed);
            }
        }
    }

    /// Makes room for `key` in a full chunk, and returns the key's new position.
    fn split(&mut self, cursor: Cursor, key: &[u8]) -> Cursor {
        let Cursor { chunk: at, record } = cursor;
        if at + 1 == self.chunks.len() && record == MAX {
            // Keys that are inserted in order leave full chunks.
            self.add_chunk(at + 1, key, Vec::new());
            return Cursor { chunk: at + 1, record: 0 };
        }
        let half = MAX / 2;
        let chunk = &mut self.chunks[at];
        let tail = chunk.keys.records.split_off(half);
        chunk.keys.records.shrink_to_fit();
        chunk.rebuild_hints();
        let (changed, live_changed) = (chunk.changed, chunk.live_changed);
        let live = tail.iter().filter(|record| record.is_live()).count() as u64;
        chunk.live -= live;
        let separator: Box<[u8]> = tail[0].key().into();
        self.add_chunk(at + 1, &separator, tail);
        let added = &mut self.chunks[at + 1];
        (added.live, added.changed, added.live_changed) = (live, changed, live_changed);
        if record <= half { cursor } else { Cursor { chunk: at + 1, record: record - half } }
    }

    fn add_chunk(&mut self, at: usize, separator: &[u8], records: Vec<KeyIndex>) {
        self.separators.insert(at, separator.into());
        if at > 0 && !self.separator_hints.insert(at - 1, separator) {
            let hinted = self.separators[1..].iter();
            self.separator_hints = Hints::of(hinted.map(|separator| &**separator));
        }
        let chunk = Chunk { keys: LazyKeys::of(records), live: 0, changed: 0, live_changed: 0 };
        self.chunks.insert(at, chunk);
    }

    fn chunk_of(&self, key: &[u8]) -> usize {
        match self.separator_hints.find(key, |at| &self.separators[at + 1]) {
            Ok(at) => at + 1,
            Err(at) => at,
        }
    }

    /// The position of a key, or where it would be inserted. It is valid until the next insertion.
    pub(crate) fn find(&self, key: &[u8]) -> Result<Cursor, Cursor> {
        let at = self.chunk_of(key);
        let Some(chunk) = self.chunks.get(at) else {
            return Err(Cursor { chunk: 0, record: 0 });
        };
        let cursor = |record| Cursor { chunk: at, record };
        let found = chunk.find(key);
        found.map(cursor).map_err(cursor)
    }

    /// The positions before the first key of a range and after its last.
    fn cursors(&self, (from, to): Bounds<'_>) -> (Cursor, Cursor) {
        let either = |found: Result<Cursor, Cursor>| found.unwrap_or_else(|cursor| cursor);
        let behind = |found: Result<Cursor, Cursor>| match found {
            Ok(cursor) => Cursor { record: cursor.record + 1, ..cursor },
            Err(cursor) => cursor,
        };
        let start = match from {
            Bound::Unbounded => Cursor { chunk: 0, record: 0 },
            Bound::Included(key) => either(self.find(key)),
            Bound::Excluded(key) => behind(self.find(key)),
        };
        let end = match to {
            Bound::Unbounded => {
                let chunk = self.chunks.len().saturating_sub(1);
                Cursor { chunk, record: usize::MAX }
            }
            Bound::Included(key) => behind(self.find(key)),
            Bound::Excluded(key) => either(self.find(key)),
        };
        (start, end.max(start))
    }
}

impl Chunk {
    fn encoded(block: Block, footprint: &Footprint) -> Chunk {
        let Summary { live, leased, changed, .. } = block.summary;
        let keys = LazyKeys::encoded(block, Arc::clone(&footprint.correction));
        // Invariant 6.
        if leased > 0 {
            keys.force();
        }
        Chunk { keys, live, changed, live_changed: changed }
    }

    fn of(records: Vec<KeyIndex>) -> Chunk {
        let live = records.iter().filter(|record| record.is_live()).count() as u64;
        let changed = records.iter().map(|record| record.newest().revision.main).max();
        let changed = changed.unwrap_or(0);
        Chunk { keys: LazyKeys::of(records), live, changed, live_changed: changed }
    }

    fn find(&self, key: &[u8]) -> Result<usize, usize> {
        visits::count(1);
        let keys = self.keys.force();
        keys.hints.find(key, |at| keys.records[at].key())
    }

    fn rebuild_hints(&mut self) {
        self.keys.hints = Hints::of(self.keys.records.iter().map(KeyIndex::key));
    }

    /// Updates the chunk's summary after one key has changed at the revision `main`.
    fn record_change(&mut self, was_live: bool, is_live: bool, main: i64) {
        self.live = self.live + u64::from(is_live) - u64::from(was_live);
        self.changed = self.changed.max(main);
        if was_live != is_live {
            self.live_changed = self.live_changed.max(main);
        }
    }

    /// The records of this chunk, whose number is `at`, that lie between two positions.
    fn part(&self, at: usize, start: Cursor, end: Cursor) -> &[KeyIndex] {
        let (from, to) = bounds_in_chunk(self.keys.records.len(), at, start, end);
        visits::count(to - from);
        &self.keys.records[from..to]
    }
}

/// The start and end of the records of chunk `at` that lie between two positions.
fn bounds_in_chunk(length: usize, at: usize, start: Cursor, end: Cursor) -> (usize, usize) {
    let from = if at == start.chunk { start.record } else { 0 };
    let to = if at == end.chunk { end.record.min(length) } else { length };
    (from, to)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::data::row::{Revision, RowView};
    use crate::index::key_index::VersionId;

    #[derive(Clone, Debug)]
    enum Step {
        Put(Bytes),
        Delete(Bytes, Bytes),
        Sweep(i64, usize),
    }

    fn key() -> impl Strategy<Value = Bytes> {
        "[a-h]{1,2}".prop_map(Bytes::from)
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            12 => key().prop_map(Step::Put),
            2 => (key(), key()).prop_map(|(a, b)| Step::Delete(a.clone().min(b.clone()), a.max(b))),
            1 => (0i64..200, 1usize..20).prop_map(|(revision, keys)| Step::Sweep(revision, keys)),
        ]
    }

    type Histories = BTreeMap<Bytes, Vec<(i64, bool)>>;

    fn count(histories: &Histories, from: &Bytes, to: &Bytes, revision: i64) -> u64 {
        let inside = histories.range(from.clone()..to.clone());
        let is_live_then = |changes: &Vec<(i64, bool)>| {
            changes.iter().rev().find(|(main, _)| *main <= revision).is_some_and(|(_, live)| *live)
        };
        inside.filter(|(_, changes)| is_live_then(changes)).count() as u64
    }

    fn change(keys: &mut MvccIndex<4>, key: &Bytes, main: i64, tombstone: bool) {
        let version_id = VersionId { revision: Revision { main, sub: 0 }, tombstone };
        let row = RowView { key, ..RowView::default() };
        match keys.find(key) {
            Ok(cursor) => drop(keys.change(cursor, |record| record.push(version_id, &row))),
            Err(cursor) => keys.insert(cursor, KeyIndex::new(version_id, &row)),
        }
    }

    /// The whole count of a range, and in how many parts it was taken.
    fn count_in_parts<const MAX: usize>(
        keys: &MvccIndex<MAX>,
        (from, to): Bounds<'_>,
        revision: i64,
    ) -> (u64, u32) {
        match keys.count((from, to), Revision::end_of(revision)) {
            (count, None) => (count, 1),
            (count, Some(next)) => {
                let (rest, parts) = count_in_parts(keys, (Bound::Included(next), to), revision);
                (count + rest, parts + 1)
            }
        }
    }

    fn record(number: u32, main: i64, version: i64) -> KeyIndex {
        let key = format!("key {number:08}");
        let row = RowView { key: key.as_bytes(), create: 1, main, version, value: b"v", lease: 0 };
        KeyIndex::new(VersionId { revision: Revision { main, sub: 0 }, tombstone: false }, &row)
    }

    fn index_of(numbers: impl Iterator<Item = u32>) -> MvccIndex {
        let mut keys: MvccIndex = MvccIndex::new();
        (1..).zip(numbers).for_each(|(main, number)| keys.replay(record(number, main, 1)));
        keys
    }

    #[test]
    fn the_share_of_a_record_in_its_chunk_is_close_to_what_chunks_allocate() {
        let assert_close = |keys: &MvccIndex| {
            let of_chunk = |chunk: &Chunk| {
                let slots = chunk.keys.records.capacity() * size_of::<KeyIndex>();
                (size_of::<Chunk>() + slots + chunk.keys.hints.len() * size_of::<u64>()) as u64
            };
            let allocated: u64 = keys.chunks.iter().map(of_chunk).sum();
            let counted = keys.len() * crate::index::footprint::SLOT_BYTES;
            assert!(counted.abs_diff(allocated) < allocated / 5, "{counted}, {allocated}");
        };
        assert_close(&index_of(0..20_000));
        let mut scattered = index_of((0..20_000).map(|number| number * 7919 % 20_011));
        assert_close(&scattered);
        let is_kept = |record: &KeyIndex| record.key().ends_with(b"0");
        scattered.sweep(None, usize::MAX, |record| match is_kept(record) {
            true => Remainder::Some,
            false => Remainder::Nothing,
        });
        assert_close(&scattered);
    }

    #[test]
    fn a_count_at_an_older_revision_skips_updated_chunks_and_visits_the_others_in_parts() {
        let (mut keys, all) =
            (index_of((0..100_000).step_by(2)), (Bound::Unbounded, Bound::Unbounded));
        let scattered = || (0..100_000).step_by(100);
        scattered().for_each(|number| keys.replay(record(number, 60_000, 2)));
        assert_eq!(count_in_parts(&keys, all, 50_000), (50_000, 1));

        scattered().for_each(|number| keys.replay(record(number + 1, 70_000, 1)));
        let (count, parts) = count_in_parts(&keys, all, 50_000);
        assert!(count == 50_000 && parts > 5, "{count} keys in {parts} parts");
        assert_eq!(count_in_parts(&keys, all, 70_000), (51_000, 1));
    }

    #[test]
    fn encoded_chunks_count_with_what_they_will_take() {
        let keys = index_of(0..1000);
        let (mut file, mut after) = (bytes::BytesMut::new(), Bound::Unbounded);
        while let Some(last) =
            Block::encode(keys.range((after, Bound::Unbounded)), 1000, 128, &mut file)
        {
            after = Bound::Excluded(last);
        }
        let (mut file, mut blocks) = (file.freeze(), Vec::new());
        while !file.is_empty() {
            blocks.push(Block::split(&mut file, 128).expect("it was just encoded"));
        }
        let mut loaded: MvccIndex = MvccIndex::of_blocks(blocks);
        assert_eq!(loaded.footprint(), keys.footprint());
        loaded.replay(record(7, 1001, 2));
        loaded.replay(record(5000, 1002, 1));
        assert_eq!(loaded.decoded().count(), 0);
        loaded.assert_invariants();
    }

    proptest! {
        #[test]
        fn the_index_matches_an_ordered_map(
            steps in vec(step(), 1..150),
            probes in vec((key(), key(), 0i64..150), 4),
        ) {
            let (mut keys, mut histories) = (MvccIndex::<4>::new(), Histories::new());
            let (mut main, mut swept) = (0, 0);
            for step in steps {
                main += 1;
                match step {
                    Step::Put(key) => {
                        change(&mut keys, &key, main, false);
                        histories.entry(key).or_default().push((main, true));
                    }
                    Step::Delete(from, to) => {
                        let bounds = (Bound::Included(&from[..]), Bound::Excluded(&to[..]));
                        let version_id =
                            VersionId { revision: Revision { main, sub: 0 }, tombstone: true };
                        keys.for_each(bounds, |record| {
                            if record.is_live() {
                                record.delete(version_id);
                                let changes =
                                    histories.get_mut(record.key()).expect("the model has it too");
                                changes.push((main, false));
                            }
                        });
                    }
                    Step::Sweep(revision, slice) => {
                        swept = swept.max(revision.min(main));
                        let mut next = None;
                        loop {
                            let mut removed = Vec::new();
                            next = keys.sweep(next.as_deref(), slice, |record| {
                                record.compact(swept, slice - removed.len(), &mut removed)
                            });
                            keys.assert_invariants();
                            if next.is_none() {
                                break;
                            }
                        }
                        let mut left = Vec::new();
                        keys.sweep(None, usize::MAX, |record| {
                            record.compact(swept, usize::MAX, &mut left)
                        });
                        prop_assert_eq!(left, vec![], "the parts are the whole");
                    }
                }
                keys.assert_invariants();
            }
            prop_assert_eq!(keys.live(), count(&histories, &Bytes::new(), &"z".into(), main));
            for (a, b, revision) in probes {
                let (from, to) = (a.clone().min(b.clone()), a.max(b));
                let revision = revision.clamp(swept, main.max(swept));
                let bounds = (Bound::Included(&from[..]), Bound::Excluded(&to[..]));
                let expected = count(&histories, &from, &to, revision);
                prop_assert_eq!(count_in_parts(&keys, bounds, revision).0, expected);
                let live = |record: &&KeyIndex| record.find(Revision::end_of(revision)).is_some();
                prop_assert_eq!(keys.range(bounds).filter(live).count() as u64, expected);
                let changes = keys.range(bounds).map(|record| record.newest().revision.main);
                prop_assert_eq!(keys.last_change(bounds, revision), changes.fold(revision, i64::max));
                let forward: Vec<_> = keys.range(bounds).map(KeyIndex::key).collect();
                let mut backward: Vec<_> = keys.range(bounds).rev().map(KeyIndex::key).collect();
                backward.reverse();
                prop_assert_eq!(forward, backward);
                prop_assert_eq!(keys.get(&from).is_some(), keys.iter().any(|record| record.key() == from));
            }
        }
    }
}
