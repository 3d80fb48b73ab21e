//! Translates between clients' membership changes and Raft configurations.
//!
//! A client asks to add or remove one member, whereas the library takes the complete target
//! configuration. That target must include the voters that earlier changes still wait for, or it
//! would cancel them.

use std::collections::{BTreeMap, BTreeSet};

use jangada_raft::{CatchUp, Configuration, MemberChange, NodeId};

use super::{Change, NewRole};
use crate::application::Published;
use crate::errors::MembershipError;
use crate::membership::{Connection, Member};

/// The membership that a configuration is heading for.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Target {
    /// The voters, including those that still have to catch up.
    voters: BTreeSet<NodeId>,
    /// The voters that have caught up with the log, and vote.
    present: BTreeSet<NodeId>,
    learners: BTreeSet<NodeId>,
    addresses: BTreeMap<NodeId, Vec<String>>,
}

impl Target {
    fn of(configuration: &Configuration) -> Target {
        let present: BTreeSet<NodeId> = configuration.voters.iter().copied().collect();
        let pending_voters: BTreeSet<NodeId> =
            configuration.pending_voters.iter().copied().collect();
        let voters = if pending_voters.is_empty() { present.clone() } else { pending_voters };
        let learners = configuration.learners.iter().copied();
        let learners = learners.filter(|id| !voters.contains(id)).collect();
        Target { voters, present, learners, addresses: configuration.addresses.clone() }
    }

    fn contains(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.learners.contains(&id)
    }

    fn change(&self, catch_up: CatchUp) -> MemberChange {
        MemberChange {
            voters: self.voters.iter().copied().collect(),
            learners: self.learners.iter().copied().collect(),
            addresses: self.addresses.clone(),
            catch_up,
        }
    }

    /// The same target without waiting: voters that have not caught up become learners.
    fn at_once(&self) -> MemberChange {
        let (voters, waiting): (BTreeSet<NodeId>, BTreeSet<NodeId>) =
            self.voters.iter().partition(|id| self.present.contains(id));
        let learners = &self.learners | &waiting;
        MemberChange {
            voters: voters.into_iter().collect(),
            learners: learners.into_iter().collect(),
            addresses: self.addresses.clone(),
            catch_up: CatchUp::First,
        }
    }
}

/// The steps of a change, in order.
///
/// A removal is a step of its own, or it would wait for a new voter that may never catch up.
///
/// # Errors
/// The change is no longer valid.
pub(crate) fn steps(
    configuration: &Configuration,
    change: &Change,
) -> Result<Vec<MemberChange>, MembershipError> {
    let mut target = Target::of(configuration);
    match change {
        Change::Add { id, peer_urls, role } => {
            let id = NodeId(*id);
            if target.contains(id) {
                return Err(MembershipError::MemberExists);
            }
            if target.addresses.values().flatten().any(|url| peer_urls.contains(url)) {
                return Err(MembershipError::PeerUrlsExist);
            }
            target.addresses.insert(id, peer_urls.clone());
            match role {
                NewRole::Learner => target.learners.insert(id),
                NewRole::Voter | NewRole::VoterAtOnce => target.voters.insert(id),
            };
            // A second voter would have to commit its own addition, without which it cannot join.
            let skip = *role == NewRole::VoterAtOnce && target.present.len() > 1;
            Ok(vec![target.change(if skip { CatchUp::Skip } else { CatchUp::First })])
        }
        Change::Remove { id } => {
            let id = NodeId(*id);
            if !target.contains(id) {
                return Err(MembershipError::MemberNotFound);
            }
            target.voters.remove(&id);
            target.learners.remove(&id);
            target.addresses.remove(&id);
            let first = target.at_once();
            if first.voters.is_empty() {
                return Err(MembershipError::NotEnoughStarted); // membership invariant 2
            }
            let waits = target.voters.iter().any(|id| !target.present.contains(id));
            let then = waits.then(|| target.change(CatchUp::First));
            Ok(std::iter::once(first).chain(then).collect())
        }
        Change::Update { id, peer_urls } => {
            let id = NodeId(*id);
            if !target.contains(id) {
                return Err(MembershipError::MemberNotFound);
            }
            let others = target.addresses.iter().filter(|(other, _)| **other != id);
            if others.flat_map(|(_, urls)| urls).any(|url| peer_urls.contains(url)) {
                return Err(MembershipError::PeerUrlsExist);
            }
            target.addresses.insert(id, peer_urls.clone());
            Ok(vec![target.change(CatchUp::First)])
        }
        Change::Promote { id } => {
            let id = NodeId(*id);
            if !target.contains(id) {
                return Err(MembershipError::MemberNotFound);
            }
            if !target.learners.remove(&id) {
                return Err(MembershipError::NotLearner);
            }
            target.voters.insert(id);
            Ok(vec![target.change(CatchUp::First)])
        }
    }
}

