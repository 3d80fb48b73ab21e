//! Encoding: header and fixed part are written, payloads are shared.

use bytes::{BufMut, Bytes, BytesMut};
use jangada_entry::Entry;
use jangada_raft::{
    AppendOutcome, AppendRequest, Index, LogId, LogIdRange, Message, RecoverTo, RecoveryNonce,
};

use super::{
    APPEND_BYTES, CRC_OFFSET, ENTRIES_MAX, EncodeError, HEADER_BYTES, PADDING_BYTES,
    PAYLOAD_BYTES_MAX, PROPOSAL_BYTES, PROPOSALS_MAX, TERM_START_BYTES, host, kind, payloads,
    snapshot,
};
use crate::{PeerMessage, Proposal, Route};

/// An encoded message: `head`, followed by all `slices`.
#[derive(Clone, Debug)]
pub struct Encoded {
    /// The header and the fixed part.
    pub head: Bytes,
    /// The payloads, sharing the message's memory.
    pub slices: Vec<Bytes>,
}

/// The size of a message's parts in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Size {
    /// The fixed part.
    pub fixed: usize,
    /// All payloads together.
    pub payload: usize,
}

impl Size {
    /// The size of the whole message, including its header.
    #[must_use]
    pub fn total(self) -> usize {
        HEADER_BYTES + self.fixed + self.payload
    }
}

/// Encodes a message with its route.
///
/// # Errors
/// The message exceeds a limit or contradicts itself.
pub fn encode(route: Route, message: &PeerMessage) -> Result<Encoded, EncodeError> {
    let size = measure(message)?;
    let mut head = BytesMut::with_capacity(HEADER_BYTES + size.fixed);
    encode_head(route, message, size, &mut head);
    Ok(Encoded { head: head.freeze(), slices: payloads(message).cloned().collect() })
}

/// Checks whether a message can be sent, and returns its size.
///
/// # Errors
/// The message exceeds a limit or contradicts itself.
///
/// # Panics
/// If the message is a [`PeerMessage::Raft`] with a [`Message::AppendRequest`], which must be sent
/// as [`PeerMessage::Append`].
pub fn measure(message: &PeerMessage) -> Result<Size, EncodeError> {
    let fixed = match message {
        PeerMessage::Raft(message) => raft_bytes(message),
        PeerMessage::Append { request, entries } => {
            check_entries(&request.range, entries)?;
            APPEND_BYTES + TERM_START_BYTES * request.range.term_starts.len()
        }
        PeerMessage::Forward { term, proposals } => {
            check_count(proposals.len())?;
            term.map_or(0, |_| 8) + 8 + PROPOSAL_BYTES * proposals.len()
        }
        PeerMessage::ForwardRefused { term, sequences, .. } => {
            check_count(sequences.len())?;
            term.map_or(0, |_| 8) + 16 + 8 * sequences.len()
        }
        PeerMessage::Snapshot(message) => snapshot::fixed_bytes(message)?,
        PeerMessage::EntriesRequest { .. } => 24,
        PeerMessage::EntriesResponse { first, entries, .. } => {
            check_consecutive(*first, entries)?;
            32
        }
        PeerMessage::ReadIndexRequest { confirmation: Some(_), .. } => 24,
        PeerMessage::ReadIndexRequest { .. } | PeerMessage::HashRequest { .. } => 8,
        PeerMessage::HashResponse { .. } | PeerMessage::HashDiffers { .. } => 16,
        PeerMessage::ReadIndexResponse { .. } | PeerMessage::LeadershipClaim { .. } => 24,
        PeerMessage::ClaimDeclined { .. } | PeerMessage::BootCount(_) => 8,
        PeerMessage::Comparison(_) => super::comparison::BYTES,
        PeerMessage::Pulse { .. } => 8,
        PeerMessage::Ping { .. } | PeerMessage::SlowLeader { .. } => 16,
        PeerMessage::Pong(_) => 32,
        PeerMessage::Padding => PADDING_BYTES,
        // Rare, so the cost of encoding it twice does not matter.
        PeerMessage::AdminRequest { .. } | PeerMessage::AdminResponse { .. } => {
            super::admin::encode(message)?.len()
        }
        PeerMessage::LeaderCall { .. } | PeerMessage::LeaderCallResponse { .. } => {
            super::leader_call::fixed_bytes(message)?
        }
        PeerMessage::Host(message) => host::fixed_bytes(message),
    };
    let payload = payloads(message).map(Bytes::len).sum();
    if payload > PAYLOAD_BYTES_MAX {
        return Err(EncodeError::Payload(payload));
    }
    Ok(Size { fixed, payload })
}

