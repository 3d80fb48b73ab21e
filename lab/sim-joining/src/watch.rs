//! Visits on the simulated network, and the part of joining that the other worlds run.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jangada::NodeId;
use jangada::raw::{Handle, NodeMetrics, Options, StateMachine};
use jangada_net::visit::{Credentials, Handler as _, Visits};
use jangada_ops::joining::{
    self, Declaration, Declared, Joiner, Journal, LocalData, Policy, StopCause, VisitHandler,
    VisitTransport,
};
use jangada_ops::{Application, Cluster, LocalMember, LocalMemberOptions, Startup};
use jangada_sim::application::joining::{DeclaredServer, DeclaredServers, Joining, Server, Task};
use jangada_sim::runtime::executor::{Spawner, first, sleep, timeout};
use jangada_sim::runtime::network::{Listener, Network, Service};
use jangada_sim::runtime::{Arrival, Dismissal, SimClock};

use crate::ledger::{Ledger, LedgerApplication};
use crate::world::Kind;

/// How long each step of a visit may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a server reads which servers are declared.
pub(crate) const FILE_INTERVAL: Duration = Duration::from_secs(1);

/// How often a leader looks for servers to admit.
const ADMISSION_INTERVAL: Duration = Duration::from_millis(250);

/// How long a server without data waits. That is several times as long as a bootstrap would take.
const PATIENCE: Duration = Duration::from_secs(5);

/// Carries the visits of one process.
#[derive(Clone)]
pub(crate) struct SimVisitTransport {
    pub(crate) network: Rc<Network>,
    pub(crate) spawner: Spawner,
}

impl VisitTransport for SimVisitTransport {
    async fn carry(&self, server: &Declared, request: Vec<u8>) -> Result<Vec<u8>, String> {
        let connect = self.network.connect(self.machine(), &server.peer_urls[0], Service::Visit);
        let socket = timeout(STEP_TIMEOUT, connect).await.ok_or("it is silent")?;
        let socket = socket.ok_or("it refuses the connection")?;
        socket.send(request.into());
        let response = timeout(STEP_TIMEOUT, socket.receive()).await.ok_or("it is silent")?;
        Ok(response.ok_or("it closes the connection")?.into())
    }

    fn admits_only_servers(&self) -> bool {
        true
    }
}

impl SimVisitTransport {
    fn machine(&self) -> NodeId {
        NodeId(self.spawner.machine)
    }

    /// Answers visits until the result is dropped.
    pub(crate) fn receive_visits(
        &self,
        address: &str,
        handler: &Arc<VisitHandler>,
    ) -> Rc<Listener> {
        let (handler, spawner) = (Arc::clone(handler), self.spawner);
        self.network.listen(self.machine(), (address, Service::Visit), move |socket| {
            let handler = Arc::clone(&handler);
            spawner.spawn(async move {
                let request = socket.receive().await;
                if let Some(response) = request.and_then(|request| handler.receive(&request)) {
                    socket.send(Bytes::from(response));
                }
            });
        })
    }
}

/// What a member's transport knows of its server's visit handler.
pub(crate) fn visits_of(joiner: &Joiner<SimVisitTransport, SimClock>) -> Visits {
    Visits { credentials: Credentials::new(None, b""), handler: joiner.visit_handler().clone() }
}

/// Makes a server answer visitors for a member that has just been opened.
pub(crate) fn host<A: Application>(
    joiner: &Joiner<SimVisitTransport, SimClock>,
    cluster_id: u64,
    (application, handle): (A, Handle<A::Machine>),
    options: Options,
) -> LocalMember<A, SimClock> {
    joiner.visit_handler().host(cluster_id, handle.clone());
    let options = LocalMemberOptions {
        member_id: handle.status().id.0,
        handle,
        node_metrics: Arc::new(NodeMetrics::default()),
        metrics: Arc::default(),
        startup: Startup::CaughtUp,
        cluster_id,
        election_timeout: Duration::from_micros(options.election_timeout_us),
        request_timeout: Duration::from_micros(options.leader_wait_us),
        retry_bytes_max: 0,
    };
    LocalMember::new(options, application, SimClock)
}

