//! The Auth service: logins, users and roles.
//!
//! A change is a command, which every member authorises when it applies it. Commands stay in the
//! log, so they contain a bcrypt hash and never a password. Reads are linearizable.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use jangada_kv::auth::{
    Access, Auth, AuthCommand, PasswordHash, Permission, PermissionKind, ROOT_ROLE, ROOT_USER,
    TOKEN_KEY_BYTES, TokenKey,
};
use jangada_kv::{Command, CommandResponse, TxnRequest};
use jangada_store::{MemberApi, token_deletions};
use tonic::Status;

use super::{Received, decode, framing, header::header, kv};
use crate::audit;
use crate::auth::{Credentials, Requester, TokenIssueError, random_source_failed};
use crate::context::Context;
use crate::errors::ApiError;
use crate::methods::Method;
use crate::proto::authpb;
use crate::proto::etcdserverpb as pb;

/// Attempts of one login. A login starts again if the user's password changes while it is being
/// verified.
const LOGIN_ATTEMPTS_MAX: usize = 8;

/// The largest login request. Any client may queue logins, and a thousand of this size take 8 MB.
/// Passwords have at most 72 bytes, and longer user names get no valid token.
const LOGIN_BYTES_MAX: usize = 8 << 10;

/// The most tokens that one entry deletes. It stays far below the limit for a request.
const TOKENS_PER_ENTRY: usize = 1024;

/// etcd's error for a login at a member that has only the public key for tokens.
const NO_SIGNING: &str = "auth: token signing attempted with verify-only key";

pub(crate) async fn enable<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    _: Bytes,
) -> Result<Bytes, Status> {
    change(context, credentials, Method::AuthEnable, enable_command(context)?).await
}

pub(crate) async fn disable<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    _: Bytes,
) -> Result<Bytes, Status> {
    change(context, credentials, Method::AuthDisable, AuthCommand::Disable).await
}

pub(crate) async fn user_add<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::AuthUserAddRequest>,
) -> Result<Bytes, Status> {
    let pb::AuthUserAddRequest { name, password, options, .. } = request.message;
    let no_password = options.is_some_and(|options| options.no_password);
    let password = if no_password {
        PasswordHash::default()
    } else {
        hash(context, credentials, &name, password).await?
    };
    let command = AuthCommand::UserAdd { name, password, no_password };
    change(context, credentials, Method::UserAdd, command).await
}

pub(crate) async fn user_delete<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::AuthUserDeleteRequest>,
) -> Result<Bytes, Status> {
    let pb::AuthUserDeleteRequest { name } = request.message;
    delete_stored_tokens(context, credentials, &name).await?;
    let command = AuthCommand::UserDelete { name };
    change(context, credentials, Method::UserDelete, command).await
}

/// Deletes the tokens that a user has among the keys. This comes before the user's own deletion, so
/// that a failure in between leaves no token for a later user of that name.
async fn delete_stored_tokens<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    name: &str,
) -> Result<(), Status> {
    kv::barrier(context).await?;
    context.guard.authorize(&context.api, credentials, Access::Root).await?;
    let may_be_deleted = {
        let store = context.api.store().read();
        store.auth().users().contains_key(name) && !(store.auth().is_enabled() && name == ROOT_USER)
    };
    if !may_be_deleted {
        return Ok(());
    }

    let name = name.to_owned();
    let deletions = context.read_from_disk(move |store| token_deletions(store, &name)).await;
    for deletions in deletions.map_err(ApiError::from)?.chunks(TOKENS_PER_ENTRY) {
        let txn = TxnRequest { success: deletions.to_vec(), ..TxnRequest::default() };
        kv::propose_for(context, credentials, Command::Txn(txn)).await?;
    }
    Ok(())
}

pub(crate) async fn user_change_password<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::AuthUserChangePasswordRequest>,
) -> Result<Bytes, Status> {
    let pb::AuthUserChangePasswordRequest { name, password, hashed_password } = request.message;
    let password = if password.is_empty() {
        decode_hash(&hashed_password)?
    } else {
        hash(context, credentials, &name, password).await?
    };
    let command = AuthCommand::UserChangePassword { name, password };
    change(context, credentials, Method::UserChangePassword, command).await
}

pub(crate) async fn user_grant_role<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::AuthUserGrantRoleRequest>,
) -> Result<Bytes, Status> {
    let pb::AuthUserGrantRoleRequest { user: name, role } = request.message;
    let command = AuthCommand::UserGrantRole { name, role };
    change(context, credentials, Method::UserGrantRole, command).await
}

pub(crate) async fn user_revoke_role<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::AuthUserRevokeRoleRequest>,
) -> Result<Bytes, Status> {
    let pb::AuthUserRevokeRoleRequest { name, role } = request.message;
    let command = AuthCommand::UserRevokeRole { name, role };
    change(context, credentials, Method::UserRevokeRole, command).await
}

pub(crate) async fn role_add<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::AuthRoleAddRequest>,
) -> Result<Bytes, Status> {
    let pb::AuthRoleAddRequest { name: role } = request.message;
    let command = AuthCommand::RoleAdd { role };
    change(context, credentials, Method::RoleAdd, command).await
}