/// Appends header and fixed part to `out`. `size` is the result of [`measure`] for the same
/// message. The [`payloads`] must follow.
///
/// # Panics
/// If `size` does not belong to the message.
pub fn encode_head(route: Route, message: &PeerMessage, size: Size, out: &mut BytesMut) {
    let start = out.len();
    let length = u32::try_from(size.total()).expect("messages are bounded by measure");
    let fixed = u32::try_from(size.fixed).expect("messages are bounded by measure");
    out.reserve(HEADER_BYTES + size.fixed);
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&length.to_le_bytes());
    header[4] = kind_of(message);
    header[8..16].copy_from_slice(&route.group.to_le_bytes());
    header[16..20].copy_from_slice(&route.from_generation.to_le_bytes());
    header[20..24].copy_from_slice(&route.to_generation.to_le_bytes());
    header[24..28].copy_from_slice(&fixed.to_le_bytes());
    out.extend_from_slice(&header);
    match message {
        PeerMessage::Raft(message) => put_raft(message, out),
        PeerMessage::Append { request, .. } => put_append(request, out),
        PeerMessage::Forward { term, proposals } => {
            term.inspect(|term| out.put_u64_le(term.0));
            put_proposals(proposals, out);
        }
        PeerMessage::ForwardRefused { term, boot_id, sequences, reason } => {
            term.inspect(|term| out.put_u64_le(term.0));
            out.put_u8(*reason as u8);
            out.put_bytes(0, 3);
            out.put_u32_le(u32::try_from(sequences.len()).expect("measure has checked the size"));
            out.put_u64_le(*boot_id);
            sequences.iter().for_each(|sequence| out.put_u64_le(*sequence));
        }
        PeerMessage::Snapshot(message) => snapshot::put(message, out),
        PeerMessage::EntriesRequest { first, last } => {
            put_log_id(*first, out);
            out.put_u64_le(last.0);
        }
        PeerMessage::EntriesResponse { first, begins, entries } => {
            put_log_id(*first, out);
            out.put_u64_le(begins.0);
            out.put_u32_le(u32::try_from(entries.len()).expect("measure has checked the size"));
            out.put_u32_le(0);
        }
        PeerMessage::ReadIndexRequest { number, confirmation } => {
            out.put_u64_le(*number);
            if let Some(confirmation) = confirmation {
                out.put_u64_le(confirmation.term.0);
                out.put_u64_le(confirmation.durable.0);
            }
        }
        PeerMessage::LeadershipClaim { term, priority, applied } => {
            out.put_u64_le(term.0);
            out.put_u64_le(applied.0);
            out.put_u32_le(*priority);
            out.put_u32_le(0);
        }
        PeerMessage::ClaimDeclined { term } => out.put_u64_le(term.0),
        PeerMessage::Ping { sent_us, wants_ping } => {
            out.put_u64_le(*sent_us);
            put_flag(*wants_ping, out);
        }
        PeerMessage::Pong(pong) => {
            out.put_u64_le(pong.sent_us);
            out.put_u64_le(pong.wall_ms);
            out.put_u64_le(pong.applied.0);
            out.put_u64_le(pong.padding_age_us);
        }
        PeerMessage::Padding => out.put_bytes(0, PADDING_BYTES),
        PeerMessage::Comparison(message) => super::comparison::encode(*message, out),
        PeerMessage::BootCount(count) => out.put_u64_le(u64::from(*count)),
        PeerMessage::Pulse { interval_us } => out.put_u64_le(u64::from(*interval_us)),
        PeerMessage::SlowLeader { term, leader_us, quorum_us } => {
            out.put_u64_le(term.0);
            out.put_u32_le(*leader_us);
            out.put_u32_le(*quorum_us);
        }
        PeerMessage::HashRequest { index } => out.put_u64_le(index.0),
        PeerMessage::HashResponse { index, hash } | PeerMessage::HashDiffers { index, hash } => {
            out.put_u64_le(index.0);
            out.put_u64_le(*hash);
        }
        PeerMessage::ReadIndexResponse { number, index } => {
            out.put_u64_le(*number);
            out.put_u64_le(index.map_or(0, |index| index.0));
            put_flag(index.is_some(), out);
        }
        PeerMessage::AdminRequest { .. } | PeerMessage::AdminResponse { .. } => {
            out.put_slice(&super::admin::encode(message).expect("checked by measure"));
        }
        PeerMessage::LeaderCall { .. } | PeerMessage::LeaderCallResponse { .. } => {
            super::leader_call::put(message, out);
        }
        PeerMessage::Host(message) => host::put(message, out),
    }
    assert_eq!(out.len() - start, HEADER_BYTES + size.fixed, "wire invariant 1");
    let crc = super::decode::head_crc(&out[start..]);
    out[start + CRC_OFFSET..start + HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
}

