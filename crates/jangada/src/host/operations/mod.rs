//! The operations on hosted groups: create, move, split, delete, restore, force and discard.
//!
//! An operation needs several entries in a group's log, and any request for an entry may be lost
//! when the leader changes. So an operation does not follow a fixed script, but works towards a
//! *goal*. After each step of the group's member on this host, the operation compares the goal with
//! the state that the member has applied, and requests whatever is missing. An operation has no
//! clock and no thread of its own, so the simulator runs it unchanged.
//!
//! Invariants:
//! 1. Every request names the state of the group on which it is based, so a late or repeated
//!    request never undoes another change. A deletion names no state, because no change can follow
//!    it.
//! 2. Every operation is answered exactly once. Every wait has a time limit, except a wait for the
//!    jobs of the operation's own host.
//! 3. An error says that nothing was changed only if no request can still take effect.

mod create;
mod delete;
mod discard;
mod error;
mod force;
mod groups;
mod hosts;
mod moving;
mod observer;
mod restore;
mod split;
mod status;
mod transfer;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

pub use error::{GroupError, HostProblem};
pub use groups::{Groups, GroupsWatch};
pub(crate) use restore::Backup;
pub use status::{GroupState, GroupStatus, HostStatus, MemberProblem};

use super::goal::{Goal, GoalContext, Progress};
use crate::handle::admin::Responder;
use crate::member::GroupId;

/// The result of an operation, once it has one.
type Outcome<T> = Poll<Result<T, GroupError>>;

/// The logic of an operation, separate from the caller that waits for it, so that one operation can
/// run another as one of its phases.
trait GroupOperation: Send + 'static {
    type Output: Send;

    /// The group whose member the next poll inspects.
    fn group(&self) -> GroupId;

    /// Takes the operation's next step, if one is due. The operation is not polled again after it
    /// has returned a result.
    fn poll(&mut self, context: &mut GoalContext<'_>) -> Outcome<Self::Output>;
}

/// An operation with the caller that waits for it.
struct Submitted<O: GroupOperation> {
    operation: O,
    responder: Option<Responder<Result<O::Output, GroupError>>>,
    /// Counts the operation as in progress.
    _permit: Arc<()>,
}

impl<O: GroupOperation> Goal for Submitted<O> {
    fn group(&self) -> GroupId {
        self.operation.group()
    }

    fn advance(&mut self, context: &mut GoalContext<'_>) -> Progress {
        let Poll::Ready(result) = self.operation.poll(context) else { return Progress::Waiting };
        self.responder.take().expect("operations invariant 2").answer(result);
        Progress::Done
    }
}

/// Answers the caller with `Stopped` when a stopping host drops an unfinished operation.
impl<O: GroupOperation> Drop for Submitted<O> {
    fn drop(&mut self) {
        if let Some(responder) = self.responder.take() {
            responder.answer(Err(GroupError::Stopped));
        }
    }
}

/// Returns the answer to `request` and clears the request, if the answer has arrived. No waker is
/// needed, because a member answers during a step, and the host polls the member's operations after
/// each step.
fn take_answer<F: Future + Unpin>(request: &mut Option<F>) -> Option<F::Output> {
    let context = &mut Context::from_waker(Waker::noop());
    let Poll::Ready(answer) = Pin::new(request.as_mut()?).poll(context) else { return None };
    *request = None;
    Some(answer)
}
