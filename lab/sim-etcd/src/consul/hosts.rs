//! Hosts with services, of which most run the shipped agent: their tasks, network and disks.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use jangada_consul::agent::{Address, Agent, AgentError, AgentIo, Channel, Options, SendError};
use jangada_consul::{Outcome, Probe, Prober, Settings, Status};
use jangada_listen::Limiter;
use jangada_ops::{Runtime, Url};
use jangada_raft::NodeId;
use jangada_sim::choices::Choices;
use jangada_sim::invariants::Violation;
use serde_json::Value;
use tokio::sync::oneshot;

use super::fronts::{member_at, socket_of};
use crate::workload::service::{SimTimer, ample_limits, lock};

pub(super) const HOSTS: usize = 4;

/// The host without an agent, whose checks the leader runs.
pub(super) const BARE_HOST: usize = HOSTS - 1;

/// How many addresses of members the bare host has. With fewer members, several lead to the same.
pub(super) const ENDPOINTS: usize = 7;

/// The only endpoint of the agents. See [`State::named_for`].
const ENDPOINT: &str = "http://members.test:8500";

/// An address in that name at which nothing ever responds.
const DEAD_MEMBER: NodeId = NodeId(0);

pub(super) const AGENT_TTL: Duration = Duration::from_secs(3);

/// For how long in cluster time an instance that was removed for being critical can return.
const RETURN_WITHIN_MS: u64 = 24 * 60 * 60 * 1000;

/// A step of the cluster time that may use up the hour for which a node outlasts its token.
const GRACE_LEAP_MS: u64 = 60 * 1000;

pub(super) type Sent = Result<Response<Bytes>, SendError>;

/// The times of members and agents, short enough for a run of ten seconds.
pub(super) fn settings() -> Settings {
    Settings {
        agent_ttl: AGENT_TTL,
        deregister_after_min: Duration::from_secs(1),
        check_networks: vec!["10.0.0.0/8".parse().expect("it is a network")],
        ..Settings::default()
    }
}

/// Returns the address of one of a host's two instances. The first is also that of the host.
pub(super) fn address_of(host: usize, instance: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, host as u8, instance as u8 + 1)
}

/// Whether a response says that an agent's node has been kept alive.
pub(super) fn is_renewed(body: &[u8]) -> bool {
    body.starts_with(br#"{"IsAlive":true"#)
}

#[derive(Default)]
pub(super) struct Host {
    pub(super) is_off: bool,
    pub(super) is_cut: bool,
    /// The first instance is probed, and the second sends heartbeats.
    pub(super) instances: [Instance; 2],
    pub(super) agent: Option<Arc<Agent<SimTimer>>>,
    /// When the last renewal was sent that has kept the node alive.
    pub(super) renewed_at: Duration,
    /// When the host has last had a problem of its own.
    pub(super) troubled_at: Duration,
    /// The number of the token in the agent's file, and that of the one which the operator allows.
    pub(super) token: u64,
    pub(super) allowed_token: u64,
    /// When the network has last delayed one of its requests.
    delayed_at: Option<Duration>,
    /// The members whose URLs the last renewal has listed.
    told_of: Vec<NodeId>,
    /// Counts the stops of the agent. Its tasks end when this changes.
    stops: u64,
    /// What the agent has saved, and of which members it had been told by then.
    saved: Option<(Vec<u8>, Vec<NodeId>)>,
}

/// Returns the secret of a host's token.
pub(super) fn secret_of(host: usize, token: u64) -> String {
    format!("host{host}-{token}")
}

#[derive(Clone, Copy, Default)]
pub(super) struct Instance {
    pub(super) is_dead: bool,
    /// Whether a failing probe deletes it, so that its program must register it again.
    pub(super) is_deleted_if_dead: bool,
    /// Whether its program wants it to be deregistered.
    pub(super) is_retired: bool,
}

#[derive(Clone, Copy)]
pub(super) enum Destination {
    Endpoint(usize),
    Member(NodeId),
}

/// A request that has arrived at a member.
pub(super) struct Delivery {
    pub(super) to: Destination,
    pub(super) host: usize,
    pub(super) request: Request<Bytes>,
    pub(super) reply: oneshot::Sender<Sent>,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) hosts: [Host; HOSTS],
    /// The member that has no route to the services.
    pub(super) without_route: Option<NodeId>,
    /// The members that must work once the faults have ended, and their leader.
    pub(super) expected: Vec<NodeId>,
    pub(super) leader: Option<NodeId>,
    /// The host that no fault hits, if it is below [`HOSTS`].
    pub(super) spared: usize,
    /// When the cluster has last been replaced by a backup.
    pub(super) restored_at: Duration,
    pub(super) deliveries: Vec<Delivery>,
    /// Lines for the timeline.
    pub(super) events: Vec<String>,
    /// Until when each host may rely on holding the lock.
    pub(super) claims: BTreeMap<usize, Duration>,
    pub(super) violation: Option<Violation>,
    pub(super) is_finished: bool,
    pub(super) wants_full_store: bool,
    pub(super) is_store_full: bool,
    /// What DNS still gets wrong.
    pub(super) unsettled: Option<String>,
    /// How often the catalog has lost instances: by a restore, or by a leap of the cluster time
    /// that deletes the removed ones.
    pub(super) catalog_losses: u64,
    cluster_time_ms: u64,
}

