//! The files of a checkpoint as the chunks of a snapshot.
//!
//! A chunk holds a relative path's length (2 bytes, little-endian), the path, and the file's next
//! bytes. A directory's path ends with a slash, and precedes its contents. The last chunk is empty.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Component, Path, PathBuf};

use bytes::Bytes;

use crate::machine::snapshot::{CHUNK_BYTES_MAX, Chunk, SnapshotError};

/// A directory that is removed on drop. Another thread removes it, because large files take long,
/// and the member's thread drops it when a transfer fails.
pub(super) struct Scratch(PathBuf);

impl Scratch {
    pub(super) fn create(path: PathBuf) -> io::Result<Scratch> {
        fs::create_dir(&path)?;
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
            // Without a thread, the next start removes it.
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
pub(super) fn not_written(error: io::Error) -> SnapshotError {
    if is_disk_full(&error) { SnapshotError::Full } else { broken(error) }
}

pub(super) fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn broken(error: io::Error) -> SnapshotError {
    SnapshotError::Broken(format!("cannot write a snapshot; check the disk: {error}"))
}

/// The relative paths of everything below `root`, sorted.
fn list(root: &Path) -> io::Result<Vec<String>> {
    let (mut paths, mut directories) = (Vec::new(), vec![String::new()]);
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
    /// What is still to be read, the next path last.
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

    /// The next chunk, of about `bytes_max` bytes. The last one removes the checkpoint.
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
    /// The path and the file of the last chunk.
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

    pub(super) fn write(&mut self, chunk: &[u8]) -> Result<(), SnapshotError> {
        if chunk.is_empty() {
            return Ok(());
        }
        let sentence = "it is no checkpoint; it probably comes from a state machine in memory, \
                        whereas this member was started with a durable one";
        let invalid = || SnapshotError::Invalid(sentence.to_owned());
        let (path, bytes) = decode(chunk).ok_or_else(invalid)?;
        self.append(path, bytes).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists
            | io::ErrorKind::NotFound
            | io::ErrorKind::NotADirectory
            | io::ErrorKind::InvalidFilename
            | io::ErrorKind::InvalidInput => invalid(),
            _ => not_written(error),
        })
    }

    /// Closes the last file.
    pub(super) fn close(&mut self) {
        self.file = None;
    }

    fn append(&mut self, path: &str, bytes: &[u8]) -> io::Result<()> {
        if path.ends_with('/') {
            return fs::create_dir(self.path().join(path));
        }
        let mut file = match self.file.take() {
            Some((open, file)) if open == path => file,
            _ => File::create_new(self.path().join(path))?,
        };
        file.write_all(bytes)?;
        self.file = Some((path.to_owned(), file));
        Ok(())
    }
}

/// Makes everything in `directory` durable, and renames it durably. After a failure, a restart may
/// find it under either name.
pub(super) fn move_durably(directory: &Path, target: &Path) -> Result<(), SnapshotError> {
    for path in list(directory).map_err(not_written)? {
        File::open(directory.join(path)).and_then(|file| file.sync_all()).map_err(not_written)?;
    }
    sync_directory(directory).map_err(not_written)?;
    fs::rename(directory, target).map_err(not_written)?;
    sync_directory(target.parent().expect("a state is in a directory")).map_err(broken)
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
