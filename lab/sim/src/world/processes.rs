//! Starts and ends the processes of members, and handles what happened to their disks.

use jangada::driver::KnownKeys;
use jangada_raft::{LogId, NodeId};

use crate::application::Application;
use crate::choices::Choices;
use crate::disk::corruption::BitFlipTarget;
use crate::disk::ledger::Corruption;
use crate::faults::Fault;
use crate::invariants::Violation;
use crate::runtime::ExitReason;
use crate::world::jobs::FULL_RETRY_US;
use crate::world::liveness::LeftOut;
use crate::world::node::{MemberOrigin, Opened, Running};
use crate::world::observer::is_observed;
use crate::world::timeline::Who;
use crate::world::{Happened, ScheduledEvent, World};

/// How a process ends. A kill keeps the page cache, and a power failure may lose it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Death {
    Killed,
    PowerLost,
}

impl<A: Application> World<A> {
    /// Starts a member's process, or postpones that while its disk hangs or the operator keeps it
    /// down.
    pub(super) fn start(&mut self, member: NodeId) -> Result<(), Violation> {
        if self.calm.leaves_out(member) == Some(LeftOut::Down) {
            return Ok(());
        }
        let founders = self.founders();
        let seed = self.choices.bits();
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        if node.running.is_some() || node.gone || node.refused {
            return Ok(());
        }
        if let Some(until) = node.stalled_until(self.queue.now_us()) {
            self.count_stall(member);
            self.queue.push(until, ScheduledEvent::Start(member));
            return Ok(());
        }
        if self.queue.now_us() < node.stopped_until_us {
            self.queue.push(node.stopped_until_us, ScheduledEvent::Start(member));
            return Ok(());
        }
        if node.origin == MemberOrigin::Asks {
            self.ask_for_member_list(member);
            return Ok(());
        }
        if node.origin == MemberOrigin::Waits {
            self.wait_as_newcomer(member);
            return Ok(());
        }
        node.clocks.start(self.queue.now_us(), self.choices.below(1 << 40));
        self.draw_clock_at_start(member);
        self.plan_bit_flip(member);
        self.draw_program(member);
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        node.address = node.address_next().clone();
        node.next_address = None;
        node.placement = self.options.placement;
        let now_us = self.queue.now_us();
        let now = (node.clocks.now(now_us), now_us);
        let mut options = node.flags.unwrap_or(self.options.member);
        if self.options.priority_max > 0 {
            options.priority = self.choices.between(0, self.options.priority_max.into()) as u32;
        }
        let started = node.open(&self.application, &founders, options, now, seed);
        let opened = node.opened.take();
        if let Some(flipped) = node.flipped.take() {
            self.counts.count(Fault::BitFlipped);
            self.corrupted(member, flipped);
        }
        match started {
            Ok(running) => self.finish_start(member, running),
            Err(exit_reason) => {
                // The process may have crashed after it had made its member the only voter.
                if let Some(Opened { hard_state, log, decides }) = opened {
                    if self.ledger.is_marked(member) {
                        self.invariants.corrupted(member);
                    }
                    self.invariants.check_recovery(member, hard_state, &log)?;
                    self.invariants.begin_write(member, decides);
                }
                self.failed_to_start(member, exit_reason)
            }
        }
    }

    /// Checks the log that a new process has recovered, connects the process and schedules its
    /// first step.
    fn finish_start(&mut self, member: NodeId, mut running: Running<A>) -> Result<(), Violation> {
        if is_observed() {
            running.process.member_mut().keep_raft_inputs();
        }
        let (hard_state, log) = (running.hard_state, running.log.clone());
        let boot_id = running.boot_id;
        self.ledger.record_open(member, &running.report);
        self.note(format_args!("{member} starts as {boot_id}: {hard_state:?} {log:?}"));
        if self.ledger.is_marked(member) {
            self.invariants.corrupted(member);
        }
        let (term, last) = (hard_state.term, log.last);
        let what = format_args!("starts in term {term} with a log up to #{last}");
        self.record(Who::Member(member), what);
        self.invariants.check_recovery(member, hard_state, &log)?;
        if self.nodes[&member].forces_new_cluster {
            self.become_only_voter(member);
        }
        if let Some(decided) = &running.decided {
            self.invariants.begin_write(member, decided.clone());
            self.invariants.finish_write(member)?;
        }
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        let endpoint = running.endpoint.take().expect("a process starts one transport");
        let peers = running.process.member().peers();
        let keys = KnownKeys::shared_with(running.process.handle());
        node.running = Some(running);
        self.observe_clocks(member);
        let visits = self.start_joining(member);
        self.transports.start(self.now_us(), member, endpoint.with_visits(visits, keys));
        self.update_peers(member, &peers)?;
        if self.nodes[&member].is_known_to_clients() {
            self.happened.push_back(Happened::Started { member });
        }
        self.check_member(member)?;
        self.start_preparation(member);
        self.schedule_step(member, self.queue.now_us());
        Ok(())
    }

