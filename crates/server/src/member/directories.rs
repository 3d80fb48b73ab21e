//! Notices that the member's files were deleted or moved while it runs.
//!
//! Writes to a deleted file succeed, and are gone after a restart. So the member counts its disk as
//! full ([`super::disks`]). It does not stop: its open files may hold the last copy of the data,
//! which a snapshot can still save.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use jangada::wal::{FileDisk, Wal};

use super::STORE_FILE;
use super::local_member::{LocalMember, lock};

const INTERVAL: Duration = Duration::from_millis(500);

const REPORT_INTERVAL: Duration = Duration::from_secs(60);

pub(super) async fn watch(data: PathBuf, log: PathBuf, api: LocalMember) {
    let (mut was_missing, mut report_at) = (false, Instant::now());
    loop {
        tokio::time::sleep(INTERVAL).await;
        let (data, log) = (data.clone(), log.clone());
        // A stalled disk must not hold up the member's thread.
        let Ok(missing) = tokio::task::spawn_blocking(move || missing(&data, &log)).await else {
            return;
        };
        // A single check may see a file while the member replaces it.
        let is_confirmed = std::mem::replace(&mut was_missing, missing.is_some());
        let missing = missing.filter(|_| is_confirmed);
        lock(api.disks()).set_files_missing(missing.is_some());
        if let Some(path) = missing.filter(|_| report_at <= Instant::now()) {
            report_at = Instant::now() + REPORT_INTERVAL;
            tracing::error!(
                path = %path.display(),
                "the data of this member was deleted or moved while it runs, so its disk counts as \
                 full; do not restart it before 'jangada snapshot save' has succeeded, then move \
                 the data back, or replace the member"
            );
        }
    }
}

/// Other errors concern the disk itself, which the next write reveals.
fn missing(data: &Path, log: &Path) -> Option<PathBuf> {
    let is_gone = |path: &Path| path.try_exists().is_ok_and(|exists| !exists);
    let store = data.join(STORE_FILE);
    if is_gone(&store) {
        return Some(store);
    }
    let is_empty = |disk| Wal::exists(&disk).is_ok_and(|exists| !exists);
    (is_gone(log) || FileDisk::read_only(log).is_ok_and(is_empty)).then(|| log.to_owned())
}
