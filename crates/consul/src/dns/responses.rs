//! Builds DNS responses. All records have a TTL of 0, so that no cache outlasts a change of health.

use std::net::IpAddr;

use hickory_proto::op::{Edns, Message, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{CNAME, SOA};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use crate::queries::Endpoints;

/// The most records for a client without EDNS, as in Consul. They fit into its 512 bytes.
const PLAIN_UDP_RECORDS_MAX: usize = 3;

/// The largest datagram, whatever a client offers. HAProxy can take this much, to learn all
/// instances of a large service.
const UDP_BYTES_MAX: u16 = 8192;

/// The size of the smallest record: an IPv4 address with a compressed name.
const RECORD_BYTES_MIN: usize = 16;

const HEADER_BYTES: usize = 12;

/// The bits in the header's third byte that mark a response, and one that is cut off (RFC 1035
/// §4.1.1).
const RESPONSE_BIT: u8 = 0x80;
const TRUNCATED_BIT: u8 = 0x02;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Carrier {
    Udp,
    Tcp,
}

/// The response to a packet that cannot be parsed, if it begins like a query.
pub(super) fn malformed(packet: &[u8]) -> Option<Vec<u8>> {
    let header = packet.get(..HEADER_BYTES).filter(|header| header[2] & RESPONSE_BIT == 0)?;
    let id = u16::from_be_bytes([header[0], header[1]]);
    Message::error_msg(id, OpCode::Query, ResponseCode::FormErr).to_vec().ok()
}

/// Makes the encoded response to one request.
#[derive(Clone, Copy)]
pub(super) struct Reply<'a> {
    pub(super) request: &'a Message,
    pub(super) carrier: Carrier,
    pub(super) domain: &'a str,
}

impl Reply<'_> {
    pub(super) fn error(self, code: ResponseCode) -> Option<Vec<u8>> {
        let mut response = self.begin(code);
        response.metadata.authoritative = false;
        response.to_vec().ok()
    }

    /// A response without an answer, with the SOA record that says how long that holds (RFC 2308).
    pub(super) fn nothing(self, code: ResponseCode) -> Option<Vec<u8>> {
        let mut response = self.begin(code);
        response.authorities.extend(self.soa());
        response.to_vec().ok()
    }

    pub(super) fn apex(self) -> Option<Vec<u8>> {
        if self.request.queries[0].query_type != RecordType::SOA {
            return self.nothing(ResponseCode::NoError);
        }
        let mut response = self.begin(ResponseCode::NoError);
        response.answers.extend(self.soa());
        response.to_vec().ok()
    }

    /// Answers with as many of the endpoints as fit, in random order. Any of them will do for a
    /// client, so the response is not marked as truncated, which would send the client to TCP.
    pub(super) fn endpoints(self, endpoints: &Endpoints) -> Option<Vec<u8>> {
        let bytes_max = usize::from(match self.carrier {
            Carrier::Udp => self.request.max_payload().min(UDP_BYTES_MAX),
            Carrier::Tcp => u16::MAX,
        });
        let mut count = match (self.carrier, &self.request.edns) {
            (Carrier::Udp, None) => PLAIN_UDP_RECORDS_MAX,
            _ => bytes_max / RECORD_BYTES_MIN,
        };
        loop {
            let response = self.with_some(endpoints, count);
            if response.answers.is_empty() {
                let code = if endpoints.is_empty() {
                    ResponseCode::NXDomain
                } else {
                    ResponseCode::NoError
                };
                return self.nothing(code);
            }
            let (encoded, answers) = (response.to_vec().ok()?, response.answers.len());
            count = match encoded.len() {
                // The encoder has left out what goes beyond 64 KiB, perhaps all addresses.
                _ if encoded[2] & TRUNCATED_BIT != 0 => answers / 2,
                length if length <= bytes_max => return Some(encoded),
                _ if answers == 1 => return response.truncate().to_vec().ok(),
                length => (answers * bytes_max / length).max(1),
            };
        }
    }

    /// A response with at most `count` records of the type that was asked for.
    fn with_some(self, endpoints: &Endpoints, count: usize) -> Message {
        let (mut response, question) =
            (self.begin(ResponseCode::NoError), &self.request.queries[0]);
        let Endpoints { v4, v6, hosts, targets } = endpoints;
        let record = |data| Record::from_rdata(question.name.clone(), 0, data);
        let (answers, kind) = (&mut response.answers, question.query_type);
        if matches!(kind, RecordType::A | RecordType::ANY) {
            answers.extend(sample(v4, count).map(|it| record(address((*it).into()))));
        }
        if matches!(kind, RecordType::AAAA | RecordType::ANY) {
            answers
                .extend(sample(v6, count - answers.len()).map(|it| record(address((*it).into()))));
        }
        if kind == RecordType::SRV {
            for (target, ip) in sample(targets, count) {
                answers.push(record(RData::SRV(target.clone())));
                let glue = ip.map(|ip| Record::from_rdata(target.target.clone(), 0, address(ip)));
                response.additionals.extend(glue);
            }
        } else if v4.is_empty() && v6.is_empty() {
            // A name with a CNAME record has no other.
            answers.extend(sample(hosts, 1).map(|host| record(RData::CNAME(CNAME(host.clone())))));
        }
        response
    }

    fn begin(self, code: ResponseCode) -> Message {
        let mut response = Message::response(self.request.id, self.request.op_code);
        response.metadata = Metadata::response_from_request(&self.request.metadata);
        (response.metadata.authoritative, response.metadata.response_code) = (true, code);
        response.queries.extend(self.request.queries.first().cloned());
        if self.request.edns.is_some() {
            response.edns.insert(Edns::new()).set_max_payload(super::QUERY_BYTES_MAX as u16);
        }
        response
    }

    /// No secondary server copies this zone, so only the last number matters: no negative caching.
    fn soa(self) -> Option<Record> {
        let name = |label: &str| Name::from_ascii(format!("{label}{}.", self.domain)).ok();
        let soa = SOA::new(name("ns.")?, name("hostmaster.")?, 1, 3600, 600, 86400, 0);
        Some(Record::from_rdata(name("")?, 0, RData::SOA(soa)))
    }
}

fn address(address: IpAddr) -> RData {
    match address {
        IpAddr::V4(address) => RData::A(address.into()),
        IpAddr::V6(address) => RData::AAAA(address.into()),
    }
}

/// At most `count` of the items, in random order. It takes no longer for more items: they follow
/// each other from a random one on, so each is equally likely to come first.
fn sample<T>(items: &[T], count: usize) -> impl Iterator<Item = &T> {
    let (before, from) = items.split_at(fastrand::usize(..items.len().max(1)));
    let mut chosen: Vec<&T> = from.iter().chain(before).take(count).collect();
    fastrand::shuffle(&mut chosen);
    chosen.into_iter()
}
