//! One member of the core world: the module, its disk, and its driver's state.
//!
//! As in the real log, each sync covers all writes that were pending when it began.

use std::collections::VecDeque;

use jangada_raft::{
    Configuration, HardState, Index, InitialState, Limits, LogId, LogIdRange, Message, NodeId,
    Raft, RecoveryNonce, Timer, Write, WriteNumber,
};

use crate::choices::MILLION;
use crate::specification::Name;
use crate::specification::names::Names;
use crate::world::queue::take_first;

/// All timers of the consensus module.
pub(super) const TIMERS: [Timer; 6] = [
    Timer::Heartbeat,
    Timer::QuorumCheck,
    Timer::MinElectionTimeout,
    Timer::Election,
    Timer::FastElectionTimeout,
    Timer::Transfer,
];

/// The deadline of a timer that is not set.
const NEVER: u64 = u64::MAX;

#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    hard_state: HardState,
    names: Names,
    /// The log is purged up to this index.
    start: Index,
    /// The index up to which the state machine is durable.
    applied: Index,
    /// The newest snapshot that the state machine has installed.
    installed: Option<Snapshot>,
    /// Whether the log may have lost acknowledged entries.
    is_recovering: bool,
}

/// A snapshot: the terms of all entries that it covers.
#[derive(Clone, Debug)]
pub(super) struct Snapshot(Names);

impl Snapshot {
    pub(super) fn names(&self) -> &Names {
        &self.0
    }

    pub(super) fn last(&self) -> LogId {
        let Name { term, index } = self.0.last();
        LogId { index, term }
    }
}

/// A write that is not known to be durable.
#[derive(Clone, Debug)]
struct Pending {
    write: Write,
    /// The entries that replace the whole log, if this write resets it.
    reset: Option<Names>,
    /// The last log ID after this write.
    last: LogId,
}

/// When a timer fires, and when the queue checks it next. Resetting a timer needs no new event.
#[derive(Clone, Copy, Debug)]
struct Alarm {
    deadline_us: u64,
    check_at_us: u64,
}

#[derive(Clone, Debug)]
pub(super) struct CoreNode {
    pub(super) id: NodeId,
    /// `None` while its process is down.
    pub(super) raft: Option<Raft>,
    pub(super) disk: Disk,
    /// Counts the runs of the process, so that events for an earlier run are dropped.
    pub(super) boot: u32,
    pub(super) paused_until_us: u64,
    /// How many microseconds its clock takes to count a million of them.
    pub(super) tick_parts: u64,
    pending: VecDeque<Pending>,
    /// How many of the pending writes the current sync covers.
    syncing: usize,
    /// Messages that wait for a write to become durable.
    held: VecDeque<(WriteNumber, NodeId, Message)>,
    alarms: [Alarm; TIMERS.len()],
    pub(super) proposals: VecDeque<LogId>,
    pub(super) reads: VecDeque<jangada_raft::ReadRound>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Lost {
    /// The process crashed. The writes of the current sync were already in the page cache and
    /// survive.
    Unwritten,
    /// The host lost power. At most this many pending writes survive, oldest first.
    AllBut(usize),
}

impl Disk {
    /// The terms of all entries ever written, and the index up to which the log is purged, as a
    /// restart finds them.
    pub(super) fn kept(&mut self) -> (Names, Index) {
        self.reset_to_snapshot();
        (self.names.clone(), self.start)
    }

    fn log(&self) -> LogIdRange {
        let term = self.names.term_at(self.start).expect("the log is kept from within");
        let mut range = LogIdRange::empty(LogId { index: self.start, term });
        for (term, first, last) in self.names.runs_after(self.start) {
            match range.is_empty() {
                true => range.first_term = term,
                false => range.term_starts.push(jangada_raft::TermStart { term, first }),
            }
            range.last = last;
        }
        range
    }

    fn write(&mut self, pending: &Pending) {
        self.hard_state = pending.write.hard_state;
        if let Some(names) = &pending.reset {
            self.names = names.clone();
            self.start = pending.last.index;
            return;
        }
        if let Some(range) = &pending.write.range {
            self.names.splice(&range.into());
        }
        assert!(self.names.last() == Name::from(pending.last), "a write ends where it says");
    }

    /// How many entries the log has after the purged ones.
    pub(super) fn written(&self) -> u64 {
        self.names.last().index.0 - self.start.0
    }

    pub(super) fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    pub(super) fn finish_recovery(&mut self) {
        self.is_recovering = false;
    }

    /// Corrupts the log: only its first `kept` entries remain. Those that the state machine has
    /// applied are not needed from the log.
    pub(super) fn corrupt(&mut self, kept: u64) {
        let mut applied = self.names.clone();
        applied.truncate(self.applied);
        self.names.truncate(Index(self.start.0 + kept));
        self.is_recovering = true;
        if self.names.last().index < applied.last().index {
            self.start = applied.last().index;
            self.names = applied;
        }
    }

    /// Resets the log to the installed snapshot if the state machine is ahead of it.
    fn reset_to_snapshot(&mut self) {
        let Some(Snapshot(covered)) = self.installed.take() else { return };
        if self.start < covered.last().index && !self.names.holds(covered.last()) {
            self.start = covered.last().index;
            self.names = covered;
        }
    }
}

impl CoreNode {
    pub(super) fn new(id: NodeId) -> CoreNode {
        CoreNode {
            id,
            raft: None,
            disk: Disk::default(),
            boot: 0,
            paused_until_us: 0,
            tick_parts: u64::from(MILLION),
            pending: VecDeque::new(),
            syncing: 0,
            held: VecDeque::new(),
            alarms: [Alarm { deadline_us: NEVER, check_at_us: NEVER }; TIMERS.len()],
            proposals: VecDeque::new(),
            reads: VecDeque::new(),
        }
    }

