//! An agent's link to the cluster: it renews the node's lease, and keeps the catalog up to date.
//!
//! A renewal needs a quorum, so it is also the test of the member in use. If it fails, the agent
//! turns to the next member, and its forwarded requests follow.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use jangada_listen::Health;
use jangada_ops::Runtime;

use super::registry::encode;
use super::{Agent, AgentError, SendError};
use crate::error::{Error, Result};
use crate::state::agents::{Renewal, Renewed, UnitId, Update};

/// How often the lease is renewed within its TTL. A member has as long as the interval to answer,
/// so several can fail in a row before the lease ends.
const RENEWALS_PER_TTL: u32 = 8;

/// What the members have last said of the agent's node.
#[derive(Clone, PartialEq, Eq, Default)]
pub(super) enum Standing {
    #[default]
    Unknown,
    Alive,
    /// The lease has ended, and the catalog's statuses may be old.
    Failed,
    /// The lease has ended, but the statuses are sent, so the next renewal revives the node.
    Recovered,
    /// Another agent has the node, or this one lacks the permission.
    Refused(Error),
}

impl<R: Runtime> Agent<R> {
    pub(super) fn interval(&self) -> Duration {
        self.options.settings.agent_ttl / RENEWALS_PER_TTL
    }

    /// Renews the lease for ever. Returns only if the agent has been refused since its start, and
    /// for longer than the lease of a dead predecessor can last.
    pub(super) async fn keep_renewing(&self) -> AgentError {
        let (ttl, members) = (self.options.settings.agent_ttl, &self.options.members);
        let (mut served_at, mut refused_at, mut has_joined) = (self.runtime.now(), None, false);
        let (mut failures, mut was_early) = (0, false);
        loop {
            let (member, began) = (self.state().member, self.runtime.now());
            // If all members are too slow, they get more time.
            let timeout = self.interval() * if failures < members.len() { 1 } else { 2 };
            let (health, result) = self.renew(member, timeout).await;
            let before = self.upstreams.report(member, health);
            // Only the member in use is tested, so no request may stay with another.
            if health == Health::Serving {
                self.state().member = member;
                served_at = began;
                let others = (0..members.len()).filter(|other| *other != member);
                others.for_each(|other| _ = self.upstreams.report(other, Health::Failing));
            }
            match result {
                Ok(()) => has_joined = true,
                Err(error) => {
                    self.state().catalog = None;
                    if self.failed_renewals.is_due(began) || before != health {
                        tracing::warn!(member = members[member], %error, "cannot renew the lease");
                    }
                    if is_refusal(&error)
                        && !has_joined
                        && *refused_at.get_or_insert(began) + ttl * 5 / 4 < began
                    {
                        return AgentError(error.to_string());
                    }
                }
            }
            failures = if health == Health::Serving { 0 } else { failures + 1 };
            if failures > 0 {
                self.leave(member);
            } else if before != health {
                tracing::info!(member = members[member], "using this member");
            }
            // The holder of a lock waits in a blocking query, and must learn that it may lose it.
            let is_cut_off = failures > 0 && served_at + ttl / 2 < self.runtime.now();
            self.state().is_cut_off = is_cut_off;
            if is_cut_off {
                self.cut_off.notify_waiters();
            }
            if failures % members.len() == 0 {
                self.has_tried.notify_one();
                let rest = (began + self.interval()).saturating_sub(self.runtime.now());
                // A revival that keeps failing must not become a busy loop.
                match std::mem::take(&mut was_early) {
                    true => self.runtime.pause(rest).await,
                    false => {
                        was_early =
                            self.runtime.within(rest, self.must_renew.notified()).await.is_some()
                    }
                }
            }
        }
    }

    /// Asks one member to renew the lease, and records what it says of the node.
    async fn renew(&self, member: usize, timeout: Duration) -> (Health, Result<()>) {
        let renewal = {
            let mut state = self.state();
            let revives = state.standing == Standing::Recovered;
            if revives {
                state.standing = Standing::Failed;
            }
            Renewal { node: state.registry.node.clone(), revives }
        };
        let request = request("renew", encode(&renewal), self.options.token.as_deref());
        let body = match self.runtime.within(timeout, self.host.send(member, request)).await {
            None => {
                return (
                    Health::Silent,
                    Err(Error::failed(format!("no response within {timeout:?}"))),
                );
            }
            Some(Err(error)) => return (Health::Silent, Err(Error::failed(error.to_string()))),
            Some(Ok(response)) => body_of(response),
        };
        let mut refusal = match body.map(|body| serde_json::from_slice(&body)) {
            Ok(Ok(renewed)) => {
                self.take_renewed(renewed);
                return (Health::Serving, Ok(()));
            }
            Err(error) if is_refusal(&error) => error,
            Err(error) if error.status() == StatusCode::INSUFFICIENT_STORAGE => {
                return (Health::Serving, Err(error));
            }
            Err(error) if error.status() != StatusCode::NOT_FOUND => {
                return (Health::Failing, Err(error));
            }
            _ => {
                let text = "this is not Jangada's port for Consul's API; check --endpoints";
                return (Health::Failing, Err(Error::failed(text)));
            }
        };
        if refusal.status() == StatusCode::FORBIDDEN {
            let node = self.options.node.to_lowercase();
            let text =
                format!("{refusal}; give --token-file a token that may write /consul/node/{node}");
            refusal = Error::Refused(StatusCode::FORBIDDEN, text);
        }
        self.state().standing = Standing::Refused(refusal.clone());
        (Health::Serving, Err(refusal))
    }

