//! The binary format of a batch header.
//!
//! A batch is written as header, entries, and a second copy of the header, the *trailer*. The
//! header lists each entry's term and checksums. If entries or one copy are corrupted, recovery
//! thus still knows which entries the batch held, and can verify replacements from peers.

use bytes::Bytes;
use jangada_entry::{ENTRY_BYTES_MAX, Entry, EntryType, HEADER_BYTES};
use jangada_raft::{HardState, Index, LogId, NodeId, Term};

use crate::layout::{Lsn, SECTOR, put_u32, put_u64, sectors, u32_at, u64_at};
use crate::segment::METADATA_BYTES_MAX;

/// The most entries in one batch. Its header lists them twice. The queue that builds up during a
/// sync stays far below this.
pub const BATCH_ENTRIES_MAX: usize = 1 << 18;

/// The most bytes of a batch on disk. Recovery holds one batch in memory.
pub const BATCH_BYTES_MAX: u64 = 256 << 20;

/// The first bytes of a batch header.
const MAGIC: u32 = u32::from_le_bytes(*b"jbat");
/// The size of a header without its metadata and its summaries.
const FIXED_BYTES: usize = 128;
/// The size of one encoded [`Summary`].
const SUMMARY_BYTES: usize = 24;
/// Flag: the member has voted in the header's term.
const VOTE: u32 = 1;
/// Flag: the batch sets the metadata, which may be empty.
const METADATA: u32 = 2;

/// The size of the largest header. A greater length means corruption.
const HEADER_BYTES_MAX: usize =
    FIXED_BYTES + METADATA_BYTES_MAX + SUMMARY_BYTES * BATCH_ENTRIES_MAX;

/// What a batch header says about an entry: enough to identify it and to verify a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Summary {
    pub(crate) term: Term,
    pub(crate) length: u32,
    pub(crate) header_crc: u32,
    pub(crate) payload_crc: u32,
    /// The entry type's number, which this version may not know.
    pub(crate) kind: u8,
}

/// The header of a batch, which is also its trailer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct BatchHeader {
    /// The segment's random number. It tells this segment's batches from old bytes in a reused
    /// file, and from imitations inside a payload.
    pub(crate) salt: u64,
    /// Where the batch is. A header found at another position is ignored.
    pub(crate) lsn: Lsn,
    /// Numbers the batches of a log without gaps.
    pub(crate) sequence: u64,
    /// The CRC of the previous batch.
    pub(crate) previous_crc: u32,
    /// The CRC-32C of this header, which [`BatchHeader::encode`] sets.
    pub(crate) crc: u32,
    /// Everything before this LSN was durable when the batch was written.
    pub(crate) durable: Lsn,
    /// The term and vote in force from this batch on.
    pub(crate) hard_state: HardState,
    /// The entry before the batch's first.
    pub(crate) after: LogId,
    /// The metadata, if the batch changes or repeats it.
    pub(crate) metadata: Option<Bytes>,
    pub(crate) entries: Vec<Summary>,
}

impl Summary {
    pub(crate) fn of(entry: &Entry) -> Summary {
        let bytes = entry.bytes();
        Summary {
            term: entry.log_id().term,
            length: u32_at(bytes, 0),
            header_crc: u32_at(bytes, 4),
            payload_crc: u32_at(bytes, 8),
            kind: bytes[12],
        }
    }

    pub(crate) fn is_configuration(&self) -> bool {
        self.kind == EntryType::Configuration as u8
    }
}

impl BatchHeader {
    pub(crate) fn header_bytes(&self) -> u64 {
        let metadata = self.metadata.as_ref().map_or(0, Bytes::len);
        (FIXED_BYTES + metadata + SUMMARY_BYTES * self.entries.len()) as u64
    }

    /// The offset of the first entry from the start of the batch.
    pub(crate) fn entries_at(&self) -> u64 {
        self.header_bytes()
    }

    pub(crate) fn entries_bytes(&self) -> u64 {
        self.entries.iter().map(|summary| u64::from(summary.length)).sum()
    }

    /// The trailer starts at a sector boundary of the batch, so that no sector contains both header
    /// and trailer.
    pub(crate) fn trailer_at(&self) -> u64 {
        sectors(self.header_bytes() + self.entries_bytes())
    }

    /// Includes header, trailer and padding.
    pub(crate) fn batch_bytes(&self) -> u64 {
        self.trailer_at() + sectors(self.header_bytes())
    }

