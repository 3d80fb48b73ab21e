//! Which values are in memory, and how the others are read.

use bytes::{Bytes, BytesMut};
use jangada_kv::auth::AuthInfo;
use jangada_kv::{
    COMMAND_VERSION, Command, CommandResponse, CommittedCommand, Compare, CompareResult,
    CompareTarget, EngineError, KvError, Options, Prefetch, PrefetchPlan, PutRequest, RangeRequest,
    RangeSlices, ReadHandle, RequestOp, RowView, SortTarget, TxnRequest,
};

use crate::harness::disk::Disk;
use crate::harness::{INLINE, OPTIONS, Subject, users};

const KEYS: usize = 1_200;
const VALUE_BYTES: usize = 9_000;

/// Room for a twelfth of the values. The file is larger than the engine's own cache.
const SMALL: Options = Options {
    commit_bytes: 4 << 20,
    value_cache_bytes: 100 * VALUE_BYTES as u64,
    out_of_line_bytes_min: 128,
    ..OPTIONS
};

fn key(at: usize) -> String {
    format!("key {at:04}")
}

fn value(at: usize) -> Bytes {
    format!("{at:06}").repeat(VALUE_BYTES / 6).into()
}

fn get(at: usize) -> RangeRequest {
    RangeRequest { key: key(at).into(), ..RangeRequest::default() }
}

fn all() -> RangeRequest {
    RangeRequest { key: "key ".into(), range_end: "key!".into(), ..RangeRequest::default() }
}

fn filled(disk: &Disk) -> (Subject, ReadHandle) {
    let mut subject = Subject::open_with(Some(disk), SMALL);
    subject.put("a short one", &[1; 50]);
    (0..KEYS).for_each(|at| subject.put(&key(at), &value(at)));
    subject.settle();
    let reader = subject.machine.reader();
    (subject, reader)
}

fn cold(reader: &ReadHandle) -> Vec<usize> {
    (0..KEYS).filter(|at| reader.read().is_cold(key(*at).as_bytes())).collect()
}

fn cached(reader: &ReadHandle) -> Vec<usize> {
    (0..KEYS).filter(|at| !reader.read().is_cold(key(*at).as_bytes())).collect()
}

fn read_twice(reader: &ReadHandle, at: usize) {
    (0..2).for_each(|_| assert!(reader.range(&get(at)).1.is_ok()));
}

#[test]
fn only_reads_fill_the_cache_and_its_limit_holds_after_a_restart_and_a_snapshot() {
    let (disk, inline) = (Disk::default(), Disk::default());
    let (subject, _) = filled(&disk);
    let [restored, _] = [(&Disk::default(), OPTIONS), (&inline, INLINE)].map(|(disk, options)| {
        let options = Options { value_log: options.value_log, ..SMALL };
        let mut restored = Subject::open_with(Some(disk), options);
        restored.restore(&subject.chunks(&[]));
        restored
    });
    let [inline, restarted] =
        [inline, disk].map(|disk| Subject::open_with(Some(&disk.crashed()), SMALL));
    for subject in [subject, restarted, restored, inline] {
        let reader = subject.machine.reader();
        assert_eq!(reader.read().value_cache().bytes, 0);
        assert!(!reader.read().is_cold(b"a short one"));
        subject.fill_cache();
        let cache = reader.read().value_cache();
        assert!(cache.bytes <= cache.bytes_max && cache.bytes_max == SMALL.value_cache_bytes);
        assert!((90..=100).contains(&cached(&reader).len()));
        let kvs = reader.range(&all()).1.expect("the disk is well").kvs;
        assert!(kvs.into_iter().map(|kv| kv.value).eq((0..KEYS).map(value)));
    }
}

#[test]
fn a_value_enters_the_cache_with_its_second_read() {
    let (_subject, reader) = filled(&Disk::default());
    let read = get(7);
    let lent = |row: Option<RowView<'_>>| {
        let mut message = Vec::new();
        row.expect("the key exists").encode(&mut message);
        message.ends_with(&value(7))
    };
    for _ in 0..2 {
        assert_eq!(reader.range_in_memory(&read), None);
        assert_eq!(reader.with_latest(&read, |_, row| lent(row)), None);
        reader.range(&read).1.expect("the disk is well");
    }
    assert_eq!(reader.range_in_memory(&read), Some(reader.range(&read)));
    assert_eq!(reader.with_latest(&read, |_, row| lent(row)), Some(true));
    assert_eq!((cached(&reader), reader.read().value_cache().misses), (vec![7], 2));
}

