//! The storage engine's interface: snapshots to read from, and transactions to write in.
//!
//! `redb_engine.rs` implements it with a B-tree of rows, and `value_log.rs` holds the rows with
//! large values. A [`Snapshot`] here is a read transaction, not the snapshot that one member sends
//! to another.

pub(crate) mod checkpoint;
mod closer;
pub(crate) mod file;
pub(crate) mod guard;
pub(crate) mod import;
mod merkle_tree;
mod overlay;
mod page_checksums;
pub(crate) mod pointer;
pub(crate) mod pointer_cache;
pub(crate) mod redb_engine;
pub(crate) mod table_stats;
pub(crate) mod usage;
pub(crate) mod value_log;
pub(crate) mod written;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use redb::StorageBackend;

use crate::auth::{Auth, AuthRow};
use crate::data::command::{Alarm, MemberAttributes};
use crate::data::deletions::Deletions;
use crate::data::lease::Lease;
use crate::data::prefix_quota::Quotas;
use crate::data::row::{Revision, RowError, RowKey};
use crate::index::key_index::Content;
use checkpoint::Checkpoint;
use pointer::{Pointer, Stored};
use table_stats::TableStats;
use usage::Usage;
use value_log::{StoredRow, ValueDirectory};

/// Where a store keeps its state.
pub struct Storage {
    /// The keys, the metadata and small values.
    pub file: Box<dyn StorageBackend>,
    /// The value log.
    pub values: Box<dyn ValueDirectory>,
}

impl std::fmt::Debug for Storage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Storage").field("file", &self.file).finish_non_exhaustive()
    }
}

/// The metadata that the engine stores next to the rows, as of one commit.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Meta {
    /// The number of commits. It shows whether a failed commit took effect after all.
    pub(crate) commits: u64,
    /// The last log index whose effects are stored.
    pub(crate) applied: u64,
    /// The member's applied state as of that index.
    pub(crate) record: Bytes,
    /// The store's revision as of that index.
    pub(crate) revision: i64,
    /// Its key hash as of that index.
    pub(crate) key_hash: u64,
    /// What the cluster remembers of its backups.
    pub(crate) lineage: Bytes,
    /// Where keys were deleted.
    pub(crate) deletions: Deletions,
    pub(crate) quotas: Quotas,
    /// The last requested compaction.
    pub(crate) compact_scheduled: Option<i64>,
    /// The last compaction whose rows are all removed.
    pub(crate) compact_finished: Option<i64>,
    /// The number of rows, and the sum over their checksums.
    pub(crate) stats: TableStats,
    /// The checkpoint of the index that the next start loads.
    pub(crate) checkpoint: Option<Checkpoint>,
    /// The size of all rows. It is stored only with a checkpoint.
    pub(crate) row_bytes: u64,
    pub(crate) members: Vec<MemberAttributes>,
    pub(crate) alarms: Vec<Alarm>,
    /// The leases, ordered by ID. The copy that the writer keeps between commits omits them.
    pub(crate) leases: Vec<Lease>,
    /// The users and roles. The writer's copy omits them too.
    pub(crate) auth: Auth,
}

/// An open store on disk, shared by its writer and its readers.
pub(crate) trait Engine: Send + Sync {
    /// The committed state, which later commits do not change.
    fn snapshot(&self) -> Result<Box<dyn Snapshot>, EngineError>;
    /// The put at `revision`, if its pointer into the value log is cached. It reads no file.
    fn locate(&self, revision: Revision) -> Option<StoredRow>;
    /// The memory of the cached pointers.
    fn pointer_cache_bytes(&self) -> u64;
    /// Starts a transaction. At most one exists at a time.
    fn begin(&self) -> Result<Box<dyn Transaction>, EngineError>;
    /// Reopens the file for reading after the disk has filled up.
    fn read_only(&self) -> Result<Arc<dyn Engine>, EngineError>;
    fn is_read_only(&self) -> bool;
    fn file_bytes(&self) -> u64;
    /// The bytes of the file, the value log and the checkpoints.
    fn size(&self) -> u64;
    /// What the committed rows use of the value log.
    fn usage(&self) -> Usage;
    /// Removes the segments of the value log that no row points to. No transaction may be open, on
    /// this engine or another, because its rows are not counted yet.
    fn remove_unused_segments(&self);
    /// Whether any of its snapshots still exists.
    fn has_snapshots(&self) -> bool;
    /// Stops all writes to a file that is corrupt or no longer needed. Closing it would otherwise
    /// commit.
    fn discard(&self);
}

/// Called with the key and the stored bytes of each row.
pub(crate) type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> Result<Next, EngineError> + 'a;

/// Whether a visitor wants another row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Next {
    Go,
    Stop,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Table {
    /// The rows of the present state.
    Rows,
    /// A received state that is not installed yet.
    Staged,
}

/// A row that was looked up by its revision.
pub(crate) enum FoundRow {
    /// The row's message, which has passed its checksum.
    Message(Vec<u8>),
    /// The row is in the value log, and is not read yet. The content lacks the value, but is
    /// enough for filters and sorts.
    Stored(StoredRow, Content),
}

