//! Bounds the memory of connections whose library buffers whole messages, such as WebSockets.
//!
//! Each of many connections could otherwise hold an almost complete message of the largest size. So
//! once a message exceeds [`SMALL_BYTES`], reading waits until the limiter has room
//! for the largest message, and the message must be complete within [`MESSAGE_TIMEOUT`].

use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use crate::{Grant, MESSAGE_TIMEOUT, Resource, SMALL_BYTES, Share};

/// A connection yields after reading this much, or it would read for as long as data arrives.
const ITERATION_BYTES: usize = 64 << 10;

/// Counts the bytes of a connection's incomplete message. Clones share the same state.
#[derive(Clone)]
pub struct Meter(Arc<Mutex<State>>);

struct State {
    share: Share,
    /// The largest message; `None` until messages are counted.
    message_bytes_max: Option<usize>,
    /// Bytes read of the incomplete message.
    read: usize,
    /// The memory granted for large messages, which the connection keeps until it closes.
    taken: Option<Grant>,
    /// The wait for that memory.
    reservation: Option<Pin<Box<dyn Future<Output = Grant> + Send>>>,
    /// When the connection is closed if its large message is still incomplete.
    deadline: Option<Pin<Box<Sleep>>>,
}

/// A stream whose reads a [`Meter`] counts.
#[derive(Debug)]
pub struct Metered<S> {
    /// The bytes that protocol detection has read, which are returned first.
    prefix: Bytes,
    stream: S,
    meter: Meter,
    /// Bytes read since the last yield.
    iteration_bytes: usize,
}

impl std::fmt::Debug for Meter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Meter").finish_non_exhaustive()
    }
}

impl Meter {
    /// A meter that takes the memory for large messages from `share`.
    pub fn new(share: Share) -> Meter {
        let state = State {
            share,
            message_bytes_max: None,
            read: 0,
            taken: None,
            reservation: None,
            deadline: None,
        };
        Meter(Arc::new(Mutex::new(state)))
    }

    /// Wraps `stream`, of which `prefix` has been read already.
    pub fn watch<S>(&self, prefix: Bytes, stream: S) -> Metered<S> {
        Metered { prefix, stream, meter: self.clone(), iteration_bytes: 0 }
    }

    /// Starts counting messages, once the connection has been upgraded.
    pub fn begin(&self, message_bytes_max: usize) {
        self.lock().message_bytes_max = Some(message_bytes_max);
    }

    /// Resets the count after the library has handed out a message. The memory stays reserved,
    /// because the library's buffer never shrinks.
    pub fn was_taken(&self) {
        let mut state = self.lock();
        (state.read, state.reservation, state.deadline) = (0, None, None);
    }

    /// Subtracts a control frame from the count. It may come between the fragments of a message,
    /// which must go on counting.
    pub fn skip_control_frame(&self, payload_bytes: usize) {
        /// The header of a client's control frame, with the masking key (RFC 6455 §5.2).
        const HEADER_BYTES: usize = 6;
        let mut state = self.lock();
        state.read = state.read.saturating_sub(HEADER_BYTES + payload_bytes);
        if state.read == 0 {
            drop(state);
            self.was_taken();
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, State> {
        crate::lock(&self.0)
    }

    /// Ready once the connection may read on; fails if the message is late.
    fn poll(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.lock();
        let State { share, message_bytes_max: Some(bytes_max), read, taken, reservation, deadline } =
            &mut *state
        else {
            return Poll::Ready(Ok(()));
        };
        if *read <= SMALL_BYTES {
            return Poll::Ready(Ok(()));
        }
        let deadline =
            deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(MESSAGE_TIMEOUT)));
        if deadline.as_mut().poll(context).is_ready() {
            let problem = "a message did not arrive in time";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, problem)));
        }
        if taken.is_none() {
            let reservation = reservation.get_or_insert_with(|| {
                // A growing buffer takes twice the size.
                Box::pin(share.reserve(Resource::Requests, 2 * *bytes_max))
            });
            *taken = Some(ready!(reservation.as_mut().poll(context)));
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Metered<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.prefix.is_empty() {
            let now = self.prefix.len().min(buffer.remaining());
            buffer.put_slice(&self.prefix.split_to(now));
            return Poll::Ready(Ok(()));
        }
        ready!(self.meter.poll(context))?;
        if self.iteration_bytes >= ITERATION_BYTES {
            self.iteration_bytes = 0;
            // Wakes this task after the runtime has polled all others.
            let _ = pin!(tokio::task::yield_now()).poll(context);
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let reading = Pin::new(&mut self.stream).poll_read(context, buffer);
        let read = buffer.filled().len() - before;
        self.iteration_bytes = if reading.is_ready() { self.iteration_bytes + read } else { 0 };
        self.meter.lock().read += read;
        reading
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Metered<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
