//! Answers DNS queries for services and nodes, over UDP and TCP.
//!
//! A member answers from its own state, so names still resolve while there is no quorum. The member
//! is authoritative for its domain, and resolves no other names.
//!
//! For example, a query for the A records of `web.service.consul` takes three steps:
//!
//! 1. `names` turns the name into a [`Query`] for the instances of `web`.
//! 2. The member returns the [`Endpoints`] of the instances that are not critical, usually from a
//!    cached view.
//! 3. `responses` picks as many of their addresses as fit into the response, at random.

mod names;
mod responses;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hickory_proto::op::{Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::DNSClass;
use jangada_listen::{Connection, Front, Limiter, ShutdownSignal};
use jangada_store::MemberApi;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UdpSocket;

use crate::member::{Caller, Consistency, Member};
use crate::queries::{Answer, Endpoints, Query};
use crate::settings::Settings;
use names::Meaning;
use responses::{Reply, Transport};

/// The longest query that is read. A query with the longest name, of 255 bytes, and the usual
/// options takes less than a third of this.
const QUERY_BYTES_MAX: usize = 2048;

/// The most UDP queries in progress. A query with a cached answer finishes at once, so mostly those
/// whose answer is being computed count. Further queries wait in the socket's buffer.
const UDP_QUERIES_MAX: usize = 256;

/// How long a TCP connection may take for its next query and that query's response (RFC 7766).
const TCP_TIMEOUT: Duration = Duration::from_secs(10);

/// Answers the queries that arrive on `socket`, several at a time. Never returns.
pub(crate) async fn serve_udp<B: MemberApi>(
    member: &Arc<Member<B>>,
    socket: UdpSocket,
    limiter: &Limiter,
) {
    let mut buffer = vec![0; QUERY_BYTES_MAX];
    let mut pending = FuturesUnordered::new();
    let socket = &socket;
    loop {
        let has_room = pending.len() < UDP_QUERIES_MAX;
        let received = tokio::select! {
            biased;
            Some(()) = pending.next() => continue,
            received = socket.recv_from(&mut buffer), if has_room => received,
        };
        // An error concerns only one earlier datagram. UDP promises no delivery, so it is ignored.
        let Ok((length, remote)) = received else { continue };
        let packet = buffer[..length].to_vec();
        pending.push(async move {
            let caller = Caller::new(remote, limiter.share_of(remote));
            if let Some(response) = respond(member, &caller, &packet, Transport::Udp).await {
                drop(socket.send_to(&response, remote).await);
            }
        });
    }
}

/// Serves DNS on the TCP connections that a listener accepts.
#[derive(Clone, Debug)]
pub struct DnsFront<B> {
    pub(crate) member: Arc<Member<B>>,
    pub(crate) limiter: Limiter,
}

impl<B: MemberApi> Front for DnsFront<B> {
    fn limiter(&self) -> &Limiter {
        &self.limiter
    }

    fn stop_timeout(&self) -> Duration {
        self.member.settings.stop_timeout
    }

    fn shutdown(&self) -> &ShutdownSignal {
        self.member.api.shutdown()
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
                    let response = respond(&self.member, &caller, &packet, Transport::Tcp).await;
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

/// Returns the encoded response to a packet, or `None` if the packet is no query and gets no
/// response.
async fn respond<B: MemberApi>(
    member: &Arc<Member<B>>,
    caller: &Caller,
    packet: &[u8],
    transport: Transport,
) -> Option<Vec<u8>> {
    member.metrics.dns_queries.increment();
    let Ok(request) = Message::from_vec(packet) else { return responses::malformed(packet) };
    let reply = Reply { request: &request, transport, domain: &member.settings.domain };
    let query = match query_of(reply, &member.settings) {
        Ok(query) => query,
        Err(response) => return response,
    };
    match member.query(caller, query, Consistency::Stale, None).await {
        Ok(view) => match &view.answer {
            Answer::Dns(endpoints) => reply.endpoints(endpoints),
            Answer::Http { .. } => unreachable!("a name leads only to queries of DNS"),
        },
        Err(_) => reply.error(ResponseCode::ServFail),
    }
}

/// Validates a request, and returns the query of the catalog that answers it. If the request needs
/// no such query, `Err` holds the finished response, or `None` if there is to be no response.
fn query_of(reply: Reply<'_>, settings: &Settings) -> Result<Query, Option<Vec<u8>>> {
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
        Meaning::Query(query) => return Ok(query),
        Meaning::OutOfZone => reply.error(ResponseCode::Refused),
        Meaning::Unsupported => reply.error(ResponseCode::NotImp),
        Meaning::Unknown => reply.negative(ResponseCode::NXDomain),
        Meaning::Apex => reply.apex(),
        Meaning::EmptyNonTerminal => reply.negative(ResponseCode::NoError),
        Meaning::Address(address) => {
            reply.endpoints(&Endpoints::of_addresses([&*address.to_string()]))
        }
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
    let reply = Reply { request: &request, transport: Transport::Udp, domain: &settings.domain };
    let addresses: Vec<String> = (0..200).map(|number| format!("10.0.0.{number}")).collect();
    let endpoints = Endpoints::of_addresses(addresses.iter().map(String::as_str));
    let response = query_of(reply, &settings)
        .map_or_else(|response| response, |_| reply.endpoints(&endpoints));
    if let Some(response) = response {
        assert!(response.len() <= request.max_payload().into(), "the response is too large");
        assert_eq!(Message::from_vec(&response).expect("the response is valid").id, request.id);
    }
}
