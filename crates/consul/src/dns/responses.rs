//! Builds DNS responses. All records have a TTL of 0, so that no resolver keeps the address of an
//! instance that has failed.

use std::net::IpAddr;

use hickory_proto::op::{Edns, Message, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{CNAME, SOA};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use crate::queries::Endpoints;

/// The most answers in a UDP response to a client without EDNS, as in Consul. Such a client accepts
/// only 512 bytes.
const PLAIN_UDP_RECORDS_MAX: usize = 3;

/// The largest UDP response, even if a client offers more. HAProxy accepts this much, so that it
/// can learn all instances of a large service.
const UDP_BYTES_MAX: u16 = 8192;

/// The size of the smallest record, an IPv4 address with a compressed name. It gives an upper bound
/// for the number of records in a response.
const RECORD_BYTES_MIN: usize = 16;

/// The size of a message's header (RFC 1035 §4.1.1).
const HEADER_BYTES: usize = 12;

/// The QR bit in the header's third byte, which marks a response.
const RESPONSE_BIT: u8 = 0x80;
/// The TC bit in the header's third byte, which marks a truncated message.
const TRUNCATED_BIT: u8 = 0x02;

/// The protocol over which a query has arrived, which limits the size of the response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

/// Returns a `FORMERR` response to a packet that cannot be parsed, or `None` if the packet does not
/// even begin with the header of a query.
pub(super) fn malformed(packet: &[u8]) -> Option<Vec<u8>> {
    let header = packet.get(..HEADER_BYTES).filter(|header| header[2] & RESPONSE_BIT == 0)?;
    let id = u16::from_be_bytes([header[0], header[1]]);
    Message::error_msg(id, OpCode::Query, ResponseCode::FormErr).to_vec().ok()
}

/// Builds the encoded response to one request. Its methods return `None` if encoding fails.
#[derive(Clone, Copy)]
pub(super) struct Reply<'a> {
    pub(super) request: &'a Message,
    pub(super) transport: Transport,
    pub(super) domain: &'a str,
    /// The targets of the CNAME records that were followed from the question's name.
    pub(super) aliases: &'a [Name],
}

