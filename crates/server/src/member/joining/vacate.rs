//! Makes room for a new member in a data directory, without destroying what an earlier one held.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use jangada_ops::joining::holds_data;
use jangada_wal::Wal;

use crate::config::{Config, default_wal_dir};
use crate::member::RunError;

/// Where the files of the last earlier member are kept, in the data directory and in `--wal-dir`.
const FORMER: &str = "member.former";

/// Where a backup is restored, in the data directory.
const STAGING: &str = "member.restoring";

pub(super) fn former_dir(config: &Config) -> PathBuf {
    config.data_dir.join(FORMER)
}

pub(super) fn staging_dir(config: &Config) -> PathBuf {
    config.data_dir.join(STAGING)
}

pub(super) fn remove_if_there(folder: &Path) -> io::Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Takes the files of a member away, which has been removed or has lost its log. They may be the
/// last copy of a write, so they replace those in `member.former`. Only files that never held an
/// entry or a vote are deleted.
pub(in crate::member) fn vacate(config: &Config) -> Result<(), RunError> {
    remove_if_there(&staging_dir(config))?;
    if !config.member_dir().exists() && !config.wal_dir.exists() {
        return Ok(());
    }

    let directories = config.open_directories()?;
    config.check_restored()?;
    let holds_data = if Wal::exists(&directories.log)? {
        holds_data(&directories.log)?
    } else {
        config.store_file().exists()
    };

    // The log goes first. A store without it still counts as data at the next attempt.
    if config.wal_dir != default_wal_dir(&config.data_dir) {
        vacate_log(&config.wal_dir, holds_data)?;
    }

    if holds_data {
        let former = former_dir(config);
        remove_if_there(&former)?;
        fs::rename(config.member_dir(), &former)?;
        tracing::warn!(
            directory = %former.display(),
            "set the files of a former member aside; delete them once this server votes again, \
             unless there was a split brain or a forced recovery, whose lost writes they may hold"
        );
    } else {
        fs::remove_dir_all(config.member_dir())?;
    }
    Ok(File::open(&config.data_dir)?.sync_all()?)
}

/// Deletes the files of a member that holds no client's write.
pub(in crate::member) fn discard(config: &Config) -> Result<(), RunError> {
    let staging = staging_dir(config);
    remove_if_there(&staging)?;
    if config.wal_dir != default_wal_dir(&config.data_dir) {
        vacate_log(&config.wal_dir, false)?;
    }
    // Half of a member's files would count as data, whereas the next start deletes this directory.
    fs::rename(config.member_dir(), &staging)?;
    File::open(&config.data_dir)?.sync_all()?;
    Ok(remove_if_there(&staging)?)
}

/// Empties a log directory of its own, which may be a mount point and so cannot be renamed.
/// If it `holds_data`, its files replace those in `member.former` inside it, and are not deleted.
fn vacate_log(folder: &Path, holds_data: bool) -> io::Result<()> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_file() && !path.ends_with("lock") {
            files.push(path);
        }
    }

    if !holds_data {
        files.iter().try_for_each(fs::remove_file)?;
    } else if !files.is_empty() {
        // Without files, `member.former` stays: an interrupted attempt may just have filled it.
        let former = folder.join(FORMER);
        remove_if_there(&former)?;
        fs::create_dir(&former)?;
        for file in files {
            fs::rename(&file, former.join(file.file_name().unwrap_or_default()))?;
        }
    }
    File::open(folder)?.sync_all()
}
