//! The metrics that are read from the library when they are asked for.

use std::sync::atomic::Ordering;

use super::disks::Shortage;
use super::{LocalMember, lock, transfers};
use crate::application::Application;
use crate::prometheus::{Exposition, Kind};
use crate::runtime::Runtime;

impl<A: Application, R: Runtime> LocalMember<A, R> {
    pub(super) fn expose_log(&self, exposition: &mut Exposition) {
        let metrics = self.node_metrics();
        let log_bytes = metrics.log_bytes.load(Ordering::Relaxed);
        exposition
            .family(
                "jangada_wal_retained_bytes",
                Kind::Gauge,
                "Bytes of log entries kept for a restart or for followers that lag.",
            )
            .sample(&[], log_bytes);
        exposition
            .family(
                "jangada_wal_disk_full",
                Kind::Gauge,
                "1 while the log uses its reserve, or waits for disk space.",
            )
            .sample(&[], u8::from(metrics.log_full.load(Ordering::Relaxed)));
        exposition
            .family(
                "etcd_server_heartbeat_send_failures_total",
                Kind::Counter,
                "The total number of leader heartbeat send failures.",
            )
            .sample(&[], metrics.control_queue_full.load(Ordering::Relaxed));
    }

    pub(super) fn expose_full_disks(&self, exposition: &mut Exposition) {
        let own = self.inner.member.member_id;
        let disks = lock(&self.inner.disks);
        for (shortage, name, help) in [
            (
                Shortage::Disk,
                "jangada_disk_full",
                "1 while the disk of a member is full. The leader reports all members.",
            ),
            (
                Shortage::Memory,
                "jangada_memory_full",
                "1 while the index of a member is at its limit. The leader reports all members.",
            ),
        ] {
            let mut family = exposition.family(name, Kind::Gauge, help);
            let is_short = disks.shortage() == Some(shortage);
            family.sample(&[("server_id", &format!("{own:x}"))], u8::from(is_short));
            for id in disks.short_of(shortage).into_iter().filter(|id| *id != own) {
                family.sample(&[("server_id", &format!("{id:x}"))], 1);
            }
        }
    }

    /// Clients see a change as made once it has begun, but the former voters are needed until it
    /// has ended (§6).
    pub(super) fn expose_membership(&self, exposition: &mut Exposition) {
        let is_changing = self.handle().with_status(|status| {
            let applied = status.applied_state.membership.configuration();
            *status.configuration != *applied
                || applied.is_joint()
                || !applied.pending_voters.is_empty()
        });
        let help = "1 while a change of the members has begun, and has not ended.";
        exposition
            .family("jangada_membership_changing", Kind::Gauge, help)
            .sample(&[], u8::from(is_changing));
    }

    pub(super) fn expose_version(&self, exposition: &mut Exposition) {
        let versions = self.handle().with_status(|status| status.applied_state.versions());
        let help = "The newest formats in use. A build that lacks them does not start.";
        let mut family = exposition.family("jangada_cluster_version", Kind::Gauge, help);
        family.sample(&[("part", "features")], versions.feature_level);
        family.sample(&[("part", "commands")], versions.commands);
        let help = "1 if this member keeps the cluster version from rising.";
        exposition
            .family("jangada_holds_cluster_version", Kind::Gauge, help)
            .sample(&[], u8::from(self.handle().with_status(|status| status.holds_version)));
    }

    pub(super) fn expose_clock(&self, exposition: &mut Exposition) {
        let offset_ms = self.handle().with_status(|status| status.clock_offset_ms);
        let help = "How far this machine's clock is ahead of the time on which a majority agrees.";
        exposition
            .family("jangada_clock_offset_seconds", Kind::Gauge, help)
            .sample(&[], offset_ms as f64 / 1e3);
    }

    pub(super) fn expose_snapshots(&self, exposition: &mut Exposition) {
        let status = self.node_status();
        transfers::write(&status.snapshots_by_peer, exposition);
        exposition
            .family(
                "etcd_server_snapshot_apply_in_progress_total",
                Kind::Gauge,
                "1 while this member waits for a snapshot, or installs one.",
            )
            .sample(&[], u8::from(status.needs_snapshot));
        exposition
            .family("jangada_snapshots_sent_total", Kind::Counter, "Completed snapshots to peers.")
            .sample(&[], status.snapshots_sent);
        exposition
            .family(
                "jangada_snapshots_installed_total",
                Kind::Counter,
                "Installed snapshots from peers.",
            )
            .sample(&[], status.snapshots_installed);
        exposition
            .family(
                "jangada_needs_snapshot",
                Kind::Gauge,
                "1 while this member serves no requests until it receives a snapshot.",
            )
            .sample(&[], u8::from(status.needs_snapshot));
    }

    pub(super) fn expose_peers(&self, exposition: &mut Exposition) {
        let local = format!("{:x}", self.inner.member.member_id);
        let mut peers: Vec<_> = self.node_metrics().peers();
        let silent = self.inner.silent.lock().expect("nothing panics under the lock").clone();
        peers.iter_mut().for_each(|stats| stats.up &= !silent.contains(&stats.peer));
        let peers: Vec<_> = peers.iter().map(|stats| (format!("{}", stats.peer), stats)).collect();
        type Figure = fn(&jangada_net::PeerStats) -> u64;
        let by_pair: [(&str, &str, Kind, Figure); 3] = [
            ("etcd_network_known_peers", "The current number of known peers.", Kind::Gauge, |_| 1),
            (
                "etcd_network_active_peers",
                "The current number of active peer connections.",
                Kind::Gauge,
                |stats| u64::from(stats.up),
            ),
            (
                "etcd_network_disconnected_peers_total",
                "The total number of disconnected peers.",
                Kind::Counter,
                |stats| stats.connections_lost,
            ),
        ];
        for (name, help, kind, figure) in by_pair {
            let mut family = exposition.family(name, kind, help);
            for (remote, stats) in &peers {
                family.sample(&[("Local", &local), ("Remote", remote)], figure(stats));
            }
        }
        let by_peer: [(&str, &str, &str, Figure); 4] = [
            (
                "etcd_network_peer_sent_bytes_total",
                "The total number of bytes sent to peers.",
                "To",
                |stats| stats.sent_bytes,
            ),
            (
                "etcd_network_peer_received_bytes_total",
                "The total number of bytes received from peers.",
                "From",
                |stats| stats.received_bytes,
            ),
            (
                "etcd_network_peer_sent_failures_total",
                "The total number of send failures from peers.",
                "To",
                |stats| stats.send_failures,
            ),
            (
                "etcd_network_peer_received_failures_total",
                "The total number of receive failures from peers.",
                "From",
                |stats| stats.receive_failures,
            ),
        ];
        for (name, help, label, figure) in by_peer {
            let mut family = exposition.family(name, Kind::Counter, help);
            for (peer, stats) in &peers {
                family.sample(&[(label, peer)], figure(stats));
            }
        }
    }
}
