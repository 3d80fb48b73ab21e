//! A cluster with a simulated clock, network and disks.

#![allow(dead_code, reason = "each test uses a part of it")]

pub(crate) mod machines;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use jangada::ProposeError;
use jangada::driver::{self, Driver, Io, Response};
use jangada::driver::{
    AppliedState, Effect, Event, Log, LogBatch, LogPurge, LogRead, LogWritten, Member, MemberStart,
    Now, Peers, RepairCommand, SavedState, SnapshotWork, StateJob, StateJobResult,
};
use jangada::raw::{FEATURE_LEVEL, Options, StartError, StepResult};
use jangada_entry::{EntryBuilder, EntryType, ProposalId};
use jangada_net::{ConnectionClass, PeerMessage};
use jangada_raft::{Configuration, NodeId, RoleKind};
use jangada_wal::{Identity, LastApplied, MemoryDisk, Wal};

use machines::{Kept, Remembers};

/// What survives a crash.
#[derive(Clone, Default)]
pub(crate) struct Disks {
    pub(crate) log: MemoryDisk,
    pub(crate) states: MemoryDisk,
    pub(crate) machine: Kept,
}

pub(crate) struct Process<M: Remembers> {
    driver: Driver<M>,
    boot_id: u64,
    wal: Wal<MemoryDisk>,
    works: VecDeque<(u64, SnapshotWork)>,
    /// The jobs on saved states, and when each is done.
    state_jobs: VecDeque<(u64, StateJob)>,
    /// The end of a slow sync, and when it comes.
    syncing: Option<(u64, Event)>,
}

impl<M: Remembers> Process<M> {
    pub(crate) fn member(&self) -> &Member<M> {
        self.driver.member()
    }
}

/// Long enough for more entries to be applied in the meantime.
const SAVING_US: u64 = 20_000;

const SLOW_SYNC_US: u64 = 1_000;

pub(crate) struct Cluster<M: Remembers> {
    pub(crate) disks: BTreeMap<u64, Disks>,
    pub(crate) running: BTreeMap<u64, Process<M>>,
    pub(crate) options: Options,
    now_us: u64,
    boots: u64,
    sent: VecDeque<(u64, u64, PeerMessage)>,
    /// Pairs (from, to) that lose snapshot messages.
    pub(crate) no_snapshots: BTreeSet<(u64, u64)>,
    /// Whether a message is lost, without its connection breaking.
    pub(crate) loses: fn(&PeerMessage) -> bool,
    /// How often the n-th chunk of snapshots that a member is sent arrives.
    pub(crate) copies_of_chunk: fn(usize) -> usize,
    /// A process that crashes after this many more effects.
    pub(crate) crash_after: Option<(u64, usize)>,
    pub(crate) chunks: BTreeMap<u64, usize>,
    pub(crate) read_us: u64,
    /// How long a job on saved states takes.
    pub(crate) state_job_us: u64,
    /// Whether the disks have no space to save a state.
    pub(crate) is_full: bool,
    /// The member whose log takes [`SLOW_SYNC_US`] for each batch.
    pub(crate) slow_disk: Option<u64>,
    /// The member whose messages, in both directions, wait until this is `None` again.
    pub(crate) delayed: Option<u64>,
    /// How long each batch takes on these members' logs.
    pub(crate) sync_us: BTreeMap<u64, u64>,
    /// The members whose processes stand still.
    pub(crate) frozen: BTreeSet<u64>,
    /// How long a message takes from one member to another. It never overtakes an earlier one.
    pub(crate) transit_us: Box<dyn FnMut(u64, u64) -> u64>,
    in_transit: BTreeMap<(u64, u64), VecDeque<(u64, PeerMessage)>>,
    proposed: u64,
    /// When each command was proposed, and when its member has replied, by its number.
    pub(crate) requests: BTreeMap<u64, (u64, Option<u64>)>,
    pub(crate) doubtful: BTreeMap<u64, u64>,
    /// Each command that was rejected: its member, and why.
    pub(crate) rejected: Vec<(u64, ProposeError)>,
    /// The members that have reported that they may be stopped.
    pub(crate) may_stop: BTreeSet<u64>,
}

/// Small limits, so that a few entries reach them.
pub(crate) fn options() -> Options {
    Options { trailing_bytes_max: 400, save_after_bytes: 300, ..Options::default() }
}

const GROUP: u64 = 0;

