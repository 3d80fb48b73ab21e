//! Lends the state machine to a worker, one task at a time
//! (`docs/adr/012-state-machine-worker.md`).
//!
//! A slow state machine on the member's own thread would delay heartbeats and depose a leader. A
//! member without a worker runs each task at once.
//!
//! The [`Applier`] moves to the worker and back, so nothing is shared or locked. Meanwhile the
//! member acts on a summary of its state.
//!
//! Invariants:
//! 1. Tasks run in the order in which they were requested.
//! 2. The member learns the new state and the task's result in the same step.
//! 3. The state machine stays until the end of that step. Decisions that need it are thus delayed
//!    by one task at most, however busy it is.

use std::collections::VecDeque;

use jangada_entry::{EntryBuilder, EntryType};
use jangada_raft::Index;

use super::applier::{Applier, Progress, RecentHashes};
use crate::machine::StateMachine;
use crate::machine::applied_state::AppliedState;
use crate::machine::snapshot::SnapshotSupport;
use crate::member::Member;

/// After how many election timeouts a lent state machine counts as blocked. By then, a leader that
/// had crashed would have been replaced.
const BLOCKED_TIMEOUTS: u64 = 2;

/// Work that runs on the worker, and returns what the member then does with the result.
type Task<M> = Box<dyn FnOnce(&mut Applier<M>) -> Completion<M> + Send>;

type Completion<M> = Box<dyn FnOnce(&mut Member<M>) + Send>;

/// The state machine on its way to a worker and back: see [`Member::lend_machine`].
pub struct MachineWork<M: StateMachine> {
    applier: Box<Applier<M>>,
    /// Up to where the state machine may persist its state. It learns this before the task runs.
    persistable: Index,
    name: &'static str,
    /// `None` once it has run, or if the state machine is lent only for queries or `persistable`.
    task: Option<Task<M>>,
    completion: Option<Completion<M>>,
    admits_queries: bool,
}

impl<M: StateMachine> MachineWork<M> {
    /// The state machine. Until [`MachineWork::run`], it matches the member's status.
    #[must_use]
    pub fn machine(&self) -> &M {
        self.applier.machine()
    }

    /// Whether queries may run before [`MachineWork::run`]: not while the state is being replaced,
    /// or known to be wrong.
    #[must_use]
    pub fn admits_queries(&self) -> bool {
        self.admits_queries
    }

    /// The state machine's method that it calls, such as `apply`.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Does the work, which may take any time.
    pub fn run(&mut self) {
        self.applier.allow_persisting(self.persistable);
        if let Some(task) = self.task.take() {
            self.completion = Some(task(&mut self.applier));
        }
    }
}

/// The applier, or what the member knows of it while it is lent.
pub(in crate::member) struct ApplierSlot<M: StateMachine> {
    location: Location<M>,
    offers: SnapshotSupport,
    commits_each_batch: bool,
    compares_states: bool,
    has_worker: bool,
    /// The last entry that is committed and durable here. The state machine learns it with its next
    /// work at the latest.
    persistable: Index,
    /// The tasks that wait for the worker: at most one batch, one save, and one task for each
    /// snapshot transfer or backup.
    tasks: VecDeque<(&'static str, Task<M>)>,
    /// Finished work, which waits for
    /// [`Event::MachineReturned`](crate::member::Event::MachineReturned).
    returned: Option<MachineWork<M>>,
}

enum Location<M: StateMachine> {
    Here(Box<Applier<M>>),
    Lent(Summary),
}

/// What the applier reported at the moment at which it was lent.
struct Summary {
    /// That moment, in monotonic microseconds.
    since_us: u64,
    state: AppliedState,
    hashes: RecentHashes,
    progress: Progress,
    durable_index: Index,
    is_write_delayed: bool,
}

impl<M: StateMachine> ApplierSlot<M> {
    pub(in crate::member) fn new(applier: Applier<M>) -> ApplierSlot<M> {
        ApplierSlot {
            offers: applier.offers(),
            commits_each_batch: applier.machine().commits_each_batch(),
            compares_states: applier.machine().compares_states(),
            persistable: applier.persistable(),
            location: Location::Here(Box::new(applier)),
            has_worker: false,
            tasks: VecDeque::new(),
            returned: None,
        }
    }

