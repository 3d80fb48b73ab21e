//! The TTLs of sessions and checks.
//!
//! A lease is renewed without a write, and a new leader starts it again, so a TTL is a lease. But
//! all that a lease does at its end is to delete keys, while a session must release its locks, and
//! a check must turn critical. So each TTL has two keys, `timer/PATH` without a lease and
//! `alive/PATH` with one. The leader looks for timers whose second key is gone, and does the rest.

use std::collections::BTreeSet;

use super::paths::{ALIVE, TIMERS};
use crate::error::Result;
use crate::storage::Transaction;

/// Starts the TTL of the record at `path`, or starts it again. Leases count in whole seconds.
pub(crate) fn start(txn: &mut Transaction<'_>, path: &str, ttl_ms: u64) -> Result<()> {
    txn.put(&format!("{TIMERS}{path}"), "");
    txn.put_leased(&format!("{ALIVE}{path}"), ttl_ms.div_ceil(1000).cast_signed())
}

pub(crate) fn stop(txn: &mut Transaction<'_>, path: &str) -> Result<()> {
    let timer = format!("{TIMERS}{path}");
    if txn.get(&timer)?.is_some() {
        txn.delete(&timer);
    }
    txn.delete_leased(&format!("{ALIVE}{path}"))
}

/// The lease of a TTL that is running.
pub(crate) fn lease(txn: &mut Transaction<'_>, path: &str) -> Result<Option<i64>> {
    Ok(txn.get(&format!("{ALIVE}{path}"))?.map(|row| row.lease))
}

pub(crate) fn has_expired(txn: &mut Transaction<'_>, path: &str) -> Result<bool> {
    Ok(txn.get(&format!("{TIMERS}{path}"))?.is_some() && lease(txn, path)?.is_none())
}

/// The paths of the records whose TTL has run out.
pub(crate) fn expired(txn: &mut Transaction<'_>) -> Result<Vec<String>> {
    let mut paths = |prefix| -> Result<BTreeSet<String>> {
        Ok(txn.list_keys(prefix)?.iter().map(|row| row.path_after(prefix)).collect())
    };
    Ok(paths(TIMERS)?.difference(&paths(ALIVE)?).cloned().collect())
}
