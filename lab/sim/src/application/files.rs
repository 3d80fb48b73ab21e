//! Finds the states in which a crash can leave the files of a durable state machine.
//!
//! An application's storage engine uses the real file system, so the simulated disk cannot crash
//! it. Instead, the simulator copies the engine's directory at chosen moments, and later starts
//! another process from such an *image*. The faults of the simulated disk do not strike these
//! files.
//!
//! Within `apply`, the simulator regains control only when the state machine uses its batch or its
//! records. Two transactions may both commit between two such [`Step`]s. If the engine appends them
//! to a journal, [`torn`] still finds the state in between.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use jangada::replica::Step;

use crate::disk::sectors::SECTOR_BYTES;
use crate::disk::{DirectoryImage, FileImage};

/// Begins the names of the directories in which the library prepares snapshots. It removes them at
/// each start, so images leave them out.
const SCRATCH: &str = "scratch-";

/// Ends the name of the index that SQLite keeps of its journal, and rebuilds after a crash.
const SHARED_MEMORY: &str = "-shm";

/// How often a copy is repeated because a background thread of the engine has changed the files
/// meanwhile. Nothing is applied during a copy, so such a thread soon runs out of work.
const COPIES_MAX: usize = 1_000;

/// Files are read in blocks of this size, so that preallocated space takes no memory.
const BLOCK_BYTES: usize = 64 << 10;

/// The real directory of one simulated process. It is removed when this is dropped.
#[derive(Debug)]
pub(crate) struct Files {
    root: PathBuf,
    /// The distinct images since [`Files::start_recording`], oldest first.
    recording: Mutex<Option<Vec<DirectoryImage>>>,
}

impl Files {
    /// Creates a directory that is empty, or holds an image.
    pub(crate) fn create(image: Option<&DirectoryImage>) -> io::Result<Files> {
        let files = Files { root: create_temporary()?, recording: Mutex::default() };
        for (path, file) in image.into_iter().flat_map(|image| image.iter()) {
            let path = files.root.join(path);
            let Some(FileImage { bytes, length, .. }) = file else {
                fs::create_dir(path)?;
                continue;
            };
            let mut file = File::create_new(path)?;
            file.write_all(bytes)?;
            file.set_len(*length)?;
        }
        Ok(files)
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// The files as a crash would leave them now.
    pub(crate) fn image(&self) -> DirectoryImage {
        for _ in 0..COPIES_MAX {
            match self.copy() {
                Ok(Some(image)) => return image,
                Ok(None) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => panic!("cannot copy the files of the state machine: {error}"),
            }
        }
        panic!("the state machine keeps changing its files although nothing is applied")
    }

    /// Has [`Files::observe`] take images from now on.
    pub(crate) fn start_recording(&self) {
        *self.recording() = Some(Vec::new());
    }

    /// Returns every state in which a crash since [`Files::start_recording`] is known to leave the
    /// files, oldest first.
    pub(crate) fn finish_recording(&self) -> Vec<DirectoryImage> {
        self.recording().take().unwrap_or_default()
    }

    /// Takes an image, if a recording runs and the state machine may have committed something. What
    /// it commits for a single command still shows when all commands are done.
    pub(crate) fn observe(&self, step: Step) {
        use Step::{Applied, Apply, CommandsDone, RecordKey, RecordValue, RecordsDropped, Synced};
        let is_wanted = matches!(
            step,
            Apply | CommandsDone | RecordKey | RecordValue | RecordsDropped | Applied | Synced
        );
        let mut recording = self.recording();
        let Some(images) = recording.as_mut().filter(|_| is_wanted) else { return };
        let image = self.image();
        if images.last() != Some(&image) {
            let between = images.last().and_then(|before| torn(before, &image));
            images.extend(between);
            images.push(image);
        }
    }

    /// Copies all files. `None` if they have changed meanwhile, because no crash leaves such a mix.
    fn copy(&self) -> io::Result<Option<DirectoryImage>> {
        let listing = self.list()?;
        let mut image = BTreeMap::new();
        for (path, stamp) in &listing {
            let file = stamp.map(|_| read_file(&self.root.join(path))).transpose()?;
            image.insert(path.clone(), file);
        }
        Ok((self.list()? == listing).then(|| Arc::new(image)))
    }

    /// Each relative path with the file's length and time of change; `None` for a directory.
    fn list(&self) -> io::Result<BTreeMap<PathBuf, Option<(u64, SystemTime)>>> {
        let (mut listing, mut directories) = (BTreeMap::new(), vec![PathBuf::new()]);
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(self.root.join(&directory))? {
                let entry = entry?;
                let path = directory.join(entry.file_name());
                if path.to_string_lossy().starts_with(SCRATCH) {
                    continue;
                }
                let metadata = entry.metadata()?;
                if metadata.is_dir() {
                    directories.push(path.clone());
                    listing.insert(path, None);
                } else {
                    listing.insert(path, Some((metadata.len(), metadata.modified()?)));
                }
            }
        }
        Ok(listing)
    }

    fn recording(&self) -> MutexGuard<'_, Option<Vec<DirectoryImage>>> {
        self.recording.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.root);
    }
}

