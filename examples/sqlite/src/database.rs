//! SQLite as a state machine.

use std::path::{Path, PathBuf};

use jangada::{CommandBatch, DurableStateMachine, DurableView, Replicated, StorageError};
use rusqlite::{Connection, MAIN_DB, backup::Progress};

use crate::sql::{self, Command};

const FILE: &str = "database.sqlite";

/// A replicated SQLite database. `RELEASE` is the newest command version that it understands. A
/// real application has a constant there; this one contains two releases, to show an upgrade.
pub struct Database<const RELEASE: u16> {
    connection: Connection,
    /// Readers open this file, too.
    pub file: PathBuf,
}

impl<const RELEASE: u16> Database<RELEASE> {
    pub fn open(directory: &Path) -> Result<Self, StorageError> {
        let file = directory.join(FILE);
        let connection = Connection::open(&file)?;
        // Commits do not sync: the Raft log has done that already.
        connection.execute_batch(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL; PRAGMA foreign_keys = OFF;
             CREATE TABLE IF NOT EXISTS jangada_records (key INTEGER PRIMARY KEY, value BLOB)",
        )?;
        // On macOS, SQLite's syncs would otherwise leave the data in the drive's cache.
        connection.execute_batch("PRAGMA fullfsync = ON")?;
        sql::forbid_nondeterministic_functions(&connection)?;
        Ok(Database { connection, file })
    }
}

impl<const RELEASE: u16> Replicated for Database<RELEASE> {
    type Command = Command;
    /// The number of changed rows, or why the SQL has failed.
    type Reply = Result<u64, String>;

    const COMMAND_VERSION: u16 = RELEASE;
    /// Each checksum reads all rows. Choose more for a large database.
    const CHECKSUM_INTERVAL: u64 = 4096;

    fn command_version(command: &Command) -> u16 {
        if command.author.is_some() { 2 } else { 1 }
    }
}

impl<const RELEASE: u16> DurableStateMachine for Database<RELEASE> {
    fn apply(&mut self, batch: CommandBatch<'_, Self>) -> Result<(), StorageError> {
        let connection = &mut self.connection;
        connection.execute_batch("BEGIN")?;
        let records =
            batch.apply(|command, context| sql::execute(connection, &command, context))?;
        sql::store_records(connection, records)?;
        Ok(connection.execute_batch("COMMIT")?)
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StorageError> {
        Ok(sql::read_records(&self.connection)?)
    }

    /// A write that syncs the WAL, and with it all earlier commits. Unlike SQLite's own
    /// checkpoints, it waits for no reader.
    fn sync(&mut self) -> Result<(), StorageError> {
        let sql = "PRAGMA synchronous = FULL; PRAGMA user_version = 0; PRAGMA synchronous = NORMAL";
        Ok(self.connection.execute_batch(sql)?)
    }

    /// Copies the pages. `VACUUM INTO` could change the rowids.
    fn view(&mut self, scratch: &Path) -> Result<DurableView, StorageError> {
        self.connection.backup(MAIN_DB, scratch.join(FILE), None::<fn(Progress)>)?;
        Ok(DurableView::Files)
    }

    fn checksum(&self, _command_version: u16) -> Result<Option<u64>, StorageError> {
        Ok(Some(sql::checksum(&self.connection)?))
    }
}
