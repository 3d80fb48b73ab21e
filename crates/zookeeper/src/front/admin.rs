//! The server for HTTP: the commands of ZooKeeper's admin server, the metrics, and the page.

use std::convert::Infallible;
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::poll_fn;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use http::{Method, Request, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use hyper_util::rt::{TokioIo, TokioTimer};
use jangada_listen::{BrowserRefusal, Client, Connection, Resource, ResponseMemory, Share};
use jangada_ops::audit::Text;
use jangada_ops::events::{EVENTS_PATH, MemberEvents};
use jangada_ops::{Cluster, prometheus};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::status::{self, BUILT, VERSION};
use super::{Protocol, ZooKeeperFront, page};
use crate::acl::{self, Identities};
use crate::config::{Admin, Browsing};
use crate::member::{Context, server_of};
use crate::service::audit::{Action, Audited, Ending};
use crate::wire::Code;

/// How long a client may take to begin its next request, and to send its headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);

/// The most bytes of a request's headers.
const HEADER_BYTES_MAX: usize = 32 << 10;

/// How long the download of a snapshot may stall before it is aborted. A download holds a view of
/// the tree, which keeps old versions of nodes in memory.
const DOWNLOAD_STALL: Duration = Duration::from_secs(60);

const JSON: &str = "application/json";

type Response = http::Response<UnsyncBoxBody<Bytes, io::Error>>;

pub(super) async fn serve(front: ZooKeeperFront, connection: Connection) -> io::Result<()> {
    let Connection { stream, client, slot, stopping } = connection;
    let remote = client.remote.unwrap_or((Ipv4Addr::LOCALHOST, 0).into());
    let (front, client) = (&front, &client);
    let share = slot.share();
    let respond =
        hyper::service::service_fn(|request: Request<hyper::body::Incoming>| async move {
            Ok::<_, Infallible>(match check_browser(front, &request, client) {
                Ok(()) => route(front, &request.map(drop), remote, share).await,
                Err(refusal) => error(refusal.status, &refusal.text),
            })
        });
    let mut builder = hyper::server::conn::http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX);
    tokio::select! {
        served = builder.serve_connection(TokioIo::new(stream), respond) => {
            served.map_err(io::Error::other)
        }
        () = stopping.wait() => Ok(()),
    }
}

fn check_browser<T>(
    front: &ZooKeeperFront,
    request: &Request<T>,
    client: &Client,
) -> Result<(), BrowserRefusal> {
    let browsers = &front.context.config.browsers;
    match front.protocol {
        Protocol::Metrics => browsers.for_metrics().check(request, client),
        _ => browsers.check(request, client),
    }
}

/// Answers one HTTP request from the client at `remote`, according to its path.
async fn route(
    front: &ZooKeeperFront,
    request: &Request<()>,
    remote: SocketAddr,
    share: &Share,
) -> Response {
    let context = &*front.context;
    let address = remote.ip().to_canonical();
    let path = request.uri().path();
    if request.method() != Method::GET {
        return error(StatusCode::METHOD_NOT_ALLOWED, "only GET is supported");
    }
    if path == "/metrics" {
        let write = |out: &mut dyn Write| out.write_all(status::metrics(context).as_bytes());
        return build(share, prometheus::CONTENT_TYPE, write).await;
    }
    let Some(admin) = context.config.admin.as_ref().filter(|_| front.protocol == Protocol::Admin)
    else {
        return error(StatusCode::NOT_FOUND, "this port serves only /metrics");
    };
    let Some(identities) = identities(context, request, address) else {
        let identities = Identities::default();
        let ending = Ending::Failed(Code::AuthFailed as i32);
        context.audit(remote, &[Audited { identities, action: Action::Login, ending }]);
        return error(
            StatusCode::UNAUTHORIZED,
            "write the header Authorization as 'digest USER:PASSWORD'",
        );
    };
    let may_browse = may_browse(context, admin, request, address, &identities);
    let command = path.strip_prefix(&*admin.commands).and_then(|rest| rest.strip_prefix('/'));
    let audit = |action, ending| {
        context.audit(remote, &[Audited { identities: identities.clone(), action, ending }]);
    };
    let denied = Ending::Failed(Code::NoAuth as i32);
    let response = match (path, command) {
        (_, Some("snapshot" | "snap")) => {
            let begin = |zxid| audit(Action::Snapshot, Ending::Done(zxid));
            snapshot(context, admin, &identities, share, begin).await
        }
        (_, Some(name)) => run_command(context, name),
        ("/", _) => respond(StatusCode::OK, "text/html; charset=utf-8", page::HTML),
        ("/page.js", _) => respond(StatusCode::OK, "text/javascript; charset=utf-8", page::SCRIPT),
        ("/page.css", _) => respond(StatusCode::OK, "text/css; charset=utf-8", page::STYLE),
        ("/api/ensemble", _) => respond(StatusCode::OK, JSON, page::ensemble(context).to_string()),
        (EVENTS_PATH, _) => {
            build(share, JSON, |out| Ok(serde_json::to_writer(out, &events(context))?)).await
        }
        ("/api/sessions" | "/api/node", _) if !may_browse => error(
            StatusCode::FORBIDDEN,
            "this server does not show nodes and sessions to you; see the setting jangada.browse",
        ),
        ("/api/sessions", _) => {
            build(share, JSON, |out| write!(out, "{}", page::sessions(context, &identities))).await
        }
        ("/api/node", _) => {
            let query = request.uri().query().unwrap_or_default();
            let deny = |path: &str| audit(Action::Read { path: Text::of(path.as_bytes()) }, denied);
            let node = || page::node(context, query, &identities, deny);
            build(share, JSON, |out| write!(out, "{}", node())).await
        }
        _ => error(StatusCode::NOT_FOUND, "there is nothing here; the web UI is at /"),
    };
    if response.status() == StatusCode::FORBIDDEN {
        audit(Action::Call { method: Text::of(format!("GET {path}").as_bytes()) }, denied);
    }
    response
}

