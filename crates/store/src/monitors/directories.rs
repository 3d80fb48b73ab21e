//! Detects that the member's files were deleted, moved or replaced.
//!
//! Writes to a deleted file succeed but are lost on restart, so the disk counts as full. The member
//! keeps running, because its open files may hold the last copy of the data.

use std::path::PathBuf;
use std::time::Duration;

use jangada_kv::VALUES_DIRECTORY;
use jangada_wal::{FileDisk, Wal};

use crate::local_store::KvMember;
use crate::machine::STORE_FILE;
use crate::member_api::Store;

/// How often the files are checked. Two checks in a row must miss the same file.
const INTERVAL: Duration = Duration::from_millis(250);

/// How often the error is logged again.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Checks the files until one is missing, and from then on repeats the error. Only a restart ends
/// the condition, because files that reappear may be copies of the open ones.
pub(super) async fn watch(data: FileDisk, log: FileDisk, api: KvMember) {
    let mut was_missing = None;
    let path = loop {
        tokio::time::sleep(INTERVAL).await;
        let (data, log) = (data.clone(), log.clone());
        let segments = api.store().read().segment_names();
        // A stalled disk must not block the member's thread.
        let missing = tokio::task::spawn_blocking(move || missing(&data, &log, &segments)).await;
        match missing.ok().flatten() {
            // A single check may miss a file that is being replaced.
            Some(path) if was_missing.as_ref() == Some(&path) => break path,
            missing => was_missing = missing,
        }
    };
    api.set_files_missing();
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

/// The first path that is missing or displaced. Other errors are ignored, because they concern the
/// disk itself, which the next write reveals.
fn missing(data: &FileDisk, log: &FileDisk, segments: &[String]) -> Option<PathBuf> {
    let [store, values] = [STORE_FILE, VALUES_DIRECTORY].map(|name| data.path().join(name));
    if data.is_displaced() {
        return Some(store);
    }
    let mut paths =
        [store, values.clone()].into_iter().chain(segments.iter().map(|name| values.join(name)));
    if let Some(path) = paths.find(|path| path.try_exists().is_ok_and(|exists| !exists)) {
        return Some(path);
    }
    let is_empty = Wal::exists(log).is_ok_and(|exists| !exists);
    (is_empty || log.is_displaced()).then(|| log.path().to_owned())
}
