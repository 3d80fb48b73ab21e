//! Checks how long leases live.
//!
//! A client may rely on the remaining time in a response, counted from its request. Times are
//! simulated times. The checks allow for the drift of the lessor's clock.
//!
//! 1. A lease does not expire before the time promised by a grant, a renewal or a query. Time
//!    in which it could not be renewed does not count.
//! 2. Only an existing lease can be renewed, and it then has its granted TTL.
//! 3. The remaining time in a response is no less than what was promised before.
//! 4. While one leader serves, a lease expires at most two seconds after its TTL. That starts at
//!    the last renewal, or an election timeout after the leader's election.

use std::collections::BTreeMap;

use bytes::Bytes;
use jangada_raft::Index;
use jangada_sim::invariants::Violation;
use jangada_sim::world::timeliness::{self, Served, most_us};

/// The name of invariant 1 in reports.
const EARLY: &str = "leases never end early";
/// The name of invariants 2 and 3 in reports.
const FENCED: &str = "leases are renewed while they are there";
/// The name of invariant 4 in reports.
const LATE: &str = "leases without keep-alives expire";

/// The time to remove an expired lease: a step of the lessor, a retry after half a second, and a
/// round of the log.
const SLACK_US: u64 = 2_000_000;

/// A new leader extends leases by this much.
const ELECTION_TIMEOUT_US: u64 = 1_000_000;

const SECOND_US: u64 = 1_000_000;

/// One lease from its grant to its end. An ID can be granted again, so it may have several
/// lifetimes.
#[derive(Clone, Debug)]
struct Lifetime {
    granted: Index,
    ttl: i64,
    begun_us: u64,
    ended: Option<End>,
    /// The latest time until which a client may rely on the lease.
    promised_us: u64,
    /// The same in renewable time.
    renewable_until_us: u64,
    /// When a renewal last reached a lessor, or else the grant.
    touched: Served,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct End {
    at_us: u64,
    /// Whether it expired, and was not revoked by a client.
    expired: bool,
}

/// The response to a query of the remaining time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TimeToLive {
    /// The lease.
    pub id: i64,
    /// The remaining seconds; -1 if the lease does not exist.
    pub ttl: i64,
    /// The TTL with which it was granted, in seconds.
    pub granted_ttl: i64,
    /// Its keys, if the request asked for them.
    pub keys: Vec<Bytes>,
}

/// The times of a request and its response.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    /// The time of the request, in microseconds.
    pub asked_us: u64,
    /// The time of the response, in microseconds.
    pub told_us: u64,
}

/// Records the promises for each lease.
#[derive(Clone, Debug, Default)]
pub struct LeaseChecker {
    lifetimes: BTreeMap<i64, Vec<Lifetime>>,
    /// The time so far in which no lease could be renewed.
    outage_us: u64,
    served: Served,
}

/// The simulated time in which the fastest clock counts `seconds`.
fn least_us(seconds: i64) -> u64 {
    timeliness::least_us(u64::try_from(seconds).unwrap_or_default().saturating_mul(SECOND_US))
}

fn violated(invariant: &'static str, seen: String) -> Violation {
    Violation { invariant, seen }
}

impl Lifetime {
    /// Whether it existed at some moment of the span.
    fn meets(&self, span: Span) -> bool {
        self.begun_us <= span.told_us && self.ended.is_none_or(|end| span.asked_us <= end.at_us)
    }

    /// Whether it existed during the whole span.
    fn fills(&self, span: Span) -> bool {
        self.begun_us < span.asked_us && self.ended.is_none_or(|end| span.told_us < end.at_us)
    }

    /// Whether it has not expired before `until_us`. A revocation breaks no promise.
    fn keeps(&self, until_us: u64) -> bool {
        self.ended.is_none_or(|end| !end.expired || until_us <= end.at_us)
    }
}

impl LeaseChecker {
    /// Sets the world's clocks: by how much the renewable time is behind, and the served time.
    pub fn set_clocks(&mut self, outage_us: u64, served: Served) {
        (self.outage_us, self.served) = (outage_us, served);
    }

    /// Records that a renewal has reached a lessor, whatever becomes of its response.
    pub fn touched(&mut self, id: i64) {
        if let Some(lifetime) = self.lifetimes.get_mut(&id).and_then(|all| all.last_mut()) {
            lifetime.touched = self.served;
        }
    }

    /// Records a grant.
    pub fn granted(&mut self, id: i64, granted: Index, ttl: i64, now_us: u64) {
        let promised_us = now_us.saturating_add(least_us(ttl));
        let lifetime = Lifetime {
            granted,
            ttl,
            begun_us: now_us,
            ended: None,
            promised_us,
            renewable_until_us: promised_us - self.outage_us,
            touched: self.served,
        };
        self.lifetimes.entry(id).or_default().push(lifetime);
    }

