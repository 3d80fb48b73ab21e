//! What a member says about its cluster, and what follows from comparing two such accounts.

use jangada::NodeId;
use jangada::raw::{Configuration, Status};
use serde::{Deserialize, Serialize};

use super::{Declaration, Declared};

/// What a member has applied, and so what its cluster has committed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// The cluster ID.
    pub cluster: u64,
    /// The member that gives this account.
    pub member: u64,
    /// The last index that it has applied.
    pub applied: u64,
    /// The members at that index.
    pub members: Vec<u64>,
    /// The members that were removed up to that index.
    pub removed: Vec<u64>,
    /// The last index in its log. A member without entries has no history yet.
    pub last: u64,
    /// Whether its log makes it a voter.
    pub is_voter: bool,
    /// The peer URLs of each voter in the newest configuration of its log.
    pub voters: Vec<Vec<String>>,
}

/// How another member's history relates to one's own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Relation {
    /// It has nothing that one's own lacks.
    Behind,
    /// It has more. Either one's own member lags, or the two have parted.
    Ahead,
    /// Its member has been removed, and does not know yet.
    Former,
    /// It continues one's own, and has removed one's own member.
    HasRemoved,
    /// It belongs to another cluster, or each has removed the other.
    Foreign,
}

impl History {
    pub(super) fn of(cluster: u64, status: &Status) -> History {
        let membership = &status.applied_state.membership;
        let newest = &status.configuration;
        History {
            cluster,
            member: status.id.0,
            applied: status.applied_state.applied.index.0,
            members: membership.configuration().members().map(|id| id.0).collect(),
            last: status.last.0,
            is_voter: newest.is_voter(status.id),
            voters: newest.voters.iter().map(|id| urls_of(newest, *id)).collect(),
            removed: membership.removed().iter().map(|id| id.0).collect(),
        }
    }

    /// Whether this history has every member of `other`, as a present or a former one.
    pub(super) fn knows_members_of(&self, other: &History) -> bool {
        other.members.iter().all(|id| self.members.contains(id) || self.removed.contains(id))
    }

    /// How `other` relates to this history.
    pub(super) fn relation_of(&self, other: &History) -> Relation {
        if self.cluster != other.cluster {
            return Relation::Foreign;
        }

        let has_removed_other = self.removed.contains(&other.member);
        let is_removed_by_other = other.removed.contains(&self.member);
        // Each side has gone on without the other, for example after a forced recovery.
        if has_removed_other && is_removed_by_other {
            return Relation::Foreign;
        }
        if has_removed_other {
            return Relation::Former;
        }
        if is_removed_by_other {
            // A history that continues this one knows all its members. Any other may have parted
            // from it, so its removal is not taken on trust.
            return if other.knows_members_of(self) {
                Relation::HasRemoved
            } else {
                Relation::Ahead
            };
        }

        // The initial configuration is in no entry. So a new member knows no members until its own
        // addition is committed, even if it has applied all that the others have.
        let lacks_members = !self.members.is_empty() && !self.knows_members_of(other);
        if other.applied > self.applied || lacks_members {
            Relation::Ahead
        } else {
            Relation::Behind
        }
    }

    /// This history's *share* of the declaration: how many of the servers that are declared as
    /// voters run one of its voters. The `server` on which the history was found counts too.
    pub(super) fn share_of(&self, declaration: &Declaration, server: &Declared) -> usize {
        let has_voter = |declared: &&Declared| {
            *declared == server || self.voters.iter().any(|urls| declared.has_one_of(urls))
        };
        declaration.voters().filter(has_voter).count()
    }
}

pub(super) fn urls_of(configuration: &Configuration, id: NodeId) -> Vec<String> {
    configuration.addresses.get(&id).cloned().unwrap_or_default()
}
