//! Finds a member for the agent, and sends requests to it.
//!
//! The members that an operator has once configured, the *endpoints*, may all be replaced. So each
//! *renewal*, the periodic request that keeps the lease of the agent's node alive, tells the agent
//! the URLs of the present members, and the agent saves them. But an address that it has *learnt*
//! can pass to a stranger while the agent is down. Hence:
//!
//! 1. A learnt address gets no request, and so no token, until it has shown the known cluster ID.
//!    With TLS, it must also pass the operator's authority.
//! 2. Every request names that ID, and a response counts only if it shows the same.
//! 3. Only a configured endpoint can bring a new ID, as after a restore. The agent takes that once
//!    the old cluster is gone ([`Agent::may_move`]), and drops what it has learnt there.
//! 4. A configured address can pass to a stranger too, who may even have the same ID. So the agent
//!    follows only clusters with the *origin* of its first one, a random number that restores keep.
//!
//! The agent uses one member at a time. Once a renewal fails, it sends a *hello*, which asks for
//! the cluster ID and holds no token, to all addresses, one shortly after the other, and takes the
//! first that has a leader. So dead addresses cost no time.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::{HeaderValue, Request, Response, StatusCode, header};
use jangada_ops::{Runtime, Scheme, Url};
use serde::{Deserialize, Serialize};

use super::link::request;
use super::{Address, Agent, Channel, SendError};
use crate::error::{Error, Result};
use crate::http::{ANY_CLUSTER, CLUSTER_HEADER, ORIGIN_HEADER};
use crate::state::agents::MemberUrls;

/// The most URLs that an agent learns: several for each member of a large cluster.
const LEARNT_URLS_MAX: usize = 128;

/// The hellos of a search follow each other after one part in this many of the renewals' interval,
/// which is 100 ms. A healthy member answers before that, so the agents do not all choose the same.
const STAGGER_PARTS: u32 = 25;

/// How many requests may pause for a connection at once. One client gets half of these turns, which
/// limits it to some forty attempts a second.
pub(super) const RETRIES_AT_ONCE: usize = 8;

/// The reason for a request that the agent has given up.
const LEFT: &str = "the member does not respond";

/// Why the agent does not follow a cluster of another origin.
const UNRELATED: &str = "it belongs to an unrelated cluster; to move this agent there, change its \
                         --endpoints, or empty its data directory";

/// What an agent saves of its cluster.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Membership {
    /// `None` until a member has first answered.
    cluster_id: Option<u64>,
    /// `None` until a member of that cluster has shown it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    origin: Option<u64>,
    /// The endpoints through which the agent has learnt the rest.
    endpoints: Vec<String>,
    learnt: MemberUrls,
}

impl Membership {
    /// Drops the origin and the learnt members if the operator has changed the endpoints. Otherwise
    /// the agent could not be moved to an unrelated cluster, or away from one that still runs.
    pub(super) fn configure(&mut self, endpoints: &[Url]) {
        let mut endpoints = Vec::from_iter(endpoints.iter().map(Url::to_string));
        endpoints.sort();
        if self.endpoints != endpoints {
            self.endpoints = endpoints;
            self.origin = None;
            self.learnt.clear();
        }
    }

    /// Whether a member with these IDs belongs to the agent's cluster. One that has just joined may
    /// not know its origin yet.
    fn is_own(&self, shown: ClusterIds) -> bool {
        let origins = self.origin.zip(shown.origin);
        self.cluster_id == Some(shown.id) && origins.is_none_or(|(own, other)| own == other)
    }

    /// Whether a cluster with these IDs may take the place of the agent's (rule 4).
    fn is_related(&self, shown: ClusterIds) -> bool {
        self.origin.is_none() || self.origin == shown.origin
    }

    /// Takes the members that a renewal has listed. Returns whether that changes anything.
    pub(super) fn learn(&mut self, mut members: MemberUrls) -> bool {
        // A member that has just started has not heard the others' URLs yet.
        for (id, urls) in members.iter_mut().filter(|(_, urls)| urls.is_empty()) {
            *urls = self.learnt.get(id).cloned().unwrap_or_default();
        }

        let has_changed = members != self.learnt;
        self.learnt = members;
        has_changed
    }
}

/// How an address has behaved since the last renewal, from the best to the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Contact {
    /// It has shown the cluster ID.
    Shown,
    Unknown,
    /// It has not responded, or it is a stranger.
    Silent,
}

