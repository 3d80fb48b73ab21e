//! Joins an existing cluster: fetches the member list, finds this member in it, and checks
//! `--initial-cluster` against it as etcd does.

use std::time::Duration;

use jangada::raw::{InitialClusterState, MemberAddress};
use jangada_net::{
    MemberInfo, MemberList, MemberListError, Presence, Security, fetch_member_list, presence,
};
use jangada_ops::joining::Start;
use jangada_wal::Identity;

use super::{RunError, start, texts};
use crate::config::cluster::{remove_equivalent, same_addresses};
use crate::config::{Config, MemberId, Url};

/// Why a member cannot join.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum JoinError {
    /// No named member responds or knows these URLs.
    #[error("{}", inquiry_message(.0))]
    Inquiry(#[source] MemberListError),
    /// The cluster has fewer members than the flags name.
    #[error(
        "error validating peerURLs: member count is unequal: the cluster has {cluster} \
         members, and --initial-cluster names {named}; the cluster has no member at {}; \
         {UPDATE_FLAGS_ADVICE}",
        .surplus.join(",")
    )]
    Count {
        /// Members in the cluster.
        cluster: usize,
        /// Members in the flags.
        named: usize,
        /// Peer URLs that only the flags have.
        surplus: Vec<String>,
    },
    /// The flags name a member that the cluster does not have.
    #[error(
        "error validating peerURLs: unmatched member while checking PeerURLs: \
         --initial-cluster names {}, where the cluster has no member; it has members at {}; \
         {UPDATE_FLAGS_ADVICE}",
        .named.join(","), .unnamed.join(",")
    )]
    Unmatched {
        /// Peer URLs that only the flags have.
        named: Vec<String>,
        /// Peer URLs that only the cluster has.
        unnamed: Vec<String>,
    },
    /// This initial member has no data, and the voters that could recognise a lost disk do not
    /// respond.
    #[error(
        "this server has no data, but the cluster counts it as a voter, and the members at {} \
         do not respond; they may hold writes that it has acknowledged. Start them first. Only \
         if this server has never run, start it with --initial-cluster-state new instead",
        .absent.join(",")
    )]
    VotersAbsent {
        /// Their peer URLs.
        absent: Vec<String>,
    },
}

/// The advice if the flags are out of date: members may have left since `member add` printed them.
const UPDATE_FLAGS_ADVICE: &str =
    "write the members that 'jangada member list' shows into --initial-cluster";

/// The text of [`JoinError::Inquiry`], which begins as etcd's does for the same cause.
fn inquiry_message(error: &MemberListError) -> String {
    match error {
        MemberListError::Unreachable { .. } => format!(
            "cannot fetch cluster info from peer urls: could not retrieve cluster information \
             from the given URLs: {error}; this server has no data, so if it had some, look for \
             its volume or for a backup; otherwise write the peer URLs that 'jangada member list' \
             shows into --initial-cluster, and correct wrong ones with 'jangada member update'"
        ),
        _ => {
            format!("error validating peerURLs: unmatched member while checking PeerURLs: {error}")
        }
    }
}

/// How long to keep asking for the member list, so that a lagging member can learn of the addition.
const MEMBER_LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a voter may take to show that it is running.
const PRESENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Finds this member's identity in the existing cluster. `earlier` is the owner of an unused log
/// that an earlier start has left. Also returns the member list, if a member has sent it.
pub(super) fn join(
    config: &Config,
    security: &dyn Security,
    earlier: Option<Identity>,
) -> Result<(Start, Option<MemberList>), RunError> {
    let own = config.own_urls()?;
    let others = config.initial.members.iter().flat_map(|member| &member.peer_urls);
    let others: Vec<String> = others.filter(|url| !own.contains(url)).map(Url::to_string).collect();
    // Only the ID of an initial member follows from the flags. The cluster draws all others.
    let is_initial_member = |id: u64| config.own().is_ok_and(|own| own.id.0 == id);

    let fetched = fetch_member_list(&others, &texts(own), Some(security), MEMBER_LIST_TIMEOUT);
    let (member_list, not_listed) = match (fetched, earlier) {
        (Ok(member_list), _) => (member_list, None),
        // The list lacks this server's URLs as they are written. But one side may use an IP address
        // and the other a host name, so the error counts only if the comparison below fails too.
        (Err(MemberListError::Unknown { own, member_list }), _) => {
            (member_list.clone(), Some(MemberListError::Unknown { own, member_list }))
        }
        // The cluster has listed this member, and will connect to it.
        (Err(_), Some(earlier)) if !is_initial_member(earlier.member) => {
            return Ok((start::of_log(config, earlier), None));
        }
        (Err(error), _) => return Err(JoinError::Inquiry(error).into()),
    };

    // Find this member in the list by its URLs, or else by the ID of the earlier start.
    let is_listed = |earlier: &Identity| {
        let is_same = |member: &MemberInfo| member.id.0 == earlier.member;
        member_list.cluster == earlier.cluster && member_list.members.iter().any(is_same)
    };
    let start = match (match_member_list(config, member_list.clone()), earlier.filter(is_listed)) {
        (Ok(start), _) => start,
        // Members have moved since that start.
        (Err(_), Some(earlier)) => start::of_log(config, earlier),
        (Err(error), None) => {
            return Err(match not_listed {
                Some(inquiry) => JoinError::Inquiry(inquiry).into(),
                None => error,
            });
        }
    };

    if is_initial_member(start.member) {
        check_voters(&member_list, start.member, |address| {
            presence(address, Some(security), PRESENCE_TIMEOUT) == Presence::Member(start.cluster)
        })?;
    }
    tracing::info!(
        member = %MemberId(start.member),
        cluster = %format!("{:x}", start.cluster),
        "joining an existing cluster"
    );
    Ok((start, Some(member_list)))
}

