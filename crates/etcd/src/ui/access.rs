//! Finds out who asks for a summary, and what that user may see.

use jangada_kv::auth::{Access, AuthInfo};
use jangada_kv::{KvError, ReadGuard};
use jangada_ops::Startup;
use jangada_store::MemberApi;

use crate::auth::Credentials;
use crate::context::Context;
use crate::errors::ApiError;
use crate::grpc;
use crate::methods::Method;

/// The user of a request that passes the checks of `method`; anonymous without authentication.
pub(super) async fn user<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
    method: Method,
) -> Result<AuthInfo, ApiError> {
    grpc::check_call(context, method, credentials).await?;
    let user = context.guard.caller(&context.api, credentials).await?;
    let user = user.unwrap_or_else(AuthInfo::anonymous);
    context.api.store().read().permit(&user, Access::Known)?;
    Ok(user)
}

/// The user of a request that passes the checks of a serializable read. A new member catches up
/// first, because it may not know yet that authentication is enabled.
pub(super) async fn reader<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
) -> Result<AuthInfo, ApiError> {
    grpc::before_read(context, context.api.status().startup != Startup::Joining).await?;
    user(context, credentials, Method::Range).await
}

/// Whether the user has this access. Fails if the user has to log in again.
pub(super) fn is_permitted(
    store: &ReadGuard<'_>,
    user: &AuthInfo,
    access: Access<'_>,
) -> Result<bool, KvError> {
    match store.permit(user, access) {
        Err(KvError::PermissionDenied) => Ok(false),
        verdict => verdict.map(|()| true),
    }
}
