//! Admin requests and leader calls, until they are answered or expire.
//!
//! Invariants:
//! 1. A request is sent to one leader at most, and never goes back to waiting.
//! 2. A request is answered once: whatever answers it takes it out of the table.

use std::collections::{BTreeMap, VecDeque};

use jangada_raft::NodeId;

use super::RequestId;

/// Requests as `W` while they wait for a leader, and as `S` once they are sent.
#[derive(Debug)]
pub(super) struct LeaderRequests<W, S> {
    /// Each with the time at which it expires, the first to expire first.
    waiting: VecDeque<(W, u64)>,
    sent: BTreeMap<RequestId, Sent<S>>,
}

#[derive(Debug)]
pub(super) struct Sent<S> {
    pub(super) request: S,
    pub(super) leader: NodeId,
    pub(super) in_doubt_us: u64,
}

impl<W, S> Default for LeaderRequests<W, S> {
    fn default() -> Self {
        LeaderRequests { waiting: VecDeque::new(), sent: BTreeMap::new() }
    }
}

impl<W, S> LeaderRequests<W, S> {
    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.sent.len()
    }

    pub(super) fn wait(&mut self, request: W, expires_us: u64) {
        self.waiting.push_back((request, expires_us));
    }

    pub(super) fn take_waiting(&mut self) -> VecDeque<(W, u64)> {
        std::mem::take(&mut self.waiting)
    }

    pub(super) fn insert_sent(&mut self, request_id: RequestId, sent: Sent<S>) {
        let before = self.sent.insert(request_id, sent);
        assert!(before.is_none(), "requests invariant 1");
    }

    pub(super) fn sent_mut(&mut self) -> &mut BTreeMap<RequestId, Sent<S>> {
        &mut self.sent
    }

    pub(super) fn take_sent(&mut self, is_taken: impl Fn(&Sent<S>) -> bool) -> Vec<(RequestId, S)> {
        if self.sent.is_empty() {
            return Vec::new();
        }
        let taken = self.sent.iter().filter(|(_, sent)| is_taken(sent));
        let request_ids: Vec<RequestId> = taken.map(|(request_id, _)| *request_id).collect();
        let remove =
            |request_id: RequestId| Some((request_id, self.sent.remove(&request_id)?.request));
        request_ids.into_iter().filter_map(remove).collect()
    }

    pub(super) fn take_expired(&mut self, now_us: u64) -> Vec<W> {
        if self.waiting.is_empty() {
            return Vec::new();
        }
        let is_late = |(_, expires_us): &&(W, u64)| *expires_us <= now_us;
        let late = self.waiting.iter().take_while(is_late).count();
        self.waiting.drain(..late).map(|(request, _)| request).collect()
    }

    pub(super) fn next_us(&self) -> Option<u64> {
        let waiting = self.waiting.front().map(|(_, expires_us)| *expires_us);
        self.sent.values().map(|sent| sent.in_doubt_us).chain(waiting).min()
    }
}
