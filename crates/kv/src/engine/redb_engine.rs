//! The storage engine on redb (`docs/internals/store-format.md`).
//!
//! All commits are durable, and each page is verified before its first use. Large values are not
//! in those pages, but in the value log.

use std::cell::RefCell;
use std::fmt;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{BufMut, Bytes, BytesMut};
use redb::{
    BackendError, CommitError, CursorError, Database, DatabaseError, Durability, ReadTransaction,
    ReadableDatabase, ReadableTable, StorageBackend, StorageError, TableDefinition, TableError,
    TransactionError, WriteTransaction,
};

use super::checkpoint::Checkpoint;
use super::file::failed_sync;
use super::guard::{Guarded, guarded, verified};
use super::overlay::{Overlay, closed};
use super::page_checksums::{PageChecksums, Purpose, reading_for, unwind_in_snapshot};
use super::pointer::{Pointer, Stored};
use super::pointer_cache::{BLOCK_ROWS, CachedPointer, PointerCache};
use super::table_stats::TableStats;
use super::usage::Usage;
use super::value_log::{Appender, ReadAhead, Segments, StoredRow, ValueLog};
use super::written::FileKind;
use super::{
    Engine, EngineError, FoundRow, Meta, Next, Removed, Snapshot, Table, Transaction, Visit,
    io_error,
};
use crate::auth::{Auth, AuthRow};
use crate::data::command::{Alarm, AlarmKind, MemberAttributes, decode_member, member_body};
use crate::data::deletions::Deletions;
use crate::data::lease::{Lease, LeaseUid};
use crate::data::prefix_quota::Quotas;
use crate::data::row::{ROW_CRC_BYTES, Revision, RowKey, checksum, decode_message, unseal};
use crate::index::key_index::Content;

/// The version of the tables and their contents.
pub(crate) const FORMAT_VERSION: u64 = 4;

/// The size of redb's page cache. It is small, because rows are only appended, so that few pages
/// are hot. Half of it must hold a commit's pages, or redb writes them twice.
const CACHE_BYTES: usize = 6 << 20;

/// The most blocks that one search adds to the pointer cache. It bounds the wasted work if the
/// cache is too small for a list.
const LOADED_BLOCKS_MAX: usize = 16;

/// The rows, by row key. The name is etcd's.
const KEY: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("key");
const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const MEMBERS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("members");
/// The rows of a snapshot or an import, until it is complete.
const STAGED: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("staged");
/// The rows that a staged state has replaced, until they are dropped.
const REPLACED: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("replaced");
/// The raised alarms, by kind and member.
const ALARM: TableDefinition<'_, (u8, u64), ()> = TableDefinition::new("alarm");

const LEASE: TableDefinition<'_, i64, &[u8]> = TableDefinition::new("lease");
const AUTH: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("auth");

// The keys of the table `meta`.
const META_FORMAT: &str = "format";
const META_COMMITS: &str = "commits";
const META_APPLIED: &str = "applied_index";
const META_RECORD: &str = "record";
const META_REVISION: &str = "revision";
const META_KEY_HASH: &str = "key_hash";
const META_LINEAGE: &str = "lineage";
const META_DELETIONS: &str = "deletions";
const META_QUOTAS: &str = "quotas";
const META_SCHEDULED: &str = "scheduled_compact_revision";
const META_FINISHED: &str = "finished_compact_revision";
const META_ROWS: &str = "rows";
const META_ROWS_SUM: &str = "rows_sum";
const META_SEGMENTS: &str = "segments";
const META_CHECKPOINT: &str = "checkpoint";

pub(crate) struct RedbEngine {
    database: Guarded<Database>,
    file: Arc<dyn StorageBackend>,
    state: Arc<FileState>,
    /// Counts the snapshots, each of which holds a clone.
    snapshots: Arc<()>,
    access: Access,
    values: Arc<Values>,
}

/// An engine's view of the value log.
struct Values {
    log: Arc<ValueLog>,
    committed: Mutex<Committed>,
    pointers: Arc<PointerCache>,
}

/// The state of the value log as of the last commit.
#[derive(Default)]
struct Committed {
    /// All segments that a new snapshot may need.
    segments: Segments,
    usage: TableUsage,
    /// The segment that the next transaction continues.
    head: Option<u64>,
}

/// What each table of rows uses of the value log.
#[derive(Clone, Default)]
struct TableUsage {
    rows: Usage,
    /// This is not persisted, since opening the file drops the staged rows.
    staged: Usage,
}

/// What the engine and its backend both know about the file.
struct FileState {
    size: AtomicU64,
    /// Whether all writes are refused. See [`Engine::discard`].
    is_discarded: AtomicBool,
    checksums: PageChecksums,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Write,
    Read,
}

/// The backend that redb gets. It keeps the [`FileState`] up to date, and verifies pages.
struct TrackedBackend {
    backend: Arc<dyn StorageBackend>,
    state: Arc<FileState>,
}

struct RedbSnapshot {
    transaction: Guarded<ReadTransaction>,
    log: Arc<ValueLog>,
    /// Keeps the segments open that the transaction's rows point into.
    segments: Segments,
    read_ahead: RefCell<ReadAhead>,
    pointers: Arc<PointerCache>,
    /// The pointer cache's generation, from before the transaction began.
    generation: u64,
    _counted: Arc<()>,
}

