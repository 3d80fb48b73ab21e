//! The codec of messages between members (`jangada_net::wire`).

use bytes::{BufMut, Bytes, BytesMut};
use jangada_entry::{EntryType, ProposalId};
use jangada_net::wire::{self, DecodeError, HEADER_BYTES, NUMBER_MAX};
use jangada_net::{
    AdminResponse, Comparison, ForwardRefusal, HostMessage, HostState, PeerMessage, Proposal,
    Route, Ruling, Subject, Trouble,
};
use jangada_raft::{
    AppendOutcome, AppendRequest, AppendResponse, Confirmation, Heartbeat, HeartbeatResponse,
    Index, LogId, LogIdRange, Message, NodeId, PreVoteRequest, PreVoteResponse, ReadRound, Term,
    VoteRequest, VoteResponse,
};

use crate::entry::{GROUP, entry};
use crate::{Input, check_error_message};

/// Decodes the input as a message, as it is and with correct checksums. Also encodes messages whose
/// fields come from the input, which must decode to the same.
///
/// # Panics
/// If a check fails.
pub fn check(data: &[u8]) {
    decode(Bytes::copy_from_slice(data));
    let mut sealed = data.to_vec();
    seal(&mut sealed);
    decode(sealed.into());
    let mut input = Input::new(data);
    while !input.is_empty() {
        check_round_trip(&message(&mut input));
    }
}

pub(crate) fn whole(message: &PeerMessage) -> Bytes {
    routed(Route::root(GROUP), message)
}

fn routed(route: Route, message: &PeerMessage) -> Bytes {
    let size = wire::measure(message).expect("the message is sound");
    let encoded = wire::encode(route, message).expect("the message is sound");
    let mut out = BytesMut::from(&encoded.head[..]);
    encoded.slices.iter().for_each(|slice| out.extend_from_slice(slice));
    assert_eq!(out.len(), size.total(), "a message is as long as was measured");
    out.freeze()
}

/// Whatever decodes encodes to the same bytes.
fn decode(bytes: Bytes) {
    match wire::decode(bytes.clone()) {
        Ok((route, message)) => {
            assert_eq!(routed(route, &message), bytes, "a message has one encoding");
            assert_eq!(wire::Header::decode(&bytes).map(|h| h.length as usize), Ok(bytes.len()));
            bounded(&message);
        }
        Err(error) => {
            check_error_message(&error);
            if let DecodeError::Group { ours, theirs } = error {
                let group = wire::Header::decode(&bytes).expect("the header is valid").route.group;
                assert!(ours == group && theirs != group, "only another group is refused as one");
            }
        }
    }
}

