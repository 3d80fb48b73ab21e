//! An in-memory file that loses unsynced data in a crash.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use jangada_kv::{Replacement, StorageBackend};

#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    file: Arc<Mutex<File>>,
}

#[derive(Debug, Default)]
struct File {
    bytes: Vec<u8>,
    synced: Vec<u8>,
    bytes_max: Option<u64>,
    reads: u64,
}

impl Disk {
    pub(crate) fn of(bytes: Vec<u8>) -> Disk {
        let file = File { synced: bytes.clone(), bytes, ..File::default() };
        Disk { file: Arc::new(Mutex::new(file)) }
    }

    pub(crate) fn crashed(&self) -> Disk {
        Disk::of(self.file.lock().expect("no test panics with the lock").synced.clone())
    }

    pub(crate) fn set_bytes_max(&self, bytes_max: Option<u64>) {
        self.file.lock().expect("no test panics with the lock").bytes_max = bytes_max;
    }

    /// Flips a bit in every occurrence of these bytes.
    pub(crate) fn corruption(&self, bytes: &[u8]) {
        let mut file = self.file.lock().expect("no test panics with the lock");
        let mut at = 0;
        while let Some(end) = file.bytes.get(at..at + bytes.len()) {
            if end == bytes {
                file.bytes[at] ^= 1;
                at += bytes.len();
            } else {
                at += 1;
            }
        }
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        self.file.lock().expect("no test panics with the lock").bytes.clone()
    }

    pub(crate) fn reads(&self) -> u64 {
        self.file.lock().expect("no test panics with the lock").reads
    }

    pub(crate) fn handles(&self) -> usize {
        Arc::strong_count(&self.file)
    }

    pub(crate) fn backend(&self) -> Option<Box<dyn StorageBackend>> {
        Some(Box::new(self.clone()))
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Directory {
    names: Arc<Mutex<Names>>,
}

#[derive(Debug, Default)]
pub(crate) struct Names {
    pub(crate) file: Disk,
    pub(crate) replacement: Option<Disk>,
    pub(crate) replacement_bytes_max: Option<u64>,
    pub(crate) at_rename: Vec<Disk>,
}

impl Directory {
    pub(crate) fn of(file: Disk) -> Directory {
        Directory { names: Arc::new(Mutex::new(Names { file, ..Names::default() })) }
    }

    pub(crate) fn names(&self) -> MutexGuard<'_, Names> {
        self.names.lock().expect("no test panics with the lock")
    }

    pub(crate) fn file(&self) -> Disk {
        self.names().file.clone()
    }
}

impl Replacement for Directory {
    fn create(&mut self, _: u64) -> io::Result<Box<dyn StorageBackend>> {
        let (mut names, disk) = (self.names(), Disk::default());
        disk.set_bytes_max(names.replacement_bytes_max);
        names.replacement = Some(disk.clone());
        Ok(Box::new(disk))
    }

    fn install(&mut self) -> io::Result<()> {
        let mut names = self.names();
        let replacement = names.replacement.take().ok_or(io::ErrorKind::NotFound)?;
        names.at_rename = vec![names.file.crashed(), replacement.crashed()];
        names.file = replacement;
        Ok(())
    }

    fn remove(&mut self) {
        self.names().replacement = None;
    }
}

impl StorageBackend for Disk {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.lock().expect("no test panics with the lock").bytes.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let mut file = self.file.lock().expect("no test panics with the lock");
        file.reads += 1;
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        let bytes = file.bytes.get(start..start + out.len());
        out.copy_from_slice(bytes.ok_or_else(|| io::Error::other("read past the end"))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut file = self.file.lock().expect("no test panics with the lock");
        if file.bytes_max.is_some_and(|bytes_max| bytes_max < len) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        file.bytes.resize(usize::try_from(len).map_err(io::Error::other)?, 0);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut file = self.file.lock().expect("no test panics with the lock");
        file.synced = file.bytes.clone();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut file = self.file.lock().expect("no test panics with the lock");
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        file.bytes[start..start + data.len()].copy_from_slice(data);
        Ok(())
    }
}
