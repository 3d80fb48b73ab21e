//! Purges the start of the root group's log, or resets it to start after a snapshot (§7).

use bytes::Bytes;
use jangada_raft::{Configuration, HardState, LogId};

use super::{Batch, Change, Wal};
use crate::disk::Disk;
use crate::error::WalError;
use crate::layout::segment_name;

/// The new start of a log that is reset to a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogReset {
    /// The last entry that the snapshot covers. The state machine holds it durably.
    pub log_id: LogId,
    /// The configuration in force there.
    pub configuration: Configuration,
    /// The current term and vote. The term is not below that of `log_id`.
    pub hard_state: HardState,
    /// The member's metadata, if it changes.
    pub metadata: Option<Bytes>,
}

impl<D: Disk> Wal<D> {
    /// Drops every entry. The log continues after the snapshot's last entry, durably on return.
    /// Install the snapshot durably before: the next opening expects the state machine to have
    /// applied at least that entry.
    ///
    /// # Errors
    /// [`WalError::Full`] if there is no space for a segment, and [`WalError::MetadataTooLarge`]:
    /// the log is then unchanged. [`WalError::Io`] if the disk fails.
    ///
    /// # Panics
    /// If the previous batch is not durable yet (log invariant 1), the log ID is before the log or
    /// has a later term than `hard_state` (2), or term or vote go back (3).
    pub fn reset_to_snapshot(&mut self, reset: &LogReset) -> Result<(), WalError> {
        let LogReset { log_id, configuration, hard_state, metadata } = reset.clone();
        let batch = Batch { hard_state, metadata, after: log_id.index, entries: &[] };
        let reset = Some(&(log_id, configuration));
        self.append_changes(&[Change::Append { group: self.identity.group, reset, batch }])
    }

    /// Releases entries up to and including `up_to`, by whole segments. Returns the new base, which
    /// is the entry before the log's first. In a log with several groups, only [`Wal::reclaim`]
    /// releases segments.
    ///
    /// The log may lack `up_to`, because a snapshot that reaches further was restored (§7). Then
    /// all entries are dropped, and the log is reset to start after it with `configuration` in
    /// force, durably on return.
    ///
    /// # Errors
    /// [`WalError::Full`] if a segment is needed and there is no space; the log is then unchanged.
    /// [`WalError::Io`] if the disk fails.
    pub fn purge(
        &mut self,
        up_to: LogId,
        configuration: &Configuration,
    ) -> Result<LogId, WalError> {
        self.ready()?;
        if up_to.index <= self.base().index {
            return Ok(self.base());
        }
        let root = &mut self.groups.root;
        if !root.entries.holds(up_to) {
            let HardState { term, vote } = root.member.hard_state;
            let raised = HardState { term: up_to.term, vote: None };
            let hard_state = if term < up_to.term { raised } else { HardState { term, vote } };
            let configuration = configuration.clone();
            self.reset_to_snapshot(&LogReset {
                log_id: up_to,
                configuration,
                hard_state,
                metadata: None,
            })?;
            return Ok(self.base());
        }
        root.purgeable = up_to.index;
        self.reclaiming.update(&self.groups, self.identity.group);
        self.release_unneeded()?;
        Ok(self.base())
    }

    /// Releases the segments before the first that the root group needs, if it is the only group.
    pub(super) fn release_unneeded(&mut self) -> Result<(), WalError> {
        if self.groups.is_shared() {
            return Ok(());
        }
        let root = &self.groups.root;
        let needed =
            root.entries.locations.after(root.purgeable).map(|extent| extent.segment).min();
        let kept = needed.unwrap_or(self.active().number);
        self.release_before(kept).map(drop)
    }

    /// Durably releases the segments before the one with this number, and purges their entries.
    /// Returns the groups whose logs now begin later, with their new bases.
    pub(super) fn release_before(&mut self, kept: u64) -> Result<Vec<(u64, LogId)>, WalError> {
        let mut purged = Vec::new();
        let count = self.segments.partition_point(|segment| segment.number < kept);
        if count == 0 {
            return Ok(purged);
        }
        for log in self.groups.logs_mut() {
            if let Some(last) = log.entries.locations.last_up_to(kept - 1) {
                assert!(last <= log.purgeable, "log invariant 5");
                log.entries.advance_base(last);
                purged.push((log.member.group, log.entries.base));
            }
        }
        let released: Vec<u64> =
            self.segments.drain(..count).map(|segment| segment.number).collect();
        for number in released {
            if let Err(error) = self.release(segment_name(number)) {
                return Err(self.poison(error));
            }
        }
        // Their files can be reused, so new segments may be possible on a full disk.
        self.retry_space();
        self.disk.sync_directory().map_err(|error| self.poison(error))?;
        Ok(purged)
    }
}
