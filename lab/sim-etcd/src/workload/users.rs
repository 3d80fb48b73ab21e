//! The model of users, roles and permissions.
//!
//! It follows etcd's rules and shares no code with `jangada_kv::auth`. [`super::model`] decides
//! which parts of a request to check.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use jangada_etcd::errors::ApiError;
use jangada_etcd::methods::Method;
use jangada_etcd::proto::authpb;
use jangada_etcd::proto::etcdserverpb as pb;
use jangada_sim::choices::Choices;
use prost::Message;

use super::credentials::{Credential, Token};
use super::key_range::contains;

/// The user that must exist before authentication can be enabled, and the role with all
/// permissions.
pub const ROOT: &str = "root";

/// The ordinary users. There are few users and roles, so that each is created and removed often.
const NAMES: [&str; 2] = ["ann", "bob"];
const ROLES: [&str; 2] = ["readers", "writers"];

/// The passwords. One of them is empty.
pub const PASSWORDS: [&str; 3] = ["one", "two", ""];

/// The key ranges of permissions, some of which overlap or adjoin.
const RANGES: [(&[u8], &[u8]); 6] = [
    (b"key-", b"key."),
    (b"key-00", b"key-10"),
    (b"key-10", b"key-20"),
    (b"\0", b"\0"),
    (b"a", b"d"),
    (b"key-01", b""),
];

/// An administrator's request.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "each is the request of its name")]
pub enum Change {
    Enable,
    Disable,
    /// The password is `None` for a user that authenticates only with certificates.
    UserAdd(String, Option<&'static str>),
    UserDelete(String),
    UserChangePassword(String, &'static str),
    UserGrantRole(String, String),
    UserRevokeRole(String, String),
    RoleAdd(String),
    RoleDelete(String),
    RoleGrant(String, Grant),
    RoleRevoke(String, Bytes, Bytes),
}

/// A permission as it was granted.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Grant {
    /// The first key.
    pub key: Bytes,
    /// The end of the range in the API's form.
    pub range_end: Bytes,
    /// 0 for reading, 1 for writing, 2 for both.
    pub kind: i32,
}

/// The user of a request, with the auth revision at which its permissions are checked.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Caller {
    /// The name; empty for an anonymous request.
    pub name: String,
    /// The auth revision; 0 for an anonymous request.
    pub revision: u64,
}

/// A read of users or roles.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AuthRead {
    /// Whether authentication is enabled, and the auth revision.
    Status,
    /// All users.
    Users,
    /// A user's roles.
    User(String),
    /// All roles.
    Roles,
    /// The permissions of a role.
    Role(String),
}

/// A user.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct User {
    /// The roles.
    pub roles: BTreeSet<String>,
    /// The password, if there is one.
    pub password: Option<&'static str>,
    /// The auth revision at which the user was created or last got a password. Earlier tokens are
    /// invalid.
    pub since: u64,
}

/// What a request needs before it is processed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Needs {
    /// An authenticated user.
    Known,
    /// The role `root`.
    Root,
}

/// The users, their roles, and whether authentication is enabled.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Users {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The auth revision.
    pub revision: u64,
    /// How often authentication was enabled.
    pub uses: u64,
    /// Each user.
    pub users: BTreeMap<String, User>,
    /// The permissions of each role.
    pub roles: BTreeMap<String, BTreeSet<Grant>>,
}

impl Default for Users {
    fn default() -> Users {
        let (users, roles) = Default::default();
        Users { enabled: false, revision: 1, uses: 0, users, roles }
    }
}

impl Caller {
    pub(super) fn is_anonymous(&self) -> bool {
        self.name.is_empty() || self.revision == 0
    }
}

impl Users {
    /// The user of a credential, according to a member with this state.
    ///
    /// # Errors
    /// If the token is invalid.
    pub fn identify(&self, credential: &Credential) -> Result<Caller, ApiError> {
        match credential {
            _ if !self.enabled => Ok(Caller::default()),
            Credential::Token(token) if !self.accepts(token) => Err(ApiError::InvalidAuthToken),
            Credential::Nothing => Ok(Caller::default()),
            Credential::Certificate(_) | Credential::Token(_) => {
                Ok(Caller { name: credential.name().to_owned(), revision: self.revision })
            }
        }
    }

