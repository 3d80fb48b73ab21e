//! Sends a session's requests in order, and repeats them until each has its outcome.
//!
//! The table ignores every command behind one that was lost, so only the oldest attempt needs
//! watching. If it fails, the sender abandons all attempts, waits until the next member has a
//! leader, and starts again from the oldest request (go-back-N).
//!
//! Sending everything again after each failure would flood a busy leader with commands that it must
//! ignore. So the sender starts again with one attempt, and allows one more with each reply, as TCP
//! does in slow start. A failure thus wastes no more attempts than there were replies since the
//! failure before it.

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

/// No further command is sent while this many bytes are in flight. It is a quarter of what a member
/// holds for a leader by default, so that one session alone does not make it busy.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;

/// The end of a request. It is never [`SessionReply::Refused`].
pub(super) type Outcome<R> = Result<SessionReply<R>, SessionError>;

/// The end of one attempt.
pub(super) type Attempted<R> = Result<SessionReply<R>, ProposeError>;

/// What a session needs of a member. Tests put a scripted one in the place of a handle.
pub(super) trait Proposer: Send + 'static {
    type Reply: Send;
    type Attempt: Future<Output = Attempted<Self::Reply>> + Send + Unpin;
    type Barrier: Future<Output = Result<(), ReadError>> + Send + Unpin;

    fn attempt(&self, command: &SessionCommand<'_>, version: u16) -> Self::Attempt;

    fn barrier(&self) -> Self::Barrier;

    fn has_stopped(&self) -> bool;
}

/// Where the sender gets its requests and leaves their outcomes.
pub(super) trait Queue<P: Proposer> {
    /// Appends the new requests. Returns the members to use from now on, if they have changed.
    fn take(&self, requests: &mut impl Extend<Request>) -> Option<Vec<P>>;

    /// No caller waits for a reply up to this serial number.
    fn received_up_to(&self) -> u64;

    /// Refuses all further commands, and appends the requests that were accepted until now.
    fn end(&self, ending: Ending, requests: &mut impl Extend<Request>);

    fn resolve(&self, request: Request, outcome: Outcome<P::Reply>);
}

pub(super) enum Kind {
    Open,
    Command { session: SessionId, command: BytesMut, version: u16 },
    KeepAlive(SessionId),
    Close(SessionId),
}

/// A request without an outcome.
pub(super) struct Request {
    /// Its place among the session's requests of all kinds.
    pub(super) number: u64,
    /// How many commands precede it. A command's serial number is the next one.
    serials_before: u64,
    kind: Kind,
    /// Whether an earlier attempt may have been applied, or may yet be.
    in_doubt: bool,
}

impl Request {
    pub(super) fn new(number: u64, serials_before: u64, kind: Kind) -> Request {
        Request { number, serials_before, kind, in_doubt: false }
    }

    pub(super) fn bytes(&self) -> usize {
        match &self.kind {
            Kind::Command { command, .. } => command.len(),
            Kind::Open | Kind::KeepAlive(_) | Kind::Close(_) => 0,
        }
    }

    fn is_command(&self) -> bool {
        matches!(self.kind, Kind::Command { .. })
    }

    fn send<P: Proposer>(&self, member: &P, answered_up_to: u64) -> P::Attempt {
        match self.kind {
            Kind::Command { session, ref command, version } => {
                let serial = self.serials_before + 1;
                let command = SessionCommand::Propose { session, serial, answered_up_to, command };
                member.attempt(&command, version)
            }
            Kind::Open => member.attempt(&SessionCommand::Open, 1),
            Kind::KeepAlive(session) => member.attempt(&SessionCommand::KeepAlive(session), 1),
            Kind::Close(session) => member.attempt(&SessionCommand::Close(session), 1),
        }
    }
}

/// Why a session sends no more commands.
#[derive(Clone, Copy)]
pub(super) enum Ending {
    Expired,
    Failed { serial: u64 },
}

impl Ending {
    /// The error for each later command.
    pub(super) fn error(self, in_doubt: bool) -> SessionError {
        match self {
            Ending::Expired => SessionError::Expired { in_doubt },
            Ending::Failed { serial } => SessionError::Aborted { failed_serial: serial, in_doubt },
        }
    }
}

pub(super) struct Sender<P: Proposer> {
    members: Vec<P>,
    /// The position in `members` of the one that gets all attempts.
    at: usize,
    /// The requests without an outcome, oldest first.
    requests: VecDeque<Request>,
    /// One attempt for each of the first requests.
    attempts: VecDeque<P::Attempt>,
    in_flight_bytes: usize,
    /// How many attempts may be in flight now.
    window: usize,
    /// The table keeps this many replies. With more in flight, it could drop one that is needed.
    window_max: usize,
    /// Paces the attempts after a failure: it resolves once the member has a leader.
    barrier: Option<P::Barrier>,
    /// Whether the oldest attempt was sent alone, to a member that had just caught up. Neither an
    /// earlier command nor the member's lag can then explain a refusal.
    is_conclusive: bool,
    quarantined_in_a_row: usize,
    is_resumed: bool,
}

