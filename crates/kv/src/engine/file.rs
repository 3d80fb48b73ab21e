//! The engine's files on a real disk. The caller must ensure that only one process opens them.

use std::fs::File;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use redb::{BackendError, StorageBackend};
use rustix::fs::{AtFlags, Dir, Mode, OFlags};
use rustix::io::Errno;

use super::closer::LastHandle;
use super::redb_engine::RedbEngine;
use super::value_log::{SUSPECT, ValueDirectory, ValueFile};
use super::written::FileKind;
use super::{EngineError, Storage};

/// The value log's directory, next to the engine's file.
pub const VALUES_DIRECTORY: &str = "values";

/// Opens or creates the engine's file and its value log.
///
/// A new file would discard the values of a lost one, so these are set aside as `values.damaged`.
///
/// # Errors
/// They cannot be opened or created.
pub fn open_storage(path: &Path) -> io::Result<Storage> {
    let folder = path.with_file_name(VALUES_DIRECTORY);
    let is_missing = |error: io::Error| error.kind() == io::ErrorKind::NotFound;
    let is_new = path.metadata().map_or_else(is_missing, |file| file.len() == 0);
    if is_new && folder.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
        let aside = folder.with_extension("damaged");
        if aside.exists() {
            std::fs::remove_dir_all(&aside)?;
        }
        rename(&folder, &aside)?;
    }
    if !folder.exists() {
        std::fs::DirBuilder::new().mode(0o700).create(&folder)?;
    }
    let values = Box::new(OpenFolder(File::open(folder)?));
    #[cfg(target_os = "linux")]
    if !values.list()?.iter().any(|name| name.starts_with(super::checkpoint::PREFIX)) {
        drop(read_ahead(path));
    }
    // `open_file` syncs the folder's name.
    Ok(Storage { values, file: open_file(path)? })
}

/// Makes the next opening of the store at `path` read and verify all rows and values.
///
/// # Errors
/// The value log's directory cannot be written.
pub fn request_verification(path: &Path) -> io::Result<()> {
    let folder = path.with_file_name(VALUES_DIRECTORY);
    std::fs::DirBuilder::new().mode(0o700).recursive(true).create(&folder)?;
    File::create(folder.join(SUSPECT)).map(drop)
}

/// Asks the system to read the whole file into its cache. Without a checkpoint, a start reads all
/// pages, and compactions have scattered them over the file.
#[cfg(target_os = "linux")]
fn read_ahead(path: &Path) -> io::Result<()> {
    use rustix::fs::{Advice, fadvise};
    /// The length of one request. Linux shortens a longer one to the disk's read-ahead window,
    /// which has this size by default.
    const WINDOW_BYTES: u64 = 128 << 10;
    let file = File::open(path)?;
    for offset in (0..file.metadata()?.len()).step_by(WINDOW_BYTES as usize) {
        fadvise(&file, offset, WINDOW_BYTES.try_into().ok(), Advice::WillNeed)?;
    }
    Ok(())
}

/// The value log's folder. It is held open, so that this store never touches another one that takes
/// its path.
struct OpenFolder(File);

impl OpenFolder {
    fn file(&self, name: &str, flags: OFlags) -> rustix::io::Result<Box<dyn ValueFile>> {
        let flags = flags | OFlags::RDWR | OFlags::CLOEXEC;
        let file = rustix::fs::openat(&self.0, name, flags, Mode::RUSR | Mode::WUSR)?;
        let file = Arc::new(File::from(file));
        Ok(Box::new(InPieces::of_file(PlainFile(Arc::clone(&file)), file)))
    }
}

