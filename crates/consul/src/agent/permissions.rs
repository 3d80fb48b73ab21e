//! Remembers what the members have said of tokens, so that the agent can answer without a quorum.
//!
//! A load balancer asks the agent for the health of an instance, and a service sends heartbeats.
//! If each needed a member's permission, the loss of the quorum would fail all healthy instances.
//! So the agent remembers the rights that a member has confirmed, and has them confirmed again
//! every 30 s. They count for 50 s, but only the time up to the agent's last renewal counts:
//!
//! ```text
//!   0 s   A member confirms that the token may read web.
//!  20 s   The last renewal before the quorum is lost. The right stays 20 s old from here on.
//! 900 s   A renewal succeeds again. The right is too old, so the next request asks a member.
//! ```
//!
//! A *renewal* is that of the node's lease, and needs a quorum. The times are those for the default
//! `agent_ttl` of 20 s.
//!
//! With a quorum, a revoked token so loses its rights within a minute. Remembered rights serve only
//! reads and heartbeats. Every other change asks a member.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use http::StatusCode;
use jangada_ops::Runtime;

use super::link::{NodeStatus, body_of, request};
use super::members::{Repeat, no_leader};
use super::registry::{Registry, encode};
use super::requests::{FORWARD_TIMEOUT, channel_of};
use super::{Agent, State};
use crate::error::{Error, Result};
use crate::http::SCOPES_MAX;
use crate::state::agents::{PermissionQuery, Rights, Scope};
use crate::state::records::Source;

/// The most tokens whose rights are remembered. Only valid tokens are, and a host has a few.
const TOKENS_MAX: usize = 4096;

/// A token is forgotten once it has not been used for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// The remembered rights, by token. `None` stands for the programs that have no token.
#[derive(Default)]
pub(super) struct Permissions(BTreeMap<Option<String>, Remembered>);

#[derive(Default)]
struct Remembered {
    used_at: Duration,
    scopes: BTreeMap<Scope, Confirmed>,
}

#[derive(Clone, Copy)]
struct Confirmed {
    rights: Rights,
    /// When the question was sent; `None` if that was before the agent's start.
    at: Option<Duration>,
}

impl Confirmed {
    /// Whether the question for `self` was sent before that for `other`.
    fn is_older_than(&self, other: &Confirmed) -> bool {
        match (self.at, other.at) {
            (Some(at), Some(other_at)) => at < other_at,
            (None, Some(_)) => true,
            (_, None) => false,
        }
    }

    /// Whether the rights are older than `age_max`, or than the agent's start.
    fn is_due(&self, age_max: Duration, now: Duration) -> bool {
        self.at.is_none_or(|at| at + age_max < now)
    }
}

impl Permissions {
    /// Returns the rights with which an agent starts: the token that has registered a TTL check may
    /// send its heartbeats until the first renewal. So a restart without a quorum fails no check.
    pub(super) fn of_registrations(registry: &Registry, now: Duration) -> Permissions {
        let mut permissions = Permissions::default();
        let rights = Rights { may_read: false, may_write: true };
        for entry in registry.entries().values() {
            let Some(token) = &entry.token else { continue };
            if entry.unit.checks.values().any(|check| matches!(check.source, Source::Ttl { .. })) {
                let scope = entry.unit.scope(&registry.sender.node.node);
                permissions.remember(Some(token), scope, Confirmed { rights, at: None }, now);
            }
        }
        permissions
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    fn remember(&mut self, token: Option<&str>, scope: Scope, confirmed: Confirmed, now: Duration) {
        let token = token.map(str::to_owned);
        if self.0.len() >= TOKENS_MAX && !self.0.contains_key(&token) {
            self.evict_least_recently_used();
        }

        let new = || Remembered { used_at: now, ..Remembered::default() };
        let remembered = self.0.entry(token).or_insert_with(new);
        let known = remembered.scopes.entry(scope).or_insert(confirmed);
        // Responses may overtake each other, and a late one must not bring back a revoked right.
        if !confirmed.is_older_than(known) {
            *known = confirmed;
        }
    }

    fn evict_least_recently_used(&mut self) {
        let oldest = self.0.iter().min_by_key(|(_, remembered)| remembered.used_at);
        let token = oldest.map(|(token, _)| token.clone()).expect("there are some");
        self.0.remove(&token);
    }

    /// Forgets the scopes that no longer exist, and the tokens that are idle or have no scope left.
    fn forget_unused(&mut self, registry: &Registry, now: Duration) {
        let existing = registry.scopes();
        self.0.retain(|_, remembered| {
            remembered.scopes.retain(|scope, _| existing.contains(scope));
            now < remembered.used_at + IDLE_TIMEOUT && !remembered.scopes.is_empty()
        });
    }

    /// Returns the tokens whose rights a member should confirm again, each with all its scopes and
    /// that of the node.
    fn due(
        &self,
        registry: &Registry,
        age_max: Duration,
        now: Duration,
    ) -> Vec<(Option<String>, Vec<Scope>)> {
        let node = Scope::Node(registry.sender.node.node.clone());
        let mut due = Vec::new();
        for (token, Remembered { scopes, .. }) in &self.0 {
            let has_old_rights = scopes.values().any(|confirmed| confirmed.is_due(age_max, now));
            // Every read needs the node's scope, which a token that has only written so far lacks.
            if has_old_rights || !scopes.contains_key(&node) {
                let all = BTreeSet::from_iter(scopes.keys().chain([&node]).cloned());
                due.push((token.clone(), Vec::from_iter(all)));
            }
        }
        due
    }
}

impl State {
    /// Whether the agent has to assume that the cluster has authentication, so that only a member
    /// can tell what a token may do.
    pub(super) fn has_authentication(&self) -> bool {
        // Only a cluster with authentication refuses a token, whatever an earlier renewal has said.
        if let NodeStatus::Refused(error) = &self.status
            && error.status() == StatusCode::FORBIDDEN
        {
            return true;
        }

        match &self.registry.cluster {
            Some(cluster) => cluster.has_authentication,
            // No member has accepted a renewal yet, so the agent goes by its own settings.
            None => self.expected.needs_authentication || self.agent_token().is_some(),
        }
    }
}

impl<R: Runtime> Agent<R> {
    /// Returns what `token` may do within `scope`, if a member has confirmed that recently.
    /// The call counts as a use of the token, which delays its [`IDLE_TIMEOUT`].
    pub(super) fn remembered_rights(
        &self,
        state: &mut State,
        token: Option<&str>,
        scope: &Scope,
    ) -> Option<Rights> {
        let remembered = state.permissions.0.get_mut(&token.map(str::to_owned))?;
        remembered.used_at = self.runtime.now();
        let Confirmed { rights, at } = *remembered.scopes.get(scope)?;

        // Rights age only up to the last renewal that a member has answered, so that they outlast a
        // loss of the quorum. Before the first such renewal they all count.
        let Some(contact_at) = state.contact_at else { return Some(rights) };

        // That renewal has ended the rights with which the agent has started.
        let confirmed_at = at?;
        let lifetime = self.options.settings.agent_ttl * 5 / 2;
        if contact_at <= confirmed_at + lifetime { Some(rights) } else { None }
    }

