//! What every host does besides serving requests.
//!
//! In each round, the agent reports the ranges that its host leads, carries out the actions that
//! are planned for them, and removes replicas that belong to no shard. The agent on the leader of
//! the root group also runs the balancer, and moves the directory's votes. An agent remembers
//! nothing that matters, so after a crash or a change of leader, another one continues from the
//! replicated states.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use jangada::raw::{CatchUp, Configuration, MemberChange};
use jangada::{GroupId, GroupState, GroupStatus, Index, NodeId};
use jangada_net::ConfigurationTag;

use crate::balancer;
use crate::directory::{Action, Change, Descriptor, Directory, HostReport, Load};
use crate::key::{KEY_BYTES_MAX, Key, Span};
use crate::lock;
use crate::machine::{Shard, ShardLayout};
use crate::range::{Header, RangeCommand, ShardId};
use crate::router::{Meter, OWN_STATE, Router, has_leader};

/// Fewer keys than this say too little about where the load of a range lies.
const SAMPLES_MIN: usize = 8;

/// Limits the ranges in one report, which keeps it within a few MiB. The others wait a round.
const REPORTED_RANGES_MAX: usize = 1024;

/// How long a creation lasts without a word from its client.
const CREATION_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a range that is to be deleted may lack a leader, before its replicas go one by one.
const ELECTION_PATIENCE: Duration = Duration::from_secs(10);

/// A kind of background work. At most one task of each kind runs at a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    ReadDirectory,
    Announce,
    Report,
    Plan,
    Inspect(GroupId),
    Act(GroupId),
    ChangeHeader(GroupId),
    End(GroupId),
}

/// What wakes the agent. A task that fails has no event, and the next round repeats it.
enum Event {
    RoundBegins,
    ReportIsDue,
    GroupsChanged(Vec<GroupStatus>),
    Copied(Arc<Directory>),
    Inspected(GroupId, Inspection),
    HeaderChanged(GroupStatus),
}

/// The state of a replica on this host.
struct Inspection {
    header: Header,
    applied: Index,
    bytes: u64,
    /// Only for a leader that is too large.
    middle_key: Option<Key>,
    was_leader: bool,
}

/// What the agent has seen of a replica.
#[derive(Default)]
struct Seen {
    inspection: Option<Inspection>,
    /// A header of its shard, from the directory or from the range that it was split from. A
    /// replica cannot be inspected once it has failed, nor before its split is complete.
    listed_as: Option<Header>,
    /// Since when it should be sealed or deleted, but has no leader for that.
    stuck_since: Option<Duration>,
    /// If it led in the last round: its span then, and the median of its requests' keys.
    last_round: Option<(Span, Option<Key>)>,
}

impl Seen {
    fn header(&self) -> Option<&Header> {
        self.inspection.as_ref().map(|inspection| &inspection.header).or(self.listed_as.as_ref())
    }
}

struct Agent<S: Shard> {
    router: Arc<Router<S>>,
    tasks: FuturesUnordered<BoxFuture<'static, (Work, Option<Event>)>>,
    running: BTreeSet<Work>,
    /// What the root group's member had applied at the start of the round. While that is frozen,
    /// the host's last valid copy.
    directory: Arc<Directory>,
    seen: BTreeMap<GroupId, Seen>,
    reported_at: Duration,
}

/// Does a host's background work, until the host stops.
pub async fn run_agent<S: Shard>(router: Arc<Router<S>>) {
    let mut agent = Agent {
        tasks: FuturesUnordered::new(),
        running: BTreeSet::new(),
        directory: Arc::default(),
        seen: BTreeMap::new(),
        reported_at: router.runtime.now(),
        router: router.clone(),
    };
    let changes = futures_util::stream::unfold(router.groups.watch(), async |mut watch| {
        Some((watch.changed().await?, watch))
    });
    let mut changes = changes.boxed();
    // The replicas have half a round to be inspected. One that is slow must not delay the report.
    let mut timer = router.runtime.sleep(Duration::ZERO);
    let mut is_first_half = true;
    loop {
        let event = poll_fn(|context| {
            if timer.poll_unpin(context).is_ready() {
                timer = router.runtime.sleep(router.settings.round / 2);
                is_first_half = !is_first_half;
                let event = if is_first_half { Event::RoundBegins } else { Event::ReportIsDue };
                return Poll::Ready(Some(event));
            }
            while let Poll::Ready(Some((work, event))) = agent.tasks.poll_next_unpin(context) {
                agent.running.remove(&work);
                if event.is_some() {
                    return Poll::Ready(event);
                }
            }
            changes.poll_next_unpin(context).map(|groups| groups.map(Event::GroupsChanged))
        });
        match event.await {
            Some(Event::RoundBegins) => agent.begin_round(),
            Some(Event::ReportIsDue) => agent.report(),
            Some(Event::GroupsChanged(groups)) => agent.inspect_new(&groups),
            Some(Event::Copied(directory)) => agent.follow(directory),
            Some(Event::Inspected(group, inspection)) => agent.take(group, inspection),
            Some(Event::HeaderChanged(status)) => agent.inspect(&status),
            None => return,
        }
    }
}

