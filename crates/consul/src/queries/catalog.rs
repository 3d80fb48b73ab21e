//! Answers the reads of `/v1/catalog/` and `/v1/health/`. A list leaves out the records that the
//! user may not read.
//!
//! Each query reads no more keys than it needs, because a change of any key that it has read wakes
//! the clients that block on it.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::iter::{once, once_with};
use std::net::IpAddr;
use std::rc::Rc;

use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use super::json::{Array, Object};
use super::{NodeFilter, Page, Selection, json};
use crate::error::Result;
use crate::filter::{Filter, TermResults};
use crate::state::catalog::{all_on_node, may_check};
use crate::state::paths::{self, CHECKS, Kind, NODES, SERVICES};
use crate::state::records::{Check, Instance, Node, Status};
use crate::storage::{Group, Right, Stored, Transaction, Wanted};

/// The memory of a string in a set or a map, without its bytes.
const TEXT_BYTES: usize = 64;

/// The memory of a set with few strings, and its place in a map.
const SET_BYTES: usize = 384;

impl NodeFilter {
    fn matches(&self, node: &Node) -> bool {
        let has = |(key, value)| node.meta.as_ref().and_then(|meta| meta.get(key)) == Some(value);
        self.0.iter().all(has)
    }

    /// Whether the node with the name `node` matches the filter, as far as the user can tell. An
    /// empty filter does not read the node, so that the query does not depend on it.
    fn admits(&self, txn: &mut Transaction<'_>, node: &str) -> Result<bool> {
        Ok(self.0.is_empty() || readable_node(txn, node)?.is_some_and(|node| self.matches(&node)))
    }
}

/// Whether a query needs the checks of its instances and nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Checks {
    Read,
    Skip,
}

/// An instance with its node and its own checks.
pub(crate) struct Entry {
    pub(crate) instance: Stored<Instance>,
    pub(crate) host: Rc<Host>,
    checks: Vec<Stored<Check>>,
}

impl Entry {
    /// Returns the worst status of the checks of the instance and its node.
    pub(crate) fn status(&self) -> Status {
        worst_status(&self.checks).max(self.host.status)
    }

    /// The checks of the node and of the instance, as far as the user may see them.
    pub(crate) fn checks(&self) -> impl Iterator<Item = &Stored<Check>> {
        self.host.checks.iter().chain(&self.checks)
    }

    /// Renders the checks of the instance, with these `tags`.
    fn own_checks(&self, tags: &[String]) -> impl Iterator<Item = Value> + Clone {
        self.checks.iter().map(|check| json::check(check, tags))
    }

    /// Renders the instance's parts of the entry in `/v1/health/service/`, if `filter` tests them.
    fn health_parts(&self, filter: &Filter, tags: &[String]) -> impl Iterator<Item = Value> {
        let service = filter
            .tests("Service")
            .then(|| json!({"Service": json::instance(&self.instance, tags)}));
        let no_checks =
            (self.checks.is_empty() && self.host.checks.is_empty()).then(|| json!({"Checks": []}));
        let checks = filter.tests("Checks").then(|| self.own_checks(tags)).into_iter().flatten();
        service.into_iter().chain(no_checks).chain(checks.map(|check| json!({"Checks": [check]})))
    }
}

/// Keeps the entries that match. Entries on one node follow each other, so `test_node` is called
/// once for each node. `matches` gets its results, and the instance's relevant tags.
fn retain_entries(
    entries: &mut Vec<Entry>,
    filter: &Filter,
    test_node: impl Fn(&Host) -> Result<TermResults>,
    matches: impl Fn(&Entry, &TermResults, &[String]) -> Result<bool>,
) -> Result<()> {
    let mut host: Option<Rc<Host>> = None;
    let mut of_node = TermResults::default();
    filter.retain_if(entries, |entry| {
        if !host.as_ref().is_some_and(|host| Rc::ptr_eq(host, &entry.host)) {
            of_node = test_node(&entry.host)?;
            host = Some(Rc::clone(&entry.host));
        }
        matches(entry, &of_node, &filter.relevant_tags(&entry.instance.tags)?)
    })
}

