//! HashKV: a hash over the rows up to a revision, by etcd's formula.
//!
//! It is the CRC-32C of the table's name `key`, followed by every row's key and message in revision
//! order. At or before the compacted revision, only those rows count that a compaction at the
//! hashed revision would keep. A deletion exactly at the compacted revision never counts, because
//! versions of etcd differ in keeping it.
//!
//! As in etcd, the hash at a compaction's revision is computed first and remembered. So members can
//! be compared, however many rows each has removed.
//!
//! Invariants:
//! 1. No row of a compaction is removed before its hash is computed.

use std::collections::VecDeque;
use std::ops::Bound;

use bytes::Bytes;

use super::Store;
use super::history::History;
use super::lock::StoreLock;
use super::memory::MemoryRow;
use super::range::ReadError;
use crate::data::api::KvError;
use crate::data::row::{Revision, RowKey, unseal};
use crate::engine::{EngineError, Next, Snapshot, Table};

/// The response to HashKV.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HashKv {
    /// The hash.
    pub hash: u32,
    /// The compacted revision that the hash starts from; -1 before any compaction.
    pub compact_revision: i64,
    /// The revision that was hashed.
    pub hash_revision: i64,
    /// The newest revision.
    pub revision: i64,
}

/// How many keys are visited while the lock is held: a fraction of a millisecond.
pub(crate) const SLICE_KEYS: usize = 2048;

/// How many hashes of compacted revisions are remembered; etcd's number.
const REMEMBERED_MAX: usize = 10;

/// How many rows are hashed in one call: about a millisecond of work.
const SLICE_ROWS: usize = 512;

/// A compaction that is not hashed yet, so its rows still exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Unhashed {
    pub(crate) revision: i64,
    /// The compacted revision before it.
    pub(crate) before: i64,
}

#[derive(Default)]
pub(crate) struct CompactionHashes {
    /// The oldest first.
    unhashed: VecDeque<Unhashed>,
    known: VecDeque<HashKv>,
}

impl CompactionHashes {
    /// If very many compactions are waiting, the oldest is never hashed.
    pub(crate) fn compacted(&mut self, compaction: Unhashed) {
        // This removes nothing, and a request for the hash at 0 means the newest revision.
        if compaction.revision <= 0 {
            return;
        }
        self.unhashed.push_back(compaction);
        if REMEMBERED_MAX < self.unhashed.len() {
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
        if REMEMBERED_MAX < self.known.len() {
            self.known.pop_front();
        }
    }
}

/// A walk over all keys that finds the rows at or before the compacted revision that count.
pub(crate) struct HashWalk {
    answer: HashKv,
    /// Whether the hash was remembered.
    is_known: bool,
    compaction: Option<Unhashed>,
    /// Where to continue; `None` at the end.
    next: Option<Bound<Bytes>>,
    /// Whether any key exists at the hashed revision.
    any: bool,
    kept: Vec<Revision>,
    /// The rows that the last compaction has kept. If a compaction at the hashed revision would
    /// keep nothing, etcd counts these.
    kept_last: Vec<Revision>,
}

/// A hash whose rows have been determined.
pub(crate) struct HashPlan {
    answer: HashKv,
    is_known: bool,
    /// The rows at or before the compacted revision that count, ascending.
    kept: Vec<Revision>,
    snapshot: Option<Box<dyn Snapshot>>,
    /// The rows after those, ascending: key and message.
    rows: Vec<(RowKey, Vec<u8>)>,
    /// The hash so far, and the last row in it.
    hash: u32,
    last: Option<RowKey>,
}

/// Hashes a compacted revision in slices, before its rows are removed.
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

    /// Does one slice. Returns the hash at the end.
    pub(crate) fn step(&mut self, lock: &StoreLock) -> Result<Option<HashKv>, EngineError> {
        match &mut self.state {
            Hashing::Rows(plan) => plan.step(SLICE_ROWS),
            Hashing::Keys(walk) => {
                let store = lock.read();
                if walk.go_on(&store, SLICE_KEYS) {
                    let again = store.begin_hash_of(self.compaction);
                    let walk = std::mem::replace(walk, again);
                    self.state = Hashing::Rows(Box::new(store.end_hash(walk)?));
                }
                Ok(None)
            }
        }
    }
}

/// The next hash of a compacted revision, for a store without an engine.
pub(crate) fn hash_of_compaction(store: &Store) -> Option<HashKv> {
    let mut walk = store.begin_hash_of(store.hashes().due()?);
    while !walk.go_on(store, usize::MAX) {}
    let hash = store.end_hash(walk).and_then(HashPlan::finish);
    Some(hash.expect("memory can be read"))
}

impl HashWalk {
    fn new(answer: HashKv) -> HashWalk {
        // Before any compaction every row counts.
        let next = (0 < answer.compact_revision).then_some(Bound::Unbounded);
        let (kept, kept_last) = Default::default();
        HashWalk { answer, is_known: false, compaction: None, next, any: false, kept, kept_last }
    }

    /// Whether the walk is still valid for the present store.
    pub(crate) fn is_of(&self, store: &Store) -> bool {
        let same = match self.compaction {
            _ if self.is_known => true,
            Some(compaction) => store.hashes().unhashed(compaction.revision) == self.compaction,
            None => self.answer.compact_revision == store.compact_revision(),
        };
        same && self.answer.revision <= store.revision()
    }

