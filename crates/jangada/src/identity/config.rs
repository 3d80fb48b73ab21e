//! The configuration of a networked member.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use jangada_entry::{ADDRESS_BYTES_MAX, CONFIGURATION_MEMBERS_MAX, MEMBER_ADDRESSES_MAX};
use jangada_net::custom::PeerTransport;
use jangada_net::handshake::PublicKey;
use jangada_net::visit::Visits;
use jangada_net::{MemberInfo, MemberList, PeerListener, Security, TransportLimits, host_port};
use jangada_raft::{Configuration, Index, NodeId};
use jangada_wal::FileDisk;

use crate::identity::forced::ForceCheck;
use crate::log::store::LogStore;
use crate::member::{Options, Witnesses};

/// Limits [`Config::event_threads`]: far more than one log and one set of connections can feed.
const EVENT_THREADS_MAX: usize = 64;

/// The addresses of a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberAddress {
    /// The member.
    pub id: NodeId,
    /// Its addresses, each `host:port`, tried in order.
    pub addresses: Vec<String>,
}

pub(crate) fn addresses_by_id(members: &[MemberAddress]) -> BTreeMap<NodeId, Vec<String>> {
    let mut by_id = BTreeMap::new();
    by_id.extend(members.iter().map(|member| (member.id, member.addresses.clone())));
    by_id
}

/// How a member without a log starts.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum InitialClusterState {
    /// In a new cluster, whose first configuration is the members of the [`Config`].
    #[default]
    Bootstrap,
    /// As a member added to a cluster, which it finds through the members of the [`Config`] (see
    /// [`jangada_net::fetch_member_list`]).
    Join,
}

/// Receives each batch's time to become durable, and its bytes. It runs on the log's thread, so
/// keep it short.
pub type SyncObserver = Box<dyn Fn(Duration, u64) + Send>;

/// The configuration of a member.
pub struct Config {
    /// The cluster ID. Members of different clusters reject one another.
    pub cluster: u64,
    /// The ID of the root group, which every entry of its log carries. A host with further groups
    /// needs 0.
    pub group: u64,
    /// This member's ID.
    pub id: NodeId,
    /// All members of the cluster, including this one. Once the log holds a configuration, that one
    /// takes precedence. The addresses given here are then further places at which any member may
    /// be found.
    pub members: Vec<MemberAddress>,
    /// Further addresses at which any member may be found.
    pub seeds: Vec<String>,
    /// How the member starts if it has no log yet.
    pub initial_cluster_state: InitialClusterState,
    /// Whom an initial member asks before it begins an empty cluster. With `None` a majority of
    /// them begins one, so the caller must have made sure that there is none.
    pub witnesses: Option<Witnesses>,
    /// Makes this member the only voter, with the contents of its log, after a permanent quorum
    /// loss. The other members must never run again with their old data. A member that is alone
    /// already begins a new history too, since its directory may be an older copy.
    ///
    /// On a host with further groups, this forces only the root group. The other groups keep their
    /// members and their data, but can no longer reach the hosts that were given up. Each group
    /// that has thereby lost its quorum needs
    /// [`force_single_member`](crate::raw::Groups::force_single_member).
    pub force_new_cluster: bool,
    /// With `force_new_cluster`: a last check of the log.
    pub force_check: Option<ForceCheck>,
    /// An index that this member is known to have applied, from a record outside its log; 0 if
    /// there is none. A built-in log that ends earlier is an older copy. A member with peers then
    /// recovers from them without voting, and one without begins a new history.
    pub known_applied: Index,
    /// For [`restore`](crate::raw::restore) with a clock that may be behind: how often any backup
    /// was restored since this one was made. All members need the same number.
    pub earlier_restores: u16,
    /// The addresses at which others should find this member; if empty, its addresses in `members`.
    /// If the log lists others, the newer ones count and the log is corrected. These are newer if
    /// they differ from the log's at the start, until the log's are changed.
    pub advertised: Vec<String>,
    /// The log's directory, which is created if it is missing.
    pub log_directory: PathBuf,
    /// The log's directory, if the caller has opened it already, in order to hold its lock while
    /// the state machine is opened.
    pub log_disk: Option<FileDisk>,
    /// Replaces the built-in log. `log_directory` then holds only saved states and the member's own
    /// state, but must last as long as the store. `log_options` has no effect. A host with further
    /// groups needs the built-in log.
    pub log_store: Option<Box<dyn LogStore>>,
    /// Carries the messages between members in place of the built-in transport. All members must
    /// use the same kind. The member then opens no socket, and addresses are any text that the
    /// transport understands. `listeners` and `security` must be unset; `seeds`, `peer_keys`,
    /// `demand_proof` and `transport_limits` have no effect.
    pub transport: Option<Box<dyn PeerTransport>>,
    /// Observes each sync of the log.
    pub sync_observer: Option<SyncObserver>,
    /// Where the member accepts peers. If empty, it binds its own addresses when it starts.
    pub listeners: Vec<PeerListener>,
    /// Secures the connections between members, if set.
    pub security: Option<Arc<dyn Security>>,
    /// The keys of the other members ([`MemberList::keys`]).
    pub peer_keys: BTreeMap<NodeId, PublicKey>,
    /// Whether a member that has shown a key must prove that it still holds it. Only disable this
    /// for a while: to readmit a member that has lost its key, or to let a member catch up whose
    /// peers were all replaced while it was down.
    pub demand_proof: bool,
    /// For a server whose operator declares the members: answers the other servers' visits on the
    /// `listeners`, and keeps peers from moving to addresses that are not declared.
    pub visits: Option<Visits>,
    /// The member's limits and intervals.
    pub options: Options,
    /// The log's sizes.
    pub log_options: jangada_wal::Options,
    /// The limits of the transport.
    pub transport_limits: TransportLimits,
    /// Where a [host with groups](crate::raw::Node::start_with_groups) keeps their states. The
    /// directory belongs to the library, and must not be the log's, contain it or lie within it. By
    /// default it is the log's path followed by `-groups`.
    pub groups_directory: Option<PathBuf>,
    /// How many threads step the members of a host with groups, from 1 to 64. The first one also
    /// runs the root group and the connections. By default 1.
    pub event_threads: usize,
    /// Whether a host with groups transfers leadership to hosts that lead fewer groups. By default
    /// it does.
    pub balance_leaders: bool,
}