struct RedbTransaction {
    transaction: Guarded<WriteTransaction>,
    values: Arc<Values>,
    /// Writes large rows to the value log.
    appender: Appender,
    usage: TableUsage,
    /// The pointers that the commit adds to the cache; `None` if it replaces the table.
    appended: Option<Vec<CachedPointer>>,
}

/// When the pages of a file are verified.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verify {
    AtOnce,
    OnFirstRead,
}

impl RedbEngine {
    /// Opens the file at a start, or creates the tables in an empty one.
    pub(crate) fn open(
        file: Arc<dyn StorageBackend>,
        log: Arc<ValueLog>,
        verify: Verify,
    ) -> Result<RedbEngine, EngineError> {
        let engine = RedbEngine::open_if(file, log, |database, checksums| {
            if verify == Verify::OnFirstRead && checksums.verifies_first_reads() {
                return Ok(());
            }
            // A misdirected write leaves an older page, which only its parents' checksums reveal. A
            // corrupt two-phase commit is an error, never rolled back.
            database.check_integrity().map(|_| ()).map_err(database_error)
        })?;
        // Otherwise each start would leave a short segment.
        let head = engine.usage().0.into_keys().next_back();
        engine.values.lock().head = head;
        Ok(engine)
    }

    /// Opens a file without verifying all its pages first. That is for a new file, or one that this
    /// process has opened before.
    pub(crate) fn open_unchecked(
        file: Arc<dyn StorageBackend>,
        log: Arc<ValueLog>,
    ) -> Result<RedbEngine, EngineError> {
        RedbEngine::open_if(file, log, |_, _| Ok(()))
    }

    /// Like [`Engine::begin`], but what the transaction adds to the value log counts as `kind`.
    pub(crate) fn begin_as(&self, kind: FileKind) -> Result<Box<dyn Transaction>, EngineError> {
        guarded(|| match self.access {
            Access::Write => {
                let transaction = Guarded::new(begin_write(&self.database)?);
                let (values, committed) = (Arc::clone(&self.values), self.values.lock());
                let appender = Appender::new(Arc::clone(&values.log), committed.head, kind);
                let (usage, appended) = (committed.usage.clone(), Some(Vec::new()));
                let transaction =
                    RedbTransaction { transaction, values, appender, usage, appended };
                Ok(Box::new(transaction) as Box<dyn Transaction>)
            }
            Access::Read => Err(EngineError::Unavailable),
        })
    }

    /// Writes an empty store.
    pub(crate) fn initialise(file: Arc<dyn StorageBackend>) -> Result<(), EngineError> {
        verified(|| {
            let state = FileState::of(file.as_ref())?;
            prepare(&*database(TrackedBackend { backend: file, state })?).map(drop)
        })
    }

    /// Opens the file if it passes `check`, and if the value log has all that its rows point to.
    fn open_if(
        file: Arc<dyn StorageBackend>,
        log: Arc<ValueLog>,
        check: impl FnOnce(&mut Database, &PageChecksums) -> Result<(), EngineError>,
    ) -> Result<RedbEngine, EngineError> {
        verified(|| {
            let (state, snapshots) = (FileState::of(file.as_ref())?, Arc::default());
            let backend = TrackedBackend { backend: Arc::clone(&file), state: Arc::clone(&state) };
            let mut database = database(backend)?;
            let checked = guarded(|| {
                check(&mut database, &state.checksums)?;
                let usage = prepare(&database)?;
                usage
                    .0
                    .iter()
                    .try_for_each(|(number, used)| log.check_length(*number, used.end))?;
                Ok(usage)
            });
            // Closing would commit to a corrupt file, and hide a failed write or sync.
            state.is_discarded.store(checked.is_err(), Ordering::Relaxed);
            let values = Values::new(log, checked?);
            Ok(RedbEngine { database, file, state, snapshots, access: Access::Write, values })
        })
    }

    /// Opens the file behind an [`Overlay`], which needs no space on the disk.
    pub(crate) fn open_read_only(
        file: Arc<dyn StorageBackend>,
        log: Arc<ValueLog>,
    ) -> Result<RedbEngine, EngineError> {
        guarded(|| {
            let (state, snapshots) = (FileState::of(file.as_ref())?, Arc::default());
            let overlay = Arc::new(Overlay::new(Arc::clone(&file)).map_err(io_error)?);
            // A page may still be unverified. The overlay's writes must not change `state`.
            let backend = TrackedBackend { backend: overlay, state: FileState::of(file.as_ref())? };
            Ok(RedbEngine {
                database: database(backend)?,
                file,
                state,
                snapshots,
                access: Access::Read,
                values: Values::new(log, Usage::default()),
            })
        })
    }
}

