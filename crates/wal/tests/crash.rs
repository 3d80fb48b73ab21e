//! Crashes short histories after each step on the disk, and compares every possible remainder with
//! a model.
//!
//! No durable entry may be lost, and none may be invented. Term and vote must match. A power
//! failure is never mistaken for corruption, as long as sectors are written atomically.

use crate::crash_points::{
    ALL, Dice, Drop, Effort, Large, Model, Operation, Prepare, Small, Tally, Vote,
    chosen_histories, corrupted_histories, crash, failed_syncs, released_segments, run,
    short_histories,
};
use crate::support::fault::{Fault, FaultDisk, State};
use crate::support::{configuration, identity, options};
use jangada_raft::Index;
use jangada_wal::{OpenError, Wal, WalError};

#[test]
fn every_crash_point_of_chosen_histories_of_six_operations() {
    let mut tally = Tally::default();
    chosen_histories(&mut tally);
    assert!(tally.states > 1000, "{tally:?}");
}

#[test]
fn a_file_that_was_released_is_not_overwritten_before_its_release_is_durable() {
    let mut tally = Tally::default();
    released_segments(&mut tally);
    assert!(tally.states > 100 && tally.reopened > 10, "{tally:?}");
}

#[test]
fn crash_points_of_histories_of_six_operations_drawn_at_random() {
    let mut tally = Tally::default();
    let mut dice = Dice(3);
    for _ in 0..150 {
        let history: Vec<Operation> =
            (0..6).map(|_| ALL[dice.roll(ALL.len() as u64) as usize]).collect();
        crash(&history, Effort::Few, &mut tally, &mut dice);
    }
    assert!(tally.states > 1000, "{tally:?}");
}

#[test]
fn after_a_failed_sync_nothing_more_is_done_and_nothing_durable_is_lost() {
    let failures = failed_syncs();
    assert!(failures > 50, "{failures}");
}

#[test]
fn a_full_disk_leaves_the_log_as_it_was() {
    let mut full = 0;
    for history in [&[Large, Large][..], &[Large, Drop], &[Small, Small], &[Small]] {
        // The failing operation starts a segment. The next one starts another, or writes to the old
        // one.
        for later in [&[Large, Drop, Small, Large, Small][..], &[Drop, Small], &[Drop, Vote]] {
            for writes in 0..4 {
                full += u64::from(fill_disk(history, later, Fault::Full(writes)));
                full += u64::from(fill_disk(history, later, Fault::FullLate(writes)));
            }
        }
    }
    assert!(full > 30, "{full}");
}

/// Returns whether a write has failed for lack of space.
fn fill_disk(history: &[Operation], later: &[Operation], fault: Fault) -> bool {
    let disk = FaultDisk::new(State::default());
    let (mut wal, _) = Wal::create(disk.clone(), options(1), identity(), configuration())
        .expect("a sound disk takes a log");
    let mut model = Model::default();
    for operation in history {
        let (after, _) = model.after(*operation);
        run(&mut wal, &disk, &model, *operation, true).expect("the disk works");
        model = after;
    }
    disk.break_with(fault);
    let mut seen = false;
    // The last rejected operation, unless it was overwritten: its effect may be there.
    let mut refused = None;
    for operation in later {
        let (after, _) = model.after(*operation);
        match run(&mut wal, &disk, &model, *operation, true) {
            Ok(()) => {
                model = after;
                refused = None;
            }
            Err(WalError::Full) => {
                seen = true;
                refused = Some(after);
                disk.break_with(Fault::Full(u64::MAX));
                assert_eq!(wal.last_log_id(), model.log_id(model.last()));
            }
            Err(error) => panic!("{error}"),
        }
    }
    drop(wal);
    disk.break_with(Fault::Full(u64::MAX));
    let (wal, recovered) = Wal::open(disk, options(9), Index(0)).expect("a sound log opens");
    let whole = model.is(&wal, &recovered);
    let more = refused.is_some_and(|refused| refused.is(&wal, &recovered).is_ok());
    assert!(whole.is_ok() || more, "{history:?}, {later:?}, {fault:?}: {whole:?}");
    seen
}

#[test]
fn a_spare_that_found_no_space_is_not_tried_again_at_once() {
    let disk = FaultDisk::new(State::default());
    let (mut wal, _) = Wal::create(disk.clone(), options(1), identity(), configuration())
        .expect("a sound disk takes a log");
    disk.break_with(Fault::Full(0));
    let job = wal.preallocation().expect("there is no spare");
    assert!(wal.preallocation().is_none(), "one job at a time");
    assert!(matches!(wal.prepared(job.run(&disk)), Err(WalError::Full)));
    assert_eq!(disk.state().names().len(), 1, "what was half made is gone");
    disk.break_with(Fault::Full(u64::MAX));
    let mut model = Model::default();
    let mut batches = 0;
    while wal.preallocation().is_none() {
        let (after, _) = model.after(Small);
        run(&mut wal, &disk, &model, Small, false).expect("there is space again");
        model = after;
        batches += 1;
        assert!(batches < 1000, "it is tried again some time");
    }
    assert!(batches > 100, "{batches}");
}

#[test]
fn a_log_with_a_spare_opens_on_a_full_disk() {
    let disk = FaultDisk::new(State::default());
    let (mut wal, _) = Wal::create(disk.clone(), options(1), identity(), configuration())
        .expect("a sound disk takes a log");
    let (model, _) = Model::default().after(Small);
    run(&mut wal, &disk, &Model::default(), Small, true).expect("the disk works");
    run(&mut wal, &disk, &model, Prepare, true).expect("the disk works");
    drop(wal);
    disk.break_with(Fault::FullForGood);
    let (wal, recovered) = Wal::open(disk.clone(), options(2), Index(0)).expect("a spare is there");
    model.is(&wal, &recovered).expect("nothing is lost");
    drop(wal);
    let refused = Wal::open(disk.clone(), options(3), Index(0)).map(|_| ());
    assert!(matches!(refused, Err(OpenError::Full)), "no spare is left");
    disk.break_with(Fault::Full(u64::MAX));
    let (wal, recovered) = Wal::open(disk, options(4), Index(0)).expect("there is space again");
    model.is(&wal, &recovered).expect("nothing is lost");
}

/// These take minutes. `.ci/nightly log` runs them.
mod nightly {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn every_crash_point_of_every_history_of_up_to_three_operations() {
        let mut tally = Tally::default();
        short_histories(&mut tally);
        for seen in [tally.before, tally.after, tally.corrupted, tally.torn, tally.reopened] {
            assert!(seen > 100, "{tally:?}");
        }
        assert!(tally.no_log > 0, "{tally:?}");
    }

    #[test]
    #[ignore = "long"]
    fn every_crash_point_of_recovery_from_corruption() {
        let mut tally = Tally::default();
        corrupted_histories(&mut tally);
        for seen in [tally.before, tally.after, tally.corrupted] {
            assert!(seen > 100, "{tally:?}");
        }
    }
}
