//! Starts a process in the order of the networked runtime: reads the member's own state, recovers
//! the log, counts the start, and creates the member and its host.

use bytes::Bytes;
use jangada::driver::{
    AppliedState, Member, MemberMetadata, MemberStart, Now, SavedState, last_time_ms,
};
use jangada::host::{GroupsStart, Host, HostStart, StartedHost};
use jangada::identity::{
    Boots, Force, LogStatus, OwnAddresses, StateRecord, force_single_member, own_list_entry,
};
use jangada::raw::{Options, StateMachine, Witnesses};
use jangada_raft::{Configuration, NodeId};
use jangada_wal::{Identity, LastApplied, OpenError, Recovered, Wal};

use super::{ExitReason, LogThread};
use crate::disk::DiskHandle;

/// The witnesses in a world in which no other cluster could dial a member at its first start.
pub const INITIAL_MEMBERS: Witnesses = Witnesses { listen_us: 0, needs_consent: false };

/// What a process is started with.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The owner of the log, if it must be created.
    pub identity: Identity,
    /// The configuration with which a new log begins.
    pub first: Configuration,
    /// Whom the member asks before it begins an empty cluster.
    pub witnesses: Option<Witnesses>,
    /// Whether the boot count also rises under writes, as in a real process.
    pub raises_boot_count: bool,
    /// The member's own addresses.
    pub addresses: Vec<String>,
    /// Whether the member becomes the only voter.
    pub forces_new_cluster: bool,
    /// The sizes of the log.
    pub log: jangada_wal::Options,
    /// The member's limits and intervals.
    pub member: Options,
    /// The encoded [`jangada::raw::Versions`] that the program supports.
    pub level: u16,
    /// The ID of this process, which must be unique.
    pub boot_id: u64,
    /// The lowest boot count that this start may have.
    pub boots_min: u32,
    /// The seed of the member's random decisions.
    pub seed: u64,
    /// The clocks of the process.
    pub now: Now,
}

/// What a start has read from the disk. A world learns of it even if the start fails later.
#[derive(Clone, Copy, Debug)]
pub enum Found<'a> {
    /// What the state machine has applied. The log is opened next.
    State(&'a AppliedState),
    /// The log, before the start appends anything to it.
    Log(&'a Recovered),
}

/// A process that has recovered its disk, and has no member yet.
pub struct Recovery {
    /// The open log.
    pub log: LogThread,
    /// Its contents, with what the start has appended.
    pub recovered: Recovered,
    /// The member's metadata in the log.
    pub metadata: MemberMetadata,
    /// The record of the member's own state.
    pub record: StateRecord<DiskHandle>,
    /// The member's present and former addresses.
    pub own: OwnAddresses,
    /// The number of starts on this disk; `None` if the disk was too full to count this one.
    pub boots: Option<Boots>,
    /// `None` once the host has started.
    start: Option<(Now, MemberStart)>,
    witnesses: Option<Witnesses>,
    raises_boot_count: bool,
}

impl std::fmt::Debug for Recovery {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Recovery").field("recovered", &self.recovered).finish_non_exhaustive()
    }
}

