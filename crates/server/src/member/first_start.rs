//! The first start with `--initial-cluster-state new`: whom the member asks before it begins an
//! empty cluster. `jangada_ops::joining` and the library make the decisions.

use std::convert::Infallible;

use jangada::raw::{Handle, Witnesses};
use jangada_kv::ReadHandle;
use jangada_ops::backup::BackupWitness;
use jangada_ops::broken;
use jangada_ops::joining::{Joiner, Start};
use jangada_ops::life_cycle::DataDirectory;
use jangada_raft::NodeId;
use jangada_store::KvMachine;

use crate::config::{Config, Url};

/// The peer URL of a server that was given none. No other machine can dial it.
const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// The witnesses of the member that starts with this `store`.
pub(super) fn witnesses(config: &Config, start: &Start, store: &ReadHandle) -> Option<Witnesses> {
    // Servers that join automatically have asked before. A member that was restored, or has joined,
    // has not begun its cluster.
    let has_begun_elsewhere = store.durable_index() > 0 && start.cluster != config.initial.id.0;
    if config.joining.is_some() || has_begun_elsewhere {
        return None;
    }

    // Throwaway servers, as in tests, should start at once.
    let is_default = |url: &Url| url.as_str() == DEFAULT_PEER_URL;
    let is_unknown_to_peers = config.advertise_peer_urls.iter().all(is_default)
        || config.listen_peer_urls.iter().all(|url| url.socket_path().is_none() && url.port() == 0);
    let listen_us = if is_unknown_to_peers { 0 } else { Witnesses::default().listen_us };
    Some(Witnesses { listen_us, needs_consent: true })
}

/// Asks the server's own witnesses while the member has no entries, and then reports claims.
pub(super) async fn watch(
    config: &Config,
    (joiner, directory): (&Joiner, &DataDirectory),
    handle: &Handle<KvMachine>,
    backups: &BackupWitness,
) -> Infallible {
    let members = config.initial.members.iter();
    let names = members.map(|member| (NodeId(member.id.0), member.name.clone())).collect();
    let consent = joiner.consent_to_first_start((handle, &names), directory, || backups.answer());
    tokio::select! {
        // A member with data asks no backup location, which may hang.
        biased;
        consented = consent => consented.unwrap_or_else(|error| broken(&error)),
        never = backups.ask() => match never {},
    }
    joiner.report_claims(handle).await
}
