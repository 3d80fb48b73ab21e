//! Answers DNS queries for services and nodes, over UDP and TCP.
//!
//! A member answers from its own state, so names still resolve while there is no quorum. The member
//! is authoritative for its domain, and resolves no other names.
//!
//! For example, a query for the A records of `web.service.consul` takes three steps:
//!
//! 1. `names` turns the name into a query for the instances of `web`.
//! 2. The member returns the [`Endpoints`] of the instances that are not critical, usually from a
//!    cached view.
//! 3. `responses` picks as many of their addresses as fit into the response, at random.

mod names;
mod responses;
mod socket;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hickory_proto::op::{Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::{DNSClass, RecordType};
use jangada_listen::{Connection, Front, Limiter, ShutdownSignal};
use jangada_ops::membership;
use jangada_store::MemberApi;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UdpSocket;

use crate::member::{Caller, Consistency, Member, Server};
use crate::queries::{Answer, Endpoints};
use crate::settings::Settings;
use names::Meaning;
use responses::Reply;
pub(crate) use responses::Transport;
use socket::Socket;

/// The longest query that is read. A query with the longest name, of 255 bytes, and the usual
/// options takes less than a third of this.
const QUERY_BYTES_MAX: usize = 2048;

/// The most UDP queries in progress. A query with a cached answer finishes at once, so mostly those
/// whose answer is being computed count. Further queries wait in the socket's buffer.
const UDP_QUERIES_MAX: usize = 256;

/// How long a TCP connection may take for its next query and that query's response (RFC 7766).
const TCP_TIMEOUT: Duration = Duration::from_secs(10);

/// The most CNAME records that are followed within the domain, as in Consul. It also ends a loop.
const ALIASES_MAX: usize = 3;

/// Answers DNS queries.
pub(crate) trait DnsServer: Server {
    /// Returns the encoded response to a packet, or `None` if the packet is no query.
    fn resolve(
        self: &Arc<Self>,
        caller: &Caller,
        packet: &[u8],
        transport: Transport,
    ) -> impl Future<Output = Option<Vec<u8>>> + Send;
}

/// Answers the queries that arrive on `socket`, several at a time. Never returns.
pub(crate) async fn serve_udp(server: &Arc<impl DnsServer>, socket: UdpSocket, limiter: &Limiter) {
    let mut buffer = vec![0; QUERY_BYTES_MAX];
    let socket = &Socket::new(socket);
    let mut pending = FuturesUnordered::new();
    loop {
        let has_room = pending.len() < UDP_QUERIES_MAX;
        let received = tokio::select! {
            biased;
            Some(()) = pending.next() => continue,
            received = socket.receive(&mut buffer), if has_room => received,
        };
        // An error concerns only one earlier datagram. UDP promises no delivery, so it is ignored.
        let Ok((length, route)) = received else { continue };
        let packet = buffer[..length].to_vec();
        pending.push(async move {
            let remote = route.remote;
            let caller = Caller::new(remote, limiter.share_of(remote));
            if let Some(response) = server.resolve(&caller, &packet, Transport::Udp).await {
                drop(socket.send(&response, &route).await);
            }
        });
    }
}

/// Serves DNS on the TCP connections that a listener accepts.
#[derive(Clone)]
pub(crate) struct DnsFront<S> {
    pub(crate) server: S,
    pub(crate) limiter: Limiter,
}

impl<S: DnsServer> Front for DnsFront<Arc<S>> {
    fn limiter(&self) -> &Limiter {
        &self.limiter
    }

    fn stop_timeout(&self) -> Duration {
        self.server.settings().stop_timeout
    }

    fn shutdown(&self) -> &ShutdownSignal {
        self.server.shutdown()
    }

