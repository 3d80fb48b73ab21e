//! A whole cluster in one process.

use jangada_entry::CONFIGURATION_MEMBERS_MAX;
use jangada_raft::NodeId;

use crate::member::{Options, StartError};
use crate::runtime::local;
use crate::typed::handle::Handle;
use crate::typed::machine::Replicated;
use crate::typed::replica::{IntoReplica, Replica};

/// A cluster within this process, with its logs in memory, for tests and first steps. Dropping the
/// cluster, or stopping one member ([`Handle::stop`]), stops all members.
///
/// If the state machine runs [inline](crate::StateMachine::PLACEMENT) and there is only one client,
/// the members run on that client's thread, within its call to propose or read. During such a call,
/// do not hold a lock that the state machine, a query or a waker takes, or the call may deadlock.
pub struct LocalCluster<S: Replicated> {
    handles: Vec<Handle<S>>,
    /// Keeps the members running until the cluster is dropped.
    _members: local::LocalCluster<Replica<S>>,
}

impl<S: Replicated> LocalCluster<S> {
    /// Starts `size` members, numbered from 1. `machine` creates each member's state machine.
    ///
    /// # Errors
    /// If `size` is not from 1 to 256, or a durable state machine cannot be opened or is not empty.
    pub fn start<R: IntoReplica<Machine = S>>(
        size: u64,
        machine: impl FnMut(NodeId) -> R,
    ) -> Result<LocalCluster<S>, StartError> {
        LocalCluster::start_with(size, Options::default(), machine)
    }

    /// As [`LocalCluster::start`], with other timeouts or limits.
    ///
    /// # Errors
    /// As [`LocalCluster::start`], and if the options are invalid.
    pub fn start_with<R: IntoReplica<Machine = S>>(
        size: u64,
        options: Options,
        mut machine: impl FnMut(NodeId) -> R,
    ) -> Result<LocalCluster<S>, StartError> {
        // Create no more state machines than the limit allows. The lower layer rejects a larger
        // size before it asks for the first one.
        let mut replicas = (1..=size.min(CONFIGURATION_MEMBERS_MAX as u64))
            .map(|id| machine(NodeId(id)).into_replica())
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| StartError::Storage(error.to_string()))?
            .into_iter();
        let next = |_| replicas.next().expect("each member has a state machine");
        let members = local::LocalCluster::start(size, options, next)?;
        let handles = members.handles().iter().cloned().map(Handle::from).collect();
        Ok(LocalCluster { handles, _members: members })
    }

    /// The members' handles, ordered by ID.
    #[must_use]
    pub fn handles(&self) -> &[Handle<S>] {
        &self.handles
    }
}
