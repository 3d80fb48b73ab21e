//! Divides one watcher's events into responses, which are slices of buffers that all watchers
//! share.
//!
//! Invariants:
//! 1. The events of one revision are in one response, unless the watcher has requested fragments.
//! 2. Every response but the last of a fragmented revision is marked as a fragment.
//! 3. All fragments name the revision of the last. etcd's client joins them under the header of the
//!    first, which must not be older than the events.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use super::group::Watcher;
use super::memory::HeldRun;
use super::run::Run;

/// Events for one watcher.
#[derive(Debug)]
pub struct WatchResponses {
    watcher: i64,
    /// After these events, the watcher has received everything up to this revision.
    through: i64,
    /// Whether the watcher accepts a revision in several responses.
    fragments: bool,
    /// The remaining events.
    pieces: VecDeque<Piece>,
}

/// One response.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WatchResponse {
    /// The events, encoded as the `events` field of etcd's `WatchResponse`.
    pub slices: Vec<Bytes>,
    /// The size of the events.
    pub bytes: usize,
    /// The number of events.
    pub events: usize,
    /// The watcher has received everything up to this revision, once no more fragments follow.
    pub revision: i64,
    /// Whether more fragments follow.
    pub fragment: bool,
}

/// Some events of a run, at least one.
#[derive(Debug)]
struct Piece {
    run: HeldRun,
    events: Range<usize>,
    /// The position in its part of the first event that was gathered.
    at: usize,
}

/// The events that have been collected for one watcher, in their order.
#[derive(Default)]
pub(super) struct Gathered {
    pieces: Vec<Piece>,
    bytes: usize,
    held_bytes: usize,
}

impl Gathered {
    /// Appends some events of a run. The first of them has the position `at` in its part.
    pub(super) fn push(&mut self, run: HeldRun, events: Range<usize>, at: usize) {
        self.bytes += run.byte_length(events.clone());
        if self.held(&run).is_none() {
            self.held_bytes += run.buffer().len();
        }
        self.pieces.push(Piece { run, events, at });
    }

    /// This run, if the last events are from it.
    pub(super) fn held(&self, run: &Run) -> Option<&HeldRun> {
        self.pieces.last().map(|piece| &piece.run).filter(|last| std::ptr::eq::<Run>(&***last, run))
    }

    /// The size of the runs that the events keep in memory.
    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Drops the events, and returns their positions in their part.
    pub(super) fn into_positions(self) -> impl DoubleEndedIterator<Item = Range<usize>> {
        self.pieces.into_iter().map(|piece| piece.at..piece.at + piece.events.len())
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// How many runs the events keep in memory, at most.
    pub(super) fn runs(&self) -> usize {
        self.pieces.len()
    }

    pub(super) fn first_revision(&self) -> Option<i64> {
        self.pieces.first().map(|piece| piece.run.revision(piece.events.start))
    }

    pub(super) fn last_revision(&self) -> Option<i64> {
        self.pieces.last().map(|piece| piece.run.revision(piece.events.end - 1))
    }
}

impl WatchResponses {
    pub(super) fn new(watcher: &Watcher, events: Gathered, through: i64) -> WatchResponses {
        let Watcher { id, fragments, .. } = *watcher;
        WatchResponses { watcher: id, through, fragments, pieces: events.pieces.into() }
    }

    /// The watcher that receives the events.
    #[must_use]
    pub fn watcher(&self) -> i64 {
        self.watcher
    }

    /// The size of the remaining events.
    pub(super) fn bytes(&self) -> usize {
        self.pieces.iter().map(|piece| piece.run.byte_length(piece.events.clone())).sum()
    }

    /// The next response, if any. It ends between revisions once it has `bytes_enough` bytes. With
    /// fragments, it has at most `fragment_bytes` or a single event.
    pub fn next_response(
        &mut self,
        bytes_enough: usize,
        fragment_bytes: usize,
    ) -> Option<WatchResponse> {
        let mut response = WatchResponse::default();
        let mut revision = 0;
        while let Some(Piece { run, events, .. }) = self.pieces.front_mut() {
            let start = events.start;
            while events.start < events.end {
                let (next, length) =
                    (events.start, run.byte_length(events.start..events.start + 1));
                let is_full = if self.fragments {
                    response.bytes + length > fragment_bytes
                } else {
                    // Invariant 1.
                    response.bytes >= bytes_enough && revision != run.revision(next)
                };
                if is_full && response.events > 0 {
                    break;
                }
                revision = run.revision(next);
                response.bytes += length;
                response.events += 1;
                events.start += 1;
            }
            if start < events.start {
                response.slices.push(run.bytes(start..events.start));
            }
            if events.start < events.end {
                break;
            }
            self.pieces.pop_front();
        }
        if response.events == 0 {
            return None;
        }
        response.fragment = self.fragments && !self.pieces.is_empty();
        let ends_at_through = self.fragments || self.pieces.is_empty();
        response.revision = if ends_at_through { self.through } else { revision };
        Some(response)
    }
}
