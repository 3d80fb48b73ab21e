//! The replicated state: an ordered map from keys to their versions, and some smaller tables.
//!
//! This file defines the state and its single changes. `apply.rs` executes commands, and `range.rs`
//! reads. Changes collect in the *open* batch, which is *closed* after a run of commands and then
//! waits for the engine.
//!
//! Invariants:
//! 1. The revision never falls. A command raises it by at most one, unless it ends several leases
//!    or replays several revisions.
//! 2. `compact_revision <= revision`. No version is removed that a read at or above
//!    `compact_revision` needs, or a deferred response whose pin still counts.
//! 3. Every change is also in the open batch.

pub(crate) mod apply;
mod compare;
mod copies;
mod counts;
mod digest;
pub(crate) mod effects;
pub(crate) mod hash;
pub(crate) mod history;
mod leases;
pub(crate) mod lock;
pub(crate) mod memory;
pub(crate) mod prefetch;
mod quotas;
pub(crate) mod range;
pub(crate) mod rebuild;
mod standby;
pub(crate) mod sweep;
pub(crate) mod value_cache;
mod version_set;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use crate::auth::{AccessControl, Auth, AuthRow};
use crate::data::command::{Alarm, AlarmKind, MemberAttributes, REVISION_MAX};
use crate::data::deferred::Pins;
use crate::data::deletions::Deletions;
use crate::data::interval::Interval;
use crate::data::prefix_quota::Written;
use crate::data::row::{ROW_CRC_BYTES, ROW_KEY_BYTES, Revision, RowView};
use crate::data::standby::SourceReport;
use crate::engine::Meta;
use crate::engine::pointer::Pointer;
use crate::index::bulk::Bulk;
use crate::index::footprint;
use crate::index::key_index::{Content, KeyIndex, VersionId};
use crate::index::mvcc_index::MvccIndex;
use crate::lease::Leases;
use counts::RecentCounts;
use digest::Digest;
use effects::{Batch, MetadataChange};
use hash::{CompactionHashes, Unhashed};
use history::{History, Lookup};
use quotas::QuotaTable;
use value_cache::ValueCache;

/// The revision of an empty store. The first change is revision 2, as in etcd.
const FIRST_REVISION: i64 = 1;

/// The compacted revision before any compaction, as etcd reports it.
const NEVER_COMPACTED: i64 = -1;

/// A member's whole key-value state in memory.
pub(crate) struct Store {
    keys: MvccIndex,
    /// Values from this length on are not kept in the index. A store without an engine keeps all.
    pub(crate) out_of_line_bytes_min: usize,
    /// False if all values are certain to be inline, so that no command needs the engine.
    pub(crate) has_out_of_line: bool,
    pub(crate) cache: Arc<ValueCache>,
    /// The values that commands have taken out of the cache, for [`Store::taken_value_bytes`].
    uncached_bytes: u64,
    /// Counts installed snapshots, which may have other values at the same revision.
    pub(crate) generation: u64,
    /// Rows of the engine that were read for the open batch.
    pub(crate) prefetched: BTreeMap<Revision, Content>,
    /// The newest revision.
    revision: i64,
    /// The oldest revision that can be read.
    compact_revision: i64,
    /// Deferred responses that still read the history.
    pub(crate) pins: Pins,
    /// The size of all rows that are not removed yet, as it counts towards the quota.
    bytes: u64,
    alarms: BTreeSet<Alarm>,
    /// What each member has published about itself, by ID.
    members: BTreeMap<u64, MemberAttributes>,
    leases: Leases,
    auth: Auth,
    quota_table: QuotaTable,
    /// What the cluster remembers of its backups.
    pub(crate) lineage: Bytes,
    /// See [`Export::key_hash`](crate::Export::key_hash).
    pub(crate) key_hash: u64,
    /// Where keys were deleted.
    pub(crate) deletions: Deletions,
    /// Where superseded versions and out-of-line values are.
    history: History,
    /// The changes since the last batch was closed.
    open: Batch,
    /// The revision of the last closed batch, which is the newest one that watchers see.
    last_closed: i64,
    interest: Interest,
    /// The last batches of a store without an engine, kept while there are watchers.
    recent: VecDeque<Arc<Batch>>,
    hashes: CompactionHashes,
    counts: RecentCounts,
    /// What a standby last learnt about its source. It is not persisted.
    pub(crate) source_report: Option<SourceReport>,
}

