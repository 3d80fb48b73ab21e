//! Frees the space of a log that several groups share.
//!
//! Segments are released oldest first, and only when no group needs an entry in them. A group that
//! writes little would thus keep the whole log of the busy ones on disk. So the log copies such
//! entries to its end, which is called *rewriting*, or asks their groups to persist their state, so
//! that they can purge. `docs/adr/029-shared-log.md` explains when it does which.
//!
//! Invariants:
//! 1. A copy drops nothing, and a segment is released only after its copies are durable. An
//!    interrupted rewrite therefore loses nothing.
//! 2. Without new writes, reclaiming ends: the segments that copies have filled since the last
//!    write are not rewritten.

use std::collections::BTreeMap;

use jangada_raft::{Index, LogId};

use super::spares::RETRY_BATCHES;
use super::{BatchPriority, Space, Wal};
use crate::batch::Part;
use crate::disk::Disk;
use crate::error::WalError;
use crate::groups::{Groups, MemberLog};
use crate::section::{SUMMARY_BYTES, SectionKind};

/// A segment is rewritten at once if that takes at most this fraction of its size. Such rewriting
/// thus adds at most a sixteenth to the bytes that the log writes.
const CHEAP_FRACTION: u64 = 16;

/// The groups in a segment are asked to persist before the log has reached its limit, if they need
/// at most this fraction of it. Saving a large state for a few entries is costly, so groups that
/// fill the log themselves are left to their own schedule.
const SPARSE_FRACTION: u64 = 4;

/// The bytes of entries in one batch of copies, which bound the delay for the writes behind it.
/// Under larger batches it grows with them, so that rewriting keeps up.
const PIECE_BYTES: u64 = 1 << 20;

/// The most that such a batch grows to, well below the limits of a batch.
const PIECE_BYTES_MAX: u64 = 8 << 20;

/// About what a section of copies takes without its list, in header and trailer together.
const SECTION_BYTES: u64 = 160;

/// The cost of entries that cannot be copied, because some of them await repair. It exceeds any
/// log, and the sum for all groups cannot overflow.
const UNREADABLE_BYTES: u64 = 1 << 44;

/// What one call of [`Wal::reclaim`] has done.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Reclaimed {
    /// The groups whose logs now begin later, each with the entry before its first.
    pub purged: Vec<(u64, LogId)>,
    /// The groups that should persist their state and then allow purging.
    pub asked: Vec<u64>,
    /// Whether another call may have more to do at once.
    pub has_more: bool,
}

/// The bytes that it would take to rewrite the entries that may not be purged.
#[derive(Clone, Copy, Debug, Default)]
struct Cost {
    /// For those in the oldest segment.
    oldest: u64,
    /// For all of them.
    all: u64,
}

impl Cost {
    fn of(log: &MemberLog, oldest: u64) -> Cost {
        let mut cost = Cost::default();
        for extent in log.entries.locations.after(log.purgeable) {
            let entries = extent.last.0 - extent.after.max(log.purgeable).0;
            let listed = 2 * SUMMARY_BYTES as u64 * entries;
            let bytes = extent.bytes_after(log.purgeable) + listed + SECTION_BYTES;
            cost.all += bytes;
            if extent.segment == oldest {
                cost.oldest += bytes;
            }
        }
        if cost.oldest > 0 && log.entries.first_faulty_from(log.purgeable.next()).is_some() {
            return Cost { oldest: UNREADABLE_BYTES, all: UNREADABLE_BYTES };
        }
        cost
    }
}

/// What the groups need. Finding that out takes a look at every group, so it is done once for each
/// new segment, and then kept up to date as single groups purge.
#[derive(Debug)]
struct Needs {
    /// The numbers of the oldest and of the active segment at that time.
    segments: (u64, u64),
    groups: BTreeMap<u64, Cost>,
    total: Cost,
    /// Whether the groups in the oldest segment have been asked to persist since then.
    has_asked: bool,
}

impl Needs {
    fn update(&mut self, group: u64, log: Option<&MemberLog>) {
        let new = log.map(|log| Cost::of(log, self.segments.0)).unwrap_or_default();
        let old = self.groups.insert(group, new).unwrap_or_default();
        self.total.oldest = self.total.oldest - old.oldest + new.oldest;
        self.total.all = self.total.all - old.all + new.all;
    }

    fn groups_in_oldest(&self) -> impl Iterator<Item = u64> {
        self.groups.iter().filter(|(_, cost)| cost.oldest > 0).map(|(group, _)| *group)
    }
}

/// The state of reclaiming.
#[derive(Debug, Default)]
pub(super) struct Reclaiming {
    /// See [`Wal::allow_purge`].
    trailing_bytes: u64,
    needs: Option<Needs>,
    /// The segment of the last batch that did not consist of copies (invariant 2).
    last_written: u64,
    rewritten_bytes: u64,
}

