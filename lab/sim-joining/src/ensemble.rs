//! What `jangada zookeeper` does in its life cycle, as in its modules `server` and `member::tasks`.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join;
use jangada_ops::joining::{Arrival, ExitCause, IfRemoved};
use jangada_ops::life_cycle::{self, Ending, Found, Phase};
use jangada_sim::runtime::SimClock;
use jangada_sim::runtime::executor::{Spawner, first, sleep};
use jangada_sim::runtime::network::Listener;
use jangada_zookeeper::joining::{
    Ensemble, HasEnsemble, POLICY, Roster, ServerId, Servers, Terms, bootstrap,
};

use crate::ledger::Command;
use crate::member::Settings;
use crate::process::{Process, SimMember, propose};
use crate::watch::SimVisitTransport;
use crate::world::{Data, File, List, World, machine_at};

/// How often a member looks at its ensemble.
const TICK: Duration = Duration::from_millis(100);

pub(crate) struct ZooKeeper {
    pub(crate) process: Process,
    pub(crate) servers: Servers<SimVisitTransport, SimClock>,
    _visits: Option<Rc<Listener>>,
    /// What the files list, or would list if they could be written.
    file: RefCell<File>,
}

/// The lines `server.N` of a list.
pub(crate) fn lines_of(list: &List) -> String {
    list.iter().map(|(name, machine)| format!("server.{name}=m{machine}:2888:3888\n")).collect()
}

fn ensemble_of(File { list, version, .. }: &File) -> Ensemble {
    format!("{}version={version:x}", lines_of(list)).parse().expect("the lines are valid")
}

/// The file that lists `ensemble`.
pub(crate) fn file_of(ensemble: &Ensemble) -> File {
    let text = ensemble.to_string();
    let server = |line: &str| {
        let (name, address) = line.strip_prefix("server.")?.split_once('=')?;
        Some((name.parse().ok()?, machine_at(&format!("http://{address}"))?))
    };
    let version = text.split_once("version=").map(|(_, digits)| u64::from_str_radix(digits, 16));
    let version = version.map_or(0, |version| version.expect("it is hexadecimal"));
    File { list: text.lines().filter_map(server).collect(), version, joins: false }
}

/// Runs a server until it exits.
pub(crate) async fn run(world: &Rc<World>, spawner: Spawner) {
    let server = ZooKeeper::new(world, spawner);
    let _ = server.process.live(&server).await;
}

impl life_cycle::Server for &ZooKeeper {
    type Error = io::Error;

    fn look(&mut self) -> io::Result<Found> {
        Ok(if self.process.look().is_some() { Found::Member } else { Found::Nothing })
    }

    fn holds_data(&mut self) -> io::Result<bool> {
        Ok(self.process.holds_data())
    }

    fn if_removed(&mut self) -> IfRemoved {
        IfRemoved::Rejoin
    }

    async fn run(&mut self, phase: Phase) -> io::Result<Ending> {
        let file = self.listed();
        match phase {
            Phase::Blocked(blocker) => return Ok(self.process.wait_out(&blocker).await),
            Phase::Newcomer => self.wait(&file).await,
            Phase::Member => {}
        }
        let cause = self.run_member(&file).await;
        self.process.close(&cause);
        Ok(Ending::Member(cause))
    }
}

impl ZooKeeper {
    pub(crate) fn new(world: &Rc<World>, spawner: Spawner) -> ZooKeeper {
        let process = Process::new(world, spawner, POLICY);
        let (name, file) = world.at(process.machine, |server| (server.name, server.file.clone()));
        let _visits = (!file.list.is_empty()).then(|| process.receive_visits());
        let (joiner, own, has_reconfig) =
            (process.joiner.clone(), name as ServerId, world.has_reconfig);
        let servers = Servers { joiner, own, has_tls: false, has_reconfig };
        ZooKeeper { process, servers, _visits, file: RefCell::new(file) }
    }

    /// The servers in the file.
    pub(crate) fn listed(&self) -> Ensemble {
        ensemble_of(&self.file.borrow())
    }

