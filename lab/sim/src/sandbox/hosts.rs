//! Starts, steps and ends the members' processes, and runs the jobs of their logs.

use std::collections::{BTreeMap, BTreeSet};

use jangada::driver::{Driver, Io, Process, Response};
use jangada::driver::{
    Effect, LogBatch, LogPurge, LogRead, Now, Peers, RecoveryReport, RepairCommand, SnapshotWork,
    StateJob,
};
use jangada::raw::Quarantine;
use jangada::{ReadError, StopReason};
use jangada_net::PeerMessage;
use jangada_raft::{
    Configuration, HardState, Index, LogId, Message, NodeId, Raft, Timer, WriteNumber,
};
use jangada_wal::{Batch, LastApplied, OpenError};

use super::Sandbox;
use super::machine::{Machine, Store};
use crate::application::Witness;
use crate::disk::corruption::zero_batches;
use crate::exit_reason::ExitReason;
use crate::specification::Fact;
use crate::specification::names::Splice;
use crate::world::Death;
use crate::world::net::Ending;
use crate::world::node::{Job, LogOutcome, MemberOrigin, Running, SimNode};
use crate::world::observer::Observation;
use crate::world::panics::caught;

/// The duration of a sync, which is shorter than the delay of a message.
const SYNC_US: u64 = 5_000;

/// The duration of a sync on a slow disk: several round trips, but less than an election timeout.
const SLOW_SYNC_US: u64 = 100_000;

/// The duration of a read from the log.
const READ_US: u64 = 100;

/// The member draws the timeout of a fast election for a local network. It must be wider than a
/// round trip here as well, or most votes would split.
const FAST_ELECTION_STRETCH: u64 = 10;

/// A member's host, and what the sandbox tracks about its process.
pub(super) struct Host {
    pub(super) node: SimNode<Store>,
    store: Store,
    /// The module at its last change. After its process, its commits and its leadership still bind
    /// the others.
    pub(super) last: Option<Raft>,
    pub(super) is_paused: bool,
    pub(super) is_slow: bool,
    pub(super) peers: Peers,
    /// The peers that have dialled this process. It dials them too, even without a configuration.
    pub(super) callers: BTreeSet<NodeId>,
    /// The messages that wait for a write, for the specification.
    pub(super) held: Vec<(WriteNumber, NodeId, Message)>,
    /// When the first job of the log is done.
    job_us: Option<u64>,
    /// The deadline of the fast election, once it is stretched.
    fast_election_us: Option<u64>,
    /// The election deadline that was reported last.
    election_us: Option<u64>,
}

impl Host {
    pub(super) fn new(id: NodeId, origin: MemberOrigin) -> Host {
        Host {
            node: new_node(id, origin),
            store: Store::default(),
            last: None,
            is_paused: false,
            is_slow: false,
            peers: Peers::default(),
            callers: BTreeSet::new(),
            held: Vec::new(),
            job_us: None,
            fast_election_us: None,
            election_us: None,
        }
    }

    /// When the process has work next. That may be in the past.
    pub(super) fn next_us(&self) -> Option<u64> {
        let running = self.node.running.as_ref().filter(|_| !self.is_paused)?;
        let events_us = (!running.driver.events().is_empty()).then_some(0);
        [events_us, self.job_us, self.node.step_at_us].into_iter().flatten().min()
    }

    /// Completes the first job of the log.
    fn finish_job(&mut self) -> Result<(), ExitReason> {
        self.job_us = None;
        let outcome = self.node.do_job()?;
        let running = self.node.running.as_mut().expect("the process runs");
        if let LogOutcome::Done(event) = outcome {
            running.driver.push(event);
        }
        while self.node.running.as_mut().is_some_and(Running::wants_preparation) {
            self.node.prepare()?;
        }
        Ok(())
    }

