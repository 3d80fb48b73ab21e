//! Clocks that jump, and a peer that hangs: neither harms a member.

use crate::single_member;
use crate::single_member::{Harness, Observed, THREE, TWO, builder, matched, propose};
use jangada::driver::{Event, LogRead, LogReader, ReadBatch};
use jangada::net::PeerMessage;
use jangada::raft::{HeartbeatResponse, Message, NodeId, ReadRound, RoleKind, Term};
use jangada::raw::Options;

const HOUR_MS: u64 = 3_600_000;

fn alive(peer: NodeId, round: u64) -> Event {
    let (term, round) = (Term(1), ReadRound(round));
    single_member::raft(
        peer,
        Message::HeartbeatResponse(HeartbeatResponse { term, round, recovering: None }),
    )
}

fn round(harness: &Harness) -> u64 {
    let round = |(_, message): &(NodeId, PeerMessage)| match message {
        PeerMessage::Raft(Message::Heartbeat(heartbeat)) => Some(heartbeat.round.0),
        _ => None,
    };
    harness.sent.iter().filter_map(round).max().unwrap_or(0)
}

#[test]
fn cluster_time_never_goes_back_and_commands_proceed_despite_wall_clock_jumps() {
    let mut harness = Harness::leader();
    let mut random = fastrand::Rng::with_seed(3);
    let begin_ms = 1_000 * HOUR_MS;
    let (mut first_ms, mut time_ms) = (u64::MAX, 0);
    for sequence in 1..300 {
        harness.wall_ms = begin_ms + random.u64(0..48 * HOUR_MS) - 24 * HOUR_MS;
        harness.now_us += 20_000;
        harness.step([propose(sequence), Event::Read(ReadBatch(sequence))]);
        let last = harness.member().status().last.0;
        harness.step([matched(TWO, 1, last)]);
        let confirmed = round(&harness);
        harness.step([alive(TWO, confirmed), alive(THREE, confirmed)]);
        assert!(
            harness.observed.contains(&Observed::Reply(sequence, sequence as usize)),
            "{sequence}"
        );
        assert!(
            harness.observed.contains(&Observed::ReadReady(sequence)),
            "{sequence}: {:?}",
            harness.observed
        );
        let status = harness.member().status();
        assert!(time_ms <= status.applied_state.time_ms, "the cluster's time fell");
        time_ms = status.applied_state.time_ms;
        first_ms = first_ms.min(time_ms);
        assert_eq!(status.soft_state.role, RoleKind::Leader);
        harness.observed.clear();
        harness.sent.clear();
    }
    // The cluster time does not jump with it either: 300 steps of 20 ms.
    assert!(time_ms - first_ms < 8_000, "{} ms", time_ms - first_ms);
}

fn sent_bytes(harness: &Harness, to: NodeId) -> u64 {
    let bytes = |message: &PeerMessage| match message {
        PeerMessage::Append { entries, .. } => {
            entries.iter().map(|entry| entry.bytes().len() as u64).sum()
        }
        _ => 0,
    };
    harness.sent_to(to).map(bytes).sum()
}

#[test]
fn a_stalled_peer_costs_bounded_memory_and_delays_no_commit() {
    let mut harness = Harness::leader();
    harness.step([matched(THREE, 1, 1)]);
    harness.sent.clear();
    let options = Options::default();
    let command = vec![7; 1 << 20];
    let commands = 200;
    let mut sent = 0;
    for sequence in 1..=commands {
        harness.now_us += 10_000;
        harness.step([Event::Propose(builder(sequence, &command))]);
        let last = harness.member().status().last.0;
        sent += sent_bytes(&harness, THREE);
        harness.sent.clear();
        harness.step([matched(TWO, 1, last), alive(TWO, 0)]);
        sent += sent_bytes(&harness, THREE);
        assert!(
            harness.observed.contains(&Observed::Reply(sequence, sequence as usize)),
            "at once"
        );
        harness.observed.clear();
        harness.sent.clear();
        for bound in harness.member().bounds() {
            assert!(bound.held <= bound.max + (1 << 21), "{bound:?}");
        }
        assert!(harness.member().entry_cache_bytes() <= options.entry_cache_bytes_max + (2 << 20));
    }
    let window = options.limits.inflight_bytes_max;
    assert!(sent <= window + options.limits.append_bytes_max + (2 << 20), "{sent} were sent");
    assert_eq!(harness.member().status().soft_state.role, RoleKind::Leader);
    // The peer returns: entries that are no longer in memory are read from the log, in pieces.
    let (mut held, mut reads) = (1, 0);
    let last = harness.member().status().last.0;
    harness.disk = single_member::Disk::Stalled;
    harness.step([Event::ConnectionLost(THREE), alive(THREE, 0)]);
    while held < last {
        harness.step([matched(THREE, 1, held)]);
        let asked: Vec<LogRead> = harness.unread.clone();
        for read in asked {
            assert_eq!(read.reader, LogReader::Peer(THREE));
            assert!(read.bytes_max <= options.limits.append_bytes_max);
            reads += 1;
            let frames = harness.read();
            harness.step([frames]);
        }
        let newest = |message: &PeerMessage| match message {
            PeerMessage::Append { entries, .. } => {
                entries.last().map(|entry| entry.log_id().index.0)
            }
            _ => None,
        };
        let before = held;
        held = harness.sent_to(THREE).filter_map(newest).max().unwrap_or(held).max(held);
        harness.sent.clear();
        assert!(before < held || harness.unread.is_empty(), "it goes on");
        if before == held {
            harness.now_us += 100_000;
            harness.step([alive(TWO, 0), alive(THREE, 0)]);
        }
    }
    assert!(reads > 100, "{reads} reads");
    assert!(harness.member().entry_cache_bytes() <= options.entry_cache_bytes_max + (2 << 20));
}
