//! `member`: lists and changes the members.

use std::io::Write;
use std::time::{Duration, Instant};

use jangada_etcd::CATCH_UP_METADATA;
use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_server::config::Url;
use pb::cluster_client::ClusterClient;
use pb::{Member, MemberListResponse, ResponseHeader};
use serde_json::{Map, Value, json};
use tonic::{Request, Status};

use crate::arguments::{
    self, Format, MemberAdd, MemberCommand, MemberRef, MemberReplace, MemberUpdate,
};
use crate::client::{Channel, Client};
use crate::failure::Failure;
use crate::output;

/// For how long a change is repeated that the cluster refuses as unhealthy. It counts a member only
/// once that has been connected for five seconds, as after a start or an election.
const HEALTH_WAIT: Duration = Duration::from_secs(7);

/// The pause between two such attempts.
const HEALTH_PAUSE: Duration = Duration::from_millis(250);

pub(crate) fn run(options: &arguments::Client, member: &arguments::Member) -> Result<(), Failure> {
    let client = Client::new(options);
    let format = options.output.unwrap_or(Format::Simple);
    match &member.command {
        MemberCommand::List => print_list(format, &Client::block_on(known(options))?),
        MemberCommand::Add(add) => {
            print_added(format, add, &Client::block_on(added(options, add))?)
        }
        MemberCommand::Remove(MemberRef { member }) => {
            let id = Client::block_on(find(&client, member))?;
            let response = Client::block_on(removed(options, id))?;
            let description = format!("Member {id:x} removed from");
            print_change(format, &description, response.header, &response.members)
        }
        MemberCommand::Replace(replace) => {
            let (add, response) = Client::block_on(replaced(options, replace))?;
            print_added(format, &add, &response)
        }
        MemberCommand::Promote(MemberRef { member }) => {
            let id = Client::block_on(find(&client, member))?;
            let request = pb::MemberPromoteRequest { id };
            let response = Client::block_on(change(options, async |channel| {
                Ok(ClusterClient::new(channel).member_promote(request).await?.into_inner())
            }))?;
            let description = format!("Member {id:x} promoted in");
            print_change(format, &description, response.header, &response.members)
        }
        MemberCommand::Update(MemberUpdate { member, peer_urls }) => {
            let id = Client::block_on(find(&client, member))?;
            let request = pb::MemberUpdateRequest { id, peer_ur_ls: peer_urls.clone() };
            let response = Client::block_on(change(options, async |channel| {
                Ok(ClusterClient::new(channel).member_update(request.clone()).await?.into_inner())
            }))?;
            let description = format!("Member {id:x} updated in");
            print_change(format, &description, response.header, &response.members)
        }
    }
}

pub(crate) async fn list(client: &Client) -> Result<MemberListResponse, Failure> {
    client.member_list(true).await
}

/// Resolves a member's name or hexadecimal ID. An unknown ID is accepted, because the cluster's
/// error for it says more than ours would.
pub(crate) async fn find(client: &Client, word: &str) -> Result<u64, Failure> {
    let id = u64::from_str_radix(word.trim_start_matches("0x"), 16).ok();
    match (client.applied_members().await, id) {
        (Ok(response), _) => named(&response.members, word, id).map_err(Failure::Failed),
        (Err(_), Some(id)) => Ok(id),
        (Err(failure), None) => Err(failure),
    }
}

fn named(members: &[Member], word: &str, id: Option<u64>) -> Result<u64, String> {
    let describe = |members: &[&Member]| {
        let each = members.iter().map(|member| match member.name.as_str() {
            "" => format!("{:x} at {}", member.id, member.peer_ur_ls.join(",")),
            name => format!("{name} ({:x}) at {}", member.id, member.peer_ur_ls.join(",")),
        });
        each.collect::<Vec<_>>().join(", ")
    };
    let is_named =
        |member: &&Member| Some(member.id) == id || member.name == word && !word.is_empty();
    let found: Vec<&Member> = members.iter().filter(is_named).collect();
    match (found.as_slice(), id) {
        ([member], _) => Ok(member.id),
        ([], Some(id)) => Ok(id),
        ([], None) => {
            let all: Vec<&Member> = members.iter().collect();
            let note = match members.iter().any(|member| member.name.is_empty()) {
                true => "; a member has no name until it has started, so give its id",
                false => "",
            };
            Err(format!("no member is called '{word}'; the members are {}{note}", describe(&all)))
        }
        (several, _) => Err(format!(
            "'{word}' names {} members; give the id of the member that you mean: {}",
            several.len(),
            describe(several)
        )),
    }
}

/// Without a leader, falls back to the list that some member has applied.
async fn known(options: &arguments::Client) -> Result<MemberListResponse, Failure> {
    let failure = match list(&Client::new(options)).await {
        Ok(members) => return Ok(members),
        Err(failure) => failure,
    };
    let known = Client::new(options).applied_members().await.map_err(|_| failure)?;
    tell!("no leader answers; this is the list of one member, which may be outdated");
    Ok(known)
}

