//! The configuration of a [`Node`](crate::Node), and its builder.

use std::fmt::Display;
use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;

use jangada_net::custom::PeerTransport;
use jangada_net::{PeerListener, host_port, is_secured};
use jangada_raft::{NodeId, VOTERS_MAX};

use crate::handle::members::is_dialable;
use crate::identity::config::{self as raw, InitialClusterState, MemberAddress};
use crate::log::store::LogStore;
use crate::typed::timeouts::Timeouts;

/// The smallest size to which a low `snapshot_after_bytes` shrinks the log's segments: one page.
const SEGMENT_BYTES_MIN: u64 = 4 << 10;

/// The checked configuration of a [`Node`](crate::Node).
///
/// ```
/// use jangada::{Config, NodeId};
///
/// // The initial members bootstrap the cluster. They all have the same list.
/// let initial = Config::builder(NodeId(1), "data/1")
///     .members([(NodeId(1), "10.0.0.1:7000"), (NodeId(2), "10.0.0.2:7000")])
///     .build()?;
///
/// // A later member needs only its own address, and that of any member.
/// let later = Config::builder(NodeId(3), "data/3")
///     .address("10.0.0.3:7000")
///     .join("10.0.0.1:7000")
///     .build()?;
/// # Ok::<(), jangada::ConfigError>(())
/// ```
#[derive(Debug)]
pub struct Config {
    pub(super) raw: raw::Config,
    pub(super) start: Start,
}

/// Where a member learns the cluster ID and its first peers.
#[derive(Clone, Copy, Debug)]
pub(super) enum Start {
    /// From the configuration.
    Listed,
    /// From a running member. If `cluster` is set, that member's cluster must have this ID.
    Join { cluster: Option<u64> },
}

impl Config {
    /// Begins the configuration of the member `id`, which must be unique in its cluster for ever.
    ///
    /// The member keeps its log and snapshots in `<directory>/log`, which it creates. A
    /// [host with groups](crate::Node::start_with_groups) also takes `<directory>/groups`. The rest
    /// of the directory is yours, such as `<directory>/state` for a [`Durable`](crate::Durable).
    pub fn builder(id: NodeId, directory: impl Into<PathBuf>) -> ConfigBuilder {
        let directory = directory.into();
        let groups_directory = Some(directory.join("groups"));
        ConfigBuilder {
            raw: raw::Config {
                groups_directory,
                ..raw::Config::new(id, [], directory.join("log"))
            },
            address: None,
            join: Vec::new(),
            listeners: Vec::new(),
            cluster: None,
            timeouts: Timeouts::default(),
            snapshot_after_bytes: None,
            retained_log_bytes: None,
        }
    }
}

/// Why a configuration is invalid. The text names the setting, and says how to correct it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub(super) String);

impl ConfigError {
    /// **Unstable.** A setting is out of range, or contradicts another.
    pub fn invalid(description: impl Display) -> ConfigError {
        ConfigError(format!("invalid configuration: {description}"))
    }

    /// **Unstable.** An address cannot be used. `reason` says what is wrong, and what to do.
    #[must_use]
    pub fn address(address: &str, reason: &str) -> ConfigError {
        ConfigError(format!("invalid address \"{address}\": {reason}"))
    }
}

/// Builds a [`Config`]. It needs either [`members`](Self::members), or [`address`](Self::address)
/// and [`join`](Self::join). Everything else has a default.
#[derive(Debug)]
#[must_use = "call `build`"]
pub struct ConfigBuilder {
    /// The lower layer's configuration. `build` merges the other fields into it.
    raw: raw::Config,
    address: Option<String>,
    /// The addresses of the running members through which this member joins.
    join: Vec<String>,
    listeners: Vec<TcpListener>,
    cluster: Option<u64>,
    timeouts: Timeouts,
    snapshot_after_bytes: Option<u64>,
    retained_log_bytes: Option<u64>,
}

impl ConfigBuilder {
    /// The initial members of a new cluster, including this member, each with its `host:port`. They
    /// bootstrap the cluster, and all need the same list.
    ///
    /// After the first start the log knows the members, so the list can stay as it is when members
    /// are added or removed.
    pub fn members(
        mut self,
        members: impl IntoIterator<Item = (NodeId, impl Into<String>)>,
    ) -> Self {
        let members = members.into_iter();
        self.raw.members = members
            .map(|(id, address)| MemberAddress { id, addresses: vec![address.into()] })
            .collect();
        self
    }

