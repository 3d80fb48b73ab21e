//! Opens a member: recovers its log, and checks that the log and the state machine belong to it.

use std::collections::{BTreeMap, VecDeque};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use jangada_net::handshake::{Boot, PeerKey};
use jangada_net::transport::Proof;
use jangada_net::{PeerListener, TransportConfig, host_port, is_secured};
use jangada_raft::{Configuration, Index, LogId, NodeId};
use jangada_wal::{FileDisk, Identity, LastApplied, OpenError, Recovered, Wal};

use super::error::NodeError;
use super::event_loop::log_quarantine;
use super::groups::GroupMachines;
use super::metrics::NodeMetrics;
use super::open_log::OpenLog;
use super::transport::TransportSource;
use crate::handle::Handle;
use crate::host::{GroupsStart, Host, HostStart, Mailbox, StartedHost};
use crate::identity::addresses::OwnAddresses;
use crate::identity::boots::Boots;
use crate::identity::config::{Config, SyncObserver};
use crate::identity::forced::{Force, ForceError, Others, force_single_member, write_metadata};
use crate::identity::keys;
use crate::identity::own_list_entry;
use crate::identity::peers::Directory;
use crate::identity::record::{LogStatus, StateRecord, is_disk_full};
use crate::log::last_time_ms;
use crate::log::requests::{HostedGroups, LogRequest};
use crate::log::shared::SharedLog;
use crate::log::store::{LogStore, StoredLog};
use crate::machine::applied_state::{AppliedState, PeerIncarnations, members_of};
use crate::machine::saved::SavedState;
use crate::machine::versions::Versions;
use crate::machine::{Placement, StateMachine};
use crate::member::log::metadata::MemberMetadata;
use crate::member::{Member, MemberStart, Options, StartError, StopReason};
use crate::runtime::clock::Clock;
use crate::runtime::pool::Pool;

/// An opened member, which sends and accepts nothing until it runs.
pub struct Opened<M: StateMachine> {
    pub(super) handle: Handle<M>,
    pub(super) host: OpenedHost,
}

/// All of [`Opened`] that does not depend on the type of a state machine.
pub(super) struct OpenedHost {
    /// The part of the host for the first event thread, which has the root member.
    pub(super) first: Host,
    /// The parts for the further event threads.
    pub(super) others: Vec<Host>,
    pub(super) mailbox: Mailbox,
    pub(super) has_groups: bool,
    pub(super) pool: Pool,
    /// Whether there will be any job for the pool.
    pub(super) needs_workers: bool,
    pub(super) options: Options,
    pub(super) clock: Clock,
    pub(super) log: OpenLog,
    pub(super) disk: FileDisk,
    pub(super) record: StateRecord<FileDisk>,
    pub(super) transport: TransportConfig,
    /// This start's boot count; `None` if the disk was too full to record it.
    pub(super) boots: Option<Boots>,
    pub(super) carrier: TransportSource,
    pub(super) peer_incarnations: PeerIncarnations,
    pub(super) peer_boots: BTreeMap<NodeId, Boot>,
    pub(super) sync_observer: SyncObserver,
    pub(super) metrics: Arc<NodeMetrics>,
    pub(super) recovered: String,
    pub(super) directory: Directory,
}

impl<M: StateMachine> Opened<M> {
    /// A handle to the member. Requests wait until the member runs.
    #[must_use]
    pub fn handle(&self) -> Handle<M> {
        self.handle.clone()
    }

    /// The member's metrics.
    #[must_use]
    pub fn metrics(&self) -> Arc<NodeMetrics> {
        self.host.metrics.clone()
    }

    /// The record of the member's own state, in which the server keeps its part.
    #[doc(hidden)]
    #[must_use]
    pub fn record(&self) -> StateRecord<FileDisk> {
        self.host.record.clone()
    }

    /// A summary of the log's recovery.
    #[must_use]
    pub fn recovered(&self) -> &str {
        &self.host.recovered
    }
}

/// Recovers the log and joins it with the state machine.
///
/// # Errors
/// See [`NodeError`]. Nothing on disk changes if the log belongs to another member. A log that
/// holds further groups is refused with [`NodeError::HasGroups`].
pub fn open<M: StateMachine>(config: Config, machine: M) -> Result<Opened<M>, NodeError> {
    open_with_state(config, machine, false, None)
}