/// The addresses of the members.
#[derive(Default)]
pub(super) struct Members {
    configured: Vec<Url>,
    learnt: Vec<Url>,
    /// The addresses that each host name has last resolved to.
    resolved: BTreeMap<Url, Vec<SocketAddr>>,
    /// The addresses of all URLs, each once.
    addresses: Vec<Arc<Address>>,
    /// The position in `addresses` from which they are tried in turn.
    first: usize,
    /// The member that renews the lease, or `None` while the agent searches for one.
    in_use: Option<Arc<Address>>,
    contacts: BTreeMap<SocketAddr, Contact>,
}

impl Members {
    /// A random `first` position spreads the agents over the members.
    pub(super) fn new(configured: &[Url], membership: &Membership, first: usize) -> Members {
        let mut members = Members { configured: configured.to_vec(), first, ..Members::default() };
        members.follow(membership);
        members
    }

    /// Returns how many addresses are known.
    pub(super) fn count(&self) -> usize {
        self.addresses.len()
    }

    pub(super) fn in_use(&self) -> Option<Arc<Address>> {
        self.in_use.clone()
    }

    /// Records that `member` has answered a renewal. The others have to show the ID again.
    pub(super) fn keep(&mut self, member: &Arc<Address>) {
        self.contacts = [(member.socket, Contact::Shown)].into();
        self.in_use = Some(Arc::clone(member));
    }

    /// Records that a renewal has failed, so that `member` is the last to be tried next.
    pub(super) fn leave(&mut self, member: &Address) {
        self.in_use = None;
        if let Some(at) = self.addresses.iter().position(|known| known.socket == member.socket) {
            self.first = at + 1;
        }
    }

    /// Returns the addresses in the order in which to try them for a request: by their
    /// [`Contact`], and among equals the member in use first.
    pub(super) fn in_order(&self) -> Vec<Arc<Address>> {
        let others = self.in_turn().filter(|address| self.in_use.as_ref() != Some(address));
        let mut order = Vec::from_iter(self.in_use().into_iter().chain(others));
        order.sort_by_key(|address| self.contact(address));
        order
    }

    /// Takes the learnt URLs. An agent that uses TLS learns no others, and likewise without TLS.
    fn follow(&mut self, membership: &Membership) {
        let uses_tls = self.configured.iter().any(|url| url.scheme() == Scheme::Https);
        let suits =
            |url: &Url| (url.scheme() == Scheme::Https) == uses_tls && !url.host().is_empty();
        let urls = membership.learnt.values().flatten().filter_map(|text| text.parse().ok());
        self.learnt = urls.filter(suits).take(LEARNT_URLS_MAX).collect();

        let Members { configured, learnt, resolved, .. } = self;
        resolved.retain(|url, _| configured.contains(url) || learnt.contains(url));
        self.list_addresses();
    }

    fn list_addresses(&mut self) {
        let mut by_socket = BTreeMap::new();
        // A configured URL comes last, and so replaces a learnt one with the same address.
        for url in self.learnt.iter().chain(&self.configured) {
            let sockets = match url.host().parse() {
                Ok(ip) => vec![SocketAddr::new(ip, url.port())],
                Err(_) => self.resolved.get(url).cloned().unwrap_or_default(),
            };
            for socket in sockets {
                by_socket.insert(socket, Arc::new(Address { url: url.clone(), socket }));
            }
        }
        self.contacts.retain(|socket, _| by_socket.contains_key(socket));
        self.addresses = by_socket.into_values().collect();
    }

    /// Returns the URLs that have a host name instead of an address.
    fn names(&self) -> Vec<Url> {
        let is_name = |url: &&Url| url.host().parse::<std::net::IpAddr>().is_err();
        self.configured.iter().chain(&self.learnt).filter(is_name).cloned().collect()
    }

    /// Returns all addresses, beginning at the position `first`.
    fn in_turn(&self) -> impl Iterator<Item = Arc<Address>> {
        let (before, after) = self.addresses.split_at(self.first % self.count().max(1));
        after.iter().chain(before).cloned()
    }

    fn contact(&self, address: &Address) -> Contact {
        self.contacts.get(&address.socket).copied().unwrap_or(Contact::Unknown)
    }

    fn is_configured(&self, address: &Address) -> bool {
        self.configured.contains(&address.url)
    }
}

/// Whether a request that may have taken effect can be sent again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Repeat {
    Always,
    UnlessSent,
}

/// What a member's response says of its cluster.
#[derive(Clone, Copy)]
struct ClusterIds {
    id: u64,
    origin: Option<u64>,
}

