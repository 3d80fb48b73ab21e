//! The codec of log entries. `docs/internals/log-format.md` describes the layout.
//!
//! Memory, disk, network and state machine all use the same bytes, which are encoded once, when the
//! command is proposed. [`Entry::decode`] checks them whenever they come from a disk or a peer.

mod configuration;
mod split;

pub use configuration::{
    ADDRESS_BYTES_MAX, CONFIGURATION_MEMBERS_MAX, CONFIGURATION_VERSION, ConfigurationError,
    MEMBER_ADDRESSES_MAX, decode_configuration, encode_configuration,
};
pub use split::{SPLIT_COMMAND_BYTES_MAX, Split};

use bytes::{Bytes, BytesMut};
use jangada_raft::{Index, LogId, Term};

/// The size of an entry's header in bytes.
pub const HEADER_BYTES: usize = 72;

/// The largest entry, including its header. A greater length means corruption.
pub const ENTRY_BYTES_MAX: usize = 64 << 20;

/// The type of an entry. An unknown type stops the process, because skipping an entry would make
/// state machines diverge.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[repr(u8)]
pub enum EntryType {
    /// Starts a leader's term; no payload.
    NoOp = 0,
    /// A command for the state machine.
    Command = 1,
    /// A cluster configuration.
    Configuration = 2,
    /// Raises the cluster version: [`encode_version`].
    Version = 3,
    /// Forks a hosted group into two: [`Split`].
    Split = 4,
    /// Ends a hosted group; no payload.
    Delete = 5,
}

/// Identifies a proposal in the cluster: by the boot ID of the member that received it, and a
/// sequence number. The member uses it to notify the waiting client. Both are zero if no client
/// waits for the entry.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct ProposalId {
    /// Identifies one run of a member's process.
    pub boot_id: u64,
    /// The proposal's number within that run, from 1.
    pub sequence: u64,
}

/// Why bytes are not an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EntryError {
    /// Fewer bytes than a header, or than the header requires.
    #[error("the entry is truncated")]
    Short,
    /// The length field is impossible.
    #[error("the entry's length {0} is impossible")]
    Length(u32),
    /// The header's checksum does not match.
    #[error("the entry's header checksum does not match")]
    HeaderChecksum,
    /// The payload's checksum does not match.
    #[error("the entry's payload checksum does not match")]
    PayloadChecksum,
    /// A type that this version does not know.
    #[error("the entry has type {0}, which this version does not know")]
    Kind(u8),
    /// A reserved byte is not zero, so a later version wrote the entry.
    #[error("the entry's header sets bits that this version does not know")]
    Reserved,
}

/// A decoded entry header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// The entry's length in bytes, including the header.
    pub length: u32,
    /// CRC-32C of the payload.
    pub payload_crc: u32,
    /// The entry's type.
    pub kind: EntryType,
    /// The version of the command's encoding.
    pub version: u16,
    /// The group whose log the entry belongs to.
    pub group: u64,
    /// Its index and term.
    pub log_id: LogId,
    /// Milliseconds since the Unix epoch, set by the leader. Never decreases along a log.
    pub time_ms: u64,
    /// The proposal that created the entry.
    pub proposal_id: ProposalId,
    /// For how many milliseconds leaders had been able to take commands. A term may begin again at
    /// 0. No clock's jump and no outage advances it, so sessions expire by it. 0 in a no-op or a
    /// configuration.
    pub lease_time_ms: u64,
}

/// An entry without a log ID: the payload, with room for the header in front.
#[derive(Debug)]
pub struct EntryBuilder {
    buffer: BytesMut,
    kind: EntryType,
    version: u16,
    group: u64,
    proposal_id: ProposalId,
    lease_time_ms: u64,
    payload_crc: u32,
}

/// An entry: header and payload in one shared, immutable buffer.
#[derive(Clone, PartialEq, Eq)]
pub struct Entry {
    bytes: Bytes,
}

#[inline]
fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

#[inline]
fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

