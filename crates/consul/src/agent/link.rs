//! An agent's link to the cluster: it renews the node's lease, and keeps the catalog up to date.
//!
//! A renewal needs a quorum, so it is also the test of the member in use. If it fails, the agent
//! searches for another member, and its forwarded requests follow.
//!
//! The catalog is updated by *units*: a service instance with all its checks, or one check of the
//! node. Each renewal returns the digests of the catalog's units, and the agent sends those units
//! that differ from its own registry.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use jangada_ops::Runtime;

use super::members::{Repeat, no_leader};
use super::registry::encode;
use super::{Address, Agent, AgentError, Channel, State};
use crate::error::{Error, Result};
use crate::state::agents::{Expected, REMOVED_DIGEST, Renewal, Renewed, UnitId, Update};

/// How often the lease is renewed within its TTL. A member has as long as the interval to answer,
/// so several can fail in a row before the lease ends.
const RENEWALS_PER_TTL: u32 = 8;

/// How many attempts fit into one interval while renewals fail.
const ATTEMPTS_PER_INTERVAL: u32 = 4;

/// What the members have last said of the agent's node.
#[derive(Clone, PartialEq, Eq, Default)]
pub(super) enum NodeStatus {
    #[default]
    Unknown,
    Alive,
    /// The lease has ended, and the catalog's statuses may be old.
    Failed,
    /// The lease has ended, but the statuses are sent, so the next renewal revives the node.
    Recovered,
    /// Another agent has the node, this one lacks the permission, or the store has no room.
    Refused(Error),
    /// The agent has removed its node, and is about to stop.
    Left,
}

/// Why a renewal has failed.
enum Failure {
    /// A member with a quorum has refused it, and so would any other.
    Refused(Error),
    /// The member lives, but one of its limits is reached.
    Limited(Error),
    /// The member does not respond, or cannot serve.
    Unserved(Error),
}

impl Failure {
    fn error(&self) -> &Error {
        let (Failure::Refused(error) | Failure::Limited(error) | Failure::Unserved(error)) = self;
        error
    }
}

impl<R: Runtime> Agent<R> {
    /// Returns the time between two renewals.
    pub(super) fn interval(&self) -> Duration {
        self.options.settings.agent_ttl / RENEWALS_PER_TTL
    }

    /// Whether half of the lease has passed since the last renewal that a member has answered. The
    /// holder of a lock must then learn that it may lose the lock.
    pub(super) fn is_cut_off(&self) -> bool {
        let State { contact_at, started_at, .. } = *self.state();
        contact_at.unwrap_or(started_at) + self.options.settings.agent_ttl / 2 < self.runtime.now()
    }

    /// Renews the lease for ever. Returns only if the agent has been refused since its start, and
    /// for longer than the lease of a dead predecessor can last.
    pub(super) async fn keep_renewing(&self) -> AgentError {
        let ttl = self.options.settings.agent_ttl;
        let interval = self.interval();
        let mut has_joined = false;
        let mut first_refused_at = None;
        let mut was_woken_early = false;
        let mut timeout = interval;
        loop {
            self.reload_tokens();
            let began = self.runtime.now();
            let in_use = self.state().members.in_use();
            let has_searched = in_use.is_none();
            let result = self.renew_at(in_use, timeout, has_joined).await;

            // An agent that has joined once never gives up.
            has_joined |= result.is_ok();
            if !has_joined && let Err(Failure::Refused(error)) = &result {
                let is_final = match error.status() {
                    // The agent's files count on authentication, and the cluster has none.
                    StatusCode::PRECONDITION_FAILED => true,
                    // Room in the store may come at any time.
                    StatusCode::INSUFFICIENT_STORAGE => false,
                    // The token is refused, or another agent has the node. If that agent is dead,
                    // its lease ends within one TTL.
                    _ => {
                        let refused_since = *first_refused_at.get_or_insert(began);
                        refused_since + ttl * 5 / 4 < began
                    }
                };
                if is_final {
                    return AgentError(error.to_string());
                }
            }

            if let Err(failure) = &result
                && self.failed_renewals.is_due(began)
            {
                tracing::warn!(error = %failure.error(), "cannot renew the lease");
            }
            self.has_tried.notify_one();

            // If even a member that the search has chosen is slow, all are, and get more time. So
            // does a member that answers slowly. A timeout at the member in use extends nothing, so
            // that the agent leaves a dead member quickly.
            let elapsed = self.runtime.now().saturating_sub(began);
            let is_slow = elapsed >= interval && (has_searched || result.is_ok());
            timeout = if is_slow { 2 * interval } else { interval };

            let pause = match &result {
                Ok(()) | Err(Failure::Refused(_)) => interval,
                // The member in use has failed, so the search for another begins at once.
                Err(Failure::Unserved(_)) if !has_searched => Duration::ZERO,
                Err(Failure::Unserved(_) | Failure::Limited(_)) => interval / ATTEMPTS_PER_INTERVAL,
            };

            // A revival, or a program's failed request, ends the pause early. That never happens
            // twice in a row, or they could cause a busy loop.
            let rest = pause.saturating_sub(elapsed);
            if was_woken_early {
                was_woken_early = false;
                self.runtime.pause(rest).await;
            } else {
                let woken = self.runtime.within(rest, self.must_renew.notified()).await;
                was_woken_early = woken.is_some();
            }
        }
    }

