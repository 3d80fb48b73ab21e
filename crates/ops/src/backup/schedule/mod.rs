//! One member's part in taking, verifying and pruning backups.
//!
//! A member that only believed what it has written would learn too late that its key is wrong, or
//! that no other machine sees its directory. So there are two *duties*. The *writer* takes and
//! prunes backups, and the *verifier*, another member, reads them. The members talk only through
//! the replicated [`Lineage`], whose *tip* is the newest backup:
//!
//! ```text
//! m1, the writer     uploads the changes after the tip, and records the new tip
//! m2, the verifier   sees that, reads the object, and records it as verified
//! m1                 sees that, and only now reports a lower lag
//! ```
//!
//! The *lag* is how far back a restore of the verified backups would go.
//!
//! | part | runs on | does |
//! |---|---|---|
//! | `duties` | all members | hands out the duties, and reports |
//! | `survey` | all members | compares the directory with the lineage |
//! | `writer` | the writer | takes and prunes backups |
//! | `verifier` | the verifier | reads new backups, and tests a restore |
//!
//! Each kind of work is a task of its own, so that a long upload or download delays no other.

mod duties;
mod survey;
mod verifier;
mod writer;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use self::duties::Duty;
use self::survey::Surveys;
pub(super) use self::survey::{has_newest_full, has_other_history};
use self::writer::Uploads;
use super::{BackupError, Consensus, Lineage, Location, Repository, Retention, Subject};
use crate::application::Application;
use crate::member::LocalMember;
use crate::metrics::BackupStatus;
use crate::runtime::{Runtime, TokioRuntime};

/// How often each task looks whether it has work.
const TICK: Duration = Duration::from_millis(200);

/// The pause after a first failure. It doubles with each further one.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);

/// The longest pause after a failure of cheap work.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(15);

/// The longest pause after a failure of costly work: taking or reading a full backup, or pruning.
const FULL_RETRY_PAUSE_MAX: Duration = Duration::from_secs(300);

/// A time that is further ahead than this was read from a wrong clock, so its age is unknown.
const CLOCK_SKEW_MS_MAX: u64 = 10_000;

/// Where backups go, how often, and which of them stay.
#[derive(Clone, Debug)]
pub struct BackupSettings {
    /// Their directory.
    pub location: Location,
    /// The time from the beginning of one full backup to that of the next.
    pub interval: Duration,
    /// The same for incremental backups; `None` if there are to be only full ones.
    pub incremental_interval: Option<Duration>,
    /// Which of them stay.
    pub retention: Retention,
}

/// One member's part in the backups.
pub struct Schedule<C, S: Subject, R> {
    member: C,
    subject: S,
    runtime: R,
    settings: BackupSettings,
    repository: Repository,
    status: Arc<BackupStatus>,
    /// The last lineage that was decoded, with its bytes.
    decoded: RefCell<(Bytes, Rc<Lineage>)>,
    writing: Duty,
    verifying: Duty,
    /// Whether this member has become the writer because no member could continue the present chain
    /// of backups, so that it may begin a new one.
    may_begin_chain: Cell<bool>,
    surveys: Surveys,
    uploads: Uploads<S::State>,
    /// Until then, the member reports that its last attempt has failed.
    failing_until: Cell<Duration>,
}

/// What one step of a task has done.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Nothing was due, or the cluster could not be reached.
    Idle,
    Done,
}

type StepResult = Result<Step, BackupError>;

impl<C, S: Subject, R> std::fmt::Debug for Schedule<C, S, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Schedule").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl<A: Application, S: Subject> Schedule<LocalMember<A>, S, TokioRuntime> {
    /// The schedule of a server's member, which reports in that member's metrics.
    pub fn of_member(
        member: LocalMember<A>,
        subject: S,
        settings: BackupSettings,
        repository: Repository,
    ) -> Self {
        let status = Arc::clone(member.metrics().backups.get_or_init(Arc::default));
        Schedule::new(member, subject, TokioRuntime, settings, repository, status)
    }
}

impl<C: Consensus, S: Subject, R: Runtime> Schedule<C, S, R> {
    /// The schedule of `member`, whose state machine is `subject`. It reports in `status`.
    pub fn new(
        member: C,
        subject: S,
        runtime: R,
        settings: BackupSettings,
        repository: Repository,
        status: Arc<BackupStatus>,
    ) -> Self {
        status.update(|figures| {
            figures.interval = settings.interval;
            figures.incremental_interval = settings.incremental_interval;
            figures.set_newest(member.unix_ms(), None, Duration::ZERO, runtime.now());
        });
        Schedule {
            member,
            subject,
            runtime,
            settings,
            repository,
            status,
            decoded: RefCell::default(),
            writing: Duty::default(),
            verifying: Duty::default(),
            may_begin_chain: Cell::default(),
            surveys: Surveys::default(),
            uploads: Uploads::default(),
            failing_until: Cell::default(),
        }
    }

