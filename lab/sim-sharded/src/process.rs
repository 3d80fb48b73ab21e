//! Starts and ends the processes of hosts, as the networked runtime and an operating system would.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use jangada::driver::{Job, MemberMetadata, Now, Place, StateJob};
use jangada::host::{Factory, GroupsStart, Host, Mailbox, SharedHost, StartedHost};
use jangada::raw::{self, Versions};
use jangada::replica::Replica;
use jangada::{GroupId, Groups, Handle, IntoReplica, NodeId};
use jangada_net::MemberList;
use jangada_net::handshake::PeerKey;
use jangada_raft::Configuration;
use jangada_shards::driver::{Directory, Router, RouterStart, run_agent};
use jangada_sim::panics;
use jangada_sim::runtime::{self, EndpointStart, Found, LogThread, Recovery, Settings};
use jangada_sim::world::clocks::Clocks;
use jangada_sim::{Choices, SimDisk};
use jangada_wal::Identity;

use crate::backups::MemoryScratch;
use crate::executor::Sleeper;
use crate::machine::{Observed, ObservedRange, Ranges};
use crate::network::address_of;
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
    pub(crate) key: Arc<PeerKey>,
    /// The list with which it has joined, unless it is a founder.
    pub(crate) member_list: Option<MemberList>,
    pub(crate) clocks: Clocks,
    /// The configuration that its root member was last seen with.
    pub(crate) root_configuration: Configuration,
    /// The copy of the directory that its next process starts with.
    pub(crate) saved: Arc<Directory>,
    /// Counts the ended processes, so that events for an earlier one are dropped.
    pub(crate) boot: u64,
    pub(crate) process: Option<Process>,
    /// The command version that its installed program supports in hosted groups.
    pub(crate) command_version: u16,
    /// Whether a script keeps the host down.
    pub(crate) stays_down: bool,
    /// Whether the host was removed or is lost, and so never starts again.
    pub(crate) is_gone: bool,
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
    pub(crate) router: Arc<Router<Observed>>,
    agent: BoxFuture<'static, ()>,
    pub(crate) log: LogThread,
    /// Whether a turn of the log is scheduled.
    pub(crate) is_logging: bool,
    /// Counts the consecutive turns of the log that no request has caused.
    pub(crate) idle_turns: u32,
    /// The root member's metadata that is being written.
    pub(crate) metadata: Option<MemberMetadata>,
    pub(crate) state_jobs: VecDeque<StateJob>,
    /// The jobs of [`Server::held_group`].
    pub(crate) held_jobs: Vec<Job>,
    /// The count in its handshakes; 0 if the disk was too full to count the start.
    pub(crate) boot_count: u32,
    /// Whether its disk has been full, which may make a hosted member fail.
    pub(crate) was_full: bool,
}

