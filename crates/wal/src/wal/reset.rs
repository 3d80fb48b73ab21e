//! Resets the log to start after a snapshot (§7), or for a member that continues alone in an
//! earlier term.
//!
//! Invariant: at any crash point, the directory has the complete old log or the complete new one.
//! The new log is a segment that restates the whole current state. The old segments are released
//! only when this segment and its name are durable.

use std::mem::replace;

use bytes::Bytes;
use jangada_raft::{Configuration, HardState, LogId};

use super::{Batch, BatchPriority, Pending, SegmentChain, Wal, WalParts};
use crate::batch::{BATCH_BYTES_MAX, BATCH_ENTRIES_MAX};
use crate::disk::Disk;
use crate::error::{OpenError, WalError};
use crate::layout::segment_number;
use crate::options::Entropy;
use crate::recover::{Recovered, Report};
use crate::state::LogState;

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
        self.usable()?;
        assert!(self.pending == Pending::Nothing, "log invariant 1");
        let LogReset { log_id, configuration, hard_state, metadata } = reset;
        assert!(self.state.base.index <= log_id.index, "log invariant 2: after the base");
        assert!(log_id.term <= hard_state.term, "log invariant 2: the term in force");
        self.check_hard_state(*hard_state);
        self.check_metadata(metadata.as_ref())?;
        let before = self.state.clone();
        self.state.reset(*log_id, configuration.clone());
        let batch = Batch {
            hard_state: *hard_state,
            metadata: metadata.clone(),
            after: log_id.index,
            entries: &[],
        };
        if let Err(error) = self.roll(&batch, BatchPriority::Essential) {
            self.state = before;
            return Err(error);
        }
        self.sync()?;
        self.release_first(self.segments.len() - 1)?;
        self.sync()
    }
    /// Sets term and vote back to `hard_state`, under a new incarnation, which the promises of the
    /// old one do not bind. Keeps the entries after `applied`, which the state machine holds
    /// durably. Durable on return.
    ///
    /// The new segment leaves a gap in the segment numbers. Recovery uses only segments after the
    /// last gap, so a crash leaves the old log or the new one.
    ///
    /// # Errors
    /// If those entries do not fit into one batch, there is no space, or the disk fails. The log on
    /// disk is then unchanged, and must be opened again.
    ///
    /// # Panics
    /// If entries are corrupt or lost, or the last one has a later term than `hard_state`.
    pub fn begin_incarnation(
        &mut self,
        applied: LogId,
        hard_state: HardState,
    ) -> Result<Recovered, WalError>
    where
        D: Clone,
    {
        self.usable()?;
        assert!(self.pending == Pending::Nothing, "log invariant 1");
        assert!(!self.state.recovering && self.state.faulty().is_empty(), "the log is whole");
        let last = self.state.last_log_id();
        assert!(last.term <= hard_state.term, "log invariant 2: the term in force");
        let entries = match applied.index < last.index {
            true => self.read(applied.index.next(), last.index, u64::MAX)?,
            false => Vec::new(),
        };
        let configuration = self.state.configuration_at(applied.index).clone();
        let state = LogState::new(applied, configuration, hard_state, self.state.metadata.clone());
        let batch = Batch { hard_state, metadata: None, after: applied.index, entries: &entries };
        let bytes = self.batch_header(&batch).batch_bytes();
        if bytes > BATCH_BYTES_MAX || entries.len() > BATCH_ENTRIES_MAX {
            return Err(WalError::BatchTooLarge { bytes, entries: entries.len() });
        }
        let mut entropy = replace(&mut self.entropy, Entropy::new(None));
        let incarnation = entropy.draw().map_err(WalError::Io)?;
        let beginning = SegmentChain {
            number: self.active().number + 2,
            start: applied,
            previous_end: 0,
            sequence: 1,
            previous_crc: 0,
        };
        let parts = WalParts {
            disk: self.disk.clone(),
            options: self.options.clone(),
            entropy,
            identity: crate::Identity { incarnation, ..self.identity },
            spare_number: self.spare_number,
        };
        let is_ours = |name: &String| super::is_spare(name) || segment_number(name).is_some();
        let names = self.disk.list().map_err(WalError::Io)?;
        let leftovers = names.into_iter().filter(is_ours).collect();
        let begun = Wal::begin(parts, state, Vec::new(), leftovers, &beginning, &entries);
        *self = begun.map_err(|error| match error {
            OpenError::Io(error) => WalError::from(error),
            other => WalError::Io(std::io::Error::other(other.to_string())),
        })?;
        Ok(self.recovered(Report::default()))
    }
}
