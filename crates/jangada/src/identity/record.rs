//! Keeps a member's [`OwnState`] next to its log, as one checksummed record with two copies
//! (`docs/adr/024-own-state.md`).
//!
//! A member that forgot this state would trust any key for its peers, and could hide that its disk
//! is an older image. So damage must never pass for an empty state: the other copy makes up for one
//! damaged copy, and a member that has lost both does not start.
//!
//! Each copy is a file of whole blocks, which is overwritten in place. A start on a full disk can
//! thus still be counted.
//!
//! Invariants:
//! 1. An update returns only once both copies durably hold it, so either alone has all that the
//!    member has acted upon.
//! 2. A copy is overwritten only while the other one is intact and durable. A crash thus leaves the
//!    state from before the update, or the one after it.
//! 3. The record is durable before the log is created, so no crash leaves a log without it.

use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{Buf, BufMut};
use jangada_wal::{Disk, File};

use super::own_state::OwnState;

/// The files of the two copies, in the log's directory.
pub const OWN_STATE_FILES: [&str; 2] = ["own-state-1", "own-state-2"];

/// The first bytes of a copy.
const MAGIC: &[u8; 8] = b"jmember\n";

/// The version of the format.
const VERSION: u32 = 1;

/// Where the bytes begin that the checksum covers: after the magic and the checksum itself.
const CHECKED_FROM: usize = 12;

/// The bytes before the state: magic, checksum, length, version and sequence number.
const HEADER_BYTES: usize = 28;

/// Limits the memory that a damaged length can claim. The largest member list has 256 KiB, and the
/// addresses of all remembered starts have 128 KiB.
const RECORD_BYTES_MAX: usize = 4 << 20;

/// A copy is padded to a multiple of this, the size of a page. The state can then grow a little on
/// a full disk, and overwriting an unreadable sector needs no read of it.
const BLOCK_BYTES: usize = 4096;

/// How often a read is tried before the copy counts as damaged. One failure may be transient.
const READS_MAX: usize = 3;

/// The advice for a member that has lost both copies. It discards no data, because this member may
/// hold the last copy of some.
const REMEDY: &str = "keep this directory; if the other members are a majority, remove this member \
    from the cluster and add it again with a new directory; if not, stop all members, and force a \
    new cluster from the one with the newest log";

/// Why a member's own state cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OwnStateError {
    /// There is a log, but no copy of the record.
    #[error(
        "the files own-state-1 and own-state-2 are missing; if they were moved, put them back; \
         otherwise {REMEDY}"
    )]
    Missing,
    /// There is a log, but no intact copy of the record.
    #[error(
        "neither own-state-1 nor own-state-2 is intact; check the disk, and {REMEDY}; to force it \
         on this member, first move these two files away"
    )]
    Damaged,
    /// A copy has a format that this program does not know.
    #[error(
        "it has version {0}, which this program does not support; start the program that wrote it"
    )]
    Version(u32),
    /// The disk fails, or a file cannot be opened.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Whether the member has a log, which decides whether it may start without a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogStatus {
    /// It has none, so it has promised nothing. A crash may have interrupted its first start.
    Absent,
    /// It has one, and continues in its cluster.
    Present,
    /// It has one, and forces a new cluster. No peers remain, so the record may be missing. It must
    /// not be damaged, because it may have said that the request to force is left over.
    Forced,
}

impl LogStatus {
    /// The status of a member that has a log, and that forces a new cluster or not.
    #[must_use]
    pub fn of_existing(forces_new_cluster: bool) -> LogStatus {
        if forces_new_cluster { LogStatus::Forced } else { LogStatus::Present }
    }
}

/// The record of one directory. Its clones share it, and may be used from several threads. Do not
/// update a directory through two records that are open at the same time.
#[derive(Clone, Debug)]
pub struct StateRecord<D> {
    copies: Arc<Mutex<Copies<D>>>,
}

/// The two files, and what this process knows about them.
#[derive(Debug)]
struct Copies<D> {
    disk: D,
    /// The state as of the last successful update.
    state: OwnState,
    /// The highest sequence number that a copy may have.
    sequence: u64,
    /// The position in [`OWN_STATE_FILES`] of the copy that must survive the next write.
    newest: usize,
    /// Whether both copies are known to hold `state` durably.
    are_durable: bool,
    /// The copy that was found missing or damaged, until it is repaired.
    damaged: Option<&'static str>,
}

