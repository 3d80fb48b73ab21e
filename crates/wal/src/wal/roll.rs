//! Starts segments: at opening, and when a batch does not fit or drops entries.

use std::collections::BTreeMap;
use std::io;

use jangada_entry::Entry;
use jangada_raft::LogId;

use super::spares::{is_spare, prepare_inline};
use super::{Batch, BatchPriority, Pending, Wal, configurations_of, write_batch};
use crate::batch::{BatchHeader, Summary};
use crate::disk::{Disk, File};
use crate::error::{OpenError, WalError};
use crate::layout::{Lsn, SECTOR, sectors, segment_name, spare_name};
use crate::options::{Entropy, Identity, Options};
use crate::recover::SegmentLocation;
use crate::segment::SegmentHeader;
use crate::state::LogState;

/// The fields of a segment header that link it to its predecessor.
pub(super) struct SegmentChain {
    pub(super) number: u64,
    pub(super) start: LogId,
    pub(super) previous_end: u64,
    pub(super) sequence: u64,
    pub(super) previous_crc: u32,
}

/// The parts of a [`Wal`] that do not depend on the contents of the log.
pub(super) struct WalParts<D> {
    pub(super) disk: D,
    pub(super) options: Options,
    pub(super) entropy: Entropy,
    pub(super) identity: Identity,
    pub(super) spare_number: u64,
}

impl<D: Disk> Wal<D> {
    /// Starts a segment at opening. It gets its name only when it is complete and durable, so a
    /// crash leaves either the whole segment or none.
    pub(super) fn begin(
        parts: WalParts<D>,
        state: LogState,
        segments: Vec<SegmentLocation>,
        leftovers: Vec<String>,
        beginning: &SegmentChain,
        entries: &[Entry],
    ) -> Result<Wal<D>, OpenError> {
        let WalParts { disk, options, mut entropy, identity, spare_number } = parts;
        let salt = entropy.draw()?;
        let segment_bytes = sectors(options.segment_bytes_min.max(SECTOR as u64));
        let mut header = segment_header(&state, identity, salt, beginning);
        let mut batch = first_batch(&header, entries);
        let needed = header.opening_bytes() + batch.batch_bytes();
        let (mut recycled, leftovers): (Vec<_>, Vec<_>) =
            leftovers.into_iter().partition(|name| is_spare(name));
        let spare_number = spare_number + 1;
        // The contents of a released segment must survive until its new name is durable.
        disk.sync_directory()?;
        let bytes = segment_bytes.max(needed);
        let (spare, file) = prepare_inline(&disk, spare_name(spare_number), &mut recycled, bytes)?;
        header.capacity = spare.bytes;
        write_batch(&file, 0, &header.opening(), &mut batch, entries, &[])?;
        file.sync()?;
        let name = segment_name(beginning.number);
        disk.rename(&spare.name, &name)?;
        disk.sync_directory()?;
        let end = needed;
        let mut wal = Wal {
            disk,
            segment_bytes,
            options,
            entropy,
            identity,
            state,
            segments,
            file,
            salt,
            capacity: spare.bytes,
            sequence: batch.sequence + 1,
            crc: batch.crc,
            pending: Pending::Nothing,
            poisoned: false,
            spares: Vec::new(),
            recycled,
            preparing: false,
            batches_until_retry: 0,
            spare_number,
            recorded: 0,
            out_of_space: false,
            write_starved: false,
            repaired: BTreeMap::new(),
        };
        wal.segments.push(SegmentLocation {
            number: beginning.number,
            start: beginning.start,
            end,
        });
        wal.state.append(&batch, batch.lsn.offset, configurations_of(entries));
        for leftover in leftovers.into_iter().filter(|leftover| *leftover != name) {
            wal.release(leftover)?;
        }
        wal.disk.sync_directory()?;
        Ok(wal)
    }

    /// Starts a segment with `batch`, which does not fit into the active one or drops entries. The
    /// next sync makes both the contents and the name durable.
    pub(super) fn roll(
        &mut self,
        batch: &Batch<'_>,
        priority: BatchPriority,
    ) -> Result<(), WalError> {
        let full = batch.after == self.state.last;
        let salt = self.entropy.draw().map_err(|error| self.failed_write(error))?;
        let beginning = SegmentChain {
            number: self.active().number + 1,
            start: self.state.log_id_at(batch.after),
            previous_end: self.active().end,
            sequence: self.sequence,
            previous_crc: self.crc,
        };
        let mut segment = segment_header(&self.state, self.identity, salt, &beginning);
        segment.hard_state = batch.hard_state;
        segment.metadata = batch.metadata.clone().unwrap_or_else(|| self.state.metadata.clone());
        let mut header = self.batch_header(batch);
        header.salt = salt;
        header.metadata = None;
        header.lsn = Lsn { segment: beginning.number, offset: segment.opening_bytes() };
        let needed = segment.opening_bytes() + header.batch_bytes();
        let (spare, file) = self.take_spare(needed, priority)?;
        segment.capacity = spare.bytes;
        let name = segment_name(beginning.number);
        let written = self.disk.rename(&spare.name, &name).and_then(|()| {
            write_batch(&file, 0, &segment.opening(), &mut header, batch.entries, &[])
        });
        if let Err(error) = written {
            return Err(self.abort_roll(&name, error));
        }
        if full {
            let doubled = self.segment_bytes.saturating_mul(2);
            self.segment_bytes = doubled.min(sectors(self.options.segment_bytes_max));
        }
        self.state.truncate(batch.after);
        self.state.metadata = segment.metadata;
        self.segments.push(SegmentLocation {
            number: beginning.number,
            start: beginning.start,
            end: 0,
        });
        self.file = file;
        self.salt = salt;
        self.capacity = spare.bytes;
        self.wrote(&header, batch.entries, Pending::ContentsAndName);
        Ok(())
    }

    /// Removes a segment whose first batch could not be written. Otherwise, recovery could mistake
    /// it for the end of the log, and ignore later batches in the active segment.
    pub(super) fn abort_roll(&mut self, name: &str, error: io::Error) -> WalError {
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

/// The header of the batch that [`Wal::begin`] writes together with the segment header.
fn first_batch(segment: &SegmentHeader, entries: &[Entry]) -> BatchHeader {
    BatchHeader {
        salt: segment.salt,
        lsn: Lsn { segment: segment.number, offset: segment.opening_bytes() },
        sequence: segment.sequence,
        previous_crc: segment.previous_crc,
        crc: 0,
        durable: Lsn { segment: segment.number, offset: 0 },
        hard_state: segment.hard_state,
        after: segment.start,
        metadata: None,
        entries: entries.iter().map(Summary::of).collect(),
    }
}

/// The header of a new segment. The caller sets `capacity` once it has a file.
pub(super) fn segment_header(
    state: &LogState,
    identity: Identity,
    salt: u64,
    beginning: &SegmentChain,
) -> SegmentHeader {
    SegmentHeader {
        salt,
        number: beginning.number,
        identity,
        hard_state: state.hard_state,
        start: beginning.start,
        previous_end: beginning.previous_end,
        sequence: beginning.sequence,
        previous_crc: beginning.previous_crc,
        capacity: 0,
        configuration: state.configuration_at(beginning.start.index).clone(),
        metadata: state.metadata.clone(),
        recovering: state.recovering,
    }
}
