//! Restores the snapshot file of a store.

use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};
use jangada_etcd::etcd_file::file_of;
use jangada_kv::auth::{AuthCommand, PasswordHash};
use jangada_kv::{
    AlarmAction, AlarmKind, COMMAND_VERSION, Command, CommittedCommand, DeleteRangeRequest,
    LeaseCommand, Options, PutRequest, RangeRequest, WriteHandle,
};
use jangada_store::Exported;
use tempfile::TempDir;

use crate::config::{Config, Invocation};
use crate::etcd_file::{SnapshotFileError, status};
use crate::{Restoration, Restored, restore};

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub(super) struct Source {
    store: WriteHandle,
    applied: u64,
}

impl Source {
    fn new() -> Source {
        let store = WriteHandle::open(None, Options::default()).expect("memory can be opened");
        Source { store, applied: 0 }
    }

    pub(super) fn filled() -> Source {
        let mut source = Source::new();
        source.apply(Command::Lease(LeaseCommand::Grant { id: 77, ttl: 60 }));
        source.put("leased", "1", 77);
        source.put("long", &"x".repeat(100_000), 0);
        for n in 0..200 {
            source.put(&format!("key-{}", n % 50), &format!("value {n}"), 0);
        }
        source.put("gone", "1", 0);
        for key in ["gone", "key-7"] {
            let delete = DeleteRangeRequest { key: bytes(key), ..DeleteRangeRequest::default() };
            source.apply(Command::DeleteRange(delete));
        }
        source.apply(Command::Compact { revision: 100, physical: false });
        source.put("key-7", "again", 0);
        let (action, kind) = (AlarmAction::Activate, AlarmKind::NoSpace);
        source.apply(Command::Alarm { action, member: 5, kind });
        let (name, password) = ("ada".to_owned(), PasswordHash(bytes("what bcrypt made")));
        source.apply(Command::Auth(AuthCommand::UserAdd { name, password, no_password: false }));
        source
    }

    fn put(&mut self, key: &str, value: &str, lease: i64) {
        let (key, value) = (bytes(key), bytes(value));
        self.apply(Command::Put(PutRequest { key, value, lease, ..PutRequest::default() }));
    }

    fn apply(&mut self, command: Command) {
        let mut payload = BytesMut::new();
        command.encode_into(&mut payload);
        self.applied += 1;
        let (index, version) = (self.applied, COMMAND_VERSION);
        let entry = CommittedCommand { index, term: 1, time_ms: index, version, payload: &payload };
        let applied = self.store.apply_one(entry).expect("the command is one of this version");
        applied.reply.result.expect("it succeeds");
        self.store.end_batch(index, Bytes::new());
    }

    pub(super) fn save(&self, folder: &TempDir) -> PathBuf {
        let state = self.store.reader().export().expect("it is in memory");
        let exported = Exported { state, term: 1, members: Vec::new(), removed: vec![7, 0xf00] };
        let path = folder.path().join("snapshot.db");
        std::fs::write(&path, file_of(&exported).expect("it is in memory"))
            .expect("there is space");
        path
    }
}

pub(super) fn config(folder: &Path) -> Config {
    let line = format!(
        "--name a --data-dir {} --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380 \
         --initial-advertise-peer-urls http://10.0.0.1:2380",
        folder.display()
    );
    let words = line.split_whitespace().map(Into::into);
    let invocation = Invocation::parse(words, []).expect("a good line");
    let Invocation::Serve(config) = invocation else { panic!("the line means a server") };
    *config
}

fn restored(
    snapshot: &Path,
    data: &Path,
    bump_revision: u64,
) -> Result<Restored, SnapshotFileError> {
    let snapshot = snapshot.to_owned();
    restore(
        &config(data),
        &Restoration {
            snapshot,
            skip_hash_check: false,
            bump_revision: Some(bump_revision),
            revision_min: 0,
            standby: false,
        },
    )
}

pub(super) fn open(data: &Path) -> WriteHandle {
    let storage =
        jangada_kv::open_storage(&data.join("member/snap/db")).expect("the store is there");
    WriteHandle::open(Some(storage), Options::default()).expect("the store opens")
}

fn everything(revision: i64) -> RangeRequest {
    let (key, range_end) = (bytes("\0"), bytes("\0"));
    RangeRequest { key, range_end, revision, ..RangeRequest::default() }
}

