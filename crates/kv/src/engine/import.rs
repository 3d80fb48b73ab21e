//! Fills a new engine with etcd's rows, which are untrusted.
//!
//! The caller creates the store's log.
//!
//! Invariants:
//! 1. A crash before the end leaves an empty store.
//! 2. Every key's lease exists. Leases missing in etcd are created with the longest TTL.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::redb_engine::{RedbEngine, Verify};
use super::table_stats::TableStats;
use super::value_log::{ValueLog, ValueLogOptions};
use super::{Engine, EngineError, Meta, Storage, Table, Transaction};
use crate::auth::Auth;
use crate::data::command::Alarm;
use crate::data::deletions::Deletions;
use crate::data::lease::{LEASE_TTL_MAX, Lease, LeaseUid};
use crate::data::prefix_quota::{PrefixQuota, QuotaLimits, Quotas};
use crate::data::row::{Revision, RowKey, decode_message, seal};

/// Rows are written to the transaction once this many bytes are collected.
const SLICE_BYTES: usize = 1 << 20;

/// The transaction is committed after this many bytes, which bounds the memory that it takes.
const COMMIT_BYTES: usize = 32 << 20;

/// The revision of an empty store, as in etcd.
const FIRST_REVISION: i64 = 1;

/// Why an import failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// The file cannot be written.
    #[error("{0}")]
    Engine(#[from] EngineError),
    /// The file already contains a state.
    #[error("the store already contains data; name an empty data directory")]
    Exists,
    /// A row is invalid.
    #[error("the row after revision {after} is invalid: {reason}")]
    Row {
        /// The previous row's revision.
        after: i64,
        /// The problem.
        reason: String,
    },
}

/// An engine that is being filled.
pub struct Import {
    engine: RedbEngine,
    transaction: Option<Box<dyn Transaction>>,
    /// The bytes of rows in the open transaction.
    committing_bytes: usize,
    /// The collected rows: each one's key, and where it ends in `sealed`.
    gathered: Vec<(RowKey, usize)>,
    sealed: Vec<u8>,
    stats: TableStats,
    /// The revision of the last stored row, which the next one must follow.
    last: Revision,
    /// The newest revision, including those of rows that exist only to raise it.
    revision: i64,
    /// The lease of each existing key that has one (invariant 2).
    leased: BTreeMap<Bytes, i64>,
}

impl std::fmt::Debug for Import {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Import").field("revision", &self.revision).finish_non_exhaustive()
    }
}

/// The state apart from its rows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ImportMetadata {
    /// The log index of the state.
    pub applied: u64,
    /// The member's applied state at that index.
    pub record: Bytes,
    /// The compacted revision. If it is above all rows, it becomes the store's revision.
    pub compacted: Option<i64>,
    /// The leases: ID, granted seconds, remaining seconds.
    pub leases: Vec<(i64, i64, i64)>,
    /// Users, roles, and whether authentication is enabled.
    pub auth: Auth,
    /// The quotas by prefix. The store counts their usage when it is opened.
    pub quotas: Vec<(Bytes, QuotaLimits)>,
    /// What the new cluster remembers of its backups.
    pub lineage: Bytes,
    /// Whether the store is a standby. Leases then get their full TTL, since the source may have
    /// renewed them.
    pub standby: bool,
}

/// The result of an import.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Imported {
    /// The store's revision.
    pub revision: i64,
    /// The number of rows.
    pub rows: u64,
    /// How many leases were created because a key named one that was missing.
    pub leases_recreated: usize,
}

impl Import {
    /// Starts to fill an empty file.
    ///
    /// # Errors
    /// The file cannot be written, or is not empty.
    pub fn begin(storage: Storage) -> Result<Import, ImportError> {
        let log = ValueLog::open(storage.values, ValueLogOptions::DEFAULT)?;
        let engine = RedbEngine::open(Arc::from(storage.file), log, Verify::AtOnce)?;
        if engine.snapshot()?.meta()?.is_some() {
            return Err(ImportError::Exists);
        }
        Ok(Import {
            engine,
            transaction: None,
            committing_bytes: 0,
            gathered: Vec::new(),
            sealed: Vec::new(),
            stats: TableStats::default(),
            last: Revision::default(),
            revision: FIRST_REVISION,
            leased: BTreeMap::new(),
        })
    }

