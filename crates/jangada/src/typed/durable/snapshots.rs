//! Sends and receives the snapshots of a durable state machine.
//!
//! Both kinds of view travel as a *checkpoint*, the contents of a scratch directory:
//!
//! | name | holds |
//! |---|---|
//! | `files` | the copy of [`DurableView::Files`]; on the receiver, what becomes its state |
//! | `stream` | what a [`DurableView::Stream`] has written |
//!
//! A stream could be sent while it is written. But a slow receiver would then keep a read
//! transaction open for the whole transfer, and most engines cannot reuse space meanwhile. So the
//! sender first writes the whole stream to a local file.
//!
//! For example, member A has applied entry 900, and sends a stream to B, which runs on `state-1`:
//!
//! 1. A writes its view to `stream` in a scratch directory, announces entry 900, and sends the
//!    file.
//! 2. B writes the chunks to a scratch directory of its own, opens a second state machine in the
//!    empty directory `files`, and loads `stream` into that state machine.
//! 3. B checks that the loaded mark names entry 900. With a mark of entry 880, B would silently
//!    miss 20 entries, so B would reject the snapshot.
//! 4. B syncs `files`, and renames it to `state-2`. Until that rename, a crash leaves B with
//!    `state-1`.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use jangada_raft::Index;

use super::batch::Changes;
use super::files::{self, CheckpointReader, CheckpointWriter, Scratch};
use super::observer::Step;
use super::opener::Opener;
use super::records::{Mark, decode_sessions};
use super::{DurableStateMachine, DurableView, StorageError};
use crate::machine::BatchEnd;
use crate::machine::applied_state::AppliedState;
use crate::machine::snapshot::{
    Chunk, SnapshotError, SnapshotReader, SnapshotStage, SnapshotView, StepResult,
};

/// The directory in a checkpoint that holds the state machine's files.
const FILES: &str = "files";
/// The file in a checkpoint that holds the output of a stream.
const STREAM: &str = "stream";

/// The size of the buffer between a stream and its file, so that small rows need no system call
/// each.
const BUFFER_BYTES: usize = 256 << 10;

/// The sender's side of a snapshot, which reads a view as chunks. A stream is written to its file
/// at the first read, which runs outside the state machine's thread.
pub(super) struct Reader {
    /// The applied state at the moment of the view, which the sender announces.
    applied_state: Bytes,
    /// The view and its scratch directory, until the first read turns them into `checkpoint`.
    unwritten: Option<(DurableView, Scratch)>,
    /// `None` before the first read, and if the view could not be written.
    checkpoint: Option<CheckpointReader>,
}

impl Reader {
    /// Takes a view of `machine`, whose last batch has ended with `applied_state`.
    pub(super) fn new<D: DurableStateMachine>(
        machine: &mut D,
        scratch: Scratch,
        applied_state: Bytes,
    ) -> Result<Reader, StorageError> {
        let copy = scratch.path().join(FILES);
        super::files::private_directory().create(&copy)?;
        let view = machine.view(&copy)?;
        Ok(Reader { applied_state, unwritten: Some((view, scratch)), checkpoint: None })
    }
}

impl SnapshotReader for Reader {
    fn applied_state(&self) -> Bytes {
        self.applied_state.clone()
    }

    /// A transfer never resumes, because two checkpoints may have no bytes in common.
    fn resumes(&self) -> bool {
        false
    }

    fn next(&mut self, bytes_max: usize) -> Result<Chunk, SnapshotError> {
        if let Some((view, scratch)) = self.unwritten.take() {
            let written = match view {
                DurableView::Stream(view) => write_stream(view, scratch.path()),
                DurableView::Files => Ok(()),
            };
            let checkpoint = written.and_then(|()| CheckpointReader::new(scratch));
            if let Err(error) = &checkpoint {
                tracing::warn!(%error, "cannot write the state machine's view");
            }
            self.checkpoint = checkpoint.ok();
        }
        self.checkpoint.as_mut().ok_or(SnapshotError::Unavailable)?.next(bytes_max)
    }
}

/// Writes a view to the file `stream` in the scratch directory, and removes the directory `files`.
fn write_stream(view: SnapshotView, scratch: &Path) -> io::Result<()> {
    let mut file = BufWriter::with_capacity(BUFFER_BYTES, File::create_new(scratch.join(STREAM))?);
    view.write_to(&mut file)?;
    file.flush()?;
    // The view may have kept temporary files in this directory, which must not be sent.
    fs::remove_dir_all(scratch.join(FILES))
}

/// The receiver's side of a snapshot. `push` and `finish` only note what to do, and leave the work
/// to `step`, which runs outside the member's thread.
pub(super) struct Stage<D> {
    files: CheckpointWriter,
    opener: Opener<D>,
    /// The directory `state-N` that the received state becomes once it is complete and checked.
    target: PathBuf,
    /// The work for the next call of `step`.
    command: Option<StageCommand>,
}

