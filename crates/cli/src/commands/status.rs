//! `status`: shows the state of each member.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::Deref;
use std::time::Duration;

use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::etcdserverpb::cluster_client::ClusterClient;
use jangada_etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use jangada_etcd::proto::etcdserverpb::{Member, MemberListRequest, StatusRequest, StatusResponse};
use jangada_etcd::{HOLDS_VERSION_METADATA, VERSION_METADATA};
use serde_json::{Value, json};
use tonic::Request;
use tonic::metadata::MetadataValue;

use super::endpoint;
use crate::arguments::{self, Format, Status};
use crate::client::{Client, authority_of};
use crate::failure::Failure;
use crate::output;

/// The table's columns, as far as they fit; JSON has all fields.
const HEADING: &[&str] = &["endpoint", "name", "role", "version", "size", "applied"];

/// The number of fields per line in the simple format.
const FIELDS: usize = 11;

/// How often a lagging member is asked again. A healthy follower learns of a commit within a
/// heartbeat interval, which is this long by default.
const PROGRESS_PAUSE: Duration = Duration::from_millis(100);

/// How `/readyz` begins on a server that runs no member, or whose member has no data yet.
pub(super) const WAITING_PREFIX: &str = "this server ";

pub(crate) fn run(options: &arguments::Client, status: &Status) -> Result<(), Failure> {
    let client = Client::new(options);
    let (rows, names) = Client::block_on(gather(&client, status.cluster))?;
    let printed = print(options.output.unwrap_or(Format::Table), &rows, &names);
    // The result counts even if the output is closed.
    let problems: Vec<_> = rows.iter().filter_map(|(_, answer)| answer.as_ref().err()).collect();
    if !problems.is_empty() {
        let is_silent = problems.iter().all(|problem| state_of(problem) == NO_ANSWER);
        let what = if is_silent { "did not answer" } else { "gave no status" };
        let count = problems.len();
        return Err(Failure::Failed(format!("{count} of {} members {what}", rows.len())));
    }
    endpoint::of_one_cluster(&rows, |status| status.header)?;
    if !status.cluster {
        report_repeated_members(&rows);
    }
    Client::block_on(check_leaders(&client, &rows))?;
    check_all_have_a_leader(&rows)?;
    Client::block_on(check_progress(&client, &rows, options.timeout))?;
    check_all_can_serve(&rows)?;
    if let Some(id) = names.unstarted.first().filter(|_| status.cluster) {
        return Err(Failure::Failed(format!("member {id:x} has not started; see 'member list'")));
    }
    Ok(printed?)
}

/// Warns of endpoints with one member ID. That is no error, since a member may have several
/// addresses.
fn report_repeated_members(rows: &[Answer]) {
    let mut first = BTreeMap::new();
    for (endpoint, answer) in rows {
        let Ok(status) = answer else { continue };
        let other = *first.entry(member_of(status)).or_insert(endpoint);
        if other != endpoint {
            tell!("{other} and {endpoint} are one member, or run on copies of one data directory");
        }
    }
}

fn check_all_have_a_leader(rows: &[Answer]) -> Result<(), Failure> {
    let has_none = |(_, answer): &&Answer| answer.as_ref().is_ok_and(|status| status.leader == 0);
    match rows.iter().filter(has_none).count() {
        0 => Ok(()),
        count => Err(Failure::Failed(format!(
            "{count} of {} members have no leader; if that outlasts an election, read their logs",
            rows.len()
        ))),
    }
}

fn check_all_can_serve(rows: &[Answer]) -> Result<(), Failure> {
    match rows.iter().find(|(_, answer)| answer.as_ref().is_ok_and(|it| cannot_serve(it))) {
        None => Ok(()),
        Some((endpoint, _)) => {
            Err(Failure::Failed(format!("{endpoint} cannot serve; its log says why")))
        }
    }
}