    /// Records the end of a lease.
    ///
    /// # Errors
    /// Invariant 1.
    pub fn ended(&mut self, id: i64, expired: bool, now_us: u64) -> Result<(), Violation> {
        let lifetime = self.lifetimes.get_mut(&id).and_then(|lifetimes| lifetimes.last_mut());
        let lifetime = lifetime.expect("the model ends what was granted");
        lifetime.ended = Some(End { at_us: now_us, expired });
        let until_us =
            lifetime.promised_us.max(lifetime.renewable_until_us.saturating_add(self.outage_us));
        if expired && now_us < until_us {
            let (granted, ttl, early_us) = (lifetime.granted, lifetime.ttl, until_us - now_us);
            return Err(violated(
                EARLY,
                format!(
                    "lease {id} of entry {granted}, granted for {ttl} s, is ended {early_us} us \
                     before the time that was promised"
                ),
            ));
        }
        Ok(())
    }

    /// Checks the response to a keep-alive: a TTL in seconds, or 0 if the lease does not exist.
    ///
    /// # Errors
    /// Invariant 2.
    pub fn renewed(&mut self, id: i64, ttl: i64, span: Span) -> Result<(), Violation> {
        if ttl == 0 {
            return self.gone(id, span);
        }
        self.promise(id, ttl, ttl, span)
    }

    /// Until when the lease was promised to live, for [`LeaseChecker::remains`].
    #[must_use]
    pub fn promised_us(&self, id: i64) -> u64 {
        let lifetime = self.lifetimes.get(&id).and_then(|lifetimes| lifetimes.last());
        lifetime.map_or(0, |lifetime| lifetime.promised_us)
    }

    /// Checks a response with the remaining time. `promised_us` is the promise at the time of the
    /// request.
    ///
    /// # Errors
    /// Invariants 2 and 3.
    pub fn remains(
        &mut self,
        response: &TimeToLive,
        promised_us: u64,
        span: Span,
    ) -> Result<(), Violation> {
        let TimeToLive { id, ttl, granted_ttl, .. } = *response;
        if ttl == -1 && granted_ttl == 0 && response.keys.is_empty() {
            return self.gone(id, span);
        }
        if ttl < 0 || granted_ttl < ttl {
            return Err(violated(FENCED, format!("{response:?}")));
        }
        let lifetimes = self.lifetimes.get(&id).into_iter().flatten();
        let overlapping: Vec<&Lifetime> =
            lifetimes.filter(|lifetime| lifetime.meets(span)).collect();
        if let [only] = overlapping[..]
            && only.begun_us < span.asked_us
        {
            // Responses contain whole seconds.
            let promised_us = promised_us.saturating_sub(span.told_us);
            let told_us = u64::try_from(ttl + 1).unwrap_or_default().saturating_mul(SECOND_US);
            if told_us < promised_us {
                return Err(violated(
                    FENCED,
                    format!("{response:?}, and {promised_us} us were promised: {only:?}"),
                ));
            }
        }
        self.promise(id, granted_ttl, ttl, span)
    }

    /// Records that a response promised `seconds` more for a lease granted with `ttl`. Fails if no
    /// such lease can have existed during the request and kept that promise.
    fn promise(&mut self, id: i64, ttl: i64, seconds: i64, span: Span) -> Result<(), Violation> {
        let until_us = span.asked_us.saturating_add(least_us(seconds));
        let lifetimes = self.lifetimes.entry(id).or_default();
        let may = |lifetime: &&mut Lifetime| {
            lifetime.ttl == ttl && lifetime.meets(span) && lifetime.keeps(until_us)
        };
        let mut meant: Vec<&mut Lifetime> = lifetimes.iter_mut().filter(may).collect();
        match &mut meant[..] {
            [] => Err(violated(
                FENCED,
                format!(
                    "lease {id} of {ttl} s is reported with {seconds} s: {span:?}, {lifetimes:?}"
                ),
            )),
            [lifetime] => {
                lifetime.promised_us = lifetime.promised_us.max(until_us);
                lifetime.renewable_until_us =
                    lifetime.renewable_until_us.max(until_us.saturating_sub(self.outage_us));
                Ok(())
            }
            // The response may refer to any of several leases with this ID.
            _ => Ok(()),
        }
    }

    /// Checks a response that reports a lease as missing: none may have existed throughout.
    fn gone(&self, id: i64, span: Span) -> Result<(), Violation> {
        let lifetime =
            self.lifetimes.get(&id).into_iter().flatten().find(|lifetime| lifetime.fills(span));
        let Some(lifetime) = lifetime else { return Ok(()) };
        Err(violated(FENCED, format!("lease {id} is reported as gone: {span:?}, {lifetime:?}")))
    }

    /// Checks that no lease is overdue.
    ///
    /// # Errors
    /// Invariant 4.
    pub fn check_overdue(&self) -> Result<(), Violation> {
        for (id, lifetimes) in &self.lifetimes {
            let Some(lifetime) = lifetimes.last().filter(|lifetime| lifetime.ended.is_none())
            else {
                continue;
            };
            let ttl_us = u64::try_from(lifetime.ttl).unwrap_or_default().saturating_mul(SECOND_US);
            let is_new_leader = self.served.term != lifetime.touched.term;
            let extension_us = if is_new_leader { ELECTION_TIMEOUT_US } else { 0 };
            let counted_us = most_us(ttl_us.saturating_add(extension_us));
            if counted_us.saturating_add(SLACK_US) < self.served.since(lifetime.touched) {
                let seen = format!("lease {id} is there at {:?}: {lifetime:?}", self.served);
                return Err(violated(LATE, seen));
            }
        }
        Ok(())
    }

