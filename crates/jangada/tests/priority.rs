//! Leadership moves to the healthy voter with the highest priority.

use std::sync::atomic::{AtomicU64, Ordering};

use jangada::driver::{Event, RequestId};
use jangada::raw::{Options, SpaceReport};
use jangada_net::PeerMessage;
use jangada_raft::{Message, NodeId};

use crate::cluster::machines::Whole;
use crate::cluster::{Cluster, options};

/// The default election timeout.
const TIMEOUT_US: u64 = 1_000_000;

/// A cluster whose leader has the first priority. Returns it with its members in that order.
fn with_priorities<const N: usize>(priorities: [u32; N]) -> (Cluster<Whole>, [u64; N]) {
    let mut cluster = Cluster::with(N as u64, Options { priority: priorities[0], ..options() });
    cluster.propose(1);
    cluster.settle();
    let leader = cluster.leader().expect("it has settled");
    let members = std::array::from_fn(|place| (leader - 1 + place as u64) % N as u64 + 1);
    for (id, priority) in members.into_iter().zip(priorities).skip(1) {
        cluster.kill(id);
        start(&mut cluster, id, priority);
    }
    (cluster, members)
}

fn start(cluster: &mut Cluster<Whole>, id: u64, priority: u32) {
    cluster.options.priority = priority;
    cluster.start(id).expect("its disk is sound");
}

/// Waits until this member leads. Returns how many election timeouts that took.
fn timeouts_until_led_by(cluster: &mut Cluster<Whole>, id: u64) -> u64 {
    let began_us = cluster.now_us();
    while cluster.leader() != Some(id) {
        assert!(cluster.now_us() < began_us + 300 * TIMEOUT_US, "member {id} never leads");
        cluster.round();
    }
    cluster.pass(TIMEOUT_US / 2); // all members learn who leads
    (cluster.now_us() - began_us) / TIMEOUT_US
}

fn term(cluster: &Cluster<Whole>, id: u64) -> u64 {
    cluster.member(id).status().soft_state.term.0
}

fn is_claim(message: &PeerMessage) -> bool {
    matches!(message, PeerMessage::LeadershipClaim { .. })
}

#[test]
fn leadership_moves_to_the_highest_priority_in_one_transfer_and_stays() {
    let (mut cluster, [first, _, highest]) = with_priorities([0, 1, 2]);
    let before = term(&cluster, first);
    assert!(timeouts_until_led_by(&mut cluster, highest) >= 5, "it proves itself first");
    cluster.pass(100 * TIMEOUT_US);
    assert_eq!((cluster.leader(), term(&cluster, highest)), (Some(highest), before + 1));
}

#[test]
fn members_with_equal_priorities_keep_their_leader_and_rarely_claim() {
    static CLAIMS: AtomicU64 = AtomicU64::new(0);
    for (priority, claims_max) in [(0, 0), (7, 16)] {
        let (mut cluster, [first, ..]) = with_priorities([priority; 3]);
        cluster.loses = |message| {
            CLAIMS.fetch_add(is_claim(message).into(), Ordering::Relaxed);
            false
        };
        cluster.pass(20 * TIMEOUT_US);
        assert!(CLAIMS.load(Ordering::Relaxed) <= claims_max, "{CLAIMS:?}");
        assert_eq!(cluster.leader(), Some(first));
    }
}

#[test]
fn a_preferred_member_that_lags_is_passed_over() {
    let (mut cluster, [_, second, highest]) = with_priorities([0, 1, 2]);
    cluster.kill(highest);
    cluster.propose(60);
    cluster.pass(3 * TIMEOUT_US);
    // It needs purged entries now, and gets no snapshot.
    cluster.no_snapshots = (1..=3).map(|from| (from, highest)).collect();
    start(&mut cluster, highest, 2);
    timeouts_until_led_by(&mut cluster, second);
    for _ in 0..45 {
        cluster.pass(TIMEOUT_US);
        assert_eq!(cluster.member(second).raft().transfer_target(), None);
    }
    cluster.no_snapshots.clear();
    timeouts_until_led_by(&mut cluster, highest);
}

#[test]
fn a_preferred_member_that_lacks_space_or_is_stopping_does_not_get_leadership() {
    let disk = SpaceReport { machine_is_full: true, ..SpaceReport::default() };
    let memory = SpaceReport { memory_is_full: true, ..SpaceReport::default() };
    let full = [disk, memory].map(Event::SpaceReported);
    for event in full.into_iter().chain([Event::LeaveLeadership]) {
        let (mut cluster, [first, _, preferred]) = with_priorities([0, 0, 1]);
        cluster.push(preferred, event);
        cluster.pass(20 * TIMEOUT_US);
        assert_eq!(cluster.leader(), Some(first));
    }
}

#[test]
fn a_preferred_member_that_keeps_crashing_waits_longer_each_time() {
    let (mut cluster, [.., preferred]) = with_priorities([0, 0, 1]);
    timeouts_until_led_by(&mut cluster, preferred);
    for backoff in [30, 60, 120] {
        cluster.kill(preferred);
        cluster.until("the others elect a leader", |cluster| cluster.leader().is_some());
        start(&mut cluster, preferred, 1);
        let waited = timeouts_until_led_by(&mut cluster, preferred);
        assert!((backoff..backoff + 10).contains(&waited), "{waited} instead of {backoff}");
    }
}

