//! A node of the simulated world: its disk and its current process.
//!
//! Like the production log thread, it runs one job at a time while segments are preallocated in the
//! background.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range as Span;

use jangada::driver::Driver;
use jangada::driver::{
    AppliedState, Event, Log, LogBatch, LogPurge, LogRead, LogWritten, Member, MemberStart, Now,
    RepairCommand, SavedState, SnapshotWork, StateJob, last_time_ms,
};
use jangada::identity::{
    Boots, Directory, Force, LogStatus, Moves, OwnAddresses, StateRecord, force_single_member,
    own_list_entry,
};
use jangada::raw::{
    InitialClusterState, MemberAddress, StartError, StateMachine, StepResult, Versions,
};
use jangada_net::handshake::NEWEST_VERSION;
use jangada_raft::{Configuration, HardState, Index, LogIdRange, NodeId, RoleKind, Term};
use jangada_wal::{
    Identity, LastApplied, OpenError, Options, Preallocation, Recovered, Report, Space, Wal,
    WalError,
};

use crate::application::{Application, SharedObservations, Witness};
use crate::disk::corruption::BitFlipTarget;
use crate::disk::ledger::Corruption;
use crate::disk::{DiskHandle, SimDisk};
use crate::exit_reason::ExitReason;
use crate::invariants::Written;
use crate::world::addresses::{KnownPeers, first_address};
use crate::world::clocks::Clocks;
use crate::world::gray_failures::{PendingWrite, Stall};
use crate::world::programs::Program;
use crate::world::workers::SimWorker;

/// The smallest and the largest size of a segment. Segments are small, so that short runs start and
/// purge some.
const SEGMENT_BYTES: (u64, u64) = (64 << 10, 256 << 10);

/// How often to check whether a hanging disk works again.
const STALL_POLL_US: u64 = 100_000;

/// How many sequence numbers a new process takes over from its predecessor, so that a response to
/// the wrong process would show. It is about as many as a member has in flight.
const REUSED_SEQUENCES: u64 = 4;

/// The ID of every simulated cluster.
pub(crate) const CLUSTER: u64 = 0x6a61_6e67_6164_6121;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MemberOrigin {
    Founds,
    /// It was added later, and starts without a configuration.
    Joins,
}

