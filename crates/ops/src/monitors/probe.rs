//! Measures `etcd_network_peer_round_trip_time_seconds`. Each probe has its own connection, so that
//! time in the transport's send queue does not count.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jangada_net::{Security, round_trip};

use crate::Metrics;
use crate::application::Application;
use crate::cluster::Cluster;
use crate::member::LocalMember;

/// The pause between rounds of probes, as in etcd.
const INTERVAL: Duration = Duration::from_secs(5);

/// How long a probe waits for its response. The metric ignores slower ones.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn probe(
    api: LocalMember<impl Application>,
    security: Arc<dyn Security>,
    metrics: Arc<Metrics>,
) {
    let own = api.status().member_id;
    loop {
        let others = api.members().into_iter().filter(|member| member.id != own);
        let mut known = BTreeSet::new();
        for member in others {
            known.insert(member.id);
            let Some(url) = member.peer_urls.first().cloned() else { continue };
            let security = Arc::clone(&security);
            let probed = tokio::task::spawn_blocking(move || {
                round_trip(&url, Some(&*security), ANSWER_TIMEOUT)
            });
            if let Ok(Ok(took)) = probed.await {
                metrics.round_trips.observe(member.id, took);
            }
        }
        metrics.round_trips.retain(&known);
        tokio::time::sleep(INTERVAL).await;
    }
}