/// What this server has seen happen, for `jangada events`.
fn events(context: &Context) -> MemberEvents {
    let events = context.metrics.journal.get().map(|journal| journal.events()).unwrap_or_default();
    MemberEvents { member: format!("server.{}", context.config.id), events }
}

/// Answers a command of ZooKeeper's admin server, such as `ruok` or `monitor`, with JSON in
/// ZooKeeper's form.
fn run_command(context: &Context, name: &str) -> Response {
    let role = status::role(context);
    let figures = || -> Value {
        let mut figures: Value = status::monitored(context).into_iter().collect();
        figures["server_state"] = json!(role);
        figures["version"] = json!(format!("{VERSION}, {BUILT}"));
        figures
    };
    let (command, mut body) = match name {
        "ruok" => ("ruok", json!({})),
        "monitor" | "mntr" => ("monitor", figures()),
        "stats" | "stat" | "server_stats" | "srvr" => {
            let mut figures = figures();
            figures["last_processed_zxid"] =
                json!(context.service.with(|service| service.state().zxid()));
            let version = figures["version"].take();
            let nodes = figures["znode_count"].take();
            let body = json!({
                "version": version,
                "read_only": role == Some("read-only"),
                "server_stats": figures,
                "node_count": nodes,
            });
            (if name.starts_with("stat") { "stats" } else { "server_stats" }, body)
        }
        "is_read_only" | "isro" => {
            ("is_read_only", json!({"read_only": role == Some("read-only")}))
        }
        "leader" | "lead" => {
            let id = context
                .member
                .get()
                .and_then(|member| member.status().leader)
                .map(|leader| server_of(jangada::NodeId(leader)));
            let host = context
                .service
                .with(|service| Some(service.state().ensemble().servers.get(&id?)?.host.clone()));
            (
                "leader",
                json!({"is_leader": role == Some("leader"), "leader_id": id, "leader_ip": host}),
            )
        }
        _ => {
            return error(
                StatusCode::NOT_FOUND,
                "the commands are ruok, monitor, stats, server_stats, is_read_only, leader and \
                 snapshot",
            );
        }
    };
    if role.is_none() {
        // As in ZooKeeper, the status is still 200.
        body = json!({"error": "This ZooKeeper instance is not currently serving requests"});
    }
    (body["command"], body["error"]) = (json!(command), body["error"].take());
    // Probes search for text such as `"error" : null`, with ZooKeeper's space before the colon.
    let text = format!("{body:#}\n").replace("\": ", "\" : ");
    respond(StatusCode::OK, JSON, text)
}

