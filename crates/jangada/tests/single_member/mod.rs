//! A single member whose log, clock and two peers the test provides.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};

use bytes::Bytes;
use jangada::driver::{Driver, Io, Process, Response};
use jangada::driver::{
    Event, Log, LogBatch, LogPurge, LogRead, LogWritten, Member, MemberStart, MemoryLog, Now,
    Peers, RecoveryReport, RepairCommand, SnapshotWork, StateJob,
};
use jangada::raw::{
    ApplyResult, ChangeError, FEATURE_LEVEL, LeaderCall, LeaderCallError, Options, Quarantine,
    SnapshotSupport, StateMachine, StopReason,
};
use jangada::{ProposeError, ReadError, TransferError};
use jangada_entry::{Entry, EntryBuilder, EntryType, ProposalId};
use jangada_net::{PeerMessage, Pong};
use jangada_raft::{
    AppendOutcome, AppendRequest, AppendResponse, Configuration, HardState, Heartbeat, Index,
    LogId, LogIdRange, Message, NodeId, PreVoteResponse, ReadRound, RoleKind, Term, VoteResponse,
};

pub(crate) const SELF: NodeId = NodeId(1);
pub(crate) const TWO: NodeId = NodeId(2);
pub(crate) const THREE: NodeId = NodeId(3);

/// What the wall clocks of both peers show at the start, which they tell in their pongs.
pub(crate) const PEER_EPOCH_MS: u64 = 1_767_268_800_000;

/// The boot ID of the process under test.
pub(crate) const PROCESS: u64 = 77;

#[derive(Default)]
pub(crate) struct Journal {
    pub(crate) commands: Vec<Vec<u8>>,
    pub(crate) durable: Arc<AtomicU64>,
    /// Whether the log may be purged up to `durable`. No test requests a snapshot afterwards.
    pub(crate) has_snapshots: bool,
    pub(crate) record: Option<Bytes>,
    pub(crate) log_durable: Arc<Mutex<u64>>,
    pub(crate) is_write_delayed: Arc<AtomicBool>,
    pub(crate) is_write_stalled: Arc<AtomicBool>,
    /// An entry with this index or a later one waits for its prefetch.
    pub(crate) cold_from: Arc<Mutex<Option<Index>>>,
}

impl StateMachine for Journal {
    type Reply = usize;

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<usize>>) {
        for command in commands {
            self.commands.push(command.payload().to_vec());
            results.push(ApplyResult { reply: self.commands.len(), digest: 0 });
        }
    }

    /// Commands that begin with an exclamation mark free space.
    fn is_essential(&self, _: u16, command: &[u8]) -> bool {
        command.first() == Some(&b'!')
    }

    fn poll_prefetch(&mut self, entries: &[Entry], _: &Waker) -> Poll<usize> {
        let cold_from = *self.cold_from.lock().expect("nothing panics under the lock");
        let is_cold = |entry: &Entry| cold_from.is_some_and(|from| from <= entry.log_id().index);
        match entries.iter().position(is_cold) {
            Some(0) => Poll::Pending,
            cold => Poll::Ready(cold.unwrap_or(entries.len())),
        }
    }

    fn is_write_delayed(&self) -> bool {
        self.is_write_delayed.load(Ordering::SeqCst)
    }

    fn is_write_stalled(&self) -> bool {
        self.is_write_stalled.load(Ordering::SeqCst)
    }

    fn log_durable(&mut self, index: Index) {
        let mut observed = self.log_durable.lock().expect("nothing panics under the lock");
        *observed = index.0.max(*observed);
    }

    fn recovered(&self) -> Option<Bytes> {
        self.record.clone()
    }

    fn snapshots(&self) -> SnapshotSupport {
        if self.has_snapshots { SnapshotSupport::Streamed } else { SnapshotSupport::None }
    }

    fn durable_index(&self) -> Index {
        Index(self.durable.load(Ordering::SeqCst))
    }
}

/// Whether the log completes its work at once, or only when the test says so.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disk {
    Prompt,
    Stalled,
}

pub(crate) struct Harness {
    driver: Driver<Journal>,
    pub(crate) log: MemoryLog,
    pub(crate) disk: Disk,
    pub(crate) unwritten: Vec<LogBatch>,
    pub(crate) unread: Vec<LogRead>,
    pub(crate) now_us: u64,
    pub(crate) wall_ms: u64,
    /// Whether the peers answer pings and padding, which are not listed in `sent`.
    pub(crate) answers_pings: bool,
    /// A peer that answers neither, although the other does.
    pub(crate) silent_peer: Option<NodeId>,
    /// What the peers' wall clocks are ahead of `now_us`.
    pub(crate) peer_epoch_ms: u64,
    pub(crate) sent: Vec<(NodeId, PeerMessage)>,
    pub(crate) observed: Vec<Observed>,
    pub(crate) purges: Vec<LogPurge>,
    /// The configurations of completed changes.
    pub(crate) configurations: Vec<Configuration>,
    pub(crate) peers: Vec<Peers>,
    /// The calls to its application, and the responses of the leader's.
    pub(crate) leader_calls: Vec<LeaderCall>,
    pub(crate) leader_responses: Vec<(u64, Result<Bytes, LeaderCallError>)>,
}

