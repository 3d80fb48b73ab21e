//! The state machine of the root group: which shards exist, where they are, and what is planned.
//!
//! The directory decides which shards exist. Their places and loads are only what the hosts have
//! reported. Time is counted in the balancer's *rounds*. They stand still while the root group has
//! no leader, so a host does not count as down merely because nobody could take its reports.
//!
//! Creating a shard takes steps in several groups, and any host or client may die between them. So
//! the directory gives out each group's ID before the group exists:
//!
//! ```text
//! Reserve "acme"   a creation with the shard ID 7; it ends unless its client renews it
//! AddGroup 7       the group ID 8; host 1 starts that group, and crashes
//! AddGroup 7       the group ID 9; host 2 starts that group, and gives it its replicas
//! Ready 9          its ranges cover all keys, so "acme" exists; group 8 is garbage
//! ```
//!
//! Invariants:
//! 1. No ID is given out twice. So what is [garbage](Directory::is_garbage) stays so, and a host
//!    may decide that from a copy of any age.
//! 2. A name is free again only when no range of its shard can serve. Otherwise a client with an
//!    old route could write to the old shard after others had begun to use the new one.
//! 3. After a forced recovery, the root group may have lost committed entries, and may apply others
//!    that never were. So the directory is *frozen* until an [adoption](crate::adoption) replaces
//!    it. Meanwhile it refuses all changes, and no host acts on a copy of it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::SystemTime;

use jangada::{Context, GroupId, Index, NodeId, StateMachine, Term};
use serde::{Deserialize, Serialize};

use crate::key::{Key, Span, covers_all_keys};
use crate::range::{Header, ShardId};

/// After this many rounds without a report, a host gets no replica and its ranges get no action.
/// One or two reports may simply be late.
const SILENT_AFTER_ROUNDS: u64 = 4;

/// Limits the creations in progress. Each may hold a group that serves nobody yet.
const CREATIONS_MAX: usize = 1024;

/// Limits the groups of a creation that have not become ready: the retries of several minutes.
const ATTEMPTS_MAX: usize = 1024;

/// The IDs of one history of the root group. They follow the time in microseconds, so they last for
/// 142 years from 1970. All IDs of a later history are higher, whatever the earlier one gave out.
const HISTORY_IDS: u64 = 1 << 52;

/// The first version of commands with restores, and with epochs that do not follow the IDs' jumps.
pub(crate) const RESTORES_VERSION: u16 = 2;

/// The shards and hosts of the cluster.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Directory {
    /// The shards, by their names.
    pub shards: BTreeMap<String, ShardEntry>,
    /// The ranges of all those shards.
    pub ranges: BTreeMap<GroupId, Entry>,
    /// How many rounds the balancer has completed.
    pub round: u64,
    /// The entry with the last change.
    pub applied: Index,
    /// The [history](Term::history) of the root group in which the directory is valid.
    pub history: u64,
    /// Every host that has reported, until it is removed from the cluster.
    pub(crate) hosts: BTreeMap<NodeId, HostEntry>,
    pub(crate) creations: BTreeMap<ShardId, Creation>,
    /// The highest ID that a shard, a group or an epoch has received.
    pub(crate) last_id: u64,
    /// The first such ID, by which clients tell this cluster from others.
    pub(crate) cluster: Option<u64>,
    /// What turns an ID into an [epoch](Directory::epoch), by a wrapping addition.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) epoch_offset: u64,
}

/// Leaves a field out of the encoding, which earlier versions then read unchanged.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A shard that exists.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardEntry {
    /// The shard's ID.
    pub id: ShardId,
    /// Whether its ranges are to be sealed.
    pub is_deleting: bool,
    /// The ranges, by their first keys. One that has just been split off may be missing.
    pub ranges: BTreeMap<Key, GroupId>,
}

/// A shard that does not exist yet.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Creation {
    name: String,
    /// Whether an operator restores it. It then takes no empty range, and has no rival but another
    /// restore.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_restore: bool,
    renewed_in: u64,
    /// The groups that may have been started for it.
    groups: BTreeSet<GroupId>,
    /// Those that have all their replicas, by their first keys.
    ready: BTreeMap<Key, Descriptor>,
}

#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct HostEntry {
    pub(crate) report: HostReport,
    pub(crate) reported_in: u64,
    pub(crate) is_draining: bool,
}

