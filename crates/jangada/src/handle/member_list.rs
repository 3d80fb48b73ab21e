//! The list of members from which a new server starts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use jangada_net::handshake::PublicKey;
use jangada_net::{MemberInfo, MemberList};
use jangada_raft::{Configuration, NodeId};

use super::Handle;
use crate::machine::StateMachine;
use crate::machine::applied_state::members_of;

/// The keys of a member and of the peers that it has met. Its runtime sets them, and
/// [`Handle::member_list_for`] reads them.
#[derive(Clone, Debug, Default)]
pub struct KnownKeys(Arc<Mutex<BTreeMap<NodeId, PublicKey>>>);

impl KnownKeys {
    /// The keys that all handles of this member read.
    #[must_use]
    pub fn shared_with<M: StateMachine>(handle: &Handle<M>) -> KnownKeys {
        handle.shared().keys.clone()
    }

    /// Replaces the keys with those that the transport knows now.
    pub fn set(&self, keys: BTreeMap<NodeId, PublicKey>) {
        *self.0.lock().expect("keys are only copied under the lock") = keys;
    }

    fn of(&self, members: &[MemberInfo]) -> BTreeMap<NodeId, PublicKey> {
        let keys = self.0.lock().expect("keys are only copied under the lock");
        members.iter().filter_map(|member| Some((member.id, *keys.get(&member.id)?))).collect()
    }
}

/// The members of `configuration` in a cluster of this `version`, without the cluster's ID or keys.
pub(crate) fn member_list(configuration: &Configuration, version: u16) -> MemberList {
    let mut ids: Vec<NodeId> = members_of(configuration).collect();
    ids.sort_unstable();
    ids.dedup();
    let member = |id: NodeId| {
        let addresses = configuration.addresses.get(&id).cloned().unwrap_or_default();
        MemberInfo { id, is_voter: configuration.voters.contains(&id), addresses }
    };
    MemberList { version, members: ids.into_iter().map(member).collect(), ..MemberList::default() }
}

impl<M: StateMachine> Handle<M> {
    /// What the server of the newly added `member` needs in order to
    /// [join](crate::raw::Config::join) the cluster with the ID `cluster`: the members as of the
    /// last applied entry, with the keys that this member knows. `None` if `member` is not listed.
    ///
    /// A list that the server fetches automatically is only as trustworthy as the network. This one
    /// can be sent to it in a way that proves who sends it.
    #[must_use]
    pub fn member_list_for(&self, cluster: u64, member: NodeId) -> Option<MemberList> {
        let list = self.with_status(|status| {
            let state = &status.applied_state;
            member_list(state.membership.configuration(), state.version)
        });
        let member = Some(list.members.iter().find(|listed| listed.id == member)?.id);
        Some(MemberList { cluster, member, keys: self.shared().keys.of(&list.members), ..list })
    }
}
