//! Polls the production lessor of every simulated process and reports its proposals to the oracle.
//!
//! 1. The lessor of a paused process does nothing.
//! 2. It uses only its own member's clock, which may drift from simulated time.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use jangada_consul::{Consul, REPEATED_PROBES_TAG};
use jangada_entry::{EntryBuilder, ProposalId};
use jangada_kv::{COMMAND_VERSION, Command, LeaseCommand};
use jangada_ops::{BackgroundTask, LeaderCallRouter, Spawn, cluster_tasks};
use jangada_raft::{NodeId, Term};
use jangada_sim::choices::{Choices, mix};
use jangada_sim::world::World;
use jangada_store::{KvMember, Lessor, LessorDriver};

use super::{ELECTION_TIMEOUT, LATE_TURNS, Ready, Service, SimTimer, lock};
use crate::store::StoreApplication;

/// The interval of lease checkpoints in every other process. The rest keep the default of five
/// minutes, which no run reaches.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(1_500);

/// The tag of the leader call that renews leases (`docs/internals/wire-format.md`).
const TAG_RENEW: u8 = 1;

/// A proposal of a lessor.
#[derive(Clone, Debug)]
pub struct LessorProposal {
    /// The proposal.
    pub proposal_id: ProposalId,
    /// The term in which the lessor is active.
    pub term: Term,
    /// The proposed command.
    pub command: LeaseCommand,
}

impl LessorProposal {
    pub(super) fn of(builder: &EntryBuilder, term: Term) -> LessorProposal {
        let bytes = bytes::Bytes::copy_from_slice(builder.payload());
        let command = match Command::decode(&bytes, COMMAND_VERSION) {
            Ok(Command::Lease(command)) => command,
            other => panic!("lessors alone propose in a term, and not {other:?}"),
        };
        LessorProposal { proposal_id: builder.proposal_id(), term, command }
    }
}

/// The lessor of one process, with its own clock. The member's other background tasks, such as the
/// check of its disks, run along with it.
pub(super) struct ProcessLessor {
    timer: SimTimer,
    tasks: Vec<BackgroundTask>,
    spawned: Rc<RefCell<Vec<BackgroundTask>>>,
    waker: Waker,
    /// When its next timer expires, in simulated time.
    due_us: u64,
    /// The front that answers the leader calls about repeated probes, in a world with probes.
    consul: Rc<RefCell<Option<Consul<KvMember<SimTimer>>>>>,
}

struct LessorWaker {
    boot_id: u64,
    ready: Arc<Ready>,
}

impl Wake for LessorWaker {
    fn wake(self: Arc<Self>) {
        lock(&self.ready.lessors).push(self.boot_id);
    }
}

impl ProcessLessor {
    pub(super) fn new(api: &KvMember<SimTimer>, boot_id: u64, ready: &Arc<Ready>) -> ProcessLessor {
        let spawned: Rc<RefCell<Vec<BackgroundTask>>> = Rc::default();
        let other = Rc::clone(&spawned);
        let spawn: Spawn = Rc::new(move |task| other.borrow_mut().push(task));
        let mut lessor = Lessor::new(ELECTION_TIMEOUT);
        // After a checkpoint, a renewal goes through the log, which hides its race with an expiry.
        if mix(boot_id).is_multiple_of(2) {
            lessor = lessor.checkpoint_every(CHECKPOINT_INTERVAL);
        }
        let timer = SimTimer::default();
        let mut router = LeaderCallRouter::default();
        let mut tasks = cluster_tasks(api, &timer, &spawn, &mut router);
        let lessor = LessorDriver::new(api.clone(), lessor, timer.clone(), Rc::clone(&spawn));
        tasks.push(lessor.start(&mut router));
        let consul = Rc::new(RefCell::new(None::<Consul<_>>));
        let front = Rc::clone(&consul);
        router.route(REPEATED_PROBES_TAG, move |_, call| {
            std::future::ready(
                front.borrow().as_ref().and_then(|consul| consul.answer_leader_call(&call)),
            )
        });
        tasks.push(router.into_task(api.handle().clone(), spawn));
        let waker = Waker::from(Arc::new(LessorWaker { boot_id, ready: Arc::clone(ready) }));
        waker.wake_by_ref();
        ProcessLessor { timer, tasks, spawned, waker, due_us: 0, consul }
    }

    /// Advances its clock (invariant 2).
    fn advance_clock(&mut self, world: &World<StoreApplication>, member: NodeId) {
        let next_us = self.timer.advance(world.own_clock_us(member));
        self.due_us = next_us.map_or(u64::MAX, |own_us| world.when_own_clock(member, own_us));
    }

    fn poll(&mut self) {
        let mut task = Context::from_waker(&self.waker);
        loop {
            self.tasks.retain_mut(|other| other.as_mut().poll(&mut task).is_pending());
            let mut spawned = self.spawned.borrow_mut();
            if spawned.is_empty() {
                return;
            }
            self.tasks.append(&mut spawned);
        }
    }
}

impl Service {
    /// Sets the source of the decisions when lessors are late.
    pub fn set_lessor_choices(&mut self, choices: Choices) {
        self.lessor_choices = choices;
    }

    /// Creates the lessor of a new process.
    pub fn started(&mut self, world: &World<StoreApplication>, member: NodeId) {
        self.process(world, member);
    }

    /// Passes the leader calls about repeated probes to the front of a member's process.
    pub(crate) fn route_repeated_probes(&self, member: NodeId, consul: Consul<KvMember<SimTimer>>) {
        drop(self.processes[&member].lessor.consul.replace(Some(consul)));
    }

    /// The proposals of lessors since the last call.
    pub fn take_lessor_proposals(&mut self) -> Vec<LessorProposal> {
        std::mem::take(&mut self.ordered)
    }

    /// The leases whose renewals have reached a lessor since the last call.
    pub fn take_renewals(&mut self) -> BTreeSet<i64> {
        std::mem::take(&mut self.renewals)
    }

    pub(super) fn note_renewals(&mut self, call: &[u8]) {
        if let [TAG_RENEW, ids @ ..] = call {
            self.renewals.extend(ids.as_chunks().0.iter().copied().map(i64::from_le_bytes));
        }
    }

    pub(super) fn advance_lessor_clocks(&mut self, world: &World<StoreApplication>) {
        for (member, process) in &mut self.processes {
            if process.lessor.due_us <= world.now_us() {
                process.lessor.advance_clock(world, *member);
            }
        }
    }

    pub(super) fn lessors_next_us(&self) -> Option<u64> {
        let due = self.processes.values().map(|process| process.lessor.due_us);
        due.min().filter(|due_us| *due_us < u64::MAX)
    }

    pub(super) fn ready_lessors(&mut self) -> Vec<u64> {
        let mut ready = std::mem::take(&mut self.late_lessors);
        ready.append(&mut lock(&self.ready.lessors));
        ready.sort_unstable();
        ready.dedup();
        ready
    }

    pub(super) fn poll_lessors(&mut self, world: &World<StoreApplication>, ready: Vec<u64>) {
        for number in ready {
            let of_number =
                |(_, process): &(&NodeId, &mut super::Process)| process.number == number;
            let Some((member, process)) = self.processes.iter_mut().find(of_number) else {
                continue;
            };
            if world.is_paused(*member) || self.lessor_choices.below(LATE_TURNS) == 0 {
                self.late_lessors.push(number); // invariant 1
                continue;
            }
            process.lessor.advance_clock(world, *member);
            process.lessor.poll();
            process.lessor.advance_clock(world, *member);
        }
    }
}
