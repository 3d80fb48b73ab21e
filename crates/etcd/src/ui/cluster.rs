//! The cluster's state and history for the web page. Both come from this member's memory, so they
//! are available without a leader.

use jangada_kv::AlarmKind;
use jangada_kv::auth::{Access, AuthInfo};
use jangada_ops::membership::{Connection, Member};
use jangada_ops::overview::Board;
use jangada_ops::{Startup, names};
use jangada_store::MemberApi;
use serde_json::{Value, json};
use tonic::Status;

use crate::auth::Credentials;
use crate::context::Context;
use crate::errors::ApiError;
use crate::grpc;
use crate::methods::Method;
use crate::settings::UiMode;

/// Checks the user as the RPC `Status` does.
async fn authorize<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
) -> Result<(), ApiError> {
    // A new member may not know yet that authentication is enabled. Before it hears from a leader,
    // it knows only its flags.
    let status = context.api.status();
    if status.startup == Startup::Joining && (status.applied_index > 0 || status.leader.is_some()) {
        grpc::barrier(context).await?;
    }
    grpc::check_call(context, Method::Status, credentials).await
}

/// A term as a number, or as a text if it has more digits than JavaScript's numbers keep.
fn term_json(term: u64) -> Value {
    if term < 1 << f64::MANTISSA_DIGITS { term.into() } else { term.to_string().into() }
}

/// The members, alarms, terms and current load, as JSON.
pub(super) async fn state<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
) -> Result<String, Status> {
    let Context { api, metrics, settings, .. } = context;
    let caller = context.guard.caller(api, credentials).await?;
    // Without a token, only a certificate that names a user is a login.
    let is_user = |caller: &AuthInfo| api.store().read().permit(caller, Access::Known).is_ok();
    let has_login = credentials.token().is_some() || caller.as_ref().is_some_and(is_user);
    if api.store().is_auth_enabled() && !has_login {
        return Ok(json!({"needs_login": true}).to_string());
    }
    authorize(context, credentials).await?;
    metrics.ops.overview.update(Board::view);

    let (status, members) = (api.status(), api.members());
    let store = api.store().read();
    let alarms = store.alarms().into_iter().map(|alarm| {
        let kind = if alarm.kind == AlarmKind::NoSpace { "NOSPACE" } else { "CORRUPT" };
        json!({"kind": kind, "member": names::name_of(alarm.member)})
    });
    let (board, now_ms) = (metrics.ops.overview.board(), metrics.ops.overview.now_ms());
    let is_reachable = |member: &Member| {
        let is_connected = member.connection != Connection::None;
        let Some(leader) = status.leader else {
            return is_connected && !board.silent.contains(&member.id);
        };
        // Only the leader notices a frozen follower.
        let is_own_link = [member.id, leader].contains(&status.member_id) || member.id == leader;
        let reached = board.reached_by_leader(now_ms, status.term).filter(|_| !is_own_link);
        reached.map_or(is_connected, |reached| reached.contains(&member.id))
    };
    let members = members.iter().map(|member| {
        let row = board.row(now_ms, member.id);
        let has_started = !member.name.is_empty();
        json!({
            "id": hexadecimal(member.id),
            "name": if has_started { member.name.clone() } else { names::name_of(member.id) },
            "has_started": has_started,
            "client_urls": member.client_urls,
            "peer_urls": member.peer_urls,
            "is_learner": member.is_learner,
            "votes": board.voters.contains(&member.id),
            "is_reachable": is_reachable(member),
            "report_age_ms": row.as_ref().map(|row| row.age_ms),
            "behind": row.as_ref().map(|row| row.behind),
            "report": row.map(|row| row.report),
        })
    });
    let terms = board.terms().iter().map(|term| {
        let leader = term.leader.map(names::name_of);
        json!({"at_ms": term.at_ms, "term": term_json(term.term), "leader": leader})
    });
    let state = json!({
        "now_ms": now_ms,
        "user": caller.map(|caller| caller.user),
        "auth_revision": store.auth().revision(),
        "may_write": settings.ui == UiMode::Write,
        "cluster": hexadecimal(status.client_cluster_id()),
        "own": hexadecimal(status.member_id),
        "leader": status.leader.map(hexadecimal),
        "term": term_json(status.term),
        "commit": status.commit_index,
        "revision": store.revision(),
        "compact_revision": store.compact_revision(),
        "keys": store.keys(),
        "is_standby": store.standby_epoch().is_some(),
        "alarms": alarms.collect::<Value>(),
        "members": members.collect::<Value>(),
        "terms": terms.collect::<Value>(),
        "load": board.load(now_ms),
    });
    Ok(state.to_string())
}

/// Fails if the caller's login has ended, and otherwise tells whether any rights have changed.
pub(super) async fn login<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
) -> Result<String, Status> {
    super::access::reader(context, credentials).await?;
    Ok(json!({"auth_revision": context.api.store().read().auth().revision()}).to_string())
}

/// The last hour of samples, as JSON.
pub(super) async fn history<B: MemberApi>(
    context: &Context<B>,
    credentials: Credentials<'_>,
) -> Result<String, Status> {
    authorize(context, credentials).await?;
    let samples = serde_json::to_string(context.metrics.ops.overview.board().samples());
    Ok(samples.expect("a sample has only text as keys"))
}

/// An ID as text, because JavaScript's numbers cannot hold 64 bits.
fn hexadecimal(id: u64) -> String {
    format!("{id:x}")
}