impl ValueDirectory for OpenFolder {
    fn list(&self) -> io::Result<Vec<String>> {
        let entries = Dir::read_from(&self.0)?;
        entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn ValueFile>> {
        let file = self.file(name, OFlags::CREATE | OFlags::EXCL).map_err(|error| match error {
            // The open files may be the last copy, so the member must go on serving them.
            Errno::NOENT => io::Error::new(io::ErrorKind::StorageFull, "the data was deleted"),
            other => other.into(),
        })?;
        self.0.sync_all().map_err(failed_folder_sync)?;
        Ok(file)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn ValueFile>> {
        Ok(self.file(name, OFlags::empty())?)
    }

    fn remove(&self, name: &str) {
        _ = rustix::fs::unlinkat(&self.0, name, AtFlags::empty());
    }

    fn has_room_for(&self, bytes: u64) -> bool {
        let free = rustix::fs::fstatvfs(&self.0)
            .map(|stats| stats.f_bavail.saturating_mul(stats.f_frsize));
        free.is_ok_and(|free| free >= bytes + RESERVE_BYTES)
    }

    #[cfg(target_os = "linux")]
    fn read_ahead(&self, name: &str, offset: u64, bytes: u64) {
        use rustix::fs::{Advice, fadvise, openat};
        if let Ok(file) = openat(&self.0, name, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()) {
            _ = fadvise(file, offset, bytes.try_into().ok(), Advice::WillNeed);
        }
    }
}

/// A file of the store. It takes no lock, because the member locks its whole data directory.
#[derive(Debug)]
struct PlainFile(Arc<File>);

impl ValueFile for PlainFile {
    /// Linux has `RWF_NOWAIT` since 4.14, but not on every file system. See preadv2(2).
    #[cfg(target_os = "linux")]
    fn try_read(&self, offset: u64, out: &mut [u8]) -> bool {
        use rustix::io::{ReadWriteFlags, preadv2};
        let bytes = out.len();
        let buffers = &mut [io::IoSliceMut::new(out)];
        preadv2(&*self.0, buffers, offset, ReadWriteFlags::NOWAIT) == Ok(bytes)
    }

    #[cfg(not(target_os = "linux"))]
    fn try_read(&self, _: u64, _: &mut [u8]) -> bool {
        false
    }
}

impl StorageBackend for PlainFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read_exact_at(out, offset)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write_all_at(data, offset)?)
    }
}

/// Opens the engine's file, or creates it with access for its owner only. A new file gets its name
/// once it is complete. Otherwise a crash could leave half a file, which the next start would take
/// for a corrupt one.
///
/// # Errors
/// The file cannot be opened or created.
pub fn open_file(path: &Path) -> io::Result<Box<dyn StorageBackend>> {
    if !path.exists() {
        let new = path.with_extension("new");
        remove_if_present(&new)?;
        let made = RedbEngine::initialise(Arc::from(open_backend(&new)?));
        made.map_err(|error| match error {
            EngineError::NoSpace(_) => io::ErrorKind::StorageFull.into(),
            other => io::Error::other(other.to_string()),
        })?;
        std::fs::rename(&new, path)?;
    }
    // The last process may have crashed between a rename and its sync. A power failure would then
    // restore the replaced file.
    sync_folder(path)?;
    open_backend(path)
}

/// The file that a defragmentation fills and then renames over the engine's.
pub trait Replacement: Send {
    /// Creates the empty file, for at most about `bytes`.
    ///
    /// # Errors
    /// The file cannot be created or would fill the disk. The store continues.
    fn create(&mut self, bytes: u64) -> io::Result<Box<dyn StorageBackend>>;

    /// Renames the file atomically and durably. Both files stay readable.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] only if no name has changed. Any other error stops the store.
    fn install(&mut self) -> io::Result<()>;

    /// Removes the file, ignoring errors.
    fn remove(&mut self);
}

/// Space that a defragmentation or a checkpoint leaves free for the log.
const RESERVE_BYTES: u64 = 32 << 20;

/// A [`Replacement`] on a real disk.
#[derive(Debug)]
pub struct ReplacementFile {
    engine: PathBuf,
    path: PathBuf,
}

