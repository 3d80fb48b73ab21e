//! Backups: taken from any member, and restored in place of all members.
//!
//! The production restore writes real files, so they are copied from a temporary directory to
//! simulated disks.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::{env, fs, io, process};

use jangada::driver::AppliedState;
use jangada_etcd::etcd_file;
use jangada_raft::{Index, NodeId};
use jangada_server::Restoration;
use jangada_server::config::{Config, Invocation};
use jangada_sim::disk::SimDisk;
use jangada_sim::world::restored::RestoredServer;
use jangada_store::{Exported, KvMachine};
use jangada_wal::{Disk, File};

use crate::store::{ENGINE_FILE, VALUES_PREFIX};

/// The number of members of a restored cluster.
const SERVERS: u64 = 3;

/// A snapshot file, and the last entry that it contains.
pub(crate) struct Backup {
    file: Vec<u8>,
    pub(super) last: Index,
}

impl Backup {
    /// Exports a member's store; `None` if its disk returns an error.
    pub(crate) fn take(machine: &KvMachine) -> Option<Backup> {
        let state = machine.reader().export().ok()?;
        let applied_state = AppliedState::decode(state.record()).ok()?;
        let (last, term) = (applied_state.applied.index, applied_state.applied.term.0);
        let exported = Exported { state, term, members: Vec::new(), removed: Vec::new() };
        Some(Backup { file: etcd_file::file_of(&exported).ok()?, last })
    }

    /// Restores the backup for each server of a new cluster. `number` distinguishes the restores of
    /// a run.
    pub(crate) fn restore(&self, number: u64) -> Vec<RestoredServer> {
        let folder = Folder::new().expect("the simulator can write into a temporary directory");
        let snapshot = folder.0.join("snapshot.db");
        fs::write(&snapshot, &self.file).expect("there is space for a small file");
        let address = |server: u64| format!("http://10.0.{number}.{server}:2380");
        let cluster: Vec<String> =
            (1..=SERVERS).map(|server| format!("s{server}={}", address(server))).collect();
        let restored = |server: u64| {
            let data = folder.0.join(format!("s{server}"));
            let config = config(&data, server, &address(server), &cluster.join(","));
            let what = Restoration {
                snapshot: snapshot.clone(),
                skip_hash_check: false,
                bump_revision: None,
                revision_min: 0,
                standby: false,
            };
            let done = jangada_server::restore(&config, &what).expect("a sound backup is restored");
            let disk = copied(&config).expect("what was just written can be read");
            RestoredServer { id: NodeId(done.member_id), address: address(server), disk }
        };
        (1..=SERVERS).map(restored).collect()
    }
}

fn config(data: &Path, server: u64, address: &str, cluster: &str) -> Config {
    let line = format!(
        "--name s{server} --data-dir {} --initial-cluster {cluster} \
         --initial-advertise-peer-urls {address}",
        data.display()
    );
    let words = line.split_whitespace().map(Into::into);
    match Invocation::parse(words, []) {
        Ok(Invocation::Serve(config)) => *config,
        _ => panic!("these flags start a server: {line}"),
    }
}

fn copied(config: &Config) -> io::Result<SimDisk> {
    let disk = SimDisk::new();
    let handle = disk.handle();
    let copy = |from: &Path, name: &str| -> io::Result<()> {
        let file = handle.create(name)?;
        file.write_at(0, &[&fs::read(from)?])?;
        file.sync()
    };
    copy(&config.store_file(), ENGINE_FILE)?;
    let values = config.store_dir().join(jangada_kv::VALUES_DIRECTORY);
    for (folder, prefix) in [(&config.wal_dir, ""), (&values, VALUES_PREFIX)] {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name != "lock" {
                copy(&entry.path(), &format!("{prefix}{name}"))?;
            }
        }
    }
    handle.sync_directory()?;
    Ok(disk)
}

/// A temporary directory, removed on drop.
struct Folder(PathBuf);

impl Folder {
    fn new() -> io::Result<Folder> {
        static MADE: AtomicU64 = AtomicU64::new(0);
        let number = MADE.fetch_add(1, Ordering::Relaxed);
        let path = env::temp_dir().join(format!("jangada-sim-{}-{number}", process::id()));
        fs::create_dir(&path)?;
        Ok(Folder(path))
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        // If this fails, a small directory remains for the operating system to clean up.
        let _ = fs::remove_dir_all(&self.0);
    }
}
