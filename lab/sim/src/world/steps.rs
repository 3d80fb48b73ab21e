//! Delivers events to members, and steps their hosts. The world provides the I/O and the clients,
//! and checks each effect.

use std::hash::Hash;

use jangada::ProposeError;
use jangada::driver::{Event, LogRequest, LogResponse, Response};
use jangada::host::HostEvent;
use jangada::raw::StateMachine;
use jangada_entry::ProposalId;
use jangada_net::PeerMessage;
use jangada_raft::NodeId;

use crate::application::{Application, take};
use crate::invariants::Violation;
use crate::runtime::process::{Output, Task};
use crate::world::gray_failures::{check_snapshot_work, is_unreadable};
use crate::world::jobs::WORK_US;
use crate::world::node::Running;
use crate::world::{Happened, ScheduledEvent, World, fingerprint};

type Reply<A> = <<A as Application>::StateMachine as StateMachine>::Reply;

/// The delay between an event and the step that handles it. Events that arrive within it share a
/// step.
const STEP_US: (u64, u64) = (1, 60);

/// How late a timer can fire.
const TIMER_LATE_US: (u64, u64) = (0, 1_000);

impl<A: Application> World<A> {
    /// Adds an event to a member's inbox and schedules a step. The event is lost if the member is
    /// down.
    pub(super) fn deliver(&mut self, member: NodeId, event: Event) {
        if self.nodes[&member].running.is_none() {
            return;
        }
        self.trace_event(member, &event);
        if let Event::Propose(builder) = &event {
            let describe = || self.application.describe(builder.payload());
            self.timeline.proposed(self.queue.now_us(), builder.proposal_id(), describe);
        }
        self.running(member).process.push(event);
        self.wake(member);
    }

    /// As [`World::deliver`], for a response of a running member's log.
    pub(super) fn deliver_response(&mut self, member: NodeId, response: LogResponse) {
        match &response {
            LogResponse::Event(_, event) => self.trace_event(member, event),
            other => self.note(format_args!("{member} <- {other:?}")),
        }
        self.running(member).process.inbox.push(HostEvent::Log(response));
        self.wake(member);
    }

    /// Schedules a step of a member's host, if that has events.
    pub(super) fn wake(&mut self, member: NodeId) {
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        if node.running.as_mut().is_some_and(|running| running.process.is_ready()) {
            let after = self.choices.between(STEP_US.0, STEP_US.1);
            self.schedule_step(member, self.queue.now_us() + after);
        }
    }

    /// The process of a member that is known to run.
    pub(super) fn running(&mut self, member: NodeId) -> &mut Running<A> {
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        node.running.as_mut().expect("the events of an ended process are dropped")
    }

    fn trace_event(&mut self, member: NodeId, event: &Event) {
        let now_us = self.queue.now_us();
        self.trace.chain(
            |into| {
                (now_us, member).hash(into);
                fingerprint::event(event, into);
            },
            format_args!("{now_us} {member} <- {event:?}"),
        );
    }

    /// Schedules a member's step for this time or earlier, but not during a pause.
    pub(super) fn schedule_step(&mut self, member: NodeId, at_us: u64) {
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        let at_us = at_us.max(node.paused_until_us).max(self.queue.now_us());
        if node.step_at_us.is_some_and(|known| known <= at_us) {
            return;
        }
        node.step_at_us = Some(at_us);
        let boot = node.boot;
        self.queue.push(at_us, ScheduledEvent::Step { member, boot, at_us });
    }

    /// Handles a scheduled step, unless it is stale or the process is paused.
    pub(super) fn step(&mut self, member: NodeId, boot: u64, at_us: u64) -> Result<(), Violation> {
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        if node.boot != boot || node.step_at_us != Some(at_us) {
            return Ok(());
        }
        node.step_at_us = None;
        if at_us < node.paused_until_us {
            let until = node.paused_until_us;
            self.schedule_step(member, until);
            return Ok(());
        }
        self.step_now(member)
    }

    /// Steps a host, carries out its outputs, checks the result and schedules its next step. An
    /// output that ends the process drops the later ones.
    pub(super) fn step_now(&mut self, member: NodeId) -> Result<(), Violation> {
        let now_us = self.queue.now_us();
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        let now = node.clocks.now(now_us);
        let Some(running) = node.running.as_mut() else { return Ok(()) };
        self.bounds.record_inbox(&running.process.inbox);
        let mut is_quarantined = running.process.member().quarantine().is_some();
        let check_open = |to, class| self.transports.check_open((member, to), class);
        let (mut outputs, panic) = running.process.step(now, &check_open, &mut |effect| {
            self.trace.chain(
                |into| {
                    (now_us, member).hash(into);
                    fingerprint::effect(effect, into);
                },
                format_args!("{now_us} {member} -> {effect:?}"),
            );
        });
        // The last output of a step may be a job, which then has the state machine.
        let job = outputs.pop_if(|output| matches!(output, Output::Job(_)));
        let has_new_job = job.is_some();
        let was_lent = running.process.job.is_some();
        if let Some(Output::Job(job)) = job {
            running.process.job = Some(job);
        }
        self.observe_steps(member);
        if let Some(panic) = panic.clone().filter(|panic| !is_unreadable(panic)) {
            panic.resume();
        }
        for output in outputs {
            if let Output::Task(task) = &output {
                self.check_task(member, task, was_lent)?;
            }
            self.carry_out(member, output, &mut is_quarantined)?;
            if self.nodes[&member].running.is_none() {
                return Ok(());
            }
        }
        if let Some(panic) = panic {
            return self.handle_unreadable(member, panic);
        }
        self.save_peers(member)?;
        if self.nodes[&member].running.is_none() {
            return Ok(());
        }
        self.tend_worker(member, has_new_job);
        let next_us = self.running(member).process.next_step_us();
        let next_us = self.nodes[&member].clocks.when(next_us, now_us);
        self.schedule_work(member, now_us + WORK_US);
        self.check_member(member)?;
        self.begin_log_turn(member);
        self.begin_task(member);
        let late = self.choices.between(TIMER_LATE_US.0, TIMER_LATE_US.1);
        self.schedule_step(member, next_us.max(now_us) + late);
        self.wake(member);
        Ok(())
    }