fn kind_of(message: &PeerMessage) -> u8 {
    match message {
        PeerMessage::Raft(Message::PreVoteRequest(_)) => kind::PRE_VOTE_REQUEST,
        PeerMessage::Raft(Message::PreVoteResponse(_)) => kind::PRE_VOTE_RESPONSE,
        PeerMessage::Raft(Message::VoteRequest(_)) => kind::VOTE_REQUEST,
        PeerMessage::Raft(Message::VoteResponse(_)) => kind::VOTE_RESPONSE,
        PeerMessage::Raft(Message::AppendResponse(_)) => kind::APPEND_RESPONSE,
        PeerMessage::Raft(Message::Heartbeat(_)) => kind::HEARTBEAT,
        PeerMessage::Raft(Message::HeartbeatResponse(_)) => kind::HEARTBEAT_RESPONSE,
        PeerMessage::Raft(Message::TimeoutNow(_)) => kind::TIMEOUT_NOW,
        PeerMessage::Raft(Message::AppendRequest(_)) | PeerMessage::Append { .. } => kind::APPEND,
        PeerMessage::Forward { term: None, .. } => kind::FORWARD,
        PeerMessage::Forward { .. } => kind::FORWARD_IN_TERM,
        PeerMessage::ForwardRefused { term: None, .. } => kind::FORWARD_REFUSED,
        PeerMessage::ForwardRefused { .. } => kind::FORWARD_IN_TERM_REFUSED,
        PeerMessage::Pulse { .. } => kind::PULSE,
        PeerMessage::SlowLeader { .. } => kind::SLOW_LEADER,
        PeerMessage::ReadIndexRequest { .. } => kind::READ_INDEX_REQUEST,
        PeerMessage::ReadIndexResponse { .. } => kind::READ_INDEX_RESPONSE,
        PeerMessage::HashRequest { .. } => kind::HASH_REQUEST,
        PeerMessage::HashResponse { .. } => kind::HASH_RESPONSE,
        PeerMessage::HashDiffers { .. } => kind::HASH_DIFFERS,
        PeerMessage::LeadershipClaim { .. } => kind::LEADERSHIP_CLAIM,
        PeerMessage::ClaimDeclined { .. } => kind::CLAIM_DECLINED,
        PeerMessage::Ping { .. } => kind::PING,
        PeerMessage::Pong(_) => kind::PONG,
        PeerMessage::Padding => kind::PADDING,
        PeerMessage::BootCount(_) => kind::BOOT_COUNT,
        PeerMessage::Comparison(_) => kind::COMPARISON,
        PeerMessage::Snapshot(message) => snapshot::kind_of(message),
        PeerMessage::EntriesRequest { .. } => kind::ENTRIES_REQUEST,
        PeerMessage::EntriesResponse { .. } => kind::ENTRIES_RESPONSE,
        PeerMessage::AdminRequest { .. } => kind::ADMIN_REQUEST,
        PeerMessage::AdminResponse { .. } => kind::ADMIN_RESPONSE,
        PeerMessage::LeaderCall { .. } => kind::LEADER_CALL,
        PeerMessage::LeaderCallResponse { .. } => kind::LEADER_CALL_RESPONSE,
        PeerMessage::Host(message) => host::kind_of(message),
    }
}

