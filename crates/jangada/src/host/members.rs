//! The hosted members of one event thread, and the iteration that steps them.
//!
//! An iteration takes the thread's events, steps the members that have events or whose deadline has
//! come, and emits their output together.
//!
//! Most members are idle most of the time and see only heartbeats, for which a full step would be
//! wasteful. So heartbeats, their responses and timers take the *fast path*, also called a *quiet
//! step*: the consensus module handles them at once, and the host skips the rest of the step unless
//! something else has happened.
//!
//! For example, the idle group G is led from host 1. When the leader's deadline comes, a quiet step
//! sends its heartbeats. On host 2, a quiet step answers the heartbeat and postpones the follower's
//! deadline, and neither member enters the queue. But if the follower is already queued, say with
//! an append, the heartbeat waits behind that append for the full step.
//!
//! A panic in a step fails only that member. The effects that the member has already produced still
//! happen, as they would if its process had crashed at that point.
//!
//! Invariants:
//! 1. A running member that has events is in the queue.
//! 2. An iteration gives a member one full step at most, and ends after [`STEPS_MAX`] of them or
//!    [`WRITE_BYTES_MAX`]. The members that are left keep their places in the queue.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use jangada_raft::{Message, NodeId};

use super::contract::{GroupsStart, HostIo};
use super::erased::{QuietStep, RootMember, Stepped};
use super::factory::{Contents, Factory};
use super::goal::Goal;
use super::jobs::{Jobs, describe_panic};
use super::lifecycle::Tombstone;
use super::mailbox::Note;
use super::output::{Deferred, HostedIo, Outbox};
use super::peers::{Link, LogHealth};
use super::schedule::Schedule;
use super::shared::SharedHost;
use super::table::{AfterClosing, Key, Stage, Table};
use crate::handle::Inbox;
use crate::log::requests::{LogResponse, Origin};
use crate::machine::versions::FEATURE_LEVEL_MIN;
use crate::member::{
    Budgets, Event, GroupId, Now, Options, PingResults, Place, StartError, StopReason,
};

/// Limits the full steps in one iteration. This many steps take a millisecond or two, during which
/// heartbeats and the root member wait, and are enough to share the cost of a write to the log.
const STEPS_MAX: usize = 256;

/// Ends an iteration once its write has this many bytes, which a disk writes in a few milliseconds.
const WRITE_BYTES_MAX: usize = 4 << 20;

/// The longest time between two reviews of all members, and between two reports to other hosts.
const REVIEW_INTERVAL_US_MAX: u64 = 1_000_000;

/// The number of reviews without a full step after which a member shrinks its buffers. The second
/// review is the first at which the member has been idle for a whole interval.
const IDLE_REVIEWS: u8 = 2;

/// The hosted members of one event thread. Times are monotonic microseconds.
pub(super) struct Members {
    /// The number of this event thread. The first thread is 0.
    pub(super) thread: usize,
    pub(super) shared: Arc<SharedHost>,
    pub(super) factory: Factory,
    /// The options of all hosted members, which are taken from the root member.
    pub(super) options: Options,
    /// The budgets that the hosted members of all threads share.
    pub(super) budgets: Arc<Budgets>,
    /// What the root member's pings have found, which the hosted members read.
    pub(super) ping_results: Arc<PingResults>,
    pub(super) balances_leaders: bool,
    pub(super) uses_fast_path: bool,
    /// Whether the host calls the inspection methods of [`HostIo`].
    pub(super) is_inspected: bool,

    /// The time of the present iteration.
    pub(super) now: Now,
    /// When [`Members::tick`] is due next.
    tick_us: u64,
    /// When [`Members::review`] is due next.
    review_us: u64,
    /// The number of reviews so far.
    pub(super) reviews: u64,
    /// For how many reviews in a row some group has had no quorum. Only the first thread counts.
    pub(super) reviews_without_quorum: u64,

