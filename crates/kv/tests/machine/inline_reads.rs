//! Values that the system has in memory are read without a thread that may wait.

use bytes::Bytes;
use jangada_kv::{
    KvError, Options, RangeRequest, RangeSlices, SortOrder, SortTarget, WatchOutput, WatchRequest,
    WatchStep, WatchStream,
};

use crate::defragment::{open, request};
use crate::harness::Subject;
use crate::harness::disk::{Directory, Disk};
use crate::watch::{events, sent};

const KEYS: usize = 300;

fn key(at: usize) -> String {
    format!("key {at:03}")
}

fn value(at: usize, round: usize) -> Bytes {
    format!("{round} {at:0width$}", width = 200 + at % 100).into()
}

fn one(at: usize) -> RangeRequest {
    RangeRequest { key: key(at).into(), ..RangeRequest::default() }
}

fn all() -> RangeRequest {
    RangeRequest { key: "key".into(), range_end: "kez".into(), ..RangeRequest::default() }
}

fn fill(subject: &mut Subject, round: usize) {
    (0..KEYS).for_each(|at| subject.put(&key(at), &value(at, round)));
    subject.settle();
}

/// A store without a value cache, whose files are in the page cache.
fn open_cached(disk: &Disk) -> Subject {
    disk.values.lock().is_in_page_cache = true;
    open(&Directory::of(disk.clone()), Options { value_cache_bytes: 0, ..Options::DEFAULT })
}

fn filled(round: usize) -> (Disk, Subject) {
    let disk = Disk::default();
    let mut subject = open_cached(&disk);
    fill(&mut subject, round);
    (disk, subject)
}

fn inline(subject: &Subject, range: &RangeRequest) -> Option<Vec<Bytes>> {
    let (_, response) = subject.machine.reader().range_in_memory(range)?;
    Some(response.expect("the disk is well").kvs.into_iter().map(|kv| kv.value).collect())
}

/// Gets each key as a server does. Returns how many could not be read inline.
fn get_each(subject: &Subject, round: usize) -> usize {
    let reader = subject.machine.reader();
    let is_slow = |at: &usize| {
        let mut message = Vec::new();
        let lent =
            reader.with_latest(&one(*at), |_, row| row.expect("it exists").encode(&mut message));
        if lent.is_none() {
            message = reader.range(&one(*at)).1.expect("the disk is well").kvs[0].value.to_vec();
        }
        assert!(message.ends_with(&value(*at, round)), "key {at}");
        lent.is_none()
    };
    (0..KEYS).filter(is_slow).count()
}

#[test]
fn a_get_takes_one_read_and_waits_only_for_what_the_page_cache_lacks() {
    let (disk, subject) = filled(0);
    let reads = disk.reads();
    assert_eq!(get_each(&subject, 0), 0);
    assert_eq!(disk.values.lock().inline_reads, KEYS as u64);
    assert_eq!(disk.reads(), reads);
    disk.values.lock().is_in_page_cache = false;
    assert_eq!(get_each(&subject, 0), KEYS);
}

#[test]
fn a_list_of_any_revision_is_inline_and_joins_its_reads() {
    let (disk, mut subject) = filled(0);
    let old = subject.revision();
    fill(&mut subject, 1);
    for (round, revision) in [(0, old), (1, 0)] {
        let expected = (0..KEYS).map(|at| value(at, round)).collect();
        assert_eq!(inline(&subject, &RangeRequest { revision, ..all() }), Some(expected));
    }
    assert_eq!(disk.values.lock().inline_reads, 3, "170 KiB, in reads within 128 KiB");
    let reader = subject.machine.reader();
    let parts = RangeSlices::new(all()).next_parts_in_memory(&reader).expect("no table is needed");
    let part = parts.expect("the disk is well").remove(0);
    assert_eq!(part.encode_in_memory(2), Some(part.encode(2, &reader).expect("the disk is well")));
}

