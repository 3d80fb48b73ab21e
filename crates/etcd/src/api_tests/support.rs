//! A server for the in-memory member, and clients.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use jangada_listen::{ClientListener, Front, Security, ShutdownSignal, serve_secured};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

pub(crate) use super::fake_member::*;
use crate::errors::ApiError;
use crate::proto::etcdserverpb::kv_client::KvClient;
use crate::{ApiService, Metrics, Settings};

pub(crate) struct Server {
    pub(crate) fake: Fake,
    pub(crate) address: SocketAddr,
    pub(crate) shutdown: ShutdownSignal,
    stop: Option<oneshot::Sender<()>>,
    pub(crate) task: JoinHandle<()>,
}

impl Server {
    pub(crate) async fn start() -> Server {
        Server::with(Settings::default()).await
    }

    pub(crate) async fn with(settings: Settings) -> Server {
        Server::of(settings, |service| service).await
    }

    pub(crate) async fn of(
        settings: Settings,
        make: impl FnOnce(ApiService<Fake>) -> ApiService<Fake>,
    ) -> Server {
        Server::serving(Fake::new(), settings, make).await
    }

    pub(crate) async fn serving(
        fake: Fake,
        settings: Settings,
        make: impl FnOnce(ApiService<Fake>) -> ApiService<Fake>,
    ) -> Server {
        let service = make(ApiService::new(fake.clone(), settings, Arc::new(Metrics::default())));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("the listener is bound");
        let shutdown = service.shutdown().clone();
        let (stop, stopped) = oneshot::channel();
        let listener = ClientListener::Tcp(listener);
        let task = tokio::spawn(serve_secured(service, listener, Security::Plain, async {
            let _ = stopped.await;
        }));
        Server { fake, address, shutdown, stop: Some(stop), task }
    }

    pub(crate) fn stop(&mut self) {
        let stop = self.stop.take().expect("a server is stopped once");
        stop.send(()).expect("the server waits to be stopped");
    }

    pub(crate) async fn channel(&self) -> Channel {
        let uri = format!("http://{}", self.address);
        let endpoint = tonic::transport::Endpoint::from_shared(uri).expect("the address is a URI");
        endpoint.connect().await.expect("the server accepts")
    }

    pub(crate) async fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel().await).max_decoding_message_size(usize::MAX)
    }

    pub(crate) async fn http(&self, method: &str, path: &str, headers: &str) -> HttpAnswer {
        let mut stream = TcpStream::connect(self.address).await.expect("the server accepts");
        let host = if headers.contains("Host:") { "" } else { "Host: localhost\r\n" };
        let request =
            format!("{method} {path} HTTP/1.1\r\n{host}{headers}Connection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.expect("the server reads");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.expect("the server answers text");
        HttpAnswer::of(&answer)
    }

    pub(crate) async fn get(&self, path: &str) -> HttpAnswer {
        self.http("GET", path, "").await
    }
}

#[derive(Debug)]
pub(crate) struct HttpAnswer {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: String,
}

impl HttpAnswer {
    fn of(answer: &str) -> HttpAnswer {
        let (head, body) = answer.split_once("\r\n\r\n").expect("the answer has a head");
        let status = head.split(' ').nth(1).expect("the head has a status");
        HttpAnswer {
            status: status.parse().expect("the status is a number"),
            head: head.to_owned(),
            body: body.to_owned(),
        }
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| {
            let (found, value) = line.split_once(": ")?;
            found.eq_ignore_ascii_case(name).then_some(value)
        })
    }
}

#[track_caller]
pub(crate) fn assert_refused<T: std::fmt::Debug>(
    result: Result<tonic::Response<T>, tonic::Status>,
    error: ApiError,
) {
    let status = result.expect_err("the call is refused");
    assert_eq!((status.message(), status.code()), (error.text(), error.code()));
}

/// As in etcd, errors of the lock and election services have no code of their own.
pub(crate) fn assert_unknown<T: std::fmt::Debug>(
    result: Result<T, tonic::Status>,
    error: ApiError,
) {
    let status = result.expect_err("the call is refused");
    assert_eq!((status.message(), status.code()), (error.text(), tonic::Code::Unknown));
}

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}