/// What a host says about itself.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HostReport {
    /// Where it serves clients.
    pub(crate) address: String,
    pub(crate) zone: String,
    /// Whether its disk is too full for another replica.
    pub(crate) is_full: bool,
    /// The ranges whose replicas have failed on this host.
    pub(crate) failed: BTreeSet<GroupId>,
    /// The ranges that it leads according to the directory, but not in fact.
    pub(crate) unled: BTreeSet<GroupId>,
    /// The shards that are being deleted, and of which it has only sealed replicas.
    pub(crate) cleared: BTreeSet<ShardId>,
}

/// What the directory knows about a range.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The newest report.
    pub range: Descriptor,
    /// The action in progress.
    pub action: Option<Action>,
    /// The moving average of the reported loads.
    pub(crate) load: Load,
    pub(crate) reported_in: u64,
    /// The round in which the range appeared, or in which its last action ended.
    pub(crate) changed_in: u64,
    /// The new host of that action, if the action has failed.
    pub(crate) avoided: Option<NodeId>,
}

impl Entry {
    /// Whether the range has a replica on `host`, or may be about to get one in this `round`. A
    /// move that was given up may still take effect, which only the next reports show.
    pub(crate) fn uses_host(&self, host: NodeId, round: u64) -> bool {
        let planned = self.action.as_ref().map(Action::hosts).unwrap_or_default();
        let may_move = self.range.is_moving || round < self.changed_in + SILENT_AFTER_ROUNDS;
        let is_abandoned = self.avoided == Some(host) && may_move;
        self.range.hosts.contains(&host) || planned.contains(&host) || is_abandoned
    }
}

/// A range, as its leader has seen it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Descriptor {
    /// Its Raft group.
    pub group: GroupId,
    /// Its shard and its keys.
    pub header: Header,
    /// The hosts whose replicas vote, in ascending order.
    pub hosts: Vec<NodeId>,
    pub(crate) leader: NodeId,
    /// Whether a further replica is catching up.
    pub(crate) is_moving: bool,
    /// The last entry that it had applied, which orders the reports.
    pub(crate) applied: Index,
    pub(crate) bytes: u64,
    /// Its load in the last round, if one leader has served the same span throughout.
    pub(crate) load: Option<Load>,
    /// The key that halves its size if it is too large, or else a key that divides its load.
    pub(crate) split_key: Option<Key>,
}

impl Descriptor {
    /// A range of which nothing is measured yet.
    #[must_use]
    pub fn new(group: GroupId, header: Header, mut hosts: Vec<NodeId>, leader: NodeId) -> Self {
        hosts.sort_unstable();
        Descriptor {
            group,
            header,
            hosts,
            leader,
            is_moving: false,
            applied: Index(0),
            bytes: 0,
            load: None,
            split_key: None,
        }
    }
}

/// The requests that a range serves in a second.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Load {
    /// Queries and commands, which its leader serves.
    pub(crate) requests: u64,
    /// Only the commands, which every replica applies.
    pub(crate) writes: u64,
}

/// What the balancer wants of a range. An action names a goal, so a new leader can continue it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Action {
    /// Split the range, provided that it still has the same keys.
    Split {
        /// The keys that it had when the split was planned.
        span: Span,
        /// The first key of the new range.
        key: Key,
    },
    /// Move replicas or leadership, until the range is placed like this.
    Place {
        /// The hosts of the replicas, in ascending order.
        hosts: Vec<NodeId>,
        /// The one of them that leads.
        leader: NodeId,
    },
}

impl Action {
    /// The hosts on which the action places replicas. A split names none.
    fn hosts(&self) -> &[NodeId] {
        match self {
            Action::Split { .. } => &[],
            Action::Place { hosts, .. } => hosts,
        }
    }

    /// Whether `range` has reached the goal.
    pub(crate) fn is_done(&self, range: &Descriptor) -> bool {
        match self {
            Action::Split { span, .. } => range.header.span != *span,
            Action::Place { hosts, leader } => {
                range.hosts == *hosts && range.leader == *leader && !range.is_moving
            }
        }
    }
}

