//! The machines, with their files and volumes. A supervisor starts their servers, and faults end
//! them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use jangada::NodeId;
use jangada::raw::Options;
use jangada_net::MemberList;
use jangada_net::handshake::PeerKey;
use jangada_ops::joining::{InitOrder, InitStage, VisitHandler};
use jangada_sim::run::tasks::Judge;
use jangada_sim::runtime::executor::{
    self, Machine, Scope, Spawner, between, inject, now_us, one_in, pick, sleep,
};
use jangada_sim::runtime::network::{Network, Timing};
use jangada_sim::{Fault, Plan, SimDisk};
use jangada_zookeeper::joining::Terms;

use crate::checks::Checks;
use crate::operator::MACHINE_MAX;
use crate::process::SimMember;
use crate::seat::{Seat, Writes};
use crate::volume::{LogPlace, Volume};

/// The interval at which servers are started and checked.
const TICK: Duration = Duration::from_millis(100);

/// Faults are drawn at every so many ticks. A change of the members needs seconds without one.
const TICKS_PER_FAULT: u64 = 4;

/// How long a fault lasts.
const FAULT_US: [(u64, u64); 2] = [(100_000, 1_000_000), (1_000_000, 8_000_000)];

/// Which server runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// `jangada server`, with `--initial-cluster-state auto`.
    Declared,
    /// `jangada server`, whose flags list the initial members, with `new` or `existing`.
    Listed,
    /// `jangada zookeeper`.
    Ensemble,
    /// `jangada zookeeper` on ZooKeeper's files.
    Move,
}

/// The number in a server's name, or in its `myid`.
pub(crate) type Name = u64;

/// The declared servers, each with its machine.
pub(crate) type List = BTreeMap<Name, Machine>;

/// All of a run but its time and its tasks.
pub(crate) struct World {
    pub(crate) kind: Kind,
    pub(crate) options: Options,
    /// ZooKeeper's `reconfigEnabled`.
    pub(crate) has_reconfig: bool,
    /// Whether ZooKeeper's servers may write their own files.
    pub(crate) are_files_writable: bool,
    pub(crate) log_place: LogPlace,
    /// Whether the operator has ruled out an empty ensemble (`db.autocreate=false`).
    pub(crate) never_starts_empty: Cell<bool>,
    /// When the operator has last repeated an order of `jangada init`.
    pub(crate) ordered_us: Cell<Option<u64>>,
    /// Whether the servers have a backup location, and then whether that has a backup.
    pub(crate) backups: Cell<Option<bool>>,
    pub(crate) network: Rc<Network>,
    pub(crate) checks: Checks,
    pub(crate) writes: Writes,
    servers: RefCell<BTreeMap<Machine, Server>>,
    /// When the partition ends.
    heals_us: Cell<u64>,
}

/// A machine and the server on it.
#[derive(Default)]
pub(crate) struct Server {
    pub(crate) name: Name,
    pub(crate) purpose: Purpose,
    pub(crate) file: File,
    pub(crate) volume: Volume,
    /// Whether the supervisor starts it.
    pub(crate) is_enabled: bool,
    pub(crate) down_until_us: u64,
    /// The tasks of its process.
    process: Option<Scope>,
    pub(crate) handler: Option<Arc<VisitHandler>>,
    /// The member that runs, with the time of its start.
    pub(crate) member: Option<(SimMember, u64)>,
    /// Whether that member takes writes.
    pub(crate) serves: bool,
    pub(crate) seat: Seat,
}

/// Why the operator has set a server up.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Purpose {
    #[default]
    Production,
    /// It runs on a copy of a volume, and has no clients.
    Copy,
    /// It is meant to bootstrap a cluster of its own.
    Stranger,
}

/// A server's configuration.
#[derive(Clone, Default, Debug)]
pub(crate) struct File {
    /// Empty for a standalone ZooKeeper.
    pub(crate) list: List,
    /// The version of ZooKeeper's dynamic file.
    pub(crate) version: u64,
    /// Whether a listed server is to join (`existing`).
    pub(crate) joins: bool,
}

/// The files of a member. A clone shares the disk.
#[derive(Clone)]
pub(crate) struct Data {
    pub(crate) disk: SimDisk,
    pub(crate) key: Arc<PeerKey>,
    /// The list in its admission.
    pub(crate) members: MemberList,
    /// What ZooKeeper's server keeps besides.
    pub(crate) terms: Option<Terms>,
    /// Whether its log has been seen with entries.
    pub(crate) has_entries: bool,
    /// Whether it was copied from another volume, or from an earlier time.
    pub(crate) is_image: bool,
}

