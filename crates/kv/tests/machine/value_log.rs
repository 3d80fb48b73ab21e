//! The value log.

use bytes::Bytes;
use jangada_kv::{
    EngineError, KvError, ListPart, Options, RangeRequest, RangeSlices, SortOrder, StepResult,
    ValueLogOptions, WatchRequest, WatchStream, WriteHandle,
};

use crate::defragment::{assert_recovers, open, request, start};
use crate::harness::disk::{Directory, Disk, lock};
use crate::harness::{OPTIONS, Subject};
use crate::watch::sent;

const VALUE_BYTES: usize = 10_000;

const LARGE: Options = Options {
    commit_bytes: 1 << 20,
    defragment_bytes_min: 400_000,
    value_log: ValueLogOptions { segment_bytes_min: 100_000, ..ValueLogOptions::DEFAULT },
    ..OPTIONS
};

fn fill(subject: &mut Subject) {
    (0..100).for_each(|at| subject.put(&format!("key {at}"), &[at; VALUE_BYTES]));
    subject.settle();
}

fn filled() -> (Disk, Subject) {
    let disk = Disk::default();
    let mut subject = Subject::open_with(Some(&disk), LARGE);
    fill(&mut subject);
    (disk, subject)
}

fn delete_and_compact(subject: &mut Subject, keys: impl Iterator<Item = u8>) {
    keys.for_each(|at| subject.delete(&format!("key {at}")));
    subject.compact(subject.revision());
}

fn get(subject: &Subject, at: u8) -> Result<Bytes, KvError> {
    let range = RangeRequest { key: format!("key {at}").into(), ..RangeRequest::default() };
    Ok(subject.machine.reader().range(&range).1?.kvs[0].value.clone())
}

fn names(disk: &Disk) -> Vec<String> {
    disk.values.lock().files.keys().cloned().collect()
}

fn open_error(disk: &Disk) -> EngineError {
    WriteHandle::open(Some(disk.storage()), LARGE).expect_err("the store is corrupt")
}

#[test]
fn a_start_and_a_compaction_read_no_value() {
    let (disk, subject) = filled();
    let (crashed, revision) = (disk.crashed(), subject.revision() - 1);
    let mut restarted = Subject::open_with(Some(&crashed), LARGE);
    let (reader, before) = (restarted.machine.reader(), subject.machine.reader());
    assert_eq!(reader.read().size_in_use(), before.read().size_in_use());
    assert_eq!(reader.read().size(), crashed.size());
    restarted.compact(revision);
    restarted.settle();
    let hash = |store: &WriteHandle| store.reader().hash_kv(revision).map(|response| response.hash);
    let remembered = hash(&restarted.machine);
    assert_eq!(crashed.values.lock().reads, 0);
    assert_eq!(remembered, hash(&subject.machine));
    assert_eq!(get(&restarted, 7), Ok(vec![7; VALUE_BYTES].into()));
}

fn all() -> RangeRequest {
    RangeRequest { key: "key".into(), range_end: "kez".into(), ..RangeRequest::default() }
}

fn parts(subject: &Subject, range: &RangeRequest) -> (Vec<ListPart>, bool, i64) {
    let (mut slices, mut parts) = (RangeSlices::new(range.clone()), Vec::new());
    while !slices.is_done() {
        parts.extend(slices.next_parts(&subject.machine.reader()).expect("the disk is well"));
    }
    (parts, slices.more(), slices.count())
}

fn encoded(subject: &Subject, parts: Vec<ListPart>) -> Result<Vec<u8>, KvError> {
    let encode = |part: ListPart| part.encode(2, &subject.machine.reader());
    Ok(parts.into_iter().map(encode).collect::<Result<Vec<_>, _>>()?.concat())
}

#[test]
fn the_parts_of_a_list_equal_a_range_at_once() {
    let (_, mut subject) = filled();
    let old = subject.revision();
    (0..100).step_by(3).for_each(|at| subject.put(&format!("key {at}"), &[at; 300]));
    subject.settle();
    (0..100).step_by(7).for_each(|at| subject.put(&format!("key {at}"), &[at; 2 * VALUE_BYTES]));
    (0..100).step_by(11).for_each(|at| subject.delete(&format!("key {at}")));
    for range in [
        all(),
        RangeRequest { limit: 70, ..all() },
        RangeRequest { limit: 70, sort_order: SortOrder::Descend, ..all() },
        RangeRequest { revision: old, ..all() },
        RangeRequest { revision: old, keys_only: true, ..all() },
        RangeRequest { revision: old, min_create_revision: 50, limit: 9, ..all() },
    ] {
        let whole = subject.machine.reader().range(&range).1.expect("the disk is well");
        let (parts, more, count) = parts(&subject, &range);
        assert_eq!((more, count), (whole.more, whole.count), "{range:?}");
        assert!(encoded(&subject, parts) == encoded(&subject, vec![whole.kvs.into()]), "{range:?}");
    }
}

