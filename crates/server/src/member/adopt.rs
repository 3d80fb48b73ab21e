//! Converts a data directory from `etcdutl snapshot restore` at startup.
//!
//! Invariants:
//! 1. The directory of an etcd that has served is never changed: its members' databases may differ.
//! 2. etcd's folder is [`IMPORTING`] until store and log are complete. A start that finds it
//!    converts again.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use jangada::InitialClusterState;
use jangada_api::machine::STORE_FILE;

use super::Start;
use super::restore::{Restoration, fill};
use crate::config::{Config, ConfigError, real};
use crate::etcd_file::file::{Check, SnapshotFile};
use crate::etcd_file::log::{EtcdLog, files, is_segment};

const MEMBER: &str = "member";
const IMPORTING: &str = "member.importing";
const IMPORTED: &str = "member.imported";

/// This file names the log directory that the conversion may clear.
const LOG_NOTE: &str = "wal-dir";

pub(crate) fn adopt(config: &Config) -> Result<(), ConfigError> {
    claim(config).and_then(|()| convert(config)).map_err(|error| ConfigError::Directory {
        name: "data-dir",
        path: config.data_dir.clone(),
        problem: format!(
            "the data of an etcd in it cannot be converted: {error}; before etcd runs on it again, \
             rename any {IMPORTING} to {MEMBER}"
        ),
    })
}

/// Claims only a freshly restored folder. [`Config::open_directories`] rejects others.
fn claim(config: &Config) -> io::Result<()> {
    let member = config.data_dir.join(MEMBER);
    let Ok(database) = File::open(member.join("snap/db")) else { return Ok(()) };
    let (segments, others): (Vec<_>, Vec<_>) =
        files(&config.wal_dir)?.into_iter().partition(|path| is_segment(path));
    let inner = member.join("wal");
    let log = EtcdLog::read(if segments.is_empty() { &inner } else { &config.wal_dir })?;
    // A running etcd holds the lock, even without a leader.
    if log.has_served || log.members.is_empty() || database.try_lock().is_err() {
        return Ok(());
    }
    let has_log = others.iter().any(|path| path.extension() != Some("tmp".as_ref()));
    if has_log || config.data_dir.join(STORE_FILE).exists() {
        return Err(io::Error::other(
            "it or the log's directory holds other data, too; restore into empty directories",
        ));
    }
    if real(&config.wal_dir).starts_with(real(&inner)) {
        return Err(io::Error::other("--wal-dir is etcd's member/wal; name an empty directory"));
    }
    fs::create_dir_all(&inner)?;
    for segment in segments {
        let copy = inner.join(segment.file_name().expect("a segment has a name"));
        fs::copy(segment, inner.join("copy.tmp"))?;
        sync(&inner.join("copy.tmp"))?;
        fs::rename(inner.join("copy.tmp"), copy)?;
    }
    fs::write(member.join(LOG_NOTE), log_note(config)?)?;
    [&member.join(LOG_NOTE), &inner, &member].into_iter().try_for_each(|path| sync(path))?;
    fs::rename(member, config.data_dir.join(IMPORTING))?;
    sync(&config.data_dir)
}

fn convert(config: &Config) -> io::Result<()> {
    let folder = config.data_dir.join(IMPORTING);
    if !folder.exists() {
        return Ok(());
    }
    let directories = config.open_directories().map_err(io::Error::other)?;
    if fs::read(folder.join(LOG_NOTE))? != log_note(config)? {
        return Err(io::Error::other("an earlier start began it; use the same directories"));
    }
    let store = [jangada_kv::VALUES_FOLDER, STORE_FILE].map(|name| config.data_dir.join(name));
    let remains = files(&config.wal_dir)?.into_iter().chain(store);
    remains
        .filter(|path| path.exists() && !path.ends_with("lock"))
        .try_for_each(|path| super::restore::remove(&path))?;
    // As in etcd, the restore's flags count, not this start's.
    let EtcdLog { owner, members, .. } = EtcdLog::read(&folder.join("wal"))?;
    let start = Start {
        cluster: owner.cluster,
        member: owner.member,
        members,
        seeds: Vec::new(),
        advertised: Vec::new(),
        initial_cluster_state: InitialClusterState::Bootstrap,
        peer_keys: Default::default(),
    };
    let snapshot = folder.join("snap/db");
    let file = SnapshotFile::open(&snapshot, Check::Never).map_err(io::Error::other)?;
    let what = Restoration { snapshot, skip_hash_check: true, bump_revision: 0, standby: false };
    let restored = fill(config, &what, &start, &file, &directories).map_err(io::Error::other)?;
    let kept = config.data_dir.join(IMPORTED);
    if kept.exists() {
        fs::remove_dir_all(&kept)?;
    }
    fs::rename(folder, &kept)?;
    tracing::info!(
        revision = restored.revision,
        original = %kept.display(),
        "converted a data directory restored by etcdutl; the original may be deleted"
    );
    sync(&config.data_dir)
}

fn log_note(config: &Config) -> io::Result<Vec<u8>> {
    Ok(std::path::absolute(&config.wal_dir)?.into_os_string().into_encoded_bytes())
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
