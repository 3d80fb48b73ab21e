//! Prints results: plain, as tables, or as JSON in etcdctl's format.

use std::io::{self, Write};

use comfy_table::{ContentArrangement, Table, presets};
use jangada_etcd::proto::etcdserverpb::ResponseHeader;
use jangada_etcd::proto::mvccpb::KeyValue;
use serde_json::{Map, Value, json};

/// Prints a line to standard error. Unlike `eprintln!`, does not panic if that is closed.
macro_rules! tell {
    ($($arguments:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), $($arguments)*);
    }};
}

/// The width of tables if the terminal's is unknown: pagers, mails and tickets show this many
/// columns.
const COLUMNS: u16 = 80;

/// Prints a value to standard output as one line of JSON.
///
/// # Errors
///
/// Standard output cannot be written.
pub fn print_json(value: &Value) -> io::Result<()> {
    let mut out = io::stdout().lock();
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
    writeln!(io::stdout().lock(), "{table}")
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
    let size = rustix::termios::tcgetwinsize(io::stdout());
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
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::with_capacity(bytes.len().div_ceil(3) * 4);
    for chunk in bytes.chunks(3) {
        let mut word = [0_u8; 3];
        word[..chunk.len()].copy_from_slice(chunk);
        let bits = u32::from_be_bytes([0, word[0], word[1], word[2]]);
        for place in 0..4 {
            let index = (bits >> (18 - 6 * place)) & 63;
            let letter = ALPHABET[index as usize];
            text.push(if place <= chunk.len() { char::from(letter) } else { '=' });
        }
    }
    text
}

/// A server's text on one line, without the control characters that could drive a terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_of_known_texts() {
        let check = |bytes: &[u8], expect: &str| assert_eq!(base64(bytes), expect);
        check(b"", "");
        check(b"f", "Zg==");
        check(b"fo", "Zm8=");
        check(b"foo", "Zm9v");
        check(b"foobar", "Zm9vYmFy");
        check(&[0xff, 0xfe, 0xfd], "//79");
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