impl ClusterIds {
    fn of(response: &Response<Bytes>) -> Option<ClusterIds> {
        let number = |name| response.headers().get(name)?.to_str().ok()?.parse().ok();
        Some(ClusterIds { id: number(CLUSTER_HEADER)?, origin: number(ORIGIN_HEADER) })
    }
}

/// A member's answer to a hello.
struct Hello {
    cluster: ClusterIds,
    has_leader: bool,
    has_authentication: bool,
}

impl<R: Runtime> Agent<R> {
    /// Looks up all host names at the start, after each change of the members, and after each
    /// search that has failed. A name keeps its old addresses while it cannot be resolved.
    pub(super) async fn keep_resolving(&self) -> Infallible {
        loop {
            let names = self.state().members.names();
            let resolve = |url: Url| async move {
                let timeout = self.options.settings.agent_ttl;
                let sockets = self.runtime.within(timeout, self.io.resolve(&url)).await;
                (url, sockets)
            };
            let mut lookups = FuturesUnordered::from_iter(names.into_iter().map(resolve));
            while let Some((url, sockets)) = lookups.next().await {
                let Some(Ok(sockets)) = sockets else { continue };
                let members = &mut self.state().members;
                members.resolved.insert(url, sockets);
                members.list_addresses();
                self.has_resolved.notify_one();
            }

            self.runtime.pause(self.interval()).await;
            self.must_resolve.notified().await;
        }
    }

    /// Takes the members that a renewal has listed.
    pub(super) fn learn_members(&self, members: MemberUrls) {
        let state = &mut *self.state();
        if state.registry.membership.learn(members) {
            state.members.follow(&state.registry.membership);
            self.changed(state);
            self.must_resolve.notify_one();
        }
    }

    /// Searches for a member with a leader, for about `timeout`. Takes the first that shows the
    /// known cluster ID. If none does, the agent may move to the cluster of a configured endpoint
    /// (rule 3), which is also how a new agent gets its first ID.
    pub(super) async fn find_member(&self, timeout: Duration) -> Result<Arc<Address>> {
        let has_no_address = self.state().members.count() == 0;
        if has_no_address {
            self.runtime.within(timeout, self.has_resolved.notified()).await;
        }

        // The hellos overlap, so an address that does not respond delays the next only briefly.
        let addresses = Vec::from_iter(self.state().members.in_turn());
        let greet = |(at, address): (u32, Arc<Address>)| async move {
            self.runtime.pause(self.interval() / STAGGER_PARTS * at).await;
            let hello = self.runtime.within(timeout, self.hello(&address, &Channel::Lease)).await;
            (address, hello.unwrap_or(Err(SendError::InDoubt(LEFT.to_owned()))))
        };
        let mut hellos = FuturesUnordered::from_iter((0..).zip(addresses).map(greet));

        let mut problems = Vec::new();
        let mut other_cluster = None;
        while let Some((address, hello)) = hellos.next().await {
            let state = &mut *self.state();
            let membership = &state.registry.membership;
            let known_id = membership.cluster_id;
            let problem = match hello {
                Err(error) => {
                    state.members.contacts.insert(address.socket, Contact::Silent);
                    error.to_string()
                }
                Ok(Hello { has_leader: false, .. }) => "no cluster leader".to_owned(),
                Ok(Hello { cluster, .. }) if membership.is_own(cluster) => return Ok(address),
                Ok(Hello { cluster, .. }) if !membership.is_related(cluster) => {
                    UNRELATED.to_owned()
                }
                // An agent whose files count on authentication must not move to a cluster that has
                // none. At the first start, the renewal finds that out, and stops the agent.
                Ok(Hello { has_authentication: false, .. })
                    if state.expected.needs_authentication && known_id.is_some() =>
                {
                    "it belongs to another cluster, which has no authentication".to_owned()
                }
                Ok(Hello { cluster, .. }) => {
                    // A learnt address may have passed to a stranger.
                    if state.members.is_configured(&address) {
                        other_cluster = Some((Arc::clone(&address), cluster.id));
                    }
                    "it belongs to another cluster".to_owned()
                }
            };

            // A new agent has no old cluster whose members it should wait for.
            if known_id.is_none() && other_cluster.is_some() {
                break;
            }
            problems.push(format!("{}: {problem}", address.socket));
        }

        self.must_resolve.notify_one();
        match other_cluster {
            Some((address, cluster_id)) if self.may_move() => {
                self.adopt_cluster(cluster_id);
                Ok(address)
            }
            _ if problems.is_empty() => Err(Error::failed("no name in --endpoints has an address")),
            _ => Err(Error::failed(problems.join("; "))),
        }
    }