#[test]
fn scans_displace_few_of_the_values_in_use() {
    let (_subject, reader) = filled(&Disk::default());
    let hot = 1_000..1_020;
    hot.clone().for_each(|at| read_twice(&reader, at));
    reader.range(&all()).1.expect("the disk is well");
    assert!(cached(&reader).into_iter().eq(hot.clone()), "one scan leaves nothing behind");
    // Each scan is twelve times the cache, and the hot keys are read only between the scans. A
    // cache that evicts the least recently used value would lose them all each time.
    for _ in 0..6 {
        reader.range(&all()).1.expect("the disk is well");
        let kept = cached(&reader).into_iter().filter(|at| hot.contains(at)).count();
        assert!(kept >= 15, "{kept} of 20");
        hot.clone().for_each(|at| read_twice(&reader, at));
    }
    assert!(cached(&reader).len() > 80, "repeated scans take the rest of the cache");
}

#[test]
fn a_value_expires_unless_it_is_read() {
    let (_subject, reader) = filled(&Disk::default());
    [1, 2].into_iter().for_each(|at| read_twice(&reader, at));
    reader.range(&get(3)).1.expect("the disk is well");
    reader.expire_values();
    // For the third key, this counts as a first read again.
    [2, 3].into_iter().for_each(|at| drop(reader.range(&get(at))));
    reader.expire_values();
    assert_eq!(cached(&reader), [2]);
    (0..2).for_each(|_| reader.expire_values());
    assert_eq!(reader.read().value_cache().bytes, 0);
}

#[test]
fn the_index_displaces_most_of_the_cache_and_gives_it_back() {
    let options = Options { value_cache_bytes: 4 << 20, ..SMALL };
    let mut subject = Subject::open_with(Some(&Disk::default()), options);
    (0..400).for_each(|at| subject.put(&key(at), &value(at)));
    subject.settle();
    subject.fill_cache();
    let reader = subject.machine.reader();
    assert_eq!(reader.read().value_cache().bytes / VALUE_BYTES as u64, 408);
    let long_key = |at: usize| format!("long {at}").repeat(10_000);
    (0..80).for_each(|at| subject.put(&long_key(at), b""));
    let cache = reader.read().value_cache();
    assert!(cache.bytes <= cache.bytes_max && cache.bytes_max == 512 << 10, "{cache:?}");
    (0..80).for_each(|at| subject.delete(&long_key(at)));
    subject.put("a", b"");
    let revision = reader.read().revision();
    subject.compact(revision);
    subject.settle();
    subject.put("a", b"");
    assert_eq!(reader.read().value_cache().bytes_max, 4 << 20);
}

#[test]
fn requests_that_need_no_value_do_not_read_the_disk() {
    let disk = Disk::default();
    let (mut subject, reader) = filled(&disk);
    let (at, reads) = (cold(&reader)[0], disk.reads());
    for range in [
        RangeRequest { keys_only: true, ..all() },
        RangeRequest { count_only: true, ..all() },
        RangeRequest { min_mod_revision: i64::MAX, ..all() },
        RangeRequest { keys_only: true, sort_target: SortTarget::Mod, ..all() },
    ] {
        assert!(reader.range(&range).1.is_ok(), "{range:?}");
    }
    assert_eq!(RangeSlices::new(all()).next_in_memory(&reader), None);
    // An update by Kubernetes, which reads the value only if its condition fails.
    let update = |revision| TxnRequest {
        compare: vec![Compare {
            result: CompareResult::Equal,
            target: CompareTarget::Mod(revision),
            key: key(at).into(),
            range_end: Bytes::new(),
        }],
        success: vec![RequestOp::Put(PutRequest { key: key(at).into(), ..PutRequest::default() })],
        failure: vec![RequestOp::Range(get(at))],
    };
    let stale = subject.deferred_reply(&Command::Txn(update(1))).result;
    assert!(matches!(stale, Ok(CommandResponse::Deferred(_))));
    let current = update(at as i64 + 3);
    let result = subject.reply(&Command::Txn(current)).result;
    assert!(matches!(result, Ok(CommandResponse::Txn(txn)) if txn.succeeded));
    subject.delete(&key(at + 1));
    assert_eq!(disk.reads(), reads);
}

