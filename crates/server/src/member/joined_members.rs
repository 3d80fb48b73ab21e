//! Keeps the member list with which a new member has joined, until its store has the members.
//!
//! Flags contain no member IDs. Without this list, a new member that restarts before it has
//! received the configuration could call no peer, and so could not tell them a new address. A
//! failure to save the list does not stop the member, because the peers call it as well.

use jangada::NodeId;
use jangada::identity::StateRecord;
use jangada::net::MemberList;
use jangada::raw::{InitialClusterState, MemberAddress};
use jangada::wal::FileDisk;

use super::start::Start;

/// Saves the list in the member's record, encoded like the response to a member list request.
pub(super) fn save(record: &StateRecord<FileDisk>, member_list: MemberList, own: u64) {
    let bytes = MemberList { member: Some(NodeId(own)), ..member_list }.encode();
    if let Err(error) = record.update(|state| state.joined_members = bytes.to_vec()) {
        tracing::warn!(%error, "cannot save the member list");
    }
}

/// Adds the saved peers and their keys to `start`, if that names no peers.
pub(super) fn restore(record: &StateRecord<FileDisk>, start: &mut Start) {
    if start.initial_cluster_state != InitialClusterState::Join || start.members.len() > 1 {
        return;
    }
    let own = NodeId(start.member);
    let saved = MemberList::decode(&record.state().joined_members);
    let is_own = |saved: &MemberList| (saved.cluster, saved.member) == (start.cluster, Some(own));
    let Some(MemberList { members, keys, .. }) = saved.filter(is_own) else { return };
    let peers = members.into_iter().filter(|peer| peer.id != own);
    let peers = peers.map(|peer| MemberAddress { id: peer.id, addresses: peer.addresses });
    start.members.extend(peers);
    start.peer_keys = keys;
}

/// Removes the list. It must not outlive its use, because a stranger may later listen at a former
/// member's address.
pub(super) fn remove(record: &StateRecord<FileDisk>) {
    if record.state().joined_members.is_empty() {
        return;
    }
    if let Err(error) = record.update(|state| state.joined_members.clear()) {
        tracing::warn!(%error, "cannot remove the saved member list");
    }
}
