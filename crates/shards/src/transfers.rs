//! The backups of ranges that are on their way from or to a client.
//!
//! Each is a file without a name, so a slow client holds neither memory nor a view of the state,
//! and a crash leaves nothing behind.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::Error;
use crate::lock;
use crate::protocol::{Blob, CHUNK_BYTES};

/// Limits the transfers of a host, each of which takes the space of a range.
const TRANSFERS_MAX: usize = 16;

/// A transfer ends once its client has been silent for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Transfers {
    folder: PathBuf,
    slots: Arc<Semaphore>,
    /// The files by random IDs, which no other run of the host uses, each with its last use.
    files: Mutex<BTreeMap<u64, (Spool, Duration)>>,
}

/// A file that keeps its slot for as long as any thread uses it.
#[derive(Clone)]
pub(crate) struct Spool {
    file: Arc<File>,
    _slot: Arc<OwnedSemaphorePermit>,
}

impl io::Read for Spool {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.file.read(bytes)
    }
}

impl io::Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Transfers {
    pub(crate) fn new(folder: PathBuf) -> Transfers {
        Transfers {
            folder,
            slots: Arc::new(Semaphore::new(TRANSFERS_MAX)),
            files: Mutex::default(),
        }
    }

    /// Creates a file that is no transfer yet.
    pub(crate) async fn create(&self) -> Result<Spool, Error> {
        let busy = |_| Error::unavailable("too many backups are in transit; try again later");
        let _slot = Arc::new(self.slots.clone().try_acquire_owned().map_err(busy)?);
        let folder = self.folder.clone();
        blocking(move || Ok(Spool { file: Arc::new(tempfile::tempfile_in(folder)?), _slot })).await
    }

    pub(crate) fn insert(&self, file: Spool, now: Duration) -> Result<u64, Error> {
        let id = getrandom::u64().map_err(Error::unavailable)?;
        lock(&self.files).insert(id, (file, now));
        Ok(id)
    }

    /// Reads a chunk. The transfer ends with its last chunk.
    pub(crate) async fn read(&self, id: u64, offset: u64, now: Duration) -> Result<Blob, Error> {
        let file = self.get(id, now)?;
        let (chunk, left) = blocking(move || {
            let left = file.metadata()?.len().saturating_sub(offset);
            let mut chunk = vec![0; left.min(CHUNK_BYTES) as usize];
            file.read_exact_at(&mut chunk, offset).map(|()| (chunk, left))
        })
        .await?;
        if left <= CHUNK_BYTES {
            lock(&self.files).remove(&id);
        }
        Ok(Blob(chunk.into()))
    }

    pub(crate) async fn write(
        &self,
        id: u64,
        offset: u64,
        chunk: Blob,
        now: Duration,
    ) -> Result<(), Error> {
        let file = self.get(id, now)?;
        blocking(move || file.write_all_at(&chunk.0, offset)).await
    }

    pub(crate) fn take(&self, id: u64) -> Result<Spool, Error> {
        lock(&self.files).remove(&id).map(|(file, _)| file).ok_or_else(ended)
    }

    pub(crate) fn expire(&self, now: Duration) {
        lock(&self.files).retain(|_, (_, used_at)| now < *used_at + IDLE_TIMEOUT);
    }

    fn get(&self, id: u64, now: Duration) -> Result<Arc<File>, Error> {
        let mut files = lock(&self.files);
        let (file, used_at) = files.get_mut(&id).ok_or_else(ended)?;
        *used_at = now;
        Ok(file.file.clone())
    }
}

fn ended() -> Error {
    Error::unavailable("the host has restarted, or has ended the transfer of the backup")
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, Error> {
    let done = tokio::task::spawn_blocking(work).await.map_err(Error::unavailable)?;
    done.map_err(|error| Error::Unavailable(format!("the host cannot keep the backup: {error}")))
}