/// Creates the tables of a new file. In an existing one, checks the format and drops any staged
/// rows, which cannot be resumed. Returns what the file's rows use of the value log.
fn prepare(database: &Database) -> Result<Usage, EngineError> {
    let transaction = begin_write(database)?;
    {
        let mut meta = transaction.open_table(META).map_err(table_error)?;
        match number(&meta, META_FORMAT)? {
            Some(FORMAT_VERSION) => {
                let usage = stored_usage(&meta)?;
                drop(meta);
                if drop_staged(&transaction)? {
                    transaction.commit().map_err(commit_error)?;
                }
                return Ok(usage);
            }
            Some(other) => return Err(EngineError::Format(other)),
            None => {}
        }
        transaction.open_table(KEY).map_err(table_error)?;
        transaction.open_table(MEMBERS).map_err(table_error)?;
        transaction.open_table(ALARM).map_err(table_error)?;
        transaction.open_table(LEASE).map_err(table_error)?;
        transaction.open_table(AUTH).map_err(table_error)?;
        insert(&mut meta, META_FORMAT, &FORMAT_VERSION.to_le_bytes())?;
    }
    transaction.commit().map_err(commit_error)?;
    Ok(Usage::default())
}

fn stored_usage(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
) -> Result<Usage, EngineError> {
    let Some(sealed) = meta.get(META_SEGMENTS).map_err(storage_error)? else {
        return Ok(Usage::default());
    };
    let usage = unsealed(sealed.value()).and_then(Usage::decode);
    usage.ok_or_else(|| EngineError::Meta("the list of segments is corrupt".to_owned()))
}

/// Starts a durable transaction. With quick repair, redb need not rebuild anything after a crash.
fn begin_write(database: &Database) -> Result<WriteTransaction, EngineError> {
    let mut transaction = database.begin_write().map_err(transaction_error)?;
    transaction
        .set_durability(Durability::Immediate)
        .expect("redb: a transaction without savepoints takes any durability");
    transaction.set_quick_repair(true);
    Ok(transaction)
}

impl Values {
    fn new(log: Arc<ValueLog>, rows: Usage) -> Arc<Values> {
        let usage = TableUsage { rows, staged: Usage::default() };
        let committed = Mutex::new(Committed { segments: log.segments(), usage, head: None });
        Arc::new(Values { log, committed, pointers: Arc::default() })
    }

    /// Gives new snapshots the present list of segments. Call it before a commit that adds
    /// segments, and after removing any.
    fn publish_segments(&self) {
        self.lock().segments = self.log.segments();
    }

    fn lock(&self) -> MutexGuard<'_, Committed> {
        self.committed.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl TableUsage {
    fn of(&mut self, table: Table) -> &mut Usage {
        match table {
            Table::Rows => &mut self.rows,
            Table::Staged => &mut self.staged,
        }
    }
}

impl FileState {
    fn of(file: &dyn StorageBackend) -> Result<Arc<FileState>, EngineError> {
        let size = AtomicU64::new(file.len().map_err(io_error)?);
        Ok(Arc::new(FileState {
            size,
            is_discarded: false.into(),
            checksums: PageChecksums::default(),
        }))
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.is_discarded.load(Ordering::Relaxed) { Err(closed()) } else { Ok(()) }
    }
}

fn database(backend: impl StorageBackend) -> Result<Guarded<Database>, EngineError> {
    let mut builder = Database::builder();
    let database = builder.set_cache_size(CACHE_BYTES).create_with_backend(backend);
    Ok(Guarded::new(database.map_err(database_error)?))
}

impl Engine for RedbEngine {
    fn snapshot(&self) -> Result<Box<dyn Snapshot>, EngineError> {
        guarded(|| {
            let generation = self.values.pointers.generation();
            // The lock ties the segments to the transaction's state.
            let committed = self.values.lock();
            let transaction = self.database.begin_read().map_err(transaction_error)?;
            let snapshot = RedbSnapshot {
                transaction: Guarded::new(transaction),
                log: Arc::clone(&self.values.log),
                segments: Arc::clone(&committed.segments),
                read_ahead: RefCell::default(),
                pointers: Arc::clone(&self.values.pointers),
                generation,
                _counted: Arc::clone(&self.snapshots),
            };
            Ok(Box::new(snapshot) as Box<dyn Snapshot>)
        })
    }

    fn locate(&self, revision: Revision) -> Option<StoredRow> {
        let (pointer, segment) = self.values.pointers.get(revision)?;
        let (row_key, target) =
            (RowKey::new(revision, false), (pointer.location, pointer.checksum));
        Some(StoredRow::new(&self.values.log, Some(segment), row_key, target))
    }

    fn pointer_cache_bytes(&self) -> u64 {
        self.values.pointers.bytes()
    }

    fn begin(&self) -> Result<Box<dyn Transaction>, EngineError> {
        self.begin_as(FileKind::ValueLog)
    }

    fn read_only(&self) -> Result<Arc<dyn Engine>, EngineError> {
        let log = Arc::clone(&self.values.log);
        Ok(Arc::new(RedbEngine::open_read_only(Arc::clone(&self.file), log)?))
    }

    fn is_read_only(&self) -> bool {
        self.access == Access::Read
    }

    fn file_bytes(&self) -> u64 {
        self.state.size.load(Ordering::Relaxed)
    }

    fn size(&self) -> u64 {
        self.file_bytes() + self.values.log.bytes() + self.values.log.checkpoints.bytes()
    }

    fn usage(&self) -> Usage {
        self.values.lock().usage.rows.clone()
    }

