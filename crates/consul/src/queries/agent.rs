//! Answers the reads of `/v1/agent/`, which show the caller's node as if an agent ran there.

use http::{HeaderValue, StatusCode};
use serde::Serialize;
use serde_json::{Value, json};

use super::catalog::{ShownCheck, Tags, instances_of_node};
use super::json::{Array, Object};
use super::{Answer, NodeFilter, Page, Subject, json};
use crate::error::Result;
use crate::state::catalog::{all_on_node, find};
use crate::state::paths::{self, Kind};
use crate::state::records::{Check, Instance, Source, Status};
use crate::storage::{Right, Transaction};

/// Returns the node's instances, in an object by their IDs.
pub(super) fn services(txn: &mut Transaction<'_>, node: &str, datacenter: &str) -> Result<Page> {
    let instances = instances_of_node(txn, node)?;
    let by_id =
        instances.iter().map(|instance| (&instance.id, json::agent_instance(instance, datacenter)));
    Page::render(txn, &Object(by_id))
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
pub(super) fn checks(txn: &mut Transaction<'_>, node: &str) -> Result<Page> {
    let checks = all_on_node(txn, Kind::Check, node)?;
    let shown = Tags::default().show(txn, checks, &NodeFilter::default())?;
    Page::render(txn, &Object(shown.iter().map(|shown| (&shown.check.id, shown))))
}

/// The health of an instance, ordered from best to worst. Maintenance is worse than any status.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Checked(Status),
    Maintenance,
}

impl Health {
    fn of(check: &Check) -> Health {
        match check.source {
            Source::Maintenance => Health::Maintenance,
            _ => Health::Checked(check.status),
        }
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
    let is_selected = |instance: &Instance| match subject {
        Subject::Id(id) => instance.id == *id,
        Subject::Name(name) => instance.service == *name,
    };
    let mut worst = None;
    let mut found = Vec::new();
    let mut tags = Tags::default();
    let instances = instances_of_node(txn, node)?;
    for instance in instances.iter().filter(|instance| is_selected(instance)) {
        let mut checks = txn.records::<Check>(&instance.checks())?;
        checks.extend(txn.records(&paths::checks_of("", node, ""))?);
        let health = checks.iter().map(|check| Health::of(check)).max();
        let health = health.unwrap_or(Health::Checked(Status::Passing));
        worst = worst.max(Some(health));
        found.push((instance, health, tags.show(txn, checks, &NodeFilter::default())?));
    }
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
        Subject::Name(_) => Page::render(txn, &Array(reports))?,
        Subject::Id(_) => match reports.next() {
            Some(report) => Page::render(txn, &report)?,
            None => Page::json(
                &json!({"AggregatedStatus": "critical", "Service": null, "Checks": null}),
            ),
        },
    };
    Ok(Page { status, extra_header, ..page })
}
