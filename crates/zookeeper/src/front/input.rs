//! Reads a client's frames within the limiter's memory for requests.
//!
//! Thousands of connections can each hold half a frame, or a pipeline of requests whose replies
//! they never read. So a connection has no buffer of its own, and what it holds counts as soon as
//! that is no longer [small](Share::small_bytes). While the memory is used up, a connection reads
//! only what it has memory for: the rest of a frame that was granted, or small requests.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures_util::future::BoxFuture;
use jangada_listen::{Grant, MESSAGE_TIMEOUT, Resource, Share};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::Instant;

/// The most bytes of one read.
const READ_BYTES_MAX: usize = 64 << 10;

/// The most bytes that several frames keep in one allocation.
const SHARED_BYTES_MAX: usize = 2 << 10;

/// The size of the length that precedes each frame.
const LENGTH_BYTES: usize = 4;

/// The bytes from one client that are not yet with the service, and the memory of those that are.
pub(super) struct Input<'a> {
    share: &'a Share,
    /// The largest frame (`jute.maxbuffer`).
    frame_bytes_max: usize,
    /// The bytes that have been read, but not yet taken as frames.
    bytes: Vec<u8>,
    /// The memory of the unanswered requests, in bytes.
    request_bytes: usize,
    /// The limiter's memory for those requests, and for the incomplete frame.
    memory: Grant,
    /// The wait for the memory of a large frame.
    memory_wait: Option<BoxFuture<'static, Grant>>,
    /// The deadline for the frame that is being read, if it is the first frame or a large one.
    pub(super) due: Option<Instant>,
}

impl<'a> Input<'a> {
    /// Begins with the `length` of the first frame, which must be complete at `due`.
    pub(super) fn new(
        share: &'a Share,
        frame_bytes_max: usize,
        length: [u8; LENGTH_BYTES],
        due: Instant,
    ) -> Input<'a> {
        let (bytes, due) = (length.to_vec(), Some(due));
        let memory = share.nothing_of(Resource::Requests);
        Input { share, frame_bytes_max, bytes, request_bytes: 0, memory, memory_wait: None, due }
    }

    /// Removes the complete frames, and returns them without their lengths.
    ///
    /// Small frames share an allocation of at most [`SHARED_BYTES_MAX`]. Requests are answered in
    /// order, so one that waits keeps at most that much of the answered ones.
    ///
    /// # Errors
    /// If a frame exceeds `jute.maxbuffer`.
    pub(super) fn take_frames(&mut self) -> io::Result<Vec<Bytes>> {
        let mut frames = Vec::new();
        // The frames before `taken` have been copied, and those before `end` are complete.
        let (mut taken, mut end) = (0, 0);
        while let Some(bytes) = frame_bytes(&self.bytes[end..]) {
            let (length, limit) = (bytes - LENGTH_BYTES, self.frame_bytes_max);
            if length > limit {
                let problem = format!("a frame of {length} bytes exceeds jute.maxbuffer ({limit})");
                return Err(io::Error::other(problem));
            }
            if end + bytes > self.bytes.len() {
                break;
            }
            if end + bytes > taken + SHARED_BYTES_MAX {
                split_frames(Bytes::copy_from_slice(&self.bytes[taken..end]), &mut frames);
                taken = end;
            }
            end += bytes;
        }
        if end == 0 {
            return Ok(frames);
        }
        self.due = None;
        if end - taken == self.bytes.len() {
            split_frames(std::mem::take(&mut self.bytes).into(), &mut frames);
        } else {
            split_frames(Bytes::copy_from_slice(&self.bytes[taken..end]), &mut frames);
            self.bytes = self.bytes[end..].to_vec();
        }
        Ok(frames)
    }

    /// Counts unanswered requests of `request_bytes`, and asks for the memory of the incomplete
    /// frame.
    pub(super) fn count(&mut self, request_bytes: usize) {
        self.request_bytes = request_bytes;
        let (held, wanted) = (self.held_bytes(), self.held_bytes() + self.missing_bytes());
        let small = self.share.small_bytes();
        if self.memory_wait.is_some() {
            return;
        }
        if wanted <= small {
            self.memory.resize(0);
        } else if self.memory.try_grow(wanted) {
            self.memory.resize(wanted);
            self.bytes.reserve_exact(self.missing_bytes());
            if wanted - request_bytes > small {
                self.due.get_or_insert_with(|| Instant::now() + MESSAGE_TIMEOUT);
            }
        } else if request_bytes > 0 {
            // A connection must not wait for memory while it holds some. The answers to its
            // requests bring it here again.
            self.memory.resize(if held > small { held } else { 0 });
        } else {
            self.memory.resize(0);
            self.memory_wait = Some(Box::pin(self.share.reserve(Resource::Requests, wanted)));
        }
    }

    /// Reads what there is memory for, or takes the memory that was waited for. Returns whether the
    /// connection is still open. Call [`Input::take_frames`] and [`Input::count`] afterwards.
    pub(super) fn poll_read(
        &mut self,
        task: &mut Context<'_>,
        reader: &mut (impl AsyncRead + Unpin),
    ) -> Poll<io::Result<bool>> {
        if let Some(wait) = &mut self.memory_wait {
            self.memory = ready!(wait.as_mut().poll(task));
            self.memory_wait = None;
            return Poll::Ready(Ok(true));
        }
        let bytes = self.readable_bytes();
        if bytes == 0 {
            return Poll::Pending;
        }
        let mut space = [const { MaybeUninit::uninit() }; READ_BYTES_MAX];
        let mut buffer = ReadBuf::uninit(&mut space[..bytes.min(READ_BYTES_MAX)]);
        ready!(Pin::new(reader).poll_read(task, &mut buffer))?;
        self.bytes.reserve_exact(buffer.filled().len());
        self.bytes.extend_from_slice(buffer.filled());
        Poll::Ready(Ok(!buffer.filled().is_empty()))
    }

    /// Whether nothing can be read, for lack of memory.
    pub(super) fn lacks_memory(&self) -> bool {
        self.memory_wait.is_some() || self.readable_bytes() == 0
    }

    /// How many bytes there is memory for.
    fn readable_bytes(&self) -> usize {
        let allowed = self.memory.amount().max(self.share.small_bytes());
        match self.missing_bytes() {
            // The memory of a large frame holds exactly that frame.
            missing if self.bytes.len() + missing > READ_BYTES_MAX => {
                missing.min(allowed.saturating_sub(self.held_bytes()))
            }
            _ if self.share.has_room(Resource::Requests) => READ_BYTES_MAX,
            _ => allowed.saturating_sub(self.held_bytes()),
        }
    }

    fn held_bytes(&self) -> usize {
        self.request_bytes + self.bytes.len()
    }

    /// How many bytes the incomplete frame lacks, as far as that is known.
    fn missing_bytes(&self) -> usize {
        frame_bytes(&self.bytes).map_or(0, |bytes| bytes - self.bytes.len())
    }
}

