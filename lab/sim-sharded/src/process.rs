//! Starts and ends the processes of hosts, as the networked runtime and an operating system would.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use jangada::driver::{
    AppliedState, Job, LogRequest, Member, MemberMetadata, MemberStart, Now, Place, SavedState,
    SharedLog, StateJob, last_time_ms,
};
use jangada::host::{Factory, GroupsStart, Host, HostStart, Mailbox, SharedHost, StartedHost};
use jangada::identity::{Boots, LogStatus, StateRecord};
use jangada::raw::{self, Versions};
use jangada::replica::Replica;
use jangada::{GroupId, Groups, Handle, IntoReplica, NodeId};
use jangada_net::handshake::KnownPeer;
use jangada_raft::Configuration;
use jangada_sharded::agent::Agent;
use jangada_sharded::directory::Directory;
use jangada_sim::world::clocks::Clocks;
use jangada_sim::world::net::Ending;
use jangada_sim::world::panics;
use jangada_sim::{Choices, DiskHandle, SimDisk};
use jangada_wal::{Identity, LastApplied, Preallocation, Recovered, Wal};

use crate::executor::Wakeup;
use crate::machine::{ObservedRange, Ranges};
use crate::threads::EventThread;
use crate::world::{Event, ProcessEvent, World};

/// The ID of every simulated cluster.
pub(crate) const CLUSTER: u64 = 0x7368_6172_6465_6421;

/// How long a host stays down: until a supervisor, a reboot or an operator brings it back. The last
/// may be long enough for the balancer to replace its members.
const DOWN_US: [(u64, u64); 3] = [(1_000, 20_000), (20_000, 500_000), (500_000, 6_000_000)];

/// The delay before a start that has failed is tried again.
const RETRY_US: (u64, u64) = (50_000, 150_000);

/// The interval between two calls of an agent.
const TICK_US: (u64, u64) = (10_000, 60_000);

/// How a process ends. A kill keeps the page cache, and a power failure may lose it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Death {
    Killed,
    PowerLost,
}

/// A host: its disks, clocks and faults, which outlive its processes.
pub(crate) struct Server {
    pub(crate) id: NodeId,
    /// The directory of the log, and of the root member's saved states.
    pub(crate) log_disk: SimDisk,
    /// The directory of the hosted members' saved states. It is a disk of its own, so that a sync
    /// of the log's directory cannot hide a sync that is missing here.
    pub(crate) groups_disk: SimDisk,
    pub(crate) clocks: Clocks,
    /// Counts the ended processes, so that events for an earlier one are dropped.
    pub(crate) boot: u64,
    pub(crate) process: Option<Process>,
    /// Whether a script keeps the host down.
    pub(crate) stays_down: bool,
    pub(crate) paused_until_us: u64,
    /// Until when no worker completes a job of a hosted group.
    pub(crate) blocked_until_us: u64,
    /// Until when such jobs are slow.
    pub(crate) late_until_us: u64,
    /// The group whose jobs a script holds back.
    pub(crate) held_group: Option<GroupId>,
    /// A script crashes the host after this many further steps of splits and removals.
    pub(crate) crash_after_steps: Option<u32>,
    /// The boot count of each peer, as this host's log durably remembers it.
    pub(crate) peer_boots: BTreeMap<NodeId, u32>,
}

/// A running host. All of it is lost when the process ends.
pub(crate) struct Process {
    pub(crate) threads: Vec<EventThread>,
    pub(crate) mailbox: Mailbox,
    pub(crate) shared: Arc<SharedHost>,
    pub(crate) root: Handle<Directory>,
    pub(crate) groups: Groups<ObservedRange>,
    pub(crate) agent: Agent<ObservedRange>,
    pub(crate) log: LogThread,
    pub(crate) state_jobs: VecDeque<StateJob>,
    /// The jobs of [`Server::held_group`].
    pub(crate) held_jobs: Vec<Job>,
    pub(crate) boot_id: u64,
    /// The count in its handshakes; 0 if the disk was too full to count the start.
    pub(crate) boot_count: u32,
    /// What the handshakes of its peers have shown.
    pub(crate) peers: BTreeMap<NodeId, KnownPeer>,
    /// Whether its disk has been full, which may make a hosted member fail.
    pub(crate) was_full: bool,
}