    /// Waits as a newcomer, and creates the files of its member.
    async fn wait(&self, file: &Ensemble) {
        let Process { world, machine, joiner, .. } = &self.process;
        self.servers.declare(file);
        let admission = match joiner.wait(|| self.process.local_data()).await {
            Ok(Arrival::Admitted(admission)) => Ok(admission),
            Ok(Arrival::Bootstrap(census)) => {
                world.checks.bootstraps(world, *machine, &census);
                bootstrap(&self.servers, file, &census).await
            }
            Err(error) => Err(error),
        };
        let mut admission = admission.expect("the simulator has random numbers");
        let terms = Terms::take(&mut admission).expect("the terms are valid");
        if !terms.is_initial_member && self.servers.follows_reconfigs(file, &terms.ensemble) {
            self.update_file(&terms.ensemble);
        }
        self.process.create(Data::new(admission.members, Some(terms)));
    }

    /// Declares the servers for a member's start, and returns its settings.
    pub(crate) fn prepare(&self, file: &Ensemble, data: &Data) -> Settings {
        let ZooKeeper { process, servers, .. } = self;
        let terms = data.terms.as_ref().expect("ZooKeeper's servers keep their terms");
        servers.declare_at_start(file, &terms.ensemble);
        let mut settings = process.settings(data, servers.start(file, &data.members, terms));
        settings.visits.take_if(|_| file_of(file).list.is_empty());
        settings
    }

    /// Returns why the member has ended.
    async fn run_member(&self, file: &Ensemble) -> ExitCause {
        let ZooKeeper { process, servers, .. } = self;
        let data = process.data().expect("the server has data by now");
        let terms = data.terms.clone().expect("ZooKeeper's servers keep their terms");
        let opened = match process.open(&data, self.prepare(file, &data)) {
            Ok(opened) => opened,
            Err(error) => return error.into(),
        };
        if terms.is_initial_member {
            process.joiner.visit_handler().set_began_empty();
        }
        let member = &opened.member.clone();
        let serving = async {
            open_tree(member, &terms).await;
            first(process.serve(member), self.follow_ensemble(member, file)).await
        };
        let roster = Roster { member, servers, file };
        let duties = async { join(serving, roster.run()).await.0 };
        let unreached = async { process.joiner.await_failed_admission(member).await.into() };
        first(process.run(opened, duties), unreached).await
    }

    /// Keeps each new ensemble with the member's files. After a reconfig, also declares it.
    async fn follow_ensemble(&self, member: &SimMember, file: &Ensemble) -> ExitCause {
        let Process { world, machine, .. } = &self.process;
        loop {
            sleep(TICK).await;
            let Some((ensemble, zxid)) = member.application().ensemble() else { continue };
            let is_new = world.at(*machine, |server| {
                let terms = server.volume.data.as_mut()?.terms.as_mut()?;
                (zxid > terms.ensemble_zxid.max(0)).then(|| {
                    (terms.ensemble, terms.ensemble_zxid) = (Ensemble::clone(&ensemble), zxid);
                })
            });
            if is_new.is_some() && self.servers.follows_reconfigs(file, &ensemble) {
                self.servers.declare(&ensemble);
                self.update_file(&ensemble);
            }
        }
    }

    fn update_file(&self, ensemble: &Ensemble) {
        let Process { world, machine, .. } = &self.process;
        let mut next = file_of(ensemble);
        next.list.insert(self.servers.own.into(), *machine);
        if ensemble_of(&next).supersedes(&self.listed()) {
            if world.are_files_writable {
                world.at(*machine, |server| server.file = next.clone());
            }
            self.file.replace(next);
        }
    }
}

/// Returns once the cluster has its first tree, which here is only the ensemble.
async fn open_tree(member: &SimMember, terms: &Terms) {
    while member.application().ensemble().is_none() {
        if member.leads_in().is_some() {
            propose(member, &Command::Open(terms.ensemble.clone())).await;
        }
        sleep(TICK).await;
    }
}
