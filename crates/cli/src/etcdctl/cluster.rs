//! `member`, `move-leader` and `make-mirror`.

use std::ffi::OsString;
use std::io::Write;

use jangada_etcd::methods::Method;
use jangada_etcd::proto::etcdserverpb as pb;
use prost::Message;

use super::exit::Exit;
use super::kv::{CONSISTENCY, exclusive, is_serializable};
use super::print::{Format, Report};
use super::session::{Session, ask_password};
use super::syntax::{Command, Flag, Kind, Line};
use crate::output;
use crate::{arguments, commands, go};

const PEER_URLS: Flag = Flag::new("peer-urls", Kind::Text, "peer URLs, separated by commas");

pub(super) const MEMBER: Command = Command::group(
    "member",
    "List, add, remove, promote and update members",
    &[
        Command::new("add", "<name>", "Add a member, and print its environment", add)
            .with_flags(&[Flag::switch("learner", "add it as a learner"), PEER_URLS]),
        Command::new("list", "", "List the members", list).with_flags(&[CONSISTENCY]),
        Command::new("promote", "<ID>", "Promote a learner to a voter", promote),
        Command::new("remove", "<ID>", "Remove a member", remove),
        Command::new("update", "<ID>", "Change the peer URLs of a member", update)
            .with_flags(&[PEER_URLS]),
    ],
);

pub(super) const MOVE_LEADER: Command =
    Command::new("move-leader", "<ID>", "Transfer leadership to another member", move_leader);

pub(super) const MAKE_MIRROR: Command = Command::new(
    "make-mirror",
    "<destination>",
    "Copy keys to another cluster, and keep them up to date",
    make_mirror,
)
.with_flags(&[
    Flag::new("dest-cacert", Kind::Text, "--cacert for the destination"),
    Flag::new("dest-cert", Kind::Text, "--cert for the destination"),
    Flag::switch("dest-insecure-transport", "--insecure-transport for the destination").or("true"),
    Flag::new("dest-key", Kind::Text, "--key for the destination"),
    Flag::new("dest-password", Kind::Text, "--password for the destination"),
    Flag::new("dest-prefix", Kind::Text, "replacement for --prefix at the destination"),
    Flag::new("dest-user", Kind::Text, "--user for the destination"),
    Flag::new("max-txn-ops", Kind::Uint, "maximum number of changes in a transaction").or("128"),
    Flag::switch("no-dest-prefix", "remove --prefix at the destination"),
    Flag::new("prefix", Kind::Text, "copy only keys with this prefix"),
    Flag::new("rev", Kind::Int, "copy only changes from this revision on"),
]);

fn list(line: &Line) -> Result<(), Exit> {
    let request = pb::MemberListRequest { linearizable: !is_serializable(line)? };
    let session = Session::open(line)?;
    session.print(&Report::MemberList(&session.call(Method::MemberList, request)?))
}

fn add(line: &Line) -> Result<(), Exit> {
    let operands = line.texts();
    let name = match &operands[..] {
        [] => return Err(Exit::bad_arguments("member name not provided")),
        [name] => name,
        several => {
            let urls = several.iter().filter(|word| word.to_lowercase().starts_with("http"));
            let hints: String =
                urls.map(|url| format!(", did you mean --peer-urls={url}")).collect();
            return Err(Exit::bad_arguments(format!("too many arguments{hints}")));
        }
    };
    let request =
        pb::MemberAddRequest { peer_ur_ls: peer_urls(line)?, is_learner: line.is_on("learner") };
    let session = Session::open(line)?;
    let response: pb::MemberAddResponse = session.call(Method::MemberAdd, request)?;
    session.print(&Report::MemberAdd(&response))?;
    if session.printer.format != Format::Simple {
        return Ok(());
    }
    let added = response.member.unwrap_or_default().id;
    let entries = response.members.iter().flat_map(|member| {
        let name = if member.id == added { name } else { &member.name };
        member.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
    });
    let variables = [
        ("ETCD_NAME", name.clone()),
        ("ETCD_INITIAL_CLUSTER", entries.collect::<Vec<_>>().join(",")),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", line.text("peer-urls")),
        ("ETCD_INITIAL_CLUSTER_STATE", "existing".to_owned()),
    ];
    let lines = variables.map(|(name, value)| format!("{name}={}", go::quote(value.as_bytes())));
    Ok(writeln!(output::stdout(), "\n{}", lines.join("\n"))?)
}

