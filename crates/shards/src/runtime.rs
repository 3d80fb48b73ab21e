//! The clock, the network and the temporary files, which a simulator replaces.

use std::io::{self, Read, Seek, Write};
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};
use jangada::driver::Clock;

use crate::protocol::{Request, Response};

/// What a client or a host needs from its surroundings.
pub trait Runtime: Clock + 'static {
    /// Whether there is a connection to this address. If not, one is begun in the background.
    fn is_connected(&self, address: &str) -> bool;

    /// Makes later requests use a new connection, which a load balancer may give to another host.
    fn reconnect(&self, _address: &str) {}

    /// Sends a request, at most once. If it is lost, the response is `InDoubt` or never comes. It
    /// is `Unavailable` only if the request has had no effect.
    fn send(&self, address: &str, request: Request) -> BoxFuture<'static, Response>;
}

/// Where a host keeps backups on their way from and to clients.
pub trait Scratch: Send + Sync + 'static {
    /// Creates a file without a name. This may block.
    ///
    /// # Errors
    /// If the disk refuses the file.
    fn create(&self) -> io::Result<Box<dyn ScratchFile>>;

    /// Runs work that blocks, and resolves when the work has ended or has panicked.
    fn run(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()>;
}

/// A file of a [`Scratch`], which is gone when it is dropped.
pub trait ScratchFile: Read + Write + Seek + Send {}
impl<T: Read + Write + Seek + Send> ScratchFile for T {}

/// Returns `None` if `work` takes longer than `time`.
pub(crate) async fn within<T>(
    runtime: &dyn Runtime,
    time: Duration,
    work: impl Future<Output = T>,
) -> Option<T> {
    match select(pin!(work), runtime.sleep(time)).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}

/// Runs `work` on one of tokio's blocking threads, which a simulation does not have. Fails if the
/// work panics, or if the runtime shuts down first.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    Ok(tokio::task::spawn_blocking(work).await?)
}
