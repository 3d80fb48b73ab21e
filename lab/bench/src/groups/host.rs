//! One host process on Jangada, with default settings, a counter in each group, and the clients.

use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use jangada::raw::{self, ApplyResult, Entry, SnapshotError, SnapshotSupport};
use jangada::{GroupError, GroupId, GroupState, NodeId, Placement, SnapshotView};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::unix::pipe;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::LOG_DIRECTORY;
use super::protocol::{HOSTS, Load, Reply, Request};
use crate::error::BenchError;
use crate::latency::Recorder;
use crate::measure::cpu;
use crate::runtime::block_on;

/// The pause before a host looks again for the leader of a group.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The pause before a failed request is repeated, and between two looks at the list of all groups.
const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// The groups that a host creates at a time, so that their syncs are shared.
const CREATIONS_MAX: usize = 32;

/// What a host process is started with.
pub(crate) struct HostSettings<'a> {
    pub(crate) id: u16,
    /// The number of hosted groups, in addition to the root group.
    pub(crate) groups: usize,
    /// The port of the first host. Those of the others follow it.
    pub(crate) base_port: u16,
    pub(crate) directory: &'a Path,
    pub(crate) placement: Placement,
}

/// Runs a host, and answers the requests on standard input until that ends.
pub(crate) fn run_host(settings: &HostSettings<'_>) -> Result<(), BenchError> {
    block_on(async {
        let mut host = Host::start(settings).await?;
        answer_requests(async |request| host.serve(request).await).await
    })
}

pub(super) async fn answer_requests(
    mut serve: impl AsyncFnMut(Request) -> Result<Reply, BenchError>,
) -> Result<(), BenchError> {
    // Read without a thread, so that the benchmark adds only its main thread to the library's.
    let input = io::stdin().as_fd().try_clone_to_owned();
    let input = input.and_then(pipe::Receiver::from_owned_fd).map_err(|error| {
        failed("the input is no pipe; run 'jangada bench groups' instead", error)
    })?;
    let mut lines = BufReader::new(input).lines();
    while let Some(line) = lines.next_line().await? {
        let request = serde_json::from_str(&line);
        let request = request.map_err(|error| failed("the request is invalid", error))?;
        let reply = serve(request).await?;
        writeln!(io::stdout().lock(), "{}", serde_json::json!(reply))?;
    }
    Ok(())
}

pub(super) fn failed(what: &str, error: impl Display) -> BenchError {
    BenchError::Failed(format!("{what}: {error}"))
}

/// Counts commands. A command of exactly eight bytes makes it sleep for that many milliseconds.
struct Counter {
    count: u64,
    placement: Placement,
}

impl raw::StateMachine for Counter {
    type Reply = u64;

    fn placement(&self) -> Placement {
        self.placement
    }

    fn apply(&mut self, commands: &[Entry], results: &mut Vec<ApplyResult<u64>>) {
        for command in commands {
            if let Ok(milliseconds) = <[u8; 8]>::try_from(command.payload()) {
                std::thread::sleep(Duration::from_millis(u64::from_le_bytes(milliseconds)));
            }
            self.count += 1;
            results.push(ApplyResult { reply: self.count, digest: self.count });
        }
    }

    fn snapshots(&self) -> SnapshotSupport {
        SnapshotSupport::Whole
    }

    fn view(&self) -> SnapshotView {
        let count = self.count;
        SnapshotView::new(move |out| out.write_all(&count.to_le_bytes()))
    }

    fn load(&mut self, input: &mut dyn io::Read) -> Result<(), SnapshotError> {
        let mut count = [0; 8];
        input.read_exact(&mut count)?;
        self.count = u64::from_le_bytes(count);
        Ok(())
    }
}

struct Host {
    id: NodeId,
    group_count: usize,
    node: raw::Node<Counter>,
    groups: raw::Groups<Counter>,
    /// All groups in the order of their IDs, which is the same on each host.
    members: Vec<(GroupId, raw::Handle<Counter>)>,
    clients: JoinSet<()>,
    tally: Rc<Tally>,
}

/// What the clients of one host share.
#[derive(Default)]
pub(super) struct Tally {
    writes: Cell<u64>,
    failures: Cell<u64>,
    /// `None` before the first write, so that it does not count as the memory of an idle host.
    latencies: RefCell<Option<Recorder>>,
    pub(super) is_stopped: Cell<bool>,
}

impl Tally {
    /// Adds the counters to a reply, and the latencies if they were asked for.
    pub(super) fn complete(&self, request: Request, mut reply: Reply) -> Reply {
        if let (Request::Latencies, Some(recorder)) = (request, &mut *self.latencies.borrow_mut()) {
            reply.latencies = recorder.take_counts();
        }
        reply.cpu_us = u64::try_from(cpu::process().as_micros()).unwrap_or(u64::MAX);
        (reply.writes, reply.failures) = (self.writes.get(), self.failures.get());
        reply
    }
}

pub(super) fn host_ids() -> impl Iterator<Item = NodeId> {
    (1..=HOSTS).map(|id| NodeId(id.into()))
}

impl Host {
    async fn start(settings: &HostSettings<'_>) -> Result<Host, BenchError> {
        let id = NodeId(settings.id.into());
        let address =
            |id: NodeId| format!("127.0.0.1:{}", u64::from(settings.base_port) + id.0 - 1);
        let members = host_ids().map(|id| (id, address(id)));
        let config = raw::Config::new(id, members, settings.directory.join(LOG_DIRECTORY));
        let placement = settings.placement;
        let counter = move || Counter { count: 0, placement };
        let open = move |_: GroupId, _: &Path| Ok(counter());
        let started = raw::Node::start_with_groups(config, counter(), open).await;
        let (node, groups) = started.map_err(|error| failed("the host cannot start", error))?;
        Ok(Host {
            id,
            group_count: settings.groups,
            node,
            groups,
            members: Vec::new(),
            clients: JoinSet::new(),
            tally: Rc::default(),
        })
    }

