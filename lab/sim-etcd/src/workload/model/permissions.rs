//! The model's permission checks.

use bytes::Bytes;
use jangada_etcd::errors::ApiError;
use jangada_etcd::proto::authpb;
use jangada_etcd::proto::etcdserverpb as pb;
use pb::request_op::Request as Op;

use super::view::View;
use super::{ApiResponse, Expected};
use crate::workload::request::Request;
use crate::workload::users::{AuthRead, Caller, Needs, Users};

/// Checks permissions against the users and keys of one moment.
#[derive(Clone, Copy)]
pub(super) struct PermissionChecker<'a> {
    pub(super) view: View<'a>,
    pub(super) users: &'a Users,
}

impl PermissionChecker<'_> {
    /// Checks a logged request. An entry without a caller is a member's own proposal.
    pub(super) fn entry(self, caller: Option<&Caller>, request: &Request) -> Result<(), ApiError> {
        if !self.users.enabled {
            return Ok(());
        }
        let anonymous = Caller::default();
        let named = caller.unwrap_or(&anonymous);
        match request {
            Request::Put(put) => self.put(named, put),
            Request::DeleteRange(delete) => self.delete(named, delete),
            Request::Txn(txn) => self.txn(named, txn),
            Request::LeaseGrant(_) => self.users.check(named, Needs::Known),
            Request::LeaseRevoke(revoke) => self.lease(named, revoke.id),
            Request::Auth(_) => self.users.check(named, Needs::Root),
            Request::Compact(_) | Request::Alarm(_) => {
                caller.map_or(Ok(()), |caller| self.users.check(caller, Needs::Root))
            }
            other => panic!("{other:?} goes into no log"),
        }
    }

    pub(super) fn range(self, caller: &Caller, range: &pb::RangeRequest) -> Result<(), ApiError> {
        self.users.check_range(caller, false, &range.key, &range.range_end)
    }

    fn put(self, caller: &Caller, put: &pb::PutRequest) -> Result<(), ApiError> {
        let none = Bytes::new();
        self.users.check_range(caller, true, &put.key, &none)?;
        if put.lease != 0 {
            self.lease(caller, put.lease)?;
        }
        if put.prev_kv { self.users.check_range(caller, false, &put.key, &none) } else { Ok(()) }
    }

    fn delete(self, caller: &Caller, delete: &pb::DeleteRangeRequest) -> Result<(), ApiError> {
        self.users.check_range(caller, true, &delete.key, &delete.range_end)?;
        if delete.prev_kv {
            self.users.check_range(caller, false, &delete.key, &delete.range_end)?;
        }
        Ok(())
    }

    /// Ending a lease, or attaching a key to it, needs write permission for all its keys.
    fn lease(self, caller: &Caller, id: i64) -> Result<(), ApiError> {
        self.keys_of(caller, id, true)
    }

    pub(super) fn keys_of(self, caller: &Caller, id: i64, writes: bool) -> Result<(), ApiError> {
        self.users.check(caller, Needs::Known)?;
        if self.users.check(caller, Needs::Root).is_ok() {
            return Ok(());
        }
        let none = Bytes::new();
        let keys = self.view.keys_with(id);
        keys.iter().try_for_each(|key| self.users.check_range(caller, writes, key, &none))
    }

    /// Checks both branches, regardless of which one is taken.
    pub(super) fn txn(self, caller: &Caller, txn: &pb::TxnRequest) -> Result<(), ApiError> {
        for compare in &txn.compare {
            self.users.check_range(caller, false, &compare.key, &compare.range_end)?;
        }
        txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
            Some(Op::RequestRange(range)) => self.range(caller, range),
            Some(Op::RequestPut(put)) => self.put(caller, put),
            Some(Op::RequestDeleteRange(delete)) => self.delete(caller, delete),
            Some(Op::RequestTxn(txn)) => self.txn(caller, txn),
            None => panic!("an operation that is not set is refused beforehand"),
        })
    }
}

/// The response to a read of users or roles.
pub(super) fn auth_read_response(
    users: &Users,
    read: &AuthRead,
    header: Option<pb::ResponseHeader>,
) -> Expected {
    Ok(match read {
        AuthRead::Status => {
            let (enabled, auth_revision) = (users.enabled, users.revision);
            ApiResponse::AuthStatus(pb::AuthStatusResponse { header, enabled, auth_revision })
        }
        AuthRead::Users => {
            let users = users.users.keys().cloned().collect();
            ApiResponse::Users(pb::AuthUserListResponse { header, users })
        }
        AuthRead::User(name) => {
            let user = users.users.get(name).ok_or(ApiError::UserNotFound)?;
            let roles = user.roles.iter().cloned().collect();
            ApiResponse::User(pb::AuthUserGetResponse { header, roles })
        }
        AuthRead::Roles => {
            let roles = users.roles.keys().cloned().collect();
            ApiResponse::Roles(pb::AuthRoleListResponse { header, roles })
        }
        AuthRead::Role(role) => {
            let grants = users.roles.get(role).ok_or(ApiError::RoleNotFound)?.iter().cloned();
            let perm = grants.map(|grant| authpb::Permission {
                perm_type: grant.kind,
                key: grant.key,
                range_end: grant.range_end,
            });
            ApiResponse::Role(pb::AuthRoleGetResponse { header, perm: perm.collect() })
        }
    })
}
