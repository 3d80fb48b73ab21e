//! A single member, which the test drives.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use jangada::ProposeError;
use jangada::driver::{
    AppliedState, Event, Log, LogBatch, Member, MemberMetadata, MemberStart, MemoryLog, Now,
    PeerRejection, ReadBatch, RecoveryReport,
};
use jangada::raw::{Configuration, FEATURE_LEVEL, Options, StartError, StartupWarning, StopReason};
use jangada_entry::{Entry, EntryBuilder, EntryType, encode_configuration};
use jangada_net::{ForwardRefusal, PeerMessage, Pong};
use jangada_raft::{
    AppendOutcome, AppendResponse, Confirmation, HardState, HeartbeatResponse, Index, LogId,
    LogIdRange, Message, NodeId, PreVoteRequest, PreVoteResponse, ReadRound, RoleKind, Term,
    VoteResponse,
};

use crate::single_member::{
    Disk, Harness, Journal, Observed, PROCESS, SELF, THREE, TWO, append, at, builder, heartbeat,
    matched, propose, raft,
};

#[test]
fn a_leaders_refusal_rejects_the_command_unless_it_names_an_earlier_boot() {
    let mut harness = Harness::follower();
    harness.step([propose(1), propose(2)]);
    assert!(
        harness
            .sent_to(TWO)
            .any(|m| matches!(m, PeerMessage::Forward { proposals: p, .. } if p.len() == 2))
    );
    let refused = |boot_id, sequence, reason| Event::Received {
        from: TWO,
        message: PeerMessage::ForwardRefused {
            term: None,
            boot_id,
            sequences: vec![sequence],
            reason,
        },
    };
    harness.step([refused(PROCESS - 1, 1, ForwardRefusal::Busy)]);
    assert_eq!(harness.observed, []);
    harness.step([refused(PROCESS, 1, ForwardRefusal::Busy)]);
    harness.step([refused(PROCESS, 2, ForwardRefusal::NotLeader)]);
    let observed =
        [Observed::Reject(1, ProposeError::Busy), Observed::Reject(2, ProposeError::NoLeader)];
    assert_eq!(harness.observed, observed);
}

#[test]
fn a_leader_change_leaves_only_earlier_forwarded_commands_in_doubt() {
    let mut harness = Harness::follower();
    harness.step([propose(1)]);
    harness.step([Event::PeerDown(TWO), propose(2)]);
    harness.sent.clear();
    harness.step([heartbeat(THREE, 2, 0), propose(3)]);
    let forwarded: Vec<u64> = harness
        .sent_to(THREE)
        .filter_map(|message| match message {
            PeerMessage::Forward { proposals, .. } => Some(proposals),
            _ => None,
        })
        .flat_map(|proposals| proposals.iter().map(|proposal| proposal.proposal_id.sequence))
        .collect();
    assert_eq!(forwarded, [2, 3], "what was held goes to the new leader, what was sent does not");
    harness.sleep_until(Options::default().election_timeout_us - 1, THREE, 2);
    assert_eq!(harness.observed, []);
    harness.sleep_until(Options::default().election_timeout_us, THREE, 2);
    assert_eq!(harness.observed, [Observed::InDoubt(1)]);
}

#[test]
fn an_unanswered_command_is_in_doubt_at_its_deadline() {
    let mut harness = Harness::follower();
    harness.step([propose(1)]);
    harness.sleep_until(Options::default().leader_wait_us - 1, TWO, 1);
    assert_eq!(harness.observed, []);
    harness.sleep_until(2 * Options::default().leader_wait_us, TWO, 1);
    assert_eq!(harness.observed, [Observed::InDoubt(1)]);
}

#[test]
fn commands_and_reads_time_out_without_a_leader() {
    let mut harness = Harness::new();
    harness.now_us = 1;
    harness.step([propose(1), Event::Read(ReadBatch(1))]);
    while harness.observed.is_empty() {
        harness.sleep();
    }
    assert_eq!(harness.now_us, 1 + Options::default().leader_wait_us);
    assert_eq!(
        harness.observed,
        [Observed::Reject(1, ProposeError::NoLeader), Observed::ReadExpired(1)]
    );
}

