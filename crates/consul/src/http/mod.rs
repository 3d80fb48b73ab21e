//! Serves Consul's HTTP API: parses a request into a `Call`, has the member execute the call, and
//! builds the response.

mod agents;
mod connection;
mod definitions;
mod fields;
mod known_fields;
mod parameters;
mod routes;
mod status;

use std::sync::Arc;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use jangada_listen::{ResponseMemory, SMALL_BYTES};
use jangada_store::MemberApi;
use serde::Serialize;
use serde_json::json;

use crate::dns::DnsServer;
use crate::error::{Error, Result};
use crate::member::{Caller, Consistency, Member, Server, Wait, work};
use crate::queries::{Answer, Array, Page, Query, session_json};
use crate::state::catalog::{Heartbeat, force_leave};
use crate::state::kv::{Entry, Failure, Operation, Verb};
use crate::state::paths::SESSIONS;
use crate::state::records::uuid;
use crate::state::sessions::{self, Session};
use crate::storage::{Identity, Right, write_indented};
pub(crate) use agents::{
    ANY_CLUSTER, CLUSTER_HEADER, NODE_HEADER, ORIGIN_HEADER, SCOPES_MAX, parse_update,
};
pub(crate) use connection::{BODY_BYTES_MAX, HttpFront};
pub(crate) use definitions::BodyParser;
pub(crate) use fields::Fields;
pub(crate) use parameters::{Parameters, SCOPE_HEADERS};
pub(crate) use routes::{Call, Request};
pub(crate) use status::{Report, agent as describe_agent, version as describe_version};

/// A blocking query's timeout is extended by a random part of up to `timeout / JITTER_PARTS`, as in
/// Consul, so that clients that began together do not keep timing out together.
const JITTER_PARTS: u32 = 16;

/// The method and the path of a transaction.
const TXN_LINE: &str = "PUT /v1/txn";

/// The parts of a request that are still needed for its response and for the audit log.
struct RequestSummary {
    /// The method and the path, without the query, which may hold a token.
    line: String,
    /// Whether the client has asked for indented JSON.
    is_pretty: bool,
    /// This member's cluster ID, if the client is an agent that has asked for it.
    cluster_id: Option<HeaderValue>,
    cluster_origin: Option<HeaderValue>,
}

/// Answers HTTP requests.
pub(crate) trait HttpServer: Server {
    fn answer(
        self: Arc<Self>,
        caller: Caller,
        head: Parts,
        body: Bytes,
    ) -> impl Future<Output = Response<Bytes>> + Send;
}

impl<B: MemberApi> HttpServer for Member<B> {
    fn answer(
        self: Arc<Self>,
        caller: Caller,
        head: Parts,
        body: Bytes,
    ) -> impl Future<Output = Response<Bytes>> + Send {
        answer(self, caller, head, body)
    }
}

/// Answers a request whose body has arrived.
///
/// This is not an `async fn`, because the future would then own `head` and `body`, and a blocking
/// query would keep their buffer for as long as it waits.
pub(crate) fn answer<B: MemberApi>(
    member: Arc<Member<B>>,
    mut caller: Caller,
    head: Parts,
    body: Bytes,
) -> impl Future<Output = Response<Bytes>> + Send {
    member.metrics.requests.increment();
    caller.share.count_request();
    let head = &head;
    let parameters = &Parameters::of(&head.uri);
    let settings = &*member.settings;

    // The token is not checked here. Each transaction looks it up, and applies its user's roles.
    if let Some(secret) = token_of(head, parameters) {
        caller.identity = Identity::of_secret(secret);
    }

    // An agent names the cluster for which its request is meant, and gets this member's ID back.
    let origin = settings.node_address(caller.remote.expect("a client has an address").ip());
    let expected_id = head.headers.get(CLUSTER_HEADER);
    let cluster_id = expected_id.map(|_| member.api.status().cluster_id.into());
    let cluster_origin = expected_id.and_then(|_| member.origin()).map(HeaderValue::from);
    let has_other_id =
        expected_id.is_some_and(|id| id != ANY_CLUSTER && Some(id) != cluster_id.as_ref());
    let origins = head.headers.get(ORIGIN_HEADER).zip(cluster_origin.as_ref());
    let call = if has_other_id || origins.is_some_and(|(expected, own)| expected != own) {
        let problem = "This member belongs to another cluster".to_owned();
        Err(Error::Refused(StatusCode::MISDIRECTED_REQUEST, problem))
    } else {
        Request { head, parameters, body: &body, origin, settings }.call()
    };

    let line = [head.method.as_str(), " ", head.uri.path()].concat();
    let summary =
        RequestSummary { line, is_pretty: parameters.has("pretty"), cluster_id, cluster_origin };
    async move {
        let user = member.user_of(&caller).await;
        let answered = match admit(&caller, user.as_deref()).and(call) {
            Ok(call) => execute(&member, &caller, call).await,
            Err(error) => Err(error),
        };

        let (mut page, index) = answered.unwrap_or_else(|error| {
            match error.status() {
                StatusCode::FORBIDDEN => member.audit_refusal(&caller, user, &summary.line, &error),
                StatusCode::INTERNAL_SERVER_ERROR => member.metrics.failed_requests.increment(),
                _ => {}
            }
            (Page::text(error.status(), error.to_string()), None)
        });

        page.body = match summary.is_pretty && may_indent(&page) {
            true => Box::pin(indent(&caller, page.body)).await,
            false => charge_body(&caller, page.body),
        };
        let mut response = response_of(page);
        add_read_headers(response.headers_mut(), &member, &summary, index);
        if let Some(id) = summary.cluster_id {
            response.headers_mut().insert(CLUSTER_HEADER, id);
        }
        if let Some(origin) = summary.cluster_origin {
            response.headers_mut().insert(ORIGIN_HEADER, origin);
        }
        response
    }
}