/// The CRC-32C of all but bytes 4 to 7, in one pass: from a zero state, leading zeros change
/// nothing, and inverting the first four bytes equals the usual initial state.
fn header_crc(header: &[u8]) -> u32 {
    let mut words = [0; HEADER_BYTES];
    words[..8].copy_from_slice(&(u64::from(!u32_at(header, 0)) << 32).to_le_bytes());
    words[8..].copy_from_slice(&header[8..HEADER_BYTES]);
    crc32c::crc32c_append(u32::MAX, &words)
}

impl EntryType {
    /// The type with this number.
    ///
    /// # Errors
    /// A number that this version does not know.
    #[inline]
    pub fn of(number: u8) -> Result<EntryType, EntryError> {
        match number {
            0 => Ok(EntryType::NoOp),
            1 => Ok(EntryType::Command),
            2 => Ok(EntryType::Configuration),
            3 => Ok(EntryType::Version),
            4 => Ok(EntryType::Split),
            5 => Ok(EntryType::Delete),
            other => Err(EntryError::Kind(other)),
        }
    }
}

/// The payload of an entry of type [`EntryType::Version`]: the cluster version from there on.
#[must_use]
pub fn encode_version(version: u16) -> [u8; 2] {
    version.to_le_bytes()
}

/// Decodes the payload of an entry of type [`EntryType::Version`]; `None` if it is invalid.
#[must_use]
pub fn decode_version(payload: &[u8]) -> Option<u16> {
    payload.try_into().ok().map(u16::from_le_bytes)
}

impl Header {
    /// Decodes and verifies a header, but not the payload.
    ///
    /// # Errors
    /// What is wrong with the bytes.
    pub fn decode(bytes: &[u8]) -> Result<Header, EntryError> {
        if bytes.len() < HEADER_BYTES {
            return Err(EntryError::Short);
        }
        if u32_at(bytes, 4) != header_crc(bytes) {
            return Err(EntryError::HeaderChecksum);
        }
        let length = u32_at(bytes, 0);
        if (length as usize) < HEADER_BYTES || length as usize > ENTRY_BYTES_MAX {
            return Err(EntryError::Length(length));
        }
        let kind = EntryType::of(bytes[12])?;
        if bytes[13] != 0 {
            return Err(EntryError::Reserved);
        }
        Ok(Header::read(bytes, kind))
    }

    /// Reads the fields of a header that has already been verified.
    #[inline]
    fn read(bytes: &[u8], kind: EntryType) -> Header {
        let bytes = &bytes[..HEADER_BYTES];
        Header {
            length: u32_at(bytes, 0),
            payload_crc: u32_at(bytes, 8),
            kind,
            version: u16::from_le_bytes([bytes[14], bytes[15]]),
            group: u64_at(bytes, 16),
            log_id: LogId { index: Index(u64_at(bytes, 24)), term: Term(u64_at(bytes, 32)) },
            time_ms: u64_at(bytes, 40),
            proposal_id: ProposalId { boot_id: u64_at(bytes, 48), sequence: u64_at(bytes, 56) },
            lease_time_ms: u64_at(bytes, 64),
        }
    }

    /// The header's bytes.
    #[must_use]
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0..4].copy_from_slice(&self.length.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.payload_crc.to_le_bytes());
        bytes[12] = self.kind as u8;
        bytes[14..16].copy_from_slice(&self.version.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.group.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.log_id.index.0.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.log_id.term.0.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.time_ms.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.proposal_id.boot_id.to_le_bytes());
        bytes[56..64].copy_from_slice(&self.proposal_id.sequence.to_le_bytes());
        bytes[64..72].copy_from_slice(&self.lease_time_ms.to_le_bytes());
        let crc = header_crc(&bytes);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
        bytes
    }
}

impl EntryBuilder {
    /// A buffer for a payload of about `capacity` bytes, with room for the header in front. Append
    /// the payload to it and pass it to [`EntryBuilder::new`].
    #[must_use]
    #[inline]
    pub fn buffer(capacity: usize) -> BytesMut {
        let mut buffer = BytesMut::with_capacity(HEADER_BYTES + capacity);
        buffer.resize(HEADER_BYTES, 0);
        buffer
    }

