//! The codec: encoded messages decode to themselves, corrupt ones are rejected, and nothing panics.

mod admin;
mod hosts;
mod leader_calls;

use crate::common::{GROUP, append, frame, heartbeat};
use bytes::{BufMut, Bytes, BytesMut};
use jangada_entry::{Entry, EntryBuilder, EntryError, EntryType, ProposalId};
use jangada_net::wire::{self, DecodeError, EncodeError};
use jangada_net::{
    ForwardRefusal, PeerMessage, Pong, Proposal, Route, SnapshotChunk, SnapshotMessage,
    SnapshotMeta, SnapshotRefusal,
};
use jangada_raft::{
    AppendOutcome, AppendRequest, AppendResponse, Confirmation, Heartbeat, HeartbeatResponse,
    Index, LogId, LogIdRange, Message, PreVoteRequest, PreVoteResponse, ReadRound, Term,
    TimeoutNow, VoteRequest, VoteResponse,
};
use proptest::prelude::*;

fn decode(bytes: Bytes) -> Result<PeerMessage, DecodeError> {
    wire::decode(bytes).map(|(_, message)| message)
}

fn whole(group: u64, message: &PeerMessage) -> Bytes {
    routed(Route::root(group), message)
}

fn routed(route: Route, message: &PeerMessage) -> Bytes {
    let encoded = wire::encode(route, message).expect("the message is sound");
    let mut out = BytesMut::from(&encoded.head[..]);
    encoded.slices.iter().for_each(|slice| out.extend_from_slice(slice));
    out.freeze()
}

/// The same bytes with a changed fixed part and a corrected checksum.
fn reseal(message: &[u8], change: impl FnOnce(&mut [u8])) -> Bytes {
    let mut bytes = message.to_vec();
    let fixed = u32::from_le_bytes(bytes[24..28].try_into().expect("four bytes")) as usize;
    change(&mut bytes);
    let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes[..28]), &bytes[32..32 + fixed]);
    bytes[28..32].copy_from_slice(&crc.to_le_bytes());
    bytes.into()
}

prop_compose! {
    fn log_id()(index in 0..1_u64 << 40, term in 0..1_u64 << 40) -> LogId {
        LogId { index: Index(index), term: Term(term) }
    }
}

prop_compose! {
    /// Entries after a random log ID, with terms that sometimes increase.
    fn entries()(
        prev in log_id(),
        steps in prop::collection::vec(
            (0..3_u64, prop::collection::vec(any::<u8>(), 0..40)),
            0..20,
        ),
        commit in 0..1_u64 << 40,
        above in 0..5_u64,
    ) -> PeerMessage {
        let mut range = LogIdRange::empty(prev);
        let mut entries: Vec<Entry> = Vec::new();
        let mut term = prev.term.0;
        for (step, payload) in steps {
            term += step / 2;
            range.push(Term(term));
            let mut buffer = EntryBuilder::buffer(payload.len());
            buffer.extend_from_slice(&payload);
            let proposal_id = ProposalId { boot_id: step, sequence: term };
            let builder = EntryBuilder::new(buffer, EntryType::Command, 1, GROUP, proposal_id);
            entries.push(builder.stamp(range.last_log_id(), 5));
        }
        let request = AppendRequest { term: Term(term + above), range, commit: Index(commit), configurations: Vec::new() };
        PeerMessage::Append { request, entries }
    }
}

prop_compose! {
    fn proposal()(
        kind in 0..6_u8,
        version in any::<u16>(),
        incarnation in any::<u64>(),
        sequence in any::<u64>(),
        payload in prop::collection::vec(any::<u8>(), 0..60),
    ) -> Proposal {
        Proposal {
            kind: EntryType::of(kind).expect("a known kind"),
            version,
            proposal_id: ProposalId { boot_id: incarnation, sequence },
            payload: payload.into(),
        }
    }
}