#[test]
fn only_values_that_are_returned_are_read_inline() {
    let (_, subject) = filled(0);
    let first = RangeRequest { limit: 1, min_mod_revision: 7, ..all() };
    assert_eq!(inline(&subject, &first), Some(vec![value(5, 0)]));
    let sorted =
        RangeRequest { sort_target: SortTarget::Value, sort_order: SortOrder::Ascend, ..first };
    assert_eq!(inline(&subject, &sorted), None);
    assert_eq!(subject.machine.reader().read().value_cache().inline_reads, 1);
}

#[test]
fn a_watch_reads_previous_values_inline_or_else_on_another_thread() {
    let (disk, mut subject) = filled(0);
    let mut stream = WatchStream::new(&subject.machine.reader());
    stream.create(WatchRequest { prev_kv: true, ..crate::watch::all(0) }).expect("it is new");
    for (at, is_in_page_cache) in [(1, true), (2, false)] {
        disk.values.lock().is_in_page_cache = is_in_page_cache;
        subject.put(&key(at), b"new");
        match stream.step().expect("the disk is well") {
            WatchStep::Send(WatchOutput::Events(all)) if is_in_page_cache => stream.put_back(all),
            WatchStep::Read(_) if !is_in_page_cache => {}
            other => panic!("{other:?}"),
        }
        let previous = events(&sent(&mut stream)).remove(0).previous.expect("the key existed");
        assert_eq!(previous.value, value(at, 0));
    }
}

#[test]
fn after_a_start_one_search_of_the_table_serves_many_keys() {
    let subject = open_cached(&filled(0).0.crashed());
    assert_eq!([get_each(&subject, 0), get_each(&subject, 0)], [KEYS.div_ceil(32), 0]);
}

#[test]
fn rows_that_a_defragmentation_has_moved_are_still_read_inline() {
    let (_, mut subject) = filled(0);
    fill(&mut subject, 1);
    let segments = subject.machine.reader().read().segment_names();
    subject.compact(subject.revision());
    let requested = request(&subject);
    subject.settle();
    assert_eq!(requested.result(), Some(Ok(())));
    assert_ne!(subject.machine.reader().read().segment_names(), segments);
    assert_eq!(get_each(&subject, 1), 0);
}

#[test]
fn no_pointer_outlives_a_snapshot_with_other_values_at_the_same_revisions() {
    let mut subject = open_cached(&filled(0).0.crashed());
    let reader = subject.machine.reader();
    drop(reader.range(&one(0)));
    // This read searches the old table, but only after the installation.
    let mut late = RangeSlices::new(all());
    assert_eq!(late.next_in_memory(&reader), None);
    subject.restore(&filled(1).1.chunks(&[]));
    assert_eq!(late.next(&reader).expect("the disk is well")[200].value, value(200, 0));
    get_each(&subject, 1);
    assert_eq!(get_each(&subject, 1), 0);
}

#[test]
fn a_corrupt_value_is_never_read_inline_and_the_next_read_reports_it() {
    let (disk, subject) = filled(0);
    let reader = subject.machine.reader();
    disk.corruption(&value(7, 0));
    assert_eq!((reader.with_latest(&one(7), |_, _| ()), inline(&subject, &all())), (None, None));
    assert!(reader.fault().is_none() && !disk.values.lock().files.contains_key("verify"));
    assert_eq!(reader.range(&one(7)).1, Err(KvError::Corrupt));
}

#[test]
fn inline_reads_cache_only_hot_values() {
    let disk = Disk::default();
    disk.values.lock().is_in_page_cache = true;
    let mut subject = Subject::open_with(Some(&disk), Options::DEFAULT);
    fill(&mut subject, 0);
    let cached_after = |lists| {
        (0..lists).for_each(|_| drop(inline(&subject, &all())));
        let reader = subject.machine.reader();
        (0..KEYS).filter(|at| !reader.read().is_cold(key(*at).as_bytes())).count()
    };
    assert!(cached_after(4) < KEYS / 10);
    assert_eq!(cached_after(300), KEYS);
}
