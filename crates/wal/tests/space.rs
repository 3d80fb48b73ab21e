//! The log notices a full disk early, keeps a reserve to free space, and continues once there is
//! space again.

use crate::support::fault::{Fault, FaultDisk, State};
use crate::support::{command, configuration, identity, log_id, options, term};
use jangada_raft::Index;
use jangada_wal::{
    Batch, BatchPriority, Disk, FileDisk, LastApplied, Options, Space, Wal, WalError,
};

fn create() -> (FaultDisk, Wal<FaultDisk>) {
    let disk = FaultDisk::new(State::default());
    let options = Options { spares: 2, segment_bytes_max: 8192, ..options(1) };
    let (mut wal, _) = Wal::create(disk.clone(), options, identity(), configuration())
        .expect("a sound disk takes a log");
    for _ in 0..2 {
        prepare(&disk, &mut wal).expect("there is space");
    }
    assert!(wal.preallocation().is_none() && wal.spares_ready() == 2);
    (disk, wal)
}

fn prepare(disk: &FaultDisk, wal: &mut Wal<FaultDisk>) -> Result<(), WalError> {
    let job = wal.preallocation().expect("there is something to do");
    wal.prepared(job.run(disk))
}

fn append(wal: &mut Wal<FaultDisk>, weight: BatchPriority) -> Result<(), WalError> {
    let last = wal.last_log_id().index;
    let entries = [command(last.0 + 1, 1, 400)];
    wal.append_as(
        weight,
        &Batch { hard_state: term(1), metadata: None, after: last, entries: &entries },
    )
}

fn fill(disk: &FaultDisk, wal: &mut Wal<FaultDisk>) {
    disk.break_with(Fault::FullForGood);
    while wal.spares_ready() == 2 {
        append(wal, BatchPriority::Ordinary).expect("a segment is ready");
    }
    assert_eq!(wal.space(), Space::Plenty, "there was no attempt yet");
    prepare(disk, wal).expect("a smaller segment may fit");
    assert_eq!(wal.space(), Space::Plenty, "only the largest segment has failed");
    assert!(matches!(prepare(disk, wal), Err(WalError::Full)));
}

#[test]
fn a_full_disk_is_noticed_early_and_the_reserve_is_kept() {
    let (disk, mut wal) = create();
    fill(&disk, &mut wal);
    assert_eq!(wal.space(), Space::Reserve);
    let last = wal.last_log_id();
    assert!(matches!(append(&mut wal, BatchPriority::Ordinary), Err(WalError::Reserved)));
    assert_eq!(wal.last_log_id(), last, "nothing was written");
    append(&mut wal, BatchPriority::Essential).expect("the active segment has room");
    // A segment of 4 KiB has room for some of these batches, and one segment is in reserve.
    let mut written = 0;
    let refused = loop {
        match append(&mut wal, BatchPriority::Essential) {
            Ok(()) => written += 1,
            Err(error) => break error,
        }
    };
    assert!(matches!(refused, WalError::Full) && wal.spares_ready() == 0);
    assert!(written > 1, "{written}");
    drop(wal);
    disk.break_with(Fault::Full(u64::MAX));
    let (wal, recovered) = Wal::open(disk, options(2), Index(0)).expect("a sound log opens");
    assert_eq!(recovered.range.last, wal.last_log_id().index);
    let entries = wal.read(Index(1), recovered.range.last, u64::MAX).expect("sound");
    assert_eq!(entries.len() as u64, recovered.range.last.0);
}

#[test]
fn space_reports_a_shortage_if_no_spare_fits_a_batch() {
    let (disk, mut wal) = create();
    disk.break_with(Fault::FullForGood);
    let last = wal.last_log_id().index;
    let entries = [command(last.0 + 1, 1, 20_000)];
    let batch = Batch { hard_state: term(1), metadata: None, after: last, entries: &entries };
    assert!(matches!(wal.append_as(BatchPriority::Ordinary, &batch), Err(WalError::Full)));
    assert_eq!((wal.space(), wal.spares_ready()), (Space::Reserve, 2));
    disk.break_with(Fault::Full(u64::MAX));
    wal.append_as(BatchPriority::Ordinary, &batch).expect("there is space again");
    while wal.preallocation().is_some_and(|job| wal.prepared(job.run(&disk)).is_ok()) {}
    assert_eq!(wal.space(), Space::Plenty);
}