/// Sends a change of the members, and waits for those that have only just connected.
async fn change<T>(
    options: &arguments::Client,
    call: impl AsyncFn(Channel) -> Result<T, Status>,
) -> Result<T, Failure> {
    let deadline = Instant::now() + HEALTH_WAIT;
    loop {
        match Client::new(options).write(&call).await {
            Err(Failure::Failed(text))
                if text == ApiError::Unhealthy.text() && Instant::now() < deadline =>
            {
                tokio::time::sleep(HEALTH_PAUSE).await;
            }
            result => return result,
        }
    }
}

async fn removed(
    options: &arguments::Client,
    id: u64,
) -> Result<pb::MemberRemoveResponse, Failure> {
    let request = pb::MemberRemoveRequest { id };
    change(options, async |channel| {
        Ok(ClusterClient::new(channel).member_remove(request).await?.into_inner())
    })
    .await
}

/// Removes a member, and adds its successor. Also returns the arguments of that addition.
async fn replaced(
    options: &arguments::Client,
    replace: &MemberReplace,
) -> Result<(MemberAdd, pb::MemberAddResponse), Failure> {
    let client = Client::new(options);
    let members = list(&client).await?.members;
    let id = find(&client, &replace.member).await?;
    let Some(old) = members.iter().find(|member| member.id == id) else {
        return Err(Failure::Failed(ApiError::MemberNotFound.text().to_owned()));
    };

    // URLs that the cluster would refuse must not cost it a member.
    let is_taken =
        |url| members.iter().any(|other| other.id != id && other.peer_ur_ls.contains(url));
    if replace.peer_urls.iter().any(|url| url.parse::<Url>().is_err()) {
        return Err(Failure::Failed(ApiError::MemberBadUrls.text().to_owned()));
    }
    if replace.peer_urls.iter().any(is_taken) {
        return Err(Failure::Failed(ApiError::PeerUrlsExist.text().to_owned()));
    }
    let add = MemberAdd {
        name: if old.name.is_empty() { &replace.member } else { &old.name }.clone(),
        peer_urls: if replace.peer_urls.is_empty() { &old.peer_ur_ls } else { &replace.peer_urls }
            .clone(),
        learner: old.is_learner,
        at_once: false,
    };

    // The old member may be among the endpoints, and stops once it is removed.
    let others =
        members.iter().filter(|other| other.id != id).flat_map(|it| it.client_ur_ls.clone());
    let options = arguments::Client {
        endpoints: options.endpoints().into_iter().chain(others).collect(),
        ..options.clone()
    };
    removed(&options, id).await?;
    tell!("Member {id:x} is removed");
    let response = added(&options, &add).await.map_err(|failure| {
        let MemberAdd { name, peer_urls, .. } = &add;
        Failure::Failed(format!(
            "the new member is not added ({}); go on with 'jangada member add {name} --peer-urls {}'",
            super::advice::add_to(failure),
            peer_urls.join(",")
        ))
    })?;
    Ok((add, response))
}

async fn added(
    options: &arguments::Client,
    add: &MemberAdd,
) -> Result<pb::MemberAddResponse, Failure> {
    let message =
        pb::MemberAddRequest { peer_ur_ls: add.peer_urls.clone(), is_learner: add.learner };
    let answer = change(options, async |channel| {
        let mut request = Request::new(message.clone());
        if add.at_once {
            let value = "skip".parse().expect("the value is ASCII");
            request.metadata_mut().insert(CATCH_UP_METADATA, value);
        }
        Ok(ClusterClient::new(channel).member_add(request).await?.into_inner())
    });
    answer.await
}

fn print_list(format: Format, response: &MemberListResponse) -> Result<(), Failure> {
    match format {
        Format::Simple => {
            let mut out = output::stdout();
            for member in &response.members {
                writeln!(out, "{}", member_row(member).join(", "))?;
            }
        }
        Format::Table => {
            let rows: Vec<_> = response.members.iter().map(table_row).collect();
            let heading = ["id", "status", "name", "urls"];
            output::print_table(&heading, &rows)?;
        }
        Format::Json => {
            output::print_json(&answer_json(response.header, &response.members, Map::new()))?;
        }
    }
    Ok(())
}

/// Prints the new member and, as etcdctl does, the environment variables to start it with.
fn print_added(
    format: Format,
    add: &MemberAdd,
    response: &pb::MemberAddResponse,
) -> Result<(), Failure> {
    let member = response.member.clone().unwrap_or_default();
    if format == Format::Json {
        let added = Map::from_iter([("member".to_owned(), member_json(&member))]);
        let answer = answer_json(response.header, &response.members, added);
        return Ok(output::print_json(&answer)?);
    }
    let cluster = response.header.map_or(0, |header| header.cluster_id);
    let mut out = output::stdout();
    let role = if add.learner { " as a learner" } else { "" };
    writeln!(out, "Member {:x} added to cluster {cluster:x}{role}\n", member.id)?;
    Ok(out.write_all(environment(add, &member, &response.members).as_bytes())?)
}