/// Keeps an initial member that has lost its disk from electing a leader that lacks acknowledged
/// writes.
///
/// Such a member has the same ID as before, but has forgotten its entries. Only peers that have met
/// it notice that and reject it, so a member of each of its quorums must be running.
fn check_voters(
    member_list: &MemberList,
    own: u64,
    responds: impl Fn(&str) -> bool,
) -> Result<(), JoinError> {
    let voters = member_list.members.iter().filter(|member| member.is_voter);
    let majority = voters.clone().count() / 2 + 1;

    // The responder knows too few keys to have ever met a quorum, and may need this vote for the
    // first leader.
    if member_list.keys.len() < majority {
        return Ok(());
    }
    // A learner elects nobody.
    if voters.clone().all(|voter| voter.id.0 != own) {
        return Ok(());
    }

    // The absent voters may start without ever having met this member. They are harmless only if
    // they are no majority together with it.
    let is_absent = |voter: &&MemberInfo| {
        voter.id.0 != own && !voter.addresses.iter().any(|address| responds(address))
    };
    let absent: Vec<&MemberInfo> = voters.filter(is_absent).collect();
    if absent.is_empty() || absent.len() + 1 < majority {
        return Ok(());
    }

    let absent = absent.into_iter().flat_map(|voter| voter.addresses.clone()).collect();
    Err(JoinError::VotersAbsent { absent })
}

/// Finds this member in the list by its URLs, and checks that the cluster has every URL in the
/// flags.
///
/// As in etcd, names are not compared, because members may share one. Unlike in etcd, the flags may
/// omit members, because those may have been added since.
fn match_member_list(config: &Config, member_list: MemberList) -> Result<Start, RunError> {
    let named = &config.initial.members;
    let own_urls = config.own_urls()?;

    // Each member of the cluster takes its URLs out of those in the flags: either all or none.
    let mut own = None;
    let mut only_in_flags: Vec<&Url> = named.iter().flat_map(|member| &member.peer_urls).collect();
    let mut only_in_cluster = Vec::new();
    for MemberInfo { id, addresses, .. } in &member_list.members {
        let urls: Vec<Url> = addresses.iter().filter_map(|url| url.parse().ok()).collect();
        let Some(rest) = without_all(&only_in_flags, &urls) else {
            only_in_cluster.extend_from_slice(addresses);
            continue;
        };
        only_in_flags = rest;
        if same_addresses(own_urls, &urls) {
            own = Some(id.0);
        }
    }

    // The flags must name this member, and nothing that the cluster lacks.
    let member = match own {
        Some(member) if only_in_flags.is_empty() => member,
        _ => {
            let surplus = only_in_flags.into_iter().map(Url::to_string).collect();
            let cluster = member_list.members.len();
            if cluster < named.len() {
                return Err(JoinError::Count { cluster, named: named.len(), surplus }.into());
            }
            return Err(JoinError::Unmatched { named: surplus, unnamed: only_in_cluster }.into());
        }
    };

    let members = member_list.members.into_iter();
    let members =
        members.map(|member| MemberAddress { id: member.id, addresses: member.addresses });
    Ok(Start {
        cluster: member_list.cluster,
        member,
        seeds: Vec::new(),
        advertised: texts(own_urls),
        members: members.collect(),
        initial_cluster_state: InitialClusterState::Join,
        peer_keys: member_list.keys,
    })
}

/// Returns `named` without an equivalent of each of a member's `urls`. `None` if `named` lacks one
/// of them, or if the member has no URL.
fn without_all<'a>(named: &[&'a Url], urls: &[Url]) -> Option<Vec<&'a Url>> {
    if urls.is_empty() {
        return None;
    }
    let mut rest = named.to_vec();
    for url in urls {
        let was_named = remove_equivalent(&mut rest, url);
        if !was_named {
            return None;
        }
    }
    Some(rest)
}

#[cfg(test)]
mod tests {
    use jangada::NodeId;
    use jangada_net::handshake::PublicKey;

    use super::*;
    use crate::config::Invocation;

    fn config(initial: &str) -> Config {
        config_at("http://10.0.0.3:1", initial)
    }

    fn config_at(own: &str, initial: &str) -> Config {
        let words = [
            "--name=c".to_owned(),
            format!("--initial-advertise-peer-urls={own}"),
            "--initial-cluster-state=existing".to_owned(),
            format!("--initial-cluster={initial}"),
        ];
        match Invocation::parse(words.map(Into::into), []).expect("a good line") {
            Invocation::Serve(config) => *config,
            Invocation::Print(text) => panic!("the line serves: {text}"),
        }
    }

