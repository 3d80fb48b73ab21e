//! Quorum arithmetic: what a configuration has decided (§5.2, §5.3, §6).
//!
//! The same functions count votes, match indexes, read rounds and the responses for the quorum
//! check.
//!
//! Invariants:
//!
//! 1. Any two sets for which [`Configuration::is_quorum`] returns true share a voter, even if one
//!    was counted in a joint configuration and the other in one of its halves.
//! 2. A configuration without voters decides nothing, so a member that knows no configuration never
//!    elects itself.
//! 3. Learners are never counted (thesis §4.2.1).
//!
//! The code is quadratic in the number of voters on purpose. There are only a handful, nothing is
//! allocated, and each function is its own definition.

use crate::contract::{Configuration, NodeId};

/// The state of an election.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VoteResult {
    /// A quorum has granted its votes.
    Won,
    /// Too many voters have rejected for a quorum to be possible.
    Lost,
    /// The result depends on voters that have not responded.
    Pending,
}

impl Configuration {
    /// Whether the members for which `yes` returns true are a majority of the voters and, in a
    /// joint configuration, of the outgoing voters (§6).
    pub fn is_quorum(&self, yes: impl Fn(NodeId) -> bool) -> bool {
        let incoming = is_majority(&self.voters, &yes);
        let outgoing = self.outgoing.is_empty() || is_majority(&self.outgoing, &yes);
        incoming && outgoing
    }

    /// The state of an election. `vote` returns a member's response, if any.
    pub fn vote_result(&self, vote: impl Fn(NodeId) -> Option<bool>) -> VoteResult {
        if self.is_quorum(|id| vote(id) == Some(true)) {
            return VoteResult::Won;
        }
        if self.is_quorum(|id| vote(id) != Some(false)) {
            return VoteResult::Pending;
        }
        VoteResult::Lost
    }

    /// The highest value that a quorum has reached: for match indexes the commit index (figure 2,
    /// last rule for leaders), for read rounds the confirmed one. 0 without voters.
    pub fn quorum_value(&self, value: impl Fn(NodeId) -> u64) -> u64 {
        let incoming = majority_value(&self.voters, &value);
        if self.outgoing.is_empty() {
            return incoming;
        }
        incoming.min(majority_value(&self.outgoing, &value))
    }

    /// Whether the member votes. In a joint configuration, the voters of both halves do.
    #[must_use]
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.outgoing.contains(&id)
    }

    /// Whether the ID belongs to a voter or learner.
    #[must_use]
    pub fn is_member(&self, id: NodeId) -> bool {
        self.members().any(|member| member == id)
    }

    /// All voters, outgoing voters and learners. Members of both halves of a joint configuration
    /// appear twice, and so do voters that are to become learners.
    pub fn members(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.voters.iter().chain(&self.outgoing).chain(&self.learners).copied()
    }
}

fn majority(count: usize) -> usize {
    count / 2 + 1
}

/// Whether more than half of `voters` agree. Never true without voters (invariant 2).
fn is_majority(voters: &[NodeId], yes: &impl Fn(NodeId) -> bool) -> bool {
    majority(voters.len()) <= voters.iter().filter(|id| yes(**id)).count()
}

/// The highest of the voters' values that a majority has reached or passed.
fn majority_value(voters: &[NodeId], value: &impl Fn(NodeId) -> u64) -> u64 {
    let reached = |bound: u64| {
        majority(voters.len()) <= voters.iter().filter(|id| bound <= value(**id)).count()
    };
    let higher = |highest, id: &NodeId| {
        let bound = value(*id);
        if highest < bound && reached(bound) { bound } else { highest }
    };
    voters.iter().fold(0, higher)
}

#[cfg(test)]
#[path = "quorum_tests.rs"]
mod tests;
