//! Runs the database in the simulator.

use std::path::Path;

use jangada::{CommandBatch, DurableStateMachine, DurableView, Replicated, StorageError};
use jangada_sim::{Choices, Simulation};
use jangada_sqlite::database::Database;
use jangada_sqlite::sql::{self, Command};
use rusqlite::Connection;

const SCHEMA: &str =
    "CREATE TABLE IF NOT EXISTS stock (item TEXT UNIQUE, count CHECK (count < 20))";

fn command(choices: &mut Choices, _: u64) -> Command {
    let item = choices.below(30);
    let sql = match choices.below(8) {
        0 => format!("DELETE FROM stock WHERE item = '{item}'"),
        1 => "UPDATE stock SET count = count + 1; SELECT nonsense".to_owned(),
        2 => format!("INSERT OR ROLLBACK INTO stock VALUES ('{item}', 0)"),
        3 => format!("INSERT INTO stock VALUES ('{item}', random() % 5)"),
        4 => "DELETE FROM stock; COMMIT".to_owned(),
        _ => format!(
            "INSERT INTO stock VALUES ('{item}', 1) ON CONFLICT DO UPDATE SET count = count + rowid"
        ),
    };
    Command { sql: format!("{SCHEMA}; {sql}"), author: None }
}

#[test]
fn members_stay_equal_whatever_sql_their_clients_send() {
    Simulation::durable("sqlite", Database::<1>::open, command).seeds(0..12).test();
}

/// A database that runs any SQL.
struct Unguarded(Connection);

impl Unguarded {
    fn open(directory: &Path) -> Result<Unguarded, StorageError> {
        let connection = Connection::open(directory.join("database"))?;
        connection.execute_batch(
            "PRAGMA synchronous = OFF; CREATE TABLE IF NOT EXISTS draws (number);
             CREATE TABLE IF NOT EXISTS jangada_records (key INTEGER PRIMARY KEY, value BLOB)",
        )?;
        Ok(Unguarded(connection))
    }
}

impl Replicated for Unguarded {
    type Command = String;
    type Reply = usize;
}

impl DurableStateMachine for Unguarded {
    fn apply(&mut self, batch: CommandBatch<'_, Self>) -> Result<(), StorageError> {
        let transaction = self.0.transaction()?;
        let records = batch.apply(|sql, _| Ok(transaction.execute(&sql, [])?))?;
        sql::store_records(&transaction, records)?;
        Ok(transaction.commit()?)
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StorageError> {
        Ok(sql::read_records(&self.0)?)
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    fn view(&mut self, scratch: &Path) -> Result<DurableView, StorageError> {
        self.0.execute("VACUUM INTO ?", [scratch.join("database").to_str()])?;
        Ok(DurableView::Files)
    }

    fn checksum(&self, _: u16) -> Result<Option<u64>, StorageError> {
        Ok(Some(sql::checksum(&self.0)?))
    }
}

#[test]
fn the_simulator_finds_random_in_sql() {
    let command = |_: &mut Choices, number| {
        format!("INSERT INTO draws VALUES ({})", if number == 40 { "random()" } else { "4" })
    };
    let simulation = Simulation::durable("draws", Unguarded::open, command);
    let found = simulation.try_test().expect_err("the bug is found");
    println!("{}", found.reason);
    assert!(found.reason.contains("INSERT INTO draws VALUES (random())"), "{found}");
}