impl Reply<'_> {
    /// Returns a response without records that reports the error `code`.
    pub(super) fn error(self, code: ResponseCode) -> Option<Vec<u8>> {
        let mut response = self.begin(code);
        response.metadata.authoritative = false;
        response.to_vec().ok()
    }

    /// Returns a negative response, which has no answers. Its SOA record tells resolvers not to
    /// cache the result (RFC 2308).
    pub(super) fn negative(self, code: ResponseCode) -> Option<Vec<u8>> {
        let mut response = self.begin(code);
        response.answers.extend(self.chain());
        response.authorities.extend(self.soa());
        let encoded = response.to_vec().ok()?;
        if encoded.len() <= self.bytes_max() {
            Some(encoded)
        } else {
            response.truncate().to_vec().ok()
        }
    }

    /// Answers a query for the domain itself, whose only record is the SOA record.
    pub(super) fn apex(self) -> Option<Vec<u8>> {
        if self.request.queries[0].query_type != RecordType::SOA {
            return self.negative(ResponseCode::NoError);
        }
        let mut response = self.begin(ResponseCode::NoError);
        response.answers.extend(self.soa());
        response.to_vec().ok()
    }

    /// Answers with as many of the endpoints as fit, in random order.
    ///
    /// Any endpoint will do for a client, so a partial answer is not marked as truncated, which
    /// would make the client ask again over TCP. The mark is set only if not even one answer fits.
    ///
    /// For example, `web` has 200 instances with IPv4 addresses. A UDP client without EDNS gets
    /// three A records. For a client that offers 1,232 bytes, the first attempt has 1,232 / 16 = 77
    /// records. The header and the question make that too long, so the next attempt reduces the
    /// count in proportion to the excess.
    pub(super) fn endpoints(self, endpoints: &Endpoints) -> Option<Vec<u8>> {
        let bytes_max = self.bytes_max();
        let mut count = match (self.transport, &self.request.edns) {
            (Transport::Udp, None) => PLAIN_UDP_RECORDS_MAX,
            _ => bytes_max / RECORD_BYTES_MIN,
        };
        loop {
            let mut response = self.with_answers(endpoints, count);
            if response.answers.is_empty() {
                let code = if endpoints.is_empty() {
                    ResponseCode::NXDomain
                } else {
                    ResponseCode::NoError
                };
                return self.negative(code);
            }
            let answers = response.answers.len();
            response.answers.splice(..0, self.chain());
            let encoded = response.to_vec().ok()?;
            count = match encoded.len() {
                // The encoder has dropped the records beyond 64 KiB, which may include all the
                // addresses of the SRV targets. The full length is unknown, so try half.
                _ if encoded[2] & TRUNCATED_BIT != 0 => answers / 2,
                length if length <= bytes_max => return Some(encoded),
                _ if answers == 1 => return response.truncate().to_vec().ok(),
                length => (answers * bytes_max / length).max(1),
            };
        }
    }

    fn bytes_max(self) -> usize {
        usize::from(match self.transport {
            Transport::Udp => self.request.max_payload().min(UDP_BYTES_MAX),
            Transport::Tcp => u16::MAX,
        })
    }

    /// Returns the CNAME records that were followed.
    fn chain(self) -> impl Iterator<Item = Record> {
        let owners = std::iter::once(&self.request.queries[0].name).chain(self.aliases);
        owners.zip(self.aliases).map(|(owner, alias)| {
            Record::from_rdata(owner.clone(), 0, RData::CNAME(CNAME(alias.clone())))
        })
    }

    /// Returns a response with at most `count` answers of the type that was asked for. The address
    /// of each SRV target goes into the additional section.
    fn with_answers(self, endpoints: &Endpoints, count: usize) -> Message {
        let mut response = self.begin(ResponseCode::NoError);
        let question = &self.request.queries[0];
        let Endpoints { v4, v6, targets, .. } = endpoints;
        let owner = self.aliases.last().unwrap_or(&question.name);
        let record = |data| Record::from_rdata(owner.clone(), 0, data);
        let answers = &mut response.answers;
        let kind = question.query_type;
        if matches!(kind, RecordType::A | RecordType::ANY) {
            answers.extend(sample(v4, count).map(|ip| record(address((*ip).into()))));
        }
        if matches!(kind, RecordType::AAAA | RecordType::ANY) {
            answers
                .extend(sample(v6, count - answers.len()).map(|ip| record(address((*ip).into()))));
        }
        if kind == RecordType::SRV {
            for (target, ip) in sample(targets, count) {
                answers.push(record(RData::SRV(target.clone())));
                let glue = ip.map(|ip| Record::from_rdata(target.target.clone(), 0, address(ip)));
                response.additionals.extend(glue);
            }
        } else {
            answers
                .extend(alias_of(endpoints).map(|host| record(RData::CNAME(CNAME(host.clone())))));
        }
        response
    }

    /// Returns an authoritative response without records. It repeats the question, and has EDNS if
    /// the request has.
    fn begin(self, code: ResponseCode) -> Message {
        let mut response = Message::response(self.request.id, self.request.op_code);
        response.metadata = Metadata::response_from_request(&self.request.metadata);
        response.metadata.authoritative = true;
        response.metadata.response_code = code;
        response.queries.extend(self.request.queries.first().cloned());
        if self.request.edns.is_some() {
            response.edns.insert(Edns::new()).set_max_payload(super::QUERY_BYTES_MAX as u16);
        }
        response
    }

    /// Returns the domain's SOA record. No secondary server copies this zone, so only the last
    /// number matters: a minimum TTL of 0 turns off negative caching.
    fn soa(self) -> Option<Record> {
        let name = |label: &str| Name::from_ascii(format!("{label}{}.", self.domain)).ok();
        let soa = SOA::new(name("ns.")?, name("hostmaster.")?, 1, 3600, 600, 86400, 0);
        Some(Record::from_rdata(name("")?, 0, RData::SOA(soa)))
    }
}

/// Chooses a host name, if the endpoints have nothing else. A name with a CNAME record may have no
/// other record (RFC 1034 §3.6.2), so there is just one.
pub(super) fn alias_of(Endpoints { v4, v6, hosts, .. }: &Endpoints) -> Option<&Name> {
    (v4.is_empty() && v6.is_empty()).then(|| sample(hosts, 1).next())?
}

fn address(address: IpAddr) -> RData {
    match address {
        IpAddr::V4(address) => RData::A(address.into()),
        IpAddr::V6(address) => RData::AAAA(address.into()),
    }
}

/// Returns at most `count` of the items, in random order.
///
/// The cost depends only on `count`, because the function takes consecutive items from a random
/// start, and wraps around at the end. Each item is still equally likely to come first.
fn sample<T>(items: &[T], count: usize) -> impl Iterator<Item = &T> {
    let (before, from) = items.split_at(fastrand::usize(..items.len().max(1)));
    let mut chosen: Vec<&T> = from.iter().chain(before).take(count).collect();
    fastrand::shuffle(&mut chosen);
    chosen.into_iter()
}
