//! Delivers events to members, steps them, and carries out their effects, as the runtimes do.

use std::hash::Hash;

use jangada::{Effect, Event, ProposeError, StateMachine};
use jangada_entry::ProposalId;
use jangada_net::PeerMessage;
use jangada_raft::NodeId;

use crate::application::{Application, take};
use crate::invariants::Violation;
use crate::world::gray_failures::check_snapshot_work;
use crate::world::jobs::WORK_US;
use crate::world::net::Repeat;
use crate::world::node::Job;
use crate::world::observer::is_observed;
use crate::world::panics::caught;
use crate::world::{Happened, ScheduledEvent, World, fingerprint};

/// The delay between an event and the step that handles it. Events that arrive within it share a
/// step.
const STEP_US: (u64, u64) = (1, 60);

/// How late a timer can fire.
const TIMER_LATE_US: (u64, u64) = (0, 1_000);

impl<A: Application> World<A> {
    /// Adds an event to a member's inbox and schedules a step. The event is lost if the member is
    /// down.
    pub(super) fn deliver(&mut self, member: NodeId, event: Event) {
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        let Some(running) = node.running.as_mut() else { return };
        let now_us = self.queue.now_us();
        self.trace.chain(
            |into| {
                (now_us, member).hash(into);
                fingerprint::event(&event, into);
            },
            format_args!("{now_us} {member} <- {event:?}"),
        );
        if let Event::Propose(builder) = &event {
            let describe = || self.application.describe(builder.payload());
            self.timeline.proposed(now_us, builder.proposal_id(), describe);
        }
        running.inbox.push(event);
        let after = self.choices.between(STEP_US.0, STEP_US.1);
        self.schedule_step(member, now_us + after);
    }

    /// Schedules a member's step for this time or earlier, but not during a pause.
    pub(super) fn schedule_step(&mut self, member: NodeId, at_us: u64) {
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        let at_us = at_us.max(node.paused_until_us).max(self.queue.now_us());
        if node.step_at_us.is_some_and(|known| known <= at_us) {
            return;
        }
        node.step_at_us = Some(at_us);
        let life = node.life;
        self.queue.push(at_us, ScheduledEvent::Step { member, life, at_us });
    }

    /// Steps a member, carries out its effects, checks the result and schedules its next step.
    pub(super) fn step(&mut self, member: NodeId, life: u64, at_us: u64) -> Result<(), Violation> {
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        if node.life != life || node.step_at_us != Some(at_us) {
            return Ok(());
        }
        node.step_at_us = None;
        if at_us < node.paused_until_us {
            let until = node.paused_until_us;
            self.schedule_step(member, until);
            return Ok(());
        }
        let now = node.clocks.now(self.queue.now_us());
        let Some(running) = node.running.as_mut() else { return Ok(()) };
        let mut effects = std::mem::take(&mut running.effects);
        self.bounds.record_inbox(&running.inbox);
        if is_observed() {
            running.member.keep_raft_inputs();
        }
        let stepped = caught(|| running.member.step(now, &mut running.inbox, &mut effects));
        self.observe_steps(member);
        if let Err(panic) = stepped {
            return self.handle_panic(member, panic);
        }
        self.check_configuration(member)?;
        self.check_applied(member)?;
        for effect in effects.drain(..) {
            // If an effect ends the member, its earlier effects are already carried out.
            if self.nodes[&member].running.is_none() {
                break;
            }
            self.check_snapshot_effect(member, &effect)?;
            self.effect(member, effect)?;
        }
        self.lend_machine(member);
        let Some(running) = self.nodes.get_mut(&member).and_then(|node| node.running.as_mut())
        else {
            return Ok(());
        };
        running.effects = effects;
        let next_us = running.member.next_step_us();
        let next_us = self.nodes[&member].clocks.when(next_us, self.queue.now_us());
        self.schedule_work(member, self.queue.now_us() + WORK_US);
        self.check_member(member)?;
        self.start_job(member);
        let late = self.choices.between(TIMER_LATE_US.0, TIMER_LATE_US.1);
        self.schedule_step(member, next_us + late);
        Ok(())
    }