/// Adds the headers that tell how recent a read is. Consul's Go client fails without them. A
/// response without an index gets none, unless it answers `/v1/txn`.
fn add_read_headers<B: MemberApi>(
    headers: &mut HeaderMap,
    member: &Member<B>,
    summary: &RequestSummary,
    index: Option<i64>,
) {
    let mut set = |name, value| headers.insert(HeaderName::from_static(name), value);
    match index {
        Some(index) if summary.line.starts_with("GET /v1/agent/service/") => {
            set("x-consul-contenthash", index.into())
        }
        Some(index) => set("x-consul-index", index.into()),
        None if summary.line == TXN_LINE => None,
        None => return,
    };
    let time_without_leader = member.time_without_leader();
    set(
        "x-consul-knownleader",
        HeaderValue::from_static(if time_without_leader.is_none() { "true" } else { "false" }),
    );
    set(
        "x-consul-lastcontact",
        time_without_leader.map_or(0, |time| time.as_millis() as u64).into(),
    );
}

/// Returns the request's token, from the parameter `token`, the header `X-Consul-Token` or a bearer
/// authorisation, in that order. An empty token counts as none, because Spring Cloud sends the
/// header even if it has no token.
pub(crate) fn token_of<'a>(head: &'a Parts, parameters: &'a Parameters) -> Option<&'a [u8]> {
    let header = |name| head.headers.get(name).map(HeaderValue::as_bytes);
    let bearer = header("authorization").and_then(|value| {
        let (scheme, secret) = value.split_at_checked("Bearer ".len())?;
        scheme.eq_ignore_ascii_case(b"Bearer ").then_some(secret.trim_ascii())
    });
    let given = [parameters.get("token").map(str::as_bytes), header("x-consul-token"), bearer];
    given.into_iter().flatten().find(|secret| !secret.is_empty())
}

/// Charges the connection to `user` in the limiter, and fails if the request exceeds the user's
/// rate. A request without a user is always admitted.
fn admit(caller: &Caller, user: Option<&str>) -> Result<()> {
    let Some(user) = user else { return Ok(()) };
    caller.share.identify(&user.into());
    let is_admitted = caller.share.is_within_rate(user);
    if !is_admitted {
        return Err(Error::Refused(StatusCode::TOO_MANY_REQUESTS, "rate limit exceeded".into()));
    }
    Ok(())
}

/// Executes a call. Returns the response, with its index if the call is a query.
async fn execute<B: MemberApi>(
    member: &Arc<Member<B>>,
    caller: &Caller,
    call: Call,
) -> Result<(Page, Option<i64>)> {
    // The rarer calls are boxed, so that they do not enlarge the future of each waiting query.
    let page = match call {
        Call::Query(query, consistency, wait) => {
            return read(member, caller, query, consistency, wait).await;
        }
        Call::Kv(operation) => Box::pin(write_key(member, caller, operation)).await?,
        other => Box::pin(execute_other(member, caller, other)).await?,
    };
    Ok((page, None))
}

