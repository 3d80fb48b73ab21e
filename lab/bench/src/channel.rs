//! The gRPC client of the loads: one HTTP/2 connection, driven directly with the crate `h2`.
//!
//! The generator shares the host with the servers, so the time that it takes is missing from
//! theirs. This client therefore has no layers above `h2`, decodes no response unless asked to, and
//! sends all requests that are ready in one write (ADR 3).

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::{BufMut, Bytes};
use h2::RecvStream;
use h2::client::SendRequest;
use http::header::{CONTENT_TYPE, HeaderName, TE};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, Version};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};
use tonic::Status;

use crate::connection::{self, ANSWER_BYTES_MAX, Access, Socket};

/// The size of a gRPC message's prefix: a compression flag and the length.
pub(crate) const PREFIX_BYTES: usize = 5;
/// The flow-control window of the connection and of each stream. It is so large that no response
/// waits for it.
const WINDOW_BYTES: u32 = 1 << 30;
/// The most bytes that are gathered for one write: 15 puts of 4 KiB, or 200 of 256 B.
const WRITE_BYTES: usize = 64 << 10;
/// The field with the outcome of a call.
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// A connection for gRPC calls. It closes when its last clone and its last stream are dropped.
#[derive(Clone)]
pub(crate) struct Channel {
    sender: SendRequest<Bytes>,
    common: Rc<Common>,
}

/// What all requests of a channel have in common.
struct Common {
    origin: Uri,
    headers: HeaderMap,
}

impl Channel {
    /// Connects, and waits for the server's settings. Must be called within a `LocalSet`.
    pub(crate) async fn open(endpoint: &str, access: &Access) -> Result<Channel, String> {
        Channel::open_with_window(endpoint, access, WINDOW_BYTES).await
    }

    /// Like [`Channel::open`], but the server can send at most `window_bytes` that are not read.
    pub(crate) async fn open_with_window(
        endpoint: &str,
        access: &Access,
        window_bytes: u32,
    ) -> Result<Channel, String> {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(TE, HeaderValue::from_static("trailers"));
        if let Some(token) = &access.token {
            headers.insert("token", token.clone());
        }
        let common = Rc::new(Common { origin: connection::origin(endpoint)?, headers });
        let opening =
            async { handshake(connection::dial(endpoint, access).await?, window_bytes).await };
        Ok(Channel { sender: connection::in_time(opening).await?, common })
    }

    /// Whether the connection has ended, or the server takes no more calls on it.
    pub(crate) fn is_closed(&self) -> bool {
        let ready = self.sender.clone().poll_ready(&mut Context::from_waker(Waker::noop()));
        matches!(ready, Poll::Ready(Err(_)))
    }

    /// Makes a unary call, and returns the response's message.
    pub(crate) async fn call(
        &self,
        path: &'static str,
        message: impl Message,
    ) -> Result<Vec<u8>, Status> {
        self.unary(path, message, ANSWER_BYTES_MAX).await
    }

    /// Makes a unary call, and checks only the response's status and length.
    pub(crate) async fn call_unread(
        &self,
        path: &'static str,
        message: impl Message,
    ) -> Result<(), Status> {
        self.unary(path, message, PREFIX_BYTES).await.map(drop)
    }

    /// Begins a streaming call with these messages. The client's side of the stream stays open.
    pub(crate) async fn open_stream<M: Message>(
        &self,
        path: &'static str,
        messages: impl IntoIterator<Item = M>,
    ) -> Result<Responses, Status> {
        let mut body = Vec::new();
        for message in messages {
            encode(&message, &mut body);
        }
        self.begin(path, body, Requests::Continue).await
    }

    /// Keeps at most `kept_bytes_max` of the response, its prefix included.
    async fn unary(
        &self,
        path: &'static str,
        message: impl Message,
        kept_bytes_max: usize,
    ) -> Result<Vec<u8>, Status> {
        let mut body = Vec::new();
        encode(&message, &mut body);
        let mut responses = self.begin(path, body, Requests::End).await?;
        let (mut kept, mut received_bytes) = (Vec::new(), 0);
        while let Some(data) = responses.data().await? {
            received_bytes += data.len();
            if received_bytes > ANSWER_BYTES_MAX {
                let problem = format!("a response has more than {ANSWER_BYTES_MAX} bytes");
                return Err(Status::resource_exhausted(problem));
            }
            kept.extend_from_slice(&data[..data.len().min(kept_bytes_max - kept.len())]);
        }
        let length = received_bytes.saturating_sub(PREFIX_BYTES) as u32;
        if kept.first() != Some(&0) || kept.get(1..PREFIX_BYTES) != Some(&length.to_be_bytes()) {
            return Err(Status::internal("the response is not one message without compression"));
        }
        kept.drain(..PREFIX_BYTES);
        Ok(kept)
    }

