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
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use jangada_store::MemberApi;

use super::repeated_probes::{self, CallLeader, RepeatedProbes};
use super::{INTERVAL, pause_after};
use crate::checks::{FIRST_PROBE_WITHIN, Outcome, Pace, Prober, Runner, Streak, Task};
use crate::error::Result;
use crate::member::{Consistency, Member, Warnings, work};
use crate::state::paths::CHECKS;
use crate::state::records::{Check, Probe, Source, Status};
use crate::state::{catalog, removals};
use crate::storage::{Span, Stored};

/// The shortest interval between the probes of a removed instance. Most never return.
const REMOVED_INTERVAL_MIN: Duration = Duration::from_secs(5);

/// A check, with the state that the leader keeps for it in memory.
struct TrackedCheck {
    check: Stored<Check>,
    /// Since when this leader has seen the check critical, or `None` if it is not critical.
    critical_since: Option<Duration>,
    /// The task that probes, if the check has a probe.
    task: Option<Task>,
}

/// What the probes of a member share.
struct Probing<B> {
    runner: Arc<Runner<B>>,
    repeated_probes: Arc<RepeatedProbes>,
    overruled: Warnings,
}

/// Runs a new [`Schedule`] for each term in which this member leads, and repeats the leader's
/// failed probes in the others. Never returns.
pub(crate) async fn probe<B: MemberApi>(
    member: Arc<Member<B>>,
    repeated_probes: Arc<RepeatedProbes>,
    prober: Arc<dyn Prober>,
    call_leader: CallLeader,
) {
    let runner = Arc::new(Runner::new(member.api.clone(), prober, Arc::clone(&member.metrics)));
    let probing = Arc::new(Probing { runner, repeated_probes, overruled: Warnings::default() });
    let lead = async {
        loop {
            if let Some(term) = member.leads_in() {
                let (member, probing) = (Arc::clone(&member), Arc::clone(&probing));
                Schedule { member, probing, term, checks: BTreeMap::new() }.run().await;
            }
            member.api.pause(INTERVAL).await;
        }
    };
    tokio::join!(lead, repeated_probes::repeat_for_leader(&member, &probing.runner, call_leader));
}

/// Tracks all checks during one term of leadership. Dropping it stops their probes.
struct Schedule<B> {
    member: Arc<Member<B>>,
    probing: Arc<Probing<B>>,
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
                self.remove_overdue().await;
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
    /// or has come back inherits nothing.
    fn update(&self, old: Option<TrackedCheck>, check: Stored<Check>) -> TrackedCheck {
        let old = old.filter(|old| {
            (old.check.create_index, old.check.removed_ms) == (check.create_index, check.removed_ms)
        });
        let since = old.as_ref().and_then(|old| old.critical_since);
        let critical_since =
            (check.status == Status::Critical).then(|| since.unwrap_or(self.member.api.now()));
        if let Some(TrackedCheck { task, .. }) = old.filter(|old| old.check.source == check.source)
        {
            return TrackedCheck { check, critical_since, task };
        }
        let mut task = None;
        if let Source::Probe(probe) = &check.source {
            let (member, probing) = (Arc::clone(&self.member), Arc::clone(&self.probing));
            let (path, owner, probe) = (check.path(), check.owner_of_probes(), probe.clone());
            let least = check.removed_ms.map_or(Duration::ZERO, |_| REMOVED_INTERVAL_MIN);
            let interval = probe.interval().max(least);
            // A new leader spreads its probes over their intervals.
            let spread = if check.output.is_empty() { FIRST_PROBE_WITHIN } else { interval };
            let probes = ProbeTask { member, probing, term: self.term, path, owner, probe };
            task = Some(self.probing.runner.spawn(probes.run(spread, interval)));
        }
        TrackedCheck { check, critical_since, task }
    }