pub(crate) async fn role_delete<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::AuthRoleDeleteRequest>,
) -> Result<Bytes, Status> {
    let pb::AuthRoleDeleteRequest { role } = request.message;
    let command = AuthCommand::RoleDelete { role };
    change(context, credentials, Method::RoleDelete, command).await
}

pub(crate) async fn role_grant_permission<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::AuthRoleGrantPermissionRequest>,
) -> Result<Bytes, Status> {
    let pb::AuthRoleGrantPermissionRequest { name: role, perm } = request.message;
    let permission = permission(perm.ok_or(ApiError::PermissionNotGiven)?)?;
    let command = AuthCommand::RoleGrantPermission { role, permission };
    change(context, credentials, Method::RoleGrantPermission, command).await
}

pub(crate) async fn role_revoke_permission<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::AuthRoleRevokePermissionRequest>,
) -> Result<Bytes, Status> {
    let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = request.message;
    let command = AuthCommand::RoleRevokePermission { role, key, range_end };
    change(context, credentials, Method::RoleRevokePermission, command).await
}

/// The command that enables authentication, with a new random key for signing tokens.
fn enable_command<B: MemberApi>(context: &Context<B>) -> Result<AuthCommand, Status> {
    let mut key = [0; TOKEN_KEY_BYTES];
    context.api.draw_secret(&mut key).map_err(random_source_failed)?;
    Ok(AuthCommand::Enable { key: TokenKey(key) })
}

/// Proposes a change of users or roles, and encodes the response.
async fn change<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    method: Method,
    command: AuthCommand,
) -> Result<Bytes, Status> {
    let (revision, response) =
        kv::propose_for(context, credentials, Command::Auth(command)).await?;
    assert!(response == CommandResponse::Auth, "a change of users is answered as one");
    // Every member logs the change when it applies it, but only this one knows its client.
    tracing::info!(
        remote = credentials.remote.map(|remote| remote.to_string()).unwrap_or_default(),
        method = method.description().name,
        "served a change of users or roles"
    );
    // The response to every change is only a header, so they all have the same encoding.
    framing::encode(&pb::AuthEnableResponse { header: Some(header(&context.api, revision)) })
}

/// Decodes a base64 hash that the client has computed. An empty hash disables login by password.
fn decode_hash(text: &str) -> Result<PasswordHash, Status> {
    let decoded = BASE64.decode(text);
    let hash = decoded.map_err(|error| Status::unknown(format!("hashedPassword: {error}")))?;
    Ok(PasswordHash(hash.into()))
}

/// Hashes a new password. The caller's permission is checked first, so that a client cannot cause
/// useless work. A refusal is confirmed after a read index, because this member may lag.
async fn hash<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    user: &str,
    password: String,
) -> Result<PasswordHash, Status> {
    if context.guard.authorize(&context.api, credentials, Access::Root).await.is_err() {
        kv::barrier(context).await?;
        context.guard.authorize(&context.api, credentials, Access::Root).await?;
    }
    let requester = Requester { remote: credentials.remote, user };
    context.guard.passwords.hash(&context.api, requester, password).await
}

fn permission(permission: authpb::Permission) -> Result<Permission, ApiError> {
    let kind = match permission.perm_type() {
        authpb::permission::Type::Read => PermissionKind::Read,
        authpb::permission::Type::Write => PermissionKind::Write,
        authpb::permission::Type::Readwrite => PermissionKind::ReadWrite,
    };
    // `perm_type()` turns a number that it does not know into `Read`.
    if permission.perm_type != kind as i32 {
        return Err(ApiError::InvalidAuthManagement);
    }
    Ok(Permission { kind, key: permission.key, range_end: permission.range_end })
}

/// Verifies a password and issues a token.
///
/// The password is verified after a read index, so that every member rejects an old one at once.
/// Neither the response nor its duration may reveal whether the user exists.
pub(crate) async fn authenticate<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    message: Bytes,
) -> Result<Bytes, Status> {
    if message.len() > LOGIN_BYTES_MAX {
        return Err(ApiError::AuthFailed.into());
    }
    let pb::AuthenticateRequest { name, password } = decode(context, message).await?.message;
    let requester = Requester { remote: credentials.remote, user: &name };

    for _ in 0..LOGIN_ATTEMPTS_MAX {
        kv::barrier(context).await?;
        // Both are `None` for an unknown user.
        let (generation, hash) = {
            let guard = context.api.store().read();
            if !guard.auth().is_enabled() {
                return Err(ApiError::AuthNotEnabled.into());
            }
            let user = guard.auth().users().get(&name);
            user.map(|user| (user.generation, user.password.clone())).unzip()
        };

        // An unknown user's password is hashed too, so that the refusal takes as long.
        let passwords = &context.guard.passwords;
        let is_valid = passwords.verify(&context.api, requester, password.clone(), hash).await?;
        let generation = match generation {
            Some(generation) if is_valid => generation,
            Some(_) => return Err(refuse_login(credentials, &name)),
            // An unknown user name may be a mistyped password, so it is not logged.
            None => return Err(refuse_login(credentials, "")),
        };

        context.guard.know_time(&context.api).await?;
        match context.guard.issue(&context.api, &name, generation) {
            Ok((token, revision)) => {
                audit::record_login(context, &name);
                let header = Some(header(&context.api, revision));
                return framing::encode(&pb::AuthenticateResponse { header, token });
            }
            // The password that was verified may no longer be the user's.
            Err(TokenIssueError::Changed) => {}
            // Users restored from an etcd snapshot come without a key.
            Err(TokenIssueError::WithoutKey) => {
                kv::propose(context, Command::Auth(enable_command(context)?)).await?;
            }
            Err(TokenIssueError::VerifyOnly) => return Err(Status::unknown(NO_SIGNING)),
        }
    }
    Err(ApiError::AuthOldRevision.into())
}

