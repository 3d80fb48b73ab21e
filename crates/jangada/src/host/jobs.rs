//! Runs the blocking work of hosted members on the workers.
//!
//! A job may hold a member's state machine or write its files, and nothing can interrupt a job. If
//! the host removed or reopened the member meanwhile, two state machines could share one directory.
//! So each job holds a reference to the member's [`Lease`], and the host removes or reopens the
//! member only after the last reference is dropped. Each opening gets a new lease, so a revoked
//! lease also marks a job's result as outdated.
//!
//! For example, the group G removes its member on this host while a job writes that member's
//! snapshot. The host revokes the lease, and the job gives up after its current step. Once the
//! job's result and the member have both been dropped, the lease posts [`Note::Closed`], and the
//! host asks the log for the tombstone.
//!
//! Invariants:
//! 1. A job drops everything else that it holds before it drops its lease.
//! 2. No job sleeps or lets a panic escape, and the event thread drops no state machine.
//! 3. A member's jobs on saved states run one at a time, in order.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::contract::HostIo;
use super::erased::HostedMember;
use super::factory::OpenedMachine;
use super::mailbox::{Mailbox, Note};
use super::members::Members;
use super::table::{AfterClosing, Key, Stage};
use crate::driver::job::Job;
use crate::machine::panic_text;
use crate::machine::saved::jobs::{StateJob, StateJobResult};
use crate::machine::snapshot::StepResult;
use crate::member::{Event, GroupId, SnapshotWork};

/// Limits how many jobs that open members one thread runs at the same time. A starting host may
/// have thousands of them, which would otherwise delay the jobs of the members that already run.
/// This many are enough to keep a disk busy.
const OPENINGS_MAX: usize = 16;

/// The right to work on a member's state machine and files. Dropping the last reference reports
/// [`Note::Closed`].
pub(super) struct Lease {
    group: GroupId,
    mailbox: Mailbox,
    /// Set once the member closes, so that its jobs end early.
    is_revoked: AtomicBool,
}

impl Lease {
    pub(super) fn new(group: GroupId, mailbox: Mailbox) -> Arc<Lease> {
        Arc::new(Lease { group, mailbox, is_revoked: AtomicBool::new(false) })
    }

    pub(super) fn revoke(&self) {
        self.is_revoked.store(true, Ordering::Relaxed);
    }

    fn is_revoked(&self) -> bool {
        self.is_revoked.load(Ordering::Relaxed)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.mailbox.post(self.group, Note::Closed(self.group));
    }
}

/// The report that a job has ended. Fields are dropped in order, so `lease` must stay last
/// (invariant 1).
pub(super) struct Completion {
    outcome: Outcome,
    /// Whether the job counts towards [`OPENINGS_MAX`].
    is_opening: bool,
    lease: Arc<Lease>,
}

/// The result of a job.
pub(super) enum Outcome {
    /// The state machine is open, and the log can open the member next.
    Opened(Box<dyn OpenedMachine>),
    /// The member is ready for its first step.
    Started(Box<dyn HostedMember>),
    /// The state machine has applied the member's removal, or the deletion of its group.
    Gone {
        is_deleted: bool,
    },
    /// The work on a snapshot is done.
    Worked(SnapshotWork),
    /// The work on a snapshot must continue after this many microseconds.
    Paused(SnapshotWork, u64),
    StateJobDone(StateJobResult),
    Failed(String),
    /// The job has given up, because its member has closed.
    Abandoned,
}

/// The jobs that have not been given to a worker yet.
#[derive(Default)]
pub(super) struct Jobs {
    /// The jobs that open or start a member, and wait because of [`OPENINGS_MAX`].
    openings: VecDeque<Job>,
    /// The number of running jobs that count towards [`OPENINGS_MAX`].
    openings_running: usize,
    /// The paused work on snapshots, keyed by the time at which it continues and a serial number.
    paused: BTreeMap<(u64, u64), Job>,
    /// The number of pauses so far, which provides the serial numbers for `paused`.
    pauses: u64,
}