    /// Draws a bit flip. At most a minority may be affected, because a member may reject its log
    /// permanently.
    fn plan_bit_flip(&mut self, member: NodeId) {
        self.nodes.get_mut(&member).expect("there is such a member").aim = None;
        let may = !self.ledger.is_unread(member) && self.may_corrupt(member);
        if may && self.injector.should_inject(Fault::BitFlipped, &mut self.choices) {
            let aim = BitFlipTarget::draw(&mut self.choices);
            self.nodes.get_mut(&member).expect("there is such a member").aim = Some(aim);
        }
    }

    /// Handles a failed start. The process starts again after a crash, a disk error or a lack of
    /// space, but not after it rejected corrupted data.
    fn failed_to_start(
        &mut self,
        member: NodeId,
        exit_reason: ExitReason,
    ) -> Result<(), Violation> {
        let now_us = self.queue.now_us();
        self.trace.note(format_args!("{now_us} {member} cannot start: {exit_reason}"));
        self.record(Who::Member(member), format_args!("cannot start: {exit_reason}"));
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        // The start may already have been counted.
        node.forgotten = None;
        let broken = node.disk.is_dead() || node.disk.failure().is_some();
        self.count_disk_faults(member);
        match exit_reason {
            ExitReason::Removed(_) => return self.handle_removed_at_start(member),
            ExitReason::TooOld => {
                self.replace_old_program(member);
                return Ok(());
            }
            ExitReason::Copy(_) => return self.handle_clone_at_start(member),
            _ => {}
        }
        if !broken && !exit_reason.is_full() {
            self.ledger.check_start_failure(member, &exit_reason)?;
            let node = self.nodes.get_mut(&member).expect("there is such a member");
            node.refused = true;
            self.invariants.corrupted(member);
            let node = self.nodes.get_mut(&member).expect("there is such a member");
            node.disk.kill_process();
            return Ok(());
        }
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        if broken && self.choices.below(2) == 0 {
            self.record(Who::Member(member), format_args!("loses power"));
            self.lose_power(member);
        } else {
            node.disk.kill_process();
        }
        self.nodes.get_mut(&member).expect("there is such a member").boot += 1;
        self.count_disk_faults(member);
        self.queue.push(now_us + FULL_RETRY_US, ScheduledEvent::Start(member));
        Ok(())
    }

    /// Ends a process after an I/O error, which an injected fault or a corruption must explain.
    pub(super) fn handle_exit(
        &mut self,
        member: NodeId,
        exit_reason: ExitReason,
    ) -> Result<(), Violation> {
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        self.trace.note(format_args!("{} {member} fails: {exit_reason}", self.queue.now_us()));
        if !node.disk.is_dead() {
            let failure = node.disk.failure();
            self.count_disk_faults(member);
            if failure.is_none() {
                self.ledger.check_exit(member, &exit_reason)?;
            }
            if failure == Some(Fault::SyncFailed) {
                // The page cache may have lost unsynced data, too.
                self.end(member, Death::PowerLost);
                return Ok(());
            }
        }
        let death = if self.choices.below(2) == 0 { Death::Killed } else { Death::PowerLost };
        self.end(member, death);
        Ok(())
    }