#[test]
fn a_slice_of_cold_values_has_a_limited_size() {
    let (_subject, reader) = filled(&Disk::default());
    let first = RangeSlices::new(all()).next(&reader).expect("the disk is well");
    assert!((1..100).contains(&first.len()), "{} values", first.len());
}

#[test]
fn slow_reads_do_not_bring_back_a_value_that_was_replaced_meanwhile() {
    let with = |value: u8| {
        let mut subject = Subject::open_with(Some(&Disk::default()), SMALL);
        subject.put(&key(0), &[value; 200]);
        subject.settle();
        subject
    };
    // The snapshot has another value at the same revision.
    let replacements: [&dyn Fn(&mut Subject); 2] =
        [&|subject| subject.put(&key(0), &[2; 200]), &|subject| {
            subject.restore(&with(2).chunks(&[]))
        }];
    for replace in replacements {
        let mut subject = with(1);
        let (reader, mut slow) = (subject.machine.reader(), [all(), all()].map(RangeSlices::new));
        slow.iter_mut().for_each(|slow| assert_eq!(slow.next_in_memory(&reader), None));
        replace(&mut subject);
        for mut slow in slow {
            assert_eq!(slow.next(&reader).expect("the disk is well")[0].value, [1; 200][..]);
        }
        assert_eq!(reader.range(&get(0)).1.expect("the disk is well").kvs[0].value, [2; 200][..]);
    }
}

#[test]
fn corruption_that_an_export_finds_is_a_fault_of_the_store() {
    let disk = Disk::default();
    let (_subject, reader) = filled(&disk);
    // The scan leaves only the last rows in the engine's cache.
    reader.range(&all()).1.expect("the disk is well");
    disk.corruption(&value(cold(&reader)[0]));
    let mut tolerant = reader.export().expect("the metadata are intact");
    tolerant.tolerate_corruption();
    tolerant.rows::<EngineError>(&mut |_, _| Ok(())).expect_err("a row is corrupt");
    assert_eq!(reader.fault(), None);
    let export = reader.export().expect("the metadata are intact");
    let error = export.rows::<EngineError>(&mut |_, _| Ok(())).expect_err("a row is corrupt");
    assert_eq!(reader.fault(), Some(error));
}

#[test]
fn a_corrupted_value_is_not_served() {
    let disk = Disk::default();
    let (_subject, reader) = filled(&disk);
    reader.range(&all()).1.expect("the disk is well");
    let at = cold(&reader)[0];
    disk.corruption(&value(at));
    assert_eq!(reader.range(&get(at)).1, Err(KvError::Corrupt));
    assert!(reader.fault().as_ref().is_some_and(EngineError::is_corruption));
}

#[test]
fn commands_read_cold_values_while_the_disk_is_full() {
    let disk = Disk::default();
    let (mut subject, reader) = filled(&disk);
    let mut writer = subject.machine.take_writer().expect("the machine has an engine");
    let mut slow = RangeSlices::new(all());
    assert_eq!(slow.next_in_memory(&reader), None);
    disk.set_bytes_max(Some(0));
    (0..40).for_each(|at| subject.put(&format!("large {at}"), &vec![1; 500_000]));
    subject.machine.log_durable(subject.index);
    let error = (0..10_000).find_map(|step| writer.step(step * 500).err());
    assert!(matches!(error, Some(EngineError::NoSpace(_))), "{error:?}");
    // First the engine has failed and is not closed yet, then it is closed.
    for at in cold(&reader).into_iter().step_by(300).take(2) {
        subject.apply(&keep_value(at));
        assert_eq!(reader.range(&get(at)).1.expect("it is in a batch").kvs[0].value, value(at));
        writer.close();
    }
    assert_eq!(reader.range(&get(1)).1.expect("the file is readable").kvs[0].value, value(1));
    assert_eq!(slow.next(&reader).expect("it changes to the open engine")[2].value, value(2));
}

