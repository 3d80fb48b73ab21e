//! The interface of the storage engine: snapshots to read from, and transactions to write in.

pub(crate) mod file;
pub(crate) mod guard;
pub(crate) mod import;
mod overlay;
mod page_checksums;
pub(crate) mod redb_engine;
pub(crate) mod table_stats;

use std::sync::Arc;

use bytes::Bytes;

use crate::auth::{Auth, AuthRow};
use crate::data::command::{Alarm, MemberAttributes};
use crate::data::lease::Lease;
use crate::data::row::{Revision, RowError, RowKey};
use table_stats::TableStats;

/// The metadata that the engine stores next to the rows, as of the last commit.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Meta {
    /// The number of commits. It tells whether a commit that failed took effect after all.
    pub(crate) commits: u64,
    /// The last log index whose effects are stored.
    pub(crate) applied: u64,
    /// The node's record as of that index.
    pub(crate) record: Bytes,
    /// The store's revision as of that index.
    pub(crate) revision: i64,
    /// The last requested compaction.
    pub(crate) compact_scheduled: Option<i64>,
    /// The last compaction whose rows are all removed.
    pub(crate) compact_finished: Option<i64>,
    pub(crate) stats: TableStats,
    pub(crate) members: Vec<MemberAttributes>,
    pub(crate) alarms: Vec<Alarm>,
    /// Ordered by ID. The copy that the writer keeps between commits omits them.
    pub(crate) leases: Vec<Lease>,
    /// Users and roles. The writer's copy does not include them, either.
    pub(crate) auth: Auth,
}

pub(crate) trait Engine: Send + Sync {
    /// The present state, which later commits do not change.
    fn snapshot(&self) -> Result<Box<dyn Snapshot>, EngineError>;
    /// Starts a transaction. There is at most one at a time.
    fn begin(&self) -> Result<Box<dyn Transaction>, EngineError>;
    /// Opens the same file for reading only, after this engine failed because the disk is full.
    fn read_only(&self) -> Result<Arc<dyn Engine>, EngineError>;
    /// Whether [`Engine::read_only`] has opened it.
    fn is_read_only(&self) -> bool;
    /// The bytes that the engine occupies on disk.
    fn size(&self) -> u64;
    /// Whether any of its snapshots still exists.
    fn has_snapshots(&self) -> bool;
    /// Stops all writes to a file that is no longer needed. Otherwise closing it would commit.
    fn discard(&self);
}

/// Called with the key and the sealed value of each row.
pub(crate) type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> Result<Next, EngineError> + 'a;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Next {
    Go,
    Stop,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Table {
    Rows,
    /// The rows of another member's state, which is not installed yet.
    Staged,
}