impl std::fmt::Debug for Config {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Config")
            .field("cluster", &self.cluster)
            .field("id", &self.id)
            .field("members", &self.members)
            .field("initial_cluster_state", &self.initial_cluster_state)
            .field("log_directory", &self.log_directory)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

impl Config {
    /// A member of a new cluster, with default options. Each address is `host:port`. Give each
    /// cluster its own [`Config::cluster`].
    pub fn new(
        id: NodeId,
        members: impl IntoIterator<Item = (NodeId, String)>,
        log_directory: impl Into<PathBuf>,
    ) -> Config {
        let members = members.into_iter();
        Config {
            cluster: 0,
            group: 0,
            id,
            members: members
                .map(|(id, address)| MemberAddress { id, addresses: vec![address] })
                .collect(),
            seeds: Vec::new(),
            initial_cluster_state: InitialClusterState::Bootstrap,
            witnesses: Some(Witnesses::default()),
            force_new_cluster: false,
            force_check: None,
            known_applied: Index(0),
            earlier_restores: 0,
            advertised: Vec::new(),
            log_directory: log_directory.into(),
            log_disk: None,
            log_store: None,
            transport: None,
            sync_observer: None,
            listeners: Vec::new(),
            security: None,
            peer_keys: BTreeMap::new(),
            demand_proof: true,
            visits: None,
            options: Options::default(),
            log_options: jangada_wal::Options::default(),
            transport_limits: TransportLimits::default(),
            groups_directory: None,
            event_threads: 1,
            balance_leaders: true,
        }
    }

    /// A member that was added to a running cluster, from [`jangada_net::fetch_member_list`].
    /// `None` if the list does not name the new member. [`Config::group`] is 0.
    #[must_use]
    pub fn join(member_list: &MemberList, log_directory: impl Into<PathBuf>) -> Option<Config> {
        let known = |member: &MemberInfo| MemberAddress {
            id: member.id,
            addresses: member.addresses.clone(),
        };
        Some(Config {
            cluster: member_list.cluster,
            members: member_list.members.iter().map(known).collect(),
            peer_keys: member_list.keys.clone(),
            initial_cluster_state: InitialClusterState::Join,
            ..Config::new(member_list.member?, [], log_directory)
        })
    }

    /// Checks that the log can store the members, and that the options fit together.
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.members.len() > CONFIGURATION_MEMBERS_MAX {
            return Err(format!(
                "there are {} members; list at most {CONFIGURATION_MEMBERS_MAX}",
                self.members.len()
            ));
        }
        let advertised = MemberAddress { id: self.id, addresses: self.advertised_addresses() };
        for MemberAddress { id, addresses } in self.members.iter().chain([&advertised]) {
            if addresses.len() > MEMBER_ADDRESSES_MAX {
                return Err(format!(
                    "member {id} has {} addresses; give it at most {MEMBER_ADDRESSES_MAX}",
                    addresses.len()
                ));
            }
            if let Some(long) = addresses.iter().find(|address| address.len() > ADDRESS_BYTES_MAX) {
                return Err(format!(
                    "an address of member {id} has {} bytes; use at most {ADDRESS_BYTES_MAX}",
                    long.len()
                ));
            }
        }
        if self.transport.is_some() && (self.security.is_some() || !self.listeners.is_empty()) {
            let description = "a custom transport secures and accepts its own connections; unset \
                               `security` and `listeners`";
            return Err(description.to_owned());
        }
        // Forcing rewrites the built-in log, and probes the other members over TCP.
        if self.force_new_cluster && (self.log_store.is_some() || self.transport.is_some()) {
            return Err("`force_new_cluster` needs the built-in log and transport".to_owned());
        }
        if !(1..=EVENT_THREADS_MAX).contains(&self.event_threads) {
            return Err(format!(
                "`event_threads` is {}; choose 1 to {EVENT_THREADS_MAX}",
                self.event_threads
            ));
        }
        self.transport_limits.check()
    }