/// What the root group applies.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Change {
    /// Begins the creation of a shard with this name.
    Reserve(String),
    /// Keeps a creation from ending.
    Renew(ShardId),
    /// Gives out the ID for a group of this creation.
    AddGroup(ShardId),
    /// Adds a range to its creation. The shard exists once its ranges cover all keys.
    Ready(Box<Descriptor>),
    /// Begins the deletion of the shard with this name and ID.
    Delete(String, ShardId),
    /// A host's report, with those of the ranges that it leads which have changed.
    Report(NodeId, Box<HostReport>, Vec<Descriptor>),
    /// Ends a round of the balancer.
    Plan {
        /// That round. A plan for an earlier one did not know the actions since, and is ignored.
        round: u64,
        /// The new actions.
        actions: Vec<(GroupId, Action)>,
        /// The hosts that are no longer members of the root group.
        removed: Vec<NodeId>,
        /// The creations that were last renewed before this round end.
        renewed_in_min: u64,
    },
    /// Drops a range that is lost, and whose keys a forced range has again.
    Forget(GroupId),
    /// Gives up the action of a range, because it has failed.
    Abandon(GroupId),
    /// Begins to drain a host, provided that this many others remain.
    Drain(NodeId, usize),
    /// Lets a host take replicas again.
    Undrain(NodeId),
    /// Gives out an epoch, in which forced ranges resume.
    NextEpoch,
    /// Replaces a frozen directory by this one, which belongs to the present history.
    Adopt(Box<Directory>),
    /// Begins the restore of a shard with this name, and ends the creations of an empty one.
    ReserveRestore(String),
    /// Gives out an epoch above this one, which a backup or a forced range has.
    EpochAbove(u64),
}

/// The reply to a [`Change`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// The change was made.
    Done,
    /// The change does not fit the directory, for example because its creation has ended.
    Refused,
    /// The directory takes no change, because it awaits its adoption (invariant 3).
    Frozen,
    /// A new epoch, which is above all earlier ones.
    Epoch(u64),
    /// A creation has begun.
    Reserved(ShardId),
    /// The shard with the name exists, and has this ID.
    Exists(ShardId),
    /// The ID for a new group, and the name of its shard.
    Group(GroupId, String),
}

impl StateMachine for Directory {
    type Command = Change;
    type Reply = Outcome;

    const COMMAND_VERSION: u16 = RESTORES_VERSION;

    fn apply(&mut self, change: Change, context: &Context) -> Outcome {
        let outcome = match change {
            _ if self.is_valid_in(context.term) => self.change(change, context),
            Change::Adopt(adopted) if adopted.is_valid_in(context.term) => {
                *self = *adopted;
                Some(Outcome::Done)
            }
            _ => return Outcome::Frozen,
        };
        self.applied = context.index;
        outcome.unwrap_or(Outcome::Refused)
    }

    fn command_version(change: &Change) -> u16 {
        match change {
            Change::ReserveRestore(_) | Change::EpochAbove(_) => RESTORES_VERSION,
            Change::Adopt(adopted) if adopted.epoch_offset != 0 => RESTORES_VERSION,
            _ => 1,
        }
    }

    /// Without reports, plans and deletions, nothing could leave a full disk.
    fn is_essential(_: &Change) -> bool {
        true
    }
}

impl Directory {
    /// Whether no forced recovery lies between this directory and a member in `term` (invariant 3).
    #[must_use]
    pub fn is_valid_in(&self, term: Term) -> bool {
        self.history == term.history()
    }

    /// Orders the copies of the directory. Two of one round may differ, so the round cannot.
    #[must_use]
    pub fn position(&self) -> (u64, Index) {
        (self.history, self.applied)
    }

    /// Continues in a later history. The creations in progress end, and all IDs of the earlier
    /// histories count as given out (invariant 1). The epochs do not follow that jump.
    pub(crate) fn begin_history(&mut self, history: u64) {
        let first_id = self.first_id();
        self.history = history;
        let jump = self.first_id().saturating_sub(first_id);
        self.last_id += jump;
        self.epoch_offset = self.epoch_offset.wrapping_sub(jump);
        self.creations.clear();
    }

    /// The newest epoch of fencing tokens. Epochs rise with the IDs, and so follow the time in
    /// microseconds. Thus a shard that is restored into another cluster gets a higher one too.
    pub(crate) fn epoch(&self) -> u64 {
        self.last_id.wrapping_add(self.epoch_offset)
    }

    /// Makes the newest epoch at least `floor`, which shows that a clock is or was wrong.
    pub(crate) fn raise_epoch(&mut self, floor: u64) {
        self.epoch_offset = self.epoch_offset.wrapping_add(floor.saturating_sub(self.epoch()));
    }

    /// The groups of creations that have a replica on `host`, or may get one.
    pub(crate) fn new_groups_on(&self, host: NodeId) -> BTreeSet<GroupId> {
        let mut groups = BTreeSet::new();
        for creation in self.creations.values() {
            groups.extend(&creation.groups);
            for range in creation.ready.values().filter(|range| !range.hosts.contains(&host)) {
                groups.remove(&range.group);
            }
        }
        groups
    }

