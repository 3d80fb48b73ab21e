//! Counts the starts on a data directory, so that peers recognise a copy of it
//! (`docs/adr/005-cloned-and-rolled-back-members.md`).
//!
//! The count is durable in the member's [record](StateRecord) before any peer receives it. A new
//! record begins at the Unix time in seconds, because it may be an image from before the first
//! start, and peers may have met the member since. A running member raises its count in the log
//! instead ([`MemberMetadata::boots_min`](crate::driver::MemberMetadata::boots_min)).

use std::io;

use jangada_raft::NodeId;
use jangada_wal::Disk;

use super::record::{OwnStateError, StateRecord, is_disk_full};

/// The starts on a data directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Boots {
    /// Counts the starts, this one included; 0 before the first.
    pub count: u32,
    /// A random number that names the process that counted last.
    pub boot_id: u64,
    /// The member that recognised this directory as a clone, which ends its use.
    pub copy_seen_by: Option<NodeId>,
}

impl Boots {
    /// Durably counts this start, with a count above `boots_min`. `boot_id` is random. Returns
    /// `None` if the disk is full, which does not prevent the start.
    ///
    /// # Errors
    /// If the disk fails.
    pub fn count<D: Disk>(
        record: &StateRecord<D>,
        boot_id: u64,
        time_s: u32,
        boots_min: u32,
    ) -> io::Result<Option<Boots>> {
        let before = match record.state().boots.count {
            0 => time_s,
            count => count,
        };
        let count = before.max(boots_min).saturating_add(1);
        let boots = Boots { count, boot_id, copy_seen_by: None };
        match record.update(|state| state.boots = boots) {
            Ok(()) => Ok(Some(boots)),
            Err(error) if is_disk_full(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Durably adds `starts` that an older copy of the record does not count. Only for a member
    /// that has kept its log from these starts: peers then do not take it for an older image.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn add_starts<D: Disk>(record: &StateRecord<D>, starts: u64) -> io::Result<()> {
        if record.state().boots.count == 0 {
            return Ok(());
        }
        let starts = u32::try_from(starts).unwrap_or(u32::MAX);
        record.update(|state| state.boots.count = state.boots.count.saturating_add(starts))
    }

    /// Records that `reporter` recognised a copy, unless another process has taken the directory
    /// over.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn mark_copy<D: Disk + Clone>(
        self,
        record: &StateRecord<D>,
        reporter: NodeId,
    ) -> Result<(), OwnStateError> {
        if record.read_back()?.boots != self {
            return Ok(());
        }
        Ok(record.update(|state| state.boots.copy_seen_by = Some(reporter))?)
    }
}

#[cfg(test)]
mod tests {
    use jangada_wal::MemoryDisk;

    use super::*;
    use crate::identity::record::LogStatus;

    fn open(disk: &MemoryDisk) -> StateRecord<MemoryDisk> {
        StateRecord::open(disk.clone(), LogStatus::Absent).unwrap()
    }

    fn count(record: &StateRecord<MemoryDisk>, boot_id: u64) -> Boots {
        Boots::count(record, boot_id, 1000, 0).unwrap().unwrap()
    }

    #[test]
    fn each_start_increments_the_boot_count() {
        let disk = MemoryDisk::new();
        assert_eq!([1, 2, 3].map(|boot_id| count(&open(&disk), boot_id).count), [1001, 1002, 1003]);
        let raised = Boots::count(&open(&disk), 4, 1000, 2000).unwrap();
        assert_eq!(raised.map(|boots| boots.count), Some(2001));
    }

    #[test]
    fn the_clone_mark_persists_until_a_forced_start() {
        let disk = MemoryDisk::new();
        let record = open(&disk);
        let boots = count(&record, 1);
        boots.mark_copy(&record, NodeId(5)).unwrap();
        assert_eq!(open(&disk).state().boots, Boots { copy_seen_by: Some(NodeId(5)), ..boots });
        let next = count(&open(&disk), 2);
        assert_eq!((next.count, next.copy_seen_by), (1002, None));
    }

    #[test]
    fn a_clone_does_not_mark_a_directory_that_another_process_has_taken_over() {
        let disk = MemoryDisk::new();
        let record = open(&disk);
        let boots = count(&record, 1);
        let next = count(&open(&disk), 2);
        boots.mark_copy(&record, NodeId(5)).unwrap();
        assert_eq!(open(&disk).state().boots, next);
    }
}