#[test]
fn many_forwarded_commands_are_split_into_several_messages() {
    let mut harness = Harness::follower();
    harness.step((1..=10_000).map(propose));
    let counts: Vec<usize> = harness
        .sent_to(TWO)
        .filter_map(|message| match message {
            PeerMessage::Forward { proposals, .. } => Some(proposals.len()),
            _ => None,
        })
        .collect();
    assert_eq!(counts.iter().sum::<usize>(), 10_000);
    assert!(counts.iter().all(|count| *count <= jangada_net::wire::PROPOSALS_MAX));
    harness.sent.clear();
    let large = |sequence| Event::Propose(builder(sequence, &[0; 600_000]));
    harness.step([large(10_001), large(10_002)]);
    assert_eq!(harness.sent_to(TWO).count(), 2, "each fits, both together do not");
}

#[test]
fn a_deposed_leader_serves_no_read() {
    let mut harness = Harness::leader();
    harness.step([Event::Read(ReadBatch(1))]);
    let asked = harness.sent_to(TWO).find_map(|message| match message {
        PeerMessage::Raft(Message::Heartbeat(heartbeat)) => Some(heartbeat.round),
        _ => None,
    });
    let round = asked.expect("a round opens at once");
    harness.step([heartbeat(THREE, 2, 0)]);
    let answer = HeartbeatResponse { term: Term(1), round, recovering: None };
    harness.step([raft(TWO, Message::HeartbeatResponse(answer))]);
    assert_eq!(harness.observed, []);
    let asks = |m: &PeerMessage| matches!(m, PeerMessage::ReadIndexRequest { .. });
    assert!(harness.sent_to(THREE).any(asks), "the new leader is asked instead");
}

#[test]
fn a_leader_serves_a_read_once_a_quorum_has_answered_after_it_came() {
    let mut harness = Harness::leader();
    harness.step([Event::Read(ReadBatch(1))]);
    let round = harness.sent_to(TWO).find_map(|message| match message {
        PeerMessage::Raft(Message::Heartbeat(heartbeat)) => Some(heartbeat.round),
        _ => None,
    });
    let answer = |ReadRound(round)| HeartbeatResponse {
        term: Term(1),
        round: ReadRound(round),
        recovering: None,
    };
    let round = round.expect("a round opens at once");
    let before = ReadRound(round.0 - 1);
    harness.step([raft(TWO, Message::HeartbeatResponse(answer(before)))]);
    assert_eq!(harness.observed, []);
    harness.step([raft(TWO, Message::HeartbeatResponse(answer(round)))]);
    assert_eq!(harness.observed, [Observed::ReadReady(1)]);
}

#[test]
fn a_member_that_does_not_lead_is_not_asked_again_at_once() {
    let mut harness = Harness::follower();
    harness.step([Event::Read(ReadBatch(1))]);
    let [PeerMessage::ReadIndexRequest { number, .. }] =
        harness.sent_to(TWO).cloned().collect::<Vec<_>>()[..]
    else {
        panic!("the leader is asked once: {:?}", harness.sent)
    };
    harness.sent.clear();
    let message = PeerMessage::ReadIndexResponse { number, index: None };
    harness.step([Event::Received { from: TWO, message }]);
    assert_eq!(harness.sent, []);
    harness.step([heartbeat(THREE, 2, 0)]);
    let asks = |m: &PeerMessage| matches!(m, PeerMessage::ReadIndexRequest { .. });
    assert!(harness.sent_to(THREE).any(asks), "another leader is asked as soon as it is known");
}

