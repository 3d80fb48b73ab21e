//! Suspects a leader whose machine has fallen silent, long before the election timeout.
//!
//! A frozen machine closes no connection. So a leader sends *pulses*, 32 in an election timeout,
//! and a follower that misses four begins a fast election. A majority must agree to that, and no
//! clock decides about safety. With the default election timeout:
//!
//! ```text
//!   0 ms   1 (leader) sends its last pulse, and freezes
//! 125 ms   2 and 3 suspect it, and elect 2
//! 300 ms   1 continues, and sends a pulse: a false alarm. For some minutes, 2 and 3 wait 600 ms
//! ```
//!
//! The wait also grows with the round trip, and with the recent gaps between pulses, but
//! neither those nor false alarms take it beyond the election timeout.
//!
//! Only root members send and watch pulses. A host with groups sends them to all other hosts, and
//! tells its hosted members of a silent one.
//!
//! Invariant: a step adds at most two intervals to a silence. A member that was itself paused thus
//! reads its sockets before it suspects anybody.

use std::collections::BTreeMap;

use jangada_raft::NodeId;

/// The shortest silence that counts is this fraction of the election timeout.
const FLOOR_PARTS: u64 = 8;

/// How many pulses a leader sends within that time.
const PULSES_PER_FLOOR: u64 = 4;

/// Timers are no finer than this, so a shorter interval would only keep the member busy.
const INTERVAL_US_MIN: u64 = 1_000;

/// After so many election timeouts, a long gap between two pulses counts half.
const JITTER_HALF_LIFE_TIMEOUTS: u64 = 10;

/// The same for a false alarm, which has cost an election, and should not recur every minute.
const ALARM_HALF_LIFE_TIMEOUTS: u64 = 120;

/// A member's own pulses, and those that it watches. Times are monotonic microseconds.
#[derive(Debug, Default)]
pub(in crate::member) struct Suspicion {
    election_timeout_us: u64,
    /// When the next pulse is due, while this member sends any.
    pulse_us: Option<u64>,
    /// When this member last had a reason to send pulses.
    led_us: u64,
    watches: BTreeMap<NodeId, Watch>,
    /// When the watches must be checked next.
    check_us: Option<u64>,
    /// The wait that the gaps between pulses call for.
    jitter: Fading,
    /// The wait that false alarms call for.
    backoff: Fading,
}

/// The pulses of one peer.
#[derive(Clone, Copy, Debug)]
struct Watch {
    interval_us: u64,
    round_trip_us: u64,
    /// When the last pulse arrived.
    heard_us: u64,
    /// The silence since then, without this member's own pauses, as of `counted_us`.
    silent_us: u64,
    counted_us: u64,
    is_suspected: bool,
}

/// A maximum that is halved at regular intervals.
#[derive(Clone, Copy, Debug, Default)]
struct Fading {
    peak_us: u64,
    since_us: u64,
    half_life_us: u64,
}

impl Fading {
    fn new(half_life_us: u64) -> Fading {
        Fading { half_life_us, ..Fading::default() }
    }

    fn at(&self, now_us: u64) -> u64 {
        let halvings = (now_us - self.since_us) / self.half_life_us;
        self.peak_us.unbounded_shr(halvings.try_into().unwrap_or(u32::MAX))
    }

    fn raise(&mut self, value_us: u64, now_us: u64) {
        if self.at(now_us) <= value_us {
            self.peak_us = value_us;
            self.since_us = now_us;
        }
    }
}

impl Suspicion {
    pub(in crate::member) fn new(election_timeout_us: u64) -> Suspicion {
        Suspicion {
            election_timeout_us,
            jitter: Fading::new(election_timeout_us.saturating_mul(JITTER_HALF_LIFE_TIMEOUTS)),
            backoff: Fading::new(election_timeout_us.saturating_mul(ALARM_HALF_LIFE_TIMEOUTS)),
            ..Suspicion::default()
        }
    }

    pub(in crate::member) fn next_us(&self) -> Option<u64> {
        self.pulse_us.into_iter().chain(self.check_us).min()
    }

    /// Notes that this member leads, or that its host may lead a group.
    pub(super) fn leading(&mut self, now_us: u64) {
        self.led_us = now_us;
        self.pulse_us.get_or_insert(now_us);
    }

