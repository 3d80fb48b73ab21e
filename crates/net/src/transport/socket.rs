//! Options for sockets between members, and non-blocking writes.

use std::io::{ErrorKind, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

use super::link::Link;
use crate::session::SendQueue;

/// How many keepalive probes without a response break a connection.
const KEEPALIVE_PROBES: u32 = 3;

/// Small messages are sent at once. The system detects a vanished host even if nothing is sent, and
/// also if sent bytes are never acknowledged.
pub(super) fn configure(stream: &TcpStream, keepalive: Duration) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    let probes = TcpKeepalive::new()
        .with_time(keepalive)
        .with_interval((keepalive / KEEPALIVE_PROBES).max(Duration::from_secs(1)))
        .with_retries(KEEPALIVE_PROBES);
    socket.set_tcp_keepalive(&probes)?;
    #[cfg(any(target_os = "linux", target_os = "android"))]
    socket.set_tcp_user_timeout(Some(keepalive))?;
    Ok(())
}

/// Whether the other side has closed the connection, and everything that it sent was read.
///
/// This asks the operating system, because the runtime may not have received the event yet.
pub(super) fn is_closed_by_peer(stream: &impl AsFd) -> bool {
    matches!(SockRef::from(stream).peek(&mut [MaybeUninit::uninit()]), Ok(0))
}

/// The most slices per write. Slices that were not copied together have more than 1 KiB each, so
/// this exceeds the buffer of a socket.
const SLICES_MAX: usize = 128;

fn write_once(link: &Link, queue: &SendQueue) -> std::io::Result<usize> {
    // Most queues have one slice, and need not touch so much of the stack.
    let mut first = [IoSlice::new(&[]); 2];
    if queue.fill(&mut first) == 1 {
        return link.try_write_vectored(&first[..1]);
    }
    let mut slices = [IoSlice::new(&[]); SLICES_MAX];
    let filled = queue.fill(&mut slices);
    link.try_write_vectored(&slices[..filled])
}

/// Writes from the queue until it is empty or the socket is full. Never waits.
pub(super) fn write(link: &Link, queue: &mut SendQueue) -> std::io::Result<()> {
    let mut is_between_messages = link.lock_for_writing();
    *is_between_messages = false;
    while !queue.is_empty() {
        match write_once(link, queue) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(count) => queue.advance(count),
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    *is_between_messages = true;
    link.flush()
}
