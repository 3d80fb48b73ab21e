//! Sessions in streamed snapshots.
//!
//! The table is the first chunk, also in a resumed transfer, whose view may be newer. A tag takes
//! one byte of each chunk and resume token.

use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{BufMut, Bytes, BytesMut};
use jangada_raft::Index;

use super::table::{SessionLimits, Table};
use super::{extend, split};
use crate::machine::snapshot::{Chunk, SnapshotError, SnapshotReader, SnapshotStage, StepResult};

/// Tags the chunk that holds the table, and a token after which nothing of the inner state is
/// staged.
const TABLE: u8 = 0;

/// Tags a chunk or a token of the inner state machine.
const MACHINE: u8 = 1;

/// The inner state machine's token within a token of [`Reader`].
pub(super) fn inner_token(resume: Option<&[u8]>) -> Option<&[u8]> {
    match resume?.split_first()? {
        (&MACHINE, token) => Some(token),
        _ => None,
    }
}

fn marked(kind: u8, bytes: &[u8]) -> Bytes {
    let mut marked = BytesMut::with_capacity(1 + bytes.len());
    marked.put_u8(kind);
    marked.extend_from_slice(bytes);
    marked.freeze()
}

/// A view of the inner state machine, with the sessions as of the same index.
pub(super) struct Reader {
    machine: Box<dyn SnapshotReader>,
    metadata: Bytes,
    /// The table's chunk, until it is read.
    table: Option<Chunk>,
    resumes: bool,
}

impl Reader {
    pub(super) fn new(
        machine: Box<dyn SnapshotReader>,
        resume: Option<&[u8]>,
    ) -> Result<Reader, SnapshotError> {
        let broken = |error| SnapshotError::Broken(format!("{error}"));
        let (metadata, table) = split(&machine.applied_state()).map_err(broken)?;
        let continues = inner_token(resume).is_some() && machine.resumes();
        // After the table alone, nothing of the inner state is staged, so any view continues it.
        let resumes = continues || resume == Some(&[TABLE]);
        let resume = match resume {
            Some(token) if continues => Bytes::copy_from_slice(token),
            _ => Bytes::from_static(&[TABLE]),
        };
        let table = Chunk { bytes: marked(TABLE, &table), resume, is_last: false };
        Ok(Reader { machine, metadata, table: Some(table), resumes })
    }
}

impl SnapshotReader for Reader {
    fn applied_state(&self) -> Bytes {
        self.metadata.clone()
    }

    fn resumes(&self) -> bool {
        self.resumes
    }

    fn next(&mut self, bytes_max: usize) -> Result<Chunk, SnapshotError> {
        if let Some(table) = self.table.take() {
            return Ok(table);
        }
        let Chunk { bytes, resume, is_last } = self.machine.next(bytes_max)?;
        Ok(Chunk { bytes: marked(MACHINE, &bytes), resume: marked(MACHINE, &resume), is_last })
    }
}

/// The table of a staged snapshot, until the snapshot is installed.
pub(super) type Staged = Arc<Mutex<Option<Table>>>;

pub(super) fn lock(staged: &Staged) -> MutexGuard<'_, Option<Table>> {
    staged.lock().expect("nothing panics while the staged table is held")
}

/// Receives the table itself, and passes all other chunks to the inner state machine's stage.
pub(super) struct Stage {
    machine: Box<dyn SnapshotStage>,
    limits: SessionLimits,
    staged: Staged,
    last_command: LastCommand,
}

/// Who handles the last command: the inner stage, or this one, which has the result already.
enum LastCommand {
    StateMachine,
    Own(Result<(), SnapshotError>),
}

impl Stage {
    pub(super) fn new(
        machine: Box<dyn SnapshotStage>,
        limits: SessionLimits,
        staged: Staged,
    ) -> Stage {
        *lock(&staged) = None;
        Stage { machine, limits, staged, last_command: LastCommand::Own(Ok(())) }
    }

    fn invalid(sentence: String) -> LastCommand {
        LastCommand::Own(Err(SnapshotError::Invalid(sentence)))
    }
}

impl SnapshotStage for Stage {
    fn push(&mut self, chunk: Bytes) {
        self.last_command = match chunk.first() {
            Some(&TABLE) => match Table::decode(self.limits, &chunk[1..]) {
                Ok(table) => {
                    *lock(&self.staged) = Some(table);
                    LastCommand::Own(Ok(()))
                }
                Err(error) => Stage::invalid(error.to_string()),
            },
            Some(&MACHINE) => {
                self.machine.push(chunk.slice(1..));
                LastCommand::StateMachine
            }
            _ => Stage::invalid("the chunk was made without sessions".to_owned()),
        };
    }

    fn finish(&mut self, applied: Index, record: Bytes) {
        let staged = lock(&self.staged);
        self.last_command = match &*staged {
            Some(table) => {
                self.machine.finish(applied, extend(&record, table));
                LastCommand::StateMachine
            }
            None => Stage::invalid("there are no sessions in it".to_owned()),
        };
    }

    fn step(&mut self) -> Result<StepResult, SnapshotError> {
        match &self.last_command {
            LastCommand::StateMachine => self.machine.step(),
            LastCommand::Own(result) => result.clone().map(|()| StepResult::Done),
        }
    }
}
