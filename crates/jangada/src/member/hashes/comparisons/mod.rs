//! Compares the members' replies and states.
//!
//! Every applied entry is chained into a running hash, together with its reply. Once a second, the
//! leader asks all members for their hashes at one index. It also asks for the digests of their
//! whole states, if the state machine has them. Without this, a member with a wrong state would
//! serve wrong data unnoticed.
//!
//! A difference means a flipped bit, a state machine that is not deterministic, or two builds that
//! apply a command differently. The leader rules which hash counts, and each member draws the
//! consequences for itself (`standing.rs`).
//!
//! Invariants:
//! 1. Only hashes at equal indexes are compared.
//! 2. A member counts as wrong only if a majority of the voters, by their own responses, agree with
//!    one another and not with it, or if there is no such majority and the operator says so.
//! 3. States are compared only between programs that support the same versions.

mod leader;

use std::collections::VecDeque;

use jangada_net::{Comparison, PeerMessage, Ruling, Subject};
use jangada_raft::{Index, NodeId, Raft, RoleKind};

use super::digests::Digests;
use super::rounds::{Answers, compared_members};
use super::standing::{Change, Standing};
use crate::machine::applied_state::AppliedState;
use crate::machine::snapshot::StateDigest;
use crate::machine::versions::COMPARISONS_LEVEL;
use crate::member::apply::applier::RecentHashes;
use crate::member::clients::requests::earliest;
use crate::member::hosted::budgets::Budgets;
use crate::member::leadership::timers::Timers;
use crate::member::log::metadata::{Divergence, DivergenceCause, Quarantine};
use leader::Collection;

/// How often the leader requests hashes. A request costs a few bytes for each member.
const REQUEST_INTERVAL_US: u64 = 1_000_000;

/// Limits the requests that wait until this member has applied their index. A member that lags by
/// more is asked again when it has caught up.
const HASH_REQUESTS_MAX: usize = 8;

/// What the comparisons need to know about their member.
pub(super) struct Facts<'a> {
    pub(super) id: NodeId,
    pub(super) now_us: u64,
    pub(super) raft: &'a Raft,
    pub(super) timers: &'a Timers,
    /// The budgets of its host, if it is a hosted member.
    pub(super) budgets: Option<&'a Budgets>,
    pub(super) state: &'a AppliedState,
    pub(super) hashes: &'a RecentHashes,
    /// The last entry that may have changed the state.
    pub(super) last_command: Index,
    /// The encoded versions that its program supports, if that compares states.
    pub(super) state_level: Option<u16>,
    /// Whether it waits for a snapshot, so that its present state is of no interest.
    pub(super) awaits_repair: bool,
}

impl Facts<'_> {
    fn leads(&self) -> bool {
        self.raft.role() == RoleKind::Leader
    }

    fn applied(&self) -> Index {
        self.state.applied.index
    }

    fn members(&self) -> impl Iterator<Item = NodeId> {
        compared_members(self.raft.configuration())
    }

    /// Whether all members know the messages of a [`Comparison`].
    fn has_rulings(&self) -> bool {
        self.state.versions().feature_level >= COMPARISONS_LEVEL
    }
}

/// What the comparisons ask of their member.
#[derive(Debug)]
pub(super) enum Output {
    Send {
        to: NodeId,
        message: PeerMessage,
    },
    /// This member's standing has changed.
    Changed(Change),
    /// The members' hashes differ, and none has a majority.
    Split {
        index: Index,
        hashes: Answers,
    },
    /// This trusted member must ask its leader for leadership.
    Lead,
}

/// A member's part in the comparisons. Times are monotonic microseconds.
#[derive(Debug, Default)]
pub(in crate::member) struct Hashes {
    standing: Standing,
    digests: Digests,
    /// Requests that wait until their index is applied here, and who sent them.
    requests: VecDeque<(Index, NodeId)>,
    /// When the leader requests hashes next, or a diverged follower reminds it.
    ask_us: u64,
    /// Since when a quarantined leader has been transferring leadership.
    transfer_since_us: Option<u64>,
    leader: Collection,
    outputs: VecDeque<Output>,
}

