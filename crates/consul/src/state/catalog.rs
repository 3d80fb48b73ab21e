//! Registers and deregisters nodes, instances and checks, and changes the status of checks.
//!
//! The `remove_*` functions check the user's permission. The `erase_*` functions delete records
//! without that check, for callers that have already made it.

use super::paths::{self, Kind};
use super::records::{Check, Instance, Node, Source, Status};
use super::{removals, sessions, timers};
use crate::error::{Error, Result};
use crate::storage::{Record, Right, Row, Stored, Transaction};

/// The ID of the check that marks a node's maintenance, as in Consul.
const NODE_MAINTENANCE: &str = "_node_maintenance";
/// The prefix of the ID of the check that marks an instance's maintenance. The instance's ID
/// follows.
const SERVICE_MAINTENANCE: &str = "_service_maintenance:";

/// A change of the catalog. If the request came through `/v1/agent/`, the node is the caller's.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    Register(Box<Registration>),
    /// Removes an instance or a check, which must exist.
    Remove {
        kind: Kind,
        node: String,
        id: String,
    },
    /// Removes an instance or a check, and succeeds even if it does not exist.
    RemoveIfExists {
        kind: Kind,
        node: String,
        id: String,
    },
    RemoveNode(String),
    /// Begins the maintenance of the instance `service_id`, or of the node if there is no ID. A
    /// `reason` of `None` ends the maintenance instead.
    Maintain {
        node: Node,
        service_id: Option<String>,
        reason: Option<String>,
    },
}

/// A request to register a node, and optionally an instance and checks on that node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Registration {
    pub(crate) node: Node,
    /// Whether an existing record of the node stays unchanged.
    pub(crate) keeps_node: bool,
    pub(crate) instance: Option<Instance>,
    /// The checks to register. Their `service_name` is empty until the transaction looks it up.
    pub(crate) checks: Vec<Check>,
    /// Whether the instance's existing checks are removed unless they are in `checks`.
    pub(crate) replaces_checks: bool,
}

impl Change {
    /// Checks the user's permissions, and makes the change.
    pub(crate) fn run(&self, txn: &mut Transaction<'_>) -> Result<()> {
        // A removal may end sessions, and a maintenance changes an instance's health.
        if !matches!(self, Change::Register(_)) {
            txn.use_reserve();
        }
        match self {
            Change::Register(registration) => registration.run(txn),
            Change::Remove { kind: Kind::Service, node, id } => {
                let instance = find(txn, Kind::Service, node, id)?;
                remove_instance(txn, &instance)
            }
            Change::Remove { kind: Kind::Check, node, id } => {
                let check = find(txn, Kind::Check, node, id)?;
                remove_check(txn, &check)
            }
            Change::RemoveIfExists { kind: Kind::Service, node, id } => {
                on_node(txn, Kind::Service, node, id)?
                    .map_or(Ok(()), |instance| remove_instance(txn, &instance))
            }
            Change::RemoveIfExists { kind: Kind::Check, node, id } => {
                on_node(txn, Kind::Check, node, id)?
                    .map_or(Ok(()), |check| remove_check(txn, &check))
            }
            Change::RemoveNode(node) => remove_node(txn, node),
            Change::Maintain { node, service_id, reason } => {
                maintain(txn, node, service_id.as_deref(), reason.as_deref())
            }
        }
    }
}

impl Registration {
    /// Stores the instance, the checks and the node, and then removes the checks that are replaced.
    fn run(&self, txn: &mut Transaction<'_>) -> Result<()> {
        if let Some(instance) = &self.instance {
            put_instance(txn, instance)?;
        }
        for check in &self.checks {
            let check = self.attach(txn, check)?;
            put_check(txn, check)?;
        }
        put_node(txn, &self.node, self.keeps_node)?;
        let Some(instance) = self.instance.as_ref().filter(|_| self.replaces_checks) else {
            return Ok(());
        };
        for old in txn.records::<Check>(&instance.checks())? {
            // An operator has asked for the maintenance, so a service that restarts and registers
            // again must not end it.
            if old.source != Source::Maintenance && self.checks.iter().all(|new| new.id != old.id) {
                remove_check(txn, &old)?;
            }
        }
        Ok(())
    }