    /// Whether a group belongs to no shard, and never will. `header` is what any of its replicas
    /// has had at any time.
    #[must_use]
    pub fn is_garbage(&self, group: GroupId, header: Option<&Header>) -> bool {
        if self.ranges.contains_key(&group) {
            return false;
        }
        if group < GroupId::DRAWN_MIN {
            let is_awaited = self.creations.values().any(|own| own.groups.contains(&group));
            return group.0 <= self.last_id && !is_awaited;
        }
        // The directory learns of a split afterwards. One that was made twice has an empty half.
        header.is_some_and(|header| {
            let is_decided =
                self.has_given_out(header.shard) && !self.creations.contains_key(&header.shard);
            header.span.is_empty() || is_decided && self.shard_of(header).is_none()
        })
    }

    /// Whether this copy is recent enough to know of the shard's creation.
    fn has_given_out(&self, shard: ShardId) -> bool {
        shard.0 <= self.last_id
    }

    /// Whether both copies have the same history, addresses and deletions, and the same ranges on
    /// the same hosts. A host saves its copy only if that differs in these from the last one that
    /// it has saved.
    #[must_use]
    pub fn has_routes_of(&self, other: &Directory) -> bool {
        let [own, others] = [self, other].map(|copy| {
            let addresses = copy.hosts.iter().map(|(id, host)| (id, &host.report.address));
            let places = copy.ranges.iter().map(|(group, entry)| (group, &entry.range.hosts));
            (addresses, places, copy.shards.values().map(|shard| shard.is_deleting))
        });
        self.history == other.history
            && own.0.eq(others.0)
            && own.1.eq(others.1)
            && own.2.eq(others.2)
    }

    pub(crate) fn shard_of(&self, header: &Header) -> Option<&ShardEntry> {
        self.shards.get(&header.name).filter(|shard| shard.id == header.shard)
    }

    /// The span of `header`, up to the next listed range. A header goes beyond that if it is old,
    /// or if its range was forced back to before a split.
    fn span_within_neighbour(&self, header: &Header) -> Span {
        let later = (Bound::Excluded(&header.span.start), Bound::Unbounded);
        let next = self.shard_of(header).and_then(|shard| shard.ranges.range(later).next());
        header
            .span
            .intersect(&Span { start: Key::default(), end: next.map(|(key, _)| key.clone()) })
    }

    pub(crate) fn is_deleting(&self, header: &Header) -> bool {
        self.shard_of(header).is_some_and(|shard| shard.is_deleting)
    }

    /// The number of rounds since a host's last report, or since the first round.
    pub(crate) fn silent_rounds(&self, host: NodeId) -> u64 {
        self.round - self.hosts.get(&host).map_or(0, |host| host.reported_in)
    }

    pub(crate) fn is_silent(&self, host: NodeId) -> bool {
        self.silent_rounds(host) >= SILENT_AFTER_ROUNDS
    }

    pub(crate) fn is_draining(&self, host: NodeId) -> bool {
        self.hosts.get(&host).is_some_and(|host| host.is_draining)
    }

    /// The last report of a host.
    #[must_use]
    pub fn report_of(&self, host: NodeId) -> Option<&HostReport> {
        self.hosts.get(&host).map(|host| &host.report)
    }

    /// Whether the host that has last reported a range still leads it.
    pub(crate) fn is_led(&self, range: &Descriptor) -> bool {
        let report = self.report_of(range.leader).filter(|_| !self.is_silent(range.leader));
        report.is_some_and(|report| !report.unled.contains(&range.group))
    }

