//! Sends a session's requests in order, and repeats them until each has its outcome.
//!
//! An *attempt* is one proposal of a request. The table refuses every command that follows a lost
//! one, so the sender needs to watch only the oldest attempt. If that attempt fails, the sender
//! abandons all attempts, waits until the next member has a leader, and starts again from the
//! oldest request (go-back-N).
//!
//! Sending everything again after each failure would flood a busy leader with commands that the
//! table must refuse. So the sender starts again with a *window* of one attempt, and widens the
//! window by one with each reply, as TCP does in slow start. Each further failure thus abandons no
//! more attempts than there were replies since the failure before it.
//!
//! For example, Alice's session knows members A and B, and she proposes four commands:
//!
//! ```text
//! event                       the sender
//! four calls of propose       sends 1, 2, 3 and 4 through A
//! 1 is applied                resolves 1
//! 2 fails as Busy             abandons 3 and 4, and starts a read barrier on B
//! B has caught up             sends 2 through B, with a window of 1
//! 2 is applied                resolves 2, and sends 3 and 4, with a window of 2
//! ```
//!
//! The abandoned attempts do no harm. If the first attempt at command 3 commits before command 2,
//! the table refuses it. If it commits after command 2, the table applies it, and answers the
//! second attempt with the stored reply.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::BytesMut;

use super::command::{SessionCommand, SessionId};
use super::error::SessionError;
use super::table::{SessionRefusal, SessionReply};
use crate::handle::ReadError;
use crate::member::ProposeError;

/// Limits the bytes of a session's commands in flight: once it is reached, further commands wait.
/// The limit is a quarter of what a member queues for its leader by default, so that one session
/// alone does not make the member busy.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;

/// The final result of a request, after all retries. A refusal becomes an error, so the result is
/// never [`SessionReply::Refused`].
pub(super) type Outcome<R> = Result<SessionReply<R>, SessionError>;

/// The result of one attempt, which the sender may still retry.
pub(super) type AttemptResult<R> = Result<SessionReply<R>, ProposeError>;

/// The calls that a session makes on a member. A handle implements this trait, and the tests
/// replace the handle with a scripted member.
pub(super) trait Proposer: Send + 'static {
    type Reply: Send;
    type Attempt: Future<Output = AttemptResult<Self::Reply>> + Send + Unpin;
    type Barrier: Future<Output = Result<(), ReadError>> + Send + Unpin;

    /// Proposes a request once. The proposal begins at the call.
    fn attempt(&self, command: &SessionCommand<'_>, version: u16) -> Self::Attempt;

    /// Starts a read barrier, which succeeds once the member has a leader and has caught up.
    fn barrier(&self) -> Self::Barrier;

    fn has_stopped(&self) -> bool;
}

/// The callers' side of a session, from which the sender takes requests, and to which it returns
/// their outcomes.
pub(super) trait Queue<P: Proposer> {
    /// Moves the new requests to the end of `requests`. Returns the members to use from now on, if
    /// they have changed.
    fn take(&self, requests: &mut impl Extend<Request>) -> Option<Vec<P>>;

    /// The serial number up to which the callers have received their replies or dropped their
    /// futures.
    fn received_up_to(&self) -> u64;

    /// Refuses all further commands, and moves the requests that were already accepted to the end
    /// of `requests`.
    fn end(&self, end_reason: EndReason, requests: &mut impl Extend<Request>);

    /// Passes a request's outcome to the caller, if the caller still waits for it.
    fn resolve(&self, request: Request, outcome: Outcome<P::Reply>);
}

/// What a request asks of the table. In `Command`, `command` is the application's encoded command,
/// and `version` is its command version.
pub(super) enum RequestKind {
    Open,
    Command { session: SessionId, command: BytesMut, version: u16 },
    KeepAlive(SessionId),
    Close(SessionId),
}

