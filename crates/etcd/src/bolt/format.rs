//! Constants of the file format, page headers and meta pages.

/// The page size of the files that this crate writes. etcd uses the system's page size, which is
/// nearly always the same, and each file states its own.
pub const PAGE_BYTES: usize = 4096;

/// The length of a page's header: ID (u64), flags (u16), count (u16), overflow (u32).
pub(super) const PAGE_HEADER_BYTES: usize = 16;

/// The length of an element. In a leaf: flags, position, key length, value length (u32 each). In a
/// branch: position, key length (u32 each), page ID (u64). Positions are relative to the element's
/// first byte.
pub(super) const ELEMENT_BYTES: usize = 16;

/// The length of the header in a bucket's value: its root page (u64; 0 if its only page follows
/// inline) and a sequence (u64).
pub(super) const BUCKET_BYTES: usize = 16;

// The kinds of page, as flags in the page header.
pub(super) const BRANCH: u16 = 0x01;
pub(super) const LEAF: u16 = 0x02;
pub(super) const META: u16 = 0x04;
pub(super) const FREELIST: u16 = 0x10;

/// The flag of a leaf element whose value is a bucket.
pub(super) const IS_BUCKET: u32 = 0x01;

pub(super) const MAGIC: u32 = 0xED0C_DAED;
pub(super) const VERSION: u32 = 2;

/// The length of a meta page's content, after its header.
pub(super) const META_BYTES: usize = 64;

/// The offset of the checksum, which covers the content before it.
const META_SUM_AT: usize = 56;

/// A meta page. A file begins with two, and the valid one with the higher transaction counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Meta {
    pub(super) page_bytes: u32,
    /// The root page of the tree of buckets.
    pub(super) root: u64,
    pub(super) freelist: u64,
    /// The number of pages, including free ones.
    pub(super) pages: u64,
    pub(super) transaction: u64,
}

impl Meta {
    pub(super) fn encode(&self) -> [u8; META_BYTES] {
        let mut bytes = [0; META_BYTES];
        bytes[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        bytes[4..8].copy_from_slice(&VERSION.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.page_bytes.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.root.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.freelist.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.pages.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.transaction.to_le_bytes());
        let sum = fnv1a(&bytes[..META_SUM_AT]);
        bytes[META_SUM_AT..].copy_from_slice(&sum.to_le_bytes());
        bytes
    }

    /// `None` if the checksum is wrong or the version unknown.
    pub(super) fn decode(bytes: &[u8; META_BYTES]) -> Option<Meta> {
        let sound = u32_at(bytes, 0) == MAGIC
            && u32_at(bytes, 4) == VERSION
            && u64_at(bytes, META_SUM_AT) == fnv1a(&bytes[..META_SUM_AT]);
        sound.then(|| Meta {
            page_bytes: u32_at(bytes, 8),
            root: u64_at(bytes, 16),
            freelist: u64_at(bytes, 32),
            pages: u64_at(bytes, 40),
            transaction: u64_at(bytes, 48),
        })
    }
}

pub(super) fn page_header(id: u64, flags: u16, count: u16, overflow: u32) -> [u8; 16] {
    let mut bytes = [0; PAGE_HEADER_BYTES];
    bytes[0..8].copy_from_slice(&id.to_le_bytes());
    bytes[8..10].copy_from_slice(&flags.to_le_bytes());
    bytes[10..12].copy_from_slice(&count.to_le_bytes());
    bytes[12..16].copy_from_slice(&overflow.to_le_bytes());
    bytes
}

/// FNV-1a in 64 bits, the checksum of meta pages.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

pub(super) fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(bytes[at..at + 2].try_into().expect("two bytes"))
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fnv1a_of_known_texts() {
        assert_eq!(fnv1a(b""), 0xcbf2_9ce4_8422_2325);
        assert_eq!(fnv1a(b"a"), 0xaf63_dc4c_8601_ec8c);
        assert_eq!(fnv1a(b"foobar"), 0x8594_4171_f739_67e8);
    }

    #[test]
    fn a_meta_page_round_trips_and_any_changed_byte_is_detected() {
        let meta = Meta { page_bytes: 4096, root: 5, freelist: 2, pages: 9, transaction: 7 };
        let bytes = meta.encode();
        assert_eq!(Meta::decode(&bytes), Some(meta));
        for at in 0..META_BYTES {
            let mut corrupted = bytes;
            corrupted[at] ^= 1;
            assert_eq!(Meta::decode(&corrupted), None, "byte {at}");
        }
    }
}
