//! Counts the buffers that several responses share, such as the events of watches.
//!
//! If each response counted such a buffer, a thousand watchers of one value would fill the total
//! with memory that exists once. If only its maker did, a client that does not read could keep the
//! buffer at the cost of one that has read it long ago. So a buffer counts once, for one of the
//! connections that hold it, and passes to another when that one lets go.
//!
//! Invariants:
//! 1. A buffer is listed by its address only while a holder keeps it alive.
//! 2. The lock of the list is taken before that of a pool.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;

use super::{Grant, Limiter, Resource, Share};
use crate::lock;

/// About what a holder takes for itself, here and in its response. A huge response of small buffers
/// has thousands of them.
pub(super) const HOLDER_BYTES: usize = 256;

/// The buffers that are held, by their addresses.
#[derive(Default)]
pub(super) struct Buffers {
    held: HashMap<usize, Buffer>,
    /// The number of the newest holder.
    holder_last: u64,
}

struct Buffer {
    holders: BTreeMap<u64, Share>,
    /// The holder for which `memory` counts.
    payer: u64,
    memory: Grant,
}

impl Share {
    /// Counts a buffer that other responses may share, until the result and all its slices are
    /// dropped. `buffer` must be the whole buffer, and not empty. `own` and the result `None` are
    /// as in [`Share::try_reserve_beside`].
    #[must_use]
    pub fn try_hold(&self, buffer: &Bytes, own: usize) -> Option<Bytes> {
        let Some(limiter) = self.limiter() else { return Some(buffer.clone()) };
        let reserve = |own, amount| self.try_reserve_beside(Resource::Responses, own, amount);
        let mut buffers = lock(&limiter.0.buffers);
        buffers.holder_last += 1;
        let number = buffers.holder_last;
        let (held, memory) = match buffers.held.entry(buffer.as_ptr().addr()) {
            Entry::Occupied(held) => {
                (held.into_mut(), reserve(own.saturating_add(buffer.len()), HOLDER_BYTES)?)
            }
            Entry::Vacant(place) => {
                let mut memory = reserve(own, buffer.len() + HOLDER_BYTES)?;
                let of_holder = memory.split_off(HOLDER_BYTES);
                let held = Buffer { holders: BTreeMap::new(), payer: number, memory };
                (place.insert(held), of_holder)
            }
        };
        held.holders.insert(number, self.clone());
        let (buffer, limiter) = (buffer.clone(), limiter.clone());
        Some(Bytes::from_owner(Holder { buffer, limiter, number, _memory: memory }))
    }
}

struct Holder {
    buffer: Bytes,
    limiter: Limiter,
    number: u64,
    _memory: Grant,
}

impl AsRef<[u8]> for Holder {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let (mut buffers, address) = (lock(&self.limiter.0.buffers), self.buffer.as_ptr().addr());
        let held = buffers.held.get_mut(&address).expect("buffers invariant 1");
        held.holders.remove(&self.number);
        match held.holders.last_key_value() {
            None => drop(buffers.held.remove(&address)),
            // The newest holder is likely to stay the longest, so the buffer rarely passes on.
            Some((&newest, share)) if held.payer == self.number => {
                held.memory = share.charge(Resource::Responses, self.buffer.len());
                held.payer = newest;
            }
            Some(_) => {}
        }
    }
}