#[test]
fn a_failed_transfer_is_repeated_ever_more_rarely() {
    let (mut cluster, [first, ..]) = with_priorities([0, 0, 1]);
    cluster.loses = |message| matches!(message, PeerMessage::Raft(Message::TimeoutNow(_)));
    let (mut attempts, mut was_transferring) = (0, false);
    // The attempts begin after about 5, 37, 98 and 219 election timeouts.
    while cluster.now_us() < 200 * TIMEOUT_US {
        cluster.pass(TIMEOUT_US / 2);
        let is_transferring = cluster.member(first).raft().transfer_target().is_some();
        attempts += u32::from(is_transferring && !was_transferring);
        was_transferring = is_transferring;
    }
    assert_eq!((attempts, cluster.leader()), (3, Some(first)));
}

#[test]
fn leadership_that_an_operator_has_moved_stays_for_thirty_election_timeouts() {
    let (mut cluster, [highest, _, lowest]) = with_priorities([2, 1, 0]);
    let to = Some(NodeId(lowest));
    cluster.push(highest, Event::TransferLeadership { request_id: RequestId(1), to });
    cluster.until("the transfer is complete", |cluster| cluster.leader() == Some(lowest));
    let before = term(&cluster, lowest);
    cluster.pass(29 * TIMEOUT_US);
    assert_eq!((cluster.leader(), term(&cluster, lowest)), (Some(lowest), before));
    timeouts_until_led_by(&mut cluster, highest);
}

/// Asks the leader to hand over, as before a stop, and returns its successor. That must take less
/// than a transfer that times out.
fn hand_over(cluster: &mut Cluster<Whole>) -> u64 {
    let (former, began_us) = (cluster.leader().expect("one leads"), cluster.now_us());
    cluster.push(former, Event::LeaveLeadership);
    cluster.until("another leads", |cluster| cluster.leader().is_some_and(|id| id != former));
    assert!(cluster.now_us() - began_us < TIMEOUT_US / 2);
    cluster.leader().expect("one leads")
}

/// Restarts the leader again and again, so that each successor has itself just restarted.
fn check_rolling_restart<const N: usize>() {
    for (place, commands) in (1..N).flat_map(|place| [(place, 0), (place, 5)]) {
        let priorities = std::array::from_fn(|at| if at == place { 0 } else { 10 });
        let (mut cluster, members) = with_priorities::<N>(priorities);
        for _ in 0..N {
            cluster.pass(TIMEOUT_US);
            cluster.propose(commands);
            let former = cluster.leader().expect("one leads");
            assert_ne!(hand_over(&mut cluster), members[place], "the tiebreaker takes over");
            cluster.kill(former);
            start(&mut cluster, former, 10);
        }
    }
}

#[test]
fn a_rolling_restart_never_gives_leadership_to_the_tiebreaker() {
    check_rolling_restart::<3>();
    check_rolling_restart::<5>();
}

#[test]
fn a_handover_does_not_wait_for_a_preferred_voter_that_has_become_unfit() {
    let faults: [fn(&mut Cluster<Whole>, u64); 4] = [
        |cluster, id| cluster.push(id, Event::LogFull),
        |cluster, id| cluster.push(id, Event::LeaveLeadership),
        |cluster, id| cluster.kill(id),
        |cluster, id| {
            cluster.kill(id);
            cluster.propose(60);
            cluster.pass(3 * TIMEOUT_US);
            cluster.no_snapshots = (1..=5).map(|from| (from, id)).collect();
            start(cluster, id, 10);
        },
    ];
    for fault in faults {
        let (mut cluster, [_, unfit, _, next, _]) = with_priorities([10, 10, 0, 5, 0]);
        cluster.pass(TIMEOUT_US);
        fault(&mut cluster, unfit);
        cluster.pass(TIMEOUT_US / 4);
        assert_eq!(hand_over(&mut cluster), next);
    }
}

#[test]
fn a_handover_turns_to_the_next_voter_if_its_target_stops() {
    let (mut cluster, [first, target, _, next, _]) = with_priorities([10, 10, 0, 5, 0]);
    cluster.pass(TIMEOUT_US);
    cluster.push(first, Event::LeaveLeadership);
    cluster.kill(target);
    assert_eq!(timeouts_until_led_by(&mut cluster, next), 0);
}

#[test]
fn the_tenure_ends_when_the_former_leader_stops() {
    let (mut cluster, [first, preferred, tiebreaker]) = with_priorities([10, 10, 0]);
    let to = Some(NodeId(tiebreaker));
    cluster.push(first, Event::TransferLeadership { request_id: RequestId(1), to });
    timeouts_until_led_by(&mut cluster, tiebreaker);
    cluster.kill(first);
    assert!(timeouts_until_led_by(&mut cluster, preferred) < 10);
}

#[test]
fn a_tiebreaker_that_alone_has_the_newest_entries_leads_for_a_while() {
    let (mut cluster, [first, second, tiebreaker]) = with_priorities([10, 10, 0]);
    cluster.kill(second);
    cluster.propose(10);
    cluster.pass(TIMEOUT_US);
    cluster.kill(first);
    start(&mut cluster, second, 10);
    timeouts_until_led_by(&mut cluster, tiebreaker);
    assert!(timeouts_until_led_by(&mut cluster, second) < 10);
}