#[test]
fn a_read_of_a_follower_waits_until_the_index_is_applied_here() {
    let mut harness = Harness::follower();
    harness.step([append(TWO, 1, at(0, 0), 2, 1), Event::Read(ReadBatch(1))]);
    let number = harness.sent_to(TWO).find_map(|message| match message {
        PeerMessage::ReadIndexRequest { number, .. } => Some(*number),
        _ => None,
    });
    let number = number.expect("the leader is asked");
    let message = PeerMessage::ReadIndexResponse { number, index: Some(Index(2)) };
    harness.step([Event::Received { from: TWO, message }]);
    assert_eq!(harness.observed, []);
    harness.step([append(TWO, 1, at(2, 1), 2, 2)]);
    assert_eq!(harness.observed, [Observed::ReadReady(1)]);
}

/// Lets the pings of a member find that both peers are `round_trip_us` away.
fn move_peers_away(harness: &mut Harness, round_trip_us: u64) {
    harness.now_us += round_trip_us;
    let sent_us = harness.now_us - round_trip_us;
    let pong = Pong { sent_us, wall_ms: 0, applied: Index(0), padding_age_us: 0 };
    // The estimate rises only a little with each pong.
    let pongs = [TWO, THREE].repeat(200).into_iter();
    harness.answers_pings = false;
    harness.step(pongs.map(|from| Event::Received { from, message: PeerMessage::Pong(pong) }));
    harness.sent.clear();
}

fn read_index_requests(harness: &Harness) -> Vec<u64> {
    let number = |message: &PeerMessage| match message {
        PeerMessage::ReadIndexRequest { number, .. } => Some(*number),
        _ => None,
    };
    harness.sent_to(TWO).filter_map(number).collect()
}

#[test]
fn reads_at_a_follower_overlap_only_on_a_long_link() {
    for (round_trip_us, requests) in [(200, 1), (40_000, 2)] {
        let mut harness = Harness::follower();
        move_peers_away(&mut harness, round_trip_us);
        harness.step([Event::Read(ReadBatch(1))]);
        harness.step([Event::Read(ReadBatch(2))]);
        assert_eq!(read_index_requests(&harness).len(), 1, "requests keep their distance");
        harness.sleep_until(harness.now_us + 5_000, TWO, 1);
        assert_eq!(read_index_requests(&harness).len(), requests, "{round_trip_us} us");
    }
}

#[test]
fn on_a_long_link_followers_campaign_in_turns_so_that_they_do_not_split_the_vote() {
    for (round_trip_us, longest_us) in [(200, 2_000..10_000), (40_000, 40_000..42_000)] {
        let mut harness = Harness::follower();
        move_peers_away(&mut harness, round_trip_us);
        let wait_us = |term| {
            harness.step([heartbeat(TWO, term, 0)]);
            let since_us = harness.now_us;
            harness.step([Event::PeerDown(TWO)]);
            while harness.member().status().soft_state.role != RoleKind::PreCandidate {
                harness.sleep();
            }
            harness.step([Event::PeerUp(TWO)]);
            harness.now_us - since_us
        };
        let waits_us = Vec::from_iter((1..=10).map(wait_us));
        assert!(longest_us.contains(waits_us.iter().max().unwrap()), "{waits_us:?}");
        assert!(waits_us.iter().any(|wait_us| *wait_us < 10_000), "{waits_us:?}");
    }
}

#[test]
fn a_read_index_serves_earlier_requests_but_no_later_one() {
    let mut harness = Harness::follower();
    move_peers_away(&mut harness, 40_000);
    for batch in 1..=3 {
        harness.step([Event::Read(ReadBatch(batch))]);
        harness.sleep_until(harness.now_us + 5_000, TWO, 1);
    }
    let number = read_index_requests(&harness)[1];
    let message = PeerMessage::ReadIndexResponse { number, index: Some(Index(0)) };
    harness.step([Event::Received { from: TWO, message }]);
    assert_eq!(harness.observed, [Observed::ReadReady(1), Observed::ReadReady(2)]);
}

