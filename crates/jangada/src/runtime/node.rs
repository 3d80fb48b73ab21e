//! A member on a thread of its own.
//!
//! Opening a log, restoring a backup and waiting to be added can each take minutes, and would stall
//! an async caller's executor. So the node's thread does all of that, and the caller only waits for
//! two messages: that the member runs, and later why it has stopped.

use std::any::Any;
use std::io::{self, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use tokio::sync::{oneshot, watch};

use super::error::NodeError;
use super::groups::{GroupMachines, OpenFailure};
use super::metrics::{Metrics, NodeMetrics};
use super::open::{Opened, lock_directory, open, open_with_groups, open_with_state};
use super::restore::restore_into;
use super::stable_error;
use crate::handle::Handle;
use crate::handle::operation::NodeFuture;
use crate::host::operations::Groups;
use crate::identity::config::Config;
use crate::machine::{StateMachine, panic_text};
use crate::member::{GroupId, StopReason};

/// Why a node has stopped.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeExit {
    /// The application has stopped or dropped the node.
    #[error("the node was asked to stop")]
    Requested,
    /// The member was removed from the cluster.
    #[error(
        "this member was removed from the cluster; to bring this host back, add it under a new ID \
         and start it with a new directory; if another member was forced into a new cluster, KEEP \
         this data directory, since it may hold writes that the forced member lacks"
    )]
    Removed,
    /// The member must not continue in its cluster, for a reason other than its removal.
    #[error(transparent)]
    Ended(stable_error::NodeError),
    /// The operating system has refused something that the member needs.
    #[error(transparent)]
    Failed(stable_error::NodeError),
    /// The state machine, or other code on the node's threads, has panicked with this message.
    #[error("the node has stopped because of a panic: {0}")]
    Panicked(String),
}

impl NodeExit {
    fn of(ended: Result<(), NodeError>) -> NodeExit {
        match ended {
            Ok(()) => NodeExit::Requested,
            Err(NodeError::Ended(StopReason::Removed(_))) => NodeExit::Removed,
            Err(error @ NodeError::Ended(_)) => {
                NodeExit::Ended(stable_error::NodeError::new(error))
            }
            Err(NodeError::Panicked(message)) => NodeExit::Panicked(message),
            Err(error) => NodeExit::Failed(stable_error::NodeError::new(error)),
        }
    }
}

/// A member on a thread of its own, for programs that have no event loop to share.
///
/// Dropping it stops the member, and blocks until its files are closed. In async code, await
/// [`Node::stop`] instead.
pub struct Node<M: StateMachine> {
    running: Running<M>,
    /// `None` until the member has stopped and its thread has released everything.
    exit: watch::Receiver<Option<NodeExit>>,
    /// Whether [`Node::stop`] has left the waiting to its caller.
    is_stopping: bool,
}

/// A host, and its groups.
type WithGroups<M, G> = (Node<M>, Groups<G>);

/// The ownership of a running member. Dropping it asks the member to stop, so no member outlives a
/// start whose result nobody takes.
struct Running<M: StateMachine> {
    handle: Handle<M>,
    metrics: Arc<NodeMetrics>,
}

impl<M: StateMachine> Drop for Running<M> {
    fn drop(&mut self) {
        // The loop may have ended by a panic under the handle's lock.
        self.handle.shared().stop_unless_poisoned();
    }
}

impl<M: StateMachine> Node<M> {
    /// Opens the member and runs it. Resolves once the log is recovered, without waiting for a
    /// leader.
    ///
    /// # Errors
    /// See [`NodeError`].
    ///
    /// # Cancel safety
    /// Dropping the future stops the member, which then closes its files in the background. Until
    /// it has, another start in its directory fails with [`NodeError::Log`] at the lock.
    pub fn start(config: Config, machine: M) -> NodeFuture<Result<Node<M>, NodeError>> {
        Node::launch(move |_| open(config, machine))
    }

    /// Starts a host with groups: as [`Node::start`], with `root` as the state machine of the root
    /// group. See the [typed layer](crate::Node::start_with_groups) for what a host is.
    ///
    /// `open` opens the state machine of a hosted group, on a worker thread. It receives a path of
    /// its own below [`Config::groups_directory`]. A state machine with files creates a directory
    /// there if it is missing, and the library removes it with the member. The state machine must
    /// support snapshots. If `open` fails or panics, only that member fails.
    ///
    /// # Errors
    /// As [`Node::start`]. [`NodeError::Config`] if there is a [`Config::log_store`], if
    /// [`Config::group`] is not 0, or if a member's ID is not from 1 to 2^32 - 1.
    ///
    /// # Cancel safety
    /// As [`Node::start`].
    pub fn start_with_groups<G: StateMachine>(
        config: Config,
        root: M,
        open: impl Fn(GroupId, &Path) -> Result<G, OpenFailure> + Send + Sync + 'static,
    ) -> NodeFuture<Result<WithGroups<M, G>, NodeError>> {
        let machines = GroupMachines::new(open);
        let starting = Node::launch(move |_| open_with_groups(config, root, machines));
        NodeFuture::new(async move {
            let node = starting.await?;
            let groups = node.groups();
            Ok((node, groups))
        })
    }

