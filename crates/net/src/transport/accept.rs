//! The accepting side: checks incoming connections, and reads their messages.

use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::refusals::By;
use super::state::Shared;
use super::{TransportEvent, socket};
use crate::handshake::{Advertised, Claim, PeerIdentity, Refusal, RefusalCode};
use crate::session::{HandshakeOutcome, Incoming};
use crate::wire::{DecodeError, Frame};
use crate::{Duplex, PeerTable, Proven};

/// How long the listener waits after an error, which is usually a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How long a rejected connection is still read. Closing it earlier could reset it before the
/// reason has arrived.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);

/// Accepts connections until the transport stops, and starts a task for each.
pub(super) async fn listen(shared: Rc<Shared>, listener: TcpListener, secured: bool) {
    loop {
        match listener.accept().await {
            Ok((stream, address)) => {
                let shared_of_task = Rc::clone(&shared);
                shared.spawn_pending(address.ip(), |number| async move {
                    open(shared_of_task, stream, secured, address, number).await;
                });
            }
            Err(_) => sleep(ACCEPT_PAUSE).await,
        }
    }
}

/// Configures an accepted socket, does the TLS handshake if the listener requires it, and serves
/// the connection. `number` identifies the connection in the shared state.
async fn open(
    shared: Rc<Shared>,
    stream: TcpStream,
    secured: bool,
    address: SocketAddr,
    number: u64,
) {
    if socket::configure(&stream, shared.limits.keepalive).is_err() {
        return shared.remove_pending(number);
    }
    match (secured, shared.security.clone()) {
        (false, _) => serve(shared, (Box::new(stream), false), address, number).await,
        (true, Some(security)) => {
            let handshake = security.accept_with_proof(stream, address);
            match timeout(shared.limits.handshake_timeout, handshake).await {
                Ok(Ok(stream)) => serve(shared, stream, address, number).await,
                // A dialler that hangs up gives no reason, as when it stops.
                Ok(Err(error)) if !matches!(error.kind(), UnexpectedEof | ConnectionReset) => {
                    insecure(&shared, address, &error.to_string());
                    shared.remove_pending(number);
                }
                Ok(Err(_)) | Err(_) => shared.remove_pending(number),
            }
        }
        (true, None) => {
            insecure(&shared, address, "this member was started without TLS");
            shared.remove_pending(number);
        }
    }
}

fn insecure(shared: &Shared, address: SocketAddr, why: &str) {
    let description = format!("rejected connection on peer endpoint from {address}: {why}");
    let refusal = Refusal { code: RefusalCode::Insecure, description };
    shared.report_refusal(None, By::Us, &refusal, || refusal.description.clone());
}

/// Serves one incoming connection, from its hello to its end.
async fn serve(shared: Rc<Shared>, accepted: Proven, address: SocketAddr, number: u64) {
    let (mut stream, is_proven) = accepted;
    let mut session = Incoming::accept(shared.identity(), shared.group);
    if let Some(key) = &shared.key {
        session = session.proving(Arc::clone(key));
    }
    let handshake = run_handshake(&shared, &mut stream, &mut session, (address, is_proven));
    let (peer_identity, advertised) =
        match timeout(shared.limits.handshake_timeout, handshake).await {
            Ok(Some(peer_identity)) => peer_identity,
            Ok(None) | Err(_) => return shared.remove_pending(number),
        };
    // New connections may displace those that wait here, like those without a handshake.
    let is_heard = shared.wait_until(&peer_identity, PeerTable::may_hear).await;
    if let Err(refusal) = &is_heard {
        shared.report_refusal(Some(peer_identity.member), By::Us, refusal, || {
            format!("refused a connection from {address}: {refusal}")
        });
    }
    if is_heard != Ok(true) || socket::is_closed_by_peer(&stream) {
        return shared.remove_pending(number);
    }
    if !shared.register_incoming(peer_identity, advertised, (address, number)) {
        return;
    }
    let refusal = read(&shared, &mut stream, &mut session, peer_identity).await;
    shared.incoming_closed(
        peer_identity,
        address,
        number,
        refusal.as_ref().map(|(refusal, _)| refusal),
    );
    if let Some((_, reply)) = refusal {
        // The connection ends in any case, so an error does not matter.
        let _ = timeout(LINGER_TIMEOUT, send_and_close(&mut stream, &reply)).await;
    }
}

