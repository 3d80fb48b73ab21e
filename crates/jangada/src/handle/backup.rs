//! Backups: a snapshot of one member as a byte stream.
//!
//! Each part has a checksum, so a state machine never receives a corrupted chunk, and a truncated
//! backup is detected.
//!
//! All numbers are little-endian:
//!
//! | bytes | field |
//! |---|---|
//! | 8 | magic: `jngbckup` |
//! | 2 | version: 1 |
//! | 1 | 1 for a whole state, 2 for the chunks of a streamed one |
//! | | parts: the member's applied state, and then each chunk of the snapshot |
//!
//! | bytes of a part | field |
//! |---|---|
//! | 1 | 1 in the last part, otherwise 0 |
//! | 4 | length of the content |
//! | | content |
//! | 4 | CRC-32C of all earlier bytes of the backup, except checksums |

use std::io::{self, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use jangada_raft::LogId;
use serde::{Deserialize, Serialize};

use crate::handle::admin::ResponseFuture;
use crate::handle::{Handle, ReadBarrier, ReadError, block_on};
use crate::machine::StateMachine;
use crate::machine::applied_state::AppliedState;
use crate::machine::snapshot::{CHUNK_BYTES_MAX, SnapshotError, SnapshotSupport};
use crate::member::{BackupSource, Event, ViewRequest};

const MAGIC: [u8; 8] = *b"jngbckup";
const VERSION: u16 = 1;

/// The requested size of a chunk: large enough to make the nine bytes of a part's framing
/// negligible.
const CHUNK_BYTES: usize = 1 << 20;

/// What a backup holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackupSummary {
    /// The last included entry.
    pub applied: LogId,
    /// The cluster time of that entry, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Its size in bytes.
    pub bytes: u64,
    /// The checksum over all of it.
    pub checksum: u32,
}

/// Why a backup failed. The partial output cannot be restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The member has no leader, is quarantined or is stopping.
    #[error("no backup: {0}")]
    Read(#[source] ReadError),
    /// The state machine supports no snapshots.
    #[error(
        "no backup: the state machine supports no snapshots; implement StateMachine::snapshots, \
         or DurableStateMachine"
    )]
    Unsupported,
    /// The state machine has no snapshot at present.
    #[error("no backup: {0}")]
    Snapshot(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// This member is writing another backup.
    #[error("this member is writing another backup; wait until it is complete")]
    Busy,
    /// The backup cannot be written.
    #[error("cannot write the backup: {0}")]
    Io(#[source] io::Error),
}

fn snapshot_failed(error: SnapshotError) -> BackupError {
    BackupError::Snapshot(Box::new(error))
}

impl BackupError {
    /// Whether it is safe to repeat the call, and that may succeed, later or on another member.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Read(_) | Self::Busy => true,
            Self::Snapshot(error) => {
                matches!(error.downcast_ref(), Some(SnapshotError::Unavailable))
            }
            Self::Unsupported | Self::Io(_) => false,
        }
    }
}

type Backup = ResponseFuture<Result<BackupSummary, BackupError>>;

impl<M: StateMachine> Handle<M> {
    /// Writes a backup for [`restore`](crate::raw::restore), on any member, sessions included. It
    /// needs a quorum, and holds every command acknowledged before this call, unless a custom
    /// [`StateMachine::snapshot`] returns an older state.
    ///
    /// A background thread writes to `to`, then flushes and drops it. To sync a file afterwards,
    /// pass a [`std::fs::File::try_clone`]. Dropping the future does not cancel the backup.
    pub fn backup(&self, to: impl Write + Send + 'static) -> Backup {
        self.spawn_backup(to, Some(self.read_barrier()))
    }

    /// As [`Handle::backup`], but without a quorum. [`BackupSummary::time_ms`] tells how old the
    /// state is.
    pub fn backup_local(&self, to: impl Write + Send + 'static) -> Backup {
        self.spawn_backup(to, None)
    }

    /// The first half of [`Handle::backup`], which needs no thread. The caller
    /// [writes](BackupView::write_to) the view wherever it may block.
    ///
    /// # Errors
    /// Any [`BackupError`] except `Io`.
    pub async fn backup_view(&self) -> Result<BackupView<M>, BackupError> {
        BackupPermit::take(self)?.view(Some(self.read_barrier())).await
    }

