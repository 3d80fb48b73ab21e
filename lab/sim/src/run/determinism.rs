//! Applies the same commands to several copies of a state machine, without a cluster.
//!
//! A simulated cluster runs so fast that its members read the same second from a real clock. There,
//! several causes of a difference also coincide, and only luck crashes a member at the worst
//! moment. Here, each copy varies one circumstance, and a copy crashes at every moment that the
//! simulator can see.

use std::fmt::Debug;
use std::time::Duration;

use jangada::driver::AppliedState;
use jangada::raw::{
    BatchEnd, SnapshotError, SnapshotReader, SnapshotStage, SnapshotSupport, StateMachine,
    StepResult,
};
use jangada::replica::SessionCommand;
use jangada::{Replicated, SessionId, SnapshotView};
use jangada_entry::{Entry, EntryBuilder, EntryType, ProposalId};
use jangada_raft::{Index, LogId, Term};

use crate::application::calls::CallCounter;
use crate::application::comparison::{Comparison, NOT_DETERMINISTIC};
use crate::application::subject::{INSTALLABLE, Source, Start, Subject, describe, encode};
use crate::choices::Choices;
use crate::clients::proposers::Generate;
use crate::disk::DirectoryImage;
use crate::invariants::Violation;
use crate::run::real_clock::{self, Trial};

/// How many entries each copy applies.
const ENTRIES: u64 = 192;

/// The cluster time of the first entry, and between entries, in milliseconds.
pub(super) const TIME_MS: (u64, u64) = (1_700_000_000_000, 50);

/// The batch size of the copies that do not apply entries one by one.
const BATCH_ENTRIES: usize = 7;

/// Of each so many entries, the last seven open a session, use it and close it. A durable state
/// machine thus gets records to insert, to replace and to delete.
const SESSION_PERIOD: u64 = 16;

/// How many batches a durable state machine crashes in. Each crash opens its engine once more.
const CRASHING_BATCHES: usize = 6;

/// The bytes of entries between the syncs of that copy: few enough for a second sync to happen.
const CRASHING_SYNC_AFTER_BYTES: u64 = 1 << 10;

/// The batches from one snapshot to the next.
const BATCHES_PER_SNAPSHOT: usize = 5;

/// The size of the chunks in which a durable state is sent.
const CHUNK_BYTES: usize = 1 << 20;

/// Advice for a copy that differs only with longer batches.
const BATCHED: &str = "Check that no result depends on where a batch ends.";

/// Compares a first copy with a second one, with one that runs a second of real time later, with
/// one that has longer batches, with those that crash within a batch, and with one that installs
/// snapshots. Then looks for uses of the real clock.
pub(crate) fn check<S: Replicated<Command: Debug, Reply: Debug>>(
    source: &Source<S>,
    generate: &Generate<S>,
    comparison: &Comparison,
) -> Result<(), Violation> {
    let copies = Copies { source, comparison, entries: entries::<S>(generate, 0, TIME_MS.0) };
    copies.start("a first copy")?.apply(&copies.entries, 1)?;
    copies.start("a second copy")?.apply(&copies.entries, 1)?;

    // This copy precedes the others, which would otherwise get the blame when a second passes.
    std::thread::sleep(Duration::from_secs(1));
    let mut late = copies.start("a copy")?;
    late.subject.tracker.happened("one second later", NOT_DETERMINISTIC);
    late.apply(&copies.entries, 1)?;

    let mut batched = copies.start("a copy")?;
    batched.subject.tracker.happened("with longer batches", BATCHED);
    batched.apply(&copies.entries, BATCH_ENTRIES)?;

    copies.check_crashes()?;
    copies.check_snapshots()?;

    real_clock::check(comparison, &|comparison, Trial { name, seed, start_ms }| {
        let copies = Copies { source, comparison, entries: entries::<S>(generate, seed, start_ms) };
        copies.start(name)?.apply(&copies.entries, BATCH_ENTRIES)?;
        Ok(copies.entries.iter().map(|entry| describe::<S>(entry.payload()) + " ").collect())
    })
}