/// Numbers that could overflow by adding one are rejected.
fn bounded(message: &PeerMessage) {
    let fine = match message {
        PeerMessage::Append { request, entries } => {
            let last = request.range.last_log_id();
            assert_eq!(request.range.len(), entries.len() as u64, "wire invariant 3");
            assert!(request.range.is_well_formed() && last.term <= request.term);
            last.index.0.max(request.term.0).max(request.commit.0) <= NUMBER_MAX
        }
        PeerMessage::Raft(message) => match message {
            Message::AppendRequest(_) => false,
            Message::AppendResponse(AppendResponse { outcome, term, .. }) => match outcome {
                AppendOutcome::Match(index) => index.0.max(term.0) <= NUMBER_MAX,
                AppendOutcome::Conflict { rejected_index: probe, hint } => {
                    hint.index < *probe && probe.0.max(hint.term.0) <= NUMBER_MAX
                }
            },
            Message::Heartbeat(heartbeat) => heartbeat.round.0 <= NUMBER_MAX,
            Message::HeartbeatResponse(response) => response.round.0 <= NUMBER_MAX,
            Message::PreVoteRequest(request) => request.last.index.0 <= NUMBER_MAX,
            Message::VoteRequest(request) => request.last.index.0 <= NUMBER_MAX,
            Message::PreVoteResponse(response) => response.term.0 <= NUMBER_MAX,
            Message::VoteResponse(response) => response.term.0 <= NUMBER_MAX,
            Message::TimeoutNow(request) => request.term.0 <= NUMBER_MAX,
        },
        PeerMessage::LeadershipClaim { term, applied, .. } => term.0.max(applied.0) <= NUMBER_MAX,
        PeerMessage::ClaimDeclined { term } | PeerMessage::SlowLeader { term, .. } => {
            term.0 <= NUMBER_MAX
        }
        PeerMessage::Forward { term, .. } | PeerMessage::ForwardRefused { term, .. } => {
            term.is_none_or(|term| term.0 <= NUMBER_MAX)
        }
        PeerMessage::Comparison(Comparison::Reminder(_)) => true,
        PeerMessage::Comparison(
            Comparison::StateRequest { index, .. }
            | Comparison::StateResponse { index, .. }
            | Comparison::Verdict { index, .. },
        )
        | PeerMessage::HashRequest { index }
        | PeerMessage::HashResponse { index, .. }
        | PeerMessage::HashDiffers { index, .. } => index.0 <= NUMBER_MAX,
        PeerMessage::ReadIndexRequest { confirmation, .. } => {
            confirmation.is_none_or(|said| said.term.0.max(said.durable.0) <= NUMBER_MAX)
        }
        PeerMessage::ReadIndexResponse { index, .. } => {
            index.is_none_or(|index| index.0 <= NUMBER_MAX)
        }
        PeerMessage::AdminResponse { response: AdminResponse::Changed { index, .. }, .. } => {
            index.0 <= NUMBER_MAX
        }
        PeerMessage::EntriesRequest { first, last } => first.index.0.max(last.0) <= NUMBER_MAX,
        PeerMessage::Host(HostMessage::Create { term, split }) => {
            term.0 <= NUMBER_MAX && split.is_none_or(|(_, index)| index.0 <= NUMBER_MAX)
        }
        PeerMessage::Host(HostMessage::Present { applied }) => applied.0 <= NUMBER_MAX,
        PeerMessage::Pong(pong) => pong.applied.0 <= NUMBER_MAX,
        PeerMessage::Host(_)
        | PeerMessage::Ping { .. }
        | PeerMessage::Padding
        | PeerMessage::BootCount(_)
        | PeerMessage::EntriesResponse { .. }
        | PeerMessage::Snapshot(_)
        | PeerMessage::AdminRequest { .. }
        | PeerMessage::AdminResponse { .. }
        | PeerMessage::LeaderCall { .. }
        | PeerMessage::LeaderCallResponse { .. }
        | PeerMessage::Pulse { .. } => true,
    };
    assert!(fine, "{message:?}");
}

/// Whatever is encoded decodes to the same value.
fn check_round_trip(message: &PeerMessage) {
    let bytes = whole(message);
    let decoded = wire::decode(bytes.clone()).expect("what was encoded decodes");
    assert_eq!(decoded, (Route::root(GROUP), message.clone()), "wire invariant 1");
    let cut = bytes.slice(..bytes.len() - 1);
    assert_eq!(wire::decode(cut), Err(DecodeError::Short), "a message is whole or refused");
}

/// Corrects lengths, group and checksums, also those of the entries and proposals in it.
pub(crate) fn seal(bytes: &mut [u8]) {
    seal_for(GROUP, bytes);
}

/// As [`seal`], for a message of any group.
pub(crate) fn seal_for(group: u64, bytes: &mut [u8]) {
    if bytes.len() < HEADER_BYTES {
        return;
    }
    let length = u32::try_from(bytes.len()).expect("inputs are small");
    bytes[..4].copy_from_slice(&length.to_le_bytes());
    bytes[5..8].fill(0);
    bytes[8..16].copy_from_slice(&group.to_le_bytes());
    let rest = bytes.len() - HEADER_BYTES;
    let fixed = u32::from_le_bytes([bytes[24], bytes[25], bytes[26], bytes[27]]) as usize;
    let fixed = fixed.min(rest);
    bytes[24..28].copy_from_slice(&(fixed as u32).to_le_bytes());
    let (head, payloads) = bytes.split_at_mut(HEADER_BYTES + fixed);
    match head[4] {
        5 => crate::entry::seal(payloads),
        9 => seal_proposals(&mut head[HEADER_BYTES..], payloads),
        _ => {}
    }
    let crc = crc32c::crc32c_append(crc32c::crc32c(&head[..28]), &head[HEADER_BYTES..]);
    head[28..32].copy_from_slice(&crc.to_le_bytes());
}

