//! Records changes and refusals in the audit log, in the lines that a client of etcd would get for
//! the same keys (`docs/operating/audit.md`).

use std::net::SocketAddr;

use jangada_ops::RequestError;
use jangada_ops::audit::AuditLog;
use jangada_store::MemberApi;
use serde::Serialize;

use super::{Caller, Member};
use crate::error::{Error, Result};
use crate::state::paths::{CHECKS, KV, NODES, SERVICES, SESSIONS};
use crate::storage::{Identity, Plan};

/// The records that clients know. The other keys only follow them.
const RECORDED: [&str; 5] = [KV, SESSIONS, NODES, SERVICES, CHECKS];

/// Where a key or a path is cut off, so that a few requests cannot rotate away the whole log.
const TEXT_BYTES_MAX: usize = 1024;

#[derive(Clone, Default, Serialize)]
struct Line {
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    remote: Option<SocketAddr>,
    action: &'static str,
    #[serde(flatten)]
    subject: Option<Subject>,
    result: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

#[derive(Clone, Serialize)]
#[serde(untagged)]
enum Subject {
    Key { key: String },
    Range { key: String, range_end: String },
    Call { method: String },
}

fn text_of(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_BYTES_MAX)]).into_owned()
}

/// The lines of a change that is about to be proposed. If it is dropped before its end, the client
/// has gone, and the change may still be applied.
pub(super) struct Audited<'a> {
    log: Option<&'a AuditLog>,
    lines: Vec<Line>,
}

impl<'a> Audited<'a> {
    /// Fails if the log is full, and its operator prefers to refuse changes then.
    pub(super) fn begin(
        log: Option<&'a AuditLog>,
        caller: &Caller,
        plan: &Plan,
    ) -> Result<Audited<'a>> {
        let Some(log) = log.filter(|_| caller.identity != Identity::Member) else {
            return Ok(Audited { log: None, lines: Vec::new() });
        };
        let user = plan.user.as_ref().map(|it| it.user.clone());
        let line = |action, subject| Line {
            user: user.clone(),
            remote: caller.remote,
            action,
            subject: Some(subject),
            ..Line::default()
        };
        let cleared = plan.cleared(&RECORDED);
        let cleared = cleared.filter(|(start, end)| log.prefixes().covers_range(start, Some(end)));
        let mut lines: Vec<Line> = cleared
            .map(|(start, end)| {
                line("delete", Subject::Range { key: text_of(start), range_end: text_of(end) })
            })
            .collect();
        for (key, exists) in
            plan.written(&RECORDED).filter(|(key, _)| log.prefixes().covers_key(key))
        {
            lines.push(line(
                if exists { "put" } else { "delete" },
                Subject::Key { key: text_of(key) },
            ));
        }
        if !lines.is_empty() && !log.admits_changes() {
            return Err(Error::failed("the audit log cannot be written, so changes are refused"));
        }
        Ok(Audited { log: Some(log), lines })
    }

    /// Records the revision of the change, or why it has none. A conflict gets no line.
    pub(super) fn end(mut self, outcome: &Result<Option<i64>>) {
        use RequestError::{InDoubt, Stopped, Timeout, TimeoutApplied};
        match outcome {
            Ok(None) => self.lines.clear(),
            Ok(revision) => self.record("ok", *revision, None),
            Err(error @ Error::Request(InDoubt | Stopped | Timeout | TimeoutApplied)) => {
                self.record("unknown", None, Some(error));
            }
            Err(error) => self.record("failed", None, Some(error)),
        }
    }

    fn record(&mut self, result: &'static str, revision: Option<i64>, error: Option<&Error>) {
        let Some(log) = self.log else { return };
        for line in self.lines.drain(..) {
            log.record(&Line { result, revision, error: error.map(Error::to_string), ..line });
        }
    }
}

impl Drop for Audited<'_> {
    fn drop(&mut self) {
        self.record("unknown", None, None);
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
        log.record(&Line {
            user,
            remote: caller.remote,
            action: "call",
            subject: Some(Subject::Call { method: text_of(request.as_bytes()) }),
            result: "refused",
            revision: None,
            error: Some(error.to_string()),
        });
    }
}
