//! The engine's file on a real disk. The caller must ensure that only one process opens it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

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
        remove_if_present(&new)?;
        let made = RedbEngine::open(Arc::from(open_as_it_is(&new)?));
        drop(made.map_err(|error| match error {
            EngineError::NoSpace(_) => io::ErrorKind::StorageFull.into(),
            other => io::Error::other(other.to_string()),
        })?);
        std::fs::rename(&new, path)?;
    }
    // The last process may have crashed between a rename and its sync. A power failure would then
    // bring back the replaced file, without the commits that follow.
    sync_folder(path)?;
    open_as_it_is(path)
}

/// A second file next to the engine's, which a defragmentation fills and then gives the first one's
/// name.
pub trait Replacement: Send {
    /// Creates the file, empty. It will take at most about `bytes`.
    ///
    /// # Errors
    /// The file cannot be created or would fill the disk. The store continues with its own file.
    fn create(&mut self, bytes: u64) -> io::Result<Box<dyn StorageBackend>>;

    /// Gives the file the engine's name, atomically and durably. Both files stay open and readable.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] only if no name has changed. Any other error stops the store.
    fn install(&mut self) -> io::Result<()>;

    /// Removes the file, if it exists and can be removed.
    fn remove(&mut self);
}

/// The space that a defragmentation leaves free, so that the log does not run out of it.
const RESERVE_BYTES: u64 = 32 << 20;

/// The [`Replacement`] of a file on a real disk. Its name has the extension `defrag`.
#[derive(Debug)]
pub struct ReplacementFile {
    engine: PathBuf,
    path: PathBuf,
}

impl ReplacementFile {
    /// `engine` is the path of the engine's file.
    #[must_use]
    pub fn of(engine: &Path) -> ReplacementFile {
        ReplacementFile { engine: engine.to_owned(), path: engine.with_extension("defrag") }
    }
}

impl Replacement for ReplacementFile {
    fn create(&mut self, bytes: u64) -> io::Result<Box<dyn StorageBackend>> {
        // A rename would replace the link, and move the data to the link's disk.
        if self.engine.is_symlink() {
            let text = "the file is a symbolic link; link its directory instead";
            return Err(io::Error::new(io::ErrorKind::Unsupported, text));
        }
        remove_if_present(&self.path)?;
        let disk = rustix::fs::statvfs(&self.engine)?;
        let (free, needed) = (disk.f_bavail.saturating_mul(disk.f_frsize), bytes + RESERVE_BYTES);
        if free < needed {
            let text = format!("a defragmentation needs {needed} bytes, and {free} are free");
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        open_as_it_is(&self.path)
    }

    fn install(&mut self) -> io::Result<()> {
        rename(&self.path, &self.engine)
    }

    fn remove(&mut self) {
        // The next `create` reports the error.
        drop(remove_if_present(&self.path));
    }
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn open_as_it_is(path: &Path) -> io::Result<Box<dyn StorageBackend>> {
    let mut options = std::fs::OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let backend = FileBackend::new(options.open(path)?).map_err(std::io::Error::other)?;
    Ok(Box::new(InPieces::new(backend, PIECE_BYTES_MAX)))
}

/// How long the disk should take for what is written between two syncs. A sync of the log waits for
/// everything else that the disk has to write, so a longer one would delay every client.
const PIECE_TIME: Duration = Duration::from_millis(4);

/// Each sync takes processor time, too, so even a slow disk gets this much at a time.
const PIECE_BYTES_MIN: u64 = 256 << 10;

/// An ordinary commit fits.
const PIECE_BYTES_MAX: u64 = 4 << 20;

/// The size of the next piece, after a sync of `bytes`. It rises at once and falls slowly: a sync
/// also seems slow if its thread has waited for a processor.
fn next_piece_bytes(piece_bytes: u64, bytes: u64, took: Duration) -> u64 {
    let fits = bytes as f64 * PIECE_TIME.div_duration_f64(took);
    (fits as u64).max(piece_bytes - piece_bytes / 32).clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX)
}

/// Syncs large commits to a simulated file as [`open_file`] does on a slow disk: after each 256
/// KiB, whatever the real time that a sync takes.
pub fn in_smallest_pieces(backend: impl StorageBackend) -> Box<dyn StorageBackend> {
    Box::new(InPieces::new(backend, PIECE_BYTES_MIN))
}

/// A file that syncs large commits in pieces.
#[derive(Debug)]
struct InPieces<B> {
    backend: B,
    unsynced: AtomicU64,
    piece_bytes: AtomicU64,
    piece_bytes_max: u64,
}

impl<B> InPieces<B> {
    fn new(backend: B, piece_bytes_max: u64) -> InPieces<B> {
        InPieces {
            backend,
            unsynced: 0.into(),
            piece_bytes: PIECE_BYTES_MIN.into(),
            piece_bytes_max,
        }
    }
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
        #[expect(clippy::disallowed_methods, reason = "it paces a real file, and changes no state")]
        let (bytes, began) = (self.unsynced.swap(0, Ordering::Relaxed), Instant::now());
        self.backend.sync_data()?;
        // A smaller sync says little about the disk's rate.
        if PIECE_BYTES_MIN <= bytes {
            let piece_bytes = self.piece_bytes.load(Ordering::Relaxed);
            let next = next_piece_bytes(piece_bytes, bytes, began.elapsed());
            self.piece_bytes.store(next.min(self.piece_bytes_max), Ordering::Relaxed);
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.backend.write(offset, data)?;
        let bytes = data.len() as u64;
        let unsynced = self.unsynced.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if unsynced < self.piece_bytes.load(Ordering::Relaxed) {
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
    sync_folder(to)
}

/// Its error never means a full disk, because a failed sync must not be retried.
fn sync_folder(file: &Path) -> io::Result<()> {
    let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty());
    let synced = std::fs::File::open(folder.unwrap_or(Path::new("."))).and_then(|f| f.sync_all());
    synced.map_err(|error| io::Error::other(format!("the sync of the directory failed: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A slow disk that records how many bytes were written before each sync.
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
            std::thread::sleep(PIECE_TIME);
            Ok(())
        }

        fn write(&self, _: u64, data: &[u8]) -> io::Result<()> {
            self.written.fetch_add(data.len() as u64, Ordering::Relaxed);
            Ok(())
        }
    }

    #[test]
    fn pieces_follow_the_rate_of_the_disk() {
        let piece = next_piece_bytes(PIECE_BYTES_MIN, PIECE_BYTES_MIN, PIECE_TIME / 4);
        assert_eq!(piece, 4 * PIECE_BYTES_MIN);
        assert_eq!(next_piece_bytes(piece, piece, Duration::ZERO), PIECE_BYTES_MAX);
        let slow = |piece, _| next_piece_bytes(piece, piece, 10 * PIECE_TIME);
        assert!(3 * PIECE_BYTES_MIN < slow(piece, 0), "one slow sync changes little");
        assert_eq!((0..50).fold(piece, slow), PIECE_BYTES_MIN);
    }

    #[test]
    fn a_large_commit_reaches_the_disk_in_pieces() {
        let file = InPieces::new(Syncs::default(), PIECE_BYTES_MAX);
        let page = [0; 8 << 10];
        for number in 0..1000 {
            file.write(number * page.len() as u64, &page).expect("it is written");
        }
        file.sync_data().expect("it is synced");
        assert_eq!(file.backend.largest.load(Ordering::Relaxed), PIECE_BYTES_MIN);
        assert_eq!(file.backend.written.load(Ordering::Relaxed), 0);
    }
}
