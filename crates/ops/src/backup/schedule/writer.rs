//! Takes backups, and deletes old ones.
//!
//! Each incremental backup leads from the lineage's tip to the present state. The chain passes
//! through the state of each full backup, so it goes on while that is uploaded, and also if that
//! upload fails.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;

use super::survey::{has_newest_full, has_other_history};
use super::{Schedule, Step, StepResult, TICK};
use crate::backup::lineage::index_of;
use crate::backup::{
    BackupError, BackupKind, BackupName, Catalog, Consensus, Digest, Lineage, Link, Repository,
    State, Subject,
};
use crate::runtime::Runtime;

/// The least time between two full backups that are taken because of damage. It doubles with each
/// further one, so that a store which damages everything does not keep the cluster busy.
const REPAIR_PAUSE: Duration = Duration::from_secs(10);

/// How long a member that stops may take to upload the last changes. Orchestrators commonly allow
/// 30 seconds for the whole stop.
const LAST_UPLOAD_TIME_MAX: Duration = Duration::from_secs(10);

/// The most unverified uploads whose times are kept. Beyond that, the lag only falls later.
const UNVERIFIED_MAX: usize = 64;

/// What a writer keeps between its uploads.
pub(super) struct Uploads<S: State> {
    /// The summary of the last state that this member has backed up. Whoever changes the tip holds
    /// the lock.
    summary: Mutex<Option<(Digest, Arc<S::Summary>)>>,
    incremental_due: Cell<Duration>,
    /// Indexes of backups, each with a time by which it has all that was committed.
    unverified: RefCell<VecDeque<(u64, Duration)>>,
    /// The latest such time of a verified backup.
    covered: Cell<Option<Duration>>,
    /// The newest and the newest verified full backup at the last pruning, and its time.
    pruned: Cell<Option<([Option<u64>; 2], Duration)>>,
}

impl<S: State> Default for Uploads<S> {
    fn default() -> Self {
        Uploads {
            summary: Mutex::new(None),
            incremental_due: Cell::default(),
            unverified: RefCell::default(),
            covered: Cell::default(),
            pruned: Cell::default(),
        }
    }
}

impl<S: State> Uploads<S> {
    /// Notes that the backup with this `index` has all that was committed by `as_of`.
    fn note(&self, index: u64, as_of: Duration) {
        let mut unverified = self.unverified.borrow_mut();
        let is_same = unverified.back().is_some_and(|(last, _)| *last == index);
        if is_same || unverified.len() == UNVERIFIED_MAX {
            unverified.pop_back();
        }
        unverified.push_back((index, as_of));
    }

    /// The time by which the verified backups have all that was committed, if this member knows it.
    pub(super) fn covered(&self, lineage: &Lineage, reports_lag: bool) -> Option<Duration> {
        let verified = index_of(lineage.verified.as_ref());
        let mut unverified = self.unverified.borrow_mut();
        while let Some((_, as_of)) =
            unverified.front().filter(|(index, _)| Some(*index) <= verified)
        {
            self.covered.set(self.covered.get().max(Some(*as_of)));
            unverified.pop_front();
        }
        if verified.is_none() || !reports_lag {
            self.covered.set(None);
        }
        self.covered.get()
    }
}

/// A state that is about to be backed up.
struct Captured<S> {
    state: Arc<S>,
    /// The lineage at that state, or a later one with the same tip.
    lineage: Rc<Lineage>,
    /// When the state was read, in Unix milliseconds.
    taken_ms: u64,
    /// It has all that was committed by this time of the member's monotonic clock.
    as_of: Duration,
}

/// What has come of an attempt to extend the chain.
enum Extension<S: State> {
    Uploaded(Link, Arc<S::Summary>),
    /// The tip has the same content.
    Needless,
    /// The directory lacks the tip.
    Impossible,
}

impl<C: Consensus, S: Subject, R: Runtime> Schedule<C, S, R> {
    /// The lineage, if this member is its writer and has surveyed the directory.
    fn as_writer(&self) -> Option<Rc<Lineage>> {
        let lineage = self.lineage();
        let is_writer = self.holds(lineage.writer) && self.may_remain_writer(&lineage);
        (is_writer && self.surveys.covers(&lineage)).then_some(lineage)
    }

    /// Takes a copy of the cluster's newest state. `None` if the member cannot reach the cluster,
    /// or is no longer the writer.
    async fn capture(&self) -> io::Result<Option<Captured<S::State>>> {
        let as_of = self.runtime.now();
        if self.member.catch_up().await.is_err() {
            return Ok(None);
        }
        let before = self.lineage();
        let state = Arc::new(self.subject.export().await?);

        // The state comes after the record of the tip, which therefore is one of its ancestors.
        let lineage = self.as_writer().filter(|lineage| lineage.tip == before.tip);
        let taken_ms = self.member.unix_ms();
        Ok(lineage.map(|lineage| Captured { state, lineage, taken_ms, as_of }))
    }

    fn name_of(&self, captured: &Captured<S::State>, kind: BackupKind) -> BackupName {
        let position = captured.lineage.position_at(captured.state.index());
        self.repository.name(position, kind, captured.state.revision(), captured.taken_ms)
    }

