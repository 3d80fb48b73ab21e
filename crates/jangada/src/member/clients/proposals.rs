//! Submits, forwards and holds commands, so that each is committed at most once (member invariant
//! 3).
//!
//! A leader submits the commands of one step together, and a follower forwards them to its leader.
//! Commands are held while there is no leader, or no room in the leader's log. A command that was
//! sent is sent again only once it is certain to be lost (`unresolved.rs`). If its result does not
//! arrive in time, its client learns that it is in doubt.

use jangada_entry::{EntryBuilder, EntryType, ProposalId};
use jangada_net::ForwardRefusal;
use jangada_raft::{Input, LogId, LogIdRange, NodeId, RejectReason, RoleKind, SoftState, Term};

use super::forwarding::{Refusals, proposal_of};
use super::requests::{LeaderRequests, Pending, earliest};
use super::unresolved::Unresolved;
use crate::machine::StateMachine;
use crate::member::hosted::budgets::Resource;
use crate::member::hosted::split::is_group_change;
use crate::member::{Effect, Member, ProposeError};

/// A command on its way into the log.
#[derive(Debug)]
pub(in crate::member) struct Submission {
    pub(in crate::member) builder: EntryBuilder,
    /// The member that forwarded it; `None` for this member's own.
    pub(in crate::member) from: Option<NodeId>,
    /// Set if the command may enter the log only while this member leads in this term.
    pub(in crate::member) term: Option<Term>,
}

impl Submission {
    pub(in crate::member) fn own(builder: EntryBuilder) -> Submission {
        Submission { builder, from: None, term: None }
    }

    fn bytes(&self) -> u64 {
        self.builder.entry_bytes() as u64
    }
}

/// The commands that this member has accepted and not answered.
#[derive(Debug, Default)]
pub(in crate::member) struct Proposals {
    /// The commands to submit in this step.
    pub(in crate::member) submissions: Vec<Submission>,
    /// The held commands, and the deadlines of sent ones. There may be a million in flight, so
    /// those with one deadline share an item, which is their highest sequence number.
    pub(in crate::member) requests: LeaderRequests<Submission, u64>,
    /// The size of the held commands as entries.
    pub(in crate::member) held_bytes: u64,
    /// How many of the held commands other members have forwarded.
    held_forwarded: usize,
    /// The leader to which commands could not be forwarded, until the entries connection to it is
    /// open.
    pub(super) connection_awaited: Option<NodeId>,
    /// The highest sequence number of this member's commands in flight.
    pub(in crate::member) sequence_last: u64,
    /// Commands up to these sequence numbers are in doubt at these earlier deadlines, because their
    /// leader was lost.
    in_doubt: Pending<u64>,
    /// The same after a broken connection, if the leader of this term stays. Only a later term
    /// would show which commands are lost.
    pub(super) disconnected: Pending<(Term, u64)>,
    pub(in crate::member) unresolved: Unresolved,
}

impl Proposals {
    pub(in crate::member) fn connection_up(&mut self, peer: NodeId) {
        self.connection_awaited.take_if(|leader| *leader == peer);
    }

    /// Takes the highest sequence number that is now in doubt. All earlier ones are in doubt too.
    fn take_in_doubt(&mut self, soft_state: SoftState, now_us: u64) -> Option<u64> {
        let mut in_doubt = 0;
        self.disconnected.expire(now_us, |(term, sequence_max)| {
            if term == soft_state.term && soft_state.leader.is_some() {
                in_doubt = in_doubt.max(sequence_max);
            }
        });
        for groups in [&mut self.in_doubt, &mut self.requests.sent] {
            groups.expire(now_us, |sequence_max| in_doubt = in_doubt.max(sequence_max));
        }
        (in_doubt > 0).then_some(in_doubt)
    }

    pub(in crate::member) fn holds_any(&self) -> bool {
        !self.requests.waiting.is_empty()
    }

    fn release_if(&mut self, passes: impl FnOnce(&Submission) -> bool) -> Option<Submission> {
        self.requests.waiting.pop_if(passes).inspect(|submission| self.released(submission))
    }

    fn released(&mut self, submission: &Submission) {
        self.held_bytes -= submission.bytes();
        self.held_forwarded -= usize::from(submission.from.is_some());
    }

