//! A watch on who leads, for applications that do some work on one member only.

use std::future::poll_fn;
use std::task::{Poll, ready};

use jangada_raft::{NodeId, RoleKind, Term};
use serde::{Deserialize, Serialize};

use crate::handle::Handle;
use crate::handle::naming::Naming;
use crate::handle::operation::WatchFuture;
use crate::machine::StateMachine;
use crate::member::Status;

/// Who leads, as far as one member knows.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Leadership {
    /// The member's current term.
    pub term: Term,
    /// That term's leader, if known. In a hosted group: its host.
    pub leader: Option<NodeId>,
    /// Whether that is this member.
    pub is_leader: bool,
}

impl Leadership {
    fn of(status: &Status, naming: Naming) -> Leadership {
        let state = status.soft_state;
        let is_leader = state.role == RoleKind::Leader;
        Leadership { term: state.term, leader: state.leader.map(|id| naming.show(id)), is_leader }
    }

    /// A token that rises with each leader: the term, if this member leads.
    ///
    /// A deposed leader may still act as one, but each later leader has a higher term (section 5.2
    /// of the paper). Send the token with each request to another system, which must reject tokens
    /// below the highest it has seen. [`Handle::propose_in_term`] does so for commands.
    #[must_use]
    pub fn fencing_token(&self) -> Option<Term> {
        self.is_leader.then_some(self.term)
    }
}

impl<M: StateMachine> Handle<M> {
    /// Watches the leader and the term for changes.
    ///
    /// A new leader may not have applied all earlier commands. Await [`Handle::read_barrier`]
    /// before you act on its state.
    #[must_use]
    pub fn leadership(&self) -> LeadershipWatch<M> {
        let (place, _) = self.begin_watch();
        LeadershipWatch { handle: self.clone(), place, seen: None }
    }
}

/// Watches the leader and the term for changes.
pub struct LeadershipWatch<M: StateMachine> {
    handle: Handle<M>,
    place: u64,
    seen: Option<Leadership>,
}

impl<M: StateMachine> LeadershipWatch<M> {
    /// The current leadership, which does not count as seen. `None` once the member has stopped.
    #[must_use]
    pub fn current(&self) -> Option<Leadership> {
        let naming = self.handle.naming();
        let current = self.handle.with_status(|status| Leadership::of(status, naming));
        (!self.handle.is_stopped()).then_some(current)
    }

    /// Returns at once the first time, and later waits for a change. Intermediate changes may be
    /// skipped. `None` once the member has stopped.
    ///
    /// # Cancel safety
    /// Dropping the future loses no change.
    pub fn changed(&mut self) -> WatchFuture<'_, Leadership> {
        let LeadershipWatch { handle, place, seen } = self;
        let naming = handle.naming();
        WatchFuture::new(poll_fn(move |context| {
            let find = |now: &Status| {
                Some(Leadership::of(now, naming)).filter(|leadership| Some(*leadership) != *seen)
            };
            let next = ready!(handle.poll_status(*place, context, find));
            *seen = next.filter(|_| !handle.is_stopped());
            Poll::Ready(*seen)
        }))
    }
}

impl<M: StateMachine> Drop for LeadershipWatch<M> {
    fn drop(&mut self) {
        self.handle.end_watch(self.place);
    }
}
