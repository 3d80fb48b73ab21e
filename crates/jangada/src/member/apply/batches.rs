//! Decides which entries may be applied, and where a batch ends.
//!
//! Invariants:
//! 1. A state machine that commits each batch receives only entries that are durable here. So does
//!    one whose state is due to be saved, which could otherwise stay ahead of a slow log for ever.
//! 2. No entry is applied after an entry that raises the cluster version above what this program
//!    supports.
//! 3. An entry at which the checksum is due begins a batch, so that all members checksum the same
//!    state. So does the first entry of a history, of which the state machine is told before,
//!    and an entry for a timer.
//! 4. An entry that splits or deletes a hosted group ends its batch. Nothing is applied after a
//!    deletion, and after a split only once that is established.
//! 5. A batch ends at an entry at which the state or the running hash is to be compared.

use jangada_entry::{Entry, EntryType};
use jangada_raft::Index;

use crate::machine::versions::supports;
use crate::machine::{StateMachine, is_timer};
use crate::member::Member;

impl<M: StateMachine> Member<M> {
    /// The last entry that may be applied now; never below the applied index.
    pub(super) fn last_applicable(&self) -> Index {
        let (applied, commit) = (self.applier.applied(), self.raft.commit_index());
        if !supports(self.levels.own, self.applier.state().version) {
            return applied; // invariant 2
        }
        if self.is_hosted() && (self.applier.state().is_deleted() || self.awaited_split().is_some())
        {
            return applied; // invariant 4
        }
        let commit = self.compared_at().map_or(commit, |index| index.clamp(applied, commit));
        match self.applier.commits_each_batch() || self.is_save_due() {
            true => commit.min(self.raft.durable_index()).max(applied),
            false => commit,
        }
    }
}

/// Whether the checksum of the state before this entry goes into the running hash.
pub(super) fn is_checksum_due<M: StateMachine>(entry: &Entry) -> bool {
    entry.log_id().index.0.is_multiple_of(M::CHECKSUM_INTERVAL)
}

/// How many of these entries form the next batch (invariants 2 to 4).
pub(super) fn batch_len<M: StateMachine>(entries: &[Entry]) -> usize {
    const { assert!(M::CHECKSUM_INTERVAL > 0, "CHECKSUM_INTERVAL must be at least 1") };
    let Some(first) = entries.first() else { return 0 };
    let until_checksum = M::CHECKSUM_INTERVAL - first.log_id().index.0 % M::CHECKSUM_INTERVAL;
    let len = entries.len().min(usize::try_from(until_checksum).unwrap_or(usize::MAX));
    let history = first.log_id().term.history();
    let len = entries[..len].partition_point(|entry| entry.log_id().term.history() == history);
    for (at, entry) in entries[..len].iter().enumerate() {
        match entry.kind() {
            EntryType::Version | EntryType::Split | EntryType::Delete => return at + 1,
            EntryType::Command if at > 0 && is_timer(entry) => return at,
            EntryType::Command | EntryType::NoOp | EntryType::Configuration => {}
        }
    }
    len
}
