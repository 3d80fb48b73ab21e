//! Converts users and roles from and to etcd's buckets.

use std::collections::BTreeMap;

use bytes::Bytes;
use jangada_kv::auth::{Auth, AuthParts, PasswordHash, Permission, PermissionKind, Role, User};
use prost::Message;

use crate::proto::authpb;

const ENABLED: &[u8] = b"authEnabled";
const REVISION: &[u8] = b"authRevision";

/// The keys and values of a bucket, sorted by key.
pub(crate) type Entries = Vec<(Vec<u8>, Vec<u8>)>;

/// The entries of the bucket `auth`; none if authentication was never touched.
pub(crate) fn settings(auth: &Auth) -> Entries {
    if *auth == Auth::default() {
        return Vec::new();
    }
    let enabled = vec![u8::from(auth.is_enabled())];
    let revision = auth.revision().to_be_bytes().to_vec();
    vec![(ENABLED.to_vec(), enabled), (REVISION.to_vec(), revision)]
}

/// The entries of the bucket `authRoles`.
pub(crate) fn roles(auth: &Auth) -> Entries {
    let entry = |(name, role): (&String, &Role)| {
        let permission = |permission: &Permission| authpb::Permission {
            perm_type: match permission.kind {
                PermissionKind::Read => authpb::permission::Type::Read,
                PermissionKind::Write => authpb::permission::Type::Write,
                PermissionKind::ReadWrite => authpb::permission::Type::Readwrite,
            }
            .into(),
            key: permission.key.clone(),
            range_end: permission.range_end.clone(),
        };
        let key_permission = role.permissions.iter().map(permission).collect();
        let row = authpb::Role { name: Bytes::copy_from_slice(name.as_bytes()), key_permission };
        (name.clone().into_bytes(), row.encode_to_vec())
    };
    auth.roles().iter().map(entry).collect()
}

/// The entries of the bucket `authUsers`.
pub(crate) fn users(auth: &Auth) -> Entries {
    let entry = |(name, user): (&String, &User)| {
        let row = authpb::User {
            name: Bytes::copy_from_slice(name.as_bytes()),
            password: user.password.0.clone(),
            roles: user.roles.iter().cloned().collect(),
            options: Some(authpb::UserAddOptions { no_password: user.no_password }),
        };
        (name.clone().into_bytes(), row.encode_to_vec())
    };
    auth.users().iter().map(entry).collect()
}

/// An entry that cannot be decoded.
#[derive(Debug)]
pub struct MalformedEntry {
    /// The bucket.
    pub bucket: &'static str,
    /// What is wrong.
    pub problem: String,
}

/// Collects users and roles from their buckets. Each step fails on a malformed entry.
#[derive(Debug, Default)]
pub struct AuthReader {
    enabled: bool,
    revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
}

impl AuthReader {
    /// Takes an entry of the bucket `auth`.
    pub fn setting(&mut self, key: &[u8], value: &[u8]) -> Result<(), MalformedEntry> {
        match key {
            ENABLED => self.enabled = value == [1],
            REVISION => {
                let revision =
                    value.try_into().map_err(|_| bad("auth", "a number is truncated"))?;
                self.revision = u64::from_be_bytes(revision);
            }
            _ => {}
        }
        Ok(())
    }

    /// Takes a value of the bucket `authUsers`.
    pub fn user(&mut self, value: &[u8]) -> Result<(), MalformedEntry> {
        let row = authpb::User::decode(value).map_err(|_| bad("authUsers", "malformed user"))?;
        let name = name_of("authUsers", &row.name)?;
        let user = User {
            password: PasswordHash(row.password),
            no_password: row.options.is_some_and(|options| options.no_password),
            generation: 0,
            roles: row.roles.into_iter().collect(),
        };
        self.users.insert(name, user);
        Ok(())
    }

    /// Takes a value of the bucket `authRoles`.
    pub fn role(&mut self, value: &[u8]) -> Result<(), MalformedEntry> {
        let row = authpb::Role::decode(value).map_err(|_| bad("authRoles", "malformed role"))?;
        let name = name_of("authRoles", &row.name)?;
        let permission = |permission: authpb::Permission| {
            let kind = match permission.perm_type() {
                authpb::permission::Type::Read => PermissionKind::Read,
                authpb::permission::Type::Write => PermissionKind::Write,
                authpb::permission::Type::Readwrite => PermissionKind::ReadWrite,
            };
            Permission { kind, key: permission.key, range_end: permission.range_end }
        };
        let permissions = row.key_permission.into_iter().map(permission).collect();
        self.roles.insert(name, Role { permissions });
        Ok(())
    }

    /// Returns the users and roles. The file holds no key for tokens, so that a copy of it cannot
    /// be used to forge one. Old tokens therefore become invalid.
    pub fn finish(mut self) -> Result<Auth, MalformedEntry> {
        let AuthReader { enabled, revision, .. } = self;
        for user in self.users.values_mut() {
            user.generation = revision;
        }
        let parts =
            AuthParts { enabled, revision, key: None, users: self.users, roles: self.roles };
        Auth::of_parts(parts).map_err(|problem| bad("auth", problem))
    }
}

fn name_of(bucket: &'static str, name: &Bytes) -> Result<String, MalformedEntry> {
    String::from_utf8(name.to_vec()).map_err(|_| bad(bucket, "a name is not UTF-8"))
}

fn bad(bucket: &'static str, problem: &str) -> MalformedEntry {
    MalformedEntry { bucket, problem: problem.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_and_roles_round_trip_through_etcds_buckets() {
        let permission = |kind, key: &'static str, end: &'static str| Permission {
            kind,
            key: Bytes::from_static(key.as_bytes()),
            range_end: Bytes::from_static(end.as_bytes()),
        };
        let permissions = vec![
            permission(PermissionKind::Read, "a", ""),
            permission(PermissionKind::Write, "b", "\0"),
            permission(PermissionKind::ReadWrite, "c", "d"),
        ];
        let roles = BTreeMap::from([("r".to_owned(), Role { permissions })]);
        let user = |password: &'static [u8], roles: &[&str]| User {
            password: PasswordHash(Bytes::from_static(password)),
            no_password: password.is_empty(),
            generation: 9,
            roles: roles.iter().map(|role| (*role).to_owned()).collect(),
        };
        let users = [("root", user(b"$2a$10$x", &["root"])), ("u", user(b"", &["r", "gone"]))];
        let users = users.map(|(name, user)| (name.to_owned(), user)).into();
        let parts = AuthParts { enabled: true, revision: 9, key: None, users, roles };
        let auth = Auth::of_parts(parts).expect("it is sound");
        let mut found = AuthReader::default();
        for (key, value) in settings(&auth) {
            found.setting(&key, &value).expect("it is one");
        }
        roles_and_users(&auth, &mut found);
        assert_eq!(found.finish().expect("it is sound"), auth);
        assert_eq!(settings(&Auth::default()), []);
    }

    fn roles_and_users(auth: &Auth, found: &mut AuthReader) {
        roles(auth).iter().for_each(|(_, value)| found.role(value).expect("it is one"));
        users(auth).iter().for_each(|(_, value)| found.user(value).expect("it is one"));
    }

    #[test]
    fn malformed_users_and_roles_are_rejected() {
        let mut found = AuthReader::default();
        assert!(found.user(b"\xff").is_err() && found.role(b"\xff").is_err());
        assert!(found.user(b"\x0a\x01\xff").is_err(), "a name is text");
        assert!(found.setting(REVISION, b"short").is_err());
        found.setting(ENABLED, &[1]).expect("it is one");
        assert!(found.finish().is_err(), "there is no root");
    }
}
