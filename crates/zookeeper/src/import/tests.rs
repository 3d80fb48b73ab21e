//! The files in `testdata` are those of a standalone ZooKeeper 3.9.6, and `tree.txt` is what its
//! clients saw at the end. `lab/suites/zookeeper/compare/record` makes them.

use std::fs::{self, File};
use std::io::Write;

use tempfile::TempDir;

use super::*;
use crate::tree::image::Image;

const TESTDATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata");

/// Copies the test data to a temporary folder. Returns that folder and its `version-2`.
fn copy() -> (TempDir, PathBuf) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let files = folder.path().join("version-2");
    fs::create_dir(&files).expect("it is writable");
    for entry in fs::read_dir(Path::new(TESTDATA).join("version-2")).expect("it is there").flatten()
    {
        fs::copy(entry.path(), files.join(entry.file_name())).expect("it is writable");
    }
    (folder, files)
}

fn read(folder: &TempDir) -> Result<FirstTree, ImportError> {
    read_files(&Files::new(LocalFiles, folder.path(), folder.path(), Trust::default()))
}

fn read_files(files: &Files) -> Result<FirstTree, ImportError> {
    files.read(files.position()?.expect("there is data"))
}

/// Imports the folder, and checks every node's Stat and every session against `tree.txt`.
#[track_caller]
fn assert_complete(folder: &TempDir) {
    let FirstTree { tree, sessions, base, .. } = read(folder).expect("it can be read");
    let mut lines = Vec::new();
    tree.root().walk("", |path, node| {
        let stat = node.stat();
        let small = [stat.version, stat.cversion, stat.aversion].map(i64::from);
        let sizes =
            [stat.ephemeral_owner, stat.data_length.into(), stat.num_children.into(), stat.pzxid];
        let numbers =
            [stat.czxid, stat.mzxid, stat.ctime, stat.mtime].into_iter().chain(small).chain(sizes);
        assert!(stat.mzxid.max(stat.pzxid) < base);
        lines.push(numbers.fold(format!("{path:/<1}"), |line, number| format!("{line} {number}")));
    });
    for (id, (timeout_ms, password)) in sessions {
        lines.push(format!("session {id} {:032x} {timeout_ms}", u128::from_be_bytes(password)));
    }
    assert_eq!(lines, include_str!("../../testdata/tree.txt").lines().collect::<Vec<_>>());
}

fn change(path: &Path, edit: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).expect("it is there");
    edit(&mut bytes);
    fs::write(path, bytes).expect("it is writable");
}

#[test]
fn every_stat_and_the_password_of_the_session_are_those_of_zookeeper() {
    assert_complete(&copy().0);
}

#[test]
fn a_truncated_snapshot_gives_way_to_the_one_before() {
    let (folder, files) = copy();
    change(&files.join("snapshot.15"), |bytes| bytes.truncate(500));
    assert_complete(&folder);
}

#[test]
fn a_snapshot_may_hold_any_of_the_transactions_after_its_name() {
    let (folder, files) = copy();
    fs::rename(files.join("snapshot.15"), files.join("snapshot.1")).expect("it is writable");
    assert_complete(&folder);
}

#[test]
fn compressed_snapshots_are_read() {
    let snappy = |bytes: &[u8]| {
        let block = |block| {
            let compressed = snap::raw::Encoder::new().compress_vec(block).expect("it is small");
            [&(compressed.len() as u32).to_be_bytes()[..], &compressed].concat()
        };
        [b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01".to_vec()]
            .into_iter()
            .chain(bytes.chunks(300).map(block))
            .flatten()
            .collect()
    };
    let gzip = |bytes: &[u8]| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(bytes).and_then(|()| encoder.finish()).expect("memory takes it")
    };
    for (name, compress) in
        [("snapshot.15.snappy", snappy as fn(&[u8]) -> Vec<u8>), ("snapshot.15.gz", gzip)]
    {
        let (folder, files) = copy();
        change(&files.join("snapshot.15"), |bytes| *bytes = compress(bytes));
        fs::rename(files.join("snapshot.15"), files.join(name)).expect("it is writable");
        fs::remove_file(files.join("snapshot.0")).expect("it is there");
        assert_complete(&folder);
    }
}

#[test]
fn a_damaged_or_missing_transaction_is_refused() {
    let (folder, files) = copy();
    fs::remove_file(files.join("snapshot.15")).expect("it is there");
    change(&files.join("log.1"), |bytes| bytes[200] ^= 1);
    assert!(read(&folder).expect_err("damaged").to_string().contains("checksum"));
    fs::remove_file(files.join("log.1")).expect("it is there");
    assert!(read(&folder).expect_err("missing").to_string().contains("after 0x0 are missing"));
}

