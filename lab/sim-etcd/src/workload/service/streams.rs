//! Bidirectional gRPC streams, whose bodies are polled manually as a connection would.
//!
//! 1. The server produces nothing for a client that does not read, because its stream is not
//!    polled.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http::HeaderMap;
use http_body::{Body, Frame};
use jangada_etcd::StreamBody;
use jangada_etcd::errors::ApiError;
use jangada_etcd::methods::Method;
use jangada_raft::{Index, NodeId};
use jangada_sim::world::World;

use super::{CallId, CallWaker, REPORTED_US, Refusal, Service, lock};
use crate::store::StoreApplication;

/// The size of a gRPC message's prefix: a compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// What a client has received from a stream in one iteration.
#[derive(Debug)]
pub struct StreamUpdate {
    /// The messages, in order.
    pub messages: Vec<Bytes>,
    /// How the stream has ended, if it has.
    pub ended: Option<Ending>,
    /// Whether the client has read everything and the server has no more messages for now.
    pub is_idle: bool,
    /// The process that serves the stream.
    pub boot_id: u64,
    /// The member's last applied entry. Its effects are certain to be visible.
    pub applied: Index,
    /// The last entry whose effects may already be visible.
    pub visible: Index,
    /// The cluster time of the last applied entry, in milliseconds.
    pub time_ms: u64,
    /// Whether the member is quarantined or its disk is corrupted.
    pub is_faulty: bool,
    /// Whether the member has applied its own removal.
    pub is_removed: bool,
    /// Whether the member's disk is full, or was a moment ago.
    pub is_full: bool,
}

/// How a stream has ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ending {
    /// Its process ended, or the member's responses no longer count.
    Lost,
    /// The server returned this status.
    Refused(Refusal),
}

type Opening = Pin<Box<dyn Future<Output = Result<StreamBody, Refusal>> + Send>>;

/// A streaming call in progress.
pub(super) struct Stream {
    member: NodeId,
    pub(super) boot_id: u64,
    work: Work,
    waker: Waker,
    inbox: Inbox,
    /// Received bytes that are not yet a whole message.
    gathered: BytesMut,
    /// Whether the client reads. Otherwise the stream is not polled (invariant 1).
    reads: bool,
    /// The most frames that the client reads in one iteration.
    frames_max: usize,
}

enum Work {
    Opening(Opening),
    Open(StreamBody),
}

/// The request body of a stream: the client's unread messages, and the server's waker.
#[derive(Clone, Debug, Default)]
struct Inbox {
    inner: Arc<Mutex<(VecDeque<Bytes>, Option<Waker>)>>,
}

impl Body for Inbox {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let mut inner = lock(&self.inner);
        if let Some(frame) = inner.0.pop_front() {
            return Poll::Ready(Some(Ok(Frame::data(frame))));
        }
        inner.1 = Some(task.waker().clone());
        Poll::Pending
    }
}

enum Polled {
    Pending,
    Enough,
    Ended(Ending),
}

impl Stream {
    pub(super) fn member(&self) -> NodeId {
        self.member
    }

    fn poll(&mut self, messages: &mut Vec<Bytes>) -> Polled {
        let mut task = Context::from_waker(&self.waker);
        if let Work::Opening(opening) = &mut self.work {
            match opening.as_mut().poll(&mut task) {
                Poll::Pending => return Polled::Pending,
                Poll::Ready(Err(refusal)) => return Polled::Ended(Ending::Refused(refusal)),
                Poll::Ready(Ok(body)) => self.work = Work::Open(body),
            }
        }
        let Work::Open(body) = &mut self.work else { unreachable!("it has just been opened") };
        for _ in 0..self.frames_max {
            match Pin::new(&mut *body).poll_frame(&mut task) {
                Poll::Pending => return Polled::Pending,
                Poll::Ready(None) => return Polled::Ended(Ending::Lost),
                Poll::Ready(Some(Err(error))) => panic!("a body made of memory fails: {error}"),
                Poll::Ready(Some(Ok(entry))) => match entry.into_data() {
                    Ok(data) => self.gathered.extend_from_slice(&data),
                    Err(entry) => {
                        let trailers =
                            entry.into_trailers().expect("a frame without data holds trailers");
                        return Polled::Ended(Ending::Refused(refusal_of(&trailers)));
                    }
                },
            }
            while let Some(message) = take(&mut self.gathered) {
                messages.push(message);
            }
        }
        Polled::Enough
    }
}

