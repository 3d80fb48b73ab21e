//! Decides when committed entries are applied (member invariant 2).
//!
//! Each step applies at most one batch, so that the member keeps handling messages in between. The
//! entries come from the entry cache or, if they have left it, from the log.
//!
//! A state machine may stall writes, or wait for a prefetch. Its member still sends heartbeats, so
//! no follower would replace a leader that applies nothing. Such a leader therefore transfers
//! leadership by itself.

pub(super) mod applier;
mod batches;
pub(super) mod lending;
mod long_batches;
pub(super) mod timer_entries;

use std::collections::VecDeque;
use std::task::{Poll, Waker};

use jangada_entry::{Entry, EntryType, ProposalId};
use jangada_raft::{Index, RoleKind};

use crate::machine::StateMachine;
use crate::machine::versions::COMPARISONS_LEVEL;
use crate::member::clients::proposals::{Submission, entry_builder};
use crate::member::leadership::causes::Cause;
use crate::member::log::entry_cache::bytes_of;
use crate::member::{Effect, LogRead, LogReader, Member, Now};
use applier::{Applier, Change, Progress};
use batches::batch_len;
use long_batches::LongBatches;

/// How long the member waits before it polls a stalled state machine again: about the time in which
/// a disk writes a few megabytes.
const WRITE_STALL_US: u64 = 10_000;

/// A period in which the state machine accepts no entries. Times are monotonic microseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteStall {
    /// When the stall began, or the state machine last made progress.
    since_us: u64,
    /// When the state machine was last polled.
    asked_us: u64,
    /// The state machine's durable index at that poll.
    durable_index: Index,
    /// Whether this stall has already caused a leadership transfer.
    has_transferred: bool,
}

/// What applying waits for between two steps.
#[derive(Debug, Default)]
pub(super) struct Applying {
    /// Whether the last step has left work that can continue at once.
    has_more: bool,
    /// Whether the next entries are being read back from the log.
    pub(super) is_reading: bool,
    pub(super) write_stall: Option<WriteStall>,
    /// The batch for which the state machine prefetches. Later entries do not join it.
    prefetching: VecDeque<Entry>,
    /// Wakes the driver when a prefetch ends. Without a waker, the member polls as in a write
    /// stall.
    waker: Option<Waker>,
    pub(super) long_batches: LongBatches,
}

/// What applying an inline batch needs to know of its member.
#[derive(Clone, Copy)]
struct Circumstances {
    boot_id: u64,
    now_us: u64,
    /// The commit index that all members can know.
    announced: Index,
}

impl Applying {
    pub(super) fn next_us(&self, now: Now) -> Option<u64> {
        let machine = self.write_stall.map(|write_stall| write_stall.asked_us + WRITE_STALL_US);
        if self.has_more { Some(now.monotonic_us) } else { machine }
    }

    /// Applies entries until one must wait. Returns their number and changes.
    fn apply_ready<M: StateMachine>(
        &mut self,
        Circumstances { boot_id, now_us, announced }: Circumstances,
        applier: &mut Applier<M>,
        entries: &[Entry],
        effects: &mut Vec<Effect<M::Reply>>,
    ) -> (usize, Vec<Change>) {
        let (mut rest, mut changes) = (entries, Vec::new());
        while !rest.is_empty()
            && let Poll::Ready(count) = applier.poll_prefetch(rest, self.waker.as_ref())
        {
            let split = rest.split_at_checked(count);
            let Some((ready @ [.., last], later)) = split else {
                panic!("poll_prefetch returns from 1 to the number of entries")
            };
            if applier.machine().is_long(ready)
                && !self.long_batches.begin(last.log_id().index, announced, now_us)
            {
                break;
            }
            rest = later;
            self.write_stall = None;
            changes.append(&mut apply_and_reply(boot_id, applier, ready, effects));
        }
        (entries.len() - rest.len(), changes)
    }
}

impl<M: StateMachine> Member<M> {
    pub(crate) fn set_waker(&mut self, waker: Waker) {
        self.applying.waker = Some(waker);
    }

