//! Opens the state machines of hosted members, and removes their stored data.
//!
//! The [`Factory`] hides the types of the state machine and of the disk from the rest of the host.
//! Opening and removing may block, so the host does both only in jobs, or before it has started.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use jangada_raft::{Configuration, NodeId};
use jangada_wal::{Disk, LastApplied};

use super::contract::Machines;
use super::erased::HostedMember;
use super::files::Files;
use super::jobs::describe_panic;
use super::operations::Backup;
use crate::driver::job::Job;
use crate::driver::serving::ServingDriver;
use crate::log::requests::{HostedGroups, OpenedLog};
use crate::machine::StateMachine;
use crate::machine::applied_state::AppliedState;
use crate::machine::saved::SavedState;
use crate::machine::saved::jobs::{StateJob, StateJobResult};
use crate::member::{
    Budgets, GroupId, Hosting, Member, MemberStart, Now, Options, Place, StartError, generation_of,
    member_id,
};

/// The state machines of a host's groups, and the disk for their saved states. Cheap to clone.
#[derive(Clone)]
pub struct Factory(Arc<dyn Storage>);

/// The state with which a member's state machine is opened.
pub(super) enum Contents {
    /// The state that the member has stored earlier.
    Stored,
    /// An empty state, because the member is new.
    Nothing,
    /// The state in this backup, for the initial member of a restored group.
    Backup(Backup),
}

/// All that a member needs in addition to its state machine.
pub(super) struct MemberPlan {
    pub(super) place: Place,
    pub(super) log: Box<OpenedLog>,
    pub(super) now: Now,
    pub(super) boot_id: u64,
    pub(super) seed: u64,
    pub(super) level: u16,
    pub(super) options: Options,
    pub(super) budgets: Arc<Budgets>,
    pub(super) ping_results: Arc<crate::member::PingResults>,
}

/// A state machine whose log is not open yet.
pub(super) trait OpenedMachine: Send {
    /// The last entry that the durable state includes, and the configuration at that entry.
    fn last_applied(&self) -> LastApplied;
    /// The cluster time of that last entry, in milliseconds since the Unix epoch.
    fn time_ms(&self) -> u64;
    /// Loads the saved state, which may take long, and joins the state machine with its log.
    fn start(self: Box<Self>, plan: MemberPlan) -> Result<Box<dyn HostedMember>, StartError>;
}

/// The operations of [`Typed`], without its type parameters.
trait Storage: Send + Sync {
    fn level(&self) -> u16;
    fn open(&self, place: Place, backup: Option<Backup>) -> Result<Box<dyn OpenedMachine>, String>;
    fn run_state_job(&self, place: Place, job: StateJob) -> io::Result<StateJobResult>;
    fn remove(&self, place: Place) -> io::Result<()>;
    /// The group and the generation of each member that has stored anything.
    fn list(&self) -> io::Result<BTreeSet<(GroupId, u32)>>;
}

impl Factory {
    /// Creates a factory that keeps the saved states of all groups in the directory `disk`. The
    /// factory touches only files whose names consist of a [`member_name`](super::member_name), a
    /// hyphen and a suffix.
    ///
    /// # Errors
    /// If the disk cannot be listed.
    pub fn new<D: Disk + Clone>(machines: impl Machines, disk: D) -> io::Result<Factory> {
        Ok(Factory(Arc::new(Typed { machines, files: Files::new(disk)? })))
    }

    /// The encoded versions of the hosted state machine.
    pub(super) fn level(&self) -> u16 {
        self.0.level()
    }

    /// Opens a member's state machine with the given contents. For a new member, this first removes
    /// any files that exist for its place.
    pub(super) fn open(
        &self,
        place: Place,
        contents: Contents,
    ) -> Result<Box<dyn OpenedMachine>, String> {
        let backup = match contents {
            Contents::Stored => return self.0.open(place, None),
            Contents::Nothing => None,
            Contents::Backup(backup) => Some(backup),
        };
        // If the log has lost this member, its files may still exist. They would not match the
        // member's new, empty log.
        self.0
            .remove(place)
            .map_err(|error| format!("cannot remove its earlier files: {error}"))?;
        self.0.open(place, backup)
    }

    pub(super) fn run_state_job(&self, place: Place, job: StateJob) -> io::Result<StateJobResult> {
        self.0.run_state_job(place, job)
    }

    /// The job that removes the files of a member whose tombstone is durable.
    pub(super) fn removal_job(&self, place: Place) -> Job {
        let factory = self.clone();
        Job::new(place.group, "remove", move || factory.remove(place))
    }

    /// Removes a member's files. A failure is only logged, because the next start tries again.
    fn remove(&self, place: Place) {
        let error = match catch_unwind(AssertUnwindSafe(|| self.0.remove(place))) {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(panic) => describe_panic(&*panic),
        };
        tracing::warn!(
            group = %place.group,
            error,
            "cannot remove the files of a removed member; the next start tries again"
        );
    }