    pub(in crate::member) fn take_held(&mut self) -> Vec<Submission> {
        (self.held_bytes, self.held_forwarded) = (0, 0);
        self.requests.waiting.take_all().into_iter().map(|(submission, _)| submission).collect()
    }

    pub(in crate::member) fn free_spare_capacity(&mut self) {
        self.submissions.shrink_to_fit();
        self.requests.waiting.free_spare_capacity();
    }

    pub(in crate::member) fn next_us(&self) -> Option<u64> {
        earliest([self.requests.next_us(), self.in_doubt.next_us(), self.disconnected.next_us()])
    }
}

/// Limits the entries in a leader's memory that are not durable or not applied; further commands
/// wait. It is twice the default limit for uncommitted entries: a disk or state machine that lags
/// more will not catch up.
pub(in crate::member) const UNSETTLED_BYTES_MAX: u64 = 128 << 20;

/// Deadlines are rounded up to multiples of this, so that a few dozen cover all commands in flight.
pub(in crate::member) const DEADLINE_STEP_US: u64 = 250_000;

/// Whether a leader has made this entry for itself, as a no-op or for a timer. No client waits for
/// it, and it is never forwarded.
fn is_leaders_own(builder: &EntryBuilder) -> bool {
    let is_for_timer = builder.payload().is_empty()
        && builder.kind() == EntryType::Command
        && builder.proposal_id() == ProposalId::default();
    builder.kind() == EntryType::NoOp || is_for_timer
}

pub(in crate::member) fn entry_builder(
    group: u64,
    kind: EntryType,
    version: u16,
    proposal_id: ProposalId,
    payload: &[u8],
) -> EntryBuilder {
    let mut buffer = EntryBuilder::buffer(payload.len());
    buffer.extend_from_slice(payload);
    EntryBuilder::new(buffer, kind, version, group, proposal_id)
}

impl<M: StateMachine> Member<M> {
    /// Submits held commands again if there is now a leader, or room in this leader's log.
    fn submit_held(&mut self) {
        if self.raft.role() == RoleKind::Leader {
            return self.submit_what_fits();
        }
        let leads_no_more = self.proposals.held_forwarded > 0;
        if !self.proposals.holds_any() || !self.can_forward() && !leads_no_more {
            return;
        }
        // Forwarded commands are rejected, and this member's own are held again.
        let held = self.proposals.take_held();
        self.proposals.submissions.splice(0..0, held);
    }

    /// On a leader: selects the oldest commands that fit into the log. The rest is held, so that
    /// clients slow down to the pace of the disks instead of being rejected.
    fn submit_what_fits(&mut self) {
        let mut room = self.room_bytes();
        let arrived: u64 = self.proposals.submissions.iter().map(Submission::bytes).sum();
        if !self.proposals.holds_any() && arrived <= room {
            return;
        }
        let arrived = std::mem::take(&mut self.proposals.submissions);
        // The first command passes at any size if there is room at all.
        let mut fits = |submission: &Submission, is_first: bool| {
            let fits = submission.bytes() <= room || is_first && self.raft.uncommitted_bytes() == 0;
            let fits = fits && room > 0;
            room = room.saturating_sub(submission.bytes());
            fits
        };
        let mut submitted = Vec::new();
        while let Some(submission) =
            self.proposals.release_if(|oldest| fits(oldest, submitted.is_empty()))
        {
            submitted.push(submission);
        }
        let mut arrived = arrived.into_iter().peekable();
        while !self.proposals.holds_any()
            && let Some(submission) =
                arrived.next_if(|submission| fits(submission, submitted.is_empty()))
        {
            submitted.push(submission);
        }
        self.proposals.submissions = submitted;
        let mut refused = Vec::new();
        for submission in arrived {
            refused.extend(self.hold(submission));
        }
        self.refuse_all(refused, ProposeError::Busy, ForwardRefusal::Busy);
    }