    /// A builder for the payload in `buffer`, which must come from [`EntryBuilder::buffer`].
    ///
    /// # Panics
    /// If the buffer is shorter than a header.
    #[must_use]
    pub fn new(
        buffer: BytesMut,
        kind: EntryType,
        version: u16,
        group: u64,
        proposal_id: ProposalId,
    ) -> EntryBuilder {
        assert!(buffer.len() >= HEADER_BYTES, "the buffer has room for the header");
        let payload_crc = crc32c::crc32c(&buffer[HEADER_BYTES..]);
        EntryBuilder { buffer, kind, version, group, proposal_id, lease_time_ms: 0, payload_crc }
    }

    /// The same entry for another proposal, without computing the payload's checksum again.
    #[must_use]
    #[inline]
    pub fn with_proposal_id(self, proposal_id: ProposalId) -> EntryBuilder {
        EntryBuilder { proposal_id, ..self }
    }

    /// The same entry with this [lease time](Header::lease_time_ms), which is otherwise 0.
    #[must_use]
    #[inline]
    pub fn with_lease_time(self, lease_time_ms: u64) -> EntryBuilder {
        EntryBuilder { lease_time_ms, ..self }
    }

    /// The size of the future entry in bytes.
    #[must_use]
    #[inline]
    pub fn entry_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// The payload.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        &self.buffer[HEADER_BYTES..]
    }

    /// The proposal that creates the entry.
    #[must_use]
    #[inline]
    pub fn proposal_id(&self) -> ProposalId {
        self.proposal_id
    }

    /// The entry's type.
    #[must_use]
    pub fn kind(&self) -> EntryType {
        self.kind
    }

    /// The version of the command's encoding.
    #[must_use]
    pub fn version(&self) -> u16 {
        self.version
    }

    /// The payload, without copying it.
    #[must_use]
    pub fn into_payload(self) -> Bytes {
        self.buffer.freeze().slice(HEADER_BYTES..)
    }

    /// Completes the entry with the log ID and time from the leader, without copying the payload.
    #[must_use]
    pub fn stamp(mut self, log_id: LogId, time_ms: u64) -> Entry {
        let length = u32::try_from(self.buffer.len()).expect("the size of a proposal is limited");
        let header = Header {
            length,
            payload_crc: self.payload_crc,
            kind: self.kind,
            version: self.version,
            group: self.group,
            log_id,
            time_ms,
            proposal_id: self.proposal_id,
            lease_time_ms: self.lease_time_ms,
        };
        self.buffer[..HEADER_BYTES].copy_from_slice(&header.encode());
        Entry { bytes: self.buffer.freeze() }
    }
}

impl Entry {
    /// Splits the first entry off `bytes`, after verifying both checksums. Nothing is copied.
    ///
    /// # Errors
    /// What is wrong with the bytes, which then stay unchanged.
    pub fn decode(bytes: &mut Bytes) -> Result<Entry, EntryError> {
        let header = Header::decode(bytes)?;
        let length = header.length as usize;
        if bytes.len() < length {
            return Err(EntryError::Short);
        }
        if crc32c::crc32c(&bytes[HEADER_BYTES..length]) != header.payload_crc {
            return Err(EntryError::PayloadChecksum);
        }
        Ok(Entry { bytes: bytes.split_to(length) })
    }

    /// The header.
    #[must_use]
    #[inline]
    pub fn header(&self) -> Header {
        Header::read(&self.bytes, self.kind())
    }

    /// Its index and term.
    #[must_use]
    #[inline]
    pub fn log_id(&self) -> LogId {
        LogId { index: Index(u64_at(&self.bytes, 24)), term: Term(u64_at(&self.bytes, 32)) }
    }

    /// The entry's type.
    #[must_use]
    #[inline]
    pub fn kind(&self) -> EntryType {
        EntryType::of(self.bytes[12]).expect("an entry is verified when it is decoded")
    }

    /// The whole entry, as encoded.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The payload.
    #[must_use]
    #[inline]
    pub fn payload(&self) -> &[u8] {
        &self.bytes[HEADER_BYTES..]
    }

    /// The payload, without copying it.
    #[must_use]
    pub fn payload_bytes(&self) -> Bytes {
        self.bytes.slice(HEADER_BYTES..)
    }
}

impl std::fmt::Debug for Entry {
    /// Omits the payload, which may contain secrets.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let LogId { index, term } = self.log_id();
        write!(f, "Entry({index} of term {term}, {} bytes)", self.bytes.len())
    }
}
