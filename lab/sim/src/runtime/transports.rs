//! The transports of all processes, for a world that is driven by a queue of events.
//!
//! The transports are tasks with timers of their own. The world asks when they are due, runs them
//! between two of its events, and then takes what they have reported.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use jangada::identity::Moves;
use jangada_net::{ConnectionClass, MemberList, PeerMessage, Route, SendError, TransportLimits};
use jangada_raft::NodeId;

use super::executor::{self, Executor, Scope, Spawner, sleep, timeout};
use super::network::{MessageFaults, Network, Repeat};
use super::transport::{Notice, fetch_member_list};
use super::{Endpoint, EndpointStart};
use crate::choices::Choices;
use crate::fault_injector::{FaultInjector, Suppressed};
use crate::faults::FaultRates;

/// The label of the transports' random sequence.
const CHOICES_LABEL: u64 = 0x7472_616e_7370;

/// How long a new server waits for one member's list.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

/// Its pause after it has asked all members in vain.
const LIST_PAUSE: Duration = Duration::from_millis(200);

/// What the transports have for their world.
#[derive(Debug)]
pub enum News {
    /// From a running transport.
    Notice(Notice),
    /// The list in which a new server has found itself; `None` if no member has listed it.
    Listed(Option<MemberList>),
    /// A server without data has ended its wait.
    Arrived(Arrival),
    /// A server's watch has run, and may have given its member something to do.
    Polled,
    /// That watch has ended.
    Dismissed(Dismissal),
}

/// How the wait of a server without data has ended.
#[derive(Debug)]
pub enum Arrival {
    /// A leader has admitted it to these members.
    Admitted(MemberList),
    /// It has decided to bootstrap a cluster.
    Founds,
    /// Its operator has lost patience.
    TimedOut,
}

/// Why a server stops its member after a visit.
#[derive(Debug)]
pub enum Dismissal {
    /// Another server has applied its removal.
    Removed,
    /// Its history has parted from that of the other servers. The text says how.
    Parted(String),
}

/// The transports, by the IDs of their machines. Each method that has `now_us` takes the world's
/// time.
#[derive(Debug)]
pub struct Transports {
    executor: Executor,
    network: Rc<Network>,
    endpoints: BTreeMap<NodeId, Endpoint>,
    /// What a server does beside its transport, or before it has one.
    tasks: BTreeMap<NodeId, Scope>,
    news: Rc<RefCell<VecDeque<(NodeId, News)>>>,
}

impl Transports {
    /// Transports that derive their own random sequence from `choices`.
    #[must_use]
    pub fn new(network: &Rc<Network>, choices: &Choices) -> Transports {
        let injector = FaultInjector::new(FaultRates::none(), Suppressed::new(), choices);
        let executor = Executor::new(choices.apart(CHOICES_LABEL), injector);
        let (endpoints, tasks, news) = Default::default();
        Transports { executor, network: Rc::clone(network), endpoints, tasks, news }
    }

    /// The limits for these transports. Faults may break a connection at every few messages, and
    /// with the default backoff such a run would do little but wait.
    #[must_use]
    pub fn limits() -> TransportLimits {
        let (backoff_max, stable_after) = (Duration::from_millis(300), Duration::from_micros(1));
        TransportLimits { backoff_max, stable_after, ..TransportLimits::default() }
    }

    /// Starts the transport of a new process.
    pub fn start(&mut self, now_us: u64, machine: NodeId, start: EndpointStart) {
        self.network.set_power(machine, true);
        let news = Rc::clone(&self.news);
        let report = move |notice| news.borrow_mut().push_back((machine, News::Notice(notice)));
        self.executor.enter(now_us, || {
            let endpoint = Endpoint::start(start, (&self.network, machine), report);
            self.endpoints.insert(machine, endpoint);
        });
    }

    /// Ends a process's transport. Its peers notice that at once only if the machine `has_power`.
    pub fn end(&mut self, now_us: u64, machine: NodeId, has_power: bool) {
        self.network.set_power(machine, has_power);
        self.executor
            .enter(now_us, || drop((self.endpoints.remove(&machine), self.tasks.remove(&machine))));
        self.news.borrow_mut().retain(|(to, _)| *to != machine);
    }

    /// Lets a machine's tasks stand still until `until_us`, in place of any earlier pause.
    pub fn pause(&mut self, now_us: u64, machine: NodeId, until_us: u64) {
        self.executor.enter(now_us, || executor::with(|run| run.pause(machine.0, until_us)));
    }

    /// Asks the `seeds` in turn whether they list the new `member` at `address`. The result is
    /// [`News::Listed`].
    pub fn ask(&mut self, now_us: u64, member: NodeId, address: String, seeds: Vec<String>) {
        let network = Rc::clone(&self.network);
        self.prepare(now_us, member, |_| async move {
            for seed in seeds {
                let list = timeout(LIST_TIMEOUT, fetch_member_list(&network, member, &seed)).await;
                let own = std::slice::from_ref(&address);
                let list = list.flatten().map(|list| list.for_requester(own));
                if list.as_ref().is_some_and(|list| list.member == Some(member)) {
                    return News::Listed(list);
                }
            }
            sleep(LIST_PAUSE).await;
            News::Listed(None)
        });
    }

