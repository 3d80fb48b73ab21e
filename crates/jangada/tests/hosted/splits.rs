//! The rules of a split, as the members of both groups keep them.

use bytes::Bytes;
use jangada::driver::{Event, GroupChange, GroupEvent, GroupId, ReadBatch, Response};
use jangada::raw::{ChangeError, MemberChange};
use jangada_net::{PeerMessage, SnapshotMessage};
use jangada_raft::Index;

use super::world::{Disks, NEW, OLD, World, id};
use crate::cluster::machines::{Remembers, Streamed, Whole};

fn split_of(based_on: Index, new_group: u64) -> GroupEvent {
    let (left, right) = (Bytes::from_static(b"left"), Bytes::from_static(b"right"));
    let new_group = GroupId(new_group);
    GroupEvent::Propose(GroupChange::Split { based_on, new_group, left, right, version: 1 })
}

/// The proposal of a split into `NEW` that will take effect.
fn valid_split<M: Remembers>(world: &World<M>) -> GroupEvent {
    split_of(world.member((OLD, 1)).applied_state().changed_at(), NEW)
}

fn until_both_hold_their_half<M: Remembers>(world: &mut World<M>) {
    world.until_all_hold(OLD, &["a", "left"]);
    world.until_all_hold(NEW, &["a", "right"]);
}

/// The hosts that have received a chunk from another host.
fn remote_receivers<M: Remembers>(world: &World<M>) -> Vec<u64> {
    let mut hosts = Vec::new();
    for (_, from, to, message) in &world.trace {
        if from.1 != to.1 && matches!(message, PeerMessage::Snapshot(SnapshotMessage::Chunk(_))) {
            hosts.push(to.1);
        }
    }
    hosts.dedup();
    hosts
}

/// A world whose split stays pending, because the new members do not hear one another.
fn pending<M: Remembers>() -> World<M> {
    let mut world = World::<M>::new().with_group();
    world.loses = |to, from, _| to.0 == NEW && from != id(to.1);
    world.tell((OLD, 1), valid_split(&world));
    world.pass(2_000_000);
    world
}

fn forks<M: Remembers>() {
    let mut world = World::<M>::new().with_group();
    let split = valid_split(&world);
    // A follower forwards it, and the repetition has no effect.
    world.tell((OLD, 2), split.clone());
    world.tell((OLD, 2), split);
    until_both_hold_their_half(&mut world);
    assert_eq!(remote_receivers(&world), [0; 0], "each host seeds its own member");
    assert_eq!(world.leader(NEW), Some(1), "the old leader's host campaigns first");
    world.propose((OLD, 3), "b");
    world.propose((NEW, 3), "c");
    world.until_all_hold(OLD, &["a", "left", "b"]);
    world.until_all_hold(NEW, &["a", "right", "c"]);
    world.pass(10_000_000);
    assert!(world.running.values().all(|driver| driver.member().quarantine().is_none()));
}

#[test]
fn a_split_forks_the_state_and_each_group_applies_its_own_command_once() {
    forks::<Whole>();
    forks::<Streamed>();
}

#[test]
fn the_old_group_applies_reads_and_changes_nothing_until_the_new_one_has_committed() {
    let mut world = pending::<Whole>();
    world.propose((OLD, 1), "b");
    world.push((OLD, 2), Event::Read(ReadBatch(1)));
    world.push((NEW, 2), Event::ReadAtLeast { batch: ReadBatch(2), index: Index(0) });
    world.tell((OLD, 3), GroupEvent::SplitEstablished(GroupId(NEW + 1)));
    let change = MemberChange { voters: vec![id(1), id(2)], ..MemberChange::default() };
    assert_eq!(world.change(change), Some(ChangeError::InProgress));
    world.pass(2_000_000);
    let reads = |world: &World<Whole>| {
        let responses = world.responses.iter();
        responses
            .filter(|(_, response)| matches!(response, Response::Read { outcome: Ok(()), .. }))
            .count()
    };
    assert_eq!(reads(&world), 0);
    for host in 1..=3 {
        let split = world.member((OLD, host)).awaited_split().expect("it waits");
        assert_eq!(world.member((NEW, host)).pending_origin(), Some((GroupId(OLD), split.index)));
        assert!(world.holds((OLD, host), &["a"]) && world.holds((NEW, host), &["a"]));
    }

    world.loses = |_, _, _| false;
    world.until_all_hold(OLD, &["a", "left", "b"]);
    world.until_all_hold(NEW, &["a", "right"]);
    assert_eq!(reads(&world), 2);
}