    /// Removes the files that a crash has left behind: those of removed members, and those of
    /// members that the log never recorded. If the log may have lost members, the files of
    /// unrecorded members stay, because they may be the last copy of a group.
    pub(super) fn remove_left_over(&self, host: NodeId, found: &HostedGroups) -> io::Result<()> {
        // For each group, the highest generation that is known to be gone.
        let mut gone = BTreeMap::new();
        for (place, is_deleted) in &found.tombstones {
            let generation = if *is_deleted { u32::MAX } else { generation_of(place.member) };
            gone.insert(place.group, generation);
        }
        for (place, _) in &found.members {
            gone.insert(place.group, generation_of(place.member).saturating_sub(1));
        }
        let members: BTreeSet<&Place> = found.members.iter().map(|(place, _)| place).collect();
        for (group, generation) in self.0.list()? {
            let place = Place { group, member: member_id(generation, host) };
            let is_gone = gone.get(&group).is_some_and(|gone| generation <= *gone);
            if !members.contains(&place) && (is_gone || !found.has_lost) {
                self.remove(place);
            }
        }
        Ok(())
    }
}

impl std::fmt::Debug for Factory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Factory").finish_non_exhaustive()
    }
}

/// The application's state machines and the directory of saved states, with their concrete types.
struct Typed<S, D: Disk> {
    machines: S,
    files: Files<D>,
}

impl<S: Machines, D: Disk + Clone> Storage for Typed<S, D> {
    fn level(&self) -> u16 {
        self.machines.versions().encode()
    }

    fn open(&self, place: Place, backup: Option<Backup>) -> Result<Box<dyn OpenedMachine>, String> {
        let mut machine = self.machines.open(place)?;
        let disk = self.files.of(place);
        let is_loaded = backup.is_some();
        if let Some(backup) = backup {
            backup.restore_into(&mut machine, &disk, Configuration::of_voters([place.member]))?;
        }
        let saved = SavedState::recover(&disk).map_err(|error| error.to_string())?;
        let record =
            saved.as_ref().map(|state| state.record.clone()).or_else(|| machine.recovered());
        let (last_applied, time_ms) = last_applied(record.as_deref())?;
        Ok(Box::new(Opened { machine, saved, is_loaded, last_applied, time_ms }))
    }

    fn run_state_job(&self, place: Place, job: StateJob) -> io::Result<StateJobResult> {
        job.run(&self.files.of(place))
    }

    fn remove(&self, place: Place) -> io::Result<()> {
        self.files.of(place).remove_all()?;
        self.machines.remove(place)
    }

    fn list(&self) -> io::Result<BTreeSet<(GroupId, u32)>> {
        Ok(self.machines.list()?.into_iter().chain(self.files.owners()).collect())
    }
}

/// Decodes the record of an applied state into its last entry and the cluster time of that entry.
/// Without a record, returns the values of an empty state.
fn last_applied(record: Option<&[u8]>) -> Result<(LastApplied, u64), String> {
    let state = record.map(AppliedState::decode).transpose().map_err(|error| error.to_string())?;
    let AppliedState { applied, membership, time_ms, .. } = state.unwrap_or_default();
    Ok((LastApplied { applied, configuration: membership.configuration().clone() }, time_ms))
}

/// An [`OpenedMachine`] with its concrete type.
struct Opened<M> {
    machine: M,
    saved: Option<SavedState>,
    /// Whether the state machine holds the saved state already, as it does after a restore.
    is_loaded: bool,
    last_applied: LastApplied,
    time_ms: u64,
}

impl<M: StateMachine> OpenedMachine for Opened<M> {
    fn last_applied(&self) -> LastApplied {
        self.last_applied.clone()
    }

    fn time_ms(&self) -> u64 {
        self.time_ms
    }

    fn start(self: Box<Self>, plan: MemberPlan) -> Result<Box<dyn HostedMember>, StartError> {
        let Opened { machine, saved, is_loaded, .. } = *self;
        let now = plan.now;
        let boot_id = plan.boot_id;
        let group = plan.place.group;
        let (start, hosting) = plan.into_start(saved);
        let member = Member::hosted_with_state(now, start, machine, hosting, is_loaded)?;
        let (mut driver, _) = ServingDriver::new(boot_id, group.0, member);
        driver.use_worker();
        Ok(Box::new(driver))
    }
}

impl MemberPlan {
    /// Combines the plan, the recovered log and the saved state into the arguments that start a
    /// member.
    fn into_start(self, saved: Option<SavedState>) -> (MemberStart, Hosting) {
        let OpenedLog { recovered, time_ms } = *self.log;
        let hosting = Hosting {
            budgets: self.budgets,
            ping_results: self.ping_results,
            recovered_at: recovered.recovered_at,
        };
        let start = MemberStart {
            id: self.place.member,
            group: self.place.group.0,
            boot_id: self.boot_id,
            hard_state: recovered.hard_state,
            configuration: recovered.base_configuration,
            configurations: recovered.configurations,
            log: recovered.range,
            time_ms,
            metadata: recovered.metadata,
            level: self.level,
            faulty: recovered.faulty,
            recovering: recovered.recovering,
            saved,
            options: self.options,
            seed: self.seed,
        };
        (start, hosting)
    }
}
