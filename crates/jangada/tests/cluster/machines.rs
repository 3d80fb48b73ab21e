//! State machines that remember every command.

use std::collections::VecDeque;
use std::io::Read;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use jangada::Index;
use jangada::raw::{
    ApplyResult, Chunk, Entry, SnapshotError, SnapshotReader, SnapshotStage, SnapshotSupport,
    SnapshotView, StateMachine, StepResult,
};

/// How a command begins that takes long.
pub(crate) const LONG: &[u8] = b"long";

/// The persisted state, which survives a crash.
#[derive(Clone, Default, Debug)]
pub(crate) struct Kept(Arc<Mutex<Durable>>);

#[derive(Clone, Default, Debug)]
pub(crate) struct Durable {
    pub(crate) applied: u64,
    record: Option<Bytes>,
    rows: Vec<Bytes>,
    staged: Vec<Bytes>,
    /// Whether the state machine computes wrong digests.
    pub(crate) has_wrong_digests: bool,
    /// How many more complete snapshots the state machine rejects.
    pub(crate) snapshots_to_reject: usize,
    /// The size that its snapshots announce.
    pub(crate) size_hint: u64,
}

impl Kept {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Durable> {
        self.0.lock().expect("nothing panics under the lock")
    }

    pub(crate) fn wipe(&self) {
        *self.lock() = Durable::default();
    }
}

pub(crate) trait Remembers: StateMachine<Reply = usize> {
    fn open(kept: Kept) -> Self;
    fn rows(&self) -> &[Bytes];
}

pub(crate) struct Streamed {
    kept: Kept,
    rows: Vec<Bytes>,
    /// The batches that may not be durable yet: index, record, number of rows.
    batches: VecDeque<(u64, Bytes, usize)>,
    log_durable: u64,
}

impl Remembers for Streamed {
    fn open(kept: Kept) -> Streamed {
        let mut durable = kept.lock();
        durable.staged.clear();
        let rows = durable.rows.clone();
        drop(durable);
        Streamed { kept, rows, batches: VecDeque::new(), log_durable: 0 }
    }

    fn rows(&self) -> &[Bytes] {
        &self.rows
    }
}

impl Streamed {
    fn commit(&mut self) {
        while let Some((index, record, rows)) = self.batches.front()
            && *index <= self.log_durable
        {
            let mut durable = self.kept.lock();
            durable.applied = *index;
            durable.record = Some(record.clone());
            durable.rows = self.rows[..*rows].to_vec();
            drop(durable);
            self.batches.pop_front();
        }
    }
}

fn remember(rows: &mut Vec<Bytes>, commands: &[Entry], results: &mut Vec<ApplyResult<usize>>) {
    for command in commands {
        rows.push(Bytes::copy_from_slice(command.payload()));
        results.push(ApplyResult { reply: rows.len(), digest: rows.len() as u64 });
    }
}

impl StateMachine for Streamed {
    type Reply = usize;

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<usize>>) {
        remember(&mut self.rows, commands, results);
        if self.kept.lock().has_wrong_digests {
            results.iter_mut().for_each(|result| result.digest ^= 1);
        }
    }

    fn recovered(&self) -> Option<Bytes> {
        self.kept.lock().record.clone()
    }

    fn end_batch(&mut self, applied: Index, record: Bytes) {
        self.batches.push_back((applied.0, record, self.rows.len()));
        self.commit();
    }

    fn log_durable(&mut self, index: Index) {
        self.log_durable = self.log_durable.max(index.0);
        self.commit();
    }

    fn durable_index(&self) -> Index {
        Index(self.kept.lock().applied)
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Streamed
    }

    fn snapshot(
        &mut self,
        resume: Option<&[u8]>,
    ) -> Result<Box<dyn SnapshotReader>, SnapshotError> {
        let Durable { record, rows, size_hint, .. } = self.kept.lock().clone();
        let record = record.ok_or(SnapshotError::Unavailable)?;
        let from = resume.and_then(|token| token.try_into().ok()).map(u64::from_le_bytes);
        let from = from.map(|from| from as usize).filter(|from| *from <= rows.len());
        let (at, resumes) = (from.unwrap_or(0), from.is_some());
        Ok(Box::new(Reader { record, rows, at, resumes, size_hint }))
    }

    fn stage(&mut self) -> Result<Box<dyn SnapshotStage>, SnapshotError> {
        self.kept.lock().staged.clear();
        let kept = self.kept.clone();
        Ok(Box::new(Stage { kept, chunk: None, finish: None, turns: 0 }))
    }

    fn installed(&mut self) {
        self.rows = self.kept.lock().rows.clone();
        self.batches.clear();
    }
}