/// Reads the hello and responds to it. Returns the accepted dialer and its addresses, or `None`
/// if the connection must be closed. `is_proven` if the dialer at `address` has proven its host.
async fn run_handshake(
    shared: &Rc<Shared>,
    stream: &mut impl Duplex,
    session: &mut Incoming,
    (address, is_proven): (SocketAddr, bool),
) -> Option<(PeerIdentity, Advertised)> {
    let mut is_paced = shared.key.is_none();
    let checked = loop {
        if stream.read_buf(session.buffer()).await.ok()? == 0 {
            return None;
        }
        if !std::mem::replace(&mut is_paced, true) {
            shared.throttle_hello(address.ip()).await;
        }
        let known = |hello: &_| shared.update(|table| table.known(hello, address, shared.now()));
        match session.check_hello(known) {
            Ok(None) => {}
            Ok(Some(HandshakeOutcome::Challenge { challenge })) => {
                send(stream, &challenge).await.ok()?
            }
            Ok(Some(checked)) => break checked,
            Err(refusal) => {
                shared.report_refusal(None, By::Us, &refusal, || {
                    format!("refused a connection from {address}: {refusal}")
                });
                return None;
            }
        }
    };
    if let Some(reply) = shared.ending() {
        let _ = timeout(LINGER_TIMEOUT, send_and_close(stream, &reply)).await;
        return None;
    }
    match checked {
        HandshakeOutcome::Challenge { .. } => unreachable!("a challenge was answered above"),
        HandshakeOutcome::MemberListRequest { addresses } => {
            // A member that does not know its cluster yet has nothing to send.
            let member_list = shared.table().member_list_for(&addresses)?.encode();
            let _ = timeout(LINGER_TIMEOUT, send_and_close(stream, &member_list)).await;
            None
        }
        HandshakeOutcome::Visit => {
            shared.visits.as_ref()?.answer(stream).await;
            None
        }
        HandshakeOutcome::Probe { reply } => {
            let _ = timeout(LINGER_TIMEOUT, send_and_close(stream, &reply)).await;
            None
        }
        HandshakeOutcome::Welcome { peer_identity, advertised, reply } => {
            // A dialer may have given up while its hello was in the listener's queue. It must not
            // displace its own later connection.
            if socket::is_closed_by_peer(&*stream) {
                return None;
            }
            shared.update(|table| table.accepted(&peer_identity, &advertised, shared.now()));
            if shared.wait_until(&peer_identity, PeerTable::may_welcome).await != Ok(true) {
                return None;
            }
            send(stream, &reply).await.ok()?;
            Some((peer_identity, advertised))
        }
        HandshakeOutcome::Refused { from, refusal, reply, claim } => {
            if let Some(claim) = claim {
                shared.emit(TransportEvent::Claimed(Claim { is_proven, ..claim }));
            }
            if refusal.code == RefusalCode::UnknownMember {
                shared.update(PeerTable::rejected_unknown);
            }
            let peer = shared.is_peer(from).then_some(from);
            shared.report_refusal(peer, By::Us, &refusal, || {
                format!("refused a connection from {address}: {refusal}")
            });
            // If the reply does not arrive, the dialer notices the end of the connection.
            let _ = send(stream, &reply).await;
            None
        }
    }
}

/// Delivers the connection's messages until it ends. If an invalid message ends it, returns the
/// rejection and its encoding for the dialer.
async fn read(
    shared: &Shared,
    stream: &mut impl Duplex,
    session: &mut Incoming,
    peer_identity: PeerIdentity,
) -> Option<(Refusal, bytes::Bytes)> {
    let from = peer_identity.member;
    loop {
        let (mut messages, mut bytes) = (0, 0);
        let outcome = loop {
            let Frame { route, bytes: length, message } = match session.next_message() {
                Ok(Some(frame)) => frame,
                Ok(None) => break Ok(()),
                Err(error) => break Err(error),
            };
            match message {
                Ok(message)
                    if route.group == shared.group && message.term() > shared.term_max.get() =>
                {
                    break Err(DecodeError::Term(message.term()));
                }
                Ok(message) => {
                    messages += 1;
                    bytes += length as u64;
                    if let Some(event) = shared.received(&peer_identity, route, message) {
                        shared.emit(event);
                    }
                }
                Err(error) => shared.count_dropped(from, route.group, error),
            }
        };
        shared.count_received(from, messages, bytes);
        if let Err(error) = outcome {
            return Some(session.reject_message(error));
        }
        if stream.read_buf(session.buffer()).await.ok()? == 0 {
            return None;
        }
    }
}

async fn send(stream: &mut impl Duplex, reply: &[u8]) -> std::io::Result<()> {
    stream.write_all(reply).await?;
    stream.flush().await
}

/// Sends the last bytes of a connection, then discards input until the other side closes it.
async fn send_and_close(stream: &mut impl Duplex, reply: &[u8]) -> std::io::Result<()> {
    send(stream, reply).await?;
    stream.shutdown().await?;
    let mut discarded = [0; 4096];
    while stream.read(&mut discarded).await? != 0 {}
    Ok(())
}
