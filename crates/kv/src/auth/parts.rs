//! Validates users and roles that come from another store, such as a snapshot of etcd.

use std::collections::BTreeMap;

use super::{AUTH_NAMES_MAX, Auth, AuthRow, ROLE_PERMISSIONS_MAX, ROOT_USER, Role, Settings, User};
use crate::data::auth::TokenKey;

/// Users, roles and auth settings.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AuthParts {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The auth revision, raised to 1 if lower.
    pub revision: u64,
    /// The key that signs tokens. If missing, the first login creates it.
    pub key: Option<TokenKey>,
    /// The users, by name.
    pub users: BTreeMap<String, User>,
    /// The roles, by name.
    pub roles: BTreeMap<String, Role>,
}

impl Auth {
    /// Builds the state from its parts.
    ///
    /// # Errors
    /// Root is missing, or a limit is exceeded.
    pub fn of_parts(parts: AuthParts) -> Result<Auth, &'static str> {
        let AuthParts { enabled, revision, key, users, roles } = parts;
        if users.len().max(roles.len()) > AUTH_NAMES_MAX {
            return Err("there are too many users or roles");
        }
        if roles.values().any(|role| role.permissions.len() > ROLE_PERMISSIONS_MAX) {
            return Err("a role has too many permissions");
        }

        // Without `root`, nobody could manage users or disable authentication again.
        let has_root = users.get(ROOT_USER).is_some_and(User::is_root);
        if enabled && !has_root {
            return Err("authentication needs a user root with the role root"); // auth invariant 3
        }

        // The other store may have no auth revision yet, whereas ours starts at 1.
        let mut auth = Auth::default();
        let revision = revision.max(auth.revision());
        auth.apply_row(&AuthRow::Settings(Settings { enabled, revision, key }));
        for (name, role) in roles {
            auth.apply_row(&AuthRow::Role(name, role));
        }
        for (name, user) in users {
            auth.apply_row(&AuthRow::User(name, user));
        }
        Ok(auth)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enabled_authentication_requires_root() {
        let key = Some(TokenKey([1; super::super::TOKEN_KEY_BYTES]));
        let root = User { roles: ["root".to_owned()].into(), ..User::default() };
        let users = BTreeMap::from([("root".to_owned(), root)]);
        let parts = AuthParts { enabled: true, revision: 7, key, users, ..AuthParts::default() };
        let auth = Auth::of_parts(parts.clone()).expect("root is there");
        assert_eq!((auth.is_enabled(), auth.revision(), auth.users().len()), (true, 7, 1));
        let bad = AuthParts { users: BTreeMap::new(), ..parts };
        assert!(Auth::of_parts(bad.clone()).is_err(), "{bad:?}");
        let unused = AuthParts { enabled: false, ..bad };
        assert!(Auth::of_parts(unused).is_ok(), "as long as authentication is disabled");
    }
}