    fn remove_unused_segments(&self) {
        if self.is_read_only() {
            return;
        }
        let TableUsage { rows, staged } = self.values.lock().usage.clone();
        let is_used = |number| rows.0.contains_key(&number) || staged.0.contains_key(&number);
        self.values.log.retain(is_used);
        self.values.publish_segments();
        self.values.log.close_retired();
    }

    fn has_snapshots(&self) -> bool {
        Arc::strong_count(&self.snapshots) > 1
    }

    fn discard(&self) {
        self.state.is_discarded.store(true, Ordering::Relaxed);
    }
}

impl Snapshot for RedbSnapshot {
    fn find(
        &self,
        revisions: &mut dyn Iterator<Item = Revision>,
    ) -> Result<Vec<FoundRow>, EngineError> {
        self.read(|| {
            let table = self.transaction.open_table(KEY).map_err(table_error)?;
            let mut loaded_blocks = 0;
            let find = |revision| {
                let row_key = RowKey::new(revision, false);
                let row = table.get(row_key.as_bytes()).map_err(storage_error)?;
                let row = row.ok_or(EngineError::Missing(revision))?;
                Ok(match Stored::decode(row_key.as_bytes(), row.value())? {
                    Stored::Row(sealed) => match unseal(row_key.as_bytes(), sealed) {
                        Ok(message) => FoundRow::Message(message.to_vec()),
                        Err(error) => return Err(EngineError::corrupted(revision, error)),
                    },
                    Stored::Pointer(Pointer { location, checksum, row, .. }) => {
                        if loaded_blocks < LOADED_BLOCKS_MAX {
                            loaded_blocks += usize::from(self.cache_around(&table, revision)?);
                        }
                        let segment = self.segments.get(&location.segment).cloned();
                        let stored =
                            StoredRow::new(&self.log, segment, row_key, (location, checksum));
                        FoundRow::Stored(stored, Content::of(&row))
                    }
                })
            };
            revisions.map(find).collect()
        })
    }

    fn follow(
        &self,
        row_key: &[u8],
        pointer: &Pointer<'_>,
        sealed: &mut Vec<u8>,
    ) -> Result<(), EngineError> {
        sealed.resize(pointer.location.bytes as usize, 0);
        let segment = self.segments.get(&pointer.location.segment);
        let ahead = &mut self.read_ahead.borrow_mut();
        self.log.read(segment, row_key, (pointer.location, pointer.checksum), ahead, sealed)
    }

    fn stored_after(
        &self,
        table: Table,
        after: Option<&RowKey>,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError> {
        self.read(|| {
            let table = match self.transaction.open_table(definition(table)) {
                Err(TableError::TableDoesNotExist(_)) if table == Table::Staged => return Ok(()),
                opened => opened.map_err(table_error)?,
            };
            let start = after.map_or(Bound::Unbounded, |key| Bound::Excluded(key.as_bytes()));
            let rows = table.range((start, Bound::Unbounded)).map_err(storage_error)?;
            for row in rows {
                let (row_key, stored) = row.map_err(storage_error)?;
                if visit(row_key.value(), stored.value())? == Next::Stop {
                    break;
                }
            }
            Ok(())
        })
    }

    fn report(&self, error: &EngineError) {
        self.log.checkpoints.remove_if_suspect(error);
    }

    fn commits(&self) -> Result<u64, EngineError> {
        self.read(|| {
            let table = self.transaction.open_table(META).map_err(table_error)?;
            Ok(number(&table, META_COMMITS)?.unwrap_or_default())
        })
    }

    fn meta(&self) -> Result<Option<Meta>, EngineError> {
        self.read(|| {
            let table = self.transaction.open_table(META).map_err(table_error)?;
            let Some(applied) = number(&table, META_APPLIED)? else {
                return Ok(None);
            };
            let required = |name: &str| -> Result<u64, EngineError> {
                let value = number(&table, name)?;
                value.ok_or_else(|| EngineError::Meta(format!("{name} is not noted")))
            };
            let record = table.get(META_RECORD).map_err(storage_error)?;
            let record =
                record.ok_or_else(|| EngineError::Meta("no record is noted".to_owned()))?;
            let lineage = table.get(META_LINEAGE).map_err(storage_error)?;
            let revision = required(META_REVISION)? as i64;
            let deletions = table.get(META_DELETIONS).map_err(storage_error)?;
            let deletions = deletions.and_then(|stored| Deletions::decode(stored.value()));
            let quotas = match table.get(META_QUOTAS).map_err(storage_error)? {
                Some(stored) => unsealed(stored.value())
                    .and_then(|encoded| Quotas::decode(encoded).ok())
                    .ok_or_else(|| EngineError::Meta("the quotas are corrupt".to_owned()))?,
                None => Quotas::default(),
            };
            let commits = required(META_COMMITS)?;
            let stored = table.get(META_CHECKPOINT).map_err(storage_error)?;
            let (checkpoint, row_bytes) = stored
                .and_then(|stored| Checkpoint::decode(unsealed(stored.value())?, commits))
                .unzip();
            let mut meta = Meta {
                commits,
                checkpoint,
                row_bytes: row_bytes.unwrap_or_default(),
                applied,
                record: Bytes::copy_from_slice(record.value()),
                revision,
                deletions: deletions.unwrap_or(Deletions::default().unknown_until(revision)),
                quotas,
                key_hash: number(&table, META_KEY_HASH)?.unwrap_or(0),
                lineage: lineage.map_or(Bytes::new(), |it| Bytes::copy_from_slice(it.value())),
                compact_scheduled: number(&table, META_SCHEDULED)?.map(|number| number as i64),
                compact_finished: number(&table, META_FINISHED)?.map(|number| number as i64),
                stats: TableStats { rows: required(META_ROWS)?, sum: required(META_ROWS_SUM)? },
                members: Vec::new(),
                alarms: Vec::new(),
                leases: Vec::new(),
                auth: self.auth()?,
            };
            let members = self.transaction.open_table(MEMBERS).map_err(table_error)?;
            for row in members.iter().map_err(storage_error)? {
                let (id, bytes) = row.map_err(storage_error)?;
                let member = decode_sealed_member(bytes.value())
                    .filter(|member| member.id == id.value())
                    .ok_or_else(|| {
                        EngineError::Meta(format!("member {:x} is corrupt", id.value()))
                    })?;
                meta.members.push(member);
            }
            let alarms = self.transaction.open_table(ALARM).map_err(table_error)?;
            for row in alarms.iter().map_err(storage_error)? {
                let (key, ()) =
                    row.map(|(key, value)| (key.value(), value.value())).map_err(storage_error)?;
                let kind = AlarmKind::of_stored(key.0)
                    .map_err(|_| EngineError::Meta(format!("alarm {} is unknown", key.0)))?;
                meta.alarms.push(Alarm { kind, member: key.1 });
            }
            let leases = self.transaction.open_table(LEASE).map_err(table_error)?;
            for row in leases.iter().map_err(storage_error)? {
                let (id, bytes) = row.map_err(storage_error)?;
                let lease = decode_sealed_lease(id.value(), bytes.value());
                meta.leases.push(lease.ok_or_else(|| {
                    EngineError::Meta(format!("lease {:x} is corrupt", id.value()))
                })?);
            }
            Ok(Some(meta))
        })
    }
}

impl RedbSnapshot {
    fn read<T>(&self, act: impl FnOnce() -> Result<T, EngineError>) -> Result<T, EngineError> {
        reading_for(Purpose::Snapshot, || guarded(act)).inspect_err(|error| self.report(error))
    }

