//! Records in the audit log who has changed what, and who was refused.
//!
//! Only the member that a client calls knows its address, so that member writes the line. A change
//! is recorded around its proposal, and not around its call: a call for a lock can fail long after
//! it has written its key. A refusal is recorded where a call ends, whichever check has failed.
//!
//! Invariants:
//! 1. A covered change that was proposed gets a line, even if its client does not wait for it.
//! 2. A line says `ok` only if the change was applied, and `failed` only if it never will be.
//! 3. Without an audit log, nothing is allocated or described.

mod action;

use std::sync::Arc;

use jangada_kv::auth::AuthInfo;
use jangada_kv::{Command, CommandResponse, PutRequest, Reply, RequestOp, ResponseOp};
use jangada_kv::{DeleteRangeRequest, TxnRequest, TxnResponse};
use jangada_ops::RequestError;
use jangada_ops::audit::{AuditLog, Outcome, Prefixes, RequestLine};
use jangada_store::MemberApi;

use crate::auth::Credentials;
use crate::context::{Caller, Context};
use crate::errors::ApiError;
use crate::methods::Method;
pub(crate) use action::Action;

/// A change that is about to be proposed. If it is dropped before its end, the client has gone, and
/// the change may still be applied.
#[must_use]
pub(crate) struct AuditedChange(Option<Box<Pending>>);

struct Pending {
    author: Author,
    /// [`Plan::Nothing`] once the lines are written.
    plan: Plan,
}

/// What a command does that is worth a line. For a transaction, that depends on its comparisons.
enum Plan {
    Nothing,
    One(Action),
    Txn { success: Vec<Plan>, failure: Vec<Plan> },
}

/// Who makes a request, and where that is recorded.
struct Author {
    log: AuditLog,
    user: Option<String>,
    caller: Arc<Caller>,
}

impl AuditedChange {
    /// Begins a put of this user.
    ///
    /// # Errors
    /// As for the other constructors: the log is full, and the change must not be made.
    pub(crate) fn of_put<B>(
        context: &Context<B>,
        user: Option<&AuthInfo>,
        put: &PutRequest,
    ) -> Result<AuditedChange, ApiError> {
        let Some(log) = &context.audit_log else { return Ok(AuditedChange(None)) };
        let user = || user.map(|caller| caller.user.clone());
        AuditedChange::begin(context, log, user, Plan::of_put(log.prefixes(), put))
    }

    /// Begins a client's command, which has its user already.
    pub(crate) fn of_command<B>(
        context: &Context<B>,
        command: &Command,
    ) -> Result<AuditedChange, ApiError> {
        let Some(log) = &context.audit_log else { return Ok(AuditedChange(None)) };
        let user = || match command {
            Command::Authenticated(caller, _) if !caller.is_anonymous() => {
                Some(caller.user.clone())
            }
            _ => None,
        };
        AuditedChange::begin(context, log, user, Plan::of_command(log.prefixes(), command))
    }

    /// Begins a change that is no command of the store.
    pub(crate) fn of_action<B: MemberApi>(
        context: &Context<B>,
        credentials: Credentials<'_>,
        action: Action,
    ) -> Result<AuditedChange, ApiError> {
        let Some(log) = &context.audit_log else { return Ok(AuditedChange(None)) };
        AuditedChange::begin(context, log, || context.user_name(credentials), Plan::One(action))
    }

    fn begin<B>(
        context: &Context<B>,
        log: &AuditLog,
        user: impl FnOnce() -> Option<String>,
        plan: Plan,
    ) -> Result<AuditedChange, ApiError> {
        if plan.is_nothing() {
            return Ok(AuditedChange(None));
        }
        if !log.admits_changes() {
            return Err(ApiError::AuditLogFull);
        }
        let author = Author::new(context, log, user());
        Ok(AuditedChange(Some(Box::new(Pending { author, plan }))))
    }

    /// Records what has become of a command.
    pub(crate) fn end_with_reply(self, reply: &Result<Reply, RequestError>) {
        let Some(mut pending) = self.0 else { return };
        match reply {
            Ok(Reply { revision, result: Ok(response) }) => {
                let plan = std::mem::replace(&mut pending.plan, Plan::Nothing);
                pending.author.record_applied(plan, Effect::of_command(response), *revision);
            }
            Ok(Reply { result: Err(error), .. }) => pending.fail((*error).into()),
            Err(error) => pending.fail((*error).into()),
        }
    }

    /// Records what has become of another change.
    pub(crate) fn end(self, result: Result<(), ApiError>) {
        let Some(mut pending) = self.0 else { return };
        match result {
            Ok(()) => pending.finish(Outcome::Ok { revision: None }),
            Err(error) => pending.fail(error),
        }
    }
}

impl Pending {
    fn fail(&mut self, error: ApiError) {
        match error {
            // The end of the call records it.
            _ if is_refusal(error) => self.plan = Plan::Nothing,
            ApiError::LeaderChanged
            | ApiError::Stopped
            | ApiError::Timeout
            | ApiError::TimeoutLeaderFailed
            | ApiError::TimeoutConnectionLost
            | ApiError::TimeoutWaitingApplied
            | ApiError::TimeoutLeaderTransfer => {
                self.finish(Outcome::Unknown { error: Some(error.text()) });
            }
            _ => self.finish(Outcome::Failed { error: error.text() }),
        }
    }

    fn finish(&mut self, outcome: Outcome<'_>) {
        self.author.record_all(&std::mem::replace(&mut self.plan, Plan::Nothing), outcome);
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.finish(Outcome::Unknown { error: Some(ApiError::Canceled.text()) });
    }
}

