//! etcd's metrics of snapshots between members.

use std::collections::BTreeMap;

use jangada::NodeId;
use jangada::driver::PeerSnapshots;

use crate::prometheus::{Exposition, Kind};

pub(super) fn write(peers: &BTreeMap<NodeId, PeerSnapshots>, exposition: &mut Exposition) {
    type Value = fn(&PeerSnapshots) -> u64;
    let families: [(&str, Kind, &str, &str, Value); 6] = [
        (
            "etcd_network_snapshot_send_inflights_total",
            Kind::Gauge,
            "Snapshots that are being sent to the peer.",
            "To",
            |peer| u64::from(peer.sending),
        ),
        (
            "etcd_network_snapshot_send_success",
            Kind::Counter,
            "Completed snapshots to the peer.",
            "To",
            |peer| peer.sent,
        ),
        (
            "etcd_network_snapshot_send_failures",
            Kind::Counter,
            "Snapshots to the peer that were not completed.",
            "To",
            |peer| peer.send_failures,
        ),
        (
            "etcd_network_snapshot_receive_inflights_total",
            Kind::Gauge,
            "Snapshots that are being received from the peer.",
            "From",
            |peer| u64::from(peer.receiving),
        ),
        (
            "etcd_network_snapshot_receive_success",
            Kind::Counter,
            "Installed snapshots from the peer.",
            "From",
            |peer| peer.installed,
        ),
        (
            "etcd_network_snapshot_receive_failures",
            Kind::Counter,
            "Snapshots from the peer that were not installed.",
            "From",
            |peer| peer.receive_failures,
        ),
    ];
    for (name, kind, help, label, value) in families {
        let mut family = exposition.family(name, kind, help);
        for (id, peer) in peers {
            family.sample(&[(label, &id.to_string())], value(peer));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_peer_has_its_own_samples() {
        let one = PeerSnapshots { sending: true, sent: 2, ..PeerSnapshots::default() };
        let other = PeerSnapshots { installed: 3, receive_failures: 1, ..PeerSnapshots::default() };
        let mut exposition = Exposition::default();
        write(&[(NodeId(0xa1), one), (NodeId(0xb2), other)].into(), &mut exposition);
        let text = exposition.finish();
        for line in [
            "etcd_network_snapshot_send_inflights_total{To=\"a1\"} 1",
            "etcd_network_snapshot_send_success{To=\"a1\"} 2",
            "etcd_network_snapshot_send_failures{To=\"b2\"} 0",
            "etcd_network_snapshot_receive_inflights_total{From=\"b2\"} 0",
            "etcd_network_snapshot_receive_success{From=\"b2\"} 3",
            "etcd_network_snapshot_receive_failures{From=\"b2\"} 1",
        ] {
            assert!(text.lines().any(|actual| actual == line), "{line} in:\n{text}");
        }
    }
}
