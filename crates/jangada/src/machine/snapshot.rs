//! Snapshots (§7): a view that is read in chunks while applying continues, and a stage that
//! receives them. Another thread may work on both.
//!
//! Invariants of all implementations:
//! 1. A view shows one applied index, whatever is applied while it is read.
//! 2. Nothing of a stage is visible before [`SnapshotStage::finish`] is called. Once the stage then
//!    reports that it is done, all of it is durable. A crash in between leaves the old state or the
//!    new one.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use jangada_raft::Index;

/// Which snapshots a state machine supports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum SnapshotSupport {
    /// No snapshots, so the log is never purged. This suits state machines that are rebuilt at each
    /// start. A persistent one causes a [`crate::raw::StartupWarning`]: if its log ever loses its
    /// first entries, no new member can catch up.
    None,
    /// The state machine persists nothing. It hands out its whole state in
    /// [`crate::raw::StateMachine::view`], and reads it in [`crate::raw::StateMachine::load`]. The
    /// member streams the state to a file, and purges the entries that it covers.
    Whole,
    /// The state machine persists its state, and implements [`crate::raw::StateMachine::snapshot`],
    /// [`crate::raw::StateMachine::stage`] and [`crate::raw::StateMachine::installed`].
    Streamed,
}

/// The whole state as of one moment, which another thread writes while applying continues.
///
/// Creating a view delays applying, so it should be cheap: a clone of a persistent collection or of
/// copy-on-write `Arc`s, or a read transaction. Writing it may take any time.
pub struct SnapshotView(Box<WriteState>);

type WriteState = dyn FnOnce(&mut dyn io::Write) -> io::Result<()> + Send;

impl SnapshotView {
    /// A view that `write` serialises. The writer that it receives is buffered.
    ///
    /// `write` must return the errors of that writer: the member then tries again with a new view
    /// if its disk was full. Any other error, and a panic, stop the member, because it could never
    /// purge its log again. Only the view of a durable state machine is retried after any error.
    pub fn new(
        write: impl FnOnce(&mut dyn io::Write) -> io::Result<()> + Send + 'static,
    ) -> SnapshotView {
        SnapshotView(Box::new(write))
    }

    /// Writes the state to `out`.
    ///
    /// # Errors
    /// If `out` fails, or the state cannot be serialised.
    pub fn write_to(self, out: &mut dyn io::Write) -> io::Result<()> {
        (self.0)(out)
    }

    /// The same view, whose writes fail once `flag` is set.
    pub(crate) fn abandoned_if(self, flag: Arc<AtomicBool>) -> SnapshotView {
        SnapshotView::new(move |out| self.write_to(&mut Abandonable { out, flag }))
    }
}

struct Abandonable<'a> {
    out: &'a mut dyn io::Write,
    flag: Arc<AtomicBool>,
}

impl io::Write for Abandonable<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.flag.load(Ordering::Relaxed) {
            return Err(io::Error::other("the member has stopped"));
        }
        self.out.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl std::fmt::Debug for SnapshotView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SnapshotView")
    }
}

/// The digest of a whole state, and how much work it was.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StateDigest {
    /// The digest.
    pub digest: u64,
    /// How many numbers, texts and other single values the state has.
    pub values: u64,
    /// Roughly how many bytes the state has in a snapshot.
    pub bytes: u64,
}

/// The whole state as of one moment, whose digest another thread computes while applying continues.
pub struct DigestView(Box<dyn FnOnce() -> StateDigest + Send>);

impl DigestView {
    /// A view whose digest `compute` returns.
    pub fn new(compute: impl FnOnce() -> StateDigest + Send + 'static) -> DigestView {
        DigestView(Box::new(compute))
    }

    /// Computes the digest, which may take any time.
    #[must_use]
    pub fn compute(self) -> StateDigest {
        (self.0)()
    }

    /// The same view, whose digest also covers `hash`.
    #[must_use]
    pub fn including(self, hash: u64) -> DigestView {
        DigestView::new(move || {
            let state = self.compute();
            StateDigest { digest: super::applied_state::mix(state.digest, hash), ..state }
        })
    }
}

impl std::fmt::Debug for DigestView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("DigestView")
    }
}

/// The state as of one applied index, read in chunks.
pub trait SnapshotReader: Send {
    /// The member's encoded applied state: what [`crate::raw::StateMachine::end_batch`] received
    /// with the batch that ended at this view's index.
    fn applied_state(&self) -> Bytes;

    /// Whether the first chunk continues after the token that
    /// [`crate::raw::StateMachine::snapshot`] received. If not, it is the beginning of the state.
    /// Called once that chunk is read.
    fn resumes(&self) -> bool;

    /// Roughly how many bytes the whole state has; 0 if that is not known. The leader's log keeps
    /// up to twice as much for the receiver. Without a hint, only the bytes sent so far count, so
    /// an early burst of writes can make a second snapshot necessary.
    fn size_hint(&self) -> u64 {
        0
    }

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

    /// As [`SnapshotStage::finish`], for a backup that begins a new cluster. The chunks show the
    /// state as of `backed_up`, the applied state in the old cluster, which `applied_state`
    /// replaces. Only a stage that compares the two needs to override this.
    fn finish_restore(&mut self, _backed_up: Bytes, applied: Index, applied_state: Bytes) {
        self.finish(applied, applied_state);
    }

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

impl From<io::Error> for SnapshotError {
    /// For [`StateMachine::load`](crate::raw::StateMachine::load): input that ends early or cannot
    /// be decoded is [invalid](SnapshotError::Invalid).
    fn from(error: io::Error) -> SnapshotError {
        SnapshotError::Invalid(error.to_string())
    }
}