/// Fails if a member lags and applies nothing within `time`. A member that only receives
/// heartbeats, or whose disk hangs, still names its leader.
async fn check_progress(client: &Client, rows: &[Answer], time: Duration) -> Result<(), Failure> {
    let statuses = rows.iter().filter_map(|(at, answer)| Some((at, answer.as_ref().ok()?)));
    let committed = statuses.clone().map(|(_, status)| status.raft_index).max().unwrap_or(0);
    for (endpoint, status) in statuses.filter(|(_, status)| status.raft_applied_index < committed) {
        let applied = status.raft_applied_index;
        let progress = async {
            while !ask(client, endpoint).await.1.is_ok_and(|now| applied < now.raft_applied_index) {
                tokio::time::sleep(PROGRESS_PAUSE).await;
            }
        };
        if tokio::time::timeout(time, progress).await.is_err() {
            return Err(Failure::Failed(format!(
                "{endpoint} stays at entry {applied} of {committed}; unless it is receiving a \
                 snapshot, check its log, its disk and its connections to the peers"
            )));
        }
    }
    Ok(())
}

/// Fails if a leader does not list another one, as after `--force-new-cluster` on both. Two leaders
/// that list each other were asked before and after an election.
async fn check_leaders(client: &Client, rows: &[Answer]) -> Result<(), Failure> {
    let leaders = rows.iter().filter_map(|(endpoint, answer)| {
        let status = answer.as_ref().ok().filter(|status| status.leader == member_of(status))?;
        Some((status.leader, endpoint))
    });
    let leaders: BTreeMap<u64, &String> = leaders.collect();
    for endpoint in leaders.values().filter(|_| leaders.len() > 1) {
        let list = async |channel| {
            let request = MemberListRequest { linearizable: false };
            Ok(ClusterClient::new(channel).member_list(request).await?.into_inner().members)
        };
        let Ok(members) = client.ask(endpoint, list).await else { continue };
        let is_listed = |id: u64| members.iter().any(|member| member.id == id);
        if let Some((_, other)) = leaders.iter().find(|(id, _)| !is_listed(**id)) {
            return Err(Failure::Failed(format!(
                "{endpoint} and {other} lead separate clusters with one ID; one has lost its disk \
                 or was forced, as the members' logs say; stop that one, and keep its data"
            )));
        }
    }
    Ok(())
}

fn print(format: Format, rows: &[Answer], names: &Names) -> io::Result<()> {
    match format {
        Format::Table => {
            let table: Vec<_> = rows.iter().map(|answer| table_row(answer, names)).collect();
            output::print_narrowed(HEADING, &table, &["size", "applied", "version"])?;
            let mut out = output::stdout();
            for (endpoint, answer) in rows {
                let errors = match answer {
                    Ok(status) => remarks(status, names),
                    Err(problem) if problem == ApiError::Crashed.text() => vec![
                        problem.trim_start_matches("jangada: ").to_owned(),
                        "if the others have a leader, see 'alarm list' and this member's log"
                            .into(),
                    ],
                    Err(problem) => vec![problem.clone()],
                };
                errors.iter().try_for_each(|error| writeln!(out, "{endpoint}: {error}"))?;
            }
        }
        Format::Simple => {
            let mut out = output::stdout();
            for answer in rows {
                writeln!(out, "{}", row(answer, names).join(", "))?;
            }
        }
        Format::Json => {
            let rows: Vec<_> = rows.iter().map(|answer| row_json(answer, names)).collect();
            output::print_json(&Value::Array(rows))?;
        }
    }
    Ok(())
}

type Answer = (String, Result<MemberStatus, String>);

/// What a member reports of itself.
pub(super) struct MemberStatus {
    response: StatusResponse,
    /// The version of the member's program; `None` for etcd, and behind a gRPC proxy.
    jangada_version: Option<String>,
    holds_cluster_version: bool,
}

impl Deref for MemberStatus {
    type Target = StatusResponse;

    fn deref(&self) -> &StatusResponse {
        &self.response
    }
}

impl MemberStatus {
    /// All builds may report one version of etcd's API, so only Jangada's own version shows how far
    /// a rolling upgrade has come.
    fn version_text(&self) -> String {
        self.jangada_version.clone().unwrap_or_else(|| format!("etcd {}", self.response.version))
    }
}

