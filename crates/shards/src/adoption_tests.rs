use std::time::SystemTime;

use jangada::{Context, GroupId, Index, StateMachine, Term};

use super::*;
use crate::directory::{Change, Outcome};
use crate::key::Span;

const HOSTS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

fn apply(directory: &mut Directory, term: Term, change: Change) -> Outcome {
    let mut context = Context::new(directory.applied.next(), SystemTime::UNIX_EPOCH);
    context.term = term;
    directory.apply(change, &context)
}

/// Begins a creation, and returns its only range. The range is not ready yet.
fn begin(directory: &mut Directory, name: &str) -> Descriptor {
    let Outcome::Reserved(shard) = apply(directory, Term(1), Change::Reserve(name.into())) else {
        panic!("the name is free")
    };
    let Outcome::Group(group, name) = apply(directory, Term(1), Change::AddGroup(shard)) else {
        panic!("the creation is in progress")
    };
    let header = Header { name, shard, origin: Some(group), ..Header::default() };
    Descriptor::new(group, header, HOSTS.to_vec(), HOSTS[0])
}

fn create(directory: &mut Directory, name: &str) -> Descriptor {
    let mut range = begin(directory, name);
    apply(directory, Term(1), Change::Ready(Box::new(range.clone())));
    range.header.is_published = true;
    range
}

fn delete(directory: &mut Directory, range: &Descriptor) {
    let mut sealed = range.clone();
    sealed.header.is_sealed = true;
    report_and_end_round(directory, sealed);
    assert!(!directory.shards.contains_key(&range.header.name));
}

fn report_and_end_round(directory: &mut Directory, range: Descriptor) {
    apply(directory, Term(1), Change::Report(HOSTS[0], Box::default(), vec![range]));
    let round = directory.round;
    let plan = Change::Plan { round, actions: Vec::new(), removed: Vec::new(), renewed_in_min: 0 };
    apply(directory, Term(1), plan);
}

/// The groups that the adoption lists. It asserts that the other `ranges` are garbage.
#[track_caller]
fn adopted(copy: &Directory, ranges: &[&Descriptor]) -> Vec<GroupId> {
    let all = ranges.iter().copied().cloned().collect();
    let directory = adopt(copy.clone(), 1, BTreeMap::new(), all);
    for Descriptor { group, header, .. } in ranges {
        assert_ne!(
            directory.ranges.contains_key(group),
            directory.is_garbage(*group, Some(header))
        );
    }
    directory.ranges.into_keys().collect()
}

#[test]
fn a_missed_shard_is_adopted_only_if_it_was_published() {
    let (copy, mut lost) = (Directory::default(), Directory::default());
    let (published, unfinished) = (create(&mut lost, "a"), begin(&mut lost, "b"));
    assert_eq!(adopted(&copy, &[&published, &unfinished]), [published.group]);
}

#[test]
fn a_replica_of_a_shard_whose_deletion_is_known_stays_garbage() {
    let mut copy = Directory::default();
    let left_over = create(&mut copy, "a");
    delete(&mut copy, &left_over);
    assert_eq!(adopted(&copy, &[&left_over]), []);
}

#[test]
fn a_later_shard_replaces_one_whose_deletion_was_missed() {
    let mut lost = Directory::default();
    let first = create(&mut lost, "a");
    let copy = lost.clone();
    delete(&mut lost, &first);
    let second = create(&mut lost, "a");
    delete(&mut lost, &second);
    let third = create(&mut lost, "a");
    assert_eq!(adopted(&copy, &[&third, &first, &second]), [third.group]);
}

#[test]
fn a_group_with_the_header_of_its_backup_is_not_adopted() {
    let (copy, mut lost) = (Directory::default(), Directory::default());
    let original = create(&mut lost, "a");
    let restoring = Descriptor { header: original.header.clone(), ..begin(&mut lost, "b") };
    assert_eq!(adopted(&copy, &[&restoring]), []);
}

