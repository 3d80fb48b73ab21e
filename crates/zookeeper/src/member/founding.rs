//! Founds a cluster, once a majority of the participants are newcomers and no server that answers
//! is a member.
//!
//! The newcomer with the highest [`Source`] is the founder, and the lowest server ID breaks a tie.
//! The founder draws the IDs of the cluster and of all participants, and admits the participants
//! that have answered. They all start with the same configuration, so Raft itself demands a
//! majority of them.
//!
//! For example, servers 1 and 2 start on ZooKeeper's files, which end at the zxids 5 and 7 of one
//! epoch. Server 3 is down.
//!
//! 1. Servers 1 and 2 ask each other, and both see a majority. Server 1 waits, because server 2 has
//!    the newer data.
//! 2. Server 2 waits for [`GRACE`] in case server 3 starts. It then draws three member IDs, and
//!    admits itself and server 1.
//! 3. The two members elect a leader, and server 2 sends its tree (`first_tree.rs`).
//! 4. Server 3 starts later as a newcomer. The leader replaces the member that was drawn for server
//!    3, just as if the server had lost its disk (`roster.rs`).
//!
//! A founding can fail halfway. Its members then find no leader, and become newcomers again
//! (`tasks.rs`).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use jangada::net::{MemberInfo, MemberList};

use super::census::{Admission, Answer, Census, Listener, ServerState, Source};
use super::{new_member_id, random, server_of};
use crate::ensemble::{Ensemble, ServerId};

/// The pause before a newcomer asks the other servers again.
const CENSUS_INTERVAL: Duration = Duration::from_millis(50);

/// How long a majority waits for the other participants, which may have data. Servers that are
/// started together come up within this time.
const GRACE: Duration = Duration::from_secs(2);

/// How often a newcomer logs the reason why it is still waiting.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The placeholder address of a standalone server, which no peer ever dials.
const NO_ADDRESS: &str = "http://localhost:0";

/// The reason why a newcomer does not found a cluster. The texts are logged, and tell the operator
/// what to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
enum Obstacle {
    #[error(
        "server.{0} is a member of an ensemble, whose leader has not admitted this server yet; if \
         this lasts, check that the ensemble lists this server; if a majority of it has lost its \
         data, start the server with the newest log once with --force-new-cluster"
    )]
    Exists(ServerId),
    #[error(
        "server.{0} was removed from an ensemble, and keeps that data in jangada/member.former; \
         add it again with reconfig, or move that folder away to found a new ensemble"
    )]
    FormerData(ServerId),
    #[error("server.{0} lists other servers, roles or ports than this one; correct the files")]
    Disagreement(ServerId),
    #[error(
        "no majority of the participants answers on their election ports; start them with Jangada, \
         and check that all have the same sslQuorum"
    )]
    NoMajority,
    #[error("server.{0} is about to found the ensemble")]
    Founder(ServerId),
}

/// Asks the other servers repeatedly, and founds a cluster once this server may. Returns after the
/// founding, or once another server has admitted this one through the `listener`.
pub(crate) async fn found(census: &Census, listener: &Listener) -> io::Result<()> {
    let mut logged = Instant::now();
    let mut may_found_since = None;
    while let own @ Answer { state: ServerState::Newcomer { .. }, .. } = listener.answer() {
        let mut answers =
            census.ask(own.declared.servers.iter().filter(|(id, _)| **id != own.id)).await;
        answers.insert(own.id, own.clone());
        match check(&own, &answers) {
            Ok(()) => {
                let since = may_found_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= GRACE
                    || own.declared.participants().all(|id| answers.contains_key(&id))
                {
                    return admit_all(census, listener, &answers).await;
                }
            }
            Err(obstacle) => {
                may_found_since = None;
                if logged.elapsed() >= LOG_INTERVAL {
                    logged = Instant::now();
                    let reason = obstacle.to_string();
                    tracing::warn!(reason, "this server has no data of Jangada, and waits");
                }
            }
        }
        tokio::time::sleep(CENSUS_INTERVAL).await;
    }
    Ok(())
}

/// Succeeds if the server that gave the answer `own` should found the cluster. `answers` must
/// include `own`.
fn check(own: &Answer, answers: &BTreeMap<ServerId, Answer>) -> Result<(), Obstacle> {
    let find = |predicate: &dyn Fn(&Answer) -> bool| {
        answers.values().find(|answer| predicate(answer)).map(|answer| answer.id)
    };
    let is_member = |answer: &Answer| matches!(answer.state, ServerState::Member { .. });
    let has_former_data = |answer: &Answer| {
        matches!(answer.state, ServerState::Newcomer { has_former_data: true, .. })
    };
    let participants = |answer: &Answer| answer.declared.participants().collect::<Vec<_>>();
    let disagrees = |answer: &Answer| {
        is_participant(own, answer.id) && participants(answer) != participants(own)
    };
    let obstacle = find(&is_member).map(Obstacle::Exists);
    let obstacle = obstacle.or(find(&has_former_data).map(Obstacle::FormerData));
    obstacle.or(find(&disagrees).map(Obstacle::Disagreement)).map_or(Ok(()), Err)?;
    if !own.declared.servers.is_empty() && !own.declared.is_quorum(|id| answers.contains_key(&id)) {
        return Err(Obstacle::NoMajority);
    }
    match founders(own, answers).max_by_key(|(id, _, source)| (*source, Reverse(*id))) {
        Some((id, ..)) if id != own.id => Err(Obstacle::Founder(id)),
        _ => Ok(()),
    }
}

/// Whether server `id` votes according to the file of `own`. A standalone server is not listed in
/// its file, and counts as a participant.
fn is_participant(own: &Answer, id: ServerId) -> bool {
    own.declared.servers.get(&id).is_none_or(|server| !server.is_observer)
}

