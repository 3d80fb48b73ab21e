//! Applies entries to the state machine, and keeps its running hash and [`AppliedState`].
//!
//! An applier knows neither peers nor clients nor the log, so that it can run on a worker apart
//! from its member. The parent module decides when entries are applied.
//!
//! Invariants:
//! 1. Entries are applied in order, each once.
//! 2. The state machine persists a batch only once this member's own log holds it durably, and it
//!    is committed.
//! 3. The command of a pending split is applied in the same batch as the entry after the split. A
//!    state at the split's index is thus always whole, and a later one never is.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Poll, Waker};

use jangada_entry::{Entry, EntryType, ProposalId, decode_configuration, decode_version};
use jangada_raft::Index;

use super::batches::is_checksum_due;
use crate::machine::applied_state::{AppliedState, Membership, mix};
use crate::machine::group_history::GroupHistory;
use crate::machine::saved::SavedState;
use crate::machine::snapshot::{
    DigestView, SnapshotError, SnapshotReader, SnapshotStage, SnapshotSupport,
};
use crate::machine::versions::Versions;
use crate::machine::{ApplyResult, BatchEnd, NextTimer, StateMachine, is_timer};
use crate::member::clients::proposals::entry_builder;

/// What an applied entry means for the member itself: a new membership or cluster version.
pub(super) enum Change {
    Membership { index: Index, before: Arc<Membership>, after: Arc<Membership> },
    Version(u16),
}

/// What the member knows about the state machine after each batch, besides the applied state.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::member) struct Progress {
    /// The last entry that may have changed the state: a command, or the end of a snapshot.
    pub(in crate::member) last_command: Index,
    /// The last entry that was appended for a timer.
    pub(in crate::member) last_timer: Index,
    pub(in crate::member) next_timer: Option<NextTimer>,
    pub(in crate::member) open_sessions: u64,
}

/// A state machine, with what the member tracks about the entries applied to it.
pub(in crate::member) struct Applier<M: StateMachine> {
    machine: M,
    state: AppliedState,
    hashes: RecentHashes,
    progress: Progress,
    /// A buffer for the results of a batch, kept to save allocations.
    results: Vec<ApplyResult<M::Reply>>,
    /// The last entry that is committed and durable in this member's log. The state machine may
    /// persist its state up to there (invariant 2).
    persistable: Index,
    /// The group's ID, unless it is the root group.
    hosted_group: Option<u64>,
}

impl<M: StateMachine> Applier<M> {
    pub(in crate::member) fn new(
        mut machine: M,
        state: AppliedState,
        hosted_group: Option<u64>,
    ) -> Self {
        let applied = state.applied.index;
        machine.log_durable(applied);
        let hashes = RecentHashes::new(applied, state.hash);
        let (progress, results) = (Progress::default(), Vec::new());
        let mut applier = Applier {
            machine,
            state,
            hashes,
            progress,
            results,
            persistable: applied,
            hosted_group,
        };
        applier.state_replaced();
        applier
    }

    pub(super) fn progress(&self) -> Progress {
        self.progress
    }

    /// A view for the comparison of states. Equal digests then also mean equal replies.
    pub(in crate::member) fn digest_view(&self) -> Option<DigestView> {
        Some(self.machine.digest_view()?.including(self.state.hash))
    }

    fn state_replaced(&mut self) {
        self.machine.versions_changed(self.state.versions());
        self.progress.last_command = self.applied();
        self.review_machine();
    }

    fn review_machine(&mut self) {
        self.progress.next_timer = self.machine.next_timer(self.state.versions().commands);
        self.progress.open_sessions = self.machine.open_sessions();
    }

    pub(in crate::member) fn machine(&self) -> &M {
        &self.machine
    }

    pub(in crate::member) fn state(&self) -> &AppliedState {
        &self.state
    }

    pub(in crate::member) fn applied(&self) -> Index {
        self.state.applied.index
    }

    pub(in crate::member) fn hashes(&self) -> &RecentHashes {
        &self.hashes
    }