/// As [`open`], for a host with further groups.
pub(crate) fn open_with_groups<M: StateMachine>(
    config: Config,
    root: M,
    groups: GroupMachines,
) -> Result<Opened<M>, NodeError> {
    open_with_state(config, root, false, Some(groups))
}

/// As [`open`]. `is_loaded` says that the state machine holds the saved state already.
pub(super) fn open_with_state<M: StateMachine>(
    mut config: Config,
    machine: M,
    is_loaded: bool,
    groups: Option<GroupMachines>,
) -> Result<Opened<M>, NodeError> {
    if !config.members.iter().any(|member| member.id == config.id) {
        return Err(NodeError::NotAMember(config.id));
    }
    config.check().map_err(NodeError::Config)?;
    let has_groups = groups.is_some();
    let groups_directory = has_groups.then(|| config.check_for_groups());
    let groups_directory = groups_directory.transpose().map_err(NodeError::Config)?;
    let disk = lock_directory(&mut config)?;
    let record = open_record(&mut config, &disk)?;
    if let Some(reporter) = copy_seen_by(&config, &record) {
        return Err(NodeError::Ended(StopReason::ClonedDirectory { id: config.id, reporter }));
    }
    let saved = SavedState::recover(&disk).map_err(NodeError::Saved)?;
    let applied = match &saved {
        Some(saved) => Some(saved.record.clone()),
        None => machine.recovered(),
    };
    let applied_state =
        applied.map(|bytes| AppliedState::decode(&bytes)).transpose()?.unwrap_or_default();
    let RecoveredLog { log, recovered, hosted, own, time_ms } = match config.log_store.take() {
        Some(store) => recover_store(&config, store, &disk, &record, &applied_state)?,
        None => recover_wal(&config, &disk, &record, &applied_state, groups.as_ref())?,
    };
    log_corruption(&recovered);
    let groups = match groups.zip(groups_directory) {
        Some((machines, directory)) => Some(GroupsStart {
            factory: machines.open_in(&directory, recovered.identity)?,
            found: hosted,
            event_threads: config.event_threads,
            balances_leaders: config.balance_leaders,
            seed: random()?,
        }),
        None => None,
    };
    let boot_id = random()?;
    let MemberMetadata { peer_incarnations, quarantine, is_rolled_back, boots_min, .. } =
        MemberMetadata::decode(&recovered.metadata)?;
    if is_rolled_back {
        tracing::warn!(
            "still recovering from an older copy of the data directory; this member does not vote"
        );
    }
    let clock = Clock::start();
    let boots = count_boot(&config, &record, &clock, boots_min)?;
    let start = member_start::<M>(&config, &recovered, boot_id, time_ms, saved)?;
    // Only the built-in transport compares boot counts.
    let boot_count = boots.filter(|_| config.transport.is_none()).map_or(0, |boots| boots.count);
    let member = Member::with_state(clock.now(), start, machine, is_loaded)?;
    let member = member.asking(config.witnesses()).counting_from(boot_count);
    if let Some(quarantine) = quarantine.filter(|_| member.quarantine().is_some()) {
        log_quarantine(quarantine);
    }
    if let Some(warning) = member.startup_warning() {
        tracing::warn!("{warning}");
    }
    let proof = proof(&config, &disk, &record)?;
    let newest = recovered.configurations.last().map_or(Index(0), |(index, _)| *index);
    let uses_tcp = config.transport.is_none();
    let carrier = match config.transport.take() {
        Some(transport) => TransportSource::Custom(transport),
        None => TransportSource::Tcp(listen(&mut config)?),
    };
    let directory =
        Directory::new(config.id, config.initial_cluster_state, &config.members, own, newest);
    let incarnation = recovered.identity.incarnation;
    let transport = transport_config(&config, &directory, &member, incarnation, boots, proof);
    let needs_workers = has_groups || member.machine().placement() != Placement::Inline;
    let (options, peer_boots) = (*member.options(), member.peer_boots().clone());
    let StartedHost { first, others, mailbox, root: handle, shared } =
        Host::start(HostStart { root: member, root_group: config.group, boot_id, groups })?;
    handle.shared().uses_tcp.store(uses_tcp, Ordering::Relaxed);
    let pool = Pool::new();
    let metrics = Arc::new(NodeMetrics::new(pool.workers(), shared));
    let _ = handle.shared().node_metrics.set(Arc::downgrade(&metrics) as _);
    metrics.log_bytes.store(log.bytes(), Ordering::Relaxed);
    let host = OpenedHost {
        first,
        others,
        mailbox,
        has_groups,
        pool,
        needs_workers,
        options,
        clock,
        log,
        disk,
        record,
        transport,
        boots,
        carrier,
        peer_incarnations,
        peer_boots,
        sync_observer: config.sync_observer.unwrap_or_else(|| Box::new(|_, _| ())),
        metrics,
        recovered: recovered.report.to_string(),
        directory,
    };
    Ok(Opened { handle, host })
}

