use super::*;

const FULL: DiskReport = DiskReport { shortage: Some(Shortage::Disk) };
const MEMORY_FULL: DiskReport = DiskReport { shortage: Some(Shortage::Memory) };
const HAS_SPACE: DiskReport = DiskReport { shortage: None };

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn voters(count: u64) -> Configuration {
    Configuration::of_voters((1..=count).map(NodeId))
}

fn observed(configuration: &Configuration, leads: bool, is_full: bool) -> DiskObservation<'_> {
    let (is_engine_full, disconnected) = (false, &[]);
    let shortage = is_full.then_some(Shortage::Disk);
    DiskObservation { own: 1, leads, shortage, is_engine_full, configuration, disconnected }
}

fn refuses(disks: &Disks) -> bool {
    disks.space.quorum_is_full
}

#[test]
fn a_full_disk_on_one_of_two_followers_rejects_no_write() {
    let three = voters(3);
    let mut leader = Disks::default();
    assert!(leader.reported(seconds(0), 2, FULL), "it is news");
    assert!(!leader.reported(seconds(1), 2, FULL));
    assert_eq!(leader.step(seconds(1), &observed(&three, true, false)), DiskActions::default());
    assert_eq!((leader.full(), refuses(&leader)), (vec![2], false));
    leader.reported(seconds(2), 3, FULL);
    let actions = leader.step(seconds(2), &observed(&three, true, false));
    assert_eq!(actions.space, Some(SpaceReport { quorum_is_full: true, ..SpaceReport::default() }));
    leader.reported(seconds(3), 3, HAS_SPACE);
    let actions = leader.step(seconds(3), &observed(&three, true, false));
    assert_eq!(actions.space, Some(SpaceReport::default()));
    leader.step(seconds(6), &observed(&three, true, false));
    assert_eq!(leader.full(), Vec::<u64>::new());
    assert!(leader.is_idle());
}

#[test]
fn a_full_leader_transfers_leadership_to_a_voter_with_space() {
    let five = voters(5);
    let mut leader = Disks::default();
    leader.reported(seconds(0), 2, FULL);
    let disconnected = [3];
    let full = DiskObservation { disconnected: &disconnected, ..observed(&five, true, true) };
    let actions = leader.step(seconds(0), &full);
    assert_eq!((actions.changed, actions.transfer_to), (Some(true), Some(4)));
    assert_eq!(leader.step(seconds(1), &full).transfer_to, None, "the first is in progress");
    assert_eq!(leader.step(seconds(2), &full).transfer_to, Some(5), "the first one lags");
    assert_eq!(leader.step(seconds(4), &full).transfer_to, Some(4));
}

#[test]
fn a_single_member_refuses_at_once_and_transfers_nothing() {
    let one = voters(1);
    let mut single = Disks::default();
    let actions = single.step(seconds(0), &observed(&one, true, true));
    assert_eq!(actions.transfer_to, None);
    assert!(refuses(&single));
    single.step(seconds(1), &observed(&one, true, false));
    assert!(!refuses(&single));
}

#[test]
fn quorum_loss_is_not_reported_as_full_disk() {
    let three = voters(3);
    let mut leader = Disks::default();
    leader.reported(seconds(0), 2, FULL);
    let one_gone = DiskObservation { disconnected: &[3], ..observed(&three, true, false) };
    leader.step(seconds(0), &one_gone);
    assert!(refuses(&leader), "the two that are left include a full one");
    let both_gone = DiskObservation { disconnected: &[2, 3], ..observed(&three, true, false) };
    leader.step(seconds(1), &both_gone);
    assert!(!refuses(&leader));
}

#[test]
fn learners_and_removed_members_do_not_count() {
    let mut configuration = voters(3);
    configuration.learners = vec![NodeId(7)];
    let mut leader = Disks::default();
    for member in [7, 8, 9] {
        leader.reported(seconds(0), member, FULL);
    }
    leader.step(seconds(0), &observed(&configuration, true, false));
    assert_eq!((leader.full(), refuses(&leader)), (vec![7], false));
}

