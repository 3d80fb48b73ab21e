//! HashKV, by etcd's formula.
//!
//! The CRC-32C of the table name `key`, then each row's key and message in revision order. Up to
//! the compacted revision, only rows that a compaction at the hashed revision would keep count. A
//! deletion exactly at the compacted revision never counts, because etcd versions differ there.
//!
//! As in etcd, each compaction's hash is remembered, so that members can be compared. It comes
//! from the pointers' checksums, so a compaction reads no large value.
//!
//! Invariants:
//! 1. No row of a compaction is removed before its hash is computed.

use std::collections::VecDeque;
use std::ops::Bound;

use bytes::Bytes;

use super::Store;
use super::effects::Row;
use super::history::History;
use super::lock::StoreLock;
use super::range::ReadError;
use super::version_set::VersionSet;
use crate::data::api::KvError;
use crate::data::row::{ROW_CRC_BYTES, Revision, RowKey, unseal};
use crate::engine::pointer::Stored;
use crate::engine::{EngineError, Next, Snapshot, Table};
use crate::index::key_index::VersionId;

/// The response to HashKV.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HashKv {
    /// The hash.
    pub hash: u32,
    /// The compacted revision, or -1.
    pub compact_revision: i64,
    /// The revision that was hashed.
    pub hash_revision: i64,
    /// The newest revision.
    pub revision: i64,
}

/// The keys visited while the store's lock is held: a fraction of a millisecond of work.
pub(crate) const SLICE_KEYS: usize = 2048;

/// How many hashes of compactions are remembered, as in etcd. It also bounds the compactions that
/// wait for their hash.
const REMEMBERED_MAX: usize = 10;

/// The rows hashed in one step of the engine's writer, so that batches do not wait long.
const SLICE_ROWS: usize = 512;

/// A compaction that is not hashed yet, so that its rows still exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Unhashed {
    pub(crate) revision: i64,
    /// The compacted revision before it.
    pub(crate) before: i64,
}

/// The last compactions, the oldest first: those that wait for their hash, and those that have one.
#[derive(Default)]
pub(crate) struct CompactionHashes {
    unhashed: VecDeque<Unhashed>,
    known: VecDeque<HashKv>,
}

impl CompactionHashes {
    /// Queues a compaction for hashing. If too many wait, the oldest is never hashed.
    pub(crate) fn compacted(&mut self, compaction: Unhashed) {
        // Hashing revision 0 would mean the newest one.
        if compaction.revision <= 0 {
            return;
        }
        self.unhashed.push_back(compaction);
        if self.unhashed.len() > REMEMBERED_MAX {
            self.unhashed.pop_front();
        }
    }

    pub(crate) fn due(&self) -> Option<Unhashed> {
        self.unhashed.front().copied()
    }

    fn unhashed(&self, revision: i64) -> Option<Unhashed> {
        self.unhashed.iter().find(|compaction| compaction.revision == revision).copied()
    }

    fn known(&self, revision: i64) -> Option<HashKv> {
        self.known.iter().find(|hash| hash.hash_revision == revision).copied()
    }

    pub(crate) fn remember(&mut self, hash: HashKv) {
        self.unhashed.retain(|compaction| hash.hash_revision < compaction.revision);
        self.known.push_back(hash);
        if self.known.len() > REMEMBERED_MAX {
            self.known.pop_front();
        }
    }
}

/// The first phase of a hash: a walk over all keys, which finds the rows up to the compacted
/// revision that count.
pub(crate) struct HashWalk {
    answer: HashKv,
    /// Whether `answer` is a remembered hash, so that nothing needs to be computed.
    is_known: bool,
    /// The compaction that is being hashed, if any.
    compaction: Option<Unhashed>,
    /// Where to continue; `None` at the end.
    next: Option<Bound<Bytes>>,
    /// Whether any key so far exists at the hashed revision.
    any: bool,
    /// The rows up to the compacted revision that a compaction at the hashed revision would keep.
    kept: VersionSet,
    /// The rows that the last compaction kept. etcd counts these if a compaction at the hashed
    /// revision would keep nothing.
    kept_last: VersionSet,
}

/// The second phase of a hash, which reads the rows without the store's lock.
pub(crate) struct HashPlan {
    answer: HashKv,
    is_known: bool,
    kept: VersionSet,
    /// The engine's rows, until all are hashed.
    snapshot: Option<Box<dyn Snapshot>>,
    /// The rows in memory, each with its checksum and the bytes that this covers.
    rows: Vec<(RowKey, u32, usize)>,
    /// The hash so far.
    hash: u32,
    /// The last row that was visited.
    last: Option<RowKey>,
    /// Whether large values are read from the value log. Otherwise their pointers' checksums stand
    /// in.
    reads_values: bool,
}

/// Hashes a compaction in slices, before its rows are removed.
pub(crate) struct CompactionHash {
    compaction: Unhashed,
    state: Hashing,
}

