//! Under large batches, spares are allocated instead of being written with zeros.

use jangada_raft::Index;
use jangada_wal::{Batch, Disk, File, FileDisk, MemoryDisk, Options, Space, Wal, WalError};

use crate::support::fault::{Fate, Fault, FaultDisk, State};
use crate::support::{allocating, command, configuration, identity, options, term};

fn create<D: Disk + Clone>(disk: &D, options: Options) -> Wal<D> {
    let created = Wal::create(disk.clone(), options, identity(), configuration());
    created.expect("a sound disk takes a log").0
}

/// Appends batches of one entry, and keeps the spares ready.
fn append<D: Disk>(disk: &D, wal: &mut Wal<D>, batches: u64, payload_bytes: usize) {
    for _ in 0..batches {
        let after = wal.last_log_id().index;
        let entries = [command(after.0 + 1, 1, payload_bytes)];
        let batch = Batch { hard_state: term(1), metadata: None, after, entries: &entries };
        wal.append(&batch).expect("there is space");
        while let Some(job) = wal.preallocation() {
            wal.prepared(job.run(disk)).expect("there is space");
        }
    }
}

/// Makes a spare of a file that is full of old batches. The log has no other spare.
fn recycle<D: Disk + Clone>(disk: &D) -> Wal<D> {
    let mut wal = create(disk, Options { spares: 0, ..allocating(1) });
    append(disk, &mut wal, 3, 2000);
    let last = wal.last_log_id();
    wal.purge(last, &configuration()).expect("the disk works");
    drop(wal);
    let (mut wal, _) = Wal::open(disk.clone(), allocating(2), last.index).expect("it is sound");
    let blank = blank_spares(disk);
    let job = wal.preallocation().expect("there is no spare");
    let names = disk.list().expect("it exists");
    wal.prepared(job.run(disk)).expect("there is space");
    assert_eq!(disk.list().expect("it exists"), names, "a released file was reused");
    assert_eq!((blank, blank_spares(disk)), (0, 1));
    wal
}

fn blank_spares<D: Disk>(disk: &D) -> usize {
    let is_blank = |name: &&String| {
        let file = disk.open(name).expect("it was listed");
        let mut bytes = vec![1; file.length().expect("the disk works") as usize];
        file.read_at(0, &mut bytes).expect("the disk works");
        !bytes.is_empty() && bytes.iter().all(|byte| *byte == 0)
    };
    let names = disk.list().expect("it exists");
    names.iter().filter(|name| name.starts_with("spare-")).filter(is_blank).count()
}

#[test]
fn spares_are_allocated_only_while_recent_batches_are_large() {
    let disk = FaultDisk::new(State::default());
    let mut wal = create(&disk, Options { allocate_from_batch_bytes: 1000, ..options(1) });
    append(&disk, &mut wal, 50, 100);
    append(&disk, &mut wal, 5, 3000);
    assert_eq!(disk.allocations(), 0, "a few large batches change nothing");
    append(&disk, &mut wal, 50, 3000);
    assert!(disk.allocations() > 0);
    append(&disk, &mut wal, 256, 100);
    let allocations = disk.allocations();
    append(&disk, &mut wal, 50, 100);
    assert_eq!(disk.allocations(), allocations, "the batches are small again");
}

#[test]
fn an_allocated_spare_has_no_old_contents_after_a_power_failure() {
    let disk = FaultDisk::new(State::default());
    drop(recycle(&disk));
    assert_eq!(disk.allocations(), 1);
    let state = disk.state();
    let left = state.after_power_cut(&vec![Fate::Lost; state.dirty().len()], 0);
    assert_eq!(blank_spares(&FaultDisk::new(left)), 1);
}

#[test]
fn a_log_in_allocated_segments_opens_with_all_its_entries() {
    fn check<D: Disk + Clone>(disk: &D) {
        let mut wal = recycle(disk);
        append(disk, &mut wal, 20, 2000);
        drop(wal);
        let (wal, _) = Wal::open(disk.clone(), allocating(3), Index(3)).expect("it is sound");
        let expected: Vec<_> = (4..=23).map(|index| command(index, 1, 2000)).collect();
        assert_eq!(wal.read(Index(4), Index(23), u64::MAX).expect("it is sound"), expected);
    }
    check(&MemoryDisk::new());
    // The default temporary folder may be in memory, where files cannot be allocated.
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
    check(&FileDisk::open(folder.path()).expect("the folder is free"));
}

#[test]
fn a_failed_allocation_reports_a_full_disk_and_the_next_spare_is_written() {
    let disk = FaultDisk::new(State::default());
    let mut wal = create(&disk, allocating(1));
    disk.break_with(Fault::FullForGood);
    let job = wal.preallocation().expect("there is no spare");
    assert!(matches!(wal.prepared(job.run(&disk)), Err(WalError::Full)));
    assert_eq!((wal.space(), disk.allocations()), (Space::Reserve, 1));
    assert_eq!(disk.state().names().len(), 1, "what was half made is gone");
    disk.break_with(Fault::Full(u64::MAX));
    wal.retry_space();
    let job = wal.preallocation().expect("there is no spare");
    wal.prepared(job.run(&disk)).expect("there is space again");
    assert_eq!((wal.space(), disk.allocations()), (Space::Plenty, 1));
}

#[test]
fn a_file_is_not_allocated_beyond_the_free_space() {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
    let disk = FileDisk::open(folder.path()).expect("the folder is free");
    let file = disk.create("spare").expect("the name is free");
    file.write_at(0, &[b"old"]).expect("there is space");
    assert!(!file.allocate(1 << 62).expect("it declines without an error"));
    assert_eq!(std::fs::read(folder.path().join("spare")).expect("it exists"), b"old");
}

#[test]
fn spares_follow_the_rate_of_writes_up_and_down() {
    let disk = MemoryDisk::default();
    let mut wal = create(&disk, Options::default());
    let mut spare_mib_after = |rounds, batches, payload_bytes| {
        for _ in 0..rounds {
            wal.purge(wal.last_log_id(), &configuration()).expect("the disk works");
            append(&disk, &mut wal, batches, payload_bytes);
        }
        let names = disk.list().expect("it exists").into_iter();
        let spares = names.filter(|name| name.starts_with("spare-"));
        let length = |name: String| disk.open(&name).and_then(|file| file.length());
        spares.map(|name| length(name).expect("it was listed")).max().expect("there are some") >> 20
    };
    assert_eq!(spare_mib_after(1, 128, 64 << 10), 4, "a burst of 8 MiB");
    assert!(spare_mib_after(12, 128, 64 << 10) >= 16, "a lasting load");
    assert!(spare_mib_after(80, 500, 3000) <= 8, "small writes");
}
