//! Membership changes (§6), and leadership transfers (thesis §3.10).
//!
//! A log's configuration is the newest one whose entry it holds, so truncations and crashes need no
//! special treatment.

use super::*;

/// The voters. During a joint configuration both halves must agree.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Halves {
    /// The voters of the newest configuration.
    pub voters: Vec<NodeId>,
    /// The voters of the previous configuration; empty unless joint.
    pub outgoing: Vec<NodeId>,
}

impl From<&Configuration> for Halves {
    fn from(configuration: &Configuration) -> Halves {
        let Configuration { voters, outgoing, .. } = configuration;
        Halves { voters: voters.clone(), outgoing: outgoing.clone() }
    }
}

impl Halves {
    /// Whether a majority agrees, in both halves if the configuration is joint (§6).
    pub(super) fn agree(&self, yes: impl Fn(NodeId) -> bool) -> bool {
        let majority = |voters: &[NodeId]| {
            let count = voters.iter().filter(|voter| yes(**voter)).count();
            voters.is_empty() || voters.len() < 2 * count
        };
        !self.voters.is_empty() && majority(&self.voters) && majority(&self.outgoing)
    }

    pub(super) fn count(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.outgoing.contains(&id)
    }

    /// Whether this configuration may directly follow `before` in a log. Any quorum of one then
    /// intersects any quorum of the other.
    fn follow(&self, before: &Halves) -> bool {
        match (before.outgoing.is_empty(), self.outgoing.is_empty()) {
            (true, true) | (false, true) => self.voters == before.voters,
            (true, false) => self.outgoing == before.voters,
            (false, false) => false,
        }
    }

    pub(super) fn relabel(&self, name: &dyn Fn(NodeId) -> NodeId) -> Halves {
        let sorted = |list: &[NodeId]| {
            let mut list: Vec<NodeId> = list.iter().map(|id| name(*id)).collect();
            list.sort_unstable();
            list
        };
        Halves { voters: sorted(&self.voters), outgoing: sorted(&self.outgoing) }
    }
}

impl Specification {
    /// The newest configuration in a log up to an index, with the index of its entry. If there is
    /// none, the first configuration with index 0.
    pub(super) fn in_force(&self, log: &Names, up_to: Index) -> (Index, &Halves) {
        let held = |(name, _): &(&Name, &Halves)| name.index <= up_to && log.holds(**name);
        let newest = self.configurations.iter().rev().find(held);
        newest.map_or((Index(0), &self.first), |(name, halves)| (name.index, halves))
    }

    pub(super) fn voters_of(&self, id: NodeId) -> &Halves {
        let log = &self.members[&id].now.log;
        self.in_force(log, log.last().index).1
    }

    pub(super) fn append_configuration(
        &mut self,
        id: NodeId,
        name: Name,
        halves: &Halves,
    ) -> Judgement {
        let member = &self.members[&id];
        let (term, commit, last) = (member.now.term, member.commit, member.now.log.last());
        let (at, before) = self.in_force(&member.now.log, last.index);
        let leads = member.role == Role::Leader && name.term == term;
        require(
            leads && name.index == last.index.next(),
            "a leader makes configurations (§6)",
            || format!("member {id}, {:?} in term {term} at {last}, makes {name}", member.role),
        )?;
        require(
            halves.follow(before),
            "a configuration follows from the one before (§6)",
            || format!("member {id} puts {halves:?} after {before:?}"),
        )?;
        require(at <= commit, "one change at a time, and none over an open one (§6)", || {
            format!("member {id} has committed {commit}; the last configuration is at {at}")
        })?;
        let elected_at = self.leadership(term).map(|leadership| leadership.elected_at);
        require(
            elected_at.is_none_or(|elected_at| commit > elected_at),
            "no change before the own term commits (thesis §4.1)",
            || format!("member {id} was elected at {elected_at:?} and has committed {commit}"),
        )?;
        self.configurations.insert(name, halves.clone());
        Ok(())
    }

    /// Checks that the member uses the newest configuration in its log. Its entry is at `at`, or
    /// purged with everything up to `start`.
    pub(super) fn check_configuration(
        &self,
        id: NodeId,
        at: Option<Index>,
        start: Index,
    ) -> Judgement {
        let log = &self.members[&id].now.log;
        let (newest, _) = self.in_force(log, log.last().index);
        let same = at.map_or(newest <= start, |at| newest == at);
        require(same, "the newest configuration of a log is in force (§6)", || {
            format!("member {id} goes by {at:?}; the newest is at {newest}, the log cut at {start}")
        })
    }

    /// A candidate must be a voter in its newest configuration, or in the newest that it knows to
    /// be committed (thesis §4.2.2).
    pub(super) fn require_voter(&self, id: NodeId) -> Judgement {
        let member = &self.members[&id];
        let committed = self.in_force(&member.now.log, member.commit).1;
        let newest = self.voters_of(id);
        require(
            newest.count(id) || committed.count(id),
            "only voters stand (thesis §4.2.2)",
            || format!("member {id} stands; it knows {newest:?}, and {committed:?} as committed"),
        )
    }

    /// Checks a TimeoutNow request of a leader.
    pub(super) fn send_timeout_now(&self, id: NodeId, term: Term, to: NodeId) -> Judgement {
        let leadership = self.leadership(term).filter(|leadership| leadership.leader == id);
        let Some((leadership, reign)) =
            leadership.and_then(|leadership| Some((leadership, leadership.reign.as_ref()?)))
        else {
            return require(false, "only a leader hands over (thesis §3.10)", || {
                format!("member {id} asks {to} to stand in term {term}")
            });
        };
        let last = leadership.log.last().index;
        let held = reign.acknowledged.get(&to).copied().unwrap_or_default();
        require(held == last, "who is asked to stand holds the whole log (thesis §3.10)", || {
            format!("member {id} asks {to}, which holds {held} of {last}")
        })?;
        let (_, newest) = self.in_force(&leadership.log, last);
        require(newest.voters.contains(&to), "leadership goes to a voter (thesis §3.10)", || {
            format!("member {id} asks {to}, and voters are {newest:?}")
        })
    }
}
