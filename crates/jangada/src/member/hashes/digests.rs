//! When a member computes the digest of its whole state.
//!
//! All members must look at the state after the same entry. So the leader names the last entry of
//! its log, which no member has passed yet. Each member pauses there just long enough to take a
//! view, and another thread computes the digest.
//!
//! A digest costs as much as the state is large, so the leader asks the less often, the larger the
//! state is. The hosted groups of a host also share that allowance.

use jangada_raft::{Index, NodeId};

use crate::machine::snapshot::StateDigest;
use crate::member::hosted::budgets::Budgets;

/// The pause between two comparisons is this many times their estimated cost.
const PAUSE_PER_COST: u64 = 100;

/// The estimated cost of a comparison apart from its state: some steps, a job and two messages.
const BASE_COST_US: u64 = 200;

/// How many single values, and how many bytes, are cloned, hashed and freed in a microsecond.
const VALUES_PER_US: u64 = 10;
const BYTES_PER_US: u64 = 500;

/// The shortest pause between two comparisons.
const PAUSE_US_MIN: u64 = 1_000_000;

/// A member's own digests. Times are monotonic microseconds.
#[derive(Debug, Default)]
pub(super) struct Digests {
    /// The request that this member works on.
    request: Option<Request>,
    /// The last digest, and the entry after which it was taken.
    last: Option<(Index, StateDigest)>,
    /// On a leader: no comparison begins before this time.
    pause_until_us: u64,
    /// Whether `pause_until_us` includes this group's turn among those of its host.
    has_turn: bool,
}

#[derive(Clone, Copy, Debug)]
struct Request {
    index: Index,
    from: NodeId,
    /// Whether the view has been taken.
    is_running: bool,
}

impl Digests {
    pub(super) fn at(&self, index: Index) -> Option<u64> {
        self.last.filter(|(at, _)| *at == index).map(|(_, state)| state.digest)
    }

    /// The size of the state at the last digest.
    pub(super) fn state_bytes(&self) -> Option<u64> {
        self.last.map(|(_, state)| state.bytes)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.request.is_none()
    }

    /// Takes on a request, unless an earlier one is open. A member that lags thus still answers
    /// some of them.
    pub(super) fn request(&mut self, index: Index, from: NodeId) {
        self.request.get_or_insert(Request { index, from, is_running: false });
    }

    /// The entry after which a view must be taken.
    pub(super) fn awaited(&self) -> Option<Index> {
        Some(self.request.filter(|request| !request.is_running)?.index)
    }

    /// Returns whether a view of the state at `applied` must be taken now. A request whose entry
    /// was passed is dropped.
    pub(super) fn begin(&mut self, applied: Index) -> bool {
        self.request.take_if(|request| !request.is_running && request.index < applied);
        let is_due = self.awaited() == Some(applied);
        if let Some(request) = &mut self.request {
            request.is_running |= is_due;
        }
        is_due
    }

    /// Records the result of the running request. Returns its index, and who has made it.
    pub(super) fn finish(&mut self, state: StateDigest, now_us: u64) -> Option<(Index, NodeId)> {
        let Request { index, from, .. } = self.request.take_if(|request| request.is_running)?;
        self.last = Some((index, state));
        self.pause(now_us);
        Some((index, from))
    }

    /// Drops the request of a former leader, whose entry may never be committed.
    pub(super) fn leadership_changed(&mut self) {
        self.request.take_if(|request| !request.is_running);
    }

    pub(super) fn pause_until_us(&self) -> u64 {
        self.pause_until_us
    }

    /// On a leader with something to compare: returns whether a comparison may begin now.
    pub(super) fn take_turn(&mut self, budgets: Option<&Budgets>, now_us: u64) -> bool {
        if now_us < self.pause_until_us {
            return false;
        }
        if let Some(budgets) = budgets.filter(|_| !self.has_turn) {
            self.has_turn = true;
            self.pause_until_us = budgets.queue_comparison(now_us, self.pause_for_cost_us());
            if now_us < self.pause_until_us {
                return false;
            }
        }
        self.has_turn = false;
        self.pause(now_us);
        true
    }

    /// Ends the pause, although not the wait for this group's turn.
    pub(super) fn hasten(&mut self) {
        if !self.has_turn {
            self.pause_until_us = 0;
        }
    }

    fn pause(&mut self, now_us: u64) {
        self.pause_until_us = now_us + self.pause_for_cost_us().max(PAUSE_US_MIN);
    }

    fn pause_for_cost_us(&self) -> u64 {
        let state_us = self
            .last
            .map_or(0, |(_, state)| state.values / VALUES_PER_US + state.bytes / BYTES_PER_US);
        (BASE_COST_US + state_us) * PAUSE_PER_COST
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::Options;

    #[test]
    fn a_large_state_is_compared_less_often() {
        let pause_us = |bytes| {
            let mut digests = Digests::default();
            digests.request(Index(3), NodeId(1));
            assert!(!digests.begin(Index(2)) && digests.begin(Index(3)));
            digests.finish(StateDigest { digest: 0, values: 1, bytes }, 0);
            digests.pause_until_us()
        };
        assert_eq!([pause_us(1000), pause_us(1_000_000_000)], [1_000_000, 200_020_000]);
    }

    #[test]
    fn the_groups_of_a_host_take_turns() {
        let budgets = Budgets::new(&Options::default());
        let mut groups: [Digests; 3] = Default::default();
        let mut turns =
            |at_us| groups.each_mut().map(|group| group.take_turn(Some(&budgets), at_us));
        assert_eq!(turns(0), [true, false, false]);
        assert_eq!(turns(20_000), [false, true, false]);
        assert_eq!(turns(40_000), [false, false, true]);
    }
}