#[test]
fn a_leader_opens_a_second_read_round_an_eighth_of_a_round_trip_after_the_first() {
    let mut harness = Harness::leader();
    move_peers_away(&mut harness, 40_000);
    harness.step([Event::Read(ReadBatch(1))]);
    harness.step([Event::Read(ReadBatch(2))]);
    let began_us = harness.now_us;
    assert_eq!(harness.member().raft().open_read_rounds(), 1);
    harness.sleep();
    assert_eq!((harness.member().raft().open_read_rounds(), harness.now_us - began_us), (2, 5_000));
}

#[test]
fn a_leader_answers_a_follower_without_a_round_only_if_its_request_confirms() {
    let confirmed = Confirmation { term: Term(1), durable: Index(1) };
    for confirmation in [Some(confirmed), None] {
        let mut harness = Harness::leader();
        let message = PeerMessage::ReadIndexRequest { number: 7, confirmation };
        harness.step([Event::Received { from: TWO, message }]);
        let response = PeerMessage::ReadIndexResponse { number: 7, index: Some(Index(1)) };
        assert_eq!(harness.sent_to(TWO).any(|sent| *sent == response), confirmation.is_some());
    }
}

#[test]
fn a_restart_replays_the_log_once_the_commit_index_is_known() {
    let entries = |last: u64| -> Vec<Entry> {
        let entry = |index: u64| builder(index, &index.to_le_bytes()).stamp(at(index, 1), 0);
        (1..=last).map(entry).collect()
    };
    let (log, range) = log_of_term_1(entries(5));
    let mut harness = Harness::start(log, range);
    harness.connect();
    assert!(harness.member().machine().commands.is_empty(), "nothing is known to be committed");
    harness.step([append(TWO, 1, at(5, 1), 5, 4)]);
    let expected: Vec<Vec<u8>> = (1..=4u64).map(|n| n.to_le_bytes().to_vec()).collect();
    assert_eq!(harness.member().machine().commands, expected);
    assert_eq!(harness.member().status().applied_state.applied, at(4, 1));
}

#[test]
fn the_log_is_never_purged_without_snapshots() {
    let mut harness = Harness::leader();
    harness.step((1..=5).map(propose));
    harness.step([matched(TWO, 1, 6), matched(THREE, 1, 6)]);
    assert_eq!(harness.observed.len(), 5, "all commands are applied: {:?}", harness.observed);
    harness.now_us += 1_000_000;
    harness.step([matched(TWO, 1, 6)]);
    assert!(harness.purges.is_empty(), "the state machine can only be rebuilt from it");
}

#[test]
fn a_peer_counts_once_its_incarnation_is_durable_and_an_unknown_one_never() {
    let mut harness = Harness::start(MemoryLog::default(), LogIdRange::empty(LogId::default()));
    harness.step([heartbeat(TWO, 1, 0)]);
    assert_eq!(harness.member().status().soft_state.leader, None, "no handshake came before");
    harness.disk = Disk::Stalled;
    harness.step([
        Event::HandshakeCompleted { peer: TWO, incarnation: 20, level: 0 },
        heartbeat(TWO, 1, 0),
    ]);
    assert_eq!(harness.member().status().soft_state.leader, None, "the incarnation is not durable");
    let written = harness.write();
    harness.step(written);
    assert_eq!(
        harness.member().status().soft_state.leader,
        Some(TWO),
        "what it said meanwhile counts"
    );
    harness.disk = Disk::Prompt;
    let written = harness.write();
    harness.step(written);
    harness.step([
        Event::HandshakeCompleted { peer: TWO, incarnation: 21, level: 0 },
        heartbeat(TWO, 9, 0),
    ]);
    assert_eq!(harness.observed, [Observed::IncarnationMismatch(TWO)]);
    assert_eq!(harness.member().status().soft_state.term, Term(1), "nothing of it counts");
}

const ROLLED_BACK: Observed = Observed::Recovery(RecoveryReport::RolledBack { reporter: TWO });

