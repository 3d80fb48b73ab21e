//! Steps the event threads of a host, and carries out what they ask of their runtime.

use std::any::Any;
use std::cell::RefCell;
use std::rc::Rc;
use std::task::Waker;

use jangada::driver::{
    Effect, Job, LogRequest, Member, Peers, Place, RecoveryReport, SnapshotWork, StateJob,
};
use jangada::host::{Host, HostIo, MemberState, Readiness};
use jangada::replica::{Replica, SessionReply};
use jangada::{GroupId, NodeId};
use jangada_net::{PeerMessage, Route, SendError};
use jangada_shards::driver::{Directory, RangeReply};
use jangada_sim::panics;

use crate::machine::ObservedRange;
use crate::world::{Event, ProcessEvent, World};

/// The delay between a wake-up and the step that follows. Inputs that arrive within it share a
/// step.
const STEP_US: (u64, u64) = (1, 60);

/// How late a deadline may be noticed.
const DEADLINE_LATE_US: (u64, u64) = (0, 1_000);

/// The most steps of a thread in one period of 100 ms. A thread that is never idle takes about
/// 3,300, and one that catches up after a restart a few hundred.
const STEPS_MAX: u32 = 2_500;

/// One event thread of a process.
pub(crate) struct EventThread {
    /// Shared, so that the world can serve the host while it steps it.
    pub(crate) host: Rc<RefCell<Host>>,
    pub(crate) waker: Waker,
    /// Whether a step is scheduled.
    pub(crate) is_woken: bool,
    /// The earliest deadline that is scheduled. Those with another time are out of date.
    pub(crate) deadline_us: Option<u64>,
    /// The steps in the current period.
    pub(crate) steps: u32,
}

impl World {
    pub(crate) fn schedule_step(&mut self, host: NodeId, thread: usize) {
        let Some(process) = &mut self.servers[host].process else { return };
        if !std::mem::replace(&mut process.threads[thread].is_woken, true) {
            self.schedule_on(host, STEP_US, ProcessEvent::Step { thread });
        }
    }

    pub(crate) fn woken(&mut self, host: NodeId, thread: usize) {
        self.servers[host].running().threads[thread].is_woken = false;
        self.step(host, thread);
    }

    pub(crate) fn deadline(&mut self, host: NodeId, thread: usize, at_us: u64) {
        let scheduled = &mut self.servers[host].running().threads[thread].deadline_us;
        if scheduled.take_if(|scheduled| *scheduled == at_us).is_some() {
            self.step(host, thread);
        }
    }

    /// One iteration of an event thread's loop.
    fn step(&mut self, host: NodeId, thread: usize) {
        let now = self.clock_of(host);
        let state = &mut self.servers[host].running().threads[thread];
        let (part, waker) = (Rc::clone(&state.host), state.waker.clone());
        state.steps += 1;
        if state.steps > STEPS_MAX {
            let seen = format!("thread {thread} of host {host} takes {STEPS_MAX} steps in 100 ms");
            self.checker.fail(None, "no thread is in a busy loop", seen);
        }

        let mut part = part.borrow_mut();
        if part.poll(&waker) == Readiness::Ready || part.next_step_us() <= now.monotonic_us {
            part.step(now, &mut SimIo { world: self, host });
            let knows_members = || part.root_status().is_some_and(|it| it.knows_members());
            // A server only warns if it cannot save these.
            let _ = self.transports.at(self.queue.now_us(), host, |it| it.save(knows_members));
        }
        let (readiness, next_us) = (part.poll(&waker), part.next_step_us());
        if readiness == Readiness::Stopping || part.stop_reason().is_some() {
            if self.is_to_be_removed(host) {
                self.journal.note(host, format_args!("stops: {:?}", part.stop_reason()));
                return self.schedule_on(host, (0, 0), ProcessEvent::Retire);
            }
            let seen = format!("host {host} stops: {:?}", part.stop_reason());
            self.checker.fail(Some(GroupId::ROOT), "no host stops by itself", seen);
        }
        self.check_failed_members(host, &part);

        if readiness == Readiness::Ready || next_us <= now.monotonic_us {
            self.schedule_step(host, thread);
        } else {
            self.schedule_deadline(host, thread, next_us);
        }
    }

    /// Most steps postpone the deadline, so a scheduled one is only ever moved earlier.
    fn schedule_deadline(&mut self, host: NodeId, thread: usize, monotonic_us: u64) {
        let due_us = self.servers[host].clocks.when(monotonic_us, self.now_us());
        let late_us = if self.setup.has_jitter { DEADLINE_LATE_US } else { (0, 0) };
        let latest_us = due_us.saturating_add(late_us.1);
        let scheduled = self.servers[host].running().threads[thread].deadline_us;
        if scheduled.is_some_and(|at_us| at_us <= latest_us) {
            return;
        }
        let at_us = due_us.saturating_add(self.delay_us(late_us));
        self.servers[host].running().threads[thread].deadline_us = Some(at_us);
        let (boot, event) = (self.servers[host].boot, ProcessEvent::Deadline { thread, at_us });
        self.queue.push(at_us, Event::Process { host, boot, event });
    }

