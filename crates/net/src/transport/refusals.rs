//! Remembers reported rejections, so that a peer that keeps dialling does not fill the log.

use std::collections::BTreeMap;
use std::time::Duration;

use jangada_raft::NodeId;
use tokio::time::Instant;

use crate::handshake::RefusalCode;

/// The most remembered rejections. Beyond this, all are forgotten, so some are repeated early.
const REMEMBERED_MAX: usize = 256;

/// How long a member must stay unknown before that is reported. The members learn of a new one at
/// different moments, so a healthy addition causes some rejections too.
const UNKNOWN_GRACE: Duration = Duration::from_secs(1);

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
    /// When a member was first rejected as unknown, since a peer was last accepted.
    unknown_since: Option<Instant>,
}

impl Refusals {
    pub(super) fn new(interval: Duration) -> Refusals {
        Refusals { interval, reported: BTreeMap::new(), unknown_since: None }
    }

    /// Whether a healthy change of members causes this rejection too, and it is still unreported.
    pub(super) fn may_pass(&self, key: RefusalKey) -> bool {
        matches!(key.code, RefusalCode::WrongMember | RefusalCode::UnknownMember)
            && !self.reported.contains_key(&key)
    }

    /// Whether to report this rejection at `now`. If so, records it as reported.
    pub(super) fn should_report(&mut self, key: RefusalKey, now: Instant) -> bool {
        if key.code == RefusalCode::UnknownMember {
            let since = *self.unknown_since.get_or_insert(now);
            if now.duration_since(since) < UNKNOWN_GRACE {
                return false;
            }
        }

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
        self.unknown_since = None;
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
    fn an_unknown_member_is_reported_only_if_it_stays_unknown() {
        let mut refusals = Refusals::new(Duration::from_secs(60));
        let start = Instant::now();
        let key = RefusalKey { peer: None, by: By::Us, code: RefusalCode::UnknownMember };
        assert!(!refusals.should_report(key, start));
        refusals.forget(NodeId(4));

        let later = start + Duration::from_secs(600);
        assert!(!refusals.should_report(key, later));
        assert!(refusals.should_report(key, later + UNKNOWN_GRACE));
    }

    #[test]
    fn only_the_first_report_of_a_replaced_member_may_pass() {
        let mut refusals = Refusals::new(Duration::from_secs(60));
        let key = RefusalKey { peer: Some(NodeId(2)), by: By::Us, code: RefusalCode::WrongMember };
        assert!(!refusals.may_pass(RefusalKey { code: RefusalCode::Cluster, ..key }));
        assert!(refusals.may_pass(key));
        refusals.should_report(key, Instant::now());
        assert!(!refusals.may_pass(key));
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
