//! Rows that repeat a stored value, and wait for the engine without it.
//!
//! A put with `ignore_value` writes a new row with the key's present value. A transaction of a few
//! kilobytes can therefore write gigabytes, and its rows wait in memory until the engine has
//! committed them. So such a row, a *copy*, only names the row that has its value. The writer and
//! the readers get the value from that *source* in the engine, one row at a time.
//!
//! Invariants:
//! 1. A copy's source is in the engine, or is itself a copy that waits for the engine.
//! 2. A snapshot of the engine that lacks a copy still has its source. Only a compaction that
//!    follows the copy in the log can remove the source, and the engine commits in log order.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::range::fetch;
use crate::data::row::{ROW_CRC_BYTES, Revision, RowKey, RowView};
use crate::engine::pointer::Pointer;
use crate::engine::{EngineError, FoundRow, Meta, Next, Snapshot, Table, Visit};
use crate::index::key_index::{Content, VersionId};

/// A row without its value.
#[derive(Debug)]
pub(crate) struct CopiedRow {
    pub(crate) revision: Revision,
    pub(crate) key: Bytes,
    /// The row's other fields. The value is empty.
    pub(crate) content: Content,
    /// The row that has the value.
    pub(crate) source: Revision,
    /// The checksum of the whole row.
    pub(crate) checksum: u32,
    /// The length of the whole row, with its checksum.
    pub(crate) sealed_bytes: usize,
}

impl CopiedRow {
    /// The whole row with its checksum. `snapshot` must come from [`Copies::add_to`].
    pub(crate) fn read(&self, snapshot: &dyn Snapshot) -> Result<Vec<u8>, EngineError> {
        Ok(self.seal(&fetch(snapshot, self.revision)?.value))
    }

    fn seal(&self, value: &[u8]) -> Vec<u8> {
        let version_id = VersionId { revision: self.revision, tombstone: false };
        let row = RowView { value, ..self.content.row(&self.key, version_id) };
        let mut sealed = Vec::with_capacity(self.sealed_bytes);
        let checksum = row.encode_sealed(&RowKey::new(self.revision, false), &mut sealed);
        assert!(checksum == self.checksum, "copies: a stored value never changes");
        sealed
    }
}

/// All copies that wait for the engine, by revision. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Copies(Arc<BTreeMap<Revision, Arc<CopiedRow>>>);

impl Copies {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn insert(&mut self, row: Arc<CopiedRow>) {
        Arc::make_mut(&mut self.0).insert(row.revision, row);
    }

    /// Forgets the copies up to the store's revision `committed`, which the engine now has.
    pub(crate) fn release(&mut self, committed: i64) {
        if !self.is_empty() {
            Arc::make_mut(&mut self.0).retain(|revision, _| revision.main > committed);
        }
    }

    /// Makes [`Snapshot::find`] find the copies too. The snapshot must be taken under the same
    /// lock of the store as `self` is read.
    pub(crate) fn add_to(&self, engine: Box<dyn Snapshot>) -> Box<dyn Snapshot> {
        if self.is_empty() { engine } else { Box::new(WithCopies { engine, copies: self.clone() }) }
    }
}

/// A snapshot of the engine that also finds the copies that wait for it.
struct WithCopies {
    engine: Box<dyn Snapshot>,
    copies: Copies,
}

impl WithCopies {
    /// The copy at `revision`, unless the engine has committed it. The source of a committed copy
    /// may be gone (invariant 2).
    fn waiting(&self, revision: Revision) -> Result<Option<&CopiedRow>, EngineError> {
        let Some(copy) = self.copies.0.get(&revision) else { return Ok(None) };
        // The engine commits whole revisions in order, so any row from this revision on will do.
        let before = RowKey::new(Revision::end_of(revision.main - 1), true);
        let mut is_committed = false;
        self.engine.stored_after(Table::Rows, Some(&before), &mut |_, _| {
            is_committed = true;
            Ok(Next::Stop)
        })?;
        Ok((!is_committed).then_some(copy))
    }

    /// The copy's whole message, with the value of the first source that the engine has.
    fn message(&self, copy: &CopiedRow) -> Result<Vec<u8>, EngineError> {
        let mut source = copy.source;
        while let Some(earlier) = self.waiting(source)? {
            source = earlier.source;
        }
        let mut message = copy.seal(&fetch(self.engine.as_ref(), source)?.value);
        message.truncate(copy.sealed_bytes - ROW_CRC_BYTES);
        Ok(message)
    }
}

impl Snapshot for WithCopies {
    fn find(
        &self,
        revisions: &mut dyn Iterator<Item = Revision>,
    ) -> Result<Vec<FoundRow>, EngineError> {
        let mut found = Vec::new();
        for revision in revisions {
            match self.waiting(revision)? {
                Some(copy) => found.push(FoundRow::Message(self.message(copy)?)),
                None => found.extend(self.engine.find(&mut std::iter::once(revision))?),
            }
        }
        Ok(found)
    }

    fn stored_after(
        &self,
        table: Table,
        after: Option<&RowKey>,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError> {
        self.engine.stored_after(table, after, visit)
    }

    fn follow(
        &self,
        row_key: &[u8],
        pointer: &Pointer<'_>,
        sealed: &mut Vec<u8>,
    ) -> Result<(), EngineError> {
        self.engine.follow(row_key, pointer, sealed)
    }

    fn report(&self, error: &EngineError) {
        self.engine.report(error);
    }

    fn meta(&self) -> Result<Option<Meta>, EngineError> {
        self.engine.meta()
    }

    fn commits(&self) -> Result<u64, EngineError> {
        self.engine.commits()
    }
}
