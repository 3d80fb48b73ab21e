//! Linearizable reads.
//!
//! Reads between two steps form a batch. On the leader, it waits for a read round (thesis §6.4),
//! never one opened before it arrived. On a follower, all waiting batches request one read index.
//! Reads are repeated after a leader change.

use std::collections::VecDeque;

use jangada_net::PeerMessage;
use jangada_raft::{Index, Input, NodeId, Output, ReadRound, RoleKind};

use super::{Effect, Member, Options};
use crate::applied_state::mix;
use crate::machine::StateMachine;

/// Identifies a batch of reads. The driver assigns it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReadBatch(pub u64);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Waiting {
    pub(super) batch: ReadBatch,
    pub(super) since_us: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReadIndexCaller {
    Local(Waiting),
    Peer { peer: NodeId, number: u64 },
}

#[derive(Debug)]
struct ReadIndexRequest {
    number: u64,
    sent_us: u64,
    batches: Vec<Waiting>,
}

#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Batches without a read index request.
    pub(super) arrived: Vec<Waiting>,
    rounds: VecDeque<(ReadRound, ReadIndexCaller)>,
    request: Option<ReadIndexRequest>,
    request_last: u64,
    /// Batches with a known read index, which waits to be applied.
    pub(super) ready: Vec<(Index, Waiting)>,
    /// The consensus module's response to the read that it was just given.
    pub(super) outcome: Option<Output>,
    wait_us: u64,
    retry_us: u64,
}

