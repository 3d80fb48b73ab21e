//! Writes the log lines that `quorum.rs` and `slow_disk.rs` decide on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jangada::{NodeId, NodeMetrics};
use jangada_kv::{AlarmKind, ReadHandle};

use super::local_member::{LocalMember, lock};
use super::quorum::{Condition, QuorumWatch, Reach};
use super::slow_disk::{DiskReports, SlowDiskObservation};
use crate::member_api::{MemberApi, Status};
use crate::{Metrics, names};

/// A candidate asks each voter at least every two election timeouts.
const SILENT_TIMEOUTS: u32 = 3;

pub(super) fn learn_names(store: &ReadHandle) {
    let members = store.read().members();
    names::learn(members.iter().map(|member| (member.id, &*member.name)));
}

pub(super) struct Reports {
    quorum: QuorumWatch,
    disk: DiskReports,
    /// The number of messages from each connected peer, and since when it has not changed.
    received: BTreeMap<NodeId, (u64, Duration)>,
    silence_max: Duration,
    metrics: Arc<Metrics>,
}

impl Reports {
    pub(super) fn new(election_timeout: Duration, metrics: Arc<Metrics>) -> Reports {
        Reports {
            quorum: QuorumWatch::new(election_timeout),
            disk: DiskReports::default(),
            received: BTreeMap::new(),
            silence_max: SILENT_TIMEOUTS * election_timeout,
            metrics,
        }
    }

    /// Checks the member's state; called about once a second. `now` is the time since any fixed
    /// moment.
    pub(super) fn look(&mut self, now: Duration, api: &LocalMember, metrics: &NodeMetrics) {
        learn_names(api.store());
        let Status { member_id: own, leader, .. } = api.status();
        self.look_at_quorum(now, api, metrics, (NodeId(own), leader.map(NodeId)));
        let (slow, slowest) = self.metrics.slow_syncs.take();
        let observed =
            SlowDiskObservation { own, leader, writing: metrics.log_write_lasts(), slow, slowest };
        if let Some(line) = self.disk.step(now, &observed) {
            tracing::warn!(took = ?line.took, "{}", line.sentence(names::name_of));
        }
    }

    /// The connected peers without frozen ones, whose systems keep their connections open.
    fn responsive(
        &mut self,
        now: Duration,
        metrics: &NodeMetrics,
        expects_messages: bool,
    ) -> BTreeSet<NodeId> {
        let before = std::mem::take(&mut self.received);
        for peer in metrics.peers().iter().filter(|peer| peer.up) {
            let count = peer.received_messages;
            let silent = before.get(&peer.peer).filter(|last| expects_messages && last.0 == count);
            self.received.insert(peer.peer, silent.copied().unwrap_or((count, now)));
        }
        let recent = self.received.iter().filter(|(_, (_, since))| now < *since + self.silence_max);
        recent.map(|(peer, _)| *peer).collect()
    }

    fn look_at_quorum(
        &mut self,
        now: Duration,
        api: &LocalMember,
        metrics: &NodeMetrics,
        (own, leader): (NodeId, Option<NodeId>),
    ) {
        // Elections need a quorum of the configuration in force, even if it is not committed.
        let jangada::Status { configuration, applied_state, .. } = &api.node_status();
        // Followers send one another nothing, but leaders and candidates get responses.
        let expects_messages = leader.map_or(configuration.voters.contains(&own), |id| id == own);
        let mut connected = self.responsive(now, metrics, expects_messages);
        // A candidate asks no learner.
        let is_unasked = |peer: &&NodeId| leader.is_none() && configuration.learners.contains(peer);
        connected.extend(self.received.keys().filter(is_unasked));
        let silent = self.received.keys().filter(|peer| !connected.contains(peer));
        self.metrics.overview.board().silent = silent.clone().map(|peer| peer.0).collect();
        api.set_silent(silent.copied().collect());
        let reach = Reach { own, leader, configuration, connected: &connected };
        let Some(report) = self.quorum.step(now, &reach) else { return };
        let mut sentence = report.sentence(|id| names::name_of(id.0));
        let is_full = lock(api.disks()).is_quorum_full();
        if is_full || api.store().read().is_raised(AlarmKind::NoSpace) {
            sentence = sentence.replace("are accepted", "are accepted once there is space");
        }
        if report.condition == Some(Condition::QuorumLost)
            && **configuration != *applied_state.membership.configuration()
            && !applied_state.membership.configuration().voters.is_empty()
        {
            sentence.push_str("; these members count since a membership change that has begun");
        }
        // The log adds the names to these IDs.
        let listed =
            |ids: &[NodeId]| ids.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
        let (reachable, unreachable) = (listed(&report.reachable), listed(&report.unreachable));
        match report.condition {
            Some(Condition::QuorumLost | Condition::NoLeader) => {
                tracing::error!(reachable, unreachable, "{sentence}");
            }
            Some(Condition::MembersMissing) => tracing::warn!(reachable, unreachable, "{sentence}"),
            None => tracing::info!(reachable, unreachable, "{sentence}"),
        }
    }
}
