//! What `jangada server` does in its life cycle, with `--initial-cluster-state auto`.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join;
use jangada::NodeId;
use jangada::identity::{LogStatus, StateRecord};
use jangada::raw::{InitialClusterState, MemberAddress};
use jangada_net::{MemberInfo, MemberList};
use jangada_ops::Cluster;
use jangada_ops::joining::{
    Arrival, Declaration, Declared, ExitCause, IfRemoved, Policy, Start, forget_joined_members,
    reconciler,
};
use jangada_ops::life_cycle::{self, Ending, Found, Phase};
use jangada_sim::runtime::executor::{Spawner, first, random, sleep};

use crate::ledger::Command;
use crate::member::DISK_WORKS;
use crate::process::{Process, SimMember, propose};
use crate::watch::FILE_INTERVAL;
use crate::world::{Data, World, url_of};

/// The pause before a member publishes its name again.
const PUBLISH_RETRY: Duration = Duration::from_millis(500);

/// Runs a server until it exits.
pub(crate) async fn run(world: &Rc<World>, spawner: Spawner) {
    let process = Process::new(world, spawner, Policy::default());
    let _visits = process.receive_visits();
    let follow_file = async {
        loop {
            read_file(&process);
            sleep(FILE_INTERVAL).await;
        }
    };
    let _ = first(follow_file, process.live(Life(&process))).await;
}

/// Declares the servers in the file. Returns this server's own line.
fn read_file(process: &Process) -> Option<Declared> {
    let Process { world, machine, joiner, .. } = process;
    let declared = world.at(*machine, |server| server.file.list.clone()).into_iter();
    let declared = declared.map(|(name, machine)| Declared {
        name: world.kind.name(name),
        peer_urls: vec![url_of(machine)],
        ..Declared::default()
    });
    joiner.visit_handler().declare(Declaration(declared.collect()));
    joiner.visit_handler().declaration().named(joiner.visit_handler().name()).cloned()
}

struct Life<'a>(&'a Process);

impl life_cycle::Server for Life<'_> {
    type Error = io::Error;

    fn look(&mut self) -> io::Result<Found> {
        Ok(match self.0.look() {
            Some(_) if self.0.holds_data() => Found::Member,
            Some(_) => Found::Leftovers,
            None => Found::Nothing,
        })
    }

    fn holds_data(&mut self) -> io::Result<bool> {
        Ok(self.0.holds_data())
    }

    fn if_removed(&mut self) -> IfRemoved {
        if read_file(self.0).is_some() { IfRemoved::Rejoin } else { IfRemoved::Exit }
    }

    async fn run(&mut self, phase: Phase) -> io::Result<Ending> {
        let process = self.0;
        let (start, received) = match phase {
            Phase::Blocked(blocker) => return Ok(process.wait_out(&blocker).await),
            Phase::Member => (restart(process), None),
            Phase::Newcomer => wait(process).await,
        };
        let cause = run_member(process, start, received).await;
        process.close(&cause);
        Ok(Ending::Member(cause))
    }
}

/// Waits as a newcomer, and creates the files of its member. Also returns the member list of its
/// admission, unless it bootstraps the cluster.
async fn wait(process: &Process) -> (Start, Option<MemberList>) {
    let Process { world, machine, joiner, .. } = process;
    process.look();
    match joiner.wait(|| process.local_data()).await.expect("the simulator has random numbers") {
        Arrival::Admitted(admission) => {
            let start = Start::admitted(&admission.members).expect("the list has its member");
            process.create(Data::new(admission.members.clone(), None));
            (start, Some(admission.members))
        }
        Arrival::Bootstrap(census) => {
            world.checks.bootstraps(world, *machine, &census);
            joiner.visit_handler().set_began_empty();
            let own = MemberInfo {
                id: NodeId(random()),
                is_voter: true,
                addresses: vec![url_of(*machine)],
            };
            let (cluster, member, members) = (random(), Some(own.id), vec![own]);
            let list = MemberList { cluster, member, members, ..MemberList::default() };
            let mut start = Start::admitted(&list).expect("the list has its member");
            start.initial_cluster_state = InitialClusterState::Bootstrap;
            process.create(Data::new(list, None));
            (start, None)
        }
    }
}

/// What the IDs in its log and the declared servers tell a member that has run before.
fn restart(process: &Process) -> Start {
    let data = process.data().expect("the server has data");
    let own = read_file(process);
    let advertised = own.map_or_else(|| vec![url_of(process.machine)], |own| own.peer_urls);
    let Declaration(servers) = process.joiner.visit_handler().declaration();
    Start {
        cluster: data.members.cluster,
        member: data.id().0,
        members: vec![MemberAddress { id: data.id(), addresses: advertised.clone() }],
        seeds: servers.into_iter().flat_map(|server| server.peer_urls).collect(),
        advertised,
        initial_cluster_state: InitialClusterState::Join,
        peer_keys: BTreeMap::new(),
    }
}

/// Returns why the member has ended.
async fn run_member(
    process: &Process,
    mut start: Start,
    received: Option<MemberList>,
) -> ExitCause {
    let data = process.data().expect("the server has data by now");
    let log = if process.holds_data() { LogStatus::Present } else { LogStatus::Absent };
    let record = StateRecord::open(data.disk.handle(), log).expect(DISK_WORKS);
    start.keep_joined_members(&record, received).expect(DISK_WORKS);

    let settings = process.settings(&data, start);
    let mut opened = match process.open(&data, settings) {
        Ok(opened) => opened,
        Err(error) => return error.into(),
    };
    let member = &opened.member.clone();
    let record = opened.record();
    let reconciler = reconciler(member, process.joiner.clone(), &mut opened.router);
    let serving = async {
        let publish_name = async || {
            publish(process, member, false).await;
        };
        process.joiner.wait_until_shared(member, publish_name).await;
        let publishing = async {
            while !publish(process, member, true).await {
                sleep(PUBLISH_RETRY).await;
            }
            forget_joined_members(member.clone(), record).await;
        };
        join(process.serve(member), publishing).await.0
    };
    process.run(opened, async { join(serving, reconciler).await.0 }).await
}

async fn publish(process: &Process, member: &SimMember, serves: bool) -> bool {
    let name = process.joiner.visit_handler().name().to_owned();
    let command = Command::Publish { member: member.status().member_id, name, serves };
    member.read_barrier().await.is_ok() && propose(member, &command).await.is_some()
}
