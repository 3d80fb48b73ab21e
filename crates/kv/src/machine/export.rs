//! Exports one state of the store in etcd's format, for snapshot files that etcd's tools can read.
//!
//! Invariants:
//! 1. All data comes from one read transaction and the batches after it. An export writes nothing,
//!    so it works on a full disk.
//! 2. Each row's checksum is verified.
//! 3. The writer does not reopen a read-only engine during an export: a commit would reuse its
//!    pages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::read_handle::ReadHandle;
use crate::auth::Auth;
use crate::data::api::KvError;
use crate::data::command::{Alarm, MemberAttributes};
use crate::data::lease::Lease;
use crate::data::prefix_quota::PrefixQuota;
use crate::data::row::{ROW_CRC_BYTES, Revision, RowKey, unseal};
use crate::engine::pointer::Stored;
use crate::engine::{Engine, EngineError, Meta, Next, Snapshot, Table};
use crate::store::effects::{Batch, MetadataChange};
use crate::store::history::History;
use crate::store::memory::MemoryRow;

/// One state of the store.
///
/// While this exists, the files grow with every change, and a store whose disk was full does not
/// resume writing.
pub struct Export {
    meta: Meta,
    rows: Rows,
    /// Receives read errors, so that they stop the member as after any other read.
    reader: Option<ReadHandle>,
}

impl std::fmt::Debug for Export {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Export").finish_non_exhaustive()
    }
}

#[derive(Clone, Copy)]
enum Values {
    Read,
    Skip,
}

enum Rows {
    Engine {
        snapshot: Box<dyn Snapshot>,
        batches: Vec<Arc<Batch>>,
        /// Keeps a read-only engine open, and the writer from reopening its file (invariant 3).
        _read_only: Option<(Arc<dyn Engine>, Arc<()>)>,
    },
    /// The keys and messages of a store without an engine.
    Memory(Vec<(RowKey, Vec<u8>)>),
}

impl ReadHandle {
    /// Exports the last applied batch's state, persisted or not.
    ///
    /// # Errors
    /// [`KvError::Corrupt`], or [`KvError::NoSpace`] while the writer recovers from a full disk.
    pub fn export(&self) -> Result<Export, KvError> {
        self.export_state().map_err(|error| self.fail(error))
    }

    fn export_state(&self) -> Result<Export, EngineError> {
        let guard = self.read();
        let store = guard.store();
        match store.history() {
            History::Engine { engine, .. } => {
                let mut batches: Vec<_> = guard.waiting_batches().cloned().collect();
                let exports = &self.gauges().read_only_exports;
                let _read_only = engine.is_read_only().then(|| (engine.clone(), exports.clone()));
                // The write will probably fail again and invalidate the engine's snapshots.
                let is_trying =
                    _read_only.is_none() && self.is_short_of_space() && !batches.is_empty();
                if is_trying || self.gauges().awaits_exports.load(Ordering::Relaxed) {
                    return Err(EngineError::Unavailable);
                }
                let snapshot = store.history().snapshot()?;
                drop(guard);
                let mut meta = snapshot.meta()?.unwrap_or_default();
                // A batch leaves the queue some time after its commit.
                batches.retain(|batch| meta.applied < batch.applied);
                advance(&mut meta, &batches);
                meta.alarms.retain(Alarm::is_listed);
                let rows = Rows::Engine { snapshot, batches, _read_only };
                Ok(Export { meta, rows, reader: Some(self.clone()) })
            }
            History::Memory(contents) => {
                let compacted = Some(store.compact_revision()).filter(|revision| *revision > 0);
                let meta = Meta {
                    revision: store.revision(),
                    key_hash: store.key_hash,
                    deletions: store.deletions.clone(),
                    quotas: store.quotas().clone(),
                    lineage: store.lineage.clone(),
                    compact_scheduled: compacted,
                    members: guard.members(),
                    alarms: guard.alarms(),
                    leases: guard.leases(),
                    auth: guard.auth().clone(),
                    ..Meta::default()
                };
                let rows = store.memory_rows(contents).into_iter().map(|row| {
                    let MemoryRow { version_id, key, content } = row;
                    let mut message = Vec::new();
                    content.row(&key, version_id).encode(&mut message);
                    (RowKey::new(version_id.revision, version_id.tombstone), message)
                });
                Ok(Export { meta, rows: Rows::Memory(rows.collect()), reader: Some(self.clone()) })
            }
        }
    }
}

