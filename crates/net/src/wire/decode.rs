//! Decoding: everything is verified, and payloads are not copied.

use bytes::Bytes;
use jangada_entry::{Entry, EntryType, ProposalId, decode_configuration};
use jangada_raft::{
    AppendOutcome, AppendRequest, AppendResponse, Confirmation, Heartbeat, HeartbeatResponse,
    Index, LogId, LogIdRange, Message, PreVoteRequest, PreVoteResponse, ReadRound, RecoverTo,
    RecoveryNonce, Term, TermStart, TimeoutNow, VoteRequest, VoteResponse,
};

use super::encode::LogIdCursor;
use super::{
    CRC_OFFSET, DecodeError, ENTRIES_MAX, FIXED_BYTES_MAX, HEADER_BYTES, MESSAGE_BYTES_MAX,
    NUMBER_MAX, PROPOSAL_BYTES, PROPOSALS_MAX, TERM_START_BYTES, host, kind, snapshot,
};
use crate::{ConnectionClass, ForwardRefusal, PeerMessage, Proposal, Route};

/// A decoded message header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// The message's length in bytes, including the header.
    pub length: u32,
    /// The number of its type.
    pub kind: u8,
    /// The Raft group of the message, and its two members.
    pub route: Route,
    /// The length of the fixed part in bytes.
    pub fixed: u32,
    /// CRC-32C of the header, up to this field, and the fixed part.
    pub crc: u32,
}

impl Header {
    /// Decodes a header and checks its lengths. [`decode`] verifies the checksum, once the fixed
    /// part has arrived.
    ///
    /// # Errors
    /// What is wrong with the bytes.
    pub fn decode(bytes: &[u8]) -> Result<Header, DecodeError> {
        let Some(bytes) = bytes.first_chunk::<HEADER_BYTES>() else {
            return Err(DecodeError::Short);
        };
        let mut fields = Fields(bytes);
        let length = fields.u32()?;
        if (length as usize) < HEADER_BYTES || length as usize > MESSAGE_BYTES_MAX {
            return Err(DecodeError::Length(length));
        }
        let kind = fields.u8()?;
        fields.zero(3)?;
        let route = Route {
            group: fields.u64()?,
            from_generation: fields.u32()?,
            to_generation: fields.u32()?,
        };
        let fixed = fields.u32()?;
        let crc = fields.u32()?;
        if fixed as usize > FIXED_BYTES_MAX || (length as usize) < HEADER_BYTES + fixed as usize {
            return Err(DecodeError::FixedLength(fixed));
        }
        Ok(Header { length, kind, route, fixed, crc })
    }

    /// Decodes the header of one complete message, and verifies its length and its checksum.
    pub(crate) fn verify(message: &[u8]) -> Result<Header, DecodeError> {
        let header = Header::decode(message)?;
        if message.len() < header.length as usize {
            return Err(DecodeError::Short);
        }
        if message.len() > header.length as usize {
            return Err(DecodeError::Long);
        }
        if head_crc(&message[..header.head_bytes()]) != header.crc {
            return Err(DecodeError::Checksum);
        }
        Ok(header)
    }

    /// The size of the header and the fixed part together, which is where the payloads begin.
    pub(crate) fn head_bytes(&self) -> usize {
        HEADER_BYTES + self.fixed as usize
    }
}

/// CRC-32C of a header, except for the checksum field, and of the fixed part after it.
pub(super) fn head_crc(head: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&head[..CRC_OFFSET]), &head[HEADER_BYTES..])
}

/// A received message whose header has a valid checksum, so that its group and its end are known.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame {
    /// The route in its header.
    pub route: Route,
    /// Its size in bytes, including the header.
    pub bytes: usize,
    /// The message, or why it must be dropped. The latter happens only outside the root group.
    pub message: Result<PeerMessage, DecodeError>,
}

/// Decodes and verifies one complete message of any group, including its header. Entries and
/// proposals share the memory of `bytes`.
///
/// # Errors
/// What is wrong with the bytes.
pub fn decode(bytes: Bytes) -> Result<(Route, PeerMessage), DecodeError> {
    let header = Header::verify(&bytes)?;
    let (head, payloads) = (&bytes[..header.head_bytes()], bytes.slice(header.head_bytes()..));
    Ok((header.route, decode_parts(&header, head, payloads)?))
}