    /// Checks what a host with further groups needs in addition, and returns their directory.
    pub(crate) fn check_for_groups(&self) -> Result<PathBuf, String> {
        if self.log_store.is_some() {
            let description = "a `log_store` holds the log of one group only; unset it, so that \
                               the groups can share the built-in log";
            return Err(description.to_owned());
        }
        if self.group != 0 {
            return Err(format!(
                "`group` is {}; the root group of a host with groups must be 0",
                self.group
            ));
        }
        // The ID of a hosted member has 32 bits for its host.
        let is_host_id = |id: &NodeId| (1..=u64::from(u32::MAX)).contains(&id.0);
        let mut ids = std::iter::once(self.id).chain(self.members.iter().map(|member| member.id));
        if let Some(id) = ids.find(|id| !is_host_id(id)) {
            return Err(format!(
                "the ID {} cannot name a host with groups; use IDs from 1 to {}",
                id.0,
                u32::MAX
            ));
        }
        let groups = match &self.groups_directory {
            Some(directory) => directory.clone(),
            None => beside(&self.log_directory).ok_or(
                "the log's directory has no name from which that of the groups could follow; set \
                 `groups_directory`",
            )?,
        };
        // The log and the groups each take every file in their directory for their own.
        let absolute = |path: &Path| {
            std::path::absolute(path)
                .map_err(|error| format!("cannot use the directory {path:?}: {error}"))
        };
        let (outer, inner) = (absolute(&groups)?, absolute(&self.log_directory)?);
        if outer.starts_with(&inner) || inner.starts_with(&outer) {
            return Err(format!(
                "the groups' directory {} and the log's directory {} overlap; set \
                 `groups_directory` to one beside the log's",
                groups.display(),
                self.log_directory.display()
            ));
        }
        Ok(groups)
    }

    pub(crate) fn own_addresses(&self) -> impl Iterator<Item = &String> {
        let own = self.members.iter().filter(|member| member.id == self.id);
        own.flat_map(|member| &member.addresses)
    }

    /// The witnesses that can answer. No cluster knows a port that the system has just chosen.
    pub(crate) fn witnesses(&self) -> Option<Witnesses> {
        let is_ephemeral = self.own_addresses().all(|address| host_port(address).ends_with(":0"));
        let witnesses = self.witnesses?;
        Some(if is_ephemeral { Witnesses { listen_us: 0, ..witnesses } } else { witnesses })
    }

    pub(crate) fn advertised_addresses(&self) -> Vec<String> {
        match self.advertised.is_empty() {
            true => self.own_addresses().cloned().collect(),
            false => self.advertised.clone(),
        }
    }

    /// All given addresses except this member's own. Any member may be found at them.
    pub(crate) fn seed_addresses(&self) -> Vec<String> {
        let own = self.advertised_addresses();
        let given = self.members.iter().filter(|member| member.id != self.id);
        let given = given.flat_map(|member| &member.addresses).chain(&self.seeds);
        let is_own = |seed: &String| own.iter().any(|own| host_port(own) == host_port(seed));
        let mut seeds: Vec<String> = given.filter(|seed| !is_own(seed)).cloned().collect();
        seeds.sort_unstable();
        seeds.dedup();
        seeds
    }

    /// The configuration of a new log. A joining member has none until it receives one from the
    /// leader, so it has no vote and counts no voters.
    pub(crate) fn first_configuration(&self) -> Configuration {
        match self.initial_cluster_state {
            InitialClusterState::Bootstrap => Configuration {
                addresses: addresses_by_id(&self.members),
                ..Configuration::of_voters(self.members.iter().map(|m| m.id))
            },
            InitialClusterState::Join => Configuration::default(),
        }
    }
}

/// The default directory of the groups. Its name follows from the log's, because the logs of
/// several hosts may have the same parent.
fn beside(log_directory: &Path) -> Option<PathBuf> {
    let mut name = log_directory.file_name()?.to_owned();
    name.push("-groups");
    Some(log_directory.with_file_name(name))
}