    /// Returns `check` with its `service_name` filled in from its instance. Fails if the check
    /// names an instance that is not on its node.
    fn attach(&self, txn: &mut Transaction<'_>, check: &Check) -> Result<Check> {
        let Check { node, service_id: id, .. } = check;
        if id.is_empty() {
            return Ok(check.clone());
        }
        if let Some(own) = self.instance.as_ref().filter(|own| own.id == *id) {
            return Ok(Check { service_name: own.service.clone(), ..check.clone() });
        }
        match on_node::<Instance>(txn, Kind::Service, node, id)?.filter(|own| !own.is_hidden()) {
            Some(instance) => Ok(Check { service_name: instance.value.service, ..check.clone() }),
            None if self.node.is_implicit => {
                Err(Error::not_found(format!("ServiceID {id:?} does not exist")))
            }
            None => Err(Error::failed("failed inserting check: Missing service registration")),
        }
    }
}

/// Looks up the instance or check with the ID `id` in the index of `node`.
pub(crate) fn on_node<T: Record>(
    txn: &mut Transaction<'_>,
    kind: Kind,
    node: &str,
    id: &str,
) -> Result<Option<Stored<T>>> {
    txn.get(&kind.entry(node, id))?.map_or(Ok(None), |entry| indexed(txn, &entry))
}

/// Returns all instances or all checks of `node`, in the order of its index.
pub(crate) fn all_on_node<T: Record>(
    txn: &mut Transaction<'_>,
    kind: Kind,
    node: &str,
) -> Result<Vec<Stored<T>>> {
    let entries = txn.list(&kind.of_node(node))?;
    entries.iter().filter_map(|entry| indexed(txn, entry).transpose()).collect()
}

/// Reads the record that an entry of a node's index points to.
fn indexed<T: Record>(txn: &mut Transaction<'_>, entry: &Row) -> Result<Option<Stored<T>>> {
    txn.record(&String::from_utf8_lossy(&entry.value))
}

/// As [`on_node`], but a missing record is an error for the caller, whose own node is `node`.
///
/// The search never extends to other nodes, because hosts often use the same IDs. If `n1` and `n2`
/// both have an instance `web`, and `n1` deregisters twice, the second request must not remove the
/// instance of `n2`.
pub(crate) fn find<T: Record>(
    txn: &mut Transaction<'_>,
    kind: Kind,
    node: &str,
    id: &str,
) -> Result<Stored<T>> {
    on_node(txn, kind, node, id)?.ok_or_else(|| unknown_id(kind, node, id))
}

/// Returns the error for an ID that is not on the caller's node. Clients match its first sentence.
pub(crate) fn unknown_id(kind: Kind, node: &str, id: &str) -> Error {
    let what = kind.name();
    Error::not_found(format!(
        "Unknown {what} ID {id:?}. It is not on your node {node}; /v1/catalog/ reaches others."
    ))
}

/// Whether the user has `right` to a check. An instance's check needs the right to the service, and
/// a node's check needs the right to the node.
pub(crate) fn may_check(txn: &Transaction<'_>, right: Right, check: &Check) -> Result<bool> {
    match check.service() {
        Some(service) => txn.may_all(right, &service),
        None => txn.may(right, &paths::node(&check.node)),
    }
}

fn require_check(txn: &Transaction<'_>, check: &Check) -> Result<()> {
    if may_check(txn, Right::Write, check)? { Ok(()) } else { Err(Error::PermissionDenied) }
}

/// Stores a node, unless it is unchanged, or it exists and `keeps_old` is set. An implicit node
/// needs no permission, because it only comes with an instance or a check that needs one.
pub(super) fn put_node(txn: &mut Transaction<'_>, node: &Node, keeps_old: bool) -> Result<()> {
    let path = paths::node(&node.node);
    if txn.record::<Node>(&path)?.is_some_and(|old| keeps_old || *old == *node) {
        return Ok(());
    }
    if !node.is_implicit {
        txn.require(Right::Write, &path)?;
    }
    txn.put_record(&path, node);
    Ok(())
}

/// Adds an instance to the catalog and to its node's index, or updates the instance.
pub(super) fn put_instance(txn: &mut Transaction<'_>, instance: &Instance) -> Result<()> {
    txn.require_all(Right::Write, &paths::service(&instance.service))?;
    let Instance { node, id, .. } = instance;
    let path = instance.path();
    let old = on_node::<Instance>(txn, Kind::Service, node, id)?;

    // A client that overrides the tags of an agent's instance leaves the hash of the agent's own.
    let mut instance = instance.clone();
    if instance.agent_tags.is_none() && instance.enable_tag_override {
        instance.agent_tags = old.as_ref().and_then(|old| old.agent_tags);
    }
    let instance = &instance;

    match old {
        Some(old) if *old == *instance => return Ok(()),
        Some(old) if old.path() == path && !old.is_hidden() => {}
        old => {
            // The new instance replaces one with its ID that is removed, or of another service.
            // That needs the right to the old instance's service too.
            if let Some(old) = old {
                remove_instance(txn, &old)?;
            }
            txn.put(&Kind::Service.entry(node, id), path.clone());
        }
    }
    txn.put_record(&path, instance);
    Ok(())
}

