//! A stalled or full disk under a single member.

use crate::single_member;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::single_member::{
    Disk, Harness, Observed, SELF, THREE, TWO, append, at, builder, matched, propose,
};
use jangada::ProposeError;
use jangada::driver::Event;
use jangada::raw::{Options, SpaceReport};
use jangada_net::{ForwardRefusal, PeerMessage, Proposal};
use jangada_raft::{Message, RoleKind, Term, TimeoutNow};

fn options() -> Options {
    Options::default()
}

/// Lets time pass while both peers keep the leader in its role.
fn pass(harness: &mut Harness, us: u64) {
    let until_us = harness.now_us + us;
    while harness.now_us < until_us {
        harness.now_us = harness.member().next_step_us().clamp(harness.now_us + 1, until_us);
        let term = harness.member().status().soft_state.term.0;
        harness.step([]);
        if harness.member().status().soft_state.role == RoleKind::Leader {
            harness.step([TWO, THREE].map(|peer| alive(peer, term)));
        }
    }
}

fn alive(peer: jangada::NodeId, term: u64) -> Event {
    use jangada_raft::{HeartbeatResponse, ReadRound};
    let (term, round) = (Term(term), ReadRound(0));
    single_member::raft(
        peer,
        Message::HeartbeatResponse(HeartbeatResponse { term, round, recovering: None }),
    )
}

fn summons(harness: &Harness) -> usize {
    let is_summons = |(_, message): &&(_, PeerMessage)| {
        matches!(message, PeerMessage::Raft(Message::TimeoutNow(_)))
    };
    harness.sent.iter().filter(is_summons).count()
}

fn role(harness: &Harness) -> RoleKind {
    harness.member().status().soft_state.role
}

#[test]
fn a_leader_with_a_stalled_disk_transfers_leadership_then_steps_down() {
    let mut harness = Harness::leader();
    harness.disk = Disk::Stalled;
    harness.step([propose(1)]);
    harness.step([matched(TWO, 1, 2), matched(THREE, 1, 2)]);
    let timeout_us = options().election_timeout_us;
    pass(&mut harness, timeout_us - 1);
    assert_eq!(summons(&harness), 0, "a slow disk has not stalled yet");
    pass(&mut harness, 2);
    assert!(summons(&harness) > 0, "a voter with the whole log is asked to campaign");
    assert_eq!(role(&harness), RoleKind::Leader);
    pass(&mut harness, timeout_us);
    assert_eq!(role(&harness), RoleKind::Follower, "no voter took over, so it steps down");
    assert_eq!(harness.member().status().soft_state.term, Term(1));
    harness.sent.clear();
    pass(&mut harness, 10 * timeout_us);
    assert_eq!(role(&harness), RoleKind::Follower);
    assert!(harness.sent.is_empty(), "{:?}", harness.sent);
    assert!(11 * timeout_us < harness.member().status().log_stalled_us);
    let written = harness.write();
    harness.disk = Disk::Prompt;
    harness.step(written);
    assert_eq!(harness.member().status().log_stalled_us, 0);
    pass(&mut harness, 3 * timeout_us);
    assert_eq!(role(&harness), RoleKind::PreCandidate);
}

/// The other voters' disks may be as slow, and another leader no better.
#[test]
fn a_leader_waits_longer_for_its_disk_unless_other_voters_were_faster() {
    let mut harness = Harness::leader();
    harness.disk = Disk::Stalled;
    harness.step([propose(1)]);
    let timeout_us = options().election_timeout_us;
    pass(&mut harness, 4 * timeout_us - 1);
    assert_eq!((summons(&harness), role(&harness)), (0, RoleKind::Leader));
    harness.step([matched(TWO, 1, 2), matched(THREE, 1, 2)]);
    assert!(summons(&harness) > 0, "it transfers leadership");
    pass(&mut harness, timeout_us);
    assert_eq!(role(&harness), RoleKind::Follower, "and then steps down");
}

#[test]
fn a_write_that_never_ends_stops_the_process() {
    let mut harness = Harness::follower();
    harness.disk = Disk::Stalled;
    harness.step([append(TWO, 1, at(0, 0), 1, 0)]);
    let abort_us = options().stall_abort_us;
    pass(&mut harness, abort_us - 1);
    assert!(
        !harness.observed.iter().any(|observed| matches!(observed, Observed::Abort(_))),
        "{:?}",
        harness.observed
    );
    pass(&mut harness, 2);
    assert_eq!(
        harness.observed.iter().filter(|observed| matches!(observed, Observed::Abort(_))).count(),
        1
    );
}