/// What the store must keep for watchers. Without any, writes skip that work.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Interest {
    /// Whether there is a watch stream.
    pub(crate) events: bool,
    /// Whether a watcher wants previous values.
    pub(crate) prev_kv: bool,
}

/// The most batches that a store without an engine keeps for watchers. That is enough for those
/// that are woken at once. For a watcher that lags further, events are rebuilt from the rows.
const RECENT_BATCHES_MAX: usize = 1024;

/// Once the open batch has this many bytes, a put with `ignore_value` adds only a [copy](copies) to
/// it. Otherwise a small command could fill the memory with repeated values.
const REPEATED_BYTES_MAX: usize = 1 << 20;

/// The progress of the running command: the revision that its next change gets, and its digest.
pub(crate) struct Changes {
    main: i64,
    sub: u32,
    pub(crate) digest: Digest,
}

impl Changes {
    fn next(&mut self) -> Revision {
        let revision = Revision { main: self.main, sub: self.sub };
        self.sub += 1;
        revision
    }

    fn mix_row(&mut self, version_id: VersionId, crc: u32) {
        self.digest.mix(version_id.revision.main as u64);
        self.digest.mix(u64::from(version_id.revision.sub) << 32 | u64::from(crc));
    }
}

/// A put that has passed its checks.
pub(crate) struct Write<'a> {
    pub(crate) key: &'a [u8],
    /// `None` keeps the value.
    pub(crate) value: Option<&'a [u8]>,
    /// `None` keeps the lease.
    pub(crate) lease: Option<i64>,
}

impl Store {
    pub(crate) fn new(history: History) -> Store {
        Store {
            keys: MvccIndex::new(),
            out_of_line_bytes_min: usize::MAX,
            has_out_of_line: false,
            cache: Arc::new(ValueCache::new(0)),
            uncached_bytes: 0,
            generation: 0,
            prefetched: BTreeMap::new(),
            revision: FIRST_REVISION,
            compact_revision: NEVER_COMPACTED,
            pins: Pins::default(),
            bytes: 0,
            alarms: BTreeSet::new(),
            members: BTreeMap::new(),
            leases: Leases::default(),
            auth: Auth::default(),
            quota_table: QuotaTable::default(),
            lineage: Bytes::new(),
            key_hash: 0,
            deletions: Deletions::default(),
            history,
            open: Batch::default(),
            last_closed: FIRST_REVISION,
            interest: Interest::default(),
            recent: VecDeque::new(),
            hashes: CompactionHashes::default(),
            counts: RecentCounts::default(),
            source_report: None,
        }
    }

    pub(crate) fn hashes(&self) -> &CompactionHashes {
        &self.hashes
    }

    pub(crate) fn hashes_mut(&mut self) -> &mut CompactionHashes {
        &mut self.hashes
    }

    pub(crate) fn last_closed(&self) -> i64 {
        self.last_closed
    }

    pub(crate) fn set_interest(&mut self, interest: Interest) {
        self.interest = interest;
        if !interest.events {
            self.recent.clear();
        }
    }

    /// The closed batches that are still in memory, the oldest first.
    pub(crate) fn closed_batches(&self) -> &VecDeque<Arc<Batch>> {
        match &self.history {
            History::Memory(_) => &self.recent,
            History::Engine { queue, .. } => queue,
        }
    }

    /// The closed batch with the changes of `revision`, if it is still in memory.
    pub(crate) fn closed_batch(&self, revision: i64) -> Option<&Batch> {
        let batches = self.closed_batches();
        let batch = batches.get(batches.partition_point(|batch| batch.revision < revision))?;
        (batch.since < revision).then_some(&**batch)
    }

