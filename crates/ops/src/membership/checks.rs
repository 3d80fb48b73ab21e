//! Checks of membership changes: etcd's `--strict-reconfig-check`, and those that always apply.

use jangada_raft::{CatchUp, Configuration, MemberChange, NodeId};

use super::{Change, Connectivity, NewRole};
use crate::Url;
use crate::errors::MembershipError;
use crate::membership::{Connection, Member};

/// Settings for the checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rules {
    /// Whether to reject changes that leave too few running members (`--strict-reconfig-check`).
    pub strict: bool,
    /// The most learners (`--max-learners`).
    pub learners_max: usize,
}

/// Checks whether member `own` may propose the change, in etcd's order.
///
/// # Errors
/// The first check that fails.
pub fn check(
    change: &Change,
    own: u64,
    members: &[Member],
    rules: Rules,
) -> Result<(), MembershipError> {
    match change {
        Change::Add { id, peer_urls, role } => {
            check_urls(peer_urls)?;
            if rules.strict {
                check_healthy_to_add(*role, members)?;
            }
            check_new(*id, peer_urls, *role, members, rules)
        }
        Change::Remove { id } => check_remove(*id, own, members, rules),
        Change::Update { id, peer_urls } => {
            check_urls(peer_urls)?;
            if !members.iter().any(|member| member.id == *id) {
                return Err(MembershipError::MemberNotFound);
            }
            check_unused(peer_urls, members.iter().filter(|member| member.id != *id))
        }
        Change::Promote { id } => check_promote(*id, members, rules),
    }
}

/// Rejects peer URLs that no member could connect to. Unlike in etcd, updates are checked too.
fn check_urls(peer_urls: &[String]) -> Result<(), MembershipError> {
    let usable = |url: &String| url.parse::<Url>().is_ok_and(|url| !url.host().is_empty());
    if peer_urls.is_empty() || !peer_urls.iter().all(usable) {
        return Err(MembershipError::BadUrls);
    }
    Ok(())
}

fn voters(members: &[Member]) -> impl Iterator<Item = &Member> {
    members.iter().filter(|member| !member.is_learner)
}

/// A member counts as started once it has published its name.
fn is_started(member: &&Member) -> bool {
    !member.name.is_empty()
}

fn quorum_of(voters: usize) -> usize {
    voters / 2 + 1
}

/// Requires the started voters to be a quorum of the larger cluster. Growing from one voter to two
/// is the unavoidable exception.
fn check_started_to_add(members: &[Member]) -> Result<(), MembershipError> {
    let started = voters(members).filter(is_started).count();
    let grown = voters(members).count() + 1;
    if (started, grown) == (1, 2) || started >= quorum_of(grown) {
        return Ok(());
    }
    Err(MembershipError::NotEnoughStarted)
}

/// Requires the voters with a lasting connection to be a quorum of the larger cluster, unless there
/// is only one voter.
fn check_healthy_to_add(role: NewRole, members: &[Member]) -> Result<(), MembershipError> {
    if role != NewRole::Learner {
        check_started_to_add(members)?;
    }
    let connected = voters(members).filter(|m| m.connection == Connection::Lasting).count();
    let count = voters(members).count();
    if count <= 1 || connected >= quorum_of(count + 1) {
        return Ok(());
    }
    Err(MembershipError::Unhealthy)
}

fn check_new(
    id: u64,
    peer_urls: &[String],
    role: NewRole,
    members: &[Member],
    rules: Rules,
) -> Result<(), MembershipError> {
    if members.iter().any(|member| member.id == id) {
        return Err(MembershipError::MemberExists);
    }
    check_unused(peer_urls, members.iter())?;
    let learners = members.iter().filter(|member| member.is_learner).count();
    if role == NewRole::Learner && learners >= rules.learners_max {
        return Err(MembershipError::TooManyLearners);
    }
    Ok(())
}

