//! Converts a data directory that `etcdutl snapshot restore` has made, when a member starts on it.
//!
//! The member's files take the places of etcd's, so a crash in between would leave neither. The
//! conversion therefore reads from a second name of etcd's files, in the folder [`IMPORTING`].
//!
//! Invariants:
//! 1. The directory of an etcd that has served is never changed: its members' databases may differ.
//! 2. `member/snap/db` exists at every moment. It is etcd's file, with etcd's log intact, until one
//!    rename replaces it with the complete store. From then on etcd refuses to start.
//! 3. [`IMPORTING`] exists until store and log are complete. A start that finds it converts again.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use jangada::raw::InitialClusterState;
use jangada_kv::VALUES_DIRECTORY;
use jangada_ops::joining::Start;
use jangada_ops::life_cycle::FileSystem;

use super::restore::{Restoration, create_log, import_store, partial_store};
use crate::config::{Config, ConfigError, Directories, default_wal_dir};
use crate::etcd_file::file::{Check, SnapshotFile, is_database};
use crate::etcd_file::log::{EtcdLog, is_segment};

/// The folder with etcd's files during the conversion.
const IMPORTING: &str = "importing";
/// That folder's name after the conversion. The operator may delete it.
const IMPORTED: &str = "imported";

/// etcd's database in these folders. It is not named `db`, so that no search for that file finds
/// stale data.
const SNAPSHOT: &str = "etcd-snapshot";

/// A file that names the log directory that the conversion may clear.
const LOG_NOTE: &str = "wal-dir";

/// Converts the data directory if etcd's tools have just restored it, or resumes a conversion.
pub(crate) fn adopt(files: &impl FileSystem, config: &Config) -> Result<(), ConfigError> {
    try_adopt(files, config).map_err(|error| ConfigError::Directory {
        name: "data-dir",
        path: config.data_dir.clone(),
        problem: format!("the data of an etcd in it cannot be converted: {error}"),
    })
}

fn try_adopt(files: &impl FileSystem, config: &Config) -> io::Result<()> {
    let lock = || config.open_directories().map_err(io::Error::other);
    let importing = config.member_dir().join(IMPORTING);
    if !is_database(&config.store_file()) {
        return if importing.exists() { convert(files, config, &lock()?) } else { Ok(()) };
    }
    // A running etcd holds this lock, even without a leader. Holding it keeps etcd from starting.
    // On NFS, `flock` needs a descriptor that may write.
    let database = File::options().read(true).write(true).open(config.store_file())?;
    let inner = default_wal_dir(&config.data_dir);
    let has_segments = files.files_in(&config.wal_dir)?.iter().any(|path| is_segment(path));
    let log_dir = if has_segments { &config.wal_dir } else { &inner };
    if database.try_lock().is_err() {
        return Ok(());
    }
    let log = EtcdLog::read(log_dir)?;
    if log.has_served || log.members.is_empty() {
        // Invariant 1. `layout::check` rejects the directory.
        return Ok(());
    }
    let is_etcds = |path: &Path| is_segment(path) || path.extension() == Some("tmp".as_ref());
    let logs = [files.files_in(&config.wal_dir)?, files.files_in(&inner)?].concat();
    if !logs.iter().all(|path| is_etcds(path) || path.ends_with("lock")) {
        return Err(io::Error::other(
            "it or the log's directory holds other data, too; restore into empty directories",
        ));
    }
    let directories = lock()?;
    preserve(files, config, log_dir)?;
    convert(files, config, &directories)
}

/// Creates [`IMPORTING`] atomically, with etcd's database and log.
fn preserve(files: &impl FileSystem, config: &Config, log_dir: &Path) -> io::Result<()> {
    let importing = config.member_dir().join(IMPORTING);
    let partial = importing.with_extension("tmp");
    files.remove(&importing)?;
    files.remove(&partial)?;
    files.create_private_folder(&partial)?;

    files.link(&config.store_file(), &partial.join(SNAPSHOT))?;
    for segment in files.files_in(log_dir)?.iter().filter(|path| is_segment(path)) {
        files.link(segment, &partial.join(segment.file_name().expect("a segment has a name")))?;
    }
    files.replace(&partial.join(LOG_NOTE), &log_note(config)?)?;
    files.rename(&partial, &importing)
}

/// Builds the store and the log from the files in [`IMPORTING`]. It can be repeated after a crash.
fn convert(files: &impl FileSystem, config: &Config, directories: &Directories) -> io::Result<()> {
    let folder = config.member_dir().join(IMPORTING);
    if fs::read(folder.join(LOG_NOTE))? != log_note(config)? {
        return Err(io::Error::other("an earlier start began it; use the same directories"));
    }
    // As in etcd, the restore's flags count, not this start's.
    let EtcdLog { owner, members, .. } = EtcdLog::read(&folder)?;
    let start = Start {
        cluster: owner.cluster,
        member: owner.member,
        members,
        seeds: Vec::new(),
        advertised: Vec::new(),
        initial_cluster_state: InitialClusterState::Bootstrap,
        peer_keys: Default::default(),
    };
    let snapshot = folder.join(SNAPSHOT);
    let file = SnapshotFile::open(&snapshot, Check::Never).map_err(io::Error::other)?;
    let what = Restoration {
        snapshot,
        skip_hash_check: true,
        bump_revision: Some(0),
        revision_min: 0,
        standby: false,
    };
    files.remove(&partial_store(config))?;
    files.remove(&config.store_dir().join(VALUES_DIRECTORY))?;
    let restored = import_store(files, config, &what, &start, &file).map_err(io::Error::other)?;
    clear_logs(files, config)?;
    create_log(files, config, directories, (&start, &what), &restored).map_err(io::Error::other)?;
    let kept = config.member_dir().join(IMPORTED);
    files.remove(&kept)?;
    files.rename(&folder, &kept)?;
    tracing::info!(
        revision = restored.revision,
        original = %kept.display(),
        "converted a data directory restored by etcdutl; the original may be deleted"
    );
    Ok(())
}

/// Removes etcd's log and Raft snapshots, and the log of an interrupted conversion.
fn clear_logs(files: &impl FileSystem, config: &Config) -> io::Result<()> {
    for folder in [&config.wal_dir, &default_wal_dir(&config.data_dir), &config.store_dir()] {
        let is_kept = |path: &Path| match *folder == config.store_dir() {
            true => path.extension() != Some("snap".as_ref()),
            false => path.ends_with("lock"),
        };
        for path in files.files_in(folder)?.iter().filter(|path| !is_kept(path)) {
            files.remove(path)?;
        }
    }
    Ok(())
}

fn log_note(config: &Config) -> io::Result<Vec<u8>> {
    Ok(std::path::absolute(&config.wal_dir)?.into_os_string().into_encoded_bytes())
}