/// A host: its disk, flags and faults, which outlive its processes.
pub(crate) struct SimNode<A: Application> {
    /// The member that runs here.
    pub(crate) id: NodeId,
    /// The host's ID, which differs from the member's for a clone.
    pub(crate) machine: NodeId,
    pub(crate) origin: MemberOrigin,
    /// The version of the current or last process.
    pub(crate) program: Program,
    /// Whether the member was removed and has stopped. It never starts again.
    pub(crate) gone: bool,
    /// Whether the operator has given it up and forced a new cluster from another member.
    pub(crate) is_abandoned: bool,
    /// Whether it will start with the flag that makes it the only voter.
    pub(crate) forces_new_cluster: bool,
    /// The address at which the process listens.
    pub(crate) address: String,
    /// The address of the next process, if it differs.
    pub(crate) next_address: Option<String>,
    /// The members and their addresses in the flags.
    pub(crate) given: BTreeMap<NodeId, String>,
    pub(crate) peers: KnownPeers,
    /// The limits and intervals in the flags, if the operator has changed them.
    pub(crate) flags: Option<jangada::raw::Options>,
    /// Whether the process has received SIGTERM, and ends once it no longer leads.
    pub(crate) is_stopping: bool,
    /// Until when the operator keeps the member down.
    pub(crate) stopped_until_us: u64,
    /// When the last process ended.
    pub(crate) ended_us: u64,
    pub(crate) disk: SimDisk,
    /// Whether the disk was rolled back or cloned.
    pub(crate) was_copied: bool,
    /// Whether the host is a clone or has had one, so that peers may make it stop.
    pub(crate) was_cloned: bool,
    /// The older image to which a rollback returns.
    pub(crate) image: Option<Image>,
    /// The period whose data the disk has lost by the restore of an older image. Cleared when a
    /// process has run on it.
    pub(crate) forgotten: Option<Span<u64>>,
    /// Since when this clone and its original both reach the same peer.
    pub(crate) meets_since_us: Option<u64>,
    pub(crate) incarnation: u64,
    /// Counts the ended processes, so that events for an earlier one are dropped.
    pub(crate) boot: u64,
    /// The current process; `None` while the member is down.
    pub(crate) running: Option<Running<A>>,
    /// The sequence number of the last proposal of the previous process.
    pub(crate) sequence: u64,
    /// When the next step is due. Queued steps with another time are stale.
    pub(crate) step_at_us: Option<u64>,
    /// The same for the state machine's background work.
    pub(crate) work_at_us: Option<u64>,
    /// The start and the end of the member's last pause.
    pub(crate) paused_since_us: u64,
    pub(crate) paused_until_us: u64,
    /// Until when the disk is, or last was, full.
    pub(crate) full_until_us: Option<u64>,
    /// The disk's current or last stall.
    pub(crate) stall: Option<Stall>,
    /// The log write in progress.
    pub(crate) write: Option<PendingWrite>,
    pub(crate) clocks: Clocks,
    /// The bit to flip when the log is next opened.
    pub(crate) aim: Option<BitFlipTarget>,
    /// The flipped bit, until the ledger has recorded it.
    pub(crate) flipped: Option<Corruption>,
    /// Whether the member has rejected the data on its disk. It never starts again.
    pub(crate) refused: bool,
    /// The log as the last start found it, if that start may have appended an entry before the
    /// member ran.
    pub(crate) opened: Option<Opened>,
    /// The member's role and term when all logs were last compared.
    pub(crate) checked_role: Option<(RoleKind, Term)>,
}

pub(crate) struct Image {
    pub(crate) taken_us: u64,
    pub(crate) disk: SimDisk,
    /// Whether the state in the image may differ from that of the other members.
    pub(crate) has_diverged: bool,
}

/// The log as a start finds it, and the write that makes the member the only voter.
pub(crate) struct Opened {
    pub(crate) hard_state: HardState,
    pub(crate) log: LogIdRange,
    pub(crate) decides: Written,
}

struct RecoveredLog {
    wal: Wal<DiskHandle>,
    recovered: Recovered,
    own: OwnAddresses,
    /// Like `log`, from before any entry that the start appends.
    hard_state: HardState,
    log: LogIdRange,
}

/// A member's process. All of it is lost when the process ends.
pub(crate) struct Running<A: Application> {
    pub(crate) driver: Driver<Witness<A::StateMachine>>,
    wal: Wal<DiskHandle>,
    handle: DiskHandle,
    record: StateRecord<DiskHandle>,
    worker: A::Worker,
    /// `None` if the state machine runs inline.
    pub(super) machine_worker: Option<SimWorker<A::StateMachine>>,
    pub(crate) boot_id: u64,
    pub(crate) since_us: u64,
    /// The number of starts on this disk; `None` if the disk was full.
    pub(crate) boots: Option<Boots>,
    /// The count in its handshakes; 0 if it has none.
    pub(crate) boot_count: u32,
    pub(crate) directory: Directory,
    pub(crate) moves: Moves,
    /// Which earlier addresses the member's last handshakes have replaced.
    pub(crate) replaces: u32,
    /// The sequence number of the last proposal.
    pub(crate) sequence: u64,
    /// The number of the last read.
    pub(crate) batch: u64,
    pub(crate) seen: SharedObservations,
    /// The work of the log thread, in order.
    pub(crate) jobs: VecDeque<Job>,
    /// Whether the first job is in progress.
    pub(crate) working: bool,
    /// Whether the member knows that its log lacks space.
    log_full: bool,
    /// Whether it has received a part of a diverged state, and has not rejected it yet.
    pub(crate) misled: bool,
    preallocation: Option<Preallocation>,
    /// The contents of the log at the start.
    pub(crate) hard_state: HardState,
    pub(crate) log: LogIdRange,
    /// The entry that was appended before the member ran.
    pub(crate) decided: Option<Written>,
    /// What the log's recovery has found.
    pub(crate) report: Report,
}

