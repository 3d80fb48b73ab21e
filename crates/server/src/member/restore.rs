//! Restores a snapshot file, from Jangada or etcd, for a member of a new cluster.
//!
//! All members use the same file and flags, except for their own names and URLs. The restored state
//! counts as the first entry of a new log.
//!
//! Invariants:
//! 1. Members restored from different files or options, or not at all, have different cluster IDs.
//!    So no majority replaces a restored state.
//! 2. No other process writes to the directories meanwhile. A marker file prevents a start until
//!    the restore is complete.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jangada::driver::AppliedState;
use jangada::raw::{DATED_HISTORIES_LEVEL, Membership};
use jangada_kv::{Import, ImportMetadata, Imported, REVISION_MAX};
use jangada_ops::joining::Start;
use jangada_ops::life_cycle::{FileSystem, LocalFiles};
use jangada_raft::{Configuration, HardState, Index, LogId, Term};
use jangada_wal::{Identity, LogReset, Options, Wal};

use super::{CleanShutdown, start};
use crate::config::{ClusterId, Config, Directories, RESTORING, real};
use crate::etcd_file::file::{Check, SnapshotFile, SnapshotFileError};
use crate::etcd_file::import_rows;
use crate::etcd_file::log::EtcdLog;

/// Options of a restore.
#[derive(Clone, Debug)]
pub struct Restoration {
    /// The snapshot file.
    pub snapshot: PathBuf,
    /// Whether to accept a file without a checksum, such as one copied from a data directory.
    pub skip_hash_check: bool,
    /// By how much the revision rises at least, whatever the clock says. With `Some(0)` the store
    /// keeps its revisions and its history. Otherwise it begins a new history once it has a leader.
    pub bump_revision: Option<u64>,
    /// The least revision of a new history, whatever the clock says.
    pub revision_min: u64,
    /// Whether the new cluster is a standby for `jangada migrate`, which needs the revisions kept.
    pub standby: bool,
}

impl Restoration {
    fn begins_history(&self) -> bool {
        self.bump_revision != Some(0) && !self.standby
    }

    /// The log ID of the restored state. A dated term makes the first leader begin a history.
    fn applied(&self) -> LogId {
        let term = if self.begins_history() { Term(1).after_restore(Some(0)) } else { Term(1) };
        LogId { index: Index(1), term }
    }
}

/// Result of a restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Restored {
    /// The member's ID.
    pub member_id: u64,
    /// The cluster's ID.
    pub cluster_id: u64,
    /// The store's revision, until a new history begins.
    pub revision: i64,
    /// The number of rows.
    pub rows: u64,
    /// How many leases were recreated, because keys referred to them and the file lacked them.
    pub leases_recreated: usize,
}

/// Restores a snapshot into the data directory.
///
/// # Errors
/// The file is corrupted, the flags omit this member, or the directory is not empty or not usable.
pub fn restore(config: &Config, restoration: &Restoration) -> Result<Restored, SnapshotFileError> {
    restore_on(&LocalFiles, config, restoration)
}

pub(super) fn restore_on(
    files: &impl FileSystem,
    config: &Config,
    restoration: &Restoration,
) -> Result<Restored, SnapshotFileError> {
    let start = start::first(config).map_err(SnapshotFileError::Config)?;
    check_empty(config)?;
    let check = if restoration.skip_hash_check { Check::Never } else { Check::Always };
    let file = SnapshotFile::open(&restoration.snapshot, check)?;
    let directories = config.open_directories().map_err(SnapshotFileError::Config)?;
    // Another process may have written to the directories before they were locked.
    check_empty(config)?;

    let marker = config.member_dir().join(RESTORING);
    begin(files, config, &marker)?;
    let restored = import_store(files, config, restoration, &start, &file).and_then(|restored| {
        create_log(files, config, &directories, (&start, restoration), &restored).map(|()| restored)
    });
    // The marker stays after a failure, or a server would start an empty cluster here.
    match restored {
        Ok(_) => files.remove(&marker).map_err(|error| io_at(&marker, error))?,
        Err(_) => drop(clear(files, config)),
    }
    restored
}

/// Builds the store under a temporary name, and gives it the store's name once it is complete.
pub(super) fn import_store(
    files: &impl FileSystem,
    config: &Config,
    restoration: &Restoration,
    start: &Start,
    file: &SnapshotFile,
) -> Result<Restored, SnapshotFileError> {
    let store = partial_store(config);
    let created = files.create_private_folder(&config.store_dir());
    let opened = created.and_then(|()| jangada_kv::open_storage(&store));
    let storage = opened.map_err(|error| io_at(&store, error))?;
    let mut import = Import::begin(storage)?;
    let metadata = import_rows(&file.reader()?, &mut import)?;
    check_complete(&restoration.snapshot, metadata.applied)?;
    let newest = import.revision().max(metadata.compacted.unwrap_or_default());
    let raised = newest.saturating_add_unsigned(restoration.bump_revision.unwrap_or(0));
    let revision_min = i64::try_from(restoration.revision_min).unwrap_or(i64::MAX);
    let (compacted, version) = match restoration.begins_history() {
        true => (Some(raised.max(revision_min).min(REVISION_MAX)), DATED_HISTORIES_LEVEL),
        false => (metadata.compacted, 0),
    };
    let hash = import.digest() ^ compacted.unwrap_or_default().rotate_left(32) as u64;
    let hash = hash ^ u64::from(restoration.standby) ^ u64::from(version) << 1;
    let applied_state = AppliedState {
        applied: restoration.applied(),
        time_ms: 0,
        hash,
        version,
        membership: Arc::new(Membership::new(first_configuration(start))),
        group: None,
    };
    let (applied, record) = (applied_state.applied.index.0, applied_state.encode());
    let rest =
        ImportMetadata { applied, record, compacted, standby: restoration.standby, ..metadata };
    let Imported { revision, rows, leases_recreated } = import.finish(rest)?;
    files.rename(&store, &config.store_file()).map_err(|error| io_at(&store, error))?;
    let cluster_id = ClusterId(start.cluster).restored(hash).0;
    Ok(Restored { member_id: start.member, cluster_id, revision, rows, leases_recreated })
}