#[test]
fn a_list_reads_its_values_late_even_if_they_were_compacted() {
    let (disk, mut subject) = filled();
    let whole = subject.machine.reader().range(&all()).1.expect("the disk is well");
    let reads = disk.values.lock().reads;
    let (parts, ..) = parts(&subject, &all());
    assert_eq!(disk.values.lock().reads, reads);
    assert!(parts.iter().map(ListPart::memory_bytes).sum::<usize>() < 2 * VALUE_BYTES);
    delete_and_compact(&mut subject, 0..100);
    subject.settle();
    assert!(names(&disk).is_empty());
    assert!(encoded(&subject, parts) == encoded(&subject, vec![whole.kvs.into()]));
}

#[test]
fn a_list_joins_reads_of_keys_that_were_written_in_another_order() {
    let disk = Disk::default();
    let mut subject = Subject::open_with(Some(&disk), Options::DEFAULT);
    (0..100).for_each(|at| subject.put(&format!("key {}", at * 37 % 100), &[at as u8; 4096]));
    subject.settle();
    let whole = subject.machine.reader().range(&all()).1.expect("the disk is well");
    let disk = disk.crashed();
    let subject = Subject::open_with(Some(&disk), LARGE);
    let listed = encoded(&subject, parts(&subject, &all()).0);
    assert!(listed == encoded(&subject, vec![whole.kvs.into()]));
    assert_eq!(disk.values.lock().reads, 4, "400 KiB, in reads of 128 KiB");
}

#[test]
fn a_repeated_list_fills_the_cache() {
    let (disk, _) = filled();
    let options = Options { value_cache_bytes: 1 << 20, ..LARGE };
    let subject = Subject::open_with(Some(&disk.crashed()), options);
    let first = encoded(&subject, parts(&subject, &all()).0);
    assert_eq!(subject.machine.reader().read().value_cache().bytes, 0);
    assert!(encoded(&subject, parts(&subject, &all()).0) == first);
    let (again, ..) = parts(&subject, &all());
    assert!(!again.iter().any(ListPart::needs_disk) && encoded(&subject, again) == first);
}

#[test]
fn a_list_never_sends_a_corrupted_value() {
    let (disk, subject) = filled();
    let (parts, ..) = parts(&subject, &all());
    disk.corruption(&[77; VALUE_BYTES]);
    assert_eq!(encoded(&subject, parts), Err(KvError::Corrupt));
    assert!(subject.machine.reader().fault().is_some_and(|error| error.is_corruption()));
}

#[test]
fn an_engine_whose_value_log_is_full_closes_without_a_write() {
    let (disk, mut subject) = filled();
    disk.set_bytes_max(Some(disk.size()));
    subject.put("key 7", &[8; VALUE_BYTES]);
    subject.machine.log_durable(subject.index);
    let mut writer = subject.machine.take_writer().expect("the machine has an engine");
    assert!(matches!(writer.flush(), Err(EngineError::NoSpace(_))));
    let before = disk.bytes();
    writer.close();
    assert!(disk.bytes() == before);
    disk.set_bytes_max(None);
    writer.reopen(Box::new(disk.clone())).expect("there is space again");
    writer.flush().expect("there is space again");
    assert_recovers(&subject, &disk.crashed());
}

#[test]
fn restarts_continue_the_last_segment() {
    let mut disk = Disk::default();
    for at in 0..5 {
        let mut subject = Subject::open_with(Some(&disk), LARGE);
        subject.put(&format!("key {at}"), &[at; VALUE_BYTES]);
        subject.settle();
        assert!((0..=at).all(|at| get(&subject, at) == Ok(vec![at; VALUE_BYTES].into())));
        disk = disk.crashed();
    }
    assert_eq!(names(&disk).len(), 1);
}