fn seal_proposals(fixed: &mut [u8], payloads: &[u8]) {
    let mut payloads = payloads;
    for proposal in fixed.get_mut(8..).unwrap_or_default().as_chunks_mut::<32>().0 {
        let length =
            u32::from_le_bytes([proposal[4], proposal[5], proposal[6], proposal[7]]) as usize;
        let Some((payload, rest)) = payloads.split_at_checked(length) else { return };
        proposal[8..12].copy_from_slice(&crc32c::crc32c(payload).to_le_bytes());
        payloads = rest;
    }
}

/// A valid message whose type and fields come from the input.
pub(crate) fn message(input: &mut Input<'_>) -> PeerMessage {
    let raft = |message| PeerMessage::Raft(message);
    match input.byte() % 26 {
        0 => {
            let (term, last) = (Term(input.small()), log_id(input));
            raft(Message::PreVoteRequest(PreVoteRequest { term, last }))
        }
        1 => {
            let (term, granted) = (Term(input.small()), input.byte() & 1 == 1);
            raft(Message::PreVoteResponse(PreVoteResponse { term, granted }))
        }
        2 => {
            let (term, last) = (Term(input.small()), log_id(input));
            raft(Message::VoteRequest(VoteRequest { term, last, transfer: false }))
        }
        3 => {
            let (term, granted) = (Term(input.small()), input.byte() & 1 == 1);
            raft(Message::VoteResponse(VoteResponse { term, granted, last: log_id(input) }))
        }
        4 => {
            let (term, outcome) = (Term(input.small()), AppendOutcome::Match(Index(input.small())));
            raft(Message::AppendResponse(AppendResponse { term, outcome, recovering: None }))
        }
        5 => {
            let (term, hint) = (Term(input.small()), log_id(input));
            let beyond = hint.index.0.saturating_add(1 + u64::from(input.byte())).min(NUMBER_MAX);
            let hint = LogId { index: Index(hint.index.0.min(beyond - 1)), ..hint };
            let outcome = AppendOutcome::Conflict { rejected_index: Index(beyond), hint };
            raft(Message::AppendResponse(AppendResponse { term, outcome, recovering: None }))
        }
        6 => {
            let (term, commit) = (Term(input.small()), Index(input.small()));
            raft(Message::Heartbeat(Heartbeat {
                term,
                commit,
                round: ReadRound(input.small()),
                recover_to: None,
            }))
        }
        7 => {
            let (term, round) = (Term(input.small()), ReadRound(input.small()));
            raft(Message::HeartbeatResponse(HeartbeatResponse { term, round, recovering: None }))
        }
        8 | 9 => append(input),
        10 => PeerMessage::Forward {
            proposals: (0..input.byte() % 8).map(|_| proposal(input)).collect(),
            term: (input.byte() & 1 == 1).then(|| Term(input.small())),
        },
        11 => PeerMessage::ForwardRefused {
            reason: [ForwardRefusal::NotLeader, ForwardRefusal::Busy, ForwardRefusal::NoSpace]
                [usize::from(input.byte() % 3)],
            boot_id: input.number(),
            sequences: (0..input.byte() % 16).map(|_| input.number()).collect(),
            term: (input.byte() & 1 == 1).then(|| Term(input.small())),
        },
        12 => PeerMessage::ReadIndexRequest {
            number: input.number(),
            confirmation: (input.byte() & 1 == 1)
                .then(|| Confirmation { term: Term(input.small()), durable: Index(input.small()) }),
        },
        13 => PeerMessage::ReadIndexResponse {
            number: input.number(),
            index: (input.byte() & 1 == 1).then(|| Index(input.small())),
        },
        14 => PeerMessage::HashRequest { index: Index(input.small()) },
        15 => PeerMessage::HashResponse { index: Index(input.small()), hash: input.number() },
        16 => PeerMessage::HashDiffers { index: Index(input.small()), hash: input.number() },
        18 => PeerMessage::LeadershipClaim {
            term: Term(input.small()),
            priority: u32::from(input.byte()),
            applied: Index(input.small()),
        },
        19 => PeerMessage::ClaimDeclined { term: Term(input.small()) },
        20 => PeerMessage::Host(host_message(input)),
        21 => PeerMessage::Ping { sent_us: input.number(), wants_ping: input.byte() & 1 == 1 },
        22 => PeerMessage::Pong(jangada_net::Pong {
            sent_us: input.number(),
            wall_ms: input.number(),
            applied: Index(input.small()),
            padding_age_us: input.number(),
        }),
        23 => PeerMessage::Padding,
        24 => PeerMessage::BootCount(input.number() as u32),
        25 => PeerMessage::Comparison(comparison(input)),
        _ => {
            let (first, last) = (log_id(input), Index(input.small()));
            PeerMessage::EntriesRequest { first, last }
        }
    }
}