struct Reader {
    record: Bytes,
    rows: Vec<Bytes>,
    at: usize,
    resumes: bool,
    size_hint: u64,
}

impl SnapshotReader for Reader {
    fn applied_state(&self) -> Bytes {
        self.record.clone()
    }

    fn resumes(&self) -> bool {
        self.resumes
    }

    fn size_hint(&self) -> u64 {
        self.size_hint
    }

    /// Returns one row in each chunk, so that a small state takes many.
    fn next(&mut self, _: usize) -> Result<Chunk, SnapshotError> {
        let bytes = self.rows.get(self.at).cloned().unwrap_or_default();
        self.at = self.rows.len().min(self.at + 1);
        let resume = Bytes::copy_from_slice(&(self.at as u64).to_le_bytes());
        Ok(Chunk { bytes, resume, is_last: self.at == self.rows.len() })
    }
}

struct Stage {
    kept: Kept,
    chunk: Option<Bytes>,
    finish: Option<(u64, Bytes)>,
    turns: u64,
}

impl SnapshotStage for Stage {
    fn push(&mut self, chunk: Bytes) {
        self.chunk = Some(chunk);
    }

    fn finish(&mut self, applied: Index, record: Bytes) {
        self.finish = Some((applied.0, record));
    }

    /// Needs several calls for each order.
    fn step(&mut self) -> Result<StepResult, SnapshotError> {
        self.turns += 1;
        match self.turns % 3 {
            1 => return Ok(StepResult::More),
            2 => return Ok(StepResult::Wait(100)),
            _ => {}
        }
        let mut durable = self.kept.lock();
        // An empty chunk ends a state whose rows were all staged before.
        durable.staged.extend(self.chunk.take().filter(|chunk| !chunk.is_empty()));
        if self.finish.is_some() && durable.snapshots_to_reject > 0 {
            durable.snapshots_to_reject -= 1;
            return Err(SnapshotError::Invalid("the test wants it so".to_owned()));
        }
        if let Some((applied, record)) = self.finish.take() {
            durable.rows = std::mem::take(&mut durable.staged);
            durable.applied = applied;
            durable.record = Some(record);
        }
        Ok(StepResult::Done)
    }
}

#[derive(Default)]
pub(crate) struct Whole {
    /// Only tells how many snapshots to reject.
    kept: Kept,
    rows: Vec<Bytes>,
}

impl Remembers for Whole {
    fn open(kept: Kept) -> Whole {
        Whole { kept, rows: Vec::new() }
    }

    fn rows(&self) -> &[Bytes] {
        &self.rows
    }
}

impl StateMachine for Whole {
    type Reply = usize;

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<usize>>) {
        remember(&mut self.rows, commands, results);
    }

    fn is_long(&self, entries: &[Entry]) -> bool {
        entries.iter().any(|entry| entry.payload().starts_with(LONG))
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Whole
    }

    fn view(&self) -> SnapshotView {
        let rows = self.rows.clone();
        SnapshotView::new(move |out| {
            for row in &rows {
                out.write_all(&(row.len() as u64).to_le_bytes())?;
                out.write_all(row)?;
            }
            Ok(())
        })
    }

    fn load(&mut self, input: &mut dyn Read) -> Result<(), SnapshotError> {
        let mut kept = self.kept.lock();
        if kept.snapshots_to_reject > 0 {
            kept.snapshots_to_reject -= 1;
            return Err(SnapshotError::Invalid("the test says so".to_owned()));
        }
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        let mut state = &bytes[..];
        let mut rows = Vec::new();
        while let Some((length, rest)) = state.split_first_chunk::<8>() {
            let length = u64::from_le_bytes(*length) as usize;
            let truncated = SnapshotError::Invalid("a row is truncated".to_owned());
            let (row, rest) = rest.split_at_checked(length).ok_or(truncated)?;
            rows.push(Bytes::copy_from_slice(row));
            state = rest;
        }
        self.rows = rows;
        Ok(())
    }
}
