//! One member of a networked cluster, and the handle's methods that change the members.

use std::io::Read;
use std::path::Path;

use jangada_raft::NodeId;

use super::config::{Config, Start};
use super::groups::Groups;
use super::handle::Handle;
use super::machine::Replicated;
use super::replica::{IntoReplica, Replica};
use crate::handle::admin::ResponseFuture;
use crate::handle::members::{ClusterMember, MemberError};
use crate::handle::operation::Operation;
use crate::member::GroupId;
use crate::runtime::{self, GroupMachines, Metrics, NodeError, NodeExit};

/// One member of a networked cluster, with its log on disk and threads of its own.
///
/// Its futures work with any async runtime and never block it. Without a runtime, call
/// [`wait`](Operation::wait) on them.
///
/// Dropping a node stops it, and blocks until its files are closed. In async code, await
/// [`Node::stop`] instead.
pub struct Node<S: Replicated> {
    raw: runtime::Node<Replica<S>>,
    handle: Handle<S>,
}

/// A host, and its groups.
type WithGroups<S, G> = (Node<S>, Groups<G>);

impl<S: Replicated> Node<S> {
    /// Starts a member. `machine` is a [`StateMachine`](crate::StateMachine) in its initial state,
    /// or a [`Durable`](crate::Durable). The same call serves the first start and all later ones.
    ///
    /// Resolves once the log is recovered, without waiting for a leader. At the first start of a
    /// member that [joins](crate::ConfigBuilder::join), it first waits until the cluster has
    /// [added](Handle::add_member) the member, for as long as that takes, and logs why it waits.
    ///
    /// # Errors
    /// If the directory, the address or the state machine cannot be opened, or they do not belong
    /// to this member: see [`NodeError`]. A directory that holds further groups needs
    /// [`Node::start_with_groups`].
    ///
    /// All members must always use the same kind of state machine. A durable one is refused where
    /// one in memory has saved a snapshot. Any other mix-up looks like a lost state, so the start
    /// may succeed, and the member then rejects the snapshots that it is sent.
    ///
    /// # Cancel safety
    /// Dropping the future ends the start. One that waits to be added holds neither the directory
    /// nor the address. One that is opening its state machine or recovering its log finishes that
    /// in the background first, and keeps the directory locked for so long. Another start then
    /// fails with [`NodeError::Log`], which names this process as the owner. To start again at
    /// once, await the first start and [stop](Node::stop) its node, instead of dropping it.
    pub fn start(
        config: Config,
        machine: impl IntoReplica<Machine = S>,
    ) -> Operation<Result<Node<S>, NodeError>> {
        let Config { mut raw, start } = config;
        Node::wrap(runtime::Node::launch(move |is_cancelled| {
            if let Start::Join { cluster } = start {
                runtime::join(&mut raw, cluster, is_cancelled)?;
            }
            runtime::lock_directory(&mut raw)?;
            runtime::open(raw, open_machine(machine)?)
        }))
    }

