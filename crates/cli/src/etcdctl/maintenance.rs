//! `endpoint`, `defrag`, `alarm`, `downgrade` and `snapshot save`.

use std::io::Write;
use std::path::Path;
use std::time::Instant;

use futures_util::future::join_all;
use jangada_etcd::errors::ApiError;
use jangada_etcd::methods::Method;
use jangada_etcd::proto::etcdserverpb as pb;
use pb::alarm_request::AlarmAction;
use pb::downgrade_request::DowngradeAction;
use prost::Message;

use super::exit::{BAD_CONNECTION, Exit, INTERRUPTED};
use super::print::{Health, Report};
use super::session::Session;
use super::syntax::{Command, Flag, Kind, Line};
use crate::client::Client;
use crate::commands::snapshot::save_within;
use crate::go;
use crate::output;

const CLUSTER: Flag = Flag::switch("cluster", "use all members, not only the endpoints");

pub(super) const ENDPOINT: Command = Command::group(
    "endpoint",
    "Show the health, status or hash of each endpoint",
    &[
        Command::new("hashkv", "", "Hash each endpoint's history", hashkv)
            .with_flags(&[Flag::new("rev", Kind::Int, "last revision; 0 for the newest")]),
        Command::new("health", "", "Check that each endpoint reads and has no alarm", health),
        Command::new("status", "", "Show the status of each endpoint", status),
    ],
)
.with_flags(&[CLUSTER]);

pub(super) const DEFRAG: Command =
    Command::new("defrag", "", "Release the unused space of each endpoint", defrag)
        .with_flags(&[CLUSTER]);

pub(super) const ALARM: Command = Command::group(
    "alarm",
    "List or disarm alarms",
    &[
        Command::new("disarm", "", "Disarm all alarms, and print them", disarm),
        Command::new("list", "", "List the alarms", list_alarms),
    ],
);

pub(super) const DOWNGRADE: Command = Command::group(
    "downgrade",
    "Take a cluster of etcd back to an earlier version",
    &[
        Command::new("cancel", "", "Cancel a downgrade", |line| {
            downgrade(line, DowngradeAction::Cancel)
        }),
        Command::new("enable", "<version>", "Begin a downgrade", |line| {
            downgrade(line, DowngradeAction::Enable)
        }),
        Command::new("validate", "<version>", "Check that a downgrade is possible", |line| {
            downgrade(line, DowngradeAction::Validate)
        }),
    ],
);

pub(super) const SNAPSHOT_SAVE: Command =
    Command::new("save", "<file>", "Save a snapshot to a file, or with - to a pipe", save);

/// The endpoints that were named, or with `--cluster` the client URLs of all members.
fn endpoints(session: &Session) -> Result<Vec<String>, Exit> {
    if !session.line.is_on("cluster") {
        return Ok(session.options.endpoints.clone());
    }
    let listed = session.call(Method::MemberList, pb::MemberListRequest { linearizable: true });
    let listed: pb::MemberListResponse = listed.map_err(|exit| match exit.status {
        BAD_CONNECTION => Exit::error(exit.text()),
        _ => Exit::error(format!(
            "failed to fetch endpoints from etcd cluster member list: {}",
            exit.text()
        )),
    })?;
    Ok(listed.members.into_iter().flat_map(|member| member.client_ur_ls).collect())
}

fn health(line: &Line) -> Result<(), Exit> {
    let session = Session::open(line)?;
    let checks = endpoints(&session)?.into_iter().map(|endpoint| health_of(&session, endpoint));
    let all = Client::block_on(join_all(checks));
    session.print(&Report::EndpointHealth(&all))?;
    if all.iter().any(|health| !health.error.is_empty()) {
        return Err(Exit::error("unhealthy cluster"));
    }
    Ok(())
}

/// An endpoint is healthy if it answers a linearizable read, and the cluster has no alarm.
async fn health_of(session: &Session, endpoint: String) -> Health {
    let (member, begin) = (session.at(&endpoint), Instant::now());
    let request = pb::RangeRequest { key: "health".into(), ..pb::RangeRequest::default() };
    let read: Result<pb::RangeResponse, _> = member.unary(Method::Range, request).await;
    let took = Some(begin.elapsed());
    // A refusal of this user has been through consensus, too.
    if let Some(exit) = read.err().filter(|error| error.text() != ApiError::PermissionDenied.text())
    {
        let took = took.filter(|_| exit.status != BAD_CONNECTION);
        return Health { endpoint, took, error: exit.text().to_owned() };
    }
    let error = match member.unary(Method::Alarm, pb::AlarmRequest::default()).await {
        Ok(pb::AlarmResponse { alarms, .. }) if alarms.is_empty() => String::new(),
        Ok(pb::AlarmResponse { alarms, .. }) => {
            let names = alarms.iter().map(|alarm| format!("{} ", alarm.alarm().as_str_name()));
            format!("Active Alarm(s): {}", names.collect::<String>())
        }
        Err(_) => "Unable to fetch the alarm list".to_owned(),
    };
    Health { endpoint, took, error }
}

