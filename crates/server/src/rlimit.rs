//! The process's limits of open files and memory.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Each client takes a file descriptor, and the soft limit is often only 1024.
pub fn raise_open_files_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current == maximum {
        return;
    }
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => tracing::info!(from = current, to = maximum, "raised the limit of open files"),
        Err(error) => tracing::warn!(%error, "the limit of open files cannot be raised"),
    }
}

/// The limit of open files; `None` if there is none.
#[must_use]
pub(crate) fn open_files_limit() -> Option<f64> {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    limit.current.map(|limit| limit as f64)
}

/// The memory that this process may use, in bytes: the host's, or the limit of its control group.
/// `None` if it is unknown.
#[must_use]
pub(crate) fn memory_limit() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kilobytes: u64 = total.trim().strip_suffix("kB")?.trim().parse().ok()?;
    let groups = ["/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"];
    let limits = groups.iter().filter_map(|path| std::fs::read_to_string(path).ok());
    // Without a limit, the file contains a word, or a number above the host's memory.
    let limits = limits.filter_map(|text| text.trim().parse().ok());
    limits.chain([kilobytes << 10]).min()
}
