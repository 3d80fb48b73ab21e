//! Lists, writes, reads and deletes the backups in one folder.
//!
//! The content comes from a storage engine and goes into one, both of which block. So all methods
//! block too, and a repository has a runtime of its own for the store's requests. Memory holds one
//! part of a backup at a time.

use std::collections::BTreeSet;
use std::io::{self, BufRead, Read, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt};
use ring::digest::{Context, SHA256};
use tokio::runtime::{Builder, Runtime};

use super::encryption::{Key, MAGIC};
use super::{BackupError, BackupName, Location, Series};

/// The size of one request. S3 takes 10,000 parts, so a backup can have 156 GiB.
const PART_BYTES: usize = 16 << 20;

/// What a receipt's name adds to its backup's. Its content is in the format of `sha256sum`.
const RECEIPT_ENDING: &str = ".sha256";

/// Begins the line of a receipt that lists the witnesses. To `sha256sum` it is a comment.
const WITNESSES_PREFIX: &str = "# witnesses:";

/// A backup in a folder.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Backup {
    /// Its name.
    pub name: BackupName,
    /// Its stored size.
    pub bytes: u64,
    /// Whether it has a receipt.
    pub is_verified: bool,
}

/// The backups at one [`Location`]. No method may be called from a task of a runtime.
#[derive(Debug)]
pub struct Repository {
    location: Location,
    store: Arc<dyn ObjectStore>,
    folder: Path,
    key: Option<Key>,
    /// `None` once this is being dropped.
    runtime: Option<Runtime>,
}

impl Drop for Repository {
    fn drop(&mut self) {
        // Unlike a plain drop, this is allowed within a task.
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Repository {
    /// Prepares access to the folder of `location`, without a request. With a `key`, new backups
    /// are encrypted.
    ///
    /// # Errors
    /// The store's variables are invalid, or the system refuses a resource.
    pub fn open(location: &Location, key: Option<Key>) -> Result<Repository, BackupError> {
        let (store, folder) = location.open()?;
        let runtime = Some(Builder::new_current_thread().enable_all().build()?);
        Ok(Repository { location: location.clone(), store, folder, key, runtime })
    }

    /// The location that it was opened with.
    #[must_use]
    pub fn location(&self) -> &Location {
        &self.location
    }

    /// Whether new backups are encrypted.
    #[must_use]
    pub fn encrypts(&self) -> bool {
        self.key.is_some()
    }

    /// The backups in the folder, oldest first, including those without a receipt. Objects with
    /// other names are left out.
    ///
    /// # Errors
    /// The store fails. A directory that does not exist is empty.
    pub fn list(&self) -> Result<Vec<Backup>, BackupError> {
        // A directory that cannot be read must not pass for an empty one.
        if let Some(Err(error)) = self.location.directory().map(std::fs::read_dir)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error.into());
        }
        let objects = self.wait(self.store.list_with_delimiter(Some(&self.folder)))?.objects;
        let names: BTreeSet<&str> =
            objects.iter().filter_map(|object| object.location.filename()).collect();
        let backups = objects.iter().filter_map(|object| {
            let name = BackupName::parse(object.location.filename()?)?;
            let is_verified = names.contains(&*format!("{name}{RECEIPT_ENDING}"));
            Some(Backup { name, bytes: object.size, is_verified })
        });
        let mut backups: Vec<Backup> = backups.collect();
        backups.sort_by_key(|backup| backup.name);
        Ok(backups)
    }

    /// Fails if the folder is a directory that does not exist, such as one that is not mounted.
    ///
    /// # Errors
    /// [`BackupError::Setting`].
    pub fn check_exists(&self) -> Result<(), BackupError> {
        match self.location.directory().filter(|directory| !directory.exists()) {
            Some(directory) => Err(BackupError::Setting(format!(
                "{} does not exist; mount it, or create it if there are no backups yet",
                directory.display()
            ))),
            None => Ok(()),
        }
    }

    /// The object that the location names, or else the newest verified backup in its folder. `None`
    /// if the folder has no backup at all.
    ///
    /// # Errors
    /// The store fails, the directory does not exist, or no backup in it has a receipt.
    pub fn chosen(&self) -> Result<Option<String>, BackupError> {
        if let Some(object) = self.location.object() {
            return Ok(Some(object.to_owned()));
        }
        self.check_exists()?;
        let backups = self.list()?;
        match (backups.iter().rfind(|backup| backup.is_verified), backups.last()) {
            (None, Some(newest)) => Err(BackupError::Setting(format!(
                "no backup in {} has a receipt; to use one without, name it, such as {}",
                self.location,
                self.location.with_object(&newest.name.to_string())
            ))),
            (newest, _) => Ok(newest.map(|backup| backup.name.to_string())),
        }
    }

