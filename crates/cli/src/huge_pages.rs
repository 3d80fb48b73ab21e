//! Enables huge pages for a member's memory.
//!
//! With pages of 4 KiB, nearly every access to a key misses the TLB, which costs a fifth to a third
//! of a request (`docs/performance.md`). glibc's allocator uses huge pages only if an environment
//! variable requests them before the program starts. So the program executes itself once more.

use std::ffi::{CString, OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// glibc's tunables, as `name=value` separated by colons.
const VARIABLE: &str = "GLIBC_TUNABLES";

/// Enables huge pages in the allocator (glibc 2.35 and later; others ignore it).
const TUNABLE: &str = "glibc.malloc.hugetlb";

/// Marks the second start. The system removes [`VARIABLE`] for programs with elevated privileges,
/// which would otherwise restart forever.
const STARTED_AGAIN: &str = "JANGADA_STARTED_AGAIN";

/// The system's policy for huge pages: always, on request (`madvise`), or never.
const POLICY: &str = "/sys/kernel/mm/transparent_hugepage/enabled";

/// Executes the program once more if that enables huge pages. If it fails, the program continues
/// without them.
pub(crate) fn use_them() {
    let policy = std::fs::read_to_string(POLICY).unwrap_or_default();
    let is_possible = cfg!(target_env = "gnu") && policy.contains("[madvise]");
    if std::env::var_os(STARTED_AGAIN).is_some() {
        return take_the_name();
    }
    if !is_possible {
        return;
    }
    let Some(tunables) = with_large_pages(std::env::var_os(VARIABLE).as_deref()) else { return };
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
fn take_the_name() {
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

/// The variable's new value; `None` if it contains the tunable already.
fn with_large_pages(tunables: Option<&OsStr>) -> Option<OsString> {
    let tunables = tunables.unwrap_or_default();
    if tunables.to_string_lossy().contains(TUNABLE) {
        return None;
    }
    let mut next = OsString::from(tunables);
    if !next.is_empty() {
        next.push(":");
    }
    next.push(TUNABLE);
    next.push("=1");
    Some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_glibc_tunables_are_kept() {
        let next = |now: &str| with_large_pages(Some(now.as_ref()));
        assert_eq!(with_large_pages(None), Some("glibc.malloc.hugetlb=1".into()));
        assert_eq!(next(""), Some("glibc.malloc.hugetlb=1".into()));
        assert_eq!(next("a.b=2"), Some("a.b=2:glibc.malloc.hugetlb=1".into()));
        assert_eq!(next("a.b=2:glibc.malloc.hugetlb=0"), None, "the user's own setting stays");
    }

    #[test]
    fn the_loader_is_known_by_its_name() {
        assert!(is_loader(Path::new("/lib64/ld-linux-x86-64.so.2")));
        assert!(!is_loader(Path::new("/usr/bin/jangada")));
    }
}
