//! Tells the operator what a server has done to its cluster: in the log, the audit log, the metrics
//! and the web UI.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard};

use serde::{Deserialize, Serialize};

use crate::audit::AuditLog;
use crate::prometheus::{Expose, Exposition, Kind};
use crate::timestamp::unix_ms;

/// The most events that the web UI shows, and the most other clusters.
const SHOWN_MAX: usize = 8;

/// How long the web UI shows an event, in milliseconds.
const EVENT_SHOWN_MS: u64 = 3_600_000;

/// How long an observed state or a wait lasts after it was last confirmed, in milliseconds. Both
/// are repeated every few seconds.
const LASTS_MS: u64 = 15_000;

/// Something that changes which data a cluster has, or a state that needs an operator.
///
/// The serialised names are those in the reports between members, which the web UI reads too.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// This server has bootstrapped an empty cluster.
    #[serde(rename = "founding")]
    Bootstrap,
    /// This server has bootstrapped a cluster from a backup.
    Restore,
    /// This server has bootstrapped a cluster from the files of the system that it replaces.
    Import,
    /// The operator has forced this server's member to go on without the others.
    #[serde(rename = "force")]
    ForcedRecovery,
    /// As the leader, this server has removed a member whose server had lost its data.
    Replacement,
    /// This server has set its member's data aside.
    SetAside,
    /// This server has met another cluster, or another history of its own.
    #[serde(rename = "sighting")]
    SplitBrain,
    /// So many voters have lost their data that this server's cluster can never have a leader
    /// again.
    MajorityLost,
    /// This server has ended its service, and given its data back to the system that it replaced.
    HandBack,
    /// This server cannot keep the system that it has replaced from starting on outdated files.
    Unfenced,
}

impl EventKind {
    const ALL: [EventKind; 10] = [
        EventKind::Bootstrap,
        EventKind::Restore,
        EventKind::Import,
        EventKind::ForcedRecovery,
        EventKind::Replacement,
        EventKind::SetAside,
        EventKind::SplitBrain,
        EventKind::MajorityLost,
        EventKind::HandBack,
        EventKind::Unfenced,
    ];

    /// The event's name in the metrics and the audit log.
    fn name(self) -> &'static str {
        match self {
            EventKind::Bootstrap => "bootstrap",
            EventKind::Restore => "restore",
            EventKind::Import => "import",
            EventKind::ForcedRecovery => "forced_recovery",
            EventKind::Replacement => "replacement",
            EventKind::SetAside => "set_aside",
            EventKind::SplitBrain => "split_brain",
            EventKind::MajorityLost => "majority_lost",
            EventKind::HandBack => "hand_back",
            EventKind::Unfenced => "unfenced",
        }
    }

    /// For how many milliseconds the web UI shows such an event. An observed state has 0, because
    /// it is shown for as long as it lasts.
    fn shown_ms(self) -> u64 {
        match self {
            EventKind::SplitBrain | EventKind::MajorityLost => 0,
            // These last until the process ends.
            EventKind::HandBack | EventKind::Unfenced => u64::MAX,
            _ => EVENT_SHOWN_MS,
        }
    }
}

/// A line for the web UI.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Notice {
    /// What has happened; `None` for a declared server that waits.
    pub kind: Option<EventKind>,
    /// The line.
    pub text: String,
}

/// The events of one process.
#[derive(Debug, Default)]
pub struct Journal {
    audit_log: Option<AuditLog>,
    state: Mutex<State>,
}

/// Times are Unix milliseconds.
#[derive(Debug, Default)]
struct State {
    totals: BTreeMap<EventKind, Total>,
    /// The events for the web UI, each with the time until which it is shown.
    recent: VecDeque<(u64, Notice)>,
    /// The observed states, by their kind and the server at which they were observed.
    observed: BTreeMap<(EventKind, String), Observation>,
    /// Why declared servers are no members.
    waits: Vec<String>,
    /// What this server's own member waits for before its first start.
    own_wait: Option<String>,
    /// When `waits` was last set.
    waits_confirmed_ms: u64,
}

/// How often one kind of event has happened, and when it last did.
#[derive(Clone, Copy, Debug, Default)]
struct Total {
    count: u64,
    last_ms: u64,
}

/// A state that lasts, such as a split brain.
#[derive(Debug)]
struct Observation {
    confirmed_ms: u64,
    text: String,
}

/// Whether a state or a wait that was last confirmed at `confirmed_ms` still counts.
fn still_lasts(confirmed_ms: u64, now_ms: u64) -> bool {
    now_ms < confirmed_ms + LASTS_MS
}

#[derive(Serialize)]
struct AuditLine<'a> {
    action: &'static str,
    event: &'static str,
    description: &'a str,
}

