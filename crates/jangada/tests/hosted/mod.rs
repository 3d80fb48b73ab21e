//! Members of hosted groups: their fast path, their budgets, their members and their deletion.

mod splits;
mod world;

use jangada::driver::{Event, GroupChange, GroupEvent, member_id};
use jangada::raw::{ChangeError, MemberChange, StopReason};
use jangada_entry::{EntryBuilder, EntryType, ProposalId, encode_configuration};
use jangada_net::PeerMessage;
use jangada_raft::{Configuration, HardState, Index, LogId, Message, NodeId, Term};

use crate::cluster::machines::{Streamed, Whole};
use world::{Disks, OLD, World, id};

#[test]
fn the_fast_path_sends_the_same_messages_and_holds_the_same_elections_as_full_steps() {
    let run = |uses_fast_path| {
        let mut world = World::<Whole>::new();
        world.uses_fast_path = uses_fast_path;
        let mut world = world.with_group();
        world.pass(3_000_000);
        // The leader hangs, so timers alone depose it and elect another.
        world.loses = |to, from, _| to.1 == 1 || from == id(1);
        world.pass(8_000_000);
        assert!(world.leader(OLD).is_some_and(|leader| leader != 1));
        world.loses = |_, _, _| false;
        world.propose((OLD, 2), "b");
        world.pass(3_000_000);
        let leader = world.leader(OLD).expect("there is a leader");
        world.kill(leader);
        world.pass(3_000_000);
        world.restart(leader);
        world.pass(3_000_000);
        world.until_all_hold(OLD, &["a", "b"]);
        (world.trace, world.full_steps)
    };
    let ((fast, fast_steps), (full, full_steps)) = (run(true), run(false));
    for (fast, full) in fast.iter().zip(&full) {
        assert_eq!(fast, full);
    }
    assert_eq!(fast.len(), full.len());
    assert!(2 * fast_steps < full_steps, "{fast_steps} of {full_steps} steps are still full ones");
}

#[test]
fn an_idle_group_sends_only_heartbeats_on_the_tick_and_needs_no_full_step() {
    let mut world = World::<Streamed>::new().with_group();
    world.pass(5_000_000);
    let (full_steps, _) = (world.full_steps, std::mem::take(&mut world.trace));
    world.pass(5_000_000);
    assert_eq!(world.full_steps, full_steps);
    assert!(world.trace.len() > 100);
    for (time_us, _, _, message) in &world.trace {
        match message {
            PeerMessage::Raft(Message::Heartbeat(_)) => assert_eq!(time_us % 100_000, 0),
            PeerMessage::Raft(Message::HeartbeatResponse(_)) => {}
            message => panic!("an idle group has sent {message:?}"),
        }
    }
    for host in 1..=3 {
        let member = world.member((OLD, host));
        assert!(member.is_quiet() && member.entry_cache_bytes() == 0);
    }
}

#[test]
fn members_without_a_leader_share_the_budget_of_held_commands() {
    let mut world = World::<Whole>::new();
    world.options.held_bytes_max = 10_000;
    // Each entry has 100 bytes.
    let command = "c".repeat(100 - jangada_entry::HEADER_BYTES);
    let held_bytes = |world: &mut World<Whole>, group| {
        world.create((group, 1), Disks::default());
        (0..100).for_each(|_| world.propose((group, 1), &command));
        world.round();
        let bounds = world.member((group, 1)).bounds();
        bounds.iter().find(|bound| bound.name == "held bytes").expect("it is measured").held
    };
    let held = [1, 2, 3, 4, 5].map(|group| held_bytes(&mut world, group));
    assert_eq!(held, [8_000, 1_600, 300, 100, 100], "every member may hold one command");
    world.kill(1);
    assert_eq!(held_bytes(&mut world, 6), 8_000, "members that end give their shares back");
}

#[test]
fn persist_saves_an_idle_state_and_purges_the_log_and_a_stale_purge_changes_nothing() {
    let mut world = World::<Whole>::new().with_group();
    world.pass(3_000_000);
    let status = world.member((OLD, 2)).status();
    assert_eq!(status.last_purged, LogId::default());
    world.tell((OLD, 2), GroupEvent::Persist);
    world.round();
    assert_eq!(world.member((OLD, 2)).status().last_purged, status.applied_state.applied);
    world.push((OLD, 2), Event::LogPurged(LogId { index: Index(1), term: Term(1) }));
    world.round();
    assert_eq!(world.member((OLD, 2)).status().last_purged, status.applied_state.applied);
}

