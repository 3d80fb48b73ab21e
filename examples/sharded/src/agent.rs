//! What every host does besides serving requests.
//!
//! In each round, the agent reads the ranges that its host leads, reports them to the directory,
//! and carries out the actions that are planned for them. The agent on the leader of the root group
//! also runs the balancer. An agent remembers nothing that matters, so after a crash or a change of
//! leader, another one continues from the replicated states.
//!
//! # The first range
//!
//! Creating a group and recording it are two steps, and a host may crash between them. A new
//! cluster can therefore get several candidates for its first range. So a group is created without
//! keys, and then *nominated* in the root group, where the first nomination wins. The winner claims
//! all keys, and every other candidate deletes itself.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use jangada::{GroupId, GroupState, Groups, Handle, Index, NodeId, ReadLevel};

use super::balancer::{self, Settings};
use super::directory::{self, Action, Descriptor, Directory, Host, Load};
use super::range::{Command, Header, Range, Span};
use super::router::{Meter, Router};

/// Fewer keys than this say too little about where the load of a range lies.
const SAMPLES_MIN: usize = 8;

/// A kind of background work. At most one task of each kind runs at a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Work {
    ReadDirectory,
    Report,
    Plan,
    CreateFirstRange,
    Inspect(GroupId),
    Maintain(GroupId),
    Act(GroupId),
}

/// What a task has found out. A task that fails has no outcome, and the next round repeats it.
enum Outcome {
    Directory(Arc<Directory>),
    Range(GroupId, Inspection),
    ActionFailed(GroupId, String),
}

/// The result of a linearizable read of a range.
struct Inspection {
    header: Header,
    applied: Index,
    /// Only for a range that is too large.
    middle_key: Option<String>,
}

struct Task {
    future: Pin<Box<dyn Future<Output = Option<Outcome>>>>,
    deadline: Duration,
}

/// What the last round has shown of a range that this host leads.
struct LastRound {
    span: Span,
    median_key: Option<String>,
}

/// The background work of one host. Call [`Agent::tick`] for as long as the host runs.
pub struct Agent<S: Range> {
    root: Handle<Directory>,
    groups: Groups<S>,
    router: Router<S>,
    address: String,
    settings: Settings,
    tasks: BTreeMap<Work, Task>,
    /// This host's copy of the directory, as of the start of the round.
    directory: Arc<Directory>,
    now: Duration,
    round_began: Option<Duration>,
    /// The groups on this host that have been inspected at least once.
    known: BTreeSet<GroupId>,
    /// For each led range that this round has yet to inspect: its load, and its latest keys.
    measured: BTreeMap<GroupId, (Load, Vec<String>)>,
    last_round: BTreeMap<GroupId, LastRound>,
    /// The ranges for the next report, and whether this round still owes one.
    report: BTreeMap<GroupId, Descriptor>,
    is_report_due: bool,
    actions_begun: u64,
}

impl<S: Range> Agent<S> {
    /// Creates the agent of the host that serves clients at `address`.
    pub fn new(
        root: Handle<Directory>,
        groups: Groups<S>,
        address: String,
        settings: Settings,
    ) -> Agent<S> {
        Agent {
            router: Router::new(groups.clone()),
            root,
            groups,
            address,
            settings,
            tasks: BTreeMap::new(),
            directory: Arc::default(),
            now: Duration::ZERO,
            round_began: None,
            known: BTreeSet::new(),
            measured: BTreeMap::new(),
            last_round: BTreeMap::new(),
            report: BTreeMap::new(),
            is_report_due: false,
            actions_begun: 0,
        }
    }

    /// The router that this agent keeps informed.
    pub fn router(&self) -> &Router<S> {
        &self.router
    }

    /// How often this agent has set out to split a range, move it or transfer its leadership.
    pub fn actions_begun(&self) -> u64 {
        self.actions_begun
    }

    /// Does what is due, without blocking. `now` is the time on any monotonic clock.
    ///
    /// The agent polls its tasks here, so it needs no async runtime. Call this many times in a
    /// round, because the new half of a split gets no requests until two calls have passed.
    pub fn tick(&mut self, now: Duration) {
        self.now = now;
        let elapsed = self.round_began.map_or(self.settings.round, |began| now - began);
        if elapsed >= self.settings.round {
            self.begin_round(elapsed);
        }
        // The router must find a new range at once, even while the root group has no quorum.
        for status in self.groups.list() {
            if status.leader.is_some() && !self.known.contains(&status.id) {
                self.inspect(status.id);
            }
        }
        self.poll_tasks();
        // A range that is slow to answer must not make its whole host look down.
        let is_late = self.round_began.is_some_and(|began| now - began >= self.settings.round / 2);
        if self.is_report_due && (self.measured.is_empty() || is_late) {
            self.send_report();
        }
    }