    async fn serve(&mut self, request: Request) -> Result<Reply, BenchError> {
        let mut reply = Reply::default();
        match request {
            Request::Create => self.create().await?,
            Request::Read => self.read_all().await?,
            Request::Elect { without } => self.await_leaders(Some(NodeId(without))).await,
            Request::Count | Request::Latencies => {}
            Request::Leaders => {
                for (group, handle) in &self.members {
                    reply.leaders += u64::from(self.leader(*group) == Some(self.id));
                    reply.terms += handle.with_status(|status| status.soft_state.term.0);
                }
            }
            Request::Start(load) => reply.clients = self.start_clients(load),
            Request::Stop => {
                self.tally.is_stopped.set(true);
                std::mem::take(&mut self.clients).join_all().await;
            }
            Request::Log => {
                let metrics = self.node.metrics();
                reply.appended_bytes = metrics.log_writes.bytes;
                reply.rewritten_bytes = metrics.log_rewritten_bytes;
            }
            Request::Stall { milliseconds } => {
                let (group, handle) = &self.members[0];
                if self.leader(*group) == Some(self.id) {
                    let applied = handle.propose(&milliseconds.to_le_bytes()).await;
                    applied.map_err(|error| failed("the slow command has failed", error))?;
                }
            }
        }
        Ok(self.tally.complete(request, reply))
    }

    /// Creates every third group. Each host is thus the first leader of a third of them.
    async fn create(&self) -> Result<(), BenchError> {
        let founders = (0..self.group_count as u64).map(|number| 1 + number % u64::from(HOSTS));
        let own = founders.filter(|founder| *founder == self.id.0).count();
        let mut creators = JoinSet::new();
        for first in 0..own.min(CREATIONS_MAX) {
            let count = (first..own).step_by(CREATIONS_MAX).count();
            creators.spawn_local(create_groups(self.groups.clone(), count));
        }
        let created: Result<(), GroupError> = creators.join_all().await.into_iter().collect();
        created.map_err(|error| failed("a group cannot be created", error))
    }

    /// Waits until all members are open, takes their handles, and reads from each.
    async fn read_all(&mut self) -> Result<(), BenchError> {
        let mut listed = self.groups.list();
        while listed.len() < self.group_count
            || listed.iter().any(|group| group.state == GroupState::Opening)
        {
            sleep(RETRY_PAUSE).await;
            listed = self.groups.list();
        }
        listed.sort_unstable_by_key(|group| group.id);
        let members = listed.iter().map(|group| Ok((group.id, self.groups.get(group.id)?)));
        let members: Result<Vec<_>, GroupError> = members.collect();
        self.members = members.map_err(|error| failed("a group does not run", error))?;
        self.await_leaders(None).await;
        // A task for each read would count as the memory of an idle host afterwards.
        let reads: Vec<_> = self.members.iter().map(|(_, handle)| handle.read_barrier()).collect();
        for ((_, handle), read) in self.members.iter().zip(reads) {
            let mut outcome = read.await;
            while outcome.is_err() {
                sleep(RETRY_PAUSE).await;
                outcome = handle.read_barrier().await;
            }
        }
        Ok(())
    }

    async fn await_leaders(&self, without: Option<NodeId>) {
        for (group, _) in &self.members {
            while self.leader(*group).is_none_or(|leader| Some(leader) == without) {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.groups.status(group).ok()?.leader
    }

    /// Returns how many of the clients belong to this host.
    fn start_clients(&mut self, load: Load) -> u64 {
        self.tally.is_stopped.set(false);
        for number in 0..load.clients {
            let (group, handle) = &self.members[load.first_group + number % load.groups];
            if self.leader(*group) == Some(self.id) {
                let handle = handle.clone();
                let propose = async move |command: &[u8]| handle.propose(command).await.is_ok();
                let client = write(propose, load.command_bytes, Rc::clone(&self.tally));
                self.clients.spawn_local(client);
            }
        }
        self.clients.len() as u64
    }
}

async fn create_groups(groups: raw::Groups<Counter>, count: usize) -> Result<(), GroupError> {
    let hosts: Vec<NodeId> = host_ids().collect();
    let mut created = 0;
    while created < count {
        match groups.create(&hosts).await {
            Ok(_) => created += 1,
            // The hosts have just been started, and one of them is not connected yet.
            Err(GroupError::Host { .. }) => sleep(RETRY_PAUSE).await,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// One client, which proposes one command after the other.
pub(super) async fn write(
    propose: impl AsyncFn(&[u8]) -> bool,
    command_bytes: usize,
    tally: Rc<Tally>,
) {
    let mut command = vec![0; command_bytes];
    fastrand::fill(&mut command);
    let mut began = Instant::now();
    while !tally.is_stopped.get() {
        if !propose(&command).await {
            tally.failures.set(tally.failures.get() + 1);
            sleep(RETRY_PAUSE).await;
            began = Instant::now();
            continue;
        }
        let now = Instant::now();
        tally.writes.set(tally.writes.get() + 1);
        tally.latencies.borrow_mut().get_or_insert_default().record(now - began);
        began = now;
    }
}
