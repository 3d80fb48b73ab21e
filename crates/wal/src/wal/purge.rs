//! Purges the start of the log, by whole segments.

use jangada_raft::{Configuration, HardState, Index, LogId};

use super::{LogReset, Pending, Wal};
use crate::disk::Disk;
use crate::error::WalError;
use crate::layout::segment_name;
use crate::recover::SegmentLocation;

impl<D: Disk> Wal<D> {
    /// Releases entries up to and including `up_to`, by whole segments. Returns the new base, which
    /// is the entry before the log's first.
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
        self.usable()?;
        assert!(self.pending == Pending::Nothing, "log invariant 1");
        if up_to.index <= self.state.base.index {
            return Ok(self.state.base);
        }
        if self.state.term_at(up_to.index) != Some(up_to.term) {
            let HardState { term, vote } = self.state.hard_state;
            let raised = HardState { term: up_to.term, vote: None };
            let hard_state = if term < up_to.term { raised } else { HardState { term, vote } };
            let configuration = configuration.clone();
            self.reset_to_snapshot(&LogReset {
                log_id: up_to,
                configuration,
                hard_state,
                metadata: None,
            })?;
            return Ok(self.state.base);
        }
        let Some((keep, base)) = self.purge_point(up_to.index) else {
            return Ok(self.state.base);
        };
        if self.state.base.index < base.index {
            self.state.advance_base(base);
        }
        self.release_first(keep)?;
        Ok(self.state.base)
    }

    /// Releases the `count` oldest segments, durably.
    pub(super) fn release_first(&mut self, count: usize) -> Result<(), WalError> {
        let released: Vec<SegmentLocation> = self.segments.drain(..count).collect();
        if released.is_empty() {
            return Ok(());
        }
        for segment in released {
            if let Err(error) = self.release(segment_name(segment.number)) {
                return Err(self.poison(error));
            }
        }
        // Their files can be reused, so new segments may be possible on a full disk.
        self.retry_space();
        self.disk.sync_directory().map_err(|error| self.poison(error))
    }

    /// The first segment to keep, and the log's new base, if anything can be purged.
    ///
    /// It is the newest segment that starts at or before `up_to`. Where entries were dropped, a
    /// segment may start before its predecessor. But no segment after this one starts before it.
    fn purge_point(&self, up_to: Index) -> Option<(usize, LogId)> {
        let keep = self.segments.iter().rposition(|segment| segment.start.index <= up_to)?;
        (keep > 0).then(|| (keep, self.segments[keep].start))
    }
}
