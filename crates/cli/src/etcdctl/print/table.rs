//! The format `table`. The format `simple` prints the same cells with commas.

use std::io::{self, Write};

use jangada_etcd::proto::etcdserverpb as pb;

use super::{Report, Unprinted};
use crate::commands::member::member_row;

type Row = Vec<String>;

const MEMBER_HEADING: &[&str] =
    &["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER"];

const STATUS_HEADING: &[&str] = &[
    "ENDPOINT",
    "ID",
    "VERSION",
    "STORAGE VERSION",
    "DB SIZE",
    "IN USE",
    "PERCENTAGE NOT IN USE",
    "QUOTA",
    "IS LEADER",
    "IS LEARNER",
    "RAFT TERM",
    "RAFT INDEX",
    "RAFT APPLIED INDEX",
    "ERRORS",
    "DOWNGRADE TARGET VERSION",
    "DOWNGRADE ENABLED",
];

/// The heading and the rows, if the report has a table.
pub(super) fn cells(report: &Report<'_>) -> Option<(&'static [&'static str], Vec<Row>)> {
    Some(match *report {
        Report::MemberList(response) => {
            (MEMBER_HEADING, response.members.iter().map(member_row).collect())
        }
        Report::EndpointStatus(all) => (STATUS_HEADING, all.iter().map(status_row).collect()),
        Report::EndpointHealth(all) => {
            let rows = all.iter().map(|health| {
                let is_healthy = health.error.is_empty().to_string();
                vec![health.endpoint.clone(), is_healthy, health.took_text(), health.error.clone()]
            });
            (&["ENDPOINT", "HEALTH", "TOOK", "ERROR"], rows.collect())
        }
        Report::EndpointHashKv(all) => {
            let rows = all.iter().map(|(endpoint, response)| {
                vec![
                    endpoint.clone(),
                    response.hash.to_string(),
                    response.hash_revision.to_string(),
                ]
            });
            (&["ENDPOINT", "HASH", "HASH REVISION"], rows.collect())
        }
        Report::SnapshotStatus { status, keys } => {
            let row = vec![
                format!("{:x}", status.hash),
                status.revision.to_string(),
                keys.to_string(),
                size_text(status.total_bytes),
                status.storage_version.clone(),
            ];
            (&["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"], vec![row])
        }
        _ => return None,
    })
}

fn status_row((endpoint, status): &(String, pb::StatusResponse)) -> Row {
    let id = status.header.unwrap_or_default().member_id;
    let downgrade = status.downgrade_info.clone().unwrap_or_default();
    let used_percent = status.db_size_in_use.saturating_mul(100).checked_div(status.db_size);
    vec![
        endpoint.clone(),
        format!("{id:x}"),
        status.version.clone(),
        status.storage_version.clone(),
        size_text(status.db_size.unsigned_abs()),
        size_text(status.db_size_in_use.unsigned_abs()),
        format!("{}%", 100 - used_percent.unwrap_or(100)),
        size_text(status.db_size_quota.unsigned_abs()),
        (status.leader == id).to_string(),
        status.is_learner.to_string(),
        status.raft_term.to_string(),
        status.raft_index.to_string(),
        status.raft_applied_index.to_string(),
        status.errors.join(", "),
        downgrade.target_version,
        downgrade.enabled.to_string(),
    ]
}

/// A size in decimal units, with a tenth only below ten: `2.1 GB`, `20 kB`.
fn size_text(bytes: u64) -> String {
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let power = bytes.ilog(1000);
    let unit = ["B", "kB", "MB", "GB", "TB", "PB", "EB"][power as usize];
    let size = (bytes as f64 / 1000_u64.pow(power) as f64 * 10.0).round() / 10.0;
    if size < 10.0 { format!("{size:.1} {unit}") } else { format!("{size:.0} {unit}") }
}

/// Draws the table with a centred heading and right-aligned cells, whatever the terminal's width.
pub(super) fn write(out: &mut dyn Write, report: &Report<'_>) -> Result<(), Unprinted> {
    let (heading, rows) = cells(report).ok_or(Unprinted::Unsupported)?;
    let width = |(column, title): (usize, &&str)| {
        rows.iter().map(|row| row[column].trim().chars().count()).fold(title.len(), usize::max)
    };
    let widths: Vec<usize> = heading.iter().enumerate().map(width).collect();
    let rules = || widths.iter().map(|width| "\u{2500}".repeat(width + 2));
    write_line(out, TOP, rules())?;
    let titles = heading.iter().zip(&widths).map(|(title, width)| format!(" {title:^width$} "));
    write_line(out, SIDES, titles)?;
    if !rows.is_empty() {
        write_line(out, MIDDLE, rules())?;
    }
    for row in &rows {
        let cells =
            row.iter().zip(&widths).map(|(cell, width)| format!(" {:>width$} ", cell.trim()));
        write_line(out, SIDES, cells)?;
    }
    Ok(write_line(out, BOTTOM, rules())?)
}

/// The box-drawing characters at the left of a line, between its cells, and at its right.
type Borders = [&'static str; 3];

const TOP: Borders = ["\u{250c}", "\u{252c}", "\u{2510}"];
const SIDES: Borders = ["\u{2502}"; 3];
const MIDDLE: Borders = ["\u{251c}", "\u{253c}", "\u{2524}"];
const BOTTOM: Borders = ["\u{2514}", "\u{2534}", "\u{2518}"];

fn write_line(
    out: &mut dyn Write,
    [left, between, right]: Borders,
    cells: impl Iterator<Item = String>,
) -> io::Result<()> {
    writeln!(out, "{left}{}{right}", cells.collect::<Vec<_>>().join(between))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_a_tenth_only_below_ten() {
        let texts = [0, 9, 10, 999, 1000, 9_960, 20_480, 2_147_483_648].map(size_text);
        assert_eq!(texts, ["0 B", "9 B", "10 B", "999 B", "1.0 kB", "10 kB", "20 kB", "2.1 GB"]);
    }
}
