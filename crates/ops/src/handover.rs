//! Passes what remains of leases and sessions from a leader to its successor.
//!
//! Renewals are not logged, so a new leader must assume that each lease has just been renewed.
//! Frequent elections would then keep a dead client's lock for ever. But a former leader that still
//! runs knows better, and says so in leader calls. For a lease of 10 s:
//!
//! ```text
//! 0 s   Member 1 leads in term 4, and renews the lease. Its client dies.
//! 6 s   Member 1 hands over, and takes no more renewals. It tells member 2 that 4 s remain.
//! 6 s   Member 2 leads in term 5. It shortens the lease to those 4 s and an election timeout.
//! ```
//!
//! Invariants:
//! 1. A [`Handover`] is made only by a leader that takes no more renewals in its term.
//! 2. Only the leader of the very next term accepts it. A leader in between may have renewed.
//! 3. That leader only shortens, and only what it has not renewed itself.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use jangada::raw::{Handle, QUICK_ELECTIONS_LEVEL, StateMachine};

/// The tag of these leader calls (`docs/internals/wire-format.md`).
pub const TAG_HANDOVER: u8 = 10;

/// The bytes of one [`Remainder`].
const REMAINDER_BYTES: usize = 24;

/// The most remainders in one call. They take 192 KiB, and the leader a few milliseconds.
const REMAINDERS_MAX: usize = 8192;

/// What remains of one lease or session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Remainder {
    /// Its ID.
    pub id: i64,
    /// Tells it from a later one with that ID: the index of its grant, or its connection.
    pub instance: u64,
    /// The lease time until it ends.
    pub left: Duration,
}

/// What a former leader passes on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Handover {
    /// The term in which it has led.
    pub term: u64,
    /// The leases or sessions, of which the most urgent come first.
    pub remainders: Vec<Remainder>,
}

impl Handover {
    /// The leader calls that carry it.
    pub fn calls(&self) -> impl Iterator<Item = Bytes> {
        self.remainders.chunks(REMAINDERS_MAX).map(|remainders| {
            let mut call = BytesMut::with_capacity(9 + REMAINDER_BYTES * remainders.len());
            call.put_u8(TAG_HANDOVER);
            call.put_u64_le(self.term);
            for remainder in remainders {
                call.put_i64_le(remainder.id);
                call.put_u64_le(remainder.instance);
                call.put_u64_le(remainder.left.as_micros().try_into().unwrap_or(u64::MAX));
            }
            call.freeze()
        })
    }

    /// The remainders in a call, for the leader of `term`. `None` if the call is malformed, or is
    /// not from the term before (invariant 2).
    #[must_use]
    pub fn accept(call: &[u8], term: u64) -> Option<Vec<Remainder>> {
        let (head, body) = call.strip_prefix(&[TAG_HANDOVER])?.split_first_chunk::<8>()?;
        let (items, rest) = body.as_chunks::<REMAINDER_BYTES>();
        if u64::from_le_bytes(*head).checked_add(1) != Some(term) || !rest.is_empty() {
            return None;
        }
        let decode = |item: &[u8; REMAINDER_BYTES]| {
            let mut item = &item[..];
            let (id, instance) = (item.get_i64_le(), item.get_u64_le());
            Remainder { id, instance, left: Duration::from_micros(item.get_u64_le()) }
        };
        Some(items.iter().map(decode).collect())
    }

    /// Sends it to the next leader. If that fails, the leases only last longer.
    pub async fn send<M: StateMachine>(self, handle: Handle<M>) {
        let level = handle.with_status(|status| status.applied_state.versions().feature_level);
        if level < QUICK_ELECTIONS_LEVEL {
            return;
        }
        for call in self.calls() {
            if handle.call_leader(call).await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_leader_of_the_next_term_accepts_a_handover() {
        let remainder = |id| Remainder { id, instance: 7, left: Duration::from_millis(1500) };
        let handover = Handover { term: 4, remainders: (0..10_000).map(remainder).collect() };
        let calls: Vec<Bytes> = handover.calls().collect();
        let accepted = calls.iter().flat_map(|call| Handover::accept(call, 5).unwrap());
        assert_eq!((calls.len(), accepted.collect()), (2, handover.remainders.clone()));

        assert_eq!([4, 6].map(|term| Handover::accept(&calls[1], term)), [None, None]);
        assert_eq!(Handover::accept(&calls[1][..20], 5), None);
    }
}