    pub(super) table: Table,
    pub(super) schedule: Schedule,
    /// The last removed member of each group that has left this host.
    pub(super) tombstones: BTreeMap<GroupId, Tombstone>,
    /// The members that wait for the new group of a split.
    pub(super) splitting: BTreeSet<Key>,
    pub(super) jobs: Jobs,
    /// The operations in progress, by group.
    pub(super) goals: BTreeMap<GroupId, Vec<Box<dyn Goal>>>,
    /// The groups whose goals must be advanced.
    pub(super) due_goals: BTreeSet<GroupId>,

    /// The hosts whose messages are accepted, with their incarnation IDs, ordered by host ID. Only
    /// the first thread fills this list.
    pub(super) trusted: Vec<(NodeId, u64)>,
    /// The last known state of the other hosts, by host ID.
    pub(super) links: BTreeMap<NodeId, Link>,
    pub(super) log: LogHealth,
    /// The encoded versions that all hosts have supported: see `upgrades`.
    pub(super) agreed_level: u16,
    /// Whether the root group's applied membership lists this host. Only the first thread knows.
    pub(super) is_listed: bool,

    pub(super) out: Outbox,
    /// The effects that wait for the end of the current member's step. The vector is empty between
    /// steps, and is kept to save allocations.
    deferred: Vec<Deferred>,
    /// Whether the watchers of [`SharedHost`] must be told at the end of the iteration.
    pub(super) should_notify: bool,
    /// Set once the host closes: the members that have yet to save their states.
    pub(super) closing: Option<BTreeSet<Key>>,
}

impl Members {
    /// Creates the `Members` of each event thread, and begins to open the members that the log
    /// holds.
    pub(super) fn start(
        shared: &Arc<SharedHost>,
        root: &dyn RootMember,
        groups: GroupsStart,
    ) -> Result<impl Iterator<Item = Members> + use<>, StartError> {
        let GroupsStart { factory, found, event_threads, balances_leaders, .. } = groups;
        factory.remove_left_over(shared.host_id(), &found).map_err(|error| {
            StartError::Storage(format!("cannot list the directory of the groups: {error}"))
        })?;
        let mut options = *root.options();
        if balances_leaders {
            // Priorities would work against the balancer, because a preferred host would claim back
            // every leadership that it has given away.
            options.priority = 0;
        }
        let budgets = Arc::new(Budgets::new(&options));
        let part = |thread| Members {
            thread,
            shared: shared.clone(),
            factory: factory.clone(),
            options,
            budgets: budgets.clone(),
            ping_results: root.ping_results(),
            balances_leaders,
            uses_fast_path: true,
            is_inspected: false,
            now: Now::default(),
            tick_us: 0,
            review_us: 0,
            reviews: 0,
            reviews_without_quorum: 0,
            table: Table::default(),
            schedule: Schedule::default(),
            tombstones: BTreeMap::new(),
            splitting: BTreeSet::new(),
            jobs: Jobs::default(),
            goals: BTreeMap::new(),
            due_goals: BTreeSet::new(),
            trusted: Vec::new(),
            links: BTreeMap::new(),
            log: LogHealth::new(found.has_lost),
            agreed_level: FEATURE_LEVEL_MIN,
            is_listed: false,
            out: Outbox::new(shared.host_id(), thread, shared.mailbox.clone()),
            deferred: Vec::new(),
            should_notify: false,
            closing: None,
        };
        let mut parts: Vec<Members> = (0..event_threads).map(part).collect();
        root.list_trusted(&mut parts[0].trusted);
        parts[0].follow_hosts(&root.peers());
        for (place, is_deleted) in found.tombstones {
            parts[shared.mailbox.thread_of(place.group)]
                .record_tombstone(Tombstone { place, is_deleted });
        }
        for (place, term) in found.members {
            let part = &mut parts[shared.mailbox.thread_of(place.group)];
            let key = part.open(place, Origin::Existing, Contents::Stored);
            part.table[key].last_term = term;
        }
        Ok(parts.into_iter())
    }