fn check_unused<'m>(
    peer_urls: &[String],
    mut others: impl Iterator<Item = &'m Member>,
) -> Result<(), MembershipError> {
    if others.any(|member| member.peer_urls.iter().any(|url| peer_urls.contains(url))) {
        return Err(MembershipError::PeerUrlsExist);
    }
    Ok(())
}

fn check_remove(
    id: u64,
    own: u64,
    members: &[Member],
    rules: Rules,
) -> Result<(), MembershipError> {
    let leaving = members.iter().find(|member| member.id == id);
    if leaving.is_some_and(|member| member.is_learner) {
        return Ok(());
    }
    let staying = || voters(members).filter(|member| member.id != id);
    if rules.strict {
        let started = staying().filter(is_started).count();
        if staying().count() == 0 || started < quorum_of(staying().count()) {
            return Err(MembershipError::NotEnoughStarted);
        }
        check_healthy_to_remove(leaving, own, members)?;
    }
    if leaving.is_none() {
        return Err(MembershipError::MemberNotFound);
    }
    if staying().count() == 0 {
        // membership invariant 2
        return Err(MembershipError::NotEnoughStarted);
    }
    Ok(())
}

/// Requires enough other connected voters if the leaving one runs. A voter that is down may always
/// be removed.
fn check_healthy_to_remove(
    leaving: Option<&Member>,
    own: u64,
    members: &[Member],
) -> Result<(), MembershipError> {
    let runs = |member: &Member| member.id == own || member.connection != Connection::None;
    if !leaving.is_some_and(runs) {
        return Ok(());
    }
    let count = voters(members).count();
    let connected = voters(members).filter(|m| m.connection == Connection::Lasting).count();
    if connected < 1 + quorum_of(count - 1) {
        return Err(MembershipError::Unhealthy);
    }
    Ok(())
}

/// Whether the connected voters are a quorum after each step (membership invariant 4).
///
/// etcd's checks are not enough, because they also count new voters that still catch up. Suppose
/// that a, b and c vote, c is down, and d and e are catching up. Without a, three of four members
/// are connected, but only b and c vote, and they are no quorum.
#[must_use]
pub(crate) fn keeps_quorum(
    before: &Configuration,
    steps: &[MemberChange],
    connectivity: &Connectivity,
) -> bool {
    let votes_at_once = |step: &MemberChange| -> Vec<NodeId> {
        let is_counted =
            |id: &&NodeId| step.catch_up == CatchUp::Skip || before.voters.contains(id);
        step.voters.iter().filter(is_counted).copied().collect()
    };
    let is_connected = |id: &&NodeId| connectivity.to(id.0) != Connection::None;
    let has_quorum =
        |voters: &[NodeId]| voters.iter().filter(is_connected).count() >= quorum_of(voters.len());
    // Only a change of voters can cost the quorum.
    let mut changed = steps.iter().map(votes_at_once).filter(|voters| *voters != before.voters);
    before.voters.len() <= 1 || changed.all(|voters| has_quorum(&voters))
}

