//! Runs the SQL of clients, so that it has the same effect on every member.

use std::fmt::Write;
use std::path::Path;
use std::time::UNIX_EPOCH;

use jangada::{Context, MetadataRecords, StorageError};
use rusqlite::functions::FunctionFlags;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Error, ErrorCode, OpenFlags, Row};
use serde::{Deserialize, Serialize};

/// Limits the result of a query, which is held in memory.
const RESULT_BYTES_MAX: usize = 64 << 20;

/// Functions that read a clock, random numbers, or the state of one connection or program.
const NONDETERMINISTIC: &str = "random randomblob date time datetime julianday unixepoch strftime \
    timediff current_date current_time current_timestamp changes total_changes last_insert_rowid \
    sqlite_version sqlite_source_id";

/// Makes the functions fail whose results could differ between members. They are replaced, since an
/// authorizer does not see those in a column's `DEFAULT`.
pub fn forbid_nondeterministic_functions(connection: &Connection) -> Result<(), Error> {
    for name in NONDETERMINISTIC.split_whitespace() {
        let refuse = move |_: &mut rusqlite::functions::Context<'_>| {
            let advice = format!("{name}() may differ between members; send its value instead");
            Err::<i64, _>(Error::UserFunctionError(advice.into()))
        };
        connection.create_scalar_function(name, -1, FunctionFlags::SQLITE_UTF8, refuse)?;
    }
    Ok(())
}

/// What a client proposes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Command {
    pub sql: String,
    /// Has the command recorded in the table `jangada_audit`. Needs command version 2.
    #[serde(default)]
    pub author: Option<String>,
}

