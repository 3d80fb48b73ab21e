//! Requests to a member's HTTP endpoints, such as `/metrics`.

use std::error::Error;
use std::sync::Arc;

use http::{HeaderValue, Request, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Body;
use hyper::client::conn::http1::{SendRequest, handshake};

use super::{Client, open, root_cause, target_of};

/// Bounds the memory for a response. Even extensive metrics take less than a megabyte.
const BODY_BYTES_MAX: usize = 8 << 20;

type AnyError = Box<dyn Error + Send + Sync>;

impl Client {
    /// Sends a GET request to one member, and returns the body of a response with status 200 or
    /// 503. The request may take the command's whole time limit.
    pub(crate) async fn get(&self, endpoint: &str, path: &str) -> Result<String, String> {
        match self.send(endpoint, Request::get(path), String::new()).await? {
            // The body of a failed health check says which part has failed.
            (StatusCode::OK | StatusCode::SERVICE_UNAVAILABLE, body) => Ok(body),
            (status, _) => Err(format!("HTTP status {status}")),
        }
    }

    /// Sends any request to one member, and returns the status and the body of its response.
    pub(crate) async fn send(
        &self,
        endpoint: &str,
        request: http::request::Builder,
        body: String,
    ) -> Result<(StatusCode, String), String> {
        let response = async {
            let (mut sender, host) = self.connect_http1(endpoint).await?;
            let request = request.header(header::HOST, host).body(body)?;
            let (head, body) = sender.send_request(request).await?.into_parts();
            let body = Limited::new(body, BODY_BYTES_MAX).collect().await?;
            Ok((head.status, String::from_utf8_lossy(&body.to_bytes()).into_owned()))
        };
        self.in_time(response).await
    }

    /// Opens an HTTP/1.1 connection to one member. Also returns the value for the `Host` header.
    pub(crate) async fn connect_http1<B>(
        &self,
        endpoint: &str,
    ) -> Result<(SendRequest<B>, HeaderValue), String>
    where
        B: Body<Data: Send, Error: Into<AnyError>> + Send + 'static,
    {
        let (authority, socket) = target_of(endpoint);
        let connected = async {
            let dialer = self.tls.secures(endpoint).then(|| self.tls.dialer_for(b"http/1.1"));
            let stream =
                open(authority.parse()?, socket, dialer.transpose()?.map(Arc::new)).await?;
            let (sender, connection) = handshake(stream).await?;
            tokio::spawn(connection);
            Ok((sender, authority.parse()?))
        };
        self.in_time(connected).await
    }

    async fn in_time<T>(
        &self,
        work: impl Future<Output = Result<T, AnyError>>,
    ) -> Result<T, String> {
        match tokio::time::timeout(self.timeout, work).await {
            Ok(result) => result.map_err(|error| root_cause(&*error)),
            Err(_) => Err(format!("no response within {:.1} s", self.timeout.as_secs_f64())),
        }
    }
}
