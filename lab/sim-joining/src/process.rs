//! What both kinds of server do: answer visits, run a member beside its watch, and serve a client.

use std::rc::Rc;
use std::sync::Arc;

use jangada::NodeId;
use jangada::identity::StateRecord;
use jangada::raw::{Handle, NodeError};
use jangada_net::TransportLimits;
use jangada_net::handshake::NEWEST_VERSION;
use jangada_ops::backup::BackupAnswer;
use jangada_ops::joining::{
    ExitCause, Joiner, Journal, LocalData, Policy, Start, StopCause, VisitHandler, holds_data,
};
use jangada_ops::life_cycle::{self, Blocker, DataDirectory, Ending};
use jangada_ops::{Application, LeaderCallRouter, LocalMember, Spawn, cluster_tasks};
use jangada_sim::DiskHandle;
use jangada_sim::runtime::executor::{
    Machine, Scope, Spawner, between, first, now_us, one_in, random, sleep_between,
};
use jangada_sim::runtime::network::Listener;
use jangada_sim::runtime::{PeerSettings, SimClock};

use crate::folders::Folders;
use crate::ledger::{Command, Ledger, LedgerApplication};
use crate::member::{self, DISK_WORKS, Running, Settings};
use crate::watch::{SimVisitTransport, host, visits_of};
use crate::world::{Data, Purpose, World, url_of};

/// The pause between two writes of a server's client.
pub(crate) const WRITE_US: (u64, u64) = (1_000, 600_000);

/// For how long after its start a server may not reach its backups.
const SHARE_SILENT_US: (u64, u64) = (0, 8_000_000);

pub(crate) type SimMember = LocalMember<LedgerApplication, SimClock>;

/// A server's process.
pub(crate) struct Process {
    pub(crate) world: Rc<World>,
    pub(crate) machine: Machine,
    pub(crate) joiner: Joiner<SimVisitTransport, SimClock>,
    pub(crate) directory: DataDirectory<Folders>,
    /// Until when the share with the backups does not answer.
    share_returns_us: u64,
    spawner: Spawner,
}

/// A member that has been opened.
pub(crate) struct Opened<A: Application = LedgerApplication> {
    pub(crate) member: LocalMember<A, SimClock>,
    pub(crate) router: LeaderCallRouter,
    running: Running,
    scope: Scope,
}

impl<A: Application> Opened<A> {
    /// The record of the member's own state.
    pub(crate) fn record(&self) -> StateRecord<DiskHandle> {
        self.running.record.clone()
    }
}

impl Process {
    pub(crate) fn new(world: &Rc<World>, spawner: Spawner, policy: Policy) -> Process {
        let machine = spawner.machine;
        let name = world.kind.name(world.at(machine, |server| server.name));
        let handler = Arc::new(VisitHandler::new(name, policy, Journal::default(), SimClock));
        world.at(machine, |server| server.handler = Some(Arc::clone(&handler)));
        let transport = SimVisitTransport { network: Rc::clone(&world.network), spawner };
        let joiner = Joiner::new(handler, transport, SimClock);
        let directory = world.at(machine, |server| {
            server.volume.files.restart();
            server.volume.directory(world.log_place)
        });
        let share_returns_us = now_us() + if one_in(2) { 0 } else { between(SHARE_SILENT_US) };
        Process { world: Rc::clone(world), machine, joiner, directory, share_returns_us, spawner }
    }

    /// Runs the shipped life cycle, until the server exits or the power fails within its directory.
    pub(crate) async fn live<V: life_cycle::Server>(&self, mut server: V) -> Result<(), V::Error> {
        let lived = Box::pin(life_cycle::live(&mut server, &self.joiner, &self.directory)).await;
        lived.map(drop).inspect_err(|_| self.world.checks.count("crashes in the life cycle"))
    }

    /// Keeps the data and serves nobody.
    pub(crate) async fn wait_out(&self, blocker: &Blocker) -> Ending {
        self.joiner.wait_out(blocker, &self.directory).await;
        Ending::Again
    }

    /// The member whose files are in their place. Checks what has become of one that has left it.
    pub(crate) fn look(&self) -> Option<Data> {
        let Process { world, machine, .. } = self;
        let data = self.data()?;
        let files_in = |name| world.at(*machine, |it| it.volume.files_in(name, world.log_place));
        let in_place = files_in("member");
        if in_place == [true; 3] {
            return Some(data);
        }

        let seen =
            || format!("m{machine} has {:?}", world.at(*machine, |it| it.volume.files.entries()));
        world.checks.require(in_place == [false; 3], "a member's files move as a whole", seen);
        if self.holds_data() && !world.at(*machine, |server| server.volume.is_disposable) {
            let is_kept =
                ["member.former", "member.handed-back"].map(files_in).contains(&[true; 3]);
            world.checks.require(is_kept, "files with entries are set aside", seen);
            world.checks.count("set aside");
        }
        world.checks.release(data.id());
        world.at(*machine, |server| server.volume.data = None);
        None
    }

    /// What the backup location shows this server.
    pub(crate) fn backups(&self) -> BackupAnswer {
        match self.world.backups.get() {
            _ if self.is_stranger() => BackupAnswer::Empty,
            Some(_) if now_us() < self.share_returns_us => BackupAnswer::Silent,
            Some(true) => BackupAnswer::Found,
            Some(false) | None => BackupAnswer::Empty,
        }
    }

    /// What this server has although it has no log.
    pub(crate) fn local_data(&self) -> LocalData {
        LocalData {
            has_old_data: self.directory.has_former(),
            backups: self.backups(),
            never_starts_empty: self.world.never_starts_empty.get() && !self.is_stranger(),
            ..LocalData::default()
        }
    }

