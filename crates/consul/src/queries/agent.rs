//! Answers the reads of `/v1/agent/`, which show the caller's node. A member answers them from the
//! catalog, and an agent from its own units.

use std::rc::Rc;

use http::{HeaderValue, StatusCode};
use serde::Serialize;
use serde_json::{Value, json};

use super::catalog::{ShownCheck, Tags, instances_of_node};
use super::json::{Array, Object};
use super::{Answer, NodeFilter, Page, Query, Subject, json};
use crate::error::{Error, Result};
use crate::filter::Filter;
use crate::state::agents::{Unit, hash_of};
use crate::state::catalog::{all_on_node, find, unknown_id};
use crate::state::paths::{self, Kind};
use crate::state::records::{Check, Instance, Source, Status};
use crate::storage::{self, Right, Stored, Transaction};

/// Takes the memory for an answer that has grown to so many bytes, or fails.
pub(crate) type CountAnswer<'a> = &'a mut dyn FnMut(usize) -> Result<()>;

/// Answers a read of an agent's own `units`, which are those that the query
/// [shows](Query::shows_unit). Each comes with whether the caller may read it.
pub(crate) fn answer_from_units(
    query: &Query,
    units: &[(&Unit, bool)],
    datacenter: &str,
    count: CountAnswer<'_>,
) -> Result<Page> {
    let readable = || units.iter().filter(|(_, may_read)| *may_read).map(|(unit, _)| *unit);
    let instances = || readable().filter_map(|unit| Some((unit.instance.as_ref()?, unit)));
    let shown = |unit: &Unit| -> Vec<ShownCheck> {
        let tags: Rc<[String]> = unit.instance.iter().flat_map(|own| own.tags.clone()).collect();
        let checks = unit.checks.values().cloned().map(Stored::unstored);
        checks.map(|check| ShownCheck { check, tags: Rc::clone(&tags) }).collect()
    };
    match query.split()? {
        (Query::AgentServices(_), filter) => {
            render_services(count, &filter, instances().map(|(own, _)| own).collect(), datacenter)
        }
        (Query::AgentChecks(_), filter) => {
            render_checks(count, &filter, readable().flat_map(shown).collect())
        }
        (Query::AgentService { node, id }, _) => {
            match units.iter().find(|(own, _)| own.instance.is_some()) {
                None => Err(unknown_id(Kind::Service, node, id)),
                Some((_, false)) => Err(Error::PermissionDenied),
                Some((unit, true)) => {
                    let (instance, hash) =
                        (unit.instance.as_ref().expect("it has one"), content_hash(unit));
                    let extra_header = Some(("x-consul-contenthash", hash.into()));
                    Ok(Page { extra_header, ..render_service(count, instance, hash, datacenter)? })
                }
            }
        }
        (Query::AgentHealth { of, is_text, .. }, _) => {
            // The node's checks count even for a caller who may not see them.
            let is_of_node = |unit: &&Unit| unit.instance.is_none();
            let of_node = units.iter().map(|(unit, _)| *unit).filter(is_of_node);
            let node_health = Health::worst(of_node.flat_map(|unit| unit.checks.values()));
            let found = instances().map(|(instance, unit)| {
                (instance, Health::worst(unit.checks.values()).max(node_health), shown(unit))
            });
            let node_checks = Vec::from_iter(readable().filter(is_of_node).flat_map(shown));
            render_health(count, &Vec::from_iter(found), &node_checks, (of, *is_text), datacenter)
        }
        (other, _) => unreachable!("an agent forwards {other:?}"),
    }
}

/// Returns the `ContentHash` of a unit's instance on an agent. It is positive, like an index.
pub(crate) fn content_hash(unit: &Unit) -> i64 {
    (hash_of(&unit.instance) >> 1 | 1).cast_signed()
}

impl Query {
    /// Whether this is a read of `/v1/agent/`, which an agent answers itself.
    pub(crate) fn is_of_agent(&self) -> bool {
        match self {
            Query::Filtered(query, _) => query.is_of_agent(),
            Query::AgentServices(_) | Query::AgentService { .. } => true,
            Query::AgentChecks(_) | Query::AgentHealth { .. } => true,
            _ => false,
        }
    }

    /// Whether an agent's answer to this query depends on `unit`.
    pub(crate) fn shows_unit(&self, unit: &Unit) -> bool {
        let instance = unit.instance.as_ref();
        match self {
            Query::AgentService { id, .. } => instance.is_some_and(|own| own.id == *id),
            Query::AgentHealth { of, .. } => instance.is_none_or(|own| of.selects(own)),
            _ => true,
        }
    }
}

fn render(count: CountAnswer<'_>, value: &impl Serialize) -> Result<Page> {
    storage::render(value, count).map(Page::of_json)
}

/// Returns the node's instances, in an object by their IDs.
pub(super) fn services(
    txn: &mut Transaction<'_>,
    filter: &Filter,
    node: &str,
    datacenter: &str,
) -> Result<Page> {
    let instances = instances_of_node(txn, node)?;
    let instances = instances.iter().map(|own| &own.value).collect();
    render_services(&mut |bytes| txn.count_answer(bytes), filter, instances, datacenter)
}

fn render_services(
    count: CountAnswer<'_>,
    filter: &Filter,
    mut instances: Vec<&Instance>,
    datacenter: &str,
) -> Result<Page> {
    filter.retain(&mut instances, |instance| {
        Ok(json::agent_instance(instance, &filter.relevant_tags(&instance.tags)?, datacenter))
    })?;

    let fields = |instance: &Instance| json::agent_instance(instance, &instance.tags, datacenter);
    render(count, &Object(instances.iter().map(|instance| (&instance.id, fields(instance)))))
}

