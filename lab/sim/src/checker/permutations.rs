//! The renamings under which a cluster behaves alike. They preserve the configuration, the possible
//! membership changes, the joiners and the lying member.

use jangada_raft::{Configuration, MemberChange, NodeId};

use super::bounds::Bounds;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Permutation {
    names: Vec<(NodeId, NodeId)>,
}

impl Permutation {
    pub(crate) fn name(&self, id: NodeId) -> NodeId {
        let found = self.names.iter().find(|(from, _)| *from == id);
        found.expect("every member has a name").1
    }
}

pub(crate) fn identity(members: &[NodeId]) -> Vec<Permutation> {
    vec![Permutation { names: members.iter().map(|id| (*id, *id)).collect() }]
}

/// All renamings that leave the bounds unchanged. The identity comes first.
pub(crate) fn preserving(bounds: &Bounds) -> Vec<Permutation> {
    let members = &bounds.members();
    let mut all: Vec<Vec<NodeId>> = vec![Vec::new()];
    for _ in members {
        let longer = |prefix: &Vec<NodeId>| {
            let left: Vec<NodeId> =
                members.iter().copied().filter(|id| !prefix.contains(id)).collect();
            let prefix = prefix.clone();
            left.into_iter().map(move |id| [prefix.clone(), vec![id]].concat())
        };
        all = all.iter().flat_map(longer).collect();
    }
    let named = all
        .into_iter()
        .map(|names| Permutation { names: members.iter().copied().zip(names).collect() });
    named.filter(|permutation| preserves(permutation, bounds)).collect()
}

fn preserves(permutation: &Permutation, bounds: &Bounds) -> bool {
    let name = |id: NodeId| permutation.name(id);
    if bounds.cut().is_some_and(|cut| cut.map(name) != cut) {
        return false;
    }
    let list = |members: &[NodeId]| {
        let mut members: Vec<NodeId> = members.iter().map(|id| name(*id)).collect();
        members.sort_unstable();
        members
    };
    let renamed = |change: &MemberChange| MemberChange {
        voters: list(&change.voters),
        learners: list(&change.learners),
        ..change.clone()
    };
    let same = |configuration: &Configuration| configuration.renamed(&name) == *configuration;
    // The joiners map to joiners, because the configuration contains all other members.
    same(&bounds.configuration)
        && bounds.liar().is_none_or(|liar| name(liar) == liar)
        && bounds.changes.iter().all(|change| bounds.changes.contains(&renamed(change)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renamings_do_not_mix_old_and_new_voters() {
        let ids = |ids: &[u64]| ids.iter().map(|id| NodeId(*id)).collect::<Vec<_>>();
        let members = ids(&[1, 2, 3, 4]);
        let simple = Bounds::of_voters(4);
        assert_eq!(preserving(&simple).len(), 24);
        assert_eq!(preserving(&simple)[0], identity(&members)[0]);
        let joint = Configuration {
            voters: ids(&[1, 2, 3]),
            outgoing: ids(&[3, 4]),
            ..Configuration::default()
        };
        let kept = preserving(&Bounds { configuration: joint, ..simple });
        assert_eq!(kept.len(), 2, "1 and 2 may change places, 3 and 4 may not");
        assert!(kept.iter().all(|permutation| permutation.name(NodeId(4)) == NodeId(4)));
    }

    #[test]
    fn joining_and_leaving_members_are_not_interchangeable() {
        let wanted = |voters: &[u64]| MemberChange {
            voters: voters.iter().map(|id| NodeId(*id)).collect(),
            ..MemberChange::default()
        };
        let open = Bounds { joiners: vec![NodeId(4)], ..Bounds::of_voters(3) };
        assert_eq!(preserving(&open).len(), 6, "the voters may change places");
        let one = Bounds { changes: vec![wanted(&[1, 2, 4])], ..open.clone() };
        assert_eq!(preserving(&one).len(), 2, "3 goes, 4 comes");
        let all = [wanted(&[1, 2, 4]), wanted(&[1, 3, 4]), wanted(&[2, 3, 4])];
        assert_eq!(preserving(&Bounds { changes: all.to_vec(), ..open }).len(), 6, "any may go");
    }
}