    pub(crate) fn keys(&self) -> &MvccIndex {
        &self.keys
    }

    pub(crate) fn revision(&self) -> i64 {
        self.revision
    }

    pub(crate) fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    pub(crate) fn live(&self) -> u64 {
        self.keys.live()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// About how much memory the index, the leases, the users and the roles take, in bytes. Unlike
    /// caches and buffers, they grow with the data. The superseded values of a store without an
    /// engine do not count.
    pub(crate) fn index_bytes(&self) -> u64 {
        let lease_bytes = self.leases.len() as u64 * footprint::LEASE_BYTES;
        self.keys.footprint() + lease_bytes + self.auth.footprint()
    }

    pub(crate) fn alarms(&self) -> &BTreeSet<Alarm> {
        &self.alarms
    }

    pub(crate) fn members(&self) -> &BTreeMap<u64, MemberAttributes> {
        &self.members
    }

    pub(crate) fn leases(&self) -> &Leases {
        &self.leases
    }

    pub(crate) fn leases_mut(&mut self) -> &mut Leases {
        &mut self.leases
    }

    pub(crate) fn auth(&self) -> &Auth {
        &self.auth
    }

    pub(crate) fn access_control(&self) -> AccessControl<'_> {
        AccessControl { auth: &self.auth, leases: &self.leases }
    }

    pub(crate) fn history(&self) -> &History {
        &self.history
    }

    pub(crate) fn history_mut(&mut self) -> &mut History {
        &mut self.history
    }

    pub(crate) fn open(&self) -> &Batch {
        &self.open
    }

    pub(crate) fn open_mut(&mut self) -> &mut Batch {
        &mut self.open
    }

    pub(crate) fn is_raised(&self, kind: AlarmKind) -> bool {
        self.alarms.iter().any(|alarm| alarm.kind == kind)
    }

    /// Finds the content of a version in memory, or tells that only the engine has it.
    pub(crate) fn lookup(&self, revision: Revision) -> Lookup {
        if let Some(content) = self.prefetched.get(&revision) {
            return Lookup::Here(content.clone());
        }
        if let Some(entry) = self.cache.get(revision) {
            return Lookup::Here(entry.content.clone());
        }
        match self.open.content(revision) {
            Some(content) if self.history.engine().is_some() => Lookup::Here(content),
            _ => self.history.lookup(revision),
        }
    }

    /// Whether only the engine has the version at `revision`. Unlike [`Store::lookup`], it copies
    /// no value.
    pub(crate) fn is_cold(&self, revision: Revision) -> bool {
        self.history.engine().is_some()
            && !self.prefetched.contains_key(&revision)
            && self.cache.get(revision).is_none()
            && !self.is_waiting(revision)
    }

    /// Whether a batch holds the row at `revision` with its value.
    fn is_waiting(&self, revision: Revision) -> bool {
        self.open.whole_row(revision).or_else(|| self.history.waiting_row(revision)).is_some()
    }

    /// Starts a command.
    pub(crate) fn begin(&self) -> Changes {
        Changes { main: self.revision + 1, sub: 0, digest: Digest::new() }
    }

    /// The newest revision, including what the running command has changed so far.
    pub(crate) fn revision_within(&self, changes: &Changes) -> i64 {
        if changes.sub == 0 { self.revision } else { changes.main }
    }

    /// The last change so far, which the next operation of a command sees.
    fn last_change(&self, changes: &Changes) -> Revision {
        match changes.sub.checked_sub(1) {
            Some(sub) => Revision { main: changes.main, sub },
            None => Revision::end_of(self.revision),
        }
    }

    /// Ends a command. All its changes count as one revision.
    pub(crate) fn end(&mut self, changes: &Changes) {
        self.revision = self.revision_within(changes);
    }

