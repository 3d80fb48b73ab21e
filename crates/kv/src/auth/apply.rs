//! Executes auth commands with etcd's checks, in etcd's order.
//!
//! The order decides which error a client sees. A command changes nothing here: its result is the
//! *rows*, the stored users, roles and settings, that the caller must write.

use bytes::Bytes;

use super::{
    AUTH_NAMES_MAX, Auth, AuthRow, ROLE_PERMISSIONS_MAX, ROOT_ROLE, ROOT_USER, Role, Settings, User,
};
use crate::data::api::KvError;
use crate::data::auth::{AuthCommand, PasswordHash, Permission, TokenKey};
use crate::data::interval::Interval;

/// The rows that a command changes, or why it is rejected.
type AuthRows = Result<Vec<AuthRow>, KvError>;

impl Auth {
    /// Checks a command, and returns the rows that it changes without applying them.
    pub(crate) fn rows_changed_by(&self, command: AuthCommand) -> AuthRows {
        let settings = self.settings;
        match command {
            AuthCommand::Enable { key } => self.enable(key),
            AuthCommand::Disable if !settings.enabled => Ok(Vec::new()),
            AuthCommand::Disable => {
                Ok(vec![at_next_revision(Settings { enabled: false, ..settings })])
            }
            AuthCommand::UserAdd { name, password, no_password } => {
                self.user_add(name, password, no_password)
            }
            AuthCommand::UserDelete { name } => self.user_delete(name),
            AuthCommand::UserChangePassword { name, password } => {
                self.user_change_password(name, password)
            }
            AuthCommand::UserGrantRole { name, role } => self.user_grant_role(name, role),
            AuthCommand::UserRevokeRole { name, role } => self.user_revoke_role(name, &role),
            AuthCommand::RoleAdd { role } => self.role_add(role),
            AuthCommand::RoleDelete { role } => self.role_delete(role),
            AuthCommand::RoleGrantPermission { role, permission } => {
                self.role_grant_permission(role, permission)
            }
            AuthCommand::RoleRevokePermission { role, key, range_end } => {
                self.role_revoke_permission(role, &key, &range_end)
            }
        }
    }

    /// Enables authentication, and keeps the auth revision, as etcd does. The new key invalidates
    /// all earlier tokens.
    fn enable(&self, key: TokenKey) -> AuthRows {
        let settings = self.settings;
        // An imported state may be enabled and yet have no key, which this command then adds.
        if settings.enabled && settings.key.is_some() {
            return Ok(Vec::new());
        }

        // Without `root`, nobody could manage users or disable authentication again.
        let root = self.users.get(ROOT_USER).ok_or(KvError::RootUserNotExist)?;
        if !root.is_root() {
            return Err(KvError::RootRoleNotExist);
        }
        Ok(vec![AuthRow::Settings(Settings { enabled: true, key: Some(key), ..settings })])
    }

    fn user_add(&self, name: String, password: PasswordHash, no_password: bool) -> AuthRows {
        let users = &self.users;
        if name.is_empty() {
            return Err(KvError::UserEmpty);
        }
        if users.contains_key(&name) {
            return Err(KvError::UserAlreadyExists);
        }
        if users.len() >= AUTH_NAMES_MAX {
            return Err(KvError::NoSpace);
        }
        let password = if no_password { PasswordHash::default() } else { password };
        // Tokens of an earlier user with this name are of another generation, and stay invalid.
        let generation = self.next_revision();
        let user = User { password, no_password, generation, ..User::default() };
        self.with_next_revision(AuthRow::User(name, user))
    }

    fn user_delete(&self, name: String) -> AuthRows {
        if self.is_enabled() && name == ROOT_USER {
            return Err(KvError::InvalidAuthManagement);
        }
        self.user(&name)?;
        self.with_next_revision(AuthRow::UserGone(name))
    }

    fn user_change_password(&self, name: String, password: PasswordHash) -> AuthRows {
        let mut user = self.user(&name)?.clone();
        if !user.no_password {
            user.password = password;
        }
        // A new generation invalidates the user's tokens.
        user.generation = self.next_revision();
        self.with_next_revision(AuthRow::User(name, user))
    }