impl Hashes {
    pub(super) fn next_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    pub(in crate::member) fn quarantine(&self) -> Option<Quarantine> {
        self.standing.quarantine
    }

    pub(in crate::member) fn divergence(&self) -> Option<Divergence> {
        self.standing.divergence
    }

    pub(super) fn has_differing_replay(&self) -> bool {
        self.standing.has_differing_replay()
    }

    /// Where this member has diverged. Below cluster version 3 no member does, and this is where
    /// the leader has found no majority.
    pub(in crate::member) fn split(&self) -> Option<Index> {
        let diverged = self.standing.divergence.map(|divergence| divergence.index);
        diverged.or(self.leader.split.map(|(_, index)| index))
    }

    pub(in crate::member) fn state_bytes(&self) -> Option<u64> {
        self.digests.state_bytes()
    }

    /// The entry after which a view for a digest must be taken.
    pub(super) fn pauses_at(&self) -> Option<Index> {
        self.digests.awaited()
    }

    pub(super) fn next_us(&self, facts: &Facts<'_>) -> Option<u64> {
        if !facts.leads() {
            return self.reminds(facts).then_some(self.ask_us.max(facts.now_us));
        }
        let state_us = || facts.timers.tick_from(self.digests.pause_until_us());
        let next_us = earliest([
            self.compares_replies(facts).then_some(self.ask_us),
            self.compares_states(facts).then(state_us),
            self.leader.rounds[0].next_us(),
            self.leader.rounds[1].next_us(),
        ]);
        next_us.map(|next_us| next_us.max(facts.now_us))
    }

    pub(in crate::member) fn leadership_changed(&mut self) {
        self.requests.clear();
        self.digests.leadership_changed();
        self.leader = self.leader.restarted();
        // Once its state has been ruled to count, a member that loses leadership is like any other.
        self.standing.trust.take_if(|_| self.standing.divergence.is_none());
        self.ask_us = 0;
        if self.standing.divergence.is_some() {
            self.digests.hasten();
        }
    }

    /// Ends the quarantine and the divergence, because a snapshot has replaced the state.
    pub(super) fn state_replaced(&mut self) {
        *self = Hashes { ask_us: self.ask_us, ..Hashes::default() };
    }

    pub(super) fn resume(
        &mut self,
        quarantine: Option<Quarantine>,
        divergence: Option<Divergence>,
    ) {
        self.standing = Standing { quarantine, divergence, trust: None };
    }

    pub(super) fn replay_differed(&mut self, subject: Subject, index: Index) {
        let cause = match subject {
            Subject::Replies => DivergenceCause::Replay,
            Subject::State => DivergenceCause::ReplayedState,
        };
        self.standing.divergence = Some(Divergence { index, cause });
        self.compare_again();
    }

    /// Ends the divergence of an earlier run whose replay differed, if `subject` covers what
    /// differed. Returns whether it has ended.
    pub(super) fn replay_agreed(&mut self, subject: Subject) -> bool {
        let had_differed = self.has_differing_replay() && self.standing.awaited() <= Some(subject);
        if had_differed {
            self.standing.divergence = None;
            self.compare_again();
        }
        had_differed
    }

    /// Makes this member's state count where no majority agrees, if it has diverged.
    pub(in crate::member) fn trust(&mut self) {
        if let Some(subject) = self.standing.awaited() {
            self.standing.trust = Some(subject);
            self.compare_again();
        }
    }

    /// Responds with this member's hash at `index`, at once or when it has applied that entry.
    pub(super) fn requested(&mut self, from: NodeId, index: Index, facts: &Facts<'_>) {
        if facts.awaits_repair {
            return;
        }
        if let Some(hash) = facts.hashes.at(index) {
            let hash = self.standing.reported(facts.id, hash);
            return self.send(from, PeerMessage::HashResponse { index, hash });
        }
        // Older hashes are no longer known. The leader will ask for a newer one.
        if facts.applied() < index && self.requests.len() < HASH_REQUESTS_MAX {
            self.requests.push_back((index, from));
        }
    }