impl Jobs {
    pub(super) fn queue_opening(
        &mut self,
        lease: &Arc<Lease>,
        name: &'static str,
        work: impl FnOnce() -> Outcome + Send + 'static,
    ) {
        self.openings.push_back(reporting_job(lease.clone(), name, true, Box::new(|_| work())));
    }

    /// Resets the count of running openings, once in each heartbeat interval. Openings that hang
    /// would otherwise keep all other members from opening.
    pub(super) fn admit_further_openings(&mut self) {
        self.openings_running = 0;
    }

    /// The time at which the next paused job continues; `u64::MAX` if no job is paused.
    pub(super) fn next_us(&self) -> u64 {
        self.paused.first_key_value().map_or(u64::MAX, |((at_us, _), _)| *at_us)
    }

    /// Moves all waiting jobs to `jobs` when the host stops. Their leases are revoked by then, so
    /// they end at once.
    pub(super) fn abandon(&mut self, jobs: &mut Vec<Job>) {
        jobs.extend(self.openings.drain(..).chain(std::mem::take(&mut self.paused).into_values()));
    }
}

impl Members {
    /// Starts as many waiting openings as the limit allows, and the paused jobs whose time has
    /// come.
    pub(super) fn start_due_jobs(&mut self) {
        while self.jobs.openings_running < OPENINGS_MAX
            && let Some(job) = self.jobs.openings.pop_front()
        {
            self.jobs.openings_running += 1;
            self.out.jobs.push(job);
        }
        while self.jobs.next_us() <= self.now.monotonic_us {
            self.out.jobs.extend(self.jobs.paused.pop_first().map(|(_, job)| job));
        }
    }

    /// Acts on the result of a job. If the member has closed meanwhile, another job drops the
    /// result, because the result may hold a state machine (invariant 2).
    pub(super) fn job_completed(&mut self, completion: Completion, io: &mut dyn HostIo) {
        let Completion { outcome, is_opening, lease } = completion;
        self.jobs.openings_running = self.jobs.openings_running.saturating_sub(is_opening.into());
        let concerns_save = matches!(outcome, Outcome::StateJobDone(_) | Outcome::Failed(_));
        if lease.is_revoked() || self.closing.is_some() && !concerns_save {
            return self.out.jobs.push(disposal_job(lease.group, outcome, lease));
        }
        let key = self.table.key_of(lease.group).expect("a member with a lease has a slot");
        match outcome {
            Outcome::Opened(machine) => self.machine_opened(key, machine),
            Outcome::Started(member) => self.member_started(key, member, io),
            Outcome::Gone { is_deleted } => {
                self.close_member(key, AfterClosing::Remove { is_deleted });
            }
            Outcome::Worked(work) => self.push(key, Event::SnapshotWorked(work)),
            Outcome::Paused(work, pause_us) => {
                self.jobs.pauses += 1;
                let at = (self.now.monotonic_us.saturating_add(pause_us), self.jobs.pauses);
                self.jobs.paused.insert(at, snapshot_job(lease, work));
            }
            Outcome::StateJobDone(result) => {
                self.push(key, Event::StateJobDone(result));
                self.run_next_state_job(key);
            }
            Outcome::Failed(description) => {
                self.fail(key, description);
                self.note_if_closed(key);
            }
            Outcome::Abandoned => unreachable!("only a revoked lease ends a job early"),
        }
    }

    /// Runs a job that uses the state machine. The job returns the state machine through the
    /// member's handle, so it posts no [`Completion`].
    pub(super) fn run_machine_job(&mut self, key: Key, job: Job) {
        let Some(lease) = self.lease(key) else { return };
        self.out.jobs.push(Job::new(job.group(), job.name(), move || {
            // The job lets a panic escape only if its member has closed, so nobody needs to be
            // told.
            drop(catch_unwind(AssertUnwindSafe(|| job.run())));
            drop(lease);
        }));
    }

