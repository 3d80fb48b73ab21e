//! Runs Consul's front on the simulated store, with clients that take locks and wait for changes.
//!
//! Requests take the shipped path from their HTTP head to their response, and each process runs the
//! shipped task that ends sessions. Sockets, DNS and probes are not simulated.
//!
//! Invariants:
//! 1. No two sessions hold a key at once, and no two get the same `LockIndex` of it.
//! 2. A blocking query ends soon after its member has applied a change that its client lacks.
//! 3. Once the clients stop renewing, all sessions end.

mod clients;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use jangada_consul::{Consul, Resources, Settings};
use jangada_kv::{Command, RangeRequest};
use jangada_listen::Limiter;
use jangada_raft::NodeId;
use jangada_sim::choices::Choices;
use jangada_sim::clients::Clients;
use jangada_sim::invariants::Violation;
use jangada_sim::world::timeline::Who;
use jangada_sim::world::{Happened, World};
use jangada_store::{KvMember, Store};

use crate::store::StoreApplication;
use crate::workload::service::ample_limits;
use crate::workload::service::{CallEvent, CallId, Service, SimTimer};
use clients::{Io, Listing, Response, Shared, Wish};

/// How often the waiting queries and the sessions are checked.
const CHECK_US: u64 = 100_000;

/// For how many checks a query may stay unanswered after a change. It may first have to wait for a
/// read barrier, which takes up to seven seconds to fail.
const LATE_CHECKS_MAX: u32 = 100;

/// The timers of the checks and of the members' tasks. A lower token is the number of a client.
const CHECK_TOKEN: u64 = 1 << 40;
const CLOCK_TOKEN: u64 = CHECK_TOKEN + 1;

/// The label of this workload's random stream.
const LABEL: u64 = 0x636f_6e73_756c;

/// The tasks that a front has spawned, and that are not running yet.
type Spawned = Arc<Mutex<Vec<BoxFuture<'static, ()>>>>;

/// The front of one process.
struct Front {
    boot_id: u64,
    api: KvMember<SimTimer>,
    consul: Consul<KvMember<SimTimer>>,
    spawned: Spawned,
}

struct Client {
    io: Io,
    /// `None` once it has ended.
    program: Option<Pin<Box<dyn Future<Output = ()>>>>,
}

/// A client's request in flight.
struct Pending {
    client: usize,
    member: NodeId,
    /// What a blocking query's client has seen.
    seen: Option<Listing>,
    /// At how many checks its member has had a change that the client has not seen.
    late_checks: u32,
}

/// The clients of Consul's API, and the fronts that they call.
pub struct ConsulClients {
    choices: Choices,
    service: Service,
    fronts: BTreeMap<NodeId, Front>,
    shared: Rc<RefCell<Shared>>,
    clients: Vec<Client>,
    pending: BTreeMap<CallId, Pending>,
    calls: u64,
    answered: u64,
    wakes_at_us: Option<u64>,
    /// Whether the last check has found no session, and no query that should have ended.
    is_settled: bool,
}

impl std::fmt::Debug for ConsulClients {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConsulClients").field("calls", &self.calls).finish_non_exhaustive()
    }
}

impl ConsulClients {
    /// `lockers` clients that compete for locks, and a fixed number that wait for changes.
    #[must_use]
    pub fn new(lockers: u64) -> ConsulClients {
        let shared = Rc::new(RefCell::new(Shared::default()));
        let client = |(io, program)| Client { io, program: Some(program) };
        ConsulClients {
            choices: Choices::of_seed(0),
            service: Service::new(),
            fronts: BTreeMap::new(),
            clients: clients::all(&shared, lockers).into_iter().map(client).collect(),
            shared,
            pending: BTreeMap::new(),
            calls: 0,
            answered: 0,
            wakes_at_us: None,
            is_settled: false,
        }
    }

