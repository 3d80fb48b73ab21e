//! `log dump` and `log check`: read a member's log offline, even if it is corrupted.

mod commands;

use std::io::{BufWriter, Write};
use std::path::Path;

use jangada_wal::inspect::{
    BatchFinding, Corruption, End, EntryFinding, Finding, SectionFinding, SegmentFinding,
};
use jangada_wal::{FileDisk, Lsn, inspect};
use serde_json::{Value, json};

use crate::arguments::{self, Format, Log, LogCommand};
use crate::failure::Failure;
use crate::output;

pub(crate) fn run(options: &arguments::Client, log: &Log) -> Result<(), Failure> {
    let json = options.output == Some(Format::Json);
    match &log.command {
        LogCommand::Dump { dir, commands } => dump(dir, json, *commands),
        LogCommand::Check { dir } => check(dir, json),
    }
}

/// Inspects the log in `dir`, which may also be a data directory, and prints the line that `text`
/// returns for each finding.
fn walk(dir: &Path, text: impl Fn(&Finding) -> Option<String>) -> Result<inspect::Totals, Failure> {
    let within = jangada_server::config::default_wal_dir(dir);
    let dir = if within.is_dir() { within.as_path() } else { dir };
    let failed = |problem: String| Failure::Failed(format!("{}: {problem}", dir.display()));
    let disk = FileDisk::read_only(dir).map_err(|error| {
        failed(format!("{error}; name the directory of a log, such as default.etcd/member/wal"))
    })?;
    let mut out = BufWriter::new(output::stdout());
    let mut written = Ok(());
    let totals = inspect::inspect(&disk, &mut |finding| {
        if let Some(line) = text(&finding).filter(|_| written.is_ok()) {
            written = writeln!(out, "{line}");
        }
    })
    .map_err(|error| failed(error.to_string()))?;
    written.and_then(|()| out.flush())?;
    Ok(totals)
}

fn dump(dir: &Path, json: bool, decodes: bool) -> Result<(), Failure> {
    let totals = walk(dir, |finding| {
        let command = if decodes { commands::decode(finding) } else { None };
        Some(match (command, json) {
            (None, false) => finding_text(finding),
            (None, true) => finding_json(finding).to_string(),
            (Some(command), false) => {
                format!("{}: {}", finding_text(finding), commands::text(&command))
            }
            (Some(command), true) => {
                let mut line = finding_json(finding);
                line["entry"]["command"] = commands::json(&command);
                line.to_string()
            }
        })
    })?;
    if json {
        return Ok(output::print_json(&totals_json(&totals))?);
    }
    Ok(writeln!(output::stdout(), "{}", totals_text(&totals))?)
}

fn check(dir: &Path, json: bool) -> Result<(), Failure> {
    let totals = walk(dir, |finding| match finding {
        Finding::Corruption(_) | Finding::Dropped(_) if json => {
            Some(finding_json(finding).to_string())
        }
        Finding::Corruption(_) | Finding::Dropped(_) | Finding::End { end: End::Torn, .. }
            if !json =>
        {
            Some(finding_text(finding))
        }
        _ => None,
    })?;
    if json {
        output::print_json(&totals_json(&totals))?;
    } else {
        writeln!(output::stdout(), "{}", totals_text(&totals))?;
    }
    match totals.corrupted {
        0 => Ok(()),
        corrupted => Err(Failure::Failed(format!(
            "the log is corrupt in {corrupted} places; 'jangada log dump' shows them"
        ))),
    }
}

fn totals_text(totals: &inspect::Totals) -> String {
    format!(
        "the log ends at entry {} of term {}: {} segments, {} batches, {} entries, {} corrupt \
         places, {} more dropped{}",
        totals.last.index,
        totals.last.term,
        totals.segments,
        totals.batches,
        totals.entries,
        totals.corrupted,
        totals.dropped,
        if totals.recovering {
            "; the member has lost entries and does not vote until it has recovered them"
        } else {
            ""
        }
    )
}

fn totals_json(totals: &inspect::Totals) -> Value {
    json!({"totals": {
        "segments": totals.segments,
        "batches": totals.batches,
        "entries": totals.entries,
        "last_index": totals.last.index.0,
        "last_term": totals.last.term.0,
        "damaged": totals.corrupted,
        "dropped": totals.dropped,
        "recovering": totals.recovering,
    }})
}

fn place_text(lsn: &Lsn) -> String {
    format!("segment {} byte {}", lsn.segment, lsn.offset)
}

fn finding_text(finding: &Finding) -> String {
    match finding {
        Finding::Segment(segment) => segment_text(segment),
        Finding::Batch(batch) => batch_text(batch),
        Finding::Section(section) => format!("    {section}"),
        Finding::Entry(entry) => entry_text(entry),
        Finding::Corruption(corruption) => format!("CORRUPT: {}", corruption_text(corruption)),
        Finding::Dropped(corruption) => {
            format!("corrupt, and repaired or dropped since: {}", corruption_text(corruption))
        }
        Finding::End { lsn, end } => format!("  {}: {}", place_text(lsn), end_text(*end)),
        Finding::Spare { name } => format!("spare file {name}"),
    }
}

