//! The networked runtime: one member on a real disk and network.
//!
//! [`open()`] prepares a member, and [`Opened::run`] runs it on the caller's event loop. [`Node`]
//! does both on its own thread.
//!
//! | thread | does | module |
//! |---|---|---|
//! | the caller's, or `jangada-node` | the event loop, connections and clients | `event_loop` |
//! | `jangada-worker` | the state machine and its queries, unless they run inline | `worker` |
//! | `jangada-log` | writes, syncs and reads the log | `log_thread` |
//! | `jangada-prepare` | preallocates segments of the log | `log_thread` |
//! | `jangada-snapshot` | reads, stages and saves snapshots, and the record | `snapshot_thread` |
//!
//! A failed write or sync stops the process, since the file's state is then unknown (Rebello et
//! al., ATC '20).

mod abort;
mod error;
mod event_loop;
mod log_thread;
mod metrics;
mod open;
mod restore;
mod snapshot_thread;
mod transport;

use std::sync::Arc;
use std::thread::JoinHandle;

use crate::handle::Handle;
use crate::host::config::Config;
use crate::machine::StateMachine;

pub use error::NodeError;
pub use metrics::{LogWrites, Metrics, NodeMetrics};
pub use open::{Opened, open, own_list_entry};
pub use restore::{RestoreError, restore};

/// A member on a thread of its own, for programs that have no event loop to share. It stops when
/// this is dropped.
pub struct Node<M: StateMachine> {
    handle: Handle<M>,
    metrics: Arc<NodeMetrics>,
    thread: Option<JoinHandle<Result<(), NodeError>>>,
}

impl<M: StateMachine> Node<M> {
    /// Opens the member and runs it.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub fn start(config: Config, machine: M) -> Result<Node<M>, NodeError> {
        let opened = open(config, machine)?;
        let (handle, metrics) = (opened.handle(), opened.metrics());
        let thread = std::thread::Builder::new()
            .name("jangada-node".into())
            .spawn(move || {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .map_err(NodeError::System)?;
                let ended = tokio::task::LocalSet::new().block_on(&runtime, opened.run());
                // A lookup of a peer's name may take long, and its result is no longer needed.
                runtime.shutdown_background();
                ended
            })
            .map_err(NodeError::System)?;
        Ok(Node { handle, metrics, thread: Some(thread) })
    }

    /// A handle to the member.
    #[must_use]
    pub fn handle(&self) -> &Handle<M> {
        &self.handle
    }

    /// The current metrics.
    #[must_use]
    pub fn metrics(&self) -> Metrics {
        Metrics::new(&self.handle.status(), &self.metrics)
    }

    /// Waits until the member has stopped.
    ///
    /// # Errors
    /// If the member stopped by itself.
    ///
    /// # Panics
    /// If the member's thread has panicked.
    pub fn wait(mut self) -> Result<(), NodeError> {
        let thread = self.thread.take().expect("the thread is joined once");
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Stops the member, and waits until its log is closed and its state machine is dropped. A
    /// running batch or query finishes first.
    ///
    /// # Errors
    /// If the member stopped by itself.
    ///
    /// # Panics
    /// If the member's thread has panicked.
    pub fn stop(self) -> Result<(), NodeError> {
        self.handle.stop();
        self.wait()
    }
}

impl<M: StateMachine> Drop for Node<M> {
    fn drop(&mut self) {
        self.handle.stop();
        if let Some(thread) = self.thread.take() {
            let ended = thread.join();
            assert!(ended.is_ok() || std::thread::panicking(), "the member's thread has panicked");
        }
    }
}
