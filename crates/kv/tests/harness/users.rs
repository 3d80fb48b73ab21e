//! Requests that authorisation must reject.

use bytes::Bytes;
use jangada_kv::auth::{
    AuthCommand, AuthInfo, PasswordHash, Permission, PermissionKind, TOKEN_KEY_BYTES, TokenKey,
};
use jangada_kv::{Command, KvError, LeaseCommand, PutRequest, RequestOp, TxnRequest};

use super::Subject;
use super::disk::Disk;

const REFUSED: [&str; 6] = [
    // CVE-2026-33343.
    "nested_transactions_are_not_judged",
    "previous_values_are_not_judged",
    "old_auth_revisions_are_believed",
    "keys_of_leases_are_not_judged",
    "commands_are_not_judged_when_applied",
    // etcd #14571.
    "users_are_forgotten_at_a_restart",
];

pub(crate) fn subject(disk: Option<&Disk>) -> Subject {
    let mut subject = Subject::open(disk);
    let text = str::to_owned;
    let add = |name: &str| AuthCommand::UserAdd {
        name: text(name),
        password: PasswordHash(Bytes::from_static(b"hash")),
        no_password: false,
    };
    let (key, range_end) = (Bytes::from_static(b"a"), Bytes::new());
    let permission = Permission { kind: PermissionKind::Write, key, range_end };
    for command in [
        add("root"),
        AuthCommand::UserGrantRole { name: text("root"), role: text("root") },
        AuthCommand::RoleAdd { role: text("r") },
        AuthCommand::RoleGrantPermission { role: text("r"), permission },
        add("u"),
        AuthCommand::UserGrantRole { name: text("u"), role: text("r") },
        AuthCommand::Enable { key: TokenKey([1; TOKEN_KEY_BYTES]) },
    ] {
        subject.apply(&Command::Auth(command));
    }
    subject
}

fn ask(subject: &mut Subject, user: &str, behind: u64, command: Command) -> Result<(), KvError> {
    let revision = subject.machine.reader().read().auth().revision() - behind;
    let auth_info = AuthInfo { user: user.to_owned(), revision };
    subject.reply(&Command::Authenticated(auth_info, Box::new(command))).result.map(|_| ())
}

fn put(key: &'static str, lease: i64, prev_kv: bool) -> PutRequest {
    PutRequest { key: Bytes::from_static(key.as_bytes()), lease, prev_kv, ..Default::default() }
}

fn is_refused(bug: &str) -> bool {
    let mut subject = subject(None);
    let mut ask = |user, behind, command| ask(&mut subject, user, behind, command);
    let denied = Err(KvError::PermissionDenied);
    match bug {
        "nested_transactions_are_not_judged" => {
            let success = vec![RequestOp::Put(put("b", 0, false))];
            let inner = TxnRequest { success, ..TxnRequest::default() };
            let success = vec![RequestOp::Txn(inner)];
            let outer = TxnRequest { success, ..TxnRequest::default() };
            ask("u", 0, Command::Txn(outer)) == denied
        }
        "previous_values_are_not_judged" => ask("u", 0, Command::Put(put("a", 0, true))) == denied,
        "old_auth_revisions_are_believed" => {
            ask("u", 1, Command::Put(put("a", 0, false))) == Err(KvError::AuthOldRevision)
        }
        "keys_of_leases_are_not_judged" => {
            let grant = Command::Lease(LeaseCommand::Grant { id: 7, ttl: 10 });
            assert_eq!(ask("root", 0, grant), Ok(()));
            assert_eq!(ask("root", 0, Command::Put(put("b", 7, false))), Ok(()));
            ask("u", 0, Command::Lease(LeaseCommand::Revoke { id: 7 })) == denied
        }
        "commands_are_not_judged_when_applied" => {
            ask("u", 0, Command::Put(put("b", 0, false))) == denied
        }
        "users_are_forgotten_at_a_restart" => {
            let disk = Disk::default();
            let mut before = self::subject(Some(&disk));
            before.settle();
            Subject::open(Some(&disk.crashed())).machine.reader().is_auth_enabled()
        }
        other => panic!("{other} is no bug"),
    }
}

pub(crate) fn what_is_not_permitted_is_refused() {
    let permitted: Vec<&str> = REFUSED.into_iter().filter(|bug| !is_refused(bug)).collect();
    assert!(permitted.is_empty(), "permitted: {permitted:?}");
}
