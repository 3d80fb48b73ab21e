//! The encoding of the two records of a handshake.
//!
//! Both start with the magic bytes and their own length, and end with a checksum of everything
//! before it. Later versions may insert new fields before the checksum, which are skipped.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use jangada_raft::NodeId;

use super::proof::Offer;

/// The first bytes on every connection, in both directions. The line feed makes the server of a
/// text protocol respond at once, instead of waiting for more.
pub const MAGIC: [u8; 8] = *b"jangada\n";

/// The size of the shortest hello in bytes.
pub const HELLO_BYTES: usize = 80;

/// The size of the shortest reply in bytes: one without a reason.
pub const REPLY_BYTES: usize = 64;

/// The largest accepted record. It has room for fields of later versions, but limits the memory
/// that an unknown client can occupy.
pub const RECORD_BYTES_MAX: usize = 1024;

/// The longest reason of a rejection in bytes.
pub const DESCRIPTION_BYTES_MAX: usize = 512;

/// The most bytes of addresses in a hello, including their lengths. The first address that does not
/// fit is omitted, with all after it.
pub const HELLO_ADDRESSES_BYTES_MAX: usize = 768;

/// The dialer's first record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hello {
    /// The oldest version that the dialer supports.
    pub oldest: u16,
    /// The newest version that the dialer supports.
    pub newest: u16,
    /// The number of the connection class.
    pub class_number: u8,
    /// The dialer's cluster ID.
    pub cluster: u64,
    /// The dialer's member ID.
    pub from: NodeId,
    /// The member that the dialer wants to reach.
    pub to: NodeId,
    /// The incarnation of the dialer's data directory, which changes if that is lost or emptied.
    pub incarnation: u64,
    /// The boot ID of the dialer's process, which changes with each start.
    pub boot_id: u64,
    /// The expected incarnation of the member `to`, if the dialer has met it before.
    pub to_incarnation: Option<u64>,
    /// The highest feature level that the dialer's program supports; 0 if unknown.
    pub level: u16,
    /// The number of starts on the dialer's data directory; 0 if unknown.
    pub boots: u32,
    /// The dialer's addresses, so that an acceptor that does not know it can dial back.
    pub addresses: Vec<String>,
    /// See [`Advertised::replaces`].
    pub replaces: u32,
    /// The dialer's key, if it can prove its identity.
    pub offer: Option<Offer>,
}

/// The addresses that a member advertises to its peers. They differ from those in the replicated
/// member list if it has restarted elsewhere, and the list has not been corrected yet.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Advertised {
    /// The addresses.
    pub addresses: Vec<String>,
    /// The checksum ([`checksum_of`]) of the addresses in the member list that these replace. 0 if
    /// the member list takes precedence. It keeps an old announcement from undoing a later change
    /// of the list.
    pub replaces: u32,
}

impl Advertised {
    /// Whether these addresses are newer than those in the member list.
    #[must_use]
    pub fn supersedes(&self, listed: &[String]) -> bool {
        self.replaces != 0 && self.replaces == checksum_of(listed)
    }
}

/// A checksum of addresses that does not depend on their order; never 0.
#[must_use]
pub fn checksum_of(addresses: &[String]) -> u32 {
    let mut sorted: Vec<&String> = addresses.iter().collect();
    sorted.sort_unstable();

    let mut crc = 0;
    for address in sorted {
        crc = crc32c::crc32c_append(crc, address.as_bytes());
        crc = crc32c::crc32c_append(crc, b"\n");
    }
    crc.max(1)
}

/// The acceptor's response: a welcome (code 0) or a rejection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reply {
    /// 0, or the number of a [`super::RefusalCode`].
    pub code: u8,
    /// The negotiated version; 0 in a rejection.
    pub version: u16,
    /// The oldest version that the acceptor supports.
    pub oldest: u16,
    /// The newest version that the acceptor supports.
    pub newest: u16,
    /// The acceptor's cluster ID.
    pub cluster: u64,
    /// The acceptor's member ID.
    pub member: NodeId,
    /// The incarnation of the acceptor's data directory.
    pub incarnation: u64,
    /// The boot ID of the acceptor's process.
    pub boot_id: u64,
    /// The highest feature level that the acceptor's program supports; 0 if unknown.
    pub level: u16,
    /// The acceptor's boot count; 0 if unknown. With [`super::RefusalCode::OlderImage`], the count
    /// that the dialer must exceed.
    pub boots: u32,
    /// The reason for a rejection; empty in a welcome. After decoding, it has no control
    /// characters.
    pub description: String,
}

