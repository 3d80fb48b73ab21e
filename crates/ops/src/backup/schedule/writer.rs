//! Takes backups, and deletes old ones.
//!
//! The *writer*, the member with this duty, uploads a backup and then *records* it in the
//! replicated [`Lineage`]. Each incremental backup leads from the *tip*, the newest recorded
//! backup, to the present state, and so extends a *chain*. The chain passes through the state of
//! each full backup, so it goes on while that backup is uploaded, and also if that upload fails.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;

use super::survey::{has_newest_full, has_other_history};
use super::{Schedule, Step, StepResult, TICK};
use crate::backup::{
    BackupError, BackupKind, BackupName, Catalog, Consensus, Digest, Lineage, Link, Pruned,
    Repository, Retention, State, Subject,
};
use crate::runtime::Runtime;

/// The least time between two full backups that are taken because of damage. It doubles with each
/// further one, so that a store which damages everything does not keep the cluster busy.
const REPAIR_PAUSE: Duration = Duration::from_secs(10);

/// How long a member that stops may take to upload the last changes. Orchestrators commonly allow
/// 30 seconds for the whole stop.
const LAST_UPLOAD_TIME_MAX: Duration = Duration::from_secs(10);

/// The most unverified uploads whose times are kept. They give the *lag*: how far back a restore of
/// the verified backups would go. Beyond this many, the lag is reported too high for a while, never
/// too low.
const UNVERIFIED_MAX: usize = 64;

/// What a writer keeps between its uploads.
pub(super) struct Uploads<S: State> {
    /// The digest and the summary of the last state that this member has backed up. Whoever changes
    /// the tip holds the lock.
    summary: Mutex<Option<(Digest, Arc<S::Summary>)>>,
    /// When the next incremental backup is due.
    incremental_due: Cell<Duration>,
    /// The indexes of the backups that await verification, oldest first, each with a time: the
    /// backup has all that was committed by then.
    unverified: RefCell<VecDeque<(u64, Duration)>>,
    /// The latest such time of a verified backup.
    covered: Cell<Option<Duration>>,
    pruned: Cell<Option<Pruning>>,
}

/// When this member has last pruned, and which full backups the retention then counted back from.
#[derive(Clone, Copy)]
struct Pruning {
    at: Duration,
    full_index: Option<u64>,
    verified_full_index: Option<u64>,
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