#[test]
fn restore_keeps_every_revision() {
    let source = Source::filled();
    let folder = TempDir::new().expect("a temporary folder can be made");
    let path = source.save(&folder);
    let figures = status(&path).expect("the file is sound");
    assert_eq!(figures.revision, 207);
    assert_eq!(figures.total_bytes + 32, path.metadata().expect("it is there").len());
    let data = folder.path().join("data");
    let done = restored(&path, &data, 0).expect("it is restored");
    assert_eq!((done.revision, done.leases_recreated), (207, 0));
    let (store, machine) = (source.store.reader(), open(&data));
    let shared = machine.reader();
    assert_eq!(shared.hash_kv(0), store.hash_kv(0), "compacted and newest revision included");
    for revision in 100..=207 {
        let expected = store.range(&everything(revision)).1.expect("it is not compacted");
        assert_eq!(shared.range(&everything(revision)).1, Ok(expected), "at revision {revision}");
    }
    assert!(shared.range(&everything(99)).1.is_err(), "it is compacted");
    let guard = shared.read();
    let leases: Vec<_> = guard.leases().iter().map(|l| (l.uid.id, l.ttl, l.remaining)).collect();
    assert_eq!(leases, [(77, 60, 60)]);
    assert_eq!(guard.alarms(), [], "alarms are those of the old members");
    let password = &guard.auth().users()["ada"].password;
    assert_eq!(password.0, bytes("what bcrypt made"));
}

#[test]
fn a_bumped_revision_is_marked_as_compacted() {
    let source = Source::filled();
    let folder = TempDir::new().expect("a temporary folder can be made");
    let path = source.save(&folder);
    let data = folder.path().join("data");
    let done = restored(&path, &data, 1_000_000).expect("it is restored");
    assert_eq!(done.revision, 1_000_207);
    let machine = open(&data);
    let (revision, found) = machine.reader().range(&everything(0));
    assert_eq!(revision, 1_000_207);
    let expected = source.store.reader().range(&everything(0)).1;
    assert_eq!(found, expected, "the newest of each key is there");
    assert!(machine.reader().range(&everything(207)).1.is_err(), "history is compacted");
}

#[test]
fn an_empty_store_can_be_saved_and_restored() {
    let source = Source::new();
    let folder = TempDir::new().expect("a temporary folder can be made");
    let path = source.save(&folder);
    let data = folder.path().join("data");
    assert_eq!(restored(&path, &data, 0).expect("it is restored").revision, 1);
    assert_eq!(open(&data).reader().read().keys(), 0);
}

#[test]
fn corrupted_snapshots_and_existing_data_directories_are_rejected() {
    let source = Source::filled();
    let folder = TempDir::new().expect("a temporary folder can be made");
    let path = source.save(&folder);
    let refused = |what: &str| {
        let error = restored(&path, &folder.path().join(what), 0).expect_err("it is refused");
        error.to_string()
    };
    assert!(refused("").contains("is not empty"));
    let file = std::fs::read(&path).expect("it is there");
    let mut corrupted = file.clone();
    corrupted[20_000] ^= 1;
    std::fs::write(&path, corrupted).expect("there is space");
    assert!(refused("one").contains("checksum"), "{}", refused("two"));
    assert!(status(&path).expect_err("it is corrupt").to_string().contains("checksum"));
    std::fs::write(&path, &file[..file.len() - 32]).expect("there is space");
    assert!(refused("three").contains("--skip-hash-check"));
    let what = Restoration {
        snapshot: path,
        skip_hash_check: true,
        bump_revision: Some(0),
        revision_min: 0,
        standby: false,
    };
    restore(&config(&folder.path().join("four")), &what).expect("it need not have a checksum");
    let unknown = Restoration { snapshot: folder.path().join("none"), ..what };
    restore(&config(&folder.path().join("five")), &unknown).expect_err("there is no such file");
}

#[test]
fn a_failed_restore_leaves_the_marker_that_prevents_a_start() {
    let source = Source::new();
    let folder = TempDir::new().expect("a temporary folder can be made");
    let path = source.save(&folder);
    // The log next to etcd's database is read only after the restore has begun.
    let [database, log, data] = ["snap/db", "wal", "data"].map(|name| folder.path().join(name));
    std::fs::create_dir(folder.path().join("snap")).expect("there is space");
    std::fs::copy(&path, &database).expect("there is space");
    std::fs::write(log, "no directory").expect("there is space");
    let error = restored(&database, &data, 0).expect_err("it cannot read the log").to_string();
    assert!(error.contains("its log is unreadable"), "{error}");
    assert!(data.join("member/restoring").exists() && !data.join("member/snap").exists());
    restored(&path, &data, 0).expect("the next restore replaces it");
    assert!(!data.join("member/restoring").exists());
}