    /// Returns `None` if the change is refused.
    fn change(&mut self, change: Change, context: &Context) -> Option<Outcome> {
        let round = self.round;
        match change {
            Change::Reserve(name) => {
                return self.reserve(Creation { name, ..Creation::default() }, context);
            }
            Change::ReserveRestore(name) => {
                let restore = Creation { name, is_restore: true, ..Creation::default() };
                return self.reserve(restore, context);
            }
            Change::Renew(shard) => self.creations.get_mut(&shard)?.renewed_in = round,
            Change::AddGroup(shard) => {
                let group = GroupId(self.next_id(context));
                let creation = self
                    .creations
                    .get_mut(&shard)
                    .filter(|own| own.groups.len() < own.ready.len() + ATTEMPTS_MAX)?;
                creation.groups.insert(group);
                return Some(Outcome::Group(group, creation.name.clone()));
            }
            Change::Ready(range) => return self.add_ready(*range),
            Change::Delete(name, id) => {
                self.shards.get_mut(&name).filter(|shard| shard.id == id)?.is_deleting = true;
            }
            Change::Report(id, report, ranges) => {
                let host = self.hosts.entry(id).or_default();
                (host.report, host.reported_in) = (*report, round);
                ranges.into_iter().for_each(|range| self.record(range));
            }
            Change::Plan { round: planned_in, .. } if planned_in != round => return None,
            Change::Plan { actions, removed, renewed_in_min, .. } => {
                for (group, action) in actions {
                    self.begin_action(group, action);
                }
                self.hosts.retain(|id, _| !removed.contains(id));
                self.creations.retain(|_, creation| creation.renewed_in >= renewed_in_min);
                self.finish_deletions();
                self.round += 1;
            }
            Change::Forget(group) => {
                let Header { name, span, .. } = self.ranges.remove(&group)?.range.header;
                let shard = self.shards.get_mut(&name).expect("a listed range has a shard");
                shard.ranges.remove(&span.start);
            }
            Change::Abandon(group) => {
                let entry = self.ranges.get_mut(&group)?;
                entry.changed_in = round;
                if let Some(Action::Place { hosts, .. }) = entry.action.take() {
                    entry.avoided =
                        hosts.into_iter().find(|host| !entry.range.hosts.contains(host));
                }
            }
            Change::Drain(id, others_min) => {
                let others =
                    self.hosts.iter().filter(|(own, host)| **own != id && !host.is_draining);
                if others.count() < others_min && self.hosts.contains_key(&id) {
                    return None;
                }
                self.hosts.entry(id).or_default().is_draining = true;
            }
            Change::Undrain(id) => self.hosts.get_mut(&id)?.is_draining = false,
            Change::NextEpoch => return Some(self.epoch_above(0, context)),
            Change::EpochAbove(floor) => return Some(self.epoch_above(floor, context)),
            // Another call has completed the adoption.
            Change::Adopt(_) => return None,
        }
        Some(Outcome::Done)
    }

    /// Records a planned action, unless it gives a replica to a draining host. The balancer planned
    /// that before the drain began, and the drain may have ended by now.
    fn begin_action(&mut self, group: GroupId, action: Action) {
        let Some(entry) = self.ranges.get_mut(&group) else { return };
        let is_draining = |host| self.hosts.get(host).is_some_and(|host| host.is_draining);
        let mut new_hosts = action.hosts().iter().filter(|host| !entry.range.hosts.contains(host));
        if !new_hosts.any(is_draining) {
            entry.action = Some(action);
        }
    }

    /// IDs follow the cluster's time, so that a client which has outlived its cluster cannot reach
    /// a stranger's shard by an old route.
    fn next_id(&mut self, context: &Context) -> u64 {
        let time = context.time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        // Some of the history's IDs remain for counting, even if the clocks are far ahead.
        let time_us = time.as_micros().min((HISTORY_IDS - HISTORY_IDS / 64).into()) as u64;
        // The library assigns threads by the remainder of the ID, and the time is in whole ms.
        let by_time = self.first_id() + time_us + jangada::digest(&context.index) % 1000;
        self.last_id = (self.last_id + 1).max(by_time);
        self.cluster.get_or_insert(self.last_id);
        self.last_id
    }

    fn first_id(&self) -> u64 {
        self.history.saturating_mul(HISTORY_IDS).min(GroupId::DRAWN_MIN.0 / 2)
    }

    fn epoch_above(&mut self, floor: u64, context: &Context) -> Outcome {
        self.next_id(context);
        self.raise_epoch(floor.saturating_add(1));
        Outcome::Epoch(self.epoch())
    }

    fn reserve(&mut self, creation: Creation, context: &Context) -> Option<Outcome> {
        if let Some(shard) = self.shards.get(&creation.name) {
            return (!shard.is_deleting).then_some(Outcome::Exists(shard.id));
        }

        // An application that creates its shards on demand would otherwise beat the restore.
        let is_rival = |other: &Creation| {
            other.name == creation.name && other.is_restore != creation.is_restore
        };
        if creation.is_restore {
            self.creations.retain(|_, other| !is_rival(other));
        }
        if self.creations.len() >= CREATIONS_MAX || self.creations.values().any(is_rival) {
            return None;
        }
        let id = ShardId(self.next_id(context));
        self.creations.insert(id, Creation { renewed_in: self.round, ..creation });
        Some(Outcome::Reserved(id))
    }

