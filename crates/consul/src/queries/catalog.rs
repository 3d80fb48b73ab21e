//! Answers the reads of `/v1/catalog/` and `/v1/health/`. A list leaves out the records that the
//! user may not read.
//!
//! Each query reads no more keys than it needs, because a change of any key that it has read wakes
//! the clients that block on it.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use super::{NodeFilter, Selection, json};
use crate::error::Result;
use crate::state::catalog::{all_on_node, may_check};
use crate::state::paths::{self, CHECKS, Kind, NODES, SERVICES};
use crate::state::records::{Check, Instance, Node, Status};
use crate::storage::{Right, Stored, Transaction};

impl NodeFilter {
    fn matches(&self, node: &Node) -> bool {
        let has = |(key, value)| node.meta.as_ref().and_then(|meta| meta.get(key)) == Some(value);
        self.0.iter().all(has)
    }

    /// Whether the node with the name `node` matches the filter. An empty filter does not read the
    /// node, so that the query does not depend on it.
    fn admits(&self, txn: &mut Transaction<'_>, node: &str) -> Result<bool> {
        Ok(self.0.is_empty()
            || txn.record::<Node>(&paths::node(node))?.is_some_and(|node| self.matches(&node)))
    }
}

/// An instance with its node. `checks` is empty unless [`select_checked`] has filled it with the
/// checks of both.
pub(super) struct Entry {
    pub(super) instance: Stored<Instance>,
    pub(super) node: Stored<Node>,
    checks: Vec<Stored<Check>>,
}

impl Entry {
    /// Returns the worst status of the checks. An instance without checks passes.
    pub(super) fn status(&self) -> Status {
        self.checks.iter().map(|check| check.status).max().unwrap_or(Status::Passing)
    }
}

/// Returns the selected instances with their nodes, but without checks. Returns none if the user
/// may not read the service.
fn select(txn: &mut Transaction<'_>, selection: &Selection) -> Result<Vec<Entry>> {
    let prefix = paths::service(&selection.service);
    let mut entries = Vec::new();
    if !txn.may_all(Right::Read, &prefix)? {
        return Ok(entries);
    }
    for instance in txn.records::<Instance>(&prefix)? {
        if selection.tags.iter().all(|tag| instance.has_tag(tag))
            && let Some(node) = txn.record::<Node>(&paths::node(&instance.node))?
            && selection.nodes.matches(&node)
        {
            entries.push(Entry { instance, node, checks: Vec::new() });
        }
    }
    Ok(entries)
}

/// Returns the selected instances with their nodes, and with the checks of both.
pub(super) fn select_checked(
    txn: &mut Transaction<'_>,
    selection: &Selection,
) -> Result<Vec<Entry>> {
    let mut entries = select(txn, selection)?;
    if entries.is_empty() {
        return Ok(entries);
    }
    let mut checks = BTreeMap::<String, Vec<_>>::new();
    for check in txn.records::<Check>(&paths::checks_of_service(&selection.service))? {
        let owner = paths::checks_of(&check.service_name, &check.node, &check.service_id);
        checks.entry(owner).or_default().push(check);
    }
    for entry in &mut entries {
        entry.checks = txn.records(&paths::checks_of("", &entry.node.node, ""))?;
        entry.checks.extend(json::serf_health(&entry.node));
        entry.checks.extend(checks.remove(&entry.instance.checks()).unwrap_or_default());
    }
    Ok(entries)
}

/// Answers `/v1/catalog/service/`.
pub(super) fn instances(
    txn: &mut Transaction<'_>,
    selection: &Selection,
    datacenter: &str,
) -> Result<Value> {
    let render = |entry: &Entry| json::catalog_entry(&entry.instance, &entry.node, datacenter);
    Ok(select(txn, selection)?.iter().map(render).collect())
}

/// Answers `/v1/health/service/`.
pub(super) fn health(
    txn: &mut Transaction<'_>,
    selection: &Selection,
    only_passing: bool,
    datacenter: &str,
) -> Result<Value> {
    let render = |Entry { instance, node, checks }: &Entry| {
        let check = |check: &Stored<Check>| {
            json::check(check, if check.service_id.is_empty() { &[] } else { &instance.tags })
        };
        // The object is built directly, because `json!` would copy each part.
        Value::from_iter([
            ("Node", json::node(node, datacenter)),
            ("Service", json::instance(instance)),
            ("Checks", checks.iter().map(check).collect()),
        ])
    };
    let entries = select_checked(txn, selection)?;
    Ok(entries
        .iter()
        .filter(|entry| !only_passing || entry.status() == Status::Passing)
        .map(render)
        .collect())
}

/// Returns the name of each service, with the tags of all its instances on the matching nodes.
pub(super) fn services(txn: &mut Transaction<'_>, nodes: &NodeFilter) -> Result<Value> {
    let mut services = BTreeMap::<String, BTreeSet<String>>::new();
    for instance in txn.records::<Instance>(SERVICES)? {
        if may_read(txn, &instance)? && nodes.admits(txn, &instance.node)? {
            services.entry(instance.value.service).or_default().extend(instance.value.tags);
        }
    }
    Ok(json!(services))
}

