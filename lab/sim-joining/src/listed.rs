//! What `jangada server` does in its life cycle if its flags list the initial members.
//!
//! The IDs follow from the flags, as in etcd, so a server that has lost its disk returns under the
//! same ones.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use jangada::NodeId;
use jangada::raw::{InitialClusterState, Witnesses};
use jangada_net::{MemberInfo, MemberList};
use jangada_ops::joining::{ExitCause, IfRemoved, Policy, Start};
use jangada_ops::life_cycle::{self, Ending, Found, Phase};
use jangada_sim::runtime::executor::{Machine, Spawner, first};

use crate::process::Process;
use crate::world::{Data, World, url_of};

/// The ID that follows from the flags of the initial members.
pub(crate) const CLUSTER: u64 = 0xc1;

pub(crate) fn member_id(machine: Machine) -> NodeId {
    NodeId(0x100 + machine)
}

/// Runs a server until it exits.
pub(crate) async fn run(world: &Rc<World>, spawner: Spawner) {
    let process = Process::new(world, spawner, Policy::default());
    let _ = process.live(Life(&process)).await;
}

struct Life<'a>(&'a Process);

impl life_cycle::Server for Life<'_> {
    type Error = io::Error;

    fn look(&mut self) -> io::Result<Found> {
        let has_data = self.0.look().is_some() && self.0.holds_data();
        Ok(if has_data { Found::Member } else { Found::Nothing })
    }

    fn holds_data(&mut self) -> io::Result<bool> {
        Ok(self.0.holds_data())
    }

    fn if_removed(&mut self) -> IfRemoved {
        IfRemoved::Exit
    }

    async fn run(&mut self, phase: Phase) -> io::Result<Ending> {
        if let Phase::Blocked(blocker) = phase {
            return Ok(self.0.wait_out(&blocker).await);
        }
        let cause = run_member(self.0).await?;
        tracing::info!("the member ends: {cause:?}");
        self.0.close_files(&cause);
        Ok(Ending::Member(cause))
    }
}

/// Returns why the member has ended.
async fn run_member(process: &Process) -> io::Result<ExitCause> {
    let Process { world, machine, joiner, directory, .. } = process;
    let file = world.at(*machine, |server| server.file.clone());
    let listed = |at: &Machine| MemberInfo {
        id: member_id(*at),
        is_voter: true,
        addresses: vec![url_of(*at)],
    };
    let members = file.list.values().map(listed).collect();
    let member = Some(member_id(*machine));
    let list = MemberList { cluster: CLUSTER, member, members, ..MemberList::default() };
    let mut start = Start::admitted(&list).expect("the flags list this server");
    if !file.joins {
        start.initial_cluster_state = InitialClusterState::Bootstrap;
    }

    let data = process.data().unwrap_or_else(|| {
        let data = Data::new(list, None);
        world.at(*machine, |server| server.volume.create(data.clone(), world.log_place));
        data
    });
    let mut settings = process.settings(&data, start);
    settings.witnesses = Some(Witnesses { needs_consent: true, ..Witnesses::default() });
    let opened = match process.open(&data, settings) {
        Ok(opened) => opened,
        Err(error) => return Ok(error.into()),
    };

    let member = &opened.member.clone();
    let witnessing = async {
        let names = BTreeMap::new();
        joiner
            .consent_to_first_start((member.handle(), &names), directory, || process.backups())
            .await?;
        match joiner.report_claims(member.handle()).await {}
    };
    let running = async {
        Ok(match Box::pin(process.run(opened, process.serve(member))).await {
            ExitCause::Node(error) => ExitCause::of_stopped(error, &member.handle().status()),
            cause @ ExitCause::Server(_) => cause,
        })
    };
    first(witnessing, running).await
}