/// A piece of work for the log thread.
#[derive(Debug)]
pub(crate) enum Job {
    Write(LogBatch),
    Read(LogRead),
    Purge(LogPurge),
    Mend(RepairCommand),
    Snapshot(SnapshotWork),
    State(StateJob),
}

/// The result of working on the first job.
pub(crate) enum LogOutcome {
    /// A part of it is done. The rest follows after the other jobs.
    More,
    Done(Event),
    /// The disk is full. The job stays first in the queue.
    Full,
}

impl<A: Application> SimNode<A> {
    pub(crate) fn new(id: NodeId, origin: MemberOrigin) -> SimNode<A> {
        SimNode {
            id,
            machine: id,
            origin,
            program: Program {
                wire: NEWEST_VERSION,
                level: Versions::of::<A::StateMachine>().encode(),
            },
            gone: false,
            is_abandoned: false,
            forces_new_cluster: false,
            address: first_address(id),
            next_address: None,
            given: BTreeMap::new(),
            peers: KnownPeers::default(),
            flags: None,
            is_stopping: false,
            stopped_until_us: 0,
            ended_us: 0,
            disk: SimDisk::new(),
            was_copied: false,
            was_cloned: false,
            image: None,
            forgotten: None,
            meets_since_us: None,
            incarnation: 0x1000 + id.0,
            boot: 0,
            running: None,
            sequence: 0,
            step_at_us: None,
            work_at_us: None,
            paused_since_us: 0,
            paused_until_us: 0,
            full_until_us: None,
            stall: None,
            write: None,
            clocks: Clocks::default(),
            aim: None,
            flipped: None,
            refused: false,
            opened: None,
            checked_role: None,
        }
    }

    /// Whether clients know the host: it is no clone and was not given up.
    pub(crate) fn is_known_to_clients(&self) -> bool {
        !self.is_clone() && !self.is_abandoned
    }

    pub(crate) fn is_clone(&self) -> bool {
        self.id != self.machine
    }

    pub(crate) fn address_next(&self) -> &String {
        self.next_address.as_ref().unwrap_or(&self.address)
    }

    /// The ID of the next process, which is unique.
    pub(crate) fn next_process(&self) -> u64 {
        (self.machine.0 << 32) + self.boot + 1
    }

