//! Logs the events of the transport.
//!
//! Peers come and go in every restart and change of members, so only what lasts is a warning.

use jangada_net::{ConnectionClass, TransportEvent};
use jangada_raft::NodeId;

/// Logs `event`. `has_removed` tells whether this member has applied the removal of a peer.
pub(super) fn log(event: &TransportEvent, has_removed: &dyn Fn(NodeId) -> bool) {
    match event {
        TransportEvent::Up { peer, .. } => tracing::info!(peer = %peer, "peer became active"),
        TransportEvent::Down { peer, reason } => {
            tracing::info!(peer = %peer, reason = %reason, "peer became inactive");
        }
        TransportEvent::ConnectionUp { peer, class: ConnectionClass::Control } => {
            // etcd's text, for which the start scripts of container images wait.
            tracing::info!(peer = %peer, "established TCP streaming connection with remote peer");
        }
        // Members stay connected to a removed peer for a moment, and its address may already
        // belong to its successor.
        TransportEvent::Refused { peer: Some(peer), is_outgoing: true, .. }
            if has_removed(*peer) => {}
        TransportEvent::Refused { peer, may_pass, description, .. } => {
            let peer = peer.map(|peer| peer.to_string()).unwrap_or_default();
            if *may_pass {
                tracing::info!(peer, "{description}");
            } else {
                tracing::warn!(peer, "{description}");
            }
        }
        _ => {}
    }
}
