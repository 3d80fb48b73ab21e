//! What watchers that are behind read from the disk.

use std::collections::VecDeque;

use bytes::Bytes;
use jangada_kv::{
    Command, DeleteRangeRequest, HistoryRead, Options, PutRequest, RequestOp, TxnRequest,
    ValueLogOptions, WatchOutput, WatchRequest, WatchStep, WatchStream,
};

use crate::harness::disk::Disk;
use crate::harness::watching::{self, Event};
use crate::harness::{OPTIONS, Subject};
use crate::watch::{Sent, all, events, revisions, sent};

const VALUE_BYTES: usize = 2_000;

const LARGE: Options =
    Options { commit_bytes: 4 << 20, value_log: ValueLogOptions::DEFAULT, ..OPTIONS };

fn prefix(prefix: &str, start_revision: i64) -> WatchRequest {
    let (key, range_end) = (format!("{prefix}/").into(), format!("{prefix}0").into());
    WatchRequest { key, range_end, start_revision, prev_kv: true, ..WatchRequest::default() }
}

fn watch(subject: &Subject, request: WatchRequest) -> WatchStream {
    let mut stream = WatchStream::new(&subject.machine.reader());
    stream.create(request).expect("the range is valid");
    stream
}

/// A store that has started with these puts on its disk, one in each revision.
fn restarted(keys: impl Iterator<Item = String>, value_bytes: usize) -> (Disk, Subject) {
    let disk = Disk::default();
    let mut subject = Subject::open_with(Some(&disk), LARGE);
    keys.for_each(|key| subject.put(&key, &vec![7; value_bytes]));
    subject.settle();
    let disk = disk.crashed();
    let subject = Subject::open_with(Some(&disk), LARGE);
    (disk, subject)
}

fn busy(count: usize, keys: usize) -> impl Iterator<Item = String> {
    (0..count).map(move |number| format!("busy/{}", number % keys))
}

fn values_read(disk: &Disk) -> usize {
    disk.values.lock().read_bytes / VALUE_BYTES
}

/// Runs the streams until they are idle. Their reads wait in one queue, as in a server.
fn catch_up(streams: &mut [WatchStream]) -> Vec<Vec<Event>> {
    let mut received = vec![Vec::new(); streams.len()];
    let mut queue: VecDeque<(usize, Option<HistoryRead>)> =
        (0..streams.len()).map(|at| (at, None)).collect();
    while let Some((at, read)) = queue.pop_front() {
        if let Some(read) = read {
            streams[at].resume(read.run().expect("the disk is well"));
        }
        loop {
            match streams[at].step().expect("the disk is well") {
                WatchStep::Idle => break,
                WatchStep::More => {}
                WatchStep::NoRoom(_) => panic!("the stream has no limit"),
                WatchStep::Read(read) => break queue.push_back((at, Some(read))),
                WatchStep::Send(WatchOutput::Events(mut events)) => {
                    let response =
                        events.next_response(usize::MAX, usize::MAX).expect("it has one");
                    received[at].extend(watching::decode(&response.slices.concat()));
                }
                WatchStep::Send(other) => panic!("{other:?}"),
            }
        }
    }
    received
}

#[test]
fn quiet_watches_that_resume_read_only_their_own_values() {
    let kinds = || (0..100).map(|kind| format!("kind{kind}/a"));
    let (disk, subject) = restarted(kinds().chain(busy(5_000, 500)).chain(kinds()), VALUE_BYTES);
    let resume = |kind: i64| watch(&subject, prefix(&format!("kind{kind}"), 102 + 3 * kind));
    let mut streams: Vec<_> = (0..100).map(resume).collect();
    for (kind, events) in (0_i64..).zip(catch_up(&mut streams)) {
        let [Event { kv, previous: Some(previous), .. }] = &events[..] else {
            panic!("{events:?}")
        };
        assert_eq!((kv.revision, previous.revision), (5_102 + kind, 2 + kind));
    }
    assert_eq!(disk.values.lock().reads, 200);
}

#[test]
fn watches_of_the_same_keys_read_each_value_once_even_on_many_threads() {
    let (disk, subject) = restarted(busy(1_500, 500), VALUE_BYTES);
    let streams: Vec<_> = (0..8).map(|_| watch(&subject, prefix("busy", 502))).collect();
    std::thread::scope(|scope| {
        let run = |mut stream| scope.spawn(move || (revisions(&sent(&mut stream)), stream));
        let threads: Vec<_> = streams.into_iter().map(run).collect();
        for thread in threads {
            assert!(thread.join().expect("it does not panic").0.into_iter().eq(502..1_502));
        }
    });
    // A value and a previous value for each event, with their keys and some padding.
    assert!((2_000..2_200).contains(&values_read(&disk)), "{} values", values_read(&disk));
}

#[test]
fn watches_share_the_pass_over_more_keys_than_the_cache_holds() {
    const REVISIONS: usize = 24_000;
    let long = |number| format!("busy/{:01000}", number % 100);
    let (disk, subject) = restarted((0..REVISIONS).map(long), 0);
    let reads_of = |count: usize| {
        let resume = |at| watch(&subject, prefix("quiet", (2 + at * REVISIONS / count) as i64));
        let (mut streams, before) = ((0..count).map(resume).collect::<Vec<_>>(), disk.reads());
        catch_up(&mut streams);
        disk.reads() - before
    };
    let (alone, together) = (reads_of(1), reads_of(40));
    // Passes of their own would take twenty times as many.
    assert!(together < 5 * alone, "{together} reads, and {alone} for one");
}

