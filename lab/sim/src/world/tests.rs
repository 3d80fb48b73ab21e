//! Situations that few seeds reach, and that the world itself could misjudge.
//!
//! A wrong judge blames correct members, or injects more faults than any cluster survives. Each
//! test brings its situation about directly, so it keeps its meaning when seeds change theirs.

use jangada::driver::{RecoveryReport, SnapshotWork};
use jangada::identity::OWN_STATE_FILES;
use jangada_raft::{Configuration, LogId, Term};
use jangada_wal::{Disk, File};

use super::gray_failures::{PendingWrite, UNREADABLE};
use super::*;
use crate::application::exactly_once::ExactlyOnce;
use crate::application::set_fault_pending;
use crate::application::tally::TallyApplication;
use crate::clients::Clients;
use crate::clients::exactly_once::ExactlyOnceClients;
use crate::clients::script::Script;
use crate::clients::tally::TallyClients;
use crate::disk::CorruptedRange;
use crate::disk::ledger::Corruption;
use crate::panics::Panic;
use crate::runtime::process::{Output, Task};

type TallyWorld = World<TallyApplication>;

const SECOND_US: u64 = 1_000_000;

/// How long a test waits for a condition, in simulated time.
const PATIENCE_US: u64 = 120 * SECOND_US;

/// After this time in one write, the members of these tests abort.
const STALL_ABORT_US: u64 = 3 * SECOND_US;

/// Three members that have applied a command, and one of their followers.
fn cluster() -> (TallyWorld, NodeId) {
    let mut options = WorldOptions::default();
    options.member.stall_abort_us = STALL_ABORT_US;
    let mut world = World::new(TallyApplication, options, Choices::of_seed(1));
    world.run_until(World::has_settled);
    world.write();
    world.run_for(SECOND_US);
    let follower = world.members().into_iter().find(|member| Some(*member) != world.leader());
    (world, follower.unwrap())
}

impl TallyWorld {
    #[track_caller]
    fn run_until(&mut self, is_reached: impl Fn(&TallyWorld) -> bool) {
        let end_us = self.now_us() + PATIENCE_US;
        while !is_reached(self) {
            assert!(self.advance(end_us).unwrap(), "never reached:\n{}", self.describe());
        }
    }

    #[track_caller]
    fn run_for(&mut self, duration_us: u64) {
        let end_us = self.now_us() + duration_us;
        while self.advance(end_us).unwrap() {}
    }

    fn write(&mut self) {
        self.propose(self.leader().unwrap(), &unique_payload(self.now_us(), 8), 1).unwrap();
    }

    fn diverge(&mut self, member: NodeId) {
        set_fault_pending(&self.running(member).seen, true);
        self.write();
        self.run_until(|world| world.has_diverged(member));
    }

    fn quarantine(&mut self, member: NodeId) {
        self.diverge(member);
        self.run_until(|world| world.status(member).unwrap().quarantine.is_some());
    }

    /// Lets a read of a member's process fail.
    fn fail_a_read(&self, member: NodeId) {
        let file = self.disk(member).handle().open(OWN_STATE_FILES[0]).unwrap();
        self.disk(member).fail_read(1);
        file.read_at(0, &mut [0]).unwrap_err();
    }

    /// Tells the ledger of a corruption, and leaves the file as it is.
    fn note_corruption(&mut self, member: NodeId, file: &str) {
        let (fault, file) = (Fault::WriteMisdirected, file.to_owned());
        self.corrupted(member, Corruption::at(CorruptedRange { fault, file, offset: 0, bytes: 1 }));
    }

    /// Pretends that a member begins a write now.
    fn note_write(&mut self, member: NodeId) {
        let (since_us, monotonic_us) = (self.now_us(), self.own_clock_us(member));
        let node = self.nodes.get_mut(&member).unwrap();
        node.write = Some(PendingWrite { since_us, monotonic_us, led: false });
    }

    /// Pretends that the leader has appended a configuration.
    fn note_configuration(&mut self, configuration: &Configuration) {
        let log_id = LogId { index: Index(100), term: Term(100) };
        self.check_configuration(self.leader().unwrap(), log_id, configuration).unwrap();
    }
}

fn unreadable() -> Panic {
    Panic { location: String::new(), message: UNREADABLE.to_owned() }
}

#[test]
fn a_failed_read_excuses_an_unreadable_engine_and_the_member_restarts() {
    let (mut world, member) = cluster();
    world.fail_a_read(member);
    world.handle_unreadable(member, unreadable()).unwrap();
    assert_eq!(world.process(member), None);
    world.run_until(|world| world.process(member).is_some());
}

#[test]
fn the_responses_of_a_process_count_again_once_it_has_outlived_a_failed_read() {
    let (mut world, member) = cluster();
    world.fail_a_read(member);
    assert_eq!(world.disk(member).failure(), Some(Fault::ReadFailed));
    world.run_for(SECOND_US);
    assert_eq!(world.disk(member).failure(), None);
}

