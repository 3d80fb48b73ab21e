//! Compares the members' running hashes.
//!
//! Every applied entry is chained into a hash, together with its effects. Once a second, the leader
//! asks all members for their hashes at one index. Without this, a member with a wrong state would
//! serve wrong data unnoticed.
//!
//! A difference means a flipped bit, or a state machine that is not deterministic.
//!
//! A member that differs from a majority is *quarantined*, even across restarts, until a snapshot
//! replaces its state. It serves no clients, and neither votes nor leads. If no majority agrees,
//! the member alerts the operator.
//!
//! Invariants:
//! 1. Only hashes at equal indexes are compared.
//! 2. A member counts as wrong only if a majority of the voters, by their own responses, agree with
//!    one another and not with it.

use std::collections::{BTreeMap, VecDeque};

use jangada_net::{ForwardRefusal, PeerMessage};
use jangada_raft::{Index, Input, NodeId, RoleKind};

use super::{Effect, Member, ProposeError};
use crate::machine::StateMachine;
use crate::machine::snapshot::SnapshotSupport;
use crate::member::metadata::Quarantine;

/// How often the leader requests hashes. A request costs a few bytes for each member.
const REQUEST_INTERVAL_US: u64 = 1_000_000;

/// Limits the requests that wait until this member has applied their index. A member that lags by
/// more is asked again when it has caught up.
const HASH_REQUESTS_MAX: usize = 8;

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
enum Verdict {
    /// Responses are missing, and no member is known to be wrong.
    Open,
    /// All members have reported the same hash.
    Equal,
    /// A majority has the hash `right`, and the members in `diverged` do not.
    Diverged { right: u64, diverged: Vec<NodeId> },
    /// The hashes differ, and the missing responses cannot give any of them a majority.
    Split,
}

/// A member's part in the comparisons.
#[derive(Debug, Default)]
pub(super) struct Hashes {
    /// Requests that wait until their index is applied here, and who sent them.
    requests: VecDeque<(Index, NodeId)>,
    /// On the leader: the open comparisons, oldest first.
    rounds: VecDeque<Round>,
    /// When the leader requests hashes next, in monotonic microseconds.
    ask_us: u64,
    /// On the leader: the indexes of its last two requests, the older one first.
    asked: [Index; 2],
    /// On the leader: the last index for which each peer has responded since it connected.
    answered: BTreeMap<NodeId, Index>,
    /// On a hosted leader: the last index at which all members have agreed. It asks no more until
    /// it has applied further entries.
    agreed: Option<Index>,
    /// Where the members disagree without a majority, until they agree again.
    split: Option<Index>,
    quarantine: Option<Quarantine>,
    /// Since when a quarantined leader has been transferring leadership.
    transfer_since_us: Option<u64>,
}

impl Hashes {
    pub(super) fn quarantine(&self) -> Option<Quarantine> {
        self.quarantine
    }

    /// Forgets the responses of a peer.
    pub(super) fn ask_again(&mut self, peer: NodeId) {
        self.agreed = None;
        self.answered.remove(&peer);
        self.rounds.iter_mut().for_each(|round| _ = round.answers.remove(&peer));
    }

    pub(super) fn split(&self) -> Option<Index> {
        self.split
    }

    pub(super) fn next_us(&self, compares: bool, now_us: u64) -> Option<u64> {
        compares.then_some(self.ask_us.max(now_us))
    }
}

/// Judges the reported hashes (invariant 2). `members` are all members that were asked.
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

impl<M: StateMachine> Member<M> {
    /// Why this member is quarantined, if it is.
    #[must_use]
    pub fn quarantine(&self) -> Option<Quarantine> {
        self.hashes.quarantine
    }

    pub(super) fn is_quarantined(&self) -> bool {
        self.hashes.quarantine.is_some()
    }

    /// Whether this member leads, and has something to compare.
    pub(super) fn compares_hashes(&self) -> bool {
        self.leads() && self.hashes.agreed.is_none_or(|agreed| agreed != self.applier.applied())
    }

    /// On a leader: whether a peer has applied what this member had applied a moment ago. A peer
    /// responds only once it has applied the index, and gets half an interval for that.
    pub(crate) fn keeps_up(&self, peer: NodeId) -> bool {
        let Hashes { asked: [earlier, last], answered, ask_us, .. } = &self.hashes;
        let is_recent = self.now.monotonic_us + REQUEST_INTERVAL_US / 2 < *ask_us;
        answered.get(&peer) >= Some(if is_recent { earlier } else { last })
    }

