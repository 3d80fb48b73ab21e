//! **Unstable.** The replicated state machine of a simulation. An [`Application`] runs any state
//! machine of the byte layer, and [`tally`] is the smallest example.
//! [`Simulation`](crate::Simulation) takes a typed one. The server's store is in the package
//! `jangada-sim-etcd`.

pub mod exactly_once;
pub mod joining;
pub mod tally;

pub(crate) mod calls;
pub(crate) mod comparison;
pub(crate) mod files;
pub mod outline;
pub(crate) mod subject;

use std::fmt::Debug;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use bytes::Bytes;
use jangada::driver::Bound;
use jangada::raw::{
    ApplyResult, BatchEnd, DigestView, NextTimer, Placement, SnapshotError, SnapshotReader,
    SnapshotStage, SnapshotSupport, SnapshotView, StateMachine, Versions,
};
use jangada_entry::{Entry, EntryBuilder, EntryType, Header};
use jangada_raft::{Index, NodeId};

use crate::application::joining::Joining;
use crate::choices::Choices;
use crate::disk::DiskHandle;
use crate::invariants::AppliedCommand;

/// A state machine for a simulated world.
pub trait Application {
    /// The state machine.
    type StateMachine: StateMachine<Reply: Debug>;

    /// Background work of the state machine, such as commits to its storage engine; `()` if none.
    type Worker;

    /// Opens the state machine when a member starts. A persistent one reads its state from the
    /// member's simulated disk. An in-memory one starts empty.
    ///
    /// # Errors
    /// If the disk fails, for example because the process crashes during the call.
    fn open(
        &self,
        disk: &DiskHandle,
        member: NodeId,
    ) -> io::Result<(Self::StateMachine, Self::Worker)>;

    /// Like [`Application::open`], for a state machine that draws its settings from `seed`. Each
    /// start has another seed.
    ///
    /// # Errors
    /// As [`Application::open`].
    fn open_with_seed(
        &self,
        disk: &DiskHandle,
        member: NodeId,
        _seed: u64,
    ) -> io::Result<(Self::StateMachine, Self::Worker)> {
        self.open(disk, member)
    }

    /// Does one piece of background work. Returns the delay until the next call, in microseconds,
    /// or `None` to wait until a command has been applied.
    ///
    /// # Errors
    /// If the disk fails. The process then exits.
    fn work(&self, worker: &mut Self::Worker, now_us: u64) -> io::Result<Option<u64>>;

    /// The server's part in joining, if it is to have one in this run.
    fn joining(&self, _: &mut Choices) -> Option<Joining<Self::StateMachine>> {
        None
    }

    /// The buffers of the state machine and their limits. The world checks them periodically.
    fn bounds(&self, _: &Self::StateMachine) -> Vec<Bound> {
        Vec::new()
    }

    /// The command that a faulty state machine applies instead of `command`. Its effects differ,
    /// but its reply has the same type. `None` if there is no such command.
    fn wrong_command(_command: &[u8]) -> Option<Bytes> {
        None
    }

    /// Formats a command for the timeline of a failed run.
    fn describe(&self, command: &[u8]) -> String {
        format!("\"{}\"", command.escape_ascii())
    }
}

/// The observations of a [`Recorder`] that the world has not processed yet.
pub(crate) type SharedObservations = Arc<Mutex<Observations>>;

/// What a [`Recorder`] has recorded, and the fault that the world has planned for it.
#[derive(Debug, Default)]
pub(crate) struct Observations {
    /// The commands applied since the world last took the observations.
    pub(crate) commands: Vec<AppliedCommand>,
    /// Whether to replace the next command that [`Application::wrong_command`] can replace.
    pub(crate) fault_pending: bool,
    /// Whether a command was replaced since then.
    pub(crate) fault_injected: bool,
}

fn lock(seen: &SharedObservations) -> MutexGuard<'_, Observations> {
    seen.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Takes the observations and keeps the pending fault.
pub(crate) fn take(seen: &SharedObservations) -> Observations {
    let mut observed = lock(seen);
    let fault_pending = observed.fault_pending;
    std::mem::replace(&mut observed, Observations { fault_pending, ..Observations::default() })
}

/// Plans or cancels the replacement of a command.
pub(crate) fn set_fault_pending(seen: &SharedObservations, fault_pending: bool) {
    lock(seen).fault_pending = fault_pending;
}

/// Wraps a state machine. Records the commands that it applies, and replaces one when a fault is
/// pending.
#[derive(Debug)]
pub struct Recorder<M> {
    machine: M,
    /// Overrides where the state machine runs.
    placement: Option<Placement>,
    wrong_command: fn(&[u8]) -> Option<Bytes>,
    seen: SharedObservations,
}

impl<M: StateMachine> Recorder<M> {
    pub(crate) fn new(
        machine: M,
        placement: Option<Placement>,
        wrong_command: fn(&[u8]) -> Option<Bytes>,
    ) -> (Recorder<M>, SharedObservations) {
        let seen = SharedObservations::default();
        (Recorder { machine, placement, wrong_command, seen: Arc::clone(&seen) }, seen)
    }