    /// Whether the agent may give its cluster up for another one, after a search for a leader.
    fn may_move(&self) -> bool {
        // An election is no reason to give up the node's locks. So an agent that has had a renewal
        // answered stays until it is *cut off*, which is once half of its lease has passed without
        // another answer.
        if !self.is_cut_off() && self.state().contact_at.is_some() {
            return false;
        }

        // Nor is a lost quorum, during which some old member still shows the old cluster ID. The
        // endpoint that shows another ID may be that of a replaced member, which has passed to a
        // stranger since. A restore, in contrast, begins with stopping all old members.
        !self.state().members.contacts.values().any(|contact| *contact == Contact::Shown)
    }

    /// Takes a cluster ID, and drops the members and the rights that the old cluster has told of.
    fn adopt_cluster(&self, cluster_id: u64) {
        let state = &mut *self.state();
        let membership = &mut state.registry.membership;
        if let Some(old_id) = membership.cluster_id {
            let old_id = format!("{old_id:x}");
            let new_id = format!("{cluster_id:x}");
            tracing::warn!(old_id, new_id, "an endpoint has a new cluster ID, as after a restore");
            state.permissions.clear();
        }

        membership.cluster_id = Some(cluster_id);
        membership.learnt.clear();
        state.members.contacts.clear();
        state.members.follow(membership);
        self.changed(state);
    }

    /// Asks an address for its cluster ID, without a token.
    async fn hello(&self, address: &Address, channel: &Channel) -> Result<Hello, SendError> {
        let mut hello = request("hello", Vec::new(), None);
        hello.headers_mut().insert(CLUSTER_HEADER, HeaderValue::from_static(ANY_CLUSTER));
        let response = self.io.send(address, channel, hello).await?;
        let Some(cluster) = ClusterIds::of(&response) else {
            return Err(SendError::Unreachable(format!(
                "this is not Jangada's port for Consul's API, or it refuses this host name ({})",
                response.status()
            )));
        };

        let state = &mut *self.state();
        let is_known = state.registry.membership.is_own(cluster);
        let contact = if is_known { Contact::Shown } else { Contact::Silent };
        state.members.contacts.insert(address.socket, contact);

        let has_leader = response.status() == StatusCode::OK;
        let has_authentication = response.body() == "true";
        Ok(Hello { cluster, has_leader, has_authentication })
    }

    /// Sends a request to one address, by the rules 1, 2 and 4 of this module.
    pub(super) async fn exchange(
        &self,
        address: &Address,
        channel: &Channel,
        mut request: Request<Bytes>,
    ) -> Result<Response<Bytes>, SendError> {
        let stranger = || "the address does not belong to this cluster".to_owned();
        let (known_id, origin, is_trusted) = {
            let state = self.state();
            let is_shown = state.members.contact(address) == Contact::Shown;
            let Membership { cluster_id, origin, .. } = state.registry.membership;
            (cluster_id, origin, is_shown || state.members.is_configured(address))
        };

        // The request may hold a token, which a stranger at a learnt address must not see.
        if !is_trusted {
            let hello = self.hello(address, channel).await;
            let hello = hello.map_err(|error| SendError::Unreachable(error.to_string()))?;
            if !self.state().registry.membership.is_own(hello.cluster) {
                return Err(SendError::Unreachable(stranger()));
            }
        }

        let expected = match known_id {
            Some(id) => HeaderValue::from(id),
            None => HeaderValue::from_static(ANY_CLUSTER),
        };
        request.headers_mut().insert(CLUSTER_HEADER, expected);
        match origin {
            Some(origin) => request.headers_mut().insert(ORIGIN_HEADER, origin.into()),
            None => request.headers_mut().remove(ORIGIN_HEADER),
        };
        let response = self.io.send(address, channel, request).await?;

        match ClusterIds::of(&response) {
            Some(_) if known_id.is_none() => Ok(response),
            Some(shown) if self.accepts(shown) => Ok(response),
            // A member of another cluster has refused the request.
            Some(_) => Err(SendError::Unreachable(stranger())),
            // Something else has responded, such as a proxy, which may have passed the request on.
            None => Err(SendError::InDoubt(format!("{}: {}", stranger(), response.status()))),
        }
    }

