//! Hands out the duties of writer and verifier, and reports the state of the backups.
//!
//! A member claims a vacant duty if it can use the directory, and gives it up after failures. The
//! leader takes a duty away from a member that it has lost. The leader also has the first claim to
//! be the writer, because it is the one member that is sure to have the newest state.
//!
//! Safety does not depend on there being one writer: a former writer's late upload holds a
//! committed state, and the lineage refuses to record it.

use std::cell::Cell;
use std::io;
use std::time::Duration;

use super::{Schedule, Step, StepResult};
use crate::backup::lineage::Holder;
use crate::backup::{Consensus, Lineage, Subject, TimelineId};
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
    abstains_until: Cell<Duration>,
    vacant_since: Cell<Option<Duration>>,
}

impl Duty {
    pub(super) fn note_failure(&self) {
        self.failures.set(self.failures.get().saturating_add(1));
    }

    pub(super) fn note_success(&self) {
        self.failures.set(0);
    }

    /// Notes who holds the duty at the time `now`.
    fn observe(&self, holder: Option<Holder>, own: u64, now: Duration) {
        let since = self.vacant_since.get().unwrap_or(now);
        self.vacant_since.set(holder.is_none().then_some(since));
        if holder.is_none_or(|holder| holder.member != own) {
            self.note_success();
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

    pub(super) async fn assign_duties(&self) -> StepResult {
        let (lineage, own, now) = (self.lineage(), self.member.member_id(), self.runtime.now());
        self.writing.observe(lineage.writer, own, now);
        self.verifying.observe(lineage.verifier, own, now);

        if lineage.timeline.is_some() {
            self.update(|lineage| self.assign(lineage)).await;
        } else if self.member.is_leader() {
            self.begin_timeline(&lineage, true).await?;
        }
        Ok(Step::Idle)
    }

    /// Replaces the timeline of `old` with a new one.
    pub(super) async fn begin_timeline(&self, old: &Lineage, keeps_parent: bool) -> io::Result<()> {
        let mut random = [0; 4];
        self.runtime.draw_secret(&mut random)?;
        let id =
            TimelineId { cluster: self.member.cluster_id(), number: u32::from_le_bytes(random) };
        let new = Lineage::begin(id, old.parent.filter(|_| keeps_parent), self.member.unix_ms());
        self.update(|lineage| {
            if lineage.timeline == old.timeline {
                lineage.clone_from(&new);
            }
        })
        .await;
        Ok(())
    }

    fn assign(&self, lineage: &mut Lineage) {
        let own = Holder { member: self.member.member_id(), term: self.member.term() };
        if self.member.is_leader() {
            let is_lost = |holder: &mut Holder| {
                holder.term < own.term || !self.member.is_connected(holder.member)
            };
            lineage.writer.take_if(is_lost);
            lineage.verifier.take_if(is_lost);
        }

        if self.holds(lineage.writer) && !self.may_remain_writer(lineage) {
            lineage.writer = None;
        }
        if lineage.writer.is_none() && self.may_become_writer(lineage) {
            lineage.writer = Some(own);
            self.may_begin_chain.set(!self.knows_chain(lineage));
        }

        let may_verify = self.may_verify(lineage);
        if self.holds(lineage.verifier) && !may_verify {
            lineage.verifier = None;
        }
        // Whoever is about to become the writer would have to resign at once.
        if lineage.verifier.is_none() && lineage.writer.is_some() && may_verify {
            lineage.verifier = Some(own);
        }
    }

    fn should_resign(&self, duty: &Duty) -> bool {
        let now = self.runtime.now();
        !self.member.is_alone() && (duty.abstains(now) || self.surveys.is_stuck(now))
    }

    /// A writer that restarts with another key or URL must not simply go on, or one mistyped flag
    /// would take the backups away from all other members.
    pub(super) fn may_remain_writer(&self, lineage: &Lineage) -> bool {
        if self.should_resign(&self.writing) {
            return false;
        }
        self.knows_chain(lineage) || self.may_begin_chain.get() || self.member.is_alone()
    }

    fn may_become_writer(&self, lineage: &Lineage) -> bool {
        if !self.surveys.has_succeeded() || self.should_resign(&self.writing) {
            return false;
        }
        if self.member.is_alone() {
            return true;
        }

        let vacant_for = self.writing.vacant_for(self.runtime.now());
        if !self.knows_chain(lineage) {
            return vacant_for >= NEW_CHAIN_DELAY;
        }
        self.member.is_leader() || vacant_for >= FOLLOWER_DELAY
    }

    fn may_verify(&self, lineage: &Lineage) -> bool {
        // A writer would find its own backups with its own key, whatever the others can.
        if self.holds(lineage.writer) && !self.member.is_alone() {
            return false;
        }
        if self.should_resign(&self.verifying) || !self.knows_chain(lineage) {
            return false;
        }
        self.holds(lineage.verifier) || self.surveys.has_succeeded()
    }

    /// Brings the member's figures up to date.
    pub(super) fn report(&self) -> Step {
        let (lineage, now) = (self.lineage(), self.runtime.now());
        let is_vacant = lineage.writer.is_none() && self.member.is_leader();
        let reports_lag = self.holds(lineage.writer) || is_vacant;
        let covered = self.uploads.covered(&lineage, reports_lag);

        // Without a backup that is known to restore, the ages are that of the timeline.
        let verified = lineage.verified.as_ref();
        let full = lineage.verified_full.as_ref().filter(|_| verified.is_some());
        let newest =
            full.map_or((lineage.since_ms, None), |full| (full.name.taken_ms, Some(full.bytes)));
        let age = |unix_ms| Duration::from_millis(self.member.unix_ms().saturating_sub(unix_ms));

        let has_wrong_key = !self.has_key(&lineage);
        let had_wrong_key = self.status.update(|figures| {
            if lineage.timeline.is_some() {
                figures.set_newest(newest, age(newest.0), now);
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
