//! Simulates crashes of a [`DurableStateMachine`], whose files are in a real directory.
//!
//! From time to time, the simulated disk receives an image of that directory. A member restarts
//! from the last image: as of its last sync, or from the middle of a later batch. The faults of the
//! simulated disk do not strike these files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use jangada::StorageError;
use jangada::raw::{ApplyResult, Durable, DurableStateMachine, Entry};

use crate::disk::{DirectoryImage, DiskHandle};

/// The bytes of applied entries after which the state machine syncs. It is low enough for runs of a
/// few seconds to purge their logs.
const SYNC_AFTER_BYTES: u64 = 16 << 10;

/// One batch in this many is imaged after its first command. An image copies all files, so taking
/// one in every batch would be slow.
pub(crate) const BATCHES_PER_IMAGE: u64 = 32;

/// As [`Durable::open`], for a member of [`Simulation::durable`](crate::Simulation::durable). The
/// files are in a temporary directory. After a crash, the member finds them as they were at its
/// last sync, or in the middle of a later batch.
///
/// # Errors
/// If the state machine cannot be opened.
pub fn open_durable<D: DurableStateMachine>(
    disk: &DiskHandle,
    open: impl Fn(&Path) -> Result<D, StorageError> + Send + Sync + 'static,
) -> io::Result<Durable<Simulated<D>>> {
    let root = Arc::new(Temporary::new());
    let (path, disk) = (root.0.clone(), disk.clone());
    let image = Mutex::new(disk.directory_image());
    let durable = Durable::open(path, move |directory| {
        // Later calls open snapshots.
        if let Some(image) = image.lock().unwrap_or_else(PoisonError::into_inner).take() {
            write_image(&image, directory)?;
        }
        let (machine, directory) = (open(directory)?, directory.to_owned());
        Ok(Simulated {
            machine,
            directory,
            disk: disk.clone(),
            batches: 0,
            wants_image: false,
            _root: root.clone(),
        })
    });
    Ok(durable.map_err(io::Error::other)?.sync_after_bytes(SYNC_AFTER_BYTES))
}

/// A state machine of [`open_durable`]. It dereferences to yours.
#[derive(Debug)]
pub struct Simulated<D> {
    machine: D,
    directory: PathBuf,
    disk: DiskHandle,
    batches: u64,
    wants_image: bool,
    _root: Arc<Temporary>,
}

impl<D> std::ops::Deref for Simulated<D> {
    type Target = D;

    fn deref(&self) -> &D {
        &self.machine
    }
}

impl<D> Simulated<D> {
    /// Copies all files to the simulated disk, as the state that a crash would now leave.
    fn take_image(&self) -> io::Result<()> {
        let (mut image, mut directories) = (Vec::new(), vec![PathBuf::new()]);
        while let Some(directory) = directories.pop() {
            for entry in std::fs::read_dir(self.directory.join(&directory))? {
                let entry = entry?;
                let path = directory.join(entry.file_name());
                if entry.file_type()?.is_dir() {
                    directories.push(path.clone());
                    image.push((path, None));
                } else {
                    image.push((path, Some(std::fs::read(entry.path())?)));
                }
            }
        }
        self.disk.keep_directory_image(image.into());
        Ok(())
    }
}

fn write_image(image: &DirectoryImage, directory: &Path) -> io::Result<()> {
    image.iter().try_for_each(|(path, bytes)| match bytes {
        Some(bytes) => std::fs::write(directory.join(path), bytes),
        None => std::fs::create_dir(directory.join(path)),
    })
}

impl<D: DurableStateMachine> DurableStateMachine for Simulated<D> {
    type Reply = D::Reply;

    const COMMAND_VERSION: u16 = D::COMMAND_VERSION;
    const CHECKSUM_INTERVAL: u64 = D::CHECKSUM_INTERVAL;

    fn mark(&self) -> Result<Option<Vec<u8>>, StorageError> {
        self.machine.mark()
    }

    fn begin(&mut self) -> Result<(), StorageError> {
        self.batches += 1;
        self.wants_image = self.batches.is_multiple_of(BATCHES_PER_IMAGE);
        self.machine.begin()
    }

    fn apply(&mut self, command: &Entry) -> Result<ApplyResult<D::Reply>, StorageError> {
        let result = self.machine.apply(command)?;
        if std::mem::take(&mut self.wants_image) {
            self.take_image()?;
        }
        Ok(result)
    }

    fn commit(&mut self, mark: &[u8]) -> Result<(), StorageError> {
        self.machine.commit(mark)
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.machine.sync()?;
        Ok(self.take_image()?)
    }

    fn checkpoint(&mut self, into: &Path) -> Result<(), StorageError> {
        self.machine.checkpoint(into)
    }

    fn checksum(&self, command_version: u16) -> Result<Option<u64>, StorageError> {
        self.machine.checksum(command_version)
    }
}

/// A directory that no other simulated process uses. It is removed when this is dropped.
#[derive(Debug)]
struct Temporary(PathBuf);

impl Temporary {
    fn new() -> Temporary {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        loop {
            let (process, number) = (std::process::id(), NUMBER.fetch_add(1, Ordering::Relaxed));
            let path = std::env::temp_dir().join(format!("jangada-sim-{process}-{number}"));
            // `Durable::open` reports any other error.
            let created = std::fs::create_dir(&path).map_err(|error| error.kind());
            if created != Err(io::ErrorKind::AlreadyExists) {
                return Temporary(path);
            }
        }
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}