#[test]
fn a_small_budget_is_raised_to_the_minimum() {
    assert_eq!(Options::within(0), Options::within(jangada_kv::MEMORY_BUDGET_MIN));
}

/// The commands' indexes count from 0.
fn plan_all(subject: &Subject, commands: &[Command]) -> PrefetchPlan {
    let mut payloads = vec![BytesMut::new(); commands.len()];
    commands.iter().zip(&mut payloads).for_each(|(command, payload)| command.encode_into(payload));
    subject.machine.plan_prefetch((0..).zip(&payloads).map(|(index, payload)| CommittedCommand {
        index,
        term: 1,
        time_ms: 0,
        version: COMMAND_VERSION,
        payload,
    }))
}

fn plan(subject: &Subject, command: &Command) -> Option<Prefetch> {
    match plan_all(subject, std::slice::from_ref(command)) {
        PrefetchPlan::Read(prefetch) => Some(prefetch),
        _ => None,
    }
}

/// Returns how many of the commands are ready.
fn prefetch(subject: &mut Subject, disk: &Disk, commands: &[Command]) -> usize {
    loop {
        let (reads, plan) = (disk.reads(), plan_all(subject, commands));
        assert_eq!(disk.reads(), reads, "planning reads nothing");
        match plan {
            PrefetchPlan::Read(prefetch) => subject.machine.set_prefetched(prefetch.run()),
            PrefetchPlan::ReadyBefore(index) => return index as usize,
            PrefetchPlan::Ready => return commands.len(),
        }
    }
}

fn if_equal(at: usize, target: CompareTarget, success: RequestOp) -> TxnRequest {
    let (result, key, range_end) = (CompareResult::Equal, key(at).into(), Bytes::new());
    let compare = vec![Compare { result, target, key, range_end }];
    TxnRequest { compare, success: vec![success], failure: Vec::new() }
}

fn keep(at: usize) -> PutRequest {
    PutRequest { key: key(at).into(), ignore_value: true, ..PutRequest::default() }
}

fn keep_value(at: usize) -> Command {
    Command::Put(keep(at))
}

#[test]
fn after_a_prefetch_commands_do_not_read_the_disk() {
    let (disk, other_disk) = (Disk::default(), Disk::default());
    let [(mut subject, _), (mut other, _)] = [&disk, &other_disk].map(filled);
    let key = |at| Bytes::from(key(at));
    let txn = |compare, op| TxnRequest { compare, success: vec![op], failure: Vec::new() };
    let (result, target) = (CompareResult::NotEqual, CompareTarget::Value(Bytes::new()));
    let compare = Compare { result, target, key: key(10), range_end: key(20) };
    let if_unchanged = |at, op| if_equal(at, CompareTarget::Value(value(at)), op);
    let inner = if_unchanged(61, RequestOp::Put(keep(62)));
    for command in [
        Command::Txn(if_unchanged(60, RequestOp::Txn(inner))),
        keep_value(1),
        Command::Txn(txn(vec![compare], RequestOp::Put(keep(25)))),
        Command::Txn(txn(Vec::new(), RequestOp::Txn(txn(Vec::new(), RequestOp::Put(keep(30)))))),
    ] {
        prefetch(&mut subject, &disk, std::slice::from_ref(&command));
        let (reads, other_reads) = (disk.reads(), other_disk.reads());
        assert!(subject.reply(&command) == other.reply(&command), "{command:?}");
        assert!(disk.reads() == reads && other_reads < other_disk.reads(), "{command:?}");
    }
    let plain = Command::Put(PutRequest { key: key(2), ..PutRequest::default() });
    assert!(plan(&subject, &plain).is_none());
}

#[test]
fn a_command_reads_a_value_that_has_left_the_cache_since_its_plan() {
    let (mut subject, reader) = filled(&Disk::default());
    read_twice(&reader, 5);
    assert!(plan(&subject, &keep_value(5)).is_none());
    (0..2).for_each(|_| reader.expire_values());
    assert!(reader.read().is_cold(key(5).as_bytes()));
    subject.apply(&keep_value(5));
    let kv = reader.range(&get(5)).1.expect("the disk is well").kvs.remove(0);
    assert_eq!((kv.version, kv.value), (2, value(5)));
}

