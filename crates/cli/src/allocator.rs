//! Tunes glibc's allocator for a member.
//!
//! The allocator reads its settings from an environment variable before the program starts. So the
//! program executes itself once more.

use std::ffi::{CString, OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// glibc's tunables, as `name=value` separated by colons.
const VARIABLE: &str = "GLIBC_TUNABLES";

/// `tcache_count` keeps its default. With objects of many sizes, more cached blocks pin the free
/// space around them, and the heap grows by megabytes a minute.
const TUNABLES: [(&str, &str); 3] = [
    // Huge pages. With pages of 4 KiB, nearly every access to a key misses the TLB, which costs a
    // fifth to a third of a request.
    ("glibc.malloc.hugetlb", "1"),
    // No fast bins. The next large allocation merges them again, long after their memory has left
    // the processor's cache.
    ("glibc.malloc.mxfast", "0"),
    // By default there are eight arenas for each core. Each grows to the peak of the threads that
    // read lists and events in it, and cached values keep it from shrinking.
    ("glibc.malloc.arena_max", "2"),
];

/// Marks the second start. The system removes [`VARIABLE`] for programs with elevated privileges,
/// which would otherwise restart forever.
const STARTED_AGAIN: &str = "JANGADA_STARTED_AGAIN";

/// Executes the program once more with [`TUNABLES`]. If that fails, it continues without them.
pub(crate) fn tune() {
    if std::env::var_os(STARTED_AGAIN).is_some() {
        return restore_process_name();
    }
    if !cfg!(target_env = "gnu") {
        return;
    }
    let Some(tunables) = merged_tunables(std::env::var_os(VARIABLE).as_deref()) else { return };
    let Ok(program) = std::env::current_exe() else { return };
    if is_loader(&program) {
        return;
    }
    let mut words = std::env::args_os();
    let name = words.next().unwrap_or_else(|| program.clone().into());
    // Returns only if the program could not be executed.
    let mut again = Command::new(program);
    again.arg0(name).args(words).env(VARIABLE, tunables).env(STARTED_AGAIN, "1");
    let _ = again.exec();
}

/// Sets the process's name for `pgrep` and the like to the name with which the program was called,
/// which may be a link's. The second start uses the file's own name.
fn restore_process_name() {
    let called = std::env::args_os().next().unwrap_or_default();
    let name = Path::new(&called).file_name().unwrap_or_default().as_encoded_bytes();
    if let Ok(name) = CString::new(name) {
        // Without this, the process only has another name.
        let _ = rustix::thread::set_name(&name);
    }
}

/// Whether the program was started through the system's dynamic loader, which would parse the
/// arguments itself.
fn is_loader(program: &Path) -> bool {
    let name = program.file_name().unwrap_or_default().as_encoded_bytes();
    name.starts_with(b"ld-") || name.starts_with(b"ld.")
}

/// The variable's new value; `None` if it contains all of [`TUNABLES`] already.
fn merged_tunables(tunables: Option<&OsStr>) -> Option<OsString> {
    let tunables = tunables.unwrap_or_default();
    let mut next = OsString::from(tunables);
    for (name, value) in TUNABLES {
        if !tunables.to_string_lossy().contains(name) {
            let separator = if next.is_empty() { "" } else { ":" };
            next.push(format!("{separator}{name}={value}"));
        }
    }
    (next != tunables).then_some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_glibc_tunables_are_kept() {
        let next = |now: &str| merged_tunables(Some(now.as_ref()));
        let others = "glibc.malloc.mxfast=0:glibc.malloc.arena_max=2";
        let ours = &format!("glibc.malloc.hugetlb=1:{others}");
        assert_eq!(merged_tunables(None), Some(ours.into()));
        assert_eq!(next("a.b=2"), Some(format!("a.b=2:{ours}").into()));
        let own = next("glibc.malloc.hugetlb=0");
        assert_eq!(own, Some(format!("glibc.malloc.hugetlb=0:{others}").into()));
        assert_eq!(next(ours), None);
    }

    #[test]
    fn the_loader_is_known_by_its_name() {
        assert!(is_loader(Path::new("/lib64/ld-linux-x86-64.so.2")));
        assert!(!is_loader(Path::new("/usr/bin/jangada")));
    }
}