    /// Answers the queries of one connection in turn. Each message is preceded by its length in two
    /// bytes (RFC 1035 §4.2.2).
    async fn serve(self, connection: Connection) -> io::Result<()> {
        let Connection { mut stream, client, slot, stopping } = connection;
        let remote = client.remote.ok_or_else(|| io::Error::other("the client has no address"))?;
        let caller = Caller::new(remote, slot.share().clone());
        let serving = async {
            loop {
                let exchange = async {
                    let length = usize::from(stream.read_u16().await?);
                    let mut packet = vec![0; length.min(QUERY_BYTES_MAX)];
                    stream.read_exact(&mut packet).await?;
                    caller.share.count_request();
                    let response = self.server.resolve(&caller, &packet, Transport::Tcp).await;
                    let response = response.ok_or(io::ErrorKind::InvalidData)?;
                    let prefix =
                        u16::try_from(response.len()).expect("a response fits its carrier");
                    stream.write_all(&[&prefix.to_be_bytes()[..], &response].concat()).await?;
                    // The unread rest of an overlong query would be taken for the next query, so
                    // the connection must end.
                    if length > QUERY_BYTES_MAX {
                        Err(io::ErrorKind::InvalidData.into())
                    } else {
                        io::Result::Ok(())
                    }
                };
                tokio::time::timeout(TCP_TIMEOUT, exchange).await??;
            }
        };
        tokio::select! {
            ended = serving => ended,
            () = stopping.wait() => Ok(()),
        }
    }
}

impl<B: MemberApi> DnsServer for Member<B> {
    async fn resolve(
        self: &Arc<Self>,
        caller: &Caller,
        packet: &[u8],
        transport: Transport,
    ) -> Option<Vec<u8>> {
        self.metrics.dns_queries.increment();
        let packet = &packet[..packet.len().min(QUERY_BYTES_MAX)];
        let Ok(request) = Message::from_vec(packet) else { return responses::malformed(packet) };
        let reply =
            Reply { request: &request, transport, domain: &self.settings.domain, aliases: &[] };
        let mut meaning = match meaning_of(reply, &self.settings) {
            Ok(meaning) => meaning,
            Err(response) => return response,
        };
        let wants_addresses = matches!(
            request.queries[0].query_type,
            RecordType::A | RecordType::AAAA | RecordType::ANY
        );
        let mut aliases = Vec::new();
        loop {
            let view;
            let endpoints = match meaning {
                Meaning::Query(query) => {
                    view = self.query(caller, query, Consistency::Stale, None).await;
                    let Ok(Answer::Dns(endpoints)) = view.as_ref().map(|view| &view.answer) else {
                        return reply.error(ResponseCode::ServFail);
                    };
                    endpoints
                }
                Meaning::Members => &members(self),
                Meaning::Address(address) => &Endpoints::of_addresses([&*address.to_string()]),
                _ => &Endpoints::default(),
            };
            // A stub resolver does not follow a CNAME record itself.
            let Some(alias) = responses::alias_of(endpoints).filter(|_| wants_addresses) else {
                return Reply { aliases: &aliases, ..reply }.endpoints(endpoints);
            };
            meaning = names::meaning_of(alias, &self.settings);
            if meaning == Meaning::OutOfZone || aliases.len() == ALIASES_MAX {
                let last = Endpoints { hosts: vec![alias.clone()], ..Endpoints::default() };
                return Reply { aliases: &aliases, ..reply }.endpoints(&last);
            }
            aliases.push(alias.clone());
        }
    }
}

/// Returns the peer addresses of this member, and of those that it is connected to.
fn members<B: MemberApi>(member: &Member<B>) -> Endpoints {
    let mut members = member.api.members();
    members.retain(|member| member.connection != membership::Connection::None);
    let servers: Vec<_> = members.iter().filter_map(crate::member::peer_address).collect();
    Endpoints::of_servers(&servers, &member.settings)
}

/// Returns the response to a packet that no member can answer now.
pub(crate) fn server_failure(packet: &[u8], transport: Transport) -> Option<Vec<u8>> {
    let Ok(request) = Message::from_vec(packet) else { return responses::malformed(packet) };
    let reply = Reply { request: &request, transport, domain: "", aliases: &[] };
    reply.error(ResponseCode::ServFail).filter(|_| request.message_type == MessageType::Query)
}

/// Validates a request, and returns the meaning of its name. If that name has no endpoints, `Err`
/// holds the finished response, or `None` if there is to be no response.
fn meaning_of(reply: Reply<'_>, settings: &Settings) -> Result<Meaning, Option<Vec<u8>>> {
    let request = reply.request;
    let question = match &request.queries[..] {
        // A response gets no response, or two servers could answer each other for ever.
        _ if request.message_type == MessageType::Response => Err(None),
        _ if request.op_code != OpCode::Query => Err(reply.error(ResponseCode::NotImp)),
        _ if request.version() > 0 => Err(reply.error(ResponseCode::BADVERS)),
        [question] if matches!(question.query_class, DNSClass::IN | DNSClass::ANY) => Ok(question),
        [_] => Err(reply.error(ResponseCode::Refused)),
        _ => Err(reply.error(ResponseCode::FormErr)),
    }?;
    Err(match names::meaning_of(&question.name, settings) {
        found @ (Meaning::Query(_) | Meaning::Members | Meaning::Address(_)) => return Ok(found),
        Meaning::OutOfZone => reply.error(ResponseCode::Refused),
        Meaning::Unsupported => reply.error(ResponseCode::NotImp),
        Meaning::Unknown => reply.negative(ResponseCode::NXDomain),
        Meaning::Apex => reply.apex(),
        Meaning::EmptyNonTerminal => reply.negative(ResponseCode::NoError),
    })
}

/// Answers any packet from a made-up catalog.
///
/// # Panics
/// If the response is malformed, or larger than its client can take.
#[cfg(feature = "fuzz")]
pub fn fuzz_dns(packet: &[u8]) {
    let Ok(request) = Message::from_vec(packet) else { return drop(responses::malformed(packet)) };
    let settings = Settings::default();
    let reply = Reply {
        request: &request,
        transport: Transport::Udp,
        domain: &settings.domain,
        aliases: &[],
    };
    let addresses: Vec<String> = (0..200).map(|number| format!("10.0.0.{number}")).collect();
    let endpoints = Endpoints::of_addresses(addresses.iter().map(String::as_str));
    let response = meaning_of(reply, &settings)
        .map_or_else(|response| response, |_| reply.endpoints(&endpoints));
    if let Some(response) = response {
        assert!(response.len() <= request.max_payload().into(), "the response is too large");
        assert_eq!(Message::from_vec(&response).expect("the response is valid").id, request.id);
    }
}