    /// Renews the lease at the member `in_use`, or else at one that a search finds. Records which
    /// member to use next.
    async fn renew_at(
        &self,
        in_use: Option<Arc<Address>>,
        timeout: Duration,
        has_joined: bool,
    ) -> Result<(), Failure> {
        let member = match in_use {
            Some(member) => member,
            None => self.find_member(timeout).await.map_err(Failure::Unserved)?,
        };
        let sent_at = self.runtime.now();
        let result = self.renew(&member, timeout, has_joined).await;

        let is_cut_off = self.is_cut_off();
        let state = &mut *self.state();
        match &result {
            Ok(()) | Err(Failure::Refused(_)) => {
                state.contact_at = Some(sent_at);
                state.members.keep(&member);
                let previous = self.renewed_by.send_replace(Some(member.socket));
                if previous != Some(member.socket) {
                    tracing::info!(member = %member.url, address = %member.socket, "using this member");
                }
            }
            // Another member is tried only as a last resort, because the agent's forwarded requests
            // would all move there too.
            Err(Failure::Limited(_)) if !is_cut_off => {}
            Err(_) => {
                state.members.leave(&member);
                state.catalog = None;
            }
        }
        result
    }

    /// Asks one member to renew the lease, and records what it says of the node.
    async fn renew(
        &self,
        member: &Address,
        timeout: Duration,
        has_joined: bool,
    ) -> Result<(), Failure> {
        let _renewing = self.renewing.lock().await;
        let request = {
            let state = &mut *self.state();
            if state.status == NodeStatus::Left {
                return Ok(());
            }

            // Only one renewal asks for the revival. If it fails, `keep_updating` compares the
            // statuses again before another one does.
            let revives = state.status == NodeStatus::Recovered;
            if revives {
                state.status = NodeStatus::Failed;
            }

            // A cluster that differs refuses the renewal. The agent says what it expects only until
            // it has joined, or disabling authentication later would fail all nodes.
            let expected = if has_joined { Expected::default() } else { state.expected.clone() };
            let renewal = Renewal { sender: state.registry.sender.clone(), revives, expected };
            request("renew", encode(&renewal), state.agent_token().as_deref())
        };

        let unserved =
            |problem| Failure::Unserved(Error::failed(format!("{}: {problem}", member.socket)));
        let exchange = self.exchange(member, &Channel::Lease, request);
        let response = match self.runtime.within(timeout, exchange).await {
            Some(Ok(response)) => response,
            Some(Err(error)) => return Err(unserved(error.to_string())),
            None => return Err(unserved(format!("no response within {timeout:?}"))),
        };
        let error = match body_of(response) {
            Ok(body) => {
                let Ok(renewed) = serde_json::from_slice(&body) else {
                    return Err(unserved("it has another version".to_owned()));
                };
                self.take_renewed(renewed);
                return Ok(());
            }
            Err(error) => error,
        };

        // A refusal comes from the cluster's state. Any other error concerns only this member.
        let refusal = match error.status() {
            StatusCode::FORBIDDEN => Error::Refused(
                StatusCode::FORBIDDEN,
                format!("{error}; give --token-file a token that may write {}", self.node_key()),
            ),
            StatusCode::CONFLICT
            | StatusCode::PRECONDITION_FAILED
            | StatusCode::INSUFFICIENT_STORAGE => error,
            StatusCode::TOO_MANY_REQUESTS => return Err(Failure::Limited(error)),
            _ => return Err(unserved(error.to_string())),
        };
        let state = &mut *self.state();
        state.is_token_refused = refusal.status() == StatusCode::FORBIDDEN;
        state.status = NodeStatus::Refused(refusal.clone());
        state.catalog = None;
        Err(Failure::Refused(refusal))
    }

