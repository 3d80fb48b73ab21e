//! Repairs a corrupted log: other members return the corrupted entries by log ID.
//!
//! Entries that are lost without a trace are left to the consensus module
//! ([`jangada_raft::InitialState::recovering`]).
//!
//! A member under repair takes no part in consensus, or an unreadable entry could count as stored.
//!
//! Invariants:
//! 1. While entries are missing, the consensus module neither receives nor sends anything.
//! 2. Entries are given up only if no member that can be asked holds them. The member then
//!    recovers.

use std::collections::BTreeSet;

use jangada_entry::Entry;
use jangada_net::PeerMessage;
use jangada_raft::{Index, InitialState, LogId, NodeId, Raft, RecoveryNonce};

use crate::machine::StateMachine;
use crate::member::log::entry_cache::EntryCache;
use crate::member::{Effect, LogRead, LogReader, Member};

/// How often the next peer is asked for missing entries.
const REQUEST_INTERVAL_US: u64 = 200_000;

/// After this time without progress, entries that no responding peer has are given up, because the
/// other peers may not come back soon.
const GIVE_UP_US: u64 = 30_000_000;

/// How often every peer is asked before entries are given up that one of them has purged. Their
/// effects are in that peer's snapshots, and a silent peer may be gone for good.
const PURGED_REQUESTS_MAX: usize = 2;

/// Limits the entries in one response to a peer under repair. A single entry may exceed this.
const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// A command to repair a corrupted log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RepairCommand {
    /// Replace corrupted entries with these; answered by [`RepairResult::Missing`].
    Repair(Vec<Entry>),
    /// Give the corrupted entries up; answered by [`RepairResult::GaveUp`].
    GiveUp,
    /// Clear the log's recovering mark, since the member has recovered; answered by
    /// [`RepairResult::Recovered`].
    EndRecovering,
}

/// The result of a [`RepairCommand`], which is durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RepairResult {
    /// How many entries are still missing; 0 if the log is complete.
    Missing(usize),
    /// The log ends with this entry and is marked as recovering.
    GaveUp(LogId),
    /// The log is no longer marked.
    Recovered,
}

/// A repair in progress. Times are monotonic microseconds.
pub(in crate::member) struct LogRepair {
    /// The state from which the consensus module starts again if the entries are given up.
    start: InitialState,
    /// The corrupted entries, in order.
    missing: Vec<LogId>,
    /// The peers that have sent messages as a leader. They are asked too, because all members in
    /// this log's configuration may have been replaced by now.
    leaders: BTreeSet<NodeId>,
    /// The peers that do not hold the first missing entry.
    peers_without: BTreeSet<NodeId>,
    /// Whether one of those peers has purged that entry. A snapshot then contains its effects.
    purged: bool,
    /// How many requests were sent for that entry.
    asks: usize,
    asked_last: Option<NodeId>,
    /// When the next peer is asked.
    ask_us: u64,
    /// When the repair began, or last restored an entry.
    progress_us: u64,
    /// Whether the log is carrying out a repair command.
    working: bool,
}

impl LogRepair {
    pub(in crate::member) fn new(
        start: &InitialState,
        missing: Vec<LogId>,
        now_us: u64,
    ) -> Option<LogRepair> {
        if missing.is_empty() {
            return None;
        }
        Some(LogRepair {
            start: start.clone(),
            missing,
            leaders: BTreeSet::new(),
            peers_without: BTreeSet::new(),
            purged: false,
            asks: 0,
            asked_last: None,
            ask_us: now_us,
            progress_us: now_us,
            working: false,
        })
    }

    /// The end of the first run of consecutive missing entries.
    fn last(&self) -> Index {
        let pairs = self.missing.windows(2);
        let follows = |pair: &&[LogId]| pair[1].index == pair[0].index.next();
        let count = pairs.take_while(follows).count();
        self.missing[count].index
    }

    pub(in crate::member) fn next_us(&self) -> Option<u64> {
        (!self.working).then_some(self.ask_us)
    }
}

impl<M: StateMachine> Member<M> {
    pub(in crate::member) fn is_repairing(&self) -> bool {
        self.repair.is_some()
    }

    pub(in crate::member) fn note_leader_for_repair(&mut self, peer: NodeId) {
        if let Some(repair) = &mut self.repair {
            repair.leaders.insert(peer);
        }
    }

    /// Asks the peers in turn for the missing entries, or gives the entries up (invariant 2).
    pub(in crate::member) fn tick_repair(&mut self) {
        let now_us = self.now.monotonic_us;
        let Some(repair) = &mut self.repair else { return };
        if repair.working {
            return;
        }
        let InitialState { configuration, configurations, .. } = &repair.start;
        let members = configurations.last().map_or(configuration, |(_, newest)| newest);
        let listed = members.voters.iter().chain(&members.outgoing).chain(&members.learners);
        let mut peers: BTreeSet<NodeId> = BTreeSet::new();
        peers.extend(listed.chain(&repair.leaders).copied().filter(|peer| *peer != self.id));
        let no_peer_has_it = peers.iter().all(|peer| repair.peers_without.contains(peer));
        let late = repair.progress_us + GIVE_UP_US <= now_us && !repair.peers_without.is_empty();
        let is_purged = repair.purged && repair.asks >= PURGED_REQUESTS_MAX * peers.len();
        if no_peer_has_it || late || (is_purged && repair.ask_us <= now_us) {
            repair.working = true;
            self.effects.push(Effect::Repair(RepairCommand::GiveUp));
            return;
        }
        if now_us < repair.ask_us {
            return;
        }
        repair.ask_us = now_us + REQUEST_INTERVAL_US;
        let next = peers.iter().find(|peer| repair.asked_last.is_none_or(|last| last < **peer));
        let Some(peer) = next.or(peers.first()).copied() else { return };
        repair.asked_last = Some(peer);
        repair.asks += 1;
        let (first, last) = (repair.missing[0], repair.last());
        self.send(peer, PeerMessage::EntriesRequest { first, last });
    }