/// A request that has no outcome yet.
///
/// Every request has a `number`, but only commands have serial numbers. For example, a session that
/// opens, proposes, keeps itself alive and proposes again makes requests 1 to 4, of which requests
/// 2 and 4 have the serial numbers 1 and 2.
pub(super) struct Request {
    /// The request's position among all requests of the session, which identifies its future.
    pub(super) number: u64,
    /// The number of commands before this request. A command's serial number is this value plus 1.
    serials_before: u64,
    kind: RequestKind,
    /// Whether an earlier attempt may have been applied, or may yet be.
    in_doubt: bool,
}

impl Request {
    pub(super) fn new(number: u64, serials_before: u64, kind: RequestKind) -> Request {
        Request { number, serials_before, kind, in_doubt: false }
    }

    pub(super) fn bytes(&self) -> usize {
        match &self.kind {
            RequestKind::Command { command, .. } => command.len(),
            RequestKind::Open | RequestKind::KeepAlive(_) | RequestKind::Close(_) => 0,
        }
    }

    fn is_command(&self) -> bool {
        matches!(self.kind, RequestKind::Command { .. })
    }

    /// Makes one attempt through `member`. A command also acknowledges the replies up to
    /// `answered_up_to`.
    fn send<P: Proposer>(&self, member: &P, answered_up_to: u64) -> P::Attempt {
        match self.kind {
            RequestKind::Command { session, ref command, version } => {
                let serial = self.serials_before + 1;
                let command = SessionCommand::Propose { session, serial, answered_up_to, command };
                member.attempt(&command, version)
            }
            RequestKind::Open => member.attempt(&SessionCommand::Open, 1),
            RequestKind::KeepAlive(session) => {
                member.attempt(&SessionCommand::KeepAlive(session), 1)
            }
            RequestKind::Close(session) => member.attempt(&SessionCommand::Close(session), 1),
        }
    }
}

/// Why a session sends no more commands.
#[derive(Clone, Copy)]
pub(super) enum EndReason {
    /// The table no longer knows the session.
    Expired,
    /// The command with this serial number has failed and is not retried, so no later command may
    /// be applied.
    Failed { serial: u64 },
}

impl EndReason {
    /// The error for each later command.
    pub(super) fn error(self, in_doubt: bool) -> SessionError {
        match self {
            EndReason::Expired => SessionError::Expired { in_doubt },
            EndReason::Failed { serial } => {
                SessionError::Aborted { failed_serial: serial, in_doubt }
            }
        }
    }
}

/// The state of a session's retries: which requests are unanswered, and which are in flight.
pub(super) struct Sender<P: Proposer> {
    /// The members through which the session can propose.
    members: Vec<P>,
    /// The position in `members` of the member that gets all attempts. Each retry moves on to the
    /// next member.
    current_member: usize,
    /// The requests without an outcome, oldest first.
    requests: VecDeque<Request>,
    /// The attempts in flight. `attempts[i]` belongs to `requests[i]`, and the remaining requests
    /// wait to be sent.
    attempts: VecDeque<P::Attempt>,
    /// The bytes of the commands in `attempts`.
    in_flight_bytes: usize,
    /// How many attempts may be in flight now.
    window: usize,
    /// The largest window. The table keeps this many replies for a session, so with more commands
    /// in flight, the table could drop a reply that a retry needs.
    window_max: usize,
    /// The read barrier that the sender awaits after a failure, so that it does not retry in a busy
    /// loop while the member has no leader.
    barrier: Option<P::Barrier>,
    /// Whether a refusal of the oldest attempt is final.
    ///
    /// A command may be refused as `Ahead` only because it has overtaken an earlier command, or as
    /// `UnsupportedVersion` only because the member lags. A retry can then succeed. This flag is
    /// set if the attempt was sent alone, to a member that had just caught up, which rules out
    /// both.
    is_conclusive: bool,
    /// The number of consecutive attempts that a quarantined member has refused. The request fails
    /// once the count reaches the number of members.
    quarantined_in_a_row: usize,
    /// Whether an earlier process may have proposed the same commands, so that no failure proves
    /// that a command was not applied.
    is_resumed: bool,
}

