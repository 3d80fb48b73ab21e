//! What a restore reads in a bucket: names, lineages, and the store's incremental backups. Each
//! input is tried as all of them. The target `snapshot_file` has the full backups.

use jangada_etcd::etcd_file::fuzz_incremental;
use jangada_ops::backup::{BackupName, Lineage, Link, TimelineId};

use crate::check_error_message;

const NAMES: [&str; 2] = [
    "20261231T013000.250Z-r4711-t00000000000000aa-8e9e05c52164694d-1f3a9c07-i5200.db",
    "changes/8e9e05c52164694d-1f3a9c07/\
     00000000000000005230-after5200-r4739-t00000000000000aa-20261231T013000.250Z",
];

/// Checks any bytes.
///
/// # Panics
/// If a check fails.
pub fn check(data: &[u8]) {
    for stop in [None, Some(2)] {
        fuzz_incremental(data, stop).unwrap_or_else(|error| check_error_message(&error));
    }

    let text = String::from_utf8_lossy(data);
    if let Some(name) = BackupName::parse(&text) {
        assert_eq!(BackupName::parse(&name.to_string()), Some(name), "a name round-trips");
        let _ = (name.moment(), name.timeline(), name.after());
    }
    let _ = (TimelineId::parse(&text), serde_json::from_slice::<Link>(data));

    let Ok(lineage) = Lineage::decode(data) else { return };
    assert_eq!(Lineage::decode(lineage.encode().as_bytes()), Ok(lineage), "a lineage round-trips");
}

/// Valid inputs: an incremental backup with each kind of record, names, and a lineage.
///
/// # Panics
/// If one of them is not valid.
#[must_use]
pub fn seeds() -> Vec<Vec<u8>> {
    let record = |tag: u8, key: &[u8], value: &[u8]| {
        let lengths = [key, value].map(|field| (field.len() as u32).to_be_bytes());
        [&[tag], lengths.as_flattened(), key, value].concat()
    };
    let row_key = |revision: u64| [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat();
    // The key `a` is put, and deleted again. So the hash of the keys at the end is 0.
    let incremental = [
        b"JGINCRE\x01".to_vec(),
        record(1, &row_key(1), b""),
        record(2, &1_u64.to_be_bytes(), b""),
        record(3, &row_key(2), b"\x0a\x01a\x30\x07"),
        record(3, &[row_key(3), b"t".to_vec()].concat(), b"\x0a\x01a"),
        record(4, b"", b""),
        record(5, b"\x03a", b""),
        record(6, b"\x03b", b"c"),
        record(7, &[0; 8], b""),
    ]
    .concat();
    fuzz_incremental(&incremental, None).expect("it is valid");

    for name in NAMES {
        assert!(BackupName::parse(name).is_some(), "{name}");
    }
    let lineage = Lineage::child_of(None).restored_at(7).encode();
    NAMES.map(Vec::from).into_iter().chain([incremental, lineage.into()]).collect()
}