/// Returns the worst status of `checks`. Without any, the status is passing.
fn worst_status(checks: &[Stored<Check>]) -> Status {
    checks.iter().map(|check| check.status).max().unwrap_or(Status::Passing)
}

/// A node with its own checks, as the user may see them. Its instances share it.
pub(crate) struct Host {
    pub(crate) node: Stored<Node>,
    checks: Vec<Stored<Check>>,
    /// The worst status of the node's checks, also of those that the user may not see.
    status: Status,
}

impl Host {
    fn rendered_checks(&self) -> impl Iterator<Item = Value> + Clone {
        self.checks.iter().map(|check| json::check(check, &[]))
    }

    /// Renders the node's parts of an entry in `/v1/health/service/`, if `filter` tests them.
    fn health_parts(&self, filter: &Filter, datacenter: &str) -> impl Iterator<Item = Value> {
        let node =
            filter.tests("Node").then(|| json!({"Node": json::node(&self.node, datacenter)}));
        let checks = filter.tests("Checks").then(|| self.rendered_checks()).into_iter().flatten();
        node.into_iter().chain(checks.map(|check| json!({"Checks": [check]})))
    }

    /// Reads a node. A user who may not read the node gets only its name and its address, without
    /// which the instances on it could not be reached.
    fn read(txn: &mut Transaction<'_>, name: &str, wanted: Checks) -> Result<Option<Rc<Host>>> {
        let path = paths::node(name);
        let Some(mut node) = txn.record::<Node>(&path)? else { return Ok(None) };
        let mut checks = Vec::new();
        if wanted == Checks::Read {
            checks = txn.records(&paths::checks_of("", name, ""))?;
            checks.extend(json::serf_health(&node));
        }
        let status = worst_status(&checks);
        if !txn.may(Right::Read, &path)? {
            let Node { node: name, address, .. } = std::mem::take(&mut node.value);
            node.value = Node { node: name, address, ..Node::default() };
            checks.clear();
        }
        Ok(Some(Rc::new(Host { node, checks, status })))
    }
}

/// Returns the selected instances with their nodes. Returns none if the user may not read the
/// service.
pub(crate) fn select(
    txn: &mut Transaction<'_>,
    selection: &Selection,
    wanted: Checks,
) -> Result<Vec<Entry>> {
    let prefix = paths::service(&selection.service);
    let mut entries = Vec::new();
    if !txn.may_all(Right::Read, &prefix)? {
        return Ok(entries);
    }

    // The instances are ordered by node, so each node is read once. `host` is that of the last
    // instance, or `None` if that node is missing or not selected.
    let mut last_path = String::new();
    let mut host = None;
    for instance in txn.records::<Instance>(&prefix)? {
        if !selection.tags.iter().all(|tag| instance.has_tag(tag)) {
            continue;
        }
        let path = paths::node(&instance.node);
        if path != last_path {
            last_path = path;
            let found = Host::read(txn, &instance.node, wanted)?;
            host = found.filter(|host| selection.nodes.matches(&host.node));
        }
        if let Some(host) = &host {
            entries.push(Entry { instance, host: Rc::clone(host), checks: Vec::new() });
        }
    }

    if wanted == Checks::Read && !entries.is_empty() {
        let mut checks = BTreeMap::<String, Vec<_>>::new();
        for check in txn.records::<Check>(&paths::checks_of_service(&selection.service))? {
            let owner = paths::checks_of(&check.service_name, &check.node, &check.service_id);
            checks.entry(owner).or_default().push(check);
        }
        for entry in &mut entries {
            entry.checks = checks.remove(&entry.instance.checks()).unwrap_or_default();
        }
    }
    Ok(entries)
}

/// Answers `/v1/catalog/service/`.
pub(super) fn instances(
    txn: &mut Transaction<'_>,
    filter: &Filter,
    selection: &Selection,
    datacenter: &str,
) -> Result<Page> {
    let mut entries = select(txn, selection, Checks::Skip)?;
    retain_entries(
        &mut entries,
        filter,
        |host| filter.test_shared(once(json::catalog_node(&host.node, datacenter))),
        |entry, of_node, tags| {
            filter.matches_with(of_node, once(json::catalog_instance(&entry.instance, tags)))
        },
    )?;

    let render = |entry: &Entry| json::catalog_entry(&entry.instance, &entry.host.node, datacenter);
    Page::render(txn, &Array(entries.iter().map(render)))
}