/// The members' names.
#[derive(Default)]
pub(super) struct Names {
    by_id: BTreeMap<u64, String>,
    /// For members that do not answer.
    by_authority: BTreeMap<String, String>,
    /// These have no client URL yet, so they have no row.
    unstarted: Vec<u64>,
}

impl Names {
    pub(super) fn of(members: &[Member]) -> Names {
        let mut names = Names::default();
        for Member { id, name, client_ur_ls: urls, .. } in members {
            names.by_id.insert(*id, name.clone());
            names.unstarted.extend(urls.is_empty().then_some(*id));
            names
                .by_authority
                .extend(urls.iter().map(|url| (authority_of(url).into(), name.clone())));
        }
        names
    }
}

/// The responses in the order of the endpoints, and the members' names.
async fn gather(client: &Client, cluster: bool) -> Result<(Vec<Answer>, Names), Failure> {
    let listed = client.applied_members().await;
    let mut endpoints = client.endpoints().to_vec();
    if cluster {
        let members = &listed.as_ref().map_err(|f| Failure::Failed(f.to_string()))?.members;
        endpoints = endpoint::client_urls(members)?;
    }
    let answers = endpoints.iter().map(|endpoint| ask_or_explain(client, endpoint));
    let answers = futures_util::future::join_all(answers).await;
    // Without names, the status is still worth printing.
    Ok((answers, Names::of(&listed.map(|listed| listed.members).unwrap_or_default())))
}

/// As [`ask`], but a server that waits is asked what for. It has no status: it refuses the call, or
/// lets it wait for a leader.
async fn ask_or_explain(client: &Client, endpoint: &str) -> Answer {
    let explained = async {
        let report = client.get(endpoint, "/readyz").await.ok()?;
        let is_waiting = report.starts_with(WAITING_PREFIX);
        is_waiting.then(|| (endpoint.to_owned(), Err(output::printable(report.trim()))))
    };
    let mut asked = std::pin::pin!(ask(client, endpoint));
    match tokio::time::timeout(PROGRESS_PAUSE, &mut asked).await {
        Ok(answer @ (_, Ok(_))) => answer,
        Ok(failed) => explained.await.unwrap_or(failed),
        Err(_) => tokio::select! {
            answer = asked => answer,
            Some(explained) = explained => explained,
        },
    }
}

pub(super) async fn ask(client: &Client, endpoint: &str) -> Answer {
    let answer = client.ask(endpoint, async |channel| {
        let mut request = Request::new(StatusRequest {});
        request.metadata_mut().insert(VERSION_METADATA, MetadataValue::from_static("true"));
        let response = MaintenanceClient::new(channel).status(request).await?;
        let version = response.metadata().get(VERSION_METADATA);
        let jangada_version = version.and_then(|value| value.to_str().ok()).map(str::to_owned);
        let holds_cluster_version = response.metadata().contains_key(HOLDS_VERSION_METADATA);
        Ok(MemberStatus { response: response.into_inner(), jangada_version, holds_cluster_version })
    });
    (endpoint.to_owned(), answer.await)
}

const NO_ANSWER: &str = "no answer";

/// What stands in place of the role of a member that gave no status.
fn state_of(problem: &str) -> &'static str {
    if problem == ApiError::Crashed.text() {
        "recovering"
    } else if problem.starts_with(WAITING_PREFIX) {
        "waiting"
    } else if problem.starts_with("etcdserver:") {
        "refused"
    } else {
        NO_ANSWER
    }
}

fn member_of(status: &StatusResponse) -> u64 {
    status.header.map_or(0, |header| header.member_id)
}

/// Whether a member reports that it has no leader to serve with, although it may name one.
fn cannot_serve(status: &StatusResponse) -> bool {
    status.errors.iter().any(|error| error == ApiError::NoLeader.text())
}

fn role(status: &StatusResponse) -> &'static str {
    if status.is_learner {
        "learner"
    } else if status.leader == 0 {
        "no leader"
    } else if cannot_serve(status) {
        "cannot serve"
    } else if status.leader == member_of(status) {
        "leader"
    } else {
        "follower"
    }
}

