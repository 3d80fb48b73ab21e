//! Reads an untrusted file. Every number is checked against the file before it is used.
//!
//! Invariants:
//! 1. The reader neither reads nor allocates more bytes than the file has.
//! 2. No page is read twice and no entries overlap, so the file's size bounds the work.
//! 3. A bucket's keys ascend.

use std::io;
use std::ops::Range;

use super::format::{
    BRANCH, BUCKET_BYTES, ELEMENT_BYTES, IS_BUCKET, LEAF, MAGIC, META, META_BYTES, Meta,
    PAGE_HEADER_BYTES, u16_at, u32_at, u64_at,
};

/// The valid page sizes in bytes, which are those of operating systems.
const PAGE_SIZES: std::ops::RangeInclusive<u32> = 512..=1 << 16;

/// The deepest tree that is read, which bounds the recursion. A deeper one, with two entries per
/// page, would not fit on any disk.
const DEPTH_MAX: usize = 48;

/// Random access to a file.
pub trait Source {
    /// Fills `out` from `offset` on.
    ///
    /// # Errors
    /// Reading fails, or the file is too short.
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;
}

impl Source for [u8] {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let start = usize::try_from(offset).ok();
        let range = start.and_then(|start| Some(start..start.checked_add(out.len())?));
        let bytes = range.and_then(|range| self.get(range));
        out.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

impl Source for io::Cursor<Vec<u8>> {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.get_ref().read_at(offset, out)
    }
}

impl Source for std::fs::File {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        std::os::unix::fs::FileExt::read_exact_at(self, out, offset)
    }
}

/// Whether the file's first page has bbolt's magic number. The rest may be corrupted.
pub fn has_magic(source: &impl Source) -> bool {
    let mut magic = [0; 4];
    source.read_at(PAGE_HEADER_BYTES as u64, &mut magic).is_ok() && magic == MAGIC.to_le_bytes()
}

/// Why a file cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// Reading failed.
    #[error("the file cannot be read: {0}")]
    Io(#[from] io::Error),
    /// Neither meta page is valid.
    #[error(
        "the file is no database of etcd's: neither of its first two pages is sound; give a file \
         that 'snapshot save' has written"
    )]
    NoDatabase,
    /// A page is corrupted.
    #[error("page {id} of the file is corrupt ({what}); take another copy of the file")]
    Page {
        /// The page's ID.
        id: u64,
        /// The problem.
        what: &'static str,
    },
}

/// Why [`Reader::walk`] failed.
#[derive(Debug, thiserror::Error)]
pub enum WalkError<E> {
    /// The file cannot be read.
    #[error("{0}")]
    Read(#[from] ReadError),
    /// The visitor failed.
    #[error("{0}")]
    Visit(#[source] E),
}

/// What [`Reader::walk`] visits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Item<'a> {
    /// A bucket's name. Its entries follow.
    Bucket(&'a [u8]),
    /// An entry of the current bucket.
    Entry {
        /// The key.
        key: &'a [u8],
        /// The value.
        value: &'a [u8],
    },
}

/// An open file.
pub struct Reader<'s, S: ?Sized> {
    source: &'s S,
    length: u64,
    meta: Meta,
}

impl<S: ?Sized> std::fmt::Debug for Reader<'_, S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reader").field("length", &self.length).finish_non_exhaustive()
    }
}

