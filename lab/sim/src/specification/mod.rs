//! **Unstable.** An executable specification of Raft. It follows figures 2 and 3 of the paper and
//! the formal specification in the thesis (thesis §8.1, appendix B).
//!
//! It decides which actions are legal, not when to act: timers, windows, retries, pre-votes and
//! hints map to nothing. It sees only what a step shows ([`facts()`]), and models logs, disks,
//! votes and quorums independently of the module.
//!
//! Every step must map to legal actions whose result equals the member's final state
//! ([`Fact::HasState`]).
//!
//! A term's history is dropped once all members have durably left it, so that states with equal
//! futures are equal.

mod facts;
mod membership;
pub(crate) mod names;
mod rules;
mod snapshots;

use std::collections::{BTreeMap, VecDeque};

use jangada_raft::{Configuration, Index, NodeId, ReadRound, RoleKind, Term, WriteNumber};

use crate::invariants::{Violation, require};
use names::Names;

pub use facts::{Fact, StateSummary, facts, observe, recovery};
pub use membership::Halves;
pub use names::{Name, Splice};

/// The state of a cluster according to the rules.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Specification {
    /// The voters before the first configuration entry.
    first: Halves,
    /// The voters in each configuration entry, by its term and index (§6).
    configurations: BTreeMap<Name, Halves>,
    members: BTreeMap<NodeId, Member>,
    terms: BTreeMap<Term, History>,
    committed: Names,
    /// For each term, up to which index it has committed.
    committed_in: Vec<(Term, Index)>,
}

/// One member's state (figure 2).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
struct Member {
    now: Persistent,
    durable: Persistent,
    /// Pending writes. After a crash any number of the oldest ones are durable.
    pending: VecDeque<Pending>,
    role: Role,
    commit: Index,
    /// Set while the member may have lost acknowledged entries: the commit index at that time.
    owes: Option<Index>,
}

/// Figure 2, "persistent state".
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
struct Persistent {
    term: Term,
    vote: Option<NodeId>,
    log: Names,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Pending {
    number: WriteNumber,
    term: Term,
    vote: Option<NodeId>,
    splice: Option<Splice>,
    /// The entries that replace the whole log, if the write resets it.
    reset: Option<Names>,
}

/// The paper's three roles. A pre-candidate is still a follower.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
enum Role {
    #[default]
    Follower,
    Candidate,
    Leader,
}

/// What has happened in one term.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
struct History {
    /// The durable votes, by voter.
    votes: BTreeMap<NodeId, NodeId>,
    /// The last entry of each candidate.
    stood: BTreeMap<NodeId, Name>,
    leadership: Option<Leadership>,
}

/// The leader of a term.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Leadership {
    leader: NodeId,
    /// Its log, which only grows. Its entries may still be replicated after it stopped leading.
    log: Names,
    /// The last index of its log when it was elected.
    elected_at: Index,
    /// Set while it leads.
    reign: Option<Reign>,
}

/// A leader's volatile state, which ends when it steps down.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
struct Reign {
    /// The highest index that each follower has acknowledged.
    acknowledged: BTreeMap<NodeId, Index>,
    /// The newest read round that the leader has sent.
    opened: ReadRound,
    /// The newest read round that each follower has confirmed.
    confirmed: BTreeMap<NodeId, ReadRound>,
    /// Acknowledgements and confirmations of recovering members, which do not count.
    withheld: BTreeMap<NodeId, (Index, ReadRound)>,
    /// For each round that reads wait for: the commit index when the last of them arrived.
    reads: BTreeMap<ReadRound, Index>,
}

type Judgement = Result<(), Violation>;

impl Specification {
    /// A cluster before its first step.
    #[must_use]
    pub fn new(configuration: &Configuration) -> Specification {
        Specification::with_joiners(configuration, [])
    }