#[test]
fn a_compaction_removes_unused_segments_but_an_export_keeps_them_open() {
    let (disk, mut subject) = filled();
    let (before, export) = (disk.values.bytes(), subject.machine.reader().export());
    delete_and_compact(&mut subject, 0..80);
    subject.settle();
    assert!(disk.values.bytes() < before / 4, "{} of {before}", disk.values.bytes());
    assert_eq!(subject.machine.reader().read().size(), disk.size());
    let mut rows = 0;
    let visited = export.expect("the disk is well").rows::<EngineError>(&mut |_, row| {
        assert!(row.ends_with(&[rows; VALUE_BYTES]));
        rows += 1;
        Ok(())
    });
    assert_eq!((visited, rows), (Ok(()), 100));
    assert_recovers(&subject, &disk.crashed());
}

#[test]
fn sparse_segments_are_rewritten_by_themselves_and_dense_ones_stay() {
    let directory = Directory::default();
    let mut subject = open(&directory, LARGE);
    fill(&mut subject);
    let dense = names(&directory.file())[8..].to_vec();
    delete_and_compact(&mut subject, (0..80).filter(|at| at % 10 != 0));
    let (content, disk) = (subject.content(), directory.file());
    let reads = disk.values.lock().reads;
    subject.settle();
    assert_eq!(subject.machine.reader().defragment_status().ended, 1);
    assert_eq!(disk.values.lock().reads - reads, 8, "only the moved rows are read");
    assert_eq!(names(&disk)[..dense.len()], dense);
    assert!(disk.values.bytes() < 30 * VALUE_BYTES as u64, "{}", disk.values.bytes());
    assert_eq!(subject.content(), content);
    assert_recovers(&subject, &directory.file().crashed());
}

#[test]
fn a_crash_removes_no_segment_before_the_next_commit() {
    let directory = Directory::default();
    let mut subject = open(&directory, Options { commit_bytes: 20_000, ..LARGE });
    fill(&mut subject);
    delete_and_compact(&mut subject, (0..100).step_by(3));
    subject.settle();
    let used = names(&directory.file());
    start(&mut subject);
    (0..5).for_each(|_| _ = subject.step());
    let crashed = directory.file().crashed();
    let mut restarted = Subject::open_with(Some(&crashed), LARGE);
    assert_ne!(names(&crashed), used, "the file might be another store's");
    restarted.put("small", b"");
    restarted.settle();
    assert_eq!(names(&crashed), used);
}

#[test]
fn the_start_after_a_failed_read_finds_the_corruption() {
    let (disk, subject) = filled();
    drop(subject);
    disk.corruption(&[7; VALUE_BYTES]);
    let subject = Subject::open_with(Some(&disk), LARGE);
    assert_eq!(get(&subject, 8), Ok(vec![8; VALUE_BYTES].into()));
    assert_eq!(get(&subject, 7), Err(KvError::Corrupt));
    drop(subject);
    assert!(matches!(open_error(&disk), EngineError::CorruptedRow { .. }));
    // The medium itself was intact. Later starts are quick again.
    let repaired = disk.crashed();
    drop(Subject::open_with(Some(&repaired), LARGE));
    let again = repaired.crashed();
    drop(Subject::open_with(Some(&again), LARGE));
    let [first, second] = [repaired, again].map(|disk| disk.values.lock().read_bytes);
    assert!(first > 100 * VALUE_BYTES && second == 0, "{first} and {second} bytes");
}

/// The other row is intact, and has the same revision, key and length.
#[test]
fn a_row_that_a_lost_write_left_in_place_is_found() {
    let disks = [1, 2].map(|byte| {
        let disk = Disk::default();
        let mut subject = Subject::open_with(Some(&disk), LARGE);
        subject.put("key 0", &[byte; VALUE_BYTES]);
        subject.settle();
        disk.crashed()
    });
    disks[0].values.lock().files = disks[1].values.lock().files.clone();
    let subject = Subject::open_with(Some(&disks[0]), LARGE);
    assert!(subject.machine.reader().scrub().step(1).is_err_and(|error| error.is_corruption()));
    assert_eq!(get(&subject, 0), Err(KvError::Corrupt));
}

#[test]
fn a_start_finds_a_missing_or_truncated_segment() {
    let (disk, _subject) = filled();
    let (name, missing, truncated) = (&names(&disk)[3], disk.crashed(), disk.crashed());
    missing.values.lock().files.remove(name);
    lock(&truncated.values.lock().files[name]).bytes.truncate(90_000);
    for error in [missing, truncated].iter().map(open_error) {
        assert!(error.is_corruption() && error.to_string().contains(name), "{error}");
    }
}

