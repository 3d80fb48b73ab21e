//! Operators' requests to a single member.

use crate::operators;
use jangada::TransferError;
use jangada::driver::{Event, MemoryLog, PeerRejection, RequestId};
use jangada::raw::{ChangeError, Options, StopReason};
use jangada_net::{ConfigurationTag, PeerMessage};
use jangada_raft::{Message, NodeId, Term, TimeoutNow, VoteResponse};

use crate::operators::{change, put_to, transfer, wanted};
use crate::single_member::{self, Harness, Observed, SELF, THREE, TWO, heartbeat, matched};

#[test]
fn an_admin_request_waits_for_a_leader_and_is_sent_once() {
    operators::an_admin_request_waits_for_a_leader_and_is_sent_once();
}

#[test]
fn an_admin_request_without_a_leader_times_out() {
    let mut harness = Harness::new();
    harness.step([change(1, &[SELF]), transfer(2, TWO)]);
    while harness.now_us < Options::default().leader_wait_us {
        harness.sleep();
    }
    let no_leader = Observed::Changed(1, Some(ChangeError::NoLeader));
    assert_eq!(
        harness.observed,
        [no_leader, Observed::Transferred(2, Err(TransferError::NoLeader))]
    );
}

#[test]
fn a_membership_change_completes_once_it_is_applied_locally() {
    operators::a_membership_change_completes_once_it_is_applied_locally();
}

#[test]
fn an_impossible_membership_is_rejected_locally() {
    let mut harness = Harness::follower();
    let twice = [TWO, TWO];
    let mut far = wanted(&[SELF]);
    far.addresses.insert(SELF, vec!["x".repeat(1000)]);
    harness.step([
        change(1, &twice),
        Event::ChangeMembers { request_id: RequestId(2), change: far, tag: ConfigurationTag::ANY },
    ]);
    let impossible = Some(ChangeError::InvalidMembership);
    assert_eq!(
        harness.observed,
        [Observed::Changed(1, impossible), Observed::Changed(2, impossible)]
    );
    assert!(put_to(&harness, TWO).is_empty());
}

#[test]
fn the_leader_responds_once_the_change_is_final_and_disconnects_removed_members() {
    operators::the_leader_responds_once_the_change_is_final_and_disconnects_removed_members();
}

#[test]
fn a_change_based_on_an_outdated_membership_is_rejected() {
    operators::a_change_based_on_an_outdated_membership_is_rejected();
}

#[test]
fn a_member_about_to_stop_transfers_leadership_or_gives_up_in_time() {
    let mut harness = Harness::follower();
    harness.step([Event::LeaveLeadership]);
    assert_eq!(harness.observed, [Observed::LeftLeadership], "a follower has no role to transfer");

    let mut harness = Harness::leader();
    harness.step([Event::LeaveLeadership]);
    let asked = |harness: &Harness| {
        let stand = |(_, message): &(NodeId, PeerMessage)| {
            matches!(message, PeerMessage::Raft(Message::TimeoutNow(_)))
        };
        harness.sent.iter().any(stand)
    };
    assert!(asked(&harness) && harness.observed.is_empty());
    harness.step([heartbeat(TWO, 2, 0)]);
    let succeeded_us = harness.now_us;
    let linger_us = Options::default().election_timeout_us / 10;
    while harness.observed.is_empty() && harness.now_us < succeeded_us + linger_us {
        harness.sleep();
    }
    assert_eq!(harness.observed, [Observed::LeftLeadership]);
    assert_eq!(harness.now_us - succeeded_us, linger_us);

    // The same holds without any leader.
    for mut harness in [Harness::leader(), Harness::new()] {
        harness.step([Event::LeaveLeadership]);
        while harness.observed.is_empty() {
            assert!(
                harness.now_us < 3 * Options::default().election_timeout_us,
                "it gives up in time"
            );
            harness.sleep();
        }
        assert_eq!(harness.observed, [Observed::LeftLeadership]);
    }
}

#[test]
fn the_cluster_version_rises_after_a_transfer_has_failed() {
    let mut harness = Harness::leader();
    harness.step([transfer(1, TWO)]);
    let level = jangada::raw::FEATURE_LEVEL;
    harness.step([TWO, THREE].map(|peer| Event::HandshakeCompleted {
        peer,
        incarnation: peer.0,
        level,
    }));
    assert_eq!(harness.member().status().last.0, 1, "the transfer keeps entries out");
    for _ in 0..100 {
        harness.sleep();
        harness.step([matched(TWO, 1, 1), matched(THREE, 1, 1)]);
        if harness.member().status().last.0 == 2 {
            return assert_eq!(harness.member().status().soft_state.term.0, 1);
        }
    }
    panic!("no version entry: {:?}", harness.member().status());
}