    /// Caches the pointers on both sides of `revision`, which mostly are in the same page of the
    /// table. Returns false if they are cached already.
    fn cache_around(
        &self,
        table: &impl ReadableTable<&'static [u8], &'static [u8]>,
        revision: Revision,
    ) -> Result<bool, EngineError> {
        let Some(gap) = self.pointers.gap_at(revision) else { return Ok(false) };
        let (middle, mut pointers) = (RowKey::new(revision, false), Vec::with_capacity(BLOCK_ROWS));
        let before = table.range(..middle.as_bytes()).map_err(storage_error)?;
        let after = table.range(middle.as_bytes()..).map_err(storage_error)?;
        for row in before.rev().take(BLOCK_ROWS / 2).chain(after.take(BLOCK_ROWS / 2)) {
            let (row_key, stored) = row.map_err(storage_error)?;
            if let Stored::Pointer(pointer) = Stored::decode(row_key.value(), stored.value())? {
                pointers.push(CachedPointer::of(row_key.value(), &pointer));
            }
        }
        pointers.retain(|pointer| gap.contains(&pointer.revision));
        pointers.sort_unstable_by_key(|pointer| pointer.revision);
        self.pointers.insert(self.generation, &pointers, &self.segments);
        self.pointers.shrink_to(self.log.pointer_cache_bytes_max.load(Ordering::Relaxed));
        Ok(true)
    }

    fn auth(&self) -> Result<Auth, EngineError> {
        let table = self.transaction.open_table(AUTH).map_err(table_error)?;
        let mut rows = Vec::new();
        for row in table.iter().map_err(storage_error)? {
            let (row_key, sealed) = row.map_err(storage_error)?;
            let row = unsealed(sealed.value());
            let row =
                row.ok_or_else(|| EngineError::Meta("a row of users is corrupt".to_owned()))?;
            rows.push((row_key.value().to_vec(), row.to_vec()));
        }
        Auth::of_rows(rows).map_err(|error| EngineError::Meta(format!("a row of users: {error}")))
    }
}

impl Transaction for RedbTransaction {
    fn append(
        &mut self,
        table: Table,
        rows: &mut dyn Iterator<Item = (RowKey, &[u8])>,
    ) -> Result<(), EngineError> {
        guarded(|| {
            let usage = self.usage.of(table);
            let mut appended = self.appended.as_mut().filter(|_| table == Table::Rows);
            let mut table = self.transaction.open_table(definition(table)).map_err(table_error)?;
            let mut cursor =
                table.upper_bound_mut(Bound::<&[u8]>::Unbounded).map_err(storage_error)?;
            let mut buffer = Vec::new();
            for (row_key, mut stored) in rows {
                if let Some(pointer) =
                    separate(&mut self.appender, &self.values.log, &row_key, stored)?
                {
                    pointer.encode_sealed(&row_key, &mut buffer);
                    stored = &buffer;
                    usage.add(pointer.location, stored.len());
                    if let Some(appended) = &mut appended {
                        appended.push(CachedPointer::of(row_key.as_bytes(), &pointer));
                    }
                }
                cursor.insert_before(row_key.as_bytes(), stored).map_err(cursor_error)?;
            }
            cursor.close().map_err(storage_error)
        })
    }

