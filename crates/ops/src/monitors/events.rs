//! Notes elections, alarms and new histories in the journal, and keeps its events in a file.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use jangada::raw::{Election, Status};
use jangada_raft::Term;
use tokio::task::spawn_blocking;

use super::reports::learn_names;
use crate::application::Application;
use crate::cluster::Cluster;
use crate::directory::{FileSystem, LocalFiles};
use crate::events::{EVENTS_FILE, Event};
use crate::journal::{EventKind, Journal};
use crate::member::LocalMember;
use crate::names;

/// How often alarms are looked at, and new events saved. A change of leader is noted at once.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long a stopping member waits for the last events to be saved. Its disk may hang.
const LAST_SAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// Watches a member until the task is aborted. `folder` is the member's.
///
/// The member must not have run yet, because its state at the start tells a bootstrap or a restore.
pub(super) fn follow<A: Application>(
    api: LocalMember<A>,
    journal: Arc<Journal>,
    folder: &Path,
) -> impl Future<Output = ()> + use<A> {
    let (mut watch, path) = (Watch::of(&api), folder.join(EVENTS_FILE));
    async move {
        match load(path.clone()).await {
            Ok(events) => journal.add_earlier(events),
            Err(error) => tracing::warn!(%error, path = %path.display(), "cannot read past events"),
        }
        loop {
            watch.look(&api, &journal);
            save(&journal, path.clone()).await;
            let changed = api.metrics().overview.leader_changed.notified();
            let _ = tokio::time::timeout(INTERVAL, changed).await;
        }
    }
}

/// Saves the events of a member that stops, among them its last handover.
pub async fn save_last_events(api: &LocalMember<impl Application>, folder: &Path) {
    let Some(journal) = api.metrics().journal.get() else { return };
    if let Some(election) = api.handle().with_status(|status| status.last_election) {
        note_election(api, journal, election);
    }
    let _ = tokio::time::timeout(LAST_SAVE_TIMEOUT, save(journal, folder.join(EVENTS_FILE))).await;
}

async fn load(path: PathBuf) -> io::Result<Vec<Event>> {
    match spawn_blocking(|| std::fs::read(path)).await? {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        bytes => Ok(serde_json::from_slice(&bytes?)?),
    }
}

/// A failure is no reason to stop, and a full disk is reported elsewhere. The next call tries
/// again.
async fn save(journal: &Arc<Journal>, path: PathBuf) {
    if journal.has_unsaved_events() {
        let journal = Arc::clone(journal);
        let write = move || journal.save_events(|bytes| LocalFiles.replace(&path, bytes));
        if let Ok(Err(error)) = spawn_blocking(write).await {
            tracing::debug!(%error, "cannot save the events");
        }
    }
}

/// What the last look has found.
struct Watch {
    election: Option<Election>,
    /// The last term whose leader was noted.
    term: Option<Term>,
    /// Whether the member has had no entry at its start.
    was_empty: bool,
    /// What has made the member's state since it last ran, if that is known.
    origin: Option<&'static str>,
    /// `None` until the member serves, because it may still replay old alarms.
    alarms: Option<BTreeSet<String>>,
}

impl Watch {
    fn of(api: &LocalMember<impl Application>) -> Watch {
        let Status { applied_state, soft_state, first_start, .. } = api.node_status();
        let is_forced = soft_state.term.is_forced_since(applied_state.applied.term);
        let origin = match applied_state.applied {
            applied if applied.is_restored() => Some("a backup was restored"),
            applied if applied.index.0 > 0 && is_forced => Some("a recovery was forced"),
            _ => None,
        };
        Watch { election: None, term: None, was_empty: first_start.is_some(), origin, alarms: None }
    }

    fn look(&mut self, api: &LocalMember<impl Application>, journal: &Journal) {
        learn_names(api.application());
        let (election, state) =
            api.handle().with_status(|status| (status.last_election, status.soft_state));
        if let Some(election) = election.filter(|_| election != self.election) {
            note_election(api, journal, election);
        }
        self.election = election;

        if let Some(leader) = state.leader.filter(|_| self.term != Some(state.term)) {
            self.term = Some(state.term);
            self.note_beginning(api, journal, state.term, leader.0);
            let text = format!("{} leads in term {}", names::name_of(leader.0), state.term.0);
            journal.note(EventKind::Election, text, Some(election_id(api, state.term, leader.0)));
        }
        if api.status().can_serve || self.alarms.is_some() {
            self.note_alarms(api, journal);
        }
    }

    /// Notes that the cluster, or a new history of it, has begun before this `term`.
    fn note_beginning(
        &mut self,
        api: &LocalMember<impl Application>,
        journal: &Journal,
        term: Term,
        leader: u64,
    ) {
        let is_first_leader =
            std::mem::take(&mut self.was_empty) && leader == api.status().member_id;
        if is_first_leader && !journal.has_begun_a_cluster() {
            journal.note(EventKind::Bootstrap, "an empty cluster has begun".to_owned(), None);
        }

        let origin = self.origin.take();
        if term.date_ms().is_some() {
            let text = "a new history has begun, which may lack the last writes of the one before";
            let id = format!("history {}", term.history());
            match origin {
                Some(cause) => {
                    journal.note_cause(EventKind::Recovery, text.into(), id, cause.into())
                }
                None => journal.note(EventKind::Recovery, text.into(), Some(id)),
            }
        }
    }

    fn note_alarms(&mut self, api: &LocalMember<impl Application>, journal: &Journal) {
        let (status, own) = (api.status(), names::name_of(api.status().member_id));
        let mut alarms: BTreeSet<String> = api.application().alarms().into_iter().collect();
        alarms.extend(api.is_disk_full().then(|| format!("the disk of {own} is full")));
        alarms.extend(status.is_quarantined.then(|| format!("{own} is quarantined")));
        alarms.extend(status.is_recovering.then(|| format!("{own} recovers, and does not vote")));

        let before = self.alarms.take().unwrap_or_else(|| alarms.clone());
        for raised in alarms.difference(&before) {
            journal.note(EventKind::Alarm, raised.clone(), None);
        }
        for ended in before.difference(&alarms) {
            journal.note(EventKind::Alarm, format!("ended: {ended}"), None);
        }
        self.alarms = Some(alarms);
    }
}

fn note_election(api: &LocalMember<impl Application>, journal: &Journal, election: Election) {
    let Election { term, candidate, .. } = election;
    let kind = if election.is_planned() { EventKind::Handover } else { EventKind::Election };
    let text = format!("{} has campaigned in term {}", names::name_of(candidate.0), term.0);
    let cause = election.cause().to_string();
    let cause = names::add_names(&cause).unwrap_or(cause);
    journal.note_cause(kind, text, election_id(api, term, candidate.0), cause);
}

fn election_id(api: &LocalMember<impl Application>, term: Term, candidate: u64) -> String {
    format!("election {:x} {} {candidate:x}", api.status().cluster_id, term.0)
}
