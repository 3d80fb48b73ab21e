//! Hands out the duties of writer and verifier, and reports the state of the backups.
//!
//! A member claims a vacant duty if it can use the directory, and gives it up after failures. The
//! leader takes a duty away from a member that it has lost. The leader also has the first claim to
//! be the writer, because it is the one member that is sure to have the newest state.
//!
//! The holders are recorded in the *lineage*, the replicated record of the cluster's backups. A
//! *chain* is a full backup with the incremental backups that continue it, and a member *knows* the
//! chain if it finds that full backup and has its key. A *survey* is a listing of the directory.
//!
//! Safety does not depend on there being one writer: a former writer's late upload holds a
//! committed state, and the lineage refuses to record it.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use super::{Schedule, Step, StepResult};
use crate::backup::lineage::Holder;
use crate::backup::{Consensus, Lineage, Subject, TimelineId, TimelinePosition};
use crate::runtime::Runtime;

/// After so many failures without a success, a member lets another one try.
const FAILURES_MAX: u32 = 2;

/// For how long a follower leaves it to the leader to become the writer.
const FOLLOWER_DELAY: Duration = Duration::from_secs(3);

/// For how long a member that would have to begin a new chain, with another key or in another
/// directory, leaves it to those that can continue the present one.
const NEW_CHAIN_DELAY: Duration = Duration::from_secs(15);

/// For how long a member does not claim a duty that it has given up. Followers get their turn.
const ABSTENTION: Duration = Duration::from_secs(5);

/// A member's own view of one duty.
#[derive(Default)]
pub(super) struct Duty {
    /// The failures since the member's last success in it, or since its claim.
    failures: Cell<u32>,
    /// Until then, the member gives the duty up and does not claim it, because of its failures.
    abstains_until: Cell<Duration>,
    /// Since when the member has seen nobody hold the duty; `None` while somebody does.
    vacant_since: Cell<Option<Duration>>,
}

impl Duty {
    pub(super) fn note_failure(&self) {
        self.failures.set(self.failures.get().saturating_add(1));
    }

    pub(super) fn note_success(&self) {
        self.failures.set(0);
    }

    /// Notes who holds the duty at the time `now`. `own` is this member's ID.
    fn observe(&self, holder: Option<Holder>, own: u64, now: Duration) {
        if holder.is_some() {
            self.vacant_since.set(None);
        } else if self.vacant_since.get().is_none() {
            self.vacant_since.set(Some(now));
        }

        // Failures count only while this member holds the duty, so each claim begins with none.
        let is_own = holder.is_some_and(|holder| holder.member == own);
        if !is_own {
            self.failures.set(0);
        } else if self.failures.get() >= FAILURES_MAX {
            self.abstains_until.set(now + ABSTENTION);
        }
    }

    fn abstains(&self, now: Duration) -> bool {
        now < self.abstains_until.get()
    }

    fn vacant_for(&self, now: Duration) -> Duration {
        self.vacant_since.get().map_or(Duration::ZERO, |since| now - since)
    }
}

impl<C: Consensus, S: Subject, R: Runtime> Schedule<C, S, R> {
    /// Whether this member is `holder`.
    pub(super) fn holds(&self, holder: Option<Holder>) -> bool {
        holder.is_some_and(|holder| holder.member == self.member.member_id())
    }

    /// Claims and gives up duties. If the cluster has no timeline yet, its leader begins one.
    pub(super) async fn assign_duties(&self) -> StepResult {
        let lineage = self.lineage();
        let own = self.member.member_id();
        let now = self.runtime.now();
        self.writing.observe(lineage.writer, own, now);
        self.verifying.observe(lineage.verifier, own, now);

        if lineage.timeline.is_some() {
            self.update(|lineage| self.assign(lineage)).await;
        } else if self.member.is_leader() {
            self.begin_timeline(&lineage, lineage.parent).await?;
        }
        Ok(Step::Idle)
    }

    /// Replaces the timeline of `old` with a new one that descends from `parent`, unless another
    /// member has replaced it first.
    pub(super) async fn begin_timeline(
        &self,
        old: &Lineage,
        parent: Option<TimelinePosition>,
    ) -> io::Result<()> {
        let mut random = [0; 4];
        self.runtime.draw_secret(&mut random)?;
        let id =
            TimelineId { cluster: self.member.cluster_id(), number: u32::from_le_bytes(random) };
        let since_ms = self.member.unix_ms();

        self.update(|lineage| {
            if lineage.timeline == old.timeline {
                *lineage = lineage.begin(id, parent, since_ms);
            }
        })
        .await;
        Ok(())
    }