    /// The `host:port` at which the other members reach this member, exactly as given to
    /// [`add_member`](crate::Handle::add_member). An initial member needs no such call, because
    /// [`members`](Self::members) lists its address.
    pub fn address(mut self, address: impl Into<String>) -> Self {
        self.address = Some(address.into());
        self
    }

    /// Joins the running cluster of the member at this address. Call this method again to name more
    /// members.
    ///
    /// The first start waits until the cluster has [added](crate::Handle::add_member) this member,
    /// and fetches the cluster ID and the members. Later starts need no peer, so the address may
    /// then be out of date.
    pub fn join(mut self, address: impl Into<String>) -> Self {
        self.join.push(address.into());
        self
    }

    /// Joins a running cluster over a [transport](Self::transport) of your own. Unlike
    /// [`join`](Self::join), such a transport cannot fetch the cluster ID and the members. List the
    /// current members and this one, and set the [cluster ID](Self::cluster_id) if the cluster has
    /// one.
    pub fn join_members(
        mut self,
        members: impl IntoIterator<Item = (NodeId, impl Into<String>)>,
    ) -> Self {
        self.raw.initial_cluster_state = InitialClusterState::Join;
        self.members(members)
    }

    /// Accepts peers on this socket, such as one on `0.0.0.0`. By default the member binds its own
    /// address. Call this method again to listen on several sockets.
    pub fn listener(mut self, listener: TcpListener) -> Self {
        self.listeners.push(listener);
        self
    }

    /// The cluster ID. Members with different cluster IDs reject one another, which protects a
    /// cluster from a wrong address. The ID never changes. By default an initial member uses 0, and
    /// a member that joins adopts the ID of its cluster.
    pub fn cluster_id(mut self, cluster: u64) -> Self {
        self.cluster = Some(cluster);
        self
    }

