//! Sessions for remote clients, which keep the ID and the serial numbers themselves.
//!
//! Such a client must survive the loss of the member that serves it, so that member holds nothing
//! of the session. Each call here makes one attempt, and the client repeats it on any member.

use std::future::Future;

use super::client::{SessionFuture, close_result, encode};
use super::command::{SessionCommand, SessionId};
use super::error::SessionError;
use super::sender::{Outcome, Proposer};
use super::table::SessionReply;
use crate::typed::handle::Handle;
use crate::typed::machine::Replicated;

impl<S: Replicated> Handle<S> {
    /// Opens a session for a remote client, which passes the ID to [`Handle::propose_in_session`].
    /// Within this process, [`Handle::session`] is easier.
    ///
    /// After [`SessionError::Unavailable`], call this method again. A session whose ID was lost
    /// expires.
    pub fn open_session(&self) -> SessionFuture<SessionId> {
        let outcome = self.attempt_once(&SessionCommand::Open, 1);
        SessionFuture::new(async move { Ok(outcome.await?.into_opened()) })
    }

    /// Proposes the command with this serial number, for a client that sends one command at a time.
    /// The first number is 1. The call acknowledges the replies to all earlier commands.
    ///
    /// If the command was applied before, the future resolves with its stored reply. So after
    /// [`SessionError::Unavailable`] or a lost response, the client repeats the same command with
    /// the same number, on any member. The cluster cannot tell whether a call is such a repetition,
    /// so the errors are always `in_doubt`.
    ///
    /// IDs can be guessed. If clients do not trust each other, check who owns the session.
    pub fn propose_in_session(
        &self,
        session: SessionId,
        serial: u64,
        command: S::Command,
    ) -> SessionFuture<S::Reply> {
        self.pipeline_in_session(session, serial, serial.saturating_sub(1), command)
    }

    /// As [`Handle::propose_in_session`], for a client with several commands in flight, at most
    /// [`in_flight_max`](crate::SessionLimits::in_flight_max). `answered_up_to` says that the
    /// client has all replies up to that serial number, so the cluster may forget them.
    ///
    /// A command that arrives before an earlier one fails with [`SessionError::SkippedSerial`]. The
    /// client then repeats all commands without a reply, in order.
    pub fn pipeline_in_session(
        &self,
        session: SessionId,
        serial: u64,
        answered_up_to: u64,
        command: S::Command,
    ) -> SessionFuture<S::Reply> {
        let version = S::command_version(&command);
        let outcome = encode::<S>(&command).and_then(|command| {
            if serial <= answered_up_to {
                return Err(SessionError::StaleSerial);
            }
            let command = &command;
            let command = SessionCommand::Propose { session, serial, answered_up_to, command };
            Ok(self.attempt_once(&command, version))
        });
        SessionFuture::new(async move { Ok(outcome?.await?.into_applied()) })
    }

    /// Keeps a remote client's idle session from expiring.
    pub fn keep_session_alive(&self, session: SessionId) -> SessionFuture<()> {
        let outcome = self.attempt_once(&SessionCommand::KeepAlive(session), 1);
        SessionFuture::new(async move { outcome.await.map(drop) })
    }

    /// Closes a session. Also succeeds if the session has already ended.
    pub fn close_session(&self, session: SessionId) -> SessionFuture<()> {
        let outcome = self.attempt_once(&SessionCommand::Close(session), 1);
        SessionFuture::new(async move { close_result(outcome.await) })
    }

    /// Proposes a request once, without retrying. Errors count as in doubt, because the remote
    /// client may have sent the same request before, through any member.
    fn attempt_once(
        &self,
        command: &SessionCommand<'_>,
        version: u16,
    ) -> impl Future<Output = Outcome<S::Reply>> + Send + use<S> {
        let attempt = self.attempt(command, version);
        async move {
            match attempt.await {
                Ok(SessionReply::Refused(refusal)) => Err(SessionError::of_refusal(refusal, true)),
                Ok(reply) => Ok(reply),
                Err(error) => Err(SessionError::of_attempt(error, true)),
            }
        }
    }
}
