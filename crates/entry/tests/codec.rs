//! Entries and configurations: encoding and decoding are inverse, and invalid bytes are rejected
//! with a reason.

use bytes::{Bytes, BytesMut};
use jangada_entry::{
    CONFIGURATION_MEMBERS_MAX, ConfigurationError, Entry, EntryBuilder, EntryError, EntryType,
    HEADER_BYTES, Header, ProposalId, decode_configuration, encode_configuration,
};
use jangada_raft::{Configuration, Index, LogId, NodeId, Term};
use proptest::prelude::*;

/// Version, group, index, term, time, boot ID, sequence. The lease time is half of the time.
type Fields = (u16, u64, u64, u64, u64, u64, u64);

fn entry(payload: &[u8], kind: EntryType, fields: Fields) -> Entry {
    let (version, group, index, term, time_ms, incarnation, sequence) = fields;
    let mut buffer = EntryBuilder::buffer(payload.len());
    buffer.extend_from_slice(payload);
    let builder = EntryBuilder::new(
        buffer,
        kind,
        version,
        group,
        ProposalId { boot_id: incarnation, sequence },
    );
    assert_eq!(builder.entry_bytes(), HEADER_BYTES + payload.len());
    assert_eq!(builder.payload(), payload);
    builder
        .with_lease_time(time_ms / 2)
        .stamp(LogId { index: Index(index), term: Term(term) }, time_ms)
}

fn sample() -> Entry {
    entry(b"a command", EntryType::Command, (3, 7, 12, 5, 1_700_000_000_000, 9, 4))
}

/// The checksum of a header, as `docs/internals/log-format.md` defines it.
fn header_crc(header: &[u8]) -> u32 {
    crc32c::crc32c(&[&header[0..4], &header[8..72]].concat())
}

/// The bytes that `docs/internals/log-format.md` specifies.
#[test]
fn entry_layout_matches_the_documented_format() {
    let entry = sample();
    let bytes = entry.bytes();
    let u64_at = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight"));
    assert_eq!(bytes[0..4], 81_u32.to_le_bytes());
    assert_eq!(bytes[4..8], header_crc(bytes).to_le_bytes());
    assert_eq!(bytes[8..12], crc32c::crc32c(b"a command").to_le_bytes());
    assert_eq!(bytes[12..16], [1, 0, 3, 0]);
    assert_eq!([16, 24, 32, 40, 48, 56].map(u64_at), [7, 12, 5, 1_700_000_000_000, 9, 4]);
    assert_eq!(u64_at(64), 850_000_000_000);
    assert_eq!(&bytes[72..], b"a command");
}

#[test]
fn each_flipped_bit_of_an_entry_is_detected() {
    let entry = sample();
    for bit in 0..entry.bytes().len() * 8 {
        let mut bytes = BytesMut::from(&entry.bytes()[..]);
        bytes[bit / 8] ^= 1 << (bit % 8);
        let mut bytes = bytes.freeze();
        let before = bytes.clone();
        assert!(Entry::decode(&mut bytes).is_err(), "bit {bit}");
        assert_eq!(bytes, before, "bit {bit}");
    }
}

#[test]
fn an_unknown_entry_type_differs_from_corruption() {
    let mut header = sample().header().encode();
    header[12] = 9;
    let crc = header_crc(&header);
    header[4..8].copy_from_slice(&crc.to_le_bytes());
    assert_eq!(Header::decode(&header), Err(EntryError::Kind(9)));
}

/// Otherwise entries of a newer format could pass as known ones.
#[test]
fn a_set_reserved_byte_is_not_reported_as_corruption() {
    let mut header = sample().header().encode();
    header[13] = 1;
    let crc = header_crc(&header);
    header[4..8].copy_from_slice(&crc.to_le_bytes());
    assert_eq!(Header::decode(&header), Err(EntryError::Reserved));
}