    /// Records the response to a renewal, and has the catalog compared with the registry.
    fn take_renewed(&self, renewed: Renewed) {
        let Renewed { is_alive, was_alive, grace_seconds, cluster, members, digests } = renewed;
        self.learn_members(members);
        let state = &mut *self.state();
        if state.registry.cluster.as_ref() != Some(&cluster) {
            state.registry.cluster = Some(cluster);
            self.changed(state);
        }

        // With a period of grace, the member has refused the token, and the agent's secret alone
        // has renewed the lease.
        if let Some(seconds_left) = grace_seconds
            && self.refused_token.is_due(self.runtime.now())
        {
            tracing::error!(
                seconds_left,
                key = self.node_key(),
                "the agent's token is refused, and the node will fail; give the agent a token \
                 that may write this key"
            );
        }
        state.is_token_refused = grace_seconds.is_some();

        // The lease had ended before this renewal, so statuses from before the agent's start are
        // too old to be trusted.
        if !was_alive {
            self.distrust_restored(state);
        }
        if is_alive && state.status != NodeStatus::Alive {
            let node = &state.registry.sender.node;
            tracing::info!(node = node.node, address = node.address, "the node is alive");
        }
        state.status = if is_alive { NodeStatus::Alive } else { NodeStatus::Failed };
        state.catalog = Some(digests.into_iter().collect());
        self.must_update.notify_one();
    }

    /// Returns the key of the store to which the agent's token needs the right.
    fn node_key(&self) -> String {
        format!("/consul/node/{}", self.options.node.to_lowercase())
    }

    /// Removes the node with its services, and ends its sessions, whose locks keep their
    /// lock-delay. Then the agent stops. `token` must have the right to write the node.
    pub(super) async fn leave(&self, token: Option<&str>) -> Result<()> {
        let _renewing = self.renewing.lock().await;
        let _updating = self.updating.lock().await;

        let request = request("leave", encode(&self.state().registry.sender), token);
        let sending = self.send(&Channel::Updates, &request, Repeat::Always);
        let sent = self.runtime.within(2 * self.interval(), sending).await;
        body_of(sent.ok_or_else(|| no_leader("the node may not have been removed"))??)?;

        let state = &mut *self.state();
        state.status = NodeStatus::Left;
        state.catalog = None;
        tracing::info!(node = self.options.node, "the node has left the cluster");
        self.has_left.notify_one();
        Ok(())
    }

    /// Sends each unit that differs in the catalog, after each change and each renewal.
    pub(super) async fn keep_updating(&self) -> Infallible {
        loop {
            self.must_update.notified().await;
            let (ids, has_failed) = {
                let state = self.state();
                let Some(catalog) = &state.catalog else { continue };
                let ids = state.registry.entries().keys().chain(catalog.keys());
                let differs = |id: &&UnitId| state.registry.differs(id, catalog);
                let ids = BTreeSet::from_iter(ids.filter(differs).cloned());
                (ids, state.status == NodeStatus::Failed)
            };

            let mut has_sent_health = true;
            for id in &ids {
                has_sent_health &= self.publish(id).await;
            }

            // A failed node revives only once the catalog has its statuses. Otherwise DNS would
            // name the instances that have died meanwhile.
            let mut state = self.state();
            if has_failed && has_sent_health && state.status == NodeStatus::Failed {
                state.status = NodeStatus::Recovered;
                self.must_renew.notify_one();
            }
        }
    }

