//! A member's identity at startup. As in etcd, the data directory takes precedence over the flags.

use std::collections::BTreeMap;
use std::path::Path;

use jangada::raw::{InitialClusterState, MemberAddress};
use jangada_kv::ReadHandle;
use jangada_ops::joining::Start;
use jangada_ops::life_cycle::LocalFiles;
use jangada_raft::{Configuration, LogId, NodeId};
use jangada_wal::{FileDisk, Identity, LastApplied, Options, Wal};

use super::{RunError, texts};
use crate::config::{
    ClusterId, ClusterState, Config, ConfigError, Member, MemberId, default_wal_dir,
};

/// Whether the member has a log; creates and locks nothing. A failed first start can leave an
/// unused log, which does not count if the flags name a cluster, because they may have been
/// corrected.
fn has_log(config: &Config) -> Result<bool, RunError> {
    if !config.wal_dir.exists() {
        return Ok(false);
    }
    let unusable = |error: std::io::Error| ConfigError::Directory {
        name: "wal-dir",
        path: config.wal_dir.clone(),
        problem: format!("{error}; check its owner"),
    };
    let disk = FileDisk::read_only(&config.wal_dir).map_err(unusable)?;
    Ok(Wal::exists(&disk)? && !(config.names_cluster && jangada_wal::is_unused(&disk)?))
}

/// Whether other voters could replace this member's store. The log's newest configuration decides,
/// because the flags may be older. A new member that has no configuration yet counts as having
/// peers.
pub(super) fn others_hold_the_state(disk: &FileDisk, own: u64) -> bool {
    if !Wal::exists(disk).is_ok_and(|exists| exists) {
        return false;
    }
    let empty = LastApplied { applied: LogId::default(), configuration: Configuration::default() };
    let opened = Wal::open_with_progress(disk.clone(), Options::default(), &empty);
    opened.is_ok_and(|(_, found)| {
        let configuration = found.configuration;
        configuration.voters.is_empty() || configuration.voters.iter().any(|id| id.0 != own)
    })
}

/// Checks the flags of a member without data, with etcd's errors, before anything is created.
pub(super) fn check_flags(config: &Config, has_log: bool) -> Result<(), ConfigError> {
    let follows_file =
        config.joining.as_ref().is_some_and(|joining| joining.members_file.is_some());
    match config.own_urls() {
        _ if has_log => Ok(()),
        // The file may be about to name this server.
        Err(ConfigError::NameNotInCluster { .. }) if follows_file => Ok(()),
        own => own.map(drop),
    }
}

/// Rejects a copy of a single member's directory on a server meant to join it. No third member
/// could recognise the clone, so both would accept writes.
pub(super) fn check_owner(config: &Config, id: u64, store: &ReadHandle) -> Result<(), ConfigError> {
    let published = store.read().members();
    let [owner] = &*published else { return Ok(()) };
    let is_listed = |name: &str| config.initial.members.iter().any(|member| member.name == name);
    if config.cluster_state == ClusterState::Existing
        && config.initial.members.len() > 1
        && !config.force_new_cluster
    {
        tracing::warn!(
            directory = %config.data_dir.display(),
            "the flags name a cluster to join, but the data directory holds a cluster of one, \
             which takes precedence; if this server should join, stop it, empty the directory \
             and start it again"
        );
    }
    let is_other = owner.id == id && owner.name != config.name;
    if !is_other || config.force_new_cluster || !is_listed(&owner.name) || !is_listed(&config.name)
    {
        return Ok(());
    }
    Err(ConfigError::Directory {
        name: "data-dir",
        path: config.data_dir.clone(),
        problem: format!(
            "it holds the data of member {}, not of {}; a new member needs an empty directory",
            owner.name, config.name
        ),
    })
}

