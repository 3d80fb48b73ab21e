//! Users, roles and permissions: etcd's Auth service as replicated state.
//!
//! Hashing passwords and issuing tokens happen elsewhere, since they need a clock and randomness.
//!
//! Invariants:
//! 1. The auth revision starts at 1 and never falls. Changing users, roles or permissions raises
//!    it, as does disabling authentication.
//! 2. A user's ranges are always the merged ranges of the user's roles.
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

/// The most permissions of a role. Each change merges them again for all its users.
pub const ROLE_PERMISSIONS_MAX: usize = 1 << 12;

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
    /// The merged ranges by user (invariant 2). Users without a role have no entry.
    permissions: BTreeMap<String, RangePermissions>,
}

/// The keys that a user may read and write, merged so that a check is one binary search.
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

    /// Applies a changed row, which is the stored form of a user, a role or the settings.
    /// Recomputes the ranges of the users that it affects (invariant 2).
    pub(crate) fn apply_row(&mut self, auth_row: &AuthRow) {
        match auth_row {
            AuthRow::Settings(settings) => {
                assert!(self.settings.revision <= settings.revision, "auth invariant 1");
                self.settings = *settings;
            }
            AuthRow::User(name, user) => {
                self.users.insert(name.clone(), user.clone());
                self.merge_ranges(name);
            }
            AuthRow::UserGone(name) => {
                self.users.remove(name);
                self.permissions.remove(name);
            }
            AuthRow::Role(name, role) => {
                self.roles.insert(name.clone(), role.clone());
                self.merge_ranges_of_holders(name);
            }
            AuthRow::RoleGone(name) => {
                self.roles.remove(name);
                self.merge_ranges_of_holders(name);
            }
        }
    }

    /// Recomputes the ranges of all users who have this role.
    fn merge_ranges_of_holders(&mut self, role: &str) {
        let with = self.users.iter().filter(|(_, user)| user.roles.contains(role));
        let names: Vec<String> = with.map(|(name, _)| name.clone()).collect();
        names.iter().for_each(|name| self.merge_ranges(name));
    }

    /// Recomputes a user's ranges from the user's roles.
    fn merge_ranges(&mut self, name: &str) {
        let Some(user) = self.users.get(name).filter(|user| !user.roles.is_empty()) else {
            self.permissions.remove(name);
            return;
        };
        let roles = user.roles.iter().filter_map(|role| self.roles.get(role));
        let permissions: Vec<&Permission> = roles.flat_map(|role| &role.permissions).collect();

        let spans_for = |kind: PermissionKind| {
            let granting = permissions.iter().filter(|permission| {
                permission.kind == kind || permission.kind == PermissionKind::ReadWrite
            });
            Spans::of(granting.map(|permission| (&permission.key, &permission.range_end)))
        };
        let permissions = RangePermissions {
            read: spans_for(PermissionKind::Read),
            write: spans_for(PermissionKind::Write),
        };
        self.permissions.insert(name.to_owned(), permissions);
    }
}

impl User {
    /// Whether the user may do everything.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.roles.contains(ROOT_ROLE)
    }
}
