//! Hosted members on a simulated clock and network, with as little of a host as a split needs.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use jangada::driver::{
    self, AppliedState, Budgets, Driver, Effect, Event, GroupEvent, GroupId, Hosting, Io, LogBatch,
    LogPurge, LogRead, LogWritten, Member, MemberStart, Now, Peers, RepairCommand, RepairResult,
    RequestId, Response, SavedState, SnapshotWork, StateJob, host_of, member_id,
};
use jangada::raw::{ChangeError, FEATURE_LEVEL, MemberChange, Options, StepResult, StopReason};
use jangada_entry::{Entry, EntryBuilder, EntryType, ProposalId, decode_configuration};
use jangada_net::{ConfigurationTag, PeerMessage, SnapshotMessage};
use jangada_raft::{Configuration, HardState, Index, LogId, LogIdRange, NodeId, RoleKind};
use jangada_wal::MemoryDisk;

use crate::cluster::machines::{Kept, Remembers};

pub(super) const OLD: u64 = 0xa;
pub(super) const NEW: u64 = 0xb;

/// A group and a host.
pub(super) type Key = (u64, u64);

/// Host 1 founds a group, hosts 2 and 3 join it together, and host 4 joins later.
pub(super) fn id(host: u64) -> NodeId {
    member_id([1, 2, 2, 3][host as usize - 1], NodeId(host))
}

/// What survives a crash.
#[derive(Default)]
pub(super) struct Disks {
    pub(super) hard_state: HardState,
    pub(super) is_recovering: bool,
    pub(super) begins: LogId,
    pub(super) configuration: Configuration,
    pub(super) entries: Vec<Entry>,
    metadata: Bytes,
    states: MemoryDisk,
    machine: Kept,
}

impl Disks {
    fn range(&self) -> LogIdRange {
        let mut range = LogIdRange::empty(self.begins);
        self.entries.iter().for_each(|entry| range.push(entry.log_id().term));
        range
    }

    /// Drops the entries up to `begins`.
    fn begin_after(&mut self, begins: LogId, configuration: Configuration) {
        self.entries.retain(|entry| begins.index < entry.log_id().index);
        (self.begins, self.configuration) = (begins, configuration);
    }
}

pub(super) struct World<M: Remembers> {
    pub(super) now_us: u64,
    pub(super) disks: BTreeMap<Key, Disks>,
    pub(super) running: BTreeMap<Key, Driver<M>>,
    pub(super) options: Options,
    pub(super) uses_fast_path: bool,
    pub(super) purges: bool,
    /// Whether a message to this member is lost.
    pub(super) loses: fn(Key, NodeId, &PeerMessage) -> bool,
    /// A host that crashes after this many more effects.
    pub(super) crash_after: Option<(u64, usize)>,
    /// Every message so far, with its time, its sender and its receiver.
    pub(super) trace: Vec<(u64, Key, Key, PeerMessage)>,
    pub(super) responses: Vec<(Key, Response<usize>)>,
    pub(super) stopped: BTreeMap<Key, StopReason>,
    pub(super) full_steps: usize,
    budgets: BTreeMap<u64, Arc<Budgets>>,
    sent: VecDeque<(Key, Key, PeerMessage)>,
    /// The member that is being stepped.
    current: Key,
    /// Numbers starts and requests.
    counter: u64,
}

impl<M: Remembers> World<M> {
    pub(super) fn new() -> World<M> {
        World {
            now_us: 0,
            disks: BTreeMap::new(),
            running: BTreeMap::new(),
            options: Options::default(),
            uses_fast_path: true,
            purges: true,
            loses: |_, _, _| false,
            crash_after: None,
            trace: Vec::new(),
            responses: Vec::new(),
            stopped: BTreeMap::new(),
            full_steps: 0,
            budgets: BTreeMap::new(),
            sent: VecDeque::new(),
            current: (0, 0),
            counter: 0,
        }
    }

    /// Founds the group `OLD` on hosts 1 to 3, where host 1 leads, with the one row "a".
    pub(super) fn with_group(mut self) -> World<M> {
        let configuration = Configuration::of_voters([id(1)]);
        self.create((OLD, 1), Disks { configuration, ..Disks::default() });
        (2..=3).for_each(|host| self.create((OLD, host), Disks::default()));
        self.set_hosts(&[1, 2, 3]);
        self.propose((OLD, 1), "a");
        self.until_all_hold(OLD, &["a"]);
        self
    }

    pub(super) fn create(&mut self, key: Key, disks: Disks) {
        self.disks.insert(key, disks);
        self.start(key);
    }

