//! Metrics of a networked member.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use jangada_net::PeerStats;

/// Metrics of a running member.
#[derive(Debug, Default)]
pub struct NodeMetrics {
    /// The bytes that the log retains.
    pub log_bytes: AtomicU64,
    /// Set while the log waits for space on its disk.
    pub log_full: AtomicBool,
    /// The heartbeats and votes that were not sent because the queue to the peer was full.
    pub control_queue_full: AtomicU64,
    /// When the write to the log in progress began.
    log_write: Mutex<Option<Instant>>,
    peers: Mutex<Vec<PeerStats>>,
}

impl NodeMetrics {
    /// How long the log has been writing and syncing its present batch; zero if there is none.
    #[must_use]
    pub fn log_write_lasts(&self) -> Duration {
        let began = *self.log_write.lock().expect("metrics are only copied under the lock");
        began.map_or(Duration::ZERO, |began| began.elapsed())
    }

    pub(super) fn set_log_write(&self, began: Option<Instant>) {
        *self.log_write.lock().expect("metrics are only copied under the lock") = began;
    }

    /// Each peer's counters, as of the last second or so.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerStats> {
        self.peers.lock().expect("metrics are only copied under the lock").clone()
    }

    pub(super) fn set_peers(&self, peers: Vec<PeerStats>) {
        *self.peers.lock().expect("metrics are only copied under the lock") = peers;
    }
}
