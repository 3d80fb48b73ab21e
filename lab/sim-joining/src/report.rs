//! Runs a world to its end, and reports the result. The timeline of a failure is what the servers
//! have logged, together with the faults and the operator's steps.

use std::cell::Cell;
use std::fmt::Write;
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use jangada::NodeId;
use jangada_sim::fault_injector::FaultInjector;
use jangada_sim::panics::{caught, take_last};
use jangada_sim::runtime::executor::{self, Executor, Machine, Scope, Spawner};
use jangada_sim::world::timeline::{Timeline, Who};
use jangada_sim::{Failure, Held, Plan, Report};
use tracing::field::Field;
use tracing::{Level, Metadata, Subscriber, span};

use crate::operator::Operator;
use crate::world::{Kind, Server, World};
use crate::{HAPPENED, declared, ensemble, moving};

/// How many times longer than planned the operator works. Each step takes several seconds.
const DURATION_TIMES: u64 = 12;

/// The lines of a run, each with its time, its machine, and whether the timeline shows it.
#[derive(Default)]
struct Log(Mutex<Vec<(u64, Machine, bool, String)>>);

/// Takes the findings of a run.
pub struct Judge(Rc<World>);

impl std::fmt::Debug for Judge {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Judge").finish_non_exhaustive()
    }
}

impl Judge {
    /// Counts an event for the table [`HAPPENED`].
    pub fn count(&self, what: &'static str) {
        self.0.checks.count(what);
    }

    /// Ends the run as a failure unless the `invariant` holds.
    pub fn require(&self, holds: bool, invariant: &'static str, seen: impl Fn() -> String) {
        self.0.checks.require(holds, invariant, seen);
    }
}

/// Runs a world that has no servers of this crate, until the task that `main` returns has ended.
///
/// # Errors
/// An invariant is broken, or a task panics.
pub fn run_tasks<F: Future<Output = ()> + 'static>(
    plan: &Plan,
    main: impl FnOnce(Judge) -> F,
) -> Result<Held, Box<Failure>> {
    enter(plan, || simulate(plan, Kind::Declared, |world, _| main(Judge(world))))
}

pub(crate) fn run(plan: &Plan, kind: Kind) -> Result<Held, Box<Failure>> {
    let (size, until_us) = (plan.members, DURATION_TIMES * plan.duration_us);
    let main = |world: Rc<World>, scope: &Scope| {
        scope.spawn(Rc::clone(&world).supervise(live));
        async move {
            match kind {
                Kind::Declared | Kind::Ensemble => Operator::run(world, size, until_us).await,
                Kind::Move => moving::operator::run(world, size).await,
            }
        }
    };
    enter(plan, || simulate(plan, kind, main))
}

fn enter<T>(plan: &Plan, run: impl FnOnce() -> T) -> T {
    take_last();
    let choices = plan.seed.choices();
    let injector = FaultInjector::new(plan.rates(), plan.suppressed.clone(), &choices);
    Executor::new(choices, injector).enter(0, run)
}

fn simulate<F: Future<Output = ()> + 'static>(
    plan: &Plan,
    kind: Kind,
    main: impl FnOnce(Rc<World>, &Scope) -> F,
) -> Result<Held, Box<Failure>> {
    let log = Arc::new(Log::default());
    let guard = (plan.lines_max > 0).then(|| tracing::subscriber::set_default(Arc::clone(&log)));
    let (world, scope, is_done) = (World::new(plan, kind), Scope::on(0), Rc::new(Cell::new(false)));
    let (main, done) = (main(Rc::clone(&world), &scope), Rc::clone(&is_done));
    scope.spawn(async move {
        main.await;
        done.set(true);
    });
    let is_over = || is_done.get() || world.checks.violation.borrow().is_some();
    let outcome = caught(|| executor::run_until(u64::MAX, is_over));
    drop(guard);
    let result = match (world.checks.violation.take(), outcome) {
        (None, Ok(())) => Ok(held(&world)),
        (Some((invariant, seen)), _) => {
            Err(failure(&world, &log, (invariant.to_owned(), format!("{invariant}: {seen}"))))
        }
        (None, Err(panic)) => Err(failure(&world, &log, panic.into_failure())),
    };
    // A host that has panicked may panic again when it is dropped.
    let _ = caught(move || {
        executor::end();
        world.close();
        drop(scope);
    });
    result
}

async fn live(world: &Rc<World>, spawner: Spawner) {
    match world.kind {
        Kind::Declared => declared::run(world, spawner).await,
        Kind::Ensemble => ensemble::run(world, spawner).await,
        Kind::Move => moving::server::run(world, spawner).await,
    }
}

fn held(world: &World) -> Held {
    let report = executor::with(|run| Report {
        trace_hash: run.hash,
        events: run.polls,
        simulated_us: run.now_us,
        faults: run.faults.clone(),
        ..Report::default()
    });
    let mut counts = world.checks.counts.take();
    let requests = counts.remove("writes").unwrap_or(0);
    let counts = counts.into_iter().map(|(what, count)| ([HAPPENED, what, "all"], count));
    Held { report, requests, counts: counts.collect() }
}

fn failure(world: &World, log: &Log, (invariant, reason): (String, String)) -> Box<Failure> {
    let members = caught(|| world.each(describe).concat()).unwrap_or_else(|panic| panic.message);
    let (mut timeline, mut lines) = (Timeline::new(true), Vec::new());
    for (at_us, machine, is_shown, text) in log.0.lock().expect("logging does not panic").drain(..)
    {
        lines.push(format!("{:>10.6} s  m{machine} {text}", at_us as f64 / 1e6));
        if is_shown {
            let who = if machine == 0 { Who::World } else { Who::Member(NodeId(machine)) };
            timeline.record(at_us, who, format_args!("{text}"));
        }
    }
    executor::with(|run| {
        Box::new(Failure {
            invariant,
            reason: format!("{reason}\n{}", members.trim_end()),
            simulated_us: run.now_us,
            members,
            timeline: timeline.lines(),
            lines,
            faults: run.faults.clone(),
            struck: run.injector.struck().clone(),
        })
    })
}

fn describe(machine: Machine, server: &Server) -> Option<String> {
    let status = server.member.as_ref().map(|(member, _)| member.handle().status());
    let status = status.or(server.seat.member.as_ref().map(|member| member.handle().status()));
    let state = match (status, &server.reception) {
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
        (None, Some(reception)) => reception.reason(),
        (None, None) => "down".to_owned(),
    };
    let Server { name, file, .. } = server;
    server.is_enabled.then(|| format!("  m{machine}: server {name} of {:?}: {state}\n", file.list))
}

impl Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event()
    }

    fn event(&self, event: &tracing::Event<'_>) {
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| {
            let _ = match field.name() {
                "message" => write!(text, "{value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        let (at_us, machine) = executor::with(|run| (run.now_us, run.machine));
        let is_shown = *event.metadata().level() <= Level::INFO;
        self.0.lock().expect("logging does not panic").push((at_us, machine, is_shown, text));
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        unreachable!("spans are not enabled")
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
