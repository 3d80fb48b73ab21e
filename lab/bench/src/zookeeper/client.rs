//! As much of ZooKeeper's client protocol as the loads need, with pipelining.
//!
//! The client sends no pings and skips events, so each other frame from a member is the reply to
//! the oldest open request. It checks the xid and the error code of each reply, and skips the body.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The error code for a node that does not exist.
pub(super) const NO_NODE: i32 = -101;
/// The nodes below each parent. A list of that many children fits into a reply, as it must in a
/// tree that real clients use.
pub(super) const NODES_PER_PARENT: u64 = 1000;
/// The data of every node.
const VALUE: [u8; 256] = [b'v'; 256];
/// The longest session timeout that the default `tickTime` allows.
const SESSION_TIMEOUT_MS: i32 = 40_000;
/// The free space for each read from the socket, which holds the replies to a full pipeline.
const READ_BYTES: usize = 128 << 10;
/// The longest reply that is accepted. A list of children may have megabytes.
const REPLY_BYTES_MAX: usize = 64 << 20;
const EVENT_XID: i32 = -1;
const PERMISSIONS_ALL: i32 = 31;
const ANY_VERSION: i32 = -1;
const PERSISTENT: i32 = 0;
const EPHEMERAL: i32 = 1;
const PERSISTENT_RECURSIVE: i32 = 1;

/// Why a request has not succeeded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClientError {
    #[error("a connection has failed: {0}")]
    Disconnected(#[from] io::Error),
    #[error("a request has failed with the error code {0}")]
    Code(i32),
    #[error("a member has not replied within --time-limit")]
    Timeout,
    #[error("a session has expired")]
    Expired,
    #[error("a reply is malformed or out of order")]
    Malformed,
}

#[derive(Clone, Copy)]
pub(crate) enum Operation {
    Create,
    CreateEphemeral,
    Delete,
    WatchedExists,
    GetData,
    SetData,
    GetAcl,
    GetChildren,
    Sync,
    /// Adds a persistent, recursive watch.
    WatchTree,
    CloseSession,
}

impl Operation {
    /// Its code in the protocol.
    fn code(self) -> i32 {
        match self {
            Operation::Create | Operation::CreateEphemeral => 1,
            Operation::Delete => 2,
            Operation::WatchedExists => 3,
            Operation::GetData => 4,
            Operation::SetData => 5,
            Operation::GetAcl => 6,
            Operation::GetChildren => 8,
            Operation::Sync => 9,
            Operation::WatchTree => 106,
            Operation::CloseSession => -11,
        }
    }
}

/// A place in the benchmark's tree.
#[derive(Clone, Copy)]
pub(crate) enum NodePath {
    Parent(u64),
    Node(u64),
    /// A child of the first parent, however many that has.
    Child(u64),
}

#[derive(Clone, Copy)]
pub(crate) struct Request {
    pub(crate) operation: Operation,
    pub(crate) path: NodePath,
}

/// What a client presents to resume its session. All zeros ask for a new one.
#[derive(Clone, Copy, Default)]
struct Session {
    id: [u8; 8],
    password: [u8; 16],
}

/// A connection with a session.
pub(crate) struct Connection {
    stream: TcpStream,
    address: SocketAddr,
    session: Session,
    /// The time limit of each wait for the member.
    patience: Duration,
    /// Received bytes that are not yet a whole frame.
    input: Vec<u8>,
    /// Requests that are not yet sent.
    output: Vec<u8>,
    /// The requests without a reply, oldest first.
    open: VecDeque<OpenRequest>,
    last_xid: i32,
}

struct OpenRequest {
    xid: i32,
    sent_at: Instant,
}

impl Connection {
    /// Connects with a new session.
    pub(crate) async fn open(
        address: SocketAddr,
        patience: Duration,
    ) -> Result<Connection, ClientError> {
        within(patience, Connection::handshake(address, Session::default(), patience)).await
    }

    /// Opens another connection to the same member, with the same session.
    pub(super) async fn resume(&self) -> Result<Connection, ClientError> {
        let Connection { address, session, patience, .. } = *self;
        within(patience, Connection::handshake(address, session, patience)).await
    }

    /// Sends one request, and waits for its reply.
    pub(crate) async fn call(&mut self, request: Request) -> Result<(), ClientError> {
        let mut request = Some(request);
        self.pipeline(1, |_| request.take(), |_| {}).await
    }

    /// Keeps `in_flight` requests open until `next` has no more, and then waits for their replies.
    /// `next` receives the present time, and `record` the latency of each request. One write to the
    /// socket replaces all the requests that one read has completed.
    pub(crate) async fn pipeline(
        &mut self,
        in_flight: usize,
        mut next: impl FnMut(Instant) -> Option<Request>,
        mut record: impl FnMut(Duration),
    ) -> Result<(), ClientError> {
        loop {
            let now = Instant::now();
            while self.open.len() < in_flight {
                let Some(request) = next(now) else { break };
                // Negative xids are reserved.
                self.last_xid = self.last_xid % i32::MAX + 1;
                encode(&mut self.output, self.last_xid, request);
                self.open.push_back(OpenRequest { xid: self.last_xid, sent_at: now });
            }
            if self.open.is_empty() {
                return Ok(());
            }
            within(self.patience, self.send_and_receive()).await?;
            self.check_replies(&mut record)?;
        }
    }