impl<M: Remembers> Cluster<M> {
    pub(crate) fn new(members: u64) -> Cluster<M> {
        Cluster::with(members, options())
    }

    pub(crate) fn with(members: u64, options: Options) -> Cluster<M> {
        Cluster::seeded(members, options, 0)
    }

    /// The members' random timers depend on the seed.
    pub(crate) fn seeded(members: u64, options: Options, seed: u64) -> Cluster<M> {
        let mut cluster = Cluster {
            disks: (1..=members).map(|id| (id, Disks::default())).collect(),
            running: BTreeMap::new(),
            options,
            now_us: 0,
            boots: 100 * seed,
            sent: VecDeque::new(),
            no_snapshots: BTreeSet::new(),
            loses: |_| false,
            copies_of_chunk: |_| 1,
            crash_after: None,
            chunks: BTreeMap::new(),
            read_us: 0,
            state_job_us: SAVING_US,
            is_full: false,
            slow_disk: None,
            delayed: None,
            sync_us: BTreeMap::new(),
            frozen: BTreeSet::new(),
            transit_us: Box::new(|_, _| 0),
            in_transit: BTreeMap::new(),
            proposed: 0,
            requests: BTreeMap::new(),
            doubtful: BTreeMap::new(),
            rejected: Vec::new(),
            may_stop: BTreeSet::new(),
        };
        (1..=members).for_each(|id| cluster.start(id).expect("an empty disk is sound"));
        cluster
    }

    pub(crate) fn start(&mut self, id: u64) -> Result<(), StartError> {
        self.boots += 1;
        let disks = self.disks[&id].clone();
        let all = Configuration::of_voters(self.disks.keys().copied().map(NodeId));
        let machine = M::open(disks.machine);
        let saved = SavedState::recover(&disks.states).expect("a sound disk");
        let record = saved.as_ref().map(|saved| saved.record.clone()).or(machine.recovered());
        let applied_state =
            record.map(|bytes| AppliedState::decode(&bytes).expect("a sound record"));
        let applied_state = applied_state.unwrap_or_default();
        let log_options = jangada_wal::Options {
            segment_bytes_min: 4096,
            segment_bytes_max: 4096,
            seed: Some(self.boots),
            ..jangada_wal::Options::default()
        };
        let opened = if Wal::exists(&disks.log).expect("a sound disk") {
            let configuration = match applied_state.membership.configuration() {
                none if *none == Configuration::default() => all,
                known => known.clone(),
            };
            let last_applied = LastApplied { applied: applied_state.applied, configuration };
            Wal::open_with_progress(disks.log, log_options, &last_applied)
        } else {
            let identity = Identity { cluster: 1, member: id, incarnation: id, group: GROUP };
            Wal::create(disks.log, log_options, identity, all)
        };
        let (wal, recovered) = opened.expect("the log can be opened");
        let start = MemberStart {
            id: NodeId(id),
            group: GROUP,
            boot_id: self.boots,
            hard_state: recovered.hard_state,
            configuration: recovered.base_configuration,
            configurations: recovered.configurations,
            log: recovered.range,
            time_ms: 0,
            metadata: recovered.metadata,
            level: FEATURE_LEVEL,
            faulty: recovered.faulty,
            recovering: recovered.recovering,
            saved,
            options: self.options,
            seed: self.boots,
        };
        let now = Now { monotonic_us: self.now_us, wall_ms: 0 };
        let driver = Driver::new(Member::new(now, start, machine)?);
        let (works, state_jobs) = (VecDeque::new(), VecDeque::new());
        let boot_id = self.boots;
        self.running.insert(id, Process { driver, boot_id, wal, works, state_jobs, syncing: None });
        for peer in self.disks.keys().copied().filter(|peer| *peer != id).collect::<Vec<_>>() {
            for (one, other) in [(id, peer), (peer, id)] {
                if let (true, Some(process)) =
                    (self.running.contains_key(&other), self.running.get_mut(&one))
                {
                    let level = FEATURE_LEVEL;
                    let (peer, incarnation) = (NodeId(other), other);
                    process.driver.push(Event::HandshakeCompleted { peer, incarnation, level });
                    process.driver.push(Event::PeerUp(peer));
                }
            }
        }
        Ok(())
    }