    /// Whether a token is valid, apart from its age.
    #[must_use]
    pub fn accepts(&self, token: &Token) -> bool {
        let user = self.users.get(&token.name);
        let same = user.is_some_and(|user| user.since == token.since);
        self.enabled && self.uses == token.uses && same
    }

    /// Whether a token no longer identifies its user: the password was changed, the user was
    /// deleted, or the token was never issued.
    #[must_use]
    pub fn has_revoked(&self, credential: &Credential) -> bool {
        let Credential::Token(token) = credential else { return false };
        let same = self.users.get(&token.name).is_some_and(|user| user.since == token.since);
        self.enabled && (!same || self.uses < token.uses)
    }

    /// Checks a login.
    ///
    /// # Errors
    /// As the API's.
    pub fn log_in(&self, name: &str, password: &str) -> Result<(), ApiError> {
        if !self.enabled {
            return Err(ApiError::AuthNotEnabled);
        }
        let user = self.users.get(name).ok_or(ApiError::AuthFailed)?;
        if user.password == Some(password) { Ok(()) } else { Err(ApiError::AuthFailed) }
    }

    /// Checks whether a user may read users or roles.
    ///
    /// # Errors
    /// As the API's.
    pub fn check_auth_read(&self, caller: &Caller, read: &AuthRead) -> Result<(), ApiError> {
        let own = self.users.get(&caller.name).filter(|_| !caller.is_anonymous());
        let may = match read {
            AuthRead::User(name) => *name == caller.name && !caller.is_anonymous(),
            AuthRead::Role(role) => own.is_some_and(|own| own.roles.contains(role)),
            // Since etcd 3.7, a client may ask whether it has to log in.
            AuthRead::Status => true,
            AuthRead::Users | AuthRead::Roles => false,
        };
        if may { Ok(()) } else { self.check(caller, Needs::Root) }
    }

    /// Checks a request's user.
    ///
    /// # Errors
    /// As the API's.
    pub fn check(&self, caller: &Caller, needs: Needs) -> Result<(), ApiError> {
        match needs {
            _ if !self.enabled => Ok(()),
            _ if caller.is_anonymous() => Err(ApiError::UserEmpty),
            Needs::Known => Ok(()),
            Needs::Root => match self.users.get(&caller.name) {
                None => Err(ApiError::UserNotFound),
                Some(user) if caller.revision < user.since => Err(ApiError::AuthOldRevision),
                Some(user) if user.roles.contains(ROOT) => Ok(()),
                Some(_) => Err(ApiError::PermissionDenied),
            },
        }
    }

    /// As [`Users::check`], for the check before a request is proposed or answered. It also
    /// requires that the user exists.
    ///
    /// # Errors
    /// As the API's.
    pub fn admit(&self, caller: &Caller, needs: Needs) -> Result<(), ApiError> {
        self.check(caller, needs)?;
        let is_user = !self.enabled || self.users.contains_key(&caller.name);
        if is_user { Ok(()) } else { Err(ApiError::UserNotFound) }
    }

    /// The user of an existing stream. The token may have expired, as long as the user has the same
    /// password.
    ///
    /// # Errors
    /// If the user was changed or deleted.
    pub fn recognise(&self, credential: &Credential) -> Result<Caller, ApiError> {
        match credential {
            Credential::Token(token) if self.enabled => {
                let user = self.users.get(&token.name).filter(|user| user.since == token.since);
                user.ok_or(ApiError::InvalidAuthToken)?;
                Ok(Caller { name: token.name.clone(), revision: self.revision })
            }
            _ => self.identify(credential),
        }
    }

