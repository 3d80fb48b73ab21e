//! Authentication, and authorisation of reads. The store (`jangada_kv::auth`) authorises commands
//! when it applies them.
//!
//! Invariants:
//! 1. While authentication is enabled, a client's command carries its user, so that every member
//!    decides alike. A command without a user is a member's own if members propose its kind, and
//!    otherwise counts as anonymous.
//! 2. A read is authorised after its read index, and rejected if permissions change meanwhile. Open
//!    streams are checked again on a change.
//! 3. Tokens and plain passwords are never logged or stored.
//! 4. A request is authorised before the store is examined, or its error or duration would reveal
//!    which keys exist.

mod hash_queue;
mod open_call;
mod passwords;
mod simple;

use std::net::SocketAddr;

use http::HeaderMap;
use jangada_kv::auth::{Access, AuthInfo};
use jangada_kv::{Command, ReadHandle};
use jangada_store::MemberApi;

use crate::errors::ApiError;
use crate::jwt::Jwt;
use crate::methods::{Method, Needs, ReadIndex};
use crate::settings::{AuthSettings, TokenSettings};
pub(crate) use open_call::{OpenCall, ended};
use passwords::Passwords;
pub(crate) use passwords::{Requester, random_source_failed};
use simple::{SimpleTokens, TokenError};

/// What a request offers to identify its user.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Credentials<'a> {
    /// The call's metadata, which may hold a token.
    pub(crate) headers: &'a HeaderMap,
    /// The common name of the verified client certificate.
    common_name: Option<&'a str>,
    /// The client's address, for log lines and for fair password hashing.
    pub(crate) remote: Option<&'a SocketAddr>,
}

/// [`Credentials`] without the address, owned for as long as a stream is open.
#[derive(Clone, Debug)]
pub(crate) struct OwnedCredentials {
    headers: HeaderMap,
    common_name: Option<Box<str>>,
}

impl OwnedCredentials {
    pub(crate) fn borrow(&self) -> Credentials<'_> {
        Credentials {
            headers: &self.headers,
            common_name: self.common_name.as_deref(),
            remote: None,
        }
    }
}

impl<'a> Credentials<'a> {
    pub(crate) fn into_owned(self) -> OwnedCredentials {
        let common_name = self.common_name.map(Box::from);
        OwnedCredentials { headers: self.headers.clone(), common_name }
    }

    pub(crate) fn new(headers: &'a HeaderMap, common_name: Option<&'a str>) -> Credentials<'a> {
        Credentials { headers, common_name, remote: None }
    }

    pub(crate) fn from(self, remote: Option<&'a SocketAddr>) -> Credentials<'a> {
        Credentials { remote, ..self }
    }

    /// The credentials of a client with a certificate. A token in the metadata takes precedence.
    pub(crate) fn of_certificate(headers: &'a HeaderMap, common_name: &'a str) -> Credentials<'a> {
        Credentials::new(headers, Some(common_name))
    }

    pub(crate) fn of_metadata(headers: &'a HeaderMap) -> Credentials<'a> {
        Credentials::new(headers, None)
    }

    /// The token, from gRPC's header or from `authorization`, where the scheme is optional.
    pub(crate) fn token(&self) -> Option<&'a [u8]> {
        let token = self.headers.get("token").or_else(|| self.headers.get("authorization"))?;
        let token = token.as_bytes();
        Some(token.strip_prefix(b"Bearer ").unwrap_or(token))
    }
}

/// Authenticates and authorises requests. A member has one.
#[derive(Debug)]
pub(crate) struct Guard {
    tokens: Tokens,
    pub(crate) passwords: Passwords,
    /// Whether a client certificate's common name identifies a user.
    certificates: bool,
}

#[derive(Debug)]
enum Tokens {
    Simple(SimpleTokens),
    Jwt(Jwt),
}

/// Why a user gets no token although the password was right.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TokenIssueError {
    /// The password has changed, the user was deleted, or authentication was disabled.
    Changed,
    /// The cluster has no key yet with which to sign simple tokens.
    WithoutKey,
    /// This member has only the public key.
    VerifyOnly,
}

/// The [count of changes](ReadHandle::auth_changes) at which a read was authorised.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Authorized(u64);

impl Authorized {
    /// Fails if users or permissions have changed since the read was authorised (invariant 2).
    pub(crate) fn still_holds(self, store: &ReadHandle) -> Result<(), ApiError> {
        if store.auth_changes() == self.0 { Ok(()) } else { Err(ApiError::AuthOldRevision) }
    }