    fn is_stranger(&self) -> bool {
        self.world.at(self.machine, |server| server.purpose == Purpose::Stranger)
    }

    /// Answers visits until the result is dropped.
    pub(crate) fn receive_visits(&self) -> Rc<Listener> {
        let transport =
            SimVisitTransport { network: Rc::clone(&self.world.network), spawner: self.spawner };
        transport.receive_visits(&url_of(self.machine), self.joiner.visit_handler())
    }

    pub(crate) fn data(&self) -> Option<Data> {
        self.world.at(self.machine, |server| server.volume.data.clone())
    }

    /// Gives this server the files of a new member.
    pub(crate) fn create(&self, data: Data) {
        self.world.checks.admitted(&self.world, self.machine, &data);
        self.world.at(self.machine, |server| server.volume.create(data, self.world.log_place));
    }

    /// Whether this server has a log that holds data.
    pub(crate) fn holds_data(&self) -> bool {
        self.data().is_some_and(|data| holds_data(&data.disk.handle()).expect(DISK_WORKS))
    }

    /// The settings of the member that has this `data`.
    pub(crate) fn settings(&self, data: &Data, start: Start) -> Settings {
        Settings {
            cluster: start.cluster,
            id: NodeId(start.member),
            advertised: start.advertised,
            peers: PeerSettings {
                listens_at: Some(url_of(self.machine)),
                members: start.members,
                initial_cluster_state: start.initial_cluster_state,
                seeds: start.seeds,
                key: Arc::clone(&data.key),
                peer_keys: start.peer_keys,
                wire: NEWEST_VERSION,
                limits: TransportLimits::default(),
            },
            options: self.world.options,
            witnesses: None,
            visits: Some(visits_of(&self.joiner)),
        }
    }

    pub(crate) fn open(&self, data: &Data, settings: Settings) -> Result<Opened, NodeError> {
        let (ledger, kind) = (Ledger::default(), self.world.kind);
        let application = |handle| LedgerApplication { ledger: ledger.clone(), handle, kind };
        let opened = self.open_with(data, settings, ledger.clone(), application)?;
        self.world.at(self.machine, |it| it.member = Some((opened.member.clone(), now_us())));
        Ok(opened)
    }

    /// Opens a member with any state machine.
    pub(crate) fn open_with<A: Application>(
        &self,
        data: &Data,
        settings: Settings,
        state_machine: A::Machine,
        application: impl FnOnce(Handle<A::Machine>) -> A,
    ) -> Result<Opened<A>, NodeError> {
        let (world, machine, cluster_id) = (Rc::clone(&self.world), self.machine, settings.cluster);
        let place = (&self.world.network, machine, &data.disk);
        let rolled_back = move |reporter| world.checks.rolled_back(&world, machine, reporter);
        let (running, handle) = member::open(settings, place, state_machine, rolled_back)?;
        tracing::info!(member = %data.id(), cluster = format!("{cluster_id:x}"), "opened the log");
        let application = application(handle.clone());
        let member = host(&self.joiner, cluster_id, (application, handle), self.world.options);
        let (router, scope) = (LeaderCallRouter::default(), Scope::on(machine));
        Ok(Opened { member, router, running, scope })
    }

    /// Runs a member until it must stop. `duties` begin once it has passed its check at the start.
    pub(crate) async fn run<A: Application>(
        &self,
        opened: Opened<A>,
        duties: impl Future<Output = ExitCause>,
    ) -> ExitCause {
        let Opened { member, mut router, mut running, scope } = opened;
        let spawner = scope.spawner();
        let spawn: Spawn = Rc::new(move |task| {
            spawner.spawn(task);
        });
        cluster_tasks(&member, &SimClock, &spawn, &mut router).into_iter().for_each(&*spawn);
        spawn(router.into_task(member.handle().clone(), Rc::clone(&spawn)));
        let stopped = async { ExitCause::Node(NodeError::Ended(running.run().await)) };
        let watched = async { ExitCause::Server(self.joiner.watch(&member).await) };
        let served = async {
            match self.joiner.check_start(&member).await {
                Ok(()) => duties.await,
                Err(stop_cause) => ExitCause::Server(stop_cause),
            }
        };
        first(stopped, first(watched, served)).await
    }

    /// Checks why a member has ended, and closes its files.
    pub(crate) fn close(&self, cause: &ExitCause) {
        self.world.checks.ended(&self.world, self.machine, cause);
        self.close_files(cause);
    }

    pub(crate) fn close_files(&self, cause: &ExitCause) {
        self.world.at(self.machine, |server| {
            server.volume.is_disposable =
                matches!(cause, ExitCause::Server(StopCause::Abandoned | StopCause::Unreached));
            server.volume.data.iter().for_each(|data| data.disk.kill_process());
            (server.member, server.seat.member, server.serves) = (None, None, false);
        });
    }

    /// Takes writes for ever. The first comes at once, like that of a client which has been
    /// waiting.
    pub(crate) async fn serve<T>(&self, member: &SimMember) -> T {
        self.world.at(self.machine, |server| server.serves = true);
        self.joiner.visit_handler().set_serving();
        loop {
            if self.world.at(self.machine, |server| server.purpose != Purpose::Copy)
                && let Some(length) = propose(member, &Command::Write(random())).await
            {
                self.world.checks.acknowledged(&self.world, self.machine, member, length);
            }
            sleep_between(WRITE_US).await;
        }
    }
}

/// The reply to a command; `None` if it is not known to be applied.
pub(crate) async fn propose(member: &SimMember, command: &Command) -> Option<usize> {
    let (buffer, version) = command.encode();
    member.propose_and_wait(buffer, version).await.ok()
}