    /// How many bytes a leader may accept into its log now. The limit on uncommitted entries is not
    /// enough, because other members may commit while the leader's own disk or state machine lags.
    fn room_bytes(&self) -> u64 {
        let (cached, unsettled_bytes_max) =
            (self.log.entry_cache.bytes(), self.unsettled_bytes_max());
        if cached > unsettled_bytes_max || self.applier.is_write_delayed() {
            return 0;
        }
        if self.time.is_awaited() || self.awaits_earlier_commands() {
            return 0;
        }
        if self.paused_for_catch_up_us().is_some() {
            return 0;
        }
        // While space is short, the state machine decides which commands may enter the log.
        if self.has_backlog() || self.applier.is_lent() && self.refuses_for_space() {
            return 0;
        }
        let uncommitted = self.raft.uncommitted_bytes();
        let room = self.options.limits.uncommitted_bytes_max.saturating_sub(uncommitted);
        match self.hosted {
            // Even an exhausted budget admits one command at a time.
            Some(_) => room.min((unsettled_bytes_max - cached).max(u64::from(cached == 0))),
            None => room,
        }
    }

    /// Whether waiting commands could move on now. The reason usually comes with an event, but
    /// applying at the end of a step is one too, and the member must then run again.
    pub(in crate::member) fn can_submit_held(&self) -> bool {
        if self.proposals.unresolved.has_lost() {
            return true;
        }
        if !self.leads() {
            return self.proposals.holds_any() && self.can_forward() && !self.is_repairing();
        }
        self.proposals.holds_any()
            && self.raft.transfer_target().is_none()
            && self.room_bytes() > 0
            && (!self.is_hosted() || self.oldest_held_fits())
    }

    /// Whether the room suffices for the oldest held command. A host must not spin until it does.
    fn oldest_held_fits(&self) -> bool {
        let oldest = self.proposals.requests.waiting.iter().next();
        self.raft.uncommitted_bytes() == 0
            || oldest.is_some_and(|oldest| oldest.bytes() <= self.room_bytes())
    }

    pub(in crate::member) fn tick_proposals(&mut self) {
        self.submit_lost();
        self.tick_timer_entries();
        self.prepare_time();
        self.submit_held();
        self.raise_version();
        self.submit();
        if let Some(no_op) = self.no_op_after_split() {
            self.proposals.submissions.push(no_op);
            self.submit();
        }
    }

    /// Passes all commands of this step to the consensus module as one proposal.
    fn submit(&mut self) {
        self.reject_if_unavailable();
        self.reject_out_of_term();
        if self.proposals.submissions.is_empty() {
            return;
        }
        if self.is_repairing() {
            return self.forward_hold_or_reject(RejectReason::NotLeader(None));
        }
        let entries = self.proposals.submissions.len() as u64;
        let bytes = self.proposals.submissions.iter().map(Submission::bytes).sum();
        self.slowness.count_requests(entries, bytes);
        self.input(Input::Propose { entries, bytes });
        self.log.incoming.clear();
        assert!(self.proposals.submissions.is_empty(), "every command was stamped or refused");
    }

    /// Rejects commands because of a quarantine or a full disk, before the consensus module sees
    /// them.
    fn reject_if_unavailable(&mut self) {
        let leads = self.raft.role() == RoleKind::Leader;
        let (reason, refusal) = if self.refuses_requests() {
            (ProposeError::Quarantined, ForwardRefusal::NotLeader)
        } else if leads && self.refuses_for_space() {
            (ProposeError::NoSpace, ForwardRefusal::NoSpace)
        } else {
            return;
        };
        let submissions = std::mem::take(&mut self.proposals.submissions);
        let passes = |submission: &Submission| {
            !self.refuses_requests() && self.applier.is_essential(&submission.builder)
        };
        let (passed, refused) = submissions.into_iter().partition(passes);
        self.proposals.submissions = passed;
        self.refuse_all::<Vec<_>>(refused, reason, refusal);
    }

    /// Rejects commands that are bound to a term in which this member does not lead.
    fn reject_out_of_term(&mut self) {
        let soft_state = self.raft.soft_state();
        let leads = |term: Term| soft_state.role == RoleKind::Leader && soft_state.term == term;
        let is_out_of_term =
            |submission: &mut Submission| submission.term.is_some_and(|term| !leads(term));
        let refused: Vec<_> = self.proposals.submissions.extract_if(.., is_out_of_term).collect();
        if refused.is_empty() {
            return;
        }

        // A member that has led in a term never does so again.
        let has_ended = |submission: &Submission| submission.term <= Some(soft_state.term);
        let (ended, future): (Vec<_>, Vec<_>) = refused.into_iter().partition(has_ended);
        self.refuse_all(ended, ProposeError::TermEnded, ForwardRefusal::NotLeader);
        self.refuse_all(future, ProposeError::NoLeader, ForwardRefusal::NotLeader);
    }

