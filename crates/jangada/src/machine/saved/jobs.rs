//! What a member asks its runtime to do with the files of saved states.
//!
//! Every creation, renaming and removal of such a file is a job, and a runtime runs the jobs one at
//! a time and in order. A save that began before a snapshot arrived thus cannot replace it.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use jangada_raft::Index;
use jangada_wal::Disk;

use super::transfer::StateStage;
use super::{RECEIVED, SavedState, UNFINISHED, WriteError, is_full, remove_temporary};
use crate::machine::panic_text;
use crate::machine::snapshot::{DigestView, SnapshotView, StateDigest};

/// Work on the files of saved states. The runtime calls [`StateJob::run`].
#[derive(Debug)]
pub enum StateJob {
    /// Writes a view to a file, which then replaces the saved state.
    Save(UnsavedState),
    /// Creates an empty file for a snapshot that arrives, in place of any earlier one.
    Stage,
    /// Makes the received file, which the state machine has loaded, the saved state.
    Install(SavedState),
    /// Removes the file of a snapshot that will not be installed.
    Discard,
    /// Computes the digest of a view, for a comparison. As a job, it never runs beside a save, so
    /// the two need little memory together.
    Digest(DigestView),
}

/// A state that is not written yet.
#[derive(Debug)]
pub struct UnsavedState {
    /// The last entry covered.
    pub applied: Index,
    /// The member's applied state as of that entry.
    pub record: Bytes,
    /// The state machine's state.
    pub view: SnapshotView,
    /// Whether a peer waits for the file. If not, a runtime whose members never restart may answer
    /// [`StateJobResult::Skipped`].
    pub is_awaited: bool,
}

/// What has become of a [`StateJob`].
#[derive(Debug)]
pub enum StateJobResult {
    /// The state is saved durably.
    Saved(SavedState),
    /// The state as of this entry counts as saved, but has no file.
    Skipped(Index),
    /// The disk has no space for the state. The previous one remains.
    NoSpaceToSave,
    /// The view has returned this error, or has panicked.
    ViewFailed(String),
    /// The file for a snapshot; `None` if the disk has no space for it.
    Stage(Option<Box<StateStage>>),
    /// The received state is the saved state, durably.
    Installed(SavedState),
    /// The disk has no space for the name of the received state.
    NoSpaceToInstall(SavedState),
    /// The file is removed.
    Discarded,
    /// The digest of the view.
    Digested(StateDigest),
}

impl StateJob {
    /// Does the job in the directory of the member's saved states. A save takes as long as its view
    /// does, so avoid the threads of the member and of its transfers.
    ///
    /// # Errors
    /// If the disk is broken. The process must stop.
    pub fn run<D: Disk>(self, disk: &D) -> io::Result<StateJobResult> {
        match self {
            StateJob::Save(state) => state.save(disk),
            StateJob::Stage => match StateStage::create(disk) {
                Err(error) if is_full(&error) => Ok(StateJobResult::Stage(None)),
                stage => Ok(StateJobResult::Stage(Some(Box::new(stage?)))),
            },
            StateJob::Install(state) => Ok(match state.publish(disk, RECEIVED)? {
                true => StateJobResult::Installed(state),
                false => StateJobResult::NoSpaceToInstall(state),
            }),
            StateJob::Discard => {
                remove_temporary(disk, RECEIVED).map(|()| StateJobResult::Discarded)
            }
            StateJob::Digest(view) => Ok(match catch_panic(|| Ok(view.compute())) {
                Ok(digest) => StateJobResult::Digested(digest),
                Err(error) => StateJobResult::ViewFailed(error.to_string()),
            }),
        }
    }
}

impl UnsavedState {
    fn save<D: Disk>(self, disk: &D) -> io::Result<StateJobResult> {
        let UnsavedState { applied, record, view, .. } = self;
        let write = |out: &mut dyn io::Write| catch_panic(|| view.write_to(out));
        let failure = match SavedState::write(disk, applied, record, write) {
            Ok(state) => match state.publish(disk, UNFINISHED)? {
                true => return Ok(StateJobResult::Saved(state)),
                false => StateJobResult::NoSpaceToSave,
            },
            Err(WriteError::Disk(error)) if is_full(&error) => StateJobResult::NoSpaceToSave,
            Err(WriteError::Disk(error)) => return Err(error),
            Err(WriteError::Source(error)) => StateJobResult::ViewFailed(error.to_string()),
        };
        // The log needs the space, too.
        remove_temporary(disk, UNFINISHED)?;
        Ok(failure)
    }
}

/// Runs the application's code, and turns its panic into an error.
fn catch_panic<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        let text = panic_text(&*panic).unwrap_or("no message");
        Err(io::Error::other(format!("it has panicked: {text}")))
    })
}
