//! What an agent and the members tell each other, and how that changes the catalog.
//!
//! An agent owns its node. Its lease is the TTL of the node's check `serfHealth`, so a dead host
//! fails its services and ends its sessions in the same way as any other check. The response to
//! each [`Renewal`] has a digest of each *unit* on the node, and the agent sends an [`Update`] for
//! each that differs from its own. That one rule mends lost requests, late ones, and restores.
//!
//! An agent's token may expire or be revoked by mistake, which should not take its host out of DNS
//! at once. So the agent also sends a *secret*, whose hash is its node's ID. For an hour, the
//! secret alone renews a lease that is still running, and changes statuses. It cannot create or
//! revive a node, so removing the node ends that hour.

use std::collections::BTreeMap;
use std::time::Duration;

use http::StatusCode;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::catalog::{
    Change, all_on_node, erase_check, erase_instance, maintenance, on_node, put_check,
    put_instance, put_node, save_check,
};
use super::paths::{self, Kind};
use super::records::{Check, Instance, Node, Source, Status, uuid};
use super::sessions::SERF_HEALTH;
use super::{removals, timers};
use crate::error::{Error, Result};
use crate::storage::{Record, Right, Transaction};

/// After this time without its agent a node is removed, as in Consul.
const NODE_REMOVED_AFTER: Duration = Duration::from_secs(72 * 60 * 60);

/// For how long a node outlasts its agent's token.
const TOKEN_GRACE: Duration = Duration::from_secs(60 * 60);

/// The digest of an instance that is [removed](removals), but may return.
pub(crate) const REMOVED_DIGEST: u64 = 0;

/// The output of a `serfHealth` that passes without a valid token.
const TOKEN_LOST: &str = "The agent's token is refused, so this node fails within an hour";

/// The output of a `serfHealth` that is critical.
pub(crate) const LEASE_ENDED: &str = "The agent has not renewed its lease";

/// The URLs of Consul's API on each member, by its ID. A member that has not told them has none.
pub(crate) type MemberUrls = BTreeMap<u64, Vec<String>>;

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

    /// Whether both units have a check with the same ID.
    pub(crate) fn shares_check_id_with(&self, other: &Unit) -> bool {
        self.checks.keys().any(|id| other.checks.contains_key(id))
    }

    /// Returns a hash of the unit, without the tags if others may change them.
    pub(crate) fn digest(mut self) -> u64 {
        if let Some(instance) = &mut self.instance
            && instance.enable_tag_override
        {
            instance.tags.clear();
        }
        hash_of(&self)
    }

    /// As [`Unit::digest`], without what changes with the unit's health.
    fn digest_of_definition(mut self) -> u64 {
        self.checks.retain(|_, check| check.source != Source::Maintenance);
        for check in self.checks.values_mut() {
            (check.status, check.output, check.removed_ms) = Default::default();
        }
        self.instance.iter_mut().for_each(|instance| instance.removed_ms = None);
        self.digest()
    }

    fn is_removed(&self) -> bool {
        self.instance.as_ref().is_some_and(Record::is_hidden)
    }

    /// Returns what a token needs a right to, in order to read or change this unit on `node`.
    pub(crate) fn scope(&self, node: &str) -> Scope {
        match &self.instance {
            Some(instance) => Scope::Service(instance.service.clone()),
            None => Scope::Node(node.to_owned()),
        }
    }
}

pub(crate) fn hash_of(record: &impl Serialize) -> u64 {
    let json = serde_json::to_vec(record).expect("a record can be written as JSON");
    u64::from_be_bytes(*digest(&SHA256, &json).as_ref().first_chunk().expect("it has 32 bytes"))
}

/// A node with its own checks, or a service with its instances and their checks.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum Scope {
    Node(String),
    Service(String),
}

/// What a token may do within a [`Scope`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Rights {
    pub(crate) may_read: bool,
    pub(crate) may_write: bool,
}

/// An agent's question about the token that it sends along. The response has the [`Rights`] for
/// each scope.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct PermissionQuery {
    pub(crate) scopes: Vec<Scope>,
    /// Whether a scope that the token may not write is a refusal, which the audit log records.
    pub(crate) is_for_write: bool,
}

