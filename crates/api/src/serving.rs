//! Serves the API on tokio.
//!
//! Generic code is compiled by the package that names its types. These functions name them here,
//! because their caller is not optimised (`docs/adr/009-build-time.md`).

use std::io;
use std::sync::Arc;

use socket2::Socket;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_local};

pub use crate::connection::Security;
use crate::connection::{ClientListener, serve_secured};
use crate::{ApiService, Lessor, LessorDriver, LocalMember, Metrics, Settings, TokioTimer};

/// What a listener serves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Traffic {
    /// gRPC and HTTP.
    All,
    /// Only HTTP.
    Http,
    /// Only metrics and health.
    Metrics,
}

/// The API of a running member, and its listeners.
#[derive(Debug)]
pub struct Server {
    all: ApiService<LocalMember>,
    http: ApiService<LocalMember>,
    metrics: ApiService<LocalMember>,
    stop: watch::Sender<bool>,
    listeners: Vec<JoinHandle<()>>,
}

impl Server {
    /// Creates a server without listeners.
    #[inline] // see `Rare`
    #[must_use]
    pub fn new(member: LocalMember, settings: Settings, metrics: Arc<Metrics>) -> Server {
        let all = ApiService::new(member, settings, metrics);
        let (http, metrics) = (all.without_grpc(), all.for_metrics());
        Server { all, http, metrics, stop: watch::Sender::new(false), listeners: Vec::new() }
    }

    /// The service that handles both gRPC and HTTP.
    #[must_use]
    pub fn service(&self) -> &ApiService<LocalMember> {
        &self.all
    }

    /// Accepts connections on `accepting`, and serves them on the current runtime.
    ///
    /// # Errors
    /// The socket is unusable.
    pub fn listen(
        &mut self,
        socket: Socket,
        traffic: Traffic,
        security: Security,
        accepting: &Handle,
    ) -> io::Result<()> {
        let service = match traffic {
            Traffic::All => self.all.clone(),
            Traffic::Http => self.http.clone(),
            Traffic::Metrics => self.metrics.clone(),
        };
        let (calls, mut stop) = (Handle::current(), self.stop.subscribe());
        let stopped = async move { drop(stop.wait_for(|stop| *stop).await) };
        let _entered = accepting.enter();
        let listener = ClientListener::new(socket)?;
        let serving = serve_secured(service, listener, security, calls, stopped);
        self.listeners.push(accepting.spawn(serving));
        Ok(())
    }

    /// Spawns the task that renews and expires leases.
    #[must_use]
    pub fn spawn_lessor(&self) -> JoinHandle<()> {
        let context = self.all.context();
        let lessor = Lessor::new(context.settings.election_timeout);
        let spawn = Box::new(|task| drop(spawn_local(task)));
        let metrics = Arc::clone(&context.metrics);
        spawn_local(LessorDriver::new(&context.api, metrics, lessor, TokioTimer, spawn).run())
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