    /// Checks whether a user may read a range, or write it.
    ///
    /// # Errors
    /// As the API's.
    pub fn check_range(
        &self,
        caller: &Caller,
        writes: bool,
        key: &Bytes,
        range_end: &Bytes,
    ) -> Result<(), ApiError> {
        if !self.enabled {
            return Ok(());
        }
        if caller.is_anonymous() {
            return Err(ApiError::UserEmpty);
        }
        if caller.revision < self.revision {
            return Err(ApiError::AuthOldRevision);
        }
        let User { roles, .. } = self.users.get(&caller.name).ok_or(ApiError::PermissionDenied)?;
        let grants = roles.iter().filter_map(|role| self.roles.get(role)).flatten();
        let other = i32::from(!writes);
        let grants: Vec<&Grant> = grants.filter(|grant| grant.kind != other).collect();
        let may = roles.contains(ROOT) || covers(&grants, key, range_end);
        if may { Ok(()) } else { Err(ApiError::PermissionDenied) }
    }

    /// Applies a change, without a permission check.
    ///
    /// # Errors
    /// As the API's; nothing has changed.
    pub fn change(&mut self, change: &Change) -> Result<(), ApiError> {
        let known = |there: bool, error| if there { Ok(()) } else { Err(error) };
        let next = self.revision + 1;
        let changed = match change {
            Change::Enable if self.enabled => false,
            Change::Enable => {
                self.enable()?;
                false
            }
            Change::Disable => std::mem::take(&mut self.enabled),
            Change::UserAdd(name, password) => {
                known(!self.users.contains_key(name), ApiError::UserAlreadyExists)?;
                let user = User { password: *password, since: next, ..User::default() };
                self.users.insert(name.clone(), user);
                true
            }
            Change::UserChangePassword(name, password) => {
                let user = self.users.get_mut(name).ok_or(ApiError::UserNotFound)?;
                // A user without a password stays without one.
                user.password = user.password.map(|_| *password);
                user.since = next;
                true
            }
            Change::UserDelete(name) => {
                known(!self.enabled || name != ROOT, ApiError::InvalidAuthManagement)?;
                self.users.remove(name).ok_or(ApiError::UserNotFound)?;
                true
            }
            Change::UserGrantRole(name, role) => {
                let there = role == ROOT || self.roles.contains_key(role);
                let user = self.users.get_mut(name).ok_or(ApiError::UserNotFound)?;
                known(there, ApiError::RoleNotFound)?;
                user.roles.insert(role.clone())
            }
            Change::UserRevokeRole(name, role) => {
                let needed = self.enabled && name == ROOT && role == ROOT;
                known(!needed, ApiError::InvalidAuthManagement)?;
                let user = self.users.get_mut(name).ok_or(ApiError::UserNotFound)?;
                known(user.roles.remove(role), ApiError::RoleNotGranted)?;
                true
            }
            Change::RoleAdd(role) => {
                known(!self.roles.contains_key(role), ApiError::RoleAlreadyExists)?;
                self.roles.insert(role.clone(), BTreeSet::new());
                true
            }
            Change::RoleDelete(role) => {
                self.roles.remove(role).ok_or(ApiError::RoleNotFound)?;
                for user in self.users.values_mut() {
                    user.roles.remove(role);
                }
                true
            }
            Change::RoleGrant(role, grant) => {
                let grants = self.roles.get_mut(role).ok_or(ApiError::RoleNotFound)?;
                grants.retain(|other| !other.is_of(&grant.key, &grant.range_end));
                grants.insert(grant.clone());
                true
            }
            Change::RoleRevoke(role, key, range_end) => {
                let grants = self.roles.get_mut(role).ok_or(ApiError::RoleNotFound)?;
                let before = grants.len();
                grants.retain(|grant| !grant.is_of(key, range_end));
                known(grants.len() < before, ApiError::PermissionNotGranted)?;
                true
            }
        };
        self.revision += u64::from(changed);
        Ok(())
    }

    fn enable(&mut self) -> Result<(), ApiError> {
        let root = self.users.get(ROOT).ok_or(ApiError::RootUserNotExist)?;
        if !root.roles.contains(ROOT) {
            return Err(ApiError::RootRoleNotExist);
        }
        // The auth revision does not change.
        self.enabled = true;
        self.uses += 1;
        Ok(())
    }
}

