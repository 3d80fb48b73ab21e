//! In-memory files that lose unsynced data in a crash.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use jangada_kv::{BackendError, Replacement, Storage, StorageBackend, ValueDirectory};

/// The engine's file, and the value log next to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    file: Arc<Mutex<File>>,
    pub(crate) values: Values,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Values(Arc<Mutex<ValueFiles>>);

#[derive(Debug, Default)]
pub(crate) struct ValueFiles {
    pub(crate) files: BTreeMap<String, Arc<Mutex<File>>>,
    /// How many more bytes fit.
    pub(crate) room: Option<u64>,
    pub(crate) is_almost_full: bool,
    /// Whether inline reads succeed.
    pub(crate) is_in_page_cache: bool,
    pub(crate) inline_reads: u64,
    /// The reads that may have waited.
    pub(crate) reads: u64,
    pub(crate) read_bytes: usize,
    /// The offsets that were announced and not read since.
    announced: Vec<u64>,
    pub(crate) announced_reads: u64,
}

#[derive(Debug)]
struct ValueFile(Disk);

#[derive(Debug, Default)]
pub(crate) struct File {
    pub(crate) bytes: Vec<u8>,
    synced: Vec<u8>,
    bytes_max: Option<u64>,
    reads: u64,
    failing_read: Option<u64>,
    is_unreadable: bool,
    written_bytes: usize,
}

impl Disk {
    pub(crate) fn of(bytes: Vec<u8>) -> Disk {
        let file = File { synced: bytes.clone(), bytes, ..File::default() };
        Disk { file: Arc::new(Mutex::new(file)), values: Values::default() }
    }

    pub(crate) fn crashed(&self) -> Disk {
        let synced = |file: &Mutex<File>| Disk::of(lock(file).synced.clone());
        let crashed = synced(&self.file);
        for (name, file) in &self.values.lock().files {
            crashed.values.lock().files.insert(name.clone(), synced(file).file);
        }
        crashed
    }

    /// The length of all files.
    pub(crate) fn size(&self) -> u64 {
        lock(&self.file).bytes.len() as u64 + self.values.bytes()
    }

    /// The engine's file and the value log may each take the room that is left.
    pub(crate) fn set_bytes_max(&self, bytes_max: Option<u64>) {
        let (size, values) = (self.size(), self.values.bytes());
        lock(&self.file).bytes_max = bytes_max.map(|bytes| bytes.saturating_sub(values));
        self.values.lock().room = bytes_max.map(|bytes| bytes.saturating_sub(size));
    }

    /// Of the engine's file alone.
    pub(crate) fn fail_next_read(&self) {
        let mut file = lock(&self.file);
        file.failing_read = Some(file.reads + 1);
    }

    /// Of the engine's file alone.
    pub(crate) fn fail_all_reads(&self) {
        lock(&self.file).is_unreadable = true;
    }

    /// Flips a bit in every occurrence of these bytes.
    pub(crate) fn corruption(&self, bytes: &[u8]) {
        for file in self.values.lock().files.values().chain([&self.file]) {
            let (mut file, mut at) = (lock(file), 0);
            while let Some(end) = file.bytes.get(at..at + bytes.len()) {
                if end == bytes {
                    file.bytes[at] ^= 1;
                    at += bytes.len();
                } else {
                    at += 1;
                }
            }
        }
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        lock(&self.file).bytes.clone()
    }

    pub(crate) fn reads(&self) -> u64 {
        lock(&self.file).reads + self.values.lock().reads
    }

    /// Of the engine's file alone.
    pub(crate) fn written_bytes(&self) -> usize {
        lock(&self.file).written_bytes
    }

    pub(crate) fn handles(&self) -> usize {
        Arc::strong_count(&self.file)
    }