impl Reclaiming {
    /// Notes a batch of `bytes` bytes in the segment with this number.
    pub(super) fn wrote(&mut self, groups: &Groups, parts: &[Part<'_>], segment: u64, bytes: u64) {
        if parts.first().is_some_and(|part| part.section.kind == SectionKind::Copy) {
            self.rewritten_bytes += bytes;
        } else {
            self.last_written = segment;
        }
        for part in parts.iter().filter(|part| part.section.kind != SectionKind::Append) {
            self.update(groups, part.section.group);
        }
    }

    /// Notes that a group needs other entries than before.
    pub(super) fn update(&mut self, groups: &Groups, group: u64) {
        if let Some(needs) = &mut self.needs {
            needs.update(group, groups.get(group));
        }
    }

    fn needs(&mut self, groups: &Groups, segments: (u64, u64)) -> &mut Needs {
        self.needs.take_if(|needs| needs.segments != segments);
        self.needs.get_or_insert_with(|| {
            let (all, total) = Default::default();
            let mut needs = Needs { segments, groups: all, total, has_asked: false };
            groups.logs().for_each(|log| needs.update(log.member.group, Some(log)));
            needs
        })
    }
}

impl<D: Disk> Wal<D> {
    /// Allows [`Wal::reclaim`] to purge a group's entries up to `up_to`, which its state machine
    /// holds durably. The log remembers that, so an idle member need not repeat it.
    ///
    /// The last `trailing_bytes` of the whole log stay nevertheless, for lagging followers, unless
    /// the log is short of space. The last call sets that for all groups.
    ///
    /// # Panics
    /// If the group has no member here.
    pub fn allow_purge(&mut self, group: u64, up_to: Index, trailing_bytes: u64) {
        let log = self.groups.log_mut(group);
        log.purgeable = up_to.min(log.entries.last);
        self.reclaiming.trailing_bytes = trailing_bytes;
        self.reclaiming.update(&self.groups, group);
    }

    /// The bytes of the batches of copies that this log has written since it was opened.
    #[must_use]
    pub fn rewritten_bytes(&self) -> u64 {
        self.reclaiming.rewritten_bytes
    }

    /// Does one bounded piece of work towards releasing the oldest segment. Call it after each
    /// write or purge, and again while it has more to do. It does nothing in a log with one group.
    ///
    /// # Errors
    /// [`WalError::Corruption`] if an entry to rewrite turns out to be corrupt, and
    /// [`WalError::Io`] if the disk fails. A full disk is no error: rewriting waits for space.
    ///
    /// # Panics
    /// If a batch is not durable yet (log invariant 1).
    pub fn reclaim(&mut self) -> Result<Reclaimed, WalError> {
        let mut reclaimed = Reclaimed::default();
        if !self.groups.is_shared() || self.segments.len() == 1 {
            return Ok(reclaimed);
        }
        self.ready()?;
        let (oldest, bytes, limit) = (self.segments[0], self.bytes(), self.options.log_bytes_max);
        let is_full = self.space() == Space::Reserve;
        let is_short = bytes > limit || is_full;
        if bytes - oldest.end < self.reclaiming.trailing_bytes && !is_short {
            return Ok(reclaimed);
        }
        let segments = (oldest.number, self.active().number);
        let needs = self.reclaiming.needs(&self.groups, segments);
        let cost = needs.total;
        if cost.oldest == 0 {
            reclaimed.purged = self.release_before(oldest.number + 1)?;
            reclaimed.has_more = true;
            return Ok(reclaimed);
        }
        let is_cheap = cost.oldest <= oldest.end / CHEAP_FRACTION;
        let is_sparse = cost.oldest <= oldest.end / SPARSE_FRACTION;
        if (is_short || (is_sparse && !is_cheap)) && !needs.has_asked {
            needs.has_asked = true;
            reclaimed.asked = needs.groups_in_oldest().collect();
        }
        // The groups that were asked get the time in which the log grows by half a segment.
        let is_overdue =
            bytes > limit.saturating_add(self.options.segment_bytes_max / 2) || is_full;
        let is_worthwhile = is_cheap || (is_overdue && cost.all <= bytes / 2);
        if is_worthwhile && oldest.number < self.reclaiming.last_written {
            reclaimed.has_more = self.rewrite(oldest.number, cost.oldest)?;
        }
        Ok(reclaimed)
    }

    /// Copies some of the needed entries of the oldest segment, all of which take `cost` bytes.
    /// Returns whether there was space for that.
    fn rewrite(&mut self, oldest: u64, cost: u64) -> Result<bool, WalError> {
        // On a full disk, a rewrite may use the reserve only if it is sure to end, and so to free
        // a segment. Otherwise it would take the space for votes and gain nothing.
        let priority = match cost <= self.room() / 2 {
            true => BatchPriority::Essential,
            false if self.batches_until_retry == 0 && !self.only_reserve_left() => {
                BatchPriority::Ordinary
            }
            false => return Ok(false),
        };
        let piece_bytes = self.last_batch_bytes().clamp(PIECE_BYTES, PIECE_BYTES_MAX);
        // A piece fits into a spare, so that no segment is made while writes wait.
        let mut bytes_left = piece_bytes.min(self.segment_bytes / 4).max(1);
        let mut copies = Vec::new();
        for group in self.reclaiming.needs.iter().flat_map(Needs::groups_in_oldest) {
            let log = self.groups.log(group);
            let extent =
                log.entries.locations.after(log.purgeable).find(|extent| extent.segment == oldest);
            let extent = extent.expect("the group needs the segment");
            let after = extent.after.max(log.purgeable);
            let entries = self.read_log(log, after.next()..=extent.last, bytes_left)?;
            let bytes: u64 = entries.iter().map(|entry| entry.bytes().len() as u64).sum();
            copies.push((log.section(SectionKind::Copy, after), entries));
            bytes_left = bytes_left.saturating_sub(bytes + SECTION_BYTES);
            if bytes_left == 0 {
                break;
            }
        }
        let parts: Vec<Part<'_>> = copies
            .iter()
            .map(|(section, entries)| Part { section: section.clone(), entries })
            .collect();
        let was_starved = self.write_starved;
        let written = self.write_parts(priority, &parts);
        // No member waits for this batch.
        self.write_starved = was_starved;
        match written {
            Ok(()) => self.sync().map(|()| true),
            Err(WalError::Full | WalError::Reserved) => {
                self.batches_until_retry = RETRY_BATCHES;
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }
}