fn table_row((endpoint, answer): &Answer, names: &Names) -> Vec<String> {
    let status = match answer {
        Ok(status) => status,
        Err(problem) => {
            let name = names.by_authority.get(authority_of(endpoint)).cloned();
            return vec![endpoint.clone(), name.unwrap_or_default(), state_of(problem).to_owned()];
        }
    };
    let member = member_of(status);
    vec![
        endpoint.clone(),
        names.by_id.get(&member).cloned().unwrap_or_else(|| format!("{member:x}")),
        role(status).to_owned(),
        status.version_text(),
        output::bytes_text(status.db_size.unsigned_abs()),
        status.raft_applied_index.to_string(),
    ]
}

fn row((endpoint, answer): &Answer, names: &Names) -> Vec<String> {
    let status = match answer {
        Ok(status) => status,
        Err(problem) => {
            let mut row = vec![String::new(); FIELDS];
            row[0].clone_from(endpoint);
            row[FIELDS - 1].clone_from(problem);
            return row;
        }
    };
    let name = |id: u64| match names.by_id.get(&id) {
        Some(name) => name.clone(),
        None if id == 0 => "none".to_owned(),
        None => format!("{id:x}"),
    };
    let member = member_of(status);
    vec![
        endpoint.clone(),
        format!("{member:x}"),
        names.by_id.get(&member).cloned().unwrap_or_default(),
        status.version_text(),
        output::bytes_text(status.db_size.unsigned_abs()),
        role(status).to_owned(),
        status.raft_term.to_string(),
        status.raft_index.to_string(),
        status.raft_applied_index.to_string(),
        name(status.leader),
        remarks(status, names).join(", "),
    ]
}

pub(super) fn row_json((endpoint, answer): &Answer, names: &Names) -> Value {
    let status = match answer {
        Ok(status) => status,
        Err(problem) => return json!({"Endpoint": endpoint, "Error": problem}),
    };
    json!({
        "Endpoint": endpoint,
        "Name": names.by_id.get(&member_of(status)),
        "Role": role(status),
        "JangadaVersion": status.jangada_version,
        "HoldsClusterVersion": status.holds_cluster_version,
        "Status": {
            "header": output::header_json(status.header),
            "version": status.version,
            "dbSize": status.db_size,
            "dbSizeInUse": status.db_size_in_use,
            "dbSizeQuota": status.db_size_quota,
            "leader": status.leader,
            "raftIndex": status.raft_index,
            "raftTerm": status.raft_term,
            "raftAppliedIndex": status.raft_applied_index,
            "isLearner": status.is_learner,
            "storageVersion": status.storage_version,
            "errors": status.errors,
        },
    })
}

/// The member's errors, and whether it holds the cluster version.
fn remarks(status: &MemberStatus, names: &Names) -> Vec<String> {
    let mut remarks = errors(status, names);
    remarks.extend(status.holds_cluster_version.then(|| "holds the cluster version".to_owned()));
    remarks
}

/// The member's errors, with names, and IDs in hexadecimal like everywhere else.
fn errors(status: &StatusResponse, names: &Names) -> Vec<String> {
    let readable = |error: &str| {
        let (id, rest) = error.strip_prefix("memberID:")?.split_once(' ')?;
        let id = id.parse::<u64>().ok()?;
        let name = names.by_id.get(&id).map(|name| format!(" ({name})")).unwrap_or_default();
        Some(format!("memberID:{id:x}{name} {rest}"))
    };
    status.errors.iter().map(|error| readable(error).unwrap_or_else(|| error.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_names_a_leader_but_cannot_serve_fails_the_command() {
        let mut status = StatusResponse { leader: 7, ..StatusResponse::default() };
        let rows = |status: &StatusResponse| {
            let status = MemberStatus {
                response: status.clone(),
                jangada_version: None,
                holds_cluster_version: false,
            };
            [("host:2379".to_owned(), Ok(status))]
        };
        assert_eq!(role(&status), "follower");
        assert!(check_all_can_serve(&rows(&status)).is_ok());

        status.errors.push(ApiError::NoLeader.text().to_owned());
        assert_eq!(role(&status), "cannot serve");
        assert!(check_all_can_serve(&rows(&status)).is_err());
    }
}
