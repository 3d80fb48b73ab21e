//! The body of a request.
//!
//! A body that arrives after its headers is buffered, so that the reader gets one piece, however
//! small the frames were.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use http_body::{Body, Frame, SizeHint};

use crate::ready_queue::ReadyQueue;

/// The client has disconnected or reset the stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestAborted;

impl std::fmt::Display for RequestAborted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the client cancelled the request or disconnected")
    }
}

impl std::error::Error for RequestAborted {}

/// A request's body. Trailers are ignored.
#[derive(Debug)]
pub struct Incoming(Parts);

#[derive(Debug)]
enum Parts {
    Whole(Bytes),
    Coming(Reader),
}

/// The reading end of a body. Dropping it counts as reading the rest.
#[derive(Debug)]
struct Reader(Arc<BodyChannel>);

/// A body that is still arriving, shared by the connection and its reader.
#[derive(Debug)]
pub(crate) struct BodyChannel {
    stream: u32,
    /// The stream's window, reopened once half is read.
    window_bytes: u32,
    ready: Arc<ReadyQueue>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    gathered: BytesMut,
    end: Option<Result<(), RequestAborted>>,
    reader: Option<Waker>,
    /// How many bytes the reader waits for.
    wanted: usize,
    /// Whether the reader has requested a larger window.
    has_asked: bool,
    /// Bytes read and not yet reported for the stream's window.
    read: u32,
    /// Bytes split off `gathered`, whose allocation the rest keeps alive.
    spent: usize,
    /// Bytes read after the body ended. They still count, since the call may keep them.
    kept: usize,
    abandoned: bool,
}

impl Incoming {
    pub(crate) fn whole(body: Bytes) -> Incoming {
        Incoming(Parts::Whole(body))
    }

    pub(crate) fn coming(
        stream: u32,
        first: &[u8],
        window_bytes: u32,
        ready: &Arc<ReadyQueue>,
    ) -> (Incoming, Arc<BodyChannel>) {
        let state = Mutex::new(State { gathered: BytesMut::from(first), ..State::default() });
        let flow = Arc::new(BodyChannel { stream, window_bytes, ready: Arc::clone(ready), state });
        (Incoming(Parts::Coming(Reader(Arc::clone(&flow)))), flow)
    }

    /// Takes `bytes` in one piece, or the rest if shorter.
    ///
    /// # Errors
    /// The client aborted the request.
    pub async fn take(&mut self, bytes: usize) -> Result<Bytes, RequestAborted> {
        std::future::poll_fn(|context| self.poll_take(context, bytes)).await
    }

    /// Polls [`Incoming::take`]. Awaited bytes count towards the connection's memory.
    ///
    /// # Errors
    /// The client aborted the request.
    pub fn poll_take(
        &mut self,
        context: &mut Context<'_>,
        bytes: usize,
    ) -> Poll<Result<Bytes, RequestAborted>> {
        match &mut self.0 {
            Parts::Whole(body) => Poll::Ready(Ok(body.split_to(bytes.min(body.len())))),
            Parts::Coming(reader) => reader.poll(context, bytes, bytes),
        }
    }
}

impl BodyChannel {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics under the lock")
    }

    /// Returns whether the part is kept.
    pub(crate) fn push(&self, part: &[u8]) -> bool {
        let mut state = self.lock();
        if state.abandoned {
            return false;
        }
        if state.gathered.capacity() - state.gathered.len() < part.len() {
            // Untouched pages take no memory.
            let missing = state.wanted.saturating_sub(state.gathered.len());
            state.gathered.reserve(missing.max(part.len()));
        }
        state.gathered.extend_from_slice(part);
        if state.wanted <= state.gathered.len() {
            state.wake();
        }
        true
    }

    pub(crate) fn is_ended(&self) -> bool {
        self.lock().end.is_some()
    }

    pub(crate) fn end(&self, end: Result<(), RequestAborted>) {
        let mut state = self.lock();
        if state.end.is_none() {
            state.end = Some(end);
            state.wake();
        }
    }

    /// How many bytes the reader still waits for; 0 if it does not wait.
    pub(crate) fn missing(&self) -> usize {
        let state = self.lock();
        if state.end.is_some() || state.abandoned {
            return 0;
        }
        state.wanted.saturating_sub(state.gathered.len())
    }

    /// Returns the bytes that still count, and stops reporting reads.
    pub(crate) fn settle(&self) -> usize {
        let mut state = self.lock();
        let was_abandoned = std::mem::replace(&mut state.abandoned, true);
        std::mem::take(&mut state.kept) + if was_abandoned { 0 } else { state.gathered.len() }
    }
}