/// Decodes a message for a host whose root group is `root`. `header` is the result of
/// [`Header::verify`], `head` are the bytes of header and fixed part, and `class` is the class on
/// which the message has arrived.
///
/// All groups share a connection, so one group's invalid message must not end it for the others.
/// Only an invalid message of the root group is therefore an error. So is a message of another
/// root group, which shows that the peer was started with different settings.
pub(crate) fn decode_frame(
    root: u64,
    class: ConnectionClass,
    header: &Header,
    head: &[u8],
    payloads: Bytes,
) -> Result<Frame, DecodeError> {
    let route = header.route;
    if route.group != root && route == Route::root(route.group) {
        return Err(DecodeError::Group { ours: root, theirs: route.group });
    }
    let mut message = decode_parts(header, head, payloads);
    if message.as_ref().is_ok_and(|message| message.class() != class) {
        message = Err(DecodeError::ConnectionClass);
    }
    match message {
        Err(error) if route.group == root => Err(error),
        message => Ok(Frame { route, bytes: header.length as usize, message }),
    }
}

/// Decodes what follows a verified header. No byte may be left over.
fn decode_parts(
    header: &Header,
    head: &[u8],
    mut payloads: Bytes,
) -> Result<PeerMessage, DecodeError> {
    let mut fields = Fields(&head[HEADER_BYTES..]);
    let message = decode_body(header.kind, header.route.group, &mut fields, &mut payloads)?;
    if !fields.is_empty() || !payloads.is_empty() {
        return Err(DecodeError::Long);
    }
    Ok(message)
}

/// Decodes a message of type `kind` from its fixed part and its payloads, and consumes both.
fn decode_body(
    kind: u8,
    group: u64,
    fields: &mut Fields<'_>,
    payloads: &mut Bytes,
) -> Result<PeerMessage, DecodeError> {
    let message = match kind {
        kind::PRE_VOTE_REQUEST => {
            Message::PreVoteRequest(PreVoteRequest { term: fields.term()?, last: fields.log_id()? })
        }
        kind::PRE_VOTE_RESPONSE => Message::PreVoteResponse(PreVoteResponse {
            term: fields.term()?,
            granted: fields.flag()?,
        }),
        kind::VOTE_REQUEST => {
            let (term, last) = (fields.term()?, fields.log_id()?);
            Message::VoteRequest(VoteRequest { term, last, transfer: fields.flag()? })
        }
        kind::VOTE_RESPONSE => {
            let (term, granted) = (fields.term()?, fields.flag()?);
            Message::VoteResponse(VoteResponse { term, granted, last: fields.log_id()? })
        }
        kind::APPEND => return append(group, fields, payloads),
        kind::APPEND_RESPONSE => Message::AppendResponse(append_response(fields)?),
        kind::HEARTBEAT => Message::Heartbeat(Heartbeat {
            term: fields.term()?,
            commit: fields.index()?,
            round: ReadRound(fields.number()?),
            recover_to: match fields.recovering()? {
                Some(nonce) => Some(RecoverTo { nonce, last: fields.index()? }),
                None => None,
            },
        }),
        kind::HEARTBEAT_RESPONSE => Message::HeartbeatResponse(HeartbeatResponse {
            term: fields.term()?,
            round: ReadRound(fields.number()?),
            recovering: fields.recovering()?,
        }),
        kind::TIMEOUT_NOW => Message::TimeoutNow(TimeoutNow { term: fields.term()? }),
        kind::FORWARD => return forward(None, fields, payloads),
        kind::FORWARD_IN_TERM => return forward(Some(fields.term()?), fields, payloads),
        kind::FORWARD_REFUSED => return forward_refused(None, fields),
        kind::FORWARD_IN_TERM_REFUSED => return forward_refused(Some(fields.term()?), fields),
        kind::PULSE => {
            let interval_us = fields.u32()?;
            fields.zero(4)?;
            return Ok(PeerMessage::Pulse { interval_us });
        }
        kind::SLOW_LEADER => {
            let (term, leader_us, quorum_us) = (fields.term()?, fields.u32()?, fields.u32()?);
            return Ok(PeerMessage::SlowLeader { term, leader_us, quorum_us });
        }
        kind::READ_INDEX_REQUEST => return read_index_request(fields),
        kind::READ_INDEX_RESPONSE => return read_index_response(fields),
        kind::SNAPSHOT_WANTED..=kind::SNAPSHOT_REFUSED => {
            return Ok(PeerMessage::Snapshot(snapshot::decode(kind, fields, payloads)?));
        }
        kind::ENTRIES_REQUEST => {
            let (first, last) = (fields.log_id()?, fields.index()?);
            return Ok(PeerMessage::EntriesRequest { first, last });
        }
        kind::ENTRIES_RESPONSE => return entries_response(group, fields, payloads),
        kind::ADMIN_REQUEST => return super::admin::decode_request(fields),
        kind::ADMIN_RESPONSE => return super::admin::decode_response(fields),
        kind::LEADER_CALL => return super::leader_call::leader_call(fields),
        kind::LEADER_CALL_RESPONSE => return super::leader_call::leader_call_response(fields),
        kind::HASH_REQUEST => {
            return Ok(PeerMessage::HashRequest { index: fields.index()? });
        }
        kind::HASH_RESPONSE => {
            let (index, hash) = (fields.index()?, fields.u64()?);
            return Ok(PeerMessage::HashResponse { index, hash });
        }
        kind::HASH_DIFFERS => {
            let (index, hash) = (fields.index()?, fields.u64()?);
            return Ok(PeerMessage::HashDiffers { index, hash });
        }
        kind::LEADERSHIP_CLAIM => {
            let (term, applied, priority) = (fields.term()?, fields.index()?, fields.u32()?);
            fields.zero(4)?;
            return Ok(PeerMessage::LeadershipClaim { term, priority, applied });
        }
        kind::CLAIM_DECLINED => return Ok(PeerMessage::ClaimDeclined { term: fields.term()? }),
        kind::PING => {
            return Ok(PeerMessage::Ping { sent_us: fields.u64()?, wants_ping: fields.flag()? });
        }
        kind::PONG => {
            return Ok(PeerMessage::Pong(crate::Pong {
                sent_us: fields.u64()?,
                wall_ms: fields.u64()?,
                applied: fields.index()?,
                padding_age_us: fields.u64()?,
            }));
        }
        kind::COMPARISON => return super::comparison::decode(fields).map(PeerMessage::Comparison),
        kind::BOOT_COUNT => {
            let count = fields.u32()?;
            fields.zero(4)?;
            return Ok(PeerMessage::BootCount(count));
        }
        kind::PADDING => {
            fields.zero(super::PADDING_BYTES)?;
            return Ok(PeerMessage::Padding);
        }
        kind::HOST_STATE..=kind::HOST_TROUBLED => {
            return Ok(PeerMessage::Host(host::decode(kind, fields)?));
        }
        other => return Err(DecodeError::Kind(other)),
    };
    Ok(PeerMessage::Raft(message))
}

