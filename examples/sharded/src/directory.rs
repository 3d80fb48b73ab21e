//! The state machine of the root group: what the hosts have reported, and what is planned.
//!
//! Everything here is a hint that may be out of date, with one exception: [`Directory::first`]
//! decides which group may claim the keys of a new cluster.
//!
//! Time is counted in the balancer's *rounds*. They stand still while the root group has no leader,
//! so a host does not count as down merely because nobody could take its reports.

use std::collections::{BTreeMap, BTreeSet};

use jangada::{Context, GroupId, StateMachine};
use serde::{Deserialize, Serialize};

use super::range::Span;

/// After this many rounds without a report, a host gets no replica and a range gets no action. One
/// or two reports may simply be late.
const SILENT_AFTER_ROUNDS: u64 = 4;

/// The number in the [`jangada::NodeId`] of a host.
pub type HostId = u64;

/// The ranges and hosts of the cluster.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Directory {
    /// The group that was chosen as the first range. It never changes once it is set.
    pub first: Option<GroupId>,
    /// How many rounds the balancer has completed.
    pub round: u64,
    /// Every host that has reported, by its ID.
    pub hosts: BTreeMap<HostId, Host>,
    /// The hosts that were removed. A report of theirs may still be on its way.
    pub removed: BTreeSet<HostId>,
    /// The ranges, by their first keys.
    pub ranges: BTreeMap<String, Entry>,
}

/// What a host has last reported about itself.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Host {
    /// Where it serves clients.
    pub address: String,
    /// Whether its disk is too full for another replica.
    pub is_full: bool,
    /// The ranges whose replicas have failed on this host.
    pub failed: Vec<GroupId>,
    /// The round in which the report arrived.
    pub reported_in: u64,
}

/// What the directory knows about a range.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The newest report.
    pub range: Descriptor,
    /// The round in which that report arrived.
    pub reported_in: u64,
    /// The moving average of the reported loads.
    pub load: Load,
    /// The action in progress.
    pub action: Option<Action>,
    /// The round in which the range appeared, or in which its last action ended.
    pub changed_in: u64,
}

/// A range, as one of its hosts has seen it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Descriptor {
    /// Its Raft group.
    pub group: GroupId,
    /// The last entry that it had applied. The log of a new range continues that of the range from
    /// which it split, so of two descriptors with the same first key, the newer has the higher one.
    pub applied: u64,
    /// Its keys.
    pub span: Span,
    /// The hosts whose replicas vote, in ascending order.
    pub hosts: Vec<HostId>,
    /// Whether a further replica is catching up.
    pub is_moving: bool,
    /// The host that leads it.
    pub leader: HostId,
    /// The size of its keys and values.
    pub bytes: u64,
    /// Its load in the last round, if one leader has served the same span throughout.
    pub load: Option<Load>,
    /// The key that halves its size if it is too large, or else a key that divides its load.
    pub split_key: Option<String>,
}

/// The requests that a range serves in a second.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Load {
    /// Reads and writes, which its leader serves.
    pub requests: u64,
    /// Only the writes, which every replica applies.
    pub writes: u64,
}

/// What the balancer wants of a range. An action names a goal, so a new leader can continue it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Action {
    /// Split the range, provided that it still has the same keys.
    Split {
        /// The keys that it had when the split was planned.
        span: Span,
        /// The first key of the new range.
        key: String,
    },
    /// Move replicas or leadership, until the range is placed like this.
    Place {
        /// The hosts of the replicas, in ascending order.
        hosts: Vec<HostId>,
        /// The one of them that leads.
        leader: HostId,
    },
}

impl Action {
    /// Whether `range` has reached the goal.
    pub fn is_done(&self, range: &Descriptor) -> bool {
        match self {
            Action::Split { span, .. } => range.span != *span,
            Action::Place { hosts, leader } => {
                range.hosts == *hosts && range.leader == *leader && !range.is_moving
            }
        }
    }
}