    /// Sends a unit if it differs in the catalog. Returns whether the catalog has its health now.
    pub(super) async fn publish(&self, id: &UnitId) -> bool {
        let _updating = self.updating.lock().await;
        let (update, tokens, own_token) = {
            let state = self.state();
            let Some(catalog) = &state.catalog else { return false };
            if !state.registry.differs(id, catalog) {
                return true;
            }
            (state.registry.update_for(id), state.tokens_for(id), state.agent_token())
        };

        let mut health_token = own_token;
        let mut refusal = None;
        for token in tokens {
            let Err(error) = self.send_update(&update, token.as_deref()).await else { return true };
            let is_out_of_space = error.status() == StatusCode::INSUFFICIENT_STORAGE;
            refusal = Some(error);
            // A service that has used up its part of the reserve must not go on with the agent's.
            if is_out_of_space {
                health_token = token;
                break;
            }
        }
        if let Some(error) = refusal
            && self.failed_updates.is_due(self.runtime.now())
        {
            tracing::warn!(id = id.1, %error, "cannot bring the {} into the catalog", id.0.name());
        }

        // The definition has not arrived, but a dead instance must still leave DNS. For the health
        // alone, a member also accepts the right to the node, or the agent's secret.
        let update = Update { only_health: true, ..update };
        self.send_update(&update, health_token.as_deref()).await.is_ok()
    }

    /// Sends an update, and records the digest that the catalog has afterwards. The caller must
    /// hold the lock `updating`.
    async fn send_update(&self, update: &Update, token: Option<&str>) -> Result<()> {
        let request = request("update", encode(update), token);
        let sending = self.send(&Channel::Updates, &request, Repeat::Always);
        let sent = self.runtime.within(self.options.settings.agent_ttl / 2, sending).await;
        body_of(sent.ok_or_else(|| no_leader("the update has timed out"))??)?;

        // Whether the health alone has made the unit equal, the next renewal tells.
        if update.only_health {
            return Ok(());
        }

        let state = &mut *self.state();
        let Some(catalog) = &mut state.catalog else { return Ok(()) };
        let id = update.id.clone();
        match update {
            Update { is_removed: true, .. } => catalog.insert(id, REMOVED_DIGEST),
            Update { unit, .. } if unit.is_empty() => catalog.remove(&id),
            Update { unit, .. } => catalog.insert(id, unit.clone().digest()),
        };
        Ok(())
    }
}

impl State {
    /// Returns the tokens with which to try an update of a unit, in order. `None` sends no token.
    fn tokens_for(&self, id: &UnitId) -> Vec<Option<String>> {
        // A unit with a token of its own must not be defined with the agent's rights.
        if let Some(entry) = self.registry.entries().get(id)
            && let Some(token) = &entry.token
        {
            return vec![Some(token.clone())];
        }

        // The unit is deregistered, or comes from a file or a program that has given no token.
        let mut tokens = vec![self.tokens.default.clone(), self.agent_token()];
        tokens.dedup();
        tokens
    }
}

/// Returns a request to an endpoint for agents.
pub(super) fn request(endpoint: &str, body: Vec<u8>, token: Option<&str>) -> Request<Bytes> {
    let mut request = Request::put(format!("/v1/jangada/{endpoint}"))
        .body(body.into())
        .expect("the path is valid");
    set_token(&mut request, token);
    request
}

pub(super) fn set_token(request: &mut Request<Bytes>, token: Option<&str>) {
    let Some(token) = token else { return };
    // A token that no header can hold must count as unknown. Without a header, it would get the
    // rights of the anonymous user, and the agent would remember those for each such token.
    let value = token.as_bytes().try_into().unwrap_or(http::HeaderValue::from_static("malformed"));
    request.headers_mut().insert("x-consul-token", value);
}

/// Returns the body of a response with the status 200. Any other status becomes an error.
pub(super) fn body_of(response: Response<Bytes>) -> Result<Bytes> {
    match response.status() {
        StatusCode::OK => Ok(response.into_body()),
        status => {
            Err(Error::Refused(status, String::from_utf8_lossy(response.body()).into_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_may_be_any_text_that_a_header_can_hold() {
        for (token, sent) in [("s\u{e9}cret", "s\u{e9}cret"), ("two\nlines", "malformed")] {
            let mut request = Request::default();
            set_token(&mut request, Some(token));
            assert_eq!(request.headers()["x-consul-token"].as_bytes(), sent.as_bytes());
        }
    }
}