/// The store's file while it is being imported.
pub(super) fn partial_store(config: &Config) -> PathBuf {
    config.store_file().with_extension("import")
}

fn first_configuration(start: &Start) -> Configuration {
    Configuration {
        addresses: start.members.iter().map(|m| (m.id, m.addresses.clone())).collect(),
        ..Configuration::of_voters(start.members.iter().map(|member| member.id))
    }
}

/// Rejects the database in an etcd's data directory if the log next to it has later writes.
fn check_complete(database: &Path, consistent_index: u64) -> Result<(), SnapshotFileError> {
    let database = real(database);
    if !database.ends_with("snap/db") {
        return Ok(());
    }
    let log = EtcdLog::read(&database.with_file_name("../wal")).map_err(|error| {
        SnapshotFileError::Incomplete(format!("its log is unreadable ({error})"))
    })?;
    match log.writes.iter().filter(|index| **index > consistent_index).count() {
        0 => Ok(()),
        later => Err(SnapshotFileError::Incomplete(format!("its log has {later} later requests"))),
    }
}

fn io_at(path: &Path, error: io::Error) -> SnapshotFileError {
    SnapshotFileError::Io { path: path.to_owned(), error }
}

/// What the directories hold, apart from their locks and the folders that lead to them.
fn contents(config: &Config) -> Result<Vec<PathBuf>, SnapshotFileError> {
    let mut found = Vec::new();
    let folders = [config.data_dir.clone(), config.member_dir(), config.wal_dir.clone()];
    for folder in &folders {
        let entries = match std::fs::read_dir(folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries.map_err(|error| io_at(folder, error))?,
        };
        for entry in entries {
            let path = entry.map_err(|error| io_at(folder, error))?.path();
            let is_lock = path.file_name() == Some("lock".as_ref());
            // One of the directories may be inside another.
            let leads_there = folders.iter().any(|own| real(own).starts_with(real(&path)));
            if !is_lock && !leads_there {
                found.push(path);
            }
        }
    }
    Ok(found)
}

/// Rejects directories that contain anything but the remains of an interrupted restore.
fn check_empty(config: &Config) -> Result<(), SnapshotFileError> {
    let left = std::fs::read(config.member_dir().join(RESTORING));
    let left = left.is_ok_and(|log| log == real(&config.wal_dir).as_os_str().as_encoded_bytes());
    let contents = contents(config)?;
    match contents.iter().find(|path| !is_marker(path)) {
        Some(path) if !left => {
            let is_inner = path.starts_with(&config.data_dir);
            let folder = if is_inner { &config.data_dir } else { &config.wal_dir };
            Err(SnapshotFileError::NotEmpty(folder.clone()))
        }
        _ => Ok(()),
    }
}

/// Whether this is the marker file, or its draft.
fn is_marker(path: &Path) -> bool {
    path.file_stem() == Some(RESTORING.as_ref())
}

/// Removes what a restore has created, except for the marker file.
fn clear(files: &impl FileSystem, config: &Config) -> Result<(), SnapshotFileError> {
    let made = contents(config)?.into_iter();
    for path in made.filter(|path| !is_marker(path)) {
        // Any other folder is not the restore's, and may be all that is left of an earlier member.
        if path.is_dir() && path != config.store_dir() {
            return Err(SnapshotFileError::NotEmpty(path));
        }
        files.remove(&path).map_err(|error| io_at(&path, error))?;
    }
    Ok(())
}

/// Creates the `marker` file (invariant 2), and removes the remains of an earlier restore.
fn begin(files: &impl FileSystem, config: &Config, marker: &Path) -> Result<(), SnapshotFileError> {
    // The marker names the log directory, so that a later restore clears no other.
    let log = real(&config.wal_dir);
    let marked = files.replace(marker, log.as_os_str().as_encoded_bytes());
    marked.map_err(|error| io_at(&config.member_dir(), error))?;
    clear(files, config)
}

/// Creates the log that continues the imported store.
pub(super) fn create_log(
    files: &impl FileSystem,
    config: &Config,
    directories: &Directories,
    (start, restoration): (&Start, &Restoration),
    restored: &Restored,
) -> Result<(), SnapshotFileError> {
    let applied = restoration.applied();
    let failed = |error: &dyn std::fmt::Display| SnapshotFileError::Log(error.to_string());
    let configuration = first_configuration(start);
    let (cluster, member) = (restored.cluster_id, restored.member_id);
    let identity = Identity { cluster, member, incarnation: 0, group: 0 };
    jangada::identity::create_identity(&directories.log).map_err(|error| failed(&error))?;
    let created =
        Wal::create(directories.log.clone(), Options::default(), identity, configuration.clone());
    let (mut wal, _) = created.map_err(|error| failed(&error))?;
    let hard_state = HardState { term: applied.term, vote: None };
    let reset = LogReset { log_id: applied, configuration, hard_state, metadata: None };
    wal.reset_to_snapshot(&reset).map_err(|error| failed(&error))?;
    wal.record_newest();
    let noted = CleanShutdown::in_directory(files.clone(), &config.member_dir()).write(applied);
    noted.map_err(|error| io_at(&config.member_dir(), error))
}
