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
use crate::handle::operation::NodeFuture;
use crate::member::GroupId;
use crate::runtime::stable_error::NodeError;
use crate::runtime::{self, GroupMachines, Metrics, NodeExit};

/// One member of a networked cluster, with its log on disk and threads of its own.
///
/// Its futures work with any async runtime and never block it. Without a runtime, call
/// [`wait`](NodeFuture::wait) on them.
///
/// Dropping a node stops it, and blocks until its files are closed. In async code, await
/// [`Node::stop`] instead.
pub struct Node<S: Replicated> {
    raw: runtime::Node<Replica<S>>,
    handle: Handle<S>,
}

/// The result of starting a host: the node of the root group, and the access to the hosted groups.
type WithGroups<S, G> = (Node<S>, Groups<G>);

impl<S: Replicated> Node<S> {
    /// Starts a member. `machine` is a [`StateMachine`](crate::StateMachine) in its initial state,
    /// or a [`Durable`](crate::Durable). The same call serves the first start and all later ones.
    ///
    /// Resolves once the log is recovered, without waiting for a leader. At the first start of a
    /// member that [joins](crate::ConfigBuilder::join), the future first waits until the cluster
    /// has [added](Handle::add_member) the member, for as long as that takes, and logs why it
    /// waits.
    ///
    /// # Errors
    /// If the directory, the address or the state machine cannot be opened, or they do not belong
    /// to this member: see [`NodeError`]. A directory that holds further groups needs
    /// [`Node::start_with_groups`].
    ///
    /// All members must always use the same kind of state machine. The start fails if a durable
    /// state machine is given a directory in which a state machine in memory has saved a snapshot.
    /// The library cannot tell any other change of kind from a lost state, so the start may
    /// succeed, and the member then rejects the snapshots that it receives.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the start. A start that waits to be added holds neither the
    /// directory nor the address. A start that is opening its state machine or recovering its log
    /// finishes that step in the background, and keeps the directory locked until then. Another
    /// start then fails with [`InUse`](crate::NodeErrorKind::InUse), and names this process as the
    /// owner. To start again at once, await the first start and [stop](Node::stop) its node,
    /// instead of dropping it.
    pub fn start(
        config: Config,
        machine: impl IntoReplica<Machine = S>,
    ) -> NodeFuture<Result<Node<S>, NodeError>> {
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
    /// member of the root group, and [`Node::handle`] returns that member's handle. All other
    /// groups run the state machine that `open` returns. A worker thread calls `open` whenever a
    /// member of a group starts on this host, and passes a directory that belongs to that member
    /// alone. A [`Durable`](crate::Durable) keeps its files there, and a state machine in memory
    /// ignores the directory. The library removes the directory together with the member.
    ///
    /// Resolves once the log is recovered. The groups in the log then open in the background. If
    /// the state machine of a hosted group fails or panics, only that group's member fails.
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
    /// As [`Node::start`]. [`Config`](crate::NodeErrorKind::Config) if there is a
    /// [log store](crate::ConfigBuilder::log_store), or if a member's ID is not from 1 to 2^32 - 1.
    /// [`Data`](crate::NodeErrorKind::Data) if the [groups'
    /// directory](crate::ConfigBuilder::groups_directory) belongs to another log.
    ///
    /// # Cancel safety
    /// As [`Node::start`].
    pub fn start_with_groups<I: IntoReplica>(
        config: Config,
        root: impl IntoReplica<Machine = S>,
        open: impl Fn(GroupId, &Path) -> I + Send + Sync + 'static,
    ) -> NodeFuture<Result<WithGroups<S, I::Machine>, NodeError>> {
        let Config { mut raw, start } = config;
        let machines = GroupMachines::new(move |group, path| open(group, path).into_replica());
        let starting = Node::wrap(runtime::Node::launch(move |is_cancelled| {
            // Check the configuration first, so that an invalid host neither waits to be added nor
            // creates its directory.
            raw.check_for_groups().map_err(runtime::NodeError::Config)?;
            if let Start::Join { cluster } = start {
                runtime::join(&mut raw, cluster, is_cancelled)?;
            }
            runtime::lock_directory(&mut raw)?;
            runtime::open_with_groups(raw, open_machine(root)?, machines)
        }));
        NodeFuture::new(async move {
            let node = starting.await?;
            let groups = Groups::from(node.raw.groups::<Replica<I::Machine>>());
            Ok((node, groups))
        })
    }

    /// Restores a [backup](Handle::backup) for one initial member of a new cluster, and starts that
    /// member. The member's directory and `machine` must be empty. Later starts use
    /// [`Node::start`].
    ///
    /// Restore the same backup on every member. Give the new cluster another [cluster
    /// ID](crate::ConfigBuilder::cluster_id) than the old one, so that the new members reject any
    /// old members that have survived. Terms and fencing tokens continue above those of every
    /// earlier cluster. Members with different backups elect no leader together, and one whose
    /// backup is not its leader's stops.
    ///
    /// A backup holds one group, so this restores only the root group of a cluster with groups.
    /// Stop the node afterwards, start it with [`Node::start_with_groups`], and restore each
    /// further group with [`Groups::restore`].
    ///
    /// # Errors
    /// [`NotEmpty`](crate::NodeErrorKind::NotEmpty), [`Backup`](crate::NodeErrorKind::Backup), or
    /// as [`Node::start`].
    ///
    /// # Cancel safety
    /// Dropping the future restores nothing if the backup has not been read to its end. The
    /// directory is released in the background, as after a dropped [start](Node::start).
    pub fn restore(
        config: Config,
        backup: impl Read + Send + 'static,
        machine: impl IntoReplica<Machine = S>,
    ) -> NodeFuture<Result<Node<S>, NodeError>> {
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
    pub fn stopped(&self) -> NodeFuture<NodeExit> {
        self.raw.stopped()
    }

    /// Stops the node. Resolves once its log is closed and its state machines are dropped, so that
    /// it can be started again. A running batch or query finishes first, and other requests fail.
    ///
    /// # Errors
    /// If the node has stopped on its own, for another reason than its removal from the cluster.
    ///
    /// # Cancel safety
    /// The node stops even if the future is dropped.
    pub fn stop(self) -> NodeFuture<Result<(), NodeExit>> {
        self.raw.stop()
    }

    /// Turns the start of a node of the lower layer into the start of a typed node.
    fn wrap(
        starting: NodeFuture<Result<runtime::Node<Replica<S>>, runtime::NodeError>>,
    ) -> NodeFuture<Result<Node<S>, NodeError>> {
        NodeFuture::new(async move {
            let raw = starting.await.map_err(NodeError::new)?;
            Ok(Node { handle: Handle::from(raw.handle().clone()), raw })
        })
    }
}

impl<S: Replicated> std::fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").finish_non_exhaustive()
    }
}