    /// Turns the submitted commands into entries, with the assigned log IDs and the times.
    pub(in crate::member) fn stamp(&mut self, range: &LogIdRange) {
        let time_ms = self.cluster_time();
        let (led_ms, goes_on) =
            (self.availability.lease_time_us / 1000, self.has_quick_elections());
        let lease_time_ms = self.log.lease_stamps.next(self.raft.term(), led_ms, goes_on);
        let mut submissions = std::mem::take(&mut self.proposals.submissions);
        let mut index = range.prev.index;
        for Submission { builder, .. } in submissions.drain(..) {
            index = index.next();
            self.note_in_flight(&builder);
            if builder.proposal_id().boot_id != self.boot_id {
                self.replication.piggyback.mark_awaited(index);
                if let (EntryType::Split, Some(hosted)) = (builder.kind(), &mut self.hosted) {
                    hosted.split_appended(index);
                }
            }
            let term = range.term_at(index).expect("a log ID for every command");
            let builder = builder.with_lease_time(lease_time_ms);
            self.log.incoming.push(builder.stamp(LogId { index, term }, time_ms));
        }
        assert!(index == range.last, "a command for every log ID");
        self.proposals.submissions = submissions;
    }

    /// Sets the deadline after which a command of this member's clients is in doubt.
    pub(super) fn note_in_flight(&mut self, builder: &EntryBuilder) {
        let proposal_id = builder.proposal_id();
        if proposal_id.boot_id != self.boot_id {
            return;
        }
        self.observations.submitted(proposal_id.sequence);
        self.proposals.sequence_last = self.proposals.sequence_last.max(proposal_id.sequence);
        let wait_us = self.now.monotonic_us + self.options.leader_wait_us;
        let at = wait_us.next_multiple_of(DEADLINE_STEP_US);
        let Proposals { requests, sequence_last, .. } = &mut self.proposals;
        match requests.sent.last_mut() {
            Some((sequence_max, last_at)) if last_at == at => *sequence_max = *sequence_last,
            _ => requests.sent.push(*sequence_last, at),
        }
    }

    /// Rejects commands: this member's own with `reason`, and forwarded ones with `refusal`.
    pub(in crate::member) fn refuse_all<S: IntoIterator<Item = Submission>>(
        &mut self,
        submissions: S,
        reason: ProposeError,
        refusal: ForwardRefusal,
    ) {
        let mut refused_to = Refusals::new();
        for Submission { builder, from, term } in submissions {
            let ProposalId { boot_id, sequence } = builder.proposal_id();
            match from {
                _ if is_group_change(builder.kind()) || is_leaders_own(&builder) => {}
                Some(peer) => refused_to.entry((peer, boot_id, term)).or_default().push(sequence),
                None => self.effects.push(Effect::Reject { sequence, reason }),
            }
        }
        self.send_refusals(refused_to, refusal);
    }

