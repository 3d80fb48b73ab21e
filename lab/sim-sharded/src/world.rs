//! The simulated hosts, and the events that happen to them.
//!
//! 1. Only the events of the queue and the transports' tasks change the world, in the order of
//!    their times.
//! 2. The first violation ends the run. The [`Checker`] keeps it, so no other part passes it on.
//! 3. Delays, the network, faults and the load each have a random sequence of their own. When the
//!    shrinker leaves out a fault, the rest of the run thus changes as little as possible.

use std::ops::{Index, IndexMut};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};

use jangada::driver::{Job, SnapshotWork};
use jangada::{GroupId, NodeId};
use jangada_shards::driver::Response;
use jangada_shards::{Client, Error};
use jangada_sim::fault_injector::FaultInjector;
use jangada_sim::runtime::Transports;
use jangada_sim::runtime::network::{Network, Timing};
use jangada_sim::world::cluster_time::TimeChecker;
use jangada_sim::world::queue::Queue;
use jangada_sim::{Bounds, Choices, FaultCounts};
use tokio::sync::oneshot;

use crate::backups::{BACKUP_US, Backup};
use crate::calls::Parcel;
use crate::chaos::Damage;
use crate::checker::Checker;
use crate::executor::{Executor, Slot};
use crate::joining::ADD_US;
use crate::journal::{Journal, Subject};
use crate::machine::{Observation, Observed};
use crate::model::{Existence, Model, SHARDS};
use crate::process::{Death, Server};
use crate::setup::Setup;
use crate::timeliness::CutOffSince;

/// The labels of the world's random sequences (rule 3).
const TIMING_LABEL: u64 = 1;
const NETWORK_LABEL: u64 = 2;
const CHAOS_LABEL: u64 = 3;
const LOAD_LABEL: u64 = 4;

/// The time within which the hosts first start. Pairs give the lowest and the highest value.
const FIRST_START_US: (u64, u64) = (0, 50_000);

/// How long a script waits for anything. It covers several request timeouts.
const PATIENCE_US: u64 = 30_000_000;

/// The run has ended with a violation, which the [`Checker`] holds.
pub(crate) struct Stopped;

pub(crate) enum Event {
    /// It waits while the process is paused, and is dropped if the process has ended.
    Process {
        host: NodeId,
        boot: u64,
        event: ProcessEvent,
    },
    Start(NodeId),
    /// Draws the faults of the next period, and runs the periodic checks.
    Period,
    Heal,
    /// A full disk has space again.
    Freed(NodeId),
    /// A client begins a request.
    Request,
    /// A client creates or deletes a shard, unless another change has begun since this count.
    ChangeShard {
        shard: usize,
        goal: Existence,
        changes: u64,
    },
    /// A client backs a shard up.
    BackUp,
    /// The pause of a client or a router ends.
    Timer(oneshot::Sender<()>),
    /// A response arrives, or its connection breaks.
    Responded(oneshot::Sender<Response>, Option<Box<Response>>),
    /// The operator begins an operation.
    Operate,
    /// The operator adds the host that is not an initial host.
    AddHost,
    /// Hosts may be lost for good, while a range changes that is on these.
    Lose(Vec<NodeId>),
    /// The operator makes its calls for the hosts that leave.
    Depart,
    /// The operator splits a group that it has just begun to move.
    Split {
        host: NodeId,
        group: GroupId,
    },
}

pub(crate) enum ProcessEvent {
    /// An event thread was woken.
    Step {
        thread: usize,
    },
    /// The deadline that an event thread has set for this time has come.
    Deadline {
        thread: usize,
        at_us: u64,
    },
    /// The log thread has served its first requests.
    LogTurn,
    /// A segment has been preallocated.
    Prepared,
    /// A worker completes a job.
    Job(Job),
    /// The snapshot thread does one piece of the root member's work.
    SnapshotWork(Box<SnapshotWork>),
    /// The root member's oldest job on its saved states completes.
    StateJob,
    /// A request arrives.
    Called(Box<Parcel>),
    /// The agent is polled.
    Tick,
    Crash,
    /// The process ends, because its host was removed.
    Retire,
}

