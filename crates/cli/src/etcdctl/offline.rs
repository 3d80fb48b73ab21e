//! The commands of `etcdutl`, which work on files.

use std::path::Path;

use jangada_server::etcd_file;

use super::exit::{BAD_FEATURE, Exit};
use super::print::{Printer, Report};
use super::syntax::{Command, Flag, Kind, Line};
use crate::commands::snapshot::{check_kind, restore_directory};
use crate::failure::Failure;

const DATA_DIR: Flag = Flag::new("data-dir", Kind::Text, "data directory");

pub(super) const STATUS: Command =
    Command::new("status", "<file>", "Verify a snapshot, and print its hash and size", status);

pub(super) const RESTORE: Command =
    Command::new("restore", "<file>", "Restore a snapshot as a member of a new cluster", restore)
        .with_flags(&[
            Flag::new("bump-revision", Kind::Uint, "least rise of the revision; 0 keeps it"),
            DATA_DIR,
            Flag::new("initial-advertise-peer-urls", Kind::Text, "peer URLs of this member"),
            Flag::new("initial-cluster", Kind::Text, "all initial members, as NAME=URL,..."),
            Flag::new("initial-cluster-token", Kind::Text, "token that identifies the new cluster")
                .or("etcd-cluster"),
            Flag::new("initial-memory-map-size", Kind::Uint, "no effect: no file is mapped"),
            Flag::switch("mark-compacted", "no effect: raising the revision also compacts"),
            Flag::new("name", Kind::Text, "name of this member").or("default"),
            Flag::switch("skip-hash-check", "accept a file without a checksum"),
            Flag::new("wal-dir", Kind::Text, "directory for the Raft log"),
        ]);

pub(super) const DEFRAG: Command = Command::new("defrag", "", "Not supported", |line| {
    unsupported(line, "a member releases unused space automatically, or on 'etcdctl defrag'")
})
.with_flags(&[DATA_DIR]);

pub(super) const HASHKV: Command = Command::new("hashkv", "<file>", "Not supported", |line| {
    unsupported(line, "ask a running member with 'etcdctl endpoint hashkv'")
})
.with_flags(&[Flag::new("rev", Kind::Int, "last revision")]);

pub(super) const MIGRATE: Command = Command::new("migrate", "", "Not supported", |line| {
    unsupported(line, "to move between etcd and Jangada, see 'jangada migrate --help'")
})
.with_flags(&[
    DATA_DIR,
    Flag::switch("force", "ignore errors"),
    Flag::new("target-version", Kind::Text, "version of the schema"),
]);

fn status(line: &Line) -> Result<(), Exit> {
    let [_] = line.exactly("snapshot status requires exactly one argument")?;
    let (path, printer) = (Path::new(&line.operands[0]), Printer::of(&line.text("write-out"))?);
    check_kind(path)?;
    let status = etcd_file::status(path).map_err(Failure::from)?;
    let keys = etcd_file::count_existing_keys(path).map_err(Failure::from)?;
    printer.print(&Report::SnapshotStatus { status: &status, keys })
}

/// Prints nothing on standard output, as etcdutl.
fn restore(line: &Line) -> Result<(), Exit> {
    let [_] = line.exactly("snapshot restore requires exactly one argument")?;
    let what = line.to_clap_args(&["initial-memory-map-size"], Vec::new())?;
    let (restored, data_dir) = restore_directory(&what)?;
    tell!("Restored revision {} into {data_dir}", restored.revision);
    Ok(())
}

fn unsupported(line: &Line, advice: &str) -> Result<(), Exit> {
    let name = line.command().name;
    let problem =
        format!("this etcdutl is Jangada, and has no '{name}' for etcd's files; {advice}");
    Err(Exit::new(BAD_FEATURE, problem))
}
