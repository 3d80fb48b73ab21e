//! Keeps a task for each check that probes, and deregisters the instances that stay critical.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jangada_store::MemberApi;
use tokio::task::JoinSet;

use super::probes::{Outcome, Prober};
use super::{INTERVAL, pause_after};
use crate::error::Result;
use crate::member::{Caller, Consistency, Member, work};
use crate::state::catalog;
use crate::state::paths::{CHECKS, Kind};
use crate::state::records::{Check, Probe, Source, Status};
use crate::storage::{Span, Stored};

/// Within this time a new check is probed for the first time.
const FIRST_PROBE_WITHIN: Duration = Duration::from_millis(500);

/// If most probes fail, the fault is more likely the leader's network than theirs. So no probed
/// instance is deregistered then, since it would not register again by itself. That takes at least
/// this many failures, or a small cluster would never lose a dead instance.
const OUTAGE_FAILURES_MIN: usize = 3;

/// For how much longer such instances stay at most, so that dead ones cannot pile up.
const OUTAGE_MAX: Duration = Duration::from_secs(60 * 60);

/// What the leader knows of a check.
struct Known {
    check: Stored<Check>,
    /// Since when this leader has seen it critical.
    critical_since: Option<Duration>,
    /// Holds the task that probes, and aborts it when it is dropped.
    task: JoinSet<()>,
}

pub(crate) async fn probe<B: MemberApi>(member: Arc<Member<B>>) {
    let prober = Arc::new(Prober::new(Arc::clone(&member.settings)));
    loop {
        if let Some(term) = member.leads_in() {
            let (member, prober) = (Arc::clone(&member), Arc::clone(&prober));
            Schedule { member, prober, term, checks: BTreeMap::new() }.run().await;
        }
        member.api.pause(INTERVAL).await;
    }
}

/// The checks during one term of leadership.
struct Schedule<B> {
    member: Arc<Member<B>>,
    prober: Arc<Prober>,
    term: u64,
    /// By their paths.
    checks: BTreeMap<String, Known>,
}

impl<B: MemberApi> Schedule<B> {
    async fn run(mut self) {
        let (api, span, mut seen) = (self.member.api.clone(), Span::below(CHECKS), 0);
        while self.member.leads_in() == Some(self.term) {
            let (began, revision) = (api.now(), api.store().read().revision());
            let has_changed = seen == 0 || span.has_changed(&api.store().read(), seen);
            if !has_changed || self.read_changes(seen).await.is_ok() {
                seen = revision;
                self.deregister_the_dead().await;
            }
            api.pause(pause_after(api.now().saturating_sub(began))).await;
        }
    }

    /// Reads the checks that have changed after the revision `seen`, and forgets removed ones.
    async fn read_changes(&mut self, seen: i64) -> Result<()> {
        let list = work(move |txn| {
            let mut checks = Vec::new();
            for row in txn.list_keys(CHECKS)? {
                let path = row.path_after("");
                let changed =
                    if row.modify_index > seen { Some(txn.record::<Check>(&path)?) } else { None };
                checks.push((path, changed));
            }
            Ok(checks)
        });
        let listed = self.member.read(&Caller::MEMBER, &list).await?;
        let mut before = std::mem::take(&mut self.checks);
        for (path, changed) in listed {
            let old = before.remove(&path);
            let known = match changed {
                Some(check) => check.map(|check| self.update(old, check)),
                None => old,
            };
            self.checks.extend(known.map(|known| (path, known)));
        }
        Ok(())
    }

    fn update(&self, old: Option<Known>, check: Stored<Check>) -> Known {
        let old = old.filter(|old| old.check.create_index == check.create_index);
        let since = old.as_ref().and_then(|old| old.critical_since);
        let critical_since =
            (check.status == Status::Critical).then(|| since.unwrap_or(self.member.api.now()));
        if let Some(Known { task, .. }) = old.filter(|old| old.check.source == check.source) {
            return Known { check, critical_since, task };
        }
        let mut task = JoinSet::new();
        if let Source::Probe(probe) = &check.source {
            let (member, prober) = (Arc::clone(&self.member), Arc::clone(&self.prober));
            let (path, probe, is_new) = (check.path(), probe.clone(), check.output.is_empty());
            task.spawn(Probing { member, prober, term: self.term, path, probe }.run(is_new));
        }
        Known { check, critical_since, task }
    }