    /// Runs the task that `start` returns on a server that has no member yet, in place of any
    /// earlier one.
    pub(crate) fn prepare<F: Future<Output = News> + 'static>(
        &mut self,
        now_us: u64,
        machine: NodeId,
        start: impl FnOnce(Spawner) -> F,
    ) {
        let news = Rc::clone(&self.news);
        self.executor.enter(now_us, || {
            let scope = Scope::on(machine.0);
            let task = start(scope.spawner());
            scope.spawn(async move {
                let outcome = task.await;
                news.borrow_mut().push_back((machine, outcome));
            });
            self.tasks.insert(machine, scope);
        });
    }

    /// Runs the task that `start` returns beside a new process, until that ends.
    pub(crate) fn watch<T, F: Future<Output = Dismissal> + Unpin + 'static>(
        &mut self,
        now_us: u64,
        machine: NodeId,
        start: impl FnOnce(Spawner) -> (T, F),
    ) -> T {
        let news = Rc::clone(&self.news);
        self.executor.enter(now_us, || {
            let scope = Scope::on(machine.0);
            let (result, mut watch) = start(scope.spawner());
            scope.spawn(poll_fn(move |context| {
                let polled = Pin::new(&mut watch).poll(context);
                news.borrow_mut().push_back((machine, News::Polled));
                polled.map(|why| news.borrow_mut().push_back((machine, News::Dismissed(why))))
            }));
            self.tasks.insert(machine, scope);
            result
        })
    }

    /// Gives access to the endpoint of a process.
    ///
    /// # Panics
    /// If none runs on `machine`.
    pub fn at<T>(
        &mut self,
        now_us: u64,
        machine: NodeId,
        act: impl FnOnce(&mut Endpoint) -> T,
    ) -> T {
        let endpoint = self.endpoints.get_mut(&machine).expect("the process runs");
        self.executor.enter(now_us, || act(endpoint))
    }

    /// Sends a message from a running process, subject to `faults`.
    ///
    /// # Errors
    /// If the message was not sent.
    pub fn send(
        &mut self,
        now_us: u64,
        (from, to): (NodeId, NodeId),
        (route, message): (Route, &PeerMessage),
        mut faults: MessageFaults<'_>,
    ) -> Result<(), SendError> {
        self.at(now_us, from, |endpoint| {
            endpoint.transport.send(to, (route, message), |socket, bytes| {
                socket.send_with(bytes, repeat_of(message), &mut faults);
            })
        })
    }

    /// Succeeds if a running process would now send a message of this class to the member `to`.
    pub(crate) fn check_open(
        &self,
        (from, to): (NodeId, NodeId),
        class: ConnectionClass,
    ) -> Result<(), SendError> {
        self.endpoints[&from].transport.check_open(to, class)
    }

    /// The addresses at which a process dials a member; none if the process does not run.
    pub(crate) fn dialled_addresses(&self, from: NodeId, to: NodeId) -> Vec<String> {
        let dial = self.endpoints.get(&from).and_then(|it| it.transport.table().dial(to));
        dial.map(|dial| dial.addresses).unwrap_or_default()
    }

    /// The moves that a running process knows of.
    pub(crate) fn moves(&self, machine: NodeId) -> &Moves {
        self.endpoints[&machine].moves()
    }

    /// When [`Transports::run`] or [`Transports::take_news`] has work next. That may be in the
    /// past.
    #[must_use]
    pub fn next_us(&self) -> Option<u64> {
        if self.news.borrow().is_empty() { self.executor.next_us() } else { Some(0) }
    }

    /// Runs all tasks that are due.
    pub fn run(&mut self, now_us: u64) {
        self.executor.enter(now_us, || executor::run_until(now_us, || false));
    }

    /// The oldest news that was not taken, with the machine that it is for.
    pub fn take_news(&mut self) -> Option<(NodeId, News)> {
        self.news.borrow_mut().pop_front()
    }
}

impl Drop for Transports {
    fn drop(&mut self) {
        self.executor.enter(0, || {
            self.endpoints.clear();
            self.tasks.clear();
        });
    }
}

/// A duplicate of a forwarded proposal or of a call would be a second request.
fn repeat_of(message: &PeerMessage) -> Repeat {
    match message {
        PeerMessage::Forward { .. }
        | PeerMessage::ForwardRefused { .. }
        | PeerMessage::AdminRequest { .. }
        | PeerMessage::AdminResponse { .. }
        | PeerMessage::LeaderCall { .. }
        | PeerMessage::LeaderCallResponse { .. } => Repeat::Forbidden,
        PeerMessage::Raft(_)
        | PeerMessage::Append { .. }
        | PeerMessage::Snapshot(_)
        | PeerMessage::EntriesRequest { .. }
        | PeerMessage::EntriesResponse { .. }
        | PeerMessage::ReadIndexRequest { .. }
        | PeerMessage::ReadIndexResponse { .. }
        | PeerMessage::LeadershipClaim { .. }
        | PeerMessage::ClaimDeclined { .. }
        | PeerMessage::HashRequest { .. }
        | PeerMessage::HashResponse { .. }
        | PeerMessage::HashDiffers { .. }
        | PeerMessage::Comparison(_)
        | PeerMessage::Ping { .. }
        | PeerMessage::Pong(_)
        | PeerMessage::Padding
        | PeerMessage::Pulse { .. }
        | PeerMessage::SlowLeader { .. }
        | PeerMessage::BootCount(_)
        | PeerMessage::Host(_) => Repeat::Allowed,
    }
}