fn environment(add: &MemberAdd, member: &Member, members: &[Member]) -> String {
    let mut initial = Vec::new();
    for other in members {
        let name = if other.id == member.id { &add.name } else { &other.name };
        // A member that has not started has no name, and cannot tell the new one anything.
        if !name.is_empty() {
            initial.extend(other.peer_ur_ls.iter().map(|url| format!("{name}={url}")));
        }
    }
    format!(
        "ETCD_NAME=\"{}\"\nETCD_INITIAL_CLUSTER=\"{}\"\nETCD_INITIAL_ADVERTISE_PEER_URLS=\"{}\"\n\
         ETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
        add.name,
        initial.join(","),
        member.peer_ur_ls.join(",")
    )
}

fn print_change(
    format: Format,
    description: &str,
    header: Option<ResponseHeader>,
    members: &[Member],
) -> Result<(), Failure> {
    if format == Format::Json {
        return Ok(output::print_json(&answer_json(header, members, Map::new()))?);
    }
    let cluster = header.map_or(0, |header| header.cluster_id);
    Ok(writeln!(output::stdout(), "{description} cluster {cluster:x}")?)
}

/// Each URL has its own line, so that the table fits into 80 columns.
fn table_row(member: &Member) -> Vec<String> {
    let status = match (member.name.is_empty(), member.is_learner) {
        (true, _) => "unstarted",
        (false, true) => "learner",
        (false, false) => "started",
    };
    let url = |kind: &str, url: &String| format!("{kind} {url}");
    let peers = member.peer_ur_ls.iter().map(|peer| url("peer", peer));
    let clients = member.client_ur_ls.iter().map(|client| url("client", client));
    vec![
        format!("{:x}", member.id),
        status.to_owned(),
        member.name.clone(),
        peers.chain(clients).collect::<Vec<_>>().join("\n"),
    ]
}

/// The cells of a member as etcdctl lists them: id, status, name, peer URLs, client URLs, learner.
pub(crate) fn member_row(member: &Member) -> Vec<String> {
    vec![
        format!("{:x}", member.id),
        if member.name.is_empty() { "unstarted" } else { "started" }.to_owned(),
        member.name.clone(),
        member.peer_ur_ls.join(","),
        member.client_ur_ls.join(","),
        member.is_learner.to_string(),
    ]
}

pub(super) fn member_json(member: &Member) -> Value {
    json!({
        "ID": member.id,
        "name": member.name,
        "peerURLs": member.peer_ur_ls,
        "clientURLs": member.client_ur_ls,
        "isLearner": member.is_learner,
    })
}

fn answer_json(
    header: Option<ResponseHeader>,
    members: &[Member],
    between: Map<String, Value>,
) -> Value {
    let mut answer = Map::new();
    answer.insert("header".to_owned(), output::header_json(header));
    answer.extend(between);
    let members = members.iter().map(member_json).collect();
    answer.insert("members".to_owned(), Value::Array(members));
    Value::Object(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_found_by_its_name_or_its_id() {
        let member = |id: u64, name: &str| Member {
            id,
            name: name.to_owned(),
            peer_ur_ls: vec![format!("http://{id:x}:1")],
            ..Member::default()
        };
        let members = [member(0xa1, "m1"), member(0xb2, "default"), member(0xc3, "default")];
        let find = |word: &str| named(&members, word, u64::from_str_radix(word, 16).ok());
        assert_eq!(find("m1"), Ok(0xa1));
        assert_eq!(find("c3"), Ok(0xc3));
        assert_eq!(find("77"), Ok(0x77), "the cluster says that there is none");
        let expected = "'default' names 2 members; give the id of the member that you mean: \
                        default (b2) at http://b2:1, default (c3) at http://c3:1";
        assert_eq!(find("default"), Err(expected.to_owned()));
        let unknown = find("m4").expect_err("no member has this name");
        assert!(unknown.starts_with("no member is called 'm4'; the members are m1 (a1) at"));
        let unstarted = named(&[member(0xd4, "")], "", None).expect_err("'' is no name");
        assert!(unstarted.ends_with("until it has started, so give its id"), "{unstarted}");
    }

    #[test]
    fn member_add_prints_an_initial_cluster_with_all_named_members() {
        let member = |id: u64, name: &str, urls: &[&str]| Member {
            id,
            name: name.to_owned(),
            peer_ur_ls: urls.iter().map(|url| (*url).to_owned()).collect(),
            ..Member::default()
        };
        let new = member(3, "", &["http://c:1", "http://c:2"]);
        let members = [
            member(1, "a", &["http://a:1"]),
            member(2, "b", &["http://b:1"]),
            new.clone(),
            member(4, "", &["http://d:1"]),
        ];
        let add = MemberAdd {
            name: "c".to_owned(),
            peer_urls: new.peer_ur_ls.clone(),
            learner: false,
            at_once: false,
        };
        assert_eq!(
            environment(&add, &new, &members),
            "ETCD_NAME=\"c\"\n\
             ETCD_INITIAL_CLUSTER=\"a=http://a:1,b=http://b:1,c=http://c:1,c=http://c:2\"\n\
             ETCD_INITIAL_ADVERTISE_PEER_URLS=\"http://c:1,http://c:2\"\n\
             ETCD_INITIAL_CLUSTER_STATE=\"existing\"\n"
        );
    }
}
