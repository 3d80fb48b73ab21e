//! A directory of backups in an object store, through the crate `object_store`.

use std::error::Error;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf, Bytes};
use futures_util::TryStreamExt;
use futures_util::stream::BoxStream;
use object_store::path::Path;
use object_store::{GetOptions, GetRange, MultipartUpload, ObjectStore, ObjectStoreExt, PutResult};
use tokio::runtime::{Builder, Runtime};

use super::bucket::{Bucket, Produce, unless_missing};
use super::versions::Versions;

/// The size of one request. S3 takes 10,000 parts, so an object can have 156 GiB.
const PART_BYTES: usize = 16 << 20;

/// An object that a directory in S3 has if its bucket keeps versions. Credentials that may not list
/// versions still see a delete marker on a known name, and so that the directory was emptied.
pub(super) const SENTINEL: &str = "jangada-backups.txt";

/// Who serves a bucket.
#[derive(Clone, Debug)]
pub(super) enum Provider {
    S3(Arc<dyn VersionClient>),
    Azure,
    /// It gives each upload a generation, whether or not the bucket keeps earlier ones.
    Google,
}

/// A client for the calls that `object_store` lacks.
pub(super) trait VersionClient: std::fmt::Debug + Send + Sync {
    fn versions_in(self: Arc<Self>, objects: Objects) -> Box<dyn Versions>;
}

/// A directory in an object store. No method may be called from a task of a runtime.
#[derive(Clone, Debug)]
pub(super) struct Objects {
    store: Arc<dyn ObjectStore>,
    provider: Provider,
    pub(super) directory: Path,
    keeps_versions: Arc<AtomicBool>,
    runtime: Arc<Driver>,
}

/// The runtime on which the requests run. `None` once it is being dropped.
#[derive(Debug)]
struct Driver(Option<Runtime>);