#[test]
fn decode_rejects_unsorted_and_oversized_configurations() {
    let good = encode_configuration(&Configuration::of_voters([NodeId(1), NodeId(2)]));
    assert_eq!(good.len(), 12 + 16);
    let mut twice = good.clone();
    twice[12] = 2;
    assert_eq!(decode_configuration(&twice), Err(ConfigurationError::Order));
    let mut later = good.clone();
    later[0] = 4;
    assert_eq!(decode_configuration(&later), Err(ConfigurationError::Version(4)));
    let mut flagged = good.clone();
    flagged[1] = 2;
    assert_eq!(decode_configuration(&flagged), Err(ConfigurationError::Flags));
    let too_many = u16::try_from(CONFIGURATION_MEMBERS_MAX + 1).expect("it is small");
    let mut many = good.clone();
    many[2..4].copy_from_slice(&too_many.to_le_bytes());
    assert_eq!(decode_configuration(&many), Err(ConfigurationError::Members(too_many)));
    let mut long = good;
    long.push(0);
    let length = ConfigurationError::Length { expected: 28, actual: 29 };
    assert_eq!(decode_configuration(&long), Err(length));
}

fn kinds() -> impl Strategy<Value = EntryType> {
    prop_oneof![Just(EntryType::NoOp), Just(EntryType::Command), Just(EntryType::Configuration)]
}

fn members() -> impl Strategy<Value = Vec<NodeId>> {
    let set = prop::collection::btree_set(any::<u64>(), 0..9);
    set.prop_map(|set| set.into_iter().map(NodeId).collect())
}

proptest! {
    #[test]
    fn an_encoded_entry_decodes_to_itself(
        payload in prop::collection::vec(any::<u8>(), 0..2000),
        kind in kinds(),
        fields: Fields,
        behind in prop::collection::vec(any::<u8>(), 0..80),
    ) {
        let made = entry(&payload, kind, fields);
        let mut bytes = BytesMut::from(&made.bytes()[..]);
        bytes.extend_from_slice(&behind);
        let mut bytes = bytes.freeze();
        let read = Entry::decode(&mut bytes).expect("it was encoded");
        prop_assert_eq!(&read, &made);
        prop_assert_eq!(&bytes[..], &behind[..]);
        prop_assert_eq!(read.payload(), &payload[..]);
        prop_assert_eq!(&read.payload_bytes()[..], &payload[..]);
        let (version, group, index, term, time_ms, incarnation, sequence) = fields;
        let log_id = LogId { index: Index(index), term: Term(term) };
        let expected = Header {
            length: u32::try_from(HEADER_BYTES + payload.len()).expect("it is small"),
            payload_crc: crc32c::crc32c(&payload),
            kind,
            version,
            group,
            log_id,
            time_ms,
            lease_time_ms: time_ms / 2,
            proposal_id: ProposalId { boot_id: incarnation, sequence },
        };
        prop_assert_eq!(read.header(), expected);
        prop_assert_eq!(read.log_id(), log_id);
        prop_assert_eq!(&expected.encode()[..], &made.bytes()[..HEADER_BYTES]);
    }

    #[test]
    fn a_truncated_entry_is_rejected(
        payload in prop::collection::vec(any::<u8>(), 0..200),
        cut in any::<prop::sample::Index>(),
    ) {
        let made = entry(&payload, EntryType::Command, (1, 1, 1, 1, 1, 1, 1));
        let mut bytes = made.bytes().slice(..cut.index(made.bytes().len()));
        prop_assert_eq!(Entry::decode(&mut bytes), Err(EntryError::Short));
    }

    #[test]
    fn random_bytes_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let mut bytes = Bytes::from(bytes);
        prop_assert!(Entry::decode(&mut bytes).is_err());
    }

    #[test]
    fn random_bytes_are_a_configuration_only_if_they_encode_back(
        mut bytes in prop::collection::vec(any::<u8>(), 0..80),
        plausible: bool,
    ) {
        if plausible && bytes.len() >= 12 {
            let count = (bytes.len() - 12) / 8;
            bytes.truncate(12 + 8 * count);
            let count = u8::try_from(count).expect("it is small");
            bytes[..12].copy_from_slice(&[1, 0, count, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        }
        if let Ok(configuration) = decode_configuration(&bytes) {
            prop_assert_eq!(encode_configuration(&configuration), bytes);
        }
    }

    #[test]
    fn a_configuration_decodes_to_what_was_encoded(
        voters in members(),
        outgoing in members(),
        learners in members(),
        pending_voters in members(),
        addresses in prop::collection::btree_map(
            any::<u64>().prop_map(NodeId),
            prop::collection::vec("[a-z0-9.:/]{0,40}", 0..4),
            0..5,
        ),
        forced in any::<bool>(),
    ) {
        let configuration = Configuration { voters, outgoing, learners, pending_voters, addresses, forced };
        let bytes = encode_configuration(&configuration);
        prop_assert_eq!(decode_configuration(&bytes), Ok(configuration));
    }
}
