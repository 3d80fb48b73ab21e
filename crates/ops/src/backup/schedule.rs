//! Takes backups, and deletes old ones.
//!
//! Each member *surveys* the folder once a minute, so that wrong credentials and missing mounts
//! show before it leads. The leader also takes the full backups. A second task uploads the pieces,
//! each of which leads from the chain's *tip* to the present state. The chain passes through the
//! state of each full backup, so pieces go on while that is uploaded, and also if it fails.
//!
//! A leader backs up only states of its own term. A piece of a deposed leader may arrive late, but
//! it holds a committed state, and all that its successors write has a higher index.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use tokio::sync::Mutex;

use super::lineage::Newest;
use super::{
    Backup, BackupError, BackupKind, BackupName, Catalog, Changes, Consensus, Line, Lineage,
    Location, Place, Repository, Retention, Series, State, Subject,
};
use crate::application::Application;
use crate::member::LocalMember;
use crate::metrics::BackupStatus;
use crate::runtime::{Runtime, TokioRuntime};

/// How often a member checks whether it has become the leader, and a backup is due.
const TICK: Duration = Duration::from_millis(250);

/// How often a member lists the folder while it has nothing else to do.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);

/// The pause after a failure, which doubles from the first value to the second.
const RETRY_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));

/// The longest pause after a full backup has failed, since each attempt reads the whole store.
const FULL_RETRY_PAUSE_MAX: Duration = Duration::from_secs(300);

/// A backup whose time is further ahead than this has an unknown age, so the next one is due.
const CLOCK_SKEW_MS_MAX: u64 = 10_000;

/// Where backups go, how often, and which of them stay.
#[derive(Clone, Debug)]
pub struct BackupSettings {
    /// Their folder.
    pub location: Location,
    /// The time from the beginning of one full backup to that of the next.
    pub interval: Duration,
    /// The same for pieces; `None` without continuous backups.
    pub piece_interval: Option<Duration>,
    /// Which of them stay.
    pub retention: Retention,
}

/// Runs the schedule of a server's member until it is dropped.
pub async fn run_schedule<A: Application>(
    member: LocalMember<A>,
    subject: impl Subject,
    settings: BackupSettings,
    repository: Repository,
) {
    let metrics = Arc::clone(member.metrics());
    let status = metrics.backups.get_or_init(BackupStatus::default);
    Schedule { member, subject, runtime: TokioRuntime, settings, repository, status }.run().await;
}

/// One member's part in the backups.
#[derive(Debug)]
pub struct Schedule<'a, C, S, R> {
    /// The member.
    pub member: C,
    /// Its state machine.
    pub subject: S,
    /// Its clock and threads.
    pub runtime: R,
    /// Its settings.
    pub settings: BackupSettings,
    /// The folder.
    pub repository: Repository,
    /// Where it reports.
    pub status: &'a BackupStatus,
}

/// The end of the chain, as far as a leader knows.
struct Tip<S: State> {
    term: u64,
    name: BackupName,
    summary: Option<Arc<S::Summary>>,
}

/// A state that is about to be backed up.
struct Captured<S> {
    state: Arc<S>,
    /// The name of its full backup.
    name: BackupName,
    /// It has all that was committed by this time of the member's monotonic clock.
    as_of: Duration,
}

/// What the two tasks share.
struct Chain<S: State> {
    /// `None` if pieces have to wait for a survey, or for a full backup.
    tip: Mutex<Option<Tip<S>>>,
    /// Whether the folder's chain cannot be continued.
    needs_full: Cell<bool>,
    /// Whether the last survey has led to the upload of a full backup.
    has_read_all: Cell<bool>,
}

