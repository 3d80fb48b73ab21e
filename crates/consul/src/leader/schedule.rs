//! Schedules the leader's probes, and deregisters the instances that stay critical.
//!
//! The leader keeps one task for each HTTP, TCP or gRPC check. The task probes, writes the status
//! if it has changed, sleeps for the check's interval, and repeats. For example, with an interval
//! of 10 s:
//!
//! - A client registers the check `ping`. Its first probe starts within half a second, because the
//!   instance usually gets no traffic until the check passes.
//! - Each further probe starts 10 s after the previous one has ended. While the status stays the
//!   same, nothing is written.
//! - A new leader takes over `ping` and a thousand other checks. It starts each at a random time
//!   within its 10 s, so that the probes do not all run at once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jangada_store::MemberApi;
use tokio::task::JoinSet;

use super::probes::{Outcome, Prober};
use super::{INTERVAL, pause_after};
use crate::error::Result;
use crate::member::{Consistency, Member, work};
use crate::state::catalog;
use crate::state::paths::{CHECKS, Kind};
use crate::state::records::{Check, Probe, Source, Status};
use crate::storage::{Span, Stored};

/// The longest delay before the first probe of a new check. It is short, because a new check is
/// critical by default, and so keeps its instance out of DNS.
const FIRST_PROBE_WITHIN: Duration = Duration::from_millis(500);

/// The fewest critical probed checks that count as an outage (see
/// [`Schedule::deregister_critical_instances`]). Without a minimum, one dead instance in a catalog
/// of one would count as an outage.
const OUTAGE_FAILURES_MIN: usize = 3;

/// The longest time by which an outage delays a deregistration, so that dead instances cannot pile
/// up.
const OUTAGE_MAX: Duration = Duration::from_secs(60 * 60);

/// A check, with the state that the leader keeps for it in memory.
struct TrackedCheck {
    check: Stored<Check>,
    /// Since when this leader has seen the check critical, or `None` if it is not critical.
    critical_since: Option<Duration>,
    /// The task that probes, which is aborted when this set is dropped. The set is empty for a
    /// check that is not probed.
    task: JoinSet<()>,
}

/// Runs a new [`Schedule`] for each term in which this member leads. Never returns.
pub(crate) async fn probe<B: MemberApi>(member: Arc<Member<B>>) {
    let prober = Arc::new(Prober::new(Arc::clone(&member.settings)));
    loop {
        if let Some(term) = member.leads_in() {
            let member = Arc::clone(&member);
            let prober = Arc::clone(&prober);
            Schedule { member, prober, term, checks: BTreeMap::new() }.run().await;
        }
        member.api.pause(INTERVAL).await;
    }
}

/// Tracks all checks during one term of leadership. Dropping it stops their probes.
struct Schedule<B> {
    member: Arc<Member<B>>,
    prober: Arc<Prober>,
    term: u64,
    /// The checks by their paths.
    checks: BTreeMap<String, TrackedCheck>,
}

impl<B: MemberApi> Schedule<B> {
    /// Follows the changes of checks and deregisters instances, until this member no longer leads
    /// in the schedule's term.
    async fn run(mut self) {
        let api = self.member.api.clone();
        let span = Span::below(CHECKS);
        let mut seen = 0;
        while self.member.leads_in() == Some(self.term) {
            let began = api.now();
            let revision = api.store().read().revision();
            let has_changed = seen == 0 || span.has_changed(&api.store().read(), seen);
            if !has_changed || self.read_changes(seen).await.is_ok() {
                seen = revision;
                self.deregister_critical_instances().await;
            }
            api.pause(pause_after(api.now().saturating_sub(began))).await;
        }
    }

    /// Reads the checks that have changed after the revision `seen`, and stops tracking those that
    /// were removed.
    async fn read_changes(&mut self, seen: i64) -> Result<()> {
        let list = work(move |txn| {
            let mut checks = Vec::new();
            for row in txn.list_keys(CHECKS)? {
                let path = row.path_after("");
                // `None` means unchanged, and `Some(None)` means changed but malformed.
                let changed =
                    if row.modify_index > seen { Some(txn.record::<Check>(&path)?) } else { None };
                checks.push((path, changed));
            }
            Ok(checks)
        });
        let listed = self.member.read(&self.member.itself, &list).await?;
        let mut before = std::mem::take(&mut self.checks);
        for (path, changed) in listed {
            let old = before.remove(&path);
            let tracked = match changed {
                Some(check) => check.map(|check| self.update(old, check)),
                None => old,
            };
            self.checks.extend(tracked.map(|tracked| (path, tracked)));
        }
        Ok(())
    }

