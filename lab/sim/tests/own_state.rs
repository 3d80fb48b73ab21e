//! The record of a member's own state, under each crash point and each corruption.

use jangada::NodeId;
use jangada::identity::{Boots, LogStatus, OWN_STATE_FILES, OwnState, StateRecord};
use jangada::raw::OwnStateError;
use jangada_net::handshake::PublicKey;
use jangada_sim::{Choices, DiskHandle, Fault, SECTOR_BYTES, SimDisk};
use jangada_wal::Disk;

/// The bytes of a copy before the state.
const HEADER_BYTES: usize = 28;

/// More operations than any update has.
const OPERATIONS_MAX: u64 = 14;

/// A state that differs from all others in each sector. With 150 peers it needs a second block.
fn state(number: u8, peers: u64) -> OwnState {
    OwnState {
        boots: Boots { count: number.into(), boot_id: 1, copy_seen_by: None },
        peer_keys: (0..peers).map(|peer| (NodeId(peer), PublicKey([number; 32]))).collect(),
        ..OwnState::default()
    }
}

fn open(disk: &SimDisk) -> Result<StateRecord<DiskHandle>, OwnStateError> {
    StateRecord::open(disk.handle(), LogStatus::Present)
}

fn set(record: &StateRecord<DiskHandle>, new: &OwnState) -> bool {
    record.update(|state| state.clone_from(new)).is_ok()
}

/// A disk on which `state` has replaced an earlier one.
fn disk_with(state: &OwnState) -> SimDisk {
    let disk = SimDisk::new();
    let record = StateRecord::open(disk.handle(), LogStatus::Absent).unwrap();
    record.save().unwrap();
    assert!(set(&record, state));
    disk
}

/// Loses any part of what is not durable, and may leave sectors in flight unreadable.
fn lose_power(disk: &SimDisk, seed: u64) {
    let mut strikes = |fault: Fault, choices: &mut Choices| match fault {
        Fault::SectorUnreadable => choices.below(8) == 0,
        _ => choices.below(2) == 0,
    };
    disk.lose_power(&mut Choices::of_seed(seed), &mut strikes);
}

fn assert_each_copy_holds(disk: &SimDisk, expected: &OwnState) {
    for lost in OWN_STATE_FILES {
        let durable = disk.durable_copy();
        durable.handle().remove(lost).unwrap();
        assert_eq!(open(&durable).unwrap().state(), *expected, "without {lost}");
    }
}

#[derive(Clone, Copy, Debug)]
enum Damage {
    Flip { bit: usize },
    Unreadable { sector: usize },
    Zeroed { sector: usize },
    Truncated { length: usize },
    Removed,
}

impl Damage {
    /// Each damage to a copy of `state`.
    fn all(state: &OwnState) -> Vec<Damage> {
        let bytes = HEADER_BYTES + state.encode().len();
        let mut all = vec![Damage::Removed];
        all.extend((0..8 * bytes).map(|bit| Damage::Flip { bit }));
        all.extend((0..bytes).map(|length| Damage::Truncated { length }));
        for sector in 0..bytes.div_ceil(SECTOR_BYTES) {
            all.extend([Damage::Unreadable { sector }, Damage::Zeroed { sector }]);
        }
        all
    }

    fn inflict(self, disk: &SimDisk, name: &str) {
        let offset = |sector: usize| (sector * SECTOR_BYTES) as u64;
        let inflicted = match self {
            Damage::Flip { bit } => disk.flip(name, bit as u64 / 8, (bit % 8) as u8),
            Damage::Unreadable { sector } => disk.spoil(name, offset(sector)),
            Damage::Zeroed { sector } => disk.overwrite(name, offset(sector), &[0; SECTOR_BYTES]),
            Damage::Truncated { length } => {
                disk.handle().open(name).and_then(|file| file.set_length(length as u64))
            }
            Damage::Removed => {
                disk.handle().remove(name).and_then(|()| disk.handle().sync_directory())
            }
        };
        inflicted.unwrap();
    }
}

#[test]
fn any_damage_to_one_copy_is_repaired_from_the_other() {
    let saved = state(1, 13);
    for name in OWN_STATE_FILES {
        for damage in Damage::all(&saved) {
            let disk = disk_with(&saved);
            damage.inflict(&disk, name);
            let record = open(&disk).unwrap();
            assert_eq!(record.state(), saved, "{damage:?} in {name}");
            record.save().unwrap();
            assert_each_copy_holds(&disk, &saved);
        }
    }
}

#[test]
fn any_damage_to_both_copies_stops_a_member_that_has_a_log() {
    let saved = state(1, 13);
    for damage in Damage::all(&saved) {
        let disk = disk_with(&saved);
        OWN_STATE_FILES.into_iter().for_each(|name| damage.inflict(&disk, name));
        let opened = |log| StateRecord::open(disk.handle(), log).map(|record| record.state());
        match (damage, opened(LogStatus::Present), opened(LogStatus::Forced)) {
            (Damage::Removed, Err(OwnStateError::Missing), Ok(_)) => {}
            (Damage::Removed, present, forced) => panic!("{present:?}, {forced:?}"),
            (_, Err(OwnStateError::Damaged), Err(OwnStateError::Damaged)) => {}
            other => panic!("{other:?}"),
        }
        assert_eq!(opened(LogStatus::Absent).unwrap(), OwnState::default());
    }
}

