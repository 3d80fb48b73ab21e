//! `endpoint` and `defrag`: requests to each endpoint separately.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use jangada_etcd::proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use serde_json::{Value, json};
use tonic::Code;

use super::{member, status};
use crate::arguments::{self, Defrag, Endpoint, EndpointCommand, Format, Status};
use crate::client::{Client, TIMEOUT_HINT};
use crate::failure::Failure;
use crate::output;

pub(crate) fn run(options: &arguments::Client, endpoint: &Endpoint) -> Result<(), Failure> {
    let cluster = endpoint.cluster;
    match endpoint.command {
        EndpointCommand::Health => health(options, cluster),
        EndpointCommand::Status => status::run(options, &Status { cluster }),
        EndpointCommand::Hashkv { rev } => hashkv(options, cluster, rev),
    }
}

async fn endpoints(client: &Client, cluster: bool) -> Result<Vec<String>, Failure> {
    if !cluster {
        return Ok(client.endpoints().to_vec());
    }
    client_urls(&member::list(client).await?.members)
}

/// Fails if two members advertise the same URL: one would answer for both.
pub(super) fn client_urls(members: &[pb::Member]) -> Result<Vec<String>, Failure> {
    let mut owners = BTreeMap::new();
    for member in members {
        for url in &member.client_ur_ls {
            if let Some(other) = owners.insert(url, member).filter(|other| other.id != member.id) {
                return Err(Failure::Failed(format!(
                    "the members {} and {} both advertise {url}; correct --advertise-client-urls, \
                     or name each member in --endpoints instead of --cluster",
                    other.name, member.name
                )));
            }
        }
    }
    Ok(members.iter().flat_map(|member| member.client_ur_ls.clone()).collect())
}

fn all_succeeded<T>(answers: &[(String, Result<T, String>)], what: &str) -> Result<(), Failure> {
    let failed = answers.iter().filter(|(_, answer)| answer.is_err()).count();
    if failed == 0 {
        return Ok(());
    }
    Err(Failure::Failed(format!("{failed} of {} endpoints {what}", answers.len())))
}

/// Fails if the endpoints that have answered belong to different clusters.
pub(super) fn of_one_cluster<T>(
    answers: &[(String, Result<T, String>)],
    header: impl Fn(&T) -> Option<pb::ResponseHeader>,
) -> Result<(), Failure> {
    let mut clusters: BTreeMap<u64, Vec<&str>> = BTreeMap::new();
    for (endpoint, answer) in answers {
        if let Some(header) = answer.as_ref().ok().and_then(&header) {
            clusters.entry(header.cluster_id).or_default().push(endpoint);
        }
    }
    if clusters.len() <= 1 {
        return Ok(());
    }
    let each = clusters.iter().map(|(id, endpoints)| format!("{id:x} at {}", endpoints.join(", ")));
    Err(Failure::Failed(format!(
        "the endpoints belong to different clusters ({}); a server that was started without the \
         flags from 'member add' forms a cluster of its own, and so does a member that was \
         forced, or restored from another file, or not at all",
        each.collect::<Vec<_>>().join("; ")
    )))
}

fn health(options: &arguments::Client, cluster: bool) -> Result<(), Failure> {
    let client = Client::new(options);
    let answers = Client::block_on(async {
        let mut answers: Vec<Health> = Vec::new();
        for endpoint in endpoints(&client, cluster).await? {
            let answer = check_health(&client, &endpoint).await;
            answers.push((endpoint, answer));
        }
        Ok::<_, Failure>(answers)
    })?;
    let printed = print_health(options.output.unwrap_or(Format::Simple), &answers);
    // The result counts even if the output is closed.
    all_succeeded(&answers, "are unhealthy")?;
    Ok(printed?)
}

type Health = (String, Result<Duration, String>);

