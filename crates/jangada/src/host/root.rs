//! Runs the member of the root group.
//!
//! Many applications have no other group, so the host must not slow this member down. The host adds
//! no wake-up and no flush to its steps, and polls its handles directly. Its effects do not wait
//! for the end of the iteration: its write goes to the log before it applies entries, together with
//! the writes of the hosted members.
//!
//! The root member also makes the decisions that concern the whole host: which hosts exist, whose
//! messages are accepted, and whether the disk is an older image.

use std::any::Any;
use std::collections::BTreeMap;
use std::task::Waker;

use jangada_net::{PeerMessage, Route};
use jangada_raft::{Index, NodeId, SoftState};

use super::contract::HostIo;
use super::erased::{AnyMember, RootMember};
use super::members::Members;
use super::output::not_sent;
use super::peers::{HostChange, LinkChange};
use crate::driver::Io;
use crate::driver::job::Job;
use crate::driver::serving::ServingIo;
use crate::handle::Inbox;
use crate::log::requests::LogRequest;
use crate::machine::saved::jobs::StateJob;
use crate::member::log::metadata::Quarantine;
use crate::member::{
    Event, LogBatch, LogPurge, LogRead, Now, Peers, Place, RecoveryReport, RepairCommand,
    SnapshotWork, StopReason,
};

/// The root member, and when it must be stepped.
pub(super) struct Root {
    pub(super) place: Place,
    stage: Stage,
    has_events: bool,
    /// The member's next deadline, in monotonic microseconds.
    next_us: u64,
    stop_reason: Option<StopReason>,
    pub(super) is_inspected: bool,
}

/// The stage that the root member has reached.
enum Stage {
    Running(Box<dyn RootMember>),
    /// The member serves nobody, but still writes its log and its state.
    Closing(Box<dyn RootMember>),
    Closed,
}

impl Root {
    pub(super) fn new(place: Place, member: Box<dyn RootMember>) -> Root {
        let stage = Stage::Running(member);
        Root { place, stage, has_events: false, next_us: 0, stop_reason: None, is_inspected: false }
    }

    pub(super) fn member(&self) -> Option<&dyn AnyMember> {
        match &self.stage {
            Stage::Running(member) => Some(&**member),
            Stage::Closing(_) | Stage::Closed => None,
        }
    }

    pub(super) fn driver_as_any(&mut self) -> Option<&mut dyn Any> {
        let Stage::Running(member) = &mut self.stage else { return None };
        Some(member.driver_as_any())
    }

    /// Collects the requests of the member's handles. Returns `Inbox::Stopping` if the member has
    /// stopped by itself.
    pub(super) fn collect(&mut self, waker: &Waker) -> Inbox {
        let (Stage::Running(member) | Stage::Closing(member)) = &mut self.stage else {
            return Inbox::Empty;
        };
        if self.stop_reason.is_some() {
            return Inbox::Stopping;
        }
        let found = member.collect(waker);
        self.has_events |= found == Inbox::Filled;
        found
    }

    pub(super) fn push(&mut self, event: Event) {
        if let Stage::Running(member) | Stage::Closing(member) = &mut self.stage {
            member.push(event);
            self.has_events = true;
        }
    }

    /// Steps the member if it has events or is due. Returns whether a client received a response.
    pub(super) fn step(
        &mut self,
        now: Now,
        io: &mut dyn HostIo,
        members: Option<&mut Members>,
    ) -> bool {
        let (Stage::Running(member) | Stage::Closing(member)) = &mut self.stage else {
            return false;
        };
        if self.stop_reason.is_some() || !self.has_events && now.monotonic_us < self.next_us {
            return false;
        }
        let place = self.place;
        let is_inspected = self.is_inspected;
        let mut io = RootIo { place, io, members, failures: Vec::new(), is_inspected };
        let stepped = member.step(now, &mut io);
        self.next_us = stepped.next_us;
        self.stop_reason = stepped.stop_reason;
        self.has_events = !io.failures.is_empty();
        io.failures.into_iter().for_each(|event| member.push(event));
        if let Some(members) = io.members {
            member.list_trusted(&mut members.trusted);
        }
        self.drop_if_closed();
        stepped.has_answered
    }

    pub(super) fn next_step_us(&self) -> u64 {
        match self.stage {
            Stage::Closed => u64::MAX,
            _ if self.has_events => 0,
            _ => self.next_us,
        }
    }

    pub(super) fn stop_reason(&self) -> Option<StopReason> {
        self.stop_reason
    }

