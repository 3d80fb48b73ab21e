//! Ranges read in slices.

use bytes::{Bytes, BytesMut};
use jangada_kv::{
    COMMAND_VERSION, Command, CommandResponse, CommittedCommand, DeleteRangeRequest, KeyValue,
    KvError, Options, PutRequest, RangeRequest, RangeResponse, RangeSlices, RequestOp, SortOrder,
    SortTarget, StepResult, TxnRequest, WriteHandle,
};

use crate::harness::disk::Disk;

const KEYS: usize = 5_000;

struct Subject {
    machine: WriteHandle,
    index: u64,
}

impl Subject {
    fn new(disk: Option<&Disk>) -> Subject {
        let machine = WriteHandle::open(disk.map(Disk::storage), Options::default());
        let mut subject = Subject { machine: machine.expect("it opens"), index: 0 };
        for at in 0..KEYS {
            subject.put(at, at % 500);
        }
        for at in (0..KEYS).step_by(3) {
            subject.put(at, 3);
        }
        for at in (0..KEYS).step_by(7) {
            let delete = DeleteRangeRequest { key: key(at), ..DeleteRangeRequest::default() };
            subject.apply(&Command::DeleteRange(delete)).expect("it is not refused");
        }
        subject
    }

    fn put(&mut self, at: usize, value_bytes: usize) {
        let value = Bytes::from(vec![at as u8; value_bytes]);
        let put = PutRequest { key: key(at), value, ..PutRequest::default() };
        self.apply(&Command::Put(put)).expect("it is not refused");
    }

    fn apply(&mut self, command: &Command) -> Result<CommandResponse, KvError> {
        let mut payload = BytesMut::new();
        command.encode_into(&mut payload);
        self.index += 1;
        let (index, version) = (self.index, COMMAND_VERSION);
        let entry = CommittedCommand { index, term: 1, time_ms: 0, version, payload: &payload };
        let outcome = self.machine.apply_one(entry).expect("it decodes");
        self.machine.end_batch(self.index, Bytes::new());
        self.machine.log_durable(self.index);
        while self.machine.engine_step(self.index * 10).expect("the disk is well")
            == StepResult::More
        {}
        outcome.reply.complete(&self.machine.reader()).result
    }

    fn sliced(&mut self, range: &RangeRequest) -> (usize, i64, RangeResponse) {
        let reader = self.machine.reader();
        let (mut slices, mut kvs, mut taken) = (RangeSlices::new(range.clone()), Vec::new(), 0);
        while !slices.is_done() {
            kvs.extend(slices.next(&reader).expect("it is not refused"));
            taken += 1;
            self.put(taken * 577 % KEYS, 9);
        }
        let response = RangeResponse { kvs, more: slices.more(), count: slices.count() };
        (taken, slices.revision(), response)
    }
}

fn key(at: usize) -> Bytes {
    format!("key {at:05}").into()
}

fn all() -> RangeRequest {
    let (key, range_end) = (Bytes::from_static(b"key"), Bytes::from_static(b"\0"));
    RangeRequest { key, range_end, ..RangeRequest::default() }
}

#[test]
fn slices_add_up_to_the_whole_range() {
    let disk = Disk::default();
    for mut subject in [Subject::new(None), Subject::new(Some(&disk))] {
        let descending = RangeRequest { sort_order: SortOrder::Descend, ..all() };
        let cases = [
            all(),
            descending.clone(),
            RangeRequest { limit: 1_500, ..all() },
            RangeRequest { limit: 1_500, ..descending },
            RangeRequest { limit: 512, ..all() },
            RangeRequest { limit: 100_000, keys_only: true, ..all() },
            RangeRequest { revision: 4_000, ..all() },
            RangeRequest { revision: 4_000, limit: 700, ..all() },
            RangeRequest { min_mod_revision: 5_500, ..all() },
            RangeRequest { min_mod_revision: 5_500, limit: 600, ..all() },
            RangeRequest { range_end: key(2_500), ..all() },
            RangeRequest { key: key(9), range_end: key(3), ..all() },
        ];
        for range in cases {
            let (revision, expected) = subject.machine.reader().range(&range);
            let (taken, found_revision, found) = subject.sliced(&range);
            assert!(found.kvs.len() <= taken * 512, "{range:?}");
            assert_eq!(found_revision, revision, "{range:?}");
            assert_eq!(Ok(found), expected, "{range:?}");
        }
    }
}

