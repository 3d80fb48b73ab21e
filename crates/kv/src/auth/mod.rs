//! Users, roles and permissions: etcd's Auth service as replicated state.
//!
//! Hashing passwords and issuing tokens happen elsewhere, since they need a clock and randomness.
//!
//! Invariants:
//! 1. The auth revision starts at 1 and never falls. Changing users, roles or permissions raises
//!    it, as does disabling authentication.
//! 2. The merged ranges, the holders and the footprint follow from the users and the roles.
//! 3. While authentication is enabled, the user `root` has the role `root`, and a token key exists.
//!    A state imported from etcd gets its key at the first login.

mod apply;
mod authorize;
mod parts;
mod rows;
mod spans;

use std::collections::{BTreeMap, BTreeSet};

pub use crate::data::auth::{
    AuthCommand, AuthInfo, PasswordHash, Permission, PermissionKind, RequestHeader,
    TOKEN_KEY_BYTES, TokenKey,
};
pub use authorize::Access;
pub(crate) use authorize::AccessControl;
pub use parts::AuthParts;
pub(crate) use rows::{AuthRow, Settings};
use spans::Spans;

/// The user that authentication requires.
pub const ROOT_USER: &str = "root";

/// The role that permits everything.
pub const ROOT_ROLE: &str = "root";

/// The most users, and the most roles. All are kept in memory and sent in one snapshot chunk.
pub const AUTH_NAMES_MAX: usize = 1 << 17;

/// The most permissions of a role. Each change merges and stores them all again.
pub const ROLE_PERMISSIONS_MAX: usize = 1 << 12;

/// About the memory of a user or a role without its lists, in bytes.
const NAME_BYTES: usize = 512;

/// About the memory of a permission with its merged ranges, or of a granted role, without their
/// keys and names.
const ITEM_BYTES: usize = 256;

/// A user.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct User {
    /// The password's hash, or empty.
    pub password: PasswordHash,
    /// Whether the user can authenticate only by certificate.
    pub no_password: bool,
    /// The auth revision of the user's creation or last password change. Older tokens are invalid.
    pub generation: u64,
    /// The role names.
    pub roles: BTreeSet<String>,
}

/// A role.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Role {
    /// The permissions, sorted by key.
    pub permissions: Vec<Permission>,
}

/// Users, roles, and whether authentication is enabled.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Auth {
    settings: Settings,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
    /// The merged ranges by role. They are not merged by user, because a large role would then
    /// take its memory, and the time for each change, once for each of its users.
    permissions: BTreeMap<String, RangePermissions>,
    /// The names of the users by role. Roles without a user have no entry.
    holders: BTreeMap<String, BTreeSet<String>>,
    /// About the memory of all this, in bytes.
    footprint: u64,
}

/// The keys that a role may read and write, merged so that a check is one binary search.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct RangePermissions {
    read: Spans,
    write: Spans,
}

impl Auth {
    /// Whether authentication is enabled.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.settings.enabled
    }

    /// The auth revision.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.settings.revision
    }

    /// The auth revision, or 0 while authentication is disabled.
    pub(crate) fn version(&self) -> u64 {
        if self.settings.enabled { self.settings.revision } else { 0 }
    }

    /// Whether the token's user still exists, with the same password.
    #[must_use]
    pub fn knows(&self, auth_info: &AuthInfo) -> bool {
        let user = self.users.get(&auth_info.user);
        user.is_some_and(|user| user.generation <= auth_info.revision)
    }

    /// The key that signs tokens; `None` until authentication is first enabled.
    #[must_use]
    pub fn token_key(&self) -> Option<&TokenKey> {
        self.settings.key.as_ref()
    }

    /// The users, by name.
    #[must_use]
    pub fn users(&self) -> &BTreeMap<String, User> {
        &self.users
    }

    /// The roles, by name.
    #[must_use]
    pub fn roles(&self) -> &BTreeMap<String, Role> {
        &self.roles
    }

    /// About the memory of the users and roles, in bytes.
    pub(crate) fn footprint(&self) -> u64 {
        self.footprint
    }

    /// Applies a changed row, which is the stored form of a user, a role or the settings.
    pub(crate) fn apply_row(&mut self, auth_row: &AuthRow) {
        match auth_row {
            AuthRow::Settings(settings) => {
                assert!(self.settings.revision <= settings.revision, "auth invariant 1");
                self.settings = *settings;
            }
            AuthRow::User(name, user) => {
                self.remove_user(name);
                for role in &user.roles {
                    self.holders.entry(role.clone()).or_default().insert(name.clone());
                }
                self.users.insert(name.clone(), user.clone());
            }
            AuthRow::UserGone(name) => self.remove_user(name),
            AuthRow::Role(name, role) => {
                self.remove_role(name);
                self.permissions.insert(name.clone(), RangePermissions::of(role));
                self.roles.insert(name.clone(), role.clone());
            }
            AuthRow::RoleGone(name) => self.remove_role(name),
        }
        self.footprint += auth_row.footprint();
    }

    fn remove_user(&mut self, name: &str) {
        let Some(user) = self.users.remove(name) else { return };
        self.footprint -= user.footprint(name);
        for role in &user.roles {
            let holders = self.holders.get_mut(role).expect("auth invariant 2");
            holders.remove(name);
            if holders.is_empty() {
                self.holders.remove(role);
            }
        }
    }

    fn remove_role(&mut self, name: &str) {
        let Some(role) = self.roles.remove(name) else { return };
        self.footprint -= role.footprint(name);
        self.permissions.remove(name);
    }
}

impl RangePermissions {
    fn of(role: &Role) -> RangePermissions {
        let spans_for = |kind: PermissionKind| {
            let granting = role.permissions.iter().filter(|permission| {
                permission.kind == kind || permission.kind == PermissionKind::ReadWrite
            });
            Spans::of(granting.map(|permission| (&permission.key, &permission.range_end)))
        };
        let (read, write) = (spans_for(PermissionKind::Read), spans_for(PermissionKind::Write));
        RangePermissions { read, write }
    }
}

impl User {
    /// Whether the user may do everything.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.roles.contains(ROOT_ROLE)
    }

    fn footprint(&self, name: &str) -> u64 {
        let roles = self.roles.iter().map(|role| ITEM_BYTES + role.len() + name.len());
        (NAME_BYTES + name.len() + self.password.0.len() + roles.sum::<usize>()) as u64
    }
}

impl Role {
    fn footprint(&self, name: &str) -> u64 {
        // The end of a single key's span is another copy of the key, for reading and for writing.
        let bytes = |one: &Permission| ITEM_BYTES + 3 * one.key.len() + one.range_end.len();
        (NAME_BYTES + 3 * name.len() + self.permissions.iter().map(bytes).sum::<usize>()) as u64
    }
}

impl AuthRow {
    /// About the memory that the row's user or role takes, in bytes.
    pub(crate) fn footprint(&self) -> u64 {
        match self {
            AuthRow::User(name, user) => user.footprint(name),
            AuthRow::Role(name, role) => role.footprint(name),
            AuthRow::Settings(_) | AuthRow::UserGone(_) | AuthRow::RoleGone(_) => 0,
        }
    }
}