    /// Creates an empty member that may have existed before.
    pub(super) fn create_recovering(&mut self, key: Key) {
        self.create(key, Disks { is_recovering: true, ..Disks::default() });
    }

    fn start(&mut self, key @ (group, host): Key) {
        self.counter += 1;
        let disks = self.disks.get_mut(&key).expect("it was created");
        let machine = M::open(disks.machine.clone());
        let saved = SavedState::recover(&disks.states).expect("a sound disk");
        let record = saved.as_ref().map(|saved| saved.record.clone()).or(machine.recovered());
        let state = record.map(|bytes| AppliedState::decode(&bytes).expect("a sound record"));
        let AppliedState { applied, membership, .. } = state.unwrap_or_default();
        if disks.range().last < applied.index {
            // A crash has interrupted the installation of a snapshot.
            disks.begin_after(applied, membership.configuration().clone());
        }
        let configurations = disks.entries.iter().filter_map(|entry| {
            let is_configuration = entry.kind() == EntryType::Configuration;
            let payload = is_configuration.then(|| entry.payload())?;
            Some((entry.log_id().index, decode_configuration(payload).expect("a sound entry")))
        });
        let start = MemberStart {
            id: id(host),
            group,
            boot_id: self.counter,
            hard_state: disks.hard_state,
            configuration: disks.configuration.clone(),
            configurations: configurations.collect(),
            log: disks.range(),
            time_ms: 0,
            metadata: disks.metadata.clone(),
            level: FEATURE_LEVEL,
            faulty: Vec::new(),
            recovering: disks.is_recovering,
            saved,
            options: self.options,
            seed: self.counter,
        };
        let budgets = self.budgets.entry(host);
        let budgets = budgets.or_insert_with(|| Arc::new(Budgets::new(&self.options))).clone();
        let hosting = Hosting { budgets, recovered_at: Index(0), ping_results: Arc::default() };
        let member = Member::hosted(self.now(), start, machine, hosting).expect("sound disks");
        let peers = self.hosts_of(group);
        self.running.insert(key, Driver::new(member));
        for (one, other) in peers.into_iter().flat_map(|peer| [(host, peer), (peer, host)]) {
            let (peer, level) = (id(other), FEATURE_LEVEL);
            self.tell((group, one), GroupEvent::PeerLevel { peer, level });
            self.push((group, one), Event::PeerUp(peer));
        }
    }

    pub(super) fn kill(&mut self, host: u64) {
        self.running.retain(|key, _| key.1 != host);
        self.sent.retain(|(from, to, _)| from.1 != host && to.1 != host);
        for driver in self.running.values_mut() {
            driver.push(Event::PeerDown(id(host)));
            driver.push(Event::ConnectionLost(id(host)));
            driver.push(Event::SnapshotsLost(id(host)));
        }
    }

    /// Starts the members of the host that do not run.
    pub(super) fn restart(&mut self, host: u64) {
        let is_down = |key: &Key| key.1 == host && !self.running.contains_key(key);
        let keys: Vec<Key> = self.disks.keys().copied().filter(is_down).collect();
        keys.into_iter().for_each(|key| self.start(key));
    }

    pub(super) fn member(&self, key: Key) -> &Member<M> {
        self.running[&key].member()
    }

    pub(super) fn hosts_of(&self, group: u64) -> Vec<u64> {
        self.running.keys().filter(|key| key.0 == group).map(|key| key.1).collect()
    }

    pub(super) fn leader(&self, group: u64) -> Option<u64> {
        let leads = |host: &u64| self.member((group, *host)).raft().role() == RoleKind::Leader;
        self.hosts_of(group).into_iter().find(leads)
    }

    pub(super) fn holds(&self, key: Key, rows: &[&str]) -> bool {
        self.running.get(&key).is_some_and(|driver| driver.member().machine().rows() == rows)
    }

    /// The rows that a durable state machine would start with.
    pub(super) fn stored_rows(&self, key: Key) -> Vec<Bytes> {
        M::open(self.disks[&key].machine.clone()).rows().to_vec()
    }

    pub(super) fn push(&mut self, key: Key, event: Event) {
        self.running.get_mut(&key).expect("the member runs").push(event);
    }

    pub(super) fn tell(&mut self, key: Key, event: GroupEvent) {
        self.push(key, Event::Group(event));
    }

    /// Proposes a command for which no client waits.
    pub(super) fn propose(&mut self, key: Key, command: &str) {
        let mut buffer = EntryBuilder::buffer(command.len());
        buffer.extend_from_slice(command.as_bytes());
        let builder =
            EntryBuilder::new(buffer, EntryType::Command, 1, key.0, ProposalId::default());
        self.push(key, Event::Propose(builder));
    }