    fn remove(
        &mut self,
        table: Table,
        rows: &[RowKey],
        compacted: Option<i64>,
    ) -> Result<Removed, EngineError> {
        guarded(|| {
            let usage = self.usage.of(table);
            let mut table = self.transaction.open_table(definition(table)).map_err(table_error)?;
            let mut removed = Removed::default();
            for row_key in rows {
                let row = table.remove(row_key.as_bytes()).map_err(storage_error)?;
                let Some(row) = row else {
                    let (revision, _) = RowKey::decode(row_key.as_bytes())
                        .expect("row: a key is what it was made as");
                    if compacted.is_some_and(|compacted| revision.main < compacted) {
                        continue;
                    }
                    return Err(EngineError::Missing(revision));
                };
                let stored = Stored::decode(row_key.as_bytes(), row.value())?;
                let message = stored.sealed_bytes().saturating_sub(ROW_CRC_BYTES);
                removed.bytes += (row_key.as_bytes().len() + message) as u64;
                removed.table_bytes += row_key.as_bytes().len() + row.value().len();
                removed.stats.add_checksum(stored.checksum());
                if let Stored::Pointer(pointer) = stored {
                    usage.remove(pointer.location, row.value().len())?;
                }
            }
            Ok(removed)
        })
    }

    fn drop_staged(&mut self) -> Result<(), EngineError> {
        self.usage.staged = Usage::default();
        guarded(|| drop_staged(&self.transaction).map(|_| ()))
    }

    fn install_staged(&mut self, meta: &Meta) -> Result<(), EngineError> {
        guarded(|| {
            // A state without rows has not created this table yet.
            drop(self.transaction.open_table(STAGED).map_err(table_error)?);
            self.transaction.delete_table(REPLACED).map_err(table_error)?;
            self.transaction.rename_table(KEY, REPLACED).map_err(table_error)?;
            self.transaction.rename_table(STAGED, KEY).map_err(table_error)?;
            self.transaction.delete_table(MEMBERS).map_err(table_error)?;
            self.transaction.delete_table(ALARM).map_err(table_error)?;
            self.transaction.delete_table(LEASE).map_err(table_error)?;
            drop(self.transaction.open_table(MEMBERS).map_err(table_error)?);
            drop(self.transaction.open_table(ALARM).map_err(table_error)?);
            drop(self.transaction.open_table(LEASE).map_err(table_error)?);
            self.transaction.delete_table(AUTH).map_err(table_error)?;
            drop(self.transaction.open_table(AUTH).map_err(table_error)?);
            Ok(())
        })?;
        self.usage.rows = std::mem::take(&mut self.usage.staged);
        self.appended = None;
        self.set_all(meta)
    }

    fn set_member(&mut self, member: &MemberAttributes) -> Result<(), EngineError> {
        guarded(|| {
            let mut table = self.transaction.open_table(MEMBERS).map_err(table_error)?;
            let mut row = BytesMut::new();
            member_body(&mut row, member);
            let crc = crc32c::crc32c(&row);
            row.put_u32_le(crc);
            table.insert(member.id, &row[..]).map_err(storage_error)?;
            Ok(())
        })
    }

    fn remove_member(&mut self, id: u64) -> Result<(), EngineError> {
        guarded(|| {
            let mut table = self.transaction.open_table(MEMBERS).map_err(table_error)?;
            table.remove(id).map_err(storage_error)?;
            Ok(())
        })
    }

    fn set_alarm(&mut self, alarm: Alarm, raised: bool) -> Result<(), EngineError> {
        guarded(|| {
            let mut table = self.transaction.open_table(ALARM).map_err(table_error)?;
            let key = (alarm.kind as u8, alarm.member);
            if raised {
                table.insert(key, ()).map_err(storage_error)?;
            } else {
                table.remove(key).map_err(storage_error)?;
            }
            Ok(())
        })
    }

    fn set_leases(&mut self, leases: &[(i64, Option<Lease>)]) -> Result<(), EngineError> {
        guarded(|| {
            let mut table = self.transaction.open_table(LEASE).map_err(table_error)?;
            for (id, lease) in leases {
                match lease {
                    Some(lease) => {
                        table.insert(*id, &sealed_lease(lease)[..]).map_err(storage_error)?;
                    }
                    None => {
                        table.remove(*id).map_err(storage_error)?;
                    }
                }
            }
            Ok(())
        })
    }