/// Applies a command completely or not at all. The outer error is a failure of the storage.
pub fn execute(
    connection: &mut Connection,
    Command { sql, author }: &Command,
    context: &Context,
) -> Result<Result<u64, String>, StorageError> {
    // `OR ROLLBACK` would undo the earlier commands of the batch, and batches differ by member.
    if sql.to_ascii_lowercase().contains("rollback") {
        return Ok(Err("the word ROLLBACK is not allowed; a failed command is undone".to_owned()));
    }
    connection.execute_batch("SAVEPOINT command")?;
    let before = connection.total_changes();
    connection.authorizer(Some(authorize))?;
    let executed = connection.execute_batch(sql);
    connection.authorizer(None::<fn(AuthContext<'_>) -> Authorization>)?;
    let changed = connection.total_changes() - before;
    let time_ms = context.time.duration_since(UNIX_EPOCH)?.as_millis().try_into()?;
    let record = |author| audit(connection, (time_ms, author, sql));
    if let Err(error) = executed.and_then(|()| author.as_deref().map_or(Ok(()), record)) {
        if is_storage_failure(&error) {
            return Err(error.into());
        }
        connection.execute_batch("ROLLBACK TO command; RELEASE command")?;
        return Ok(Err(error.to_string()));
    }
    connection.execute_batch("RELEASE command")?;
    Ok(Ok(changed))
}

/// Records the time, author and SQL of a command. The first command of version 2 creates the table,
/// and not the upgrade of a member, so the schema changes at the same entry on every member.
fn audit(connection: &Connection, row: (i64, &str, &str)) -> Result<(), Error> {
    connection.execute_batch(
        "CREATE TABLE IF NOT EXISTS jangada_audit (time_ms INTEGER, author TEXT, sql TEXT)",
    )?;
    connection.execute("INSERT INTO jangada_audit VALUES (?, ?, ?)", row).map(drop)
}

/// Stores the library's records, within the transaction of their batch.
pub fn store_records(connection: &Connection, records: MetadataRecords<'_>) -> Result<(), Error> {
    let mut replace = connection.prepare("REPLACE INTO jangada_records VALUES (?, ?)")?;
    for record in records {
        let key = record.key().cast_signed();
        match record.value() {
            Some(value) => replace.execute((key, value))?,
            None => connection.execute("DELETE FROM jangada_records WHERE key = ?", [key])?,
        };
    }
    Ok(())
}

pub fn read_records(connection: &Connection) -> Result<Vec<(u64, Vec<u8>)>, Error> {
    let mut select = connection.prepare("SELECT key, value FROM jangada_records")?;
    select.query_map([], |row| Ok((i64::cast_unsigned(row.get(0)?), row.get(1)?)))?.collect()
}

/// Whether another member might not meet this error.
fn is_storage_failure(error: &Error) -> bool {
    use ErrorCode::*;
    error.sqlite_error_code().is_some_and(|code| {
        !matches!(
            code,
            Unknown | ConstraintViolation | TypeMismatch | TooBig | AuthorizationForStatementDenied
        )
    })
}

/// Allows what stays within the transaction and the database, and leaves our own tables alone.
fn authorize(context: AuthContext<'_>) -> Authorization {
    use AuthAction::*;
    let is_ours = |name: &str| name.to_ascii_lowercase().starts_with("jangada_");
    let is_allowed = match context.action {
        // Members have different records while they apply the same command, and different pages.
        Read { table_name, .. } => {
            !["jangada_records", "dbstat"].iter().any(|name| name.eq_ignore_ascii_case(table_name))
        }
        CreateIndex { index_name: name, table_name }
        | CreateTrigger { trigger_name: name, table_name } => {
            !is_ours(name) && !is_ours(table_name) && context.database_name == Some("main")
        }
        CreateTable { table_name: name } | CreateView { view_name: name } => {
            !is_ours(name) && context.database_name == Some("main")
        }
        AlterTable { table_name, .. }
        | DropTable { table_name }
        | Insert { table_name }
        | Update { table_name, .. }
        | Delete { table_name } => !is_ours(table_name),
        DropIndex { .. } | DropTrigger { .. } | DropView { .. } | Reindex { .. } => true,
        Select | Function { .. } | Recursive => true,
        _ => false,
    };
    if is_allowed { Authorization::Allow } else { Authorization::Deny }
}

/// Opens a connection for queries, which runs next to the connection that applies commands.
pub fn open_reader(file: &Path) -> Result<Connection, Error> {
    let mut connection = Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    connection.authorizer(Some(authorize))?;
    Ok(connection)
}

/// Returns one line for each row, with tabs between the values.
pub fn query(connection: &Connection, sql: &str) -> Result<String, Box<dyn std::error::Error>> {
    let mut statement = connection.prepare(sql)?;
    let (mut rows, mut text) = (statement.query([])?, String::new());
    while let Some(row) = rows.next()? {
        write_row(row, &mut text)?;
        if text.len() > RESULT_BYTES_MAX {
            return Err(format!("the result exceeds {RESULT_BYTES_MAX} bytes; add a LIMIT").into());
        }
    }
    Ok(text)
}

/// Adds the checksums of all rows and definitions, so that their order does not matter.
pub fn checksum(connection: &Connection) -> Result<u64, Error> {
    let tables =
        "SELECT name FROM sqlite_schema WHERE type = 'table' AND name <> 'jangada_records'";
    let mut selects = vec!["SELECT name, sql FROM sqlite_schema".to_owned()];
    for name in connection.prepare(tables)?.query_map([], |row| row.get::<_, String>(0))? {
        selects.push(format!("SELECT * FROM \"{}\"", name?.replace('"', "\"\"")));
    }
    let mut sum = 0_u64;
    for select in selects {
        let mut statement = connection.prepare(&select)?;
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            let mut text = select.clone();
            write_row(row, &mut text)?;
            sum = sum.wrapping_add(crc32c::crc32c(text.as_bytes()).into());
        }
    }
    Ok(sum)
}

fn write_row(row: &Row<'_>, text: &mut String) -> Result<(), Error> {
    let columns = row.as_ref().column_count();
    for column in 0..columns {
        let written = match row.get_ref(column)? {
            ValueRef::Null => write!(text, "NULL"),
            ValueRef::Integer(number) => write!(text, "{number}"),
            ValueRef::Real(number) => write!(text, "{number:?}"),
            ValueRef::Text(bytes) => write!(text, "{}", String::from_utf8_lossy(bytes)),
            ValueRef::Blob(bytes) => bytes.iter().try_for_each(|byte| write!(text, "{byte:02x}")),
        };
        written.expect("a string grows");
        text.push(if column + 1 == columns { '\n' } else { '\t' });
    }
    Ok(())
}
