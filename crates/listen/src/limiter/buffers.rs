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

use std::any::Any;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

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
    resource: Resource,
    memory: Grant,
}

impl Share {
    /// Counts a buffer that other responses may share, until the result and all its slices are
    /// dropped. `buffer` must be the whole buffer, and not empty. `own` and the result `None` are
    /// as in [`Share::try_reserve_beside`].
    #[must_use]
    pub fn try_hold(&self, buffer: &Bytes, own: usize) -> Option<Bytes> {
        let resource = Resource::Responses;
        let listed = self.list(buffer.as_ptr().addr(), resource, |is_new| {
            let (own, bytes) = match is_new {
                true => (own, buffer.len()),
                false => (own.saturating_add(buffer.len()), 0),
            };
            self.try_reserve_beside(resource, own, bytes + HOLDER_BYTES)
        })?;
        Some(Bytes::from_owner(Holder { _listed: listed, value: buffer.clone() }))
    }

    /// As [`Share::try_hold`], whether or not there is room. This is for a buffer that exists
    /// already, and would stay in memory during a wait.
    #[must_use]
    pub fn hold(&self, buffer: &Bytes) -> Bytes {
        self.try_hold(buffer, usize::MAX).expect("the use of others is ignored")
    }

    /// Counts a value of `bytes` bytes that other calls may share towards the memory for streams,
    /// until the result is dropped. Only its first holder can fail, as in [`Grant::claim`].
    #[must_use]
    pub fn claim_shared(
        &self,
        value: Arc<dyn Any + Send + Sync>,
        bytes: usize,
    ) -> Option<Box<dyn Any + Send + Sync>> {
        let resource = Resource::Streams;
        let listed = self.list(Arc::as_ptr(&value).addr(), resource, |is_new| {
            if !is_new {
                return Some(self.charge(resource, HOLDER_BYTES));
            }
            let mut memory = self.nothing_of(resource);
            memory.claim(bytes + HOLDER_BYTES).then_some(memory)
        })?;
        Some(Box::new(Holder { _listed: listed, value }))
    }

    /// Adds a holder of the buffer at `address`. `grant` is told whether the buffer is new. It
    /// provides [`HOLDER_BYTES`], and for a new buffer also its size.
    fn list(
        &self,
        address: usize,
        resource: Resource,
        grant: impl FnOnce(bool) -> Option<Grant>,
    ) -> Option<Listed> {
        let limiter = self.limiter();
        let mut buffers = lock(&limiter.0.buffers);
        buffers.holder_last += 1;
        let number = buffers.holder_last;
        let (held, memory) = match buffers.held.entry(address) {
            Entry::Occupied(held) => (held.into_mut(), grant(false)?),
            Entry::Vacant(place) => {
                let mut memory = grant(true)?;
                let of_holder = memory.split_off(HOLDER_BYTES);
                let held = Buffer { holders: BTreeMap::new(), payer: number, resource, memory };
                (place.insert(held), of_holder)
            }
        };
        held.holders.insert(number, self.clone());
        Some(Listed { limiter: limiter.clone(), address, number, _memory: memory })
    }
}

struct Holder<T> {
    /// Dropped before the value (invariant 1).
    _listed: Listed,
    value: T,
}

impl AsRef<[u8]> for Holder<Bytes> {
    fn as_ref(&self) -> &[u8] {
        &self.value
    }
}

/// A holder's place in the list.
struct Listed {
    limiter: Limiter,
    address: usize,
    number: u64,
    _memory: Grant,
}

impl Drop for Listed {
    fn drop(&mut self) {
        let mut buffers = lock(&self.limiter.0.buffers);
        let held = buffers.held.get_mut(&self.address).expect("buffers invariant 1");
        held.holders.remove(&self.number);
        match held.holders.last_key_value() {
            None => drop(buffers.held.remove(&self.address)),
            // The newest holder is likely to stay the longest, so the buffer rarely passes on.
            Some((&newest, share)) if held.payer == self.number => {
                held.memory = share.charge(held.resource, held.memory.amount());
                held.payer = newest;
            }
            Some(_) => {}
        }
    }
}
