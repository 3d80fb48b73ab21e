//! Keeps the data directory true to what scripts read from it: a member's files exist if it has
//! data, and they are never mixed with etcd's. `config/directory.rs` describes the layout.

use std::path::PathBuf;

use jangada_kv::VALUES_DIRECTORY;
use jangada_ops::life_cycle::FileSystem;
use jangada_wal::{FileDisk, Wal};

use super::RunError;
use crate::config::{Config, ConfigError, default_wal_dir, real};
use crate::etcd_file::file::is_database;
use crate::etcd_file::log::files;

/// An empty file in the log's directory. etcd deletes that directory unless it has a file with this
/// ending, and it cannot start with this one.
const ETCD_GUARD: &str = "not-for-etcd.wal";

/// Keeps an etcd that is started by mistake from replacing the log. It refuses the store's file
/// too, but that may be missing when the log is the member's last copy.
pub(super) fn guard_log(config: &Config) {
    let path = config.wal_dir.join(ETCD_GUARD);
    if !path.exists()
        && let Err(error) = std::fs::write(&path, [])
    {
        tracing::warn!(%error, path = %path.display(), "cannot create the file that keeps etcd out");
    }
}

/// Rejects a data directory that holds etcd's own files, or that is itself a member's folder. A
/// server would otherwise start empty next to the data.
pub(super) fn check(config: &Config) -> Result<(), ConfigError> {
    let is_etcds =
        |path: &PathBuf| path.extension() == Some("wal".as_ref()) && !path.ends_with(ETCD_GUARD);
    // Opening the directories reports why one cannot be read.
    let inner = files(&default_wal_dir(&config.data_dir)).unwrap_or_default();
    let stray = config.data_dir.join("wal");
    let has_stray_log =
        FileDisk::read_only(&stray).is_ok_and(|disk| Wal::exists(&disk).is_ok_and(|exists| exists));
    let has_etcds_store = is_database(&config.store_file());
    let problem = if has_etcds_store && config.wal_dir.join(ETCD_GUARD).exists() {
        "its log is this server's, but member/snap/db is a file of etcd's: an etcd was started here, \
         or a snapshot was copied here; to go on with the log, move that file away; to use a \
         snapshot, restore it into an empty directory ('jangada snapshot restore --help')"
    } else if has_etcds_store || inner.iter().any(is_etcds) {
        "it holds the data of an etcd, which cannot be taken over in place; take a snapshot of it \
         and restore that ('jangada snapshot --help')"
    } else if has_stray_log && real(&stray) != real(&config.wal_dir) {
        "it has a log in 'wal' instead of 'member/wal'; if it is the directory 'member' of a data \
         directory, name the directory above it"
    } else {
        return Ok(());
    };
    let (path, problem) = (config.data_dir.clone(), problem.to_owned());
    Err(ConfigError::Directory { name: "data-dir", path, problem })
}

/// Removes what a start on an empty disk has created, after the cluster has rejected it. A script
/// that looks for these files then sees that the member has to be replaced.
///
/// Does nothing if the log holds a term, a vote or an entry. Folders with other files stay.
pub(super) fn remove_unused_files(
    files: &impl FileSystem,
    config: &Config,
    log: &FileDisk,
) -> Result<(), RunError> {
    if !jangada_wal::is_unused(log)? {
        return Ok(());
    }
    // The store holds only what the log has held.
    files.remove(&config.store_file())?;
    jangada_wal::remove_unused(log)?;

    let remove_empty = |folder: &PathBuf| match files.list(folder)?.is_empty() {
        true => files.remove(folder),
        false => Err(std::io::ErrorKind::DirectoryNotEmpty.into()),
    };
    let store = [config.store_dir().join(VALUES_DIRECTORY), config.store_dir()];
    store.iter().try_for_each(remove_empty)?;
    for folder in [default_wal_dir(&config.data_dir), config.member_dir()] {
        if files.exists(&folder)? {
            files.files_in(&folder)?.iter().try_for_each(|file| files.remove(file))?;
            remove_empty(&folder)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::restore_tests::config;

    #[test]
    fn etcd_files_and_a_member_folder_are_rejected_as_data_directories() {
        let mut database = [0; 4096];
        database[16..20].copy_from_slice(&0xED0C_DAED_u32.to_le_bytes());
        let cases: [(&str, &[u8], &str); 3] = [
            ("member/snap/db", &database, "holds the data of an etcd"),
            ("member/wal/0000000000000000-0000000000000000.wal", b"", "holds the data of an etcd"),
            ("wal/segment-0000000000000001", b"", "name the directory above it"),
        ];
        for (name, content, expected) in cases {
            let folder = tempfile::tempdir().expect("a temporary directory");
            let (config, path) = (config(folder.path()), folder.path().join(name));
            std::fs::create_dir_all(path.parent().expect("it has one")).expect("a directory");
            check(&config).expect("directories alone are no data");
            std::fs::write(path, content).expect("there is space");
            let error = check(&config).expect_err("it is not ours").to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
