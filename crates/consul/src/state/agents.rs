//! What an agent and the members tell each other, and how that changes the catalog.
//!
//! An agent owns its node. Its lease is the TTL of the node's check `serfHealth`, so a dead host
//! fails its services and ends its sessions in the same way as any other check. The response to
//! each [`Renewal`] has a digest of each *unit* on the node, and the agent sends an [`Update`] for
//! each that differs from its own. That one rule mends lost requests, late ones, and restores.

use std::collections::BTreeMap;
use std::time::Duration;

use http::StatusCode;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::catalog::{
    all_on_node, erase_check, erase_instance, on_node, put_check, put_instance, put_node,
    save_check,
};
use super::paths::{self, Kind};
use super::records::{Check, Instance, Node, Source, Status};
use super::sessions::SERF_HEALTH;
use super::timers;
use crate::error::{Error, Result};
use crate::storage::{Right, Transaction};

/// After this time without its agent a node is removed, as in Consul.
const NODE_REMOVED_AFTER: Duration = Duration::from_secs(72 * 60 * 60);

/// The output of a `serfHealth` that is critical.
pub(crate) const LEASE_ENDED: &str = "The agent has not renewed its lease";

/// The kind and the ID of a unit's instance or check.
pub(crate) type UnitId = (Kind, String);

/// An instance with all its checks, or one check of the node. It is empty if it does not exist.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Unit {
    pub(crate) instance: Option<Instance>,
    /// The checks by their IDs.
    pub(crate) checks: BTreeMap<String, Check>,
}

impl Unit {
    pub(crate) fn id_of(check: &Check) -> UnitId {
        match check.service_id.is_empty() {
            true => (Kind::Check, check.id.clone()),
            false => (Kind::Service, check.service_id.clone()),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.instance.is_none() && self.checks.is_empty()
    }

    /// Returns a hash of the unit, without the tags if others may change them.
    pub(crate) fn digest(mut self) -> u64 {
        if let Some(instance) = self.instance.as_mut().filter(|own| own.enable_tag_override) {
            instance.tags.clear();
        }
        hash_of(&self)
    }

    fn without_maintenance(mut self) -> Unit {
        self.checks.retain(|_, check| check.source != Source::Maintenance);
        self
    }

    fn digest_without_results(mut self) -> u64 {
        for check in self.checks.values_mut() {
            (check.status, check.output) = Default::default();
        }
        self.digest()
    }
}

pub(crate) fn hash_of(record: &impl Serialize) -> u64 {
    let json = serde_json::to_vec(record).expect("a record can be written as JSON");
    u64::from_be_bytes(*digest(&SHA256, &json).as_ref().first_chunk().expect("it has 32 bytes"))
}

/// An agent's request to keep its node alive, or to create it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Renewal {
    pub(crate) node: Node,
    /// Whether a node that has failed becomes healthy again. The agent first sends its statuses, so
    /// that DNS does not name the instances that have died meanwhile.
    pub(crate) revives: bool,
}

/// The response to a [`Renewal`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Renewed {
    /// Whether `serfHealth` passes.
    pub(crate) is_alive: bool,
    pub(crate) cluster: ClusterFacts,
    pub(crate) digests: Vec<(UnitId, u64)>,
}

/// What an agent must know of the cluster to answer requests itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ClusterFacts {
    pub(crate) datacenter: String,
    pub(crate) domain: String,
    pub(crate) has_authentication: bool,
}

/// The state of a node's lease after a [`Renewal`] has run.
pub(crate) enum NodeLease {
    /// The caller has to renew the lease with this ID.
    Running(i64),
    Started,
    Ended,
}

impl Renewal {
    /// Gives the node to the agent, unless another one holds it. `ended` is as for a heartbeat.
    pub(crate) fn run(
        &self,
        txn: &mut Transaction<'_>,
        ttl: Duration,
        ended: Option<i64>,
    ) -> Result<NodeLease> {
        txn.require(Right::Write, &paths::node(&self.node.node))?;
        let check = serf_health(&self.node);
        let path = check.path();
        let old =
            txn.record::<Check>(&path)?.filter(|old| matches!(old.source, Source::Lease { .. }));
        let lease = timers::lease(txn, &path)?.filter(|lease| Some(*lease) != ended);
        put_node(txn, &self.node, false)?;
        if let Some(old) = old {
            txn.use_reserve();
            match lease {
                Some(_) if old.source != check.source => return Err(taken(&old)),
                Some(lease) => return Ok(NodeLease::Running(lease)),
                None if self.revives && old.source == check.source => {}
                None => {
                    let output = LEASE_ENDED.to_owned();
                    put_check(txn, Check { status: Status::Critical, output, ..check })?;
                    return Ok(NodeLease::Ended);
                }
            }
        }
        put_check(txn, check)?;
        timers::start(txn, &path, ttl.as_millis() as u64).map(|()| NodeLease::Started)
    }
}