    /// Sends a request, and waits for the headers of its response.
    async fn begin(
        &self,
        path: &'static str,
        body: Vec<u8>,
        requests: Requests,
    ) -> Result<Responses, Status> {
        let mut uri = self.common.origin.clone().into_parts();
        uri.path_and_query = Some(PathAndQuery::from_static(path));
        let mut request = Request::new(());
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_parts(uri).expect("an origin and a path make a URI");
        *request.version_mut() = Version::HTTP_2;
        *request.headers_mut() = self.common.headers.clone();
        // A new clone is always ready. At the server's limit of streams, `h2` queues the request.
        let (response, mut stream) =
            self.sender.clone().send_request(request, false).map_err(unavailable)?;
        stream.send_data(body.into(), requests == Requests::End).map_err(unavailable)?;
        let (head, body) = response.await.map_err(unavailable)?.into_parts();
        // A call that fails before its first message has its status in the headers.
        status_of(&head.headers).transpose()?;
        if head.status != StatusCode::OK {
            return Err(Status::unknown(format!("the response has HTTP status {}", head.status)));
        }
        Ok(Responses(body))
    }
}

/// Whether the client's side of a stream ends after its first messages.
#[derive(PartialEq, Eq)]
enum Requests {
    End,
    Continue,
}

/// The server's side of a call. Dropping it cancels the call.
pub(crate) struct Responses(RecvStream);

impl Responses {
    /// The next bytes, which need not be whole messages; `None` once the call has succeeded.
    pub(crate) async fn data(&mut self) -> Result<Option<Bytes>, Status> {
        if let Some(data) = self.0.data().await.transpose().map_err(unavailable)? {
            self.0.flow_control().release_capacity(data.len()).map_err(unavailable)?;
            return Ok(Some(data));
        }
        let trailers = self.0.trailers().await.map_err(unavailable)?;
        match trailers.as_ref().and_then(status_of) {
            Some(status) => status.map(|()| None),
            None => Err(Status::internal("the response ended without a status")),
        }
    }
}

/// Appends a message with its gRPC prefix.
pub(crate) fn encode(message: &impl Message, out: &mut Vec<u8>) {
    let length = message.encoded_len();
    out.reserve(PREFIX_BYTES + length);
    out.put_u8(0);
    out.put_u32(length as u32);
    message.encode_raw(out);
}

/// The outcome of a call; `None` if these fields do not have it.
fn status_of(fields: &HeaderMap) -> Option<Result<(), Status>> {
    // Success is recognised first, because making a `Status` copies the fields.
    if fields.get(GRPC_STATUS)? == "0" {
        return Some(Ok(()));
    }
    Status::from_header_map(fields).map(Err)
}

fn unavailable(error: h2::Error) -> Status {
    Status::unavailable(error.to_string())
}

/// Begins HTTP/2, and starts the task that serves the connection.
async fn handshake(socket: Socket, window_bytes: u32) -> Result<SendRequest<Bytes>, String> {
    let socket = Coalescing(Rc::new(RefCell::new(BufWriter::with_capacity(WRITE_BYTES, socket))));
    let (sender, connection) = h2::client::Builder::new()
        .enable_push(false)
        .initial_window_size(window_bytes)
        .initial_connection_window_size(window_bytes)
        // The server's settings raise this number, which shows that they have arrived.
        .initial_max_send_streams(0)
        // These two limits defend against a hostile server, but honest loads reach them: watches
        // receive many small frames, and some of those arrive after their stream was dropped.
        .data_frame_budget(usize::MAX)
        .max_local_error_reset_streams(None)
        .handshake(socket.clone())
        .await
        .map_err(|error| error.to_string())?;
    let mut driver = Driver { connection, socket };
    poll_fn(|context| match driver.poll(context) {
        Poll::Ready(problem) => Poll::Ready(Err(problem)),
        Poll::Pending if driver.connection.max_concurrent_send_streams() > 0 => Poll::Ready(Ok(())),
        Poll::Pending => Poll::Pending,
    })
    .await?;
    // Calls report the end of the connection, so the task's result is not needed.
    tokio::task::spawn_local(poll_fn(move |context| driver.poll(context)));
    Ok(sender)
}

