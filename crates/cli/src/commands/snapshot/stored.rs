//! Snapshots at a URL, or with a key: they pass through a temporary file, since a snapshot can be
//! verified and restored only from a file.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use jangada_ops::backup::{Backup, BackupError, BackupName, Key, Location, Repository};
use jangada_ops::timestamp;
use serde_json::json;
use tempfile::TempDir;

use super::{Saved, save_within};
use crate::arguments::{self, BackupKey, Format};
use crate::failure::Failure;
use crate::output;

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Failure {
        Failure::Failed(error.to_string())
    }
}

/// The repository of `place`; `None` if that is a plain file without a key.
pub(super) fn repository_of(place: &Path, key: &BackupKey) -> Result<Option<Repository>, Failure> {
    let text = place.to_string_lossy();
    if !text.contains("://") && key.backup_key_file.is_none() {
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
    _folder: Option<TempDir>,
}

fn temporary() -> Result<Fetched, Failure> {
    let folder = tempfile::Builder::new().permissions(PermissionsExt::from_mode(0o700)).tempdir();
    let folder = folder.map_err(|error| {
        Failure::Failed(format!("{error}; set TMPDIR to a directory with room for the snapshot"))
    })?;
    Ok(Fetched { path: folder.path().join("snapshot.db"), _folder: Some(folder) })
}

/// Saves a snapshot into the repository. Returns it with its revision and its URL.
pub(super) fn save(
    options: &arguments::Client,
    repository: &Repository,
) -> Result<(Saved, i64, String), Failure> {
    let (file, taken_ms) = (temporary()?, timestamp::unix_ms());
    let (saved, revision) = save_within(options, &file.path, None)?.expect("it is no pipe");
    let is_encrypted = repository.encrypts();
    let name =
        BackupName { taken_ms, revision: revision.unsigned_abs(), series: None, is_encrypted };
    let name = repository.location().object().map_or(name.to_string(), str::to_owned);
    let copy = |out: &mut dyn Write| io::copy(&mut File::open(&file.path)?, out).map(drop);
    repository.put(&name, &BTreeSet::new(), copy)?;
    Ok((saved, revision, repository.location().with_object(&name).to_string()))
}

/// The snapshot at `place` as a plain file. Of a folder, it takes the newest backup.
pub(super) fn fetch(place: &Path, key: &BackupKey) -> Result<Fetched, Failure> {
    let Some(repository) = repository_of(place, key)? else {
        return Ok(Fetched { path: place.to_owned(), _folder: None });
    };
    let location = repository.location();
    let name = repository.chosen()?.ok_or_else(|| {
        Failure::Failed(format!("{location} has no verified backup; see 'jangada snapshot list'"))
    })?;
    tell!("Fetching {}", location.with_object(&name));
    let file = temporary()?;
    repository.get(&name, &mut File::create(&file.path).map_err(BackupError::from)?)?;
    Ok(file)
}

/// Prints the backups in a folder, oldest first.
pub(super) fn list(options: &arguments::Client, folder: &str) -> Result<(), Failure> {
    let location = Location::of_folder(folder)?;
    let repository = Repository::open(&location, None)?;
    repository.check_exists()?;
    let backups = repository.list()?;
    let row = |Backup { name, bytes, is_verified }: &Backup| {
        let state = if *is_verified { "verified" } else { "unverified" };
        vec![name.to_string(), output::bytes_text(*bytes), state.to_owned()]
    };
    match options.output.unwrap_or(Format::Simple) {
        Format::Simple => {
            let mut out = io::stdout().lock();
            backups.iter().try_for_each(|backup| writeln!(out, "{}", row(backup).join(", ")))?;
        }
        Format::Table => {
            let rows: Vec<_> = backups.iter().map(row).collect();
            output::print_table(&["name", "size", "state"], &rows)?;
        }
        Format::Json => {
            let backups = backups.iter().map(|Backup { name, bytes, is_verified }| {
                let mut taken = String::new();
                timestamp::append_ms(&mut taken, name.taken_ms);
                json!({
                    "url": location.with_object(&name.to_string()).to_string(),
                    "taken": taken,
                    "revision": name.revision,
                    "cluster_id": name.series.map(|series| series.cluster),
                    "size": bytes,
                    "encrypted": name.is_encrypted,
                    "verified": is_verified,
                })
            });
            output::print_json(&backups.collect())?;
        }
    }
    Ok(())
}
