//! A member's web page (`docs/operating/ui.md`).
//!
//! | path | response |
//! |-|-|
//! | `/`, `/ui/FILE` | the files, which are the same for every cluster |
//! | `/ui/v3/...` | the JSON gateway, for the methods that the page uses |
//! | `/ui/data/...` | summaries that would take the page many calls |
//! | `/jangada/...` | the summaries that the command line uses, also with `--ui=off` |
//!
//! Invariants:
//! 1. A summary passes the checks of the API calls that it replaces, for the same user.
//! 2. No request below `/ui/` changes the store, unless `--ui=write` allows it.
//! 3. A page of another origin can make none of the script's requests, whatever `--cors` says. So
//!    a client's certificate can stand for its user here, which it cannot in the JSON gateway.

mod access;
mod catalog;
mod clients;
mod cluster;
mod files;
mod keys;
mod leases;
mod operator;
mod usage;

use base64::prelude::{BASE64_STANDARD, Engine};
use http::request::Parts;
use http::{HeaderValue, Request, StatusCode, header};
use jangada_listen::{Client, ResponseMemory};
use jangada_store::MemberApi;
use memchr::memmem::Finder;
use tonic::Status;

use crate::audit;
use crate::auth::Credentials;
use crate::context::{CommonName, Context, Remote};
use crate::gateway;
use crate::http_common::{HttpBody, HttpResponse, method_not_allowed, not_found, text, with_type};
use crate::methods::Method;
use crate::settings::UiMode;
pub use clients::{ClientLoad, Clients};
pub use usage::{Figures, Usage};

/// The content security policy: no inline script or style, no other host, and no frame around the
/// page. Trusted Types keep the browser from turning any text into markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'; require-trusted-types-for 'script'; \
                      trusted-types 'none'";

/// The header that the page's script sends with each request. Another origin would need permission
/// for it in a preflight response, which never names it (invariant 3).
pub const PAGE_HEADER: &str = "jangada-page";

/// The summaries that are also served below `/jangada/`.
const COMMAND_SUMMARIES: [&str; 4] = ["health", "events", "usage", "clients"];

/// The memory that building a summary takes at most, unless there are very many leases, in bytes.
const SUMMARY_BYTES: usize = 1 << 20;

/// The longest search text, prefix or key in a query.
const FILTER_BYTES_MAX: usize = KEY_BYTES_MAX;

/// Summaries cut a longer key, and the page then shows no link to it.
const KEY_BYTES_MAX: usize = 4096;

