//! Maps equivalent states to each other, for model checkers only.
//!
//! The module only compares member IDs and write numbers with one another, so members that differ
//! by a renaming or by a shift of write numbers behave alike.

use std::collections::BTreeMap;

use crate::contract::{Configuration, HardState, NodeId, SoftState};
use crate::raft::Raft;
use crate::role::{Campaign, FastElection, Follower, Leader, Role};
use crate::transfer::Transfer;

impl Raft {
    /// This member with all IDs renamed.
    #[must_use]
    pub fn renamed(&self, name: &dyn Fn(NodeId) -> NodeId) -> Raft {
        let SoftState { role, term, leader } = self.announced;
        Raft {
            id: name(self.id),
            membership: self.membership.map(|members| members.renamed(name)),
            hard_state: self.hard_state.renamed(name),
            stable: self.stable.with_hard_state(self.stable.hard_state().renamed(name)),
            role: self.role.renamed(name),
            announced: SoftState { role, term, leader: leader.map(name) },
            ..self.clone()
        }
    }

    /// Renumbers the writes so that the newest durable one is 0. Returns the shift, which the
    /// driver must apply to everything that waits for a write.
    pub fn renumber_writes(&mut self) -> u64 {
        self.stable.renumber()
    }
}

impl HardState {
    /// The hard state with its vote renamed.
    #[must_use]
    pub fn renamed(self, name: &dyn Fn(NodeId) -> NodeId) -> HardState {
        HardState { term: self.term, vote: self.vote.map(name) }
    }
}

impl Configuration {
    /// The configuration with all IDs renamed.
    #[must_use]
    pub fn renamed(&self, name: &dyn Fn(NodeId) -> NodeId) -> Configuration {
        let list = |members: &[NodeId]| {
            let mut members: Vec<NodeId> = members.iter().map(|id| name(*id)).collect();
            members.sort_unstable();
            members
        };
        Configuration {
            voters: list(&self.voters),
            outgoing: list(&self.outgoing),
            learners: list(&self.learners),
            pending_voters: list(&self.pending_voters),
            addresses: renamed_keys(&self.addresses, name),
            forced: self.forced,
        }
    }
}

impl Role {
    fn renamed(&self, name: &dyn Fn(NodeId) -> NodeId) -> Role {
        match self {
            Role::Follower(follower) => Role::Follower(Follower {
                leader: follower.leader.map(name),
                fast_election: follower.fast_election.map(|election| election.renamed(name)),
                ..follower.clone()
            }),
            Role::PreCandidate(campaign) => Role::PreCandidate(campaign.renamed(name)),
            Role::Candidate(campaign) => Role::Candidate(campaign.renamed(name)),
            Role::Leader(leader) => {
                let peers = renamed_keys(&leader.peers, name);
                let departing = renamed_keys(&leader.departing, name);
                let transfer = leader.transfer;
                let transfer =
                    transfer.map(|transfer| Transfer { to: name(transfer.to), ..transfer });
                Role::Leader(Leader { peers, departing, transfer, ..leader.clone() })
            }
        }
    }
}

impl Campaign {
    fn renamed(&self, name: &dyn Fn(NodeId) -> NodeId) -> Campaign {
        Campaign {
            votes: renamed_keys(&self.votes, name),
            fast_election: self.fast_election.map(|election| election.renamed(name)),
            failed_campaigns: self.failed_campaigns,
        }
    }
}

impl FastElection {
    fn renamed(self, name: &dyn Fn(NodeId) -> NodeId) -> FastElection {
        FastElection { suspect: name(self.suspect), ..self }
    }
}

fn renamed_keys<V: Clone>(
    map: &BTreeMap<NodeId, V>,
    name: &dyn Fn(NodeId) -> NodeId,
) -> BTreeMap<NodeId, V> {
    let mut renamed = BTreeMap::new();
    renamed.extend(map.iter().map(|(id, value)| (name(*id), value.clone())));
    renamed
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contract::{
        Index, InitialState, Input, Limits, LogId, LogIdRange, Message, Output, PreVoteResponse,
        VoteResponse, WriteNumber,
    };
    use crate::{Term, Timer};

    fn member(id: u64, configuration: &Configuration) -> Raft {
        Raft::new(InitialState {
            id: NodeId(id),
            hard_state: HardState::default(),
            configuration: configuration.clone(),
            log: LogIdRange::default(),
            commit: Index(0),
            limits: Limits::default(),
            configurations: Vec::new(),
            recovering: None,
        })
    }

    fn election(peer: u64) -> Vec<Input> {
        let pre_vote = PreVoteResponse { term: Term(1), granted: true };
        let vote = VoteResponse { term: Term(1), granted: true, last: LogId::default() };
        let from = NodeId(peer);
        vec![
            Input::Timer(Timer::Election),
            Input::Receive { from, message: Message::PreVoteResponse(pre_vote) },
            Input::Persisted { write: WriteNumber(1), last: LogId::default() },
            Input::Receive { from, message: Message::VoteResponse(vote) },
            Input::Flush,
        ]
    }

    #[test]
    fn a_renamed_member_is_the_member_that_lived_under_the_other_names() {
        let configuration = Configuration::of_voters([1, 2, 3].map(NodeId));
        let name = |id: NodeId| NodeId(id.0 % 3 + 1);
        let (mut one, mut other) = (member(1, &configuration), member(2, &configuration));
        for (input, renamed) in election(2).into_iter().zip(election(3)) {
            let (mut out, mut out_renamed) = (Vec::new(), Vec::new());
            one.step(input, &mut out);
            other.step(renamed, &mut out_renamed);
            assert_eq!(one.renamed(&name), other);
            assert_eq!(out.len(), out_renamed.len());
        }
        assert_eq!(one.role(), crate::RoleKind::Leader);
    }

    #[test]
    fn renumbered_writes_shift_and_change_nothing_else() {
        let configuration = Configuration::of_voters([1, 2, 3].map(NodeId));
        let mut plain = member(1, &configuration);
        let mut out = Vec::new();
        election(2).into_iter().for_each(|input| plain.step(input, &mut out));
        let mut shifted = plain.clone();
        assert_eq!(shifted.renumber_writes(), 1, "the vote is durable, the no-op is not");
        assert_ne!(shifted, plain);
        out.clear();
        let last = plain.last_log_id();
        plain.step(Input::Persisted { write: WriteNumber(2), last }, &mut out);
        shifted.step(Input::Persisted { write: WriteNumber(1), last }, &mut out);
        assert_eq!(out, Vec::<Output>::new());
        assert_eq!(plain.renumber_writes(), 2);
        assert_eq!(shifted.renumber_writes(), 1);
        assert_eq!(shifted, plain);
    }
}