impl Kind {
    pub(crate) fn name(self, name: Name) -> String {
        match self {
            Kind::Declared | Kind::Listed => format!("s{name}"),
            Kind::Ensemble | Kind::Move => format!("server.{name}"),
        }
    }
}

/// The peer URL of the server on a machine.
pub(crate) fn url_of(machine: Machine) -> String {
    format!("http://m{machine}:2888")
}

/// The machine of a URL such as `http://m3:2888`.
pub(crate) fn machine_at(url: &str) -> Option<Machine> {
    url.strip_prefix("http://m")?.split(':').next()?.parse().ok()
}

impl File {
    pub(crate) fn of(list: List) -> File {
        File { list, ..File::default() }
    }
}

impl Data {
    pub(crate) fn new(members: MemberList, terms: Option<Terms>) -> Data {
        let (disk, key) = (SimDisk::new(), Arc::new(PeerKey::generate()));
        Data { disk, key, members, terms, has_entries: false, is_image: false }
    }

    pub(crate) fn id(&self) -> NodeId {
        self.members.member.expect("an admission names its member")
    }

    /// What a snapshot of the volume holds.
    pub(crate) fn image(&self) -> Data {
        Data { disk: self.disk.durable_copy(), is_image: true, ..self.clone() }
    }
}

impl World {
    pub(crate) fn new(plan: &Plan, kind: Kind, judge: Judge) -> Rc<World> {
        let options = Options {
            // Most members start from a saved state, and many newcomers need a snapshot.
            save_after_bytes: between((1, 16)) << 10,
            trailing_bytes_max: if one_in(2) { 0 } else { 1 << 20 },
            ..Options::default()
        };
        let limits = plan.limits().limits;
        let is_zookeeper = matches!(kind, Kind::Ensemble | Kind::Move);
        Rc::new(World {
            kind,
            options: Options { limits, ..options },
            has_reconfig: is_zookeeper && one_in(2),
            are_files_writable: !one_in(3),
            log_place: if is_zookeeper || one_in(2) {
                LogPlace::Inside
            } else {
                LogPlace::Separate
            },
            never_starts_empty: Cell::new(false),
            ordered_us: Cell::new(None),
            backups: Cell::new(None),
            network: Network::new(Timing::PATIENT),
            checks: Checks::new(judge),
            writes: Writes::default(),
            servers: RefCell::default(),
            heals_us: Cell::new(0),
        })
    }

    /// Gives access to a server. `act` must not end a process.
    pub(crate) fn at<T>(&self, machine: Machine, act: impl FnOnce(&mut Server) -> T) -> T {
        act(self.servers.borrow_mut().entry(machine).or_default())
    }

    /// What `select` makes of each server.
    pub(crate) fn each<T>(&self, select: impl Fn(Machine, &Server) -> Option<T>) -> Vec<T> {
        self.servers.borrow().iter().filter_map(|(at, server)| select(*at, server)).collect()
    }

    /// The member that runs on a machine.
    pub(crate) fn member_on(&self, machine: Machine) -> Option<SimMember> {
        self.at(machine, |server| Some(server.member.clone()?.0))
    }

    /// Repeats the order of `jangada init` to the server on a machine, until its cluster serves or
    /// it refuses.
    pub(crate) async fn init(&self, machine: Machine) {
        let mut has_begun = false;
        loop {
            if let Some(handler) = self.at(machine, |server| server.handler.clone()) {
                self.ordered_us.set(Some(now_us()));
                match handler.receive_order(InitOrder::default()).stage {
                    InitStage::Serving => return,
                    InitStage::Refused if !has_begun => return self.checks.count("refused orders"),
                    InitStage::Begun => has_begun = true,
                    InitStage::Waiting | InitStage::Refused => {}
                }
            }
            sleep(TICK).await;
        }
    }

    /// Takes a backup, if the servers have a location.
    pub(crate) fn back_up(&self) {
        self.backups.update(|backups| backups.map(|_| true));
    }

    /// Whether both machines work, and reach each other.
    pub(crate) fn can_communicate(&self, one: Machine, other: Machine) -> bool {
        let works = |machine| !executor::with(|run| run.is_paused(machine));
        self.network.reaches(NodeId(one), NodeId(other)) && works(one) && works(other)
    }