    /// Returns those of the `scopes` that `token` may read. Asks a member only about the scopes for
    /// which the agent remembers no rights.
    pub(super) async fn readable(
        &self,
        token: Option<&str>,
        scopes: BTreeSet<Scope>,
    ) -> Result<BTreeSet<Scope>> {
        let mut known = Vec::new();
        let mut unknown = Vec::new();
        {
            let state = &mut *self.state();
            if !state.has_authentication() {
                return Ok(scopes);
            }
            for scope in scopes {
                match self.remembered_rights(state, token, &scope) {
                    Some(rights) => known.push((scope, rights)),
                    None => unknown.push(scope),
                }
            }
        }

        let query = PermissionQuery { scopes: unknown, is_for_write: false };
        known.extend(self.confirm(token, query).await?);

        let readable = known.into_iter().filter(|(_, rights)| rights.may_read);
        Ok(readable.map(|(scope, _)| scope).collect())
    }

    /// Fails unless a member confirms now that `token` may write all `scopes`.
    pub(super) async fn require_write(
        &self,
        token: Option<&str>,
        scopes: Vec<Scope>,
    ) -> Result<()> {
        if !self.state().has_authentication() {
            return Ok(());
        }
        // The member refuses this query unless the token may write all scopes, so the rights in its
        // answer need no check.
        self.confirm(token, PermissionQuery { scopes, is_for_write: true }).await.map(drop)
    }

    /// Has the remembered rights confirmed again before they are too old, so that they are recent
    /// whenever the quorum is lost.
    pub(super) async fn keep_confirming(&self) -> Infallible {
        loop {
            self.runtime.pause(self.interval()).await;
            let due = {
                let State { permissions, registry, .. } = &mut *self.state();
                if permissions.0.is_empty() {
                    continue;
                }
                let now = self.runtime.now();
                permissions.forget_unused(registry, now);
                permissions.due(registry, self.options.settings.agent_ttl * 3 / 2, now)
            };

            for (token, scopes) in due {
                // After a failure, the token is due again at the next pass.
                let query = PermissionQuery { scopes, is_for_write: false };
                drop(self.confirm(token.as_deref(), query).await);
            }
        }
    }

    /// Asks a member for the rights of `token`, and remembers them. The member refuses an unknown
    /// token, and with `is_for_write` also one that may not write all `scopes`.
    async fn confirm(
        &self,
        token: Option<&str>,
        PermissionQuery { scopes, is_for_write }: PermissionQuery,
    ) -> Result<Vec<(Scope, Rights)>> {
        let mut confirmed = Vec::new();
        for scopes in scopes.chunks(SCOPES_MAX) {
            let at = self.runtime.now();
            let query = PermissionQuery { scopes: scopes.to_vec(), is_for_write };
            let answer = self.ask(token, &query).await;

            let permissions = &mut self.state().permissions;
            // A refused write must not erase what the same token may read. A refused query about
            // reads says that the token is unknown.
            let is_refused =
                answer.as_ref().is_err_and(|error| error.status() == StatusCode::FORBIDDEN);
            if is_refused && !is_for_write {
                permissions.0.remove(&token.map(str::to_owned));
            }

            for (scope, rights) in query.scopes.into_iter().zip(answer?) {
                permissions.remember(token, scope.clone(), Confirmed { rights, at: Some(at) }, at);
                confirmed.push((scope, rights));
            }
        }
        Ok(confirmed)
    }

    async fn ask(&self, token: Option<&str>, query: &PermissionQuery) -> Result<Vec<Rights>> {
        let unconfirmed = || no_leader("the token's rights cannot be confirmed");
        if self.is_cut_off() {
            return Err(unconfirmed());
        }

        let channel = channel_of(token);
        let request = request("permissions", encode(query), token);
        let sending = self.send(&channel, &request, Repeat::Always);
        let response =
            self.runtime.within(FORWARD_TIMEOUT, sending).await.ok_or_else(unconfirmed)?;

        match serde_json::from_slice::<Vec<Rights>>(&body_of(response?)?) {
            Ok(rights) if rights.len() == query.scopes.len() => Ok(rights),
            _ => Err(Error::failed("A member has sent rights that the agent cannot read")),
        }
    }
}
