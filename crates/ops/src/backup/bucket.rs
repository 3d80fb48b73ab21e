//! The objects in a backup directory: on a file system, in an object store, or in the simulator.
//!
//! The content comes from a storage engine and goes into one, both of which block. So all methods
//! block too. Memory holds at most one part of an object at a time.

use std::error::Error;
use std::fmt::Debug;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use futures_util::TryStreamExt;
use futures_util::stream::BoxStream;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt};
use tokio::runtime::{Builder, Runtime};

/// The size of one request. S3 takes 10,000 parts, so an object can have 156 GiB.
const PART_BYTES: usize = 16 << 20;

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

    /// Stores an object, which appears only as a whole. It may appear even after an error.
    fn put(&self, name: &str, produce: Produce<'_>) -> io::Result<()>;

    /// Deletes an object, if it exists.
    fn delete(&self, name: &str) -> io::Result<()>;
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

/// A directory in an object store. No method may be called from a task of a runtime.
#[derive(Debug)]
pub(super) struct Objects {
    store: Arc<dyn ObjectStore>,
    directory: Path,
    /// `None` once this is being dropped.
    runtime: Option<Runtime>,
}

impl Drop for Objects {
    fn drop(&mut self) {
        // Unlike a plain drop, this is allowed within a task.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Objects {
    pub(super) fn new(store: Arc<dyn ObjectStore>, directory: Path) -> io::Result<Objects> {
        let runtime = Some(Builder::new_current_thread().enable_all().build()?);
        Ok(Objects { store, directory, runtime })
    }

    fn path(&self, name: &str) -> Path {
        name.split_terminator('/').fold(self.directory.clone(), Path::join)
    }

    fn wait<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        self.runtime.as_ref().expect("only a drop takes it").block_on(request).map_err(explained)
    }
}

/// Adds the causes of an error to its text, which alone may say no more than that a request failed.
pub(super) fn explained(error: object_store::Error) -> io::Error {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
        if !text.contains(&cause.to_string()) {
            text = format!("{text}: {cause}");
        }
    }
    if text.contains("certificate") {
        text += "; if the store has a private authority, name its PEM file in AWS_CA_BUNDLE";
    }
    io::Error::new(io::Error::from(error).kind(), text)
}

impl Bucket for Objects {
    fn list(&self, directory: &str, from: &str) -> io::Result<Vec<(String, u64)>> {
        let prefix = self.path(directory);
        // A store lists either the subdirectories too, or from an offset, but not both.
        let (objects, directories) = if from.is_empty() {
            let listed = self.wait(self.store.list_with_delimiter(Some(&prefix)))?;
            (listed.objects, listed.common_prefixes)
        } else {
            let listed = self.store.list_with_offset(Some(&prefix), &self.path(from));
            (self.wait(listed.try_collect())?, Vec::new())
        };

        let objects = objects.into_iter().map(|object| (object.location, object.size));
        let all = objects.chain(directories.into_iter().map(|path| (path, 0)));
        let named =
            all.filter_map(|(path, size)| Some((format!("{directory}{}", path.filename()?), size)));
        Ok(named.collect())
    }

    fn contains(&self, name: &str) -> io::Result<bool> {
        Ok(unless_missing(self.wait(self.store.head(&self.path(name))))?.is_some())
    }

    /// Asks for no ranges, which stores answer in different ways.
    fn get(&self, name: &str) -> io::Result<Box<dyn Read + '_>> {
        let parts = self.wait(self.store.get(&self.path(name)))?.into_stream();
        Ok(Box::new(Download { objects: self, parts: Some(parts), part: Bytes::new() }))
    }

    fn put(&self, name: &str, produce: Produce<'_>) -> io::Result<()> {
        let mut upload =
            Upload { objects: self, path: self.path(name), parts: None, part: Vec::new() };
        let completed = produce(&mut upload).and_then(|()| upload.complete());

        // The store would keep the parts of a failed upload, although no listing shows them.
        if let (Err(_), Some(parts)) = (&completed, &mut upload.parts) {
            let _ = self.wait(parts.abort());
        }
        completed
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        unless_missing(self.wait(self.store.delete(&self.path(name)))).map(drop)
    }
}

/// Writes a small object with one request, and others in parts of equal size, as some stores
/// demand.
struct Upload<'a> {
    objects: &'a Objects,
    path: Path,
    /// `None` until the content has exceeded one part.
    parts: Option<Box<dyn MultipartUpload>>,
    /// What was written, and is not sent yet.
    part: Vec<u8>,
}

impl Upload<'_> {
    /// Sends the buffered part. Returns the multipart upload, which the first call begins.
    fn send_part(&mut self) -> io::Result<&mut Box<dyn MultipartUpload>> {
        let Upload { objects, path, parts, part } = self;
        let parts = match parts {
            Some(parts) => parts,
            None => parts.insert(objects.wait(objects.store.put_multipart(path))?),
        };
        objects.wait(async { parts.put_part(std::mem::take(part).into()).await })?;
        Ok(parts)
    }

    fn complete(&mut self) -> io::Result<()> {
        let objects = self.objects;
        if self.parts.is_some() {
            return objects.wait(self.send_part()?.complete()).map(drop);
        }
        objects.wait(objects.store.put(&self.path, std::mem::take(&mut self.part).into())).map(drop)
    }
}

impl Write for Upload<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A full part is sent only once more follows, so that `complete` has a last part to send.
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

struct Download<'a> {
    objects: &'a Objects,
    /// `None` after the end, or after an error.
    parts: Option<BoxStream<'static, object_store::Result<Bytes>>>,
    part: Bytes,
}

impl Read for Download<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        while self.part.is_empty() {
            // The stream is put back only if it yields a part, so it is never polled after its end.
            let Some(mut parts) = self.parts.take() else { break };
            let Some(part) = self.objects.wait(parts.try_next())? else { break };
            self.parts = Some(parts);
            self.part = part;
        }
        (&mut self.part).reader().read(bytes)
    }
}