/// Answers `/v1/health/service/`.
pub(super) fn health(
    txn: &mut Transaction<'_>,
    filter: &Filter,
    selection: &Selection,
    only_passing: bool,
    datacenter: &str,
) -> Result<Page> {
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Health<C> {
        checks: C,
        node: Value,
        service: Value,
    }
    let mut entries = select(txn, selection, Checks::Read)?;
    entries.retain(|entry| !only_passing || entry.status() == Status::Passing);
    retain_entries(
        &mut entries,
        filter,
        |host| filter.test_shared(host.health_parts(filter, datacenter)),
        |entry, of_node, tags| filter.matches_with(of_node, entry.health_parts(filter, tags)),
    )?;

    let rendered = entries.iter().map(|entry| Health {
        checks: Array(entry.host.rendered_checks().chain(entry.own_checks(&entry.instance.tags))),
        node: json::node(&entry.host.node, datacenter),
        service: json::instance(&entry.instance, &entry.instance.tags),
    });
    Page::render(txn, &Array(rendered))
}

/// Returns the name of each service, with the tags of all its instances on the matching nodes.
pub(super) fn services(
    txn: &mut Transaction<'_>,
    filter: &Filter,
    nodes: &NodeFilter,
    datacenter: &str,
) -> Result<Page> {
    let mut services = BTreeMap::<String, BTreeSet<String>>::new();
    // For each node: whether it matches `nodes`, and the filter's results on its fields.
    let mut tested_nodes = BTreeMap::new();
    let reads_nodes =
        !nodes.0.is_empty() || filter.fields().any(|field| !field.starts_with("Service"));
    let untested = (true, TermResults::default());
    let no_node = Node::default();

    // The answer is small even for a large catalog, whose instances need not fit into memory.
    let visit = |txn: &mut Transaction<'_>, instance: Stored<Instance>, _| {
        if !may_read(txn, &instance)? {
            return Ok(0);
        }

        let mut kept_bytes = 0;
        if reads_nodes && !tested_nodes.contains_key(&instance.node) {
            kept_bytes += 2 * TEXT_BYTES + instance.node.len() + filter.fields().count();
            let host = Host::read(txn, &instance.node, Checks::Skip)?;
            let node = host.as_ref().map_or(&no_node, |host| &host.node);
            let results = filter.test_shared(once_with(|| json::catalog_node(node, datacenter)))?;
            tested_nodes.insert(instance.node.clone(), (nodes.matches(node), results));
        }

        let (is_on_wanted_node, of_node) = tested_nodes.get(&instance.node).unwrap_or(&untested);
        let tags = filter.relevant_tags(&instance.tags)?;
        let own = once_with(|| json::catalog_instance(&instance, &tags));
        if *is_on_wanted_node && filter.matches_with(of_node, own)? {
            let Instance { service, tags, .. } = instance.value;
            let known = services.entry(service).or_insert_with_key(|name| {
                kept_bytes += SET_BYTES + name.len();
                BTreeSet::new()
            });
            for tag in tags {
                let bytes = TEXT_BYTES + tag.len();
                kept_bytes += if known.insert(tag) { bytes } else { 0 };
            }
        }
        Ok(kept_bytes)
    };
    if nodes.0.is_empty() && filter.fields().next().is_none() {
        txn.for_each_indexed(Wanted::OneOfEachGroup, visit)?;
    } else {
        txn.for_each_record(SERVICES, visit)?;
    }
    Page::render(txn, &services)
}

pub(super) fn nodes(
    txn: &mut Transaction<'_>,
    filter: &Filter,
    wanted: &NodeFilter,
    datacenter: &str,
) -> Result<Page> {
    let mut nodes = Vec::new();
    for node in txn.records::<Node>(NODES)? {
        if wanted.matches(&node) && txn.may(Right::Read, &paths::node(&node.node))? {
            nodes.push(node);
        }
    }
    filter.retain(&mut nodes, |node| Ok(json::node(node, datacenter)))?;
    Page::render(txn, &Array(nodes.iter().map(|node| json::node(node, datacenter))))
}

