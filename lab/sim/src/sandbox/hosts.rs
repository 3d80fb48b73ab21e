//! Starts, steps and ends the members' processes, and runs the jobs of their logs.

use std::collections::BTreeSet;

use jangada::ReadError;
use jangada::driver::{Event, LogRequest, Now, Peers, RecoveryReport, Response};
use jangada::host::HostEvent;
use jangada::raw::{Placement, StopReason};
use jangada_raft::{
    Configuration, HardState, Index, LogId, Message, NodeId, Raft, Timer, WriteNumber,
};
use jangada_wal::{Batch, LastApplied, OpenError};

use super::Sandbox;
use super::machine::Store;
use super::network::Ending;
use crate::disk::corruption::zero_batches;
use crate::runtime::process::Output;
use crate::runtime::{ExitReason, open_record};
use crate::specification::Fact;
use crate::specification::names::Splice;
use crate::world::Death;
use crate::world::node::{MemberOrigin, SimNode};
use crate::world::observer::Observation;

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
        let events_us = (!running.process.inbox.is_empty()).then_some(0);
        [events_us, self.job_us, self.node.step_at_us].into_iter().flatten().min()
    }

    /// Completes the first job of the log.
    fn finish_job(&mut self) -> Result<(), ExitReason> {
        self.job_us = None;
        let process = &mut self.node.running.as_mut().expect("the process runs").process;
        let mut responses = Vec::new();
        process.log.turn(&mut responses)?;
        while process.log.begin_preallocation() {
            process.log.finish_preallocation(&mut responses)?;
        }
        process.inbox.extend(responses.into_iter().map(HostEvent::Log));
        Ok(())
    }

    /// Zeroes the log's entries, but keeps its term and vote.
    fn corrupt_log(&self) -> Result<(), ExitReason> {
        let nothing =
            LastApplied { applied: LogId::default(), configuration: Configuration::default() };
        // A host that has never started gets a log here, which needs a record.
        open_record(&self.node.disk.handle(), false)?;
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
    node.placement = Some(Placement::Inline);
    // As in the paper, any majority begins a cluster, and only entries and votes are written.
    node.is_unguarded = true;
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
        running.process.skip_first_read(); // sandbox rule 5
        running.process.member_mut().keep_raft_inputs();
        let (raft, peers) = (running.process.member().raft(), running.process.member().peers());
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
            self.observe(Observation::Stored(Box::new(running.process.member().raft().clone())));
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
        let member = running.process.member_mut();
        // The minimum timeout always passes first.
        if let Some(deadline_us) = member.timer_deadline_mut(Timer::MinElectionTimeout) {
            *deadline_us = now_us.min(*deadline_us);
        }
        *member.timer_deadline_mut(Timer::Election) = Some(now_us);
        self.step(id);
    }

    pub(super) fn step(&mut self, id: NodeId) {
        let now = self.now();
        let Some(running) = &mut self.host(id).node.running else { return };
        // The host does not know of the timers that the sandbox has changed. This event only makes
        // it step the member.
        running.process.push(Event::Prefetched);
        let (outputs, panic) = running.process.step(now, &|_, _| Ok(()), &mut |_| {});
        // A panic of the consensus module is reported with its input.
        let has_module_panicked = !self.check_new_steps(id);
        if let Some(panic) = panic {
            if !has_module_panicked {
                let text = format!("{id} stops at an assertion: {}.", panic.message);
                self.observe(Observation::Violation(text));
            }
            return self.exit(id);
        }
        for output in outputs {
            if self.host(id).node.running.is_some() {
                self.carry_out(id, output);
            }
        }
        self.schedule(id);
    }

    /// Checks the steps of a member's consensus module since the last call. Returns false if the
    /// module panics.
    fn check_new_steps(&mut self, id: NodeId) -> bool {
        let running = self.host(id).node.running.as_mut();
        let inputs = running.map(|running| running.process.member_mut().take_raft_inputs());
        self.check_steps(id, inputs.unwrap_or_default())
    }

    /// Plans the next job and the next step of a running member.
    pub(super) fn schedule(&mut self, id: NodeId) {
        let (now_us, is_manual) = (self.now_us(), self.has_manual_timers);
        let host = self.host(id);
        let Some(running) = &mut host.node.running else { return };
        if let (None, Some(request)) = (host.job_us, running.process.log.requests.front()) {
            let sync_us = if host.is_slow { SLOW_SYNC_US } else { SYNC_US };
            host.job_us = Some(
                now_us + if matches!(request, LogRequest::Read(..)) { READ_US } else { sync_us },
            );
        }
        let member = running.process.member_mut();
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

    /// Reports a violation, and ends the process.
    fn fail(&mut self, id: NodeId, what: &str) {
        self.observe(Observation::Violation(format!("{id} {what}.")));
        self.exit(id);
    }

    /// Snapshots, stalled disks, diverged states and copied disks do not occur here, so their
    /// outputs are violations.
    fn carry_out(&mut self, id: NodeId, output: Output<Index>) {
        match output {
            Output::Send(to, message) => self.send(id, to, message),
            Output::Log(LogRequest::Purge(..)) => self.fail(id, "purges its log"),
            Output::Log(request) => {
                let running = self.host(id).node.running.as_mut().expect("the process runs");
                running.process.log.requests.push_back(request);
            }
            Output::Peers(peers) => self.update_peers(id, peers),
            Output::Response(response) => self.report_response(id, response),
            Output::Job(_) => self.fail(id, "lends its state machine to a worker"),
            Output::Task(_) => self.fail(id, "works on a snapshot"),
            Output::RaiseBootCount(_) => self.fail(id, "raises its boot count"),
            Output::Abort { .. } => self.fail(id, "gives up its disk as stalled"),
            Output::IncarnationMismatch { peer, .. } => {
                self.fail(id, &format!("meets another incarnation of {peer}"));
            }
            Output::Recovery(RecoveryReport::RolledBack { .. }) => {
                self.fail(id, "takes its disk for an older image");
            }
            Output::Quarantined(_) => self.fail(id, "is quarantined"),
            Output::HashesDiffer(index, _) => {
                self.fail(id, &format!("finds different states at entry {index}"));
            }
            Output::Stepped(_) | Output::Recovery(_) => {}
        }
    }

    fn report_response(&mut self, id: NodeId, response: Response<Index>) {
        match response {
            Response::Proposal { outcome: Ok(index), .. } => {
                self.respond(id, &format!("has applied entry {index}, and responds to its client"));
            }
            Response::InDoubt { .. } => {
                self.respond(id, "responds that its pending writes may or may not be applied");
            }
            Response::Read { outcome: Ok(()), .. } => self.respond(id, "responds to a read"),
            Response::Proposal { outcome: Err(reason), .. } => {
                self.report_failed_request(id, &reason);
            }
            Response::Read { outcome: Err(ReadError::NoLeader), .. } => {
                self.report_failed_request(id, &"no leader confirmed the read in time");
            }
            Response::Change { outcome: Err(reason), .. } => {
                self.report_failed_request(id, &reason)
            }
            Response::Transfer { outcome: Err(reason), .. } => {
                self.report_failed_request(id, &reason);
            }
            Response::Change { .. } | Response::Transfer { .. } => {}
            Response::Stopped(StopReason::Removed(_)) => {
                self.note(id, format!("{id} was removed from the cluster, and stops."));
                self.exit(id);
            }
            Response::Stopped(StopReason::EntriesLost { holder, leader }) => {
                let lacks = format!("holds committed entries that its leader {leader} lacks");
                self.fail(id, &format!("stops: {holder} {lacks}"));
            }
            response => self.fail(id, &format!("has the response {response:?}")),
        }
    }
}