/// The state of a process's log thread.
pub(crate) struct LogThread {
    pub(crate) shared: SharedLog<DiskHandle>,
    pub(crate) requests: VecDeque<LogRequest>,
    pub(crate) is_busy: bool,
    /// Counts the consecutive turns that no request has caused.
    pub(crate) idle_turns: u32,
    pub(crate) preallocation: Option<Preallocation>,
    /// The root member's metadata that is being written.
    pub(crate) metadata: Option<MemberMetadata>,
}

impl Server {
    pub(crate) fn new(id: NodeId) -> Server {
        Server {
            id,
            log_disk: SimDisk::new(),
            groups_disk: SimDisk::new(),
            clocks: Clocks::default(),
            boot: 0,
            process: None,
            stays_down: false,
            paused_until_us: 0,
            blocked_until_us: 0,
            late_until_us: 0,
            held_group: None,
            crash_after_steps: None,
            peer_boots: BTreeMap::new(),
        }
    }

    pub(crate) fn disks(&self) -> [&SimDisk; 2] {
        [&self.log_disk, &self.groups_disk]
    }

    /// Whether the process has crashed within a disk operation.
    pub(crate) fn has_dead_disk(&self) -> bool {
        self.disks().into_iter().any(SimDisk::is_dead)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.disks().into_iter().any(SimDisk::is_limited)
    }

    pub(crate) fn free_disks(&self) {
        self.disks().into_iter().for_each(|disk| disk.set_capacity(None));
    }

    pub(crate) fn incarnation(&self) -> u64 {
        0x1000 + self.id.0
    }

    /// The process, for an event that only a running one has.
    pub(crate) fn running(&mut self) -> &mut Process {
        self.process.as_mut().expect("the events of an ended process are dropped")
    }

    pub(crate) fn remember_boots(&mut self, metadata: &MemberMetadata) {
        let boots = metadata.peer_boots.iter();
        self.peer_boots = boots.map(|(peer, boot)| (*peer, boot.count)).collect();
    }
}

/// The encoded versions that every host shows in its handshakes.
pub(crate) fn level() -> u16 {
    Versions::of::<Replica<Directory>>().encode()
}

impl World {
    /// Starts a host's process, unless it runs or is kept down.
    pub(crate) fn start(&mut self, host: NodeId) {
        let server = &self.servers[host];
        if server.process.is_some() || server.stays_down {
            return;
        }
        let flipped = self.flip_bit(host);
        let error = match self.open(host) {
            Ok(process) if !self.servers[host].has_dead_disk() => {
                return self.run_on(host, process);
            }
            Ok(_) => "its disk has crashed".to_owned(),
            Err(error) => error.to_string(),
        };
        self.journal.note(host, format_args!("cannot start: {error}"));
        let server = &self.servers[host];
        if let Some(bit) = flipped {
            // A log may refuse to open if it cannot tell what it has lost. The operator then
            // restores the file.
            self.journal.count("refused logs");
            bit.flip(&server.log_disk);
        } else if !server.has_dead_disk() && !server.is_full() {
            self.checker.fail(None, "a host starts", format!("host {host} does not: {error}"));
        }
        let death = self.random_death();
        self.end_use_of_disks(host, death);
        self.schedule(RETRY_US, Event::Start(host));
    }

    /// Ends a host's process in either way.
    pub(crate) fn crash(&mut self, host: NodeId) {
        let death = self.random_death();
        self.end(host, death);
    }

    /// Ends a host's process, if it runs, and schedules the next start.
    pub(crate) fn end(&mut self, host: NodeId, death: Death) {
        let Some(process) = self.servers[host].process.take() else { return };
        let (what, ending) = match death {
            Death::Killed => ("is killed", Ending::Refused),
            Death::PowerLost => ("loses power", Ending::Silent),
        };
        self.journal.note(host, format_args!("{what}"));
        self.journal.count("crashes");
        // The disks go first, so that destructors of the process cannot change them.
        self.end_use_of_disks(host, death);
        self.executor.drop_tasks_of(host);
        drop(process);
        // A dead disk explains any panic that the host has caught.
        panics::take_last();
        self.with_network(|network, context| network.ended(context, host, ending));
        let down_us = *self.chaos.pick(&DOWN_US);
        self.schedule(down_us, Event::Start(host));
    }