impl Journal {
    /// A journal that also writes to `audit_log`.
    #[must_use]
    pub fn new(audit_log: Option<AuditLog>) -> Journal {
        Journal { audit_log, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics under the lock")
    }

    /// Records an event. `text` is its line in the log.
    pub fn record(&self, event: EventKind, text: String) {
        match event {
            EventKind::SplitBrain | EventKind::MajorityLost | EventKind::Unfenced => {
                tracing::error!("{text}");
            }
            // A move loses nothing, and the operator has asked for it.
            EventKind::Import => tracing::info!("{text}"),
            _ => tracing::warn!("{text}"),
        }
        if let Some(log) = &self.audit_log {
            log.record(&AuditLine {
                action: "cluster_event",
                event: event.name(),
                description: &text,
            });
        }

        let mut state = self.state();
        let now_ms = unix_ms();
        let total = state.totals.entry(event).or_default();
        total.count += 1;
        total.last_ms = now_ms;

        if event.shown_ms() > 0 {
            if state.recent.len() == SHOWN_MAX {
                state.recent.pop_front();
            }
            let until_ms = now_ms.saturating_add(event.shown_ms());
            state.recent.push_back((until_ms, Notice { kind: Some(event), text }));
        }
    }

    /// Records that this start has `--force-new-cluster`.
    pub fn record_force(&self) {
        let text = "forced a new cluster, in which this server has the only member";
        self.record(EventKind::ForcedRecovery, text.to_owned());
    }

    /// Records that a state was observed at `server`. That is an event unless it lasts from an
    /// earlier call.
    pub(super) fn observe(&self, kind: EventKind, server: &str, text: String) {
        let mut state = self.state();
        let now_ms = unix_ms();
        state.observed.retain(|_, observation| still_lasts(observation.confirmed_ms, now_ms));

        let key = (kind, server.to_owned());
        let is_new = !state.observed.contains_key(&key);
        if is_new && state.observed.len() >= SHOWN_MAX {
            return;
        }
        state.observed.insert(key, Observation { confirmed_ms: now_ms, text: text.clone() });

        // `record` takes the lock too.
        drop(state);
        if is_new {
            self.record(kind, text);
        }
    }

    /// Sets the reasons why declared servers are no members.
    pub fn set_waits(&self, reasons: &[String]) {
        let mut state = self.state();
        state.waits = reasons.iter().take(SHOWN_MAX).cloned().collect();
        state.waits_confirmed_ms = unix_ms();
    }

    pub(crate) fn set_own_wait(&self, reason: Option<String>) {
        self.state().own_wait = reason;
    }

    pub(crate) fn own_wait(&self) -> Option<String> {
        self.state().own_wait.clone()
    }

    /// How often an event has happened.
    #[must_use]
    pub fn count(&self, event: EventKind) -> u64 {
        self.state().totals.get(&event).map_or(0, |total| total.count)
    }

    /// What the web UI shows now.
    #[must_use]
    pub fn notices(&self) -> Vec<Notice> {
        let state = self.state();
        let now_ms = unix_ms();

        let mut notices = Vec::new();
        for ((kind, _), observation) in &state.observed {
            if still_lasts(observation.confirmed_ms, now_ms) {
                notices.push(Notice { kind: Some(*kind), text: observation.text.clone() });
            }
        }
        if still_lasts(state.waits_confirmed_ms, now_ms) {
            notices
                .extend(state.waits.iter().map(|text| Notice { kind: None, text: text.clone() }));
        }
        for (until_ms, notice) in &state.recent {
            if now_ms < *until_ms {
                notices.push(notice.clone());
            }
        }
        notices
    }
}

impl Expose for Journal {
    fn expose(&self, exposition: &mut Exposition) {
        let notices = self.notices();
        let shown = |kind| notices.iter().filter(|notice| notice.kind == kind).count();
        let help = "Servers at which this one sees another cluster, or another history of its own.";
        exposition
            .family("jangada_other_clusters_seen", Kind::Gauge, help)
            .sample(&[], shown(Some(EventKind::SplitBrain)));
        let help = "Whether a majority of the voters has lost its data.";
        exposition
            .family("jangada_majority_lost", Kind::Gauge, help)
            .sample(&[], shown(Some(EventKind::MajorityLost)));
        let help = "On the leader: reasons why the members differ from the declared servers.";
        exposition
            .family("jangada_declared_servers_waiting", Kind::Gauge, help)
            .sample(&[], shown(None));

        let totals = self.state().totals.clone();
        let total_of = |kind| totals.get(&kind).copied().unwrap_or_default();
        let help = "Bootstraps, restores, replacements and split brains seen by this process.";
        let mut family = exposition.family("jangada_cluster_events_total", Kind::Counter, help);
        for kind in EventKind::ALL {
            family.sample(&[("event", kind.name())], total_of(kind).count);
        }
        // A bootstrap precedes the first scrape, so an alert cannot wait for its counter to rise.
        let name = "jangada_cluster_event_timestamp_seconds";
        let mut family = exposition.family(name, Kind::Gauge, "When each last happened, or 0.");
        for kind in EventKind::ALL {
            family.sample(&[("event", kind.name())], total_of(kind).last_ms / 1000);
        }
    }
}
