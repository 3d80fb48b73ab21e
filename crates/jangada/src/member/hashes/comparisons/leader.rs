//! The leader's side of the comparisons: it asks, collects the answers, and rules.

use std::collections::BTreeMap;

use jangada_net::{Comparison, PeerMessage, Ruling, Subject};
use jangada_raft::{Index, Input, NodeId};

use super::{Facts, Hashes, Output, REQUEST_INTERVAL_US};
use crate::member::hashes::rounds::{Answers, Rounds, Verdict};

/// What a leader has learnt in its term.
#[derive(Debug, Default)]
pub(super) struct Collection {
    /// The comparisons of each [`Subject`].
    pub(super) rounds: [Rounds; 2],
    /// For each subject: the last index at which all members have agreed. The leader asks no more
    /// until it has applied something that concerns the subject.
    agreed: [Index; 2],
    /// The indexes of the last two requests for running hashes, the older one first.
    asked: [Index; 2],
    /// The last index for which each peer has responded since it connected.
    answered: BTreeMap<NodeId, Index>,
    /// The diverged peers, each with the subject on which it waits for a ruling.
    waiting: BTreeMap<NodeId, Subject>,
    /// Where the members disagree without a majority, and on what, until one agrees again.
    pub(super) split: Option<(Subject, Index)>,
    /// A voter of the majority that has outvoted this leader.
    successor: Option<NodeId>,
}

impl Collection {
    /// What remains after a change of role, term or leader.
    pub(super) fn restarted(&self) -> Collection {
        Collection { asked: self.asked, ..Collection::default() }
    }
}

impl Hashes {
    /// Whether a peer has applied what this member had applied a moment ago. A peer responds only
    /// once it has applied the index, and gets half an interval for that.
    pub(in crate::member::hashes) fn keeps_up(&self, peer: NodeId, now_us: u64) -> bool {
        let [earlier, last] = &self.leader.asked;
        let is_recent = now_us + REQUEST_INTERVAL_US / 2 < self.ask_us;
        self.leader.answered.get(&peer) >= Some(if is_recent { earlier } else { last })
    }

    /// Forgets the responses of a peer that may have restarted, and asks it again at once.
    pub(in crate::member) fn ask_again(&mut self, peer: NodeId) {
        self.leader.answered.remove(&peer);
        self.leader.rounds.iter_mut().for_each(|rounds| rounds.forget(peer));
        self.compare_again();
    }

    pub(in crate::member::hashes) fn answered(
        &mut self,
        from: NodeId,
        index: Index,
        hash: u64,
        facts: &Facts<'_>,
    ) {
        if facts.leads() {
            self.leader.answered.insert(from, index);
            self.collect(Subject::Replies, index, (from, hash), facts);
        }
    }

    /// Makes a quarantined leader transfer leadership to a member of the majority. If it still
    /// leads after `patience_us`, it steps down.
    pub(in crate::member::hashes) fn resign(
        &mut self,
        patience_us: u64,
        facts: &Facts<'_>,
    ) -> Option<Input> {
        if !facts.leads() || self.standing.quarantine.is_none() {
            self.transfer_since_us = None;
            return None;
        }
        if let Some(since_us) = self.transfer_since_us {
            return (since_us + patience_us <= facts.now_us).then_some(Input::StepDown);
        }
        self.transfer_since_us = Some(facts.now_us);
        Some(Input::TransferLeadership { to: self.leader.successor })
    }

    pub(super) fn compare_again(&mut self) {
        self.leader.agreed = [Index(0); 2];
        self.ask_us = 0;
        self.digests.hasten();
    }

    /// Notes a diverged peer. Its earlier answers may be from before its replay reached its mark.
    pub(super) fn reminded(&mut self, peer: NodeId, subject: Subject) {
        if self.leader.waiting.insert(peer, subject).is_none() {
            self.ask_again(peer);
        }
        self.leader.agreed[subject as usize] = Index(0);
    }

    pub(super) fn compares_replies(&self, facts: &Facts<'_>) -> bool {
        self.leader.agreed[Subject::Replies as usize] < facts.applied()
    }

    pub(super) fn compares_states(&self, facts: &Facts<'_>) -> bool {
        // The cluster version is the lowest that any member supports. If this leader's program is
        // the older one, the others say so when they are asked.
        let is_one_program = facts.state_level == Some(facts.state.version) && facts.has_rulings();
        if !is_one_program || facts.awaits_repair || !self.digests.is_idle() {
            return false;
        }
        // Even a single member needs a digest, for its replay mark.
        self.leader.agreed[Subject::State as usize] < facts.last_command
    }

    pub(super) fn tick_leader(&mut self, facts: &Facts<'_>) {
        for subject in [Subject::Replies, Subject::State] {
            let rounds = &mut self.leader.rounds[subject as usize];
            if let Some((index, hashes)) = rounds.take_undecided(facts.now_us) {
                self.rule_on_split(subject, index, hashes, facts);
            }
        }
        if self.ask_us <= facts.now_us && self.compares_replies(facts) {
            self.ask_us = facts.timers.tick_from(facts.now_us + REQUEST_INTERVAL_US);
            self.ask_for_replies(facts);
        }
        if self.compares_states(facts) && self.digests.take_turn(facts.budgets, facts.now_us) {
            let (index, level) = (facts.raft.last_index(), facts.state.version);
            let request = PeerMessage::Comparison(Comparison::StateRequest { index, level });
            self.ask(Subject::State, index, &request, facts);
            self.state_requested(facts.id, index, level, facts);
        }
    }

