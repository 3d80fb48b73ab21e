//! The memory allocator, which gives freed memory back to the system
//! (`docs/adr/023-allocator.md`).

use std::io;
use std::time::Duration;

use mimalloc::MiMalloc;

#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// How long freed pages wait to be reused before they go back to the system, in milliseconds. With
/// mimalloc's default of a second, a busy member would keep several seconds of its requests.
const PURGE_DELAY_MS: std::ffi::c_long = 25;

/// mimalloc's own name for that setting. An operator who has set it keeps their value.
const PURGE_DELAY_VARIABLE: &str = "MIMALLOC_PURGE_DELAY";

/// How often an idle member returns what it has freed.
const COLLECT_INTERVAL: Duration = Duration::from_secs(5);

/// Sets up the allocator for a process that runs for long.
///
/// mimalloc has no thread of its own, and returns pages only in the course of later allocations. A
/// member that falls idle after a burst would keep them, so a thread asks for that from time to
/// time.
pub(crate) fn start_returning_memory() -> io::Result<()> {
    if std::env::var_os(PURGE_DELAY_VARIABLE).is_none() {
        mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, PURGE_DELAY_MS);
    }
    let collect = || {
        loop {
            std::thread::sleep(COLLECT_INTERVAL);
            mimalloc::collect(true);
        }
    };
    std::thread::Builder::new().name("allocator".to_owned()).spawn(collect).map(drop)
}
