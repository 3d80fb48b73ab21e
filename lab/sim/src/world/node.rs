//! A node of the simulated world: its disk and its current process.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range as Span;
use std::sync::Arc;

use jangada::driver::Now;
use jangada::identity::{Boots, StateRecord};
use jangada::raw::{InitialClusterState, MemberAddress, Placement, StateMachine, Versions};
use jangada_net::handshake::{NEWEST_VERSION, PeerKey, PublicKey};
use jangada_raft::{Configuration, HardState, LogIdRange, NodeId, RoleKind, Term};
use jangada_wal::{Identity, LastApplied, Options, Recovered, Report, Wal};

use crate::application::{Application, Recorder, SharedObservations};
use crate::disk::corruption::BitFlipTarget;
use crate::disk::ledger::Corruption;
use crate::disk::{DiskHandle, SimDisk};
use crate::invariants::Written;
use crate::runtime::process::Process;
use crate::runtime::{
    self, EndpointStart, ExitReason, Found, PeerSettings, Recovery, Settings, Transports,
};
use crate::world::addresses::first_address;
use crate::world::clocks::Clocks;
use crate::world::gray_failures::{PendingWrite, Stall};
use crate::world::programs::Program;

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
    /// It joins once a member has listed it.
    Asks,
    /// It is declared, and joins once a leader has admitted it.
    Waits,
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
    /// Where its state machine runs; `None` for where that asks to.
    pub(crate) placement: Option<Placement>,
    /// Whether the member was removed and has stopped. It never starts again.
    pub(crate) gone: bool,
    /// Whether the operator has given it up and forced a new cluster from another member.
    pub(crate) is_abandoned: bool,
    /// Whether it will start with the flag that makes it the only voter.
    pub(crate) forces_new_cluster: bool,
    /// Whether it lacks the guards against lost and older disks, which are not in the Raft paper.
    pub(crate) is_unguarded: bool,
    /// The address at which the process listens.
    pub(crate) address: String,
    /// The address of the next process, if it differs.
    pub(crate) next_address: Option<String>,
    /// The members and their addresses in the flags.
    pub(crate) given: BTreeMap<NodeId, String>,
    /// The peers that have ever heard it, and so can recognise it at another address.
    pub(crate) heard_by: BTreeSet<NodeId>,
    pub(crate) key: Arc<PeerKey>,
    /// The keys in the member list with which it has joined.
    pub(crate) peer_keys: BTreeMap<NodeId, PublicKey>,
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
    /// Whether it runs on an empty disk while the member's volume is missing.
    pub(crate) is_stand_in: bool,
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

/// A member's process, and what the world tracks about it. All of it is lost when the process ends.
pub(crate) struct Running<A: Application> {
    pub(crate) process: Process<Recorder<A::StateMachine>>,
    record: StateRecord<DiskHandle>,
    worker: A::Worker,
    /// Until when the state machine's job is slow.
    pub(crate) slow_until_us: u64,
    pub(crate) boot_id: u64,
    pub(crate) since_us: u64,
    /// The number of starts on this disk; `None` if the disk was full.
    pub(crate) boots: Option<Boots>,
    /// What its transport starts from, until it has started.
    pub(crate) endpoint: Option<EndpointStart>,
    /// When the process of each peer that it has heard last was started.
    pub(crate) heard: BTreeMap<NodeId, u64>,
    /// The sequence number of the last proposal.
    pub(crate) sequence: u64,
    /// The number of the last read.
    pub(crate) batch: u64,
    pub(crate) seen: SharedObservations,
    /// Whether a turn of the log is in progress.
    pub(crate) is_logging: bool,
    /// Whether a piece of the first task is in progress.
    pub(crate) has_begun_task: bool,
    /// Whether it has received a part of a diverged state, and has not rejected it yet.
    pub(crate) misled: bool,
    /// The contents of the log at the start.
    pub(crate) hard_state: HardState,
    pub(crate) log: LogIdRange,
    /// The entry that was appended before the member ran.
    pub(crate) decided: Option<Written>,
    /// What the log's recovery has found.
    pub(crate) report: Report,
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
            placement: None,
            gone: false,
            is_abandoned: false,
            forces_new_cluster: false,
            is_unguarded: false,
            address: first_address(id),
            next_address: None,
            given: BTreeMap::new(),
            heard_by: BTreeSet::new(),
            key: Arc::new(PeerKey::generate()),
            peer_keys: BTreeMap::new(),
            flags: None,
            is_stopping: false,
            stopped_until_us: 0,
            ended_us: 0,
            disk: SimDisk::new(),
            was_copied: false,
            was_cloned: false,
            is_stand_in: false,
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