/// Returns a node, or `None` if it is missing or the user may not read it.
pub(super) fn readable_node(txn: &mut Transaction<'_>, name: &str) -> Result<Option<Stored<Node>>> {
    let path = paths::node(name);
    if txn.may(Right::Read, &path)? { txn.record(&path) } else { Ok(None) }
}

/// Returns the node that `/v1/agent/self` names for a caller at this address. Clients look that
/// node up before they have registered anything on it.
fn implicit_node(caller: Option<IpAddr>) -> Option<Stored<Node>> {
    caller.map(Node::of_agent).map(Stored::unstored)
}

/// Answers `/v1/catalog/node/` if `is_by_id` is set, and otherwise `/v1/catalog/node-services/`.
pub(super) fn node(
    txn: &mut Transaction<'_>,
    filter: &Filter,
    name: &str,
    own: Option<IpAddr>,
    is_by_id: bool,
    datacenter: &str,
) -> Result<Page> {
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Services<S> {
        node: Value,
        services: S,
    }
    let Some(node) = readable_node(txn, name)?.or_else(|| implicit_node(own)) else {
        let nothing = if is_by_id { Value::Null } else { json!({"Node": null, "Services": null}) };
        return Ok(Page::json(&nothing));
    };
    let node = json::node(&node, datacenter);
    let mut instances = instances_of_node(txn, name)?;
    filter.retain(&mut instances, |instance| {
        Ok(json::instance(instance, &filter.relevant_tags(&instance.tags)?))
    })?;
    let rendered = instances.iter().map(|instance| json::instance(instance, &instance.tags));
    if is_by_id {
        let ids = instances.iter().map(|instance| &instance.id);
        return Page::render(txn, &Services { node, services: Object(ids.zip(rendered)) });
    }
    Page::render(txn, &Services { node, services: Array(rendered) })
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
    filter: &Filter,
    name: &str,
    nodes: &NodeFilter,
) -> Result<Page> {
    let checks = txn.records(&paths::checks_of_service(name))?;
    render_checks(txn, filter, Tags::of_services(), checks, nodes)
}

pub(super) fn checks_of_node(
    txn: &mut Transaction<'_>,
    filter: &Filter,
    name: &str,
    own: Option<IpAddr>,
) -> Result<Page> {
    let mut checks = all_on_node(txn, Kind::Check, name)?;
    let node = txn.record(&paths::node(name))?.or_else(|| implicit_node(own));
    checks.extend(node.as_ref().and_then(json::serf_health));
    render_checks(txn, filter, Tags::of_single_instances(), checks, &NodeFilter::default())
}

/// Returns the checks whose status has the name `state`, or all checks if `state` is `any`.
pub(super) fn checks_in_state(
    txn: &mut Transaction<'_>,
    filter: &Filter,
    state: &str,
    nodes: &NodeFilter,
) -> Result<Page> {
    let wanted = Status::parse(state);
    let mut checks = Vec::new();
    let keep = |_: &mut Transaction<'_>, check: Stored<Check>, bytes| {
        if state != "any" && wanted != Some(check.status) {
            return Ok(0);
        }
        checks.push(check);
        Ok(size_of::<Stored<Check>>() + bytes)
    };

    if let Some(failing @ (Status::Warning | Status::Critical)) = wanted {
        txn.for_each_indexed(Wanted::AllOf(failing as Group), keep)?;
        // One range for each service spares a blocking query a watch for each instance.
        let services: BTreeSet<String> =
            checks.iter().filter_map(|check| check.service()).collect();
        services.iter().for_each(|service| txn.watch(service));
        return render_checks(txn, filter, Tags::of_single_instances(), checks, nodes);
    }

    txn.for_each_record(CHECKS, keep)?;
    // A node without an agent has a check that always passes.
    if state == "any" || wanted == Some(Status::Passing) {
        txn.for_each_record(NODES, |_, node: Stored<Node>, bytes| {
            let before = checks.len();
            checks.extend(json::serf_health(&node));
            Ok((checks.len() - before) * (size_of::<Stored<Check>>() + bytes))
        })?;
    }
    render_checks(txn, filter, Tags::of_services(), checks, nodes)
}

