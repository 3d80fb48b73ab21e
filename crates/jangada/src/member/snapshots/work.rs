//! Slow work on snapshots, which the driver may do on any thread.

use bytes::Bytes;
use jangada_raft::NodeId;

use super::receiver::Stage;
use crate::machine::snapshot::{Chunk, SnapshotError, SnapshotReader, StepResult};

/// Work on a snapshot. The driver calls [`SnapshotWork::step`] on any thread until the work is
/// done, and then returns it to the member.
pub struct SnapshotWork {
    pub(super) peer: NodeId,
    pub(super) transfer: u64,
    pub(super) task: Task,
}

/// Reading a chunk on the sender, or staging on the receiver. `outcome` is set when it is done.
pub(super) enum Task {
    Read {
        reader: Box<dyn SnapshotReader>,
        bytes_max: usize,
        outcome: Option<Result<Chunk, SnapshotError>>,
    },
    Stage {
        stage: Stage,
        command: StageCommand,
        outcome: Option<Result<(), SnapshotError>>,
    },
}

/// What a stage was asked to do: take one chunk, or make all chunks the state machine's state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum StageCommand {
    Push { number: u64, resume: Bytes, is_last: bool },
    Finish,
}

impl SnapshotWork {
    /// Does a part of the work.
    ///
    /// # Errors
    /// If the state machine is broken. The process must stop.
    pub fn step(&mut self) -> Result<StepResult, String> {
        match &mut self.task {
            Task::Read { reader, bytes_max, outcome } => match reader.next(*bytes_max) {
                Err(SnapshotError::Broken(description)) => Err(description),
                read => {
                    *outcome = Some(read);
                    Ok(StepResult::Done)
                }
            },
            Task::Stage { stage, outcome, .. } => match stage.inner().step() {
                Err(SnapshotError::Broken(description)) => Err(description),
                Err(error) => {
                    *outcome = Some(Err(error));
                    Ok(StepResult::Done)
                }
                Ok(StepResult::Done) => {
                    *outcome = Some(Ok(()));
                    Ok(StepResult::Done)
                }
                Ok(more) => Ok(more),
            },
        }
    }

    /// The peer, the transfer's number and the kind of work.
    #[must_use]
    pub fn name(&self) -> (NodeId, u64, &'static str) {
        let what = match &self.task {
            Task::Read { .. } => "read",
            Task::Stage { command: StageCommand::Push { .. }, .. } => "stage",
            Task::Stage { command: StageCommand::Finish, .. } => "finish",
        };
        (self.peer, self.transfer, what)
    }
}

impl std::fmt::Debug for SnapshotWork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (peer, transfer, what) = self.name();
        write!(f, "SnapshotWork({what} for transfer {transfer} with {peer})")
    }
}
