//! Keeps the member list with which a new member has joined, until its store has the members.
//!
//! Flags contain no member IDs. Without this list, a new member that restarts before it has
//! received the configuration could call no peer, and so could not tell them a new address. A
//! failure to save the list does not stop the member, because the peers call it as well.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use jangada::net::MemberList;
use jangada::{InitialClusterState, MemberAddress, NodeId};

use super::start::Start;

/// The file in the member's folder, encoded like the response to a member list request.
const NAME: &str = "joined-members";

pub(super) fn save(directory: &Path, member_list: MemberList, own: u64) {
    let bytes = MemberList { member: Some(NodeId(own)), ..member_list }.encode();
    let write = || {
        let mut file = File::create(directory.join(NAME))?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        File::open(directory)?.sync_all()
    };
    if let Err(error) = write() {
        tracing::warn!(%error, file = NAME, "cannot save the member list");
    }
}

/// Adds the saved peers and their keys to `start`, if that names no peers.
pub(super) fn restore(directory: &Path, start: &mut Start) {
    if start.initial_cluster_state != InitialClusterState::Join || start.members.len() > 1 {
        return;
    }
    let own = NodeId(start.member);
    let saved = std::fs::read(directory.join(NAME)).ok().and_then(|it| MemberList::decode(&it));
    let is_own = |saved: &MemberList| (saved.cluster, saved.member) == (start.cluster, Some(own));
    let Some(MemberList { members, keys, .. }) = saved.filter(is_own) else { return };
    let peers = members.into_iter().filter(|peer| peer.id != own);
    let peers = peers.map(|peer| MemberAddress { id: peer.id, addresses: peer.addresses });
    start.members.extend(peers);
    start.peer_keys = keys;
}

/// Removes the list. It must not outlive its use, because a stranger may later listen at a former
/// member's address.
pub(super) fn remove(directory: &Path) {
    if let Err(error) = std::fs::remove_file(directory.join(NAME))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, file = NAME, "cannot remove the saved member list");
    }
}
