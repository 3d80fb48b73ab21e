//! Gives a new cluster its first tree.
//!
//! Only the leader sends one, so that two senders do not interrupt each other. If its own source is
//! not the best of the founders', it passes leadership on.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Seek};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jangada::ProposeError;
use jangada_ops::Runtime;
use jangada_ops::backup::{BackupError, Key, Location, Repository};

use super::folder::{Folder, Identity};
use super::{COMMAND_VERSION, Context, RunError, random};
use crate::config::Config;
use crate::ensemble::Ensemble;
use crate::import::{self, Files};
use crate::state::FirstTree;

/// How often a member of a cluster without a tree checks whether it leads.
const INTERVAL: Duration = Duration::from_millis(10);

/// The parts in flight: enough to keep the disks busy, and far below the library's limit.
const PARTS_IN_FLIGHT: usize = 16;

/// The zxids of a new ensemble begin in the epoch 1, as ZooKeeper's do.
const ENSEMBLE_BASE: i64 = 1 << 32;

/// Returns once the cluster has its first tree.
///
/// # Errors
/// If it is this server's turn, and its source cannot be read.
pub(crate) async fn ensure(
    context: &Arc<Context>,
    folder: &Folder,
    identity: &Identity,
) -> Result<(), RunError> {
    let member = context.member();
    let mut has_sent = false;
    while !context.service.with(|service| service.is_open()) {
        if member.leads_in().is_none() {
            tokio::time::sleep(INTERVAL).await;
        } else if identity.admission.has_first_tree {
            let context = Arc::clone(context);
            let identity = identity.clone();
            let scratch = folder.path().join("restoring");
            member.compute(move || send(&context, &identity, &scratch)).await?;
            has_sent = true;
        } else {
            let peers: Vec<_> =
                context.handle().with_status(|status| status.connected.keys().copied().collect());
            // Leaders that always chose the same successor might never reach the right member.
            let turn = random()? as usize % peers.len().max(1);
            let _ = context.handle().transfer_leadership(peers.get(turn).copied()).await;
            tokio::time::sleep(INTERVAL).await;
        }
    }
    if context.config.restore_from.is_some() && !has_sent {
        tracing::warn!(
            "this server has not restored a backup, because the ensemble has a tree already; if \
             that is the wrong one, remove all folders jangada, and start this server first"
        );
    }
    Ok(())
}

/// Prepares access to a folder of backups, with the key of the configuration.
pub(crate) fn repository(config: &Config, location: &Location) -> Result<Repository, BackupError> {
    Repository::open(location, config.backup_key_file.as_deref().map(Key::read).transpose()?)
}

/// Reads this server's source, and makes one attempt to send it. Blocks the calling thread.
fn send(context: &Context, identity: &Identity, scratch: &Path) -> Result<(), RunError> {
    let config = &context.config;
    let first_tree = match (&config.restore_from, identity.moved_from) {
        (Some(location), _) => download(&repository(config, location)?, scratch)?,
        (None, Some(position)) => {
            Files::new(&config.data_dir, &config.log_dir, config.verification).read(position)?
        }
        (None, None) => {
            FirstTree::empty(if config.ensemble.servers.is_empty() { 0 } else { ENSEMBLE_BASE })
        }
    };
    let version = if config.service.rules.has_reconfig { first_tree.base } else { 0 };
    let ensemble = Ensemble { version, ..identity.ensemble().clone() };
    let mut in_flight = VecDeque::new();
    let sent = first_tree.send(random()?, &ensemble, |command| {
        in_flight.push_back(context.handle().propose_buffer(command, COMMAND_VERSION));
        let oldest = (in_flight.len() > PARTS_IN_FLIGHT).then(|| in_flight.pop_front()).flatten();
        oldest.map_or(Ok(()), jangada::raw::Proposed::wait)
    });
    match sent.and_then(|()| in_flight.into_iter().try_for_each(jangada::raw::Proposed::wait)) {
        Err(error @ ProposeError::NoSpace) => return Err(io::Error::other(error).into()),
        Err(error) => {
            tracing::warn!(%error, "the first tree has not arrived; a leader will send it again")
        }
        Ok(()) => {
            tracing::info!(
                nodes = first_tree.tree.totals().nodes,
                "the ensemble has its first tree"
            )
        }
    }
    Ok(())
}

fn download(repository: &Repository, scratch: &Path) -> Result<FirstTree, BackupError> {
    let location = repository.location();
    let name = repository
        .chosen()?
        .ok_or_else(|| BackupError::Setting(format!("{location} has no backup")))?;
    let mut file =
        File::options().read(true).write(true).create(true).truncate(true).open(scratch)?;
    std::fs::remove_file(scratch)?;
    repository.get(&name, &mut file)?;
    file.rewind()?;
    tracing::info!(location = %location.with_object(&name), "restoring a backup");
    Ok(import::restored(&mut file)?)
}