    pub(super) async fn take_incremental_if_due(&self) -> StepResult {
        let Some(interval) = self.settings.incremental_interval else { return Ok(Step::Idle) };
        let (now, due) = (self.runtime.now(), self.uploads.incremental_due.get());
        let has_chain = |lineage: Rc<Lineage>| lineage.tip.is_some() && self.knows_chain(&lineage);
        if now < due || !self.as_writer().is_some_and(has_chain) {
            return Ok(Step::Idle);
        }
        self.uploads.incremental_due.set(now.max(due + TICK) - TICK + interval);

        let mut summary = self.uploads.summary.lock().await;
        let Some(captured) = self.capture().await? else { return Ok(Step::Idle) };
        let Some(tip) = captured.lineage.tip.clone() else { return Ok(Step::Idle) };
        let extension = self.extend(&captured, &tip, summary.as_ref(), false).await?;

        // The store frees no space while the state is held, and a record may have to wait.
        let as_of = captured.as_of;
        drop(captured);
        match extension {
            Extension::Uploaded(link, new) => {
                *summary = Some((link.digest.clone(), new));
                self.record_incremental(&tip, &link, as_of).await;
            }
            Extension::Needless => self.uploads.note(tip.name.index(), as_of),
            Extension::Impossible => self.surveys.forget(),
        }
        Ok(Step::Done)
    }

    /// Uploads the changes since `tip`. With `is_for_full`, it does so even if there are none.
    async fn extend(
        &self,
        captured: &Captured<S::State>,
        tip: &Link,
        summary: Option<&(Digest, Arc<<S::State as State>::Summary>)>,
        is_for_full: bool,
    ) -> io::Result<Extension<S::State>> {
        let name = self.name_of(captured, BackupKind::Incremental { after: tip.name.index() });
        let summary = summary.filter(|(of, _)| *of == tip.digest).map(|(_, own)| Arc::clone(own));
        let (state, tip) = (Arc::clone(&captured.state), tip.clone());
        self.blocking(move |repository| {
            let earlier = (tip.name.revision, summary.as_deref());
            if !is_for_full && !state.has_changed_since(earlier) {
                return Ok(Extension::Needless);
            }
            // This shows at once if another directory has taken this one's place.
            if !repository.bucket.contains(&tip.name.to_string())? {
                return Ok(Extension::Impossible);
            }
            let write = |out: &mut dyn io::Write| state.write_changes(earlier, out);
            let link = repository.put_incremental(name, &tip, Box::new(write))?;
            Ok(Extension::Uploaded(link, Arc::new(state.summary())))
        })
        .await
    }

    async fn record_incremental(&self, parent: &Link, link: &Link, as_of: Duration) {
        self.writing.note_success();
        self.update(|lineage| {
            if self.holds(lineage.writer) {
                lineage.add_incremental(parent, link);
            }
        })
        .await;
        self.uploads.note(link.name.index(), as_of);
    }

    fn is_full_due(&self, lineage: &Lineage) -> bool {
        let Some(full) = &lineage.full else { return true };
        if !self.knows_chain(lineage) || full.name.index() < self.surveys.full_index_min.get() {
            return true;
        }

        let age = self.age_of(full.name.taken_ms);
        let repair_pause = REPAIR_PAUSE * ((1 << lineage.repairs.min(16)) - 1);
        age >= self.settings.interval || (lineage.is_damaged() && age >= repair_pause)
    }

    pub(super) async fn take_full_if_due(&self) -> StepResult {
        if !self.as_writer().is_some_and(|lineage| self.is_full_due(&lineage)) {
            return Ok(Step::Idle);
        }
        let mut summary = self.uploads.summary.lock().await;
        let Some(captured) = self.capture().await? else { return Ok(Step::Idle) };

        // The chain gets the same state first, unless it cannot go on.
        let mut before = Lineage::clone(&captured.lineage);
        let is_continuous = self.settings.incremental_interval.is_some();
        let mut digest = None;
        if let Some(tip) = before.tip.clone().filter(|_| is_continuous && self.knows_chain(&before))
            && let Extension::Uploaded(link, new) =
                self.extend(&captured, &tip, summary.as_ref(), true).await?
        {
            *summary = Some((link.digest.clone(), new));
            self.record_incremental(&tip, &link, captured.as_of).await;
            if self.lineage().tip.as_ref() != Some(&link) {
                return Ok(Step::Idle);
            }
            digest = Some(link.digest.clone());
            before.tip = Some(link);
        }

        // Incremental backups go on meanwhile, unless this one begins a new chain.
        let mut summary = digest.is_none().then_some(summary);
        let (state, as_of) = (Arc::clone(&captured.state), captured.as_of);
        let full = self.upload_full(captured, digest).await?;
        if let Some(summary) = summary.as_mut().filter(|_| is_continuous) {
            let new = self.runtime.compute(move || Arc::new(state.summary())).await;
            **summary = Some((full.digest.clone(), new));
        } else {
            drop(state);
        }
        self.record_full(&before, &full, as_of).await;
        Ok(Step::Done)
    }

