//! The objects in a backup directory: on a file system, in an object store, or in the simulator.
//!
//! The content comes from a storage engine and goes into one, both of which block. So all methods
//! block too. Memory holds at most one part of an object at a time.

use std::fmt::Debug;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::PathBuf;

use super::versions::Versions;

/// Writes the content of an object.
pub type Produce<'a> = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + 'a>;

/// Named objects. A name is relative to the directory of the backups, and may contain `/`.
#[expect(clippy::missing_errors_doc, reason = "all errors are those of the store")]
pub trait Bucket: Debug + Send + Sync {
    /// The names and sizes of the objects and directories directly in `directory`, which is empty
    /// or ends in `/`. It may leave out those that sort before the name `from`.
    fn list(&self, directory: &str, from: &str) -> io::Result<Vec<(String, u64)>>;

    /// Whether the object exists.
    fn contains(&self, name: &str) -> io::Result<bool>;

    /// Reads an object. Fails with [`io::ErrorKind::NotFound`] if there is none.
    fn get(&self, name: &str) -> io::Result<Box<dyn Read + '_>>;

    /// Stores an object, which appears only as a whole. It may appear even after an error. Fails
    /// with [`io::ErrorKind::StorageFull`] or [`io::ErrorKind::QuotaExceeded`] if there is no room.
    fn put(&self, name: &str, produce: Produce<'_>) -> io::Result<()>;

    /// Deletes an object, if it exists. A store that keeps versions only hides it.
    fn delete(&self, name: &str) -> io::Result<()>;

    /// Whether an upload has shown that the store keeps what is deleted.
    fn keeps_versions(&self) -> bool {
        false
    }

    /// The store's calls for versions, if it has any.
    fn versions(&self) -> Option<Box<dyn Versions>> {
        None
    }
}

/// Turns the error for a missing object into `None`.
pub(super) fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// A directory of a file system. It is never created, because it may be missing only since its
/// share is not mounted, and the backups would then go to the local disk.
#[derive(Debug)]
pub(super) struct Directory(pub(super) PathBuf);

impl Directory {
    fn check_exists(&self) -> io::Result<()> {
        if self.0.try_exists()? {
            return Ok(());
        }
        let advice = "mount it, or create it if there are no backups yet";
        Err(io::Error::other(format!("{} does not exist; {advice}", self.0.display())))
    }
}

impl Bucket for Directory {
    fn list(&self, directory: &str, from: &str) -> io::Result<Vec<(String, u64)>> {
        self.check_exists()?;

        // As in an object store, a subdirectory that does not exist is empty.
        let Some(entries) = unless_missing(fs::read_dir(self.0.join(directory)))? else {
            return Ok(Vec::new());
        };

        let mut objects = Vec::new();
        for entry in entries {
            let name = format!("{directory}{}", entry?.file_name().to_string_lossy());
            // Another member may have renamed or deleted the file since the entry was read.
            if *name >= *from
                && let Some(file) = unless_missing(fs::metadata(self.0.join(&name)))?
            {
                objects.push((name, file.len()));
            }
        }
        Ok(objects)
    }

    fn contains(&self, name: &str) -> io::Result<bool> {
        self.0.join(name).try_exists()
    }

    fn get(&self, name: &str) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(File::open(self.0.join(name))?))
    }

    /// Writes `NAME#NUMBER`, and renames it. Only the owner may read it, since it has all secrets.
    fn put(&self, name: &str, produce: Produce<'_>) -> io::Result<()> {
        self.check_exists()?;
        let number = getrandom::u32().map_err(io::Error::other)?;
        let path = self.0.join(name);
        let draft = self.0.join(format!("{name}#{number}"));

        // The draft is synced before it gets the final name, or a crash could leave a truncated
        // object. Its random number keeps two uploads of one name apart.
        let write = || {
            fs::DirBuilder::new().mode(0o700).recursive(true).create(path.with_file_name(""))?;
            let file = File::options().write(true).create_new(true).mode(0o600).open(&draft)?;
            let mut out = BufWriter::new(file);
            produce(&mut out)?;
            out.into_inner()?.sync_all()?;
            fs::rename(&draft, &path)
        };
        write().inspect_err(|_| drop(fs::remove_file(&draft)))?;

        // Make the new name durable, and the subdirectories that may have been created for it: sync
        // each directory from the file's own up to that of the backups.
        let mut directories = path.ancestors().skip(1).take(name.split('/').count());
        directories.try_for_each(|directory| File::open(directory)?.sync_all())
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        unless_missing(fs::remove_file(self.0.join(name))).map(drop)
    }
}