    /// As [`Specification::new`], with further members that start without a configuration and may
    /// be added.
    #[must_use]
    pub fn with_joiners(
        configuration: &Configuration,
        joiners: impl IntoIterator<Item = NodeId>,
    ) -> Specification {
        let members = configuration.members().chain(joiners);
        Specification {
            first: configuration.into(),
            configurations: BTreeMap::new(),
            members: members.map(|id| (id, Member::default())).collect(),
            terms: BTreeMap::new(),
            committed: Names::default(),
            committed_in: Vec::new(),
        }
    }

    /// The last committed entry.
    #[must_use]
    pub fn committed(&self) -> Name {
        self.committed.last()
    }

    /// Checks and applies facts about one member, in order.
    ///
    /// # Errors
    /// The first illegal one.
    pub fn accept_all(&mut self, member: NodeId, facts: &[Fact]) -> Judgement {
        facts.iter().try_for_each(|fact| self.accept(member, fact))
    }

    /// Checks and applies a fact about one member.
    ///
    /// # Errors
    /// If it is illegal. The violation names the rule, with its section.
    ///
    /// # Panics
    /// If the member is unknown.
    pub fn accept(&mut self, id: NodeId, fact: &Fact) -> Judgement {
        match fact {
            Fact::Persists { write, last } => self.persist(id, *write, *last),
            Fact::RaisesTerm(term) => self.raise_term(id, *term),
            Fact::Campaigns(term) => self.campaign(id, *term),
            Fact::Votes { candidate, last } => self.vote(id, *candidate, *last),
            Fact::Leads(term) => self.become_leader(id, *term),
            Fact::StepsDown => self.step_down(id),
            Fact::Writes { number, term, vote, splice } => {
                match (splice, self.members[&id].role) {
                    (Some(splice), Role::Leader) => self.append_as_leader(id, splice)?,
                    (Some(splice), _) => self.append_as_follower(id, splice)?,
                    (None, _) => {}
                }
                let (term, vote, splice) = (*term, *vote, splice.clone());
                self.request_write(id, Pending { number: *number, term, vote, splice, reset: None })
            }
            Fact::ResetsLog { number, term, vote, last } => {
                self.reset_log(id, *number, (*term, *vote), *last)
            }
            Fact::AsksForVotes { term, last } => self.send_vote_request(id, *term, *last),
            Fact::GivesVote { term, to } => self.send_vote(id, *term, *to),
            Fact::SendsAppend { term, splice, commit } => {
                self.send_append(id, *term, splice, *commit)
            }
            Fact::Acknowledges { term, to, index } => {
                self.send_acknowledgement(id, *term, *to, *index)
            }
            Fact::SendsHeartbeat { term, to, round, commit } => {
                self.send_heartbeat(id, *term, *to, *round, *commit)
            }
            Fact::Confirms { term, to, round } => self.confirm_round(id, *term, *to, *round),
            Fact::Configures { name, halves } => self.append_configuration(id, *name, halves),
            Fact::UsesConfiguration { at, start } => self.check_configuration(id, *at, *start),
            Fact::SendsTimeoutNow { term, to } => self.send_timeout_now(id, *term, *to),
            Fact::Commits(index) => match self.members[&id].role {
                Role::Leader => self.commit_as_leader(id, *index),
                Role::Follower | Role::Candidate => self.learn_commit(id, *index),
            },
            Fact::QueuesRead(round) => self.queue_read(id, *round),
            Fact::ServesReads { round, index } => self.serve_reads(id, *round, *index),
            Fact::HasState { term, vote, role, last, commit } => {
                self.check_state(id, (*term, *vote, *role), *last, *commit)
            }
            Fact::Restarts { term, vote, log, commit } => {
                self.restart(id, (*term, *vote), log, *commit)
            }
            Fact::RestartsWithLoss { term, vote, log, commit } => {
                self.restart_with_loss(id, (*term, *vote), log, *commit)
            }
            Fact::FinishesRecovery => self.finish_recovery(id),
            Fact::LearnsCommit(index) => self.learn_commit(id, *index),
        }
    }

    /// Lowers the numbers of the member's pending writes.
    pub fn renumber_writes(&mut self, id: NodeId, lower_by: u64) {
        let pending = self.member(id).pending.iter_mut();
        pending.for_each(|write| write.number.0 = write.number.0.saturating_sub(lower_by));
    }

