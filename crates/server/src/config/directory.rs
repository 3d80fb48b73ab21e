//! Creates and locks a member's directories.
//!
//! Both are locked, or two processes with different log directories could write to one store.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use jangada::wal::{FileDisk, OpenError};

use super::Config;
use super::error::ConfigError;

/// Marks a data directory whose restore is incomplete.
pub(crate) const RESTORING: &str = "restoring";

/// A member's directories, locked until this is dropped.
#[derive(Debug)]
pub(crate) struct Directories {
    pub(crate) log: FileDisk,
    _data: FileDisk,
}

impl Config {
    /// Locks the data and log directories, and creates missing ones with owner-only access.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Directory`], also if one is in use or holds etcd's own data.
    pub(crate) fn open_directories(&self) -> Result<Directories, ConfigError> {
        if self.data_dir.join("member").join("snap").exists() {
            let problem = "it holds the data of an etcd, which cannot be taken over in place; take a \
                           snapshot of it and restore that ('jangada snapshot --help')";
            return Err(unusable(DATA, &self.data_dir, problem.to_owned()));
        }
        let data = open(DATA, &self.data_dir)?;
        if real(&self.wal_dir) == real(&self.data_dir) {
            let problem = "it is the data directory itself; give the log one of its own";
            return Err(unusable("wal-dir", &self.wal_dir, problem.to_owned()));
        }
        Ok(Directories { log: open("wal-dir", &self.wal_dir)?, _data: data })
    }

    pub(crate) fn check_restored(&self) -> Result<(), ConfigError> {
        if !self.data_dir.join(RESTORING).exists() {
            return Ok(());
        }
        let problem = "a restore into it failed or was interrupted; restore it once more";
        Err(unusable(DATA, &self.data_dir, problem.to_owned()))
    }
}

const DATA: &str = "data-dir";

pub(crate) fn real(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

fn unusable(name: &'static str, path: &Path, problem: String) -> ConfigError {
    ConfigError::Directory { name, path: path.to_owned(), problem }
}

fn open(name: &'static str, path: &Path) -> Result<FileDisk, ConfigError> {
    FileDisk::open(path).map_err(|error| {
        unusable(name, path, match error {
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
            std::fs::read_to_string(data.join("lock")).is_ok_and(|text| text == format!("{pid}\n"))
        );
        drop(held);
        for path in [&config.data_dir, &config.wal_dir] {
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
        std::fs::write(folder.path().join("data/lock"), "1\n").expect("there is space");
        let error = at("two").open_directories().expect_err("the store is in use").to_string();
        assert!(
            error.contains("(--data-dir) cannot be used: it is in use by process 1"),
            "{error}"
        );
        drop(held);
        let error = at("data").open_directories().expect_err("it is one").to_string();
        assert!(error.contains("(--wal-dir) cannot be used: it is the data directory"), "{error}");
    }

    #[test]
    fn the_data_of_an_etcd_is_left_alone() {
        let folder = tempfile::tempdir().expect("a temporary directory");
        std::fs::create_dir_all(folder.path().join("member/snap")).expect("a directory");
        let line = format!("--data-dir {}", folder.path().display());
        let config = config(&line).expect("a good line");
        let error = config.open_directories().expect_err("etcd's data").to_string();
        assert!(error.contains("holds the data of an etcd"), "{error}");
        assert!(!config.wal_dir.exists());
    }
}