impl<S: Shard> Agent<S> {
    /// Starts the task that `make` returns, unless one of this kind runs.
    fn start<F>(&mut self, work: Work, make: impl FnOnce(Arc<Router<S>>) -> F)
    where
        F: Future<Output = Option<Event>> + Send + 'static,
    {
        if self.running.insert(work) {
            self.tasks.push(make(self.router.clone()).map(move |event| (work, event)).boxed());
        }
    }

    fn tell_directory(&mut self, work: Work, change: Change) {
        self.start(work, |router| router.root.propose(change).map(|_| None));
    }

    fn begin_round(&mut self) {
        self.router.transfers.expire(self.router.runtime.now());
        self.start(Work::ReadDirectory, async |router| {
            router.read_own_directory().await.map(Event::Copied)
        });
        self.start(Work::Announce, async |router| {
            router.announce().await;
            None
        });
        for status in self.router.groups.list() {
            let leads = self.leads(&status);
            let is_current = |own: &Inspection| own.was_leader && own.applied >= status.applied;
            if self.inspection(status.id).is_none_or(|own| leads && !is_current(own)) {
                self.inspect(&status);
            }
        }
    }

    /// The router must find the new half of a split at once, even if the directory has no quorum.
    fn inspect_new(&mut self, groups: &[GroupStatus]) {
        for status in groups.iter().filter(|status| status.leader.is_some()) {
            if status.id >= GroupId::DRAWN_MIN && self.inspection(status.id).is_none() {
                self.inspect(status);
            }
        }
    }

    fn inspect(&mut self, status: &GroupStatus) {
        let (group, was_leader) = (status.id, self.leads(status));
        let Ok(range) = self.router.groups.get(group) else { return };
        let bytes_max = self.router.settings.range_bytes_max;
        self.start(Work::Inspect(group), |_| {
            let read = range.read_at(OWN_STATE, move |range, context| {
                let header = range.header()?.clone();
                let bytes = S::Layout::bytes(range.machine());
                let is_large = was_leader && bytes > bytes_max;
                let middle_key = is_large.then(|| S::Layout::middle_key(range.machine())).flatten();
                Some(Inspection { header, applied: context.applied, bytes, middle_key, was_leader })
            });
            // A panic of the application's methods must not end the agent.
            let read = std::panic::AssertUnwindSafe(read).catch_unwind();
            read.map(move |read| Some(Event::Inspected(group, read.ok()?.ok()??)))
        });
    }

    fn take(&mut self, group: GroupId, inspection: Inspection) {
        self.seen.entry(group).or_default().inspection = Some(inspection);
        if group >= GroupId::DRAWN_MIN && !self.directory.ranges.contains_key(&group) {
            let range = self.router.groups.status(group).ok().and_then(|own| self.describe(&own));
            if let Some(range) = range.filter(|range| !range.header.span.is_empty()) {
                let place = (range.header.shard, range.header.span.start.clone());
                lock(&self.router.unlisted).insert(place, range);
            }
        }
    }

    /// Takes a new copy of the directory, and does what it asks of this host.
    fn follow(&mut self, directory: Arc<Directory>) {
        lock(&self.router.unlisted).retain(|_, Descriptor { group, header, .. }| {
            !directory.ranges.contains_key(group)
                && !directory.is_garbage(*group, Some(header))
                && self.router.groups.status(*group).is_ok()
        });
        self.directory = directory;
        let root = self.router.root.status();
        if root.is_leader && self.directory.is_valid_in(root.term) {
            self.plan();
            self.move_votes();
        }
        let groups = self.router.groups.list();
        self.seen.retain(|group, _| groups.binary_search_by_key(group, |status| status.id).is_ok());
        groups.iter().for_each(|status| self.identify(status.id));
        groups.iter().for_each(|status| self.look_after(status));
    }

