//! Runs the database in the simulator.

use std::path::Path;

use jangada::raw::{ApplyResult, DurableStateMachine, Entry};
use jangada::StorageError;
use jangada_sim::{
    Choices, Fault, FaultPlan, Plan, Scenario, Simulation, SweepOptions, explore, open_durable,
};
use jangada_sqlite::database::Database;
use rusqlite::Connection;

const SCHEMA: &str =
    "CREATE TABLE IF NOT EXISTS stock (item TEXT UNIQUE, count CHECK (count < 20))";

fn command(choices: &mut Choices, _: u64) -> Vec<u8> {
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
    format!("{SCHEMA}; {sql:800}").into_bytes()
}

fn options(simulation: &dyn Scenario) -> SweepOptions<'_> {
    let faults = FaultPlan { given: vec![(Fault::ProcessKilled, 30_000)], ..FaultPlan::all() };
    let plan = Plan { faults, ..Plan::default() };
    SweepOptions { plan, worlds: vec![simulation], seeds_max: 12, threads: 1 }
}

#[test]
fn members_stay_equal_whatever_sql_their_clients_send() {
    let simulation =
        Simulation::durable("sqlite", |disk, _| open_durable(disk, Database::<1>::open), command);
    let held = explore(&options(&simulation)).unwrap_or_else(|found| panic!("{found}"));
    println!("{} commands, {} snapshots", held.requests, held.operator_actions.snapshots);
    assert!(held.operator_actions.snapshots > 0);
}

struct Unguarded(Connection);

impl Unguarded {
    fn open(directory: &Path) -> Result<Unguarded, StorageError> {
        let connection = Connection::open(directory.join("database"))?;
        connection.execute_batch(
            "PRAGMA synchronous = OFF; CREATE TABLE IF NOT EXISTS jangada_mark (id PRIMARY KEY, mark);
             CREATE TABLE IF NOT EXISTS draws (number)",
        )?;
        Ok(Unguarded(connection))
    }
}

impl DurableStateMachine for Unguarded {
    type Reply = usize;

    fn mark(&self) -> Result<Option<Vec<u8>>, StorageError> {
        Ok(self.0.query_row("SELECT max(mark) FROM jangada_mark", [], |row| row.get(0))?)
    }

    fn begin(&mut self) -> Result<(), StorageError> {
        Ok(self.0.execute_batch("BEGIN")?)
    }

    fn apply(&mut self, command: &Entry) -> Result<ApplyResult<usize>, StorageError> {
        let reply = self.0.execute(str::from_utf8(command.payload())?, [])?;
        Ok(ApplyResult { reply, digest: reply as u64 })
    }

    fn commit(&mut self, mark: &[u8]) -> Result<(), StorageError> {
        self.0.execute("REPLACE INTO jangada_mark VALUES (1, ?)", [mark])?;
        Ok(self.0.execute_batch("COMMIT")?)
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        Ok(())
    }

    fn checkpoint(&mut self, into: &Path) -> Result<(), StorageError> {
        self.0.execute("VACUUM INTO ?", [into.join("database").to_str()])?;
        Ok(())
    }

    fn checksum(&self, _: u16) -> Result<Option<u64>, StorageError> {
        Ok(Some(jangada_sqlite::sql::checksum(&self.0)?))
    }
}

#[test]
fn the_simulator_finds_random_in_sql() {
    let command = |_: &mut Choices, number| {
        let value = if number == 40 { "random()" } else { "4" };
        format!("INSERT INTO draws VALUES ({value})").into_bytes()
    };
    let simulation =
        Simulation::durable("draws", |disk, _| open_durable(disk, Unguarded::open), command)
            .describe(|sql| String::from_utf8_lossy(sql).into_owned());
    let found = explore(&options(&simulation)).expect_err("the bug is found");
    let reason = &found.first.failure.reason;
    println!("{reason}");
    assert!(reason.contains("after #40 (INSERT INTO draws VALUES (random()))"), "{found}");
}
