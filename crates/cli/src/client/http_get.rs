//! Requests to a member's HTTP endpoints, such as `/metrics`.

use std::error::Error;
use std::sync::Arc;

use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper_util::rt::TokioIo;

use super::{Client, Stream, open, root_cause, target_of};

/// Bounds the memory for a response. Even extensive metrics take less than a megabyte.
const BODY_BYTES_MAX: usize = 8 << 20;

impl Client {
    /// Sends a GET request to one member, and returns the body of a response with status 200 or
    /// 503. The request may take the command's whole time limit.
    pub(crate) async fn get(&self, endpoint: &str, path: &str) -> Result<String, String> {
        let (authority, socket) = target_of(endpoint);
        let response = async {
            let request = Request::get(path).header(header::HOST, authority).body(String::new())?;
            let dialer = self.tls.secures(endpoint).then(|| self.tls.dialer_for(b"http/1.1"));
            let stream =
                open(authority.parse()?, socket, dialer.transpose()?.map(Arc::new)).await?;
            exchange(stream, request).await
        };
        match tokio::time::timeout(self.timeout, response).await {
            Ok(response) => response.map_err(|error| root_cause(&*error)),
            Err(_) => Err(format!("no response within {:.1} s", self.timeout.as_secs_f64())),
        }
    }
}

async fn exchange(
    stream: TokioIo<Box<dyn Stream>>,
    request: Request<String>,
) -> Result<String, Box<dyn Error + Send + Sync>> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
    tokio::spawn(connection);
    let response = sender.send_request(request).await?;
    // The body of a failed health check says which part has failed.
    if ![StatusCode::OK, StatusCode::SERVICE_UNAVAILABLE].contains(&response.status()) {
        return Err(format!("HTTP status {}", response.status()).into());
    }
    let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await?;
    Ok(String::from_utf8_lossy(&body.to_bytes()).into_owned())
}
