//! The codec of entries (`jangada_entry`): entries, their headers, and configurations.

use bytes::{Bytes, BytesMut};
use jangada_entry::{
    Entry, EntryBuilder, EntryType, HEADER_BYTES, Header, ProposalId, decode_configuration,
    encode_configuration,
};
use jangada_raft::{Configuration, Index, LogId, NodeId, Term};

use crate::{Input, check_error_message};

/// Decodes the input, also with corrected checksums, and encodes an entry made from it.
pub(crate) fn check(data: &[u8]) {
    check_entries(data);
    let mut sealed = data.to_vec();
    seal(&mut sealed);
    check_entries(&sealed);
    configuration(data);
    check_round_trip(data);
}

/// Corrects the checksums of the consecutive entries in `bytes`, as far as their lengths are
/// plausible.
pub(crate) fn seal(bytes: &mut [u8]) {
    let mut rest = bytes;
    while rest.len() >= HEADER_BYTES {
        let length = u32::from_le_bytes([rest[0], rest[1], rest[2], rest[3]]) as usize;
        let end = if (HEADER_BYTES..=rest.len()).contains(&length) { length } else { rest.len() };
        let payload = crc32c::crc32c(&rest[HEADER_BYTES..end]);
        rest[8..12].copy_from_slice(&payload.to_le_bytes());
        let crc = crc32c::crc32c_append(crc32c::crc32c(&rest[..4]), &rest[8..HEADER_BYTES]);
        rest[4..8].copy_from_slice(&crc.to_le_bytes());
        rest = &mut rest[end..];
    }
}

/// Whatever decodes consists of the bytes from which it came, and shares their memory.
fn check_entries(data: &[u8]) {
    let whole = Bytes::copy_from_slice(data);
    let mut bytes = whole.clone();
    loop {
        let before = bytes.clone();
        let entry = match Entry::decode(&mut bytes) {
            Ok(entry) => entry,
            Err(error) => {
                check_error_message(&error);
                assert_eq!(bytes, before, "bytes that are no frame are left as they were");
                return;
            }
        };
        let header = entry.header();
        assert_eq!(Ok(header), Header::decode(&before));
        assert_eq!(header.encode()[..], entry.bytes()[..HEADER_BYTES], "a header has one encoding");
        assert_eq!(header.length as usize, entry.bytes().len());
        assert_eq!(entry.log_id(), header.log_id);
        assert_eq!(entry.payload(), &entry.bytes()[HEADER_BYTES..]);
        assert_eq!(entry.bytes().as_ptr(), before.as_ptr(), "nothing is copied");
        assert_eq!(before.len() - bytes.len(), entry.bytes().len(), "no byte is skipped");
        if header.kind == EntryType::Configuration {
            configuration(entry.payload());
        }
    }
}

/// Whatever decodes as a configuration encodes to the same bytes.
fn configuration(data: &[u8]) {
    match decode_configuration(data) {
        Ok(configuration) => assert_eq!(encode_configuration(&configuration), data),
        Err(error) => check_error_message(&error),
    }
}

/// Whatever is encoded decodes to the same value.
fn check_round_trip(data: &[u8]) {
    let mut input = Input::new(data);
    let kind = EntryType::of(input.byte() % 3).expect("there are three kinds");
    let version = input.word();
    let group = input.number();
    let log_id = LogId { index: Index(input.number()), term: Term(input.number()) };
    let time_ms = input.number();
    let proposal_id = ProposalId { boot_id: input.number(), sequence: input.number() };
    let payload = input.rest();
    let mut buffer = EntryBuilder::buffer(payload.len());
    buffer.extend_from_slice(payload);
    let builder = EntryBuilder::new(buffer, kind, version, group, proposal_id);
    assert_eq!(builder.payload(), payload);
    let bytes_expected = builder.entry_bytes();
    let entry = builder.stamp(log_id, time_ms);
    assert_eq!(entry.bytes().len(), bytes_expected);
    let mut twice = BytesMut::from(&entry.bytes()[..]);
    twice.extend_from_slice(entry.bytes());
    let mut twice = twice.freeze();
    for _ in 0..2 {
        let decoded = Entry::decode(&mut twice).expect("what was encoded decodes");
        let header = decoded.header();
        assert_eq!((header.kind, header.version, header.group), (kind, version, group));
        assert_eq!((header.log_id, header.time_ms), (log_id, time_ms));
        assert_eq!(header.proposal_id, proposal_id);
        assert_eq!(decoded.payload(), payload);
    }
    assert!(twice.is_empty());
}

pub(crate) fn entry(kind: EntryType, index: u64, term: u64, payload: &[u8]) -> Entry {
    let mut buffer = EntryBuilder::buffer(payload.len());
    buffer.extend_from_slice(payload);
    let proposal_id = ProposalId { boot_id: 5, sequence: index };
    let log_id = LogId { index: Index(index), term: Term(term) };
    EntryBuilder::new(buffer, kind, 1, GROUP, proposal_id).stamp(log_id, 1_700_000_000_000 + index)
}

pub(crate) const GROUP: u64 = 7;

pub(crate) fn configurations() -> [Configuration; 4] {
    let members = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
    [
        Configuration::default(),
        Configuration::of_voters([NodeId(1), NodeId(2), NodeId(3)]),
        Configuration {
            voters: members(&[1, 2, 3]),
            outgoing: members(&[3, 4, u64::MAX]),
            learners: members(&[9]),
            ..Configuration::default()
        },
        Configuration { forced: true, ..Configuration::of_voters([NodeId(3)]) },
    ]
}

#[must_use]
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = vec![
        entry(EntryType::NoOp, 1, 1, &[]).bytes().to_vec(),
        entry(EntryType::Command, 2, 1, b"a command").bytes().to_vec(),
    ];
    for configuration in configurations() {
        let bytes = encode_configuration(&configuration);
        seeds.push(entry(EntryType::Configuration, 3, 2, &bytes).bytes().to_vec());
        seeds.push(bytes);
    }
    seeds.push(seeds[..3].concat());
    seeds
}
