//! How a handle names members to its application.
//!
//! The ID of a hosted member includes a generation, which means nothing to an application and
//! changes when a member returns to its host. A group has at most one member on a host, so its
//! handle shows the ID of the host instead.

use jangada_raft::{Configuration, NodeId};

use crate::handle::Handle;
use crate::machine::StateMachine;
use crate::machine::applied_state::members_of;
use crate::member::host_of;

/// The IDs that a handle shows and accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Naming {
    Members,
    Hosts,
}

impl Naming {
    /// The ID that is shown for a member.
    pub(crate) fn show(self, member: NodeId) -> NodeId {
        match self {
            Naming::Members => member,
            Naming::Hosts => host_of(member),
        }
    }

    /// The member that is shown as `public_id`. If there is none, the ID is left for the leader to
    /// refuse.
    pub(crate) fn member(self, public_id: NodeId, configuration: &Configuration) -> NodeId {
        members_of(configuration)
            .find(|member| self.show(*member) == public_id)
            .unwrap_or(public_id)
    }
}

impl<M: StateMachine> Handle<M> {
    pub(crate) fn naming(&self) -> Naming {
        if self.shared().is_hosted() { Naming::Hosts } else { Naming::Members }
    }
}
