//! A client of the HTTP interface, for scans across hosts and for the demonstration.

use std::collections::BTreeMap;
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{HOST, LOCATION};
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use jangada_sharded::router::Error;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use crate::Failure;
use crate::http::Call;

/// Limits the redirects of a request. Two hosts may name each other while leadership moves.
const REDIRECTS_MAX: u32 = 20;

/// The pause before each redirect grows by this much, so that such a move has time to finish.
const REDIRECT_PAUSE: Duration = Duration::from_millis(5);

/// The time for a connection or a response: more than a host spends on a request.
const TIMEOUT: Duration = Duration::from_secs(20);

type Connection = SendRequest<Full<Bytes>>;

/// Sends one request at a time, and keeps its connections open.
#[derive(Default)]
pub(crate) struct Client {
    connections: BTreeMap<String, Connection>,
}

impl Client {
    /// Sends `call` to `address` and follows redirects. Afterwards `address` is the last host that
    /// was tried. The call is never sent again once it may have been applied.
    pub(crate) async fn call<T: DeserializeOwned>(
        &mut self,
        address: &mut String,
        call: &Call,
    ) -> Result<T, Error> {
        let body = self.follow_redirects(address, call).await?;
        serde_json::from_slice(&body).map_err(|error| Error::InDoubt(error.to_string()))
    }

    async fn follow_redirects(
        &mut self,
        address: &mut String,
        call: &Call,
    ) -> Result<Bytes, Error> {
        let call = json!(call);
        let (name, fields) = call.as_object().into_iter().flatten().next().expect("one variant");
        for redirects in 0..REDIRECTS_MAX {
            let connection = within_timeout(self.connect(address)).await;
            let mut connection = connection
                .map_err(|error| Error::Unavailable(format!("cannot reach {address}: {error}")))?;
            let response = within_timeout(post(&mut connection, address, name, fields)).await;
            let response = response
                .map_err(|error| Error::InDoubt(format!("no response from {address}: {error}")))?;
            self.connections.insert(address.clone(), connection);

            let reason = || {
                let body: Value = serde_json::from_slice(response.body()).unwrap_or_default();
                body["error"].as_str().unwrap_or("the response names no error").to_owned()
            };
            match (response.status(), redirect(&response)) {
                (StatusCode::OK, _) => return Ok(response.into_body()),
                (StatusCode::TEMPORARY_REDIRECT, Some(other)) => *address = other,
                (StatusCode::BAD_REQUEST, _) => return Err(Error::Invalid(reason())),
                (StatusCode::SERVICE_UNAVAILABLE, _) => return Err(Error::Unavailable(reason())),
                _ => return Err(Error::InDoubt(reason())),
            }
            if redirects > 0 {
                tokio::time::sleep(REDIRECT_PAUSE * redirects).await;
            }
        }
        Err(Error::Unavailable("the hosts do not agree on who serves the key".to_owned()))
    }

    async fn connect(&mut self, address: &str) -> Result<Connection, Failure> {
        if let Some(mut connection) = self.connections.remove(address)
            && connection.ready().await.is_ok()
        {
            return Ok(connection);
        }
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (connection, driver) = handshake(TokioIo::new(stream)).await?;
        tokio::spawn(driver);
        Ok(connection)
    }
}

async fn post(
    connection: &mut Connection,
    address: &str,
    name: &str,
    fields: &Value,
) -> Result<Response<Bytes>, Failure> {
    let request = Request::post(format!("/{name}")).header(HOST, address);
    let response = connection.send_request(request.body(fields.to_string().into())?).await?;
    let (head, body) = response.into_parts();
    Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
}

async fn within_timeout<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::time::timeout(TIMEOUT, work).await?
}

fn redirect(response: &Response<Bytes>) -> Option<String> {
    let location: Uri = response.headers().get(LOCATION)?.to_str().ok()?.parse().ok()?;
    Some(location.authority()?.to_string())
}
