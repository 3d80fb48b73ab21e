//! Helpers for the log's tests: entries, and a log in memory.

#![allow(dead_code)]

pub(crate) mod fault;

use jangada_entry::{Entry, EntryBuilder, EntryType, ProposalId, encode_configuration};
use jangada_raft::{Configuration, HardState, Index, LogId, NodeId, Term};
use jangada_wal::{Identity, Options};

pub(crate) const GROUP: u64 = 7;

pub(crate) fn identity() -> Identity {
    Identity { cluster: 0xc, member: 1, incarnation: 0, group: GROUP }
}

pub(crate) fn configuration() -> Configuration {
    Configuration::of_voters([NodeId(1), NodeId(2), NodeId(3)])
}

/// Small segments, so that short histories fill them.
pub(crate) fn options(seed: u64) -> Options {
    Options {
        segment_bytes_min: 4096,
        segment_bytes_max: 16384,
        spares: 1,
        seed: Some(seed),
        ..Options::default()
    }
}

/// Like [`options`], but spares are allocated instead of being written with zeros.
pub(crate) fn allocating(seed: u64) -> Options {
    Options { allocate_from_batch_bytes: 0, ..options(seed) }
}

pub(crate) fn log_id(index: u64, term: u64) -> LogId {
    LogId { index: Index(index), term: Term(term) }
}

pub(crate) fn term(term: u64) -> HardState {
    HardState { term: Term(term), vote: None }
}

pub(crate) fn vote(term: u64, vote: u64) -> HardState {
    HardState { term: Term(term), vote: Some(NodeId(vote)) }
}

/// A command with a payload that is unique to its log ID.
pub(crate) fn command(index: u64, term: u64, payload_bytes: usize) -> Entry {
    let mut buffer = EntryBuilder::buffer(payload_bytes);
    let mut state = index.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ (term << 32);
    for _ in 0..payload_bytes {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963);
        buffer.extend_from_slice(&[(state >> 33) as u8 | 1]);
    }
    let proposal_id = ProposalId { boot_id: 5, sequence: index };
    EntryBuilder::new(buffer, EntryType::Command, 1, GROUP, proposal_id)
        .stamp(log_id(index, term), 1000 + index)
}

pub(crate) fn commands(first: u64, last: u64, term: u64, payload_bytes: usize) -> Vec<Entry> {
    (first..=last).map(|index| command(index, term, payload_bytes)).collect()
}

pub(crate) fn configuration_entry(index: u64, term: u64, configuration: &Configuration) -> Entry {
    let mut buffer = EntryBuilder::buffer(64);
    buffer.extend_from_slice(&encode_configuration(configuration));
    EntryBuilder::new(buffer, EntryType::Configuration, 1, GROUP, ProposalId::default())
        .stamp(log_id(index, term), 1000 + index)
}

/// The same entry in another group.
pub(crate) fn in_group(group: u64, entry: &Entry) -> Entry {
    let header = entry.header();
    let mut buffer = EntryBuilder::buffer(entry.payload().len());
    buffer.extend_from_slice(entry.payload());
    EntryBuilder::new(buffer, header.kind, header.version, group, header.proposal_id)
        .stamp(header.log_id, header.time_ms)
}