#[test]
fn an_outlived_read_still_excuses_an_engine_that_it_has_left_closed() {
    let (mut world, member) = cluster();
    world.fail_a_read(member);
    world.disk(member).forgive_read();
    world.handle_unreadable(member, unreadable()).unwrap();
}

#[test]
fn a_member_whose_corrupted_engine_is_unreadable_stays_down() {
    let (mut world, member) = cluster();
    assert!(world.handle_unreadable(member, unreadable()).is_err(), "nothing excuses it yet");
    world.note_corruption(member, "engine");
    world.handle_unreadable(member, unreadable()).unwrap();
    world.run_for(10 * SECOND_US);
    assert_eq!(world.process(member), None);
    assert!(world.has_settled());
}

#[test]
fn a_process_that_crashed_in_an_optional_operation_ends_when_the_faults_stop() {
    let (mut world, member) = cluster();
    // With a corrupted member, the calm phase takes no other member down.
    world.ledger.mark(member);
    world.disk(member).die_in_operation(1);
    assert!(world.disk(member).handle().create("checkpoint").is_err());
    world.stop_faults();
    assert_eq!(world.process(member), None);
}

#[test]
fn a_disk_counts_as_full_right_after_a_short_write() {
    let (world, member) = cluster();
    let file = world.disk(member).handle().create("engine").unwrap();
    world.disk(member).fail_write(1, Fault::WriteShort);
    assert_eq!(world.full_disks(0), []);
    file.write_at(0, &[&[1; 4096]]).unwrap_err();
    assert_eq!(world.full_disks(0), [member]);
}

#[test]
fn a_stall_that_ends_during_a_pause_excuses_an_abort_after_the_pause() {
    for is_paused in [true, false] {
        let (mut world, member) = cluster();
        // The boot count rises once more, and that write must not replace the pretended one.
        world.run_for(5 * SECOND_US);
        world.note_write(member);
        world.stall(member, Fault::DiskStalled, STALL_ABORT_US);
        if is_paused {
            world.pause(member, 2 * STALL_ABORT_US);
        }
        world.run_for(2 * STALL_ABORT_US);
        assert_eq!(world.check_abort(member, STALL_ABORT_US).is_ok(), is_paused);
    }
}

#[test]
fn a_pause_that_ends_with_the_faults_still_counts_towards_a_stall() {
    let (mut world, member) = cluster();
    world.ledger.mark(member);
    world.note_write(member);
    world.pause(member, PATIENCE_US);
    world.run_for(2 * SECOND_US);
    world.stall(member, Fault::DiskStalled, PATIENCE_US);
    world.run_for(2 * SECOND_US);
    world.stop_faults();
    world.check_abort(member, STALL_ABORT_US).unwrap();
}

#[test]
fn no_voter_is_corrupted_that_a_requested_removal_would_need() {
    let (mut world, _) = cluster();
    assert!(world.may_corrupt(NodeId(1)));
    world.expect_removal(NodeId(3));
    assert!(!world.may_corrupt(NodeId(1)));
    assert!(world.may_corrupt(NodeId(3)));
}

#[test]
fn a_learner_that_is_to_vote_is_not_corrupted() {
    let (mut world, _) = cluster();
    let learner = NodeId(4);
    world.nodes.insert(learner, SimNode::new(learner, node::MemberOrigin::Joins));
    assert!(world.may_corrupt(learner));
    let mut configuration = Configuration::of_voters(world.founders());
    configuration.learners = vec![learner];
    configuration.pending_voters = world.members();
    world.note_configuration(&configuration);
    assert!(!world.may_corrupt(learner));
}

/// On the way from the voters 1, 2, 3 to 7, 8, 9, the leader promotes 8 alone.
#[test]
fn only_a_minority_is_corrupted_of_voters_that_nobody_has_asked_for() {
    let (mut world, _) = cluster();
    world.ledger.expect_voters(&[7, 8, 9].map(NodeId));
    world.ledger.mark(NodeId(3));
    assert!(world.ledger.may_corrupt(NodeId(8)));
    world.note_configuration(&Configuration::of_voters([1, 2, 3, 8].map(NodeId)));
    assert!(!world.ledger.may_corrupt(NodeId(8)));
}

#[test]
fn the_survivor_of_a_lost_quorum_is_not_corrupted_before_it_forces_its_cluster() {
    let (mut world, _) = cluster();
    world.force_new_cluster();
    let [survivor] = world.members()[..] else { panic!("one member survives") };
    assert!(!world.may_corrupt(survivor));
}

