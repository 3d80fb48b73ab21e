//! Decides whether a newcomer founds a cluster, and otherwise says what it waits for.

use futures_util::future::join_all;
use jangada::net::MemberList;

use super::{Declaration, Declared, Newcomer, Occupant, Site};

/// Why a newcomer founds no cluster. The texts are for the log, and say what to do.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Obstacle {
    /// This server is not declared.
    #[error("this server is not among the declared members; add it to them, or stop it")]
    Undeclared,
    /// There is a cluster.
    #[error(
        "the cluster {0:x} exists, and its leader has not admitted this server yet; if this lasts, \
         check that a majority of its members runs, declares this server and has the same secret, \
         and read the leader's log"
    )]
    NotAdmitted(u64),
    /// There is a cluster that can never have a leader again.
    #[error(
        "the cluster {cluster:x} has lost its majority: {} of its {voters} voters have no data \
         ({}); nothing is replaced, because acknowledged writes may be lost; bring their data \
         back, or start the member with the newest log once with --force-new-cluster, and the \
         others will join it (see 'A majority is lost' in docs/operating/joining.md)",
        .lost.len(), .lost.join(", ")
    )]
    MajorityLost {
        /// Its ID.
        cluster: u64,
        /// The number of its voters.
        voters: usize,
        /// The names of those whose servers are newcomers.
        lost: Vec<String>,
    },
    /// A server gives no answer that counts.
    #[error(
        "{name} may hold data, and has not said otherwise ({problem}); a cluster is founded only \
         when every declared member answers that it is empty, so start it, or check its flags"
    )]
    Silent {
        /// Its name.
        name: String,
        /// What has happened instead.
        problem: String,
    },
    /// Two newcomers declare different members.
    #[error("{0} declares other members than this server; give all the same --initial-cluster")]
    Disagreement(String),
    /// A newcomer has set an earlier member's files aside.
    #[error(
        "all declared members are without data, but {0} keeps the files of an earlier member in \
         'member.former' in its data directory; they may be the last copy of the data, so move \
         them elsewhere if a new cluster is to be founded"
    )]
    OldData(String),
    /// Nothing is wrong.
    #[error("all declared members are empty, and {0} is about to found the cluster")]
    Founder(String),
}

/// Checks whether the newcomer `own`, which is called `name`, founds a cluster now.
///
/// The servers answer at different times, and data could move from one that has yet to answer to
/// one that has. So all are asked twice. A server that shows the same ticket both times was empty
/// in between, and so all were at one moment (joining invariant 2).
///
/// # Errors
/// What it has to wait for.
pub async fn may_found(site: &impl Site, name: &str, own: Newcomer) -> Result<(), Obstacle> {
    let declaration = site.declaration();
    declaration.named(name).ok_or(Obstacle::Undeclared)?;
    let own = Newcomer { declaration: declaration.digest(), ..own };
    let first = census(site, &declaration, name, own).await?;
    let founder = &declaration.0.first().expect("this server is declared").name;
    if founder != name || census(site, &declaration, name, own).await? != first {
        return Err(Obstacle::Founder(founder.clone()));
    }
    Ok(())
}

type Answer<'a> = (&'a Declared, Result<Occupant, String>);

/// Visits all declared servers. Returns their tickets if nothing but their order stands in the way.
async fn census(
    site: &impl Site,
    declaration: &Declaration,
    name: &str,
    own: Newcomer,
) -> Result<Vec<u64>, Obstacle> {
    let visits = declaration.0.iter().map(async |server| match server.name == name {
        true => (server, Ok(Occupant::Newcomer(own))),
        false => (server, site.visit(server, None).await),
    });
    let answers: Vec<Answer<'_>> = join_all(visits).await;
    for (_, answer) in &answers {
        if let Ok(Occupant::Member(member_list)) = answer {
            return Err(obstacle_of(member_list, &answers));
        }
    }
    let ticket = |(Declared { name, .. }, answer): Answer<'_>| match answer {
        Ok(Occupant::Newcomer(newcomer)) if newcomer.declaration != own.declaration => {
            Err(Obstacle::Disagreement(name.clone()))
        }
        Ok(Occupant::Newcomer(newcomer)) if newcomer.has_old_data => {
            Err(Obstacle::OldData(name.clone()))
        }
        Ok(Occupant::Newcomer(newcomer)) => Ok(newcomer.ticket),
        Ok(Occupant::Member(_)) => unreachable!("a member has ended the census"),
        Err(problem) => Err(Obstacle::Silent { name: name.clone(), problem }),
    };
    answers.into_iter().map(ticket).collect()
}