    pub(super) fn close(&mut self, now: Now) {
        self.stage = match std::mem::replace(&mut self.stage, Stage::Closed) {
            Stage::Running(mut member) => {
                member.close(now);
                Stage::Closing(member)
            }
            closing => closing,
        };
        self.has_events = true;
        self.drop_if_closed();
    }

    fn drop_if_closed(&mut self) {
        if matches!(&self.stage, Stage::Closing(member) if member.is_closed()) {
            self.stage = Stage::Closed;
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(self.stage, Stage::Closed)
    }
}

/// Carries out the effects of one step of the root member.
pub(super) struct RootIo<'a> {
    place: Place,
    io: &'a mut dyn HostIo,
    members: Option<&'a mut Members>,
    /// The events that report failed sends, which the member receives in its next step.
    failures: Vec<Event>,
    is_inspected: bool,
}

impl Io for RootIo<'_> {
    fn write(&mut self, batch: LogBatch) {
        if let Some(members) = &mut self.members {
            members.out.join_root_write(self.place, batch);
            return members.out.emit(self.io);
        }
        // Messages go first, so that the followers' disks write in parallel.
        self.io.flush();
        self.io.log(LogRequest::Write(vec![(self.place, batch)]));
    }

    fn read(&mut self, read: LogRead) {
        self.io.log(LogRequest::Read(self.place, read));
    }

    fn purge(&mut self, purge: LogPurge) {
        self.io.log(LogRequest::Purge(self.place, purge));
    }

    fn repair(&mut self, command: RepairCommand) {
        self.io.log(LogRequest::Repair(self.place, command));
    }

    fn work(&mut self, work: SnapshotWork) {
        self.io.work(work);
    }

    fn state_job(&mut self, job: StateJob) {
        self.io.state_job(job);
    }

    fn send(&mut self, to: NodeId, message: PeerMessage) {
        if let Err(error) = self.io.send(to, Route::root(self.place.group.0), &message) {
            self.failures.extend(not_sent(to, message, &error));
        }
    }

    fn flush(&mut self) {
        if let Some(members) = &mut self.members {
            members.out.emit(self.io);
        }
        self.io.flush();
    }

    fn peers(&mut self, peers: Peers) {
        if let Some(members) = &mut self.members {
            members.follow_hosts(&peers);
        }
        self.io.peers(peers);
    }

    fn raise_boot_count(&mut self, boots: u32) {
        self.io.raise_boot_count(boots);
    }

    fn abort(&mut self, stalled_us: u64) {
        self.io.abort(stalled_us);
    }

    fn incarnation_mismatch(&mut self, peer: NodeId, expected: u64, actual: u64) {
        self.io.incarnation_mismatch(peer, expected, actual);
    }

    fn changed(&mut self, soft_state: SoftState) {
        self.io.changed(soft_state);
    }

    fn suspicion(&mut self, peer: NodeId, is_silent: bool) {
        if let Some(members) = &mut self.members {
            let change = if is_silent { LinkChange::Silent } else { LinkChange::Heard };
            members.announce(HostChange::Peer(peer, change));
        }
    }

    fn recovery(&mut self, report: RecoveryReport) {
        // After the root member's next write, the peers accept this host again. By then the log
        // must record that no hosted member may vote. So the host requests that mark here, ahead of
        // the write.
        if let (RecoveryReport::RolledBack { reporter }, Some(members)) =
            (report, &mut self.members)
        {
            members.announce(HostChange::RolledBack { reporter });
            members.out.emit(self.io);
        }
        self.io.recovery(report);
    }

    fn quarantined(&mut self, quarantine: Quarantine) {
        self.io.quarantined(quarantine);
    }

    fn hashes_differ(&mut self, index: Index, hashes: BTreeMap<NodeId, u64>) {
        self.io.hashes_differ(index, hashes);
    }
}

impl ServingIo for RootIo<'_> {
    fn run(&mut self, job: Job) {
        self.io.run(job);
    }

    fn inspect_member(&mut self, member: &dyn Any) {
        if self.is_inspected {
            self.io.inspect_member(self.place, member);
        }
    }

    fn inspect_effect(&mut self, effect: &dyn Any) {
        if self.is_inspected {
            self.io.inspect_effect(self.place, effect);
        }
    }

    fn intercept_response(&mut self, response: &mut dyn Any) {
        if self.is_inspected {
            self.io.intercept_response(response);
        }
    }
}
