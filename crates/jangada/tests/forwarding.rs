//! Member invariant 3: a forwarded proposal is never applied twice.

use crate::cluster::Cluster;
use crate::cluster::machines::Whole;
use crate::single_member;
use crate::single_member::{Harness, Observed, THREE, TWO, heartbeat, propose};
use jangada::driver::{Event, RequestId};
use jangada::{NodeId, ProposeError};
use jangada_net::{ForwardRefusal, PeerMessage};

fn forwarded(harness: &Harness, to: NodeId, sequence: u64) -> usize {
    let holds = |message: &&PeerMessage| match message {
        PeerMessage::Forward { proposals, .. } => {
            proposals.iter().any(|proposal| proposal.proposal_id.sequence == sequence)
        }
        _ => false,
    };
    harness.sent_to(to).filter(holds).count()
}

#[test]
fn a_proposal_that_was_forwarded_without_a_term_is_never_resent() {
    let mut harness = Harness::follower();
    harness.step([propose(1)]);
    assert_eq!(forwarded(&harness, TWO, 1), 1);
    // The connection breaks and opens again, the leader sends another heartbeat, and then another
    // member leads.
    harness.step([Event::ConnectionLost(TWO), Event::PeerDown(TWO)]);
    harness.step([Event::PeerUp(TWO), Event::ConnectionUp(TWO), heartbeat(TWO, 1, 0)]);
    harness.step([heartbeat(THREE, 2, 0)]);
    let before_us = harness.now_us;
    while harness.now_us < before_us + 3_000_000 {
        harness.sleep_until(harness.now_us + 500_000, THREE, 2);
    }
    assert_eq!((forwarded(&harness, TWO, 1), forwarded(&harness, THREE, 1)), (1, 0));
    assert!(
        harness.observed.contains(&Observed::InDoubt(1)),
        "its client decides: {:?}",
        harness.observed
    );
    // It does not enter this member's own log either, if this member becomes the leader.
    harness.win();
    let own = harness.member().status().last;
    harness.step([]);
    assert_eq!(harness.member().status().last, own);
    assert!(!harness.observed.iter().any(|observed| matches!(observed, Observed::Reply(1, _))));
}

#[test]
fn an_unsent_proposal_waits_for_the_connection_to_the_leader() {
    for next in [Event::ConnectionUp(TWO), heartbeat(THREE, 2, 0)] {
        let mut harness = Harness::follower();
        harness.step([propose(1)]);
        let Some((TWO, PeerMessage::Forward { proposals, .. })) = harness.sent.pop() else {
            panic!("it is forwarded: {:?}", harness.observed)
        };
        harness.step([Event::NotForwarded { leader: TWO, term: None, proposals }]);
        harness.step([heartbeat(TWO, 1, 0)]);
        assert_eq!(forwarded(&harness, TWO, 1), 0, "the connection is not open");
        harness.step([next]);
        assert_eq!(forwarded(&harness, TWO, 1) + forwarded(&harness, THREE, 1), 1);
        assert_eq!(harness.observed, [], "its client waits");
    }
}

#[test]
fn a_proposal_that_a_leader_has_refused_is_forwarded_no_second_time() {
    let mut harness = Harness::follower();
    harness.step([propose(1)]);
    let reason = jangada_net::ForwardRefusal::NotLeader;
    let message = PeerMessage::ForwardRefused {
        term: None,
        boot_id: single_member::PROCESS,
        sequences: vec![1],
        reason,
    };
    harness.step([Event::Received { from: TWO, message }]);
    assert!(
        harness.observed.contains(&Observed::Reject(1, ProposeError::NoLeader)),
        "{:?}",
        harness.observed
    );
    harness.step([heartbeat(THREE, 2, 0)]);
    assert_eq!((forwarded(&harness, TWO, 1), forwarded(&harness, THREE, 1)), (1, 0));
}

#[test]
fn a_refusal_for_an_earlier_boot_rejects_no_proposal() {
    let mut harness = Harness::follower();
    harness.step([propose(1)]);
    let refusal = |boot_id| {
        let reason = ForwardRefusal::NoSpace;
        let message =
            PeerMessage::ForwardRefused { term: None, boot_id, sequences: vec![1], reason };
        Event::Received { from: TWO, message }
    };
    harness.step([refusal(single_member::PROCESS - 1)]);
    assert_eq!(harness.observed, [], "the refusal was for another process");
    harness.step([refusal(single_member::PROCESS)]);
    assert_eq!(harness.observed, [Observed::Reject(1, ProposeError::NoSpace)]);
}

/// Stops the leader as soon as it allows that, while a follower's messages take 70 ms. That
/// follower has forwarded a command, which it must send again to the next leader.
fn check_stop_beside_a_slow_follower(operator_transfers: bool) {
    const DELAY_US: u64 = 70_000;
    let mut cluster = Cluster::<Whole>::new(3);
    cluster.propose(1);
    cluster.settle();
    let former = cluster.leader().expect("it has settled");
    let slow = former % 3 + 1;

    cluster.delayed = Some(slow);
    let delayed_until_us = cluster.now_us() + DELAY_US;
    // The other follower is then the most up-to-date one.
    cluster.propose(1);
    cluster.propose_on(slow);
    if operator_transfers {
        cluster.push(former, Event::TransferLeadership { request_id: RequestId(1), to: None });
        cluster.pass(DELAY_US / 2);
        assert_ne!(cluster.leader(), Some(former));
    }
    cluster.push(former, Event::LeaveLeadership);

    let may_stop = |cluster: &Cluster<Whole>| cluster.may_stop.contains(&former);
    cluster.until("the delay ends", |cluster| {
        may_stop(cluster) || delayed_until_us <= cluster.now_us()
    });
    cluster.delayed = None;
    cluster.until("it may stop", may_stop);
    cluster.kill(former);
    assert!(cluster.now_us() < delayed_until_us + DELAY_US, "it stops soon");

    cluster.pass(5 * cluster.options.election_timeout_us);
    assert_eq!((cluster.latencies_us().len(), &*cluster.rejected), (3, &[][..]));
}

#[test]
fn a_leader_that_stops_leaves_no_command_of_a_slow_follower_in_doubt() {
    check_stop_beside_a_slow_follower(false);
}

#[test]
fn a_stop_right_after_a_transfer_leaves_no_command_of_a_slow_follower_in_doubt() {
    check_stop_beside_a_slow_follower(true);
}
