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

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use jangada_net::{PeerMessage, Pong, wire};
use jangada_raft::{Configuration, NodeId};

use super::group::host_of;
use super::time::{Clocks, has_kept_pace, has_leapt};
use super::{Member, Now};
use crate::machine::StateMachine;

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

/// When a root member sends its pings. Times are monotonic microseconds.
#[derive(Debug, Default)]
pub(super) struct Pings {
    pub(super) results: Arc<PingResults>,
    /// When the next round is due. `None` on a hosted member.
    pub(super) due_us: Option<u64>,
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
    pub(super) fn follow_root(&self, configuration: &Arc<Configuration>) {
        let before = std::mem::replace(&mut self.lock().root, Arc::clone(configuration));
        if before.voters != configuration.voters || before.outgoing != configuration.outgoing {
            self.changes_of_root_voters.fetch_add(1, Ordering::Release);
        }
    }

    /// Notes a write to the log. Several threads share the flag, so it is stored only if it
    /// changes.
    pub(super) fn note_write(&self) {
        if !self.has_written.load(Ordering::Relaxed) {
            self.has_written.store(true, Ordering::Relaxed);
        }
    }

    /// Whether there was a write since the last call.
    pub(super) fn take_has_written(&self) -> bool {
        self.has_written.swap(false, Ordering::Relaxed)
    }

    /// Counts the entries or proposals in a message from `host`, to whichever group it belongs.
    pub(crate) fn count_traffic(&self, host: NodeId, message: &PeerMessage) {
        if let PeerMessage::Append { .. } | PeerMessage::Forward(_) = message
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

    fn padding_arrived(&mut self, now_us: u64) {
        self.padding_us = Some(now_us);
        self.traffic_bytes = 0;
    }
}

impl Pings {
    /// The pings of a root member, whose first round is due at once.
    pub(super) fn of_root(now: Now) -> Pings {
        Pings { due_us: Some(now.monotonic_us), last_round: now, ..Pings::default() }
    }

    /// The pings of a hosted member, which only reads the results.
    pub(super) fn of_hosted(results: Arc<PingResults>) -> Pings {
        Pings { results, ..Pings::default() }
    }
}

/// Sending and answering pings, which only a root member does.
impl<M: StateMachine> Member<M> {
    /// The results that this member shares with the other members of its host.
    #[must_use]
    pub fn ping_results(&self) -> &Arc<PingResults> {
        &self.pings.results
    }

    fn ping_interval_us(&self) -> u64 {
        self.options.election_timeout_us.div_ceil(PINGS_PER_TIMEOUT)
    }

    /// Sends a round of pings if one is due, or if the readings of the clocks have become wrong.
    pub(super) fn tick_pings(&mut self) {
        let Some(due_us) = self.pings.due_us else { return };
        let now = self.now;
        let has_leapt = has_leapt(self.pings.last_round, now);
        if now.monotonic_us < due_us && !has_leapt {
            return;
        }
        self.pings.due_us = Some(now.monotonic_us + self.ping_interval_us());
        self.pings.last_round = now;

        // A new member has no configuration yet, and knows its peers only by their connections.
        let members = self.raft.configuration().members();
        let mut peers: Vec<NodeId> = members.chain(self.connections.peers()).collect();
        peers.retain(|peer| *peer != self.id);
        peers.sort_unstable();
        peers.dedup();

        let mut results = self.pings.results.lock();
        results.pinged_at = now;
        results.peers.retain(|peer, _| peers.binary_search(peer).is_ok());
        for id in &peers {
            let peer = results.peers.entry(*id).or_default();
            peer.credit_traffic(now.monotonic_us);
            if let Some(reading) = &mut peer.reading {
                reading.predates_leap |= has_leapt;
            }
        }
        drop(results);
        if has_leapt {
            self.pings.valid_from_us = now.monotonic_us;
        }

        for peer in peers {
            self.send_padding(peer);
            self.send_ping(peer, false);
        }
        self.review_own_clock();
    }

    /// Sends a ping. With `wants_ping` the peer pings in return, because a connection has just
    /// opened, and neither side should wait for its next round.
    pub(super) fn send_ping(&mut self, peer: NodeId, wants_ping: bool) {
        if !self.is_hosted() {
            self.send(peer, PeerMessage::Ping { sent_us: self.now.monotonic_us, wants_ping });
        }
    }

    pub(super) fn send_padding(&mut self, peer: NodeId) {
        if !self.is_hosted() {
            self.send(peer, PeerMessage::Padding);
        }
    }

    pub(super) fn padding_received(&mut self, from: NodeId) {
        let now_us = self.now.monotonic_us;
        let mut results = self.pings.results.lock();
        let peer = results.peers.entry(from).or_default();
        let timeout_us = self.options.election_timeout_us;
        let is_news = peer.padding_us.is_none_or(|last_us| last_us + timeout_us <= now_us);
        peer.padding_arrived(now_us);
        drop(results);
        if is_news {
            self.send_ping(from, true);
        }
    }

    pub(super) fn ping_received(&mut self, from: NodeId, sent_us: u64, wants_ping: bool) {
        let Now { monotonic_us: now_us, wall_ms } = self.now;
        let padding_us = self.pings.results.lock().peers.get_mut(&from).and_then(|peer| {
            peer.credit_traffic(now_us);
            peer.padding_us
        });
        let padding_age_us = padding_us.map_or(u64::MAX, |padding_us| now_us - padding_us);
        let applied = self.applier.applied();
        self.send(from, PeerMessage::Pong(Pong { sent_us, wall_ms, applied, padding_age_us }));
        if wants_ping {
            self.send_ping(from, false);
        }
    }