    fn add_ready(&mut self, range: Descriptor) -> Option<Outcome> {
        let id = range.header.shard;
        let creation = self.creations.get_mut(&id)?;
        creation.ready.entry(range.header.span.start.clone()).or_insert(range);
        if !covers_all_keys(creation.ready.values().map(|range| &range.header.span)) {
            return Some(Outcome::Done);
        }
        let Creation { name, ready, .. } = std::mem::take(creation);
        // A rival that finished after this shard's deletion would bring the name back.
        self.creations.retain(|other, rival| *other != id && rival.name != name);
        self.shards.insert(name, ShardEntry { id, is_deleting: false, ranges: BTreeMap::new() });
        ready.into_values().for_each(|range| self.insert(range));
        Some(Outcome::Exists(id))
    }

    fn record(&mut self, mut range: Descriptor) {
        let round = self.round;
        range.header.span = self.span_within_neighbour(&range.header);
        // A split outside the span would change nothing, and so would be repeated for ever.
        range.split_key.take_if(|key| !range.header.span.has(key));
        let is_led = self.ranges.get(&range.group).is_some_and(|entry| self.is_led(&entry.range));
        let Some(entry) = self.ranges.get_mut(&range.group) else {
            // A restored group has the header of its backup until it is claimed.
            if range.group >= GroupId::DRAWN_MIN
                && !self.is_garbage(range.group, Some(&range.header))
            {
                self.insert(range);
            }
            return;
        };
        // The report of a former leader may arrive late. But a forced range has gone back.
        if is_led && range.applied < entry.range.applied
            || range.header.shard != entry.range.header.shard
        {
            return;
        }
        if let Some(new) = range.load {
            // One round has too few requests to decide on.
            let average = |old: u64, new: u64| (3 * old + new) / 4;
            entry.load.requests = average(entry.load.requests, new.requests);
            entry.load.writes = average(entry.load.writes, new.writes);
        }
        if entry.action.take_if(|action| action.is_done(&range)).is_some() {
            (entry.changed_in, entry.avoided) = (round, None);
        }
        // Only a deletion seals a range, so a directory that has missed one learns of it here.
        if range.header.is_sealed {
            self.shards.entry(range.header.name.clone()).and_modify(|own| own.is_deleting = true);
        }
        (entry.range, entry.reported_in) = (range, round);
    }

    /// Adds a range to its shard. Until their loads are measured, the range and its left neighbour
    /// each count with half of the neighbour's, so that the hosts of a split do not look idle.
    pub(crate) fn insert(&mut self, range: Descriptor) {
        let Some(shard) = self.shards.get_mut(&range.header.name) else { return };
        let start = range.header.span.start.clone();
        // Only a range that was forced back to before a split can split at the same key again.
        if shard.ranges.contains_key(&start) {
            return;
        }
        let mut load = Load::default();
        let left = shard.ranges.range(..&start).next_back();
        if let Some(left) = left.and_then(|(_, group)| self.ranges.get_mut(group)) {
            load = Load { requests: left.load.requests / 2, writes: left.load.writes / 2 };
            left.load = load;
        }
        shard.ranges.insert(start, range.group);
        let round = self.round;
        let entry = Entry {
            range,
            action: None,
            avoided: None,
            load,
            reported_in: round,
            changed_in: round,
        };
        self.ranges.insert(entry.range.group, entry);
    }

    /// Removes the shards that are to be deleted, and of which no range can serve (invariant 2).
    /// Usually the leaders report that. If a range has none, every host must report it.
    fn finish_deletions(&mut self) {
        let all_report = !self.hosts.keys().any(|host| self.is_silent(*host));
        let Directory { shards, ranges, hosts, .. } = self;
        shards.retain(|_, shard| {
            let headers = shard.ranges.values().map(|group| &ranges[group].range.header);
            let sealed = headers.filter(|header| header.is_sealed).map(|header| &header.span);
            let has_cleared = |host: &HostEntry| host.report.cleared.contains(&shard.id);
            let is_finished = shard.is_deleting
                && (covers_all_keys(sealed) || all_report && hosts.values().all(has_cleared));
            if is_finished {
                shard.ranges.values().for_each(|group| drop(ranges.remove(group)));
            }
            !is_finished
        });
    }
}
