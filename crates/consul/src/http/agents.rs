//! Answers the requests of `jangada agent`, below `/v1/jangada/`.

use std::sync::Arc;

use http::StatusCode;
use jangada_kv::KvError;
use jangada_ops::RequestError;
use jangada_store::MemberApi;
use serde::de::DeserializeOwned;

use super::definitions::{NAME_BYTES_MAX, check_count, register};
use super::{fields, renew};
use crate::error::{Error, Result};
use crate::member::{Caller, Consistency, Member, work};
use crate::queries::{Answer, Page, Query};
use crate::settings::Settings;
use crate::state::agents::{
    ClusterFacts, Expected, MemberUrls, NodeLease, PermissionQuery, Renewal, Renewed, Scope,
    Sender, Unit, UnitId, Update,
};
use crate::state::catalog::Registration;
use crate::state::paths::Kind;
use crate::state::records::{Check, Node, OUTPUT_BYTES_MAX, Source};
use crate::state::sessions::SERF_HEALTH;
use crate::storage::Identity;

/// The header with which an agent names its node in the requests that it forwards. It grants
/// nothing, because `/v1/catalog/` reaches every node with the same permissions.
pub(crate) const NODE_HEADER: &str = "x-jangada-node";

/// The header with the ID of the cluster for which an agent's request is meant, in decimal. A
/// member of another cluster refuses the request. Each response has the member's own ID in this
/// header.
pub(crate) const CLUSTER_HEADER: &str = "x-jangada-cluster";

/// The header with the [origin](jangada_ops::backup::Lineage::origin) of a cluster. An agent that
/// knows the origin names it in its requests, and a member that knows it in its responses.
pub(crate) const ORIGIN_HEADER: &str = "x-jangada-origin";

/// The value of [`CLUSTER_HEADER`] that every member accepts.
pub(crate) const ANY_CLUSTER: &str = "*";

/// The most scopes in a [`PermissionQuery`]. Even with the longest names, they fit into a body.
pub(crate) const SCOPES_MAX: usize = 64;

/// A request of an agent, other than one that it forwards.
#[derive(Debug)]
pub(crate) enum AgentCall {
    /// Asks whether this member has a leader. The response shows the cluster ID, and its body
    /// whether the cluster has authentication.
    Hello,
    Renew(Renewal),
    Update(Box<Update>),
    Permissions(PermissionQuery),
    Leave(Sender),
}

impl AgentCall {
    /// Returns `None` if there is no such endpoint.
    pub(super) fn parse(endpoint: &str, body: &[u8]) -> Result<Option<AgentCall>> {
        let check = |sender: &Sender| check_names(&sender.node, &Unit::default());
        Ok(Some(match endpoint {
            "hello" => AgentCall::Hello,
            "renew" => {
                let renewal: Renewal = parse(body)?;
                check(&renewal.sender)?;
                AgentCall::Renew(renewal)
            }
            "update" => AgentCall::Update(Box::new(parse_update(body)?)),
            "permissions" => AgentCall::Permissions(parse_permission_query(body)?),
            "leave" => {
                let sender = parse(body)?;
                check(&sender)?;
                AgentCall::Leave(sender)
            }
            _ => return Ok(None),
        }))
    }

    pub(super) async fn execute<B: MemberApi>(
        self,
        member: &Arc<Member<B>>,
        caller: &Caller,
    ) -> Result<Page> {
        let done = Page::text(StatusCode::OK, "");
        match self {
            AgentCall::Hello if member.api.status().has_leader() => {
                Ok(Page::json(&member.api.store().is_auth_enabled()))
            }
            AgentCall::Hello => Err(RequestError::NoLeader.into()),
            AgentCall::Renew(renewal) => renew_node(member, caller, renewal).await,
            AgentCall::Update(update) => update_unit(member, caller, *update).await.map(|()| done),
            AgentCall::Permissions(query) => {
                member.catch_up(Consistency::Linearizable).await?;
                Ok(Page::json(&member.read(caller, &work(move |txn| query.run(txn))).await?))
            }
            AgentCall::Leave(sender) => {
                member.write_in_steps(caller, move |txn| sender.leave(txn)).await.map(|()| done)
            }
        }
    }
}

fn parse_permission_query(body: &[u8]) -> Result<PermissionQuery> {
    let query: PermissionQuery = parse(body)?;
    let is_long = |(Scope::Node(name) | Scope::Service(name)): &Scope| name.len() > NAME_BYTES_MAX;
    if query.scopes.len() > SCOPES_MAX || query.scopes.iter().any(is_long) {
        return Err(Error::bad_request("The query has too many names, or one that is too long"));
    }
    Ok(query)
}

