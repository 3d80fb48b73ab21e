//! A member's web page (`docs/operating/ui.md`).
//!
//! | path | response |
//! |-|-|
//! | `/`, `/ui/FILE` | the files, which are the same for every cluster |
//! | `/ui/v3/...` | the JSON gateway, for the methods that the page uses |
//! | `/ui/data/...` | summaries that would take the page many calls |
//!
//! Invariants:
//! 1. A summary passes the checks of the API calls that it replaces, for the same user.
//! 2. No request below `/ui/` changes the store, unless `--ui=write` allows it.
//! 3. A page of another origin can make none of the script's requests, whatever `--cors` says.

mod access;
mod clients;
mod cluster;
mod keys;
mod leases;

use base64::prelude::{BASE64_STANDARD, Engine};
use http::request::Parts;
use http::{HeaderValue, Request, StatusCode, header};
use jangada_listen::ResponseMemory;
use jangada_store::MemberApi;
use memchr::memmem::Finder;
use tonic::Status;

use crate::audit;
use crate::auth::Credentials;
use crate::context::{Context, Remote};
use crate::gateway;
use crate::http_common::{HttpBody, HttpResponse, method_not_allowed, not_found, text, with_type};
use crate::methods::Method;
use crate::settings::UiMode;

/// Each file's path, content type and content.
const FILES: [(&str, &str, &str); 5] = [
    ("/", "text/html; charset=utf-8", include_str!("page.html")),
    ("/ui/base.css", "text/css; charset=utf-8", include_str!("base.css")),
    ("/ui/page.css", "text/css; charset=utf-8", include_str!("page.css")),
    ("/ui/page.js", "text/javascript; charset=utf-8", include_str!("page.js")),
    ("/ui/icon.svg", "image/svg+xml", include_str!("icon.svg")),
];

/// The content security policy: no inline script or style, no other host, and no frame around the
/// page. Trusted Types keep the browser from turning any text into markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'; require-trusted-types-for 'script'; \
                      trusted-types 'none'";

/// The header that the page's script sends with each request. Another origin would need permission
/// for it in a preflight response, which never names it (invariant 3).
const PAGE_HEADER: &str = "jangada-page";

/// The memory that building a summary takes at most, unless there are very many leases, in bytes.
const SUMMARY_BYTES: usize = 1 << 20;

/// The longest search text, prefix or key in a query.
const FILTER_BYTES_MAX: usize = 2048;

pub(crate) async fn answer<B: MemberApi>(
    context: &Context<B>,
    request: Request<HttpBody>,
) -> HttpResponse {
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
    if let Some((_, content_type, content)) = FILES.iter().find(|file| file.0 == uri.path()) {
        if !is_get {
            return method_not_allowed();
        }
        return with_type(content_type, *content);
    }
    let path = uri.path().strip_prefix("/ui").unwrap_or_default();
    let (method, summary) = (gateway::method_of(path), path.strip_prefix("/data/"));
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
    let credentials = Credentials::of_metadata(&head.headers).from(remote);
    let _room = ResponseMemory::wait_for(&context.share, SUMMARY_BYTES).await;
    let summary = match (name, filter(head.uri.query())) {
        (_, Err(status)) => Err(status),
        ("cluster", _) => cluster::state(context, credentials).await,
        ("history", _) => cluster::history(context, credentials).await,
        ("leases", Ok(filter)) => leases::leases(context, credentials, &filter).await,
        ("locks", Ok(filter)) => leases::locks(context, credentials, &filter).await,
        ("search", Ok(filter)) => keys::search(context, credentials, filter.needle()).await,
        ("usage", Ok(prefix)) => keys::usage(context, credentials, prefix.needle()).await,
        ("clients", _) => clients::clients(context, credentials).await,
        (_, Ok(key)) => match name.strip_prefix("object/").and_then(|number| number.parse().ok()) {
            Some(revision) => keys::object(context, credentials, key.needle(), revision).await,
            None => return not_found(),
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