fn end_text(end: End) -> &'static str {
    match end {
        End::Unwritten => "nothing is written after this",
        End::Continued => "continues in the next segment",
        End::Torn => "a batch that is not whole: it was being written at the end, or is just now",
    }
}

fn segment_text(segment: &SegmentFinding) -> String {
    let voters: Vec<String> =
        segment.configuration.voters.iter().map(ToString::to_string).collect();
    format!(
        "segment {}: {} bytes, term {}, vote {}, starts after entry {} of term {}, voters {}{}",
        segment.number,
        segment.file_bytes,
        segment.hard_state.term,
        segment.hard_state.vote.map_or("none".to_owned(), |vote| vote.to_string()),
        segment.start.index,
        segment.start.term,
        voters.join(", "),
        if segment.recovering { ", recovering" } else { "" }
    )
}

fn batch_text(batch: &BatchFinding) -> String {
    format!(
        "  batch {} at {}: {} bytes, {} entries{}",
        batch.sequence,
        place_text(&batch.lsn),
        batch.bytes,
        batch.entries,
        if batch.mirrored { "" } else { ", one of its two headers is corrupt" }
    )
}

fn entry_text(entry: &EntryFinding) -> String {
    let kind = entry
        .header
        .as_ref()
        .map_or_else(|| format!("kind {}", entry.kind), |header| format!("{:?}", header.kind));
    format!(
        "      entry {} term {} {kind}, {} bytes",
        entry.log_id.index, entry.log_id.term, entry.bytes
    )
}

fn corruption_text(corruption: &Corruption) -> String {
    match corruption {
        Corruption::SegmentHeader { number } => {
            format!("segment {number}: both copies of its header are corrupt")
        }
        Corruption::Format { number, found } => format!(
            "segment {number} is of format {found}, which this version does not know; read it \
             with the version that wrote it"
        ),
        Corruption::Truncated { lsn, file_bytes } => {
            format!("{}: the file ends here and had {file_bytes} bytes", place_text(lsn))
        }
        Corruption::Batch { lsn, until } => {
            format!("{}: no valid batch from here to byte {until}", place_text(lsn))
        }
        Corruption::Mirror { lsn } => {
            format!("{}: one of the batch's two headers is corrupt", place_text(lsn))
        }
        Corruption::Entry { lsn, log_id } => format!(
            "{}: entry {} of term {} is corrupt",
            place_text(lsn),
            log_id.index,
            log_id.term
        ),
    }
}

fn place_json(lsn: &Lsn) -> Value {
    json!({"segment": lsn.segment, "offset": lsn.offset})
}

fn section_json(section: &SectionFinding) -> Value {
    json!({"section": {
        "kind": format!("{:?}", section.kind).to_lowercase(),
        "group": format!("{:016x}", section.group),
        "member": section.member.to_string(),
        "term": section.hard_state.term.0,
        "vote": section.hard_state.vote.map(|vote| vote.to_string()),
        "after_index": section.after.index.0,
        "last_index": section.last.index.0,
        "note_bytes": section.metadata_bytes,
        "recovering": section.recovering,
    }})
}

fn finding_json(finding: &Finding) -> Value {
    match finding {
        Finding::Segment(segment) => json!({"segment": {
            "number": segment.number,
            "file_bytes": segment.file_bytes,
            "term": segment.hard_state.term.0,
            "vote": segment.hard_state.vote.map(|vote| vote.to_string()),
            "start_index": segment.start.index.0,
            "start_term": segment.start.term.0,
            "note_bytes": segment.metadata_bytes,
            "recovering": segment.recovering,
            "has_lost": segment.has_lost,
        }}),
        Finding::Batch(batch) => json!({"batch": {
            "place": place_json(&batch.lsn),
            "bytes": batch.bytes,
            "sequence": batch.sequence,
            "entries": batch.entries,
            "mirrored": batch.mirrored,
        }}),
        Finding::Section(section) => section_json(section),
        Finding::Entry(entry) => json!({"entry": {
            "index": entry.log_id.index.0,
            "term": entry.log_id.term.0,
            "place": place_json(&entry.lsn),
            "bytes": entry.bytes,
            "kind": entry.kind,
            "sound": entry.header.is_some(),
        }}),
        Finding::Corruption(corruption) => json!({"damage": corruption_text(corruption)}),
        Finding::Dropped(corruption) => json!({"dropped": corruption_text(corruption)}),
        Finding::End { lsn, end } => {
            json!({"end": {"place": place_json(lsn), "why": end_text(*end)}})
        }
        Finding::Spare { name } => json!({"spare": name}),
    }
}