/// What one file holds.
enum Content {
    Missing,
    Damaged,
    Intact { sequence: u64, state: OwnState },
}

impl<D: Disk> StateRecord<D> {
    /// Reads the newest intact copy, and writes nothing. The next update repairs the other copy.
    ///
    /// # Errors
    /// If no copy is intact although `log` needs one, or a copy has an unknown version.
    pub fn open(disk: D, log: LogStatus) -> Result<StateRecord<D>, OwnStateError> {
        let copies = Copies::read(disk, log)?;
        Ok(StateRecord { copies: Arc::new(Mutex::new(copies)) })
    }

    /// The state as it was read, or as of the last successful update.
    #[must_use]
    pub fn state(&self) -> OwnState {
        self.lock().state.clone()
    }

    /// Changes the state, and waits until both copies durably hold it (invariant 1).
    ///
    /// # Errors
    /// If the disk is full or fails. This process then keeps the old state, and the next start may
    /// find either.
    pub fn update(&self, change: impl FnOnce(&mut OwnState)) -> io::Result<()> {
        let mut copies = self.lock();
        let mut state = copies.state.clone();
        change(&mut state);
        if copies.are_durable && state == copies.state {
            return Ok(());
        }
        copies.write(state)
    }

    /// Makes the record durable as it is. Call this before a log is created (invariant 3).
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn save(&self) -> io::Result<()> {
        self.update(|_| ())
    }

    /// The state that the disk holds now, which another process may have written.
    pub(crate) fn read_back(&self) -> Result<OwnState, OwnStateError>
    where
        D: Clone,
    {
        Ok(Copies::read(self.lock().disk.clone(), LogStatus::Present)?.state)
    }

    fn lock(&self) -> MutexGuard<'_, Copies<D>> {
        self.copies.lock().expect("no update of the record panics")
    }
}

impl<D: Disk> Copies<D> {
    fn read(disk: D, log: LogStatus) -> Result<Copies<D>, OwnStateError> {
        let mut copies = Copies {
            disk,
            state: OwnState::default(),
            sequence: 0,
            newest: 0,
            are_durable: false,
            damaged: None,
        };
        let (mut missing, mut intact) = (0, 0);
        for (position, name) in OWN_STATE_FILES.into_iter().enumerate() {
            match read_copy(&copies.disk, name)? {
                Content::Intact { sequence, state } => {
                    intact += 1;
                    if sequence >= copies.sequence {
                        copies.state = state;
                        copies.sequence = sequence;
                        copies.newest = position;
                    }
                }
                Content::Missing => {
                    missing += 1;
                    copies.damaged = Some(name);
                }
                Content::Damaged => copies.damaged = Some(name),
            }
        }
        if intact > 0 {
            return Ok(copies);
        }
        let are_missing = missing == OWN_STATE_FILES.len();
        match (log, are_missing) {
            (LogStatus::Absent, _) | (LogStatus::Forced, true) => {
                Ok(Copies { damaged: None, ..copies })
            }
            (LogStatus::Present, true) => Err(OwnStateError::Missing),
            (LogStatus::Present | LogStatus::Forced, false) => Err(OwnStateError::Damaged),
        }
    }

    /// Writes `state` to one copy after the other, each time sparing the newest (invariant 2).
    fn write(&mut self, state: OwnState) -> io::Result<()> {
        // A failed update may have reached a copy, so its number is not used again.
        self.sequence = self.sequence.saturating_add(1);
        let bytes = encode(self.sequence, &state)?;
        if !std::mem::replace(&mut self.are_durable, false) {
            self.sync_newest()?;
        }
        for _ in OWN_STATE_FILES {
            let other = 1 - self.newest;
            write_copy(&self.disk, OWN_STATE_FILES[other], &bytes)?;
            self.newest = other;
        }
        self.state = state;
        self.are_durable = true;
        if let Some(file) = self.damaged.take() {
            tracing::warn!(
                file,
                "repaired a copy of this member's own state from the other; check the disk, unless \
                 the last run ended in a crash"
            );
        }
        Ok(())
    }