    /// Checks the commands that the state machine has applied since the last call.
    pub(super) fn check_applied(&mut self, member: NodeId) -> Result<(), Violation> {
        let Some(running) = &self.nodes[&member].running else { return Ok(()) };
        let observed = take(&running.seen);
        if observed.fault_injected {
            self.mark_diverged(member);
        }
        let has_diverged = self.has_diverged(member);
        for command in observed.commands {
            self.invariants.check_applied(member, command, has_diverged)?;
            if command.log_id.index > self.applied_max {
                self.applied_max = command.log_id.index;
                self.new_commands.iter_mut().for_each(|commands| commands.push_back(command));
            }
        }
        Ok(())
    }

    /// Traces and carries out one effect.
    fn effect(
        &mut self,
        member: NodeId,
        effect: Effect<<A::StateMachine as StateMachine>::Reply>,
    ) -> Result<(), Violation> {
        self.trace_effect(member, &effect);
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        let running = node.running.as_mut().expect("a member that was just stepped runs");
        let boot_id = running.boot_id;
        match effect {
            Effect::Write(batch) => {
                self.operator.actions.snapshots += u64::from(batch.reset.is_some());
                running.jobs.push_back(Job::Write(batch));
            }
            Effect::Read(read) => running.jobs.push_back(Job::Read(read)),
            Effect::Purge(purge) => running.jobs.push_back(Job::Purge(purge)),
            Effect::Repair(mend) => running.jobs.push_back(Job::Mend(mend)),
            Effect::SnapshotWork(work) => {
                let quarantine = running.member.quarantine();
                running
                    .jobs
                    .push_back(Job::Snapshot(check_snapshot_work(member, quarantine, work)?));
            }
            Effect::SaveState(state) => running.jobs.push_back(Job::Save(state.write())),
            Effect::Send { to, message } => self.send_to_peer(member, to, message)?,
            Effect::Reply { sequence, reply } => {
                self.reply_to_proposal(member, ProposalId { boot_id, sequence }, reply)?;
            }
            Effect::Reject { sequence, reason } => {
                self.reject_proposal(member, ProposalId { boot_id, sequence }, reason)?;
            }
            Effect::InDoubt { sequence_max } => {
                self.happened.push_back(Happened::Doubtful { boot_id, sequence_max });
            }
            Effect::ReadReady(batch) => match &mut running.machine_worker {
                Some(worker) => worker.waiting.push(batch),
                None => self.serve_read(member, batch),
            },
            Effect::ReadExpired(batch) | Effect::ReadRejected(batch) => {
                self.happened.push_back(Happened::ReadExpired { member, batch });
            }
            Effect::Peers(peers) => self.update_peers(member, &peers)?,
            Effect::ChangeAnswered { outcome, .. } => self.change_answered(member, &outcome),
            Effect::TransferAnswered { outcome, .. } => self.transfer_answered(member, &outcome),
            Effect::Stop(ended) => self.handle_stop(member, ended)?,
            // The world reads the members' status directly.
            Effect::SoftStateChanged(_) => {}
            Effect::LeftLeadership => self.finish_shutdown(member),
            Effect::LeaderCalled(call) => {
                self.happened.push_back(Happened::LeaderCalled { boot_id, call });
            }
            Effect::LeaderResponded { request_id, outcome } => {
                self.happened.push_back(Happened::LeaderResponded { boot_id, request_id, outcome });
            }
            Effect::RaiseBootCount(boots) => self.raise_boot_count(member, boots),
            Effect::Recovery(report) => self.check_recovery_report(member, report)?,
            Effect::Abort { stalled_us } => self.check_abort(member, stalled_us)?,
            Effect::Quarantined(quarantine) => self.check_quarantine(member, quarantine)?,
            Effect::HashesDiffer { index, hashes } => self.check_hash_mismatch(index, &hashes)?,
            Effect::IncarnationMismatch { peer, met, shown } => {
                return Err(Violation {
                    invariant: "a peer keeps its incarnation",
                    seen: format!("{member} met {peer} as {met:x} and is shown {shown:x}"),
                });
            }
        }
        Ok(())
    }

