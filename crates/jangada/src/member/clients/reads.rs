//! Linearizable reads by read index (thesis §6.4).
//!
//! A deposed leader may not know of newer writes, so a read waits until a quorum has confirmed the
//! leader's commit index, and this member has applied it. A batch that names its own index only
//! waits until that is applied.
//!
//! Reads between two steps form a batch. On the leader, it waits for a read round (thesis §6.4),
//! never one opened before it arrived. On a follower, all waiting batches request one read index.
//! Reads are repeated after a leader change.
//!
//! A read that arrives while a round or a request is in flight needs the next one. On a short link
//! it waits for the end of the first, which makes large batches and costs little time. On a long
//! link that would double its latency, so rounds and requests overlap there. For example, with a
//! round trip of 40 ms one starts every 5 ms, and no read takes more than 45.

use std::collections::VecDeque;

use jangada_net::PeerMessage;
use jangada_raft::{
    Confirmation, Index, Input, NodeId, OPEN_ROUNDS_MAX, Output, ReadRound, RoleKind,
};

use super::requests::{Idempotent, LeaderRequests, Pending, earliest};
use crate::machine::StateMachine;
use crate::machine::applied_state::mix;
use crate::member::{Effect, Member, Options};

/// Identifies a batch of reads. The driver assigns it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReadBatch(pub u64);

/// What waits for a read round on the leader: a batch of its own clients, or a follower's request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReadIndexCaller {
    Local { batch: ReadBatch, deadline_us: u64 },
    Peer { peer: NodeId, number: u64 },
}

/// A follower's request for a read index, with the batches that share it.
#[derive(Debug)]
struct ReadIndexRequest {
    number: u64,
    batches: Pending<ReadBatch>,
}

impl Idempotent<ReadBatch> for ReadIndexRequest {
    fn into_waiting(self) -> Pending<ReadBatch> {
        self.batches
    }
}

/// The batches of reads that wait on this member.
#[derive(Debug, Default)]
pub(in crate::member) struct Reads {
    /// Batches without a read index, and on a follower the requests in flight.
    requests: LeaderRequests<ReadBatch, ReadIndexRequest>,
    /// On the leader: the callers with the rounds that they wait for, in order.
    rounds: VecDeque<(ReadRound, ReadIndexCaller)>,
    /// The number of the last request to the leader.
    request_last: u64,
    /// When the last round or request started.
    started_us: u64,
    /// When the next one starts beside those in flight, if reads wait for that.
    overlap_us: Option<u64>,
    /// Batches with a known read index, which waits to be applied.
    ready: Pending<(Index, ReadBatch)>,
    /// The consensus module's response to the read that it was just given.
    pub(in crate::member) outcome: Option<Output>,
    /// How long a batch waits before it expires.
    wait_us: u64,
    /// How long a follower waits for a response before it asks again.
    retry_us: u64,
}

impl Reads {
    /// Request numbers derive from `boot_id`, which must be fresh. Otherwise, a late response to an
    /// earlier process could confirm a stale read.
    pub(in crate::member) fn new(boot_id: u64, options: &Options) -> Reads {
        Reads {
            request_last: mix(boot_id, 0),
            wait_us: options.leader_wait_us,
            // A long election timeout means that the members are far apart.
            retry_us: READ_RETRY_US.max(options.election_timeout_us / 2),
            ..Reads::default()
        }
    }

    pub(in crate::member) fn is_idle(&self) -> bool {
        self.requests.len() == 0 && self.rounds.is_empty() && self.ready.is_empty()
    }

    pub(in crate::member) fn arrived(
        &mut self,
        batch: ReadBatch,
        index: Option<Index>,
        now_us: u64,
    ) {
        match index {
            Some(index) => self.ready.push((index, batch), now_us + self.wait_us),
            None => self.requests.waiting.push(batch, now_us + self.wait_us),
        }
    }

    pub(super) fn queue(&mut self, round: ReadRound, caller: ReadIndexCaller) {
        assert!(
            self.rounds.back().is_none_or(|(last, _)| *last <= round),
            "read rounds only rise within a term"
        );
        self.rounds.push_back((round, caller));
    }

    /// Puts all waiting batches into one request, and returns its number.
    pub(in crate::member) fn ask(&mut self, now_us: u64) -> u64 {
        assert!(self.requests.sent.len() < OPEN_ROUNDS_MAX, "the requests in flight are limited");
        self.request_last = self.request_last.wrapping_add(1);
        let batches = std::mem::take(&mut self.requests.waiting);
        let request = ReadIndexRequest { number: self.request_last, batches };
        self.requests.sent.push(request, now_us + self.retry_us);
        self.request_last
    }