    /// Makes the newest copy and the names of both durable. A process that was killed may have
    /// written them without a sync.
    fn sync_newest(&self) -> io::Result<()> {
        match self.disk.open(OWN_STATE_FILES[self.newest]) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            file => file?.sync()?,
        }
        self.disk.sync_directory()
    }
}

/// Whether an error means that the disk has no space. That does not keep a member from starting.
#[must_use]
pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// The content of a copy, padded to whole blocks.
fn encode(sequence: u64, state: &OwnState) -> io::Result<Vec<u8>> {
    let state = state.encode();
    let length = HEADER_BYTES + state.len();
    if length > RECORD_BYTES_MAX {
        let description = "this member's own state is too large; give it fewer addresses";
        return Err(io::Error::new(ErrorKind::InvalidInput, description));
    }
    let mut checked = Vec::new();
    checked.put_u32_le(u32::try_from(length).expect("the length is within its limit"));
    checked.put_u32_le(VERSION);
    checked.put_u64_le(sequence);
    checked.put_slice(&state);
    let mut bytes = [&MAGIC[..], &crc32c::crc32c(&checked).to_le_bytes(), &checked].concat();
    bytes.resize(length.next_multiple_of(BLOCK_BYTES), 0);
    Ok(bytes)
}

/// Reads and verifies one copy. A file that cannot be opened is an error and not damage, because
/// the cause, such as its permissions, would not be repaired.
fn read_copy<D: Disk>(disk: &D, name: &str) -> Result<Content, OwnStateError> {
    let file = match disk.open(name) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Content::Missing),
        file => file?,
    };
    let read = |length: usize| {
        let mut bytes = vec![0; length];
        (0..READS_MAX).any(|_| file.read_at(0, &mut bytes).is_ok()).then_some(bytes)
    };
    let Some(header) = read(HEADER_BYTES) else { return Ok(Content::Damaged) };
    let Some(mut fields) = header.strip_prefix(MAGIC) else { return Ok(Content::Damaged) };
    let checksum = fields.get_u32_le();
    let length = fields.get_u32_le() as usize;
    let version = fields.get_u32_le();
    let sequence = fields.get_u64_le();
    if !(HEADER_BYTES..=RECORD_BYTES_MAX).contains(&length) {
        return Ok(Content::Damaged);
    }
    let Some(bytes) = read(length) else { return Ok(Content::Damaged) };
    if !bytes.starts_with(&header) || crc32c::crc32c(&bytes[CHECKED_FROM..]) != checksum {
        return Ok(Content::Damaged);
    }
    if version != VERSION {
        return Err(OwnStateError::Version(version));
    }
    let state = OwnState::decode(&bytes[HEADER_BYTES..]);
    Ok(state.map_or(Content::Damaged, |state| Content::Intact { sequence, state }))
}

/// Durably overwrites one copy, or creates it.
fn write_copy<D: Disk>(disk: &D, name: &str, bytes: &[u8]) -> io::Result<()> {
    let (file, is_new) = match disk.open(name) {
        Err(error) if error.kind() == ErrorKind::NotFound => (disk.create(name)?, true),
        file => (file?, false),
    };
    // The file grows first, so that a full disk leaves its old content intact.
    let length = file.length()?;
    if length < bytes.len() as u64 {
        file.write_at(length, &[&bytes[length as usize..]])?;
    }
    if length > 0 {
        file.write_at(0, &[bytes])?;
    }
    file.sync()?;
    if is_new { disk.sync_directory() } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use jangada_wal::MemoryDisk;

    use super::*;

    /// `lab/sim/tests/own_state.rs` tests crashes and corruption.
    #[test]
    fn a_copy_of_an_unknown_version_is_refused_and_not_repaired() {
        for name in OWN_STATE_FILES {
            let disk = MemoryDisk::new();
            StateRecord::open(disk.clone(), LogStatus::Absent).unwrap().save().unwrap();
            let checked = b"\x1c\0\0\0\x02\0\0\0\x01\0\0\0\0\0\0\0";
            let checksum = crc32c::crc32c(checked).to_le_bytes();
            disk.open(name).unwrap().write_at(0, &[b"jmember\n", &checksum, checked]).unwrap();
            for log in [LogStatus::Absent, LogStatus::Present, LogStatus::Forced] {
                let opened = StateRecord::open(disk.clone(), log);
                assert!(matches!(opened, Err(OwnStateError::Version(2))), "{opened:?}");
            }
        }
    }
}
