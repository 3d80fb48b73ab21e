//! Says who is connected, and on whom the limits have acted. Metrics cannot, because a label for
//! each client would grow without bound.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::share::ClientId;
use super::{Limiter, Resource};
use crate::lock;

/// How many combinations of client, limit and action are remembered. The oldest makes way.
const INCIDENTS_MAX: usize = 64;

/// How many of a client's addresses are listed.
const ADDRESSES_MAX: usize = 4;

/// How many clients' closed connections are remembered, and for how long.
const DEPARTED_MAX: usize = 1024;
const DEPARTED_TIME: Duration = Duration::from_secs(120);

/// The requests of closed connections, and when each client has closed its last. A script that
/// connects for each request would otherwise never be seen.
#[derive(Default)]
pub(super) struct Departed(HashMap<ClientId, (u64, Instant)>);

impl Departed {
    pub(super) fn add(&mut self, client: ClientId, requests: u64) {
        if self.0.len() >= DEPARTED_MAX && !self.0.contains_key(&client) {
            // The quieter half makes way at once, so that the cost for each connection is constant.
            let mut all: Vec<_> = self.0.drain().collect();
            all.sort_unstable_by_key(|(_, (requests, _))| *requests);
            self.0.extend(all.split_off(DEPARTED_MAX / 2));
        }
        let now = Instant::now();
        let (total, last) = self.0.entry(client).or_insert((0, now));
        (*total, *last) = (*total + requests, now);
    }
}

/// One client: a user, a certificate's common name or an address.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClientUsage {
    /// Its name or address.
    pub client: String,
    /// Some of the addresses that it connects from.
    pub addresses: Vec<IpAddr>,
    /// Its open connections.
    pub connections: usize,
    /// The requests on those connections so far, and on those that it has closed lately.
    pub requests: u64,
    /// The memory of its open calls, watchers, and large requests and responses.
    pub memory_bytes: usize,
}

/// What a limit has done to a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// A request has waited for longer than ordinary queueing takes.
    Waited,
    /// A request or a connection was refused.
    Refused,
    /// A connection was closed to make room for another.
    Disconnected,
}

/// How often one limit has acted on one client in one way.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Incident {
    /// The client's name or address.
    pub client: String,
    /// The [name of the resource](Resource::name), or `rate`.
    pub limit: &'static str,
    /// What it has done.
    pub action: Action,
    /// How often.
    pub count: u64,
    /// The time since it last did.
    pub age: Duration,
}

/// The latest incidents, the newest first, with their counts and times.
#[derive(Default)]
pub(super) struct Incidents(VecDeque<((ClientId, &'static str, Action), u64, Instant)>);

impl Incidents {
    pub(super) fn note(&mut self, client: ClientId, limit: &'static str, action: Action) {
        let key = (client, limit, action);
        let earlier = self.0.iter().position(|(other, ..)| *other == key);
        let count = earlier.and_then(|at| self.0.remove(at)).map_or(0, |(_, count, _)| count);
        self.0.truncate(INCIDENTS_MAX - 1);
        self.0.push_front((key, count + 1, Instant::now()));
    }
}

impl Limiter {
    /// The present and recent clients, in no order. It takes time in proportion to the connections.
    #[must_use]
    pub fn clients(&self) -> Vec<ClientUsage> {
        let mut clients = HashMap::<ClientId, ClientUsage>::new();
        let connections = self.pool(Resource::Connections).holders();
        for (account, _) in connections {
            let usage = clients.entry(account.client()).or_default();
            usage.connections += 1;
            usage.requests += account.requests.load(Ordering::Relaxed);
            usage.addresses.push(account.remote.ip());
            // The lowest ones, so that the list is the same each time.
            usage.addresses.sort_unstable();
            usage.addresses.dedup();
            usage.addresses.truncate(ADDRESSES_MAX);
        }
        let mut departed = lock(&self.0.departed);
        departed.0.retain(|_, (_, last)| last.elapsed() < DEPARTED_TIME);
        for (client, (requests, _)) in &departed.0 {
            clients.entry(client.clone()).or_default().requests += requests;
        }
        drop(departed);
        for resource in [Resource::Streams, Resource::Requests, Resource::Responses] {
            let holders = self.pool(resource).holders();
            for (account, bytes) in holders {
                clients.entry(account.client()).and_modify(|usage| usage.memory_bytes += bytes);
            }
        }
        let named = |(id, usage): (ClientId, _)| ClientUsage { client: id.to_string(), ..usage };
        clients.into_iter().map(named).collect()
    }

    /// The latest incidents, the newest first. They outlast their connections.
    #[must_use]
    pub fn incidents(&self) -> Vec<Incident> {
        let incidents = lock(&self.0.incidents);
        let incidents = incidents.0.iter().map(|((client, limit, action), count, last)| Incident {
            client: client.to_string(),
            limit,
            action: *action,
            count: *count,
            age: last.elapsed(),
        });
        incidents.collect()
    }
}
