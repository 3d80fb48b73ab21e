//! The folder of a development cluster: created with a marker file, and deleted only if that
//! exists.

use std::fs;
use std::path::{Path, PathBuf};

use super::plan::{Plan, Protocol};
use crate::cluster_file::ClusterFile;
use crate::failure::Failure;

#[derive(Clone, Debug)]
pub(super) struct Folder {
    path: PathBuf,
}

impl Folder {
    /// Creates the folder, or reuses that of an earlier run, which `fresh` empties first. Refuses a
    /// folder that holds other files, a running cluster, or a cluster with other members.
    pub(super) fn prepare(path: &Path, fresh: bool, plan: &Plan) -> Result<Folder, Failure> {
        let failed = |problem: String| Failure::Failed(format!("{}: {problem}", path.display()));
        let unusable = |error: std::io::Error| failed(error.to_string());
        if path.exists() {
            let marked = ClusterFile::path(path).exists();
            let empty = fs::read_dir(path).map_err(unusable)?.next().is_none();
            if !marked && !empty {
                return Err(failed(
                    "this folder is not empty and was not made by 'jangada dev', so it is left \
                     alone; choose another with --dir"
                        .to_owned(),
                ));
            }
            if marked {
                let file = ClusterFile::read(path)?;
                refuse_running(&file).map_err(failed)?;
                if fresh {
                    fs::remove_dir_all(path).map_err(unusable)?;
                } else {
                    refuse_other_members(&file, plan).map_err(failed)?;
                }
            }
        }
        fs::create_dir_all(path).map_err(unusable)?;
        let folder = Folder { path: fs::canonicalize(path).map_err(unusable)? };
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
        self.path.join(format!("{name}.log"))
    }
}

/// After a reboot, another program may have the process ID, so the executables are compared. A
/// process that has exited has none.
fn refuse_running(file: &ClusterFile) -> Result<(), String> {
    let program = |pid: u32| fs::read_link(format!("/proc/{pid}/exe")).ok();
    let Some(own) = program(std::process::id()) else { return Ok(()) };
    let pids = std::iter::once(file.pid).chain(file.members.iter().map(|member| member.pid));
    for pid in pids {
        if pid != std::process::id() && program(pid).as_ref() == Some(&own) {
            return Err(format!(
                "process {pid} still uses this folder; stop it first, or choose another with --dir"
            ));
        }
    }
    Ok(())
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
        file.write(path).expect("a writable folder");
        fs::write(path.join("kept"), "data").expect("a writable folder");
    }

    #[test]
    fn a_foreign_folder_is_left_alone() {
        let home = tempfile::tempdir().expect("a temporary directory");
        let precious = home.path().join("precious");
        fs::write(&precious, "data").expect("a writable folder");
        for fresh in [false, true] {
            let failure = Folder::prepare(home.path(), fresh, &plan(3));
            let description = failure.expect_err("a foreign folder").to_string();
            assert!(description.contains("was not made by 'jangada dev'"), "{description}");
        }
        assert!(precious.exists(), "dev invariant 1");
    }

    #[test]
    fn a_new_folder_is_marked_at_once() {
        let home = tempfile::tempdir().expect("a temporary directory");
        let path = home.path().join("a").join("b");
        let folder = Folder::prepare(&path, false, &plan(3)).expect("a new folder");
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
        Folder::prepare(home.path(), true, &plan(5)).expect("a fresh folder");
        assert!(!kept.exists());
    }

    #[test]
    fn a_folder_in_use_is_left_alone() {
        let home = tempfile::tempdir().expect("a temporary directory");
        used(home.path(), 3);
        // Another process of this test program stands for a running cluster.
        let program = std::env::current_exe().expect("this program has a path");
        let mut other = std::process::Command::new(program)
            .args(["--exact", "dev::folder::tests::waits_for_its_input", "--nocapture"])
            .env("JANGADA_TEST_WAIT", "1")
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::null())
            .spawn()
            .expect("this program can run");
        let mut file = ClusterFile::read(home.path()).expect("it is there");
        file.pid = other.id();
        file.write(home.path()).expect("a writable folder");
        let failure = Folder::prepare(home.path(), true, &plan(3));
        drop(other.stdin.take());
        other.wait().expect("it ends with its input");
        let description = failure.expect_err("the folder is in use").to_string();
        assert!(description.contains("still uses this folder"), "{description}");
        assert!(home.path().join("kept").exists());
    }

    #[test]
    fn waits_for_its_input() {
        if std::env::var_os("JANGADA_TEST_WAIT").is_some() {
            std::io::copy(&mut std::io::stdin(), &mut std::io::sink()).expect("a pipe");
        }
    }
}
