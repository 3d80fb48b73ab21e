//! Round-trip times to peers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use super::{Exposition, Histogram, Kind};

/// One histogram per peer, with etcd's buckets.
#[derive(Debug, Default)]
pub(crate) struct RoundTrips {
    peers: Mutex<BTreeMap<u64, Histogram>>,
}

impl RoundTrips {
    pub(crate) fn observe(&self, peer: u64, took: Duration) {
        let histogram = || Histogram::doubling(Duration::from_micros(100), 16);
        self.peers().entry(peer).or_insert_with(histogram).observe(took);
    }

    /// Removes the histograms of members that no longer exist.
    pub(crate) fn retain(&self, members: &BTreeSet<u64>) {
        self.peers().retain(|peer, _| members.contains(peer));
    }

    fn peers(&self) -> MutexGuard<'_, BTreeMap<u64, Histogram>> {
        self.peers.lock().expect("counting does not panic")
    }

    pub(super) fn expose(&self, exposition: &mut Exposition) {
        let mut family = exposition.family(
            "etcd_network_peer_round_trip_time_seconds",
            Kind::Histogram,
            "Round-Trip-Time histogram between peers",
        );
        for (peer, histogram) in self.peers().iter() {
            family.histogram(&[("To", &format!("{peer:x}"))], histogram);
        }
    }
}