    /// Writes a backup on a new thread, once `barrier` has resolved.
    fn spawn_backup(
        &self,
        to: impl Write + Send + 'static,
        barrier: Option<ReadBarrier<M>>,
    ) -> Backup {
        let permit = match BackupPermit::take(self) {
            Ok(permit) => permit,
            Err(error) => return ResponseFuture::ready(Err(error)),
        };
        let (response, responder) = ResponseFuture::new();
        let thread = std::thread::Builder::new().name("jangada-backup".into()).spawn(move || {
            let write = || block_on(pin!(permit.view(barrier)))?.write_to(to);
            let panicked = |_| Err(BackupError::Io(io::Error::other("its thread has panicked")));
            responder.answer(catch_unwind(AssertUnwindSafe(write)).unwrap_or_else(panicked));
        });
        match thread {
            Ok(_) => response,
            Err(error) => ResponseFuture::ready(Err(BackupError::Io(error))),
        }
    }
}

/// A member writes one backup at a time, because each holds a view of the state.
struct BackupPermit<M: StateMachine>(Handle<M>);

impl<M: StateMachine> BackupPermit<M> {
    fn take(handle: &Handle<M>) -> Result<BackupPermit<M>, BackupError> {
        if handle.shared().is_backing_up.swap(true, Ordering::AcqRel) {
            return Err(BackupError::Busy);
        }
        Ok(BackupPermit(handle.clone()))
    }

    /// Asks the member for a view, once `barrier` has resolved.
    async fn view(self, barrier: Option<ReadBarrier<M>>) -> Result<BackupView<M>, BackupError> {
        if let Some(barrier) = barrier {
            barrier.await.map_err(BackupError::Read)?;
        }
        if self.0.with_status(|status| status.quarantine.is_some()) {
            return Err(BackupError::Read(ReadError::Quarantined));
        }
        let (request, response) = ViewRequest::new();
        self.0.shared().push_unless_stopped(Event::View(request));
        let (support, view) = response.await.map_err(|_| BackupError::Read(ReadError::Stopped))?;
        let kind = kind_of(support).ok_or(BackupError::Unsupported)?;
        Ok(BackupView { kind, source: view.map_err(snapshot_failed)?, _permit: self })
    }
}

impl<M: StateMachine> Drop for BackupPermit<M> {
    fn drop(&mut self) {
        self.0.shared().is_backing_up.store(false, Ordering::Release);
    }
}

/// A member's state at one entry, from [`Handle::backup_view`]. The member goes on meanwhile, but
/// begins no other backup until the view is written or dropped.
pub struct BackupView<M: StateMachine> {
    kind: u8,
    source: BackupSource,
    _permit: BackupPermit<M>,
}

impl<M: StateMachine> std::fmt::Debug for BackupView<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackupView").finish_non_exhaustive()
    }
}

impl<M: StateMachine> BackupView<M> {
    /// Writes the backup, and flushes `to`. This blocks.
    ///
    /// # Errors
    /// [`BackupError::Io`], or [`BackupError::Snapshot`] if the state cannot be read.
    pub fn write_to(self, to: impl Write) -> Result<BackupSummary, BackupError> {
        let BackupView { kind, source, _permit } = self;
        let record = match &source {
            BackupSource::Streamed(reader) => reader.applied_state(),
            BackupSource::Whole(record, _) => record.clone(),
        };
        let state = AppliedState::decode(&record).expect("a snapshot has the stored applied state");
        let mut stream = Stream { inner: to, bytes: 0, crc: 0 };
        let header = [&MAGIC[..], &VERSION.to_le_bytes(), &[kind]].concat();
        stream.write(&header).map_err(BackupError::Io)?;
        stream.write_part(&Part { content: record, is_last: false }).map_err(BackupError::Io)?;
        match source {
            BackupSource::Streamed(mut reader) => loop {
                let chunk = reader.next(CHUNK_BYTES).map_err(snapshot_failed)?;
                let part = Part { content: chunk.bytes, is_last: chunk.is_last };
                stream.write_part(&part).map_err(BackupError::Io)?;
                if part.is_last {
                    break;
                }
            },
            BackupSource::Whole(_, view) => {
                let mut parts = PartWriter { stream: &mut stream, part: Vec::new(), failed: false };
                let written = view.write_to(&mut parts).and_then(|()| parts.end_part(true));
                written.map_err(BackupError::Io)?;
            }
        }
        stream.inner.flush().map_err(BackupError::Io)?;
        Ok(stream.summary(&state))
    }
}

