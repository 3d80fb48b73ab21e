//! The process's open files, and their limit.

use std::path::Path;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The soft limit to ask for if the hard limit is refused. It is `OPEN_MAX` of macOS, which reports
/// no hard limit, but may refuse a soft limit above this one (see its `setrlimit(2)`).
const FILES_FALLBACK: u64 = 10_240;

/// Raises the soft limit of open files as far as the system allows. Each client takes a file
/// descriptor, and the soft limit is often only 1024 on Linux, and 256 on macOS.
pub fn raise_open_files_limit() {
    let limit = getrlimit(Resource::Nofile);
    if limit.current == limit.maximum {
        return;
    }
    match raise(limit, |raised| setrlimit(Resource::Nofile, raised)) {
        Ok(to) => tracing::info!(from = limit.current, to, "raised the limit of open files"),
        Err(error) => tracing::warn!(%error, "the limit of open files cannot be raised"),
    }
}

/// Raises the soft limit with `set`, and returns the new one. `None` stands for no limit.
fn raise(
    Rlimit { current, maximum }: Rlimit,
    set: impl Fn(Rlimit) -> rustix::io::Result<()>,
) -> rustix::io::Result<Option<u64>> {
    let set_soft = |soft| set(Rlimit { current: soft, maximum }).map(|()| soft);
    match set_soft(maximum) {
        Err(_) if current.is_some_and(|current| current < FILES_FALLBACK) => {
            set_soft(Some(FILES_FALLBACK))
        }
        outcome => outcome,
    }
}

/// The limit of open files; `None` if there is none.
#[must_use]
pub fn open_files_limit() -> Option<f64> {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    limit.current.map(|limit| limit as f64)
}

/// The number of files that this process has open; `None` if the system does not tell.
#[must_use]
pub fn open_files() -> Option<u64> {
    count_open_files(Path::new("/proc/self/fd"))
}

/// Counts the entries of `proc_directory`, or those of `/dev/fd` on a system without `/proc`.
fn count_open_files(proc_directory: &Path) -> Option<u64> {
    // Since Linux 6.2, the directory's size is the count.
    if let Ok(size @ 1..) = proc_directory.metadata().map(|directory| directory.len()) {
        return Some(size);
    }

    let entries = proc_directory.read_dir().or_else(|_| std::fs::read_dir("/dev/fd")).ok()?;
    // One of them is open for the listing.
    Some(entries.count().saturating_sub(1) as u64)
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn a_refused_hard_limit_falls_back_to_that_of_macos() {
        let unlimited = |current| Rlimit { current: Some(current), maximum: None };
        let as_macos = |limit: Rlimit| match limit.current {
            Some(..=10_240) => Ok(()),
            _ => Err(Errno::INVAL),
        };
        assert_eq!(raise(unlimited(256), |_| Ok(())), Ok(None));
        assert_eq!(raise(unlimited(256), as_macos), Ok(Some(10_240)));
        assert_eq!(raise(unlimited(20_000), as_macos), Err(Errno::INVAL), "it is never lowered");
    }

    #[test]
    fn open_files_are_counted_with_and_without_proc() {
        let files: Vec<_> = (0..50).map(|_| tempfile::tempfile().expect("a file")).collect();
        for count in [open_files(), count_open_files(Path::new("/nowhere"))] {
            assert!(count.is_some_and(|count| count >= files.len() as u64), "{count:?}");
        }
    }
}