    /// Asks the member of `OLD` on host 1 for a change, and returns its error.
    pub(super) fn change(&mut self, change: MemberChange) -> Option<ChangeError> {
        self.counter += 1;
        let (request_id, tag) = (RequestId(self.counter), ConfigurationTag::ANY);
        self.push((OLD, 1), Event::ChangeMembers { request_id, change, tag });
        let outcome = |world: &World<M>| {
            world.responses.iter().find_map(|(_, response)| match response {
                Response::Change { request_id: answered, outcome } if *answered == request_id => {
                    Some(outcome.as_ref().err().copied())
                }
                _ => None,
            })
        };
        self.until("the change is answered", |world| outcome(world).is_some());
        outcome(self).expect("just seen")
    }

    pub(super) fn set_hosts(&mut self, hosts: &[u64]) {
        let voters: Vec<NodeId> = hosts.iter().copied().map(id).collect();
        let change = MemberChange { voters: voters.clone(), ..MemberChange::default() };
        assert_eq!(self.change(change), None);
        self.until("all vote", |world| {
            hosts.iter().all(|host| {
                let membership = &world.member((OLD, *host)).applied_state().membership;
                membership.is_settled() && membership.configuration().voters == voters
            })
        });
    }

    /// Waits until hosts 1 to 3 and all further ones hold these rows, with one running hash.
    pub(super) fn until_all_hold(&mut self, group: u64, rows: &[&str]) {
        self.until("all hold the rows", |world| {
            let hosts = world.hosts_of(group);
            let hash = |host: u64| world.member((group, host)).applied_state().hash;
            let agrees = |host: &u64| world.holds((group, *host), rows) && hash(*host) == hash(1);
            hosts.len() >= 3 && hosts.iter().all(agrees)
        });
    }

    pub(super) fn until(&mut self, what: &str, holds: impl Fn(&World<M>) -> bool) {
        let end_us = self.now_us + 60_000_000;
        while !holds(self) {
            assert!(self.now_us < end_us, "in time: {what}");
            self.round();
        }
    }

    pub(super) fn pass(&mut self, microseconds: u64) {
        let end_us = self.now_us + microseconds;
        self.until("the time has passed", |world| end_us <= world.now_us);
    }

    /// Does everything that is due, and then advances the clock.
    pub(super) fn round(&mut self) {
        let arriving = std::mem::take(&mut self.sent);
        for key in self.running.keys().copied().collect::<Vec<_>>() {
            self.settle(key);
        }
        for (from, to, message) in arriving {
            self.deliver(id(from.1), to, message);
        }
        for host in self.hosts_of(OLD) {
            self.serve_split(host);
        }
        let has_events = self.running.values().any(|driver| !driver.events().is_empty());
        let next_us = self.running.values().map(|driver| driver.member().next_step_us()).min();
        self.now_us = match next_us {
            Some(next_us) if self.sent.is_empty() && !has_events => next_us,
            _ => self.now_us + 10,
        };
    }

    fn now(&self) -> Now {
        Now { monotonic_us: self.now_us, wall_ms: 0 }
    }

    /// Creates the new member of a split, and reports when its group is established.
    fn serve_split(&mut self, host: u64) {
        let Some(split) = self.member((OLD, host)).awaited_split() else { return };
        if !self.disks.contains_key(&(NEW, host)) {
            let hard_state = HardState { term: split.term, vote: None };
            self.create((NEW, host), Disks { hard_state, ..Disks::default() });
            if split.leads {
                self.tell((NEW, host), GroupEvent::CampaignSoon);
            }
        }
        if split.index < self.member((NEW, host)).raft().commit_index() {
            self.tell((OLD, host), GroupEvent::SplitEstablished(GroupId(NEW)));
        }
    }

    fn deliver(&mut self, from: NodeId, to: Key, message: PeerMessage) {
        if !self.running.contains_key(&to) || (self.loses)(to, from, &message) {
            return;
        }
        match message {
            PeerMessage::Raft(message) if self.uses_fast_path => {
                self.step_quietly(to, Some((from, message)));
            }
            message => self.push(to, Event::Received { from, message }),
        }
        self.settle(to);
    }

    /// Steps a member until it has nothing to do at this time.
    fn settle(&mut self, key: Key) {
        for _ in 0..100 {
            let Some(driver) = self.running.get(&key) else { return };
            let has_events = !driver.events().is_empty();
            if !has_events && self.now_us < driver.member().next_step_us() {
                return;
            }
            match self.uses_fast_path && !has_events {
                true => self.step_quietly(key, None),
                false => self.step(key),
            }
        }
        panic!("the member {key:?} is in a busy loop");
    }

