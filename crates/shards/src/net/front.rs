//! The host's side of a connection, within the limits that all clients share.
//!
//! Invariants:
//! 1. A request is read only once there is memory for it and for a small response.
//! 2. A large response is counted until it is written.
//! 3. Bytes that are no request end their connection, and nothing else.
//! 4. A request is served or forwarded only if the role of its original client allows it.
//! 5. A request that is forwarded holds nothing of `limiter` while it waits. Otherwise two hosts
//!    could each fill up with requests that wait for the other's memory.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, SinkExt, StreamExt};
use jangada::replica::{decode_value, encode_value};
use jangada_listen::{
    Client, Connection, Front, Grant, Limiter, MESSAGE_TIMEOUT, Resource, ResponseMemory,
    SMALL_BYTES, Share, ShutdownSignal, Transport,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tokio_tungstenite::accept_hdr_async_with_config;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::server::{self, Callback, ErrorResponse};
use tokio_tungstenite::tungstenite::http::{StatusCode, header};

use super::dial::{Connector, Forwarding, Network};
use super::origin::{ORIGIN_HEADER, Origin};
use super::{
    ENVELOPE_BYTES, Incoming, PATH, PING_INTERVAL, Piece, SILENCE_TIMEOUT, config, feed,
    next_piece, read_large,
};
use crate::error::Error;
use crate::machine::Shard;
use crate::protocol::{CHUNK_BYTES, Call, REQUEST_BYTES_MAX, Request, Response, Served};
use crate::role::AccessRole;
use crate::router::{Router, STEPS_MAX};

/// A large request is held this many times: as its message, as its value, and as an entry.
const REQUEST_COPIES: usize = 3;

/// The memory of a step of a recovery while it runs, as measured. All steps of a request run at
/// once, and each takes only 20 bytes of that request.
const STEP_BYTES: usize = 2 << 10;

/// The calls that a connection may have open even if others have used up the memory for calls. They
/// fit into [`Limits::connection_bytes`](jangada_listen::Limits::connection_bytes). Without them,
/// each request of a quiet client would wait for seconds, until the limiter closes a hoarder.
const OWN_CALLS: usize = 2;

/// Serves the clients of one host.
pub(crate) struct ShardFront<S: Shard> {
    pub(crate) router: Arc<Router<S>>,
    pub(crate) limiter: Limiter,
    /// The memory of requests while another host has them, and of their responses (invariant 5).
    pub(crate) forwards: Limiter,
    /// How this host connects to others.
    pub(crate) tls: Option<Arc<dyn Connector>>,
    pub(crate) shutdown: ShutdownSignal,
}

/// The client whose requests a connection carries, directly or through another host.
pub(crate) struct Caller {
    /// The common name of its certificate.
    name: Option<String>,
    role: AccessRole,
    /// The connection's share of [`ShardFront::limiter`].
    share: Share,
    /// The connection's share of [`ShardFront::forwards`].
    forward_share: Share,
    /// The connections on which its requests are forwarded.
    network: Network,
    /// Has [`OWN_CALLS`] permits.
    own_calls: Arc<Semaphore>,
}

impl Caller {
    /// Waits for the memory of one more call, from `share` or else from the connection's own.
    async fn reserve_call(&self, share: &Share) -> CallMemory {
        if let Some(_grant) = share.try_reserve(Resource::Streams, SMALL_BYTES) {
            return CallMemory::Shared { _grant };
        }
        let waiting = async {
            tokio::select! {
                biased;
                Ok(_permit) = self.own_calls.clone().acquire_owned() => CallMemory::Own { _permit },
                _grant = share.reserve(Resource::Streams, SMALL_BYTES) => {
                    CallMemory::Shared { _grant }
                }
            }
        };
        Box::pin(waiting).await
    }
}

/// The memory for a call's small request and its small response, which is released on drop.
pub(crate) enum CallMemory {
    Shared { _grant: Grant },
    Own { _permit: OwnedSemaphorePermit },
}

/// A request that has been read, with its memory.
pub(crate) struct Admitted {
    number: u64,
    request: Request,
    verdict: Verdict,
    call_memory: CallMemory,
    large_memory: Option<Grant>,
}

/// What this host does with a request.
enum Verdict {
    Serve,
    Forward,
    Refuse(Error),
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
        let mut forwarded_for = None;
        let admission = Admission { client: &client, forwarded_for: &mut forwarded_for };
        let upgrading = accept_hdr_async_with_config(stream, admission, Some(config()));
        let socket = timeout(SILENCE_TIMEOUT, upgrading).await?.map_err(io::Error::other)?;
        let caller = self.caller(&client, forwarded_for, slot.share());

        let (mut sink, mut stream) = socket.split();
        // The grants in these two queues bound them.
        let (admit, mut admitted) = mpsc::unbounded_channel();
        let (respond, mut responses) = mpsc::unbounded_channel();
        let reading = async {
            loop {
                drop(admit.send(self.read_request(&mut stream, &caller).await?));
            }
        };
        let calling = async {
            let mut calls = FuturesUnordered::new();
            loop {
                tokio::select! {
                    biased;
                    Some(response) = calls.next() => drop(respond.send(response)),
                    Some(request) = admitted.recv() => calls.push(self.answer(request, &caller)),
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
            result = caller.forward_share.unless_closed(calling) => result.unwrap_or(Ok(())),
            result = writing => result,
            () = stopping.wait() => Ok(()),
        }
    }
}

impl<S: Shard> ShardFront<S> {
    /// Describes the client of a new connection, and counts the connection for that client. If a
    /// host has opened the connection, `forwarded_for` is the client for which it forwards.
    pub(crate) fn caller(
        &self,
        client: &Client,
        forwarded_for: Option<Origin>,
        share: &Share,
    ) -> Caller {
        let remote = client.remote.unwrap_or(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
        let origin = forwarded_for.unwrap_or_else(|| Origin {
            name: client.common_name.as_deref().map(str::to_owned),
            address: remote.ip(),
        });
        let forward_share = self.forwards.share_of(remote);
        origin.identify(share);
        origin.identify(&forward_share);

        // The role is that of the original client, and not that of a host which forwards for it.
        // Otherwise a client could make any call by sending it through another host (invariant 4).
        let name = origin.name.clone();
        let role = role_of(client.transport, name.as_deref());

        let forwarding = Forwarding { origin, slots: share.clone() };
        let network = Network::forwarding(self.tls.clone(), forward_share.clone(), forwarding);
        let own_calls = Arc::new(Semaphore::new(OWN_CALLS));
        Caller { name, role, share: share.clone(), forward_share, network, own_calls }
    }

    /// Reads the next request. While that waits for memory, the client can send no more.
    pub(crate) async fn read_request(
        &self,
        stream: &mut impl Incoming,
        caller: &Caller,
    ) -> io::Result<Admitted> {
        let share = &caller.share;
        let piece = next_piece(stream, REQUEST_BYTES_MAX + ENVELOPE_BYTES).await?;
        let mut call_memory = caller.reserve_call(share).await;
        let (message, mut large_memory) = match piece {
            Piece::Bytes(message) => (message, None),
            Piece::Announced(length) => {
                let memory = share.reserve(Resource::Requests, REQUEST_COPIES * length).await;
                (timeout(MESSAGE_TIMEOUT, read_large(stream, length)).await??, Some(memory))
            }
        };
        let (number, request) = decode_value(&message)?;
        drop(message);
        share.count_request();
        let mut verdict = self.judge(&request, caller);

        // A large request cannot wait for the memory of forwards, because it would keep its present
        // memory meanwhile (invariant 5). So it displaces a client that has much more, or fails.
        if let (Verdict::Forward, Some(present)) = (&verdict, &mut large_memory) {
            let mut memory = caller.forward_share.nothing_of(Resource::Requests);
            let is_claimed = memory.claim(present.amount());
            if is_claimed {
                *present = memory;
            } else {
                verdict = Verdict::Refuse(Error::unavailable("the host forwards too much"));
            }
        }

        // A small request fits into the memory of its connection, so it can wait for its turn.
        if let Verdict::Forward = verdict {
            drop(call_memory);
            call_memory = caller.reserve_call(&caller.forward_share).await;
        }
        Ok(Admitted { number, request, verdict, call_memory, large_memory })
    }

    /// Decides whether this host serves a request, forwards it or refuses it.
    fn judge(&self, request: &Request, caller: &Caller) -> Verdict {
        // The role is checked before forwarding too, so that a denied call costs no other host.
        if let Err(denied) = caller.role.authorize(&request.call) {
            return Verdict::Refuse(denied);
        }

        // Rates are set for common names. Asking counts this request towards the client's rate.
        if let Some(name) = &caller.name {
            let is_within_rate = caller.share.is_within_rate(name);
            if !is_within_rate {
                return Verdict::Refuse(Error::unavailable("the client exceeds its rate"));
            }
        }

        match request.to {
            Some(to) if to != self.router.groups.host_id() => Verdict::Forward,
            _ => Verdict::Serve,
        }
    }

    /// Returns the message with the response, and the memory of the call.
    pub(crate) async fn answer(&self, admitted: Admitted, caller: &Caller) -> (Bytes, CallMemory) {
        let Admitted { number, request, verdict, call_memory, large_memory: _large_memory } =
            admitted;
        let encode = |response: Response| {
            Bytes::from(encode_value(&(number, response)).expect("a response can be encoded"))
        };
        match verdict {
            Verdict::Serve => {}
            Verdict::Refuse(error) => return (encode(error.into()), call_memory),
            Verdict::Forward => {
                // Boxed, so that forwarding does not enlarge the future of every request.
                let forwarding = Box::pin(self.router.serve_with(&caller.network, request, None));
                // The network has waited for the memory of the response that this message replaces.
                let message = encode(forwarding.await);
                return (ResponseMemory::count(&caller.forward_share, message), call_memory);
            }
        }

        let share = &caller.share;
        let mut memory = ResponseMemory::new(share);
        // The router pays for a query's answer, and the other calls cannot be made twice.
        let is_final = match &request.call {
            Call::Query(..) | Call::Wait(..) => true,
            Call::Propose(_, session, _) => session.is_none(),
            Call::Download(..) => {
                memory = ResponseMemory::wait_for(share, CHUNK_BYTES as usize).await;
                true
            }
            Call::Steps(steps) => {
                let bytes = STEP_BYTES * steps.len().min(STEPS_MAX);
                memory = ResponseMemory::wait_for(share, bytes).await;
                true
            }
            _ => false,
        };
        let mut message = encode(self.call(request.clone(), share).await);
        while !is_final && memory.grow_to(message.len()).is_err() {
            drop(message);
            memory.wait().await;
            // Whatever happens now, the first call has taken effect.
            let again = Box::pin(timeout(MESSAGE_TIMEOUT, self.call(request.clone(), share)));
            let again = again.await.ok().filter(|own| {
                matches!(
                    own.result,
                    Ok(Served::Value(_) | Served::Answer(..)) | Err(Error::ReplyLost)
                )
            });
            message = encode(again.unwrap_or_else(|| Error::in_doubt("the host is busy").into()));
        }
        (memory.finish(message), call_memory)
    }

    /// Gives a request to the router, once it has its turn at the work that it causes here.
    async fn call(&self, request: Request, share: &Share) -> Response {
        let work = match &request.call {
            Call::Propose(.., command) => Some((Resource::Writes, command.1.0.len())),
            // The health and a recovery ask all hosts for these, so they wait for another resource.
            Call::Replicas | Call::Inventory(_) => Some((Resource::Processors, 1)),
            Call::Health | Call::ForceRanges(_) | Call::ForceRangesWith(..) => {
                Some((Resource::DiskReads, 1))
            }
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

/// The role of a client with this common name. Without TLS, nobody can prove a name, so everyone
/// gets the highest role.
fn role_of(transport: Transport, name: Option<&str>) -> AccessRole {
    match transport {
        Transport::Plain => AccessRole::Host,
        Transport::Tls => AccessRole::of(name),
    }
}

/// Checks the handshake of a connection.
struct Admission<'a> {
    client: &'a Client,
    /// Receives the client for which a host forwards.
    forwarded_for: &'a mut Option<Origin>,
}

impl Callback for Admission<'_> {
    fn on_request(
        self,
        request: &server::Request,
        response: server::Response,
    ) -> Result<server::Response, ErrorResponse> {
        let refusal = |reason: &str| {
            let mut refusal = ErrorResponse::new(Some(format!("{reason}\n")));
            *refusal.status_mut() = StatusCode::FORBIDDEN;
            refusal
        };

        // Browsers are refused, because any web page may open a WebSocket to any host. They always
        // send the header `Origin`, and the shards' clients never do.
        let is_browser = request.headers().contains_key(header::ORIGIN);
        if is_browser || request.uri().path() != PATH {
            return Err(refusal(&format!("this port serves only {PATH}")));
        }

        // Without this header, the client speaks for itself.
        let Some(origin) = request.headers().get(ORIGIN_HEADER) else { return Ok(response) };

        // The connection gets the role and the share of whichever client the header names, so only
        // a host may send the header.
        let own_role = role_of(self.client.transport, self.client.common_name.as_deref());
        if own_role != AccessRole::Host {
            return Err(refusal("only a host may forward for another client"));
        }
        let Some(origin) = Origin::from_header(origin.as_bytes()) else {
            return Err(refusal("the name of the original client is malformed"));
        };

        *self.forwarded_for = Some(origin);
        Ok(response)
    }
}

impl<S: Shard> Clone for ShardFront<S> {
    fn clone(&self) -> Self {
        let ShardFront { router, limiter, forwards, tls, shutdown } = self;
        ShardFront {
            router: router.clone(),
            limiter: limiter.clone(),
            forwards: forwards.clone(),
            tls: tls.clone(),
            shutdown: shutdown.clone(),
        }
    }
}
