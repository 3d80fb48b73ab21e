//! Adapts the tree to `jangada-ops`, which monitors disks and memory, and takes backups.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use jangada::raw::Handle;
use jangada_ops::prometheus::{Exposition, Kind};
use jangada_ops::{Application, Published, Usage};

use super::roster::HasEnsemble;
use super::{FIRST_COMMAND_VERSION, server_of};
use crate::ensemble::Ensemble;
use crate::machine::Machine;
use crate::service::Shared;
use crate::state::{Command, Origin};

/// The tree may use the process's memory limit divided by this number. The rest is for the clients,
/// and for a second tree while a snapshot is loaded.
const MEMORY_DIVISOR: u64 = 2;

/// The ZooKeeper service as an [`Application`] of `jangada-ops`.
#[derive(Debug)]
pub struct TreeApplication {
    service: Shared,
    handle: Handle<Machine>,
    memory_bytes_max: u64,
}

impl TreeApplication {
    /// Joins a `service` with the `handle` of the member that applies commands to it.
    /// `memory_limit` is that of the process, in bytes.
    #[must_use]
    pub fn new(service: Shared, handle: Handle<Machine>, memory_limit: Option<u64>) -> Self {
        let memory_bytes_max = memory_limit.map_or(u64::MAX, |limit| limit / MEMORY_DIVISOR);
        TreeApplication { service, handle, memory_bytes_max }
    }

    /// The service.
    #[must_use]
    pub fn service(&self) -> &Shared {
        &self.service
    }
}

impl HasEnsemble for TreeApplication {
    fn origin(&self) -> Origin {
        self.service.with(|service| service.state().origin())
    }

    fn ensemble(&self) -> Option<(Arc<Ensemble>, i64)> {
        self.service.with(|service| {
            let state = service.state();
            service.is_open().then(|| (Arc::clone(state.ensemble()), state.ensemble_zxid()))
        })
    }

    fn declare_command(&self, ensemble: &Ensemble) -> (BytesMut, u16) {
        (Command::Declare(ensemble.to_string().into()).encode(), FIRST_COMMAND_VERSION)
    }
}

impl Application for TreeApplication {
    type Machine = Machine;

    /// Names each member `server.N`. The name follows from the member's ID, so members publish
    /// nothing through the log.
    fn published(&self) -> Vec<Published> {
        let named = |member: jangada::ClusterMember| Published {
            id: member.id.0,
            name: self.name_of(member.id.0),
            client_urls: Vec::new(),
        };
        self.handle.members().into_iter().map(named).collect()
    }

    fn name_of(&self, member: u64) -> String {
        super::servers::name_of(server_of(jangada::NodeId(member)))
    }

    /// Returns a command without effect, because there is nothing to unpublish. The command asks to
    /// collect the root, which is never due for collection.
    fn unpublish_command(&self, _member: u64) -> (BytesMut, u16) {
        (Command::Collect { path: "/".into(), unused_ms: 0 }.encode(), FIRST_COMMAND_VERSION)
    }

    /// Always false, because the library writes all files and monitors their disk itself.
    fn is_short_of_space(&self) -> bool {
        false
    }

    fn check_memory(&self, _now: Duration) -> u64 {
        let used_bytes = self.service.with(|service| service.state().memory_bytes());
        self.memory_bytes_max.saturating_sub(used_bytes)
    }

    fn is_over_quota(&self) -> bool {
        false
    }

    fn lag_bytes(&self) -> u64 {
        0
    }

    fn durable_index(&self) -> u64 {
        self.handle.with_status(|status| status.machine_durable.0)
    }

    fn usage(&self) -> Usage {
        Usage::default()
    }

    /// Adds the tree's memory. `front/status.rs` exposes the metrics that ZooKeeper has too.
    fn expose(&self, exposition: &mut Exposition) {
        exposition
            .family("jangada_tree_bytes", Kind::Gauge, "The memory of the tree and the sessions.")
            .sample(&[], self.service.with(|service| service.state().memory_bytes()));
        exposition
            .family("jangada_tree_limit_bytes", Kind::Gauge, "The memory that they may take.")
            .sample(&[], self.memory_bytes_max);
    }
}