    /// Whether an iteration is due regardless of events and deadlines.
    pub(super) fn has_work(&self) -> bool {
        self.schedule.queued() > 0 || !self.due_goals.is_empty()
    }

    pub(super) fn next_step_us(&self) -> u64 {
        if self.has_work() {
            return 0;
        }
        if self.closing.is_some() {
            return self.schedule.next_us();
        }
        self.tick_us.min(self.schedule.next_us()).min(self.jobs.next_us())
    }

    pub(super) fn begin_iteration(&mut self, now: Now) {
        self.now = now;
    }

    /// Handles a note from a job, from a handle, or from an event thread.
    pub(super) fn note(&mut self, note: Note, io: &mut dyn HostIo) {
        match note {
            Note::Woken(group) => {
                let Some(key) = self.table.key_of(group) else { return };
                if let Some(running) = self.table[key].running_mut() {
                    running.is_woken = true;
                    self.schedule.enqueue(key);
                }
            }
            Note::Completed(completion) => self.job_completed(*completion, io),
            _ if self.closing.is_some() => {}
            Note::Closed(group) => self.closed(group),
            Note::Goal(goal) => self.goal_arrived(goal),
            Note::Arrived(envelope) => self.route(envelope, io),
            Note::Send(messages) => self.out.send_all(io, messages),
            Note::Event(event) => self.push_to(event.0, event.1),
            Note::Changed(change) => self.host_changed(change),
            Note::Split(note) => self.split_note(*note),
        }
    }

    /// Handles a response of the log for a hosted member, and records the log's progress for the
    /// check for stalls.
    pub(super) fn log_responded(&mut self, response: LogResponse) {
        if let LogResponse::Event(_, Event::LogWritten(_))
        | LogResponse::Opened(..)
        | LogResponse::Removed(_) = response
        {
            self.out.syncs_awaited -= 1;
            self.log.progressed();
        }
        match response {
            LogResponse::Event(place, event) => {
                let Some(key) = self.table.key_at(place) else { return };
                match &mut self.table[key].stage {
                    Stage::Opening(opening) if opening.has_log => opening.events.push(event),
                    _ => self.push(key, event),
                }
            }
            _ if self.closing.is_some() => {}
            LogResponse::Opened(place, opened) => self.log_opened(place, opened),
            LogResponse::Removed(place) => self.tombstone_written(place),
            LogResponse::Space { .. } => unreachable!("the first thread announces it"),
        }
    }

    /// Gives an event to the member, if it runs.
    pub(super) fn push(&mut self, key: Key, event: Event) {
        if let Some(running) = self.table[key].running_mut() {
            running.member.push(event);
            self.schedule.enqueue(key); // members invariant 1
        }
    }

    /// Gives an event to the member at `place`, if a member of exactly that generation runs.
    pub(super) fn push_to(&mut self, place: Place, event: Event) {
        if let Some(key) = self.table.key_at(place) {
            self.push(key, event);
        }
    }

    /// Runs the rest of an iteration after its events were dispatched: the periodic work, the steps
    /// of the members, and the goals. Returns whether a client has received a response.
    pub(super) fn step(&mut self, io: &mut dyn HostIo) -> bool {
        let now_us = self.now.monotonic_us;
        if self.closing.is_some() {
            while let Some(key) =
                self.schedule.pop_due(now_us).or_else(|| self.schedule.pop_queued())
            {
                self.step_closing(key, io);
            }
            return false;
        }
        if self.tick_us <= now_us {
            self.tick(io);
        }
        while let Some(key) = self.schedule.pop_due(now_us) {
            if self.may_step_quietly(key) {
                self.step_quietly(key, None, io);
            } else {
                self.schedule.enqueue(key);
            }
        }
        let mut has_answered = false;
        for _ in 0..self.schedule.queued().min(STEPS_MAX) {
            if self.out.write_bytes >= WRITE_BYTES_MAX {
                break;
            }
            let key = self.schedule.pop_queued().expect("the queue holds the counted members");
            has_answered |= self.step_fully(key, io);
        }
        self.advance_goals();
        self.start_due_jobs();
        self.schedule.renew_before(self.tick_us);
        if std::mem::take(&mut self.should_notify) {
            self.shared.notify();
        }
        has_answered
    }