#[test]
fn a_copy_that_has_lost_a_write_is_outranked() {
    for write in 1..=2 {
        let disk = disk_with(&state(1, 2));
        disk.misdirect_write(write, None);
        assert!(set(&open(&disk).unwrap(), &state(2, 2)));
        assert_eq!(open(&disk).unwrap().state(), state(2, 2));
    }
}

#[test]
fn a_transient_read_error_is_no_damage() {
    for read in 1..=2 {
        let disk = disk_with(&state(1, 2));
        Damage::Removed.inflict(&disk, OWN_STATE_FILES[1]);
        disk.fail_read(read);
        assert_eq!(open(&disk).unwrap().state(), state(1, 2));
    }
}

/// The first process is killed, so that the second reads what is not durable. Then the power fails.
#[test]
fn crashes_at_any_two_points_leave_the_last_completed_update_or_a_later_one() {
    let states = [state(1, 30), state(2, 150), state(3, 60)];
    let mut damages = vec![None];
    for name in OWN_STATE_FILES {
        damages.extend([Some((Damage::Removed, name)), Some((Damage::Flip { bit: 300 }, name))]);
    }
    for damage in damages {
        for point in 0..OPERATIONS_MAX * OPERATIONS_MAX * 4 {
            let crashes = [point % OPERATIONS_MAX, point / OPERATIONS_MAX % OPERATIONS_MAX];
            let disk = disk_with(&states[0]);
            if let Some((damage, name)) = damage {
                damage.inflict(&disk, name);
            }
            let mut completed = 0;
            for (update, crash) in (1..).zip(crashes) {
                disk.kill_process();
                let record = open(&disk).unwrap();
                disk.die_in_operation(crash + 1);
                if set(&record, &states[update]) {
                    assert_each_copy_holds(&disk, &states[update]);
                    completed = update;
                }
                assert!(completed == update || crash + 1 < OPERATIONS_MAX, "a point is left out");
            }
            lose_power(&disk, point);
            let found = open(&disk).map(|record| record.state());
            let is_allowed = found.is_ok_and(|found| states[completed..].contains(&found));
            assert!(is_allowed, "{damage:?}, crashes in {crashes:?}, seed {point}");
        }
    }
}

#[test]
fn a_crash_at_any_point_of_the_first_start_does_not_prevent_the_next() {
    for point in 0..OPERATIONS_MAX * 8 {
        let disk = SimDisk::new();
        disk.die_in_operation(point % OPERATIONS_MAX + 1);
        let _ = StateRecord::open(disk.handle(), LogStatus::Absent).unwrap().save();
        lose_power(&disk, point);
        StateRecord::open(disk.handle(), LogStatus::Absent).unwrap().save().unwrap();
        assert_each_copy_holds(&disk, &OwnState::default());
    }
}

#[test]
fn an_update_after_a_failed_one_spares_the_intact_copy() {
    let states = [state(1, 60), state(2, 60), state(3, 60)];
    for point in 0..2 * OPERATIONS_MAX * 8 {
        let disk = disk_with(&states[0]);
        let record = open(&disk).unwrap();
        disk.fail_write(point % 2 + 1, Fault::WriteShort);
        assert!(!set(&record, &states[1]));
        assert_eq!(record.state(), states[0]);
        disk.die_in_operation(point / 2 % OPERATIONS_MAX + 1);
        let allowed = if set(&record, &states[2]) { &states[2..] } else { &states[..] };
        lose_power(&disk, point);
        assert!(allowed.contains(&open(&disk).unwrap().state()), "seed {point}");
    }
}

#[test]
fn a_start_on_a_full_disk_is_counted() {
    let disk = disk_with(&state(1, 2));
    disk.set_capacity(Some(disk.used_bytes()));
    let record = open(&disk).unwrap();
    assert!(!set(&record, &state(2, 150)), "the state cannot grow by a block");
    assert_each_copy_holds(&disk, &state(1, 2));
    let boots = Boots::count(&record, 1, 1000, 0).unwrap().unwrap();
    assert_eq!(boots.count, 2);
    assert_each_copy_holds(&disk, &OwnState { boots, ..state(1, 2) });
}

#[test]
fn a_full_disk_that_prevents_a_repair_does_not_prevent_the_start() {
    for name in OWN_STATE_FILES {
        let disk = disk_with(&state(1, 2));
        Damage::Removed.inflict(&disk, name);
        disk.set_capacity(Some(disk.used_bytes()));
        assert_eq!(Boots::count(&open(&disk).unwrap(), 1, 1000, 0).unwrap(), None);
        assert_eq!(open(&disk).unwrap().state(), state(1, 2));
    }
}
