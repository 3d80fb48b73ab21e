//! A cgroup that limits the memory of one process, in version 1 or 2 (`cgroups(7)`).

use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::Pid;

/// A cgroup, which is removed on drop. Its process must have ended by then.
pub(super) struct Cgroup(PathBuf);

impl Cgroup {
    /// Moves a process into a new cgroup, in which the system kills it if it needs more than
    /// `bytes`.
    pub(super) fn around(pid: Pid, bytes: u64) -> Cgroup {
        let own = fs::read_to_string("/proc/self/cgroup").expect("this is Linux");
        // In version 2, a cgroup with processes cannot have children with limits.
        let (parent, memory, swap) = match own.lines().find_map(|line| line.split_once(":memory:/"))
        {
            Some((_, own)) => (
                Path::new("/sys/fs/cgroup/memory").join(own),
                "memory.limit_in_bytes",
                "memory.swappiness",
            ),
            None => ("/sys/fs/cgroup".into(), "memory.max", "memory.swap.max"),
        };
        let pid = pid.as_raw_nonzero();
        let cgroup = Cgroup(parent.join(format!("jangada-test-{pid}")));
        fs::create_dir(&cgroup.0).expect("root can make a cgroup");
        fs::write(cgroup.0.join(memory), bytes.to_string()).expect("it has a limit on memory");
        // A system without swap lacks the file.
        let _ = fs::write(cgroup.0.join(swap), "0");
        fs::write(cgroup.0.join("cgroup.procs"), pid.to_string()).expect("the process runs");
        cgroup
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