/// Cuts what a view writes into parts of [`CHUNK_BYTES`].
struct PartWriter<'a, W> {
    stream: &'a mut Stream<W>,
    part: Vec<u8>,
    /// Whether a part was lost. The backup then fails even if the view ignores the error.
    failed: bool,
}

impl<W: Write> PartWriter<'_, W> {
    fn end_part(&mut self, is_last: bool) -> io::Result<()> {
        if self.failed {
            return Err(io::Error::other("an earlier write has failed"));
        }
        let content = std::mem::take(&mut self.part).into();
        self.stream.write_part(&Part { content, is_last }).inspect_err(|_| self.failed = true)
    }
}

impl<W: Write> Write for PartWriter<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.part.len() == CHUNK_BYTES {
            self.end_part(false)?;
        }
        let count = bytes.len().min(CHUNK_BYTES - self.part.len());
        self.part.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    /// Does nothing, because a backup is of no use before its last part.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The byte in the header for this kind of snapshot.
pub(crate) fn kind_of(support: SnapshotSupport) -> Option<u8> {
    match support {
        SnapshotSupport::None => None,
        SnapshotSupport::Whole => Some(1),
        SnapshotSupport::Streamed => Some(2),
    }
}

pub(crate) struct Part {
    pub(crate) content: Bytes,
    pub(crate) is_last: bool,
}

/// A backup that is being written or read, with its size and checksum so far.
pub(crate) struct Stream<T> {
    inner: T,
    bytes: u64,
    crc: u32,
}

impl<T> Stream<T> {
    pub(crate) fn summary(&self, state: &AppliedState) -> BackupSummary {
        let AppliedState { applied, time_ms, .. } = *state;
        BackupSummary { applied, time_ms, bytes: self.bytes, checksum: self.crc }
    }

    fn count(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        self.crc = crc32c::crc32c_append(self.crc, bytes);
    }
}

impl<W: Write> Stream<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.count(bytes);
        self.inner.write_all(bytes)
    }

    fn write_part(&mut self, part: &Part) -> io::Result<()> {
        let length = u32::try_from(part.content.len()).map_err(io::Error::other)?;
        self.write(&[&[u8::from(part.is_last)][..], &length.to_le_bytes()].concat())?;
        self.write(&part.content)?;
        self.bytes += 4;
        self.inner.write_all(&self.crc.to_le_bytes())
    }
}

fn invalid(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

impl<R: Read> Stream<R> {
    /// Reads the header, and returns the stream with the kind of snapshot in it.
    pub(crate) fn open(inner: R) -> io::Result<(Stream<R>, u8)> {
        let mut stream = Stream { inner, bytes: 0, crc: 0 };
        if stream.read(MAGIC.len())? != MAGIC {
            return Err(invalid("it is no backup of a Jangada state machine"));
        }
        let rest = stream.read(3)?;
        match u16::from_le_bytes([rest[0], rest[1]]) {
            VERSION => Ok((stream, rest[2])),
            version => Err(invalid(format!("it has version {version}; use a newer program"))),
        }
    }

    pub(crate) fn read_part(&mut self) -> io::Result<Part> {
        let start = self.bytes;
        let corrupted = || invalid(format!("it is corrupted after byte {start}; use another copy"));
        let head = self.read(5)?;
        let length = u32::from_le_bytes([head[1], head[2], head[3], head[4]]) as usize;
        if length > CHUNK_BYTES_MAX {
            return Err(corrupted());
        }
        let content = self.read(length)?.into();
        let crc = self.crc;
        if self.read(4)? != crc.to_le_bytes() {
            return Err(corrupted());
        }
        self.crc = crc;
        Ok(Part { content, is_last: head[0] == 1 })
    }

    fn read(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.inner.read_exact(&mut bytes).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => invalid("it is truncated; use another copy"),
            _ => error,
        })?;
        self.count(&bytes);
        Ok(bytes)
    }
}