/// Streams the whole tree in ZooKeeper's format. The download bypasses the ACLs of the nodes, so
/// the caller must be the super user. The root's ACL is no proof, because by default everybody may
/// change it. `begin` is told the zxid before the first byte is sent.
async fn snapshot(
    context: &Context,
    admin: &Admin,
    identities: &Identities,
    share: &Share,
    begin: impl FnOnce(i64),
) -> Response {
    let is_super = identities.caller(context.config.service.rules).has(acl::SUPER);
    if !admin.has_snapshots || !is_super {
        let advice = "a snapshot needs admin.snapshot.enabled, and the header \
                      'Authorization: digest super:PASSWORD' \
                      for DigestAuthenticationProvider.superDigest";
        return error(StatusCode::FORBIDDEN, advice);
    }
    let Some(grant) = share.try_reserve(Resource::Snapshots, 1) else {
        return error(StatusCode::TOO_MANY_REQUESTS, "too many snapshots are being downloaded");
    };
    if status::role(context).is_none() || context.member().read_barrier().await.is_err() {
        return error(
            StatusCode::SERVICE_UNAVAILABLE,
            "this server has no leader, so it may lack writes",
        );
    }
    let image = context.service.with(|service| service.state().image());
    let zxid = image.digest.zxid;
    begin(zxid);
    let (sender, mut receiver) = mpsc::channel(2);
    let mut out = Download { sender, runtime: tokio::runtime::Handle::current() };
    tokio::task::spawn_blocking(move || {
        let _grant = grant;
        // The client notices a failure by the missing checksum.
        let _ = image.write(&mut out);
    });
    let body = StreamBody::new(poll_fn(move |task| {
        receiver.poll_recv(task).map(|next| next.map(|block| Ok(Frame::data(block))))
    }));
    let response = http::Response::builder()
        .header(CONTENT_TYPE, "application/octet-stream")
        .header("last_zxid", zxid);
    response.body(body.boxed_unsync()).expect("the headers are valid")
}

/// Passes the blocks of a snapshot from the thread that writes them to the HTTP connection.
struct Download {
    sender: mpsc::Sender<Bytes>,
    runtime: tokio::runtime::Handle,
}

impl Write for Download {
    fn write(&mut self, block: &[u8]) -> io::Result<usize> {
        let sent = self
            .runtime
            .block_on(self.sender.send_timeout(Bytes::copy_from_slice(block), DOWNLOAD_STALL));
        sent.map(|()| block.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the identities of an HTTP request: the client's address, and the user in the header
/// `Authorization`. Returns `None` if those credentials are refused.
fn identities(context: &Context, request: &Request<()>, address: IpAddr) -> Option<Identities> {
    let mut identities = Identities::of_address(address);
    let Some(header) = request.headers().get(AUTHORIZATION) else { return Some(identities) };
    let header = String::from_utf8_lossy(header.as_bytes());

    // Any other scheme is meant for a proxy.
    if let Some(credentials) = header.strip_prefix("digest ") {
        let authentication = &context.config.service.authentication;
        authentication.add(&mut identities, "digest", credentials.as_bytes()).ok()?;
    }
    Some(identities)
}

/// Whether this request may see nodes and sessions.
///
/// ZooKeeper's admin server shows no nodes, so operators may have opened its port to more machines
/// than the clients' port. That is why browsing has a setting of its own. A local request must also
/// name this machine in the header `Host`, which keeps out a web site whose name resolves to this
/// machine (DNS rebinding).
fn may_browse(
    context: &Context,
    admin: &Admin,
    request: &Request<()>,
    address: IpAddr,
    identities: &Identities,
) -> bool {
    // Whoever could not send requests as a client may not browse either.
    if !context.config.service.authentication.admits(identities) {
        return false;
    }

    match admin.browsing {
        Browsing::Nobody => false,
        Browsing::ThisMachine => address.is_loopback() && names_loopback_host(request),
        Browsing::Everybody => true,
    }
}

/// Whether the request's header `Host` is a name of the loopback interface.
fn names_loopback_host(request: &Request<()>) -> bool {
    let Some(host) = request.headers().get(HOST) else { return false };
    let Ok(authority) = http::uri::Authority::try_from(host.as_bytes()) else { return false };
    ["localhost", "127.0.0.1", "[::1]"].contains(&authority.host())
}

/// Answers with what `write` writes, within the memory for responses.
async fn build(
    share: &Share,
    kind: &'static str,
    write: impl FnMut(&mut dyn Write) -> io::Result<()>,
) -> Response {
    match ResponseMemory::build(share, write).await {
        Ok(body) => respond(StatusCode::OK, kind, body),
        Err(problem) => error(StatusCode::INTERNAL_SERVER_ERROR, &problem.to_string()),
    }
}

fn error(status: StatusCode, description: &str) -> Response {
    respond(status, JSON, format!("{}\n", json!({"error": description})))
}

/// Builds a response with the content type `kind`, and with headers that forbid caching, framing
/// and foreign scripts.
fn respond(status: StatusCode, kind: &'static str, body: impl Into<Bytes>) -> Response {
    let response = http::Response::builder()
        .status(status)
        .header(CONTENT_TYPE, kind)
        .header("cache-control", "no-store")
        .header("x-content-type-options", "nosniff")
        .header(
            "content-security-policy",
            "default-src 'self'; img-src data:; frame-ancestors 'none'",
        );
    let body = Full::new(body.into()).map_err(|never| match never {});
    response.body(body.boxed_unsync()).expect("the headers are valid")
}