impl State {
    fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

impl Reader {
    /// Takes at most `most` bytes, once `least` bytes or the whole body have arrived.
    fn poll(
        &self,
        context: &mut Context<'_>,
        least: usize,
        most: usize,
    ) -> Poll<Result<Bytes, RequestAborted>> {
        let BodyChannel { stream, window_bytes, ready, .. } = &*self.0;
        let mut state = self.0.lock();
        if state.gathered.len() < least {
            match state.end {
                Some(Err(broken)) => return Poll::Ready(Err(broken)),
                Some(Ok(())) => {}
                None => {
                    state.wanted = least;
                    state.reader = Some(context.waker().clone());
                    let is_short = (*window_bytes as usize) < least + state.read as usize;
                    if is_short && !std::mem::replace(&mut state.has_asked, true) {
                        let read = std::mem::take(&mut state.read);
                        drop(state);
                        ready.ask(*stream, read);
                    }
                    return Poll::Pending;
                }
            }
        }
        let bytes = most.min(state.gathered.len());
        let taken = state.gathered.split_to(bytes).freeze();
        state.spent += bytes;
        if state.gathered.len() <= state.spent {
            (state.gathered, state.spent) = (BytesMut::from(&state.gathered[..]), 0);
        }
        (state.wanted, state.has_asked) = (0, false);
        if !state.abandoned && state.end.is_some() {
            state.kept += bytes;
        } else if !state.abandoned && bytes > 0 {
            state.read += bytes as u32;
            let is_due = window_bytes / 2 <= state.read;
            let due = is_due.then(|| std::mem::take(&mut state.read));
            drop(state);
            ready.read(*stream, due, bytes as u32);
        }
        Poll::Ready(Ok(taken))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        if state.abandoned {
            return; // the connection has counted the rest already
        }
        state.abandoned = true;
        let waiting = std::mem::take(&mut state.gathered).len() as u32;
        let read = std::mem::take(&mut state.read) + waiting;
        drop(state);
        if read > 0 {
            self.0.ready.read(self.0.stream, Some(read), waiting);
        }
    }
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = RequestAborted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, RequestAborted>>> {
        match &mut self.0 {
            Parts::Whole(body) if body.is_empty() => Poll::Ready(None),
            Parts::Whole(body) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(body))))),
            Parts::Coming(reader) => reader.poll(context, 1, usize::MAX).map(|part| match part {
                Ok(part) if part.is_empty() => None,
                part => Some(part.map(Frame::data)),
            }),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            Parts::Whole(body) => body.is_empty(),
            Parts::Coming(reader) => {
                let state = reader.0.lock();
                state.gathered.is_empty() && state.end == Some(Ok(()))
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            Parts::Whole(body) => SizeHint::with_exact(body.len() as u64),
            Parts::Coming(_) => SizeHint::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(body: &mut Incoming, bytes: usize) -> Bytes {
        match body.poll_take(&mut Context::from_waker(Waker::noop()), bytes) {
            Poll::Ready(Ok(taken)) => taken,
            other => panic!("the bytes have arrived: {other:?}"),
        }
    }

    #[test]
    fn a_short_rest_does_not_keep_the_memory_of_what_was_taken() {
        let (mut body, _flow) =
            Incoming::coming(1, &[0; 1001], 4000, &Arc::new(ReadyQueue::new(1)));
        assert!(take(&mut body, 1000).is_unique());
    }

    #[test]
    fn a_body_that_was_taken_after_its_end_counts_until_its_stream_ends() {
        let ready = Arc::new(ReadyQueue::new(1));
        let (mut body, flow) = Incoming::coming(1, &[0; 1005], 4000, &ready);
        take(&mut body, 5);
        flow.end(Ok(()));
        take(&mut body, 1001);
        drop(body);
        assert_eq!((ready.take_read(&mut Vec::new()), flow.settle()), (5, 1000));
    }
}
