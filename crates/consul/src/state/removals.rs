//! Removes the instances that have been critical for too long, and brings them back.
//!
//! The cause may be a cut in the network. So the records of an instance with heartbeats stay, with
//! a mark that hides them from all queries, and the mark goes once a heartbeat arrives. A probe
//! cannot tell the instance from another program at its address, so its instance is deleted.

use std::time::Duration;

use super::catalog::{all_on_node, erase_instance, on_node};
use super::paths::Kind;
use super::records::{Check, Instance, Source, Status};
use super::sessions;
use crate::error::Result;
use crate::storage::Transaction;

/// For how long a removed instance can return. Then it is deleted.
pub(crate) const RETURN_WITHIN: Duration = Duration::from_secs(24 * 60 * 60);

/// Marks the instance of `check` as removed, or deletes it if it is marked or may not return.
pub(crate) fn remove(txn: &mut Transaction<'_>, check: &Check) -> Result<()> {
    match instance_of(txn, check)? {
        Some(instance) if instance.removed_ms.is_some() || !allows_return(check) => {
            erase_instance(txn, &instance)
        }
        Some(instance) => mark(txn, instance, Some(txn.time_ms()?)),
        None => Ok(()),
    }
}

/// Brings the removed instance of `check` back, unless a check that can remove it is critical.
pub(super) fn bring_back(txn: &mut Transaction<'_>, check: &Check) -> Result<()> {
    let Some(instance) = instance_of(txn, check)? else { return Ok(()) };
    if txn.records::<Check>(&instance.checks())?.iter().any(|check| leads_to_removal(check)) {
        return Ok(());
    }
    let neighbours = all_on_node::<Instance>(txn, Kind::Service, &instance.node)?;
    let removed_at =
        neighbours.iter().find(|own| own.id == instance.id).map_or(0, |own| own.modify_index);
    // What has answered is then the successor on the same port.
    match neighbours
        .iter()
        .any(|other| other.create_index > removed_at && other.has_port_of(&instance))
    {
        true => erase_instance(txn, &instance),
        false => mark(txn, instance, None),
    }
}

/// Whether the instance of `check` is removed if the check stays as it is.
pub(crate) fn leads_to_removal(check: &Check) -> bool {
    check.status == Status::Critical && check.deregister_after_ms.is_some()
}

/// Whether a success of `check` proves that the instance itself is back.
pub(crate) fn allows_return(check: &Check) -> bool {
    !matches!(check.source, Source::Probe(_))
}

fn instance_of(txn: &mut Transaction<'_>, check: &Check) -> Result<Option<Instance>> {
    Ok(on_node(txn, Kind::Service, &check.node, &check.service_id)?.map(|stored| stored.value))
}

/// Hides an instance and its checks since the cluster time `removed_ms`, or shows them again.
pub(super) fn mark(
    txn: &mut Transaction<'_>,
    instance: Instance,
    removed_ms: Option<u64>,
) -> Result<()> {
    for check in txn.records::<Check>(&instance.checks())? {
        let path = check.path();
        txn.put_record(&path, &Check { removed_ms, ..check.value });
        sessions::end_bound_to(txn, &path)?;
    }
    txn.put_record(&instance.path(), &Instance { removed_ms, ..instance });
    Ok(())
}
