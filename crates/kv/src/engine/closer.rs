//! Closes removed files on a thread of their own.
//!
//! The last `close` frees a file's blocks. If the file system also discards them, gigabytes take
//! seconds, and a leader whose engine waited that long would transfer its leadership.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

/// The most files that wait for the thread. Beyond this, a file's owner closes it itself.
const FILES_MAX: usize = 256;

/// After each file, the thread pauses for this many times as long as closing took, because discards
/// delay the log's syncs.
const PAUSE_FACTOR: u32 = 3;

/// The longest pause after one file.
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Files that have waited this long are closed without pauses, since they still take space.
const BACKLOG_MAX: Duration = Duration::from_secs(15);

static CLOSER: LazyLock<SyncSender<(Arc<File>, Instant)>> = LazyLock::new(|| {
    let (sender, files) = mpsc::sync_channel(FILES_MAX);
    // Without the thread, sending fails, which closes the file too.
    _ = std::thread::Builder::new()
        .name("close".to_owned())
        .spawn(|| files.into_iter().for_each(close));
    sender
});

fn close((file, queued): (Arc<File>, Instant)) {
    let waited = queued.elapsed();
    drop(file);
    if waited < BACKLOG_MAX {
        std::thread::sleep((PAUSE_FACTOR * (queued.elapsed() - waited)).min(PAUSE_MAX));
    }
}

/// A handle that passes a removed file to the closing thread. It must be dropped after the file's
/// other handles.
#[derive(Debug, Default)]
pub(super) struct LastHandle(pub(super) Option<Arc<File>>);

impl LastHandle {
    /// Takes the file if it has no name left. Any other file is closed at once, since it may be
    /// locked.
    fn take_if_removed(&mut self) -> Option<Arc<File>> {
        self.0.take_if(|file| file.metadata().is_ok_and(|metadata| metadata.nlink() == 0))
    }
}

impl Drop for LastHandle {
    fn drop(&mut self) {
        if let Some(file) = self.take_if_removed() {
            #[expect(clippy::disallowed_methods, reason = "it paces a disk, and changes no state")]
            let queued = Instant::now();
            _ = CLOSER.try_send((file, queued));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_removed_file_goes_to_the_thread() {
        let (file, path) = tempfile::NamedTempFile::new().expect("it is created").into_parts();
        let mut handle = LastHandle(Some(Arc::new(file)));
        assert!(handle.take_if_removed().is_none());
        path.close().expect("it is removed");
        assert!(handle.take_if_removed().is_some());
    }
}