    pub(super) fn start(
        &mut self,
        (configuration, configurations): (Configuration, Vec<(Index, Configuration)>),
        limits: Limits,
    ) -> InitialState {
        self.boot += 1;
        let recovering = self.disk.is_recovering;
        let start = InitialState {
            id: self.id,
            hard_state: self.disk.hard_state,
            configuration,
            log: self.disk.log(),
            commit: self.disk.applied,
            limits,
            configurations,
            recovering: recovering.then_some(RecoveryNonce(u64::from(self.boot))),
        };
        self.raft = Some(Raft::new(start.clone()));
        start
    }

    pub(super) fn end(&mut self, lost: Lost) {
        let Some(raft) = self.raft.take() else { return };
        let survive = match lost {
            Lost::Unwritten => self.syncing,
            Lost::AllBut(survive) => survive,
        };
        // The state machine persists only entries that are committed, and durable in the member's
        // own log.
        let applied = raft.commit_index().min(raft.durable_index());
        self.disk.applied = self.disk.applied.max(applied);
        for pending in self.pending.drain(..).take(survive) {
            self.disk.write(&pending);
        }
        self.boot += 1;
        self.syncing = 0;
        self.held.clear();
        self.alarms = [Alarm { deadline_us: NEVER, check_at_us: NEVER }; TIMERS.len()];
        self.proposals.clear();
        self.reads.clear();
    }

    pub(super) fn write(&mut self, write: Write) {
        let last = self.raft.as_ref().expect("the member runs").last_log_id();
        let installed = self.disk.installed.as_ref().filter(|_| write.reset.is_some());
        let reset = installed.map(|snapshot| snapshot.0.clone());
        assert!(reset.is_none() || reset.as_ref().map(Names::last) == Some(last.into()), "reset");
        self.pending.push_back(Pending { write, reset, last });
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        let mut names = self.disk.names.clone();
        names.truncate(self.applied());
        Snapshot(names)
    }

    /// Installs a snapshot in the state machine, unless that is ahead of it.
    pub(super) fn install(&mut self, snapshot: Snapshot) {
        let index = snapshot.last().index;
        let applied = self.raft.as_ref().map_or(self.disk.applied, Raft::commit_index);
        if applied.max(self.disk.applied) < index {
            self.disk.applied = index;
            self.disk.installed = Some(snapshot);
        }
    }

    pub(super) fn hold(&mut self, after: WriteNumber, to: NodeId, message: Message) {
        self.held.push_back((after, to, message));
    }

    /// Starts a sync of all pending writes, unless one is in progress. Returns whether it did.
    pub(super) fn begin_sync(&mut self) -> bool {
        let begins = self.syncing == 0 && !self.pending.is_empty();
        if begins {
            self.syncing = self.pending.len();
        }
        begins
    }

    /// Returns the newest synced write, and the last log ID after it.
    pub(super) fn end_sync(&mut self) -> (WriteNumber, LogId) {
        let mut newest = (WriteNumber(0), LogId::default());
        for pending in self.pending.drain(..self.syncing) {
            self.disk.write(&pending);
            newest = (pending.write.number, pending.last);
        }
        self.syncing = 0;
        newest
    }

    pub(super) fn release(&mut self, write: WriteNumber, released: &mut Vec<(NodeId, Message)>) {
        while let Some((_, to, message)) = take_first(&mut self.held, |(after, ..)| *after <= write)
        {
            released.push((to, message));
        }
    }

    pub(super) fn is_written(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn writes(&self) -> usize {
        self.pending.len()
    }

    /// The index up to which the state machine is durable, which limits a purge.
    pub(super) fn applied(&self) -> Index {
        let live = self.raft.as_ref();
        live.map_or(self.disk.applied, |raft| raft.commit_index().min(raft.durable_index()))
    }

    pub(super) fn durable(&self) -> Index {
        let live = self.raft.as_ref();
        live.map_or(self.disk.names.last().index, Raft::durable_index)
    }

    /// Purges the log up to `index`. All entries up to there must be durable and applied.
    pub(super) fn purge(&mut self, index: Index) {
        let Some(raft) = &mut self.raft else { return };
        let Some(term) = raft.term_at(index) else { return };
        raft.purge(LogId { index, term });
        self.disk.start = self.disk.start.max(index);
        self.disk.applied = self.disk.applied.max(index);
    }

    /// Returns when the queue has to check the timer, unless an earlier check is scheduled.
    pub(super) fn set(&mut self, timer: Timer, at_us: u64) -> Option<u64> {
        let alarm = &mut self.alarms[timer as usize];
        alarm.deadline_us = at_us;
        if alarm.check_at_us <= at_us {
            return None;
        }
        alarm.check_at_us = at_us;
        Some(at_us)
    }

    /// Checks a timer whose scheduled check is due.
    pub(super) fn check_timer(&mut self, timer: Timer, now_us: u64) -> TimerCheck {
        let alarm = &mut self.alarms[timer as usize];
        if alarm.check_at_us != now_us {
            return TimerCheck::Stale;
        }
        if alarm.deadline_us <= now_us {
            *alarm = Alarm { deadline_us: NEVER, check_at_us: NEVER };
            return TimerCheck::Fires;
        }
        alarm.check_at_us = alarm.deadline_us;
        TimerCheck::Again(alarm.deadline_us)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TimerCheck {
    Fires,
    /// It was reset. Check it again at this time.
    Again(u64),
    /// Another check is scheduled.
    Stale,
}
