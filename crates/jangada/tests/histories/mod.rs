//! Chosen histories of one member.

use std::sync::Arc;

use jangada::driver::{Event, Log, LogBatch, MemoryLog, ReadBatch};
use jangada_entry::{Entry, EntryBuilder, EntryType, ProposalId};
use jangada_net::PeerMessage;
use jangada_raft::{
    AppendOutcome, AppendResponse, HardState, HeartbeatResponse, Index, LogId, LogIdRange, Message,
    ReadRound, RecoverTo, RecoveryNonce, Term, WriteNumber,
};

use crate::single_member::{
    Disk, Harness, Journal, PROCESS, THREE, TWO, append, at, heartbeat, matched, raft,
};

/// The read must not use the earlier process's round (like etcd #20418).
pub(crate) fn a_response_to_an_earlier_process_completes_no_read() {
    let question = |boot_id| {
        let mut harness = Harness::start_as(boot_id, MemoryLog::default(), LogIdRange::default());
        harness.connect();
        harness.step([heartbeat(TWO, 1, 0)]);
        harness.step([Event::Read(ReadBatch(1))]);
        let asked = harness.sent_to(TWO).find_map(|message| match message {
            PeerMessage::ReadIndexRequest { number, .. } => Some(*number),
            _ => None,
        });
        (harness, asked.expect("a follower asks its leader"))
    };
    let (_, before) = question(PROCESS);
    let (mut harness, _) = question(PROCESS + 1);
    let late = PeerMessage::ReadIndexResponse { number: before, index: Some(Index(0)) };
    harness.step([Event::Received { from: TWO, message: late }]);
    assert_eq!(
        harness.observed,
        [],
        "a round that was over before the read began confirms nothing"
    );
}

/// During the read, the peer reports that it lacks earlier entries, too (LogCabin #160).
pub(crate) fn entries_read_for_an_earlier_send_credit_are_not_sent() {
    let entries: Vec<Entry> = (1..=10)
        .map(|index| {
            let builder = EntryBuilder::new(
                EntryBuilder::buffer(0),
                EntryType::Command,
                1,
                0,
                ProposalId::default(),
            );
            builder.stamp(at(index, 1), 0)
        })
        .collect();
    let mut log = MemoryLog::default();
    log.append(&LogBatch {
        reset: None,
        number: WriteNumber(1),
        last: at(10, 1),
        hard_state: HardState { term: Term(1), vote: None },
        after: Index(0),
        entries,
        metadata: None,
    })
    .expect("in memory");
    let range = LogIdRange::of_term(LogId::default(), Term(1), Index(10));
    let mut harness = Harness::start(log, range);
    harness.connect();
    harness.win();
    let refuses = |probe: u64, hint: LogId| {
        let outcome = AppendOutcome::Conflict { rejected_index: Index(probe), hint };
        raft(
            THREE,
            Message::AppendResponse(AppendResponse { term: Term(2), outcome, recovering: None }),
        )
    };
    harness.disk = Disk::Stalled;
    harness.sent.clear();
    harness.step([refuses(10, at(5, 1))]);
    harness.step([refuses(5, at(2, 1))]);
    while !harness.unread.is_empty() {
        let read = harness.read();
        harness.step([read]);
    }
    let mut appends = 0;
    for message in harness.sent_to(THREE) {
        let PeerMessage::Append { request, entries } = message else { continue };
        let names = entries.iter().map(|entry| entry.log_id().index.0);
        let named = request.range.prev.index.0 + 1..=request.range.last.0;
        assert!(names.eq(named), "an append has the entries of its range");
        appends += entries.len();
    }
    assert!(appends >= 8, "the peer gets what it lacks");
}

/// Entry 2 is replaced, and committed before it is durable here. Persisting its effects by then
/// could leave a state ahead of the log.
pub(crate) fn a_durable_entry_can_be_overwritten_before_it_is_committed() {
    let mut harness = Harness::follower();
    harness.step([append(TWO, 1, at(0, 0), 2, 1)]);
    assert_eq!(harness.log_durable(), 1, "entry 2 is durable and not committed");
    harness.disk = Disk::Stalled;
    harness.step([append(THREE, 2, at(1, 1), 2, 2)]);
    assert_eq!(harness.member().status().applied_state.applied, at(2, 2));
    assert_eq!(harness.log_durable(), 1, "entry 2 of term 2 is applied and not durable here");
    let written = harness.write();
    harness.step(written);
    let written = harness.write();
    harness.step(written);
    assert_eq!(harness.log_durable(), 2);
}

/// Three entries are applied, and only the first is persisted (like etcd #10219).
pub(crate) fn the_log_is_purged_up_to_the_persisted_state() {
    let machine =
        Journal { durable: Arc::new(1.into()), has_snapshots: true, ..Journal::default() };
    let (log, range) = (MemoryLog::default(), LogIdRange::empty(LogId::default()));
    let mut harness = Harness::start_with(PROCESS, log, range, machine);
    harness.connect();
    harness.step([append(TWO, 1, at(0, 0), 3, 3)]);
    assert_eq!(harness.member().status().applied_state.applied, at(3, 1));
    harness.sleep_until(3_000_000, TWO, 1);
    assert!(!harness.purges.is_empty(), "the log is purged now and then");
    assert!(harness.purges.iter().all(|purge| purge.up_to == at(1, 1)), "{:?}", harness.purges);
}

/// A deposed leader would name too few entries, and cannot commit a new one.
pub(crate) fn a_leader_names_the_recovery_target_once_the_others_have_committed_it() {
    let mut harness = Harness::leader();
    let recovering = Some(RecoveryNonce(5));
    let answers = |from, round, recovering| {
        let response = HeartbeatResponse { term: Term(1), round: ReadRound(round), recovering };
        raft(from, Message::HeartbeatResponse(response))
    };
    let named = |harness: &Harness| -> Option<RecoverTo> {
        let named = |message: &PeerMessage| match message {
            PeerMessage::Raft(Message::Heartbeat(heartbeat)) => heartbeat.recover_to,
            _ => None,
        };
        harness.sent_to(THREE).filter_map(named).last()
    };
    harness.step([answers(THREE, 0, recovering)]);
    let until_us = harness.now_us + 300_000;
    while harness.now_us < until_us {
        harness.sleep();
        harness.step([matched(TWO, 1, 1), answers(TWO, 0, None), answers(THREE, 0, recovering)]);
    }
    assert_eq!(named(&harness), None, "no peer has acknowledged the no-op");
    harness.step([matched(TWO, 1, 2)]);
    let until_us = harness.now_us + 300_000;
    while harness.now_us < until_us {
        harness.sleep();
    }
    let recover_to = RecoverTo { nonce: RecoveryNonce(5), last: Index(2) };
    assert_eq!(named(&harness), Some(recover_to));
}
