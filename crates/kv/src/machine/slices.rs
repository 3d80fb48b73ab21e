//! Reads a range in slices, releasing the store's lock between them.
//!
//! Every range is read this way, so that none holds the lock for long, and none needs all its
//! values in memory at once. A range that is not sorted by key takes two passes: the first ranks
//! the keys, and the second reads those that made it.
//!
//! Invariants:
//! 1. All slices see the same point of the history.

use std::collections::VecDeque;

use bytes::Bytes;

use super::list_part::ListPart;
use super::ranking::Ranking;
use super::read_handle::ReadHandle;
use crate::data::api::{KeyValue, KvError, RangeRequest, RangeResponse, SortOrder, SortTarget};
use crate::data::deferred::{DeferredRead, Pin};
use crate::data::row::Revision;
use crate::engine::value_log::DiskAccess;
use crate::store::range::{
    Direction, SLICE_BYTES, Slice, SliceRows, direction, has_filter, needs_sort,
};

/// The slices that [`RangeSlices::next_parts`] takes at once: a few milliseconds of work.
const SLICES_AT_ONCE: usize = 16;

/// The slices that a short range may take: about a millisecond to rank 4,096 keys or to pass
/// deleted ones, and one slice to read its keys.
const SHORT_SLICES: usize = 9;

/// How often a read of the newest revision starts again because a compaction has overtaken it.
const ATTEMPTS_MAX: usize = 8;

/// A range that is read in slices.
pub struct RangeSlices {
    /// What the present pass has yet to visit. Its limit is in `left`.
    range: RangeRequest,
    pass: Pass,
    /// The last change that the read sees. Unless it is deferred, the first slice sets it.
    at: Option<Revision>,
    pin: Option<Pin>,
    /// The newest revision when the first slice was read, or 0 before that.
    revision: i64,
    /// The response's `count`, as far as it is known.
    count: i64,
    /// The keys that the present pass may still take; `None` for all.
    left: Option<usize>,
    /// The response's `more`, as far as it is known.
    more: bool,
    /// A slice that [`RangeSlices::next_in_memory`] could not finish.
    planned: Option<Slice>,
}

enum Pass {
    /// Returns the keys in key order.
    Scan,
    /// Visits the keys in key order to sort them, and returns none.
    Rank {
        ranking: Ranking,
        keys_only: bool,
    },
    /// Returns these keys.
    Ranked(VecDeque<Bytes>),
    Done,
}

impl std::fmt::Debug for RangeSlices {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RangeSlices").field("revision", &self.revision).finish_non_exhaustive()
    }
}

