//! Auth commands, the header that names a command's caller, and their encoding
//! (`docs/internals/store-format.md`).

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};

use super::command::{Command, DecodeError, Reader, field, unsigned};

/// The length of the key that signs tokens, in bytes.
pub const TOKEN_KEY_BYTES: usize = 32;

/// The bcrypt hash of a user's password. `Debug` hides it, so that it never reaches a log.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct PasswordHash(pub Bytes);

/// The key that signs the cluster's tokens. `Debug` hides it, so that it never reaches a log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct TokenKey(pub [u8; TOKEN_KEY_BYTES]);

/// What a permission allows.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum PermissionKind {
    /// Reading keys.
    Read = 0,
    /// Writing and deleting keys.
    Write = 1,
    /// Both.
    ReadWrite = 2,
}

/// A role's permission.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Permission {
    /// What it allows.
    pub kind: PermissionKind,
    /// The first key.
    pub key: Bytes,
    /// The exclusive end; empty for `key` alone, a zero byte for no end.
    pub range_end: Bytes,
}

/// The caller of a request.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AuthInfo {
    /// The user's name; empty if anonymous.
    pub user: String,
    /// The auth revision at which the caller's token was issued. The token gives no access to keys
    /// once permissions have changed since.
    pub revision: u64,
}

impl AuthInfo {
    /// An anonymous caller.
    #[must_use]
    pub fn anonymous() -> AuthInfo {
        AuthInfo::default()
    }

    /// Whether the caller is anonymous.
    #[must_use]
    pub fn is_anonymous(&self) -> bool {
        self.user.is_empty() || self.revision == 0
    }
}

/// A change to the auth state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AuthCommand {
    /// Enables authentication.
    Enable {
        /// The new token key, created by the proposing member.
        key: TokenKey,
    },
    /// Disables authentication.
    Disable,
    /// Adds a user.
    UserAdd {
        /// The user.
        name: String,
        /// The password's hash.
        password: PasswordHash,
        /// Whether the user has no password.
        no_password: bool,
    },
    /// Removes a user.
    UserDelete {
        /// The user.
        name: String,
    },
    /// Changes a user's password.
    UserChangePassword {
        /// The user.
        name: String,
        /// The password's hash.
        password: PasswordHash,
    },
    /// Grants a role to a user.
    UserGrantRole {
        /// The user.
        name: String,
        /// The role.
        role: String,
    },
    /// Revokes a role from a user.
    UserRevokeRole {
        /// The user.
        name: String,
        /// The role.
        role: String,
    },
    /// Adds a role.
    RoleAdd {
        /// The role.
        role: String,
    },
    /// Removes a role, and revokes it from all users.
    RoleDelete {
        /// The role.
        role: String,
    },
    /// Grants a permission, replacing any for the same range.
    RoleGrantPermission {
        /// The role.
        role: String,
        /// The permission.
        permission: Permission,
    },
    /// Revokes the role's permission for a range.
    RoleRevokePermission {
        /// The role.
        role: String,
        /// The range's first key.
        key: Bytes,
        /// The range's end.
        range_end: Bytes,
    },
}

/// A prefix of an encoded command that names its caller. A command has at most one, and only if
/// authentication was enabled when a member proposed it.
#[derive(Debug)]
pub struct RequestHeader;

// The first byte of each encoded command. `command.rs`, `lease.rs` and `standby.rs` have the
// others.
const TAG_REQUEST_HEADER: u8 = 24;
const TAG_ENABLE: u8 = 25;
const TAG_DISABLE: u8 = 26;
const TAG_USER_ADD: u8 = 27;
const TAG_USER_DELETE: u8 = 28;
const TAG_USER_CHANGE_PASSWORD: u8 = 29;
const TAG_USER_GRANT_ROLE: u8 = 30;
const TAG_USER_REVOKE_ROLE: u8 = 31;
const TAG_ROLE_ADD: u8 = 32;
const TAG_ROLE_DELETE: u8 = 33;
const TAG_ROLE_GRANT_PERMISSION: u8 = 34;
const TAG_ROLE_REVOKE_PERMISSION: u8 = 35;

impl RequestHeader {
    /// Whether a command begins with a header.
    #[must_use]
    pub fn is_first_of(command: &[u8]) -> bool {
        command.first() == Some(&TAG_REQUEST_HEADER)
    }

    /// The most bytes that [`RequestHeader::encode`] appends.
    #[must_use]
    pub fn bytes_max(auth_info: &AuthInfo) -> usize {
        1 + 10 + auth_info.user.len() + 10
    }

    /// Appends the header. The command must follow.
    pub fn encode(buffer: &mut BytesMut, auth_info: &AuthInfo) {
        buffer.put_u8(TAG_REQUEST_HEADER);
        field(buffer, auth_info.user.as_bytes());
        unsigned(buffer, auth_info.revision);
    }

    /// Reads the caller from the header, if the command has one.
    pub(crate) fn open<'a, T, F: Fn(&'a [u8]) -> T>(
        reader: &mut Reader<'a, F>,
    ) -> Result<Option<AuthInfo>, DecodeError> {
        if reader.peek() != Some(TAG_REQUEST_HEADER) {
            return Ok(None);
        }
        reader.byte()?;
        Ok(Some(AuthInfo { user: reader.text()?, revision: reader.unsigned()? }))
    }
}

impl AuthCommand {
    /// Decodes an auth command and its caller; `None` for other commands.
    #[must_use]
    pub fn find(command: &[u8], version: u16) -> Option<(Option<AuthInfo>, AuthCommand)> {
        let mut reader = Reader::new(command, version, |_| ()).ok()?;
        if reader.peek() == Some(TAG_REQUEST_HEADER) {
            reader.byte().ok()?;
            reader.slice().ok()?;
            reader.unsigned().ok()?;
        }
        reader.peek().filter(|tag| AuthCommand::has_tag(*tag))?;
        match Command::decode_copied(command, version).ok()? {
            Command::Auth(change) => Some((None, change)),
            Command::Authenticated(auth_info, command) => match *command {
                Command::Auth(change) => Some((Some(auth_info), change)),
                _ => None,
            },
            _ => None,
        }
    }