/// What clients and operators learn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Observed {
    Reply(u64, usize),
    Reject(u64, ProposeError),
    Changed(u64, Option<ChangeError>),
    Transferred(u64, Result<NodeId, TransferError>),
    LeftLeadership,
    Stopped(StopReason),
    InDoubt(u64),
    ReadReady(u64),
    ReadExpired(u64),
    IncarnationMismatch(NodeId),
    ReadRejected(u64),
    Abort(u64),
    RaiseBootCount(u32),
    Recovery(RecoveryReport),
    Quarantined(Quarantine),
    HashesDiffer(Index, usize),
}

pub(crate) fn at(index: u64, term: u64) -> LogId {
    LogId { index: Index(index), term: Term(term) }
}

pub(crate) fn builder(sequence: u64, command: &[u8]) -> EntryBuilder {
    let mut buffer = EntryBuilder::buffer(command.len());
    buffer.extend_from_slice(command);
    let proposal_id = ProposalId { boot_id: PROCESS, sequence };
    EntryBuilder::new(buffer, EntryType::Command, 1, 0, proposal_id)
}

pub(crate) fn propose(sequence: u64) -> Event {
    Event::Propose(builder(sequence, &sequence.to_le_bytes()))
}

pub(crate) fn raft(from: NodeId, message: Message) -> Event {
    Event::Received { from, message: PeerMessage::Raft(message) }
}

pub(crate) fn heartbeat(from: NodeId, term: u64, commit: u64) -> Event {
    let (term, commit, round) = (Term(term), Index(commit), ReadRound(0));
    raft(from, Message::Heartbeat(Heartbeat { term, commit, round, recover_to: None }))
}

/// Commands of `term` after `prev`, as their leader sends them.
pub(crate) fn append(from: NodeId, term: u64, prev: LogId, last: u64, commit: u64) -> Event {
    let range = if last == prev.index.0 {
        LogIdRange::empty(prev)
    } else {
        LogIdRange::of_term(prev, Term(term), Index(last))
    };
    let entry = |index| {
        let builder = EntryBuilder::new(
            EntryBuilder::buffer(0),
            EntryType::Command,
            1,
            0,
            ProposalId::default(),
        );
        builder.stamp(at(index, term), 0)
    };
    let entries = (prev.index.0 + 1..=last).map(entry).collect();
    let request = AppendRequest {
        term: Term(term),
        range,
        commit: Index(commit),
        configurations: Vec::new(),
    };
    Event::Received { from, message: PeerMessage::Append { request, entries } }
}

pub(crate) fn matched(from: NodeId, term: u64, index: u64) -> Event {
    let outcome = AppendOutcome::Match(Index(index));
    raft(
        from,
        Message::AppendResponse(AppendResponse { term: Term(term), outcome, recovering: None }),
    )
}

impl Harness {
    /// A member of three that starts on `log`, with an empty state machine.
    pub(crate) fn start(log: MemoryLog, range: LogIdRange) -> Harness {
        Harness::start_as(PROCESS, log, range)
    }

    pub(crate) fn start_as(boot_id: u64, log: MemoryLog, range: LogIdRange) -> Harness {
        Harness::start_with(boot_id, log, range, Journal::default())
    }

    pub(crate) fn start_with(
        boot_id: u64,
        log: MemoryLog,
        range: LogIdRange,
        machine: Journal,
    ) -> Harness {
        Harness::start_changed(log, range, machine, |start| start.boot_id = boot_id)
    }

