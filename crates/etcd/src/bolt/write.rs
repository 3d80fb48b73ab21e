//! Writes a file sequentially.
//!
//! Each B+ tree page is written once it is full. The meta pages come first but need the root and
//! page count, so there are two passes: [`plan`] and [`write()`].
//!
//! Invariants:
//! 1. Bucket names and keys ascend.
//! 2. The freelist is empty.
//! 3. The second pass creates the same pages as the first.
//! 4. A branch page has at least two children, as bbolt requires.

use super::format::{
    BRANCH, BUCKET_BYTES, ELEMENT_BYTES, FREELIST, IS_BUCKET, LEAF, META, Meta, PAGE_BYTES,
    PAGE_HEADER_BYTES, page_header,
};

/// The pages before the trees: two meta pages and the freelist.
const FIRST_PAGES: u64 = 3;

/// The largest bucket that is stored inline in its parent's page, as in bbolt.
const INLINE_BYTES_MAX: usize = PAGE_BYTES / 4;

/// Bounds the padding of a leaf: while more than one part in this many of its page would stay
/// empty, it takes further entries and overflows.
const EMPTY_PART_MAX: usize = 8;

/// The same bound for a leaf of several pages, which rows of kilobytes need.
const OVERFLOW_EMPTY_PART_MAX: usize = 32;

/// The layout of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Plan {
    root: u64,
    pages: u64,
}

impl Plan {
    /// The file's length in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }
}

/// Computes the file's layout.
///
/// # Errors
/// Those of `content`.
///
/// # Panics
/// If names or keys do not ascend.
pub fn plan<E>(content: impl FnOnce(&mut Content<'_, E>) -> Result<(), E>) -> Result<Plan, E> {
    let mut discard = |_: &[u8]| Ok(());
    run(&mut discard, content)
}

/// Passes the file to `out` in order.
///
/// # Errors
/// Those of `out` and `content`.
///
/// # Panics
/// If names or keys do not ascend, or the content differs from the plan's.
pub fn write<E>(
    plan: &Plan,
    out: &mut dyn FnMut(&[u8]) -> Result<(), E>,
    content: impl FnOnce(&mut Content<'_, E>) -> Result<(), E>,
) -> Result<(), E> {
    for transaction in 0..2 {
        let meta = Meta {
            page_bytes: PAGE_BYTES as u32,
            root: plan.root,
            freelist: 2,
            pages: plan.pages,
            transaction,
        };
        out(&page(&page_header(transaction, META, 0, 0), &meta.encode()))?;
    }
    out(&page(&page_header(2, FREELIST, 0, 0), &[]))?; // write invariant 2
    let written = run(out, content)?;
    assert!(written == *plan, "write invariant 3");
    Ok(())
}

fn page(header: &[u8], body: &[u8]) -> Vec<u8> {
    let mut page = [header, body].concat();
    page.resize(PAGE_BYTES, 0);
    page
}

/// Makes one pass: sends all pages after the first three to `out`, and returns the layout.
fn run<E>(
    out: &mut dyn FnMut(&[u8]) -> Result<(), E>,
    content: impl FnOnce(&mut Content<'_, E>) -> Result<(), E>,
) -> Result<Plan, E> {
    let pages = Pages { out, next: FIRST_PAGES };
    let mut trees = Content { pages, root: Tree::default(), bucket: None };
    content(&mut trees)?;
    trees.end_bucket()?;
    let root = trees.root.finish(&mut trees.pages)?;
    Ok(Plan { root, pages: trees.pages.next })
}

/// Receives the content of a file.
pub struct Content<'o, E> {
    pages: Pages<'o, E>,
    /// The tree of buckets.
    root: Tree,
    /// The name and the tree of the current bucket.
    bucket: Option<(Vec<u8>, Tree)>,
}

impl<E> std::fmt::Debug for Content<'_, E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Content").finish_non_exhaustive()
    }
}

