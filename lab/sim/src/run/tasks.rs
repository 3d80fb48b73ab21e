//! Runs a world that consists of tasks on the [executor], and reports the result. The timeline of a
//! failure is what those tasks have logged.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::rc::Rc;
use std::sync::{Arc, Mutex};

use jangada::NodeId;
use tracing::field::Field;
use tracing::{Level, Metadata, Subscriber, span};

use crate::fault_injector::FaultInjector;
use crate::panics::{caught, take_last};
use crate::runtime::executor::{self, Executor, Machine, Scope};
use crate::world::timeline::{Timeline, Who};
use crate::{Failure, Held, Plan, Report};

/// The table of a run's [`Counts`](super::scenario::Counts) with the events that its [`Judge`] has
/// counted.
pub const HAPPENED: &str = "happened";

/// Takes the findings of a run. Clones share them.
#[derive(Clone, Default)]
pub struct Judge(Rc<Findings>);

#[derive(Default)]
struct Findings {
    /// The first violation: what must hold, and what was seen.
    violation: RefCell<Option<(&'static str, String)>>,
    counts: RefCell<BTreeMap<&'static str, u64>>,
    servers: RefCell<Option<Rc<dyn Servers>>>,
}

/// The servers of a world, which a failure describes.
pub trait Servers {
    /// The state of each server, one on each line.
    fn describe(&self) -> String;

    /// Drops the servers. The run calls this last, while its executor is still entered.
    fn close(&self);
}

/// The lines of a run, each with its time, its machine, and whether the timeline shows it.
#[derive(Default)]
struct Log(Mutex<Vec<(u64, Machine, bool, String)>>);

impl std::fmt::Debug for Judge {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Judge").finish_non_exhaustive()
    }
}

impl Judge {
    /// Counts an event for the table [`HAPPENED`]. The event `writes` counts as [`Held::requests`]
    /// instead.
    pub fn count(&self, what: &'static str) {
        *self.0.counts.borrow_mut().entry(what).or_default() += 1;
    }

    /// Ends the run as a failure unless the `invariant` holds.
    pub fn require(&self, holds: bool, invariant: &'static str, seen: impl Fn() -> String) {
        if !holds {
            self.0.violation.borrow_mut().get_or_insert_with(|| (invariant, seen()));
        }
    }

    /// Adds the state of these servers to the report of a failure.
    pub fn observe(&self, servers: Rc<dyn Servers>) {
        self.0.servers.replace(Some(servers));
    }
}

/// Runs the task that `main` returns, and all that it spawns, until that task has ended.
///
/// # Errors
/// An invariant is broken, or a task panics.
pub fn run_tasks<F: Future<Output = ()> + 'static>(
    plan: &Plan,
    main: impl FnOnce(Judge) -> F,
) -> Result<Held, Box<Failure>> {
    take_last();
    let choices = plan.seed.choices();
    let injector = FaultInjector::new(plan.rates(), plan.suppressed.clone(), &choices);
    Executor::new(choices, injector).enter(0, || simulate(plan, main))
}

fn simulate<F: Future<Output = ()> + 'static>(
    plan: &Plan,
    main: impl FnOnce(Judge) -> F,
) -> Result<Held, Box<Failure>> {
    let log = Arc::new(Log::default());
    let guard = (plan.lines_max > 0).then(|| tracing::subscriber::set_default(Arc::clone(&log)));
    let findings = Rc::new(Findings::default());
    let main = main(Judge(Rc::clone(&findings)));

    let scope = Scope::on(0);
    let is_done = Rc::new(Cell::new(false));
    let done = Rc::clone(&is_done);
    scope.spawn(async move {
        main.await;
        done.set(true);
    });
    let is_over = || is_done.get() || findings.violation.borrow().is_some();
    let outcome = caught(|| executor::run_until(u64::MAX, is_over));
    drop(guard);

    let servers = findings.servers.take();
    let failed = |cause| Err(failure(servers.as_deref(), &log, cause));
    let result = match (findings.violation.take(), outcome) {
        (None, Ok(())) => Ok(held(findings.counts.take())),
        (Some((invariant, seen)), _) => {
            failed((invariant.to_owned(), format!("{invariant}: {seen}")))
        }
        (None, Err(panic)) => failed(panic.into_failure()),
    };

    // A host that has panicked may panic again when it is dropped.
    let _ = caught(move || {
        executor::end();
        if let Some(servers) = servers {
            servers.close();
        }
        drop(scope);
    });
    result
}

fn held(mut counts: BTreeMap<&'static str, u64>) -> Held {
    let report = executor::with(|run| Report {
        trace_hash: run.hash,
        events: run.polls,
        simulated_us: run.now_us,
        faults: run.faults.clone(),
        ..Report::default()
    });
    let requests = counts.remove("writes").unwrap_or(0);
    let counts = counts.into_iter().map(|(what, count)| ([HAPPENED, what, "all"], count));
    Held { report, requests, counts: counts.collect() }
}

fn failure(
    servers: Option<&dyn Servers>,
    log: &Log,
    (invariant, reason): (String, String),
) -> Box<Failure> {
    let members = caught(|| servers.map(Servers::describe).unwrap_or_default());
    let members = members.unwrap_or_else(|panic| panic.message);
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