    /// Whether the folder has the object `name`.
    ///
    /// # Errors
    /// The store fails.
    pub fn contains(&self, name: &str) -> Result<bool, BackupError> {
        Ok(self.unless_missing(self.store.head(&self.path(name)))?.is_some())
    }

    /// Stores what `produce` writes as the object `name`, reads it back, and writes its receipt.
    /// Returns the stored size in bytes. `witnesses` are the incarnations of the cluster's members.
    ///
    /// # Errors
    /// The object exists already, `produce` or the store fails, or the store returns other bytes.
    /// No other object has changed then.
    pub fn put(
        &self,
        name: &str,
        witnesses: &BTreeSet<u64>,
        produce: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<u64, BackupError> {
        if self.contains(name)? {
            let place = self.location.with_object(name);
            return Err(BackupError::Setting(format!("{place} exists; choose another name")));
        }
        let sent = self.upload(name, produce)?;
        let mut stored = self.download(name)?;
        io::copy(&mut stored, &mut io::sink())?;
        let bytes = stored.bytes;
        if stored.checksum() != sent {
            self.delete(name)?;
            return Err(BackupError::Corrupt(name.to_owned()));
        }
        let witnesses: String = witnesses.iter().map(|witness| format!(" {witness:x}")).collect();
        let receipt = format!("{sent}  {name}\n{WITNESSES_PREFIX}{witnesses}\n");
        self.wait(self.store.put(&self.receipt_path(name), receipt.into()))?;
        Ok(bytes)
    }

    /// Writes the content of the object `name` to `out`, decrypted if need be. If it has a receipt,
    /// its checksum is compared at the end.
    ///
    /// # Errors
    /// See [`BackupError`]. What was written to `out` must not be used then.
    pub fn get(&self, name: &str, out: &mut dyn Write) -> Result<(), BackupError> {
        let (receipt, mut stored) = (self.receipt(name)?, self.download(name)?);
        if stored.fill_buf()?.starts_with(MAGIC) {
            let locked = |problem| BackupError::Encrypted { name: name.to_owned(), problem };
            let key = self.key.as_ref().ok_or_else(|| locked("no key is given".to_owned()))?;
            io::copy(&mut key.decrypt(&mut stored).map_err(locked)?, out)?;
        } else {
            io::copy(&mut stored, out)?;
        }
        match receipt.is_none_or(|receipt| receipt.starts_with(&stored.checksum())) {
            true => Ok(()),
            false => Err(BackupError::Corrupt(name.to_owned())),
        }
    }

    /// The witnesses in a backup's receipt.
    pub(super) fn witnesses(&self, name: &BackupName) -> Result<BTreeSet<u64>, BackupError> {
        let receipt = self.receipt(&name.to_string())?.unwrap_or_default();
        let line = receipt.lines().find_map(|line| line.strip_prefix(WITNESSES_PREFIX));
        let words = line.unwrap_or_default().split_whitespace();
        Ok(words.filter_map(|word| u64::from_str_radix(word, 16).ok()).collect())
    }

    /// Deletes an object. Its receipt goes first, so that none is ever left without its backup.
    pub(super) fn delete(&self, name: &str) -> Result<(), BackupError> {
        self.unless_missing(self.store.delete(&self.receipt_path(name)))?;
        self.unless_missing(self.store.delete(&self.path(name))).map(drop)
    }

    /// Deletes the files that killed processes have left of uploads to a directory. In a bucket,
    /// that is the job of a lifecycle rule.
    pub(super) fn delete_unfinished(&self, series: Series) -> io::Result<()> {
        let is_own = |name: &str| {
            BackupName::parse(name).is_some_and(|backup| backup.series == Some(series))
        };
        self.unfinished(is_own).iter().try_for_each(std::fs::remove_file)
    }

    /// In a directory, an object is written as `NAME#NUMBER`, and renamed once it is complete.
    fn unfinished(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<PathBuf> {
        let entries = self.location.directory().and_then(|path| std::fs::read_dir(path).ok());
        let files = entries.into_iter().flatten().flatten().filter(|entry| {
            let name = entry.file_name();
            name.to_string_lossy().rsplit_once('#').is_some_and(|(name, _)| is_wanted(name))
        });
        files.map(|entry| entry.path()).collect()
    }

    /// Sends an object, which becomes visible only as a whole. Returns its checksum.
    fn upload(
        &self,
        name: &str,
        produce: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<String, BackupError> {
        // Only the owner may read a backup, because it contains all secrets.
        if let Some(directory) = self.location.directory() {
            std::fs::DirBuilder::new().mode(0o700).recursive(true).create(directory)?;
        }
        let parts = self.wait(self.store.put_multipart(&self.path(name)))?;
        for file in self.unfinished(|other| other == name) {
            // Some network file systems have no permissions.
            let _ = std::fs::set_permissions(file, PermissionsExt::from_mode(0o600));
        }
        let (part, sum) = (Vec::new(), Context::new(&SHA256));
        let mut upload = Upload { repository: self, parts, part, sum };
        let written = match &self.key {
            Some(key) => key.encrypt(&mut upload, Box::new(produce)),
            None => produce(&mut upload),
        };
        let completed = written.and_then(|()| upload.complete());
        if completed.is_err() {
            let _ = self.wait(upload.parts.abort());
        }
        Ok(completed?)
    }

    fn download(&self, name: &str) -> Result<Download<'_>, BackupError> {
        let path = self.path(name);
        let bytes = self.unless_missing(self.store.head(&path))?.map(|object| object.size);
        let bytes = bytes.ok_or_else(|| {
            let place = self.location.with_object(name);
            BackupError::Setting(format!("{place} does not exist; the URL of a folder ends in /"))
        })?;
        let (part, sum) = (Bytes::new(), Context::new(&SHA256));
        Ok(Download { repository: self, path, bytes, fetched: 0, part, sum })
    }

    fn receipt(&self, name: &str) -> Result<Option<String>, BackupError> {
        let read = async { self.store.get(&self.receipt_path(name)).await?.bytes().await };
        Ok(self.unless_missing(read)?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    fn path(&self, name: &str) -> Path {
        self.folder.clone().join(name)
    }

    fn receipt_path(&self, name: &str) -> Path {
        self.path(&format!("{name}{RECEIPT_ENDING}"))
    }

    fn wait<T>(&self, request: impl Future<Output = T>) -> T {
        self.runtime.as_ref().expect("only a drop takes it").block_on(request)
    }

    /// Waits for a request about one object; `None` if there is no such object.
    fn unless_missing<T>(
        &self,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<Option<T>, BackupError> {
        match self.wait(request) {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            answer => Ok(Some(answer?)),
        }
    }
}

fn hexadecimal(sum: &Context) -> String {
    sum.clone().finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Writes an object in parts of equal size, which some stores demand.
struct Upload<'a> {
    repository: &'a Repository,
    parts: Box<dyn MultipartUpload>,
    part: Vec<u8>,
    sum: Context,
}

impl Upload<'_> {
    fn send_part(&mut self) -> io::Result<()> {
        let Upload { repository, parts, part, sum } = self;
        sum.update(part);
        Ok(repository.wait(async { parts.put_part(std::mem::take(part).into()).await })?)
    }

    fn complete(&mut self) -> io::Result<String> {
        self.send_part()?;
        self.repository.wait(self.parts.complete())?;
        Ok(hexadecimal(&self.sum))
    }
}

impl Write for Upload<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.part.len() == PART_BYTES {
            self.send_part()?;
        }
        let count = bytes.len().min(PART_BYTES - self.part.len());
        self.part.extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads an object in parts, so that no request takes longer for a larger backup.
struct Download<'a> {
    repository: &'a Repository,
    path: Path,
    /// The size of the object, and how much of it has been requested.
    bytes: u64,
    fetched: u64,
    part: Bytes,
    sum: Context,
}

impl Download<'_> {
    /// The checksum of all parts so far.
    fn checksum(&self) -> String {
        hexadecimal(&self.sum)
    }
}

impl BufRead for Download<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.part.is_empty() && self.fetched < self.bytes {
            let range = self.fetched..self.bytes.min(self.fetched + PART_BYTES as u64);
            let Repository { store, .. } = self.repository;
            self.part = self.repository.wait(store.get_range(&self.path, range.clone()))?;
            self.fetched = range.end;
            self.sum.update(&self.part);
        }
        Ok(&self.part)
    }

    fn consume(&mut self, count: usize) {
        self.part.advance(count);
    }
}

impl Read for Download<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(bytes)?;
        self.consume(count);
        Ok(count)
    }
}