    /// The shortest time that a follower waits for a silent leader before it campaigns. The timeout
    /// should cover ten round trips between the members. By default one second.
    pub fn election_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.election_timeout = Some(timeout);
        self
    }

    /// The interval between a leader's heartbeats: at most half the election timeout, and by
    /// default a tenth.
    pub fn heartbeat_interval(mut self, interval: Duration) -> Self {
        self.timeouts.heartbeat_interval = Some(interval);
        self
    }

    /// How long a request waits for a leader, and how long a proposal then waits for its result. By
    /// default five seconds plus two election timeouts.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.request_timeout = Some(timeout);
        self
    }

    /// This member's priority as a leader. Leadership moves to the voter with the highest priority
    /// that is healthy and up to date. By default 0.
    pub fn priority(mut self, priority: u32) -> Self {
        self.raw.options.priority = priority;
        self
    }

    /// Whether this member holds the cluster version, so that no new format or
    /// [command version](crate::StateMachine::COMMAND_VERSION) comes into use, and you can go back
    /// to the previous program. That includes all groups of a host. By default `false`.
    pub fn hold_cluster_version(mut self, holds: bool) -> Self {
        self.raw.options.holds_version = holds;
        self
    }

    /// How many bytes of entries are applied between two snapshots of a state in memory. A state
    /// that is larger than this value is saved less often. By default 64 MiB.
    ///
    /// A lower value also shrinks the log's files and, by default, what the log
    /// [retains](Self::retained_log_bytes). So a few thousand bytes make a test take, send and load
    /// snapshots all the time. For a state on disk, also lower
    /// [`Durable::sync_after_bytes`](crate::Durable::sync_after_bytes).
    pub fn snapshot_after_bytes(mut self, bytes: u64) -> Self {
        self.snapshot_after_bytes = Some(bytes);
        self
    }

    /// How long an orderly stop may take to save the state. After that the member logs a warning
    /// and stops, and its next start applies the entries since the last save. By default a minute.
    pub fn stop_timeout(mut self, timeout: Duration) -> Self {
        self.raw.options.final_save_us = u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX);
        self
    }

    /// The most bytes of older entries that the log retains, so that a lagging member can catch up
    /// without a snapshot. By default as many as
    /// [`snapshot_after_bytes`](Self::snapshot_after_bytes).
    pub fn retained_log_bytes(mut self, bytes: u64) -> Self {
        self.retained_log_bytes = Some(bytes);
        self
    }

    /// The most bytes of commands that are applied in one batch. Replies and queries wait for the
    /// end of a batch, so lower this value if commands are slow. By default 4 MiB.
    pub fn apply_bytes_max(mut self, bytes: u64) -> Self {
        self.raw.options.apply_bytes_max = bytes;
        self
    }

    /// The most bytes of one snapshot that are in flight to another member, and may be in memory at
    /// either end. By default 16 MiB, which fills a gigabit link with a round trip of 100 ms.
    pub fn snapshot_window_bytes_max(mut self, bytes: u64) -> Self {
        self.raw.options.snapshot_window_bytes_max = bytes;
        self
    }

    /// Secures the connections between members. Every address must then begin with `https://`.
    /// Needs the feature `tls`.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, tls: super::tls::PeerTls) -> Self {
        self.raw.security = Some(std::sync::Arc::new(tls.0));
        self
    }

    /// Keeps the log in your own storage. The directory still holds snapshots and the member's
    /// identity, and must last as long as the store. A host with groups needs the built-in log.
    pub fn log_store(mut self, store: impl LogStore) -> Self {
        self.raw.log_store = Some(Box::new(store));
        self
    }

    /// Carries the messages between members over your own connections. All members must use the
    /// same kind. The member opens no socket, and addresses are any text that your transport
    /// understands.
    pub fn transport(mut self, transport: impl PeerTransport + 'static) -> Self {
        self.raw.transport = Some(Box::new(transport));
        self
    }

    /// Recovers from the permanent loss of a majority, by making this member the only voter. The
    /// cluster continues with the entries in this member's log, so writes that only the other
    /// members had are lost. Those members must never run again with their data. Use this setting
    /// for one start only, and then add new members.
    ///
    /// On a host with groups, this forces only the root group. The other groups keep their members
    /// and their data, but can no longer reach the hosts that were given up. Each group that has
    /// thereby lost its quorum needs [`force_single_member`](crate::Groups::force_single_member).
    pub fn force_new_cluster(mut self) -> Self {
        self.raw.force_new_cluster = true;
        self
    }

    /// For [`Node::restore`](crate::Node::restore) on machines whose clocks may be behind: how
    /// often any backup was restored since this one was made. Fencing tokens then rise without the
    /// clock's help. All members need the same number, and overestimating is safe. By default 0.
    pub fn earlier_restores(mut self, count: u16) -> Self {
        self.raw.earlier_restores = count;
        self
    }

    /// Where a [host with groups](crate::Node::start_with_groups) keeps the states of its groups,
    /// for example on another disk than the log. The directory belongs to the library, and must not
    /// be the log's, contain it or lie within it. By default `<directory>/groups`.
    pub fn groups_directory(mut self, directory: impl Into<PathBuf>) -> Self {
        self.raw.groups_directory = Some(directory.into());
        self
    }

    /// How many threads step the members of a host with groups, from 1 to 64. Each group stays on
    /// one of them. The first thread also runs the root group and the connections. More threads
    /// help only once the first is busy all the time. By default 1.
    pub fn event_threads(mut self, count: usize) -> Self {
        self.raw.event_threads = count;
        self
    }

    /// Whether a host with groups transfers leadership to hosts that lead fewer groups. Turn it off
    /// on all hosts if your application places the leaders itself. By default it is on.
    pub fn balance_leaders(mut self, is_on: bool) -> Self {
        self.raw.balance_leaders = is_on;
        self
    }

    /// The size in bytes above which a host with groups reclaims the oldest part of its log. The
    /// host asks the groups with entries in that part to persist their states, and rewrites the
    /// entries that they still need. A smaller log thus costs more writes. By default 1 GiB.
    pub fn log_bytes_max(mut self, bytes: u64) -> Self {
        self.raw.log_options.log_bytes_max = bytes;
        self
    }

    /// **Unstable.** Changes any setting of the lower layer. If this builder has a method for the
    /// setting, use that method instead.
    pub fn advanced(mut self, change: impl FnOnce(&mut crate::raw::Config)) -> Self {
        change(&mut self.raw);
        self
    }

    /// Checks the settings and returns the configuration, touching neither the disk nor the
    /// network.
    ///
    /// # Errors
    /// If a setting is missing or out of range, or contradicts another.
    pub fn build(mut self) -> Result<Config, ConfigError> {
        self.timeouts.copy_to(&mut self.raw.options).map_err(ConfigError::invalid)?;
        self.set_sizes();
        let start = if self.join.is_empty() { self.check_members()? } else { self.prepare_join()? };
        self.check_addresses()?;
        let ConfigBuilder { mut raw, listeners, cluster, .. } = self;
        raw.cluster = cluster.unwrap_or(raw.cluster);
        let secured = raw.security.is_some();
        raw.listeners.extend(listeners.into_iter().map(|socket| PeerListener { socket, secured }));
        raw.check().map_err(ConfigError::invalid)?;
        Ok(Config { raw, start })
    }

    /// Copies the sizes for snapshots and for the retained log into the lower layer's options.
    fn set_sizes(&mut self) {
        let raw::Config { options, log_options, .. } = &mut self.raw;
        if let Some(bytes) = self.retained_log_bytes.or(self.snapshot_after_bytes) {
            options.trailing_bytes_max = bytes;
        }
        if let Some(bytes) = self.snapshot_after_bytes {
            options.save_after_bytes = bytes;
            // The log is purged in whole segments, so a large segment would keep its entries
            // through many snapshots.
            let segment_bytes = bytes.max(SEGMENT_BYTES_MIN);
            log_options.segment_bytes_min = log_options.segment_bytes_min.min(segment_bytes);
            log_options.segment_bytes_max = log_options.segment_bytes_max.min(segment_bytes);
        }
    }

    /// Checks the list that `members` or `join_members` has given: IDs and addresses must be
    /// unique, and this member must be listed.
    fn check_members(&self) -> Result<Start, ConfigError> {
        let raw::Config { id, members, initial_cluster_state, .. } = &self.raw;
        if members.is_empty() {
            let text = "no cluster is given; bootstrap one with `members`, or call `address` and \
                        `join`";
            return Err(ConfigError(text.to_owned()));
        }
        for (position, member) in members.iter().enumerate() {
            let earlier = &members[..position];
            if earlier.iter().any(|other| other.id == member.id) {
                let text =
                    format!("member {} is listed twice; give each member its own ID", member.id);
                return Err(ConfigError(text));
            }
            let is_taken =
                |address: &&String| earlier.iter().any(|other| other.addresses.contains(address));
            if let Some(address) = member.addresses.iter().find(is_taken) {
                let text =
                    format!("the address {address} is listed twice; give each member its own");
                return Err(ConfigError(text));
            }
        }
        let Some(own) = members.iter().find(|member| member.id == *id) else {
            return Err(ConfigError(format!(
                "member {id} is not among the members; list it too, or use `address` and `join`"
            )));
        };
        if let Some(address) =
            self.address.as_ref().filter(|address| !own.addresses.contains(address))
        {
            let reason = "`members` lists this member at another address; make the two agree";
            return Err(ConfigError::address(address, reason));
        }
        if *initial_cluster_state == InitialClusterState::Bootstrap && members.len() > VOTERS_MAX {
            let count = members.len();
            return Err(ConfigError::invalid(format!(
                "there are {count} initial members; list at most {VOTERS_MAX}"
            )));
        }
        Ok(Start::Listed)
    }

    /// Checks the settings of a member that calls `join`. Lists this member as the only known one,
    /// and makes the addresses given to `join` its seeds.
    fn prepare_join(&mut self) -> Result<Start, ConfigError> {
        if !self.raw.members.is_empty() {
            return Err(ConfigError::invalid(
                "both `members` and `join` are set; an initial member needs only `members`, and a \
                 later member only `address` and `join`",
            ));
        }
        if self.raw.transport.is_some() {
            return Err(ConfigError::invalid(
                "`join` needs the built-in transport; with your own, call `join_members`",
            ));
        }
        let Some(address) = self.address.take() else {
            let text = "a member that joins needs an address of its own; call `address`";
            return Err(ConfigError(text.to_owned()));
        };
        self.join.retain(|other| host_port(other) != host_port(&address));
        if self.join.is_empty() {
            let reason = "a member cannot join itself; give `join` the address of another member";
            return Err(ConfigError::address(&address, reason));
        }
        self.raw.members = vec![MemberAddress { id: self.raw.id, addresses: vec![address] }];
        self.raw.seeds.append(&mut self.join);
        self.raw.initial_cluster_state = InitialClusterState::Join;
        Ok(Start::Join { cluster: self.cluster })
    }

    /// Checks that the built-in transport can dial every address, and that the addresses begin with
    /// `https://` exactly if TLS is configured.
    fn check_addresses(&self) -> Result<(), ConfigError> {
        let raw::Config { members, seeds, security, transport, .. } = &self.raw;
        if transport.is_some() {
            return Ok(());
        }
        for address in members.iter().flat_map(|member| &member.addresses).chain(seeds) {
            let is_dialled = is_dialable(address);
            let reason = match (is_dialled, is_secured(address), security.is_some()) {
                (false, ..) => "write it as host:port, with a port from 1 to 65535",
                (true, true, false) => "an https:// address needs certificates; call `tls`",
                (true, false, true) => "it would bypass TLS; write it as https://host:port",
                (true, true, true) | (true, false, false) => continue,
            };
            return Err(ConfigError::address(address, reason));
        }
        Ok(())
    }
}