/// Adds a check, or changes its definition, and starts or stops its TTL accordingly.
///
/// An existing TTL or probed check keeps its status and output, so a service that registers again
/// does not turn critical. Any other check takes both from the registration.
pub(super) fn put_check(txn: &mut Transaction<'_>, mut check: Check) -> Result<()> {
    require_check(txn, &check)?;
    let path = check.path();
    let old = match on_node::<Check>(txn, Kind::Check, &check.node, &check.id)? {
        Some(old) if old.path() == path => Some(old.value),
        old => {
            // To take the ID from another owner's check, the user needs the right to that too.
            if let Some(old) = old {
                remove_check(txn, &old)?;
            }
            txn.put(&Kind::Check.entry(&check.node, &check.id), path.clone());
            None
        }
    };

    if let Some(old) = &old
        && matches!(check.source, Source::Ttl { .. } | Source::Probe(_))
    {
        check.status = old.status;
        check.output = old.output.clone();
    }
    if old.as_ref().is_none_or(|old| old.source != check.source) {
        match check.source {
            Source::Ttl { ttl_ms } => timers::start(txn, &path, ttl_ms)?,
            _ => timers::stop(txn, &path)?,
        }
    }
    if old.as_ref() == Some(&check) { Ok(()) } else { save_check(txn, &check) }
}

/// Writes a check. If the check is critical, the sessions that depend on it end with it, so that
/// no session can survive a short failure.
pub(crate) fn save_check(txn: &mut Transaction<'_>, check: &Check) -> Result<()> {
    let path = check.path();
    txn.put_record(&path, check);
    match check.status {
        Status::Critical => sessions::end_bound_to(txn, &path),
        _ if check.is_hidden() => removals::bring_back(txn, check),
        _ => Ok(()),
    }
}

pub(crate) fn remove_instance(txn: &mut Transaction<'_>, instance: &Instance) -> Result<()> {
    txn.require_all(Right::Write, &paths::service(&instance.service))?;
    erase_instance(txn, instance)
}

/// Deletes an instance with its checks and its index entry, without checking any rights.
pub(super) fn erase_instance(txn: &mut Transaction<'_>, instance: &Instance) -> Result<()> {
    txn.records::<Check>(&instance.checks())?
        .iter()
        .try_for_each(|check| erase_check(txn, check))?;
    txn.delete(&Kind::Service.entry(&instance.node, &instance.id));
    txn.delete(&instance.path());
    Ok(())
}

fn remove_check(txn: &mut Transaction<'_>, check: &Check) -> Result<()> {
    require_check(txn, check)?;
    // Only its checks could bring a removed instance back, or have it deleted later.
    if check.is_hidden() {
        removals::remove(txn, check)?;
    }
    erase_check(txn, check)
}

/// Deletes a check with its index entry and its TTL, and ends the sessions that depend on it,
/// without checking any rights.
pub(super) fn erase_check(txn: &mut Transaction<'_>, check: &Check) -> Result<()> {
    let path = check.path();
    txn.delete(&Kind::Check.entry(&check.node, &check.id));
    txn.delete(&path);
    timers::stop(txn, &path)?;
    sessions::end_bound_to(txn, &path)
}

/// Removes a node with its instances and checks, and ends its sessions. As in Consul, the user
/// needs only the right to the node. A node with very many of them takes several transactions.
fn remove_node(txn: &mut Transaction<'_>, node: &str) -> Result<()> {
    let path = paths::node(node);
    txn.require(Right::Write, &path)?;
    let is_empty = erase_all(txn, Kind::Service, node, erase_instance)?
        && erase_all(txn, Kind::Check, node, erase_check)?
        && sessions::end_listed(txn, &paths::bound_to(&path))?;
    if is_empty && txn.get(&path)?.is_some() {
        txn.delete(&path);
    }
    Ok(())
}

/// Removes a node for `consul force-leave`, which reports a name that it does not know.
pub(crate) fn force_leave(txn: &mut Transaction<'_>, node: &str) -> Result<()> {
    let path = paths::node(node);
    txn.require(Right::Write, &path)?;
    if txn.get(&path)?.is_none() {
        return Err(Error::not_found(format!(
            "No node found with name '{node}'. For a member, use jangada member remove."
        )));
    }
    Change::RemoveNode(node.to_owned()).run(txn)
}

