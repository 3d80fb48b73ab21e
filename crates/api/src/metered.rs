//! Bounds the memory of connections that buffer whole messages, such as WebSockets. Beyond an
//! allowance, reading waits for room in the client's budget.

use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use jangada_http2::{Budget, Taken};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

use crate::admission::{MESSAGE_TIMEOUT, UNCHECKED_BYTES_MAX};

const ITERATION_BYTES: usize = 64 << 10;

#[derive(Clone)]
pub(crate) struct Meter(Arc<Mutex<State>>);

struct State {
    budget: Budget,
    message_bytes_max: Option<usize>,
    read: usize,
    taken: Option<Taken>,
    reservation: Option<Pin<Box<dyn Future<Output = Taken> + Send>>>,
    deadline: Option<Pin<Box<Sleep>>>,
}

/// First returns the bytes that protocol detection has read.
pub(crate) struct Metered<S> {
    said: Bytes,
    stream: S,
    meter: Meter,
    iteration_bytes: usize,
}

impl Meter {
    pub(crate) fn new(budget: Budget) -> Meter {
        let state = State {
            budget,
            message_bytes_max: None,
            read: 0,
            taken: None,
            reservation: None,
            deadline: None,
        };
        Meter(Arc::new(Mutex::new(state)))
    }

    pub(crate) fn watch<S>(&self, said: Bytes, stream: S) -> Metered<S> {
        Metered { said, stream, meter: self.clone(), iteration_bytes: 0 }
    }

    pub(crate) fn begin(&self, message_bytes_max: usize) {
        self.lock().message_bytes_max = Some(message_bytes_max);
    }

    /// Resets the count but keeps the memory, because the library's buffer never shrinks.
    pub(crate) fn was_taken(&self) {
        let mut state = self.lock();
        (state.read, state.reservation, state.deadline) = (0, None, None);
    }

    /// A control frame may come between the fragments of a message.
    pub(crate) fn skip_control_frame(&self, payload_bytes: usize) {
        /// With the masking key (RFC 6455 §5.2).
        const HEADER_BYTES: usize = 6;
        let mut state = self.lock();
        state.read = state.read.saturating_sub(HEADER_BYTES + payload_bytes);
        if state.read == 0 {
            drop(state);
            self.was_taken();
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, State> {
        self.0.lock().expect("nothing panics under the lock")
    }

    fn poll(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.lock();
        let State { budget, message_bytes_max: Some(most), read, taken, reservation, deadline } =
            &mut *state
        else {
            return Poll::Ready(Ok(()));
        };
        if *read <= UNCHECKED_BYTES_MAX {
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
                let (budget, most) = (budget.clone(), 2 * *most);
                Box::pin(async move { budget.take(most).await })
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
        if !self.said.is_empty() {
            let now = self.said.len().min(buffer.remaining());
            buffer.put_slice(&self.said.split_to(now));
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