/// ZooKeeper 3.9.6 takes such damage for the log's end, and starts without the later transactions.
#[test]
fn damage_in_the_middle_of_the_last_log_is_refused_and_a_torn_end_is_not() {
    let (folder, files) = copy();
    change(&files.join("log.16"), |bytes| bytes.truncate(bytes.len() - 200));
    read(&folder).expect("a crash can cut a log off");
    change(&files.join("log.16"), |bytes| bytes[16..200].fill(0));
    assert!(read(&folder).expect_err("damaged").to_string().contains("offset 16 is damaged"));
}

#[test]
fn a_zookeeper_that_was_never_written_to_has_an_empty_tree() {
    let (folder, files) = copy();
    for name in ["log.1", "log.16", "snapshot.15"] {
        fs::remove_file(files.join(name)).expect("it is there");
    }
    assert_eq!(read(&folder).expect("it is whole").tree.totals().nodes, 4);
}

#[test]
fn a_tree_that_differs_from_the_digest_is_refused() {
    let (folder, files) = copy();
    change(&files.join("snapshot.15"), |bytes| {
        let Loaded { mut tree, sessions, digest } =
            image::read(&mut &bytes[..]).expect("it is whole");
        tree.set_stored("/before/two", |stored| stored.version += 1);
        bytes.clear();
        let image =
            Image { root: tree.root().clone(), sessions, digest: digest.expect("it has one") };
        image.write(bytes).expect("memory takes it");
    });
    assert!(matches!(read(&folder), Err(ImportError::Digest { .. })));
}

#[test]
fn a_restored_tree_has_no_sessions_and_no_ephemeral_nodes() {
    let mut file =
        File::open(Path::new(TESTDATA).join("version-2/snapshot.15")).expect("it is there");
    let FirstTree { tree, sessions, base, .. } =
        restored(&mut file, &Default::default(), 0).expect("it is whole");
    assert!(
        sessions.is_empty()
            && tree.get("/before/live").is_none()
            && tree.get("/before/two").is_some()
    );
    assert_eq!(base, 2 << 32);
}

/// ZooKeeper 3.9.6 does not start there (ZOOKEEPER-2967).
#[test]
fn logs_are_read_beside_the_snapshots_unless_their_own_folder_has_some_too() {
    let ((folder, files), logs) = (copy(), tempfile::tempdir().expect("a temporary folder"));
    let apart = Files::new(LocalFiles, folder.path(), logs.path(), Trust::default());
    assert!(read_files(&apart).expect("it is whole").has_node("/after/live"));
    fs::create_dir(&apart.logs).expect("it is writable");
    fs::copy(files.join("log.1"), apart.logs.join("log.1")).expect("it is writable");
    assert!(matches!(read_files(&apart), Err(ImportError::TwoFolders { .. })));
}

/// ZooKeeper 3.4 leaves such a folder, and later versions need the same setting (ZOOKEEPER-3056).
#[test]
fn a_whole_log_without_a_snapshot_is_read_on_trust() {
    let (folder, files) = copy();
    for name in ["snapshot.0", "snapshot.15"] {
        fs::remove_file(files.join(name)).expect("it is there");
    }
    assert!(matches!(read(&folder), Err(ImportError::NoSnapshot(_))));
    let trust = Trust { needs_no_snapshot: true, ..Trust::default() };
    let trusted = Files::new(LocalFiles, folder.path(), folder.path(), trust);
    assert!(read_files(&trusted).expect("it is whole").has_node("/before/two"));
    fs::remove_file(files.join("log.1")).expect("it is there");
    assert!(read_files(&trusted).expect_err("missing").to_string().contains("are missing"));
}

#[test]
fn an_imported_session_outlasts_its_timeout_but_not_for_ever() {
    let first = read(&copy().0).expect("it is whole");
    let (timeout_ms, _) = first.sessions.values().next().expect("there is a session");
    let timeout_s = u64::from(timeout_ms.unsigned_abs()) / 1000;
    crate::service::Shared::new(Default::default(), 0).with(|service| {
        for (index, command) in (1..).zip(first.commands(1, &Default::default(), Origin::Empty)) {
            let payload = &command[jangada_entry::EntryBuilder::buffer(0).len()..];
            service.apply(payload, index, 0).expect("it is valid");
        }
        let expiries = [0, timeout_s + 29, timeout_s + 31]
            .map(|now| service.expire(Some(1), std::time::Duration::from_secs(now)).len());
        assert_eq!(expiries, [0, 0, 1]);
    });
}