    fn set_auth(&mut self, auth_row: &AuthRow) -> Result<(), EngineError> {
        guarded(|| {
            let mut table = self.transaction.open_table(AUTH).map_err(table_error)?;
            let row_key = auth_row.row_key();
            match auth_row.row() {
                Some(row) => {
                    let mut sealed = BytesMut::from(&row[..]);
                    sealed.put_u32_le(crc32c::crc32c(&row));
                    table.insert(&row_key[..], &sealed[..]).map_err(storage_error)?;
                }
                None => drop(table.remove(&row_key[..]).map_err(storage_error)?),
            }
            Ok(())
        })
    }

    fn set_meta(&mut self, meta: &Meta) -> Result<(), EngineError> {
        guarded(|| {
            let mut table = self.transaction.open_table(META).map_err(table_error)?;
            insert(&mut table, META_COMMITS, &meta.commits.to_le_bytes())?;
            if meta.applied == 0 {
                return Ok(());
            }
            insert(&mut table, META_APPLIED, &meta.applied.to_le_bytes())?;
            insert(&mut table, META_RECORD, &meta.record)?;
            insert(&mut table, META_REVISION, &meta.revision.to_le_bytes())?;
            insert(&mut table, META_KEY_HASH, &meta.key_hash.to_le_bytes())?;
            insert(&mut table, META_LINEAGE, &meta.lineage)?;
            insert(&mut table, META_DELETIONS, &meta.deletions.encode())?;
            let quotas = Some(meta.quotas.encode()).filter(|encoded| !encoded.is_empty());
            insert_or_remove(&mut table, META_QUOTAS, quotas.map(seal))?;
            insert(&mut table, META_ROWS, &meta.stats.rows.to_le_bytes())?;
            insert(&mut table, META_ROWS_SUM, &meta.stats.sum.to_le_bytes())?;
            let checkpoint =
                meta.checkpoint.map(|checkpoint| checkpoint.encode(meta.commits, meta.row_bytes));
            insert_or_remove(&mut table, META_CHECKPOINT, checkpoint.map(seal))?;
            let [scheduled, finished] = [meta.compact_scheduled, meta.compact_finished]
                .map(|revision| revision.map(i64::to_le_bytes));
            insert_or_remove(&mut table, META_SCHEDULED, scheduled)?;
            insert_or_remove(&mut table, META_FINISHED, finished)
        })
    }

    fn commit(self: Box<Self>) -> Result<(), EngineError> {
        let RedbTransaction { transaction, values, mut appender, usage, appended } = *self;
        // The value log is durable before a commit points into it (value log invariant 1).
        appender.sync()?;
        values.publish_segments();
        let is_changed = values.lock().usage.rows != usage.rows;
        verified(|| {
            if is_changed {
                let mut table = transaction.open_table(META).map_err(table_error)?;
                insert(&mut table, META_SEGMENTS, &seal(usage.rows.encode()))?;
            }
            transaction.into_inner().commit().map_err(commit_error)
        })?;
        let Values { log, pointers, .. } = &*values;
        match appended {
            Some(appended) => pointers.insert(pointers.generation(), &appended, &log.segments()),
            None => pointers.begin_generation(),
        }
        pointers.shrink_to(log.pointer_cache_bytes_max.load(Ordering::Relaxed));
        let mut committed = values.lock();
        (committed.usage, committed.head) = (usage, appender.head());
        Ok(())
    }
}

/// Appends a row to the value log if its value is large, and returns the pointer to it. A pointer
/// is returned as it is. `None` means that the row stays in the table.
#[inline]
fn separate<'a>(
    appender: &mut Appender,
    log: &ValueLog,
    row_key: &RowKey,
    stored: &'a [u8],
) -> Result<Option<Pointer<'a>>, EngineError> {
    let value_bytes_min = log.options.value_bytes_min.max(1);
    let sealed = match Stored::decode(row_key.as_bytes(), stored)? {
        Stored::Pointer(pointer) => return Ok(Some(pointer)),
        Stored::Row(sealed) if sealed.len() < value_bytes_min => return Ok(None),
        Stored::Row(sealed) => sealed,
    };
    // A malformed row is reported when it is read.
    let row = decode_message(&sealed[..sealed.len().saturating_sub(ROW_CRC_BYTES)]).ok();
    let Some(row) = row.filter(|row| row.value.len() >= value_bytes_min) else { return Ok(None) };
    Ok(Some(Pointer::to(row, checksum(sealed), appender.append(sealed)?)))
}

fn insert(
    table: &mut redb::Table<'_, &'static str, &'static [u8]>,
    name: &str,
    value: &[u8],
) -> Result<(), EngineError> {
    table.insert(name, value).map_err(storage_error)?;
    Ok(())
}

/// Stores a value, or removes it: an installed state may lack a value that the replaced one had.
fn insert_or_remove(
    table: &mut redb::Table<'_, &'static str, &'static [u8]>,
    name: &str,
    value: Option<impl AsRef<[u8]>>,
) -> Result<(), EngineError> {
    if let Some(value) = value {
        return insert(table, name, value.as_ref());
    }
    table.remove(name).map_err(storage_error)?;
    Ok(())
}

fn definition(table: Table) -> TableDefinition<'static, &'static [u8], &'static [u8]> {
    match table {
        Table::Rows => KEY,
        Table::Staged => STAGED,
    }
}

