//! Restores a backup for one member of a new cluster.
//!
//! The state is written before the log, so that no member starts after a crash in between.

use std::io::Read;

use jangada_raft::HardState;
use jangada_wal::{FileDisk, Identity, LogReset, Wal};

pub use crate::driver::restore::RestoreError;
use crate::driver::restore::{OpenBackup, Restart, log_failed};
use crate::handle::backup::BackupSummary;
use crate::identity::config::{Config, InitialClusterState};
use crate::identity::keys::create_identity;
use crate::log::store::StoredLog;
use crate::machine::StateMachine;
use crate::machine::saved::SavedState;

/// Restores a [backup](crate::raw::Handle::backup) for one member of a new cluster, which consists
/// of the members of `config`. `machine` must be empty.
///
/// Restore the same backup for every member, and then start each as usual. Give the new cluster
/// another [`Config::cluster`] than the old one, so that surviving old members are rejected.
/// Terms and fencing tokens continue above those of every earlier cluster.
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
    let configuration = config.first_configuration();
    let backup = OpenBackup::open(backup, machine)?;
    let restart = Restart::Dated { earlier_restores: config.earlier_restores };
    let (summary, applied) = backup.restore(machine, &disk, configuration.clone(), restart)?;
    create_identity(&disk).map_err(log_failed)?;
    let Config { cluster, id, group, .. } = *config;
    let identity = Identity { cluster, member: id.0, incarnation: 0, group };
    if let Some(store) = &mut config.log_store {
        // The start resets a log whose state machine is ahead of it.
        let incarnation = getrandom::u64().map_err(log_failed)? | 1;
        StoredLog::create(&mut **store, Identity { incarnation, ..identity }, &configuration)
            .map_err(log_failed)?;
        return Ok(summary);
    }
    let created = Wal::create(disk, config.log_options.clone(), identity, configuration.clone());
    let (mut wal, _) = created.map_err(log_failed)?;
    let hard_state = HardState { term: applied.term, vote: None };
    let reset = LogReset { log_id: applied, configuration, hard_state, metadata: None };
    wal.reset_to_snapshot(&reset).map_err(log_failed)?;
    Ok(summary)
}

/// Opens the log's directory, if the member has neither a log nor a state.
fn empty_log<M: StateMachine>(config: &mut Config, machine: &M) -> Result<FileDisk, RestoreError> {
    config.check().map_err(RestoreError::Config)?;
    let is_member = config.members.iter().any(|member| member.id == config.id);
    if !is_member || config.initial_cluster_state != InitialClusterState::Bootstrap {
        let description = "list all members of the new cluster, including this one, as for a first \
                           start";
        return Err(RestoreError::Config(description.to_owned()));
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