/// Parses an update. Anyone can send one, so its records must belong to the unit that it names.
pub(crate) fn parse_update(body: &[u8]) -> Result<Update> {
    let update: Update = parse(body)?;
    let Update { sender: Sender { node, .. }, id, unit, .. } = &update;
    // One more may mark a maintenance.
    check_count(unit.checks.len().saturating_sub(1))?;

    let is_serf_health = id.0 == Kind::Check && id.1 == SERF_HEALTH;
    if is_serf_health || unit.checks.contains_key(SERF_HEALTH) {
        return Err(Error::bad_request("Invalid check: serfHealth is the agent's own check"));
    }
    if !is_unit_of(unit, id, &node.node) {
        return Err(Error::bad_request("The records of the update do not belong together"));
    }
    check_names(node, unit)?;
    Ok(update)
}

/// Whether `unit` has only records that an agent may send for the unit `id` on `node`.
fn is_unit_of(unit: &Unit, id: &UnitId, node: &str) -> bool {
    let (kind, name) = id;
    if name.is_empty() {
        return false;
    }

    // A check of the node has no service, and any other unit has one. An empty unit is a removal.
    let service = unit.instance.as_ref().map_or("", |instance| &instance.service);
    let is_node_check = *kind == Kind::Check;
    if !unit.is_empty() && service.is_empty() != is_node_check {
        return false;
    }

    if let Some(instance) = &unit.instance {
        let belongs = *kind == Kind::Service && instance.id == *name && instance.node == node;
        if !belongs || instance.removed_ms.is_some() {
            return false;
        }
    }

    unit.checks.iter().all(|(check_id, check)| {
        let belongs = check.id == *check_id
            && check.node == node
            && check.service_name == service
            && Unit::id_of(check) == *id;
        belongs && is_result_only(check)
    })
}

/// Whether `check` only reports a result of bounded size. It must give the leader nothing to probe,
/// to expire or to remove, because the agent does all that.
fn is_result_only(check: &Check) -> bool {
    matches!(check.source, Source::Agent { .. } | Source::Maintenance)
        && check.removed_ms.is_none()
        && check.deregister_after_ms.is_none()
        && check.output.len() <= OUTPUT_BYTES_MAX
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    serde_json::from_value(fields::parse(body)?)
        .map_err(|error| Error::bad_request(format!("Request decode failed: {error}")))
}

/// Fails unless the node and the unit would be valid in a registration.
fn check_names(node: &Node, unit: &Unit) -> Result<()> {
    if node.node.is_empty() || node.is_implicit {
        return Err(Error::bad_request("Must provide node"));
    }
    let node = node.clone();
    let instance = unit.instance.clone();
    let checks = unit.checks.values().cloned().collect();
    register(Registration { node, keeps_node: true, instance, checks, replaces_checks: true })
        .map(drop)
}

/// Renews the lease of an agent's node, which writes nothing while the node is alive.
async fn renew_node<B: MemberApi>(
    member: &Arc<Member<B>>,
    caller: &Caller,
    renewal: Renewal,
) -> Result<Page> {
    let settings = &member.settings;
    let renewal = Arc::new(renewal);

    // The agent must be able to tell this member, which still serves stale reads, from a paused
    // one.
    if member.is_cut_off() {
        return Err(RequestError::NoLeader.into());
    }
    require_names(&renewal.expected, settings)?;
    if renewal.expected.needs_authentication {
        require_authentication(member).await?;
    }

    // The store may still have a lease that has ended on the leader. The transaction then runs
    // again, and treats that lease as gone.
    let mut ended = None;
    let (is_alive, was_alive, grace_seconds) = loop {
        match find_lease(member, caller, &renewal, ended).await? {
            NodeLease::Running { id: lease, grace_seconds } => {
                let is_renewed = renew(member, lease).await?;
                if is_renewed {
                    break (true, true, grace_seconds);
                }
                ended = Some(lease);
            }
            NodeLease::Started => break (true, false, None),
            NodeLease::Ended => break (false, false, None),
        }
    };
    if grace_seconds.is_some() {
        member.metrics.renewals_without_token.increment();
    }

    // The connection becomes a client of its own, so that it is not closed for the many
    // connections of the host's programs, or of other agents with the same token.
    let node = renewal.sender.node.node.clone();
    caller.share.identify(&format!("node {node}").into());

    // The write has brought this member up to date.
    let view =
        member.query(&as_agent(caller), Query::Digests(node), Consistency::Stale, None).await?;
    let Answer::Http { page, .. } = &view.answer else { unreachable!("digests are JSON") };
    let digests = serde_json::from_slice(&page.body).expect("the page lists digests");
    let cluster = ClusterFacts {
        datacenter: settings.datacenter.clone(),
        domain: settings.domain.clone(),
        has_authentication: member.api.store().is_auth_enabled(),
    };
    let members = member.merge_urls(MemberUrls::new());
    Ok(Page::json(&Renewed { is_alive, was_alive, grace_seconds, cluster, members, digests }))
}