    fn ask_for_replies(&mut self, facts: &Facts<'_>) {
        let index = facts.applied();
        self.leader.asked = [self.leader.asked[1], index];
        self.leader.answered.retain(|peer, _| facts.members().any(|member| member == *peer));
        self.ask(Subject::Replies, index, &PeerMessage::HashRequest { index }, facts);

        let own = self.standing.reported(facts.id, facts.state.hash);
        self.collect(Subject::Replies, index, (facts.id, own), facts);
    }

    /// Opens a comparison. If it is open already, only the peers that have not agreed with this
    /// leader are asked again, since they may have been repaired meanwhile.
    fn ask(&mut self, subject: Subject, index: Index, request: &PeerMessage, facts: &Facts<'_>) {
        let rounds = &mut self.leader.rounds[subject as usize];
        rounds.open(index);
        let answers = rounds.answers_mut(index).expect("the comparison is open");
        let own = answers.remove(&facts.id);
        answers.retain(|_, hash| Some(*hash) == own);

        for to in facts.members().filter(|id| *id != facts.id && !answers.contains_key(id)) {
            self.outputs.push_back(Output::Send { to, message: request.clone() });
        }
    }

    /// Records a member's hash, and rules if the answers so far allow that.
    pub(super) fn collect(
        &mut self,
        subject: Subject,
        index: Index,
        (from, hash): (NodeId, u64),
        facts: &Facts<'_>,
    ) {
        let rounds = &mut self.leader.rounds[subject as usize];
        let Some(answers) = rounds.answers_mut(index) else { return };
        answers.insert(from, hash);

        let voters = &facts.raft.configuration().voters;
        let abstains = self.standing.reported(facts.id, 0) != 0;
        match rounds.judge(index, voters, facts.now_us) {
            Verdict::Open => {}
            Verdict::Majority(_) if abstains && *voters == [facts.id] => {}
            Verdict::Majority(right) => self.rule_for_majority(subject, index, right, facts),
            Verdict::Split => {
                self.rule_on_split(subject, index, self.answers(subject, index), facts)
            }
        }
    }

    /// Tells the members that differ from the majority, and those that wait for a ruling.
    fn rule_for_majority(&mut self, subject: Subject, index: Index, right: u64, facts: &Facts<'_>) {
        let answers = self.answers(subject, index);
        self.leader.split.take_if(|split| split.0 <= subject && split.1 <= index);
        let mut voters = facts.raft.configuration().voters.iter().copied();
        self.leader.successor = voters.find(|id| answers.get(id) == Some(&right));

        for (&member, &hash) in &answers {
            let waits = self.leader.waiting.get(&member).is_some_and(|waits| *waits <= subject);
            if waits {
                self.leader.waiting.remove(&member);
            }
            if hash != right || waits || member == facts.id {
                self.tell(member, subject, index, Ruling::Majority(right), facts);
            }
        }
        if facts.members().all(|member| answers.get(&member) == Some(&right)) {
            self.close(subject, index);
        }
    }

    /// Stops all members, unless the operator has chosen this leader's state.
    fn rule_on_split(
        &mut self,
        subject: Subject,
        index: Index,
        hashes: Answers,
        facts: &Facts<'_>,
    ) {
        let trusted = self.standing.trust.and(self.own_hash(subject, index, facts));
        let is_news = self.leader.split.replace((subject, index)).is_none();
        if trusted.is_some() {
            self.leader.split = None;
        } else if is_news {
            self.outputs.push_back(Output::Split { index, hashes });
        }
        if !facts.has_rulings() {
            return;
        }

        let ruling = trusted.map_or(Ruling::NoMajority, Ruling::Trusted);
        for member in facts.members() {
            if ruling == Ruling::NoMajority && member != facts.id {
                self.leader.waiting.entry(member).or_insert(subject);
            }
            self.tell(member, subject, index, ruling, facts);
        }
    }

    fn tell(
        &mut self,
        to: NodeId,
        subject: Subject,
        index: Index,
        ruling: Ruling,
        facts: &Facts<'_>,
    ) {
        match (subject, ruling) {
            _ if to == facts.id => self.ruled(subject, index, ruling, facts),
            (Subject::Replies, Ruling::Majority(hash)) => {
                self.send(to, PeerMessage::HashDiffers { index, hash });
            }
            _ => self
                .send(to, PeerMessage::Comparison(Comparison::Verdict { subject, index, ruling })),
        }
    }

    /// Ends the comparisons up to `index`. A hash covers all earlier entries.
    pub(super) fn close(&mut self, subject: Subject, index: Index) {
        self.leader.rounds[subject as usize].close_up_to(index);
        self.leader.agreed[subject as usize] = index;
    }

    fn answers(&self, subject: Subject, index: Index) -> Answers {
        self.leader.rounds[subject as usize].answers(index).cloned().unwrap_or_default()
    }
}