#[test]
fn a_suspended_process_is_not_a_disk_stall() {
    let mut harness = Harness::leader();
    harness.disk = Disk::Stalled;
    harness.step([propose(1)]);
    // The host was suspended for an hour, and the write had completed long before.
    harness.now_us += 3_600_000_000;
    harness.step([]);
    assert!(
        !harness.observed.iter().any(|observed| matches!(observed, Observed::Abort(_))),
        "{:?}",
        harness.observed
    );
}

#[test]
fn a_disk_that_completes_writes_is_not_stalled_by_a_backlog() {
    let mut harness = Harness::leader();
    harness.disk = Disk::Stalled;
    let timeout_us = options().election_timeout_us;
    for sequence in 1..40 {
        harness.step([propose(sequence)]);
        pass(&mut harness, timeout_us / 2);
        let written = harness.write();
        harness.step(written);
    }
    assert_eq!(role(&harness), RoleKind::Leader);
    assert_eq!(summons(&harness), 0);
}

#[test]
fn a_member_with_a_stalled_disk_does_not_campaign() {
    let mut harness = Harness::follower();
    harness.disk = Disk::Stalled;
    harness.step([append(TWO, 1, at(0, 0), 1, 0)]);
    let until_us = harness.now_us + 2 * options().election_timeout_us;
    harness.sleep_until(until_us, TWO, 1);
    harness.step([single_member::raft(TWO, Message::TimeoutNow(TimeoutNow { term: Term(1) }))]);
    assert_eq!(role(&harness), RoleKind::Follower);
}

fn no_quorum(quorum_is_full: bool) -> Event {
    Event::SpaceReported(SpaceReport { quorum_is_full, ..SpaceReport::default() })
}

#[test]
fn a_full_leader_accepts_commands_while_it_looks_for_a_successor() {
    let mut harness = Harness::leader();
    harness.disk = Disk::Stalled;
    harness.step([Event::LogFull, propose(1)]);
    harness.step([matched(TWO, 1, 2), matched(THREE, 1, 2)]);
    assert!(
        harness.observed.contains(&Observed::Reply(1, 1)),
        "the others commit it: {:?}",
        harness.observed
    );
    // No voter takes over for a long time: the remaining space is for commands that free some.
    pass(&mut harness, 5 * options().election_timeout_us);
    harness.step([propose(2)]);
    assert!(refused(&harness, 2));
}

#[test]
fn a_full_follower_leaves_a_few_elections_to_the_others() {
    let timeout_us = options().election_timeout_us;
    let mut campaigned_us = [Event::LogHasSpace, Event::LogFull].map(|event| {
        let mut harness = Harness::follower();
        harness.step([event]);
        while role(&harness) == RoleKind::Follower {
            harness.now_us = harness.member().next_step_us().max(harness.now_us + 1);
            harness.step([]);
        }
        harness.now_us
    });
    campaigned_us.sort_unstable();
    let [with_space, full] = campaigned_us;
    assert!(with_space < 3 * timeout_us, "{with_space}");
    assert!((4 * timeout_us..12 * timeout_us).contains(&full), "{full}: it campaigns in the end");
}

fn refused(harness: &Harness, sequence: u64) -> bool {
    harness.observed.contains(&Observed::Reject(sequence, ProposeError::NoSpace))
}

#[test]
fn a_leader_short_of_space_accepts_only_essential_commands() {
    let mut harness = Harness::leader();
    harness.step([Event::LogFull, no_quorum(true)]);
    assert!(harness.member().status().log_full);
    let last = harness.member().status().last;
    harness.step([propose(1), Event::Propose(builder(2, b"!delete")), propose(3)]);
    assert!(
        refused(&harness, 1) && refused(&harness, 3) && !refused(&harness, 2),
        "{:?}",
        harness.observed
    );
    assert_eq!(harness.member().status().last, last.next());
    // Rejections of other members' commands are sent in a message of the protocol.
    let foreign = |sequence, payload: &'static [u8]| Proposal {
        kind: jangada_entry::EntryType::Command,
        version: 1,
        proposal_id: jangada_entry::ProposalId { boot_id: 5, sequence },
        payload: payload.into(),
    };
    let forward = PeerMessage::Forward {
        term: None,
        proposals: vec![foreign(7, b"put"), foreign(8, b"!compact")],
    };
    harness.step([Event::Received { from: TWO, message: forward }]);
    let observed = harness.sent_to(TWO).any(|message| {
        let expected = PeerMessage::ForwardRefused {
            term: None,
            boot_id: 5,
            sequences: vec![7],
            reason: ForwardRefusal::NoSpace,
        };
        *message == expected
    });
    assert!(observed, "{:?}", harness.sent);
    assert_eq!(harness.member().status().last, last.next().next());
    harness.step([Event::LogHasSpace, no_quorum(false), propose(4)]);
    assert!(!refused(&harness, 4));
    assert_eq!(harness.member().status().last, last.next().next().next());
    assert!(!harness.member().status().log_full);
}

