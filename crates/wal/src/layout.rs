//! Definitions that all formats of the log share: sectors, LSNs, little-endian fields, file names.

/// The unit that a disk writes atomically. Batches start at a sector boundary, so a power failure
/// during a write cannot corrupt durable bytes.
pub(crate) const SECTOR: usize = 512;

/// The end of the last batch in a segment, at most. The index in memory has offsets of 32 bits.
pub(crate) const OFFSET_MAX: u64 = (1 << 32) - SECTOR as u64;

/// Log sequence number: a byte position in the log, as segment number and offset in its file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Lsn {
    /// The segment's number.
    pub segment: u64,
    /// The offset in the segment's file, in bytes.
    pub offset: u64,
}

impl Lsn {
    /// The position so many bytes later in the same segment.
    pub(crate) fn plus(self, bytes: u64) -> Lsn {
        Lsn { segment: self.segment, offset: self.offset + bytes }
    }
}

impl std::fmt::Display for Lsn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "byte {} of {}", self.offset, segment_name(self.segment))
    }
}

pub(crate) fn sectors(bytes: u64) -> u64 {
    bytes.div_ceil(SECTOR as u64) * SECTOR as u64
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

pub(crate) fn put_u64(bytes: &mut [u8], at: usize, value: u64) {
    bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
}

pub(crate) fn put_u32(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

/// Starts the name of a segment of the log.
const SEGMENT_PREFIX: &str = "segment-";
/// Starts the name of a prepared or released file, which holds nothing that counts.
const SPARE_PREFIX: &str = "spare-";
/// Starts the name of the marker that records the newest segment (`newest.rs`).
const NEWEST_PREFIX: &str = "newest-";

pub(crate) fn newest_name(number: u64) -> String {
    format!("{NEWEST_PREFIX}{number:016x}")
}

pub(crate) fn newest_number(name: &str) -> Option<u64> {
    number_after(NEWEST_PREFIX, name)
}

pub(crate) fn segment_name(number: u64) -> String {
    format!("{SEGMENT_PREFIX}{number:016x}")
}

pub(crate) fn spare_name(number: u64) -> String {
    format!("{SPARE_PREFIX}{number:016x}")
}

pub(crate) fn segment_number(name: &str) -> Option<u64> {
    number_after(SEGMENT_PREFIX, name)
}

pub(crate) fn spare_number(name: &str) -> Option<u64> {
    number_after(SPARE_PREFIX, name)
}

fn number_after(prefix: &str, name: &str) -> Option<u64> {
    let digits = name.strip_prefix(prefix)?;
    let lower = digits.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    if digits.len() != 16 || !lower {
        return None;
    }
    u64::from_str_radix(digits, 16).ok()
}
