//! Verifies each page of redb's file when it is first read.
//!
//! The file is a Merkle tree: the header holds the roots' checksums, and a page those of its
//! children. So a parent also reveals an intact but older page, which a lost or misdirected write
//! leaves. redb itself only checks all pages at once. Its `docs/design.md` specifies the layout.
//!
//! Invariants:
//! 1. redb reads a page only after its parent, or after it has written the page.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use twox_hash::XxHash3_128;

/// The version of redb's file format that this module understands.
const FILE_FORMAT: u8 = 3;

// The file's header. Names that end in `_AT` are byte offsets.
const HEADER_BYTES: usize = 320;
const FLAGS_AT: usize = 9;
const PRIMARY_SLOT: u8 = 1;
const TWO_PHASE_COMMIT: u8 = 4;
/// The offsets of the three fields of a [`Geometry`].
const GEOMETRY_AT: [usize; 3] = [12, 16, 20];
/// The offsets of the two commit slots. A flag says which one is current.
const SLOTS_AT: [usize; 2] = [64, 192];

/// The roots in a slot, for the user's and the system's tables: the offset of a flag that says
/// whether the root exists, and that of the root.
const SLOT_ROOTS_AT: [(usize, usize); 2] = [(1, 8), (2, 40)];

/// The offset of the root in a table's definition. It and the two widths each follow a flag that
/// says whether the field is present.
const TABLE_ROOT_AT: usize = 10;
const KEY_WIDTH_AT: usize = 43;
const VALUE_WIDTH_AT: usize = 48;

// A page of a B-tree. Its first byte is its type.
const LEAF: u8 = 1;
const LEAF_HEAD_BYTES: usize = 4;
const BRANCH_HEAD_BYTES: usize = 8;
const COUNT_AT: usize = 2;

const OFFSET_BYTES: usize = 4;
const PAGE_NUMBER_BYTES: usize = 8;
const CHECKSUM_BYTES: usize = 16;

/// A page number has an index and a region of this many bits each, and the page's order on top.
const INDEX_BITS: u32 = 20;
const ORDER_SHIFT: u32 = 59;

/// The checksums that the pages not read so far must have.
#[derive(Default)]
pub(super) struct MerkleTree {
    has_read_header: bool,
    geometry: Option<Geometry>,
    /// The unread children of verified pages, by offset.
    expected: BTreeMap<u64, Expected>,
}

/// The sizes that turn a page number into an offset in the file.
#[derive(Clone, Copy)]
struct Geometry {
    page_bytes: u64,
    region_header_pages: u64,
    region_data_pages: u64,
}

/// What a parent says about a page.
#[derive(Clone, Copy)]
struct Expected {
    /// The low 32 bits of redb's checksum. The others are dropped to save memory.
    checksum: u32,
    layout: Layout,
}

/// The shape of a B-tree's pages. A width is `None` if it varies, and the page then lists where
/// each key or value ends.
#[derive(Clone, Copy)]
struct Layout {
    key_width: Option<u16>,
    value_width: Option<u16>,
    /// Whether the values are definitions of tables, which lead to further trees.
    holds_tables: bool,
}

impl MerkleTree {
    /// Whether pages can be verified. They cannot if the header has an unknown format, or redb may
    /// roll its last commit back.
    pub(super) fn has_roots(&self) -> bool {
        self.geometry.is_some()
    }

    /// Verifies a page if this is its first read, and returns whether it did.
    pub(super) fn read(&mut self, offset: u64, page: &[u8]) -> io::Result<bool> {
        if offset == 0 && page.len() >= HEADER_BYTES && !self.has_read_header {
            self.has_read_header = true;
            self.expect_roots(page);
        }
        let Some(&expected) = self.expected.get(&offset) else { return Ok(false) };
        self.verify(page, expected).ok_or_else(|| {
            let text = format!("the page at byte {offset} does not match its checksum");
            io::Error::new(io::ErrorKind::InvalidData, text)
        })?;
        self.expected.remove(&offset);
        Ok(true)
    }

    /// Forgets the checksums of overwritten pages. redb may free a page and reuse its space without
    /// ever reading it.
    pub(super) fn write(&mut self, bytes: Range<u64>) {
        while let Some((&offset, _)) = self.expected.range(bytes.clone()).next() {
            self.expected.remove(&offset);
        }
    }

    /// Takes the roots' checksums from the current slot, which redb itself verifies.
    fn expect_roots(&mut self, header: &[u8]) -> Option<()> {
        let flags = header[FLAGS_AT];
        let slot = &header[SLOTS_AT[usize::from(flags & PRIMARY_SLOT)]..];
        if flags & TWO_PHASE_COMMIT == 0 || slot[0] != FILE_FORMAT {
            return None;
        }
        let [page, head, data] = GEOMETRY_AT.map(|at| u32_at(header, at).map(u64::from));
        self.geometry = Some(Geometry {
            page_bytes: page?,
            region_header_pages: head?,
            region_data_pages: data?,
        });
        let layout = Layout { key_width: None, value_width: None, holds_tables: true };
        let mut roots = SLOT_ROOTS_AT.into_iter().filter(|(flag_at, _)| slot[*flag_at] != 0);
        roots.try_for_each(|(_, at)| self.expect(slot, at, at + PAGE_NUMBER_BYTES, layout))
    }

