//! Turns a *checkpoint*, a directory with a copy of the state, into the chunks of a snapshot, and
//! the chunks back into files.
//!
//! A chunk holds a relative path's length (2 bytes, little-endian), the path, and the file's next
//! bytes. A directory's path ends with a slash, and precedes its contents. The last chunk is empty.
//! For example, with 10 bytes of a file in each chunk, a checkpoint whose only file `files/db` has
//! 25 bytes becomes:
//!
//! ```text
//! "files/"
//! "files/db"  bytes 0 to 9
//! "files/db"  bytes 10 to 19
//! "files/db"  bytes 20 to 24
//! (empty)
//! ```

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;

use crate::machine::snapshot::{CHUNK_BYTES_MAX, Chunk, SnapshotError};

/// Creates directories that only their owner can enter. An application's directory may be open to
/// all, and its storage engine gives its files whatever permissions it likes.
pub(super) fn private_directory() -> fs::DirBuilder {
    let mut builder = fs::DirBuilder::new();
    builder.mode(0o700);
    builder
}

/// A temporary directory that is removed on drop. A new thread does the removal, because deleting
/// large files is slow, and the member's own thread drops this value when a transfer fails.
pub(super) struct Scratch(PathBuf);

impl Scratch {
    pub(super) fn create(path: PathBuf) -> io::Result<Scratch> {
        private_directory().create(&path)?;
        Ok(Scratch(path))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.0);
        if path.exists() {
            // If no thread can be spawned, the member's next start removes the directory.
            let thread = std::thread::Builder::new().name("jangada-remove".into());
            let _ = thread.spawn(move || remove(&path));
        }
    }
}

/// Removes a directory with its contents. A failure only wastes space until the next start.
pub(super) fn remove(directory: &Path) {
    if let Err(error) = fs::remove_dir_all(directory)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, directory = %directory.display(), "cannot remove an unused state");
    }
}

pub(super) fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Classifies a failed write: a full disk can be retried, and anything else stops the process.
pub(super) fn write_error(error: io::Error) -> SnapshotError {
    if is_disk_full(&error) { SnapshotError::Full } else { fatal_write_error(error) }
}

pub(super) fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// The error for a failed write that must stop the process.
fn fatal_write_error(error: io::Error) -> SnapshotError {
    SnapshotError::Broken(format!("cannot write a snapshot; check the disk: {error}"))
}

/// The relative paths of all files and directories below `root`. A directory's path ends with a
/// slash. The paths are sorted, so each directory precedes its contents.
fn list(root: &Path) -> io::Result<Vec<String>> {
    let mut paths = Vec::new();
    let mut directories = vec![String::new()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(root.join(&directory))? {
            let entry = entry?;
            let name = entry.file_name().into_string();
            let name = name.map_err(|name| io::Error::other(format!("{name:?} is not UTF-8")))?;
            let mut path = format!("{directory}{name}");
            if entry.file_type()?.is_dir() {
                path.push('/');
                directories.push(path.clone());
            }
            paths.push(path);
        }
    }
    paths.sort_unstable();
    Ok(paths)
}

/// Reads a checkpoint's files as chunks.
pub(super) struct CheckpointReader {
    /// The paths that are not completely read, in reverse order, so that the next path is the last.
    paths: Vec<String>,
    /// The partly read file, if there is one.
    file: Option<File>,
    scratch: Scratch,
}

impl CheckpointReader {
    pub(super) fn new(scratch: Scratch) -> io::Result<CheckpointReader> {
        let mut paths = list(scratch.path())?;
        paths.reverse();
        Ok(CheckpointReader { paths, file: None, scratch })
    }

    /// Encodes the next chunk, with at most `bytes_max` bytes of a file. Returns an empty chunk
    /// once all paths are read.
    fn read(&mut self, bytes_max: usize) -> io::Result<Vec<u8>> {
        let Some(path) = self.paths.last() else { return Ok(Vec::new()) };
        let length = u16::try_from(path.len()).map_err(io::Error::other)?;
        let mut chunk = [&length.to_le_bytes(), path.as_bytes()].concat();
        if !path.ends_with('/') {
            let file = match self.file.take() {
                Some(file) => file,
                None => File::open(self.scratch.path().join(path))?,
            };
            let wanted = bytes_max.min(CHUNK_BYTES_MAX / 2);
            chunk.reserve(wanted);
            if (&file).take(wanted as u64).read_to_end(&mut chunk)? == wanted {
                self.file = Some(file);
                return Ok(chunk);
            }
        }
        self.paths.pop();
        Ok(chunk)
    }

    /// The next chunk, of about `bytes_max` bytes. Reading the last chunk removes the checkpoint.
    pub(super) fn next(&mut self, bytes_max: usize) -> Result<Chunk, SnapshotError> {
        let bytes = self.read(bytes_max).map_err(|error| {
            tracing::warn!(%error, "cannot read a checkpoint");
            SnapshotError::Unavailable
        })?;
        let is_last = bytes.is_empty();
        if is_last {
            remove(self.scratch.path());
        }
        Ok(Chunk { bytes: bytes.into(), resume: Bytes::new(), is_last })
    }
}