    fn here(&self) -> Option<&Applier<M>> {
        match &self.location {
            Location::Here(applier) => Some(applier),
            Location::Lent(_) => None,
        }
    }

    /// The applier, if this member has no worker.
    pub(in crate::member) fn inline(&mut self) -> Option<&mut Applier<M>> {
        match &mut self.location {
            Location::Here(applier) if !self.has_worker => Some(applier),
            _ => None,
        }
    }

    pub(in crate::member) fn machine(&self) -> Option<&M> {
        let returned = || self.returned.as_ref().map(MachineWork::machine);
        self.here().map(Applier::machine).or_else(returned)
    }

    pub(in crate::member) fn has_worker(&self) -> bool {
        self.has_worker
    }

    pub(in crate::member) fn is_lent(&self) -> bool {
        self.here().is_none()
    }

    /// Whether the state may still change because of earlier requests.
    pub(in crate::member) fn is_busy(&self) -> bool {
        self.is_lent() || !self.tasks.is_empty()
    }

    pub(in crate::member) fn state(&self) -> &AppliedState {
        match &self.location {
            Location::Here(applier) => applier.state(),
            Location::Lent(summary) => &summary.state,
        }
    }

    pub(in crate::member) fn applied(&self) -> Index {
        self.state().applied.index
    }

    pub(in crate::member) fn progress(&self) -> Progress {
        match &self.location {
            Location::Here(applier) => applier.progress(),
            Location::Lent(summary) => summary.progress,
        }
    }

    pub(in crate::member) fn compares_states(&self) -> bool {
        self.compares_states
    }

    pub(in crate::member) fn recent_hashes(&self) -> &RecentHashes {
        match &self.location {
            Location::Here(applier) => applier.hashes(),
            Location::Lent(summary) => &summary.hashes,
        }
    }

    pub(in crate::member) fn forget_hashes_before(&mut self, index: Index) {
        match &mut self.location {
            Location::Here(applier) => applier.hashes_mut().forget_before(index),
            Location::Lent(summary) => summary.hashes.forget_before(index),
        }
    }

    pub(in crate::member) fn free_spare_capacity(&mut self) {
        self.tasks.shrink_to_fit();
        if let Location::Here(applier) = &mut self.location {
            applier.free_spare_capacity();
        }
    }

    pub(in crate::member) fn is_write_delayed(&self) -> bool {
        match &self.location {
            Location::Here(applier) => applier.is_write_delayed(),
            Location::Lent(summary) => summary.is_write_delayed,
        }
    }

    /// `false` while the state machine is lent, when no batch begins anyway.
    pub(in crate::member) fn is_write_stalled(&self) -> bool {
        self.here().is_some_and(Applier::is_write_stalled)
    }

    pub(in crate::member) fn durable_index(&self) -> Index {
        match &self.location {
            Location::Here(applier) => applier.durable_index(),
            Location::Lent(summary) => summary.durable_index,
        }
    }

    pub(in crate::member) fn offers(&self) -> SnapshotSupport {
        self.offers
    }

    pub(in crate::member) fn commits_each_batch(&self) -> bool {
        self.commits_each_batch
    }

    /// Whether the leader must accept this entry although space is short.
    pub(in crate::member) fn is_essential(&self, builder: &EntryBuilder) -> bool {
        if builder.kind() == EntryType::Split {
            return false; // It copies the whole state.
        }
        let machine = || self.here().expect("commands wait for the state machine").machine();
        builder.kind() != EntryType::Command
            || machine().is_essential(builder.version(), builder.payload())
    }

    pub(in crate::member) fn allow_persisting(&mut self, index: Index) {
        if index > self.persistable {
            self.persistable = index;
            if let Some(applier) = self.inline() {
                applier.allow_persisting(index);
            }
        }
    }