/// A consistent view of the engine. The file keeps its pages for as long as it exists.
pub(crate) trait Snapshot: Send {
    /// Finds the rows of puts by their revisions, without reading the value log.
    fn find(
        &self,
        revisions: &mut dyn Iterator<Item = Revision>,
    ) -> Result<Vec<FoundRow>, EngineError>;
    /// Like [`Snapshot::rows_after`], but visits pointers in place of their rows.
    fn stored_after(
        &self,
        table: Table,
        after: Option<&RowKey>,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError>;
    /// Reads the sealed row that a pointer names, and replaces the buffer's contents with it.
    fn follow(
        &self,
        row_key: &[u8],
        pointer: &Pointer<'_>,
        sealed: &mut Vec<u8>,
    ) -> Result<(), EngineError>;
    /// Visits sealed rows in revision order; all of them if `after` is `None`.
    fn rows_after(
        &self,
        table: Table,
        after: Option<&RowKey>,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError> {
        let mut sealed = Vec::new();
        self.stored_after(table, after, &mut |row_key, stored| match Stored::decode(
            row_key, stored,
        )? {
            Stored::Row(sealed) => visit(row_key, sealed),
            Stored::Pointer(pointer) => {
                self.follow(row_key, &pointer, &mut sealed)?;
                visit(row_key, &sealed)
            }
        })
    }
    /// Makes the next start verify everything, if the error is corruption.
    fn report(&self, error: &EngineError);
    /// The metadata; `None` in a new engine.
    fn meta(&self) -> Result<Option<Meta>, EngineError>;
    /// The number of commits, which is counted even before there is any metadata.
    fn commits(&self) -> Result<u64, EngineError>;
}

/// Writes that become durable together.
pub(crate) trait Transaction: Send {
    /// Appends sealed rows or pointers. They must ascend by revision, also across transactions.
    fn append(
        &mut self,
        table: Table,
        rows: &mut dyn Iterator<Item = (RowKey, &[u8])>,
    ) -> Result<(), EngineError>;
    /// Removes rows. A missing row means corruption, unless it is before the revision `compacted`:
    /// an index from a checkpoint may still name rows that a compaction has removed.
    fn remove(
        &mut self,
        table: Table,
        rows: &[RowKey],
        compacted: Option<i64>,
    ) -> Result<Removed, EngineError>;
    /// Drops the staged rows, and the rows that a staged state has replaced.
    fn drop_staged(&mut self) -> Result<(), EngineError>;
    /// Replaces the rows with the staged ones, and the metadata with `meta`.
    fn install_staged(&mut self, meta: &Meta) -> Result<(), EngineError>;
    fn set_member(&mut self, member: &MemberAttributes) -> Result<(), EngineError>;
    fn remove_member(&mut self, id: u64) -> Result<(), EngineError>;
    fn set_alarm(&mut self, alarm: Alarm, raised: bool) -> Result<(), EngineError>;
    /// Applies the changes in order; `None` removes a lease.
    fn set_leases(&mut self, leases: &[(i64, Option<Lease>)]) -> Result<(), EngineError>;
    fn set_auth(&mut self, auth_row: &AuthRow) -> Result<(), EngineError>;
    /// Stores the metadata that has no method of its own. Before anything is applied, that is only
    /// the number of commits.
    fn set_meta(&mut self, meta: &Meta) -> Result<(), EngineError>;
    /// Stores all metadata, in tables that must be empty.
    fn set_all(&mut self, meta: &Meta) -> Result<(), EngineError> {
        meta.members.iter().try_for_each(|member| self.set_member(member))?;
        meta.alarms.iter().try_for_each(|alarm| self.set_alarm(*alarm, true))?;
        let leases = meta.leases.iter().map(|lease| (lease.uid.id, Some(*lease)));
        self.set_leases(&leases.collect::<Vec<_>>())?;
        meta.auth.rows().try_for_each(|auth_row| self.set_auth(&auth_row))?;
        self.set_meta(meta)
    }
    /// Makes the transaction durable.
    fn commit(self: Box<Self>) -> Result<(), EngineError>;
}

/// The totals of some removed rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Removed {
    /// What the rows counted towards the quota.
    pub(crate) bytes: u64,
    /// What the rows took in the table, where a large one has only its pointer.
    pub(crate) table_bytes: usize,
    pub(crate) stats: TableStats,
}

/// Why the engine failed. The member must stop, except after [`EngineError::NoSpace`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    /// The disk is full. Uncommitted changes are still in memory.
    #[error("the store's disk is full ({0}); free some space")]
    NoSpace(String),
    /// Reading or writing failed.
    #[error(
        "the store's file cannot be read or written ({cause}); check the disk, and the owner of \
         db and values in the data directory",
        cause = .0.to_string()
    )]
    Io(#[source] IoCause),
    /// The engine has not reopened since a failure.
    #[error("the store's file failed before and is not open; see the first failure")]
    Unavailable,
    /// The engine's file is corrupt.
    #[error("the store's file is corrupt ({0}); {REMEDY}")]
    Corrupted(String),
    /// A row is corrupt.
    #[error(
        "the store's row {main}.{sub} is corrupt ({reason}); {REMEDY}",
        main = .revision.main,
        sub = .revision.sub
    )]
    CorruptedRow {
        /// The row.
        revision: Revision,
        /// The problem.
        reason: String,
    },
    /// A required row is missing.
    #[error("the store's row {main}.{sub} is missing; {REMEDY}", main = .0.main, sub = .0.sub)]
    Missing(Revision),
    /// The metadata contradict the rows.
    #[error("the store's metadata contradict its rows ({0}); {REMEDY}")]
    Meta(String),
    /// The index of keys does not fit into [its memory](crate::Options::index_bytes_max).
    #[error(
        "not enough memory: the index of keys needs about {needed} MiB, but this member has only \
         {available} MiB for it; give the member {total} MiB in all, which leaves room to grow, \
         and raise --memory-limit if it is set",
        needed = .needed_bytes.div_ceil(1 << 20),
        available = .available_bytes >> 20,
        total = 3 * .needed_bytes.div_ceil(1 << 20) + BESIDE_INDEX_MIB
    )]
    OutOfMemory {
        /// The memory that the index needs. With a snapshot, this covers the old and the new index.
        needed_bytes: u64,
        /// The memory that it may take.
        available_bytes: u64,
    },
    /// The file's format is unknown.
    #[error(
        "the store's file has format {0}, this build knows {known}; run a build that knows it",
        known = redb_engine::FORMAT_VERSION
    )]
    Format(u64),
}

