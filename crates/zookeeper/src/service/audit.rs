//! Describes the changes and refusals of a connection for the audit log
//! (`docs/operating/audit.md`).
//!
//! The service does no I/O, so it only notes [`Audited`] requests on their connection. The driver
//! takes them after each step, and writes their lines on its own thread.
//!
//! Invariant: no action has a field for a node's data, an ACL, a password or its hash.

use std::net::SocketAddr;

use jangada_ops::audit::{AuditLog, Outcome, RequestLine, Text};
use serde::Serialize;

use super::connection::{Connection, ConnectionId, Pending, Work};
use super::{ChangeKind, Effects, Service};
use crate::acl::{Identities, Rules};
use crate::wire::{Code, Operation, Request, Write};

/// A request that gets a line in the audit log.
#[derive(Debug)]
pub(crate) struct Audited {
    pub(crate) identities: Identities,
    pub(crate) action: Action,
    pub(crate) ending: Ending,
}

/// What a client has asked for. Each variant's name is the line's `action`.
#[derive(Debug, Serialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub(crate) enum Action {
    Create {
        path: Text,
    },
    Delete {
        path: Text,
    },
    SetData {
        path: Text,
    },
    SetAcl {
        path: Text,
    },
    Reconfig,
    Read {
        path: Text,
    },
    Login,
    Snapshot,
    /// A request to the admin server.
    Call {
        method: Text,
    },
}

/// How a request has ended.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Ending {
    /// It has taken effect at this zxid.
    Done(i64),
    /// It has failed with the error of this number.
    Failed(i32),
    /// Its connection has closed first, so it may still take effect.
    Unknown,
}

impl Audited {
    /// Writes the line of a request from `remote`.
    pub(crate) fn record(&self, log: &AuditLog, remote: SocketAddr) {
        let caller = self.identities.caller(Rules::default());
        let names = |schemes: &[&str]| {
            let own = caller.identities().filter(|(scheme, _)| schemes.contains(scheme));
            let name =
                |(scheme, id)| if scheme == "digest" { super::reads::user_of(id) } else { id };
            let names = own.map(name).collect::<Vec<_>>().join(",");
            (!names.is_empty()).then(|| Text::of(names.as_bytes()).to_string())
        };
        let (user, certificate) = (names(&["digest", "sasl"]), names(&["x509"]));
        let name;
        let outcome = match self.ending {
            Ending::Done(zxid) => Outcome::Ok { revision: Some(zxid) },
            Ending::Unknown => Outcome::Unknown { error: None },
            Ending::Failed(error) => {
                let code = Code::of(error);
                name = code.map_or_else(|| error.to_string(), |code| format!("{code:?}"));
                match code.is_some_and(Code::is_denial) {
                    true => Outcome::Refused { error: &name },
                    false => Outcome::Failed { error: &name },
                }
            }
        };
        let (user, certificate) = (user.as_deref(), certificate.as_deref());
        let action = &self.action;
        log.record(&RequestLine { user, certificate, remote: Some(remote), action, outcome });
    }
}

impl Service {
    /// Removes what a connection has noted for the audit log.
    pub(crate) fn take_audited(&mut self, id: ConnectionId) -> Vec<Audited> {
        let noted = self.connections.get_mut(&id).and_then(|own| own.audited.as_mut());
        noted.map(std::mem::take).unwrap_or_default()
    }
}

impl Connection {
    /// Notes that a request has failed with `error`, if that denies the client access.
    pub(super) fn audit_denial(&mut self, error: i32, action: impl FnOnce() -> Action) {
        if let Some(audited) = &mut self.audited
            && Code::of(error).is_some_and(Code::is_denial)
        {
            let identities = self.identities.clone();
            audited.push(Audited { identities, action: action(), ending: Ending::Failed(error) });
        }
    }

    /// Notes the write `request`, which was applied at `zxid` with these `effects` and `error`.
    pub(super) fn audit_write(
        &mut self,
        request: &[u8],
        identities: &Identities,
        effects: &Effects,
        error: i32,
        zxid: i64,
    ) {
        let Some(audited) = &mut self.audited else { return };
        let Ok(Request::Write(write)) = Request::decode(request) else { return };
        let ending = match effects.failed_part.map_or(error, |code| code as i32) {
            0 => Ending::Done(zxid),
            error => Ending::Failed(error),
        };
        // Only the changes have the names of sequential nodes, and the nodes of a closed session.
        let has_changes = !effects.changes.is_empty() && !matches!(write, Write::Reconfig(_));
        let changed = effects.changes.iter().map(|change| {
            let path = Text::of(change.path.as_bytes());
            match change.kind {
                ChangeKind::Created { .. } => Action::Create { path },
                ChangeKind::Deleted { .. } => Action::Delete { path },
                ChangeKind::DataSet { .. } => Action::SetData { path },
            }
        });
        let actions = if has_changes { changed.collect() } else { actions_of(&write, ending) };
        let line = |action| Audited { identities: identities.clone(), action, ending };
        audited.extend(actions.into_iter().map(line));
    }

    /// Notes some `effects` of the oldest unanswered write, which has more to come.
    pub(super) fn audit_part(&mut self, effects: &Effects, zxid: i64) {
        if let Some(Pending { frame, work: Work::Write { identities, .. } }) = self.pending.front()
        {
            let (request, identities) = (frame.bytes.slice(4..), identities.clone());
            self.audit_write(&request, &identities, effects, 0, zxid);
        }
    }

    /// Notes that the unanswered writes will get no answer.
    pub(super) fn audit_unanswered(&mut self) {
        let Some(audited) = &mut self.audited else { return };
        for pending in &self.pending {
            if let Work::Write { identities, .. } = &pending.work
                && let Ok(Request::Write(write)) = Request::decode(pending.frame.parts().1)
            {
                let ending = Ending::Unknown;
                let line = |action| Audited { identities: identities.clone(), action, ending };
                audited.extend(actions_of(&write, ending).into_iter().map(line));
            }
        }
    }
}

/// Returns the actions that a write asks for. The check of a version changes nothing, so it counts
/// only if the write was denied.
fn actions_of(write: &Write<'_>, ending: Ending) -> Vec<Action> {
    let is_denied =
        matches!(ending, Ending::Failed(error) if Code::of(error).is_some_and(Code::is_denial));
    let text = |path: &str| Text::of(path.as_bytes());
    let action = |operation: &Operation<'_>| match operation {
        Operation::Create(create) => Some(Action::Create { path: text(&create.path) }),
        Operation::Delete { path, .. } => Some(Action::Delete { path: text(path) }),
        Operation::SetData { path, .. } => Some(Action::SetData { path: text(path) }),
        Operation::Check { path, .. } => is_denied.then(|| Action::Read { path: text(path) }),
    };
    match write {
        Write::SetAcl { path, .. } => vec![Action::SetAcl { path: text(path) }],
        Write::Reconfig(_) => vec![Action::Reconfig],
        _ => write.operations().iter().filter_map(action).collect(),
    }
}