enum Hashing {
    Keys(HashWalk),
    Rows(Box<HashPlan>),
}

impl CompactionHash {
    pub(crate) fn begin(store: &Store) -> Option<CompactionHash> {
        let compaction = store.hashes().due()?;
        let state = Hashing::Keys(store.begin_hash_of(compaction));
        Some(CompactionHash { compaction, state })
    }

    /// Does one slice of work, and returns the hash after the last.
    pub(crate) fn step(&mut self, lock: &StoreLock) -> Result<Option<HashKv>, EngineError> {
        match &mut self.state {
            Hashing::Rows(plan) => plan.step(SLICE_ROWS),
            Hashing::Keys(walk) => {
                let store = lock.read();
                if walk.visit_keys(&store, SLICE_KEYS) {
                    let again = store.begin_hash_of(self.compaction);
                    let walk = std::mem::replace(walk, again);
                    self.state = Hashing::Rows(Box::new(store.end_hash(walk)?));
                }
                Ok(None)
            }
        }
    }
}

/// Computes the next due hash at once, for a store without an engine.
pub(crate) fn hash_of_compaction(store: &Store) -> Option<HashKv> {
    let mut walk = store.begin_hash_of(store.hashes().due()?);
    while !walk.visit_keys(store, usize::MAX) {}
    let hash = store.end_hash(walk).and_then(HashPlan::finish);
    Some(hash.expect("memory can be read"))
}

impl HashWalk {
    fn new(answer: HashKv) -> HashWalk {
        // Before any compaction every row counts.
        let next = (answer.compact_revision > 0).then_some(Bound::Unbounded);
        HashWalk {
            answer,
            is_known: false,
            compaction: None,
            next,
            any: false,
            kept: VersionSet::default(),
            kept_last: VersionSet::default(),
        }
    }

    /// Whether the walk is still valid. A compaction or a snapshot may have changed which rows
    /// count.
    pub(crate) fn is_valid_for(&self, store: &Store) -> bool {
        let same = match self.compaction {
            _ if self.is_known => true,
            Some(compaction) => store.hashes().unhashed(compaction.revision) == self.compaction,
            None => self.answer.compact_revision == store.compact_revision(),
        };
        same && self.answer.revision <= store.revision()
    }

    /// Visits `slice` more keys. Returns whether the walk is complete.
    pub(crate) fn visit_keys(&mut self, store: &Store, slice: usize) -> bool {
        let Some(next) = self.next.take() else { return true };
        let HashKv { compact_revision, hash_revision, .. } = self.answer;
        let mut last = None;
        let bounds = (next.as_ref().map(AsRef::as_ref), Bound::Unbounded);
        for record in store.keys().range(bounds).take(slice) {
            let live_at = |at: i64| record.kept(at).filter(|version_id| !version_id.tombstone);
            if let Some(version_id) = live_at(hash_revision) {
                self.any = true;
                if version_id.revision.main <= compact_revision {
                    self.kept.insert(version_id);
                }
            }
            if !self.any
                && let Some(version_id) = live_at(compact_revision)
            {
                self.kept_last.insert(version_id);
            }
            last = Some(record.key());
        }
        self.next = last.map(|key| Bound::Excluded(Bytes::copy_from_slice(key)));
        self.next.is_none()
    }
}

impl Store {
    /// Starts to hash the rows up to `revision`, or up to the newest one for 0.
    pub(crate) fn begin_hash(&self, revision: i64) -> Result<HashWalk, ReadError> {
        if let Some(known) = self.hashes().known(revision) {
            let answer = HashKv { revision: self.revision(), ..known };
            return Ok(HashWalk { is_known: true, next: None, ..HashWalk::new(answer) });
        }
        if let Some(compaction) = self.hashes().unhashed(revision) {
            return Ok(self.begin_hash_of(compaction));
        }
        let compact_revision = self.compact_revision();
        if revision > 0 && revision < compact_revision {
            return Err(ReadError::Kv(KvError::Compacted));
        }
        if revision > self.revision() {
            return Err(ReadError::Kv(KvError::FutureRevision));
        }
        let hash_revision = if revision == 0 { self.revision() } else { revision };
        let answer = HashKv { hash: 0, compact_revision, hash_revision, revision: self.revision() };
        Ok(HashWalk::new(answer))
    }

    fn begin_hash_of(&self, compaction: Unhashed) -> HashWalk {
        let answer = HashKv {
            hash: 0,
            compact_revision: compaction.before,
            hash_revision: compaction.revision,
            revision: self.revision(),
        };
        HashWalk { compaction: Some(compaction), ..HashWalk::new(answer) }
    }