impl<E> Content<'_, E> {
    /// Begins a bucket.
    ///
    /// # Errors
    /// Those of the output.
    ///
    /// # Panics
    /// If names do not ascend.
    pub fn bucket(&mut self, name: &[u8]) -> Result<(), E> {
        self.end_bucket()?;
        self.bucket = Some((name.to_vec(), Tree::default()));
        Ok(())
    }

    /// Adds an entry to the current bucket.
    ///
    /// # Errors
    /// Those of the output.
    ///
    /// # Panics
    /// If there is no bucket, or keys do not ascend.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), E> {
        let (_, tree) = self.bucket.as_mut().expect("an entry belongs to a bucket");
        tree.push(&mut self.pages, Element { flags: 0, key, value })
    }

    /// Finishes the current bucket, and adds it to the tree of buckets.
    fn end_bucket(&mut self) -> Result<(), E> {
        let Some((name, tree)) = self.bucket.take() else { return Ok(()) };
        let value = match tree.inline() {
            Some(page) => [[0; BUCKET_BYTES].as_slice(), &page].concat(),
            None => {
                let root = tree.finish(&mut self.pages)?;
                [root.to_le_bytes(), 0_u64.to_le_bytes()].concat()
            }
        };
        let element = Element { flags: IS_BUCKET, key: &name, value: &value };
        self.root.push(&mut self.pages, element)
    }
}

/// The output, and the ID of its next page.
struct Pages<'o, E> {
    out: &'o mut dyn FnMut(&[u8]) -> Result<(), E>,
    next: u64,
}

impl<E> Pages<'_, E> {
    /// Writes a page, empties `open`, and returns the page's ID.
    fn add(&mut self, open: &mut OpenPage, kind: u16) -> Result<u64, E> {
        let id = self.next;
        let pages = open.bytes().div_ceil(PAGE_BYTES);
        self.next += pages as u64;
        (self.out)(&open.head(id, kind))?;
        (self.out)(&open.data)?;
        (self.out)(&[0; PAGE_BYTES][..pages * PAGE_BYTES - open.bytes()])?;
        open.elements.clear();
        open.data.clear();
        Ok(id)
    }
}

#[derive(Clone, Copy)]
struct Element<'a> {
    flags: u32,
    key: &'a [u8],
    value: &'a [u8],
}

/// A B+ tree that grows at its right edge, so that memory holds one page per level.
#[derive(Default)]
struct Tree {
    /// The incomplete page of each level, the leaf first.
    levels: Vec<OpenPage>,
    last_key: Option<Vec<u8>>,
}

impl Tree {
    fn push<E>(&mut self, pages: &mut Pages<'_, E>, element: Element<'_>) -> Result<(), E> {
        let follows = self.last_key.as_deref().is_none_or(|last| last < element.key);
        assert!(follows, "write invariant 1");
        let last = self.last_key.get_or_insert_default();
        last.clear();
        last.extend_from_slice(element.key);
        if self.levels.is_empty() {
            self.levels.push(OpenPage::default());
        }
        let leaf = &self.levels[0];
        if !leaf.has_room_for(element.key.len() + element.value.len()) && leaf.is_dense() {
            self.raise(pages, 0, false)?;
        }
        let Element { flags, key, value } = element;
        let words = [flags, 0, length_of(key.len()), length_of(value.len())];
        self.levels[0].add(key, value, words);
        Ok(())
    }

    /// Writes a level's page and links it into the level above. Unless `is_last`, a branch leaves
    /// its last child to the next branch (write invariant 4).
    fn raise<E>(&mut self, pages: &mut Pages<'_, E>, level: usize, is_last: bool) -> Result<(), E> {
        let kind = if level == 0 { LEAF } else { BRANCH };
        let open = &mut self.levels[level];
        let first = open.first_key.clone();
        let kept = (kind == BRANCH && !is_last).then(|| open.take_child());
        let id = pages.add(open, kind)?;
        if let Some((key, child)) = kept {
            open.add_child(&key, child);
        }
        let above = level + 1;
        if self.levels.len() == above {
            self.levels.push(OpenPage::default());
        }
        if !self.levels[above].has_room_for_child(&first) {
            self.raise(pages, above, false)?;
        }
        self.levels[above].add_child(&first, id);
        Ok(())
    }

