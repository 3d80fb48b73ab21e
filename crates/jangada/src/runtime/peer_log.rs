//! Logs the events of the transport.
//!
//! A removed member stops as soon as it has applied its removal, which the others may apply a
//! moment later. So the loss of a peer is logged after a delay, and only if it is still a member.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use jangada_net::{ConnectionClass, DownReason, TransportEvent};
use jangada_raft::NodeId;
use tokio::time::Instant;

/// How long the warning about a lost peer waits. A removal takes about one heartbeat to spread.
const LOSS_DELAY: Duration = Duration::from_millis(500);

pub(super) struct PeerLog {
    /// Whether this member has applied the removal of a peer.
    has_removed: Box<dyn Fn(NodeId) -> bool>,
    /// The losses that have not been logged yet, with the times at which they are due.
    losses: RefCell<BTreeMap<NodeId, (DownReason, Instant)>>,
}

impl PeerLog {
    pub(super) fn new(has_removed: Box<dyn Fn(NodeId) -> bool>) -> Rc<PeerLog> {
        Rc::new(PeerLog { has_removed, losses: RefCell::default() })
    }

    /// Logs `event`, now or later. Needs a `LocalSet`.
    pub(super) fn log(self: &Rc<Self>, event: &TransportEvent) {
        match event {
            TransportEvent::Up { peer, .. } => {
                self.log_loss(*peer);
                tracing::info!(peer = %peer, "peer became active");
            }
            TransportEvent::Down { peer, reason } => self.log_loss_later(*peer, *reason),
            TransportEvent::ConnectionUp { peer, class: ConnectionClass::Control } => {
                // etcd's text, for which the start scripts of container images wait.
                tracing::info!(peer = %peer, "established TCP streaming connection with remote peer");
            }
            // Members stay connected to a removed peer for a moment, and its address may already
            // belong to its successor.
            TransportEvent::Refused { peer: Some(peer), is_outgoing: true, .. }
                if (self.has_removed)(*peer) => {}
            TransportEvent::Refused { peer, description, .. } => {
                let peer = peer.map(|peer| peer.to_string()).unwrap_or_default();
                tracing::warn!(peer, "{description}");
            }
            _ => {}
        }
    }

    fn log_loss_later(self: &Rc<Self>, peer: NodeId, reason: DownReason) {
        let due = Instant::now() + LOSS_DELAY;
        self.losses.borrow_mut().insert(peer, (reason, due));

        // The loss goes unlogged if this member stops meanwhile, as it does if it was removed.
        let log = Rc::downgrade(self);
        tokio::task::spawn_local(async move {
            tokio::time::sleep_until(due).await;
            let Some(log) = log.upgrade() else { return };
            let is_same_loss = log.losses.borrow().get(&peer).is_some_and(|loss| loss.1 == due);
            if is_same_loss {
                log.log_loss(peer);
            }
        });
    }

    fn log_loss(&self, peer: NodeId) {
        let Some((reason, _)) = self.losses.borrow_mut().remove(&peer) else { return };
        if !(self.has_removed)(peer) {
            tracing::warn!(peer = %peer, reason = %reason, "peer became inactive");
        }
    }
}
