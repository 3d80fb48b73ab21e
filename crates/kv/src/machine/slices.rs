//! Reads a large range in slices, releasing the lock between them.
//!
//! Invariants:
//! 1. The revision is that of the first slice.

use bytes::{Bytes, BytesMut};

use super::list_part::{ListPart, view};
use super::read_handle::{Chosen, ReadHandle};
use crate::data::api::{
    KeyValue, KvError, RangeRequest, RangeResponse, ResponseOp, SortOrder, SortTarget, TxnRequest,
    TxnResponse,
};
use crate::data::row::RowView;
use crate::store::range::{
    Direction, Fetched, ListedRow, SLICE_BYTES, Slice, direction, has_filter, limit, needs_sort,
    needs_values, sort,
};

/// A few milliseconds of work.
const SLICES_AT_ONCE: usize = 16;

/// A range that is read in slices.
pub struct RangeSlices {
    /// What is left to read, without the limit.
    range: RangeRequest,
    revision: i64,
    count: i64,
    left: Option<usize>,
    more: bool,
    state: State,
    fetched: Option<Fetched>,
    planned: Option<Slice>,
}

impl std::fmt::Debug for RangeSlices {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RangeSlices").field("revision", &self.revision).finish_non_exhaustive()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    New,
    Begun,
    Done,
}

impl RangeSlices {
    /// Whether a range can be read in slices: it must return several keys, in key order.
    #[must_use]
    pub fn fit(range: &RangeRequest) -> bool {
        !range.range_end.is_empty() && !range.count_only && range.sort_target == SortTarget::Key
    }

    /// Prepares to read a range.
    ///
    /// # Panics
    /// If it does not [fit](RangeSlices::fit).
    #[must_use]
    pub fn new(mut range: RangeRequest) -> RangeSlices {
        assert!(RangeSlices::fit(&range), "a range is read in slices only if it fits");
        let left = usize::try_from(range.limit).ok().filter(|limit| 0 < *limit);
        range.limit = 0;
        let (state, fetched) = (State::New, None);
        RangeSlices {
            range,
            revision: 0,
            count: 0,
            left,
            more: false,
            state,
            fetched,
            planned: None,
        }
    }

    /// Reads the next slice, which may be empty.
    ///
    /// # Errors
    /// As [`ReadHandle::range`]. A compaction can overtake the read.
    ///
    /// # Panics
    /// If all is [done](RangeSlices::is_done).
    pub fn next(&mut self, reader: &ReadHandle) -> Result<Vec<KeyValue>, KvError> {
        self.next_with(reader, RangeSlices::finish)
    }

    /// Like [`RangeSlices::next`], but large values are read only when their part is encoded. So it
    /// takes several slices at once.
    ///
    /// # Errors
    /// As [`RangeSlices::next`].
    pub fn next_parts(&mut self, reader: &ReadHandle) -> Result<Vec<ListPart>, KvError> {
        let mut parts = Vec::new();
        // Such a slice reads its rows at once.
        let is_slow = self.range.keys_only || has_filter(&self.range);
        for _ in 0..if is_slow { 1 } else { SLICES_AT_ONCE } {
            let held: usize = parts.iter().map(ListPart::memory_bytes).sum();
            if self.is_done() || SLICE_BYTES <= held {
                break;
            }
            self.next_with(reader, |slices, reader, Slice { plan, next }| {
                let (count, caches_in) = (plan.count(), plan.caches_in);
                let rows = plan.listed(&slices.range).map_err(|error| reader.fail(error))?;
                reader.cache(caches_in, rows.iter().filter_map(loaded));
                ListPart::split(slices.advance(rows, count, next), caches_in, &mut parts);
                Ok(())
            })?;
        }
        Ok(parts)
    }

    fn next_with<T>(
        &mut self,
        reader: &ReadHandle,
        mut finish: impl FnMut(&mut RangeSlices, &ReadHandle, Slice) -> Result<T, KvError>,
    ) -> Result<T, KvError> {
        let slice = self.planned.take().map_or_else(|| self.plan(reader), Ok)?;
        match finish(self, reader, slice) {
            // The engine was closed on a full disk. Plan again with its successor.
            Err(KvError::NoSpace) => {
                self.plan(reader).and_then(|slice| finish(self, reader, slice))
            }
            read => read,
        }
    }

    /// Like [`RangeSlices::next`], but `None` if the read would wait for the disk.
    ///
    /// # Panics
    /// If all is [done](RangeSlices::is_done).
    pub fn next_in_memory(
        &mut self,
        reader: &ReadHandle,
    ) -> Option<Result<Vec<KeyValue>, KvError>> {
        match self.planned.take().map_or_else(|| self.plan(reader), Ok) {
            Ok(slice) if slice.plan.needs_engine() => {
                self.planned = Some(slice);
                None
            }
            planned => Some(planned.and_then(|slice| self.finish(reader, slice))),
        }
    }

    fn plan(&mut self, reader: &ReadHandle) -> Result<Slice, KvError> {
        assert!(self.state != State::Done, "slices: there is no slice behind the last");
        let guard = reader.read();
        if self.state == State::New {
            self.revision = guard.revision();
            if self.range.revision <= 0 {
                self.range.revision = self.revision;
            }
        }
        let left = self.left.filter(|_| !has_filter(&self.range));
        let keys_max = left.map_or(usize::MAX, |left| left.saturating_add(1));
        let slice = guard.plan_slice(&self.range, keys_max, self.fetched.as_mut())?;
        if self.state == State::New && self.left.is_some() {
            self.count = guard.count(&self.range);
        }
        self.state = State::Begun;
        Ok(slice)
    }