    /// The role `root` can be granted without having been added.
    fn user_grant_role(&self, name: String, role: String) -> AuthRows {
        let mut user = self.user(&name)?.clone();
        if role != ROOT_ROLE {
            self.role(&role)?;
        }
        let is_new = user.roles.insert(role);
        if !is_new {
            return Ok(Vec::new());
        }
        self.with_next_revision(AuthRow::User(name, user))
    }

    fn user_revoke_role(&self, name: String, role: &str) -> AuthRows {
        if self.is_enabled() && name == ROOT_USER && role == ROOT_ROLE {
            return Err(KvError::InvalidAuthManagement);
        }
        let mut user = self.user(&name)?.clone();
        let was_granted = user.roles.remove(role);
        if !was_granted {
            return Err(KvError::RoleNotGranted);
        }
        self.with_next_revision(AuthRow::User(name, user))
    }

    fn role_add(&self, role: String) -> AuthRows {
        let roles = &self.roles;
        if role.is_empty() {
            return Err(KvError::RoleEmpty);
        }
        if roles.contains_key(&role) {
            return Err(KvError::RoleAlreadyExists);
        }
        if roles.len() >= AUTH_NAMES_MAX {
            return Err(KvError::NoSpace);
        }
        self.with_next_revision(AuthRow::Role(role, Role::default()))
    }

    fn role_delete(&self, role: String) -> AuthRows {
        if self.is_enabled() && role == ROOT_ROLE {
            return Err(KvError::InvalidAuthManagement);
        }
        self.role(&role)?;

        // Its holders lose the role, so that they do not get a later role of the same name.
        let mut rows = Vec::new();
        for name in self.holders.get(&role).into_iter().flatten() {
            let mut user = self.users[name].clone();
            user.roles.remove(&role);
            rows.push(AuthRow::User(name.clone(), user));
        }
        rows.push(AuthRow::RoleGone(role));
        rows.push(at_next_revision(self.settings));
        Ok(rows)
    }

    /// Grants a permission. If the role has one for the same range, its kind is replaced, so
    /// granting read takes write away.
    ///
    /// This differs from etcd, which compares only the first range that begins with the same key.
    /// etcd may thus add a duplicate, and leave the old permission in force.
    fn role_grant_permission(&self, role: String, permission: Permission) -> AuthRows {
        let Permission { key, range_end, .. } = &permission;
        let holds_none = matches!(Interval::new(key, range_end), Interval::Empty);
        if key.is_empty() || holds_none {
            return Err(KvError::InvalidAuthManagement);
        }

        let mut changed = self.role(&role)?.clone();
        let permissions = &mut changed.permissions;
        let same = |other: &&mut Permission| other.key == *key && other.range_end == *range_end;
        if let Some(present) = permissions.iter_mut().find(same) {
            present.kind = permission.kind;
        } else if permissions.len() >= ROLE_PERMISSIONS_MAX {
            // The limit bounds the cost of applying a change, which merges the role's ranges again.
            // The check of a request never walks this list.
            return Err(KvError::NoSpace);
        } else {
            // The list stays ordered by key, as etcd lists it.
            let at = permissions.partition_point(|other| other.key <= *key);
            permissions.insert(at, permission);
        }
        self.with_next_revision(AuthRow::Role(role, changed))
    }

    fn role_revoke_permission(&self, role: String, key: &Bytes, range_end: &Bytes) -> AuthRows {
        let mut changed = self.role(&role)?.clone();
        let before = changed.permissions.len();
        changed.permissions.retain(|other| other.key != *key || other.range_end != *range_end);
        if changed.permissions.len() == before {
            return Err(KvError::PermissionNotGranted);
        }
        self.with_next_revision(AuthRow::Role(role, changed))
    }

    fn user(&self, name: &str) -> Result<&User, KvError> {
        self.users.get(name).ok_or(KvError::UserNotFound)
    }

    fn role(&self, role: &str) -> Result<&Role, KvError> {
        self.roles.get(role).ok_or(KvError::RoleNotFound)
    }

    fn next_revision(&self) -> u64 {
        self.revision() + 1
    }

    fn with_next_revision(&self, auth_row: AuthRow) -> AuthRows {
        Ok(vec![auth_row, at_next_revision(self.settings)])
    }
}

/// The settings at the next auth revision, which every change of a user or a role must write (auth
/// invariant 1).
fn at_next_revision(settings: Settings) -> AuthRow {
    AuthRow::Settings(Settings { revision: settings.revision + 1, ..settings })
}