pub(crate) async fn answer<B: MemberApi>(
    context: &Context<B>,
    client: &Client,
    mut request: Request<HttpBody>,
) -> HttpResponse {
    if let Some(name) = client.common_name.as_deref() {
        request.extensions_mut().insert(CommonName(name.into()));
    }
    let mut response = route(context, request).await;
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

async fn route<B: MemberApi>(context: &Context<B>, mut request: Request<HttpBody>) -> HttpResponse {
    let (uri, is_get) = (request.uri().clone(), request.method() == http::Method::GET);
    if let Some((content_type, content)) = files::find(uri.path()) {
        if !is_get {
            return method_not_allowed();
        }
        return with_type(content_type, content);
    }
    let path = uri.path().strip_prefix("/ui").unwrap_or_default();
    let of_command = uri.path().strip_prefix("/jangada/");
    let of_command = of_command.filter(|name| COMMAND_SUMMARIES.contains(name));
    let (method, summary) = (gateway::method_of(path), path.strip_prefix("/data/").or(of_command));
    if method.is_none() && summary.is_none() {
        return not_found();
    }
    if !request.headers().contains_key(PAGE_HEADER) {
        let description = "this path is for the member's own page; programs use /v3/ and /metrics";
        return text(StatusCode::FORBIDDEN, description);
    }
    if let Some(method) = method {
        if let Err(status) = permit(context.settings.ui, method) {
            return gateway::error(context, &status);
        }
        *request.uri_mut() = path.parse().expect("the path is one of the gateway's");
        return gateway::answer(context, request).await;
    }
    if !is_get {
        return method_not_allowed();
    }
    answer_summary(context, summary.unwrap_or_default(), request.into_parts().0).await
}

/// Answers a request for `/ui/data/NAME`.
async fn answer_summary<B: MemberApi>(
    context: &Context<B>,
    name: &str,
    head: Parts,
) -> HttpResponse {
    let remote = head.extensions.get::<Remote>().map(|remote| &remote.0);
    let common_name = head.extensions.get::<CommonName>().map(|name| &*name.0);
    let credentials = Credentials::new(&head.headers, common_name).from(remote);
    let _room = ResponseMemory::wait_for(&context.share, SUMMARY_BYTES).await;
    let summary = match (name, filter(head.uri.query())) {
        (_, Err(status)) => Err(status),
        ("cluster", _) => cluster::state(context, credentials).await,
        ("history", _) => cluster::history(context, credentials).await,
        ("leases", Ok(filter)) => leases::leases(context, credentials, &filter).await,
        ("locks", Ok(filter)) => leases::locks(context, credentials, &filter).await,
        ("search", Ok(filter)) => keys::search(context, credentials, filter.needle()).await,
        ("usage", Ok(prefix)) => usage::usage(context, credentials, prefix.needle()).await,
        ("health", _) => operator::health(context, credentials).await,
        ("events", _) => operator::events(context, credentials).await,
        ("clients", _) => clients::clients(context, credentials).await,
        ("login", _) => cluster::login(context, credentials).await,
        ("services", Ok(filter)) => {
            catalog::summary(context, credentials, |all| all.services, filter.needle()).await
        }
        ("consul-locks", Ok(filter)) => {
            catalog::summary(context, credentials, |all| all.locks, filter.needle()).await
        }
        (_, Ok(key)) => match name.split_once('/').map(|(name, number)| (name, number.parse())) {
            Some(("object", Ok(revision))) => {
                keys::object(context, credentials, key.needle(), revision).await
            }
            Some(("versions", Ok(count))) => {
                keys::versions(context, credentials, key.needle(), count).await
            }
            _ => return not_found(),
        },
    };
    match summary {
        Ok(json) => {
            with_type("application/json", ResponseMemory::count(&context.share, json.into()))
        }
        Err(status) => {
            let request = || format!("page:{name:?}");
            audit::record_refusal(context, Method::Status, credentials, status.message(), request);
            gateway::error(context, &status)
        }
    }
}

fn to_json(summary: &impl serde::Serialize) -> String {
    serde_json::to_string(summary).expect("a summary has only text as keys")
}

/// Checks that the page may call a method at all (invariant 2). The gateway then checks the user.
fn permit(mode: UiMode, method: Method) -> Result<(), Status> {
    use Method as M;
    match method {
        M::Range | M::Watch | M::Authenticate => Ok(()),
        M::UserList | M::UserGet | M::RoleList | M::RoleGet => Ok(()),
        M::Txn | M::LeaseRevoke if mode == UiMode::Write => Ok(()),
        M::Txn | M::LeaseRevoke => Err(Status::permission_denied(
            "the web UI is read-only; start the member with --ui=write to change that",
        )),
        _ => Err(Status::permission_denied("the web UI does not use this method; call it at /v3/")),
    }
}

/// Decodes the search text. It is the whole query, in base64 because keys are bytes.
fn filter(query: Option<&str>) -> Result<Finder<'static>, Status> {
    let query = query.unwrap_or_default();
    let query = Some(query).filter(|query| query.len() <= FILTER_BYTES_MAX.div_ceil(3) * 4);
    let text = query.and_then(|query| BASE64_STANDARD.decode(query).ok());
    text.map(|text| Finder::new(&text).into_owned()).ok_or_else(|| {
        let description =
            format!("the search text must be at most {FILTER_BYTES_MAX} bytes in base64");
        Status::invalid_argument(description)
    })
}