#[test]
fn a_learner_that_has_lost_its_leader_notices_that_it_cannot_serve() {
    let mut world = World::<Whole>::new().with_group();
    world.create((OLD, 4), Disks::default());
    let (voters, learners) = (vec![id(1), id(2), id(3)], vec![id(4)]);
    assert_eq!(world.change(MemberChange { voters, learners, ..MemberChange::default() }), None);
    world.pass(3_000_000);
    assert!(world.member((OLD, 4)).status().can_serve);

    world.loses = |to, _, _| to.1 == 4;
    world.pass(5_500_000);
    assert!(!world.member((OLD, 4)).status().can_serve);
}

#[test]
fn an_empty_recovering_learner_catches_up_and_is_promoted() {
    for needs_snapshot in [false, true] {
        let mut world = World::<Whole>::new().with_group();
        if needs_snapshot {
            world.tell((OLD, 1), GroupEvent::Persist);
        }
        world.create_recovering((OLD, 4));
        world.set_hosts(&[1, 2, 3, 4]);
        world.until_all_hold(OLD, &["a"]);
        let member = world.member((OLD, 4));
        assert!(!member.status().is_recovering && member.recovered_at() > Index(0));
        assert_eq!(member.status().snapshots_installed, u64::from(needs_snapshot));
    }
}

#[test]
fn a_member_on_a_rolled_back_disk_recovers() {
    let mut world = World::<Whole>::new().with_group();
    let last = world.member((OLD, 2)).raft().last_index();
    world.tell((OLD, 2), GroupEvent::DiskRolledBack { reporter: NodeId(1) });
    world.round();
    assert!(world.member((OLD, 2)).status().is_recovering);
    world.until("it has recovered", |world| !world.member((OLD, 2)).status().is_recovering);
    assert!(world.member((OLD, 2)).recovered_at() > last);
}

#[test]
fn a_new_member_needs_a_new_generation_and_a_host_of_its_own() {
    let mut world = World::<Whole>::new().with_group();
    let voters = vec![id(1), id(2), id(3)];
    let with = |learner| MemberChange {
        voters: voters.clone(),
        learners: vec![learner],
        ..MemberChange::default()
    };
    let refused = Some(ChangeError::InvalidMembership);
    assert_eq!(world.change(with(member_id(2, NodeId(4)))), Some(ChangeError::Conflict));
    assert_eq!(world.change(with(member_id(3, NodeId(3)))), refused);
    let replaced = vec![id(1), id(2), member_id(3, NodeId(3))];
    assert_eq!(world.change(MemberChange { voters: replaced, ..MemberChange::default() }), refused);
    let addresses = [(id(4), vec!["host:1".to_owned()])].into();
    assert_eq!(world.change(MemberChange { addresses, ..with(id(4)) }), refused);
    assert_eq!(world.change(with(id(4))), None);
}

#[test]
fn a_deletion_stops_all_members_and_nothing_after_it_is_applied() {
    let mut world = World::<Streamed>::new().with_group();
    world.tell((OLD, 2), GroupEvent::Propose(GroupChange::Delete));
    world.propose((OLD, 2), "b");
    world.until("all have stopped", |world| world.running.is_empty());
    assert!(world.stopped.values().eq(&[StopReason::Deleted; 3]));
    assert!((1..=3).all(|host| world.stored_rows((OLD, host)) == ["a"]));
}

#[test]
fn a_forced_member_serves_alone_and_ignores_the_leader_of_its_old_peers() {
    let mut world = World::<Whole>::new().with_group();
    world.kill(1);
    world.pass(3_000_000);
    let disks = world.disks.get_mut(&(OLD, 1)).expect("it was created");
    let last = disks.entries.last().expect("nothing was purged").log_id();
    let term = Term(disks.hard_state.term.0 + 1);
    let forced = Configuration { forced: true, ..Configuration::of_voters([id(1)]) };
    let mut buffer = EntryBuilder::buffer(0);
    buffer.extend_from_slice(&encode_configuration(&forced));
    let entry = EntryBuilder::new(buffer, EntryType::Configuration, 1, OLD, ProposalId::default());
    disks.entries.push(entry.stamp(LogId { index: last.index.next(), term }, 0));
    disks.hard_state = HardState { term, vote: Some(id(1)) };
    world.restart(1);
    world.propose((OLD, 1), "b");
    world.pass(3_000_000);
    assert!(world.holds((OLD, 1), &["a", "b"]) && world.holds((OLD, 2), &["a"]));
    let membership = &world.member((OLD, 1)).applied_state().membership;
    assert!(membership.has_removed(id(2)) && membership.has_removed(id(3)));

    (2..=3).for_each(|host| world.kill(host));
    world.create((OLD, 4), Disks::default());
    world.set_hosts(&[1, 4]);
    assert!(world.holds((OLD, 4), &["a", "b"]));
}
