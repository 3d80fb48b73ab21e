//! Starts a member from its recovered log and state machine.

use std::sync::Arc;

use jangada_raft::{
    Configuration, HardState, Index, InitialState, LogId, LogIdRange, NodeId, Raft, RecoveryNonce,
};

use super::apply::Applying;
use super::apply::applier::Applier;
use super::apply::lending::ApplierSlot;
use super::apply::timer_entries::TimerEntries;
use super::clients::admin::AdminRequests;
use super::clients::leader_calls::LeaderCalls;
use super::clients::proposals::Proposals;
use super::clients::reads::Reads;
use super::clients::stages::Observations;
use super::hashes::comparisons::Hashes;
use super::hashes::replay::Replay;
use super::hosted::Hosted;
use super::leadership::availability::Availability;
use super::leadership::priority::Claims;
use super::leadership::slowness::Slowness;
use super::leadership::suspicion::Suspicion;
use super::leadership::timers::Timers;
use super::leadership::transfer::Transfers;
use super::log::OwnLog;
use super::log::disk::StallDetector;
use super::log::repair::LogRepair;
use super::log::replication::Replication;
use super::peers::connections::Connections;
use super::peers::identities::Identities;
use super::peers::membership::{Members, is_removed};
use super::peers::recovery::Recovery;
use super::peers::running_count::RunningCount;
use super::peers::version::Levels;
use super::snapshots::{SnapshotSaver, SnapshotTransfers};
use super::time::cluster_time::ClusterTime;
use super::time::pings::Pings;
use super::{Member, Now, Options, StopReason};
use crate::machine::StateMachine;
use crate::machine::applied_state::{AppliedState, Membership, MetadataError};
use crate::machine::saved::SavedState;
use crate::machine::snapshot::{SnapshotError, SnapshotSupport};
use crate::machine::versions::{explain_unsupported, supports};
use crate::member::log::metadata::MemberMetadata;

/// What a member starts from.
#[derive(Debug)]
pub struct MemberStart {
    /// This member's ID.
    pub id: NodeId,
    /// The group whose log this is.
    pub group: u64,
    /// Unique to this run of the process. Identifies its proposals.
    pub boot_id: u64,
    /// The durable term and vote.
    pub hard_state: HardState,
    /// The configuration before the log's first entry.
    pub configuration: Configuration,
    /// The configurations in the log, by index.
    pub configurations: Vec<(Index, Configuration)>,
    /// The log IDs of the durable entries.
    pub log: LogIdRange,
    /// The time of the last entry, in Unix milliseconds.
    pub time_ms: u64,
    /// The member's metadata from its log.
    pub metadata: bytes::Bytes,
    /// The encoded [`Versions`](crate::raw::Versions) that this program supports.
    pub level: u16,
    /// The entries with corrupted payloads.
    pub faulty: Vec<LogId>,
    /// Whether acknowledged entries may have been lost.
    pub recovering: bool,
    /// The saved state of a state machine that persists nothing.
    pub saved: Option<SavedState>,
    /// Limits and intervals.
    pub options: Options,
    /// The seed of all random decisions.
    pub seed: u64,
}

/// Why a member cannot start.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The log ends before, or begins after, what the state machine has applied.
    #[error(
        "the state machine has applied entry {} of term {}, but the log holds the entries after \
         {} of term {} up to {} of term {}: the two do not match; restore both from one backup, \
         or remove the member and add it again",
        applied.index,
        applied.term,
        begins.index,
        begins.term,
        ends.index,
        ends.term
    )]
    Gap {
        /// The last applied entry.
        applied: LogId,
        /// The log ID before the first entry.
        begins: LogId,
        /// The log's last entry.
        ends: LogId,
    },
    /// The state machine has applied entries, but there is no log.
    #[error(
        "the state machine has applied entry {}, but its log is gone, and with it the last \
         writes; check whether the log's disk is mounted; if it is lost, remove the member and \
         add it again, or restore a backup if there is no other member",
        applied.index
    )]
    NoLog {
        /// The last applied entry.
        applied: LogId,
    },
    /// The state machine cannot be opened.
    #[error("cannot open the state machine: {0}")]
    Storage(String),
    /// Stored metadata cannot be decoded.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// The cluster version is above what this program supports.
    #[error("{}", explain_unsupported(*cluster, *own))]
    Version {
        /// The cluster version.
        cluster: u16,
        /// The highest supported version.
        own: u16,
    },
    /// This member was removed from the cluster.
    #[error("{}", StopReason::Removed(*.0))]
    Removed(NodeId),
    /// The log has lost entries, and there is no peer to restore them.
    #[error(
        "the log, which ends with entry {}, has lost or corrupted entries that the state machine \
         does not hold, and no other member has them: restore a backup, and check the disk",
        ends.index
    )]
    Alone {
        /// The log's last entry.
        ends: LogId,
    },
    /// The state machine rejects its saved state.
    #[error("the state machine rejects the state that was saved for it: {0}")]
    Saved(#[source] SnapshotError),
    /// The [`Options`] are invalid.
    #[error("the member's options: {0}")]
    Options(String),
    /// The state machine has applied the deletion of its hosted group.
    #[error("{}", StopReason::Deleted)]
    Deleted,
}

