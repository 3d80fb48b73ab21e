//! The log's public API, without faults.

use crate::support::{
    command, commands, configuration, configuration_entry, identity, log_id, options, term, vote,
};
use bytes::Bytes;
use jangada_raft::{Configuration, HardState, Index, NodeId};
use jangada_wal::{
    Batch, Disk, FileDisk, LastApplied, LogReset, METADATA_BYTES_MAX, MemoryDisk, OpenError,
    Options, Wal, WalError,
};

fn create() -> (MemoryDisk, Wal<MemoryDisk>) {
    let disk = MemoryDisk::new();
    let (wal, _) = Wal::create(disk.clone(), options(1), identity(), configuration())
        .expect("an empty folder takes a log");
    (disk, wal)
}

fn append(
    wal: &mut Wal<MemoryDisk>,
    hard_state: HardState,
    after: u64,
    entries: &[jangada_entry::Entry],
) {
    let batch = Batch { hard_state, metadata: None, after: Index(after), entries };
    wal.append(&batch).expect("a memory disk takes everything");
}

#[test]
fn a_new_log_is_empty_and_has_a_random_incarnation() {
    let disk = MemoryDisk::new();
    assert!(!Wal::exists(&disk).expect("the disk works"));
    let (wal, recovered) = Wal::create(disk.clone(), options(1), identity(), configuration())
        .expect("an empty folder takes a log");
    assert!(Wal::exists(&disk).expect("the disk works"));
    assert_ne!(recovered.identity.incarnation, 0);
    assert_eq!(recovered.hard_state, HardState::default());
    assert!(recovered.range.is_empty());
    assert_eq!(recovered.configuration, configuration());
    assert_eq!(wal.first_index(), Index(1));
    let other = Wal::create(disk, options(2), identity(), configuration());
    assert!(matches!(other, Err(OpenError::Exists)));
}

#[test]
fn appended_entries_are_read_before_and_after_reopening() {
    let (disk, mut wal) = create();
    let entries = commands(1, 40, 1, 300);
    for (at, entry) in entries.iter().enumerate() {
        append(&mut wal, vote(1, 1), at as u64, std::slice::from_ref(entry));
    }
    assert_eq!(wal.read(Index(1), Index(40), u64::MAX).expect("sound"), entries);
    drop(wal);
    let (wal, recovered) = Wal::open(disk, options(2), Index(0)).expect("a sound log opens");
    assert_eq!(recovered.range.last, Index(40));
    assert_eq!(recovered.hard_state, vote(1, 1));
    assert_eq!(recovered.report.to_string(), "the log is clean");
    assert_eq!(wal.read(Index(1), Index(40), u64::MAX).expect("sound"), entries);
    let some = wal.read(Index(7), Index(40), 800).expect("sound");
    assert_eq!(some, entries[6..8]);
    let one = wal.read(Index(7), Index(40), 1).expect("sound");
    assert_eq!(one, entries[6..7]);
}

#[test]
fn dropped_entries_stay_dropped_and_their_configuration_is_taken_back() {
    let (disk, mut wal) = create();
    append(&mut wal, term(1), 0, &commands(1, 5, 1, 100));
    let two = Configuration::of_voters([NodeId(1), NodeId(2)]);
    append(&mut wal, term(1), 5, &[configuration_entry(6, 1, &two), command(7, 1, 10)]);
    drop(wal);
    let (mut wal, recovered) = Wal::open(disk.clone(), options(2), Index(0)).expect("opens");
    assert_eq!(recovered.configuration, two);
    append(&mut wal, term(2), 4, &commands(5, 8, 2, 50));
    drop(wal);
    let (wal, recovered) = Wal::open(disk, options(3), Index(0)).expect("opens");
    assert_eq!(recovered.configuration, configuration());
    assert_eq!(recovered.range.last_log_id(), log_id(8, 2));
    assert_eq!(recovered.range.term_at(Index(4)), Some(log_id(4, 1).term));
    assert_eq!(recovered.range.term_at(Index(5)), Some(log_id(5, 2).term));
    let entries = wal.read(Index(3), Index(8), u64::MAX).expect("sound");
    assert_eq!(entries[..2], commands(3, 4, 1, 100));
    assert_eq!(entries[2..], commands(5, 8, 2, 50));
}

