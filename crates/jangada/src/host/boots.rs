//! Counts the starts on a data directory, so that peers recognise a copy of it.
//!
//! | bytes | content |
//! |---|---|
//! | 0..8 | magic: `jboots` and two line feeds |
//! | 8..12 | the number of starts |
//! | 12..20 | a random number, drawn at the last start |
//! | 20..28 | the member that recognised this directory as a clone, 0 if none did |
//! | 28..32 | CRC-32C of the bytes before |
//!
//! The file is written in place and synced before any peer receives the count. If it is missing or
//! torn, the count restarts at the Unix time in seconds. Peers would take a lower count for an
//! older image. A running member raises its count in the log instead
//! ([`MemberMetadata::boots_min`](crate::MemberMetadata::boots_min)).

use std::io::{self, ErrorKind};

use jangada_raft::NodeId;
use jangada_wal::{Disk, File};

const NAME: &str = "boots";
const MAGIC: &[u8; 8] = b"jboots\n\n";
const BYTES: usize = 32;

/// How often a read is tried before the sector counts as unreadable. One failure may be transient,
/// and must not remove the mark of a copy.
const READS_MAX: usize = 3;

/// The contents of the file `boots`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Boots {
    /// Counts the starts, this one included.
    pub count: u32,
    /// A random number that names the process that counted last.
    boot_id: u64,
    /// The member that recognised this directory as a clone, which ends its use.
    pub copy_seen_by: Option<NodeId>,
}

impl Boots {
    /// Reads the file; `None` if it is missing, torn or unreadable.
    ///
    /// # Errors
    /// If the file exists and cannot be opened.
    pub fn load<D: Disk>(disk: &D) -> io::Result<Option<Boots>> {
        let mut bytes = [0; BYTES];
        let file = match disk.open(NAME) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        if (0..READS_MAX).all(|_| file.read_at(0, &mut bytes).is_err()) {
            return Ok(None);
        }
        let (body, crc) = bytes.split_at(BYTES - 4);
        if !body.starts_with(MAGIC) || crc != crc32c::crc32c(body).to_le_bytes() {
            return Ok(None);
        }
        let long = |at: usize| u64::from_le_bytes(body[at..at + 8].try_into().expect("8 bytes"));
        Ok(Some(Boots {
            count: u32::from_le_bytes(body[8..12].try_into().expect("4 bytes")),
            boot_id: long(12),
            copy_seen_by: Some(NodeId(long(20))).filter(|witness| *witness != NodeId(0)),
        }))
    }

    /// Durably counts this start, with a count above `boots_min`. `boot_id` is random. Returns
    /// `None` if the disk is full, which does not prevent the start.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn count<D: Disk>(
        disk: &D,
        boot_id: u64,
        time_s: u32,
        boots_min: u32,
    ) -> io::Result<Option<Boots>> {
        let before = Boots::load(disk)?.map(|boots| boots.count);
        if before.is_none() && disk.open(NAME).is_ok() {
            // A write to a part of an unreadable sector would have to read the rest.
            disk.remove(NAME)?;
        }
        let before = before.unwrap_or(time_s).max(boots_min);
        let boots = Boots { count: before.saturating_add(1), boot_id, copy_seen_by: None };
        match boots.save(disk) {
            Ok(()) => Ok(Some(boots)),
            Err(error)
                if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) =>
            {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Durably adds `starts` that an older version of the file does not count. Only for a member
    /// that has kept its log from these starts: peers then do not take it for an older image.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn add_starts<D: Disk>(disk: &D, starts: u64) -> io::Result<()> {
        let Some(boots) = Boots::load(disk)? else { return Ok(()) };
        let count = boots.count.saturating_add(u32::try_from(starts).unwrap_or(u32::MAX));
        Boots { count, ..boots }.save(disk)
    }

    /// Records that `witness` recognised a copy, unless another process has taken the directory
    /// over.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn mark_copy<D: Disk>(self, disk: &D, witness: NodeId) -> io::Result<()> {
        if Boots::load(disk)? != Some(self) {
            return Ok(());
        }
        Boots { copy_seen_by: Some(witness), ..self }.save(disk)
    }

    fn save<D: Disk>(self, disk: &D) -> io::Result<()> {
        let mut bytes = Vec::with_capacity(BYTES);
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&self.count.to_le_bytes());
        bytes.extend_from_slice(&self.boot_id.to_le_bytes());
        bytes.extend_from_slice(&self.copy_seen_by.map_or(0, |witness| witness.0).to_le_bytes());
        bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
        let (file, is_new) = match disk.open(NAME) {
            Err(error) if error.kind() == ErrorKind::NotFound => (disk.create(NAME)?, true),
            file => (file?, false),
        };
        file.write_at(0, &[&bytes])?;
        file.sync()?;
        if is_new { disk.sync_directory() } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use jangada_wal::MemoryDisk;

    use super::*;

    fn count(disk: &MemoryDisk, boot_id: u64, time_s: u32) -> Boots {
        Boots::count(disk, boot_id, time_s, 0).expect("a sound disk").expect("there is space")
    }

    #[test]
    fn each_start_increments_the_boot_count() {
        let disk = MemoryDisk::new();
        let counts = (1..4).map(|boot_id| count(&disk, boot_id, 1000));
        assert_eq!(counts.map(|boots| boots.count).collect::<Vec<_>>(), [1001, 1002, 1003]);
        let raised = Boots::count(&disk, 4, 1000, 2000).expect("a sound disk");
        assert_eq!(raised.map(|boots| boots.count), Some(2001));
    }

    #[test]
    fn a_torn_file_begins_a_higher_count() {
        let disk = MemoryDisk::new();
        let first = count(&disk, 1, 1000);
        let file = disk.open(NAME).expect("it was written");
        file.write_at(9, &[&[77]]).expect("a sound disk");
        assert_eq!(Boots::load(&disk).expect("a sound disk"), None);
        let second = count(&disk, 2, 1060);
        assert!(first.count < second.count);
    }

    #[test]
    fn the_clone_mark_persists_until_a_forced_start() {
        let disk = MemoryDisk::new();
        let boots = count(&disk, 1, 1000);
        boots.mark_copy(&disk, NodeId(5)).expect("a sound disk");
        let loaded = Boots::load(&disk).expect("a sound disk").expect("it was written");
        assert_eq!(loaded, Boots { copy_seen_by: Some(NodeId(5)), ..boots });
        let next = count(&disk, 2, 1000);
        assert_eq!((next.count, next.copy_seen_by), (1002, None));
        boots.mark_copy(&disk, NodeId(5)).expect("a sound disk");
        assert_eq!(Boots::load(&disk).expect("a sound disk"), Some(next), "another has taken over");
    }
}