impl<M: StateMachine> Member<M> {
    /// Starts a member on a recovered log and state machine.
    ///
    /// # Errors
    /// If the two do not match, or an option is invalid.
    pub fn new(now: Now, start: MemberStart, machine: M) -> Result<Member<M>, StartError> {
        Member::with_state(now, start, machine, false)
    }

    /// As [`Member::new`]. `is_loaded` says that the state machine holds the saved state already,
    /// as it does after a restore. Loading that again would need memory for two copies.
    pub(crate) fn with_state(
        now: Now,
        start: MemberStart,
        machine: M,
        is_loaded: bool,
    ) -> Result<Member<M>, StartError> {
        Member::start(now, start, machine, is_loaded, None)
    }

    pub(super) fn start(
        now: Now,
        start: MemberStart,
        mut machine: M,
        is_loaded: bool,
        hosted: Option<Hosted>,
    ) -> Result<Member<M>, StartError> {
        let options = start.options.checked()?;
        if let Some(saved) = &start.saved {
            // A later program's state may not load, which would hide the real reason.
            check_version(&start, &AppliedState::decode(&saved.record)?)?;
        }
        let (mut applied_state, saver) = recovered(&mut machine, start.saved.as_ref(), is_loaded)?;
        let applied = applied_state.applied.index;
        let needed = check(&start, &applied_state, machine.snapshots())?;
        let metadata = MemberMetadata::decode(&start.metadata)?;
        fill_in_membership(&mut applied_state, &start);
        let hosted_group = hosted.as_ref().map(|_| start.group);
        let (begins, last) = (start.log.prev, start.log.last_log_id());
        let recovering =
            (start.recovering || metadata.is_rolled_back).then_some(RecoveryNonce(start.boot_id));
        let raft_start = InitialState {
            id: start.id,
            hard_state: start.hard_state,
            configuration: start.configuration,
            configurations: start.configurations,
            log: start.log,
            commit: applied.max(begins.index),
            limits: options.limits,
            recovering,
        };
        let repair = LogRepair::new(&raft_start, start.faulty, now.monotonic_us);
        let random = fastrand::Rng::with_seed(start.seed);
        let timers =
            Timers::new(options.heartbeat_interval_us, options.election_timeout_us, random);
        let levels = Levels::new(start.level, &options);
        let time = ClusterTime::new(start.time_ms.max(applied_state.time_ms), now, &options);
        let applier = ApplierSlot::new(Applier::new(machine, applied_state, hosted_group));
        let state_level = applier.compares_states().then_some(levels.own);
        let mut member = Member {
            id: start.id,
            group: start.group,
            boot_id: start.boot_id,
            options,
            now,
            hosted,
            closing: None,
            raft: Raft::new(raft_start),
            timers,
            time,
            availability: Availability::new(now.monotonic_us),
            suspicion: Suspicion::new(options.election_timeout_us),
            slowness: Slowness::new(options.election_timeout_us),
            leader_last: None,
            last_election: None,
            leader_changes: 0,
            applying: Applying::default(),
            log: OwnLog::new(begins, last, start.hard_state, now),
            repair,
            recovery: Recovery::new(&metadata, start.recovering),
            running_count: RunningCount::default(),
            replication: Replication::default(),
            proposals: Proposals::default(),
            reads: Reads::new(start.boot_id, &options),
            admin_requests: AdminRequests::default(),
            observations: Observations::default(),
            leader_calls: LeaderCalls::default(),
            transfers: Transfers::default(),
            claims: Claims::new(&options),
            members: Members::new(applied),
            first_start: None,
            identities: Identities::new(metadata.peer_incarnations),
            connections: Connections::default(),
            pings: Pings::of_root(start.id, now, &options),
            levels,
            disk: StallDetector::new(now.monotonic_us),
            timer_entries: TimerEntries::new(&options),
            hashes: Hashes::default(),
            replay: Replay::new(metadata.replay_mark, applied, state_level),
            snapshots: SnapshotTransfers::new(saver, needed),
            applier,
            raft_inputs: None,
            outputs: Vec::new(),
            effects: Vec::new(),
        };
        member.start_with_members();
        member.log.withholds_saved_entries = M::GUARDS_REPLAY && applied > Index(0);
        member.resume_standing(metadata.quarantine, metadata.divergence);
        Ok(member)
    }

