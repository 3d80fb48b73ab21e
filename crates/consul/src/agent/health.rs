//! Runs the checks of an agent's host: their probes, their TTLs, and the removal of the instances
//! that stay critical.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use jangada_ops::Runtime;

use super::registry::Entry;
use super::{Agent, State};
use crate::checks::{FIRST_PROBE_WITHIN, Pace, Streak, Task};
use crate::state::records::{Check, Probe, Source, Status};
use crate::state::removals::{RETURN_WITHIN, allows_return, leads_to_removal};

/// How often the agent looks at its timers, and so how late a TTL may end.
const TICK: Duration = Duration::from_millis(500);

/// What the agent knows of a check only in memory.
#[derive(Default)]
pub(super) struct Running {
    /// The definition for which the task and the TTL were started.
    source: Source,
    task: Option<Task>,
    heard_at: Duration,
    critical_since: Option<Duration>,
    /// Whether the check's status is still the one from before the agent's start.
    is_restored: bool,
}

impl Running {
    pub(super) fn restored() -> Running {
        Running { is_restored: true, ..Running::default() }
    }

    /// Records a heartbeat, or the result of a probe.
    pub(super) fn hear(&mut self, now: Duration) {
        self.heard_at = now;
        self.is_restored = false;
    }
}

impl<R: Runtime> Agent<R> {
    pub(super) async fn keep_time(self: &Arc<Self>) -> Infallible {
        loop {
            self.runtime.pause(TICK).await;
            self.tick(&mut self.state());
            if self.is_cut_off() {
                self.cut_off.notify_waiters();
            }
        }
    }

    /// Starts and stops probes as the registry says, and acts on the timers that have run out.
    pub(super) fn tick(self: &Arc<Self>, state: &mut State) {
        let now = self.runtime.now();

        // What stays in `before` belongs to checks that are gone. Dropping it stops their probes.
        let mut before = std::mem::take(&mut state.running);
        for check in state.registry.checks() {
            let (id, mut running) = before
                .remove_entry(&check.id)
                .unwrap_or_else(|| (check.id.clone(), Running::default()));
            if running.source != check.source {
                running.source = check.source.clone();
                running.heard_at = now;
                running.task = None;
                if let Source::Probe(probe) = &check.source {
                    let probing = Arc::clone(self).keep_probing(
                        id.clone(),
                        check.owner_of_probes(),
                        probe.clone(),
                    );
                    running.task = Some(self.runner.spawn(probing));
                }
            }
            if !leads_to_removal(check) {
                running.critical_since = None;
            } else if running.critical_since.is_none() {
                running.critical_since = Some(now);
            }
            state.running.insert(id, running);
        }

        self.fail_if(state, "TTL expired", |Running { source, heard_at, .. }| {
            let Source::Ttl { ttl_ms } = source else { return false };
            *heard_at + Duration::from_millis(*ttl_ms) <= now
        });
        self.remove_or_bring_back(state, now);
    }

    /// Fails the checks whose status is older than the agent's start. The agent has been away for
    /// longer than its lease, so the host may have restarted too.
    pub(super) fn distrust_restored(&self, state: &mut State) {
        self.fail_if(state, "No result since the agent has started", |running| running.is_restored);
    }

    fn fail_if(&self, state: &mut State, output: &str, is_due: impl Fn(&Running) -> bool) {
        let fails = |check: &&Check| {
            check.status != Status::Critical && state.running.get(&check.id).is_some_and(&is_due)
        };
        for check in Vec::from_iter(state.registry.checks().filter(fails).cloned()) {
            self.record(
                state,
                Check { status: Status::Critical, output: output.to_owned(), ..check },
            );
        }
    }

    /// Removes the instances that have been critical for too long, brings back those that have
    /// recovered, and deletes those that have not returned in time. The rules are the same as for
    /// [the leader](crate::state::removals).
    fn remove_or_bring_back(&self, state: &mut State, now: Duration) {
        // For how long a check has been critical beyond its limit, if it has reached that.
        let overdue = |check: &Check| {
            let since = state.running.get(&check.id)?.critical_since?;
            now.checked_sub(since + Duration::from_millis(check.deregister_after_ms?))
        };

        let is_lost = |check: &Check| {
            overdue(check).is_some_and(|time| time > RETURN_WITHIN || !allows_return(check))
        };

        let mut changes = Vec::new();
        for (id, entry) in
            state.registry.entries().iter().filter(|(_, entry)| entry.unit.instance.is_some())
        {
            let overdue = entry.unit.checks.values().filter_map(overdue).max();
            // Timers start anew after a restart, which must not bring back a critical instance.
            let stays_removed =
                entry.is_removed && entry.unit.checks.values().any(leads_to_removal);
            let is_removed = overdue.is_some() || stays_removed;
            // An instance from a file is kept, because no program would register it again.
            let is_given_up =
                entry.unit.checks.values().any(is_lost) && !state.registry.is_from_file(id);
            if is_given_up {
                tracing::info!(service_id = id.1, "deleted a critical instance");
                changes.push((id.clone(), Entry::default()));
            } else if is_removed != entry.is_removed {
                let what = if is_removed { "deregistered a critical" } else { "brought back an" };
                tracing::info!(service_id = id.1, "{what} instance");
                let mut entry = Entry::clone(entry);
                entry.is_removed = is_removed;
                changes.push((id.clone(), entry));
            }
        }

        for (id, entry) in changes {
            state.registry.put(id, entry);
            self.changed(state);
        }
    }

    async fn keep_probing(self: Arc<Self>, id: String, owner: String, probe: Probe) {
        self.runner.spread_over(FIRST_PROBE_WITHIN).await;
        let mut streak = Streak::new(&probe);
        let mut pace = Pace::Quick;
        loop {
            if let Some(outcome) = self.runner.run(&owner, &probe, &mut pace).await {
                streak.add(outcome.status);
                let state = &mut *self.state();
                if let Some(running) = state.running.get_mut(&id) {
                    running.hear(self.runtime.now());
                }
                if let Ok(old) = state.registry.check(&id)
                    && let Some(check) = streak.update(old, &outcome.output)
                {
                    self.record(state, check);
                }
            }
            self.runtime.pause(probe.interval()).await;
        }
    }

    fn record(&self, state: &mut State, check: Check) {
        tracing::info!(check = check.id, status = check.status.name(), "a check has a new result");
        let (id, entry) = state.registry.with_check(check);
        state.registry.put(id, entry);
        self.changed(state);
    }
}
