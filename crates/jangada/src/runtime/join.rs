//! Lets a new member join a cluster of which it knows only an address.
//!
//! A member needs the cluster ID to create its log, and its peers' IDs and keys to connect to them.
//! At its first start it asks for these, until the cluster has added it. A later start must not
//! depend on that address, whose member may be long gone. So the answer is saved in the member's
//! own state *before* the log is created, and every later start finds it there, wherever a crash
//! has interrupted the first.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use jangada_net::{MemberList, MemberListError, fetch_member_list};
use jangada_wal::{FileDisk, OpenError, Wal};

use super::error::NodeError;
use super::open::lock_directory;
use crate::identity::config::{Config, MemberAddress};
use crate::identity::record::{LogStatus, StateRecord};
use crate::log::store::StoredLog;

/// How long one address is asked before the next. A cancelled start ends within about this time.
const ATTEMPT: Duration = Duration::from_secs(1);

/// How often a waiting member repeats why it waits.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// What an earlier start has left in the member's directory.
#[derive(Default)]
struct Earlier {
    /// Whether there is a log that this start must not replace.
    has_log: bool,
    /// The cluster ID in that log.
    cluster: Option<u64>,
    /// The list with which this member has joined.
    member_list: Option<MemberList>,
}

/// Completes `config`, which lists only this member, with the cluster ID and the other members.
/// It asks for them at `config.seeds`. `cluster` is the cluster ID, if the application has set one.
pub(crate) fn join(
    config: &mut Config,
    cluster: Option<u64>,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<(), NodeError> {
    let earlier = earlier_start(config)?;
    let member_list = match earlier.member_list {
        Some(saved) => saved,
        // An initial member whose configuration now says to join, or a log that opening will
        // reject.
        None if earlier.has_log => MemberList::default(),
        None => {
            let fetched = wait_until_added(config, cluster, is_cancelled)?;
            save(config, &fetched)?;
            fetched
        }
    };
    config.cluster = cluster.or(earlier.cluster).unwrap_or(member_list.cluster);
    let own = config.id;
    let peers = member_list.members.into_iter().filter(|member| member.id != own);
    let peers = peers.map(|peer| MemberAddress { id: peer.id, addresses: peer.addresses });
    config.members.extend(peers);
    config.peer_keys.extend(member_list.keys);
    Ok(())
}

/// Looks at the directory without its lock. A start that waits to be added thus holds nothing, and
/// another can follow as soon as it is cancelled.
fn earlier_start(config: &mut Config) -> Result<Earlier, NodeError> {
    let mut earlier = Earlier::default();
    if let Some(store) = &mut config.log_store {
        let owner = StoredLog::owner(&mut **store).map_err(NodeError::LogStore)?;
        (earlier.has_log, earlier.cluster) = (owner.is_some(), owner.map(|owner| owner.cluster));
    }
    let failed = |error| NodeError::Log { directory: config.log_directory.clone(), error };
    let disk = match FileDisk::read_only(&config.log_directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(earlier),
        disk => disk.map_err(|error| failed(OpenError::Io(error)))?,
    };
    // A log that was never used binds nobody, and opening replaces it if it is another's.
    if Wal::exists(&disk).map_err(failed)? && !jangada_wal::is_unused(&disk).map_err(failed)? {
        earlier.has_log = true;
        earlier.cluster = jangada_wal::owner(&disk).map_err(failed)?.map(|owner| owner.cluster);
    }
    let saved = MemberList::decode(&open_record(config, disk)?.state().joined_members);
    earlier.member_list = saved.filter(|saved| saved.member == Some(config.id));
    Ok(earlier)
}

/// Asks the seeds in turn until one lists this member at its address.
fn wait_until_added(
    config: &Config,
    cluster: Option<u64>,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<MemberList, NodeError> {
    let own = config.advertised_addresses();
    let mut log_at = vec![Instant::now(); config.seeds.len()];
    for (at, seed) in config.seeds.iter().enumerate().cycle() {
        let seeds = std::slice::from_ref(seed);
        let answer = fetch_member_list(seeds, &own, config.security.as_deref(), ATTEMPT);
        if is_cancelled() {
            break;
        }
        let reason = match answer {
            Ok(list) | Err(MemberListError::Unknown { member_list: list, .. }) => {
                if let Some(wanted) = cluster.filter(|wanted| *wanted != list.cluster) {
                    return Err(NodeError::Config(format!(
                        "the member at {seed} belongs to cluster {}, but the cluster ID is set to \
                         {wanted}; correct the address to join or the cluster ID",
                        list.cluster
                    )));
                }
                if list.member == Some(config.id) {
                    return Ok(list);
                }
                why_not_listed(config, &list)
            }
            Err(error) => error.to_string(),
        };
        if log_at[at] <= Instant::now() {
            log_at[at] = Instant::now() + LOG_INTERVAL;
            let (member, address) = (config.id, own.join(","));
            tracing::warn!(%member, address, asked = seed, reason, "waiting to join the cluster");
        }
    }
    Err(NodeError::System(ErrorKind::Interrupted.into()))
}

fn why_not_listed(config: &Config, list: &MemberList) -> String {
    let listed = list.members.iter().find(|member| member.id == config.id);
    match (list.member, listed) {
        (Some(other), _) => format!(
            "this address belongs to member {other}; correct this member's ID, or remove that \
             member and add this one"
        ),
        (None, Some(listed)) => format!(
            "the cluster lists this ID at {}; correct this member's ID or address",
            listed.addresses.join(",")
        ),
        (None, None) => "this member has not been added; call `add_member` on a member".to_owned(),
    }
}

fn save(config: &mut Config, member_list: &MemberList) -> Result<(), NodeError> {
    let disk = lock_directory(config)?;
    open_record(config, disk)?
        .update(|state| state.joined_members = member_list.encode().to_vec())
        .map_err(|error| NodeError::OwnState {
            directory: config.log_directory.clone(),
            error: error.into(),
        })
}

/// Reads the member's own state. If it is lost although there is a log, opening reports that.
fn open_record(config: &Config, disk: FileDisk) -> Result<StateRecord<FileDisk>, NodeError> {
    StateRecord::open(disk, LogStatus::Absent)
        .map_err(|error| NodeError::OwnState { directory: config.log_directory.clone(), error })
}