    /// Ends a member's process, if it runs, and schedules its restart. A clone does not restart.
    pub(crate) fn end(&mut self, member: NodeId, death: Death) {
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        let Some(running) = node.running.take() else { return };
        self.note(format_args!("{member} ends: {death:?}"));
        self.record_end(member, death, &running);
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        // Disables the disk first, so that destructors of the process cannot change it.
        match death {
            Death::Killed => node.disk.kill_process(),
            Death::PowerLost => self.lose_power(member),
        }
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        node.boot += 1;
        node.step_at_us = None;
        node.work_at_us = None;
        node.is_stopping = false;
        node.ended_us = self.queue.now_us();
        node.write = None;
        node.sequence = running.sequence;
        let boot_id = running.boot_id;
        node.forgotten = None;
        drop(running);
        self.observe_clocks(member);
        self.ledger.cancel_machine_error(member);
        self.count_disk_faults(member);
        self.transports.end(self.now_us(), member, death == Death::Killed);
        if self.nodes[&member].is_clone() {
            return;
        }
        if self.nodes[&member].is_known_to_clients() {
            self.happened.push_back(Happened::Ended { member, boot_id });
        }
        let down_us = match self.choices.below(3) {
            0 => self.choices.between(1_000, 20_000),
            1 => self.choices.between(20_000, 500_000),
            _ => self.choices.between(500_000, 5_000_000),
        };
        self.queue.push(self.now_us() + down_us, ScheduledEvent::Start(member));
    }

    /// Kills a member's process, and keeps it down for `down_us` or until [`World::bring_up`].
    pub(crate) fn keep_down(&mut self, member: NodeId, down_us: u64) {
        let until_us = self.now_us() + down_us;
        self.nodes.get_mut(&member).expect("there is such a member").stopped_until_us = until_us;
        self.end(member, Death::Killed);
    }

    /// Starts a member that was kept down.
    pub(crate) fn bring_up(&mut self, member: NodeId) {
        self.nodes.get_mut(&member).expect("there is such a member").stopped_until_us = 0;
        self.queue.push(self.now_us(), ScheduledEvent::Start(member));
    }

    fn record_end(&mut self, member: NodeId, death: Death, running: &Running<A>) {
        self.timeline.ended(member);
        let what = match death {
            Death::Killed => "is killed",
            Death::PowerLost => "loses power",
        };
        let who = Who::Member(member);
        match running.process.next_write().filter(|_| running.is_logging) {
            Some(batch) => {
                let LogId { index, term } = batch.last;
                self.record(
                    who,
                    format_args!("{what} while writing up to #{index} of term {term}"),
                );
            }
            None => self.record(who, format_args!("{what}")),
        }
    }

    fn lose_power(&mut self, member: NodeId) {
        let may = self.may_corrupt(member);
        let World { nodes, injector, choices, .. } = self;
        let strikes = &mut |fault: Fault, choices: &mut Choices| {
            injector.should_inject(fault, choices) && (may || !fault.corrupts())
        };
        nodes[&member].disk.lose_power(choices, strikes);
        self.count_disk_faults(member);
    }

    /// Counts the faults that a disk has injected since the last call, and records its corruptions.
    pub(crate) fn count_disk_faults(&mut self, member: NodeId) {
        let disk = &self.nodes[&member].disk;
        let (struck, corrupted) = (disk.take_injected(), disk.take_corrupted());
        for fault in struck {
            self.counts.count(fault);
            if fault == Fault::WriteShort {
                // The member assumes that its disk is full until it checks again.
                let now_us = self.now_us();
                let node = self.nodes.get_mut(&member).expect("there is such a member");
                node.full_until_us = node.full_until_us.max(Some(now_us));
            }
        }
        for place in corrupted {
            self.corrupted(member, Corruption::at(place));
        }
    }

    /// Records a corruption of a member's disk.
    pub(crate) fn corrupted(&mut self, member: NodeId, corruption: Corruption) {
        self.note(format_args!("{member}'s disk is corrupt, {corruption}"));
        self.record(Who::Member(member), format_args!("has a corrupt disk: {corruption}"));
        self.ledger.record(member, corruption);
    }

    pub(super) fn kill_if_hung(&mut self, member: NodeId, boot: u64) {
        let node = &self.nodes[&member];
        if node.boot == boot && node.stalled_until(self.now_us()).is_some() {
            self.end(member, Death::Killed);
        }
    }
}
