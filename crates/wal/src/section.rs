//! The binary format of a section: what a batch or a segment header says about one group.
//!
//! On a host with many groups, a section often lists a single small entry. Its numbers are
//! therefore variable-length integers (LEB128), and only sections that need them have a
//! configuration and metadata.

use bytes::Bytes;
use jangada_entry::{
    ENTRY_BYTES_MAX, Entry, EntryType, HEADER_BYTES, decode_configuration, encode_configuration,
};
use jangada_raft::{Configuration, HardState, Index, LogId, NodeId, Term};

use crate::layout::{put_u32, put_u64, u32_at, u64_at};

/// The most bytes of one member's metadata. Every segment header holds it, and is written twice.
pub const METADATA_BYTES_MAX: usize = 16 << 10;

/// The size of one encoded [`Summary`].
pub(crate) const SUMMARY_BYTES: usize = 21;

/// The bits of a section's first byte that hold its kind.
const KIND: u8 = 7;
/// Flag: the member has voted in the section's term.
const VOTE: u8 = 8;
/// Flag: the section ends with the metadata, which may be empty.
const METADATA: u8 = 16;
/// Flag: see [`Section::recovering`].
const RECOVERING: u8 = 32;

/// The highest index that a section may follow, so that the indexes of its entries cannot overflow.
const AFTER_MAX: u64 = u64::MAX - (1 << 32);

/// What a section does to the log of its group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SectionKind {
    /// Adds entries after the log's last.
    Append = 0,
    /// Restates everything that is in force, drops the entries after the one that it follows, if
    /// there are any, and adds its own.
    Truncate = 1,
    /// Restates everything that is in force, drops all entries, and adds its own. The log of a new
    /// member begins with such a section.
    Reset = 2,
    /// Holds copies of entries that the log has already, and drops nothing.
    Copy = 3,
    /// A tombstone: the member has been removed from its group.
    Removed = 4,
    /// A tombstone: the whole group has been deleted.
    Deleted = 5,
}

impl SectionKind {
    const ALL: [SectionKind; 6] = [
        SectionKind::Append,
        SectionKind::Truncate,
        SectionKind::Reset,
        SectionKind::Copy,
        SectionKind::Removed,
        SectionKind::Deleted,
    ];

    /// Whether the section is a tombstone, and so has only a group and a member.
    #[must_use]
    pub fn is_tombstone(self) -> bool {
        matches!(self, SectionKind::Removed | SectionKind::Deleted)
    }

    /// Whether the section says all that must be known about its member, apart from the entries.
    pub(crate) fn restates(self) -> bool {
        matches!(self, SectionKind::Truncate | SectionKind::Reset)
    }
}

/// What a section says about an entry: enough to identify it and to verify a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Summary {
    pub(crate) term: Term,
    pub(crate) length: u32,
    pub(crate) header_crc: u32,
    pub(crate) payload_crc: u32,
    /// The entry type's number, which this version may not know.
    pub(crate) kind: u8,
}

impl Summary {
    #[inline]
    pub(crate) fn of(entry: &Entry) -> Summary {
        let bytes = &entry.bytes()[..HEADER_BYTES];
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

    fn encode(&self) -> [u8; SUMMARY_BYTES] {
        let mut bytes = [self.kind; SUMMARY_BYTES];
        put_u64(&mut bytes, 0, self.term.0);
        put_u32(&mut bytes, 8, self.length);
        put_u32(&mut bytes, 12, self.header_crc);
        put_u32(&mut bytes, 16, self.payload_crc);
        bytes
    }

    fn decode(bytes: &[u8; SUMMARY_BYTES]) -> Summary {
        Summary {
            term: Term(u64_at(bytes, 0)),
            length: u32_at(bytes, 8),
            header_crc: u32_at(bytes, 12),
            payload_crc: u32_at(bytes, 16),
            kind: bytes[20],
        }
    }
}

/// A section without its list of entries.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Section {
    pub(crate) kind: SectionKind,
    pub(crate) group: u64,
    /// This host's member of the group.
    pub(crate) member: NodeId,
    /// The term and vote in force from this section on.
    pub(crate) hard_state: HardState,
    /// Durable entries may be lost without a known log ID.
    pub(crate) recovering: bool,
    /// The entry before the section's first.
    pub(crate) after: LogId,
    /// Absent from appends and tombstones.
    pub(crate) base: Option<Box<Base>>,
    /// The metadata, if the section changes or repeats it.
    pub(crate) metadata: Option<Bytes>,
}

