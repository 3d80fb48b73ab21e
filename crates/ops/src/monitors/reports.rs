//! Writes the log lines that `quorum.rs` and `slow_disk.rs` decide on, and those about stalls.
//!
//! It also stops a member whose store has hung for a minute while committed entries wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jangada::NodeId;
use jangada::raw::NodeMetrics;

use super::quorum::{Condition, QuorumView, QuorumWatch};
use super::slow_disk::{DiskReports, SlowDiskObservation};
use crate::application::Application;
use crate::cluster::{Cluster, Status};
use crate::journal::EventKind;
use crate::member::LocalMember;
use crate::{Metrics, names};

/// After how many election timeouts without a message a connected peer counts as frozen. A
/// candidate asks each voter at least every two.
const SILENT_TIMEOUTS: u32 = 3;

pub(super) fn learn_names(application: &impl Application) {
    let members = application.published();
    names::learn(members.iter().map(|member| (member.id, &*member.name)));
}

/// How long a wait without progress lasts before it is logged: much longer than a commit of the
/// store, or a leader's first contact, takes.
const STALL_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// How often a lasting stall is logged again.
const STALL_REPEAT: Duration = Duration::from_secs(60);

/// Decides when to log a wait that makes no progress.
#[derive(Default)]
struct Stall {
    /// The position, and when the next line is due.
    waiting: Option<(u64, Duration)>,
    /// How many lines were due at that position.
    lines: u32,
}

impl Stall {
    /// Whether a line is due. `position` changes with progress, and is `None` while nothing waits.
    fn is_due(&mut self, now: Duration, position: Option<u64>) -> bool {
        let unchanged = self.waiting.filter(|(before, _)| Some(*before) == position);
        let due = unchanged.map_or(now + STALL_GRACE_PERIOD, |(_, due)| due);
        let next = if now >= due { now + STALL_REPEAT } else { due };
        self.waiting = position.map(|position| (position, next));
        self.lines = unchanged.map_or(0, |_| self.lines + u32::from(now >= due));
        now >= due
    }
}

/// How often a member must lose its leader, within one term and one minute, for a warning. A
/// rolling restart causes one or two losses.
const LEADER_LOSSES_MAX: u32 = 3;

/// Notices a member that loses its leader again and again, while the others keep it.
#[derive(Default)]
struct LeaderLosses {
    has_leader: bool,
    /// The term in which `count` losses happened.
    term: u64,
    /// The start of the minute in which they happened.
    since: Duration,
    count: u32,
}

impl LeaderLosses {
    fn is_due(&mut self, now: Duration, term: u64, has_leader: bool) -> bool {
        if self.term != term || now >= self.since + STALL_REPEAT {
            self.term = term;
            self.since = now;
            self.count = 0;
        }
        let is_lost = std::mem::replace(&mut self.has_leader, has_leader) && !has_leader;
        self.count += u32::from(is_lost);
        is_lost && self.count == LEADER_LOSSES_MAX
    }
}

/// The state behind the periodic log lines.
pub(super) struct Reports {
    leader_losses: LeaderLosses,
    /// A new member's wait for its first leader.
    joining: Stall,
    /// The wait for a leader of a member that has lost its store.
    empty: Stall,
    /// The storage engine's wait to persist applied changes.
    store: Stall,
    /// The wait of committed entries behind a stalled storage engine.
    applying: Stall,
    quorum: QuorumWatch,
    disk: DiskReports,
    /// Each peer's message count, and when it last changed.
    received: BTreeMap<NodeId, (u64, Duration)>,
    /// [`SILENT_TIMEOUTS`] as a duration.
    silence_max: Duration,
    metrics: Arc<Metrics>,
}

impl Reports {
    pub(super) fn new(election_timeout: Duration, metrics: Arc<Metrics>) -> Reports {
        Reports {
            leader_losses: LeaderLosses::default(),
            joining: Stall::default(),
            empty: Stall::default(),
            store: Stall::default(),
            applying: Stall::default(),
            quorum: QuorumWatch::new(election_timeout),
            disk: DiskReports::default(),
            received: BTreeMap::new(),
            silence_max: SILENT_TIMEOUTS * election_timeout,
            metrics,
        }
    }

    /// Checks the member's state at the monotonic time `now`. It is called about once a second.
    pub(super) fn check(
        &mut self,
        now: Duration,
        api: &LocalMember<impl Application>,
        metrics: &NodeMetrics,
    ) {
        learn_names(api.application());
        let Status { member_id: own, leader, .. } = api.status();
        self.check_quorum(now, api, metrics, (NodeId(own), leader.map(NodeId)));
        let (slow, slowest) = self.metrics.slow_syncs.take();
        let observed =
            SlowDiskObservation { own, leader, writing: metrics.log_write_lasts(), slow, slowest };
        if let Some(line) = self.disk.step(now, &observed) {
            tracing::warn!(took = ?line.took, "{}", line.description(names::name_of));
        }
        self.check_stalls(now, api, leader.is_some());
    }

