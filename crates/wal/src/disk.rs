//! The log's only access to files. Tests replace [`Disk`] to inject faults.

use std::io;

/// A directory on a disk.
///
/// Names are plain file names without a path. Changes are durable only after [`File::sync`]
/// (contents and length) and [`Disk::sync_directory`] (names).
pub trait Disk: Send + 'static {
    /// An open file.
    type File: File;

    /// Creates an empty file and opens it.
    ///
    /// # Errors
    /// If the name exists, or the disk fails.
    fn create(&self, name: &str) -> io::Result<Self::File>;

    /// Opens an existing file for reading and writing.
    ///
    /// # Errors
    /// If the file does not exist, or the disk fails.
    fn open(&self, name: &str) -> io::Result<Self::File>;

    /// Renames a file atomically, and replaces any file with the new name.
    ///
    /// # Errors
    /// If the disk fails.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// If the disk fails.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// The file names in the directory, sorted.
    ///
    /// # Errors
    /// If the disk fails.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Makes creations, renames and removals durable.
    ///
    /// # Errors
    /// If the disk fails. Do not retry.
    fn sync_directory(&self) -> io::Result<()>;
}

/// An open file.
pub trait File: Send + 'static {
    /// The length in bytes.
    ///
    /// # Errors
    /// If the disk fails.
    fn length(&self) -> io::Result<u64>;

    /// Fills `buffer` from `offset`.
    ///
    /// # Errors
    /// If the file ends before the buffer is full ([`io::ErrorKind::UnexpectedEof`]), or the disk
    /// fails.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Writes the slices consecutively from `offset`, with as few system calls as possible. The
    /// file grows if necessary.
    ///
    /// # Errors
    /// If the disk is full ([`io::ErrorKind::StorageFull`]) or fails. Part of the data may have
    /// been written.
    fn write_at(&self, offset: u64, slices: &[&[u8]]) -> io::Result<()>;

    /// Makes the file `bytes` long, all of which read as zeros, and reserves their space without
    /// writing them. The file must not be longer already. Like a write, this is durable only after
    /// [`File::sync`].
    ///
    /// Returns `false`, and changes nothing, if the disk cannot do that. The log then writes zeros.
    ///
    /// # Errors
    /// If the disk is full ([`io::ErrorKind::StorageFull`]) or fails. Part of the file may have
    /// changed.
    fn allocate(&self, _bytes: u64) -> io::Result<bool> {
        Ok(false)
    }

    /// Asks the disk to overwrite this file in place from now on. A copy-on-write file system
    /// otherwise needs new blocks for each write, so that a file of zeros reserves nothing. The
    /// file may be emptied, so its contents must not matter.
    ///
    /// # Errors
    /// If the disk is full ([`io::ErrorKind::StorageFull`]) or fails.
    fn disable_copy_on_write(&self) -> io::Result<()> {
        Ok(())
    }

    /// The free bytes of the disk that holds this file; `None` if that is not known.
    fn free_bytes(&self) -> Option<u64> {
        None
    }

    /// Makes contents and length durable.
    ///
    /// # Errors
    /// If the disk fails. A failed sync leaves the file in an unknown state, so the caller must
    /// stop the process and not retry (Rebello et al., ATC '20).
    fn sync(&self) -> io::Result<()>;
}
