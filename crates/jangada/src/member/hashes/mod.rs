//! Keeps a member with a wrong state from serving.
//!
//! | module | concern |
//! |---|---|
//! | `comparisons`, `rounds` | the members compare their replies and states with one another |
//! | `digests` | when the digest of the whole state is computed |
//! | `replay` | a member compares its replies and state with those before its restart |
//! | `standing` | what follows for a member: a quarantine, or a divergence |
//!
//! This file gives those machines their inputs, and carries out their outputs.

pub(super) mod comparisons;
mod digests;
pub(super) mod replay;
mod rounds;
mod standing;

use jangada_net::{AdminRequest, Comparison, ForwardRefusal, PeerMessage, Ruling, Subject};
use jangada_raft::{Index, Input, NodeId};

use crate::machine::StateMachine;
use crate::machine::saved::jobs::StateJob;
use crate::machine::snapshot::{SnapshotSupport, StateDigest};
use crate::machine::versions::COMPARISONS_LEVEL;
use crate::member::leadership::causes::Cause;
use crate::member::log::metadata::{Divergence, Quarantine, StateMark};
use crate::member::{Effect, GroupId, Member, ProposeError};
use comparisons::{Facts, Hashes, Output};
use replay::{Outcome, Writing};
use standing::Change;

/// The [`Facts`] of a member. A method would borrow the whole member, comparisons included.
macro_rules! facts {
    ($member:ident) => {
        Facts {
            id: $member.id,
            now_us: $member.now.monotonic_us,
            raft: &$member.raft,
            timers: &$member.timers,
            budgets: $member.hosted.as_ref().map(|hosted| &**hosted.shares().budgets()),
            state: $member.applier.state(),
            hashes: $member.applier.recent_hashes(),
            last_command: $member.applier.progress().last_command,
            state_level: $member.applier.compares_states().then_some($member.levels.own),
            awaits_repair: $member.is_quarantined() || $member.needs_snapshot(),
        }
    };
}

impl<M: StateMachine> Member<M> {
    /// Why this member is quarantined, if it is.
    #[must_use]
    pub fn quarantine(&self) -> Option<Quarantine> {
        self.hashes.quarantine()
    }

    /// Whether this member is quarantined or has diverged, so that it serves no clients.
    #[must_use]
    pub fn refuses_requests(&self) -> bool {
        self.is_quarantined() || self.hashes.divergence().is_some()
    }

    pub(super) fn is_quarantined(&self) -> bool {
        self.hashes.quarantine().is_some()
    }

    /// Whether the saved state and the log must stay as they are, because the present state may not
    /// be the one that clients were shown. The earlier build can then still rebuild that.
    pub(super) fn keeps_old_state(&self) -> bool {
        self.replay.checked_up_to().is_some() || self.hashes.has_differing_replay()
    }