/// Writes received chunks as the files of a checkpoint.
pub(super) struct CheckpointWriter {
    /// The file to which the previous chunk was written, with its relative path.
    file: Option<(String, File)>,
    scratch: Scratch,
}

impl CheckpointWriter {
    pub(super) fn new(scratch: Scratch) -> CheckpointWriter {
        CheckpointWriter { file: None, scratch }
    }

    pub(super) fn path(&self) -> &Path {
        self.scratch.path()
    }

    /// Writes one chunk. A chunk that cannot be decoded, or whose path cannot be created in the
    /// checkpoint, makes the snapshot invalid.
    pub(super) fn write(&mut self, chunk: &[u8]) -> Result<(), SnapshotError> {
        if chunk.is_empty() {
            return Ok(());
        }
        let description = "it is no checkpoint; it probably comes from a state machine in memory, \
                           whereas this member was started with a durable one";
        let invalid = || SnapshotError::Invalid(description.to_owned());
        let (path, bytes) = decode(chunk).ok_or_else(invalid)?;
        self.append(path, bytes).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists
            | io::ErrorKind::NotFound
            | io::ErrorKind::NotADirectory
            | io::ErrorKind::InvalidFilename
            | io::ErrorKind::InvalidInput => invalid(),
            _ => write_error(error),
        })
    }

    /// Closes the last file.
    pub(super) fn close(&mut self) {
        self.file = None;
    }

    /// Creates the directory `path`, or appends `bytes` to the file `path`. The chunks of one file
    /// are consecutive, so any path other than that of the open file must be a new file.
    fn append(&mut self, path: &str, bytes: &[u8]) -> io::Result<()> {
        if path.ends_with('/') {
            return fs::create_dir(self.path().join(path));
        }
        let mut file = match self.file.take() {
            Some((open_path, file)) if open_path == path => file,
            _ => File::create_new(self.path().join(path))?,
        };
        file.write_all(bytes)?;
        self.file = Some((path.to_owned(), file));
        Ok(())
    }
}

/// Makes everything in `directory` durable, and renames the directory durably to `target`. After a
/// failure, a restart may find the directory under either name.
pub(super) fn move_durably(directory: &Path, target: &Path) -> Result<(), SnapshotError> {
    for path in list(directory).map_err(write_error)? {
        File::open(directory.join(path)).and_then(|file| file.sync_all()).map_err(write_error)?;
    }
    sync_directory(directory).map_err(write_error)?;
    fs::rename(directory, target).map_err(write_error)?;
    sync_directory(target.parent().expect("a state is in a directory")).map_err(fatal_write_error)
}

/// Splits a chunk into its path and its bytes. `None` unless the path stays within the checkpoint's
/// directory.
fn decode(chunk: &[u8]) -> Option<(&str, &[u8])> {
    let (length, rest) = chunk.split_first_chunk::<2>()?;
    let (path, bytes) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))?;
    let path = std::str::from_utf8(path).ok()?;
    let is_inside = Path::new(path).components().all(|part| matches!(part, Component::Normal(_)));
    (is_inside && !path.is_empty()).then_some((path, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scratch(folder: &tempfile::TempDir, name: &str) -> Scratch {
        Scratch::create(folder.path().join(name)).expect("a sound disk")
    }

    #[test]
    fn a_checkpoint_round_trips_through_chunks() -> Result<(), Box<dyn std::error::Error>> {
        let folder = tempfile::tempdir()?;
        let source = scratch(&folder, "source");
        fs::create_dir_all(source.path().join("a/empty"))?;
        let files = [("a/full", vec![1; 20]), ("a.b", vec![2; 25]), ("nothing", Vec::new())];
        for (path, bytes) in &files {
            fs::write(source.path().join(path), bytes)?;
        }
        let paths = list(source.path())?;
        let mut reader = CheckpointReader::new(source)?;
        let mut writer = CheckpointWriter::new(scratch(&folder, "target"));
        while let Chunk { bytes, is_last: false, .. } = reader.next(10)? {
            writer.write(&bytes)?;
        }
        assert_eq!(list(writer.path())?, paths);
        for (path, bytes) in files {
            assert_eq!(fs::read(writer.path().join(path))?, bytes);
        }
        drop(writer);
        while fs::read_dir(folder.path())?.next().is_some() {
            std::thread::yield_now();
        }
        Ok(())
    }

    #[test]
    fn a_path_outside_the_checkpoint_is_rejected() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut writer = CheckpointWriter::new(scratch(&folder, "target"));
        for path in ["../outside", "/outside", "", ".", "missing/file", "a\0"] {
            let chunk = [&[path.len() as u8, 0], path.as_bytes(), b"bytes"].concat();
            assert!(matches!(writer.write(&chunk), Err(SnapshotError::Invalid(_))), "{path}");
        }
    }
}