    fn trace_effect(
        &mut self,
        member: NodeId,
        effect: &Effect<<A::StateMachine as StateMachine>::Reply>,
    ) {
        let now_us = self.queue.now_us();
        self.trace.chain(
            |into| {
                (now_us, member).hash(into);
                fingerprint::effect(effect, into);
            },
            format_args!("{now_us} {member} -> {effect:?}"),
        );
    }

    fn send_to_peer(
        &mut self,
        member: NodeId,
        to: NodeId,
        message: PeerMessage,
    ) -> Result<(), Violation> {
        self.observe_send(member, to, &message);
        match &message {
            PeerMessage::Raft(message) => self.invariants.check_message(member, to, message)?,
            PeerMessage::Snapshot(message) => self.handle_snapshot_message(member, to, message),
            _ => {}
        }
        if self.nodes[&member].running.is_none() {
            return Ok(());
        }
        let to = self.receiving_host(member, to, message.class());
        let way = (member, to, message.class());
        let repeat = repeat_of(&message);
        let message = self.reencode(member, to, message);
        self.with_network(|network, context| network.send(context, way, message, repeat));
        Ok(())
    }

    fn reply_to_proposal(
        &mut self,
        member: NodeId,
        proposal_id: ProposalId,
        reply: <A::StateMachine as StateMachine>::Reply,
    ) -> Result<(), Violation> {
        let now_us = self.queue.now_us();
        self.timeline.answered(now_us, member, proposal_id, format_args!("{reply:?}"));
        self.invariants.check_acknowledged(proposal_id)?;
        // The command took effect, but the reply of a diverged state machine does not count.
        let reason = ProposeError::InDoubt;
        self.happened.push_back(match self.has_diverged(member) {
            true => Happened::Refused { proposal_id, reason },
            false => Happened::Replied { proposal_id, reply },
        });
        Ok(())
    }

    fn reject_proposal(
        &mut self,
        member: NodeId,
        proposal_id: ProposalId,
        reason: ProposeError,
    ) -> Result<(), Violation> {
        let now_us = self.queue.now_us();
        self.timeline.answered(now_us, member, proposal_id, format_args!("refused: {reason}"));
        if !matches!(reason, ProposeError::InDoubt | ProposeError::Stopped) {
            self.invariants.check_rejected(proposal_id)?;
        }
        self.happened.push_back(Happened::Refused { proposal_id, reason });
        Ok(())
    }
}

/// Whether the network may duplicate a message (network rule 4). A duplicate of a forwarded
/// proposal or of a call would be a second request.
fn repeat_of(message: &PeerMessage) -> Repeat {
    match message {
        PeerMessage::Forward(_)
        | PeerMessage::ForwardRefused { .. }
        | PeerMessage::AdminRequest { .. }
        | PeerMessage::AdminResponse { .. }
        | PeerMessage::LeaderCall { .. }
        | PeerMessage::LeaderCallResponse { .. } => Repeat::Forbidden,
        PeerMessage::Raft(_)
        | PeerMessage::Append { .. }
        | PeerMessage::Snapshot(_)
        | PeerMessage::EntriesRequest { .. }
        | PeerMessage::EntriesResponse { .. }
        | PeerMessage::ReadIndexRequest { .. }
        | PeerMessage::ReadIndexResponse { .. }
        | PeerMessage::HashRequest { .. }
        | PeerMessage::HashResponse { .. }
        | PeerMessage::HashDiffers { .. } => Repeat::Allowed,
    }
}
