//! Tells where a row is in the value log, without the table (`docs/adr/039-inline-reads.md`).
//!
//! A search of the table may wait for the disk, so it needs another thread. With the row's pointer
//! in memory, a read is one system call, which can be told not to wait.
//!
//! Rows are appended in the order of their revisions, so a pointer differs little from the one
//! before it. A *block* holds some consecutive pointers as such differences, in about ten bytes
//! each. A commit adds the blocks of its rows, and a search of the table adds the block around the
//! row that it has found. At the limit, the oldest block is evicted, unless it was read since its
//! last turn ("second chance"). That is also how the pointers of compacted rows leave.
//!
//! Invariants:
//! 1. Every pointer is a copy of a committed one. A table's pointers never change, so none becomes
//!    stale. A defragmentation makes another engine with its own cache, and the installation of a
//!    snapshot begins another *generation*.
//! 2. The revisions of two blocks do not overlap.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};

use bytes::{Buf, BufMut};

use super::pointer::{Location, Pointer};
use super::value_log::{Segment, Segments};
use crate::data::row::{Revision, RowKey, put_varint, varint};

/// The most pointers in a block. A lookup decodes half of them on average.
pub(super) const BLOCK_ROWS: usize = 64;

/// What a block takes beside its pointers: its places in a half-full B-tree and in the queue.
const BLOCK_BYTES: u64 = (2 * size_of::<(Revision, Block)>() + size_of::<Revision>()) as u64;

/// The cache may take the index's memory divided by this number: about three rows for each key.
const INDEX_PART: u64 = 4;

/// The limit beside a small index, which is enough for 100,000 rows.
const LIMIT_BYTES_MIN: u64 = 1 << 20;

/// The limit of the cache beside an index of `index_bytes`.
pub(crate) fn limit_beside(index_bytes: u64) -> u64 {
    (index_bytes / INDEX_PART).max(LIMIT_BYTES_MIN)
}

/// What a read needs of a [`Pointer`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct CachedPointer {
    pub(super) revision: Revision,
    pub(super) location: Location,
    pub(super) checksum: u32,
}

impl CachedPointer {
    pub(super) fn of(row_key: &[u8], pointer: &Pointer<'_>) -> CachedPointer {
        let (revision, _) = RowKey::decode(row_key).expect("a pointer's checksum covers its key");
        CachedPointer { revision, location: pointer.location, checksum: pointer.checksum }
    }
}

/// The cached pointers of one engine. All methods may be called from any thread.
#[derive(Default)]
pub(super) struct PointerCache {
    inner: RwLock<Inner>,
    bytes: AtomicU64,
}

#[derive(Default)]
struct Inner {
    /// By their first revisions.
    blocks: BTreeMap<Revision, Block>,
    generation: u64,
    /// The keys of `blocks`, in the order in which the eviction visits them.
    queue: VecDeque<Revision>,
}

/// Consecutive pointers into one segment.
struct Block {
    last: Revision,
    /// Weak, so that the cache keeps no removed file open.
    segment: Weak<Segment>,
    /// The segment's number as a varint. Then, for each pointer, varints of the main revision's
    /// increase, the sub-revision, the gap after the previous row and the length, and the checksum.
    /// The lowest bit of the first is clear if the next two are zero, which are then left out.
    encoded: Box<[u8]>,
    /// Whether it was read since the eviction last visited it.
    is_used: AtomicBool,
}

impl PointerCache {
    /// The pointer of the put at `revision`, and its segment.
    pub(super) fn get(&self, revision: Revision) -> Option<(CachedPointer, Arc<Segment>)> {
        let inner = self.read();
        let (_, block) = inner.blocks.range(..=revision).next_back()?;
        let pointer = block.pointers().find(|pointer| pointer.revision == revision)?;
        // Readers on many cores should not all write to it.
        if !block.is_used.load(Ordering::Relaxed) {
            block.is_used.store(true, Ordering::Relaxed);
        }
        Some((pointer, block.segment.upgrade()?))
    }

    /// The revisions between the blocks before and after `revision`; `None` if a block covers it.
    pub(super) fn gap_at(&self, revision: Revision) -> Option<(Bound<Revision>, Bound<Revision>)> {
        let inner = self.read();
        let before = inner.blocks.range(..=revision).next_back().map(|(_, block)| block.last);
        let after = inner.blocks.range(revision..).next().map(|(first, _)| *first);
        let bound = |end: Option<Revision>| end.map_or(Bound::Unbounded, Bound::Excluded);
        (before < Some(revision)).then(|| (bound(before), bound(after)))
    }

    /// Adds consecutive pointers of the table as it was in `generation`.
    pub(super) fn insert(&self, generation: u64, pointers: &[CachedPointer], segments: &Segments) {
        let follows = |a: &CachedPointer, b: &CachedPointer| {
            a.location.segment == b.location.segment && a.location.end() <= b.location.offset.into()
        };
        for run in pointers.chunk_by(follows).flat_map(|run| run.chunks(BLOCK_ROWS)) {
            let Some(segment) = segments.get(&run[0].location.segment) else { continue };
            let (first, block) = (run[0].revision, Block::of(run, segment));
            let mut inner = self.write();
            // Another reader may have added some of them meanwhile (invariant 2).
            let before = inner.blocks.range(..=block.last).next_back();
            let is_new = before.is_none_or(|(_, before)| before.last < first);
            if is_new && inner.generation == generation {
                self.bytes.fetch_add(block.bytes(), Ordering::Relaxed);
                inner.blocks.insert(first, block);
                inner.queue.push_back(first);
            }
        }
    }