fn raft() -> impl Strategy<Value = Message> {
    let number = 0..1_u64 << 62;
    prop_oneof![
        (number.clone(), log_id()).prop_map(|(term, last)| {
            Message::PreVoteRequest(PreVoteRequest { term: Term(term), last })
        }),
        (number.clone(), any::<bool>()).prop_map(|(term, granted)| {
            Message::PreVoteResponse(PreVoteResponse { term: Term(term), granted })
        }),
        (number.clone(), log_id(), any::<bool>()).prop_map(|(term, last, transfer)| {
            Message::VoteRequest(VoteRequest { term: Term(term), last, transfer })
        }),
        number.clone().prop_map(|term| Message::TimeoutNow(TimeoutNow { term: Term(term) })),
        (number.clone(), any::<bool>(), log_id()).prop_map(|(term, granted, last)| {
            Message::VoteResponse(VoteResponse { term: Term(term), granted, last })
        }),
        (number.clone(), number.clone()).prop_map(|(term, index)| {
            let outcome = AppendOutcome::Match(Index(index));
            Message::AppendResponse(AppendResponse { term: Term(term), outcome, recovering: None })
        }),
        (number.clone(), log_id(), 1..9_u64).prop_map(|(term, hint, beyond)| {
            let probe = Index(hint.index.0 + beyond);
            let outcome = AppendOutcome::Conflict { rejected_index: probe, hint };
            Message::AppendResponse(AppendResponse { term: Term(term), outcome, recovering: None })
        }),
        (number.clone(), number.clone(), number.clone()).prop_map(|(term, commit, round)| {
            let (term, commit, round) = (Term(term), Index(commit), ReadRound(round));
            Message::Heartbeat(Heartbeat { term, commit, round, recover_to: None })
        }),
        (number.clone(), number).prop_map(|(term, round)| {
            let (term, round) = (Term(term), ReadRound(round));
            Message::HeartbeatResponse(HeartbeatResponse { term, round, recovering: None })
        }),
    ]
}

fn bytes(max: usize) -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..max).prop_map(Bytes::from)
}

fn snapshot() -> impl Strategy<Value = SnapshotMessage> {
    let number = || 0..1_u64 << 62;
    let reason = prop_oneof![
        Just(SnapshotRefusal::Stale),
        Just(SnapshotRefusal::Busy),
        Just(SnapshotRefusal::Invalid)
    ];
    let meta = (log_id(), bytes(60), any::<bool>())
        .prop_map(|(last, record, resumes)| SnapshotMeta { last, record, resumes });
    let chunk = (number(), number(), number(), prop::option::of(meta), any::<bool>());
    let chunk = (chunk, bytes(20), bytes(3000)).prop_map(|(fields, resume, bytes)| {
        let (transfer, term, number, meta, is_last) = fields;
        let term = Term(term);
        SnapshotChunk { transfer, term, number, meta, is_last, resume, bytes }
    });
    prop_oneof![
        number().prop_map(|index| SnapshotMessage::Wanted { at_least: Index(index) }),
        (number(), number())
            .prop_map(|(transfer, term)| SnapshotMessage::Offer { transfer, term: Term(term) }),
        (number(), prop::option::of(bytes(20)))
            .prop_map(|(transfer, resume)| SnapshotMessage::Accept { transfer, resume }),
        chunk.prop_map(SnapshotMessage::Chunk),
        (number(), number())
            .prop_map(|(transfer, number)| SnapshotMessage::Staged { transfer, number }),
        (number(), number()).prop_map(|(transfer, last)| SnapshotMessage::Installed {
            transfer,
            last: Index(last)
        }),
        (number(), reason)
            .prop_map(|(transfer, reason)| SnapshotMessage::Refused { transfer, reason }),
    ]
}

