//! What a member is started with, and how a new member keeps the members of its admission.
//!
//! A member accepts connections only from members that it knows, and a new member's log names none
//! yet. The servers that it *declares*, those in its configuration, may be others: when all members
//! are replaced, the new servers declare none of the old. If the new member restarted before it had
//! applied its own addition, it would refuse its leader for ever. So it saves the member list of
//! its *admission*, the message that made it a member, before it creates its log, and each start
//! reads that list, until the state machine has persisted the members.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use jangada::NodeId;
use jangada::identity::StateRecord;
use jangada::raw::{InitialClusterState, MemberAddress};
use jangada_net::MemberList;
use jangada_net::handshake::PublicKey;
use jangada_wal::Disk;

use crate::application::Application;
use crate::cluster::Cluster;
use crate::member::LocalMember;
use crate::runtime::Runtime;

/// How often a member looks whether its state machine has persisted the members. Nothing waits for
/// that.
const DURABLE_POLL: Duration = Duration::from_millis(500);

/// A member's identity, and the members that it knows at the start.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Start {
    /// The cluster ID.
    pub cluster: u64,
    /// The member ID.
    pub member: u64,
    /// The members that the flags or the cluster name, with their peer URLs.
    pub members: Vec<MemberAddress>,
    /// Peer URLs from the flags, under which some member of the cluster may be found.
    pub seeds: Vec<String>,
    /// This member's peer URLs; empty if the flags do not set them.
    pub advertised: Vec<String>,
    /// Whether `members` are the first configuration of a new cluster.
    pub initial_cluster_state: InitialClusterState,
    /// The other members' public keys, as far as the cluster has sent them.
    pub peer_keys: BTreeMap<NodeId, PublicKey>,
}

impl Start {
    /// The start of the new member that an admission's `list` names; `None` if the list lacks it.
    #[must_use]
    pub fn admitted(list: &MemberList) -> Option<Start> {
        let own = list.members.iter().find(|member| Some(member.id) == list.member)?;
        Some(Start {
            cluster: list.cluster,
            member: own.id.0,
            members: addresses(list).collect(),
            seeds: Vec::new(),
            advertised: own.addresses.clone(),
            initial_cluster_state: InitialClusterState::Join,
            peer_keys: list.keys.clone(),
        })
    }

    /// Saves the member list that this start has `received` from its cluster, if any. If this is
    /// the start of a joining member and names no peers, adds them and their keys from the saved
    /// list. Call it before the log is opened.
    ///
    /// # Errors
    /// The list cannot be saved. The member must not start, so that it is admitted again.
    pub fn keep_joined_members<D: Disk>(
        &mut self,
        record: &StateRecord<D>,
        received: Option<MemberList>,
    ) -> io::Result<()> {
        let own = NodeId(self.member);
        if let Some(list) = received {
            let bytes = MemberList { member: Some(own), ..list }.encode();
            record.update(|state| state.joined_members = bytes.to_vec()).map_err(|error| {
                io::Error::new(error.kind(), format!("cannot save the member list: {error}"))
            })?;
        }

        // Only a joining member that knows no peer needs the saved list.
        let knows_peers = self.members.len() > 1;
        if self.initial_cluster_state != InitialClusterState::Join || knows_peers {
            return Ok(());
        }
        let Some(saved) = MemberList::decode(&record.state().joined_members) else { return Ok(()) };
        // A start that was refused may have left the list of another member.
        if saved.cluster != self.cluster || saved.member != Some(own) {
            return Ok(());
        }

        self.members.extend(addresses(&saved).filter(|peer| peer.id != own));
        self.peer_keys = saved.keys;
        Ok(())
    }
}

/// Removes the saved member list, because a stranger may later listen at a former member's address.
/// Call it once the member has applied all that was committed at its start.
pub async fn forget_joined_members<A: Application, R: Runtime, D: Disk>(
    member: LocalMember<A, R>,
    record: StateRecord<D>,
) {
    if record.state().joined_members.is_empty() {
        return;
    }

    // Until the state machine persists the members, only the log has them, so the list is still
    // needed if the log turns out to be corrupt.
    let applied = member.status().applied_index;
    while member.application().durable_index() < applied {
        member.pause(DURABLE_POLL).await;
    }

    let remove = move || record.update(|state| state.joined_members.clear());
    if let Err(error) = member.compute(remove).await {
        tracing::warn!(%error, "cannot remove the saved member list");
    }
}

fn addresses(list: &MemberList) -> impl Iterator<Item = MemberAddress> {
    let members = list.members.iter();
    members.map(|member| MemberAddress { id: member.id, addresses: member.addresses.clone() })
}