    fn plan(&mut self) {
        let (directory, settings) = (self.directory.clone(), self.router.settings);
        let members = self.router.root.members();
        let mut removed = Vec::from_iter(directory.hosts.keys().copied());
        removed.retain(|host| members.iter().all(|member| member.id != *host));
        let rounds = CREATION_TIMEOUT.as_millis().div_ceil(settings.round.as_millis()) as u64;
        let plan = Change::Plan {
            round: directory.round,
            actions: balancer::plan(&directory, &settings),
            removed,
            renewed_in_min: directory.round.saturating_sub(rounds),
        };
        self.tell_directory(Work::Plan, plan);
    }

    /// Asks the root group for the voters that the balancer wants. A host that loses its vote stays
    /// as a learner, and one that gains a vote must catch up first.
    fn move_votes(&self) {
        let Router { root, groups, settings, .. } = &*self.router;
        // If the members change after this, the request below is refused.
        let membership = root.raw().membership();
        let current = membership.configuration();

        // The loads differ in each round, so a new choice could keep replacing a pending one.
        let is_present =
            |host: &NodeId| current.is_voter(*host) || !self.directory.is_silent(*host);
        let is_pending = !current.pending_voters.is_empty();
        if current.is_joint() || is_pending && current.pending_voters.iter().all(is_present) {
            return;
        }
        let voters =
            balancer::place_votes(&self.directory, settings, &current.voters, groups.host_id());
        if voters == current.voters && !is_pending {
            return;
        }

        // The reports are some rounds old. A change to voters without a majority is never undone.
        let hosts = groups.hosts();
        let is_up = |id: NodeId| hosts.iter().any(|host| host.id == id && host.is_up);
        let are_members = voters.iter().all(|voter| current.is_member(*voter));
        if !are_members || !Configuration::of_voters(voters.iter().copied()).is_quorum(is_up) {
            return;
        }

        let members = BTreeSet::from_iter(current.members());
        let learners = members.into_iter().filter(|member| !voters.contains(member)).collect();
        let addresses = current.addresses.clone();
        let change = MemberChange { voters, learners, addresses, catch_up: CatchUp::First };
        // The next round sees the result.
        drop(root.raw().change_members_if_match(ConfigurationTag::of(current), change));
    }

    /// Remembers the shard of a replica, and of one that is being split from it.
    fn identify(&mut self, group: GroupId) {
        let seen = self.seen.entry(group).or_default();
        let listed = self.directory.ranges.get(&group).map(|entry| &entry.range.header);
        if let Some(listed) =
            listed.filter(|own| seen.header().is_none_or(|seen| seen.shard != own.shard))
        {
            // A restored replica may have been inspected before its claim.
            (seen.listed_as, seen.inspection) = (Some(listed.clone()), None);
        }
        let range = self.router.groups.get(group).ok();
        let split = range.and_then(|own| {
            own.raw().with_status(|own| own.applied_state.pending_split().cloned())
        });
        if let Some((split, listed)) = split.zip(listed)
            && let Some(child) = self.seen.get_mut(&GroupId(split.new_group))
        {
            child.listed_as.get_or_insert_with(|| listed.clone());
        }
    }

