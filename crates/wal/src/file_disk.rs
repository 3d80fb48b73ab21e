//! The real disk: a directory that only its owner can access, locked with `flock` while a handle
//! exists. Names refer to the open directory, so nothing is written into another one at its path.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, IoSlice, Read, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use rustix::fs::{AtFlags, Dir, FlockOperation, Mode, OFlags};

use crate::disk::{Disk, File};
use crate::error::OpenError;
use crate::layout::segment_number;

/// The file that the owner locks, and that holds its process ID.
const LOCK_NAME: &str = "lock";

/// The most slices in one `pwritev` call: `IOV_MAX` of Linux and macOS.
const SLICES_MAX: usize = 1024;

/// How many of the newest segments stay open: more than a server keeps by default.
const KEPT_MAX: usize = 32;

/// A directory on a real disk. Clones share its lock, so that a background thread can have a
/// handle.
#[derive(Clone, Debug)]
pub struct FileDisk {
    inner: Arc<Inner>,
}

/// The state that the clones of a [`FileDisk`] share.
#[derive(Debug)]
struct Inner {
    path: PathBuf,
    directory: fs::File,
    /// Closing it releases the lock. `None` for a read-only handle.
    lock: Option<fs::File>,
    /// Open segments by number. If their files are deleted, peers that lag still get the entries.
    kept: Mutex<BTreeMap<u64, fs::File>>,
}

/// An open file on a real disk.
#[derive(Debug)]
pub struct FileDiskFile {
    file: fs::File,
}

impl FileDisk {
    /// Opens the directory, creating it and its parents if necessary, and takes its lock.
    ///
    /// # Errors
    /// [`OpenError::Locked`] if another process owns it; [`OpenError::Io`] if the disk fails.
    pub fn open(path: impl AsRef<Path>) -> Result<FileDisk, OpenError> {
        let path = path.as_ref();
        make_directory(path)?;
        let lock = lock(path)?;
        let directory = fs::File::open(path)?;
        directory.sync_all()?;
        let inner =
            Inner { path: path.into(), directory, lock: Some(lock), kept: Mutex::default() };
        Ok(FileDisk { inner: Arc::new(inner) })
    }

    /// Opens the directory read-only. Nothing is created, locked or changed, and another process
    /// may own it. Every write fails.
    ///
    /// # Errors
    /// If the directory does not exist, or the disk fails.
    pub fn read_only(path: impl AsRef<Path>) -> io::Result<FileDisk> {
        let path = path.as_ref();
        let directory = fs::File::open(path)?;
        let inner = Inner { path: path.into(), directory, lock: None, kept: Mutex::default() };
        Ok(FileDisk { inner: Arc::new(inner) })
    }

    /// Whether the path leads to another directory than the open one by now, or to none.
    #[must_use]
    pub fn is_displaced(&self) -> bool {
        match (fs::metadata(&self.inner.path), self.inner.directory.metadata()) {
            (Ok(found), Ok(open)) => (found.dev(), found.ino()) != (open.dev(), open.ino()),
            (found, _) => found.is_err_and(|error| error.kind() == io::ErrorKind::NotFound),
        }
    }

    /// The name of the directory's file system, if that copies on write whatever the log asks for.
    /// The log has no reserve there, so a full disk also stops the writes that would free space.
    #[must_use]
    pub fn file_system_without_reserve(&self) -> Option<&'static str> {
        cfg_select! {
            target_os = "linux" => crate::copy_on_write::enforced_by(&self.inner.directory),
            _ => None,
        }
    }

    /// The path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    fn open_with(&self, name: &str, flags: OFlags) -> io::Result<FileDiskFile> {
        let (flags, mode) = (flags | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR);
        let file = self.add_path_to_error(
            name,
            rustix::fs::openat(&self.inner.directory, name, flags, mode),
        )?;
        Ok(FileDiskFile { file: file.into() })
    }

    fn kept(&self) -> MutexGuard<'_, BTreeMap<u64, fs::File>> {
        self.inner.kept.lock().expect("nothing panics under the lock")
    }

    fn keep(&self, number: u64, open: &FileDiskFile) {
        let mut kept = self.kept();
        // Without a spare descriptor, the segment is read by its name alone.
        kept.extend(open.file.try_clone().map(|file| (number, file)));
        if kept.len() > KEPT_MAX {
            kept.pop_first();
        }
    }

    fn release(&self, name: &str) {
        segment_number(name).and_then(|number| self.kept().remove(&number));
    }

    /// Adds the path to the error for a file that was deleted while the log was open.
    fn add_path_to_error<T>(&self, name: &str, result: rustix::io::Result<T>) -> io::Result<T> {
        result.map_err(io::Error::from).map_err(|error| match error.kind() {
            kind @ io::ErrorKind::NotFound => {
                io::Error::new(kind, format!("{}: {error}", self.inner.path.join(name).display()))
            }
            _ => error,
        })
    }

    fn writable(&self) -> io::Result<()> {
        match self.inner.lock {
            Some(_) => Ok(()),
            None => Err(io::ErrorKind::PermissionDenied.into()),
        }
    }
}