/// What `range` returns, from the plain list of all keys at its revision.
fn sorted_naively(range: &RangeRequest, mut kvs: Vec<KeyValue>) -> RangeResponse {
    let count = kvs.len() as i64;
    let limit = if range.limit > 0 { range.limit as usize } else { usize::MAX };
    if range.sort_order == SortOrder::None && range.min_mod_revision == 0 {
        kvs.truncate(limit.saturating_add(1));
    }
    kvs.retain(|kv| kv.mod_revision >= range.min_mod_revision);
    let rank = |kv: &KeyValue| match range.sort_target {
        SortTarget::Key => (0, kv.key.clone()),
        SortTarget::Version => (kv.version, Bytes::new()),
        SortTarget::Create => (kv.create_revision, Bytes::new()),
        SortTarget::Mod => (kv.mod_revision, Bytes::new()),
        SortTarget::Value => (0, kv.value.clone()),
    };
    match range.sort_order {
        SortOrder::Descend => kvs.sort_by_cached_key(|kv| std::cmp::Reverse(rank(kv))),
        _ => kvs.sort_by_cached_key(rank),
    }
    let more = kvs.len() > limit;
    kvs.truncate(limit);
    kvs.iter_mut().filter(|_| range.keys_only).for_each(|kv| kv.value = Bytes::new());
    RangeResponse { kvs, more, count }
}

#[test]
fn a_sorted_range_over_many_slices_equals_the_sorted_list() {
    let reader = Subject::new(None).machine.reader();
    for sort_target in [
        SortTarget::Key,
        SortTarget::Version,
        SortTarget::Create,
        SortTarget::Mod,
        SortTarget::Value,
    ] {
        for sort_order in [SortOrder::None, SortOrder::Ascend, SortOrder::Descend] {
            let sorted = RangeRequest { sort_target, sort_order, ..all() };
            for range in [
                sorted.clone(),
                RangeRequest { limit: 1, ..sorted.clone() },
                RangeRequest { limit: 700, ..sorted.clone() },
                RangeRequest { limit: 700, keys_only: true, ..sorted.clone() },
                RangeRequest { limit: 700, min_mod_revision: 5_500, ..sorted.clone() },
                RangeRequest { revision: 4_000, ..sorted.clone() },
                RangeRequest { revision: 1 << 40, ..sorted.clone() },
            ] {
                let (_, list) = reader.range(&RangeRequest { revision: range.revision, ..all() });
                let expected = list.map(|list| sorted_naively(&range, list.kvs));
                assert!(reader.range(&range).1 == expected, "{range:?}");
            }
        }
    }
}

