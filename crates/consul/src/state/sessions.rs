//! Sessions, which hold locks while their TTL is renewed and their checks are not critical.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::paths::{self, Kind, SESSIONS};
use super::records::{Check, Status};
use super::{kv, timers};
use crate::error::{Error, Result};
use crate::storage::{Right, Stored, Transaction};

/// The check that stands for a node's agent. There are no agents, so it always passes.
pub(crate) const SERF_HEALTH: &str = "serfHealth";

/// A session lasts this many times its TTL, as in Consul. Patroni asks for half of what it wants.
const TTL_FACTOR: u64 = 2;

/// The longest lock-delay that takes effect, as in Consul.
const LOCK_DELAY_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Session {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) node: String,
    /// For how many nanoseconds after its end nobody can acquire the keys that it held.
    pub(crate) lock_delay: u64,
    pub(crate) behavior: Behavior,
    /// The TTL as the client has written it; empty for none.
    #[serde(rename = "TTL")]
    pub(crate) ttl: String,
    /// The IDs of its checks, in the three fields that a client can name them in.
    pub(crate) checks: Vec<String>,
    pub(crate) node_checks: Vec<String>,
    pub(crate) service_checks: Vec<String>,
    /// The paths of its node and its checks.
    pub(crate) bound_to: Vec<String>,
}

/// What becomes of a session's keys when it ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Behavior {
    Release,
    Delete,
}

impl Session {
    fn ttl_ms(&self) -> Option<u64> {
        let ttl = jangada_ops::parse_duration(&self.ttl).filter(|ttl| !ttl.is_zero())?;
        u64::try_from(ttl.as_millis()).ok()
    }
}

/// Creates a session. Its node need not be registered if it is `own_node`, the caller's.
pub(crate) fn create(txn: &mut Transaction<'_>, session: &Session, own_node: &str) -> Result<()> {
    txn.require_all(Right::Write, SESSIONS)?;
    let node = paths::node(&session.node);
    if session.node != own_node && txn.get(&node)?.is_none() {
        return Err(Error::failed("Missing node registration"));
    }
    let mut bound_to = vec![node];
    let checks = session.checks.iter().chain(&session.node_checks).chain(&session.service_checks);
    for id in checks.filter(|id| *id != SERF_HEALTH) {
        match super::catalog::on_node::<Check>(txn, Kind::Check, &session.node, id)? {
            None => return Err(Error::failed(format!("Missing check '{id}' registration"))),
            Some(check) if check.status == Status::Critical => {
                return Err(Error::failed(format!("Check '{id}' is in critical state")));
            }
            Some(check) => bound_to.push(check.path()),
        }
    }
    for path in &bound_to {
        txn.put(&(paths::bound_to(path) + &session.id), "");
    }
    let path = paths::session(&session.id);
    txn.put_record(&path, &Session { bound_to, ..session.clone() });
    session.ttl_ms().map_or(Ok(()), |ttl_ms| timers::start(txn, &path, TTL_FACTOR * ttl_ms))
}

/// A session that has neither ended nor outlived its TTL, with its lease if it has a TTL.
pub(crate) fn live(
    txn: &mut Transaction<'_>,
    id: &str,
) -> Result<Option<(Stored<Session>, Option<i64>)>> {
    let path = paths::session(id);
    let Some(session) = txn.record::<Session>(&path)? else { return Ok(None) };
    let lease = timers::lease(txn, &path)?;
    Ok((lease.is_some() || session.ttl_ms().is_none()).then_some((session, lease)))
}

/// Ends a session if it exists, and releases or deletes its keys.
pub(crate) fn end(txn: &mut Transaction<'_>, id: &str) -> Result<()> {
    let path = paths::session(id);
    let Some(session) = txn.record::<Session>(&path)? else { return Ok(()) };
    let delay = Duration::from_nanos(session.lock_delay).min(LOCK_DELAY_MAX);
    let held = paths::held_by(id);
    for row in txn.list_keys(&held)? {
        let key = row.path_after(&held);
        txn.delete(&format!("{held}{key}"));
        kv::take_away(txn, &key, id, session.behavior, delay)?;
    }
    for bound in &session.bound_to {
        txn.delete(&(paths::bound_to(bound) + id));
    }
    txn.delete(&path);
    timers::stop(txn, &path)
}

/// The IDs of the sessions that end with the node or the check at `path`.
pub(crate) fn bound_to(txn: &mut Transaction<'_>, path: &str) -> Result<Vec<String>> {
    let prefix = paths::bound_to(path);
    Ok(txn.list_keys(&prefix)?.iter().map(|row| row.path_after(&prefix)).collect())
}

/// Ends the sessions of a check that has failed, or of a node or a check that is gone.
pub(crate) fn end_bound_to(txn: &mut Transaction<'_>, path: &str) -> Result<()> {
    bound_to(txn, path)?.iter().try_for_each(|id| end(txn, id))
}