/// Erases the instances or the checks of `node`. Returns false if some are left for another
/// transaction.
fn erase_all<T: Record>(
    txn: &mut Transaction<'_>,
    kind: Kind,
    node: &str,
    erase: fn(&mut Transaction<'_>, &T) -> Result<()>,
) -> Result<bool> {
    txn.remove_in_steps(&kind.of_node(node), |txn, entry| {
        txn.delete(&entry.path_after(""));
        indexed::<T>(txn, &entry)?.map_or(Ok(()), |record| erase(txn, &record))
    })
}

/// Whether `node` was created implicitly for a caller, and has no instances or checks left.
pub(crate) fn is_abandoned(txn: &mut Transaction<'_>, node: &Node) -> Result<bool> {
    Ok(node.is_implicit
        && txn.list_keys(&Kind::Service.of_node(&node.node))?.is_empty()
        && txn.list_keys(&Kind::Check.of_node(&node.node))?.is_empty())
}

/// Begins the maintenance of an instance or a node, or ends it if `reason` is `None`. A maintenance
/// is a check that is critical for as long as it exists.
fn maintain(
    txn: &mut Transaction<'_>,
    node: &Node,
    service_id: Option<&str>,
    reason: Option<&str>,
) -> Result<()> {
    let instance =
        service_id.map(|id| find::<Instance>(txn, Kind::Service, &node.node, id)).transpose()?;
    let check = maintenance(&node.node, instance.as_deref(), reason.unwrap_or_default());
    require_check(txn, &check)?;
    match (reason, txn.get(&check.path())?) {
        (None, Some(_)) => erase_check(txn, &check),
        (None, None) | (Some(_), Some(_)) => Ok(()),
        (Some(_), None) => put_node(txn, node, true).and_then(|()| put_check(txn, check)),
    }
}

/// Returns the check that marks the maintenance of `instance`, or else of `node`.
pub(crate) fn maintenance(node: &str, instance: Option<&Instance>, reason: &str) -> Check {
    let what = if instance.is_some() { "Service" } else { "Node" };
    let notes = match reason {
        "" => format!("Maintenance mode is enabled for this {}", what.to_lowercase()),
        reason => reason.to_owned(),
    };
    let (node, name) = (node.to_owned(), format!("{what} Maintenance Mode"));
    let check = Check { node, id: NODE_MAINTENANCE.to_owned(), name, notes, ..Check::default() };
    let Some(Instance { id, service, removed_ms, .. }) = instance else { return check };
    Check {
        id: format!("{SERVICE_MAINTENANCE}{id}"),
        service_id: id.clone(),
        service_name: service.clone(),
        removed_ms: *removed_ms,
        ..check
    }
}

/// A client's report of the status of a TTL check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Heartbeat {
    /// The caller's node.
    pub(crate) node: String,
    pub(crate) id: String,
    pub(crate) status: Status,
    pub(crate) output: String,
}

impl Heartbeat {
    /// Returns the TTL of `check`, or an error if it takes no heartbeats.
    pub(crate) fn ttl_ms_of(Check { id, source, .. }: &Check) -> Result<u64> {
        match source {
            Source::Ttl { ttl_ms } => Ok(*ttl_ms),
            _ => Err(Error::failed(format!("CheckID {id:?} does not have associated TTL"))),
        }
    }

    /// Records the status if it has changed, and returns the lease that the caller must renew.
    ///
    /// If the TTL has run out, this restarts it with a new lease, and returns `None`. The same
    /// happens if the check's lease is `ended`: the caller has failed to renew that lease, although
    /// this member's store still shows it.
    pub(crate) fn run(&self, txn: &mut Transaction<'_>, ended: Option<i64>) -> Result<Option<i64>> {
        let check = find::<Check>(txn, Kind::Check, &self.node, &self.id)?.value;
        require_check(txn, &check)?;
        let path = check.path();
        let ttl_ms = Heartbeat::ttl_ms_of(&check)?;
        txn.use_reserve();
        let lease = timers::lease(txn, &path)?.filter(|lease| Some(*lease) != ended);
        if lease.is_none() {
            timers::start(txn, &path, ttl_ms)?;
        }
        if check.status != self.status {
            save_check(txn, &Check { status: self.status, output: self.output.clone(), ..check })?;
        }
        Ok(lease)
    }
}