/// Returns the size of the frame that begins `bytes`, with its length, once that has arrived.
fn frame_bytes(bytes: &[u8]) -> Option<usize> {
    bytes.first_chunk().map(|length| LENGTH_BYTES + u32::from_be_bytes(*length) as usize)
}

/// Appends the frames of `bytes`, which must all be complete, without their lengths.
fn split_frames(mut bytes: Bytes, frames: &mut Vec<Bytes>) {
    while let Some(size) = frame_bytes(&bytes) {
        bytes.advance(LENGTH_BYTES);
        frames.push(bytes.split_to(size - LENGTH_BYTES));
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use jangada_listen::{Limiter, Limits};

    use super::*;

    const SMALL: usize = 4 << 10;

    fn frame(length: usize) -> Vec<u8> {
        [&(length as u32).to_be_bytes()[..], &vec![length as u8; length]].concat()
    }

    /// Reads until the client's bytes have ended, or there is no memory. Nothing is answered.
    fn read_all(input: &mut Input<'_>, sent: &mut &[u8]) -> Vec<Bytes> {
        let mut frames = Vec::new();
        loop {
            frames.extend(input.take_frames().expect("no frame is too large"));
            input.count(frames.iter().map(Bytes::len).sum());
            let read = input.poll_read(&mut Context::from_waker(Waker::noop()), sent);
            if !matches!(read, Poll::Ready(Ok(true))) {
                return frames;
            }
        }
    }

    fn begin<'a>(share: &'a Share, sent: &mut &[u8]) -> Input<'a> {
        let length = sent.split_off(..LENGTH_BYTES).and_then(|length| length.try_into().ok());
        Input::new(share, 1 << 20, length.expect("a frame is sent"), Instant::now())
    }

    fn limiter() -> Limiter {
        Limiter::new(&Limits { connection_bytes: 8 * SMALL, ..Limits::least() })
    }

    #[test]
    fn frames_of_any_size_arrive_whole_and_count_until_they_are_answered() {
        let lengths = [10, 0, 70_000, 3, SMALL, 1 << 20, 65_532, 65_533, 1];
        let (share, sent) = (limiter().local_share(), lengths.map(frame).concat());
        let sent = &mut &sent[..];
        let mut input = begin(&share, sent);
        assert_eq!(read_all(&mut input, sent), lengths.map(|length| frame(length).split_off(4)));
        assert_eq!(input.memory.amount(), lengths.iter().sum::<usize>());
        input.count(0);
        assert_eq!((input.memory.amount(), input.bytes.capacity()), (0, 0));
    }

    #[test]
    fn without_memory_only_small_requests_are_read_and_a_large_one_waits() {
        let limiter = limiter();
        let others = limiter.local_share().charge(Resource::Requests, Limits::MEMORY_BYTES_MIN);
        let (share, pipeline, large) = (limiter.local_share(), frame(96).repeat(999), frame(9000));
        let sent = &mut &pipeline[..];
        let frames = read_all(&mut begin(&share, sent), sent);
        assert_eq!(frames.len(), SMALL / 96);

        let sent = &mut &large[..];
        let mut input = begin(&share, sent);
        assert_eq!((read_all(&mut input, sent).len(), sent.len()), (0, 9000));
        drop(others);
        assert_eq!(read_all(&mut input, sent).len(), 1);
    }
}