/// Executes any call but a query or a write of one key, which [`execute`] handles itself.
async fn execute_other<B: MemberApi>(
    member: &Arc<Member<B>>,
    caller: &Caller,
    call: Call,
) -> Result<Page> {
    let empty = Page::text(StatusCode::OK, "");
    match call {
        Call::Query(..) | Call::Kv(_) => unreachable!("these have a path of their own"),
        Call::Txn(operations) => transact(member, caller, operations).await,
        Call::CreateSession { session, own_node } => {
            create_session(member, caller, *session, own_node).await
        }
        Call::RenewSession(id) => renew_session(member, caller, id).await,
        Call::DestroySession(id) => {
            let destroyed = member.write_in_steps(caller, move |txn| {
                txn.require_all(Right::Write, SESSIONS)?;
                txn.use_reserve();
                sessions::end(txn, &id)
            });
            destroyed.await.map(|()| Page::json(&true))
        }
        Call::Agent(change) => {
            member.write(caller, &work(move |txn| change.run(txn))).await.map(|_| empty)
        }
        Call::Catalog(change) => member
            .write_in_steps(caller, move |txn| change.run(txn))
            .await
            .map(|()| Page::json(&true)),
        Call::Heartbeat(heartbeat) => {
            record_heartbeat(member, caller, heartbeat).await.map(|()| empty)
        }
        Call::Leave => Err(Error::unsupported(
            "agent/leave on a member; send it to an agent, or use jangada member remove",
        )),
        Call::ForceLeave(node) => {
            member.write_in_steps(caller, move |txn| force_leave(txn, &node)).await.map(|()| empty)
        }
        Call::OfAgent(call) => call.execute(member, caller).await,
        Call::Dns(packet, transport) => {
            let body = member.resolve(caller, &packet, transport).await.unwrap_or_default().into();
            Ok(Page { content_type: "application/dns-message", body, ..empty })
        }
        Call::Redirect(location) => {
            let extra_header =
                HeaderValue::from_bytes(location.as_bytes()).ok().map(|value| ("location", value));
            Ok(Page { extra_header, ..Page::text(StatusCode::MOVED_PERMANENTLY, "") })
        }
        Call::Status(report) => Ok(Page::json(&report.of(&member.api, &member.settings)?)),
    }
}

/// Answers a query, and returns the response with its index. The timeout of a blocking query gets
/// some jitter.
async fn read<B: MemberApi>(
    member: &Arc<Member<B>>,
    caller: &Caller,
    query: Query,
    consistency: Consistency,
    wait: Option<Wait>,
) -> Result<(Page, Option<i64>)> {
    let wait = wait.map(|Wait { index, timeout }| {
        // The clock's last digits are random enough for jitter, and a simulation can reproduce
        // them.
        let thousandths = member.api.now().subsec_micros() % 1000;
        Wait { index, timeout: timeout + timeout / JITTER_PARTS * thousandths / 1000 }
    });
    let view = member.query(caller, query, consistency, wait).await?;
    let Answer::Http { page, .. } = &view.answer else { unreachable!("no route leads to DNS") };
    Ok((page.clone(), Some(view.index)))
}

/// Runs a write to `/v1/kv/`, whose response says whether the operation's condition has held.
async fn write_key<B: MemberApi>(
    member: &Member<B>,
    caller: &Caller,
    operation: Operation,
) -> Result<Page> {
    match member.write(caller, &work(move |txn| operation.run(txn))).await?.0 {
        Err(Failure::Session(text)) => Err(Error::failed(text)),
        outcome => Ok(Page::json(&outcome.is_ok())),
    }
}

/// Answers `/v1/txn`. If any operation fails, none takes effect, and the response lists each one
/// that has failed.
async fn transact<B: MemberApi>(
    member: &Member<B>,
    caller: &Caller,
    operations: Vec<Operation>,
) -> Result<Page> {
    let all = work(move |txn| {
        let mut entries = Vec::new();
        let mut errors = Vec::new();
        let mut is_denied = false;
        for (at, operation) in operations.iter().enumerate() {
            let what = match operation.run(txn) {
                Ok(Ok(yielded)) => {
                    // A list has counted its values, and a single key has not.
                    let is_list = operation.verb == Verb::GetTree;
                    let bytes = |entry: &Entry| {
                        entry.json_bytes() + if is_list { 0 } else { entry.value.len() }
                    };
                    txn.expect_answer(yielded.iter().map(bytes).sum())?;
                    entries.extend(yielded);
                    continue;
                }
                Ok(Err(Failure::Condition(text) | Failure::Session(text))) => text,
                Err(denied @ Error::PermissionDenied) => {
                    is_denied = true;
                    denied.to_string()
                }
                Err(error) => return Err(error),
            };
            errors.push(json!({"OpIndex": at, "What": what}));
        }
        if !errors.is_empty() {
            txn.roll_back();
            entries.clear();
        }
        Ok((entries, errors, is_denied))
    });
    let ((mut entries, errors, is_denied), revision, _memory) =
        member.write_keeping_memory(caller, &all).await?;
    if is_denied {
        let user = member.user_of(caller).await;
        member.audit_refusal(caller, user, TXN_LINE, &Error::PermissionDenied);
    }
    if !errors.is_empty() {
        let page = Page::json(&json!({"Results": null, "Errors": errors}));
        return Ok(Page { status: StatusCode::CONFLICT, ..page });
    }
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Success<R> {
        errors: (),
        results: R,
    }
    entries.iter_mut().for_each(|entry| entry.commit(revision));
    let results = Array(entries.iter().map(|entry| json!({"KV": entry})));
    let mut body = Vec::with_capacity(entries.iter().map(Entry::json_bytes).sum());
    serde_json::to_writer(&mut body, &Success { errors: (), results }).expect("memory takes it");
    Ok(Page::of_json(body))
}