    /// Whether a response with these IDs comes from the agent's cluster. Learns its origin.
    fn accepts(&self, shown: ClusterIds) -> bool {
        let state = &mut *self.state();
        let membership = &mut state.registry.membership;
        let is_own = membership.is_own(shown);
        if is_own && membership.origin.is_none() && shown.origin.is_some() {
            membership.origin = shown.origin;
            self.changed(state);
        }
        is_own
    }

    /// Sends a request to the member in use. Turns to another if that one is down, or once the
    /// renewals have moved on.
    ///
    /// A member that has too many connections closes new ones, and refuses blocking queries. That
    /// is no sign of death, so the request tries the same member again, in turns with other
    /// clients.
    pub(super) async fn send(
        &self,
        channel: &Channel,
        request: &Request<Bytes>,
        repeat: Repeat,
    ) -> Result<Response<Bytes>> {
        let mut unreachable_count = 0;
        let mut has_retried_at_once = false;
        let mut deadline = None;
        loop {
            let members = self.state().members.in_order();
            let member = members.first().ok_or_else(|| no_leader("no address is known"))?;
            let sent = tokio::select! {
                biased;
                sent = self.exchange(member, channel, request.clone()) => sent,
                () = self.until_left(member) => match repeat {
                    Repeat::Always => continue,
                    Repeat::UnlessSent => return Err(no_leader(LEFT)),
                },
            };

            let failure = |error: &SendError| no_leader(&format!("{}: {error}", member.socket));
            let refusal = match sent {
                Ok(response) if lacks_connection(&response) => Ok(response),
                Ok(response) => return Ok(response),
                Err(error) => {
                    // Only a failed renewal makes the agent turn to another member, or a program
                    // could force that with its requests (agent invariant 4). So this merely brings
                    // the next renewal forward.
                    self.must_renew.notify_one();
                    match error {
                        // The address moves back in the order, so the next round tries another.
                        SendError::Unreachable(_) => {
                            self.state().members.contacts.insert(member.socket, Contact::Silent);
                            unreachable_count += 1;
                            if unreachable_count >= members.len() {
                                return Err(failure(&error));
                            }
                            continue;
                        }
                        // A second attempt could apply the request twice.
                        SendError::InDoubt(_) if repeat == Repeat::UnlessSent => {
                            return Err(failure(&error));
                        }
                        // A member that has died ends all its connections. The next attempt shows
                        // that, so it follows without a pause.
                        SendError::InDoubt(_) | SendError::NotSent(_) if !has_retried_at_once => {
                            has_retried_at_once = true;
                            continue;
                        }
                        SendError::InDoubt(_) | SendError::NotSent(_) => Err(failure(&error)),
                    }
                }
            };

            // The member seems short of connections. The request pauses and tries again, for two
            // intervals from the first such refusal.
            let now = self.runtime.now();
            let gives_up_at = *deadline.get_or_insert(now + 2 * self.interval());
            let patience = gives_up_at.saturating_sub(now);
            if patience.is_zero() {
                return refusal;
            }
            self.runtime.within(patience, self.pause_in_turn(channel)).await;
        }
    }

    /// Pauses before another attempt. Only [`RETRIES_AT_ONCE`] requests pause at a time, and the
    /// others queue, so that many waiting requests do not flood the member with attempts.
    async fn pause_in_turn(&self, channel: &Channel) {
        let client = if let Channel::Client(name) = channel { name } else { "" };
        let _turn = self.retries.enter(client).await;
        self.runtime.pause(self.interval() / STAGGER_PARTS).await;
    }

    /// Resolves when a member other than `member` answers a renewal. Renewals test only the member
    /// in use, so a request that stayed with `member` might hang unnoticed.
    async fn until_left(&self, member: &Address) {
        let mut renewed_by = self.renewed_by.subscribe();
        loop {
            renewed_by.changed().await.expect("the agent has the sender");
            if *renewed_by.borrow() != Some(member.socket) {
                return;
            }
        }
    }
}

/// Returns the error for a request that has reached no member with a quorum.
pub(super) fn no_leader(problem: &str) -> Error {
    Error::failed(format!("No cluster leader can be reached: {problem}"))
}

/// Whether a member has refused a request because it is short of connections. Such a member also
/// sends `Connection: close`, which tells this refusal from those of its other limits.
fn lacks_connection(response: &Response<Bytes>) -> bool {
    response.status() == StatusCode::TOO_MANY_REQUESTS
        && response.headers().contains_key(header::CONNECTION)
}