#[test]
fn a_purge_keeps_later_entries_and_the_metadata() {
    let (disk, mut wal) = create();
    let metadata = Bytes::from_static(b"peers");
    let batch = Batch {
        hard_state: term(1),
        metadata: Some(metadata.clone()),
        after: Index(0),
        entries: &[],
    };
    wal.append(&batch).expect("works");
    for index in 1..=60 {
        append(&mut wal, term(1), index - 1, &commands(index, index, 1, 400));
        if let Some(preallocation) = wal.preallocation() {
            wal.prepared(preallocation.run(&disk)).expect("works");
        }
    }
    let before = wal.bytes();
    let base = wal.purge(log_id(50, 1), &configuration()).expect("works");
    assert!(Index(20) < base.index && base.index <= Index(50), "{base:?}");
    assert!(wal.bytes() < before);
    assert_eq!(wal.first_index(), base.index.next());
    let rest = wal.read(base.index.next(), Index(60), u64::MAX).expect("sound");
    assert_eq!(rest, commands(base.index.0 + 1, 60, 1, 400));
    drop(wal);
    let refused = Wal::open(disk.clone(), options(2), Index(base.index.0 - 1));
    assert!(matches!(refused, Err(OpenError::Missing { .. })));
    let (wal, recovered) = Wal::open(disk, options(2), Index(50)).expect("opens");
    assert_eq!(recovered.metadata, metadata);
    assert_eq!(recovered.range.prev, base);
    assert_eq!(wal.read(base.index.next(), Index(60), u64::MAX).expect("sound"), rest);
}

#[test]
fn a_purge_beyond_the_log_resets_it() {
    let (disk, mut wal) = create();
    append(&mut wal, vote(3, 2), 0, &commands(1, 5, 1, 100));
    let two = Configuration::of_voters([NodeId(1), NodeId(2)]);
    assert_eq!(wal.purge(log_id(9, 3), &two).expect("works"), log_id(9, 3));
    append(&mut wal, vote(3, 2), 9, &commands(10, 11, 3, 100));
    drop(wal);
    let (wal, recovered) = Wal::open(disk, options(2), Index(9)).expect("opens");
    assert_eq!(recovered.range.prev, log_id(9, 3));
    assert_eq!(recovered.base_configuration, two);
    assert_eq!(recovered.hard_state, vote(3, 2));
    assert_eq!(wal.read(Index(10), Index(11), 0).expect("sound"), commands(10, 10, 3, 100));
}

#[test]
fn repeated_opening_does_not_add_files() {
    let (disk, mut wal) = create();
    append(&mut wal, term(1), 0, &commands(1, 5, 1, 100));
    drop(wal);
    for seed in 2..20 {
        let (wal, recovered) = Wal::open(disk.clone(), options(seed), Index(0)).expect("opens");
        assert_eq!(recovered.range.last, Index(5));
        assert_eq!(wal.read(Index(1), Index(5), u64::MAX).expect("sound").len(), 5);
    }
    assert!(disk.list().expect("works").len() <= 4, "{:?}", disk.list());
}

#[test]
fn oversized_metadata_is_rejected_and_nothing_is_written() {
    let (_, mut wal) = create();
    let metadata = Some(Bytes::from(vec![0; METADATA_BYTES_MAX + 1]));
    let batch = Batch { hard_state: term(1), metadata, after: Index(0), entries: &[] };
    assert!(matches!(wal.append(&batch), Err(WalError::MetadataTooLarge { .. })));
    append(&mut wal, term(1), 0, &commands(1, 1, 1, 10));
}

#[test]
fn a_batch_larger_than_a_segment_gets_one_of_its_own() {
    let (disk, mut wal) = create();
    let entries = commands(1, 3, 1, 100_000);
    append(&mut wal, term(1), 0, &entries);
    append(&mut wal, term(1), 3, &commands(4, 4, 1, 10));
    drop(wal);
    let (wal, _) = Wal::open(disk, options(2), Index(0)).expect("opens");
    assert_eq!(wal.read(Index(1), Index(3), u64::MAX).expect("sound"), entries);
}

#[test]
fn file_disk_locks_its_directory() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path = folder.path().join("a/b");
    let disk = FileDisk::open(&path).expect("the folder is made");
    let refused = FileDisk::open(&path).expect_err("the folder is taken").to_string();
    assert!(refused.contains(&std::process::id().to_string()), "{refused}");
    assert!(refused.contains(&path.display().to_string()), "{refused}");
    let (mut wal, _) =
        Wal::create(disk, options(1), identity(), configuration()).expect("a log is made");
    let entries = commands(1, 2000, 1, 33);
    let batch = Batch { hard_state: term(1), metadata: None, after: Index(0), entries: &entries };
    wal.append(&batch).expect("works");
    drop(wal);
    let disk = FileDisk::open(&path).expect("the folder is free again");
    let (wal, _) = Wal::open(disk, options(2), Index(0)).expect("opens");
    assert_eq!(wal.read(Index(1), Index(2000), u64::MAX).expect("sound"), entries);
}

