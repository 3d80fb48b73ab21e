//! What an application asks of its member's state as a whole: to save it, or to trust it.

use std::future::poll_fn;
use std::task::{Context, Poll};

use jangada_raft::Index;

use crate::handle::operation::NodeFuture;
use crate::handle::{Handle, ReadError};
use crate::machine::StateMachine;
use crate::member::{Event, Status};

/// Wakes a task when the status changes in one of the ways of [`Handle::poll_status`].
pub(crate) struct StatusWatch<M: StateMachine> {
    handle: Handle<M>,
    place: u64,
}

impl<M: StateMachine> StatusWatch<M> {
    pub(crate) fn new(handle: &Handle<M>) -> StatusWatch<M> {
        StatusWatch { handle: handle.clone(), place: handle.begin_watch().0 }
    }

    /// Ready with what `find` finds in the status, or with an error once the member has stopped.
    pub(crate) fn poll<T>(
        &self,
        context: &mut Context<'_>,
        find: impl FnOnce(&Status) -> Option<Result<T, ReadError>>,
    ) -> Poll<Result<T, ReadError>> {
        let found = self.handle.poll_status(self.place, context, find);
        found.map(|found| found.unwrap_or(Err(ReadError::Stopped)))
    }
}

impl<M: StateMachine> Drop for StatusWatch<M> {
    fn drop(&mut self) {
        self.handle.end_watch(self.place);
    }
}

impl<M: StateMachine> Handle<M> {
    /// Saves or persists the state of a state machine with snapshots. See the
    /// [typed layer](crate::Handle::snapshot).
    pub fn snapshot(&self) -> NodeFuture<Result<Index, ReadError>> {
        let applied = self.applied_index();
        self.request_and_await(Event::SaveState, move |status| {
            if applied <= status.machine_durable {
                return Some(Ok(status.machine_durable));
            }
            status.refuses_requests().then_some(Err(ReadError::Quarantined))
        })
    }

    /// Makes this member's state count where no majority agrees. See the
    /// [typed layer](crate::Handle::trust_state).
    pub fn trust_state(&self) -> NodeFuture<Result<(), ReadError>> {
        self.request_and_await(Event::TrustState, |status| {
            if status.quarantine.is_some() {
                return Some(Err(ReadError::Quarantined));
            }
            if status.divergence.is_none() {
                return Some(Ok(()));
            }
            // The state spreads as the leader's, and a learner never leads.
            (!status.configuration.is_voter(status.id)).then_some(Err(ReadError::NoLeader))
        })
    }

    fn request_and_await<T: 'static>(
        &self,
        event: Event,
        find: impl Fn(&Status) -> Option<Result<T, ReadError>> + Send + 'static,
    ) -> NodeFuture<Result<T, ReadError>> {
        let watch = StatusWatch::new(self);
        self.shared().push_unless_stopped(event);
        NodeFuture::new(poll_fn(move |context| watch.poll(context, &find)))
    }
}