#[test]
fn a_member_that_has_forgotten_what_it_acknowledged_begins_to_recover() {
    let mut harness = Harness::follower();
    harness.step([heartbeat(TWO, 1, 0)]);
    assert_eq!(harness.observed, []);
    harness.step([heartbeat(TWO, 1, 3)]);
    assert_eq!(harness.observed, [ROLLED_BACK]);
    assert!(harness.member().status().is_recovering);
}

#[test]
fn an_older_image_with_replaced_entries_commits_none_of_them_and_begins_to_recover() {
    let mut harness = Harness::follower();
    harness.step([append(TWO, 1, at(0, 0), 5, 1)]);
    let written = harness.write();
    harness.step(written);
    // The image lacks entries 2 and 3 of term 2, which the member had acknowledged.
    harness.step([heartbeat(TWO, 2, 3)]);
    assert!(!harness.observed.contains(&ROLLED_BACK), "its entries could still be the leader's");
    harness.step([append(TWO, 2, at(3, 2), 4, 3)]);
    assert_eq!(harness.observed.last(), Some(&ROLLED_BACK));
    assert_eq!(harness.member().raft().commit_index(), Index(1));
}

#[test]
fn a_rejected_member_shows_a_higher_boot_count_only_once_it_is_durably_marked() {
    let boots = u32::MAX - 7;
    let rejected = || Event::Rejected { by: TWO, reason: PeerRejection::OlderImage { boots } };
    let mut harness = Harness::leader();
    harness.disk = Disk::Stalled;
    harness.step([rejected()]);
    assert_eq!(harness.observed, [ROLLED_BACK], "the mark is not durable yet");
    assert_eq!(harness.member().status().soft_state.role, RoleKind::Follower);

    let metadata = harness.unwritten.last().and_then(|batch| batch.metadata.clone());
    let metadata = MemberMetadata::decode(&metadata.unwrap()).unwrap();
    assert_eq!((metadata.is_rolled_back, metadata.boots_min), (true, boots + 1));
    let written = harness.write();
    harness.step(written);
    assert_eq!(harness.observed.last(), Some(&Observed::RaiseBootCount(boots + 1)));

    harness.step([rejected()]);
    assert!(harness.unwritten.is_empty(), "a late rejection of the old count changes nothing");

    let reason = PeerRejection::OlderImage { boots: boots + 2 };
    harness.step([Event::Rejected { by: TWO, reason }]);
    assert_eq!(harness.observed.last(), Some(&ROLLED_BACK), "a host must learn of each rollback");
}

/// The log is read for a peer once at a time, however often the peer's send credit changes in the
/// meantime.
#[test]
fn a_lost_connection_does_not_multiply_log_reads() {
    let entries = (1..=5).map(|i| builder(i, b"old").stamp(at(i, 1), 0)).collect();
    let (log, range) = log_of_term_1(entries);
    let mut harness = Harness::start(log, range);
    harness.connect();
    while harness.member().status().soft_state.role == RoleKind::Follower {
        harness.sleep();
    }
    let (term, granted) = (Term(2), true);
    harness.step([raft(TWO, Message::PreVoteResponse(PreVoteResponse { term, granted }))]);
    let last = at(5, 1);
    harness.step([raft(TWO, Message::VoteResponse(VoteResponse { term, granted, last }))]);
    assert_eq!(harness.member().status().soft_state.role, RoleKind::Leader);
    // `TWO` holds nothing: all five entries are read back for it.
    let outcome = AppendOutcome::Conflict { rejected_index: Index(5), hint: LogId::default() };
    let refusal = Message::AppendResponse(AppendResponse { term, outcome, recovering: None });
    harness.disk = Disk::Stalled;
    harness.step([raft(TWO, refusal)]);
    assert_eq!(harness.unread.len(), 1);
    for _ in 0..3 {
        harness.step([Event::ConnectionLost(TWO), Event::PeerUp(TWO)]);
    }
    assert_eq!(harness.unread.len(), 1, "one read is in flight");
}