/// An agent's request to make one unit in the catalog equal to its own.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Update {
    pub(crate) node: Node,
    #[serde(rename = "ID")]
    pub(crate) id: UnitId,
    pub(crate) unit: Unit,
    /// Whether to take only the results of the checks that exist. That still works when the unit's
    /// token has expired, or the store is full.
    pub(crate) only_results: bool,
}

impl Update {
    /// Makes the change. A new definition needs the right to the unit. For results and for a
    /// removal, the right to the node will do too.
    pub(crate) fn run(&self, txn: &mut Transaction<'_>) -> Result<()> {
        let own = serf_health(&self.node);
        match txn.record::<Check>(&own.path())? {
            None => return Err(Error::failed("Missing node registration")),
            Some(holder) if holder.source != own.source => return Err(taken(&holder)),
            Some(_) => {}
        }
        let old = self.stored(txn)?;
        let defines = !self.only_results
            && !self.unit.is_empty()
            && old.clone().digest_without_results() != self.unit.clone().digest_without_results();
        if defines {
            let rest = |unit: &Unit| unit.clone().without_maintenance().digest_without_results();
            if rest(&old) == rest(&self.unit) {
                txn.use_reserve();
            }
            return self.define(txn, old);
        }
        if !txn.may(Right::Write, &paths::node(&self.node.node))? {
            let instance = old.instance.as_ref().ok_or(Error::PermissionDenied)?;
            txn.require_all(Right::Write, &paths::service(&instance.service))?;
        }
        txn.use_reserve();
        if self.unit.is_empty() {
            return match &old.instance {
                Some(instance) => erase_instance(txn, instance),
                None => old.checks.values().try_for_each(|check| erase_check(txn, check)),
            };
        }
        for (id, old) in old.checks {
            let Some(Check { status, output, .. }) = self.unit.checks.get(&id) else { continue };
            if (old.status, &old.output) != (*status, output) {
                save_check(txn, &Check { status: *status, output: output.clone(), ..old })?;
            }
        }
        Ok(())
    }

    fn stored(&self, txn: &mut Transaction<'_>) -> Result<Unit> {
        let (node, (kind, id)) = (&self.node.node, &self.id);
        let (mut instance, mut checks) = (None, Vec::new());
        if *kind == Kind::Check {
            checks.extend(txn.record::<Check>(&paths::check("", node, "", id))?);
        } else if let Some(stored) = on_node::<Instance>(txn, *kind, node, id)? {
            checks = txn.records(&stored.checks())?;
            instance = Some(stored.value);
        }
        let checks = checks.into_iter().map(|check| (check.id.clone(), check.value)).collect();
        Ok(Unit { instance, checks })
    }

    fn define(&self, txn: &mut Transaction<'_>, old: Unit) -> Result<()> {
        if let Some(mut instance) = self.unit.instance.clone() {
            if let Some(old) = old
                .instance
                .filter(|old| old.agent_tags.is_some() && old.agent_tags == instance.agent_tags)
            {
                instance.tags = old.tags;
            }
            put_instance(txn, &instance)?;
        }
        let mut surplus = old.checks.values().filter(|old| !self.unit.checks.contains_key(&old.id));
        surplus.try_for_each(|check| erase_check(txn, check))?;
        self.unit.checks.values().try_for_each(|check| put_check(txn, check.clone()))
    }
}

/// Returns the digest of each unit on `node`.
pub(crate) fn digests(txn: &mut Transaction<'_>, node: &str) -> Result<Vec<(UnitId, u64)>> {
    let mut units = BTreeMap::<UnitId, Unit>::new();
    for instance in all_on_node::<Instance>(txn, Kind::Service, node)? {
        let unit = units.entry((Kind::Service, instance.id.clone())).or_default();
        unit.instance = Some(instance.value);
    }
    for check in all_on_node::<Check>(txn, Kind::Check, node)? {
        if check.id != SERF_HEALTH {
            units
                .entry(Unit::id_of(&check))
                .or_default()
                .checks
                .insert(check.id.clone(), check.value);
        }
    }
    Ok(units.into_iter().map(|(id, unit)| (id, unit.digest())).collect())
}

/// Returns the check that stands for the living agent of `node`.
fn serf_health(node: &Node) -> Check {
    Check {
        node: node.node.clone(),
        id: SERF_HEALTH.to_owned(),
        name: "Serf Health Status".to_owned(),
        status: Status::Passing,
        output: "Agent alive and reachable".to_owned(),
        // The address tells apart two hosts that were copied from one image.
        source: Source::Lease { agent: node.id.clone(), address: node.address.clone() },
        deregister_after_ms: Some(NODE_REMOVED_AFTER.as_millis() as u64),
        ..Check::default()
    }
}

fn taken(Check { node, .. }: &Check) -> Error {
    let text = format!("Another agent has the node {node}; give this one another name with --node");
    Error::Refused(StatusCode::CONFLICT, text)
}