    /// Removes a replica that is garbage. On a leader, seals or publishes the range, or carries out
    /// its action.
    fn look_after(&mut self, status: &GroupStatus) {
        let (group, leads, now) = (status.id, self.leads(status), self.router.runtime.now());
        let directory = self.directory.clone();
        let entry = directory.ranges.get(&group);
        let is_led = self.is_led(group) || entry.is_some_and(|own| directory.is_led(&own.range));
        let seen = self.seen.entry(group).or_default();
        // A group that is being restored has the header of its backup.
        let header = seen.header().filter(|_| entry.is_some() || group >= GroupId::DRAWN_MIN);
        let is_garbage = directory.is_garbage(group, header);
        let is_deleting = header.is_some_and(|header| directory.is_deleting(header));
        let is_unsealed = seen.inspection.is_some() && header.is_some_and(|own| !own.is_sealed);
        let is_unpublished =
            seen.inspection.is_some() && header.is_some_and(|own| !own.is_published);
        let is_stuck = !is_led && (is_garbage || is_deleting);
        seen.stuck_since = is_stuck.then(|| seen.stuck_since.unwrap_or(now));
        if seen.stuck_since.is_some_and(|since| since + ELECTION_PATIENCE <= now) {
            self.start(Work::End(group), |router| router.groups.force_delete(group).map(|_| None));
        } else if leads && is_garbage {
            self.start(Work::End(group), |router| router.groups.delete(group).map(|_| None));
        } else if leads && is_deleting && is_unsealed {
            self.change_header(group, RangeCommand::Seal);
        } else if leads && is_unpublished && entry.is_some() {
            self.change_header(group, RangeCommand::Publish(directory.epoch()));
        } else if leads
            && !is_deleting
            && let Some(action) = entry.and_then(|entry| entry.action.clone())
            && self.describe(status).is_some_and(|range| !action.is_done(&range))
        {
            self.start(Work::Act(group), |router| act(router, group, action));
        }
    }

    fn change_header(&mut self, group: GroupId, command: RangeCommand<S::Command>) {
        self.start(Work::ChangeHeader(group), async move |router| {
            router.groups.get(group).ok()?.propose(command).await.ok()?;
            router.groups.status(group).ok().map(Event::HeaderChanged)
        });
    }

    /// Reports this host, and those ranges that it leads of which the directory should know more.
    fn report(&mut self) {
        let (router, directory) = (self.router.clone(), self.directory.clone());
        let (id, groups, now) =
            (router.groups.host_id(), router.groups.list(), router.runtime.now());
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.reported_at, now));
        let mut meters = std::mem::take(&mut *lock(&router.meters));
        let mut report = HostReport {
            is_full: router.groups.hosts().iter().any(|host| host.id == id && host.is_full),
            cleared: self.cleared(&groups),
            ..router.introduction()
        };
        let led = directory.ranges.iter().filter(|(_, entry)| entry.range.leader == id);
        report.unled = led.map(|(group, _)| *group).collect();
        let mut ranges = Vec::new();
        for status in &groups {
            report
                .failed
                .extend(matches!(status.state, GroupState::Failed(_)).then_some(status.id));
            let last_round = self.seen.get_mut(&status.id).and_then(|seen| seen.last_round.take());
            let Some(mut range) = self.describe(status).filter(|_| self.leads(status)) else {
                continue;
            };
            report.unled.remove(&status.id);
            let meter = meters.remove(&status.id).unwrap_or_default();
            let this_round = add_load(&mut range, meter, elapsed, last_round);
            self.seen.entry(status.id).or_default().last_round = Some(this_round);
            ranges.extend(urgency(&directory, &range).map(|urgency| (urgency, range)));
        }
        ranges.sort_by_key(|(urgency, _)| *urgency);
        let ranges = ranges.into_iter().take(REPORTED_RANGES_MAX).map(|(_, range)| range);
        self.tell_directory(Work::Report, Change::Report(id, Box::new(report), ranges.collect()));
    }

    /// The shards that are being deleted, and of which none of these replicas can serve.
    fn cleared(&self, groups: &[GroupStatus]) -> BTreeSet<ShardId> {
        let deleting = self.directory.shards.values().filter(|shard| shard.is_deleting);
        let mut cleared: BTreeSet<ShardId> = deleting.map(|shard| shard.id).collect();
        for GroupStatus { id, state, .. } in groups {
            let listed = self.directory.ranges.get(id).map(|entry| &entry.range.header);
            match listed.or_else(|| self.seen.get(id)?.header()) {
                Some(header) if !header.is_sealed => _ = cleared.remove(&header.shard),
                // It may be the new half of any range.
                None if *id >= GroupId::DRAWN_MIN
                    && (self.is_led(*id) || *state == GroupState::Opening) =>
                {
                    cleared.clear()
                }
                _ => {}
            }
        }
        cleared
    }

    /// Returns `None` for a suspended range. Its keys are undecided, so the directory must not list
    /// it or plan for it. Only a deletion needs to hear of it.
    fn describe(&self, status: &GroupStatus) -> Option<Descriptor> {
        let Inspection { header, applied, bytes, middle_key, .. } = self.inspection(status.id)?;
        if header.is_suspended && !header.is_sealed {
            return None;
        }
        let divides = |key: &Key| {
            header.span.has(key) && *key > header.span.start && key.0.len() <= KEY_BYTES_MAX
        };
        let leader = status.leader.unwrap_or(self.router.groups.host_id());
        Some(Descriptor {
            is_moving: !status.joining.is_empty(),
            applied: *applied,
            bytes: *bytes,
            split_key: middle_key.clone().filter(divides),
            ..Descriptor::new(status.id, header.clone(), status.hosts.clone(), leader)
        })
    }

    fn inspection(&self, group: GroupId) -> Option<&Inspection> {
        self.seen.get(&group)?.inspection.as_ref()
    }

    fn is_led(&self, group: GroupId) -> bool {
        self.router.groups.get(group).is_ok_and(|range| has_leader(&range.status()))
    }

    fn leads(&self, status: &GroupStatus) -> bool {
        status.leader == Some(self.router.groups.host_id())
    }
}