fn render_checks(
    txn: &mut Transaction<'_>,
    filter: &Filter,
    mut tags: Tags,
    checks: Vec<Stored<Check>>,
    nodes: &NodeFilter,
) -> Result<Page> {
    let mut shown = tags.show(txn, checks, nodes)?;
    ShownCheck::retain_matching(&mut shown, filter)?;
    Page::render(txn, &shown)
}

/// A check with the tags of its instance, which all checks of that instance share.
pub(super) struct ShownCheck {
    pub(super) check: Stored<Check>,
    pub(super) tags: Rc<[String]>,
}

impl ShownCheck {
    /// Keeps the checks that match `filter`. Each instance's tags are searched only once.
    pub(super) fn retain_matching(checks: &mut Vec<ShownCheck>, filter: &Filter) -> Result<()> {
        let mut relevant_tags = BTreeMap::new();
        filter.retain(checks, |ShownCheck { check, tags }| {
            let tags = match relevant_tags.entry(tags.as_ptr()) {
                btree_map::Entry::Occupied(known) => known.into_mut(),
                btree_map::Entry::Vacant(new) => new.insert(filter.relevant_tags(tags)?),
            };
            Ok(json::check(check, tags))
        })
    }
}

impl Serialize for ShownCheck {
    /// Writes what [`json::check`] returns, without a copy of each tag for each check.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (fields, mut map) = (json::check(&self.check, &[]), serializer.serialize_map(None)?);
        for (name, value) in fields.as_object().expect("a check is an object") {
            match name.as_str() {
                "ServiceTags" => map.serialize_entry(name, &*self.tags)?,
                _ => map.serialize_entry(name, value)?,
            }
        }
        map.end()
    }
}

/// The tags of the instances that have been read.
pub(super) struct Tags {
    by_path: BTreeMap<String, Rc<[String]>>,
    /// The prefixes of the services that have been read whole; `None` if instances are read singly.
    services: Option<BTreeSet<String>>,
}

impl Tags {
    /// Reads each service as one range, because a blocking query would need a watch for each of
    /// thousands of single keys.
    fn of_services() -> Tags {
        Tags { by_path: BTreeMap::new(), services: Some(BTreeSet::new()) }
    }

    /// Reads single instances, so that the query does not depend on the others.
    pub(super) fn of_single_instances() -> Tags {
        Tags { by_path: BTreeMap::new(), services: None }
    }

    /// Sorts checks by node and ID, and gives each its tags. Leaves out the checks that the user
    /// may not read, and those on nodes that do not match `nodes`.
    pub(super) fn show(
        &mut self,
        txn: &mut Transaction<'_>,
        mut checks: Vec<Stored<Check>>,
        nodes: &NodeFilter,
    ) -> Result<Vec<ShownCheck>> {
        checks.sort_by(|a, b| (&a.node, &a.id).cmp(&(&b.node, &b.id)));
        let mut shown = Vec::new();
        // The last node, and whether it matches.
        let (mut node, mut is_admitted) = (None, false);
        for check in checks {
            if !may_check(txn, Right::Read, &check)? {
                continue;
            }
            if node.as_ref() != Some(&check.node) {
                (node, is_admitted) = (Some(check.node.clone()), nodes.admits(txn, &check.node)?);
            }
            if is_admitted {
                shown.push(ShownCheck { tags: self.of(txn, &check)?, check });
            }
        }
        Ok(shown)
    }

    fn of(&mut self, txn: &mut Transaction<'_>, check: &Check) -> Result<Rc<[String]>> {
        let Some(service) = check.service() else { return Ok(Rc::default()) };
        let path = paths::instance(&check.service_name, &check.node, &check.service_id);
        let instances = match &mut self.services {
            _ if self.by_path.contains_key(&path) => Vec::new(),
            Some(services) if services.contains(&service) => Vec::new(),
            Some(services) => {
                services.insert(service.clone());
                txn.records::<Instance>(&service)?
            }
            None => Vec::from_iter(txn.record::<Instance>(&path)?),
        };
        let tags = instances.into_iter().map(|one| (one.path(), one.value.tags.into()));
        self.by_path.extend(tags);
        Ok(self.by_path.get(&path).cloned().unwrap_or_default())
    }
}