/// All hosts, indexed by their IDs, which count from 1. Those that are gone are not iterated.
pub(crate) struct Servers(Vec<Server>);

impl Servers {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Server> {
        self.0.iter().filter(|server| !server.is_gone)
    }

    pub(crate) fn ids(&self) -> Vec<NodeId> {
        self.iter().map(|server| server.id).collect()
    }

    /// The highest ID that any host has had.
    pub(crate) fn last_id(&self) -> NodeId {
        NodeId(self.0.len() as u64)
    }

    /// Adds an empty machine with the next ID.
    pub(crate) fn add(&mut self) -> &mut Server {
        let host = NodeId(self.last_id().0 + 1);
        self.0.push(Server::new(host));
        &mut self[host]
    }
}

impl Index<NodeId> for Servers {
    type Output = Server;

    fn index(&self, host: NodeId) -> &Server {
        &self.0[host.0 as usize - 1]
    }
}

impl IndexMut<NodeId> for Servers {
    fn index_mut(&mut self, host: NodeId) -> &mut Server {
        &mut self.0[host.0 as usize - 1]
    }
}

pub(crate) struct World {
    pub(crate) setup: Setup,
    timing: Choices,
    pub(crate) network_choices: Choices,
    pub(crate) chaos: Choices,
    pub(crate) load: Choices,
    pub(crate) injector: FaultInjector,
    /// The faults that have taken effect.
    pub(crate) faults: FaultCounts,
    pub(crate) queue: Queue<Event>,
    pub(crate) network: Rc<Network>,
    pub(crate) transports: Transports,
    pub(crate) servers: Servers,
    pub(crate) executor: Executor,
    pub(crate) clients: Vec<Client<Observed>>,
    /// The time, for clients and routers.
    pub(crate) clock_us: Arc<AtomicU64>,
    pub(crate) model: Model,
    /// The requests that have received a result.
    pub(crate) answered: u64,
    /// For each shard, how many calls have begun to create or to delete it.
    pub(crate) changes: [u64; SHARDS.len()],
    /// The newest backup of any shard.
    pub(crate) backup: Option<Rc<Backup>>,
    /// For each shard that is being restored: its backup.
    pub(crate) restores: [Option<Rc<Backup>>; SHARDS.len()],
    /// The hosts that the operator has set out to drain or to remove, or that are lost.
    pub(crate) leaving: Vec<NodeId>,
    /// Whether the operator has calls left to make for those hosts, and why the last has failed.
    pub(crate) is_departing: bool,
    /// Whether the operator's last call of `force_ranges` has succeeded.
    pub(crate) has_recovered: bool,
    pub(crate) last_refusal: Option<Error>,
    pub(crate) checker: Checker,
    pub(crate) time_checker: TimeChecker,
    pub(crate) cut_off_since: CutOffSince,
    /// When the last fault that leaves a host half alive is over.
    pub(crate) impaired_until_us: u64,
    pub(crate) journal: Journal,
    pub(crate) bounds: Bounds,
    /// What has happened to the one disk that may lose durable data in this run.
    pub(crate) damage: Option<Damage>,
    /// The highest command version that all hosts have had installed at the same time.
    pub(crate) common_version: u16,
    /// Whether the faults, the clients and the operator have stopped.
    pub(crate) is_calm: bool,
    /// Whether the agents run. A script acts alone until the calm phase.
    pub(crate) has_agents: bool,
    /// Takes what the state machines apply to `observations`.
    pub(crate) observer: Sender<Observation>,
    observations: Receiver<Observation>,
}