#[test]
fn a_split_has_no_effect_if_the_group_has_changed_or_has_a_learner() {
    let mut world = World::<Whole>::new().with_group();
    let (outdated, changed_at) =
        (valid_split(&world), world.member((OLD, 1)).applied_state().changed_at());
    world.tell((OLD, 1), split_of(changed_at.previous(), NEW));
    world.tell((OLD, 1), split_of(changed_at, OLD));
    world.propose((OLD, 1), "b");
    world.until_all_hold(OLD, &["a", "b"]);
    let (voters, learners) = (vec![id(1), id(2), id(3)], vec![id(4)]);
    assert_eq!(world.change(MemberChange { voters, learners, ..MemberChange::default() }), None);
    world.tell((OLD, 1), outdated);
    world.tell((OLD, 1), valid_split(&world));
    world.propose((OLD, 1), "c");
    world.until_all_hold(OLD, &["a", "b", "c"]);
    assert_eq!(world.member((OLD, 1)).applied_state().last_split(), None);
}

#[test]
fn a_new_member_without_a_seed_receives_its_leaders_snapshot() {
    let mut world = World::<Streamed>::new().with_group();
    world.loses = |to, from, _| to == (NEW, 3) && from == id(3);
    world.tell((OLD, 1), valid_split(&world));
    until_both_hold_their_half(&mut world);
    assert_eq!(remote_receivers(&world), [3]);
}

#[test]
fn a_member_that_receives_the_pending_split_in_a_snapshot_waits_and_seeds() {
    let mut world = World::<Whole>::new().with_group();
    world.kill(3);
    world.loses = |to, from, _| to.0 == NEW && from != id(to.1);
    world.tell((OLD, 1), valid_split(&world));
    world.pass(3_000_000);
    world.restart(3);
    world.until("it has seeded", |world| world.holds((NEW, 3), &["a"]));
    assert_eq!(world.member((OLD, 3)).status().snapshots_installed, 1);
    assert!(world.member((OLD, 3)).awaited_split().is_some());
    world.loses = |_, _, _| false;
    until_both_hold_their_half(&mut world);
}

#[test]
fn a_later_member_replays_a_split_without_waiting() {
    let mut world = World::<Whole>::new();
    world.purges = false;
    let mut world = world.with_group();
    world.tell((OLD, 1), valid_split(&world));
    until_both_hold_their_half(&mut world);
    world.create((OLD, 4), Disks::default());
    world.set_hosts(&[1, 2, 3, 4]);
    world.until_all_hold(OLD, &["a", "left"]);
    assert_eq!(world.member((OLD, 4)).status().snapshots_installed, 0);
    assert!(!world.disks.contains_key(&(NEW, 4)));
}

fn restart_all<M: Remembers>(mut world: World<M>) {
    for _ in 0..2 {
        (1..=3).for_each(|host| world.kill(host));
        world.loses = |_, _, _| false;
        (1..=3).for_each(|host| world.restart(host));
        until_both_hold_their_half(&mut world);
    }
}

#[test]
fn a_split_is_completed_after_all_hosts_restart_during_it_and_after_it() {
    restart_all(pending::<Whole>());
    restart_all(pending::<Streamed>());
}

/// Crashes the host after each number of effects, until a split needs no more than that.
fn crash_at_each_effect<M: Remembers>(host: u64) {
    for effects in 0.. {
        let mut world = World::<M>::new().with_group();
        let split = valid_split(&world);
        world.crash_after = Some((host, effects));
        world.tell((OLD, 1), split.clone());
        world.until("the host has crashed, or the split is complete", |world| {
            let is_complete = |host| world.holds((OLD, host), &["a", "left"]);
            world.crash_after.is_none() || (1..=3).all(is_complete)
        });
        if world.crash_after.is_some() {
            assert!(effects > 5, "a split takes several steps on each host");
            return;
        }
        world.restart(host);
        // The proposal may have been lost with the leader.
        world.pass(3_000_000);
        world.tell((OLD, 1), split);
        until_both_hold_their_half(&mut world);
    }
}

#[test]
fn a_split_is_completed_after_a_crash_at_any_point() {
    for host in [1, 2] {
        crash_at_each_effect::<Whole>(host);
        crash_at_each_effect::<Streamed>(host);
    }
}
