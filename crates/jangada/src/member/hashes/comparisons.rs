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

use jangada_net::PeerMessage;
use jangada_raft::{Index, Input, NodeId, Raft, RoleKind};

use super::rounds::{Rounds, Verdict, compared_members};
use crate::member::apply::applier::RecentHashes;
use crate::member::leadership::timers::Timers;
use crate::member::log::metadata::Quarantine;

/// How often the leader requests hashes. A request costs a few bytes for each member.
const REQUEST_INTERVAL_US: u64 = 1_000_000;

/// Limits the requests that wait until this member has applied their index. A member that lags by
/// more is asked again when it has caught up.
const HASH_REQUESTS_MAX: usize = 8;

/// What the comparisons need to know about their member.
pub(super) struct Facts<'a> {
    pub(super) id: NodeId,
    pub(super) now_us: u64,
    pub(super) is_hosted: bool,
    pub(super) raft: &'a Raft,
    pub(super) timers: &'a Timers,
    pub(super) applied: Index,
    pub(super) hashes: &'a RecentHashes,
}

/// What the comparisons ask of their member.
#[derive(Debug)]
pub(super) enum Output {
    Send {
        to: NodeId,
        message: PeerMessage,
    },
    /// This member has entered a quarantine.
    Quarantined(Quarantine),
    /// The members' hashes differ, and none has a majority.
    Split {
        index: Index,
        hashes: BTreeMap<NodeId, u64>,
    },
}

/// A member's part in the comparisons.
#[derive(Debug, Default)]
pub(in crate::member) struct Hashes {
    /// Requests that wait until their index is applied here, and who sent them.
    requests: VecDeque<(Index, NodeId)>,
    rounds: Rounds,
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
    outputs: VecDeque<Output>,
}

impl Hashes {
    pub(super) fn next_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(in crate::member) fn quarantine(&self) -> Option<Quarantine> {
        self.quarantine
    }

    pub(in crate::member) fn split(&self) -> Option<Index> {
        self.split
    }

    pub(super) fn next_us(&self, facts: &Facts<'_>) -> Option<u64> {
        self.compares(facts).then_some(self.ask_us.max(facts.now_us))
    }

    /// On a leader: whether a peer has applied what this member had applied a moment ago. A peer
    /// responds only once it has applied the index, and gets half an interval for that.
    pub(super) fn keeps_up(&self, peer: NodeId, now_us: u64) -> bool {
        let [earlier, last] = &self.asked;
        let is_recent = now_us + REQUEST_INTERVAL_US / 2 < self.ask_us;
        self.answered.get(&peer) >= Some(if is_recent { earlier } else { last })
    }

    /// Forgets the responses of a peer.
    pub(in crate::member) fn ask_again(&mut self, peer: NodeId) {
        self.agreed = None;
        self.answered.remove(&peer);
        self.rounds.forget(peer);
    }

    pub(in crate::member) fn leadership_changed(&mut self) {
        self.rounds = Rounds::default();
        self.requests.clear();
        self.answered.clear();
        self.agreed = None;
        self.split = None;
    }

    /// Ends the quarantine and all comparisons, because a snapshot has replaced the state.
    pub(super) fn state_replaced(&mut self) {
        *self = Hashes { ask_us: self.ask_us, ..Hashes::default() };
    }

    pub(super) fn resume_quarantine(&mut self, quarantine: Quarantine) {
        self.quarantine = Some(quarantine);
    }

    /// Responds with this member's hash at `index`, at once or when it has applied that entry.
    pub(super) fn requested(&mut self, from: NodeId, index: Index, facts: &Facts<'_>) {
        if let Some(hash) = facts.hashes.at(index) {
            return self.send(from, PeerMessage::HashResponse { index, hash });
        }
        // Older hashes are no longer known. The leader will ask for a newer one.
        if facts.applied < index && self.requests.len() < HASH_REQUESTS_MAX {
            self.requests.push_back((index, from));
        }
    }

    /// Responds to the requests whose index has been applied since they arrived.
    pub(super) fn answer_requests(&mut self, facts: &Facts<'_>) {
        for (index, from) in std::mem::take(&mut self.requests) {
            self.requested(from, index, facts);
        }
    }

    pub(super) fn answered(&mut self, from: NodeId, index: Index, hash: u64, facts: &Facts<'_>) {
        if facts.raft.role() == RoleKind::Leader {
            self.answered.insert(from, index);
            self.rounds.answer(index, from, hash);
            self.judge(index, facts);
        }
    }