    /// Ends a complete walk: takes a snapshot of the engine, and the checksums of the rows in
    /// memory.
    pub(crate) fn end_hash(&self, walk: HashWalk) -> Result<HashPlan, EngineError> {
        let HashWalk { answer, is_known, compaction, any, kept, kept_last, .. } = walk;
        let hash = crc32c::crc32c(b"key");
        let plan = HashPlan {
            answer,
            is_known,
            kept: VersionSet::default(),
            snapshot: None,
            rows: Vec::new(),
            hash,
            last: None,
            reads_values: compaction.is_none(),
        };
        if is_known {
            return Ok(plan);
        }
        let kept = if any { kept } else { kept_last };
        let (snapshot, rows) = match self.history() {
            History::Memory(contents) => {
                let (rows, mut sealed) = (self.memory_rows(contents), Vec::new());
                (
                    None,
                    rows.iter()
                        .map(|row| summary(row.seal(&mut sealed), Row::Sealed(&sealed)))
                        .collect(),
                )
            }
            History::Engine { queue, .. } => {
                let mut rows = Vec::new();
                let open = std::iter::once(self.open());
                for batch in queue.iter().map(AsRef::as_ref).chain(open) {
                    for at in 0..batch.len() {
                        let (row_key, row) = batch.row(at);
                        if revision_of(&row_key).0.main > answer.hash_revision {
                            break;
                        }
                        rows.push(summary(row_key, row));
                    }
                }
                (Some(self.history().snapshot()?), rows)
            }
        };
        Ok(HashPlan { kept, snapshot, rows, ..plan })
    }
}

impl HashPlan {
    pub(crate) fn finish(mut self) -> Result<HashKv, EngineError> {
        loop {
            if let Some(hash) = self.step(usize::MAX)? {
                return Ok(hash);
            }
        }
    }

    /// Hashes up to `rows_max` rows of the engine. After the last, adds the rows in memory and
    /// returns the hash.
    fn step(&mut self, rows_max: usize) -> Result<Option<HashKv>, EngineError> {
        if self.is_known {
            return Ok(Some(self.answer));
        }
        let mut left = rows_max;
        if let Some(snapshot) = self.snapshot.take() {
            let after = self.last;
            let reads_values = self.reads_values;
            let mut visit = |row_key: &[u8], stored: &[u8]| {
                let (revision, tombstone) = RowKey::decode(row_key)
                    .map_err(|error| EngineError::corrupted(Revision::default(), error))?;
                if revision.main > self.answer.hash_revision {
                    return Ok(Next::Stop);
                }
                let stored = Stored::decode(row_key, stored)?;
                if let Stored::Row(sealed) = stored {
                    unseal(row_key, sealed)
                        .map_err(|error| EngineError::corrupted(revision, error))?;
                }
                if self.advance(RowKey::new(revision, tombstone)) {
                    let bytes = row_key.len() + stored.sealed_bytes() - ROW_CRC_BYTES;
                    self.hash = combine(self.hash, stored.checksum(), bytes);
                }
                left -= 1;
                Ok(if left == 0 { Next::Stop } else { Next::Go })
            };
            match reads_values {
                true => snapshot.rows_after(Table::Rows, after.as_ref(), &mut visit)?,
                false => snapshot.stored_after(Table::Rows, after.as_ref(), &mut visit)?,
            }
            if left == 0 {
                self.snapshot = Some(snapshot);
                return Ok(None);
            }
        }
        for (row_key, checksum, bytes) in std::mem::take(&mut self.rows) {
            if self.advance(row_key) {
                self.hash = combine(self.hash, checksum, bytes);
            }
        }
        Ok(Some(HashKv { hash: self.hash, ..self.answer }))
    }

    /// Moves past a row, and returns whether it is part of the hash.
    fn advance(&mut self, row_key: RowKey) -> bool {
        let (revision, tombstone) = revision_of(&row_key);
        // The engine may already have a batch that still waits in memory.
        if self.last.is_some_and(|last| revision <= revision_of(&last).0) {
            return false;
        }
        self.last = Some(row_key);
        self.counts(revision, tombstone)
    }

    fn counts(&self, revision: Revision, tombstone: bool) -> bool {
        if revision.main > self.answer.hash_revision {
            return false;
        }
        if revision.main > self.answer.compact_revision {
            return true;
        }
        self.kept.contains(VersionId { revision, tombstone })
    }
}

fn summary(row_key: RowKey, row: Row<'_>) -> (RowKey, u32, usize) {
    (row_key, row.checksum(), row_key.as_bytes().len() + row.sealed_bytes() - ROW_CRC_BYTES)
}

/// The CRC of two texts from the CRC of each, and the second one's length. For rows, a
/// CRC over zeros is many times faster than `crc32c_combine`.
fn combine(first: u32, second: u32, second_bytes: usize) -> u32 {
    static ZEROS: [u8; 4096] = [0; 4096];
    let mut shifted = !first;
    for start in (0..second_bytes).step_by(ZEROS.len()) {
        shifted = crc32c::crc32c_append(shifted, &ZEROS[..ZEROS.len().min(second_bytes - start)]);
    }
    !shifted ^ second
}

fn revision_of(row_key: &RowKey) -> (Revision, bool) {
    RowKey::decode(row_key.as_bytes()).expect("row: a key is what it was made as")
}
