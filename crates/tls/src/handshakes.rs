//! Runs TLS handshakes on a separate thread, because each takes up to a millisecond of processor
//! time and any program can start one.
//! That keeps peers' handshakes off the event thread. Clients have threads of their
//! own, and use [`Handshakes::accept_here`].
//!
//! Invariants:
//! 1. On that thread, the concurrent handshakes per address are limited. A new one replaces the
//!    oldest, which most likely stalls. So one address delays others by a bounded time.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{oneshot, watch};
use tokio::task::AbortHandle;
use tokio_rustls::server::TlsStream;

use crate::accept::Acceptor;
use crate::certificate::Certificate;
use crate::verify::Revoked;

/// How often the revocation list is checked for open connections.
const REVOKED_INTERVAL: Duration = Duration::from_secs(5);

/// Accepts TLS connections on a thread that stops when this is dropped.
#[derive(Debug)]
pub struct Handshakes {
    pub(crate) acceptor: Arc<Acceptor>,
    thread: Thread,
    per_address_max: usize,
    /// The running handshakes, oldest first.
    in_progress: Arc<Mutex<VecDeque<InProgress>>>,
    /// The current revocation list, which open connections watch.
    pub(crate) revoked: watch::Receiver<Revoked>,
}

/// A thread for handshakes, with a runtime of its own.
#[derive(Debug)]
struct Thread {
    runtime: Handle,
    /// Stops the thread on drop.
    _stop: oneshot::Sender<()>,
}

/// A running handshake, which counts towards the limit of its address.
#[derive(Debug)]
struct InProgress {
    address: IpAddr,
    task: AbortHandle,
}

/// Aborts a handshake whose caller no longer waits for it.
struct HandshakeGuard<'a> {
    handshakes: &'a Handshakes,
    task: AbortHandle,
}

impl Handshakes {
    /// Starts the thread, which also follows the revocation list. `per_address_max` limits the
    /// handshakes from one address that run there at once.
    ///
    /// # Errors
    /// The system refuses a thread.
    pub fn start(acceptor: Acceptor, per_address_max: usize) -> io::Result<Handshakes> {
        let (thread, in_progress) = (Thread::start()?, Arc::default());
        let acceptor = Arc::new(acceptor);
        let (lists, revoked) = watch::channel(acceptor.revoked());
        thread.runtime.spawn(follow_revoked(Arc::clone(&acceptor), lists));
        Ok(Handshakes { acceptor, thread, per_address_max, in_progress, revoked })
    }

    /// Resolves once the peer's certificate, or one in its chain, is revoked.
    pub fn until_revoked(&self, presented: Certificate) -> impl Future<Output = ()> + Send + use<> {
        let mut lists = self.revoked.clone();
        async move {
            let is_on =
                |list: &Revoked| presented.serials.iter().any(|serial| list.contains(serial));
            if lists.wait_for(is_on).await.is_err() {
                // The list is no longer checked.
                std::future::pending().await
            }
        }
    }

    /// Performs the handshake; see [`Acceptor::accept`].
    ///
    /// # Errors
    /// As of [`Acceptor::accept`]; or newer handshakes from the same address have replaced this
    /// one.
    pub async fn accept(
        &self,
        stream: TcpStream,
        remote: SocketAddr,
    ) -> io::Result<(TlsStream<Socket>, Option<Certificate>)> {
        let mut socket = Socket::from(stream);
        socket.detach()?;
        let acceptor = Arc::clone(&self.acceptor);
        let handshake = async move {
            socket.attach()?;
            let (mut stream, certificate) = acceptor.accept(socket, remote.ip()).await?;
            stream.get_mut().0.detach()?;
            Ok::<_, io::Error>((stream, certificate))
        };
        let handshake = self.thread.runtime.spawn(handshake);
        let guard = self.begin(remote.ip(), handshake.abort_handle());
        let result = handshake.await;
        drop(guard);
        let (mut stream, certificate) = result.map_err(|_| {
            io::Error::other("too many handshakes from this address are in progress")
        })??;
        stream.get_mut().0.attach()?;
        Ok((stream, certificate))
    }

    /// Performs the handshake in the caller's task, for a caller that rations processor time and
    /// connections itself.
    ///
    /// # Errors
    /// As of [`Acceptor::accept`].
    pub async fn accept_here(
        &self,
        stream: TcpStream,
        remote: SocketAddr,
    ) -> io::Result<(TlsStream<TcpStream>, Option<Certificate>)> {
        self.acceptor.accept(stream, remote.ip()).await
    }

    /// Registers a handshake, and aborts the oldest one at the limit (invariant 1).
    fn begin(&self, address: IpAddr, task: AbortHandle) -> HandshakeGuard<'_> {
        let mut in_progress = self.in_progress.lock().expect("nothing panics under the lock");
        let mut same = in_progress.iter().enumerate().filter(|(_, one)| one.address == address);
        let oldest = same.next().map(|(at, _)| at);
        if 1 + same.count() >= self.per_address_max
            && let Some(oldest) = oldest.and_then(|oldest| in_progress.remove(oldest))
        {
            oldest.task.abort();
        }
        in_progress.push_back(InProgress { address, task: task.clone() });
        HandshakeGuard { handshakes: self, task }
    }
}

/// Rereads the revocation list periodically and publishes changes. Without this, a revoked client
/// could keep its open connection for ever.
async fn follow_revoked(acceptor: Arc<Acceptor>, lists: watch::Sender<Revoked>) {
    loop {
        tokio::time::sleep(REVOKED_INTERVAL).await;
        let list = acceptor.revoked();
        lists.send_if_modified(|known| {
            let is_new = *known != list;
            *known = list;
            is_new
        });
    }
}