/// The size of the fixed part of a consensus message. It must match what [`put_raft`] writes.
fn raft_bytes(message: &Message) -> usize {
    match message {
        Message::TimeoutNow(_) => 8,
        Message::PreVoteRequest(_) => 24,
        Message::VoteRequest(_) | Message::VoteResponse(_) => 32,
        Message::PreVoteResponse(_) => 16,
        // The fields of a recovery are at the end, and only present if there is one.
        Message::Heartbeat(heartbeat) => 24 + heartbeat.recover_to.map_or(0, |_| 16),
        Message::HeartbeatResponse(response) => 16 + response.recovering.map_or(0, |_| 8),
        Message::AppendResponse(response) => 40 + response.recovering.map_or(0, |_| 8),
        Message::AppendRequest(_) => panic!("an AppendRequest travels as PeerMessage::Append"),
    }
}

fn put_raft(message: &Message, out: &mut BytesMut) {
    match message {
        Message::PreVoteRequest(request) => {
            out.put_u64_le(request.term.0);
            put_log_id(request.last, out);
        }
        Message::VoteRequest(request) => {
            out.put_u64_le(request.term.0);
            put_log_id(request.last, out);
            put_flag(request.transfer, out);
        }
        Message::PreVoteResponse(response) => {
            out.put_u64_le(response.term.0);
            put_flag(response.granted, out);
        }
        Message::VoteResponse(response) => {
            out.put_u64_le(response.term.0);
            put_flag(response.granted, out);
            put_log_id(response.last, out);
        }
        Message::AppendResponse(response) => {
            out.put_u64_le(response.term.0);
            let (conflict, index, hint) = match response.outcome {
                AppendOutcome::Match(index) => (false, index, LogId::default()),
                AppendOutcome::Conflict { rejected_index, hint } => (true, rejected_index, hint),
            };
            put_flag(conflict, out);
            out.put_u64_le(index.0);
            put_log_id(hint, out);
            put_recovering(response.recovering, out);
        }
        Message::Heartbeat(heartbeat) => {
            out.put_u64_le(heartbeat.term.0);
            out.put_u64_le(heartbeat.commit.0);
            out.put_u64_le(heartbeat.round.0);
            if let Some(RecoverTo { nonce, last }) = heartbeat.recover_to {
                out.put_u64_le(nonce.0);
                out.put_u64_le(last.0);
            }
        }
        Message::HeartbeatResponse(response) => {
            out.put_u64_le(response.term.0);
            out.put_u64_le(response.round.0);
            put_recovering(response.recovering, out);
        }
        Message::TimeoutNow(request) => out.put_u64_le(request.term.0),
        Message::AppendRequest(_) => panic!("an AppendRequest travels as PeerMessage::Append"),
    }
}