#[test]
fn a_forwarded_command_is_rejected_with_no_space() {
    let mut harness = Harness::follower();
    harness.step([propose(1)]);
    let reason = ForwardRefusal::NoSpace;
    let message = PeerMessage::ForwardRefused {
        term: None,
        boot_id: single_member::PROCESS,
        sequences: vec![1],
        reason,
    };
    harness.step([Event::Received { from: TWO, message }]);
    assert!(refused(&harness, 1));
}

#[test]
fn a_leader_whose_disk_fills_up_transfers_leadership_once() {
    let mut harness = Harness::leader();
    harness.step([matched(THREE, 1, 1), Event::LogFull]);
    let timeout_us = options().election_timeout_us;
    pass(&mut harness, timeout_us - 1);
    assert_eq!(summons(&harness), 0);
    pass(&mut harness, 2);
    assert!(summons(&harness) > 0);
    // No voter took over: it keeps its role, and accepts what it can.
    pass(&mut harness, 2 * timeout_us);
    harness.sent.clear();
    pass(&mut harness, 20 * timeout_us);
    assert_eq!((role(&harness), summons(&harness)), (RoleKind::Leader, 0));
    harness.step([Event::Propose(builder(1, b"!delete"))]);
    harness.step([matched(TWO, 1, 2)]);
    assert!(harness.observed.contains(&Observed::Reply(1, 1)), "{:?}", harness.observed);
}

#[test]
fn a_new_leader_with_a_full_disk_keeps_its_role() {
    let mut harness = Harness::new();
    harness.step([Event::LogFull]);
    harness.win();
    harness.step([matched(TWO, 1, 1), matched(THREE, 1, 1)]);
    pass(&mut harness, 5 * options().election_timeout_us);
    assert_eq!((role(&harness), summons(&harness)), (RoleKind::Leader, 0));
    assert_eq!(harness.member().status().soft_state.leader, Some(SELF));
}

/// A leader whose state machine stalls writes until the flag is cleared.
fn leader_behind() -> (Harness, Arc<AtomicBool>) {
    let mut harness = Harness::leader();
    let is_write_stalled = harness.member().machine().is_write_stalled.clone();
    is_write_stalled.store(true, Ordering::SeqCst);
    harness.step([]);
    (harness, is_write_stalled)
}

#[test]
fn commands_wait_in_order_during_a_write_stall() {
    let (mut harness, is_write_stalled) = leader_behind();
    let last = harness.member().status().last;
    let forwarded = Proposal {
        kind: jangada_entry::EntryType::Command,
        version: 1,
        proposal_id: jangada_entry::ProposalId { boot_id: 5, sequence: 1 },
        payload: b"forwarded".as_slice().into(),
    };
    harness.step([propose(1)]);
    harness.step([Event::Received {
        from: TWO,
        message: PeerMessage::Forward { term: None, proposals: vec![forwarded] },
    }]);
    harness.step([propose(2), propose(3)]);
    assert_eq!(harness.member().status().last, last, "nothing enters the log");
    assert!(harness.observed.is_empty(), "no command is rejected: {:?}", harness.observed);
    is_write_stalled.store(false, Ordering::SeqCst);
    pass(&mut harness, 10_000);
    assert_eq!(harness.member().status().last.0, last.0 + 4);
    harness.step([matched(TWO, 1, last.0 + 4)]);
    let replies = [Observed::Reply(1, 1), Observed::Reply(2, 3), Observed::Reply(3, 4)];
    assert_eq!(harness.observed, replies, "in the order in which they came");
}