    /// Adds etcd's row key and `mvccpb.KeyValue`. Rows that only raise the revision are not stored.
    ///
    /// # Errors
    /// The row is invalid or out of order, or writing fails.
    pub fn row(&mut self, row_key: &[u8], message: &[u8]) -> Result<(), ImportError> {
        let after = self.last.main;
        let bad = |reason: &str| ImportError::Row { after, reason: reason.to_owned() };
        let (revision, tombstone) =
            RowKey::decode(row_key).map_err(|error| bad(&error.to_string()))?;
        if revision <= self.last {
            return Err(bad("it is out of order"));
        }
        if message.is_empty() {
            self.revision = self.revision.max(revision.main);
            return Ok(());
        }
        let row = decode_message(message).map_err(|error| bad(&error.to_string()))?;
        if !tombstone && (row.main != revision.main || row.version < 1) {
            return Err(bad("its key and its message name different revisions"));
        }
        self.last = revision;
        self.revision = self.revision.max(revision.main);
        if tombstone || row.lease == 0 {
            self.leased.remove(row.key);
        } else {
            self.leased.insert(Bytes::copy_from_slice(row.key), row.lease);
        }
        let start = self.sealed.len();
        seal(row_key, message, &mut self.sealed);
        self.stats.add(&self.sealed[start..]);
        self.gathered.push((RowKey::new(revision, tombstone), self.sealed.len()));
        if self.sealed.len() >= SLICE_BYTES { self.write_collected() } else { Ok(()) }
    }

    /// The newest revision so far.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// A digest of the rows so far.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let TableStats { rows, sum } = self.stats;
        sum.rotate_left(24) ^ rows.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    /// Completes the store and makes it durable.
    ///
    /// # Errors
    /// The file cannot be written.
    ///
    /// # Panics
    /// If `rest` has no applied index.
    pub fn finish(mut self, rest: ImportMetadata) -> Result<Imported, ImportError> {
        assert!(rest.applied > 0, "a state is as of an entry");
        self.write_collected()?;
        let mut leases: BTreeMap<i64, Lease> = BTreeMap::new();
        let mut add = |id: i64, ttl: i64, remaining: i64| {
            let ttl = ttl.clamp(1, LEASE_TTL_MAX);
            let remaining = if remaining <= 0 || rest.standby { ttl } else { remaining.min(ttl) };
            let uid = LeaseUid { id, granted: rest.applied };
            leases.insert(id, Lease { uid, ttl, remaining });
        };
        rest.leases.iter().filter(|lease| lease.0 != 0).for_each(|lease| {
            add(lease.0, lease.1, lease.2);
        });
        let known = leases.len();
        for id in self.leased.values() {
            // import invariant 2
            leases.entry(*id).or_insert_with(|| Lease {
                uid: LeaseUid { id: *id, granted: rest.applied },
                ttl: LEASE_TTL_MAX,
                remaining: LEASE_TTL_MAX,
            });
        }
        let leases_recreated = leases.len() - known;
        let revision = self.revision.max(rest.compacted.unwrap_or_default());
        // Without a compaction, the last row defines the store's revision.
        let raised = (self.last.main.max(FIRST_REVISION) < revision).then_some(revision);
        let quotas =
            rest.quotas.into_iter().map(|(prefix, limits)| PrefixQuota::new(prefix, limits));
        let meta = Meta {
            commits: 1,
            applied: rest.applied,
            record: rest.record,
            revision,
            compact_scheduled: raised.or(rest.compacted),
            compact_finished: None,
            stats: self.stats,
            leases: leases.into_values().collect(),
            auth: rest.auth,
            quotas: Quotas::of(quotas.collect()),
            lineage: rest.lineage,
            deletions: Deletions::default().unknown_until(revision),
            alarms: Vec::from_iter(rest.standby.then_some(Alarm::standby(1))),
            ..Meta::default()
        };
        let mut transaction = self.open()?;
        transaction.install_staged(&meta)?; // import invariant 1
        transaction.commit()?;
        let mut transaction = self.engine.begin()?;
        transaction.drop_staged()?;
        transaction.commit()?;
        Ok(Imported { revision, rows: self.stats.rows, leases_recreated })
    }

    fn open(&mut self) -> Result<Box<dyn Transaction>, EngineError> {
        match self.transaction.take() {
            Some(open) => Ok(open),
            None => self.engine.begin(),
        }
    }

    /// Writes the collected rows to the staged table, and commits if the transaction is full.
    fn write_collected(&mut self) -> Result<(), ImportError> {
        let mut transaction = self.open()?;
        let mut start = 0;
        let sealed = &self.sealed;
        let mut rows = self.gathered.iter().map(|(row_key, end)| {
            let row = (*row_key, &sealed[start..*end]);
            start = *end;
            row
        });
        transaction.append(Table::Staged, &mut rows)?;
        self.committing_bytes += self.sealed.len();
        self.gathered.clear();
        self.sealed.clear();
        if self.committing_bytes >= COMMIT_BYTES {
            self.committing_bytes = 0;
            transaction.commit()?;
        } else {
            self.transaction = Some(transaction);
        }
        Ok(())
    }
}