    pub(crate) fn has_tag(tag: u8) -> bool {
        (TAG_ENABLE..=TAG_ROLE_REVOKE_PERMISSION).contains(&tag)
    }

    pub(crate) fn encode_into(&self, buffer: &mut BytesMut) {
        let mut put = |tag: u8, fields: &[&[u8]]| {
            buffer.put_u8(tag);
            fields.iter().for_each(|bytes| field(buffer, bytes));
        };
        match self {
            AuthCommand::Enable { key } => put(TAG_ENABLE, &[&key.0]),
            AuthCommand::Disable => put(TAG_DISABLE, &[]),
            AuthCommand::UserAdd { name, password, no_password } => {
                put(TAG_USER_ADD, &[name.as_bytes(), &password.0]);
                buffer.put_u8(u8::from(*no_password));
            }
            AuthCommand::UserDelete { name } => put(TAG_USER_DELETE, &[name.as_bytes()]),
            AuthCommand::UserChangePassword { name, password } => {
                put(TAG_USER_CHANGE_PASSWORD, &[name.as_bytes(), &password.0]);
            }
            AuthCommand::UserGrantRole { name, role } => {
                put(TAG_USER_GRANT_ROLE, &[name.as_bytes(), role.as_bytes()]);
            }
            AuthCommand::UserRevokeRole { name, role } => {
                put(TAG_USER_REVOKE_ROLE, &[name.as_bytes(), role.as_bytes()]);
            }
            AuthCommand::RoleAdd { role } => put(TAG_ROLE_ADD, &[role.as_bytes()]),
            AuthCommand::RoleDelete { role } => put(TAG_ROLE_DELETE, &[role.as_bytes()]),
            AuthCommand::RoleGrantPermission { role, permission } => {
                put(TAG_ROLE_GRANT_PERMISSION, &[role.as_bytes()]);
                permission.encode(buffer);
            }
            AuthCommand::RoleRevokePermission { role, key, range_end } => {
                put(TAG_ROLE_REVOKE_PERMISSION, &[role.as_bytes(), key, range_end]);
            }
        }
    }

    /// Reads the command that follows a tag for which [`AuthCommand::has_tag`] holds.
    pub(crate) fn decode<'a, F: Fn(&'a [u8]) -> Bytes>(
        tag: u8,
        reader: &mut Reader<'a, F>,
    ) -> Result<AuthCommand, DecodeError> {
        Ok(match tag {
            TAG_ENABLE => AuthCommand::Enable { key: TokenKey::of(reader.slice()?)? },
            TAG_DISABLE => AuthCommand::Disable,
            TAG_USER_ADD => AuthCommand::UserAdd {
                name: reader.text()?,
                password: PasswordHash(reader.field()?),
                no_password: reader.bits(1)? != 0,
            },
            TAG_USER_DELETE => AuthCommand::UserDelete { name: reader.text()? },
            TAG_USER_CHANGE_PASSWORD => AuthCommand::UserChangePassword {
                name: reader.text()?,
                password: PasswordHash(reader.field()?),
            },
            TAG_USER_GRANT_ROLE => {
                AuthCommand::UserGrantRole { name: reader.text()?, role: reader.text()? }
            }
            TAG_USER_REVOKE_ROLE => {
                AuthCommand::UserRevokeRole { name: reader.text()?, role: reader.text()? }
            }
            TAG_ROLE_ADD => AuthCommand::RoleAdd { role: reader.text()? },
            TAG_ROLE_DELETE => AuthCommand::RoleDelete { role: reader.text()? },
            TAG_ROLE_GRANT_PERMISSION => AuthCommand::RoleGrantPermission {
                role: reader.text()?,
                permission: Permission::decode(reader)?,
            },
            TAG_ROLE_REVOKE_PERMISSION => AuthCommand::RoleRevokePermission {
                role: reader.text()?,
                key: reader.field()?,
                range_end: reader.field()?,
            },
            other => return Err(DecodeError::Tag(other)),
        })
    }
}

impl Permission {
    pub(crate) fn encode(&self, buffer: &mut BytesMut) {
        buffer.put_u8(self.kind as u8);
        field(buffer, &self.key);
        field(buffer, &self.range_end);
    }

    pub(crate) fn decode<'a, F: Fn(&'a [u8]) -> Bytes>(
        reader: &mut Reader<'a, F>,
    ) -> Result<Permission, DecodeError> {
        let kind = PermissionKind::of(reader.byte()?)?;
        Ok(Permission { kind, key: reader.field()?, range_end: reader.field()? })
    }
}

impl PermissionKind {
    /// Converts etcd's `authpb.Permission.Type`.
    ///
    /// # Errors
    /// The number is unknown.
    pub fn of(number: u8) -> Result<PermissionKind, DecodeError> {
        match number {
            0 => Ok(PermissionKind::Read),
            1 => Ok(PermissionKind::Write),
            2 => Ok(PermissionKind::ReadWrite),
            other => Err(DecodeError::Tag(other)),
        }
    }
}

impl TokenKey {
    pub(crate) fn of(bytes: &[u8]) -> Result<TokenKey, DecodeError> {
        <[u8; TOKEN_KEY_BYTES]>::try_from(bytes).map(TokenKey).map_err(|_| DecodeError::Short)
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "PasswordHash(none)" } else { "PasswordHash(***)" })
    }
}

impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenKey(***)")
    }
}
