//! What clients see while a machine freezes, starves or syncs slowly. The time is simulated, so
//! these bounds are exact.

use jangada::driver::{Event, RequestId};
use jangada::raw::Options;
use jangada::{NodeId, ProposeError};
use jangada_entry::{EntryBuilder, EntryType, ProposalId};
use jangada_net::{ForwardRefusal, PeerMessage};

use crate::cluster::Cluster;
use crate::cluster::machines::{LONG, Remembers, Whole};

const MS: u64 = 1_000;
const SECOND: u64 = 1_000_000;

/// A cluster with syncs of a millisecond, and a client that proposes every 10 ms.
struct Scene {
    cluster: Cluster<Whole>,
    /// The first leader, and its followers.
    leader: u64,
    followers: Vec<u64>,
    /// The member that the client uses.
    client: u64,
    first_term: u64,
}

impl Scene {
    fn new(members: u64, seed: u64) -> Scene {
        Scene::with(members, seed, 100, Options::default())
    }

    fn with(members: u64, seed: u64, transit_us: u64, options: Options) -> Scene {
        let mut cluster = Cluster::<Whole>::seeded(members, options, seed);
        cluster.sync_us = (1..=members).map(|id| (id, MS)).collect();
        cluster.transit_us = Box::new(move |_, _| transit_us);
        cluster.pass(1500 * MS + seed * 7 * MS);
        let leader = cluster.leader().unwrap();
        let followers: Vec<u64> = (1..=members).filter(|id| *id != leader).collect();
        let first_term = cluster.member(leader).raft().term().0;
        let mut scene = Scene { cluster, leader, client: followers[0], followers, first_term };
        scene.serve(100 * MS);
        scene
    }

    fn serve(&mut self, time_us: u64) {
        for _ in 0..time_us / (10 * MS) {
            self.cluster.propose_on(self.client);
            self.cluster.pass_until(self.cluster.now_us() + 10 * MS);
        }
    }

    /// Lets these members stand still for `frozen_us` after each `running_us`.
    fn stutter(&mut self, members: &[u64], running_us: u64, frozen_us: u64, time_us: u64) {
        for _ in 0..time_us / (running_us + frozen_us) {
            self.cluster.frozen.extend(members);
            self.serve(frozen_us);
            self.cluster.frozen.clear();
            self.serve(running_us);
        }
    }

    fn elections(&self) -> u64 {
        self.cluster.member(self.client).raft().term().0 - self.first_term
    }

    /// Checks that each command has succeeded, once and in order. Returns how long they took.
    fn finish(&mut self) -> Vec<u64> {
        let is_answered = |cluster: &Cluster<Whole>| {
            cluster.requests.values().all(|(_, ended_us)| ended_us.is_some())
        };
        let ends_us = self.cluster.now_us() + 7 * SECOND;
        self.cluster
            .until("the deadline", |cluster| is_answered(cluster) || ends_us < cluster.now_us());
        assert_eq!(self.cluster.rejected, []);
        assert!(is_answered(&self.cluster), "no request fails");
        let rows = self.cluster.member(self.client).machine().rows();
        assert!(rows.is_sorted_by(|one, next| one < next), "once and in order");
        self.cluster.latencies_us()
    }

    fn slowest_us(&mut self) -> u64 {
        self.finish().into_iter().max().unwrap()
    }

    /// The slowest of the commands of the last second.
    fn lately_us(&mut self) -> u64 {
        self.finish().into_iter().rev().take(100).max().unwrap()
    }
}

/// The median and the maximum of a figure over seven seeds.
fn spread(figure: impl Fn(u64) -> u64) -> (u64, u64) {
    let mut figures: Vec<u64> = (0..7).map(figure).collect();
    figures.sort_unstable();
    (figures[3], figures[6])
}

fn freeze(mut scene: Scene, count: usize) -> u64 {
    scene.cluster.frozen.insert(scene.leader);
    scene.cluster.frozen.extend(scene.followers.iter().rev().take(count - 1));
    scene.serve(500 * MS);
    scene.slowest_us()
}

#[test]
fn a_frozen_leader_costs_150_ms_and_no_request() {
    for (members, frozen) in [(3, 1), (5, 1), (5, 2)] {
        let (_, most_us) = spread(|seed| freeze(Scene::new(members, seed), frozen));
        assert!(most_us <= 150 * MS, "{frozen} of {members}: {most_us} us");
    }
}