    /// Runs until it is dropped.
    pub async fn run(&self) {
        // The duties that a member gives up if a task keeps failing.
        let writing = &[&self.writing];
        let verifying = &[&self.verifying];
        let both = &[&self.writing, &self.verifying];

        let short = RETRY_PAUSE_MAX;
        let long = FULL_RETRY_PAUSE_MAX;
        tokio::join!(
            biased;
            self.repeat(&[], short, async || Ok(self.report())),
            self.repeat(&[], short, async || self.assign_duties().await),
            self.repeat(both, short, async || self.survey_if_due().await),
            self.repeat(writing, short, async || self.making_room(self.take_incremental_if_due().await).await),
            self.repeat(writing, long, async || self.making_room(self.take_full_if_due().await).await),
            self.repeat(&[], long, async || self.prune_if_due().await),
            self.repeat(verifying, short, async || self.verify_incrementals().await),
            self.repeat(verifying, long, async || self.verify_full_or_test_restore().await),
        );
    }

    /// Takes one step after another. A failure counts against `duties`, and is followed by a pause.
    async fn repeat(
        &self,
        duties: &[&Duty],
        pause_max: Duration,
        step: impl AsyncFn() -> StepResult,
    ) {
        let mut pause = Duration::ZERO;
        loop {
            let stepped = async {
                self.read_lineage().map_err(std::io::Error::from)?;
                step().await
            };
            match stepped.await {
                Ok(Step::Idle) => {}
                Ok(Step::Done) => pause = Duration::ZERO,
                Err(error) => {
                    pause = (2 * pause).clamp(RETRY_PAUSE_MIN, pause_max);
                    duties.iter().for_each(|duty| duty.note_failure());
                    self.note_failure(&error, pause);
                    self.runtime.pause(pause).await;
                }
            }
            self.runtime.pause(TICK).await;
        }
    }

    /// Reports a failure, after which its task rests for `pause`.
    fn note_failure(&self, error: &BackupError, pause: Duration) {
        let location = &self.settings.location;
        tracing::error!(%location, %error, "cannot list, take or verify backups");
        self.status.update(|figures| figures.failures += 1);

        // The report outlasts the pause, so that it does not flicker during the next attempt.
        let until = self.runtime.now() + pause + RETRY_PAUSE_MAX;
        self.failing_until.set(until.max(self.failing_until.get()));

        // Another directory may be there when the store answers again, as after a share was
        // unmounted. So list the directory before any further work.
        self.surveys.forget();
    }

    /// The lineage in the member's present state.
    fn lineage(&self) -> Rc<Lineage> {
        self.lineage_with_bytes().1
    }

    /// The lineage in the member's present state, encoded and decoded. If that cannot be read, it
    /// is the last one that could, and so no swap that expects it takes place.
    fn lineage_with_bytes(&self) -> (Bytes, Rc<Lineage>) {
        self.read_lineage().unwrap_or_else(|_| self.decoded.borrow().clone())
    }

    fn read_lineage(&self) -> Result<(Bytes, Rc<Lineage>), super::UnknownLineage> {
        let bytes = self.subject.lineage();
        let (cached_bytes, cached) = &mut *self.decoded.borrow_mut();
        if *cached_bytes != bytes {
            *cached = Rc::new(Lineage::decode(&bytes)?);
            cached_bytes.clone_from(&bytes);
        }
        Ok((bytes, Rc::clone(cached)))
    }

    /// Applies `change` to the cluster's lineage by compare-and-swap.
    ///
    /// A commit does not tell whether the swap took place. So this applies `change` again to the
    /// lineage that results, and returns only once that changes nothing. Thus `change` must be
    /// idempotent, and must check that its event still matters.
    async fn update(&self, change: impl Fn(&mut Lineage)) {
        let mut pause = TICK;
        loop {
            let (expected, old) = self.lineage_with_bytes();
            let mut new = Lineage::clone(&old);
            change(&mut new);
            if new == *old {
                return;
            }

            let command = self.subject.lineage_command(expected.clone(), new.encode());
            if let Err(error) = self.member.commit(command).await {
                tracing::debug!(%error, "cannot record the state of the backups; trying again");
            }

            // If any member's swap has taken place, go on at once. If none has, the cluster may be
            // out of reach, so back off.
            if self.lineage_with_bytes().0 == expected {
                self.runtime.pause(pause).await;
                pause = (2 * pause).min(RETRY_PAUSE_MAX);
            }
        }
    }

    /// The time since `unix_ms` by this member's clock; [`Duration::MAX`] if that is unknown. So a
    /// time from a clock that was far ahead cannot put off the next backup or restore test.
    fn age_of(&self, unix_ms: u64) -> Duration {
        let now_ms = self.member.unix_ms();
        if unix_ms > now_ms + CLOCK_SKEW_MS_MAX {
            return Duration::MAX;
        }
        Duration::from_millis(now_ms.saturating_sub(unix_ms))
    }

    /// Runs `work` on a thread that may block, as all requests to the repository do.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Repository) -> T + Send + 'static,
    ) -> T {
        let repository = self.repository.clone();
        self.runtime.compute(move || work(&repository)).await
    }
}
