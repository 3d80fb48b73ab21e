//! The dialling side: one task per peer and connection class dials the connection, watches it, and
//! redials it.

use std::future::{Future, poll_fn};
use std::io::ErrorKind;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use jangada_raft::NodeId;
use tokio::io::Interest;
use tokio::net::{TcpSocket, lookup_host};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::backoff::Backoff;
use super::link::Link;
use super::refusals::By;
use super::state::{Condition, Shared};
use super::{DownReason, TransportEvent, socket};
use crate::handshake::{DialStart, PeerIdentity, RECORD_BYTES_MAX, Refusal, RefusalCode};
use crate::security::{host_of, is_secured, not_secured, socket_to};
use crate::session::{Outgoing, SendQueue};
use crate::{ConnectionClass, host_port};

/// Why the attempt at one address failed. [`DownReason`] describes the cases.
pub(super) enum Failure {
    Unreachable(ErrorKind),
    Unresolved,
    Closed,
    Silent,
    Refused { address: String, refusal: Refusal },
}

/// The result of an attempt in which none of a peer's addresses completed a handshake.
struct DialFailure {
    /// A final rejection, or else the result of the last attempt.
    failure: Failure,
    /// Each address with its result, for the log.
    tried: Vec<(String, DownReason)>,
}

/// A dialled connection whose handshake has succeeded.
struct Connected {
    peer_identity: PeerIdentity,
    link: Arc<Link>,
    session: Outgoing,
    address: String,
    began: DialStart,
}

/// Keeps one connection to `peer` open, and redials it with backoff until the peer is dropped.
pub(super) async fn keep_connection(shared: Rc<Shared>, peer: NodeId, class: ConnectionClass) {
    let mut backoff = Backoff::new(shared.limits.backoff_min, shared.limits.backoff_max);
    loop {
        let Some(retry_now) = shared.retry_signal(peer) else {
            return;
        };
        let pause = backoff.pause(fastrand::f64());
        let attempt = async {
            if !pause.is_zero() {
                // The next attempt follows in either case: after the pause, or after a sign of life
                // from the peer.
                let _ = timeout(pause, retry_now.notified()).await;
            }
            connect(&shared, peer, class).await
        };
        let attempt = match class {
            ConnectionClass::Control if shared.table().is_up(peer) => {
                confirm_down(&shared, peer, attempt).await
            }
            ConnectionClass::Control | ConnectionClass::Entries | ConnectionClass::Snapshots => {
                attempt.await
            }
        };
        match attempt {
            Ok(connected) => {
                let opened = Instant::now();
                keep_open(&shared, connected).await;
                if opened.elapsed() >= shared.limits.stable_after {
                    backoff.reset();
                }
            }
            Err(dial_failure) => report_failure(&shared, peer, class, &dial_failure),
        }
    }
}

/// Redials a broken control connection. The peer counts as down if this fails or takes too long. A
/// slow attempt continues.
async fn confirm_down(
    shared: &Shared,
    peer: NodeId,
    attempt: impl Future<Output = Result<Connected, DialFailure>>,
) -> Result<Connected, DialFailure> {
    let mut attempt = pin!(attempt);
    match timeout(shared.limits.silence, attempt.as_mut()).await {
        Ok(Ok(connected)) => Ok(connected),
        Ok(Err(dial_failure)) => {
            shared.mark_down(peer, dial_failure.failure.reason());
            Err(dial_failure)
        }
        Err(_) => {
            shared.mark_down(peer, DownReason::Silent);
            attempt.await
        }
    }
}