#[test]
fn a_write_delay_holds_new_commands_but_applies_those_in_the_log() {
    let mut harness = Harness::leader();
    let is_write_delayed = harness.member().machine().is_write_delayed.clone();
    harness.step([propose(1)]);
    let last = harness.member().status().last;
    is_write_delayed.store(true, Ordering::SeqCst);
    harness.step([propose(2)]);
    harness.step([matched(TWO, 1, last.0)]);
    assert_eq!(harness.observed, [Observed::Reply(1, 1)]);
    assert!(harness.member().next_step_us() <= harness.now_us + 10_000, "the member polls");
    harness.step([]);
    assert!(harness.now_us < harness.member().next_step_us(), "the member does not spin");
    assert_eq!(harness.member().status().last, last);
    is_write_delayed.store(false, Ordering::SeqCst);
    pass(&mut harness, 10_000);
    assert_eq!(harness.member().status().last, last.next());
}

#[test]
fn a_leader_transfers_leadership_after_a_write_delay_without_progress() {
    let mut harness = Harness::leader();
    harness.member().machine().is_write_delayed.store(true, Ordering::SeqCst);
    harness.step([propose(1)]);
    for durable in [0, 1] {
        harness.member().machine().durable.store(durable, Ordering::SeqCst);
        harness.step([]);
        pass(&mut harness, options().election_timeout_us * 9 / 10);
        assert_eq!(summons(&harness), 0);
    }
    pass(&mut harness, options().election_timeout_us / 5);
    assert!(summons(&harness) > 0);
}

#[test]
fn only_what_does_not_fit_into_the_queue_is_refused_as_busy() {
    let (mut harness, _) = leader_behind();
    let large = vec![0; 30 << 20];
    for sequence in 1..=3 {
        harness.step([Event::Propose(builder(sequence, &large))]);
    }
    assert_eq!(harness.observed, [Observed::Reject(3, ProposeError::Busy)]);
    // No command waits for ever. The leader asks a voter to take over, and none does here.
    pass(&mut harness, options().leader_wait_us + 1);
    for sequence in [1, 2] {
        assert!(
            harness.observed.contains(&Observed::Reject(sequence, ProposeError::Busy)),
            "{:?}",
            harness.observed
        );
    }
}

#[test]
fn a_full_follower_leaves_forwarded_commands_in_doubt_after_an_election_timeout() {
    for events in [[propose(1), Event::LogFull], [Event::LogFull, propose(1)]] {
        let mut harness = Harness::follower();
        events.into_iter().for_each(|event| harness.step([event]));
        harness.sleep_until(
            options().election_timeout_us + options().heartbeat_interval_us,
            TWO,
            1,
        );
        assert_eq!(harness.observed, [Observed::InDoubt(1)]);
    }
}

#[test]
fn a_batch_waits_for_its_own_prefetch_only_and_a_stuck_leader_transfers() {
    let mut harness = Harness::leader();
    let cold_from = harness.member().machine().cold_from.clone();
    let set_cold_from = |index| *cold_from.lock().expect("no test panics with it") = Some(index);
    let last = harness.member().status().last;
    set_cold_from(last.next());
    for sequence in [1, 2] {
        harness.step([propose(sequence)]);
        harness.step([matched(TWO, 1, last.0 + sequence)]);
    }
    assert_eq!(harness.observed, []);
    assert!(harness.now_us < harness.member().next_step_us(), "the member does not spin");
    set_cold_from(last.next().next());
    harness.step([Event::Prefetched]);
    assert_eq!(harness.observed, [Observed::Reply(1, 1)]);
    pass(&mut harness, options().leader_wait_us * 9 / 10);
    assert_eq!(summons(&harness), 0);
    pass(&mut harness, options().leader_wait_us / 5);
    assert!(summons(&harness) > 0);
}

#[test]
fn commands_do_not_wait_for_the_prefetch_of_a_later_one() {
    let mut harness = Harness::leader();
    let (cold_from, last) =
        (harness.member().machine().cold_from.clone(), harness.member().status().last);
    *cold_from.lock().expect("no test panics with it") = Some(last.next().next());
    harness.step([1, 2, 3].map(propose));
    harness.step([matched(TWO, 1, last.0 + 3)]);
    assert_eq!(harness.observed, [Observed::Reply(1, 1)]);
    *cold_from.lock().expect("no test panics with it") = None;
    harness.step([Event::Prefetched]);
    assert_eq!(harness.observed[1..], [Observed::Reply(2, 2), Observed::Reply(3, 3)]);
}
