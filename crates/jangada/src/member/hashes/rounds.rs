//! The hashes that a leader has collected, and what follows from them.

use std::collections::{BTreeMap, VecDeque};

use jangada_raft::{Configuration, Index, NodeId};

/// Limits the comparisons that a leader keeps open. The oldest is dropped, so a member that lags by
/// more is compared once it has caught up.
const ROUNDS_MAX: usize = 64;

/// How long hashes may differ while missing answers could still make a majority. One of the members
/// serves wrong data meanwhile, but a member that is merely late should not stop the others.
const UNDECIDED_US_MAX: u64 = 2_000_000;

/// The hashes that the members have reported for one index.
pub(super) type Answers = BTreeMap<NodeId, u64>;

/// The result of a comparison so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// No hash has a majority yet.
    Open,
    /// A majority of the voters has this hash.
    Majority(u64),
    /// The hashes differ, and the missing answers cannot give any of them a majority.
    Split,
}

/// A leader's open comparisons of one subject.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    /// The answers by index, oldest first.
    open: VecDeque<(Index, Answers)>,
    /// The last index at which a majority has agreed.
    decided: Index,
    undecided: Option<Undecided>,
}

/// Answers that differ, while missing ones could still make a majority.
#[derive(Debug)]
struct Undecided {
    index: Index,
    answers: Answers,
    /// Until when they may stay without a majority.
    until_us: u64,
}

impl Rounds {
    /// Opens the comparison at `index`, unless it is open already.
    pub(super) fn open(&mut self, index: Index) {
        if self.answers(index).is_some() {
            return;
        }
        if self.open.len() == ROUNDS_MAX {
            self.open.pop_front();
        }
        self.open.push_back((index, Answers::new()));
    }

    pub(super) fn answers(&self, index: Index) -> Option<&Answers> {
        self.open.iter().find(|(at, _)| *at == index).map(|(_, answers)| answers)
    }

    pub(super) fn answers_mut(&mut self, index: Index) -> Option<&mut Answers> {
        self.open.iter_mut().find(|(at, _)| *at == index).map(|(_, answers)| answers)
    }

    /// Judges the answers at `index`. A split that a later majority has overtaken stays open.
    pub(super) fn judge(&mut self, index: Index, voters: &[NodeId], now_us: u64) -> Verdict {
        let Some(answers) = self.answers(index) else { return Verdict::Open };
        let verdict = compare(answers, voters);
        match verdict {
            Verdict::Majority(_) => {
                self.decided = self.decided.max(index);
                self.undecided.take_if(|undecided| undecided.index <= index);
            }
            _ if index < self.decided => return Verdict::Open,
            Verdict::Open if differ(answers) && self.undecided.is_none() => {
                let until_us = now_us + UNDECIDED_US_MAX;
                self.undecided = Some(Undecided { index, answers: answers.clone(), until_us });
            }
            Verdict::Open | Verdict::Split => {}
        }
        verdict
    }

    /// Takes the answers that have differed for too long, with their index.
    pub(super) fn take_undecided(&mut self, now_us: u64) -> Option<(Index, Answers)> {
        let undecided = self.undecided.take_if(|undecided| undecided.until_us <= now_us)?;
        Some((undecided.index, undecided.answers))
    }

    pub(super) fn next_us(&self) -> Option<u64> {
        self.undecided.as_ref().map(|undecided| undecided.until_us)
    }

    pub(super) fn close_up_to(&mut self, index: Index) {
        self.open.retain(|(at, _)| index < *at);
        self.undecided.take_if(|undecided| undecided.index <= index);
    }

    /// Forgets the answers of a peer that may have rebuilt its state, and any difference that only
    /// they have made.
    pub(super) fn forget(&mut self, peer: NodeId) {
        self.open.iter_mut().for_each(|(_, answers)| _ = answers.remove(&peer));
        if let Some(undecided) = &mut self.undecided {
            undecided.answers.remove(&peer);
        }
        self.undecided.take_if(|undecided| !differ(&undecided.answers));
    }
}

fn differ(answers: &Answers) -> bool {
    let first = answers.values().next();
    answers.values().any(|hash| Some(hash) != first)
}

/// All members whose states must be equal.
pub(super) fn compared_members(configuration: &Configuration) -> impl Iterator<Item = NodeId> {
    configuration.voters.iter().chain(&configuration.learners).copied()
}

/// Counts the voters' hashes (comparisons invariant 2).
fn compare(answers: &Answers, voters: &[NodeId]) -> Verdict {
    let votes = || voters.iter().filter_map(|voter| answers.get(voter));
    let counted = votes().map(|hash| (votes().filter(|other| *other == hash).count(), *hash));
    let Some((count, hash)) = counted.max() else { return Verdict::Open };

    let majority = voters.len() / 2 + 1;
    if count >= majority {
        return Verdict::Majority(hash);
    }
    let silent = voters.len() - votes().count();
    if count + silent < majority { Verdict::Split } else { Verdict::Open }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(count: u64) -> Vec<NodeId> {
        (1..=count).map(NodeId).collect()
    }

    fn answers(hashes: &[u64]) -> Answers {
        (1..).map(NodeId).zip(hashes.iter().copied()).collect()
    }

    #[track_caller]
    fn check(voters: u64, hashes: &[u64], expected: Verdict) {
        assert_eq!(compare(&answers(hashes), &ids(voters)), expected);
    }

    #[test]
    fn only_a_majority_of_voters_decides() {
        check(1, &[7], Verdict::Majority(7));
        check(2, &[7, 8], Verdict::Split);
        check(3, &[7], Verdict::Open);
        check(3, &[7, 7], Verdict::Majority(7));
        check(3, &[7, 8], Verdict::Open);
        check(3, &[7, 8, 8], Verdict::Majority(8));
        check(3, &[7, 8, 9], Verdict::Split);
        check(4, &[7, 7, 8, 8], Verdict::Split);
        check(5, &[7, 7, 8], Verdict::Open);
        check(5, &[7, 7, 8, 7], Verdict::Majority(7));
        check(5, &[7, 7, 8, 8, 9], Verdict::Split);
    }

    #[test]
    fn learners_do_not_count_towards_the_majority() {
        check(2, &[7, 7, 8, 8, 8], Verdict::Majority(7));
    }

    #[test]
    fn a_difference_is_undecided_only_until_a_later_majority_or_a_restart() {
        let mut rounds = Rounds::default();
        let answer = |rounds: &mut Rounds, index, hashes: &[u64]| {
            rounds.open(Index(index));
            *rounds.answers_mut(Index(index)).unwrap() = answers(hashes);
            rounds.judge(Index(index), &ids(3), 0)
        };
        answer(&mut rounds, 5, &[7, 8]);
        assert_eq!(rounds.take_undecided(UNDECIDED_US_MAX - 1), None);
        assert_eq!(rounds.take_undecided(UNDECIDED_US_MAX), Some((Index(5), answers(&[7, 8]))));

        answer(&mut rounds, 5, &[7, 8]);
        answer(&mut rounds, 6, &[1, 2, 1]);
        assert_eq!(answer(&mut rounds, 5, &[7, 8, 9]), Verdict::Open);
        assert_eq!(rounds.take_undecided(u64::MAX), None);

        answer(&mut rounds, 7, &[7, 8]);
        rounds.forget(NodeId(2));
        assert_eq!(rounds.take_undecided(u64::MAX), None, "the member that differed has restarted");
    }
}