    /// Repeats unchanged metadata if it fits into the padding. Recovery can then continue with this
    /// batch if earlier ones are illegible.
    pub(crate) fn restate(&mut self, metadata: &Bytes) {
        let (header, entries) = (self.header_bytes(), self.entries_bytes());
        let fits = |bytes: u64| bytes + metadata.len() as u64 <= sectors(bytes);
        if self.metadata.is_none() && fits(header) && fits(header + entries) {
            self.metadata = Some(metadata.clone());
        }
    }

    /// `after` if the batch has no entries.
    pub(crate) fn last(&self) -> LogId {
        let Some(summary) = self.entries.last() else { return self.after };
        LogId { index: Index(self.after.index.0 + self.entries.len() as u64), term: summary.term }
    }

    /// Also sets `crc`.
    pub(crate) fn encode(&mut self) -> Vec<u8> {
        let length = usize::try_from(self.header_bytes()).expect("headers are bounded");
        let mut bytes = Vec::with_capacity(length);
        bytes.resize(FIXED_BYTES, 0);
        put_u32(&mut bytes, 0, MAGIC);
        put_u64(&mut bytes, 8, self.salt);
        put_u64(&mut bytes, 16, self.lsn.segment);
        put_u64(&mut bytes, 24, self.lsn.offset);
        put_u64(&mut bytes, 32, self.sequence);
        put_u32(&mut bytes, 40, self.previous_crc);
        put_u32(&mut bytes, 44, self.flags());
        put_u64(&mut bytes, 48, self.batch_bytes());
        put_u32(&mut bytes, 56, u32::try_from(length).expect("headers are bounded"));
        put_u32(&mut bytes, 60, u32::try_from(self.entries.len()).expect("entries are bounded"));
        put_u64(&mut bytes, 64, self.durable.segment);
        put_u64(&mut bytes, 72, self.durable.offset);
        put_u64(&mut bytes, 80, self.hard_state.term.0);
        put_u64(&mut bytes, 88, self.hard_state.vote.unwrap_or_default().0);
        put_u64(&mut bytes, 96, self.after.index.0);
        put_u64(&mut bytes, 104, self.after.term.0);
        let metadata = self.metadata.as_deref().unwrap_or_default();
        put_u32(&mut bytes, 112, u32::try_from(metadata.len()).expect("metadata is bounded"));
        bytes.extend_from_slice(metadata);
        for summary in &self.entries {
            bytes.extend_from_slice(&summary.term.0.to_le_bytes());
            bytes.extend_from_slice(&summary.length.to_le_bytes());
            bytes.extend_from_slice(&summary.header_crc.to_le_bytes());
            bytes.extend_from_slice(&summary.payload_crc.to_le_bytes());
            bytes.extend_from_slice(&[summary.kind, 0, 0, 0]);
        }
        self.crc = header_crc(&bytes);
        put_u32(&mut bytes, 4, self.crc);
        bytes
    }

    fn flags(&self) -> u32 {
        let vote = if self.hard_state.vote.is_some() { VOTE } else { 0 };
        vote | if self.metadata.is_some() { METADATA } else { 0 }
    }

    /// The size of the header that starts with `sector`; `None` if none does.
    pub(crate) fn peek(sector: &[u8]) -> Option<usize> {
        if u32_at(sector, 0) != MAGIC {
            return None;
        }
        let length = u32_at(sector, 56) as usize;
        (FIXED_BYTES..=HEADER_BYTES_MAX).contains(&length).then_some(length)
    }

    /// The salt of the header that starts with `sector`, if one does.
    pub(crate) fn salt(sector: &[u8]) -> u64 {
        u64_at(sector, 8)
    }

