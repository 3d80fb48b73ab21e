//! Bootstraps a cluster of one, empty or from a backup, and holds clients back until it has grown.

use std::error::Error;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use jangada_etcd::etcd_file::fetch;
use jangada_kv::{Command, MemberAttributes};
use jangada_ops::backup::{self, BackupError, Repository, RestorePlan};
use jangada_ops::joining::{Declaration, Joiner};
use jangada_ops::life_cycle::{DataDirectory, FileSystem, LocalFiles};
use jangada_ops::timestamp::unix_ms;
use jangada_ops::{Cluster, Runtime, TokioRuntime};
use jangada_store::{KvMember, Store};

use crate::config::{Config, Joining, default_wal_dir};
use crate::etcd_file::{self, SnapshotFileError};
use crate::member::forced::REVISION_BUMP;
use crate::member::{Restoration, RunError, backups, restore as restore_file};

/// After so many incremental backups, a restore logs its progress.
const PROGRESS_INTERVAL: usize = 100;

/// The configuration of a cluster that has only this server, and IDs that none had before.
pub(super) fn alone(config: &Config, declaration: &Declaration) -> Result<Config, RunError> {
    let mut alone = config.clone();

    // The IDs of the cluster and the member follow from the token.
    let mut random = [0; 16];
    TokioRuntime.draw_secret(&mut random)?;
    alone.cluster_token = format!("{:x}", u128::from_le_bytes(random));

    let urls = declaration.named(&config.name).into_iter().flat_map(|own| &own.peer_urls);
    let own: Vec<String> = urls.map(|url| format!("{}={url}", config.name)).collect();
    alone.set_initial_members(&own.join(","))?;
    Ok(alone)
}

/// Restores the backup of `--restore-from`, and returns the line that says so.
///
/// The member's folder is built next to its place, and then installed. So a server that is killed
/// meanwhile has no data, and starts again.
pub(super) fn restore(
    config: &Config,
    settings: &Joining,
) -> Result<String, Box<dyn Error + Send + Sync>> {
    let location = settings.restore_from.as_ref().expect("only a server with a backup restores");
    let repository = backups::open(config, "restore-from", location)?;
    let repository = repository.allow_unauthenticated(settings.allows_unauthenticated_backup);

    let directory = config.directory(LocalFiles)?;
    let attempt = |plan: &RestorePlan| download(&repository, plan, &directory);
    let Some((plan, snapshot)) = backup::restore(&repository, settings.restore_to, attempt)? else {
        let advice = "correct it, or remove the flag to start an empty cluster";
        return Err(format!("{location} has no backup; {advice}").into());
    };
    let location = repository.location().with_object(&plan.to_string());

    // Build the member's files in the staging directories.
    let (staging, staged_log) = directory.staging();
    let data_dir = staging.join("data");
    let wal_dir = staged_log.unwrap_or_else(|| default_wal_dir(&data_dir));
    let staged = Config { data_dir, wal_dir, ..config.clone() };
    let standby = settings.is_standby;
    let revision_min = first_revision(plan, &snapshot)?;
    // Any further jump would overtake the revision with which the next restore begins.
    let bump_revision = u64::from(!standby);
    let what =
        Restoration { snapshot, skip_hash_check: false, bump_revision, revision_min, standby };
    let restored = restore_file(&staged, &what)?;

    directory.install(&staged.member_dir())?;

    let revision = restored.revision;
    let cluster = restored.cluster_id;
    if !standby && revision.unsigned_abs() > backup::revision_limit(unix_ms()) {
        tracing::warn!(
            "the backup's revision is ahead of this machine's clock; if it was restored before, \
             revisions may be used twice, so restart the clients that watch or cache keys"
        );
    }
    let kind = if standby { "standby " } else { "" };
    Ok(format!(
        "restored a backup as a new cluster: {location} is the {kind}cluster {cluster:x}, at \
         revision {revision}"
    ))
}

/// A revision above those of the folder, and of a `snapshot` file whose name does not tell its own.
fn first_revision(mut plan: RestorePlan, snapshot: &Path) -> Result<u64, SnapshotFileError> {
    if plan.last().is_none() || plan.revision_max == 0 {
        let status = etcd_file::status(snapshot)?;
        let own = status.revision.max(status.compacted).unsigned_abs();
        plan.revision_max = plan.revision_max.max(own);
    }
    Ok(plan.fresh_revision(REVISION_BUMP, unix_ms()))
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
    tracing::info!(%location, "all declared members are empty; restoring a backup");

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

/// Returns once clients may be served: see [`Joiner::wait_until_shared`].
pub(in crate::member) async fn wait_until_shared(api: &KvMember, joiner: &Joiner) {
    let publish_name = async || {
        let id = api.status().member_id;
        let name = joiner.visit_handler().name().to_owned();
        let own = MemberAttributes { id, name, client_urls: Vec::new() };
        let _ = api.propose(Command::Member(own)).await;
    };
    joiner.wait_until_shared(api, publish_name).await;
}