/// The log that all copies apply. A command's number is its index.
pub(super) fn entries<S: Replicated<Command: Debug>>(
    generate: &Generate<S>,
    seed: u64,
    start_ms: u64,
) -> Vec<Entry> {
    let mut choices = Choices::of_seed(seed);
    let log_id = |index| LogId { index: Index(index), term: Term(1) };
    let time_ms = |index| start_ms + index * TIME_MS.1;
    let entry = |index: u64| {
        let (command, version) = encode::<S>(&generate(&mut choices, index));
        let opened = index - index % SESSION_PERIOD + SESSION_PERIOD - 7;
        let session = SessionId::opened_by(0, log_id(opened), time_ms(opened));
        let command = &command[..];
        let envelope = match index.checked_sub(opened) {
            None => SessionCommand::Plain(command),
            Some(0) => SessionCommand::Open,
            Some(6) => SessionCommand::Close(session),
            Some(serial) => {
                SessionCommand::Propose { session, serial, answered_up_to: serial - 1, command }
            }
        };
        let proposal_id = ProposalId { boot_id: 1, sequence: index };
        EntryBuilder::new(envelope.encode(), EntryType::Command, version, 0, proposal_id)
            .with_lease_time(time_ms(index) - time_ms(0))
            .stamp(log_id(index), time_ms(index))
    };
    (1..=ENTRIES).map(entry).collect()
}

/// What all copies have in common.
struct Copies<'a, S: Replicated> {
    source: &'a Source<S>,
    comparison: &'a Comparison,
    entries: Vec<Entry>,
}

impl<S: Replicated<Reply: Debug>> Copies<'_, S> {
    /// Starts an empty copy. A durable one syncs only its first batch.
    fn start(&self, name: &str) -> Result<Instance<S>, Violation> {
        self.start_from(name.to_owned(), None, u64::MAX)
    }

    fn start_from(
        &self,
        name: String,
        image: Option<DirectoryImage>,
        sync_after_bytes: u64,
    ) -> Result<Instance<S>, Violation> {
        let start = Start { name, image, sync_after_bytes, disk: None };
        let subject = Subject::open(self.source, start, self.comparison, &CallCounter::default())?;
        self.comparison.check()?;
        Ok(Instance { state: subject.recovered_state(), subject })
    }

    /// Restarts a durable state machine from each image of its first batches.
    fn check_crashes(&self) -> Result<(), Violation> {
        let mut crashing = self.start_from("a copy".to_owned(), None, CRASHING_SYNC_AFTER_BYTES)?;
        let Some(files) = crashing.subject.files() else { return Ok(()) };
        let mut checked = None;
        for batch in self.entries.chunks(BATCH_ENTRIES).take(CRASHING_BATCHES) {
            let synced = crashing.subject.durable_index();
            files.start_recording();
            crashing.apply(batch, BATCH_ENTRIES)?;
            for image in files.finish_recording() {
                let crash = Some((image.clone(), synced));
                if crash != checked {
                    self.restart(image, batch, synced)?;
                    checked = crash;
                }
            }
        }
        Ok(())
    }

    /// Starts a copy from an image that was taken within `batch`, after a sync up to `synced`. The
    /// copy then applies the rest of the log, so that its replies show what no checksum does.
    fn restart(
        &self,
        image: DirectoryImage,
        batch: &[Entry],
        synced: Index,
    ) -> Result<(), Violation> {
        let name = format!("a copy that crashed within `apply` of {}", self.comparison.list(batch));
        let mut restarted = self.start_from(name, Some(image), u64::MAX)?;
        let mark = restarted.state.applied.index;
        if mark < synced {
            return Err(Violation {
                invariant: "what `sync` has covered survives a crash",
                seen: format!(
                    "a copy has synced up to #{synced}, but restarts with the mark of #{mark}.\n\
                     Check that `sync` writes all earlier transactions to the files."
                ),
            });
        }
        restarted.apply(&self.entries[mark.0 as usize..], self.entries.len())
    }

    /// Has one copy install the snapshots of another, which applies a further batch before its view
    /// is written. The receiver has an older state, so a `load` that keeps some of it shows too.
    fn check_snapshots(&self) -> Result<(), Violation> {
        let (mut sender, mut receiver) = (self.start("a copy")?, self.start("a copy")?);
        for round in self.entries.as_chunks::<{ BATCHES_PER_SNAPSHOT * BATCH_ENTRIES }>().0 {
            let (before, after) = round.split_at(round.len() - BATCH_ENTRIES);
            sender.apply(before, BATCH_ENTRIES)?;
            let last = self.comparison.list(before.last());
            let failed = |problem: String| Violation {
                invariant: INSTALLABLE,
                seen: format!("`view` was called after {last}, and {problem}"),
            };
            let (snapshot, state) = (sender.view().map_err(failed)?, sender.state.clone());
            sender.apply(after, BATCH_ENTRIES)?;
            receiver.install(snapshot, state).map_err(failed)?;
            receiver.apply(after, BATCH_ENTRIES)?;
        }
        Ok(())
    }
}

