//! Quotas for prefixes. The histories of `harness` also carry them through crashes and snapshots.

use bytes::Bytes;
use jangada_kv::{
    Command, DeleteRangeRequest, KvError, PutRequest, QUOTA_PREFIX_BYTES_MAX, QUOTAS_MAX,
    QuotaCommand, QuotaLimits, RangeRequest, RequestOp, TxnRequest, VERSION_OVERHEAD_BYTES,
};

use crate::harness::Subject;
use crate::harness::disk::Disk;

fn set(prefix: &str, bytes: u64, keys: u64) -> Command {
    Command::Quota(QuotaCommand::Set(prefix.to_owned().into(), QuotaLimits { bytes, keys }))
}

fn put(key: &str, value_bytes: usize) -> PutRequest {
    let (key, value) = (key.to_owned().into(), vec![0; value_bytes].into());
    PutRequest { key, value, ..PutRequest::default() }
}

fn delete(key: &'static str, range_end: &'static str) -> RequestOp {
    let (key, range_end) = (key.into(), range_end.into());
    RequestOp::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
}

fn txn(success: Vec<RequestOp>) -> Command {
    Command::Txn(TxnRequest { success, ..TxnRequest::default() })
}

impl Subject {
    /// The prefix that refuses the command, or an empty text if it is applied.
    fn refuser(&mut self, command: &Command) -> String {
        let before = self.revision();
        let Err(error) = self.reply(command).result else { return String::new() };
        let KvError::PrefixFull(id) = error else { panic!("{error}") };
        assert_eq!(self.revision(), before, "a refused command changes nothing");
        let description = self.machine.reader().read().describe_full_prefix(id).unwrap();
        description.split('"').nth(1).unwrap().to_owned()
    }

    fn refuser_of_put(&mut self, key: &str, value_bytes: usize) -> String {
        self.refuser(&Command::Put(put(key, value_bytes)))
    }

    /// The keys, the bytes and the bytes of history of each quota.
    fn usage(&self) -> Vec<(u64, u64, u64)> {
        let quotas = self.content().quotas;
        quotas.iter().map(|quota| (quota.keys(), quota.bytes(), quota.history_bytes())).collect()
    }
}

#[test]
fn history_fills_a_prefix_until_a_compaction_and_other_prefixes_stay_writable() {
    let mut subject = Subject::open(None);
    let version = VERSION_OVERHEAD_BYTES + 103;
    subject.apply(&set("a/", 3 * version, 0));
    for _ in 0..3 {
        assert_eq!(subject.refuser_of_put("a/1", 100), "");
    }
    assert_eq!(subject.usage(), [(1, 3 * version, 2 * version)]);
    assert_eq!(subject.refuser_of_put("a/2", 0), "a/");
    assert_eq!(subject.refuser_of_put("a", 1000) + &subject.refuser_of_put("b/1", 1000), "");
    assert!(subject.content().alarms.is_empty());

    subject.delete("a/1");
    assert_eq!(subject.refuser_of_put("a/2", 0), "a/");
    subject.compact(subject.revision());
    assert_eq!(subject.usage(), [(0, 0, 0)]);
    assert_eq!(subject.refuser_of_put("a/2", 100), "");
}

#[test]
fn a_put_that_keeps_its_value_counts_that_value() {
    let mut subject = Subject::open(Some(&Disk::default()));
    subject.apply(&set("a/", 1500, 0));
    subject.put("a/1", &[0; 1000]);
    let keeping = PutRequest { ignore_value: true, ..put("a/1", 0) };
    assert_eq!(subject.refuser(&Command::Put(keeping.clone())), "a/");
    assert_eq!(subject.refuser(&txn(vec![RequestOp::Put(keeping)])), "a/");
}

#[test]
fn a_prefix_with_all_its_keys_takes_updates_and_renamings() {
    let mut subject = Subject::open(None);
    ["a/1", "a/2", "a/3", "b"].into_iter().for_each(|key| subject.put(key, b""));
    subject.apply(&set("a/", 0, 2));
    let new = |key| RequestOp::Put(put(key, 0));
    assert_eq!(subject.refuser_of_put("a/1", 1), "");
    assert_eq!(subject.refuser_of_put("a/4", 1), "a/");
    assert_eq!(subject.refuser(&txn(vec![new("a/4"), delete("b", "")])), "a/");
    let twice = vec![new("a/4"), new("a/5"), delete("a/1", ""), delete("a/0", "a/2")];
    assert_eq!(subject.refuser(&txn(twice)), "a/");
    assert_eq!(subject.refuser(&txn(vec![new("a/4"), delete("a/1", "")])), "");
    assert_eq!(subject.usage()[0].0, 3);
}