#[test]
fn a_start_that_finds_corruption_closes_the_file_without_a_write() {
    let (disk, subject) = filled();
    disk.corruption(&[7; VALUE_BYTES]);
    assert_eq!(get(&subject, 7), Err(KvError::Corrupt));
    let [intact, missing, flipped] = [(); 3].map(|()| disk.crashed());
    let _still_open = Subject::open_with(Some(&intact), LARGE);
    missing.values.lock().files.remove(&names(&disk)[3]);
    flipped.corruption(&[7; VALUE_BYTES]);
    let written = [missing, flipped].map(|disk| {
        assert!(open_error(&disk).is_corruption());
        disk.written_bytes()
    });
    assert_eq!(written, [intact.written_bytes(); 2]);
}

#[test]
fn a_new_file_sets_the_values_of_a_lost_one_aside() {
    let folder = tempfile::tempdir().expect("there is room");
    let [file, kept, values, aside] =
        ["db", "kept", "values", "values.damaged"].map(|name| folder.path().join(name));
    let open = || {
        let storage = jangada_kv::open_storage(&file).expect("the folder is there");
        Subject::of(WriteHandle::open(Some(storage), LARGE).expect("the store opens"))
    };
    fill(&mut open());
    std::fs::rename(&file, &kept).expect("it is there");
    let mut empty = open();
    empty.put("key 0", &[200; VALUE_BYTES]);
    empty.settle();
    drop(empty);
    std::fs::remove_dir_all(&values).expect("it is there");
    std::fs::rename(&kept, &file).and_then(|()| std::fs::rename(aside, values)).expect("both are");
    assert_eq!(get(&open(), 99), Ok(vec![99; VALUE_BYTES].into()));
}

#[test]
fn an_installation_does_not_read_back_the_value_log() {
    let disk = Disk::default();
    let options = Options { value_cache_bytes: 10 * VALUE_BYTES as u64, ..LARGE };
    let mut subject = Subject::open_with(Some(&disk), options);
    subject.restore(&filled().1.chunks(&[]));
    assert_eq!(disk.values.lock().read_bytes / VALUE_BYTES, 0);
    (0..100).for_each(|at| assert_eq!(get(&subject, at), Ok(vec![at; VALUE_BYTES].into())));
}

#[test]
fn all_rows_stay_readable_while_one_defragmentation_follows_another() {
    for seed in 1..=20 {
        let value_log = ValueLogOptions { value_bytes_min: 1, segment_bytes_min: seed * 3_000 };
        let options = Options {
            commit_bytes: 64_000 >> (seed % 8),
            defragment_bytes_min: 0,
            defragment_after_ms: 0,
            value_log,
            ..OPTIONS
        };
        let directory = Directory::default();
        let mut subject = Subject { dice: seed, ..open(&directory, options) };
        for _ in 0..200 {
            subject.work(1);
            (0..subject.roll(6)).for_each(|_| _ = subject.step());
            subject.machine.reader().hash_kv(0).expect("it reads every row");
        }
        assert!(subject.machine.reader().defragment_status().ended > 1, "seed {seed}");
        assert_recovers(&subject, &directory.file().crashed());
    }
}

fn watch_all(start_revision: i64) -> WatchRequest {
    let RangeRequest { key, range_end, .. } = all();
    WatchRequest { key, range_end, start_revision, prev_kv: true, ..WatchRequest::default() }
}

#[test]
fn a_watch_asks_the_disk_for_its_previous_values_together() {
    let disk = filled().0.crashed();
    let mut subject = Subject::open_with(Some(&disk), LARGE);
    let mut stream = WatchStream::new(&subject.machine.reader());
    stream.create(watch_all(0)).expect("the range is valid");
    (0..10).for_each(|at| subject.put(&format!("key {}", 10 * at), b"short"));
    sent(&mut stream);
    let values = disk.values.lock();
    assert_eq!((values.reads, values.announced_reads), (10, 9));
}

#[test]
fn a_compaction_after_scattered_overwrites_writes_less_than_the_puts_did() {
    let disk = Disk::default();
    let mut subject = Subject::open_with(Some(&disk), Options { commit_bytes: 64 << 10, ..LARGE });
    for _ in 0..20_000 {
        let key = format!("key {}", subject.roll(5_000));
        subject.put(&key, &[7; 512]);
    }
    let mut writer = subject.machine.take_writer().expect("the machine has an engine");
    subject.machine.log_durable(subject.index);
    writer.flush().expect("the disk is well");
    let (by_puts, size) = (disk.written_bytes(), subject.machine.reader().read().size_in_use());
    subject.compact(subject.revision());
    subject.machine.log_durable(subject.index);
    while writer.step(0).expect("the disk is well") != StepResult::Idle {}
    assert!(subject.machine.reader().read().size_in_use() < size / 3);
    let by_compaction = disk.written_bytes() - by_puts;
    assert!(by_compaction < by_puts, "{by_compaction} bytes after {by_puts}");
}

