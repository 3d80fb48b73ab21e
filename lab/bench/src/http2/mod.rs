//! A minimal HTTP/2 client for unary gRPC calls (RFC 9113, RFC 7541).
//!
//! Invariants:
//! 1. Open streams never exceed the server's limit.
//! 2. Sending respects the connection and stream windows.
//! 3. A call completes once.

mod headers;

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use http::HeaderValue;
use jangada_http2::frames::{
    self, FrameHeader, HEADER_BYTES, PAYLOAD_MAX, WINDOW_DEFAULT, WINDOW_MAX, flag, kind, setting,
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::Status;

use self::headers::{Answers, Requests, Said};
use crate::connection::{self, Access, Socket};

const ANSWER_BYTES_MAX: usize = 256 << 20;
const READ_BYTES: usize = 64 << 10;
const WINDOW_STEP: u32 = WINDOW_MAX / 2;
/// gRPC's compression flag and message length.
const PREFIX_BYTES: usize = 5;

#[derive(Clone)]
pub(crate) struct Channel {
    shared: Rc<RefCell<Shared>>,
    _handle: Rc<Handle>,
}

struct Handle(Rc<RefCell<Shared>>);

impl Drop for Handle {
    fn drop(&mut self) {
        let mut shared = self.0.borrow_mut();
        shared.close("the connection is no longer needed");
        shared.wake_driver();
    }
}

struct Shared {
    requests: Requests,
    answers: Answers,
    out: Vec<u8>,
    driver: Option<Waker>,
    calls: HashMap<u32, Call>,
    next: u32,
    streams_max: u32,
    queue: VecDeque<Waker>,
    window: i64,
    window_of_stream: i64,
    unsent: VecDeque<Unsent>,
    received: u32,
    settled: bool,
    closed: Option<String>,
}

#[derive(Default)]
struct Call {
    /// At most `kept_bytes_max` of the `received_bytes`.
    body: Vec<u8>,
    kept_bytes_max: usize,
    received_bytes: usize,
    outcome: Option<Result<(), Status>>,
    waker: Option<Waker>,
}

struct Unsent {
    stream: u32,
    window: i64,
    message: Bytes,
}

impl Channel {
    pub(crate) async fn open(endpoint: &str, access: &Access) -> Result<Channel, String> {
        let opening = async {
            let socket = connection::dial(endpoint, access).await?;
            begin(socket, endpoint, access.token.as_ref()).await
        };
        connection::in_time(opening).await
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.shared.borrow().closed.is_some()
    }

    pub(crate) async fn call(
        &self,
        path: &'static str,
        message: impl prost::Message,
    ) -> Result<Vec<u8>, Status> {
        self.exchange(path, message, usize::MAX).await
    }

    /// Checks only the response's status and length.
    pub(crate) async fn call_unread(
        &self,
        path: &'static str,
        message: impl prost::Message,
    ) -> Result<(), Status> {
        self.exchange(path, message, PREFIX_BYTES).await.map(drop)
    }

    async fn exchange(
        &self,
        path: &'static str,
        message: impl prost::Message,
        kept_bytes_max: usize,
    ) -> Result<Vec<u8>, Status> {
        let length = message.encoded_len();
        let mut framed = Vec::with_capacity(PREFIX_BYTES + length);
        framed.push(0);
        framed.extend_from_slice(&(length as u32).to_be_bytes());
        message.encode_raw(&mut framed);
        let mut framed = Some(framed);
        let mut guard: Option<StreamGuard> = None;
        std::future::poll_fn(move |context| {
            let guard = match &mut guard {
                Some(guard) => guard,
                None => {
                    let mut shared = self.shared.borrow_mut();
                    let message = &mut framed;
                    let stream = ready!(shared.poll_begin(path, message, kept_bytes_max, context))?;
                    guard.insert(StreamGuard { shared: Rc::clone(&self.shared), stream })
                }
            };
            guard.poll(context)
        })
        .await
    }
}

struct StreamGuard {
    shared: Rc<RefCell<Shared>>,
    stream: u32,
}

impl StreamGuard {
    fn poll(&self, context: &mut Context<'_>) -> Poll<Result<Vec<u8>, Status>> {
        let mut shared = self.shared.borrow_mut();
        let call = shared.calls.get_mut(&self.stream).expect("a place is that of a call");
        let Some(outcome) = call.outcome.take() else {
            if call.waker.as_ref().is_none_or(|waker| !waker.will_wake(context.waker())) {
                call.waker = Some(context.waker().clone());
            }
            return Poll::Pending;
        };
        Poll::Ready(
            outcome.and_then(|()| message_of(std::mem::take(&mut call.body), call.received_bytes)),
        )
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        let mut shared = self.shared.borrow_mut();
        shared.calls.remove(&self.stream);
        shared.unsent.retain(|unsent| unsent.stream != self.stream);
        if let Some(waiting) = shared.queue.pop_front() {
            waiting.wake();
        }
    }
}

fn message_of(mut body: Vec<u8>, received_bytes: usize) -> Result<Vec<u8>, Status> {
    let length = body.get(1..PREFIX_BYTES).and_then(frames::number);
    if body.first() == Some(&0)
        && length.map(|it| PREFIX_BYTES + it as usize) == Some(received_bytes)
    {
        body.drain(..PREFIX_BYTES);
        return Ok(body);
    }
    Err(Status::internal("the answer does not hold exactly one message that is not compressed"))
}

impl Shared {
    fn new(requests: Requests) -> Shared {
        let mut out = frames::PREFACE.to_vec();
        let settings = [(setting::ENABLE_PUSH, 0), (setting::INITIAL_WINDOW_SIZE, WINDOW_MAX)];
        frames::write_settings(&mut out, &settings);
        let more = WINDOW_MAX - WINDOW_DEFAULT as u32;
        frames::write(&mut out, kind::WINDOW_UPDATE, 0, 0, &more.to_be_bytes());
        Shared {
            requests,
            answers: Answers::new(),
            out,
            driver: None,
            calls: HashMap::new(),
            next: 1,
            streams_max: u32::MAX,
            queue: VecDeque::new(),
            window: WINDOW_DEFAULT,
            window_of_stream: WINDOW_DEFAULT,
            unsent: VecDeque::new(),
            received: 0,
            settled: false,
            closed: None,
        }
    }

    fn wake_driver(&mut self) {
        if let Some(driver) = self.driver.take() {
            driver.wake();
        }
    }

    fn poll_begin(
        &mut self,
        path: &'static str,
        message: &mut Option<Vec<u8>>,
        kept_bytes_max: usize,
        context: &Context<'_>,
    ) -> Poll<Result<u32, Status>> {
        if let Some(problem) = &self.closed {
            return Poll::Ready(Err(Status::unavailable(problem.clone())));
        }
        if self.calls.len() >= self.streams_max as usize {
            self.queue.push_back(context.waker().clone());
            return Poll::Pending;
        }
        let stream = self.next;
        if stream > frames::STREAM_MAX - 2 {
            let problem = "the connection has had all the streams that it can have";
            self.close(problem);
            return Poll::Ready(Err(Status::unavailable(problem)));
        }
        self.next += 2;
        let begin = self.out.len();
        frames::write_head(&mut self.out, kind::HEADERS, flag::END_HEADERS, stream, 0);
        self.requests.write(path, &mut self.out);
        let length = (self.out.len() - begin - HEADER_BYTES) as u32;
        self.out[begin..begin + 3].copy_from_slice(&length.to_be_bytes()[1..]);
        let message = Bytes::from(message.take().expect("a call is begun once"));
        self.unsent.push_back(Unsent { stream, window: self.window_of_stream, message });
        self.calls.insert(stream, Call { kept_bytes_max, ..Call::default() });
        self.send();
        self.wake_driver();
        Poll::Ready(Ok(stream))
    }

    /// A message blocked by its stream's window briefly delays later ones.
    fn send(&mut self) {
        while let Some(unsent) = self.unsent.front_mut() {
            let length = unsent.message.len();
            let may = self.window.min(unsent.window).clamp(0, PAYLOAD_MAX as i64) as usize;
            let now = length.min(may);
            if now == 0 {
                return;
            }
            let last = now == length;
            let flags = if last { flag::END_STREAM } else { 0 };
            let part = unsent.message.split_to(now);
            frames::write(&mut self.out, kind::DATA, flags, unsent.stream, &part);
            self.window -= now as i64;
            unsent.window -= now as i64;
            if last {
                self.unsent.pop_front();
            }
        }
    }

    fn close(&mut self, problem: &str) {
        if self.closed.is_none() {
            self.closed = Some(problem.to_owned());
        }
        for call in self.calls.values_mut() {
            call.end(Err(Status::unavailable(problem.to_owned())));
        }
        for waiting in self.queue.drain(..) {
            waiting.wake();
        }
    }

    fn take(&mut self, header: FrameHeader, payload: &[u8]) -> Result<(), String> {
        match header.kind {
            kind::DATA => {
                self.received += header.length as u32;
                if self.received >= WINDOW_STEP {
                    let more = std::mem::take(&mut self.received);
                    frames::write(&mut self.out, kind::WINDOW_UPDATE, 0, 0, &more.to_be_bytes());
                }
                let content = header.content(payload).ok_or("a DATA frame has too much padding")?;
                if let Some(call) = self.calls.get_mut(&header.stream) {
                    call.received_bytes += content.len();
                    if call.received_bytes > ANSWER_BYTES_MAX {
                        return Err(format!("an answer has more than {ANSWER_BYTES_MAX} bytes"));
                    }
                    let kept = content.len().min(call.kept_bytes_max - call.body.len());
                    call.body.extend_from_slice(&content[..kept]);
                    if header.has(flag::END_STREAM) {
                        call.end(Err(Status::internal("the response ended without a status")));
                    }
                }
            }
            kind::HEADERS => {
                let block = header.content(payload).ok_or("a HEADERS frame is too short")?;
                let said = self.answers.read(block).ok_or("header fields cannot be read")?;
                if let Some(call) = self.calls.get_mut(&header.stream) {
                    match said {
                        Said::Status(status) if status.code() == tonic::Code::Ok => {
                            call.end(Ok(()))
                        }
                        Said::Status(status) => call.end(Err(status)),
                        Said::Nothing if header.has(flag::END_STREAM) => {
                            call.end(Err(Status::internal("the response ended without a status")));
                        }
                        Said::Nothing => {}
                    }
                }
            }
            kind::RST_STREAM => {
                let code = frames::number(payload).ok_or("a RST_STREAM frame is too short")?;
                if let Some(call) = self.calls.get_mut(&header.stream) {
                    let problem = format!("the server reset the stream with HTTP/2 error {code}");
                    call.end(Err(Status::unavailable(problem)));
                }
            }
            kind::SETTINGS if !header.has(flag::ACK) => self.settle(payload),
            kind::PING if !header.has(flag::ACK) => {
                frames::write(&mut self.out, kind::PING, flag::ACK, 0, payload);
            }
            kind::GOAWAY => {
                let last = frames::number(payload).ok_or("a GOAWAY frame is too short")?;
                let problem = "the server takes no more calls on this connection";
                self.closed.get_or_insert_with(|| problem.to_owned());
                for (_, call) in self.calls.iter_mut().filter(|(stream, _)| last < **stream) {
                    call.end(Err(Status::unavailable(problem)));
                }
                for waiting in self.queue.drain(..) {
                    waiting.wake();
                }
            }
            kind::WINDOW_UPDATE => {
                let more = frames::number(payload).ok_or("a WINDOW_UPDATE frame is too short")?;
                let of_stream = |unsent: &&mut Unsent| unsent.stream == header.stream;
                match header.stream {
                    0 => self.window += i64::from(more),
                    _ => {
                        if let Some(unsent) = self.unsent.iter_mut().find(of_stream) {
                            unsent.window += i64::from(more);
                        }
                    }
                }
                self.send();
            }
            _ => {}
        }
        Ok(())
    }

    fn settle(&mut self, payload: &[u8]) {
        for (name, value) in frames::settings(payload) {
            match name {
                setting::MAX_CONCURRENT_STREAMS => {
                    self.streams_max = value;
                    for waiting in self.queue.drain(..) {
                        waiting.wake();
                    }
                }
                setting::INITIAL_WINDOW_SIZE => {
                    let change = i64::from(value) - self.window_of_stream;
                    self.window_of_stream = i64::from(value);
                    for unsent in &mut self.unsent {
                        unsent.window += change;
                    }
                }
                // This setting arrives before any call and never changes.
                setting::HEADER_TABLE_SIZE if !self.settled => self.requests.shrink(value),
                _ => {}
            }
        }
        self.settled = true;
        frames::write(&mut self.out, kind::SETTINGS, flag::ACK, 0, &[]);
        self.send();
    }
}

impl Call {
    fn end(&mut self, outcome: Result<(), Status>) {
        if self.outcome.is_none() {
            self.outcome = Some(outcome);
            if let Some(waker) = self.waker.take() {
                waker.wake();
            }
        }
    }
}

async fn begin(
    socket: Socket,
    endpoint: &str,
    token: Option<&HeaderValue>,
) -> Result<Channel, String> {
    let (secured, authority) = (connection::is_secured(endpoint), connection::authority(endpoint)?);
    let requests = Requests::new(secured, authority, token);
    let shared = Rc::new(RefCell::new(Shared::new(requests)));
    let mut driver = Driver {
        socket,
        shared: Rc::clone(&shared),
        input: Vec::new(),
        fragments: None,
        output: Vec::new(),
        written: 0,
    };
    std::future::poll_fn(|context| {
        if driver.poll(context).is_ready() || shared.borrow().settled {
            return Poll::Ready(());
        }
        Poll::Pending
    })
    .await;
    if let Some(problem) = &shared.borrow().closed {
        return Err(problem.clone());
    }
    tokio::task::spawn_local(std::future::poll_fn(move |context| driver.poll(context)));
    Ok(Channel { _handle: Rc::new(Handle(Rc::clone(&shared))), shared })
}

struct Driver {
    socket: Socket,
    shared: Rc<RefCell<Shared>>,
    input: Vec<u8>,
    fragments: Option<(FrameHeader, Vec<u8>)>,
    output: Vec<u8>,
    written: usize,
}

impl Driver {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let problem = match self.poll_both(context) {
            Poll::Pending => return Poll::Pending,
            Poll::Ready(problem) => problem,
        };
        let mut shared = self.shared.borrow_mut();
        shared.close(&problem);
        Poll::Ready(())
    }

    fn poll_both(&mut self, context: &mut Context<'_>) -> Poll<String> {
        {
            let mut shared = self.shared.borrow_mut();
            if let Some(problem) = shared.closed.clone()
                && shared.calls.is_empty()
            {
                return Poll::Ready(problem);
            }
            if shared.driver.as_ref().is_none_or(|driver| !driver.will_wake(context.waker())) {
                shared.driver = Some(context.waker().clone());
            }
        }
        let mut space = [std::mem::MaybeUninit::uninit(); READ_BYTES];
        loop {
            let mut read = ReadBuf::uninit(&mut space);
            match Pin::new(&mut self.socket).poll_read(context, &mut read) {
                Poll::Pending => break,
                Poll::Ready(Err(error)) => return Poll::Ready(error.to_string()),
                Poll::Ready(Ok(())) if read.filled().is_empty() => {
                    return Poll::Ready("the server closed the connection".to_owned());
                }
                Poll::Ready(Ok(())) => {
                    if let Err(problem) = self.take(read.filled()) {
                        return Poll::Ready(problem);
                    }
                }
            }
        }
        loop {
            if self.written == self.output.len() {
                self.output.clear();
                self.written = 0;
                std::mem::swap(&mut self.output, &mut self.shared.borrow_mut().out);
                if self.output.is_empty() {
                    return Poll::Pending;
                }
            }
            let rest = &self.output[self.written..];
            match ready!(Pin::new(&mut self.socket).poll_write(context, rest)) {
                Ok(0) => return Poll::Ready("the connection takes no more".to_owned()),
                Ok(count) => self.written += count,
                Err(error) => return Poll::Ready(error.to_string()),
            }
        }
    }

    /// Copies only the frame that spans two reads.
    fn take(&mut self, mut bytes: &[u8]) -> Result<(), String> {
        let mut partial = std::mem::take(&mut self.input);
        while !partial.is_empty() && !bytes.is_empty() {
            let length = HEADER_BYTES + FrameHeader::read(&partial).map_or(0, |it| it.length);
            let (missing, rest) = bytes.split_at(bytes.len().min(length - partial.len()));
            partial.extend_from_slice(missing);
            bytes = rest;
            if self.take_frames(&partial)?.is_empty() {
                partial.clear();
            }
        }
        partial.extend_from_slice(self.take_frames(bytes)?);
        self.input = partial;
        Ok(())
    }

    /// Returns the incomplete frame at the end.
    fn take_frames<'r>(&mut self, mut read: &'r [u8]) -> Result<&'r [u8], String> {
        while let Some(header) = FrameHeader::read(read) {
            if header.length > PAYLOAD_MAX {
                return Err("a frame is longer than is allowed".to_owned());
            }
            let Some(payload) = read.get(HEADER_BYTES..HEADER_BYTES + header.length) else { break };
            read = &read[HEADER_BYTES + header.length..];
            self.take_frame(header, payload)?;
        }
        Ok(read)
    }

    fn take_frame(&mut self, mut header: FrameHeader, payload: &[u8]) -> Result<(), String> {
        let (mut first, mut block) = match self.fragments.take() {
            Some(fragments) if header.kind == kind::CONTINUATION => fragments,
            Some(_) => return Err("header fields are broken off".to_owned()),
            None if header.kind == kind::HEADERS && !header.has(flag::END_HEADERS) => {
                let content = header.content(payload).ok_or("a HEADERS frame is too short")?;
                header.flags &= !(flag::PADDED | flag::PRIORITY);
                self.fragments = Some((header, content.to_vec()));
                return Ok(());
            }
            None => return self.shared.borrow_mut().take(header, payload),
        };
        block.extend_from_slice(payload);
        if block.len() > ANSWER_BYTES_MAX {
            return Err("header fields have no end".to_owned());
        }
        if header.has(flag::END_HEADERS) {
            first.length = block.len();
            return self.shared.borrow_mut().take(first, &block);
        }
        self.fragments = Some((first, block));
        Ok(())
    }
}