#[test]
fn ordinary_batches_never_use_the_reserved_space() {
    let (disk, mut wal) = create();
    disk.break_with(Fault::FullForGood);
    let refused = loop {
        if let Err(error) = append(&mut wal, BatchPriority::Ordinary) {
            break error;
        }
    };
    assert!(matches!(refused, WalError::Reserved), "{refused}");
    assert_eq!((wal.spares_ready(), wal.space()), (1, Space::Reserve));
    append(&mut wal, BatchPriority::Essential).expect("this is what the reserve is for");
    assert_eq!(wal.spares_ready(), 0);
}

#[test]
fn two_released_segments_wait_for_reuse_and_the_others_are_removed() {
    let (disk, mut wal) = create();
    let run_jobs = |wal: &mut Wal<FaultDisk>| {
        while let Some(job) = wal.preallocation() {
            wal.prepared(job.run(&disk)).expect("there is space");
        }
        disk.list().expect("it exists").iter().filter(|name| name.starts_with("spare-")).count()
    };
    for _ in 0..50 {
        append(&mut wal, BatchPriority::Ordinary).expect("there is space");
        assert_eq!(run_jobs(&mut wal), 2);
    }
    wal.purge(wal.last_log_id(), &configuration()).expect("works");
    assert_eq!(run_jobs(&mut wal), 4);
    while wal.spares_ready() == 2 {
        append(&mut wal, BatchPriority::Ordinary).expect("there is space");
    }
    assert_eq!((run_jobs(&mut wal), wal.spares_ready()), (3, 2));
}

#[test]
fn space_released_by_a_purge_is_reused() {
    let (disk, mut wal) = create();
    fill(&disk, &mut wal);
    assert!(wal.preallocation().is_none(), "it is not tried at once");
    let last = wal.last_log_id().index.0;
    wal.purge(log_id(last, 1), &configuration()).expect("works");
    // The reserve alone is not enough, and no file can grow. The released file need not grow.
    prepare(&disk, &mut wal).expect("the file is there");
    assert_eq!((wal.spares_ready(), wal.space()), (2, Space::Plenty));
    append(&mut wal, BatchPriority::Ordinary).expect("there is space again");
}

#[test]
fn retry_space_notices_freed_space() {
    let (disk, mut wal) = create();
    fill(&disk, &mut wal);
    disk.break_with(Fault::Full(u64::MAX));
    assert!(wal.preallocation().is_none(), "the log has no clock");
    wal.retry_space();
    assert_eq!(wal.space(), Space::Reserve, "not before it was tried");
    prepare(&disk, &mut wal).expect("there is space");
    assert_eq!(wal.space(), Space::Plenty);
    append(&mut wal, BatchPriority::Ordinary).expect("there is space again");
}

#[test]
fn a_failed_sync_poisons_the_log_on_a_full_disk_too() {
    let (disk, mut wal) = create();
    fill(&disk, &mut wal);
    disk.break_with(Fault::Sync(0));
    assert!(matches!(append(&mut wal, BatchPriority::Essential), Err(WalError::Io(_))));
    assert!(matches!(append(&mut wal, BatchPriority::Essential), Err(WalError::Poisoned)));
    assert!(wal.preallocation().is_none());
}

#[test]
fn a_corrupted_log_can_be_repaired_after_a_full_disk() {
    let (disk, mut wal) = create();
    for _ in 0..5 {
        append(&mut wal, BatchPriority::Ordinary).expect("there is space");
    }
    drop(wal);
    let mut state = disk.state();
    let entry = command(3, 1, 400);
    let at = |bytes: &[u8]| bytes.windows(64).position(|window| window == &entry.bytes()[..64]);
    for name in state.names() {
        if let Some(at) = at(state.contents(&name)) {
            state.contents(&name)[at + 100] ^= 1;
        }
    }
    let disk = FaultDisk::new(state);
    let last_applied = LastApplied { applied: log_id(0, 0), configuration: configuration() };
    let (mut wal, recovered) =
        Wal::open_with_progress(disk.clone(), options(2), &last_applied).expect("the log opens");
    assert_eq!(recovered.faulty, [log_id(3, 1)]);
    disk.break_with(Fault::Full(0));
    assert!(matches!(wal.repair(std::slice::from_ref(&entry)), Err(WalError::Full)));
    assert_eq!(wal.faulty(), [log_id(3, 1)]);
    disk.break_with(Fault::Full(0));
    assert!(matches!(wal.truncate_faulty(), Err(WalError::Full)));
    assert!(!wal.is_recovering());
    disk.break_with(Fault::Full(u64::MAX));
    assert_eq!(wal.repair(std::slice::from_ref(&entry)).expect("there is space again"), 0);
    assert!(wal.faulty().is_empty());
    assert_eq!(wal.read(Index(3), Index(3), 1).expect("sound"), [entry]);
}

