//! The limits that all hosted members of a host share.
//!
//! A member's limits suit a process with one group. A thousand members that each had them could
//! hold a thousand times as much, so they count once for the whole host. Equal parts would starve a
//! busy group among idle ones, and a plain total would let one stuck group block all others. So
//! there is one rule: a member may hold up to four times what is still free. Alone it gets four
//! fifths of a budget, a second member gets four fifths of the rest, and so on. Whoever asks also
//! lets a member hold one item at any time, so that every group makes progress.
//!
//! The event threads share the counters without a lock. Members that grow at the same moment may
//! therefore exceed a total by what they add in one step.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::member::Options;
use crate::member::clients::proposals::UNSETTLED_BYTES_MAX;
use crate::member::snapshots::TRANSFERS_MAX;

/// Limits the bytes of proposals that the loop has not taken from the handles yet. It takes them
/// every few milliseconds unless an inline state machine blocks it. Clients then time out and
/// retry, and no other limit counts the commands that they have abandoned.
pub(crate) const QUEUED_BYTES_MAX: usize = 256 << 20;

/// What a budget counts.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Resource {
    /// The bytes of entries that leaders keep for lagging followers.
    Cached,
    /// The bytes of all entries in memory, most of which are not durable or not applied yet.
    Unsettled,
    /// The bytes of commands that wait for a leader, or for room in its log.
    Held,
    /// The bytes of proposals in the handles' queues.
    Queued,
    /// The snapshots that are being sent to other hosts.
    Sending,
    /// The snapshots that are being received from other hosts.
    Receiving,
}

const RESOURCES: usize = Resource::Receiving as usize + 1;

/// The memory and the snapshot transfers that the hosted members of one host may use together.
#[derive(Debug)]
pub struct Budgets {
    totals: [u64; RESOURCES],
    used: [AtomicU64; RESOURCES],
    /// Until when the chunks that were sent so far use up the rate of snapshots, in monotonic
    /// microseconds. All event threads have the same clock.
    snapshots_until_us: AtomicU64,
    /// The same for the comparisons of states.
    comparisons_until_us: AtomicU64,
}

impl Budgets {
    /// Budgets that are as large as the limits of a single member with these options.
    #[must_use]
    pub fn new(options: &Options) -> Budgets {
        let mut totals = [0; RESOURCES];
        let cached = options.entry_cache_bytes_max;
        for (resource, total) in [
            (Resource::Cached, cached),
            (Resource::Unsettled, cached.saturating_add(UNSETTLED_BYTES_MAX)),
            (Resource::Held, options.held_bytes_max),
            (Resource::Queued, QUEUED_BYTES_MAX as u64),
            (Resource::Sending, TRANSFERS_MAX as u64),
            (Resource::Receiving, TRANSFERS_MAX as u64),
        ] {
            totals[resource as usize] = total;
        }
        let (used, snapshots_until_us, comparisons_until_us) = Default::default();
        Budgets { totals, used, snapshots_until_us, comparisons_until_us }
    }

    /// Returns when a comparison of states may begin, after which the next waits for `pause_us`.
    pub(in crate::member) fn queue_comparison(&self, now_us: u64, pause_us: u64) -> u64 {
        self.comparisons_until_us.fetch_max(now_us, Ordering::Relaxed);
        self.comparisons_until_us.fetch_add(pause_us, Ordering::Relaxed)
    }

    /// Charges a chunk that uses the rate of snapshots for `duration_us`. Returns when its sender
    /// may send the next one. Senders thus take turns.
    pub(in crate::member) fn charge_chunk(&self, now_us: u64, duration_us: u64) -> u64 {
        self.snapshots_until_us.fetch_max(now_us, Ordering::Relaxed);
        self.snapshots_until_us.fetch_add(duration_us, Ordering::Relaxed) + duration_us
    }
}

/// What one member holds of each budget. Dropping this gives it back.
#[derive(Debug)]
pub(crate) struct Shares {
    budgets: Arc<Budgets>,
    held: [u64; RESOURCES],
}

impl Shares {
    pub(crate) fn new(budgets: Arc<Budgets>) -> Shares {
        Shares { budgets, held: [0; RESOURCES] }
    }

    pub(in crate::member) fn budgets(&self) -> &Arc<Budgets> {
        &self.budgets
    }

    /// The most bytes that this member may hold now: four times what would then be free.
    pub(crate) fn allowance(&self, resource: Resource) -> u64 {
        self.available(resource) / 5 * 4
    }

    /// What the other members have left of a budget.
    pub(in crate::member) fn available(&self, resource: Resource) -> u64 {
        let at = resource as usize;
        let others = self.budgets.used[at].load(Ordering::Relaxed) - self.held[at];
        self.budgets.totals[at].saturating_sub(others)
    }

    /// Records how much this member holds.
    pub(crate) fn set(&mut self, resource: Resource, amount: u64) {
        let at = resource as usize;
        let before = std::mem::replace(&mut self.held[at], amount);
        if before != amount {
            // The addition wraps around, so it also subtracts.
            self.budgets.used[at].fetch_add(amount.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// Takes the one slot for a transfer that a member may have. Returns false if none is free.
    pub(in crate::member) fn take_slot(&mut self, resource: Resource) -> bool {
        let at = resource as usize;
        if self.held[at] > 0 {
            return true;
        }
        let used_before = self.budgets.used[at].fetch_add(1, Ordering::Relaxed);
        self.held[at] = 1;
        if used_before >= self.budgets.totals[at] {
            self.set(resource, 0);
        }
        self.held[at] > 0
    }
}

impl Drop for Shares {
    fn drop(&mut self) {
        for (used, held) in self.budgets.used.iter().zip(self.held) {
            used.fetch_sub(held, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> [Shares; 3] {
        let options = Options { held_bytes_max: 1000, ..Options::default() };
        let budgets = Arc::new(Budgets::new(&options));
        std::array::from_fn(|_| Shares::new(budgets.clone()))
    }

    #[test]
    fn a_member_gets_most_of_what_the_others_have_left_but_never_all() {
        let [mut first, mut second, third] = three();
        first.set(Resource::Held, 800);
        assert_eq!([&first, &second].map(|budget| budget.allowance(Resource::Held)), [800, 160]);
        second.set(Resource::Held, 160);
        assert_eq!(third.allowance(Resource::Held), 32);
        first.set(Resource::Held, 340);
        assert_eq!(third.allowance(Resource::Held), 400);
        drop((first, second));
        assert_eq!(third.allowance(Resource::Held), 800);
    }

    #[test]
    fn a_third_transfer_waits_for_a_free_slot() {
        let mut members = three();
        let taken = members.each_mut().map(|member| member.take_slot(Resource::Sending));
        assert_eq!(taken, [true, true, false]);
        members[0].set(Resource::Sending, 0);
        assert!(members[2].take_slot(Resource::Sending));
    }

    #[test]
    fn senders_of_snapshots_share_one_rate() {
        let budgets = Budgets::new(&Options::default());
        assert_eq!([budgets.charge_chunk(100, 10), budgets.charge_chunk(100, 10)], [110, 120]);
        assert_eq!(budgets.charge_chunk(500, 10), 510, "an idle time earns no credit");
    }
}
