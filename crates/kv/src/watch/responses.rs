//! Divides one watcher's events into responses, which are slices of buffers that all watchers
//! share.
//!
//! Invariants:
//! 1. The events of one revision are in one response, unless the watcher has requested fragments.
//! 2. Every response but the last of a fragmented revision is marked as a fragment.
//! 3. All fragments name the revision of the last. etcd's client joins them under the header of the
//!    first, which must not be older than the events.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::encoded_events::Events;

/// Events for one watcher.
#[derive(Debug)]
pub struct WatchResponses {
    watcher: i64,
    /// After these events, the watcher has received everything up to this revision.
    through: i64,
    /// Whether the watcher accepts a revision in several responses.
    fragments: bool,
    events: Arc<Events>,
    /// From this position on, events include the previous value.
    prev_kv_from: usize,
    /// The positions of the watcher's remaining events, as ascending ranges that are not empty.
    positions: std::collections::VecDeque<Range<usize>>,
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

impl WatchResponses {
    pub(super) fn new(
        watcher: i64,
        events: Arc<Events>,
        through: i64,
        fragments: bool,
        prev_kv_from: usize,
        positions: Vec<Range<usize>>,
    ) -> WatchResponses {
        WatchResponses {
            watcher,
            through,
            fragments,
            events,
            prev_kv_from,
            positions: positions.into(),
        }
    }

    /// The watcher that receives the events.
    #[must_use]
    pub fn watcher(&self) -> i64 {
        self.watcher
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
        while let Some(positions) = self.positions.front().cloned() {
            let mut end = positions.start;
            let mut full = false;
            while end < positions.end {
                let length = self.length(end);
                let cut = if self.fragments {
                    response.events > 0 && response.bytes + length > fragment_bytes
                } else {
                    // Invariant 1.
                    response.bytes >= bytes_enough && revision != self.events.revision(end)
                };
                if cut {
                    full = true;
                    break;
                }
                revision = self.events.revision(end);
                response.bytes += length;
                response.events += 1;
                end += 1;
            }
            self.take(&mut response, positions.start..end);
            if full {
                break;
            }
        }
        if response.events == 0 {
            return None;
        }
        response.fragment = self.fragments && !self.positions.is_empty();
        let ends_at_through = self.fragments || self.positions.is_empty();
        response.revision = if ends_at_through { self.through } else { revision };
        Some(response)
    }

    fn length(&self, at: usize) -> usize {
        if at < self.prev_kv_from {
            self.events.byte_length(at)
        } else {
            self.events.byte_length_with_prev_kv(at)
        }
    }

    /// Moves events from the front of `self.positions` to a response.
    fn take(&mut self, response: &mut WatchResponse, positions: Range<usize>) {
        let front =
            self.positions.front_mut().expect("responses: positions are taken from the front");
        front.start = positions.end;
        if front.start == front.end {
            self.positions.pop_front();
        }
        let middle = self.prev_kv_from.clamp(positions.start, positions.end);
        if positions.start < middle {
            response.slices.push(self.events.bytes(positions.start..middle));
        }
        if middle < positions.end {
            response.slices.push(self.events.bytes_with_prev_kv(middle..positions.end));
        }
    }
}
