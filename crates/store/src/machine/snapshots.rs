//! Adapts the store's snapshots to the library's interface.

use std::io::{self, Read};

use bytes::Bytes;
use jangada::Index;
use jangada::raw::{Chunk, SnapshotError, SnapshotReader, SnapshotStage, SnapshotView, StepResult};
use jangada_kv::{
    CHUNK_BYTES, EngineError, Restoration, RestoreError, RestoreState, SnapshotStream, WriteHandle,
};

/// How long a restore waits before it asks the storage engine again: about as long as a few
/// commits.
const ENGINE_WAIT_US: u64 = 2_000;

/// Opens a snapshot of the persisted state. `resume` continues an interrupted transfer, if
/// possible.
pub(super) fn read(
    machine: &WriteHandle,
    resume: Option<&[u8]>,
) -> Result<Box<dyn SnapshotReader>, SnapshotError> {
    let resume = resume.unwrap_or_default();
    let stream = machine.snapshot(resume).map_err(engine_error)?;
    let stream = stream.ok_or(SnapshotError::Unavailable)?;
    let resumes = !resume.is_empty() && !stream.is_at_beginning();
    let store_bytes = machine.reader().read().size_in_use();
    Ok(Box::new(Reader { stream, resumes, store_bytes }))
}

/// A view of a store without a storage engine, which writes length-prefixed chunks. Taking the view
/// copies only references to the rows.
pub(super) fn view(machine: &WriteHandle) -> SnapshotView {
    let invariant = "a store in memory is always readable";
    let stream = machine.snapshot(&[]).expect(invariant);
    SnapshotView::new(move |out| {
        let Some(mut stream) = stream else { return Ok(()) };
        while let Some(chunk) = stream.next_chunk(CHUNK_BYTES).expect(invariant) {
            let length = u32::try_from(chunk.len()).expect("a chunk is bounded");
            out.write_all(&length.to_le_bytes())?;
            out.write_all(&chunk)?;
        }
        Ok(())
    })
}

/// Restores the store from the chunks of a [`view`].
pub(super) fn load(machine: &mut WriteHandle, input: &mut dyn Read) -> Result<(), SnapshotError> {
    let mut restoration = machine.restore();
    let mut last = None;
    loop {
        let length = read_up_to(input, 4)?;
        if length.is_empty() {
            break;
        }
        let length = u32::from_le_bytes(length.try_into().map_err(|_| truncated())?);
        let chunk = read_up_to(input, length)?;
        if chunk.len() != length as usize {
            return Err(truncated());
        }
        restoration.push(&Bytes::from(chunk)).map_err(restore_error)?;
        last = restoration.end();
    }
    let (applied, record) = last.ok_or_else(truncated)?;
    restoration.finish(applied, record).map_err(restore_error)?;
    machine.installed();
    Ok(())
}

/// Reads `length` bytes, or fewer if the input ends before.
fn read_up_to(input: &mut dyn Read, length: u32) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(CHUNK_BYTES.min(length as usize));
    input.take(length.into()).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn truncated() -> SnapshotError {
    SnapshotError::Invalid("the saved state is truncated".to_owned())
}

fn engine_error(error: EngineError) -> SnapshotError {
    match error {
        EngineError::NoSpace(_) => SnapshotError::Full,
        EngineError::Unavailable => SnapshotError::Unavailable,
        other => SnapshotError::Broken(other.to_string()),
    }
}

fn restore_error(error: RestoreError) -> SnapshotError {
    match error {
        RestoreError::Engine(error) => engine_error(error),
        other => SnapshotError::Invalid(other.to_string()),
    }
}

struct Reader {
    stream: SnapshotStream,
    /// Whether the stream continues an earlier transfer instead of starting over.
    resumes: bool,
    store_bytes: u64,
}

impl SnapshotReader for Reader {
    fn applied_state(&self) -> Bytes {
        self.stream.record().clone()
    }

    fn resumes(&self) -> bool {
        self.resumes
    }

    fn size_hint(&self) -> u64 {
        self.store_bytes
    }

    fn next(&mut self, bytes_max: usize) -> Result<Chunk, SnapshotError> {
        let bytes = self.stream.next_chunk(bytes_max).map_err(engine_error)?;
        let bytes = bytes.expect("a snapshot is not read behind its last chunk");
        Ok(Chunk { bytes, resume: self.stream.resume_token(), is_last: self.stream.is_ended() })
    }
}

/// A snapshot that is being restored. The storage engine's writer does the work.
pub(super) struct Stage {
    restoration: Restoration,
    /// Why the last chunk was rejected, for the next step to report.
    refused: Option<RestoreError>,
    /// Whether all chunks have arrived.
    finishing: bool,
}

impl Stage {
    pub(super) fn new(restoration: Restoration) -> Stage {
        Stage { restoration, refused: None, finishing: false }
    }
}

impl SnapshotStage for Stage {
    fn push(&mut self, chunk: Bytes) {
        self.refused = self.restoration.push(&chunk).err();
    }

    fn finish(&mut self, applied: Index, record: Bytes) {
        self.finishing = true;
        self.refused = self.restoration.finish(applied.0, record).err();
    }

    fn step(&mut self) -> Result<StepResult, SnapshotError> {
        if let Some(error) = self.refused.take() {
            return Err(restore_error(error));
        }
        match self.restoration.state() {
            RestoreState::Done => Ok(StepResult::Done),
            RestoreState::Receiving if !self.finishing && self.restoration.has_room() => {
                Ok(StepResult::Done)
            }
            RestoreState::Receiving | RestoreState::Finishing => {
                Ok(StepResult::Wait(ENGINE_WAIT_US))
            }
            RestoreState::Failed(error) => Err(restore_error(error)),
        }
    }
}