/// Logs a failed login, and returns its status.
fn refuse_login(credentials: Credentials<'_>, user_name: &str) -> Status {
    let remote = credentials.remote.map(|remote| remote.to_string()).unwrap_or_default();
    tracing::info!(remote, user_name, "invalid user name or password");
    ApiError::AuthFailed.into()
}

/// Waits for a read index, then reads users or roles from the state that has authorised the read.
/// Also returns the response header.
async fn read_authorized<B: MemberApi, T>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    access: Access<'_>,
    read: impl FnOnce(&Auth) -> T,
) -> Result<(Option<pb::ResponseHeader>, T), Status> {
    kv::barrier(context).await?;
    let store = context.api.store();
    loop {
        let authorized = context.guard.authorize(&context.api, credentials, access).await?;
        let guard = store.read();
        // Permissions may have changed between the two looks at the store.
        if authorized.still_holds(store).is_ok() {
            return Ok((Some(header(&context.api, guard.revision())), read(guard.auth())));
        }
    }
}

pub(crate) async fn status<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    _: Bytes,
) -> Result<Bytes, Status> {
    let header = if context.settings.version.is_before(3, 7) {
        read_authorized(context, credentials, Access::Root, |_| ()).await?.0
    } else {
        // Since etcd 3.7, a client may ask whether it has to log in.
        kv::barrier(context).await?;
        // That needs no permission, but an invalid token is still rejected.
        context.guard.caller(&context.api, credentials).await?;
        Some(header(&context.api, context.api.store().read().revision()))
    };
    let (enabled, auth_revision) = {
        let guard = context.api.store().read();
        (guard.auth().is_enabled(), guard.auth().revision())
    };
    framing::encode(&pb::AuthStatusResponse { header, enabled, auth_revision })
}

pub(crate) async fn user_get<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::AuthUserGetRequest>,
) -> Result<Bytes, Status> {
    let request = request.message;
    let read = |auth: &Auth| -> Option<Vec<String>> {
        Some(auth.users().get(&request.name)?.roles.iter().cloned().collect())
    };
    let access = Access::User(&request.name);
    let (header, roles) = read_authorized(context, credentials, access, read).await?;
    let roles = roles.ok_or(ApiError::UserNotFound)?;
    framing::encode(&pb::AuthUserGetResponse { header, roles })
}

pub(crate) async fn user_list<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    _: Bytes,
) -> Result<Bytes, Status> {
    let read = |auth: &Auth| -> Vec<String> { auth.users().keys().cloned().collect() };
    let (header, users) = read_authorized(context, credentials, Access::Root, read).await?;
    framing::encode(&pb::AuthUserListResponse { header, users })
}

pub(crate) async fn role_get<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    request: Received<pb::AuthRoleGetRequest>,
) -> Result<Bytes, Status> {
    let request = request.message;
    let read = |auth: &Auth| -> Option<Vec<authpb::Permission>> {
        let role = auth.roles().get(&request.role)?;
        Some(if request.role == ROOT_ROLE {
            // `root` may do everything, whatever was granted.
            vec![authpb::Permission {
                perm_type: authpb::permission::Type::Readwrite as i32,
                key: Bytes::new(),
                range_end: Bytes::from_static(b"\0"),
            }]
        } else {
            role.permissions.iter().map(permission_to_proto).collect()
        })
    };
    let access = Access::Role(&request.role);
    let (header, perm) = read_authorized(context, credentials, access, read).await?;
    let perm = perm.ok_or(ApiError::RoleNotFound)?;
    framing::encode(&pb::AuthRoleGetResponse { header, perm })
}

fn permission_to_proto(permission: &Permission) -> authpb::Permission {
    authpb::Permission {
        perm_type: permission.kind as i32,
        key: permission.key.clone(),
        range_end: permission.range_end.clone(),
    }
}

pub(crate) async fn role_list<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    _: Bytes,
) -> Result<Bytes, Status> {
    let read = |auth: &Auth| -> Vec<String> { auth.roles().keys().cloned().collect() };
    let (header, roles) = read_authorized(context, credentials, Access::Root, read).await?;
    framing::encode(&pb::AuthRoleListResponse { header, roles })
}