    pub(super) fn run_snapshot_work(&mut self, key: Key, work: SnapshotWork) {
        if let Some(lease) = self.lease(key) {
            self.out.jobs.push(snapshot_job(lease, work));
        }
    }

    /// Queues a job on the member's saved states, and starts it unless another one runs (invariant
    /// 3).
    pub(super) fn queue_state_job(&mut self, key: Key, job: StateJob) {
        let Some(running) = self.table[key].running_mut() else { return };
        let is_first = running.state_jobs.is_none();
        running.state_jobs.get_or_insert_default().push_back(job);
        if is_first {
            self.run_next_state_job(key);
        }
    }

    /// Starts the member's next job on saved states, or records that no such job runs any more.
    fn run_next_state_job(&mut self, key: Key) {
        let place = self.table[key].place;
        let Some(running) = self.table[key].running_mut() else { return };
        let Some(job) = running.state_jobs.as_mut().and_then(VecDeque::pop_front) else {
            running.state_jobs = None;
            return;
        };
        let factory = self.factory.clone();
        let work = move |_: &Lease| match factory.run_state_job(place, job) {
            Ok(result) => Outcome::StateJobDone(result),
            Err(error) => Outcome::Failed(format!("the state cannot be saved: {error}")),
        };
        self.out.jobs.push(reporting_job(running.lease.clone(), "state", false, Box::new(work)));
    }

    fn lease(&self, key: Key) -> Option<Arc<Lease>> {
        match &self.table[key].stage {
            Stage::Running(running) => Some(running.lease.clone()),
            _ => None,
        }
    }
}

type Work = Box<dyn FnOnce(&Lease) -> Outcome + Send>;

/// Wraps `work` in a job that posts the outcome to the member's thread. The job skips the work if
/// the lease is revoked, and reports a panic as a failure.
fn reporting_job(lease: Arc<Lease>, name: &'static str, is_opening: bool, work: Work) -> Job {
    Job::new(lease.group, name, move || {
        let work = || if lease.is_revoked() { Outcome::Abandoned } else { work(&lease) };
        let outcome = catch_unwind(AssertUnwindSafe(work))
            .unwrap_or_else(|panic| Outcome::Failed(describe_panic(&*panic)));
        let group = lease.group;
        let mailbox = lease.mailbox.clone();
        let completion = Note::Completed(Box::new(Completion { outcome, is_opening, lease }));
        // If the host has ended, posting drops the outcome. The outcome may hold the state machine,
        // whose destructor may panic.
        drop(catch_unwind(AssertUnwindSafe(|| mailbox.post(group, completion))));
    })
}

/// Returns a job that works on a snapshot until the work is done, fails or must pause, or until the
/// member closes.
fn snapshot_job(lease: Arc<Lease>, mut work: SnapshotWork) -> Job {
    let (_, _, name) = work.name();
    let run = move |lease: &Lease| loop {
        match work.step() {
            Ok(StepResult::Done) => return Outcome::Worked(work),
            Ok(StepResult::More) if lease.is_revoked() => return Outcome::Abandoned,
            Ok(StepResult::More) => {}
            Ok(StepResult::Wait(pause_us)) => return Outcome::Paused(work, pause_us),
            Err(description) => return Outcome::Failed(description),
        }
    };
    reporting_job(lease, name, false, Box::new(run))
}

/// Returns a job that drops the remains of a closed member. The event thread must not drop them,
/// because a state machine may sync its files when it is dropped.
pub(super) fn disposal_job(group: GroupId, left: impl Send + 'static, lease: Arc<Lease>) -> Job {
    Job::new(group, "close", move || {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| drop(left))) {
            let error = describe_panic(&*panic);
            tracing::error!(%group, error, "cannot close the state machine of a member");
        }
        drop(lease);
    })
}

/// Turns the payload of a panic into the description that the failed member's status shows.
pub(super) fn describe_panic(panic: &(dyn Any + Send)) -> String {
    format!("it has panicked: {}", panic_text(panic).unwrap_or("(no message)"))
}