    /// Returns the interval to announce, if a pulse is due. A former leader goes on for an election
    /// timeout, so that those who have replaced it learn of their false alarm.
    pub(super) fn take_pulse(&mut self, now_us: u64) -> Option<u32> {
        self.pulse_us.take_if(|due_us| *due_us <= now_us)?;
        if self.led_us + self.election_timeout_us <= now_us {
            return None;
        }
        let interval_us = (self.floor_us() / PULSES_PER_FLOOR).max(INTERVAL_US_MIN);
        let interval_us = u32::try_from(interval_us).unwrap_or(u32::MAX);
        self.pulse_us = Some(now_us + u64::from(interval_us));
        Some(interval_us)
    }

    /// Records a peer's pulse. Returns whether that peer was suspected.
    pub(super) fn pulse_received(
        &mut self,
        from: NodeId,
        interval_us: u32,
        round_trip_us: u64,
        now_us: u64,
    ) -> bool {
        let watch = Watch {
            interval_us: u64::from(interval_us).max(INTERVAL_US_MIN),
            round_trip_us,
            heard_us: now_us,
            silent_us: 0,
            counted_us: now_us,
            is_suspected: false,
        };
        let before = self.watches.insert(from, watch);

        // A silence of a whole election timeout was a failure, and not a reason for more patience.
        let is_short = |before: &Watch| now_us < before.heard_us + self.election_timeout_us;
        if let Some(mut before) = before.filter(is_short) {
            let gap_us = now_us - before.heard_us;

            // This member's own pause says little about the leader, although a quota may hit both.
            before.count_silence(now_us);
            let jitter_us = gap_us.min(before.silent_us + self.floor_us());
            self.jitter.raise(jitter_us + jitter_us / 2, now_us);
            if before.is_suspected {
                self.backoff.raise(2 * gap_us, now_us);
            }
        }
        self.plan_check(now_us);
        before.is_some_and(|before| before.is_suspected)
    }

    /// Stops watching a peer whose connection has broken.
    pub(in crate::member) fn forget(&mut self, peer: NodeId) {
        self.watches.remove(&peer);
    }

    /// Returns the peers that are suspected from now on. Only one that `may_lead` can be.
    pub(super) fn check(&mut self, now_us: u64, may_lead: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let mut suspects = Vec::new();
        if self.check_us.is_none_or(|check_us| now_us < check_us) {
            return suspects;
        }
        let patience_us = self.patience_us(now_us);
        self.watches.retain(|peer, watch| {
            watch.count_silence(now_us);
            if watch.is_suspected || watch.silent_us < watch.patience_us(patience_us) {
                return true;
            }
            watch.is_suspected = may_lead(*peer);
            suspects.extend(watch.is_suspected.then_some(*peer));
            watch.is_suspected
        });
        self.plan_check(now_us);
        suspects
    }

    fn floor_us(&self) -> u64 {
        self.election_timeout_us / FLOOR_PARTS
    }

    /// The shortest silence after which any peer is suspected.
    fn patience_us(&self, now_us: u64) -> u64 {
        let learnt_us = self.jitter.at(now_us).max(self.backoff.at(now_us));
        learnt_us.clamp(self.floor_us(), self.election_timeout_us)
    }

    fn plan_check(&mut self, now_us: u64) {
        let patience_us = self.patience_us(now_us);
        let due_us = |watch: &Watch| {
            let left_us = watch.patience_us(patience_us).saturating_sub(watch.silent_us);
            // A pulse that is on time arrives first, so an idle follower wakes only for pulses.
            watch.counted_us + left_us.min(watch.interval_us + watch.interval_us / 2)
        };
        self.check_us = self.watches.values().filter(|watch| !watch.is_suspected).map(due_us).min();
    }
}

impl Watch {
    fn count_silence(&mut self, now_us: u64) {
        self.silent_us += (now_us - self.counted_us).min(2 * self.interval_us);
        self.counted_us = now_us;
    }

    /// Extends `least_us` for a peer with a longer election timeout, or on a long link. TCP resends
    /// a lost pulse a round trip and a quarter after the next one (RFC 8985).
    fn patience_us(&self, least_us: u64) -> u64 {
        let resend_us = 2 * self.interval_us + self.round_trip_us + self.round_trip_us / 4;
        least_us.max(PULSES_PER_FLOOR * self.interval_us).max(resend_us)
    }
}