    /// Crashes a process. The messages from it and to it are lost.
    pub(crate) fn kill(&mut self, id: u64) {
        self.running.remove(&id);
        self.sent.retain(|(from, to, _)| *from != id && *to != id);
        self.in_transit.retain(|(from, to), _| *from != id && *to != id);
        for process in self.running.values_mut() {
            process.driver.push(Event::PeerDown(NodeId(id)));
            process.driver.push(Event::ConnectionLost(NodeId(id)));
            process.driver.push(Event::SnapshotsLost(NodeId(id)));
        }
    }

    pub(crate) fn member(&self, id: u64) -> &Member<M> {
        self.running[&id].member()
    }

    pub(crate) fn now_us(&self) -> u64 {
        self.now_us
    }

    pub(crate) fn push(&mut self, id: u64, event: Event) {
        self.running.get_mut(&id).expect("the member runs").driver.push(event);
    }

    pub(crate) fn leader(&self) -> Option<u64> {
        let leads = |(_, process): &(&u64, &Process<M>)| {
            process.member().status().soft_state.role == RoleKind::Leader
        };
        let term = |(_, process): &(&u64, &Process<M>)| process.member().status().soft_state.term;
        self.running.iter().filter(leads).max_by_key(term).map(|(id, _)| *id)
    }

    /// Waits until the leader has applied each command.
    pub(crate) fn propose(&mut self, count: u64) {
        for _ in 0..count {
            self.until("there is a leader", |cluster| cluster.leader().is_some());
            let leader = self.leader().expect("just seen");
            self.propose_on(leader);
            let wanted = self.proposed as usize;
            self.until("the leader has applied it", |cluster| {
                cluster
                    .running
                    .get(&leader)
                    .is_some_and(|p| wanted <= p.member().machine().rows().len())
                    || cluster.leader() != Some(leader)
            });
        }
    }

    /// Puts a command into the log of an isolated leader.
    pub(crate) fn propose_isolated(&mut self, leader: u64) {
        let last = self.member(leader).status().last;
        self.propose_on(leader);
        self.until("it is in the log", |cluster| {
            last < cluster.member(leader).status().last
                && cluster.member(leader).raft().durable_index()
                    == cluster.member(leader).status().last
        });
    }

    /// Proposes a command as a client of this member would, and does not wait.
    pub(crate) fn propose_on(&mut self, id: u64) {
        self.propose_named(id, "command");
    }

    pub(crate) fn propose_named(&mut self, id: u64, name: &str) {
        self.proposed += 1;
        self.requests.insert(self.proposed, (self.now_us, None));
        let command = format!("{name} {:040}", self.proposed);
        let mut buffer = EntryBuilder::buffer(command.len());
        buffer.extend_from_slice(command.as_bytes());
        let process = self.running.get_mut(&id).unwrap();
        let proposal_id = ProposalId { boot_id: process.boot_id, sequence: self.proposed };
        let builder = EntryBuilder::new(buffer, EntryType::Command, 1, GROUP, proposal_id);
        process.driver.push(Event::Propose(builder));
    }

    /// How long each command has taken that has had a reply, in the order of their proposals.
    pub(crate) fn latencies_us(&self) -> Vec<u64> {
        self.requests
            .values()
            .filter_map(|(began_us, ended_us)| Some((*ended_us)? - began_us))
            .collect()
    }

    /// Waits until all running members have applied the same entries.
    pub(crate) fn settle(&mut self) {
        self.until("all have applied the same", |cluster| {
            let commit = cluster.running.values().map(|p| p.member().status().commit).max();
            let same =
                |p: &Process<M>| Some(p.member().status().applied_state.applied.index) == commit;
            cluster.leader().is_some() && cluster.running.values().all(same)
        });
        let all: Vec<_> = self.running.values().map(|p| p.member().machine().rows()).collect();
        assert!(all.iter().all(|rows| *rows == all[0]), "all hold the same");
        let hashes: BTreeSet<u64> =
            self.running.values().map(|p| p.member().status().applied_state.hash).collect();
        assert_eq!(hashes.len(), 1, "all have the same running hash");
    }

    pub(crate) fn until(&mut self, what: &str, holds: impl Fn(&Cluster<M>) -> bool) {
        let end_us = self.now_us + 60_000_000;
        while !holds(self) {
            assert!(self.now_us < end_us, "in time: {what}");
            self.round();
        }
    }

    pub(crate) fn pass(&mut self, microseconds: u64) {
        let end_us = self.now_us + microseconds;
        while self.now_us < end_us {
            self.round();
        }
    }

    /// As [`Cluster::pass`], but the clock stops exactly at that time.
    pub(crate) fn pass_until(&mut self, end_us: u64) {
        self.pass(end_us.saturating_sub(self.now_us));
        self.now_us = end_us;
    }