impl Reads {
    /// Request numbers derive from `boot_id`, which must be fresh. Otherwise, a late response to an
    /// earlier process could confirm a stale read.
    pub(super) fn new(boot_id: u64, options: &Options) -> Reads {
        Reads {
            request_last: mix(boot_id, 0),
            wait_us: options.leader_wait_us,
            // A long election timeout means that the members are far apart.
            retry_us: READ_RETRY_US.max(options.election_timeout_us / 2),
            ..Reads::default()
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.arrived.is_empty()
            && self.rounds.is_empty()
            && self.request.is_none()
            && self.ready.is_empty()
    }

    pub(super) fn queue(&mut self, round: ReadRound, caller: ReadIndexCaller) {
        assert!(
            self.rounds.back().is_none_or(|(last, _)| *last <= round),
            "read rounds only rise within a term"
        );
        self.rounds.push_back((round, caller));
    }

    pub(super) fn ask(&mut self, now_us: u64) -> u64 {
        assert!(self.request.is_none(), "one request at a time");
        self.request_last = self.request_last.wrapping_add(1);
        let batches = std::mem::take(&mut self.arrived);
        self.request =
            Some(ReadIndexRequest { number: self.request_last, sent_us: now_us, batches });
        self.request_last
    }

    /// Ignores a late response, since its batches have been requested again.
    ///
    /// Without an index, the batches wait: asking again at once would be a busy loop.
    pub(super) fn answered(&mut self, number: u64, index: Option<Index>) {
        let Some(index) = index else { return };
        let Some(request) = self.request.take_if(|request| request.number == number) else {
            return;
        };
        self.ready.extend(request.batches.into_iter().map(|batch| (index, batch)));
    }

    /// Returns the followers' requests that are now confirmed.
    pub(super) fn confirmed(&mut self, round: ReadRound, index: Index) -> Vec<(NodeId, u64)> {
        let mut tell = Vec::new();
        while self.rounds.front().is_some_and(|(waits, _)| *waits <= round) {
            let (_, caller) = self.rounds.pop_front().expect("there is a front");
            match caller {
                ReadIndexCaller::Local(batch) => self.ready.push((index, batch)),
                ReadIndexCaller::Peer { peer, number } => tell.push((peer, number)),
            }
        }
        tell
    }

    /// Requests all batches again. Returns the followers' requests that get no index.
    pub(super) fn start_over(&mut self) -> Vec<(NodeId, u64)> {
        let mut tell = Vec::new();
        for (_, caller) in self.rounds.drain(..) {
            match caller {
                ReadIndexCaller::Local(batch) => self.arrived.push(batch),
                ReadIndexCaller::Peer { peer, number } => tell.push((peer, number)),
            }
        }
        self.ask_again();
        tell
    }

    fn is_answer_late(&self, now_us: u64) -> bool {
        self.request.as_ref().is_some_and(|request| request.sent_us + self.retry_us <= now_us)
    }

    pub(super) fn ask_again(&mut self) {
        if let Some(request) = self.request.take() {
            self.arrived.extend(request.batches);
        }
    }

    fn take_runnable(&mut self, applied: Index, mut run: impl FnMut(ReadBatch)) {
        self.ready.retain(|(index, waiting)| {
            let waits = applied < *index;
            if !waits {
                run(waiting.batch);
            }
            waits
        });
    }

    pub(super) fn next_us(&self) -> Option<u64> {
        let retry = self.request.as_ref().map(|request| request.sent_us + self.retry_us);
        let expiry = self.oldest_us().map(|since_us| since_us + self.wait_us);
        retry.into_iter().chain(expiry).min()
    }

    fn oldest_us(&self) -> Option<u64> {
        let rounds = self.rounds.iter().filter_map(|(_, caller)| match caller {
            ReadIndexCaller::Local(waiting) => Some(waiting),
            ReadIndexCaller::Peer { .. } => None,
        });
        let request = self.request.iter().flat_map(|request| &request.batches);
        let ready = self.ready.iter().map(|(_, waiting)| waiting);
        let all = self.arrived.iter().chain(rounds).chain(request).chain(ready);
        all.map(|waiting| waiting.since_us).min()
    }

    fn take_waiting(
        &mut self,
        is_taken: impl Fn(&Waiting) -> bool,
        mut take: impl FnMut(ReadBatch),
    ) {
        let mut keep = |waiting: &Waiting| {
            let is_taken = is_taken(waiting);
            if is_taken {
                take(waiting.batch);
            }
            !is_taken
        };
        self.arrived.retain(&mut keep);
        self.ready.retain(|(_, waiting)| keep(waiting));
        if let Some(request) = &mut self.request {
            request.batches.retain(&mut keep);
        }
        self.rounds.retain(|(_, caller)| match caller {
            ReadIndexCaller::Local(waiting) => keep(waiting),
            ReadIndexCaller::Peer { .. } => true,
        });
    }
}

/// The minimum before a read index request is repeated, as in etcd.
const READ_RETRY_US: u64 = 500_000;

impl<M: StateMachine> Member<M> {
    pub(super) fn ask_for_reads(&mut self) {
        if self.reads.is_answer_late(self.now.monotonic_us) {
            self.reads.ask_again();
        }
        if self.reads.arrived.is_empty() {
            return;
        }
        if self.raft.role() == RoleKind::Leader {
            for waiting in std::mem::take(&mut self.reads.arrived) {
                self.read_for(ReadIndexCaller::Local(waiting));
            }
            return;
        }
        if let Some(leader) = self.leader()
            && self.reads.request.is_none()
        {
            let number = self.reads.ask(self.now.monotonic_us);
            self.send(leader, PeerMessage::ReadIndexRequest { number });
        }
    }

    pub(super) fn read_for(&mut self, caller: ReadIndexCaller) {
        self.input(Input::Read);
        match (self.reads.outcome.take(), caller) {
            (Some(Output::ReadQueued(round)), caller) => self.reads.queue(round, caller),
            (_, ReadIndexCaller::Local(waiting)) => self.reads.arrived.push(waiting),
            (_, ReadIndexCaller::Peer { peer, number }) => {
                self.send(peer, PeerMessage::ReadIndexResponse { number, index: None });
            }
        }
    }

    pub(super) fn run_reads(&mut self) {
        if self.reads.ready.is_empty() || self.is_installing() {
            return;
        }
        let effects = &mut self.effects;
        let run = |batch| effects.push(Effect::ReadReady(batch));
        self.reads.take_runnable(self.applier.applied(), run);
    }

    pub(super) fn expire_reads(&mut self) {
        if self.reads.is_idle() {
            return;
        }
        let (now_us, wait_us) = (self.now.monotonic_us, self.options.leader_wait_us);
        let effects = &mut self.effects;
        let is_late = |waiting: &Waiting| waiting.since_us + wait_us <= now_us;
        self.reads.take_waiting(is_late, |batch| effects.push(Effect::ReadExpired(batch)));
    }

    pub(super) fn refuse_reads(&mut self) {
        let effects = &mut self.effects;
        self.reads.take_waiting(|_| true, |batch| effects.push(Effect::ReadRejected(batch)));
    }
}
