//! Tests the connections to all peers, and reads their clocks.
//!
//! Heartbeats prove only that small messages pass on one class of connection. A firewall may block
//! one direction, and a wrong MTU drops only large packets. So the root member sends each peer two
//! messages, twice in each election timeout:
//!
//! ```text
//!   1                                                   2
//!     -- Padding, on the entries connection ---------->  notes when it has arrived
//!     -- Ping, on the control connection ------------->
//!     <- Pong: 2's clock, and the age of 1's padding --
//! ```
//!
//! Member 1 is *in contact* with member 2 while pongs arrive, they show that 1's padding has
//! arrived, and 2's padding arrives too. That covers both classes in both directions.
//!
//! On a slow link, padding may wait behind megabytes of entries. So other traffic counts in its
//! place, and a pong counts from its arrival, however long it has taken.
//!
//! The connections and the clock belong to the host, so hosted members send no pings. They read the
//! root member's [`PingResults`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use jangada_net::{PeerMessage, Pong, wire};
use jangada_raft::{Configuration, Index, NodeId};

use super::clocks::{Clocks, has_kept_pace, has_leapt};
use crate::member::hosted::group::host_of;
use crate::member::{Now, Options};

/// How many pings a peer gets in an election timeout. One of them may thus be late.
const PINGS_PER_TIMEOUT: u64 = 2;

/// This many bytes of entries or proposals count as padding. A link that drops large packets lets
/// only a few small messages pass before the padding blocks its connection.
const TRAFFIC_BYTES_MIN: usize = 64 << 10;

/// The longest round trip that gives a reading of a clock. The reading is behind by up to this
/// much, so it must be below the tolerance between clocks.
const ROUND_TRIP_US_MAX: u64 = 800_000;

/// With each pong, the estimate of a round trip rises by at most this fraction, and falls at once.
/// A short link thus does not look long while the members are busy.
const ROUND_TRIP_RISE_PARTS: u64 = 8;

/// The usual round trip is the median of so many, which span four election timeouts.
const RECENT_ROUND_TRIPS: usize = 8;

/// For how many election timeouts a reading of a clock is used. A dead leader's reading thus lasts
/// until its successor has been elected.
const READING_TIMEOUTS: u64 = 4;

/// A hosted group with fewer voters goes by the clocks of the root group's voters. Every group
/// begins with one voter, whose wrong clock would otherwise be a majority.
const OWN_CLOCKS_MIN: usize = 3;

/// What the pings of a host's root member have found. All members of the host share it.
#[derive(Debug, Default)]
pub struct PingResults {
    results: Mutex<Results>,
    /// How often the root group's voters have changed. Leaders read it for each command.
    changes_of_root_voters: AtomicU64,
    /// Whether any member has written entries or a vote since the boot count last rose.
    has_written: AtomicBool,
    /// Whether the host has had a member of a hosted group.
    has_groups: AtomicBool,
}

#[derive(Debug, Default)]
struct Results {
    /// The peers that get pings, by host ID. Any other peer is not judged by pings.
    peers: BTreeMap<NodeId, Peer>,
    /// This host's clocks at the last round of pings.
    pinged_at: Now,
    /// The configuration of the root group.
    root: Arc<Configuration>,
}

/// What is known of one peer. Times are monotonic microseconds.
#[derive(Clone, Copy, Debug, Default)]
struct Peer {
    /// Until when its pongs show that it has received this host's pings and padding.
    reached_us: Option<u64>,
    /// When its last padding arrived.
    padding_us: Option<u64>,
    /// The bytes of entries and proposals that it has sent since then.
    traffic_bytes: usize,
    /// The last reading of its wall clock.
    reading: Option<Reading>,
    /// The round trip of the link, without the time in queues.
    round_trip_us: Option<u64>,
    /// The last round trips as they were, oldest first.
    recent_us: [Option<u32>; RECENT_ROUND_TRIPS],
}

/// A reading of a peer's wall clock.
#[derive(Clone, Copy, Debug)]
struct Reading {
    /// The peer's wall clock, and this host's monotonic clock when the reading arrived.
    at: Now,
    /// Since when these two clocks have kept pace from each reading to the next, in monotonic
    /// microseconds.
    steady_since_us: u64,
    /// Whether this host's wall clock has leapt since, so that the reading's age is unknown.
    predates_leap: bool,
}

/// A member's pings, and its access to their results. Times are monotonic microseconds.
#[derive(Debug)]
pub(in crate::member) struct Pings {
    id: NodeId,
    election_timeout_us: u64,
    results: Arc<PingResults>,
    /// When the next round is due. `None` on a hosted member, which sends no pings.
    due_us: Option<u64>,
    /// The clocks at the last round.
    last_round: Now,
    /// Pings that were sent before this time give no reading of a clock.
    valid_from_us: u64,
}