impl<'s, S: Source + ?Sized> Reader<'s, S> {
    /// Opens a file of `length` bytes.
    ///
    /// # Errors
    /// The file is no bbolt database, or cannot be read.
    pub fn open(source: &'s S, length: u64) -> Result<Reader<'s, S>, ReadError> {
        let meta_at = |offset: u64| -> Result<Option<Meta>, ReadError> {
            let end = offset + (PAGE_HEADER_BYTES + META_BYTES) as u64;
            if end > length {
                return Ok(None);
            }
            let mut bytes = [0; PAGE_HEADER_BYTES + META_BYTES];
            source.read_at(offset, &mut bytes)?;
            let body = bytes[PAGE_HEADER_BYTES..].try_into().expect("the array holds a meta page");
            let sizes = |meta: &Meta| {
                meta.page_bytes.is_power_of_two() && PAGE_SIZES.contains(&meta.page_bytes)
            };
            Ok(Meta::decode(body).filter(sizes).filter(|_| u16_at(&bytes, 8) == META))
        };
        // If the first meta page is corrupted, the page size is unknown, and so is the position of
        // the second one.
        let first = meta_at(0)?;
        let mut sizes: Vec<u32> = first.iter().map(|meta| meta.page_bytes).collect();
        if sizes.is_empty() {
            sizes.extend((9..=16).map(|bits| 1_u32 << bits));
        }
        let mut newest = first;
        for size in sizes {
            let second = meta_at(u64::from(size))?.filter(|meta| meta.page_bytes == size);
            if let Some(second) = second
                && newest.is_none_or(|newest| second.transaction > newest.transaction)
            {
                newest = Some(second);
            }
        }
        let meta = newest.ok_or(ReadError::NoDatabase)?;
        Ok(Reader { source, length, meta })
    }

    /// The size of all pages, including free ones, in bytes. The file may be longer.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.meta.pages.saturating_mul(u64::from(self.meta.page_bytes))
    }

    /// Visits all buckets and their entries, in order.
    ///
    /// # Errors
    /// The file is corrupted, or `visit` fails.
    pub fn walk<E>(
        &self,
        visit: &mut dyn FnMut(Item<'_>) -> Result<(), E>,
    ) -> Result<(), WalkError<E>> {
        let pages = self.meta.pages.min(self.length / u64::from(self.meta.page_bytes));
        let words = usize::try_from(pages.div_ceil(64)).unwrap_or(usize::MAX);
        let mut walk = Walk { reader: self, seen: vec![0; words], pages, visit };
        walk.tree(self.meta.root, &mut Level::Buckets { last: None }, 0)
    }
}

/// Whether a tree contains buckets or entries, and its last key so far (invariant 3).
enum Level {
    Buckets { last: Option<Vec<u8>> },
    Entries { last: Option<Vec<u8>> },
}

/// The state of one pass through the file.
struct Walk<'w, 's, S: ?Sized, E> {
    reader: &'w Reader<'s, S>,
    /// A bitmap of the pages read.
    seen: Vec<u64>,
    /// The number of pages that are really in the file, whatever the meta page claims.
    pages: u64,
    visit: &'w mut dyn FnMut(Item<'_>) -> Result<(), E>,
}

impl<S: Source + ?Sized, E> Walk<'_, '_, S, E> {
    /// Visits the subtree at page `id`.
    fn tree(&mut self, id: u64, level: &mut Level, depth: usize) -> Result<(), WalkError<E>> {
        let bad = |what| WalkError::from(ReadError::Page { id, what });
        if depth > DEPTH_MAX {
            return Err(bad("its tree is too deep"));
        }
        let page = self.page(id)?;
        match u16_at(&page, 8) {
            LEAF => self.leaf(id, &page, level, depth),
            BRANCH => {
                for element in elements(&page).map_err(bad)? {
                    self.tree(u64_at(element, 8), level, depth + 1)?;
                }
                Ok(())
            }
            _ => Err(bad("it is neither a branch nor a leaf")),
        }
    }