/// Removes the first message from the buffer, if it is complete.
fn take(gathered: &mut BytesMut) -> Option<Bytes> {
    let length: [u8; 4] =
        gathered.get(1..PREFIX_BYTES)?.try_into().expect("the slice has four bytes");
    let length = u32::from_be_bytes(length) as usize;
    if gathered.len() < PREFIX_BYTES + length {
        return None;
    }
    gathered.advance(PREFIX_BYTES);
    Some(gathered.split_to(length).freeze())
}

fn refusal_of(trailers: &HeaderMap) -> Refusal {
    let text = |name: &str| {
        let value = trailers.get(name).map(|value| value.as_bytes()).unwrap_or_default();
        String::from_utf8_lossy(&unescaped(value)).into_owned()
    };
    Refusal { code: text("grpc-status").parse().unwrap_or(-1), text: text("grpc-message") }
}

/// Undoes the percent-encoding of a gRPC trailer.
fn unescaped(text: &[u8]) -> Vec<u8> {
    let (mut plain, mut at) = (Vec::with_capacity(text.len()), 0);
    while at < text.len() {
        let code = text.get(at + 1..at + 3).and_then(|digits| std::str::from_utf8(digits).ok());
        let code = code.and_then(|digits| u8::from_str_radix(digits, 16).ok());
        match code.filter(|_| text[at] == b'%') {
            Some(byte) => {
                plain.push(byte);
                at += 3;
            }
            None => {
                plain.push(text[at]);
                at += 1;
            }
        }
    }
    plain
}

impl Service {
    /// Opens a stream on a member. Returns false if its process does not run.
    pub fn open(
        &mut self,
        world: &World<StoreApplication>,
        id: CallId,
        member: NodeId,
        method: Method,
        metadata: HeaderMap,
        frames_max: usize,
    ) -> bool {
        let Some(process) = self.process(world, member) else { return false };
        let (number, service) = (process.number, process.service.clone());
        let inbox = Inbox::default();
        let requests = inbox.clone();
        let opening = async move {
            let opened = service.answer_stream(method, &metadata, requests).await;
            opened.map_err(|status| Refusal {
                code: status.code() as i32,
                text: status.message().to_owned(),
            })
        };
        let waker = Waker::from(Arc::new(CallWaker { call: id, ready: Arc::clone(&self.ready) }));
        let stream = Stream {
            member,
            boot_id: number,
            work: Work::Opening(Box::pin(opening)),
            waker,
            inbox,
            gathered: BytesMut::new(),
            reads: true,
            frames_max,
        };
        self.streams.insert(id, stream);
        lock(&self.ready.calls).push(id);
        true
    }

    /// Sends a message of the client.
    pub fn send(&mut self, id: CallId, message: &[u8]) {
        let Some(stream) = self.streams.get(&id) else { return };
        let mut framed = BytesMut::with_capacity(PREFIX_BYTES + message.len());
        framed.put_u8(0);
        framed.put_u32(u32::try_from(message.len()).expect("a request is not that long"));
        framed.put_slice(message);
        let waker = {
            let mut inner = lock(&stream.inbox.inner);
            inner.0.push_back(framed.freeze());
            inner.1.take()
        };
        waker.into_iter().for_each(Waker::wake);
    }