    /// Ends the process on a machine, if there is one. The supervisor starts it again after
    /// `down_us`, if it is enabled.
    pub(crate) fn kill(&self, machine: Machine, down_us: u64) {
        let process = self.at(machine, |server| {
            server.volume.data.iter().for_each(|data| data.disk.kill_process());
            (server.handler, server.member, server.serves) = (None, None, false);
            server.seat.member = None;
            server.down_until_us = now_us() + down_us;
            server.process.take()
        });
        executor::with(|run| run.pause(machine, 0));
        drop(process);
    }

    /// Stops a server, gives it `volume`, and returns the one that it had.
    pub(crate) fn exchange(&self, machine: Machine, volume: Volume, down_us: u64) -> Volume {
        self.kill(machine, down_us);
        self.at(machine, |server| std::mem::replace(&mut server.volume, volume))
    }

    /// Like [`World::kill`], but the disk also loses writes that were not synced.
    pub(crate) fn lose_power(&self, machine: Machine, down_us: u64) {
        tracing::info!("m{machine} loses power");
        if let Some(data) = self.at(machine, |server| server.volume.data.clone()) {
            executor::with(|run| data.disk.lose_power(&mut run.choices, &mut |_, _| false));
        }
        self.network.set_power(NodeId(machine), false);
        self.kill(machine, down_us);
    }

    /// Ends all faults, and holds further ones back; or lets them happen again.
    pub(crate) fn set_calm(&self, is_calm: bool) {
        executor::with(|run| run.is_calm = is_calm);
        self.heals_us.set(0);
    }

    /// Checks and starts the servers, and injects faults, for ever. `live` runs one until it exits.
    pub(crate) async fn supervise(
        self: Rc<Self>,
        live: impl AsyncFn(&Rc<World>, Spawner) + Copy + 'static,
    ) {
        for tick in (0..TICKS_PER_FAULT).cycle() {
            sleep(TICK).await;
            if tick == 0 {
                self.inject_faults();
            }
            self.checks.observe(&self);
            if now_us() >= self.heals_us.get() && self.network.is_cut() {
                self.network.heal();
                tracing::info!("the network heals");
            }
            let is_due =
                |server: &Server| server.process.is_none() && now_us() >= server.down_until_us;
            for machine in self.each(|machine, server| is_due(server).then_some(machine)) {
                self.network.set_power(NodeId(machine), true);
                if self.at(machine, |server| server.is_enabled) {
                    self.start(machine, live);
                }
            }
        }
    }

    fn start(self: &Rc<Self>, machine: Machine, live: impl AsyncFn(&Rc<World>, Spawner) + 'static) {
        let (scope, world) = (Scope::on(machine), Rc::clone(self));
        let spawner = scope.spawner();
        scope.spawn(async move {
            tracing::info!("starts");
            live(&world, spawner).await;
            tracing::info!("exits");
            world.kill(machine, between(FAULT_US[1]));
        });
        self.at(machine, |server| server.process = Some(scope));
    }

    fn inject_faults(&self) {
        let running = self.each(|machine, server| server.process.as_ref().map(|_| machine));
        let Some(machine) = pick(running.iter().copied()) else { return };
        let lasts_us = between(FAULT_US[usize::from(one_in(2))]);
        self.network.reset_one();
        if inject(Fault::ProcessKilled) {
            tracing::info!("the process on m{machine} is killed");
            self.kill(machine, lasts_us);
        } else if inject(Fault::PowerLost) {
            self.lose_power(machine, lasts_us);
        } else if inject(Fault::ClusterKilled) {
            tracing::info!("all processes are killed");
            running.iter().for_each(|machine| self.kill(*machine, between((0, lasts_us))));
        } else if inject(Fault::Paused) {
            tracing::info!("m{machine} pauses for {lasts_us} us");
            executor::with(|run| run.pause(machine, run.now_us + lasts_us));
        } else if inject(Fault::Partition) {
            let apart: Vec<Machine> =
                running.into_iter().filter(|other| *other == machine || one_in(3)).collect();
            tracing::info!("the machines {apart:?} are cut off");
            self.network.heal();
            for other in (1..=MACHINE_MAX).filter(|other| !apart.contains(other)).map(NodeId) {
                for one in apart.iter().copied().map(NodeId) {
                    self.network.cut(one, other);
                    self.network.cut(other, one);
                }
            }
            self.heals_us.set(now_us() + lasts_us);
        }
    }

    /// Ends all processes, which hold the world.
    pub(crate) fn drop_servers(&self) {
        drop(self.servers.take());
    }
}
