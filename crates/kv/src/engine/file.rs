//! The engine's file on a real disk. The caller must ensure that only one process opens it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use redb::StorageBackend;
use redb::backends::FileBackend;

use super::EngineError;
use super::redb_engine::RedbEngine;

/// Opens the engine's file, or creates it with access for its owner only. A new file gets its name
/// once it is complete. Otherwise a crash could leave half a file, which the next process would
/// take for a corrupt one.
///
/// # Errors
/// The file cannot be opened or created.
pub fn open_file(path: &Path) -> io::Result<Box<dyn StorageBackend>> {
    if !path.exists() {
        let new = path.with_extension("new");
        match std::fs::remove_file(&new) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let made = RedbEngine::open(Arc::from(open_as_it_is(&new)?));
        drop(made.map_err(|error| match error {
            EngineError::NoSpace(_) => io::ErrorKind::StorageFull.into(),
            other => io::Error::other(other.to_string()),
        })?);
        rename(&new, path)?;
    }
    open_as_it_is(path)
}

fn open_as_it_is(path: &Path) -> io::Result<Box<dyn StorageBackend>> {
    let mut options = std::fs::OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let backend = FileBackend::new(options.open(path)?).map_err(std::io::Error::other)?;
    Ok(Box::new(InPieces { backend, unsynced: AtomicU64::new(0) }))
}

/// The most bytes that are written between two syncs. A sync of the log waits for everything else
/// that the disk has to write, so one commit of several megabytes would delay every client. A
/// server's disk writes 256 KiB in one or two milliseconds.
const PIECE_BYTES: u64 = 256 << 10;

/// A file that syncs large commits in pieces.
#[derive(Debug)]
struct InPieces<B> {
    backend: B,
    unsynced: AtomicU64,
}

impl<B: StorageBackend> StorageBackend for InPieces<B> {
    fn len(&self) -> io::Result<u64> {
        self.backend.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.backend.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.backend.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.unsynced.store(0, Ordering::Relaxed);
        self.backend.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.backend.write(offset, data)?;
        let bytes = data.len() as u64;
        if self.unsynced.fetch_add(bytes, Ordering::Relaxed) + bytes < PIECE_BYTES {
            return Ok(());
        }
        // Never retried: after a failed sync, it is unknown what is on the disk.
        self.sync_data().map_err(|error| io::Error::other(format!("the sync failed: {error}")))
    }

    fn close(&self) -> io::Result<()> {
        self.backend.close()
    }
}

/// Renames a corrupt file, so that an operator can examine it and a new one can be created.
/// Replaces a file that was set aside earlier. Returns the new path.
///
/// # Errors
/// The file cannot be renamed, or its folder cannot be synced.
pub fn rename_corrupt_file(path: &Path) -> io::Result<PathBuf> {
    let aside = path.with_extension("damaged");
    rename(path, &aside)?;
    Ok(aside)
}

/// Renames a file durably.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::rename(from, to)?;
    let folder = to.parent().filter(|folder| !folder.as_os_str().is_empty());
    std::fs::File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records how many bytes were written before each sync.
    #[derive(Debug, Default)]
    struct Syncs {
        written: AtomicU64,
        largest: AtomicU64,
    }

    impl StorageBackend for Syncs {
        fn len(&self) -> io::Result<u64> {
            Ok(0)
        }

        fn read(&self, _: u64, _: &mut [u8]) -> io::Result<()> {
            Ok(())
        }

        fn set_len(&self, _: u64) -> io::Result<()> {
            Ok(())
        }

        fn sync_data(&self) -> io::Result<()> {
            let found = self.written.swap(0, Ordering::Relaxed);
            self.largest.fetch_max(found, Ordering::Relaxed);
            Ok(())
        }

        fn write(&self, _: u64, data: &[u8]) -> io::Result<()> {
            self.written.fetch_add(data.len() as u64, Ordering::Relaxed);
            Ok(())
        }
    }

    #[test]
    fn a_large_commit_reaches_the_disk_in_pieces() {
        let file = InPieces { backend: Syncs::default(), unsynced: AtomicU64::new(0) };
        let page = [0; 8 << 10];
        for number in 0..1000 {
            file.write(number * page.len() as u64, &page).expect("it is written");
        }
        file.sync_data().expect("it is synced");
        assert_eq!(file.backend.largest.load(Ordering::Relaxed), PIECE_BYTES);
        assert_eq!(file.backend.written.load(Ordering::Relaxed), 0);
    }
}
