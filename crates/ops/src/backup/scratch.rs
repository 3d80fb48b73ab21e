//! The temporary file of a restore test, which keeps the test from slowing the member's clients.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use jangada_listen::memory_limit;

use crate::metrics::resident_bytes;

/// The name that the file has between its creation and its unlinking, which follows at once.
const NAME: &str = "restore-test";

/// After working for so long, a test rests for three times as long as it has worked. So it takes at
/// most a quarter of a core.
const WORK_SLICE: Duration = Duration::from_millis(5);
const REST_FACTOR: u32 = 3;

/// The longest rest. Work that has taken longer was waiting for the network.
const REST_MAX: Duration = Duration::from_millis(100);

/// The bytes written between syncs. The syncs of the member's log may queue behind unsynced data.
const SYNC_BYTES: usize = 4 << 20;

/// A file without a name, whose methods make the calling thread rest. All steps of a restore read
/// or write it, so that paces the whole test.
#[derive(Debug)]
pub struct Scratch {
    file: File,
    working_since: Cell<Instant>,
    unsynced_bytes: usize,
}

impl Scratch {
    /// Checks that a test may take `disk_bytes` in `directory`, and `memory_bytes`. The member
    /// keeps half of its free disk space, and a quarter of its memory.
    ///
    /// # Errors
    /// What is lacking.
    pub fn check_room(directory: &Path, disk_bytes: u64, memory_bytes: u64) -> io::Result<()> {
        let disk = rustix::fs::statvfs(directory)?;
        let disk_room = disk.f_bavail.saturating_mul(disk.f_frsize) / 2;
        let memory_room = match memory_limit() {
            Some(limit) => (limit - limit / 4).saturating_sub(resident_bytes()),
            None => u64::MAX,
        };

        let check = |what: &str, needed: u64, room: u64| {
            if needed <= room {
                return Ok(());
            }
            Err(io::Error::other(format!(
                "it needs {needed} bytes of {what}, and the member can spare {room}"
            )))
        };
        check("disk space", disk_bytes, disk_room)?;
        check("memory", memory_bytes, memory_room)
    }

    /// Creates an empty file in `directory`. Its space is freed when it is dropped, or the process
    /// ends.
    ///
    /// # Errors
    /// The file system fails.
    pub fn create(directory: &Path) -> io::Result<Scratch> {
        let path = directory.join(NAME);
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).truncate(true).mode(0o600);
        let file = file.open(&path)?;
        fs::remove_file(path)?;
        Ok(Scratch { file, working_since: Cell::new(Instant::now()), unsynced_bytes: 0 })
    }

    /// Fills `out` from `offset` on.
    ///
    /// # Errors
    /// Reading fails, or the file is too short.
    pub fn read_exact_at(&self, out: &mut [u8], offset: u64) -> io::Result<()> {
        self.pace();
        self.file.read_exact_at(out, offset)
    }

    /// Sleeps if the calling thread has used up its slice of work since its last rest. All time
    /// since then counts as work, including what the restore does between two calls. A test runs on
    /// a thread that may block.
    fn pace(&self) {
        let worked = self.working_since.get().elapsed();
        if worked >= WORK_SLICE {
            std::thread::sleep((REST_FACTOR * worked).min(REST_MAX));
            self.working_since.set(Instant::now());
        }
    }
}

impl Read for Scratch {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.pace();
        self.file.read(bytes)
    }
}

impl Write for Scratch {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.pace();
        if self.unsynced_bytes >= SYNC_BYTES {
            self.file.sync_data()?;
            self.unsynced_bytes = 0;
        }
        self.file.write(bytes).inspect(|count| self.unsynced_bytes += count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for Scratch {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}