    /// Handles the leader's response. A late one is ignored, since its batches have been requested
    /// again.
    ///
    /// Without an index, the batches wait: asking again at once would be a busy loop.
    pub(in crate::member) fn answered(&mut self, number: u64, index: Option<Index>) {
        let Some(index) = index else { return };
        let Some(answered) = self.requests.sent.iter().position(|sent| sent.number == number)
        else {
            return;
        };

        // The index also serves earlier requests, whose reads began before this one was sent. It
        // is too old for later ones.
        for _ in 0..=answered {
            let mut request = self.requests.sent.pop_if(|_| true).expect("it was just found");
            for (batch, deadline_us) in request.batches.take_all() {
                self.ready.push((index, batch), deadline_us);
            }
        }
    }

    /// Records that the rounds up to `round` are confirmed at `index`. Returns the followers'
    /// requests to respond to.
    pub(in crate::member) fn confirmed(
        &mut self,
        round: ReadRound,
        index: Index,
    ) -> Vec<(NodeId, u64)> {
        let mut peer_requests = Vec::new();
        while self.rounds.front().is_some_and(|(waits, _)| *waits <= round) {
            let (_, caller) = self.rounds.pop_front().expect("the queue is not empty");
            match caller {
                ReadIndexCaller::Local { batch, deadline_us } => {
                    self.ready.push((index, batch), deadline_us)
                }
                ReadIndexCaller::Peer { peer, number } => peer_requests.push((peer, number)),
            }
        }
        peer_requests
    }

    /// Requests all batches again. Returns the followers' requests that get no index.
    pub(in crate::member) fn start_over(&mut self) -> Vec<(NodeId, u64)> {
        let mut peer_requests = Vec::new();
        for (_, caller) in self.rounds.drain(..) {
            match caller {
                ReadIndexCaller::Local { batch, deadline_us } => {
                    self.requests.waiting.push(batch, deadline_us)
                }
                ReadIndexCaller::Peer { peer, number } => peer_requests.push((peer, number)),
            }
        }
        self.ask_again();
        peer_requests
    }

    /// Gives up the requests in flight, which may be lost. Their batches wait for another one.
    pub(in crate::member) fn ask_again(&mut self) {
        self.requests.retry(u64::MAX);
    }

    pub(in crate::member) fn next_us(&self) -> Option<u64> {
        if self.is_idle() {
            return None;
        }
        let rounds = self.rounds.iter().filter_map(|(_, caller)| match caller {
            ReadIndexCaller::Local { deadline_us, .. } => Some(*deadline_us),
            ReadIndexCaller::Peer { .. } => None,
        });
        let sent = self.requests.sent.iter().filter_map(|request| request.batches.next_us());
        let in_flight_us = rounds.chain(sent).min();
        earliest([self.requests.next_us(), in_flight_us, self.ready.next_us(), self.overlap_us])
    }

    /// Removes the batches whose deadline has passed, at whichever stage they are.
    fn expire(&mut self, now_us: u64, mut take: impl FnMut(ReadBatch)) {
        self.requests.waiting.expire(now_us, &mut take);
        self.ready.expire(now_us, |(_, batch)| take(batch));
        self.requests.sent.iter_mut().for_each(|request| request.batches.expire(now_us, &mut take));
        self.rounds.retain(|(_, caller)| match *caller {
            ReadIndexCaller::Local { batch, deadline_us } if deadline_us <= now_us => {
                take(batch);
                false
            }
            _ => true,
        });
    }
}

/// The shortest time before a read index request is repeated. etcd waits as long.
const READ_RETRY_US: u64 = 500_000;

/// Reads overlap on links whose round trip takes at least this long. Below it, the members' own
/// work makes up much of a round, and smaller batches would only add to that work.
const OVERLAP_ROUND_TRIP_US_MIN: u64 = 1_000;

impl<M: StateMachine> Member<M> {
    /// Requests a read index for the waiting batches, from the consensus module or from the leader.
    pub(in crate::member) fn ask_for_reads(&mut self) {
        self.reads.requests.retry(self.now.monotonic_us);
        self.reads.overlap_us = None;
        match self.raft.role() {
            RoleKind::Leader => self.ask_quorum(),
            _ => self.ask_leader(),
        }
    }