    /// Starts a process as the runtime does: opens the state machine, recovers the log, counts the
    /// start and creates the member.
    pub(crate) fn open(
        &mut self,
        application: &A,
        members: &[NodeId],
        options: jangada::raw::Options,
        (now, now_us): (Now, u64),
        seed: u64,
    ) -> Result<Running<A>, ExitReason> {
        let handle = self.disk.handle();
        let record = self.open_record(&handle)?;
        if let Some(witness) =
            record.state().boots.copy_seen_by.filter(|_| !self.forces_new_cluster)
        {
            return Err(ExitReason::Copy(witness));
        }
        let (machine, worker) = application.open_with_seed(&handle, self.id, seed)?;
        let saved = SavedState::recover(&handle).map_err(|e| ExitReason::Start(e.to_string()))?;
        let kept = saved.as_ref().map(|saved| saved.record.clone());
        let applied_state = match kept.or_else(|| machine.recovered()) {
            Some(bytes) => {
                AppliedState::decode(&bytes).map_err(|e| ExitReason::Start(e.to_string()))?
            }
            None => AppliedState::default(),
        };
        let RecoveredLog { wal, recovered, own, hard_state, log } =
            self.recover_log(&handle, &record, &applied_state, members, seed)?;
        let decided = Written::since(log.last_log_id(), &recovered);
        let time_ms = last_time_ms(&wal, &recovered)?;
        self.peers = KnownPeers::default();
        let boot_id = self.next_process();
        let time_s = u32::try_from(now.wall_ms / 1000).unwrap_or(u32::MAX / 2);
        let metadata = jangada::driver::MemberMetadata::decode(&recovered.metadata)
            .map_err(|error| ExitReason::Start(error.to_string()))?;
        self.peers.remember(&metadata);
        let boots =
            Boots::count(&record, boot_id, time_s, metadata.boots_min).map_err(OpenError::Io)?;
        let newest = recovered.configurations.last().map_or(Index(0), |(index, _)| *index);
        let directory =
            Directory::new(self.id, self.initial_cluster_state(), &self.given(), own, newest);
        let (moves, replaces) = (Moves::new(self.id), directory.advertised().replaces);
        let start = self.member_start(&recovered, time_ms, saved, options, seed);
        let (machine, seen) = Witness::new(machine, A::wrong_command);
        let member = Member::new(now, start, machine).map_err(|error| match error {
            StartError::Removed(id) => ExitReason::Removed(id),
            StartError::Version { .. } => ExitReason::TooOld,
            error => ExitReason::Start(error.to_string()),
        })?;
        Ok(Running {
            driver: Driver::new(member),
            wal,
            handle,
            record,
            worker,
            machine_worker: None,
            boot_id,
            since_us: now_us,
            boots,
            boot_count: boots.map_or(0, |boots| boots.count),
            directory,
            moves,
            replaces,
            // It reuses the numbers that were in flight, whose responses may still arrive.
            sequence: self.sequence.saturating_sub(REUSED_SEQUENCES),
            batch: 0,
            seen,
            jobs: VecDeque::new(),
            working: false,
            log_full: false,
            misled: false,
            preallocation: None,
            hard_state,
            log,
            decided,
            report: recovered.report,
        })
    }

    /// Reads the record of the member's own state. Creates it if the member has no log yet.
    pub(crate) fn open_record(
        &self,
        handle: &DiskHandle,
    ) -> Result<StateRecord<DiskHandle>, ExitReason> {
        if Wal::exists(handle)? {
            let log = LogStatus::of_existing(self.forces_new_cluster);
            return Ok(StateRecord::open(handle.clone(), log)?);
        }
        let record = StateRecord::open(handle.clone(), LogStatus::Absent)?;
        record.save()?;
        Ok(record)
    }

    /// Opens the log, after flipping a planned bit. Forces a new cluster if the flags ask for that.
    fn recover_log(
        &mut self,
        handle: &DiskHandle,
        record: &StateRecord<DiskHandle>,
        applied_state: &AppliedState,
        members: &[NodeId],
        seed: u64,
    ) -> Result<RecoveredLog, ExitReason> {
        if let Some(aim) = self.aim.take() {
            self.flipped = aim.flip(&self.disk, applied_state.applied.index);
        }
        let machine_holds = LastApplied {
            applied: applied_state.applied,
            configuration: match applied_state.membership.configuration() {
                none if *none == Configuration::default() => self.first(members),
                known => known.clone(),
            },
        };
        let (mut wal, mut recovered) = self.open_log(handle, &machine_holds, members, seed)?;
        let (hard_state, log) = (recovered.hard_state, recovered.range.clone());
        let at = [self.address.clone()];
        if self.forces_new_cluster || recovered.configuration.voters == [self.id] {
            let decides = Written::alone(self.id, hard_state, log.last_log_id());
            self.opened = Some(Opened { hard_state, log: log.clone(), decides });
        }
        if self.forces_new_cluster {
            let force = Force { own: self.id, addresses: &at, command: None };
            force_single_member(force, &mut wal, &mut recovered, applied_state, |_| Ok(()))?;
        }
        let own = own_list_entry(self.id, &at, record, &mut wal, &mut recovered, applied_state)?;
        Ok(RecoveredLog { wal, recovered, own, hard_state, log })
    }

