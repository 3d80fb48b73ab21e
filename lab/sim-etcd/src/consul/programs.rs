//! What runs on the hosts, what goes wrong there, and what must hold in the end.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use jangada_ops::Runtime;
use jangada_sim::invariants::Violation;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::hosts::{AGENT_TTL, BARE_HOST, Destination, ENDPOINTS, HOSTS, Hosts, address_of};

/// The hosts below this number compete for a lock. This one loses its node from the catalog
/// instead, as in a restore, which would end its sessions early.
pub(super) const FORGOTTEN_HOST: usize = 2;

/// For how long DNS must be right. It is enough for a probe and for a TTL to change that.
const RIGHT_FOR: Duration = Duration::from_secs(2);

/// A query for the A records of `web.service.consul`.
const QUERY: &[u8] = b"\0\x07\0\0\0\x01\0\0\0\0\0\0\x03web\x07service\x06consul\0\0\x01\0\x01";

pub(super) fn start(hosts: &Arc<Hosts>) {
    hosts.state().unsettled = Some("nothing yet".to_owned());
    hosts.state().spared = hosts.below(HOSTS + 1);
    for host in 0..HOSTS {
        hosts.start_agent(host);
        let client = || Client { hosts: Arc::clone(hosts), host, endpoint: 0 };
        (0..2).for_each(|instance| hosts.spawn(None, client().run_instance(instance)));
        if host < FORGOTTEN_HOST {
            hosts.spawn(None, client().compete());
        }
    }
    hosts.spawn(None, direct(Arc::clone(hosts)));
}

/// Causes faults. Then DNS must become right although the leader has no route to the services, and
/// once more after a host and some instances have died while the store is full.
async fn direct(hosts: Arc<Hosts>) {
    while !hosts.state().is_finished {
        cause_fault(&hosts);
        hosts.pause(600).await;
    }
    for host in 0..HOSTS {
        {
            let own = &mut hosts.state().hosts[host];
            (own.is_cut, own.token) = (false, own.allowed_token);
        }
        hosts.start_agent(host);
    }
    until_dns_is_right(&hosts).await;
    hosts.state().wants_full_store = true;
    while !hosts.state().is_store_full {
        hosts.pause(100).await;
    }
    hosts.kill_agent(0);
    {
        let state = &mut *hosts.state();
        state.events.push("the store is full, and host0 is switched off".to_owned());
        state.hosts[0].is_off = true;
        state.hosts[1].instances[hosts.below(2)].is_dead = true;
        let instance = &mut state.hosts[BARE_HOST].instances[hosts.below(2)];
        // A full store takes no new registration.
        instance.is_dead = !instance.is_dead || instance.is_deleted_if_dead;
    }
    until_dns_is_right(&hosts).await;
    hosts.state().unsettled = None;
}

fn cause_fault(hosts: &Arc<Hosts>) {
    let (number, instance, fault) = (hosts.below(HOSTS), hosts.below(2), hosts.below(16));
    let mut state = hosts.state();
    if number == state.spared && matches!(fault, 0..=3 | 9..=11) {
        return;
    }
    let host = &mut state.hosts[number];
    let (flag, name) = match fault {
        0 => (&mut host.is_off, "is off"),
        1..=3 => (&mut host.is_cut, "is cut off"),
        4 | 5 => (
            &mut host.instances[instance].is_dead,
            ["has a dead web0", "has a dead web1"][instance],
        ),
        // Without an agent, a late request could undo a later one.
        6 | 7 if number != BARE_HOST => {
            (&mut host.instances[instance].is_retired, ["retires web0", "retires web1"][instance])
        }
        8 => {
            drop(state);
            let mut client = Client { hosts: Arc::clone(hosts), host: BARE_HOST, endpoint: number };
            let node = json!({"Node": format!("host{FORGOTTEN_HOST}")});
            return hosts
                .spawn(None, async move { drop(client.put("catalog/deregister", node).await) });
        }
        9..=11 => (&mut false, "restarts its agent"),
        12 | 13 => {
            host.allowed_token += 1;
            (&mut false, "loses its token")
        }
        _ => {
            host.token = host.allowed_token;
            (&mut false, "has the right token in its file")
        }
    };
    *flag ^= true;
    let event = format!("host{number} {name}: {flag}");
    state.events.push(event);
    drop(state);
    if matches!(fault, 0 | 9..=11) {
        hosts.kill_agent(number);
        hosts.start_agent(number);
    }
}

async fn until_dns_is_right(hosts: &Arc<Hosts>) {
    let all = || (0..HOSTS).flat_map(|host| [(host, 0), (host, 1)]);
    let mut wrong_at = hosts.timer.now();
    while hosts.timer.now() < wrong_at + RIGHT_FOR {
        hosts.pause(300).await;
        let (members, living) = {
            let state = &mut *hosts.state();
            state.without_route = state.leader.filter(|_| state.expected.len() > 1);
            let lives = |(host, at): &(usize, usize)| {
                let (host, instance) = (&state.hosts[*host], state.hosts[*host].instances[*at]);
                !(host.is_off || instance.is_dead || instance.is_retired)
            };
            (
                state.expected.clone(),
                Vec::from_iter(all().filter(lives).map(|(host, at)| address_of(host, at))),
            )
        };
        for member in members {
            let request = request("PUT", "jangada/dns-tcp", Bytes::from_static(QUERY));
            let asking = hosts.send(BARE_HOST, Destination::Member(member), request);
            let response = hosts.timer.within(RIGHT_FOR, asking).await.and_then(Result::ok);
            let named = response.map(|response| {
                let is_named = |address: &Ipv4Addr| {
                    response.body().windows(4).any(|own| own == address.octets())
                };
                Vec::from_iter(all().map(|(host, at)| address_of(host, at)).filter(is_named))
            });
            if named.as_ref() != Some(&living) {
                hosts.state().unsettled =
                    Some(format!("{member} names {named:?}, and not {living:?}"));
                wrong_at = hosts.timer.now();
            }
        }
    }
}