    /// Opens the state machine and starts a process, after flipping a planned bit of the log.
    pub(crate) fn open(
        &mut self,
        application: &A,
        members: &[NodeId],
        options: jangada::raw::Options,
        (now, now_us): (Now, u64),
        seed: u64,
    ) -> Result<Running<A>, ExitReason> {
        let disk = self.disk.handle();
        let (machine, worker) = application.open_with_seed(&disk, self.id, seed)?;
        let settings = Settings { member: options, now, ..self.settings(members, seed) };
        let mut at_start = None;
        let mut recovery =
            runtime::recover(&disk, &settings, machine.recovered(), &mut |found| match found {
                Found::State(state) => {
                    let flip = |aim: BitFlipTarget| aim.flip(&self.disk, state.applied.index);
                    self.flipped = self.aim.take().and_then(flip);
                }
                Found::Log(recovered) => at_start = Some(self.found_log(recovered, now)),
            })?;
        let (hard_state, range) = at_start.expect("a recovery finds a log");
        let (machine, seen) = Recorder::new(machine, self.placement, A::wrong_command);
        let started = recovery.start_host(machine, None)?;
        let endpoint = Some(EndpointStart::new(&recovery, &settings, self.peer_settings()));
        let Recovery { log, recovered, record, boots, .. } = recovery;
        Ok(Running {
            process: Process::new(started, log, disk),
            record,
            worker,
            slow_until_us: 0,
            boot_id: settings.boot_id,
            since_us: now_us,
            boots,
            endpoint,
            heard: BTreeMap::new(),
            // It reuses the numbers that were in flight, whose responses may still arrive.
            sequence: self.sequence.saturating_sub(REUSED_SEQUENCES),
            batch: 0,
            seen,
            is_logging: false,
            has_begun_task: false,
            misled: false,
            hard_state,
            decided: Written::since(range.last_log_id(), &recovered),
            log: range,
            report: recovered.report,
        })
    }

    /// Notes the log that a start has found, if that start may append an entry to it.
    fn found_log(&mut self, recovered: &Recovered, now: Now) -> (HardState, LogIdRange) {
        let (hard_state, log) = (recovered.hard_state, recovered.range.clone());
        if self.forces_new_cluster || recovered.configuration.voters == [self.id] {
            let term = match self.forces_new_cluster {
                true => hard_state.term.after_force(Some(now.wall_ms)),
                false => Term(hard_state.term.0 + 1),
            };
            let decides = Written::alone(self.id, term, log.last_log_id());
            self.opened = Some(Opened { hard_state, log: log.clone(), decides });
        }
        (hard_state, log)
    }

    /// The settings of the next process, with the default limits and at time 0.
    fn settings(&self, members: &[NodeId], seed: u64) -> Settings {
        let (segment_bytes_min, segment_bytes_max) = SEGMENT_BYTES;
        Settings {
            identity: Identity {
                cluster: CLUSTER,
                member: self.id.0,
                incarnation: self.incarnation,
                group: 0,
            },
            first: self.first(members),
            witnesses: (!self.is_unguarded).then_some(runtime::INITIAL_MEMBERS),
            raises_boot_count: !self.is_unguarded,
            addresses: vec![self.address.clone()],
            forces_new_cluster: self.forces_new_cluster,
            log: Options {
                segment_bytes_min,
                segment_bytes_max,
                // Half of the processes allocate their spares, and the others write zeros.
                allocate_from_batch_bytes: if seed.is_multiple_of(2) { u64::MAX } else { 0 },
                seed: Some(seed),
                ..Options::default()
            },
            member: jangada::raw::Options::default(),
            level: self.program.level,
            boot_id: self.next_process(),
            boots_min: 0,
            seed,
            now: Now { monotonic_us: 0, wall_ms: 0 },
        }
    }

    fn peer_settings(&self) -> PeerSettings {
        let given = self.given.iter().filter(|(id, _)| **id != self.id);
        let given = given.chain([(&self.id, &self.address)]);
        PeerSettings {
            listens_at: Some(self.address.clone()),
            members: given
                .map(|(id, at)| MemberAddress { id: *id, addresses: vec![at.clone()] })
                .collect(),
            initial_cluster_state: match self.origin {
                MemberOrigin::Founds => InitialClusterState::Bootstrap,
                _ => InitialClusterState::Join,
            },
            seeds: Vec::new(),
            key: Arc::clone(&self.key),
            peer_keys: self.peer_keys.clone(),
            wire: self.program.wire,
            limits: Transports::limits(),
        }
    }

    fn first(&self, members: &[NodeId]) -> Configuration {
        match self.origin {
            MemberOrigin::Founds => founded(members),
            _ => Configuration::default(),
        }
    }

    pub(crate) fn open_log(
        &self,
        handle: &DiskHandle,
        machine: &LastApplied,
        members: &[NodeId],
        seed: u64,
    ) -> Result<(Wal<DiskHandle>, Recovered), ExitReason> {
        runtime::open_log(handle, &self.settings(members, seed), machine)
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
        self.running.as_ref().is_some_and(|running| running.process.next_write().is_some())
    }
}

impl<A: Application> Running<A> {
    /// If marking the disk fails, the peers will recognise the copy again.
    pub(crate) fn mark_copy(&self, reporter: NodeId) {
        if let Some(boots) = self.boots {
            let _ = boots.mark_copy(&self.record, reporter);
        }
    }

    /// The state machine, wherever it is.
    pub(crate) fn machine(&self) -> &A::StateMachine {
        self.process.machine().machine()
    }

    pub(crate) fn log_bytes(&self) -> u64 {
        self.process.log.shared.wal().bytes()
    }

    pub(crate) fn worker(&mut self) -> &mut A::Worker {
        &mut self.worker
    }
}

fn founded(members: &[NodeId]) -> Configuration {
    let addresses = members.iter().map(|id| (*id, vec![first_address(*id)])).collect();
    Configuration { addresses, ..Configuration::of_voters(members.iter().copied()) }
}