#[test]
fn a_full_follower_reports_until_the_leader_knows_that_it_has_space() {
    let three = voters(3);
    let mut follower = Disks::default();
    let step = |follower: &mut Disks, at, is_full| {
        follower.step(seconds(at), &observed(&three, false, is_full)).report
    };
    assert_eq!(step(&mut follower, 0, false), None);
    assert_eq!(step(&mut follower, 1, true), Some(FULL));
    let response = |applied| DiskResponse { applied, full: vec![1] };
    follower.responded(FULL, &response(10), 8);
    assert!(!follower.is_cut_off.load(Ordering::Relaxed), "it may be on its way");
    assert_eq!(step(&mut follower, 2, true), Some(FULL));
    follower.responded(FULL, &response(20), 10);
    assert!(!follower.is_cut_off.load(Ordering::Relaxed), "it follows");
    follower.responded(FULL, &response(30), 11);
    assert!(follower.is_cut_off.load(Ordering::Relaxed));
    assert_eq!(step(&mut follower, 3, false), Some(HAS_SPACE));
    assert!(!follower.is_cut_off.load(Ordering::Relaxed));
    assert_eq!(step(&mut follower, 4, false), Some(HAS_SPACE), "the first was lost");
    follower.responded(HAS_SPACE, &response(30), 11);
    assert_eq!(step(&mut follower, 5, false), None);
    assert!(follower.is_idle());
}

fn short_of_memory(configuration: &Configuration, leads: bool) -> DiskObservation<'_> {
    DiskObservation { shortage: Some(Shortage::Memory), ..observed(configuration, leads, false) }
}

#[test]
fn a_leader_that_is_short_of_memory_hears_the_others_before_it_transfers_leadership() {
    let three = voters(3);
    let mut leader = Disks::default();
    assert_eq!(leader.step(seconds(0), &short_of_memory(&three, true)).transfer_to, None);
    leader.reported(seconds(0), 2, MEMORY_FULL);
    assert_eq!(leader.step(seconds(1), &short_of_memory(&three, true)).transfer_to, Some(3));
}

#[test]
fn a_full_disk_and_full_memory_together_leave_no_quorum() {
    let three = voters(3);
    let mut leader = Disks::default();
    leader.reported(seconds(0), 2, MEMORY_FULL);
    leader.step(seconds(0), &observed(&three, true, false));
    assert!(!refuses(&leader));
    leader.reported(seconds(0), 3, FULL);
    leader.step(seconds(0), &observed(&three, true, false));
    assert!(refuses(&leader));
    assert_eq!(leader.short_of(Shortage::Memory), [2]);
}

#[test]
fn a_follower_that_is_short_of_memory_keeps_serving_while_it_lags() {
    let three = voters(3);
    let mut follower = Disks::default();
    let actions = follower.step(seconds(0), &short_of_memory(&three, false));
    assert_eq!((actions.report, actions.changed), (Some(MEMORY_FULL), None));
    assert_eq!(actions.space, Some(SpaceReport { memory_is_full: true, ..SpaceReport::default() }));
    for applied in [10, 20] {
        follower.responded(MEMORY_FULL, &DiskResponse { applied, full: vec![1] }, 5);
    }
    assert!(!follower.is_cut_off.load(Ordering::Relaxed));
}

#[test]
fn disk_reports_and_responses_round_trip() {
    for report in [FULL, MEMORY_FULL, HAS_SPACE] {
        assert_eq!(DiskReport::decode(&report.encode()), Some(report));
    }
    assert_eq!(DiskReport::decode(&[TAG_DISK]), None);
    assert_eq!(DiskReport::decode(&[TAG_DISK, 3]), None);
    let response = DiskResponse { applied: 7, full: vec![1, u64::MAX] };
    assert_eq!(DiskResponse::decode(&response.encode()), Some(response));
    assert_eq!(DiskResponse::decode(&[]), None);
    assert_eq!(DiskResponse::decode(&[0; 9]), None);
}