#[test]
fn a_read_that_is_dropped_or_never_run_holds_up_no_other_stream() {
    let (_, subject) = restarted(busy(100, 10), VALUE_BYTES);
    let [mut stalled, mut dropped, mut prompt] = [(); 3].map(|()| watch(&subject, all(2)));
    let Ok(WatchStep::Read(_never_run)) = stalled.step() else { panic!("the engine has it") };
    assert!(matches!(dropped.step(), Ok(WatchStep::Read(_))));
    assert_eq!(events(&sent(&mut prompt)).len(), 100);
    assert_eq!(events(&sent(&mut dropped)).len(), 100);
}

/// Runs a stream until it is idle, and counts how often it waits for the disk.
fn count_reads(stream: &mut WatchStream) -> usize {
    let mut reads = 0;
    loop {
        match stream.step().expect("the disk is well") {
            WatchStep::Idle => return reads,
            WatchStep::Read(read) => {
                reads += 1;
                stream.resume(read.run().expect("the disk is well"));
            }
            WatchStep::More | WatchStep::Send(_) => {}
            WatchStep::NoRoom(_) => panic!("the stream has no limit"),
        }
    }
}

#[test]
fn a_stream_that_reads_fast_gets_larger_reads() {
    let (_, subject) = restarted(busy(5_000, 500), VALUE_BYTES);
    let reads = count_reads(&mut watch(&subject, prefix("busy", 2)));
    assert!((10..30).contains(&reads), "{reads} reads for 19 MB");
}

#[test]
fn a_stream_behind_a_prompt_one_reads_the_previous_values_of_many_batches_at_once() {
    let (_, mut subject) = restarted(busy(2_000, 2_000), VALUE_BYTES);
    let mut prompt = watch(&subject, WatchRequest { prev_kv: false, ..prefix("busy", 0) });
    let mut behind = watch(&subject, prefix("busy", 0));
    for key in busy(2_000, 2_000) {
        subject.put(&key, &[8; VALUE_BYTES]);
        assert_eq!(count_reads(&mut prompt), 0);
    }
    let reads = count_reads(&mut behind);
    assert!((1..20).contains(&reads), "{reads} reads for 2,000 batches");
}

#[test]
fn a_large_deletion_loads_only_the_previous_values_that_are_watched() {
    let keys = busy(5_000, 5_000).chain(["quiet/a".to_owned()]);
    let (disk, mut subject) = restarted(keys, VALUE_BYTES);
    let [mut narrow, mut wide] = ["quiet", "busy"].map(|name| watch(&subject, prefix(name, 0)));
    let WatchRequest { range_end, .. } = all(0);
    let delete = DeleteRangeRequest { key: "a".into(), range_end, prev_kv: false };
    subject.apply(&Command::DeleteRange(delete));
    assert!(events(&sent(&mut narrow))[0].previous.is_some());
    assert_eq!(values_read(&disk), 1);
    let [Sent::Events(_, events)] = &sent(&mut wide)[..] else { panic!("it is one revision") };
    assert_eq!(events.iter().filter(|event| event.previous.is_some()).count(), 5_000);
}

#[test]
fn a_watcher_of_previous_values_adds_little_to_the_lag_of_a_large_deletion() {
    let options = Options { value_cache_bytes: 64 << 20, ..LARGE };
    let mut subject = Subject::open_with(Some(&Disk::default()), options);
    busy(200, 200).for_each(|key| subject.put(&key, &vec![7; 100_000]));
    subject.settle();
    subject.fill_cache();
    let mut stream = watch(&subject, prefix("busy", 0));
    let WatchRequest { key, range_end, .. } = prefix("busy", 0);
    subject.apply(&Command::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false }));
    assert!(subject.machine.reader().engine_lag_bytes() < 5 << 20);
    assert_eq!(events(&sent(&mut stream)).iter().flat_map(|event| &event.previous).count(), 200);
}

#[test]
fn a_compaction_or_a_snapshot_between_two_reads_of_a_revision_splits_no_revision() {
    let put = |at| {
        let (key, value) = (format!("busy/{at}").into(), Bytes::from(vec![7; 100_000]));
        RequestOp::Put(PutRequest { key, value, ..PutRequest::default() })
    };
    let txn = Command::Txn(TxnRequest { success: (0..8).map(put).collect(), ..Default::default() });
    for is_compacted in [false, true] {
        let mut subject = Subject::open_with(Some(&Disk::default()), LARGE);
        (0..2).for_each(|_| subject.apply(&txn));
        subject.settle();
        let mut stream = watch(&subject, all(2));
        // The keys, and the first of the values.
        for _ in 0..2 {
            let Ok(WatchStep::Read(read)) = stream.step() else { panic!("the engine has it") };
            stream.resume(read.run().expect("the disk is well"));
        }
        assert!(matches!(stream.step(), Ok(WatchStep::More)));
        if is_compacted {
            subject.compact(3);
            subject.settle();
            assert_eq!(sent(&mut stream), [Sent::Compacted(0, 3)]);
        } else {
            subject.restore(&subject.chunks(&[]));
            assert_eq!(revisions(&sent(&mut stream)), [[2; 8], [3; 8]].concat());
        }
    }
}