impl Server {
    pub(crate) fn new(id: NodeId) -> Server {
        Server {
            id,
            log_disk: SimDisk::new(),
            groups_disk: SimDisk::new(),
            key: Arc::new(PeerKey::generate()),
            member_list: None,
            clocks: Clocks::default(),
            root_configuration: Configuration::default(),
            saved: Arc::default(),
            boot: 0,
            process: None,
            command_version: 1,
            stays_down: false,
            is_gone: false,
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
        if server.process.is_some() || server.stays_down || server.is_gone {
            return;
        }
        if self.has_yet_to_join(host) {
            return self.ask_for_member_list(host);
        }
        self.draw_clock_at_start(host);
        let flipped = self.flip_bit(host);
        let error = match self.open(host) {
            Ok((process, endpoint)) if !self.servers[host].has_dead_disk() => {
                return self.run_on(host, process, endpoint);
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
        } else if self.is_to_be_removed(host) && error.contains("removed") {
            return self.retire(host, Death::Killed);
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
        let what = match death {
            Death::Killed => "is killed",
            Death::PowerLost => "loses power",
        };
        self.journal.note(host, format_args!("{what}"));
        self.journal.count("crashes");
        // The disks go first, so that destructors of the process cannot change them.
        self.end_use_of_disks(host, death);
        self.executor.drop_tasks_of(host);
        drop(process);
        self.observe_clocks(host);
        // A dead disk explains any panic that the host has caught.
        panics::take_last();
        self.transports.end(self.now_us(), host, death == Death::Killed);
        let down_us = *self.chaos.pick(&DOWN_US);
        self.schedule(down_us, Event::Start(host));
    }

    /// Calls a host's agent, if the agents run, and schedules the next call.
    pub(crate) fn tick(&mut self, host: NodeId) {
        self.schedule_on(host, TICK_US, ProcessEvent::Tick);
        if self.has_agents {
            self.call_agent(host);
        }
    }

    pub(crate) fn call_agent(&mut self, host: NodeId) {
        let Process { agent, router, root, .. } = self.servers[host].running();
        let (before, old) = (router.actions_begun(), router.directory());
        assert!(agent.now_or_never().is_none(), "an agent runs for as long as its host");
        self.journal.add("actions of the balancer", router.actions_begun() - before);
        let directory = router.directory();
        if directory.position() < old.position() && root.status().leader.is_none() {
            let seen = format!("{host} goes from {} to {}", old.applied, directory.applied);
            self.checker.fail(None, "without a leader, a host keeps its newest directory", seen);
        }
        if !directory.has_routes_of(&self.servers[host].saved) {
            directory.ranges.keys().for_each(|group| self.checker.list(*group));
            self.servers[host].saved = directory;
        }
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
    fn run_on(&mut self, host: NodeId, process: Process, endpoint: EndpointStart) {
        self.journal.note(host, format_args!("starts"));
        let peers = process.threads[0].host.borrow().root_peers().expect("it has just started");
        self.servers[host].process = Some(process);
        self.observe_clocks(host);
        self.transports.start(self.now_us(), host, endpoint);
        self.update_peers(host, &peers);
        (0..self.setup.event_threads).for_each(|thread| self.schedule_step(host, thread));
        self.begin_preallocation(host);
        self.schedule_on(host, TICK_US, ProcessEvent::Tick);
    }

    /// Opens the log, counts the start, and creates the root member and the host.
    fn open(&mut self, host: NodeId) -> Result<(Process, EndpointStart), Box<dyn Error>> {
        let boot_id = (host.0 << 32) + self.servers[host].boot + 1;
        let choices = &mut self.setup.choices.apart(boot_id);
        let now_us = self.now_us();
        self.servers[host].clocks.start(now_us, choices.below(1 << 40));
        let settings = self.settings(host, boot_id, choices);
        let disk = self.servers[host].log_disk.handle();
        let mut recovery = runtime::recover(&disk, &settings, None, &mut |found| {
            let Found::Log(recovered) = found else { return };
            let root = Place { group: GroupId::ROOT, member: host };
            self.checker.opened(root, recovered, &mut self.journal);
            if let Ok(metadata) = MemberMetadata::decode(&recovered.metadata) {
                self.servers[host].remember_boots(&metadata);
            }
        })?;
        let StartedHost { first, others, mailbox, root, shared } =
            self.start_host(host, &mut recovery, choices.bits())?;
        let shared = shared.expect("the host has groups");
        let (root, groups) = (Handle::from(root), Groups::from(raw::Groups::new(shared.clone())));
        let hosts = std::iter::once(first).chain(others).enumerate();
        let endpoint = EndpointStart::new(&recovery, &settings, self.peer_settings(host));
        let runtime = self.runtime_beside(host, true);
        let router = Router::new(RouterStart {
            root: root.clone(),
            groups: groups.clone(),
            runtime: runtime.clone(),
            settings: self.setup.balancer(),
            address: host.to_string(),
            zone: self.setup.zone_of(host).to_string(),
            scratch: Arc::new(MemoryScratch(runtime)),
            random: choices.bits(),
            saved: self.servers[host].saved.clone(),
        });
        let process = Process {
            threads: hosts.map(|(thread, part)| self.event_thread(host, thread, part)).collect(),
            mailbox,
            shared,
            agent: run_agent(router.clone()).boxed(),
            router,
            root,
            groups,
            boot_count: recovery.boot_count(),
            log: recovery.log,
            is_logging: false,
            idle_turns: 0,
            metadata: None,
            state_jobs: VecDeque::new(),
            held_jobs: Vec::new(),
            was_full: self.servers[host].is_full(),
        };
        Ok((process, endpoint))
    }

    fn settings(&self, host: NodeId, boot_id: u64, choices: &mut Choices) -> Settings {
        let (setup, incarnation) = (&self.setup, self.servers[host].incarnation());
        let group = GroupId::ROOT.0;
        Settings {
            identity: Identity { cluster: CLUSTER, member: host.0, incarnation, group },
            first: self.first_configuration(host),
            witnesses: Some(runtime::INITIAL_MEMBERS),
            raises_boot_count: true,
            addresses: vec![address_of(host)],
            forces_new_cluster: false,
            log: jangada_wal::Options {
                segment_bytes_min: setup.segment_bytes,
                segment_bytes_max: setup.segment_bytes,
                log_bytes_max: setup.log_bytes_max,
                // Half of the processes allocate their spares, and the others write zeros.
                allocate_from_batch_bytes: *choices.pick(&[0, u64::MAX]),
                seed: Some(choices.bits()),
                ..jangada_wal::Options::default()
            },
            member: setup.member,
            level: level(),
            boot_id,
            boots_min: self.boots_min(host),
            seed: choices.bits(),
            now: self.clock_of(host),
        }
    }

    fn start_host(
        &self,
        host: NodeId,
        recovery: &mut Recovery,
        seed: u64,
    ) -> Result<StartedHost<Replica<Directory>>, Box<dyn Error>> {
        let placement = self.setup.placement;
        let directory = Directory::default().into_replica().map_err(|error| error.to_string())?;
        let command_version = self.servers[host].command_version;
        let ranges = Ranges {
            application: self.setup.application.clone(),
            placement,
            command_version,
            observer: self.observer.clone(),
        };
        let groups = Some(GroupsStart {
            factory: Factory::new(ranges, self.servers[host].groups_disk.handle())?,
            found: recovery.log.shared.groups(),
            event_threads: self.setup.event_threads,
            balances_leaders: self.setup.balances_leaders,
            seed,
        });
        Ok(recovery.start_host(directory.with_placement(placement), groups)?)
    }

    fn event_thread(&self, host: NodeId, thread: usize, mut part: Host) -> EventThread {
        part.set_fast_path(self.setup.has_fast_path);
        part.inspect_members();
        EventThread {
            host: Rc::new(RefCell::new(part)),
            waker: self.executor.waker(Sleeper::Thread { host, thread }),
            is_woken: false,
            deadline_us: None,
            steps: 0,
        }
    }
}