    /// Responds with this member's hash at `index`, at once or when it has applied that entry.
    pub(super) fn hash_requested(&mut self, from: NodeId, index: Index) {
        if let Some(hash) = self.applier.hash_at(index) {
            self.send(from, PeerMessage::HashResponse { index, hash });
            return;
        }
        // Older hashes are no longer known. The leader will ask for a newer one.
        if self.applier.applied() < index && self.hashes.requests.len() < HASH_REQUESTS_MAX {
            self.hashes.requests.push_back((index, from));
        }
    }

    /// Rejects waiting reads and proposals. Proposals in flight become in doubt.
    fn reject_clients(&mut self) {
        let held = self.proposals.take_held();
        self.refuse_all(held, ProposeError::Quarantined, ForwardRefusal::NotLeader);
        self.mark_in_doubt();
        self.refuse_reads();
    }

    /// Responds to the requests whose index has been applied since they arrived.
    fn answer_hashes(&mut self) {
        if self.hashes.requests.is_empty() {
            return;
        }
        let waiting = std::mem::take(&mut self.hashes.requests);
        for (index, from) in waiting {
            self.hash_requested(from, index);
        }
    }

    pub(super) fn hash_answered(&mut self, from: NodeId, index: Index, hash: u64) {
        if self.raft.role() != RoleKind::Leader {
            return;
        }
        self.hashes.answered.insert(from, index);
        if let Some(round) = self.hashes.rounds.iter_mut().find(|round| round.index == index) {
            round.answers.insert(from, hash);
            self.compare_round(index);
        }
    }

    /// Handles the leader's report that the majority has the hash `others` at `index`.
    pub(super) fn hash_differs(&mut self, from: NodeId, index: Index, others: u64) {
        if self.leader() != Some(from) {
            return;
        }
        // This member believes the leader only if its own hash differs.
        if let Some(own) = self.applier.hash_at(index).filter(|own| *own != others) {
            self.enter_quarantine(Quarantine { index, own, others });
        }
    }

    /// Stops serving clients and snapshots, and persists the quarantine.
    fn enter_quarantine(&mut self, quarantine: Quarantine) {
        if self.is_quarantined() {
            return;
        }
        self.quarantined(quarantine);
        self.effects.push(Effect::Quarantined(quarantine));
        self.withdraw_snapshots();
        self.reject_clients();
        self.queue_metadata();
    }

    fn quarantined(&mut self, quarantine: Quarantine) {
        self.hashes.quarantine = Some(quarantine);
        // Without snapshots, the next start rebuilds the state from the log.
        if self.applier.offers() != SnapshotSupport::None {
            self.want_snapshot(self.applier.applied());
        }
    }

    /// Resumes a quarantine after a restart, because the persisted state may be wrong. The
    /// exception is a state that is rebuilt from the beginning of the log: its hashes are compared
    /// again as it grows.
    pub(super) fn resume_quarantine(&mut self, quarantine: Quarantine) {
        if self.applier.offers() == SnapshotSupport::None && self.applier.applied() == Index(0) {
            self.queue_metadata();
            return;
        }
        self.quarantined(quarantine);
    }

    /// Ends the quarantine and all comparisons, because a snapshot has replaced the state and its
    /// hash.
    pub(super) fn replaced_by_snapshot(&mut self) {
        let ask_us = self.hashes.ask_us;
        let was_quarantined = self.is_quarantined();
        self.hashes = Hashes { ask_us, ..Hashes::default() };
        if was_quarantined {
            self.queue_metadata();
        }
    }

    pub(super) fn forget_rounds(&mut self) {
        self.hashes.rounds.clear();
        self.hashes.requests.clear();
        self.hashes.answered.clear();
        self.hashes.agreed = None;
        self.hashes.split = None;
    }

    /// Answers waiting requests. A leader also closes overdue comparisons and begins the next one.
    pub(super) fn tick_hashes(&mut self) {
        self.answer_hashes();
        if self.raft.role() != RoleKind::Leader {
            self.hashes.transfer_since_us = None;
            return;
        }
        let now_us = self.now.monotonic_us;
        self.transfer_if_quarantined();
        while let Some(round) = self.hashes.rounds.front()
            && round.asked_us + ROUND_US <= now_us
        {
            let index = round.index;
            self.close_overdue_round(index);
            self.hashes.rounds.retain(|round| round.index != index);
        }
        if self.hashes.ask_us <= now_us && self.compares_hashes() {
            self.hashes.ask_us = self.timers.tick_from(now_us + REQUEST_INTERVAL_US);
            self.ask_for_hashes();
        }
    }