    /// Does everything that is due, and then advances the clock.
    pub(crate) fn round(&mut self) {
        let mut idle = true;
        for id in self.running.keys().copied().collect::<Vec<_>>() {
            idle &= self.frozen.contains(&id) || !self.step(id);
        }
        for (from, to, message) in std::mem::take(&mut self.sent) {
            idle = false;
            if self.delayed.is_some_and(|id| id == from || id == to) {
                self.sent.push_back((from, to, message));
            } else {
                let due_us = self.now_us + (self.transit_us)(from, to);
                self.in_transit.entry((from, to)).or_default().push_back((due_us, message));
            }
        }
        let now_us = self.now_us;
        for (from, to) in self.in_transit.keys().copied().collect::<Vec<_>>() {
            while let Some(link) = self.in_transit.get_mut(&(from, to))
                && let Some((_, message)) = link.pop_front_if(|(due_us, _)| *due_us <= now_us)
            {
                idle = false;
                self.deliver(from, to, message);
            }
        }
        if !idle {
            self.now_us += 10;
            return;
        }
        let awake =
            || self.running.iter().filter(|(id, _)| !self.frozen.contains(id)).map(|(_, p)| p);
        let works = awake().flat_map(|p| p.works.iter().map(|(at, _)| *at));
        let state_jobs = awake().flat_map(|p| p.state_jobs.iter().map(|(at, _)| *at));
        let next = awake().map(|p| p.member().next_step_us());
        let syncing = awake().filter_map(|p| Some(p.syncing.as_ref()?.0));
        let arriving = self.in_transit.values().filter_map(|link| Some(link.front()?.0));
        let next = next.chain(works).chain(state_jobs).chain(syncing).chain(arriving).min();
        self.now_us = next.unwrap_or(self.now_us + 1_000).max(self.now_us + 1);
    }

    fn deliver(&mut self, from: u64, to: u64, message: PeerMessage) {
        if (self.loses)(&message) {
            return;
        }
        let on_snapshots = message.class() == ConnectionClass::Snapshots;
        let cut = on_snapshots && self.no_snapshots.contains(&(from, to));
        if cut || !self.running.contains_key(&to) {
            if let Some(process) = self.running.get_mut(&from) {
                let lost = match message.class() {
                    ConnectionClass::Snapshots => Event::SnapshotsLost(NodeId(to)),
                    _ => Event::ConnectionLost(NodeId(to)),
                };
                process.driver.push(lost);
            }
            return;
        }
        use jangada_net::SnapshotMessage::Chunk;
        let mut copies = 1;
        if matches!(message, PeerMessage::Snapshot(Chunk(_))) {
            let sent = self.chunks.entry(to).or_default();
            *sent += 1;
            copies = (self.copies_of_chunk)(*sent);
        }
        let process = self.running.get_mut(&to).expect("just seen");
        for message in std::iter::repeat_n(message, copies) {
            process.driver.push(Event::Received { from: NodeId(from), message });
        }
    }

    fn step(&mut self, id: u64) -> bool {
        let now = Now { monotonic_us: self.now_us, wall_ms: 0 };
        let mut worked = false;
        let works = std::mem::take(&mut self.running.get_mut(&id).unwrap().works);
        for (at, mut work) in works {
            let now_us = self.now_us;
            let process = self.running.get_mut(&id).unwrap();
            if now_us < at {
                process.works.push_back((at, work));
                continue;
            }
            worked = true;
            match work.step().expect("the state machine is sound") {
                StepResult::Done => process.driver.push(Event::SnapshotWorked(work)),
                StepResult::More => process.works.push_back((now_us, work)),
                StepResult::Wait(microseconds) => {
                    process.works.push_back((now_us + microseconds, work))
                }
            }
            if self.crashes_now(id) {
                return true;
            }
        }
        let process = self.running.get_mut(&id).unwrap();
        let due = |(at, _): &(u64, StateJob)| *at <= self.now_us;
        if process.state_jobs.front().is_some_and(due) {
            let result = match process.state_jobs.pop_front().expect("just seen") {
                (_, StateJob::Save(_)) if self.is_full => StateJobResult::NoSpaceToSave,
                (_, job) => job.run(&self.disks[&id].states).expect("in memory"),
            };
            process.driver.push(Event::StateJobDone(result));
        }
        if let Some((_, event)) = process.syncing.take_if(|(at, _)| *at <= self.now_us) {
            process.driver.push(event);
        }
        if process.driver.events().is_empty() && self.now_us < process.member().next_step_us() {
            return worked;
        }
        Driver::step(&mut Stepping { cluster: self, id }, now);
        true
    }

