//! Replaces corrupt entries, or drops them.
//!
//! Repairs do not happen in place: an unreadable sector makes its neighbours unreadable, too, and
//! the page cache cannot write part of it. A replacement is appended as a copy instead, like a
//! rewritten entry. At any crash point, the log thus has the entry or still knows its log ID.

use jangada_entry::Entry;
use jangada_raft::{Index, LogId};

use super::Wal;
use crate::batch::Part;
use crate::disk::Disk;
use crate::error::WalError;
use crate::section::{Section, SectionKind, Summary};

/// The bytes of entries at which a batch of replacements ends, well below the limits of a batch.
const COPY_BYTES: usize = 8 << 20;

impl<D: Disk> Wal<D> {
    /// The entries with corrupt payloads, in order. [`Wal::read`] does not return them.
    #[must_use]
    pub fn faulty(&self) -> Vec<LogId> {
        self.groups.root.entries.faulty_log_ids()
    }

    /// Replaces corrupt entries by the given ones, and ignores others. The replacements are durable
    /// on return. Returns the number of entries that are still missing.
    ///
    /// # Errors
    /// [`WalError::NotTheEntry`] if an entry differs from the lost one; the log is then unchanged.
    /// [`WalError::Full`] if there is no space, after which the call may be repeated.
    /// [`WalError::Io`] if the disk fails.
    ///
    /// # Panics
    /// If a batch is not durable yet (log invariant 1).
    pub fn repair(&mut self, entries: &[Entry]) -> Result<usize, WalError> {
        self.repair_of(self.identity.group, entries)
    }

    /// [`Wal::repair`] for any group.
    ///
    /// # Errors
    /// Those of [`Wal::repair`].
    ///
    /// # Panics
    /// Like [`Wal::repair`], or if the group has no member here.
    pub fn repair_of(&mut self, group: u64, entries: &[Entry]) -> Result<usize, WalError> {
        self.ready()?;
        let faulty = &self.groups.log(group).entries.faulty;
        let mut wanted = Vec::new();
        for entry in entries {
            let log_id = entry.log_id();
            let Some(fault) = faulty.get(&log_id.index) else { continue };
            if Summary::of(entry) != fault.summary {
                return Err(WalError::NotTheEntry { log_id });
            }
            wanted.push(entry.clone());
        }
        let (mut bytes, index_of) = (0, |entry: &Entry| entry.log_id().index);
        let share_a_batch = |entry: &Entry, next: &Entry| {
            bytes += entry.bytes().len();
            let continues = index_of(entry).next() == index_of(next) && bytes < COPY_BYTES;
            if !continues {
                bytes = 0;
            }
            continues
        };
        for entries in wanted.chunk_by(share_a_batch) {
            let after = index_of(&entries[0]).previous();
            let section = self.groups.log(group).section(SectionKind::Copy, after);
            self.append_parts(&[Part { section, entries }])?;
        }
        Ok(self.groups.log(group).entries.faulty.len())
    }

    /// Drops the corrupt entries: the log ends before the first of them. The member must recover
    /// the entries that it may have acknowledged ([`crate::Recovered::recovering`]). Durable on
    /// return. Returns the log's last entry.
    ///
    /// # Errors
    /// [`WalError::Full`] if there is no space; the log is then unchanged. [`WalError::Io`] if the
    /// disk fails.
    ///
    /// # Panics
    /// If a batch is not durable yet (log invariant 1).
    pub fn truncate_faulty(&mut self) -> Result<LogId, WalError> {
        self.truncate_faulty_of(self.identity.group)
    }

    /// [`Wal::truncate_faulty`] for any group.
    ///
    /// # Errors
    /// Those of [`Wal::truncate_faulty`].
    ///
    /// # Panics
    /// Like [`Wal::truncate_faulty`], or if the group has no member here.
    pub fn truncate_faulty_of(&mut self, group: u64) -> Result<LogId, WalError> {
        self.ready()?;
        let log = self.groups.log(group);
        if let Some(first) = log.entries.first_faulty_from(Index(0)) {
            let section = Section {
                recovering: true,
                ..log.section(SectionKind::Truncate, first.previous())
            };
            self.append_parts(&[Part { section, entries: &[] }])?;
        }
        Ok(self.groups.log(group).entries.last_log_id())
    }

    /// The member has recovered: it durably holds all entries of a leader that has confirmed its
    /// leadership since. Removes the log's mark, if it has one, durably on return.
    ///
    /// # Errors
    /// [`WalError::Full`] if there is no space; the log is then unchanged. [`WalError::Io`] if the
    /// disk fails.
    ///
    /// # Panics
    /// If a batch is not durable yet (log invariant 1).
    pub fn end_recovering(&mut self) -> Result<(), WalError> {
        if !self.is_recovering() {
            return self.usable();
        }
        self.end_recovering_of(self.identity.group)
    }

    /// [`Wal::end_recovering`] for any group. It records [`crate::Recovered::recovered_at`] even if
    /// the log has no mark, since the member may have had its own reason to recover.
    ///
    /// # Errors
    /// Those of [`Wal::end_recovering`].
    ///
    /// # Panics
    /// Like [`Wal::end_recovering`], or if the group has no member here.
    pub fn end_recovering_of(&mut self, group: u64) -> Result<(), WalError> {
        self.ready()?;
        let log = self.groups.log(group);
        let (mut member, last) = (log.member.clone(), log.entries.last_log_id());
        member.recovering = false;
        member.recovered_at = member.recovered_at.max(last.index);
        let configuration = log.entries.configuration_at(last.index);
        let section = member.section(SectionKind::Truncate, last, configuration);
        self.append_parts(&[Part { section, entries: &[] }])
    }
}