    /// Whether all leases with at most this TTL are gone.
    #[must_use]
    pub fn are_gone(&self, ttl_max: i64) -> bool {
        let mut last = self.lifetimes.values().filter_map(|lifetimes| lifetimes.last());
        last.all(|lifetime| lifetime.ended.is_some() || lifetime.ttl > ttl_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: i64 = 7;

    fn checker_of_one_lease() -> LeaseChecker {
        let mut checker = LeaseChecker::default();
        checker.granted(ID, Index(3), 2, 1_000_000);
        checker
    }

    fn span(asked_us: u64, told_us: u64) -> Span {
        Span { asked_us, told_us }
    }

    fn broken(result: Result<(), Violation>) -> &'static str {
        result.expect_err("a promise is broken").invariant
    }

    #[test]
    fn a_lease_ends_when_its_time_is_over_and_not_before() {
        // The fastest clock counts two seconds in 1.904761 simulated ones.
        assert_eq!(checker_of_one_lease().ended(ID, true, 2_904_761), Ok(()));
        assert_eq!(broken(checker_of_one_lease().ended(ID, true, 2_904_760)), EARLY);
        assert_eq!(checker_of_one_lease().ended(ID, false, 1_000_001), Ok(()));
    }

    #[test]
    fn an_outage_does_not_count_against_a_lease() {
        let mut checker = checker_of_one_lease();
        checker.set_clocks(25_000_000, Served::default());
        assert_eq!(broken(checker.clone().ended(ID, true, 27_904_760)), EARLY);
        assert_eq!(checker.ended(ID, true, 27_904_761), Ok(()));
    }

    #[test]
    fn a_renewal_guarantees_the_ttl_from_the_time_of_the_request() {
        let mut checker = checker_of_one_lease();
        checker.renewed(ID, 2, span(2_000_000, 2_800_000)).expect("it is there");
        assert_eq!(broken(checker.clone().ended(ID, true, 3_904_760)), EARLY);
        assert_eq!(checker.ended(ID, true, 3_904_761), Ok(()));
        // A response from a time when the lease no longer existed.
        assert_eq!(broken(checker.clone().renewed(ID, 2, span(3_904_762, 3_904_800))), FENCED);
        // The lease existed at the time of the request, but not as long as the response promises.
        assert_eq!(broken(checker.clone().renewed(ID, 2, span(3_000_000, 3_904_800))), FENCED);
        assert_eq!(checker.renewed(ID, 0, span(3_000_000, 3_904_800)), Ok(()));
    }

    #[test]
    fn a_live_lease_is_reported_with_its_ttl() {
        let mut checker = checker_of_one_lease();
        assert_eq!(broken(checker.renewed(ID, 0, span(1_000_001, 1_500_000))), FENCED);
        assert_eq!(checker.renewed(ID, 0, span(999_999, 1_500_000)), Ok(()));
        assert_eq!(broken(checker.renewed(ID, 3, span(1_000_001, 1_500_000))), FENCED);
    }

    #[test]
    fn a_reported_remaining_ttl_is_a_guarantee() {
        let response = |ttl| TimeToLive { id: ID, ttl, granted_ttl: 2, keys: Vec::new() };
        let mut checker = LeaseChecker::default();
        checker.granted(ID, Index(3), 5, 0);
        let response = |ttl| TimeToLive { granted_ttl: 5, ..response(ttl) };
        let promised_us = checker.promised_us(ID);
        let asked = span(500_000, 600_000);
        assert_eq!(broken(checker.remains(&response(2), promised_us, asked)), FENCED);
        assert_eq!(broken(checker.remains(&response(6), promised_us, asked)), FENCED);
        assert_eq!(checker.remains(&response(4), promised_us, asked), Ok(()));
        assert_eq!(checker.remains(&response(5), promised_us, asked), Ok(()));
        assert_eq!(broken(checker.ended(ID, true, 5_200_000)), EARLY);
    }

    #[test]
    fn leases_without_renewals_expire() {
        let mut checker = checker_of_one_lease();
        assert!(!checker.are_gone(2) && checker.are_gone(1));
        let at = |checker: &mut LeaseChecker, us| {
            checker.set_clocks(0, Served { us, ..Served::default() });
            checker.check_overdue()
        };
        assert_eq!(at(&mut checker, 1_500_000), Ok(()));
        checker.touched(ID);
        let last_us = 1_500_000 + most_us(2_000_000) + SLACK_US;
        assert_eq!(at(&mut checker, last_us), Ok(()));
        assert_eq!(broken(at(&mut checker, last_us + 1)), LATE);
        checker.ended(ID, true, last_us).expect("it is over");
        assert_eq!(at(&mut checker, u64::MAX), Ok(()));
        assert!(checker.are_gone(2));
    }
}
