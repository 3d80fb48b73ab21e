//! The backups of ranges that are on their way from or to a client.
//!
//! Each is a file without a name, so a slow client holds neither memory nor a view of the state,
//! and a crash leaves nothing behind.

use std::collections::BTreeMap;
use std::io::{self, Read, SeekFrom, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::error::Error;
use crate::lock;
use crate::protocol::{Blob, CHUNK_BYTES};
use crate::runtime::{Scratch, ScratchFile};

/// Limits the transfers of a host, each of which takes the space of a range.
const TRANSFERS_MAX: usize = 16;

/// A transfer ends once its client has been silent for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Transfers {
    scratch: Arc<dyn Scratch>,
    slots: Arc<Semaphore>,
    /// IDs count from a random number, so that no other run of the host uses the same.
    next_id: AtomicU64,
    /// The files by their IDs, each with its last use.
    files: Mutex<BTreeMap<u64, (Spool, Duration)>>,
}

/// A position in a file. The file keeps its slot for as long as any thread uses it.
#[derive(Clone)]
pub(crate) struct Spool {
    file: Arc<Mutex<Box<dyn ScratchFile>>>,
    position: u64,
    _slot: Arc<OwnedSemaphorePermit>,
}

impl Spool {
    fn seek(&self) -> io::Result<MutexGuard<'_, Box<dyn ScratchFile>>> {
        let mut file = lock(&self.file);
        file.seek(SeekFrom::Start(self.position))?;
        Ok(file)
    }
}

impl Read for Spool {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let count = self.seek()?.read(bytes)?;
        self.position += count as u64;
        Ok(count)
    }
}

impl Write for Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.seek()?.write(bytes)?;
        self.position += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Transfers {
    pub(crate) fn new(scratch: Arc<dyn Scratch>, first_id: u64) -> Transfers {
        Transfers {
            scratch,
            slots: Arc::new(Semaphore::new(TRANSFERS_MAX)),
            next_id: AtomicU64::new(first_id),
            files: Mutex::default(),
        }
    }

    /// Creates a file that is no transfer yet.
    pub(crate) async fn create(&self) -> Result<Spool, Error> {
        let busy = |_| Error::unavailable("too many backups are in transit; try again later");
        let _slot = Arc::new(self.slots.clone().try_acquire_owned().map_err(busy)?);
        let scratch = self.scratch.clone();
        let file = self.blocking(move || scratch.create()).await?;
        Ok(Spool { file: Arc::new(Mutex::new(file)), position: 0, _slot })
    }

    pub(crate) fn insert(&self, file: Spool, now: Duration) -> u64 {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        lock(&self.files).insert(id, (file, now));
        id
    }

    /// Reads a chunk. The transfer ends with its last chunk.
    pub(crate) async fn read(&self, id: u64, offset: u64, now: Duration) -> Result<Blob, Error> {
        let mut file = self.get(id, offset, now)?;
        let read = self.blocking(move || {
            let left = lock(&file.file).seek(SeekFrom::End(0))?.saturating_sub(offset);
            let mut chunk = vec![0; left.min(CHUNK_BYTES) as usize];
            file.read_exact(&mut chunk).map(|()| (chunk, left))
        });
        let (chunk, left) = read.await?;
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
        let mut file = self.get(id, offset, now)?;
        self.blocking(move || file.write_all(&chunk.0)).await
    }

    pub(crate) fn take(&self, id: u64) -> Result<Spool, Error> {
        lock(&self.files).remove(&id).map(|(file, _)| file).ok_or_else(ended)
    }

    pub(crate) fn expire(&self, now: Duration) {
        lock(&self.files).retain(|_, (_, used_at)| now < *used_at + IDLE_TIMEOUT);
    }

    /// Runs work on the files, which may block.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let (sender, done) = oneshot::channel();
        self.scratch.run(Box::new(move || drop(sender.send(work())))).await;
        let done = done.await.unwrap_or_else(|_| Err(io::Error::other("its thread has panicked")));
        done.map_err(|error| {
            Error::Unavailable(format!("the host cannot keep the backup: {error}"))
        })
    }

    fn get(&self, id: u64, position: u64, now: Duration) -> Result<Spool, Error> {
        let mut files = lock(&self.files);
        let (file, used_at) = files.get_mut(&id).ok_or_else(ended)?;
        *used_at = now;
        Ok(Spool { position, ..file.clone() })
    }
}

fn ended() -> Error {
    Error::unavailable("the host has restarted, or has ended the transfer of the backup")
}
