//! Connects the member to the comparison of hashes, and carries out a quarantine.

pub(super) mod comparisons;
mod rounds;

use jangada_net::ForwardRefusal;
use jangada_raft::{Index, NodeId};

use crate::machine::StateMachine;
use crate::machine::snapshot::SnapshotSupport;
use crate::member::log::metadata::Quarantine;
use crate::member::{Effect, Member, ProposeError};
use comparisons::{Facts, Hashes, Output};

/// The [`Facts`] of a member. A method would borrow the whole member, comparisons included.
macro_rules! facts {
    ($member:ident) => {
        Facts {
            id: $member.id,
            now_us: $member.now.monotonic_us,
            is_hosted: $member.hosted.is_some(),
            raft: &$member.raft,
            timers: &$member.timers,
            applied: $member.applier.applied(),
            hashes: $member.applier.recent_hashes(),
        }
    };
}

impl<M: StateMachine> Member<M> {
    /// Why this member is quarantined, if it is.
    #[must_use]
    pub fn quarantine(&self) -> Option<Quarantine> {
        self.hashes.quarantine()
    }

    pub(super) fn is_quarantined(&self) -> bool {
        self.hashes.quarantine().is_some()
    }

    /// On a leader: whether a peer has applied what this member had applied a moment ago.
    pub(crate) fn keeps_up(&self, peer: NodeId) -> bool {
        self.hashes.keeps_up(peer, self.now.monotonic_us)
    }

    pub(super) fn hashes_next_us(&self) -> Option<u64> {
        self.hashes.next_us(&facts!(self))
    }

    pub(super) fn hash_requested(&mut self, from: NodeId, index: Index) {
        self.step_hashes(|hashes, facts| hashes.requested(from, index, facts));
    }

    pub(super) fn hash_answered(&mut self, from: NodeId, index: Index, hash: u64) {
        self.step_hashes(|hashes, facts| hashes.answered(from, index, hash, facts));
    }

    pub(super) fn hash_differs(&mut self, from: NodeId, index: Index, others: u64) {
        if self.leader() == Some(from) {
            self.step_hashes(|hashes, facts| hashes.differs(index, others, facts));
        }
    }

    pub(super) fn tick_hashes(&mut self) {
        self.step_hashes(Hashes::answer_requests);
        let patience_us = 2 * self.options.election_timeout_us;
        if let Some(input) = self.hashes.resign(patience_us, &facts!(self)) {
            self.input(input);
        }
        self.step_hashes(Hashes::tick);
    }

    /// Resumes a quarantine after a restart, because the persisted state may be wrong. The
    /// exception is a state that is rebuilt from the beginning of the log: its hashes are compared
    /// again as it grows.
    pub(super) fn resume_quarantine(&mut self, quarantine: Quarantine) {
        if self.applier.offers() == SnapshotSupport::None && self.applier.applied() == Index(0) {
            return self.queue_metadata();
        }
        self.hashes.resume_quarantine(quarantine);
        self.request_repair();
    }

    pub(super) fn replaced_by_snapshot(&mut self) {
        let was_quarantined = self.is_quarantined();
        self.hashes.state_replaced();
        if was_quarantined {
            self.queue_metadata();
        }
    }

    /// Gives the comparisons one input, and carries out their outputs.
    fn step_hashes(&mut self, input: impl FnOnce(&mut Hashes, &Facts<'_>)) {
        input(&mut self.hashes, &facts!(self));
        while let Some(output) = self.hashes.next_output() {
            match output {
                Output::Send { to, message } => self.send(to, message),
                Output::Split { index, hashes } => {
                    self.effects.push(Effect::HashesDiffer { index, hashes });
                }
                Output::Quarantined(quarantine) => {
                    self.request_repair();
                    self.effects.push(Effect::Quarantined(quarantine));
                    self.stop_serving();
                    self.queue_metadata();
                }
            }
        }
    }

    /// Asks for a snapshot. Without snapshots, the next start rebuilds the state from the log.
    fn request_repair(&mut self) {
        if self.applier.offers() != SnapshotSupport::None {
            self.want_snapshot(self.applier.applied());
        }
    }

    /// Ends transfers, and rejects waiting reads and proposals. Those in flight become in doubt.
    fn stop_serving(&mut self) {
        self.withdraw_snapshots();
        let held = self.proposals.take_held();
        self.refuse_all(held, ProposeError::Quarantined, ForwardRefusal::NotLeader);
        self.mark_in_doubt();
        self.refuse_reads();
    }
}