/// The work that a [`Stage`] has been asked to do.
enum StageCommand {
    /// Write this chunk.
    Push(Bytes),
    /// Check the checkpoint, and move it into place. `announced` is the applied state that the
    /// sender has claimed for the checkpoint. If the checkpoint is a backup, `restored` is the
    /// applied state in the new cluster, which replaces `announced` in the mark.
    Finish { announced: BatchEnd, restored: Option<BatchEnd> },
}

impl<D: DurableStateMachine> Stage<D> {
    pub(super) fn new(scratch: Scratch, opener: Opener<D>, target: PathBuf) -> Stage<D> {
        Stage { files: CheckpointWriter::new(scratch), opener, target, command: None }
    }

    /// Opens, checks and syncs the received state before it replaces the current state, so that an
    /// unusable snapshot does no harm. For a backup, also stores the new cluster's mark.
    fn prepare(&self, expected: &BatchEnd, restored: Option<BatchEnd>) -> Result<(), StorageError> {
        let mut machine = self.open_received()?;
        let rows = self.opener.records(&machine)?;
        let mark = rows.mark.ok_or(
            "it has no mark; `view` must include the records, `load` must store them, and a copy \
             must have the file names that the state machine opens",
        )?;
        if mark.end.applied_state != expected.applied_state {
            let own = mark.end.applied;
            let announced = expected.applied;
            let cause = if own > announced { "a view that is too new" } else { "a stale copy" };
            return Err(format!(
                "its own mark, of entry {own}, is not the one that its sender has announced, of \
                 entry {announced}, so it is probably {cause}; `view` must capture every \
                 transaction up to its call, also those that are not synced, and no later one"
            )
            .into());
        }
        decode_sessions::<D>(rows.sessions)?;
        if let Some(end) = restored {
            // A batch without commands makes the state machine store the new mark.
            let changes = Changes { mark: Mark { end, ..mark }, sessions: Vec::new() };
            let mark = self.opener.apply(&mut machine, Box::new(|_| Ok(changes)))?;
            self.opener.verify(&machine, &mark)?;
        }
        self.opener.sync(&mut machine)
    }

    /// Opens the received copy, or loads the received stream into a new state machine.
    fn open_received(&self) -> Result<D, StorageError> {
        let directory = self.files.path().join(FILES);
        let stream = self.files.path().join(STREAM);
        if !stream.try_exists()? {
            return self.opener.open(&directory);
        }
        super::files::private_directory().create(&directory)?;
        let mut machine = self.opener.open(&directory)?;
        // A state machine with records has ignored its directory, and may have opened the files of
        // the running state. Loading would overwrite those files.
        if self.opener.records(&machine)?.mark.is_some() {
            return Err("the state machine has records although it was opened in an empty \
                        directory; keep all its files in the directory that it is given"
                .into());
        }
        self.opener.observer.notify(Step::Load);
        machine.load(&mut BufReader::with_capacity(BUFFER_BYTES, File::open(&stream)?))?;
        fs::remove_file(stream)?;
        Ok(machine)
    }
}

impl<D: DurableStateMachine> SnapshotStage for Stage<D> {
    fn push(&mut self, chunk: Bytes) {
        self.command = Some(StageCommand::Push(chunk));
    }

    fn finish(&mut self, applied: Index, applied_state: Bytes) {
        let announced = BatchEnd { applied, applied_state };
        self.command = Some(StageCommand::Finish { announced, restored: None });
    }

    fn finish_restore(&mut self, backed_up: Bytes, applied: Index, applied_state: Bytes) {
        let restored = Some(BatchEnd { applied, applied_state });
        let applied = AppliedState::decode(&backed_up).map_or(applied, |state| state.applied.index);
        let announced = BatchEnd { applied, applied_state: backed_up };
        self.command = Some(StageCommand::Finish { announced, restored });
    }

    fn step(&mut self) -> Result<StepResult, SnapshotError> {
        match self.command.take() {
            Some(StageCommand::Push(chunk)) => self.files.write(&chunk)?,
            Some(StageCommand::Finish { announced, restored }) => {
                self.files.close();
                self.prepare(&announced, restored).map_err(|error| classify_failure(&*error))?;
                files::move_durably(&self.files.path().join(FILES), &self.target)?;
                files::remove(self.files.path());
            }
            None => {}
        }
        Ok(StepResult::Done)
    }
}

/// Classifies the failure of a received state: a full disk does not make the snapshot invalid.
fn classify_failure(error: &(dyn std::error::Error + 'static)) -> SnapshotError {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    match causes.any(|cause| cause.downcast_ref().is_some_and(files::is_disk_full)) {
        true => SnapshotError::Full,
        false => SnapshotError::Invalid(error.to_string()),
    }
}
