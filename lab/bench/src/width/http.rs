//! A client of HTTP/1.1 that keeps its connections.

use std::cell::RefCell;

use bytes::Bytes;
use http::{Method, Request, header};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;

use super::Outcome;
use crate::connection::{self, Access};

pub(super) struct Http {
    endpoint: String,
    idle: RefCell<Vec<SendRequest<Full<Bytes>>>>,
}

impl Http {
    pub(super) fn new(endpoint: &str) -> Http {
        Http { endpoint: endpoint.to_owned(), idle: RefCell::default() }
    }

    pub(super) async fn get(&self, path: &str) -> Outcome {
        self.send(Method::GET, path, Bytes::new()).await.map(drop)
    }

    /// Returns the body of a successful response.
    pub(super) async fn send(&self, method: Method, path: &str, body: Bytes) -> Outcome<Bytes> {
        let idle = self.idle.borrow_mut().pop();
        let mut sender = match idle {
            Some(sender) if !sender.is_closed() => sender,
            _ => self.connect().await?,
        };
        sender.ready().await?;
        let request = Request::builder().method(method).uri(path);
        let request = request.header(header::HOST, connection::authority(&self.endpoint)?);
        let (head, body) = sender.send_request(request.body(Full::new(body))?).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        self.idle.borrow_mut().push(sender);
        if !head.status.is_success() {
            return Err(format!("{path}: {} {}", head.status, body.escape_ascii()).into());
        }
        Ok(body)
    }

    async fn connect(&self) -> Outcome<SendRequest<Full<Bytes>>> {
        let socket = connection::dial(&self.endpoint, &Access::default()).await?;
        let (sender, connection) = http1::handshake(TokioIo::new(socket)).await?;
        tokio::task::spawn_local(connection);
        Ok(sender)
    }
}