    /// Takes the recent hashes, with which the member answers the leader while the applier is lent.
    pub(super) fn take_hashes(&mut self) -> RecentHashes {
        let later = RecentHashes { hashes: VecDeque::new(), last: self.applied(), continues: true };
        std::mem::replace(&mut self.hashes, later)
    }

    /// Puts back what [`Applier::take_hashes`] took, unless a snapshot has replaced that state.
    pub(super) fn restore_hashes(&mut self, earlier: RecentHashes) {
        if self.hashes.continues {
            let later = std::mem::replace(&mut self.hashes, earlier);
            self.hashes.extend(later);
        }
    }

    pub(super) fn hashes_mut(&mut self) -> &mut RecentHashes {
        &mut self.hashes
    }

    pub(in crate::member) fn free_spare_capacity(&mut self) {
        self.results.shrink_to_fit();
    }

    pub(in crate::member) fn is_write_delayed(&self) -> bool {
        self.machine.is_write_delayed() || self.is_write_stalled()
    }

    pub(in crate::member) fn is_write_stalled(&self) -> bool {
        self.machine.is_write_stalled()
    }

    pub(super) fn poll_prefetch(
        &mut self,
        entries: &[Entry],
        waker: Option<&Waker>,
    ) -> Poll<usize> {
        self.machine.poll_prefetch(entries, waker.unwrap_or(Waker::noop()))
    }

    /// Applies the entries, and has the state machine store the applied state with them. `reply`
    /// receives the reply to each command.
    pub(super) fn apply_batch(
        &mut self,
        entries: &[Entry],
        reply: impl FnMut(ProposalId, M::Reply),
    ) -> Vec<Change> {
        let Applier { machine, state, hashes, results, hosted_group, .. } = self;
        let is_due = entries.first().is_some_and(is_checksum_due::<M>);
        if is_due && let Some(checksum) = machine.checksum(state.versions().commands) {
            state.hash = mix(state.hash, checksum);
        }
        let begun = entries.first().and_then(|first| first.log_id().begins_history(state.applied));
        if let Some(date_ms) = begun {
            machine.begin_history(date_ms);
        }
        let is_command = |entry: &&Entry| entry.kind() == EntryType::Command;
        let only_commands: Vec<Entry>;
        let completes_split = state.pending_split().is_some();
        let commands = if !completes_split && entries.iter().all(|entry| is_command(&entry)) {
            entries
        } else {
            let first = hosted_group.and_then(|group| split_command(state, group));
            only_commands =
                first.into_iter().chain(entries.iter().filter(is_command).cloned()).collect();
            &only_commands
        };
        let mut changes = None;
        machine.apply_batch(commands, results, |results| {
            assert!(results.len() == commands.len(), "one outcome for each command");
            if completes_split && hosted_group.is_some() {
                state.hash = mix(state.hash, results.remove(0).digest);
                state.group_mut().pending_split = None;
            }
            chain(state, hashes, entries, results, reply);
            changes = Some(apply_changes(state, entries, *hosted_group));
            BatchEnd { applied: state.applied.index, applied_state: state.encode() }
        });
        let changes = changes.expect("the state machine's `apply_batch` calls `finish`");

        if changes.iter().any(|change| matches!(change, Change::Version(_))) {
            machine.versions_changed(state.versions());
        }
        if !commands.is_empty() {
            self.progress.last_command = self.state.applied.index;
        }
        if let Some(timer) = entries.first().filter(|first| is_timer(first)) {
            self.progress.last_timer = timer.log_id().index;
        }
        self.review_machine();
        changes
    }

    /// Tells the state machine that the entries up to `index` are committed, and durable here.
    pub(in crate::member) fn allow_persisting(&mut self, index: Index) {
        if index > self.persistable {
            self.persistable = index;
            self.machine.log_durable(index);
        }
    }

    pub(super) fn persistable(&self) -> Index {
        self.persistable
    }

    pub(in crate::member) fn durable_index(&self) -> Index {
        self.machine.durable_index()
    }

