//! Tells the operator what a server has done to its cluster: in the log, the audit log, the
//! metrics, the web UI and `jangada events`.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Mutex, MutexGuard};

use serde::{Deserialize, Serialize};

use crate::audit::AuditLog;
use crate::events::{self, Event};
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
    /// A fault or a start has caused an election. This kind and the following ones are only
    /// [noted](Journal::note), so no report has them.
    Election,
    /// An operator's action or setting has moved the leadership.
    Handover,
    /// A member was added, promoted, moved or removed.
    Membership,
    /// An alarm, a lost quorum or another trouble has begun or ended.
    Alarm,
    /// A restore, a forced recovery or a rollback has begun a new history.
    Recovery,
}

impl EventKind {
    const ALL: [EventKind; 15] = [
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
        EventKind::Election,
        EventKind::Handover,
        EventKind::Membership,
        EventKind::Alarm,
        EventKind::Recovery,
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
            EventKind::Election => "election",
            EventKind::Handover => "handover",
            EventKind::Membership => "membership",
            EventKind::Alarm => "alarm",
            EventKind::Recovery => "recovery",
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

impl Notice {
    /// Whether it tells of a state that lasts until an operator acts.
    pub(crate) fn needs_an_operator(&self) -> bool {
        self.kind.is_none_or(|kind| kind.shown_ms() == 0)
    }
}

/// The events of one process.
#[derive(Debug, Default)]
pub struct Journal {
    audit_log: Option<AuditLog>,
    state: Mutex<State>,
    /// Held while the events are written to their file.
    saving: Mutex<()>,
}

/// Times are Unix milliseconds.
#[derive(Debug, Default)]
struct State {
    totals: BTreeMap<EventKind, Total>,
    /// The events for `jangada events`, also those of earlier runs.
    events: Vec<Event>,
    /// How often they have changed, and how many of those changes are saved.
    changes: u64,
    saved_changes: u64,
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

impl State {
    /// Adds an event of this moment, and returns whether it is new.
    fn add(&mut self, kind: EventKind, event: Event) -> bool {
        let event = Event { time_ms: unix_ms(), kind: kind.name().to_owned(), ..event };
        let is_new = events::keep(&mut self.events, event);
        self.changes += u64::from(is_new);
        is_new
    }

    fn count(&mut self, kind: EventKind) {
        let total = self.totals.entry(kind).or_default();
        total.count += 1;
        total.last_ms = unix_ms();
    }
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
        Journal { audit_log, ..Journal::default() }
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
            // Neither loses anything, and the operator has asked for them.
            EventKind::Bootstrap | EventKind::Import => tracing::info!("{text}"),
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
        state.count(event);
        state.add(event, Event { text: text.clone(), ..Event::default() });

        if event.shown_ms() > 0 {
            if state.recent.len() == SHOWN_MAX {
                state.recent.pop_front();
            }
            let until_ms = unix_ms().saturating_add(event.shown_ms());
            state.recent.push_back((until_ms, Notice { kind: Some(event), text }));
        }
    }

    /// Notes an event that has its own lines in the log. An `id` is equal on all members.
    pub(crate) fn note(&self, kind: EventKind, text: String, id: Option<String>) {
        let mut state = self.state();
        // An election counts only on the member that has begun it, which knows if it was planned.
        if state.add(kind, Event { text, id, ..Event::default() }) && kind != EventKind::Election {
            state.count(kind);
        }
    }

    /// As [`Journal::note`], on the member that knows the cause.
    pub(crate) fn note_cause(&self, kind: EventKind, text: String, id: String, cause: String) {
        let mut state = self.state();
        if state.add(kind, Event { text, id: Some(id), cause: Some(cause), ..Event::default() }) {
            state.count(kind);
        }
    }

    /// The events of this server, the oldest first.
    #[must_use]
    pub fn events(&self) -> Vec<Event> {
        // A new member is known by its ID for a while before it has published its name.
        let named = |event: &Event| {
            let text = crate::names::add_names(&event.text).unwrap_or_else(|| event.text.clone());
            Event { text, ..event.clone() }
        };
        self.state().events.iter().map(named).collect()
    }

    /// Takes in the events that a file has. A new member has no file yet, so all are saved again.
    pub(crate) fn add_earlier(&self, earlier: Vec<Event>) {
        let mut state = self.state();
        for event in std::mem::replace(&mut state.events, earlier) {
            state.changes += u64::from(events::keep(&mut state.events, event));
        }
    }

    pub(crate) fn has_unsaved_events(&self) -> bool {
        let state = self.state();
        state.changes > state.saved_changes
    }

    /// Passes the events to `write`, as JSON.
    pub(crate) fn save_events(
        &self,
        write: impl FnOnce(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let _saving = self.saving.lock().expect("writing a file does not panic");
        let (bytes, changes) = {
            let state = self.state();
            (serde_json::to_vec(&state.events)?, state.changes)
        };
        write(&bytes)?;
        self.state().saved_changes = changes;
        Ok(())
    }

    /// Whether this process has recorded a bootstrap of any kind.
    pub(crate) fn has_begun_a_cluster(&self) -> bool {
        let kinds = [EventKind::Bootstrap, EventKind::Restore, EventKind::Import];
        kinds.into_iter().any(|kind| self.count(kind) > 0)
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
        let help = "Events that this process has seen. An election counts where it has begun.";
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