/// Fails if the agent's files are meant for another datacenter or domain.
fn require_names(expected: &Expected, settings: &Settings) -> Result<()> {
    for (setting, expected, own) in [
        ("datacenter", &expected.datacenter, &settings.datacenter),
        ("domain", &expected.domain, &settings.domain),
    ] {
        if expected
            .as_ref()
            .is_some_and(|name| !name.trim_end_matches('.').eq_ignore_ascii_case(own))
        {
            let text = format!(
                "the agent's files name another {setting} than {own}; check its endpoints, and the \
                 members' --consul-{setting}"
            );
            return Err(Error::Refused(StatusCode::PRECONDITION_FAILED, text));
        }
    }
    Ok(())
}

async fn require_authentication<B: MemberApi>(member: &Member<B>) -> Result<()> {
    member.catch_up(Consistency::Linearizable).await?;
    if member.api.store().is_auth_enabled() {
        return Ok(());
    }
    let text = "the agent's files deny by default, but the cluster has no authentication; enable \
                it, or remove the setting default_policy";
    Err(Error::Refused(StatusCode::PRECONDITION_FAILED, text.to_owned()))
}

/// Runs a renewal with the caller's token. If that is refused, or the store has no room for the
/// node's new labels, a lease that is running stays so.
async fn find_lease<B: MemberApi>(
    member: &Member<B>,
    caller: &Caller,
    renewal: &Arc<Renewal>,
    ended: Option<i64>,
) -> Result<NodeLease> {
    let ttl = member.settings.agent_ttl;
    let own = Arc::clone(renewal);
    let refusal = match member.write(caller, &work(move |txn| own.run(txn, ttl, ended))).await {
        Ok((lease, _)) => return Ok(lease),
        Err(error) => with_status_for_space(error),
    };

    // No role limits the second attempt, so both of its forms check the agent's secret.
    let own = Arc::clone(renewal);
    let fallback = match refusal.status() {
        StatusCode::FORBIDDEN => work(move |txn| own.run_without_token(txn, ttl)),
        StatusCode::INSUFFICIENT_STORAGE => work(move |txn| {
            let (_, id) = own.sender.prove(txn)?;
            Ok(NodeLease::Running { id, grace_seconds: None })
        }),
        _ => return Err(refusal),
    };

    // The secret keeps only a running lease. If it does not help, the agent gets the first refusal,
    // which names the cause.
    match member.write(&as_agent(caller), &fallback).await {
        Ok((NodeLease::Running { id, .. }, _)) if Some(id) == ended => Err(refusal),
        Ok((lease, _)) => Ok(lease),
        Err(Error::PermissionDenied) => Err(refusal),
        Err(error) => Err(with_status_for_space(error)),
    }
}

/// Updates a unit with the caller's token. For the unit's health, the agent's secret will do too.
async fn update_unit<B: MemberApi>(
    member: &Member<B>,
    caller: &Caller,
    update: Update,
) -> Result<()> {
    let update = Arc::new(update);
    let own = Arc::clone(&update);
    let mut written = member.write(caller, &work(move |txn| own.run(txn))).await;

    let is_refused = written.as_ref().is_err_and(|error| error.status() == StatusCode::FORBIDDEN);
    if is_refused && update.only_health {
        let by_secret = work(move |txn| {
            update.sender.prove(txn)?;
            update.run(txn)
        });
        written = member.write(&as_agent(caller), &by_secret).await;
    }
    written.map(drop).map_err(with_status_for_space)
}

/// Returns the caller without the limits of its roles, for work that checks the agent's secret.
fn as_agent(caller: &Caller) -> Caller {
    Caller { identity: Identity::Agent, ..caller.clone() }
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