    fn member_start(
        &self,
        recovered: &Recovered,
        time_ms: u64,
        saved: Option<SavedState>,
        options: jangada::raw::Options,
        seed: u64,
    ) -> MemberStart {
        MemberStart {
            id: self.id,
            group: 0,
            boot_id: self.next_process(),
            hard_state: recovered.hard_state,
            configuration: recovered.base_configuration.clone(),
            configurations: recovered.configurations.clone(),
            log: recovered.range.clone(),
            time_ms,
            metadata: recovered.metadata.clone(),
            level: self.program.level,
            faulty: recovered.faulty.clone(),
            recovering: recovered.recovering,
            saved,
            options,
            seed,
        }
    }

    fn initial_cluster_state(&self) -> InitialClusterState {
        match self.origin {
            MemberOrigin::Founds => InitialClusterState::Bootstrap,
            MemberOrigin::Joins => InitialClusterState::Join,
        }
    }

    fn given(&self) -> Vec<MemberAddress> {
        let given = self.given.iter();
        given.map(|(id, at)| MemberAddress { id: *id, addresses: vec![at.clone()] }).collect()
    }

    fn first(&self, members: &[NodeId]) -> Configuration {
        match self.origin {
            MemberOrigin::Founds => founded(members),
            MemberOrigin::Joins => Configuration::default(),
        }
    }

    pub(crate) fn open_log(
        &self,
        handle: &DiskHandle,
        machine: &LastApplied,
        members: &[NodeId],
        seed: u64,
    ) -> Result<(Wal<DiskHandle>, Recovered), ExitReason> {
        let (segment_bytes_min, segment_bytes_max) = SEGMENT_BYTES;
        let options = Options {
            segment_bytes_min,
            segment_bytes_max,
            // Half of the processes allocate their spares, and the others write zeros.
            allocate_from_batch_bytes: if seed.is_multiple_of(2) { u64::MAX } else { 0 },
            seed: Some(seed),
            ..Options::default()
        };
        if Wal::exists(handle)? {
            return Ok(Wal::open_with_progress(handle.clone(), options, machine)?);
        }
        let identity = Identity {
            cluster: CLUSTER,
            member: self.id.0,
            incarnation: self.incarnation,
            group: 0,
        };
        Ok(Wal::create(handle.clone(), options, identity, self.first(members))?)
    }

    /// What the log would recover if it lost all unsynced data now, with the state machine at
    /// `machine`. Uses a copy of the disk.
    pub(crate) fn read_back(
        &self,
        machine: &LastApplied,
    ) -> Result<(HardState, LogIdRange), ExitReason> {
        let copy = self.disk.durable_copy();
        let (_, recovered) = self.open_log(&copy.handle(), machine, &[], 0)?;
        Ok((recovered.hard_state, recovered.range))
    }

    /// Until when the disk delays the current sync, if it does.
    pub(crate) fn stalled_until(&self, now_us: u64) -> Option<u64> {
        let until_us = self.stall.map_or(0, |stall| stall.until_us);
        (now_us < until_us).then(|| until_us.min(now_us + STALL_POLL_US))
    }

    pub(crate) fn writes(&self) -> bool {
        let job = self.running.as_ref().and_then(|running| running.jobs.front());
        matches!(job, Some(Job::Write(_)))
    }

    pub(crate) fn log_space(&mut self) -> Option<Event> {
        let running = self.running.as_mut()?;
        let is_full = running.wal.space() == Space::Reserve;
        let changed = std::mem::replace(&mut running.log_full, is_full) != is_full;
        changed.then_some(if is_full { Event::LogFull } else { Event::LogHasSpace })
    }

    /// Whether the log should retry to create a segment although no write needs one.
    pub(crate) fn retries_space(&mut self) -> bool {
        let Some(running) = self.running.as_mut().filter(|running| running.log_full) else {
            return false;
        };
        running.wal.retry_space();
        running.wants_preparation()
    }