impl PermissionQuery {
    pub(crate) fn run(&self, txn: &Transaction<'_>) -> Result<Vec<Rights>> {
        let may = |right, scope: &Scope| match scope {
            Scope::Node(name) => txn.may(right, &paths::node(name)),
            Scope::Service(name) => txn.may_all(right, &paths::service(name)),
        };
        let mut all = Vec::new();
        for scope in &self.scopes {
            let may_read = may(Right::Read, scope)?;
            let may_write = may(Right::Write, scope)?;
            if self.is_for_write && !may_write {
                return Err(Error::PermissionDenied);
            }
            all.push(Rights { may_read, may_write });
        }
        Ok(all)
    }
}

/// The agent that sends a request.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Sender {
    pub(crate) node: Node,
    pub(crate) secret: String,
}

impl std::fmt::Debug for Sender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sender").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Sender {
    /// Returns the node ID that follows from the secret.
    pub(crate) fn id(&self) -> String {
        let hash = digest(&SHA256, self.secret.as_bytes());
        uuid(u128::from_be_bytes(*hash.as_ref().first_chunk().expect("it has 32 bytes")))
    }

    /// Returns the check that stands for this agent while it lives.
    fn serf_health(&self) -> Check {
        // The address tells apart two hosts that were copied from one image.
        let address = self.node.address.clone();
        let agent = self.id();
        Check {
            node: self.node.node.clone(),
            id: SERF_HEALTH.to_owned(),
            name: "Serf Health Status".to_owned(),
            status: Status::Passing,
            output: "Agent alive and reachable".to_owned(),
            source: Source::Lease { agent, address, token_lost_ms: None },
            deregister_after_ms: Some(NODE_REMOVED_AFTER.as_millis() as u64),
            ..Check::default()
        }
    }

    /// Returns the node's `serfHealth`, if it is that of any agent.
    fn holder(&self, txn: &mut Transaction<'_>) -> Result<Option<Check>> {
        let stored = txn.record::<Check>(&paths::check("", &self.node.node, "", SERF_HEALTH))?;
        let check = stored.map(|stored| stored.value);
        Ok(check.filter(|check| matches!(check.source, Source::Lease { .. })))
    }

    /// Whether `holder` is the `serfHealth` of this agent.
    fn owns(&self, holder: &Check) -> bool {
        let Source::Lease { agent, address, .. } = &holder.source else { return false };
        *agent == self.id() && *address == self.node.address
    }

    /// Returns this agent's `serfHealth` and its lease. Fails unless the lease is running, and was
    /// started with this agent's secret.
    pub(crate) fn prove(&self, txn: &mut Transaction<'_>) -> Result<(Check, i64)> {
        let Some(holder) = self.holder(txn)? else { return Err(Error::PermissionDenied) };
        if !self.owns(&holder) {
            return Err(Error::PermissionDenied);
        }

        // The secret alone must not revive a node that has failed.
        let lease = timers::lease(txn, &holder.path())?.ok_or(Error::PermissionDenied)?;
        Ok((holder, lease))
    }

    /// Removes the agent's node, unless another agent has that name. The removal needs the right to
    /// write the node.
    pub(crate) fn leave(&self, txn: &mut Transaction<'_>) -> Result<()> {
        match self.holder(txn)? {
            Some(holder) if !self.owns(&holder) => Ok(()),
            _ => Change::RemoveNode(self.node.node.clone()).run(txn),
        }
    }
}

/// An agent's request to keep its node alive, or to create it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Renewal {
    pub(crate) sender: Sender,
    /// Whether a node that has failed becomes healthy again. The agent first sends its statuses, so
    /// that DNS does not name the instances that have died meanwhile.
    pub(crate) revives: bool,
    #[serde(flatten)]
    pub(crate) expected: Expected,
}

/// What an agent's files count on. The agent joins no cluster that differs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Expected {
    pub(crate) needs_authentication: bool,
    pub(crate) datacenter: Option<String>,
    pub(crate) domain: Option<String>,
}

/// The response to a [`Renewal`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Renewed {
    /// Whether `serfHealth` passes.
    pub(crate) is_alive: bool,
    /// Whether the lease was running before this renewal.
    pub(crate) was_alive: bool,
    /// If the agent's token is refused, for how many more seconds its secret renews the lease.
    pub(crate) grace_seconds: Option<u64>,
    pub(crate) cluster: ClusterFacts,
    pub(crate) members: MemberUrls,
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
#[derive(Clone, Copy)]
pub(crate) enum NodeLease {
    /// The caller has to renew the lease with this ID. See [`Renewed`] for `grace_seconds`.
    Running {
        id: i64,
        grace_seconds: Option<u64>,
    },
    Started,
    Ended,
}