impl State {
    /// The cluster time leaps when a majority of clocks that were behind is set right.
    pub(super) fn observe_cluster_time(&mut self, time_ms: u64, now: Duration) {
        let before_ms = self.cluster_time_ms;
        self.cluster_time_ms = before_ms.max(time_ms);
        self.catalog_losses += u64::from(before_ms > 0 && time_ms >= before_ms + RETURN_WITHIN_MS);
        if time_ms >= before_ms + GRACE_LEAP_MS {
            self.hosts.iter_mut().for_each(|host| host.troubled_at = now);
        }
    }

    /// Begins a new history, in which the promises of the old cluster do not count.
    pub(super) fn observe_restore(&mut self, now: Duration) {
        (self.restored_at, self.cluster_time_ms) = (now, 0);
        self.catalog_losses += 1;
        self.claims.clear();
        self.hosts.iter_mut().for_each(|host| host.renewed_at = Duration::ZERO);
    }

    /// Returns the members whose addresses a host gets for [`ENDPOINT`].
    ///
    /// The name has one founder, so an agent must follow the cluster by itself. Only a host that
    /// has been told of none of the present members gets the operator's help, as after a restore.
    fn named_for(&self, host: usize) -> Vec<NodeId> {
        let knows_one =
            self.hosts[host].told_of.iter().any(|member| self.expected.contains(member));
        let named = if knows_one { &[NodeId(1)] } else { &self.expected[..] };
        [&[DEAD_MEMBER], named].concat()
    }

    /// Whether a host's agent runs, and has both the address of `member` and a route to it.
    pub(super) fn reaches(&self, host: usize, member: NodeId) -> bool {
        let Host { agent, is_cut, told_of, .. } = &self.hosts[host];
        let has_address = told_of.contains(&member) || self.named_for(host).contains(&member);
        agent.is_some() && !is_cut && has_address
    }
}

struct Task {
    /// The host and its `stops`, if the task is one of its agent's.
    agent: Option<(usize, u64)>,
    future: BoxFuture<'static, ()>,
    is_woken: Arc<Flag>,
}

struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Everything outside the cluster.
pub(super) struct Hosts {
    pub(super) timer: SimTimer,
    pub(super) limiter: Limiter,
    choices: Mutex<Choices>,
    state: Mutex<State>,
    tasks: Mutex<Vec<Task>>,
}

