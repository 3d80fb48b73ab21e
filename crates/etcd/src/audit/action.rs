//! What a line of the audit log says was done (`docs/operating/audit.md`).
//!
//! Invariant: no action has a field for a value, a password, its hash or a token.

use jangada_kv::auth::{AuthCommand, PermissionKind};
use jangada_kv::{
    AlarmAction, AlarmKind, Command, LeaseCommand, PutRequest, QuotaCommand, StandbyCommand,
};
use jangada_ops::audit::Text;
use jangada_ops::membership::{Change, NewRole};
use serde::{Serialize, Serializer};

/// A change, or another request that is worth a line. Each variant's name is the line's `action`.
#[derive(Serialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub(crate) enum Action {
    Put {
        key: Text,
        #[serde(skip_serializing_if = "Option::is_none")]
        lease: Option<Id>,
    },
    Delete {
        #[serde(flatten)]
        keys: Keys,
        /// The number of keys, once it is known.
        #[serde(skip_serializing_if = "Option::is_none")]
        deleted: Option<i64>,
    },
    Compact {
        compact_revision: i64,
    },
    LeaseRevoke {
        lease: Id,
    },
    AlarmRaise {
        alarm: &'static str,
        member_id: Id,
    },
    AlarmDisarm {
        alarm: &'static str,
        member_id: Id,
    },
    AuthEnable,
    AuthDisable,
    UserAdd {
        name: Text,
    },
    UserDelete {
        name: Text,
    },
    UserChangePassword {
        name: Text,
    },
    UserGrantRole {
        name: Text,
        role: Text,
    },
    UserRevokeRole {
        name: Text,
        role: Text,
    },
    RoleAdd {
        role: Text,
    },
    RoleDelete {
        role: Text,
    },
    RoleGrantPermission {
        role: Text,
        permission: &'static str,
        #[serde(flatten)]
        keys: Keys,
    },
    RoleRevokePermission {
        role: Text,
        #[serde(flatten)]
        keys: Keys,
    },
    QuotaSet {
        prefix: Text,
        bytes: u64,
        keys: u64,
    },
    QuotaDelete {
        prefix: Text,
    },
    MemberAdd {
        member_id: Id,
        peer_urls: Text,
        learner: bool,
    },
    MemberRemove {
        member_id: Id,
    },
    MemberUpdate {
        member_id: Id,
        peer_urls: Text,
    },
    MemberPromote {
        member_id: Id,
    },
    MoveLeader {
        member_id: Id,
    },
    StandbyReplay {
        first_revision: i64,
        revisions: usize,
    },
    StandbyOpen,
    Snapshot,
    Login,
    /// A call that was refused, with a description of its request if that was received.
    Call {
        method: &'static str,
        #[serde(skip_serializing_if = "String::is_empty")]
        request: String,
    },
}

impl Action {
    pub(super) fn put(put: &PutRequest) -> Action {
        let lease = (put.lease != 0).then(|| Id(put.lease.cast_unsigned()));
        Action::Put { key: Text::of(&put.key), lease }
    }

    pub(super) fn delete(key: &[u8], range_end: &[u8]) -> Action {
        Action::Delete { keys: Keys::of(key, range_end), deleted: None }
    }

    /// The action of a command that names no keys to change, unless it is not worth a line.
    pub(super) fn of_command(command: &Command) -> Option<Action> {
        Some(match command {
            Command::Compact { revision, .. }
            | Command::Standby(StandbyCommand::Compact(revision)) => {
                Action::Compact { compact_revision: *revision }
            }
            Command::Lease(LeaseCommand::Revoke { id }) => {
                Action::LeaseRevoke { lease: Id(id.cast_unsigned()) }
            }
            Command::Alarm { action, member, kind } => {
                let alarm = if *kind == AlarmKind::NoSpace { "NOSPACE" } else { "CORRUPT" };
                match action {
                    AlarmAction::Activate => Action::AlarmRaise { alarm, member_id: Id(*member) },
                    AlarmAction::Deactivate => {
                        Action::AlarmDisarm { alarm, member_id: Id(*member) }
                    }
                }
            }
            Command::Auth(command) => Action::of_auth(command),
            Command::Quota(QuotaCommand::Set(prefix, limits)) => Action::QuotaSet {
                prefix: Text::of(prefix),
                bytes: limits.bytes,
                keys: limits.keys,
            },
            Command::Quota(QuotaCommand::Delete(prefix)) => {
                Action::QuotaDelete { prefix: Text::of(prefix) }
            }
            Command::Standby(StandbyCommand::Replay { first, revisions }) => {
                Action::StandbyReplay { first_revision: *first, revisions: revisions.len() }
            }
            Command::Standby(StandbyCommand::Open { .. }) => Action::StandbyOpen,
            // A new lease, and the other steps of a migration, change no key.
            Command::Lease(_) | Command::Standby(_) => return None,
            // Only a member proposes these.
            Command::BumpRevision { .. }
            | Command::Member(_)
            | Command::RemoveMemberAttributes(_)
            | Command::Reserved(_)
            | Command::Lineage { .. } => {
                return None;
            }
            Command::Put(_)
            | Command::DeleteRange(_)
            | Command::Txn(_)
            | Command::Authenticated(..) => unreachable!("these commands are taken apart first"),
        })
    }