    /// Starts a *host*: a node that runs any number of further Raft groups, which share its log,
    /// its connections and its threads. The same call serves the first start and all later ones,
    /// also for a host that [joins](crate::ConfigBuilder::join).
    ///
    /// `root` is the state machine of the *root group*, as for [`Node::start`]. Every host is a
    /// member of it, and [`Node::handle`] leads to it. All other groups run the state machine that
    /// `open` returns. A worker thread calls it whenever a member of a group starts on this host,
    /// and passes a directory of that member's own, for a [`Durable`](crate::Durable). The library
    /// removes that directory with the member. A state machine in memory ignores it.
    ///
    /// Resolves once the log is recovered. The groups that it holds then open in the background. If
    /// the state machine of one fails or panics, only that member fails.
    ///
    /// ```no_run
    /// # use jangada::{Config, Context, Node, NodeId, StateMachine};
    /// # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    /// # struct Counter(u64);
    /// # impl StateMachine for Counter {
    /// #     type Command = u64;
    /// #     type Reply = ();
    /// #     fn apply(&mut self, amount: u64, _: &Context) {
    /// #         self.0 += amount;
    /// #     }
    /// # }
    /// let host = NodeId(1);
    /// let config = Config::builder(host, "data").members([(host, "10.0.0.1:7000")]).build()?;
    /// let (node, groups) =
    ///     Node::start_with_groups(config, Counter::default(), |_, _| Counter::default()).wait()?;
    /// let group = groups.create(&[host]).wait()?;
    /// groups.get(group)?.propose(1).wait()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// As [`Node::start`]. [`NodeError::Config`] if there is a
    /// [log store](crate::ConfigBuilder::log_store), or if a member's ID is not from 1 to 2^32 - 1.
    /// [`NodeError::ForeignGroups`] if the [groups'
    /// directory](crate::ConfigBuilder::groups_directory) belongs to another log.
    ///
    /// # Cancel safety
    /// As [`Node::start`].
    pub fn start_with_groups<I: IntoReplica>(
        config: Config,
        root: impl IntoReplica<Machine = S>,
        open: impl Fn(GroupId, &Path) -> I + Send + Sync + 'static,
    ) -> Operation<Result<WithGroups<S, I::Machine>, NodeError>> {
        let Config { mut raw, start } = config;
        let machines = GroupMachines::new(move |group, path| open(group, path).into_replica());
        let starting = Node::wrap(runtime::Node::launch(move |is_cancelled| {
            // Before a host waits to be added, and before its directory is created.
            raw.check_for_groups().map_err(NodeError::Config)?;
            if let Start::Join { cluster } = start {
                runtime::join(&mut raw, cluster, is_cancelled)?;
            }
            runtime::lock_directory(&mut raw)?;
            runtime::open_with_groups(raw, open_machine(root)?, machines)
        }));
        Operation::new(async move {
            let node = starting.await?;
            let groups = Groups::from(node.raw.groups::<Replica<I::Machine>>());
            Ok((node, groups))
        })
    }

    /// Restores a [backup](Handle::backup) for one founder of a new cluster, and starts it. Its
    /// directory and `machine` must be empty. Later starts use [`Node::start`].
    ///
    /// Restore the same backup on every member. Give the new cluster another
    /// [cluster ID](crate::ConfigBuilder::cluster_id) than the old one, so that it rejects old
    /// members that have survived. Indexes and terms continue far above those of the old cluster.
    ///
    /// A backup holds one group, so this restores only the root group of a cluster with groups.
    /// Stop the node afterwards, start it with [`Node::start_with_groups`], and restore each
    /// further group with [`Groups::restore`].
    ///
    /// # Errors
    /// [`NodeError::Restore`], or as [`Node::start`].
    ///
    /// # Cancel safety
    /// Dropping the future restores nothing if the backup has not been read to its end. The
    /// directory is released in the background, as after a dropped [start](Node::start).
    pub fn restore(
        config: Config,
        backup: impl Read + Send + 'static,
        machine: impl IntoReplica<Machine = S>,
    ) -> Operation<Result<Node<S>, NodeError>> {
        let mut raw = config.raw;
        Node::wrap(runtime::Node::launch(move |is_cancelled| {
            runtime::lock_directory(&mut raw)?;
            runtime::open_restored(raw, backup, open_machine(machine)?, is_cancelled)
        }))
    }

    /// The handle that proposes and reads. Give a clone to each task or thread.
    #[must_use]
    pub fn handle(&self) -> &Handle<S> {
        &self.handle
    }

    /// The current metrics.
    #[must_use]
    pub fn metrics(&self) -> Metrics {
        self.raw.metrics()
    }

    /// Resolves once the node has stopped, and says why. Any number of tasks may wait, and the
    /// future does not borrow the node.
    ///
    /// # Cancel safety
    /// Dropping the future affects nothing else, so it can be a branch of a `select!`.
    pub fn stopped(&self) -> Operation<NodeExit> {
        self.raw.stopped()
    }

