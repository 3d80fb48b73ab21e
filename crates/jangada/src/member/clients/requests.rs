//! The pending table of all requests to the leader: proposals, reads, admin requests, leader calls.
//!
//! Invariants:
//! 1. A sent request goes back to waiting only if it is [`Idempotent`].
//! 2. A request is answered once: whatever answers it takes it out of the table.

use std::collections::VecDeque;

use jangada_raft::NodeId;

use crate::member::RequestId;

/// Requests as `W` while they wait for a leader, and as `S` once they are sent.
#[derive(Debug)]
pub(in crate::member) struct LeaderRequests<W, S> {
    pub(in crate::member) waiting: Pending<W>,
    pub(in crate::member) sent: Pending<S>,
}

/// A sent request that may reach a leader more than once.
pub(in crate::member) trait Idempotent<W> {
    fn into_waiting(self) -> Pending<W>;
}

impl<W, S> Default for LeaderRequests<W, S> {
    fn default() -> Self {
        LeaderRequests { waiting: Pending::default(), sent: Pending::default() }
    }
}

impl<W, S> LeaderRequests<W, S> {
    pub(in crate::member) fn len(&self) -> usize {
        self.waiting.len() + self.sent.len()
    }

    pub(in crate::member) fn next_us(&self) -> Option<u64> {
        earliest([self.waiting.next_us(), self.sent.next_us()])
    }
}

impl<W, S: Idempotent<W>> LeaderRequests<W, S> {
    /// Repeats the sent requests that are due by `until_us`. They keep their first deadlines.
    pub(in crate::member) fn retry(&mut self, until_us: u64) {
        self.sent.expire(until_us, |sent| {
            for (request, deadline_us) in sent.into_waiting().take_all() {
                self.waiting.push(request, deadline_us);
            }
        });
    }
}

pub(in crate::member) fn earliest<const N: usize>(deadlines_us: [Option<u64>; N]) -> Option<u64> {
    deadlines_us.into_iter().flatten().min()
}

/// Requests with their deadlines, in the order of their arrival.
#[derive(Debug)]
pub(in crate::member) struct Pending<R> {
    queue: VecDeque<(R, u64)>,
    /// Usually the deadlines rise, and finding the next needs no scan.
    is_unordered: bool,
}

impl<R> Default for Pending<R> {
    fn default() -> Self {
        Pending { queue: VecDeque::new(), is_unordered: false }
    }
}

impl<R> Pending<R> {
    pub(in crate::member) fn len(&self) -> usize {
        self.queue.len()
    }

    pub(in crate::member) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(in crate::member) fn iter(&self) -> impl Iterator<Item = &R> {
        self.queue.iter().map(|(request, _)| request)
    }

    pub(in crate::member) fn iter_mut(&mut self) -> impl Iterator<Item = &mut R> {
        self.queue.iter_mut().map(|(request, _)| request)
    }

    pub(super) fn last_mut(&mut self) -> Option<(&mut R, u64)> {
        self.queue.back_mut().map(|(request, deadline_us)| (request, *deadline_us))
    }

    pub(in crate::member) fn push(&mut self, request: R, deadline_us: u64) {
        let breaks_order = |(_, last_us): &(R, u64)| self.is_unordered || deadline_us < *last_us;
        self.is_unordered = self.queue.back().is_some_and(breaks_order);
        self.queue.push_back((request, deadline_us));
    }

    pub(in crate::member) fn next_us(&self) -> Option<u64> {
        let mut deadlines = self.queue.iter().map(|(_, deadline_us)| *deadline_us);
        if self.is_unordered { deadlines.min() } else { deadlines.next() }
    }

    pub(in crate::member) fn free_spare_capacity(&mut self) {
        self.queue.shrink_to_fit();
    }

    pub(super) fn shorten_deadlines(&mut self, to_us: u64) {
        self.queue.iter_mut().for_each(|(_, deadline_us)| *deadline_us = to_us.min(*deadline_us));
    }

    pub(super) fn pop_if(&mut self, passes: impl FnOnce(&R) -> bool) -> Option<R> {
        self.queue.front().filter(|(request, _)| passes(request))?;
        self.queue.pop_front().map(|(request, _)| request)
    }

    pub(super) fn take_all(&mut self) -> VecDeque<(R, u64)> {
        std::mem::take(&mut self.queue)
    }

    pub(super) fn take_each(
        &mut self,
        is_taken: impl Fn(&R, u64) -> bool,
        mut take: impl FnMut(R),
    ) {
        for _ in 0..self.queue.len() {
            match self.queue.pop_front().expect("the queue holds the counted items") {
                (request, deadline_us) if is_taken(&request, deadline_us) => take(request),
                kept => self.queue.push_back(kept),
            }
        }
    }

    pub(in crate::member) fn take(&mut self, is_taken: impl Fn(&R) -> bool) -> Vec<R> {
        let mut taken = Vec::new();
        self.take_each(|request, _| is_taken(request), |request| taken.push(request));
        taken
    }

    pub(super) fn expire(&mut self, now_us: u64, mut take: impl FnMut(R)) {
        if self.is_unordered {
            return self.take_each(|_, deadline_us| deadline_us <= now_us, take);
        }
        while self.queue.front().is_some_and(|(_, deadline_us)| *deadline_us <= now_us) {
            take(self.queue.pop_front().expect("the queue is not empty").0);
        }
    }

    pub(super) fn take_expired(&mut self, now_us: u64) -> Vec<R> {
        let mut expired = Vec::new();
        self.expire(now_us, |request| expired.push(request));
        expired
    }
}

/// A sent request whose response names its ID.
#[derive(Debug)]
pub(in crate::member) struct Sent<R> {
    pub(in crate::member) request_id: RequestId,
    pub(in crate::member) leader: NodeId,
    pub(in crate::member) request: R,
}

impl<R> Pending<Sent<R>> {
    pub(in crate::member) fn insert(&mut self, sent: Sent<R>, deadline_us: u64) {
        assert!(self.get_mut(sent.request_id).is_none(), "requests invariant 1");
        self.push(sent, deadline_us);
    }

    pub(in crate::member) fn get_mut(&mut self, request_id: RequestId) -> Option<&mut R> {
        self.iter_mut().find(|sent| sent.request_id == request_id).map(|sent| &mut sent.request)
    }

    pub(in crate::member) fn remove(&mut self, request_id: RequestId) -> Option<R> {
        let at = self.iter().position(|sent| sent.request_id == request_id)?;
        self.queue.remove(at).map(|(sent, _)| sent.request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Idempotent<char> for Pending<char> {
        fn into_waiting(self) -> Pending<char> {
            self
        }
    }

    #[test]
    fn a_repeated_request_expires_at_its_first_deadline_although_it_waits_after_newer_ones() {
        let mut requests = LeaderRequests::<char, Pending<char>>::default();
        requests.waiting.push('a', 50);
        requests.sent.push(std::mem::take(&mut requests.waiting), 10);
        requests.waiting.push('b', 60);
        requests.retry(9);
        assert_eq!(requests.next_us(), Some(10));
        requests.retry(10);
        requests.waiting.push('c', 70);
        assert_eq!(requests.next_us(), Some(50));
        assert_eq!(requests.waiting.take_expired(50), ['a']);
        assert_eq!(requests.waiting.take_expired(70), ['b', 'c']);
    }
}
