//! A *visit*: one request and one response between two servers that need not be members of one
//! cluster. Servers find out by visits who has data, and a leader admits a server without data by
//! one. This module only carries the bytes (`docs/internals/wire-format.md`).
//!
//! The host first sends a challenge. Request and response each carry an HMAC of the cluster's
//! secret over all that was said before, so neither can be forged or replayed. Without a secret the
//! key is empty, and TLS alone proves who is who.
//!
//! A member's transport answers visits on its peer port. Until there is a member,
//! [`Visits::listen`] does.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use jangada_raft::NodeId;
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};

use crate::join;
use crate::security::{Duplex, PeerListener, Security};

/// The first bytes of a visit, with its version. The first eight tell it from a hello. ZooKeeper
/// takes the next four for a length, and closes the connection at once because that is too large.
pub(crate) const OPENING: [u8; 16] = *b"jangada visit 1\n";

/// How long a visitor may take for the whole conversation.
const VISIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The most visitors at a time on one listener. A further one displaces the oldest, so that idle
/// connections cannot keep the leader out.
const VISITORS_MAX: usize = 64;

/// How long the listener waits after an error, which is usually a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The longest request or response: an admission into the largest cluster.
const MESSAGE_BYTES_MAX: usize = 512 << 10;

/// The size of an HMAC-SHA-256.
const TAG_BYTES: usize = 32;

/// A random number that makes a conversation unlike any other.
type Nonce = [u8; 16];

/// A server's side of the visits that it receives. The methods run on the member's event thread, so
/// they must not block.
pub trait Handler: Send + Sync {
    /// Whether the operator has declared a server at this peer address.
    fn declares(&self, address: &str) -> bool;

    /// Whether a visit to this peer address has just found `member` there, with a later history of
    /// this cluster. The transport then dials it, although the log does not list it.
    fn vouches_for(&self, _member: NodeId, _address: &str) -> bool {
        false
    }

    /// The response to a request from a visitor that has proven itself; `None` if it is malformed.
    fn receive(&self, request: &[u8]) -> Option<Vec<u8>>;
}

/// How the servers of a cluster prove to each other who they are.
#[derive(Clone)]
pub struct Credentials {
    security: Option<Arc<dyn Security>>,
    key: hmac::Key,
}

/// What a server needs in order to answer visits.
#[derive(Clone)]
pub struct Visits {
    /// Checks the visitors.
    pub credentials: Credentials,
    /// Responds to them.
    pub handler: Arc<dyn Handler>,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

impl std::fmt::Debug for Visits {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Visits").finish_non_exhaustive()
    }
}

impl Credentials {
    /// With an empty `secret`, whoever passes `security` is trusted.
    #[must_use]
    pub fn new(security: Option<Arc<dyn Security>>, secret: &[u8]) -> Credentials {
        Credentials { security, key: hmac::Key::new(hmac::HMAC_SHA256, secret) }
    }

    /// Sends `request` to the server at `address`, and returns its response. Blocks the calling
    /// thread, for at most `timeout` at each step of the conversation.
    ///
    /// # Errors
    /// Nobody answers there, or the two sides do not accept each other's proof.
    pub fn visit(&self, address: &str, request: &[u8], timeout: Duration) -> io::Result<Vec<u8>> {
        let closed = |description: &'static str| {
            move |error: io::Error| match error.kind() {
                ErrorKind::UnexpectedEof => io::Error::other(description),
                _ => error,
            }
        };
        let mut stream = join::open(address, self.security.as_deref(), timeout)?;
        stream.write_all(&OPENING)?;
        stream.flush()?;
        let mut said = vec![0; OPENING.len() + size_of::<Nonce>()];
        stream.read_exact(&mut said).map_err(closed(NO_HANDLER))?;
        if !said.starts_with(&OPENING) {
            return Err(io::Error::other(NO_HANDLER));
        }
        stream.write_all(&self.sign(&mut said, &[&random()?, request].concat()))?;
        stream.flush()?;
        let mut length = [0; 4];
        stream.read_exact(&mut length).map_err(closed(UNPROVEN))?;
        let mut message = vec![0; bytes_after(length)];
        stream.read_exact(&mut message).map_err(closed(UNPROVEN))?;
        let response = self.verify(&mut said, &message).map(<[u8]>::to_vec);
        response.ok_or_else(|| io::Error::other(UNPROVEN))
    }

    /// Encodes a message with its length and its tag, and adds it to what was `said`.
    fn sign(&self, said: &mut Vec<u8>, body: &[u8]) -> Vec<u8> {
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX).to_le_bytes();
        said.extend_from_slice(&length);
        said.extend_from_slice(body);
        [&length, body, hmac::sign(&self.key, said).as_ref()].concat()
    }

    /// Returns the body of a message without its length, and adds the message to what was `said`;
    /// `None` if its tag is wrong.
    fn verify<'m>(&self, said: &mut Vec<u8>, message: &'m [u8]) -> Option<&'m [u8]> {
        let (body, tag) = message.split_last_chunk::<TAG_BYTES>()?;
        said.extend_from_slice(&u32::try_from(body.len()).ok()?.to_le_bytes());
        said.extend_from_slice(body);
        hmac::verify(&self.key, said, tag).ok().map(|()| body)
    }
}

const NO_HANDLER: &str = "what listens there does not join automatically";
const UNPROVEN: &str = "the server there has another cluster secret, or has just stopped";