    /// Returns the state for a new or changed check, given its previous state `old`.
    ///
    /// The probe task keeps running unless the check's source has changed. A check that was removed
    /// and registered again has a new create index, and inherits nothing.
    fn update(&self, old: Option<TrackedCheck>, check: Stored<Check>) -> TrackedCheck {
        let old = old.filter(|old| old.check.create_index == check.create_index);
        let since = old.as_ref().and_then(|old| old.critical_since);
        let critical_since =
            (check.status == Status::Critical).then(|| since.unwrap_or(self.member.api.now()));
        if let Some(TrackedCheck { task, .. }) = old.filter(|old| old.check.source == check.source)
        {
            return TrackedCheck { check, critical_since, task };
        }
        let mut task = JoinSet::new();
        if let Source::Probe(probe) = &check.source {
            let member = Arc::clone(&self.member);
            let prober = Arc::clone(&self.prober);
            let path = check.path();
            let probe = probe.clone();
            let is_new = check.output.is_empty();
            task.spawn(ProbeTask { member, prober, term: self.term, path, probe }.run(is_new));
        }
        TrackedCheck { check, critical_since, task }
    }

    /// Deregisters each instance that has a check which has been critical for longer than its
    /// `DeregisterCriticalServiceAfter`.
    ///
    /// If most probes fail, the fault is more likely in the leader's network than in the instances,
    /// and a healthy instance would not register again by itself. So during such an *outage*, a
    /// probed check gets [`OUTAGE_MAX`] of extra time.
    ///
    /// For example, ten instances have one probed check each, and a limit of one minute. If two
    /// checks turn critical, their instances go after that minute. If six do, their instances stay
    /// for 61 minutes, or until at most five checks are critical. TTL checks never get extra time.
    async fn deregister_critical_instances(&self) {
        let probed = || self.checks.values().filter(|tracked| !tracked.task.is_empty());
        let failing = probed().filter(|tracked| tracked.critical_since.is_some()).count();
        let is_outage = failing >= OUTAGE_FAILURES_MIN && 2 * failing > probed().count();
        for (path, TrackedCheck { check, critical_since, task }) in &self.checks {
            let Some((since, after_ms)) = critical_since.zip(check.deregister_after_ms) else {
                continue;
            };
            let grace = if is_outage && !task.is_empty() { OUTAGE_MAX } else { Duration::ZERO };
            if check.service_id.is_empty()
                || self.member.api.now() < since + Duration::from_millis(after_ms) + grace
            {
                continue;
            }
            let path = path.clone();
            let revision = check.modify_index;
            let remove = work(move |txn| {
                // The instance stays if its check has changed since the leader read it.
                let check =
                    txn.record::<Check>(&path)?.filter(|check| check.modify_index == revision);
                let Some(Check { node, service_id: id, .. }) = check.map(|check| check.value)
                else {
                    return Ok(false);
                };
                catalog::Change::RemoveIfExists { kind: Kind::Service, node, id }
                    .run(txn)
                    .map(|()| true)
            });
            match self.member.write(&self.member.itself, &remove).await {
                Ok((true, _)) => {
                    let Check { node, service_id, id, .. } = &check.value;
                    tracing::info!(
                        node,
                        service_id,
                        check = id,
                        "deregistered a critical instance"
                    );
                }
                Ok((false, _)) => {}
                Err(_) => return,
            }
        }
    }
}

/// The task that probes one check, during one term.
struct ProbeTask<B> {
    member: Arc<Member<B>>,
    prober: Arc<Prober>,
    term: u64,
    path: String,
    probe: Probe,
}

impl<B: MemberApi> ProbeTask<B> {
    /// Probes at the check's interval until the task is aborted. `is_new` says that the check has
    /// no output yet, so its first probe should come soon.
    async fn run(self, is_new: bool) {
        let interval = Duration::from_millis(self.probe.interval_ms);
        // A new leader spreads its probes over their intervals.
        let spread = if is_new { FIRST_PROBE_WITHIN } else { interval };
        tokio::time::sleep(spread.mul_f64(fastrand::f64())).await;
        // This leader may probe no network, although another member has accepted the check. The
        // fault is in the flags and not in the target, so the check keeps its status.
        while self.member.settings.check_networks.is_empty() {
            self.member
                .warn_of_failed_update(&"it has no --consul-check-networks; give it the flag");
            tokio::time::sleep(interval).await;
        }
        let mut streak = Streak::new(&self.probe);
        loop {
            self.member.metrics.probes.increment();
            if let Some(Outcome { status, output }) = self.prober.run(&self.probe).await {
                streak.add(status);
                // A failed write needs no retry, because the next probe finds the same difference.
                let recorded = self.record(streak, output).await;
                recorded.unwrap_or_else(|error| self.member.warn_of_failed_update(&error));
            }
            tokio::time::sleep(interval).await;
        }
    }

