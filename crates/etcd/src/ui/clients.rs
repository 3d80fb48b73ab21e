//! This member's clients for the web page: who is connected, who was limited, and what was slow.

use std::cmp::Reverse;
use std::time::Duration;

use jangada_kv::auth::Access;
use jangada_listen::Action;
use jangada_store::MemberApi;
use serde_json::{Value, json};
use tonic::Status;

use super::access::reader;
use crate::auth::Credentials;
use crate::context::Context;
use crate::errors::ApiError;

/// The most clients in a response: those with the most requests.
const LISTED_MAX: usize = 100;

/// The clients as JSON. Only the role root sees them, because they include other users and keys.
pub(super) async fn clients<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
) -> Result<String, Status> {
    let user = reader(context, credentials).await?;
    context.api.store().read().permit(&user, Access::Root).map_err(ApiError::from)?;
    let limiter = context.share.limiter().clone();
    let incidents = limiter.incidents();
    let mut clients = context.compute(move || limiter.clients()).await;
    let count = clients.len();
    clients.sort_by_key(|client| Reverse(client.requests));
    let clients = clients.iter().take(LISTED_MAX).map(|client| {
        json!({
            "client": client.client,
            "addresses": client.addresses,
            "connections": client.connections,
            "requests": client.requests,
            "memory_bytes": client.memory_bytes,
        })
    });
    let limited = incidents.iter().map(|incident| {
        let action = match incident.action {
            Action::Waited => "waited",
            Action::Refused => "refused",
            Action::Disconnected => "disconnected",
        };
        json!({
            "client": incident.client,
            "limit": incident.limit,
            "action": action,
            "count": incident.count,
            "age_ms": milliseconds(incident.age),
        })
    });
    let slow = &context.metrics.ops.slow;
    let calls = slow.recent().into_iter().map(|call| {
        json!({
            "age_ms": milliseconds(call.ended.elapsed()),
            "took_ms": milliseconds(call.took),
            "method": call.path.rsplit('/').next(),
            "remote": call.remote,
            "request": call.request,
            "response_bytes": call.response.as_ref().ok(),
            "error": call.response.as_ref().err(),
        })
    });
    let summary = json!({
        "now_ms": context.metrics.ops.overview.now_ms(),
        "count": count,
        "clients": clients.collect::<Value>(),
        "limited": limited.collect::<Value>(),
        "slow_ms": milliseconds(slow.call_limit()),
        "slow": calls.collect::<Value>(),
    });
    Ok(summary.to_string())
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