    /// The status for a read that has failed with `error`. That error also shows something of the
    /// store, so it is returned only if the permission [still holds](Authorized::still_holds).
    pub(crate) fn confirm(self, store: &ReadHandle, error: tonic::Status) -> tonic::Status {
        match self.still_holds(store) {
            Ok(()) => error,
            Err(changed) => changed.into(),
        }
    }
}

impl Guard {
    pub(crate) fn new(settings: &AuthSettings) -> Guard {
        let tokens = match &settings.tokens {
            TokenSettings::Simple { ttl } => Tokens::Simple(SimpleTokens::new(*ttl)),
            TokenSettings::Jwt(jwt) => Tokens::Jwt(jwt.clone()),
        };
        let passwords = Passwords::new(settings.bcrypt_cost, settings.hashes_at_once);
        Guard { tokens, passwords, certificates: settings.certificates }
    }

    /// The request's user; `None` while authentication is disabled. A request without credentials
    /// is [anonymous](AuthInfo::anonymous).
    pub(crate) async fn caller<B: MemberApi>(
        &self,
        api: &B,
        credentials: Credentials<'_>,
    ) -> Result<Option<AuthInfo>, ApiError> {
        if !api.store().is_auth_enabled() {
            return Ok(None);
        }
        // Boxed, so that this case does not enlarge every call's future.
        Box::pin(self.identify(api, credentials)).await
    }

    /// Identifies the user. Before it rejects a token, it makes sure that this member's state and
    /// time are current.
    async fn identify<B: MemberApi>(
        &self,
        api: &B,
        credentials: Credentials<'_>,
    ) -> Result<Option<AuthInfo>, ApiError> {
        if credentials.token().is_some() {
            self.know_time(api).await?;
            // Authentication may have been disabled during the wait.
            if !api.store().is_auth_enabled() {
                return Ok(None);
            }
        }

        let identified = self.identify_now(api, credentials);
        // A success needs no read index, and none could save an invalid JWT.
        if identified.is_ok() || self.has_invalid_jwt(credentials) {
            return identified.map(Some);
        }

        // This member may not have applied yet what makes the token valid. Until it can tell, it
        // must not reject the token, or the client would discard it.
        api.read_barrier().await?;
        if credentials.token().is_some_and(|token| self.is_expired(api, token)) {
            // Simple tokens age by the cluster time, which each member takes from the leader. The
            // issuer may follow a new leader whose clock is behind. A fresh token then looks old
            // here until this member has asked for the time again.
            api.renew_time().await?;
        }

        // This answer is final, unless authentication was disabled meanwhile.
        let identified = self.identify_now(api, credentials);
        if !api.store().is_auth_enabled() {
            return Ok(None);
        }
        identified.map(Some)
    }

    /// Whether the token is a JWT that is forged or has expired. That does not depend on this
    /// member's state, so a read index cannot change it.
    fn has_invalid_jwt(&self, credentials: Credentials<'_>) -> bool {
        let Tokens::Jwt(jwt) = &self.tokens else { return false };
        credentials.token().is_some_and(|token| jwt.read(token).is_none())
    }

    /// Waits until this member can tell a token's age. A failure does not mean that the token is
    /// invalid.
    pub(crate) async fn know_time<B: MemberApi>(&self, api: &B) -> Result<(), ApiError> {
        match self.tokens {
            Tokens::Simple(_) => Ok(api.know_time().await?),
            // JWTs expire by the wall clock.
            Tokens::Jwt(_) => Ok(()),
        }
    }

    /// The request's user, according to the state that this member has applied.
    fn identify_now<B: MemberApi>(
        &self,
        api: &B,
        credentials: Credentials<'_>,
    ) -> Result<AuthInfo, ApiError> {
        // A token decides alone. An invalid one does not fall back to the certificate.
        if let Some(token) = credentials.token() {
            return self.read_token(api, token).ok_or(ApiError::InvalidAuthToken);
        }

        // Through etcd's gateway, the certificate is the gateway's, not the user's.
        if let Some(name) = credentials.common_name
            && self.certificates
            && !is_from_gateway(credentials.headers)
        {
            let revision = api.store().read().auth().revision();
            return Ok(AuthInfo { user: name.to_owned(), revision });
        }

        Ok(AuthInfo::anonymous())
    }

    /// Whether authentication is enabled and this member's state does not confirm the credentials.
    pub(crate) fn is_stranger<B: MemberApi>(&self, api: &B, credentials: Credentials<'_>) -> bool {
        api.store().is_auth_enabled() && self.known_user(api, credentials).is_none()
    }