impl ReplacementFile {
    /// The replacement for the engine's file at `engine`. It has the same name, with the extension
    /// `defrag`.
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
        open_backend(&self.path)
    }

    fn install(&mut self) -> io::Result<()> {
        rename(&self.path, &self.engine)
    }

    fn remove(&mut self) {
        drop(remove_if_present(&self.path));
    }
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn open_backend(path: &Path) -> io::Result<Box<dyn StorageBackend>> {
    let mut options = std::fs::OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let file = Arc::new(options.open(path)?);
    let backend = PlainFile(Arc::clone(&file));
    Ok(Box::new(InPieces { kind: Some(FileKind::Table), ..InPieces::of_file(backend, file) }))
}

/// The error of a failed sync. It never reports a full disk, because the caller would then retry,
/// and a failed sync leaves the disk's state unknown.
pub(super) fn failed_sync(error: BackendError) -> BackendError {
    io::Error::other(format!("the sync failed: {}", io::Error::from(error))).into()
}

/// The target time for the bytes of one sync. The log's syncs queue behind it, so a longer one
/// would delay every client.
const PIECE_TIME: Duration = Duration::from_millis(4);

/// The smallest piece. Each sync also costs CPU time, so even a slow disk gets this much at a time.
const PIECE_BYTES_MIN: u64 = 256 << 10;

/// The largest piece, into which an ordinary commit fits.
const PIECE_BYTES_MAX: u64 = 4 << 20;

/// A sync of at most this many bytes measures the disk's latency rather than its rate.
const SMALL_SYNC_BYTES: u64 = 16 << 10;

/// The part of a sync's time that smaller pieces would shorten, which excludes the disk's latency.
/// The latency is only an estimate, so a quarter of the time always counts.
fn transfer_time(took: Duration, latency: Duration) -> Duration {
    took.saturating_sub(latency).max(took / 4)
}

/// The size of the next piece, after a sync of `bytes`. It rises at once but falls slowly, because
/// a sync also seems slow if its thread was descheduled.
fn next_piece_bytes(piece_bytes: u64, bytes: u64, took: Duration) -> u64 {
    let fits = bytes as f64 * PIECE_TIME.div_duration_f64(took);
    (fits as u64).max(piece_bytes - piece_bytes / 32).clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX)
}

/// For simulation: syncs after every 256 KiB, as [`open_file`] does on a slow disk.
pub fn in_smallest_pieces(backend: impl ValueFile) -> Box<dyn ValueFile> {
    Box::new(InPieces::new(backend, PIECE_BYTES_MIN))
}

/// A file that syncs a large commit in pieces.
///
/// A sync of the Raft log waits for everything else that the disk has to write. If a commit were
/// synced at once, every client would wait for all of it. So the file is synced whenever it has
/// taken about [`PIECE_TIME`] worth of bytes, at the rate that earlier syncs have shown.
#[derive(Debug)]
struct InPieces<B> {
    backend: B,
    /// The bytes written since the last sync.
    unsynced: AtomicU64,
    /// The value of `unsynced` that causes a sync.
    piece_bytes: AtomicU64,
    piece_bytes_max: u64,
    /// A moving average of the time that small syncs take, in microseconds.
    latency_us: AtomicU64,
    /// What the written bytes count as; `None` if the caller counts them.
    kind: Option<FileKind>,
    /// Declared last, because it must be dropped after `backend`.
    _file: LastHandle,
}

impl<B> InPieces<B> {
    fn new(backend: B, piece_bytes_max: u64) -> InPieces<B> {
        InPieces {
            backend,
            unsynced: 0.into(),
            piece_bytes: PIECE_BYTES_MIN.into(),
            piece_bytes_max,
            latency_us: 0.into(),
            kind: None,
            _file: LastHandle::default(),
        }
    }

    fn of_file(backend: B, file: Arc<File>) -> InPieces<B> {
        InPieces { _file: LastHandle(Some(file)), ..InPieces::new(backend, PIECE_BYTES_MAX) }
    }
}