    /// Zeroes the log's entries, but keeps its term and vote.
    fn corrupt_log(&self) -> Result<(), ExitReason> {
        let nothing =
            LastApplied { applied: LogId::default(), configuration: Configuration::default() };
        // A host that has never started gets a log here, which needs a record.
        self.node.open_record(&self.node.disk.handle())?;
        let (mut wal, log) = match self.node.open_log(&self.node.disk.handle(), &nothing, &[], 0) {
            // The only voter has lost its log before.
            Err(ExitReason::Open(OpenError::Alone { .. })) => return Ok(()),
            opened => opened?,
        };
        // Without a later batch, the loss would look like a write that was never acknowledged
        // (`docs/internals/log-format.md`, "What is not protected").
        let (hard_state, after) = (log.hard_state, log.range.last);
        wal.append(&Batch { hard_state, metadata: None, after, entries: &[] })?;
        self.node.disk.kill_process();
        Ok(zero_batches(&self.node.disk)?)
    }
}

fn new_node(id: NodeId, origin: MemberOrigin) -> SimNode<Store> {
    let mut node = SimNode::new(id, origin);
    node.program.level = 0; // sandbox rule 4
    node
}

impl Sandbox {
    fn now(&self) -> Now {
        Now { monotonic_us: self.now_us(), wall_ms: self.now_us() / 1_000 }
    }

    pub(super) fn start(&mut self, id: NodeId) {
        let (now, seed) = ((self.now(), self.now_us()), self.choices.bits());
        let host = self.hosts.get_mut(&id).expect("the member exists");
        let mut running = match host.node.open(&host.store, &self.founders, self.options, now, seed)
        {
            Ok(running) => running,
            Err(reason) => {
                host.node.disk.kill_process();
                return self.note(id, format!("{id} cannot start: {reason}."));
            }
        };
        running.driver.member_mut().keep_raft_inputs();
        let (raft, peers) = (running.driver.member().raft(), running.driver.member().peers());
        let HardState { term, vote } = running.hard_state;
        let (log, commit) = (Splice::from(&running.log), raft.commit_index());
        let fact = match raft.recovering() {
            None => Fact::Restarts { term, vote, log, commit },
            Some(_) => Fact::RestartsWithLoss { term, vote, log, commit },
        };
        let loss = running.report.lost.map(|_| running.report.to_string());
        host.last = Some(raft.clone());
        host.node.running = Some(running);
        if let Some(loss) = loss {
            self.note(id, format!("{id} opens its log, and finds {loss}."));
        }
        self.check(id, &[fact]);
        self.update_peers(id, peers);
        self.with_network(|network, context| network.started(context, id));
        self.repair(|_| {});
        self.step(id);
    }

    pub(super) fn end(&mut self, id: NodeId, death: Death) {
        let host = self.host(id);
        if host.node.running.is_none() {
            return;
        }
        let ending = match death {
            Death::Killed => {
                // The kernel completes a sync that has begun.
                let finished = host.job_us.map_or(Ok(()), |_| host.finish_job());
                host.node.disk.kill_process();
                if let Err(reason) = finished {
                    self.report_log_failure(id, &reason);
                }
                Ending::Refused
            }
            Death::PowerLost => {
                // The worst case: no byte survives that was not synced.
                host.node.disk = host.node.disk.durable_copy();
                Ending::Silent
            }
        };
        let host = self.host(id);
        host.node.running = None;
        host.node.boot += 1;
        host.is_paused = false;
        host.callers.clear();
        host.held.clear();
        (host.job_us, host.fast_election_us, host.election_us) = (None, None, None);
        self.with_network(|network, context| network.ended(context, id, ending));
        self.observe_disk(id);
    }

    /// Corrupts the log of a member that is down. The log's recovery decides what remains.
    pub(super) fn lose_log(&mut self, id: NodeId) {
        let host = self.host(id);
        host.store = Store::default();
        if let Err(reason) = host.corrupt_log() {
            self.report_log_failure(id, &reason);
        }
        self.observe_disk(id);
    }

    /// Reports what a restart would find, by starting a member on a copy of the disk.
    fn observe_disk(&mut self, id: NodeId) {
        let host = &self.hosts[&id];
        let mut copy = new_node(id, host.node.origin);
        copy.disk = host.node.disk.durable_copy();
        let now = (self.now(), self.now_us());
        if let Ok(running) = copy.open(&host.store, &self.founders, self.options, now, 0) {
            self.observe(Observation::Stored(Box::new(running.driver.member().raft().clone())));
        }
    }

    /// No action makes a disk fail, so an error of the log is a bug.
    fn report_log_failure(&mut self, id: NodeId, reason: &ExitReason) {
        self.observe(Observation::Violation(format!("The log of {id} fails: {reason}.")));
    }

