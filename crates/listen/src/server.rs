//! The listeners of a server, which stop together.

use std::io;

use socket2::Socket;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::accept::{ClientListener, Security, serve_secured};
use crate::front::Front;

/// A set of listeners, each with its own front.
#[derive(Debug)]
pub struct Server {
    accepting: Handle,
    stop: watch::Sender<bool>,
    listeners: Vec<JoinHandle<()>>,
}

impl Server {
    /// Creates a server without listeners, which will accept connections on the runtime
    /// `accepting`.
    #[must_use]
    pub fn new(accepting: Handle) -> Server {
        Server { accepting, stop: watch::Sender::new(false), listeners: Vec::new() }
    }

    /// Accepts connections on `socket`, and lets `front` serve them on the current runtime.
    ///
    /// # Errors
    /// The socket is unusable.
    pub fn listen(
        &mut self,
        front: impl Front,
        socket: Socket,
        security: Security,
    ) -> io::Result<()> {
        let (calls, mut stop) = (Handle::current(), self.stop.subscribe());
        let stopped = async move { drop(stop.wait_for(|stop| *stop).await) };
        let _entered = self.accepting.enter();
        let listener = ClientListener::new(socket)?;
        let serving = serve_secured(front, listener, security, calls, stopped);
        self.listeners.push(self.accepting.spawn(serving));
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
