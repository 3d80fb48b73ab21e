//! Where the entries of one group are on disk.
//!
//! With many groups, a group's entries are scattered over the log, often one in each batch, and a
//! gigabyte of log has millions of such places. So a place takes only 12 bytes in memory. It says
//! nothing about single entries: a reader finds them by their own headers.

use std::collections::VecDeque;

use jangada_raft::Index;

use crate::layout::Lsn;

/// The most bytes of a run that has several entries. It bounds what a reader skips.
pub(crate) const RUN_BYTES_MAX: u32 = 64 << 10;

/// Consecutive entries that are adjacent in a file. The bytes may include further entries at either
/// end, which have been dropped or copied elsewhere.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Run {
    /// The low bits of the last entry's index. A segment has fewer than 2^32 entries.
    last: u32,
    pub(crate) offset: u32,
    pub(crate) bytes: u32,
}

/// Consecutive entries that are in one segment, at rising offsets.
#[derive(Clone, Debug)]
pub(crate) struct Extent {
    pub(crate) segment: u64,
    /// The entry before the first.
    pub(crate) after: Index,
    pub(crate) last: Index,
    /// The bytes of all runs.
    bytes: u64,
    runs: Vec<Run>,
}

impl Extent {
    pub(crate) fn last_of(&self, run: &Run) -> Index {
        Index(self.after.0 + u64::from(run.last.wrapping_sub(self.after.0 as u32)))
    }

    /// The runs with entries after `index`.
    pub(crate) fn runs_after(&self, index: Index) -> &[Run] {
        &self.runs[self.runs.partition_point(|run| self.last_of(run) <= index)..]
    }

    /// The bytes of the runs with entries after `index`.
    pub(crate) fn bytes_after(&self, index: Index) -> u64 {
        if index <= self.after { self.bytes } else { bytes_of(self.runs_after(index)) }
    }

    /// The entry before the run at this position.
    fn before(&self, position: usize) -> Index {
        position.checked_sub(1).map_or(self.after, |previous| self.last_of(&self.runs[previous]))
    }

    /// Splits off the entries after `index`, which lies inside the extent. A run that has entries
    /// on both sides goes to both.
    fn split_off(&mut self, index: Index) -> Extent {
        let position = self.runs.len() - self.runs_after(index).len();
        let is_inside_run = self.before(position) < index;
        let runs = self.runs.split_off(position);
        let bytes = bytes_of(&runs);
        self.bytes -= bytes;
        if is_inside_run {
            self.runs.push(Run { last: index.0 as u32, ..runs[0] });
            self.bytes += u64::from(runs[0].bytes);
        }
        let last = std::mem::replace(&mut self.last, index);
        Extent { segment: self.segment, after: index, last, bytes, runs }
    }
}

fn bytes_of(runs: &[Run]) -> u64 {
    runs.iter().map(|run| u64::from(run.bytes)).sum()
}

/// The extents of a log, in the order of their entries. Where entries were copied, that is not the
/// order of the segments.
#[derive(Clone, Debug, Default)]
pub(crate) struct Locations {
    extents: VecDeque<Extent>,
}

impl Locations {
    /// Adds the entries after `after`, which have these lengths and are adjacent from `at` on.
    pub(crate) fn push(&mut self, after: Index, at: Lsn, lengths: impl Iterator<Item = u32>) {
        let offset = u32::try_from(at.offset).expect("segments are bounded");
        let mut run = Run { last: 0, offset, bytes: 0 };
        let mut last = after;
        let extent = self.extent_after(after, at.segment);
        for length in lengths {
            if run.bytes > 0 && run.bytes + length > RUN_BYTES_MAX {
                extent.runs.push(run);
                run = Run { last: 0, offset: run.offset + run.bytes, bytes: 0 };
            }
            last = last.next();
            run.last = last.0 as u32;
            run.bytes += length;
        }
        assert!(after < last, "an extent has entries");
        extent.runs.push(run);
        extent.bytes += u64::from(run.offset + run.bytes - offset);
        extent.last = last;
    }

    fn extent_after(&mut self, after: Index, segment: u64) -> &mut Extent {
        if self.extents.back().is_none_or(|newest| newest.segment != segment) {
            if let Some(complete) = self.extents.back_mut() {
                complete.runs.shrink_to_fit();
            }
            let runs = Vec::new();
            self.extents.push_back(Extent { segment, after, last: after, bytes: 0, runs });
        }
        self.extents.back_mut().expect("there is an extent")
    }

    /// Like [`Locations::push`], for entries that may have a location already.
    pub(crate) fn replace(&mut self, after: Index, at: Lsn, lengths: impl Iterator<Item = u32>) {
        let mut copies = Locations::default();
        copies.push(after, at, lengths);
        let extent = copies.extents.pop_back().expect("it was just pushed");
        let (from, to) = (self.split(after), self.split(extent.last));
        self.extents.drain(from..to);
        self.extents.insert(from, extent);
    }

    /// Adds the entries of `later`, which follow these.
    pub(crate) fn append(&mut self, mut later: Locations) {
        self.extents.append(&mut later.extents);
    }

    /// Forgets the entries after `index`.
    pub(crate) fn truncate(&mut self, index: Index) {
        let kept = self.split(index);
        self.extents.truncate(kept);
    }

    /// Forgets the entries up to `index`.
    pub(crate) fn purge(&mut self, index: Index) {
        let purged = self.split(index);
        self.extents.drain(..purged);
    }

    /// Makes an extent end at `index`. Returns the position of the first extent after it.
    fn split(&mut self, index: Index) -> usize {
        let position = self.extents.partition_point(|extent| extent.last <= index);
        match self.extents.get_mut(position).filter(|extent| extent.after < index) {
            Some(extent) => {
                let rest = extent.split_off(index);
                self.extents.insert(position + 1, rest);
                position + 1
            }
            None => position,
        }
    }

    /// The extents with entries after `index`.
    pub(crate) fn after(&self, index: Index) -> impl Iterator<Item = &Extent> {
        self.extents.range(self.extents.partition_point(|extent| extent.last <= index)..)
    }

    /// The last entry that is in the segment `number` or an earlier one.
    pub(crate) fn last_up_to(&self, number: u64) -> Option<Index> {
        self.extents.iter().rfind(|extent| extent.segment <= number).map(|extent| extent.last)
    }

    /// The entries from `lsn` to the end of its segment: the one before the first, and the last.
    pub(crate) fn written_since(&self, lsn: Lsn) -> Option<(Index, Index)> {
        let extents = self.extents.iter().filter(|extent| extent.segment == lsn.segment);
        let ranges = extents.filter_map(|extent| {
            let earlier = extent.runs.partition_point(|run| u64::from(run.offset) < lsn.offset);
            (earlier < extent.runs.len()).then(|| (extent.before(earlier), extent.last))
        });
        ranges.reduce(|(after, _), (_, last)| (after, last))
    }
}