/// What lets a log begin with a section, once the segments before it are gone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Base {
    /// In force at the entry that the section follows.
    pub(crate) configuration: Configuration,
    /// See [`Recovered::recovered_at`](crate::Recovered::recovered_at).
    pub(crate) recovered_at: Index,
}

/// A section with its list of entries, as it is read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Listed {
    pub(crate) section: Section,
    pub(crate) entries: Vec<Summary>,
}

impl Section {
    pub(crate) fn tombstone(group: u64, member: NodeId, is_deleted: bool) -> Section {
        Section {
            kind: if is_deleted { SectionKind::Deleted } else { SectionKind::Removed },
            group,
            member,
            hard_state: HardState::default(),
            recovering: false,
            after: LogId::default(),
            base: None,
            metadata: None,
        }
    }

    /// The configuration at `after`. Appends and tombstones have none.
    pub(crate) fn configuration(&self) -> &Configuration {
        &self.base.as_ref().expect("this kind of section has a base").configuration
    }

    /// Adds the section to `out`. Returns the bytes of the listed entries.
    pub(crate) fn encode(
        &self,
        entries: impl ExactSizeIterator<Item = Summary>,
        out: &mut Vec<u8>,
    ) -> u64 {
        let flag = |is_set: bool, bit: u8| if is_set { bit } else { 0 };
        out.push(
            self.kind as u8
                | flag(self.hard_state.vote.is_some(), VOTE)
                | flag(self.metadata.is_some(), METADATA)
                | flag(self.recovering, RECOVERING),
        );
        out.extend_from_slice(&self.group.to_le_bytes());
        put_number(out, self.member.0);
        if self.kind.is_tombstone() {
            return 0;
        }
        put_number(out, self.hard_state.term.0);
        if let Some(vote) = self.hard_state.vote {
            put_number(out, vote.0);
        }
        put_number(out, self.after.index.0);
        put_number(out, self.after.term.0);
        put_number(out, entries.len() as u64);
        let mut entries_bytes = 0;
        for summary in entries {
            out.extend_from_slice(&summary.encode());
            entries_bytes += u64::from(summary.length);
        }
        if let Some(base) = &self.base {
            put_number(out, base.recovered_at.0);
            put_bytes(out, &encode_configuration(&base.configuration));
        }
        if let Some(metadata) = &self.metadata {
            put_bytes(out, metadata);
        }
        entries_bytes
    }
}

/// The most bytes that [`add_metadata`] adds to the metadata itself.
pub(crate) const METADATA_LENGTH_BYTES: usize = 3;

/// Adds metadata to the encoded section at `at`, which has none and is the last one in `out`.
pub(crate) fn add_metadata(out: &mut Vec<u8>, at: usize, metadata: &[u8]) {
    out[at] |= METADATA;
    put_bytes(out, metadata);
}

impl Listed {
    /// `after` if the section has no entries.
    pub(crate) fn last(&self) -> LogId {
        let after = self.section.after;
        let Some(summary) = self.entries.last() else { return after };
        LogId { index: Index(after.index.0 + self.entries.len() as u64), term: summary.term }
    }

    pub(crate) fn entries_bytes(&self) -> u64 {
        bytes_of(&self.entries)
    }

    /// Splits the first section off `bytes`. Returns `None` if it is malformed, or uses bits to
    /// which a newer format may have given a meaning.
    pub(crate) fn decode(bytes: &mut &[u8]) -> Option<Listed> {
        let flags = *bytes.split_off_first()?;
        let kind = *SectionKind::ALL.get(usize::from(flags & KIND))?;
        let group = u64_at(bytes.split_off(..8)?, 0);
        let member = NodeId(take_number(bytes)?);
        if kind.is_tombstone() {
            let section = Section::tombstone(group, member, kind == SectionKind::Deleted);
            return (flags & !KIND == 0).then_some(Listed { section, entries: Vec::new() });
        }
        let term = Term(take_number(bytes)?);
        let vote = if flags & VOTE != 0 { Some(NodeId(take_number(bytes)?)) } else { None };
        let after = LogId { index: Index(take_number(bytes)?), term: Term(take_number(bytes)?) };
        let list_bytes = usize::try_from(take_number(bytes)?).ok()?.checked_mul(SUMMARY_BYTES)?;
        let list = bytes.split_off(..list_bytes)?;
        let entries = list.as_chunks().0.iter().map(Summary::decode).collect();
        let mut base = None;
        if kind != SectionKind::Append {
            let recovered_at = Index(take_number(bytes)?);
            let configuration = decode_configuration(take_bytes(bytes)?).ok()?;
            base = Some(Box::new(Base { configuration, recovered_at }));
        }
        let mut metadata = None;
        if flags & METADATA != 0 {
            metadata = Some(Bytes::copy_from_slice(take_bytes(bytes)?));
        }
        let (hard_state, recovering) = (HardState { term, vote }, flags & RECOVERING != 0);
        let section =
            Section { kind, group, member, hard_state, recovering, after, base, metadata };
        let listed = Listed { section, entries };
        (flags & !(KIND | VOTE | METADATA | RECOVERING) == 0 && listed.is_sane()).then_some(listed)
    }