impl<P: Proposer> Sender<P> {
    pub(super) fn new(members: Vec<P>, window_max: usize, is_resumed: bool) -> Sender<P> {
        Sender {
            members,
            current_member: 0,
            requests: VecDeque::new(),
            attempts: VecDeque::new(),
            in_flight_bytes: 0,
            window: window_max,
            window_max,
            barrier: None,
            is_conclusive: false,
            quarantined_in_a_row: 0,
            is_resumed,
        }
    }

    /// Takes new requests, sends as many as the window allows, and handles the finished attempts.
    /// Never blocks: `context` is woken when the oldest attempt or the barrier has finished.
    pub(super) fn advance(&mut self, queue: &impl Queue<P>, context: &mut Context<'_>) {
        if let Some(members) = queue.take(&mut self.requests) {
            self.abandon_attempts();
            self.members = members;
            self.current_member = 0;
            self.barrier = None;
        }
        while !self.requests.is_empty() {
            if let Some(barrier) = &mut self.barrier {
                let Poll::Ready(caught_up) = Pin::new(barrier).poll(context) else { return };
                self.barrier = None;
                self.is_conclusive = caught_up.is_ok();
            }
            if self.attempts.is_empty() && !self.skip_stopped_members() {
                let in_doubt = self.is_in_doubt();
                self.fail(queue, SessionError::Stopped { in_doubt });
                continue;
            }
            self.fill_window(queue);
            let oldest = self.attempts.front_mut().expect("the oldest request is always sent");
            let Poll::Ready(result) = Pin::new(oldest).poll(context) else { return };
            self.attempts.pop_front();
            self.in_flight_bytes -= self.requests[0].bytes();
            self.finish_attempt(queue, result);
        }
    }

    /// Sends waiting requests in order, until the window or [`IN_FLIGHT_BYTES_MAX`] is reached. The
    /// oldest request is always sent.
    fn fill_window(&mut self, queue: &impl Queue<P>) {
        while let Some(request) = self.requests.get(self.attempts.len()) {
            // A request to close waits for all earlier requests, because it could overtake a
            // command, which the table would then refuse.
            let must_wait = self.attempts.len() >= self.window
                || self.in_flight_bytes >= IN_FLIGHT_BYTES_MAX
                || matches!(request.kind, RequestKind::Close(_));
            if must_wait && !self.attempts.is_empty() {
                return;
            }
            // Acknowledge only the replies that the callers have seen. If this process crashes, the
            // process that resumes the session needs the other replies.
            let answered_up_to = self.requests[0].serials_before.min(queue.received_up_to());
            self.attempts
                .push_back(request.send(&self.members[self.current_member], answered_up_to));
            self.in_flight_bytes += request.bytes();
        }
    }

    /// Handles the result of the oldest attempt: resolves its request, retries it, or gives it up.
    fn finish_attempt(&mut self, queue: &impl Queue<P>, result: AttemptResult<P::Reply>) {
        let is_conclusive = std::mem::take(&mut self.is_conclusive);
        let is_quarantined = matches!(result, Err(ProposeError::Quarantined));
        self.quarantined_in_a_row = if is_quarantined { self.quarantined_in_a_row + 1 } else { 0 };
        self.requests[0].in_doubt |= may_be_applied(&result);
        let in_doubt = self.is_in_doubt();
        match result {
            Ok(SessionReply::Refused(SessionRefusal::Ahead))
            | Err(ProposeError::UnsupportedVersion)
                if !is_conclusive =>
            {
                self.retry();
            }
            Ok(SessionReply::Refused(SessionRefusal::NotKept)) => {
                self.succeed(queue, Err(SessionError::ReplyLost));
            }
            Ok(SessionReply::Refused(refusal)) => {
                self.fail(queue, SessionError::of_refusal(refusal, in_doubt));
            }
            Ok(reply) => self.succeed(queue, Ok(reply)),
            Err(ProposeError::Quarantined) if self.quarantined_in_a_row >= self.members.len() => {
                self.fail(queue, SessionError::Quarantined { in_doubt });
            }
            Err(error) => match SessionError::of_attempt(error, in_doubt) {
                SessionError::Unavailable(_) => self.retry(),
                error => self.fail(queue, error),
            },
        }
    }