/// Returns one instance of the node. Clients wait for its changes by `ContentHash` instead of an
/// index, so the instance's modify index serves as that hash.
pub(super) fn service(
    txn: &mut Transaction<'_>,
    node: &str,
    id: &str,
    datacenter: &str,
) -> Result<Answer> {
    let instance = find::<Instance>(txn, Kind::Service, node, id)?;
    txn.require_all(Right::Read, &paths::service(&instance.service))?;
    let (count, hash) = (&mut |bytes| txn.count_answer(bytes), instance.modify_index);
    let page = render_service(count, &instance, hash, datacenter)?;
    Ok(Answer::Http { page, index: Some(hash) })
}

fn render_service(
    count: CountAnswer<'_>,
    instance: &Instance,
    content_hash: i64,
    datacenter: &str,
) -> Result<Page> {
    let mut fields = json::agent_instance(instance, &instance.tags, datacenter);
    fields["ContentHash"] = content_hash.to_string().into();
    render(count, &fields)
}

/// Returns the node's checks, including those of its instances, in an object by their IDs.
pub(super) fn checks(txn: &mut Transaction<'_>, filter: &Filter, node: &str) -> Result<Page> {
    let mut checks = all_on_node::<Check>(txn, Kind::Check, node)?;
    checks.retain(|check| !matches!(check.source, Source::Lease { .. }));
    let shown = Tags::of_single_instances().show(txn, checks, &NodeFilter::default())?;
    render_checks(&mut |bytes| txn.count_answer(bytes), filter, shown)
}

fn render_checks(
    count: CountAnswer<'_>,
    filter: &Filter,
    mut shown: Vec<ShownCheck>,
) -> Result<Page> {
    ShownCheck::retain_matching(&mut shown, filter)?;
    render(count, &Object(shown.iter().map(|shown| (&shown.check.id, shown))))
}

impl Subject {
    fn selects(&self, instance: &Instance) -> bool {
        match self {
            Subject::Id(id) => instance.id == *id,
            Subject::Name(name) => instance.service == *name,
        }
    }
}

/// The health of an instance, ordered from best to worst. Maintenance is worse than any status.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Checked(Status),
    Maintenance,
}

impl Health {
    fn worst<'a>(checks: impl Iterator<Item = &'a Check>) -> Health {
        let each = checks.map(|check| match check.source {
            Source::Maintenance => Health::Maintenance,
            _ => Health::Checked(check.status),
        });
        each.max().unwrap_or(Health::Checked(Status::Passing))
    }

    fn name(self) -> &'static str {
        match self {
            Health::Checked(status) => status.name(),
            Health::Maintenance => "maintenance",
        }
    }

    fn http_status(self) -> StatusCode {
        match self {
            Health::Checked(Status::Passing) => StatusCode::OK,
            Health::Checked(Status::Warning) => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

/// What `/v1/agent/health/service/` shows of one instance.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Report<C> {
    aggregated_status: &'static str,
    checks: C,
    service: Value,
}

/// Answers `/v1/agent/health/service/` for the instances on `node` that `subject` selects.
///
/// An instance is as healthy as the worst of its own checks and its node's checks. The HTTP status
/// reflects the worst instance, so a load balancer need not read the body.
pub(super) fn health(
    txn: &mut Transaction<'_>,
    node: &str,
    subject: &Subject,
    is_text: bool,
    datacenter: &str,
) -> Result<Page> {
    let mut found = Vec::new();
    let mut tags = Tags::of_single_instances();
    let instances = instances_of_node(txn, node)?;
    for instance in instances.iter().filter(|instance| subject.selects(instance)) {
        let mut checks = txn.records::<Check>(&instance.checks())?;
        checks.extend(txn.records(&paths::checks_of("", node, ""))?);
        let health = Health::worst(checks.iter().map(|check| &check.value));
        found.push((&instance.value, health, tags.show(txn, checks, &NodeFilter::default())?));
    }
    render_health(&mut |bytes| txn.count_answer(bytes), &found, &[], (subject, is_text), datacenter)
}

/// Each instance is shown with its own checks, and with the `shared_checks`.
fn render_health(
    count: CountAnswer<'_>,
    found: &[(&Instance, Health, Vec<ShownCheck>)],
    shared_checks: &[ShownCheck],
    (subject, is_text): (&Subject, bool),
    datacenter: &str,
) -> Result<Page> {
    let worst = found.iter().map(|(_, health, _)| *health).max();
    let status = worst.map_or(StatusCode::NOT_FOUND, Health::http_status);
    let reason = worst.map_or("not found", Health::name);
    let extra_header = Some(("x-consul-reason", HeaderValue::from_static(reason)));
    if is_text {
        return Ok(Page { extra_header, ..Page::text(status, reason) });
    }
    let mut reports = found.iter().map(|(instance, health, checks)| Report {
        aggregated_status: health.name(),
        checks: Array(checks.iter().chain(shared_checks)),
        service: json::agent_instance(instance, &instance.tags, datacenter),
    });
    let page = match subject {
        Subject::Name(_) => render(count, &Array(reports))?,
        Subject::Id(_) => match reports.next() {
            Some(report) => render(count, &report)?,
            None => Page::json(
                &json!({"AggregatedStatus": "critical", "Service": null, "Checks": null}),
            ),
        },
    };
    Ok(Page { status, extra_header, ..page })
}
