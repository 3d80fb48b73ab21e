//! The host's side of a connection, within the limits that all clients share.
//!
//! Invariants:
//! 1. A request is read only once the limiter has the memory for it and for a small response.
//! 2. A large response is counted until it is written.
//! 3. Bytes that are no request end their connection, and nothing else.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, SinkExt, StreamExt};
use jangada::replica::{decode_value, encode_value};
use jangada_listen::{
    Connection, Front, Grant, Limiter, MESSAGE_TIMEOUT, Resource, ResponseMemory, SMALL_BYTES,
    Share, ShutdownSignal,
};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_tungstenite::accept_hdr_async_with_config;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::server::{self, Callback, ErrorResponse};
use tokio_tungstenite::tungstenite::http::{StatusCode, header};

use super::{
    ENVELOPE_BYTES, Incoming, PATH, PING_INTERVAL, Piece, SILENCE_TIMEOUT, config, feed,
    next_piece, read_large,
};
use crate::error::Error;
use crate::machine::Shard;
use crate::protocol::{CHUNK_BYTES, Call, REQUEST_BYTES_MAX, Request, Response, Served};
use crate::router::Router;

/// A large request is held this many times: as its message, as its value, and as an entry.
const REQUEST_COPIES: usize = 3;

/// Serves the clients of one host.
pub(crate) struct ShardFront<S: Shard> {
    pub(crate) router: Arc<Router<S>>,
    pub(crate) limiter: Limiter,
    /// The memory of requests while another host has them. If they kept that of `limiter`, two
    /// hosts could each fill up with requests that wait for the other's memory.
    pub(crate) forwards: Share,
    pub(crate) shutdown: ShutdownSignal,
}

/// A request that has been read, with its memory.
struct Admitted {
    number: u64,
    request: Request,
    call_memory: Grant,
    large_memory: Option<Grant>,
}

impl<S: Shard> Front for ShardFront<S> {
    fn limiter(&self) -> &Limiter {
        &self.limiter
    }

    /// Connections close at once, because clients repeat their calls elsewhere.
    fn stop_timeout(&self) -> Duration {
        Duration::from_secs(1)
    }

    fn shutdown(&self) -> &ShutdownSignal {
        &self.shutdown
    }

    async fn serve(self, connection: Connection) -> io::Result<()> {
        let Connection { stream, client, slot, stopping } = connection;
        let upgrading = accept_hdr_async_with_config(stream, Admission, Some(config()));
        let socket = timeout(SILENCE_TIMEOUT, upgrading).await?.map_err(io::Error::other)?;
        let (mut sink, mut stream) = socket.split();
        // The grants in these two queues bound them.
        let (admit, mut admitted) = mpsc::unbounded_channel();
        let (respond, mut responses) = mpsc::unbounded_channel();
        let reading = async {
            loop {
                drop(admit.send(read_request(&mut stream, slot.share()).await?));
            }
        };
        let calling = async {
            let mut calls = FuturesUnordered::new();
            loop {
                tokio::select! {
                    biased;
                    Some(response) = calls.next() => drop(respond.send(response)),
                    Some(request) = admitted.recv() => {
                        calls.push(self.answer(request, slot.share(), client.common_name.as_deref()));
                    }
                }
            }
        };
        let writing = async {
            loop {
                let next = match responses.try_recv() {
                    Ok(response) => Some(response),
                    Err(_) => {
                        timeout(MESSAGE_TIMEOUT, sink.flush()).await?.map_err(io::Error::other)?;
                        timeout(PING_INTERVAL, responses.recv()).await.ok().flatten()
                    }
                };
                match next {
                    Some((message, _memory)) => {
                        timeout(time_for(&message), feed(&mut sink, message)).await??
                    }
                    None => {
                        sink.feed(Message::Ping(Bytes::new())).await.map_err(io::Error::other)?
                    }
                }
            }
        };
        // The order is random, so that a flood of requests cannot use up each turn of the task.
        tokio::select! {
            result = reading => result,
            result = calling => result,
            result = writing => result,
            () = stopping.wait() => Ok(()),
        }
    }
}