pub(super) fn nodes(
    txn: &mut Transaction<'_>,
    filter: &NodeFilter,
    datacenter: &str,
) -> Result<Value> {
    let mut nodes = Vec::new();
    for node in txn.records::<Node>(NODES)? {
        if filter.matches(&node) && txn.may(Right::Read, &paths::node(&node.node))? {
            nodes.push(json::node(&node, datacenter));
        }
    }
    Ok(nodes.into())
}

/// Returns a node, or `None` if it is missing or the user may not read it.
pub(super) fn readable_node(txn: &mut Transaction<'_>, name: &str) -> Result<Option<Stored<Node>>> {
    let path = paths::node(name);
    if txn.may(Right::Read, &path)? { txn.record(&path) } else { Ok(None) }
}

/// Answers `/v1/catalog/node/` if `is_by_id` is set, and otherwise `/v1/catalog/node-services/`.
pub(super) fn node(
    txn: &mut Transaction<'_>,
    name: &str,
    is_by_id: bool,
    datacenter: &str,
) -> Result<Value> {
    let Some(node) = readable_node(txn, name)? else {
        return Ok(if is_by_id { Value::Null } else { json!({"Node": null, "Services": null}) });
    };
    let instances = instances_of_node(txn, name)?;
    let rendered = instances.iter().map(|instance| (instance.id.clone(), json::instance(instance)));
    let services: Value = match is_by_id {
        true => Map::from_iter(rendered).into(),
        false => rendered.map(|(_, instance)| instance).collect(),
    };
    Ok(json!({"Node": json::node(&node, datacenter), "Services": services}))
}

/// Returns the instances on `node` that the user may read.
pub(super) fn instances_of_node(
    txn: &mut Transaction<'_>,
    node: &str,
) -> Result<Vec<Stored<Instance>>> {
    let mut readable = Vec::new();
    for instance in all_on_node::<Instance>(txn, Kind::Service, node)? {
        if may_read(txn, &instance)? {
            readable.push(instance);
        }
    }
    Ok(readable)
}

fn may_read(txn: &Transaction<'_>, instance: &Instance) -> Result<bool> {
    txn.may_all(Right::Read, &paths::service(&instance.service))
}

pub(super) fn checks_of_service(
    txn: &mut Transaction<'_>,
    name: &str,
    nodes: &NodeFilter,
) -> Result<Value> {
    let checks = txn.records(&paths::checks_of_service(name))?;
    render_checks(txn, checks, nodes).map(Value::from)
}

pub(super) fn checks_of_node(txn: &mut Transaction<'_>, name: &str) -> Result<Vec<Value>> {
    let mut checks = all_on_node(txn, Kind::Check, name)?;
    checks.extend(txn.record(&paths::node(name))?.as_ref().and_then(json::serf_health));
    render_checks(txn, checks, &NodeFilter::default())
}

/// Returns the checks whose status has the name `state`, or all checks if `state` is `any`.
pub(super) fn checks_in_state(
    txn: &mut Transaction<'_>,
    state: &str,
    nodes: &NodeFilter,
) -> Result<Value> {
    let mut checks = txn.records::<Check>(CHECKS)?;
    checks.extend(txn.records(NODES)?.iter().filter_map(json::serf_health));
    checks.retain(|check| state == "any" || check.status.name() == state);
    render_checks(txn, checks, nodes).map(Value::from)
}

/// Renders checks as JSON, sorted by node and ID, each with the tags of its instance. Leaves out
/// the checks that the user may not read, and those on nodes that do not match `nodes`.
pub(super) fn render_checks(
    txn: &mut Transaction<'_>,
    mut checks: Vec<Stored<Check>>,
    nodes: &NodeFilter,
) -> Result<Vec<Value>> {
    checks.sort_by(|a, b| (&a.node, &a.id).cmp(&(&b.node, &b.id)));
    // The tags by service prefix and instance path. Each service is read as one range, because a
    // blocking query would need a watch for each of thousands of single keys.
    let mut tags = BTreeMap::<String, BTreeMap<String, Vec<String>>>::new();
    let mut rendered = Vec::new();
    for check in &checks {
        if !may_check(txn, Right::Read, check)? || !nodes.admits(txn, &check.node)? {
            continue;
        }
        let Some(service) = check.service() else {
            rendered.push(json::check(check, &[]));
            continue;
        };
        if !tags.contains_key(&service) {
            let instances = txn.records::<Instance>(&service)?.into_iter();
            tags.insert(
                service.clone(),
                instances.map(|instance| (instance.path(), instance.value.tags)).collect(),
            );
        }
        let instance = paths::instance(&check.service_name, &check.node, &check.service_id);
        rendered.push(json::check(check, tags[&service].get(&instance).map_or(&[], Vec::as_slice)));
    }
    Ok(rendered)
}
