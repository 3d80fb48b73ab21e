//! Sends and receives snapshots. `snapshot/chunk.rs` defines their chunks, `snapshot/restore.rs`
//! decides which are accepted, and `stage.rs` installs them in an engine.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::read_handle::ReadHandle;
use super::signal::Signal;
use super::{CompactionProgress, HistoryStorage, WriteHandle};
use crate::engine::guard::guarded;
use crate::engine::table_stats::TableStats;
use crate::engine::{EngineError, Meta};
use crate::snapshot::chunk::ResumeToken;
use crate::snapshot::restore::{Arrived, Incoming, RestoreError, RestoreState, as_divergence};
use crate::snapshot::staging::StageCommand;
use crate::snapshot::stream::{SnapshotStream, stats};
use crate::store::Store;
use crate::store::history::History;
use crate::store::rebuild::Rebuild;

impl WriteHandle {
    /// Streams the persisted state or, without an engine, the present one. `None` if nothing is
    /// durable yet.
    ///
    /// `resume` is the receiver's [`Restoration::resume_token`], or empty. The stream starts over
    /// if its state is older than the receiver's or was compacted beyond that position.
    ///
    /// Commands can be applied meanwhile.
    ///
    /// # Errors
    /// The engine cannot be read.
    ///
    /// # Panics
    /// In the middle of a batch, without an engine.
    pub fn snapshot(&self, resume: &[u8]) -> Result<Option<SnapshotStream>, EngineError> {
        let resume = ResumeToken::decode(resume).unwrap_or_default();
        let guard = self.reader.read();
        let store = guard.store();
        if let Some(engine) = store.history().engine().map(Arc::clone) {
            drop(guard);
            return SnapshotStream::of_engine(engine, resume);
        }
        let (HistoryStorage::Memory { compaction, record, ended }, History::Memory(contents)) =
            (&self.history_storage, store.history())
        else {
            unreachable!("machine: without an engine all is kept in memory");
        };
        assert!(self.applied == *ended, "a snapshot is taken between batches");
        if self.applied == 0 {
            return Ok(None);
        }
        let compacted = Some(store.compact_revision()).filter(|revision| *revision >= 0);
        let meta = Meta {
            commits: 0,
            applied: self.applied,
            record: record.clone(),
            revision: store.revision(),
            key_hash: store.key_hash,
            deletions: store.deletions.clone(),
            quotas: store.quotas().clone(),
            lineage: store.lineage.clone(),
            compact_scheduled: compacted,
            compact_finished: compacted
                .filter(|_| matches!(compaction, CompactionProgress::Nothing)),
            stats: TableStats::default(),
            members: store.members().values().cloned().collect(),
            alarms: store.alarms().iter().copied().collect(),
            leases: store.leases().iter().collect(),
            auth: store.auth().clone(),
            ..Meta::default()
        };
        let rows = store.memory_rows(contents);
        drop(guard);
        Ok(Some(SnapshotStream::of_memory(meta, rows, resume)))
    }

    /// Starts to receive a snapshot, ending any earlier restoration.
    ///
    /// # Panics
    /// If an earlier one is being installed.
    pub fn restore(&mut self) -> Restoration {
        let staging = self.reader.staging();
        assert!(!staging.is_finishing(), "machine invariant 3");
        let rebuild = match self.history_storage {
            HistoryStorage::Memory { .. } => Some(Rebuild::new(History::Memory(BTreeMap::new()))),
            HistoryStorage::Engine => None,
        };
        let number = staging.restart(rebuild.is_none().then_some(StageCommand::Begin));
        self.signal.wake();
        let (reader, signal) = (self.reader.clone(), self.signal());
        Restoration { reader, signal, number, incoming: Incoming::default(), rebuild }
    }

    /// Continues from the restored state.
    ///
    /// # Panics
    /// Unless the restoration is [done](RestoreState::Done).
    pub fn installed(&mut self) {
        let meta = self.reader.staging().take_installed();
        let meta = meta.expect("machine: what is installed was put in force before");
        if let HistoryStorage::Memory { compaction, record, ended } = &mut self.history_storage {
            *compaction = CompactionProgress::due(&meta);
            (*record, *ended) = (meta.record.clone(), meta.applied);
        }
        self.applied = meta.applied;
        self.recovered = Some(meta.record);
    }
}

