//! The memory of the index, and its limit.

use jangada_kv::auth::{AuthCommand, PasswordHash, Permission, PermissionKind};
use jangada_kv::{Command, EngineError, Options, RestoreError, WriteHandle};

use crate::harness::disk::Disk;
use crate::harness::{OPTIONS, Subject};

const KEYS: u64 = 1_000;

const CHECKPOINTING: Options = Options { checkpoint_rows: 100, commit_bytes: 1 << 20, ..OPTIONS };

fn key(number: u64) -> String {
    format!("{number:04} {}", "k".repeat(95))
}

fn filled(disk: &Disk, options: Options) -> Subject {
    let mut subject = Subject::open_with(Some(disk), options);
    (0..KEYS).for_each(|number| subject.put(&key(number), b"value"));
    // A compaction makes a checkpoint of all keys due.
    subject.compact(subject.revision());
    subject.settle();
    subject
}

fn index_bytes(subject: &Subject) -> u64 {
    subject.machine.reader().index_bytes()
}

fn open_within(disk: &Disk, index_bytes_max: u64) -> Result<WriteHandle, EngineError> {
    WriteHandle::open(Some(disk.crashed().storage()), Options { index_bytes_max, ..CHECKPOINTING })
}

#[test]
fn deleted_keys_take_memory_until_a_compaction() {
    let mut subject = filled(&Disk::default(), CHECKPOINTING);
    let bytes = index_bytes(&subject);
    assert!((200 * KEYS..300 * KEYS).contains(&bytes), "{bytes}");
    (0..KEYS).for_each(|number| subject.delete(&key(number)));
    assert!(index_bytes(&subject) > bytes);
    subject.put("last", b"");
    subject.compact(subject.revision());
    subject.settle();
    assert!(index_bytes(&subject) < 200, "{}", index_bytes(&subject));
}

#[test]
fn a_start_needs_memory_for_the_index_but_not_for_its_checkpoint() {
    let disk = Disk::default();
    let bytes = index_bytes(&filled(&disk, CHECKPOINTING));
    let roomy = open_within(&disk, 2 * bytes).expect("the index and its checkpoint fit");
    assert_eq!((roomy.rows_read_at_start(), roomy.reader().index_bytes()), (0, bytes));
    let tight = open_within(&disk, bytes).expect("the index fits");
    assert_eq!((tight.rows_read_at_start(), tight.lost_checkpoint()), (KEYS, None));
    let expected = EngineError::OutOfMemory { needed_bytes: bytes, available_bytes: bytes / 2 };
    assert_eq!(open_within(&disk, bytes / 2).err(), Some(expected));
}

#[test]
fn a_snapshot_that_does_not_fit_beside_the_present_index_fails_with_what_both_need() {
    let sender = filled(&Disk::default(), CHECKPOINTING);
    let bytes = index_bytes(&sender);
    for index_bytes_max in [bytes - 1, bytes + 1] {
        // Applying ignores the limit. With the lower one, the snapshot's rows are only measured.
        let mut receiver = filled(&Disk::default(), Options { index_bytes_max, ..CHECKPOINTING });
        let mut restoration = receiver.machine.restore();
        receiver.push(&mut restoration, &sender.chunks(&[]));
        let error =
            EngineError::OutOfMemory { needed_bytes: 2 * bytes, available_bytes: index_bytes_max };
        assert_eq!(receiver.try_finish(&mut restoration), Err(RestoreError::Engine(error)));
    }
}

#[test]
fn a_large_role_takes_its_memory_once_for_all_its_users_and_that_counts() {
    let mut subject = Subject::open(None);
    let role = || "shared".to_owned();
    let taken = allocation_counter::measure(|| {
        subject.apply(&Command::Auth(AuthCommand::RoleAdd { role: role() }));
        for number in 0..200 {
            let (kind, key) = (PermissionKind::ReadWrite, key(number).into());
            let permission = Permission { kind, key, range_end: "".into() };
            let grant = AuthCommand::RoleGrantPermission { role: role(), permission };
            subject.apply(&Command::Auth(grant));
        }
        for name in (0..1000).map(|number| format!("user {number}")) {
            let password = PasswordHash::default();
            let add = AuthCommand::UserAdd { name: name.clone(), password, no_password: true };
            subject.apply(&Command::Auth(add));
            subject.apply(&Command::Auth(AuthCommand::UserGrantRole { name, role: role() }));
        }
        subject.payloads = Vec::new();
    });
    let (taken, counted) = (taken.bytes_current.unsigned_abs(), index_bytes(&subject));
    assert!(taken < 2 << 20 && (taken / 2..2 * taken).contains(&counted), "{taken}, {counted}");

    subject.apply(&Command::Auth(AuthCommand::RoleDelete { role: role() }));
    assert!(subject.content().auth.users().values().all(|user| user.roles.is_empty()));
    assert!(index_bytes(&subject) < counted * 3 / 4);
}