    fn of_auth(command: &AuthCommand) -> Action {
        let text = |name: &String| Text::of(name.as_bytes());
        match command {
            AuthCommand::Enable { .. } => Action::AuthEnable,
            AuthCommand::Disable => Action::AuthDisable,
            AuthCommand::UserAdd { name, .. } => Action::UserAdd { name: text(name) },
            AuthCommand::UserDelete { name } => Action::UserDelete { name: text(name) },
            AuthCommand::UserChangePassword { name, .. } => {
                Action::UserChangePassword { name: text(name) }
            }
            AuthCommand::UserGrantRole { name, role } => {
                Action::UserGrantRole { name: text(name), role: text(role) }
            }
            AuthCommand::UserRevokeRole { name, role } => {
                Action::UserRevokeRole { name: text(name), role: text(role) }
            }
            AuthCommand::RoleAdd { role } => Action::RoleAdd { role: text(role) },
            AuthCommand::RoleDelete { role } => Action::RoleDelete { role: text(role) },
            AuthCommand::RoleGrantPermission { role, permission } => Action::RoleGrantPermission {
                role: text(role),
                permission: match permission.kind {
                    PermissionKind::Read => "read",
                    PermissionKind::Write => "write",
                    PermissionKind::ReadWrite => "readwrite",
                },
                keys: Keys::of(&permission.key, &permission.range_end),
            },
            AuthCommand::RoleRevokePermission { role, key, range_end } => {
                Action::RoleRevokePermission { role: text(role), keys: Keys::of(key, range_end) }
            }
        }
    }

    pub(crate) fn of_members(change: &Change) -> Action {
        // A URL with a user is invalid, and may hold a password.
        let text = |urls: &[String]| {
            let redacted = urls.iter().map(|url| if url.contains('@') { "invalid" } else { url });
            Text::of(redacted.collect::<Vec<&str>>().join(",").as_bytes())
        };
        match change {
            Change::Add { id, peer_urls, role } => Action::MemberAdd {
                member_id: Id(*id),
                peer_urls: text(peer_urls),
                learner: *role == NewRole::Learner,
            },
            Change::Remove { id } => Action::MemberRemove { member_id: Id(*id) },
            Change::Update { id, peer_urls } => {
                Action::MemberUpdate { member_id: Id(*id), peer_urls: text(peer_urls) }
            }
            Change::Promote { id } => Action::MemberPromote { member_id: Id(*id) },
        }
    }

    pub(crate) fn move_leader(to: u64) -> Action {
        Action::MoveLeader { member_id: Id(to) }
    }
}

/// A key, or a range as etcd's API names it.
#[derive(Serialize)]
pub(crate) struct Keys {
    key: Text,
    #[serde(skip_serializing_if = "Option::is_none")]
    range_end: Option<Text>,
}

impl Keys {
    fn of(key: &[u8], range_end: &[u8]) -> Keys {
        Keys { key: Text::of(key), range_end: (!range_end.is_empty()).then(|| Text::of(range_end)) }
    }
}

/// The ID of a lease or a member: hexadecimal, as etcdctl shows it. Most readers of JSON would
/// round a number of 64 bits.
pub(crate) struct Id(u64);

impl Serialize for Id {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{:x}", self.0))
    }
}