/// Reads and writes for all calls of a connection.
struct Driver {
    connection: h2::client::Connection<Coalescing>,
    socket: Coalescing,
}

impl Driver {
    /// Lets `h2` do all that it can, and then sends what it has written. Completes with the reason
    /// for which the connection has ended.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<String> {
        match Pin::new(&mut self.connection).poll(context) {
            Poll::Ready(Ok(())) => return Poll::Ready("the connection was closed".to_owned()),
            Poll::Ready(Err(error)) => return Poll::Ready(error.to_string()),
            Poll::Pending => {}
        }
        match Pin::new(&mut *self.socket.0.borrow_mut()).poll_flush(context) {
            Poll::Ready(Err(error)) => Poll::Ready(error.to_string()),
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
        }
    }
}

/// A buffered socket that ignores flushes.
///
/// `h2` flushes after every DATA frame of 1 KiB or more, which would cost a system call for each
/// such request, and wake the server as often. The [`Driver`] flushes once for all of them instead.
#[derive(Clone)]
struct Coalescing(Rc<RefCell<BufWriter<Socket>>>);

impl AsyncRead for Coalescing {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_read(context, buffer)
    }
}

impl AsyncWrite for Coalescing {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use http::Response;
    use jangada_etcd_proto::etcdserverpb::PutRequest;
    use tokio::net::TcpListener;
    use tokio::task::{JoinSet, spawn_local};
    use tonic::Code;

    use super::*;
    use crate::runtime::block_on;

    /// A channel to a server that takes two calls at a time. `/echo` returns the request, `/twice`
    /// returns it twice, `/close` ends the connection, and other calls are not implemented.
    async fn echo_channel() -> Channel {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        spawn_local(async move {
            let (socket, _) = listener.accept().await.unwrap();
            socket.set_nodelay(true).unwrap();
            let server = h2::server::Builder::new().max_concurrent_streams(2).handshake(socket);
            let mut server = server.await.unwrap();
            while let Some(Ok((request, respond))) = server.accept().await {
                if request.uri().path() == "/close" {
                    return;
                }
                spawn_local(echo(request, respond));
            }
        });
        Channel::open(&endpoint, &Access::default()).await.unwrap()
    }

    async fn echo(mut request: Request<RecvStream>, mut respond: h2::server::SendResponse<Bytes>) {
        let mut body = Vec::new();
        while let Some(Ok(data)) = request.body_mut().data().await {
            request.body_mut().flow_control().release_capacity(data.len()).unwrap();
            body.extend_from_slice(&data);
        }
        let copies = match request.uri().path() {
            "/echo" => 1,
            "/twice" => 2,
            _ => {
                let refusal = Response::builder().header("grpc-status", "12").body(()).unwrap();
                respond.send_response(refusal, true).unwrap();
                return;
            }
        };
        let mut stream = respond.send_response(Response::new(()), false).unwrap();
        stream.send_data(body.repeat(copies).into(), false).unwrap();
        let success = (GRPC_STATUS, HeaderValue::from_static("0"));
        stream.send_trailers(HeaderMap::from_iter([success])).unwrap();
    }

    fn put(value_bytes: usize) -> PutRequest {
        PutRequest { value: vec![7; value_bytes].into(), ..PutRequest::default() }
    }

    #[test]
    fn calls_of_any_size_wait_for_the_servers_limit_of_streams() {
        block_on(async {
            let (channel, mut calls) = (echo_channel().await, JoinSet::new());
            for value_bytes in [0, 256, 4096, WRITE_BYTES, 1 << 20].repeat(3) {
                let channel = channel.clone();
                calls.spawn_local(async move {
                    let response = channel.call("/echo", put(value_bytes)).await.unwrap();
                    assert!(response == put(value_bytes).encode_to_vec(), "{value_bytes} bytes");
                    channel.call_unread("/echo", put(value_bytes)).await.unwrap();
                });
            }
            calls.join_all().await;
        });
    }

    #[test]
    fn failed_calls_have_a_status_and_only_a_lost_connection_closes_the_channel() {
        block_on(async {
            let channel = echo_channel().await;
            for (path, code, is_closed) in [
                ("/other", Code::Unimplemented, false),
                ("/twice", Code::Internal, false),
                ("/close", Code::Unavailable, true),
                ("/echo", Code::Unavailable, true),
            ] {
                let status = channel.call_unread(path, put(16)).await.unwrap_err();
                assert_eq!((status.code(), channel.is_closed()), (code, is_closed), "{path}");
            }
        });
    }
}