impl<C: Consensus, S: Subject, R: Runtime> Schedule<'_, C, S, R> {
    /// Never returns.
    pub async fn run(&self) {
        let BackupSettings { interval, piece_interval, .. } = self.settings;
        self.status.update(|it| (it.interval, it.piece_interval) = (interval, piece_interval));
        self.report_newest(self.member.unix_ms(), None);
        let (needs_full, has_read_all) = Default::default();
        let chain = Chain { tip: Mutex::new(None), needs_full, has_read_all };
        join(self.run_surveys(&chain), self.run_pieces(&chain)).await;
    }

    async fn run_surveys(&self, chain: &Chain<S::State>) {
        let (mut pause, interval) = (Duration::ZERO, self.settings.interval);
        loop {
            let term = self.member.leading_term();
            let surveyed = self.survey(chain, term).await;
            let pause_max =
                if chain.has_read_all.take() { FULL_RETRY_PAUSE_MAX } else { RETRY_PAUSE.1 };
            pause = self.next_pause(surveyed.as_ref().err(), term, pause).min(pause_max);
            self.status.update(|status| status.is_failing = !pause.is_zero());
            let wait = surveyed.map_or(pause, |left| left.min(SURVEY_INTERVAL)).min(interval);
            let until = self.runtime.now() + wait;
            loop {
                self.runtime.pause(TICK).await;
                let is_urgent = term.is_some() && pause.is_zero() && chain.needs_full.get();
                if is_urgent || self.runtime.now() >= until || self.member.leading_term() != term {
                    break;
                }
            }
        }
    }

    async fn run_pieces(&self, chain: &Chain<S::State>) {
        let Some(interval) = self.settings.piece_interval else { return };
        let (mut pause, mut due) = (Duration::ZERO, Duration::ZERO);
        loop {
            self.runtime.pause(TICK.min(interval)).await;
            let term = self.member.leading_term();
            self.status.update(|status| status.leads = term.is_some());
            let mut tip = chain.tip.lock().await;
            let own =
                tip.as_ref().filter(|tip| Some(tip.term) == term && self.runtime.now() >= due);
            let Some((own_term, place)) = own.and_then(|it| Some((it.term, it.name.place?))) else {
                continue;
            };
            due = self.runtime.now().max(due + TICK) - TICK + interval;
            let extended = match self.capture(own_term, place.series).await {
                Ok(captured) => self.extend(&mut tip, captured, false).await,
                Err(error) => Err(error),
            };
            chain.needs_full.set(chain.needs_full.get() || tip.is_none());
            pause = self.next_pause(extended.as_ref().err(), term, pause).min(RETRY_PAUSE.1);
            due = due.max(self.runtime.now() + pause);
        }
    }

    /// Reports an error, unless a change of the leader explains it. Returns the pause after it.
    fn next_pause(
        &self,
        error: Option<&BackupError>,
        term: Option<u64>,
        last: Duration,
    ) -> Duration {
        let Some(error) = error.filter(|_| self.member.leading_term() == term) else {
            return Duration::ZERO;
        };
        self.status.update(|status| status.failures += 1);
        let location = &self.settings.location;
        tracing::error!(%location, %error, "cannot list, take or prune backups");
        RETRY_PAUSE.0.max(2 * last)
    }

    /// Lists the folder, and takes a full backup if this member leads in `term` and one is due.
    /// Returns the time until the next one is.
    async fn survey(
        &self,
        chain: &Chain<S::State>,
        term: Option<u64>,
    ) -> Result<Duration, BackupError> {
        let mut lineage = Lineage::decode(&self.subject.lineage());
        if let (Some(term), None) = (term, lineage.series) {
            lineage = self.begin_series(lineage.parent)?;
            self.record(&lineage, term).await?;
        }
        let catalog = match self.list(&lineage).await {
            Err(error @ BackupError::Misplaced) => {
                *chain.tip.lock().await = None;
                return Err(error);
            }
            catalog => catalog?,
        };
        let Some((term, series)) = term.zip(lineage.series) else { return Ok(Duration::MAX) };
        let own = catalog.line(series);
        if own.is_some_and(|own| own.newest().index() > self.subject.index()) {
            // Only the leader can commit this, so its state is the cluster's newest.
            self.record(&self.begin_series(None)?, term).await?;
            *chain.tip.lock().await = None;
            tracing::error!(
                "the backups have a state that this cluster never had, so its data is a copy or \
                 was set back; beginning a new series"
            );
            return Ok(Duration::ZERO);
        }
        let is_ended = own.is_some_and(|own| !catalog.is_living(own));
        if lineage.ends.is_none() || is_ended {
            let is_heir = lineage.parent.is_some_and(|it| catalog.line(it.series).is_some());
            let ended = catalog.lines.iter().filter(|line| is_heir && line.series != series);
            lineage.ends.get_or_insert_with(|| ended.filter_map(|it| it.newest().place).collect());
            // The entry also gives the next backup an index that no other line has ended.
            self.record(&lineage, term).await?;
        }
        let landmark = own.and_then(|own| own.fulls().next()).map(|full| full.name);
        let own = own.and_then(Line::scheduled).filter(|own| self.can_continue(own));
        let own = own.filter(|_| !chain.needs_full.get());
        let mut tip = chain.tip.lock().await;
        tip.take_if(|tip| tip.term != term || own.is_none());
        if let Some(own) = own.as_ref().filter(|_| self.settings.piece_interval.is_some()) {
            tip.get_or_insert(Tip { term, name: own.newest(), summary: None });
        }
        drop(tip);
        let newest = own.as_ref().and_then(|own| own.fulls().next()).filter(|_| !is_ended);
        match newest.map(|newest| self.time_left(newest.name)) {
            Some(left) if !left.is_zero() => Ok(left),
            _ => self
                .take_full(chain, (term, series), lineage, landmark)
                .await
                .map(|()| Duration::ZERO),
        }
    }

    fn begin_series(&self, parent: Option<Place>) -> io::Result<Lineage> {
        let mut random = [0; 4];
        self.runtime.draw_secret(&mut random)?;
        let series =
            Series { cluster: self.member.cluster_id(), number: u32::from_le_bytes(random) };
        Ok(Lineage::begin(series, parent, self.member.unix_ms()))
    }

    async fn record(&self, lineage: &Lineage, term: u64) -> io::Result<()> {
        self.member.commit(self.subject.lineage_command(lineage.encode()), term).await
    }

    /// Lists the folder, compares it with what the cluster remembers, and reports the result.
    async fn list(&self, lineage: &Lineage) -> Result<Catalog, BackupError> {
        let (location, series) = (&self.settings.location, lineage.series);
        let recorded = lineage.newest.as_ref().filter(|it| it.folder == location.to_string());
        match &lineage.newest {
            Some(newest) => self.report_newest(newest.taken_ms, Some(newest.bytes)),
            None if series.is_some() => self.report_newest(lineage.since_ms, None),
            None => {}
        }
        let recorded = recorded.map(|newest| newest.index);
        let from = move |newest: Place| match Some(newest.series) == series {
            true => recorded.unwrap_or(0),
            false => newest.index,
        };
        let catalog = self.blocking(move |it| Catalog::with_pieces_from(it, from)).await?;
        let own = series.and_then(|series| catalog.line(series));
        let is_misplaced = own.and_then(|own| Some(own.fulls().next()?.name.index())) < recorded;
        let others = catalog.living().filter(|line| own.is_some() && Some(line.series) != series);
        let others: Vec<_> = others.map(|line| line.series.to_string()).collect();
        let before = self.status.update(|status| {
            status.is_misplaced = is_misplaced;
            std::mem::replace(&mut status.other_lines, others.len())
        });
        if others.len() > before {
            tracing::error!(
                %location,
                own = series.map(|series| series.to_string()),
                others = others.join(", "),
                "another cluster has backups in this folder, so a restore will wait until it is \
                 told which to take; give that cluster a folder of its own, and move its backups"
            );
        }
        if is_misplaced { Err(BackupError::Misplaced) } else { Ok(catalog) }
    }

    fn report_newest(&self, taken_ms: u64, bytes: Option<u64>) {
        let age = Duration::from_millis(self.member.unix_ms().saturating_sub(taken_ms));
        self.status.update(|status| status.set_newest((taken_ms, bytes), age, self.runtime.now()));
    }

    /// Whether the newest state of the line can be restored with this member's key.
    fn can_continue(&self, own: &Line) -> bool {
        let chain = own.at(own.newest().index()).map(|last| own.chain(last));
        if let Some(Err(error)) = &chain {
            tracing::error!(%error, "the chain of backups is broken; beginning a new one");
        }
        own.lineage.is_some()
            && own.newest().is_encrypted == self.repository.encrypts()
            && chain.is_some_and(|chain| chain.is_ok())
    }

    fn time_left(&self, newest: BackupName) -> Duration {
        let now_ms = self.member.unix_ms();
        if newest.taken_ms > now_ms + CLOCK_SKEW_MS_MAX {
            return Duration::ZERO;
        }
        let age = Duration::from_millis(now_ms.saturating_sub(newest.taken_ms));
        self.settings.interval.saturating_sub(age)
    }

    /// Takes a copy of the cluster's newest state, if that belongs to `term`.
    async fn capture(&self, term: u64, series: Series) -> Result<Captured<S::State>, BackupError> {
        let as_of = self.runtime.now();
        self.member.catch_up().await?;
        let state = Arc::new(self.subject.export().await?);
        if self.member.leading_term() != Some(term) {
            return Err(io::Error::other("this member no longer leads").into());
        }
        let name = BackupName {
            place: Some(Place { series, index: state.index() }),
            kind: BackupKind::Full,
            revision: state.revision(),
            taken_ms: self.member.unix_ms(),
            is_encrypted: self.repository.encrypts(),
        };
        Ok(Captured { state, name, as_of })
    }

    /// Extends the chain to a state, unless nothing has changed and no full backup is to follow.
    /// Leaves no tip if the chain cannot go on.
    async fn extend(
        &self,
        tip: &mut Option<Tip<S::State>>,
        Captured { state, name, as_of }: Captured<S::State>,
        is_for_full: bool,
    ) -> Result<(), BackupError> {
        let Some(Tip { term, name: last, ref summary }) = *tip else { return Ok(()) };
        let name = BackupName { kind: BackupKind::Piece { after: last.index() }, ..name };
        let summary = summary.clone();
        let upload = move |repository: &Repository| -> io::Result<_> {
            let earlier = (last.revision, summary.as_deref());
            let changes = state.changes_since(earlier);
            if name.index() == last.index() || changes == Changes::None && !is_for_full {
                return Ok(Some(Tip { term, name: last, summary }));
            }
            // The second shows at once if another folder has taken this one's place.
            if changes == Changes::Unknown || !repository.bucket.contains(&last.to_string())? {
                return Ok(None);
            }
            let next = Tip { term, name, summary: Some(Arc::new(state.summary())) };
            repository.put_piece(name, Box::new(move |out| state.write_piece(earlier, out)))?;
            Ok(Some(next))
        };
        *tip = self.blocking(upload).await?;
        if tip.is_some() {
            self.status.update(|status| status.cover(as_of));
        }
        Ok(())
    }

    /// Takes a full backup, records it, and deletes those that it displaces. `landmark` is a backup
    /// that the survey has seen, by which the folder is recognised.
    async fn take_full(
        &self,
        chain: &Chain<S::State>,
        (term, series): (u64, Series),
        mut lineage: Lineage,
        landmark: Option<BackupName>,
    ) -> Result<(), BackupError> {
        let mut tip = chain.tip.lock().await;
        let Captured { state, name, as_of } = self.capture(term, series).await?;
        let shared = Captured { state: Arc::clone(&state), name, as_of };
        if self.extend(&mut tip, shared, true).await.is_err() {
            *tip = None;
        }
        let begins_chain = tip.is_none();
        drop(tip);

        chain.has_read_all.set(true);
        let copy = lineage.clone();
        let upload = move |repository: &Repository| {
            if !landmark.map_or(Ok(true), |it| repository.bucket.contains(&it.to_string()))? {
                return Err(BackupError::Misplaced);
            }
            let summary = Some(Arc::new(state.summary()));
            let bytes = repository.put(&name.to_string(), &copy, move |out| state.write(out));
            bytes.map(|bytes| (bytes, summary))
        };
        let (bytes, summary) = self.blocking(upload).await?;
        let BackupSettings { location, retention, piece_interval, .. } = self.settings.clone();
        let (url, took) = (location.with_object(&name.to_string()), self.runtime.now() - as_of);
        tracing::info!(location = %url, bytes, ?took, "took a backup");
        let mut tip = chain.tip.lock().await;
        // The full backup takes the place of the piece with its state, which may be pruned.
        if begins_chain || tip.as_ref().is_some_and(|tip| tip.name.index() == name.index()) {
            *tip = piece_interval.map(|_| Tip { term, name, summary });
            chain.needs_full.set(false);
        }
        drop(tip);

        let (folder, index, taken_ms) = (location.to_string(), name.index(), name.taken_ms);
        if let Some(old) = lineage.newest.take().filter(|old| old.folder != folder) {
            tracing::warn!(%location, old = old.folder, "backups now go to another folder");
        }
        lineage.newest = Some(Newest { folder, index, taken_ms, bytes });
        // From here on, no leader builds on an older state (backup invariant 3).
        self.record(&lineage, term).await?;
        self.status.update(|status| status.cover(as_of));
        Ok(self.blocking(move |repository| prune(repository, series, name, retention)).await?)
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Repository) -> T + Send + 'static,
    ) -> T {
        let repository = self.repository.clone();
        self.runtime.compute(move || work(&repository)).await
    }
}

/// Deletes the expired backups and the leftovers before `taken`, in its series alone.
pub(super) fn prune(
    repository: &Repository,
    series: Series,
    taken: BackupName,
    retention: Retention,
) -> io::Result<()> {
    let from = |newest: Place| if newest.series == series { 0 } else { newest.index };
    let catalog = Catalog::with_pieces_from(repository, from)?;
    for name in catalog.line(series).map_or(Vec::new(), |own| retention.expired(own, taken)) {
        repository.delete(name)?;
        if name.kind == BackupKind::Full {
            tracing::info!(%name, "deleted an expired backup");
        }
    }
    let is_own = |Backup { name, .. }: &Backup| {
        name.kind != BackupKind::Manual
            && name.place.is_some_and(|it| it.series == series && it.index < taken.index())
    };
    let mut leftovers = catalog.leftovers.iter().filter(|(_, backup)| is_own(backup));
    leftovers.try_for_each(|(object, _)| repository.bucket.delete(object))
}