    /// Whether the oldest request may have been applied.
    fn is_in_doubt(&self) -> bool {
        self.requests[0].in_doubt || self.is_resumed
    }

    /// Resolves the oldest request, which the table has carried out, and widens the window by one.
    /// `outcome` is an error only if the reply was lost.
    fn succeed(&mut self, queue: &impl Queue<P>, outcome: Outcome<P::Reply>) {
        let request = self.requests.pop_front().expect("an attempt has its request");
        self.window = self.window_max.min(self.window + 1);
        queue.resolve(request, outcome);
    }

    /// Prepares to send all requests again, through the next running member and with a window of
    /// one. The sender first waits for a read barrier on that member.
    fn retry(&mut self) {
        // The oldest request's attempt has already left `attempts`. Take the request out too, so
        // that `abandon_attempts` pairs each attempt with its own request.
        let oldest = self.requests.pop_front().expect("an attempt has its request");
        self.abandon_attempts();
        self.requests.push_front(oldest);
        self.window = 1;
        self.current_member += 1;
        if self.skip_stopped_members() {
            self.barrier = Some(self.members[self.current_member].barrier());
        }
    }

    /// Gives up the oldest request. If that request is a command, all later commands fail too.
    /// Later commands that are in flight cannot break the order, because the table applies them
    /// only after the failed command.
    fn fail(&mut self, queue: &impl Queue<P>, error: SessionError) {
        let failed = self.requests.pop_front().expect("a failure has its request");
        if !failed.is_command() {
            return queue.resolve(failed, Err(error));
        }
        let end_reason = match error {
            SessionError::Expired { .. } => EndReason::Expired,
            _ => EndReason::Failed { serial: failed.serials_before + 1 },
        };
        self.abandon_attempts();
        queue.end(end_reason, &mut self.requests);
        let mut in_doubt = failed.in_doubt;
        queue.resolve(failed, Err(error));
        for request in std::mem::take(&mut self.requests) {
            if request.is_command() {
                // A command can have been applied only if all earlier commands were.
                in_doubt &= request.in_doubt;
                queue.resolve(request, Err(end_reason.error(in_doubt || self.is_resumed)));
            } else {
                self.requests.push_back(request);
            }
        }
    }

    /// Drops all attempts in flight. Marks each attempt's request as in doubt, unless the attempt
    /// has already finished with a result that proves that it applied nothing.
    fn abandon_attempts(&mut self) {
        let mut context = Context::from_waker(std::task::Waker::noop());
        for (mut attempt, request) in self.attempts.drain(..).zip(&mut self.requests) {
            request.in_doubt |= match Pin::new(&mut attempt).poll(&mut context) {
                Poll::Ready(result) => may_be_applied(&result),
                Poll::Pending => true,
            };
        }
        self.in_flight_bytes = 0;
        self.is_conclusive = false;
    }

    /// Moves `current_member` on to a running member, unless it points to one. Returns false if
    /// there is none.
    fn skip_stopped_members(&mut self) -> bool {
        for _ in 0..self.members.len() {
            self.current_member %= self.members.len();
            if !self.members[self.current_member].has_stopped() {
                return true;
            }
            self.current_member += 1;
            self.is_conclusive = false;
        }
        false
    }
}

/// Whether the command may have been applied, judging by the result of this attempt alone.
fn may_be_applied<R>(result: &AttemptResult<R>) -> bool {
    match result {
        Ok(SessionReply::Refused(SessionRefusal::Ahead | SessionRefusal::Unknown)) => false,
        Ok(_) => true,
        Err(error) => matches!(error, ProposeError::InDoubt | ProposeError::Stopped),
    }
}
