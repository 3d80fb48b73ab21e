//! The only place that decides which user may do what.
//!
//! Commands are checked when applied, so all members decide alike. The rules are etcd's, including
//! its fixes for nested transactions (CVE-2026-33343) and for compaction and member status
//! (CVE-2026-33413).

use super::Auth;
use super::spans::{Spans, Union};
use crate::data::api::{DeleteRangeRequest, KvError, PutRequest, RequestOp, TxnRequest};
use crate::data::auth::{AuthCommand, AuthInfo};
use crate::data::command::Command;
use crate::data::lease::LeaseCommand;
use crate::lease::{LeaseKeys, Leases};

/// An operation that may need a permission.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access<'a> {
    /// Any authenticated user may do it.
    Known,
    /// Needs the role `root`.
    Root,
    /// Reads or watches a range.
    Read(&'a [u8], &'a [u8]),
    /// Reads the keys of a lease.
    LeaseRead(i64),
    /// Lists leases. Needs read permission for all their keys.
    Leases,
    /// Renews, ends or attaches to a lease. Needs write permission for all its keys.
    LeaseWrite(i64),
    /// Deletes a range of keys.
    Delete(&'a DeleteRangeRequest),
    /// Runs a transaction.
    Txn(&'a TxnRequest),
    /// Reads a user, as that user or `root`.
    User(&'a str),
    /// Reads a role, as its holder or `root`.
    Role(&'a str),
}

/// The state that authorisation depends on. Leases belong to it, because ending one deletes its
/// keys.
#[derive(Clone, Copy)]
pub(crate) struct AccessControl<'a> {
    pub(crate) auth: &'a Auth,
    pub(crate) leases: &'a Leases,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verb {
    Read,
    Write,
}

impl AccessControl<'_> {
    /// Checks an operation. It always succeeds while authentication is disabled.
    ///
    /// The *auth revision* rises with each change of users or roles, and `auth_info` has the one at
    /// which the caller was identified. A check of keys fails with [`KvError::AuthOldRevision`]
    /// after any later change. A check for the role `root` does so only if the user was created or
    /// got another password since, which the user's `generation` shows.
    pub(crate) fn permit(&self, auth_info: &AuthInfo, access: Access<'_>) -> Result<(), KvError> {
        let auth = self.auth;
        if !auth.is_enabled() {
            return Ok(());
        }
        match access {
            Access::Known if auth_info.is_anonymous() => Err(KvError::UserEmpty),
            Access::Known => Ok(()),
            Access::Root => auth.permit_root(auth_info),
            Access::Read(key, range_end) => {
                auth.permit_range(auth_info, Verb::Read, key, range_end)
            }
            Access::LeaseRead(id) => self.permit_lease(auth_info, Verb::Read, id),
            Access::Leases => self.permit_leases(auth_info),
            Access::LeaseWrite(id) => self.permit_lease(auth_info, Verb::Write, id),
            Access::Delete(delete) => auth.permit_delete(auth_info, delete),
            Access::Txn(txn) => self.permit_txn(auth_info, txn),
            // As in etcd, users may read their own record and their own roles.
            Access::User(name) if auth_info.user == name && !auth_info.is_anonymous() => Ok(()),
            Access::Role(role) if auth.has_role(auth_info, role) => Ok(()),
            Access::User(_) | Access::Role(_) => auth.permit_root(auth_info),
        }
    }

    /// Checks a request before a member proposes or serves it. Unlike [`AccessControl::permit`], it
    /// demands that the user exists even if the operation needs no permission.
    ///
    /// Only `permit` runs when a command is applied. So a request to grant a lease, or to revoke
    /// one without keys, succeeds even if its user is deleted or changes passwords while it is on
    /// the way into the log. etcd allows that too, because the request touches no key.
    pub(crate) fn admit(&self, auth_info: &AuthInfo, access: Access<'_>) -> Result<(), KvError> {
        // `permit` may allow these without looking at the user, because they may touch no key.
        let may_touch_no_key = matches!(
            access,
            Access::Known | Access::LeaseRead(_) | Access::Leases | Access::LeaseWrite(_)
        );
        if may_touch_no_key && self.auth.is_enabled() && !auth_info.is_anonymous() {
            let user = self.auth.users().get(&auth_info.user).ok_or(KvError::UserNotFound)?;
            // The token was issued before the user's present password was set.
            if auth_info.revision < user.generation {
                return Err(KvError::AuthOldRevision);
            }
        }
        self.permit(auth_info, access)
    }

    /// Checks a command when it is applied. Call this only while authentication is enabled.
    ///
    /// A command without `auth_info` is a member's own, such as the expiry of a lease, or a client
    /// has sent it while authentication was still disabled. So it counts as anonymous, unless it is
    /// of a kind that members propose.
    pub(crate) fn permit_command(
        &self,
        auth_info: Option<&AuthInfo>,
        command: &Command,
    ) -> Result<(), KvError> {
        let anonymous = AuthInfo::anonymous();
        let caller = auth_info.unwrap_or(&anonymous);
        match command {
            Command::Put(put) => self.permit_put(caller, put),
            Command::DeleteRange(delete) => self.auth.permit_delete(caller, delete),
            Command::Txn(txn) => self.permit(caller, Access::Txn(txn)),
            // A state imported from etcd may have authentication enabled, but no key to sign
            // tokens. At the first login, a member then proposes a key, without a user.
            Command::Auth(AuthCommand::Enable { .. })
                if auth_info.is_none() && self.auth.token_key().is_none() =>
            {
                Ok(())
            }
            Command::Auth(_) | Command::Standby(_) | Command::Quota(_) => {
                self.permit(caller, Access::Root)
            }
            Command::Lease(LeaseCommand::Grant { .. }) => self.permit(caller, Access::Known),
            Command::Lease(LeaseCommand::Revoke { id }) => {
                self.permit(caller, Access::LeaseWrite(*id))
            }
            // Only the leader proposes these, as it times the leases.
            Command::Lease(LeaseCommand::Expire { .. } | LeaseCommand::Checkpoint { .. }) => Ok(()),
            Command::Compact { .. } | Command::BumpRevision { .. } | Command::Alarm { .. } => {
                match auth_info {
                    Some(auth_info) => self.permit(auth_info, Access::Root),
                    // A member's own, such as an automatic compaction or the quota's alarm.
                    None => Ok(()),
                }
            }
            // Only members propose these, for their own records of members and backups.
            Command::Member(_) | Command::RemoveMemberAttributes(_) | Command::Lineage { .. } => {
                Ok(())
            }
            Command::Reserved(command) => self.permit_command(auth_info, command),
            Command::Authenticated(..) => {
                unreachable!("command: a request header holds no request header")
            }
        }
    }

    /// Checks both branches at every depth, whichever will run.
    fn permit_txn(&self, auth_info: &AuthInfo, txn: &TxnRequest) -> Result<(), KvError> {
        for compare in &txn.compare {
            self.auth.permit_range(auth_info, Verb::Read, &compare.key, &compare.range_end)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match op {
                RequestOp::Range(range) => {
                    self.auth.permit_range(auth_info, Verb::Read, &range.key, &range.range_end)?;
                }
                RequestOp::Put(put) => self.permit_put(auth_info, put)?,
                RequestOp::DeleteRange(delete) => self.auth.permit_delete(auth_info, delete)?,
                RequestOp::Txn(txn) => self.permit_txn(auth_info, txn)?,
            }
        }
        Ok(())
    }

    fn permit_put(&self, auth_info: &AuthInfo, put: &PutRequest) -> Result<(), KvError> {
        self.auth.permit_range(auth_info, Verb::Write, &put.key, &[])?;
        // As in etcd, a user may attach a key only to a lease that the user could revoke.
        if put.lease != 0 {
            self.permit_lease(auth_info, Verb::Write, put.lease)?;
        }
        // The response then shows the old value.
        if put.prev_kv {
            self.auth.permit_range(auth_info, Verb::Read, &put.key, &[])?;
        }
        Ok(())
    }
}

impl AccessControl<'_> {
    /// Checks that the user may read the keys of every lease.
    fn permit_leases(&self, auth_info: &AuthInfo) -> Result<(), KvError> {
        if auth_info.is_anonymous() {
            return Err(KvError::UserEmpty);
        }
        if self.auth.permit_root(auth_info).is_ok() {
            return Ok(());
        }
        let mut keys = self.leases.all_keys();
        keys.try_for_each(|keys| self.auth.permit_keys(auth_info, Verb::Read, keys))
    }

    /// Checks the permission for all keys of a lease. A missing lease has no keys.
    fn permit_lease(&self, auth_info: &AuthInfo, verb: Verb, id: i64) -> Result<(), KvError> {
        if auth_info.is_anonymous() {
            return Err(KvError::UserEmpty);
        }
        if self.auth.permit_root(auth_info).is_ok() {
            return Ok(());
        }
        let Some(keys) = self.leases.keys(id) else { return Ok(()) };
        self.auth.permit_keys(auth_info, verb, keys)
    }
}