impl Renewal {
    /// Gives the node to the agent, unless another one holds it. `ended` is a lease that the caller
    /// has failed to renew. It counts as ended, although the store may still have it.
    pub(crate) fn run(
        &self,
        txn: &mut Transaction<'_>,
        ttl: Duration,
        ended: Option<i64>,
    ) -> Result<NodeLease> {
        let Renewal { sender, revives, .. } = self;
        txn.require(Right::Write, &paths::node(&sender.node.node))?;

        let check = sender.serf_health();
        let path = check.path();
        let lease = timers::lease(txn, &path)?.filter(|lease| Some(*lease) != ended);
        let holder = sender.holder(txn)?;
        put_node(txn, &sender.node, false)?;

        if let Some(holder) = holder {
            txn.use_reserve();
            match lease {
                Some(_) if !sender.owns(&holder) => return Err(taken(&holder)),
                Some(id) => {
                    // The agent has a valid token again, which ends the period of grace.
                    if holder.source != check.source {
                        save_check(txn, &check)?;
                    }
                    return Ok(NodeLease::Running { id, grace_seconds: None });
                }
                // The agent has sent its statuses since the lease has ended.
                None if *revives && sender.owns(&holder) => {}
                // The sender gets the node, but it stays failed, because the statuses may be old.
                None => {
                    let output = LEASE_ENDED.to_owned();
                    put_check(txn, Check { status: Status::Critical, output, ..check })?;
                    return Ok(NodeLease::Ended);
                }
            }
        }

        // No agent has held the node before, or the node revives.
        put_check(txn, check)?;
        timers::start(txn, &path, ttl.as_millis() as u64).map(|()| NodeLease::Started)
    }

    /// As [`Renewal::run`], for an agent whose token is refused. The first call begins the hour.
    pub(crate) fn run_without_token(
        &self,
        txn: &mut Transaction<'_>,
        ttl: Duration,
    ) -> Result<NodeLease> {
        let (mut check, id) = self.sender.prove(txn)?;
        let Source::Lease { token_lost_ms, .. } = &mut check.source else {
            unreachable!("a holder has a lease")
        };

        let now_ms = txn.time_ms()?;
        let elapsed = Duration::from_millis(now_ms.saturating_sub(token_lost_ms.unwrap_or(now_ms)));
        if token_lost_ms.is_none() {
            *token_lost_ms = Some(now_ms);
            txn.use_reserve();
            save_check(txn, &Check { output: TOKEN_LOST.to_owned(), ..check })?;
        }

        // The token may have ended one TTL before its first refusal, and the lease lasts for
        // another after its last renewal. A third allows for the leader to fail the node.
        let rest = TOKEN_GRACE.checked_sub(elapsed + 3 * ttl).ok_or(Error::PermissionDenied)?;
        Ok(NodeLease::Running { id, grace_seconds: Some(rest.as_secs()) })
    }
}

/// An agent's request to make one unit in the catalog equal to its own.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Update {
    pub(crate) sender: Sender,
    #[serde(rename = "ID")]
    pub(crate) id: UnitId,
    pub(crate) unit: Unit,
    /// Whether the instance has been critical for too long. `unit` is empty then.
    pub(crate) is_removed: bool,
    /// Whether to take only the unit's health, and no new definition. That still works when the
    /// unit's token has expired, or the store is full.
    pub(crate) only_health: bool,
}

impl Update {
    /// Makes the change. A new definition needs the right to the unit. For its health and for its
    /// removal, the right to the node will do too, and the reserve pays.
    pub(crate) fn run(&self, txn: &mut Transaction<'_>) -> Result<()> {
        match self.sender.holder(txn)? {
            None => return Err(Error::failed("Missing node registration")),
            Some(holder) if !self.sender.owns(&holder) => return Err(taken(&holder)),
            Some(_) => {}
        }

        let mut old = self.stored(txn)?;
        let has_same_definition =
            old.clone().digest_of_definition() == self.unit.clone().digest_of_definition();
        let is_removal = self.unit.is_empty();
        if !has_same_definition && !self.only_health && !is_removal {
            return self.define(txn, old);
        }

        // What follows checks no rights, so this is the only check.
        self.require_node_or_service(txn, &old)?;
        txn.use_reserve();
        if is_removal {
            return self.remove(txn, old);
        }

        // The agent has an instance that the catalog hides as removed, so the instance returns.
        if let Some(instance) = old.instance.clone().filter(Record::is_hidden) {
            // An old definition must not return in place of a new one.
            if !has_same_definition {
                return Ok(());
            }
            removals::mark(txn, instance, None)?;
            old = self.stored(txn)?;
        }
        self.update_health(txn, &old)
    }