/// The responses by endpoint, and the last failure.
type Responses<R> = (Vec<(String, R)>, Option<Exit>);

/// Asks each endpoint for its `what`, and reports those that fail. A failed login ends the command.
fn ask_each<R: Message + Default + 'static>(
    session: &Session,
    what: &str,
    method: Method,
    request: impl Message + Copy + 'static,
) -> Result<Responses<R>, Exit> {
    let (mut responses, mut failure) = (Vec::new(), None);
    for endpoint in endpoints(session)? {
        match session.at(&endpoint).call(method, request) {
            Ok(response) => responses.push((endpoint, response)),
            Err(exit) if exit.status == BAD_CONNECTION => return Err(exit),
            Err(exit) => {
                tell!("Failed to get the {what} of endpoint {endpoint} ({})", exit.text());
                failure = Some(exit);
            }
        }
    }
    Ok((responses, failure))
}

fn status(line: &Line) -> Result<(), Exit> {
    let session = Session::open(line)?;
    let (all, failure) = ask_each(&session, "status", Method::Status, pb::StatusRequest {})?;
    session.print(&Report::EndpointStatus(&all))?;
    failure.map_or(Ok(()), |_| Err(Exit::already_reported()))
}

fn hashkv(line: &Line) -> Result<(), Exit> {
    let session = Session::open(line)?;
    let request = pb::HashKvRequest { revision: line.int("rev") };
    let (all, failure) = ask_each(&session, "hash", Method::HashKv, request)?;
    session.print(&Report::EndpointHashKv(&all))?;
    failure.map_or(Ok(()), Err)
}

fn defrag(line: &Line) -> Result<(), Exit> {
    let session = Session::open(line)?;
    let mut result = Ok(());
    for endpoint in endpoints(&session)? {
        let begin = Instant::now();
        let response = session.at(&endpoint).call(Method::Defragment, pb::DefragmentRequest {});
        let member =
            format!("etcd member[{endpoint}]. took {}", go::duration_text(begin.elapsed()));
        match response {
            Ok(pb::DefragmentResponse { .. }) => {
                writeln!(output::stdout(), "Finished defragmenting {member}")?;
            }
            Err(exit) if exit.status == BAD_CONNECTION => return Err(exit),
            Err(exit) => {
                tell!("Failed to defragment {member}. ({})", exit.text());
                result = Err(Exit::already_reported());
            }
        }
    }
    result
}

fn list_alarms(line: &Line) -> Result<(), Exit> {
    let [] = line.exactly("alarm list command accepts no arguments")?;
    let session = Session::open(line)?;
    session.print(&Report::Alarms(&session.call(Method::Alarm, pb::AlarmRequest::default())?))
}

fn disarm(line: &Line) -> Result<(), Exit> {
    let [] = line.exactly("alarm disarm command accepts no arguments")?;
    let session = Session::open(line)?;
    let listed: pb::AlarmResponse = session.call(Method::Alarm, pb::AlarmRequest::default())?;
    let mut disarmed = pb::AlarmResponse::default();
    for pb::AlarmMember { member_id, alarm } in listed.alarms {
        let request = pb::AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm };
        let response: pb::AlarmResponse = session.call(Method::Alarm, request)?;
        disarmed.alarms.extend(response.alarms);
    }
    session.print(&Report::Alarms(&disarmed))
}

fn downgrade(line: &Line, action: DowngradeAction) -> Result<(), Exit> {
    let version = match &line.texts()[..] {
        _ if action == DowngradeAction::Cancel => Ok(String::new()),
        [] => Err("TARGET_VERSION not provided"),
        [version] if version.is_empty() => Err("target version not provided"),
        [version] => Ok(version.clone()),
        _ => Err("too many arguments"),
    };
    let version = version.map_err(Exit::bad_arguments)?;
    let session = Session::open(line)?;
    let request = pb::DowngradeRequest { action: action.into(), version };
    let response = session.call(Method::Downgrade, request)?;
    session.print(&Report::Downgrade { response: &response, action: line.command().name })
}

fn save(line: &Line) -> Result<(), Exit> {
    let [name] = line.exactly("snapshot save expects one argument <filename>")?;
    let session = Session::open_patient(line)?;
    let interrupted = |exit: Exit| Exit { status: INTERRUPTED, ..exit };
    if session.options.endpoints.len() > 1 {
        let endpoints = session.options.endpoints.join(" ");
        let problem = "snapshot must be requested to one selected node, not multiple";
        return Err(Exit::new(INTERRUPTED, format!("{problem} [{endpoints}]")));
    }
    session.wait_for_a_member().map_err(interrupted)?;
    // Without a given limit, only a silence ends the transfer.
    let saved = save_within(&session.options, Path::new(&line.operands[0]), session.given_limit());
    let saved = saved.map_err(|failure| Exit::from(failure).with_status(INTERRUPTED))?;
    let Some((saved, _)) = saved else { return Ok(()) };
    writeln!(output::stdout(), "Snapshot saved at {name}")?;
    if !saved.version.is_empty() {
        writeln!(output::stdout(), "Server version {}", saved.version)?;
    }
    Ok(())
}
