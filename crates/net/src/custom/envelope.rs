//! The codec of envelopes (`docs/internals/wire-format.md`, "Custom transports").
//!
//! An application's transport has no handshake and no connection that this crate could observe.
//! Every message therefore travels in an envelope that names both members and both processes, and
//! that has a sequence number. Without it, a repeated or misdirected message could not be detected.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use jangada_entry::{ADDRESS_BYTES_MAX, MEMBER_ADDRESSES_MAX};
use jangada_raft::NodeId;

use super::{DeliverError, Own};
use crate::handshake::RefusalCode;
use crate::wire::{self, DecodeError, EncodeError, Frame, NEWEST_VERSION, OLDEST_VERSION};
use crate::{ConnectionClass, PeerMessage, Route};

/// The size of an envelope's header in bytes.
pub(super) const HEADER_BYTES: usize = 68;

/// The checksum comes first, and covers all that follows except a message, which has its own.
const CRC_BYTES: usize = 4;

// The numbers of the envelope types on the wire.
const MESSAGE: u8 = 1;
const PING: u8 = 2;
const PONG: u8 = 3;
const MARKER: u8 = 4;
const REMOVED: u8 = 5;
const WIPED: u8 = 6;

/// What an envelope says about its place between two members.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Hop {
    pub(super) version: u16,
    pub(super) to: NodeId,
    /// The sender's random ID of its link to the receiver.
    pub(super) link_id: u64,
    /// The receiver's ID of that link, as far as the sender knows it; else 0.
    pub(super) to_link_id: u64,
    /// The sequence number of a message within its class, or the number of a ping.
    pub(super) number: u64,
}

/// A decoded envelope: its sender, its hop and its content.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Envelope {
    pub(super) from: NodeId,
    pub(super) incarnation: u64,
    pub(super) level: u16,
    /// The newest protocol version that the sender supports.
    pub(super) newest: u16,
    pub(super) hop: Hop,
    pub(super) body: Body,
}

/// The content of an envelope.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Body {
    /// The envelope names the class, so that even an invalid message uses up its sequence number.
    /// A gap would count as a broken connection for all groups.
    Message(ConnectionClass, Frame),
    /// Asks for a pong. It has the sender's addresses, for a receiver whose log does not list the
    /// sender yet.
    Ping(Vec<String>),
    /// Answers the ping with the same number, and reports what has arrived in each class.
    Pong([Progress; 3]),
    /// Repeats the last sequence number of a class, so that the loss of that message shows.
    Marker(u8),
    Refusal(RefusalCode),
}

/// What a receiver has seen of the messages of one connection class.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Progress {
    /// The highest sequence number.
    pub(super) last: u64,
    /// How often a sequence number was skipped.
    pub(super) gaps: u64,
}

/// Starts an envelope with its header. [`seal`] fills in the checksum.
fn header(own: &Own, hop: Hop, kind: u8, class: u8, body_bytes: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(HEADER_BYTES + body_bytes);
    out.put_u32_le(0);
    out.put_u16_le(hop.version);
    out.put_u16_le(NEWEST_VERSION);
    out.put_u16_le(own.level);
    out.put_slice(&[kind, class]);
    let Hop { to, link_id, to_link_id, number, .. } = hop;
    for word in [own.cluster, own.member.0, to.0, own.incarnation, link_id, to_link_id, number] {
        out.put_u64_le(word);
    }
    out
}

fn seal(out: &mut BytesMut) {
    let crc = crc32c::crc32c(&out[CRC_BYTES..]);
    out[..CRC_BYTES].copy_from_slice(&crc.to_le_bytes());
}

/// Encodes an envelope around a message, in the protocol version of `hop`.
pub(super) fn encode_message(
    own: &Own,
    hop: Hop,
    route: Route,
    message: &PeerMessage,
) -> Result<Bytes, EncodeError> {
    let size = wire::measure(message)?;
    let mut out = header(own, hop, MESSAGE, message.class() as u8, size.total());
    seal(&mut out);
    wire::encode_head(route, message, size, &mut out);
    wire::put_in_version(hop.version, &mut out[HEADER_BYTES..]);
    wire::payloads(message).for_each(|payload| out.put_slice(payload));
    Ok(out.freeze())
}