    /// Evicts blocks until the rest takes at most `bytes_max`. Readers get the lock in between.
    pub(super) fn shrink_to(&self, bytes_max: u64) {
        while self.bytes() > bytes_max {
            let Inner { blocks, queue, .. } = &mut *self.write();
            let Some(first) = queue.pop_front() else { return };
            let block = &blocks[&first];
            if block.is_used.swap(false, Ordering::Relaxed) {
                queue.push_back(first);
            } else {
                self.bytes.fetch_sub(block.bytes(), Ordering::Relaxed);
                blocks.remove(&first);
            }
        }
    }

    pub(super) fn generation(&self) -> u64 {
        self.read().generation
    }

    /// Forgets all pointers, because the table was replaced (invariant 1).
    pub(super) fn begin_generation(&self) {
        let mut inner = self.write();
        *inner = Inner { generation: inner.generation + 1, ..Inner::default() };
        self.bytes.store(0, Ordering::Relaxed);
    }

    /// About the memory that it takes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn read(&self) -> RwLockReadGuard<'_, Inner> {
        self.inner.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Inner> {
        self.inner.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Block {
    fn of(pointers: &[CachedPointer], segment: &Arc<Segment>) -> Block {
        let (mut encoded, mut last, mut end) = (Vec::new(), Revision::default(), 0);
        put_varint(&mut encoded, pointers[0].location.segment);
        for &CachedPointer { revision, location, checksum } in pointers {
            let rare = [revision.sub.into(), u64::from(location.offset) - end];
            let (increase, has_rare) = ((revision.main - last.main) as u64, rare != [0, 0]);
            put_varint(&mut encoded, increase << 1 | u64::from(has_rare));
            if has_rare {
                rare.into_iter().for_each(|number| put_varint(&mut encoded, number));
            }
            put_varint(&mut encoded, location.bytes.into());
            encoded.put_u32_le(checksum);
            (last, end) = (revision, location.end());
        }
        let (segment, encoded) = (Arc::downgrade(segment), encoded.as_slice().into());
        Block { last, segment, encoded, is_used: false.into() }
    }

    fn pointers(&self) -> impl Iterator<Item = CachedPointer> {
        let number = |rest: &mut &[u8]| varint(rest).expect("pointer cache: a block is whole");
        let mut rest = &self.encoded[..];
        let (segment, mut main, mut end) = (number(&mut rest), 0, 0);
        std::iter::from_fn(move || {
            let head = rest.has_remaining().then(|| number(&mut rest))?;
            let (sub, gap) = match head & 1 {
                0 => (0, 0),
                _ => (number(&mut rest) as u32, number(&mut rest)),
            };
            let (offset, bytes) = ((end + gap) as u32, number(&mut rest) as u32);
            let (location, checksum) = (Location { segment, offset, bytes }, rest.get_u32_le());
            (main, end) = (main + (head >> 1) as i64, location.end());
            Some(CachedPointer { revision: Revision { main, sub }, location, checksum })
        })
    }

    fn bytes(&self) -> u64 {
        BLOCK_BYTES + self.encoded.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::engine::file::open_storage;
    use crate::engine::value_log::{ValueLog, ValueLogOptions, name_of};

    static SEGMENTS: std::sync::LazyLock<Segments> = std::sync::LazyLock::new(|| {
        let directory = tempfile::tempdir().expect("there is space");
        let folder = open_storage(&directory.path().join("db")).expect("it is new").values;
        (0..2).for_each(|number| drop(folder.create(&name_of(number))));
        ValueLog::open(folder, ValueLogOptions::DEFAULT).expect("it is new").segments()
    });

    #[test]
    fn pointers_are_small_and_those_in_use_outlast_any_number_of_writes() {
        let pointer = |at: u32| CachedPointer {
            revision: Revision { main: at.into(), sub: 0 },
            location: Location { segment: 0, offset: 300 * at, bytes: 300 },
            checksum: at,
        };
        let (cache, pointers) = (PointerCache::default(), Vec::from_iter((1..64_000).map(pointer)));
        cache.insert(0, &pointers[..6_400], &SEGMENTS);
        assert!(cache.bytes() < 10 * 6_400, "{}", cache.bytes());
        for commit in pointers[6_400..].chunks(640) {
            cache.insert(0, commit, &SEGMENTS);
            cache.shrink_to(64_000);
            assert!(cache.bytes() <= 64_000 && cache.get(pointers[3_000].revision).is_some());
            assert!(cache.get(commit[0].revision).is_some());
        }
        assert!(cache.get(pointers[4_000].revision).is_none());
    }

    proptest! {
        #[test]
        fn any_pointers_are_returned_as_they_were_added(
            rows in prop::collection::btree_map(
                (prop_oneof![1i64..40, 1..i64::MAX], 0u32..3),
                (0u64..2, prop_oneof![Just(0u32), 0u32..9000], 1u32..2 << 20, any::<u32>()),
                1..200,
            ),
        ) {
            let mut end = 0;
            let pointer = |((main, sub), (segment, gap, bytes, checksum))| {
                end += gap + bytes;
                let location = Location { segment, offset: end - bytes, bytes };
                CachedPointer { revision: Revision { main, sub }, location, checksum }
            };
            let pointers = Vec::from_iter(rows.into_iter().map(pointer));
            let cache = PointerCache::default();
            cache.insert(0, &pointers, &SEGMENTS);
            for pointer in pointers {
                prop_assert_eq!(cache.get(pointer.revision).map(|found| found.0), Some(pointer));
                let absent = Revision { sub: 3, ..pointer.revision };
                prop_assert!(cache.get(absent).is_none());
            }
        }
    }
}