/// Returns the ID, the ticket and the source of each participant that is a newcomer.
fn founders(
    own: &Answer,
    answers: &BTreeMap<ServerId, Answer>,
) -> impl Iterator<Item = (ServerId, u64, Source)> {
    answers.values().filter(|answer| is_participant(own, answer.id)).filter_map(|answer| {
        match answer.state {
            ServerState::Newcomer { ticket, source, .. } => Some((answer.id, ticket, source)),
            ServerState::Member { .. } => None,
        }
    })
}

/// Founds the cluster: draws its ID and a member ID for each participant, admits this server, and
/// then sends an admission to each other participant that has answered.
async fn admit_all(
    census: &Census,
    listener: &Listener,
    answers: &BTreeMap<ServerId, Answer>,
) -> io::Result<()> {
    let own = listener.answer();
    let ensemble = resolve(&own, answers);
    let mut members = Vec::new();
    for id in ensemble.participants().chain(ensemble.servers.is_empty().then_some(own.id)) {
        let address = ensemble
            .servers
            .get(&id)
            .map_or(NO_ADDRESS.to_owned(), |server| census.peer_address(server));
        members.push(MemberInfo {
            id: new_member_id(id)?,
            is_voter: true,
            addresses: vec![address],
        });
    }
    members.sort_by_key(|member| member.id);
    let list = MemberList { cluster: random()?, members, ..MemberList::default() };
    let best = founders(&own, answers).map(|(.., source)| source).max();
    let admission = |(id, ticket, source)| {
        let member =
            list.members.iter().map(|info| info.id).find(|member| server_of(*member) == id);
        let members = MemberList { member, ..list.clone() };
        let ensemble = ensemble.clone();
        let has_first_tree = Some(source) == best;
        (
            id,
            (
                ticket,
                Admission {
                    members,
                    is_founder: true,
                    has_first_tree,
                    ensemble,
                    ensemble_zxid: -1,
                },
            ),
        )
    };
    let mut admissions: BTreeMap<_, _> = founders(&own, answers).map(admission).collect();
    // Another founder may have admitted this server in the meantime. This founding then ends before
    // anyone has heard of it.
    if admissions
        .remove(&own.id)
        .is_some_and(|(ticket, admission)| listener.admit(ticket, admission))
    {
        tracing::info!(servers = admissions.len() + 1, source = ?best, "founding an ensemble");
        let offer = |(id, admission)| census.ask_one(id, &ensemble.servers[&id], Some(admission));
        join_all(admissions.into_iter().map(offer)).await;
    }
    Ok(())
}

/// Returns the ensemble in this server's file, but with this server's host taken from the file of
/// another server. A server's own line only says where it listens, which may be `0.0.0.0`.
pub(super) fn resolve(own: &Answer, answers: &BTreeMap<ServerId, Answer>) -> Ensemble {
    let mut ensemble = own.declared.clone();
    let mut others = answers.values().filter(|answer| answer.id != own.id);
    let known = others.find_map(|answer| {
        answer.declared.servers.get(&own.id).filter(|server| !server.has_wildcard_host())
    });
    if let Some((server, known)) = ensemble.servers.get_mut(&own.id).zip(known) {
        server.host.clone_from(&known.host);
    }
    ensemble
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::import::Position;

    /// Each letter is a server: `e` is empty, a digit is the zxid of its ZooKeeper, `f` has former
    /// data, `d` disagrees, `m` is a member, and `-` is silent. The fourth is an observer.
    fn answers(servers: &str) -> BTreeMap<ServerId, Answer> {
        let answer = |(id, letter): (ServerId, char)| {
            let line = |other| {
                let host = if other == id { "0.0.0.0".to_owned() } else { format!("host{other}") };
                let role = if other == 4 || letter == 'd' && other == 1 { ":observer" } else { "" };
                format!("server.{other}={host}:1:2{role}\n")
            };
            let position = |zxid: u32| Source::ZooKeeper(Position { epoch: 1, zxid: zxid.into() });
            let source = letter.to_digit(10).map_or(Source::Empty, position);
            let state = match letter {
                '-' => return None,
                'm' => ServerState::Member { cluster: 9 },
                _ => ServerState::Newcomer { ticket: 1, source, has_former_data: letter == 'f' },
            };
            let declared = (1..=4).map(line).collect::<String>().parse().expect("it is valid");
            Some((id, Answer { id, declared, state }))
        };
        (1..).zip(servers.chars()).filter_map(answer).collect()
    }

    #[test]
    fn the_participant_with_the_newest_data_among_a_majority_founds() {
        let check = |id, servers| check(&answers(servers)[&id], &answers(servers));
        assert_eq!(check(1, "eeee"), Ok(()));
        assert_eq!(check(2, "-ee-"), Ok(()));
        assert_eq!(check(1, "e578"), Err(Obstacle::Founder(3)));
        assert_eq!(check(4, "ee-9"), Err(Obstacle::Founder(1)), "an observer never founds");
        assert_eq!(check(1, "9--9"), Err(Obstacle::NoMajority));
        assert_eq!(check(1, "eeem"), Err(Obstacle::Exists(4)));
        assert_eq!(check(1, "eef-"), Err(Obstacle::FormerData(3)));
        assert_eq!(check(1, "ed--"), Err(Obstacle::Disagreement(2)));
    }

    #[test]
    fn a_server_that_names_itself_by_a_wildcard_gets_its_host_from_the_others() {
        let answers = answers("ee--");
        let hosts: Vec<_> = resolve(&answers[&1], &answers)
            .servers
            .into_values()
            .map(|server| server.host)
            .collect();
        assert_eq!(hosts, ["host1", "host2", "host3", "host4"]);
    }
}