/// The image between two others in which an append lacks its last byte. Of the transactions in that
/// append, the engine then recovers all but the last.
///
/// An image that no crash can leave would make a correct engine fail. So there is one only if a
/// single file has changed, and only by an append: with two files, or with bytes that were
/// overwritten, the order of the writes is unknown.
fn torn(before: &DirectoryImage, after: &DirectoryImage) -> Option<DirectoryImage> {
    if !before.keys().eq(after.keys()) {
        return None;
    }
    let is_rebuilt = |path: &Path| path.to_string_lossy().ends_with(SHARED_MEMORY);
    let mut changed = before.keys().filter(|path| before[*path] != after[*path]);
    let path = changed.find(|path| !is_rebuilt(path))?;
    if changed.any(|path| !is_rebuilt(path)) {
        return None;
    }
    let (old, new) = (before[path].as_ref()?, after[path].as_ref()?);
    // The first write to a file may be protected by another file that has come and gone.
    let is_appended = old.inode == new.inode
        && !old.bytes.is_empty()
        && new.bytes.len() > old.bytes.len()
        && new.bytes.starts_with(&old.bytes);
    // An engine that sets the length of its file may rely on that length.
    let is_padded = new.length - new.bytes.len() as u64 >= SECTOR_BYTES as u64;
    let is_resized = new.length < old.length || (new.length > old.length && is_padded);
    if !is_appended || is_resized {
        return None;
    }
    let bytes = new.bytes[..new.bytes.len() - 1].to_vec();
    let file = FileImage { length: old.length.max(bytes.len() as u64), bytes, inode: old.inode };
    let mut image = BTreeMap::clone(before);
    image.insert(path.clone(), Some(file));
    Some(Arc::new(image))
}

fn read_file(path: &Path) -> io::Result<FileImage> {
    let mut file = File::open(path)?;
    let (mut block, zeros) = (vec![0; BLOCK_BYTES], vec![0; BLOCK_BYTES]);
    let (mut bytes, mut length) = (Vec::new(), 0);
    loop {
        let count = file.read(&mut block)?;
        if count == 0 {
            break;
        }
        if block[..count] != zeros[..count] {
            bytes.resize(length, 0);
            bytes.extend_from_slice(&block[..count]);
        }
        length += count;
    }
    bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
    Ok(FileImage { bytes, length: length as u64, inode: file.metadata()?.ino() })
}

/// Creates a directory that no other simulated process uses.
fn create_temporary() -> io::Result<PathBuf> {
    static NUMBER: AtomicU64 = AtomicU64::new(0);
    loop {
        let (process, number) = (std::process::id(), NUMBER.fetch_add(1, Ordering::Relaxed));
        let path = std::env::temp_dir().join(format!("jangada-sim-{process}-{number}"));
        match fs::create_dir(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => return created.map(|()| path),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(files: &[(&str, &str, u64)]) -> DirectoryImage {
        let file = |(name, text, length): &(&str, &str, u64)| {
            let file = FileImage { bytes: text.as_bytes().to_vec(), length: *length, inode: 1 };
            (PathBuf::from(name), Some(file))
        };
        Arc::new(files.iter().map(file).collect())
    }

    #[test]
    fn an_append_to_one_file_is_torn_before_its_last_byte() {
        let (before, after) = (image(&[("wal", "ab", 2)]), image(&[("wal", "abcd", 4)]));
        assert_eq!(torn(&before, &after), Some(image(&[("wal", "abc", 3)])));

        let (before, after) = (image(&[("wal", "ab", 4096)]), image(&[("wal", "abcd", 4096)]));
        assert_eq!(torn(&before, &after), Some(image(&[("wal", "abc", 4096)])));

        let before = image(&[("db-shm", "1", 1), ("db-wal", "ab", 2)]);
        let after = image(&[("db-shm", "2", 1), ("db-wal", "abcd", 4)]);
        assert_eq!(torn(&before, &after), Some(image(&[("db-shm", "1", 1), ("db-wal", "abc", 3)])));
    }

    #[test]
    fn other_changes_are_not_torn() {
        let before = image(&[("a", "ab", 2), ("b", "", 0)]);
        for (why, after) in [
            ("overwritten", image(&[("a", "xbcd", 4), ("b", "", 0)])),
            ("two files", image(&[("a", "abcd", 4), ("b", "x", 1)])),
            ("first write", image(&[("a", "ab", 2), ("b", "xy", 2)])),
            ("resized", image(&[("a", "abcd", 4096), ("b", "", 0)])),
            ("removed", image(&[("a", "abcd", 4)])),
        ] {
            assert_eq!(torn(&before, &after), None, "{why}");
        }
    }

    #[test]
    fn an_image_restores_files_with_their_zeros_and_leaves_out_scratch() -> io::Result<()> {
        let files = Files::create(None)?;
        let bytes = [&b"a"[..], &vec![0; 3 * BLOCK_BYTES], b"b", &vec![0; BLOCK_BYTES]].concat();
        for directory in ["state-1", "scratch-7"] {
            fs::create_dir(files.root().join(directory))?;
            fs::write(files.root().join(directory).join("file"), &bytes)?;
        }
        let copy = Files::create(Some(&files.image()))?;
        assert!(fs::read(copy.root().join("state-1/file"))? == bytes);
        assert!(!copy.root().join("scratch-7").exists());
        Ok(())
    }
}
