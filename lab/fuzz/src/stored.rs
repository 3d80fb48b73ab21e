//! Entries, commands, rows and metadata. Commands are also applied: they come from peers, and none
//! may make a member stop or diverge.

use bytes::{BufMut, Bytes, BytesMut};
use jangada::Index;
use jangada::driver::{AppliedState, MemberMetadata, PeerIncarnations};
use jangada::identity::OwnState;
use jangada::raw::Quarantine;
use jangada_kv::fuzz::{check_command, check_member, check_row, check_row_key, row};
use jangada_kv::{
    AlarmAction, AlarmKind, COMMAND_VERSION, Command, CommittedCommand, Compare, CompareResult,
    CompareTarget, DeleteRangeRequest, MemberAttributes, Options, PutRequest, RangeRequest,
    RequestOp, SortOrder, SortTarget, TxnRequest, WriteHandle,
};

use crate::{Input, check_error_message};

/// Reads the input as one of these. Its first byte decides which.
///
/// # Panics
/// If a check fails.
pub fn check(data: &[u8]) {
    let Some((mode, rest)) = data.split_first() else { return };
    match mode % 6 {
        0 => command(rest),
        1 => commands(rest),
        2 => rows(rest),
        3 => {
            let _ = check_member(rest);
        }
        4 => notes(rest),
        _ => crate::entry::check(rest),
    }
}

fn command(data: &[u8]) {
    let payload = Bytes::copy_from_slice(data);
    if let Err(error) = check_command(&payload, COMMAND_VERSION) {
        check_error_message(&error);
    }
    let error = check_command(&payload, COMMAND_VERSION + 1);
    check_error_message(&error.expect_err("an unknown version is rejected"));
}

/// Applying commands one by one and together must give the same results and state.
fn commands(data: &[u8]) {
    let mut input = Input::new(data);
    let open = || WriteHandle::open(None, Options::default()).expect("memory opens");
    let (mut one, mut other) = (open(), open());
    let mut index = 0;
    let mut revision = 0;
    while !input.is_empty() {
        let payload = input.piece();
        index += 1;
        let entry = CommittedCommand {
            index,
            term: 1,
            time_ms: 1000 + index,
            version: COMMAND_VERSION,
            payload,
        };
        let answers = [one.apply_one(entry), other.apply_one(entry)].map(|applied| {
            applied.map(|result| (result.digest, result.reply)).inspect_err(|error| {
                check_error_message(error);
                assert_eq!(error.index, index, "the entry is named");
            })
        });
        assert_eq!(answers[0], answers[1], "members answer alike");
        let decodes = check_command(&Bytes::copy_from_slice(payload), COMMAND_VERSION);
        let refused = answers[0].as_ref().err().map(|error| error.error);
        assert_eq!(refused, decodes.err(), "only what does not decode stops a member");
        if refused.is_some() {
            return;
        }
        one.end_batch(index, Bytes::new());
        let now = one.reader().read().revision();
        assert!(revision <= now, "revisions never fall");
        revision = now;
    }
    other.end_batch(index, Bytes::new());
    let ends = [&one, &other].map(|machine| {
        let range =
            RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() };
        machine.reader().range(&range)
    });
    assert_eq!(ends[0], ends[1], "members end alike");
}

fn rows(data: &[u8]) {
    let mut input = Input::new(data);
    let tombstone = usize::from(input.byte() & 1);
    let key = input.bytes(17 + tombstone);
    let sound = check_row_key(key);
    let _ = check_row(key, input.rest());
    if !sound {
        let (key, _) = row(7, 1, b"k", b"");
        let _ = check_row(&key, input.rest());
    }
}

/// Decodes the input as an applied state and as a member's metadata. Both must round-trip.
fn notes(data: &[u8]) {
    match AppliedState::decode(data) {
        Ok(applied_state) => assert_eq!(applied_state.encode(), data, "a record has one encoding"),
        Err(error) => check_error_message(&error),
    }
    if let Some(state) = OwnState::decode(data) {
        assert_eq!(state.encode(), data, "a member's own state has one encoding");
    }
    match MemberMetadata::decode(data) {
        Ok(metadata) => {
            assert!(data.is_empty() || metadata.encode() == data, "notes have one encoding");
        }
        Err(error) => check_error_message(&error),
    }
}