/// Encodes any body but a message.
pub(super) fn encode(own: &Own, hop: Hop, body: &Body) -> Bytes {
    let (kind, class) = match body {
        Body::Ping(_) => (PING, 0),
        Body::Pong(_) => (PONG, 0),
        Body::Marker(class) => (MARKER, *class),
        Body::Refusal(RefusalCode::Removed) => (REMOVED, 0),
        Body::Refusal(RefusalCode::Wiped) => (WIPED, 0),
        Body::Refusal(_) | Body::Message(..) => unreachable!("links encode no other body here"),
    };
    let mut out = header(own, hop, kind, class, 0);
    match body {
        Body::Ping(addresses) => {
            for address in addresses {
                out.put_u16_le(u16::try_from(address.len()).expect("addresses are bounded"));
                out.put_slice(address.as_bytes());
            }
        }
        Body::Pong(classes) => {
            classes.iter().flat_map(|class| [class.last, class.gaps]).for_each(|word| {
                out.put_u64_le(word);
            });
        }
        _ => {}
    }
    seal(&mut out);
    out.freeze()
}

impl Envelope {
    /// Decodes and verifies an envelope, and checks that it is addressed to the member `own`.
    pub(super) fn decode(own: &Own, mut bytes: Bytes) -> Result<Envelope, DeliverError> {
        let mut head = bytes.get(..HEADER_BYTES).ok_or(DecodeError::Short)?;
        let crc = head.get_u32_le();
        let [version, newest, level] = [(); 3].map(|()| head.get_u16_le());
        let [kind, class] = [(); 2].map(|()| head.get_u8());
        let [cluster, from, to, incarnation, link_id, to_link_id, number] =
            [(); 7].map(|()| head.get_u64_le());
        let covered = if kind == MESSAGE { HEADER_BYTES } else { bytes.len() };
        if crc32c::crc32c(&bytes[CRC_BYTES..covered]) != crc {
            return Err(DecodeError::Checksum.into());
        }
        if !(OLDEST_VERSION..=NEWEST_VERSION).contains(&version) {
            return Err(DeliverError::Version(version));
        }
        let (from, to) = (NodeId(from), NodeId(to));
        if cluster != own.cluster || to != own.member || from == own.member {
            return Err(DeliverError::Misdirected { cluster, member: to });
        }
        if number > wire::NUMBER_MAX {
            return Err(DecodeError::Number(number).into());
        }
        bytes.advance(HEADER_BYTES);
        let body = match kind {
            MESSAGE if bytes.len() < wire::HEADER_BYTES => return Err(DecodeError::Short.into()),
            MESSAGE => message(own, version, class, bytes)?,
            PING => Body::Ping(addresses(&bytes)?),
            PONG => Body::Pong(progress(&bytes)?),
            MARKER if class < 3 => Body::Marker(class),
            MARKER => return Err(DecodeError::Choice(class).into()),
            REMOVED => Body::Refusal(RefusalCode::Removed),
            WIPED => Body::Refusal(RefusalCode::Wiped),
            unknown => return Err(DecodeError::Kind(unknown).into()),
        };
        let hop = Hop { version, to, link_id, to_link_id, number };
        Ok(Envelope { from, incarnation, level, newest, hop, body })
    }
}

/// Decodes the body of an envelope with a message of the class with this number.
fn message(own: &Own, version: u16, class: u8, bytes: Bytes) -> Result<Body, DecodeError> {
    let class = *ConnectionClass::ALL.get(usize::from(class)).ok_or(DecodeError::Choice(class))?;
    let mut bytes = BytesMut::from(bytes);
    wire::take_from_version(version, &mut bytes)?;
    let header = wire::Header::verify(&bytes)?;
    let head = bytes.split_to(header.head_bytes());
    let frame = wire::decode_frame(own.group, class, &header, &head, bytes.freeze())?;
    Ok(Body::Message(class, frame))
}

/// Decodes the body of a ping: addresses, each after its length.
fn addresses(mut rest: &[u8]) -> Result<Vec<String>, DecodeError> {
    let mut addresses = Vec::new();
    while !rest.is_empty() {
        let length = usize::from(rest.try_get_u16_le().map_err(|_| DecodeError::Short)?);
        if length > ADDRESS_BYTES_MAX || addresses.len() == MEMBER_ADDRESSES_MAX {
            return Err(DecodeError::Long);
        }
        let address = rest.split_off(..length).ok_or(DecodeError::Short)?;
        addresses.push(String::from_utf8_lossy(address).into_owned());
    }
    Ok(addresses)
}

fn progress(mut rest: &[u8]) -> Result<[Progress; 3], DecodeError> {
    let mut classes = [Progress::default(); 3];
    for word in classes.iter_mut().flat_map(|class| [&mut class.last, &mut class.gaps]) {
        *word = rest.try_get_u64_le().map_err(|_| DecodeError::Short)?;
    }
    if rest.is_empty() { Ok(classes) } else { Err(DecodeError::Long) }
}