    /// The wrapped state machine.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// A copy of the batch in which one command is replaced by a wrong one. Returns `None` if no
    /// fault is pending or no command can be replaced.
    fn with_wrong_command(&self, commands: &[Entry]) -> Option<Vec<Entry>> {
        let mut observed = lock(&self.seen);
        if !observed.fault_pending {
            return None;
        }
        let wrong_command = |entry: &Entry| (self.wrong_command)(entry.payload());
        let (place, other) = commands
            .iter()
            .enumerate()
            .find_map(|(place, entry)| Some((place, wrong_command(entry)?)))?;
        let Header { log_id, version, time_ms, lease_time_ms, proposal_id: origin, group, .. } =
            commands[place].header();
        let mut buffer = EntryBuilder::buffer(other.len());
        buffer.extend_from_slice(&other);
        let builder = EntryBuilder::new(buffer, EntryType::Command, version, group, origin);
        let mut taken = commands.to_vec();
        taken[place] = builder.with_lease_time(lease_time_ms).stamp(log_id, time_ms);
        (observed.fault_pending, observed.fault_injected) = (false, true);
        Some(taken)
    }
}

/// Records the commands of a batch with the digests of their results.
fn record<R>(seen: &SharedObservations, commands: &[Entry], results: &[ApplyResult<R>]) {
    assert!(results.len() == commands.len(), "one outcome for each command");
    let mut observed = lock(seen);
    for (entry, result) in commands.iter().zip(results) {
        let header = entry.header();
        observed.commands.push(AppliedCommand {
            log_id: header.log_id,
            payload_crc: header.payload_crc,
            time_ms: header.time_ms,
            proposal_id: header.proposal_id,
            digest: result.digest,
        });
    }
}

impl<M: StateMachine> StateMachine for Recorder<M> {
    type Reply = M::Reply;

    const COMMAND_VERSION: u16 = M::COMMAND_VERSION;
    const CHECKSUM_INTERVAL: u64 = M::CHECKSUM_INTERVAL;
    const GUARDS_REPLAY: bool = M::GUARDS_REPLAY;

    fn checksum(&self, command_version: u16) -> Option<u64> {
        self.machine.checksum(command_version)
    }

    fn placement(&self) -> Placement {
        self.placement.unwrap_or_else(|| self.machine.placement())
    }

    fn compares_states(&self) -> bool {
        self.machine.compares_states()
    }

    fn digest_view(&self) -> Option<DigestView> {
        self.machine.digest_view()
    }

    fn next_timer(&self, command_version: u16) -> Option<NextTimer> {
        self.machine.next_timer(command_version)
    }

    fn versions_changed(&mut self, versions: Versions) {
        self.machine.versions_changed(versions);
    }

    fn recovered(&self) -> Option<Bytes> {
        self.machine.recovered()
    }

    fn apply(&mut self, _: &[Entry], _: &mut Vec<ApplyResult<M::Reply>>) {
        unreachable!("a member calls only `apply_batch`");
    }

    fn apply_batch(
        &mut self,
        commands: &[Entry],
        results: &mut Vec<ApplyResult<M::Reply>>,
        finish: impl FnOnce(&mut Vec<ApplyResult<M::Reply>>) -> BatchEnd,
    ) {
        let (before, taken) = (results.len(), self.with_wrong_command(commands));
        self.machine.apply_batch(taken.as_deref().unwrap_or(commands), results, |results| {
            record(&self.seen, commands, &results[before..]);
            finish(results)
        });
    }

    fn begin_history(&mut self, date_ms: u64) {
        self.machine.begin_history(date_ms);
    }

    fn commits_each_batch(&self) -> bool {
        self.machine.commits_each_batch()
    }

    fn is_essential(&self, version: u16, command: &[u8]) -> bool {
        self.machine.is_essential(version, command)
    }

    fn log_durable(&mut self, index: Index) {
        self.machine.log_durable(index);
    }

    fn poll_prefetch(&mut self, entries: &[Entry], waker: &Waker) -> Poll<usize> {
        self.machine.poll_prefetch(entries, waker)
    }

    fn is_long(&self, entries: &[Entry]) -> bool {
        self.machine.is_long(entries)
    }

    fn is_write_delayed(&self) -> bool {
        self.machine.is_write_delayed()
    }

    fn is_write_stalled(&self) -> bool {
        self.machine.is_write_stalled()
    }

    fn durable_index(&self) -> Index {
        self.machine.durable_index()
    }

    fn persist(&mut self) {
        self.machine.persist();
    }

    fn snapshots(&self) -> SnapshotSupport {
        self.machine.snapshots()
    }

    fn view(&self) -> SnapshotView {
        self.machine.view()
    }

    fn load(&mut self, input: &mut dyn io::Read) -> Result<(), SnapshotError> {
        self.machine.load(input)
    }

    fn snapshot(
        &mut self,
        resume: Option<&[u8]>,
    ) -> Result<Box<dyn SnapshotReader>, SnapshotError> {
        self.machine.snapshot(resume)
    }

    fn stage(&mut self) -> Result<Box<dyn SnapshotStage>, SnapshotError> {
        self.machine.stage()
    }

    fn installed(&mut self) {
        self.machine.installed();
    }
}
