//! The member's own log: which entries are written, durable, and purged.

pub(super) mod disk;
pub(crate) mod entry_cache;
pub(crate) mod metadata;
pub(super) mod repair;
pub(super) mod replication;
pub(super) mod requests;
pub(super) mod writer;

use jangada_entry::Entry;
use jangada_net::PeerMessage;
use jangada_raft::{HardState, Index, Input, LogId, RoleKind, Write};

use crate::machine::StateMachine;
use crate::machine::snapshot::SnapshotSupport;
use crate::member::clients::proposals::UNSETTLED_BYTES_MAX;
use crate::member::hosted::budgets::Resource;
use crate::member::log::entry_cache::EntryCache;
use crate::member::time::lease_stamps::LeaseStamps;
use crate::member::{Effect, LogPurge, LogWritten, Member, Now};
use writer::Writer;

/// How often the log is purged. Purging is cheap, and the log holds one interval of entries more
/// than necessary.
pub(super) const PURGE_INTERVAL_US: u64 = 1_000_000;

/// The member's side of its log. The driver holds the log itself.
#[derive(Debug)]
pub(super) struct OwnLog {
    pub(super) entry_cache: EntryCache,
    pub(super) writer: Writer,
    /// Whether each batch is durable as soon as the driver has it.
    pub(super) writes_at_once: bool,
    /// Entries of the current input, until the consensus module requests their write.
    pub(super) incoming: Vec<Entry>,
    /// The entry before the first entry that the log retains.
    pub(super) last_purged: LogId,
    /// When the next purge is due, in monotonic microseconds.
    pub(super) purge_due_us: u64,
    /// The entry that the state machine should persist, for the shared log or the application.
    pub(super) persist_to: Option<Index>,
    /// See [`Member::withhold_saved_entries`].
    pub(super) withholds_saved_entries: bool,
    pub(super) lease_stamps: LeaseStamps,
}

impl OwnLog {
    pub(super) fn new(last_purged: LogId, last: LogId, hard_state: HardState, now: Now) -> OwnLog {
        OwnLog {
            entry_cache: EntryCache::new(last),
            writer: Writer::new(hard_state),
            writes_at_once: false,
            incoming: Vec::new(),
            last_purged,
            purge_due_us: now.monotonic_us + PURGE_INTERVAL_US,
            persist_to: None,
            withholds_saved_entries: false,
            lease_stamps: LeaseStamps::default(),
        }
    }

    /// Whether a log that writes at once has a batch for the next step.
    pub(super) fn has_unwritten(&self) -> bool {
        self.writes_at_once && self.writer.is_busy()
    }

    pub(super) fn next_us(&self, now: Now) -> u64 {
        match self.has_unwritten() {
            true => now.monotonic_us,
            false => self.purge_due_us,
        }
    }
}

impl<M: StateMachine> Member<M> {
    /// Carries out a write of the consensus module: moves the incoming entries that it names into
    /// the entry cache, and queues them for the next batch.
    pub(super) fn write(&mut self, write: &Write) {
        if let Some(range) = &write.range {
            if write.reset.is_some() {
                self.log.entry_cache = EntryCache::new(range.prev);
                self.log.last_purged = range.prev;
                self.log.lease_stamps.log_replaced();
            } else {
                self.log.entry_cache.truncate_after(range.prev);
                self.log.lease_stamps.log_truncated(range.prev.index);
            }
            let mut entries = std::mem::take(&mut self.log.incoming);
            for entry in entries.drain(..) {
                let log_id = entry.log_id();
                if log_id.index <= range.prev.index || range.last < log_id.index {
                    continue;
                }
                assert!(
                    range.term_at(log_id.index) == Some(log_id.term),
                    "member invariant 1: an entry enters under its assigned log ID"
                );
                let header = entry.header();
                self.time.observe(header.time_ms, self.now);
                self.log.lease_stamps.appended(&header);
                self.observations.appended(self.boot_id, &entry);
                self.log.entry_cache.push(entry);
            }
            self.log.incoming = entries;
            assert!(
                self.log.entry_cache.last() == range.last_log_id(),
                "member invariant 1: a write has all of its entries"
            );
        }
        self.pings.results().note_write();
        self.log.writer.queue(write);
    }