    /// Fails unless the user may write the sender's node, or the service of the `stored` unit.
    fn require_node_or_service(&self, txn: &Transaction<'_>, stored: &Unit) -> Result<()> {
        if txn.may(Right::Write, &paths::node(&self.sender.node.node))? {
            return Ok(());
        }
        match &stored.instance {
            Some(instance) => txn.require_all(Right::Write, &paths::service(&instance.service)),
            None => Err(Error::PermissionDenied),
        }
    }

    /// Deletes the unit. A critical instance is only hidden, so that it needs no room to return.
    fn remove(&self, txn: &mut Transaction<'_>, old: Unit) -> Result<()> {
        match old.instance {
            Some(instance) if !self.is_removed => erase_instance(txn, &instance),
            Some(instance) if instance.is_hidden() => Ok(()),
            Some(instance) => removals::mark(txn, instance, Some(txn.time_ms()?)),
            None => old.checks.values().try_for_each(|check| erase_check(txn, check)),
        }
    }

    /// Takes the statuses of the checks that exist, and the begin or the end of a maintenance.
    fn update_health(&self, txn: &mut Transaction<'_>, old: &Unit) -> Result<()> {
        let is_maintenance = |check: &Check| check.source == Source::Maintenance;
        // Old checks stay until their successors are defined, or the instance would be unchecked.
        let awaits_checks = self
            .unit
            .checks
            .values()
            .any(|new| !is_maintenance(new) && !old.checks.contains_key(&new.id));
        for check in old.checks.values() {
            match self.unit.checks.get(&check.id) {
                Some(Check { status, output, notes, .. }) => {
                    let notes = if is_maintenance(check) { notes } else { &check.notes }.clone();
                    let new =
                        Check { status: *status, output: output.clone(), notes, ..check.clone() };
                    if new != *check {
                        save_check(txn, &new)?;
                    }
                }
                None if is_maintenance(check) || !awaits_checks => erase_check(txn, check)?,
                None => {}
            }
        }

        // A maintenance is the only check that may be new. Its record is made here, and only the
        // reason comes from the agent, so no definition gets in without the right to it.
        let begun = maintenance(&self.sender.node.node, old.instance.as_ref(), "");
        let Some(Check { notes, .. }) = self.unit.checks.get(&begun.id) else { return Ok(()) };
        let entry = Kind::Check.entry(&begun.node, &begun.id);
        if Unit::id_of(&begun) == self.id && txn.get(&entry)?.is_none() {
            txn.put(&entry, begun.path());
            save_check(txn, &Check { notes: notes.clone(), ..begun })?;
        }
        Ok(())
    }

    /// Returns the unit as the catalog has it.
    fn stored(&self, txn: &mut Transaction<'_>) -> Result<Unit> {
        let node = &self.sender.node.node;
        let (kind, id) = &self.id;
        let mut instance = None;
        let mut checks = Vec::new();
        if *kind == Kind::Check {
            checks.extend(txn.record::<Check>(&paths::check("", node, "", id))?);
        } else if let Some(stored) = on_node::<Instance>(txn, *kind, node, id)? {
            checks = txn.records(&stored.checks())?;
            instance = Some(stored.value);
        }
        let checks = checks.into_iter().map(|check| (check.id.clone(), check.value)).collect();
        Ok(Unit { instance, checks })
    }

    /// Replaces the unit `old`. [`put_instance`] and [`put_check`] check the user's rights.
    fn define(&self, txn: &mut Transaction<'_>, old: Unit) -> Result<()> {
        if let Some(mut instance) = self.unit.instance.clone() {
            // The tags that others have set stay for as long as the agent's own are unchanged.
            if let Some(old) = old.instance
                && old.agent_tags.is_some()
                && old.agent_tags == instance.agent_tags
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
    // The agent has to see its removed instances, in order to delete them.
    txn.is_query = false;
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
    let digest = |unit: Unit| if unit.is_removed() { REMOVED_DIGEST } else { unit.digest() };
    Ok(units.into_iter().map(|(id, unit)| (id, digest(unit))).collect())
}

fn taken(Check { node, .. }: &Check) -> Error {
    let text = format!("Another agent has the node {node}; give this one another name with --node");
    Error::Refused(StatusCode::CONFLICT, text)
}
