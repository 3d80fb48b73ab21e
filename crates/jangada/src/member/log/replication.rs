//! Sends entries from memory or from the log, as the consensus module's send credits allow.
//!
//! The consensus module holds no payloads. It grants a *send credit*, which names a range of
//! entries and a size, and this module fills the append and reports what it has sent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jangada_entry::Entry;
use jangada_net::PeerMessage;
use jangada_raft::{Index, Input, LogId, NodeId, Raft, SendCredit};

use crate::machine::StateMachine;
use crate::member::{Effect, LogRead, LogReader, Member};

/// The longest that a new commit index waits for entries to carry it.
const PIGGYBACK_WAIT_US: u64 = 2_000;

/// Delays a new commit index, since sending it at once would double the messages. If a client makes
/// one request after the other, the next entries carry it. Times are monotonic microseconds.
#[derive(Debug, Default)]
pub(in crate::member) struct CommitPiggyback {
    /// When entries were last sent.
    entries_us: u64,
    /// Whether other entries were sent shortly before them.
    is_steady: bool,
    /// When a commit index that is held back must be sent at the latest.
    due_us: Option<u64>,
    /// The commit index that was last sent to the followers.
    sent_commit: Index,
    /// The commit index that a client of a follower waits for.
    awaited: Index,
}

impl CommitPiggyback {
    /// A client of a follower waits for this entry, so the follower must learn at once that it is
    /// committed.
    pub(in crate::member) fn mark_awaited(&mut self, index: Index) {
        self.awaited = self.awaited.max(index);
    }

    pub(in crate::member) fn sent_commit(&self) -> Index {
        self.sent_commit
    }

    /// Records an append. The stream is steady if the last one was sent within `window_us`.
    fn entries_sent(&mut self, now_us: u64, window_us: u64) {
        if self.entries_us < now_us {
            self.is_steady = now_us < self.entries_us + window_us;
            self.entries_us = now_us;
        }
    }

    /// Holds back an append without entries, if it can wait for the next ones. It waits until
    /// `due_us` at most.
    fn hold(&mut self, now_us: u64, due_us: u64) -> bool {
        if !self.is_steady || self.sent_commit < self.awaited {
            return false;
        }
        now_us < *self.due_us.get_or_insert(due_us)
    }
}

/// The appends that a leader is preparing.
#[derive(Debug, Default)]
pub(in crate::member) struct Replication {
    pub(in crate::member) piggyback: CommitPiggyback,
    /// The send credits that the consensus module has granted in this step.
    pub(in crate::member) credits: Vec<SendCredit>,
    /// The credits whose entries are being read from the log.
    reading: BTreeMap<NodeId, SendCredit>,
    /// The peers for which the log is being read: one read each, even if the credit is no longer
    /// valid.
    reads_in_flight: BTreeSet<NodeId>,
    /// The first entry being read for each peer that repairs its log.
    pub(super) repair_reads: BTreeMap<NodeId, LogId>,
    /// See [`Status::lags`](crate::member::Status::lags).
    pub(in crate::member) lags: Arc<BTreeMap<NodeId, u64>>,
}

impl Replication {
    pub(in crate::member) fn forget(&mut self, peer: NodeId) {
        self.reading.remove(&peer);
    }

    /// Drops all credits, which a change of role, term or leader has made invalid.
    pub(in crate::member) fn forget_all(&mut self) {
        self.credits.clear();
        self.reading.clear();
        self.lags = Arc::default();
    }

    /// On a leader: counts the committed entries that each follower lacks. The map is shared with
    /// each status, so it is replaced only if it has changed.
    pub(in crate::member) fn measure_lags(&mut self, raft: &Raft) {
        let lag_of = |peer| Some(raft.commit_index().0.saturating_sub(raft.match_index(peer)?.0));
        let followers = || raft.configuration().members().filter(|id| Some(*id) != raft.leader());
        let is_known = |peer| self.lags.get(&peer).copied() == lag_of(peer);
        if self.lags.keys().all(|peer| is_known(*peer)) && followers().all(is_known) {
            return;
        }
        self.lags = Arc::new(followers().filter_map(|peer| Some((peer, lag_of(peer)?))).collect());
    }

    pub(in crate::member) fn next_us(&self) -> Option<u64> {
        self.piggyback.due_us
    }
}