impl PingResults {
    fn lock(&self) -> MutexGuard<'_, Results> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the root group's new configuration, whose voters vouch for the time of small groups.
    pub(in crate::member) fn follow_root(&self, configuration: &Arc<Configuration>) {
        let before = std::mem::replace(&mut self.lock().root, Arc::clone(configuration));
        if before.voters != configuration.voters || before.outgoing != configuration.outgoing {
            self.changes_of_root_voters.fetch_add(1, Ordering::Release);
        }
    }

    /// Notes a write to the log. Several threads share the flag, so it is stored only if it
    /// changes.
    pub(in crate::member) fn note_write(&self) {
        if !self.has_written.load(Ordering::Relaxed) {
            self.has_written.store(true, Ordering::Relaxed);
        }
    }

    pub(in crate::member) fn note_hosted_member(&self) {
        self.has_groups.store(true, Ordering::Relaxed);
    }

    pub(in crate::member) fn has_groups(&self) -> bool {
        self.has_groups.load(Ordering::Relaxed)
    }

    /// Whether there was a write since the last call.
    pub(in crate::member) fn take_has_written(&self) -> bool {
        self.has_written.swap(false, Ordering::Relaxed)
    }

    /// Counts the entries or proposals in a message from `host`, to whichever group it belongs.
    pub(crate) fn count_traffic(&self, host: NodeId, message: &PeerMessage) {
        if let PeerMessage::Append { .. } | PeerMessage::Forward { .. } = message
            && let Some(peer) = self.lock().peers.get_mut(&host)
            && peer.traffic_bytes < TRAFFIC_BYTES_MIN
        {
            peer.traffic_bytes += wire::payloads(message).map(|bytes| bytes.len()).sum::<usize>();
        }
    }
}

impl Peer {
    /// Until when all connections to and from this peer are known to have worked.
    fn contact_us(&self, interval_us: u64) -> Option<u64> {
        Some(self.reached_us?.min(self.padding_us? + interval_us))
    }

    /// Takes enough other traffic for padding that has arrived now.
    fn credit_traffic(&mut self, now_us: u64) {
        if self.traffic_bytes >= TRAFFIC_BYTES_MIN {
            self.padding_arrived(now_us);
        }
    }

    fn clock_read(&mut self, at: Now) {
        let steady = self.reading.filter(|before| has_kept_pace(before.at, at));
        let steady_since_us = steady.map_or(at.monotonic_us, |before| before.steady_since_us);
        self.reading = Some(Reading { at, steady_since_us, predates_leap: false });
    }

    fn round_trip_measured(&mut self, measured_us: u64) {
        let risen_us = |known_us: u64| known_us + known_us / ROUND_TRIP_RISE_PARTS + 1;
        self.round_trip_us = Some(self.round_trip_us.map_or(u64::MAX, risen_us).min(measured_us));
    }

    /// The median of the last round trips, with the time in queues and in pauses. Of the two middle
    /// ones, this is the shorter. `None` until there are enough.
    fn usual_round_trip_us(&self) -> Option<u32> {
        let mut sorted_us = self.recent_us;
        sorted_us.sort_unstable();
        sorted_us[0].and(sorted_us[RECENT_ROUND_TRIPS / 2 - 1])
    }

    fn padding_arrived(&mut self, now_us: u64) {
        self.padding_us = Some(now_us);
        self.traffic_bytes = 0;
    }
}

/// Sending and answering pings, which only a root member does.
impl Pings {
    /// The pings of a root member, whose first round is due at once.
    pub(in crate::member) fn of_root(id: NodeId, now: Now, options: &Options) -> Pings {
        let due_us = Some(now.monotonic_us);
        Pings { due_us, last_round: now, ..Pings::of_hosted(id, Arc::default(), options) }
    }

    /// The pings of a hosted member, which only reads the results.
    pub(in crate::member) fn of_hosted(
        id: NodeId,
        results: Arc<PingResults>,
        options: &Options,
    ) -> Pings {
        Pings {
            id,
            election_timeout_us: options.election_timeout_us,
            results,
            due_us: None,
            last_round: Now::default(),
            valid_from_us: 0,
        }
    }

    pub(in crate::member) fn results(&self) -> &Arc<PingResults> {
        &self.results
    }

    pub(in crate::member) fn next_us(&self) -> Option<u64> {
        self.due_us
    }

    /// Whether the interval is over, or the readings of the clocks have become wrong.
    pub(super) fn is_round_due(&self, now: Now) -> bool {
        let Some(due_us) = self.due_us else { return false };
        due_us <= now.monotonic_us || has_leapt(self.last_round, now)
    }

