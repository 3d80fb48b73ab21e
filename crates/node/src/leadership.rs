//! A watch on who leads, for applications that do some work on one member only.

use std::future::poll_fn;
use std::pin::pin;

use jangada_raft::{NodeId, RoleKind, Term};

use crate::handle::{Handle, block_on};
use crate::machine::StateMachine;
use crate::member::Status;

/// Who leads, as far as one member knows.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub struct Leadership {
    /// The member's current term.
    pub term: Term,
    /// The leader of that term, if the member knows one.
    pub leader: Option<NodeId>,
    /// Whether that is this member.
    pub is_leader: bool,
}

impl Leadership {
    fn of(status: &Status) -> Leadership {
        let state = status.soft_state;
        let is_leader = state.role == RoleKind::Leader;
        Leadership { term: state.term, leader: state.leader, is_leader }
    }

    /// The term, if this member leads.
    ///
    /// A deposed leader does not know of it at once, so two members may both act as leaders. But a
    /// term has one leader at most, and each later leader has a higher term (section 5.2 of the
    /// paper). Send the token with each request to another system, and let that system reject
    /// tokens below the highest one it has seen. [`Handle::propose_in_term`] does so for commands.
    #[must_use]
    pub fn fencing_token(&self) -> Option<Term> {
        self.is_leader.then_some(self.term)
    }
}

impl<M: StateMachine> Handle<M> {
    /// Watches the leader and the term for changes.
    ///
    /// A new leader may not have applied all commands of its predecessors yet. Await
    /// [`Handle::read_barrier`], or read linearizably, before you act on its state.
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
    /// The leadership after the member's last step, or `None` once the member has stopped. It does
    /// not count as seen.
    #[must_use]
    pub fn current(&self) -> Option<Leadership> {
        let current = self.handle.with_status(Leadership::of);
        (!self.handle.is_stopped()).then_some(current)
    }

    /// Returns the present leadership at the first call. Later calls wait until it differs from the
    /// one last returned. Returns `None` once the member has stopped. Intermediate changes may be
    /// skipped, but a member that leads again has another term.
    ///
    /// # Cancel safety
    /// A change counts as seen only when it is returned, so dropping the future loses none.
    pub async fn changed(&mut self) -> Option<Leadership> {
        let LeadershipWatch { handle, place, seen } = self;
        let next = |status: &Status| Some(Leadership::of(status)).filter(|it| Some(*it) != *seen);
        let next = poll_fn(|context| handle.poll_status(*place, context, next)).await;
        *seen = next.filter(|_| !handle.is_stopped());
        *seen
    }

    /// As [`LeadershipWatch::changed`], but blocks the calling thread.
    pub fn wait_changed(&mut self) -> Option<Leadership> {
        block_on(pin!(self.changed()))
    }
}

impl<M: StateMachine> Drop for LeadershipWatch<M> {
    fn drop(&mut self) {
        self.handle.end_watch(self.place);
    }
}