    /// The same cluster with every member renamed by `name`.
    #[must_use]
    pub fn relabel(&self, name: &dyn Fn(NodeId) -> NodeId) -> Specification {
        fn keys<V: Clone>(
            map: &BTreeMap<NodeId, V>,
            name: &dyn Fn(NodeId) -> NodeId,
        ) -> BTreeMap<NodeId, V> {
            map.iter().map(|(id, value)| (name(*id), value.clone())).collect()
        }
        let mut renamed = self.clone();
        renamed.first = self.first.relabel(name);
        renamed.configurations.values_mut().for_each(|halves| *halves = halves.relabel(name));
        renamed.members = keys(&self.members, name);
        for member in renamed.members.values_mut() {
            let of_writes = member.pending.iter_mut().map(|write| &mut write.vote);
            let votes = of_writes.chain([&mut member.now.vote, &mut member.durable.vote]);
            votes.for_each(|vote| *vote = vote.map(name));
        }
        for history in renamed.terms.values_mut() {
            history.votes = keys(&history.votes, name);
            history.votes.values_mut().for_each(|candidate| *candidate = name(*candidate));
            history.stood = keys(&history.stood, name);
            let Some(leadership) = &mut history.leadership else { continue };
            leadership.leader = name(leadership.leader);
            let Some(reign) = &mut leadership.reign else { continue };
            reign.acknowledged = keys(&reign.acknowledged, name);
            reign.confirmed = keys(&reign.confirmed, name);
            reign.withheld = keys(&reign.withheld, name);
        }
        renamed
    }

    fn member(&mut self, id: NodeId) -> &mut Member {
        self.members.get_mut(&id).expect("the member is of the configuration")
    }

    fn leadership(&self, term: Term) -> Option<&Leadership> {
        self.terms.get(&term)?.leadership.as_ref()
    }

    fn reign(&mut self, id: NodeId, term: Term) -> Option<&mut Reign> {
        let leadership = self.terms.get_mut(&term)?.leadership.as_mut()?;
        leadership.reign.as_mut().filter(|_| leadership.leader == id)
    }

    /// Whether all members have durably left the term, so that its messages have no effect.
    fn is_past(&self, term: Term) -> bool {
        self.members.values().all(|member| term < member.durable.term)
    }

    fn committed_before(&self, term: Term) -> Index {
        let before = self.committed_in.iter().filter(|(at, _)| *at < term);
        before.map(|(_, index)| *index).max().unwrap_or_default()
    }

    /// Drops the terms that all members have left. Their committed entries count as committed from
    /// the start.
    fn forget(&mut self) {
        let oldest = self.members.values().map(|member| member.durable.term).min();
        let oldest = oldest.unwrap_or_default();
        if self.terms.keys().next().is_none_or(|first| oldest <= *first) {
            return;
        }
        self.terms = self.terms.split_off(&oldest);
        let index = self.committed_before(oldest);
        self.committed_in.retain(|(term, _)| oldest <= *term);
        self.committed_in.insert(0, (Term(0), index));
    }
}

impl Persistent {
    fn write(&mut self, write: &Pending) {
        (self.term, self.vote) = (write.term, write.vote);
        if let Some(reset) = &write.reset {
            self.log = reset.clone();
        }
        if let Some(splice) = &write.splice {
            self.log.splice(splice);
        }
    }
}

impl Member {
    /// Whether the disk holds this log up to `index`, regardless of which pending writes complete.
    fn holds_durably(&self, log: &Names, index: Index) -> bool {
        let splices = || self.pending.iter().filter_map(|write| write.splice.as_ref());
        let begins = self.pending.iter().any(|write| write.reset.is_some());
        if !self.durable.log.agrees(log, index) {
            return false;
        }
        if !begins && splices().all(|splice| index <= splice.prev.index) {
            return true;
        }
        let mut disk = self.durable.clone();
        self.pending.iter().all(|write| {
            disk.write(write);
            disk.log.agrees(log, index)
        })
    }
}

#[cfg(test)]
mod tests;