/// Writes the fixed part of an append: term, commit index and the log IDs of its entries.
fn put_append(request: &AppendRequest, out: &mut BytesMut) {
    let range = &request.range;
    out.put_u64_le(request.term.0);
    out.put_u64_le(request.commit.0);
    put_log_id(range.prev, out);
    out.put_u64_le(range.last.0);
    out.put_u64_le(range.first_term.0);
    out.put_u32_le(u32::try_from(range.term_starts.len()).expect("measure has checked the size"));
    out.put_u32_le(0);
    for start in &range.term_starts {
        out.put_u64_le(start.term.0);
        out.put_u64_le(start.first.0);
    }
}

/// Writes the description of each forwarded proposal. The payloads follow the fixed part.
fn put_proposals(proposals: &[Proposal], out: &mut BytesMut) {
    out.put_u32_le(u32::try_from(proposals.len()).expect("measure has checked the size"));
    out.put_u32_le(0);
    for proposal in proposals {
        let length = u32::try_from(proposal.payload.len()).expect("measure has checked the size");
        out.put_u8(proposal.kind as u8);
        out.put_u8(0);
        out.put_u16_le(proposal.version);
        out.put_u32_le(length);
        out.put_u32_le(crc32c::crc32c(&proposal.payload));
        out.put_u32_le(0);
        out.put_u64_le(proposal.proposal_id.boot_id);
        out.put_u64_le(proposal.proposal_id.sequence);
    }
}

pub(super) fn put_log_id(log_id: LogId, out: &mut BytesMut) {
    out.put_u64_le(log_id.index.0);
    out.put_u64_le(log_id.term.0);
}

fn put_recovering(recovering: Option<RecoveryNonce>, out: &mut BytesMut) {
    if let Some(nonce) = recovering {
        out.put_u64_le(nonce.0);
    }
}

fn put_flag(flag: bool, out: &mut BytesMut) {
    out.put_u8(u8::from(flag));
    out.put_bytes(0, 7);
}

fn check_count(count: usize) -> Result<(), EncodeError> {
    if count > PROPOSALS_MAX {
        return Err(EncodeError::Proposals(count));
    }
    Ok(())
}

/// Invariant 3 for the sender.
fn check_entries(range: &LogIdRange, entries: &[Entry]) -> Result<(), EncodeError> {
    if entries.len() > ENTRIES_MAX {
        return Err(EncodeError::Entries(entries.len()));
    }
    if !range.is_well_formed() || range.len() != entries.len() as u64 {
        return Err(EncodeError::LogIds);
    }
    let mut log_ids = LogIdCursor::of(range);
    if entries.iter().any(|entry| entry.log_id() != log_ids.next()) {
        return Err(EncodeError::LogIds);
    }
    Ok(())
}

/// The entries of a response are consecutive, and start with the first requested one.
fn check_consecutive(first: LogId, entries: &[Entry]) -> Result<(), EncodeError> {
    if entries.len() > ENTRIES_MAX {
        return Err(EncodeError::Entries(entries.len()));
    }
    let starts = entries.first().is_none_or(|entry| entry.log_id() == first);
    let follows = |pair: &[Entry]| pair[1].log_id().index == pair[0].log_id().index.next();
    if !starts || !entries.windows(2).all(follows) {
        return Err(EncodeError::LogIds);
    }
    Ok(())
}

/// Iterates over the log IDs of a range, in order.
pub(super) struct LogIdCursor<'a> {
    log_id: LogId,
    more: &'a [jangada_raft::TermStart],
}

impl<'a> LogIdCursor<'a> {
    pub(super) fn of(range: &'a LogIdRange) -> LogIdCursor<'a> {
        let log_id = LogId { index: range.prev.index, term: range.first_term };
        LogIdCursor { log_id, more: &range.term_starts }
    }

    /// The caller must stop at the end of the range.
    pub(super) fn next(&mut self) -> LogId {
        self.log_id.index = Index(self.log_id.index.0 + 1);
        if let Some((start, rest)) = self.more.split_first()
            && start.first == self.log_id.index
        {
            self.log_id.term = start.term;
            self.more = rest;
        }
        self.log_id
    }
}