impl Grant {
    fn is_of(&self, key: &Bytes, range_end: &Bytes) -> bool {
        self.key == *key && self.range_end == *range_end
    }

    /// The first key after the range; `None` if it has no end.
    fn exclusive_end(&self) -> Option<Bytes> {
        match self.range_end.as_ref() {
            b"" => Some([&self.key[..], b"\0"].concat().into()),
            b"\0" => None,
            _ => Some(self.range_end.clone()),
        }
    }
}

/// Whether the grants together cover a range. An empty range counts as its first key.
fn covers(grants: &[&Grant], key: &Bytes, range_end: &Bytes) -> bool {
    let holds = |at: &Bytes| -> Vec<&&Grant> {
        grants.iter().filter(|grant| contains(&grant.key, &grant.range_end, at)).collect()
    };
    let open = range_end.as_ref() == b"\0";
    if !open && range_end <= key {
        return !holds(key).is_empty();
    }
    let mut at = key.clone();
    loop {
        let mut behind = Vec::new();
        for grant in holds(&at) {
            let Some(end) = grant.exclusive_end() else { return true };
            behind.push(end);
        }
        let Some(furthest) = behind.into_iter().max() else { return false };
        if !open && *range_end <= furthest {
            return true;
        }
        at = furthest;
    }
}

impl Change {
    /// The API method.
    #[must_use]
    pub fn method(&self) -> Method {
        match self {
            Change::Enable => Method::AuthEnable,
            Change::Disable => Method::AuthDisable,
            Change::UserAdd(..) => Method::UserAdd,
            Change::UserChangePassword(..) => Method::UserChangePassword,
            Change::UserDelete(_) => Method::UserDelete,
            Change::UserGrantRole(..) => Method::UserGrantRole,
            Change::UserRevokeRole(..) => Method::UserRevokeRole,
            Change::RoleAdd(_) => Method::RoleAdd,
            Change::RoleDelete(_) => Method::RoleDelete,
            Change::RoleGrant(..) => Method::RoleGrantPermission,
            Change::RoleRevoke(..) => Method::RoleRevokePermission,
        }
    }

    /// Whether the request needs a password hash. The server computes one only for the user `root`.
    #[must_use]
    pub fn has_password(&self) -> bool {
        matches!(self, Change::UserAdd(_, Some(_)) | Change::UserChangePassword(..))
    }

