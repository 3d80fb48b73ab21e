//! Answers the reads of `/v1/agent/`, which show the caller's node. A member answers them from the
//! catalog, and an agent from its own units.

use std::rc::Rc;

use bytes::BufMut;
use http::{HeaderValue, StatusCode};
use serde::Serialize;
use serde_json::{Value, json};

use super::catalog::{ShownCheck, Tags, instances_of_node};
use super::json::{Array, Object};
use super::{Answer, NodeFilter, Page, Query, Subject, json};
use crate::error::{Error, Result};
use crate::filter::Filter;
use crate::state::agents::Unit;
use crate::state::catalog::{all_on_node, find};
use crate::state::paths::{self, Kind};
use crate::state::records::{Check, Instance, Source, Status};
use crate::storage::{Right, Stored, Transaction};

/// Answers a read of an agent's own `units`. Returns `None` if `query` needs the catalog.
pub(crate) fn answer_from_units(
    query: &Query,
    units: &[&Unit],
    datacenter: &str,
) -> Result<Option<Page>> {
    let shown = |unit: &&Unit| -> Vec<ShownCheck> {
        let tags: Rc<[String]> = unit.instance.iter().flat_map(|own| own.tags.clone()).collect();
        let checks = unit.checks.values().cloned().map(Stored::unstored);
        checks.map(|check| ShownCheck { check, tags: Rc::clone(&tags) }).collect()
    };
    let page = match query.split()? {
        (Query::AgentServices(_), filter) => {
            let instances = units.iter().flat_map(|unit| &unit.instance).collect();
            render_services(None, &filter, instances, datacenter)
        }
        (Query::AgentChecks(_), filter) => {
            render_checks(None, &filter, units.iter().flat_map(shown).collect())
        }
        (Query::AgentHealth { of, is_text, .. }, _) => {
            let of_node = || units.iter().filter(|unit| unit.instance.is_none()).flat_map(shown);
            let found = units.iter().filter_map(|unit| {
                let instance = unit.instance.as_ref().filter(|instance| of.selects(instance))?;
                let checks: Vec<_> = shown(unit).into_iter().chain(of_node()).collect();
                Some((instance, Health::worst(checks.iter().map(|shown| &shown.check)), checks))
            });
            render_health(None, &Vec::from_iter(found), of, *is_text, datacenter)
        }
        _ => return Ok(None),
    };
    page.map(Some)
}

/// The largest list of an agent. Its registry is far smaller, but each check repeats its instance's
/// tags, and each instance the node's checks.
const LIST_BYTES_MAX: usize = 64 << 20;

/// Returns a page of JSON, within the budget of the transaction if there is one.
fn render(txn: Option<&mut Transaction<'_>>, value: &impl Serialize) -> Result<Page> {
    if let Some(txn) = txn {
        return Page::render(txn, value);
    }
    let mut writer = Vec::new().limit(LIST_BYTES_MAX).writer();
    serde_json::to_writer(&mut writer, value).map_err(|_| {
        let text = format!("The list exceeds {} MiB. Use a filter.", LIST_BYTES_MAX >> 20);
        Error::Refused(StatusCode::PAYLOAD_TOO_LARGE, text)
    })?;
    Ok(Page::of_json(writer.into_inner().into_inner()))
}

/// Returns the node's instances, in an object by their IDs.
pub(super) fn services(
    txn: &mut Transaction<'_>,
    filter: &Filter,
    node: &str,
    datacenter: &str,
) -> Result<Page> {
    let instances = instances_of_node(txn, node)?;
    render_services(Some(txn), filter, instances.iter().map(|own| &own.value).collect(), datacenter)
}

fn render_services(
    txn: Option<&mut Transaction<'_>>,
    filter: &Filter,
    mut instances: Vec<&Instance>,
    datacenter: &str,
) -> Result<Page> {
    let fields = |instance: &&Instance| json::agent_instance(instance, datacenter);
    filter.retain(&mut instances, fields)?;
    render(txn, &Object(instances.iter().map(|instance| (&instance.id, fields(instance)))))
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
    let mut fields = json::agent_instance(&instance, datacenter);
    fields["ContentHash"] = instance.modify_index.to_string().into();
    Ok(Answer::Http { page: Page::render(txn, &fields)?, index: Some(instance.modify_index) })
}

/// Returns the node's checks, including those of its instances, in an object by their IDs.
pub(super) fn checks(txn: &mut Transaction<'_>, filter: &Filter, node: &str) -> Result<Page> {
    let mut checks = all_on_node::<Check>(txn, Kind::Check, node)?;
    checks.retain(|check| !matches!(check.source, Source::Lease { .. }));
    let shown = Tags::default().show(txn, checks, &NodeFilter::default())?;
    render_checks(Some(txn), filter, shown)
}

fn render_checks(
    txn: Option<&mut Transaction<'_>>,
    filter: &Filter,
    mut shown: Vec<ShownCheck>,
) -> Result<Page> {
    filter.retain(&mut shown, ShownCheck::render)?;
    render(txn, &Object(shown.iter().map(|shown| (&shown.check.id, shown))))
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
    fn worst<'a>(checks: impl Iterator<Item = &'a Stored<Check>>) -> Health {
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
struct Report<'a> {
    aggregated_status: &'static str,
    checks: &'a [ShownCheck],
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
    let mut tags = Tags::default();
    let instances = instances_of_node(txn, node)?;
    for instance in instances.iter().filter(|instance| subject.selects(instance)) {
        let mut checks = txn.records::<Check>(&instance.checks())?;
        checks.extend(txn.records(&paths::checks_of("", node, ""))?);
        let health = Health::worst(checks.iter());
        found.push((&instance.value, health, tags.show(txn, checks, &NodeFilter::default())?));
    }
    render_health(Some(txn), &found, subject, is_text, datacenter)
}

fn render_health(
    txn: Option<&mut Transaction<'_>>,
    found: &[(&Instance, Health, Vec<ShownCheck>)],
    subject: &Subject,
    is_text: bool,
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
        checks,
        service: json::agent_instance(instance, datacenter),
    });
    let page = match subject {
        Subject::Name(_) => render(txn, &Array(reports))?,
        Subject::Id(_) => match reports.next() {
            Some(report) => render(txn, &report)?,
            None => Page::json(
                &json!({"AggregatedStatus": "critical", "Service": null, "Checks": null}),
            ),
        },
    };
    Ok(Page { status, extra_header, ..page })
}