    /// Passes the next batch to the driver, unless one is in flight.
    pub(super) fn write_log(&mut self) {
        // The repair may truncate the log, and the batch would begin after its end.
        if self.is_repair_command_in_flight() {
            return;
        }
        // A log that is durable at once lies in memory, and is never replayed.
        if M::GUARDS_REPLAY && !self.log.writes_at_once && !self.log.writer.is_writing() {
            self.mark_replay();
        }
        let (entry_cache, last) = (&self.log.entry_cache, self.log.entry_cache.last());
        let batch = self.log.writer.next(last, |after| {
            if after == last.index {
                return Vec::new();
            }
            entry_cache.read(after.next(), last.index, u64::MAX)
        });
        let Some(batch) = batch else { return };
        let written = LogWritten { number: batch.number, last: batch.last };
        self.effects.push(Effect::Write(batch));
        if self.log.writes_at_once {
            self.log_written(written);
        }
    }

    /// Releases what waited for the durable batch: messages, the consensus module, and peers whose
    /// incarnation IDs it holds.
    pub(super) fn log_written(&mut self, written: LogWritten) {
        let took_us = self.disk.write_completed(self.now.monotonic_us);
        let (durable, awaited_vote) =
            (self.raft.durable_index(), !self.raft.is_hard_state_durable());
        for (to, message) in self.log.writer.written(written) {
            self.effects.push(Effect::Send { to, message: PeerMessage::Raft(message) });
        }
        self.input(Input::Persisted { write: written.number, last: written.last });
        if awaited_vote {
            self.time_campaign();
        }
        // A log that is durable at once is never slow, and is written in the middle of a step.
        if self.leads() && durable < self.raft.durable_index() && !self.log.writes_at_once {
            self.judge_own_write(took_us);
        }

        // Later metadata gets its own batch, and its peers' messages wait for that one.
        if !self.log.writer.has_metadata() {
            self.replay.recorded();
            self.advertise_boot_count();
            self.announce_running_count();
            for (peer, messages) in std::mem::take(&mut self.identities.deferred) {
                for message in messages {
                    self.received(peer, message);
                }
            }
        }
    }

    /// Records a purge. With a log in memory, the entries are freed at once, while they are still
    /// in the CPU cache.
    pub(super) fn log_purged(&mut self, log_id: LogId) {
        // The shared log also purges unasked, a snapshot may have overtaken its report, and the
        // member may have withdrawn more entries than the log has released.
        if log_id.index <= self.log.last_purged.index {
            return;
        }
        self.log.last_purged = log_id;
        self.raft.purge(log_id);
        self.report_overtaken_transfers(log_id.index);
        if self.log.writes_at_once {
            self.log.entry_cache.shrink(0, log_id.index.min(self.releasable()));
        }
    }

    /// The last durable index that is applied or never will be. A quarantined member without
    /// snapshots applies nothing more.
    pub(crate) fn settled(&self) -> Index {
        let applies_no_more =
            self.is_quarantined() && self.applier.offers() == SnapshotSupport::None;
        let applied =
            if applies_no_more { self.raft.commit_index() } else { self.applier.applied() };
        self.raft.durable_index().min(applied)
    }

    /// The last entry that need not stay in memory. A lagging follower releases unapplied entries,
    /// too, or its memory would grow without bound.
    pub(super) fn releasable(&self) -> Index {
        let lags = self.log.entry_cache.bytes() > self.unsettled_bytes_max();
        let waits =
            self.is_paused() || self.is_quarantined() || self.applying.write_stall.is_some();
        let applies = !waits && !lags;
        match applies || self.raft.role() == RoleKind::Leader {
            true => self.settled(),
            false => self.raft.durable_index().min(self.raft.commit_index()),
        }
    }

    /// The bytes of entries in memory beyond which a leader accepts no commands, and a follower
    /// releases unapplied entries.
    pub(super) fn unsettled_bytes_max(&self) -> u64 {
        match &self.hosted {
            Some(hosted) => hosted.shares().allowance(Resource::Unsettled),
            None => self.options.entry_cache_bytes_max + UNSETTLED_BYTES_MAX,
        }
    }