/// Changes the metadata as a commit of these batches would.
fn advance(meta: &mut Meta, batches: &[Arc<Batch>]) {
    let Some(last) = batches.last() else { return };
    (meta.applied, meta.record, meta.revision) = (last.applied, last.record.clone(), last.revision);
    meta.key_hash = last.key_hash;
    meta.deletions = last.deletions.clone();
    let mut members: BTreeMap<u64, MemberAttributes> = BTreeMap::new();
    let mut leases: BTreeMap<i64, Lease> = BTreeMap::new();
    let mut alarms: BTreeSet<Alarm> = BTreeSet::new();
    members.extend(meta.members.drain(..).map(|member| (member.id, member)));
    leases.extend(meta.leases.drain(..).map(|lease| (lease.uid.id, lease)));
    alarms.extend(meta.alarms.drain(..));
    for change in batches.iter().flat_map(|batch| &batch.metadata_changes) {
        match change {
            MetadataChange::Member(member) => _ = members.insert(member.id, member.clone()),
            MetadataChange::MemberRemoved(id) => _ = members.remove(id),
            MetadataChange::Raised(alarm) => _ = alarms.insert(*alarm),
            MetadataChange::Cleared(alarm) => _ = alarms.remove(alarm),
            MetadataChange::Compacted(revision) => meta.compact_scheduled = Some(*revision),
            MetadataChange::Lease(lease) => _ = leases.insert(lease.uid.id, *lease),
            MetadataChange::LeaseGone(id) => _ = leases.remove(id),
            MetadataChange::Auth(row) => meta.auth.apply_row(row),
            MetadataChange::Lineage(lineage) => meta.lineage = lineage.clone(),
        }
    }
    for change in batches.iter().flat_map(|batch| &batch.quota_changes) {
        meta.quotas.apply(change);
    }
    meta.members.extend(members.into_values());
    meta.leases.extend(leases.into_values());
    meta.alarms.extend(alarms);
}

impl From<EngineError> for std::io::Error {
    fn from(error: EngineError) -> std::io::Error {
        std::io::Error::other(error)
    }
}

type Visit<'a, E> = dyn FnMut(&[u8], &[u8]) -> Result<(), E> + 'a;

impl Export {
    /// Keeps the store running if the export finds corruption. Meant for a member without peers,
    /// which could not restart.
    pub fn tolerate_corruption(&mut self) {
        self.reader = None;
    }