/// What the root group applies.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Makes this group the first range, unless another was chosen before.
    Nominate(GroupId),
    /// A host's report, once in each round.
    Report {
        /// The host's ID.
        id: HostId,
        /// Its own state.
        host: Host,
        /// The ranges that it leads.
        ranges: Vec<Descriptor>,
    },
    /// Ends a round of the balancer.
    Plan {
        /// That round. A plan for an earlier one did not know the actions since, and is ignored.
        round: u64,
        /// The new actions.
        actions: Vec<(GroupId, Action)>,
    },
    /// Gives up the action of a range, because it has failed.
    Abandon(GroupId),
    /// Forgets a host that was removed from the cluster.
    Forget(HostId),
}

impl StateMachine for Directory {
    type Command = Command;
    type Reply = ();

    fn apply(&mut self, command: Command, _: &Context) {
        let round = self.round;
        match command {
            Command::Nominate(group) => self.first = self.first.or(Some(group)),
            Command::Report { id, .. } if self.removed.contains(&id) => {}
            Command::Report { id, host, ranges } => {
                self.hosts.insert(id, Host { reported_in: round, ..host });
                ranges.into_iter().for_each(|range| self.record(range));
            }
            Command::Plan { round: planned_in, .. } if planned_in != round => {}
            Command::Plan { actions, .. } => {
                for (group, action) in actions {
                    if let Some(entry) = self.entry_mut(group) {
                        entry.action = Some(action);
                    }
                }
                self.round += 1;
            }
            Command::Abandon(group) => {
                if let Some(entry) = self.entry_mut(group) {
                    (entry.action, entry.changed_in) = (None, round);
                }
            }
            Command::Forget(id) => {
                self.hosts.remove(&id);
                self.removed.insert(id);
            }
        }
    }

    /// Without reports and plans, no replica could move away from a full disk.
    fn is_essential(_: &Command) -> bool {
        true
    }
}

impl Directory {
    /// The action in progress for the range `group`.
    pub fn action(&self, group: GroupId) -> Option<Action> {
        self.ranges.values().find(|entry| entry.range.group == group)?.action.clone()
    }

    /// Whether a host or a range that last reported in this round still counts as reporting.
    pub fn is_recent(&self, reported_in: u64) -> bool {
        self.round - reported_in < SILENT_AFTER_ROUNDS
    }

    /// Whether the replica of `group` on this host has stopped with an error.
    pub fn has_failed(&self, host: HostId, group: GroupId) -> bool {
        self.hosts.get(&host).is_some_and(|host| host.failed.contains(&group))
    }

    fn entry_mut(&mut self, group: GroupId) -> Option<&mut Entry> {
        self.ranges.values_mut().find(|entry| entry.range.group == group)
    }

    fn record(&mut self, range: Descriptor) {
        let round = self.round;
        let Some(entry) = self.ranges.get_mut(&range.span.start) else { return self.insert(range) };
        // The report of a former leader may arrive late.
        if range.applied < entry.range.applied {
            return;
        }
        if let Some(new) = range.load {
            // One round has too few requests to decide on.
            let average = |old: u64, new: u64| (3 * old + new) / 4;
            entry.load.requests = average(entry.load.requests, new.requests);
            entry.load.writes = average(entry.load.writes, new.writes);
        }
        if entry.action.take_if(|action| action.is_done(&range)).is_some() {
            entry.changed_in = round;
        }
        (entry.range, entry.reported_in) = (range, round);
    }

    /// Adds a range that was split off its left neighbour. Until their loads are measured, each
    /// counts with half of the old one, so that their hosts do not look idle.
    fn insert(&mut self, range: Descriptor) {
        let (start, round) = (range.span.start.clone(), self.round);
        let mut load = Load::default();
        if let Some((_, left)) = self.ranges.range_mut(..start.clone()).next_back() {
            load = Load { requests: left.load.requests / 2, writes: left.load.writes / 2 };
            left.load = load;
        }
        let entry = Entry { range, reported_in: round, load, action: None, changed_in: round };
        self.ranges.insert(start, entry);
    }
}
