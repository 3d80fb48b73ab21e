//! Bootstraps a cluster of one, empty or from a backup, and holds clients back until it has grown.

use std::error::Error;

use jangada_kv::{Command, MemberAttributes};
use jangada_ops::Cluster;
use jangada_ops::joining::{Declaration, Joiner};
use jangada_store::{KvMember, Store};

use crate::config::{Config, Joining};
use crate::member::{RunError, backups, from_backups};

/// The configuration of a cluster that has only this server, and IDs that none had before.
pub(super) fn alone(config: &Config, declaration: &Declaration) -> Result<Config, RunError> {
    let urls = declaration.named(&config.name).into_iter().flat_map(|own| &own.peer_urls);
    from_backups::alone(config, urls)
}

/// Restores the backup of `--restore-from`, and returns the line that says so.
pub(super) fn restore(
    config: &Config,
    settings: &Joining,
) -> Result<String, Box<dyn Error + Send + Sync>> {
    let location = settings.restore_from.as_ref().expect("only a server with a backup restores");
    let repository = backups::open(config, "restore-from", location)?;
    let repository = repository.allow_unauthenticated(settings.allows_unauthenticated_backup);
    tracing::info!(%location, "all declared members are empty; restoring a backup");
    let staged =
        from_backups::stage(config, &repository, settings.restore_to, settings.is_standby)?;
    let Some(staged) = staged else {
        let advice = "correct it, or remove the flag to start an empty cluster";
        return Err(format!("{location} has no backup; {advice}").into());
    };
    staged.install()?;

    let location = repository.location().with_object(&staged.plan.to_string());
    let (cluster, revision) = (staged.restored.cluster_id, staged.restored.revision);
    let kind = if settings.is_standby { "standby " } else { "" };
    Ok(format!(
        "restored a backup as a new cluster: {location} is the {kind}cluster {cluster:x}, at \
         revision {revision}"
    ))
}

/// Returns once clients may be served: see [`Joiner::wait_until_shared`].
pub(in crate::member) async fn wait_until_shared(api: &KvMember, joiner: &Joiner) {
    let publish_name = async || {
        let id = api.status().member_id;
        let name = joiner.visit_handler().name().to_owned();
        let own = MemberAttributes { id, name, client_urls: Vec::new() };
        let _ = api.propose(Command::Member(own)).await;
    };
    joiner.wait_until_shared(api, publish_name).await;
}
