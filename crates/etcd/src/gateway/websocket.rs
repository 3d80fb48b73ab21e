//! Calls over WebSocket, as in etcd's gateway. Browsers need it for streams, because they cannot
//! read an HTTP response while they still send the request.
//!
//! The client's messages form the body of a POST to the same path. Each line of the response is a
//! message, and the response's end closes the WebSocket.

use std::pin::Pin;
use std::task::{Context as Task, Poll};

use bytes::{Buf, Bytes};
use futures_util::stream::SplitSink;
use futures_util::{SinkExt, StreamExt};
use http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use http_body::{Body as _, Frame};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use jangada_listen::ConnectionSlot;
use jangada_listen::metered::Meter;
use jangada_store::MemberApi;
use tokio::sync::{Mutex, mpsc};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig, frame};
use tokio_tungstenite::tungstenite::{Error, Message};

use super::request::Rest;
use super::{HttpResponse, Sender, answer_post, message_bytes_max, metadata};
use crate::context::Context;
use crate::http_common::{self, HttpBody};
use crate::methods::Method;

/// The subprotocol with which browsers send a token: `Sec-WebSocket-Protocol: Bearer, <token>`.
const BEARER: &str = "Bearer";

/// The size of a WebSocket's read buffer. Most messages are smaller.
const READ_BYTES: usize = 16 << 10;

/// The longest frame that is sent. Larger messages are fragmented (RFC 6455 §5.4), since the
/// library's send buffer never shrinks.
const FRAGMENT_BYTES: usize = 32 << 10;

type WebSocket = WebSocketStream<TokioIo<hyper::upgrade::Upgraded>>;

type ToClient = Mutex<SplitSink<WebSocket, Message>>;

pub(crate) fn is_upgrade_request(headers: &HeaderMap) -> bool {
    let upgrade = headers.get(header::UPGRADE);
    upgrade.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Accepts the upgrade, and spawns the task that makes the call. The task keeps the connection's
/// slot and limits.
pub(super) fn open<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    mut request: Request<HttpBody>,
) -> HttpResponse {
    let mut response = match create_response_with_body(&request, HttpBody::empty) {
        Ok(response) => response,
        Err(error) => return http_common::text(StatusCode::BAD_REQUEST, &error.to_string()),
    };
    let upgrade = hyper::upgrade::on(&mut request);
    let (mut head, _) = request.into_parts();
    let mut metadata = metadata(&head.headers);
    if let Some(token) = token(&head.headers) {
        metadata.insert("token", token);
        let protocol = HeaderValue::from_static(BEARER);
        response.headers_mut().insert(header::SEC_WEBSOCKET_PROTOCOL, protocol);
    }
    let sender = Sender { metadata, remote: head.extensions.get().copied(), common_name: None };
    let slot = head.extensions.remove::<ConnectionSlot>();
    let meter = head.extensions.remove::<Meter>();
    let context = context.clone();
    let limit = message_bytes_max(&context);
    if let Some(meter) = &meter {
        meter.begin(limit);
    }
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BYTES)
        .max_message_size(Some(limit))
        .max_frame_size(Some(limit));
    tokio::spawn(async move {
        let Ok(stream) = upgrade.await else { return };
        let socket = WebSocket::from_raw_socket(TokioIo::new(stream), Role::Server, Some(config));
        let conversation = relay(&context, method, sender, socket.await, meter.as_ref());
        match &slot {
            Some(slot) => {
                slot.hold(conversation).await;
            }
            None => conversation.await,
        }
    });
    response
}

fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let protocols = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    let (bearer, token) = protocols.split_once(',')?;
    let token = HeaderValue::from_str(token.trim()).ok()?;
    (bearer.trim() == BEARER).then_some(token)
}

/// Passes messages between the WebSocket and the call, until either side ends.
async fn relay<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    sender: Sender,
    socket: WebSocket,
    meter: Option<&Meter>,
) {
    let (to_client, mut from_client) = socket.split();
    let to_client = Mutex::new(to_client);
    // A capacity of one slows down a client that sends faster than the call reads.
    let (to_call, pieces) = mpsc::channel(1);
    let reading = async {
        while let Some(Ok(message)) = from_client.next().await {
            match (meter, &message) {
                (Some(meter), Message::Ping(payload) | Message::Pong(payload)) => {
                    meter.skip_control_frame(payload.len());
                }
                (Some(meter), _) => meter.was_taken(),
                (None, _) => {}
            }
            let piece = match message {
                Message::Text(text) => Bytes::from(text),
                Message::Binary(bytes) => bytes,
                Message::Ping(_) | Message::Pong(_) => {
                    // Pongs would pile up for a client that does not read.
                    if to_client.lock().await.flush().await.is_err() {
                        break;
                    }
                    // One piece may contain thousands of pings.
                    tokio::task::yield_now().await;
                    continue;
                }
                Message::Close(_) | Message::Frame(_) => break,
            };
            // A unary call reads no more, but its client may still close the WebSocket.
            let _ = to_call.send(piece).await;
        }
    };
    let writing = async {
        let body = HttpBody::new(Pieces { pieces, needs_newline: false });
        let call = answer_post(context, method, sender, None, body, Rest::Leave);
        let answer = Box::pin(call).await;
        let _ = send_lines(answer.into_body(), &to_client).await;
    };
    tokio::select! {
        () = reading => {}
        () = writing => {}
    }
    let _ = to_client.into_inner().send(Message::Close(None)).await;
}

/// Sends each line of a response as a message. Fails if the client disconnects.
async fn send_lines(mut body: HttpBody, to_client: &ToClient) -> Result<(), Error> {
    let mut kind = Data::Text;
    let mut send = async |fragment: Bytes, is_final: bool| {
        let next = if is_final { Data::Text } else { Data::Continue };
        let opcode = OpCode::Data(std::mem::replace(&mut kind, next));
        let frame = frame::Frame::message(fragment, opcode, is_final);
        to_client.lock().await.send(Message::Frame(frame)).await
    };
    let mut is_within_line = false;
    while let Some(Ok(response)) = body.frame().await {
        let Ok(mut data) = response.into_data() else { continue };
        while !data.is_empty() {
            let length = data.len().min(FRAGMENT_BYTES);
            let newline = memchr::memchr(b'\n', &data[..length]);
            let fragment = data.split_to(newline.unwrap_or(length));
            data.advance(usize::from(newline.is_some()));
            // A unary response has no final newline.
            is_within_line = newline.is_none() && !(data.is_empty() && body.is_end_stream());
            send(fragment, !is_within_line).await?;
        }
    }
    if is_within_line { send(Bytes::new(), true).await } else { Ok(()) }
}

/// The client's messages as a body, with one message per line as in etcd.
struct Pieces {
    pieces: mpsc::Receiver<Bytes>,
    /// Whether the current line still needs its newline.
    needs_newline: bool,
}

impl http_body::Body for Pieces {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Task<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if std::mem::take(&mut self.needs_newline) {
            return Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(b"\n")))));
        }
        self.pieces.poll_recv(task).map(|piece| {
            let piece = piece?;
            self.needs_newline = true;
            Some(Ok(Frame::data(piece)))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_from_the_websocket_subprotocol() {
        let token = |protocols: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(protocols));
            token(&headers)
        };
        assert_eq!(token("Bearer, abc.7"), Some(HeaderValue::from_static("abc.7")));
        assert_eq!(token("Bearer,abc"), Some(HeaderValue::from_static("abc")));
        for none in ["Bearer", "chat, abc", "abc"] {
            assert_eq!(token(none), None, "{none}");
        }
    }
}