/// A program on a host. It stands still while its host is off.
struct Client {
    hosts: Arc<Hosts>,
    host: usize,
    /// The member that it uses if its host has no agent.
    endpoint: usize,
}

impl Client {
    /// Registers an instance. Once that is acknowledged, it does so again only if a probe may have
    /// removed it, or if it has no agent and the catalog may have lost the instance.
    async fn run_instance(mut self, number: usize) {
        let (id, address) = (format!("web{number}"), address_of(self.host, number));
        let mut check = match number {
            0 => json!({"TCP": format!("{address}:80"), "Interval": "1s", "Timeout": "500ms"}),
            _ => json!({"TTL": "2s"}),
        };
        let is_removable = self.hosts.below(2) == 0;
        self.hosts.state().hosts[self.host].instances[number].is_deleted_if_dead =
            is_removable && number == 0;
        if is_removable {
            check["DeregisterCriticalServiceAfter"] = if number == 0 { "3s" } else { "1s" }.into();
        }
        let definition =
            json!({"ID": id, "Name": "web", "Address": address, "Port": 80, "Check": check});
        let (mut is_registered, mut catalog_losses) = (Some(false), 0);
        loop {
            self.hosts.pause(500).await;
            if self.host == BARE_HOST && catalog_losses < self.hosts.state().catalog_losses {
                catalog_losses += 1;
                is_registered = None;
            }

            let instance = self.hosts.state().hosts[self.host].instances[number];
            if instance.is_retired && is_registered != Some(false) {
                is_registered = self
                    .put(&format!("agent/service/deregister/{id}"), Value::Null)
                    .await
                    .map(|_| false);
            } else if !instance.is_retired && is_registered != Some(true) {
                is_registered =
                    self.put("agent/service/register", definition.clone()).await.map(|_| true);
            } else if number == 1 && !instance.is_dead {
                self.put(&format!("agent/check/pass/service:{id}"), Value::Null).await;
            } else if instance.is_deleted_if_dead && !instance.is_dead && !instance.is_retired {
                let found = self.call("GET", &format!("agent/service/{id}"), Value::Null).await;
                is_registered = found.filter(Value::is_object).map(|_| true);
            }
        }
    }

    async fn compete(mut self) {
        loop {
            self.hosts.pause(500).await;
            self.hold_lock().await;
        }
    }

    /// Ends the host's sessions, and then holds the lock for a while with a session that has no
    /// TTL.
    async fn hold_lock(&mut self) -> Option<()> {
        let old = self.call("GET", &format!("session/node/host{}", self.host), Value::Null).await?;
        self.hosts.state().claims.remove(&self.host);
        for session in old.as_array()? {
            self.put(&format!("session/destroy/{}", session["ID"].as_str()?), Value::Null).await?;
        }
        if self.hosts.state().is_finished {
            return None;
        }
        let session = self.put("session/create", json!({"LockDelay": 0})).await?;
        let path = format!("kv/lock?acquire={}", session["ID"].as_str()?);
        while self.hosts.below(40) > 0 && !self.hosts.state().is_finished {
            // Half of the lease covers the drift of the members' clocks.
            let until = self.hosts.state().hosts[self.host].renewed_at + AGENT_TTL / 2;
            let asked_at = self.hosts.timer.now();
            let is_held = self.put(&path, Value::Null).await == Some(true.into());
            if is_held && self.hosts.state().restored_at < asked_at {
                let mut state = self.hosts.state();
                state.claims.insert(self.host, until);
                state.claims.retain(|_, until| self.hosts.timer.now() < *until);
                if state.claims.len() > 1 {
                    let seen = format!("the hosts hold it until {:?}", state.claims);
                    state.violation = Some(Violation { invariant: "a lock has one holder", seen });
                }
            }
            self.hosts.pause(300).await;
        }
        Some(())
    }

    async fn put(&mut self, path: &str, body: Value) -> Option<Value> {
        self.call("PUT", path, body).await
    }

    /// Returns `None` if the request has failed, and may still take effect.
    async fn call(&mut self, method: &str, path: &str, body: Value) -> Option<Value> {
        let Client { hosts, host, endpoint } = self;
        let request = request(method, path, body.to_string().into());
        let agent = Some(&hosts.state().hosts[*host]).filter(|host| !host.is_off)?.agent.clone();
        let response = if let Some(agent) = agent {
            let ((mut reply, response), answering) =
                (oneshot::channel(), agent.call(request, &hosts.limiter));
            // A program that gives up closes its connection, which cancels the request.
            hosts.spawn(Some(*host), async move {
                tokio::select! {
                    biased;
                    () = reply.closed() => {}
                    answer = answering => drop(reply.send(answer)),
                }
            });
            hosts.timer.within(AGENT_TTL, response).await.and_then(Result::ok)
        } else {
            let sending = hosts.send(*host, Destination::Endpoint(*endpoint), request);
            hosts.timer.within(AGENT_TTL / 3, sending).await.and_then(Result::ok)
        };
        let response = response.filter(|response| [200, 404].contains(&response.status().as_u16()));
        *endpoint = (*endpoint + usize::from(response.is_none())) % ENDPOINTS;
        Some(serde_json::from_slice(response?.body()).unwrap_or_default())
    }
}

fn request(method: &str, path: &str, body: Bytes) -> Request<Bytes> {
    Request::builder()
        .method(method)
        .uri(format!("/v1/{path}"))
        .body(body)
        .expect("it is well formed")
}