/// Where a range comes in a report, the lowest number first; `None` if it has no news.
fn urgency(directory: &Directory, range: &Descriptor) -> Option<u64> {
    let Some(entry) = directory.ranges.get(&range.group) else {
        return (range.group >= GroupId::DRAWN_MIN).then_some(0);
    };
    let Descriptor { applied, bytes, load, .. } = entry.range;
    if entry.action.is_some()
        || entry.range != (Descriptor { applied, bytes, load, ..range.clone() })
    {
        return Some(0);
    }
    let is_idle =
        entry.load == Load::default() && range.load.unwrap_or_default() == Load::default();
    (!is_idle || bytes != range.bytes).then_some(1 + entry.reported_in)
}

/// Adds the load of this round to `range`, and a key that divides that load. Returns what the next
/// round needs of this one.
///
/// No split helps against one hot key, or against writes in ascending order. So the median of one
/// round counts only if it also divides the requests of the next.
fn add_load(
    range: &mut Descriptor,
    Meter { counts, mut keys }: Meter,
    elapsed: Duration,
    last_round: Option<(Span, Option<Key>)>,
) -> (Span, Option<Key>) {
    let span = range.header.span.clone();
    keys.retain(|key| span.has(key));
    keys.sort_unstable();
    if let Some((_, median)) = last_round.filter(|(last, _)| *last == span) {
        let divides = |median: &Key| {
            let below = keys.partition_point(|key| key < median);
            keys.len() >= SAMPLES_MIN && below.min(keys.len() - below) >= keys.len() / 4
        };
        let per_second = |count: u64| count * 1000 / (elapsed.as_millis() as u64).max(1);
        range.load =
            Some(Load { requests: per_second(counts.requests), writes: per_second(counts.writes) });
        range.split_key = range.split_key.take().or(median.filter(divides));
    }
    (span, keys.get(keys.len() / 2).cloned())
}

/// Takes the next step towards the goal of `action`, or gives the action up.
async fn act<S: Shard>(router: Arc<Router<S>>, group: GroupId, action: Action) -> Option<Event> {
    let Router { root, groups, counters, .. } = &*router;
    // A host that was cut off from the root group may hold a plan that is long obsolete.
    let planned = router.read(move |directory| directory.ranges.get(&group)?.action.clone());
    let action = planned.await.ok()?.filter(|planned| *planned == action)?;
    let header = groups.get(group).ok()?.read(|range| range.header().cloned()).await.ok()??;
    let status = groups.status(group).ok()?;
    counters.actions.fetch_add(1, Ordering::Relaxed);
    let result = match action {
        Action::Split { span, .. } if span != header.span || header.is_suspended => Ok(()),
        Action::Split { key, .. } => {
            let [left, right] = Span::sides_of(&key).map(RangeCommand::Narrow);
            groups.split(group, left, right).await.map(drop)
        }
        Action::Place { hosts, .. } if hosts != status.hosts || !status.joining.is_empty() => {
            groups.set_hosts(group, &hosts).await
        }
        Action::Place { leader, .. } => groups.transfer_leadership(group, leader).await,
    };
    let error = result.err()?;
    counters.failed_actions.fetch_add(1, Ordering::Relaxed);
    tracing::warn!(shard = header.name, %group, %error, "an action on a range was given up");
    root.propose(Change::Abandon(group)).await.ok().and(None)
}
