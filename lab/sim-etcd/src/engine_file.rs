//! The storage engine's file on a simulated disk, where it suffers the same disk faults as the log.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use jangada_kv::ValueFile;
use jangada_sim::{DiskHandle, SimFile};
use jangada_wal::File;
use redb::{BackendError, StorageBackend};

/// The most bytes that the engine may write to a file between two syncs. A sync of the log waits
/// for everything else that its disk has to write, and a disk of 100 MB/s takes 5 ms for this much.
const UNSYNCED_BYTES_MAX: u64 = 512 << 10;

/// A file's inline reads succeed this many times in a row, and then miss the page cache as often. A
/// request may try several times before it changes threads.
const INLINE_STREAK: u64 = 5;

/// Adapts a file of a [`SimDisk`](jangada_sim::SimDisk) to the storage engine. A write fails, and
/// with it the run, if the unsynced ones would hold up the log.
#[derive(Debug)]
pub struct EngineFile {
    file: SimFile,
    /// The bytes written since the last sync.
    unsynced_bytes: AtomicU64,
    inline_reads: AtomicU64,
}

impl EngineFile {
    /// Opens the file. Creates it if it does not exist.
    ///
    /// # Errors
    /// If the process has ended.
    pub fn open(disk: &DiskHandle, name: &str) -> io::Result<EngineFile> {
        Ok(EngineFile {
            file: disk.open_or_create(name)?,
            unsynced_bytes: 0.into(),
            inline_reads: 0.into(),
        })
    }
}

impl ValueFile for EngineFile {
    fn try_read(&self, offset: u64, out: &mut [u8]) -> bool {
        let streak = self.inline_reads.fetch_add(1, Ordering::Relaxed) / INLINE_STREAK;
        streak.is_multiple_of(2) && self.read(offset, out).is_ok()
    }
}

impl StorageBackend for EngineFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.file.length()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.file.read_at(offset, out)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.file.set_length(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.unsynced_bytes.store(0, Ordering::Relaxed);
        Ok(self.file.sync()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        // A large value is a single write, so only the earlier ones count.
        let bytes = self.unsynced_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
        if bytes > UNSYNCED_BYTES_MAX {
            let error = io::Error::other(format!("a sync of {bytes} bytes holds up the log"));
            return Err(error.into());
        }
        Ok(self.file.write_at(offset, &[data])?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jangada_sim::choices::Choices;
    use jangada_sim::disk::SimDisk;
    use jangada_sim::faults::Fault;
    use jangada_wal::Disk;
    use redb::{Database, ReadableDatabase, ReadableTableMetadata, TableDefinition};

    const TABLE: TableDefinition<u64, u64> = TableDefinition::new("numbers");

    fn open(disk: &SimDisk) -> Result<Database, redb::DatabaseError> {
        let file = EngineFile::open(&disk.handle(), "engine").expect("the process is alive");
        Database::builder().create_with_backend(file)
    }

    fn put(database: &Database, number: u64) -> Result<(), redb::Error> {
        let mut transaction = database.begin_write()?;
        transaction.set_quick_repair(true);
        transaction.open_table(TABLE)?.insert(number, number)?;
        transaction.commit()?;
        Ok(())
    }

    fn count(database: &Database) -> u64 {
        let transaction = database.begin_read().expect("readable");
        transaction.open_table(TABLE).expect("there is a table").len().expect("readable")
    }

    #[test]
    fn committed_engine_transactions_survive_power_loss() {
        for seed in 0..30 {
            let mut choices = Choices::of_seed(seed);
            let disk = SimDisk::new();
            let mut database = open(&disk).expect("opened");
            put(&database, 0).expect("committed");
            disk.handle().sync_directory().expect("the name is durable");
            let mut committed = 1;
            disk.die_in_operation(choices.between(1, 40));
            for number in 1..100 {
                if put(&database, number).is_err() {
                    break;
                }
                committed = number + 1;
            }
            assert!(disk.is_dead(), "seed {seed}: the process died in an operation");
            disk.lose_power(&mut choices, &mut |fault, choices| {
                fault == Fault::NameLost && choices.below(2) == 0
            });
            drop(database);
            database = open(&disk).expect("opens again");
            let found = count(&database);
            assert!(
                committed <= found && found <= committed + 1,
                "seed {seed}: {committed} were committed, {found} found"
            );
        }
    }
}