fn print_health(format: Format, answers: &[Health]) -> io::Result<()> {
    let row = |(endpoint, answer): &Health| match answer {
        Ok(took) => vec![endpoint.clone(), "true".to_owned(), format!("{took:?}"), String::new()],
        Err(error) => vec![endpoint.clone(), "false".to_owned(), String::new(), error.clone()],
    };
    match format {
        Format::Simple => {
            let mut out = output::stdout();
            for (endpoint, answer) in answers {
                match answer {
                    Ok(took) => writeln!(out, "{endpoint} is healthy: took {took:?}")?,
                    Err(error) => writeln!(out, "{endpoint} is unhealthy: {error}")?,
                }
            }
        }
        Format::Table => {
            let rows: Vec<_> = answers.iter().map(row).collect();
            output::print_table(&["endpoint", "health", "took", "error"], &rows)?;
        }
        Format::Json => {
            let answer = |(endpoint, answer): &Health| match answer {
                Ok(took) => {
                    json!({"endpoint": endpoint, "health": true, "took": format!("{took:?}")})
                }
                Err(error) => json!({"endpoint": endpoint, "health": false, "error": error}),
            };
            output::print_json(&answers.iter().map(answer).collect::<Value>())?;
        }
    }
    Ok(())
}

/// The duration of a linearizable read. A permission error counts as a success, too. An endpoint is
/// unhealthy if its status contains an alarm: the cluster's, or its own for a full disk. The list
/// of alarms would also contain other members' full disks.
async fn check_health(client: &Client, endpoint: &str) -> Result<Duration, String> {
    let begin = Instant::now();
    let read = async |channel| {
        let request = pb::RangeRequest { key: "health".into(), ..pb::RangeRequest::default() };
        match KvClient::new(channel).range(request).await {
            Err(status) if status.code() == Code::PermissionDenied => Ok(()),
            answer => answer.map(drop),
        }
    };
    client.ask(endpoint, read).await?;
    let took = begin.elapsed();
    let status = async |channel| {
        let request = pb::StatusRequest {};
        Ok(MaintenanceClient::new(channel).status(request).await?.into_inner())
    };
    let errors = client.ask(endpoint, status).await?.errors;
    let alarms: Vec<&str> = errors
        .iter()
        .filter_map(|error| error.split_once("alarm:"))
        .map(|(_, name)| name.trim())
        .collect();
    if alarms.is_empty() {
        return Ok(took);
    }
    Err(format!("active alarms: {}", alarms.join(", ")))
}

type Hashed = (String, Result<pb::HashKvResponse, String>);

fn hashkv(options: &arguments::Client, cluster: bool, rev: i64) -> Result<(), Failure> {
    let client = Client::new(options);
    let answers = Client::block_on(async {
        let endpoints = endpoints(&client, cluster).await?;
        let revision = match rev {
            0 => common_revision(&client, &endpoints).await,
            revision => revision,
        };
        let mut answers: Vec<Hashed> = Vec::new();
        for endpoint in endpoints {
            let hash = async |channel| {
                let request = pb::HashKvRequest { revision };
                Ok(MaintenanceClient::new(channel).hash_kv(request).await?.into_inner())
            };
            let answer = client.ask(&endpoint, hash).await;
            answers.push((endpoint, answer));
        }
        Ok::<_, Failure>(answers)
    })?;
    let row = |(endpoint, answer): &Hashed| match answer {
        Ok(answer) => vec![
            endpoint.clone(),
            answer.hash.to_string(),
            answer.hash_revision.to_string(),
            answer.compact_revision.to_string(),
        ],
        Err(error) => vec![endpoint.clone(), error.clone()],
    };
    match options.output.unwrap_or(Format::Simple) {
        Format::Simple => {
            let mut out = output::stdout();
            answers.iter().try_for_each(|answer| writeln!(out, "{}", row(answer).join(", ")))?;
        }
        Format::Table => {
            let rows: Vec<_> = answers.iter().map(row).collect();
            output::print_table(&["endpoint", "hash", "revision", "compacted"], &rows)?;
        }
        Format::Json => {
            let answer = |(endpoint, answer): &Hashed| match answer {
                Ok(answer) => json!({
                    "Endpoint": endpoint,
                    "HashKV": {
                        "header": output::header_json(answer.header),
                        "hash": answer.hash,
                        "compact_revision": answer.compact_revision,
                        "hash_revision": answer.hash_revision,
                    },
                }),
                Err(error) => json!({"Endpoint": endpoint, "Error": error}),
            };
            output::print_json(&answers.iter().map(answer).collect::<Value>())?;
        }
    }
    all_succeeded(&answers, "failed")?;
    // With a revision, a copy can be compared with its original.
    if rev == 0 {
        of_one_cluster(&answers, |answer| answer.header)?;
    }
    compare_hashes(&answers)
}