fn examples() -> Vec<Command> {
    let key = Bytes::from_static(b"key");
    let put = PutRequest {
        key: key.clone(),
        value: Bytes::from_static(b"value"),
        prev_kv: true,
        ..PutRequest::default()
    };
    let delete =
        DeleteRangeRequest { key: key.clone(), range_end: b"kez"[..].into(), prev_kv: true };
    let range = RangeRequest {
        key: key.clone(),
        range_end: b"\0"[..].into(),
        limit: 2,
        revision: 1,
        sort_order: SortOrder::Descend,
        sort_target: SortTarget::Value,
        ..RangeRequest::default()
    };
    let targets = [
        CompareTarget::Version(1),
        CompareTarget::Create(2),
        CompareTarget::Mod(3),
        CompareTarget::Value(b"value"[..].into()),
        CompareTarget::Lease(0),
    ];
    let compare = targets.map(|target| Compare {
        result: CompareResult::NotEqual,
        target,
        key: key.clone(),
        range_end: Bytes::new(),
    });
    let inner = TxnRequest {
        success: vec![RequestOp::Put(PutRequest { key: b"other"[..].into(), ..put.clone() })],
        ..TxnRequest::default()
    };
    vec![
        Command::Put(put.clone()),
        Command::Put(PutRequest { lease: -7, ignore_value: true, ..put.clone() }),
        Command::Txn(TxnRequest {
            compare: compare.to_vec(),
            success: vec![RequestOp::Range(range), RequestOp::Txn(inner)],
            failure: vec![RequestOp::Put(put), RequestOp::DeleteRange(delete.clone())],
        }),
        Command::DeleteRange(delete),
        Command::Compact { revision: 2, physical: true },
        Command::Alarm { action: AlarmAction::Activate, member: 1, kind: AlarmKind::NoSpace },
        Command::Alarm { action: AlarmAction::Deactivate, member: 0, kind: AlarmKind::NoSpace },
        Command::Member(MemberAttributes {
            id: 1,
            name: "one".to_owned(),
            client_urls: vec!["http://localhost:2379".to_owned()],
        }),
    ]
}

/// Commands alone and in sequence, rows, members, metadata, entries.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    let mut story = BytesMut::from(&[1][..]);
    for command in examples() {
        let mut bytes = BytesMut::from(&[0][..]);
        command.encode_into(&mut bytes);
        story.put_u8(u8::try_from(bytes.len() - 1).expect("examples are short"));
        story.extend_from_slice(&bytes[1..]);
        if let Command::Member(_) = command {
            seeds.push([&[3][..], &bytes[2..]].concat());
        }
        seeds.push(bytes.to_vec());
    }
    seeds.push([&story[..], &story[1..]].concat());
    seeds.push(story.to_vec());
    for value in [&b""[..], b"value"] {
        let (key, message) = row(9, 2, b"key", value);
        seeds.push([&[2, u8::from(value.is_empty())][..], &key, &message].concat());
    }
    let mut applied_state = AppliedState::default();
    let log_id = jangada_raft::LogId { index: jangada_raft::Index(1), term: jangada_raft::Term(3) };
    applied_state.chain(log_id, 1000, 42);
    let mut incarnations = PeerIncarnations::default();
    incarnations.insert(jangada_raft::NodeId(2), 98);
    incarnations.insert(jangada_raft::NodeId(7), 99);
    seeds.push([&[4][..], &applied_state.encode()].concat());
    let quarantine = Some(Quarantine { index: Index(5), own: 6, others: 7 });
    let metadata =
        MemberMetadata { peer_incarnations: incarnations, quarantine, ..Default::default() };
    seeds.push([&[4][..], &metadata.encode()].concat());
    let own_state = OwnState {
        peer_keys: [(jangada_raft::NodeId(2), jangada_net::handshake::PublicKey([3; 32]))].into(),
        spent_seeds: vec!["a:1".to_owned()],
        joined_members: vec![4; 5],
        ..OwnState::default()
    };
    seeds.push([&[4][..], &own_state.encode()].concat());
    seeds.extend(crate::entry::seeds().iter().map(|seed| [&[5][..], seed].concat()));
    seeds
}
