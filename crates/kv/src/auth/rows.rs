//! The rows of users, roles and settings (`docs/internals/store-format.md`).
//!
//! A *row* is a key and a value in the storage engine. Each user and each role has one, and the
//! settings have one.
//!
//! Invariants:
//! 1. A row decodes to what was encoded. Invalid bytes are rejected.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};

use super::{Auth, Role, User};
use crate::data::auth::{PasswordHash, Permission, TokenKey};
use crate::data::command::{COMMAND_VERSION, DecodeError, Reader, field, unsigned};

/// The auth revision before any change, as in etcd.
const FIRST_REVISION: u64 = 1;

/// Whether authentication is enabled, the auth revision, and the key that signs tokens.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Settings {
    pub(crate) enabled: bool,
    pub(crate) revision: u64,
    pub(crate) key: Option<TokenKey>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings { enabled: false, revision: FIRST_REVISION, key: None }
    }
}

/// A change of one row, as the engine, snapshots and the running hash take it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum AuthRow {
    Settings(Settings),
    User(String, User),
    UserGone(String),
    Role(String, Role),
    RoleGone(String),
}

// The first byte of a row's key. A user's or role's name follows it.
const SETTINGS: u8 = b's';
const USER: u8 = b'u';
const ROLE: u8 = b'r';

/// The flag in a user's row that says that the user has no password.
const NO_PASSWORD: u8 = 1;

impl AuthRow {
    pub(crate) fn row_key(&self) -> Bytes {
        let (kind, name) = match self {
            AuthRow::Settings(_) => (SETTINGS, ""),
            AuthRow::User(name, _) | AuthRow::UserGone(name) => (USER, &name[..]),
            AuthRow::Role(name, _) | AuthRow::RoleGone(name) => (ROLE, &name[..]),
        };
        let mut key = BytesMut::with_capacity(1 + name.len());
        key.put_u8(kind);
        key.put_slice(name.as_bytes());
        key.freeze()
    }

    /// The row's bytes; `None` if the row is deleted.
    pub(crate) fn row(&self) -> Option<Bytes> {
        let mut row = BytesMut::new();
        match self {
            AuthRow::Settings(settings) => {
                row.put_u8(u8::from(settings.enabled));
                unsigned(&mut row, settings.revision);
                field(&mut row, settings.key.as_ref().map_or(&[][..], |key| &key.0));
            }
            AuthRow::User(_, user) => {
                row.put_u8(if user.no_password { NO_PASSWORD } else { 0 });
                unsigned(&mut row, user.generation);
                field(&mut row, &user.password.0);
                unsigned(&mut row, user.roles.len() as u64);
                user.roles.iter().for_each(|role| field(&mut row, role.as_bytes()));
            }
            AuthRow::Role(_, role) => {
                unsigned(&mut row, role.permissions.len() as u64);
                role.permissions.iter().for_each(|permission| permission.encode(&mut row));
            }
            AuthRow::UserGone(_) | AuthRow::RoleGone(_) => return None,
        }
        Some(row.freeze())
    }

    /// What this change adds to the *running hash*: the hash of all applied changes, which members
    /// compare to detect that their states differ.
    pub(crate) fn digest(&self) -> u64 {
        // The key's checksum fills the upper half, and the row's the lower. A deletion counts as a
        // value that no 32-bit checksum has, so it differs from every write of that key.
        let row = self.row();
        let row = row.as_ref().map_or(u64::MAX, |row| u64::from(crc32c::crc32c(row)));
        row ^ u64::from(crc32c::crc32c(&self.row_key())) << 32
    }

    pub(crate) fn decode(row_key: &[u8], row: &[u8]) -> Result<AuthRow, DecodeError> {
        let (&kind, name) = row_key.split_first().ok_or(DecodeError::Short)?;
        let name = std::str::from_utf8(name).map_err(|_| DecodeError::Text)?.to_owned();
        let mut reader = Reader::new(row, COMMAND_VERSION, Bytes::copy_from_slice)?;
        let auth_row = match kind {
            SETTINGS if name.is_empty() => AuthRow::Settings(Settings {
                enabled: reader.bits(1)? != 0,
                revision: reader.unsigned()?,
                // A state that was imported, or never had authentication, has no key.
                key: match reader.slice()? {
                    [] => None,
                    key => Some(TokenKey::of(key)?),
                },
            }),
            USER => {
                let no_password = reader.bits(NO_PASSWORD)? != 0;
                let generation = reader.unsigned()?;
                let password = PasswordHash(reader.field()?);
                let mut roles = BTreeSet::new();
                for _ in 0..reader.count()? {
                    roles.insert(reader.text()?);
                }
                AuthRow::User(name, User { password, no_password, generation, roles })
            }
            ROLE => {
                let count = reader.count()?;
                let permissions = (0..count).map(|_| Permission::decode(&mut reader));
                let permissions = permissions.collect::<Result<_, _>>()?;
                AuthRow::Role(name, Role { permissions })
            }
            other => return Err(DecodeError::Tag(other)),
        };
        reader.finish()?;
        Ok(auth_row)
    }
}