    /// `is_quarantined` says whether a quarantine began before this output. The member shows its
    /// state after all of them, and may have asked for a chunk just before it learned that it has
    /// diverged.
    pub(super) fn carry_out(
        &mut self,
        member: NodeId,
        output: Output<Reply<A>>,
        is_quarantined: &mut bool,
    ) -> Result<(), Violation> {
        match output {
            // The effects that follow are judged by this configuration and these commands.
            Output::Stepped(leads_with) => {
                if let Some((log_id, configuration)) = leads_with {
                    self.check_configuration(member, log_id, &configuration)?;
                }
                self.check_applied(member)?;
            }
            Output::Send(to, message) => self.send_to_peer(member, to, message)?,
            Output::Log(request) => {
                if let LogRequest::Write(batches) = &request {
                    let resets = batches.iter().filter(|(_, batch)| batch.reset.is_some());
                    self.operator.actions.snapshots += resets.count() as u64;
                }
                self.running(member).process.log.requests.push_back(request);
            }
            Output::Job(_) => unreachable!("only the last output of a step is a job"),
            Output::Task(Task::Snapshot(work)) => {
                let process = &mut self.running(member).process;
                let quarantine = process.member().quarantine().filter(|_| *is_quarantined);
                let work = check_snapshot_work(member, quarantine, work)?;
                process.tasks.push_back(Task::Snapshot(work));
            }
            Output::Task(task) => self.running(member).process.tasks.push_back(task),
            Output::Peers(peers) => self.update_peers(member, &peers)?,
            Output::RaiseBootCount(boots) => self.raise_boot_count(member, boots),
            Output::Abort { stalled_us } => self.check_abort(member, stalled_us)?,
            Output::IncarnationMismatch { peer, expected, actual } => {
                return Err(Violation {
                    invariant: "a peer keeps its incarnation",
                    seen: format!("{member} met {peer} as {expected:x} and is shown {actual:x}"),
                });
            }
            Output::Recovery(report) => self.check_recovery_report(member, report)?,
            Output::Quarantined(quarantine) => {
                *is_quarantined = true;
                self.check_quarantine(member, quarantine)?;
            }
            Output::HashesDiffer(index, hashes) => self.check_hash_mismatch(index, &hashes)?,
            Output::Response(response) => self.respond(member, response)?,
        }
        Ok(())
    }

    fn respond(&mut self, member: NodeId, response: Response<Reply<A>>) -> Result<(), Violation> {
        let boot_id = self.running(member).boot_id;
        match response {
            Response::Proposal { sequence, outcome } => {
                let proposal_id = ProposalId { boot_id, sequence };
                match outcome {
                    Ok(reply) => self.reply_to_proposal(member, proposal_id, reply)?,
                    Err(reason) => self.reject_proposal(member, proposal_id, reason)?,
                }
            }
            Response::InDoubt { sequence_max } => {
                self.happened.push_back(Happened::Doubtful { boot_id, sequence_max });
            }
            Response::Read { batch, outcome } => match &mut self.running(member).process {
                process if process.has_worker && outcome.is_ok() => process.query(Some(batch)),
                _ => self.serve_read(member, batch, outcome),
            },
            Response::Change { outcome, .. } => self.change_answered(member, &outcome),
            Response::Transfer { outcome, .. } => self.transfer_answered(member, &outcome),
            Response::LeaderCalled(call) => {
                self.happened.push_back(Happened::LeaderCalled { boot_id, call });
            }
            Response::LeaderResponded { request_id, outcome } => {
                self.happened.push_back(Happened::LeaderResponded { boot_id, request_id, outcome });
            }
            Response::LeftLeadership => self.finish_shutdown(member),
            Response::Stopped(reason) => self.handle_stop(member, reason)?,
        }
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
        match self.nodes[&member].running {
            Some(_) => self.send(member, to, &message),
            None => Ok(()),
        }
    }

    fn reply_to_proposal(
        &mut self,
        member: NodeId,
        proposal_id: ProposalId,
        reply: Reply<A>,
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