    async fn deregister_the_dead(&self) {
        let probed = || self.checks.values().filter(|known| !known.task.is_empty());
        let failing = probed().filter(|known| known.critical_since.is_some()).count();
        let is_outage = failing >= OUTAGE_FAILURES_MIN && 2 * failing > probed().count();
        for (path, Known { check, critical_since, task }) in &self.checks {
            let Some((since, after_ms)) = critical_since.zip(check.deregister_after_ms) else {
                continue;
            };
            let grace = if is_outage && !task.is_empty() { OUTAGE_MAX } else { Duration::ZERO };
            if check.service_id.is_empty()
                || self.member.api.now() < since + Duration::from_millis(after_ms) + grace
            {
                continue;
            }
            let (path, revision) = (path.clone(), check.modify_index);
            let remove = work(move |txn| {
                let check = txn.record::<Check>(&path)?.filter(|it| it.modify_index == revision);
                let Some(Check { node, service_id: id, .. }) = check.map(|it| it.value) else {
                    return Ok(false);
                };
                catalog::Change::RemoveIfExists { kind: Kind::Service, node, id }
                    .run(txn)
                    .map(|()| true)
            });
            match self.member.write(&Caller::MEMBER, &remove).await {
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

/// The task of one check.
struct Probing<B> {
    member: Arc<Member<B>>,
    prober: Arc<Prober>,
    term: u64,
    path: String,
    probe: Probe,
}

impl<B: MemberApi> Probing<B> {
    async fn run(self, is_new: bool) {
        let interval = Duration::from_millis(self.probe.interval_ms);
        // A new leader spreads its probes over their intervals.
        let spread = if is_new { FIRST_PROBE_WITHIN } else { interval };
        tokio::time::sleep(spread.mul_f64(fastrand::f64())).await;
        // Another member has accepted the check, so the fault is not the target's.
        while self.member.settings.check_networks.is_empty() {
            self.member
                .warn_of_frozen_health(&"it has no --consul-check-networks; give it the flag");
            tokio::time::sleep(interval).await;
        }
        let mut streak = Streak::new(&self.probe);
        loop {
            self.member.metrics.probes.increment();
            if let Some(Outcome { status, output }) = self.prober.run(&self.probe).await {
                streak.add(status);
                // After a failure, the next probe finds the same difference.
                let recorded = self.record(streak, output).await;
                recorded.unwrap_or_else(|error| self.member.warn_of_frozen_health(&error));
            }
            tokio::time::sleep(interval).await;
        }
    }

    /// Writes a result if it changes the status, or if it is the first and explains a failure.
    async fn record(&self, streak: Streak, output: String) -> Result<()> {
        let (path, source) = (self.path.clone(), Source::Probe(self.probe.clone()));
        let change = work(move |txn| {
            let Some(old) = txn.record::<Check>(&path)?.filter(|old| old.source == source) else {
                return Ok(false);
            };
            let status = streak.status_after(old.status);
            let explains =
                old.output.is_empty() && status != Status::Passing && status == streak.result;
            let is_news = status != old.status || explains;
            if is_news {
                catalog::save_check(txn, &Check { status, output: output.clone(), ..old.value })?;
            }
            Ok(is_news)
        });
        let caller = Caller::MEMBER;
        if !self.member.read(&caller, &change).await? {
            return Ok(());
        }
        // A leader that is cut off sees all its probes fail. It must not tell its successor so.
        self.member.catch_up(Consistency::Linearizable).await?;
        if self.member.leads_in() == Some(self.term) {
            self.member.write(&caller, &change).await?;
        }
        Ok(())
    }
}

/// A check's results in a row of the same kind, and how many it takes until its status follows. A
/// warning counts as a success, as in Consul.
#[derive(Clone, Copy)]
struct Streak {
    /// The last result.
    result: Status,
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

    fn add(&mut self, result: Status) {
        let goes_on = (result == Status::Critical) == (self.result == Status::Critical);
        self.length = if goes_on { self.length.saturating_add(1) } else { 1 };
        self.result = result;
    }

    /// The status that a check gets that has had `status`. A failure never improves it, or a new
    /// leader, which counts from zero, would turn a critical check into a warning.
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

    /// Each step is a result, and the status after it.
    fn check(mut status: Status, steps: &[(Status, Status)]) {
        let (until_passing, until_warning, until_critical) = (2, 1, 3);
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