    async fn handshake(
        address: SocketAddr,
        session: Session,
        patience: Duration,
    ) -> Result<Connection, ClientError> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (input, mut output, open) = (Vec::new(), Vec::new(), VecDeque::new());
        put_with_length(&mut output, |frame| {
            put_i32(frame, 0); // The protocol's version.
            frame.extend(0_i64.to_be_bytes()); // The last zxid seen.
            put_i32(frame, SESSION_TIMEOUT_MS);
            frame.extend(session.id);
            put_bytes(frame, &session.password);
            frame.push(0); // A read-only member does not suffice.
        });
        let mut connection =
            Connection { stream, address, session, patience, input, output, open, last_xid: 0 };
        connection.session = loop {
            connection.send_and_receive().await?;
            if let Some(response) = first_frame(&connection.input)? {
                break Session { id: field(response, 8)?, password: field(response, 20)? };
            }
        };
        connection.input.clear();
        if connection.session.id == [0; 8] {
            return Err(ClientError::Expired);
        }
        Ok(connection)
    }

    async fn send_and_receive(&mut self) -> Result<(), ClientError> {
        self.stream.write_all(&self.output).await?;
        self.output.clear();
        self.input.reserve(READ_BYTES);
        match self.stream.read_buf(&mut self.input).await? {
            0 => Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            _ => Ok(()),
        }
    }

    /// Consumes all whole replies. Each begins with an xid, a zxid and an error code.
    fn check_replies(&mut self, record: &mut impl FnMut(Duration)) -> Result<(), ClientError> {
        let now = Instant::now();
        let mut consumed = 0;
        while let Some(reply) = first_frame(&self.input[consumed..])? {
            consumed += size_of::<u32>() + reply.len();
            let xid = i32::from_be_bytes(field(reply, 0)?);
            if xid == EVENT_XID {
                continue;
            }
            let oldest = self.open.pop_front().filter(|oldest| oldest.xid == xid);
            let oldest = oldest.ok_or(ClientError::Malformed)?;
            match i32::from_be_bytes(field(reply, 12)?) {
                0 => record(now - oldest.sent_at),
                code => return Err(ClientError::Code(code)),
            }
        }
        self.input.drain(..consumed);
        Ok(())
    }
}

/// The member's answer to the four-letter word `srvr`.
pub(super) async fn srvr(address: SocketAddr, patience: Duration) -> Result<String, ClientError> {
    within(patience, async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(b"srvr").await?;
        let mut answer = String::new();
        stream.take(REPLY_BYTES_MAX as u64).read_to_string(&mut answer).await?;
        Ok(answer)
    })
    .await
}

async fn within<T>(
    patience: Duration,
    future: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    timeout(patience, future).await.map_err(|_| ClientError::Timeout)?
}

fn encode(output: &mut Vec<u8>, xid: i32, request: Request) {
    put_with_length(output, |frame| {
        put_i32(frame, xid);
        put_i32(frame, request.operation.code());
        if let Operation::CloseSession = request.operation {
            return;
        }
        put_with_length(frame, |path| {
            let written = match request.path {
                NodePath::Parent(parent) => write!(path, "/bench-{parent}"),
                NodePath::Node(node) => write!(path, "/bench-{}/{node}", node / NODES_PER_PARENT),
                NodePath::Child(child) => write!(path, "/bench-0/{child}"),
            };
            written.expect("a vector takes all bytes");
        });
        match request.operation {
            Operation::Create | Operation::CreateEphemeral => {
                put_bytes(frame, &VALUE);
                put_i32(frame, 1); // The entries of the ACL.
                put_i32(frame, PERMISSIONS_ALL);
                put_bytes(frame, b"world");
                put_bytes(frame, b"anyone");
                let is_ephemeral = matches!(request.operation, Operation::CreateEphemeral);
                put_i32(frame, if is_ephemeral { EPHEMERAL } else { PERSISTENT });
            }
            Operation::GetData | Operation::GetChildren => frame.push(0), // No watch.
            Operation::WatchedExists => frame.push(1),
            Operation::Delete => put_i32(frame, ANY_VERSION),
            Operation::WatchTree => put_i32(frame, PERSISTENT_RECURSIVE),
            Operation::GetAcl | Operation::Sync | Operation::CloseSession => {}
            Operation::SetData => {
                put_bytes(frame, &VALUE);
                put_i32(frame, ANY_VERSION);
            }
        }
    });
}

/// Appends what `content` writes, preceded by its length.
fn put_with_length(output: &mut Vec<u8>, content: impl FnOnce(&mut Vec<u8>)) {
    let length_at = output.len();
    put_i32(output, 0);
    let content_at = output.len();
    content(output);
    let length = (output.len() - content_at) as u32;
    output[length_at..content_at].copy_from_slice(&length.to_be_bytes());
}

fn put_bytes(output: &mut Vec<u8>, bytes: &[u8]) {
    put_with_length(output, |content| content.extend_from_slice(bytes));
}

fn put_i32(output: &mut Vec<u8>, number: i32) {
    output.extend_from_slice(&number.to_be_bytes());
}

/// The content of the first frame; `None` if a part of it is still missing.
fn first_frame(input: &[u8]) -> Result<Option<&[u8]>, ClientError> {
    let Some((length, rest)) = input.split_first_chunk() else { return Ok(None) };
    let length = u32::from_be_bytes(*length) as usize;
    if length > REPLY_BYTES_MAX {
        return Err(ClientError::Malformed);
    }
    Ok(rest.get(..length))
}

fn field<const BYTES: usize>(frame: &[u8], offset: usize) -> Result<[u8; BYTES], ClientError> {
    frame.get(offset..).and_then(<[u8]>::first_chunk).copied().ok_or(ClientError::Malformed)
}
