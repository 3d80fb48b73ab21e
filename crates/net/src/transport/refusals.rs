//! Remembers reported rejections, so that a peer that keeps dialling does not fill the log.

use std::collections::BTreeMap;
use std::time::Duration;

use jangada_raft::NodeId;
use tokio::time::Instant;

use crate::handshake::RefusalCode;

/// The most remembered rejections. Beyond this, all are forgotten, so some are repeated early.
const REMEMBERED_MAX: usize = 256;

/// What makes two rejections the same for the rate limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct RefusalKey {
    pub(super) peer: Option<NodeId>,
    pub(super) by: By,
    pub(super) code: RefusalCode,
}

/// The side that rejected a connection: this member or the other one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum By {
    Us,
    Them,
}

/// When each rejection was last reported.
#[derive(Debug)]
pub(super) struct Refusals {
    interval: Duration,
    reported: BTreeMap<RefusalKey, Instant>,
}

impl Refusals {
    pub(super) fn new(interval: Duration) -> Refusals {
        Refusals { interval, reported: BTreeMap::new() }
    }

    /// Whether to report this rejection at `now`. If so, records it as reported.
    pub(super) fn should_report(&mut self, key: RefusalKey, now: Instant) -> bool {
        if let Some(last) = self.reported.get(&key)
            && now.duration_since(*last) < self.interval
        {
            return false;
        }
        if self.reported.len() >= REMEMBERED_MAX {
            self.reported.clear();
        }
        self.reported.insert(key, now);
        true
    }

    /// The peer was accepted, so its next rejection is reported again.
    pub(super) fn forget(&mut self, peer: NodeId) {
        self.reported.retain(|key, _| key.peer != Some(peer));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_rejections_are_reported_once_per_interval() {
        let mut refusals = Refusals::new(Duration::from_secs(60));
        let start = Instant::now();
        let key = RefusalKey { peer: Some(NodeId(2)), by: By::Us, code: RefusalCode::Incarnation };
        assert!(refusals.should_report(key, start));
        assert!(!refusals.should_report(key, start + Duration::from_secs(59)));
        assert!(refusals.should_report(RefusalKey { by: By::Them, ..key }, start));
        assert!(refusals.should_report(key, start + Duration::from_secs(60)));
        refusals.forget(NodeId(2));
        assert!(refusals.should_report(key, start + Duration::from_secs(61)));
    }

    #[test]
    fn remembered_rejections_are_bounded() {
        let mut refusals = Refusals::new(Duration::from_secs(60));
        let start = Instant::now();
        for id in 0..10_000 {
            let peer = Some(NodeId(id));
            refusals
                .should_report(RefusalKey { peer, by: By::Us, code: RefusalCode::Cluster }, start);
        }
        assert!(refusals.reported.len() <= REMEMBERED_MAX);
    }
}