impl Hosts {
    pub(super) fn new(choices: Choices) -> Arc<Hosts> {
        let (timer, state, tasks) = Default::default();
        Arc::new(Hosts {
            timer,
            limiter: Limiter::new(&ample_limits()),
            choices: Mutex::new(choices),
            state,
            tasks,
        })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub(super) fn below(&self, bound: usize) -> usize {
        lock(&self.choices).below(bound as u64) as usize
    }

    /// Waits for a random time.
    pub(super) async fn pause(&self, ms_max: usize) {
        self.timer.pause(Duration::from_millis(1 + self.below(ms_max) as u64)).await;
    }

    /// Starts a task, which ends with the agent of the host `agent` if that is given.
    pub(super) fn spawn(
        &self,
        agent: Option<usize>,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let agent = agent.map(|host| (host, self.state().hosts[host].stops));
        lock(&self.tasks).push(Task {
            agent,
            future: Box::pin(task),
            is_woken: Arc::new(Flag(true.into())),
        });
    }

    /// Runs the tasks, in the order of their creation, until all wait. Returns the next timer.
    pub(super) fn run(&self, now_us: u64) -> Option<u64> {
        let mut has_run = true;
        self.timer.advance(now_us);
        while std::mem::take(&mut has_run) {
            let mut tasks = std::mem::take(&mut *lock(&self.tasks));
            tasks.retain_mut(|Task { agent, future, is_woken }| {
                if !is_woken.0.load(Ordering::Relaxed) {
                    return true;
                }
                is_woken.0.store(false, Ordering::Relaxed);
                has_run = true;
                let waker = Waker::from(Arc::clone(is_woken));
                self.runs(*agent)
                    && future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending()
            });
            tasks.retain(|task| !has_run || self.runs(task.agent));
            let mut all = lock(&self.tasks);
            tasks.append(&mut all);
            *all = tasks;
        }
        self.timer.advance(now_us)
    }

    /// Drops the tasks and the agents, which refer to `self`.
    pub(super) fn clear(&self) {
        lock(&self.tasks).clear();
        *self.state() = State::default();
    }

    pub(super) fn start_agent(self: &Arc<Self>, host: usize) {
        let saved = match &self.state().hosts[host] {
            Host { is_off: false, agent: None, saved, .. } if host != BARE_HOST => saved.clone(),
            _ => return,
        };
        let options = Options {
            node: format!("host{host}"),
            address: Some(address_of(host, 0).into()),
            endpoints: vec![ENDPOINT.parse().expect("it is a URL")],
            settings: settings(),
            ..Options::default()
        };
        let (saved, told_of) = saved.unzip();
        let machine = Arc::new(Machine { hosts: Arc::clone(self), host });
        let agent =
            Agent::open(self.timer.clone(), machine.clone(), machine, options, saved.as_deref());
        let agent = agent.expect("an agent reads what it has saved");
        {
            let own = &mut self.state().hosts[host];
            (own.agent, own.told_of) = (Some(Arc::clone(&agent)), told_of.unwrap_or_default());
            own.troubled_at = self.timer.now();
        }

        // An agent that has no valid token from its start on exits, and its supervisor restarts it.
        let hosts = Arc::clone(self);
        self.spawn(Some(host), async move {
            drop(agent.run().await);
            hosts.kill_agent(host);
            hosts.start_agent(host);
        });
    }

    pub(super) fn kill_agent(&self, host: usize) {
        let host = &mut self.state().hosts[host];
        (host.agent, host.stops) = (None, host.stops + 1);
    }

    /// Sends a request from a host. It may arrive long after its sender has given up, or never.
    pub(super) async fn send(
        self: &Arc<Self>,
        host: usize,
        to: Destination,
        request: Request<Bytes>,
    ) -> Sent {
        self.hang_if_cut(host).await;
        let ((reply, response), hosts) = (oneshot::channel(), Arc::clone(self));
        self.spawn(None, async move {
            let is_late = hosts.below(30) == 0 && !hosts.state().is_finished;
            if is_late {
                hosts.note_delay(host);
            }
            hosts.pause(if is_late { 2000 } else { 10 }).await;
            hosts.state().deliveries.push(Delivery { to, host, request, reply });
        });
        let response = response.await;
        self.hang_if_cut(host).await;
        response.unwrap_or_else(|_| Err(SendError::InDoubt("the connection was reset".to_owned())))
    }

    /// Probes from a member, or else from the target's own host.
    pub(super) async fn probe(&self, probe: &Probe, member: Option<NodeId>) -> Option<Outcome> {
        let output = probe.to_string();
        let host = (0..HOSTS).find(|host| output.contains(&address_of(*host, 0).to_string()))?;
        let (is_silent, is_dead) = {
            let State { hosts, without_route, .. } = &*self.state();
            let Host { is_off, is_cut, instances, .. } = &hosts[host];
            (
                member.is_some() && (*is_off || *is_cut || member == *without_route),
                instances[0].is_dead,
            )
        };
        if is_silent {
            return pending().await;
        }
        Some(Outcome { status: if is_dead { Status::Critical } else { Status::Passing }, output })
    }

    /// An agent must cope with one late request. Several within a lease count as a bad network.
    fn note_delay(&self, host: usize) {
        let (host, now) = (&mut self.state().hosts[host], self.timer.now());
        if host.delayed_at.replace(now).is_some_and(|before| now < before + AGENT_TTL) {
            host.troubled_at = now;
        }
    }

    async fn hang_if_cut(&self, host: usize) {
        if self.state().hosts[host].is_cut {
            pending().await
        }
    }

    fn runs(&self, agent: Option<(usize, u64)>) -> bool {
        agent.is_none_or(|(host, stops)| self.state().hosts[host].stops == stops)
    }
}

/// A host as its agent sees it.
struct Machine {
    hosts: Arc<Hosts>,
    host: usize,
}

impl Machine {
    fn note_response(&self, response: &Response<Bytes>, sent_at: Duration) {
        let State { hosts, restored_at, violation, .. } = &mut *self.hosts.state();
        let host = &mut hosts[self.host];
        if response.status() == 409 {
            let seen = format!("host{} is refused", self.host);
            *violation = Some(Violation { invariant: "an agent keeps its node", seen });
        }
        if is_renewed(response.body()) && sent_at >= *restored_at {
            host.renewed_at = sent_at;
        }

        let renewed: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        if let Some(members) = renewed["Members"].as_object() {
            let listed = members.iter().filter(|(_, urls)| !urls[0].is_null());
            host.told_of = listed.map(|(id, _)| NodeId(id.parse().expect("it is an ID"))).collect();
        }
    }
}

impl AgentIo for Machine {
    fn resolve<'a>(&'a self, _: &'a Url) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move {
            self.hosts.hang_if_cut(self.host).await;
            self.hosts.pause(10).await;
            Ok(self.hosts.state().named_for(self.host).into_iter().map(socket_of).collect())
        })
    }

    fn send<'a>(
        &'a self,
        address: &'a Address,
        channel: &'a Channel,
        request: Request<Bytes>,
    ) -> BoxFuture<'a, Sent> {
        Box::pin(async move {
            let (member, sent_at) = (member_at(address.socket), self.hosts.timer.now());
            if member == DEAD_MEMBER {
                return pending().await;
            }
            let response = self.hosts.send(self.host, Destination::Member(member), request).await?;
            if matches!(channel, Channel::Lease | Channel::Updates) {
                self.note_response(&response, sent_at);
            }
            Ok(response)
        })
    }

    fn save(&self, state: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        let told_of = self.hosts.state().hosts[self.host].told_of.clone();
        Box::pin(async move {
            self.hosts.pause(400).await;
            self.hosts.state().hosts[self.host].saved = Some((state, told_of));
            self.hosts.pause(20).await;
            Ok(())
        })
    }

    fn read_files(&self) -> Result<Vec<(String, String)>, AgentError> {
        Ok(Vec::new())
    }

    fn read_token(&self) -> Result<Option<String>, AgentError> {
        Ok(Some(secret_of(self.host, self.hosts.state().hosts[self.host].token)))
    }
}

impl Prober for Machine {
    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.hosts.spawn(Some(self.host), task);
    }

    fn probe<'a>(&'a self, probe: &'a Probe) -> BoxFuture<'a, Option<Outcome>> {
        Box::pin(self.hosts.probe(probe, None))
    }
}