impl<B: ValueFile> ValueFile for InPieces<B> {
    fn try_read(&self, offset: u64, out: &mut [u8]) -> bool {
        self.backend.try_read(offset, out)
    }
}

impl<B: StorageBackend> StorageBackend for InPieces<B> {
    fn len(&self) -> Result<u64, BackendError> {
        self.backend.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.backend.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.backend.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        #[expect(clippy::disallowed_methods, reason = "it paces a real file, and changes no state")]
        let (bytes, began) = (self.unsynced.swap(0, Ordering::Relaxed), Instant::now());
        self.backend.sync_data()?;
        let took = began.elapsed();
        let latency = Duration::from_micros(self.latency_us.load(Ordering::Relaxed));
        if bytes <= SMALL_SYNC_BYTES {
            self.latency_us.store(((7 * latency + took) / 8).as_micros() as u64, Ordering::Relaxed);
        } else if bytes >= PIECE_BYTES_MIN {
            let piece_bytes = self.piece_bytes.load(Ordering::Relaxed);
            let next = next_piece_bytes(piece_bytes, bytes, transfer_time(took, latency));
            self.piece_bytes.store(next.min(self.piece_bytes_max), Ordering::Relaxed);
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.backend.write(offset, data)?;
        if let Some(kind) = self.kind {
            kind.count_write(data.len());
        }
        let bytes = data.len() as u64;
        let unsynced = self.unsynced.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if unsynced < self.piece_bytes.load(Ordering::Relaxed) {
            return Ok(());
        }
        // Never retried: a failed sync leaves the disk's state unknown.
        self.sync_data().map_err(failed_sync)
    }

    fn close(&self) -> Result<(), BackendError> {
        self.backend.close()
    }
}

/// Sets a corrupt file aside for inspection, replacing any earlier one. Returns the new path.
///
/// # Errors
/// The rename or its sync fails.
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

fn sync_folder(file: &Path) -> io::Result<()> {
    let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty());
    let synced = File::open(folder.unwrap_or(Path::new("."))).and_then(|folder| folder.sync_all());
    synced.map_err(failed_folder_sync)
}

/// The error of a failed sync. It never reports a full disk, because the caller would then retry,
/// and a failed sync must not be retried.
fn failed_folder_sync(error: io::Error) -> io::Error {
    io::Error::other(format!("the sync of the directory failed: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default)]
    struct Syncs {
        written: AtomicU64,
        largest: AtomicU64,
    }

    impl StorageBackend for Syncs {
        fn len(&self) -> Result<u64, BackendError> {
            Ok(0)
        }

        fn read(&self, _: u64, _: &mut [u8]) -> Result<(), BackendError> {
            Ok(())
        }

        fn set_len(&self, _: u64) -> Result<(), BackendError> {
            Ok(())
        }

        fn sync_data(&self) -> Result<(), BackendError> {
            let found = self.written.swap(0, Ordering::Relaxed);
            self.largest.fetch_max(found, Ordering::Relaxed);
            std::thread::sleep(PIECE_TIME);
            Ok(())
        }

        fn write(&self, _: u64, data: &[u8]) -> Result<(), BackendError> {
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
        assert!(slow(piece, 0) > 3 * PIECE_BYTES_MIN, "one slow sync changes little");
        assert_eq!((0..50).fold(piece, slow), PIECE_BYTES_MIN);
    }

    #[test]
    fn the_latency_of_a_disk_does_not_shrink_the_pieces() {
        assert_eq!(transfer_time(3 * PIECE_TIME, 2 * PIECE_TIME), PIECE_TIME);
        assert_eq!(transfer_time(8 * PIECE_TIME, 20 * PIECE_TIME), 2 * PIECE_TIME);
        let file = InPieces::new(Syncs::default(), PIECE_BYTES_MAX);
        file.sync_data().expect("it is synced");
        assert!(file.latency_us.load(Ordering::Relaxed) > 0, "a small sync measures it");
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