    /// Checks a page against its checksum, and records those of its children. `None` if it fails.
    fn verify(&mut self, page: &[u8], Expected { checksum, layout }: Expected) -> Option<()> {
        let count = usize::from(u16::from_le_bytes(*page.get(COUNT_AT..)?.first_chunk()?));
        let check = |end| (XxHash3_128::oneshot(page.get(..end)?) as u32 == checksum).then_some(());
        let listed = |width: Option<u16>| if width.is_none() { count * OFFSET_BYTES } else { 0 };
        let end_of = |width: Option<u16>, list_at: usize, start: usize| match width {
            Some(width) => Some(start + count * usize::from(width)),
            None => Some(u32_at(page, list_at + count.checked_sub(1)? * OFFSET_BYTES)? as usize),
        };
        let Layout { key_width, value_width, holds_tables } = layout;
        if page[0] != LEAF {
            let numbers_at = BRANCH_HEAD_BYTES + (count + 1) * CHECKSUM_BYTES;
            let keys_at = numbers_at + (count + 1) * PAGE_NUMBER_BYTES;
            check(end_of(key_width, keys_at, keys_at)?)?;
            return (0..=count).try_for_each(|child| {
                let checksum_at = BRANCH_HEAD_BYTES + child * CHECKSUM_BYTES;
                self.expect(page, numbers_at + child * PAGE_NUMBER_BYTES, checksum_at, layout)
            });
        }
        let value_ends_at = LEAF_HEAD_BYTES + listed(key_width);
        let mut start = end_of(key_width, LEAF_HEAD_BYTES, value_ends_at + listed(value_width))?;
        check(end_of(value_width, value_ends_at, start)?)?;
        for table in (0..count).take_while(|_| holds_tables) {
            self.expect_table(page.get(start..)?)?;
            start = u32_at(page, value_ends_at + table * OFFSET_BYTES)? as usize;
        }
        Some(())
    }

    /// Records the checksum of a table's root, if the table has one.
    fn expect_table(&mut self, definition: &[u8]) -> Option<()> {
        let is_present = |at: usize| definition.get(at - 1).is_some_and(|flag| *flag != 0);
        let [key_width, value_width] = [KEY_WIDTH_AT, VALUE_WIDTH_AT]
            .map(|at| u32_at(definition, at).filter(|_| is_present(at))?.try_into().ok());
        if is_present(TABLE_ROOT_AT) {
            let layout = Layout { key_width, value_width, holds_tables: false };
            self.expect(definition, TABLE_ROOT_AT, TABLE_ROOT_AT + PAGE_NUMBER_BYTES, layout)?;
        }
        Some(())
    }

    /// Records the checksum that `parent` holds for one child.
    fn expect(
        &mut self,
        parent: &[u8],
        number_at: usize,
        checksum_at: usize,
        layout: Layout,
    ) -> Option<()> {
        let number = u64::from_le_bytes(*parent.get(number_at..)?.first_chunk()?);
        let expected = Expected { checksum: u32_at(parent, checksum_at)?, layout };
        self.expected.insert(self.geometry?.offset_of(number)?, expected);
        Some(())
    }
}

impl Geometry {
    /// The offset of a page in the file. The regions follow the header's page.
    fn offset_of(self, number: u64) -> Option<u64> {
        let (order, mask) = (number >> ORDER_SHIFT, (1 << INDEX_BITS) - 1);
        let (region, index) = (number >> INDEX_BITS & mask, number << order & mask);
        let region_pages = self.region_header_pages + self.region_data_pages;
        (1 + region * region_pages + self.region_header_pages + index).checked_mul(self.page_bytes)
    }
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::{Arc, Mutex};

    use redb::backends::InMemoryBackend;
    use redb::{BackendError, Database, StorageBackend, TableDefinition};

    use super::*;

    /// Records all reads.
    #[derive(Clone, Debug, Default)]
    struct Recorder(Arc<InMemoryBackend>, Arc<Mutex<Vec<Read>>>);

    type Read = (u64, Vec<u8>);

    impl StorageBackend for Recorder {
        fn len(&self) -> Result<u64, BackendError> {
            self.0.len()
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
            self.0.read(offset, out)?;
            self.1.lock().expect("no test panics with the lock").push((offset, out.to_vec()));
            Ok(())
        }

        fn set_len(&self, len: u64) -> Result<(), BackendError> {
            self.0.set_len(len)
        }

        fn sync_data(&self) -> Result<(), BackendError> {
            Ok(())
        }

        fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
            self.0.write(offset, data)
        }
    }

    /// Fails if a release of redb changes the layout.
    #[test]
    fn every_page_that_redb_checks_is_verified() -> Result<(), Box<dyn std::error::Error>> {
        let file = Recorder::default();
        let open = || Database::builder().create_with_backend(file.clone());
        let transaction = open()?.begin_write()?;
        for at in 0..1_500u64 {
            let (key, value) = (at.to_string(), "x".repeat(at as usize % 97 * 100));
            let name = format!("table {}", at % 100);
            transaction
                .open_table::<&str, &str>(TableDefinition::new("a"))?
                .insert(&*key, &*value)?;
            transaction.open_table::<u64, &str>(TableDefinition::new("b"))?.insert(at, &*key)?;
            transaction.open_table::<&str, u64>(TableDefinition::new("c"))?.insert(&*key, at)?;
            transaction.open_table::<u64, ()>(TableDefinition::new(&name))?.insert(at, ())?;
        }
        transaction.commit()?;
        let take_reads = || std::mem::take(&mut *file.1.lock().expect("no test panics with it"));
        take_reads();
        let mut database = open()?;
        assert!(database.check_integrity()?);
        let (mut tree, mut seen) = (MerkleTree::default(), BTreeSet::from([0]));
        for (offset, page) in take_reads() {
            let is_first = seen.insert(offset);
            let mut flipped = page.clone();
            flipped[BRANCH_HEAD_BYTES] ^= 1;
            assert_eq!(tree.read(offset, &flipped).is_err(), is_first, "at byte {offset}");
            assert_eq!(tree.read(offset, &page)?, is_first, "at byte {offset}");
        }
        assert!(seen.len() > 1_000 && tree.expected.is_empty());
        Ok(())
    }
}
