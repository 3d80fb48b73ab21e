//! Sessions, which hold locks while their TTL is renewed and their checks are not critical.
//!
//! A client that has lost its session may not know that yet, and may still act as the holder of its
//! locks. So the session's keys cannot be locked again for a while, which is the *lock-delay*. For
//! example, the session `s1` has a TTL of 10 s and a lock-delay of 15 s, and holds `app/leader`:
//!
//! ```text
//!  0 s   The client renews s1 for the last time.
//! 20 s   The lease expires, after twice the TTL. The leader ends s1, releases app/leader,
//!        and writes "15 s" to delay/app/leader.
//! 25 s   The session s2 tries to lock app/leader, and gets false.
//! 35 s   That record is 15 s old (`storage/ages.rs`), so s2 can lock app/leader.
//! ```
//!
//! A lock that its holder releases has no delay.
//!
//! A session may hold more locks than one transaction can release. That transaction then leaves it
//! like a session whose TTL has run out: it counts as ended, and the leader releases the rest.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::paths::{self, Kind, SESSIONS};
use super::records::{Check, Status};
use super::{kv, timers};
use crate::error::{Error, Result};
use crate::storage::{AGE_MAX, Record, Right, Stored, Transaction};

/// The ID of the check for the liveness of a node's agent. On a node without an agent, it is not
/// stored, and always passes.
pub(crate) const SERF_HEALTH: &str = "serfHealth";

/// A session lasts this many times its TTL, as in Consul. Clients rely on the factor: Patroni asks
/// for half of the time that it wants.
const TTL_FACTOR: u64 = 2;

/// The longest lock-delay that takes effect, as in Consul.
const LOCK_DELAY_MAX: Duration = AGE_MAX;

/// The stored record of a session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Session {
    #[serde(rename = "ID")]
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) node: String,
    /// For how many nanoseconds after the session's end its keys cannot be locked.
    pub(crate) lock_delay: u64,
    pub(crate) behavior: Behavior,
    /// The TTL as the client has written it, such as `15s`. Empty or zero means that there is none.
    #[serde(rename = "TTL")]
    pub(crate) ttl: String,
    /// The IDs of the checks that the session depends on. A client can name them in this field or
    /// in the next two, and responses show each ID where the client has put it.
    pub(crate) checks: Vec<String>,
    pub(crate) node_checks: Vec<String>,
    pub(crate) service_checks: Vec<String>,
    /// The paths of the session's node and checks. Each has an entry for the session in `bound/`.
    pub(crate) bound_to: Vec<String>,
    /// Whether the session has ended, but still holds some locks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_ending: bool,
}

/// What becomes of a session's keys when it ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Behavior {
    Release,
    Delete,
}

impl Record for Session {
    fn own_path(&self) -> Option<String> {
        Some(paths::session(&self.id))
    }
}

impl Session {
    /// Returns the TTL that the client has asked for, or `None` if the session has none.
    fn ttl_ms(&self) -> Option<u64> {
        let ttl = jangada_ops::parse_duration(&self.ttl).filter(|ttl| !ttl.is_zero())?;
        u64::try_from(ttl.as_millis()).ok()
    }
}

/// Creates a session, binds it to its node and checks, and starts its TTL.
///
/// Fails if a check is missing or critical, or if the node is not registered. The caller's own
/// node, `own_node`, need not be registered.
pub(crate) fn create(txn: &mut Transaction<'_>, session: &Session, own_node: &str) -> Result<()> {
    txn.require_all(Right::Write, SESSIONS)?;
    let node = paths::node(&session.node);
    if session.node != own_node && txn.get(&node)?.is_none() {
        return Err(Error::failed("Missing node registration"));
    }
    let mut bound_to = vec![node];
    let checks = session.checks.iter().chain(&session.node_checks).chain(&session.service_checks);
    for id in checks {
        let check = super::catalog::on_node::<Check>(txn, Kind::Check, &session.node, id)?;
        match check.filter(|check| !check.is_hidden()) {
            None if id == SERF_HEALTH => {}
            None => return Err(Error::failed(format!("Missing check '{id}' registration"))),
            Some(check)
                if check.status == Status::Critical
                    || timers::has_expired(txn, &paths::bound_to(&check.path()))? =>
            {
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

/// Returns the session `id`, with its lease if it has a TTL. Returns `None` if the session does not
/// exist, or if it is over and the leader has yet to release its locks.
pub(crate) fn live(
    txn: &mut Transaction<'_>,
    id: &str,
) -> Result<Option<(Stored<Session>, Option<i64>)>> {
    let path = paths::session(id);
    let Some(session) = txn.record::<Session>(&path)? else { return Ok(None) };
    let lease = timers::lease(txn, &path)?;
    let is_live = !session.is_ending && (lease.is_some() || session.ttl_ms().is_none());
    Ok(is_live.then_some((session, lease)))
}

/// Ends a session if it exists, and releases or deletes its keys.
pub(crate) fn end(txn: &mut Transaction<'_>, id: &str) -> Result<()> {
    let path = paths::session(id);
    let Some(session) = txn.record::<Session>(&path)? else { return Ok(()) };
    let delay = Duration::from_nanos(session.lock_delay).min(LOCK_DELAY_MAX);
    let held = paths::held_by(id);
    let has_released_all = txn.remove_in_steps(&held, |txn, row| {
        let key = row.path_after(&held);
        txn.delete(&format!("{held}{key}"));
        kv::revoke_lock(txn, &key, id, session.behavior, delay)
    })?;
    if !has_released_all {
        if !session.is_ending {
            txn.put_record(&path, &Session { is_ending: true, ..session.value });
        }
        return timers::expire(txn, &path);
    }
    for bound in &session.bound_to {
        txn.delete(&(paths::bound_to(bound) + id));
    }
    txn.delete(&path);
    timers::stop(txn, &path)
}

/// Returns the IDs of the sessions that end with the node or the check at `path`.
pub(crate) fn bound_to(txn: &mut Transaction<'_>, path: &str) -> Result<Vec<String>> {
    let prefix = paths::bound_to(path);
    Ok(txn.list_keys(&prefix)?.iter().map(|row| row.path_after(&prefix)).collect())
}

/// Ends the sessions that depend on the check at `path`, which has failed or is gone. If they are
/// too many for one transaction, an expired timer makes the leader end the rest, even if the check
/// passes again. Until then the check takes no new session.
pub(crate) fn end_bound_to(txn: &mut Transaction<'_>, path: &str) -> Result<()> {
    let bound = paths::bound_to(path);
    if end_listed(txn, &bound)? { Ok(()) } else { timers::expire(txn, &bound) }
}

/// Ends the sessions that are listed below the prefix `bound`. Returns false if some are left for
/// another transaction.
pub(crate) fn end_listed(txn: &mut Transaction<'_>, bound: &str) -> Result<bool> {
    txn.remove_in_steps(bound, |txn, entry| {
        txn.delete(&entry.path_after(""));
        end(txn, &entry.path_after(bound))
    })
}