    /// Writes a probe's result if it changes the check's status. It also writes the first output of
    /// a check that is not passing, so that a new check shows why it stays critical.
    async fn record(&self, streak: Streak, output: String) -> Result<()> {
        let path = self.path.clone();
        let source = Source::Probe(self.probe.clone());
        let change = work(move |txn| {
            let Some(old) = txn.record::<Check>(&path)?.filter(|old| old.source == source) else {
                return Ok(false);
            };
            let status = streak.status_after(old.status);
            let is_first_output =
                old.output.is_empty() && status != Status::Passing && status == streak.result;
            let must_write = status != old.status || is_first_output;
            if must_write {
                catalog::save_check(txn, &Check { status, output: output.clone(), ..old.value })?;
            }
            Ok(must_write)
        });
        let caller = &self.member.itself;
        // Most probes change nothing. A local dry run finds that out without a read barrier.
        if !self.member.read(caller, &change).await? {
            return Ok(());
        }
        // A leader that is cut off sees all its probes fail, and must not forward those results to
        // its successor. So it first confirms that it still leads in the same term.
        self.member.catch_up(Consistency::Linearizable).await?;
        if self.member.leads_in() == Some(self.term) {
            self.member.write(caller, &change).await?;
        }
        Ok(())
    }
}

/// Counts a check's successes or failures in a row, so that its status changes only after enough of
/// them. A warning counts as a success, as in Consul.
///
/// For example, with `until_warning` 1 and `until_critical` 3, a passing check becomes a warning at
/// the first failure, and critical at the third in a row.
#[derive(Clone, Copy)]
struct Streak {
    /// The last result.
    result: Status,
    /// The number of successes, or of failures, in a row up to the last result.
    length: u32,
    until_passing: u32,
    until_warning: u32,
    until_critical: u32,
}

impl Streak {
    fn new(probe: &Probe) -> Streak {
        Streak {
            result: Status::Passing,
            length: 0,
            until_passing: probe.successes_before_passing,
            until_warning: probe.failures_before_warning,
            until_critical: probe.failures_before_critical,
        }
    }

    /// Extends the streak by `result`, or starts a new streak if success has turned into failure or
    /// back.
    fn add(&mut self, result: Status) {
        let continues = (result == Status::Critical) == (self.result == Status::Critical);
        self.length = if continues { self.length.saturating_add(1) } else { 1 };
        self.result = result;
    }

    /// Returns the new status of a check whose stored status is `status`.
    ///
    /// A failure never improves the status. Otherwise a new leader, which counts failures from
    /// zero, would turn a critical check into a warning.
    fn status_after(self, status: Status) -> Status {
        match self.result {
            Status::Critical if self.length >= self.until_critical => Status::Critical,
            Status::Critical if self.length >= self.until_warning => status.max(Status::Warning),
            Status::Passing | Status::Warning if self.length >= self.until_passing => self.result,
            _ => status,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Status::{Critical, Passing, Warning};
    use super::*;

    /// Feeds results to a check that starts at `status`. Each step has a probe's result, and the
    /// status that is expected after it.
    fn check(mut status: Status, steps: &[(Status, Status)]) {
        let until_passing = 2;
        let until_warning = 1;
        let until_critical = 3;
        let mut streak =
            Streak { result: Passing, length: 0, until_passing, until_warning, until_critical };
        for (at, (result, expect)) in steps.iter().enumerate() {
            streak.add(*result);
            status = streak.status_after(status);
            assert_eq!(status, *expect, "step {at}");
        }
    }

    #[test]
    fn the_status_follows_only_enough_results_in_a_row() {
        check(Passing, &[(Critical, Warning), (Critical, Warning), (Critical, Critical)]);
        check(
            Critical,
            &[(Passing, Critical), (Critical, Critical), (Passing, Critical), (Passing, Passing)],
        );
    }

    #[test]
    fn the_first_failure_under_a_new_leader_leaves_a_check_critical() {
        check(Critical, &[(Critical, Critical)]);
    }
}