    /// Makes the changes to the holders of both duties that are up to this member. The caller
    /// commits the result by compare-and-swap, and calls this again until it changes nothing.
    fn assign(&self, lineage: &mut Lineage) {
        let own = Holder { member: self.member.member_id(), term: self.member.term() };

        // A member that is down cannot resign. So the leader frees the duties of members to which
        // it has no connection. It also frees all that were claimed in an earlier term, which gives
        // each new leader its first claim.
        if self.member.is_leader() {
            let is_lost =
                |holder: Holder| holder.term < own.term || !self.member.is_connected(holder.member);
            if lineage.writer.is_some_and(is_lost) {
                lineage.writer = None;
            }
            if lineage.verifier.is_some_and(is_lost) {
                lineage.verifier = None;
            }
        }

        // Resign as the writer, or claim that duty.
        if self.holds(lineage.writer) && !self.may_remain_writer(lineage) {
            lineage.writer = None;
        }
        if lineage.writer.is_none() && self.may_become_writer(lineage) {
            lineage.writer = Some(own);
            // A member that claims without knowing the chain has let the others go first, so it
            // need not resign for that. The flag is only in memory, and a restart clears it.
            self.may_begin_chain.set(!self.knows_chain(lineage));
        }

        // The same for the verifier. Nobody claims that duty before there is a writer, because a
        // verifier that then became the writer would have to resign at once.
        let may_verify = self.may_verify(lineage);
        if self.holds(lineage.verifier) && !may_verify {
            lineage.verifier = None;
        }
        if lineage.verifier.is_none() && lineage.writer.is_some() && may_verify {
            lineage.verifier = Some(own);
        }
    }

    /// Whether this member should leave `duty` to another one, because its work keeps failing or
    /// its listing hangs. A cluster's only member has nobody to leave it to.
    fn should_resign(&self, duty: &Duty) -> bool {
        let now = self.runtime.now();
        !self.member.is_alone() && (duty.abstains(now) || self.surveys.is_stuck(now))
    }

    /// Whether this member, which is the writer, may go on as that.
    pub(super) fn may_remain_writer(&self, lineage: &Lineage) -> bool {
        if self.should_resign(&self.writing) {
            return false;
        }
        if self.knows_chain(lineage) {
            return true;
        }

        // A writer that restarts with another key or URL must not simply begin a new chain, or one
        // mistyped flag would take the backups away from all other members. It may do so only if
        // the others have had their chance to continue the chain, or if there are none.
        self.may_begin_chain.get() || self.member.is_alone()
    }

    /// Whether this member may claim the vacant duty of the writer.
    fn may_become_writer(&self, lineage: &Lineage) -> bool {
        // A member that cannot use the directory would only keep the duty from one that can.
        if !self.surveys.has_succeeded() || self.should_resign(&self.writing) {
            return false;
        }
        if self.member.is_alone() {
            return true;
        }

        // The leader may claim at once, then the followers, and last of all any member that would
        // have to begin a new chain.
        let vacant_for = self.writing.vacant_for(self.runtime.now());
        if !self.knows_chain(lineage) {
            return vacant_for >= NEW_CHAIN_DELAY;
        }
        self.member.is_leader() || vacant_for >= FOLLOWER_DELAY
    }

    /// Whether this member may be the verifier, or claim that duty.
    fn may_verify(&self, lineage: &Lineage) -> bool {
        // A writer would find its own backups with its own key, which does not show that any other
        // member could restore them.
        if self.holds(lineage.writer) && !self.member.is_alone() {
            return false;
        }
        if self.should_resign(&self.verifying) || !self.knows_chain(lineage) {
            return false;
        }

        // A claim needs a successful survey. The holder needs none, because each failure voids the
        // last survey, and a single failure is no reason to resign.
        self.holds(lineage.verifier) || self.surveys.has_succeeded()
    }

    /// Brings the member's figures up to date.
    pub(super) fn report(&self) -> Step {
        let lineage = self.lineage();
        let now = self.runtime.now();

        // Only the writer knows how much the backups lack. While there is none, the leader reports
        // an estimate, so that the lag does not vanish just when it grows.
        let stands_in = lineage.writer.is_none() && self.member.is_leader();
        let reports_lag = self.holds(lineage.writer) || stands_in;
        let covered = self.uploads.update_covered(&lineage, reports_lag);

        // Without a backup that is known to restore, the age is that of the timeline.
        let verified = lineage.verified.as_ref();
        let (taken_ms, bytes) = match &lineage.verified_full {
            Some(full) if verified.is_some() => (full.name.taken_ms, Some(full.bytes)),
            _ => (lineage.since_ms, None),
        };
        let age = |unix_ms| Duration::from_millis(self.member.unix_ms().saturating_sub(unix_ms));

        let has_wrong_key = !self.has_key(&lineage);
        let had_wrong_key = self.status.update(|figures| {
            if lineage.timeline.is_some() {
                figures.set_newest(taken_ms, bytes, age(taken_ms), now);
            }
            figures.verified = verified.map(|last| (last.name.revision, age(last.name.taken_ms)));
            figures.restore_test = lineage.restore_test.map(|test| (test.outcome, age(test.at_ms)));
            figures.covered = covered;
            figures.reports_lag = reports_lag;
            figures.is_damaged = lineage.is_damaged();
            figures.is_failing = now < self.failing_until.get();
            std::mem::replace(&mut figures.has_wrong_key, has_wrong_key)
        });

        if has_wrong_key && !had_wrong_key {
            tracing::error!(
                "this member's key does not fit the cluster's backups, so it could not restore \
                 them; give all members the same --backup-key-file"
            );
        }
        Step::Idle
    }
}
