//! Applies committed entries (member invariant 2).

use std::task::Waker;

use jangada_entry::{Entry, ProposalId};
use jangada_raft::{Index, Input, RoleKind};

use super::applier::{Applier, Change};
use super::batches::batch_len;
use super::{Effect, LogRead, LogReader, Member, Now};
use crate::entry_cache::bytes_of;
use crate::machine::StateMachine;

const WRITE_STALL_US: u64 = 10_000;

#[derive(Clone, Copy, Debug)]
pub(super) struct WriteStall {
    since_us: u64,
    asked_us: u64,
    durable_index: Index,
    has_transferred: bool,
}

#[derive(Debug, Default)]
pub(super) struct Applying {
    has_more: bool,
    pub(super) is_reading: bool,
    pub(super) write_stall: Option<WriteStall>,
    /// The batch for which the state machine prefetches. Later entries do not join it.
    prefetching: Vec<Entry>,
    /// Without one, the member polls as in a write stall.
    waker: Option<Waker>,
}

impl Applying {
    pub(super) fn next_us(&self, now: Now) -> Option<u64> {
        let machine = self.write_stall.map(|write_stall| write_stall.asked_us + WRITE_STALL_US);
        if self.has_more { Some(now.monotonic_us) } else { machine }
    }
}

impl<M: StateMachine> Member<M> {
    pub(crate) fn set_waker(&mut self, waker: Waker) {
        self.applying.waker = Some(waker);
    }

    pub(super) fn apply(&mut self) {
        self.applying.has_more = false;
        let applied = self.applier.applied();
        let commit = self.last_applicable();
        // A snapshot will replace the state.
        let waits = self.is_paused() || self.is_quarantined();
        if applied == commit && !self.delays_commands() || self.applying.is_reading || waits {
            self.applying.write_stall = None;
            self.applying.prefetching.clear();
            return;
        }
        if self.applier.is_busy() {
            // A past deadline would make the loop spin.
            self.applying.write_stall.iter_mut().for_each(|it| it.asked_us = self.now.monotonic_us);
            return;
        }
        if applied == commit || self.applier.is_write_stalled() {
            return self.wait_for_machine();
        }
        let (from, batch) = (applied.next(), std::mem::take(&mut self.applying.prefetching));
        if batch.first().is_some_and(|entry| entry.log_id().index == from) {
            self.apply_entries(batch);
            self.applying.has_more = self.needs_another_step();
            return;
        }
        self.applying.write_stall = None;
        let bytes_max = self.options.apply_bytes_max;
        if self.log.entry_cache.holds(from) {
            self.apply_cached(from, commit);
            self.applying.has_more = self.needs_another_step();
            return;
        }
        self.applying.is_reading = true;
        // Entries in memory may not have reached the log yet.
        let last = commit.min(self.log.entry_cache.before().index);
        let read = LogRead { reader: LogReader::Apply, from, last, bytes_max };
        self.effects.push(Effect::Read(read));
    }

    fn delays_commands(&self) -> bool {
        let holds_back = self.raft.role() == RoleKind::Leader && self.proposals.holds_any();
        holds_back && self.applier.is_write_delayed()
    }

    /// For the next batch, or to start polling for the end of a write delay.
    fn needs_another_step(&self) -> bool {
        let waits = self.applier.is_busy() || !self.applying.prefetching.is_empty();
        !waits && (self.applier.applied() < self.last_applicable() || self.delays_commands())
    }

    /// An inline state machine borrows the entries, since a clone costs two atomic operations.
    fn apply_cached(&mut self, from: Index, last: Index) {
        let (cache, bytes_max) = (&self.log.entry_cache, self.options.apply_bytes_max);
        if let Some(applier) = self.applier.inline()
            && let Some(entries) = cache.slice(from, last, bytes_max)
        {
            let entries = &entries[..batch_len::<M>(entries)];
            if applier.poll_prefetch(entries, self.applying.waker.as_ref()).is_pending() {
                self.applying.prefetching = entries.to_vec();
                return self.wait_for_machine();
            }
            self.snapshots.saver.applied(bytes_of(entries));
            let changes = apply_for(self.boot_id, applier, entries, &mut self.effects);
            return self.follow_changes(changes);
        }
        self.apply_entries(cache.read(from, last, bytes_max));
    }

