//! Authorisation of calls that stay open, such as watches.
//!
//! As in etcd, an open call outlives its token. It ends when its user is deleted, gets another
//! password or loses the permission. An anonymous call ends when authentication is enabled.
//!
//! Invariants:
//! 1. While nothing changes, a check costs one atomic load.

use jangada_kv::ReadHandle;
use jangada_kv::auth::{Access, AuthInfo};
use jangada_store::MemberApi;
use tonic::Status;

use super::{Credentials, Guard, OwnedCredentials};
use crate::errors::ApiError;

/// The user of an open call, and how current its authorisation is.
#[derive(Clone, Debug)]
pub(crate) struct OpenCall {
    credentials: OwnedCredentials,
    /// The user at the last check; `None` if none has been identified yet.
    auth_info: Option<AuthInfo>,
    /// The [auth version](ReadHandle::auth_version) of the last complete check. That number changes
    /// with any user, role or permission, and is 0 while authentication is disabled.
    version: u64,
}

impl OpenCall {
    /// A call that has not been authorised yet.
    pub(crate) fn new(store: &ReadHandle, credentials: Credentials<'_>) -> OpenCall {
        OpenCall {
            credentials: credentials.into_owned(),
            auth_info: None,
            version: store.auth_version(),
        }
    }

    /// Authorises a new call for `access`.
    pub(crate) async fn begin<B: MemberApi>(
        guard: &Guard,
        api: &B,
        credentials: Credentials<'_>,
        access: Access<'_>,
    ) -> Result<OpenCall, ApiError> {
        // This reads the auth version before the check, so that a change during the check leads to
        // another one.
        let mut call = OpenCall::new(api.store(), credentials);
        let (auth_info, _) = guard.authorize_caller(api, credentials, access).await?;
        call.auth_info = auth_info;
        Ok(call)
    }

    /// What the call's client has offered to identify its user.
    pub(crate) fn credentials(&self) -> Credentials<'_> {
        self.credentials.borrow()
    }

    /// Whether users and permissions are unchanged since the last complete check.
    pub(crate) fn is_current(&self, store: &ReadHandle) -> bool {
        self.version == store.auth_version()
    }

    /// Records a complete check against this auth version.
    pub(crate) fn mark_checked(&mut self, version: u64) {
        self.version = version;
    }

    /// Authorises something new on the open call, such as a watcher. Other calls let a lagging
    /// member catch up before it rejects a token, but a stream cannot wait for that. So a valid
    /// token may be rejected here, and its client then logs in again.
    pub(crate) fn authorize_new<B: MemberApi>(
        &mut self,
        guard: &Guard,
        api: &B,
        access: Access<'_>,
    ) -> Result<(), ApiError> {
        if !api.store().is_auth_enabled() {
            return Ok(());
        }
        let auth_info = guard.identify_now(api, self.credentials.borrow())?;
        api.store().read().permit(&auth_info, access)?;
        self.auth_info = Some(auth_info);
        Ok(())
    }

    /// The call's user; `None` while authentication is disabled. Fails if the user was deleted or
    /// has another password, and the call must then end.
    pub(crate) fn identify<B: MemberApi>(
        &mut self,
        guard: &Guard,
        api: &B,
    ) -> Result<Option<AuthInfo>, ApiError> {
        if !api.store().is_auth_enabled() {
            return Ok(None);
        }

        // The credentials are read only if the call has no user yet, so it outlives its token.
        let auth_info = match self.auth_info.take() {
            Some(auth_info) => auth_info,
            None => guard.identify_now(api, self.credentials.borrow())?,
        };
        if auth_info.is_anonymous() {
            return Err(ApiError::UserEmpty);
        }

        let has_token = self.credentials.borrow().token().is_some();
        let store = api.store().read();
        let auth = store.auth();
        // Authentication may have been disabled since the check above.
        if auth.is_enabled() {
            if has_token && !auth.knows(&auth_info) {
                return Err(ApiError::InvalidAuthToken);
            }
            // A certificate survives a change of password, so its user only has to exist.
            if !has_token && !auth.users().contains_key(&auth_info.user) {
                return Err(ApiError::UserNotFound);
            }
        }

        // The user is still the same, so the current roles apply to the call.
        let auth_info = AuthInfo { revision: auth.revision(), ..auth_info };
        self.auth_info = Some(auth_info.clone());
        Ok(Some(auth_info))
    }

    /// Authorises the call again if users or permissions have changed. A change during the check
    /// repeats it.
    pub(crate) fn check<B: MemberApi>(
        &mut self,
        guard: &Guard,
        api: &B,
        access: Access<'_>,
    ) -> Result<(), Status> {
        let store = api.store();
        while !self.is_current(store) {
            let version = store.auth_version();
            if let Some(auth_info) = self.identify(guard, api).map_err(ended)? {
                match store.read().permit(&auth_info, access).map_err(ApiError::from) {
                    Ok(()) => {}
                    // Users or roles have changed since `identify`. So `version` is out of date,
                    // and the loop checks again.
                    Err(ApiError::AuthOldRevision | ApiError::UserNotFound) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            self.version = version;
        }
        Ok(())
    }
}

/// The status of a call whose user was deleted or changed. It has the text of `error`, which etcd's
/// clients recognise, but the code `Unavailable` instead of the error's own, so that they log in
/// again and resume.
pub(crate) fn ended(error: ApiError) -> Status {
    Status::unavailable(error.text())
}