impl World {
    /// The hosts start shortly after time 0.
    pub(crate) fn new(setup: Setup) -> World {
        let hosts: Vec<NodeId> = (1..=setup.hosts).map(NodeId).collect();
        let (observer, observations) = mpsc::channel();
        let choices = &setup.choices;
        let timing = if setup.has_jitter { Timing::BRISK } else { Timing::BRISK.without_jitter() };
        let network = Network::new(timing);
        let mut world = World {
            timing: choices.apart(TIMING_LABEL),
            network_choices: choices.apart(NETWORK_LABEL),
            chaos: choices.apart(CHAOS_LABEL),
            load: choices.apart(LOAD_LABEL),
            injector: FaultInjector::new(setup.rates.clone(), setup.suppressed.clone(), choices),
            faults: FaultCounts::default(),
            queue: Queue::new(),
            transports: Transports::new(&network, choices),
            network,
            servers: Servers(hosts.iter().copied().map(Server::new).collect()),
            executor: Executor::new(),
            clients: Vec::new(),
            clock_us: Arc::default(),
            model: Model::new(setup.application.clone()),
            answered: 0,
            changes: Default::default(),
            backup: None,
            restores: Default::default(),
            leaving: Vec::new(),
            is_departing: false,
            has_recovered: false,
            last_refusal: None,
            checker: Checker::default(),
            time_checker: TimeChecker::default(),
            cut_off_since: CutOffSince::new(),
            impaired_until_us: 0,
            journal: Journal::new(setup.keeps_lines),
            bounds: Bounds::default(),
            damage: None,
            common_version: 1,
            is_calm: false,
            has_agents: false,
            observer,
            observations,
            setup,
        };
        for host in hosts {
            world.schedule(FIRST_START_US, Event::Start(host));
        }
        world.queue.push(0, Event::Period);
        world.clients = (0..world.setup.clients).map(|_| world.new_client()).collect();
        world
    }

    pub(crate) fn now_us(&self) -> u64 {
        self.queue.now_us()
    }

    /// Starts the agents, the clients and the operator.
    pub(crate) fn start_load(&mut self) {
        self.has_agents = true;
        (0..SHARDS.len()).for_each(|shard| self.change_shard(shard, Existence::Present));
        self.queue.push(0, Event::Request);
        self.queue.push(0, Event::Operate);
        self.schedule(ADD_US, Event::AddHost);
        self.schedule(BACKUP_US, Event::BackUp);
    }

    pub(crate) fn run_for(&mut self, duration_us: u64) -> Result<(), Stopped> {
        let end_us = self.now_us() + duration_us;
        while self.advance(end_us)? {}
        Ok(())
    }

    /// Runs until `is_reached` holds, which `what` describes. It is a violation if it never does.
    pub(crate) fn run_until(
        &mut self,
        what: &str,
        is_reached: &dyn Fn(&World) -> bool,
    ) -> Result<(), Stopped> {
        let end_us = self.now_us() + PATIENCE_US;
        while !is_reached(self) {
            if !self.advance(end_us)? {
                let seen = format!("after {PATIENCE_US} us it does not hold that {what}");
                return Err(self.checker.fail(None, "work finishes without faults", seen));
            }
        }
        Ok(())
    }

    /// Runs until a task has finished, and returns its output.
    pub(crate) fn wait<T>(&mut self, what: &str, slot: &Slot<T>) -> Result<T, Stopped> {
        self.run_until(&format!("{what} has finished"), &|_| slot.borrow().is_some())?;
        Ok(slot.take().expect("the task has finished"))
    }

    /// Draws a delay from a range.
    pub(crate) fn delay_us(&mut self, (low, high): (u64, u64)) -> u64 {
        if self.setup.has_jitter { self.timing.between(low, high) } else { low.midpoint(high) }
    }

    pub(crate) fn schedule(&mut self, after_us: (u64, u64), event: Event) {
        let at_us = self.now_us() + self.delay_us(after_us);
        self.queue.push(at_us, event);
    }

    /// Schedules an event for a host's current process.
    pub(crate) fn schedule_on(&mut self, host: NodeId, after_us: (u64, u64), event: ProcessEvent) {
        let boot = self.servers[host].boot;
        self.schedule(after_us, Event::Process { host, boot, event });
    }

