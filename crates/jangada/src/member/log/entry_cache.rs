//! The newest entries of the log, in memory. They are written, sent and applied from here, so a
//! healthy cluster never reads its log back.
//!
//! Invariants:
//! 1. The entries are contiguous, and terms never fall along them.
//! 2. An entry that is not durable yet is never dropped.

use std::borrow::Borrow;
use std::collections::VecDeque;
use std::ops::Range;

use jangada_entry::Entry;
use jangada_raft::{Index, LogId};

#[derive(Debug)]
pub(crate) struct EntryCache {
    /// The log ID before the first entry held.
    before: LogId,
    /// The last entry's log ID. It is kept here because reading it from the entry often misses the
    /// CPU cache.
    last: LogId,
    entries: VecDeque<Entry>,
    bytes: u64,
}

impl EntryCache {
    pub(crate) fn new(last: LogId) -> EntryCache {
        EntryCache { before: last, last, entries: VecDeque::new(), bytes: 0 }
    }

    #[inline]
    pub(crate) fn last(&self) -> LogId {
        self.last
    }

    /// The log ID before the first entry held. All entries up to it are durable (invariant 2), so
    /// they can be read back from the log.
    pub(crate) fn before(&self) -> LogId {
        self.before
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn holds(&self, index: Index) -> bool {
        self.before.index < index && index <= self.last().index
    }

    /// Drops all entries after `log_id`, which becomes the last one even if no entry remains.
    pub(crate) fn truncate_after(&mut self, log_id: LogId) {
        while log_id.index < self.last().index {
            match self.entries.pop_back() {
                Some(entry) => self.bytes -= entry.bytes().len() as u64,
                None => self.before = log_id,
            }
            self.last = self.entries.back().map_or(self.before, Entry::log_id);
        }
    }

    pub(crate) fn push(&mut self, entry: Entry) {
        let last = std::mem::replace(&mut self.last, entry.log_id());
        assert!(self.last.index == last.index.next(), "entry cache invariant 1: contiguous");
        assert!(last.term <= self.last.term, "entry cache invariant 1: terms never fall");
        self.bytes += entry.bytes().len() as u64;
        self.entries.push_back(entry);
    }

    /// The entries from `from` to `last` that fit into `bytes_max`, but at least one. The cache
    /// must hold `from`.
    pub(crate) fn read(&self, from: Index, last: Index, bytes_max: u64) -> Vec<Entry> {
        self.entries.range(self.positions(from, last, bytes_max)).cloned().collect()
    }

    /// As [`EntryCache::read`], without cloning; `None` if the ring buffer wraps around.
    pub(crate) fn slice(&self, from: Index, last: Index, bytes_max: u64) -> Option<&[Entry]> {
        let Range { start, end } = self.positions(from, last, bytes_max);
        let (front, back) = self.entries.as_slices();
        match start.checked_sub(front.len()) {
            Some(start) => back.get(start..end - front.len()),
            None => front.get(start..end),
        }
    }

    fn positions(&self, from: Index, last: Index, bytes_max: u64) -> Range<usize> {
        assert!(self.holds(from) && last <= self.last().index, "the range is held");
        let skip = usize::try_from(from.0 - self.before.index.0 - 1).expect("held in memory");
        let count = usize::try_from(last.0 - from.0 + 1).expect("held in memory");
        if self.bytes <= bytes_max {
            return skip..skip + count;
        }
        let mut bytes = 0;
        let beyond = self.entries.range(skip..skip + count).position(|entry| {
            bytes += entry.bytes().len() as u64;
            bytes > bytes_max
        });
        skip..skip + beyond.map_or(count, |beyond| beyond.max(1))
    }

    pub(crate) fn free_spare_capacity(&mut self) {
        self.entries.shrink_to_fit();
    }

    /// Drops the oldest entries while more than `bytes_max` are held, up to `releasable`, which
    /// must be durable here.
    pub(crate) fn shrink(&mut self, bytes_max: u64, releasable: Index) {
        // entry cache invariant 2
        while self.bytes > bytes_max && self.before.index < releasable {
            let Some(front) = self.entries.pop_front() else { return };
            self.bytes -= front.bytes().len() as u64;
            self.before.index = self.before.index.next();
            // Reading an old entry misses the CPU cache, so only the last one is read.
            if self.bytes <= bytes_max || self.before.index == releasable {
                self.before = front.log_id();
            }
        }
    }
}

pub(crate) fn bytes_of(entries: impl IntoIterator<Item: Borrow<Entry>>) -> u64 {
    entries.into_iter().map(|entry| entry.borrow().bytes().len() as u64).sum()
}

#[cfg(test)]
mod tests {
    use jangada_entry::{EntryBuilder, EntryType, ProposalId};
    use jangada_raft::Term;

    use super::*;

    fn at(index: u64, term: u64) -> LogId {
        LogId { index: Index(index), term: Term(term) }
    }

    fn entry(index: u64, term: u64) -> Entry {
        EntryBuilder::new(EntryBuilder::buffer(0), EntryType::Command, 1, 0, ProposalId::default())
            .stamp(at(index, term), 0)
    }

    #[test]
    fn reads_what_was_pushed_and_nothing_else() {
        let mut entry_cache = EntryCache::new(at(4, 1));
        for index in 5..=9 {
            entry_cache.push(entry(index, 2));
        }
        assert!(
            !entry_cache.holds(Index(4))
                && entry_cache.holds(Index(5))
                && !entry_cache.holds(Index(10))
        );
        let read = entry_cache.read(Index(6), Index(9), u64::MAX);
        assert_eq!(read.iter().map(|f| f.log_id().index.0).collect::<Vec<_>>(), [6, 7, 8, 9]);
        assert_eq!(entry_cache.read(Index(6), Index(9), 1).len(), 1, "one entry always passes");
    }

    #[test]
    fn a_slice_holds_what_a_read_returns() {
        let mut entry_cache = EntryCache::new(at(0, 0));
        let mut wrapped = 0;
        for index in 1..=40 {
            entry_cache.push(entry(index, 1));
            entry_cache.shrink(5 * 64, Index(index));
            for from in (entry_cache.before().index.0 + 1..=index).map(Index) {
                match entry_cache.slice(from, Index(index), 3 * 64) {
                    Some(slice) => assert_eq!(slice, entry_cache.read(from, Index(index), 3 * 64)),
                    None => wrapped += 1,
                }
            }
        }
        assert!((1..100).contains(&wrapped), "{wrapped}");
    }

    #[test]
    fn truncation_may_reach_below_what_is_held() {
        let mut entry_cache = EntryCache::new(at(4, 1));
        entry_cache.push(entry(5, 1));
        entry_cache.truncate_after(at(3, 1));
        assert_eq!(entry_cache.last(), at(3, 1));
        entry_cache.push(entry(4, 2));
        assert_eq!(entry_cache.last(), at(4, 2));
    }

    #[test]
    fn unpersisted_entries_stay_cached_beyond_the_limit() {
        let mut entry_cache = EntryCache::new(at(0, 0));
        for index in 1..=4 {
            entry_cache.push(entry(index, 1));
        }
        entry_cache.shrink(0, Index(2));
        assert!(!entry_cache.holds(Index(2)) && entry_cache.holds(Index(3)));
        assert_eq!(entry_cache.bytes(), 2 * jangada_entry::HEADER_BYTES as u64);
    }
}
