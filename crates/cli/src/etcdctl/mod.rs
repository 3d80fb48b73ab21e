//! The command line under the names `etcdctl` and `etcdutl` (`docs/reference/etcdctl.md`).
//!
//! Scripts around etcd cut fields out of etcdctl's output and test its exit statuses, and they must
//! keep working when an image replaces the program with a link to this one. Those forms differ from
//! the ones of `jangada` in nearly every command. So the name of the program selects this front end
//! once, in `main`, and no command of `jangada` asks under which name it runs.
//!
//! A command is a row in a table ([`syntax::Command`]) and a function. The function checks its
//! operands, sends a request through a [`session::Session`], and passes the response to the
//! session's [`print::Printer`]. Commands that do more than that (`lock`, `elect`, `make-mirror`,
//! `snapshot` and `check`) call the code of `jangada`.
//!
//! Error messages are etcdctl's, because scripts search for them.

mod auth;
mod check;
mod cluster;
mod codec;
mod concurrency;
mod exit;
mod help;
mod kv;
mod lease;
mod maintenance;
mod offline;
mod print;
mod session;
mod syntax;
mod txn;
mod watch;

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use crate::output;
use exit::Exit;
use syntax::{Action, Command, Flag, Kind, Line};

/// The release whose behaviour this module has, and with which the tests compare it.
const VERSION: &str = "3.7.5";

static ETCDCTL: Command = Command::group(
    "etcdctl",
    "The client of the etcd v3 API, as Jangada provides it",
    &[
        maintenance::ALARM,
        auth::AUTH,
        check::CHECK,
        kv::COMPACTION,
        help::COMPLETION,
        maintenance::DEFRAG,
        kv::DEL,
        maintenance::DOWNGRADE,
        concurrency::ELECT,
        maintenance::ENDPOINT,
        kv::GET,
        help::HELP,
        lease::LEASE,
        concurrency::LOCK,
        cluster::MAKE_MIRROR,
        cluster::MEMBER,
        cluster::MOVE_LEADER,
        help::OPTIONS,
        kv::PUT,
        auth::ROLE,
        // etcdctl 3.7 answers `status` and `restore` with its help text and success, which a script
        // from before 3.6 would take for a checked or restored backup.
        Command::group(
            "snapshot",
            "Save, check and restore snapshots",
            &[offline::RESTORE, maintenance::SNAPSHOT_SAVE, offline::STATUS],
        ),
        txn::TXN,
        auth::USER,
        PRINT_VERSION,
        watch::WATCH,
    ],
)
.with_flags(session::GLOBAL_FLAGS);

static ETCDUTL: Command = Command::group(
    "etcdutl",
    "The tool for etcd's snapshot files, as Jangada provides it",
    &[
        help::COMPLETION,
        offline::DEFRAG,
        offline::HASHKV,
        help::HELP,
        offline::MIGRATE,
        Command::group(
            "snapshot",
            "Check and restore snapshots",
            &[offline::RESTORE, offline::STATUS],
        ),
        PRINT_VERSION,
    ],
)
.with_flags(&[
    Flag::new("timeout", Kind::Duration, "no effect: snapshot files are not locked").or("10s"),
    print::WRITE_OUT,
]);

const PRINT_VERSION: Command = Command::new("version", "", "Print the version", print_version);

/// The program that a link of this name stands for.
pub(crate) fn tool_named(name: &str) -> Option<&'static Command> {
    [&ETCDCTL, &ETCDUTL].into_iter().find(|tool| tool.name == name)
}

pub(crate) fn main(tool: &'static Command, words: Vec<OsString>) -> ExitCode {
    run(tool, words).map_or_else(|exit| ExitCode::from(exit.report()), |()| ExitCode::SUCCESS)
}

fn run(tool: &'static Command, words: Vec<OsString>) -> Result<(), Exit> {
    let (path, words) = syntax::find(tool, words);
    let line = Line::parse(&path, words).map_err(|problem| help::misuse(&path, &problem))?;
    match (&line.command().action, line.texts().first()) {
        // After a group, etcdctl prints its help and succeeds, so `snapshot sve` passes for a
        // backup.
        (Action::Group(_), Some(word)) => {
            let name = Vec::from_iter(path.iter().map(|command| command.name)).join(" ");
            let advice = format!("Run '{name} --help' for usage.");
            Err(Exit::error(format!("unknown command {word:?} for {name:?}\n{advice}")))
        }
        (Action::Run(run), _) if !line.is_on("help") => run(&line),
        _ => help::print(&path),
    }
}

fn print_version(line: &Line) -> Result<(), Exit> {
    let (api, _) = VERSION.rsplit_once('.').expect("a version has three parts");
    let name = line.path[0].name;
    Ok(writeln!(output::stdout(), "{name} version: {VERSION}\nAPI version: {api}")?)
}
