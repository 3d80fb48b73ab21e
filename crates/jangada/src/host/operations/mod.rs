//! The operations on hosted groups: create, move, split, delete, restore, force and discard.
//!
//! An operation takes several entries of a group's log, and any request for one may be lost with a
//! leader. So an operation names a *goal*. Whenever the group's member on this host has taken a
//! step, the operation compares the goal with what the member has applied, and requests whatever
//! is missing. It has no clock and no thread of its own, so the simulator runs it as it is.
//!
//! Invariants:
//! 1. Every request names the state that it was made from, so a late or repeated one never undoes
//!    another change. A deletion needs no such name, because nothing follows it.
//! 2. Every operation is answered exactly once, and waits for nothing without a limit except for
//!    the jobs of its own host.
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
pub use status::{GroupState, GroupStatus, HostStatus};

use super::goal::{Goal, GoalContext, Progress};
use crate::handle::admin::Responder;
use crate::member::GroupId;

/// The result of an operation, once it has one.
type Outcome<T> = Poll<Result<T, GroupError>>;

/// An operation without its caller, so that one operation can be a part of another.
trait GroupOperation: Send + 'static {
    type Output: Send;

    /// The group at whose member the operation looks next.
    fn group(&self) -> GroupId;

    /// Takes the next step, if one is due. It is not called again once it is ready.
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

/// A host that stops drops its operations.
impl<O: GroupOperation> Drop for Submitted<O> {
    fn drop(&mut self) {
        if let Some(responder) = self.responder.take() {
            responder.answer(Err(GroupError::Stopped));
        }
    }
}

/// Takes the answer to a request, if there is a request and it has one. No waker is needed,
/// because a member answers during a step, and the host advances its operations after each step.
fn take_answer<F: Future + Unpin>(request: &mut Option<F>) -> Option<F::Output> {
    let context = &mut Context::from_waker(Waker::noop());
    let Poll::Ready(answer) = Pin::new(request.as_mut()?).poll(context) else { return None };
    *request = None;
    Some(answer)
}