    /// Creates the front of a member's new process.
    fn start(&mut self, world: &World<StoreApplication>, member: NodeId) {
        let Some((boot_id, api)) = self.service.api_of(world, member) else { return };
        let spawned = Spawned::default();
        let queue = Arc::clone(&spawned);
        let spawn = Box::new(move |task| queue.lock().expect("nothing panics").push(task));
        let settings = Settings { session_ttl_min: clients::SESSION_TTL, ..Settings::default() };
        let resources = Resources { spawn, audit_log: None, metrics: Arc::default() };
        let consul = Consul::new(api.clone(), settings, resources);
        spawned.lock().expect("nothing panics").push(consul.clone().expire());
        self.fronts.insert(member, Front { boot_id, api, consul, spawned });
    }

    fn run_spawned(&mut self) {
        for (member, Front { boot_id, spawned, .. }) in &self.fronts {
            for task in spawned.lock().expect("nothing panics").drain(..) {
                self.calls += 1;
                let task = async {
                    task.await;
                    Ok(Bytes::new())
                };
                self.service.begin(CallId(self.calls), *member, *boot_id, Box::pin(task));
            }
        }
    }

    /// Lets a client go on, with the response to its last request if it has got one.
    fn resume(
        &mut self,
        world: &mut World<StoreApplication>,
        client: usize,
        response: Option<Response>,
    ) {
        self.shared.borrow_mut().now_us = world.now_us();
        let Client { io, program } = &mut self.clients[client];
        io.deliver(response);
        let mut task = Context::from_waker(Waker::noop());
        if program.as_mut().is_none_or(|program| program.as_mut().poll(&mut task).is_ready()) {
            *program = None;
            return;
        }
        let (wish, member) = (io.take_wish(), *self.choices.pick(&world.members()));
        let front =
            self.fronts.get(&member).filter(|front| world.process(member) == Some(front.boot_id));
        let (answering, seen): (BoxFuture<'static, _>, _) = match (wish, front) {
            (Wish::Sleep(us), _) => return world.set_timer(us, client as u64),
            (_, None) => return world.set_timer(self.choices.below(CHECK_US), client as u64),
            (Wish::Compact, Some(Front { api, .. })) => (Box::pin(compact(api.clone())), None),
            (Wish::Send(request, seen), Some(Front { consul, .. })) => {
                let (method, uri, body) = (request.method(), request.uri(), request.body());
                world.record(
                    Who::Clients(member),
                    format_args!("client {client} sends {method} {uri} {}", body.escape_ascii()),
                );
                (Box::pin(send(consul.clone(), *request)), seen)
            }
        };
        self.calls += 1;
        let (id, boot_id) = (CallId(self.calls), self.fronts[&member].boot_id);
        self.service.begin(id, member, boot_id, Box::pin(async { Ok(answering.await) }));
        self.pending.insert(id, Pending { client, member, seen, late_checks: 0 });
    }

    /// Passes a response to its client; `None` if the request was lost with its process.
    fn end(&mut self, world: &mut World<StoreApplication>, id: CallId, response: Option<Bytes>) {
        let Some(Pending { client, member, .. }) = self.pending.remove(&id) else { return };
        if let Some(response) = &response {
            self.answered += 1;
            world.record(
                Who::Clients(member),
                format_args!("client {client} gets {}", response.escape_ascii()),
            );
        }
        self.resume(world, client, response.as_deref().and_then(Response::decode));
    }

    /// Checks invariant 2, and whether anything is left to wait for.
    fn check(&mut self, world: &mut World<StoreApplication>) -> Result<(), Violation> {
        world.set_timer(CHECK_US, CHECK_TOKEN);
        let has_sessions = |member: &NodeId| {
            keys_of(world, *member, "session/", true).is_some_and(|(_, keys)| !keys.is_empty())
        };
        self.is_settled = !world.expected_members().iter().any(has_sessions);
        for Pending { client, member, seen, late_checks } in self.pending.values_mut() {
            let Some(Listing { key, is_prefix, index, entries }) = seen else { continue };
            let Some((revision, keys)) = keys_of(world, *member, &format!("kv/{key}"), *is_prefix)
            else {
                continue;
            };
            // A member that lags behind what the client has seen has no news for it.
            if revision < *index || keys == *entries {
                continue;
            }
            self.is_settled = false;
            *late_checks += u32::from(!world.is_paused(*member));
            if *late_checks > LATE_CHECKS_MAX {
                let seen = format!(
                    "client {client} has seen {entries:?} at {index}, and {member} has {keys:?}"
                );
                return Err(Violation { invariant: "no wake-up is lost", seen });
            }
        }
        Ok(())
    }
}