/// Receives a snapshot and installs it. Dropping it earlier discards the chunks.
pub struct Restoration {
    reader: ReadHandle,
    signal: Arc<Signal>,
    /// Tells this restoration from earlier and later ones.
    number: u64,
    incoming: Incoming,
    /// The new store, if the state machine has no engine.
    rebuild: Option<Rebuild>,
}

impl std::fmt::Debug for Restoration {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Restoration").field("number", &self.number).finish_non_exhaustive()
    }
}

impl Restoration {
    /// Takes the next chunk. See [`Restoration::has_room`].
    ///
    /// # Errors
    /// The chunk is corrupt or out of order. The restoration can continue.
    pub fn push(&mut self, chunk: &Bytes) -> Result<(), RestoreError> {
        let Some(rows) = self.incoming.take(chunk)? else {
            return Ok(());
        };
        let Some(rebuild) = &mut self.rebuild else {
            self.reader.staging().push(self.number, StageCommand::Rows(rows));
            self.signal.wake();
            return Ok(());
        };
        for (row_key, sealed) in rows.iter() {
            rebuild.row(row_key.as_bytes(), sealed).map_err(RestoreError::Engine)?;
        }
        Ok(())
    }

    /// Whether the engine keeps up with the chunks. If not, wait before pushing the next one.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.reader.staging().has_room()
    }

    /// Where a sender can resume. Empty at the beginning.
    #[must_use]
    pub fn resume_token(&self) -> Bytes {
        self.incoming.token().encode()
    }

    /// The state's log index and record, after the last chunk.
    #[must_use]
    pub fn end(&self) -> Option<(u64, Bytes)> {
        self.incoming.end()
    }

    /// Installs the state, even if it is older than the present one. Apply no command and end no
    /// batch until [`Restoration::state`] reports the end.
    ///
    /// # Errors
    /// The last chunk is missing, the index differs or, without an engine, the rows do not match.
    pub fn finish(&mut self, applied: u64, record: Bytes) -> Result<(), RestoreError> {
        let arrived = self.incoming.finish(applied, record)?;
        let staging = self.reader.staging();
        let Some(rebuild) = self.rebuild.take() else {
            staging.push(self.number, StageCommand::Finish(Box::new(arrived)));
            self.signal.wake();
            return Ok(());
        };
        let (store, meta) = finish_and_verify(rebuild, arrived)?;
        // Frees the large old store outside the lock.
        let before = {
            let mut present = self.reader.write();
            let before = self.reader.replace(&mut present, store);
            self.reader.publish_auth_version(&present);
            before
        };
        self.reader.watch_registry().wake();
        drop(before);
        staging.end(self.number, Ok(meta));
        Ok(())
    }

    /// The progress of the restoration.
    #[must_use]
    pub fn state(&self) -> RestoreState {
        self.reader.staging().state(self.number)
    }
}

/// Completes a store without an engine, and checks that its rows are those of the sender's state.
fn finish_and_verify(rebuild: Rebuild, arrived: Arrived) -> Result<(Store, Meta), RestoreError> {
    let mut store = guarded(|| rebuild.finish(&arrived.meta)).map_err(as_divergence)?;
    let mut rows = arrived.received;
    if let Some(revision) = arrived.compaction() {
        store.forget(revision, None, usize::MAX, usize::MAX, &mut Vec::new());
        if let History::Memory(contents) = store.history() {
            rows = stats(&store.memory_rows(contents));
        }
    }
    Ok((store, arrived.compare(rows)?))
}

impl Drop for Restoration {
    fn drop(&mut self) {
        if self.rebuild.is_none() && self.state() == RestoreState::Receiving {
            self.reader.staging().push(self.number, StageCommand::Abandon);
            self.signal.wake();
        }
    }
}