    /// Does what is due on a host.
    pub(super) fn work(&mut self, id: NodeId) {
        let now_us = self.now_us();
        let host = self.host(id);
        if host.next_us().is_none_or(|at_us| now_us < at_us) {
            return;
        }
        if host.job_us.is_some_and(|at_us| at_us <= now_us)
            && let Err(reason) = host.finish_job()
        {
            self.report_log_failure(id, &reason);
            return self.exit(id);
        }
        self.step(id);
    }

    pub(super) fn time_out(&mut self, id: NodeId) {
        let now_us = self.now_us();
        let running = self.host(id).node.running.as_mut().expect("a responsive member runs");
        let member = running.driver.member_mut();
        // The minimum timeout always passes first.
        if let Some(deadline_us) = member.timer_deadline_mut(Timer::MinElectionTimeout) {
            *deadline_us = now_us.min(*deadline_us);
        }
        *member.timer_deadline_mut(Timer::Election) = Some(now_us);
        self.step(id);
    }

    pub(super) fn step(&mut self, id: NodeId) {
        let now = self.now();
        let mut process = SandboxProcess { sandbox: self, id };
        if let Err(panic) = caught(|| Driver::step(&mut process, now)) {
            // A panic of the consensus module is reported with its input.
            if self.check_new_steps(id) {
                let text = format!("{id} stops at an assertion: {}.", panic.message);
                self.observe(Observation::Violation(text));
            }
            return self.exit(id);
        }
        self.schedule(id);
    }

    /// Checks the steps of a member's consensus module since the last call. Returns false if the
    /// module panics.
    fn check_new_steps(&mut self, id: NodeId) -> bool {
        let running = self.host(id).node.running.as_mut();
        let inputs = running.map(|running| running.driver.member_mut().take_raft_inputs());
        self.check_steps(id, inputs.unwrap_or_default())
    }

    /// Plans the next job and the next step of a running member.
    pub(super) fn schedule(&mut self, id: NodeId) {
        let (now_us, is_manual) = (self.now_us(), self.has_manual_timers);
        let host = self.host(id);
        let Some(running) = &mut host.node.running else { return };
        if let (None, Some(job)) = (host.job_us, running.jobs.front()) {
            let sync_us = if host.is_slow { SLOW_SYNC_US } else { SYNC_US };
            host.job_us =
                Some(now_us + if matches!(job, Job::Read(_)) { READ_US } else { sync_us });
        }
        let member = running.driver.member_mut();
        if is_manual {
            *member.timer_deadline_mut(Timer::Election) = None;
            *member.timer_deadline_mut(Timer::FastElectionTimeout) = None;
        }
        let fast_us = member.timer_deadline_mut(Timer::FastElectionTimeout);
        if *fast_us != host.fast_election_us {
            *fast_us = fast_us.map(|at_us| now_us + (at_us - now_us) * FAST_ELECTION_STRETCH);
            host.fast_election_us = *fast_us;
        }
        // Time must pass between two steps, or a member that is always due would stop the clock.
        host.node.step_at_us = Some(member.next_step_us().max(now_us + 1));
        let deadlines = [host.fast_election_us, *member.timer_deadline_mut(Timer::Election)];
        let election_us = deadlines.into_iter().flatten().min();
        if std::mem::replace(&mut host.election_us, election_us) != election_us
            && let Some(due_us) = election_us
        {
            self.observe(Observation::ElectionTimer { member: id, due_us });
        }
    }

    /// A process ends by itself.
    fn exit(&mut self, id: NodeId) {
        self.end(id, Death::Killed);
        self.observe_conditions();
    }

    fn respond(&mut self, member: NodeId, what: &str) {
        self.observe(Observation::Response { member, text: format!("{member} {what}.") });
    }

    fn report_failed_request(&mut self, id: NodeId, reason: &dyn std::fmt::Display) {
        self.note(id, format!("A request to {id} fails: {reason}."));
        // An observer takes a note for the description of the next conditions.
        self.observe_conditions();
    }
}

/// The sandbox as one member's process, for one step.
struct SandboxProcess<'a> {
    sandbox: &'a mut Sandbox,
    id: NodeId,
}

