//! The layout of a member's directories, and their locks.
//!
//! Scripts that were written for etcd look for `member/snap/db`, `member/snap` and `member/wal` to
//! learn whether a server has data, and they wipe or move `member` as a whole. So a member keeps
//! all of its files in that folder, under etcd's names but in its own formats:
//!
//! ```text
//! member/snap/db       the store's file, which etcd refuses to open
//! member/snap/values/  the store's value log
//! member/wal/          the log and the member's own state, unless --wal-dir names another place
//! member/*             the lock, and the record of a clean shutdown
//! ```
//!
//! The member's folder and the log's are both locked, or two processes with different log
//! directories could write to one store.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use jangada_ops::life_cycle::{DataDirectory, FileSystem};
use jangada_store::STORE_FILE;
use jangada_wal::{FileDisk, OpenError};

use super::Config;
use super::error::ConfigError;

const MEMBER_FOLDER: &str = "member";
const STORE_FOLDER: &str = "snap";
const LOG_FOLDER: &str = "wal";

/// Marks a member's folder whose restore is incomplete.
pub(crate) const RESTORING: &str = "restoring";

/// A member's directories, locked until this is dropped.
#[derive(Debug)]
pub(crate) struct Directories {
    pub(crate) log: FileDisk,
    _member: FileDisk,
}

/// Where a data directory has its log, unless `--wal-dir` names another place.
#[must_use]
pub fn default_wal_dir(data_dir: &Path) -> PathBuf {
    data_dir.join(MEMBER_FOLDER).join(LOG_FOLDER)
}

impl Config {
    /// The directory in the data directory that holds all of the member's state.
    #[must_use]
    pub fn member_dir(&self) -> PathBuf {
        self.data_dir.join(MEMBER_FOLDER)
    }

    /// The directory of the store's file and its value log.
    #[must_use]
    pub fn store_dir(&self) -> PathBuf {
        self.member_dir().join(STORE_FOLDER)
    }

    /// The store's file.
    #[must_use]
    pub fn store_file(&self) -> PathBuf {
        self.store_dir().join(STORE_FILE)
    }

    /// Locks the member's folder and the log's, and creates missing ones with owner-only access.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Directory`], also if one is in use.
    pub(crate) fn open_directories(&self) -> Result<Directories, ConfigError> {
        let member = open(DATA, &self.data_dir, &self.member_dir())?;
        let taken = [self.data_dir.clone(), self.member_dir(), self.store_dir()];
        if taken.iter().any(|folder| real(folder) == real(&self.wal_dir)) {
            let problem = "it is the data directory itself; give the log one of its own";
            return Err(unusable("wal-dir", &self.wal_dir, problem.to_owned()));
        }
        Ok(Directories { log: open("wal-dir", &self.wal_dir, &self.wal_dir)?, _member: member })
    }

    /// The data directory and the log's, as a whole.
    pub(crate) fn directory<F: FileSystem>(&self, files: F) -> std::io::Result<DataDirectory<F>> {
        let root = std::path::absolute(&self.data_dir)?;
        Ok(DataDirectory::new(files, &root, &std::path::absolute(&self.wal_dir)?))
    }

    pub(crate) fn check_restored(&self) -> Result<(), ConfigError> {
        if !self.member_dir().join(RESTORING).exists() {
            return Ok(());
        }
        let problem = "a restore into it failed or was interrupted; restore it once more";
        Err(unusable(DATA, &self.data_dir, problem.to_owned()))
    }
}

const DATA: &str = "data-dir";

/// The canonical path, or the given one if nothing exists there.
pub(crate) fn real(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

fn unusable(name: &'static str, path: &Path, problem: String) -> ConfigError {
    ConfigError::Directory { name, path: path.to_owned(), problem }
}

/// Locks `folder`. Errors name the flag `name` and its `value`.
fn open(name: &'static str, value: &Path, folder: &Path) -> Result<FileDisk, ConfigError> {
    FileDisk::open(folder).map_err(|error| {
        unusable(name, value, match error {
            OpenError::Locked { pid: Some(pid), .. } => {
                format!("it is in use by process {pid}; stop that process first")
            }
            OpenError::Locked { pid: None, .. } => {
                "it is in use by another process; stop that process first".to_owned()
            }
            OpenError::Io(error) if error.kind() == ErrorKind::PermissionDenied => format!(
                "{error}; see whom it and its files belong to (a server that was once started as \
                 root leaves files of root's)"
            ),
            OpenError::Io(error) => format!("{error}; check the path and its permissions"),
            other => other.to_string(),
        })
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use crate::config::config_tests::config;

    #[test]
    fn directories_are_private() {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let data = folder.path().join("a").join("data");
        let config = config(&format!("--data-dir {}", data.display())).expect("a good line");
        drop(config.open_directories().expect("the directories can be made"));
        let held = config.open_directories().expect("they may exist already");
        let pid = std::process::id();
        assert!(
            std::fs::read_to_string(data.join("member/lock"))
                .is_ok_and(|text| text == format!("{pid}\n"))
        );
        drop(held);
        for path in [&config.data_dir, &config.member_dir(), &config.wal_dir] {
            let mode = path.metadata().expect("it exists").permissions().mode();
            assert_eq!(mode & 0o777, 0o700);
        }
    }

    #[test]
    fn a_data_directory_is_locked_by_one_process() {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let at = |wal: &str| {
            let [data, wal] = ["data", wal].map(|name| folder.path().join(name));
            config(&format!("--data-dir {} --wal-dir {}", data.display(), wal.display()))
                .expect("a good line")
        };
        let held = at("one").open_directories().expect("the directories are free");
        std::fs::write(folder.path().join("data/member/lock"), "1\n").expect("there is space");
        let error = at("two").open_directories().expect_err("the store is in use").to_string();
        assert!(
            error.contains("(--data-dir) cannot be used: it is in use by process 1"),
            "{error}"
        );
        drop(held);
        let error = at("data").open_directories().expect_err("it is one").to_string();
        assert!(error.contains("(--wal-dir) cannot be used: it is the data directory"), "{error}");
    }
}