    /// The user, if authentication is enabled and this member's state confirms the credentials.
    pub(crate) fn known_user<B: MemberApi>(
        &self,
        api: &B,
        credentials: Credentials<'_>,
    ) -> Option<AuthInfo> {
        if !api.store().is_auth_enabled() {
            return None;
        }
        match self.identify_now(api, credentials) {
            Ok(user) if !user.is_anonymous() => Some(user),
            Ok(_) | Err(_) => None,
        }
    }

    /// Whether checking a token is CPU-intensive.
    pub(crate) fn verifies_signatures(&self) -> bool {
        matches!(self.tokens, Tokens::Jwt(_))
    }

    /// The user of a token, if this member's state confirms it.
    pub(crate) fn read_token<B: MemberApi>(&self, api: &B, token: &[u8]) -> Option<AuthInfo> {
        match &self.tokens {
            Tokens::Simple(tokens) => {
                tokens.read(api.store().read().auth(), api.time_ms(), token).ok()
            }
            // The signature alone says nothing about what has happened to the user since.
            Tokens::Jwt(jwt) => {
                let auth_info = jwt.read(token)?;
                api.store().read().auth().knows(&auth_info).then_some(auth_info)
            }
        }
    }

    /// Whether an otherwise valid simple token is too old by this member's view of the cluster
    /// time.
    fn is_expired<B: MemberApi>(&self, api: &B, token: &[u8]) -> bool {
        let Tokens::Simple(tokens) = &self.tokens else { return false };
        let read = tokens.read(api.store().read().auth(), api.time_ms(), token);
        read == Err(TokenError::Expired)
    }

    /// Issues a token, unless the user has changed since the password was verified at `generation`.
    /// Also returns the store's revision.
    pub(crate) fn issue<B: MemberApi>(
        &self,
        api: &B,
        user: &str,
        generation: u64,
    ) -> Result<(String, i64), TokenIssueError> {
        let guard = api.store().read();
        let auth = guard.auth();
        let is_unchanged = auth.users().get(user).is_some_and(|user| user.generation == generation);
        if !auth.is_enabled() || !is_unchanged {
            return Err(TokenIssueError::Changed);
        }

        let revision = guard.revision();
        let auth_revision = auth.revision();
        let token = match &self.tokens {
            Tokens::Simple(tokens) => {
                tokens.issue(auth, api.time_ms(), user).ok_or(TokenIssueError::WithoutKey)?
            }
            Tokens::Jwt(jwt) => {
                // Signing can take milliseconds, for which no command must wait.
                drop(guard);
                jwt.issue(user, auth_revision).ok_or(TokenIssueError::VerifyOnly)?
            }
        };
        Ok((token, revision))
    }

    /// Checks what a method requires of its caller, before the message is examined.
    pub(crate) async fn check_method<B: MemberApi>(
        &self,
        api: &B,
        method: Method,
        credentials: Credentials<'_>,
    ) -> Result<(), ApiError> {
        let row = method.description();
        let access = match row.needs {
            // Each watcher is authorised later, when the stream cannot wait. So this member must
            // be able to tell the token's age before the stream begins.
            Needs::PerWatcher => {
                if credentials.token().is_some() && api.store().is_auth_enabled() {
                    return Box::pin(self.know_time(api)).await;
                }
                return Ok(());
            }
            Needs::Nothing | Needs::Password | Needs::Later => return Ok(()),
            Needs::Known => Access::Known,
            Needs::Root => Access::Root,
        };

        // A member that lags may still know a user who was deleted. That matters for a change that
        // is not authorised again when it is applied. With `WithLeader`, the change fails anyway if
        // there is no leader.
        let needs_read_index = match row.read_index {
            ReadIndex::OnRefusal => false,
            ReadIndex::Always => true,
            ReadIndex::WithLeader => api.status().leader.is_some(),
        };
        if needs_read_index && api.store().is_auth_enabled() {
            api.read_barrier().await.map_err(ApiError::from)?;
        }
        self.authorize_without_barrier(api, credentials, access).await
    }

    /// As [`Guard::authorize`], for a request that has not waited for a read index. It waits for
    /// one only before it fails, because this member may lag.
    pub(crate) async fn authorize_without_barrier<B: MemberApi>(
        &self,
        api: &B,
        credentials: Credentials<'_>,
        access: Access<'_>,
    ) -> Result<(), ApiError> {
        if self.authorize(api, credentials, access).await.is_err() {
            api.read_barrier().await.map_err(ApiError::from)?;
            self.authorize(api, credentials, access).await?;
        }
        Ok(())
    }

