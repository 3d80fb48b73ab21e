//! Starts the tasks that watch over a running member.

use std::path::PathBuf;
use std::sync::Arc;

use jangada::net::Security;
use jangada::wal::FileDisk;
use tokio::task::{JoinHandle, spawn_local};

use super::reports::Reports;
use super::{
    LocalMember, certificates, checks, directories, membership_log, probe, reporter, scrub,
};
use crate::ApiService;

/// What a member's monitors watch.
pub struct Monitored {
    /// The folder of the store.
    pub data: FileDisk,
    /// The log's directory.
    pub log: FileDisk,
    /// Files of certificates.
    pub certificates: Vec<PathBuf>,
    /// Secures probes of the peers.
    pub security: Arc<dyn Security>,
}

impl std::fmt::Debug for Monitored {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Monitored").finish_non_exhaustive()
    }
}

/// Spawns the monitors on the current `LocalSet`.
#[must_use]
pub fn spawn_monitors(
    service: &ApiService<LocalMember>,
    monitored: Monitored,
) -> Vec<JoinHandle<()>> {
    let Monitored { data, log, certificates, security } = monitored;
    let context = service.context();
    let (api, metrics) = (|| context.api.clone(), || Arc::clone(&context.metrics));
    let reports = Reports::new(context.api.election_timeout(), metrics());
    let node_metrics = Arc::clone(context.api.metrics());
    let mut tasks = vec![
        spawn_local(probe::probe(api(), security, metrics())),
        spawn_local(certificates::watch(certificates, metrics())),
        spawn_local(membership_log::follow(api())),
        spawn_local(directories::watch(data, log, api())),
        spawn_local(scrub::run(api())),
        spawn_local(checks::run(node_metrics, api(), context.shutdown.clone(), reports)),
    ];
    if context.settings.has_page() {
        tasks.push(spawn_local(reporter::run(api(), metrics())));
    }
    tasks
}