    /// Begins a round in which these peers get pings, and forgets all others.
    pub(super) fn begin_round(&mut self, peers: &BTreeSet<NodeId>, now: Now) {
        let has_leapt = has_leapt(self.last_round, now);
        self.due_us = Some(now.monotonic_us + self.interval_us());
        self.last_round = now;
        if has_leapt {
            self.valid_from_us = now.monotonic_us;
        }

        let mut results = self.results.lock();
        results.pinged_at = now;
        results.peers.retain(|peer, _| peers.contains(peer));
        for id in peers {
            let peer = results.peers.entry(*id).or_default();
            peer.credit_traffic(now.monotonic_us);
            if let Some(reading) = &mut peer.reading {
                reading.predates_leap |= has_leapt;
            }
        }
    }

    /// Records a peer's padding. Returns whether it is the first after a gap, so that both sides
    /// should ping at once.
    pub(in crate::member) fn padding_received(&mut self, from: NodeId, now_us: u64) -> bool {
        let mut results = self.results.lock();
        let peer = results.peers.entry(from).or_default();
        let last_us = peer.padding_us;
        peer.padding_arrived(now_us);
        last_us.is_none_or(|last_us| last_us + self.election_timeout_us <= now_us)
    }

    /// The answer to a peer's ping, from a member that has applied the entries up to `applied`.
    pub(in crate::member) fn pong(
        &mut self,
        to: NodeId,
        sent_us: u64,
        applied: Index,
        now: Now,
    ) -> Pong {
        let mut padding_age_us = u64::MAX;
        if let Some(peer) = self.results.lock().peers.get_mut(&to) {
            peer.credit_traffic(now.monotonic_us);
            padding_age_us = peer.padding_us.map_or(u64::MAX, |at_us| now.monotonic_us - at_us);
        }
        Pong { sent_us, wall_ms: now.wall_ms, applied, padding_age_us }
    }

    pub(in crate::member) fn pong_received(&mut self, from: NodeId, pong: Pong, now_us: u64) {
        let mut results = self.results.lock();
        let peer = results.peers.entry(from).or_default();

        // The peer was reached only until this host's padding became overdue there.
        let overdue_us = pong.padding_age_us.saturating_sub(self.interval_us());
        peer.reached_us = peer.reached_us.max(now_us.checked_sub(overdue_us));

        let took_us = now_us.saturating_sub(pong.sent_us);
        peer.recent_us.rotate_left(1);
        peer.recent_us[RECENT_ROUND_TRIPS - 1] = Some(took_us.try_into().unwrap_or(u32::MAX));

        // A pong that was slow, or that spans a leap of this host's clock, shows an unknown time.
        let earliest_us = now_us.saturating_sub(ROUND_TRIP_US_MAX).max(self.valid_from_us);
        if (earliest_us..=now_us).contains(&pong.sent_us) {
            peer.clock_read(Now { monotonic_us: now_us, wall_ms: pong.wall_ms });
            peer.round_trip_measured(now_us - pong.sent_us);
        }
    }

    fn interval_us(&self) -> u64 {
        self.election_timeout_us.div_ceil(PINGS_PER_TIMEOUT)
    }
}

/// Reading the results, which all members do.
impl Pings {
    /// Until when this member has been in contact with `peer`.
    pub(in crate::member) fn peer_contact_us(&self, peer: NodeId, now_us: u64) -> Option<u64> {
        self.contact_by(&self.results.lock(), peer, now_us)
    }

    /// Until when this member has been in contact with a quorum, itself included.
    pub(in crate::member) fn quorum_contact_us(
        &self,
        voters: &Configuration,
        now_us: u64,
    ) -> Option<u64> {
        let results = self.results.lock();
        // One more than each time, so that 0 can stand for never.
        let value = |voter| self.contact_by(&results, voter, now_us).map_or(0, |at_us| at_us + 1);
        voters.quorum_value(value).checked_sub(1)
    }

    /// The round trip to the leader, or from the leader to its nearest quorum. `None` until the
    /// pings have measured it.
    pub(in crate::member) fn read_round_trip_us(
        &self,
        leader: NodeId,
        voters: &Configuration,
    ) -> Option<u64> {
        let results = self.results.lock();
        let round_trip_us = |member| match member == self.id {
            true => Some(0),
            false => results.peers.get(&self.host_of(member))?.round_trip_us,
        };
        if leader != self.id {
            return round_trip_us(leader);
        }

        // A quorum's value is the highest that it has reached, so nearer peers get higher ones.
        let nearness = |voter| round_trip_us(voter).map_or(0, |us| u64::MAX - us);
        let nearness = voters.quorum_value(nearness);
        (nearness > 0).then(|| u64::MAX - nearness)
    }

