//! When followers learn the commit index.

use crate::single_member::{Harness, TWO, matched, propose};
use bytes::Bytes;
use jangada::driver::Event;
use jangada_entry::{EntryType, ProposalId};
use jangada_net::{PeerMessage, Proposal};

/// The gap between a client's consecutive requests.
const SOON_US: u64 = 500;

/// The number of entries and the commit index of each new append.
fn appends(harness: &mut Harness) -> Vec<(usize, u64)> {
    let append = |message: &PeerMessage| match message {
        PeerMessage::Append { request, entries } => Some((entries.len(), request.commit.0)),
        _ => None,
    };
    let appends = harness.sent_to(TWO).filter_map(append).collect();
    harness.sent.clear();
    appends
}

/// A leader whose entries 2 and 3 are committed and came shortly after one another.
fn busy() -> Harness {
    let mut harness = Harness::leader();
    harness.step([propose(1)]);
    harness.step([matched(TWO, 1, 2)]);
    assert_eq!(
        appends(&mut harness),
        [(1, 1), (0, 2)],
        "no entries came before: it is sent at once"
    );
    harness.now_us += SOON_US;
    harness.step([propose(2)]);
    harness.step([matched(TWO, 1, 3)]);
    assert_eq!(appends(&mut harness), [(1, 2)], "the next entries can carry it");
    harness
}

#[test]
fn the_next_append_carries_the_commit_index() {
    let mut harness = busy();
    harness.now_us += SOON_US;
    harness.step([propose(3)]);
    assert_eq!(appends(&mut harness), [(1, 3)]);
}

#[test]
fn followers_learn_the_commit_index_without_further_entries() {
    let mut harness = busy();
    let before_us = harness.now_us;
    while appends(&mut harness) != [(0, 3)] {
        harness.sleep();
        assert!(harness.now_us <= before_us + 2_000, "it is sent in time");
    }
}

#[test]
fn a_follower_with_a_waiting_client_learns_the_commit_index_at_once() {
    let mut harness = busy();
    harness.now_us += SOON_US;
    let proposal_id = ProposalId { boot_id: 99, sequence: 1 };
    let (kind, payload) = (EntryType::Command, Bytes::from_static(b"x"));
    let proposal = Proposal { kind, version: 1, proposal_id, payload };
    let message = PeerMessage::Forward { term: None, proposals: vec![proposal] };
    harness.step([Event::Received { from: TWO, message }]);
    harness.step([matched(TWO, 1, 4)]);
    assert_eq!(appends(&mut harness), [(1, 3), (0, 4)]);
}