    pub(super) fn pong_received(&mut self, from: NodeId, pong: Pong) {
        let now_us = self.now.monotonic_us;
        let overdue_us = pong.padding_age_us.saturating_sub(self.ping_interval_us());
        let earliest_us = now_us.saturating_sub(ROUND_TRIP_US_MAX).max(self.pings.valid_from_us);

        let mut results = self.pings.results.lock();
        let peer = results.peers.entry(from).or_default();
        peer.reached_us = peer.reached_us.max(now_us.checked_sub(overdue_us));
        if (earliest_us..=now_us).contains(&pong.sent_us) {
            peer.clock_read(Now { monotonic_us: now_us, wall_ms: pong.wall_ms });
            peer.round_trip_measured(now_us - pong.sent_us);
        }
        drop(results);

        if self.leader() == Some(from) {
            self.availability.leader_has_applied(pong.applied);
        }
    }
}

/// Reading the results, which all members do.
impl<M: StateMachine> Member<M> {
    fn host_id(&self, member: NodeId) -> NodeId {
        if self.is_hosted() { host_of(member) } else { member }
    }

    fn contact_by(&self, results: &Results, member: NodeId) -> Option<u64> {
        match results.peers.get(&self.host_id(member)) {
            Some(peer) => peer.contact_us(self.ping_interval_us()),
            None => Some(self.now.monotonic_us),
        }
    }

    /// Until when this member has been in contact with `peer`, in monotonic microseconds.
    pub(super) fn peer_contact_us(&self, peer: NodeId) -> Option<u64> {
        self.contact_by(&self.pings.results.lock(), peer)
    }

    /// Until when this member has been in contact with a quorum, itself included.
    pub(super) fn quorum_contact_us(&self) -> Option<u64> {
        let results = self.pings.results.lock();
        // One more than each time, so that 0 can stand for never.
        let value = |voter| self.contact_by(&results, voter).map_or(0, |contact_us| contact_us + 1);
        self.raft.configuration().quorum_value(value).checked_sub(1)
    }

    /// The round trip to the leader, or from the leader to its nearest quorum, in microseconds.
    /// `None` until the pings have measured it.
    pub(super) fn read_round_trip_us(&self) -> Option<u64> {
        let results = self.pings.results.lock();
        let round_trip_us = |member| match member == self.id {
            true => Some(0),
            false => results.peers.get(&self.host_id(member))?.round_trip_us,
        };
        let leader = self.leader()?;
        if leader != self.id {
            return round_trip_us(leader);
        }

        // A quorum's value is the highest that it has reached, so nearer peers get higher ones.
        let nearness = |voter| round_trip_us(voter).map_or(0, |us| u64::MAX - us);
        let nearness = self.raft.configuration().quorum_value(nearness);
        (nearness > 0).then(|| u64::MAX - nearness)
    }

    /// The round trip to the farthest voter, in microseconds. `None` until one has been measured.
    pub(super) fn longest_round_trip_us(&self) -> Option<u64> {
        let results = self.pings.results.lock();
        let round_trip_us =
            |voter: &NodeId| results.peers.get(&self.host_id(*voter))?.round_trip_us;
        self.raft.configuration().voters.iter().filter_map(round_trip_us).max()
    }

    fn goes_by_root_voters(&self) -> bool {
        self.is_hosted() && self.raft.configuration().voters.len() < OWN_CLOCKS_MIN
    }

    /// How often the root group's voters have changed, if this member goes by their clocks.
    pub(super) fn changes_of_root_voters(&self) -> Option<u64> {
        let changes = &self.pings.results.changes_of_root_voters;
        self.goes_by_root_voters().then(|| changes.load(Ordering::Acquire))
    }

    /// Compares the wall clocks of the voters, as they are now.
    pub(super) fn compare_clocks(&self) -> Clocks {
        let results = self.pings.results.lock();
        let own = self.raft.configuration();
        let configuration = if self.goes_by_root_voters() { &results.root } else { own };

        // After a leap that the root member has yet to notice, all readings may be behind.
        let are_valid = !has_leapt(results.pinged_at, self.now);
        let reading_of = |voter| {
            let reading = results.peers.get(&self.host_id(voter))?.reading?;
            (are_valid && !reading.predates_leap).then_some(reading)
        };
        let lifetime_us = READING_TIMEOUTS * self.options.election_timeout_us;
        let clock_of = |voter| {
            if self.host_id(voter) == self.host_id(self.id) {
                return Some(self.now.wall_ms);
            }
            let reading = reading_of(voter)?.at;
            // Another event thread may have read its clock a moment later than this one.
            let age_us = self.now.monotonic_us.saturating_sub(reading.monotonic_us);
            (age_us < lifetime_us).then(|| reading.wall_ms.saturating_add(age_us / 1000))
        };

        // A reading from before a pause is no reason to stop waiting for an agreement, because that
        // voter's clock may have been corrected since.
        let is_recent = |reading: Reading| {
            self.now.monotonic_us < reading.at.monotonic_us + self.options.election_timeout_us
        };
        let is_awaited = |voter| {
            let is_pinged = results.peers.contains_key(&self.host_id(voter));
            is_pinged && !reading_of(voter).is_some_and(is_recent)
        };

        let mut clocks = Clocks::compare(configuration, self.now.wall_ms, &clock_of, &is_awaited);
        let readings = configuration.voters.iter().copied().filter_map(reading_of);
        clocks.awake_since_us = readings.map(|reading| reading.steady_since_us).min();
        clocks
    }
}
