//! The hashes of compactions: HashKV at revisions that are compacted, and what they cost.

use jangada_kv::{Options, StepResult};

use crate::harness::disk::Disk;
use crate::harness::{OPTIONS, Subject};

/// Found by the simulator (store world, seed 28).
#[test]
fn a_compaction_at_revision_0_is_not_taken_for_the_newest_revision() {
    let mut subject = Subject::open(None);
    subject.put("a", b"1");
    subject.compact(0);
    subject.put("a", b"2");
    let hash = subject.machine.reader().hash_kv(0).expect("it is the newest");
    assert_eq!((hash.compact_revision, hash.hash_revision), (0, 3));
}

#[test]
fn hash_kv_at_a_compacted_revision_returns_the_remembered_hash() {
    let disk = Disk::default();
    for disk in [None, Some(&disk)] {
        let mut subject = Subject::open(disk);
        let hash = |subject: &Subject, at| {
            let found = subject.machine.reader().hash_kv(at).expect("it is known");
            (found.hash, found.compact_revision, found.hash_revision)
        };
        let mut before = Vec::new();
        for round in 0..3 {
            (0..1000).for_each(|at| subject.put(&format!("key {}", at % 300), b"value"));
            subject.delete("key 7");
            let at = subject.revision() - 300;
            before.push(hash(&subject, at));
            subject.compact(at);
            assert_eq!(hash(&subject, at), before[round], "no row is removed");
            while subject.step() != StepResult::Idle {
                assert_eq!(hash(&subject, at), before[round], "some rows are removed");
            }
            assert_ne!(hash(&subject, 0), before[round]);
            let again: Vec<_> = before.iter().map(|(_, _, at)| hash(&subject, *at)).collect();
            assert_eq!(again, before, "earlier ones are remembered");
        }
        let [first, second] = [200, 100].map(|back| subject.revision() - back);
        let expected = hash(&subject, first);
        subject.compact(first);
        let expected = [expected, hash(&subject, second)];
        subject.compact(second);
        assert_eq!([first, second].map(|at| hash(&subject, at)), expected);
        subject.settle();
        assert_eq!([first, second].map(|at| hash(&subject, at)), expected);
    }
}

#[test]
fn frequent_compactions_keep_up_with_a_writer_that_is_never_idle() {
    const KEYS: usize = 8_000;
    const PUTS_PER_COMPACTION: usize = 1_000;
    let options = Options { commit_bytes: 64 << 10, ..OPTIONS };
    let mut subject = Subject::open_with(Some(&Disk::default()), options);
    let reader = subject.machine.reader();
    (0..KEYS).for_each(|at| subject.put(&format!("key {at}"), b"value"));
    subject.settle();
    let live_bytes = reader.read().size_in_use();
    for at in 0..8 * KEYS {
        subject.put(&format!("key {}", at % KEYS), b"value");
        if at % PUTS_PER_COMPACTION == 0 {
            let revision = reader.read().revision();
            subject.compact(revision);
        }
        while reader.engine_lag_bytes() > 4 * options.commit_bytes as u64 {
            subject.step();
        }
    }
    let in_use = reader.read().size_in_use();
    assert!(in_use < 3 * live_bytes, "{in_use} bytes for {live_bytes}");
}
