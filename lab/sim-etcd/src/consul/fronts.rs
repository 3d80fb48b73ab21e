//! Runs Consul's front in each simulated process.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use jangada_consul::{Consul, Resources, Settings};
use jangada_listen::Limiter;
use jangada_raft::NodeId;
use jangada_sim::choices::Choices;
use jangada_sim::world::{Happened, World};
use jangada_store::KvMember;

use crate::store::StoreApplication;
use crate::workload::service::{CallEvent, CallId, Service, SimTimer, ample_limits, lock};

/// The timer of the members' tasks. The workload's own timers have lower tokens.
const CLOCK_TOKEN: u64 = (1 << 40) + 1;

/// The header in which a member tells an agent its cluster ID.
const CLUSTER_HEADER: &str = "x-jangada-cluster";

/// The header by which an agent tells a restored cluster from an unrelated one.
const ORIGIN_HEADER: &str = "x-jangada-origin";

/// The header with the index of a query's answer.
pub(super) const INDEX_HEADER: &str = "x-consul-index";

/// The headers of a response that the simulated clients need.
const HEADERS: [&str; 3] = [INDEX_HEADER, CLUSTER_HEADER, ORIGIN_HEADER];

/// Returns where a member serves Consul's API. The last 64 bits of the address are its ID.
pub(super) fn socket_of(member: NodeId) -> SocketAddr {
    (Ipv6Addr::from_bits(0xfd00 << 112 | u128::from(member.0)), 8500).into()
}

/// The inverse of [`socket_of`].
pub(super) fn member_at(socket: SocketAddr) -> NodeId {
    let SocketAddr::V6(socket) = socket else { panic!("no member has the address {socket}") };
    NodeId(socket.ip().to_bits() as u64)
}

/// The tasks that a front has spawned, and that are not running yet.
pub(super) type Spawned = Arc<Mutex<Vec<BoxFuture<'static, ()>>>>;

/// The front of one process.
pub(super) struct Front {
    boot_id: u64,
    pub(super) api: KvMember<SimTimer>,
    pub(super) consul: Consul<KvMember<SimTimer>>,
    pub(super) spawned: Spawned,
}

impl Front {
    /// Answers a request with its status, its [`HEADERS`] and its body, separated by spaces.
    pub(super) fn answer(
        &self,
        request: http::Request<Bytes>,
        from: Ipv4Addr,
    ) -> BoxFuture<'static, Bytes> {
        let consul = self.consul.clone();
        Box::pin(async move {
            let response =
                consul.answer(request, (from, 0).into(), &Limiter::new(&ample_limits())).await;
            let value_of = |name| response.headers().get(name).map_or(&b"0"[..], AsRef::as_ref);
            let ([index, cluster_id, origin], status) = (HEADERS.map(value_of), response.status());
            [status.as_str().as_bytes(), index, cluster_id, origin, response.body()]
                .join(&b' ')
                .into()
        })
    }
}

/// Takes the result of [`Front::answer`] apart.
pub(super) fn decode(bytes: &[u8]) -> Option<http::Response<Bytes>> {
    let mut parts = bytes.splitn(HEADERS.len() + 2, |byte| *byte == b' ');
    let mut response = http::Response::builder().status(parts.next()?);
    for name in HEADERS {
        let value = parts.next()?;
        if name != ORIGIN_HEADER || value != b"0" {
            response = response.header(name, value);
        }
    }
    response.body(Bytes::copy_from_slice(parts.next()?)).ok()
}

/// What the workload has to act on.
pub(super) enum Event {
    Started(NodeId),
    Timer(u64),
    /// A call has its response, or was lost with its process.
    Ended(CallId, Option<Bytes>),
}

pub(super) struct Fronts {
    pub(super) service: Service,
    settings: Settings,
    fronts: BTreeMap<NodeId, Front>,
    calls: u64,
    wakes_at_us: Option<u64>,
}