#[test]
fn the_puts_of_a_transaction_count_together_but_not_those_of_its_other_branch() {
    let mut subject = Subject::open(None);
    subject.apply(&set("a/", 1000, 0));
    let large = |key| RequestOp::Put(put(key, 600));
    let nested = TxnRequest { success: vec![large("a/2")], ..TxnRequest::default() };
    assert_eq!(subject.refuser(&txn(vec![large("a/1"), RequestOp::Txn(nested)])), "a/");
    let either =
        TxnRequest { compare: vec![], success: vec![large("a/1")], failure: vec![large("a/2")] };
    assert_eq!(subject.refuser(&Command::Txn(either)), "");
}

#[test]
fn a_write_must_fit_into_every_quota_around_its_key() {
    let mut subject = Subject::open(None);
    for quota in [set("a/", 0, 3), set("a/b/", 0, 1), set("a/c/", 0, 9)] {
        subject.apply(&quota);
    }
    let refusers = ["a/b/1", "a/b/2", "a/bb", "a/c/1", "a/c/2", "a/d", "b"]
        .map(|key| subject.refuser_of_put(key, 0));
    assert_eq!(refusers, ["", "a/b/", "", "", "a/", "a/", ""]);
    subject.apply(&Command::Quota(QuotaCommand::Delete("a/".into())));
    assert_eq!(subject.refuser_of_put("a/c/2", 0), "");
}

#[test]
fn a_new_quota_counts_the_same_whether_or_not_compacted_rows_are_removed_yet() {
    let mut subjects = [(); 2].map(|()| Subject::open(Some(&Disk::default())));
    for subject in &mut subjects {
        (0..40).for_each(|round| subject.put(&format!("a/{}", round % 4), &[0; 97]));
        subject.delete("a/0");
        subject.compact(subject.revision());
        subject.put("a/1", &[0; 97]);
    }
    subjects[0].settle();
    let version = VERSION_OVERHEAD_BYTES + 100;
    for subject in &mut subjects {
        subject.apply(&set("a/", 1, 0));
        assert_eq!(subject.usage(), [(3, 4 * version, version)]);
    }
}

#[test]
fn usage_follows_the_keys_and_a_compaction_frees_most_of_the_older_history() {
    let disk = Disk::default();
    let mut subject = Subject::open(Some(&disk));
    subject.apply(&set("k", 0, 1000));
    subject.work(400);
    subject.compact(subject.revision());
    let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
    let kvs = subject.machine.reader().range(&all).1.unwrap().kvs;
    let each = kvs.iter().map(|kv| VERSION_OVERHEAD_BYTES + (kv.key.len() + kv.value.len()) as u64);
    assert_eq!(subject.usage()[0], (kvs.len() as u64, each.sum(), 0));

    // As in Kubernetes, each compaction is at the revision of the one before it.
    let version = VERSION_OVERHEAD_BYTES + 2;
    for _ in 0..5 {
        let earlier = subject.revision();
        (0..1000).for_each(|_| subject.put("kk", b""));
        subject.reply(&Command::Compact { revision: earlier, physical: false });
        let history = subject.usage()[0].2 / version;
        assert!((999..1400).contains(&history), "{history} versions count");
    }
    subject.settle();
    assert_eq!(Subject::open(Some(&disk.crashed())).content().quotas, subject.content().quotas);
}

#[test]
fn invalid_prefixes_and_too_many_quotas_are_refused() {
    let mut subject = Subject::open(None);
    let mut error_of = |command: Command| subject.reply(&command).result.err();
    let too_long = "k".repeat(QUOTA_PREFIX_BYTES_MAX + 1);
    assert_eq!(error_of(set("", 1, 1)), Some(KvError::QuotaPrefixInvalid));
    assert_eq!(error_of(set(&too_long, 1, 1)), Some(KvError::QuotaPrefixInvalid));
    let missing = Command::Quota(QuotaCommand::Delete(Bytes::from("a")));
    assert_eq!(error_of(missing), Some(KvError::QuotaNotFound));
    (0..QUOTAS_MAX).for_each(|number| assert_eq!(error_of(set(&number.to_string(), 1, 1)), None));
    assert_eq!(error_of(set("a", 1, 1)), Some(KvError::TooManyQuotas));
    assert_eq!(error_of(set("7", 2, 2)), None);
}