fn comparison(input: &mut Input<'_>) -> Comparison {
    let (index, hash, choice) = (Index(input.small()), input.number(), input.byte());
    let subject = if choice & 8 == 0 { Subject::Replies } else { Subject::State };
    let verdict = |ruling| Comparison::Verdict { subject, index, ruling };
    match choice % 8 {
        0 => Comparison::StateRequest { index, level: input.word() },
        1 => Comparison::StateResponse { index, digest: Some(hash) },
        2 => Comparison::StateResponse { index, digest: None },
        3 => Comparison::Reminder(subject),
        4 => verdict(Ruling::NoMajority),
        5 => verdict(Ruling::Majority(hash)),
        _ => verdict(Ruling::Trusted(hash)),
    }
}

fn host_message(input: &mut Input<'_>) -> HostMessage {
    match input.byte() % 8 {
        0 => HostMessage::State(HostState {
            level: input.word(),
            agreed_level: input.word(),
            lacks_quorum: input.byte() & 1 == 1,
            is_full: input.byte() & 1 == 1,
            members: u32::from(input.word()),
            leaders: u32::from(input.word()),
        }),
        1 => HostMessage::Unknown,
        2 => HostMessage::Create {
            term: Term(input.small()),
            split: (input.byte() & 1 == 1).then(|| (input.number(), Index(input.small()))),
        },
        3 => HostMessage::Probe,
        4 => HostMessage::Present { applied: Index(input.small()) },
        5 => HostMessage::Removed { term: Term(input.small()) },
        6 => HostMessage::Troubled {
            member: NodeId(input.number()),
            trouble: Trouble::ALL[usize::from(input.byte()) % Trouble::ALL.len()],
        },
        _ => HostMessage::Deleted,
    }
}

fn log_id(input: &mut Input<'_>) -> LogId {
    LogId { index: Index(input.small()), term: Term(input.small()) }
}

fn proposal(input: &mut Input<'_>) -> Proposal {
    Proposal {
        kind: EntryType::of(input.byte() % 3).expect("there are three kinds"),
        version: input.word(),
        proposal_id: ProposalId { boot_id: input.number(), sequence: input.number() },
        payload: Bytes::copy_from_slice(input.piece()),
    }
}

/// Entries after some log ID, whose terms rise now and then.
fn append(input: &mut Input<'_>) -> PeerMessage {
    let prev = log_id(input);
    // This leaves room for later entries, as in every log.
    let prev = LogId {
        index: Index(prev.index.0.min(NUMBER_MAX - 16)),
        term: Term(prev.term.0.min(NUMBER_MAX - 64)),
    };
    let mut range = LogIdRange::empty(prev);
    let mut entries = Vec::new();
    let mut term = prev.term.0;
    for _ in 0..input.byte() % 12 {
        let step = input.byte();
        term += u64::from(step & 3);
        range.push(Term(term));
        let at = range.last_log_id();
        let kind = EntryType::of(step >> 2 & 1).expect("there are three kinds");
        entries.push(entry(kind, at.index.0, at.term.0, input.piece()));
    }
    let request = AppendRequest {
        term: Term(term + 2),
        range,
        commit: Index(input.small()),
        configurations: Vec::new(),
    };
    PeerMessage::Append { request, entries }
}

/// A message of each kind, encoded, and an input that describes all of them.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let mut combined = BytesMut::new();
    let mut seeds = Vec::new();
    for kind in 0..21_u8 {
        let mut told = BytesMut::new();
        told.put_u8(kind);
        (0..40_u8).for_each(|at| told.put_u8(at.wrapping_mul(13) ^ kind));
        seeds.push(whole(&message(&mut Input::new(&told))).to_vec());
        combined.extend_from_slice(&told);
    }
    seeds.push(combined.to_vec());
    seeds
}