    /// Stops the node. Resolves once its log is closed and its state machines are dropped, so that
    /// it can be started again. A running batch or query finishes first, and other requests fail.
    ///
    /// # Errors
    /// If the node has stopped by itself, unless that was because of its removal.
    ///
    /// # Cancel safety
    /// The node stops even if the future is dropped.
    pub fn stop(self) -> Operation<Result<(), NodeExit>> {
        self.raw.stop()
    }

    fn wrap(
        starting: Operation<Result<runtime::Node<Replica<S>>, NodeError>>,
    ) -> Operation<Result<Node<S>, NodeError>> {
        Operation::new(async move {
            let raw = starting.await?;
            Ok(Node { handle: Handle::from(raw.handle().clone()), raw })
        })
    }
}

impl<S: Replicated> std::fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").finish_non_exhaustive()
    }
}

fn open_machine<I: IntoReplica>(machine: I) -> Result<Replica<I::Machine>, NodeError> {
    machine.into_replica().map_err(NodeError::Storage)
}

/// Membership. Any member accepts a change, and it is under way from the call on. Each call may be
/// repeated safely, outlasts a change of leader, and waits for other changes that are in progress.
/// In a hosted group each fails: use [`Groups::set_hosts`](crate::Groups::set_hosts) there.
impl<S: Replicated> Handle<S> {
    /// The members, ordered by ID, as far as this member has applied the log. Await
    /// [`Handle::read_barrier`] first if you need every completed change.
    #[must_use]
    pub fn members(&self) -> Vec<ClusterMember> {
        self.raw().members()
    }

    /// Adds a voter, or promotes a learner. Resolves once it votes in a committed configuration.
    ///
    /// The new member votes only when it has caught up, so start it, with
    /// [`join`](crate::ConfigBuilder::join), before you await this. If it never starts, this never
    /// resolves. The member then stays [joining](crate::MemberRole::Joining) and counts for no
    /// quorum, until it starts or you [remove](Handle::remove_member) it.
    ///
    /// # Errors
    /// If the ID or the address is in use, the ID was removed before, or the built-in transport
    /// needs a `host:port` that the address lacks: see [`MemberError`].
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the change.
    pub fn add_member(
        &self,
        id: NodeId,
        address: impl Into<String>,
    ) -> ResponseFuture<Result<(), MemberError>> {
        self.raw().add_member(id, address)
    }

    /// Adds a learner: a member that has the whole state and serves clients, but does not vote.
    /// Resolves once it is listed in a committed configuration, even if it has not started.
    ///
    /// # Errors
    /// As [`Handle::add_member`], and if the member is a voter.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the change.
    pub fn add_learner(
        &self,
        id: NodeId,
        address: impl Into<String>,
    ) -> ResponseFuture<Result<(), MemberError>> {
        self.raw().add_learner(id, address)
    }

    /// Removes a member, which may be this one or the leader. Resolves once a committed
    /// configuration no longer lists it. Its node then [stops](Node::stopped), and its ID cannot be
    /// used again.
    ///
    /// The removal of a voter waits while another member is joining, since that may be meant to
    /// replace it.
    ///
    /// # Errors
    /// If the member is unknown or the last voter, or if too few of the other voters run to form a
    /// majority: see [`MemberError`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the removal only while that waits for a joining member.
    pub fn remove_member(&self, id: NodeId) -> ResponseFuture<Result<(), MemberError>> {
        self.raw().remove_member(id)
    }

    /// Lists a member at a new address. Only a [transport](crate::ConfigBuilder::transport) of your
    /// own needs this: with the built-in one, a member that restarts elsewhere tells its peers.
    ///
    /// # Errors
    /// If the member is unknown, or the address is in use: see [`MemberError`].
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the change.
    pub fn update_member(
        &self,
        id: NodeId,
        address: impl Into<String>,
    ) -> ResponseFuture<Result<(), MemberError>> {
        self.raw().update_member(id, address)
    }
}