    /// Whether a repair command is changing the log at this moment.
    pub(super) fn is_repair_command_in_flight(&self) -> bool {
        self.repair.as_ref().is_some_and(|repair| repair.working)
    }

    /// Handles a peer's response for the entries from `first` on. Its log holds the entries after
    /// `begins`.
    pub(in crate::member) fn repair_entries_received(
        &mut self,
        from: NodeId,
        first: LogId,
        begins: Index,
        entries: Vec<Entry>,
    ) {
        let Some(repair) = &mut self.repair else { return };
        if repair.working || repair.missing.first() != Some(&first) {
            return;
        }
        if entries.is_empty() {
            repair.peers_without.insert(from);
            repair.purged |= first.index <= begins;
            return;
        }
        repair.working = true;
        for entry in &entries {
            self.time.observe(entry.header().time_ms, self.now);
        }
        self.effects.push(Effect::Repair(RepairCommand::Repair(entries)));
    }

    /// Continues after the log has carried out a repair command.
    pub(in crate::member) fn log_repaired(&mut self, result: RepairResult) {
        let now_us = self.now.monotonic_us;
        let Some(repair) = &mut self.repair else {
            assert!(result == RepairResult::Recovered, "the log does what it was asked");
            return;
        };
        repair.working = false;
        match result {
            RepairResult::Missing(0) => {
                self.repair = None;
                self.recover_if_rolled_back();
            }
            RepairResult::Missing(missing) if missing < repair.missing.len() => {
                let gone = repair.missing.len() - missing;
                repair.missing.drain(..gone);
                repair.peers_without.clear();
                (repair.purged, repair.asks) = (false, 0);
                repair.ask_us = now_us;
                repair.progress_us = now_us;
            }
            RepairResult::Missing(_) => repair.peers_without.extend(repair.asked_last),
            RepairResult::GaveUp(last) => self.start_recovering(last),
            RepairResult::Recovered => unreachable!("a member does not recover during a repair"),
        }
    }

    /// Restarts the consensus module as a recovering member, on a log that now ends at `last`.
    fn start_recovering(&mut self, last: LogId) {
        let repair = self.repair.take().expect("a repair is in progress");
        let mut start = repair.start;
        start.log = start.log.prefix(last.index);
        start.configurations.retain(|(index, _)| *index <= last.index);
        start.recovering = Some(RecoveryNonce(self.boot_id));
        self.raft = Raft::new(start);
        self.recovery.is_corrupted = true;
        self.log.entry_cache = EntryCache::new(last);
        // A configuration may be among the entries that are gone.
        self.members_changed();
    }

    /// Serves a peer that repairs its log. An empty response says that this log lacks `first`.
    pub(in crate::member) fn repair_entries_requested(
        &mut self,
        from: NodeId,
        first: LogId,
        last: Index,
    ) {
        if self.repair.as_ref().is_some_and(|repair| repair.working) {
            // The log may soon end before them. The peer repeats its request.
            return;
        }
        let holds = self.log.last_purged.index < first.index
            && self.raft.term_at(first.index) == Some(first.term)
            && first.index <= last;
        if !holds {
            return self.send_entries(from, first, Vec::new());
        }
        let last = last.min(self.raft.last_index());
        if self.log.entry_cache.holds(first.index) {
            let entries = self.log.entry_cache.read(first.index, last, RESPONSE_BYTES_MAX);
            return self.send_entries(from, first, entries);
        }
        if self.replication.repair_reads.insert(from, first).is_none() {
            let (reader, from) = (LogReader::Repair(from), first.index);
            let last = last.min(self.log.entry_cache.before().index);
            let bytes_max = RESPONSE_BYTES_MAX;
            self.effects.push(Effect::Read(LogRead { reader, from, last, bytes_max }));
        }
    }

    /// Sends entries that were read for a repairing peer, unless the log has changed meanwhile.
    pub(in crate::member) fn repair_entries_read(&mut self, peer: NodeId, entries: Vec<Entry>) {
        let Some(first) = self.replication.repair_reads.remove(&peer) else { return };
        let same = entries.first().is_some_and(|entry| entry.log_id() == first);
        self.send_entries(peer, first, if same { entries } else { Vec::new() });
    }

    fn send_entries(&mut self, to: NodeId, first: LogId, entries: Vec<Entry>) {
        let begins = self.log.last_purged.index;
        self.send(to, PeerMessage::EntriesResponse { first, begins, entries });
    }
}