fn open_machine<I: IntoReplica>(machine: I) -> Result<Replica<I::Machine>, runtime::NodeError> {
    machine.into_replica().map_err(runtime::NodeError::Storage)
}

/// Membership changes. Any member accepts a change, which begins at the call, even if the future is
/// not polled. Each call is safe to repeat, survives a change of leader, and waits for other
/// changes that are in progress. In a hosted group all these changes fail: use
/// [`Groups::set_hosts`](crate::Groups::set_hosts) instead.
impl<S: Replicated> Handle<S> {
    /// The members, ordered by ID, as far as this member has applied the log. Await
    /// [`Handle::read_barrier`] first if you need every completed change.
    #[must_use]
    pub fn members(&self) -> Vec<ClusterMember> {
        self.raw().members()
    }

    /// Adds a voter, or promotes a learner. Resolves once the member is a voter in a committed
    /// configuration.
    ///
    /// The new member votes only when it has caught up, so start it, with
    /// [`join`](crate::ConfigBuilder::join), before you await the future. If the member never
    /// starts, the future never resolves. The member then stays
    /// [joining](crate::MemberRole::Joining) and counts for no quorum, until it starts or you
    /// [remove](Handle::remove_member) it.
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
    /// Resolves once a committed configuration lists the learner, even if the learner has not
    /// started.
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
    /// configuration no longer lists the member. The member's node then [stops](Node::stopped), and
    /// its ID cannot be used again.
    ///
    /// The removal of a voter waits while another member is joining, because the joining member may
    /// be meant to replace that voter.
    ///
    /// # Errors
    /// If the member is unknown or the last voter, or if too few of the other voters run to form a
    /// majority, or if hosted groups still need it: see [`MemberError`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the removal only while the removal waits for a joining member.
    pub fn remove_member(&self, id: NodeId) -> ResponseFuture<Result<(), MemberError>> {
        self.raw().remove_member(id)
    }

    /// Changes a member's address in the configuration. You need this call only with a
    /// [transport](crate::ConfigBuilder::transport) of your own. With the built-in transport, a
    /// member that restarts at another address tells its peers.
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
