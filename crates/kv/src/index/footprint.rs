//! Estimates the memory that the index takes.
//!
//! A member must know this before the system kills it. The allocator cannot tell, because its
//! figures include caches, buffers and freed blocks. So each record computes its own size from the
//! lengths of its parts, and the index keeps the sum up to date. Sizes are in bytes.

use super::key_index::KeyIndex;

/// A record's share of its chunk: its slot, its hint, and a part of the chunk's separator and
/// unused capacity, which is an eighth of the slots on average.
pub(super) const SLOT_BYTES: u64 = (size_of::<KeyIndex>() * 9 / 8 + size_of::<u64>() + 2) as u64;

/// The header that a [`Bytes`](bytes::Bytes) allocates when it is first shared. It counts from the
/// start, because a mere list of all keys adds it to each.
pub(super) const SHARING_BYTES: u64 = allocation(3 * size_of::<usize>());

/// A key's slot in the B-tree of its lease, whose nodes are a little more than half full.
pub(super) const LEASE_SLOT_BYTES: u64 = 56;

/// A lease without its keys: its entries in the store, in the engine's metadata and in the lessor,
/// and the first node of the B-tree of its keys.
pub(crate) const LEASE_BYTES: u64 = 768;

/// An older version of a key, on average. The first takes an allocation, and most others a word.
pub(crate) const VERSION_BYTES: u64 = 8;

/// The heap that an allocation of `length` bytes takes. It adds a word and rounds up to 16, with a
/// minimum of 32. mimalloc takes a little less for small blocks, and up to a fifth more for others.
pub(super) const fn allocation(length: usize) -> u64 {
    match length {
        0 => 0,
        1..=24 => 32,
        _ => (length as u64 + 8).next_multiple_of(16),
    }
}
