//! Saves, sends and receives the whole state of a state machine that persists nothing.
//!
//! Without a saved state, the log of such a state machine could never be purged. The member decides
//! when to save, and the driver writes the file ([`crate::driver::SavedState::save`]).

use bytes::{BufMut, Bytes, BytesMut};
use jangada_raft::Index;

use super::super::{Effect, Member};
use crate::machine::StateMachine;
use crate::machine::saved::StateSaved;
use crate::machine::snapshot::{Chunk, SnapshotError, SnapshotReader, SnapshotSupport, WholeState};

/// Limits a received state, because all of it is held in memory during the transfer.
pub(super) const WHOLE_BYTES_MAX: usize = 1 << 30;

/// Tracks when the state must be saved next.
#[derive(Debug, Default)]
pub(in crate::member) struct SnapshotSaver {
    /// The last entry that the saved state covers.
    pub(in crate::member) saved: Index,
    saving: bool,
    /// The bytes of entries applied since the last save began.
    since_bytes: u64,
    /// The size of the saved state.
    state_bytes: u64,
}

impl SnapshotSaver {
    pub(in crate::member) fn new(StateSaved { applied, bytes }: StateSaved) -> SnapshotSaver {
        SnapshotSaver { saved: applied, saving: false, since_bytes: 0, state_bytes: bytes }
    }

    pub(in crate::member) fn applied(&mut self, bytes: u64) {
        self.since_bytes += bytes;
    }
}

impl<M: StateMachine> Member<M> {
    /// The last entry whose effects are durable, in the state machine or in a saved state.
    pub(in crate::member) fn machine_durable(&self) -> Index {
        match self.applier.offers() {
            SnapshotSupport::Whole => self.snapshots.saver.saved,
            SnapshotSupport::None | SnapshotSupport::Streamed => self.applier.durable_index(),
        }
    }

    /// Whether the state should be saved. The bytes applied since the last save must exceed the
    /// state's size, so that saving at most doubles the disk's writes.
    pub(in crate::member) fn is_save_due(&self) -> bool {
        let saver = &self.snapshots.saver;
        self.applier.offers() == SnapshotSupport::Whole
            && !saver.saving
            && saver.since_bytes >= self.options.save_after_bytes.max(saver.state_bytes)
    }

    pub(super) fn save_when_due(&mut self) {
        // After a crash, the log may lack entries that are not committed and durable here.
        if self.is_save_due() && self.applier.may_persist() && !self.is_paused() {
            self.save();
        }
    }

    fn save(&mut self) {
        let saver = &mut self.snapshots.saver;
        saver.saving = true;
        saver.since_bytes = 0;
        let saves = |member: &mut Member<M>, state| member.effects.push(Effect::SaveState(state));
        self.with_machine("save", |applier| applier.unsaved(), saves);
    }

    pub(in crate::member) fn state_saved(&mut self, StateSaved { applied, bytes }: StateSaved) {
        let saver = &mut self.snapshots.saver;
        saver.saving = false;
        saver.state_bytes = bytes;
        // A snapshot counts only once the consensus module knows of it: the log may hold another
        // entry at its index.
        if !self.installed_state_saved(applied) {
            self.snapshots.saver.saved = self.snapshots.saver.saved.max(applied);
        }
    }

    pub(super) fn is_saving(&self) -> bool {
        self.snapshots.saver.saving
    }
}

/// Reads a whole state in chunks. The first read serialises it, away from the member's thread.
pub(in crate::member) struct WholeReader {
    record: Bytes,
    state: Reading,
    resumes: bool,
}

enum Reading {
    /// Nothing was read yet. Holds the resume token, if there is one.
    Unwritten(WholeState, Option<Bytes>),
    /// The serialised state, and the position of the next chunk.
    At(WrittenState, usize),
}

/// A state as bytes, and the checksum that identifies it in resume tokens.
struct WrittenState {
    state: Bytes,
    name: u32,
}

impl WrittenState {
    /// The position to resume at, if the token belongs to this state.
    fn resume_position(&self, token: &[u8]) -> Option<usize> {
        let (length, at) = token.split_first_chunk::<8>()?;
        let (at, named) = at.split_first_chunk::<8>()?;
        let same = u64::from_le_bytes(*length) == self.state.len() as u64
            && named == self.name.to_le_bytes().as_slice();
        let at = usize::try_from(u64::from_le_bytes(*at)).ok()?;
        (same && at < self.state.len()).then_some(at)
    }

    fn token(&self, at: usize) -> Bytes {
        let mut token = BytesMut::with_capacity(20);
        token.put_u64_le(self.state.len() as u64);
        token.put_u64_le(at as u64);
        token.put_u32_le(self.name);
        token.freeze()
    }
}

impl WholeReader {
    pub(in crate::member) fn new(
        record: Bytes,
        state: WholeState,
        resume: Option<&[u8]>,
    ) -> WholeReader {
        let resume = resume.map(Bytes::copy_from_slice);
        WholeReader { record, state: Reading::Unwritten(state, resume), resumes: false }
    }
}

impl SnapshotReader for WholeReader {
    fn applied_state(&self) -> Bytes {
        self.record.clone()
    }

    fn resumes(&self) -> bool {
        self.resumes
    }

    fn next(&mut self, bytes_max: usize) -> Result<Chunk, SnapshotError> {
        let empty = Reading::Unwritten(WholeState::from(Bytes::new()), None);
        let (written, at) = match std::mem::replace(&mut self.state, empty) {
            Reading::At(written, at) => (written, at),
            Reading::Unwritten(state, resume) => {
                let state = state.into_bytes();
                let written = WrittenState { name: crc32c::crc32c(&state), state };
                let behind = resume.and_then(|token| written.resume_position(&token));
                self.resumes = behind.is_some();
                (written, behind.unwrap_or(0))
            }
        };
        let end = written.state.len().min(at + bytes_max);
        let chunk = Chunk {
            bytes: written.state.slice(at..end),
            resume: written.token(end),
            is_last: end == written.state.len(),
        };
        self.state = Reading::At(written, end);
        Ok(chunk)
    }
}
