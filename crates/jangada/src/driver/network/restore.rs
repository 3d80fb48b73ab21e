//! Restores a backup for one member of a new cluster.
//!
//! The state is written before the log, so that no member starts after a crash in between.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jangada_raft::{HardState, Index, LogId, Term};
use jangada_wal::{FileDisk, Identity, LogReset, Wal};

use crate::handle::backup::{BackupSummary, Stream, kind_of};
use crate::host::config::{Config, InitialClusterState};
use crate::host::keys::create_identity;
use crate::log::store::StoredLog;
use crate::machine::StateMachine;
use crate::machine::applied_state::{AppliedState, Membership};
use crate::machine::saved::{SavedState, UNFINISHED, WriteError, remove_temporary};
use crate::machine::snapshot::{SnapshotError, SnapshotStage, SnapshotSupport, StepResult};
use crate::machine::versions::{Versions, supports};

/// The new log begins at the next multiples of this index and of [`TERM_STEP`], far beyond what the
/// old cluster reached after the backup. Its clients may still hold session IDs, which are indexes,
/// and fencing tokens, which are terms. Members that were given different backups also begin at the
/// same log ID, so the first comparison of their running hashes reveals the mistake.
const INDEX_STEP: u64 = 1_000_000_000_000;
const TERM_STEP: u64 = 1_000_000;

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

fn log_failed(error: impl std::error::Error + Send + Sync + 'static) -> RestoreError {
    RestoreError::Log(Box::new(error))
}

/// Restores a [backup](crate::raw::Handle::backup) for one member of a new cluster, which consists
/// of the members of `config`. `machine` must be empty.
///
/// Restore the same backup for every member, and then start each as usual. Give the new cluster
/// another [`Config::cluster`] than the old one, so that surviving old members are rejected.
/// Indexes and terms continue far above those of the old cluster; if that came of a restore itself,
/// see [`Config::earlier_restores`].
///
/// # Errors
/// See [`RestoreError`].
pub fn restore<M: StateMachine>(
    backup: impl Read,
    config: &mut Config,
    mut machine: M,
) -> Result<BackupSummary, RestoreError> {
    restore_into(backup, config, &mut machine)
}

/// As [`restore`], but leaves the restored state machine to the caller.
pub(super) fn restore_into<M: StateMachine>(
    backup: impl Read,
    config: &mut Config,
    machine: &mut M,
) -> Result<BackupSummary, RestoreError> {
    let disk = empty_log(config, machine)?;
    let (mut stream, kind) = Stream::open(backup).map_err(RestoreError::Backup)?;
    let record = stream.read_part().map_err(RestoreError::Backup)?.content;
    let old = AppliedState::decode(&record)
        .map_err(|error| RestoreError::Backup(io::Error::other(error)))?;
    let own = Versions::of::<M>();
    if !supports(own.encode(), old.version) {
        return Err(RestoreError::Version { backup: Versions::decode(old.version), own });
    }
    if kind_of(machine.snapshots()) != Some(kind) {
        let sentence = "it is from a state machine with another kind of snapshots".to_owned();
        return Err(RestoreError::StateMachine(SnapshotError::Invalid(sentence)));
    }
    let configuration = config.first_configuration();
    let steps = u64::from(config.earlier_restores) + 1;
    let applied = LogId {
        index: Index((old.applied.index.0 / INDEX_STEP + steps) * INDEX_STEP),
        term: Term((old.applied.term.0 / TERM_STEP + steps) * TERM_STEP),
    };
    let membership = Arc::new(Membership::new(configuration.clone()));
    let record = AppliedState { applied, membership, ..old.clone() }.encode();
    if machine.snapshots() == SnapshotSupport::Whole {
        load(&mut stream, machine, &disk, applied.index, record)?;
    } else {
        install(&mut stream, machine, old.encode(), applied.index, record)?;
    }
    create_identity(&disk).map_err(log_failed)?;
    let Config { cluster, id, group, .. } = *config;
    let identity = Identity { cluster, member: id.0, incarnation: 0, group };
    if let Some(store) = &mut config.log_store {
        // The start resets a log whose state machine is ahead of it.
        let incarnation = getrandom::u64().map_err(log_failed)? | 1;
        StoredLog::create(&mut **store, Identity { incarnation, ..identity }, &configuration)
            .map_err(log_failed)?;
        return Ok(stream.summary(&old));
    }
    let created = Wal::create(disk, config.log_options.clone(), identity, configuration.clone());
    let (mut wal, _) = created.map_err(log_failed)?;
    let hard_state = HardState { term: applied.term, vote: None };
    let reset = LogReset { log_id: applied, configuration, hard_state, metadata: None };
    wal.reset_to_snapshot(&reset).map_err(log_failed)?;
    Ok(stream.summary(&old))
}

/// Opens the log's directory, if the member has neither a log nor a state.
fn empty_log<M: StateMachine>(config: &mut Config, machine: &M) -> Result<FileDisk, RestoreError> {
    config.check().map_err(RestoreError::Config)?;
    let is_member = config.members.iter().any(|member| member.id == config.id);
    if !is_member || config.initial_cluster_state != InitialClusterState::Bootstrap {
        let sentence = "list all members of the new cluster, including this one, as for a first \
                        start";
        return Err(RestoreError::Config(sentence.to_owned()));
    }
    let disk = match &config.log_disk {
        Some(disk) => disk.clone(),
        None => FileDisk::open(&config.log_directory).map_err(log_failed)?,
    };
    let has_state = machine.recovered().is_some() || !matches!(SavedState::load(&disk), Ok(None));
    let record = config.log_store.as_mut().map(|store| store.record()).transpose();
    let has_record = record.map_err(log_failed)?.flatten().is_some();
    if has_state || has_record || Wal::exists(&disk).map_err(log_failed)? {
        return Err(RestoreError::NotEmpty);
    }
    Ok(disk)
}

/// Streams a whole state from the backup into a file, and makes that the saved state once the state
/// machine has accepted it. So the state machine sees no byte of a truncated or corrupted backup.
fn load<M: StateMachine>(
    stream: &mut Stream<impl Read>,
    machine: &mut M,
    disk: &FileDisk,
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
