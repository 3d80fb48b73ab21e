//! HashKV at revisions that are compacted.

use jangada_kv::StepResult;

use crate::harness::Subject;
use crate::harness::disk::Disk;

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
