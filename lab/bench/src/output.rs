//! Prints results to standard output, in the style of the other commands of `jangada`.

use std::io::{self, Write};

use comfy_table::{ContentArrangement, Table, presets};
use serde_json::Value;

/// Prints a line of progress to standard error. Unlike `eprintln!`, does not panic if that is
/// closed.
macro_rules! tell {
    ($($arguments:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), $($arguments)*);
    }};
}

/// The width of tables if the terminal's is unknown.
const COLUMNS: u16 = 80;

pub(crate) fn print_json(value: &Value) -> io::Result<()> {
    writeln!(io::stdout().lock(), "{value}")
}

pub(crate) fn print_table(heading: &[&str], rows: &[Vec<String>]) -> io::Result<()> {
    let terminal = rustix::termios::tcgetwinsize(io::stdout()).ok();
    let columns = terminal.map(|size| size.ws_col).filter(|columns| *columns > 0);
    let mut table = Table::new();
    table.load_style(presets::ASCII_FULL_CONDENSED);
    table.set_content_arrangement(ContentArrangement::Dynamic);
    table.set_width(columns.unwrap_or(COLUMNS));
    table.set_header(heading.iter().copied());
    for row in rows {
        table.add_row(row);
    }
    writeln!(io::stdout().lock(), "{table}")
}

pub(crate) fn time_text(microseconds: u64) -> String {
    let value = microseconds as f64;
    match microseconds {
        0..1000 => format!("{microseconds} us"),
        1000..1_000_000 => format!("{:.2} ms", value / 1e3),
        _ => format!("{:.2} s", value / 1e6),
    }
}

pub(crate) fn bytes_text(bytes: u64) -> String {
    let value = bytes as f64;
    match bytes {
        0..1000 => format!("{bytes} B"),
        1000..1_000_000 => format!("{:.1} kB", value / 1e3),
        1_000_000..1_000_000_000 => format!("{:.1} MB", value / 1e6),
        _ => format!("{:.1} GB", value / 1e9),
    }
}