    fn known(members: &[(u64, &str)]) -> MemberList {
        let member = |(id, url): &(u64, &str)| MemberInfo {
            id: NodeId(*id),
            is_voter: true,
            addresses: vec![(*url).to_owned()],
        };
        let members = members.iter().map(member).collect();
        MemberList { cluster: 9, member: Some(NodeId(7)), members, ..MemberList::default() }
    }

    const THREE: &str = "a=http://10.0.0.1:1,b=http://10.0.0.2:1,c=http://10.0.0.3:1";

    #[test]
    fn a_joining_server_finds_its_member_id_by_its_urls() {
        let three =
            known(&[(1, "http://10.0.0.1:1"), (7, "http://10.0.0.3:1"), (4, "http://10.0.0.2:1")]);
        let start = match_member_list(&config(THREE), three.clone()).expect("they agree");
        assert_eq!(
            (start.cluster, start.member, start.initial_cluster_state),
            (9, 7, InitialClusterState::Join)
        );
        assert_eq!(start.members.len(), 3);
    }

    #[test]
    fn an_empty_voter_joins_only_if_each_of_its_quorums_has_a_running_member() {
        let joins = |voters: usize, running: &str, own, known_keys: u64| {
            let members: Vec<_> = (1..).zip(["1", "2", "3", "4", "5"]).collect();
            let keys = (0..known_keys).map(|id| (NodeId(id), PublicKey([1; 32]))).collect();
            let mut member_list = MemberList { keys, ..known(&members) };
            member_list.members[voters..].iter_mut().for_each(|member| member.is_voter = false);
            check_voters(&member_list, own, |address| running.contains(address)).is_ok()
        };
        assert!(joins(2, "2", 1, 2) && joins(3, "23", 1, 2) && joins(5, "234", 1, 3));
        assert!(!joins(3, "245", 1, 2) && !joins(5, "23", 1, 3));
        assert!(joins(3, "2", 4, 2), "a learner");
        assert!(joins(3, "2", 1, 1) && joins(5, "23", 1, 2), "the cluster is still forming");
    }

    #[test]
    fn a_member_is_found_by_the_name_of_its_host_too() {
        let own = "http://localhost:1";
        let config = config_at(own, &format!("a=http://10.0.0.1:1,c={own}"));
        let two = known(&[(1, "http://10.0.0.1:1"), (7, "http://127.0.0.1:1")]);
        assert_eq!(match_member_list(&config, two).expect("they agree").member, 7);
    }

    #[test]
    fn members_without_names_are_identified_by_their_urls() {
        let own = "http://10.0.0.3:1";
        let initial = format!("default=http://10.0.0.1:1,default=http://10.0.0.2:1,default={own}");
        let words = ["--initial-cluster-state=existing".to_owned()].into_iter().chain([
            format!("--initial-advertise-peer-urls={own}"),
            format!("--initial-cluster={initial}"),
        ]);
        let config = match Invocation::parse(words.map(Into::into), []).expect("a good line") {
            Invocation::Serve(config) => *config,
            Invocation::Print(text) => panic!("the line serves: {text}"),
        };
        let three = known(&[(1, "http://10.0.0.1:1"), (4, "http://10.0.0.2:1"), (7, own)]);
        assert_eq!(match_member_list(&config, three).expect("they agree").member, 7);
        let error = match_member_list(&config, known(&[(1, "http://10.0.0.1:1"), (7, own)]));
        let error = error.expect_err("the list names one more").to_string();
        assert!(error.contains("names http://10.0.0.2:1, where"), "{error}");
    }

    #[test]
    fn others_may_have_been_added_since_the_flags_were_written() {
        let urls = ["http://10.0.0.1:1", "http://10.0.0.3:1", "http://10.0.0.2:1", "http://d:1"];
        let four: Vec<_> = (6..).zip(urls).collect();
        let start =
            match_member_list(&config(THREE), known(&four)).expect("all named members exist");
        assert_eq!((start.member, start.members.len()), (7, 4));
    }

    #[test]
    fn a_cluster_that_differs_from_the_flags_is_not_joined() {
        let check = |members: &[(u64, &str)], expect: &str| {
            let error = match_member_list(&config(THREE), known(members)).expect_err("they differ");
            assert!(error.to_string().contains(expect), "{error}");
        };
        let two = [(1, "http://10.0.0.1:1"), (4, "http://10.0.0.2:1")];
        check(&two, "member count is unequal: the cluster has 2 members");
        let one_left = [two[0], (7, "http://10.0.0.3:1")];
        check(&one_left, "no member at http://10.0.0.2:1; write the members that");
        let other = [two[0], two[1], (7, "http://10.0.0.9:1")];
        check(&other, "unmatched member while checking PeerURLs: --initial-cluster names");
        check(&other, "names http://10.0.0.3:1, where the cluster has no member");
        check(&other, "members at http://10.0.0.9:1");
    }
}