    /// The usual round trips of this follower: to its leader, and to the nearest quorum without it.
    pub(in crate::member) fn usual_round_trips_us(
        &self,
        leader: NodeId,
        voters: &Configuration,
        now_us: u64,
    ) -> Option<(u32, u32)> {
        let results = self.results.lock();
        let usual_us = |member| {
            let peer = results.peers.get(&self.host_of(member))?;
            let is_reached = now_us < peer.reached_us? + self.election_timeout_us;
            peer.usual_round_trip_us().filter(|_| is_reached)
        };
        let nearness = |voter| match voter {
            _ if voter == self.id => u32::MAX.into(),
            _ if voter == leader => 0,
            _ => usual_us(voter).map_or(0, |us| u64::from(u32::MAX - us)),
        };
        let quorum_us = u32::MAX - u32::try_from(voters.quorum_value(nearness)).ok()?;
        Some((usual_us(leader)?, quorum_us))
    }

    /// The round trip of the link to a peer. `None` until it has been measured.
    pub(in crate::member) fn round_trip_us(&self, peer: NodeId) -> Option<u64> {
        self.results.lock().peers.get(&self.host_of(peer))?.round_trip_us
    }

    /// The round trip to the farthest voter. `None` until one has been measured.
    pub(in crate::member) fn longest_round_trip_us(
        &self,
        configuration: &Configuration,
    ) -> Option<u64> {
        let results = self.results.lock();
        let round_trip_us =
            |voter: &NodeId| results.peers.get(&self.host_of(*voter))?.round_trip_us;
        configuration.voters.iter().filter_map(round_trip_us).max()
    }

    fn is_hosted(&self) -> bool {
        self.due_us.is_none()
    }

    fn host_of(&self, member: NodeId) -> NodeId {
        if self.is_hosted() { host_of(member) } else { member }
    }

    fn contact_by(&self, results: &Results, member: NodeId, now_us: u64) -> Option<u64> {
        match results.peers.get(&self.host_of(member)) {
            Some(peer) => peer.contact_us(self.interval_us()),
            None => Some(now_us),
        }
    }
}

/// The wall clocks of a group's voters at one moment, as far as the pings have read them.
pub(super) struct VoterClocks<'a> {
    pub(super) pings: &'a Pings,
    pub(super) configuration: &'a Configuration,
    pub(super) now: Now,
}

impl VoterClocks<'_> {
    /// How often the root group's voters have changed, if this member goes by their clocks.
    pub(super) fn changes_of_root_voters(&self) -> Option<u64> {
        let changes = &self.pings.results.changes_of_root_voters;
        self.goes_by_root_voters().then(|| changes.load(Ordering::Acquire))
    }

    pub(super) fn compare(&self) -> Clocks {
        let VoterClocks { pings, now, .. } = *self;
        let results = pings.results.lock();
        let configuration =
            if self.goes_by_root_voters() { &results.root } else { self.configuration };

        // After a leap that the root member has yet to notice, all readings may be behind.
        let are_valid = !has_leapt(results.pinged_at, now);
        let reading_of = |voter| {
            let reading = results.peers.get(&pings.host_of(voter))?.reading?;
            (are_valid && !reading.predates_leap).then_some(reading)
        };
        let lifetime_us = READING_TIMEOUTS * pings.election_timeout_us;
        let clock_of = |voter| {
            if pings.host_of(voter) == pings.host_of(pings.id) {
                return Some(now.wall_ms);
            }
            let reading = reading_of(voter)?.at;
            // Another event thread may have read its clock a moment later than this one.
            let age_us = now.monotonic_us.saturating_sub(reading.monotonic_us);
            (age_us < lifetime_us).then(|| reading.wall_ms.saturating_add(age_us / 1000))
        };

        // A reading from before a pause is no reason to stop waiting for an agreement, because that
        // voter's clock may have been corrected since.
        let is_recent = |reading: Reading| {
            now.monotonic_us < reading.at.monotonic_us + pings.election_timeout_us
        };
        let is_awaited = |voter| {
            let is_pinged = results.peers.contains_key(&pings.host_of(voter));
            is_pinged && !reading_of(voter).is_some_and(is_recent)
        };

        let mut clocks = Clocks::compare(configuration, now.wall_ms, &clock_of, &is_awaited);
        let readings = configuration.voters.iter().copied().filter_map(reading_of);
        clocks.awake_since_us = readings.map(|reading| reading.steady_since_us).min();
        clocks
    }

    fn goes_by_root_voters(&self) -> bool {
        self.pings.is_hosted() && self.configuration.voters.len() < OWN_CLOCKS_MIN
    }
}