    fn check_stalls(
        &mut self,
        now: Duration,
        api: &LocalMember<impl Application>,
        has_leader: bool,
    ) {
        let (status, store) = (api.node_status(), api.application());
        if self.leader_losses.is_due(now, status.soft_state.term.0, has_leader) {
            tracing::warn!(
                "this member keeps losing its leader; check the network between them, and that all \
                 members have the same --heartbeat-interval and --election-timeout"
            );
        }
        let is_unreached = !has_leader && status.configuration.voters.is_empty();
        if self.joining.is_due(now, is_unreached.then_some(0)) {
            tracing::warn!(
                "no leader has reached this new member; check that the others have a leader, and \
                 that they can connect to this member's peer URLs; if those have changed, run \
                 'jangada member update'"
            );
        }
        if self.empty.is_due(now, (!has_leader && status.needs_snapshot).then_some(0)) {
            tracing::error!(
                "this member has lost its store and cannot lead; it needs a leader with a whole \
                 store and the newest log, or else a forced new cluster or a backup"
            );
        }
        let is_log_slow = Duration::from_micros(status.log_stalled_us) > self.silence_max;
        let is_held_up = is_log_slow || status.log_full || store.is_short_of_space();
        let (lag_bytes, durable_index) = (store.lag_bytes(), store.durable_index());
        if self.store.is_due(now, (lag_bytes > 0 && !is_held_up).then_some(durable_index)) {
            tracing::warn!(
                lag_bytes,
                durable_index,
                "the store's writes make no progress; check the disk of the data directory"
            );
        }
        // The member applies entries for as long as its buffer has room.
        let applied = status.applied_state.applied.index;
        let is_stuck = self.store.lines > 0 && applied < status.commit;
        self.applying.is_due(now, is_stuck.then_some(applied.0));
        api.set_store_hung(self.applying.lines > 0);
        if self.applying.lines > 1 {
            crate::broken(&"the disk of the store has hung for a minute; check it, and restart")
        }
    }

    /// The connected peers, without frozen ones, whose operating systems keep the connections open.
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

    /// Records which peers are silent, and logs what [`QuorumWatch`] reports.
    fn check_quorum(
        &mut self,
        now: Duration,
        api: &LocalMember<impl Application>,
        metrics: &NodeMetrics,
        (own, leader): (NodeId, Option<NodeId>),
    ) {
        // Elections use the latest configuration, even if uncommitted.
        let jangada::raw::Status { configuration, applied_state, .. } = &api.node_status();
        // Followers send one another nothing.
        let expects_messages = leader.map_or(configuration.voters.contains(&own), |id| id == own);
        let mut connected = self.responsive(now, metrics, expects_messages);
        // A candidate asks no learner.
        let is_unasked = |peer: &&NodeId| leader.is_none() && configuration.learners.contains(peer);
        connected.extend(self.received.keys().filter(is_unasked));
        let silent = self.received.keys().filter(|peer| !connected.contains(peer));
        self.metrics.overview.board().silent = silent.clone().map(|peer| peer.0).collect();
        api.set_silent(silent.copied().collect());
        let view = QuorumView { own, leader, configuration, connected: &connected };
        let Some(report) = self.quorum.step(now, &view) else { return };
        let mut description = report.description(|id| names::name_of(id.0));
        if api.is_quorum_full() || api.application().is_over_quota() {
            description = description.replace("are accepted", "are accepted once there is space");
        }
        if report.condition == Some(Condition::QuorumLost)
            && **configuration != *applied_state.membership.configuration()
            && !applied_state.membership.configuration().voters.is_empty()
        {
            description.push_str("; these members count since a membership change that has begun");
        }
        if leader.is_none() && api.node_status().is_recovering {
            description.push_str("; this member does not vote, since it is recovering");
        }
        if let Some(journal) = self.metrics.journal.get() {
            journal.note(EventKind::Alarm, description.clone(), None);
        }
        let listed =
            |ids: &[NodeId]| ids.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
        let (reachable, unreachable) = (listed(&report.reachable), listed(&report.unreachable));
        match report.condition {
            Some(Condition::QuorumLost | Condition::NoLeader) => {
                tracing::error!(reachable, unreachable, "{description}");
            }
            Some(Condition::MembersMissing) => {
                tracing::warn!(reachable, unreachable, "{description}")
            }
            None => tracing::info!(reachable, unreachable, "{description}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(position: impl Fn(u64) -> Option<u64>) -> Vec<u64> {
        let mut stall = Stall::default();
        (0..100).filter(|at| stall.is_due(Duration::from_secs(*at), position(*at))).collect()
    }

    #[test]
    fn repeated_losses_of_the_leader_in_one_term_are_reported_once_a_minute() {
        let lines = |state: fn(u64) -> (u64, bool)| -> Vec<u64> {
            let mut losses = LeaderLosses::default();
            let mut is_due =
                |at, (term, leads)| losses.is_due(Duration::from_secs(at), term, leads);
            (0..100).filter(|at| is_due(*at, state(*at))).collect()
        };
        assert_eq!(lines(|at| (1, at % 2 == 0)), [5, 65]);
        assert_eq!(lines(|at| (at / 2, at % 2 == 0)), [0; 0], "elections have their own lines");
        assert_eq!(lines(|at| (1, at < 9)), [0; 0]);
    }

    #[test]
    fn only_a_wait_without_progress_is_reported() {
        assert_eq!(lines(|_| Some(7)), [10, 70]);
        assert_eq!(lines(|at| Some(at.min(50))), [60]);
        assert_eq!(lines(|at| (at % 9 != 0).then_some(7)), [0; 0]);
        assert_eq!(lines(|_| None), [0; 0]);
        let mut stall = Stall::default();
        let counts = [(0, 7), (10, 7), (70, 7), (71, 8)].map(|(at, position)| {
            stall.is_due(Duration::from_secs(at), Some(position));
            stall.lines
        });
        assert_eq!(counts, [0, 1, 2, 0]);
    }
}