    /// As `start`, after `change` has adjusted what the member starts from.
    pub(crate) fn start_changed(
        log: MemoryLog,
        range: LogIdRange,
        machine: Journal,
        change: impl FnOnce(&mut MemberStart),
    ) -> Harness {
        let mut start = MemberStart {
            id: SELF,
            group: 0,
            boot_id: PROCESS,
            hard_state: HardState { term: range.last_log_id().term, vote: None },
            configuration: Configuration::of_voters([SELF, TWO, THREE]),
            log: range,
            time_ms: 0,
            metadata: Bytes::new(),
            level: FEATURE_LEVEL,
            options: Options::default(),
            seed: 1,
            configurations: Vec::new(),
            faulty: Vec::new(),
            recovering: false,
            saved: None,
        };
        change(&mut start);
        let member = Member::new(Now::default(), start, machine).unwrap();
        Harness {
            driver: Driver::new(member),
            log,
            disk: Disk::Prompt,
            unwritten: Vec::new(),
            unread: Vec::new(),
            now_us: 0,
            wall_ms: 0,
            answers_pings: true,
            silent_peer: None,
            peer_epoch_ms: PEER_EPOCH_MS,
            sent: Vec::new(),
            observed: Vec::new(),
            purges: Vec::new(),
            configurations: Vec::new(),
            peers: Vec::new(),
            leader_calls: Vec::new(),
            leader_responses: Vec::new(),
        }
    }

    /// As `start`, with an empty log, and connected to both peers.
    pub(crate) fn new() -> Harness {
        let mut harness = Harness::start(MemoryLog::default(), LogIdRange::empty(LogId::default()));
        harness.connect();
        harness
    }

    pub(crate) fn connect(&mut self) {
        for peer in [TWO, THREE] {
            self.connect_to(peer);
        }
    }

    pub(crate) fn connect_to(&mut self, peer: NodeId) {
        self.step([
            Event::HandshakeCompleted { peer, incarnation: peer.0, level: 0 },
            Event::PeerUp(peer),
        ]);
    }

    /// A follower of `TWO` in term 1.
    pub(crate) fn follower() -> Harness {
        let mut harness = Harness::new();
        harness.step([heartbeat(TWO, 1, 0)]);
        assert_eq!(harness.member().status().soft_state.leader, Some(TWO));
        harness.sent.clear();
        harness
    }

    /// Campaigns, with the vote of `TWO`.
    pub(crate) fn win(&mut self) {
        while self.member().status().soft_state.role == RoleKind::Follower {
            self.sleep();
        }
        let term = Term(self.member().status().soft_state.term.0 + 1);
        let granted = true;
        self.step([raft(TWO, Message::PreVoteResponse(PreVoteResponse { term, granted }))]);
        let last = self.member().raft().last_log_id();
        self.step([raft(TWO, Message::VoteResponse(VoteResponse { term, granted, last }))]);
    }

    /// The leader of term 1, whose no-op is committed.
    pub(crate) fn leader() -> Harness {
        let mut harness = Harness::new();
        harness.win();
        harness.step([matched(TWO, 1, 1)]);
        assert_eq!(harness.member().status().soft_state.role, RoleKind::Leader);
        assert_eq!(harness.member().status().commit, Index(1));
        harness.sent.clear();
        harness
    }

    /// Steps until the member has nothing more to do at this moment.
    pub(crate) fn step(&mut self, events: impl IntoIterator<Item = Event>) {
        events.into_iter().for_each(|event| self.driver.push(event));
        loop {
            let now = Now { monotonic_us: self.now_us, wall_ms: self.wall_ms };
            Driver::step(&mut Stepping(self), now);
            if self.driver.events().is_empty() && self.now_us < self.member().next_step_us() {
                return;
            }
        }
    }

    pub(crate) fn member(&self) -> &Member<Journal> {
        self.driver.member()
    }

    pub(crate) fn write(&mut self) -> Vec<Event> {
        let written = |batch: LogBatch| {
            self.log.append(&batch).expect("in memory");
            Event::LogWritten(LogWritten { number: batch.number, last: batch.last })
        };
        self.unwritten.drain(..).map(written).collect()
    }

    pub(crate) fn read(&mut self) -> Event {
        let read = self.unread.remove(0);
        let entries = self.log.read(&read).expect("in memory");
        Event::LogRead { reader: read.reader, entries }
    }

    /// Advances the clock until the member must be stepped.
    pub(crate) fn sleep(&mut self) {
        self.now_us = self.now_us.max(self.member().next_step_us());
        self.step([]);
    }

    /// Advances the clock to `until_us`, with heartbeats of the leader all the time.
    pub(crate) fn sleep_until(&mut self, until_us: u64, leader: NodeId, term: u64) {
        while self.now_us < until_us {
            let next = self.member().next_step_us().min(self.now_us + 50_000);
            self.now_us = next.clamp(self.now_us + 1, until_us);
            self.step([heartbeat(leader, term, 0)]);
        }
    }

    pub(crate) fn sent_to(&self, to: NodeId) -> impl Iterator<Item = &PeerMessage> {
        self.sent.iter().filter(move |sent| sent.0 == to).map(|(_, message)| message)
    }

    pub(crate) fn log_durable(&self) -> u64 {
        *self.member().machine().log_durable.lock().expect("nothing panics under the lock")
    }
}

