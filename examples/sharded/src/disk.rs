//! A range in a redb file of its own.

use std::path::{Path, PathBuf};

use jangada::{Batch, DurableStateMachine, DurableView, Replicated, StorageError};
use redb::{Database, Durability, ReadableDatabase, ReadableTable, Table, TableDefinition};

use super::range::{Command, Header, Range, Reply, Rows, Span, Visitor, row_bytes};

const FILE: &str = "range.redb";
const ROWS: TableDefinition<&str, &str> = TableDefinition::new("rows");
const RECORDS: TableDefinition<u64, &[u8]> = TableDefinition::new("records");

/// The header changes with nearly every batch, as the library's records do, so it shares their
/// table and their page. Their keys are at most `i64::MAX`.
const HEADER_KEY: u64 = u64::MAX;

/// The cache of each range. redb's default of 1 GiB is meant for one database in a process. This
/// holds the branches of a range's tree, and leaves the rest to the operating system's cache.
const CACHE_BYTES: usize = 1 << 20;

/// A range whose rows are on disk.
#[derive(Debug)]
pub struct DiskRange {
    database: Database,
    file: PathBuf,
    header: Header,
}

impl DiskRange {
    /// Opens or creates the range in `directory`. Pass this to [`jangada::Durable::new`].
    pub fn open(directory: &Path) -> Result<DiskRange, StorageError> {
        let file = directory.join(FILE);
        let database = Database::builder().set_cache_size(CACHE_BYTES).create(&file)?;
        let mut transaction = database.begin_write()?;
        transaction.set_durability(Durability::None)?;
        transaction.open_table(ROWS)?;
        let header = match transaction.open_table(RECORDS)?.get(HEADER_KEY)? {
            Some(stored) => rmp_serde::from_slice(stored.value())?,
            None => Header::default(),
        };
        transaction.commit()?;
        Ok(DiskRange { database, file, header })
    }

    /// Runs `change` in one transaction, which also stores the header.
    pub(crate) fn transact(
        &mut self,
        change: impl FnOnce(&mut Header, &mut dyn Rows, &mut Records) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let needed_compaction = self.header.needs_compaction;
        let mut transaction = self.database.begin_write()?;
        // The Raft log has synced the commands already.
        transaction.set_durability(Durability::None)?;
        {
            let mut records = transaction.open_table(RECORDS)?;
            change(&mut self.header, &mut transaction.open_table(ROWS)?, &mut records)?;
            records.insert(HEADER_KEY, rmp_serde::to_vec_named(&self.header)?.as_slice())?;
        }
        transaction.commit()?;
        if needed_compaction && !self.header.needs_compaction {
            self.sync()?;
            self.database.compact()?;
        }
        Ok(())
    }
}

type Records<'a> = Table<'a, u64, &'static [u8]>;

impl Replicated for DiskRange {
    type Command = Command;
    type Reply = Reply;

    fn is_essential(command: &Command) -> bool {
        command.frees_space()
    }
}

impl DurableStateMachine for DiskRange {
    fn apply(&mut self, batch: Batch<'_, Self>) -> Result<(), StorageError> {
        self.transact(|header, rows, records| {
            for record in batch.apply(|command, _| header.apply(rows, command))? {
                match record.value() {
                    Some(value) => records.insert(record.key(), value)?,
                    None => records.remove(record.key())?,
                };
            }
            Ok(())
        })
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StorageError> {
        let table = self.database.begin_read()?.open_table(RECORDS)?;
        let rows = table.range(..HEADER_KEY)?;
        let rows = rows.map(|row| row.map(|(key, value)| (key.value(), value.value().to_vec())));
        Ok(rows.collect::<Result<_, _>>()?)
    }

    /// A durable commit makes all earlier ones durable. With quick repair, a copy of the file opens
    /// without being read from end to end, and so does the file itself after a crash.
    fn sync(&mut self) -> Result<(), StorageError> {
        let mut transaction = self.database.begin_write()?;
        transaction.set_quick_repair(true);
        Ok(transaction.commit()?)
    }

    /// A split waits for this snapshot, so it is a copy of the file. With a stream of rows, the
    /// receiver would have to build the whole tree again.
    fn view(&mut self, scratch: &Path) -> Result<DurableView, StorageError> {
        self.sync()?;
        std::fs::copy(&self.file, scratch.join(FILE))?;
        Ok(DurableView::Files)
    }
}

impl Range for DiskRange {
    fn header(&self) -> &Header {
        &self.header
    }

    fn visit(&self, start: &str, visitor: &mut Visitor<'_>) -> Result<(), StorageError> {
        let table = self.database.begin_read()?.open_table(ROWS)?;
        for row in table.range(start..)? {
            let (key, value) = row?;
            if !visitor(key.value(), value.value()) {
                break;
            }
        }
        Ok(())
    }
}

impl Rows for Table<'_, &'static str, &'static str> {
    fn get(&self, key: &str) -> Result<Option<String>, StorageError> {
        Ok(ReadableTable::get(self, key)?.map(|value| value.value().to_owned()))
    }

    fn set(&mut self, key: &str, value: Option<&str>) -> Result<(), StorageError> {
        match value {
            Some(value) => self.insert(key, value)?,
            None => self.remove(key)?,
        };
        Ok(())
    }

    fn retain(&mut self, span: &Span) -> Result<u64, StorageError> {
        let mut bytes = 0;
        let mut discard = |key: &str, value: &str| {
            bytes += row_bytes(key, value);
            false
        };
        self.retain_in(..span.start.as_str(), &mut discard)?;
        if let Some(end) = span.end.as_deref() {
            self.retain_in(end.., &mut discard)?;
        }
        Ok(bytes)
    }
}