    /// Does the work that is due once in each heartbeat interval. Ticks fall on the multiples of
    /// that interval, when the thread is awake for the members' heartbeats anyway.
    fn tick(&mut self, io: &mut dyn HostIo) {
        let now_us = self.now.monotonic_us;
        let next_multiple = |interval_us: u64| (now_us / interval_us + 1) * interval_us;
        self.tick_us = next_multiple(self.options.heartbeat_interval_us);
        self.check_for_stall(io);
        self.jobs.admit_further_openings();
        self.retry_awaited_splits();
        self.wake_all_goals();
        if self.review_us <= now_us {
            self.review_us =
                next_multiple(self.options.election_timeout_us.min(REVIEW_INTERVAL_US_MAX));
            self.review();
        }
    }

    /// Does the periodic work that scans all members. A review runs once in each election timeout,
    /// or each [`REVIEW_INTERVAL_US_MAX`] if that is shorter.
    fn review(&mut self) {
        self.reviews += 1;
        self.review_health();
        self.agree_with_groups();
        if self.thread == 0 {
            self.report_to_hosts();
            self.log_groups_without_quorum(self.shared.counts().without_quorum);
        }
        self.probe_for_leaderless();
        self.balance_leaders();
        for running in self.table.iter_mut().filter_map(|(_, slot)| slot.running_mut()) {
            running.idle_reviews = running.idle_reviews.saturating_add(1);
            if running.idle_reviews == IDLE_REVIEWS {
                running.member.shrink_buffers();
            }
        }
    }

    /// Runs `act`, which uses the handle of the member at `key`. If `act` panics, this fails the
    /// member and returns `None`. A handle panics if the application has earlier panicked while it
    /// held the handle's lock, and that must not bring down the other groups.
    pub(super) fn with_handle_of<T>(
        &mut self,
        key: Key,
        act: impl FnOnce(&mut Members) -> T,
    ) -> Option<T> {
        let result = catch_unwind(AssertUnwindSafe(|| act(self)));
        result.map_err(|panic| self.fail(key, describe_panic(&*panic))).ok()
    }

    /// Whether the member may try the fast path. A queued member may not, because a heartbeat would
    /// overtake the events that are waiting.
    pub(super) fn may_step_quietly(&self, key: Key) -> bool {
        self.uses_fast_path && !self.schedule.is_queued(key)
    }

    /// Steps the member on the fast path, with a heartbeat or heartbeat response, or with its due
    /// timers if `heartbeat` is `None`. Queues the member for a full step if that was not enough.
    pub(super) fn step_quietly(
        &mut self,
        key: Key,
        heartbeat: Option<(NodeId, Message)>,
        io: &mut dyn HostIo,
    ) {
        let Members { table, out, deferred, now, .. } = self;
        let place = table[key].place;
        let Some(running) = table[key].running_mut() else { return };
        let mut send = |to, message| {
            if let Some(event) = out.send(io, place, to, message) {
                deferred.push(Deferred::NotSent(event));
            }
        };
        let step = || running.member.step_quietly(*now, heartbeat, &mut send);
        let stepped = catch_unwind(AssertUnwindSafe(step));
        if self.is_inspected && stepped.is_ok() {
            io.inspect_member(place, running.member.as_any());
        }
        self.carry_out_deferred(key);
        match stepped {
            // If the deadline is still due after the fast path, only a full step can serve it.
            Ok(QuietStep::Done { next_us }) if next_us > self.now.monotonic_us => {
                self.schedule.set_deadline(key, next_us);
            }
            Ok(_) => self.schedule.enqueue(key),
            Err(panic) => self.fail(key, describe_panic(&*panic)),
        }
    }

