//! Detects that the member's files were deleted, moved or replaced.
//!
//! Writes to a deleted file succeed but are lost on restart, so the disk counts as full. The member
//! keeps running, because its open files may hold the last copy of the data.

use std::path::PathBuf;
use std::time::Duration;

use jangada::wal::{FileDisk, Wal};

use super::local_member::{LocalMember, lock};
use crate::machine::STORE_FILE;

const INTERVAL: Duration = Duration::from_millis(250);

const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Files that reappear may be copies, so only a restart ends the condition.
pub(super) async fn watch(data: FileDisk, log: FileDisk, api: LocalMember) {
    let mut was_missing = false;
    let path = loop {
        tokio::time::sleep(INTERVAL).await;
        let (data, log) = (data.clone(), log.clone());
        // A stalled disk must not block the member's thread.
        let missing = tokio::task::spawn_blocking(move || missing(&data, &log)).await;
        match missing.ok().flatten() {
            // A single check may miss a file that is being replaced.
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

fn missing(data: &FileDisk, log: &FileDisk) -> Option<PathBuf> {
    let store = data.path().join(STORE_FILE);
    if data.is_displaced() || store.try_exists().is_ok_and(|exists| !exists) {
        return Some(store);
    }
    let is_empty = Wal::exists(log).is_ok_and(|exists| !exists);
    (is_empty || log.is_displaced()).then(|| log.path().to_owned())
}