pub(crate) trait Snapshot: Send {
    /// One row's sealed value.
    fn row(&self, row_key: &RowKey) -> Result<Option<Bytes>, EngineError>;
    /// Visits the rows after the given one, or all rows, in revision order, until the visitor
    /// stops.
    fn rows_after(
        &self,
        table: Table,
        after: Option<&RowKey>,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError>;
    /// `None` in a new engine.
    fn meta(&self) -> Result<Option<Meta>, EngineError>;
    /// The number of commits, which an engine counts before it has any metadata.
    fn commits(&self) -> Result<u64, EngineError>;
}

/// Writes that become durable together.
pub(crate) trait Transaction: Send {
    /// Appends rows. They must come in revision order, also from one transaction to the next.
    fn append(
        &mut self,
        table: Table,
        rows: &mut dyn Iterator<Item = (RowKey, &[u8])>,
    ) -> Result<(), EngineError>;
    /// Removes rows and returns their size and checksum. A missing row means corruption.
    fn remove(&mut self, table: Table, rows: &[RowKey]) -> Result<Removed, EngineError>;
    /// Drops the staged rows, and the rows that a staged state has replaced.
    fn drop_staged(&mut self) -> Result<(), EngineError>;
    /// Replaces the rows with the staged ones, and the metadata with `meta`.
    fn put_staged_in_force(&mut self, meta: &Meta) -> Result<(), EngineError>;
    fn set_member(&mut self, member: &MemberAttributes) -> Result<(), EngineError>;
    fn remove_member(&mut self, id: u64) -> Result<(), EngineError>;
    fn set_alarm(&mut self, alarm: Alarm, raised: bool) -> Result<(), EngineError>;
    /// Stores leases, or removes those that have ended, in this order.
    fn set_leases(&mut self, leases: &[(i64, Option<Lease>)]) -> Result<(), EngineError>;
    fn set_auth(&mut self, auth_row: &AuthRow) -> Result<(), EngineError>;
    /// Stores the metadata that has no method of its own. Before anything is applied, that is only
    /// the number of commits.
    fn set_meta(&mut self, meta: &Meta) -> Result<(), EngineError>;
    /// Stores all metadata, in tables that are empty.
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

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Removed {
    pub(crate) bytes: u64,
    pub(crate) stats: TableStats,
}

/// Why the engine failed. Clients never receive these errors, because the member must stop. The
/// exception is [`EngineError::NoSpace`], after which the engine can be opened again.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum EngineError {
    /// The disk is full. What was not committed is still in memory.
    NoSpace(String),
    /// Reading or writing failed.
    Io(String),
    /// The engine failed earlier and is not open again yet.
    Unavailable,
    /// The engine's file is corrupt.
    Corrupted(String),
    /// A row is corrupt.
    CorruptedRow {
        /// The row.
        revision: Revision,
        /// What is wrong with it.
        reason: String,
    },
    /// A required row is missing.
    Missing(Revision),
    /// The metadata contradict the rows.
    Meta(String),
    /// The file was written in a format that this build does not know.
    Format(u64),
}

impl EngineError {
    pub(crate) fn corrupted(revision: Revision, error: RowError) -> EngineError {
        EngineError::CorruptedRow { revision, reason: error.to_string() }
    }

    /// Whether the file is corrupt: it can be read, but is not what was written. A member that has
    /// peers can set the file aside, open a new one and install a snapshot. After any other error
    /// that would not help: the disk fails or is full, or a newer build has written the file.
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
            | EngineError::Format(_) => false,
        }
    }
}

/// Never a copy of another member's directory, which would make this member its clone.
const REMEDY: &str =
    "a member with peers repairs this when it starts, and a single member needs a backup";

impl std::fmt::Display for EngineError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            EngineError::NoSpace(error) => {
                write!(f, "the store's disk is full ({error}); free some space")
            }
            EngineError::Io(error) => {
                write!(
                    f,
                    "the store's file cannot be read or written ({error}); check the disk, and the \
                     owner of the file db in the data directory"
                )
            }
            EngineError::Unavailable => {
                write!(f, "the store's file failed before and is not open; see the first failure")
            }
            EngineError::Corrupted(error) => {
                write!(f, "the store's file is corrupt ({error}); {REMEDY}")
            }
            EngineError::CorruptedRow { revision: Revision { main, sub }, reason } => {
                write!(f, "the store's row {main}.{sub} is corrupt ({reason}); {REMEDY}")
            }
            EngineError::Missing(Revision { main, sub }) => {
                write!(f, "the store's row {main}.{sub} is missing; {REMEDY}")
            }
            EngineError::Meta(what) => {
                write!(f, "the store's metadata contradict its rows ({what}); {REMEDY}")
            }
            EngineError::Format(version) => write!(
                f,
                "the store's file has format {version}, this build knows {}; run a build that \
                 knows it",
                redb_engine::FORMAT_VERSION
            ),
        }
    }
}

impl std::error::Error for EngineError {}

/// Stands for a failed engine that cannot even be read, until it is open again.
pub(crate) struct Unavailable;

impl Engine for Unavailable {
    fn snapshot(&self) -> Result<Box<dyn Snapshot>, EngineError> {
        Err(EngineError::Unavailable)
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

    fn size(&self) -> u64 {
        0
    }

    fn has_snapshots(&self) -> bool {
        false
    }

    fn discard(&self) {}
}