/// Found by simulated seed 3161.
#[test]
fn a_member_that_joined_recovers_though_its_log_begins_without_members() {
    let observed = |voters: &[NodeId]| Configuration::of_voters(voters.iter().copied());
    let starts = |configurations: Vec<(Index, Configuration)>| {
        let start = MemberStart {
            id: SELF,
            group: 0,
            boot_id: PROCESS,
            hard_state: HardState { term: Term(1), vote: Some(SELF) },
            configuration: Configuration::default(),
            configurations,
            log: LogIdRange::of_term(LogId::default(), Term(1), Index(4)),
            time_ms: 0,
            metadata: Bytes::new(),
            level: FEATURE_LEVEL,
            options: Options::default(),
            seed: 1,
            faulty: Vec::new(),
            recovering: true,
            saved: None,
        };
        Member::new(Now::default(), start, Journal::default()).map(drop)
    };
    assert_eq!(starts(vec![(Index(2), observed(&[SELF, TWO]))]), Ok(()));
    assert_eq!(starts(Vec::new()), Ok(()), "it may still learn of other members");
    let alone = starts(vec![(Index(2), observed(&[SELF]))]);
    assert_eq!(alone, Err(StartError::Alone { ends: at(4, 1) }));
}

#[test]
fn a_durable_machine_without_snapshots_causes_a_startup_warning() {
    let warning = |begins: u64, machine: Journal| {
        let range = LogIdRange::empty(at(begins, u64::from(begins > 0)));
        Harness::start_with(PROCESS, MemoryLog::default(), range, machine)
            .member()
            .startup_warning()
    };
    assert_eq!(warning(0, Journal::default()), None, "its state is rebuilt from its log");
    let durable = Journal { durable: Arc::new(1.into()), ..Journal::default() };
    let concerned = warning(0, durable).expect("its log may lose its beginning");
    assert_eq!(concerned, StartupWarning::NoSnapshots);
    assert!(concerned.to_string().contains("offers no snapshots"), "{concerned}");
    let record = AppliedState { applied: at(5, 1), ..AppliedState::default() }.encode();
    let stranding =
        Journal { durable: Arc::new(5.into()), record: Some(record), ..Journal::default() };
    let concerned = warning(5, stranding).expect("the log begins after entry 5");
    assert_eq!(concerned, StartupWarning::NewMembersCannotCatchUp { begins: Index(5) });
    assert!(concerned.to_string().contains("after entry 5"), "{concerned}");
}

/// The other two members have lost entries 2 and 3, and have elected a leader.
#[test]
fn a_leader_that_lacks_committed_entries_stops_the_member_with_entries_lost() {
    for request in [(at(1, 1), 2), (at(3, 3), 3), (at(9, 1), 9)] {
        let mut harness = Harness::follower();
        harness.step([append(TWO, 1, at(0, 0), 1, 1), append(TWO, 2, at(1, 1), 3, 3)]);
        harness.step([append(THREE, 3, request.0, request.1, 0)]);
        let stop_reason = StopReason::EntriesLost { holder: SELF, leader: THREE };
        assert_eq!(harness.observed, [Observed::Stopped(stop_reason)], "{request:?}");
    }
    let mut harness = Harness::leader();
    harness.step([matched(TWO, harness.member().raft().term().0, 99)]);
    let stop_reason = StopReason::EntriesLost { holder: TWO, leader: SELF };
    assert_eq!(harness.observed, [Observed::Stopped(stop_reason)]);
}

/// The old cluster goes on counting the same terms, so each of the two may have a leader in one.
#[test]
fn a_forced_leader_ignores_a_leader_of_its_old_cluster_in_the_same_term() {
    let (log, range) = (MemoryLog::default(), LogIdRange::empty(LogId::default()));
    let mut harness = Harness::start_changed(log, range, Journal::default(), |start| {
        start.configuration = Configuration { forced: true, ..Configuration::of_voters([SELF]) };
    });
    harness.connect();
    while harness.member().status().soft_state.role != RoleKind::Leader {
        harness.sleep();
    }
    let before = harness.member().status();
    let term = before.soft_state.term.0;
    harness.step([heartbeat(TWO, term, 0), append(TWO, term, at(0, 0), 5, 0)]);
    // The other log is longer and has other entries, but this member has lost none.
    harness.step([heartbeat(TWO, term, 9), append(TWO, term, at(8, term - 1), 1, 9)]);
    let after = harness.member().status();
    assert_eq!((after.soft_state, after.last), (before.soft_state, before.last));
    assert_eq!(harness.observed, []);
}

