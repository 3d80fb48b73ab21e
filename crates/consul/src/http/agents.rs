//! Answers the requests of `jangada agent`, below `/v1/jangada/`.

use std::sync::Arc;

use http::StatusCode;
use jangada_kv::KvError;
use jangada_ops::RequestError;
use jangada_store::MemberApi;
use serde::de::DeserializeOwned;

use super::definitions::{check_count, register};
use super::{fields, renew};
use crate::error::{Error, Result};
use crate::member::{Caller, Consistency, Member, work};
use crate::queries::{Answer, Page, Query};
use crate::state::agents::{ClusterFacts, NodeLease, Renewal, Renewed, Unit, Update};
use crate::state::catalog::Registration;
use crate::state::paths::Kind;
use crate::state::records::{Check, Instance, Node, OUTPUT_BYTES_MAX, Source};
use crate::state::sessions::SERF_HEALTH;

/// The header with which an agent names its node in the requests that it forwards. It grants
/// nothing, because `/v1/catalog/` reaches every node with the same permissions.
pub(crate) const NODE_HEADER: &str = "x-jangada-node";

pub(super) fn parse_renewal(body: &[u8]) -> Result<Renewal> {
    let renewal: Renewal = parse(body)?;
    check_names(&renewal.node, &Unit::default()).map(|()| renewal)
}

/// Parses an update. Anyone can send one, so its records must belong to the unit that it names.
pub(crate) fn parse_update(body: &[u8]) -> Result<Update> {
    let update: Update = parse(body)?;
    let Update { node, id, unit, .. } = &update;
    // One more may mark a maintenance.
    check_count(unit.checks.len().saturating_sub(1))?;
    let service = unit.instance.as_ref().map_or("", |instance| &instance.service);
    let is_own_instance = |own: &Instance| {
        (Kind::Service, &own.id, &own.node, own.removed_ms) == (id.0, &id.1, &node.node, None)
    };
    let is_own_check = |(key, own): (&String, &Check)| {
        (key, &own.node, &*own.service_name, &Unit::id_of(own))
            == (&own.id, &node.node, service, id)
            && matches!(own.source, Source::Agent { .. } | Source::Maintenance)
            && (own.removed_ms, own.deregister_after_ms) == (None, None)
            && own.output.len() <= OUTPUT_BYTES_MAX
    };
    if unit.checks.contains_key(SERF_HEALTH) || (id.0, &*id.1) == (Kind::Check, SERF_HEALTH) {
        return Err(Error::bad_request("Invalid check: serfHealth is the agent's own check"));
    }
    let is_valid = !id.1.is_empty()
        && (unit.is_empty() || service.is_empty() == (id.0 == Kind::Check))
        && unit.instance.iter().all(is_own_instance)
        && unit.checks.iter().all(is_own_check);
    if !is_valid {
        return Err(Error::bad_request("The records of the update do not belong together"));
    }
    check_names(node, unit).map(|()| update)
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    serde_json::from_value(fields::parse(body)?)
        .map_err(|error| Error::bad_request(format!("Request decode failed: {error}")))
}

fn check_names(node: &Node, unit: &Unit) -> Result<()> {
    if node.node.is_empty() || node.is_implicit {
        return Err(Error::bad_request("Must provide node"));
    }
    let (node, instance) = (node.clone(), unit.instance.clone());
    let checks = unit.checks.values().cloned().collect();
    register(Registration { node, keeps_node: true, instance, checks, replaces_checks: true })
        .map(drop)
}

/// Renews the lease of an agent's node, which writes nothing while the node is alive.
pub(super) async fn renew_node<B: MemberApi>(
    member: &Arc<Member<B>>,
    caller: &Caller,
    renewal: Renewal,
) -> Result<Page> {
    let (settings, mut ended) = (&member.settings, None);
    // The agent must be able to tell this member, which still serves stale reads, from a paused
    // one.
    if member.is_cut_off() {
        return Err(RequestError::NoLeader.into());
    }
    let is_alive = loop {
        let (renewal, ttl) = (renewal.clone(), settings.agent_ttl);
        let written = member.write(caller, &work(move |txn| renewal.run(txn, ttl, ended))).await;
        match written.map_err(with_status_for_space)?.0 {
            NodeLease::Running(lease) if !renew(member, lease).await? => ended = Some(lease),
            NodeLease::Running(_) | NodeLease::Started => break true,
            NodeLease::Ended => break false,
        }
    };
    // The write has brought this member up to date.
    let view =
        member.query(caller, Query::Digests(renewal.node.node), Consistency::Stale, None).await?;
    let Answer::Http { page, .. } = &view.answer else { unreachable!("digests are JSON") };
    let digests = serde_json::from_slice(&page.body).expect("the page lists digests");
    let cluster = ClusterFacts {
        datacenter: settings.datacenter.clone(),
        domain: settings.domain.clone(),
        has_authentication: member.api.store().is_auth_enabled(),
    };
    Ok(Page::json(&Renewed { is_alive, cluster, digests }))
}

/// Gives a lack of space a status of its own, because it is no reason to leave this member.
fn with_status_for_space(error: Error) -> Error {
    match error {
        Error::Store(KvError::NoSpace) | Error::Request(RequestError::NoSpace) => {
            Error::Refused(StatusCode::INSUFFICIENT_STORAGE, error.to_string())
        }
        other => other,
    }
}