async fn send(consul: Consul<KvMember<SimTimer>>, request: http::Request<Bytes>) -> Bytes {
    let limiter = Limiter::new(&ample_limits());
    Response::encode(&consul.answer(request, (Ipv4Addr::LOCALHOST, 0).into(), &limiter).await)
}

/// Compacts all history, so that members forget which keys were deleted.
async fn compact(api: KvMember<SimTimer>) -> Bytes {
    let revision = api.store().read().revision();
    drop(api.propose(Command::Compact { revision, physical: false }).await);
    Bytes::new()
}

/// A member's revision, and its keys at or below `/consul/PATH` with their mod revisions.
fn keys_of(
    world: &World<StoreApplication>,
    member: NodeId,
    path: &str,
    is_prefix: bool,
) -> Option<(i64, Vec<(String, i64)>)> {
    let key = format!("/consul/{path}");
    let range_end = if is_prefix { format!("{key}~") } else { String::new() };
    let request = RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        keys_only: true,
        ..RangeRequest::default()
    };
    let (revision, response) = world.machine(member)?.reader().range(&request);
    let name = |key: &[u8]| String::from_utf8_lossy(key).replacen("/consul/kv/", "", 1);
    Some((revision, response.ok()?.kvs.iter().map(|kv| (name(&kv.key), kv.mod_revision)).collect()))
}

impl Clients<StoreApplication> for ConsulClients {
    fn begin(&mut self, world: &mut World<StoreApplication>) {
        self.choices = world.choices().apart(LABEL);
        self.shared.borrow_mut().choices = self.choices.apart(LABEL);
        (0..self.clients.len() as u64)
            .chain([CHECK_TOKEN])
            .for_each(|token| world.set_timer(CHECK_US, token));
    }

    fn turn(&mut self, world: &mut World<StoreApplication>) -> Result<(), Violation> {
        let mut ended = Vec::new();
        while let Some(happened) = world.happened() {
            match happened {
                Happened::Started { member } => self.start(world, member),
                Happened::Ended { member, .. } => drop(self.fronts.remove(&member)),
                _ => {}
            }
            match self.service.happened(happened, &mut ended) {
                Some(CHECK_TOKEN) => self.check(world)?,
                Some(CLOCK_TOKEN) => self.wakes_at_us = None,
                Some(client) => self.resume(world, client as usize, None),
                None => {}
            }
            ended.drain(..).for_each(|id| self.end(world, id, None));
        }
        self.run_spawned();
        let mut events = Vec::new();
        self.service.sort_woken();
        let wake_us = self.service.turn(world, &mut self.choices, &mut events, &mut Vec::new());
        self.service.take_lessor_proposals();
        for (id, event) in events {
            match event {
                CallEvent::Proposed(_) => {}
                CallEvent::Answered(answered) => self.end(world, id, answered.result.ok()),
                CallEvent::Lost => self.end(world, id, None),
            }
        }
        if let Some(wake_us) = wake_us.filter(|us| self.wakes_at_us.is_none_or(|at| *us < at)) {
            self.wakes_at_us = Some(wake_us);
            world.set_timer(wake_us.saturating_sub(world.now_us()), CLOCK_TOKEN);
        }
        self.shared.borrow_mut().violation.take().map_or(Ok(()), Err)
    }

    fn finish(&mut self) {
        (self.shared.borrow_mut().is_finished, self.is_settled) = (true, false);
    }

    fn is_idle(&self) -> bool {
        self.is_settled && self.pending.values().all(|pending| pending.seen.is_some())
    }

    fn wait_for(&self) -> String {
        "answers, or the end of sessions that nobody renews".to_owned()
    }

    /// Everything is checked as it happens, or by [`Clients::is_idle`].
    fn judge(&mut self, _: &mut World<StoreApplication>) -> Result<(), Violation> {
        Ok(())
    }

    fn requests(&self) -> u64 {
        self.answered
    }
}