/// Decodes an append, and checks that its entries have the log IDs of its range (invariant 3).
fn append(
    group: u64,
    fields: &mut Fields<'_>,
    payloads: &mut Bytes,
) -> Result<PeerMessage, DecodeError> {
    let term = fields.term()?;
    let commit = fields.index()?;
    let range = range(fields)?;
    if term < range.last_log_id().term {
        return Err(DecodeError::Range);
    }
    let count = usize::try_from(range.len()).expect("range has checked the count");
    let mut log_ids = LogIdCursor::of(&range);
    let mut entries = Vec::with_capacity(count.min(payloads.len() / jangada_entry::HEADER_BYTES));
    let mut configurations = Vec::new();
    for _ in 0..count {
        let entry = Entry::decode(payloads)?;
        let (expected, found) = (log_ids.next(), entry.log_id());
        if found != expected {
            return Err(DecodeError::LogId { expected, found });
        }
        let theirs = entry.header().group;
        if theirs != group {
            return Err(DecodeError::Group { ours: group, theirs });
        }
        if entry.kind() == EntryType::Configuration {
            let configuration = decode_configuration(entry.payload())?;
            configurations.push((found.index, configuration));
        }
        entries.push(entry);
    }
    Ok(PeerMessage::Append {
        request: AppendRequest { term, range, commit, configurations },
        entries,
    })
}