impl Fronts {
    pub(super) fn new(settings: Settings) -> Fronts {
        Fronts {
            service: Service::new(),
            settings,
            fronts: BTreeMap::new(),
            calls: 0,
            wakes_at_us: None,
        }
    }

    /// Returns the front of a member whose process runs.
    pub(super) fn of(&self, world: &World<StoreApplication>, member: NodeId) -> Option<&Front> {
        self.fronts.get(&member).filter(|front| world.process(member) == Some(front.boot_id))
    }

    /// Runs a call in the process of `member`.
    pub(super) fn begin(
        &mut self,
        member: NodeId,
        call: impl Future<Output = Bytes> + Send + 'static,
    ) -> CallId {
        self.calls += 1;
        let (id, boot_id) = (CallId(self.calls), self.fronts[&member].boot_id);
        self.service.begin(id, member, boot_id, Box::pin(async { Ok(call.await) }));
        id
    }

    /// Takes the world's next event, if there is one.
    pub(super) fn next(&mut self, world: &mut World<StoreApplication>) -> Option<Vec<Event>> {
        let (happened, mut events, mut ended) = (world.happened()?, Vec::new(), Vec::new());
        match happened {
            Happened::Started { member } => events.extend(self.start(world, member)),
            Happened::Ended { member, .. } => drop(self.fronts.remove(&member)),
            _ => {}
        }
        match self.service.happened(happened, &mut ended) {
            Some(CLOCK_TOKEN) => _ = self.wakes_at_us.take_if(|at| *at <= world.now_us()),
            token => events.extend(token.map(Event::Timer)),
        }
        events.extend(ended.into_iter().map(|id| Event::Ended(id, None)));
        Some(events)
    }

    /// Polls the calls and the tasks that are ready. Returns the calls that have ended.
    pub(super) fn turn(
        &mut self,
        world: &mut World<StoreApplication>,
        choices: &mut Choices,
    ) -> Vec<(CallId, Option<Bytes>)> {
        let mut spawned = Vec::new();
        for (member, front) in &self.fronts {
            spawned.extend(lock(&front.spawned).drain(..).map(|task| (*member, task)));
        }
        for (member, task) in spawned {
            self.begin(member, async {
                task.await;
                Bytes::new()
            });
        }
        let mut events = Vec::new();
        self.service.sort_woken();
        let wake_us = self.service.turn(world, choices, &mut events, &mut Vec::new());
        self.service.take_lessor_proposals();
        self.wake_at(world, wake_us);
        let ended = |(id, event)| match event {
            CallEvent::Proposed(_) => None,
            CallEvent::Answered(answered) => Some((id, answered.result.ok())),
            CallEvent::Lost => Some((id, None)),
        };
        events.into_iter().filter_map(ended).collect()
    }

    /// Makes sure of a turn at this time, or earlier.
    pub(super) fn wake_at(&mut self, world: &mut World<StoreApplication>, wake_us: Option<u64>) {
        if let Some(wake_us) = wake_us.filter(|us| self.wakes_at_us.is_none_or(|at| *us < at)) {
            self.wakes_at_us = Some(wake_us);
            world.set_timer(wake_us.saturating_sub(world.now_us()), CLOCK_TOKEN);
        }
    }

    fn start(&mut self, world: &World<StoreApplication>, member: NodeId) -> Option<Event> {
        let (boot_id, api) = self.service.api_of(world, member)?;
        if self.of(world, member).is_some() {
            return None;
        }
        let spawned = Spawned::default();
        let queue = Arc::downgrade(&spawned);
        let spawn = Box::new(move |task| _ = queue.upgrade().map(|queue| lock(&queue).push(task)));
        let resources = Resources { spawn, audit_log: None, metrics: Arc::default() };
        let own_urls = vec![format!("http://{}", socket_of(member))];
        let settings = Settings { own_urls, ..self.settings.clone() };
        let consul = Consul::new(api.clone(), settings, resources);
        lock(&spawned).push(consul.clone().expire());
        self.fronts.insert(member, Front { boot_id, api, consul, spawned });
        Some(Event::Started(member))
    }
}