fn any_message() -> impl Strategy<Value = PeerMessage> {
    let reason = prop_oneof![
        Just(ForwardRefusal::NotLeader),
        Just(ForwardRefusal::Busy),
        Just(ForwardRefusal::NoSpace)
    ];
    let sequences = prop::collection::vec(any::<u64>(), 0..20);
    let term = || prop::option::of((0..1_u64 << 62).prop_map(Term));
    prop_oneof![
        4 => raft().prop_map(PeerMessage::Raft),
        3 => entries(),
        3 => (term(), prop::collection::vec(proposal(), 0..10))
            .prop_map(|(term, proposals)| PeerMessage::Forward { term, proposals }),
        1 => (term(), any::<u64>(), sequences, reason).prop_map(
            |(term, boot_id, sequences, reason)| {
                PeerMessage::ForwardRefused { term, boot_id, sequences, reason }
            }
        ),
        1 => any::<u32>().prop_map(|interval_us| PeerMessage::Pulse { interval_us }),
        1 => (log_id(), any::<[u32; 2]>()).prop_map(|(LogId { term, .. }, [leader_us, quorum_us])| {
            PeerMessage::SlowLeader { term, leader_us, quorum_us }
        }),
        1 => (any::<u64>(), prop::option::of((0..1_u64 << 62, 0..1_u64 << 62))).prop_map(
            |(number, said)| {
                let confirmation = said
                    .map(|(term, index)| Confirmation { term: Term(term), durable: Index(index) });
                PeerMessage::ReadIndexRequest { number, confirmation }
            }
        ),
        1 => (any::<u64>(), prop::option::of(0..1_u64 << 62)).prop_map(|(number, index)| {
            PeerMessage::ReadIndexResponse { number, index: index.map(Index) }
        }),
        1 => any::<(u64, bool)>()
            .prop_map(|(sent_us, wants_ping)| PeerMessage::Ping { sent_us, wants_ping }),
        1 => (any::<[u64; 3]>(), 0..1_u64 << 62).prop_map(|(times, applied)| {
            let [sent_us, wall_ms, padding_age_us] = times;
            PeerMessage::Pong(Pong { sent_us, wall_ms, applied: Index(applied), padding_age_us })
        }),
        1 => Just(PeerMessage::Padding),
        1 => any::<u32>().prop_map(PeerMessage::BootCount),
        3 => hosts::host_message(),
        2 => admin::ask(),
        2 => admin::answer(),
        2 => leader_calls::leader_call(),
        2 => leader_calls::leader_call_response(),
        3 => snapshot().prop_map(PeerMessage::Snapshot),
        1 => (log_id(), 0..1_u64 << 62).prop_map(|(first, last)| {
            PeerMessage::EntriesRequest { first, last: Index(last) }
        }),
        1 => entries().prop_map(|message| {
            let PeerMessage::Append { entries, .. } = message else { unreachable!("entries") };
            let first = entries.first().map_or(LogId::default(), Entry::log_id);
            PeerMessage::EntriesResponse { first, begins: Index(3), entries }
        }),
        1 => (0..1_u64 << 62).prop_map(|index| PeerMessage::HashRequest { index: Index(index) }),
        1 => (0..1_u64 << 62, any::<u64>())
            .prop_map(|(index, hash)| PeerMessage::HashResponse { index: Index(index), hash }),
        1 => (0..1_u64 << 62, any::<u64>())
            .prop_map(|(index, hash)| PeerMessage::HashDiffers { index: Index(index), hash }),
        2 => (0..1_u64 << 62, any::<u64>(), any::<bool>(), 0..7_usize).prop_map(|(index, hash, is_state, choice)| {
            use jangada_net::{Comparison, Ruling, Subject};

            let (index, subject) = (Index(index), if is_state { Subject::State } else { Subject::Replies });
            let verdict = |ruling| Comparison::Verdict { subject, index, ruling };
            let all = [
                Comparison::StateRequest { index, level: hash as u16 },
                Comparison::StateResponse { index, digest: Some(hash) },
                Comparison::StateResponse { index, digest: None },
                Comparison::Reminder(subject),
                verdict(Ruling::NoMajority),
                verdict(Ruling::Majority(hash)),
                verdict(Ruling::Trusted(hash)),
            ];
            PeerMessage::Comparison(all[choice])
        }),
        1 => (log_id(), any::<u32>()).prop_map(|(LogId { term, index }, priority)| {
            PeerMessage::LeadershipClaim { term, priority, applied: index }
        }),
        1 => log_id().prop_map(|LogId { term, .. }| PeerMessage::ClaimDeclined { term }),
    ]
}

