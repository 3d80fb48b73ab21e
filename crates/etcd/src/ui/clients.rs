//! This member's clients for the web page and `jangada top`: who is connected, who was limited, and
//! what was slow.

use std::cmp::Reverse;
use std::net::IpAddr;
use std::time::Duration;

use jangada_kv::auth::Access;
use jangada_listen::{Action, ClientUsage};
use jangada_store::MemberApi;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tonic::Status;

use super::access::reader;
use crate::auth::Credentials;
use crate::context::Context;
use crate::errors::ApiError;

/// The most clients in a response: those with the most requests.
const LISTED_MAX: usize = 1000;

/// The clients of one member.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Clients {
    /// Milliseconds since the member has started.
    pub now_ms: i64,
    /// How many clients are connected.
    pub count: usize,
    /// The clients with the most requests, also those that have just left.
    pub clients: Vec<ClientLoad>,
    /// What limits have done to clients lately.
    limited: Value,
    /// The duration from which a call is slow, and the latest such calls.
    slow_ms: Value,
    slow: Value,
}

/// What one client uses of a member.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientLoad {
    /// A user, a certificate's common name or an address.
    pub client: String,
    /// Some of the addresses that it connects from.
    pub addresses: Vec<IpAddr>,
    /// Its open connections.
    pub connections: usize,
    /// Its requests so far.
    pub requests: u64,
    /// The memory of its open calls, watchers, and large requests and responses.
    pub memory_bytes: usize,
}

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
    let count = clients.iter().filter(|client| client.connections > 0).count();
    clients.sort_by_key(|client| Reverse(client.requests));
    let clients = clients.into_iter().take(LISTED_MAX).map(|usage| {
        let ClientUsage { client, addresses, connections, requests, memory_bytes } = usage;
        ClientLoad { client, addresses, connections, requests, memory_bytes }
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
    Ok(super::to_json(&Clients {
        now_ms: context.metrics.ops.overview.now_ms(),
        count,
        clients: clients.collect(),
        limited: limited.collect(),
        slow_ms: milliseconds(slow.call_limit()).into(),
        slow: calls.collect(),
    }))
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