    /// The encoded message.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        match self.clone() {
            Change::Enable | Change::Disable => Vec::new(),
            Change::UserAdd(name, password) => {
                let no_password = password.is_none();
                let options = no_password.then_some(authpb::UserAddOptions { no_password });
                let password = password.unwrap_or_default().to_owned();
                let request =
                    pb::AuthUserAddRequest { name, password, options, ..Default::default() };
                request.encode_to_vec()
            }
            Change::UserChangePassword(name, password) => {
                let password = password.to_owned();
                let request =
                    pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
                request.encode_to_vec()
            }
            Change::UserDelete(name) => pb::AuthUserDeleteRequest { name }.encode_to_vec(),
            Change::UserGrantRole(user, role) => {
                pb::AuthUserGrantRoleRequest { user, role }.encode_to_vec()
            }
            Change::UserRevokeRole(name, role) => {
                pb::AuthUserRevokeRoleRequest { name, role }.encode_to_vec()
            }
            Change::RoleAdd(name) => pb::AuthRoleAddRequest { name }.encode_to_vec(),
            Change::RoleDelete(role) => pb::AuthRoleDeleteRequest { role }.encode_to_vec(),
            Change::RoleGrant(name, Grant { key, range_end, kind }) => {
                let perm = Some(authpb::Permission { perm_type: kind, key, range_end });
                pb::AuthRoleGrantPermissionRequest { name, perm }.encode_to_vec()
            }
            Change::RoleRevoke(role, key, range_end) => {
                pb::AuthRoleRevokePermissionRequest { role, key, range_end }.encode_to_vec()
            }
        }
    }

    /// The requests that enable authentication, in order.
    #[must_use]
    pub fn first() -> Vec<Change> {
        let own = str::to_owned;
        let ([ann, bob], [readers, writers]) = (NAMES, ROLES);
        vec![
            Change::UserAdd(own(ROOT), Some(PASSWORDS[0])),
            Change::UserGrantRole(own(ROOT), own(ROOT)),
            Change::UserAdd(own(ann), Some(PASSWORDS[1])),
            Change::UserAdd(own(bob), Some(PASSWORDS[2])),
            Change::RoleAdd(own(readers)),
            Change::RoleAdd(own(writers)),
            Change::RoleGrant(own(readers), grant(RANGES[3], 0)),
            Change::RoleGrant(own(writers), grant(RANGES[0], 2)),
            Change::UserGrantRole(own(ann), own(writers)),
            Change::UserGrantRole(own(bob), own(readers)),
            Change::Enable,
        ]
    }

    /// A random change.
    #[must_use]
    pub fn draw(choices: &mut Choices) -> Change {
        let any = |choices: &mut Choices| match choices.below(12) {
            0 => ROOT.to_owned(),
            _ => (*choices.pick(&NAMES)).to_owned(),
        };
        let role = (*choices.pick(&ROLES)).to_owned();
        let range = *choices.pick(&RANGES);
        let password = *choices.pick(&PASSWORDS);
        match choices.below(24) {
            0 => Change::Disable,
            1..4 => Change::Enable,
            4 | 5 => {
                let password = (choices.below(4) != 0).then_some(password);
                Change::UserAdd(any(choices), password)
            }
            20..24 => {
                let name = if choices.below(3) == 0 { ROOT.to_owned() } else { any(choices) };
                // An empty password would lock the clients out permanently.
                let password = if password.is_empty() { PASSWORDS[0] } else { password };
                Change::UserChangePassword(name, password)
            }
            6 => Change::UserDelete(any(choices)),
            7 => Change::UserGrantRole(ROOT.to_owned(), ROOT.to_owned()),
            8 | 9 => Change::UserGrantRole(any(choices), role),
            10 => Change::UserRevokeRole(any(choices), role),
            11 => Change::UserRevokeRole(any(choices), ROOT.to_owned()),
            12 | 13 => Change::RoleAdd(role),
            14 => Change::RoleDelete(role),
            15..18 => Change::RoleGrant(role, grant(range, choices.below(3) as i32)),
            _ => {
                let (key, end) = range;
                Change::RoleRevoke(role, Bytes::from_static(key), Bytes::from_static(end))
            }
        }
    }
}

impl AuthRead {
    /// The API method.
    #[must_use]
    pub fn method(&self) -> Method {
        match self {
            AuthRead::Status => Method::AuthStatus,
            AuthRead::Users => Method::UserList,
            AuthRead::User(_) => Method::UserGet,
            AuthRead::Roles => Method::RoleList,
            AuthRead::Role(_) => Method::RoleGet,
        }
    }

    /// The encoded message.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        match self.clone() {
            AuthRead::Status | AuthRead::Users | AuthRead::Roles => Vec::new(),
            AuthRead::User(name) => pb::AuthUserGetRequest { name }.encode_to_vec(),
            AuthRead::Role(role) => pb::AuthRoleGetRequest { role }.encode_to_vec(),
        }
    }

    /// A random read.
    #[must_use]
    pub fn draw(choices: &mut Choices) -> AuthRead {
        match choices.below(5) {
            0 => AuthRead::Status,
            1 => AuthRead::Users,
            2 => AuthRead::User((*choices.pick(&NAMES)).to_owned()),
            3 => AuthRead::Roles,
            _ => AuthRead::Role((*choices.pick(&ROLES)).to_owned()),
        }
    }
}

fn grant((key, end): (&'static [u8], &'static [u8]), kind: i32) -> Grant {
    let (key, range_end) = (Bytes::from_static(key), Bytes::from_static(end));
    Grant { key, range_end, kind }
}

