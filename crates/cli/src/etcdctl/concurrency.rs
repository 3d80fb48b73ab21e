//! `lock` and `elect`.
//!
//! They hold their keys as `jangada` does. So unlike etcdctl, `lock` sends its command SIGTERM when
//! the lock is lost, and both fail when another client deletes their key.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use jangada_etcd::proto::etcdserverpb::RangeResponse;

use super::exit::Exit;
use super::print::Report;
use super::session::Session;
use super::syntax::{Command, Flag, Kind, Line};
use crate::arguments::{Elect, Lock};
use crate::commands::lock::{self, Ended};
use crate::failure::Failure;
use crate::go;

pub(super) const LOCK: Command = Command::new(
    "lock",
    "<name> [command...]",
    "Hold a lock while a command runs, or until interrupted",
    lock,
)
.with_flags(&[Flag::new("ttl", Kind::Int, "seconds until the lock expires").or("10")]);

pub(super) const ELECT: Command = Command::new(
    "elect",
    "<name> [proposal]",
    "Campaign and lead until interrupted, or show the leaders",
    elect,
)
.with_flags(&[Flag::switch("listen", "only print the leaders").short('l')]);

/// The TTL of a session in etcd's client, in seconds, unless a positive one is given.
const SESSION_TTL: i64 = 60;

fn lock(line: &Line) -> Result<(), Exit> {
    let Some((name, command)) = line.operands.split_first() else {
        let complaint = "lock takes a lock name argument and an optional command to execute";
        return Err(Exit::bad_arguments(complaint));
    };
    let ttl = Some(line.int("ttl")).filter(|ttl| *ttl > 0).unwrap_or(SESSION_TTL);
    let lock = Lock { name: name.clone(), command: command.to_vec(), ttl };
    let session = connected(line)?;
    outcome(lock::hold(&session.options, &lock, &|held| announce(&session, held))?)
}

fn elect(line: &Line) -> Result<(), Exit> {
    let listen = line.is_on("listen");
    let (name, proposal) = match (&line.operands[..], listen) {
        ([name], true) => (name.clone(), None),
        ([name, proposal], false) => (name.clone(), Some(proposal.clone())),
        ([_], false) => return Err(Exit::bad_arguments("no proposal argument but -l not set")),
        ([_, _], true) => return Err(Exit::bad_arguments("proposal given but -l is set")),
        _ => {
            return Err(Exit::bad_arguments(
                "elect takes one election name argument and an optional proposal argument",
            ));
        }
    };
    let elect = Elect { name, proposal, listen, ttl: SESSION_TTL };
    let session = connected(line)?;
    outcome(lock::campaign_or_listen(&session.options, &elect, &|leader| {
        announce(&session, leader)
    })?)
}

/// Waits patiently for a member. Later requests keep their own limit, because a renewal that hangs
/// must not block the next.
pub(super) fn connected(line: &Line) -> Result<Session, Exit> {
    let session = Session::open(line)?;
    session.patient().wait_for_a_member()?;
    Ok(session)
}

fn announce(session: &Session, key: &RangeResponse) -> Result<(), Failure> {
    session.print(&Report::Get(key)).map_err(|exit| Failure::Command(exit.report()))
}

fn outcome(ended: Ended) -> Result<(), Exit> {
    match ended {
        Ended::Released => Ok(()),
        Ended::Ran(status) if status.success() => Ok(()),
        Ended::Ran(status) => Err(status_of_child(status)),
        Ended::NotStarted { program, error } => Err(Exit::error(failure_to_run(&program, &error))),
        Ended::Interrupted(_) => Err(Exit::error("context canceled")),
    }
}

/// The exit status of a failed command, and Go's words for it.
pub(super) fn status_of_child(status: ExitStatus) -> Exit {
    if let Some(code) = status.code() {
        return Exit::new(u8::try_from(code).unwrap_or(u8::MAX), format!("exit status {code}"));
    }
    let name = match status.signal().unwrap_or_default() {
        1 => "hangup".to_owned(),
        2 => "interrupt".to_owned(),
        9 => "killed".to_owned(),
        15 => "terminated".to_owned(),
        number => format!("signal {number}"),
    };
    Exit::new(u8::MAX, format!("signal: {name}"))
}

pub(super) fn failure_to_run(program: &OsStr, error: &io::Error) -> String {
    let name = program.as_bytes();
    if error.kind() == io::ErrorKind::NotFound && !name.contains(&b'/') {
        return format!("exec: {}: executable file not found in $PATH", go::quote(name));
    }
    format!("fork/exec {}: {error}", program.display())
}