    fn begin_round(&mut self, elapsed: Duration) {
        (self.round_began, self.is_report_due) = (Some(self.now), true);
        let root = self.root.clone();
        self.start(Work::ReadDirectory, async move {
            let copy = root
                .read_at(ReadLevel::AtLeast(Index(0)), |directory, _| Arc::new(directory.clone()));
            copy.await.ok().map(Outcome::Directory)
        });

        let (own, groups) = (self.groups.host_id(), self.groups.list());
        let mut meters = self.router.take_meters();
        let per_second = |count: u64| count * 1000 / (elapsed.as_millis() as u64).max(1);
        self.measured.clear();
        for status in groups.iter().filter(|status| status.leader == Some(own)) {
            let Meter { requests, writes, keys } = meters.remove(&status.id).unwrap_or_default();
            let load = Load { requests: per_second(requests), writes: per_second(writes) };
            self.measured.insert(status.id, (load, keys));
            self.inspect(status.id);
        }
        self.last_round.retain(|group, _| self.measured.contains_key(group));
        self.known.retain(|group| groups.binary_search_by_key(group, |status| status.id).is_ok());
    }

    fn start(&mut self, work: Work, future: impl Future<Output = Option<Outcome>> + 'static) {
        let deadline = self.now + self.settings.round * self.settings.timeout_rounds;
        self.tasks.entry(work).or_insert_with(|| Task { future: Box::pin(future), deadline });
    }