/// Rejects flags that do not fit those of the restore, before the member changes anything.
pub(super) fn check_restore(
    config: &Config,
    start: &Start,
    store: &ReadHandle,
) -> Result<(), ConfigError> {
    // Only a restored store has keys or a compaction after one entry.
    let is_new = store.read().revision() <= 1 && store.read().compact_revision() < 1;
    if store.durable_index() != 1 || is_new {
        return Ok(());
    }
    let incarnation = |path: &Path| {
        let owner = jangada_wal::owner(&FileDisk::read_only(path).ok()?);
        owner.ok()?.map(|identity| identity.incarnation)
    };
    let is_alone =
        ClusterId(start.cluster).comes_from(ClusterId::of_first_members([MemberId(start.member)]));
    let problem = match incarnation(&default_wal_dir(&config.data_dir)) {
        Some(own) if Some(own) != incarnation(&config.wal_dir) => {
            "it was restored with another log than --wal-dir; empty both, and restore with --wal-dir"
        }
        _ if is_alone
            && !config.force_new_cluster
            && config.cluster_state == ClusterState::New
            && config.initial.members.len() > 1 =>
        {
            "it was restored as a cluster of one, but --initial-cluster names several members; \
             restore it with --name, --initial-cluster and --initial-advertise-peer-urls"
        }
        _ => return Ok(()),
    };
    let (path, problem) = (config.data_dir.clone(), problem.to_owned());
    Err(ConfigError::Directory { name: "data-dir", path, problem })
}

/// Whether the member has data. Converts the data of `etcdutl` first.
///
/// # Errors
/// The data cannot be read or converted.
pub fn has_data(config: &Config) -> Result<bool, RunError> {
    super::adopt::adopt(&LocalFiles, config)?;
    super::layout::check(config)?;
    has_log(config)
}

/// The start of a member that bootstraps a new cluster with the members in its flags.
pub(super) fn first(config: &Config) -> Result<Start, ConfigError> {
    let own = config.own()?;
    Ok(Start {
        cluster: config.initial.id.0,
        member: own.id.0,
        seeds: Vec::new(),
        advertised: texts(&own.peer_urls),
        members: addresses(&config.initial.members),
        initial_cluster_state: InitialClusterState::Bootstrap,
        peer_keys: BTreeMap::new(),
    })
}

/// The start of a member whose log has the identity `found`. Flags that contradict it cause a
/// warning.
pub(super) fn of_log(config: &Config, found: Identity) -> Start {
    let differ = !ClusterId(found.cluster).comes_from(config.initial.id)
        || !config.own().is_ok_and(|own| own.id.0 == found.member);
    let flags_define_cluster = config.cluster_state == ClusterState::New
        && config.discovery.is_none()
        && config.discovery_service.is_none();
    if differ && flags_define_cluster {
        tracing::warn!(
            member = %MemberId(found.member),
            cluster = %format!("{:x}", found.cluster),
            directory = %config.wal_dir.display(),
            "this member is what its data directory says: --initial-cluster and \
             --initial-cluster-token do not change the ID of a member or cluster with data"
        );
    }
    let (cluster, member) = (found.cluster, found.member);
    let own = config.own().map_or(&config.advertise_peer_urls, |own| &own.peer_urls);
    let advertised = if config.advertise_peer_urls_set { texts(own) } else { Vec::new() };
    // The member's own port does not answer yet, and would be mistaken for a peer's.
    let is_own = |member: &&Member| config.force_new_cluster && member.name == config.name;
    let named = config.initial.members.iter().filter(|member| !is_own(member));
    let seeds = named.flat_map(|member| texts(&member.peer_urls)).collect();
    let (members, initial_cluster_state) = match differ {
        false => (addresses(&config.initial.members), InitialClusterState::Bootstrap),
        // IDs derived from the flags would differ from the log's.
        true => {
            let own = MemberAddress { id: NodeId(member), addresses: advertised.clone() };
            (vec![own], InitialClusterState::Join)
        }
    };
    let peer_keys = BTreeMap::new();
    Start { cluster, member, members, seeds, advertised, initial_cluster_state, peer_keys }
}

fn addresses(members: &[Member]) -> Vec<MemberAddress> {
    let address = |member: &Member| MemberAddress {
        id: NodeId(member.id.0),
        addresses: texts(&member.peer_urls),
    };
    members.iter().map(address).collect()
}