#[test]
fn a_snapshot_and_a_backup_read_many_rows_at_once() {
    let disk = Disk::default();
    let mut subject = Subject::open_with(Some(&disk), Options::DEFAULT);
    (0..1000).for_each(|at| subject.put(&format!("key {at}"), &[at as u8; 4096]));
    subject.settle();
    let take_reads = || std::mem::take(&mut disk.values.lock().reads);
    subject.chunks(&[]);
    assert!((1..50).contains(&take_reads()));
    let export = subject.machine.reader().export().expect("the disk is well");
    export.rows::<EngineError>(&mut |_, _| Ok(())).expect("the disk is well");
    assert!((1..50).contains(&take_reads()));
}

#[test]
fn previous_values_from_the_disk_count_towards_the_limit_of_the_event_log() {
    let disk = Disk::default();
    let mut subject = Subject::open_with(Some(&disk), LARGE);
    let value = vec![7; jangada_kv::EVENT_LOG_BYTES_MAX / 16];
    (0..24).for_each(|at| subject.put(&format!("key {at}"), &value));
    subject.settle();
    let [mut prompt, mut late] = [(); 2].map(|()| {
        let mut stream = WatchStream::new(&subject.machine.reader());
        stream.create(watch_all(0)).expect("the range is valid");
        stream
    });
    for at in 0..24 {
        subject.delete(&format!("key {at}"));
        sent(&mut prompt);
    }
    assert_eq!(disk.values.lock().reads, 24);
    sent(&mut late);
    assert!(disk.values.lock().reads >= 24 + 8, "the oldest values have left memory");
}

#[test]
fn sparse_segments_wait_for_the_end_of_heavy_writes_except_after_deletions_or_above_the_quota() {
    for (deletes, quota_bytes, expected_copies) in
        [(false, u64::MAX, 0), (true, u64::MAX, 1), (false, 700_000, 1)]
    {
        let mut subject = open(&Directory::default(), Options { quota_bytes, ..LARGE });
        fill(&mut subject);
        for key in (0..100).filter(|at| at % 5 != 0).map(|at| format!("key {at}")) {
            if deletes { subject.delete(&key) } else { subject.put(&key, b"short") }
        }
        subject.compact(subject.revision());
        let reader = subject.machine.reader();
        // One minute.
        for _ in 0..6 {
            (0..12).for_each(|at| subject.put(&format!("key {at}"), &[at; VALUE_BYTES]));
            let until_ms = subject.now_ms + LARGE.defragment_after_ms / 3;
            while subject.now_ms < until_ms {
                subject.step();
            }
        }
        assert_eq!(reader.defragment_status().ended, expected_copies);
        subject.settle();
        assert_eq!(reader.defragment_status().ended, 1);
    }
}

#[test]
fn a_copy_of_large_values_yields_to_a_saturating_load_unless_a_compaction_waits() {
    for (compacts, expected_puts) in [(false, 300..2_000), (true, 0..200)] {
        let mut subject = open(&Directory::default(), Options { commit_bytes: 20_000, ..LARGE });
        fill(&mut subject);
        delete_and_compact(&mut subject, (0..100).filter(|at| at % 5 == 0));
        let (requested, reader) = (start(&mut subject), subject.machine.reader());
        if compacts {
            delete_and_compact(&mut subject, 1..2);
        }
        let mut puts = 0;
        while requested.result().is_none() && puts < expected_puts.end {
            while reader.engine_lag_bytes() < 50 * VALUE_BYTES as u64 {
                subject.put(&format!("load {puts}"), &[7; VALUE_BYTES]);
                puts += 1;
            }
            subject.step();
        }
        assert_eq!(requested.result(), Some(Ok(())));
        assert!(expected_puts.contains(&puts), "{puts} puts while 80 rows were moved");
    }
}

fn is_kept(at: u8) -> bool {
    at % 10 == 1 || at < 50 && [4, 7].contains(&(at % 10))
}