    fn poll_tasks(&mut self) {
        let mut outcomes = Vec::new();
        self.tasks.retain(|work, task| {
            match task.future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(outcome) => outcomes.extend(outcome),
                Poll::Pending if self.now < task.deadline => return true,
                Poll::Pending => {
                    if let Work::Act(group) = work {
                        outcomes.push(Outcome::ActionFailed(*group, "it took too long".to_owned()));
                    }
                }
            }
            false
        });
        // A failure comes first, so that the same action is not begun again in its place.
        outcomes.sort_by_key(|outcome| !matches!(outcome, Outcome::ActionFailed(..)));
        for outcome in outcomes {
            match outcome {
                Outcome::Directory(directory) => self.follow(directory),
                Outcome::Range(group, inspection) => self.look_after(group, inspection),
                Outcome::ActionFailed(group, reason) => {
                    tracing::warn!(%group, reason, "an action on a range was given up");
                    self.tell_directory(Work::Act(group), directory::Command::Abandon(group));
                }
            }
        }
    }

    fn tell_directory(&mut self, work: Work, command: directory::Command) {
        let root = self.root.clone();
        self.start(work, async move { root.propose(command).await.ok().and(None) });
    }

    fn send_report(&mut self) {
        let id = self.groups.host_id();
        let mut failed = self.groups.list();
        failed.retain(|status| matches!(status.state, GroupState::Failed(_)));
        let host = Host {
            address: self.address.clone(),
            is_full: self.groups.hosts().iter().any(|host| host.id == id && host.is_full),
            failed: failed.iter().map(|status| status.id).collect(),
            reported_in: 0,
        };
        let ranges = std::mem::take(&mut self.report).into_values().collect();
        self.is_report_due = false;
        self.tell_directory(Work::Report, directory::Command::Report { id: id.0, host, ranges });
    }

    /// Takes a new copy of the directory, and plans the round if this host leads the root group.
    fn follow(&mut self, directory: Arc<Directory>) {
        self.router.learn_directory(directory.clone());
        if self.root.status().is_leader {
            if directory.first.is_none() {
                self.create_first_range();
            }
            let (round, actions) = (directory.round, balancer::plan(&directory, &self.settings));
            self.tell_directory(Work::Plan, directory::Command::Plan { round, actions });
        }
        self.directory = directory;
    }

    /// Creates a candidate with all its replicas, so that no write ever depends on a single disk.
    fn create_first_range(&mut self) {
        let all = self.groups.hosts();
        let wanted = self.settings.replicas.min(all.len());
        let usable = all.iter().filter(|host| host.is_up && !host.is_full);
        let hosts: Vec<NodeId> = usable.map(|host| host.id).take(wanted).collect();
        if hosts.len() < wanted {
            return;
        }
        let (root, groups) = (self.root.clone(), self.groups.clone());
        self.start(Work::CreateFirstRange, async move {
            if root.read(|directory| directory.first.is_none()).await.ok()? {
                let group = groups.create(&hosts).await.ok()?;
                root.propose(directory::Command::Nominate(group)).await.ok()?;
            }
            None
        });
    }

    /// Reads the header of a range. The read must be linearizable: a replica that is still catching
    /// up has no keys either, and would be taken for a group to delete.
    fn inspect(&mut self, group: GroupId) {
        let Ok(range) = self.groups.get(group) else { return };
        let bytes_max = self.settings.range_bytes_max;
        self.start(Work::Inspect(group), async move {
            let read = range.read_at(ReadLevel::Linearizable, move |range, context| {
                let header = range.header().clone();
                let is_large = header.bytes > bytes_max;
                let middle_key = if is_large { range.middle_key().ok().flatten() } else { None };
                Inspection { header, applied: context.applied, middle_key }
            });
            read.await.ok().map(|inspection| Outcome::Range(group, inspection))
        });
    }

    /// Tells the router about a range. On its leader, also reports it and does what it needs.
    fn look_after(&mut self, group: GroupId, inspection: Inspection) {
        let Inspection { header, applied, middle_key } = inspection;
        let measured = self.measured.remove(&group);
        let Ok(status) = self.groups.status(group) else { return };
        let Some(leader) = status.leader else { return };
        let leads = leader == self.groups.host_id();
        self.known.insert(group);
        let span = match (header.span, self.directory.first) {
            (Some(span), _) if !span.is_empty() => span,
            _ if !leads => return,
            (None, None) => return,
            (None, Some(first)) if first == group => return self.maintain(group, Command::Claim),
            // A candidate that has lost, or the empty half of a split that was made twice.
            _ => return self.delete(group),
        };
        let mut range = Descriptor {
            group,
            applied: applied.0,
            span,
            hosts: status.hosts.iter().map(|host| host.0).collect(),
            is_moving: !status.joining.is_empty(),
            leader: leader.0,
            bytes: header.bytes,
            load: None,
            split_key: middle_key,
        };
        self.router.learn(&range);
        if !leads {
            return;
        }
        if let Some((load, keys)) = measured {
            self.add_load(&mut range, load, keys);
        }
        let entry = self.directory.ranges.get(&range.span.start);
        match entry.and_then(|entry| entry.action.clone()) {
            Some(action) if !action.is_done(&range) => self.act(&range, action),
            // A range has a load once it has served for a whole round since its split.
            _ if header.needs_compaction && range.load.is_some() => {
                self.maintain(group, Command::Compact);
            }
            _ => {}
        }
        self.report.insert(group, range);
    }

    /// Adds the load of the last round to `range`, and a key that divides that load.
    ///
    /// No split helps against one hot key, or against writes in ascending order. So the median of
    /// one round counts only if it also divides the requests of the next.
    fn add_load(&mut self, range: &mut Descriptor, load: Load, mut keys: Vec<String>) {
        keys.retain(|key| range.span.contains(key));
        keys.sort_unstable();
        let median_key = keys.get(keys.len() / 2).cloned();
        let this_round = LastRound { span: range.span.clone(), median_key };
        let last = self.last_round.insert(range.group, this_round);
        let Some(last) = last.filter(|last| last.span == range.span) else { return };
        let divides = |median: &String| {
            let below = keys.partition_point(|key| key < median);
            keys.len() >= SAMPLES_MIN && below.min(keys.len() - below) >= keys.len() / 4
        };
        range.load = Some(load);
        range.split_key = range.split_key.take().or(last.median_key.filter(divides));
    }

    /// Takes the next step towards the goal of `action`.
    fn act(&mut self, range: &Descriptor, action: Action) {
        let (root, groups, range) = (self.root.clone(), self.groups.clone(), range.clone());
        let group = range.group;
        self.actions_begun += u64::from(!self.tasks.contains_key(&Work::Act(group)));
        self.start(Work::Act(group), async move {
            // A host that was cut off from the root group may hold a plan that is long obsolete.
            let planned = root.read(move |directory| directory.action(group)).await.ok()?;
            let result = match planned.filter(|planned| *planned == action)? {
                Action::Split { key, .. } => {
                    let (left, right) = Command::split_at(&key);
                    groups.split(group, left, right).await.map(drop)
                }
                Action::Place { hosts, .. } if hosts != range.hosts || range.is_moving => {
                    let hosts: Vec<NodeId> = hosts.into_iter().map(NodeId).collect();
                    groups.set_hosts(group, &hosts).await
                }
                Action::Place { leader, .. } => {
                    groups.transfer_leadership(group, NodeId(leader)).await
                }
            };
            result.err().map(|error| Outcome::ActionFailed(group, error.to_string()))
        });
    }

    fn maintain(&mut self, group: GroupId, command: Command) {
        let Ok(range) = self.groups.get(group) else { return };
        let future = async move { range.propose(command).await.ok().and(None) };
        self.start(Work::Maintain(group), future);
    }

    fn delete(&mut self, group: GroupId) {
        let groups = self.groups.clone();
        self.start(Work::Maintain(group), async move { groups.delete(group).await.ok().and(None) });
    }
}

impl<S: Range> std::fmt::Debug for Agent<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Agent").field("tasks", &self.tasks.keys()).finish_non_exhaustive()
    }
}