impl Drop for HandshakeGuard<'_> {
    fn drop(&mut self) {
        self.task.abort();
        let in_progress = self.handshakes.in_progress.lock();
        let mut in_progress = in_progress.expect("nothing panics under the lock");
        let own = in_progress.iter().position(|one| one.task.id() == self.task.id());
        own.map(|own| in_progress.remove(own));
    }
}

impl Thread {
    fn start() -> io::Result<Thread> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        std::thread::Builder::new().name("jangada-tls".into()).spawn(move || {
            // An error means that the sender was dropped, which is the signal to stop.
            let _ = runtime.block_on(stopped);
            // Does not wait for blocking work, such as a DNS lookup.
            runtime.shutdown_background();
        })?;
        Ok(Thread { runtime: handle, _stop: stop })
    }
}

/// A socket that can move between runtimes. [Detach](Socket::detach) it from the first and
/// [attach](Socket::attach) it to the second; it cannot be used in between.
#[derive(Debug)]
pub struct Socket {
    attached: Option<TcpStream>,
    detached: Option<std::net::TcpStream>,
}

impl Socket {
    /// Detaches the socket from its runtime.
    ///
    /// # Errors
    /// The system refuses it.
    pub fn detach(&mut self) -> io::Result<()> {
        self.detached = self.attached.take().map(TcpStream::into_std).transpose()?;
        Ok(())
    }

    /// Attaches the socket to the current runtime.
    ///
    /// # Errors
    /// The system refuses it.
    pub fn attach(&mut self) -> io::Result<()> {
        self.attached = self.detached.take().map(TcpStream::from_std).transpose()?;
        Ok(())
    }

    fn get(&self) -> &TcpStream {
        self.attached.as_ref().expect("a socket is used after it was attached")
    }

    fn pin(self: Pin<&mut Self>) -> Pin<&mut TcpStream> {
        let attached = self.get_mut().attached.as_mut();
        Pin::new(attached.expect("a socket is used after it was attached"))
    }
}

impl From<TcpStream> for Socket {
    fn from(stream: TcpStream) -> Socket {
        Socket { attached: Some(stream), detached: None }
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.get().as_fd()
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.pin().poll_read(context, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.pin().poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.pin().poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.get().is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.pin().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.pin().poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::{AcceptorSettings, Dialer, DialerSettings, Protocol, Trust, self_signed};

    fn start(per_address_max: usize) -> (Handshakes, tempfile::TempDir) {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let own = self_signed(folder.path(), &["127.0.0.1".to_owned()], 1);
        let settings = AcceptorSettings {
            own: own.expect("it can be made"),
            trusted: None,
            admits_anonymous: false,
            passwords: crate::Passwords::default(),
            revoked: None,
            common_names: Vec::new(),
            host_names: Vec::new(),
            check_origin: false,
            protocol: Protocol::default(),
            alpn_protocols: Vec::new(),
        };
        let acceptor = Acceptor::open(settings).expect("the files are good");
        let started = Handshakes::start(acceptor, per_address_max);
        (started.expect("there is a thread"), folder)
    }

    async fn dial(address: SocketAddr) -> io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
        let settings = DialerSettings {
            own: None,
            trust: Trust::Any,
            passwords: crate::Passwords::default(),
            server_name: None,
            protocol: Protocol::default(),
            alpn_protocols: Vec::new(),
        };
        let dialer = Dialer::open(settings).expect("there is nothing to read");
        dialer.connect("127.0.0.1", TcpStream::connect(address).await?).await
    }

    #[tokio::test]
    async fn a_connection_returns_to_the_callers_runtime_after_its_handshake() {
        let (handshakes, _folder) = start(1);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("it is bound");
        let client = tokio::spawn(async move {
            let mut stream = dial(address).await.expect("the other side is there");
            stream.write_all(b"hello").await.expect("it reads");
            let mut answer = [0; 5];
            stream.read_exact(&mut answer).await.expect("it answers");
            answer
        });
        let (stream, remote) = listener.accept().await.expect("the client connects");
        let (mut stream, _) = handshakes.accept(stream, remote).await.expect("it is let in");
        let mut said = [0; 5];
        stream.read_exact(&mut said).await.expect("the client speaks");
        stream.write_all(&said).await.expect("the client reads");
        // The runtime may not know yet that the socket is writable, and TLS then only buffers.
        stream.flush().await.expect("the client reads");
        assert_eq!(&client.await.expect("it does not panic"), b"hello");
        assert!(handshakes.in_progress.lock().expect("no panic").is_empty());
    }

    /// Invariant 1.
    #[tokio::test]
    async fn a_stalled_handshake_is_evicted_by_a_newer_one() {
        let (handshakes, _folder) = start(1);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("it is bound");
        let _silent = TcpStream::connect(address).await.expect("it is accepted");
        let (stalled, remote) = listener.accept().await.expect("the client connects");
        let client = tokio::spawn(dial(address));
        let newer = async {
            let (stream, remote) = listener.accept().await.expect("the client connects");
            handshakes.accept(stream, remote).await
        };
        let (stalled, newer) = tokio::join!(handshakes.accept(stalled, remote), newer);
        let error = stalled.expect_err("it made way").to_string();
        assert!(error.contains("too many handshakes"), "{error}");
        newer.expect("it is let in");
        client.await.expect("it does not panic").expect("it is let in");
    }
}
