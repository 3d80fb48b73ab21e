//! Leader calls and their responses, for the codec's tests.

use bytes::Bytes;
use jangada_net::wire::{self, DecodeError, EncodeError, LEADER_CALL_BYTES_MAX};
use jangada_net::{LeaderCallRejection, PeerMessage};
use proptest::prelude::*;

use super::{decode, raw, words};

fn bytes() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from)
}

pub(crate) fn leader_call() -> impl Strategy<Value = PeerMessage> {
    (any::<u64>(), any::<u64>(), bytes())
        .prop_map(|(boot_id, number, bytes)| PeerMessage::LeaderCall { boot_id, number, bytes })
}

pub(crate) fn leader_call_response() -> impl Strategy<Value = PeerMessage> {
    let refusal = prop::sample::select(LeaderCallRejection::ALL.to_vec());
    let outcome = prop_oneof![bytes().prop_map(Ok), refusal.prop_map(Err)];
    (any::<u64>(), any::<u64>(), outcome).prop_map(|(boot_id, number, outcome)| {
        PeerMessage::LeaderCallResponse { boot_id, number, outcome }
    })
}

#[test]
fn malformed_leader_calls_are_rejected() {
    let cases = [
        (raw(29, &words(&[1]), &[]), DecodeError::Short),
        (raw(30, &words(&[1, 1]), &[]), DecodeError::Short),
        (raw(30, &words(&[1, 1, 2]), &[]), DecodeError::Choice(2)),
        (raw(30, &words(&[1, 1, 0x0301]), &[]), DecodeError::Choice(3)),
        (raw(30, &words(&[1, 1, 0x0100]), &[]), DecodeError::Reserved),
        (raw(30, &words(&[1, 1, 1 << 16]), &[]), DecodeError::Reserved),
        (raw(30, &words(&[1, 1, 1, 5]), &[]), DecodeError::Long),
        (raw(29, &vec![0; 17 + LEADER_CALL_BYTES_MAX], &[]), DecodeError::Long),
    ];
    for (bytes, expected) in cases {
        assert_eq!(decode(bytes), Err(expected), "{expected}");
    }
    let bytes = Bytes::from(vec![0; LEADER_CALL_BYTES_MAX + 1]);
    let long = PeerMessage::LeaderCall { boot_id: 1, number: 1, bytes: bytes.clone() };
    assert_eq!(wire::measure(&long), Err(EncodeError::Payload(bytes.len())));
}
