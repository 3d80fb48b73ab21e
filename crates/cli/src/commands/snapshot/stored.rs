//! Snapshots at a URL, or with a key: they pass through a temporary file, since a snapshot can be
//! verified and restored only from a file.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use jangada_ops::backup::{
    Backup, BackupError, BackupKind, BackupName, Catalog, Key, Line, Location, Moment, Repository,
    RestorePlan, Series, Span,
};
use jangada_ops::timestamp;
use serde_json::json;
use tempfile::TempDir;

use super::{Saved, save_within};
use crate::arguments::{self, BackupKey, Format};
use crate::failure::Failure;
use crate::output;

/// After so many pieces, a restore tells its progress.
const PROGRESS_PIECES: usize = 100;

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Failure {
        Failure::Failed(error.to_string())
    }
}

/// The repository of `place`; `None` if that is a plain file without a key.
pub(super) fn repository_of(place: &Path, key: &BackupKey) -> Result<Option<Repository>, Failure> {
    let text = place.to_string_lossy();
    let is_series = !place.exists() && text.rsplit('/').next().and_then(Series::parse).is_some();
    if !text.contains("://") && !text.ends_with('/') && !is_series && key.backup_key_file.is_none()
    {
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

/// A snapshot file. A temporary one is deleted on drop.
pub(super) struct Fetched {
    pub(super) path: PathBuf,
    /// How it was chosen, if it is from a folder.
    pub(super) plan: RestorePlan,
    _folder: Option<TempDir>,
}

fn temporary() -> Result<Fetched, Failure> {
    let folder = tempfile::Builder::new().permissions(PermissionsExt::from_mode(0o700)).tempdir();
    let folder = folder.map_err(|error| {
        Failure::Failed(format!("{error}; set TMPDIR to a directory with room for the snapshot"))
    })?;
    Ok(Fetched {
        path: folder.path().join("snapshot.db"),
        plan: RestorePlan::default(),
        _folder: Some(folder),
    })
}

/// Saves a snapshot into the repository. Returns it with its revision and its URL.
pub(super) fn save(
    options: &arguments::Client,
    repository: &Repository,
) -> Result<(Saved, i64, String), Failure> {
    let file = temporary()?;
    let (saved, revision) = save_within(options, &file.path, None)?.expect("it is no pipe");
    let status = jangada_server::etcd_file::status(&file.path)?;
    let name = BackupName {
        place: status.lineage.place_at(status.index),
        kind: BackupKind::Manual,
        revision: revision.max(status.compacted).max(1).unsigned_abs(),
        taken_ms: timestamp::unix_ms(),
        is_encrypted: repository.encrypts(),
    };
    let name = repository.location().object().map_or(name.to_string(), str::to_owned);
    let copy = |out: &mut dyn Write| io::copy(&mut File::open(&file.path)?, out).map(drop);
    repository.put(&name, &status.lineage, copy)?;
    Ok((saved, revision, repository.location().with_object(&name).to_string()))
}

/// The snapshot at `place` as a plain file. Of a folder, it takes the state at `moment`.
pub(super) fn fetch(place: &Path, moment: Moment, key: &BackupKey) -> Result<Fetched, Failure> {
    let Some(repository) = repository_of(place, key)? else {
        if moment != Moment::Newest {
            return Err(Failure::Usage("--to needs a folder of backups, which ends in /".into()));
        }
        return Ok(Fetched { path: place.to_owned(), plan: RestorePlan::default(), _folder: None });
    };
    let location = repository.location();
    let plan = RestorePlan::of(&repository, moment)?;
    let plan = plan.ok_or_else(|| Failure::Failed(format!("{location} has no backup")))?;
    tell!("Fetching {}", location.with_object(&plan.to_string()));
    if let Some(warning) = plan.warning {
        tell!("Warning: {warning}");
    }
    let progress = |done: usize| {
        if done > 0 && done.is_multiple_of(PROGRESS_PIECES) {
            tell!("Fetched {done} of {} pieces", plan.pieces.len());
        }
    };
    let file = temporary()?;
    let mut scratch = tempfile::tempfile().map_err(BackupError::from)?;
    let mut out = File::create(&file.path).map_err(BackupError::from)?;
    jangada_etcd::etcd_file::fetch(&repository, &plan, (&mut scratch, &mut out), progress)?;
    Ok(Fetched { plan, ..file })
}

/// A row of `snapshot list`.
struct Listed<'a> {
    span: Span,
    line: Option<&'a Line>,
    state: &'static str,
}

/// Prints the full backups in a folder with their spans, oldest first. Tells of what would stop a
/// restore.
pub(super) fn list(options: &arguments::Client, folder: &str) -> Result<(), Failure> {
    let location = Location::of_folder(folder)?;
    let catalog = Catalog::of(&Repository::open(&location, None)?).map_err(BackupError::from)?;
    let alone = |full, state| Listed { span: Span { full, pieces: Vec::new() }, line: None, state };
    let mut rows: Vec<_> = catalog.loose.iter().map(|it| alone(*it, "without a series")).collect();
    for line in &catalog.lines {
        let state = if catalog.is_living(line) { "living" } else { "ended" };
        rows.extend(line.spans().into_iter().map(|span| Listed { span, line: Some(line), state }));
    }
    let unfinished = catalog.leftovers.iter().filter(|(object, it)| *object == it.name.to_string());
    rows.extend(unfinished.map(|(_, backup)| alone(*backup, "incomplete")));
    match options.output.unwrap_or(Format::Simple) {
        Format::Simple => {
            let mut out = io::stdout().lock();
            rows.iter().try_for_each(|row| writeln!(out, "{}", row.cells().join(", ")))?;
        }
        Format::Table => {
            let rows: Vec<_> = rows.iter().map(Listed::cells).collect();
            output::print_table(&["name", "size", "state", "restores"], &rows)?;
        }
        Format::Json => output::print_json(&rows.iter().map(|row| row.json(&location)).collect())?,
    }
    for line in &catalog.lines {
        for gap in line.backups.iter().filter_map(|backup| line.predecessor(backup.name).err()) {
            tell!("Warning: {gap}");
        }
    }
    let living: Vec<_> =
        catalog.living().map(|line| format!("{location}{}", line.series)).collect();
    if living.len() > 1 {
        tell!("Warning: a restore will wait, because {}", BackupError::Ambiguous(living));
    }
    Ok(())
}

impl Listed<'_> {
    fn cells(&self) -> Vec<String> {
        let Span { full: Backup { name, bytes }, pieces } = &self.span;
        let end = pieces.last().map(|last| format!(" to {}", last.name.moment()));
        let span = name.moment() + &end.unwrap_or_default();
        vec![name.to_string(), output::bytes_text(*bytes), self.state.to_owned(), span]
    }

    fn json(&self, location: &Location) -> serde_json::Value {
        let Span { full: full @ Backup { name, bytes }, pieces } = &self.span;
        let (last, series) = (pieces.last().unwrap_or(full).name, name.place.map(|it| it.series));
        let parent = self.line.and_then(Line::parent);
        let parent = parent.map(|it| json!({"series": it.series.to_string(), "index": it.index}));
        json!({
            "url": location.with_object(&name.to_string()).to_string(),
            "taken": name.time(),
            "revision": name.revision,
            "cluster_id": series.map(|series| series.cluster),
            "series": series.map(|series| series.to_string()),
            "restored_from": parent,
            "size": bytes,
            "encrypted": name.is_encrypted,
            "manual": name.kind == BackupKind::Manual,
            "state": self.state,
            "pieces": pieces.len(),
            "pieces_size": pieces.iter().map(|piece| piece.bytes).sum::<u64>(),
            "last_taken": last.time(),
            "last_revision": last.revision,
        })
    }
}
