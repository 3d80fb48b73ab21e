//! `/health`, `/livez` and `/readyz`, with etcd's bodies and reasons.
//!
//! A member is alive if it can read its store; one that fails `/livez` should be restarted. It is
//! ready if it can serve, a read succeeds and its data is intact; one that fails `/readyz` should
//! receive no requests.

use std::borrow::Cow;

use http::{Method, StatusCode, Uri};
use jangada_kv::{AlarmKind, RangeRequest};
use jangada_ops::Startup;
use jangada_store::MemberApi;
use serde::Serialize;

use super::{HttpResponse, method_not_allowed, not_found, text, with_type};
use crate::context::Context;
use crate::errors::ApiError;
use crate::metrics::HEALTH_CHECKS;

/// The body of `/health`. The fields are in etcd's order.
#[derive(Serialize)]
struct HealthAnswer {
    health: &'static str,
    reason: String,
}

/// How new the state must be that a check reads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Read {
    Linearizable,
    /// Not older than what clients have already read from this member.
    Serializable,
    /// Of any age. `/livez` uses this, because a restart would not make the member's state newer.
    Any,
}

/// Answers `/health`: the member is healthy with no alarm, a leader and a successful read.
pub(super) async fn health<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    uri: Uri,
) -> HttpResponse {
    if method != Method::GET {
        return method_not_allowed();
    }
    let query = Query::of(&uri);
    let read = if query.values("serializable").any(|value| value == "true") {
        Read::Serializable
    } else {
        Read::Linearizable
    };
    let result = check_health(context, &query, read).await;
    let health = if result.is_ok() { "true" } else { "false" };
    let answer = HealthAnswer { health, reason: result.err().unwrap_or_default() };
    let body = serde_json::to_string(&answer).expect("two strings can be written as JSON");
    if answer.health == "true" {
        context.metrics.health_success.increment();
        with_type("text/plain; charset=utf-8", body)
    } else {
        context.metrics.health_failures.increment();
        text(StatusCode::SERVICE_UNAVAILABLE, &body)
    }
}

/// Runs the checks of `/health`. The error is the reason for the response.
async fn check_health<B: MemberApi>(
    context: &Context<B>,
    query: &Query<'_>,
    read: Read,
) -> Result<(), String> {
    let status = context.api.status();
    if status.startup == Startup::Crashed {
        // Alarms must not be reported from a stale state either.
        if read == Read::Linearizable && !status.expects_leader() {
            return Err("RAFT NO LEADER".to_owned());
        }
        check_read(context, read).await.map_err(|error| format!("RANGE ERROR:{error}"))?;
    }
    let raised = context.api.store().read().alarms().into_iter().map(|alarm| alarm.kind);
    // A lack of disk space or memory is no reason to restart the other members.
    let disk = context.api.lacks_space().then_some(AlarmKind::NoSpace);
    for kind in raised.chain(disk) {
        let name = alarm_name(kind);
        if !query.values("exclude").any(|excluded| excluded == name) {
            return Err(format!("ALARM {name}"));
        }
    }
    if read == Read::Linearizable && !context.api.status().expects_leader() {
        return Err("RAFT NO LEADER".to_owned());
    }
    check_read(context, read).await.map_err(|error| format!("RANGE ERROR:{error}"))?;
    if read == Read::Linearizable && context.api.status().is_recovering {
        return Err("RAFT RECOVERING".to_owned());
    }
    Ok(())
}