    /// Disposes of the commands that the consensus module has not accepted.
    pub(in crate::member) fn forward_hold_or_reject(&mut self, refused: RejectReason) {
        let mut submissions = std::mem::take(&mut self.proposals.submissions);
        let refused = match refused {
            RejectReason::NotLeader(_) if self.awaits_earlier_commands() => {
                RejectReason::NotLeader(None)
            }
            refused => refused,
        };
        let (reason, refusal) = match refused {
            RejectReason::Busy => (ProposeError::Busy, ForwardRefusal::Busy),
            RejectReason::NotLeader(_) | RejectReason::TransferInProgress => {
                (ProposeError::NoLeader, ForwardRefusal::NotLeader)
            }
        };
        let mut refused_to = Refusals::new();
        let mut forward = Vec::new();
        for Submission { builder, from, term } in submissions.drain(..) {
            // No client waits for a version entry.
            if builder.kind() == EntryType::Version {
                self.levels.refused();
                continue;
            }
            // No client waits for these either, and they are proposed again.
            let is_passed_on = from.is_none() && refused != RejectReason::Busy;
            if is_leaders_own(&builder) || is_group_change(builder.kind()) && !is_passed_on {
                continue;
            }
            let ProposalId { boot_id, sequence } = builder.proposal_id();
            if term.is_some() && from.is_none() {
                self.effects.push(Effect::Reject { sequence, reason });
                continue;
            }
            match (from, refused) {
                // Its member would wait for the next term, which a failed transfer never brings.
                (Some(_), RejectReason::TransferInProgress) if term.is_some() => {
                    let refused = self.hold(Submission { builder, from, term });
                    self.refuse_all(refused, ProposeError::Busy, ForwardRefusal::Busy);
                }
                // It was forwarded once already. After a second hop, it could enter two logs.
                (Some(peer), _) => {
                    refused_to.entry((peer, boot_id, term)).or_default().push(sequence)
                }
                (None, RejectReason::NotLeader(Some(_))) => {
                    self.note_in_flight(&builder);
                    forward.push(proposal_of(builder));
                }
                // There will be a leader again within an election timeout.
                (None, RejectReason::NotLeader(None) | RejectReason::TransferInProgress) => {
                    let refused = self.hold(Submission::own(builder));
                    self.refuse_all(refused, ProposeError::Busy, ForwardRefusal::Busy);
                }
                (None, RejectReason::Busy) => {
                    self.effects.push(Effect::Reject { sequence, reason })
                }
            }
        }
        self.proposals.submissions = submissions;
        if let RejectReason::NotLeader(Some(leader)) = refused {
            self.forward_and_track(leader, forward);
            self.mark_in_doubt_if_full();
        }
        self.send_refusals(refused_to, refusal);
    }

    /// Queues a command until it can be submitted. Returns the command if the queue is full.
    pub(super) fn hold(&mut self, submission: Submission) -> Option<Submission> {
        let bytes = submission.bytes();
        if self.proposals.held_bytes + bytes > self.options.held_bytes_max {
            return Some(submission);
        }
        if let Some(hosted) = &self.hosted
            && self.proposals.holds_any()
            && self.proposals.held_bytes + bytes > hosted.shares().allowance(Resource::Held)
        {
            return Some(submission);
        }
        self.proposals.held_bytes += bytes;
        self.proposals.held_forwarded += usize::from(submission.from.is_some());
        let deadline_us = self.now.monotonic_us + self.options.leader_wait_us;
        self.proposals.requests.waiting.push(submission, deadline_us);
        None
    }

    /// Shortens the wait for commands in flight, because their leader may be lost. The next leader
    /// may still commit them, so they get one election timeout before they are in doubt.
    pub(in crate::member) fn mark_in_doubt(&mut self) {
        let sequence_max = self.proposals.sequence_last;
        if sequence_max == 0
            || self.proposals.in_doubt.last_mut().is_some_and(|(max, _)| *max == sequence_max)
        {
            return;
        }
        let at = self.now.monotonic_us + self.options.election_timeout_us;
        self.proposals.in_doubt.push(sequence_max, at);
    }

    /// Reports overdue commands: sent ones as in doubt, and held ones as rejected.
    pub(in crate::member) fn expire_proposals(&mut self) {
        let now_us = self.now.monotonic_us;
        if let Some(sequence_max) = self.proposals.take_in_doubt(self.raft.soft_state(), now_us) {
            for sequence in self.proposals.unresolved.expire(sequence_max) {
                self.effects.push(Effect::Reject { sequence, reason: ProposeError::NoLeader });
            }
            self.effects.push(Effect::InDoubt { sequence_max });
        }
        if !self.proposals.holds_any() {
            return;
        }
        let expired = self.proposals.requests.waiting.take_expired(now_us);
        expired.iter().for_each(|submission| self.proposals.released(submission));
        let (reason, refusal) = match self.raft.role() {
            RoleKind::Leader => (ProposeError::Busy, ForwardRefusal::Busy),
            _ => (ProposeError::NoLeader, ForwardRefusal::NotLeader),
        };
        self.refuse_all(expired, reason, refusal);
    }
}
