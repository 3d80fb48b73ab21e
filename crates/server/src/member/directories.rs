//! Notices that the member's files were deleted, moved or replaced while it runs.
//!
//! Writes to a deleted file succeed, and are gone after a restart. So the member counts its disk as
//! full ([`super::disks`]). It does not stop: its open files may hold the last copy of the data,
//! which a snapshot can still save.

use std::path::PathBuf;
use std::time::Duration;

use jangada::wal::{FileDisk, Wal};

use super::STORE_FILE;
use super::local_member::{LocalMember, lock};

const INTERVAL: Duration = Duration::from_millis(250);

const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Files that reappear may be copies of the open ones, so only a restart ends the condition.
pub(super) async fn watch(data: FileDisk, log: FileDisk, api: LocalMember) {
    let mut was_missing = false;
    let path = loop {
        tokio::time::sleep(INTERVAL).await;
        let (data, log) = (data.clone(), log.clone());
        // A stalled disk must not hold up the member's thread.
        let missing = tokio::task::spawn_blocking(move || missing(&data, &log)).await;
        match missing.ok().flatten() {
            // A single check may miss a file while the member replaces it.
            Some(path) if was_missing => break path,
            missing => was_missing = missing.is_some(),
        }
    };
    lock(api.disks()).files_are_missing();
    loop {
        tracing::error!(
            path = %path.display(),
            "the data of this member was deleted or moved while it runs, so its disk counts as \
             full; unless other members have the data, run 'jangada snapshot save' before you stop \
             it, and restore that file; otherwise replace this member"
        );
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

/// Other errors concern the disk itself, which the next write reveals.
fn missing(data: &FileDisk, log: &FileDisk) -> Option<PathBuf> {
    let store = data.path().join(STORE_FILE);
    if data.is_displaced() || store.try_exists().is_ok_and(|exists| !exists) {
        return Some(store);
    }
    let is_empty = Wal::exists(log).is_ok_and(|exists| !exists);
    (is_empty || log.is_displaced()).then(|| log.path().to_owned())
}
