//! Messages for the tests.

use jangada_entry::{Entry, EntryBuilder, EntryType, ProposalId};
use jangada_net::{PeerMessage, Route};
use jangada_raft::{AppendRequest, Heartbeat, Index, LogId, LogIdRange, Message, ReadRound, Term};

pub(crate) const GROUP: u64 = 1;

/// The route within the root group.
pub(crate) const ROOT: Route = Route::root(GROUP);

/// A route within another group.
pub(crate) const HOSTED: Route = Route { group: 9, from_generation: 2, to_generation: 3 };

pub(crate) fn heartbeat(round: u64) -> PeerMessage {
    let (term, commit) = (Term(3), Index(9));
    PeerMessage::Raft(Message::Heartbeat(Heartbeat {
        term,
        commit,
        round: ReadRound(round),
        recover_to: None,
    }))
}

pub(crate) fn frame(index: u64, payload: &[u8]) -> Entry {
    let mut buffer = EntryBuilder::buffer(payload.len());
    buffer.extend_from_slice(payload);
    let builder = EntryBuilder::new(buffer, EntryType::Command, 1, GROUP, ProposalId::default());
    builder.stamp(LogId { index: Index(index), term: Term(3) }, 1_700_000_000_000)
}

pub(crate) fn append(prev: u64, payloads: &[Vec<u8>]) -> PeerMessage {
    let entries: Vec<Entry> =
        (prev + 1..).zip(payloads).map(|(index, payload)| frame(index, payload)).collect();
    let before = LogId { index: Index(prev), term: Term(3) };
    let range = match entries.last() {
        Some(last) => LogIdRange::of_term(before, Term(3), last.log_id().index),
        None => LogIdRange::empty(before),
    };
    PeerMessage::Append {
        request: AppendRequest {
            term: Term(3),
            range,
            commit: Index(prev),
            configurations: Vec::new(),
        },
        entries,
    }
}