    /// Calls a host's agent.
    pub(crate) fn tick(&mut self, host: NodeId) {
        self.schedule_on(host, TICK_US, ProcessEvent::Tick);
        if !self.has_agents {
            return;
        }
        let now = self.clock_of(host);
        let agent = &mut self.servers[host].running().agent;
        let before = agent.actions_begun();
        agent.tick(Duration::from_micros(now.monotonic_us));
        self.journal.add("actions of the balancer", agent.actions_begun() - before);
    }

    pub(crate) fn clock_of(&self, host: NodeId) -> Now {
        self.servers[host].clocks.now(self.now_us())
    }

    pub(crate) fn random_death(&mut self) -> Death {
        *self.chaos.pick(&[Death::Killed, Death::PowerLost])
    }

    fn end_use_of_disks(&mut self, host: NodeId, death: Death) {
        let World { servers, injector, chaos, faults, .. } = self;
        servers[host].boot += 1;
        for disk in servers[host].disks() {
            match death {
                Death::Killed => disk.kill_process(),
                Death::PowerLost => disk.lose_power(chaos, &mut |fault, choices| {
                    injector.should_inject(fault, choices)
                }),
            }
            disk.take_injected().into_iter().for_each(|fault| faults.count(fault));
        }
    }

    /// Connects a process that has opened its disks, and schedules its first work.
    fn run_on(&mut self, host: NodeId, process: Process) {
        self.journal.note(host, format_args!("starts"));
        self.servers[host].process = Some(process);
        self.with_network(|network, context| network.started(context, host));
        (0..self.setup.event_threads).for_each(|thread| self.schedule_step(host, thread));
        self.begin_preallocation(host);
        self.schedule_on(host, TICK_US, ProcessEvent::Tick);
    }

    /// Opens the log, counts the start, and creates the root member and the host.
    fn open(&mut self, host: NodeId) -> Result<Process, Box<dyn Error>> {
        let boot_id = (host.0 << 32) + self.servers[host].boot + 1;
        let choices = &mut self.setup.choices.apart(boot_id);
        let now_us = self.now_us();
        self.servers[host].clocks.start(now_us, choices.below(1 << 40));
        let (now, disk) = (self.clock_of(host), self.servers[host].log_disk.handle());

        let record = open_record(&disk)?;
        let saved = SavedState::recover(&disk)?;
        let applied = saved.as_ref().map(|saved| AppliedState::decode(&saved.record));
        let applied = applied.transpose()?.unwrap_or_default();
        let (wal, recovered) = self.open_log(host, &applied, choices)?;
        let root = Place { group: GroupId::ROOT, member: host };
        self.checker.opened(root, &recovered, &mut self.journal);
        let metadata = MemberMetadata::decode(&recovered.metadata)?;
        self.servers[host].remember_boots(&metadata);
        let boots_min = metadata.boots_min.max(self.boots_min(host));
        let boots = Boots::count(&record, boot_id, u32::try_from(now.wall_ms / 1000)?, boots_min)?;

        let start = MemberStart {
            id: host,
            group: GroupId::ROOT.0,
            boot_id,
            time_ms: last_time_ms(&wal, &recovered)?,
            hard_state: recovered.hard_state,
            configuration: recovered.base_configuration,
            configurations: recovered.configurations,
            log: recovered.range,
            metadata: recovered.metadata,
            level: level(),
            faulty: recovered.faulty,
            recovering: recovered.recovering,
            saved,
            options: self.setup.member,
            seed: choices.bits(),
        };
        let log = SharedLog::new(wal);
        let StartedHost { first, others, mailbox, root, shared } =
            self.start_host(start, &log, choices.bits())?;
        let shared = shared.expect("the host has groups");
        let (root, groups) = (Handle::from(root), Groups::from(raw::Groups::new(shared.clone())));
        let hosts = std::iter::once(first).chain(others).enumerate();
        Ok(Process {
            threads: hosts.map(|(thread, part)| self.event_thread(host, thread, part)).collect(),
            mailbox,
            shared,
            agent: Agent::new(
                root.clone(),
                groups.clone(),
                host.to_string(),
                self.setup.balancer(),
            ),
            root,
            groups,
            log: LogThread {
                shared: log,
                requests: VecDeque::new(),
                is_busy: false,
                idle_turns: 0,
                preallocation: None,
                metadata: None,
            },
            state_jobs: VecDeque::new(),
            held_jobs: Vec::new(),
            boot_id,
            boot_count: boots.map_or(0, |boots| boots.count),
            peers: known_peers(&metadata),
            was_full: self.servers[host].is_full(),
        })
    }

