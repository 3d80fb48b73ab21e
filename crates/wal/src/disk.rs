//! File access, replaceable for fault injection.

use std::io;

/// A directory on a disk.
///
/// Changes are durable only after [`File::sync`] (contents and length) and [`Disk::sync_directory`]
/// (names).
pub trait Disk: Send + 'static {
    /// An open file.
    type File: File;

    /// Creates an empty file.
    ///
    /// # Errors
    /// If the name exists, or the disk fails.
    fn create(&self, name: &str) -> io::Result<Self::File>;

    /// Opens a file for reading and writing.
    ///
    /// # Errors
    /// If the file is missing, or the disk fails.
    fn open(&self, name: &str) -> io::Result<Self::File>;

    /// Renames atomically, replacing any file named `to`.
    ///
    /// # Errors
    /// If the disk fails.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file.
    ///
    /// # Errors
    /// If the disk fails.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// The file names, sorted.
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
    /// [`io::ErrorKind::UnexpectedEof`] if the file is too short, or the disk's error.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Writes the slices consecutively, growing the file if necessary.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] or the disk's error, possibly after a partial write.
    fn write_at(&self, offset: u64, slices: &[&[u8]]) -> io::Result<()>;

    /// Makes contents and length durable.
    ///
    /// # Errors
    /// If the disk fails. Stop the process and do not retry (Rebello et al., ATC '20).
    fn sync(&self) -> io::Result<()>;
}
