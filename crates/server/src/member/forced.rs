//! A forced recovery (`--force-new-cluster`): that it loses nothing which the backups have, and
//! that it acts once.
//!
//! Left in the configuration, the flag would drop members that joined since, and their writes. So
//! it is ignored until a start without it.

use std::io;

use jangada::identity::{ForceCheck, StateRecord, is_disk_full};
use jangada_kv::ReadHandle;
use jangada_ops::backup::Location;
use jangada_ops::revisions::RevisionScale;
use jangada_wal::FileDisk;

use super::survivor::OpenLog;
use super::{RunError, backups};
use crate::config::{Config, ConfigError};

/// The comparison of the `log` with the backups, for a start that forces a new cluster.
pub(super) fn check(
    config: &Config,
    log: &FileDisk,
    store: &ReadHandle,
    applied_state: Option<&[u8]>,
) -> Result<ForceCheck, RunError> {
    let survivor = OpenLog::open(config, log, store, applied_state)?.survivor;
    let mut repositories = backups::repositories(config)?;

    // An operator under stress may start the member without its usual flags.
    if repositories.is_empty() && !survivor.lineage.url.is_empty() && !config.ignores_backups {
        let location = Location::of_directory(&survivor.lineage.url);
        let location = location.map_err(|error| ConfigError::unusable("backup-url", &error))?;
        repositories.push(backups::open(config, "backup-url", &location)?);
    }
    let advice = format!("run 'jangada recover --data-dir {}'", config.data_dir.display());
    let advice = (!config.ignores_backups).then_some(advice);
    Ok(survivor.force_check(repositories, RevisionScale::STORE, advice))
}

/// Whether this start has the flag, even if it is ignored. The next start needs to know that.
pub(super) struct Forced {
    has_flag: bool,
}

impl Forced {
    /// Clears the flag in `config` if it must not act. `record` is `None` if the member has no log.
    ///
    /// The flag acts again only after a start without it. Such a start normally counts once the log
    /// is open ([`Forced::record`]). Otherwise a start by hand that fails would make a flag act
    /// again that is left in the service's configuration. But a directory that is marked as a clone
    /// never gets that far, and a forced recovery is its remedy, so there the start counts at once.
    pub(super) fn decide(
        config: &mut Config,
        record: Option<StateRecord<FileDisk>>,
    ) -> io::Result<Forced> {
        let has_flag = config.force_new_cluster;
        let Some(record) = record else {
            // Installers pass the flag at every start, and etcd ignores it too.
            if has_flag {
                let directory = config.wal_dir.display();
                tracing::warn!(%directory, "--force-new-cluster is ignored: this member has no data");
                config.force_new_cluster = false;
            }
            return Ok(Forced { has_flag });
        };

        let last_start_had_flag = record.state().was_forced;
        if last_start_had_flag && has_flag {
            tracing::warn!(
                "--force-new-cluster is ignored: the last start had it, too; remove the flag; to \
                 force a new cluster again, first start once without it"
            );
            config.force_new_cluster = false;
        }

        let is_marked_as_clone = record.state().boots.copy_seen_by.is_some();
        if last_start_had_flag && !has_flag && is_marked_as_clone {
            clear(&record)?;
        }
        Ok(Forced { has_flag })
    }

    /// Records durably whether this start had the flag. Call it once the log is open, before the
    /// member serves.
    pub(super) fn record(self, record: &StateRecord<FileDisk>) -> io::Result<()> {
        let last_start_had_flag = record.state().was_forced;
        match (self.has_flag, last_start_had_flag) {
            (true, false) => record.update(|state| state.was_forced = true),
            (false, true) => clear(record),
            _ => Ok(()),
        }
    }
}

/// Records a start without the flag. If a full disk prevents that, the flag only stays ignored.
fn clear(record: &StateRecord<FileDisk>) -> io::Result<()> {
    match record.update(|state| state.was_forced = false) {
        Err(error) if is_disk_full(&error) => {
            tracing::warn!(%error, "cannot record that this start has no --force-new-cluster");
            Ok(())
        }
        cleared => cleared,
    }
}