#[test]
fn with_a_round_trip_of_40_ms_a_frozen_leader_costs_400_ms() {
    // One of these clients is at the next leader, and the other needs more round trips.
    for follower in [0, 1] {
        let spread = spread(|seed| {
            let mut scene = Scene::with(3, seed, 20 * MS, Options::default());
            scene.finish();
            scene.client = scene.followers[follower];
            scene.serve(100 * MS);
            freeze(scene, 1)
        });
        assert!(spread.1 <= 400 * MS, "{spread:?}");
    }
}

#[test]
fn a_killed_leader_costs_no_request() {
    let (_, most_us) = spread(|seed| {
        let mut scene = Scene::new(3, seed);
        scene.cluster.propose_on(scene.client);
        scene.cluster.pass_until(scene.cluster.now_us() + seed * 100);
        scene.cluster.kill(scene.leader);
        scene.serve(100 * MS);
        scene.slowest_us()
    });
    assert!(most_us <= 25 * MS, "{most_us} us");
}

#[test]
fn the_clients_of_a_deposed_leader_lose_no_request() {
    let mut scene = Scene::new(3, 0);
    scene.client = scene.leader;
    scene.cluster.delayed = Some(scene.leader);
    scene.serve(300 * MS);
    scene.cluster.delayed = None;
    scene.serve(100 * MS);
    assert_eq!(scene.elections(), 1);
    assert!(scene.slowest_us() <= 320 * MS);
}

#[test]
fn a_lost_command_that_is_bound_to_a_term_is_not_sent_again() {
    let mut scene = Scene::new(3, 0);
    let (leader, term) = (scene.leader, jangada::Term(scene.first_term));
    let mut buffer = EntryBuilder::buffer(5);
    buffer.extend_from_slice(b"bound");
    // The members have started in the order of their IDs.
    let proposal_id = ProposalId { boot_id: leader, sequence: 1000 };
    let builder = EntryBuilder::new(buffer, EntryType::Command, 1, 0, proposal_id);
    scene.cluster.delayed = Some(leader);
    scene.cluster.push(leader, Event::ProposeInTerm { builder, term });
    scene.serve(300 * MS);
    scene.cluster.delayed = None;
    scene.serve(100 * MS);
    assert_eq!(scene.cluster.rejected, [(leader, ProposeError::TermEnded)]);
    assert!(!scene.cluster.member(leader).machine().rows().contains(&"bound".into()));
}

#[test]
fn a_late_refusal_does_not_reject_a_command_that_was_sent_again() {
    for follower in [0, 1] {
        let mut scene = Scene::with(3, 0, 20 * MS, Options::default());
        scene.finish();
        scene.client = scene.followers[follower];
        scene.cluster.frozen.insert(scene.leader);
        scene.serve(50 * MS);
        let sequences: Vec<u64> = (1..=scene.cluster.requests.len() as u64).collect();

        let (client, term) = (scene.client, jangada::Term(scene.first_term));
        scene.cluster.until("the commands are known to be lost", |cluster| {
            cluster.member(client).applied_state().applied.term > term
        });
        scene.cluster.pass_until(scene.cluster.now_us() + 2 * MS);
        let (term, reason) = (Some(term), ForwardRefusal::Busy);
        let message = PeerMessage::ForwardRefused { term, boot_id: client, sequences, reason };
        scene.cluster.push(client, Event::Received { from: NodeId(scene.leader), message });
        scene.finish();
    }
}

#[test]
fn a_failed_transfer_loses_no_forwarded_command() {
    let mut scene = Scene::new(3, 0);
    let to = scene.followers[1];
    scene.cluster.frozen.insert(to);
    let transfer = Event::TransferLeadership { request_id: RequestId(1), to: Some(NodeId(to)) };
    scene.cluster.push(scene.leader, transfer);
    scene.serve(2 * SECOND);
    assert!(scene.slowest_us() <= 1010 * MS && scene.elections() == 0);
}

/// Kills the leader while the other disks take these times. Returns the time to the next write.
fn kill_on_slow_disks(seed: u64, sync_us: [u64; 2]) -> u64 {
    let mut scene = Scene::new(3, seed);
    scene.cluster.sync_us.extend(scene.followers.iter().copied().zip(sync_us));
    scene.cluster.sync_us.insert(scene.leader, sync_us[0].max(sync_us[1]));
    scene.serve(2 * SECOND);
    scene.cluster.kill(scene.leader);
    let (killed_us, before) = (scene.cluster.now_us(), scene.cluster.requests.len());
    while scene.cluster.requests.values().skip(before).all(|(_, ended_us)| ended_us.is_none()) {
        assert!(scene.cluster.now_us() < killed_us + 120 * SECOND, "no leader");
        scene.serve(10 * MS);
        scene.cluster.pass_until(scene.cluster.now_us() + 90 * MS);
    }
    scene.cluster.now_us() - killed_us
}

