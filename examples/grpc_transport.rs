//! A transport of your own: members talk over the application's gRPC port.
//! `grpc_transport.md` explains it.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::uri::PathAndQuery;
use hyper_util::rt::{TokioExecutor, TokioIo};
use jangada::backend::{ConnectionClass, Inbox, MESSAGE_BYTES_MAX, Peer, PeerTransport, QueueFull};
use jangada::{Bytes, Config, Context, Node, NodeId, Session, StateMachine};
use tokio::net::TcpListener;
use tokio::sync::mpsc::{self, error::TrySendError};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// `rpc Deliver(stream google.protobuf.BytesValue) returns (google.protobuf.Empty);`
const DELIVER: &str = "/example.Raft/Deliver";

/// Limits the messages queued for a stream while its peer does not read. The leader itself limits
/// only the entries in flight.
const QUEUE_MESSAGES_MAX: usize = 1024;

// ---- sending ----

struct GrpcTransport {
    runtime: tokio::runtime::Handle,
    /// Shared with the server, which runs before the member does.
    inbox: Arc<OnceLock<Inbox>>,
    peers: HashMap<NodeId, Connection>,
}

/// One HTTP/2 connection, with a stream for each class.
struct Connection {
    url: String,
    channel: Channel,
    streams: HashMap<ConnectionClass, mpsc::Sender<Bytes>>,
}

impl PeerTransport for GrpcTransport {
    fn start(&mut self, inbox: Inbox) -> io::Result<()> {
        self.inbox.set(inbox).map_err(|_| io::Error::other("this server has a member already"))
    }

    fn send(&mut self, to: &Peer, class: ConnectionClass, message: Bytes) -> Result<(), QueueFull> {
        let Some(url) = to.addresses.first() else { return Ok(()) };
        // The connections run on the application's runtime, not on the member's thread.
        let _runtime = self.runtime.enter();
        if self.peers.get(&to.id).is_none_or(|connection| connection.url != *url) {
            let Ok(endpoint) = Endpoint::from_shared(url.clone()) else {
                tracing::warn!(url, "invalid URL of a peer; correct the member's address");
                return Ok(());
            };
            let channel = endpoint
                .connect_timeout(Duration::from_secs(3))
                .http2_keep_alive_interval(Duration::from_secs(5))
                .connect_lazy();
            let connection = Connection { url: url.clone(), channel, streams: HashMap::new() };
            self.peers.insert(to.id, connection);
        }
        let Connection { channel, streams, .. } =
            self.peers.get_mut(&to.id).expect("the peer has a connection");
        streams.retain(|_, stream| !stream.is_closed());
        let stream = streams.entry(class).or_insert_with(|| {
            let (stream, queue) = mpsc::channel(QUEUE_MESSAGES_MAX);
            let (peer, inbox) =
                (to.id, self.inbox.get().expect("the transport has started").clone());
            tokio::spawn(call(channel.clone(), queue).map(move |ended| {
                if ended.is_err() {
                    inbox.report_unreachable(peer);
                }
            }));
            stream
        });
        match stream.try_send(message) {
            Err(TrySendError::Full(_)) => Err(QueueFull),
            // A broken stream loses the message. The member notices that and sends it again.
            Ok(()) | Err(TrySendError::Closed(_)) => Ok(()),
        }
    }

    fn disconnect(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
    }
}

/// Streams the queue's messages to a peer, until the queue is closed or the call fails.
async fn call(channel: Channel, mut queue: mpsc::Receiver<Bytes>) -> Result<(), Failure> {
    let messages = futures_util::stream::poll_fn(move |context| queue.poll_recv(context));
    let (path, codec) = (PathAndQuery::from_static(DELIVER), ProstCodec::<Bytes, ()>::default());
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await?;
    client.client_streaming(Request::new(messages), path, codec).await?;
    Ok(())
}

// ---- receiving ----

struct Deliver(Arc<OnceLock<Inbox>>);

impl tonic::server::ClientStreamingService<Bytes> for Deliver {
    type Response = ();
    type Future = BoxFuture<'static, Result<Response<()>, Status>>;

    /// A real application first checks that the caller is a member: by mutual TLS, or a token.
    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        let inbox = self.0.get().cloned();
        Box::pin(async move {
            let inbox = inbox.ok_or_else(|| Status::unavailable("the member is starting"))?;
            let mut messages = request.into_inner();
            while let Some(message) = messages.message().await? {
                inbox.deliver(message).await.map_err(|error| Status::aborted(error.to_string()))?;
            }
            Ok(Response::new(()))
        })
    }
}

/// The application's gRPC server.
async fn serve(listener: TcpListener, inbox: Arc<OnceLock<Inbox>>) -> io::Result<()> {
    loop {
        let (socket, _) = listener.accept().await?;
        let inbox = inbox.clone();
        let route = hyper::service::service_fn(move |request: http::Request<_>| {
            let deliver = Deliver(inbox.clone());
            async move {
                if request.uri().path() != DELIVER {
                    // The application's other services belong here.
                    return Ok::<_, Infallible>(Status::unimplemented("unknown path").into_http());
                }
                // gRPC puts a few bytes around each message.
                let mut server = tonic::server::Grpc::new(ProstCodec::<(), Bytes>::default())
                    .max_decoding_message_size(MESSAGE_BYTES_MAX + 16);
                Ok(server.client_streaming(deliver, request).await)
            }
        });
        let http2 = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(http2.serve_connection(TokioIo::new(socket), route));
    }
}

// ---- three members ----

/// Counts the bytes of all commands.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Counter(usize);

impl StateMachine for Counter {
    type Command = String;
    type Reply = usize;

    fn apply(&mut self, text: String, _: &Context) -> usize {
        self.0 += text.len();
        self.0
    }
}

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let folder = tempfile::tempdir()?;
    let (mut members, mut inboxes) = (Vec::new(), Vec::new());
    for id in 1..=3 {
        let (listener, inbox) = (TcpListener::bind("127.0.0.1:0").await?, Arc::default());
        members.push((NodeId(id), format!("http://{}", listener.local_addr()?)));
        tokio::spawn(serve(listener, Arc::clone(&inbox)));
        inboxes.push(inbox);
    }
    let mut nodes = Vec::new();
    for ((id, _), inbox) in members.iter().zip(inboxes) {
        let runtime = tokio::runtime::Handle::current();
        let config = Config::builder(*id, folder.path().join(id.to_string()))
            .members(members.clone())
            .transport(GrpcTransport { runtime, inbox, peers: HashMap::new() });
        nodes.push(Node::start(config.build()?, Counter(0)).await?);
    }
    let session = Session::open(nodes.iter().map(|node| node.handle().clone())).await?;
    // Above gRPC's default limit of 4 MiB.
    let count = session.propose("x".repeat(5_000_000)).await?;
    println!("three members have counted {count} bytes");

    let leader = nodes.iter().position(|node| node.handle().status().is_leader);
    nodes.remove(leader.unwrap_or(0)).stop().await?;
    let count = session.propose("and on".to_owned()).await?;
    println!("without their leader, two members have counted {count} bytes");
    assert_eq!(count, 5_000_006);
    Ok(())
}

#[test]
fn members_replicate_and_elect_over_grpc() {
    main().expect("the example runs");
}
