//! The listeners of a server, which stop together, and the threads that serve their clients.

use std::io;

use socket2::Socket;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::accept::{ClientListener, serve_secured};
use crate::front::Front;
use crate::security::Security;

/// After how many tasks a busy thread looks for input from sockets. With tokio's default of 61, a
/// new request would wait for that many turns of busy connections.
const EVENT_INTERVAL: u32 = 4;

/// Starts the runtime that serves clients. Busy connections can occupy `threads` of its threads. It
/// has one more, so that a quiet connection is served at once, and not after another's turn.
///
/// # Errors
/// The system refuses a thread.
pub fn client_runtime(threads: usize) -> io::Result<Runtime> {
    Builder::new_multi_thread()
        .worker_threads(threads + 1)
        .thread_name("jangada-client")
        .event_interval(EVENT_INTERVAL)
        // The answers of consensus arrive through the global queue, and must not wait either.
        .global_queue_interval(EVENT_INTERVAL)
        .enable_all()
        .build()
}

/// A set of listeners, each with its own front.
#[derive(Debug)]
pub struct Server {
    runtime: Handle,
    stop: watch::Sender<bool>,
    listeners: Vec<JoinHandle<()>>,
}

impl Server {
    /// Creates a server without listeners, which will run on `runtime`.
    #[must_use]
    pub fn new(runtime: Handle) -> Server {
        Server { runtime, stop: watch::Sender::new(false), listeners: Vec::new() }
    }

    /// Accepts connections on `socket`, and lets `front` serve them.
    ///
    /// # Errors
    /// The socket is unusable.
    pub fn listen(
        &mut self,
        front: impl Front,
        socket: Socket,
        security: Security,
    ) -> io::Result<()> {
        let mut stop = self.stop.subscribe();
        let stopped = async move { drop(stop.wait_for(|stop| *stop).await) };
        let _entered = self.runtime.enter();
        let listener = ClientListener::new(socket)?;
        let serving = serve_secured(front, listener, security, stopped);
        self.listeners.push(self.runtime.spawn(serving));
        Ok(())
    }

    /// Closes the listeners, and drains the requests.
    ///
    /// # Errors
    /// A listener panicked.
    pub async fn stop(self) -> io::Result<()> {
        self.stop.send_replace(true);
        for listener in self.listeners {
            listener.await.map_err(io::Error::other)?;
        }
        Ok(())
    }
}