    fn crashes_now(&mut self, id: u64) -> bool {
        let Some((who, left)) = &mut self.crash_after else { return false };
        if *who != id {
            return false;
        }
        if *left > 0 {
            *left -= 1;
            return false;
        }
        self.crash_after = None;
        self.kill(id);
        true
    }

    pub(crate) fn log_bytes(&self, id: u64) -> u64 {
        self.running[&id].wal.bytes()
    }
}

/// The cluster as one member's process, for one step.
struct Stepping<'a, M: Remembers> {
    cluster: &'a mut Cluster<M>,
    id: u64,
}

impl<M: Remembers> Stepping<'_, M> {
    fn process(&mut self) -> &mut Process<M> {
        self.cluster.running.get_mut(&self.id).unwrap()
    }
}

impl<M: Remembers> driver::Process for Stepping<'_, M> {
    type Machine = M;

    fn driver(&mut self) -> Option<&mut Driver<M>> {
        Some(&mut self.cluster.running.get_mut(&self.id)?.driver)
    }

    fn io(&mut self) -> &mut impl Io {
        self
    }

    fn respond(&mut self, response: Response<usize>) {
        match response {
            Response::InDoubt { sequence_max } => {
                self.cluster.doubtful.insert(self.id, sequence_max);
            }
            Response::Proposal { outcome: Err(reason), .. } => {
                self.cluster.rejected.push((self.id, reason))
            }
            Response::Proposal { sequence, outcome: Ok(_) } => {
                if let Some((_, ended_us)) = self.cluster.requests.get_mut(&sequence) {
                    assert_eq!(ended_us.replace(self.cluster.now_us), None, "applied once");
                }
            }
            Response::LeftLeadership => {
                self.cluster.may_stop.insert(self.id);
            }
            _ => {}
        }
    }

    fn admits(&mut self, _: &Effect<usize>) -> bool {
        !self.cluster.crashes_now(self.id)
    }
}

impl<M: Remembers> Io for Stepping<'_, M> {
    fn write(&mut self, batch: LogBatch) {
        Log::append(&mut self.process().wal, &batch).expect("in memory");
        let event = Event::LogWritten(LogWritten { number: batch.number, last: batch.last });
        let slow_us = (self.cluster.slow_disk == Some(self.id)).then_some(SLOW_SYNC_US);
        if let Some(sync_us) = slow_us.or(self.cluster.sync_us.get(&self.id).copied()) {
            self.process().syncing = Some((self.cluster.now_us + sync_us, event));
        } else {
            self.process().driver.push(event);
        }
    }

    fn read(&mut self, read: LogRead) {
        let entries = Log::read(&mut self.process().wal, &read).expect("in memory");
        self.process().driver.push(Event::LogRead { reader: read.reader, entries });
    }

    fn purge(&mut self, purge: LogPurge) {
        let begins = Log::purge(&mut self.process().wal, &purge).expect("in memory");
        self.process().driver.push(Event::LogPurged(begins));
    }

    fn repair(&mut self, command: RepairCommand) {
        let result = Log::repair(&mut self.process().wal, &command).expect("in memory");
        self.process().driver.push(Event::Repaired(result));
    }

    fn work(&mut self, work: SnapshotWork) {
        let reads = matches!(work.name(), (_, _, "read"));
        let trusted = self.process().member().quarantine().is_none();
        assert!(trusted || !reads, "a quarantined member sends no snapshot");
        let due_us = self.cluster.now_us + if reads { self.cluster.read_us } else { 0 };
        self.process().works.push_back((due_us, work));
    }

    fn state_job(&mut self, job: StateJob) {
        let due_us = self.cluster.now_us + self.cluster.state_job_us;
        self.process().state_jobs.push_back((due_us, job));
    }

    fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.cluster.sent.push_back((self.id, to.0, message));
    }

    // All running members are connected, and no disk here stalls or is replaced.
    fn peers(&mut self, _: Peers) {}
    fn raise_boot_count(&mut self, _: u32) {}
    fn abort(&mut self, _: u64) {}
    fn incarnation_mismatch(&mut self, _: NodeId, _: u64, _: u64) {}
}