/// Decodes the log IDs of an append, and checks that they are consistent.
fn range(fields: &mut Fields<'_>) -> Result<LogIdRange, DecodeError> {
    let prev = fields.log_id()?;
    let last = fields.index()?;
    let first_term = fields.term()?;
    let runs = fields.u32()?;
    fields.zero(4)?;
    let count = last.0.checked_sub(prev.index.0).ok_or(DecodeError::Range)?;
    if count > (ENTRIES_MAX as u64) {
        return Err(DecodeError::Count(count));
    }
    // Allocates for the bytes that are there, and not for the claimed number.
    let mut term_starts =
        Vec::with_capacity((runs as usize).min(fields.0.len() / TERM_START_BYTES));
    for _ in 0..runs {
        term_starts.push(TermStart { term: fields.term()?, first: fields.index()? });
    }
    let range = LogIdRange { prev, last, first_term, term_starts };
    if range.is_well_formed() { Ok(range) } else { Err(DecodeError::Range) }
}

/// Decodes an acknowledgement, or a conflict with its hint.
fn append_response(fields: &mut Fields<'_>) -> Result<AppendResponse, DecodeError> {
    let term = fields.term()?;
    let conflict = fields.flag()?;
    let index = fields.index()?;
    let hint = fields.log_id()?;
    let recovering = fields.recovering()?;
    if !conflict {
        if hint != LogId::default() {
            return Err(DecodeError::Reserved);
        }
        return Ok(AppendResponse { term, outcome: AppendOutcome::Match(index), recovering });
    }
    if index <= hint.index {
        return Err(DecodeError::Hint);
    }
    Ok(AppendResponse {
        term,
        outcome: AppendOutcome::Conflict { rejected_index: index, hint },
        recovering,
    })
}

/// Decodes forwarded proposals, and verifies the checksum of each payload.
fn forward(
    term: Option<Term>,
    fields: &mut Fields<'_>,
    payloads: &mut Bytes,
) -> Result<PeerMessage, DecodeError> {
    let count = fields.count()?;
    fields.zero(4)?;
    // Allocates for the bytes that are there, and not for the claimed number.
    let mut proposals = Vec::with_capacity(count.min(fields.0.len() / PROPOSAL_BYTES));
    for _ in 0..count {
        let kind = EntryType::of(fields.u8()?)?;
        fields.zero(1)?;
        let version = fields.u16()?;
        let length = fields.u32()? as usize;
        let crc = fields.u32()?;
        fields.zero(4)?;
        let proposal_id = ProposalId { boot_id: fields.u64()?, sequence: fields.u64()? };
        if payloads.len() < length {
            return Err(DecodeError::Short);
        }
        let payload = payloads.split_to(length);
        if crc32c::crc32c(&payload) != crc {
            return Err(DecodeError::ProposalChecksum);
        }
        proposals.push(Proposal { kind, version, proposal_id, payload });
    }
    Ok(PeerMessage::Forward { term, proposals })
}

fn forward_refused(
    term: Option<Term>,
    fields: &mut Fields<'_>,
) -> Result<PeerMessage, DecodeError> {
    let reason = match fields.u8()? {
        0 => ForwardRefusal::NotLeader,
        1 => ForwardRefusal::Busy,
        2 => ForwardRefusal::NoSpace,
        other => return Err(DecodeError::Choice(other)),
    };
    fields.zero(3)?;
    let count = fields.count()?;
    let boot_id = fields.u64()?;
    let mut sequences = Vec::with_capacity(count.min(fields.0.len() / 8));
    for _ in 0..count {
        sequences.push(fields.u64()?);
    }
    Ok(PeerMessage::ForwardRefused { term, boot_id, sequences, reason })
}

fn read_index_request(fields: &mut Fields<'_>) -> Result<PeerMessage, DecodeError> {
    let number = fields.u64()?;
    if fields.0.is_empty() {
        return Ok(PeerMessage::ReadIndexRequest { number, confirmation: None });
    }
    let confirmation = Some(Confirmation { term: fields.term()?, durable: fields.index()? });
    Ok(PeerMessage::ReadIndexRequest { number, confirmation })
}

fn read_index_response(fields: &mut Fields<'_>) -> Result<PeerMessage, DecodeError> {
    let number = fields.u64()?;
    let index = fields.index()?;
    if fields.flag()? {
        return Ok(PeerMessage::ReadIndexResponse { number, index: Some(index) });
    }
    if index != Index(0) {
        return Err(DecodeError::Reserved);
    }
    Ok(PeerMessage::ReadIndexResponse { number, index: None })
}