    /// Asks the members for their hashes at this leader's applied index.
    fn ask_for_hashes(&mut self) {
        let index = self.applier.applied();
        let own = self.applier.hash_at(index).expect("the hash of the last entry applied is known");
        let now_us = self.now.monotonic_us;
        let members = self.compared_members();
        self.hashes.asked = [self.hashes.asked[1], index];
        self.hashes.answered.retain(|peer, _| members.contains(peer));
        match self.hashes.rounds.iter_mut().find(|round| round.index == index) {
            // Nothing was applied since. Members that have not responded are asked again.
            Some(_) => {}
            None => {
                if self.hashes.rounds.len() == ROUNDS_MAX {
                    self.hashes.rounds.pop_front();
                }
                let answers = BTreeMap::from([(self.id, own)]);
                self.hashes.rounds.push_back(Round { index, asked_us: now_us, answers });
            }
        }
        let round = self.hashes.rounds.iter().find(|round| round.index == index);
        let answered = |member: &NodeId| round.is_some_and(|r| r.answers.contains_key(member));
        let silent: Vec<_> = members.into_iter().filter(|member| !answered(member)).collect();
        if silent.is_empty() && self.is_hosted() {
            // No response will come, as in a group with one member.
            return self.compare_round(index);
        }
        for member in silent {
            self.send(member, PeerMessage::HashRequest { index });
        }
    }

    /// All members whose states must be equal.
    fn compared_members(&self) -> Vec<NodeId> {
        let configuration = self.raft.configuration();
        configuration.voters.iter().chain(&configuration.learners).copied().collect()
    }

    fn verdict(&self, index: Index) -> Verdict {
        let round = self.hashes.rounds.iter().find(|round| round.index == index);
        let Some(round) = round else { return Verdict::Open };
        compare(&round.answers, &self.raft.configuration().voters, &self.compared_members())
    }

    /// Acts on the comparison at `index`: notifies diverged members, or alerts the operator.
    fn compare_round(&mut self, index: Index) {
        match self.verdict(index) {
            Verdict::Open => {}
            Verdict::Equal => self.hashes_agree(index),
            Verdict::Split => self.hashes_split(index),
            Verdict::Diverged { right, diverged } => {
                for member in diverged {
                    if member != self.id {
                        let differs = PeerMessage::HashDiffers { index, hash: right };
                        self.send(member, differs);
                    } else if let Some(own) = self.applier.hash_at(index) {
                        self.enter_quarantine(Quarantine { index, own, others: right });
                    }
                }
            }
        }
    }

    fn hashes_agree(&mut self, index: Index) {
        self.hashes.split = None;
        if self.is_hosted() {
            // A running hash covers all earlier entries, so their comparisons are decided too.
            self.hashes.agreed = Some(index);
            self.hashes.rounds.retain(|round| index < round.index);
        }
    }

    /// Decides a comparison although some members have not responded, and perhaps never will.
    fn close_overdue_round(&mut self, index: Index) {
        let round = self.hashes.rounds.iter().find(|round| round.index == index);
        let Some(round) = round else { return };
        let mut hashes = round.answers.values();
        let first = hashes.next();
        let differ = hashes.any(|hash| Some(hash) != first);
        if differ && self.verdict(index) == Verdict::Open {
            self.hashes_split(index);
        }
    }

    fn hashes_split(&mut self, index: Index) {
        if self.hashes.split.replace(index).is_some() {
            return; // The operator knows already.
        }
        let round = self.hashes.rounds.iter().find(|round| round.index == index);
        let hashes = round.map(|round| round.answers.clone()).unwrap_or_default();
        self.effects.push(Effect::HashesDiffer { index, hashes });
    }

    /// Makes a quarantined leader transfer leadership to a member of the majority. If it still
    /// leads after two election timeouts, it steps down.
    fn transfer_if_quarantined(&mut self) {
        let Some(quarantine) = self.hashes.quarantine else { return };
        let now_us = self.now.monotonic_us;
        match self.hashes.transfer_since_us {
            None => {
                self.hashes.transfer_since_us = Some(now_us);
                let to = self.voter_with_majority_hash(quarantine);
                self.input(Input::TransferLeadership { to });
            }
            Some(since_us) if since_us + 2 * self.options.election_timeout_us <= now_us => {
                self.input(Input::StepDown);
            }
            Some(_) => {}
        }
    }

    /// A voter that has reported the majority's hash.
    fn voter_with_majority_hash(&self, quarantine: Quarantine) -> Option<NodeId> {
        let round = self.hashes.rounds.iter().find(|round| round.index == quarantine.index)?;
        let voters = &self.raft.configuration().voters;
        let is_right = |voter: &&NodeId| round.answers.get(voter) == Some(&quarantine.others);
        voters.iter().find(is_right).copied()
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
