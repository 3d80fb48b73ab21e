//! A dialled connection, in plain text or with TLS.
//!
//! At most one buffer of secured bytes waits here for the socket ([`Link::is_pending`]).

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::sync::{Mutex, MutexGuard, PoisonError};

use socket2::SockRef;
use tokio::io::{Interest, Ready};
use tokio::net::TcpStream;

use crate::security::Secured;

/// The socket of a dialled connection, with its TLS state if it has one.
pub(super) struct Link {
    stream: TcpStream,
    secured: Option<Mutex<Box<dyn Secured>>>,
    /// Whether the written bytes end with a whole message. A writer holds this lock.
    is_between_messages: Mutex<bool>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The socket, for non-blocking reads and writes.
struct Raw<'a>(&'a TcpStream);

impl Link {
    /// Completes the TLS handshake, if there is one. Fails with [`ErrorKind::InvalidData`] if one
    /// side rejects the other's certificate.
    pub(super) async fn open(
        stream: TcpStream,
        secured: Option<Box<dyn Secured>>,
    ) -> io::Result<Link> {
        let Some(mut secured) = secured else { return Ok(Link::new(stream, None)) };
        loop {
            while secured.wants_write() {
                match secured.write_secured(&mut Raw(&stream)) {
                    Ok(_) => {}
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {
                        stream.writable().await?;
                    }
                    Err(error) => return Err(error),
                }
            }
            if !secured.is_handshaking() {
                return Ok(Link::new(stream, Some(secured)));
            }
            stream.readable().await?;
            match secured.read_secured(&mut Raw(&stream)) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Err(error) => {
                    // Sends the other side a TLS alert with the reason, if its socket accepts it.
                    let _ = secured.write_secured(&mut Raw(&stream));
                    return Err(error);
                }
            }
        }
    }

    fn new(stream: TcpStream, secured: Option<Box<dyn Secured>>) -> Link {
        Link { stream, secured: secured.map(Mutex::new), is_between_messages: Mutex::new(false) }
    }

    /// Keeps other threads from writing. The holder must say whether it has ended with a message.
    pub(super) fn lock_for_writing(&self) -> MutexGuard<'_, bool> {
        lock(&self.is_between_messages)
    }

    /// Writes a small message from any thread, unless another one is written only in part.
    pub(super) fn interject(&self, message: &[u8]) {
        let mut is_between_messages = self.lock_for_writing();
        if !*is_between_messages {
            return;
        }
        // The owner of the connection notices a failure by itself.
        let Ok(count) = self.try_write_vectored(&[IoSlice::new(message)]) else { return };
        if count < message.len() {
            // Nothing can follow a part of a message, so the connection is dialled again.
            *is_between_messages = false;
            let _ = SockRef::from(&self.stream).shutdown(Shutdown::Both);
        }
    }

    /// `None` if the connection is broken.
    pub(super) fn peer_address(&self) -> Option<SocketAddr> {
        self.stream.peer_addr().ok()
    }

    /// Whether accepted bytes are still missing in the socket.
    pub(super) fn is_pending(&self) -> bool {
        self.secured.as_ref().is_some_and(|secured| lock(secured).wants_write())
    }

    /// Writes buffered TLS records, as far as the socket accepts them.
    pub(super) fn flush(&self) -> io::Result<()> {
        let Some(secured) = &self.secured else { return Ok(()) };
        let mut secured = lock(secured);
        while secured.wants_write() {
            match secured.write_secured(&mut Raw(&self.stream)) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Writes without waiting. With TLS, it accepts new bytes only when the socket has taken all
    /// earlier records, which bounds the buffer.
    pub(super) fn try_write_vectored(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let secured = match (&self.secured, slices) {
            (Some(secured), _) => secured,
            // `send` costs less than `writev`.
            (None, [bytes]) => return self.stream.try_write(bytes),
            (None, _) => return self.stream.try_write_vectored(slices),
        };
        self.flush()?;
        if self.is_pending() {
            return Err(ErrorKind::WouldBlock.into());
        }
        let count = lock(secured).write(slices)?;
        self.flush()?;
        Ok(count)
    }

    /// Reads plain bytes without waiting; 0 at the end of the connection.
    pub(super) fn try_read(&self, bytes: &mut [u8]) -> io::Result<usize> {
        let Some(secured) = &self.secured else { return self.stream.try_read(bytes) };
        let mut secured = lock(secured);
        loop {
            match secured.read(bytes) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                outcome => return outcome,
            }
            if secured.read_secured(&mut Raw(&self.stream))? == 0 {
                return Ok(0);
            }
        }
    }

    /// Waits for the socket. Decrypted bytes that are already buffered count as readable.
    pub(super) async fn ready(&self, interest: Interest) -> io::Result<Ready> {
        if interest.is_readable()
            && let Some(secured) = &self.secured
            && lock(secured).readable() > 0
        {
            return Ok(Ready::READABLE);
        }
        self.stream.ready(interest).await
    }
}

impl Read for Raw<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.0.try_read(bytes)
    }
}

impl Write for Raw<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