    fn step_quietly(&mut self, key: Key, received: Option<(NodeId, jangada_raft::Message)>) {
        let (now, mut sent) = (self.now(), Vec::new());
        let member = self.running.get_mut(&key).expect("it runs").member_mut();
        let result =
            member.step_quietly(now, received, &mut |to, message| sent.push((to, message)));
        self.current = key;
        sent.into_iter().for_each(|(to, message)| self.send(to, message));
        match result {
            Ok(false) => {}
            Ok(true) => self.step(key),
            Err((from, message)) => {
                self.push(key, Event::Received { from, message: PeerMessage::Raft(message) });
            }
        }
    }

    fn step(&mut self, key: Key) {
        let now = self.now();
        self.current = key;
        self.full_steps += 1;
        Driver::step(self, now);
        if self.stopped.contains_key(&key) {
            self.running.remove(&key);
        }
    }

    fn own_disks(&mut self) -> &mut Disks {
        self.disks.get_mut(&self.current).expect("it was created")
    }
}

impl<M: Remembers> driver::Process for World<M> {
    type Machine = M;

    fn driver(&mut self) -> Option<&mut Driver<M>> {
        self.running.get_mut(&self.current)
    }

    fn io(&mut self) -> &mut impl Io {
        self
    }

    fn respond(&mut self, response: Response<usize>) {
        match response {
            Response::Stopped(reason) => _ = self.stopped.insert(self.current, reason),
            response => self.responses.push((self.current, response)),
        }
    }

    fn admits(&mut self, _: &Effect<usize>) -> bool {
        match &mut self.crash_after {
            Some((host, 0)) if *host == self.current.1 => {
                self.crash_after = None;
                self.kill(self.current.1);
                return false;
            }
            Some((host, left)) if *host == self.current.1 => *left -= 1,
            _ => {}
        }
        true
    }
}

impl<M: Remembers> Io for World<M> {
    fn write(&mut self, batch: LogBatch) {
        let LogBatch { number, last, hard_state, metadata, reset, after, entries } = batch;
        let disks = self.own_disks();
        disks.entries.retain(|entry| entry.log_id().index <= after);
        if let Some(reset) = reset {
            disks.begin_after(reset.0, reset.1);
        }
        disks.entries.extend(entries);
        disks.hard_state = hard_state;
        disks.metadata = metadata.unwrap_or_else(|| disks.metadata.clone());
        self.push(self.current, Event::LogWritten(LogWritten { number, last }));
    }

    fn read(&mut self, LogRead { reader, from, last, .. }: LogRead) {
        let disks = self.own_disks();
        let is_held = disks.begins.index < from;
        let is_wanted = |entry: &&Entry| is_held && (from..=last).contains(&entry.log_id().index);
        let entries = disks.entries.iter().filter(is_wanted).cloned().collect();
        self.push(self.current, Event::LogRead { reader, entries });
    }

    fn purge(&mut self, LogPurge { up_to, configuration, .. }: LogPurge) {
        if self.purges && self.own_disks().begins.index < up_to.index {
            self.own_disks().begin_after(up_to, configuration);
            self.push(self.current, Event::LogPurged(up_to));
        }
    }

    fn repair(&mut self, command: RepairCommand) {
        assert_eq!(command, RepairCommand::EndRecovering, "no log here is corrupted");
        self.own_disks().is_recovering = false;
        self.push(self.current, Event::Repaired(RepairResult::Recovered));
    }

    fn work(&mut self, mut work: SnapshotWork) {
        while work.step().expect("the state machine is sound") != StepResult::Done {}
        self.push(self.current, Event::SnapshotWorked(work));
    }

    fn state_job(&mut self, job: StateJob) {
        let result = job.run(&self.own_disks().states).expect("in memory");
        self.push(self.current, Event::StateJobDone(result));
    }

    fn send(&mut self, to: NodeId, message: PeerMessage) {
        let from @ (group, host) = self.current;
        let to = match &message {
            _ if to != id(host) => (group, host_of(to).0),
            PeerMessage::Snapshot(SnapshotMessage::Offer { .. } | SnapshotMessage::Chunk(_)) => {
                (NEW, host)
            }
            _ => (OLD, host),
        };
        self.trace.push((self.now_us, from, to, message.clone()));
        self.sent.push_back((from, to, message));
    }

    fn peers(&mut self, _: Peers) {}

    fn raise_boot_count(&mut self, _: u32) {
        panic!("a hosted member counts no starts");
    }

    fn abort(&mut self, _: u64) {
        panic!("a hosted member does not end the process");
    }

    fn incarnation_mismatch(&mut self, _: NodeId, _: u64, _: u64) {
        panic!("a hosted member knows no incarnations");
    }
}