    /// A host catches the panics of its hosted members, so a broken assertion shows only as a
    /// member that has failed. That is a violation unless a fault explains it.
    fn check_failed_members(&mut self, host: NodeId, part: &Host) {
        let process = self.servers[host].running();
        if process.shared.counts().failed == 0 || process.was_full {
            return;
        }
        if self.servers[host].has_dead_disk() || self.has_flipped_bit(host) {
            return;
        }
        for (place, state) in part.members() {
            let MemberState::Failed(reason) = state else { continue };
            if self.checker.is_excused(place.group) {
                continue;
            }
            let panic = panics::take_last().map(|panic| format!(" (at {})", panic.location));
            let seen = format!("on host {host}: {reason}{}", panic.unwrap_or_default());
            self.checker.fail(Some(place.group), "no member fails without a cause", seen);
        }
    }
}

/// The world as the runtime of one host, for one step.
struct SimIo<'a> {
    world: &'a mut World,
    host: NodeId,
}

impl HostIo for SimIo<'_> {
    fn send(&mut self, to: NodeId, route: Route, message: &PeerMessage) -> Result<(), SendError> {
        self.world.send(self.host, to, route, message)
    }

    fn flush(&mut self) {}

    fn log(&mut self, request: LogRequest) {
        self.world.request_log(self.host, request);
    }

    fn run(&mut self, job: Job) {
        self.world.begin_job(self.host, job);
    }

    /// No fault of this world delays a write for as long as the members' patience lasts.
    fn abort(&mut self, stalled_us: u64) {
        let seen = format!("host {} has waited for its log for {stalled_us} us", self.host);
        self.world.checker.fail(None, "only a stalled disk ends a process", seen);
    }

    fn work(&mut self, work: SnapshotWork) {
        self.world.begin_snapshot_work(self.host, Box::new(work));
    }

    fn state_job(&mut self, job: StateJob) {
        self.world.begin_state_job(self.host, job);
    }

    fn peers(&mut self, peers: Peers) {
        self.world.update_peers(self.host, &peers);
    }

    fn raise_boot_count(&mut self, boots: u32) {
        let process = self.world.servers[self.host].running();
        process.boot_count = process.boot_count.max(boots);
        let now_us = self.world.now_us();
        self.world.transports.at(now_us, self.host, |endpoint| endpoint.raise_boot_count(boots));
    }

    fn incarnation_mismatch(&mut self, peer: NodeId, expected: u64, actual: u64) {
        let seen =
            format!("host {} has met {peer} as {expected:x}, and is shown {actual:x}", self.host);
        self.world.checker.fail(None, "a peer keeps its incarnation", seen);
    }

    fn recovery(&mut self, report: RecoveryReport) {
        let (world, host) = (&mut *self.world, self.host);
        let RecoveryReport::RolledBack { reporter } = report else { return };
        world.journal.count("rollbacks noticed");
        world.journal.note(host, format_args!("learns from {reporter} that its disk is old"));
        if world.checker.damaged != Some(host) {
            let seen = format!("host {reporter} makes host {host} recover");
            world.checker.fail(Some(GroupId::ROOT), "only a copy is taken for one", seen);
        }
    }

    fn inspect_member(&mut self, place: Place, member: &dyn Any) {
        let (raft, applied) = match member.downcast_ref::<Member<Replica<ObservedRange>>>() {
            Some(member) => {
                self.world.check_command_time(place.group, self.host, member);
                (member.raft(), member.applied_state())
            }
            None => {
                let root = member.downcast_ref::<Member<Replica<Directory>>>();
                let root = root.expect("a member is of the root group or of a range");
                self.world.check_command_time(place.group, self.host, root);
                (root.raft(), root.applied_state())
            }
        };
        self.world.check_version(place.group, applied.versions().commands);
        let World { checker, journal, .. } = &mut *self.world;
        if checker.inspect(place, raft, applied, journal) {
            self.world.passed_step(self.host);
        }
    }

    fn inspect_effect(&mut self, place: Place, effect: &dyn Any) {
        let journal = &mut self.world.journal;
        match effect.downcast_ref::<Effect<SessionReply<RangeReply<(usize, u64)>>>>() {
            Some(Effect::StateJob(StateJob::Save(_))) => journal.count("saves"),
            Some(Effect::Stop(reason)) => journal.note(place, format_args!("stops: {reason:?}")),
            _ => {}
        }
    }
}