    /// Checks the credentials before a message takes memory to receive or time to decode. A large
    /// message without credentials fails with [`ApiError::UserEmpty`].
    pub(crate) async fn check_sender<B: MemberApi>(
        &self,
        api: &B,
        method: Method,
        credentials: Credentials<'_>,
        is_small: bool,
    ) -> Result<(), ApiError> {
        match method.description().needs {
            // These methods have no user yet, so only the size limits what a stranger sends. A
            // login that is too large fails like a wrong password.
            Needs::Nothing | Needs::Password if is_small => return Ok(()),
            Needs::Nothing => return Err(ApiError::RequestTooLarge),
            Needs::Password => return Err(ApiError::AuthFailed),
            // The stream begins anyway, and rejects each watcher.
            Needs::PerWatcher if is_small => return Ok(()),
            Needs::PerWatcher | Needs::Later | Needs::Known | Needs::Root => {}
        }

        // An invalid token fails here, whatever the size. The permissions are checked later.
        match self.caller(api, credentials).await? {
            Some(auth_info) if !is_small && auth_info.is_anonymous() => Err(ApiError::UserEmpty),
            _ => Ok(()),
        }
    }

    /// Checks `access` against this member's present state. After reading, the caller confirms the
    /// result with [`Authorized::still_holds`].
    pub(crate) async fn authorize<B: MemberApi>(
        &self,
        api: &B,
        credentials: Credentials<'_>,
        access: Access<'_>,
    ) -> Result<Authorized, ApiError> {
        // The count is read first. If authentication is enabled right after the check below, the
        // count then differs, and the read is rejected.
        let changes = api.store().auth_changes();
        if !api.store().is_auth_enabled() {
            return Ok(Authorized(changes));
        }

        // Boxed, so that this case does not enlarge every call's future.
        Box::pin(self.authorize_caller(api, credentials, access))
            .await
            .map(|(_, authorized)| authorized)
    }

    /// As [`Guard::authorize`]. Also returns the user, while authentication is enabled.
    pub(crate) async fn authorize_caller<B: MemberApi>(
        &self,
        api: &B,
        credentials: Credentials<'_>,
        access: Access<'_>,
    ) -> Result<(Option<AuthInfo>, Authorized), ApiError> {
        let Some(auth_info) = self.caller(api, credentials).await? else {
            // Authentication may have been enabled since the caller was looked up.
            let changes = api.store().auth_changes();
            return match api.store().is_auth_enabled() {
                true => Err(ApiError::AuthOldRevision),
                false => Ok((None, Authorized(changes))),
            };
        };

        let guard = api.store().read();
        guard.permit(&auth_info, access)?;
        // No command is applied while the read guard is held.
        Ok((Some(auth_info), Authorized(api.store().auth_changes())))
    }

    /// As [`Guard::caller`], for a request that writes. It rejects anonymous clients, which could
    /// otherwise fill the log or raise the quota's alarm.
    pub(crate) async fn writer<B: MemberApi>(
        &self,
        api: &B,
        credentials: Credentials<'_>,
    ) -> Result<Option<AuthInfo>, ApiError> {
        match self.caller(api, credentials).await? {
            Some(auth_info) if auth_info.is_anonymous() => {
                // This member may not have applied yet that authentication was disabled.
                Box::pin(api.read_barrier()).await?;
                if api.store().is_auth_enabled() { Err(ApiError::UserEmpty) } else { Ok(None) }
            }
            caller => Ok(caller),
        }
    }

    /// Adds the user to a client's command (invariant 1).
    ///
    /// While authentication is disabled, compactions and alarms are marked as anonymous. Members
    /// propose these kinds too, so they would otherwise pass for a member's own if authentication
    /// is enabled before they are applied. A client's other commands then count as anonymous
    /// anyway.
    pub(crate) async fn add_auth_info<B: MemberApi>(
        &self,
        api: &B,
        credentials: Credentials<'_>,
        command: Command,
    ) -> Result<Command, ApiError> {
        Ok(match self.writer(api, credentials).await? {
            Some(auth_info) => Command::Authenticated(auth_info, Box::new(command)),
            None if matches!(command, Command::Compact { .. } | Command::Alarm { .. }) => {
                Command::Authenticated(AuthInfo::anonymous(), Box::new(command))
            }
            None => command,
        })
    }
}

/// Whether etcd's gateway has forwarded the call.
fn is_from_gateway(headers: &HeaderMap) -> bool {
    headers.contains_key("grpcgateway-accept")
}
