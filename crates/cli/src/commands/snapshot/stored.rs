//! Snapshots at a URL, or with a key: they pass through a temporary file, since a snapshot can be
//! verified and restored only from a file.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use jangada_ops::backup::{
    self, Backup, BackupError, BackupKind, Catalog, Chain, Key, Location, Moment, Pruned,
    Repository, RestorePlan, Retention, Timeline, TimelineId,
};
use jangada_ops::timestamp;
use serde_json::json;
use tempfile::TempDir;

use super::{Saved, save_within};
use crate::arguments::{self, BackupKey, Format, RestoreKey};
use crate::failure::Failure;
use crate::output;

/// After so many incremental backups, a restore tells its progress.
const PROGRESS_INTERVAL: usize = 100;

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Failure {
        Failure::Failed(error.to_string())
    }
}

/// The repository of `path`; `None` if that is a plain file without a key.
pub(crate) fn repository_of(path: &Path, key: &BackupKey) -> Result<Option<Repository>, Failure> {
    let text = path.to_string_lossy();
    if is_plain_file(path) && key.backup_key_file.is_none() {
        return Ok(None);
    }
    if text == "-" {
        return Err(Failure::Usage(
            "a pipe takes no key; pipe it through 'age' instead".to_owned(),
        ));
    }
    let key = key.backup_key_file.as_deref().map(Key::read).transpose()?;
    Ok(Some(Repository::open(&Location::parse(&text)?, key)?))
}

/// Whether `path` names a local file, and not a URL, a directory of backups, or a timeline in one.
fn is_plain_file(path: &Path) -> bool {
    let text = path.to_string_lossy();
    if text.contains("://") || text.ends_with('/') {
        return false;
    }

    // A timeline is written like a file in its directory, but no such file exists.
    let ends_in_timeline = text.rsplit('/').next().and_then(TimelineId::parse).is_some();
    !ends_in_timeline || path.exists()
}

/// A snapshot file. A temporary one is deleted on drop.
pub(crate) struct Fetched {
    pub(crate) path: PathBuf,
    /// How it was chosen, if it is from a directory.
    pub(super) plan: RestorePlan,
    _directory: Option<TempDir>,
}

fn temporary() -> Result<Fetched, Failure> {
    let directory =
        tempfile::Builder::new().permissions(PermissionsExt::from_mode(0o700)).tempdir();
    let directory = directory.map_err(|error| {
        Failure::Failed(format!("{error}; set TMPDIR to a directory with room for the snapshot"))
    })?;
    Ok(Fetched {
        path: directory.path().join("snapshot.db"),
        plan: RestorePlan::default(),
        _directory: Some(directory),
    })
}

/// Saves a snapshot into the repository, and only then deletes what `retention` lets expire.
/// Returns it with its revision and its URL.
pub(super) fn save(
    options: &arguments::Client,
    repository: &Repository,
    retention: Option<Retention>,
) -> Result<(Saved, i64, String), Failure> {
    let file = temporary()?;
    let (saved, revision) = save_within(options, &file.path, None)?.expect("it is no pipe");

    // The backup is named after its state, unless the URL names an object.
    let status = jangada_server::etcd_file::status(&file.path)?;
    let backup = repository.name(
        status.lineage.position_at(status.index),
        BackupKind::Manual,
        revision.max(status.compacted).max(1).unsigned_abs(),
        timestamp::unix_ms(),
    );
    let name = match repository.location().object() {
        Some(object) => object.to_owned(),
        None => backup.to_string(),
    };

    let copy = |out: &mut dyn Write| io::copy(&mut File::open(&file.path)?, out).map(drop);
    repository.save(&name, &status.lineage, copy)?;
    match retention {
        None => {}
        Some(_) if backup.timeline().is_none() => tell!(
            "Warning: nothing is deleted, because this store's snapshots cannot be told from \
             another's; start its server with --external-backup-url"
        ),
        Some(retention) => {
            let stay = |cause: String| {
                Failure::Failed(format!("the snapshot is saved, but older ones stay: {cause}"))
            };
            let pruned = retention.prune_saved(repository, backup);
            let pruned = pruned.map_err(|error| stay(error.to_string()))?;
            if pruned.leaves_versions {
                tell!("Warning: {}", Pruned::LIFECYCLE_ADVICE);
            }
            if pruned.undeleted > 0 {
                let cause = "the store refuses to delete them; unless they are locked, give the \
                             bucket a lifecycle rule that expires them";
                return Err(stay(cause.to_owned()));
            }
        }
    }
    Ok((saved, revision, repository.location().with_object(&name).to_string()))
}

/// The snapshot at `path` as a plain file. Of a directory, it takes the state at `moment`.
pub(crate) fn fetch(path: &Path, moment: Moment, key: &RestoreKey) -> Result<Fetched, Failure> {
    let Some(repository) = repository_of(path, &key.key)? else {
        if moment != Moment::Newest {
            return Err(Failure::Usage(
                "--to needs a directory of backups, which ends in /".into(),
            ));
        }
        return Ok(Fetched {
            path: path.to_owned(),
            plan: RestorePlan::default(),
            _directory: None,
        });
    };
    let repository = repository.allow_unauthenticated(key.allow_unauthenticated_backup);
    let repository = repository.with_deleted().map_err(BackupError::from)?;
    let location = repository.location();
    let file = temporary()?;

    // If a backup is damaged, the restore may call this again with another plan. Each attempt
    // begins with empty files.
    let attempt = |plan: &RestorePlan| {
        let progress = announce(location, plan);
        let mut scratch = tempfile::tempfile()?;
        let mut out = File::create(&file.path)?;
        jangada_etcd::etcd_file::fetch(&repository, plan, (&mut scratch, &mut out), progress)
    };
    let fetched = backup::restore(&repository, moment, attempt)?;
    let (plan, ()) = fetched.ok_or_else(|| Failure::Failed(format!("{location} has no backup")))?;
    Ok(Fetched { plan, ..file })
}

