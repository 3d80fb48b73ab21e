//! Snapshots (§7): a view that is read in chunks while applying continues, and a stage that
//! receives them. Another thread may work on both.
//!
//! Invariants of all implementations:
//! 1. A view shows one applied index, whatever is applied while it is read.
//! 2. Nothing of a stage is visible before [`SnapshotStage::finish`] is called. Once the stage then
//!    reports that it is done, all of it is durable. A crash in between leaves the old state or the
//!    new one.

use bytes::Bytes;
use jangada_raft::Index;

/// Which snapshots a state machine supports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum SnapshotSupport {
    /// No snapshots, so the log is never purged. This suits state machines that are rebuilt at each
    /// start. A persistent one causes a [`crate::raw::StartupWarning`]: if its log ever loses its first
    /// entries, no new member can catch up.
    None,
    /// The state machine persists nothing. It writes its whole state as bytes in
    /// [`crate::raw::StateMachine::save`], or in [`crate::raw::StateMachine::view`] if the state is large,
    /// and reads them in [`crate::raw::StateMachine::load`]. The member keeps the bytes in a file, and
    /// purges the entries that they cover. A state above 1 GiB cannot be sent to other members.
    Whole,
    /// The state machine persists its state, and implements [`crate::raw::StateMachine::snapshot`],
    /// [`crate::raw::StateMachine::stage`] and [`crate::raw::StateMachine::installed`].
    Streamed,
}

/// Writes the whole state as bytes, perhaps on another thread while applying continues. See
/// [`crate::raw::StateMachine::view`].
pub type StateView = Box<dyn FnOnce(&mut Vec<u8>) + Send>;

/// A whole state: either its bytes, or a [`StateView`] that has yet to write them.
pub struct WholeState(Written);

enum Written {
    Bytes(Bytes),
    View(StateView),
}

impl WholeState {
    /// Takes a view if the state machine offers one, otherwise bytes.
    pub fn of<M: crate::raw::StateMachine>(machine: &M) -> WholeState {
        WholeState(match machine.view() {
            Some(view) => Written::View(view),
            None => {
                let mut state = Vec::new();
                machine.save(&mut state);
                Written::Bytes(state.into())
            }
        })
    }

    /// The state as bytes. Writing a view may take long.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        match self.0 {
            Written::Bytes(bytes) => bytes,
            Written::View(write) => {
                let mut state = Vec::new();
                write(&mut state);
                state.into()
            }
        }
    }
}

impl From<Bytes> for WholeState {
    fn from(bytes: Bytes) -> WholeState {
        WholeState(Written::Bytes(bytes))
    }
}

impl std::fmt::Debug for WholeState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.0 {
            Written::Bytes(bytes) => write!(f, "WholeState({} bytes)", bytes.len()),
            Written::View(_) => write!(f, "WholeState(a view)"),
        }
    }
}

/// The state as of one applied index, read in chunks.
pub trait SnapshotReader: Send {
    /// The member's encoded applied state: what [`crate::raw::StateMachine::end_batch`] received with
    /// the batch that ended at this view's index.
    fn applied_state(&self) -> Bytes;

    /// Whether the first chunk continues after the token that [`crate::raw::StateMachine::snapshot`]
    /// received. If not, it is the beginning of the state. Called once that chunk is read.
    fn resumes(&self) -> bool;

    /// The next chunk, of about `bytes_max` bytes. An indivisible part may exceed that, up to
    /// [`CHUNK_BYTES_MAX`]. Not called again after the last chunk.
    ///
    /// # Errors
    /// If the chunk cannot be read.
    fn next(&mut self, bytes_max: usize) -> Result<Chunk, SnapshotError>;
}

/// A part of a snapshot. The receiver gets exactly the chunks that the reader returned.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Chunk {
    /// The state machine's bytes. Only the last chunk may be empty.
    pub bytes: Bytes,
    /// A token for resuming after this chunk, of at most [`RESUME_BYTES_MAX`] bytes.
    pub resume: Bytes,
    /// Whether this is the last chunk.
    pub is_last: bool,
}

/// The most bytes of a chunk: nearly as many as an entry may have, so that it can hold a large
/// value.
pub const CHUNK_BYTES_MAX: usize = 63 << 20;

/// The most bytes of a resume token: room for a few numbers and a key.
pub const RESUME_BYTES_MAX: usize = 4 << 10;

/// Receives a snapshot while the state machine keeps its present state. If it is dropped before it
/// is done, nothing of it remains visible.
///
/// After each [`SnapshotStage::push`] or [`SnapshotStage::finish`], [`SnapshotStage::step`] is
/// called until it returns [`StepResult::Done`].
pub trait SnapshotStage: Send {
    /// Takes the next chunk.
    fn push(&mut self, chunk: Bytes);

    /// Atomically makes the staged state and `applied_state` the durable state. Nothing is applied
    /// in the meantime.
    fn finish(&mut self, applied: Index, applied_state: Bytes);

    /// Does a part of the work.
    ///
    /// # Errors
    /// If the work cannot be done.
    fn step(&mut self) -> Result<StepResult, SnapshotError>;
}

/// The result of one part of the work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StepResult {
    /// More can be done at once.
    More,
    /// More can be done after this many microseconds.
    Wait(u64),
    /// The chunk is staged, or the whole state is durable.
    Done,
}

/// Why a snapshot cannot be read or received.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// There is no snapshot at present. The member retries later.
    #[error("the state machine has no snapshot at present; try again later")]
    Unavailable,
    /// The received bytes are invalid. The member aborts the transfer.
    #[error("the state machine rejects the snapshot: {0}")]
    Invalid(String),
    /// The disk is full. The member retries later.
    #[error("there is no space for the snapshot; free some space on the disk")]
    Full,
    /// The state machine's own data is corrupted. The process must stop.
    #[error("{0}")]
    Broken(String),
}