impl SandboxProcess<'_> {
    fn queue(&mut self, job: Job) {
        let running = self.sandbox.host(self.id).node.running.as_mut();
        running.expect("only a running process admits an effect").jobs.push_back(job);
    }

    /// Reports a violation, and ends the process. Snapshots, stalled disks, diverged states and
    /// copied disks do not occur here, so their effects are violations too.
    fn fail(&mut self, what: &str) {
        self.sandbox.observe(Observation::Violation(format!("{} {what}.", self.id)));
        self.sandbox.exit(self.id);
    }
}

impl Process for SandboxProcess<'_> {
    type Machine = Witness<Machine>;

    fn driver(&mut self) -> Option<&mut Driver<Self::Machine>> {
        Some(&mut self.sandbox.host(self.id).node.running.as_mut()?.driver)
    }

    fn io(&mut self) -> &mut impl Io {
        self
    }

    fn respond(&mut self, response: Response<Index>) {
        let (sandbox, id) = (&mut *self.sandbox, self.id);
        match response {
            Response::Proposal { outcome: Ok(index), .. } => {
                let what = format!("has applied entry {index}, and responds to its client");
                sandbox.respond(id, &what);
            }
            Response::InDoubt { .. } => {
                sandbox.respond(id, "responds that its pending writes may or may not be applied");
            }
            Response::Read { outcome: Ok(()), .. } => sandbox.respond(id, "responds to a read"),
            Response::Proposal { outcome: Err(reason), .. } => {
                sandbox.report_failed_request(id, &reason);
            }
            Response::Read { outcome: Err(ReadError::NoLeader), .. } => {
                sandbox.report_failed_request(id, &"no leader confirmed the read in time");
            }
            Response::Change { outcome: Err(reason), .. } => {
                sandbox.report_failed_request(id, &reason);
            }
            Response::Transfer { outcome: Err(reason), .. } => {
                sandbox.report_failed_request(id, &reason);
            }
            Response::Change { .. } | Response::Transfer { .. } => {}
            Response::Stopped(StopReason::Removed(_)) => {
                sandbox.note(id, format!("{id} was removed from the cluster, and stops."));
                sandbox.exit(id);
            }
            Response::Stopped(StopReason::EntriesLost { holder, leader }) => self.fail(&format!(
                "stops: {holder} holds committed entries that its leader {leader} lacks"
            )),
            response => self.fail(&format!("has the response {response:?}")),
        }
    }

    fn inspect_member(&mut self) {
        self.sandbox.check_new_steps(self.id);
    }

    fn admits(&mut self, _: &Effect<Index>) -> bool {
        self.driver().is_some()
    }
}

impl Io for SandboxProcess<'_> {
    fn write(&mut self, batch: LogBatch) {
        self.queue(Job::Write(batch));
    }

    fn read(&mut self, read: LogRead) {
        self.queue(Job::Read(read));
    }

    fn purge(&mut self, _: LogPurge) {
        self.fail("purges its log");
    }

    fn repair(&mut self, command: RepairCommand) {
        self.queue(Job::Mend(command));
    }

    fn work(&mut self, _: SnapshotWork) {
        self.fail("works on a snapshot");
    }

    fn state_job(&mut self, _: StateJob) {
        self.fail("saves a snapshot");
    }

    fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.sandbox.send(self.id, to, message);
    }

    fn peers(&mut self, peers: Peers) {
        self.sandbox.update_peers(self.id, peers);
    }

    fn raise_boot_count(&mut self, _: u32) {
        self.fail("raises its boot count");
    }

    fn abort(&mut self, _: u64) {
        self.fail("gives up its disk as stalled");
    }

    fn incarnation_mismatch(&mut self, peer: NodeId, _: u64, _: u64) {
        self.fail(&format!("meets another incarnation of {peer}"));
    }

    fn recovery(&mut self, report: RecoveryReport) {
        if let RecoveryReport::RolledBack { .. } = report {
            self.fail("takes its disk for an older image");
        }
    }

    fn quarantined(&mut self, _: Quarantine) {
        self.fail("is quarantined");
    }

    fn hashes_differ(&mut self, index: Index, _: BTreeMap<NodeId, u64>) {
        self.fail(&format!("finds different states at entry {index}"));
    }
}