    /// Whether a task that is requested now finds only a state that may be persisted.
    pub(in crate::member) fn may_persist(&self) -> bool {
        let is_safe =
            |applier: &Applier<M>| applier.applied() <= self.persistable.max(applier.persistable());
        !self.is_busy() && self.here().is_some_and(is_safe)
    }
}

impl<M: StateMachine> Member<M> {
    /// From now on, no step runs a method of the state machine that may take long. The driver calls
    /// [`Member::lend_machine`] after each step instead.
    pub fn use_worker(&mut self) {
        self.applier.has_worker = true;
    }

    /// Whether the state machine has been away for [`BLOCKED_TIMEOUTS`].
    pub(in crate::member) fn is_blocked(&self) -> bool {
        let Location::Lent(Summary { since_us, .. }) = self.applier.location else { return false };
        (self.now.monotonic_us - since_us) / BLOCKED_TIMEOUTS >= self.options.election_timeout_us
    }

    /// Gives the state machine away if there is work for it, or if `queries` that are
    /// [ready](crate::member::Effect::ReadReady) wait for it. `None` without
    /// [`Member::use_worker`], and while it is lent.
    ///
    /// On any thread, the driver runs its queries if the work [admits](MachineWork::admits_queries)
    /// them, and then [`MachineWork::run`]. It passes the work to [`Member::return_machine`].
    pub fn lend_machine(&mut self, queries: usize) -> Option<MachineWork<M>> {
        let admits_queries = !self.is_installing() && !self.refuses_requests();
        let slot = &mut self.applier;
        let Location::Here(applier) = &mut slot.location else { return None };
        let has_work = !slot.tasks.is_empty() || applier.persistable() < slot.persistable;
        if !slot.has_worker || !(has_work || admits_queries && queries > 0) {
            return None;
        }
        let summary = Location::Lent(Summary {
            since_us: self.now.monotonic_us,
            state: applier.state().clone(),
            hashes: applier.take_hashes(),
            progress: applier.progress(),
            durable_index: applier.durable_index(),
            is_write_delayed: applier.is_write_delayed(),
        });
        let Location::Here(applier) = std::mem::replace(&mut slot.location, summary) else {
            unreachable!("the applier was just seen here")
        };
        let (name, task) = slot.tasks.pop_front().unzip();
        let (name, persistable) = (name.unwrap_or("log_durable"), slot.persistable);
        Some(MachineWork { applier, persistable, name, task, completion: None, admits_queries })
    }

    /// Takes the state machine back. The member acts on that with the
    /// [`Event::MachineReturned`](crate::member::Event::MachineReturned) that the driver reports
    /// next.
    ///
    /// # Panics
    /// If the work has not run.
    pub fn return_machine(&mut self, work: MachineWork<M>) {
        assert!(work.task.is_none(), "returned work is done");
        self.applier.returned = Some(work);
    }

    /// Takes the applier back and completes its task in the same step (lending invariant 2).
    pub(in crate::member) fn machine_returned(&mut self) {
        let work = self.applier.returned.take().expect("the driver has returned the work");
        let MachineWork { mut applier, completion, .. } = work;
        let Location::Lent(summary) = &mut self.applier.location else {
            unreachable!("only what was lent is returned")
        };
        applier.restore_hashes(std::mem::take(&mut summary.hashes));
        self.applier.location = Location::Here(applier);
        if let Some(completion) = completion {
            completion(self);
        }
    }

    /// Runs `task` where the state machine runs, and then `completion` here, perhaps in a later
    /// step. `name` is the method of the state machine that the task is for.
    pub(in crate::member) fn with_machine<T: Send + 'static>(
        &mut self,
        name: &'static str,
        task: impl FnOnce(&mut Applier<M>) -> T + Send + 'static,
        completion: impl FnOnce(&mut Member<M>, T) + Send + 'static,
    ) {
        if let Some(applier) = self.applier.inline() {
            let result = task(applier);
            return completion(self, result);
        }
        let task: Task<M> = Box::new(|applier| {
            let result = task(applier);
            Box::new(|member| completion(member, result))
        });
        self.applier.tasks.push_back((name, task));
    }
}