#[test]
fn a_transfer_is_answered_with_the_new_leader() {
    let mut harness = Harness::leader();
    harness.step([transfer(1, TWO), transfer(2, TWO), transfer(3, SELF), transfer(4, NodeId(9))]);
    let no_voter = Observed::Transferred(4, Err(TransferError::BadTransferee));
    assert_eq!(harness.observed, [Observed::Transferred(3, Ok(SELF)), no_voter]);
    harness.observed.clear();
    harness.step([heartbeat(TWO, 2, 0)]);
    assert_eq!(
        harness.observed,
        [Observed::Transferred(1, Ok(TWO)), Observed::Transferred(2, Ok(TWO))]
    );

    let mut harness = Harness::leader();
    harness.step([transfer(1, TWO), transfer(2, THREE)]);
    assert_eq!(harness.observed, [Observed::Transferred(1, Err(TransferError::Replaced))]);
}

#[test]
fn a_transfer_ends_if_the_former_leader_is_elected_again() {
    let mut harness = Harness::leader();
    harness.step([transfer(1, TWO)]);
    let deadline_us = harness.now_us + 2 * Options::default().election_timeout_us;
    // A response of a later term makes the leader step down, without naming another leader.
    harness.step([matched(TWO, 2, 1)]);
    // It must win before the deadline, so it does not wait for its election timeout.
    let campaign = Message::TimeoutNow(TimeoutNow { term: Term(2) });
    let last = harness.member().raft().last_log_id();
    let vote = Message::VoteResponse(VoteResponse { term: Term(3), granted: true, last });
    for message in [campaign, vote] {
        harness.step([single_member::raft(TWO, message)]);
    }
    assert_eq!(harness.member().status().soft_state.leader, Some(SELF));
    assert_eq!(harness.observed, []);
    while harness.now_us < deadline_us {
        harness.step([matched(TWO, 3, 2)]);
        harness.sleep();
    }
    assert_eq!(harness.observed, [Observed::Transferred(1, Err(TransferError::InDoubt))]);
    assert_eq!(harness.member().status().soft_state.leader, Some(SELF));
    assert!(harness.member().next_step_us() > harness.now_us, "a past deadline keeps it busy");
}

#[test]
fn a_rejected_member_stops_once_the_reason_is_certain() {
    let wiped = |by| Event::Rejected { by, reason: PeerRejection::Wiped };
    let removed = Event::Rejected { by: TWO, reason: PeerRejection::Removed };
    let mut harness = Harness::follower();
    harness.step([Event::Rejected { by: jangada::NodeId(9), reason: PeerRejection::Removed }]);
    assert_eq!(harness.observed, [], "it has never met that peer, and has a leader");
    harness.step([removed]);
    assert_eq!(harness.observed, [Observed::Stopped(StopReason::Removed(SELF))]);

    let mut harness = Harness::leader();
    harness.step([Event::Rejected { by: TWO, reason: PeerRejection::ClonedDirectory }]);
    assert_eq!(
        harness.observed,
        [Observed::Stopped(StopReason::ClonedDirectory { id: SELF, reporter: TWO })]
    );

    let mut harness = Harness::start(MemoryLog::default(), Default::default());
    harness.step([wiped(TWO)]);
    assert_eq!(
        harness.observed,
        [Observed::Stopped(StopReason::Wiped { id: SELF, reporter: TWO })]
    );

    let mut harness = Harness::leader();
    harness.step([wiped(TWO), wiped(TWO)]);
    assert_eq!(harness.observed, []);
    harness.step([wiped(THREE)]);
    assert_eq!(
        harness.observed,
        [Observed::Stopped(StopReason::Wiped { id: SELF, reporter: THREE })]
    );
}

#[test]
fn a_rejection_by_an_unknown_non_voter_does_not_stop_a_member_with_a_leader() {
    let reporter = NodeId(9);
    let cloned = || Event::Rejected { by: reporter, reason: PeerRejection::ClonedDirectory };
    for mut harness in [Harness::leader(), Harness::follower()] {
        harness.step([cloned()]);
        assert_eq!(harness.observed, []);
    }

    let mut harness = Harness::start(MemoryLog::default(), Default::default());
    harness.step([cloned()]);
    let stopped = Observed::Stopped(StopReason::ClonedDirectory { id: SELF, reporter });
    assert_eq!(harness.observed, [stopped]);
}