/// Drops the staged and the replaced rows. Returns whether there were any.
fn drop_staged(transaction: &WriteTransaction) -> Result<bool, EngineError> {
    let staged = transaction.delete_table(STAGED).map_err(table_error)?;
    let replaced = transaction.delete_table(REPLACED).map_err(table_error)?;
    Ok(staged || replaced)
}

fn number(
    table: &impl ReadableTable<&'static str, &'static [u8]>,
    name: &str,
) -> Result<Option<u64>, EngineError> {
    let Some(value) = table.get(name).map_err(storage_error)? else {
        return Ok(None);
    };
    let bytes = <[u8; 8]>::try_from(value.value());
    let bytes = bytes.map_err(|_| EngineError::Meta(format!("{name} is not a number")))?;
    Ok(Some(u64::from_le_bytes(bytes)))
}

fn decode_sealed_member(sealed: &[u8]) -> Option<MemberAttributes> {
    decode_member(unsealed(sealed)?).ok()
}

fn seal(mut row: Vec<u8>) -> Vec<u8> {
    row.put_u32_le(crc32c::crc32c(&row));
    row
}

/// A row of metadata without its checksum, if the checksum matches.
fn unsealed(sealed: &[u8]) -> Option<&[u8]> {
    let (row, crc) = sealed.split_at_checked(sealed.len().checked_sub(4)?)?;
    (crc32c::crc32c(row).to_le_bytes() == *crc).then_some(row)
}

/// The bytes of a lease before its checksum: the index of its grant, its TTL and its remaining
/// seconds.
const LEASE_BODY_BYTES: usize = 24;

fn sealed_lease(lease: &Lease) -> [u8; LEASE_BODY_BYTES + ROW_CRC_BYTES] {
    let mut row = [0; LEASE_BODY_BYTES + ROW_CRC_BYTES];
    row[..8].copy_from_slice(&lease.uid.granted.to_le_bytes());
    row[8..16].copy_from_slice(&lease.ttl.to_le_bytes());
    row[16..24].copy_from_slice(&lease.remaining.to_le_bytes());
    let crc = lease_crc(lease.uid.id, &row[..LEASE_BODY_BYTES]);
    row[LEASE_BODY_BYTES..].copy_from_slice(&crc.to_le_bytes());
    row
}

fn lease_crc(id: i64, body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&id.to_le_bytes()), body)
}

fn decode_sealed_lease(id: i64, sealed: &[u8]) -> Option<Lease> {
    let (body, crc) = sealed.split_at_checked(LEASE_BODY_BYTES)?;
    if lease_crc(id, body).to_le_bytes() != *crc {
        return None;
    }
    let number = |at: usize| body[at..at + 8].try_into().map(u64::from_le_bytes).ok();
    let uid = LeaseUid { id, granted: number(0)? };
    Some(Lease { uid, ttl: number(8)? as i64, remaining: number(16)? as i64 })
}

fn storage_error(error: StorageError) -> EngineError {
    match error {
        StorageError::Io(error) => io_error(error),
        StorageError::Corrupted(what) => EngineError::Corrupted(what),
        StorageError::PreviousIo | StorageError::DatabaseClosed => EngineError::Unavailable,
        other => EngineError::Io(io::Error::other(other).into()),
    }
}

fn cursor_error(error: CursorError) -> EngineError {
    match error {
        CursorError::Storage(error) => storage_error(error),
        other => EngineError::Corrupted(other.to_string()),
    }
}

fn table_error(error: TableError) -> EngineError {
    match error {
        TableError::Storage(error) => storage_error(error),
        other => EngineError::Corrupted(other.to_string()),
    }
}

fn transaction_error(error: TransactionError) -> EngineError {
    match error {
        TransactionError::Storage(error) => storage_error(error),
        other => EngineError::Io(io::Error::other(other.to_string()).into()),
    }
}

fn commit_error(error: CommitError) -> EngineError {
    match error {
        CommitError::Storage(error) => storage_error(error),
        other => EngineError::Io(io::Error::other(other).into()),
    }
}

fn database_error(error: DatabaseError) -> EngineError {
    match error {
        DatabaseError::Storage(error) => storage_error(error),
        other => EngineError::Corrupted(other.to_string()),
    }
}

impl fmt::Debug for TrackedBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.backend.fmt(f)
    }
}

impl StorageBackend for TrackedBackend {
    fn len(&self) -> Result<u64, BackendError> {
        self.backend.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let read = self.backend.read(offset, out).map_err(io::Error::from);
        let verified = read.and_then(|()| self.state.checksums.read(offset, out));
        Ok(verified.map_err(unwind_in_snapshot)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.state.check_writable()?;
        self.backend.set_len(len)?;
        self.state.size.store(len, Ordering::Relaxed);
        self.state.checksums.set_len(len);
        Ok(())
    }

    /// A failed sync leaves the disk's state unknown, so it is never retried, even if the disk was
    /// only full.
    fn sync_data(&self) -> Result<(), BackendError> {
        self.state.check_writable()?;
        self.backend.sync_data().map_err(failed_sync)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.state.check_writable()?;
        self.state.checksums.write(offset, data);
        self.backend.write(offset, data)
    }

    fn close(&self) -> Result<(), BackendError> {
        self.backend.close()
    }
}
