//! The keys of a chunk. After a start from a checkpoint, their first use decodes them.
//!
//! Decoding all keys before the member serves would make a start take time in proportion to their
//! number. The engine's writer decodes the unused chunks in the background.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use super::block::Block;
use super::hints::Hints;
use super::key_index::KeyIndex;

/// The sorted records of a chunk, and the hints for searching them.
pub(super) struct Keys {
    pub(super) records: Vec<KeyIndex>,
    pub(super) hints: Hints,
}

impl Keys {
    fn of(records: Vec<KeyIndex>) -> Keys {
        Keys { hints: Hints::of(records.iter().map(KeyIndex::key)), records }
    }
}

/// [`Keys`] that are decoded on first access, even through a shared reference.
pub(super) struct LazyKeys {
    decoded: OnceLock<Keys>,
    encoded: Mutex<Option<Box<Encoded>>>,
    /// The number of keys while they are encoded. It is an upper bound, since a deleted key that
    /// was created again counts twice.
    encoded_len: usize,
}

struct Encoded {
    block: Block,
    /// The rows after the checkpoint, in revision order.
    tail: Vec<KeyIndex>,
    /// The index has counted the footprints of the block and of the rows. Decoding adds here how
    /// much more the records really take.
    correction: Arc<AtomicI64>,
}

impl LazyKeys {
    pub(super) fn of(records: Vec<KeyIndex>) -> LazyKeys {
        LazyKeys { decoded: Keys::of(records).into(), encoded: Mutex::new(None), encoded_len: 0 }
    }

    pub(super) fn encoded(block: Block, correction: Arc<AtomicI64>) -> LazyKeys {
        let encoded_len = block.summary.keys as usize;
        let encoded = Mutex::new(Some(Box::new(Encoded { block, tail: Vec::new(), correction })));
        LazyKeys { decoded: OnceLock::new(), encoded, encoded_len }
    }

    pub(super) fn if_decoded(&self) -> Option<&Keys> {
        self.decoded.get()
    }

    /// An upper bound on the number of keys, which is exact once they are decoded.
    pub(super) fn len_max(&self) -> usize {
        self.if_decoded().map_or(self.encoded_len, |keys| keys.records.len())
    }

    /// Keeps a later row until the keys are decoded.
    pub(super) fn defer(&mut self, row: KeyIndex) {
        self.encoded_len += usize::from(row.version() == 1);
        let encoded = self.encoded.get_mut().unwrap_or_else(PoisonError::into_inner);
        encoded.as_mut().expect("keys: only encoded keys defer a row").tail.push(row);
    }

    /// The keys, decoded now if necessary.
    #[inline]
    pub(super) fn force(&self) -> &Keys {
        self.decoded.get_or_init(|| self.decode())
    }

    #[cold]
    fn decode(&self) -> Keys {
        let encoded = self.encoded.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Encoded { block, tail, correction } =
            *encoded.expect("keys: they are encoded or decoded");
        let counted = block.summary.footprint + tail.iter().map(KeyIndex::footprint).sum::<u64>();
        let mut records = Vec::with_capacity(self.encoded_len);
        block.decode(&mut records).expect("keys: a block with a valid checksum decodes");
        for row in tail {
            match records.binary_search_by(|record| record.key().cmp(row.key())) {
                Ok(at) => records[at].append(row),
                Err(at) => records.insert(at, row),
            }
        }
        let footprint: u64 = records.iter().map(KeyIndex::footprint).sum();
        correction.fetch_add(footprint as i64 - counted as i64, Ordering::Relaxed);
        Keys::of(records)
    }
}

impl Deref for LazyKeys {
    type Target = Keys;

    #[inline]
    fn deref(&self) -> &Keys {
        self.force()
    }
}

impl DerefMut for LazyKeys {
    #[inline]
    fn deref_mut(&mut self) -> &mut Keys {
        self.force();
        self.decoded.get_mut().expect("keys: they were just decoded")
    }
}