impl RangeSlices {
    /// Prepares to read a range. Nothing is read yet.
    #[must_use]
    pub fn new(mut range: RangeRequest) -> RangeSlices {
        let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0);
        let (mut pass, mut left) = (Pass::Scan, limit);
        if needs_sort(&range) {
            let ranking = Ranking::new(range.sort_target, range.sort_order, limit);
            pass = Pass::Rank { ranking, keys_only: std::mem::replace(&mut range.keys_only, true) };
            // As in etcd, a sort target without an order sorts only the first keys in key order:
            // one more than the limit.
            let cuts_first = range.sort_order == SortOrder::None && !has_filter(&range);
            left = limit.filter(|_| cuts_first).map(|limit| limit.saturating_add(1));
        }
        RangeSlices {
            range,
            pass,
            at: None,
            pin: None,
            revision: 0,
            count: 0,
            left,
            more: false,
            planned: None,
        }
    }

    pub(super) fn deferred(read: &DeferredRead, pin: &Pin) -> RangeSlices {
        let (at, pin) = (Some(read.at), Some(pin.clone()));
        RangeSlices { at, pin, ..RangeSlices::new(read.range.clone()) }
    }

    /// Reads the next slice: at most 512 keys, or about a megabyte. It may be empty although keys
    /// follow.
    ///
    /// # Errors
    /// As [`ReadHandle::range`]. A compaction can overtake the read.
    ///
    /// # Panics
    /// If all is [done](RangeSlices::is_done).
    pub fn next(&mut self, reader: &ReadHandle) -> Result<Vec<KeyValue>, KvError> {
        self.next_with(reader, RangeSlices::load)
    }

    /// Like [`RangeSlices::next`], but `None` if the read would wait for the disk.
    ///
    /// # Panics
    /// If all is [done](RangeSlices::is_done).
    pub fn next_in_memory(
        &mut self,
        reader: &ReadHandle,
    ) -> Option<Result<Vec<KeyValue>, KvError>> {
        let mut slice = match self.take_plan(reader) {
            Ok(slice) => slice,
            Err(error) => return Some(Err(error)),
        };
        // Callers bound their work by what is returned, so no other value is read inline.
        let is_read = slice.is_loaded()
            || match self.pass {
                Pass::Scan => slice.try_read(&self.range, self.left),
                Pass::Ranked(_) => slice.try_read(&self.range, None),
                Pass::Rank { .. } | Pass::Done => false,
            };
        if is_read {
            return Some(self.load(reader, slice));
        }
        self.planned = Some(slice);
        None
    }

    /// Like [`RangeSlices::next`], but large values are read only when their part is encoded. So it
    /// takes several slices at once.
    ///
    /// # Errors
    /// As [`RangeSlices::next`].
    pub fn next_parts(&mut self, reader: &ReadHandle) -> Result<Vec<ListPart>, KvError> {
        self.take_parts(reader, DiskAccess::Allowed)
    }

    /// Like [`RangeSlices::next_parts`], but `None` if the read would wait for the disk.
    pub fn next_parts_in_memory(
        &mut self,
        reader: &ReadHandle,
    ) -> Option<Result<Vec<ListPart>, KvError>> {
        match self.take_parts(reader, DiskAccess::Forbidden) {
            Ok(parts) if parts.is_empty() && self.planned.is_some() => None,
            taken => Some(taken),
        }
    }

    fn take_parts(
        &mut self,
        reader: &ReadHandle,
        access: DiskAccess,
    ) -> Result<Vec<ListPart>, KvError> {
        let mut parts = Vec::new();
        for _ in 0..SLICES_AT_ONCE {
            let held: usize = parts.iter().map(ListPart::memory_bytes).sum();
            if self.is_done() || held >= SLICE_BYTES {
                break;
            }
            let (slice, is_ranking) =
                (self.take_plan(reader)?, matches!(self.pass, Pass::Rank { .. }));
            let needs_disk = if is_ranking { !slice.is_loaded() } else { slice.needs_table() };
            self.planned = Some(slice);
            if needs_disk && access == DiskAccess::Forbidden {
                break;
            }
            if is_ranking {
                self.next(reader)?;
                continue;
            }
            self.next_with(reader, |slices, reader, slice| {
                let listed = slice.list(&slices.range).map_err(|error| reader.fail(error))?;
                ListPart::split(slices.advance(listed), &mut parts);
                Ok(())
            })?;
        }
        Ok(parts)
    }

    /// Returns a second reader of the remaining keys, so that they can be measured first and sent
    /// later. Compactions wait for both, but for no longer than [`PIN_MS_MAX`](crate::PIN_MS_MAX).
    /// `None` if the range is done, not begun, or still being sorted.
    ///
    /// # Errors
    /// A compaction has overtaken the read.
    pub fn fork(&mut self, reader: &ReadHandle) -> Result<Option<RangeSlices>, KvError> {
        let (pass, at) = match (&self.pass, self.at) {
            (Pass::Scan, Some(at)) => (Pass::Scan, at),
            (Pass::Ranked(keys), Some(at)) => (Pass::Ranked(keys.clone()), at),
            _ => return Ok(None),
        };
        let guard = reader.read();
        guard.store().check_readable(at, self.pin.as_ref())?;
        let pin = Some(self.pin.get_or_insert_with(|| guard.store().pins.pin()).clone());
        let range = self.range.clone();
        Ok(Some(RangeSlices { range, pass, pin, planned: None, ..*self }))
    }

    /// The memory that sorting takes at the moment, in bytes.
    #[must_use]
    pub fn sorting_bytes(&self) -> usize {
        match &self.pass {
            Pass::Rank { ranking, .. } => ranking.bytes(),
            Pass::Ranked(keys) => keys.iter().map(|key| size_of::<Bytes>() + key.len()).sum(),
            Pass::Scan | Pass::Done => 0,
        }
    }

    /// Whether the keys are still being sorted, so that no slice has returned any.
    #[must_use]
    pub fn is_sorting(&self) -> bool {
        matches!(self.pass, Pass::Rank { .. })
    }

    /// Whether the last slice has been read.
    #[must_use]
    pub fn is_done(&self) -> bool {
        matches!(self.pass, Pass::Done)
    }

    /// The newest revision when the first slice was read.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The response's `count`, once all slices are read.
    #[must_use]
    pub fn count(&self) -> i64 {
        self.count
    }

    /// The response's `more`, once all slices are read.
    #[must_use]
    pub fn more(&self) -> bool {
        self.more
    }

    /// Reads all slices into one response.
    pub(super) fn read_all(&mut self, reader: &ReadHandle) -> Result<RangeResponse, KvError> {
        let mut kvs = self.next(reader)?;
        while !self.is_done() {
            kvs.append(&mut self.next(reader)?);
        }
        Ok(RangeResponse { kvs, more: self.more, count: self.count })
    }

    /// Like [`RangeSlices::read_all`], but `None` if the range is long or needs the disk.
    pub(super) fn read_short(
        &mut self,
        reader: &ReadHandle,
    ) -> Option<Result<RangeResponse, KvError>> {
        for _ in 0..SHORT_SLICES {
            match self.next_in_memory(reader)? {
                Err(error) => return Some(Err(error)),
                Ok(kvs) if self.is_done() => {
                    return Some(Ok(RangeResponse { kvs, more: self.more, count: self.count }));
                }
                Ok(kvs) if kvs.is_empty() => {}
                Ok(_) => break,
            }
        }
        None
    }

    /// Plans the next slice, and completes it with `finish`.
    fn next_with<T>(
        &mut self,
        reader: &ReadHandle,
        mut finish: impl FnMut(&mut RangeSlices, &ReadHandle, Slice) -> Result<T, KvError>,
    ) -> Result<T, KvError> {
        let slice = self.take_plan(reader)?;
        match finish(self, reader, slice) {
            // The engine was closed on a full disk. Plan again with its successor.
            Err(KvError::NoSpace) => {
                self.plan(reader).and_then(|slice| finish(self, reader, slice))
            }
            read => read,
        }
    }

    fn take_plan(&mut self, reader: &ReadHandle) -> Result<Slice, KvError> {
        self.planned.take().map_or_else(|| self.plan(reader), Ok)
    }

    /// The step of a slice that holds the lock.
    fn plan(&mut self, reader: &ReadHandle) -> Result<Slice, KvError> {
        assert!(!self.is_done(), "slices: there is no slice behind the last");
        let (mut guard, range, is_first) = (reader.read(), &self.range, self.revision == 0);
        if is_first {
            self.revision = guard.store().revision();
        }
        let asked = if range.revision > 0 { range.revision } else { self.revision };
        let at = *self.at.get_or_insert(Revision::end_of(asked));
        guard.check_no_fault()?;
        guard.store().check_readable(at, self.pin.as_ref())?;

        // A pass that may stop early cannot count the keys as it goes. At an older revision the
        // count may have to visit every key, so it releases the lock between its parts.
        if is_first && (self.left.is_some() || range.count_only) {
            let mut count = guard.store().begin_count(range, at);
            self.count = loop {
                if let Some(keys) = guard.store().count_part(&mut count) {
                    break keys as i64;
                }
                drop(guard);
                guard = reader.read();
                guard.store().check_readable(at, self.pin.as_ref())?;
            };
        }

        let store = guard.store();
        let slice = match &self.pass {
            _ if range.count_only => Ok(Slice::default()),
            Pass::Ranked(keys) => store.plan_keys(range, at, keys.iter()),
            _ => {
                // One extra key shows whether there are more.
                let left = self.left.filter(|_| !has_filter(range));
                store.plan_slice(range, at, left.map_or(usize::MAX, |left| left.saturating_add(1)))
            }
        };
        slice.map_err(|error| reader.fail(error))
    }

    fn load(&mut self, reader: &ReadHandle, slice: Slice) -> Result<Vec<KeyValue>, KvError> {
        let loaded = slice.load(&self.range).map_err(|error| reader.fail(error))?;
        if let Pass::Rank { .. } = self.pass {
            self.rank(loaded);
            return Ok(Vec::new());
        }
        Ok(self.advance(loaded))
    }

    /// Offers a slice to the ranking, and starts the second pass after the last.
    fn rank(&mut self, loaded: SliceRows<KeyValue>) {
        let (kvs, is_last) = self.scan(loaded);
        let Pass::Rank { ranking, keys_only } = &mut self.pass else {
            unreachable!("slices: only the first pass ranks")
        };
        ranking.offer(kvs);
        if is_last {
            let (keys, more) = ranking.finish();
            (self.range.sort_target, self.range.keys_only) = (SortTarget::Key, *keys_only);
            self.more = more;
            self.pass = if keys.is_empty() { Pass::Done } else { Pass::Ranked(keys) };
        }
    }

    /// Moves past a slice, and returns its rows that belong to the response.
    fn advance<R>(&mut self, slice: SliceRows<R>) -> Vec<R> {
        let (rows, is_last) = match &mut self.pass {
            Pass::Ranked(keys) => {
                let read = keys.iter().take_while(|key| Some(*key) != slice.next.as_ref()).count();
                keys.drain(..read);
                (slice.rows, keys.is_empty())
            }
            _ => self.scan(slice),
        };
        if is_last {
            self.pass = Pass::Done;
        }
        rows
    }

    /// Moves past a slice in key order. Returns its rows within the limit, and whether it ends the
    /// pass.
    fn scan<R>(&mut self, SliceRows { mut rows, count, next }: SliceRows<R>) -> (Vec<R>, bool) {
        match &mut self.left {
            None => self.count += count as i64,
            Some(left) => {
                self.more = rows.len() > *left;
                rows.truncate(*left);
                *left -= rows.len();
            }
        }
        let Some(next) = next.filter(|_| !self.more) else { return (rows, true) };
        match direction(&self.range) {
            Direction::Forward => self.range.key = next,
            Direction::Backward => self.range.range_end = [&next[..], b"\0"].concat().into(),
        }
        (rows, false)
    }
}

impl ReadHandle {
    /// Reads keys into one response, which may take as much memory as their values. Also returns
    /// the newest revision. [`RangeSlices`] reads a large range piece by piece.
    ///
    /// # Errors
    /// [`KvError::FutureRevision`], [`KvError::Compacted`], [`KvError::Corrupt`].
    pub fn range(&self, range: &RangeRequest) -> (i64, Result<RangeResponse, KvError>) {
        let mut attempts = 1;
        loop {
            let mut slices = RangeSlices::new(range.clone());
            match slices.read_all(self) {
                Err(KvError::Compacted) if range.revision <= 0 && attempts < ATTEMPTS_MAX => {}
                response => return (slices.revision(), response),
            }
            attempts += 1;
        }
    }

    /// Like [`ReadHandle::range`], but `None` if the read would wait for the disk, or return more
    /// than one slice.
    #[must_use]
    pub fn range_in_memory(
        &self,
        range: &RangeRequest,
    ) -> Option<(i64, Result<RangeResponse, KvError>)> {
        let mut slices = RangeSlices::new(range.clone());
        match slices.read_short(self)? {
            Err(KvError::Compacted) if range.revision <= 0 => None,
            response => Some((slices.revision(), response)),
        }
    }
}