#[test]
fn a_reset_log_holds_only_the_current_state() {
    let (disk, mut wal) = create();
    append(&mut wal, vote(3, 2), 0, &commands(1, 40, 1, 300));
    let addresses =
        [(NodeId(2), vec!["http://two.example:2380".to_string()])].into_iter().collect();
    let configuration = Configuration {
        addresses,
        pending_voters: vec![NodeId(2)],
        ..Configuration::of_voters([NodeId(1)])
    };
    let reset = LogReset {
        log_id: log_id(20, 4),
        configuration: configuration.clone(),
        hard_state: vote(5, 1),
        metadata: Some(Bytes::from_static(b"note")),
    };
    wal.reset_to_snapshot(&reset).expect("memory takes everything");
    assert_eq!((wal.base(), wal.last_log_id()), (log_id(20, 4), log_id(20, 4)));
    append(&mut wal, vote(5, 1), 20, &commands(21, 22, 5, 10));
    drop(wal);
    let (wal, recovered) = Wal::open(disk.clone(), options(2), Index(20)).expect("opens");
    assert_eq!(recovered.range.prev, log_id(20, 4));
    assert_eq!(recovered.base_configuration, configuration);
    assert_eq!((recovered.hard_state, &recovered.metadata[..]), (vote(5, 1), &b"note"[..]));
    assert_eq!(wal.read(Index(21), Index(22), 999).expect("sound"), commands(21, 22, 5, 10));
    let segments = disk.list().expect("works");
    assert_eq!(segments.iter().filter(|name| name.starts_with("segment")).count(), 2);
}

#[test]
fn segment_sizes_that_would_overflow_are_refused() {
    let wrong = [
        ("segment_bytes_min", Options { segment_bytes_min: u64::MAX, ..options(1) }),
        ("segment_bytes_max", Options { segment_bytes_max: u64::MAX, ..options(1) }),
    ];
    let (disk, _) = create();
    let last_applied = LastApplied { applied: log_id(0, 0), configuration: configuration() };
    for (name, options) in wrong {
        for result in [
            Wal::create(MemoryDisk::new(), options.clone(), identity(), configuration()),
            Wal::open(disk.clone(), options.clone(), Index(0)),
            Wal::open_with_progress(disk.clone(), options, &last_applied),
        ] {
            assert!(matches!(result, Err(OpenError::Options(text)) if text.contains(name)));
        }
    }
}

#[test]
fn segments_grow_to_hold_a_batch_whatever_their_size() {
    let tiny = Options { segment_bytes_min: 0, segment_bytes_max: 0, ..options(1) };
    let disk = MemoryDisk::new();
    let (mut wal, _) = Wal::create(disk.clone(), tiny.clone(), identity(), configuration())
        .expect("an empty folder takes a log");
    for (after, batch) in (0..).zip(commands(1, 5, 1, 300).chunks(1)) {
        append(&mut wal, term(1), after, batch);
    }
    drop(wal);
    let (_, recovered) = Wal::open(disk, tiny, Index(0)).expect("the log is whole");
    assert_eq!(recovered.range.last, Index(5));
}

/// More data than memory push a segment's zeros out of the page cache.
#[cfg(target_os = "linux")]
#[test]
fn appends_to_an_evicted_segment_do_not_read_it() {
    let read_bytes = || {
        let counters = std::fs::read_to_string("/proc/thread-self/io").ok()?;
        counters.lines().find_map(|line| line.strip_prefix("read_bytes: "))?.parse::<u64>().ok()
    };
    // The default temporary folder may be in memory.
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
    let disk = FileDisk::open(folder.path()).expect("the folder is free");
    let (mut wal, _) =
        Wal::create(disk, Options::default(), identity(), configuration()).expect("a log is made");
    let segment = std::fs::File::open(folder.path().join("segment-0000000000000001"));
    let segment = segment.expect("the first segment exists");
    let mut reading_appends = 0;
    rustix::fs::fadvise(segment, 0, None, rustix::fs::Advice::DontNeed).expect("a plain file");
    for after in 0..100 {
        let (entries, before) = (&commands(after + 1, after + 1, 1, 4096), read_bytes());
        let batch = Batch { hard_state: term(1), metadata: None, after: Index(after), entries };
        wal.append(&batch).expect("a sound disk");
        reading_appends += u32::from(before < read_bytes());
    }
    // The first one begins inside a page. Loading the test's own code counts, too.
    assert!(reading_appends < 10, "{reading_appends} of 100 appends read from the disk");
}