/// Once the operator has added a member, the configuration in force no longer shows the recovery.
/// The old members are still connected for a while, and a majority of them may start again.
#[test]
fn members_that_were_given_up_do_not_learn_the_term_of_the_forced_cluster() {
    let (log, range) = (MemoryLog::default(), LogIdRange::empty(LogId::default()));
    let mut harness = Harness::start_changed(log, range, Journal::default(), |start| {
        start.hard_state.term = Term(2).next_history();
        start.configuration =
            Configuration { learners: vec![THREE], ..Configuration::of_voters([SELF]) };
    });
    harness.connect();
    while harness.member().status().soft_state.role != RoleKind::Leader {
        harness.sleep();
    }

    harness.sent.clear();
    let request = Message::PreVoteRequest(PreVoteRequest { term: Term(3), last: at(9, 2) });
    harness.step([
        raft(TWO, request.clone()),
        heartbeat(TWO, 3, 0),
        append(TWO, 3, at(9, 2), 1, 9),
    ]);
    harness.step([raft(THREE, request)]);

    let has_a_term = |message: &PeerMessage| message.term() != Term(0);
    assert!(!harness.sent_to(TWO).any(has_a_term));
    assert!(harness.sent_to(THREE).any(has_a_term), "a member that was kept must catch up");
}

/// The last copy of a state may be on a member that was about to be removed. Once it is forced, it
/// applies its removal before the entry that takes it back, and may pause or restart in between.
#[test]
fn a_forced_member_outlasts_the_removal_in_its_log() {
    let others = Configuration::of_voters([TWO, THREE]);
    let forced = Configuration { forced: true, ..Configuration::of_voters([SELF]) };
    let configurations = vec![(Index(1), others.clone()), (Index(2), forced)];
    let entries = configurations.iter().map(|(index, configuration)| {
        let mut buffer = EntryBuilder::buffer(0);
        buffer.extend_from_slice(&encode_configuration(configuration));
        let entry = EntryBuilder::new(buffer, EntryType::Configuration, 1, 0, Default::default());
        entry.stamp(at(index.0, 1), 0)
    });
    let entries: Vec<Entry> = entries.collect();
    let start = |record, cold_from| {
        let (log, range) = log_of_term_1(entries.clone());
        let cold_from = Arc::new(Mutex::new(cold_from));
        let machine = Journal { record, cold_from, ..Journal::default() };
        let mut harness = Harness::start_changed(log, range, machine, |start| {
            start.configuration = Configuration { learners: vec![SELF], ..others.clone() };
            start.configurations.clone_from(&configurations);
        });
        while harness.now_us < 10 * Options::default().election_timeout_us {
            harness.sleep();
            assert_eq!(harness.observed, []);
        }
        harness.member().status().applied_state
    };
    let paused = start(None, Some(Index(2)));
    assert_eq!(paused.membership.removed().last(), Some(&SELF));
    let restarted = start(Some(paused.encode()), None);
    assert_eq!(restarted.applied.term, Term(2), "it leads, and has applied its whole log");
}

fn log_of_term_1(entries: Vec<Entry>) -> (MemoryLog, LogIdRange) {
    let (mut log, last) = (MemoryLog::default(), at(entries.len() as u64, 1));
    let batch = LogBatch {
        reset: None,
        number: jangada_raft::WriteNumber(1),
        last,
        hard_state: HardState { term: Term(1), vote: None },
        metadata: None,
        after: Index(0),
        entries,
    };
    log.append(&batch).expect("in memory");
    (log, LogIdRange::of_term(at(0, 0), Term(1), last.index))
}