#[test]
fn keys_examined_counts_the_keys_that_a_transaction_visits() {
    let reader = Subject::new(None).machine.reader();
    let guard = reader.read();
    let keys = KEYS as u64; // deleted ones are looked at, too
    let range = |range: RangeRequest| RequestOp::Range(range);
    let txn = |success: Vec<RequestOp>| TxnRequest { success, ..TxnRequest::default() };
    let reach = |txn: &TxnRequest| guard.keys_examined(txn);
    assert_eq!(reach(&txn(vec![range(all())])), Some(keys));
    let few = reach(&txn(vec![range(RangeRequest { limit: 7, ..all() })]));
    assert!(few.is_some_and(|few| 7 <= few && few < keys / 50), "{few:?}");
    let one = RangeRequest { key: key(1), ..RangeRequest::default() };
    assert_eq!(reach(&txn(vec![range(one)])), Some(1));
    let counted = RangeRequest { count_only: true, ..all() };
    assert!(reach(&txn(vec![range(counted.clone())])).is_some_and(|few| few < keys / 50));
    let of_old = RangeRequest { revision: 4_000, ..counted };
    assert_eq!(reach(&txn(vec![range(of_old)])), Some(keys));
    let copied = reach(&txn(vec![range(RangeRequest { revision: 4_000, ..all() })]));
    assert!(copied.is_some_and(|copied| 2 * keys <= copied), "older versions weigh more");
    let two = txn(vec![range(all()), RequestOp::Txn(txn(vec![range(all())]))]);
    assert_eq!(reach(&two), Some(2 * keys));
    let other = TxnRequest { failure: vec![range(all())], ..two.clone() };
    assert_eq!(reach(&other), Some(2 * keys), "one of the branches is taken");
    let doubled = |txn: TxnRequest, _| {
        let nested = vec![RequestOp::Txn(txn)];
        TxnRequest { success: nested.clone(), failure: nested, ..TxnRequest::default() }
    };
    assert_eq!(reach(&(0..11).fold(two, doubled)), None, "the estimate visits all branches");
    let all_ranges = vec![range(all()); 1 + (1 << 20) / KEYS];
    assert_eq!(reach(&txn(all_ranges)), None);
}

#[test]
fn keys_examined_weighs_large_values_and_sorted_ones_more() {
    let mut subject = Subject::new(None);
    (1..=4).for_each(|at| subject.put(at, 1 << 20));
    let reader = subject.machine.reader();
    let reach = |range: &RangeRequest, times: usize| {
        let success = vec![RequestOp::Range(range.clone()); times];
        reader.read().keys_examined(&TxnRequest { success, ..TxnRequest::default() })
    };
    let large = RangeRequest { key: key(1), range_end: key(5), ..RangeRequest::default() };
    let keys_only = RangeRequest { keys_only: true, ..large.clone() };
    let sorted = RangeRequest { sort_target: SortTarget::Value, limit: 1, ..keys_only.clone() };
    let found = [&keys_only, &large, &sorted].map(|range| reach(range, 1));
    assert_eq!(found, [Some(4), Some(4 + 4 * 512), Some(4 + 3 * 4 * 512)]);
    assert_eq!(reach(&sorted, 200), None);
}

#[test]
fn a_compaction_between_slices_ends_the_read() {
    let mut subject = Subject::new(None);
    let reader = subject.machine.reader();
    let mut slices = RangeSlices::new(all());
    assert!(!slices.next(&reader).expect("it is not refused").is_empty());
    subject.put(1, 1);
    let revision = reader.read().revision();
    subject.apply(&Command::Compact { revision, physical: false }).expect("it is not refused");
    assert_eq!(slices.next(&reader), Err(KvError::Compacted));
}

#[test]
fn the_pages_of_an_old_revision_are_counted_right_without_visiting_all_keys_for_each() {
    const MANY: usize = 40_000;
    let mut subject = Subject::new(None);
    (KEYS..MANY).filter(|at| at % 50 != 0).for_each(|at| subject.put(at, 0));
    let revision = subject.machine.reader().read().revision();
    (KEYS..MANY).step_by(50).for_each(|at| subject.put(at, 0));
    let reader = subject.machine.reader();
    let total = reader.range(&RangeRequest { revision, ..all() }).1.expect("it is read").count;

    for sort_order in [SortOrder::None, SortOrder::Descend] {
        let mut range = RangeRequest { revision, limit: 500, sort_order, ..all() };
        let (mut remaining, visited) = (total, jangada_kv::visited_records());
        while remaining > 0 {
            let page = reader.range(&range).1.expect("it is read");
            assert_eq!(page.count, remaining);
            remaining -= page.kvs.len() as i64;
            let last = page.kvs.last().expect("keys remain").key.clone();
            match sort_order {
                SortOrder::Descend => range.range_end = last,
                _ => range.key = [&last[..], b"\0"].concat().into(),
            }
        }
        // Counting all remaining keys for each page would visit each key 40 times.
        let visits = jangada_kv::visited_records() - visited;
        assert!(visits < 6 * MANY as u64, "{visits} visits");
    }
}