    /// For a log that is durable at once, such as one in memory. The driver completes each
    /// [`Effect::Write`](crate::driver::Effect::Write) before any later effect, and reports no
    /// [`Event::LogWritten`](crate::driver::Event::LogWritten).
    #[must_use]
    pub fn writing_at_once(mut self) -> Member<M> {
        self.log.writes_at_once = true;
        self
    }
}

/// Loads the saved state if that is still needed, and returns the applied state to start from.
fn recovered<M: StateMachine>(
    machine: &mut M,
    saved: Option<&SavedState>,
    is_loaded: bool,
) -> Result<(AppliedState, SnapshotSaver), StartError> {
    if let (SnapshotSupport::Whole, Some(saved)) = (machine.snapshots(), saved) {
        if !is_loaded {
            saved.read_with(|input| machine.load(input)).map_err(StartError::Saved)?;
        }
        let saver = SnapshotSaver::new(saved.clone());
        return Ok((AppliedState::decode(&saved.record)?, saver));
    }
    if saved.is_some() && machine.snapshots() == SnapshotSupport::Streamed {
        let description = "it is durable, but this member's directory holds the snapshot of a \
                           state machine in memory; start the member with the kind that it had \
                           before";
        return Err(StartError::Storage(description.to_owned()));
    }
    let applied_state = match machine.recovered() {
        Some(bytes) => AppliedState::decode(&bytes)?,
        None => AppliedState::default(),
    };
    Ok((applied_state, SnapshotSaver::default()))
}

/// Checks that the log and the state machine fit together. Returns the entry that a snapshot must
/// cover before anything can be applied, if the log begins too late.
fn check(
    start: &MemberStart,
    applied_state: &AppliedState,
    offers: SnapshotSupport,
) -> Result<Option<Index>, StartError> {
    check_version(start, applied_state)?;
    if applied_state.is_deleted() {
        return Err(StartError::Deleted);
    }
    let newest = start.configurations.last().map(|(at, newest)| (*at, newest));
    if is_removed(start.id, applied_state, newest) {
        return Err(StartError::Removed(start.id));
    }
    let (applied, begins, ends) = (applied_state.applied, start.log.prev, start.log.last_log_id());
    // A member may lose its state machine and keep its purged log.
    let has_peers = has_peers(start, applied_state);
    let is_needed = offers != SnapshotSupport::None && has_peers && applied.index < begins.index;
    if !is_needed && start.log.term_at(applied.index) != Some(applied.term) {
        return Err(StartError::Gap { applied, begins, ends });
    }
    if !has_peers && (start.recovering || !start.faulty.is_empty()) {
        return Err(StartError::Alone { ends });
    }
    Ok(is_needed.then_some(begins.index))
}

fn check_version(start: &MemberStart, applied_state: &AppliedState) -> Result<(), StartError> {
    if !supports(start.level, applied_state.version) {
        return Err(StartError::Version { cluster: applied_state.version, own: start.level });
    }
    Ok(())
}

/// Whether the cluster has other members. An empty configuration means that it has, because a
/// server that joined begins with one.
fn has_peers(start: &MemberStart, applied_state: &AppliedState) -> bool {
    let newest = start.configurations.last().map(|(_, newest)| newest);
    let known =
        [Some(&start.configuration), newest, Some(applied_state.membership.configuration())];
    let known = known.into_iter().flatten();
    let mut members = known.flat_map(jangada_raft::Configuration::members).peekable();
    members.peek().is_none() || members.any(|member| member != start.id)
}

/// Adds to the applied state what only the log says about the members.
fn fill_in_membership(applied_state: &mut AppliedState, start: &MemberStart) {
    let applied = applied_state.applied.index;
    if applied_state.membership.configuration() == &Configuration::default() {
        // The state machine starts empty.
        let applied_ones = start.configurations.iter().rev();
        let newest = applied_ones.map(|(at, c)| (*at, c)).find(|(at, _)| *at <= applied);
        let configuration = newest.map_or(&start.configuration, |(_, c)| c);
        applied_state.membership = Arc::new(Membership::new(configuration.clone()));
    }
}
