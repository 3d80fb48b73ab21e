//! Exports one state of the store in etcd's format, for snapshots that etcd's tools can read.
//!
//! Invariants:
//! 1. Everything comes from one read transaction of the engine, and so has one applied index.
//! 2. Each row passes its checksum before it is returned.

use bytes::Bytes;

use super::read_handle::ReadHandle;
use crate::auth::Auth;
use crate::data::api::KvError;
use crate::data::command::{Alarm, MemberAttributes};
use crate::data::lease::Lease;
use crate::data::row::{Revision, RowKey, unseal};
use crate::engine::{EngineError, Meta, Next, Snapshot, Table};
use crate::store::history::History;
use crate::store::memory::MemoryRow;

/// One state of the store.
///
/// Until this is dropped, the engine's file keeps the pages of that state and grows with every
/// change.
pub struct Export {
    meta: Meta,
    rows: Rows,
    /// Learns of corrupt rows, so that the member stops as after any other read of them.
    reader: Option<ReadHandle>,
}

impl std::fmt::Debug for Export {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Export").finish_non_exhaustive()
    }
}

enum Rows {
    Engine(Box<dyn Snapshot>),
    /// Of a store without an engine: keys and messages.
    Memory(Vec<(RowKey, Vec<u8>)>),
}

impl ReadHandle {
    /// The state that the engine has persisted or, without an engine, the present state. To include
    /// a certain entry, wait until [`ReadHandle::durable_index`] has reached it.
    /// [`ReadHandle::commit_soon`] speeds this up.
    ///
    /// # Errors
    /// [`KvError::Corrupt`] if the engine cannot be read; [`KvError::NoSpace`] while the disk is
    /// full and the engine cannot be read.
    pub fn export(&self) -> Result<Export, KvError> {
        self.export_state().map_err(|error| self.fail(error))
    }

    fn export_state(&self) -> Result<Export, EngineError> {
        let guard = self.read();
        let store = guard.store();
        match store.history() {
            History::Engine { engine, .. } => {
                let engine = std::sync::Arc::clone(engine);
                drop(guard);
                let snapshot = engine.snapshot()?;
                let mut meta = snapshot.meta()?.unwrap_or_default();
                meta.alarms.retain(Alarm::is_listed);
                Ok(Export { meta, rows: Rows::Engine(snapshot), reader: Some(self.clone()) })
            }
            History::Memory(contents) => {
                let compacted = Some(store.compact_revision()).filter(|revision| 0 < *revision);
                let meta = Meta {
                    revision: store.revision(),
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

/// Called with each row's key and value.
type Visit<'a, E> = dyn FnMut(&[u8], &[u8]) -> Result<(), E> + 'a;

impl Export {
    /// Lets the store continue if the export finds a corrupt row. For a member without peers, which
    /// could not start again, and can still serve its other rows.
    pub fn tolerate_corruption(&mut self) {
        self.reader = None;
    }

    /// The log index of the state; 0 if the engine has no metadata.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.meta.applied
    }

    /// The node's record at that index; empty if the engine has no metadata.
    #[must_use]
    pub fn record(&self) -> &Bytes {
        &self.meta.record
    }

    /// The store's revision.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.meta.revision
    }

    /// The last requested compaction, and whether all its rows are removed.
    #[must_use]
    pub fn compaction(&self) -> Option<(i64, bool)> {
        let Meta { compact_scheduled, compact_finished, .. } = &self.meta;
        compact_scheduled.map(|revision| (revision, *compact_finished == Some(revision)))
    }

    /// What the members publish about themselves.
    #[must_use]
    pub fn members(&self) -> &[MemberAttributes] {
        &self.meta.members
    }

    /// The alarms that are raised.
    #[must_use]
    pub fn alarms(&self) -> &[Alarm] {
        &self.meta.alarms
    }

    /// The leases, ordered by ID.
    #[must_use]
    pub fn leases(&self) -> &[Lease] {
        &self.meta.leases
    }

    /// Users, roles, and whether authentication is enabled.
    #[must_use]
    pub fn auth(&self) -> &Auth {
        &self.meta.auth
    }

    /// Visits all rows in revision order: etcd's row key, and its `mvccpb.KeyValue`.
    ///
    /// # Errors
    /// The engine cannot be read or is corrupt, or `visit` has failed.
    pub fn rows<E: From<EngineError>>(&self, visit: &mut Visit<'_, E>) -> Result<(), E> {
        let snapshot = match &self.rows {
            Rows::Engine(snapshot) => snapshot,
            Rows::Memory(rows) => {
                return rows.iter().try_for_each(|(key, message)| visit(key.as_bytes(), message));
            }
        };
        if self.meta.applied == 0 {
            return Ok(());
        }
        let mut refused = None;
        let read = snapshot.rows_after(Table::Rows, None, &mut |row_key, sealed| {
            let (revision, _) = RowKey::decode(row_key)
                .map_err(|error| EngineError::corrupted(Revision::default(), error))?;
            let message = unseal(row_key, sealed);
            let message = message.map_err(|error| EngineError::corrupted(revision, error))?;
            match visit(row_key, message) {
                Ok(()) => Ok(Next::Go),
                Err(error) => {
                    refused = Some(error);
                    Ok(Next::Stop)
                }
            }
        });
        if let Err(error) = &read
            && let Some(reader) = self.reader.as_ref().filter(|_| error.is_corruption())
        {
            reader.fail(error.clone());
        }
        read?;
        refused.map_or(Ok(()), Err)
    }
}
