//! The body of a request.
//!
//! What `h2` has received for a stream is invisible until someone takes it, and each tiny frame
//! keeps a whole read buffer alive. So a call copies its frames into one buffer as they arrive,
//! even while its handler is not reading, and that buffer counts towards the connection's memory.
//! The stream's window is reopened only for bytes that the handler has asked for.

use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use http_body::{Body, Frame, SizeHint};

use super::call::CallState;
use crate::{SMALL_BYTES, lock};

/// The client has disconnected or reset the stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the client cancelled the request or disconnected")]
pub struct RequestAborted;

/// A request's body. Trailers are ignored.
pub struct Incoming(Arrival);

enum Arrival {
    /// It arrived together with its headers, as nearly all do.
    Whole(Bytes),
    Coming(Arc<Mutex<Inflow>>),
}

/// The call's handle to a body that is still arriving.
pub(super) struct Receiver(Weak<Mutex<Inflow>>);

struct Inflow {
    stream: RecvStream,
    call: Arc<CallState>,
    buffer: BytesMut,
    /// Set once all frames are in `buffer`, or the stream was reset.
    end: Option<Result<(), RequestAborted>>,
    /// How many bytes the reader waits for.
    wanted: usize,
    /// The bytes for which the window has not been reopened.
    unreleased: usize,
    /// The bytes split off `buffer`, whose allocation the rest keeps alive.
    spent: usize,
    /// The bytes of `buffer` that count towards the call's memory.
    counted: usize,
}

impl std::fmt::Debug for Incoming {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Incoming").finish_non_exhaustive()
    }
}

impl Incoming {
    pub(super) fn new(stream: RecvStream, call: &Arc<CallState>) -> (Incoming, Option<Receiver>) {
        let mut inflow = Inflow {
            stream,
            call: Arc::clone(call),
            buffer: BytesMut::new(),
            end: None,
            wanted: 0,
            unreleased: 0,
            spent: 0,
            counted: 0,
        };
        inflow.receive(&mut Context::from_waker(Waker::noop()));
        inflow.settle();
        if inflow.end == Some(Ok(())) {
            // The bytes go on counting, because the handler may keep them until the call ends.
            return (Incoming(Arrival::Whole(inflow.buffer.freeze())), None);
        }
        let inflow = Arc::new(Mutex::new(inflow));
        let receiver = Receiver(Arc::downgrade(&inflow));
        (Incoming(Arrival::Coming(inflow)), Some(receiver))
    }

    /// Takes `bytes` in one piece, or the rest if that is shorter. For more than [`SMALL_BYTES`],
    /// the caller must have reserved the memory from [`Requests`](crate::Resource::Requests).
    ///
    /// # Errors
    /// The client aborted the request.
    pub async fn take(&mut self, bytes: usize) -> Result<Bytes, RequestAborted> {
        std::future::poll_fn(|context| self.poll_take(context, bytes)).await
    }

    /// Polls [`Incoming::take`].
    ///
    /// # Errors
    /// The client aborted the request.
    pub fn poll_take(
        &mut self,
        context: &mut Context<'_>,
        bytes: usize,
    ) -> Poll<Result<Bytes, RequestAborted>> {
        self.poll_between(context, bytes, bytes)
    }

    /// Takes at most `most` bytes, once `least` bytes or the whole body have arrived.
    fn poll_between(
        &mut self,
        context: &mut Context<'_>,
        least: usize,
        most: usize,
    ) -> Poll<Result<Bytes, RequestAborted>> {
        let inflow = match &mut self.0 {
            Arrival::Whole(body) => return Poll::Ready(Ok(body.split_to(most.min(body.len())))),
            Arrival::Coming(inflow) => &mut *lock(inflow),
        };
        inflow.wanted = least;
        if inflow.buffer.len() < least {
            inflow.receive(context);
        }
        let taken = match inflow.end {
            None if inflow.buffer.len() < least => Poll::Pending,
            Some(Err(aborted)) if inflow.buffer.len() < least => Poll::Ready(Err(aborted)),
            _ => Poll::Ready(Ok(inflow.split_off(most))),
        };
        inflow.settle();
        taken
    }
}

impl Receiver {
    /// Buffers what has arrived. Ready once no more will, or the handler has dropped the body.
    pub(super) fn poll(&self, context: &mut Context<'_>) -> Poll<()> {
        let Some(inflow) = self.0.upgrade() else { return Poll::Ready(()) };
        let mut inflow = lock(&inflow);
        inflow.receive(context);
        inflow.settle();
        if inflow.end.is_none() {
            return Poll::Pending;
        }
        // Trailers would stay in `h2`, uncounted, for as long as the handler keeps the body.
        let _ = inflow.stream.poll_trailers(context);
        Poll::Ready(())
    }
}

impl Inflow {
    fn receive(&mut self, context: &mut Context<'_>) {
        while self.end.is_none()
            && let Poll::Ready(data) = self.stream.poll_data(context)
        {
            match data {
                Some(Ok(data)) => {
                    // A message gets its whole buffer at once. Untouched pages take no memory.
                    self.buffer.reserve(self.wanted.saturating_sub(self.buffer.len()));
                    self.buffer.extend_from_slice(&data);
                    self.unreleased += data.len();
                }
                Some(Err(_)) => self.end = Some(Err(RequestAborted)),
                None => self.end = Some(Ok(())),
            }
        }
    }

    fn split_off(&mut self, most: usize) -> Bytes {
        let taken = self.buffer.split_to(most.min(self.buffer.len())).freeze();
        self.spent += taken.len();
        if self.buffer.len() <= self.spent {
            (self.buffer, self.spent) = (BytesMut::from(&self.buffer[..]), 0);
        }
        if self.end.is_some() {
            // The end of a request goes on counting, because the handler may keep it.
            self.counted = self.counted.saturating_sub(taken.len());
        }
        self.wanted = 0;
        taken
    }

    /// Reopens the window for what the reader has taken or waits for, and counts the buffer.
    fn settle(&mut self) {
        let unwanted = self.buffer.len().saturating_sub(self.wanted);
        if self.end.is_none() && self.unreleased > unwanted {
            // This fails only if the stream is gone, which `receive` reports.
            let _ = self.stream.flow_control().release_capacity(self.unreleased - unwanted);
            self.unreleased = unwanted;
        }
        let is_reserved = self.wanted > SMALL_BYTES;
        if is_reserved {
            self.call.note_upload();
        }
        let counted = if is_reserved { unwanted } else { self.buffer.len() };
        self.call.recount(std::mem::replace(&mut self.counted, counted), counted);
    }
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = RequestAborted;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, RequestAborted>>> {
        self.poll_between(context, 1, usize::MAX).map(|part| match part {
            Ok(part) if part.is_empty() => None,
            part => Some(part.map(Frame::data)),
        })
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            Arrival::Whole(body) => body.is_empty(),
            Arrival::Coming(inflow) => {
                let inflow = lock(inflow);
                inflow.buffer.is_empty() && inflow.end == Some(Ok(()))
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            Arrival::Whole(body) => SizeHint::with_exact(body.len() as u64),
            Arrival::Coming(_) => SizeHint::default(),
        }
    }
}