    /// Performs the first job on the production log.
    pub(crate) fn do_job(&mut self) -> Result<LogOutcome, ExitReason> {
        let Some(running) = self.running.as_mut() else {
            return Err(ExitReason::Start("a process that does not run has no jobs".to_owned()));
        };
        let job = running.jobs.front().expect("a job is in progress");
        let event = match job {
            Job::Write(batch) => match Log::append(&mut running.wal, batch) {
                Err(WalError::Full) => return Ok(LogOutcome::Full),
                result => {
                    result?;
                    Event::LogWritten(LogWritten { number: batch.number, last: batch.last })
                }
            },
            Job::Read(read) => {
                let entries = Log::read(&mut running.wal, read)?;
                Event::LogRead { reader: read.reader, entries }
            }
            Job::Purge(purge) => Event::LogPurged(Log::purge(&mut running.wal, purge)?),
            Job::Mend(mend) => match Log::repair(&mut running.wal, mend) {
                Err(WalError::Full) => return Ok(LogOutcome::Full),
                repaired => Event::Repaired(repaired?),
            },
            Job::Snapshot(_) => return running.snapshot_turn(),
            Job::State(_) => return running.run_state_job(),
        };
        running.jobs.pop_front();
        running.working = false;
        Ok(LogOutcome::Done(event))
    }

    pub(crate) fn prepare(&mut self) -> Result<(), ExitReason> {
        let Some(running) = self.running.as_mut() else { return Ok(()) };
        if let Some(preallocation) = running.preallocation.take() {
            match running.wal.prepared(preallocation.run(&running.handle)) {
                // Without space the log continues with its existing segments.
                Ok(()) | Err(WalError::Full) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

impl<A: Application> Running<A> {
    pub(crate) fn save_addresses(&self, addresses: &OwnAddresses) -> io::Result<()> {
        addresses.save(&self.record)
    }

    /// If marking the disk fails, the peers will recognise the copy again.
    pub(crate) fn mark_copy(&self, witness: NodeId) {
        if let Some(boots) = self.boots {
            let _ = boots.mark_copy(&self.record, witness);
        }
    }

    pub(crate) fn wants_preparation(&mut self) -> bool {
        if self.preallocation.is_some() {
            return false;
        }
        self.preallocation = self.wal.preallocation();
        self.preallocation.is_some()
    }

    fn snapshot_turn(&mut self) -> Result<LogOutcome, ExitReason> {
        let Some(Job::Snapshot(mut work)) = self.jobs.pop_front() else {
            return Err(ExitReason::Start("the first job is another one".to_owned()));
        };
        self.working = false;
        match work.step().map_err(ExitReason::Start)? {
            StepResult::Done => Ok(LogOutcome::Done(Event::SnapshotWorked(work))),
            StepResult::More | StepResult::Wait(_) => {
                self.jobs.push_back(Job::Snapshot(work));
                Ok(LogOutcome::More)
            }
        }
    }

    fn run_state_job(&mut self) -> Result<LogOutcome, ExitReason> {
        let Some(Job::State(job)) = self.jobs.pop_front() else {
            return Err(ExitReason::Start("the first job is another one".to_owned()));
        };
        self.working = false;
        Ok(LogOutcome::Done(Event::StateJobDone(job.run(&self.handle)?)))
    }

    /// The state machine, wherever it is.
    pub(crate) fn machine(&self) -> &A::StateMachine {
        let job = self.machine_worker.as_ref().and_then(|worker| worker.job.as_ref());
        job.map_or_else(|| self.driver.member().machine(), |(work, _)| work.machine()).machine()
    }

    pub(crate) fn is_busy(&self) -> bool {
        !self.jobs.is_empty() || !self.driver.events().is_empty()
    }

    pub(crate) fn log_bytes(&self) -> u64 {
        self.wal.bytes()
    }

    pub(crate) fn worker(&mut self) -> &mut A::Worker {
        &mut self.worker
    }
}

fn founded(members: &[NodeId]) -> Configuration {
    let addresses = members.iter().map(|id| (*id, vec![first_address(*id)])).collect();
    Configuration { addresses, ..Configuration::of_voters(members.iter().copied()) }
}