#[test]
fn the_log_continues_after_its_spare_files_were_deleted() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let disk = FileDisk::open(folder.path()).expect("it is empty");
    let options = Options { spares: 2, segment_bytes_max: 8192, ..options(1) };
    let (mut wal, _) = Wal::create(disk.clone(), options.clone(), identity(), configuration())
        .expect("a sound disk takes a log");
    for index in 1..=200 {
        let entries = [command(index, 1, 400)];
        let after = Index(index - 1);
        let batch = Batch { hard_state: term(1), metadata: None, after, entries: &entries };
        wal.append(&batch).expect("there is space");
        if index % 50 == 0 {
            wal.purge(log_id(index - 20, 1), &configuration()).expect("it is a sound log");
        }
        for name in disk.list().expect("it exists").iter().filter(|name| name.starts_with("spare-"))
        {
            disk.remove(name).expect("it was listed");
        }
        if let Some(job) = wal.preallocation() {
            wal.prepared(job.run(&disk)).expect("there is space");
        }
    }
    drop(wal);
    let (wal, _) = Wal::open(disk, options, Index(180)).expect("no segment was deleted");
    assert_eq!(wal.last_log_id(), log_id(200, 1));
}

#[test]
fn a_deleted_newest_segment_is_noticed_and_a_deleted_directory_counts_as_full() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path = folder.path().join("log");
    let disk = FileDisk::open(&path).expect("it is empty");
    let options = Options { segment_bytes_max: 8192, ..options(1) };
    let (mut wal, _) = Wal::create(disk.clone(), options.clone(), identity(), configuration())
        .expect("a sound disk takes a log");
    let mut append = |index| {
        let (after, entries) = (Index(index - 1), [command(index, 1, 400)]);
        wal.append(&Batch { hard_state: term(1), metadata: None, after, entries: &entries })?;
        wal.record_newest();
        Ok::<_, WalError>(())
    };
    (1..=40).try_for_each(&mut append).expect("there is space");
    let names = disk.list().expect("it exists");
    let newest = names.iter().rfind(|name| name.starts_with("segment-")).expect("it has some");
    disk.remove(newest).expect("it was listed");
    let error = Wal::open(disk, options, Index(0)).map(drop).expect_err("entries are gone");
    assert!(error.to_string().contains(newest), "{error}");

    std::fs::remove_dir_all(&path).expect("it exists");
    std::fs::create_dir(&path).expect("its parent exists");
    assert!(matches!((41..=80).try_for_each(append), Err(WalError::Full)));
    assert_eq!(std::fs::read_dir(&path).expect("it exists").count(), 0, "it is another one");
}

/// A log of small segments in real files, with 40 entries.
fn of_several_segments(disk: &FileDisk) -> (Wal<FileDisk>, Options) {
    let options = Options { segment_bytes_max: 8192, ..options(1) };
    let (mut wal, _) = Wal::create(disk.clone(), options.clone(), identity(), configuration())
        .expect("a sound disk takes a log");
    for index in 1..=40 {
        let (after, entries) = (Index(index - 1), [command(index, 1, 400)]);
        let batch = Batch { hard_state: term(1), metadata: None, after, entries: &entries };
        wal.append(&batch).expect("there is space");
    }
    (wal, options)
}

#[test]
fn the_entries_of_a_deleted_directory_can_still_be_read() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (wal, _) = of_several_segments(&FileDisk::open(folder.path()).expect("it is empty"));
    folder.close().expect("it exists");
    assert_eq!(wal.read(Index(1), Index(40), u64::MAX).expect("its files are open").len(), 40);
}

#[test]
fn a_newest_segment_that_an_opening_has_dropped_is_not_missing() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let disk = FileDisk::open(folder.path()).expect("it is empty");
    let (_, options) = of_several_segments(&disk);
    let open = || Wal::open(disk.clone(), options.clone(), Index(0)).expect("it is whole").0;
    // The opening leaves a segment with one batch, and this large batch begins another.
    let (mut wal, entries) = (open(), [command(41, 1, 100_000)]);
    let batch = Batch { hard_state: term(1), metadata: None, after: Index(40), entries: &entries };
    wal.append(&batch).expect("there is space");
    wal.record_newest();
    let names = disk.list().expect("it exists");
    let newest = names.iter().rfind(|name| name.starts_with("segment-")).expect("it has some");
    let path = folder.path().join(newest);
    let length = std::fs::read(&path).expect("it was listed").len();
    std::fs::write(path, vec![0; length]).expect("it was listed");
    for _ in 0..2 {
        assert_eq!(open().last_log_id(), log_id(40, 1));
    }
}