    /// Removes each instance that has a check which has been critical for longer than its
    /// `DeregisterCriticalServiceAfter`, and each node whose agent is long gone. Deletes the
    /// removed instances that have not returned in time.
    async fn remove_overdue(&self) {
        let (now, time_ms) = (self.member.api.now(), self.member.api.time_ms());
        for (path, TrackedCheck { check, critical_since, .. }) in &self.checks {
            let is_lease = matches!(check.source, Source::Lease { .. });
            let is_due = match (check.removed_ms, critical_since.zip(check.deregister_after_ms)) {
                (Some(at_ms), _) => {
                    Duration::from_millis(time_ms.saturating_sub(at_ms)) >= removals::RETURN_WITHIN
                }
                (None, Some((since, after_ms))) => now >= since + Duration::from_millis(after_ms),
                (None, None) => false,
            };
            if !is_due || check.service_id.is_empty() && !is_lease {
                continue;
            }
            let (path, revision) = (path.clone(), check.modify_index);
            let remove = work(move |txn| {
                // Everything stays if the check has changed since the leader read it.
                let check =
                    txn.record::<Check>(&path)?.filter(|check| check.modify_index == revision);
                let Some(check) = check else { return Ok(false) };
                txn.use_reserve_for(check.payer());
                match is_lease {
                    true => catalog::Change::RemoveNode(check.value.node).run(txn)?,
                    false => removals::remove(txn, &check)?,
                }
                Ok(true)
            });
            let Check { node, service_id, id, removed_ms, .. } = &check.value;
            match self.member.write(&self.member.itself, &remove).await {
                Ok((true, _)) if removed_ms.is_none() => {
                    tracing::info!(
                        node,
                        service_id,
                        check = id,
                        "deregistered what stays critical"
                    );
                }
                Ok(_) => {}
                Err(_) => return,
            }
        }
    }
}

/// The task that probes one check, during one term.
struct ProbeTask<B> {
    member: Arc<Member<B>>,
    probing: Arc<Probing<B>>,
    term: u64,
    path: String,
    /// The party in whose turns the probes run.
    owner: String,
    probe: Probe,
}

impl<B: MemberApi> ProbeTask<B> {
    /// Probes at `interval` until the task is aborted, beginning at some time within `spread`.
    async fn run(self, spread: Duration, interval: Duration) {
        self.probing.runner.spread_over(spread).await;
        // This leader may probe no network, although another member has accepted the check. The
        // fault is in the flags and not in the target, so the check keeps its status.
        while self.member.settings.check_networks.is_empty() {
            self.member
                .warn_of_failed_update(&"it has no --consul-check-networks; give it the flag");
            self.member.api.pause(interval).await;
        }
        let (mut streak, mut pace) = (Streak::new(&self.probe), Pace::Quick);
        loop {
            if let Some(Outcome { status, output }) =
                Box::pin(self.confirmed_outcome(&mut pace)).await
            {
                streak.add(status);
                // A failed write needs no retry, because the next probe finds the same difference.
                let recorded = Box::pin(self.record(streak, output)).await;
                recorded.unwrap_or_else(|error| self.member.warn_of_failed_update(&error));
            }
            self.member.api.pause(interval).await;
        }
    }

    /// Probes, and asks the followers to repeat a probe that fails. They are also asked halfway to
    /// the timeout, or a dead host would take two timeouts to fail.
    async fn confirmed_outcome(&self, pace: &mut Pace) -> Option<Outcome> {
        let api = &self.member.api;
        let timeout = self.probe.timeout();
        let mut probing = pin!(self.probing.runner.run(&self.owner, &self.probe, pace));
        let mut asking = pin!(self.probing.repeated_probes.ask(api, &self.path, timeout));

        // The followers hear of the probe only once `asking` is first polled.
        let own = match api.within(timeout / 2, &mut probing).await {
            Some(own) => own,
            None => tokio::select! {
                biased;
                own = &mut probing => own,
                success = &mut asking => return match success {
                    Some(success) => Some(self.overruled_by(success)),
                    None => probing.await,
                },
            },
        };
        if own.as_ref().is_some_and(|own| own.status != Status::Critical) {
            return own;
        }

        match asking.await {
            Some(success) => Some(self.overruled_by(success)),
            None => own,
        }
    }

    fn overruled_by(&self, success: Outcome) -> Outcome {
        self.member.metrics.overruled_probes.increment();
        if self.probing.overruled.is_due(self.member.api.now()) {
            tracing::warn!(
                probe = %self.probe,
                "another member reaches a service, and this leader does not; check its routes"
            );
        }
        success
    }

    /// Writes a probe's result if it changes the check.
    async fn record(&self, streak: Streak, output: String) -> Result<()> {
        let path = self.path.clone();
        let source = Source::Probe(self.probe.clone());
        let change = work(move |txn| {
            let Some(old) = txn.record::<Check>(&path)?.filter(|old| old.source == source) else {
                return Ok(false);
            };
            let Some(check) = streak.update(&old, &output) else { return Ok(false) };
            txn.use_reserve_for(check.payer());
            catalog::save_check(txn, &check).map(|()| true)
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
