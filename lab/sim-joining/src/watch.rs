//! Visits on the simulated network, and the watch of a member that is not connected to all.

use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jangada::NodeId;
use jangada::raw::{NodeMetrics, Options, StateMachine};
use jangada_net::visit::{Credentials, Reception as _, Visits};
use jangada_ops::joining::{
    Declaration, Declared, Joiner, Journal, Policy, Reception, Site, Verdict,
};
use jangada_ops::{LocalMember, LocalMemberOptions, Startup};
use jangada_sim::runtime::Dismissal;
use jangada_sim::runtime::executor::{Spawner, first, sleep, timeout};
use jangada_sim::runtime::network::{Listener, Network, Service};
use jangada_sim::world::joining::{DeclaredServer, DeclaredServers, Server};

use crate::clock::SimClock;
use crate::ledger::{Ledger, LedgerApplication};
use crate::world::Kind;

/// How long each step of a visit may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a server reads which servers are declared.
pub(crate) const FILE_INTERVAL: Duration = Duration::from_secs(1);

/// Carries the visits of one process.
#[derive(Clone)]
pub(crate) struct SimSite {
    pub(crate) network: Rc<Network>,
    pub(crate) spawner: Spawner,
}

impl Site for SimSite {
    async fn carry(&self, server: &Declared, request: Vec<u8>) -> Result<Vec<u8>, String> {
        let connect = self.network.connect(self.machine(), &server.peer_urls[0], Service::Visit);
        let socket = timeout(STEP_TIMEOUT, connect).await.ok_or("it is silent")?;
        let socket = socket.ok_or("it refuses the connection")?;
        socket.send(request.into());
        let response = timeout(STEP_TIMEOUT, socket.receive()).await.ok_or("it is silent")?;
        Ok(response.ok_or("it closes the connection")?.into())
    }
}

impl SimSite {
    fn machine(&self) -> NodeId {
        NodeId(self.spawner.machine)
    }

    /// Answers visits until the result is dropped.
    pub(crate) fn receive_visits(&self, address: &str, reception: &Arc<Reception>) -> Rc<Listener> {
        let (reception, spawner) = (Arc::clone(reception), self.spawner);
        self.network.listen(self.machine(), (address, Service::Visit), move |socket| {
            let reception = Arc::clone(&reception);
            spawner.spawn(async move {
                let request = socket.receive().await;
                if let Some(response) = request.and_then(|request| reception.receive(&request)) {
                    socket.send(Bytes::from(response));
                }
            });
        })
    }
}

/// What a member's transport knows of its server's reception.
pub(crate) fn visits_of(joiner: &Joiner<SimSite, SimClock>) -> Visits {
    Visits { credentials: Credentials::new(None, b""), reception: joiner.reception().clone() }
}

/// Makes a server answer visitors for a member that has just been opened.
pub(crate) fn host<M: StateMachine>(
    joiner: &Joiner<SimSite, SimClock>,
    cluster_id: u64,
    application: LedgerApplication<M>,
    options: Options,
) -> LocalMember<LedgerApplication<M>, SimClock> {
    let handle = application.handle.clone();
    joiner.reception().host(cluster_id, handle.clone());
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

/// The [`Joining`](jangada_sim::world::joining::Joining) of both servers in a
/// [`World`](jangada_sim::World): the reception, the check at the start, and the watch. There they
/// meet the faults of disks and state machines, and forced clusters.
#[must_use]
pub fn watch<M: StateMachine>(
    server: Server<M>,
) -> (Visits, Pin<Box<dyn Future<Output = Dismissal>>>) {
    let Server { cluster, handle, options, address, declared, network, spawner } = server;
    let name = Kind::Declared.name(handle.status().id.0);
    let reception = Arc::new(Reception::new(name, Policy::default(), Journal::default(), SimClock));
    reception.declare(declaration_of(&declared));
    let site = SimSite { network, spawner };
    let listener = site.receive_visits(&address, &reception);
    let joiner = Joiner::new(Arc::clone(&reception), site, SimClock);
    spawner.spawn(async move {
        let _listener = listener;
        loop {
            sleep(FILE_INTERVAL).await;
            reception.declare(declaration_of(&declared));
        }
    });
    // No name is published in this ledger, so the members are known by their addresses.
    let application = LedgerApplication { ledger: Ledger::default(), handle, kind: Kind::Declared };
    let (member, visits) = (host(&joiner, cluster, application, options), visits_of(&joiner));
    let watch = async move {
        let checked = async {
            match joiner.check_start(&member).await {
                Ok(()) => std::future::pending().await,
                Err(verdict) => verdict,
            }
        };
        match first(joiner.watch(&member), checked).await {
            Verdict::Removed(_) => Dismissal::Removed,
            verdict => Dismissal::Parted(verdict.to_string()),
        }
    };
    (visits, Box::pin(watch))
}

fn declaration_of(servers: &DeclaredServers) -> Declaration {
    let declare = |(id, server): (&NodeId, &DeclaredServer)| Declared {
        name: Kind::Declared.name(id.0),
        peer_urls: vec![server.address.clone()],
        is_observer: !server.is_voter,
        ..Declared::default()
    };
    Declaration(servers.borrow().iter().map(declare).collect())
}
