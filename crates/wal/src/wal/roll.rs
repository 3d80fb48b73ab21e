//! Starts the next segment of an open log.

use std::io;

use super::{BatchPriority, Pending, Wal, write_batch};
use crate::batch::{Encoder, Part};
use crate::disk::Disk;
use crate::error::WalError;
use crate::layout::segment_name;
use crate::recover::SegmentLocation;
use crate::segment::SegmentChain;

impl<D: Disk> Wal<D> {
    /// Starts a segment with the batch of `header` and `parts`. The next sync makes both the
    /// contents and the name durable.
    pub(super) fn roll(
        &mut self,
        priority: BatchPriority,
        header: &mut Encoder,
        parts: &[Part<'_>],
    ) -> Result<(), WalError> {
        let salt = self.entropy.draw().map_err(|error| self.failed_write(error))?;
        let chain = SegmentChain::instead_of(&self.next);
        let mut segment = self.groups.segment_header(self.identity, salt, chain);
        let crc = header.seal(&segment.first(), self.next.lsn);
        self.opening_bytes = segment.opening_bytes();
        let (spare, file) =
            self.take_spare(self.opening_bytes + header.sizes().batch(), priority)?;
        segment.capacity = spare.bytes;
        let name = segment_name(chain.number);
        let written = self
            .disk
            .rename(&spare.name, &name)
            .and_then(|()| write_batch(&file, 0, &segment.opening(), header, parts, &[]));
        if let Err(error) = written {
            return Err(self.abort_roll(&name, error));
        }
        self.segments.push(SegmentLocation { number: chain.number, end: 0 });
        self.file = file;
        self.capacity = spare.bytes;
        self.next = segment.first();
        self.wrote(header, crc, parts, Pending::ContentsAndName);
        Ok(())
    }

    /// Removes a segment whose first batch could not be written. Otherwise, recovery could mistake
    /// it for the end of the log, and ignore later batches in the active segment.
    fn abort_roll(&mut self, name: &str, error: io::Error) -> WalError {
        match WalError::from(error) {
            WalError::Full => {}
            WalError::Io(error) => return self.poison(error),
            other => return other,
        }
        let removed = self.disk.remove(name).and_then(|()| self.disk.sync_directory());
        match removed {
            Ok(()) => WalError::Full,
            Err(error) => self.poison(error),
        }
    }
}
