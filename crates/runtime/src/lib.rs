//! Runs the key-value store's node on tokio.
//!
//! This package instantiates the generic node, so that it is optimised in parallel with the API
//! (`docs/adr/009-build-time.md`).

use std::io;
use std::pin::Pin;

use jangada::{NodeError, Opened};
use jangada_api::machine::KvMachine;
use tokio::runtime::Runtime;
use tokio::task::{JoinHandle, LocalSet, spawn_local};

/// As [`jangada::open`].
///
/// # Errors
/// See there.
pub fn open(config: jangada::Config, machine: KvMachine) -> Result<Opened<KvMachine>, NodeError> {
    jangada::open(config, machine)
}

/// Runs `main` on a `LocalSet`, and then drops the other tasks.
///
/// # Errors
/// `main` panicked.
pub fn block_on(runtime: &Runtime, main: Pin<Box<dyn Future<Output = ()>>>) -> io::Result<()> {
    let local = LocalSet::new();
    // As a separate task, it is not polled whenever another wakes.
    let main = local.spawn_local(main);
    local.block_on(runtime, main).map_err(io::Error::other)
}

/// Spawns the node's event loop.
#[must_use]
pub fn spawn_node(opened: Opened<KvMachine>) -> JoinHandle<Result<(), NodeError>> {
    spawn_local(opened.run())
}