#[test]
fn a_second_attempt_at_a_range_is_adopted_only_if_it_overlaps_no_other() {
    let (copy, mut lost) = (Directory::default(), Directory::default());
    let mut left = create(&mut lost, "a");
    let [left_keys, right_keys] = Span::sides_of(&"m".into());
    left.header.span = left_keys;
    let attempt = GroupId(left.group.0 + 1);
    let mut right = Descriptor { group: attempt, ..left.clone() };
    right.header = Header { span: right_keys, origin: Some(attempt), ..left.header.clone() };
    right.header.is_published = false;
    assert_eq!(adopted(&copy, &[&left, &right]), [left.group, right.group]);

    let mut half = Descriptor { group: GroupId::DRAWN_MIN, ..left.clone() };
    half.header.span = Span { start: "t".into(), end: None };
    assert_eq!(adopted(&copy, &[&left, &right, &half]), [left.group, half.group]);
}

#[test]
fn a_forced_directory_is_frozen_until_its_adoption_and_then_repeats_no_id() {
    let (mut forced, mut lost) = (Directory::default(), Directory::default());
    let mut far_ahead = Context::new(Index(1), SystemTime::UNIX_EPOCH);
    far_ahead.time += std::time::Duration::from_secs(1 << 40);
    let reserve = || Change::Reserve("a".into());
    let Outcome::Reserved(missed) = lost.apply(reserve(), &far_ahead) else { panic!() };

    let term = Term(1).next_history();
    assert_eq!(apply(&mut forced, term, Change::NextEpoch), Outcome::Frozen);
    let adoption = |history| {
        Change::Adopt(Box::new(adopt(Directory::default(), history, BTreeMap::new(), Vec::new())))
    };
    assert_eq!(apply(&mut forced, term, adoption(2)), Outcome::Frozen);
    assert_eq!(apply(&mut forced, term, adoption(1)), Outcome::Done);
    assert_eq!(apply(&mut forced, term, adoption(1)), Outcome::Refused);
    let Outcome::Reserved(next) = apply(&mut forced, term, reserve()) else { panic!() };
    assert!(next > missed);
}

#[test]
fn a_deleted_shard_keeps_its_name_until_its_ranges_are_sealed() {
    let mut directory = Directory::default();
    let range = create(&mut directory, "acme");
    apply(&mut directory, Term(1), Change::Delete("acme".into(), range.header.shard));

    report_and_end_round(&mut directory, range.clone());
    assert!(directory.shards.contains_key("acme"), "clients with old routes can still use it");
    delete(&mut directory, &range);
}

#[test]
fn after_a_forced_recovery_the_ids_jump_but_the_epochs_follow_the_clock() {
    let mut copy = Directory::default();
    let range = create(&mut copy, "a");
    let mut forced = adopt(copy.clone(), 1, BTreeMap::new(), Vec::new());
    assert!(forced.last_id > range.group.0 + (1 << 50));
    assert_eq!(forced.epoch(), copy.epoch());

    let term = Term(0).next_history();
    assert_eq!(
        apply(&mut forced, term, Change::EpochAbove(1 << 60)),
        Outcome::Epoch((1 << 60) + 1)
    );
    let next = apply(&mut forced, term, Change::NextEpoch);
    assert!(matches!(next, Outcome::Epoch(epoch) if epoch > (1 << 60) + 1));
}

#[test]
fn a_restore_ends_the_creations_of_its_name_and_admits_no_other() {
    let mut directory = Directory::default();
    let rival = begin(&mut directory, "a");
    let mut change = |change| apply(&mut directory, Term(1), change);
    assert!(matches!(change(Change::ReserveRestore("a".into())), Outcome::Reserved(_)));
    assert_eq!(change(Change::Ready(Box::new(rival))), Outcome::Refused);
    assert_eq!(change(Change::Reserve("a".into())), Outcome::Refused);
    assert!(matches!(change(Change::Reserve("b".into())), Outcome::Reserved(_)));
}

#[test]
fn a_creation_may_use_any_host_until_its_range_is_ready() {
    let mut directory = Directory::default();
    let range = begin(&mut directory, "a");
    assert_eq!(directory.new_groups_on(NodeId(9)), [range.group].into());
    apply(&mut directory, Term(1), Change::Ready(Box::new(range)));
    assert_eq!(directory.new_groups_on(NodeId(9)), [].into());
}