/// Why bytes are not a handshake record.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecordError {
    /// The other side uses another protocol.
    #[error("the other side does not speak the protocol between members")]
    Magic,
    /// The record's length is impossible.
    #[error("the handshake's length {0} is impossible")]
    Length(u16),
    /// The checksum does not match.
    #[error("the handshake's checksum does not match")]
    Checksum,
    /// The reason is longer than the record.
    #[error("the handshake's sentence is longer than itself")]
    Description,
    /// The addresses are invalid.
    #[error("the addresses in the handshake are no addresses")]
    Addresses,
}

impl Hello {
    /// Encodes the hello.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let addresses = put_addresses(&self.addresses);
        let mut out = start(HELLO_BYTES + addresses.len() + Offer::BYTES);
        out.put_u16_le(self.oldest);
        out.put_u16_le(self.newest);
        out.put_u8(self.class_number);
        out.put_u8(u8::from(self.to_incarnation.is_some()));
        out.put_u64_le(self.cluster);
        out.put_u64_le(self.from.0);
        out.put_u64_le(self.to.0);
        out.put_u64_le(self.incarnation);
        out.put_u64_le(self.boot_id);
        out.put_u64_le(self.to_incarnation.unwrap_or(0));
        out.put_u16_le(self.level);
        out.put_u16_le(u16::try_from(addresses.len()).expect("addresses are bounded"));
        out.put_u32_le(self.boots);
        out.put_slice(&addresses);
        out.put_u32_le(self.replaces);
        if let Some(offer) = &self.offer {
            offer.put(&mut out);
        }
        finish(out)
    }

    /// Splits a hello off the received bytes; `None` when more bytes are needed.
    ///
    /// # Errors
    /// What is wrong with the bytes, as soon as this is known.
    pub fn decode(bytes: &mut BytesMut) -> Result<Option<Hello>, RecordError> {
        let Some(mut fields) = split_record(bytes, HELLO_BYTES)? else {
            return Ok(None);
        };

        // The shortest hello has these fields, so reading them cannot fail.
        let oldest = fields.get_u16_le();
        let newest = fields.get_u16_le();
        let class_number = fields.get_u8();
        let has_incarnation = fields.get_u8() & 1 == 1;
        let cluster = fields.get_u64_le();
        let from = NodeId(fields.get_u64_le());
        let to = NodeId(fields.get_u64_le());
        let incarnation = fields.get_u64_le();
        let boot_id = fields.get_u64_le();
        let wanted = fields.get_u64_le();
        let to_incarnation = has_incarnation.then_some(wanted);
        let level = fields.get_u16_le();
        let addresses_bytes = usize::from(fields.get_u16_le());
        let boots = fields.get_u32_le();

        // From here on, the position depends on a length that the other side has chosen.
        let encoded = fields.get(..addresses_bytes).ok_or(RecordError::Addresses)?;
        let addresses = decode_addresses(encoded).ok_or(RecordError::Addresses)?;
        fields.advance(addresses_bytes);
        let replaces = fields.try_get_u32_le().map_err(|_| RecordError::Addresses)?;
        // No flag marks the offer. A later version that appends fields to a hello without one must
        // fill its place with zeros, which decode as `None`.
        let offer = Offer::decode(&fields);
        Ok(Some(Hello {
            oldest,
            newest,
            class_number,
            cluster,
            from,
            to,
            incarnation,
            boot_id,
            to_incarnation,
            level,
            boots,
            addresses,
            replaces,
            offer,
        }))
    }
}

/// Encodes addresses, each after its length; as many as there is room for.
pub(crate) fn put_addresses(addresses: &[String]) -> BytesMut {
    let mut out = BytesMut::new();
    for address in addresses {
        if out.len() + 2 + address.len() > HELLO_ADDRESSES_BYTES_MAX {
            break;
        }
        out.put_u16_le(u16::try_from(address.len()).expect("addresses are bounded"));
        out.put_slice(address.as_bytes());
    }
    out
}

/// `None` if the bytes are invalid. Addresses appear in logs, so they must not contain control
/// characters.
pub(crate) fn decode_addresses(mut bytes: &[u8]) -> Option<Vec<String>> {
    if bytes.len() > HELLO_ADDRESSES_BYTES_MAX {
        return None;
    }
    let mut addresses = Vec::new();
    while !bytes.is_empty() {
        let (length, rest) = bytes.split_first_chunk::<2>()?;
        let (text, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))?;
        let text = std::str::from_utf8(text).ok()?;
        if text.chars().any(char::is_control) {
            return None;
        }
        addresses.push(text.to_owned());
        bytes = rest;
    }
    Some(addresses)
}