#[test]
fn a_prefetch_from_before_a_snapshot_is_dropped() {
    let [mut subject, sender] = [1, 2].map(|value| {
        let mut subject = Subject::open(Some(&Disk::default()));
        subject.put(&key(0), &[value; 1000]);
        subject.settle();
        subject
    });
    let prefetched = plan(&subject, &keep_value(0)).expect("the value is cold").run();
    subject.restore(&sender.chunks(&[]));
    subject.machine.set_prefetched(prefetched);
    let read = subject.machine.reader().range(&get(0)).1.expect("the disk is well");
    assert_eq!(read.kvs[0].value, [2; 1000][..]);
}

#[test]
fn a_branch_that_does_not_run_prefetches_nothing() {
    let disk = Disk::default();
    let (subject, _) = filled(&disk);
    let (result, target) = (CompareResult::Equal, CompareTarget::Version(0));
    let compare = vec![Compare { result, target, key: "x".into(), range_end: "y".into() }];
    let failure = (0..100).map(keep).map(RequestOp::Put).collect();
    let command = Command::Txn(TxnRequest { compare, success: Vec::new(), failure });
    assert!(plan(&subject, &command).is_none());
}

#[test]
fn a_command_whose_reads_depend_on_an_earlier_one_begins_a_batch() {
    let disk = Disk::default();
    let (mut subject, _) = filled(&disk);
    let put = Command::Put(PutRequest { key: key(0).into(), ..PutRequest::default() });
    let then = |at| Command::Txn(if_equal(0, CompareTarget::Version(2), RequestOp::Put(keep(at))));
    for (at, ready) in [(0, 2), (1, 1)] {
        assert_eq!(prefetch(&mut subject, &disk, &[put.clone(), then(at)]), ready);
    }
    assert!(plan(&subject, &then(1)).is_none());
    subject.apply(&put);
    assert!(plan(&subject, &then(1)).is_some());
}

#[test]
fn a_batch_holds_about_a_megabyte_of_prefetched_values() {
    let disk = Disk::default();
    let (mut subject, reader) = filled(&disk);
    let commands: Vec<_> = cold(&reader).into_iter().map(keep_value).collect();
    let bytes = prefetch(&mut subject, &disk, &commands) * VALUE_BYTES;
    assert!((1_000_000..1_200_000).contains(&bytes), "{bytes} bytes");
}

#[test]
fn a_prefetch_that_fails_is_a_fault_of_the_store() {
    let disk = Disk::default();
    let (mut subject, reader) = filled(&disk);
    disk.corruption(&value(1));
    assert_eq!(prefetch(&mut subject, &disk, &[keep_value(1)]), 1);
    assert!(reader.fault().as_ref().is_some_and(EngineError::is_corruption));
}

#[test]
fn a_command_without_permission_prefetches_nothing() {
    let mut subject = users::subject(Some(&Disk::default()));
    let revision = subject.machine.reader().read().auth().revision();
    let by = |user: &str, command| {
        Command::Authenticated(AuthInfo { user: user.to_owned(), revision }, Box::new(command))
    };
    let put = PutRequest { key: key(0).into(), value: value(0), ..PutRequest::default() };
    subject.apply(&by("root", Command::Put(put)));
    subject.settle();
    assert!(plan(&subject, &by("root", keep_value(0))).is_some());
    assert!(plan(&subject, &by("u", keep_value(0))).is_none());
}

#[test]
fn a_write_or_a_deletion_takes_the_old_value_out_of_the_cache() {
    let (mut subject, reader) = filled(&Disk::default());
    (0..3).for_each(|at| read_twice(&reader, at));
    subject.put(&key(0), &value(9));
    subject.delete(&key(1));
    assert_eq!(reader.read().value_cache().bytes / VALUE_BYTES as u64, 1);
    for _ in ["from its batch", "from the engine"] {
        assert_eq!(reader.range(&get(0)).1.expect("the disk is well").kvs[0].value, value(9));
        subject.settle();
    }
}