    /// Decodes a header of the size that [`BatchHeader::peek`] returned; `None` if it is corrupt.
    pub(crate) fn decode(bytes: &[u8]) -> Option<BatchHeader> {
        if bytes.len() < FIXED_BYTES || u32_at(bytes, 4) != header_crc(bytes) {
            return None;
        }
        let flags = u32_at(bytes, 44);
        let count = u32_at(bytes, 60) as usize;
        let metadata_bytes = u32_at(bytes, 112) as usize;
        let expected = FIXED_BYTES
            .saturating_add(metadata_bytes)
            .saturating_add(count.saturating_mul(SUMMARY_BYTES));
        if bytes.len() != expected
            || metadata_bytes > METADATA_BYTES_MAX
            || count > BATCH_ENTRIES_MAX
        {
            return None;
        }
        if !is_canonical(bytes, metadata_bytes) {
            return None;
        }
        let (metadata, list) = bytes[FIXED_BYTES..].split_at(metadata_bytes);
        let header = BatchHeader {
            salt: u64_at(bytes, 8),
            lsn: Lsn { segment: u64_at(bytes, 16), offset: u64_at(bytes, 24) },
            sequence: u64_at(bytes, 32),
            previous_crc: u32_at(bytes, 40),
            crc: u32_at(bytes, 4),
            durable: Lsn { segment: u64_at(bytes, 64), offset: u64_at(bytes, 72) },
            hard_state: HardState {
                term: Term(u64_at(bytes, 80)),
                vote: (flags & VOTE != 0).then(|| NodeId(u64_at(bytes, 88))),
            },
            after: LogId { index: Index(u64_at(bytes, 96)), term: Term(u64_at(bytes, 104)) },
            metadata: (flags & METADATA != 0).then(|| Bytes::copy_from_slice(metadata)),
            entries: list.chunks_exact(SUMMARY_BYTES).map(summary).collect(),
        };
        header.is_sane(u64_at(bytes, 48)).then_some(header)
    }

    /// Arithmetic on untrusted bytes must stay within bounds, even if their CRC is valid.
    fn is_sane(&self, batch_bytes: u64) -> bool {
        let index_max = u64::MAX - BATCH_ENTRIES_MAX as u64 - 1;
        let length_max = u32::try_from(ENTRY_BYTES_MAX).expect("entries are below 4 GiB");
        let lengths = HEADER_BYTES as u32..=length_max;
        let mut term = self.after.term;
        for summary in &self.entries {
            if summary.term < term || !lengths.contains(&summary.length) {
                return false;
            }
            term = summary.term;
        }
        self.after.index.0 <= index_max
            && self.lsn.offset <= u64::MAX - BATCH_BYTES_MAX
            && self.lsn.offset.is_multiple_of(SECTOR as u64)
            && self.batch_bytes() == batch_bytes
            && batch_bytes <= BATCH_BYTES_MAX
    }
}

/// Whether all unused bits are zero. Otherwise a newer format may have given them a meaning.
fn is_canonical(bytes: &[u8], metadata_bytes: usize) -> bool {
    let flags = u32_at(bytes, 44);
    let vote = flags & VOTE != 0 || u64_at(bytes, 88) == 0;
    let metadata = flags & METADATA != 0 || metadata_bytes == 0;
    let list = &bytes[FIXED_BYTES + metadata_bytes..];
    flags & !(VOTE | METADATA) == 0
        && vote
        && metadata
        && bytes[116..FIXED_BYTES].iter().all(|byte| *byte == 0)
        && list.chunks_exact(SUMMARY_BYTES).all(|summary| summary[21..] == [0; 3])
}

fn summary(bytes: &[u8]) -> Summary {
    Summary {
        term: Term(u64_at(bytes, 0)),
        length: u32_at(bytes, 8),
        header_crc: u32_at(bytes, 12),
        payload_crc: u32_at(bytes, 16),
        kind: bytes[20],
    }
}

/// CRC-32C of a header, except for the checksum field.
fn header_crc(header: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&header[0..4]), &header[8..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bits_that_the_format_does_not_use_are_refused() {
        let lsn = Lsn { segment: 2, offset: 1024 };
        let entry = Summary { term: Term(3), length: 64, header_crc: 1, payload_crc: 2, kind: 1 };
        let mut header = BatchHeader {
            salt: 1,
            lsn,
            sequence: 4,
            previous_crc: 5,
            crc: 0,
            durable: lsn,
            hard_state: HardState { term: Term(3), vote: None },
            after: LogId::default(),
            metadata: None,
            entries: vec![entry],
        };
        let bytes = header.encode();
        assert_eq!(BatchHeader::decode(&bytes), Some(header));
        for at in [44, 47, 88, 116, 127, FIXED_BYTES + 21, FIXED_BYTES + 23] {
            let mut changed = bytes.clone();
            changed[at] ^= 4;
            let crc = header_crc(&changed);
            put_u32(&mut changed, 4, crc);
            assert_eq!(BatchHeader::decode(&changed), None, "byte {at}");
        }
    }
}