    fn open_log(
        &self,
        host: NodeId,
        applied: &AppliedState,
        choices: &mut Choices,
    ) -> Result<(Wal<DiskHandle>, Recovered), Box<dyn Error>> {
        let (setup, server) = (&self.setup, &self.servers[host]);
        let options = jangada_wal::Options {
            segment_bytes_min: setup.segment_bytes,
            segment_bytes_max: setup.segment_bytes,
            log_bytes_max: setup.log_bytes_max,
            // Half of the processes allocate their spares, and the others write zeros.
            allocate_from_batch_bytes: *choices.pick(&[0, u64::MAX]),
            seed: Some(choices.bits()),
            ..jangada_wal::Options::default()
        };
        // The members of the root group never change here.
        let configuration = Configuration {
            learners: (setup.root_voters + 1..=setup.hosts).map(NodeId).collect(),
            ..Configuration::of_voters((1..=setup.root_voters).map(NodeId))
        };
        let disk = server.log_disk.handle();
        if Wal::exists(&disk)? {
            let last_applied = LastApplied { applied: applied.applied, configuration };
            return Ok(Wal::open_with_progress(disk, options, &last_applied)?);
        }
        let (incarnation, group) = (server.incarnation(), GroupId::ROOT.0);
        let identity = Identity { cluster: CLUSTER, member: host.0, incarnation, group };
        Ok(Wal::create(disk, options, identity, configuration)?)
    }

    fn start_host(
        &self,
        start: MemberStart,
        log: &SharedLog<DiskHandle>,
        seed: u64,
    ) -> Result<StartedHost<Replica<Directory>>, Box<dyn Error>> {
        let (host, boot_id, placement) = (start.id, start.boot_id, self.setup.placement);
        let directory = Directory::default().into_replica().map_err(|error| error.to_string())?;
        let root = Member::new(self.clock_of(host), start, directory.with_placement(placement))?;
        let ranges = Ranges { placement, observer: self.observer.clone() };
        let groups = Some(GroupsStart {
            factory: Factory::new(ranges, self.servers[host].groups_disk.handle())?,
            found: log.groups(),
            event_threads: self.setup.event_threads,
            balances_leaders: self.setup.balances_leaders,
            seed,
        });
        Ok(Host::start(HostStart { root, root_group: GroupId::ROOT.0, boot_id, groups })?)
    }

    fn event_thread(&self, host: NodeId, thread: usize, mut part: Host) -> EventThread {
        part.set_fast_path(self.setup.has_fast_path);
        part.inspect_members();
        EventThread {
            host: Rc::new(RefCell::new(part)),
            waker: self.executor.waker(Wakeup::Thread { host, thread }),
            is_woken: false,
            deadline_us: None,
            steps: 0,
        }
    }
}

/// Reads the record of the host's own state. Creates it if the host has no log yet.
fn open_record(disk: &DiskHandle) -> Result<StateRecord<DiskHandle>, Box<dyn Error>> {
    if Wal::exists(disk)? {
        return Ok(StateRecord::open(disk.clone(), LogStatus::of_existing(false))?);
    }
    let record = StateRecord::open(disk.clone(), LogStatus::Absent)?;
    record.save()?;
    Ok(record)
}

/// The starts of peers that earlier processes have met, as the transport remembers them.
fn known_peers(metadata: &MemberMetadata) -> BTreeMap<NodeId, KnownPeer> {
    let mut peers = BTreeMap::new();
    for (peer, boot) in &metadata.peer_boots {
        let mut known = KnownPeer::expected(metadata.peer_incarnations.of(*peer));
        known.remember(*boot);
        peers.insert(*peer, known);
    }
    peers
}