#[test]
fn disks_that_sync_in_980_ms_elect_a_leader_within_five_seconds() {
    let spread = spread(|seed| kill_on_slow_disks(seed, [980 * MS; 2]));
    assert!(spread.0 <= 5 * SECOND && spread.1 <= 8 * SECOND, "{spread:?}");
}

#[test]
fn a_voter_with_a_faster_disk_does_not_campaign_against_the_candidate_that_it_supports() {
    let (_, most_us) = spread(|seed| kill_on_slow_disks(seed, [700 * MS, 980 * MS]));
    assert!(most_us <= 6 * SECOND, "{most_us} us");
}

#[test]
fn disks_that_are_slower_than_any_timeout_still_elect_a_leader() {
    for sync_us in [[3 * SECOND; 2], [MS, 3 * SECOND]] {
        let (_, most_us) = spread(|seed| kill_on_slow_disks(seed, sync_us));
        assert!(most_us <= 45 * SECOND, "{sync_us:?}: {most_us} us");
    }
}

#[test]
fn short_pauses_jitter_and_a_quota_on_all_members_cause_no_election() {
    let mut scene = Scene::new(3, 0);
    scene.stutter(&[scene.leader], 970 * MS, 30 * MS, 10 * SECOND);

    let mut random = fastrand::Rng::with_seed(1);
    scene.cluster.transit_us = Box::new(move |_, _| random.u64(..40 * MS));
    scene.serve(20 * SECOND);

    scene.cluster.transit_us = Box::new(|_, _| 100);
    scene.stutter(&[1, 2, 3], 10 * MS, 90 * MS, 10 * SECOND);
    scene.finish();
    assert_eq!(scene.elections(), 0);
}

#[test]
fn members_that_were_paused_suspect_nobody_for_that() {
    let mut scene = Scene::new(3, 0);
    scene.cluster.frozen.extend([1, 2, 3]);
    scene.serve(700 * MS);
    scene.cluster.frozen.retain(|member| *member == scene.leader);
    scene.serve(20 * MS);
    scene.cluster.frozen.clear();
    scene.serve(SECOND);
    assert_eq!(scene.elections(), 0);
}

#[test]
fn after_a_false_alarm_the_members_wait_longer_for_some_minutes() {
    let mut scene = Scene::new(3, 0);
    let pause_leader = |scene: &mut Scene, after_us| {
        scene.cluster.pass_until(scene.cluster.now_us() + after_us);
        let leader = scene.cluster.leader().unwrap();
        scene.stutter(&[leader], 100 * MS, 200 * MS, 300 * MS);
        scene.elections()
    };
    let elections =
        [0, 60 * SECOND, 400 * SECOND].map(|after_us| pause_leader(&mut scene, after_us));
    assert_eq!(elections, [1, 1, 2]);
    scene.finish();
}

#[test]
fn a_longer_election_timeout_makes_a_calmer_cluster() {
    let options = Options { election_timeout_us: 4 * SECOND, ..Options::default() };
    let mut scene = Scene::with(3, 0, 100, options);
    scene.stutter(&[scene.leader], 100 * MS, 350 * MS, 450 * MS);
    assert_eq!(scene.elections(), 0);
}

#[test]
fn a_starved_leader_gives_way() {
    // The second kind of pause is too short for a suspicion.
    for (running_us, frozen_us) in [(50 * MS, 500 * MS), (10 * MS, 80 * MS)] {
        let mut scene = Scene::new(3, 0);
        scene.stutter(&[scene.leader], running_us, frozen_us, 15 * SECOND);
        assert!(scene.lately_us() <= 3 * MS && scene.elections() == 1, "{frozen_us} us");
    }
}

/// Delays all messages to and from the first leader.
fn slow_network(scene: &mut Scene) {
    let leader = scene.leader;
    let transit_us = move |from, to| if from == leader || to == leader { 30 * MS } else { 100 };
    scene.cluster.transit_us = Box::new(transit_us);
}

