//! The tasks that watch over a running member, and tell its operator what they see.

mod certificates;
mod checks;
mod events;
mod membership_log;
mod probe;
mod quorum;
mod reporter;
mod reports;
mod slow_disk;

use std::path::PathBuf;
use std::sync::Arc;

use jangada_net::Security;
use tokio::task::{JoinHandle, spawn_local};

use crate::application::Application;
use crate::member::LocalMember;
pub use events::save_last_events;

/// What a member's monitors watch.
pub struct Monitored {
    /// The member's folder, which keeps its events.
    pub folder: PathBuf,
    /// Files of certificates.
    pub certificates: Vec<PathBuf>,
    /// Secures probes of the peers.
    pub security: Arc<dyn Security>,
    /// Whether to exchange reports and take samples for the web UI.
    pub has_page: bool,
}

impl std::fmt::Debug for Monitored {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Monitored").finish_non_exhaustive()
    }
}

/// Spawns the monitors on the current `LocalSet`. They run until they are aborted.
#[must_use]
pub fn spawn_monitors<A: Application>(
    member: &LocalMember<A>,
    monitored: Monitored,
) -> Vec<JoinHandle<()>> {
    let Monitored { folder, certificates, security, has_page } = monitored;
    let metrics = || Arc::clone(member.metrics());
    let mut tasks = vec![
        spawn_local(probe::probe(member.clone(), security, metrics())),
        spawn_local(certificates::watch(certificates, metrics())),
        spawn_local(membership_log::follow(member.clone())),
        spawn_local(checks::run(member.clone())),
    ];
    if let Some(journal) = member.metrics().journal.get() {
        tasks.push(spawn_local(events::follow(member.clone(), Arc::clone(journal), &folder)));
    }
    if has_page {
        tasks.push(spawn_local(reporter::run(member.clone(), metrics())));
    }
    tasks
}