impl<S: Shard> ShardFront<S> {
    /// Returns the message with the response, and the memory of the call.
    async fn answer(
        &self,
        admitted: Admitted,
        share: &Share,
        user: Option<&str>,
    ) -> (Bytes, Grant) {
        let Admitted { number, request, mut call_memory, mut large_memory } = admitted;
        let encode = |response: Response| {
            Bytes::from(encode_value(&(number, response)).expect("a response can be encoded"))
        };
        share.count_request();
        if user.is_some_and(|user| !share.is_within_rate(user)) {
            return (encode(Error::unavailable("the client exceeds its rate").into()), call_memory);
        }
        let is_local = request.to.is_none_or(|to| to == self.router.groups.host_id());
        let mut _forward_memory = None;
        if !is_local {
            let bytes = SMALL_BYTES + large_memory.take().map_or(0, |memory| memory.amount());
            let Some(memory) = self.forwards.try_reserve(Resource::Streams, bytes) else {
                return (
                    encode(Error::unavailable("the host forwards too much").into()),
                    call_memory,
                );
            };
            _forward_memory = Some(memory);
            call_memory.resize(0);
        }
        let mut memory = ResponseMemory::new(share);
        // The router pays for a query's answer, and the other two calls cannot be made twice.
        let is_final = match request.call {
            Call::Query(..) => is_local,
            Call::Propose(_, session, _) => session.is_none(),
            Call::Download(..) => {
                memory = ResponseMemory::wait_for(share, CHUNK_BYTES as usize).await;
                true
            }
            _ => false,
        };
        let mut message = encode(self.call(request.clone(), is_local, share).await);
        while !is_final && memory.grow_to(message.len()).is_err() {
            drop(message);
            memory.wait().await;
            // Whatever happens now, the first call has taken effect.
            let again =
                Box::pin(timeout(MESSAGE_TIMEOUT, self.call(request.clone(), is_local, share)));
            let again = again.await.ok().filter(|own| {
                matches!(
                    own.result,
                    Ok(Served::Value(_) | Served::Answer(..)) | Err(Error::ReplyLost)
                )
            });
            message = encode(again.unwrap_or_else(|| Error::in_doubt("the host is busy").into()));
        }
        call_memory.resize(SMALL_BYTES);
        (memory.finish(message), call_memory)
    }

    /// Gives a request to the router, once it has its turn at the work that it causes here.
    async fn call(&self, request: Request, is_local: bool, share: &Share) -> Response {
        let work = match &request.call {
            _ if !is_local => None,
            Call::Propose(.., command) => Some((Resource::Writes, command.1.0.len())),
            // The health and a recovery ask all hosts for these, so they wait for another resource.
            Call::Replicas | Call::Inventory(_) => Some((Resource::Processors, 1)),
            Call::Health | Call::ForceRanges(_) => Some((Resource::DiskReads, 1)),
            Call::Download(..) | Call::Upload(..) | Call::List => Some((Resource::DiskReads, 1)),
            _ => None,
        };
        let _turn = match work {
            Some((resource, amount)) => Some(share.reserve(resource, amount).await),
            None => None,
        };
        let serving = std::panic::AssertUnwindSafe(self.router.serve(request, Some(share)));
        let panicked = |_| Error::in_doubt("the request has panicked; see the host's log").into();
        serving.catch_unwind().await.unwrap_or_else(panicked)
    }
}

/// How long a client may take to read a message: a megabit in a second is enough.
fn time_for(message: &Bytes) -> Duration {
    MESSAGE_TIMEOUT * (1 + message.len() / REQUEST_BYTES_MAX) as u32
}

async fn read_request(stream: &mut impl Incoming, share: &Share) -> io::Result<Admitted> {
    let piece = next_piece(stream, REQUEST_BYTES_MAX + ENVELOPE_BYTES).await?;
    let call_memory = share.reserve(Resource::Streams, SMALL_BYTES).await;
    let (message, large_memory) = match piece {
        Piece::Bytes(message) => (message, None),
        Piece::Announced(length) => {
            let memory = share.reserve(Resource::Requests, REQUEST_COPIES * length).await;
            (timeout(MESSAGE_TIMEOUT, read_large(stream, length)).await??, Some(memory))
        }
    };
    let (number, request) = decode_value(&message)?;
    Ok(Admitted { number, request, call_memory, large_memory })
}

/// Refuses other versions, and browsers, because any web page may open a WebSocket to any host.
struct Admission;

impl Callback for Admission {
    fn on_request(
        self,
        request: &server::Request,
        response: server::Response,
    ) -> Result<server::Response, ErrorResponse> {
        if request.uri().path() == PATH && !request.headers().contains_key(header::ORIGIN) {
            return Ok(response);
        }
        let mut refusal = ErrorResponse::new(Some(format!("this port serves only {PATH}\n")));
        *refusal.status_mut() = StatusCode::FORBIDDEN;
        Err(refusal)
    }
}

impl<S: Shard> Clone for ShardFront<S> {
    fn clone(&self) -> Self {
        let ShardFront { router, limiter, forwards, shutdown } = self;
        ShardFront {
            router: router.clone(),
            limiter: limiter.clone(),
            forwards: forwards.clone(),
            shutdown: shutdown.clone(),
        }
    }
}