/// Takes the lock of the log's directory, and keeps it in `config`. Calling this before the state
/// machine is opened makes a second process fail before it touches that.
pub(crate) fn lock_directory(config: &mut Config) -> Result<FileDisk, NodeError> {
    let disk = match config.log_disk.take() {
        Some(disk) => disk,
        None => FileDisk::open(&config.log_directory)
            .map_err(|error| NodeError::Log { directory: config.log_directory.clone(), error })?,
    };
    Ok(config.log_disk.insert(disk).clone())
}

fn log_corruption(recovered: &Recovered) {
    if recovered.report.has_corrupt_entries() {
        tracing::error!(found = %recovered.report, "found corruption in the log");
    } else if recovered.recovering {
        tracing::warn!("still recovering from corruption in the log; this member does not vote");
    }
}

fn member_start<M: StateMachine>(
    config: &Config,
    recovered: &Recovered,
    boot_id: u64,
    time_ms: u64,
    saved: Option<SavedState>,
) -> Result<MemberStart, NodeError> {
    Ok(MemberStart {
        id: config.id,
        group: config.group,
        boot_id,
        hard_state: recovered.hard_state,
        configuration: recovered.base_configuration.clone(),
        configurations: recovered.configurations.clone(),
        log: recovered.range.clone(),
        time_ms,
        metadata: recovered.metadata.clone(),
        level: Versions::of::<M>().encode(),
        faulty: recovered.faulty.clone(),
        recovering: recovered.recovering,
        saved,
        options: config.options,
        seed: random()?,
    })
}

fn transport_config<M: StateMachine>(
    config: &Config,
    directory: &Directory,
    member: &Member<M>,
    incarnation: u64,
    boots: Option<Boots>,
    proof: Proof,
) -> TransportConfig {
    TransportConfig {
        cluster: config.cluster,
        group: config.group,
        member: config.id,
        incarnation,
        advertised: directory.advertised(),
        seeds: config.seed_addresses(),
        level: config.options.offered_level(Versions::of::<M>().encode()),
        boots: boots.map_or(0, |boots| boots.count),
        peers: directory.peers(&member.peers()),
        limits: config.transport_limits.clone(),
        security: config.security.clone(),
        proof: Some(proof),
        visits: config.visits.clone(),
    }
}

/// An opened log, with what the member starts from.
struct RecoveredLog {
    log: OpenLog,
    recovered: Recovered,
    hosted: HostedGroups,
    own: OwnAddresses,
    /// The cluster time of the last entry.
    time_ms: u64,
}

