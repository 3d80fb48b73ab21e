//! The HTTP client for object stores, whose time limits act only on a lack of progress.
//!
//! `object_store`'s own client can limit the silence of a download. But the same limit then covers
//! all the time until a response begins, and so the whole of an upload. A slow link would never get
//! a large object, or a part of one, through. So uploads take a second client, which watches their
//! bodies being sent.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService, ReqwestConnector,
};
use object_store::{ClientConfigKey, ClientOptions};
use reqwest::header::CONTENT_LENGTH;
use reqwest::{Certificate, NoProxy, Proxy};
use tokio::sync::Notify;

/// Names further certificate authorities, as for the tools of AWS.
const BUNDLE: &str = "AWS_CA_BUNDLE";

/// A download, or a request without a large body, fails after this much silence.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// An upload fails if the socket takes no chunk for this long. The socket's buffer may hold
/// megabytes, which must drain within this time before the response can come.
const STALL_MAX: Duration = Duration::from_secs(60);

/// The same as for the other requests.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The unit in which the progress of an upload is seen. A smaller body needs no watching.
const CHUNK_BYTES: usize = 64 << 10;

/// The options of the HTTP client, with those in the variables that begin with `prefix`.
pub(super) fn client_options(prefix: &str) -> ClientOptions {
    let mut options = ClientOptions::new().with_timeout_disabled().with_read_timeout(SILENCE_MAX);
    for (name, value) in std::env::vars_os() {
        let name = name.to_str().and_then(|name| name.strip_prefix(prefix));
        if let Some(key) = name.and_then(|name| name.to_lowercase().parse().ok()) {
            options = options.with_config(key, value.to_string_lossy());
        }
    }
    options
}

/// Makes the clients of one store.
#[derive(Debug)]
pub(super) struct Connector {
    /// Further certificate authorities, in PEM.
    bundle: Vec<Vec<u8>>,
}

#[derive(Debug)]
struct Service {
    ordinary: HttpClient,
    uploads: reqwest::Client,
}

fn invalid(error: impl std::error::Error + Send + Sync + 'static) -> object_store::Error {
    object_store::Error::Generic { store: "HTTP client", source: error.into() }
}

impl Connector {
    pub(super) fn from_env() -> object_store::Result<Connector> {
        let bundle = match std::env::var_os(BUNDLE) {
            Some(path) if !path.is_empty() => jangada_tls::certificates(path.as_ref())
                .map(|found| found.iter().map(|certificate| certificate.to_vec()).collect())
                .map_err(|error| object_store::Error::Generic {
                    store: BUNDLE,
                    source: error.into(),
                })?,
            _ => Vec::new(),
        };
        Ok(Connector { bundle })
    }

    /// A client without a time limit, which reaches and trusts the same servers as `options` say.
    fn upload_client(&self, options: &ClientOptions) -> reqwest::Result<reqwest::Client> {
        let text = |key| options.get_config_value(&key);
        let is_on = |key| {
            let words = ["1", "true", "on", "yes", "y"];
            text(key).is_some_and(|text| words.contains(&text.to_ascii_lowercase().as_str()))
        };

        let mut builder = reqwest::Client::builder()
            .http1_only()
            .connect_timeout(CONNECT_TIMEOUT)
            .https_only(!is_on(ClientConfigKey::AllowHttp))
            .danger_accept_invalid_certs(is_on(ClientConfigKey::AllowInvalidCertificates));
        if let Some(url) = text(ClientConfigKey::ProxyUrl) {
            let excluded = text(ClientConfigKey::ProxyExcludes).unwrap_or_default();
            builder = builder.proxy(Proxy::all(url)?.no_proxy(NoProxy::from_string(&excluded)));
        }

        let authorities = self.bundle.iter().map(|der| Certificate::from_der(der));
        let mut authorities: Vec<_> = authorities.collect::<Result<_, _>>()?;
        let of_proxy = text(ClientConfigKey::ProxyCaCertificate).unwrap_or_default();
        authorities.extend(Certificate::from_pem_bundle(of_proxy.as_bytes())?);
        if is_on(ClientConfigKey::NoSystemCertificates) {
            return builder.tls_certs_only(authorities).build();
        }
        builder.tls_certs_merge(authorities).build()
    }
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let authorities = self.bundle.iter().map(|der| object_store::Certificate::from_der(der));
        let authorities = authorities.collect::<Result<Vec<_>, _>>()?.into_iter();
        let options = authorities.fold(options.clone(), ClientOptions::with_root_certificate);
        let ordinary = ReqwestConnector::default().connect(&options)?;
        let uploads = self.upload_client(&options).map_err(invalid)?;
        Ok(HttpClient::new(Service { ordinary, uploads }))
    }
}

impl HttpService for Service {
    // This is the signature that the trait's `async_trait` expands to.
    fn call<'service, 'call>(
        &'service self,
        request: HttpRequest,
    ) -> BoxFuture<'call, Result<HttpResponse, HttpError>>
    where
        'service: 'call,
    {
        if request.body().content_length() <= CHUNK_BYTES {
            return Box::pin(self.ordinary.execute(request));
        }
        Box::pin(self.upload(request))
    }
}

impl Service {
    /// Sends a request with a large body, and fails if that makes no progress for [`STALL_MAX`].
    async fn upload(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (mut head, body) = request.into_parts();
        let body = HttpResponseBody::new(body).bytes().await?;
        // The body goes out as a stream, whose length the client would not announce otherwise.
        head.headers.insert(CONTENT_LENGTH, body.len().into());

        let progress = Arc::new(Notify::new());
        let chunks = chunks(body, Arc::clone(&progress));
        let request = self.uploads.request(head.method, head.uri.to_string()).headers(head.headers);
        let exchange = async {
            let response = request.body(chunks).send().await?;
            let status = response.status();
            let headers = response.headers().clone();
            let mut whole = HttpResponse::new(response.bytes().await?.into());
            *whole.status_mut() = status;
            *whole.headers_mut() = headers;
            Ok(whole)
        };

        // Each chunk that the connection takes restarts the timer.
        let stall = async {
            while tokio::time::timeout(STALL_MAX, progress.notified()).await.is_ok() {}
            std::io::Error::new(std::io::ErrorKind::TimedOut, "the upload makes no progress")
        };

        // The upload of an object or of a part may be repeated, whatever has failed. So both errors
        // have a kind that allows `object_store` to retry.
        tokio::select! {
            response = exchange => response.map_err(|error: reqwest::Error| {
                HttpError::new(HttpErrorKind::Request, error.without_url())
            }),
            error = stall => Err(HttpError::new(HttpErrorKind::Timeout, error)),
        }
    }
}

/// A body that notifies `progress` whenever the connection has room for more of it.
fn chunks(body: Bytes, progress: Arc<Notify>) -> reqwest::Body {
    let starts = (0..body.len()).step_by(CHUNK_BYTES);
    reqwest::Body::wrap_stream(stream::iter(starts.map(move |start| {
        progress.notify_one();
        std::io::Result::Ok(body.slice(start..body.len().min(start + CHUNK_BYTES)))
    })))
}
