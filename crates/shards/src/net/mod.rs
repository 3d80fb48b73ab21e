//! Requests and responses on WebSocket connections (RFC 6455), with or without TLS.
//!
//! A connection carries many calls at once, and those that are ready share one write. Each message
//! is the number of its call, with the request or the response. A message above [`PIECE_BYTES`] is
//! announced by a text with its length, and follows in pieces. The receiver can thus wait for the
//! memory before it reads the message, and the buffers of a connection stay small.

pub(crate) mod dial;
mod front;
mod origin;

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Sink, SinkExt, Stream, StreamExt};
use jangada_listen::SMALL_BYTES;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::{self, Message};

pub(crate) use dial::{Connector, Network};
pub(crate) use front::ShardFront;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) use origin::Origin;
#[cfg(test)]
pub(crate) use {dial::Forwarding, front::Caller};

/// The path of the handshake, which ends with the protocol's version.
pub(crate) const PATH: &str = "/jangada-shards/1";

pub(crate) const PIECE_BYTES: usize = SMALL_BYTES;

/// What a message may have besides its command or its answer.
const ENVELOPE_BYTES: usize = 8 << 10;

/// A host that has nothing to send pings this often.
const PING_INTERVAL: Duration = Duration::from_secs(2);

/// How long a handshake may take, and how long a client keeps a connection that brings nothing.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(6);

fn config() -> WebSocketConfig {
    WebSocketConfig::default()
        .read_buffer_size(PIECE_BYTES / 2)
        .write_buffer_size(PIECE_BYTES)
        .max_write_buffer_size(4 * PIECE_BYTES)
        .max_frame_size(Some(PIECE_BYTES))
        .max_message_size(Some(PIECE_BYTES))
}

/// Queues a message, which leaves with the next flush at the latest.
async fn feed(
    sink: &mut (impl Sink<Message, Error = tungstenite::Error> + Unpin),
    mut message: Bytes,
) -> io::Result<()> {
    if message.len() > PIECE_BYTES {
        sink.feed(Message::text(message.len().to_string())).await.map_err(io::Error::other)?;
    }
    while !message.is_empty() {
        let piece = message.split_to(message.len().min(PIECE_BYTES));
        sink.feed(Message::Binary(piece)).await.map_err(io::Error::other)?;
    }
    Ok(())
}

pub(crate) trait Incoming: Stream<Item = tungstenite::Result<Message>> + Unpin {}
impl<T: Stream<Item = tungstenite::Result<Message>> + Unpin> Incoming for T {}

/// What a connection brings next.
enum Piece {
    Bytes(Bytes),
    /// The length of a large message.
    Announced(usize),
}

async fn next_piece(stream: &mut impl Incoming, bytes_max: usize) -> io::Result<Piece> {
    loop {
        match stream.next().await.transpose().map_err(io::Error::other)? {
            Some(Message::Binary(bytes)) => return Ok(Piece::Bytes(bytes)),
            Some(Message::Text(length)) => {
                let length = length.parse().ok().filter(|length| *length <= bytes_max);
                return length.map(Piece::Announced).ok_or(io::ErrorKind::InvalidData.into());
            }
            Some(Message::Close(_)) | None => return Err(io::ErrorKind::UnexpectedEof.into()),
            Some(_) => tokio::task::coop::consume_budget().await,
        }
    }
}

/// Reads the pieces of an announced message.
async fn read_large(stream: &mut impl Incoming, length: usize) -> io::Result<Bytes> {
    let mut message = Vec::with_capacity(length);
    while message.len() < length {
        match next_piece(stream, 0).await? {
            Piece::Bytes(piece) if piece.len() <= length - message.len() => {
                message.extend_from_slice(&piece);
            }
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
    Ok(message.into())
}
