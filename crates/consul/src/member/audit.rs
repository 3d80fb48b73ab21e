//! Records changes and refusals in the audit log, in the lines that a client of etcd would get for
//! the same keys (`docs/operating/audit.md`).

use std::net::SocketAddr;

use jangada_ops::RequestError;
use jangada_ops::audit::{AuditLog, Outcome, RequestLine, Text};
use jangada_store::MemberApi;
use serde::Serialize;

use super::{Caller, Member};
use crate::error::{Error, Result};
use crate::state::paths::{CHECKS, KV, NODES, SERVICES, SESSIONS};
use crate::storage::{Identity, Plan};

/// The records that clients know. The other keys only follow them.
const RECORDED: [&str; 5] = [KV, SESSIONS, NODES, SERVICES, CHECKS];

/// What a client has asked for. Each variant's name is the line's `action`.
#[derive(Serialize)]
#[serde(tag = "action", rename_all = "snake_case")]
enum Action {
    Put {
        key: Text,
    },
    Delete {
        key: Text,
        #[serde(skip_serializing_if = "Option::is_none")]
        range_end: Option<Text>,
    },
    Call {
        method: Text,
    },
}

/// The lines of a change that is about to be proposed. If it is dropped before its end, the client
/// has gone, and the change may still be applied.
pub(super) struct Audited<'a> {
    log: Option<&'a AuditLog>,
    user: Option<String>,
    remote: Option<SocketAddr>,
    actions: Vec<Action>,
}

impl<'a> Audited<'a> {
    /// Fails if the log is full, and its operator prefers to refuse changes then.
    pub(super) fn begin(
        log: Option<&'a AuditLog>,
        caller: &Caller,
        plan: &Plan,
    ) -> Result<Audited<'a>> {
        let Some(log) = log.filter(|_| caller.identity != Identity::Member) else {
            return Ok(Audited { log: None, user: None, remote: None, actions: Vec::new() });
        };
        let user = plan.user.as_ref().map(|account| account.user.clone());
        let cleared = plan.cleared(&RECORDED);
        let cleared = cleared.filter(|(start, end)| log.prefixes().covers_range(start, Some(end)));
        let mut actions: Vec<Action> = cleared
            .map(|(start, end)| Action::Delete {
                key: Text::of(start),
                range_end: Some(Text::of(end)),
            })
            .collect();
        for (key, exists) in
            plan.written(&RECORDED).filter(|(key, _)| log.prefixes().covers_key(key))
        {
            actions.push(match exists {
                true => Action::Put { key: Text::of(key) },
                false => Action::Delete { key: Text::of(key), range_end: None },
            });
        }
        if !actions.is_empty() && !log.admits_changes() {
            return Err(Error::failed("the audit log cannot be written, so changes are refused"));
        }
        Ok(Audited { log: Some(log), user, remote: caller.remote, actions })
    }

    /// Records the revision of the change, or why it has none. A conflict gets no line.
    pub(super) fn end(mut self, outcome: &Result<Option<i64>>) {
        use RequestError::{InDoubt, Stopped, Timeout, TimeoutApplied};
        match outcome {
            Ok(None) => self.actions.clear(),
            Ok(revision) => self.record(Outcome::Ok { revision: *revision }),
            Err(error @ Error::Request(InDoubt | Stopped | Timeout | TimeoutApplied)) => {
                self.record(Outcome::Unknown { error: Some(&error.to_string()) });
            }
            Err(error) => self.record(Outcome::Failed { error: &error.to_string() }),
        }
    }

    fn record(&mut self, outcome: Outcome<'_>) {
        let Some(log) = self.log else { return };
        let (user, remote) = (self.user.as_deref(), self.remote);
        for action in self.actions.drain(..) {
            log.record(&RequestLine { user, certificate: None, remote, action: &action, outcome });
        }
    }
}

impl Drop for Audited<'_> {
    fn drop(&mut self) {
        self.record(Outcome::Unknown { error: None });
    }
}

impl<B: MemberApi> Member<B> {
    /// Records that a request was denied.
    pub(crate) fn audit_refusal(
        &self,
        caller: &Caller,
        user: Option<String>,
        request: &str,
        error: &Error,
    ) {
        let Some(log) = &self.audit_log else { return };
        log.record(&RequestLine {
            user: user.as_deref(),
            certificate: None,
            remote: caller.remote,
            action: &Action::Call { method: Text::of(request.as_bytes()) },
            outcome: Outcome::Refused { error: &error.to_string() },
        });
    }
}