impl Auth {
    fn permit_delete(
        &self,
        auth_info: &AuthInfo,
        delete: &DeleteRangeRequest,
    ) -> Result<(), KvError> {
        let DeleteRangeRequest { key, range_end, prev_kv } = delete;
        self.permit_range(auth_info, Verb::Write, key, range_end)?;
        // The response then shows the deleted values.
        if *prev_kv {
            self.permit_range(auth_info, Verb::Read, key, range_end)?;
        }
        Ok(())
    }

    fn permit_range(
        &self,
        auth_info: &AuthInfo,
        verb: Verb,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), KvError> {
        match self.spans_of(auth_info, verb)? {
            Some(spans) if !spans.cover(key, range_end) => Err(KvError::PermissionDenied),
            _ => Ok(()),
        }
    }

    fn permit_keys(
        &self,
        auth_info: &AuthInfo,
        verb: Verb,
        keys: &LeaseKeys,
    ) -> Result<(), KvError> {
        if keys.is_empty() {
            return Ok(());
        }
        match self.spans_of(auth_info, verb)? {
            Some(spans) if !spans.cover_all(keys) => Err(KvError::PermissionDenied),
            _ => Ok(()),
        }
    }

    /// The ranges that a caller may read or write; `None` if there is no restriction.
    fn spans_of(
        &self,
        auth_info: &AuthInfo,
        verb: Verb,
    ) -> Result<Option<Union<impl Iterator<Item = &Spans> + Clone>>, KvError> {
        self.check_is_current(auth_info)?;
        let user = self.users().get(&auth_info.user).ok_or(KvError::PermissionDenied)?;
        if user.is_root() {
            return Ok(None);
        }

        let roles = user.roles.iter().filter_map(|role| self.permissions.get(role));
        Ok(Some(Union(roles.map(move |permissions| match verb {
            Verb::Read => &permissions.read,
            Verb::Write => &permissions.write,
        }))))
    }

    fn check_is_current(&self, auth_info: &AuthInfo) -> Result<(), KvError> {
        if auth_info.is_anonymous() {
            return Err(KvError::UserEmpty);
        }

        // Users or roles have changed since the caller was identified, so the name may now stand
        // for another user, or the password may have changed.
        if auth_info.revision < self.revision() {
            return Err(KvError::AuthOldRevision);
        }
        Ok(())
    }

    fn permit_root(&self, auth_info: &AuthInfo) -> Result<(), KvError> {
        if auth_info.is_anonymous() {
            return Err(KvError::UserEmpty);
        }
        let user = self.users().get(&auth_info.user).ok_or(KvError::UserNotFound)?;
        // A lagging member may have issued the token after the user was deleted or changed
        // passwords.
        if auth_info.revision < user.generation {
            return Err(KvError::AuthOldRevision);
        }
        if user.is_root() { Ok(()) } else { Err(KvError::PermissionDenied) }
    }

    fn has_role(&self, auth_info: &AuthInfo, role: &str) -> bool {
        if auth_info.is_anonymous() {
            return false;
        }
        self.users().get(&auth_info.user).is_some_and(|user| user.roles.contains(role))
    }
}
