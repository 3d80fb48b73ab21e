//! SQLite as a state machine.

use std::path::{Path, PathBuf};

use jangada::raw::{ApplyResult, DurableStateMachine, Entry};
use jangada::StorageError;
use rusqlite::{Connection, MAIN_DB, OptionalExtension, backup::Progress};

use crate::sql;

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
             CREATE TABLE IF NOT EXISTS jangada_mark (id INTEGER PRIMARY KEY, mark BLOB)",
        )?;
        sql::forbid_nondeterministic_functions(&connection)?;
        Ok(Database { connection, file })
    }
}

impl<const RELEASE: u16> DurableStateMachine for Database<RELEASE> {
    /// The number of changed rows, or why the SQL has failed.
    type Reply = Result<u64, String>;

    const COMMAND_VERSION: u16 = RELEASE;
    /// Each checksum reads all rows. Choose more for a large database.
    const CHECKSUM_INTERVAL: u64 = 4096;

    fn mark(&self) -> Result<Option<Vec<u8>>, StorageError> {
        let select = "SELECT mark FROM jangada_mark";
        Ok(self.connection.query_row(select, [], |row| row.get(0)).optional()?)
    }

    fn begin(&mut self) -> Result<(), StorageError> {
        Ok(self.connection.execute_batch("BEGIN")?)
    }

    fn apply(&mut self, command: &Entry) -> Result<ApplyResult<Self::Reply>, StorageError> {
        let reply = sql::execute(&mut self.connection, command)?;
        // The text of an error may change with the version of SQLite.
        Ok(ApplyResult { digest: *reply.as_ref().unwrap_or(&u64::MAX), reply })
    }

    fn commit(&mut self, mark: &[u8]) -> Result<(), StorageError> {
        self.connection.execute("REPLACE INTO jangada_mark VALUES (1, ?)", [mark])?;
        Ok(self.connection.execute_batch("COMMIT")?)
    }

    /// A write that syncs the WAL, and with it all earlier commits. Unlike SQLite's own
    /// checkpoints, it waits for no reader.
    fn sync(&mut self) -> Result<(), StorageError> {
        let sql = "PRAGMA synchronous = FULL; PRAGMA user_version = 0; PRAGMA synchronous = NORMAL";
        Ok(self.connection.execute_batch(sql)?)
    }

    /// Copies the pages. `VACUUM INTO` could change the rowids.
    fn checkpoint(&mut self, into: &Path) -> Result<(), StorageError> {
        Ok(self.connection.backup(MAIN_DB, into.join(FILE), None::<fn(Progress)>)?)
    }

    fn checksum(&self, _command_version: u16) -> Result<Option<u64>, StorageError> {
        Ok(Some(sql::checksum(&self.connection)?))
    }
}