/// Recovers a member's disk, or prepares an empty one. `applied` is what the open state machine has
/// [recovered](StateMachine::recovered).
///
/// # Errors
/// Why the process exits instead.
pub fn recover(
    disk: &DiskHandle,
    settings: &Settings,
    applied: Option<Bytes>,
    found: &mut dyn FnMut(Found<'_>),
) -> Result<Recovery, ExitReason> {
    let (id, addresses) = (NodeId(settings.identity.member), &settings.addresses);
    let record = open_record(disk, settings.forces_new_cluster)?;
    let copy_seen_by = record.state().boots.copy_seen_by;
    if let Some(reporter) = copy_seen_by.filter(|_| !settings.forces_new_cluster) {
        return Err(ExitReason::Copy(reporter));
    }
    let saved = SavedState::recover(disk).map_err(ExitReason::start)?;
    let applied = saved.as_ref().map(|saved| saved.record.clone()).or(applied);
    let applied = applied.map(|bytes| AppliedState::decode(&bytes));
    let applied = applied.transpose().map_err(ExitReason::start)?.unwrap_or_default();
    found(Found::State(&applied));

    let configuration = match applied.membership.configuration() {
        none if none.voters.is_empty() => settings.first.clone(),
        known => known.clone(),
    };
    let last_applied = LastApplied { applied: applied.applied, configuration };
    let (wal, mut recovered) = open_log(disk, settings, &last_applied)?;
    found(Found::Log(&recovered));
    let mut log = LogThread::new(wal, disk.clone());
    let wal = log.shared.wal_mut();
    if settings.forces_new_cluster {
        let force = Force { own: id, addresses, clock_ms: settings.now.wall_ms };
        force_single_member(force, wal, &mut recovered, &applied, |_, _| Ok(0))?;
    }
    let own = own_list_entry(
        id,
        addresses,
        &record,
        wal,
        &mut recovered,
        &applied,
        settings.now.wall_ms,
    )?;
    let time_ms = last_time_ms(wal, &recovered)?;

    let metadata = MemberMetadata::decode(&recovered.metadata).map_err(ExitReason::start)?;
    let time_s = u32::try_from(settings.now.wall_ms / 1000).unwrap_or(u32::MAX / 2);
    let boots_min = metadata.boots_min.max(settings.boots_min);
    let boots = Boots::count(&record, settings.boot_id, time_s, boots_min);
    let boots = boots.map_err(OpenError::Io)?;
    let start = MemberStart {
        id,
        group: settings.identity.group,
        boot_id: settings.boot_id,
        hard_state: recovered.hard_state,
        configuration: recovered.base_configuration.clone(),
        configurations: recovered.configurations.clone(),
        log: recovered.range.clone(),
        time_ms,
        metadata: recovered.metadata.clone(),
        level: settings.level,
        faulty: recovered.faulty.clone(),
        recovering: recovered.recovering,
        saved,
        options: settings.member,
        seed: settings.seed,
    };
    let start = Some((settings.now, start));
    let Settings { witnesses, raises_boot_count, .. } = *settings;
    Ok(Recovery {
        log,
        recovered,
        metadata,
        record,
        own,
        boots,
        start,
        witnesses,
        raises_boot_count,
    })
}

impl Recovery {
    /// Creates the root member with this state machine, and its host.
    ///
    /// # Errors
    /// Why the process exits instead.
    ///
    /// # Panics
    /// At a second call.
    pub fn start_host<M: StateMachine>(
        &mut self,
        machine: M,
        groups: Option<GroupsStart>,
    ) -> Result<StartedHost<M>, ExitReason> {
        let (now, start) = self.start.take().expect("a process starts one host");
        let (root_group, boot_id) = (start.group, start.boot_id);
        let root = Member::new(now, start, machine)?;
        let boot_count = if self.raises_boot_count { self.boot_count() } else { 0 };
        let root = root.asking(self.witnesses).counting_from(boot_count);
        Ok(Host::start(HostStart { root, root_group, boot_id, groups })?)
    }

    /// The count that the process shows in its handshakes; 0 if it has none.
    #[must_use]
    pub fn boot_count(&self) -> u32 {
        self.boots.map_or(0, |boots| boots.count)
    }
}

/// Reads the record of the member's own state. Creates it if the member has no log yet.
pub(crate) fn open_record(
    disk: &DiskHandle,
    forces_new_cluster: bool,
) -> Result<StateRecord<DiskHandle>, ExitReason> {
    if Wal::exists(disk)? {
        return Ok(StateRecord::open(disk.clone(), LogStatus::of_existing(forces_new_cluster))?);
    }
    let record = StateRecord::open(disk.clone(), LogStatus::Absent)?;
    record.save()?;
    Ok(record)
}

/// Opens the log, or creates it.
pub(crate) fn open_log(
    disk: &DiskHandle,
    Settings { identity, first, log, .. }: &Settings,
    last_applied: &LastApplied,
) -> Result<(Wal<DiskHandle>, Recovered), ExitReason> {
    if Wal::exists(disk)? {
        return Ok(Wal::open_with_progress(disk.clone(), log.clone(), last_applied)?);
    }
    Ok(Wal::create(disk.clone(), log.clone(), *identity, first.clone())?)
}