proptest! {
    /// Wire invariant 1.
    #[test]
    fn encoded_messages_decode_to_themselves(
        message in any_message(),
        (from_generation, to_generation) in any::<(u32, u32)>(),
    ) {
        let route = Route { group: GROUP, from_generation, to_generation };
        let bytes = routed(route, &message);
        prop_assert_eq!(bytes.len(), wire::measure(&message).expect("sound").total());
        prop_assert_eq!(wire::decode(bytes), Ok((route, message)));
    }

    /// Together, the checksums cover every byte.
    #[test]
    fn every_changed_bit_is_noticed(
        message in any_message(),
        at in any::<prop::sample::Index>(),
        bit in 0..8_u8,
    ) {
        let mut bytes = whole(GROUP, &message).to_vec();
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        prop_assert!(decode(bytes.into()).is_err());
    }

    #[test]
    fn truncated_messages_are_rejected(message in any_message(), at in any::<prop::sample::Index>()) {
        let bytes = whole(GROUP, &message);
        let cut = bytes.slice(..at.index(bytes.len()));
        prop_assert_eq!(decode(cut), Err(DecodeError::Short));
        let mut longer = bytes.to_vec();
        longer.push(0);
        prop_assert_eq!(decode(longer.into()), Err(DecodeError::Long));
    }

    /// Wire invariant 2. With a corrected checksum, every field must pass its own check. A message
    /// that is accepted must encode to exactly the same bytes.
    #[test]
    fn mutated_fields_are_rejected_or_round_trip(
        message in any_message(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
    ) {
        let bytes = whole(GROUP, &message);
        let fixed = wire::Header::decode(&bytes).expect("sound").fixed as usize;
        let hostile = reseal(&bytes, |bytes| {
            for (at, value) in changes {
                // The lengths stay unchanged. Truncated messages and random bytes test them.
                let at = 4 + at.index(28 + fixed);
                if !(24..32).contains(&at) {
                    bytes[at] = value;
                }
            }
        });
        if let Ok((route, message)) = wire::decode(hostile.clone()) {
            prop_assert_eq!(routed(route, &message), hostile);
        }
    }

    #[test]
    fn random_bytes_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let refused = decode(bytes.clone().into()).is_err();
        prop_assert!(refused, "{bytes:?}");
    }

    #[test]
    fn random_fixed_parts_do_not_panic(
        kind in 0..42_u8,
        fixed in prop::collection::vec(any::<u8>(), 0..200),
        payload in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        let bytes = raw(kind, &fixed, &payload);
        if let Ok(message) = decode(bytes.clone()) {
            prop_assert_eq!(whole(GROUP, &message), bytes);
        }
    }
}

/// A message of any type number, with valid lengths and a valid checksum.
fn raw(kind: u8, fixed: &[u8], payload: &[u8]) -> Bytes {
    let mut bytes = BytesMut::new();
    let length = wire::HEADER_BYTES + fixed.len() + payload.len();
    bytes.put_u32_le(u32::try_from(length).expect("small"));
    bytes.put_u8(kind);
    bytes.put_bytes(0, 3);
    bytes.put_u64_le(GROUP);
    bytes.put_bytes(0, 8);
    bytes.put_u32_le(u32::try_from(fixed.len()).expect("small"));
    bytes.put_u32_le(0);
    bytes.extend_from_slice(fixed);
    bytes.extend_from_slice(payload);
    reseal(&bytes, |_| {})
}

