//! Applying takes bounded memory, and responses are read from the history afterwards.

use bytes::{Bytes, BytesMut};
use jangada_kv::{
    COMMAND_VERSION, Command, CommandResponse, CommittedCommand, Compare, CompareResult,
    CompareTarget, DeleteRangeRequest, EngineError, KvError, Options, PIN_MS_MAX, PrefetchPlan,
    PutRequest, RangeRequest, RangeSlices, Reply, RequestOp, SortOrder, SortTarget, StepResult,
    TxnRequest, WatchRequest, WatchStream,
};

use crate::harness::disk::Disk;
use crate::harness::{OPTIONS, Subject, record};
use crate::watch::{events, sent};

const KEYS: usize = 200;
const VALUE_BYTES: usize = 100_000;

/// A tenth of the values.
const FEW_VALUES_BYTES: u64 = 20 * VALUE_BYTES as u64;

const UNCACHED: Options =
    Options { commit_bytes: 4 << 20, prefetch_bytes_max: 5 * VALUE_BYTES, ..OPTIONS };

fn key(at: usize) -> Bytes {
    format!("key {at:03}").into()
}

fn value(at: usize) -> Vec<u8> {
    vec![at as u8; VALUE_BYTES]
}

fn filled(options: Options) -> Subject {
    let mut subject = Subject::open_with(Some(&Disk::default()), options);
    (0..KEYS).for_each(|at| subject.put(&format!("key {at:03}"), &value(at)));
    subject.settle();
    subject
}

fn all() -> RangeRequest {
    RangeRequest { key: "key ".into(), range_end: "key!".into(), ..RangeRequest::default() }
}

fn first_by(sort_target: SortTarget) -> RangeRequest {
    RangeRequest { sort_target, sort_order: SortOrder::Descend, limit: 1, ..all() }
}

fn delete_all() -> DeleteRangeRequest {
    DeleteRangeRequest { key: all().key, range_end: all().range_end, prev_kv: true }
}

fn txn(compare: Vec<Compare>, success: Vec<RequestOp>) -> Command {
    Command::Txn(TxnRequest { compare, success, failure: Vec::new() })
}

/// Small commands that concern all values.
fn greedy_commands() -> Vec<Command> {
    let put = |key, prev_kv| RequestOp::Put(PutRequest { key, prev_kv, ..PutRequest::default() });
    let with_put =
        |range| txn(Vec::new(), vec![put("other".into(), false), RequestOp::Range(range)]);
    let (result, target) = (CompareResult::NotEqual, CompareTarget::Value(Bytes::new()));
    let compare = Compare { result, target, key: all().key, range_end: all().range_end };
    let get = |at| RequestOp::Range(RangeRequest { key: key(at), ..RangeRequest::default() });
    vec![
        with_put(all()),
        with_put(first_by(SortTarget::Create)),
        with_put(first_by(SortTarget::Value)),
        with_put(RangeRequest { revision: KEYS as i64, ..all() }),
        txn(vec![compare], vec![put("other".into(), false)]),
        txn(Vec::new(), (0..KEYS).map(get).chain([put("other".into(), false)]).collect()),
        txn(Vec::new(), (0..KEYS / 2).map(|at| put(key(at), true)).collect()),
        Command::DeleteRange(delete_all()),
    ]
}

/// Prefetches and applies a command, as a member does. Returns its digest.
fn prefetch_and_apply(subject: &mut Subject, command: &Command) -> u64 {
    let mut payload = BytesMut::new();
    command.encode_into(&mut payload);
    subject.index += 1;
    let (index, version) = (subject.index, COMMAND_VERSION);
    let entry = CommittedCommand { index, term: 1, time_ms: 0, version, payload: &payload };
    while let PrefetchPlan::Read(prefetch) = subject.machine.plan_prefetch([entry]) {
        subject.machine.set_prefetched(prefetch.run());
    }
    let outcome = subject.machine.apply_one(entry).unwrap();
    subject.machine.end_batch(index, record(index));
    assert!(outcome.reply.result.is_ok(), "{command:?}");
    outcome.digest
}

