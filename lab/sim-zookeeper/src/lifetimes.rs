//! Checks how long sessions live.
//!
//! 1. A session outlives its client's belief in it. Time in which no touch could be taken does not
//!    count.
//! 2. While one leader serves, a session ends at most [`LATE_US_MAX`] after its timeout, counted
//!    from its client's last request. Whatever its member has sent since then does not matter.

use std::collections::{BTreeMap, BTreeSet};

use jangada_sim::World;
use jangada_sim::invariants::Violation;
use jangada_sim::world::DRIFT;
use jangada_sim::world::timeliness::{Served, most_us};

use crate::Tree;

/// That is less than ZooKeeper's default tick of two seconds, because these sessions are short.
const LATE_US_MAX: u64 = 700_000;

/// The last request of a session's client.
#[derive(Clone, Copy, Debug)]
struct Request {
    /// The process that has received it.
    host: u64,
    timeout_us: u64,
    served: Served,
    /// The longest time that a touch or a handshake has taken to reach the leader since then.
    transit_us: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Lifetimes {
    /// Until which renewable time each session's client may assume that the session exists.
    believed_until_us: BTreeMap<i64, u64>,
    /// The sessions that have ended on at least one member.
    ended: BTreeSet<i64>,
    requests: BTreeMap<i64, Request>,
}

impl Lifetimes {
    /// Records that the process `host` has received something from a session's client.
    pub(crate) fn requested(&mut self, session: i64, host: u64, timeout_us: u64, served: Served) {
        self.requests.insert(session, Request { host, timeout_us, served, transit_us: 0 });
    }

    /// Exempts a session from invariant 2 until its next request. Its handshake restarts the
    /// timeout whenever it is applied, and only its response tells when that was.
    pub(crate) fn connecting(&mut self, session: i64) {
        self.requests.remove(&session);
    }

    /// Records that what the process `host` knows about its clients has been held up for this long.
    pub(crate) fn delayed(&mut self, host: u64, transit_us: u64) {
        for request in self.requests.values_mut().filter(|request| request.host == host) {
            request.transit_us = request.transit_us.max(transit_us);
        }
    }

    /// Records that a session's client has received something. It relies on its session for two
    /// thirds of the timeout from now. The member's clock may be slow, and the leader's fast.
    pub(crate) fn answered(&mut self, session: i64, timeout_us: u64, world: &World<Tree>) {
        let belief_us = timeout_us * 2 / 3 - timeout_us * 2 * DRIFT / 1_000_000;
        self.believed_until_us.insert(session, world.renewable_us() + belief_us);
    }

    pub(crate) fn ended(&mut self, session: i64) {
        self.ended.insert(session);
    }

    pub(crate) fn has_ended(&self, session: i64) -> bool {
        self.ended.contains(&session)
    }

    pub(crate) fn check(&mut self, world: &World<Tree>) -> Result<(), Violation> {
        let now_us = world.renewable_us();
        self.believed_until_us.retain(|_, until_us| now_us < *until_us);
        if let Some((session, until_us)) =
            self.believed_until_us.iter().find(|(session, _)| self.ended.contains(session))
        {
            let left_us = until_us - now_us;
            return Err(Violation {
                invariant: "a session outlives its client's belief in it",
                seen: format!("{session:#x} has ended, but its client waits {left_us} us more"),
            });
        }

        self.requests.retain(|session, _| !self.ended.contains(session));
        let served = world.served();
        let is_overdue = |Request { timeout_us, served: then, transit_us, .. }: &Request| {
            served.since(*then) > most_us(*timeout_us) + transit_us + LATE_US_MAX
        };
        match self.requests.iter().find(|(_, request)| is_overdue(request)) {
            None => Ok(()),
            Some((session, request)) => Err(Violation {
                invariant: "a dead client's session ends on time",
                seen: format!("{session:#x} is there at {served:?}, after {request:?}"),
            }),
        }
    }
}