fn words(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

#[test]
fn decode_does_not_copy_entries() {
    let bytes = whole(GROUP, &append(4, &[vec![1; 2000], vec![2; 3000]]));
    let memory = bytes.as_ptr_range();
    let Ok(PeerMessage::Append { entries, .. }) = decode(bytes.clone()) else {
        panic!("the message is sound");
    };
    for entry in entries {
        assert!(memory.contains(&entry.bytes().as_ptr()), "an entry was copied");
    }
}

#[test]
fn encode_does_not_copy_entries() {
    let message = append(4, &[vec![1; 10], vec![2; 3000]]);
    let PeerMessage::Append { entries, .. } = &message else { panic!("it is an append") };
    let encoded = wire::encode(Route::root(GROUP), &message).expect("the message is sound");
    assert_eq!(encoded.slices.len(), 2);
    for (entry, slice) in entries.iter().zip(&encoded.slices) {
        assert_eq!(entry.bytes().as_ptr(), slice.as_ptr(), "an entry was copied");
    }
}

#[test]
fn malformed_messages_get_specific_errors() {
    let beat = whole(GROUP, &heartbeat(1));
    let two = whole(GROUP, &append(4, &[vec![1], vec![2]]));
    let at = |bytes: &Bytes, at: usize, value: u8| reseal(bytes, |bytes| bytes[at] = value);
    let plain = |bytes: &Bytes, at: usize, value: u8| {
        let mut bytes = bytes.to_vec();
        bytes[at] = value;
        Bytes::from(bytes)
    };
    let number = u64::MAX;
    let cases = [
        (beat.slice(..20), DecodeError::Short),
        (plain(&beat, 0, 3), DecodeError::Length(3)),
        (plain(&beat, 3, 0x7F), DecodeError::Length(0x7F00_0038)),
        (plain(&beat, 26, 0xFF), DecodeError::FixedLength(0x00FF_0018)),
        (plain(&beat, 38, 9), DecodeError::Checksum),
        (plain(&beat, 16, 9), DecodeError::Checksum),
        (at(&beat, 4, 99), DecodeError::Kind(99)),
        (at(&beat, 5, 1), DecodeError::Reserved),
        (at(&beat, 6, 1), DecodeError::Reserved),
        (at(&two, 8, 9), DecodeError::Group { ours: 9, theirs: GROUP }),
        (raw(7, &words(&[1, number, 1]), &[]), DecodeError::Number(number)),
        (raw(7, &words(&[1, 1]), &[]), DecodeError::Short),
        (raw(7, &words(&[1, 1, 1, 1]), &[]), DecodeError::Short),
        (raw(7, &words(&[1, 1, 1, 1, 1, 1]), &[]), DecodeError::Long),
        (raw(7, &words(&[1, 1, 1]), &[1]), DecodeError::Long),
        (raw(4, &words(&[1, 2]), &[]), DecodeError::Choice(2)),
        (raw(4, &words(&[1, 1 << 8]), &[]), DecodeError::Reserved),
        (raw(6, &words(&[1, 1, 5, 5, 1]), &[]), DecodeError::Hint),
        (raw(6, &words(&[1, 0, 5, 4, 1]), &[]), DecodeError::Reserved),
        (raw(9, &words(&[16_385]), &[]), DecodeError::Count(16_385)),
        (raw(9, &words(&[1, 10 << 32, 0, 0, 0]), &[0; 9]), DecodeError::Short),
        (raw(9, &words(&[1, 1 << 32, 0, 0, 0]), &[7]), DecodeError::ProposalChecksum),
        (raw(9, &words(&[1, 9, 0, 0, 0]), &[]), DecodeError::Entry(EntryError::Kind(9))),
        (raw(10, &words(&[3]), &[]), DecodeError::Choice(3)),
        (raw(10, &words(&[9 << 32]), &[]), DecodeError::Short),
        (raw(12, &words(&[1, 9, 0]), &[]), DecodeError::Reserved),
        // Term, commit, prev index and term, last, first term, number of later terms.
        (raw(5, &words(&[3, 0, 5, 1, 4, 0, 0]), &[]), DecodeError::Range),
        (raw(5, &words(&[3, 0, 5, 1, 5, 1, 0]), &[]), DecodeError::Range),
        (raw(5, &words(&[3, 0, 5, 2, 6, 1, 0]), &[]), DecodeError::Range),
        (raw(5, &words(&[3, 0, 5, 1, 6, 4, 0]), &[0; 64]), DecodeError::Range),
        (raw(5, &words(&[3, 0, 5, 1, 7, 1, 1, 2, 6]), &[]), DecodeError::Range),
        (raw(5, &words(&[3, 0, 5, 1, 7, 1, 1, 1, 7]), &[]), DecodeError::Range),
        (raw(5, &words(&[3, 0, 5, 1, 7, 1, 1, 2, 8]), &[]), DecodeError::Range),
        (raw(5, &words(&[3, 0, 5, 1, 7, 1, u64::from(u32::MAX)]), &[]), DecodeError::Short),
        (raw(5, &words(&[3, 0, 0, 0, 1 << 20, 1, 0]), &[]), DecodeError::Count(1 << 20)),
        (raw(5, &words(&[3, 0, 5, 1, 6, 1, 0]), &[]), DecodeError::Entry(EntryError::Short)),
        (plain(&two, two.len() - 1, 7), DecodeError::Entry(EntryError::PayloadChecksum)),
    ];
    for (bytes, expected) in cases {
        assert_eq!(decode(bytes), Err(expected), "{expected}");
        let description = expected.to_string();
        assert!(description.is_ascii() && description.len() > 10, "{description}");
    }
}

/// Wire invariant 3.
#[test]
fn encode_and_decode_reject_entries_with_wrong_log_ids() {
    let sound = append(4, &[vec![1], vec![2]]);
    let PeerMessage::Append { request, entries } = sound.clone() else {
        panic!("it is an append");
    };
    let swapped = vec![entries[1].clone(), entries[0].clone()];
    for entries in [swapped, entries[..1].to_vec(), vec![]] {
        let message = PeerMessage::Append { request: request.clone(), entries };
        assert_eq!(wire::measure(&message), Err(EncodeError::LogIds));
    }

    let PeerMessage::Append { request: moved, .. } = append(5, &[vec![1], vec![2]]) else {
        panic!("it is an append");
    };
    let bytes = whole(GROUP, &sound);
    let renamed = reseal(&bytes, |bytes| {
        bytes[48..56].copy_from_slice(&moved.range.prev.index.0.to_le_bytes());
        bytes[64..72].copy_from_slice(&moved.range.last.0.to_le_bytes());
    });
    let log_id = |index| LogId { index: Index(index), term: Term(3) };
    let (expected, found) = (log_id(6), log_id(5));
    assert_eq!(decode(renamed), Err(DecodeError::LogId { expected, found }));
}

#[test]
fn entries_of_another_group_are_refused() {
    let bytes = whole(2, &append(4, &[vec![1]]));
    let theirs = DecodeError::Group { ours: 2, theirs: GROUP };
    assert_eq!(decode(bytes), Err(theirs));
}

#[test]
fn messages_beyond_a_limit_are_not_sent() {
    let many = PeerMessage::ForwardRefused {
        term: None,
        boot_id: 1,
        sequences: vec![1; wire::PROPOSALS_MAX + 1],
        reason: ForwardRefusal::Busy,
    };
    assert_eq!(wire::measure(&many), Err(EncodeError::Proposals(wire::PROPOSALS_MAX + 1)));
    let entries = append(0, &vec![vec![]; wire::ENTRIES_MAX + 1]);
    assert_eq!(wire::measure(&entries), Err(EncodeError::Entries(wire::ENTRIES_MAX + 1)));
    let payload = Bytes::from(vec![0; wire::PAYLOAD_BYTES_MAX / 2 + 1]);
    let proposal = Proposal {
        kind: EntryType::Command,
        version: 1,
        proposal_id: ProposalId::default(),
        payload,
    };
    let large = PeerMessage::Forward { term: None, proposals: vec![proposal.clone(), proposal] };
    assert_eq!(wire::measure(&large), Err(EncodeError::Payload(wire::PAYLOAD_BYTES_MAX + 2)));
}

#[test]
fn the_largest_messages_round_trip() {
    let mut range = LogIdRange::empty(LogId::default());
    let mut entries = Vec::new();
    for term in 1..=wire::ENTRIES_MAX as u64 {
        range.push(Term(term));
        let builder = EntryBuilder::new(
            EntryBuilder::buffer(0),
            EntryType::NoOp,
            0,
            GROUP,
            ProposalId::default(),
        );
        entries.push(builder.stamp(range.last_log_id(), 0));
    }
    let term = range.last_log_id().term;
    let request = AppendRequest { term, range, commit: Index(0), configurations: Vec::new() };
    let message = PeerMessage::Append { request, entries };
    assert!(wire::measure(&message).expect("within limits").fixed <= wire::FIXED_BYTES_MAX);
    assert_eq!(decode(whole(GROUP, &message)), Ok(message));

    let room = jangada_entry::ENTRY_BYTES_MAX - jangada_entry::HEADER_BYTES;
    let message = append(0, &[vec![3; room]]);
    assert_eq!(decode(whole(GROUP, &message)), Ok(message));
}

/// The bytes from `docs/internals/wire-format.md`. A change here breaks running clusters.
#[test]
fn the_bytes_are_the_documented_ones() {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let route = Route { group: 0x0102, from_generation: 4, to_generation: 5 };
    assert_eq!(
        hex(&routed(route, &heartbeat(0x0A0B))),
        "38000000\
         07\
         00\
         0000\
         0201000000000000\
         04000000\
         05000000\
         18000000\
         60d70a4e\
         0300000000000000\
         0900000000000000\
         0b0a000000000000"
    );
    let message = append(4, &[vec![0xEE; 3]]);
    let entry = frame(5, &[0xEE; 3]);
    assert_eq!(
        hex(&whole(GROUP, &message)),
        "a3000000\
         05\
         00\
         0000\
         0100000000000000\
         00000000\
         00000000\
         38000000\
         a84cf3c0\
         0300000000000000\
         0400000000000000\
         0400000000000000\
         0300000000000000\
         0500000000000000\
         0300000000000000\
         00000000\
         00000000"
            .to_owned()
            + &hex(entry.bytes())
    );
}
