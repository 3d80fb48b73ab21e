//! Separates a request's types from the policy that sends it.
//!
//! Which member to try, for how long, and when to give up is the same for every request. If that
//! code were generic, it would be compiled once for each of some fifty requests. So it sees only a
//! [`Call`], and the response waits in the [`TypedCall`] for the caller that knows its type.

use std::cell::Cell;

use futures_util::future::LocalBoxFuture;
use tonic::Status;

use super::Channel;

/// A request that can be sent to one member after another.
pub(super) trait Call {
    /// Sends the request once, and keeps the response.
    fn send(&self, channel: Channel) -> LocalBoxFuture<'_, Result<(), Status>>;
}

/// A function that sends a request, and its last response.
pub(super) struct TypedCall<F, T> {
    send: F,
    response: Cell<Option<T>>,
}

impl<F: AsyncFn(Channel) -> Result<T, Status>, T> TypedCall<F, T> {
    pub(super) fn new(send: F) -> Self {
        TypedCall { send, response: Cell::new(None) }
    }

    pub(super) fn into_response(self) -> T {
        self.response.into_inner().expect("a call that has succeeded has a response")
    }
}

impl<F: AsyncFn(Channel) -> Result<T, Status>, T> Call for TypedCall<F, T> {
    fn send(&self, channel: Channel) -> LocalBoxFuture<'_, Result<(), Status>> {
        Box::pin(async move {
            self.response.set(Some((self.send)(channel).await?));
            Ok(())
        })
    }
}
