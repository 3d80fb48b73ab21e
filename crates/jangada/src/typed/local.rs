//! A whole cluster in one process.

use std::time::Duration;

use jangada_entry::CONFIGURATION_MEMBERS_MAX;
use jangada_raft::NodeId;

use crate::member::{Options, StartError};
use crate::runtime::stable_error::NodeError;
use crate::runtime::{self, local};
use crate::typed::handle::Handle;
use crate::typed::machine::Replicated;
use crate::typed::replica::{IntoReplica, Replica};
use crate::typed::timeouts::Timeouts;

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
    ) -> Result<LocalCluster<S>, NodeError> {
        LocalCluster::start_with(size, LocalConfig::default(), machine)
    }

    /// As [`LocalCluster::start`], with other timeouts.
    ///
    /// # Errors
    /// As [`LocalCluster::start`], and if the timeouts are invalid.
    pub fn start_with<R: IntoReplica<Machine = S>>(
        size: u64,
        config: LocalConfig,
        mut machine: impl FnMut(NodeId) -> R,
    ) -> Result<LocalCluster<S>, NodeError> {
        let LocalConfig { timeouts, mut options } = config;
        timeouts
            .copy_to(&mut options)
            .map_err(runtime::NodeError::Config)
            .map_err(NodeError::new)?;

        // Create no more state machines than the limit allows. The lower layer rejects a larger
        // size before it asks for the first one.
        let mut replicas = (1..=size.min(CONFIGURATION_MEMBERS_MAX as u64))
            .map(|id| machine(NodeId(id)).into_replica())
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| NodeError::new(StartError::Storage(error.to_string())))?
            .into_iter();
        let next = |_| replicas.next().expect("each member has a state machine");
        let members = local::LocalCluster::start(size, options, next).map_err(NodeError::new)?;
        let handles = members.handles().iter().cloned().map(Handle::from).collect();
        Ok(LocalCluster { handles, _members: members })
    }

    /// The members' handles, ordered by ID.
    #[must_use]
    pub fn handles(&self) -> &[Handle<S>] {
        &self.handles
    }
}

/// The settings of all members of a [`LocalCluster`]. They have the meanings and the defaults of
/// their namesakes in [`ConfigBuilder`](crate::ConfigBuilder).
#[derive(Clone, Debug, Default)]
#[must_use = "pass it to `LocalCluster::start_with`"]
pub struct LocalConfig {
    timeouts: Timeouts,
    options: Options,
}

impl LocalConfig {
    /// The shortest time that a follower waits for a silent leader before it campaigns.
    pub fn election_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.election_timeout = Some(timeout);
        self
    }

    /// The interval between a leader's heartbeats.
    pub fn heartbeat_interval(mut self, interval: Duration) -> Self {
        self.timeouts.heartbeat_interval = Some(interval);
        self
    }

    /// How long a request waits for a leader, and how long a proposal then waits for its result.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.request_timeout = Some(timeout);
        self
    }

    /// The most bytes of commands that are applied in one batch.
    pub fn apply_bytes_max(mut self, bytes: u64) -> Self {
        self.options.apply_bytes_max = bytes;
        self
    }

    /// **Unstable.** Changes any setting of the lower layer.
    pub fn advanced(mut self, change: impl FnOnce(&mut Options)) -> Self {
        change(&mut self.options);
        self
    }
}
