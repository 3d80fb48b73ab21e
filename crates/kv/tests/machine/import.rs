//! Filling a new engine with etcd's rows.

use bytes::Bytes;
use jangada_kv::{
    Import, ImportError, ImportMetadata, Options, QuotaLimits, RangeRequest, WriteHandle,
};

use crate::harness::Subject;
use crate::harness::disk::Disk;

fn row_key(main: i64, sub: u64, tombstone: bool) -> Vec<u8> {
    let mark: &[u8] = if tombstone { b"t" } else { b"" };
    [main.to_be_bytes().as_slice(), b"_", &sub.to_be_bytes(), mark].concat()
}

fn message(key: u8, main: u8, lease: u8) -> Vec<u8> {
    let mut message = vec![0x0a, 1, key, 0x10, main, 0x18, main, 0x20, 1, 0x2a, 1, b'v'];
    if lease != 0 {
        message.extend([0x30, lease]);
    }
    message
}

fn begin() -> Import {
    Import::begin(Disk::default().storage()).expect("memory can be written")
}

fn rest() -> ImportMetadata {
    ImportMetadata {
        applied: 1,
        record: Bytes::from_static(b"record"),
        ..ImportMetadata::default()
    }
}

#[test]
fn malformed_rows_are_rejected() {
    let cases: [(Vec<u8>, Vec<u8>, &str); 6] = [
        (b"short".to_vec(), message(b'a', 3, 0), "key is malformed"),
        (row_key(2, 0, false), message(b'a', 2, 0), "out of order"),
        (row_key(-3, 0, false), message(b'a', 3, 0), "key is malformed"),
        (row_key(3, 0, false), vec![0x0a, 200, 1], "message is malformed"),
        (row_key(4, 0, false), message(b'a', 3, 0), "different revisions"),
        (row_key(3, u64::MAX, false), message(b'a', 3, 0), "key is malformed"),
    ];
    for (key, row_message, what) in cases {
        let mut import = begin();
        import.row(&row_key(2, 0, false), &message(b'b', 2, 0)).expect("it is one");
        let error = import.row(&key, &row_message).expect_err("it is none");
        assert!(matches!(error, ImportError::Row { after: 2, .. }), "{error:?}");
        assert!(error.to_string().contains(what), "{what}: {error}");
    }
}

#[test]
fn a_row_that_only_names_a_revision_raises_it() {
    let mut import = begin();
    import.row(&row_key(2, 0, false), &message(b'a', 2, 0)).expect("it is one");
    import.row(&row_key(1_000, 0, false), &[]).expect("it names a revision");
    let imported = import.finish(rest()).expect("memory can be written");
    assert_eq!((imported.revision, imported.rows), (1_000, 1));
}

#[test]
fn import_recreates_a_missing_lease() {
    let file = Disk::default();
    let mut import = Import::begin(file.storage()).expect("memory can be written");
    import.row(&row_key(2, 0, false), &message(b'a', 2, 7)).expect("it is one");
    import.row(&row_key(3, 0, false), &message(b'b', 3, 8)).expect("it is one");
    import.row(&row_key(4, 0, false), &message(b'c', 4, 9)).expect("it is one");
    import.row(&row_key(5, 0, true), &[0x0a, 1, b'c']).expect("it is a deletion");
    let rest = ImportMetadata { leases: vec![(7, 60, 20)], compacted: Some(3), ..rest() };
    assert_eq!(import.finish(rest).expect("memory can be written").leases_recreated, 1);
    let machine = WriteHandle::open(Some(file.storage()), Options::default());
    let machine = machine.expect("it opens as any other");
    assert_eq!(machine.recovered().as_deref(), Some(&b"record"[..]));
    let shared = machine.reader();
    let guard = shared.read();
    let leases: Vec<_> = guard.leases().iter().map(|l| (l.uid.id, l.remaining)).collect();
    assert_eq!(leases, [(7, 20), (8, jangada_kv::LEASE_TTL_MAX)], "no key holds 9 any more");
    assert_eq!((guard.revision(), guard.compact_revision()), (5, 3));
    let all = RangeRequest { key: "a".into(), range_end: "z".into(), ..RangeRequest::default() };
    assert_eq!(shared.range(&all).1.expect("it can be read").count, 2);
}

#[test]
fn import_rejects_an_existing_store() {
    let file = Disk::default();
    let import = Import::begin(file.storage()).expect("memory can be written");
    import.finish(rest()).expect("memory can be written");
    let again = Import::begin(file.storage());
    assert_eq!(again.err(), Some(ImportError::Exists));
}

#[test]
fn an_imported_quota_is_counted_once_and_then_stored() {
    let disk = Disk::default();
    let mut import = Import::begin(disk.storage()).expect("memory can be written");
    import.row(&row_key(2, 0, false), &message(b'a', 2, 0)).expect("it is one");
    import.row(&row_key(3, 0, false), &message(b'b', 3, 0)).expect("it is one");
    let quotas = vec![("a".into(), QuotaLimits { bytes: 0, keys: 5 })];
    import.finish(ImportMetadata { quotas, ..rest() }).expect("memory can be written");

    let mut subject = Subject::open(Some(&disk));
    subject.delete("a");
    subject.put("a1", b"");
    subject.put("a2", b"");
    subject.settle();
    let quotas = subject.content().quotas;
    assert_eq!((quotas[0].keys(), quotas[0].limits.keys), (2, 5));
    assert_eq!(Subject::open(Some(&disk.crashed())).content().quotas, quotas);
}