    /// The groups of a node that was started with state machines of the type `G`.
    pub(crate) fn groups<G: StateMachine>(&self) -> Groups<G> {
        Groups::new(self.running.metrics.groups.clone().expect("the host has groups"))
    }

    /// [Restores](crate::raw::restore) a backup into the empty `machine`, and starts the member. It
    /// restores only the root group, and starts without further groups.
    ///
    /// # Errors
    /// [`NodeError::Restore`], or as [`Node::start`].
    ///
    /// # Cancel safety
    /// Dropping the future restores nothing if the backup has not been read to its end.
    pub fn restore(
        config: Config,
        backup: impl Read + Send + 'static,
        machine: M,
    ) -> NodeFuture<Result<Node<M>, NodeError>> {
        Node::launch(move |is_cancelled| open_restored(config, backup, machine, is_cancelled))
    }

    /// Calls `prepare` on a new thread, and runs the member that it opens there. Its argument tells
    /// whether the returned future has been dropped.
    pub(crate) fn launch(
        prepare: impl FnOnce(&dyn Fn() -> bool) -> Result<Opened<M>, NodeError> + Send + 'static,
    ) -> NodeFuture<Result<Node<M>, NodeError>> {
        let (report_start, started) = oneshot::channel();
        let (report_exit, exit) = watch::channel(None);
        let spawned = std::thread::Builder::new().name("jangada-node".into()).spawn(move || {
            let opened = match catch_panic(|| prepare(&|| report_start.is_closed())) {
                Ok(opened) => opened,
                Err(error) => return drop(report_start.send(Err(error))),
            };
            let running = Running { handle: opened.handle(), metrics: opened.metrics() };
            if report_start.send(Ok(running)).is_ok() {
                report_exit.send_replace(Some(NodeExit::of(catch_panic(|| run(opened)))));
            }
        });
        NodeFuture::new(async move {
            spawned.map_err(NodeError::System)?;
            let running = started.await.expect("the thread reports every outcome of the start")?;
            Ok(Node { running, exit, is_stopping: false })
        })
    }

    /// A handle to the member.
    #[must_use]
    pub fn handle(&self) -> &Handle<M> {
        &self.running.handle
    }

    /// The current metrics.
    #[must_use]
    pub fn metrics(&self) -> Metrics {
        Metrics::of(self.handle())
    }

    /// Resolves once the member has stopped, and says why. Any number of tasks may wait.
    ///
    /// # Cancel safety
    /// Dropping the future affects nothing else.
    pub fn stopped(&self) -> NodeFuture<NodeExit> {
        let mut exit = self.exit.clone();
        NodeFuture::new(async move {
            let exit = exit.wait_for(Option::is_some).await.ok().and_then(|exit| exit.clone());
            exit.expect("the thread reports every end of the member")
        })
    }

    /// Stops the member, and those of all hosted groups. Resolves once the log is closed and all
    /// state machines are dropped. A running batch or query finishes first.
    ///
    /// # Errors
    /// If the member has stopped on its own, unless that was because of its removal.
    ///
    /// # Cancel safety
    /// The member stops even if the future is dropped.
    pub fn stop(mut self) -> NodeFuture<Result<(), NodeExit>> {
        self.is_stopping = true;
        let stopped = self.stopped();
        drop(self);
        NodeFuture::new(async move {
            match stopped.await {
                NodeExit::Requested | NodeExit::Removed => Ok(()),
                failure => Err(failure),
            }
        })
    }
}

impl<M: StateMachine> Drop for Node<M> {
    fn drop(&mut self) {
        // The caller may go on to remove or reopen the directory, or to end the process.
        if !self.is_stopping {
            self.handle().shared().stop_unless_poisoned();
            self.stopped().wait();
        }
    }
}

/// Restores a backup, and opens the member on the result.
pub(crate) fn open_restored<M: StateMachine>(
    mut config: Config,
    backup: impl Read,
    mut machine: M,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<Opened<M>, NodeError> {
    lock_directory(&mut config)?;
    let backup = Cancellable { input: backup, is_cancelled };
    let summary = restore_into(backup, &mut config, &mut machine).map_err(NodeError::Restore)?;
    tracing::info!(bytes = summary.bytes, index = summary.applied.index.0, "restored a backup");
    open_with_state(config, machine, true, None)
}

/// A reader that fails once its start is cancelled.
struct Cancellable<'a, R> {
    input: R,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl<R: Read> Read for Cancellable<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if (self.is_cancelled)() {
            return Err(io::Error::other("the restore was cancelled"));
        }
        self.input.read(buffer)
    }
}

fn run<M: StateMachine>(opened: Opened<M>) -> Result<(), NodeError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(NodeError::System)?;
    let ended = tokio::task::LocalSet::new().block_on(&runtime, opened.run());
    // A lookup of a peer's name may take long, and its result is no longer needed.
    runtime.shutdown_background();
    ended
}

/// Turns a panic into an error. Nothing that `work` has touched is used afterwards.
fn catch_panic<T>(work: impl FnOnce() -> Result<T, NodeError>) -> Result<T, NodeError> {
    catch_unwind(AssertUnwindSafe(work))
        .unwrap_or_else(|panic| Err(NodeError::Panicked(message_of(&*panic))))
}

fn message_of(panic: &(dyn Any + Send)) -> String {
    panic_text(panic).unwrap_or("(no message)").to_owned()
}