/// Opens the built-in log, and makes the changes that must precede the start: forcing a new
/// cluster, marking an older copy as rolled back, and listing a single member's new addresses.
fn recover_wal(
    config: &Config,
    disk: &FileDisk,
    record: &StateRecord<FileDisk>,
    applied_state: &AppliedState,
    groups: Option<&GroupMachines>,
) -> Result<RecoveredLog, NodeError> {
    let (mut wal, mut recovered) = open_log(config, disk.clone(), record, applied_state)?;
    if let Some(file_system) = disk.file_system_without_reserve() {
        tracing::warn!(
            file_system,
            "the log has no reserve on this copy-on-write file system, so a full disk also stops \
             deletions; keep space free for the log's directory, or move it to ext4 or XFS"
        );
    }
    // Opening has begun a segment, even if this start fails.
    wal.record_newest();
    let mut log = SharedLog::new(wal);
    // Members that do not run would keep the log from being purged, and their groups would miss
    // them without any sign on this host.
    let members = log.groups().members.len();
    if members > 0 && groups.is_none() {
        return Err(NodeError::HasGroups { directory: config.log_directory.clone(), members });
    }
    let has_peers = members_of(&recovered.configuration).any(|member| member != config.id);
    let is_older_copy = recovered.range.last < config.known_applied;
    if config.force_new_cluster || is_older_copy && !has_peers {
        force(config, log.wal_mut(), &mut recovered, applied_state)?;
    } else if is_older_copy {
        if groups.is_some() {
            let mut requests = VecDeque::from([LogRequest::MarkLoss]);
            log.serve(&mut requests, &mut Vec::new()).map_err(NodeError::Read)?;
        }
        let metadata = MemberMetadata::decode(&recovered.metadata)?;
        let marked = MemberMetadata { is_rolled_back: true, ..metadata };
        write_metadata(&marked, log.wal_mut(), &mut recovered).map_err(NodeError::Read)?;
    }
    let (advertised, wal) = (config.advertised_addresses(), log.wal_mut());
    let clock_ms = Clock::start().now().wall_ms;
    let own = own_list_entry(
        config.id,
        &advertised,
        record,
        wal,
        &mut recovered,
        applied_state,
        clock_ms,
    )
    .map_err(NodeError::Read)?;
    let time_ms = last_time_ms(wal, &recovered).map_err(NodeError::Read)?;
    let hosted = log.groups();
    Ok(RecoveredLog { log: OpenLog::Wal(Box::new(log)), recovered, hosted, own, time_ms })
}

/// Opens the log in the application's store, or creates it there at the first start.
fn recover_store(
    config: &Config,
    mut store: Box<dyn LogStore>,
    disk: &FileDisk,
    record: &StateRecord<FileDisk>,
    applied_state: &AppliedState,
) -> Result<RecoveredLog, NodeError> {
    let directory = config.log_directory.clone();
    let failed = |error| NodeError::Log { directory: directory.clone(), error };
    if Wal::exists(disk).map_err(failed)? {
        return Err(NodeError::Config(format!(
            "{} holds a built-in log, which `log_store` would ignore; to change a member's log, \
             remove the member and add it again with an empty directory",
            directory.display()
        )));
    }
    let (cluster, member, group) = (config.cluster, config.id.0, config.group);
    let identity = |incarnation| Identity { cluster, member, incarnation, group };
    match StoredLog::owner(&mut *store).map_err(NodeError::LogStore)? {
        Some(found) if found != identity(found.incarnation) => {
            let wanted = identity(found.incarnation);
            return Err(NodeError::Foreign { directory, found, wanted });
        }
        Some(_) => {}
        None if applied_state.applied != LogId::default() => {
            return Err(StartError::NoLog { applied: applied_state.applied }.into());
        }
        None => {
            save_identity(config, disk, record)?;
            StoredLog::create(&mut *store, identity(random()?), &config.first_configuration())
                .map_err(NodeError::LogStore)?;
        }
    }
    let (log, recovered, time_ms) = StoredLog::open(store, &last_applied(config, applied_state))
        .map_err(NodeError::LogStore)?;
    let listed = recovered.configuration.addresses.get(&config.id).map_or(&[][..], |listed| listed);
    let own = OwnAddresses::open(&config.advertised_addresses(), listed, record)
        .map_err(|error| disk_failed(config, error))?;
    let log = OpenLog::Store { log: Box::new(log), is_full: false };
    Ok(RecoveredLog { log, recovered, hosted: HostedGroups::default(), own, time_ms })
}

/// What the state machine has applied, so that the log can complete a reset to a snapshot that a
/// crash has interrupted.
fn last_applied(config: &Config, applied_state: &AppliedState) -> LastApplied {
    let configuration = match applied_state.membership.configuration() {
        none if none.voters.is_empty() => config.first_configuration(),
        known => known.clone(),
    };
    LastApplied { applied: applied_state.applied, configuration }
}

/// Reads the record of the member's own state. It changes nothing, so a start that fails later
/// leaves no empty record in place of a lost one.
fn open_record(config: &mut Config, disk: &FileDisk) -> Result<StateRecord<FileDisk>, NodeError> {
    let directory = config.log_directory.clone();
    let has_log = match &mut config.log_store {
        // Another member's log is reported as such when it is opened.
        Some(store) => StoredLog::owner(&mut **store).map_err(NodeError::LogStore)?.is_some_and(
            |Identity { cluster, member, group, .. }| {
                (cluster, member, group) == (config.cluster, config.id.0, config.group)
            },
        ),
        None => Wal::exists(disk)
            .map_err(|error| NodeError::Log { directory: directory.clone(), error })?,
    };
    let log =
        if has_log { LogStatus::of_existing(config.force_new_cluster) } else { LogStatus::Absent };
    StateRecord::open(disk.clone(), log).map_err(|error| NodeError::OwnState { directory, error })
}