/// The user of the client in this slot: usually `root`.
#[must_use]
pub fn user_of_slot(place: u64) -> Option<&'static str> {
    match place % 10 {
        0..6 => Some(ROOT),
        6 | 7 => Some(NAMES[0]),
        8 => Some(NAMES[1]),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn covered(grants: &[(&'static [u8], &'static [u8])], key: &[u8], end: &[u8]) -> bool {
        let grants: Vec<Grant> = grants.iter().map(|range| grant(*range, 0)).collect();
        let grants: Vec<&Grant> = grants.iter().collect();
        covers(&grants, &Bytes::copy_from_slice(key), &Bytes::copy_from_slice(end))
    }

    #[test]
    fn adjoining_grants_cover_a_range_together() {
        assert!(covered(&[(b"a", b"c"), (b"c", b""), (b"c\0", b"f")], b"b", b"e"));
        assert!(!covered(&[(b"a", b"c"), (b"c\0", b"f")], b"b", b"e"));
        assert!(covered(&[(b"a", b"\0")], b"b", b"\0"));
        assert!(!covered(&[(b"a", b"z")], b"b", b"\0"));
        assert!(covered(&[(b"a", b"z")], b"b", b"a"));
        assert!(!covered(&[], b"b", b""));
    }

    #[test]
    fn permissions_follow_from_the_applied_changes() {
        let mut users = Users::default();
        let (key, none) = (Bytes::from_static(b"key-05"), Bytes::new());
        for change in Change::first() {
            assert_eq!(users.check_range(&Caller::default(), true, &key, &none), Ok(()));
            users.change(&change).expect("they go in this order");
        }
        let certificate = |users: &Users, name| {
            users.identify(&Credential::Certificate(name)).expect("certificates are not void")
        };
        let check = |users: &Users, name, writes| {
            users.check_range(&certificate(users, name), writes, &key, &none)
        };
        let anonymous = users.identify(&Credential::Nothing).expect("nothing is not void");
        assert_eq!(users.check_range(&anonymous, false, &key, &none), Err(ApiError::UserEmpty));
        assert_eq!(check(&users, "ann", true), Ok(()));
        assert_eq!(check(&users, "bob", true), Err(ApiError::PermissionDenied));
        assert_eq!(check(&users, "bob", false), Ok(()));
        let early = certificate(&users, ROOT);
        users.change(&Change::RoleDelete("writers".to_owned())).expect("it is there");
        assert_eq!(check(&users, "ann", true), Err(ApiError::PermissionDenied));
        assert_eq!(users.check_range(&early, true, &key, &none), Err(ApiError::AuthOldRevision));
        assert_eq!(users.check(&early, Needs::Root), Ok(()));
    }

    #[test]
    fn a_token_is_valid_until_the_password_changes_or_auth_is_disabled() {
        let mut users = Users::default();
        assert_eq!(users.log_in("ann", "two"), Err(ApiError::AuthNotEnabled));
        Change::first().iter().for_each(|change| users.change(change).expect("they go in order"));
        assert_eq!(users.log_in("ann", "one"), Err(ApiError::AuthFailed));
        assert_eq!(users.log_in("ann", "two"), Ok(()));
        let token = Token {
            text: "ann's".to_owned(),
            name: "ann".to_owned(),
            since: users.users["ann"].since,
            uses: users.uses,
            made_ms: 0,
        };
        let after = |changes: &[Change]| {
            let mut users = users.clone();
            changes.iter().for_each(|change| users.change(change).expect("they go in order"));
            users.accepts(&token)
        };
        let (ann, role) = (|| "ann".to_owned(), || "readers".to_owned());
        assert!(after(&[]) && after(&[Change::UserGrantRole(ann(), role())]));
        assert!(!after(&[Change::UserChangePassword(ann(), "two")]));
        assert!(!after(&[Change::UserDelete(ann())]));
        assert!(!after(&[Change::UserDelete(ann()), Change::UserAdd(ann(), Some("two"))]));
        assert!(!after(&[Change::Disable]) && !after(&[Change::Disable, Change::Enable]));
    }
}
