//! Prints results: plain, as tables, or as JSON in etcdctl's format.

use std::io::{self, IsTerminal, Write};

use base64::prelude::{BASE64_STANDARD, Engine};
use comfy_table::{ContentArrangement, Table, presets};
use jangada_etcd::proto::etcdserverpb::ResponseHeader;
use jangada_etcd::proto::mvccpb::KeyValue;
use serde_json::{Map, Value, json};

/// Prints a line to standard error. Unlike `eprintln!`, does not panic if that is closed.
macro_rules! tell {
    ($($arguments:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!($crate::output::Escaping::new(std::io::stderr()), $($arguments)*);
    }};
}

/// The width of tables if the terminal's is unknown: pagers, mails and tickets show this many
/// columns.
const COLUMNS: u16 = 80;

/// A stream that escapes control characters if it is a terminal. Whoever may write one key could
/// otherwise drive the terminal of an operator who reads it. A pipe gets the bytes as they are.
pub(crate) struct Escaping<W> {
    stream: W,
    is_terminal: bool,
}

impl<W: IsTerminal> Escaping<W> {
    pub(crate) fn new(stream: W) -> Escaping<W> {
        Escaping { is_terminal: stream.is_terminal(), stream }
    }
}

impl<W: Write> Write for Escaping<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_terminal {
            return self.stream.write(bytes);
        }
        self.stream.write_all(jangada_text::escape_controls(bytes).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// Standard output, for all commands.
#[expect(clippy::disallowed_methods, reason = "this is what the others use")]
pub(crate) fn stdout() -> Escaping<io::StdoutLock<'static>> {
    Escaping::new(io::stdout().lock())
}

/// Prints a value to standard output as one line of JSON.
///
/// # Errors
///
/// Standard output cannot be written.
pub fn print_json(value: &Value) -> io::Result<()> {
    let mut out = stdout();
    serde_json::to_writer(&mut out, value)?;
    out.write_all(b"\n")
}

/// Prints a table to standard output, as wide as the terminal at most.
///
/// # Errors
///
/// Standard output cannot be written.
pub fn print_table(heading: &[&str], rows: &[Vec<String>]) -> io::Result<()> {
    let mut table = Table::new();
    table.load_style(presets::ASCII_FULL_CONDENSED);
    table.set_content_arrangement(ContentArrangement::Dynamic);
    table.set_width(columns());
    table.set_header(heading.iter().copied());
    for row in rows {
        table.add_row(row);
    }
    writeln!(stdout(), "{table}")
}

/// Prints a table without its `optional` columns, first to last, for as long as its cells would
/// wrap. An endpoint or an ID that wraps cannot be copied.
pub(crate) fn print_narrowed(
    heading: &[&str],
    rows: &[Vec<String>],
    optional: &[&str],
) -> io::Result<()> {
    let kept = kept_columns(heading, rows, optional, usize::from(columns()));
    let cells = |row: &Vec<String>| kept.iter().filter_map(|at| row.get(*at).cloned()).collect();
    let heading: Vec<&str> = kept.iter().map(|at| heading[*at]).collect();
    print_table(&heading, &rows.iter().map(cells).collect::<Vec<_>>())
}

fn kept_columns(
    heading: &[&str],
    rows: &[Vec<String>],
    optional: &[&str],
    width_max: usize,
) -> Vec<usize> {
    // A column has a border and two spaces, and the table one more border.
    let width = |at: &usize| {
        let cells = rows.iter().filter_map(|row| row.get(*at));
        cells.map(|cell| cell.chars().count()).fold(heading[*at].len(), usize::max) + 3
    };
    let mut kept: Vec<usize> = (0..heading.len()).collect();
    for name in optional {
        if kept.iter().map(width).sum::<usize>() >= width_max {
            kept.retain(|at| heading[*at] != *name);
        }
    }
    kept
}

fn columns() -> u16 {
    let size = rustix::termios::tcgetwinsize(&stdout().stream);
    size.map(|size| size.ws_col).ok().filter(|columns| *columns > 0).unwrap_or(COLUMNS)
}

