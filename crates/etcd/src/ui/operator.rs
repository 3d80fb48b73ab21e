//! This member's health and events, for `jangada doctor`, `setup` and `events`. Neither needs a
//! quorum, unless the caller has to log in first.

use jangada_kv::auth::Access;
use jangada_ops::Startup;
use jangada_ops::events::MemberEvents;
use jangada_ops::names::name_of;
use jangada_store::MemberApi;
use tonic::Status;

use super::access::user;
use super::to_json;
use crate::auth::Credentials;
use crate::context::Context;
use crate::errors::ApiError;
use crate::grpc;
use crate::methods::Method;

/// Admits only the role root, because both name addresses, files and weaknesses.
async fn require_root<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
) -> Result<(), ApiError> {
    // A new member may not know yet that authentication is enabled.
    if context.api.status().startup == Startup::Joining {
        grpc::barrier(context).await?;
    }
    let user = user(context, credentials, Method::Status).await?;
    Ok(context.api.store().read().permit(&user, Access::Root)?)
}

/// The member's [`Health`](jangada_ops::health::Health), as JSON.
pub(super) async fn health<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
) -> Result<String, Status> {
    require_root(context, credentials).await?;
    let (mut health, store) = (context.api.health(), context.api.store());
    health.has_authentication = store.is_auth_enabled();
    health.was_compacted = store.read().compact_revision() > 0;
    let installation = context.settings.installation.clone();
    Ok(to_json(&context.read_from_disk(move |_| health.with_installation(&installation)).await))
}

/// The member's [`MemberEvents`], as JSON.
pub(super) async fn events<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
) -> Result<String, Status> {
    require_root(context, credentials).await?;
    let events = context.metrics.ops.journal.get().map(|journal| journal.events());
    let member = name_of(context.api.status().member_id);
    Ok(to_json(&MemberEvents { member, events: events.unwrap_or_default() }))
}
