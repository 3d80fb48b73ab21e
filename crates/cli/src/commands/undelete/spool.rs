//! The earlier keys and the planned writes, in a temporary file.
//!
//! The file has no name, so it vanishes with the process. Its one transaction is never committed.

use std::io;

use bytes::Bytes;
use jangada_etcd::etcd_file::Rows;
use jangada_etcd::proto::mvccpb::KeyValue;
use jangada_kv::Revision;
use prost::Message;
use redb::{ReadableTable, TableDefinition, WriteTransaction};

use super::cluster::GuardedPut;
use super::{Selection, batch};
use crate::failure::Failure;

/// The memory for the file's pages.
const CACHE_BYTES: usize = 32 << 20;

/// The two parts of a [`Revision`].
type PutRevision = (i64, u32);

/// For each key, the revision of its last put, and its encoded [`KeyValue`].
const ROWS: TableDefinition<&[u8], (PutRevision, &[u8])> = TableDefinition::new("rows");

/// The revisions of the puts that outlast the next compaction.
const REMAINING: TableDefinition<PutRevision, ()> = TableDefinition::new("remaining");

/// The parts of a [`Rank`], and a key.
type PlannedKey<'a> = (u8, &'a str, u8, &'a [u8]);

/// For each planned write, the revision that its key must still have.
const PLANNED: TableDefinition<PlannedKey<'_>, i64> = TableDefinition::new("planned");

/// For the UID of each of Kubernetes' objects, those of its owners.
const OWNERS: TableDefinition<&str, Vec<String>> = TableDefinition::new("owners");

/// The UIDs of the objects that own any.
const OWNING: TableDefinition<&str, ()> = TableDefinition::new("owning");

/// Orders the writes, field by field. Writes of one rank go in the order of their keys.
#[derive(Default)]
pub(super) struct Rank {
    pub(super) stage: u8,
    pub(super) top_owner: String,
    pub(super) depth: u8,
}

pub(super) struct Spool {
    selection: Selection,
    transaction: WriteTransaction,
    _database: redb::Database,
}

/// The temporary file has failed.
#[derive(Debug)]
pub(super) struct SpoolError(String);

impl<E: Into<redb::Error>> From<E> for SpoolError {
    fn from(error: E) -> SpoolError {
        SpoolError(format!("{}; set TMPDIR to a directory with room for the keys", error.into()))
    }
}

impl From<SpoolError> for Failure {
    fn from(SpoolError(problem): SpoolError) -> Failure {
        Failure::Failed(problem)
    }
}

fn decode(message: &[u8]) -> KeyValue {
    KeyValue::decode(message).expect("the spool has encoded it")
}

impl Spool {
    pub(super) fn new(selection: &Selection) -> Result<Spool, SpoolError> {
        let file = redb::backends::FileBackend::new(tempfile::tempfile()?);
        let database =
            redb::Builder::new().set_cache_size(CACHE_BYTES).create_with_backend(file)?;
        let transaction = database.begin_write()?;
        Ok(Spool { selection: selection.clone(), transaction, _database: database })
    }

    pub(super) fn row(&self, key: &[u8]) -> Result<Option<KeyValue>, SpoolError> {
        Ok(self.transaction.open_table(ROWS)?.get(key)?.map(|row| decode(row.value().1)))
    }

    /// One batch of the rows whose keys lie `after` that one, or of the first rows.
    pub(super) fn rows_after(&self, after: Option<&Bytes>) -> Result<Vec<KeyValue>, SpoolError> {
        let start = after.map_or_else(Vec::new, |key| [key, &[0][..]].concat());
        let table = self.transaction.open_table(ROWS)?;
        let rows = table.range(&start[..]..)?.map(|entry| Ok(decode(entry?.1.value().1)));
        batch(rows, |row| row)
    }

    /// Plans to write the row of `key`, after those with a lower `rank`.
    pub(super) fn plan(
        &self,
        rank: &Rank,
        key: &[u8],
        mod_revision: i64,
    ) -> Result<(), SpoolError> {
        self.transaction
            .open_table(PLANNED)?
            .insert((rank.stage, &*rank.top_owner, rank.depth, key), mod_revision)?;
        Ok(())
    }

    /// Removes the first batch of the planned writes, and returns it.
    pub(super) fn take_planned(&self) -> Result<Vec<GuardedPut>, SpoolError> {
        let mut table = self.transaction.open_table(PLANNED)?;
        let planned = table.iter()?.map(|entry| {
            let (place, mod_revision) = entry?;
            let row = self.row(place.value().3)?.expect("only rows of the spool are planned");
            Ok::<_, SpoolError>(GuardedPut { row, mod_revision: mod_revision.value() })
        });
        let mut puts = batch(planned, |put| &put.row)?;
        if let Some(namespace) = &self.selection.namespace {
            puts.truncate(namespace.count_together(puts.iter().map(|put| &put.row.key)));
        }
        for _ in &puts {
            table.pop_first()?;
        }
        Ok(puts)
    }

    pub(super) fn set_owners(&self, uid: &str, owners: Vec<String>) -> Result<(), SpoolError> {
        for owner in &owners {
            self.transaction.open_table(OWNING)?.insert(owner.as_str(), ())?;
        }
        self.transaction.open_table(OWNERS)?.insert(uid, owners)?;
        Ok(())
    }

    pub(super) fn has_dependents(&self, uid: &str) -> Result<bool, SpoolError> {
        Ok(self.transaction.open_table(OWNING)?.get(uid)?.is_some())
    }

    pub(super) fn owners(&self, uid: &str) -> Result<Vec<String>, SpoolError> {
        let table = self.transaction.open_table(OWNERS)?;
        Ok(table.get(uid)?.map(|owners| owners.value()).unwrap_or_default())
    }

    /// Runs `change` for the replay of backups. A failure has a code of the system, by which a
    /// restore tells it from damage.
    fn replay(
        &self,
        change: impl FnOnce(&WriteTransaction) -> Result<(), redb::Error>,
    ) -> io::Result<()> {
        change(&self.transaction).map_err(|error| match error {
            redb::Error::Io(error) => error,
            error => io::Error::other(error),
        })
    }
}

impl Rows for Spool {
    fn put(&mut self, revision: Revision, row: KeyValue) -> io::Result<()> {
        if !self.selection.contains(&row.key) {
            return Ok(());
        }
        let value = ((revision.main, revision.sub), &row.encode_to_vec()[..]);
        self.replay(|spool| Ok(spool.open_table(ROWS)?.insert(&row.key[..], value).map(drop)?))
    }

    fn delete(&mut self, key: &[u8]) -> io::Result<()> {
        if !self.selection.contains(key) {
            return Ok(());
        }
        self.replay(|spool| Ok(spool.open_table(ROWS)?.remove(key).map(drop)?))
    }

    fn remains(&mut self, Revision { main, sub }: Revision) -> io::Result<()> {
        self.replay(|spool| Ok(spool.open_table(REMAINING)?.insert((main, sub), ()).map(drop)?))
    }

    fn compact(&mut self) -> io::Result<()> {
        self.replay(|spool| {
            let remaining = spool.open_table(REMAINING)?;
            let mut failed = Ok(());
            spool.open_table(ROWS)?.retain(|_, (revision, _)| match remaining.get(revision) {
                Ok(found) => found.is_some(),
                Err(error) => {
                    failed = Err(error);
                    true
                }
            })?;
            spool.delete_table(remaining)?;
            Ok(failed?)
        })
    }
}