    /// Checks and visits the elements of a leaf, which is page `id` or inline within it.
    fn leaf(
        &mut self,
        id: u64,
        page: &[u8],
        level: &mut Level,
        depth: usize,
    ) -> Result<(), WalkError<E>> {
        let bad = |what| WalkError::from(ReadError::Page { id, what });
        let mut free = PAGE_HEADER_BYTES + usize::from(u16_at(page, 10)) * ELEMENT_BYTES;
        for (place, element) in elements(page).map_err(bad)?.enumerate() {
            let at = PAGE_HEADER_BYTES + place * ELEMENT_BYTES;
            let is_bucket = u32_at(element, 0) & IS_BUCKET != 0;
            let (key, value) = key_and_value(page, at, element).map_err(bad)?;
            // Otherwise the entries could be far larger than the file.
            if key.start < free {
                return Err(bad("its entries overlap"));
            }
            free = value.end;
            let (key, value) = (&page[key], &page[value]);
            let (Level::Buckets { last } | Level::Entries { last }) = &mut *level;
            if last.as_deref().is_some_and(|last| key <= last) {
                return Err(bad("its keys do not ascend")); // read invariant 3
            }
            let last = last.get_or_insert_default();
            last.clear();
            last.extend_from_slice(key);
            match level {
                Level::Buckets { .. } if is_bucket => {
                    (self.visit)(Item::Bucket(key)).map_err(WalkError::Visit)?;
                    self.bucket(id, value, depth)?;
                }
                Level::Entries { .. } if !is_bucket => {
                    (self.visit)(Item::Entry { key, value }).map_err(WalkError::Visit)?;
                }
                Level::Buckets { .. } => return Err(bad("it holds an entry outside of buckets")),
                Level::Entries { .. } => return Err(bad("it holds a bucket within a bucket")),
            }
        }
        Ok(())
    }

    /// Visits the bucket that `value` describes.
    fn bucket(&mut self, id: u64, value: &[u8], depth: usize) -> Result<(), WalkError<E>> {
        let bad = |what| WalkError::from(ReadError::Page { id, what });
        let (head, page) =
            value.split_at_checked(BUCKET_BYTES).ok_or_else(|| bad("a bucket is truncated"))?;
        let mut entries = Level::Entries { last: None };
        match u64_at(head, 0) {
            0 if page.len() < PAGE_HEADER_BYTES || u16_at(page, 8) != LEAF => {
                Err(bad("a bucket within it is no leaf"))
            }
            0 => self.leaf(id, page, &mut entries, depth),
            root => self.tree(root, &mut entries, depth + 1),
        }
    }

    /// Reads a page, including its overflow pages.
    fn page(&mut self, id: u64) -> Result<Vec<u8>, ReadError> {
        let bad = |what| ReadError::Page { id, what };
        if id >= self.pages {
            return Err(bad("it is after the end of the file"));
        }
        let (word, bit) = ((id / 64) as usize, 1 << (id % 64));
        if self.seen[word] & bit != 0 {
            return Err(bad("it stands in two places of a tree")); // read invariant 2
        }
        self.seen[word] |= bit;
        let Reader { source, meta, .. } = self.reader;
        let size = meta.page_bytes as usize;
        let offset = id * u64::from(meta.page_bytes);
        let mut page = vec![0; size];
        source.read_at(offset, &mut page)?;
        if u64_at(&page, 0) != id {
            return Err(bad("its ID is wrong"));
        }
        let more = u64::from(u32_at(&page, 12));
        if more >= self.pages - id {
            return Err(bad("its overflow pages go beyond the end of the file")); // read invariant 1
        }
        // Cannot overflow: the file has that many bytes.
        page.resize(page.len() + size * more as usize, 0);
        source.read_at(offset + size as u64, &mut page[size..])?;
        Ok(page)
    }
}

fn elements(page: &[u8]) -> Result<impl Iterator<Item = &[u8; ELEMENT_BYTES]>, &'static str> {
    let bytes = usize::from(u16_at(page, 10)) * ELEMENT_BYTES;
    let all = page.get(PAGE_HEADER_BYTES..PAGE_HEADER_BYTES + bytes);
    Ok(all.ok_or("it counts more elements than it has room for")?.as_chunks().0.iter())
}

/// The ranges of a leaf element's key and value in the page. The element begins at offset `at`.
fn key_and_value(
    page: &[u8],
    at: usize,
    element: &[u8],
) -> Result<(Range<usize>, Range<usize>), &'static str> {
    let [position, key, value] = [4, 8, 12].map(|at| u64::from(u32_at(element, at)));
    let start = at as u64 + position;
    let (middle, end) = (start + key, start + key + value);
    if end > page.len() as u64 {
        return Err("an entry exceeds it");
    }
    let [start, middle, end] = [start, middle, end].map(|place| place as usize);
    Ok((start..middle, middle..end))
}
