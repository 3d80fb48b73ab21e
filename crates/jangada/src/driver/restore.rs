//! Turns a backup into the first state of a new cluster, or of a new hosted group.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jangada_raft::{CALENDAR_EPOCH_MS, Configuration, Index, LogId, RESTORED_INDEX_STEP};
use jangada_wal::Disk;

use crate::handle::backup::{BackupSummary, Stream, kind_of};
use crate::machine::StateMachine;
use crate::machine::applied_state::{AppliedState, Membership, mix};
use crate::machine::saved::{SavedState, UNFINISHED, WriteError, remove_temporary};
use crate::machine::snapshot::{SnapshotError, SnapshotStage, SnapshotSupport, StepResult};
use crate::machine::versions::{Versions, supports};

/// How much later the history is dated for each earlier restore, if the clock is behind. It leaves
/// room for that many forced recoveries.
const DATE_STEP_MS: u64 = 1_000;

/// How the log of a restored member begins.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Restart {
    /// In a dated [history](jangada_raft::Term::history).
    Dated {
        /// See [`Config::earlier_restores`](crate::raw::Config::earlier_restores).
        earlier_restores: u16,
    },
    /// In an undated one, because some hosts of the cluster know no other.
    Undated,
}

/// Why a backup was not restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The configuration cannot start a new cluster.
    #[error("invalid configuration: {0}")]
    Config(String),
    /// The member has a log or a state already. Nothing was changed.
    #[error("the member has a log or a state already; restore into empty directories")]
    NotEmpty,
    /// The backup is unreadable, truncated or corrupted. Nothing was restored.
    #[error("cannot read the backup: {0}")]
    Backup(#[source] io::Error),
    /// The backup needs a newer program.
    #[error(
        "the backup has cluster version {backup}, but this program supports only versions up to \
         {own}; restore it with the program that wrote it"
    )]
    Version {
        /// The backup's versions.
        backup: Versions,
        /// What this program supports.
        own: Versions,
    },
    /// The state machine rejects the backup.
    #[error("cannot restore the backup: {0}")]
    StateMachine(#[source] SnapshotError),
    /// The log cannot be written.
    #[error("cannot write the log; empty the directories before you retry: {0}")]
    Log(#[source] Box<dyn std::error::Error + Send + Sync>),
}

pub(crate) fn log_failed(error: impl std::error::Error + Send + Sync + 'static) -> RestoreError {
    RestoreError::Log(Box::new(error))
}

/// A backup that has been read up to the beginning of its state.
pub(crate) struct OpenBackup<R> {
    stream: Stream<R>,
    /// The applied state of the member that wrote it.
    old: AppliedState,
}

impl<R: Read> OpenBackup<R> {
    /// Reads the beginning of a backup, and checks that `machine` can take its state.
    pub(crate) fn open<M: StateMachine>(backup: R, machine: &M) -> Result<Self, RestoreError> {
        let (mut stream, kind) = Stream::open(backup).map_err(RestoreError::Backup)?;
        let record = stream.read_part().map_err(RestoreError::Backup)?.content;
        let old = AppliedState::decode(&record)
            .map_err(|error| RestoreError::Backup(io::Error::other(error)))?;
        let own = Versions::of::<M>();
        if !supports(own.encode(), old.version) {
            return Err(RestoreError::Version { backup: Versions::decode(old.version), own });
        }
        if kind_of(machine.snapshots()) != Some(kind) {
            let description =
                "it is from a state machine with another kind of snapshots".to_owned();
            return Err(RestoreError::StateMachine(SnapshotError::Invalid(description)));
        }
        // Such a state is whole, and lacks the command that makes it one of the halves.
        if old.pending_split().is_some() {
            let description = "it was written in the middle of a split; use another backup";
            return Err(RestoreError::Backup(io::Error::other(description)));
        }
        Ok(OpenBackup { stream, old })
    }

    /// Makes the state durable in `machine`, or on `disk` if the machine is in memory. Returns the
    /// log ID after which the new log must begin.
    pub(crate) fn restore<M: StateMachine, D: Disk>(
        self,
        machine: &mut M,
        disk: &D,
        configuration: Configuration,
        restart: Restart,
    ) -> Result<(BackupSummary, LogId), RestoreError> {
        let OpenBackup { mut stream, old } = self;
        let (applied, versions) = restart.after(&old);
        let membership = Arc::new(Membership::new(configuration));
        let version = versions.encode();
        let record =
            AppliedState { applied, version, membership, group: None, ..old.clone() }.encode();
        if machine.snapshots() == SnapshotSupport::Whole {
            load(&mut stream, machine, disk, applied.index, record)?;
        } else {
            install(&mut stream, machine, old.encode(), applied.index, record)?;
        }
        Ok((stream.summary(&old), applied))
    }
}

impl Restart {
    /// The log ID and the cluster version with which a log continues the state `old`. All members
    /// must get the same, so no clock is read here (`member/leadership/restored.rs`).
    fn after(self, old: &AppliedState) -> (LogId, Versions) {
        let LogId { index, term } = old.applied;
        let skip = |steps| Index((index.0 / RESTORED_INDEX_STEP + steps) * RESTORED_INDEX_STEP);
        let Restart::Dated { earlier_restores } = self else {
            return (LogId { index: skip(1), term: term.after_restore(None) }, old.versions());
        };

        let earlier_restores = u64::from(earlier_restores);
        let date_ms = term.date_ms().unwrap_or(0) + earlier_restores * DATE_STEP_MS;
        let fingerprint = mix(mix(old.hash, index.0), old.time_ms);
        let term = term.after_restore(Some(CALENDAR_EPOCH_MS + date_ms)).marked_with(fingerprint);
        (LogId { index: skip(earlier_restores + 1), term }, old.versions().with_dated_histories())
    }
}

/// Streams a whole state from the backup into a file, and makes that the saved state once the state
/// machine has accepted it. So the state machine sees no byte of a truncated or corrupted backup.
fn load<M: StateMachine, D: Disk>(
    stream: &mut Stream<impl Read>,
    machine: &mut M,
    disk: &D,
    applied: Index,
    record: Bytes,
) -> Result<(), RestoreError> {
    let copy = |out: &mut dyn io::Write| loop {
        let part = stream.read_part()?;
        out.write_all(&part.content)?;
        if part.is_last {
            return Ok(());
        }
    };
    let written = SavedState::write(disk, applied, record, copy).map_err(|error| match error {
        WriteError::Disk(error) => log_failed(error),
        WriteError::Source(error) => RestoreError::Backup(error),
    });
    let restored = written.and_then(|state| {
        state.read_with(|input| machine.load(input)).map_err(RestoreError::StateMachine)?;
        match state.publish(disk, UNFINISHED).map_err(log_failed)? {
            true => Ok(()),
            false => Err(log_failed(io::Error::from(io::ErrorKind::StorageFull))),
        }
    });
    restored.and(remove_temporary(disk, UNFINISHED).map_err(log_failed))
}

/// Stages the chunks of a streamed backup, and makes them the state machine's state.
fn install<M: StateMachine>(
    stream: &mut Stream<impl Read>,
    machine: &mut M,
    backed_up: Bytes,
    applied: Index,
    record: Bytes,
) -> Result<(), RestoreError> {
    let mut stage = machine.stage().map_err(RestoreError::StateMachine)?;
    loop {
        let part = stream.read_part().map_err(RestoreError::Backup)?;
        stage.push(part.content);
        complete(&mut *stage)?;
        if part.is_last {
            break;
        }
    }
    stage.finish_restore(backed_up, applied, record);
    complete(&mut *stage)?;
    drop(stage);
    machine.installed();
    Ok(())
}

fn complete(stage: &mut dyn SnapshotStage) -> Result<(), RestoreError> {
    loop {
        match stage.step().map_err(RestoreError::StateMachine)? {
            StepResult::Done => return Ok(()),
            StepResult::More => {}
            StepResult::Wait(us) => std::thread::sleep(Duration::from_micros(us)),
        }
    }
}