    /// Visits this many more keys. Returns whether these were the last.
    pub(crate) fn go_on(&mut self, store: &Store, slice: usize) -> bool {
        let Some(next) = self.next.take() else { return true };
        let HashKv { compact_revision, hash_revision, .. } = self.answer;
        let mut last = None;
        let bounds = (next.as_ref().map(AsRef::as_ref), Bound::Unbounded);
        for record in store.keys().range(bounds).take(slice) {
            let live_at = |at: i64| record.kept(at).filter(|version_id| !version_id.tombstone);
            if let Some(version_id) = live_at(hash_revision) {
                self.any = true;
                let compacted = version_id.revision.main <= compact_revision;
                self.kept.extend(compacted.then_some(version_id.revision));
            }
            if !self.any {
                self.kept_last
                    .extend(live_at(compact_revision).map(|version_id| version_id.revision));
            }
            last = Some(record.key());
        }
        self.next = last.map(|key| Bound::Excluded(Bytes::copy_from_slice(key)));
        self.next.is_none()
    }
}

impl Store {
    pub(crate) fn begin_hash(&self, revision: i64) -> Result<HashWalk, ReadError> {
        if let Some(known) = self.hashes().known(revision) {
            let answer = HashKv { revision: self.revision(), ..known };
            return Ok(HashWalk { is_known: true, next: None, ..HashWalk::new(answer) });
        }
        if let Some(compaction) = self.hashes().unhashed(revision) {
            return Ok(self.begin_hash_of(compaction));
        }
        let compact_revision = self.compact_revision();
        if 0 < revision && revision < compact_revision {
            return Err(ReadError::Kv(KvError::Compacted));
        }
        if self.revision() < revision {
            return Err(ReadError::Kv(KvError::FutureRevision));
        }
        let hash_revision = if revision == 0 { self.revision() } else { revision };
        let answer = HashKv { hash: 0, compact_revision, hash_revision, revision: self.revision() };
        Ok(HashWalk::new(answer))
    }

    /// Starts to hash a compacted revision whose rows all exist.
    fn begin_hash_of(&self, compaction: Unhashed) -> HashWalk {
        let answer = HashKv {
            hash: 0,
            compact_revision: compaction.before,
            hash_revision: compaction.revision,
            revision: self.revision(),
        };
        HashWalk { compaction: Some(compaction), ..HashWalk::new(answer) }
    }

    pub(crate) fn end_hash(&self, walk: HashWalk) -> Result<HashPlan, EngineError> {
        let HashWalk { answer, is_known, any, kept, kept_last, .. } = walk;
        let hash = crc32c::crc32c(b"key");
        let plan = HashPlan {
            answer,
            is_known,
            kept: Vec::new(),
            snapshot: None,
            rows: Vec::new(),
            hash,
            last: None,
        };
        if is_known {
            return Ok(plan);
        }
        let mut kept = if any { kept } else { kept_last };
        kept.sort_unstable();
        let (snapshot, rows) = match self.history() {
            History::Memory(contents) => {
                let sealed = self.memory_rows(contents).into_iter().map(|row| {
                    let MemoryRow { version_id, key, content } = row;
                    let mut message = Vec::new();
                    content.row(&key, version_id).encode(&mut message);
                    (RowKey::new(version_id.revision, version_id.tombstone), message)
                });
                (None, sealed.collect())
            }
            History::Engine { queue, .. } => {
                let mut rows = Vec::new();
                let open = std::iter::once(self.open());
                for batch in queue.iter().map(AsRef::as_ref).chain(open) {
                    for at in 0..batch.len() {
                        let (row_key, sealed) = batch.row(at);
                        if answer.hash_revision < revision_of(&row_key).0.main {
                            break;
                        }
                        let message = unseal(row_key.as_bytes(), sealed);
                        rows.push((row_key, message.expect("effects: rows are sealed").to_vec()));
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

    /// Returns the hash once the engine's rows and those in memory are all hashed.
    fn step(&mut self, rows_max: usize) -> Result<Option<HashKv>, EngineError> {
        if self.is_known {
            return Ok(Some(self.answer));
        }
        let mut left = rows_max;
        if let Some(snapshot) = self.snapshot.take() {
            let after = self.last;
            snapshot.rows_after(Table::Rows, after.as_ref(), &mut |row_key, sealed| {
                let (revision, tombstone) = RowKey::decode(row_key)
                    .map_err(|error| EngineError::corrupted(Revision::default(), error))?;
                if self.answer.hash_revision < revision.main {
                    return Ok(Next::Stop);
                }
                let message = unseal(row_key, sealed)
                    .map_err(|error| EngineError::corrupted(revision, error))?;
                self.visit(RowKey::new(revision, tombstone), message);
                left -= 1;
                Ok(if left == 0 { Next::Stop } else { Next::Go })
            })?;
            if left == 0 {
                self.snapshot = Some(snapshot);
                return Ok(None);
            }
        }
        for (row_key, message) in std::mem::take(&mut self.rows) {
            self.visit(row_key, &message);
        }
        Ok(Some(HashKv { hash: self.hash, ..self.answer }))
    }

    fn visit(&mut self, row_key: RowKey, message: &[u8]) {
        let (revision, tombstone) = revision_of(&row_key);
        // The engine may already have a batch that still waits in memory.
        if self.last.is_some_and(|last| revision <= revision_of(&last).0) {
            return;
        }
        self.last = Some(row_key);
        if self.counts(revision, tombstone) {
            self.hash = crc32c::crc32c_append(self.hash, row_key.as_bytes());
            self.hash = crc32c::crc32c_append(self.hash, message);
        }
    }

    fn counts(&self, revision: Revision, tombstone: bool) -> bool {
        if self.answer.hash_revision < revision.main {
            return false;
        }
        if self.answer.compact_revision < revision.main {
            return true;
        }
        !tombstone && self.kept.binary_search(&revision).is_ok()
    }
}

fn revision_of(row_key: &RowKey) -> (Revision, bool) {
    RowKey::decode(row_key.as_bytes()).expect("row: a key is what it was made as")
}