/// Records a successful login. A full log does not prevent one, because reads need it too.
pub(crate) fn record_login<B>(context: &Context<B>, user: &str) {
    if let Some(log) = &context.audit_log {
        let author = Author::new(context, log, Some(user.to_owned()));
        author.record(&Action::Login, Outcome::Ok { revision: None });
    }
}

/// Records that a call has ended with the error of this text, if that denies the client access.
/// `request` describes what was asked, without values.
pub(crate) fn record_refusal<B: MemberApi>(
    context: &Context<B>,
    method: Method,
    credentials: Credentials<'_>,
    error: &str,
    request: impl FnOnce() -> String,
) {
    let Some(log) = &context.audit_log else { return };
    // By the text, because some methods hide the code.
    if ApiError::of_text(error).is_some_and(is_refusal) {
        let action = Action::Call { method: method.description().name, request: request() };
        let author = Author::new(context, log, context.user_name(credentials));
        author.record(&action, Outcome::Refused { error });
    }
}

fn is_refusal(error: ApiError) -> bool {
    use ApiError::{AuthFailed, InvalidAuthToken, PermissionDenied, UserEmpty};
    matches!(error, AuthFailed | InvalidAuthToken | PermissionDenied | UserEmpty)
}

impl Plan {
    fn of_command(prefixes: &Prefixes, command: &Command) -> Plan {
        match command {
            Command::Authenticated(_, command) => Plan::of_command(prefixes, command),
            Command::Put(put) => Plan::of_put(prefixes, put),
            Command::DeleteRange(delete) => Plan::of_delete(prefixes, delete),
            Command::Txn(txn) => Plan::of_txn(prefixes, txn),
            other => Action::of_command(other).map_or(Plan::Nothing, Plan::One),
        }
    }

    fn of_put(prefixes: &Prefixes, put: &PutRequest) -> Plan {
        if prefixes.covers_key(&put.key) { Plan::One(Action::put(put)) } else { Plan::Nothing }
    }

    fn of_delete(prefixes: &Prefixes, delete: &DeleteRangeRequest) -> Plan {
        let DeleteRangeRequest { key, range_end, .. } = delete;
        let is_covered = match &range_end[..] {
            b"" => prefixes.covers_key(key),
            b"\0" => prefixes.covers_range(key, None),
            end => prefixes.covers_range(key, Some(end)),
        };
        if is_covered { Plan::One(Action::delete(key, range_end)) } else { Plan::Nothing }
    }

    fn of_txn(prefixes: &Prefixes, txn: &TxnRequest) -> Plan {
        let of_operation = |operation: &RequestOp| match operation {
            RequestOp::Range(_) => Plan::Nothing,
            RequestOp::Put(put) => Plan::of_put(prefixes, put),
            RequestOp::DeleteRange(delete) => Plan::of_delete(prefixes, delete),
            RequestOp::Txn(nested) => Plan::of_txn(prefixes, nested),
        };
        let success: Vec<Plan> = txn.success.iter().map(of_operation).collect();
        let failure: Vec<Plan> = txn.failure.iter().map(of_operation).collect();
        if success.iter().chain(&failure).all(Plan::is_nothing) {
            return Plan::Nothing;
        }
        Plan::Txn { success, failure }
    }

    fn is_nothing(&self) -> bool {
        matches!(self, Plan::Nothing)
    }
}

/// What a response adds to the [`Plan`] of its command or operation.
#[derive(Clone, Copy)]
enum Effect<'a> {
    Deleted(i64),
    Txn(&'a TxnResponse),
    AsPlanned,
}

impl Effect<'_> {
    fn of_command(response: &CommandResponse) -> Effect<'_> {
        match response {
            CommandResponse::Deferred(deferred) => Effect::of_command(deferred.outline()),
            CommandResponse::DeleteRange(response) => Effect::Deleted(response.deleted),
            CommandResponse::Txn(response) => Effect::Txn(response),
            _ => Effect::AsPlanned,
        }
    }

    fn of_operation(response: &ResponseOp) -> Effect<'_> {
        match response {
            ResponseOp::DeleteRange(response) => Effect::Deleted(response.deleted),
            ResponseOp::Txn(response) => Effect::Txn(response),
            ResponseOp::Range(_) | ResponseOp::Put(_) => Effect::AsPlanned,
        }
    }
}

impl Author {
    fn new<B>(context: &Context<B>, log: &AuditLog, user: Option<String>) -> Author {
        Author { log: log.clone(), user, caller: Arc::clone(&context.caller) }
    }

    /// Records the actions of the branches that have run.
    fn record_applied(&self, plan: Plan, effect: Effect<'_>, revision: i64) {
        let outcome = Outcome::Ok { revision: Some(revision) };
        match (plan, effect) {
            (Plan::Txn { success, failure }, Effect::Txn(response)) => {
                let branch = if response.succeeded { success } else { failure };
                for (plan, response) in branch.into_iter().zip(&response.responses) {
                    self.record_applied(plan, Effect::of_operation(response), revision);
                }
            }
            (Plan::One(Action::Delete { keys, .. }), Effect::Deleted(deleted)) => {
                self.record(&Action::Delete { keys, deleted: Some(deleted) }, outcome);
            }
            (plan, _) => self.record_all(&plan, outcome),
        }
    }

    /// Records the actions of all branches.
    fn record_all(&self, plan: &Plan, outcome: Outcome<'_>) {
        match plan {
            Plan::Nothing => {}
            Plan::One(action) => self.record(action, outcome),
            Plan::Txn { success, failure } => {
                success.iter().chain(failure).for_each(|plan| self.record_all(plan, outcome));
            }
        }
    }

    fn record(&self, action: &Action, outcome: Outcome<'_>) {
        self.log.record(&RequestLine {
            user: self.user.as_deref(),
            certificate: self.caller.common_name.as_deref(),
            remote: self.caller.remote,
            action,
            outcome,
        });
    }
}