impl EngineError {
    pub(crate) fn corrupted(revision: Revision, error: RowError) -> EngineError {
        EngineError::CorruptedRow { revision, reason: error.to_string() }
    }

    pub(crate) fn corrupted_at(row_key: &[u8], error: RowError) -> EngineError {
        let revision = RowKey::decode(row_key).map(|(revision, _)| revision);
        EngineError::corrupted(revision.unwrap_or_default(), error)
    }

    /// Whether the file is corrupt, so that replacing it with a peer's snapshot would help.
    #[must_use]
    pub fn is_corruption(&self) -> bool {
        match self {
            EngineError::Corrupted(_)
            | EngineError::CorruptedRow { .. }
            | EngineError::Missing(_)
            | EngineError::Meta(_) => true,
            EngineError::NoSpace(_)
            | EngineError::Io(_)
            | EngineError::Unavailable
            | EngineError::OutOfMemory { .. }
            | EngineError::Format(_) => false,
        }
    }
}

/// The most that a member keeps for its process and its buffers, whatever the size of its index.
const BESIDE_INDEX_MIB: u64 = 128;

pub(crate) fn io_error(error: impl Into<io::Error>) -> EngineError {
    let error = error.into();
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            EngineError::NoSpace(error.to_string())
        }
        // A page has changed, or the file is not redb's.
        io::ErrorKind::InvalidData => EngineError::Corrupted(error.to_string()),
        _ if overlay::is_closed(&error) => EngineError::Unavailable,
        _ => EngineError::Io(error.into()),
    }
}

/// The advice for corruption. It must not suggest copying another member's directory, which would
/// clone that member.
const REMEDY: &str =
    "a member with peers repairs this when it starts, and a single member needs a backup";

/// A shared [`io::Error`], compared by its text.
#[derive(Clone, Debug)]
pub struct IoCause(Arc<io::Error>);

impl From<io::Error> for IoCause {
    fn from(error: io::Error) -> IoCause {
        IoCause(Arc::new(error))
    }
}

/// Makes the [`io::Error`] itself the source of an [`EngineError::Io`].
impl std::ops::Deref for IoCause {
    type Target = io::Error;

    fn deref(&self) -> &io::Error {
        &self.0
    }
}

impl PartialEq for IoCause {
    fn eq(&self, other: &IoCause) -> bool {
        self.0.to_string() == other.0.to_string()
    }
}

impl Eq for IoCause {}

/// Stands in for a failed engine that cannot even be read, until the file is open again.
pub(crate) struct Unavailable;

impl Engine for Unavailable {
    fn snapshot(&self) -> Result<Box<dyn Snapshot>, EngineError> {
        Err(EngineError::Unavailable)
    }

    fn locate(&self, _: Revision) -> Option<StoredRow> {
        None
    }

    fn pointer_cache_bytes(&self) -> u64 {
        0
    }

    fn begin(&self) -> Result<Box<dyn Transaction>, EngineError> {
        Err(EngineError::Unavailable)
    }

    fn read_only(&self) -> Result<Arc<dyn Engine>, EngineError> {
        Err(EngineError::Unavailable)
    }

    fn is_read_only(&self) -> bool {
        false
    }

    fn file_bytes(&self) -> u64 {
        0
    }

    fn size(&self) -> u64 {
        0
    }

    fn usage(&self) -> Usage {
        Usage::default()
    }

    fn remove_unused_segments(&self) {}

    fn has_snapshots(&self) -> bool {
        false
    }

    fn discard(&self) {}
}
