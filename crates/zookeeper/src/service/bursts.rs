//! Keeps one copy of a burst of events for all their watchers.
//!
//! One command can cause megabytes of events, and no watcher can take any before it is applied. A
//! copy for each of a thousand watchers would not fit, and they would be closed although they read.
//! So once a connection has a backlog, its further events go to *chunks* that all connections
//! share. The connection only notes which bytes of a chunk are for it, and copies them piece by
//! piece as its client reads.

use std::any::Any;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bytes::{Buf, Bytes};
use jangada_listen::{ResponseMemory, Share};

/// The size of a chunk, unless one event is larger. Each holder of a chunk takes about 300 bytes.
const CHUNK_BYTES: usize = 256 << 10;

/// A connection keeps about this many bytes of events for itself, and copies as many at a time.
pub(super) const PIECE_BYTES: usize = 16 << 10;

/// The memory of a run of events, with the spare capacity of its queue.
const RUN_BYTES: usize = 2 * size_of::<Range<u32>>();

/// Whole frames of events. Only the holder of the service's lock uses them.
struct Chunk(Mutex<Vec<u8>>);

impl Chunk {
    fn frames(&self) -> MutexGuard<'_, Vec<u8>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Stores events in the newest chunk. A chunk ends when no connection needs it any more.
#[derive(Debug, Default)]
pub(super) struct SharedEvents(Weak<Chunk>);

/// An event's place in a chunk.
pub(super) struct SharedEvent {
    chunk: Arc<Chunk>,
    frame: Range<u32>,
}

impl SharedEvents {
    /// Stores the frame of `bytes` bytes that `put` appends.
    pub(super) fn store(&mut self, bytes: usize, put: impl FnOnce(&mut Vec<u8>)) -> SharedEvent {
        let has_room = |chunk: &Arc<Chunk>| chunk.frames().len() + bytes <= CHUNK_BYTES;
        let chunk = self.0.upgrade().filter(has_room).unwrap_or_else(|| {
            Arc::new(Chunk(Mutex::new(Vec::with_capacity(CHUNK_BYTES.max(bytes)))))
        });
        self.0 = Arc::downgrade(&chunk);

        let mut frames = chunk.frames();
        let start = frames.len() as u32;
        put(&mut frames);
        let frame = start..frames.len() as u32;
        drop(frames);
        SharedEvent { chunk, frame }
    }
}

/// The older part of a connection's output, while that includes shared events.
pub(super) struct Backlog {
    parts: VecDeque<Part>,
    bytes: usize,
    runs: usize,
    /// The limiter's memory for the runs.
    memory: ResponseMemory,
}

enum Part {
    Own(Bytes),
    Shared(Held),
}

/// A chunk, and the runs of consecutive events in it that are for one connection.
struct Held {
    chunk: Arc<Chunk>,
    runs: VecDeque<Range<u32>>,
    /// Counts the chunk in the limiter, once for all its holders.
    _counted: Box<dyn Any + Send + Sync>,
}

impl Backlog {
    pub(super) fn new(share: &Share) -> Backlog {
        Backlog { parts: VecDeque::new(), bytes: 0, runs: 0, memory: ResponseMemory::new(share) }
    }

    /// How many bytes it will send.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends output whose memory is counted already.
    pub(super) fn push_own(&mut self, output: Bytes) {
        self.bytes += output.len();
        self.parts.push_back(Part::Own(output));
    }

    /// Appends an event. Returns false if the limiter has no memory for it.
    pub(super) fn push_shared(&mut self, event: &SharedEvent, share: &Share) -> bool {
        let SharedEvent { chunk, frame } = event;
        let is_held =
            |part: &Part| matches!(part, Part::Shared(held) if Arc::ptr_eq(&held.chunk, chunk));
        if self.memory.grow_urgently_to((self.runs + 1) * RUN_BYTES).is_err() {
            return false;
        }
        if !self.parts.back().is_some_and(is_held) {
            let chunk_bytes = chunk.frames().capacity();
            let Some(_counted) = share.claim_shared(chunk.clone(), chunk_bytes) else {
                return false;
            };
            let (chunk, runs) = (Arc::clone(chunk), VecDeque::new());
            self.parts.push_back(Part::Shared(Held { chunk, runs, _counted }));
        }

        let Some(Part::Shared(Held { runs, .. })) = self.parts.back_mut() else {
            unreachable!("the last part holds the event's chunk");
        };
        match runs.back_mut() {
            Some(last) if last.end == frame.start => last.end = frame.end,
            _ => {
                runs.push_back(frame.clone());
                self.runs += 1;
            }
        }
        self.bytes += frame.len();
        true
    }

    /// Removes the next bytes to send, which are whole frames.
    pub(super) fn pop(&mut self, share: &Share) -> Option<Bytes> {
        let piece = match self.parts.pop_front()? {
            Part::Own(output) => output,
            Part::Shared(mut held) => {
                let runs = held.runs.len();
                let piece = ResponseMemory::count(share, held.copy_piece().into());
                self.runs -= runs - held.runs.len();
                if !held.runs.is_empty() {
                    self.parts.push_front(Part::Shared(held));
                }
                piece
            }
        };
        self.bytes -= piece.len();
        self.memory.settle(self.runs * RUN_BYTES);
        Some(piece)
    }
}

impl Held {
    /// Takes frames until they have [`PIECE_BYTES`].
    fn copy_piece(&mut self) -> Vec<u8> {
        let (frames, mut piece) = (self.chunk.frames(), Vec::new());
        while piece.len() < PIECE_BYTES
            && let Some(run) = self.runs.front_mut()
        {
            let rest = &frames[run.start as usize..];
            let frame_bytes = size_of::<u32>() + (&rest[..]).get_u32() as usize;
            piece.extend_from_slice(&rest[..frame_bytes]);
            run.start += frame_bytes as u32;
            self.runs.pop_front_if(|run| run.start == run.end);
        }
        piece.shrink_to_fit();
        piece
    }
}