    /// Sets whether the client reads (invariant 1).
    pub fn reads(&mut self, id: CallId, reads: bool) {
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.reads = reads;
            lock(&self.ready.calls).push(id);
        }
    }

    /// The process that serves a stream.
    #[must_use]
    pub fn process_of(&self, id: CallId) -> Option<u64> {
        self.streams.get(&id).map(|stream| stream.boot_id)
    }

    /// Closes a stream at the client.
    pub fn close(&mut self, id: CallId) {
        self.streams.remove(&id);
    }

    /// Ends the streams of members whose state machine has diverged, as their messages do not
    /// count.
    pub(super) fn end_diverged(
        &mut self,
        world: &World<StoreApplication>,
        updates: &mut Vec<(CallId, StreamUpdate)>,
    ) {
        let members: Vec<NodeId> = self.processes.keys().copied().collect();
        for member in members.into_iter().filter(|member| world.has_diverged(*member)) {
            let of_member = self.streams.iter().filter(|(_, stream)| stream.member == member);
            let lost: Vec<CallId> = of_member.map(|(id, _)| *id).collect();
            lost.iter().for_each(|id| drop(self.streams.remove(id)));
            updates.extend(lost.into_iter().map(|id| (id, StreamUpdate::lost())));
        }
    }

    /// Polls a stream whose client reads, and reports its messages with the state of the member.
    pub(super) fn poll_stream(
        &mut self,
        world: &World<StoreApplication>,
        id: CallId,
        updates: &mut Vec<(CallId, StreamUpdate)>,
    ) {
        let Some(stream) = self.streams.get_mut(&id).filter(|stream| stream.reads) else { return };
        let status = world.status(stream.member).expect("streams end with their process");
        let mut messages = Vec::new();
        self.timer.polls_stream.store(true, Ordering::Relaxed);
        let polled = stream.poll(&mut messages);
        self.timer.polls_stream.store(false, Ordering::Relaxed);
        let (member, boot_id) = (stream.member, stream.boot_id);
        let disk = world.disk(member);
        if disk.is_dead() || disk.failure().is_some() || world.has_diverged(member) {
            self.streams.remove(&id);
            updates.push((id, StreamUpdate::lost()));
            return;
        }
        let mut is_idle = false;
        let ended = match polled {
            Polled::Ended(ending) => {
                self.streams.remove(&id);
                Some(ending)
            }
            Polled::Enough => {
                lock(&self.ready.calls).push(id);
                None
            }
            // A stream that wakes itself has more messages.
            Polled::Pending => {
                is_idle =
                    matches!(stream.work, Work::Open(_)) && !lock(&self.ready.calls).contains(&id);
                None
            }
        };
        if messages.is_empty() && ended.is_none() && !is_idle {
            return;
        }
        let (applied, time_ms) = (status.applied_state.applied.index, status.applied_state.time_ms);
        let visible = applied.max(status.machine_durable);
        let is_faulty = status.refuses_requests() || world.ledger().is_marked(member);
        let is_removed = status.applied_state.membership.removed().contains(&member);
        updates.push((
            id,
            StreamUpdate {
                messages,
                ended,
                is_idle,
                boot_id,
                applied,
                visible,
                time_ms,
                is_faulty,
                is_removed,
                is_full: world.full_disks(REPORTED_US).contains(&member),
            },
        ));
    }
}

impl StreamUpdate {
    /// Whether the member's state explains that it has ended the stream with this error.
    pub(crate) fn explains(&self, error: ApiError) -> bool {
        match error {
            ApiError::NoLeader | ApiError::NotSupportedForLearner => true,
            ApiError::Unhealthy | ApiError::Timeout => true,
            ApiError::Stopped => self.is_removed,
            ApiError::Corrupt => self.is_faulty,
            // A restarted member cannot catch up for lack of space.
            ApiError::TimeoutWaitingApplied => self.is_full,
            _ => false,
        }
    }

    pub(super) fn lost() -> StreamUpdate {
        StreamUpdate {
            messages: Vec::new(),
            ended: Some(Ending::Lost),
            is_idle: false,
            boot_id: 0,
            applied: Index(0),
            visible: Index(0),
            time_ms: 0,
            is_faulty: false,
            is_removed: false,
            is_full: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_disk_explains_that_a_member_cannot_catch_up_for_a_watch() {
        for is_full in [true, false] {
            let update = StreamUpdate { is_full, ..StreamUpdate::lost() };
            assert_eq!(update.explains(ApiError::TimeoutWaitingApplied), is_full);
        }
    }
}