/// What both servers do in a [`World`](jangada_sim::World): the wait of a server without data, its
/// admission, the check at the start, and the watch. There they meet the servers' state machines,
/// failing disks and forced clusters. That world's operator promotes and removes the members.
#[must_use]
pub fn joining<M: StateMachine>() -> Joining<M> {
    Joining { wait, watch }
}

fn wait(server: Server) -> Task<Arrival> {
    let joiner = open_joiner(&server);
    Box::pin(async move {
        let arrival = timeout(PATIENCE, joiner.wait(LocalData::default)).await;
        match arrival.transpose().expect("the simulator has random numbers") {
            Some(joining::Arrival::Admitted(admission)) => Arrival::Admitted(admission.members),
            Some(joining::Arrival::Bootstrap(_)) => Arrival::Founds,
            None => Arrival::TimedOut,
        }
    })
}

fn watch<M: StateMachine>(server: Server, handle: Handle<M>) -> (Visits, Task<Dismissal>) {
    let joiner = open_joiner(&server);
    // No name is published in this ledger, so the members are known by their addresses.
    let application = LedgerApplication {
        ledger: Ledger::default(),
        handle: handle.clone(),
        kind: Kind::Declared,
    };
    let member = host(&joiner, server.cluster, (application, handle), server.options);
    let visits = visits_of(&joiner);
    let watch = async move {
        let checked = async {
            match joiner.check_start(&member).await {
                Ok(()) => first(refuse_calls(&member), admit(&joiner, &member, &server)).await,
                Err(stop_cause) => stop_cause,
            }
        };
        match first(joiner.watch(&member), checked).await {
            StopCause::Removed(_) => Dismissal::Removed,
            stop_cause => Dismissal::Parted(stop_cause.to_string()),
        }
    };
    (visits, Box::pin(watch))
}

/// Admits the declared servers that are no members yet, whenever this member leads.
async fn admit<M: StateMachine, T>(
    joiner: &Joiner<SimVisitTransport, SimClock>,
    member: &LocalMember<LedgerApplication<M>, SimClock>,
    server: &Server,
) -> T {
    loop {
        sleep(ADMISSION_INTERVAL).await;
        if member.leads_in().is_some() {
            let members = member.members();
            let is_missing = |(id, server): &(&NodeId, &DeclaredServer)| {
                server.is_to_be_admitted && members.iter().all(|member| member.id != id.0)
            };
            let missing: Vec<_> =
                server.declared.borrow().iter().filter(is_missing).map(declare).collect();
            joiner.admit(member, &members, &missing, "").await;
        }
    }
}

/// A change of the members asks the leader for its connections. Only a leader makes one here, and
/// if its call is refused, it takes its own.
async fn refuse_calls<M: StateMachine, T>(
    member: &LocalMember<LedgerApplication<M>, SimClock>,
) -> T {
    let mut calls = member.handle().leader_calls();
    while let Some(call) = calls.next().await {
        member.handle().respond(call.from, None);
    }
    std::future::pending().await
}

/// Answers visits, and follows the declaration, until the process ends.
fn open_joiner(server: &Server) -> Joiner<SimVisitTransport, SimClock> {
    let policy = Policy {
        // Few connections last long enough in these runs to count as healthy.
        is_strict: false,
        member_id: |server, _| server.name.parse().expect("a server is named after its member"),
        ..Policy::default()
    };
    let name = server.id.0.to_string();
    let handler = Arc::new(VisitHandler::new(name, policy, Journal::default(), SimClock));
    let declared = Rc::clone(&server.declared);
    handler.declare(declaration_of(&declared));
    let transport =
        SimVisitTransport { network: Rc::clone(&server.network), spawner: server.spawner };
    let listener = transport.receive_visits(&server.address, &handler);
    let joiner = Joiner::new(Arc::clone(&handler), transport, SimClock);
    server.spawner.spawn(async move {
        let _listener = listener;
        loop {
            sleep(FILE_INTERVAL).await;
            handler.declare(declaration_of(&declared));
        }
    });
    joiner
}

fn declaration_of(servers: &DeclaredServers) -> Declaration {
    Declaration(servers.borrow().iter().map(declare).collect())
}

fn declare((id, server): (&NodeId, &DeclaredServer)) -> Declared {
    Declared {
        name: id.0.to_string(),
        peer_urls: vec![server.address.clone()],
        is_observer: !server.is_voter,
        ..Declared::default()
    }
}