/// Fails if the hashes of any two endpoints differ. A hash depends on the compacted revision, so
/// only endpoints that agree on that revision are compared.
fn compare_hashes(answers: &[Hashed]) -> Result<(), Failure> {
    let mut first_hashes = BTreeMap::new();
    let differ = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok()).any(|answer| {
        *first_hashes.entry(answer.compact_revision).or_insert(answer.hash) != answer.hash
    });
    if differ {
        return Err(Failure::Failed(
            "the endpoints hold different histories; see 'alarm list' and the members' logs"
                .to_owned(),
        ));
    }
    Ok(())
}

/// The latest revision that every endpoint has; 0 if it is unknown.
async fn common_revision(client: &Client, endpoints: &[String]) -> i64 {
    let mut lowest = i64::MAX;
    for endpoint in endpoints {
        let status = async |channel| {
            let request = pb::StatusRequest {};
            Ok(MaintenanceClient::new(channel).status(request).await?.into_inner())
        };
        let header = client.ask(endpoint, status).await.ok().and_then(|status| status.header);
        lowest = lowest.min(header.map_or(i64::MAX, |header| header.revision));
    }
    if lowest == i64::MAX { 0 } else { lowest }
}

pub(crate) fn defrag(options: &arguments::Client, defrag: &Defrag) -> Result<(), Failure> {
    let client = Client::new(options);
    let answers = Client::block_on(async {
        let mut answers: Vec<(String, Result<Duration, String>)> = Vec::new();
        for endpoint in endpoints(&client, defrag.cluster).await? {
            let begin = Instant::now();
            let ask = async |channel| {
                let request = pb::DefragmentRequest {};
                MaintenanceClient::new(channel).defragment(request).await.map(drop)
            };
            let answer = client.ask(&endpoint, ask).await.map(|()| begin.elapsed());
            let hint = "; a defragmentation continues once started, and a longer --timeout waits";
            answers.push((endpoint, answer.map_err(|error| error.replace(TIMEOUT_HINT, hint))));
        }
        Ok::<_, Failure>(answers)
    })?;
    if options.output == Some(Format::Json) {
        let rows = answers.iter().map(|(endpoint, answer)| match answer {
            Ok(took) => json!({"endpoint": endpoint, "took": format!("{took:?}")}),
            Err(error) => json!({"endpoint": endpoint, "error": error}),
        });
        output::print_json(&rows.collect::<serde_json::Value>())?;
        return all_succeeded(&answers, "failed");
    }
    let mut out = output::stdout();
    for (endpoint, answer) in &answers {
        match answer {
            Ok(took) => writeln!(out, "Finished defragmenting {endpoint}, took {took:?}")?,
            Err(error) => tell!("{endpoint}: {error}"),
        }
    }
    all_succeeded(&answers, "failed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_that_advertise_the_same_url_are_an_error() {
        let member =
            |id, url: &str| pb::Member { id, client_ur_ls: vec![url.into()], ..Default::default() };
        assert_eq!(
            client_urls(&[member(1, "a"), member(2, "b")]).expect("they differ"),
            ["a", "b"]
        );
        client_urls(&[member(1, "a"), member(2, "a")]).expect_err("one would answer for both");
    }

    #[test]
    fn hashes_are_compared_among_all_endpoints_with_the_same_compacted_revision() {
        let answer = |compact_revision, hash| -> Hashed {
            (String::new(), Ok(pb::HashKvResponse { compact_revision, hash, ..Default::default() }))
        };
        assert!(compare_hashes(&[answer(5, 1), answer(9, 2), answer(9, 2)]).is_ok());
        assert!(compare_hashes(&[answer(5, 1), answer(9, 2), answer(5, 3)]).is_err());
        // No other endpoint can be compared with the first.
        assert!(compare_hashes(&[answer(5, 1), answer(9, 2), answer(9, 3)]).is_err());
    }

    #[test]
    fn endpoints_of_different_clusters_are_named() {
        let answer = |endpoint: &str, cluster_id| {
            (endpoint.to_owned(), Ok(pb::ResponseHeader { cluster_id, ..Default::default() }))
        };
        let silent = ("c".to_owned(), Err(String::new()));
        let answers = [answer("a", 0xa1), answer("b", 0xa1), silent, answer("d", 0xd4)];
        assert!(of_one_cluster(&answers[..3], |header| Some(*header)).is_ok());
        let failure = of_one_cluster(&answers, |header| Some(*header)).expect_err("two clusters");
        assert!(failure.to_string().contains("(a1 at a, b; d4 at d)"), "{failure}");
    }
}