/// Runs all checks of `endpoint` (`livez` or `readyz`), or the one that the path names.
pub(super) async fn checks<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    uri: Uri,
    endpoint: &str,
) -> HttpResponse {
    if method != Method::GET {
        return method_not_allowed();
    }
    let query = Query::of(&uri);
    let path = uri.path();
    let only = path.trim_start_matches('/').strip_prefix(endpoint).unwrap_or_default();
    let only = only.trim_start_matches('/');
    if endpoint == "readyz"
        && only.is_empty()
        && let Some(reason) = context.api.first_start_wait()
    {
        let report = format!("this server has no data, and waits: {reason}");
        return text(StatusCode::SERVICE_UNAVAILABLE, &report);
    }

    let mut report = String::new();
    let (mut found, mut failed) = (false, false);
    for (place, (kind, name)) in HEALTH_CHECKS.into_iter().enumerate() {
        if kind != endpoint || (!only.is_empty() && only != name) {
            continue;
        }
        found = true;
        if only.is_empty() && query.values("exclude").any(|excluded| excluded == name) {
            continue;
        }
        let result = check(context, endpoint, name).await;
        let counts = &context.metrics.checks[place];
        match result {
            Ok(()) => {
                counts.last.set(1);
                counts.success.increment();
                report.push_str(&format!("[+]{name} ok\n"));
            }
            Err(error) => {
                failed = true;
                counts.last.set(0);
                counts.error.increment();
                report.push_str(&format!("[-]{name} failed: {error}\n"));
            }
        }
    }
    match (found, failed) {
        (false, _) => not_found(),
        (true, true) => text(StatusCode::SERVICE_UNAVAILABLE, &report),
        (true, false) if query.has("verbose") => text(StatusCode::OK, &format!("{report}ok")),
        (true, false) => text(StatusCode::OK, "ok"),
    }
}

/// Runs one of [`HEALTH_CHECKS`].
async fn check<B: MemberApi>(
    context: &Context<B>,
    endpoint: &str,
    name: &str,
) -> Result<(), String> {
    let range_error = |error: ApiError| format!("range error: {error}");
    match name {
        "data_corruption" if context.api.status().startup == Startup::Crashed => {
            Err(ApiError::Crashed.to_string())
        }
        "data_corruption" => {
            let alarms = context.api.store().read().alarms();
            match alarms.iter().find(|alarm| alarm.kind == AlarmKind::Corrupt) {
                Some(alarm) => Err(format!("alarm activated: {}", alarm_name(alarm.kind))),
                None => Ok(()),
            }
        }
        "serializable_read" if endpoint == "livez" => {
            check_read(context, Read::Any).await.map_err(range_error)
        }
        "serializable_read" => check_read(context, Read::Serializable).await.map_err(range_error),
        "linearizable_read" => {
            // A read uses only one class of connection, so it may succeed although no write would.
            let status = context.api.status();
            if status.is_unavailable() {
                return Err(match status.leader {
                    Some(_) => {
                        "the member knows a leader, but cannot serve; see its log".to_owned()
                    }
                    None => range_error(ApiError::NoLeader),
                });
            }
            check_read(context, Read::Linearizable).await.map_err(range_error)?;
            // An operator who waits for this member may then stop the next, and needs this vote.
            match context.api.status().is_recovering {
                true => Err("the member is recovering, and does not vote yet".to_owned()),
                false => Ok(()),
            }
        }
        "non_learner" if context.api.status().is_learner => {
            Err("the member is a learner; promote it first".to_owned())
        }
        "non_learner" => Ok(()),
        other => panic!("the health check {other} is listed but not written"),
    }
}

/// Reads one key as a client would.
async fn check_read<B: MemberApi>(context: &Context<B>, read: Read) -> Result<(), ApiError> {
    match read {
        Read::Linearizable => context.api.read_barrier().await?,
        Read::Serializable if context.api.status().startup == Startup::Crashed => {
            return Err(ApiError::Crashed);
        }
        Read::Serializable | Read::Any => {}
    }
    let range = RangeRequest {
        key: bytes::Bytes::from_static(b"health"),
        keys_only: true,
        limit: 1,
        ..RangeRequest::default()
    };
    let (_, response) = context.api.store().range(&range);
    response?;
    Ok(())
}

/// The alarm's name in reasons and in the parameter `exclude`.
fn alarm_name(kind: AlarmKind) -> &'static str {
    match kind {
        AlarmKind::NoSpace => "NOSPACE",
        AlarmKind::Corrupt => "CORRUPT",
        AlarmKind::Standby => unreachable!("a standby's mark is not listed"),
    }
}

/// A URL's query.
struct Query<'a>(&'a str);

impl<'a> Query<'a> {
    fn of(uri: &'a Uri) -> Query<'a> {
        Query(uri.query().unwrap_or_default())
    }

    fn has(&self, name: &str) -> bool {
        self.values(name).next().is_some()
    }

    fn values(&self, name: &str) -> impl Iterator<Item = Cow<'a, str>> {
        let pairs = url::form_urlencoded::parse(self.0.as_bytes());
        pairs.filter(move |(own, _)| own == name).map(|(_, value)| value)
    }
}