    /// Responds to the requests whose index has been applied since they arrived.
    pub(super) fn answer_requests(&mut self, facts: &Facts<'_>) {
        for _ in 0..self.requests.len() {
            let (index, from) = self.requests.pop_front().expect("it holds the counted requests");
            self.requested(from, index, facts);
        }
    }

    pub(super) fn received(&mut self, from: NodeId, message: Comparison, facts: &Facts<'_>) {
        let is_from_leader = facts.raft.leader() == Some(from);
        match message {
            Comparison::StateRequest { index, level } if is_from_leader => {
                self.state_requested(from, index, level, facts);
            }
            Comparison::Verdict { subject, index, ruling } if is_from_leader => {
                self.ruled(subject, index, ruling, facts);
            }
            Comparison::StateResponse { index, digest } if facts.leads() => match digest {
                Some(digest) => self.collect(Subject::State, index, (from, digest), facts),
                // The members differ in their programs (invariant 3).
                None => self.close(Subject::State, index),
            },
            Comparison::Reminder(subject) if facts.leads() => self.reminded(from, subject),
            // Leadership has changed since it was sent.
            _ => {}
        }
    }

    /// Returns whether a view of the applied state must be taken now.
    pub(super) fn begin_digest(&mut self, applied: Index) -> bool {
        self.digests.begin(applied)
    }

    /// Reports a computed digest, and returns the entry after which its view was taken.
    pub(super) fn digested(&mut self, state: StateDigest, facts: &Facts<'_>) -> Option<Index> {
        let (index, from) = self.digests.finish(state, facts.now_us)?;
        self.report_digest(from, index, state.digest, facts);
        Some(index)
    }

    fn state_requested(&mut self, from: NodeId, index: Index, level: u16, facts: &Facts<'_>) {
        if facts.awaits_repair {
            return;
        }
        if facts.state_level != Some(level) {
            let response = Comparison::StateResponse { index, digest: None };
            return self.send(from, PeerMessage::Comparison(response));
        }
        match self.digests.at(index) {
            Some(digest) => self.report_digest(from, index, digest, facts),
            None => self.digests.request(index, from),
        }
    }

    fn report_digest(&mut self, to: NodeId, index: Index, digest: u64, facts: &Facts<'_>) {
        let digest = self.standing.reported(facts.id, digest);
        if to == facts.id {
            return self.collect(Subject::State, index, (to, digest), facts);
        }
        let response = Comparison::StateResponse { index, digest: Some(digest) };
        self.send(to, PeerMessage::Comparison(response));
    }

    fn own_hash(&self, subject: Subject, index: Index, facts: &Facts<'_>) -> Option<u64> {
        match subject {
            Subject::Replies => facts.hashes.at(index),
            Subject::State => self.digests.at(index),
        }
    }

    fn ruled(&mut self, subject: Subject, index: Index, ruling: Ruling, facts: &Facts<'_>) {
        let own = self.own_hash(subject, index, facts);
        let change = self.standing.ruled((subject, index), ruling, own);
        self.outputs.extend(change.map(Output::Changed));
    }

    /// Whether this follower waits for a ruling of its leader.
    fn reminds(&self, facts: &Facts<'_>) -> bool {
        self.standing.divergence.is_some() && !facts.awaits_repair && facts.raft.leader().is_some()
    }

    /// Does the periodic work: a leader asks for hashes, and a diverged follower for a ruling.
    pub(super) fn tick(&mut self, facts: &Facts<'_>) {
        if facts.leads() {
            return self.tick_leader(facts);
        }
        let (Some(subject), Some(leader)) = (self.standing.awaited(), facts.raft.leader()) else {
            return;
        };
        if self.ask_us <= facts.now_us && self.reminds(facts) {
            self.ask_us = facts.timers.tick_from(facts.now_us + REQUEST_INTERVAL_US);
            self.send(leader, PeerMessage::Comparison(Comparison::Reminder(subject)));
            self.outputs.extend(self.standing.trust.map(|_| Output::Lead));
        }
    }

    fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.outputs.push_back(Output::Send { to, message });
    }
}