/// Creates the directory and its parents, and makes each name durable in its parent.
fn make_directory(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    let parent = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    make_directory(parent)?;
    match fs::DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    fs::File::open(parent)?.sync_all()
}

/// Writes the process ID into the lock file, for the error messages of other processes.
fn lock(path: &Path) -> Result<fs::File, OpenError> {
    let mut file = fs::OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path.join(LOCK_NAME))?;
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let mut text = String::new();
            let pid = file.read_to_string(&mut text).ok().and_then(|_| text.trim().parse().ok());
            return Err(OpenError::Locked { directory: path.to_path_buf(), pid });
        }
        Err(error) => return Err(OpenError::Io(error.into())),
    }
    // Only informative, so the log opens even if a full disk has no room for it.
    let _ = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
    Ok(file)
}

impl Disk for FileDisk {
    type File = FileDiskFile;

    fn create(&self, name: &str) -> io::Result<FileDiskFile> {
        self.writable()?;
        let created = self.open_with(name, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL);
        // The directory was deleted. As on a full disk, the process continues with its open files,
        // which may hold the last copy of the data.
        created.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => io::Error::new(io::ErrorKind::StorageFull, error),
            _ => error,
        })
    }

    fn open(&self, name: &str) -> io::Result<FileDiskFile> {
        if self.inner.lock.is_none() {
            return self.open_with(name, OFlags::RDONLY);
        }
        match (self.open_with(name, OFlags::RDWR), segment_number(name)) {
            (Ok(open), Some(number)) => {
                self.keep(number, &open);
                Ok(open)
            }
            (Err(error), Some(number)) if error.kind() == io::ErrorKind::NotFound => {
                Ok(FileDiskFile { file: self.kept().get(&number).ok_or(error)?.try_clone()? })
            }
            (opened, _) => opened,
        }
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.writable()?;
        let directory = &self.inner.directory;
        [from, to].into_iter().for_each(|name| self.release(name));
        self.add_path_to_error(from, rustix::fs::renameat(directory, from, directory, to))?;
        if segment_number(to).is_some() {
            // This keeps it open. The rename has succeeded in any case.
            drop(self.open(to));
        }
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.writable()?;
        self.release(name);
        self.add_path_to_error(
            name,
            rustix::fs::unlinkat(&self.inner.directory, name, AtFlags::empty()),
        )
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in Dir::read_from(&self.inner.directory)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if ![LOCK_NAME, ".", ".."].contains(&&*name) {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn sync_directory(&self) -> io::Result<()> {
        self.inner.directory.sync_all()
    }
}

impl File for FileDiskFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_at(&self, offset: u64, slices: &[&[u8]]) -> io::Result<()> {
        let mut at = offset;
        let mut slices: Vec<IoSlice<'_>> = slices.iter().map(|slice| IoSlice::new(slice)).collect();
        let mut rest = &mut slices[..];
        IoSlice::advance_slices(&mut rest, 0);
        while !rest.is_empty() {
            let some = &rest[..rest.len().min(SLICES_MAX)];
            let written = match rustix::io::pwritev(&self.file, some, at) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => written,
                Err(rustix::io::Errno::INTR) => continue,
                Err(error) => return Err(error.into()),
            };
            at += written as u64;
            IoSlice::advance_slices(&mut rest, written);
        }
        Ok(())
    }

    #[cfg(target_os = "linux")]
    fn allocate(&self, bytes: u64) -> io::Result<bool> {
        use rustix::fs::{FallocateFlags, fallocate};
        use rustix::io::{Errno, retry_on_intr};
        // XFS frees the file's blocks before it allocates others. On a full disk, another program
        // could take them in between, whereas written zeros keep them.
        if self.free_bytes().is_none_or(|free| free < bytes) {
            return Ok(false);
        }
        match retry_on_intr(|| fallocate(&self.file, FallocateFlags::ZERO_RANGE, 0, bytes)) {
            Ok(()) => Ok(true),
            // The file system, the kernel or a sandbox does not offer it.
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::PERM) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    #[cfg(target_os = "linux")]
    fn disable_copy_on_write(&self) -> io::Result<()> {
        crate::copy_on_write::disable(&self.file)
    }

    fn free_bytes(&self) -> Option<u64> {
        let disk = rustix::fs::fstatvfs(&self.file).ok()?;
        Some(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    /// This is `fdatasync` on Linux. On macOS it is `F_FULLFSYNC`, because a plain `fsync` there
    /// leaves the data in the drive's cache.
    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}