/// The most bytes that `work` has allocated at one time.
fn peak_bytes(work: impl FnOnce()) -> u64 {
    allocation_counter::measure(work).bytes_max
}

#[test]
fn applying_holds_only_a_few_values_and_the_digest_does_not_depend_on_the_cache() {
    let mut uncached = filled(UNCACHED);
    let mut cached = filled(Options { value_cache_bytes: 1 << 30, ..UNCACHED });
    cached.fill_cache();
    for command in greedy_commands() {
        let mut digest = 0;
        let peak = peak_bytes(|| digest = prefetch_and_apply(&mut uncached, &command));
        assert!(peak < FEW_VALUES_BYTES, "{peak} bytes for {command:?}");
        assert_eq!(digest, prefetch_and_apply(&mut cached, &command), "{command:?}");
    }
    for subject in [uncached, cached] {
        assert!(subject.machine.reader().apply_bytes_peak() <= UNCACHED.prefetch_bytes_max as u64);
    }
}

/// A transaction that writes the first `keys` keys again with `ignore_value`.
fn keep_values(keys: usize) -> Command {
    let keep = |at| PutRequest { key: key(at), ignore_value: true, ..PutRequest::default() };
    txn(Vec::new(), (0..keys).map(keep).map(RequestOp::Put).collect())
}

#[test]
fn puts_with_ignore_value_hold_only_a_few_values_until_they_are_committed() {
    for value_cache_bytes in [UNCACHED.value_cache_bytes, 1 << 30] {
        let mut subject = filled(Options { value_cache_bytes, ..UNCACHED });
        subject.fill_cache();
        let peak = peak_bytes(|| {
            for _ in 0..3 {
                prefetch_and_apply(&mut subject, &keep_values(KEYS));
            }
        });
        assert!(peak < 2 * FEW_VALUES_BYTES, "{peak} bytes");
        subject.settle();
        let kvs = subject.machine.reader().range(&all()).1.unwrap().kvs;
        assert!(kvs.iter().all(|kv| kv.version == 4));
        assert!(kvs.into_iter().map(|kv| kv.value).eq((0..KEYS).map(value)));
    }
}

/// All that clients can read of a store: each revision's keys, the events, hashes and a backup.
fn observe(subject: &Subject) -> impl PartialEq + use<> {
    let (reader, content) = (subject.machine.reader(), subject.content());
    let oldest = content.compacted.max(1);
    let list = |revision| reader.range(&RangeRequest { revision, ..all() }).1.unwrap().kvs;
    let lists: Vec<_> = (oldest..=content.revision).map(list).collect();
    let mut stream = WatchStream::new(&reader);
    let (key, range_end, start_revision) = (all().key, all().range_end, oldest);
    let watch =
        WatchRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
    stream.create(watch).unwrap();
    let mut backup = Vec::new();
    let mut add = |row_key: &[u8], message: &[u8]| {
        backup.push((row_key.to_vec(), message.to_vec()));
        Ok::<(), EngineError>(())
    };
    reader.export().unwrap().rows(&mut add).unwrap();
    // Older rows depend on how far the compaction is.
    backup.retain(|(row_key, _)| row_key[..8] >= oldest.to_be_bytes()[..]);
    (lists, events(&sent(&mut stream)), backup, content)
}

#[test]
fn puts_with_ignore_value_are_readable_at_every_step_of_the_writer() {
    const FEW_KEYS: usize = 5;
    let disk = Disk::default();
    let mut subjects = [Subject::open(Some(&disk)), Subject::open(None)];
    for subject in &mut subjects {
        // Values in the value log, and in the engine's table.
        let value = |at| vec![at as u8 + 1; if at % 2 == 0 { 2_000 } else { 40 }];
        (0..FEW_KEYS).for_each(|at| subject.put(&format!("key {at:03}"), &value(at)));
    }
    subjects[0].settle();
    // A start leaves the values of the value log on the disk.
    subjects[0] = Subject::open(Some(&disk.crashed()));
    for subject in &mut subjects {
        subject.apply(&keep_values(FEW_KEYS));
        subject.apply(&keep_values(FEW_KEYS));
        // It removes the rows from which the next command's values come.
        subject.compact(subject.revision());
        subject.apply(&keep_values(FEW_KEYS));
        subject.put("key 000", b"new");
        subject.apply(&keep_values(FEW_KEYS));
    }
    let [mut on_disk, in_memory] = subjects;
    let expected = observe(&in_memory);
    for step in 0.. {
        assert!(observe(&on_disk) == expected, "after {step} steps");
        if on_disk.step() == StepResult::Idle {
            break;
        }
    }
}