fn peer_urls(line: &Line) -> Result<Vec<String>, Exit> {
    match line.text("peer-urls").as_str() {
        "" => Err(Exit::bad_arguments("member peer urls not provided")),
        urls => Ok(urls.split(',').map(str::to_owned).collect()),
    }
}

fn member_id(line: &Line) -> Result<u64, Exit> {
    let [id] = line.exactly("member ID is not provided")?;
    go::parse_uint(&id, 16).map_err(|problem| {
        Exit::bad_arguments(format!("bad member ID arg ({problem}), expecting ID in Hex"))
    })
}

fn remove(line: &Line) -> Result<(), Exit> {
    let id = member_id(line)?;
    change(line, Method::MemberRemove, pb::MemberRemoveRequest { id }, id, "removed from")
}

fn promote(line: &Line) -> Result<(), Exit> {
    let id = member_id(line)?;
    change(line, Method::MemberPromote, pb::MemberPromoteRequest { id }, id, "promoted in")
}

fn update(line: &Line) -> Result<(), Exit> {
    let id = member_id(line)?;
    let request = pb::MemberUpdateRequest { id, peer_ur_ls: peer_urls(line)? };
    change(line, Method::MemberUpdate, request, id, "updated in")
}

/// The responses of all three changes have the fields of a member list.
fn change(
    line: &Line,
    method: Method,
    request: impl Message + Clone + 'static,
    id: u64,
    verb: &'static str,
) -> Result<(), Exit> {
    let session = Session::open(line)?;
    session.print(&Report::MemberChange { response: &session.call(method, request)?, id, verb })
}

/// Only the leader takes the request, so it must be among the endpoints.
fn move_leader(line: &Line) -> Result<(), Exit> {
    let [to] = line.exactly("move-leader command needs 1 argument")?;
    let to = go::parse_uint(&to, 16).map_err(Exit::bad_arguments)?;
    let session = Session::open(line)?;
    for endpoint in &session.options.endpoints {
        let member = session.at(endpoint);
        let status: pb::StatusResponse = member.call(Method::Status, pb::StatusRequest {})?;
        if status.header.unwrap_or_default().member_id == status.leader {
            let request = pb::MoveLeaderRequest { target_id: to };
            let pb::MoveLeaderResponse { header } = member.call(Method::MoveLeader, request)?;
            return session.print(&Report::MoveLeader { header, from: status.leader, to });
        }
    }
    let endpoints = session.options.endpoints.join(" ");
    Err(Exit::bad_arguments(format!("no leader endpoint given at [{endpoints}]")))
}

fn make_mirror(line: &Line) -> Result<(), Exit> {
    let [_] = line.exactly("make-mirror takes one destination argument")?;
    if line.is_on("no-dest-prefix") && !line.value("dest-prefix").is_empty() {
        return Err(exclusive("dest-prefix", "no-dest-prefix"));
    }
    let mut password: Vec<OsString> = Vec::new();
    let user = line.text("dest-user");
    if !user.is_empty() && !user.contains(':') && line.value("dest-password").is_empty() {
        password
            .push(format!("--dest-password={}", ask_password("Destination Password: ")?).into());
    }
    let mirror: arguments::MakeMirror = line.to_clap_args(&[], password)?;
    let source = Session::open_patient(line)?;
    let mut destination = source.clone();
    destination.options = mirror.destination(&source.options);
    if ["dest-cacert", "dest-cert", "dest-key"].iter().any(|name| !line.value(name).is_empty()) {
        destination.options.tls.dialer().map_err(Exit::bad_arguments)?;
    }
    // The mirror outlasts any outage, so a wrong password must fail before it begins.
    destination.wait_for_a_member()?;
    source.wait_for_a_member()?;
    Ok(commands::mirror::run(&source.options, &mirror)?)
}