/// Tells a cluster that will admit newcomers from one that has too few voters with data.
fn obstacle_of(member_list: &MemberList, answers: &[Answer<'_>]) -> Obstacle {
    let voters = || member_list.members.iter().filter(|member| member.is_voter);
    let is_lost = |(server, answer): &&Answer<'_>| {
        matches!(answer, Ok(Occupant::Newcomer(_)))
            && voters().any(|voter| server.has_one_of(&voter.addresses))
    };
    let lost: Vec<_> =
        answers.iter().filter(is_lost).map(|(server, _)| server.name.clone()).collect();
    let (cluster, voters) = (member_list.cluster, voters().count());
    match lost.is_empty() || 2 * lost.len() < voters {
        true => Obstacle::NotAdmitted(cluster),
        false => Obstacle::MajorityLost { cluster, voters, lost },
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt;
    use jangada::NodeId;
    use jangada::net::MemberInfo;

    use super::*;
    use crate::joining::Admission;

    /// The servers a, b and c. Each letter is a server's answer in one round: `e` is empty, `r` is
    /// empty after a restart, `o` has old data, `d` disagrees, `m` is a member, and `-` is silent.
    struct Script(&'static [&'static str], Cell<usize>);

    fn url(name: impl std::fmt::Display) -> Vec<String> {
        vec![format!("http://{name}:1")]
    }

    impl Site for Script {
        fn declaration(&self) -> Declaration {
            let server = |name: &str| Declared { name: name.to_owned(), peer_urls: url(name) };
            Declaration(["a", "b", "c"].map(server).into())
        }

        async fn visit(&self, server: &Declared, _: Option<Admission>) -> Result<Occupant, String> {
            let round = self.0[self.1.replace(self.1.get() + 1) / 2];
            let declaration = self.declaration().digest();
            let empty = Newcomer { ticket: 1, declaration, has_old_data: false };
            let voter = |name| MemberInfo { id: NodeId(1), is_voter: true, addresses: url(name) };
            let members = ["a", "b", "c"].map(voter).into();
            Ok(match round.as_bytes()[usize::from(server.name.as_bytes()[0] - b'a')] {
                b'e' => Occupant::Newcomer(empty),
                b'r' => Occupant::Newcomer(Newcomer { ticket: 2, ..empty }),
                b'o' => Occupant::Newcomer(Newcomer { has_old_data: true, ..empty }),
                b'd' => Occupant::Newcomer(Newcomer { declaration: 0, ..empty }),
                b'm' => Occupant::Member(MemberList { cluster: 9, members, ..Default::default() }),
                _ => return Err("down".to_owned()),
            })
        }
    }

    #[test]
    fn the_first_server_founds_only_if_all_stay_empty_through_two_rounds() {
        let check = |name, rounds| {
            let own = Newcomer { ticket: 1, declaration: 0, has_old_data: false };
            may_found(&Script(rounds, Cell::new(0)), name, own).now_or_never().expect("no wait")
        };
        let silent = Obstacle::Silent { name: "c".into(), problem: "down".into() };
        let lost =
            Obstacle::MajorityLost { cluster: 9, voters: 3, lost: vec!["a".into(), "b".into()] };
        assert_eq!(check("a", &["eee", "eee"]), Ok(()));
        assert_eq!(check("b", &["eee", "eee"]), Err(Obstacle::Founder("a".into())));
        assert_eq!(check("a", &["eee", "eer"]), Err(Obstacle::Founder("a".into())));
        assert_eq!(check("a", &["ee-"]), Err(silent.clone()));
        assert_eq!(check("a", &["eee", "ee-"]), Err(silent));
        assert_eq!(check("a", &["ede"]), Err(Obstacle::Disagreement("b".into())));
        assert_eq!(check("a", &["eeo"]), Err(Obstacle::OldData("c".into())));
        assert_eq!(check("a", &["e-m"]), Err(Obstacle::NotAdmitted(9)));
        assert_eq!(check("a", &["eem"]), Err(lost));
        assert_eq!(check("d", &[]), Err(Obstacle::Undeclared));
    }
}
