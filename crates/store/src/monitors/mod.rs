//! The tasks that watch over a running member's store.

mod checks;
mod directories;
mod scrub;
mod space;
mod value_cache;

use jangada_wal::FileDisk;
use tokio::task::{JoinHandle, spawn_local};

use crate::local_store::KvMember;
pub use space::{Space, SpaceObservation};

/// Spawns the store's monitors on the current `LocalSet`. They run until they are aborted. `data`
/// is the directory of the store, and `log` that of the log.
#[must_use]
pub fn spawn_monitors(member: &KvMember, data: FileDisk, log: FileDisk) -> Vec<JoinHandle<()>> {
    vec![
        spawn_local(directories::watch(data, log, member.clone())),
        spawn_local(scrub::run(member.clone())),
        spawn_local(checks::run(member.clone())),
        spawn_local(value_cache::run(member.clone())),
    ]
}