#[test]
fn a_sorted_range_with_a_limit_holds_only_a_few_values() {
    let mut subject = filled(UNCACHED);
    let (reader, before) = (subject.machine.reader(), subject.revision());
    for revision in [0, before] {
        for target in [SortTarget::Create, SortTarget::Mod, SortTarget::Value] {
            let range = RangeRequest { revision, ..first_by(target) };
            let mut kvs = Vec::new();
            let peak = peak_bytes(|| kvs = reader.range(&range).1.unwrap().kvs);
            assert!(peak < FEW_VALUES_BYTES, "{peak} bytes for {range:?}");
            assert!(kvs.len() == 1 && kvs[0].value == value(KEYS - 1), "{range:?}");
        }
        subject.apply(&Command::DeleteRange(delete_all()));
        subject.settle();
    }
}

#[test]
fn a_slice_of_deleted_values_has_a_limited_size() {
    let mut subject = filled(UNCACHED);
    let (reader, revision) = (subject.machine.reader(), subject.revision());
    subject.apply(&Command::DeleteRange(delete_all()));
    let (mut slices, mut values) =
        (RangeSlices::new(RangeRequest { revision, ..all() }), Vec::new());
    while !slices.is_done() {
        let kvs = slices.next(&reader).unwrap();
        assert!(kvs.len() <= 10, "{} values", kvs.len());
        values.extend(kvs.into_iter().map(|kv| kv.value));
    }
    assert!(values.into_iter().eq((0..KEYS).map(value)));
    assert_eq!(slices.count(), KEYS as i64);
}

/// Deletes all keys, and compacts that revision before the deletion is answered.
fn overtaken_deletion() -> (Subject, Reply) {
    let mut subject = filled(UNCACHED);
    let reply = subject.deferred_reply(&Command::DeleteRange(delete_all()));
    subject.compact(reply.revision);
    (0..100).for_each(|_| _ = subject.step());
    (subject, reply)
}

#[test]
fn a_compaction_waits_for_a_deferred_response() {
    let (mut subject, reply) = overtaken_deletion();
    let reader = subject.machine.reader();
    let before = RangeRequest { revision: reply.revision - 1, ..all() };
    assert_eq!(reader.range(&before).1, Err(KvError::Compacted), "other reads do not benefit");
    let Ok(CommandResponse::DeleteRange(delete)) = reply.complete(&reader).result else {
        panic!("the previous values are gone")
    };
    assert!(delete.prev_kvs.into_iter().map(|kv| kv.value).eq((0..KEYS).map(value)));
    let answered_ms = subject.now_ms;
    subject.settle();
    assert!(subject.now_ms - answered_ms < PIN_MS_MAX / 2, "the compaction goes on at once");
    assert!(reader.read().size_in_use() < VALUE_BYTES as u64);
}

#[test]
fn a_compaction_gives_up_on_a_response_that_is_never_read() {
    let (mut subject, reply) = overtaken_deletion();
    subject.settle();
    let reader = subject.machine.reader();
    assert!(subject.now_ms >= PIN_MS_MAX && reader.read().size_in_use() < VALUE_BYTES as u64);
    assert_eq!(reply.complete(&reader).result, Err(KvError::Compacted));
}

#[test]
fn a_deferred_response_fails_if_a_snapshot_lacks_its_history() {
    let (mut subject, reply) = overtaken_deletion();
    let (mut sender, unread) = overtaken_deletion();
    drop(unread);
    sender.settle();
    subject.restore(&sender.chunks(&[]));
    assert_eq!(reply.complete(&subject.machine.reader()).result, Err(KvError::Compacted));
}