#[test]
fn members_that_were_given_up_end_when_they_return() {
    let (mut world, _) = cluster();
    world.force_new_cluster();
    let lost = std::mem::take(&mut world.lost);
    world.run_until(|world| world.remains().is_some());
    for member in &lost {
        world.nodes.get_mut(member).unwrap().gone = false;
        world.bring_up(*member);
    }
    world.run_until(|world| world.operator_actions().removed == 2);
    world.run_until(World::has_settled);
}

#[test]
fn the_clone_of_a_diverged_member_has_diverged_too() {
    let (mut world, member) = cluster();
    world.diverge(member);
    world.clone_machine(member);
    assert!(world.has_diverged(world.hosts_of(member).nth(1).unwrap()));
}

#[test]
fn the_image_of_a_diverged_member_brings_the_divergence_back() {
    let (mut world, member) = cluster();
    world.diverge(member);
    world.take_image(member);
    world.run_until(|world| !world.has_diverged(member));
    world.roll_back(member);
    assert!(world.has_diverged(member));
}

#[test]
fn a_member_on_an_image_with_outdated_addresses_finds_its_peers() {
    let (mut world, member) = cluster();
    world.take_image(member);
    for moving in world.members() {
        world.move_server(moving, format!("http://moved-{moving}:2380"));
        world.run_until(|world| world.nodes[&moving].next_address.is_none() && world.has_settled());
    }
    world.roll_back(member);
    world.run_until(World::has_settled);
    assert!(world.operator_actions().rollbacks_noticed > 0);
}

/// The clone's start is later than the image, but the peers have not heard the clone.
#[test]
fn an_older_image_at_the_listed_address_outlasts_a_clone() {
    let (mut world, member) = cluster();
    world.take_image(member);
    world.clone_machine(member);
    let clone = world.hosts_of(member).nth(1).unwrap();
    world.keep_down(clone, SECOND_US / 2);
    world.roll_back(member);
    world.bring_up(member);
    world.run_until(|world| world.operator_actions().copies_ended == 1);
    assert_eq!(world.process(clone), None);
    world.run_until(World::has_settled);
    assert!(world.expected_members().contains(&member));
}

#[test]
fn only_two_corruptions_of_the_boot_count_excuse_a_supposed_rollback() {
    let (mut world, member) = cluster();
    let reporter = world.leader().unwrap();
    for file in OWN_STATE_FILES {
        world.check_recovery_report(member, RecoveryReport::RolledBack { reporter }).unwrap_err();
        world.note_corruption(member, file);
    }
    world.check_recovery_report(member, RecoveryReport::RolledBack { reporter }).unwrap();
}

/// A quarantined member does not vote, so the calm phase must not count on it.
#[test]
fn a_member_counts_as_diverged_until_its_quarantine_ends() {
    let (mut world, member) = cluster();
    world.quarantine(member);
    // Pretends that the others have the member's hash, as after a restart from a correct state.
    let state = world.status(member).unwrap().applied_state;
    world.invariants = Invariants::new();
    world.invariants.check_hash(world.leader().unwrap(), state.applied.index, state.hash).unwrap();
    world.check_member(member).unwrap();
    assert!(world.has_diverged(member));
}

#[test]
fn a_member_may_ask_for_a_chunk_just_before_its_quarantine_but_not_after_it() {
    let (mut world, member) = cluster();
    world.quarantine(member);
    for mut is_quarantined in [false, true] {
        let read = Output::Task(Task::Snapshot(read_of_a_chunk()));
        assert_eq!(world.carry_out(member, read, &mut is_quarantined).is_err(), is_quarantined);
    }
}

/// The work with which a leader reads the first chunk for a follower that was away.
fn read_of_a_chunk() -> SnapshotWork {
    let options = WorldOptions { member: Script::limits(), ..WorldOptions::default() };
    let mut world = World::new(ExactlyOnce, options, Choices::of_seed(1));
    let (mut clients, mut script) = (ExactlyOnceClients::new(4), Script::default());
    clients.begin(&mut world);
    while world.advance(PATIENCE_US).unwrap() {
        clients.turn(&mut world).unwrap();
        script.advance(&mut world, clients.answered());
        for running in world.nodes.values_mut().filter_map(|node| node.running.as_mut()) {
            match running.process.tasks.pop_back() {
                Some(Task::Snapshot(work)) if work.name().2 == "read" => return work,
                other => running.process.tasks.extend(other),
            }
        }
    }
    panic!("no follower needs a snapshot");
}

#[test]
fn a_read_is_not_judged_if_its_process_ends_in_the_step_that_lets_it_run() {
    let (mut world, _) = cluster();
    let mut clients = TallyClients::new(1);
    clients.begin(&mut world);
    while world.advance(PATIENCE_US).unwrap() {
        if let Some(&Happened::ReadReady { member, .. }) = world.happened.back()
            && clients.acknowledged() > 0
        {
            world.end(member, Death::Killed);
            return clients.turn(&mut world).unwrap();
        }
        clients.turn(&mut world).unwrap();
    }
    panic!("no read follows a write");
}