    /// Handles the leader's report that the majority has the hash `others` at `index`. This member
    /// believes the leader only if its own hash differs.
    pub(super) fn differs(&mut self, index: Index, others: u64, facts: &Facts<'_>) {
        let Some(own) = facts.hashes.at(index) else { return };
        if own != others && self.quarantine.is_none() {
            let quarantine = Quarantine { index, own, others };
            self.quarantine = Some(quarantine);
            self.outputs.push_back(Output::Quarantined(quarantine));
        }
    }

    /// Makes a quarantined leader transfer leadership to a member of the majority. If it still
    /// leads after `patience_us`, it steps down.
    pub(super) fn resign(&mut self, patience_us: u64, facts: &Facts<'_>) -> Option<Input> {
        if facts.raft.role() != RoleKind::Leader {
            self.transfer_since_us = None;
            return None;
        }
        let quarantine = self.quarantine?;
        if let Some(since_us) = self.transfer_since_us {
            return (since_us + patience_us <= facts.now_us).then_some(Input::StepDown);
        }

        self.transfer_since_us = Some(facts.now_us);
        let answers = self.rounds.answers(quarantine.index);
        let is_right =
            |voter: &NodeId| answers.and_then(|all| all.get(voter)) == Some(&quarantine.others);
        let to = facts.raft.configuration().voters.iter().copied().find(is_right);
        Some(Input::TransferLeadership { to })
    }

    /// On a leader: closes overdue comparisons, and begins the next one.
    pub(super) fn tick(&mut self, facts: &Facts<'_>) {
        while let Some(index) = self.rounds.overdue(facts.now_us) {
            if self.rounds.is_undecided(index, facts.raft.configuration()) {
                self.report_split(index);
            }
            self.rounds.close_up_to(index);
        }
        if self.ask_us <= facts.now_us && self.compares(facts) {
            self.ask_us = facts.timers.tick_from(facts.now_us + REQUEST_INTERVAL_US);
            self.ask(facts);
        }
    }

    /// Whether this member leads, and has something to compare.
    fn compares(&self, facts: &Facts<'_>) -> bool {
        facts.raft.role() == RoleKind::Leader && self.agreed != Some(facts.applied)
    }

    /// Asks the members for their hashes at this leader's applied index. If nothing was applied
    /// since the last time, only the members that have not responded are asked again.
    fn ask(&mut self, facts: &Facts<'_>) {
        let (index, configuration) = (facts.applied, facts.raft.configuration());
        let members = compared_members(configuration);
        self.asked = [self.asked[1], index];
        self.answered.retain(|peer, _| members.contains(peer));

        let own = facts.hashes.at(index).expect("the hash of the last entry applied is known");
        self.rounds.open(index, facts.now_us);
        self.rounds.answer(index, facts.id, own);
        let silent = self.rounds.silent(index, configuration);
        if silent.is_empty() && facts.is_hosted {
            // No response will come, as in a group with one member.
            return self.judge(index, facts);
        }
        for member in silent {
            self.send(member, PeerMessage::HashRequest { index });
        }
    }

    /// Acts on the comparison at `index`: notifies diverged members, or alerts the operator.
    fn judge(&mut self, index: Index, facts: &Facts<'_>) {
        match self.rounds.verdict(index, facts.raft.configuration()) {
            Verdict::Open => {}
            Verdict::Equal => {
                self.split = None;
                if facts.is_hosted {
                    // A running hash covers all earlier entries, so their comparisons are decided.
                    self.agreed = Some(index);
                    self.rounds.close_up_to(index);
                }
            }
            Verdict::Split => self.report_split(index),
            Verdict::Diverged { right, diverged } => {
                for member in diverged {
                    if member == facts.id {
                        self.differs(index, right, facts);
                    } else {
                        self.send(member, PeerMessage::HashDiffers { index, hash: right });
                    }
                }
            }
        }
    }

    fn report_split(&mut self, index: Index) {
        let is_known = self.split.replace(index).is_some();
        if !is_known {
            let hashes = self.rounds.answers(index).cloned().unwrap_or_default();
            self.outputs.push_back(Output::Split { index, hashes });
        }
    }

    fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.outputs.push_back(Output::Send { to, message });
    }
}