/// The change that withdraws a pending promotion, if any.
#[must_use]
pub(crate) fn without_promotion(configuration: &Configuration, id: u64) -> Option<MemberChange> {
    let (mut target, id) = (Target::of(configuration), NodeId(id));
    if target.present.contains(&id) || !target.voters.remove(&id) {
        return None;
    }
    target.learners.insert(id);
    Some(target.change(CatchUp::First))
}

/// Whether clients see the member as a learner (membership invariant 3).
#[must_use]
pub(crate) fn is_learner(configuration: &Configuration, id: u64) -> bool {
    let Configuration { voters, pending_voters, learners, .. } = configuration;
    let target = if pending_voters.is_empty() { voters } else { pending_voters };
    learners.contains(&NodeId(id)) && !target.contains(&NodeId(id))
}

/// The members of a configuration, ordered by ID, with their `published` attributes.
#[must_use]
pub fn members_of(
    configuration: &Configuration,
    published: &[Published],
    connection: impl Fn(u64) -> Connection,
) -> Vec<Member> {
    let target = Target::of(configuration);
    let all = target.voters.iter().chain(&target.learners);
    let all: BTreeSet<NodeId> = all.chain(&configuration.voters).copied().collect();
    let member = |id: NodeId| {
        let known = published.iter().find(|member| member.id == id.0);
        Member {
            id: id.0,
            name: known.map(|member| member.name.clone()).unwrap_or_default(),
            peer_urls: configuration.addresses.get(&id).cloned().unwrap_or_default(),
            client_urls: known.map(|member| member.client_urls.clone()).unwrap_or_default(),
            is_learner: target.learners.contains(&id),
            connection: connection(id.0),
        }
    };
    all.into_iter().map(member).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(list: &[u64]) -> Vec<NodeId> {
        list.iter().copied().map(NodeId).collect()
    }

    fn configuration(voters: &[u64], learners: &[u64], pending_voters: &[u64]) -> Configuration {
        let all = voters.iter().chain(learners);
        Configuration {
            voters: ids(voters),
            outgoing: Vec::new(),
            learners: ids(learners),
            pending_voters: ids(pending_voters),
            addresses: all.map(|id| (NodeId(*id), vec![format!("http://h{id}:1")])).collect(),
            ..Configuration::default()
        }
    }

    fn add(id: u64, role: NewRole) -> Change {
        Change::Add { id, peer_urls: vec![format!("http://h{id}:1")], role }
    }

    /// A step is (voters, learners, whether new voters vote at once).
    fn check(configuration: &Configuration, change: &Change, expect: &[(&[u64], &[u64], bool)]) {
        let found = steps(configuration, change).expect("the change makes sense");
        let found: Vec<_> = found
            .into_iter()
            .map(|step| (step.voters, step.learners, step.catch_up == CatchUp::Skip))
            .collect();
        let expect: Vec<_> =
            expect.iter().map(|(voters, l, skip)| (ids(voters), ids(l), *skip)).collect();
        assert_eq!(found, expect, "{change:?} of {configuration:?}");
    }

    #[test]
    fn a_change_contains_the_complete_target_membership() {
        let three = configuration(&[1, 2, 3], &[], &[]);
        check(&three, &add(4, NewRole::Voter), &[(&[1, 2, 3, 4], &[], false)]);
        check(&three, &add(4, NewRole::VoterAtOnce), &[(&[1, 2, 3, 4], &[], true)]);
        let one = configuration(&[1], &[], &[]);
        check(&one, &add(2, NewRole::VoterAtOnce), &[(&[1, 2], &[], false)]);
        check(&three, &add(4, NewRole::Learner), &[(&[1, 2, 3], &[4], false)]);
        check(&three, &Change::Remove { id: 2 }, &[(&[1, 3], &[], false)]);
        let learner = configuration(&[1, 2, 3], &[4], &[]);
        check(&learner, &Change::Promote { id: 4 }, &[(&[1, 2, 3, 4], &[], false)]);
        check(&learner, &Change::Remove { id: 4 }, &[(&[1, 2, 3], &[], false)]);
    }

    #[test]
    fn a_later_change_keeps_pending_voters() {
        let waits = configuration(&[1, 2, 3], &[4], &[1, 2, 3, 4]);
        check(&waits, &add(5, NewRole::Voter), &[(&[1, 2, 3, 4, 5], &[], false)]);
        check(&waits, &add(5, NewRole::Learner), &[(&[1, 2, 3, 4], &[5], false)]);
        let two = [(&[2, 3][..], &[4][..], false), (&[2, 3, 4][..], &[][..], false)];
        check(&waits, &Change::Remove { id: 1 }, &two);
        check(&waits, &Change::Remove { id: 4 }, &[(&[1, 2, 3], &[], false)]);
        assert!(!is_learner(&waits, 4), "membership invariant 3");
        assert!(is_learner(&configuration(&[1, 2, 3], &[4], &[]), 4));
    }

    #[test]
    fn a_promotion_is_undone_despite_concurrent_additions() {
        let waits = configuration(&[1, 2, 3, 4], &[5, 6], &[1, 2, 3, 4, 5, 6]);
        let back = without_promotion(&waits, 6).expect("it does not vote yet");
        assert_eq!((back.voters, back.learners), (ids(&[1, 2, 3, 4, 5]), ids(&[6])));
        assert_eq!(without_promotion(&waits, 4), None, "it votes");
        assert_eq!(without_promotion(&configuration(&[1], &[2], &[]), 2), None, "it is a learner");
    }

    #[test]
    fn a_change_that_is_no_longer_valid_is_rejected() {
        let refused = |configuration: &Configuration, change: Change, error: MembershipError| {
            assert_eq!(steps(configuration, &change), Err(error), "{change:?}");
        };
        let three = configuration(&[1, 2, 3], &[4], &[]);
        refused(&three, add(3, NewRole::Voter), MembershipError::MemberExists);
        let url = vec!["http://h2:1".to_owned()];
        let taken = Change::Add { id: 9, peer_urls: url.clone(), role: NewRole::Learner };
        refused(&three, taken, MembershipError::PeerUrlsExist);
        refused(&three, Change::Update { id: 1, peer_urls: url }, MembershipError::PeerUrlsExist);
        refused(&three, Change::Remove { id: 9 }, MembershipError::MemberNotFound);
        refused(&three, Change::Promote { id: 9 }, MembershipError::MemberNotFound);
        refused(&three, Change::Promote { id: 1 }, MembershipError::NotLearner);
        let one = configuration(&[1], &[2], &[]);
        refused(&one, Change::Remove { id: 1 }, MembershipError::NotEnoughStarted);
        let two = configuration(&[1], &[2], &[1, 2]);
        refused(&two, Change::Remove { id: 1 }, MembershipError::NotEnoughStarted);
    }

    #[test]
    fn an_update_replaces_peer_urls() {
        let three = configuration(&[1, 2, 3], &[], &[]);
        let moved = vec!["http://elsewhere:1".to_owned()];
        let change = Change::Update { id: 2, peer_urls: moved.clone() };
        let found = steps(&three, &change).expect("the change makes sense");
        assert_eq!(found[0].addresses[&NodeId(2)], moved);
        assert_eq!(found[0].addresses[&NodeId(1)], three.addresses[&NodeId(1)]);
    }

    #[test]
    fn member_list_combines_configuration_and_published_attributes() {
        let configuration = configuration(&[1], &[2, 3], &[1, 3]);
        let client_urls = vec!["http://c:2".to_owned()];
        let two = Published { id: 2, name: "two".to_owned(), client_urls };
        let lasting = |id| if id == 1 { Connection::Lasting } else { Connection::None };
        let members = members_of(&configuration, &[two], lasting);
        let actual: Vec<_> = members
            .iter()
            .map(|member| (member.id, member.name.as_str(), member.is_learner))
            .collect();
        assert_eq!(actual, [(1, "", false), (2, "two", true), (3, "", false)]);
        assert_eq!(members[1].client_urls, ["http://c:2"]);
        assert_eq!(members[2].peer_urls, ["http://h3:1"]);
        assert_eq!(members[0].connection, Connection::Lasting);
    }
}