    fn take_renewed(&self, Renewed { is_alive, cluster, digests }: Renewed) {
        let state = &mut *self.state();
        if state.registry.cluster.as_ref() != Some(&cluster) {
            state.registry.cluster = Some(cluster);
            self.changed(state);
        }
        if !is_alive {
            self.distrust_restored(state);
        } else if state.standing != Standing::Alive {
            tracing::info!(
                node = self.options.node,
                address = state.registry.node.address,
                "the node is alive"
            );
        }
        state.standing = if is_alive { Standing::Alive } else { Standing::Failed };
        state.catalog = Some(digests.into_iter().collect());
        self.must_update.notify_one();
    }

    /// Sends each unit that differs in the catalog, after each change and each renewal.
    pub(super) async fn keep_updating(&self) -> Infallible {
        loop {
            self.must_update.notified().await;
            let (ids, has_failed) = {
                let state = self.state();
                let Some(catalog) = &state.catalog else { continue };
                let ids = state.registry.entries().keys().chain(catalog.keys());
                let differs = |id: &&UnitId| state.registry.digest(id) != catalog.get(*id).copied();
                (
                    ids.filter(differs).cloned().collect::<BTreeSet<_>>(),
                    state.standing == Standing::Failed,
                )
            };
            let mut has_sent_results = true;
            for id in &ids {
                has_sent_results &= self.publish(id).await;
            }
            let mut state = self.state();
            if has_failed && has_sent_results && state.standing == Standing::Failed {
                state.standing = Standing::Recovered;
                self.must_renew.notify_one();
            }
        }
    }

    /// Sends a unit if it differs in the catalog. Returns whether the catalog has its results now.
    pub(super) async fn publish(&self, id: &UnitId) -> bool {
        let _updating = self.updating.lock().await;
        let (update, token) = {
            let state = self.state();
            let Some(catalog) = &state.catalog else { return false };
            if state.registry.digest(id) == catalog.get(id).copied() {
                return true;
            }
            let entry = state.registry.entries().get(id).filter(|entry| !entry.is_removed);
            let entry = entry.cloned().unwrap_or_default();
            (state.registry.update_of(id, entry.unit), entry.token)
        };
        let own_token = self.options.token.as_deref();
        let Err(error) = self.send_update(&update, token.as_deref().or(own_token)).await else {
            return true;
        };
        if self.failed_updates.is_due(self.runtime.now()) {
            tracing::warn!(id = id.1, %error, "cannot bring the {} into the catalog", id.0.name());
        }
        self.send_update(&Update { only_results: true, ..update }, own_token).await.is_ok()
    }

    /// The caller must hold the lock `updating`.
    pub(super) async fn send_update(&self, update: &Update, token: Option<&str>) -> Result<()> {
        let request = request("update", encode(update), token);
        body_of(self.send(&request, Repeat::Always, self.options.settings.agent_ttl / 2).await?)?;
        if let Some(catalog) = self.state().catalog.as_mut().filter(|_| !update.only_results) {
            match update.unit.is_empty() {
                true => catalog.remove(&update.id),
                false => catalog.insert(update.id.clone(), update.unit.clone().digest()),
            };
        }
        Ok(())
    }

    /// Turns to the next member, unless that has happened already.
    fn leave(&self, member: usize) {
        let mut state = self.state();
        if state.member == member {
            state.member = (member + 1) % self.options.members.len();
        }
    }

    /// Sends a request to the healthiest member, and to another if that one fails or is left.
    pub(super) async fn send(
        &self,
        request: &Request<Bytes>,
        repeat: Repeat,
        timeout: Duration,
    ) -> Result<Response<Bytes>> {
        let attempts = async {
            let mut problem = String::new();
            for _ in &self.options.members {
                let member = self.upstreams.in_order(self.state().member)[0];
                let error = tokio::select! {
                    biased;
                    sent = self.host.send(member, request.clone()) => match sent {
                        Ok(response) => return Ok(response),
                        Err(error) => error,
                    },
                    () = self.upstreams.until_left(member) => SendError::InDoubt(LEFT.to_owned()),
                };
                self.upstreams.report(member, Health::Silent);
                self.leave(member);
                self.must_renew.notify_one();
                problem = format!("{}: {error}", self.options.members[member]);
                if repeat == Repeat::UnlessSent && matches!(error, SendError::InDoubt(_)) {
                    break;
                }
            }
            Err(problem)
        };
        let sent = self.runtime.within(timeout, attempts).await.unwrap_or(Err(LEFT.to_owned()));
        sent.map_err(|problem| {
            Error::failed(format!("No cluster leader can be reached: {problem}"))
        })
    }
}

fn is_refusal(error: &Error) -> bool {
    matches!(error.status(), StatusCode::CONFLICT | StatusCode::FORBIDDEN)
}

/// The reason for a request that the agent has given up.
const LEFT: &str = "the member does not respond";

/// Whether a request that has failed may go to another member.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Repeat {
    Always,
    UnlessSent,
}

/// Returns a request to an endpoint for agents. A token that no header can hold is left out.
pub(super) fn request(endpoint: &str, body: Vec<u8>, token: Option<&str>) -> Request<Bytes> {
    let mut request = Request::put(format!("/v1/jangada/{endpoint}"))
        .body(body.into())
        .expect("the path is valid");
    if let Some(token) = token.and_then(|token| token.parse().ok()) {
        request.headers_mut().insert("x-consul-token", token);
    }
    request
}

pub(super) fn body_of(response: Response<Bytes>) -> Result<Bytes> {
    match response.status() {
        StatusCode::OK => Ok(response.into_body()),
        status => {
            Err(Error::Refused(status, String::from_utf8_lossy(response.body()).into_owned()))
        }
    }
}