    /// The applied index.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.meta.applied
    }

    /// The member's applied state at that index.
    #[must_use]
    pub fn record(&self) -> &Bytes {
        &self.meta.record
    }

    /// The store's revision.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.meta.revision
    }

    /// A hash of which versions of keys exist. Each put and deletion updates it, with
    /// [`Revision::key_hash`]. It begins at 0 after an import, so only differences have a meaning.
    #[must_use]
    pub fn key_hash(&self) -> u64 {
        self.meta.key_hash
    }

    /// What the cluster remembers of its backups.
    #[must_use]
    pub fn lineage(&self) -> &[u8] {
        &self.meta.lineage
    }

    /// The last requested compaction, and whether all its rows are removed.
    #[must_use]
    pub fn compaction(&self) -> Option<(i64, bool)> {
        let Meta { compact_scheduled, compact_finished, .. } = &self.meta;
        compact_scheduled.map(|revision| (revision, *compact_finished == Some(revision)))
    }

    /// The members' published attributes.
    #[must_use]
    pub fn members(&self) -> &[MemberAttributes] {
        &self.meta.members
    }

    /// The active alarms.
    #[must_use]
    pub fn alarms(&self) -> &[Alarm] {
        &self.meta.alarms
    }

    /// The leases, ordered by ID.
    #[must_use]
    pub fn leases(&self) -> &[Lease] {
        &self.meta.leases
    }

    /// The quotas, ordered by prefix.
    #[must_use]
    pub fn quotas(&self) -> &[PrefixQuota] {
        self.meta.quotas.all()
    }

    /// The auth state.
    #[must_use]
    pub fn auth(&self) -> &Auth {
        &self.meta.auth
    }

    /// Visits etcd's row keys and `mvccpb.KeyValue`s in revision order.
    ///
    /// # Errors
    /// The engine or `visit` fails.
    pub fn rows<E: From<EngineError>>(&self, visit: &mut Visit<'_, E>) -> Result<(), E> {
        self.visit_rows(Values::Read, None, visit)
    }

    /// Like [`Export::rows`], but only those above `revision`.
    ///
    /// # Errors
    /// The engine or `visit` fails.
    pub fn rows_after<E: From<EngineError>>(
        &self,
        revision: i64,
        visit: &mut Visit<'_, E>,
    ) -> Result<(), E> {
        self.visit_rows(Values::Read, Some(RowKey::new(Revision::end_of(revision), false)), visit)
    }

    /// Like [`Export::rows`], but only the messages' lengths are right. It reads no large value.
    ///
    /// # Errors
    /// The engine or `visit` fails.
    pub fn row_lengths<E: From<EngineError>>(&self, visit: &mut Visit<'_, E>) -> Result<(), E> {
        self.visit_rows(Values::Skip, None, visit)
    }

    /// Visits the engine's rows, then those of the batches that it had not committed.
    fn visit_rows<E: From<EngineError>>(
        &self,
        values: Values,
        after: Option<RowKey>,
        visit: &mut Visit<'_, E>,
    ) -> Result<(), E> {
        let is_wanted = |row_key: &RowKey| after.is_none_or(|it| it.order() < row_key.order());
        let (snapshot, batches) = match &self.rows {
            Rows::Engine { snapshot, batches, .. } => (snapshot, batches),
            Rows::Memory(rows) => {
                let mut rows = rows.iter().filter(|(key, _)| is_wanted(key));
                return rows.try_for_each(|(key, message)| visit(key.as_bytes(), message));
            }
        };
        if self.meta.applied == 0 {
            return Ok(());
        }
        let (mut refused, mut buffer) = (None, Vec::new());
        let read = snapshot.stored_after(Table::Rows, after.as_ref(), &mut |row_key, stored| {
            let (revision, _) = RowKey::decode(row_key)
                .map_err(|error| EngineError::corrupted(Revision::default(), error))?;
            let message = match Stored::decode(row_key, stored)? {
                Stored::Row(sealed) => unseal(row_key, sealed)
                    .map_err(|error| EngineError::corrupted(revision, error))?,
                Stored::Pointer(pointer) => {
                    match values {
                        Values::Read => snapshot.follow(row_key, &pointer, &mut buffer)?,
                        Values::Skip => buffer.resize(pointer.location.bytes as usize, 0),
                    }
                    &buffer[..buffer.len() - ROW_CRC_BYTES]
                }
            };
            match visit(row_key, message) {
                Ok(()) => Ok(Next::Go),
                Err(error) => {
                    refused = Some(error);
                    Ok(Next::Stop)
                }
            }
        });
        let report = |error: &EngineError| {
            if let Some(reader) = &self.reader {
                reader.fail(error.clone());
            }
        };
        read.inspect_err(report)?;
        refused.map_or(Ok(()), Err)?;
        let rows = batches.iter().flat_map(|batch| (0..batch.len()).map(|at| batch.row(at)));
        rows.filter(|(row_key, _)| is_wanted(row_key)).try_for_each(|(row_key, row)| {
            let sealed = row.read(Some(snapshot.as_ref())).inspect_err(report)?;
            visit(row_key.as_bytes(), &sealed[..sealed.len() - ROW_CRC_BYTES])
        })
    }
}