impl<P: Proposer> Sender<P> {
    pub(super) fn new(members: Vec<P>, window_max: usize, is_resumed: bool) -> Sender<P> {
        Sender {
            members,
            at: 0,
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

    /// Does all that is possible now. `context` is woken when there is more.
    pub(super) fn advance(&mut self, queue: &impl Queue<P>, context: &mut Context<'_>) {
        if let Some(members) = queue.take(&mut self.requests) {
            self.abandon_attempts();
            (self.members, self.at, self.barrier) = (members, 0, None);
        }
        while !self.requests.is_empty() {
            if let Some(barrier) = &mut self.barrier {
                let Poll::Ready(caught_up) = Pin::new(barrier).poll(context) else { return };
                (self.barrier, self.is_conclusive) = (None, caught_up.is_ok());
            }
            if self.attempts.is_empty() && !self.skip_stopped_members() {
                let in_doubt = self.is_in_doubt();
                self.fail(queue, SessionError::Stopped { in_doubt });
                continue;
            }
            self.fill_window(queue);
            let oldest = self.attempts.front_mut().expect("the oldest request is always sent");
            let Poll::Ready(attempted) = Pin::new(oldest).poll(context) else { return };
            self.attempts.pop_front();
            self.in_flight_bytes -= self.requests[0].bytes();
            self.conclude(queue, attempted);
        }
    }

    fn fill_window(&mut self, queue: &impl Queue<P>) {
        while let Some(request) = self.requests.get(self.attempts.len()) {
            // A request to close could overtake the commands before it.
            let must_wait = self.attempts.len() >= self.window
                || self.in_flight_bytes >= IN_FLIGHT_BYTES_MAX
                || matches!(request.kind, Kind::Close(_));
            if must_wait && !self.attempts.is_empty() {
                return;
            }
            // A reply that its caller has not seen stays stored, for a process that resumes.
            let answered_up_to = self.requests[0].serials_before.min(queue.received_up_to());
            self.attempts.push_back(request.send(&self.members[self.at], answered_up_to));
            self.in_flight_bytes += request.bytes();
        }
    }

    /// Acts on the end of the oldest request's attempt.
    fn conclude(&mut self, queue: &impl Queue<P>, attempted: Attempted<P::Reply>) {
        let is_conclusive = std::mem::take(&mut self.is_conclusive);
        let is_quarantined = matches!(attempted, Err(ProposeError::Quarantined));
        self.quarantined_in_a_row = if is_quarantined { self.quarantined_in_a_row + 1 } else { 0 };
        self.requests[0].in_doubt |= may_be_applied(&attempted);
        let in_doubt = self.is_in_doubt();
        match attempted {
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

    fn succeed(&mut self, queue: &impl Queue<P>, outcome: Outcome<P::Reply>) {
        let request = self.requests.pop_front().expect("an attempt has its request");
        self.window = self.window_max.min(self.window + 1);
        queue.resolve(request, outcome);
    }

    fn retry(&mut self) {
        let oldest = self.requests.pop_front().expect("an attempt has its request");
        self.abandon_attempts();
        self.requests.push_front(oldest);
        self.window = 1;
        self.at += 1;
        if self.skip_stopped_members() {
            self.barrier = Some(self.members[self.at].barrier());
        }
    }

    /// Gives up the oldest request. If it is a command, all later commands go with it. Those in
    /// flight can do no harm, because the table applies them only after this one.
    fn fail(&mut self, queue: &impl Queue<P>, error: SessionError) {
        let failed = self.requests.pop_front().expect("a failure has its request");
        if !failed.is_command() {
            return queue.resolve(failed, Err(error));
        }
        let ending = match error {
            SessionError::Expired { .. } => Ending::Expired,
            _ => Ending::Failed { serial: failed.serials_before + 1 },
        };
        self.abandon_attempts();
        queue.end(ending, &mut self.requests);
        let mut in_doubt = failed.in_doubt;
        queue.resolve(failed, Err(error));
        for request in std::mem::take(&mut self.requests) {
            if request.is_command() {
                in_doubt &= request.in_doubt;
                queue.resolve(request, Err(ending.error(in_doubt || self.is_resumed)));
            } else {
                self.requests.push_back(request);
            }
        }
    }

    /// Stops waiting for the attempts, and notes which of them may still be applied.
    fn abandon_attempts(&mut self) {
        let mut context = Context::from_waker(std::task::Waker::noop());
        for (mut attempt, request) in self.attempts.drain(..).zip(&mut self.requests) {
            request.in_doubt |= match Pin::new(&mut attempt).poll(&mut context) {
                Poll::Ready(attempted) => may_be_applied(&attempted),
                Poll::Pending => true,
            };
        }
        (self.in_flight_bytes, self.is_conclusive) = (0, false);
    }

    /// Moves on to the first member that is running. Returns false if there is none.
    fn skip_stopped_members(&mut self) -> bool {
        for _ in 0..self.members.len() {
            self.at %= self.members.len();
            if !self.members[self.at].has_stopped() {
                return true;
            }
            self.at += 1;
            self.is_conclusive = false;
        }
        false
    }
}

/// Whether the command may have been applied, as far as this attempt tells.
fn may_be_applied<R>(attempted: &Attempted<R>) -> bool {
    match attempted {
        Ok(SessionReply::Refused(SessionRefusal::Ahead | SessionRefusal::Unknown)) => false,
        Ok(_) => true,
        Err(error) => matches!(error, ProposeError::InDoubt | ProposeError::Stopped),
    }
}