    /// Begins the next batch of committed entries, if the state machine can take one.
    pub(super) fn apply(&mut self) {
        self.applying.has_more = false;
        let applied = self.applier.applied();
        let commit = self.last_applicable();
        // A snapshot will replace the state, or the log lacks entries, so nothing is applied.
        let waits = self.is_paused() || self.is_quarantined();
        if applied == commit && !self.delays_commands() || self.applying.is_reading || waits {
            self.applying.write_stall = None;
            self.applying.prefetching.clear();
            return;
        }
        if self.applier.is_busy() {
            // A busy state machine cannot be polled, and a past deadline would make the loop spin.
            self.applying
                .write_stall
                .iter_mut()
                .for_each(|stall| stall.asked_us = self.now.monotonic_us);
            return;
        }
        if applied == commit || self.applier.is_write_stalled() {
            return self.wait_for_machine();
        }
        let (from, batch) = (applied.next(), std::mem::take(&mut self.applying.prefetching));
        if batch.front().is_some_and(|entry| entry.log_id().index == from) {
            self.apply_inline(batch);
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

    /// Whether this leader holds commands back because of a write delay.
    fn delays_commands(&self) -> bool {
        let holds_back = self.raft.role() == RoleKind::Leader && self.proposals.holds_any();
        holds_back && self.applier.is_write_delayed()
    }

    /// Whether the member must run again at once: for the next batch, or to start polling for the
    /// end of a write delay.
    fn needs_another_step(&self) -> bool {
        let waits = self.applier.is_busy() || !self.applying.prefetching.is_empty();
        !waits && (self.applier.applied() < self.last_applicable() || self.delays_commands())
    }

    /// Continues after applying has paused for a comparison.
    pub(super) fn resume_applying(&mut self) {
        self.applying.has_more |= self.needs_another_step();
    }

    /// On a leader: submits an entry for the state machine's timer, if that is due.
    pub(super) fn tick_timer_entries(&mut self) {
        let Some(progress) = self.timer_progress() else { return };
        let (time_ms, now_us) = (self.time.estimate_ms(self.now), self.now.monotonic_us);
        if self.timer_entries.take_due(&progress, time_ms, now_us) {
            let version = self.applier.state().versions().commands;
            let unnamed = ProposalId::default();
            let builder = entry_builder(self.group, EntryType::Command, version, unnamed, &[]);
            self.proposals.submissions.push(Submission::own(builder));
        }
    }

    pub(super) fn timer_entry_us(&self) -> Option<u64> {
        let progress = self.timer_progress()?;
        self.timer_entries.next_us(
            &progress,
            self.time.estimate_ms(self.now),
            self.now.monotonic_us,
        )
    }

    /// The state machine's progress, if it has a timer that this member may fire.
    fn timer_progress(&self) -> Option<Progress> {
        let (progress, state) = (self.applier.progress(), self.applier.state());
        let timer = progress.next_timer?;

        // A new leader's state may lack commands that have cancelled the timer.
        let is_current = self.leads() && state.applied.term == self.raft.term();
        let versions = state.versions();
        let is_supported =
            COMPARISONS_LEVEL <= versions.feature_level && timer.version <= versions.commands;
        (is_current && is_supported && !self.refuses_requests()).then_some(progress)
    }

    /// Applies a batch from the entry cache. An inline state machine borrows the entries, since a
    /// clone costs two atomic operations.
    fn apply_cached(&mut self, from: Index, last: Index) {
        let circumstances = self.circumstances();
        let (cache, bytes_max) = (&self.log.entry_cache, self.options.apply_bytes_max);
        if let Some(applier) = self.applier.inline()
            && let Some(entries) = cache.slice(from, last, bytes_max)
        {
            let entries = &entries[..batch_len::<M>(entries)];
            let (count, changes) =
                self.applying.apply_ready(circumstances, applier, entries, &mut self.effects);
            self.applying.prefetching.extend(entries[count..].iter().cloned());
            return self.applied_inline(bytes_of(&entries[..count]), changes);
        }
        self.apply_entries(cache.read(from, last, bytes_max));
    }

    /// Applies entries that were read back from the log, if they are still the next ones.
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

    /// Records that the state machine makes the member wait. A leader that waits too long transfers
    /// leadership, but only once, because the other members' disks may be no better.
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
        // All members prefetch the same values, so a slow prefetch would be slow on the next leader
        // too. Only one that seems stuck justifies a transfer.
        let patience_us = match self.applying.prefetching.is_empty() {
            true => self.options.election_timeout_us,
            false => self.options.leader_wait_us,
        };
        let is_due = write_stall.since_us + patience_us <= now_us;
        if is_due && !write_stall.has_transferred && self.raft.role() == RoleKind::Leader {
            write_stall.has_transferred = true;
            self.hand_over(None, Cause::StalledMachine);
        }
    }

    /// Applies the first batch among `entries`, inline or on the worker.
    pub(super) fn apply_entries(&mut self, mut entries: Vec<Entry>) {
        entries.truncate(batch_len::<M>(&entries));
        let last = entries.last().expect("at least one entry is read").log_id();
        assert!(last.index <= self.raft.commit_index(), "member invariant 2: only committed");
        let boot_id = self.boot_id;
        if self.applier.inline().is_some() {
            return self.apply_inline(entries.into());
        }
        self.applying.write_stall = None;
        self.snapshots.saver.applied(bytes_of(&entries));
        let task = move |applier: &mut Applier<M>| {
            let mut replies = Vec::new();
            let changes = apply_and_reply(boot_id, applier, &entries, &mut replies);
            (replies, changes)
        };
        self.with_machine("apply", task, |member, (mut replies, changes)| {
            member
                .proposals
                .unresolved
                .batch_applied(&replies, member.applier.state().applied.term);

            // If the state was found to be wrong meanwhile, the commands are in doubt instead.
            member.check_replay();
            if !member.refuses_requests() {
                member.effects.append(&mut replies);
            }
            member.act_on_changes(changes);
        });
    }

    /// Applies the ready part of a batch on this thread, and keeps the rest for later. Each entry
    /// may wait for its own prefetch, so the rest is neither copied nor scanned.
    fn apply_inline(&mut self, mut batch: VecDeque<Entry>) {
        let circumstances = self.circumstances();
        let applier = self.applier.inline().expect("only an inline state machine prefetches");
        let entries = batch.make_contiguous();
        let (count, changes) =
            self.applying.apply_ready(circumstances, applier, entries, &mut self.effects);
        let bytes = bytes_of(&entries[..count]);
        batch.drain(..count);
        self.applying.prefetching = batch;
        self.applied_inline(bytes, changes);
    }

    fn circumstances(&self) -> Circumstances {
        let announced = match self.leads() {
            true => self.replication.piggyback.sent_commit(),
            false => self.raft.commit_index(),
        };
        Circumstances { boot_id: self.boot_id, now_us: self.now.monotonic_us, announced }
    }

    fn applied_inline(&mut self, bytes: u64, changes: Vec<Change>) {
        if let Some(index) = self.applying.long_batches.unannounced.take() {
            self.replication.piggyback.mark_awaited(index);
        }
        self.snapshots.saver.applied(bytes);
        self.proposals.unresolved.batch_applied(&self.effects, self.applier.state().applied.term);
        self.check_replay();
        if self.refuses_requests() {
            self.effects.retain(|effect| !matches!(effect, Effect::Reply { .. }));
        }
        self.act_on_changes(changes);
        if !self.applying.prefetching.is_empty() {
            self.wait_for_machine();
        }
    }

    /// Acts on the membership and version changes of an applied batch.
    fn act_on_changes(&mut self, changes: Vec<Change>) {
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

    /// Whether a state machine on a worker lags so far that further commands must wait.
    pub(super) fn has_backlog(&self) -> bool {
        let unapplied = || self.raft.commit_index().0.saturating_sub(self.applier.applied().0);
        self.applier.has_worker() && unapplied() >= self.options.unapplied_entries_max
    }
}

/// Applies a batch, and replies to the clients of the process with this boot ID.
fn apply_and_reply<M: StateMachine>(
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