    /// Writes the remaining pages, and returns the root's ID.
    fn finish<E>(mut self, pages: &mut Pages<'_, E>) -> Result<u64, E> {
        if self.levels.is_empty() {
            return pages.add(&mut OpenPage::default(), LEAF);
        }
        let mut level = 0;
        while level + 1 < self.levels.len() {
            self.raise(pages, level, true)?;
            level += 1;
        }
        let top = &mut self.levels[level];
        match (level, top.elements.len()) {
            (0, _) => pages.add(top, LEAF),
            (_, 1) => Ok(top.take_child().1),
            _ => pages.add(top, BRANCH),
        }
    }

    /// The only page of a tree that is small enough to be stored inline.
    fn inline(&self) -> Option<Vec<u8>> {
        match self.levels.as_slice() {
            [] => Some(page_header(0, LEAF, 0, 0).to_vec()),
            [leaf] if leaf.bytes() <= INLINE_BYTES_MAX => {
                Some([&leaf.head(0, LEAF), &leaf.data[..]].concat())
            }
            _ => None,
        }
    }
}

/// A page that is being filled.
#[derive(Default)]
struct OpenPage {
    /// Each element's offset in `data`, and its words without the position.
    elements: Vec<(usize, [u32; 4])>,
    /// The elements' keys and values.
    data: Vec<u8>,
    first_key: Vec<u8>,
}

impl OpenPage {
    fn bytes(&self) -> usize {
        PAGE_HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data.len()
    }

    /// Whether an element of `bytes` bytes fits. An empty page takes any, and overflows.
    fn has_room_for(&self, bytes: usize) -> bool {
        self.elements.is_empty() || self.bytes() + ELEMENT_BYTES + bytes <= PAGE_BYTES
    }

    /// Whether the page would need little padding. That is always so from
    /// [`OVERFLOW_EMPTY_PART_MAX`] pages on.
    fn is_dense(&self) -> bool {
        let taken = self.bytes().next_multiple_of(PAGE_BYTES);
        let part = if taken == PAGE_BYTES { EMPTY_PART_MAX } else { OVERFLOW_EMPTY_PART_MAX };
        taken - self.bytes() <= taken / part
    }

    fn add(&mut self, key: &[u8], value: &[u8], words: [u32; 4]) {
        if self.elements.is_empty() {
            self.first_key = key.to_vec();
        }
        self.elements.push((self.data.len(), words));
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    /// Whether a branch takes another child. It takes at least three, because two must remain after
    /// one moves to the next page.
    fn has_room_for_child(&self, key: &[u8]) -> bool {
        self.elements.len() < 3 || self.has_room_for(key.len())
    }

    fn add_child(&mut self, key: &[u8], id: u64) {
        self.add(key, &[], [0, length_of(key.len()), id as u32, (id >> 32) as u32]);
    }

    fn take_child(&mut self) -> (Vec<u8>, u64) {
        let (at, [_, _, low, high]) = self.elements.pop().expect("a branch names pages");
        (self.data.split_off(at), u64::from(high) << 32 | u64::from(low))
    }

    /// All that precedes `data` in the page.
    fn head(&self, id: u64, kind: u16) -> Vec<u8> {
        let pages = self.bytes().div_ceil(PAGE_BYTES);
        let overflow = length_of(pages - 1);
        let count = u16::try_from(self.elements.len()).expect("32 pages have room for 8191");
        let mut bytes = Vec::with_capacity(self.bytes() - self.data.len());
        bytes.extend_from_slice(&page_header(id, kind, count, overflow));
        let data_at = PAGE_HEADER_BYTES + self.elements.len() * ELEMENT_BYTES;
        for (offset, element) in &self.elements {
            let mut words = *element;
            words[usize::from(kind == LEAF)] = length_of(data_at + offset - bytes.len());
            words.iter().for_each(|word| bytes.extend_from_slice(&word.to_le_bytes()));
        }
        bytes
    }
}

fn length_of(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("an entry is far shorter than 4 GiB")
}