    pub(in crate::member) fn persist(&mut self) {
        self.machine.persist();
    }

    pub(in crate::member) fn offers(&self) -> SnapshotSupport {
        self.machine.snapshots()
    }

    /// Opens a streamed snapshot. `resume` is the token at which an earlier transfer broke.
    pub(in crate::member) fn view(
        &mut self,
        resume: Option<&[u8]>,
    ) -> Result<Box<dyn SnapshotReader>, SnapshotError> {
        match self.machine.snapshots() {
            SnapshotSupport::None | SnapshotSupport::Whole => Err(SnapshotError::Unavailable),
            SnapshotSupport::Streamed => self.machine.snapshot(resume),
        }
    }

    pub(in crate::member) fn stage(&mut self) -> Result<Box<dyn SnapshotStage>, SnapshotError> {
        self.machine.stage()
    }

    /// Replaces the state of a state machine that persists nothing. [`Applier::installed`] must
    /// follow.
    pub(in crate::member) fn load(&mut self, state: &SavedState) -> Result<(), SnapshotError> {
        state.read_with(|input| self.machine.load(input))
    }

    /// Adopts the applied state of a snapshot that has become durable.
    pub(in crate::member) fn installed(&mut self, state: AppliedState) {
        let last = state.applied.index;
        if self.machine.snapshots() == SnapshotSupport::Streamed {
            self.machine.installed();
            assert!(last <= self.machine.durable_index(), "receiving invariant 1");
        }
        assert!(self.state.applied.index <= last, "what is applied is never taken back");
        self.hashes = RecentHashes::new(last, state.hash);
        self.state = state;
        self.persistable = self.persistable.max(last);
        self.machine.log_durable(self.persistable);
        self.state_replaced();
    }
}

/// Chains every entry into the running hash, and passes the reply to each command on.
fn chain<R>(
    state: &mut AppliedState,
    hashes: &mut RecentHashes,
    entries: &[Entry],
    results: &mut Vec<ApplyResult<R>>,
    mut reply: impl FnMut(ProposalId, R),
) {
    let mut results = results.drain(..);
    for entry in entries {
        let header = entry.header();
        let result = match header.kind {
            EntryType::Command => Some(results.next().expect("one outcome for each command")),
            _ => None,
        };
        let digest = result.as_ref().map_or(0, |result| result.digest);
        state.chain(header.log_id, header.time_ms, digest);
        hashes.push(state.hash);
        if let Some(result) = result {
            reply(header.proposal_id, result.reply);
        }
    }
}

/// The command with which `group` completes the pending split, if there is one (invariant 3). It
/// has the log ID and the time of the split entry, and no client.
fn split_command(state: &AppliedState, group: u64) -> Option<Entry> {
    let (command, version) = state.pending_split()?.command_of(group);
    let builder = entry_builder(group, EntryType::Command, version, ProposalId::default(), command);
    Some(builder.stamp(state.applied, state.time_ms))
}

/// Makes a split pending, unless the group has changed since the split was prepared. A repeated
/// entry therefore has no effect.
fn apply_split(state: &mut AppliedState, entry: &Entry, group: u64) {
    let history = GroupHistory::of_split(group, entry.log_id().index, entry.payload());
    let Some(split) = history.as_ref().and_then(|history| history.last_split) else { return };
    let last = state.last_split().map(|last| last.new_group);
    let is_new = ![Some(0), Some(group), last].contains(&Some(split.new_group));
    if is_new && split.based_on == state.changed_at() && state.membership.is_settled() {
        state.group = history.map(Arc::new);
    }
}