impl Visits {
    /// Answers visitors until it is dropped. The sockets stay open as long as the caller has copies
    /// of them. It must run in a `LocalSet`.
    ///
    /// # Errors
    /// The sockets cannot be used.
    pub async fn listen(&self, listeners: Vec<PeerListener>) -> io::Result<Infallible> {
        let mut tasks = JoinSet::new();
        for listener in listeners {
            let (socket, is_secured) = listener.into_async()?;
            tasks.spawn_local(self.clone().accept(socket, is_secured));
        }
        std::future::pending().await
    }

    async fn accept(self, socket: TcpListener, is_secured: bool) {
        let (mut visitors, mut order) = (JoinSet::new(), VecDeque::<AbortHandle>::new());
        loop {
            let Ok((stream, remote)) = socket.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            while visitors.try_join_next().is_some() {}
            order.retain(|visitor| !visitor.is_finished());
            if order.len() == VISITORS_MAX {
                order.pop_front().inspect(AbortHandle::abort);
            }
            let visits = self.clone();
            order.push_back(visitors.spawn_local(async move {
                // The visitor reports a failure, and tries again.
                let answering = visits.open(stream, remote, is_secured);
                let _ = tokio::time::timeout(VISIT_TIMEOUT, answering).await;
            }));
        }
    }

    async fn open(&self, stream: TcpStream, remote: SocketAddr, is_secured: bool) -> Option<()> {
        stream.set_nodelay(true).ok()?;
        let mut stream: Box<dyn Duplex> = match is_secured {
            true => self.credentials.security.as_ref()?.accept(stream, remote).await.ok()?,
            false => Box::new(stream),
        };
        // The hello of a peer that looks for this server's former self fails here.
        for expected in OPENING.as_chunks::<8>().0 {
            let mut received = [0; 8];
            stream.read_exact(&mut received).await.ok().filter(|_| received == *expected)?;
        }
        self.answer(&mut stream).await
    }

    /// Answers a visitor whose [`OPENING`] has been read.
    pub(crate) async fn answer(&self, stream: &mut impl Duplex) -> Option<()> {
        let mut said = [&OPENING[..], &random().ok()?].concat();
        stream.write_all(&said).await.ok()?;
        stream.flush().await.ok()?;
        let (mut length, mut message) = ([0; 4], Vec::new());
        stream.read_exact(&mut length).await.ok()?;
        stream.take(bytes_after(length) as u64).read_to_end(&mut message).await.ok()?;
        let request = self.credentials.verify(&mut said, &message)?.get(size_of::<Nonce>()..)?;
        let response = self.handler.receive(request)?;
        stream.write_all(&self.credentials.sign(&mut said, &response)).await.ok()?;
        stream.shutdown().await.ok()
    }
}

/// How many bytes of a message to read after its length. A message that is too long fails its
/// check.
fn bytes_after(length: [u8; 4]) -> usize {
    (u32::from_le_bytes(length) as usize).min(MESSAGE_BYTES_MAX) + TAG_BYTES
}

fn random() -> io::Result<Nonce> {
    let mut bytes = Nonce::default();
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map(|()| bytes).map_err(|_| io::Error::other("the system has no random numbers"))
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use crate::{Presence, presence};

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Keeps each request, and responds with it.
    #[derive(Default)]
    struct Echo(Mutex<Vec<Vec<u8>>>);

    impl Handler for Echo {
        fn declares(&self, _: &str) -> bool {
            false
        }

        fn receive(&self, request: &[u8]) -> Option<Vec<u8>> {
            self.0.lock().expect("nothing panics").push(request.to_vec());
            Some(request.to_vec())
        }
    }

    #[test]
    fn a_tag_covers_its_message_and_all_that_was_said_before() {
        let own = Credentials::new(None, b"secret");
        let mut message = own.sign(&mut vec![1], b"admit 2").split_off(4);
        assert_eq!(own.verify(&mut vec![1], &message), Some(&b"admit 2"[..]));
        assert_eq!(own.verify(&mut vec![2], &message), None, "it is replayed");
        message[6] = b'3';
        assert_eq!(own.verify(&mut vec![1], &message), None);
    }

    #[test]
    fn only_a_visitor_with_the_secret_is_received() {
        let socket = std::net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let address = format!("http://{}", socket.local_addr().expect("it is bound"));
        let echo = Arc::new(Echo::default());
        let credentials = Credentials::new(None, b"secret");
        let visits = Visits { credentials, handler: echo.clone() };
        let visitor = move || {
            let visit = |secret: &str| {
                let credentials = Credentials::new(None, secret.as_bytes());
                let response = credentials.visit(&address, secret.as_bytes(), TIMEOUT);
                response.map_err(|error| error.to_string())
            };
            assert_eq!(presence(&address, None, TIMEOUT), Presence::Absent, "it is no member");
            assert_eq!(visit("other"), Err(UNPROVEN.to_owned()));
            assert_eq!(visit("secret"), Ok(b"secret".to_vec()));
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        tokio::task::LocalSet::new().block_on(&runtime.expect("it starts"), async {
            tokio::task::spawn_local(async move { visits.listen(vec![socket.into()]).await });
            tokio::task::spawn_blocking(visitor).await.expect("the visitor is content");
        });
        assert_eq!(*echo.0.lock().expect("nothing panics"), [b"secret"]);
    }
}