    pub(crate) fn storage(&self) -> Storage {
        Storage { file: Box::new(self.clone()), values: Box::new(self.values.clone()) }
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no test panics with the lock")
}

impl Values {
    pub(crate) fn lock(&self) -> MutexGuard<'_, ValueFiles> {
        lock(&self.0)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.lock().files.values().map(|file| lock(file).bytes.len() as u64).sum()
    }
}

impl ValueDirectory for Values {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.lock().files.keys().cloned().collect())
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn jangada_kv::ValueFile>> {
        let replaced = self.lock().files.insert(name.to_owned(), Arc::default());
        assert!(replaced.is_none(), "{name} exists");
        self.open(name)
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn jangada_kv::ValueFile>> {
        let file = self.lock().files.get(name).cloned().ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(ValueFile(Disk { file, values: self.clone() })))
    }

    fn remove(&self, name: &str) {
        self.lock().files.remove(name);
    }

    fn has_room_for(&self, _: u64) -> bool {
        !self.lock().is_almost_full
    }

    fn read_ahead(&self, name: &str, offset: u64, bytes: u64) {
        let mut values = self.lock();
        if values
            .files
            .get(name)
            .is_some_and(|file| offset + bytes <= lock(file).bytes.len() as u64)
        {
            values.announced.push(offset);
        }
    }
}

impl jangada_kv::ValueFile for ValueFile {
    fn try_read(&self, offset: u64, out: &mut [u8]) -> bool {
        let mut values = self.0.values.lock();
        values.inline_reads += 1;
        values.is_in_page_cache && self.0.read(offset, out).is_ok()
    }
}

impl StorageBackend for ValueFile {
    fn len(&self) -> Result<u64, BackendError> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let mut values = self.0.values.lock();
        values.reads += 1;
        values.read_bytes += out.len();
        if let Some(at) = values.announced.iter().position(|announced| *announced == offset) {
            values.announced.swap_remove(at);
            values.announced_reads += 1;
        }
        drop(values);
        self.0.read(offset, out)
    }

    fn set_len(&self, _: u64) -> Result<(), BackendError> {
        unreachable!("the value log only appends")
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let File { bytes, synced, .. } = &mut *lock(&self.0.file);
        synced.extend_from_slice(&bytes[synced.len()..]);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        assert_eq!(offset, self.len()?.next_multiple_of(4096), "no block is written twice");
        if let Some(room) = &mut self.0.values.lock().room {
            let left = room.checked_sub(data.len() as u64);
            *room = left.ok_or(io::Error::from(io::ErrorKind::StorageFull))?;
        }
        self.0.set_len(offset + data.len() as u64)?;
        self.0.write(offset, data)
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
        lock(&self.names)
    }

    pub(crate) fn file(&self) -> Disk {
        self.names().file.clone()
    }
}

impl Replacement for Directory {
    fn create(&mut self, _: u64) -> io::Result<Box<dyn StorageBackend>> {
        let mut names = self.names();
        let disk = Disk { values: names.file.values.clone(), ..Disk::default() };
        lock(&disk.file).bytes_max = names.replacement_bytes_max;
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
    fn len(&self) -> Result<u64, BackendError> {
        Ok(lock(&self.file).bytes.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let mut file = lock(&self.file);
        file.reads += 1;
        if file.is_unreadable || file.failing_read == Some(file.reads) {
            return Err(io::Error::other("the sector is unreadable").into());
        }
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        let bytes = file.bytes.get(start..start + out.len());
        out.copy_from_slice(bytes.ok_or_else(|| io::Error::other("read past the end"))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut file = lock(&self.file);
        if file.bytes_max.is_some_and(|bytes_max| len > bytes_max) {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        file.bytes.resize(usize::try_from(len).map_err(io::Error::other)?, 0);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut file = lock(&self.file);
        file.synced = file.bytes.clone();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut file = lock(&self.file);
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        file.written_bytes += data.len();
        file.bytes[start..start + data.len()].copy_from_slice(data);
        Ok(())
    }
}