    async fn upload_full(
        &self,
        captured: Captured<S::State>,
        digest: Option<Digest>,
    ) -> Result<Link, BackupError> {
        let name = self.name_of(&captured, BackupKind::Full);
        let (state, lineage) = (captured.state, Lineage::clone(&captured.lineage));
        let landmark = self.surveys.landmark.get();
        self.blocking(move |repository| {
            // A share may be unmounted at any time, and the directory beneath must get no backup.
            let check_directory =
                || landmark.map_or(Ok(()), |full| repository.check_directory(full));
            check_directory()?;
            let write = Box::new(|out: &mut dyn io::Write| state.write(out));
            let (bytes, digest) =
                repository.put_full(&name.to_string(), (&lineage, digest), write, |_| {
                    check_directory()
                })?;
            Ok(Link { name, bytes, digest })
        })
        .await
    }

    async fn record_full(&self, before: &Lineage, full: &Link, as_of: Duration) {
        let location = &self.settings.location;
        let (url, took) =
            (location.with_object(&full.name.to_string()), self.runtime.now() - as_of);
        tracing::info!(location = %url, bytes = full.bytes, ?took, "took a backup");
        let directory = location.to_string();
        if before.full.is_some() && self.surveys.lacks_full.get() {
            tracing::warn!(%location, old = before.url, "backups now go to another directory");
        }

        self.writing.note_success();
        self.update(|lineage| lineage.add_full(before, &directory, full)).await;
        self.uploads.note(full.name.index(), as_of);
    }

    /// Prunes whenever a full backup was taken or verified, and at least once in each interval. So
    /// it also makes room in a bucket that is too full for the next backup.
    pub(super) async fn prune_if_due(&self) -> StepResult {
        let Some(lineage) = self.as_writer().filter(|lineage| self.knows_chain(lineage)) else {
            return Ok(Step::Idle);
        };
        let fulls = [&lineage.full, &lineage.verified_full].map(|link| index_of(link.as_ref()));
        let now = self.runtime.now();
        let is_done = |(then, at)| then == fulls && now < at + self.settings.interval;
        if self.uploads.pruned.get().is_some_and(is_done) {
            return Ok(Step::Idle);
        }

        let (retention, lineage) = (self.settings.retention, Lineage::clone(&lineage));
        let left = self.blocking(move |repository| retention.prune(repository, &lineage)).await?;
        self.uploads.pruned.set(Some((fulls, now)));
        self.status.update(|figures| figures.expired_objects = left);
        Ok(Step::Done)
    }

    /// Uploads the changes that this member has and the directory lacks, within ten seconds. Call
    /// it at an orderly stop, in place of [`Schedule::run`], once no client gets a further
    /// response.
    ///
    /// All members may be stopping at once, so this needs no quorum and no duty. Each has applied
    /// every write that it has acknowledged, so their uploads together lose none.
    pub async fn upload_last_changes(&self) {
        let lineage = Lineage::clone(&self.lineage());
        let is_continuous = self.settings.incremental_interval.is_some();
        if !is_continuous || lineage.tip.is_none() || !self.has_key(&lineage) {
            return;
        }

        let upload = async {
            let (state, taken_ms) = (self.subject.export().await?, self.member.unix_ms());
            self.blocking(move |repository| {
                upload_unrecorded(repository, &lineage, &state, taken_ms)
            })
            .await
        };
        let uploaded = tokio::select! {
            biased;
            uploaded = upload => uploaded,
            () = self.runtime.pause(LAST_UPLOAD_TIME_MAX) => {
                Err(io::Error::from(io::ErrorKind::TimedOut).into())
            }
        };
        match uploaded {
            Ok(Some(name)) => tracing::info!(%name, "backed up the last changes"),
            Ok(None) => {}
            Err(error) => tracing::error!(
                %error,
                "cannot back up the last changes; keep this member's data if the others stop too"
            ),
        }
    }
}

/// Uploads the changes from the lineage's tip to `state`, unless the directory has that state
/// already.
fn upload_unrecorded<S: State>(
    repository: &Repository,
    lineage: &Lineage,
    state: &S,
    taken_ms: u64,
) -> Result<Option<BackupName>, BackupError> {
    let Some(tip) = &lineage.tip else { return Ok(None) };
    let catalog = Catalog::since(repository, tip.name.position)?;
    let own = lineage.timeline.and_then(|id| catalog.timeline(id));
    let own =
        own.filter(|_| has_newest_full(&catalog, lineage)).ok_or(BackupError::WrongDirectory)?;
    if own.newest().index() >= state.index() {
        return Ok(None);
    }
    if has_other_history(own, lineage) || !own.backups.contains(&tip.backup()) {
        return Err(BackupError::damaged(tip.name, "is missing, or another history continues it"));
    }

    let kind = BackupKind::Incremental { after: tip.name.index() };
    let name =
        repository.name(lineage.position_at(state.index()), kind, state.revision(), taken_ms);
    let write = |out: &mut dyn io::Write| state.write_changes((tip.name.revision, None), out);
    repository.put_incremental(name, tip, Box::new(write))?;
    Ok(Some(name))
}