impl Reply {
    /// Encodes the reply. A reason that is too long is truncated.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let description = truncate_reason(&self.description);
        let mut out = start(REPLY_BYTES + description.len());
        out.put_u8(self.code);
        out.put_u8(0);
        out.put_u16_le(self.version);
        out.put_u16_le(self.oldest);
        out.put_u16_le(self.newest);
        out.put_u64_le(self.cluster);
        out.put_u64_le(self.member.0);
        out.put_u64_le(self.incarnation);
        out.put_u64_le(self.boot_id);
        out.put_u16_le(u16::try_from(description.len()).expect("reasons are truncated"));
        out.put_u16_le(self.level);
        out.put_u16_le(0);
        out.put_slice(description.as_bytes());
        out.put_u32_le(self.boots);
        finish(out)
    }

    /// Splits a reply off the received bytes; `None` when more bytes are needed.
    ///
    /// # Errors
    /// What is wrong with the bytes, as soon as this is known.
    pub fn decode(bytes: &mut BytesMut) -> Result<Option<Reply>, RecordError> {
        let Some(mut fields) = split_record(bytes, REPLY_BYTES)? else {
            return Ok(None);
        };

        // The shortest reply has these fields, so reading them cannot fail.
        let code = fields.get_u8();
        fields.advance(1);
        let version = fields.get_u16_le();
        let oldest = fields.get_u16_le();
        let newest = fields.get_u16_le();
        let cluster = fields.get_u64_le();
        let member = NodeId(fields.get_u64_le());
        let incarnation = fields.get_u64_le();
        let boot_id = fields.get_u64_le();
        let length = usize::from(fields.get_u16_le());
        let level = fields.get_u16_le();
        fields.advance(2);

        // From here on, the position depends on a length that the other side has chosen.
        if fields.len() < length {
            return Err(RecordError::Description);
        }
        let description = sanitise_reason(&fields[..length]);
        fields.advance(length);
        let boots = fields.try_get_u32_le().map_err(|_| RecordError::Description)?;
        Ok(Some(Reply {
            code,
            version,
            oldest,
            newest,
            cluster,
            member,
            incarnation,
            boot_id,
            level,
            boots,
            description,
        }))
    }
}

/// Starts a record with the magic bytes and room for the length, which [`finish`] fills in.
fn start(capacity: usize) -> BytesMut {
    start_with(MAGIC, capacity)
}

pub(crate) fn start_with(magic: [u8; 8], capacity: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(capacity);
    out.put_slice(&magic);
    out.put_u16_le(0);
    out
}

/// Completes a record with its length and its checksum.
pub(crate) fn finish(mut out: BytesMut) -> Bytes {
    let length = u16::try_from(out.len() + 4).expect("records are bounded");
    out[8..10].copy_from_slice(&length.to_le_bytes());
    let crc = crc32c::crc32c(&out);
    out.put_u32_le(crc);
    out.freeze()
}

/// Returns the record's content between length and checksum.
fn split_record(bytes: &mut BytesMut, bytes_min: usize) -> Result<Option<Bytes>, RecordError> {
    split_record_of(MAGIC, bytes, bytes_min)
}

/// Splits one record with the magic bytes `wanted` off `bytes`, verifies it, and returns its
/// fields; `None` when more bytes are needed. Wrong magic bytes are an error as soon as the first
/// of them arrives. `bytes_min` is the size of the shortest whole record, so at least the 14 bytes
/// of magic, length and checksum.
pub(crate) fn split_record_of(
    wanted: [u8; 8],
    bytes: &mut BytesMut,
    bytes_min: usize,
) -> Result<Option<Bytes>, RecordError> {
    let arrived = bytes.len().min(MAGIC.len());
    if bytes[..arrived] != wanted[..arrived] {
        return Err(RecordError::Magic);
    }

    // The length counts the whole record. It is checked before the rest is awaited, so that a
    // stranger cannot make this side buffer much.
    if bytes.len() < MAGIC.len() + 2 {
        return Ok(None);
    }
    let length = u16::from_le_bytes([bytes[8], bytes[9]]);
    if usize::from(length) < bytes_min || usize::from(length) > RECORD_BYTES_MAX {
        return Err(RecordError::Length(length));
    }
    if bytes.len() < usize::from(length) {
        return Ok(None);
    }

    let mut record = bytes.split_to(usize::from(length)).freeze();
    let crc = record.split_off(record.len() - 4);
    if crc32c::crc32c(&record).to_le_bytes() != crc[..] {
        return Err(RecordError::Checksum);
    }
    record.advance(MAGIC.len() + 2);
    Ok(Some(record))
}

/// At most [`DESCRIPTION_BYTES_MAX`] bytes of a text, truncated between characters.
fn truncate_reason(description: &str) -> &str {
    let end = (0..=description.len().min(DESCRIPTION_BYTES_MAX))
        .rev()
        .find(|end| description.is_char_boundary(*end))
        .expect("0 is a boundary");
    &description[..end]
}

/// Truncates the other side's reason and replaces its control characters, so that it cannot forge
/// a log line.
fn sanitise_reason(description: &[u8]) -> String {
    let description =
        String::from_utf8_lossy(&description[..description.len().min(DESCRIPTION_BYTES_MAX)]);
    description.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}