/// Decodes the entries for a log repair, which must be consecutive from the first requested one.
fn entries_response(
    group: u64,
    fields: &mut Fields<'_>,
    payloads: &mut Bytes,
) -> Result<PeerMessage, DecodeError> {
    let (first, begins, count) = (fields.log_id()?, fields.index()?, fields.u32()?);
    fields.zero(4)?;
    if count as usize > ENTRIES_MAX {
        return Err(DecodeError::Count(u64::from(count)));
    }
    let room = (count as usize).min(payloads.len() / jangada_entry::HEADER_BYTES);
    let mut entries: Vec<Entry> = Vec::with_capacity(room);
    let mut expected = first;
    for _ in 0..count {
        let entry = Entry::decode(payloads)?;
        let found = entry.log_id();
        if found.index != expected.index || (entries.is_empty() && found != first) {
            return Err(DecodeError::LogId { expected, found });
        }
        let theirs = entry.header().group;
        if theirs != group {
            return Err(DecodeError::Group { ours: group, theirs });
        }
        expected = LogId { index: found.index.next(), term: found.term };
        entries.push(entry);
    }
    Ok(PeerMessage::EntriesResponse { first, begins, entries })
}

/// The remaining bytes of a fixed part.
pub(super) struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (taken, rest) = self.0.split_first_chunk::<N>().ok_or(DecodeError::Short)?;
        self.0 = rest;
        Ok(*taken)
    }

    pub(super) fn u8(&mut self) -> Result<u8, DecodeError> {
        Ok(self.take::<1>()?[0])
    }

    pub(super) fn u16(&mut self) -> Result<u16, DecodeError> {
        Ok(u16::from_le_bytes(self.take()?))
    }

    pub(super) fn u32(&mut self) -> Result<u32, DecodeError> {
        Ok(u32::from_le_bytes(self.take()?))
    }

    pub(super) fn u64(&mut self) -> Result<u64, DecodeError> {
        Ok(u64::from_le_bytes(self.take()?))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn rest(&mut self) -> &[u8] {
        std::mem::take(&mut self.0)
    }

    /// Skips reserved bytes, which must be zero.
    pub(super) fn zero(&mut self, bytes: usize) -> Result<(), DecodeError> {
        for _ in 0..bytes {
            if self.u8()? != 0 {
                return Err(DecodeError::Reserved);
            }
        }
        Ok(())
    }

    /// A number that counts up from 0 or 1.
    pub(super) fn number(&mut self) -> Result<u64, DecodeError> {
        let number = self.u64()?;
        if number > NUMBER_MAX {
            return Err(DecodeError::Number(number));
        }
        Ok(number)
    }

    pub(super) fn term(&mut self) -> Result<Term, DecodeError> {
        self.number().map(Term)
    }

    pub(super) fn index(&mut self) -> Result<Index, DecodeError> {
        self.number().map(Index)
    }

    /// A byte string after its length, which is at most `max`.
    pub(super) fn bytes(&mut self, max: usize) -> Result<Bytes, DecodeError> {
        let length = self.u32()? as usize;
        if length > max {
            return Err(DecodeError::Count(length as u64));
        }
        let (taken, rest) = self.0.split_at_checked(length).ok_or(DecodeError::Short)?;
        self.0 = rest;
        Ok(Bytes::copy_from_slice(taken))
    }

    pub(super) fn log_id(&mut self) -> Result<LogId, DecodeError> {
        Ok(LogId { index: self.index()?, term: self.term()? })
    }

    /// The nonce of a recovery, if any bytes remain.
    fn recovering(&mut self) -> Result<Option<RecoveryNonce>, DecodeError> {
        if self.0.is_empty() {
            return Ok(None);
        }
        Ok(Some(RecoveryNonce(self.u64()?)))
    }

    /// One byte that is 0 or 1.
    pub(super) fn bool(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(DecodeError::Choice(other)),
        }
    }

    fn flag(&mut self) -> Result<bool, DecodeError> {
        let flag = self.bool()?;
        self.zero(7)?;
        Ok(flag)
    }

    fn count(&mut self) -> Result<usize, DecodeError> {
        let count = self.u32()?;
        if count as usize > PROPOSALS_MAX {
            return Err(DecodeError::Count(u64::from(count)));
        }
        Ok(count as usize)
    }
}