    pub(super) fn log_read_to_apply(&mut self, entries: Vec<Entry>) {
        assert!(self.applying.is_reading, "the log answers what it was asked");
        self.applying.is_reading = false;
        // A snapshot may have covered the entries.
        let next = self.applier.applied().next();
        let first = entries.first().map(|entry| entry.log_id().index);
        if first == Some(next) && !self.is_paused() && !self.is_quarantined() {
            self.apply_entries(entries);
        }
    }

    /// A stalled leader transfers leadership only once, since other disks may be no better.
    fn wait_for_machine(&mut self) {
        let now_us = self.now.monotonic_us;
        let durable_index = self.applier.durable_index();
        let begun = WriteStall {
            since_us: now_us,
            asked_us: now_us,
            durable_index,
            has_transferred: false,
        };
        let write_stall = self.applying.write_stall.get_or_insert(begun);
        write_stall.asked_us = now_us;
        // A state machine that persists entries is busy, not stuck.
        if std::mem::replace(&mut write_stall.durable_index, durable_index) < durable_index {
            write_stall.since_us = now_us;
        }
        // All members prefetch the same, so only a stuck read is a reason.
        let patience_us = match self.applying.prefetching.is_empty() {
            true => self.options.election_timeout_us,
            false => self.options.leader_wait_us,
        };
        let is_due = write_stall.since_us + patience_us <= now_us;
        if is_due && !write_stall.has_transferred && self.raft.role() == RoleKind::Leader {
            write_stall.has_transferred = true;
            self.input(Input::TransferLeadership { to: None });
        }
    }

    pub(super) fn apply_entries(&mut self, mut entries: Vec<Entry>) {
        entries.truncate(batch_len::<M>(&entries));
        if let Some(applier) = self.applier.inline()
            && applier.poll_prefetch(&entries, self.applying.waker.as_ref()).is_pending()
        {
            self.applying.prefetching = entries;
            return self.wait_for_machine();
        }
        self.applying.write_stall = None;
        let last = entries.last().expect("at least one entry is read").log_id();
        self.snapshots.saver.applied(bytes_of(&entries));
        assert!(last.index <= self.raft.commit_index(), "member invariant 2: only committed");
        let boot_id = self.boot_id;
        if let Some(applier) = self.applier.inline() {
            let changes = apply_for(boot_id, applier, &entries, &mut self.effects);
            return self.follow_changes(changes);
        }
        let task = move |applier: &mut Applier<M>| {
            let mut replies = Vec::new();
            let changes = apply_for(boot_id, applier, &entries, &mut replies);
            (replies, changes)
        };
        self.with_machine("apply", task, |member, (mut replies, changes)| {
            // After a quarantine, the commands are in doubt.
            if !member.is_quarantined() {
                member.effects.append(&mut replies);
            }
            member.follow_changes(changes);
        });
    }

    fn follow_changes(&mut self, changes: Vec<Change>) {
        if changes.is_empty() {
            return;
        }
        let mut versions = Vec::new();
        for change in changes {
            match change {
                Change::Membership { index, before, after } => {
                    self.configuration_applied(index, &before, &after);
                }
                Change::Version(version) => versions.push(version),
            }
        }
        self.members_changed();
        versions.into_iter().for_each(|version| self.version_applied(version));
    }

    pub(super) fn has_backlog(&self) -> bool {
        let unapplied = || self.raft.commit_index().0.saturating_sub(self.applier.applied().0);
        self.applier.has_worker() && self.options.unapplied_entries_max <= unapplied()
    }
}

fn apply_for<M: StateMachine>(
    boot_id: u64,
    applier: &mut Applier<M>,
    entries: &[Entry],
    effects: &mut Vec<Effect<M::Reply>>,
) -> Vec<Change> {
    applier.apply_batch(entries, |proposal_id: ProposalId, reply| {
        if proposal_id.boot_id == boot_id {
            effects.push(Effect::Reply { sequence: proposal_id.sequence, reply });
        }
    })
}
