//! Implements the TTLs of sessions and checks with the store's leases.
//!
//! A heartbeat must not cost a write, and a change of leader must not end a TTL. Leases already
//! behave so, but an expired lease can only delete keys, while a session must release its locks,
//! and a check must turn critical. So each TTL has two keys: `timer/PATH` without a lease, and
//! `alive/PATH` with one.
//!
//! For example, when the lease of the session `s1` expires, the store deletes `alive/session/s1`.
//! The leader finds `timer/session/s1` without its partner, ends the session, and deletes the
//! timer.

use std::collections::BTreeSet;

use super::paths::{ALIVE, TIMERS};
use crate::error::Result;
use crate::storage::Transaction;

/// Starts or restarts the TTL of the record at `path`, with a new lease. The TTL is rounded up,
/// because leases count in whole seconds.
pub(crate) fn start(txn: &mut Transaction<'_>, path: &str, ttl_ms: u64) -> Result<()> {
    txn.put(&format!("{TIMERS}{path}"), "");
    txn.put_leased(&format!("{ALIVE}{path}"), ttl_ms.div_ceil(1000).cast_signed())
}

/// Removes the TTL of the record at `path`, if it has one.
pub(crate) fn stop(txn: &mut Transaction<'_>, path: &str) -> Result<()> {
    let timer = format!("{TIMERS}{path}");
    if txn.get(&timer)?.is_some() {
        txn.delete(&timer);
    }
    txn.delete_leased(&format!("{ALIVE}{path}"))
}

/// Makes the TTL of the record at `path` run out at once, whether or not it has one.
pub(crate) fn expire(txn: &mut Transaction<'_>, path: &str) -> Result<()> {
    txn.put(&format!("{TIMERS}{path}"), "");
    txn.delete_leased(&format!("{ALIVE}{path}"))
}

/// Returns the lease of the record at `path`, or `None` if its TTL has run out or it has none.
pub(crate) fn lease(txn: &mut Transaction<'_>, path: &str) -> Result<Option<i64>> {
    Ok(txn.get(&format!("{ALIVE}{path}"))?.map(|row| row.lease))
}

/// Whether the TTL of the record at `path` has run out, and the timer is not stopped yet.
pub(crate) fn has_expired(txn: &mut Transaction<'_>, path: &str) -> Result<bool> {
    Ok(txn.get(&format!("{TIMERS}{path}"))?.is_some() && lease(txn, path)?.is_none())
}

/// Returns the paths of the records whose TTL has run out, and whose timer is not stopped yet.
pub(crate) fn expired(txn: &mut Transaction<'_>) -> Result<Vec<String>> {
    let mut paths = |prefix| -> Result<BTreeSet<String>> {
        Ok(txn.list_keys(prefix)?.iter().map(|row| row.path_after(prefix)).collect())
    };
    Ok(paths(TIMERS)?.difference(&paths(ALIVE)?).cloned().collect())
}