/// Tries each of the peer's addresses in turn, until one completes a handshake.
async fn connect(
    shared: &Shared,
    peer: NodeId,
    class: ConnectionClass,
) -> Result<Connected, DialFailure> {
    let mut dial_failure = DialFailure {
        failure: Failure::Unreachable(ErrorKind::AddrNotAvailable),
        tried: Vec::new(),
    };
    let Some(dial) = shared.table().dial(peer) else { return Err(dial_failure) };
    for address in dial.addresses {
        let attempt = run_handshake(shared, peer, class, &address);
        let failure = match timeout(shared.limits.handshake_timeout, attempt).await {
            Ok(Ok((peer_identity, link, session))) => {
                let (link, began) = (Arc::new(link), dial.began);
                return Ok(Connected { peer_identity, link, session, address, began });
            }
            Ok(Err(error)) => error,
            Err(_) => Failure::Silent,
        };
        shared.update(|table| table.attempt_failed(peer, &address, failure.is_misdirected()));
        dial_failure.tried.push((address, failure.reason()));
        // Silence at an outdated address must not hide what the peer has said at its present one.
        if !matches!(&dial_failure.failure, Failure::Refused { refusal, .. } if refusal.code.is_final())
        {
            dial_failure.failure = failure;
        }
    }
    Err(dial_failure)
}

/// Resolves `address`, connects to it, and does the TLS handshake if its scheme requires one.
pub(super) async fn open(shared: &Shared, address: &str) -> Result<Link, Failure> {
    let insecure = |error| Failure::insecure(address, &error);
    let secured = match (&shared.security, is_secured(address)) {
        (_, false) => None,
        (Some(security), true) => Some(security.dial(host_of(address)).map_err(insecure)?),
        (None, true) => return Err(insecure(not_secured(address))),
    };
    // It ends just before the whole attempt would, so that the report names the cause.
    let found = timeout(shared.limits.handshake_timeout * 9 / 10, lookup_host(host_port(address)));
    let sockets = found.await.ok().and_then(Result::ok).ok_or(Failure::Unresolved)?;
    let connect = async |target| {
        let socket = socket_to(target, shared.security.as_deref())?;
        socket.set_nonblocking(true)?;
        TcpSocket::from_std_stream(socket.into()).connect(target).await
    };
    let mut stream = Err(ErrorKind::AddrNotAvailable.into());
    for target in sockets {
        stream = connect(target).await;
        if stream.is_ok() {
            break;
        }
    }
    let stream = stream?;
    socket::configure(&stream, shared.limits.keepalive)?;
    Link::open(stream, secured).await.map_err(|error| match error.kind() {
        ErrorKind::InvalidData => insecure(error),
        _ => Failure::Closed,
    })
}

pub(super) async fn write_all(link: &Link, queue: &mut SendQueue) -> std::io::Result<()> {
    socket::write(link, queue)?;
    while !queue.is_empty() || link.is_pending() {
        link.ready(Interest::WRITABLE).await?;
        socket::write(link, queue)?;
    }
    Ok(())
}

/// Connects to one address of `peer`, sends the hello and waits for the welcome.
async fn run_handshake(
    shared: &Shared,
    peer: NodeId,
    class: ConnectionClass,
    address: &str,
) -> Result<(PeerIdentity, Link, Outgoing), Failure> {
    let link = open(shared, address).await?;
    let Some(mut session) = shared.session(peer, class) else {
        return Err(Failure::Unreachable(ErrorKind::AddrNotAvailable));
    };
    write_all(&link, session.queue_mut()).await?;
    let mut bytes = [0; RECORD_BYTES_MAX];
    loop {
        link.ready(Interest::READABLE).await?;
        let count = match link.try_read(&mut bytes) {
            Ok(0) => return Err(Failure::Closed),
            Ok(count) => count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
            // A rejected client certificate shows only after the TLS handshake.
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                return Err(Failure::insecure(address, &error));
            }
            Err(_) => return Err(Failure::Closed),
        };
        let received = session.receive(&bytes[..count]);
        write_all(&link, session.queue_mut()).await?;
        if let Some(key) = session.proven_key() {
            shared.update(|table| table.key_proven(peer, key));
        }
        match received {
            Ok(None) => {}
            Ok(Some(peer_identity)) => return Ok((peer_identity, link, session)),
            Err(refusal) => return Err(Failure::Refused { address: address.to_owned(), refusal }),
        }
    }
}