    pub(super) fn shrink_entry_cache(&mut self) {
        let releasable = self.releasable();
        self.log.entry_cache.shrink(self.options.entry_cache_bytes_max, releasable);
    }

    /// Tells the state machine up to where it may persist its state: up to what is durable here
    /// *and* committed. Durable alone is not enough, because such an entry can be replaced:
    ///
    /// ```text
    ///   log        7 8 9      9 is durable, but not committed
    ///   append     7 8 9'     another leader replaces 9; the write of 9' is in flight
    ///   commit 9'             the other members have persisted 9', so it is applied here
    /// ```
    ///
    /// If it persisted 9' because "9 is durable", a crash could leave it with an entry that its log
    /// does not hold.
    pub(super) fn report_log_durable(&mut self) {
        self.applier.allow_persisting(self.raft.durable_index().min(self.raft.commit_index()));
    }

    /// Whether an inline state machine has applied entries that it may persist only after a write
    /// in flight. A quorum can commit an entry before this member's log holds it.
    pub(super) fn needs_flush(&self) -> bool {
        let is_ahead = self.raft.durable_index() < self.applier.applied();
        is_ahead && self.log.writer.is_writing() && !self.applier.has_worker()
    }

    /// Saves the state for the application, which may then delete the code of old commands.
    pub(super) fn save_on_demand(&mut self) {
        self.log.withholds_saved_entries = true;
        self.persist();
    }

    /// Makes a member with an empty log get a snapshot, if it would otherwise apply entries that
    /// this program may no longer know. Returns whether entries were withdrawn for that.
    pub(super) fn withhold_saved_entries(&mut self) -> bool {
        let index = self.machine_durable();
        let withholds = self.log.withholds_saved_entries && self.log.last_purged.index < index;
        let Some(term) = self.raft.term_at(index).filter(|_| withholds) else { return false };
        self.log_purged(LogId { index, term });
        true
    }

    /// Has the applied state made durable, so that the entries up to it can be purged. A state in
    /// memory is saved once [`OwnLog::persist_to`] is set.
    pub(super) fn persist(&mut self) {
        let (applied, offers) = (self.applier.applied(), self.applier.offers());
        if offers == SnapshotSupport::None || self.is_paused() || self.is_quarantined() {
            return;
        }
        // Repeated requests must not pile up behind a slow state machine.
        let is_new = self.log.persist_to.replace(applied) != Some(applied);
        if is_new && offers == SnapshotSupport::Streamed && self.machine_durable() < applied {
            self.with_machine("persist", |applier| applier.persist(), |_, ()| {});
        }
    }

    /// Purges the log once per interval, and as soon as a state that it waits for is durable.
    pub(super) fn purge_log(&mut self) {
        if self.log.persist_to.is_some_and(|index| index <= self.machine_durable()) {
            (self.log.persist_to, self.log.purge_due_us) = (None, self.now.monotonic_us);
            self.hosted.iter_mut().for_each(|hosted| hosted.repeat_purge());
        }
        if self.now.monotonic_us < self.log.purge_due_us {
            return;
        }
        if self.is_hosted() {
            return self.do_upkeep();
        }
        self.log.purge_due_us = self.now.monotonic_us + PURGE_INTERVAL_US;
        self.request_purge();
    }

    /// Purges up to the last index that the state machine has persisted. Without snapshots nothing
    /// is purged, since only the log can rebuild the state.
    pub(super) fn request_purge(&mut self) {
        if self.applier.offers() == SnapshotSupport::None || self.keeps_old_state() {
            return;
        }
        let index = self.machine_durable();
        if self.log.last_purged.index < index
            && let Some(term) = self.raft.term_at(index)
        {
            let up_to = LogId { index, term };
            let configuration = self.raft.configuration_at(index);
            let configuration = configuration.expect("the log holds the entry").clone();
            let trailing_bytes = self.options.trailing_bytes_max;
            let needed = self.retained_for_transfers();
            let purge = LogPurge { up_to, configuration, trailing_bytes, needed };
            self.effects.push(Effect::Purge(purge));
        }
    }
}
