//! Routes leader calls to the components that answer them.
//!
//! A member has one stream of leader calls, but leases, disks and reports all use it, and know
//! nothing of each other. So the first byte of a call is a *tag*, and each component registers a
//! handler for its own tags. `docs/internals/wire-format.md` lists the tags in use.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;

use bytes::Bytes;
use jangada::raw::{Handle, LeaderCall, LeaderCaller, StateMachine};

/// A future that runs on the member's event thread.
pub type BackgroundTask = Pin<Box<dyn Future<Output = ()>>>;

/// Starts a task on the member's event thread: with tokio, or in the simulator.
pub type Spawn = Rc<dyn Fn(BackgroundTask)>;

type Response = Pin<Box<dyn Future<Output = Option<Bytes>>>>;

type Handler = Box<dyn Fn(LeaderCaller, Bytes) -> Response>;

/// The handlers of leader calls, by tag.
#[derive(Default)]
pub struct LeaderCallRouter {
    handlers: BTreeMap<u8, Handler>,
}

impl std::fmt::Debug for LeaderCallRouter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LeaderCallRouter").field("tags", &self.handlers.keys()).finish()
    }
}

impl LeaderCallRouter {
    /// Passes the calls that begin with `tag` to `handler`, including that byte. The handler
    /// returns `None` to refuse a call, which the caller may then repeat.
    ///
    /// # Panics
    /// If the tag has a handler already.
    pub fn route<F>(&mut self, tag: u8, handler: impl Fn(LeaderCaller, Bytes) -> F + 'static)
    where
        F: Future<Output = Option<Bytes>> + 'static,
    {
        let handler: Handler = Box::new(move |from, bytes| Box::pin(handler(from, bytes)));
        let earlier = self.handlers.insert(tag, handler);
        assert!(earlier.is_none(), "two kinds of leader calls have the tag {tag}");
    }

    /// The task that answers the leader calls of `handle`, until the member stops. Each call gets a
    /// task of its own, so that one that waits delays no other.
    pub fn into_task<M: StateMachine>(self, handle: Handle<M>, spawn: Spawn) -> BackgroundTask {
        Box::pin(async move {
            let mut calls = handle.leader_calls();
            // The number of tasks is bounded by the peers' calls in flight.
            while let Some(LeaderCall { from, bytes, .. }) = calls.next().await {
                let (response, handle) = (self.response(from, bytes), handle.clone());
                spawn(Box::pin(async move { handle.respond(from, response.await) }));
            }
        })
    }

    fn response(&self, from: LeaderCaller, bytes: Bytes) -> Response {
        match bytes.first().and_then(|tag| self.handlers.get(tag)) {
            Some(handler) => handler(from, bytes),
            None => Box::pin(std::future::ready(None)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use jangada::NodeId;

    use super::*;

    fn call(router: &LeaderCallRouter, bytes: &'static [u8]) -> Poll<Option<Bytes>> {
        let from = LeaderCaller::Peer { peer: NodeId(2), boot_id: 1, number: 1 };
        let mut response = router.response(from, Bytes::from_static(bytes));
        response.as_mut().poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn calls_reach_the_handler_of_their_tag_and_others_are_refused() {
        let mut router = LeaderCallRouter::default();
        router.route(1, |_, bytes| async { Some(bytes) });
        router.route(2, |_, _| async { Some(Bytes::from_static(b"two")) });
        assert_eq!(call(&router, b"\x01one"), Poll::Ready(Some(Bytes::from_static(b"\x01one"))));
        assert_eq!(call(&router, b"\x02"), Poll::Ready(Some(Bytes::from_static(b"two"))));
        assert_eq!(call(&router, b"\x03"), Poll::Ready(None));
        assert_eq!(call(&router, b""), Poll::Ready(None));
    }

    #[test]
    #[should_panic(expected = "have the tag 1")]
    fn a_tag_cannot_have_two_handlers() {
        let mut router = LeaderCallRouter::default();
        router.route(1, |_, _| async { None });
        router.route(1, |_, _| async { None });
    }
}
