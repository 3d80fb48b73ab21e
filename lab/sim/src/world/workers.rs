//! The timing of a state machine on a worker. As in the runtimes, a job runs all waiting queries
//! and then one task. Each of the two takes drawn time, during which the member continues.

use std::fmt::Debug;

use jangada::driver::{Effect, Event, MachineWork, ReadBatch, StateJob};
use jangada::raw::StateMachine;
use jangada_raft::NodeId;

use crate::application::{Application, Witness};
use crate::faults::Fault;
use crate::invariants::Violation;
use crate::world::jobs::{PAUSE_POLL_US, WORK_US};
use crate::world::panics::caught;
use crate::world::timeline::Who;
use crate::world::{Happened, ScheduledEvent, World};

/// The duration of a task: from a thread switch to the longest normal sync, so that either may end
/// first.
const TASK_US: (u64, u64) = (5, 2_000);

/// The duration of a slow task: from half an election timeout to several.
const SLOW_US: (u64, u64) = (500_000, 6_000_000);

/// Tasks for snapshots are rare, so they are slow this many times as often.
const SNAPSHOT_TIMES: u32 = 400;

/// In runs with slow state machines, a local query of no simulated client waits after one step in
/// this many. It needs no read index, so it also keeps the worker of a lagging member busy.
const LOCAL_QUERY_ONE_IN: u64 = 4;

/// The worker of a process.
pub(crate) struct SimWorker<M: StateMachine<Reply: Debug>> {
    /// Reads that are ready, and wait for the state machine.
    pub(crate) waiting: Vec<ReadBatch>,
    /// The job in progress, and its reads that have not run yet.
    pub(crate) job: Option<(MachineWork<Witness<M>>, Vec<ReadBatch>)>,
    pub(crate) slow_until_us: u64,
}

impl<M: StateMachine<Reply: Debug>> SimWorker<M> {
    pub(crate) fn new() -> SimWorker<M> {
        SimWorker { waiting: Vec::new(), job: None, slow_until_us: 0 }
    }
}

impl<A: Application> World<A> {
    /// Hands the state machine to the worker after a step, if a task or a query waits for it.
    pub(super) fn lend_machine(&mut self, member: NodeId) {
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        let Some(running) = node.running.as_mut() else { return };
        let Some(worker) = &mut running.machine_worker else { return };
        if running.driver.member().quarantine().is_some() {
            let rejected = |batch| Happened::ReadExpired { member, batch };
            self.happened.extend(worker.waiting.drain(..).map(rejected));
        }
        let may_be_slow = self.injector.is_possible(Fault::MachineSlow);
        let local = usize::from(may_be_slow && self.choices.below(LOCAL_QUERY_ONE_IN) == 0);
        let Some(work) = running.driver.member_mut().lend_machine(worker.waiting.len() + local)
        else {
            return;
        };
        let reads =
            if work.admits_queries() { std::mem::take(&mut worker.waiting) } else { vec![] };
        worker.job = Some((work, reads));
        self.schedule_worker_job(member);
    }

    /// Schedules the end of the job's queries, or of its task if they have run.
    fn schedule_worker_job(&mut self, member: NodeId) {
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        let worker = node.running.as_mut().and_then(|running| running.machine_worker.as_mut());
        let worker = worker.expect("the worker has a job");
        let (work, reads) = worker.job.as_ref().expect("the worker has a job");
        let name = if reads.is_empty() { work.name() } else { "a query" };
        let is_frequent = matches!(name, "a query" | "apply" | "log_durable");
        let times = if is_frequent { 1 } else { SNAPSHOT_TIMES };
        let is_slow =
            self.injector.should_inject_times(Fault::MachineSlow, times, &mut self.choices);
        let range = if is_slow { SLOW_US } else { TASK_US };
        let until_us = self.queue.now_us() + self.choices.between(range.0, range.1);
        self.queue.push(until_us, ScheduledEvent::MachineWorked { member, boot: node.boot });
        if is_slow {
            worker.slow_until_us = until_us;
            self.counts.count(Fault::MachineSlow);
            let seconds = until_us as f64 / 1e6;
            self.record(
                Who::Member(member),
                format_args!("is busy with {name} until {seconds:.3} s"),
            );
        }
    }

    /// Runs the job's queries, or else runs its task and returns the state machine to the member.
    pub(super) fn machine_worked(&mut self, member: NodeId, boot: u64) -> Result<(), Violation> {
        let now_us = self.queue.now_us();
        let node = self.nodes.get_mut(&member).expect("there is such a member");
        if node.boot != boot {
            return Ok(());
        }
        if now_us < node.paused_until_us {
            let until_us = node.paused_until_us.min(now_us + PAUSE_POLL_US);
            self.queue.push(until_us, ScheduledEvent::MachineWorked { member, boot });
            return Ok(());
        }
        let running = node.running.as_mut().expect("its life has not ended");
        let worker = running.machine_worker.as_mut().expect("the worker has a job");
        let (work, reads) = worker.job.as_mut().expect("the worker has a job");
        if !reads.is_empty() {
            // The clients look at the state machine after this event, and before the task runs.
            std::mem::take(reads).into_iter().for_each(|batch| self.serve_read(member, batch));
            self.schedule_worker_job(member);
            return Ok(());
        }
        if let Err(panic) = caught(|| work.run()) {
            return self.handle_panic(member, panic);
        }
        let (work, _) = worker.job.take().expect("the worker has a job");
        running.driver.member_mut().return_machine(work);
        self.check_applied(member)?;
        self.schedule_work(member, now_us + WORK_US);
        self.deliver(member, Event::MachineReturned);
        Ok(())
    }

    /// Checks an effect for which the state machine must be at rest, or its state durable in the
    /// log. Called before the member can lend the state machine again.
    pub(super) fn check_snapshot_effect<R>(
        &self,
        member: NodeId,
        effect: &Effect<R>,
    ) -> Result<(), Violation> {
        let running =
            self.nodes[&member].running.as_ref().expect("a member that was just stepped runs");
        let Some(worker) = &running.machine_worker else { return Ok(()) };
        match effect {
            Effect::SnapshotWork(work) if work.name().2 == "finish" && worker.job.is_some() => {
                Err(Violation {
                    invariant: "a snapshot replaces no state that a worker is using",
                    seen: format!("member {member} begins {work:?}"),
                })
            }
            Effect::StateJob(StateJob::Save(state)) => {
                let (status, index) = (running.driver.member().status(), state.applied);
                let durable =
                    running.driver.member().raft().durable_index().max(status.machine_durable);
                if index <= durable {
                    return Ok(());
                }
                Err(Violation {
                    invariant: "a member saves only a state whose entries are durable in its log",
                    seen: format!("member {member} saves up to {index}, and holds {durable}"),
                })
            }
            _ => Ok(()),
        }
    }

    /// Lets a client read. A diverged member's read fails instead, because its result would not
    /// count.
    pub(super) fn serve_read(&mut self, member: NodeId, batch: ReadBatch) {
        self.happened.push_back(match self.has_diverged(member) {
            true => Happened::ReadExpired { member, batch },
            false => Happened::ReadReady { member, batch },
        });
    }
}