    /// Carries out the next event if it is due by `end_us`. Returns false if none is.
    fn advance(&mut self, end_us: u64) -> Result<bool, Stopped> {
        // A script may have woken something since the last event.
        self.run_wakeups();
        let transports_us = self.transports.next_us().filter(|due_us| *due_us <= end_us);
        let event = self.queue.pop_until(transports_us.unwrap_or(end_us));
        self.journal.now_us = self.now_us();
        self.clock_us.store(self.now_us(), Ordering::Relaxed);
        let is_due = event.is_some() || transports_us.is_some();
        match event {
            Some(event) => self.carry_out(event),
            None => self.run_transports(),
        }
        while let Ok(observation) = self.observations.try_recv() {
            self.observe(observation);
        }
        self.run_wakeups();
        if self.checker.finding.is_some() { Err(Stopped) } else { Ok(is_due) }
    }

    /// Passes what a state machine has done to the model. A suspended range applies the rest of its
    /// log to a state that has gone back, so the model follows it only when it resumes.
    fn observe(&mut self, observation: Observation) {
        match observation {
            Observation::Applied(applied) => {
                let (group, origin) = (applied.group, self.checker.origin(applied.group));
                self.checker.list(group);
                if self.model.record(&applied, origin)
                    && !self.checker.is_suspended(group)
                    && let Err(violation) = self.model.apply(&applied, origin)
                {
                    self.checker.fail(Some(group), violation.invariant, violation.seen);
                }
            }
            Observation::Kept { group, index, span, history } => {
                if self.checker.kept(group, index, &span) {
                    let subject = Subject { host: None, group: Some(group) };
                    self.journal.note(subject, format_args!("resumes with {span:?}"));
                    self.model.resume(self.checker.origin(group), span, history);
                }
            }
        }
    }

    fn carry_out(&mut self, event: Event) {
        match event {
            Event::Process { host, boot, event } => self.process_event(host, boot, event),
            Event::Start(host) => self.start(host),
            Event::Period => self.run_period(),
            Event::Heal => self.heal(),
            Event::Freed(host) => self.servers[host].free_disks(),
            Event::Request => self.begin_random_request(),
            Event::ChangeShard { shard, goal, changes } => {
                let is_begun = self.model.existence(shard) == Existence::Unknown;
                if changes == self.changes[shard] && (is_begun || !self.is_calm) {
                    self.change_shard(shard, goal);
                }
            }
            Event::BackUp => self.back_up(),
            Event::Timer(alarm) => drop(alarm.send(())),
            Event::Responded(responder, Some(response)) => drop(responder.send(*response)),
            Event::Responded(responder, None) => drop(responder),
            Event::Operate => self.operate(),
            Event::AddHost => self.add_host(),
            Event::Lose(hosts) => self.lose_some(hosts),
            Event::Depart => self.depart(),
            Event::Split { host, group } => self.split_anywhere(host, group),
        }
    }

    fn process_event(&mut self, host: NodeId, boot: u64, event: ProcessEvent) {
        let server = &self.servers[host];
        if server.boot != boot {
            return;
        }
        if self.now_us() < server.paused_until_us {
            return self.queue.push(server.paused_until_us, Event::Process { host, boot, event });
        }
        self.journal.chain(host.0);
        match event {
            ProcessEvent::Step { thread } => self.woken(host, thread),
            ProcessEvent::Deadline { thread, at_us } => self.deadline(host, thread, at_us),
            ProcessEvent::LogTurn => self.log_turn(host),
            ProcessEvent::Prepared => self.prepared(host),
            ProcessEvent::Job(job) => self.complete_job(host, job),
            ProcessEvent::SnapshotWork(work) => self.snapshot_turn(host, work),
            ProcessEvent::StateJob => self.complete_state_job(host),
            ProcessEvent::Called(parcel) => self.serve(*parcel),
            ProcessEvent::Tick => self.tick(host),
            ProcessEvent::Crash => self.crash(host),
            ProcessEvent::Retire => self.retire(host, Death::Killed),
        }
        if self.servers[host].has_dead_disk() {
            self.journal.note(host, format_args!("crashes within a disk operation"));
            self.crash(host);
        }
    }
}