/// Makes the record and the key durable at the first start, so that no log exists without them.
fn save_identity(
    config: &Config,
    disk: &FileDisk,
    record: &StateRecord<FileDisk>,
) -> Result<(), NodeError> {
    let saved = record.save().and_then(|()| keys::own(disk)).map(drop);
    let directory = config.log_directory.clone();
    saved.map_err(|error| NodeError::Log { directory, error: error.into() })
}

/// The peer that has recognised this directory as a clone. It is ignored when a new cluster is
/// forced, since no other member is then left that could hold more.
fn copy_seen_by(config: &Config, record: &StateRecord<FileDisk>) -> Option<NodeId> {
    record.state().boots.copy_seen_by.filter(|_| !config.force_new_cluster)
}

fn count_boot(
    config: &Config,
    record: &StateRecord<FileDisk>,
    clock: &Clock,
    boots_min: u32,
) -> Result<Option<Boots>, NodeError> {
    let time_s = u32::try_from(clock.now().wall_ms / 1000).unwrap_or(u32::MAX / 2);
    Boots::count(record, random()?, time_s, boots_min).map_err(|error| disk_failed(config, error))
}

/// Loads the keys by which members prove their identity. A member that has lost its key makes a new
/// one. If a full disk cannot hold that, the key lasts only for this run.
fn proof(
    config: &Config,
    disk: &FileDisk,
    record: &StateRecord<FileDisk>,
) -> Result<Proof, NodeError> {
    let key = Arc::new(match keys::own(disk) {
        Ok(key) => key,
        Err(error) if is_disk_full(&error) => {
            tracing::warn!(%error, "cannot save the key by which this member proves who it is");
            PeerKey::generate()
        }
        Err(error) => return Err(disk_failed(config, error)),
    });
    if !config.demand_proof {
        // A peer that has lost its key shows a new one.
        match record.update(|state| state.peer_keys.clear()) {
            Err(error) if is_disk_full(&error) => {
                tracing::warn!(%error, "cannot forget the keys of the other members");
            }
            forgotten => forgotten.map_err(|error| disk_failed(config, error))?,
        }
        return Ok(Proof { key, peers: BTreeMap::new(), is_demanded: false });
    }
    let mut peers = config.peer_keys.clone();
    peers.extend(record.state().peer_keys);
    peers.remove(&config.id);
    Ok(Proof { key, peers, is_demanded: true })
}

fn disk_failed(config: &Config, error: std::io::Error) -> NodeError {
    NodeError::Log { directory: config.log_directory.clone(), error: OpenError::Io(error) }
}

fn random() -> Result<u64, NodeError> {
    let drawn = getrandom::u64().map_err(|e| NodeError::System(std::io::Error::other(e)))?;
    Ok(drawn | 1) // never zero, which stands for "none"
}

/// Opens the built-in log if it is this member's, or creates it at the first start.
fn open_log(
    config: &Config,
    disk: FileDisk,
    record: &StateRecord<FileDisk>,
    applied_state: &AppliedState,
) -> Result<(Wal<FileDisk>, Recovered), NodeError> {
    let directory = config.log_directory.clone();
    let failed = |error| NodeError::Log { directory: directory.clone(), error };
    let mut identity = Identity {
        cluster: config.cluster,
        member: config.id.0,
        incarnation: random()?,
        group: config.group,
    };
    if is_left_over(&disk, identity, applied_state).map_err(&failed)? {
        tracing::info!(
            directory = %directory.display(),
            "removing the log of an earlier start that never joined a cluster"
        );
        jangada_wal::remove_unused(&disk).map_err(&failed)?;
    }
    if !Wal::exists(&disk).map_err(&failed)? {
        if config.force_new_cluster {
            return Err(NodeError::Force(ForceError::NoLog));
        }
        // No log is created, because the next start would mistake an empty one for a log that was
        // being reset to a snapshot.
        if applied_state.applied != LogId::default() {
            return Err(StartError::NoLog { applied: applied_state.applied }.into());
        }
        save_identity(config, &disk, record)?;
        let (options, first) = (config.log_options.clone(), config.first_configuration());
        return Wal::create(disk, options, identity, first).map_err(failed);
    }
    let last_applied = last_applied(config, applied_state);
    if is_foreign_state(config.id, &disk, applied_state, &last_applied).map_err(&failed)? {
        return Err(NodeError::ForeignState { directory });
    }
    let options = config.log_options.clone();
    let (wal, recovered) =
        Wal::open_with_progress(disk, options, &last_applied).map_err(&failed)?;
    let found = recovered.identity;
    identity.incarnation = found.incarnation;
    if found != identity {
        return Err(NodeError::Foreign { directory, found, wanted: identity });
    }
    Ok((wal, recovered))
}

