use jangada_entry::{Entry, EntryBuilder, EntryType, ProposalId};
use jangada_raft::{Configuration, HardState, LogId, NodeId, WriteNumber};
use jangada_wal::{Identity, MemoryDisk, Options, Recovered};

use super::*;
use crate::member::hosted::group::member_id;
use crate::member::{LogRead, LogReader, RepairCommand};

const EMPTY: Origin = Origin::Empty { term: Term(1), is_recovering: false };

fn place(group: u64, generation: u32) -> Place {
    Place { group: GroupId(group), member: member_id(generation, NodeId(1)) }
}

fn log(disk: &MemoryDisk) -> SharedLog<MemoryDisk> {
    let options = Options { segment_bytes_min: 16 << 10, seed: Some(1), ..Options::default() };
    let identity = Identity { cluster: 1, member: 1, incarnation: 1, group: 0 };
    let opened = match Wal::exists(disk).unwrap() {
        true => Wal::open(disk.clone(), options, Index(0)),
        false => Wal::create(disk.clone(), options, identity, Configuration::default()),
    };
    SharedLog::new(opened.unwrap().0)
}

fn serve_all(log: &mut SharedLog<MemoryDisk>, requests: Vec<LogRequest>) -> Vec<LogResponse> {
    let (mut requests, mut responses) = (VecDeque::from(requests), Vec::new());
    while !requests.is_empty() {
        log.serve(&mut requests, &mut responses).unwrap();
    }
    responses
}

fn opening(place: Place, origin: Origin) -> LogRequest {
    LogRequest::Open { place, last_applied: LastApplied::default(), origin }
}

fn open(log: &mut SharedLog<MemoryDisk>, place: Place, origin: Origin) -> Option<Recovered> {
    match serve_all(log, vec![opening(place, origin)]).pop() {
        Some(LogResponse::Opened(_, opened)) => opened.ok().map(|opened| opened.recovered),
        other => panic!("{other:?}"),
    }
}

fn entry(place: Place, index: u64) -> Entry {
    let (buffer, group) = (EntryBuilder::buffer(0), place.group.0);
    let builder = EntryBuilder::new(buffer, EntryType::NoOp, 1, group, ProposalId::default());
    builder.stamp(LogId { index: Index(index), term: Term(1) }, 1000)
}

fn write(place: Place, index: u64) -> (Place, LogBatch) {
    let entry = entry(place, index);
    let batch = LogBatch {
        number: WriteNumber(index),
        last: entry.log_id(),
        hard_state: HardState { term: Term(1), vote: Some(NodeId(7)) },
        metadata: None,
        reset: None,
        after: Index(index - 1),
        entries: vec![entry],
    };
    (place, batch)
}

#[test]
fn requests_of_different_groups_share_a_batch_and_those_of_one_group_stay_in_order() {
    let mut log = log(&MemoryDisk::new());
    let (root, a, b) = (place(0, 0), place(5, 1), place(6, 1));
    open(&mut log, a, EMPTY).unwrap();
    let (reader, from, last) = (LogReader::Peer(NodeId(2)), Index(1), Index(2));
    let mut requests = VecDeque::from([
        LogRequest::Write(vec![write(root, 1), write(a, 1)]),
        opening(b, EMPTY),
        LogRequest::Remove { place: place(7, 1), is_deleted: false },
        LogRequest::Write(vec![write(place(8, 1), 1), write(a, 2), write(b, 1)]),
        LogRequest::Read(a, LogRead { reader, from, last, bytes_max: 1000 }),
    ]);
    let mut responses = Vec::new();
    for expected in [4, 6, 7] {
        log.serve(&mut requests, &mut responses).unwrap();
        assert_eq!(responses.len(), expected, "{responses:?}");
    }
    let Some(LogResponse::Event(_, Event::LogRead { entries, .. })) = responses.pop() else {
        panic!("{responses:?}")
    };
    assert_eq!(entries, [entry(a, 1), entry(a, 2)]);
    assert!(log.groups().members.iter().map(|(place, _)| *place).eq([a, b]));
}

#[test]
fn creating_a_member_again_forgets_neither_its_vote_nor_its_removal() {
    let disk = MemoryDisk::new();
    let (mut first, second) = (log(&disk), place(5, 2));
    open(&mut first, second, EMPTY).unwrap();
    serve_all(&mut first, vec![LogRequest::Write(vec![write(second, 1)])]);
    assert_eq!(open(&mut first, second, EMPTY).unwrap().hard_state.vote, Some(NodeId(7)));
    assert_eq!(open(&mut first, place(5, 1), EMPTY), None);
    serve_all(&mut first, vec![LogRequest::Remove { place: second, is_deleted: false }]);
    let mut log = log(&disk);
    assert_eq!(log.groups().tombstones, [(second, false)]);
    assert_eq!(open(&mut log, second, EMPTY), None);
    assert_eq!(open(&mut log, place(5, 3), EMPTY).unwrap().hard_state.vote, None);
    serve_all(&mut log, vec![LogRequest::Remove { place: place(5, 3), is_deleted: true }]);
    assert_eq!(open(&mut log, place(5, 4), EMPTY), None);
}

#[test]
fn a_loss_marks_each_hosted_member_until_it_has_recovered_or_is_forced() {
    let disk = MemoryDisk::new();
    let (a, b) = (place(5, 1), place(6, 1));
    let requests = vec![
        opening(a, EMPTY),
        opening(b, EMPTY),
        LogRequest::Write(vec![write(a, 1), write(b, 1)]),
        LogRequest::MarkLoss,
        LogRequest::Repair(a, RepairCommand::EndRecovering),
    ];
    serve_all(&mut log(&disk), requests);
    let mut second = log(&disk);
    assert!(second.groups().has_lost && !second.wal().is_recovering());
    let recovered = open(&mut second, a, Origin::Existing).unwrap();
    assert_eq!((recovered.recovering, recovered.recovered_at), (false, Index(1)));
    assert!(open(&mut second, b, Origin::Existing).unwrap().recovering);
    let force = Origin::Forced { time_ms: 2000, clock_ms: None, command: Some(b"first".to_vec()) };
    let forced = open(&mut second, b, force.clone()).unwrap();
    assert_eq!(forced.range.last, Index(3), "the command and the configuration follow entry 1");
    assert!(forced.configuration.forced && !forced.recovering);
    assert_eq!(forced.configuration.voters, [b.member]);
    assert_eq!(last_time_ms(second.wal(), &forced).unwrap(), 2000);
    assert_eq!(open(&mut log(&disk), b, force), Some(forced), "forcing again changes nothing");
}