impl<M: StateMachine> Member<M> {
    /// Sends appends until the consensus module grants no more.
    pub(in crate::member) fn send_granted_appends(&mut self) {
        loop {
            self.input(Input::Flush);
            let (mut sent_entries, mut held) = (false, false);
            let mut credits = std::mem::take(&mut self.replication.credits);
            for credit in credits.drain(..) {
                if credit.range.is_empty() && self.holds_commit_back() {
                    held = true;
                } else {
                    sent_entries |= self.send_credit(credit);
                }
            }
            self.replication.credits = credits;
            // The module grants one append at a time, and there may be room for more.
            if sent_entries {
                continue;
            }
            if !held {
                self.replication.piggyback.sent_commit = self.raft.commit_index();
                self.replication.piggyback.due_us = None;
            }
            return;
        }
    }

    /// Whether an append without entries waits for the next ones. A host spreads its time over many
    /// groups, so the writes of each are further apart. A hosted leader waits for the next tick.
    fn holds_commit_back(&mut self) -> bool {
        let now_us = self.now.monotonic_us;
        let due_us = self.timers.tick_from(now_us + PIGGYBACK_WAIT_US);
        self.replication.piggyback.hold(now_us, due_us)
    }

    /// Uses a credit, and returns whether entries were sent. If they have left the cache, it starts
    /// a read of the log instead.
    pub(super) fn send_credit(&mut self, credit: SendCredit) -> bool {
        if credit.range.is_empty() {
            self.send_append(&credit, Vec::new());
            return false;
        }
        if credit.range.prev.index == Index(0) && self.withhold_saved_entries() {
            self.input(Input::Unreachable(credit.peer));
            return false;
        }
        let first = credit.range.first();
        if self.log.entry_cache.holds(first) {
            let entries = self.log.entry_cache.read(first, credit.range.last, credit.bytes_max);
            self.send_append(&credit, entries);
            return true;
        }
        let peer = credit.peer;
        let read = LogRead {
            reader: LogReader::Peer(peer),
            from: first,
            // Entries in memory may not have reached the log yet.
            last: credit.range.last.min(self.log.entry_cache.before().index),
            bytes_max: credit.bytes_max,
        };
        self.replication.reading.insert(peer, credit);
        // If the log is being read for an earlier credit, the right read follows that one.
        if self.replication.reads_in_flight.insert(peer) {
            self.effects.push(Effect::Read(read));
        }
        false
    }

    /// Sends an append, if the entries still have the log IDs that the credit names.
    pub(super) fn send_append(&mut self, credit: &SendCredit, entries: Vec<Entry>) {
        let last = entries.last().map_or(credit.range.prev.index, |entry| entry.log_id().index);
        let log_ids_match = entries.iter().all(|entry| {
            let log_id = entry.log_id();
            credit.range.term_at(log_id.index) == Some(log_id.term)
        });
        if !log_ids_match {
            // The log was overwritten while the entries were read. The module probes the peer
            // again.
            self.input(Input::Unreachable(credit.peer));
            return;
        }
        if !entries.is_empty() {
            let window_us = match self.hosted {
                Some(_) => self.options.heartbeat_interval_us,
                None => PIGGYBACK_WAIT_US,
            };
            self.replication.piggyback.entries_sent(self.now.monotonic_us, window_us);
        }
        let bytes = entries.iter().map(|entry| entry.bytes().len() as u64).sum();
        let request = credit.request(last);
        self.send(credit.peer, PeerMessage::Append { request, entries });
        self.input(Input::Sent { peer: credit.peer, last, bytes });
    }

    /// Sends the entries that were read from the log for a lagging peer.
    pub(in crate::member) fn log_read_for(&mut self, peer: NodeId, entries: Vec<Entry>) {
        assert!(
            self.replication.reads_in_flight.remove(&peer),
            "the log answers what it was asked"
        );
        // The credit is no longer valid: leadership ended, or the connection broke, during the
        // read.
        let Some(credit) = self.replication.reading.remove(&peer) else { return };
        if entries.is_empty() {
            // They were purged in the meantime. The module finds that the peer needs a snapshot.
            self.input(Input::Unreachable(peer));
            return;
        }
        let first = credit.range.first();
        if entries.first().is_none_or(|entry| entry.log_id().index != first) {
            self.send_credit(credit);
            return;
        }
        let wanted = entries.into_iter().take_while(|f| f.log_id().index <= credit.range.last);
        self.send_append(&credit, wanted.collect());
    }
}