/// As in etcdctl, zeros are omitted.
pub(crate) fn header_json(header: Option<ResponseHeader>) -> Value {
    let header = header.unwrap_or_default();
    let fields = [
        ("cluster_id", json!(header.cluster_id)),
        ("member_id", json!(header.member_id)),
        ("revision", json!(header.revision)),
        ("raft_term", json!(header.raft_term)),
    ];
    let set = fields.into_iter().filter(|(_, value)| *value != json!(0));
    Value::Object(set.map(|(name, value)| (name.to_owned(), value)).collect())
}

/// As in etcdctl, zeros and empty values are omitted.
pub(crate) fn key_value_json(kv: &KeyValue) -> Value {
    let mut map = Map::new();
    map.insert("key".to_owned(), json!(base64(&kv.key)));
    map.insert("create_revision".to_owned(), json!(kv.create_revision));
    map.insert("mod_revision".to_owned(), json!(kv.mod_revision));
    map.insert("version".to_owned(), json!(kv.version));
    if !kv.value.is_empty() {
        map.insert("value".to_owned(), json!(base64(&kv.value)));
    }
    if kv.lease != 0 {
        map.insert("lease".to_owned(), json!(kv.lease));
    }
    Value::Object(map)
}

pub(crate) const KEY_HEADING: &[&str] =
    &["key", "value", "created", "modified", "version", "lease"];

/// Wrapping a cell takes quadratic time, and a longer one cannot be read in a table anyway.
const CELL_BYTES_MAX: usize = 1024;

fn cell(bytes: &[u8]) -> String {
    match bytes.split_at_checked(CELL_BYTES_MAX) {
        Some((head, [_, ..])) => format!("{}... ({} bytes)", head.escape_ascii(), bytes.len()),
        _ => bytes.escape_ascii().to_string(),
    }
}

pub(crate) fn key_row(kv: &KeyValue) -> Vec<String> {
    vec![
        cell(&kv.key),
        cell(&kv.value),
        kv.create_revision.to_string(),
        kv.mod_revision.to_string(),
        kv.version.to_string(),
        if kv.lease == 0 { String::new() } else { format!("{:x}", kv.lease) },
    ]
}

pub(crate) fn bytes_text(bytes: u64) -> String {
    const UNITS: [&str; 4] = ["kB", "MB", "GB", "TB"];
    let mut value = bytes as f64;
    let mut unit = "B";
    for next in UNITS {
        if value < 1000.0 {
            break;
        }
        value /= 1000.0;
        unit = next;
    }
    if unit == "B" { format!("{bytes} B") } else { format!("{value:.1} {unit}") }
}

/// Standard base64 with padding.
pub(crate) fn base64(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(bytes)
}

/// A server's text on one line, without the control characters that could drive a terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_terminal_gets_escapes() {
        for (is_terminal, expect) in [(true, &br"a\x1b[2J"[..]), (false, b"a\x1b[2J")] {
            let mut out = Escaping { stream: Vec::new(), is_terminal };
            out.write_all(b"a\x1b[2J").expect("memory takes it");
            assert_eq!(out.stream, expect);
        }
    }

    #[test]
    fn optional_columns_are_dropped_until_no_cell_wraps() {
        let rows = [vec!["x".repeat(10), "y".repeat(5), "z".repeat(5)]];
        let kept = |width| kept_columns(&["a", "b", "c"], &rows, &["c", "b"], width);
        assert_eq!((kept(30), kept(29), kept(21)), (vec![0, 1, 2], vec![0, 1], vec![0]));
    }

    #[test]
    fn sizes_are_printed_in_decimal_units() {
        assert_eq!(bytes_text(0), "0 B");
        assert_eq!(bytes_text(999), "999 B");
        assert_eq!(bytes_text(20_480), "20.5 kB");
        assert_eq!(bytes_text(2_147_483_648), "2.1 GB");
    }

    #[test]
    fn header_json_omits_zero_fields() {
        let header = ResponseHeader { revision: 7, ..ResponseHeader::default() };
        assert_eq!(header_json(Some(header)), json!({"revision": 7}));
    }

    #[test]
    fn a_key_has_etcdctls_names() {
        let kv = KeyValue { key: "a".into(), mod_revision: 2, ..KeyValue::default() };
        let expect = json!({"key": "YQ==", "create_revision": 0, "mod_revision": 2, "version": 0});
        assert_eq!(key_value_json(&kv), expect);
    }
}