/// Makes the connection available for sending, and watches it until it breaks.
async fn keep_open(shared: &Shared, connected: Connected) {
    let Connected { peer_identity, link, session, address, began } = connected;
    match shared.register_outgoing(peer_identity, (&address, began), Arc::clone(&link), session) {
        Ok(waker) => {
            let refusal = watch(shared, peer_identity, &link, &waker).await;
            shared.outgoing_closed(peer_identity.member, peer_identity.class, refusal.as_ref());
        }
        Err(refusal) => {
            shared.report_refusal(Some(peer_identity.member), By::Us, &refusal, || {
                refusal.description.clone()
            });
            if peer_identity.class == ConnectionClass::Control {
                shared.mark_down(peer_identity.member, DownReason::Refused);
            }
        }
    }
}

/// Writes bytes that senders could not, and notices at once when the connection ends. The other
/// side sends nothing on it, except for the reason why it closes it.
async fn watch(
    shared: &Shared,
    peer_identity: PeerIdentity,
    link: &Link,
    waker: &Notify,
) -> Option<Refusal> {
    let mut bytes = [0; RECORD_BYTES_MAX];
    loop {
        let interest = match shared.condition(peer_identity.member, peer_identity.class) {
            Condition::Idle => Interest::READABLE,
            Condition::Blocked => Interest::READABLE | Interest::WRITABLE,
            Condition::Failed => return None,
        };
        let (mut ready, mut woken) = (pin!(link.ready(interest)), pin!(waker.notified()));
        let first = poll_fn(|context| match ready.as_mut().poll(context) {
            Poll::Ready(ready) => Poll::Ready(Some(ready)),
            Poll::Pending => woken.as_mut().poll(context).map(|()| None),
        });
        let Some(ready) = first.await else { continue };
        let ready = ready.ok()?;
        if ready.is_writable() {
            shared.resume(peer_identity.member, peer_identity.class);
        }
        if ready.is_readable() {
            match link.try_read(&mut bytes) {
                Ok(0) => return None,
                Ok(count) => {
                    if let Err(refusal) = shared.received_on(
                        peer_identity.member,
                        peer_identity.class,
                        &bytes[..count],
                    ) {
                        return Some(refusal);
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(_) => return None,
            }
        }
    }
}

/// Counts a failed attempt, and reports the rejection or the peer's absence.
fn report_failure(
    shared: &Shared,
    peer: NodeId,
    class: ConnectionClass,
    dial_failure: &DialFailure,
) {
    shared.dial_failed(peer);
    match &dial_failure.failure {
        Failure::Refused { address, refusal } => {
            if refusal.code.is_final() {
                shared.emit(TransportEvent::Rejected { by: peer, code: refusal.code });
            }
            shared.report_refusal(Some(peer), By::Them, refusal, || {
                format!("the connection to member {peer} at {address} was refused: {refusal}")
            });
        }
        // The other connections would only repeat this.
        _ if class == ConnectionClass::Control => {
            shared.report_unreachable(peer, &dial_failure.tried)
        }
        _ => {}
    }
}

impl Failure {
    fn insecure(address: &str, error: &std::io::Error) -> Failure {
        let description = format!("the connection could not be secured: {error}");
        let refusal = Refusal { code: RefusalCode::Insecure, description };
        Failure::Refused { address: address.to_owned(), refusal }
    }

    /// Whether the address has led to another member than the expected one.
    fn is_misdirected(&self) -> bool {
        matches!(self, Failure::Refused { refusal, .. } if refusal.code == RefusalCode::WrongMember)
    }

    fn reason(&self) -> DownReason {
        match self {
            Failure::Unreachable(kind) => DownReason::Unreachable(*kind),
            Failure::Unresolved => DownReason::Unresolved,
            Failure::Closed => DownReason::Closed,
            Failure::Silent => DownReason::Silent,
            Failure::Refused { .. } => DownReason::Refused,
        }
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Failure {
        Failure::Unreachable(error.kind())
    }
}
