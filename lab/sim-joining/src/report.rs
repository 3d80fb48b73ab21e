//! Runs a world to its end, and describes its servers if it fails.

use std::rc::Rc;

use jangada::NodeId;
use jangada_sim::run::tasks::{Servers, run_tasks};
use jangada_sim::runtime::executor::{Machine, Scope, Spawner};
use jangada_sim::{Failure, Held, Plan};

use crate::operator::Operator;
use crate::world::{Kind, Server, World};
use crate::{declared, ensemble, listed, losses, moving};

/// How many times longer than planned the operator works. Each step takes several seconds.
const DURATION_TIMES: u64 = 12;

pub(crate) fn run(plan: &Plan, kind: Kind) -> Result<Held, Box<Failure>> {
    let (size, until_us) = (plan.members, DURATION_TIMES * plan.duration_us);
    run_with(plan, kind, async move |world| match kind {
        Kind::Declared | Kind::Ensemble => Operator::run(world, size, until_us).await,
        Kind::Listed => losses::run(world, size, until_us).await,
        Kind::Move => moving::operator::run(world, size).await,
    })
}

/// Runs a world until its `operator` has finished.
pub(crate) fn run_with(
    plan: &Plan,
    kind: Kind,
    operator: impl AsyncFnOnce(Rc<World>) + 'static,
) -> Result<Held, Box<Failure>> {
    run_tasks(plan, |judge| {
        let world = World::new(plan, kind, judge.clone());
        judge.observe(world.clone());
        let supervisor = Scope::on(0);
        supervisor.spawn(Rc::clone(&world).supervise(live));
        async move {
            operator(world).await;
            drop(supervisor);
        }
    })
}

async fn live(world: &Rc<World>, spawner: Spawner) {
    match world.kind {
        Kind::Declared => declared::run(world, spawner).await,
        Kind::Listed => listed::run(world, spawner).await,
        Kind::Ensemble => ensemble::run(world, spawner).await,
        Kind::Move => moving::server::run(world, spawner).await,
    }
}

impl Servers for World {
    fn describe(&self) -> String {
        self.each(describe).concat()
    }

    fn close(&self) {
        self.drop_servers();
    }
}

fn describe(machine: Machine, server: &Server) -> Option<String> {
    let status = server.member.as_ref().map(|(member, _)| member.handle().status());
    let status = status.or(server.seat.member.as_ref().map(|member| member.handle().status()));
    let state = match (status, &server.handler) {
        (Some(status), _) => {
            let names = |ids: &[NodeId]| ids.iter().map(NodeId::to_string).collect::<Vec<_>>();
            format!(
                "member {}, {:?} in term {}, applied #{} of #{}, voters {:?}, learners {:?}, \
                 recovering: {}, serves: {}",
                status.id,
                status.soft_state.role,
                status.soft_state.term,
                status.applied_state.applied.index,
                status.last,
                names(&status.configuration.voters),
                names(&status.configuration.learners),
                status.is_recovering,
                server.serves,
            )
        }
        (None, Some(handler)) => handler.reason(),
        (None, None) => "down".to_owned(),
    };
    let Server { name, file, .. } = server;
    server.is_enabled.then(|| format!("  m{machine}: server {name} of {:?}: {state}\n", file.list))
}
