//! The real disk: a directory that only its owner can access, locked with `flock` while a handle
//! exists.

use std::fs;
use std::io::{self, IoSlice, Read, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::FlockOperation;

use crate::disk::{Disk, File};
use crate::error::OpenError;

const LOCK_NAME: &str = "lock";

/// `IOV_MAX` of Linux.
const SLICES_MAX: usize = 1024;

/// A directory on a real disk. Clones share its lock, so that a background thread can have a
/// handle.
#[derive(Clone, Debug)]
pub struct FileDisk {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    directory: fs::File,
    /// Closing it releases the lock. `None` for a read-only handle.
    lock: Option<fs::File>,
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
        let inner = Inner { path: path.to_path_buf(), directory, lock: Some(lock) };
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
        let inner = Inner { path: path.to_path_buf(), directory, lock: None };
        Ok(FileDisk { inner: Arc::new(inner) })
    }

    /// The path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    fn at(&self, name: &str) -> PathBuf {
        self.inner.path.join(name)
    }

    /// Adds the path to the error for a file that was deleted while the log was open.
    fn naming<T>(&self, name: &str, result: io::Result<T>) -> io::Result<T> {
        result.map_err(|error| match error.kind() {
            kind @ io::ErrorKind::NotFound => {
                io::Error::new(kind, format!("{}: {error}", self.at(name).display()))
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
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(self.at(name));
        Ok(FileDiskFile { file: self.naming(name, file)? })
    }

    fn open(&self, name: &str) -> io::Result<FileDiskFile> {
        let write = self.inner.lock.is_some();
        let file = fs::OpenOptions::new().read(true).write(write).open(self.at(name));
        Ok(FileDiskFile { file: self.naming(name, file)? })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.writable()?;
        self.naming(from, fs::rename(self.at(from), self.at(to)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.writable()?;
        fs::remove_file(self.at(name))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.inner.path)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name != LOCK_NAME {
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

    fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::fdatasync(&self.file)?)
    }
}
