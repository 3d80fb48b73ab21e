//! The file of a saved state as a snapshot: the sender reads it in chunks, and the receiver writes
//! these to a file of its own, which is then equal to the sender's.
//!
//! The file's header and record travel with it. So the receiver can verify from the file alone that
//! it is whole, and that it is the snapshot which the sender has announced.

use std::io;

use bytes::Bytes;
use jangada_raft::Index;
use jangada_wal::Disk;

use super::{Appender, BUFFER_BYTES, RECEIVED, SavedError, SavedState, Scan, is_full};
use crate::machine::snapshot::{Chunk, SnapshotError, SnapshotReader, SnapshotStage, StepResult};

/// Reads a saved state for a peer.
///
/// A resume token is the file's header and the number of the state's bytes that were sent. The
/// header has the index and the checksum, so the token also fits an equal file of another member.
pub(crate) struct StateChunks {
    scan: Scan,
    /// The header and the record, until they have left with the first chunk.
    head: Vec<u8>,
    resumes: bool,
}

impl StateChunks {
    pub(crate) fn new(state: SavedState, resume: Option<&[u8]>) -> StateChunks {
        let header = state.header();
        let at = resume
            .and_then(|token| token.strip_prefix(&header)?.try_into().ok())
            .map(u64::from_le_bytes)
            .filter(|at| *at <= state.state_bytes);
        let head = if at.is_some() { Vec::new() } else { [&header[..], &state.record].concat() };
        let scan = match at {
            Some(at) => Scan { state, at, checksum: None },
            None => Scan::new(state),
        };
        StateChunks { scan, head, resumes: at.is_some() }
    }
}

impl SnapshotReader for StateChunks {
    fn applied_state(&self) -> Bytes {
        self.scan.state.record.clone()
    }

    fn resumes(&self) -> bool {
        self.resumes
    }

    fn next(&mut self, bytes_max: usize) -> Result<Chunk, SnapshotError> {
        let mut bytes = std::mem::take(&mut self.head);
        let read = self.scan.read(bytes_max.saturating_sub(bytes.len()), &mut bytes);
        // The state in memory is still sound, so the member can replace the file.
        let is_last = read.map_err(|error| {
            let error = match error {
                SavedError::Corrupted { what, .. } => what.to_owned(),
                error => error.to_string(),
            };
            tracing::error!(error, "cannot send the saved state; check the disk");
            SnapshotError::Unavailable
        })?;
        let resume = [&self.scan.state.header()[..], &self.scan.at.to_le_bytes()].concat();
        Ok(Chunk { bytes: bytes.into(), resume: resume.into(), is_last })
    }
}

/// The file in which a member collects another member's saved state.
///
/// Unlike other stages, it only syncs and verifies the file when it is finished. The state machine
/// must accept the state before [`StateJob::Install`](super::jobs::StateJob::Install) makes it the
/// saved one.
pub struct StateStage {
    file: Appender,
    next: Step,
}

enum Step {
    Append(Bytes),
    /// Sync the file, and compare it with the announcement.
    Open {
        applied: Index,
        record: Bytes,
    },
    Verify(Scan),
    Verified(SavedState),
}

impl StateStage {
    pub(super) fn create<D: Disk>(disk: &D) -> io::Result<StateStage> {
        Ok(StateStage { file: Appender::create(disk, RECEIVED)?, next: Step::Append(Bytes::new()) })
    }

    /// The received state, once the stage is finished and done.
    pub(crate) fn into_state(self) -> SavedState {
        match self.next {
            Step::Verified(state) => state,
            _ => panic!("only a verified file is loaded"),
        }
    }
}

impl SnapshotStage for StateStage {
    fn push(&mut self, chunk: Bytes) {
        self.next = Step::Append(chunk);
    }

    fn finish(&mut self, applied: Index, record: Bytes) {
        self.next = Step::Open { applied, record };
    }

    fn step(&mut self) -> Result<StepResult, SnapshotError> {
        match &mut self.next {
            Step::Append(chunk) => {
                self.file.append(&std::mem::take(chunk)).map_err(disk_error)?;
                Ok(StepResult::Done)
            }
            Step::Open { applied, record } => {
                self.file.file.with(|file| file.sync()).map_err(disk_error)?;
                let state =
                    SavedState::open(self.file.file.clone(), *applied).map_err(rejection)?;
                if state.record != *record {
                    let description = "the received file is not the snapshot that was announced";
                    return Err(SnapshotError::Invalid(description.to_owned()));
                }
                self.next = Step::Verify(Scan::new(state));
                Ok(StepResult::More)
            }
            Step::Verify(scan) => {
                if !scan.read(BUFFER_BYTES, &mut Vec::new()).map_err(rejection)? {
                    return Ok(StepResult::More);
                }
                self.next = Step::Verified(scan.state.clone());
                Ok(StepResult::Done)
            }
            Step::Verified(_) => Ok(StepResult::Done),
        }
    }
}

impl std::fmt::Debug for StateStage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "StateStage({} bytes)", self.file.length)
    }
}

fn disk_error(error: io::Error) -> SnapshotError {
    if is_full(&error) {
        return SnapshotError::Full;
    }
    SnapshotError::Broken(format!("a received snapshot cannot be stored; check the disk: {error}"))
}

/// What a fault of the received file means. The advice for a member's own file does not apply.
fn rejection(error: SavedError) -> SnapshotError {
    match error {
        SavedError::Io(error) => disk_error(error),
        SavedError::Corrupted { what, .. } => SnapshotError::Invalid(format!(
            "the received file is corrupted, or not the snapshot that was announced ({what}); \
             if this repeats, its sender probably has a durable state machine, whereas this member \
             was started with one in memory"
        )),
        SavedError::Version { version, .. } => SnapshotError::Invalid(format!(
            "the received file has version {version}; upgrade this member"
        )),
    }
}