    /// Arithmetic on untrusted bytes must stay within bounds, even if their CRC is valid.
    fn is_sane(&self) -> bool {
        let Section { kind, after, metadata, .. } = &self.section;
        let mut term = after.term;
        for summary in &self.entries {
            let length = summary.length as usize;
            if summary.term < term || !(HEADER_BYTES..=ENTRY_BYTES_MAX).contains(&length) {
                return false;
            }
            term = summary.term;
        }
        let has_sane_metadata = match metadata {
            Some(metadata) => metadata.len() <= METADATA_BYTES_MAX,
            None => !kind.restates(),
        };
        after.index.0 <= AFTER_MAX && has_sane_metadata
    }
}

/// The bytes of the entries themselves.
pub(crate) fn bytes_of(entries: &[Summary]) -> u64 {
    entries.iter().map(|summary| u64::from(summary.length)).sum()
}

#[inline]
fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Accepts only the shortest encoding, so that a section has exactly one.
fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *bytes.split_off_first()?;
        let bits = u64::from(byte & 0x7f);
        number |= bits << shift;
        if byte < 0x80 {
            let is_shortest = shift == 0 || byte != 0;
            return (is_shortest && number >> shift == bits).then_some(number);
        }
    }
    None
}

fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take_number(bytes)?).ok()?;
    bytes.split_off(..length)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append() -> Listed {
        let section = Section {
            kind: SectionKind::Append,
            hard_state: HardState { term: Term(3), vote: Some(NodeId(2 << 32 | 1)) },
            after: LogId { index: Index(300), term: Term(2) },
            ..Section::tombstone(0x0807_0605_0403_0201, NodeId(1 << 32 | 5), false)
        };
        let entry = Summary { term: Term(3), length: 192, header_crc: 1, payload_crc: 2, kind: 1 };
        Listed { section, entries: vec![entry] }
    }

    fn encode(listed: &Listed) -> Vec<u8> {
        let mut bytes = Vec::new();
        listed.section.encode(listed.entries.iter().copied(), &mut bytes);
        bytes
    }

    #[test]
    fn a_section_with_one_entry_has_these_bytes() {
        let expected: [&[u8]; 6] = [
            &[8, 1, 2, 3, 4, 5, 6, 7, 8],
            &[0x85, 0x80, 0x80, 0x80, 0x10],
            &[3, 0x81, 0x80, 0x80, 0x80, 0x20],
            &[0xac, 2, 2, 1],
            &[3, 0, 0, 0, 0, 0, 0, 0, 192, 0, 0, 0],
            &[1, 0, 0, 0, 2, 0, 0, 0, 1],
        ];
        assert_eq!(encode(&append()), expected.concat());
    }

    #[test]
    fn bits_that_the_format_does_not_use_are_refused() {
        let bytes = encode(&append());
        assert_eq!(Listed::decode(&mut &bytes[..]), Some(append()));
        for bits in [6, 7, 64, 128] {
            let changed = [&[bytes[0] | bits], &bytes[1..]].concat();
            assert_eq!(Listed::decode(&mut &changed[..]), None, "{bits}");
        }
        for length in 0..bytes.len() {
            assert_eq!(Listed::decode(&mut &bytes[..length]), None, "{length}");
        }
    }

    #[test]
    fn a_number_has_one_encoding() {
        for number in [0, 127, 128, 1 << 63, u64::MAX] {
            let mut bytes = Vec::new();
            put_number(&mut bytes, number);
            assert_eq!(take_number(&mut &bytes[..]), Some(number));
        }
        assert_eq!(take_number(&mut &[0x81, 0][..]), None);
        assert_eq!(take_number(&mut &[&[0xff; 9][..], &[2]].concat()[..]), None);
    }
}