/// Tells that `plan` is being fetched. Returns what tells how many of its backups are done.
pub(crate) fn announce(location: &Location, plan: &RestorePlan) -> impl Fn(usize) + use<> {
    tell!("Fetching {}", location.with_object(&plan.to_string()));
    plan.notes().for_each(|note| tell!("Warning: {note}"));
    let all = plan.incrementals.len();
    move |done| {
        if done > 0 && done.is_multiple_of(PROGRESS_INTERVAL) {
            tell!("Fetched {done} of {all} incremental backups");
        }
    }
}

/// A row of `snapshot list`.
struct Listed<'a> {
    chain: Chain,
    timeline: Option<&'a Timeline>,
    state: &'static str,
}

/// Prints the full backups in a directory with their chains, oldest first. Tells of what would stop
/// a restore.
pub(super) fn list(
    options: &arguments::Client,
    directory: &str,
    key: &BackupKey,
) -> Result<(), Failure> {
    let location = Location::of_directory(directory)?;
    let key = key.backup_key_file.as_deref().map(Key::read).transpose()?;
    let repository = Repository::open(&location, key)?.with_deleted();
    let catalog = repository.and_then(|all| Catalog::of(&all)).map_err(BackupError::from)?;

    let rows = rows_of(&catalog);
    match options.output.unwrap_or(Format::Simple) {
        Format::Simple => {
            let mut out = output::stdout();
            rows.iter().try_for_each(|row| writeln!(out, "{}", row.cells().join(", ")))?;
        }
        Format::Table => {
            let rows: Vec<_> = rows.iter().map(Listed::cells).collect();
            output::print_table(&["name", "size", "state", "restores"], &rows)?;
        }
        Format::Json => output::print_json(&rows.iter().map(|row| row.json(&location)).collect())?,
    }

    warn_of_obstacles(&catalog, &location);
    Ok(())
}

/// Tells of what would stop a restore: missing backups, foreign objects, and several timelines.
fn warn_of_obstacles(catalog: &Catalog, location: &Location) {
    for gap in catalog.timelines.iter().flat_map(Timeline::gaps) {
        tell!("Warning: {gap}");
    }
    for name in &catalog.foreign {
        tell!("Warning: {name} is foreign: it was written with another key, or by another program");
    }
    let active: Vec<_> =
        catalog.active().map(|active| format!("{location}{}", active.id)).collect();
    if active.len() > 1 {
        tell!("Warning: a restore will wait, because {}", BackupError::Ambiguous(active));
    }
}

/// One row for each full backup with its chain, and one for each backup that lacks its manifest.
fn rows_of(catalog: &Catalog) -> Vec<Listed<'_>> {
    let alone = |full: &Backup, state| Listed {
        chain: Chain { full: *full, incrementals: Vec::new() },
        timeline: None,
        state,
    };
    let mut rows: Vec<_> =
        catalog.without_timeline.iter().map(|full| alone(full, "without a timeline")).collect();
    for timeline in &catalog.timelines {
        let state = if catalog.is_active(timeline) { "active" } else { "ended" };
        let chains = timeline.chains().into_iter();
        rows.extend(chains.map(|chain| Listed { chain, timeline: Some(timeline), state }));
    }

    // Of the leftovers, list only the backups themselves, and no drafts or manifests.
    let unfinished = catalog.leftovers.iter().filter(|(object, of)| *object == of.name.to_string());
    rows.extend(unfinished.map(|(_, backup)| alone(backup, "incomplete")));
    rows
}

impl Listed<'_> {
    fn cells(&self) -> Vec<String> {
        let Chain { full: Backup { name, bytes }, incrementals } = &self.chain;
        let end = incrementals.last().map(|last| format!(" to {}", last.name.moment()));
        let restores = name.moment() + &end.unwrap_or_default();
        vec![name.to_string(), output::bytes_text(*bytes), self.state.to_owned(), restores]
    }

    fn json(&self, location: &Location) -> serde_json::Value {
        let Chain { full: full @ Backup { name, bytes }, incrementals } = &self.chain;
        let last = incrementals.last().unwrap_or(full).name;
        let parent = self.timeline.and_then(Timeline::parent);
        let parent = parent
            .map(|parent| json!({"timeline": parent.timeline.to_string(), "index": parent.index}));
        json!({
            "url": location.with_object(&name.to_string()).to_string(),
            "taken": name.time(),
            "revision": name.revision,
            "cluster_id": name.timeline().map(|id| id.cluster),
            "timeline": name.timeline().map(|id| id.to_string()),
            "restored_from": parent,
            "size": bytes,
            "encrypted": name.is_encrypted,
            "manual": name.kind == BackupKind::Manual,
            "state": self.state,
            "incrementals": incrementals.len(),
            "incrementals_size": incrementals.iter().map(|backup| backup.bytes).sum::<u64>(),
            "last_taken": last.time(),
            "last_revision": last.revision,
        })
    }
}