impl Auth {
    pub(crate) fn rows(&self) -> impl Iterator<Item = AuthRow> + '_ {
        let users = self.users.iter();
        let users = users.map(|(name, user)| AuthRow::User(name.clone(), user.clone()));
        let roles = self.roles.iter();
        let roles = roles.map(|(name, role)| AuthRow::Role(name.clone(), role.clone()));
        std::iter::once(AuthRow::Settings(self.settings)).chain(roles).chain(users)
    }

    /// Builds the state from its rows, which may come in any order.
    pub(crate) fn of_rows<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        rows: impl IntoIterator<Item = (K, V)>,
    ) -> Result<Auth, DecodeError> {
        let mut auth = Auth::default();
        for (row_key, row) in rows {
            let auth_row = AuthRow::decode(row_key.as_ref(), row.as_ref())?;
            // The auth revision starts at 1 and never falls, so a lower one shows a damaged row.
            // `apply_row` would panic on it.
            if let AuthRow::Settings(settings) = &auth_row
                && settings.revision < auth.settings.revision
            {
                return Err(DecodeError::Number);
            }
            auth.apply_row(&auth_row);
        }
        Ok(auth)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::auth::{PermissionKind, TOKEN_KEY_BYTES};

    #[test]
    fn auth_state_round_trips_through_its_rows() {
        let mut auth = Auth::default();
        let key = Some(TokenKey([7; TOKEN_KEY_BYTES]));
        auth.apply_row(&AuthRow::Settings(Settings { enabled: true, revision: 9, key }));
        let permission = Permission {
            kind: PermissionKind::ReadWrite,
            key: Bytes::from_static(b"a"),
            range_end: Bytes::from_static(b"\0"),
        };
        auth.apply_row(&AuthRow::Role("r".to_owned(), Role { permissions: vec![permission] }));
        auth.apply_row(&AuthRow::Role("gone".to_owned(), Role::default()));
        auth.apply_row(&AuthRow::RoleGone("gone".to_owned()));
        let password = PasswordHash(Bytes::from_static(b"hash"));
        let roles = ["r".to_owned(), "root".to_owned()].into();
        let user = User { password, no_password: false, generation: 4, roles };
        auth.apply_row(&AuthRow::User("u".to_owned(), user));
        let rows: Vec<_> = auth
            .rows()
            .map(|auth_row| {
                (auth_row.row_key(), auth_row.row().expect("a row that is there has a value"))
            })
            .collect();
        assert_eq!(Auth::of_rows(rows.iter().cloned()), Ok(auth.clone()));
        assert_eq!(Auth::of_rows(rows.into_iter().rev()), Ok(auth));
    }

    #[test]
    fn malformed_auth_rows_are_rejected() {
        let decode = AuthRow::decode;
        assert_eq!(decode(b"", b""), Err(DecodeError::Short));
        assert_eq!(decode(b"x", b""), Err(DecodeError::Tag(b'x')));
        assert_eq!(decode(b"s", b"\x02\x01\x00"), Err(DecodeError::Tag(2)));
        assert_eq!(decode(b"s", b"\x01\x01\x01k"), Err(DecodeError::Short));
        assert_eq!(decode(b"s", b"\x01\x01\x00\x00"), Err(DecodeError::Trailing));
        assert_eq!(decode(b"u\xff", b""), Err(DecodeError::Text));
        assert_eq!(Auth::of_rows([(b"s", b"\x01\x00\x00")]), Err(DecodeError::Number));
    }

    #[test]
    fn secrets_are_not_printed() {
        let settings = Settings { enabled: true, revision: 1, key: Some(TokenKey([65; 32])) };
        let password = PasswordHash(Bytes::from_static(b"$2a$10$abc"));
        let user = User { password, ..User::default() };
        let printed = format!("{settings:?} {:?}", AuthRow::User("u".to_owned(), user));
        assert!(!printed.contains("65") && !printed.contains("$2a"), "{printed}");
    }
}