/// Creates a session with a random ID. The ID is drawn before the transaction, so that every run
/// uses the same one.
async fn create_session<B: MemberApi>(
    member: &Member<B>,
    caller: &Caller,
    session: Session,
    own_node: String,
) -> Result<Page> {
    let mut bits = [0; 16];
    member.api.draw_secret(&mut bits).map_err(|error| Error::failed(error.to_string()))?;
    let session = Session { id: uuid(u128::from_be_bytes(bits)), ..session };
    let page = Page::json(&json!({"ID": session.id}));
    member.write(caller, &work(move |txn| sessions::create(txn, &session, &own_node))).await?;
    Ok(page)
}

/// Renews a session's lease, which writes nothing. A session without a TTL only has to exist.
async fn renew_session<B: MemberApi>(
    member: &Member<B>,
    caller: &Caller,
    id: String,
) -> Result<Page> {
    let unknown = Error::not_found(format!("Session id '{id}' not found"));
    let find = work(move |txn| {
        txn.require_all(Right::Write, SESSIONS)?;
        sessions::live(txn, &id)
    });
    member.catch_up(Consistency::Linearizable).await?;
    match member.read(caller, &find).await? {
        Some((session, None)) => Ok(Page::json(&[session_json(&session)])),
        Some((session, Some(lease))) if renew(member, lease).await? => {
            Ok(Page::json(&[session_json(&session)]))
        }
        _ => Err(unknown),
    }
}

/// Records a heartbeat of a TTL check. If the status is unchanged, this only renews the check's
/// lease, and so writes nothing. If that lease turns out to have expired, the transaction runs
/// again and starts a new one.
async fn record_heartbeat<B: MemberApi>(
    member: &Member<B>,
    caller: &Caller,
    heartbeat: Heartbeat,
) -> Result<()> {
    let mut ended = None;
    loop {
        let heartbeat = heartbeat.clone();
        match member.write(caller, &work(move |txn| heartbeat.run(txn, ended))).await?.0 {
            Some(lease) if !renew(member, lease).await? => ended = Some(lease),
            _ => return Ok(()),
        }
    }
}

/// Renews a lease, and returns whether it still existed.
async fn renew<B: MemberApi>(member: &Member<B>, lease: i64) -> Result<bool> {
    Ok(member.api.renew_leases(vec![lease]).await?.iter().all(Option::is_some))
}

/// Whether `?pretty` indents the page. A large body stays as it is, because no person will read it,
/// and an indented copy could not be shared between responses.
pub(crate) fn may_indent(page: &Page) -> bool {
    page.content_type == Page::JSON && page.body.len() < 8 * SMALL_BYTES
}

/// Indents a body of JSON, within the memory for responses.
pub(crate) async fn indent(caller: &Caller, body: Bytes) -> Bytes {
    let indented = ResponseMemory::build(&caller.share, |out| write_indented(out, &body)).await;
    indented.unwrap_or(body)
}

/// Charges a large body to the limiter until it is sent. A body that many responses share is
/// charged only once. This does not wait, because the body exists already: it comes from the cache,
/// or its transaction has waited for the memory.
fn charge_body(caller: &Caller, body: Bytes) -> Bytes {
    if body.len() < SMALL_BYTES { body } else { caller.share.hold(&body) }
}

pub(crate) fn response_of(
    Page { status, content_type, extra_header, body }: Page,
) -> Response<Bytes> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    if let Some((name, value)) = extra_header {
        headers.insert(HeaderName::from_static(name), value);
    }
    if content_type != Page::JSON {
        // Any client can store HTML as a raw value, and a browser must not run it as a web page.
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    }
    response
}

/// Parses arbitrary bytes as a request, without executing it, and returns whether the request is
/// valid. The bytes are read as a method, a space, a URL, a line feed and a body.
#[cfg(feature = "fuzz")]
#[must_use]
pub fn fuzz_http(bytes: &[u8]) -> bool {
    let mut parts = bytes.splitn(3, |byte| b" \n".contains(byte));
    let mut next = || parts.next().unwrap_or_default();
    let request = http::Request::builder().method(next()).uri(next());
    let Ok(request) = request.body(Bytes::copy_from_slice(next())) else { return false };
    let (head, body) = &request.into_parts();
    let check_networks = vec![ipnet::IpNet::default()];
    let settings = &crate::Settings { check_networks, ..crate::Settings::default() };
    let parameters = &Parameters::of(&head.uri);
    let origin = settings.own_address;
    Request { head, parameters, body, origin, settings }.call().is_ok()
}