    /// Steps the member with all of its events. Returns whether a client has received a response.
    pub(super) fn step_fully(&mut self, key: Key, io: &mut dyn HostIo) -> bool {
        let Members { table, out, deferred, now, is_inspected, .. } = self;
        let Some(slot) = table.get_mut(key) else { return false };
        let place = slot.place;
        let Some(running) = slot.running_mut() else { return false };
        let mut io = HostedIo { place, io, out, is_inspected: *is_inspected, deferred };
        let stepped = catch_unwind(AssertUnwindSafe(|| {
            let is_woken = std::mem::take(&mut running.is_woken);
            let is_stopping = is_woken && running.member.collect(&running.waker) == Inbox::Stopping;
            (!is_stopping).then(|| running.member.step(*now, &mut io))
        }));
        let description = match stepped {
            Ok(Some(stepped)) => {
                let has_answered = stepped.has_answered;
                self.follow_step(key, stepped);
                return has_answered;
            }
            Ok(None) => "the application has stopped it through its handle".to_owned(),
            Err(panic) => describe_panic(&*panic),
        };
        self.fail(key, description);
        self.carry_out_deferred(key);
        false
    }

    /// Updates the host's data about a member after a full step, carries out the step's deferred
    /// effects, and closes the member if it has stopped.
    fn follow_step(&mut self, key: Key, stepped: Stepped) {
        let Stepped { next_us, stop_reason, leads, awaited_split, .. } = stepped;
        if self.closing.is_some() {
            self.schedule.set_deadline(key, next_us);
            return self.carry_out_deferred(key);
        }
        let slot = &mut self.table[key];
        let place = slot.place;
        let has_parent = slot.parent.is_some();
        let running = slot.running_mut().expect("a member that was stepped runs");
        running.idle_reviews = 0;
        running.rollbacks_seen = self.log.rollbacks;
        let is_wait_changed = running.awaited_split != awaited_split;
        running.awaited_split = awaited_split;
        if running.leads != leads {
            running.leads = leads;
            slot.leader_seen_us = self.now.monotonic_us;
            match leads {
                true => self.shared.leaders.fetch_add(1, Ordering::Relaxed),
                false => self.shared.leaders.fetch_sub(1, Ordering::Relaxed),
            };
        }
        self.schedule.set_deadline(key, next_us);
        // This must come before the deferred effects. They may include the seed of a split, which
        // is dropped unless the new group's member has been requested first.
        if is_wait_changed {
            self.awaited_split_changed(key);
        }
        self.carry_out_deferred(key);
        if has_parent {
            self.report_if_established(key);
        }
        self.wake_goals(place.group);
        match stop_reason {
            None => {}
            Some(StopReason::Removed(_)) => {
                self.close_member(key, AfterClosing::Remove { is_deleted: false });
            }
            Some(StopReason::Deleted) => {
                self.announce_deletion(key);
                self.close_member(key, AfterClosing::Remove { is_deleted: true });
            }
            Some(reason) => self.fail(key, reason.to_string()),
        }
    }

    /// Carries out the effects that had to wait because the step was borrowing the member's slot.
    fn carry_out_deferred(&mut self, key: Key) {
        if self.deferred.is_empty() {
            return;
        }
        let mut deferred = std::mem::take(&mut self.deferred);
        for effect in deferred.drain(..) {
            match effect {
                Deferred::NotSent(event) => self.push(key, event),
                Deferred::Seed(message) => self.forward_seed(key, message),
                Deferred::Machine(job) => self.run_machine_job(key, job),
                Deferred::Work(work) => self.run_snapshot_work(key, work),
                Deferred::State(job) => self.queue_state_job(key, job),
                Deferred::Peers(peers) => self.follow_peers(key, &peers),
                Deferred::Changed => self.should_notify = true,
                Deferred::Recovery(report) => self.recovery_reported(key, report),
            }
        }
        self.deferred = deferred;
    }
}
