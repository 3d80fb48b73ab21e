//! Restores a directory of backups as a cluster of one, in a server's own data directory.
//!
//! The member's folder is built next to its place, and then installed. So a server that is killed
//! meanwhile has what it had before.

use std::error::Error;
use std::fmt::Display;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use jangada_etcd::etcd_file::fetch;
use jangada_ops::backup::{self, BackupError, Moment, Repository, RestorePlan};
use jangada_ops::life_cycle::{DataDirectory, FileSystem, LocalFiles};
use jangada_ops::timestamp::unix_ms;
use jangada_ops::{Runtime, TokioRuntime};

use super::{Restoration, Restored, RunError, restore};
use crate::config::{Config, default_wal_dir};

/// After so many incremental backups, a restore logs its progress.
const PROGRESS_INTERVAL: usize = 100;

/// A restored member that is not in its place yet.
pub(super) struct Staged {
    pub(super) plan: RestorePlan,
    pub(super) restored: Restored,
    pub(super) directory: DataDirectory,
    member_dir: PathBuf,
}

impl Staged {
    /// Moves the member into its place, which must be empty.
    pub(super) fn install(&self) -> std::io::Result<()> {
        self.directory.install(&self.member_dir)
    }
}

/// The configuration of a cluster that has only this server, and IDs that none had before.
pub(super) fn alone(
    config: &Config,
    peer_urls: impl IntoIterator<Item: Display>,
) -> Result<Config, RunError> {
    let mut alone = config.clone();

    // The IDs of the cluster and the member follow from the token.
    let mut random = [0; 16];
    TokioRuntime.draw_secret(&mut random)?;
    alone.cluster_token = format!("{:x}", u128::from_le_bytes(random));

    let own = peer_urls.into_iter().map(|url| format!("{}={url}", config.name));
    alone.set_initial_members(&own.collect::<Vec<_>>().join(","))?;
    Ok(alone)
}

/// Builds the member's files from the state at `moment`. `None` if the repository has no backup.
pub(super) fn stage(
    config: &Config,
    repository: &Repository,
    moment: Moment,
    standby: bool,
) -> Result<Option<Staged>, Box<dyn Error + Send + Sync>> {
    let directory = config.directory(LocalFiles)?;
    let repository = &repository.with_deleted()?;
    let attempt = |plan: &RestorePlan| download(repository, plan, &directory);
    let Some((plan, snapshot)) = backup::restore(repository, moment, attempt)? else {
        return Ok(None);
    };

    let (staging, staged_log) = directory.staging();
    let data_dir = staging.join("data");
    let wal_dir = staged_log.unwrap_or_else(|| default_wal_dir(&data_dir));
    let staged = Config { data_dir, wal_dir, ..config.clone() };
    let revision_min = plan.revision_min(unix_ms());
    let what = Restoration {
        snapshot,
        skip_hash_check: false,
        bump_revision: None,
        revision_min,
        standby,
    };
    let restored = restore(&staged, &what)?;
    Ok(Some(Staged { plan, restored, directory, member_dir: staged.member_dir() }))
}

/// Fetches the backups of `plan` into a new staging directory. Returns the snapshot file.
fn download(
    repository: &Repository,
    plan: &RestorePlan,
    directory: &DataDirectory,
) -> Result<PathBuf, BackupError> {
    if plan.is_repeated {
        let problem = "a cluster was restored from this timeline or moment before, and has newer \
                       backups; to take those, name only the directory, without --restore-to; to \
                       give them up, move them away";
        return Err(BackupError::Setting(problem.to_owned()));
    }
    plan.notes().for_each(|note| tracing::warn!("{note}"));
    let location = repository.location().with_object(&plan.to_string());
    tracing::info!(%location, "fetching a backup");

    let (staging, _) = directory.staging();
    directory.clear_staging()?;
    LocalFiles.create_private_folder(&staging)?;
    let scratch = staging.join("chain");
    let snapshot = staging.join("backup.db");
    let create =
        |path| File::options().read(true).write(true).create_new(true).mode(0o600).open(path);
    let progress = |done: usize| {
        if done.is_multiple_of(PROGRESS_INTERVAL) {
            tracing::info!(done, of = plan.incrementals.len(), "fetching incremental backups");
        }
    };
    fetch(repository, plan, (&mut create(&scratch)?, &mut create(&snapshot)?), progress)?;
    LocalFiles.remove(&scratch)?;
    Ok(snapshot)
}