    /// Ends a part of a command that counts as a revision of its own.
    pub(crate) fn end_part(&mut self, changes: &mut Changes) {
        self.end(changes);
        (changes.main, changes.sub) = (self.revision + 1, 0);
    }

    /// Writes a key.
    pub(crate) fn put(&mut self, changes: &mut Changes, write: Write<'_>) {
        let source = write.value.is_none().then(|| self.source_of_copy(write.key)).flatten();
        self.put_whole_row(changes, write);
        if let Some(source) = source
            && let History::Engine { copies, .. } = &mut self.history
        {
            copies.insert(self.open.drop_last_value(source));
        }
    }

    /// The row from which the engine can copy the key's value. `None` if the new row keeps the
    /// value, which saves the writer and the watchers a read: either an earlier row holds it in
    /// memory anyway, or it is cached and the open batch is still small.
    #[cold]
    fn source_of_copy(&self, key: &[u8]) -> Option<Revision> {
        let record = self.keys.get(key)?;
        let source = record.newest().revision;
        let is_cached = !record.is_out_of_line() || self.cache.get(source).is_some();
        let is_cheap = is_cached && self.open.bytes() < REPEATED_BYTES_MAX;
        (!self.is_waiting(source) && !is_cheap).then_some(source)
    }

    /// Writes a key's row, with its value, to the open batch. Updates the index, the value cache
    /// and the key's lease, and keeps the superseded version for those who need it.
    fn put_whole_row(&mut self, changes: &mut Changes, write: Write<'_>) {
        let version_id = VersionId { revision: changes.next(), tombstone: false };
        let main = version_id.revision.main;
        let Write { key, value, lease } = write;
        let kept = value.is_none().then(|| self.newest_value(key));
        let value = kept.as_deref().or(value).unwrap_or_default();
        let out_of_line_bytes_min = self.out_of_line_bytes_min;
        self.has_out_of_line |= value.len() >= out_of_line_bytes_min;
        self.key_hash ^= version_id.revision.key_hash();
        let quota_table = &mut self.quota_table;
        let Store { keys, cache, uncached_bytes, open, history, bytes, leases, interest, .. } =
            self;
        let mut add_row = |row: &RowView<'_>, old_bytes: Option<usize>| {
            let (crc, added) = open.push(version_id, row);
            changes.mix_row(version_id, crc);
            quota_table.count(open, changes, key, || Written::put(key, value.len(), old_bytes));
            *bytes += added;
        };
        let cursor = match keys.find(key) {
            Ok(cursor) => cursor,
            Err(cursor) => {
                let lease = lease.unwrap_or_default();
                let row = RowView { key, create: main, main, version: 1, value, lease };
                add_row(&row, None);
                leases.move_key(key, 0, lease);
                let record = KeyIndex::sized(version_id, &row, value.len(), out_of_line_bytes_min);
                keys.insert(cursor, record);
                return;
            }
        };
        let is_before_wanted = interest.prev_kv || history.engine().is_none();
        let (was, before) = keys.change(cursor, |record| {
            let (was, held) = (record.newest(), record.lease());
            let (create, version) =
                if was.tombstone { (main, 1) } else { (record.create(), record.version() + 1) };
            let lease = lease.unwrap_or(held);
            let row = RowView { key, create, main, version, value, lease };
            add_row(&row, (!was.tombstone).then(|| record.value_bytes()));
            if held != lease {
                leases.move_key(key, held, lease);
            }
            let before = match record.is_out_of_line() {
                true => uncache(cache, was.revision, uncached_bytes),
                // Otherwise the new value can reuse the buffer.
                false => (is_before_wanted && !was.tombstone).then(|| record.content()),
            };
            match value.len() < out_of_line_bytes_min {
                true => record.overwrite(version_id, &row),
                false => record.overwrite_out_of_line(version_id, &row),
            }
            (was, before)
        });
        if !was.tombstone {
            self.key_hash ^= was.revision.key_hash();
        }
        // Watchers read a value that was not in memory themselves, on another thread.
        let Some(before) = before else { return };
        history.keep(was.revision, &before);
        if interest.prev_kv && was.revision.main < main {
            open.keep_replaced(was.revision.main, before);
        }
    }

    /// Deletes the keys of an interval, and returns their number. It reads no value.
    pub(crate) fn delete(&mut self, changes: &mut Changes, interval: Interval<'_>) -> i64 {
        let Some(bounds) = interval.bounds() else { return 0 };
        let (mut deleted, mut key_hash) = (0, self.key_hash);
        let (deletions, quota_table) = (&mut self.deletions, &mut self.quota_table);
        let Store { keys, cache, uncached_bytes, open, history, bytes, leases, interest, .. } =
            self;
        keys.for_each(bounds, |record| {
            if !record.is_live() {
                return;
            }
            let was = record.newest();
            let version_id = VersionId { revision: changes.next(), tombstone: true };
            let (was_out_of_line, lease) = (record.is_out_of_line(), record.lease());
            let written = || Written::deletion(record.key(), record.value_bytes());
            quota_table.count(open, changes, record.key(), written);
            let before = record.delete(version_id);
            let before = match was_out_of_line {
                true => uncache(cache, was.revision, uncached_bytes),
                false => Some(before),
            };
            let (crc, added) = open.push(version_id, &record.row());
            changes.mix_row(version_id, crc);
            *bytes += added;
            if lease != 0 {
                leases.detach(record.key(), lease);
            }
            deleted += 1;
            deletions.record(record.key(), version_id.revision.main);
            key_hash ^= was.revision.key_hash();
            let Some(before) = before else { return };
            history.keep(was.revision, &before);
            // A version from the same revision is not a previous value.
            if interest.prev_kv && was.revision.main < version_id.revision.main {
                open.keep_replaced(was.revision.main, before);
            }
        });
        self.key_hash = key_hash;
        deleted
    }

    /// Records a compaction. Reads respect it at once, and its versions are removed later, in
    /// slices.
    pub(crate) fn compact_to(&mut self, revision: i64) {
        assert!(self.compact_revision < revision, "store invariant 2");
        assert!(revision <= self.revision, "store invariant 2");
        self.hashes.compacted(Unhashed { revision, before: self.compact_revision });
        self.compact_revision = revision;
        self.deletions.compact(revision);
        self.quota_table.compact(&mut self.open, revision);
        self.pins.overtake();
        self.open.metadata_changes.push(MetadataChange::Compacted(revision));
    }

    /// Raises the revision without a change of keys, and compacts up to it. No row has the new
    /// revision, so a restart learns it from the compaction.
    pub(crate) fn bump_revision(&mut self, amount: u64, limit: u64) {
        /// A limit that leaves less room than this comes from a wrong clock.
        const ROOM_MIN: u64 = 100_000;
        let room = limit.saturating_sub(self.revision.unsigned_abs());
        let amount = if room >= ROOM_MIN { amount.min(room) } else { amount };

        let revision = self.revision.saturating_add_unsigned(amount).min(REVISION_MAX);
        if self.revision < revision && self.standby_epoch().is_none() {
            self.revision = revision;
            self.deletions = self.deletions.unknown_until(revision);
            self.compact_to(revision);
        }
    }

    /// Removes from memory the versions that a compaction at `revision` does not keep, and appends
    /// their IDs to `removed`. Visits about `keys_max` keys from `start` on, and removes at most
    /// `versions_max` versions. Returns the key to continue from, or `None` at the end.
    pub(crate) fn forget(
        &mut self,
        revision: i64,
        start: Option<&Bytes>,
        keys_max: usize,
        versions_max: usize,
        removed: &mut Vec<VersionId>,
    ) -> Option<Bytes> {
        assert!(revision <= self.compact_revision, "store invariant 2");
        assert!(!self.pins.delay_compaction(), "store invariant 2");
        let Store { keys, history, bytes, .. } = self;
        keys.sweep(start.map(|key| &key[..]), keys_max, |record| {
            let before = removed.len();
            let remainder = record.compact(revision, versions_max - before, removed);
            if let History::Memory(contents) = history {
                for version_id in &removed[before..] {
                    let content = contents.remove(&version_id.revision).unwrap_or_default();
                    *bytes -= row_bytes(*version_id, &content.row(record.key(), *version_id));
                }
            }
            remainder
        })
    }

    /// Queues the open batch for the engine, and returns the bytes that this adds to the queue.
    pub(crate) fn close_batch(&mut self, applied: u64, record: Bytes) -> u64 {
        let pointer_bytes = self.history.engine().map_or(0, |engine| engine.pointer_cache_bytes());
        self.cache.make_room_for_index(self.index_bytes() + pointer_bytes);
        let History::Engine { queue, .. } = &mut self.history else {
            unreachable!("store: only an engine's batches are closed");
        };
        self.prefetched.clear();
        self.open.applied = applied;
        self.open.record = record;
        self.open.key_hash = self.key_hash;
        self.open.deletions = self.deletions.clone();
        self.open.revision = self.revision;
        self.open.since = std::mem::replace(&mut self.last_closed, self.revision);
        // A batch that the writer or a reader holds must not change any more.
        if let Some(back) = queue.back_mut().and_then(Arc::get_mut)
            && back.has_room_for(&self.open)
        {
            let before = back.bytes();
            back.join(&mut self.open);
            return (back.bytes() - before) as u64;
        }
        let next = queue.back().map_or_else(Batch::default, |back| back.empty_of_same_size());
        let batch = std::mem::replace(&mut self.open, next);
        let bytes = batch.bytes() as u64;
        queue.push_back(Arc::new(batch));
        bytes
    }

    /// Ends the open batch of a store without an engine. Only watchers need it afterwards.
    pub(crate) fn close(&mut self) {
        self.open.revision = self.revision;
        self.open.since = std::mem::replace(&mut self.last_closed, self.revision);
        if !self.interest.events || self.open.since == self.revision {
            self.open.clear();
            return;
        }
        self.recent.push_back(Arc::new(std::mem::take(&mut self.open)));
        if self.recent.len() > RECENT_BATCHES_MAX {
            self.recent.pop_front();
        }
    }

    /// Takes the first `batches` off the queue after a commit, which has also removed
    /// `removed_bytes` of rows. Returns them, so that they are freed outside the lock.
    pub(crate) fn release(&mut self, batches: usize, removed_bytes: u64) -> Vec<Arc<Batch>> {
        self.bytes -= removed_bytes;
        match &mut self.history {
            History::Memory(_) => Vec::new(),
            History::Engine { queue, copies, .. } => {
                let released: Vec<_> = queue.drain(..batches).collect();
                copies.release(released.last().map_or(0, |batch| batch.revision));
                released
            }
        }
    }

    /// Raises an alarm. Returns whether it is new.
    pub(crate) fn raise(&mut self, alarm: Alarm) -> bool {
        let new = self.alarms.insert(alarm);
        if new {
            self.open.metadata_changes.push(MetadataChange::Raised(alarm));
        }
        new
    }

    /// Clears an alarm. Returns whether it was raised.
    pub(crate) fn clear(&mut self, alarm: Alarm) -> bool {
        let raised = self.alarms.remove(&alarm);
        if raised {
            self.open.metadata_changes.push(MetadataChange::Cleared(alarm));
        }
        raised
    }

    pub(crate) fn set_member(&mut self, member: MemberAttributes) {
        if self.members.get(&member.id) == Some(&member) {
            return;
        }
        self.open.metadata_changes.push(MetadataChange::Member(member.clone()));
        self.members.insert(member.id, member);
    }

    /// Removes a member's attributes. Returns whether it had published any.
    pub(crate) fn remove_member(&mut self, id: u64) -> bool {
        let known = self.members.remove(&id).is_some();
        if known {
            self.open.metadata_changes.push(MetadataChange::MemberRemoved(id));
        }
        known
    }

    pub(crate) fn set_lineage(&mut self, lineage: Bytes) {
        self.open.metadata_changes.push(MetadataChange::Lineage(lineage.clone()));
        self.lineage = lineage;
    }

    pub(crate) fn change_auth(&mut self, row: AuthRow) {
        self.auth.apply_row(&row);
        self.open.push_auth(row);
    }

    /// Adds a stored row to a store that is being rebuilt. Rows must come in revision order, and
    /// take effect with [`Store::restore_rest`].
    pub(crate) fn restore_row(
        &mut self,
        bulk: &mut Bulk,
        version_id: VersionId,
        row: &RowView<'_>,
    ) {
        self.bytes += row_bytes(version_id, row);
        self.revision = self.revision.max(version_id.revision.main);
        if let History::Memory(contents) = &mut self.history
            && !version_id.tombstone
        {
            contents.insert(version_id.revision, Content::of(row));
        }
        let is_inline = row.value.len() < self.out_of_line_bytes_min;
        self.has_out_of_line |= !is_inline;
        match is_inline {
            true => bulk.add(version_id, row),
            false => bulk.add_out_of_line(version_id, row, row.value.len()),
        }
        self.merge_if_full(bulk);
    }

    /// Like [`Store::restore_row`], but the value stays on the disk.
    pub(crate) fn restore_pointer(
        &mut self,
        bulk: &mut Bulk,
        revision: Revision,
        pointer: &Pointer<'_>,
    ) {
        self.bytes += (ROW_KEY_BYTES + pointer.location.bytes as usize - ROW_CRC_BYTES) as u64;
        self.revision = self.revision.max(revision.main);
        let version_id = VersionId { revision, tombstone: false };
        self.has_out_of_line = true;
        bulk.add_out_of_line(version_id, &pointer.row, pointer.value_bytes as usize);
        self.merge_if_full(bulk);
    }

    fn merge_if_full(&mut self, bulk: &mut Bulk) {
        if bulk.is_full() {
            bulk.merge(&mut self.keys);
        }
    }

    /// Completes a rebuilt store with the last rows and the engine's metadata.
    ///
    /// # Errors
    /// The ID of a key's missing lease.
    pub(crate) fn restore_rest(&mut self, mut bulk: Bulk, meta: &Meta) -> Result<(), i64> {
        bulk.merge(&mut self.keys);
        if let History::Memory(contents) = &mut self.history {
            for record in self.keys.iter() {
                contents.remove(&record.newest().revision);
            }
        }
        if let Some(compacted) = meta.compact_scheduled {
            self.compact_revision = compacted;
            self.revision = self.revision.max(compacted);
        }
        self.last_closed = self.revision;
        self.members.clear();
        self.members.extend(meta.members.iter().map(|member| (member.id, member.clone())));
        self.alarms.clear();
        self.alarms.extend(&meta.alarms);
        self.leases = Leases::restored(&meta.leases);
        for record in self.keys.decoded() {
            let lease = record.lease();
            if lease != 0 && !self.leases.attach(Bytes::copy_from_slice(record.key()), lease) {
                return Err(lease);
            }
        }
        self.auth = meta.auth.clone();
        (self.lineage, self.key_hash) = (meta.lineage.clone(), meta.key_hash);
        self.deletions = meta.deletions.clone();
        self.restore_quotas(&meta.quotas);
        Ok(())
    }
}

/// Takes a superseded version out of the cache, and adds its value's length to `uncached_bytes`.
fn uncache(cache: &ValueCache, revision: Revision, uncached_bytes: &mut u64) -> Option<Content> {
    let content = cache.remove(revision)?.content.clone();
    *uncached_bytes += content.value.len() as u64;
    Some(content)
}

/// The bytes that a row counts towards the quota: those of its key and its message.
pub(crate) fn row_bytes(version_id: VersionId, row: &RowView<'_>) -> u64 {
    (ROW_KEY_BYTES + usize::from(version_id.tombstone) + row.encoded_bytes()) as u64
}
