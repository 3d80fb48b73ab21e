//! Applies the same commands to several copies of a state machine, without a cluster.
//!
//! A simulated cluster runs so fast that its members read the same second from a real clock. And
//! there, several causes of a difference coincide. Here, each copy varies one circumstance.

use std::fmt::Debug;
use std::io;
use std::time::Duration;

use jangada::driver::{AppliedState, WholeState};
use jangada::raw::{SnapshotSupport, StateMachine};
use jangada_entry::{Entry, EntryBuilder, EntryType, ProposalId};
use jangada_raft::{Index, LogId, NodeId, Term};

use crate::application::comparison::{Comparison, NOT_DETERMINISTIC, Replica};
use crate::application::files::BATCHES_PER_IMAGE;
use crate::choices::Choices;
use crate::disk::{DiskHandle, SimDisk};
use crate::invariants::Violation;

/// How many commands each copy applies. It is a multiple of the interval between images, so that
/// the files of a durable state machine are imaged in the middle of the last batch.
const COMMANDS: u64 = 6 * BATCHES_PER_IMAGE;

/// The cluster time of the first command, and between commands, in milliseconds.
const TIME_MS: (u64, u64) = (1_700_000_000_000, 50);

/// The batch size of the copy that does not apply commands one by one.
const BATCH_ENTRIES: usize = 7;

/// Advice for a copy that differs only with longer batches.
const BATCHED: &str = "Check that no result depends on where a batch ends.";

pub(crate) type Open<M> = dyn Fn(&DiskHandle, NodeId) -> io::Result<M> + Send + Sync;
pub(crate) type Make = dyn Fn(&mut Choices, u64) -> Vec<u8> + Send + Sync;

/// Compares a first copy with a second one, with one that crashes within a batch, one with longer
/// batches, one that loads its own snapshots, and one that runs later. The last of these takes a
/// second of real time.
pub(crate) fn check<M: StateMachine<Reply: Debug>>(
    open: &Open<M>,
    make: &Make,
    comparison: &Comparison,
) -> Result<(), Violation> {
    let entries = entries(make, M::COMMAND_VERSION);
    let start = |name: &str, disk: &SimDisk| {
        let machine = open(&disk.handle(), NodeId(1)).map_err(|error| Violation {
            invariant: "a member starts on what its disk holds",
            seen: format!("{name} cannot be opened: {error}"),
        })?;
        let replica = comparison.follow(name.to_owned(), &machine);
        Ok::<_, Violation>(Instance { machine, replica, state: AppliedState::default() })
    };
    let agree = || comparison.difference().map_or(Ok(()), Err);

    start("a first copy", &SimDisk::new())?.apply(&entries, 1);
    start("a second copy", &SimDisk::new())?.apply(&entries, 1);
    agree()?;

    let (disk, (before, last)) = (SimDisk::new(), entries.split_at(entries.len() - 1));
    let mut crashing = start("a copy", &disk)?;
    crashing.apply(before, 1);
    crashing.machine.apply(last, &mut Vec::new());
    disk.kill_process();
    drop(crashing);
    start("a copy that crashed in the middle of a batch", &disk)?;
    agree()?;

    let mut batched = start("a copy", &SimDisk::new())?;
    batched.replica.happened("with longer batches", BATCHED);
    batched.apply(&entries, BATCH_ENTRIES);
    agree()?;

    let mut instance = start("a copy", &SimDisk::new())?;
    if instance.machine.snapshots() == SnapshotSupport::Whole {
        for batch in entries.chunks(BATCH_ENTRIES) {
            instance.apply(batch, 1);
            let (saved, state) = (WholeState::of(&instance.machine).into_bytes(), instance.state);
            instance = Instance { state, ..start("a copy", &SimDisk::new())? };
            instance.load(&saved)?;
        }
        agree()?;
    }

    std::thread::sleep(Duration::from_secs(1));
    let mut late = start("a copy", &SimDisk::new())?;
    late.replica.happened("one second later", NOT_DETERMINISTIC);
    late.apply(&entries, 1);
    agree()
}

fn entries(make: &Make, version: u16) -> Vec<Entry> {
    let mut choices = Choices::of_seed(0);
    let entry = |number: u64| {
        let command = make(&mut choices, number);
        let mut buffer = EntryBuilder::buffer(command.len());
        buffer.extend_from_slice(&command);
        let proposal_id = ProposalId { boot_id: 1, sequence: number };
        let builder = EntryBuilder::new(buffer, EntryType::Command, version, 0, proposal_id);
        builder.stamp(LogId { index: Index(number), term: Term(1) }, TIME_MS.0 + number * TIME_MS.1)
    };
    (1..=COMMANDS).map(entry).collect()
}

struct Instance<M> {
    machine: M,
    replica: Replica,
    state: AppliedState,
}

impl<M: StateMachine<Reply: Debug>> Instance<M> {
    fn apply(&mut self, entries: &[Entry], batch_entries: usize) {
        for batch in entries.chunks(batch_entries) {
            let mut results = Vec::new();
            self.machine.log_durable(batch[batch.len() - 1].log_id().index);
            self.replica.applying(batch);
            self.machine.apply(batch, &mut results);
            assert!(results.len() == batch.len(), "one outcome for each command");
            self.replica.applied(batch, &results);
            for (entry, result) in batch.iter().zip(&results) {
                self.state.chain(entry.log_id(), entry.header().time_ms, result.digest);
            }
            self.machine.end_batch(self.state.applied.index, self.state.encode());
            self.replica.compare_state(&self.machine, self.state.applied);
        }
    }

    fn load(&mut self, saved: &[u8]) -> Result<(), Violation> {
        self.machine.load(saved).map_err(|error| Violation {
            invariant: "`load` accepts what `save` has written",
            seen: format!("after #{}: {error}", self.state.applied.index),
        })?;
        self.replica.loaded_snapshot();
        self.replica.compare_state(&self.machine, self.state.applied);
        Ok(())
    }
}