    /// Forgets the uploads that have been verified. Returns a time such that the verified backups
    /// have all that was committed by then, if this member knows one and `reports_lag`.
    pub(super) fn update_covered(&self, lineage: &Lineage, reports_lag: bool) -> Option<Duration> {
        let Some(verified) = &lineage.verified else {
            self.covered.set(None);
            return None;
        };

        let mut unverified = self.unverified.borrow_mut();
        while let Some(&(index, as_of)) = unverified.front()
            && index <= verified.name.index()
        {
            unverified.pop_front();
            let covered = self.covered.get().unwrap_or(Duration::ZERO);
            self.covered.set(Some(covered.max(as_of)));
        }

        // Another member reports now. The time would be stale when this one takes over again.
        if !reports_lag {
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

/// Whether to upload an incremental backup that has no changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfUnchanged {
    Skip,
    Upload,
}

/// What has come of an attempt to extend the chain.
enum Extension<S: State> {
    /// The new incremental backup, which is not recorded yet, and the summary of its state.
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
        let Ok(()) = self.member.catch_up().await else { return Ok(None) };

        let before = self.lineage();
        let state = Arc::new(self.subject.export().await?);
        let taken_ms = self.member.unix_ms();

        // A tip that was recorded before the export is an ancestor of the exported state. One that
        // was recorded during the export need not be, so the attempt is given up.
        let Some(lineage) = self.as_writer() else { return Ok(None) };
        if lineage.tip != before.tip {
            return Ok(None);
        }
        Ok(Some(Captured { state, lineage, taken_ms, as_of }))
    }

    fn name_of(&self, captured: &Captured<S::State>, kind: BackupKind) -> BackupName {
        let position = captured.lineage.position_at(captured.state.index());
        self.repository.name(position, kind, captured.state.revision(), captured.taken_ms)
    }

    /// The tip, if incremental backups are turned on and this member can continue the chain.
    fn continuable_tip<'a>(&self, lineage: &'a Lineage) -> Option<&'a Link> {
        if self.settings.incremental_interval.is_none() || !self.knows_chain(lineage) {
            return None;
        }
        lineage.tip.as_ref()
    }

    /// Uploads and records the changes since the tip, once in each incremental interval.
    pub(super) async fn take_incremental_if_due(&self) -> StepResult {
        let Some(interval) = self.settings.incremental_interval else { return Ok(Step::Idle) };
        let now = self.runtime.now();
        let due = self.uploads.incremental_due.get();
        if now < due {
            return Ok(Step::Idle);
        }
        if self.as_writer().is_none_or(|lineage| self.continuable_tip(&lineage).is_none()) {
            return Ok(Step::Idle);
        }

        // This step is up to a tick late, which must not add up. So the next interval counts from
        // `due`. After a longer delay it counts from a tick ago, so that no burst follows.
        let start = if now > due + TICK { now.saturating_sub(TICK) } else { due };
        self.uploads.incremental_due.set(start + interval);

        let mut summary = self.uploads.summary.lock().await;
        let Some(captured) = self.capture().await? else { return Ok(Step::Idle) };
        let Some(tip) = captured.lineage.tip.clone() else { return Ok(Step::Idle) };
        let extension = self.extend(&captured, &tip, summary.as_ref(), IfUnchanged::Skip).await?;

        // The state machine frees no disk space while its state is held, and recording the backup
        // may have to wait for a quorum.
        let as_of = captured.as_of;
        drop(captured);
        match extension {
            Extension::Uploaded(link, new) => {
                *summary = Some((link.digest.clone(), new));
                self.record_incremental(&tip, &link, as_of).await;
            }
            // The tip still has all that was committed, so the lag falls without an upload.
            Extension::Needless => self.uploads.note(tip.name.index(), as_of),
            // A new survey finds out whether the chain is damaged or the directory is another one.
            Extension::Impossible => self.surveys.forget(),
        }
        Ok(Step::Done)
    }

    /// Uploads the changes from `tip` to the captured state, without recording them.
    async fn extend(
        &self,
        captured: &Captured<S::State>,
        tip: &Link,
        summary: Option<&(Digest, Arc<<S::State as State>::Summary>)>,
        if_unchanged: IfUnchanged,
    ) -> io::Result<Extension<S::State>> {
        let name = self.name_of(captured, BackupKind::Incremental { after: tip.name.index() });

        // The summary is of no use unless the tip is the backup that this member has taken last.
        let summary = match summary {
            Some((digest, summary)) if *digest == tip.digest => Some(Arc::clone(summary)),
            _ => None,
        };

        let state = Arc::clone(&captured.state);
        let tip = tip.clone();
        self.blocking(move |repository| {
            let earlier = (tip.name.revision, summary.as_deref());
            if if_unchanged == IfUnchanged::Skip && !state.has_changed_since(earlier) {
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

    /// Makes `link` the tip, unless this member has lost its duty or `parent` is no longer the tip.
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

        // This member has another key or directory, so it has to begin a new chain.
        if !self.knows_chain(lineage) {
            return true;
        }
        // A survey has found a newer manual backup, or that another cluster has ended the timeline.
        if full.name.index() < self.surveys.full_index_min.get() {
            return true;
        }

        let age = self.age_of(full.name.taken_ms);
        if age >= self.settings.interval {
            return true;
        }

        // A *repair* is a full backup because of damage. The first begins at once, and the next
        // ones after 1, 3, 7 and so on pauses.
        let repair_pause = REPAIR_PAUSE * ((1 << lineage.repairs.min(16)) - 1);
        lineage.is_damaged() && age >= repair_pause
    }

    /// Uploads and records a full backup if one is due. It lies within the present chain if that
    /// can go on, and otherwise begins a new chain.
    pub(super) async fn take_full_if_due(&self) -> StepResult {
        if !self.as_writer().is_some_and(|lineage| self.is_full_due(&lineage)) {
            return Ok(Step::Idle);
        }
        let mut summary = self.uploads.summary.lock().await;
        let Some(captured) = self.capture().await? else { return Ok(Step::Idle) };

        // First extend the chain to the same state, even without changes. The full backup then
        // takes that incremental backup's digest, so that later ones continue either of the two.
        let mut before = Lineage::clone(&captured.lineage);
        let mut digest_in_chain = None;
        if let Some(tip) = self.continuable_tip(&captured.lineage) {
            let extension =
                self.extend(&captured, tip, summary.as_ref(), IfUnchanged::Upload).await?;
            if let Extension::Uploaded(link, new) = extension {
                *summary = Some((link.digest.clone(), new));
                self.record_incremental(tip, &link, captured.as_of).await;

                // The lineage has refused the record, so another member has taken over.
                if self.lineage().tip.as_ref() != Some(&link) {
                    return Ok(Step::Idle);
                }
                digest_in_chain = Some(link.digest.clone());
                before.tip = Some(link);
            }
        }

        // Within a chain, release the lock, so that incremental backups go on during the upload. A
        // backup that begins a new chain becomes the tip, so they have to wait until it is
        // recorded.
        let mut summary = if digest_in_chain.is_some() {
            drop(summary);
            None
        } else {
            Some(summary)
        };
        let state = Arc::clone(&captured.state);
        let as_of = captured.as_of;
        let full = self.upload_full(captured, digest_in_chain).await?;

        // The first incremental backup of a new chain needs the summary of this state. In any case
        // the state is released before the backup is recorded, because the state machine frees no
        // disk space while it is held.
        let is_continuous = self.settings.incremental_interval.is_some();
        match &mut summary {
            Some(summary) if is_continuous => {
                let new = self.runtime.compute(move || Arc::new(state.summary())).await;
                **summary = Some((full.digest.clone(), new));
            }
            _ => drop(state),
        }

        self.record_full(&before, &full, as_of).await;
        Ok(Step::Done)
    }

    /// Stores the captured state as a full backup, without recording it. `digest` is that of the
    /// incremental backup with the same state, if there is one.
    async fn upload_full(
        &self,
        captured: Captured<S::State>,
        digest: Option<Digest>,
    ) -> Result<Link, BackupError> {
        let name = self.name_of(&captured, BackupKind::Full);
        let state = captured.state;
        let lineage = Lineage::clone(&captured.lineage);
        let landmark = self.surveys.landmark.get();
        self.blocking(move |repository| {
            // A share may be unmounted at any time, and the directory beneath must get no backup.
            // So look for a backup that the survey saw, before the upload and before the manifest.
            let check_directory = || match landmark {
                Some(full) => repository.check_directory(full),
                None => Ok(()),
            };
            check_directory()?;

            let write = Box::new(|out: &mut dyn io::Write| state.write(out));
            let object = name.to_string();
            let (bytes, digest) =
                repository.put_full(&object, &lineage, digest, write, |_| check_directory())?;
            Ok(Link { name, bytes, digest })
        })
        .await
    }

    /// Logs and records a full backup, whose upload began when the lineage was `before`.
    async fn record_full(&self, before: &Lineage, full: &Link, as_of: Duration) {
        let location = &self.settings.location;
        let url = location.with_object(&full.name.to_string());
        let took = self.runtime.now() - as_of;
        tracing::info!(location = %url, bytes = full.bytes, ?took, "took a backup");
        let directory = location.to_string();
        if before.full.is_some() && self.surveys.lacks_full.get() {
            tracing::warn!(%location, old = before.url, "backups now go to another directory");
        }

        self.writing.note_success();
        self.update(|lineage| lineage.add_full(before, &directory, full)).await;
        self.uploads.note(full.name.index(), as_of);
    }

    /// Prunes whenever a full backup was taken or verified, and at least once in each interval.
    pub(super) async fn prune_if_due(&self) -> StepResult {
        let Some(lineage) = self.as_writer() else { return Ok(Step::Idle) };
        if !self.knows_chain(&lineage) {
            return Ok(Step::Idle);
        }

        let pruning = Pruning {
            at: self.runtime.now(),
            full_index: lineage.full.as_ref().map(|full| full.name.index()),
            verified_full_index: lineage.verified_full.as_ref().map(|full| full.name.index()),
        };
        if let Some(last) = self.uploads.pruned.get()
            && last.full_index == pruning.full_index
            && last.verified_full_index == pruning.verified_full_index
            && pruning.at < last.at + self.settings.interval
        {
            return Ok(Step::Idle);
        }

        let retention = self.settings.retention;
        let lineage = Lineage::clone(&lineage);
        let pruned = self.blocking(move |repository| retention.prune(repository, &lineage)).await?;
        self.uploads.pruned.set(Some(pruning));
        let has_warned = self.status.update(|figures| {
            figures.expired_objects = pruned.undeleted;
            std::mem::replace(&mut figures.leaves_versions, pruned.leaves_versions)
        });
        if pruned.leaves_versions && !has_warned {
            tracing::warn!(location = %self.settings.location, "{}", Pruned::LIFECYCLE_ADVICE);
        }
        Ok(Step::Done)
    }

    /// Passes on the result of an upload. If the store was full, it first deletes the oldest chain,
    /// because a new backup is worth more than an old one.
    pub(super) async fn making_room(&self, uploaded: StepResult) -> StepResult {
        let Err(BackupError::Io(error)) = &uploaded else { return uploaded };
        let is_full =
            matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        let lineage = Lineage::clone(&self.lineage());
        if !is_full || !self.holds(lineage.writer) || !self.knows_chain(&lineage) {
            return uploaded;
        }

        let make_room = move |repository: &Repository| Retention::make_room(repository, &lineage);
        if let Some(name) = self.blocking(make_room).await? {
            tracing::warn!(%name, "the store is full, so the oldest backup was deleted early");
        }
        uploaded
    }

    /// Uploads the changes that this member has and the directory lacks, within ten seconds. Call
    /// it at an orderly stop, in place of [`Schedule::run`], once no client gets a further
    /// response.
    ///
    /// All members may be stopping at once, so this needs no quorum and no duty. Each has applied
    /// every write that it has acknowledged, so their uploads together lose none. The backup is not
    /// recorded in the lineage, but a restore finds it in the directory.
    pub async fn upload_last_changes(&self) {
        let lineage = Lineage::clone(&self.lineage());
        let is_continuous = self.settings.incremental_interval.is_some();
        if !is_continuous || lineage.tip.is_none() || !self.has_key(&lineage) {
            return;
        }

        let upload = async {
            let state = self.subject.export().await?;
            let taken_ms = self.member.unix_ms();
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
    let own = match catalog.timeline_of(lineage) {
        Some(own) if has_newest_full(&catalog, lineage) => own,
        _ => return Err(BackupError::WrongDirectory),
    };

    // The writer, or another member that is stopping, has uploaded as much already.
    if own.newest().index() >= state.index() {
        return Ok(None);
    }
    // The changes are of no use without the tip, and must not join another history's backups.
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
