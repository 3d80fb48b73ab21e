//! Finds a request's user, and checks the user's roles.
//!
//! Consul's tokens are secrets that never change. Each token is stored as a key whose name contains
//! the secret's hash, and whose value names a user of the store. A transaction reads the token's
//! key like any other key. Deleting the token therefore fails the writes in flight and ends the
//! blocking queries that use it.

use bytes::Bytes;
use jangada_kv::auth::{Access, AuthInfo};
use jangada_kv::{DeleteRangeRequest, KvError};
use jangada_store::{STORED_TOKENS, user_of_token};
use ring::digest::{SHA256, digest};

use super::key_of;
use super::spans::Span;
use super::transaction::Transaction;
use crate::error::{Error, Result};

/// The user whose roles apply to DNS queries and to requests without a token, if that user exists.
const ANONYMOUS_USER: &str = "consul-anonymous";

/// The party on whose behalf a transaction runs.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Identity {
    /// The member itself, which may do everything.
    Member,
    /// An agent without a valid token. No role limits it, so its transaction must check the agent's
    /// secret, and keep to its node.
    Agent,
    /// A client without a token.
    Anonymous,
    /// A client with a token. Holds the key at which that token is stored, if it is valid.
    Token(Bytes),
}

impl Identity {
    /// Returns the identity of a client that presents `secret`. The token's key is
    /// [`STORED_TOKENS`] followed by the secret's SHA-256 hash in hexadecimal.
    pub(crate) fn of_secret(secret: &[u8]) -> Identity {
        let hash = hex::encode(digest(&SHA256, secret));
        Identity::Token(format!("{STORED_TOKENS}{hash}").into())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Right {
    Read,
    Write,
}

impl Transaction<'_> {
    /// Limits the transaction to the roles of `identity`, if authentication is enabled.
    pub(crate) fn identify(&mut self, identity: &Identity) -> Result<()> {
        // A transaction without a user may do everything. The version is 0 while authentication is
        // disabled.
        let revision = self.plan.auth_version;
        if revision == 0 {
            return Ok(());
        }

        let user = match identity {
            Identity::Member | Identity::Agent => return Ok(()),
            Identity::Anonymous => ANONYMOUS_USER.to_owned(),
            Identity::Token(key) => {
                let token = self.read_key(key.clone())?.ok_or(Error::UnknownToken)?;
                let user = user_of_token(&token.value);
                if !self.store.read().auth().users().contains_key(&user) {
                    return Err(Error::UnknownToken);
                }
                user
            }
        };
        self.plan.user = Some(AuthInfo { user, revision });
        Ok(())
    }

    /// Limits the transaction to the roles of a user that another front has identified.
    pub(crate) fn act_as(&mut self, user: AuthInfo) {
        self.plan.user = (self.plan.auth_version != 0).then_some(user);
    }

    /// Whether the user has `right` to the key at `path`.
    pub(crate) fn may(&self, right: Right, path: &str) -> Result<bool> {
        self.is_permitted(right, || (key_of(path), Bytes::new()))
    }

    /// Whether the user has `right` to all keys whose paths begin with `prefix`.
    pub(crate) fn may_all(&self, right: Right, prefix: &str) -> Result<bool> {
        self.is_permitted(right, || {
            let Span { start, end } = Span::below(prefix);
            (start, end)
        })
    }

    /// As [`Transaction::may`], but a refusal is an error.
    pub(crate) fn require(&self, right: Right, path: &str) -> Result<()> {
        if self.may(right, path)? { Ok(()) } else { Err(Error::PermissionDenied) }
    }

    /// As [`Transaction::may_all`], but a refusal is an error.
    pub(crate) fn require_all(&self, right: Right, prefix: &str) -> Result<()> {
        if self.may_all(right, prefix)? { Ok(()) } else { Err(Error::PermissionDenied) }
    }

    /// Asks the store whether the user's roles give `right` to a range of keys. `range` returns the
    /// key and the range end, and is called only if the transaction has a user.
    fn is_permitted(&self, right: Right, range: impl FnOnce() -> (Bytes, Bytes)) -> Result<bool> {
        let Some(user) = &self.plan.user else { return Ok(true) };

        let (key, range_end) = range();
        // A deletion stands for any write, because it can cover a whole range.
        let write = DeleteRangeRequest { key, range_end, prev_kv: false };
        let access = match right {
            Right::Read => Access::Read(&write.key, &write.range_end),
            Right::Write => Access::Delete(&write),
        };

        match self.store.read().permit(user, access) {
            Ok(()) => Ok(true),
            Err(KvError::PermissionDenied) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}
