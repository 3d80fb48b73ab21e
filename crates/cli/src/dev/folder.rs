//! The folder of a development cluster: created with a marker file, and deleted only if that
//! exists.
//!
//! A cluster that runs must not be deleted or started twice. Its recorded process IDs cannot tell
//! whether it runs, because other programs may have them after a reboot. So `jangada dev` holds a
//! lock on the directory, and each member holds one on its log file. The system releases a lock
//! however its process ends.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use super::plan::{Plan, Protocol};
use crate::cluster_file::ClusterFile;
use crate::failure::Failure;

#[derive(Debug)]
pub(super) struct Folder {
    path: PathBuf,
    /// The open directory. Closing it releases the lock.
    _lock: File,
}

impl Folder {
    /// Creates the folder, or reuses that of an earlier run, which `fresh` empties first. Refuses a
    /// folder that holds other files, a running cluster, or a cluster with other members.
    pub(super) fn prepare(path: &Path, fresh: bool, plan: &Plan) -> Result<Folder, Failure> {
        let failed = |problem: String| Failure::Failed(format!("{}: {problem}", path.display()));
        let unusable = |error: io::Error| failed(error.to_string());
        if path.exists() {
            let marked = ClusterFile::path(path).exists();
            let empty = fs::read_dir(path).map_err(unusable)?.next().is_none();
            if !marked && !empty {
                return Err(failed(
                    "this directory is not empty and was not made by 'jangada dev', so it is left \
                     alone; choose another with --dir"
                        .to_owned(),
                ));
            }
            if marked {
                let file = ClusterFile::read(path)?;
                refuse_running(path, &file).map_err(failed)?;
                if fresh {
                    fs::remove_dir_all(path).map_err(unusable)?;
                } else {
                    refuse_other_members(&file, plan).map_err(failed)?;
                }
            }
        }
        fs::create_dir_all(path).map_err(unusable)?;
        let directory = File::open(path).and_then(lock).map_err(unusable)?;
        let folder = Folder { path: fs::canonicalize(path).map_err(unusable)?, _lock: directory };
        if !ClusterFile::path(&folder.path).exists() {
            // The marker file comes first, so that all later files may be deleted.
            ClusterFile { pid: std::process::id(), members: Vec::new() }.write(&folder.path)?;
        }
        Ok(folder)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn data(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    pub(super) fn config(&self, name: &str, protocol: Protocol) -> PathBuf {
        self.path.join(name).with_extension(if protocol == Protocol::Etcd { "yml" } else { "cfg" })
    }

    pub(super) fn log(&self, name: &str) -> PathBuf {
        log_path(&self.path, name)
    }

    /// Opens and locks a member's log file. A lock belongs to the open file and not to a process,
    /// so the member that inherits the file as its output holds the lock until it exits.
    pub(super) fn open_log(&self, name: &str) -> io::Result<File> {
        File::options().create(true).append(true).mode(0o600).open(self.log(name)).and_then(lock)
    }
}

fn log_path(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.log"))
}

fn lock(file: File) -> io::Result<File> {
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(io::Error::new(io::ErrorKind::WouldBlock, "another process has locked it"))
        }
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn is_locked(path: &Path) -> bool {
    File::open(path).and_then(lock).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

/// Fails if the `jangada dev` that has written `file` still runs, or one of its members.
fn refuse_running(directory: &Path, file: &ClusterFile) -> Result<(), String> {
    let in_use = |pid: u32| {
        format!(
            "process {pid} still uses this directory; stop it first, or choose another with --dir"
        )
    };
    if is_locked(directory) {
        return Err(in_use(file.pid));
    }

    // The members of a killed `jangada dev` need a moment to stop.
    match file.members.iter().find(|member| is_locked(&log_path(directory, &member.name))) {
        Some(member) => Err(in_use(member.pid)),
        None => Ok(()),
    }
}

fn refuse_other_members(file: &ClusterFile, plan: &Plan) -> Result<(), String> {
    let planned: Vec<String> = plan.members.iter().map(|member| member.peer()).collect();
    let found: Vec<String> = file.members.iter().map(|member| member.peer.clone()).collect();
    if found.is_empty() || found == planned {
        return Ok(());
    }
    Err(format!(
        "it holds a cluster of {} members on {}; give the same --members and --base-port, delete \
         it with --fresh, or choose another with --dir",
        found.len(),
        file.endpoints().join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_file::DevMember;

    fn plan(count: u16) -> Plan {
        Plan::new(count, 2379).expect("they fit")
    }

    /// A folder from an earlier run whose processes have all exited.
    fn used(path: &Path, count: u16) {
        let members = plan(count).members.into_iter().map(|member| DevMember {
            name: member.name.clone(),
            pid: u32::MAX,
            endpoint: member.endpoint(),
            peer: member.peer(),
        });
        let file = ClusterFile { pid: u32::MAX, members: members.collect() };
        file.write(path).expect("a writable directory");
        fs::write(path.join("kept"), "data").expect("a writable directory");
    }

    #[test]
    fn a_foreign_folder_is_left_alone() {
        let home = tempfile::tempdir().expect("a temporary directory");
        let precious = home.path().join("precious");
        fs::write(&precious, "data").expect("a writable directory");
        for fresh in [false, true] {
            let failure = Folder::prepare(home.path(), fresh, &plan(3));
            let description = failure.expect_err("a foreign directory").to_string();
            assert!(description.contains("was not made by 'jangada dev'"), "{description}");
        }
        assert!(precious.exists(), "dev invariant 1");
    }

    #[test]
    fn a_new_folder_is_marked_at_once() {
        let home = tempfile::tempdir().expect("a temporary directory");
        let path = home.path().join("a").join("b");
        let folder = Folder::prepare(&path, false, &plan(3)).expect("a new directory");
        assert!(ClusterFile::path(folder.path()).exists());
    }

    #[test]
    fn an_earlier_folder_is_reused_or_emptied() {
        let home = tempfile::tempdir().expect("a temporary directory");
        used(home.path(), 3);
        let kept = home.path().join("kept");
        Folder::prepare(home.path(), false, &plan(3)).expect("the same members");
        assert!(kept.exists());
        let failure = Folder::prepare(home.path(), false, &plan(5)).expect_err("others");
        assert!(failure.to_string().contains("delete it with --fresh"), "{failure}");
        Folder::prepare(home.path(), true, &plan(5)).expect("a fresh directory");
        assert!(!kept.exists());
    }

    #[test]
    fn a_folder_in_use_is_left_alone() {
        let home = tempfile::tempdir().expect("a temporary directory");
        used(home.path(), 3);
        let assert_refused = || {
            let failure = Folder::prepare(home.path(), true, &plan(3));
            let description = failure.expect_err("the directory is in use").to_string();
            assert!(description.contains("still uses this directory"), "{description}");
            assert!(home.path().join("kept").exists());
        };

        let running = Folder::prepare(home.path(), false, &plan(3)).expect("nothing runs");
        assert_refused();

        // A member outlives its parent.
        let output_of_member = running.open_log("m2").expect("a writable directory");
        drop(running);
        assert_refused();

        drop(output_of_member);
        Folder::prepare(home.path(), true, &plan(3)).expect("all processes have ended");
    }
}