#[test]
fn a_leader_with_a_slow_network_or_disk_gives_way_once() {
    let slow_disk = |scene: &mut Scene| _ = scene.cluster.sync_us.insert(scene.leader, 400 * MS);
    for make_slow in [slow_network, slow_disk] {
        let mut scene = Scene::new(3, 0);
        make_slow(&mut scene);
        scene.serve(6 * SECOND);
        assert!(scene.lately_us() <= 3 * MS);
        for _ in 0..80 {
            scene.serve(10 * MS);
            scene.cluster.pass(500 * MS);
        }
        assert_eq!(scene.elections(), 1);
    }
}

#[test]
fn nothing_moves_when_all_are_slow() {
    let mut scene = Scene::with(3, 0, 50 * MS, Options::default());
    scene.cluster.sync_us = [(1, 400 * MS), (2, 350 * MS), (3, 450 * MS)].into();
    scene.serve(15 * SECOND);
    assert_eq!(scene.elections(), 0);
}

#[test]
fn a_leader_that_answers_late_under_load_stays() {
    let mut scene = Scene::new(3, 0);
    slow_network(&mut scene);
    for _ in 0..800 {
        (0..12).for_each(|_| scene.cluster.propose_on(scene.client));
        scene.serve(10 * MS);
    }
    assert_eq!(scene.elections(), 0);
}

#[test]
fn a_slow_leader_stays_for_its_priority_and_after_a_transfer() {
    let mut scene = Scene::new(3, 0);
    let chosen = scene.followers[1];
    let transfer = Event::TransferLeadership { request_id: RequestId(1), to: Some(NodeId(chosen)) };
    scene.cluster.push(scene.leader, transfer);
    scene.leader = chosen;
    slow_network(&mut scene);
    scene.cluster.pass(25 * SECOND);
    assert_eq!(scene.cluster.leader(), Some(chosen));

    scene.cluster.kill(chosen);
    scene.cluster.options.priority = 5;
    scene.cluster.start(chosen).unwrap();
    scene.cluster.pass(80 * SECOND);
    let elections = scene.elections();
    scene.cluster.pass(120 * SECOND);
    assert_eq!((scene.cluster.leader(), scene.elections()), (Some(chosen), elections));
}

/// Lets the leader and its followers each need so long for one command. Returns the elections.
fn apply_slowly(seed: u64, leader_us: u64, follower_us: u64) -> u64 {
    let mut scene = Scene::with(3, seed, 10, Options::default());
    let (leader, cluster) = (scene.leader, &mut scene.cluster);
    // In a steady stream of commands, the leader would hold the commit index back.
    for name in ["command", "command", "long"] {
        cluster.pass_until(cluster.now_us() + 1500);
        cluster.propose_named(leader, name);
    }

    let mut done_us = std::collections::BTreeMap::new();
    let end_us = cluster.now_us() + 3 * leader_us.max(follower_us);
    while cluster.now_us() < end_us {
        for id in 1..=3 {
            if cluster.member(id).machine().rows().iter().any(|row| row.starts_with(LONG)) {
                let needed_us = if id == leader { leader_us } else { follower_us };
                done_us.entry(id).or_insert(cluster.now_us() + needed_us);
            }
        }
        cluster.frozen = (1..=3).filter(|id| done_us.get(id) > Some(&cluster.now_us())).collect();
        cluster.round();
    }
    scene.elections()
}

#[test]
fn a_long_command_causes_no_election() {
    for (leader_us, follower_us) in [(3, 3), (5, 3), (3, 5), (20, 12), (12, 20)] {
        let (_, most) = spread(|seed| apply_slowly(seed, leader_us * SECOND, follower_us * SECOND));
        assert_eq!(most, 0, "the leader needs {leader_us} s, and its followers {follower_us} s");
    }
}

#[test]
fn a_leader_that_hangs_in_a_long_command_is_replaced() {
    assert_eq!(apply_slowly(0, 5 * SECOND, 20 * MS), 1);
}

#[test]
fn the_lease_time_of_commands_goes_on_under_the_next_leader() {
    let mut scene = Scene::new(3, 0);
    let stamp_ms = |scene: &Scene| {
        scene.cluster.member(scene.client).last_entry().unwrap().header().lease_time_ms
    };
    scene.serve(3 * SECOND);
    let before_ms = stamp_ms(&scene);
    scene.cluster.frozen.insert(scene.leader);
    scene.serve(SECOND);
    assert_eq!(scene.elections(), 1);
    assert!((before_ms + 700..before_ms + 1000).contains(&stamp_ms(&scene)), "{before_ms} ms");
}