    /// The entry after which applying pauses for a comparison.
    pub(super) fn compared_at(&self) -> Option<Index> {
        [self.replay.pauses_at(), self.hashes.pauses_at()].into_iter().flatten().min()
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

    pub(super) fn hash_differs(&mut self, from: NodeId, index: Index, hash: u64) {
        let (subject, ruling) = (Subject::Replies, Ruling::Majority(hash));
        self.comparison_received(from, Comparison::Verdict { subject, index, ruling });
    }

    pub(super) fn comparison_received(&mut self, from: NodeId, message: Comparison) {
        self.step_hashes(|hashes, facts| hashes.received(from, message, facts));
    }

    pub(super) fn state_digested(&mut self, state: StateDigest) {
        if self.replay.finish_digest(state.digest) {
            self.check_replay();
            return self.resume_applying();
        }
        let mut digested = None;
        self.step_hashes(|hashes, facts| digested = hashes.digested(state, facts));

        // A state that has just been found wrong must not become what a replay has to equal.
        if let Some(index) = digested.filter(|_| !self.refuses_requests()) {
            let mark = StateMark { index, digest: state.digest, level: self.levels.own };
            self.replay.remember(mark, self.applier.progress().last_command);
        }
    }

    pub(super) fn tick_hashes(&mut self) {
        self.step_hashes(|hashes, facts| {
            hashes.answer_requests(facts);
            hashes.tick(facts);
        });
        let patience_us = 2 * self.options.election_timeout_us;
        if let Some(input) = self.hashes.resign(patience_us, &facts!(self)) {
            match input {
                Input::TransferLeadership { to } => self.transfer_to(to, Cause::Quarantined),
                input => self.input(input),
            }
        }
        self.take_digest_view();
    }

    fn take_digest_view(&mut self) {
        let is_for_replay = self.replay.digest_at().is_some();
        let is_wanted = is_for_replay || self.hashes.pauses_at().is_some();
        if !is_wanted || self.applier.is_busy() || self.is_paused() {
            return;
        }
        let applied = self.applier.applied();
        let begins = match is_for_replay {
            true => self.replay.begin_digest(applied),
            false => self.hashes.begin_digest(applied),
        };
        if begins {
            self.with_machine(
                "view",
                |applier| applier.digest_view(),
                |member, view| {
                    let view = view.expect("a state machine that compares states has a view");
                    member.effects.push(Effect::StateJob(StateJob::Digest(view)));
                },
            );
            self.resume_applying();
        }
    }

    /// Resumes the standing of the last run, because the persisted state may be wrong.
    pub(super) fn resume_standing(
        &mut self,
        mut quarantine: Option<Quarantine>,
        mut divergence: Option<Divergence>,
    ) {
        let stored = (quarantine, divergence);
        let (offers, applied) = (self.applier.offers(), self.applier.applied());

        // A state that is rebuilt from the beginning of the log is compared again as it grows.
        if offers == SnapshotSupport::None && applied == Index(0) {
            quarantine = None;
        }
        // A replay that differs is never saved, so a saved state at its mark is a peer's.
        let is_past_mark = self.replay.mark().is_some_and(|mark| mark.log_id.index <= applied);
        if offers == SnapshotSupport::Whole && is_past_mark {
            self.replay.forget();
            divergence.take_if(|divergence| divergence.cause.is_replay());
        }

        self.hashes.resume(quarantine, divergence);
        if stored != (quarantine, divergence) {
            self.queue_metadata();
        }
        if quarantine.is_some() {
            self.request_repair();
        }
        self.check_replay();
        self.resume_trust();
    }

    /// Reports the divergence with which the member starts, and follows the operator's choice.
    fn resume_trust(&mut self) {
        let divergence = self.hashes.divergence();
        divergence.inspect(|divergence| self.report_divergence(*divergence));
        let Some(trusted) = self.options.trusted_at else { return };
        if divergence.is_some_and(|divergence| divergence.index == trusted) {
            return self.hashes.trust();
        }
        tracing::warn!(
            index = trusted.0,
            "this member has not diverged at the entry at which its state is to be trusted, so that \
             setting has no effect; remove it"
        );
    }

    pub(super) fn replaced_by_snapshot(&mut self) {
        let has_changed = self.refuses_requests() || self.replay.mark().is_some();
        self.hashes.state_replaced();
        self.replay.forget();
        if has_changed {
            self.queue_metadata();
        }
    }

    /// Compares the replay with the mark, if it has just reached that.
    pub(super) fn check_replay(&mut self) {
        match self.replay.check(self.applier.state()) {
            None => {}
            Some(Outcome::Same(subject)) => {
                if self.hashes.replay_agreed(subject) {
                    tracing::info!(group = self.group_name(), "the replay is as before again");
                    self.queue_metadata();
                }
            }
            Some(Outcome::Differs { subject, first, last }) => {
                tracing::error!(
                    group = self.group_name(),
                    first = first.0,
                    last = last.0,
                    differs = ?subject,
                    "this build applies entries from `first` to `last` differently than the \
                     member did before its restart; it keeps its log and its saved state, and \
                     serves nothing until a majority has repaired it; start the earlier build and \
                     stop it in an orderly way, or accept the change with `Handle::trust_state`"
                );
                self.hashes.replay_differed(subject, last);
                self.stop_serving();
            }
        }
    }

    /// Lets the next batch of the log record the running hash. Call it while no batch is in flight.
    pub(super) fn mark_replay(&mut self) {
        let state = self.applier.state();
        let is_supported = state.versions().feature_level >= COMPARISONS_LEVEL;
        if !is_supported || self.hashes.has_differing_replay() || self.is_quarantined() {
            return self.replay.postpone();
        }
        let now_us = self.now.monotonic_us;
        let writing = if self.log.writer.is_busy() || self.closing.is_some() {
            Writing::Due
        } else {
            let latest_us = self.timers.tick_from(now_us + self.options.heartbeat_interval_us);
            Writing::Idle { now_us, latest_us }
        };
        if self.replay.advance(state, self.applier.progress().last_command, writing) {
            self.queue_metadata();
        }
    }

    /// Gives the comparisons one input, and carries out their outputs.
    fn step_hashes(&mut self, input: impl FnOnce(&mut Hashes, &Facts<'_>)) {
        let facts = facts!(self);
        input(&mut self.hashes, &facts);
        while let Some(output) = self.hashes.next_output() {
            match output {
                Output::Send { to, message } => self.send(to, message),
                Output::Changed(change) => self.standing_changed(change),
                Output::Split { index, hashes } => {
                    self.effects.push(Effect::HashesDiffer { index, hashes });
                }
                Output::Lead => self.ask_for_leadership(),
            }
        }
    }

    fn standing_changed(&mut self, change: Change) {
        match change {
            Change::Quarantined(quarantine) => {
                self.request_repair();
                self.effects.push(Effect::Quarantined(quarantine));
                self.stop_serving();
            }
            Change::Diverged(divergence) => {
                self.report_divergence(divergence);
                self.stop_serving();
            }
            Change::Overruled if self.needs_snapshot() => {}
            Change::Overruled => {
                tracing::warn!(
                    group = self.group_name(),
                    "the operator has chosen the leader's state, which now replaces this member's"
                );
                self.request_repair();
                self.stop_serving();
            }
            Change::Confirmed(divergence) => {
                tracing::info!(group = self.group_name(), "this member's state counts again");
                if divergence.cause.is_replay() {
                    self.replay.forget();
                }
                self.queue_metadata();
            }
        }
    }

    fn report_divergence(&self, Divergence { index, cause }: Divergence) {
        tracing::error!(
            group = self.group_name(),
            index = index.0,
            ?cause,
            "this member has diverged, and serves nothing until a majority agrees on a state; if \
             all members run and none does, name the member whose state counts (in a server, start \
             it with --trust-state and this index; in the library, call `Handle::trust_state`)"
        );
    }

    /// The group's ID for a log line, unless it is the root group.
    pub(super) fn group_name(&self) -> Option<String> {
        self.is_hosted().then(|| GroupId(self.group).to_string())
    }

    /// Asks the leader to transfer leadership to this member. Nobody waits for the response.
    fn ask_for_leadership(&mut self) {
        let Some(leader) = self.leader() else { return };
        let request = AdminRequest::TransferLeadership(Some(self.id));
        self.send(leader, PeerMessage::AdminRequest { boot_id: self.boot_id, number: 0, request });
    }

    /// Asks for a snapshot. Without snapshots, the next start rebuilds the state from the log.
    fn request_repair(&mut self) {
        if self.applier.offers() != SnapshotSupport::None {
            self.want_snapshot(self.applier.applied());
        }
    }

    /// Ends transfers, rejects waiting reads and proposals, and records why. Proposals in flight
    /// become in doubt.
    fn stop_serving(&mut self) {
        self.withdraw_snapshots();
        let held = self.proposals.take_held();
        self.refuse_all(held, ProposeError::Quarantined, ForwardRefusal::NotLeader);
        self.proposals.unresolved.give_up();
        self.mark_in_doubt();
        self.refuse_reads();
        self.queue_metadata();
    }
}
