//! The futures of a node's start or stop, and of a watch.

use std::pin::Pin;
use std::task::{Context, Poll};

use crate::handle::block_on;

/// The result of work that a node does on its own thread, such as starting or stopping. The work
/// proceeds even if this is never polled.
///
/// Await it on any async runtime, or call [`NodeFuture::wait`] without one. The method that returns
/// it says what dropping it does.
#[must_use = "await it, or call `wait`"]
pub struct NodeFuture<T>(Pin<Box<dyn Future<Output = T> + Send>>);

impl<T> NodeFuture<T> {
    pub(crate) fn new(future: impl Future<Output = T> + Send + 'static) -> NodeFuture<T> {
        NodeFuture(Box::pin(future))
    }

    /// Blocks the calling thread until the result is there.
    pub fn wait(self) -> T {
        // Within a task that has used up its budget, tokio's channels would wait for the scheduler,
        // which this call blocks.
        block_on(tokio::task::coop::unconstrained(self))
    }
}

impl<T> Future for NodeFuture<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        self.0.as_mut().poll(context)
    }
}

impl<T> std::fmt::Debug for NodeFuture<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeFuture").finish_non_exhaustive()
    }
}

/// The next change that a watch sees. Await it on any async runtime, or call [`WatchFuture::wait`]
/// without one.
///
/// # Cancel safety
/// Dropping this loses no change.
#[must_use = "await it, or call `wait`"]
pub struct WatchFuture<'a, T>(Pin<Box<dyn Future<Output = Option<T>> + Send + 'a>>);

impl<'a, T> WatchFuture<'a, T> {
    pub(crate) fn new(future: impl Future<Output = Option<T>> + Send + 'a) -> WatchFuture<'a, T> {
        WatchFuture(Box::pin(future))
    }

    /// Blocks the calling thread until there is a change. `None` once the member has stopped.
    #[must_use = "`None` says that the member has stopped"]
    pub fn wait(self) -> Option<T> {
        block_on(self)
    }
}

impl<T> Future for WatchFuture<'_, T> {
    type Output = Option<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.as_mut().poll(context)
    }
}

impl<T> std::fmt::Debug for WatchFuture<'_, T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WatchFuture").finish_non_exhaustive()
    }
}