/// Whether the state machine belongs to another cluster than the log. The applied state has no
/// cluster ID, so this checks whether the two have any member in common.
fn is_foreign_state(
    own: NodeId,
    disk: &FileDisk,
    applied_state: &AppliedState,
    last_applied: &LastApplied,
) -> Result<bool, OpenError> {
    let (present, removed) =
        (applied_state.membership.configuration(), applied_state.membership.removed());
    let knows =
        |id: NodeId| members_of(present).any(|member| member == id) || removed.contains(&id);
    // Spares most starts a second scan of the log.
    if present.voters.is_empty() || knows(own) {
        return Ok(false);
    }
    // A new member may hold a state from before its addition.
    let logged = jangada_wal::configuration_at(disk, last_applied)?;
    Ok(!logged.voters.is_empty() && !members_of(&logged).any(knows))
}

/// Whether the directory holds another member's log that never took part in a cluster. A rejected
/// start leaves such a log.
fn is_left_over(
    disk: &FileDisk,
    wanted: Identity,
    applied_state: &AppliedState,
) -> Result<bool, OpenError> {
    let found = jangada_wal::owner(disk)?;
    let same = |found: Identity| Identity { incarnation: wanted.incarnation, ..found } == wanted;
    let is_another = found.is_some_and(|found| !same(found));
    Ok(is_another && applied_state.applied == LogId::default() && jangada_wal::is_unused(disk)?)
}

/// Forces a new cluster, and tells the operator what to do next. A member that is alone on an older
/// copy of its directory does that unasked, which only begins a new history.
fn force(
    config: &Config,
    wal: &mut Wal<FileDisk>,
    recovered: &mut Recovered,
    applied_state: &AppliedState,
) -> Result<(), NodeError> {
    let others = Others { seeds: config.seed_addresses(), security: config.security.as_deref() };
    let addresses = config.advertised_addresses();
    let identity = recovered.identity;
    let check = |known: &Configuration, end| {
        if members_of(known).any(|member| member != config.id) {
            others.check_gone(&addresses, known, identity)?;
        }
        match &config.force_check {
            Some(check) if config.force_new_cluster => check(end).map_err(ForceError::Vetoed),
            _ => Ok(0),
        }
    };
    let clock_ms = Clock::start().now().wall_ms;
    let force = Force { own: config.id, addresses: &addresses, clock_ms };
    let given_up = force_single_member(force, wal, recovered, applied_state, check);
    let given_up = given_up.map_err(NodeError::Force)?;
    if !config.force_new_cluster {
        return Ok(());
    }
    if given_up.is_empty() {
        tracing::warn!(
            "this member is the only voter already, and has only begun a new history; remove \
             force_new_cluster from its configuration"
        );
    } else {
        let given_up: Vec<_> = given_up.iter().map(ToString::to_string).collect();
        tracing::warn!(
            given_up = given_up.join(","),
            "FORCED A NEW CLUSTER of this member alone: what only the others held is lost, and they \
             must never run again with the data they have; empty their data directories, \
             remove force_new_cluster from this member's configuration, and add new members"
        );
    }
    Ok(())
}

/// Takes the given listeners, or binds this member's own addresses.
fn listen(config: &mut Config) -> Result<Vec<PeerListener>, NodeError> {
    let given = std::mem::take(&mut config.listeners);
    if !given.is_empty() {
        return Ok(given);
    }
    config
        .own_addresses()
        .map(|address| {
            let listen = |error| NodeError::Listen { address: address.clone(), error };
            let socket = TcpListener::bind(host_port(address)).map_err(listen)?;
            Ok(PeerListener { socket, secured: is_secured(address) })
        })
        .collect()
}
