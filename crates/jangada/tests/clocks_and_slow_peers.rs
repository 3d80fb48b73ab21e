//! Clocks that jump, pauses, and peers that hang or only half answer.

use crate::single_member;
use crate::single_member::{
    Harness, Observed, PEER_EPOCH_MS, THREE, TWO, builder, matched, propose,
};
use jangada::driver::{Event, LogRead, LogReader, ReadBatch};
use jangada::raw::Options;
use jangada_net::PeerMessage;
use jangada_raft::{HeartbeatResponse, Message, NodeId, ReadRound, RoleKind, Term};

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
    let mut time_ms = 0;
    for sequence in 1..300 {
        harness.wall_ms = PEER_EPOCH_MS + random.u64(0..48 * HOUR_MS) - 24 * HOUR_MS;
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
        assert!(time_ms.abs_diff(PEER_EPOCH_MS + harness.now_us / 1000) < 1_000, "{sequence}");
        assert_eq!(status.soft_state.role, RoleKind::Leader);
        harness.observed.clear();
        harness.sent.clear();
    }
}

/// Lets a leader's time pass in steps of 50 ms, in which both peers answer its heartbeats.
fn lead_for(harness: &mut Harness, duration_us: u64) {
    for _ in 0..duration_us / 50_000 {
        harness.now_us += 50_000;
        harness.step([alive(TWO, round(harness)), alive(THREE, round(harness))]);
    }
}

/// A leader whose clock is wrong, so that no majority agrees while `THREE` is silent.
fn leader_with_a_silent_voter() -> Harness {
    let mut harness = Harness::leader();
    lead_for(&mut harness, 1_000_000);
    harness.silent_peer = Some(THREE);
    lead_for(&mut harness, 1_000_000);
    harness
}

#[test]
fn a_silent_voter_holds_up_no_command_after_the_clock_of_the_leader_has_jumped() {
    let mut harness = leader_with_a_silent_voter();
    for (sequence, wall_ms) in [(1, 2 * HOUR_MS), (2, HOUR_MS)] {
        harness.wall_ms = wall_ms;
        harness.step([propose(sequence)]);
        harness.step([matched(TWO, 1, harness.member().status().last.0)]);
        assert!(harness.observed.contains(&Observed::Reply(sequence, sequence as usize)));
        let time_ms = harness.member().status().applied_state.time_ms;
        assert_eq!(time_ms, PEER_EPOCH_MS + harness.now_us / 1000);
    }
}

#[test]
fn a_leader_that_was_suspended_waits_for_a_silent_voter_and_includes_the_suspension() {
    let mut harness = leader_with_a_silent_voter();
    let last = harness.member().status().last;
    harness.wall_ms += HOUR_MS;
    harness.peer_epoch_ms += HOUR_MS;
    harness.step([propose(1)]);

    // That the other clock keeps pace during a later jump says nothing about the suspension.
    lead_for(&mut harness, 100_000);
    harness.wall_ms += HOUR_MS;
    lead_for(&mut harness, 100_000);
    assert_eq!(harness.member().status().last, last, "the command is held");

    harness.silent_peer = None;
    lead_for(&mut harness, 500_000);
    harness.step([matched(TWO, 1, harness.member().status().last.0)]);
    assert!(harness.observed.contains(&Observed::Reply(1, 1)));
    assert!(PEER_EPOCH_MS + HOUR_MS < harness.member().status().applied_state.time_ms);
}

#[test]
fn a_pause_of_the_leader_does_not_count_as_lease_time() {
    let mut harness = Harness::leader();
    lead_for(&mut harness, 2_000_000);
    let before_us = harness.member().status().lease_time_us;
    assert!((1_900_000..=2_000_000).contains(&before_us), "{before_us}");

    harness.now_us += 25_000_000;
    lead_for(&mut harness, 1_000_000);
    let status = harness.member().status();
    assert_eq!(status.soft_state.role, RoleKind::Leader);
    assert!((500_000..1_500_000).contains(&(status.lease_time_us - before_us)), "{status:?}");
}

#[test]
fn a_leader_steps_down_if_only_its_heartbeats_are_answered() {
    let mut harness = Harness::leader();
    harness.answers_pings = false;
    lead_for(&mut harness, 3_000_000);
    assert!(harness.member().status().can_serve, "an election may take that long");

    lead_for(&mut harness, 1_500_000);
    let status = harness.member().status();
    assert_eq!((status.soft_state.role, status.can_serve), (RoleKind::Follower, false));
}

#[test]
fn a_follower_that_hears_the_leader_but_is_not_heard_cannot_serve() {
    let mut harness = Harness::follower();
    assert!(harness.member().status().can_serve);

    harness.answers_pings = false;
    harness.sleep_until(4_500_000, TWO, 1);
    let status = harness.member().status();
    assert_eq!((status.soft_state.leader, status.can_serve), (Some(TWO), false));

    harness.answers_pings = true;
    harness.sleep_until(5_500_000, TWO, 1);
    assert!(harness.member().status().can_serve);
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