    fn ask_quorum(&mut self) {
        if !self.reads.requests.waiting.is_empty() {
            self.slowness.count_requests(self.reads.requests.waiting.len() as u64, 0);
            for (batch, deadline_us) in self.reads.requests.waiting.take_all() {
                self.read_for(ReadIndexCaller::Local { batch, deadline_us });
            }
        }
        if !self.raft.may_open_read_round() {
            return;
        }

        // If no round is open, the flush at the end of this step opens one.
        let in_flight = self.raft.open_read_rounds();
        let starts = self.pace_reads(in_flight);
        if starts && in_flight > 0 {
            self.input(Input::OpenReadRound);
        }
    }

    fn ask_leader(&mut self) {
        if self.reads.requests.waiting.is_empty() {
            return;
        }
        let Some(leader) = self.leader() else { return };
        let in_flight = self.reads.requests.sent.len();
        if in_flight == OPEN_ROUNDS_MAX {
            return;
        }
        let starts = self.pace_reads(in_flight);
        if !starts {
            return;
        }

        // The confirmation is taken now, after all reads of this request have begun.
        let confirmation = self.raft.confirmation().filter(|_| self.is_intact());
        let number = self.reads.ask(self.now.monotonic_us);
        self.send(leader, PeerMessage::ReadIndexRequest { number, confirmation });
    }

    /// Returns whether a round or a request starts now, beside those in flight. If it may start
    /// later, sets a deadline for that.
    fn pace_reads(&mut self, in_flight: usize) -> bool {
        let now_us = self.now.monotonic_us;
        let due_us = if in_flight == 0 { Some(now_us) } else { self.overlap_due_us() };
        if due_us.is_none_or(|due_us| now_us < due_us) {
            self.reads.overlap_us = due_us;
            return false;
        }
        self.reads.started_us = now_us;
        true
    }

    /// When the next round or request may overlap the last, so that those in flight are spread
    /// evenly over a round trip. `None` on a short link.
    fn overlap_due_us(&self) -> Option<u64> {
        let round_trip_us =
            self.pings.read_round_trip_us(self.leader()?, self.raft.configuration())?;
        let gap_us = round_trip_us / OPEN_ROUNDS_MAX as u64;
        (round_trip_us >= OVERLAP_ROUND_TRIP_US_MIN).then_some(self.reads.started_us + gap_us)
    }

    /// Answers a follower at once if the two members are a quorum, and otherwise after a round.
    pub(in crate::member) fn read_index_requested(
        &mut self,
        peer: NodeId,
        number: u64,
        confirmation: Option<Confirmation>,
    ) {
        // During a repair the consensus module receives nothing, so its role may be out of date.
        let confirmation = confirmation.filter(|_| !self.is_repairing());
        match confirmation.and_then(|said| self.raft.read_index_at_once(peer, said)) {
            Some(index) => self.send_read_index(peer, number, index),
            None => self.read_for(ReadIndexCaller::Peer { peer, number }),
        }
    }

    pub(in crate::member) fn send_read_index(&mut self, peer: NodeId, number: u64, index: Index) {
        self.replication.piggyback.mark_awaited(index);
        self.send(peer, PeerMessage::ReadIndexResponse { number, index: Some(index) });
    }

    /// Joins `caller` to a read round, if this member leads.
    fn read_for(&mut self, caller: ReadIndexCaller) {
        self.input(Input::Read);
        match (self.reads.outcome.take(), caller) {
            (Some(Output::ReadQueued(round)), caller) => self.reads.queue(round, caller),
            (_, ReadIndexCaller::Local { batch, deadline_us }) => {
                self.reads.requests.waiting.push(batch, deadline_us)
            }
            (_, ReadIndexCaller::Peer { peer, number }) => {
                self.send(peer, PeerMessage::ReadIndexResponse { number, index: None });
            }
        }
    }

    /// Releases the batches whose read index is applied.
    pub(in crate::member) fn run_reads(&mut self) {
        if self.reads.ready.is_empty() || self.is_installing() {
            return;
        }
        let Some(applied) = self.readable() else { return };
        let applied = self.replay.checked_up_to().map_or(applied, |checked| checked.min(applied));
        let run = |(_, batch)| self.effects.push(Effect::ReadReady(batch));
        self.reads.ready.take_each(|(index, _), _| *index <= applied, run);
    }

    pub(in crate::member) fn expire_reads(&mut self) {
        if !self.reads.is_idle() {
            let expire = |batch| self.effects.push(Effect::ReadExpired(batch));
            self.reads.expire(self.now.monotonic_us, expire);
        }
    }

    /// Rejects all reads, because this member is quarantined.
    pub(in crate::member) fn refuse_reads(&mut self) {
        self.reads.expire(u64::MAX, |batch| self.effects.push(Effect::ReadRejected(batch)));
    }
}