impl Drop for Driver {
    fn drop(&mut self) {
        // Unlike a plain drop, this is allowed within a task.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl Objects {
    pub(super) fn new(
        store: Arc<dyn ObjectStore>,
        provider: Provider,
        directory: Path,
    ) -> io::Result<Objects> {
        let runtime = Arc::new(Driver(Some(Builder::new_current_thread().enable_all().build()?)));
        Ok(Objects { store, provider, directory, keeps_versions: Arc::default(), runtime })
    }

    /// The key of an object, with `name` exactly as it is.
    pub(super) fn path(&self, name: &str) -> io::Result<Path> {
        Path::parse(format!("{}/{name}", self.directory))
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))
    }

    /// Makes a `request` that reads the object `name`. Release 0.1.0-rc.1 has stored names with
    /// characters such as `~` percent-encoded, and those backups must still open.
    fn read<T>(&self, name: &str, request: impl Fn(Path) -> io::Result<T>) -> io::Result<T> {
        let path = self.path(name)?;
        let encoded = name.split_terminator('/').fold(self.directory.clone(), Path::join);
        match request(path.clone()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && encoded != path => {
                request(encoded)
            }
            result => result,
        }
    }

    /// Begins to read an object, or one `version` of it.
    pub(super) fn download(&self, path: Path, version: Option<&str>) -> io::Result<Download<'_>> {
        let mut options = GetOptions::new().with_version(version);
        let first = self.wait(self.store.get_opts(&path, options.clone()))?;
        options.if_match.clone_from(&first.meta.e_tag);
        let parts = Some(first.into_stream());
        Ok(Download {
            objects: self,
            path,
            options,
            parts,
            part: Bytes::new(),
            received: 0,
            start: 0,
        })
    }

    pub(super) fn wait<T>(
        &self,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> io::Result<T> {
        self.runtime.0.as_ref().expect("only a drop takes it").block_on(request).map_err(explained)
    }

    /// Learns from the response to an upload whether the bucket keeps versions.
    fn note_upload(&self, stored: &PutResult) -> io::Result<()> {
        let has_version = stored.version.as_ref().is_some_and(|version| version != "null");
        if !has_version || self.keeps_versions() || matches!(self.provider, Provider::Google) {
            return Ok(());
        }
        if matches!(self.provider, Provider::S3(_)) {
            let text = "This directory holds backups of a Jangada cluster.\n";
            self.wait(self.store.put(&self.path(SENTINEL)?, text.into()))?;
        }
        self.keeps_versions.store(true, Ordering::Relaxed);
        Ok(())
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

    // Backups are deleted to make room, so only the answers count that mean nothing else.
    if ["QuotaExceeded</Code>", "507 Insufficient Storage"].iter().any(|sign| text.contains(sign)) {
        return io::Error::new(io::ErrorKind::StorageFull, text);
    }
    io::Error::new(io::Error::from(error).kind(), text)
}

impl Bucket for Objects {
    fn list(&self, directory: &str, from: &str) -> io::Result<Vec<(String, u64)>> {
        let prefix = self.path(directory)?;
        // A store lists either the subdirectories too, or from an offset, but not both.
        let (objects, directories) = if from.is_empty() {
            let listed = self.wait(self.store.list_with_delimiter(Some(&prefix)))?;
            (listed.objects, listed.common_prefixes)
        } else {
            let listed = self.store.list_with_offset(Some(&prefix), &self.path(from)?);
            (self.wait(listed.try_collect())?, Vec::new())
        };

        let objects = objects.into_iter().map(|object| (object.location, object.size));
        let all = objects.chain(directories.into_iter().map(|path| (path, 0)));
        let named =
            all.filter_map(|(path, size)| Some((format!("{directory}{}", path.filename()?), size)));
        Ok(named.collect())
    }

    fn contains(&self, name: &str) -> io::Result<bool> {
        let head = self.read(name, |path| self.wait(self.store.head(&path)));
        Ok(unless_missing(head)?.is_some())
    }

    fn get(&self, name: &str) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(self.read(name, |path| self.download(path, None))?))
    }

    fn put(&self, name: &str, produce: Produce<'_>) -> io::Result<()> {
        let mut upload =
            Upload { objects: self, path: self.path(name)?, parts: None, part: Vec::new() };
        let completed = produce(&mut upload).and_then(|()| upload.complete());

        // The store would keep the parts of a failed upload, although no listing shows them.
        if let (Err(_), Some(parts)) = (&completed, &mut upload.parts) {
            let _ = self.wait(parts.abort());
        }
        self.note_upload(&completed?)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        unless_missing(self.wait(self.store.delete(&self.path(name)?))).map(drop)
    }

    fn keeps_versions(&self) -> bool {
        self.keeps_versions.load(Ordering::Relaxed)
    }

    fn versions(&self) -> Option<Box<dyn Versions>> {
        let Provider::S3(s3) = &self.provider else { return None };
        Some(Arc::clone(s3).versions_in(self.clone()))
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

    fn complete(&mut self) -> io::Result<PutResult> {
        let objects = self.objects;
        if self.parts.is_some() {
            return objects.wait(self.send_part()?.complete());
        }
        objects.wait(objects.store.put(&self.path, std::mem::take(&mut self.part).into()))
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

/// Reads an object, and resumes after each failure that has followed progress. `object_store` gives
/// up after a time that it counts from the first request.
pub(super) struct Download<'a> {
    objects: &'a Objects,
    path: Path,
    /// What makes a further request get the same object.
    options: GetOptions,
    /// `None` after the end, or after an error.
    parts: Option<BoxStream<'static, object_store::Result<Bytes>>>,
    part: Bytes,
    received: u64,
    /// The offset at which the present request has begun.
    start: u64,
}

impl Read for Download<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        while self.part.is_empty() {
            // The stream is put back only if it yields a part, so it is never polled after its end.
            let Some(mut parts) = self.parts.take() else { break };
            match self.objects.wait(parts.try_next()) {
                Ok(None) => break,
                Ok(Some(part)) => {
                    self.received += part.len() as u64;
                    self.parts = Some(parts);
                    self.part = part;
                }
                Err(_) if self.received > self.start && self.options.if_match.is_some() => {
                    self.start = self.received;
                    let options =
                        self.options.clone().with_range(Some(GetRange::Offset(self.start)));
                    let rest =
                        self.objects.wait(self.objects.store.get_opts(&self.path, options))?;
                    self.parts = Some(rest.into_stream());
                }
                Err(error) => return Err(error),
            }
        }
        (&mut self.part).reader().read(bytes)
    }
}
