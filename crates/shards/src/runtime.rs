//! The clock and the network, which a simulator replaces.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, select};

use crate::protocol::{Request, Response};

/// What a client or a host needs from its surroundings.
pub trait Runtime: Send + Sync + 'static {
    /// The time on a monotonic clock.
    fn now(&self) -> Duration;

    /// Resolves after this time.
    fn sleep(&self, time: Duration) -> BoxFuture<'static, ()>;

    /// Whether there is a connection to this address. If not, one is begun in the background.
    fn is_connected(&self, address: &str) -> bool;

    /// Makes later requests use a new connection, which a load balancer may give to another host.
    fn reconnect(&self, _address: &str) {}

    /// Sends a request, at most once. If it is lost, the response is `InDoubt` or never comes. It
    /// is `Unavailable` only if the request has had no effect.
    fn send(&self, address: &str, request: Request) -> BoxFuture<'static, Response>;
}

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