/// The harness as its member's process, which records everything for the test.
struct Stepping<'a>(&'a mut Harness);

impl Process for Stepping<'_> {
    type Machine = Journal;

    fn driver(&mut self) -> Option<&mut Driver<Journal>> {
        Some(&mut self.0.driver)
    }

    fn io(&mut self) -> &mut impl Io {
        self
    }

    fn respond(&mut self, response: Response<usize>) {
        let observed = match response {
            Response::Proposal { sequence, outcome } => match outcome {
                Ok(reply) => Observed::Reply(sequence, reply),
                Err(reason) => Observed::Reject(sequence, reason),
            },
            Response::InDoubt { sequence_max } => Observed::InDoubt(sequence_max),
            Response::Read { batch, outcome } => match outcome {
                Ok(()) => Observed::ReadReady(batch.0),
                Err(ReadError::NoLeader) => Observed::ReadExpired(batch.0),
                Err(ReadError::Quarantined) => Observed::ReadRejected(batch.0),
                Err(error) => unreachable!("only a handle fails a read with {error:?}"),
            },
            Response::Change { request_id, outcome } => {
                let error = outcome.as_ref().err().copied();
                self.0.configurations.extend(outcome);
                Observed::Changed(request_id.0, error)
            }
            Response::Transfer { request_id, outcome } => {
                Observed::Transferred(request_id.0, outcome)
            }
            Response::LeaderCalled(call) => return self.0.leader_calls.push(call),
            Response::LeaderResponded { request_id, outcome } => {
                return self.0.leader_responses.push((request_id.0, outcome));
            }
            Response::LeftLeadership => Observed::LeftLeadership,
            Response::Stopped(stop_reason) => Observed::Stopped(stop_reason),
        };
        self.0.observed.push(observed);
    }
}

impl Io for Stepping<'_> {
    fn write(&mut self, batch: LogBatch) {
        self.0.unwritten.push(batch);
        if self.0.disk == Disk::Prompt {
            self.0.write().into_iter().for_each(|event| self.0.driver.push(event));
        }
    }

    fn read(&mut self, read: LogRead) {
        if self.0.disk == Disk::Stalled {
            return self.0.unread.push(read);
        }
        let entries = self.0.log.read(&read).expect("in memory");
        self.0.driver.push(Event::LogRead { reader: read.reader, entries });
    }

    fn purge(&mut self, purge: LogPurge) {
        let begins = self.0.log.purge(&purge).expect("in memory");
        self.0.purges.push(purge);
        self.0.driver.push(Event::LogPurged(begins));
    }

    fn repair(&mut self, command: RepairCommand) {
        let result = self.0.log.repair(&command).expect("in memory");
        self.0.driver.push(Event::Repaired(result));
    }

    fn work(&mut self, work: SnapshotWork) {
        unreachable!("the journal has no snapshots: {work:?}")
    }

    fn state_job(&mut self, job: StateJob) {
        unreachable!("the journal has no snapshots: {job:?}")
    }

    fn send(&mut self, to: NodeId, message: PeerMessage) {
        let reply = match message {
            PeerMessage::Padding => PeerMessage::Padding,
            PeerMessage::Ping { sent_us, .. } => {
                let (wall_ms, applied) = (self.0.peer_epoch_ms + self.0.now_us / 1000, Index(0));
                PeerMessage::Pong(Pong { sent_us, wall_ms, applied, padding_age_us: 0 })
            }
            _ => return self.0.sent.push((to, message)),
        };
        if self.0.answers_pings && self.0.silent_peer != Some(to) {
            self.0.driver.push(Event::Received { from: to, message: reply });
        }
    }

    fn peers(&mut self, peers: Peers) {
        self.0.peers.push(peers);
    }

    fn raise_boot_count(&mut self, boots: u32) {
        self.0.observed.push(Observed::RaiseBootCount(boots));
    }

    fn abort(&mut self, stalled_us: u64) {
        self.0.observed.push(Observed::Abort(stalled_us));
    }

    fn incarnation_mismatch(&mut self, peer: NodeId, _: u64, _: u64) {
        self.0.observed.push(Observed::IncarnationMismatch(peer));
    }

    fn recovery(&mut self, report: RecoveryReport) {
        self.0.observed.push(Observed::Recovery(report));
    }

    fn quarantined(&mut self, quarantine: Quarantine) {
        self.0.observed.push(Observed::Quarantined(quarantine));
    }

    fn hashes_differ(&mut self, index: Index, hashes: BTreeMap<NodeId, u64>) {
        self.0.observed.push(Observed::HashesDiffer(index, hashes.len()));
    }
}