/// Applies the entries that change the membership, the cluster version, or a hosted group as a
/// whole.
fn apply_changes(
    state: &mut AppliedState,
    entries: &[Entry],
    hosted_group: Option<u64>,
) -> Vec<Change> {
    let mut changes = Vec::new();
    for entry in entries {
        match entry.kind() {
            EntryType::Configuration => {
                let configuration = decode_configuration(entry.payload())
                    .expect("a configuration is read before its entry enters the log");
                let after = Arc::new(state.membership.followed_by(configuration));
                let before = std::mem::replace(&mut state.membership, after.clone());
                changes.push(Change::Membership { index: entry.log_id().index, before, after });
                if hosted_group.is_some() {
                    state.group_mut().changed_at = entry.log_id().index;
                }
            }
            EntryType::Version => {
                let version = decode_version(entry.payload()).expect("a version is two bytes");
                state.version = state.versions().raised(Versions::decode(version)).encode();
                changes.push(Change::Version(version));
            }
            EntryType::Split => {
                if let Some(group) = hosted_group {
                    apply_split(state, entry, group);
                }
            }
            EntryType::Delete if hosted_group.is_some() => state.group_mut().is_deleted = true,
            EntryType::NoOp | EntryType::Command | EntryType::Delete => {}
        }
    }
    changes
}

/// How many of the newest running hashes are kept for comparisons. A member is rarely this far
/// ahead of the leader that asks it, and is asked again a second later.
const RECENT_MAX: usize = 4096;

/// The running hashes as of the last applied entries, oldest first.
#[derive(Debug, Default)]
pub(in crate::member) struct RecentHashes {
    hashes: VecDeque<u64>,
    /// The index that the newest hash belongs to.
    last: Index,
    /// Whether these continue the hashes that [`Applier::take_hashes`] has taken.
    continues: bool,
}

impl RecentHashes {
    fn new(applied: Index, hash: u64) -> RecentHashes {
        RecentHashes { hashes: VecDeque::from([hash]), last: applied, continues: false }
    }

    fn push(&mut self, hash: u64) {
        self.last = self.last.next();
        if self.hashes.len() == RECENT_MAX {
            self.hashes.pop_front();
        }
        self.hashes.push_back(hash);
    }

    /// Appends the hashes that follow these. If `later` has dropped its first hashes, it is full
    /// and displaces all of these.
    fn extend(&mut self, later: RecentHashes) {
        later.hashes.into_iter().for_each(|hash| self.push(hash));
        self.last = later.last;
    }

    /// Drops the hashes as of the entries before `index`, and frees their memory.
    pub(super) fn forget_before(&mut self, index: Index) {
        let kept = usize::try_from(self.last.0.saturating_sub(index.0) + 1).unwrap_or(usize::MAX);
        self.hashes.drain(..self.hashes.len().saturating_sub(kept));
        self.hashes.shrink_to(2 * self.hashes.len());
    }

    pub(in crate::member) fn at(&self, index: Index) -> Option<u64> {
        let back = usize::try_from(self.last.0.checked_sub(index.0)?).ok()?;
        self.hashes.get(self.hashes.len().checked_sub(back + 1)?).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_running_hashes_are_kept() {
        let mut hashes = RecentHashes::new(Index(10), 1);
        for index in 11..=20 {
            hashes.push(index);
        }
        assert_eq!((hashes.at(Index(10)), hashes.at(Index(15))), (Some(1), Some(15)));
        assert_eq!((hashes.at(Index(9)), hashes.at(Index(21))), (None, None));
        for index in 21..20 + RECENT_MAX as u64 {
            hashes.push(index);
        }
        assert_eq!(hashes.at(Index(19)), None);
        assert_eq!(hashes.at(Index(20)), Some(20));
    }

    #[test]
    fn hashes_of_a_lent_applier_follow_the_earlier_ones() {
        for count in [0, 5, RECENT_MAX as u64 + 5] {
            let mut hashes = RecentHashes::new(Index(10), 10);
            let mut later = RecentHashes { last: Index(10), ..RecentHashes::default() };
            (11..=10 + count).for_each(|index| later.push(index));
            hashes.extend(later);
            for index in 10..=10 + count {
                let is_recent = 10 + count - index < RECENT_MAX as u64;
                assert_eq!(hashes.at(Index(index)), is_recent.then_some(index));
            }
        }
    }
}
