//! The hashes that a leader has collected, and what follows from them.

use std::collections::{BTreeMap, VecDeque};

use jangada_raft::{Configuration, Index, NodeId};

/// Limits the comparisons that a leader keeps open. The oldest is dropped.
const ROUNDS_MAX: usize = 64;

/// How long the leader waits for missing responses: as long as a restarted member needs to catch
/// up.
const ROUND_US: u64 = 10_000_000;

/// One comparison by the leader: the hashes that the members have reported for an index.
#[derive(Debug)]
struct Round {
    index: Index,
    asked_us: u64,
    answers: BTreeMap<NodeId, u64>,
}

/// The result of a comparison so far.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// Responses are missing, and no member is known to be wrong.
    Open,
    /// All members have reported the same hash.
    Equal,
    /// A majority has the hash `right`, and the members in `diverged` do not.
    Diverged { right: u64, diverged: Vec<NodeId> },
    /// The hashes differ, and the missing responses cannot give any of them a majority.
    Split,
}

/// A leader's open comparisons, oldest first.
#[derive(Debug, Default)]
pub(super) struct Rounds(VecDeque<Round>);

impl Rounds {
    /// Opens the comparison at `index`, unless it is open already.
    pub(super) fn open(&mut self, index: Index, now_us: u64) {
        if self.answers(index).is_some() {
            return;
        }
        if self.0.len() == ROUNDS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Round { index, asked_us: now_us, answers: BTreeMap::new() });
    }

    /// Records a member's hash, if the comparison at `index` is open.
    pub(super) fn answer(&mut self, index: Index, from: NodeId, hash: u64) {
        if let Some(round) = self.0.iter_mut().find(|round| round.index == index) {
            round.answers.insert(from, hash);
        }
    }

    pub(super) fn answers(&self, index: Index) -> Option<&BTreeMap<NodeId, u64>> {
        self.0.iter().find(|round| round.index == index).map(|round| &round.answers)
    }

    /// The members that have not answered for `index`.
    pub(super) fn silent(&self, index: Index, configuration: &Configuration) -> Vec<NodeId> {
        let mut members = compared_members(configuration);
        if let Some(answers) = self.answers(index) {
            members.retain(|member| !answers.contains_key(member));
        }
        members
    }

    pub(super) fn verdict(&self, index: Index, configuration: &Configuration) -> Verdict {
        let Some(answers) = self.answers(index) else { return Verdict::Open };
        compare(answers, &configuration.voters, &compared_members(configuration))
    }

    /// The oldest comparison, if its missing answers may never come.
    pub(super) fn overdue(&self, now_us: u64) -> Option<Index> {
        let oldest = self.0.front()?;
        (oldest.asked_us + ROUND_US <= now_us).then_some(oldest.index)
    }

    /// Whether the answers so far differ, and none has a majority.
    pub(super) fn is_undecided(&self, index: Index, configuration: &Configuration) -> bool {
        let mut hashes = self.answers(index).into_iter().flat_map(BTreeMap::values);
        let first = hashes.next();
        hashes.any(|hash| Some(hash) != first)
            && self.verdict(index, configuration) == Verdict::Open
    }

    pub(super) fn close_up_to(&mut self, index: Index) {
        self.0.retain(|round| index < round.index);
    }

    pub(super) fn forget(&mut self, peer: NodeId) {
        self.0.iter_mut().for_each(|round| _ = round.answers.remove(&peer));
    }
}

/// All members whose states must be equal.
pub(super) fn compared_members(configuration: &Configuration) -> Vec<NodeId> {
    configuration.voters.iter().chain(&configuration.learners).copied().collect()
}

/// Judges the reported hashes (comparisons invariant 2). `members` are all members that were asked.
fn compare(answers: &BTreeMap<NodeId, u64>, voters: &[NodeId], members: &[NodeId]) -> Verdict {
    let mut counts: BTreeMap<u64, usize> = BTreeMap::new();
    for voter in voters {
        if let Some(hash) = answers.get(voter) {
            *counts.entry(*hash).or_default() += 1;
        }
    }
    let majority = voters.len() / 2 + 1;
    let most = counts.iter().max_by_key(|(_, count)| **count).map(|(hash, count)| (*hash, *count));
    let Some((right, count)) = most else { return Verdict::Open };
    if count >= majority {
        let diverged: Vec<_> =
            answers.iter().filter(|(_, hash)| **hash != right).map(|(id, _)| *id).collect();
        if !diverged.is_empty() {
            return Verdict::Diverged { right, diverged };
        }
        let all = members.iter().all(|member| answers.contains_key(member));
        return if all { Verdict::Equal } else { Verdict::Open };
    }
    let silent = voters.iter().filter(|voter| !answers.contains_key(voter)).count();
    match counts.len() > 1 && count + silent < majority {
        true => Verdict::Split,
        false => Verdict::Open,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(numbers: std::ops::RangeInclusive<u64>) -> Vec<NodeId> {
        numbers.map(NodeId).collect()
    }

    fn check(voters: u64, answers: &[(u64, u64)], expect: &Verdict) {
        let answers = answers.iter().map(|(id, hash)| (NodeId(*id), *hash)).collect();
        assert_eq!(&compare(&answers, &ids(1..=voters), &ids(1..=voters)), expect, "{answers:?}");
    }

    fn diverged(right: u64, diverged: &[u64]) -> Verdict {
        Verdict::Diverged { right, diverged: diverged.iter().copied().map(NodeId).collect() }
    }

    #[test]
    fn only_a_majority_of_voters_marks_a_member_as_diverged() {
        check(3, &[(1, 7)], &Verdict::Open);
        check(3, &[(1, 7), (2, 7)], &Verdict::Open);
        check(3, &[(1, 7), (2, 7), (3, 7)], &Verdict::Equal);
        check(3, &[(1, 7), (2, 8)], &Verdict::Open);
        check(3, &[(1, 7), (2, 8), (3, 8)], &diverged(8, &[1]));
        check(3, &[(1, 7), (2, 8), (3, 9)], &Verdict::Split);
        check(2, &[(1, 7), (2, 8)], &Verdict::Split);
        check(4, &[(1, 7), (2, 7), (3, 8), (4, 8)], &Verdict::Split);
        check(5, &[(1, 7), (2, 7), (3, 8)], &Verdict::Open);
        check(5, &[(1, 7), (2, 7), (3, 8), (4, 7)], &diverged(7, &[3]));
        check(5, &[(1, 7), (2, 7), (3, 8), (4, 8), (5, 9)], &Verdict::Split);
        check(1, &[(1, 7)], &Verdict::Equal);
    }

    #[test]
    fn a_learner_can_diverge_but_does_not_count_towards_the_majority() {
        let answers = [(1, 7), (2, 7), (3, 8), (4, 8), (5, 8)];
        let answers = answers.into_iter().map(|(id, hash)| (NodeId(id), hash)).collect();
        let verdict = compare(&answers, &ids(1..=2), &ids(1..=5));
        assert_eq!(verdict, diverged(7, &[3, 4, 5]));
    }
}