    fn finish(&mut self, reader: &ReadHandle, slice: Slice) -> Result<Vec<KeyValue>, KvError> {
        let Slice { plan, next } = slice;
        let count = plan.count();
        let kvs = reader.finish(plan, &self.range, self.fetched.as_mut())?;
        Ok(self.advance(kvs, count, next))
    }

    /// Returns the rows within the limit.
    fn advance<R>(&mut self, mut kvs: Vec<R>, count: i64, next: Option<Bytes>) -> Vec<R> {
        if self.left.is_none() {
            self.count += count;
        }
        if let Some(left) = &mut self.left {
            self.more = *left < kvs.len();
            kvs.truncate(*left);
            *left -= kvs.len();
        }
        match next {
            Some(next) if !self.more => self.go_on(next),
            _ => self.state = State::Done,
        }
        kvs
    }

    fn rest(
        &mut self,
        reader: &ReadHandle,
        fetched: &mut Option<Fetched>,
    ) -> Result<Vec<KeyValue>, KvError> {
        self.fetched = fetched.take();
        let mut kvs = Vec::new();
        while !self.is_done() {
            kvs.extend(self.next(reader)?);
        }
        *fetched = self.fetched.take();
        Ok(kvs)
    }

    fn go_on(&mut self, next: Bytes) {
        match direction(&self.range) {
            Direction::Forward => self.range.key = next,
            Direction::Backward => {
                let mut end = BytesMut::with_capacity(next.len() + 1);
                end.extend_from_slice(&next);
                end.extend_from_slice(b"\0");
                self.range.range_end = end.freeze();
            }
        }
    }

    /// Whether the last slice has been read.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.state == State::Done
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
}

fn loaded(row: &ListedRow) -> Option<RowView<'_>> {
    match row {
        ListedRow::Loaded(kv) => Some(view(kv)),
        ListedRow::Stored(_) => None,
    }
}

const BEGINNINGS_MAX: usize = 8;

fn restart_if_compacted<T>(
    wants_newest: bool,
    read: impl Fn() -> (i64, Result<T, KvError>),
) -> (i64, Result<T, KvError>) {
    for _ in 1..BEGINNINGS_MAX {
        match read() {
            (_, Err(KvError::Compacted)) if wants_newest => {}
            answer => return answer,
        }
    }
    read()
}

impl ReadHandle {
    /// Like [`ReadHandle::range`], but releases the lock between slices.
    pub fn range_in_slices(&self, range: &RangeRequest) -> (i64, Result<RangeResponse, KvError>) {
        restart_if_compacted(range.revision <= 0, || self.gather(range, &mut None))
    }

    /// Like [`ReadHandle::txn_read`], in slices.
    ///
    /// # Panics
    /// If the transaction is not [read-only](crate::is_read_only).
    pub fn txn_in_slices(&self, txn: &TxnRequest) -> (i64, Result<TxnResponse, KvError>) {
        self.prefetch_compared(&txn.compare);
        restart_if_compacted(true, || {
            let (revision, chosen) = self.chosen(txn);
            let mut fetched = Some(Fetched::default());
            let response = chosen.and_then(|Chosen { succeeded, ranges }| {
                let answer = |range: RangeRequest| {
                    let at = if range.revision <= 0 { revision } else { range.revision };
                    let range = RangeRequest { revision: at, ..range };
                    self.gather(&range, &mut fetched).1.map(ResponseOp::Range)
                };
                let responses = ranges.into_iter().map(answer).collect::<Result<_, _>>()?;
                Ok(TxnResponse { succeeded, responses })
            });
            (revision, response)
        })
    }

    fn gather(
        &self,
        range: &RangeRequest,
        fetched: &mut Option<Fetched>,
    ) -> (i64, Result<RangeResponse, KvError>) {
        if range.count_only || range.range_end.is_empty() {
            let (revision, plan) = {
                let guard = self.read();
                (guard.revision(), guard.plan(range, fetched.as_mut()))
            };
            return (revision, plan.and_then(|plan| self.answer(plan, range, fetched.as_mut())));
        }
        if needs_sort(range) {
            return self.gather_sorted(range, fetched);
        }
        let mut slices = RangeSlices::new(range.clone());
        let kvs = slices.rest(self, fetched);
        let answer = |kvs| RangeResponse { kvs, more: slices.more(), count: slices.count() };
        (slices.revision(), kvs.map(answer))
    }

    fn gather_sorted(
        &self,
        range: &RangeRequest,
        fetched: &mut Option<Fetched>,
    ) -> (i64, Result<RangeResponse, KvError>) {
        let limit = limit(range);
        let cut_first = range.sort_order == SortOrder::None && !has_filter(range);
        let gathered = if cut_first { limit.checked_add(1) } else { None };
        let mut slices = RangeSlices::new(RangeRequest {
            limit: gathered.and_then(|limit| i64::try_from(limit).ok()).unwrap_or(0),
            sort_target: SortTarget::Key,
            sort_order: SortOrder::None,
            keys_only: !needs_values(range),
            ..range.clone()
        });
        let mut kvs = match slices.rest(self, fetched) {
            Ok(kvs) => kvs,
            Err(error) => return (slices.revision(), Err(error)),
        };
        sort(range, &mut kvs);
        let more = limit < kvs.len();
        kvs.truncate(limit);
        if range.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        (slices.revision(), Ok(RangeResponse { kvs, more, count: slices.count() }))
    }
}