fn check_promote(id: u64, members: &[Member], rules: Rules) -> Result<(), MembershipError> {
    let found = members.iter().find(|member| member.id == id);
    let member = found.ok_or(MembershipError::MemberNotFound)?;
    if !member.is_learner {
        return Err(MembershipError::NotLearner);
    }
    if rules.strict {
        let started = voters(members).filter(is_started).count() + 1;
        if started < quorum_of(voters(members).count() + 1) {
            return Err(MembershipError::NotEnoughStarted);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `s` is a started voter, `-` an unstarted one, `l` a learner. Capitals and `=` have long been
    /// connected, `f` only recently.
    fn members(text: &str) -> Vec<Member> {
        let member = |(position, letter): (usize, char)| {
            let id = position as u64 + 1;
            Member {
                id,
                name: if "-=".contains(letter) { String::new() } else { format!("m{id}") },
                peer_urls: vec![format!("http://h{id}:1")],
                client_urls: Vec::new(),
                is_learner: "lL".contains(letter),
                connection: match letter {
                    'S' | 'L' | '=' => Connection::Lasting,
                    'f' => Connection::Fresh,
                    _ => Connection::None,
                },
            }
        };
        text.chars().enumerate().map(member).collect()
    }

    const STRICT: Rules = Rules { strict: true, learners_max: 1 };
    const LAX: Rules = Rules { strict: false, learners_max: 1 };

    fn add(role: NewRole) -> Change {
        Change::Add { id: 9, peer_urls: vec!["http://h9:1".to_owned()], role }
    }

    fn judged(text: &str, change: &Change, rules: Rules) -> Result<(), MembershipError> {
        check(change, 1, &members(text), rules)
    }

    #[test]
    fn adding_a_voter_requires_enough_running_members() {
        use MembershipError::{NotEnoughStarted as TooFew, Unhealthy};
        let cases = [
            ("S", Ok(())),
            ("SS", Ok(())),
            ("S-", Err(TooFew)),
            ("SSS", Ok(())),
            ("SSs", Err(Unhealthy)),
            ("SSf", Err(Unhealthy)),
            ("SS-", Err(TooFew)),
            ("SSSS", Ok(())),
            ("SSSs", Ok(())),
            ("SSss", Err(Unhealthy)),
            ("SSL", Ok(())),
            ("SL", Ok(())),
        ];
        for (text, expect) in cases {
            assert_eq!(judged(text, &add(NewRole::Voter), STRICT), expect, "{text}");
            assert_eq!(judged(text, &add(NewRole::VoterAtOnce), STRICT), expect, "{text}");
            assert_eq!(judged(text, &add(NewRole::Voter), LAX), Ok(()), "{text}");
        }
    }

    #[test]
    fn adding_a_learner_respects_max_learners() {
        let judged = |text, rules| judged(text, &add(NewRole::Learner), rules);
        assert_eq!(judged("S-=", STRICT), Err(MembershipError::Unhealthy));
        assert_eq!(judged("SSS", STRICT), Ok(()));
        assert_eq!(judged("SSSl", STRICT), Err(MembershipError::TooManyLearners));
        assert_eq!(judged("SSSl", Rules { learners_max: 2, ..STRICT }), Ok(()));
    }

    #[test]
    fn peer_urls_must_be_valid_and_unique() {
        let change = |peer_urls: &[&str]| Change::Add {
            id: 9,
            peer_urls: peer_urls.iter().map(|url| (*url).to_owned()).collect(),
            role: NewRole::Voter,
        };
        for bad in [&[][..], &["h:1"], &["http://h"], &["http://:1"], &["http://a:1", "x"]] {
            let update =
                Change::Update { id: 2, peer_urls: bad.iter().map(|u| (*u).into()).collect() };
            assert_eq!(
                judged("SSS", &change(bad), STRICT),
                Err(MembershipError::BadUrls),
                "{bad:?}"
            );
            assert_eq!(judged("SSS", &update, STRICT), Err(MembershipError::BadUrls), "{bad:?}");
        }
        let taken = change(&["http://h10:1", "http://h3:1"]);
        assert_eq!(judged("SSS", &taken, STRICT), Err(MembershipError::PeerUrlsExist));
        let to = |id, url: &str| Change::Update { id, peer_urls: vec![url.to_owned()] };
        assert_eq!(judged("SSS", &to(3, "http://h3:1"), STRICT), Ok(()), "its own");
        assert_eq!(
            judged("SSS", &to(2, "http://h3:1"), STRICT),
            Err(MembershipError::PeerUrlsExist)
        );
        assert_eq!(
            judged("SSS", &to(7, "http://h7:1"), STRICT),
            Err(MembershipError::MemberNotFound)
        );
        let again =
            Change::Add { id: 2, peer_urls: vec!["http://h9:1".to_owned()], role: NewRole::Voter };
        assert_eq!(judged("SSS", &again, STRICT), Err(MembershipError::MemberExists));
    }

    #[test]
    fn removing_a_voter_requires_enough_running_members() {
        use MembershipError::{MemberNotFound, NotEnoughStarted as TooFew, Unhealthy};
        let cases = [
            ("SSS", 2, Ok(())),
            ("SSS", 1, Ok(())),
            ("SSS", 9, Err(MemberNotFound)),
            ("SSs", 2, Err(Unhealthy)),
            ("SSs", 3, Ok(())),
            ("SSf", 2, Err(Unhealthy)),
            ("SSf", 3, Err(Unhealthy)),
            ("SSSS", 4, Ok(())),
            ("SSSSS", 4, Ok(())),
            ("SSSSs", 4, Ok(())),
            ("SSSss", 2, Err(Unhealthy)),
            ("SSSss", 5, Ok(())),
            ("SS", 2, Ok(())),
            ("S", 1, Err(TooFew)),
            ("S-", 1, Err(TooFew)),
            ("S-", 2, Ok(())),
            ("SL", 1, Err(TooFew)),
            ("Sl", 2, Ok(())),
        ];
        for (text, id, expect) in cases {
            assert_eq!(judged(text, &Change::Remove { id }, STRICT), expect, "{text} {id}");
        }
        assert_eq!(judged("SSs", &Change::Remove { id: 2 }, LAX), Ok(()));
        let last = judged("SL", &Change::Remove { id: 1 }, LAX);
        assert_eq!(last, Err(TooFew), "membership invariant 2");
    }

    #[test]
    fn only_a_learner_is_promoted() {
        let judged = |text, id| judged(text, &Change::Promote { id }, STRICT);
        assert_eq!(judged("SSSL", 4), Ok(()));
        assert_eq!(judged("SSSL", 3), Err(MembershipError::NotLearner));
        assert_eq!(judged("SSSL", 9), Err(MembershipError::MemberNotFound));
        assert_eq!(judged("S--L", 4), Err(MembershipError::NotEnoughStarted));
    }

    #[test]
    fn connected_voters_must_remain_a_quorum() {
        let ids = |ids: &[u64]| -> Vec<NodeId> { ids.iter().copied().map(NodeId).collect() };
        let keeps = |voters: &[u64], pending_voters: &[u64], connected: &[u64], change: &Change| {
            let (voters, pending_voters) = (ids(voters), ids(pending_voters));
            let learners =
                pending_voters.iter().filter(|id| !voters.contains(id)).copied().collect();
            let before =
                Configuration { voters, learners, pending_voters, ..Configuration::default() };
            let steps = crate::membership::steps(&before, change).expect("the change makes sense");
            let connected = connected.iter().map(|id| (*id, std::time::Duration::ZERO));
            keeps_quorum(&before, &steps, &connected.collect())
        };
        let remove = |id| Change::Remove { id };
        let (three, five) = (&[1, 2, 3][..], &[1, 2, 3, 4, 5][..]);
        assert!(keeps(three, &[], &[1, 2], &remove(3)), "the member that is down goes");
        assert!(!keeps(three, &[], &[1, 2], &remove(2)));
        assert!(!keeps(three, &[], &[1], &remove(3)), "nothing is known of 2 yet");
        assert!(keeps(five, &[], &[1, 2, 3], &remove(5)));
        assert!(!keeps(five, &[], &[1, 2, 3], &remove(3)));
        assert!(!keeps(three, five, &[1, 2, 4, 5], &remove(1)), "4 and 5 do not vote yet");
        assert!(keeps(three, &[1, 2, 3, 4], &[1, 2], &remove(4)), "it does not vote either");
        assert!(keeps(three, &[], &[1, 2], &add(NewRole::Voter)), "it votes once it has caught up");
        assert!(!keeps(three, &[], &[1, 2], &add(NewRole::VoterAtOnce)));
        assert!(keeps(&[1], &[], &[1], &add(NewRole::VoterAtOnce)), "there is no other way");
    }
}