/// A copy, with what a member would track about it.
struct Instance<S: Replicated> {
    subject: Subject<S>,
    state: AppliedState,
}

/// A view that has not been written yet.
enum Snapshot {
    InMemory(SnapshotView),
    Durable(Box<dyn SnapshotReader>),
}

impl<S: Replicated<Reply: Debug>> Instance<S> {
    /// Applies entries in batches of the given size. Fails at the first difference of any copy.
    fn apply(&mut self, entries: &[Entry], batch_entries: usize) -> Result<(), Violation> {
        for batch in entries.chunks(batch_entries) {
            let state = &mut self.state;
            self.subject.apply_batch(batch, &mut Vec::new(), |results| {
                for (entry, result) in batch.iter().zip(results.drain(..)) {
                    state.chain(entry.log_id(), entry.header().time_ms, result.digest);
                }
                BatchEnd { applied: state.applied.index, applied_state: state.encode() }
            });
            self.subject.tracker.comparison().check()?;
        }
        Ok(())
    }

    fn view(&mut self) -> Result<Snapshot, String> {
        if self.subject.snapshots() == SnapshotSupport::Whole {
            return Ok(Snapshot::InMemory(self.subject.view()));
        }
        self.subject.snapshot(None).map(Snapshot::Durable).map_err(problem)
    }

    /// Writes a view that was taken at `state`, and replaces this copy's state with it.
    fn install(&mut self, snapshot: Snapshot, state: AppliedState) -> Result<(), String> {
        match snapshot {
            Snapshot::InMemory(view) => {
                let mut bytes = Vec::new();
                view.write_to(&mut bytes).map_err(|error| format!("the view fails: {error}"))?;
                self.subject.load(&mut &bytes[..]).map_err(problem)?;
            }
            Snapshot::Durable(reader) => self.receive(reader, &state).map_err(problem)?,
        }
        self.subject.compare_state(state.applied);
        self.state = state;
        Ok(())
    }

    fn receive(
        &mut self,
        mut reader: Box<dyn SnapshotReader>,
        state: &AppliedState,
    ) -> Result<(), SnapshotError> {
        let mut stage = self.subject.stage()?;
        let mut is_last = false;
        while !is_last {
            let chunk = reader.next(CHUNK_BYTES)?;
            is_last = chunk.is_last;
            stage.push(chunk.bytes);
            complete(&mut *stage)?;
        }
        stage.finish(state.applied.index, state.encode());
        complete(&mut *stage)?;
        drop(stage);
        self.subject.installed();
        Ok(())
    }
}

fn complete(stage: &mut dyn SnapshotStage) -> Result<(), SnapshotError> {
    while stage.step()? != StepResult::Done {}
    Ok(())
}

/// Says why a snapshot has not arrived, as the second half of a sentence about `view`.
fn problem(error: SnapshotError) -> String {
    match error {
        SnapshotError::Invalid(reason) => format!("the receiver refuses the snapshot: {reason}"),
        SnapshotError::Unavailable => {
            "it or its stream returns an error, which is logged through `tracing`".to_owned()
        }
        other => format!("the transfer fails: {other}"),
    }
}