/// 20 scattered rows wait to be moved: three in each older segment, one in each newer one.
fn copying(is_requested: bool) -> (Disk, Subject) {
    let directory = Directory::default();
    let mut subject = open(&directory, Options { commit_bytes: 20_000, ..LARGE });
    fill(&mut subject);
    delete_and_compact(&mut subject, (0..100).filter(|at| !is_kept(*at)));
    drop(is_requested.then(|| request(&subject)));
    while !subject.machine.reader().defragment_status().is_running {
        assert!(subject.step() != StepResult::Idle, "a copy is due");
    }
    (directory.file(), subject)
}

/// Applies as a follower that is behind, until the copy ends. Returns the number of puts.
fn stall_during_copy(subject: &mut Subject) -> usize {
    let mut puts = 0;
    while subject.machine.reader().defragment_status().is_running {
        while !subject.machine.is_write_stalled() {
            subject.put(&format!("load {puts}"), &[7; VALUE_BYTES]);
            puts += 1;
        }
        assert!(puts < 10_000, "a copy ends under any load");
        subject.step();
    }
    puts
}

#[test]
fn a_copy_lets_the_disk_read_scattered_rows_ahead() {
    let (disk, mut subject) = copying(false);
    subject.settle();
    assert_eq!(disk.values.lock().announced_reads, 20);
}

#[test]
fn a_stalled_member_copies_as_little_as_it_can() {
    let directory = Directory::default();
    let mut subject = open(&directory, Options { commit_bytes: 100_000, ..LARGE });
    fill(&mut subject);
    delete_and_compact(&mut subject, (0..100).filter(|at| at % 5 == 0));
    drop(start(&mut subject));
    let puts = stall_during_copy(&mut subject);
    assert!(puts > 16 * 80, "{puts} puts while 80 rows were moved");
}

#[test]
fn a_stalled_member_frees_only_the_sparsest_segments_if_a_compaction_waits() {
    for (is_requested, expected_left) in [(false, 3..6), (true, 0..1)] {
        let (disk, mut subject) = copying(is_requested);
        let sparse = names(&disk);
        let left = |of: &[String]| names(&disk).iter().filter(|name| of.contains(name)).count();
        subject.put("other", b"value");
        subject.compact(subject.revision());
        stall_during_copy(&mut subject);
        assert!(expected_left.contains(&left(&sparse)), "{:?}", names(&disk));
        assert_eq!(left(&sparse[5..]), 0);
        for at in (0..100).filter(|at| is_kept(*at)) {
            assert_eq!(get(&subject, at), Ok(vec![at; VALUE_BYTES].into()));
        }
    }
}

#[test]
fn a_compaction_lets_a_copy_of_pointers_take_its_time_unless_the_quota_is_near() {
    for (quota_bytes, expected_puts) in [(u64::MAX, 400..1_500), (44_000_000, 0..380)] {
        let options = Options { commit_bytes: 20_000, quota_bytes, ..LARGE };
        let mut subject = open(&Directory::default(), options);
        (0..40).for_each(|_| fill(&mut subject));
        drop(start(&mut subject));
        subject.compact(subject.revision());
        let puts = stall_during_copy(&mut subject);
        assert!(expected_puts.contains(&puts), "{puts} puts while 4,000 pointers were copied");
    }
}

#[test]
fn a_lagging_watch_reads_the_previous_values_of_deletions_once() {
    let disk = Disk::default();
    let value_log = ValueLogOptions::DEFAULT;
    let mut subject = Subject::open_with(Some(&disk), Options { value_log, ..LARGE });
    let keys = || (0..4_000).map(|at| format!("key {at}"));
    keys().for_each(|key| subject.put(&key, &[7; VALUE_BYTES]));
    subject.settle();
    let mut stream = WatchStream::new(&subject.machine.reader());
    stream.create(watch_all(0)).expect("the range is valid");
    keys().for_each(|key| subject.delete(&key));
    subject.settle();
    sent(&mut stream);
    let values = disk.values.lock().read_bytes / VALUE_BYTES;
    assert!((4_000..5_000).contains(&values), "{values} values were read");
}

#[test]
fn writes_are_delayed_before_they_stall() {
    let (_, mut subject) = filled();
    let state = |subject: &Subject| {
        (subject.machine.is_write_delayed(), subject.machine.is_write_stalled())
    };
    let mut states = Vec::new();
    for at in 0..200 {
        subject.put("key", &[at; VALUE_BYTES]);
        states.push(state(&subject));
    }
    subject.settle();
    states.push(state(&subject));
    states.dedup();
    assert_eq!(states, [(false, false), (true, false), (true, true), (false, false)]);
}
